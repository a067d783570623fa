//! Preservation of the writes that only this node has, before its database is rewound or replaced (L19).
//!
//! The rows are always extracted. If the node may hold acknowledged writes and the extraction is not provably complete,
//! the whole data directory is kept as well, and the node takes a base backup. If the disk cannot hold both, a node
//! with minority writes waits; any other node gives the data directory up and reports the loss.
//!
//! A journal makes each step repeatable after a crash, so a retried rebuild reuses the recorded decision.

use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use hasup_base::sys::clock::wall_now;
use hasup_base::sys::optional;
use hasup_postgres::basebackup::{BaseBackup, disk_space};
use hasup_postgres::file_error;
use hasup_postgres::layout::remove_file;
use hasup_postgres::salvage::preserved::{
    self, DataDirDisposition, DataDirLock, DatabaseRelocation, DiskSpaceShortfall, SalvageAttemptReport, read_json,
    write_json,
};
use hasup_postgres::salvage::rows::extract;
use hasup_postgres::salvage::rows::storage::{self, LostRowsSummary};
use hasup_postgres::{PgError, Postgres, PostgresLayout};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::unreplicated::UnreplicatedReason;
use crate::cluster::errors::format_error_chain;
use crate::database::ForkPoint;

/// Timeout for extracting the diverged rows, which delays the node's return to the cluster.
const EXTRACTION_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a starting PostgreSQL to accept queries, on a node that may hold acknowledged writes. A successful
/// extraction spares the node a base backup.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum number of extraction attempts. An extraction that kills the daemon, for example by exhausting memory,
/// must not repeat forever.
const EXTRACTION_ATTEMPTS: u32 = 2;
/// The granularity in MiB to which missing disk space is rounded up, so that the message stays the same while the node
/// waits.
const SHORTFALL_STEP_MIB: u64 = 64;

/// The reason why a rebuild cannot proceed yet: this node's unreplicated writes are not preserved.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SalvagePreservationError {
    /// A node with minority writes, or with commits that the other site lacks, has no disk space for a second database.
    #[error(
        "it holds acknowledged writes that could not all be extracted as rows, and the disk of {} needs {} MiB more to \
         keep this database beside a new copy. The node waits, and is no standby meanwhile. Free some space there. Or \
         save the data with `hasup salvage dump {id}`, then give it up with `hasup salvage drop {id}`, both on that node",
        shortfall.path.display(),
        shortfall_mib(shortfall)
    )]
    NoSpace { id: String, shortfall: DiskSpaceShortfall },
    /// An operator is reading the database that is waiting to be preserved.
    #[error(
        "`hasup salvage shell` or `dump` is reading its former database. The node goes on when that has ended, if there \
         is enough disk space by then or `hasup salvage drop {id}` has given the data up"
    )]
    InUse { id: String },
    /// A file operation or a query failed.
    #[error(transparent)]
    Postgres(#[from] PgError),
}

fn shortfall_mib(shortfall: &DiskSpaceShortfall) -> u64 {
    shortfall.bytes.div_ceil(SHORTFALL_STEP_MIB << 20) * SHORTFALL_STEP_MIB
}

/// The relation of this node's WAL to the cluster's history: fully replicated, diverged or unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LocalWalState {
    /// The cluster has all of this node's WAL, or there is none.
    Replicated,
    /// This node's WAL diverged from the cluster's history at the given fork point.
    Diverged(ForkPoint),
    /// This node's WAL cannot be compared with the cluster's history, for example because it is damaged.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum PreservationStep {
    /// The diverged rows are being extracted. Holds the number of attempts started so far.
    Extracting(u32),
    /// The PostgreSQL data directory has to be kept for salvage, and has not been moved yet.
    MustKeep,
    /// The PostgreSQL data directory is being moved to its place for salvage.
    Moving(DatabaseRelocation),
    /// The PostgreSQL data directory was moved for salvage, so the rebuild needs a base backup.
    Moved,
    /// Nothing more has to be preserved: the PostgreSQL data directory may be rewound or replaced.
    Released,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreservationJournal {
    id: String,
    wal: LocalWalState,
    exposure: Option<UnreplicatedReason>,
    step: PreservationStep,
}

