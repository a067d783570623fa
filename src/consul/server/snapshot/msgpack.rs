//! MessagePack as Consul's Go codec writes it: structs are maps by field name, and strings, byte strings and timestamps
//! all have the string type.

use std::io::{self, Read, Write};

use rmp::Marker;
use rmp::encode::{write_array_len, write_bool, write_f64, write_map_len, write_nil, write_sint, write_uint};
use rmpv::ValueRef;
use serde_json::Value;

/// The maximum size of one record. Consul's operators can raise its limit on values, but Raft fails far below this.
const RECORD_BYTES_MAX: u64 = 64 << 20;
/// The maximum number of values in one record. A value of one byte takes about forty in memory.
const RECORD_VALUES_MAX: u64 = 500_000;
/// The maximum nesting of a record, in the units of `rmpv`, which counts two per level.
const RECORD_DEPTH_MAX: usize = 128;
/// The seconds from the year 1, where Go's timestamps begin, to the Unix epoch.
const GO_EPOCH_OFFSET_SECONDS: u64 = 62_135_596_800;
const NANOS_PER_SECOND: u64 = 1_000_000_000;

fn invalid(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Appends `count` bytes of `input` to `out`. The memory grows only as the bytes arrive.
fn copy_exactly(input: &mut impl Read, count: u64, out: &mut Vec<u8>) -> io::Result<()> {
    if out.len() as u64 + count > RECORD_BYTES_MAX {
        return Err(invalid("a record is too long"));
    }
    let copied = input.take(count).read_to_end(out)?;
    if copied as u64 == count { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// Replaces the contents of `out` with the bytes of the next value of `input`.
pub(super) fn read_value_bytes(input: &mut impl Read, out: &mut Vec<u8>) -> io::Result<()> {
    out.clear();
    // A loop avoids recursion, as values may be deeply nested.
    let (mut values_read, mut values) = (0, 1);
    while values_read < values {
        let mut marker = [0];
        input.read_exact(&mut marker)?;
        out.push(marker[0]);
        let mut length = |width: u64| {
            let start = out.len();
            copy_exactly(input, width, out)?;
            io::Result::Ok(out[start..].iter().fold(0, |length, byte| length << 8 | u64::from(*byte)))
        };
        let (bytes, nested_values) = match Marker::from_u8(marker[0]) {
            Marker::FixPos(_) | Marker::FixNeg(_) | Marker::Null | Marker::False | Marker::True => (0, 0),
            Marker::U8 | Marker::I8 => (1, 0),
            Marker::U16 | Marker::I16 | Marker::FixExt1 => (2, 0),
            Marker::U32 | Marker::I32 | Marker::F32 => (4, 0),
            Marker::U64 | Marker::I64 | Marker::F64 => (8, 0),
            Marker::FixExt2 => (3, 0),
            Marker::FixExt4 => (5, 0),
            Marker::FixExt8 => (9, 0),
            Marker::FixExt16 => (17, 0),
            Marker::FixStr(bytes) => (bytes.into(), 0),
            Marker::Str8 | Marker::Bin8 => (length(1)?, 0),
            Marker::Str16 | Marker::Bin16 => (length(2)?, 0),
            Marker::Str32 | Marker::Bin32 => (length(4)?, 0),
            Marker::Ext8 => (length(1)? + 1, 0),
            Marker::Ext16 => (length(2)? + 1, 0),
            Marker::Ext32 => (length(4)? + 1, 0),
            Marker::FixArray(items) => (0, items.into()),
            Marker::Array16 => (0, length(2)?),
            Marker::Array32 => (0, length(4)?),
            Marker::FixMap(pairs) => (0, 2 * u64::from(pairs)),
            Marker::Map16 => (0, 2 * length(2)?),
            Marker::Map32 => (0, 2 * length(4)?),
            Marker::Reserved => return Err(invalid("a record is not MessagePack")),
        };
        copy_exactly(input, bytes, out)?;
        (values_read, values) = (values_read + 1, values + nested_values);
        if values > RECORD_VALUES_MAX {
            return Err(invalid("a record has too many values"));
        }
    }
    Ok(())
}

/// Returns the contents of the string at the start of `bytes`.
pub(super) fn leading_string(mut bytes: &[u8]) -> Option<&[u8]> {
    let length = match Marker::from_u8(*bytes.first()?) {
        Marker::Bin8 | Marker::Bin16 | Marker::Bin32 => rmp::decode::read_bin_len(&mut bytes),
        _ => rmp::decode::read_str_len(&mut bytes),
    };
    bytes.get(..usize::try_from(length.ok()?).ok()?)
}

/// The names and values of the fields of a Go struct, or the entries of a map.
pub(super) type GoFields<'a> = [(ValueRef<'a>, ValueRef<'a>)];

/// A decoded Go struct that borrows its strings.
pub(super) struct GoStruct<'a>(Vec<(ValueRef<'a>, ValueRef<'a>)>);

impl<'a> GoStruct<'a> {
    /// Decodes the result of [`read_value_bytes`]. Returns `None` if it is not a map.
    pub(super) fn decode(mut bytes: &'a [u8]) -> Option<Self> {
        match rmpv::decode::read_value_ref_with_max_depth(&mut bytes, RECORD_DEPTH_MAX).ok()? {
            ValueRef::Map(fields) => Some(Self(fields)),
            _ => None,
        }
    }

    fn field(&self, name: &str) -> Option<&ValueRef<'a>> {
        self.0.iter().find(|(key, _)| string_bytes(key) == Some(name.as_bytes())).map(|(_, value)| value)
    }

    pub(super) fn fields(&self) -> &GoFields<'a> {
        &self.0
    }

    /// Returns the fields of the struct in the field `name`. An absent struct has none.
    pub(super) fn nested_fields(&self, name: &str) -> &GoFields<'a> {
        match self.field(name) {
            Some(ValueRef::Map(fields)) => fields,
            _ => &[],
        }
    }

    /// Returns the exact bytes of a string field. An absent field is empty.
    pub(super) fn bytes(&self, name: &str) -> &[u8] {
        self.field(name).and_then(string_bytes).unwrap_or_default()
    }

    /// Returns an unsigned field. An absent field is 0.
    pub(super) fn number(&self, name: &str) -> u64 {
        self.field(name).and_then(ValueRef::as_u64).unwrap_or(0)
    }

    /// Returns a timestamp field in nanoseconds since the Unix epoch, or `None` if it is absent or Go's zero time.
    pub(super) fn time(&self, name: &str) -> Result<Option<u64>, String> {
        match *self.bytes(name) {
            [] if self.field(name).is_none_or(|value| *value == ValueRef::Nil) => Ok(None),
            // The time zone follows, and does not change the instant.
            [1 | 2, a, b, c, d, e, f, g, h, w, x, y, z, _, _, ..] => {
                let (seconds, nanos) = (u64::from_be_bytes([a, b, c, d, e, f, g, h]), u32::from_be_bytes([w, x, y, z]));
                let since_epoch = seconds.saturating_sub(GO_EPOCH_OFFSET_SECONDS).saturating_mul(NANOS_PER_SECOND);
                Ok((seconds > 0).then(|| since_epoch.saturating_add(nanos.into())))
            }
            _ => Err(format!("{name} is not a timestamp")),
        }
    }

    /// Converts the struct to a JSON object without null fields. Bytes that are not UTF-8 are replaced.
    pub(super) fn to_json(&self) -> Value {
        map_to_json(&self.0)
    }
}

