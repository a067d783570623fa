//! One mirrored directory of this node: what is known of it, and how what is found on disk becomes known.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use hasup_core::sys::clock::wall_now;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::compared::Compared;
use super::disk::{Disk, Found};
use super::flaw::{Flaw, has};
use super::item::{Item, Kind, SLASH, Version, is_part, split};
use super::left_out::Noted;
use super::notes::{Line, Note, Notes};
use super::open_files::OpenFiles;
use super::pattern::{Patterns, patterns};
use super::places::Places;
use super::told::{Directory, DirectoryRole, DirectoryStatus};
use super::tree::{Seen, Tree};

/// The kernel's clock for files advances in steps of up to this: a file that was changed so lately may be changed again without a trace.
pub(crate) const TICK: Duration = Duration::from_millis(12);
/// So long one waits for a directory who has others to tell of: work on it takes longer only where its disk does.
const SOON: Duration = Duration::from_millis(20);
/// After a restart, counts go on behind those that may have been lost with the last notes.
const GAP: u64 = 1 << 20;
/// As many troubles with single files are remembered.
const TROUBLES_MAX: usize = 100;

/// A mirrored directory.
#[derive(Debug)]
pub(crate) struct Mirror {
    pub(crate) declared: Directory,
    pub(crate) disk: Disk,
    pub(crate) places: Places,
    patterns: RwLock<Patterns>,
    /// Whether what is left out has changed since the last walk.
    pub(crate) has_new_patterns: AtomicBool,
    pub(crate) left_out: Noted,
    pub(crate) open_files: OpenFiles,
    state: Mutex<State>,
    /// Counts what changes in the tree or in what copies have.
    pub(crate) ticks: watch::Sender<u64>,
    /// Where large files are half written: a next try goes on with them.
    pub(crate) half_written: Mutex<BTreeSet<Vec<u8>>>,
    /// How many write copies here just now. Folders have other times meanwhile.
    pub(crate) writers: AtomicUsize,
    /// Rung when somebody has changed a copy.
    pub(crate) drifted: Notify,
    /// Whether the disk took the notes when it was asked last.
    pub(crate) takes_notes: AtomicBool,
    /// Held while all notes are written anew.
    pub(crate) renewing: Mutex<()>,
    /// How the directory was when it was asked last.
    last_status: Mutex<DirectoryStatus>,
    /// The same of its copies.
    pub(crate) last_copies: Mutex<Vec<DirectoryStatus>>,
}

/// What is known.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) tree: Tree,
    pub(crate) line: Line,
    pub(crate) notes: Notes,
    /// What this node does with the directory, and how far it is.
    pub(crate) status: DirectoryStatus,
    /// What other nodes have said of their copies.
    pub(crate) copies: BTreeMap<String, super::source::Copied>,
    /// Counts the changes of the node's role: work begun under an earlier one does not end under a later.
    pub(crate) epoch: u64,
    /// Whether all folders were looked at since this process began.
    pub(crate) is_walked: bool,
    /// Whether nothing was known of it when this process began.
    pub(crate) is_new: bool,
    /// What is left out for its owner.
    refused: BTreeSet<Vec<u8>>,
    /// Those of them that were mirrored before: the copies keep them as they last were.
    kept: BTreeSet<Vec<u8>>,
    /// Inodes of files of which a second name was just found.
    linked: Vec<u64>,
    /// Folders that copies were written into, which has changed their times.
    pub(crate) undated: BTreeSet<Vec<u8>>,
    /// Since when something was noticed here and is not taken in yet.
    pub(crate) unseen_since: Option<Instant>,
    /// The same, but for what nobody was told of and for deletions.
    pub(crate) noticed_since: Option<Instant>,
    /// As the first, once it lasts: copies are told of it.
    pub(crate) is_unsure: bool,
    /// Whether something is gone here, and it is not judged yet whether copies lose it, too.
    pub(crate) is_missing: bool,
    /// The last version that a deletion had.
    pub(crate) deleted: Version,
    /// How a copy compares with its source.
    pub(crate) compared: Compared,
    /// Paths that cannot be mirrored, and why.
    troubles: BTreeMap<Vec<u8>, String>,
}

