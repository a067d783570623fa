//! Decides which removals a comparison with another node has proved safe. No I/O.
//!
//! A rename arrives as a removal and a new file, on any pages. The other node may fail in between, so the old name is
//! removed only after the last page, and once the contents are here under the new name.

use std::collections::BTreeSet;

use super::entry::MirrorEntry;
use super::mirror::ancestors;
use super::tree::{DiffPage, DirectoryIndex};

/// The removals that the pages of one comparison have called for so far.
#[derive(Debug, Default)]
pub(crate) struct PendingRemovals {
    paths: BTreeSet<Vec<u8>>,
    /// The path and hash of each file that the comparison fetches.
    wanted: Vec<(Vec<u8>, [u8; 32])>,
    /// The paths at and below which the other node's index proves no deletion.
    unproven: BTreeSet<Vec<u8>>,
}

impl PendingRemovals {
    /// Records what `page` says about the other node. A path may have returned there since an earlier page.
    pub(crate) fn record_page(&mut self, page: &DiffPage) {
        page.items.iter().for_each(|item| _ = self.paths.remove(&item.path));
        self.unproven.extend(page.unproven.iter().map(|path| path.0.clone()));
    }

    /// Records the paths that a page lacks, and the files that are fetched for it.
    pub(crate) fn record_plan(&mut self, remove: Vec<Vec<u8>>, fetch: &[MirrorEntry]) {
        self.paths.extend(remove);
        self.wanted.extend(fetch.iter().filter_map(|item| Some((item.path.clone(), item.hash()?))));
    }

    /// Forgets the wanted files that have arrived in `tree`.
    pub(crate) fn forget_fetched(&mut self, tree: &DirectoryIndex) {
        self.wanted.retain(|(path, hash)| hash_at(tree, path) != Some(*hash));
    }

    pub(crate) fn paths(&self) -> &BTreeSet<Vec<u8>> {
        &self.paths
    }

    /// Leaves the paths that are not among `earlier` to the next comparison. Returns whether there were any.
    pub(crate) fn postpone_all_but(&mut self, earlier: &BTreeSet<Vec<u8>>) -> bool {
        let postponed = &self.paths - earlier;
        for path in postponed.iter().flat_map(|path| ancestors(path).chain([path.as_slice()])) {
            self.paths.remove(path);
        }
        !postponed.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    /// Returns whether a path stays because the other node could not index it.
    pub(crate) fn has_unproven(&self) -> bool {
        self.paths.iter().any(|path| self.is_unproven(path))
    }

    fn is_unproven(&self, path: &[u8]) -> bool {
        ancestors(path).chain([path]).any(|path| self.unproven.contains(path))
    }

    /// Returns the paths that can be removed from `tree` now, deepest first.
    pub(crate) fn into_safe_paths(mut self, tree: &DirectoryIndex) -> Vec<Vec<u8>> {
        self.forget_fetched(tree);
        let missing: BTreeSet<_> = self.wanted.iter().map(|(_, hash)| hash).collect();
        let must_stay =
            |path: &&Vec<u8>| self.is_unproven(path) || hash_at(tree, path).is_some_and(|hash| missing.contains(&hash));
        let kept: BTreeSet<&[u8]> =
            self.paths.iter().filter(must_stay).flat_map(|path| ancestors(path).chain([path.as_slice()])).collect();
        self.paths.iter().rev().filter(|path| !kept.contains(path.as_slice())).cloned().collect()
    }
}

fn hash_at(tree: &DirectoryIndex, path: &[u8]) -> Option<[u8; 32]> {
    tree.get(path)?.hash()
}