/// The preservation of this node's unreplicated writes for salvage during one rebuild.
pub(crate) struct Preservation {
    postgres: Arc<Postgres>,
    journal: PreservationJournal,
    /// The lock that keeps `hasup salvage shell` and `dump` away from a data directory that has to be kept, until this
    /// attempt at the rebuild ends.
    lock: Option<DataDirLock>,
}

fn journal_path(layout: &PostgresLayout) -> PathBuf {
    layout.config_dir().join("preservation.json")
}

impl Preservation {
    /// Removes the preservation journal. Called before a new rebuild starts and after one has finished.
    pub(crate) fn reset(layout: &PostgresLayout) -> Result<(), PgError> {
        remove_file(&journal_path(layout))
    }

    /// Returns whether a rebuild still needs the files under `id` as they are.
    pub(crate) fn is_salvage_entry_in_use(layout: &PostgresLayout, id: &str) -> Result<bool, PgError> {
        let journal: Option<PreservationJournal> = read_json(&journal_path(layout))?;
        Ok(journal.is_some_and(|journal| {
            journal.id == id
                && match journal.step {
                    PreservationStep::Extracting(_) | PreservationStep::Moving(_) => true,
                    PreservationStep::MustKeep => SalvageAttemptReport::load(layout, id)
                        .is_none_or(|report| report.database != DataDirDisposition::Waiting),
                    PreservationStep::Moved | PreservationStep::Released => false,
                }
        }))
    }

    /// Resumes the journal of this rebuild, or starts a new one from `wal` and `exposure`.
    pub(crate) fn open(
        postgres: Arc<Postgres>,
        wal: LocalWalState,
        exposure: Option<UnreplicatedReason>,
    ) -> Result<Self, PgError> {
        let layout = postgres.layout();
        let taken = optional::read_dir(layout.salvage_dir()).map_err(file_error("list", &layout.salvage_dir()))?;
        let journal = read_json(&journal_path(layout))?.unwrap_or_else(|| {
            // The clock may have been set back.
            let is_free = |id: &String| taken.iter().all(|entry| entry.file_name() != id.as_str());
            let id = (wall_now().as_secs()..).map(|second| second.to_string()).find(is_free).unwrap_or_default();
            let step = match (wal, exposure) {
                (LocalWalState::Replicated, _) | (LocalWalState::Unknown, None) => PreservationStep::Released,
                (LocalWalState::Diverged(_), _) | (LocalWalState::Unknown, Some(_)) => PreservationStep::Extracting(0),
            };
            PreservationJournal { id, wal, exposure, step }
        });
        let mut preservation = Self { postgres, journal, lock: None };
        preservation.advance(preservation.journal.step.clone())?;
        Ok(preservation)
    }

    /// Returns the name of the salvage directory.
    pub(crate) fn id(&self) -> &str {
        &self.journal.id
    }

    /// Returns whether the PostgreSQL data directory was released in place instead of being kept for salvage, so that
    /// it may be rewound.
    pub(crate) fn is_data_dir_in_place(&self) -> bool {
        self.journal.step == PreservationStep::Released
    }

    fn layout(&self) -> &PostgresLayout {
        self.postgres.layout()
    }

    fn advance(&mut self, step: PreservationStep) -> Result<(), PgError> {
        self.journal.step = step;
        write_json(self.layout(), &journal_path(self.layout()), &self.journal)
    }

    /// Extracts the rows that only this node has from its diverged WAL, and decides whether the whole data directory
    /// has to be kept too. Must be called before PostgreSQL is stopped.
    pub(crate) async fn extract_diverged_rows(&mut self) -> Result<(), SalvagePreservationError> {
        if let PreservationStep::Extracting(attempts) = self.journal.step {
            self.advance(PreservationStep::Extracting(attempts + 1))?;
            let (rows, failure) = match self.read_rows(attempts).await {
                Ok(rows) => (rows, None),
                Err(failure) => (None, Some(failure)),
            };
            let reasons: Vec<_> =
                failure.iter().chain(rows.iter().flat_map(|rows| &rows.incomplete)).cloned().collect();
            SalvageAttemptReport { failure, has_rows: rows.is_some(), database: DataDirDisposition::NotNeeded }
                .save(self.layout(), self.id())?;
            if let Some(rows) = rows.as_ref().and_then(describe_rows) {
                tracing::warn!("{rows}");
            }
            if !reasons.is_empty() {
                let because = reasons.join("; ");
                tracing::warn!(because, "not everything that only this node had could be extracted as rows");
            }
            let must_keep = self.journal.exposure.is_some() && !reasons.is_empty();
            self.advance(if must_keep { PreservationStep::MustKeep } else { PreservationStep::Released })?;
        }
        if matches!(self.journal.step, PreservationStep::MustKeep | PreservationStep::Moving(_)) {
            let lock = DataDirLock::try_acquire(&self.layout().pgdata)?;
            self.lock = Some(lock.ok_or_else(|| SalvagePreservationError::InUse { id: self.id().to_owned() })?);
        }
        Ok(())
    }

