//! Asks an empty server of the new version whether it accepts this node's settings, access rules, extensions and
//! collations.

use std::fs;
use std::path::Path;

use hasup_postgres::config::access::effective_part;
use hasup_postgres::config::settings::SUPERUSER;
use hasup_postgres::config::validate::{data_dir_settings, effective_startup_settings};
use hasup_postgres::packages::install_hint;
use hasup_postgres::{PgError, PgSession, Postgres, PostgresLayout, PostgresPrograms, file_error, versions};

use super::CheckReport;
use super::survey::{Collation, Survey, list};
use crate::UpgradeError;
use crate::attempt::Attempt;
use crate::inventory::{QUERY_TIMEOUT, texts};
use crate::processes::Sandbox;
use crate::settings::{ServerSettings, adopted_settings};

const PROBE_WAL_SEGMENT_MIB: u64 = 1;
/// The default of `max_active_replication_origins`.
const DEFAULT_ORIGIN_LIMIT: u64 = 10;

/// Query for the lines of the access rules and user name maps that the server refuses. The probe itself has no TLS.
const REFUSED_RULES_QUERY: &str = "\
select format('line %s of hba.conf: %s', line_number, error) from pg_hba_file_rules where error !~ 'SSL is disabled'
union all select format('line %s of ident.conf: %s', line_number, error) from pg_ident_file_mappings where error is not null";

/// Adds all that the programs `new` refuse or lack to `report`. Returns the names of the refused settings.
pub(super) async fn run(
    postgres: &Postgres,
    attempt: &Attempt,
    new: &PostgresPrograms,
    survey: &Survey,
    report: &mut CheckReport,
) -> Result<Vec<String>, UpgradeError> {
    let sandbox = Sandbox::new(attempt, new.major)?;
    let pgdata = attempt.dir.join("probe");
    let initdb = sandbox
        .program(new, "initdb")
        .args(["--no-sync", "--no-instructions", "--auth=reject", "--encoding=UTF8", "--locale=C"])
        .option("--wal-segsize", PROBE_WAL_SEGMENT_MIB.to_string())
        .option("--username", SUPERUSER)
        .option("--pgdata", &pgdata);
    initdb.run().await?;

    let refused = check_configuration(postgres, &pgdata, new, survey, report).await?;
    let settings = refused.iter().fold(ServerSettings::carried_from(postgres), |settings, name| settings.without(name));
    settings.write(&pgdata, new.major, &survey.inventory, PROBE_WAL_SEGMENT_MIB << 20)?;
    sandbox.start(new, &pgdata, "").await?;

    let mut session = sandbox.endpoint().connect_to_any().await?;
    check_extensions(&mut session, new.major, survey, report).await?;
    check_stored_settings(&mut session, new.major, survey, report).await?;
    check_collations(&mut session, new.major, survey, report).await?;
    check_access_rules(&mut session, new.major, postgres.layout(), &pgdata, report).await?;
    Ok(refused)
}

/// Checks the configuration files, and the libraries and locales that the databases need. Returns the names of the
/// refused settings.
async fn check_configuration(
    postgres: &Postgres,
    probe: &Path,
    new: &PostgresPrograms,
    survey: &Survey,
    report: &mut CheckReport,
) -> Result<Vec<String>, PgError> {
    let layout = postgres.layout();
    let mut requirements = survey.requirements.clone();
    requirements.settings = data_dir_settings(layout);
    requirements.settings.extend(adopted_settings(layout)?);

    // With the probe's control file, the validation needs no `initdb` of its own.
    let probe_layout = PostgresLayout { pgdata: probe.to_owned(), ..layout.clone() };
    let mut refused = Vec::new();
    for unmet in requirements.unmet_before_base_backup(new, &probe_layout, postgres.settings()).await? {
        let major = new.major;
        if unmet.prevents_start {
            report.obstacles.push(format!(
                "PostgreSQL {major} refuses a setting of this node, which must be changed or removed first. {}",
                unmet.message
            ));
            refused.push(unmet.name);
        } else {
            report.obstacles.push(format!("with PostgreSQL {major}, {}", unmet.message));
        }
    }

    let origins = survey.inventory.cluster.origins;
    let settings = effective_startup_settings(layout, postgres.settings(), None);
    let limit = settings.get("max_active_replication_origins").and_then(|limit| limit.parse().ok());
    if versions::SEPARATE_ORIGIN_LIMIT.contains(new.major) && origins > limit.unwrap_or(DEFAULT_ORIGIN_LIMIT) {
        let message = format!(
            "the database has {origins} replication origins, but PostgreSQL {} allows only {DEFAULT_ORIGIN_LIMIT} \
             unless max_active_replication_origins is raised",
            new.major
        );
        // The old version does not know that setting, and origins that are carried over must fit at the first start.
        if versions::SUBSCRIPTION_STATE_TRANSFER.contains(postgres.programs().major) {
            report.obstacles.push(format!("{message}. Drop subscriptions until they fit, and create them again later"));
        } else {
            report.warnings.push(format!("{message}. Raise it after the upgrade, before you enable the subscriptions"));
        }
    }
    Ok(refused)
}

