//! The configuration of the private servers of an attempt.
//!
//! They read none of the node's configuration files. They get only the settings on which the stored data or its
//! extensions depend, and in a file, as the settings of an extension may be secret.

use std::collections::BTreeMap;
use std::path::Path;

use hasup_postgres::config::conf_file::ConfFile;
use hasup_postgres::config::settings::quote_conf_value;
use hasup_postgres::config::validate::effective_startup_settings;
use hasup_postgres::layout::exists;
use hasup_postgres::{PgError, Postgres, PostgresLayout, file_error, versions};

use crate::inventory::Inventory;

/// The node's settings that private servers take over, in addition to those of extensions.
const CARRIED_SETTINGS: [&str; 6] = [
    "dynamic_library_path",
    "dynamic_shared_memory_type",
    "extension_control_path",
    "max_files_per_process",
    "max_stack_depth",
    "shared_preload_libraries",
];
/// Enough connections for the jobs of `pg_upgrade`.
const MAX_CONNECTIONS: u64 = 100;
/// The locks per connection that `pg_restore` needs for its transactions of 1,000 objects, with a margin.
const BASE_LOCKS_PER_CONNECTION: u64 = 256;

const FIXED_SETTINGS: [(&str, &str); 15] = [
    ("listen_addresses", ""),
    ("unix_socket_permissions", "0700"),
    // A worker of an extension or a subscription could write to a file that is shared with the real database.
    ("max_worker_processes", "0"),
    ("max_logical_replication_workers", "0"),
    ("autovacuum", "off"),
    // The result is synced once, at the end.
    ("fsync", "off"),
    ("wal_init_zero", "off"),
    ("wal_recycle", "off"),
    ("superuser_reserved_connections", "0"),
    ("huge_pages", "off"),
    ("jit", "off"),
    ("restart_after_crash", "off"),
    ("lc_messages", "C"),
    ("log_line_prefix", ""),
    // A statement may contain a password.
    ("log_min_error_statement", "panic"),
];

/// Returns the settings that the file of an adopted database retains.
pub(crate) fn adopted_settings(layout: &PostgresLayout) -> Result<BTreeMap<String, String>, PgError> {
    let path = layout.adopted_file();
    if !exists(&path)? {
        return Ok(BTreeMap::new());
    }
    Ok(ConfFile::read(&path).map_err(file_error("read", &path))?.settings)
}

/// The settings of a private server.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServerSettings(BTreeMap<String, String>);

impl ServerSettings {
    /// Returns the settings to take over from the node's next start.
    pub(crate) fn carried_from(postgres: &Postgres) -> Self {
        let all = effective_startup_settings(postgres.layout(), postgres.settings(), None);
        let is_of_extension = |name: &str| name.contains('.') && !name.starts_with("hasup.");
        Self(all.into_iter().filter(|(name, _)| CARRIED_SETTINGS.contains(&&**name) || is_of_extension(name)).collect())
    }

    pub(crate) fn without(mut self, name: &str) -> Self {
        self.0.remove(name);
        self
    }

    /// Writes the configuration files of a private server of version `major`, with room for the `inventory`.
    pub(crate) fn write(
        &self,
        pgdata: &Path,
        major: u32,
        inventory: &Inventory,
        wal_segment_bytes: u64,
    ) -> Result<(), PgError> {
        let recorded = |name: &str| {
            inventory.cluster.recorded_settings.get(name).and_then(|value| value.parse::<u64>().ok()).unwrap_or(0)
        };
        // `pg_dump` locks all tables at once.
        let locks = BASE_LOCKS_PER_CONNECTION + inventory.user_files.len() as u64 / MAX_CONNECTIONS;
        // `pg_upgrade` creates an origin for each subscription, and PostgreSQL's default leaves room for ten more.
        let origins = inventory.cluster.origins + 10;
        let two_segments_mib = 2 * (wal_segment_bytes >> 20);

        let mut settings = self.0.clone();
        let mut set = |name: &str, value: &dyn ToString| settings.insert(name.to_owned(), value.to_string());
        for (name, value) in FIXED_SETTINGS {
            set(name, &value);
        }
        set("max_connections", &MAX_CONNECTIONS);
        set("max_locks_per_transaction", &locks.max(recorded("max_locks_per_transaction")));
        set("max_prepared_transactions", &recorded("max_prepared_transactions"));
        set("max_replication_slots", &origins);
        if versions::SEPARATE_ORIGIN_LIMIT.contains(major) {
            set("max_active_replication_origins", &origins);
        }
        set("min_wal_size", &format!("{two_segments_mib}MB"));
        set("max_wal_size", &format!("{}MB", two_segments_mib.max(256)));

        let text: String =
            settings.iter().map(|(name, value)| format!("{name} = {}\n", quote_conf_value(value))).collect();
        let layout = PostgresLayout::new(pgdata);
        layout.write_volatile(&pgdata.join("postgresql.conf"), text.as_bytes())?;
        layout.write_volatile(&pgdata.join("pg_ident.conf"), b"")?;
        // Only this user can reach the socket.
        layout.write_volatile(&pgdata.join("pg_hba.conf"), b"local all all trust\n")
    }
}
