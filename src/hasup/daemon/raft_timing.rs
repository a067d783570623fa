//! Applies the `raft_multiplier` option to Raft's timeouts, and caches it in a file next to the Raft store.
//!
//! The cache is needed because a starting node may have to elect a leader before it knows the current options.

use std::path::{Path, PathBuf};

use hasup_base::sys::fs::write_durably;
use hasup_base::sys::optional;
use hasup_store::raft::{Consensus, set_timeout_multiplier};

fn file(raft_folder: &Path) -> PathBuf {
    raft_folder.join("multiplier")
}

/// Returns the `raft_multiplier` cached in `raft_folder`, or 1 if the value is missing or invalid.
pub(super) fn load_cached_raft_multiplier(raft_folder: &Path) -> u32 {
    let kept = std::fs::read_to_string(file(raft_folder)).ok().and_then(|text| text.trim().parse().ok());
    kept.filter(|multiplier| (1..=10).contains(multiplier)).unwrap_or(1)
}

/// Copies the cached `raft_multiplier`, if any, from the Raft directory `from` to `into`.
pub(super) fn copy_cached_raft_multiplier(from: &Path, into: &Path) -> std::io::Result<()> {
    optional::read(file(from))?.map_or(Ok(()), |multiplier| write_durably(&file(into), &multiplier, 0o600))
}

/// Applies the cluster's `raft_multiplier` and saves it in `raft_folder` whenever it changes. Runs until the store is
/// closed.
pub(super) async fn follow_raft_multiplier(consensus: Consensus, raft_folder: PathBuf) {
    // A newly opened store shows its snapshot, which may be older than the cached value.
    let mut known = consensus.leadership();
    if known.wait_for(|known| known.leader.is_some() && known.applied >= known.committed).await.is_err() {
        return;
    }
    let mut states = consensus.records();
    loop {
        let wanted = states.borrow_and_update().state.options.raft_multiplier;
        set_timeout_multiplier(wanted);
        if load_cached_raft_multiplier(&raft_folder) != wanted {
            tracing::info!(raft_multiplier = wanted, "Raft's timeouts follow the new raft_multiplier");
            if let Err(error) = write_durably(&file(&raft_folder), wanted.to_string().as_bytes(), 0o600) {
                tracing::warn!(%error, "could not save raft_multiplier; after a restart, it applies once Raft has a leader");
            }
        }
        let changed = states.wait_for(|applied| applied.state.options.raft_multiplier != wanted);
        if changed.await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_multiplier_is_read_and_invalid_values_are_ignored() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(load_cached_raft_multiplier(folder.path()), 1);
        for (text, multiplier) in [("3", 3), ("10\n", 10), ("0", 1), ("11", 1), ("x", 1), ("", 1)] {
            std::fs::write(file(folder.path()), text).unwrap();
            assert_eq!(load_cached_raft_multiplier(folder.path()), multiplier, "{text:?}");
        }
    }
}