/// What came of a look at a path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Taken {
    /// All is known.
    Done,
    /// It is a folder, and was none here before.
    NewFolder,
    /// It is known and not there.
    Gone,
    /// Something else has taken the place of a folder: what was in that is not there.
    Replaced,
    /// It was changed a moment ago: look again.
    Again,
    /// It is changed all the time: look now and then.
    Busy,
    /// Copies are being written into the folder: look once that is over.
    Later,
}

impl Mirror {
    /// Opens a directory with what was known of it. Reads the notes, which takes seconds for a million files.
    ///
    /// # Errors
    /// What keeps it from being mirrored.
    pub(crate) fn open(declared: Directory, state_dir: &Path) -> Result<Self, String> {
        patterns(&declared.exclude)?;
        let disk = Disk::new(&declared.path);
        disk.check_above()?;
        let places = Places::new(state_dir, &declared.name);
        let (notes, mut tree, line) = Notes::open(&places.notes())
            .map_err(|error| format!("{} cannot be written: {error}", places.notes().display()))?;
        let status = DirectoryStatus {
            name: declared.name.clone(),
            path: declared.path.clone(),
            aside: places.count_aside(),
            changes: tree.newest().0,
            ..DirectoryStatus::default()
        };
        if line.is_own {
            tree.note_version(Version(tree.newest().0.saturating_add(GAP)));
        }
        disk.set_level(line.level);
        let last_status = status.clone();
        let state = State {
            is_new: line.generation == 0,
            tree,
            line,
            notes,
            status,
            copies: BTreeMap::new(),
            epoch: 0,
            is_walked: false,
            refused: BTreeSet::new(),
            kept: BTreeSet::new(),
            linked: Vec::new(),
            undated: BTreeSet::new(),
            unseen_since: None,
            noticed_since: None,
            is_unsure: false,
            is_missing: false,
            deleted: Version::default(),
            compared: Compared::default(),
            troubles: BTreeMap::new(),
        };
        let mirror = Self {
            disk,
            declared,
            places,
            patterns: RwLock::default(),
            has_new_patterns: AtomicBool::new(false),
            left_out: Noted::default(),
            open_files: OpenFiles::default(),
            state: Mutex::new(state),
            ticks: watch::Sender::new(0),
            half_written: Mutex::default(),
            writers: AtomicUsize::new(0),
            drifted: Notify::new(),
            takes_notes: AtomicBool::new(true),
            renewing: Mutex::default(),
            last_status: Mutex::new(last_status),
            last_copies: Mutex::default(),
        };
        mirror.leave_out_anew(&mut mirror.state());
        Ok(mirror)
    }