async fn check_extensions(
    session: &mut PgSession,
    major: u32,
    survey: &Survey,
    report: &mut CheckReport,
) -> Result<(), PgError> {
    let available = texts(session, "list its extensions", "select name from pg_available_extensions").await?;
    for (name, databases) in survey.extensions.iter().filter(|(name, _)| !available.contains(name)) {
        report.obstacles.push(format!(
            "PostgreSQL {major} lacks the extension {name}, which is installed in {}. {}, or drop the extension",
            list(databases),
            install_hint(name, major)
        ));
    }
    Ok(())
}

/// Tries each setting of a role or a database with the statement that `pg_upgrade` would run.
async fn check_stored_settings(
    session: &mut PgSession,
    major: u32,
    survey: &Survey,
    report: &mut CheckReport,
) -> Result<(), PgError> {
    for setting in &survey.stored_settings {
        let name = &setting.name;
        let sql =
            format!("alter database template0 set {} to {}", quote_identifier(name), quote_literal(&setting.value));
        if let Err(why) = try_query(session, &sql).await? {
            report.obstacles.push(format!(
                "PostgreSQL {major} refuses the stored setting {name}: {why}. Remove it with `{} RESET {name}`",
                setting.command
            ));
        }
    }
    Ok(())
}

/// Compares the version of each collation under the old and the new programs, which may use other libraries.
async fn check_collations(
    session: &mut PgSession,
    major: u32,
    survey: &Survey,
    report: &mut CheckReport,
) -> Result<(), PgError> {
    for (Collation { provider, locale, version }, databases) in &survey.collations {
        let literal = quote_literal(locale);
        let (library, create) = if *provider == 'i' {
            ("ICU", format!("create collation public.probe (provider = icu, locale = {literal})"))
        } else {
            // `CREATE COLLATION` would refuse a locale whose encoding is not the probe's.
            let set_locale = format!("update pg_collation set collcollate = {literal} where collname = 'probe'");
            ("the C library", format!("create collation public.probe from \"C\"; {set_locale}"))
        };
        let sql = format!(
            "drop collation if exists public.probe; {create};
             select pg_collation_actual_version('public.probe'::regcollation)"
        );

        let subject = format!("the locale {locale} of {library}, which is used in {}", list(databases));
        match try_query(session, &sql).await? {
            Ok(new_version) if new_version == *version => {}
            Ok(new_version) => report.obstacles.push(format!(
                "{subject}, has version {} now, but {} with PostgreSQL {major}, so indexes on text could return wrong \
                 results. Install builds of both versions that use the same library, as from postgresql.org's \
                 repository. If that changes the current version's library, reindex as `hasup check` then advises",
                version.as_deref().unwrap_or("none"),
                new_version.as_deref().unwrap_or("none")
            )),
            Err(why) => report.obstacles.push(format!(
                "{subject}, is not available with PostgreSQL {major}: {why}. Install a build that supports it"
            )),
        }
    }
    Ok(())
}

/// Lets the probe parse the node's access rules. It never loads them, as nothing reloads its configuration.
async fn check_access_rules(
    session: &mut PgSession,
    major: u32,
    layout: &PostgresLayout,
    probe: &Path,
    report: &mut CheckReport,
) -> Result<(), PgError> {
    for (own, name) in [(layout.hba_file(), "pg_hba.conf"), (layout.ident_file(), "pg_ident.conf")] {
        let bytes = fs::read(&own).map_err(file_error("read", &own))?;
        layout.write_volatile(&probe.join(name), effective_part(&String::from_utf8_lossy(&bytes)).as_bytes())?;
    }

    for refusal in texts(session, "check the access rules", REFUSED_RULES_QUERY).await? {
        report.obstacles.push(format!(
            "PostgreSQL {major} refuses an access rule, in {refusal}. That file is generated in {}; change the rule \
             with `hasup postgres access`, or in the data directory of an adopted database",
            layout.config_dir().display()
        ));
    }
    Ok(())
}

/// Runs statements that the server may refuse. Returns their last value, or the server's message.
async fn try_query(session: &mut PgSession, sql: &str) -> Result<Result<Option<String>, String>, PgError> {
    match session.query("try what the database uses", sql, QUERY_TIMEOUT).await {
        Ok(rows) => Ok(Ok(rows.into_iter().flatten().last().flatten())),
        Err(PgError::Query { what, source }) => match source.as_db_error() {
            Some(refusal) => Ok(Err(refusal.message().to_owned())),
            None => Err(PgError::Query { what, source }),
        },
        Err(error) => Err(error),
    }
}

fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a string for hasup's sessions, in which `standard_conforming_strings` is on.
fn quote_literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
