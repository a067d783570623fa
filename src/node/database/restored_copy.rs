//! This node's prepared copy for an in-place restore, and the journal of its switches to prepared data (L33, L35).

use std::path::PathBuf;
use std::sync::Arc;

use hasup_base::types::{DataIncarnation, WalPosition};
use hasup_ha::operations::major_upgrade::SwitchAction;
use hasup_postgres::layout::is_dir;
use hasup_postgres::salvage::preserved::{DatabaseRelocation, read_json, write_json};
use hasup_postgres::{PgError, Postgres, PostgresLayout};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A complete and durable copy of the restored database, in the staging directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreparedCopy {
    /// The id of the restore.
    pub(crate) id: u64,
    pub(crate) pgdata: PathBuf,
    /// The end of the copy's WAL.
    pub(crate) end: WalPosition,
}

impl PreparedCopy {
    fn path(layout: &PostgresLayout) -> PathBuf {
        layout.restore_staging_dir().path().join("ready.json")
    }

    /// Returns the copy that was prepared for the restore `id`, if there is one.
    pub(crate) fn load(layout: &PostgresLayout, id: u64) -> Result<Option<Self>, PgError> {
        match read_json::<Self>(&Self::path(layout))? {
            Some(copy) if copy.id == id && is_dir(&copy.pgdata)? => Ok(Some(copy)),
            Some(_) | None => Ok(None),
        }
    }

    /// Marks the copy as complete, durably.
    pub(crate) fn save(&self, layout: &PostgresLayout) -> Result<(), PgError> {
        write_json(layout, &Self::path(layout), self)
    }

    /// Deletes the staging directory, and first the mark that its copy is complete.
    pub(crate) fn discard(layout: &PostgresLayout) -> Result<(), PgError> {
        hasup_postgres::layout::remove_file(&Self::path(layout))?;
        layout.restore_staging_dir().remove()
    }
}

/// The journal of this node's latest switch to prepared data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SwitchJournal {
    /// The id of the restore, the major upgrade or the roll-back.
    pub(crate) id: u64,
    /// The id under which the former database is kept as salvage.
    pub(crate) salvage_id: String,
    /// The incarnation of this node's data after the switch.
    pub(crate) incarnation: DataIncarnation,
    /// The copy to install. Without one, the node takes a base backup.
    pub(crate) copy: Option<PathBuf>,
    pub(crate) step: SwitchStep,
    /// This node's part in a major upgrade or its roll-back, or `None` in a restore. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) action: Option<SwitchAction>,
    /// The major version of PostgreSQL after the switch, if that may change. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) major: Option<u32>,
}

/// The steps of a node's switch to a restored database, in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SwitchStep {
    /// The former database is still in place.
    Stopping,
    /// The former database is being moved to its place for salvage.
    Keeping(DatabaseRelocation),
    /// The copy is being moved into the data directory.
    Installing,
    Done,
}

/// Holds the [`SwitchJournal`] in memory, for the control loop, and on disk.
pub(crate) struct SwitchJournalFile {
    postgres: Arc<Postgres>,
    journal: Mutex<Option<SwitchJournal>>,
}

impl SwitchJournalFile {
    pub(crate) fn path(layout: &PostgresLayout) -> PathBuf {
        layout.config_dir().join("in-place.json")
    }

    /// Loads the journal. Without one, the database counts as older than any restore.
    pub(super) fn load(postgres: Arc<Postgres>) -> Result<Self, PgError> {
        let journal = read_json(&Self::path(postgres.layout()))?;
        Ok(Self { postgres, journal: Mutex::new(journal) })
    }

    pub(crate) fn get(&self) -> Option<SwitchJournal> {
        self.journal.lock().clone()
    }

    /// Returns the journal of a switch that has begun and not finished.
    pub(crate) fn unfinished(&self) -> Option<SwitchJournal> {
        self.get().filter(|journal| journal.step != SwitchStep::Done)
    }

    /// Returns the id of the latest switch that this node has completed, or 0, and whether a switch is unfinished.
    pub(crate) fn progress(&self) -> (u64, bool) {
        match &*self.journal.lock() {
            Some(journal) if journal.step == SwitchStep::Done => (journal.id, false),
            journal => (0, journal.is_some()),
        }
    }

    /// Stores `journal`, on disk first and then in memory.
    pub(crate) async fn save(&self, journal: &SwitchJournal) -> Result<(), PgError> {
        let saved = journal.clone();
        self.postgres.run_blocking(move |layout| write_json(layout, &Self::path(layout), &saved)).await?;
        *self.journal.lock() = Some(journal.clone());
        Ok(())
    }

    /// Returns whether an unfinished switch is moving the former database to the salvage entry `id`.
    pub(crate) fn is_salvage_entry_in_use(layout: &PostgresLayout, id: &str) -> Result<bool, PgError> {
        let journal: Option<SwitchJournal> = read_json(&Self::path(layout))?;
        Ok(journal.is_some_and(|journal| journal.salvage_id == id && journal.step != SwitchStep::Done))
    }
}
