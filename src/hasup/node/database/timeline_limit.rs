//! The newest timeline that hasup has let the database reach. It reveals a promotion that hasup did not see (L13).

use std::path::PathBuf;
use std::sync::Arc;

use hasup_base::sys::optional;
use hasup_base::types::Timeline;
use hasup_postgres::layout::remove_file;
use hasup_postgres::rewind::pending_rewind;
use hasup_postgres::wal::timeline_history::{newest_real_history, read_all_histories};
use hasup_postgres::{PgError, Postgres};

/// The evidence that the database has run as a primary outside hasup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutsidePromotion {
    /// A promotion has created this timeline.
    To(Timeline),
    /// The database may have been written to, on an unknown timeline.
    Unknown,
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

    /// Returns the limit. An unreadable one is unknown, and never makes a timeline count as foreign.
    fn read(&self) -> Option<Timeline> {
        optional::read_json(self.path()).unwrap_or_else(|error| {
            tracing::warn!(%error, "could not read the newest timeline that the database may have");
            None
        })
    }

    fn newest_local_timeline(&self) -> Result<Timeline, PgError> {
        Ok(newest_real_history(&read_all_histories(&self.postgres.layout().wal_dir())?).timeline)
    }

    /// Sets the limit, before PostgreSQL follows a node or is promoted.
    pub(crate) fn set(&self, limit: Timeline) -> Result<(), PgError> {
        if self.read() == Some(limit) {
            return Ok(());
        }
        self.postgres.layout().write(&self.path(), limit.0.to_string().as_bytes())
    }

    /// Sets the limit to the newest local timeline, once no WAL can arrive. A revocation must also succeed on a full
    /// disk, so the limit is then deleted instead.
    pub(crate) fn reset(&self) -> Result<(), PgError> {
        if !self.postgres.has_standby_signal() {
            // The newest timeline may be foreign.
            return Ok(());
        }
        self.newest_local_timeline().and_then(|newest| self.set(newest)).or_else(|error| {
            tracing::warn!(%error, "could not save the newest timeline of the database");
            remove_file(&self.path())
        })
    }

    /// Creates the limit of a database that an earlier release has left, and that follows no node.
    pub(super) fn create_if_missing(&self) -> Result<(), PgError> {
        if self.read().is_some() { Ok(()) } else { self.reset() }
    }

    /// Checks whether something other than hasup has ended the standby mode of the database.
    ///
    /// hasup never promotes a database that follows a node (`is_following`). Any other database may be a former primary,
    /// whose newest timeline is the cluster's unless it exceeds the limit.
    pub(super) fn find_outside_promotion(&self, is_following: bool) -> Result<Option<OutsidePromotion>, PgError> {
        let layout = self.postgres.layout();
        // A rewind copies these files from a primary.
        if !layout.was_standby_signal_removed()? || pending_rewind(layout).is_some() {
            return Ok(None);
        }
        let newest = self.newest_local_timeline()?;
        Ok(match self.read() {
            Some(limit) if newest > limit => Some(OutsidePromotion::To(newest)),
            _ => is_following.then_some(OutsidePromotion::Unknown),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use hasup_base::types::{Generation, NodeId};
    use hasup_ha::view::ReplicationSource;

    use super::super::LocalDatabase;
    use super::super::tests::test_database;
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
    fn shared_after_restart(folder: &Path) -> [bool; 2] {
        let database = test_database(folder);
        [2, 3].map(|timeline| database.foreign_timelines.is_cluster_timeline(Timeline(timeline), Timeline(4)))
    }

    #[test]
    fn promotion_while_hasup_was_stopped_is_foreign_or_unknown_unless_hasup_ordered_it() {
        let cases = [
            (true, Some(2), [true, false]),
            (false, Some(2), [true, false]),
            // The standby had not received the cluster's timeline 3 yet, or an earlier release made it follow.
            (true, Some(3), [false, false]),
            (true, None, [false, false]),
            // hasup's own promotion.
            (false, Some(3), [true, true]),
        ];
        for (is_following, limit, expected) in cases {
            let folder = tempfile::tempdir().unwrap();
            let database = standby(folder.path(), is_following);
            limit.into_iter().for_each(|limit| database.timeline_limit.set(Timeline(limit)).unwrap());
            assert_eq!(shared_after_restart(folder.path()), [true, true]);
            promote(&database);
            assert_eq!(shared_after_restart(folder.path()), expected, "{is_following}, {limit:?}");
            database.postgres.layout().put_standby_signal().unwrap();
            assert_eq!(shared_after_restart(folder.path()), expected, "the finding is persisted");
        }
    }

    #[test]
    fn database_of_an_earlier_release_gets_a_limit_at_the_first_start() {
        let folder = tempfile::tempdir().unwrap();
        standby(folder.path(), false);
        promote(&test_database(folder.path()));
        assert_eq!(shared_after_restart(folder.path()), [true, false]);
    }

    #[test]
    fn deleted_signal_makes_the_wal_of_a_follower_unknown_but_not_that_of_a_former_primary() {
        for is_following in [true, false] {
            let folder = tempfile::tempdir().unwrap();
            let database = standby(folder.path(), is_following);
            database.timeline_limit.set(Timeline(2)).unwrap();
            remove_file(&database.postgres.layout().standby_signal()).unwrap();
            assert_eq!(shared_after_restart(folder.path()), [!is_following; 2]);
        }
    }

    #[test]
    fn rewind_is_not_taken_for_a_promotion() {
        let folder = tempfile::tempdir().unwrap();
        let database = standby(folder.path(), true);
        database.timeline_limit.set(Timeline(2)).unwrap();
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
                database.record_outside_promotion().unwrap_err();
            }
            std::fs::remove_dir(&path).unwrap();
            database.record_outside_promotion().unwrap();
            layout.put_standby_signal().unwrap();
            assert_eq!(shared_after_restart(folder.path()), [true, false], "{blocked}");
        }
    }
}
