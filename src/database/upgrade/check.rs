//! Finds what stands in the way of an upgrade on this node, while its server runs.
//!
//! `pg_upgrade` stops at its first finding, and knows nothing of the node's configuration. So the check first collects
//! all that the running server and an empty server of the new version can tell, and then rehearses the conversion.
//!
//! ```text
//! survey.rs     what the running server's databases use
//! probe.rs      whether the new version accepts that
//! storage.rs    hard links, free space, and the files whose size lengthens a conversion
//! rehearsal.rs  the conversion of a copy without rows
//! ```

mod probe;
mod rehearsal;
mod storage;
mod survey;

use std::time::Duration;

use hasup_postgres::{PgError, Postgres, PostgresPrograms, versions};

use self::survey::Survey;
use crate::UpgradeError;
use crate::attempt::{Attempt, Cancellation, lock};
use crate::owner_code::OwnerCode;
use crate::settings::ServerSettings;
use crate::source::require_newer;

/// The programs of the old version that `pg_upgrade` and the rehearsal run.
const OLD_PROGRAMS: [&str; 9] =
    ["initdb", "pg_controldata", "pg_ctl", "pg_dump", "pg_dumpall", "pg_resetwal", "pg_restore", "postgres", "psql"];
/// The programs that the new version needs in addition.
const NEW_PROGRAMS: [&str; 2] = ["pg_upgrade", "vacuumdb"];
/// The time that `pg_upgrade` takes to dump and restore the statistics of one column, which the rehearsal's copy lacks.
const TIME_PER_COLUMN_STATISTIC: Duration = Duration::from_micros(400);

/// The result of [`check`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckReport {
    /// What prevents the upgrade, each with what to do.
    pub obstacles: Vec<String>,
    /// What the upgrade loses or changes.
    pub warnings: Vec<String>,
    /// The expected time for converting the primary and then a standby. It is zero if the rehearsal did not succeed.
    pub conversion_time: Duration,
}

impl CheckReport {
    /// Returns the value of a successful step. Adds an error that the database or the programs have caused to the
    /// obstacles, after `context`, and passes any other on.
    fn absorb<T>(&mut self, context: &str, result: Result<T, UpgradeError>) -> Result<Option<T>, UpgradeError> {
        match result {
            Ok(value) => return Ok(Some(value)),
            Err(UpgradeError::Unsupported(obstacle)) => self.obstacles.push(obstacle),
            Err(error @ UpgradeError::Program { .. }) => self.obstacles.push(format!("{context}: {error}")),
            Err(error) => return Err(error),
        }
        Ok(None)
    }
}

/// Checks whether this node's database can be upgraded to the programs `new`, and rehearses that on a copy of its
/// schema. The server must be running, as a primary or a hot standby. Nothing is left behind.
///
/// # Errors
/// The check itself cannot be carried out, for example because the server does not respond.
pub async fn check(
    postgres: &Postgres,
    new: &PostgresPrograms,
    id: u64,
    owner_code: OwnerCode,
) -> Result<CheckReport, UpgradeError> {
    let old = postgres.programs().clone();
    let mut report = CheckReport::default();
    if report.absorb("", require_newer(&old, new))?.is_none() {
        return Ok(report);
    }

    // The removal of a cancelled check may still be under way when the next one starts with the same id.
    let attempt = Attempt::new(postgres.layout(), format!("check-{id}-{}", uuid::Uuid::new_v4().simple()));
    let mut removal = RemoveOnDrop(Some(attempt.clone()));
    attempt.create().await?;
    let checked = run_checks(postgres, &attempt, &old, new, owner_code, &mut report).await;

    let removed = attempt.run_blocking(|attempt: &Attempt, _: &Cancellation| remove(attempt)).await;
    removal.0 = None;
    checked.and(removed).map(|()| report)
}

async fn run_checks(
    postgres: &Postgres,
    attempt: &Attempt,
    old: &PostgresPrograms,
    new: &PostgresPrograms,
    owner_code: OwnerCode,
    report: &mut CheckReport,
) -> Result<(), UpgradeError> {
    let missing =
        [missing_programs(old, &OLD_PROGRAMS)?, missing_programs(new, &[&OLD_PROGRAMS[..], &NEW_PROGRAMS].concat())?];
    let has_programs = missing.iter().all(Option::is_none);
    report.obstacles.extend(missing.into_iter().flatten());

    let survey = Survey::take(postgres, report).await?;
    let control = postgres.control_data().await?;
    let storage = storage::inspect(attempt, &survey, &control, (old.major, new.major), report).await?;
    if !has_programs || !storage.has_space {
        return Ok(());
    }

    let probed = probe::run(postgres, attempt, new, &survey, report).await;
    let context = format!("PostgreSQL {} cannot run on this node", new.major);
    let Some(refused_settings) = report.absorb(&context, probed)? else { return Ok(()) };
    if survey.inventory.cluster.install_user_obstacle().is_some() {
        return Ok(());
    }

    // A refused setting is reported already, and would hide what `pg_upgrade` finds.
    let old_settings = ServerSettings::carried_from(postgres);
    let new_settings = refused_settings.iter().fold(old_settings.clone(), |settings, name| settings.without(name));
    let rehearsed = rehearsal::run(
        postgres,
        attempt,
        &survey,
        &control,
        (old.clone(), old_settings),
        (new.clone(), new_settings),
        owner_code,
    );
    let Some(rehearsal) = report.absorb("the rehearsal on a copy of the schema did not succeed", rehearsed.await)?
    else {
        return Ok(());
    };

    report.warnings.extend(rehearsal.warnings.iter().map(|warning| format!("pg_upgrade warns about {warning}")));
    report.conversion_time = rehearsal.duration + storage.extra_time;
    if versions::STATISTICS_TRANSFER.contains(new.major) {
        report.conversion_time += TIME_PER_COLUMN_STATISTIC.saturating_mul(survey.column_statistics);
    }
    Ok(())
}

/// Returns an obstacle if `programs` lacks any of `names`.
fn missing_programs(programs: &PostgresPrograms, names: &[&str]) -> Result<Option<String>, PgError> {
    let mut missing = Vec::new();
    for name in names {
        if !hasup_postgres::layout::exists(&programs.path(name))? {
            missing.push(*name);
        }
    }

    let major = programs.major;
    Ok((!missing.is_empty()).then(|| {
        format!(
            "{} lacks {}. Install all programs of PostgreSQL {major} (on Debian: `postgresql-{major}` and \
             `postgresql-client-{major}`)",
            programs.bin_dir.display(),
            missing.join(", ")
        )
    }))
}

/// Removes the files of a check, and the staging directory unless another attempt uses it.
fn remove(attempt: &Attempt) -> Result<(), UpgradeError> {
    attempt.remove()?;
    let staging = attempt.layout.upgrade_staging_dir();
    if staging.contents()?.is_empty() {
        staging.remove()?;
    }
    Ok(())
}

/// Removes the files of a cancelled check in the background.
struct RemoveOnDrop(Option<Attempt>);

impl Drop for RemoveOnDrop {
    fn drop(&mut self) {
        let Some((attempt, runtime)) = self.0.take().zip(tokio::runtime::Handle::try_current().ok()) else { return };
        runtime.spawn_blocking(move || {
            let removed = lock(&attempt.layout).map_err(UpgradeError::from).and_then(|_lock| remove(&attempt));
            if let Err(error) = removed {
                tracing::warn!(error = error.with_causes(), "could not remove the files of a cancelled upgrade check");
            }
        });
    }
}