pub(super) fn string_bytes<'v>(value: &'v ValueRef<'_>) -> Option<&'v [u8]> {
    match value {
        ValueRef::String(text) => Some(text.as_bytes()),
        ValueRef::Binary(bytes) => Some(bytes),
        _ => None,
    }
}

fn lossy_text(value: &ValueRef<'_>) -> String {
    String::from_utf8_lossy(string_bytes(value).unwrap_or_default()).into_owned()
}

fn map_to_json(fields: &[(ValueRef<'_>, ValueRef<'_>)]) -> Value {
    let present = fields.iter().filter(|(_, value)| *value != ValueRef::Nil);
    Value::Object(present.map(|(key, value)| (lossy_text(key), to_json(value))).collect())
}

fn to_json(value: &ValueRef<'_>) -> Value {
    match value {
        ValueRef::Nil | ValueRef::Ext(..) => Value::Null,
        ValueRef::Boolean(flag) => (*flag).into(),
        ValueRef::Integer(number) => number.as_u64().map_or_else(|| number.as_i64().into(), Value::from),
        ValueRef::F32(number) => (*number).into(),
        // Consul keeps every number of a free-form configuration as a float, and prints whole ones without a point.
        ValueRef::F64(number) => number.to_string().parse::<i64>().map_or_else(|_| (*number).into(), Value::from),
        ValueRef::String(_) | ValueRef::Binary(_) => lossy_text(value).into(),
        ValueRef::Array(items) => items.iter().map(to_json).collect(),
        ValueRef::Map(fields) => map_to_json(fields),
    }
}

/// Encodes nanoseconds since the Unix epoch as Go's binary timestamp in UTC.
pub(super) fn go_time(at_ns: u64) -> Vec<u8> {
    let seconds = at_ns / NANOS_PER_SECOND + GO_EPOCH_OFFSET_SECONDS;
    [&[1][..], &seconds.to_be_bytes(), &(at_ns % NANOS_PER_SECOND).to_be_bytes()[4..], &[0xff, 0xff]].concat()
}

