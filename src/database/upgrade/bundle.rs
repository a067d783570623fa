//! The format of the bundle, which describes a converted data directory to the standbys.
//!
//! A bundle has a [`Header`], a list of [entries](Entry), and a BLAKE3 checksum of both. Numbers are little-endian.
//! The contents of a file follow its entry, as runs of sectors: literal ones, zeros, or those of a template file.
//! That omits most of the WAL, the maps and the sequences, and of each database's catalogs, for the cost of a `memcmp`.

use std::io::{self, Read, Write};

use hasup_base::types::Lsn;

/// The start of a bundle, with the version of its format.
const MAGIC: &[u8; 16] = b"hasup upgrade 1\n";
/// The unit in which contents are compared. It is less than a page, because equal pages differ in their headers.
const SECTOR_BYTES: usize = 256;
/// The amount of a file that is in memory at a time, and so the longest run.
const BLOCK_BYTES: usize = 256 << 10;
static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

const END: u8 = 0;
const DIRECTORY: u8 = 1;
const LINK: u8 = 2;
const FILE: u8 = 3;

const LITERAL_RUN: u8 = 0;
const ZERO_RUN: u8 = 1;
const TEMPLATE_RUN: u8 = 2;

/// The database and the position from which a bundle was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    /// The system identifier of the old database.
    pub(crate) system_identifier: u64,
    pub(crate) checkpoint: Lsn,
    pub(crate) new_major: u32,
}

/// An entry of the converted data directory. All paths are relative to a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Entry {
    Directory {
        path: String,
    },
    /// A hard link to a file of the old database.
    Link {
        path: String,
        old_path: String,
        size: u64,
        /// The size of the part that every standby has.
        logged_size: u64,
    },
    /// A file whose contents follow.
    File {
        path: String,
        size: u64,
        /// An earlier file of the bundle, with which this one may share sectors.
        template: Option<String>,
    },
}

/// Writes a bundle.
pub(crate) struct Writer<W> {
    output: W,
    hasher: blake3::Hasher,
    /// The bytes that are not written yet. Hashing is several times faster on large pieces.
    pending: Vec<u8>,
    block: Vec<u8>,
}

impl<W: Write> Writer<W> {
    pub(crate) fn new(output: W, header: Header) -> Self {
        let mut pending = MAGIC.to_vec();
        pending.extend_from_slice(&header.system_identifier.to_le_bytes());
        pending.extend_from_slice(&header.checkpoint.0.to_le_bytes());
        pending.extend_from_slice(&header.new_major.to_le_bytes());
        Self { output, hasher: blake3::Hasher::new(), pending, block: vec![0; BLOCK_BYTES] }
    }

    /// Writes an entry. [`contents`](Self::contents) must follow that of a file.
    pub(crate) fn entry(&mut self, entry: &Entry) -> io::Result<()> {
        let (tag, paths, numbers): (_, &[&str], &[u64]) = match entry {
            Entry::Directory { path } => (DIRECTORY, &[path], &[]),
            Entry::Link { path, old_path, size, logged_size } => (LINK, &[path, old_path], &[*size, *logged_size]),
            Entry::File { path, size, template } => (FILE, &[path, template.as_deref().unwrap_or_default()], &[*size]),
        };

        self.pending.push(tag);
        for path in paths {
            let length = u16::try_from(path.len()).map_err(|_| invalid("a path is too long"))?;
            self.pending.extend_from_slice(&length.to_le_bytes());
            self.pending.extend_from_slice(path.as_bytes());
        }
        for number in numbers {
            self.pending.extend_from_slice(&number.to_le_bytes());
        }
        self.flush_if_full()
    }

    /// Writes the `size` bytes of `input`. `template` holds the contents of the entry's template file.
    pub(crate) fn contents(&mut self, mut input: impl Read, size: u64, mut template: &[u8]) -> io::Result<()> {
        let mut left = size;
        while left > 0 {
            let length = usize::try_from(left).map_or(BLOCK_BYTES, |left| left.min(BLOCK_BYTES));
            input.read_exact(&mut self.block[..length])?;
            encode_block(&self.block[..length], template, &mut self.pending);
            self.flush_if_full()?;

            template = template.get(length..).unwrap_or_default();
            left -= length as u64;
        }
        Ok(())
    }

    fn flush_if_full(&mut self) -> io::Result<()> {
        if self.pending.len() >= BLOCK_BYTES {
            self.hasher.update(&self.pending);
            self.output.write_all(&self.pending)?;
            self.pending.clear();
        }
        Ok(())
    }

    /// Writes the end of the list, and the checksum.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.pending.push(END);
        let checksum = self.hasher.update(&self.pending).finalize();
        self.pending.extend_from_slice(checksum.as_bytes());
        self.output.write_all(&self.pending)
    }
}

