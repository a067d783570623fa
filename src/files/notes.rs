//! What is known of a mirrored directory, on disk: the entries with their hashes, so that a restart reads no content again.
//!
//! A file of notes, each with its length and a checksum. New ones are added at the end. What a power cut leaves of the last one is cut off. A loss
//! of all costs time alone: everything is read again, and a copy fetches what differs.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use hasup_core::codec::{Format, decode_from_stranger, encode_as};
use hasup_core::sys::fs::write_durably_with;
use serde::{Deserialize, Serialize};

use super::ask::LEVEL;
use super::item::{Item, Version};
use super::tree::{Seen, Tree};

/// How the file begins: its format is 1.
const HEAD: &[u8] = b"hasup-files 1\n";
const NOTE_BYTES_MAX: u32 = 1 << 20;
/// A file with this many notes too much is written anew.
const SPARE: usize = 50_000;

/// What has become known. New ones go to the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Note {
    Put {
        item: Item,
        seen: Seen,
    },
    Gone {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
    },
    Line(Line),
}

/// Where a node stands in the line of versions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Line {
    /// The cluster whose versions these are.
    pub(crate) cluster: String,
    /// All changes up to this one are here.
    pub(crate) position: Version,
    /// The newest role of an active node that this one has followed, or had.
    pub(crate) generation: u64,
    /// What each source had when it took its role, oldest first.
    pub(crate) bases: Vec<Base>,
    /// Whether this node is the source of that role.
    pub(crate) is_own: bool,
    /// What all copies understand, see [`LEVEL`]. It never falls, as something may have been sent already that needs it.
    #[serde(default)]
    pub(crate) level: u32,
    /// What the first source understood: below it, nodes may have something on disk that no other was told of.
    #[serde(default)]
    pub(crate) first_level: u32,
    /// Who copies, and the source, as the source has it under seal: those have the directory, whatever a daemon says.
    #[serde(default)]
    pub(crate) holders: Vec<String>,
    /// The patterns of what the source leaves out. Its copies do so, too, and keep what they have of it as files of their own.
    #[serde(default)]
    pub(crate) exclude: Vec<String>,
    /// The generation under which this node became active and has not yet become the source; 0 if there is none, or
    /// the node has followed a source since.
    #[serde(default)]
    pub(crate) unsettled: u64,
}

/// What a source had when it took its role.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Base {
    pub(crate) generation: u64,
    /// All changes up to this one…
    position: Version,
    /// …and these, in order.
    also: Vec<Version>,
}

/// As many roles are remembered, and as many single changes of the newest ones.
const BASES_MAX: usize = 200;
const ALSO_MAX: usize = 1000;
const WITH_ALSO: usize = 3;

impl Line {
    /// Begins anew in a cluster.
    pub(crate) fn new(cluster: &str) -> Self {
        Self { cluster: cluster.to_owned(), first_level: LEVEL, ..Self::default() }
    }

    /// Begins this node's own role, with the changes that it has beyond its position.
    pub(crate) fn lead(&mut self, generation: u64, mut also: Vec<Version>) {
        also.sort_unstable();
        also.truncate(ALSO_MAX);
        self.bases.push(Base { generation, position: self.position, also });
        if let Some(old) = self.bases.len().checked_sub(WITH_ALSO + 1) {
            self.bases[old].also.clear();
        }
        if self.bases.len() > BASES_MAX {
            self.bases.remove(0);
        }
        (self.generation, self.is_own, self.unsettled) = (generation, true, 0);
    }

    /// Follows another source from now on. What this node had as the source, and no later one knew, counts as not seen.
    pub(crate) fn follow(&mut self, theirs: &Self) {
        // A source that the new one never knew began a branch. This node saw the common history only up to there.
        let oldest = theirs.bases.first().map_or(u64::MAX, |base| base.generation);
        let is_common = |own: &Base| {
            theirs.bases.iter().any(|base| (base.generation, base.position) == (own.generation, own.position))
        };
        if let Some(branch) = self.bases.iter().find(|own| own.generation >= oldest && !is_common(own)) {
            self.position = self.position.min(branch.position);
        }
        (self.generation, self.is_own, self.unsettled) = (theirs.generation, false, 0);
        self.cluster.clone_from(&theirs.cluster);
        self.bases.clone_from(&theirs.bases);
        self.exclude.clone_from(&theirs.exclude);
        self.first_level = theirs.first_level;
        self.position = self.counted(self.position);
    }

