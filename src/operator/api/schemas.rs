//! OpenAPI schemas for the types of other crates that appear in the API's JSON.
//!
//! The lower crates do not depend on `utoipa`, so each such type has a mirror here, which a field names with
//! `#[schema(value_type = …)]`. No value of a mirror is ever created.

use std::collections::BTreeMap;

use serde::Serialize;
use utoipa::ToSchema;

/// Defines the mirror of a type. It fails to compile unless both have the same fields or variants.
macro_rules! mirror {
    (
        $(#[$($attribute:tt)*])*
        struct $name:ident = $original:ty { $($(#[$($field_attribute:tt)*])* $field:ident: $type:ty,)* }
    ) => {
        #[derive(Debug, ToSchema)]
        $(#[$($attribute)*])*
        pub struct $name { $($(#[$($field_attribute)*])* pub $field: $type,)* }

        const _: () = {
            type Original = $original;
            let _: fn(Original) = |Original { $($field: _),* }| {};
        };
    };
    (
        $(#[$($attribute:tt)*])*
        enum $name:ident = $original:ty { $($(#[$($variant_attribute:tt)*])* $variant:ident,)* }
    ) => {
        #[derive(Debug, ToSchema)]
        $(#[$($attribute)*])*
        pub enum $name { $($(#[$($variant_attribute)*])* $variant,)* }

        const _: () = {
            type Original = $original;
            let _: fn(Original) = |original| match original { $(Original::$variant => {})* };
        };
    };
}

mirror! {
    /// One node's report on how its PostgreSQL applied the cluster-wide settings.
    struct SharedReport = hasup_base::config::SharedReport {
        /// The changed settings that take effect only after PostgreSQL restarts.
        pending: Vec<String>,
        /// The settings that the node's PostgreSQL rejects, with its error messages.
        refused: BTreeMap<String, String>,
        /// The settings that are set on this node only, by name.
        own: BTreeMap<String, LocalPostgresSetting>,
        /// The pending settings whose new value is lower than the node's WAL requires, so that the active node must
        /// apply them first. Since 0.9.0.
        #[schema(required = false)]
        lowered: Vec<String>,
    }
}

mirror! {
    /// A PostgreSQL setting that is set locally on one node instead of cluster-wide.
    struct LocalPostgresSetting = hasup_base::config::LocalPostgresSetting {
        value: String,
        /// The source of the setting, for display: `the node file`, `ALTER SYSTEM` or a path.
        place: String,
        /// Whether the setting comes from the node file, the intended place for machine-specific settings.
        is_of_node: bool,
    }
}

mirror! {
    /// Whether Consul ACLs are enabled, and with which default policy.
    #[schema(rename_all = "lowercase")]
    enum AclMode = hasup_store::tables::acl::AclMode {
        /// ACLs are disabled: anyone who can reach the port may read and change everything.
        Off,
        /// Everything that no rule denies is allowed.
        Allow,
        /// Everything that no rule allows is denied.
        Deny,
    }
}

mirror! {
    /// The status of a mirrored directory on one node.
    struct DirectoryStatus = hasup_files::DirectoryStatus {
        name: String,
        path: String,
        /// The node's name, in a list that covers several nodes.
        node: String,
        role: DirectoryRole,
        /// The number of files.
        files: u64,
        /// The total size of the files.
        bytes: u64,
        /// Whether the directory is identical to the source's, according to a checksum over all entries.
        equal: bool,
        /// The time for which the directory has differed from the source's.
        lag_ms: u64,
        /// The number of files that are still to be fetched.
        missing_files: u64,
        /// The total size of the files that are still to be fetched.
        missing_bytes: u64,
        /// The number of bytes received since the process started.
        received_bytes: u64,
        /// The number of local files that were put aside.
        aside: u64,
        /// The number of files that were deleted here, but that the replicas keep until the deletion is confirmed.
        held: u64,
        /// A counter that increases with each change recorded on this node.
        changes: u64,
        /// A description of the current problem, if any.
        trouble: Option<String>,
        /// Whether the replica has no contact with the source. `lag_ms` then counts from when it was last known to be
        /// equal.
        unknown: bool,
        /// The number of held deletions that were undone here because another node became the source.
        restored: u64,
        /// The time at which the last full comparison of the index with this node's disk ended, in milliseconds since
        /// the Unix epoch.
        compared_at_ms: Option<u64>,
        /// In a cluster without a database, whether this replica is new or has lost its files, and has not caught up
        /// yet.
        #[schema(required = false)]
        incomplete: bool,
    }
}

mirror! {
    /// The role of a node for one mirrored directory.
    #[schema(rename_all = "snake_case")]
    enum DirectoryRole = hasup_files::DirectoryRole {
        /// The node has no role yet.
        Waiting,
        /// The node is about to become the source, and first fetches newer files from other nodes.
        Settling,
        /// The other nodes replicate from this one.
        Source,
        /// The node is a replica.
        Copy,
    }
}

mirror! {
    /// A summary of the files that the active node excludes from mirroring in one directory. An excluded subdirectory
    /// counts as the files in it.
    struct ExcludedFiles = hasup_files::ExcludedFiles {
        /// The name of the mirrored directory.
        name: String,
        /// The active node.
        node: String,
        /// The number of files that match `exclude`.
        excluded: u64,
        /// The number of files owned by root.
        owned_by_root: u64,
        /// The number of devices, pipes and sockets.
        special: u64,
        /// Whether the counts are lower bounds, because not all files were counted.
        at_least: bool,
        /// The first of the excluded paths.
        paths: Vec<ExcludedPath>,
        /// The number of excluded paths that are not in `paths`.
        unlisted: u64,
    }
}

mirror! {
    /// A path that is excluded from mirroring, with the reason.
    struct ExcludedPath = hasup_files::ExcludedPath {
        /// The absolute path. A directory's path ends with a slash, and nothing in it is mirrored.
        path: String,
        why: ExclusionReason,
    }
}

mirror! {
    /// The reason why a path is excluded from mirroring.
    #[schema(rename_all = "snake_case")]
    enum ExclusionReason = hasup_files::ExclusionReason {
        /// The path matches an `exclude` pattern.
        Excluded,
        /// The path is owned by root.
        OwnedByRoot,
        /// The path is a device, pipe or socket.
        Special,
    }
}

mirror! {
    /// The confirmation that a path is on disk on a majority of the nodes.
    struct ReplicationConfirmation = hasup_files::ReplicationConfirmation {
        /// The path, with invalid UTF-8 bytes replaced.
        path: String,
        /// The other nodes that have the path.
        nodes: Vec<String>,
        /// The time spent waiting for replication.
        waited_ms: u64,
    }
}

mirror! {
    /// The cluster option that determines how many nodes must hold a commit before it is acknowledged.
    #[schema(rename_all = "snake_case")]
    enum Durability = hasup_ha::record::Durability {
        /// A commit is acknowledged when a majority of the data nodes hold it. Losing one node loses no acknowledged
        /// commit.
        TwoNodes,
        /// Like `TwoNodes` while standbys are streaming. Without standbys, commits continue after a recorded change of
        /// the synchronous standby set.
        BestEffort,
        /// Commits wait for no standby.
        OneNode,
        /// Commits wait for standbys outside the active node's zone, and block if there is none.
        TwoZones,
    }
}

mirror! {
    /// The kind of a cluster member: a data node, a witness or a replica.
    #[schema(rename_all = "snake_case")]
    enum MemberKind = hasup_ha::record::MemberKind {
        /// Runs PostgreSQL, and votes unless it is a spare.
        Data,
        /// Votes, but runs no PostgreSQL.
        Witness,
        /// Serves reads, but never votes, confirms commits or becomes active. Since 0.24.0.
        Replica,
        /// A replica that replays commits after a delay, and gets no reads. Since 0.24.0.
        DelayedReplica,
    }
}

mirror! {
    /// An entry in the cluster's history: an action that the cluster took or declined, and why.
    struct HistoryEvent = hasup_ha::record::HistoryEvent {
        /// The time on the recording node, in Unix milliseconds. For display only.
        at_ms: u64,
        /// The node that recorded the event.
        by: u64,
        /// The generation that the event belongs to.
        generation: u64,
        /// The event's stable name: one of this release, or of another.
        kind: String,
        /// The facts, rule and step that explain the event.
        why: DecisionExplanation,
        /// The typed facts of a change of the active role. Since 0.24.0.
        details: Option<EventDetails>,
    }
}

mirror! {
    /// The typed facts of an event that ends an active role, starts one, or orders a switchover.
    struct EventDetails = hasup_ha::event_details::EventDetails {
        /// The name of the node that the event makes active.
        new_active: Option<String>,
        /// The code of the reason for which the former active node resigned, such as `lease_expired`.
        resign_reason: Option<String>,
        /// The description of the fault of the resigning node's disk.
        disk_fault: Option<String>,
        /// The line of the resigning node's server log that explains why its PostgreSQL stopped.
        postgres_log: Option<String>,
        /// The standbys that were not chosen because of their obstacles.
        passed_over: Vec<PassedOverNode>,
    }
}

mirror! {
    /// A standby that was not chosen as the active node, and the obstacles that decided this.
    struct PassedOverNode = hasup_ha::event_details::PassedOverNode {
        /// The node's name.
        node: String,
        obstacles: Vec<RecordedObstacle>,
    }
}

mirror! {
    /// An obstacle as the history keeps it.
    struct RecordedObstacle = hasup_ha::event_details::RecordedObstacle {
        /// The obstacle's code, as in the status, or `updating` for the holder of the update lock.
        code: String,
        /// A short phrase that follows the node's name, such as "has damaged data".
        phrase: String,
    }
}

mirror! {
    /// The explanation of a decision: the known facts, the rule that applied, and the resulting step.
    struct DecisionExplanation = hasup_ha::record::DecisionExplanation {
        /// The facts behind the decision, one sentence each.
        facts: Vec<String>,
        /// The protocol rule, such as `L11`, or the origin of the request, such as `an operator's order`.
        rule: String,
        /// The action that was taken.
        step: String,
    }
}

mirror! {
    /// The current state of a node, as shown to operators. Each state is a guarantee about the node's behavior.
    #[schema(rename_all = "snake_case")]
    enum NodeState = hasup_ha::state::NodeState {
        /// The node belongs to no cluster, or holds no data yet.
        Empty,
        /// The node is taking its first base backup before it becomes a standby.
        Joining,
        /// The node runs PostgreSQL read-only and replicates from the active node, or waits for one.
        Standby,
        /// The node was chosen and is promoting PostgreSQL. It accepts no writes yet.
        Promoting,
        /// The node holds the lease and runs the primary.
        Active,
        /// The node is resigning the active role. It accepts no new writes and is stopping PostgreSQL.
        Demoting,
        /// The node's data has diverged from the cluster's and is being rewound or replaced with a new base backup.
        Rejoining,
        /// The node has no quorum and serves at most read-only queries.
        Minority,
        /// The node has no quorum and, by the operator's policy, accepts writes that are not replicated.
        ActiveMinority,
        /// The fence ended the node's active role, and PostgreSQL is stopped.
        Fenced,
        /// The node votes but runs no PostgreSQL.
        Witness,
        /// PostgreSQL stopped during a cluster pause and is not restarted.
        Paused,
        /// The node cannot continue without an operator. Its wait reason says what to do.
        Failed,
    }
}

mirror! {
    /// A structured line of hasup's log on one node.
    struct LogLine = hasup_ha::why::LogLine {
        /// The time on that node, in Unix milliseconds.
        at_ms: u64,
        /// `ERROR`, `WARN` or `INFO`, or `PG` for any line of PostgreSQL's log.
        level: String,
        /// The component of hasup that logged the line.
        part: String,
        /// The log message.
        text: String,
        /// The line's structured fields, by name.
        fields: BTreeMap<String, String>,
    }
}

mirror! {
    /// The explanation of why a node holds the active role, now or at a given time, as shown by `hasup why`.
    struct RoleExplanation = hasup_ha::why::RoleExplanation {
        /// The node that most recently became active, or `None` before the first assignment.
        active: Option<String>,
        /// The time at which the node became active, in Unix milliseconds.
        since_ms: Option<u64>,
        /// The generation under which the node became active.
        generation: u64,
        /// The previous active node.
        before: Option<String>,
        /// The cause of the role change, in one sentence.
        cause: String,
        /// The rule that applied.
        rule: String,
        /// The action that the cluster took.
        step: String,
        /// The setting that would have changed the outcome.
        setting: String,
        /// The observations about the role change, in chronological order.
        facts: Vec<Observation>,
        /// The reasons that no node accepts writes. Empty if one does, and for a time in the past.
        waiting_on: Vec<String>,
        /// Later incidents that did not move the active role, each with the reason.
        later: Vec<Observation>,
        /// The state that each node last reported.
        states: Vec<Observation>,
        /// The information that is missing because a node does not respond.
        missing: Vec<String>,
        /// The services' jobs that were interrupted when the role moved.
        jobs: Vec<Observation>,
        /// The operations that are running now. Empty for a time in the past. Since 0.18.0.
        operations: Vec<String>,
        /// Why writes are blocked now and what to do next, as `hasup status` prints it. `None` for a time in the past.
        writes_blocked: Option<String>,
        /// Whether the role moved in an orderly handover that was asked for. Since 0.18.0.
        is_planned: bool,
        /// The standbys that were not chosen because of their obstacles. Since 0.24.0.
        #[schema(required = false)]
        passed_over: Vec<PassedOverNode>,
    }
}

mirror! {
    /// One observation in the output of `hasup why`, with its node and time.
    struct Observation = hasup_ha::why::Observation {
        /// The time on the observing node, in Unix milliseconds.
        at_ms: u64,
        /// The node's name.
        node: String,
        text: String,
    }
}

mirror! {
    /// The number of connections in use on a PostgreSQL server, and its connection limits.
    struct ConnectionUsage = hasup_postgres::ConnectionUsage {
        /// The connections in use, including those of superusers and of hasup.
        in_use: u64,
        /// The limit for unprivileged roles: `max_connections` minus the reserved connections.
        for_clients: u64,
        /// The value of `max_connections`.
        all: u64,
    }
}

mirror! {
    /// The numbers of rows that lost transactions inserted, updated and deleted in one table.
    struct TableRowCounts = hasup_postgres::salvage::rows::storage::TableRowCounts {
        database: String,
        /// The schema-qualified name of the table.
        table: String,
        /// Inserted rows, which the cluster never had.
        added: u64,
        /// Updated rows.
        changed: u64,
        /// Deleted rows.
        deleted: u64,
    }
}

mirror! {
    /// The status of one service, as reported by `hasup root`.
    struct ServiceStatus = hasup_services::ServiceStatus {
        name: String,
        /// Where the service runs: `active`, `standby` or `everywhere`.
        runs: String,
        state: ServiceState,
        /// The reason for the most recent failure.
        failure: Option<String>,
        /// The number of failures since the service was last stopped on purpose or ran for a minute.
        failures: u32,
        /// Whether the service is a one-shot task that has finished. It then counts as running.
        #[schema(required = false)]
        done: bool,
        /// Whether root has stopped the service temporarily.
        #[schema(required = false)]
        held: bool,
        /// Whether the active role moves to another node, once, if the service cannot run.
        required: bool,
        /// Whether the service is a unit with no health check and no main process known to systemd. Since 0.11.0.
        #[schema(required = false)]
        needs_check: bool,
    }
}

mirror! {
    /// The run state of a declared service on this machine.
    #[schema(rename_all = "snake_case")]
    enum ServiceState = hasup_services::ServiceState {
        /// The service should not run here now.
        Stopped,
        /// The service should run, but is waiting for a dependency.
        Waiting,
        Starting,
        Running,
        Stopping,
        /// The service has failed and will be restarted.
        Failed,
    }
}

mirror! {
    /// The status of one virtual IP address, as reported by `hasup root`.
    struct AddressStatus = hasup_services::AddressStatus {
        name: String,
        ip: String,
        /// The role that the address follows: `active` or `standby`.
        #[schema(rename = "for")]
        role: String,
        state: AddressState,
        /// Whether the address is statically configured on this machine, outside hasup.
        #[schema(required = false)]
        fixed: bool,
        /// The reason why the address cannot be acquired, or how this machine conflicts with it.
        failure: Option<String>,
    }
}

mirror! {
    /// The state of a virtual IP address on this machine.
    #[schema(rename_all = "snake_case")]
    enum AddressState = hasup_services::AddressState {
        /// The address should not be on this machine now.
        Absent,
        /// The address is being acquired.
        Taking,
        /// The address is assigned to this machine.
        Here,
        /// The address should be on this machine, but cannot be acquired.
        Refused,
    }
}

mirror! {
    /// The status of one hook, as reported by `hasup root`.
    struct HookStatus = hasup_services::HookStatus {
        name: String,
        /// The event that triggers the hook.
        on: String,
        /// The state of the most recent run.
        state: HookState,
        /// The start of the most recent run, in milliseconds since the Unix epoch.
        at_ms: Option<u64>,
        /// The duration of the most recent run.
        took_ms: Option<u64>,
        /// The reason why the most recent run failed.
        failure: Option<String>,
    }
}

mirror! {
    /// The state of a hook's current or most recent run.
    #[schema(rename_all = "snake_case")]
    enum HookState = hasup_services::HookState {
        /// The hook has not run since this machine started.
        Idle,
        Running,
        /// The hook succeeded.
        Done,
        /// The hook failed or timed out.
        Failed,
    }
}

mirror! {
    /// A declared entry that failed its preflight check and could not run on this machine.
    struct PreflightFailure = hasup_services::PreflightFailure {
        kind: DeclarationKind,
        name: String,
        /// The reason why the entry could not run.
        why: String,
    }
}

mirror! {
    /// The kind of an entry in `declared.toml`.
    #[schema(rename_all = "snake_case")]
    enum DeclarationKind = hasup_services::DeclarationKind {
        Service,
        /// A virtual IP address.
        Address,
        Hook,
        /// A mirrored directory.
        Files,
    }
}

/// A path: a string, or an array of its bytes if it is not UTF-8.
#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum JsonPath {
    Text(String),
    Bytes(Vec<u8>),
}

mirror! {
    /// The work for which a node takes the update lock.
    #[derive(Serialize)]
    #[serde(rename_all = "snake_case")]
    enum UpdatePurpose = hasup_ha::operations::update::UpdatePurpose {
        Upgrade,
        Reboot,
    }
}