fn length(count: usize) -> io::Result<u32> {
    u32::try_from(count).map_err(io::Error::other)
}

/// Writes a string or byte string with the markers that Consul's codec uses, which predate `str 8` and `bin`.
fn write_string(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    match u16::try_from(bytes.len()) {
        Ok(short @ 32..256) => out.write_all(&[Marker::Str16.to_u8(), 0, short.to_be_bytes()[1]])?,
        _ => drop(rmp::encode::write_str_len(out, length(bytes.len())?)?),
    }
    out.write_all(bytes)
}

fn write_json(out: &mut impl Write, value: &Value) -> io::Result<()> {
    match value {
        Value::Null => write_nil(out),
        Value::Bool(flag) => write_bool(out, *flag),
        Value::Number(number) => match (number.as_u64(), number.as_i64()) {
            (Some(number), _) => Ok(write_uint(out, number).map(drop)?),
            (None, Some(number)) => Ok(write_sint(out, number).map(drop)?),
            (None, None) => Ok(write_f64(out, number.as_f64().unwrap_or_default())?),
        },
        Value::String(text) => write_string(out, text.as_bytes()),
        Value::Array(items) => {
            write_array_len(out, length(items.len())?)?;
            items.iter().try_for_each(|item| write_json(out, item))
        }
        Value::Object(_) => write_struct(out, value, &[]),
    }
}

/// Writes a Go struct with the fields of the JSON object `fields`, and with the byte strings `binary`.
pub(super) fn write_struct(out: &mut impl Write, fields: &Value, binary: &[(&str, &[u8])]) -> io::Result<()> {
    let fields = || fields.as_object().into_iter().flatten();
    write_map_len(out, length(fields().count() + binary.len())?)?;
    for (name, value) in fields() {
        write_string(out, name.as_bytes())?;
        write_json(out, value)?;
    }
    binary.iter().flat_map(|(name, bytes)| [name.as_bytes(), bytes]).try_for_each(|bytes| write_string(out, bytes))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_kind_of_value_is_delimited_unless_truncated() {
        let values: [&[u8]; 12] = [
            b"\xc0",
            b"\xcc1",
            b"\xd112",
            b"\xca1234",
            b"\xcf12345678",
            b"\xda\0\x02hi",
            b"\xc6\0\0\0\x02hi",
            b"\xd6\xff1234",
            b"\xc7\x03\x01123",
            b"\xdc\0\x02\x01\xff",
            b"\xde\0\x01\xa1k\x91\xc3",
            &[[0x91; 2000].as_slice(), b"\x90"].concat(),
        ];
        let mut found = Vec::new();
        for value in values {
            read_value_bytes(&mut &[value, b"rest"].concat()[..], &mut found).unwrap();
            assert_eq!(found, value);
            assert!(read_value_bytes(&mut &value[..value.len() - 1], &mut found).is_err(), "{value:x?}");
        }
        for endless in [&b"\xc1"[..], b"\xdd\xff\xff\xff\xff", b"\xdb\xff\xff\xff\xff"] {
            let error = read_value_bytes(&mut endless.chain(io::repeat(0)), &mut found).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }

    #[test]
    fn struct_round_trips_with_bytes_and_timestamps() {
        let fields = json!({ "A": [1, -2, 0.5, u64::MAX], "B": { "C": "x".repeat(40), "D": true } });
        let (at_ns, mut bytes) = (1_766_412_849_753_367_902, Vec::new());
        write_struct(&mut bytes, &fields, &[]).unwrap();
        assert_eq!(GoStruct::decode(&bytes).unwrap().to_json(), fields);
        bytes.clear();
        // Consul 1.7.3 wrote the last two.
        let written: &[u8] = b"\x01\0\0\0\x0e\xe2\xc1\x99I\x16;9`\0\0";
        let zero: &[u8] = b"\x01\0\0\0\0\0\0\0\0\0\0\0\0\xff\xff";
        let binary = [("Raw", &b"\xff\0"[..]), ("Own", &go_time(at_ns)), ("Written", written), ("Zero", zero)];
        write_struct(&mut bytes, &json!({}), &binary).unwrap();
        let found = GoStruct::decode(&bytes).unwrap();
        assert_eq!(found.bytes("Raw"), b"\xff\0");
        let times = ["Own", "Written", "Zero", "Absent"].map(|name| found.time(name).unwrap());
        assert_eq!(times, [Some(at_ns), Some(1_798_283_849_372_980_064), None, None]);
        assert!(found.time("Raw").is_err());
    }
}