    /// Sees to it that what is left out is what the declaration and the source say by now. What was mirrored before stays on disk, on every node, and
    /// is no longer known: that is no deletion.
    pub(crate) fn leave_out_anew(&self, state: &mut State) {
        let own = &self.declared.exclude;
        let mut texts = own.clone();
        if state.line.is_own {
            state.line.exclude.clone_from(own);
        } else {
            texts.extend(state.line.exclude.iter().filter(|text| !own.contains(text)).cloned());
        }
        // those of the source were read there
        let Ok(patterns) = patterns(&texts) else { return };
        let before = std::mem::replace(&mut *self.patterns.write(), patterns.clone());
        if before == patterns {
            return;
        }
        // what is mirrored again has to be found
        self.has_new_patterns.store(true, Ordering::Release);
        let paths = state.tree.all().map(|(item, _)| (item.path, item.kind == Kind::Folder));
        let left_out = paths.filter(|(path, is_folder)| patterns.leave_out_below(path, *is_folder));
        let left_out: BTreeSet<Vec<u8>> = left_out.flat_map(|(path, _)| state.tree.below(&path)).collect();
        for path in left_out.iter().rev() {
            if let Some(version) = state.tree.version(path).filter(|_| !state.line.is_own) {
                state.line.position = state.line.position.min(version.before());
            }
            state.remove(path);
        }
        if state.line.is_own && !left_out.is_empty() {
            let version = state.next_version();
            state.tree.note_version(version);
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        if let Some(state) = self.state_soon() {
            return state;
        }
        // a disk may be slow for long: other directories are served meanwhile, by threads that the runtime has in place of this one
        match Handle::try_current() {
            Ok(runtime) if runtime.runtime_flavor() == RuntimeFlavor::MultiThread => {
                tokio::task::block_in_place(|| self.state.lock())
            }
            _ => self.state.lock(),
        }
    }

    /// Begins anew where the node is in another cluster than before, or has `parted` from a history of its own, whose versions have the same
    /// numbers as others in the cluster: files stay, and what was known of their versions does not.
    pub(crate) fn enter(self: &Arc<Self>, cluster: &str, parted: &str) {
        let has_parted = self.places.has_parted(parted);
        let mut state = self.state();
        if state.line.cluster == cluster && !has_parted {
            return;
        }
        if !state.line.cluster.is_empty() {
            state.tree.forget_versions();
        }
        state.line = Line::new(cluster);
        // the numbers of the other history may be higher, and would hide new changes from `on_change`
        state.status.changes = 0;
        self.disk.set_level(0);
        state.notes.forget();
        drop(state);
        self.note();
        if has_parted && let Err(error) = self.note_durably().and_then(|_| self.places.note_parted(parted)) {
            tracing::warn!(%error, "could not save that the versions of its files count no more; they are forgotten once more later");
        }
    }

    /// Ends what it does for others: the directory is declared in another way by now, or not at all.
    pub(crate) fn close(&self) {
        {
            let mut state = self.state();
            state.epoch += 1;
            state.status.role = DirectoryRole::Waiting;
        }
        self.tick();
    }

    /// Wakes all who wait for a change.
    pub(crate) fn tick(&self) {
        self.ticks.send_modify(|ticks| *ticks += 1);
    }

    /// Returns whether a path is left out on every node, and notes it then. Folders above it were looked at before.
    pub(crate) fn leaves_out(&self, path: &[u8], is_folder: bool) -> bool {
        let is_left_out = is_part(split(path).1) || self.patterns.read().leave_out(path, is_folder);
        if is_left_out {
            self.note_left_out(path);
        }
        is_left_out
    }

    /// Returns whether a path is left out, by its own name or a folder above it.
    pub(crate) fn leaves_out_below(&self, path: &[u8], is_folder: bool) -> bool {
        is_part(split(path).1) || self.patterns.read().leave_out_below(path, is_folder)
    }

    /// Returns once all folders were looked at since this process began.
    pub(crate) async fn walked(&self) {
        let mut ticks = self.ticks.subscribe();
        // it ends with the mirror
        while !self.state().is_walked && ticks.changed().await.is_ok() {}
    }

    /// Looks at a path on disk, and takes over what has changed there. Unless its content `may_differ`, that is read only where size, time or inode
    /// are others.
    pub(crate) fn take_in(&self, path: &[u8], may_differ: bool) -> Taken {
        self.take_in_from(path, may_differ, None)
    }

    /// The same for what was moved here from another path: its content is known.
    pub(crate) fn take_in_from(&self, path: &[u8], may_differ: bool, from: Option<&[u8]>) -> Taken {
        self.look(path, may_differ, from, self.open_files.contains(path))
    }

    /// Looks at a path and reads its content, whatever its metadata and its other names suggest.
    pub(crate) fn rehash(&self, path: &[u8]) -> Taken {
        self.look(path, true, None, true)
    }

    fn look(&self, path: &[u8], may_differ: bool, from: Option<&[u8]>, must_hash: bool) -> Taken {
        let (known, seen) = {
            let state = self.state();
            if state.is_below_roots(path) {
                // it stays as it last was, like the folder
                return Taken::Done;
            }
            (state.tree.get(path), state.tree.seen(path))
        };
        let level = self.disk.level();
        let may_differ = may_differ || must_hash || seen.is_some_and(|seen| seen.changed == 0);
        let same = |now, modified| self.state().tree.hash_of_same(path, from, now, modified).filter(|_| !must_hash);
        match self.disk.look(path, known.as_ref().zip(seen), may_differ, same) {
            Err(error) => {
                self.state().blame(path, format!("cannot be read ({error})"));
                Taken::Done
            }
            Ok(Found::Same) => Taken::Done,
            Ok(found @ (Found::Nothing | Found::Other)) => {
                if matches!(found, Found::Other) {
                    self.note_left_out(path);
                }
                let mut state = self.state();
                state.pardon(path);
                state.admit(path);
                if known.is_some() { Taken::Gone } else { Taken::Done }
            }
            Ok(Found::Thing { item, seen: now, has_links }) => {
                if !path.is_empty() && self.leaves_out(path, item.kind == Kind::Folder) {
                    return Taken::Done;
                }
                if !item.is_acceptable(self.declared.owned_by_root) {
                    if known.is_some() && has(Flaw::DropRoots) {
                        return Taken::Gone;
                    }
                    self.state().refuse(path, known.is_some());
                    self.note_left_out(path);
                    return Taken::Done;
                }
                let was_roots = self.state().admit(path);
                match self.take(item, now, has_links, seen, level) {
                    // nothing in it was looked at while it was root's
                    Taken::Done if was_roots && self.state().tree.is_folder(path) => Taken::NewFolder,
                    taken => taken,
                }
            }
        }
    }

    /// Returns whether nobody has changed what is at a path since it was looked at.
    pub(crate) fn is_as_known(&self, path: &[u8]) -> bool {
        let known = self.state().tree.seen(path).filter(|seen| seen.changed != 0);
        known.is_some() && known == self.disk.seen(path)
    }

    /// Returns the other names of a file that were not looked at since it has changed: nobody is told of a change at those.
    pub(crate) fn other_names(&self, path: &[u8]) -> Vec<Vec<u8>> {
        let mut state = self.state();
        let Some(Item { kind: Kind::File { link: link @ 1.., .. }, .. }) = state.tree.get(path) else {
            return Vec::new();
        };
        let seen = state.tree.seen(path);
        let mut names = state.tree.linked(link);
        names.retain(|name| name != path && state.tree.seen(name) != seen);
        // a file that gets a second name changes nothing at its first
        let linked = std::mem::take(&mut state.linked);
        names.extend(linked.into_iter().flat_map(|inode| state.tree.alone(inode)));
        if has(Flaw::ForgetNames) { Vec::new() } else { names }
    }

    /// Returns the names of the file with this inode that have changed since they were looked at.
    pub(crate) fn changed_names(&self, inode: u64) -> Vec<Vec<u8>> {
        let names: Vec<_> = {
            let state = self.state();
            let names = state.tree.link_of(inode).map(|link| state.tree.linked(link)).unwrap_or_default();
            names.into_iter().map(|name| (state.tree.seen(&name), name)).collect()
        };
        let has_changed = |(known, name): &(Option<Seen>, Vec<u8>)| {
            self.disk.seen(name).is_some_and(|now| now.inode == inode && Some(now) != *known)
        };
        names.into_iter().filter(has_changed).map(|(_, name)| name).collect()
    }

    /// Removes what was written beside its place. The folder keeps the time that it has, as whoever works there has made none of this.
    pub(crate) fn remove_part(&self, path: &[u8]) -> io::Result<()> {
        // others who write copies wait, and so change no time meanwhile
        let _state = self.state();
        self.disk.remove_part(path)
    }

    /// Returns whether an entry is not there any more.
    pub(crate) fn is_gone(&self, path: &[u8]) -> bool {
        self.disk.seen(path).is_none()
    }

    /// Takes over what was found, unless it has changed meanwhile.
    fn take(&self, mut item: Item, now: Seen, has_links: bool, before: Option<Seen>, level: u32) -> Taken {
        let (folder, item_is_top) = (split(&item.path).0.to_vec(), item.path.is_empty());
        let has_folder = |state: &State| item_is_top || state.tree.is_folder(&folder);
        if !has_folder(&self.state()) {
            let taken = self.take_in(&folder, false);
            if !has_folder(&self.state()) {
                // what is in a folder that is left out is, too
                return if taken == Taken::Done { Taken::Done } else { Taken::Again };
            }
        }
        let mut state = self.state();
        // who writes copies renames them under this lock, and knows how they are seen; and what was read for less is read again
        if state.tree.seen(&item.path) != before || self.disk.level() != level || !has_folder(&state) {
            return Taken::Again;
        }
        if item.kind != Kind::Folder && state.tree.inside(&item.path).next().is_some() && !has(Flaw::KeepInside) {
            return Taken::Replaced;
        }
        let is_still = self.disk.seen(&item.path) == Some(now);
        let age = i64::try_from(wall_now().as_nanos()).unwrap_or(i64::MAX).saturating_sub(now.changed);
        let is_fresh = (0..i64::try_from(TICK.as_nanos()).unwrap_or(0)).contains(&age);
        let known = state.tree.get(&item.path);
        if !is_still && !state.line.is_own {
            return Taken::Busy;
        }
        // at the last look, it had just been changed as well
        let is_busy = !is_still || before.is_some_and(|seen| seen.changed == 0);
        if let Kind::File { link, .. } = &mut item.kind {
            let known_link = match &known {
                Some(Item { kind: Kind::File { link, .. }, .. }) => *link,
                _ => 0,
            };
            *link = match has_links {
                true => state.tree.link_of(now.inode).unwrap_or_else(|| link_for(&item.path, now)),
                // the other names may be gone from here for a moment
                false if !state.line.is_own => known_link,
                false => 0,
            };
            if *link != known_link && has_links {
                state.linked.push(now.inode);
            }
        }
        state.pardon(&item.path);
        let seen = if is_fresh || !is_still { Seen { changed: 0, ..now } } else { now };
        let is_folder = item.kind == Kind::Folder;
        let is_new_folder = is_folder && known.as_ref().is_none_or(|known| known.kind != Kind::Folder);
        match known {
            Some(known) if known.is_same_thing(&item) => state.see(&known, seen),
            // writing into a folder has changed its time
            Some(known)
                if !state.line.is_own
                    && is_folder
                    && known.is_same_thing(&Item { modified: known.modified, ..item.clone() }) =>
            {
                if self.writers.load(Ordering::Acquire) > 0 {
                    return Taken::Later;
                }
                if let Ok(seen) = self.disk.dress(&known.path, &known) {
                    state.see(&known, seen);
                }
            }
            known => {
                item.version = if state.line.is_own { state.next_version() } else { Version::default() };
                if !state.line.is_own {
                    // it is to be fetched again
                    let known = known.as_ref().map_or(state.line.position, |known| known.version.before());
                    state.line.position = state.line.position.min(known);
                    self.drifted.notify_one();
                }
                state.put(&item, seen);
                drop(state);
                if !is_folder {
                    self.open_files.changed.notify_one();
                }
                self.tick();
            }
        }
        match (is_fresh || !is_still) && !is_folder {
            true if is_busy => Taken::Busy,
            true => Taken::Again,
            false if is_new_folder => Taken::NewFolder,
            false => Taken::Done,
        }
    }

    /// Forgets what was missed at these paths and below, and returns those. What is there by now stays known: a copy may have been written since.
    pub(crate) fn forget(&self, mut paths: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
        let mut count = 0;
        paths.retain(|path| {
            let mut state = self.state();
            if self.is_there(&state, path) {
                return false;
            }
            let below = state.tree.below(path);
            let is_own = state.line.is_own;
            // a copy makes its directory anew, where that is gone
            for path in below.iter().filter(|path| !path.is_empty() || !is_own) {
                if is_own {
                    let version = state.next_version();
                    state.tree.note_version(version);
                    state.deleted = version;
                    state.status.changes = version.0;
                } else if let Some(version) = state.tree.version(path) {
                    state.line.position = state.line.position.min(version.before());
                    self.drifted.notify_one();
                }
                state.remove(path);
                count += 1;
            }
            true
        });
        if count > 0 {
            self.tick();
        }
        paths
    }

    /// Returns whether what is known of a path is still there, or again.
    fn is_there(&self, state: &State, path: &[u8]) -> bool {
        let Some((known, now)) = state.tree.seen(path).zip(self.disk.seen(path)) else { return false };
        // what is written into a folder changes its time
        known == now || state.tree.is_folder(path) && known.inode == now.inode && self.disk.is_folder(path)
    }

    /// Returns why a path cannot be mirrored as it is.
    pub(crate) fn trouble(&self, path: &[u8]) -> Option<String> {
        self.state().troubles.get(path).cloned()
    }

    /// Returns what is known, unless something holds it up: then others are not to wait for this directory.
    pub(crate) fn state_soon(&self) -> Option<MutexGuard<'_, State>> {
        self.state.try_lock_for(SOON)
    }

