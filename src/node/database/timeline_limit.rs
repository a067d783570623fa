//! The newest timeline that hasup has let the database reach. It reveals a promotion that hasup did not see (L13).

use std::path::PathBuf;
use std::sync::Arc;

use hasup_base::sys::optional;
use hasup_base::types::Timeline;
use hasup_ha::persistent_state::DataState;
use hasup_postgres::layout::{exists, remove_file};
use hasup_postgres::rewind::pending_rewind;
use hasup_postgres::wal::timeline_history::{newest_real_history, read_all_histories};
use hasup_postgres::{PgError, Postgres};
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;

/// The evidence that the database has run as a primary outside hasup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutsidePromotion {
    /// A promotion has created this timeline.
    To(Timeline),
    /// The database may have been written to, on an unknown timeline.
    Unknown,
}

/// The facts about the database that the node keeps outside PostgreSQL's directories.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RecordedData {
    /// The timeline that the assignment reserves, if it names this node.
    assigned_timeline: Option<Timeline>,
    /// Whether the database is complete, so that no rebuild explains a missing file.
    is_intact: bool,
}

impl RecordedData {
    pub(crate) fn of(cluster: &Cluster) -> Self {
        let (state, local) = (cluster.store.state(), cluster.persistent_state.get());
        let own = state
            .assignment
            .as_ref()
            .filter(|it| (it.node, it.incarnation) == (cluster.local_node.me, local.incarnation) && !it.receives());
        Self { assigned_timeline: own.map(|it| it.timeline), is_intact: local.data == DataState::Intact }
    }
}

/// The contents of `timeline-limit.json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Limit {
    timeline: Timeline,
    /// Whether hasup has let this database write the timeline.
    is_own: bool,
}

/// Persists the newest timeline that the database may have.
pub(crate) struct TimelineLimit {
    postgres: Arc<Postgres>,
}

impl TimelineLimit {
    pub(super) fn new(postgres: Arc<Postgres>) -> Self {
        Self { postgres }
    }

    fn path(&self) -> PathBuf {
        self.postgres.layout().config_dir().join("timeline-limit.json")
    }

    /// Returns the limit. Without a readable one, only the assignment can explain a missing `standby.signal`.
    fn read(&self) -> Option<Limit> {
        optional::read_json(self.path()).unwrap_or_else(|error| {
            tracing::warn!(%error, "could not read the newest timeline that the database may have");
            None
        })
    }

    fn write(&self, limit: Limit) -> Result<(), PgError> {
        if self.read() == Some(limit) {
            return Ok(());
        }
        self.postgres.layout().write(&self.path(), &serde_json::to_vec(&limit).unwrap_or_default())
    }

    fn newest_local_timeline(&self) -> Result<Timeline, PgError> {
        Ok(newest_real_history(&read_all_histories(&self.postgres.layout().wal_dir())?).timeline)
    }

    /// Sets the limit, before PostgreSQL receives WAL from another node.
    pub(crate) fn allow_following(&self, timeline: Timeline) -> Result<(), PgError> {
        self.write(Limit { timeline, is_own: false })
    }

    /// Sets the limit, before PostgreSQL is promoted to `timeline`.
    pub(crate) fn allow_promotion(&self, timeline: Timeline) -> Result<(), PgError> {
        self.write(Limit { timeline, is_own: true })
    }

    /// Records that hasup itself is about to remove `standby.signal`, for minority writes.
    pub(crate) fn allow_writes_on_newest_timeline(&self) -> Result<(), PgError> {
        self.allow_promotion(self.newest_local_timeline()?)
    }

    /// Sets the limit to the newest local timeline, once no WAL can arrive. A revocation must also succeed on a full
    /// disk, so the limit is then deleted instead.
    pub(crate) fn reset(&self) -> Result<(), PgError> {
        if !self.postgres.has_standby_signal() {
            // The newest timeline may be foreign.
            return Ok(());
        }
        let saved = self.newest_local_timeline().and_then(|timeline| {
            self.write(Limit { timeline, is_own: self.read() == Some(Limit { timeline, is_own: true }) })
        });
        saved.or_else(|error| {
            tracing::warn!(%error, "could not save the newest timeline of the database");
            remove_file(&self.path())
        })
    }

