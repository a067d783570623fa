//! How this node's data relates to the primary's: whether their histories diverged, and from which primary the data was rebuilt. A rebuild may
//! outlast the daemon, so it is on disk.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Database;
use crate::ha::view::Lineage;
use crate::node::events::compared;
use crate::postgres::{Divergence, PgError, TimelineHistory};
use crate::sys::clock::boot_now;
use crate::types::{BootTime, Generation, Lsn, Timeline, WalPosition};

/// Where this node's WAL diverged from the primary's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct ForkPoint {
    /// The last position in common.
    pub(in crate::node) fork: Lsn,
    /// Where this node's WAL ended.
    pub(in crate::node) own: WalPosition,
}

/// From which primary this node's data was rebuilt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct Rebuilt {
    /// The generation under which that was promoted.
    pub(in crate::node) promoted: Generation,
    /// The timeline that it wrote; none where another node became active during the copy, as that may hold the WAL of both.
    pub(in crate::node) timeline: Option<Timeline>,
}

impl Rebuilt {
    /// The data was rebuilt from the primary promoted under `promoted`, which wrote `timeline`; now that this is done, the one of
    /// `promoted_now` is active.
    pub(in crate::node) fn new(promoted: Generation, timeline: Timeline, promoted_now: Option<Generation>) -> Self {
        Self { promoted, timeline: (promoted_now == Some(promoted)).then_some(timeline) }
    }
}

/// The verdict on this node's history.
#[derive(Debug, Clone, Copy)]
struct Comparison {
    /// The promotion of the primary that it was compared with.
    promoted: Generation,
    verdict: Lineage,
    fork: Option<ForkPoint>,
}

/// The last comparison with a primary, and the last rebuild.
///
/// Rebuilt data count as following the primary that they were made from. Both outlast a start of PostgreSQL.
#[derive(Debug, Default)]
pub(super) struct DataHistory {
    comparison: Option<Comparison>,
    rebuilt: Option<Rebuilt>,
    rebuilt_at: Option<BootTime>,
    /// How many rewinds failed since the last start or rebuild: those that did not reach their source count apart.
    failed_rewinds: [u32; 2],
}

impl DataHistory {
    /// Returns what an earlier start of the daemon left.
    pub(super) fn restored(rebuilt: Option<Rebuilt>) -> Self {
        let comparison =
            rebuilt.map(|rebuilt| Comparison { promoted: rebuilt.promoted, verdict: Lineage::Follows, fork: None });
        Self { comparison, rebuilt, ..Self::default() }
    }

    /// Notes that the data cannot follow the primary of `promoted` and only a copy helps (L19).
    pub(super) fn note_unusable(&mut self, promoted: Generation) {
        self.comparison = Some(Comparison { promoted, verdict: Lineage::Diverged, fork: None });
    }

    /// Counts rewinds from zero: PostgreSQL is being started.
    pub(super) fn reset_rewinds(&mut self) {
        self.failed_rewinds = [0; 2];
    }

    pub(super) fn rebuilt_at(&self) -> Option<BootTime> {
        self.rebuilt_at
    }
}

impl Database {
    /// Returns the verdict on this node's history, with the promotion of the primary that it is about.
    pub(in crate::node) fn lineage(&self) -> Option<(Generation, Lineage)> {
        self.memory.lock().history.comparison.map(|comparison| (comparison.promoted, comparison.verdict))
    }

    /// Forgets how the history was judged: this node has WAL that the cluster did not ask for.
    pub(in crate::node) fn forget_comparison(&self) {
        self.memory.lock().history.comparison = None;
    }

    /// Returns the timeline of the primary that the data was last rebuilt from.
    pub(in crate::node) fn rebuilt_from(&self) -> Option<Timeline> {
        self.memory.lock().history.rebuilt.and_then(|rebuilt| rebuilt.timeline)
    }