    /// Returns how the directory is on this node.
    pub(crate) fn status(&self) -> DirectoryStatus {
        self.status_of(&mut self.state())
    }

    /// Returns the same, or how it was when it was asked last where something holds it up; and whether it is so now.
    pub(crate) fn status_soon(&self) -> (DirectoryStatus, bool) {
        match self.state_soon() {
            Some(mut state) => (self.status_of(&mut state), true),
            None => (self.last_status.lock().clone(), false),
        }
    }

    fn status_of(&self, state: &mut State) -> DirectoryStatus {
        state.compare();
        let (files, bytes) = state.tree.files();
        let first = state.troubles.first_key_value().map(|(path, why)| {
            let others = state.troubles.len() - 1;
            let others = if others > 0 { format!(". Other paths with a problem: {others}") } else { String::new() };
            format!("{} {why}{others}", self.disk.path().join(PathBuf::from(shown(path))).display())
        });
        let trouble = state.status.trouble.clone().or(first).or_else(|| self.disk.names.absent());
        let status = DirectoryStatus { files, bytes, trouble, ..state.status.clone() };
        self.last_status.lock().clone_from(&status);
        status
    }
}

/// Returns the folders above a path, the directory itself first.
fn folders_above(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    let ends = path.iter().enumerate().filter(|(_, byte)| **byte == SLASH).map(|(end, _)| end);
    let top = (!path.is_empty()).then_some(0);
    top.into_iter().chain(ends).map(|end| &path[..end])
}

