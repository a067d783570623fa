//! The response to any request, and the response to requests that only perform an action.

use std::collections::BTreeMap;

use hasup_files::ReplicationConfirmation;
use hasup_ha::why::RoleExplanation;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::activity::DatabaseActivity;
use crate::backup::{BackupList, BackupRequested, BackupStatus};
use crate::credentials::{AclInfo, AgentsInfo, CaBundle, JoinTokenInfo, NewJoinToken};
use crate::declared::{MirroredFilesInfo, NodeDeclarations};
use crate::history::{ClusterLogs, EventInfo};
use crate::kv::{KvChanged, KvEntries};
use crate::major_upgrade::MajorUpgradeStatus;
use crate::members::UnreachableMembers;
use crate::notify::{NotifyTestReport, ReceiverList};
use crate::page_check::PageChecks;
use crate::pool::PoolStatus;
use crate::postgres::{Dsn, PostgresConfigInfo};
use crate::recovery::{AuthenticatedEpochNotice, RecoveryPreviewInfo, RejoinResponse};
use crate::restore_copy::{CopyPlan, CopyState};
use crate::roles::RolesResponse;
use crate::salvage::{SalvageList, SalvageRows};
use crate::updates::UpdateLockProgress;

/// The response to an API request. The request determines the variant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum ApiResponse {
    /// The response to every request that only performs an action, such as `Switchover`, `Pause`, `NodesRemove` or
    /// `Shutdown`.
    Done(ActionResponse),
    /// The response to `TerminatedList`.
    Terminated(UnreachableMembers),
    /// The response to `OptionsList` and `OptionsSet`: every option with its value.
    Options(BTreeMap<String, String>),
    /// The response to `OptionsSet` with `reports_change`.
    OptionsChanged(OptionsChange),
    /// The response to `PostgresList`, `PostgresSet`, `AccessAdd` and `AccessRemove`.
    Postgres(PostgresConfigInfo),
    /// The response to `PageCheckStart` and `PageCheckStatus`.
    PageChecks(PageChecks),
    /// The response to `MajorUpgrade`.
    MajorUpgrade(Box<MajorUpgradeStatus>),
    /// The response to `Activity`.
    Activity(Box<DatabaseActivity>),
    /// The response to `TokenCreate`.
    Token(NewJoinToken),
    /// The response to `TokenList`.
    Tokens(Vec<JoinTokenInfo>),
    /// The response to `Acl`.
    Acl(AclInfo),
    /// The response to `Agents`.
    Agents(AgentsInfo),
    /// The response to `History`.
    History(Vec<EventInfo>),
    /// The response to `Why`.
    Why(Box<RoleExplanation>),
    /// The response to `Logs` and `LogsWithPostgres`.
    Logs(ClusterLogs),
    /// The response to `Salvage`.
    Salvage(SalvageList),
    /// The response to `SalvageRows`.
    SalvageRows(Box<SalvageRows>),
    /// The response to a write to the key-value store.
    KvChanged(KvChanged),
    /// The response to a read of the key-value store.
    Kv(KvEntries),
    /// The response to `CaExport`.
    Ca(CaBundle),
    /// The response to `Dsn` and `DsnFor`.
    Dsn(Dsn),
    /// The response to `Roles`.
    Roles(RolesResponse),
    /// The response to `Declared`.
    Declared(NodeDeclarations),
    /// The response to `Files`.
    Files(MirroredFilesInfo),
    /// The response to `FilesWait`.
    Safe(ReplicationConfirmation),
    /// The response to `RecoveryPreview`.
    Recovery(RecoveryPreviewInfo),
    /// The response to a request for the update lock.
    UpdateLock(UpdateLockProgress),
    /// The response to `ExchangeEpoch`.
    Life(AuthenticatedEpochNotice),
    /// The response to `Rejoin`.
    Rejoining(RejoinResponse),
    /// The response to a request for the backup status.
    BackupStatus(Box<BackupStatus>),
    /// The response to a request for the list of backups.
    BackupList(BackupList),
    /// The state of the connection pools.
    Pool(PoolStatus),
    /// The response to a request that starts a backup.
    BackupRequested(BackupRequested),
    /// The response to a request for the plan of a restore.
    CopyPlan(CopyPlan),
    /// The response to a request about the restore of a table or a database.
    CopyState(CopyState),
    /// The response to a request for the receivers of notifications.
    Receivers(ReceiverList),
    /// The response to a test of receivers.
    NotifyTest(NotifyTestReport),
}

/// The response to an API request that performed an action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ActionResponse {
    /// A sentence that says what was done.
    pub message: String,
    /// Whether the request changed anything. `false` if its result already held. Since 0.21.0.
    #[serde(default = "assume_changed")]
    pub changed: bool,
}

/// The response to a change of the cluster's options, if the client asks whether it had an effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OptionsChange {
    /// Whether any option has another value than before.
    #[serde(default = "assume_changed")]
    pub changed: bool,
    /// Every option with its value.
    #[serde(flatten)]
    pub options: BTreeMap<String, String>,
}

/// Returns the value of `changed` in the response of a node before 0.21.0, which does not report it.
pub(crate) fn assume_changed() -> bool {
    true
}

impl ActionResponse {
    /// Returns an API response that confirms an action with `message`.
    pub fn response(message: impl Into<String>) -> ApiResponse {
        Self::outcome(true, message)
    }

    /// Returns an API response to a request whose result already held.
    pub fn unchanged(message: impl Into<String>) -> ApiResponse {
        Self::outcome(false, message)
    }

    /// Returns an API response with `message` that says whether the request has `changed` anything.
    pub fn outcome(changed: bool, message: impl Into<String>) -> ApiResponse {
        ApiResponse::Done(Self { message: message.into(), changed })
    }
}