    /// Compares this node's WAL, which ends at `own`, with the history of the primary that was promoted under `promoted`.
    pub(in crate::node) fn compare(
        &self,
        promoted: Generation,
        own: WalPosition,
        primary: &TimelineHistory,
    ) -> Result<(), PgError> {
        let own_history = self.postgres.history(own.timeline)?.unwrap_or_else(|| TimelineHistory {
            timeline: own.timeline,
            ancestors: Vec::new(),
            is_placeholder: false,
        });
        let is_of_cluster = self.is_of_cluster(own.timeline, own.timeline);
        // a number that nobody else has, as what a person made there is in no history but this node's
        let number = if is_of_cluster { own.timeline } else { Timeline(u32::MAX) };
        let (end, ours) =
            (WalPosition { timeline: number, ..own }, TimelineHistory { timeline: number, ..own_history });
        let mut divergence = crate::postgres::diverged(end, &ours, primary);
        let has_abandoned = self.has_abandoned_timelines();
        if let Some(common) = self.end_of_cluster_wal(own, own.timeline).filter(|_| has_abandoned) {
            // equal numbers and branch points prove nothing about abandoned timelines
            divergence = match divergence {
                Divergence::At(fork) => Divergence::At(fork.min(common.lsn)),
                Divergence::None if common.lsn < own.lsn => Divergence::At(common.lsn),
                Divergence::None | Divergence::Unrelated => divergence,
            };
        }
        let (verdict, fork) = match divergence {
            // its history file alone leads PostgreSQL astray
            Divergence::None if !is_of_cluster || has_abandoned => (Lineage::Diverged, None),
            Divergence::None => (Lineage::Follows, None),
            Divergence::At(fork) => (Lineage::Diverged, Some(ForkPoint { fork, own })),
            Divergence::Unrelated => (Lineage::Diverged, None),
        };
        tracing::info!("{}", compared(own, primary.timeline, verdict, fork));
        self.memory.lock().history.comparison = Some(Comparison { promoted, verdict, fork });
        Ok(())
    }

    /// Returns where this node's WAL diverged from the primary's, if it did and they have a beginning in common.
    pub(in crate::node) fn fork_point(&self) -> Option<ForkPoint> {
        let remembered = self.memory.lock().history.comparison.and_then(|comparison| comparison.fork);
        let written = || serde_json::from_slice(&std::fs::read(self.fork_point_path()).ok()?).ok();
        remembered.or_else(written)
    }

    fn fork_point_path(&self) -> PathBuf {
        self.postgres.layout().config_dir().join("parted.json")
    }

    /// Stores the fork point on disk, so that an interrupted rebuild goes on from there; none removes it.
    pub(in crate::node) fn store_fork_point(&self, fork_point: Option<ForkPoint>) -> Result<(), PgError> {
        match fork_point {
            Some(fork_point) => {
                let bytes = serde_json::to_vec(&fork_point).unwrap_or_default();
                self.postgres.layout().write(&self.fork_point_path(), &bytes)
            }
            None => crate::postgres::layout::remove_file(&self.fork_point_path()),
        }
    }

    /// Notes a rewind that failed and may be tried again. Returns how many did: `is_unreached` says whether the source could not be reached,
    /// and those are counted apart.
    pub(in crate::node) fn note_failed_rewind(&self, is_unreached: bool) -> u32 {
        let failed = &mut self.memory.lock().history.failed_rewinds[usize::from(is_unreached)];
        *failed += 1;
        *failed
    }

    /// Notes from which primary the data was rebuilt, on disk first.
    pub(in crate::node) fn note_rebuilt(&self, rebuilt: Rebuilt) -> Result<(), PgError> {
        let bytes = serde_json::to_vec(&rebuilt).unwrap_or_default();
        self.postgres.layout().write(&self.rebuilt_path(), &bytes)?;
        let rebuilt_at = Some(boot_now());
        self.memory.lock().history = DataHistory { rebuilt_at, ..DataHistory::restored(Some(rebuilt)) };
        self.forget_by_hand();
        Ok(())
    }

    /// Forgets from which primary the data was rebuilt, and every comparison: their generations are of an abandoned history.
    pub(super) fn forget_rebuilt(&self) -> Result<(), PgError> {
        crate::postgres::layout::remove_file(&self.rebuilt_path())?;
        self.memory.lock().history = DataHistory::default();
        Ok(())
    }

    fn rebuilt_path(&self) -> PathBuf {
        self.postgres.layout().config_dir().join("rebuilt.json")
    }

    /// Returns from which primary an earlier start of the daemon rebuilt the data, if it did.
    pub(super) fn read_rebuilt(&self) -> Option<Rebuilt> {
        serde_json::from_slice(&std::fs::read(self.rebuilt_path()).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::database;
    use super::*;

    #[test]
    fn rebuilt_data_name_a_timeline_only_where_its_primary_is_still_active() {
        let folder = tempfile::tempdir().unwrap();
        let (of, timeline) = (Generation(4), Timeline(3));
        for (now, expected) in [(Some(of), Some(timeline)), (Some(Generation(6)), None), (None, None)] {
            let rebuilding = database(folder.path());
            rebuilding.note_rebuilt(Rebuilt::new(of, timeline, now)).unwrap();
            for known in [rebuilding, database(folder.path())] {
                assert_eq!(known.rebuilt_from(), expected, "{now:?}");
                assert_eq!(known.lineage(), Some((of, Lineage::Follows)), "it is judged no sooner than it can be");
            }
        }
    }
}