    /// Creates the limit of a database that an earlier release has left, and that follows no node.
    pub(super) fn create_if_missing(&self, recorded: RecordedData) -> Result<(), PgError> {
        match (self.read(), recorded.assigned_timeline) {
            (Some(_), _) => Ok(()),
            // This node has no PostgreSQL.
            (None, _) if !exists(&self.postgres.layout().config_dir())? => Ok(()),
            (None, Some(assigned)) if recorded.is_intact => self.allow_promotion(assigned),
            (None, _) => self.reset(),
        }
    }

    /// Checks whether something other than hasup has ended the standby mode of the database.
    ///
    /// hasup keeps `standby.signal` in place even on a primary. The file may only be missing on the one node that writes
    /// the database's newest timeline, whose WAL cannot diverge from that timeline.
    pub(super) fn find_outside_promotion(
        &self,
        is_following: bool,
        recorded: RecordedData,
    ) -> Result<Option<OutsidePromotion>, PgError> {
        let layout = self.postgres.layout();
        let is_complete = recorded.is_intact && exists(&layout.pgdata.join("PG_VERSION"))?;
        let is_removed = layout.was_standby_signal_removed()? || (is_complete && !exists(&layout.standby_signal())?);
        // A rewind copies these files from a primary.
        if !is_removed || pending_rewind(layout).is_some() {
            return Ok(None);
        }
        let (newest, limit) = (self.newest_local_timeline()?, self.read());
        if limit.is_some_and(|limit| newest > limit.timeline) {
            return Ok(Some(OutsidePromotion::To(newest)));
        }
        // An interrupted promotion may have removed the file before it created its timeline.
        let is_own = limit.is_some_and(|limit| limit.is_own) || recorded.assigned_timeline == Some(newest);
        Ok((is_following || !is_own).then_some(OutsidePromotion::Unknown))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use hasup_base::types::{Generation, NodeId};
    use hasup_ha::view::ReplicationSource;

    use super::super::LocalDatabase;
    use super::super::tests::{test_database, test_database_with};
    use super::*;

    /// Returns a standby on timeline 2, which follows a node or not.
    fn standby(folder: &Path, is_following: bool) -> LocalDatabase {
        let database = test_database(folder);
        let layout = database.postgres.layout();
        std::fs::create_dir_all(layout.wal_dir()).unwrap();
        layout.write(&layout.wal_dir().join("00000002.history"), b"1\t0/100\tx\n").unwrap();
        layout.put_standby_signal().unwrap();
        let source = ReplicationSource { node: NodeId(2), generation: Generation(4) };
        database.source.set_replication_source(is_following.then_some(source)).unwrap();
        database
    }

    /// Changes the files as PostgreSQL does in a promotion to timeline 3.
    fn promote(database: &LocalDatabase) {
        let layout = database.postgres.layout();
        layout.write(&layout.wal_dir().join("00000003.history"), b"1\t0/100\tx\n2\t0/200\tx\n").unwrap();
        remove_file(&layout.standby_signal()).unwrap();
    }

    /// Returns whether timelines 2 and 3 count as the cluster's after a restart of hasup.
    fn shared_after_restart_with(folder: &Path, recorded: RecordedData) -> [bool; 2] {
        let database = test_database_with(folder, recorded);
        [2, 3].map(|timeline| database.foreign_timelines.is_cluster_timeline(Timeline(timeline), Timeline(4)))
    }

    fn shared_after_restart(folder: &Path) -> [bool; 2] {
        shared_after_restart_with(folder, RecordedData::default())
    }

    fn limit(timeline: u32, is_own: bool) -> Limit {
        Limit { timeline: Timeline(timeline), is_own }
    }

    #[test]
    fn promotion_while_hasup_was_stopped_is_foreign_or_unknown_unless_hasup_ordered_it() {
        let cases = [
            (true, Some(limit(2, false)), [true, false]),
            (false, Some(limit(2, false)), [true, false]),
            (false, Some(limit(2, true)), [true, false]),
            // The standby had not received the cluster's timeline 3 yet, or an earlier release made it follow.
            (true, Some(limit(3, false)), [false, false]),
            (true, None, [false, false]),
            // hasup's own promotion.
            (false, Some(limit(3, true)), [true, true]),
        ];
        for (is_following, limit, expected) in cases {
            let folder = tempfile::tempdir().unwrap();
            let database = standby(folder.path(), is_following);
            limit.into_iter().for_each(|limit| database.timeline_limit.write(limit).unwrap());
            assert_eq!(shared_after_restart(folder.path()), [true, true]);
            promote(&database);
            assert_eq!(shared_after_restart(folder.path()), expected, "{is_following}, {limit:?}");
            database.postgres.layout().put_standby_signal().unwrap();
            assert_eq!(shared_after_restart(folder.path()), expected, "the finding is persisted");
        }
    }

    /// The limit is missing after an upgrade or a full disk.
    #[test]
    fn without_a_readable_limit_only_the_assignment_explains_a_promotion() {
        for contents in [None, Some("{")] {
            for assigned in [None, Some(2), Some(3)] {
                let folder = tempfile::tempdir().unwrap();
                let database = standby(folder.path(), false);
                let (layout, path) = (database.postgres.layout(), database.timeline_limit.path());
                contents.map_or_else(|| remove_file(&path), |text| layout.write(&path, text.as_bytes())).unwrap();
                promote(&database);
                let recorded = RecordedData { assigned_timeline: assigned.map(Timeline), is_intact: true };
                let expected = [assigned == Some(3); 2];
                assert_eq!(shared_after_restart_with(folder.path(), recorded), expected, "{contents:?}, {assigned:?}");
                assert_eq!(shared_after_restart(folder.path()), expected, "the node has learned of a successor");
            }
        }
    }

    #[test]
    fn database_of_an_earlier_release_gets_a_limit_at_the_first_start() {
        let folder = tempfile::tempdir().unwrap();
        standby(folder.path(), false);
        promote(&test_database(folder.path()));
        assert_eq!(shared_after_restart(folder.path()), [true, false]);
    }

    /// Releases before 0.8.0 leave a regular file, and so no target of a symlink.
    #[test]
    fn promotion_that_leaves_no_trace_of_the_signal_is_detected_in_an_intact_database() {
        for is_intact in [true, false] {
            let folder = tempfile::tempdir().unwrap();
            let database = standby(folder.path(), false);
            let layout = database.postgres.layout();
            layout.write(&layout.pgdata.join("PG_VERSION"), b"15").unwrap();
            layout.make_standby_signal_regular_file().unwrap();
            promote(&database);
            let recorded = RecordedData { assigned_timeline: None, is_intact };
            assert_eq!(shared_after_restart_with(folder.path(), recorded), [!is_intact; 2]);
        }
    }

    #[test]
    fn deleted_signal_makes_the_wal_unknown_unless_this_node_writes_the_timeline() {
        let cases = [
            (true, limit(2, false), false),
            (false, limit(2, false), false),
            (false, limit(2, true), true),
            // A promotion that hasup ordered did not happen.
            (false, limit(3, true), false),
        ];
        for (is_following, limit, is_shared) in cases {
            let folder = tempfile::tempdir().unwrap();
            let database = standby(folder.path(), is_following);
            database.timeline_limit.write(limit).unwrap();
            database.timeline_limit.reset().unwrap();
            remove_file(&database.postgres.layout().standby_signal()).unwrap();
            assert_eq!(shared_after_restart(folder.path()), [is_shared; 2], "{is_following}, {limit:?}");
        }
    }

    #[test]
    fn rewind_is_not_taken_for_a_promotion() {
        let folder = tempfile::tempdir().unwrap();
        let database = standby(folder.path(), true);
        database.timeline_limit.allow_following(Timeline(2)).unwrap();
        database.postgres.layout().make_standby_signal_regular_file().unwrap();
        promote(&database);
        assert_eq!(shared_after_restart(folder.path()), [true, true]);
    }

    #[test]
    fn check_fails_until_the_promotion_is_read_and_saved() {
        for blocked in ["00000009.history", "by-hand.json"] {
            let folder = tempfile::tempdir().unwrap();
            let database = standby(folder.path(), false);
            database.timeline_limit.reset().unwrap();
            promote(&database);
            let layout = database.postgres.layout();
            let path = if blocked == "by-hand.json" { layout.config_dir() } else { layout.wal_dir() }.join(blocked);
            std::fs::create_dir(&path).unwrap();
            for _ in 0..2 {
                database.record_outside_promotion(RecordedData::default()).unwrap_err();
            }
            std::fs::remove_dir(&path).unwrap();
            database.record_outside_promotion(RecordedData::default()).unwrap();
            layout.put_standby_signal().unwrap();
            assert_eq!(shared_after_restart(folder.path()), [true, false], "{blocked}");
        }
    }
}
