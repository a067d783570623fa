//! All entries of a mirrored directory, in few bytes each, and how two nodes find what differs. Pure.
//!
//! Each path has a number, the beginning of a hash. The numbers are cut into 65,536 ranges, and there is a sum over the marks of each range. So two
//! nodes that hold a million files find the one that differs by exchanging 256 sums twice.

mod pages;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::access::{Who, numbers};
use super::item::{Attribute, Item, Kind, Owner, Sum, Version, join, split};
pub(crate) use pages::{Page, Question};

/// The number of the directory itself.
const ROOT: u64 = 0;
/// How many sums are exchanged at once.
const WIDE: usize = 256;
const RANGES: usize = WIDE * WIDE;
/// Reading a file that is smaller takes no longer than looking for it.
const LARGE: u64 = 1 << 20;

/// By what it is seen that nobody has changed an entry on disk: its inode, when that was changed last, and the size of a file: a power cut may take
/// the end of one, and leave the rest as it was.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Seen {
    pub(crate) inode: u64,
    /// In nanoseconds since 1970; 0 where it may have changed since without a trace, so that it is looked at again.
    pub(crate) changed: i64,
    pub(crate) size: u64,
}

#[derive(Debug, Clone)]
struct Entry {
    folder: u64,
    name: Box<[u8]>,
    version: Version,
    hash: [u8; 32],
    size: u64,
    modified: i64,
    seen: Seen,
    more: Option<Box<More>>,
    mode: u16,
    /// In [`Tree::owners`].
    user: u16,
    group: u16,
    shape: Shape,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    File,
    Folder,
    Symlink,
}

/// What few entries have.
#[derive(Debug, Clone, Default)]
struct More {
    link: u64,
    target: Vec<u8>,
    attributes: Vec<Attribute>,
}

impl Entry {
    /// Returns whether it is a file with one name.
    fn is_alone(&self) -> bool {
        self.shape == Shape::File && self.more.as_ref().is_none_or(|more| more.link == 0)
    }

    /// Returns who is in its access lists by name.
    fn listed(&self) -> Vec<(Who, Owner)> {
        let attributes = self.more.iter().flat_map(|more| &more.attributes).filter(|one| !one.names.is_empty());
        let listed = |one: &Attribute| {
            let numbers = numbers(&one.value).into_iter().zip(one.names.clone());
            numbers.map(|((who, id), name)| (who, Owner { name, id })).collect::<Vec<_>>()
        };
        attributes.flat_map(listed).collect()
    }
}

/// The entries of a directory.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    entries: BTreeMap<u64, Entry>,
    /// What is in each folder.
    inside: BTreeMap<u64, BTreeSet<u64>>,
    owners: Vec<Owner>,
    sums: Vec<Sum>,
    counts: Vec<u32>,
    /// The names of each file that has several.
    links: BTreeMap<u64, BTreeSet<u64>>,
    /// Which of those an inode has; an old one may still be here.
    inodes: BTreeMap<u64, u64>,
    /// The inodes of files with one name, with their numbers, once somebody has asked; some may be gone.
    alone: Option<BTreeSet<(u64, u64)>>,
    newest: Version,
    folders: u64,
    files: u64,
    bytes: u64,
}

fn number(folder: u64, name: &[u8]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&folder.to_le_bytes()).update(name);
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
    u64::from_be_bytes(bytes).max(1)
}

/// Returns the number of a path.
pub(crate) fn number_of(path: &[u8]) -> u64 {
    if path.is_empty() {
        return ROOT;
    }
    path.split(|byte| *byte == b'/').fold(ROOT, number)
}

fn range_of(number: u64) -> usize {
    usize::try_from(number >> 48).unwrap_or(0)
}

