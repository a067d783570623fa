//! Reads a row that is no more from an image of its page.
//!
//! The log has such an image with the first change of each page after a checkpoint, and a node that writes alone begins with a checkpoint. Values are
//! given as expressions of SQL, so that PostgreSQL spells them. Deliberately absent: compressed images, values that are compressed or stored apart,
//! and types other than those of [`Kind`]. Of these nothing is said, rather than something wrong.

use std::fmt::Write;

use super::log::Table;
use crate::postgres::log_end::{PAGE_BYTES, RECORD_HEADER};

/// Numbers of a record's parts: up to here, they are blocks.
const BLOCK_MAX: u8 = 32;
/// Marks of a block in a record. The lower four bits say which of a table's files it is in; zero is that of the rows.
const HAS_IMAGE: u8 = 0x10;
const IS_SAME_TABLE: u8 = 0x80;
/// Mark of an image: the free middle of the page is left out.
const HAS_HOLE: u8 = 1;
/// What a page has before the list of its rows, and a row before the bits that tell of nulls.
const PAGE_HEADER: usize = 24;
const ROW_HEADER: usize = 23;
const MICROSECONDS_A_DAY: i64 = 86_400_000_000;

/// A type whose values can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Boolean,
    Integer,
    Float,
    Numeric,
    Text,
    Bytes,
    Uuid,
    Date,
    Timestamp,
    Enum,
}

impl Kind {
    /// Returns the kind of the type that PostgreSQL calls so; `enum` stands for all enums.
    pub(super) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "bool" => Self::Boolean,
            "int2" | "int4" | "int8" => Self::Integer,
            "float4" | "float8" => Self::Float,
            "numeric" => Self::Numeric,
            "text" | "varchar" | "bpchar" | "citext" | "json" => Self::Text,
            "bytea" => Self::Bytes,
            "uuid" => Self::Uuid,
            "date" => Self::Date,
            "timestamp" | "timestamptz" => Self::Timestamp,
            "enum" => Self::Enum,
            _ => return None,
        })
    }
}

/// How a column is stored; those that were dropped still have their place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stored {
    /// The bytes of a value; none where each one tells its own.
    pub(super) length: Option<usize>,
    /// A value begins at a multiple of this.
    pub(super) align: usize,
    pub(super) kind: Option<Kind>,
    /// Whether rows from before the column was added have a default in it.
    pub(super) has_default: bool,
}

/// Takes bytes from the front.
struct Bytes<'a>(&'a [u8]);

impl Bytes<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*taken)
    }

    fn byte(&mut self) -> Option<u8> {
        self.take().map(u8::from_le_bytes)
    }

    fn half(&mut self) -> Option<u16> {
        self.take().map(u16::from_le_bytes)
    }

    fn word(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }
}

/// Returns the page `block` of `table` where this record of PostgreSQL `major` has an image of it.
pub(super) fn image(record: &[u8], table: Table, block: u32, major: u32) -> Option<Vec<u8>> {
    if cfg!(target_endian = "big") {
        return None;
    }
    let compressed = if major < 15 { 0x02 } else { 0x1C };
    let mut rest = Bytes(record.get(RECORD_HEADER..)?);
    // the heads of all parts come first, and their contents behind them in the same order
    let (mut contents, mut named, mut found) = (0, None, None);
    while rest.0.len() > contents {
        contents += match rest.byte()? {
            255 => usize::from(rest.byte()?),
            254 => rest.word()? as usize,
            253 => rest.half().map(|_| 0)?,
            252 => rest.word().map(|_| 0)?,
            0..=BLOCK_MAX => {
                let (marks, data) = (rest.byte()?, usize::from(rest.half()?));
                let (mut length, mut hole, mut is_plain) = (0, 0, false);
                if marks & HAS_IMAGE != 0 {
                    (length, hole) = (usize::from(rest.half()?), usize::from(rest.half()?));
                    let of_image = rest.byte()?;
                    is_plain = of_image & compressed == 0;
                    if !is_plain && of_image & HAS_HOLE != 0 {
                        rest.half()?;
                    }
                }
                if marks & IS_SAME_TABLE == 0 {
                    named = Some(Table { space: rest.word()?, database: rest.word()?, file: rest.word()? });
                }
                if rest.word()? == block && named == Some(table) && marks & 0x0F == 0 && is_plain {
                    found = Some((contents, length, hole));
                }
                length + data
            }
            _ => return None,
        };
    }
    let (at, length, hole) = found?;
    let (before, behind) = rest.0.get(at..at + length)?.split_at_checked(hole)?;
    Some([before, &vec![0; (PAGE_BYTES as usize).checked_sub(length)?], behind].concat())
}