/// Returns the number for a file whose second name was just found.
fn link_for(path: &[u8], now: Seen) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(path).update(&now.inode.to_le_bytes()).update(&now.changed.to_le_bytes());
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
    u64::from_le_bytes(bytes).max(1)
}

/// Returns a path for people: its control characters would be obeyed by a terminal.
pub(crate) fn shown(path: &[u8]) -> String {
    String::from_utf8_lossy(path).chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}

impl State {
    /// Returns the version of the next change.
    pub(crate) fn next_version(&self) -> Version {
        self.tree.newest().max(Version::begin(self.line.generation)).next()
    }

    pub(crate) fn put(&mut self, item: &Item, seen: Seen) {
        self.status.changes = self.status.changes.max(item.version.0);
        self.tree.put(item, seen);
        self.notes.add(&Note::Put { item: item.clone(), seen });
    }

    pub(crate) fn see(&mut self, item: &Item, seen: Seen) {
        if self.tree.seen(&item.path) != Some(seen) {
            self.tree.see(&item.path, seen);
            self.notes.add(&Note::Put { item: item.clone(), seen });
        }
    }

    /// Notes that something is written or removed at a path for a copy: that changes the time of the folder.
    pub(crate) fn touch(&mut self, path: &[u8]) {
        let folder = split(path).0;
        if !self.undated.contains(folder) {
            self.undated.insert(folder.to_vec());
        }
    }

