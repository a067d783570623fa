//! How values become bytes on disk and on the wire: one format byte, then bincode, with a limit and nothing left over.
//!
//! **Format 2** has the length of each struct, and of each struct variant of an enum, before its fields. A reader that knows more fields than
//! were written takes their defaults; one that knows fewer skips the rest. So any record can gain fields at its end, with `#[serde(default)]`.
//! Tuples, arrays and newtypes have no length: they stay as they are.
//!
//! **Format 1** is plain bincode: fields one after the other. A struct that has gained fields since is written with the fields that it had then
//! ([`FORMAT_1`]).
//!
//! Releases before 0.3.0 read format 1 alone. So a process writes format 1 until it knows that all members read format 2: the node tells it
//! ([`write_format_2`]), or something in format 2 arrives, which nobody writes before. There is no way back. What passes before a node is a
//! member stays in format 1.

mod read;
mod write;

use std::sync::atomic::{AtomicBool, Ordering};

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The first byte of what is encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Structs are their fields alone.
    One = 1,
    /// Structs have a length.
    Two = 2,
}

/// How many fields a struct, or the variant of an enum, had when format 1 was the only one. What is not here has gained none since.
const FORMAT_1: &[(&str, Option<&str>, usize)] = &[
    ("Options", None, 5),
    ("Goals", None, 2),
    ("Trust", None, 2),
    ("DataReport", None, 4),
    ("PeerResponse", Some("DeclaredThings"), 2),
    ("SharedReport", None, 3),
    ("Found", None, 3),
    ("Account", None, 3),
    ("Datagram", None, 9),
];

/// Whether this process writes format 2. One for all of it, as a process is one node: what is written by one part of it is read by others, and
/// none of them knows the members.
static WRITES_FORMAT_2: AtomicBool = AtomicBool::new(false);

/// The most that one value may take in memory while it is decoded. Without it a hostile frame of ten bytes makes the decoder
/// ask for terabytes.
const LIMIT: usize = 16 << 20;

/// Bytes do not hold the value that was expected.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// There are no bytes at all.
    #[error("decode a value from no bytes")]
    Empty,
    /// A later hasup wrote it.
    #[error("format {0} is unknown, this hasup reads formats 1 and 2: upgrade it to the version of the sender")]
    Format(u8),
    /// The bytes are cut off, damaged, hostile or of another type.
    #[error("decode a value")]
    Malformed(#[source] bincode::error::DecodeError),
    /// The value was followed by bytes that belong to nothing.
    #[error("decode a value: {0} bytes follow it")]
    Trailing(usize),
}

type Config = Configuration<LittleEndian, Varint, Limit<LIMIT>>;

fn config() -> Config {
    bincode::config::standard().with_limit::<LIMIT>()
}

/// Returns how many fields of a struct are in format 1, of the `count` that it has today.
fn fields_in_format_1(name: &str, variant: Option<&str>, count: usize) -> usize {
    let then = FORMAT_1.iter().find(|(of, its, _)| *of == name && *its == variant);
    then.map_or(count, |(_, _, then)| *then)
}

/// Returns the format that [`encode`] writes.
pub fn format() -> Format {
    if WRITES_FORMAT_2.load(Ordering::Relaxed) { Format::Two } else { Format::One }
}

/// Has [`encode`] write format 2 from now on: all members read it.
pub fn write_format_2() {
    WRITES_FORMAT_2.store(true, Ordering::Relaxed);
}

/// Returns the bytes of `value`, in the format that all members read.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    encode_as(format(), value)
}

/// Returns the bytes of `value` in that format. Format 1 leaves out fields that came later.
pub fn encode_as<T: Serialize + ?Sized>(format: Format, value: &T) -> Vec<u8> {
    write::write(format, value).expect("a vector takes all bytes, and only derived types of known length are encoded")
}

/// Returns the bytes of `value` for somebody who is no member and may run an earlier release.
pub fn encode_for_stranger<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    encode_as(Format::One, value)
}

/// Returns the value that `bytes` hold, all of them. Never panics, and never allocates much more than `bytes` justify.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    match decode_head(bytes)? {
        (value, 0) => Ok(value),
        (_, left) => Err(CodecError::Trailing(left)),
    }
}

/// As [`decode`], of bytes to which a later hasup may have added something: returns how many bytes that is, too.
pub fn decode_head<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), CodecError> {
    let read = decode_from_stranger(bytes)?;
    if bytes.first() == Some(&(Format::Two as u8)) {
        // This node may not have applied yet that all members read it. What it stores of this must keep the fields that format 1 leaves out.
        write_format_2();
    }
    Ok(read)
}

/// As [`decode_head`], from somebody who is no member: that says nothing about what members read.
pub fn decode_from_stranger<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), CodecError> {
    let (format, body) = bytes.split_first().ok_or(CodecError::Empty)?;
    let format = match format {
        1 => Format::One,
        2 => Format::Two,
        other => return Err(CodecError::Format(*other)),
    };
    read::read(format, body).map_err(CodecError::Malformed)
}

#[cfg(test)]
mod tests;