    /// Extracts the diverged rows. Returns `None` if there provably are none, or an error message if that is unknown.
    async fn read_rows(&self, earlier_attempts: u32) -> Result<Option<LostRowsSummary>, String> {
        let LocalWalState::Diverged(ForkPoint { fork, own }) = self.journal.wal else {
            return Err("this node's WAL could not be compared with the cluster's".to_owned());
        };
        if earlier_attempts >= EXTRACTION_ATTEMPTS {
            return Err("hasup was interrupted each time it extracted them".to_owned());
        }
        let deadline = Instant::now() + START_TIMEOUT;
        while self.journal.exposure.is_some() && self.postgres.postmaster().is_some() && Instant::now() < deadline {
            if self.postgres.run_sql("accept a query", "select 1", START_TIMEOUT).await.is_ok() {
                break;
            }
            sleep(Duration::from_millis(100)).await;
        }
        if self.postgres.postmaster().is_none() {
            return Err("PostgreSQL was not running".to_owned());
        }
        let extraction = extract::salvage_lost_rows(&self.postgres, fork, own, self.id(), EXTRACTION_TIMEOUT);
        match AssertUnwindSafe(extraction).catch_unwind().await {
            Ok(result) => result.map_err(|error| format_error_chain(&error)),
            Err(_) => Err("the extraction failed with an internal error; hasup's log has the details".to_owned()),
        }
    }

    /// Keeps the data directory if necessary, and checks that `backup` fits beside it. PostgreSQL must be stopped.
    /// After `Ok`, whatever is left in the data directory may be rewound or replaced.
    pub(crate) async fn keep_data_dir_if_needed(
        &mut self,
        backup: &BaseBackup,
    ) -> Result<(), SalvagePreservationError> {
        let id = self.id().to_owned();
        let fate = SalvageAttemptReport::load(self.layout(), &id).map(|report| report.database);
        match self.journal.step {
            PreservationStep::Released => return Ok(()),
            PreservationStep::MustKeep if matches!(fate, Some(DataDirDisposition::GivenUp(_))) => {
                return Ok(self.advance(PreservationStep::Released)?);
            }
            PreservationStep::Extracting(_) | PreservationStep::MustKeep => {
                let (bytes, id) = (disk_space::missing_bytes(backup, self.layout()).await?, id.clone());
                let planned = self.postgres.run_blocking(move |layout| {
                    let relocation = DatabaseRelocation::plan(layout, &id)?;
                    Ok((relocation.shortfall(bytes)?, relocation))
                });
                match planned.await? {
                    (None, relocation) => {
                        // Readers must not open it from here on, even if this process dies and its lock with it.
                        preserved::set_disposition(self.layout(), self.id(), DataDirDisposition::NotNeeded)?;
                        self.advance(PreservationStep::Moving(relocation))?;
                    }
                    (Some(shortfall), _) => {
                        self.give_up_or_wait(shortfall, DataDirDisposition::Waiting)?;
                        return Ok(self.advance(PreservationStep::Released)?);
                    }
                }
            }
            PreservationStep::Moved if fate == Some(DataDirDisposition::Kept) => {
                return self.check_space_again(backup).await;
            }
            // A crash may have interrupted the deletion.
            PreservationStep::Moved if matches!(fate, Some(DataDirDisposition::GivenUp(_))) => {
                return Ok(self.remove_database().await?);
            }
            PreservationStep::Moved | PreservationStep::Moving(_) => {}
        }
        if let PreservationStep::Moving(relocation) = self.journal.step.clone() {
            self.postgres.run_blocking(move |layout| relocation.run(layout)).await?;
            preserved::set_disposition(self.layout(), &id, DataDirDisposition::Kept)?;
            self.advance(PreservationStep::Moved)?;
            tracing::warn!("this node's database is kept as salvage; `hasup salvage shell {id}` opens it");
        }
        Ok(())
    }

