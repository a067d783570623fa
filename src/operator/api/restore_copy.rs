//! The requests and responses for restoring a table or a database beside the current one, and for test restores.

use hasup_backup::catalog::{RestoreChoice, RestorePlan};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The body of a request for the plan of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CopyPlanBody {
    /// The time to restore, in Unix milliseconds. Left out if `choice` has a point.
    #[serde(default)]
    pub at_ms: u64,
    /// The backup to use, and the LSN or restore point that replaces the time, like
    /// `{"backup": "20260301-020000F", "point": {"lsn": "0/3000148"}}` or `{"point": {"restore_point": "name"}}`.
    #[serde(default, skip_serializing_if = "RestoreChoice::is_empty")]
    #[schema(value_type = Object)]
    pub choice: RestoreChoice,
}

/// The backup and the WAL from which a time is restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CopyPlan {
    #[schema(value_type = Object)]
    pub plan: RestorePlan,
    /// A warning that another history of the database may have the requested time too. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The body of a request to restore a table or a database under a new name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CopyStartBody {
    /// The time to restore, in Unix milliseconds. Left out if `choice` has a point.
    #[serde(default)]
    pub at_ms: u64,
    /// The backup to use, and the LSN or restore point that replaces the time, like
    /// `{"backup": "20260301-020000F", "point": {"lsn": "0/3000148"}}` or `{"point": {"restore_point": "name"}}`.
    #[serde(default, skip_serializing_if = "RestoreChoice::is_empty")]
    #[schema(value_type = Object)]
    pub choice: RestoreChoice,
    pub database: String,
    /// The table, as `name` or `schema.name`; default: the whole database.
    #[serde(default)]
    pub table: Option<String>,
    /// The new name; default: the old name followed by the time.
    #[serde(default)]
    pub new_name: Option<String>,
    /// The roles whose functions may run with the rights of the owners of the tables that use them.
    #[serde(default)]
    pub trusted_roles: Vec<String>,
    /// Whether to leave out the objects that cannot be restored, instead of failing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_failed: bool,
    /// The held, delayed replica to copy from, instead of the backups. Without `at_ms`, its data are taken as they are.
    /// Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_replica: Option<String>,
}

/// The body of a request for the state of a restore. A restore that nobody asks about for 30 s is cancelled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CopyPollBody {
    pub id: String,
    /// Whether to cancel the restore, unless it is committing.
    #[serde(default)]
    pub cancel: bool,
    /// The `from_replica` of the restore, which runs on that node. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_replica: Option<String>,
}

/// The state of the restore of a table or a database. A failed one is reported as an error instead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CopyState {
    pub id: String,
    pub progress: RestoreStep,
    /// The result, once the restore is complete.
    pub restored: Option<RestoredObject>,
    /// The backups that could not be restored, each with the one that was used instead.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// The current step of a restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestoreStep {
    /// A phrase like `replaying WAL`.
    pub step: String,
    /// The completed part of the step, if that is known.
    pub percent: Option<u64>,
}

impl RestoreStep {
    pub fn new(step: &str, percent: Option<u64>) -> Self {
        Self { step: step.to_owned(), percent }
    }
}

impl std::fmt::Display for RestoreStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.step)?;
        self.percent.map_or(Ok(()), |percent| write!(f, ", {percent} %"))
    }
}

/// A table or database that was restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestoredObject {
    /// The new name, quoted as SQL needs it.
    pub name: String,
    /// The time of the data, in Unix milliseconds.
    pub at_ms: u64,
    pub rows: u64,
    /// Instructions for putting the data back, and notes on what the copy lacks.
    pub advice: String,
    /// The objects that `skip_failed` has left out, each with the reason.
    #[serde(default)]
    pub skipped: Vec<String>,
}

/// The state of the test restores. Times are in Unix seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct RestoreTestStatus {
    /// The end of the last test that passed.
    pub last_passed_at: Option<u64>,
    /// The time that this test took to copy the backup and replay the archive.
    pub restore_seconds: Option<u64>,
    /// The failure of the last test. `None` if it passed.
    pub failure: Option<String>,
    /// Whether no test has passed for too long.
    pub is_overdue: bool,
    pub running: Option<RunningRestoreTest>,
    /// The number of the latest request for a test that has ended, with success or not.
    pub answered: u64,
}

/// A test restore in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RunningRestoreTest {
    pub node: String,
    pub started_at: u64,
    pub progress: RestoreStep,
}
