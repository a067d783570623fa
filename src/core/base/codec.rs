//! The binary encoding of values on disk and on the wire: one format byte followed by bincode, with a size limit and no
//! trailing bytes.
//!
//! **Format 2** prefixes the fields of each struct, and of each struct variant of an enum, with their length. A reader
//! that knows more fields than were written uses their defaults, and one that knows fewer skips the rest. Any record
//! can therefore gain fields at its end, with `#[serde(default)]`. Tuples, arrays and newtypes have no length and
//! cannot change.
//!
//! **Format 1** is plain bincode, without lengths. A struct that has gained fields since is written with only its
//! original fields ([`FORMAT_1`]).
//!
//! Releases before 0.3.0 read only format 1. A process therefore writes format 1 until it knows that all members read
//! format 2: either the node calls [`switch_to_format_2`], or a message in format 2 arrives, which no member sends
//! earlier. The switch is permanent. Messages exchanged before a node is a member always use format 1.

mod read;
mod write;

use std::sync::atomic::{AtomicBool, Ordering};

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The version of the binary encoding, stored in the first byte of each encoded value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EncodingFormat {
    /// Format 1: a struct is encoded as its fields alone, so readers cannot skip fields that they do not know.
    One = 1,
    /// Format 2: a struct is prefixed with its length in bytes, so it can gain fields at its end.
    Two = 2,
}

/// The number of fields that each listed struct or enum variant has in format 1, by serde name. Types that are not
/// listed have gained no fields since.
const FORMAT_1: &[(&str, Option<&str>, usize)] = &[
    ("Options", None, 5),
    ("Goals", None, 2),
    ("Trust", None, 2),
    ("DataReport", None, 4),
    ("PeerResponse", Some("DeclaredThings"), 2),
    ("PeerResponse", Some("Pong"), 3),
    ("SharedReport", None, 3),
    ("Found", None, 3),
    ("Account", None, 3),
    ("Datagram", None, 9),
    ("UserSlotsReport", None, 3),
    ("HistoryEvent", None, 5),
    ("Assignment", None, 11),
];

/// Whether this process writes format 2. The flag is global because a process is one node, and the components that
/// encode values do not know the members.
static WRITES_FORMAT_2: AtomicBool = AtomicBool::new(false);

/// The maximum memory that one value may take while it is decoded. Without it, a malicious ten-byte frame could make
/// the decoder allocate terabytes.
const DECODE_BYTES_MAX: usize = 16 << 20;

/// The error for bytes that cannot be decoded as the expected value.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The input is empty.
    #[error("cannot decode a value from empty input")]
    Empty,
    /// The format byte is unknown, so a later release wrote the value.
    #[error("format {0} is unknown, this hasup reads formats 1 and 2: upgrade it to the version of the sender")]
    UnknownFormat(u8),
    /// The input is truncated, corrupt, malicious or of another type.
    #[error("decode a value")]
    Malformed(#[source] bincode::error::DecodeError),
    /// The value is followed by unexpected bytes.
    #[error("decode a value: {0} bytes follow it")]
    Trailing(usize),
}

type BincodeConfig = Configuration<LittleEndian, Varint, Limit<DECODE_BYTES_MAX>>;

fn bincode_config() -> BincodeConfig {
    bincode::config::standard().with_limit::<DECODE_BYTES_MAX>()
}

/// Returns how many of a struct's `count` current fields are encoded in format 1.
fn fields_in_format_1(name: &str, variant: Option<&str>, count: usize) -> usize {
    let then = FORMAT_1.iter().find(|(of, its, _)| *of == name && *its == variant);
    then.map_or(count, |(_, _, then)| *then)
}

/// Returns the encoding format that [`encode`] currently writes.
pub fn current_format() -> EncodingFormat {
    if WRITES_FORMAT_2.load(Ordering::Relaxed) { EncodingFormat::Two } else { EncodingFormat::One }
}

/// Makes [`encode`] write format 2 from now on. Call it once all members can read that format.
pub fn switch_to_format_2() {
    WRITES_FORMAT_2.store(true, Ordering::Relaxed);
}

/// Encodes `value` in a format that all members can read.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    encode_as(current_format(), value)
}

/// Encodes `value` in the given format. Format 1 omits fields that were added later.
pub fn encode_as<T: Serialize + ?Sized>(format: EncodingFormat, value: &T) -> Vec<u8> {
    write::write(format, value)
        .expect("writing to a vector cannot fail, and only derived types of known length are encoded")
}

/// Encodes `value` for a recipient that is not a member and may run an earlier release.
pub fn encode_for_non_member<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    encode_as(EncodingFormat::One, value)
}

/// Decodes a value that spans all of `bytes`. Never panics, and never allocates much more than the input's size
/// justifies. Input in format 2 permanently switches this process to writing format 2.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    match decode_prefix(bytes)? {
        (value, 0) => Ok(value),
        (_, left) => Err(CodecError::Trailing(left)),
    }
}

/// Decodes a value from the start of `bytes` and also returns the number of trailing bytes, which a later release may
/// have appended. Input in format 2 permanently switches this process to writing format 2.
pub fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), CodecError> {
    let read = decode_from_non_member(bytes)?;
    if bytes.first() == Some(&(EncodingFormat::Two as u8)) {
        // This node may not know yet that all members read format 2. If it stores this value, the fields that format 1
        // omits must survive.
        switch_to_format_2();
    }
    Ok(read)
}

/// Decodes a value from a non-member like [`decode_prefix`], but never switches this process to format 2.
pub fn decode_from_non_member<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), CodecError> {
    let (format, body) = bytes.split_first().ok_or(CodecError::Empty)?;
    let format = match format {
        1 => EncodingFormat::One,
        2 => EncodingFormat::Two,
        other => return Err(CodecError::UnknownFormat(*other)),
    };
    read::read(format, body).map_err(CodecError::Malformed)
}

#[cfg(test)]
mod tests;