    /// Applies the disk space rule to a retry of the base backup, as the source may have grown or the disk filled.
    async fn check_space_again(&self, backup: &BaseBackup) -> Result<(), SalvagePreservationError> {
        let pgdata = &self.layout().pgdata;
        if optional::exists(pgdata.join("PG_VERSION")).map_err(file_error("inspect", pgdata))? {
            // An earlier base backup is in place, and the next one can reuse its space.
            return Ok(());
        }
        let bytes = disk_space::missing_bytes(backup, self.layout()).await?;
        let Some(shortfall) = preserved::shortfall_for_backup(self.layout(), bytes)? else { return Ok(()) };
        let Some(_lock) = DataDirLock::try_acquire(&preserved::kept_dir(self.layout(), self.id()))? else {
            return Err(SalvagePreservationError::InUse { id: self.id().to_owned() });
        };
        self.give_up_or_wait(shortfall, DataDirDisposition::Kept)?;
        Ok(self.remove_database().await?)
    }

    async fn remove_database(&self) -> Result<(), PgError> {
        let id = self.id().to_owned();
        self.postgres.run_blocking(move |layout| preserved::remove_database(layout, &id)).await
    }

    /// Records that the database is given up for lack of space, or fails and records `waiting` if it must be kept.
    fn give_up_or_wait(
        &self,
        shortfall: DiskSpaceShortfall,
        waiting: DataDirDisposition,
    ) -> Result<(), SalvagePreservationError> {
        if matches!(self.journal.exposure, Some(UnreplicatedReason::MinorityWrites | UnreplicatedReason::OtherSite)) {
            preserved::set_disposition(self.layout(), self.id(), waiting)?;
            return Err(SalvagePreservationError::NoSpace { id: self.id().to_owned(), shortfall });
        }
        let because = format!(
            "the disk of {} lacked {} MiB to keep it beside a new copy",
            shortfall.path.display(),
            shortfall_mib(&shortfall)
        );
        preserved::set_disposition(self.layout(), self.id(), DataDirDisposition::GivenUp(because.clone()))?;
        tracing::warn!(
            because,
            "this node's database is given up: acknowledged writes that were not extracted are lost"
        );
        Ok(())
    }

    /// Returns sentences for the cluster's history about what was preserved and what was lost.
    pub(crate) fn describe_salvage_for_history(&self) -> Vec<String> {
        let (layout, id) = (self.layout(), self.id());
        let Some(report) = SalvageAttemptReport::load(layout, id) else {
            let was_extracted = matches!(
                (self.journal.wal, self.journal.exposure),
                (LocalWalState::Diverged(_), _) | (LocalWalState::Unknown, Some(_))
            );
            let missing = || format!("the report of salvage {id} is missing, so the salvage may be incomplete");
            return was_extracted.then(missing).into_iter().collect();
        };
        let (rows, read_error) = match storage::list_salvage_entries(layout) {
            Ok(entries) => (entries.into_iter().find(|entry| entry.id == id).and_then(|entry| entry.rows), None),
            Err(error) => (None, Some(format_error_chain(&error))),
        };
        let unreadable = read_error
            .or_else(|| (report.has_rows && rows.is_none()).then(|| "their file is missing or damaged".to_owned()))
            .map(|why| format!("the rows of salvage {id} cannot be read, so the salvage may be incomplete: {why}"));
        let is_incomplete = report.failure.is_some() || rows.as_ref().is_some_and(|rows| !rows.incomplete.is_empty());
        let database = match report.database {
            DataDirDisposition::Kept | DataDirDisposition::Waiting => {
                Some(format!("its former database is kept: `hasup salvage shell {id}` opens it"))
            }
            DataDirDisposition::GivenUp(because) => Some(format!(
                "acknowledged writes that could not be extracted as rows are lost with its former database, as {because}"
            )),
            DataDirDisposition::NotNeeded => {
                is_incomplete.then(|| "not all of that WAL could be read as rows: `hasup salvage` says why".to_owned())
            }
        };
        rows.as_ref().and_then(describe_rows).into_iter().chain(unreadable).chain(database).collect()
    }
}