    /// Returns up to where a node at this position has seen all changes that count: what no later source knew is none of them.
    pub(crate) fn counted(&self, position: Version) -> Version {
        self.after(position).map_or(position, |base| position.min(base.position))
    }

    pub(crate) fn know_holders(&mut self, names: impl Iterator<Item = String>) {
        self.holders = names.collect();
        self.holders.sort_unstable();
        self.holders.dedup();
    }

    /// Returns what the first source had that came after the one of a version.
    fn after(&self, version: Version) -> Option<&Base> {
        self.bases.iter().find(|base| base.generation > version.generation())
    }

    /// Returns whether the source has known a version: else it was made here, or by a source that could tell nobody.
    pub(crate) fn knows(&self, version: Version) -> bool {
        let had = |base: &Base| version <= base.position || base.also.binary_search(&version).is_ok();
        !version.is_local() && self.after(version).map_or(version.generation() == self.generation, had)
    }
}

/// The file, open for more.
#[derive(Debug)]
pub(crate) struct Notes {
    path: PathBuf,
    /// Absent while it cannot be written: it is written anew then.
    file: Option<File>,
    count: usize,
    waiting: Vec<u8>,
    /// What was noted last of where the node stands.
    line: Line,
    /// The file that is to take this one's place, while it is being written.
    anew: Option<Anew>,
}

#[derive(Debug)]
enum Anew {
    /// It has not all yet, and lacks these notes.
    Begun(Vec<u8>),
    /// It has all, and gets every further note as well.
    Whole(File),
}

fn frame(note: &Note, into: &mut Vec<u8>) {
    let bytes = encode_as(Format::Two, note);
    into.extend_from_slice(&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes());
    into.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
    into.extend_from_slice(&bytes);
}

/// Reads a note; nothing at the end, or where the rest is damaged.
fn read(reader: &mut impl Read) -> Option<(Note, u64)> {
    let mut head = [0; 8];
    reader.read_exact(&mut head).ok()?;
    let number = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let length = Some(number(0)).filter(|length| *length <= NOTE_BYTES_MAX)?;
    let mut bytes = vec![0; usize::try_from(length).ok()?];
    reader.read_exact(&mut bytes).ok()?;
    if crc32c::crc32c(&bytes) != number(4) {
        return None;
    }
    let (note, _) = decode_from_stranger(&bytes).ok()?;
    Some((note, 8 + u64::from(length)))
}