fn encode_block(block: &[u8], template: &[u8], output: &mut Vec<u8>) {
    let kind_at = |start: usize| {
        let range = start..block.len().min(start + SECTOR_BYTES);
        let sector = &block[range.clone()];
        if sector == &ZEROS[..sector.len()] {
            ZERO_RUN
        } else if template.get(range) == Some(sector) {
            TEMPLATE_RUN
        } else {
            LITERAL_RUN
        }
    };

    let mut start = 0;
    while start < block.len() {
        let kind = kind_at(start);
        let mut later = (start + SECTOR_BYTES..block.len()).step_by(SECTOR_BYTES);
        let end = later.find(|next| kind_at(*next) != kind).unwrap_or(block.len());

        output.push(kind);
        output.extend_from_slice(&((end - start) as u32).to_le_bytes());
        if kind == LITERAL_RUN {
            output.extend_from_slice(&block[start..end]);
        }
        start = end;
    }
}

/// Verifies the checksum of a bundle of `size` bytes. Fails with `InvalidData` if it is wrong.
pub(crate) fn verify(mut input: impl Read, size: u64) -> io::Result<()> {
    let body = size.checked_sub(blake3::OUT_LEN as u64).ok_or_else(|| invalid("they are incomplete"))?;
    let computed = blake3::Hasher::new().update_reader(input.by_ref().take(body))?.finalize();

    let mut stored = [0; blake3::OUT_LEN];
    input.read_exact(&mut stored)?;
    if computed == stored { Ok(()) } else { Err(invalid("their checksum is wrong")) }
}

/// Reads a bundle. Malformed input gives `InvalidData` or `UnexpectedEof`, and never a path outside the directory.
pub(crate) struct Reader<R> {
    input: R,
    block: Vec<u8>,
}

impl<R: Read> Reader<R> {
    pub(crate) fn new(input: R) -> io::Result<(Self, Header)> {
        let mut reader = Self { input, block: Vec::new() };
        if reader.bytes()? != *MAGIC {
            return Err(invalid("their format is unknown; run the same release of hasup on all nodes"));
        }

        let system_identifier = reader.number()?;
        let checkpoint = Lsn(reader.number()?);
        let new_major = u32::from_le_bytes(reader.bytes()?);
        Ok((reader, Header { system_identifier, checkpoint, new_major }))
    }

    /// Returns the next entry, or `None` at the end. [`contents`](Self::contents) must follow that of a file.
    pub(crate) fn entry(&mut self) -> io::Result<Option<Entry>> {
        Ok(Some(match self.bytes()? {
            [END] => return Ok(None),
            [DIRECTORY] => Entry::Directory { path: self.path()? },
            [LINK] => Entry::Link {
                path: self.path()?,
                old_path: self.path()?,
                size: self.number()?,
                logged_size: self.number()?,
            },
            [FILE] => Entry::File { path: self.path()?, template: self.optional_path()?, size: self.number()? },
            [_] => return Err(invalid("an entry has an unknown type")),
        }))
    }

    /// Writes the `size` bytes of the current file to `output`. `template` holds the contents of its template file.
    pub(crate) fn contents(&mut self, mut output: impl Write, size: u64, mut template: &[u8]) -> io::Result<()> {
        let mut left = size;
        while left > 0 {
            let [kind] = self.bytes()?;
            let length = u32::from_le_bytes(self.bytes()?) as usize;
            if length == 0 || length > BLOCK_BYTES || length as u64 > left {
                return Err(invalid("a run has an invalid length"));
            }

            let start = self.block.len();
            let run = match kind {
                LITERAL_RUN | ZERO_RUN => &ZEROS[..length],
                TEMPLATE_RUN => template.get(..length).ok_or_else(|| invalid("a run is outside its template"))?,
                _ => return Err(invalid("a run has an unknown type")),
            };
            self.block.extend_from_slice(run);
            if kind == LITERAL_RUN {
                self.input.read_exact(&mut self.block[start..])?;
            }

            template = template.get(length..).unwrap_or_default();
            left -= length as u64;
            if left == 0 || self.block.len() >= BLOCK_BYTES {
                output.write_all(&self.block)?;
                self.block.clear();
            }
        }
        Ok(())
    }

    fn bytes<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn number(&mut self) -> io::Result<u64> {
        self.bytes().map(u64::from_le_bytes)
    }

    fn path(&mut self) -> io::Result<String> {
        self.optional_path()?.ok_or_else(|| invalid("a path is empty"))
    }

    fn optional_path(&mut self) -> io::Result<Option<String>> {
        let mut bytes = vec![0; usize::from(u16::from_le_bytes(self.bytes()?))];
        self.input.read_exact(&mut bytes)?;
        if bytes.is_empty() {
            return Ok(None);
        }

        let is_name = |part: &str| !["", ".", ".."].contains(&part) && !part.contains('\0');
        let path = String::from_utf8(bytes).ok().filter(|path| path.split('/').all(is_name));
        path.map(Some).ok_or_else(|| invalid("a path leaves the data directory"))
    }
}