/// Returns a sentence about the number of extracted rows; `None` if there are none.
fn describe_rows(rows: &LostRowsSummary) -> Option<String> {
    let sum: u64 = rows.tables.iter().map(|table| table.added + table.changed + table.deleted).sum();
    let rows = if sum == 1 { "1 row that was".to_owned() } else { format!("{sum} rows that were") };
    (sum > 0).then(|| format!("the cluster went on without {rows} committed there alone: `hasup salvage` has them"))
}

#[cfg(test)]
mod tests {
    use hasup_base::types::{Lsn, Timeline, WalPosition};

    use super::*;
    use crate::database::tests::test_database;

    const DIVERGED: LocalWalState =
        LocalWalState::Diverged(ForkPoint { fork: Lsn(1), own: WalPosition { timeline: Timeline(1), lsn: Lsn(9) } });

    fn test_postgres(directory: &tempfile::TempDir) -> Arc<Postgres> {
        let postgres = test_database(directory.path()).postgres;
        std::fs::create_dir(&postgres.layout().pgdata).unwrap();
        postgres
    }

    #[tokio::test]
    async fn extraction_that_did_not_run_is_recorded_as_a_failure() {
        let weak = Some(UnreplicatedReason::WeakDurability);
        for (wal, exposure, is_released, has_failed) in [
            (DIVERGED, weak, false, true),
            (LocalWalState::Unknown, Some(UnreplicatedReason::MinorityWrites), false, true),
            (DIVERGED, None, true, true),
            (LocalWalState::Unknown, None, true, false),
            (LocalWalState::Replicated, weak, true, false),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let postgres = test_postgres(&directory);
            let mut preservation = Preservation::open(Arc::clone(&postgres), wal, exposure).unwrap();
            preservation.extract_diverged_rows().await.unwrap();
            let failure =
                SalvageAttemptReport::load(postgres.layout(), preservation.id()).and_then(|report| report.failure);
            assert_eq!((preservation.is_data_dir_in_place(), failure.is_some()), (is_released, has_failed), "{wal:?}");
            // After a restart the facts may look different. The decision stands.
            let again = Preservation::open(postgres, LocalWalState::Replicated, None).unwrap();
            assert_eq!(again.journal, preservation.journal);
        }
    }

    #[tokio::test]
    async fn without_disk_space_only_minority_writes_and_unsent_commits_take_precedence_over_redundancy() {
        for (exposure, waits) in [
            (UnreplicatedReason::MinorityWrites, true),
            (UnreplicatedReason::OtherSite, true),
            (UnreplicatedReason::WeakDurability, false),
            (UnreplicatedReason::PromotedByHand, false),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let mut preservation = Preservation::open(test_postgres(&directory), DIVERGED, Some(exposure)).unwrap();
            preservation.extract_diverged_rows().await.unwrap();
            let result = preservation
                .give_up_or_wait(DiskSpaceShortfall { path: "/disk".into(), bytes: 1 }, DataDirDisposition::Waiting);
            let advice = format!("`hasup salvage drop {}`", preservation.id());
            assert_eq!(result.is_err_and(|error| error.to_string().contains(&advice)), waits);
            assert_eq!(preservation.describe_salvage_for_history().concat().contains("are lost"), !waits);
        }
    }

    #[test]
    fn history_reports_a_salvage_that_cannot_be_read() {
        let directory = tempfile::tempdir().unwrap();
        let postgres = test_postgres(&directory);
        let layout = postgres.layout();
        let replicated = Preservation::open(Arc::clone(&postgres), LocalWalState::Replicated, None).unwrap();
        assert_eq!(replicated.describe_salvage_for_history(), Vec::<String>::new());
        Preservation::reset(layout).unwrap();

        let preservation = Preservation::open(Arc::clone(&postgres), DIVERGED, None).unwrap();
        let facts = || preservation.describe_salvage_for_history().concat();
        assert!(facts().contains("may be incomplete"), "the report is missing");
        let report = SalvageAttemptReport { has_rows: true, ..SalvageAttemptReport::default() };
        report.save(layout, preservation.id()).unwrap();
        assert!(facts().contains("their file is missing or damaged"), "{}", facts());
        std::fs::remove_dir_all(layout.salvage_dir()).unwrap();
        std::os::unix::fs::symlink(layout.salvage_dir(), layout.salvage_dir()).unwrap();
        assert!(facts().contains("cannot be read"), "the directory cannot be listed: {}", facts());
    }
}
