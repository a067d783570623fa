//! hasup's own API under `/v1`: one handler for each operation, grouped by topic. A handler's doc comment and
//! `#[utoipa::path]` attribute are its entry in the OpenAPI description.

mod backup;
mod credentials;
mod declared;
mod failover;
mod history;
mod kv;
mod major_upgrade;
mod nodes;
mod notify;
mod pool;
mod recovery;
mod roles;
mod settings;
mod site;
mod status;
#[cfg(test)]
mod tests;
mod updates;

use std::time::Duration;

use super::route_table::RouteTable;

/// The maximum wait time that a client may request for a key watch or for file replication.
const MAX_WAIT: Duration = Duration::from_secs(600);

pub(super) fn register(table: &mut RouteTable) {
    backup::register(table);
    credentials::register(table);
    declared::register(table);
    failover::register(table);
    history::register(table);
    kv::register(table);
    major_upgrade::register(table);
    nodes::register(table);
    notify::register(table);
    pool::register(table);
    recovery::register(table);
    roles::register(table);
    settings::register(table);
    site::register(table);
    status::register(table);
    updates::register(table);
}
