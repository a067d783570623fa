//! The results of reading a snapshot file: its contents, what hasup cannot hold, and the errors.

use std::collections::BTreeMap;
use std::{fmt, io};

use hasup_base::gate::Gate;
use hasup_store::WriteError;
use serde::Serialize;

/// The maximum length of a name from the file in a description.
pub(super) const NAME_BYTES_MAX: usize = 64;

/// The reason why a snapshot was not read or restored. Nothing was changed, unless a [`WriteError`] says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The file could not be read.
    #[error("failed to read snapshot: {0}")]
    Io(#[from] io::Error),
    /// The file is not compressed with gzip. The message is Consul's.
    #[error("failed to decompress snapshot: gzip: invalid header")]
    NotGzip,
    /// The file is truncated, corrupt or not a snapshot.
    #[error("failed to read snapshot: {0}")]
    Damaged(String),
    /// The contents exceed the size limits of the tables.
    #[error("the snapshot holds more than the tables may")]
    TooLarge,
    /// The operator has not consented to losing these records.
    #[error("the snapshot has data that hasup cannot hold: {0}")]
    Loss(SnapshotLosses),
    /// Some members run a release that would lower the indexes of the snapshot.
    #[error(
        "the snapshot comes from another cluster, and some nodes run a hasup older than {}. Upgrade them",
        Gate::IndexedRestore.release()
    )]
    OldMembers,
    /// The store refused the restore.
    #[error("the snapshot is inconsistent, or another one was restored at the same time. Try again")]
    Conflict,
    /// A write to the Raft log failed.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// The number of records of each kind that hasup cannot hold, by a description of the kind in the plural.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct SnapshotLosses(pub BTreeMap<String, u64>);

impl SnapshotLosses {
    /// The maximum number of descriptions, some of which contain names from the file.
    const KINDS_MAX: usize = 100;

    /// Returns whether the snapshot can be restored completely.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add(&mut self, what: &str) {
        let what = if self.0.len() < Self::KINDS_MAX || self.0.contains_key(what) { what } else { "other records" };
        *self.0.entry(what.to_owned()).or_default() += 1;
    }

    /// Counts a record whose description includes `name` from the file, which is made safe to print.
    pub(super) fn add_named(&mut self, what: &str, name: &[u8]) {
        let is_plain = |byte: &&u8| byte.is_ascii_alphanumeric() || b"-_./".contains(byte);
        let name: String = name.iter().filter(is_plain).take(NAME_BYTES_MAX).copied().map(char::from).collect();
        self.add(&format!("{what} `{name}`"));
    }
}

impl fmt::Display for SnapshotLosses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds: Vec<String> = self.0.iter().map(|(what, count)| format!("{what} ({count})")).collect();
        f.write_str(&kinds.join(", "))
    }
}

/// The number of records of each kind that a restore of a snapshot installs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct SnapshotCounts {
    /// Key-value entries.
    pub keys: u64,
    /// The keys that a session holds.
    pub locks: u64,
    /// Sessions.
    pub sessions: u64,
    /// Catalog nodes.
    pub nodes: u64,
    /// Service instances.
    pub services: u64,
    /// The service instances that are mesh proxies, gateways or Connect-native.
    pub mesh_services: u64,
    /// Health checks.
    pub checks: u64,
    /// ACL tokens.
    pub tokens: u64,
    /// ACL policies.
    pub policies: u64,
    /// ACL roles.
    pub roles: u64,
    /// ACL auth methods.
    pub auth_methods: u64,
    /// ACL binding rules.
    pub binding_rules: u64,
    /// Prepared queries.
    pub prepared_queries: u64,
}

impl fmt::Display for SnapshotCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "keys: {}", self.keys)?;
        let others = [
            ("locks", self.locks),
            ("sessions", self.sessions),
            ("nodes", self.nodes),
            ("services", self.services),
            ("checks", self.checks),
            ("tokens", self.tokens),
            ("policies", self.policies),
            ("roles", self.roles),
            ("auth methods", self.auth_methods),
            ("binding rules", self.binding_rules),
            ("prepared queries", self.prepared_queries),
        ];
        others.iter().filter(|(_, count)| *count > 0).try_for_each(|(what, count)| write!(f, ", {what}: {count}"))
    }
}

/// The contents of a valid snapshot file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct SnapshotReport {
    /// The highest index in the file, or 0 for a file of a release before 0.13.0.
    pub last_index: u64,
    /// The SHA-256 of the file, in hexadecimal.
    pub sha256: String,
    /// The datacenter of the catalog's nodes, or empty if the file names none.
    pub datacenter: String,
    /// The names of the nodes that were servers.
    pub servers: Vec<String>,
    /// The records that a restore installs.
    pub counts: SnapshotCounts,
    /// The size of the keys and values, as the size limit counts it.
    pub keys_bytes: usize,
    /// The size of all other records, as the size limit counts it.
    pub catalog_bytes: usize,
    /// The records that a restore drops or cannot use. Unless there are none, it needs the operator's consent.
    pub losses: SnapshotLosses,
    /// The records that a restore installs without a field that hasup does not know. The fields of ACL records are
    /// also among the `losses`, and so need consent.
    pub dropped_fields: SnapshotLosses,
}

impl SnapshotReport {
    /// Returns the warning that names the dropped fields, or `None` if there are none.
    pub fn dropped_fields_warning(&self) -> Option<String> {
        (!self.dropped_fields.is_empty()).then(|| {
            format!(
                "hasup drops unknown fields from these records: {}. A restriction in such a field no longer applies, \
                 so review any ACL records among them",
                self.dropped_fields
            )
        })
    }
}
