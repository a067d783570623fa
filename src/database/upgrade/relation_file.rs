//! The names and sizes of the files in which PostgreSQL stores relations.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

const PAGE_BYTES: u64 = 8192;
/// The size of a page's header. `pd_lower` has this value in a page without items.
const PAGE_HEADER_BYTES: u16 = 24;

/// One of the files that make up a relation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fork {
    Main,
    /// The free space map or the visibility map.
    Map,
    /// The empty state to which recovery resets an unlogged relation.
    Init,
}

/// The parts of a path such as `base/5/16384_vm.1`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RelationFile<'a> {
    /// The path of the first segment of the main fork, as `pg_relation_filepath` returns it.
    pub(crate) relation: &'a str,
    pub(crate) fork: Fork,
    pub(crate) is_first_segment: bool,
}

impl<'a> RelationFile<'a> {
    /// Parses a path relative to the data directory. Returns `None` unless it is a relation file of one database.
    pub(crate) fn parse(path: &'a str) -> Option<Self> {
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let (dir, name) = path.rsplit_once('/')?;
        let (stem, segment) = name.split_once('.').map_or((name, None), |(stem, segment)| (stem, Some(segment)));
        let (number, fork) = match stem.split_once('_') {
            None => (stem, Fork::Main),
            Some((number, "fsm" | "vm")) => (number, Fork::Map),
            Some((number, "init")) => (number, Fork::Init),
            Some(_) => return None,
        };

        let is_in_database = dir.starts_with("base/") || dir.starts_with("pg_tblspc/");
        let relation = &path[..dir.len() + 1 + number.len()];
        (is_in_database && is_number(number) && segment.is_none_or(is_number)).then_some(Self {
            relation,
            fork,
            is_first_segment: segment.is_none(),
        })
    }
}

/// Returns the size of a relation file of `size` bytes, without the pages at its end that the WAL has never mentioned.
///
/// A primary extends a relation without WAL, often by many pages at once. Its standbys lack such pages until they are
/// used, and a former primary keeps those that its successor lacks.
pub(crate) fn logged_size(path: &Path, size: u64) -> io::Result<u64> {
    if size == 0 || !size.is_multiple_of(PAGE_BYTES) {
        return Ok(size);
    }

    let file = File::open(path)?;
    let mut header = [0; PAGE_HEADER_BYTES as usize];
    let mut end = size;
    while end > 0 {
        file.read_exact_at(&mut header, end - PAGE_BYTES)?;
        // A statement that fails can leave a page that is initialized, but has no LSN and no items.
        let has_lsn = header[..8] != [0; 8];
        let has_items = u16::from_ne_bytes([header[12], header[13]]) > PAGE_HEADER_BYTES;
        if has_lsn || has_items {
            break;
        }
        end -= PAGE_BYTES;
    }
    Ok(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_relations_in_databases_are_parsed() {
        let file = |relation, fork, is_first_segment| Some(RelationFile { relation, fork, is_first_segment });
        for (path, expected) in [
            ("base/5/16384", file("base/5/16384", Fork::Main, true)),
            ("base/5/16384.12", file("base/5/16384", Fork::Main, false)),
            ("base/5/16384_vm.1", file("base/5/16384", Fork::Map, false)),
            ("pg_tblspc/7/PG_15_1/5/9_init", file("pg_tblspc/7/PG_15_1/5/9", Fork::Init, true)),
            ("base/5/t3_16384", None),
            ("base/5/pg_filenode.map", None),
            ("base/5/16384.bak", None),
            ("pg_xact/0000", None),
        ] {
            assert_eq!(RelationFile::parse(path), expected, "{path}");
        }
    }

    #[test]
    fn only_unused_pages_at_the_end_are_not_counted() {
        let page = |lsn: u8, lower: u16| {
            let mut page = vec![0; PAGE_BYTES as usize];
            page[4] = lsn;
            page[12..14].copy_from_slice(&lower.to_ne_bytes());
            page
        };
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("16384");
        for (pages, expected) in [
            (vec![page(0, 0), page(0, 24)], 0),
            (vec![page(0, 0), page(1, 24), page(0, 24), page(0, 0)], 2),
            // Written with `wal_level = minimal`, before an adoption.
            (vec![page(0, 28), page(0, 0)], 1),
        ] {
            std::fs::write(&path, pages.concat()).unwrap();
            assert_eq!(logged_size(&path, pages.len() as u64 * PAGE_BYTES).unwrap(), expected * PAGE_BYTES);
        }
    }
}