    pub(crate) fn remove(&mut self, path: &[u8]) {
        if self.tree.remove(path) {
            self.notes.add(&Note::Gone { path: path.to_vec() });
        }
    }

    /// Notes that a path belongs to root, and so is not mirrored. Where it `was_mirrored`, that is no deletion: the copies keep what they have.
    fn refuse(&mut self, path: &[u8], was_mirrored: bool) {
        self.refused.insert(path.to_vec());
        if was_mirrored {
            self.kept.insert(path.to_vec());
        }
        let why = match (self.line.is_own, was_mirrored) {
            (true, true) => {
                "belongs to root now, so it is not mirrored any more: the copies keep it as it last was. `chown` it back, or \
                 declare `owned_by_root = true`"
            }
            (true, false) => "belongs to root, so it is left out. `owned_by_root = true` has it mirrored, too",
            (false, _) => "belongs to root, so it stays here as it is and is not mirrored",
        };
        self.blame(path, why.to_owned());
    }

    /// Notes that a path is not left out for its owner. Returns whether it was.
    fn admit(&mut self, path: &[u8]) -> bool {
        self.kept.remove(path);
        self.refused.remove(path)
    }

    /// Returns whether a folder above a path is left out for its owner.
    fn is_below_roots(&self, path: &[u8]) -> bool {
        !self.refused.is_empty() && folders_above(path).any(|folder| self.refused.contains(folder))
    }