/// Returns the bytes of row `number` of this page.
fn row_bytes(page: &[u8], number: u32) -> Option<&[u8]> {
    let entry = PAGE_HEADER + 4 * (number as usize).checked_sub(1)?;
    let list_end = usize::from(Bytes(page.get(12..)?).half()?);
    let entry = Bytes(page.get(entry..list_end)?).word()? as usize;
    let (at, is_row, length) = (entry & 0x7FFF, (entry >> 15) & 3 == 1, entry >> 17);
    page.get(at..at + length).filter(|_| is_row)
}

/// Returns the transaction that made row `number` of this page.
pub(super) fn maker(page: &[u8], number: u32) -> Option<u32> {
    Bytes(row_bytes(page, number)?).word()
}

/// Returns an expression for the value in each column of row `number` of this page; none for a value that cannot be read.
pub(super) fn row(page: &[u8], number: u32, columns: &[Stored]) -> Option<Vec<Option<String>>> {
    let row = row_bytes(page, number)?;
    let mut head = Bytes(row.get(18..)?);
    let (count, has_nulls) = (usize::from(head.half()? & 0x7FF), head.half()? & 1 != 0);
    let mut at = usize::from(head.byte()?);
    let mut values = Vec::new();
    for (index, column) in columns.iter().enumerate() {
        if index >= count {
            values.push((!column.has_default).then(|| "null".to_owned()));
        } else if has_nulls && row.get(ROW_HEADER + index / 8)? & (1 << (index % 8)) == 0 {
            values.push(Some("null".to_owned()));
        } else {
            let bytes;
            (bytes, at) = value(row, at, column)?;
            values.push(bytes.zip(column.kind).and_then(|(bytes, kind)| expression(kind, bytes)));
        }
    }
    Some(values)
}

/// Returns the bytes of the value that follows `at`, unless they are compressed or elsewhere, and where it ends.
fn value<'a>(row: &'a [u8], at: usize, column: &Stored) -> Option<(Option<&'a [u8]>, usize)> {
    let aligned = at.checked_next_multiple_of(column.align)?;
    if let Some(length) = column.length {
        return Some((Some(row.get(aligned..aligned + length)?), aligned + length));
    }
    // a short one is not aligned, and begins with no zero as padding does
    let at = if *row.get(at)? == 0 { aligned } else { at };
    let mut head = Bytes(row.get(at..)?);
    match usize::from(*row.get(at)?) {
        // the place of one that is stored apart: its second byte says how long that is
        1 => Some((None, at + usize::from(head.take::<2>()?[1]))),
        short if short & 1 == 1 => Some((Some(row.get(at + 1..at + (short >> 1))?), at + (short >> 1))),
        _ => {
            let long = head.word()? as usize;
            let end = at + (long >> 2);
            Some((Some(row.get(at + 4..end)?).filter(|_| long & 3 == 0), end))
        }
    }
}

fn integer(bytes: &[u8]) -> Option<i64> {
    match bytes.len() {
        2 => Bytes(bytes).take().map(i16::from_le_bytes).map(i64::from),
        4 => Bytes(bytes).take().map(i32::from_le_bytes).map(i64::from),
        _ => bytes.try_into().ok().map(i64::from_le_bytes),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _infallible = write!(text, "{byte:02x}");
        text
    })
}

/// Returns what gives the value once it is cast to the column's type, in a session whose time zone is UTC.
fn expression(kind: Kind, bytes: &[u8]) -> Option<String> {
    Some(match kind {
        Kind::Boolean => (*bytes.first()? != 0).to_string(),
        Kind::Integer => format!("'{}'", integer(bytes)?),
        Kind::Float if bytes.len() == 4 => format!("'{:e}'", f32::from_le_bytes(Bytes(bytes).take()?)),
        Kind::Float => format!("'{:e}'", f64::from_le_bytes(Bytes(bytes).take()?)),
        Kind::Numeric => numeric(Bytes(bytes))?,
        Kind::Text => format!("convert_from(decode('{}', 'hex'), getdatabaseencoding())", hex(bytes)),
        Kind::Bytes => format!("decode('{}', 'hex')", hex(bytes)),
        Kind::Uuid => format!("'{}'", hex(bytes)),
        Kind::Date => match i32::try_from(integer(bytes)?).ok()? {
            i32::MIN => "'-infinity'".to_owned(),
            i32::MAX => "'infinity'".to_owned(),
            days => format!("date '2000-01-01' + {days}"),
        },
        Kind::Timestamp => match integer(bytes)? {
            i64::MIN => "'-infinity'".to_owned(),
            i64::MAX => "'infinity'".to_owned(),
            since => {
                let (days, rest) = (since.div_euclid(MICROSECONDS_A_DAY), since.rem_euclid(MICROSECONDS_A_DAY));
                format!("date '2000-01-01' + {days} + interval '{}.{:06} seconds'", rest / 1_000_000, rest % 1_000_000)
            }
        },
        Kind::Enum => format!("select enumlabel::text from pg_enum where oid = {}", Bytes(bytes).word()?),
    })
}

