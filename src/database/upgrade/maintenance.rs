//! The work on the new primary after an upgrade: planner statistics, and the versions of extensions.

use std::time::Duration;

use hasup_postgres::config::settings::SUPERUSER;
use hasup_postgres::{PgSession, Postgres, versions};

use crate::inventory::{Cluster, Endpoint, texts};
use crate::processes::Program;
use crate::{UpgradeError, pg_upgrade};

/// Timeout for analyzing one partitioned table with its partitions.
const ANALYZE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Query for the partitioned tables without statistics. Autovacuum skips them, and so does `vacuumdb` before version 19.
const UNANALYZED_PARENTS_QUERY: &str = "\
select oid::regclass from pg_class
where relkind = 'p' and not relispartition and relpersistence <> 't'
  and not exists (select from pg_statistic where starelid = pg_class.oid)";

/// Query for all tables that can have statistics. Analyzing a partitioned table includes its partitions.
const ALL_TABLES_QUERY: &str = "select oid::regclass from pg_class where relkind in ('r', 'm', 'p') and not relispartition and relpersistence <> 't'";

const OUTDATED_EXTENSIONS_QUERY: &str =
    "select name from pg_available_extensions where installed_version <> default_version order by name";

/// Analyzes all databases of the primary, first coarsely and then in full. From PostgreSQL 18 on, the upgrade keeps
/// most statistics, so only the missing ones are built coarsely. Returns the tables that cannot be analyzed, each with its
/// error.
///
/// # Errors
/// The server does not respond.
pub async fn rebuild_statistics(postgres: &Postgres) -> Result<Vec<String>, UpgradeError> {
    let server = Endpoint::of(postgres);
    let mut failures = Vec::new();
    let cluster = Cluster::read(&server).await?;
    let vacuumdb = |mode: &[&'static str]| {
        Program::new(postgres.programs(), "vacuumdb", server.major)
            .connect_to(&server, SUPERUSER)
            .args(["--all", "--quiet"].iter().chain(mode).copied())
            // Clients are being served again, and need the other cores.
            .option("--jobs", pg_upgrade::jobs().div_ceil(2).to_string())
    };
    let is_complete = if versions::STATISTICS_TRANSFER.contains(server.major) {
        // The second pass restores the row counts by which autovacuum decides, which `pg_upgrade` does not keep.
        vacuumdb(&["--analyze-in-stages", "--missing-stats-only"]).run().await.is_ok()
            && vacuumdb(&["--analyze-only"]).run().await.is_ok()
    } else {
        vacuumdb(&["--analyze-in-stages"]).run().await.is_ok()
    };

    // `vacuumdb` stops at the first error, and leaves the other tables with coarse statistics or none.
    let query = if is_complete { UNANALYZED_PARENTS_QUERY } else { ALL_TABLES_QUERY };
    let what = "analyze a table";
    for database in cluster.convertible_databases() {
        let mut session =
            PgSession::open(&server.layout, server.port, server.major, &database.name, ANALYZE_TIMEOUT).await?;
        session.query(what, "set synchronous_commit = local", ANALYZE_TIMEOUT).await?;

        for table in texts(&mut session, what, query).await? {
            if let Err(error) = session.query(what, &format!("analyze {table}"), ANALYZE_TIMEOUT).await {
                // The error is the table's only if the session still works.
                session.query(what, "select", ANALYZE_TIMEOUT).await?;
                failures.push(format!("{table} in {}: {}", database.name, UpgradeError::from(error).with_causes()));
            }
        }
    }
    Ok(failures)
}

/// Returns the extensions for which `ALTER EXTENSION … UPDATE` has another version, each as "name in database".
///
/// # Errors
/// The server does not respond, or refuses a connection to a database.
pub async fn outdated_extensions(postgres: &Postgres) -> Result<Vec<String>, UpgradeError> {
    let server = Endpoint::of(postgres);
    let mut outdated = Vec::new();
    for database in Cluster::read(&server).await?.convertible_databases() {
        let mut session = server.connect(&database.name).await?;
        let names = texts(&mut session, "list its extensions", OUTDATED_EXTENSIONS_QUERY).await?;
        outdated.extend(names.iter().map(|name| format!("{name} in {}", database.name)));
    }
    Ok(outdated)
}