    /// Returns whether what is at a path on this copy is root's own, or in a folder that is: it was mirrored before, and stays.
    pub(crate) fn is_kept(&self, path: &[u8]) -> bool {
        !self.kept.is_empty()
            && (self.kept.contains(path) || folders_above(path).any(|folder| self.kept.contains(folder)))
    }

    /// Returns how many entries the copies keep as they last were.
    pub(crate) fn kept(&self) -> u64 {
        self.kept.len() as u64
    }

    /// Notes how a copy compares with its source now.
    pub(crate) fn compare(&mut self) {
        if self.status.role != DirectoryRole::Copy {
            self.status.unknown = false;
            return;
        }
        let is_whole = self.is_walked && self.kept.is_empty();
        let (is_same, lag) = self.compared.judge(is_whole.then(|| self.tree.total()), Instant::now());
        self.status.unknown = self.compared.is_unknown();
        // folders get their times at the end
        self.status.equal = is_same && self.unseen_since.is_none() && self.undated.is_empty();
        self.status.lag_ms = u64::try_from(lag.as_millis()).unwrap_or(u64::MAX);
    }

    pub(crate) fn write_notes(&mut self) -> io::Result<()> {
        self.notes.write(&self.line)
    }

    pub(crate) fn are_notes_due(&self) -> bool {
        self.notes.are_due(self.tree.len())
    }

    pub(crate) fn complete_anew(&mut self, file: std::fs::File) -> io::Result<()> {
        self.notes.complete_anew(file, &self.line)
    }

    pub(crate) fn blame(&mut self, path: &[u8], why: String) {
        if self.troubles.len() < TROUBLES_MAX || self.troubles.contains_key(path) {
            self.troubles.insert(path.to_vec(), why);
        }
    }

    pub(crate) fn pardon(&mut self, path: &[u8]) {
        self.troubles.remove(path);
    }

    pub(crate) fn pardon_all(&mut self) {
        self.troubles.clear();
    }

    pub(crate) fn is_source(&self) -> bool {
        self.status.role == DirectoryRole::Source
    }
}