/// Reads sign, decimal places, and digits to the base 10,000 with the power of the first one.
fn numeric(mut bytes: Bytes<'_>) -> Option<String> {
    let head = bytes.half()?;
    let (is_negative, places, power) = match (head, head >> 14) {
        (0xC000, _) => return Some("'NaN'".to_owned()),
        (0xD000, _) => return Some("'infinity'".to_owned()),
        (0xF000, _) => return Some("'-infinity'".to_owned()),
        (_, 3) => return None,
        (_, 2) => (head & 0x2000 != 0, (head >> 7) & 0x3F, i32::from(head & 0x3F) - i32::from(head & 0x40)),
        (_, sign) => (sign == 1, head & 0x3FFF, i32::from(bytes.half()?.cast_signed())),
    };
    let digits: String = std::iter::from_fn(|| bytes.half()).map(|digit| format!("{digit:04}")).collect();
    let sign = if is_negative { "-" } else { "" };
    Some(format!("round(numeric '{sign}0.{digits}0e{}', {places})", 4 * (power + 1)))
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::Xoshiro256PlusPlus;
    use rand_xoshiro::rand_core::{RngCore, SeedableRng};

    use super::*;

    const T: Table = Table { space: 1663, database: 5, file: 16384 };

    fn stored(length: Option<usize>, align: usize, kind: &str) -> Stored {
        Stored { length, align, kind: Kind::named(kind), has_default: false }
    }

    /// Returns a record with an image of block 7, whose one row is `(-2, 'ab', null, 1.50)`, and the columns of that.
    fn record() -> (Vec<u8>, [Stored; 4]) {
        let head = [&[0; 18][..], &[4, 0, 1, 0, 24, 0b1011]].concat();
        let row = [&head[..], &[0xFE, 0xFF], &[7, b'a', b'b'], &[15, 0x00, 0x81, 1, 0, 0x88, 0x13]].concat();
        let entry = (8192 - row.len() as u32) | 1 << 15 | (row.len() as u32) << 17;
        let image = [&[0; 12][..], &[28, 0], &[0; 10], &entry.to_le_bytes(), &row].concat();
        let block = [0, HAS_IMAGE, 0, 0, image.len() as u8, 0, 28, 0, HAS_HOLE];
        let place = [T.space, T.database, T.file, 7].map(u32::to_le_bytes).concat();
        let columns =
            [stored(Some(2), 2, "int2"), stored(None, 4, "text"), stored(Some(8), 8, "?"), stored(None, 4, "numeric")];
        ([&[0; RECORD_HEADER][..], &block, &place, &[255, 1], &image, &[9]].concat(), columns)
    }

    #[test]
    fn a_row_is_read_from_the_image_of_its_own_page_alone() {
        let (record, columns) = record();
        let page = image(&record, T, 7, 15).unwrap();
        let values: Vec<String> = row(&page, 1, &columns).unwrap().into_iter().flatten().collect();
        let text = "convert_from(decode('6162', 'hex'), getdatabaseencoding())";
        assert_eq!(values, ["'-2'", text, "null", "round(numeric '0.000150000e4', 2)"]);
        assert_eq!(row(&page, 2, &columns), None);
        assert_eq!(image(&record, T, 8, 15), None);
        assert_eq!(image(&record, Table { file: 1, ..T }, 7, 15), None);
    }

    /// Aim: whatever the bytes are, nothing breaks, and nothing but digits and letters of them gets into a statement.
    #[test]
    fn damaged_records_give_no_value_or_a_harmless_one() {
        let mut chance = Xoshiro256PlusPlus::seed_from_u64(1);
        let kinds = ["bool", "int8", "float4", "numeric", "text", "bytea", "uuid", "date", "timestamp", "enum"];
        let mut read = 0;
        for _ in 0..20_000 {
            let mut below = |most: usize| chance.next_u32() as usize % most;
            let (mut record, mut columns) = record();
            for _ in 0..=below(3) {
                let at = below(record.len());
                record[at] = below(256) as u8;
            }
            record.truncate(record.len() - below(20) / 19 * below(record.len()));
            columns[below(4)] = stored([None, Some(4), Some(8)][below(3)], 1 << below(4), kinds[below(kinds.len())]);
            let values = image(&record, T, 7, 14 + below(2) as u32).and_then(|page| row(&page, 1, &columns));
            for value in values.into_iter().flatten().flatten() {
                read += 1;
                assert!(value.matches('\'').count() % 2 == 0 && !value.contains([';', '\\']), "{value}");
            }
        }
        assert!(read > 1000, "{read}");
    }
}
