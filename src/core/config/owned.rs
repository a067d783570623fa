//! Which settings of PostgreSQL are hasup's alone.

/// Settings that nobody else may change: with another value of these, a promise of hasup does not hold.
const OWNED: &[&str] = &[
    "archive_cleanup_command",
    "archive_mode",
    "config_file",
    "data_directory",
    "external_pid_file",
    "fsync",
    "full_page_writes",
    "hasup.minority",
    "hba_file",
    "hot_standby",
    "ident_file",
    "idle_replication_slot_timeout",
    "lc_messages",
    "listen_addresses",
    "log_destination",
    "logging_collector",
    "max_replication_slots",
    "max_wal_senders",
    "port",
    "primary_conninfo",
    "primary_slot_name",
    "promote_trigger_file",
    "recovery_end_command",
    "recovery_min_apply_delay",
    "recovery_target",
    "recovery_target_action",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_timeline",
    "recovery_target_xid",
    "restart_after_crash",
    "restore_command",
    "ssl",
    "ssl_ca_file",
    "ssl_cert_file",
    "ssl_key_file",
    "synchronous_commit",
    "synchronous_standby_names",
    "unix_socket_directories",
    "wal_level",
    "wal_log_hints",
    "wal_retrieve_retry_interval",
];

/// The one of them that the cluster may have otherwise, for logical replication.
pub const WAL_LEVEL: &str = "wal_level";

/// Settings that no promise depends on and that do nothing here, with the reason and what to do instead.
const IDLE: &[(&[&str], &str)] = &[
    (
        &[
            "event_source",
            "log_directory",
            "log_file_mode",
            "log_filename",
            "log_rotation_age",
            "log_rotation_size",
            "log_truncate_on_rotation",
            "syslog_facility",
            "syslog_ident",
            "syslog_sequence_numbers",
            "syslog_split_messages",
        ],
        "PostgreSQL's log is in `postgres/postgres.log` of each node's data directory, where hasup reads and rotates it. Have a program \
         follow that file if you need the log elsewhere",
    ),
    (
        &["wal_receiver_status_interval", "wal_receiver_timeout", "wal_sender_timeout"],
        "hasup sets the limits by which nodes notice each other's death",
    ),
    (&["wal_keep_size"], "replication slots keep the log that standbys need"),
    // owned since 0.10.0: node files that have it go on working
    (&["idle_replication_slot_timeout"], "slots wait for their node, on standbys for their next role, too"),
];

/// Returns why the setting of PostgreSQL called `name` does nothing in a cluster of hasup's; none where it has an effect, or was
/// always [owned](is_owned).
pub fn why_idle(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    IDLE.iter().find(|(names, _)| names.contains(&name.as_str())).map(|(_, why)| *why)
}

/// Tells whether the setting of PostgreSQL called `name` is hasup's own, in whatever case it is written.
pub fn is_owned(name: &str) -> bool {
    OWNED.contains(&name.to_ascii_lowercase().as_str())
}
