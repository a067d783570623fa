//! Converts a copy of the running server's schema, with the code of a real conversion.
//!
//! The copy is made as `pg_upgrade` makes one, but within the old version. It therefore has the installed versions of
//! all extensions, and runs none of their scripts. It has neither rows, tablespaces nor the passwords of roles.

use std::path::Path;
use std::time::Duration;

use hasup_postgres::config::settings::{SUPERUSER, quote_conninfo_value};
use hasup_postgres::{ControlData, Postgres, PostgresPrograms};
use tokio::time::Instant;

use super::survey::Survey;
use crate::attempt::{Attempt, Cancellation};
use crate::files::Access;
use crate::inventory::{Endpoint, texts};
use crate::owner_code::OwnerCode;
use crate::processes::Sandbox;
use crate::settings::ServerSettings;
use crate::source::Source;
use crate::{UpgradeError, install, pg_upgrade, standby};

/// The option that limits how long `pg_dump` waits for a table, while its other locks delay DDL statements.
const LOCK_TIMEOUT_OPTION: &str = "--lock-wait-timeout=30s";
const EXPORT_SNAPSHOT_SQL: &str = "begin isolation level repeatable read; select pg_export_snapshot()";
/// The number of attempts at a dump. It fails if a table is dropped meanwhile, or if it conflicts with WAL replay.
const DUMP_ATTEMPTS: u32 = 3;

/// The result of a successful rehearsal.
#[derive(Debug)]
pub(super) struct Rehearsal {
    /// The time for converting a primary and then a standby.
    pub(super) duration: Duration,
    /// The reports of the checks of `pg_upgrade` that only warn.
    pub(super) warnings: Vec<String>,
}

/// Rehearses the upgrade from the `old` programs and settings to the `new`.
pub(super) async fn run(
    postgres: &Postgres,
    attempt: &Attempt,
    survey: &Survey,
    control: &ControlData,
    old: (PostgresPrograms, ServerSettings),
    new: (PostgresPrograms, ServerSettings),
    owner_code: OwnerCode,
) -> Result<Rehearsal, UpgradeError> {
    let (programs, settings) = old.clone();
    let copy = attempt.dir.join("copy");
    let sandbox = Sandbox::new(attempt, programs.major)?;
    pg_upgrade::initdb(&sandbox, &programs, &copy, &survey.inventory.cluster, control, Access::Owner).await?;
    settings.write(&copy, programs.major, &survey.inventory, control.wal_segment_bytes)?;

    // The dumps need the mode for binary upgrades.
    sandbox.start(&programs, &copy, "-b").await?;
    copy_schema(&sandbox, &programs, &Endpoint::of(postgres), survey, owner_code, &attempt.dir.join("dump")).await?;
    let primary = attempt.nested("primary", &copy)?;
    let source = Source::prepare_attempt(primary.clone(), &sandbox.endpoint(), old, new, owner_code).await?;
    sandbox.stop(&programs, &copy).await?;

    let started = Instant::now();
    let (_, warnings) = source.convert_attempt().await?;

    let copy_control = ControlData::read(&programs, &primary.layout).await?;
    let unpack = move |attempt: &Attempt, cancellation: &Cancellation| {
        let fingerprint = install::fingerprint(&attempt.layout)?;
        standby::unpack(attempt, &primary.bundle(), programs.major, &copy_control, fingerprint, cancellation)
    };
    attempt.nested("standby", &copy)?.run_blocking(unpack).await?;
    Ok(Rehearsal { duration: started.elapsed(), warnings })
}

/// Copies the roles and the schemas of the `live` server to the sandbox's, through the file `dump`.
async fn copy_schema(
    sandbox: &Sandbox,
    programs: &PostgresPrograms,
    live: &Endpoint,
    survey: &Survey,
    owner_code: OwnerCode,
    dump: &Path,
) -> Result<(), UpgradeError> {
    let copy = sandbox.endpoint();
    let from_live = |name| {
        let program = sandbox.program(programs, name).connect_to(live, SUPERUSER);
        program.args(["--binary-upgrade", "--quote-all-identifiers", "--no-sync"]).option("--file", dump)
    };
    let install_user = &survey.inventory.cluster.install_user;
    let to_copy = |name| sandbox.program(programs, name).connect_to(&copy, install_user);

    // The dump creates all roles except the current one, which must therefore be the one that `initdb` has created.
    from_live("pg_dumpall").args(["--roles-only", "--no-role-passwords"]).option("--role", install_user).run().await?;
    let psql = to_copy("psql").args(["--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=on", "--dbname=template1"]);
    psql.option("--file", dump).run().await?;

    for name in &survey.databases {
        // A bare name could be taken for a connection string.
        let database = format!("--dbname=dbname={}", quote_conninfo_value(name));
        let options = ["--schema-only", "--create", "--no-tablespaces", "--format=custom", LOCK_TIMEOUT_OPTION];
        for attempts_left in (0..DUMP_ATTEMPTS).rev() {
            // The dump must have the very schema that was searched for code.
            let mut session = live.connect(name).await?;
            let snapshot = texts(&mut session, "export a snapshot", EXPORT_SNAPSHOT_SQL).await?.concat();
            owner_code.admit(&mut session, name).await?;

            match from_live("pg_dump").args(options).option("--snapshot", snapshot).arg(&database).run().await {
                Ok(_) => break,
                Err(error) if attempts_left == 0 => return Err(error),
                Err(_) => {}
            }
        }

        // The databases that `initdb` has created are replaced, each from a session in the other.
        let options: &[_] = match name.as_str() {
            "template1" => &["--clean", "--dbname=postgres"],
            "postgres" => &["--clean", "--dbname=template1"],
            _ => &["--dbname=template1"],
        };
        let restore = to_copy("pg_restore").args(["--create", "--no-tablespaces", "--exit-on-error"]);
        restore.args(options).arg(dump).run().await?;
    }
    Ok(())
}