fn invalid(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use std::path::{Component, Path};

    use rand_xoshiro::Xoshiro256PlusPlus;
    use rand_xoshiro::rand_core::{Rng, SeedableRng};

    use super::*;

    const HEADER: Header = Header { system_identifier: 7, checkpoint: Lsn(0x300_0028), new_major: 18 };

    type Contents = Vec<(Entry, Vec<u8>)>;

    fn below(random: &mut Xoshiro256PlusPlus, limit: usize) -> usize {
        (random.next_u64() % limit as u64) as usize
    }

    /// Returns bytes that alternate between zeros, noise and parts of `template`, at any alignment.
    fn random_bytes(random: &mut Xoshiro256PlusPlus, template: &[u8], piece_bytes: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        for _ in 0..below(random, 6) {
            let range = bytes.len()..bytes.len() + below(random, piece_bytes);
            match (below(random, 3), template.get(range.clone())) {
                (0, Some(part)) => bytes.extend_from_slice(part),
                (1, _) => bytes.extend_from_slice(&vec![0; range.len()]),
                _ => bytes.extend_from_slice(&random.next_u64().to_le_bytes().repeat(range.len() / 8)),
            }
        }
        bytes
    }

    fn random_contents(random: &mut Xoshiro256PlusPlus, template: &[u8], piece_bytes: usize) -> Contents {
        let entry = |number| {
            let path = format!("base/{number}/a.b");
            match below(random, 4) {
                0 => (Entry::Directory { path }, Vec::new()),
                1 => {
                    let size = random.next_u64();
                    (Entry::Link { path, old_path: "base/1/2".to_owned(), size, logged_size: size / 2 }, Vec::new())
                }
                _ => {
                    let bytes = random_bytes(random, template, piece_bytes);
                    (Entry::File { path, size: bytes.len() as u64, template: Some("t".to_owned()) }, bytes)
                }
            }
        };
        (0..6).map(entry).collect()
    }

    fn encode(contents: &Contents, template: &[u8]) -> Vec<u8> {
        let mut bundle = Vec::new();
        let mut writer = Writer::new(&mut bundle, HEADER);
        for (entry, bytes) in contents {
            writer.entry(entry).unwrap();
            writer.contents(bytes.as_slice(), bytes.len() as u64, template).unwrap();
        }
        writer.finish().unwrap();
        bundle
    }

    fn decode(bundle: &[u8], template: &[u8]) -> io::Result<(Header, Contents)> {
        let (mut reader, header) = Reader::new(bundle)?;
        let mut contents = Vec::new();
        while let Some(entry) = reader.entry()? {
            let mut bytes = Vec::new();
            if let Entry::File { size, .. } = entry {
                reader.contents(&mut bytes, size, template)?;
            }
            contents.push((entry, bytes));
        }
        Ok((header, contents))
    }

    #[test]
    fn bundle_decodes_to_what_was_encoded() {
        for seed in 0..200 {
            let random = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
            let piece_bytes = if seed % 10 == 0 { 2 * BLOCK_BYTES } else { 8 * SECTOR_BYTES };
            let template = random_bytes(random, &[], 2 * piece_bytes);
            let contents = random_contents(random, &template, piece_bytes);

            let bundle = encode(&contents, &template);
            verify(bundle.as_slice(), bundle.len() as u64).unwrap();
            assert!(decode(&bundle, &template).unwrap() == (HEADER, contents), "seed {seed}");
        }
    }

    #[test]
    fn damaged_bundle_fails_its_checksum_and_yields_no_outside_path() {
        for seed in 0..3000 {
            let random = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
            let template = random_bytes(random, &[], SECTOR_BYTES);
            let intact = encode(&random_contents(random, &template, SECTOR_BYTES / 2), &template);

            let mut bundle = intact.clone();
            for _ in 0..=below(random, 3) {
                let at = below(random, bundle.len());
                bundle[at] = [b'/', b'.', 0, 0xff, random.next_u64() as u8][below(random, 5)];
            }
            if seed % 4 == 0 {
                bundle.truncate(below(random, bundle.len()));
            }
            assert_eq!(verify(bundle.as_slice(), bundle.len() as u64).is_ok(), bundle == intact, "seed {seed}");

            for (entry, _) in decode(&bundle, &template).map(|(_, contents)| contents).unwrap_or_default() {
                let (Entry::Directory { path } | Entry::Link { path, .. } | Entry::File { path, .. }) = entry;
                assert!(Path::new(&path).components().all(|part| matches!(part, Component::Normal(_))), "seed {seed}");
            }
        }
    }

    #[test]
    fn paths_that_leave_the_directory_are_refused() {
        for bad in ["/a", "../a", "base/../../a", "base//a", ".", "a\0"] {
            let good = || "base/1/2".to_owned();
            for entry in [
                Entry::Directory { path: bad.to_owned() },
                Entry::Link { path: good(), old_path: bad.to_owned(), size: 0, logged_size: 0 },
                Entry::File { path: good(), size: 0, template: Some(bad.to_owned()) },
            ] {
                let error = decode(&encode(&vec![(entry, Vec::new())], &[]), &[]).unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{bad}");
            }
        }
    }

    #[test]
    fn zeros_and_copies_of_the_template_take_almost_no_space() {
        let template = vec![7; 1 << 20];
        let bytes = [template.clone(), vec![0; 1 << 20]].concat();
        let entry = Entry::File { path: "a".to_owned(), size: bytes.len() as u64, template: None };
        assert!(encode(&vec![(entry, bytes)], &template).len() < 200);
    }
}