impl Tree {
    pub(crate) fn new() -> Self {
        Self { sums: vec![Sum::default(); RANGES], counts: vec![0; WIDE], ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns how many files there are, and their bytes.
    pub(crate) fn files(&self) -> (u64, u64) {
        (self.files, self.bytes)
    }

    /// Returns the newest version that was ever here.
    pub(crate) fn newest(&self) -> Version {
        self.newest
    }

    pub(crate) fn note_version(&mut self, version: Version) {
        self.newest = self.newest.max(version);
    }

    pub(crate) fn seen(&self, path: &[u8]) -> Option<Seen> {
        self.entries.get(&number_of(path)).map(|entry| entry.seen)
    }

    pub(crate) fn version(&self, path: &[u8]) -> Option<Version> {
        self.entries.get(&number_of(path)).map(|entry| entry.version)
    }

    pub(crate) fn has(&self, path: &[u8]) -> bool {
        self.entries.contains_key(&number_of(path))
    }

    pub(crate) fn is_file(&self, path: &[u8]) -> bool {
        self.entries.get(&number_of(path)).is_some_and(|entry| entry.shape == Shape::File)
    }

    pub(crate) fn is_folder(&self, path: &[u8]) -> bool {
        self.entries.get(&number_of(path)).is_some_and(|entry| entry.shape == Shape::Folder)
    }

    /// Returns how many entries are no folders.
    pub(crate) fn leaves(&self) -> u64 {
        (self.entries.len() as u64).saturating_sub(self.folders)
    }

    pub(crate) fn get(&self, path: &[u8]) -> Option<Item> {
        self.entries.get(&number_of(path)).map(|entry| self.item(entry, path.to_vec()))
    }

    fn path(&self, entry: &Entry) -> Vec<u8> {
        let mut names = vec![&*entry.name];
        let mut folder = entry.folder;
        while let Some(above) = self.entries.get(&folder).filter(|_| folder != ROOT) {
            names.push(&above.name);
            folder = above.folder;
        }
        names.reverse();
        names.join(&b'/')
    }

    fn item(&self, entry: &Entry, path: Vec<u8>) -> Item {
        let more = entry.more.as_deref();
        let owner = |index: u16| self.owners.get(usize::from(index)).cloned().unwrap_or_default();
        Item {
            path,
            version: entry.version,
            kind: match entry.shape {
                Shape::File => {
                    Kind::File { size: entry.size, hash: entry.hash, link: more.map_or(0, |more| more.link) }
                }
                Shape::Folder => Kind::Folder,
                Shape::Symlink => Kind::Symlink(more.map(|more| more.target.clone()).unwrap_or_default()),
            },
            mode: entry.mode.into(),
            user: owner(entry.user),
            group: owner(entry.group),
            modified: entry.modified,
            attributes: more.map(|more| more.attributes.clone()).unwrap_or_default(),
        }
    }

    /// Returns the place of an owner in the list; there are few.
    fn owner(&mut self, owner: &Owner) -> u16 {
        let found = self.owners.iter().position(|known| known == owner);
        let index = found.unwrap_or_else(|| {
            self.owners.push(owner.clone());
            self.owners.len() - 1
        });
        u16::try_from(index).unwrap_or(u16::MAX)
    }

    /// Adds an entry, or replaces the one at its path. The folders above it have to be here whenever paths are asked for.
    pub(crate) fn put(&mut self, item: &Item, seen: Seen) {
        let number = number_of(&item.path);
        self.remove(&item.path);
        let (folder, name) = split(&item.path);
        let folder = number_of(folder);
        let (shape, size, hash, link, target) = match &item.kind {
            Kind::File { size, hash, link } => (Shape::File, *size, *hash, *link, Vec::new()),
            Kind::Folder => (Shape::Folder, 0, [0; 32], 0, Vec::new()),
            Kind::Symlink(target) => (Shape::Symlink, 0, [0; 32], 0, target.clone()),
        };
        let has_more = link != 0 || !target.is_empty() || !item.attributes.is_empty();
        let entry = Entry {
            folder,
            name: name.into(),
            version: item.version,
            hash,
            size,
            modified: item.modified,
            seen,
            more: has_more.then(|| Box::new(More { link, target, attributes: item.attributes.clone() })),
            mode: u16::try_from(item.mode).unwrap_or(0),
            user: self.owner(&item.user),
            group: self.owner(&item.group),
            shape,
        };
        let range = range_of(number);
        self.sums[range].add(item.mark());
        self.counts[range / WIDE] += 1;
        self.folders += u64::from(shape == Shape::Folder);
        if shape == Shape::File {
            self.files += 1;
            self.bytes += size;
        }
        if link != 0 {
            self.links.entry(link).or_default().insert(number);
            self.inodes.insert(seen.inode, link);
        }
        if let Some(alone) = self.alone.as_mut().filter(|_| shape == Shape::File && link == 0) {
            alone.insert((seen.inode, number));
        }
        if number != ROOT {
            self.inside.entry(folder).or_default().insert(number);
        }
        self.note_version(item.version);
        self.entries.insert(number, entry);
    }

    /// Notes that an entry is on disk as it is known, after its inode was changed.
    pub(crate) fn see(&mut self, path: &[u8], seen: Seen) {
        let number = number_of(path);
        if let Some(entry) = self.entries.get_mut(&number) {
            entry.seen = seen;
            if let Some(alone) = self.alone.as_mut().filter(|_| entry.is_alone()) {
                alone.insert((seen.inode, number));
            }
        }
    }

    /// Notes that a file has changed and was not read again: its hash is good for nothing else.
    pub(crate) fn doubt(&mut self, path: &[u8]) {
        if let Some(entry) = self.entries.get_mut(&number_of(path)) {
            entry.seen.changed = 0;
        }
    }

    /// Removes an entry. What is below it has to be removed before.
    pub(crate) fn remove(&mut self, path: &[u8]) -> bool {
        let number = number_of(path);
        let Some(entry) = self.entries.get(&number) else { return false };
        let mark = self.item(entry, path.to_vec()).mark();
        let Some(entry) = self.entries.remove(&number) else { return false };
        let range = range_of(number);
        self.sums[range].take(mark);
        self.counts[range / WIDE] -= 1;
        self.folders -= u64::from(entry.shape == Shape::Folder);
        if entry.shape == Shape::File {
            self.files -= 1;
            self.bytes -= entry.size;
        }
        forget(&mut self.inside, entry.folder, number);
        if let Some(more) = entry.more.filter(|more| more.link != 0) {
            forget(&mut self.links, more.link, number);
            if !self.links.contains_key(&more.link) {
                self.inodes.remove(&entry.seen.inode);
            }
        }
        true
    }

    /// Forgets all versions, as those of another cluster mean nothing.
    pub(crate) fn forget_versions(&mut self) {
        let all: Vec<(Item, Seen)> = self.all().collect();
        *self = Self::new();
        for (item, seen) in all {
            self.put(&Item { version: Version::default(), ..item }, seen);
        }
    }

    /// Returns every entry, with how it was seen.
    pub(crate) fn all(&self) -> impl Iterator<Item = (Item, Seen)> {
        self.entries.iter().map(|(number, entry)| {
            let path = if *number == ROOT { Vec::new() } else { self.path(entry) };
            (self.item(entry, path), entry.seen)
        })
    }

    /// Returns `count` entries at the most, from a number on, and where to go on.
    pub(crate) fn portion(&self, from: u64, count: usize) -> (Vec<(Item, Seen)>, Option<u64>) {
        let mut entries = self.entries.range(from..);
        let portion = entries.by_ref().take(count).map(|(number, entry)| {
            let path = if *number == ROOT { Vec::new() } else { self.path(entry) };
            (self.item(entry, path), entry.seen)
        });
        let portion = portion.collect();
        (portion, entries.next().map(|(number, _)| *number))
    }

    /// Returns the names in a folder with what they are.
    pub(crate) fn inside(&self, folder: &[u8]) -> impl Iterator<Item = (&[u8], Seen, bool)> {
        let numbers = self.inside.get(&number_of(folder)).into_iter().flatten();
        numbers.filter_map(|number| {
            let entry = self.entries.get(number)?;
            Some((&*entry.name, entry.seen, entry.shape == Shape::Folder))
        })
    }

    /// Returns all paths at and below `path`, the deepest first.
    pub(crate) fn below(&self, path: &[u8]) -> Vec<Vec<u8>> {
        let mut found = if self.has(path) { vec![path.to_vec()] } else { Vec::new() };
        let mut open = vec![path.to_vec()];
        while let Some(folder) = open.pop() {
            for (name, _, is_folder) in self.inside(&folder) {
                let path = join(&folder, name);
                if is_folder {
                    open.push(path.clone());
                }
                found.push(path);
            }
        }
        found.reverse();
        found
    }

    /// Returns the paths of all folders, in order.
    pub(crate) fn folders(&self) -> Vec<Vec<u8>> {
        let folders = self.entries.iter().filter(|(_, entry)| entry.shape == Shape::Folder);
        let path = |(number, entry): (&u64, &Entry)| if *number == ROOT { Vec::new() } else { self.path(entry) };
        let mut paths: Vec<Vec<u8>> = folders.map(path).collect();
        paths.sort_unstable();
        paths
    }

    /// Returns who owns something here or is in an access list, each with a path of his.
    pub(crate) fn accounts(&self) -> BTreeMap<(Who, Owner), Vec<u8>> {
        let mut found = BTreeMap::new();
        let mut owners = BTreeSet::new();
        for entry in self.entries.values() {
            for (who, index) in [(Who::User, entry.user), (Who::Group, entry.group)] {
                if owners.insert((who, index)) {
                    let owner = self.owners.get(usize::from(index)).cloned().unwrap_or_default();
                    found.entry((who, owner)).or_insert_with(|| self.path(entry));
                }
            }
            for (who, owner) in entry.listed() {
                found.entry((who, owner)).or_insert_with(|| self.path(entry));
            }
        }
        found
    }

    /// Returns the paths of what they own, and of access lists with them.
    pub(crate) fn of_accounts(&self, accounts: &BTreeSet<(Who, String)>) -> Vec<Vec<u8>> {
        let is_one = |who, owner: &Owner| accounts.contains(&(who, owner.name.clone()));
        let owns = |who| self.owners.iter().map(|owner| is_one(who, owner)).collect::<Vec<_>>();
        let (users, groups) = (owns(Who::User), owns(Who::Group));
        let is_theirs = |entry: &&Entry| {
            users.get(usize::from(entry.user)) == Some(&true)
                || groups.get(usize::from(entry.group)) == Some(&true)
                || entry.listed().iter().any(|(who, owner)| is_one(*who, owner))
        };
        self.entries.values().filter(is_theirs).map(|entry| self.path(entry)).collect()
    }

    /// Returns the paths of what has extended attributes.
    pub(crate) fn with_attributes(&self) -> Vec<Vec<u8>> {
        let has = |entry: &&Entry| entry.more.as_ref().is_some_and(|more| !more.attributes.is_empty());
        self.entries.values().filter(has).map(|entry| self.path(entry)).collect()
    }

    /// Returns the files that have one of `inodes`, each with its inode. Looks at all entries.
    pub(crate) fn files_with_inodes(&self, inodes: &BTreeSet<u64>) -> Vec<(Vec<u8>, u64)> {
        let is_wanted = |entry: &&Entry| entry.shape == Shape::File && inodes.contains(&entry.seen.inode);
        self.entries.values().filter(is_wanted).map(|entry| (self.path(entry), entry.seen.inode)).collect()
    }

    /// Returns the files whose inode changed after `time`, in nanoseconds since 1970, each with its size.
    pub(crate) fn files_changed_after(&self, time: i64) -> impl Iterator<Item = (Vec<u8>, u64)> {
        let is_wanted = move |entry: &&Entry| entry.shape == Shape::File && entry.seen.changed > time;
        self.entries.values().filter(is_wanted).map(|entry| (self.path(entry), entry.size))
    }

    /// Returns the versions that are later than this one.
    pub(crate) fn versions_after(&self, version: Version) -> impl Iterator<Item = Version> {
        self.entries.values().map(|entry| entry.version).filter(move |own| *own > version)
    }

    /// Returns the other names of a file.
    pub(crate) fn linked(&self, link: u64) -> Vec<Vec<u8>> {
        let numbers = self.links.get(&link).into_iter().flatten();
        numbers.filter_map(|number| self.entries.get(number)).map(|entry| self.path(entry)).collect()
    }

    /// Returns the number of the file whose names have this inode.
    pub(crate) fn link_of(&self, inode: u64) -> Option<u64> {
        let link = self.inodes.get(&inode)?;
        let is_it = |number: &u64| self.entries.get(number).is_some_and(|entry| entry.seen.inode == inode);
        self.links.get(link)?.iter().any(is_it).then_some(*link)
    }

    /// Returns the file with this inode that was known to have no other name; and where it was before, as long as that is known. The first question
    /// looks at all entries.
    pub(crate) fn alone(&mut self, inode: u64) -> Vec<Vec<u8>> {
        if self.alone.is_none() {
            let files = self.entries.iter().filter(|(_, entry)| entry.is_alone());
            self.alone = Some(files.map(|(number, entry)| (entry.seen.inode, *number)).collect());
        }
        let numbers = self.alone.iter().flat_map(|alone| alone.range((inode, 0)..=(inode, u64::MAX)));
        let found = numbers.filter_map(|(_, number)| self.entries.get(number));
        found.filter(|entry| entry.is_alone() && entry.seen.inode == inode).map(|entry| self.path(entry)).collect()
    }

    /// Frees what was remembered for such questions.
    pub(crate) fn forget_alone(&mut self) {
        self.alone = None;
    }

    /// Returns where each of these contents lies. Looks at all entries.
    pub(crate) fn find(&self, hashes: &BTreeSet<[u8; 32]>) -> BTreeMap<[u8; 32], Vec<u8>> {
        let files = self.entries.values().filter(|entry| entry.shape == Shape::File && hashes.contains(&entry.hash));
        files.map(|entry| (entry.hash, self.path(entry))).collect()
    }

    /// Returns the content's hash where the file at `path`, as it is `now`, is known under another name: it was moved here `from` that one, together
    /// with the folder above it, or has both names.
    pub(crate) fn hash_of_same(&self, path: &[u8], from: Option<&[u8]>, now: Seen, modified: i64) -> Option<[u8; 32]> {
        let own = number_of(path);
        // one that may have been changed since it was read tells nothing; an inode alone may be another file's by now
        let is_it = |entry: &&Entry| entry.shape == Shape::File && entry.seen.changed != 0 && entry.seen == now;
        let is_moved = |entry: &&Entry| {
            let (then, has_time) = (entry.seen, entry.modified == modified);
            entry.shape == Shape::File
                && then.changed != 0
                && has_time
                && (then.inode, then.size) == (now.inode, now.size)
        };
        let moved = from.and_then(|from| self.entries.get(&number_of(from)).filter(is_moved));
        let linked = || {
            let names = self.inodes.get(&now.inode).and_then(|link| self.links.get(link)).into_iter().flatten();
            names.filter(|number| **number != own).filter_map(|number| self.entries.get(number)).find(is_it)
        };
        let any = || {
            let others = self.entries.iter().filter(|(number, _)| **number != own).map(|(_, entry)| entry);
            (now.size >= LARGE).then_some(others)?.find(is_it)
        };
        moved.or_else(linked).or_else(any).map(|entry| entry.hash)
    }

    /// Returns the paths of entries that were changed on a copy.
    pub(crate) fn local(&self) -> Vec<Vec<u8>> {
        let local = self.entries.iter().filter(|(number, entry)| **number != ROOT && entry.version.is_local());
        local.map(|(_, entry)| self.path(entry)).collect()
    }
}

fn forget(sets: &mut BTreeMap<u64, BTreeSet<u64>>, key: u64, number: u64) {
    if let Some(set) = sets.get_mut(&key) {
        set.remove(&number);
        if set.is_empty() {
            sets.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::Xoshiro256PlusPlus;
    use rand_xoshiro::rand_core::{RngCore, SeedableRng};

    use super::super::item::tests::file;
    use super::*;

    fn folder(path: &str) -> Item {
        Item { kind: Kind::Folder, ..file(path, b"", 1) }
    }

    fn grow(count: u64) -> Tree {
        let mut tree = Tree::new();
        (0..7.min(count)).for_each(|number| tree.put(&folder(&format!("d{number}")), Seen::default()));
        for number in 0..count {
            tree.put(&file(&format!("d{}/f{number}", number % 7), &number.to_le_bytes(), number + 1), Seen::default());
        }
        tree
    }

    /// Method: a file was moved, and nobody has judged yet that it is not at the former place any more. Then it gets a second name.
    #[test]
    fn a_file_is_found_by_its_inode_wherever_it_was_before() {
        for (before, now) in [("a", "b"), ("b", "a")] {
            let mut tree = Tree::new();
            let seen = Seen { inode: 7, changed: 1, size: 1 };
            [before, now].iter().for_each(|path| tree.put(&file(path, b"x", 1), seen));
            assert!(tree.alone(7).contains(&now.as_bytes().to_vec()), "{now}");
            tree.remove(before.as_bytes());
            assert_eq!(tree.alone(7), [now.as_bytes()]);
            // another file with the same content and time has taken its place
            tree.see(now.as_bytes(), Seen { inode: 8, ..seen });
            assert_eq!((tree.alone(7).len(), tree.alone(8).len()), (0, 1));
        }
    }

    /// Makes `copy` the same as `source`, and returns how many pages that took.
    fn follow(source: &Tree, copy: &mut Tree) -> usize {
        let (mut from, mut pages) = (Some(0), 0);
        while let Some(start) = from {
            let mut take = |copy: &mut Tree, page: &Page| {
                pages += 1;
                for path in copy.missing_from(page) {
                    copy.below(&path).iter().for_each(|path| assert!(copy.remove(path)));
                }
                page.items.iter().for_each(|item| copy.put(item, Seen::default()));
            };
            let page = source.answer(&copy.question(start));
            take(copy, &page);
            let mut closer = (!page.full.is_empty()).then_some(0);
            while let Some(start) = closer {
                let page = source.answer(&copy.closer(&page.full, start));
                take(copy, &page);
                closer = page.next;
            }
            from = page.next;
        }
        pages
    }

    #[test]
    fn a_copy_becomes_the_same_and_one_change_takes_two_pages() {
        for count in [0, 1, 300, 135_000] {
            let mut source = grow(count);
            let mut copy = Tree::new();
            copy.put(&folder("x"), Seen::default());
            copy.put(&file("x/only-here", b"", 7), Seen::default());
            follow(&source, &mut copy);
            assert_eq!((copy.total(), copy.len()), (source.total(), source.len()));
            source.put(&folder("d1"), Seen::default());
            source.put(&file("d1/f1", b"new", count + 2), Seen::default());
            assert!(follow(&source, &mut copy) <= 2);
            assert_eq!((copy.total(), copy.files()), (source.total(), source.files()));
        }
    }

    #[test]
    fn sums_count_and_links_follow_any_order_of_changes() {
        let mut chance = Xoshiro256PlusPlus::seed_from_u64(7);
        let mut tree = Tree::new();
        let mut known = BTreeMap::new();
        for version in 1..3000 {
            let path = format!("{}/{}", chance.next_u64() % 5, chance.next_u64() % 40);
            if chance.next_u64() % 3 == 0 {
                assert_eq!(tree.remove(path.as_bytes()), known.remove(&path).is_some());
                continue;
            }
            let mut item = file(&path, &chance.next_u64().to_le_bytes()[..4], version);
            if let Kind::File { link, .. } = &mut item.kind {
                *link = chance.next_u64() % 3;
            }
            tree.put(&item, Seen { inode: version, ..Seen::default() });
            known.insert(path, item);
        }
        let mut fresh = Tree::new();
        known.values().for_each(|item| fresh.put(item, Seen::default()));
        assert_eq!((tree.total(), tree.files(), tree.len()), (fresh.total(), fresh.files(), fresh.len()));
        for (path, item) in &known {
            assert_eq!(tree.get(path.as_bytes()).as_ref(), Some(item));
        }
        let names: usize = [1, 2].map(|link| tree.linked(link).len()).iter().sum();
        assert_eq!(names, known.values().filter(|item| !matches!(item.kind, Kind::File { link: 0, .. })).count());
        assert_eq!(tree.below(b"3").len(), known.keys().filter(|path| path.starts_with("3/")).count());
        (0..5).for_each(|name| tree.put(&folder(&name.to_string()), Seen::default()));
        tree.forget_versions();
        assert_eq!((tree.newest(), tree.len()), (Version::default(), known.len() + 5));
    }
}
