//! Shields hasup's own sessions from the settings of roles, databases and configuration files.
//!
//! PostgreSQL applies those settings to every session, but they are meant for clients. [`SESSION_SETTINGS`] lists every
//! setting that a session can take and how hasup's sessions treat it. A few could abort, hide or redirect hasup's
//! queries, so each session starts with its own value for them, which overrides all others. A test compares the table
//! with PostgreSQL's own list.
//!
//! | other interference | what hasup does |
//! |---|---|
//! | a lock on a table | it reads and writes no table at run time |
//! | a lock on the catalog of the database `postgres` | queries `template1` meanwhile |
//! | `postgres` accepts no or few connections | queries `template1`, and reopens it ([`role_privileges::restore`](crate::role_privileges::restore)) |
//! | `NOLOGIN`, `NOREPLICATION`, a connection limit or no `CONNECT` privilege on one of its roles | reverts the change, in the same way |
//! | `VALID UNTIL` | nothing: it applies to passwords, and hasup uses none |
//! | a login event trigger (PostgreSQL 17 and later) | disables event triggers in its sessions |
//! | any other refusal stored in the database | does not fail over, as every node has the same state; `hasup status` reports it |

use super::settings::escape_connection_option;
use crate::versions::{self, Majors};

/// The way in which hasup's own sessions treat a PostgreSQL setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionSettingPolicy {
    /// Each session starts with a fixed value.
    Pinned {
        with: &'static str,
        /// The PostgreSQL major versions that have the setting.
        majors: Majors,
        /// Whether only a superuser may set it. Sessions of the file-reading role then go without, unless it is set on
        /// that role.
        is_for_superusers: bool,
    },
    /// The connection or statement that depends on the setting sets it.
    SetWhenNeeded,
    /// Any value is harmless, for the given reason.
    Harmless(&'static str),
}

const fn pinned_to(with: &'static str) -> SessionSettingPolicy {
    SessionSettingPolicy::Pinned { with, majors: Majors::All, is_for_superusers: false }
}

const fn pinned_for_superuser(with: &'static str, majors: Majors) -> SessionSettingPolicy {
    SessionSettingPolicy::Pinned { with, majors, is_for_superusers: true }
}

/// Every setting that a session can take, with its treatment in hasup's sessions. Names are separated by spaces, and a
/// trailing `*` matches any suffix.
pub const SESSION_SETTINGS: &[(&str, SessionSettingPolicy)] = &[
    // A standby refuses serializable transactions, so every query would fail there.
    ("default_transaction_isolation", pinned_to("read committed")),
    // A database that is read-only by its settings must not look dead.
    ("default_transaction_read_only default_transaction_deferrable", pinned_to("off")),
    // Up to PostgreSQL 14, any user may create functions in `public`. One that matches a call of hasup better would run
    // as the superuser.
    ("search_path", pinned_to("pg_catalog")),
    ("role", pinned_to("none")),
    ("row_security standard_conforming_strings", pinned_to("on")),
    ("client_min_messages", pinned_to("error")),
    // A checkpoint or base backup may take hours, and the persistent connection is idle between queries.
    ("lock_timeout idle_in_transaction_session_timeout idle_session_timeout", pinned_to("0")),
    (
        "transaction_timeout",
        SessionSettingPolicy::Pinned { with: "0", majors: versions::TRANSACTION_TIMEOUT, is_for_superusers: false },
    ),
    ("exit_on_error jit", pinned_to("off")),
    // For the objects in hasup's own schema.
    ("default_table_access_method", pinned_to("heap")),
    ("default_tablespace", pinned_to("")),
    // A library for client sessions may be missing on one node, which would then refuse hasup's connections.
    ("local_preload_libraries", pinned_to("")),
    ("session_preload_libraries", pinned_for_superuser("", Majors::All)),
    // hasup's frequent queries would otherwise lead the statistics, and displace those of applications.
    ("pg_stat_statements.track", pinned_for_superuser("none", Majors::All)),
    // A login trigger that writes would lock hasup out of every standby.
    ("event_triggers", pinned_for_superuser("off", versions::LOGIN_TRIGGERS)),
    (
        "application_name client_encoding statement_timeout synchronous_commit tcp_* client_connection_check_interval \
         transaction_deferrable transaction_isolation transaction_read_only",
        SessionSettingPolicy::SetWhenNeeded,
    ),
    (
        "log_* debug_* trace_* track_* backtrace_functions compute_query_id update_process_title timing_clock_source",
        SessionSettingPolicy::Harmless(
            "logging and statistics; sessions that block a promotion are found by their locks",
        ),
    ),
    (
        "enable_* geqo* cpu_* jit_* parallel_* min_parallel_* max_parallel_* seq_page_cost random_page_cost effective_* \
         constraint_exclusion cursor_tuple_fraction default_statistics_target from_collapse_limit join_collapse_limit \
         force_parallel_mode plan_cache_mode recursive_worktable_factor min_eager_agg_group_size",
        SessionSettingPolicy::Harmless("plans of small queries"),
    ),
    (
        "work_mem hash_mem_multiplier maintenance_* temp_* vacuum_* gin_* logical_decoding_work_mem max_stack_depth \
         backend_flush_after io_combine_limit synchronize_seqscans stats_fetch_consistency file_copy_method",
        SessionSettingPolicy::Harmless("memory and disk for large queries, indexes and vacuum"),
    ),
    (
        "commit_* wal_* deadlock_timeout post_auth_delay",
        SessionSettingPolicy::Harmless("delays of milliseconds; a standby's stream takes no setting of a role"),
    ),
    (
        "DateStyle IntervalStyle TimeZone timezone_abbreviations lc_* bytea_output extra_float_digits xml* array_nulls \
         backslash_quote escape_string_warning quote_all_identifiers default_text_search_config transform_null_equals \
         icu_validation_level",
        SessionSettingPolicy::Harmless("hasup asks for numbers, names and JSON"),
    ),
    (
        "allow_* ignore_* zero_damaged_pages check_function_bodies composite_type_mismatch createrole_self_grant \
         default_toast_compression dynamic_library_path extension_* output_plugin_libraries lo_compat_privileges \
         password_encryption scram_iterations md5_password_warnings restrict_nonsystem_relation_kind session_replication_role",
        SessionSettingPolicy::Harmless(
            "about functions, triggers, large objects and other things that hasup does not use",
        ),
    ),
];

/// Returns the connection options for a hasup session on a server of version `major`. For remote sessions, settings of
/// later versions are set on the file-reading role instead ([`provision`](crate::provision)).
pub fn session_options(major: u32, is_superuser: bool) -> String {
    let mut text = String::new();
    for (names, treatment) in SESSION_SETTINGS {
        let SessionSettingPolicy::Pinned { with, majors, is_for_superusers } = treatment else { continue };
        if !majors.contains(major) || (*is_for_superusers && !is_superuser) {
            continue;
        }
        for name in names.split_whitespace() {
            text += &format!(" -c {name}={}", escape_connection_option(with));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_options_depend_on_server_version_and_privileges() {
        let own = format!("{} ", session_options(15, true));
        assert!(own.contains(" -c default_transaction_isolation=read\\ committed -c "), "{own}");
        assert!(own.contains(" -c session_preload_libraries= ") && !own.contains("event_triggers"), "{own}");
        assert!(session_options(17, true).contains(" -c event_triggers=off"));
        let remote = session_options(17, false);
        assert!(
            remote.contains(" -c transaction_timeout=0") && !session_options(0, false).contains("transaction_timeout")
        );
        assert!(!remote.contains("event_triggers") && !remote.contains(" session_preload"), "{remote}");
    }
}
