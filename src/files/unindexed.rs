//! Tracks the paths that exist on disk but could not be indexed. Other nodes must not take them for deleted, because
//! they may have the only readable copy. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::mirror::ancestors;
use super::peer_protocol::RawBytes;

/// The maximum total length of the paths on a page. Beyond it, the page proves no deletion at all.
const LISTED_BYTES_MAX: usize = 32 << 10;

/// The files that the index lacks, and the directories whose contents it may lack.
#[derive(Debug, Default)]
pub(crate) struct UnindexedPaths {
    /// The inode of each path, if it could be read.
    inodes: BTreeMap<Vec<u8>, Option<u64>>,
    /// The removed index entries that had one of those inodes, and so were probably renamed.
    former_names: BTreeMap<Vec<u8>, u64>,
    /// The paths that were read in the meantime. They stay listed until all that is below them has been scanned.
    resolved: BTreeSet<Vec<u8>>,
}

impl UnindexedPaths {
    pub(crate) fn insert(&mut self, path: &[u8], inode: Option<u64>) {
        self.resolved.remove(path);
        self.inodes.insert(path.to_vec(), inode);
    }

    /// Records that `path` is now indexed or gone.
    pub(crate) fn resolve(&mut self, path: &[u8]) {
        if self.inodes.contains_key(path) {
            self.resolved.insert(path.to_vec());
        }
    }

    pub(crate) fn forget_resolved(&mut self) {
        if !self.resolved.is_empty() {
            std::mem::take(&mut self.resolved).iter().for_each(|path| _ = self.inodes.remove(path));
            let inodes = self.known_inodes();
            self.former_names.retain(|_, inode| inodes.contains(inode));
        }
    }

    /// Records which of the `vanished` entries, each given with its inode, have moved to an unindexed path.
    pub(crate) fn record_former_names<'p>(&mut self, vanished: impl Iterator<Item = (&'p Vec<u8>, u64)>) {
        let inodes = self.known_inodes();
        if !inodes.is_empty() {
            let moved = vanished.filter(|(_, inode)| inodes.contains(inode));
            self.former_names.extend(moved.map(|(path, inode)| (path.clone(), inode)));
        }
    }

    fn known_inodes(&self) -> BTreeSet<u64> {
        self.inodes.values().flatten().copied().collect()
    }

    /// Returns whether `path` or a directory above it is listed.
    pub(crate) fn covers(&self, path: &[u8]) -> bool {
        ancestors(path).chain([path]).any(|path| self.inodes.contains_key(path))
    }

    pub(crate) fn paths(&self) -> Vec<Vec<u8>> {
        self.inodes.keys().cloned().collect()
    }

    /// Returns the paths at and below which other nodes must delete nothing.
    pub(crate) fn unproven(&self) -> Vec<RawBytes> {
        let paths = || self.inodes.keys().chain(self.former_names.keys());
        match paths().try_fold(LISTED_BYTES_MAX, |left, path| left.checked_sub(path.len())) {
            Some(_) => paths().cloned().map(RawBytes).collect(),
            None => vec![RawBytes(Vec::new())],
        }
    }
}
