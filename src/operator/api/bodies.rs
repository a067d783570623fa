//! The JSON bodies of HTTP requests. Unknown fields are rejected, so that a misspelt one does not go unnoticed.

use std::time::Duration;

use hasup_base::config::Secret;
use hasup_files::JsonPath;
use hasup_store::tables::acl::AclMode;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::schemas;

/// The default timeout for waiting until a mirrored file is replicated.
const DEFAULT_FILES_WAIT: Duration = Duration::from_secs(30);

/// A request for a switchover.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SwitchoverBody {
    /// The target node, or `None` for any eligible one.
    #[serde(default)]
    pub to: Option<String>,
    /// The planned time, in Unix seconds, or `None` for now.
    #[serde(default)]
    pub at: Option<u64>,
    /// Whether to proceed even if the declared services could not run on the target. Cannot be combined with `at`.
    #[serde(default)]
    pub force: bool,
}

/// A request to pause automatic failover.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PauseBody {
    /// The duration of the pause, or `None` to pause until resumed.
    #[serde(default)]
    pub seconds: Option<u64>,
}

/// A request to make a node active.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PromoteBody {
    pub node: String,
    /// A request with `true` is refused, as hasup has no promotion that may lose acknowledged commits.
    #[serde(default)]
    pub force: bool,
}

/// A request to make a site the writer by force.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SitePromoteBody {
    /// Must be `true`: the commits that have not arrived from the other site will be missing.
    pub accept_loss: bool,
}

/// A change of a node's settings. A field that is `None` stays unchanged.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeBody {
    /// Breaks ties among equally safe promotion candidates; higher wins.
    #[serde(default)]
    pub priority: Option<u32>,
    /// Whether the node is never made active automatically.
    #[serde(default)]
    pub nofailover: Option<bool>,
    /// The node's zone. An empty text removes it. Since 0.24.0.
    #[serde(default)]
    pub zone: Option<String>,
    /// Whether the node is a replica instead of a data node. Since 0.24.0.
    #[serde(default)]
    pub replica: Option<bool>,
}

/// A change of the receiving node's mode.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ModeBody {
    /// `auto`, `master`, `standby`, `hot_standby`, `hot_backup` or `witness`.
    pub mode: String,
}

/// A request to remove the members that are permanently gone.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TerminatedBody {
    /// The minimum time for which a member must have been unreachable. One hour by default.
    #[serde(default)]
    pub silent_seconds: Option<u64>,
    /// The members to remove. Empty means all terminated members.
    #[serde(default)]
    pub nodes: Vec<String>,
}

/// A `pg_hba.conf` rule to add or remove.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AccessBody {
    /// The rule, in `pg_hba.conf` syntax. A removal also accepts its number.
    pub row: String,
    /// The position of a new rule, starting at 1, or `None` to append it.
    #[serde(default)]
    pub at: Option<usize>,
}

/// The operator's certificates for PostgreSQL and the pool. A missing field removes its setting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PostgresTlsBody {
    /// The absolute path of the certificate chain on each data node. It needs `key_file` and `ca_pem`.
    #[serde(default)]
    pub cert_file: Option<String>,
    /// The absolute path of the certificate's key on each data node.
    #[serde(default)]
    pub key_file: Option<String>,
    /// The CA certificates that verify the nodes' certificates, as PEM.
    #[serde(default)]
    pub ca_pem: Option<String>,
    /// The CA certificates that verify the clients' certificates, as PEM.
    #[serde(default)]
    pub client_ca_pem: Option<String>,
}

/// A request to rebuild a standby from a named node.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RebuildBody {
    /// The node to copy.
    pub from: String,
}

/// A request for a rolling restart of PostgreSQL.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestartBody {
    /// Whether to also restart nodes that have no pending settings.
    #[serde(default)]
    pub all: bool,
    /// Whether to end the running restart after its current step, instead of starting one. Since 0.18.0.
    #[serde(default)]
    pub cancel: bool,
}

/// A request for a join token.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenBody {
    /// The token's validity period.
    pub ttl_seconds: u64,
}

/// A change of the Consul API's access control.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AclBody {
    /// The mode to set on all nodes, or `None` to keep the current one.
    #[serde(default)]
    #[schema(value_type = Option<schemas::AclMode>)]
    pub mode: Option<AclMode>,
    /// Whether to create a new management token.
    #[serde(default)]
    pub makes_token: bool,
}

/// A change of whether Consul's client agents may attach.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AgentsBody {
    /// Whether client agents may attach.
    pub enabled: bool,
}

/// A request to replace the cluster's CA.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BundleBody {
    /// The exported certificate and key, as PEM.
    #[schema(value_type = String)]
    pub bundle: Secret,
}

/// A request to rotate the cluster's CA.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RotationBody {
    /// The time from now for which clients that trust only the old CA keep working; 30 days for a new rotation.
    /// Zero ends the overlap of a rotation in progress, and never starts one.
    #[serde(default)]
    pub overlap_seconds: Option<u64>,
}

/// The replacement of the cluster secret and the CA.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretRotationBody {
    /// The time for which clients that trust only the old CA keep working. It may be zero.
    pub overlap_seconds: u64,
}

/// A new password for the application's role.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PasswordBody {
    /// The password, or `None` to generate a random one.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub password: Option<Secret>,
}

/// A request to wait until a majority of the nodes has a file or directory on disk.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FilesWaitBody {
    /// The absolute path on the active node. A path that is not UTF-8 is given as an array of its bytes.
    #[schema(value_type = schemas::JsonPath)]
    pub path: JsonPath,
    /// The timeout: at most 600, and 30 by default.
    #[serde(default = "default_files_wait_seconds")]
    pub within_seconds: f64,
}

fn default_files_wait_seconds() -> f64 {
    DEFAULT_FILES_WAIT.as_secs_f64()
}

/// A request to recover the cluster on the receiving node alone.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoverBody {
    /// The nodes that the operator confirms to be switched off.
    pub off: Vec<String>,
    /// Whether to recover although the node was removed, is a clone or is superseded, or other nodes still run.
    #[serde(default)]
    pub force: bool,
}

/// A request to rejoin the cluster that was recovered without the receiving node.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RejoinBody {
    /// Whether to delete the node's former database instead of preserving it for salvage.
    #[serde(default)]
    pub drops_data: bool,
}

/// A request to shut the daemon down.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ShutdownBody {
    /// Whether to hand over the active role first. Otherwise PostgreSQL keeps running under the guard.
    pub handover: bool,
}