impl Notes {
    /// Reads what is known, and opens the file for more.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub(crate) fn open(path: &Path) -> io::Result<(Self, Tree, Line)> {
        let (mut tree, mut line, mut count, mut good) = (Tree::new(), Line::default(), 0, 0);
        let folder = path.parent().unwrap_or(Path::new("/"));
        fs::create_dir_all(folder)?;
        if let Ok(file) = File::open(path) {
            let mut reader = BufReader::with_capacity(1 << 20, file);
            let mut head = vec![0; HEAD.len()];
            if reader.read_exact(&mut head).is_ok() && head == HEAD {
                good = HEAD.len() as u64;
                while let Some((note, length)) = read(&mut reader) {
                    (count, good) = (count + 1, good + length);
                    match note {
                        Note::Put { item, seen } => tree.put(&item, seen),
                        Note::Gone { path } => drop(tree.remove(&path)),
                        Note::Line(now) => line = now,
                    }
                }
            }
        }
        tree.note_version(line.position);
        let mut notes =
            Self { path: path.to_owned(), file: None, count, waiting: Vec::new(), line: line.clone(), anew: None };
        if good == 0 || count > 2 * tree.len() + SPARE {
            notes.renew(&tree, &line)?;
        } else {
            let file = OpenOptions::new().append(true).open(path)?;
            file.set_len(good)?;
            notes.file = Some(file);
        }
        Ok((notes, tree, line))
    }

    /// Writes all anew.
    fn renew(&mut self, tree: &Tree, line: &Line) -> io::Result<()> {
        self.file = None;
        self.waiting.clear();
        write_durably_with(&self.path, 0o600, |file| {
            let mut writer = io::BufWriter::with_capacity(1 << 20, file);
            writer.write_all(HEAD)?;
            let mut bytes = Vec::new();
            for (item, seen) in tree.all() {
                bytes.clear();
                frame(&Note::Put { item, seen }, &mut bytes);
                writer.write_all(&bytes)?;
            }
            bytes.clear();
            frame(&Note::Line(line.clone()), &mut bytes);
            writer.write_all(&bytes)?;
            writer.flush()
        })?;
        self.count = tree.len() + 1;
        self.file = Some(OpenOptions::new().append(true).mode(0o600).open(&self.path)?);
        Ok(())
    }

    /// Has all written anew with the next notes.
    pub(crate) fn forget(&mut self) {
        // what is being written has entries as they were
        (self.file, self.anew) = (None, None);
    }

    /// Adds a note, to be written with the next ones.
    pub(crate) fn add(&mut self, note: &Note) {
        let from = self.waiting.len();
        frame(note, &mut self.waiting);
        self.count += 1;
        if let Some(Anew::Begun(lacking)) = &mut self.anew {
            lacking.extend_from_slice(&self.waiting[from..]);
        }
    }

    /// Writes what was added. `line` is where the node stands now.
    ///
    /// # Errors
    /// The disk takes nothing. All has to be written anew.
    pub(crate) fn write(&mut self, line: &Line) -> io::Result<()> {
        if self.line != *line {
            self.add(&Note::Line(line.clone()));
            self.line.clone_from(line);
        }
        if self.waiting.is_empty() {
            return Ok(());
        }
        let waiting = std::mem::take(&mut self.waiting);
        if let Some(Anew::Whole(file)) = &mut self.anew
            && file.write_all(&waiting).is_err()
        {
            self.anew = None;
        }
        let Some(file) = &mut self.file else { return Ok(()) };
        let written = file.write_all(&waiting);
        if written.is_err() {
            // a part of it may be there, and nothing would be read behind that
            self.file = None;
        }
        written
    }

    /// Returns whether all is to be written anew: nothing can be added, or far more is noted than the `entries` that there are.
    pub(crate) fn are_due(&self, entries: usize) -> bool {
        self.file.is_none() || self.count > 3 * entries + 4 * SPARE
    }

    /// Returns whether more can be added.
    pub(crate) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Returns the files to be synced while others add to them.
    pub(crate) fn files(&self) -> io::Result<Vec<File>> {
        let anew = if let Some(Anew::Whole(file)) = &self.anew { Some(file) } else { None };
        self.file.iter().chain(anew).map(File::try_clone).collect()
    }

    /// Gathers what is noted from now on for a file that is written anew.
    pub(crate) fn begin_anew(&mut self) {
        self.anew = Some(Anew::Begun(Vec::new()));
    }

    /// Returns what the new file lacks: first what was noted since this was asked last, then these entries as they are now.
    pub(crate) fn lacking(&mut self, entries: Vec<(Item, Seen)>) -> Vec<u8> {
        let mut bytes = match &mut self.anew {
            Some(Anew::Begun(lacking)) => std::mem::take(lacking),
            _ => Vec::new(),
        };
        for (item, seen) in entries {
            frame(&Note::Put { item, seen }, &mut bytes);
        }
        bytes
    }

    /// Adds the last that the new file lacks, and has both written from now on.
    pub(crate) fn complete_anew(&mut self, mut file: File, line: &Line) -> io::Result<()> {
        self.write(line)?;
        if self.anew.is_none() {
            return Err(io::Error::other("all is written anew once more"));
        }
        let mut bytes = self.lacking(Vec::new());
        frame(&Note::Line(line.clone()), &mut bytes);
        file.write_all(&bytes)?;
        self.anew = Some(Anew::Whole(file));
        Ok(())
    }

    /// Puts the new file in the place of the old one.
    pub(crate) fn take_anew(&mut self, beside: &Path, entries: usize) -> io::Result<()> {
        let Some(Anew::Whole(file)) = self.anew.take() else {
            return Err(io::Error::other("the disk took only a part of it"));
        };
        fs::rename(beside, &self.path)?;
        (self.file, self.count) = (Some(file), entries + 1);
        Ok(())
    }

    /// Leaves the old file as it is.
    pub(crate) fn give_up_anew(&mut self) {
        self.anew = None;
    }
}

/// Begins a file beside the notes at `path`.
pub(crate) fn beside(path: &Path) -> io::Result<(PathBuf, File)> {
    let name = path.file_name().map(|name| name.to_string_lossy()).unwrap_or_default();
    let beside = path.with_file_name(format!(".{name}.anew"));
    match fs::remove_file(&beside) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().append(true).create_new(true).mode(0o600).open(&beside)?;
    file.write_all(HEAD)?;
    Ok((beside, file))
}

#[cfg(test)]
mod tests {
    use super::super::item::tests::file;
    use super::*;

    #[test]
    fn what_was_noted_is_known_again_up_to_a_torn_end() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state/uploads");
        let (mut notes, mut tree, line) = Notes::open(&path).unwrap();
        assert_eq!((tree.len(), line), (0, Line::default()));
        let seen = Seen { inode: 3, changed: 4, size: 5 };
        for (name, version) in [("a", 1), ("b", 2), ("c", 3)] {
            let item = file(name, name.as_bytes(), version);
            tree.put(&item, seen);
            notes.add(&Note::Put { item, seen });
        }
        tree.remove(b"b");
        notes.add(&Note::Gone { path: b"b".to_vec() });
        let bases = vec![Base::default()];
        let holders = vec!["n1".to_owned()];
        let line =
            Line { position: Version(9), generation: 2, bases, is_own: true, level: 3, holders, ..Line::new("c") };
        notes.write(&line).unwrap();
        let whole = fs::read(&path).unwrap();
        let (_, again, known) = Notes::open(&path).unwrap();
        assert_eq!((again.total(), known, again.newest()), (tree.total(), line, Version(9)));
        for cut in 0..whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            let (mut notes, mut tree, line) = Notes::open(&path).unwrap();
            // what is added behind a torn note is read
            let item = file("new", b"", 20);
            tree.put(&item, seen);
            notes.add(&Note::Put { item, seen });
            notes.write(&line).unwrap();
            let (_, again, _) = Notes::open(&path).unwrap();
            assert_eq!(again.total(), tree.total(), "cut at {cut}");
        }
    }

    #[test]
    fn a_copy_of_an_abandoned_branch_claims_only_the_common_history() {
        let at = |generation, count: u64| Version(Version::begin(generation).0 + count);
        let mut winner = Line::default();
        winner.lead(1, Vec::new());
        let mut loser = Line { position: at(1, 50), ..winner.clone() };
        loser.lead(2, Vec::new());
        loser.position = at(2, 5);
        winner.position = at(1, 100);
        winner.lead(3, Vec::new());
        loser.follow(&winner);
        assert_eq!(loser.position, at(1, 50));
    }

    #[test]
    fn what_no_later_source_had_is_not_known() {
        let at = |generation, count: u64| Version(Version::begin(generation).0 + count);
        let mut line = Line { position: at(1, 50), ..Line::default() };
        line.lead(3, vec![at(1, 60), at(1, 55)]);
        line.position = at(3, 9);
        line.lead(5, Vec::new());
        for (version, expected) in [
            (at(1, 50), true),
            (at(1, 51), false),
            (at(1, 55), true),
            (at(3, 9), true),
            (at(3, 10), false),
            (at(5, 1), true),
            (Version(0), false),
        ] {
            assert_eq!(line.knows(version), expected, "{version:?}");
        }
    }
}
