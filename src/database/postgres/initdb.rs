//! Creates a new PostgreSQL database cluster with checksums, UTF-8 and `C.UTF-8`, ready to start as a standby.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::time::Duration;

use hasup_base::sys::exec::{ExternalCommand, OperationLock};

use super::config::required_settings::required_setting_args;
use super::config::settings::{MIN_REPLICATION_LIMITS, SUPERUSER};
use super::layout::{PostgresLayout, exists, list_dir, put_standby_signal, sync_dir};
use super::{PgError, PostgresPrograms, file_error};

/// The `initdb` option for 4 MB WAL segments. Each promotion writes a whole segment before clients are served, which
/// takes a third of its time at the default 16 MB. Smaller segments would gain little and put many files into an
/// archive.
const WAL_SEGMENT_SIZE_ARG: &str = "--wal-segsize=4";
/// Lines for `postgresql.conf` that restore PostgreSQL's default `max_wal_size` and `min_wal_size`, which `initdb`
/// scales with the segment size. They also identify a backup of a database that hasup created, so the text must not
/// change.
pub(crate) const WAL_SIZE_SETTINGS: &str =
    "\n# As with log files of the usual size.\nmax_wal_size = 1GB\nmin_wal_size = 80MB\n";

/// Runs `initdb` in a staging directory and renames the result into place, so that a kill leaves nothing half-created.
/// Fails if `pgdata` is not empty. Those of `settings` that the control file records apply from the first start.
pub async fn initdb(
    programs: &PostgresPrograms,
    layout: &PostgresLayout,
    settings: &BTreeMap<String, String>,
    limit: Duration,
) -> Result<(), PgError> {
    layout.prepare()?;
    if exists(&layout.pgdata)? && !list_dir(&layout.pgdata)?.is_empty() {
        return Err(PgError::Refused(format!(
            "{} is not empty. Nothing was changed. Empty it, or adopt the database in it",
            layout.pgdata.display()
        )));
    }
    let lock = OperationLock::acquire(&layout.config_dir().join("copy.lock"), "initdb", limit).await?;
    let holder = layout.new_data_staging_dir();
    holder.remove()?;
    holder.create(layout)?;
    let beside = holder.data();
    layout.make_dir(&beside)?;
    let mut args: Vec<OsString> = vec!["-D".into(), beside.clone().into_os_string()];
    let fixed = [
        "-U",
        SUPERUSER,
        "-E",
        "UTF8",
        "--locale=C.UTF-8",
        "-k",
        WAL_SEGMENT_SIZE_ARG,
        "--auth-local=peer",
        "--auth-host=reject",
        "--no-instructions",
    ];
    args.extend(fixed.map(OsString::from));
    let mut tool = ExternalCommand::new(programs.path("initdb"), args, limit);
    tool.run_as = layout.owner;
    tool.run_with(Some(&lock), |_| {}).await?;
    let conf = beside.join("postgresql.conf");
    // PostgreSQL refuses archive recovery with fewer WAL senders than the primary had, and a base backup has only this
    // file.
    let mut added =
        format!("{WAL_SIZE_SETTINGS}\n# For a restore without hasup. hasup itself sets these on its own.\n");
    added.extend(MIN_REPLICATION_LIMITS.map(|(name, least)| format!("{name} = {least}\n")));
    added.push_str(super::config::sizing::NEW_DATABASE_LINES);
    added.push_str("\n# The random marker lets hasup recognize lines that a failed login forges through its names.\n");
    added.push_str(&format!("log_line_prefix = '{}'\n", super::server_log::LinePrefix::generate().0));
    let append = |mut file: fs::File| file.write_all(added.as_bytes()).and_then(|()| file.sync_all());
    OpenOptions::new().append(true).open(&conf).and_then(append).map_err(file_error("write", &conf))?;
    let wished = required_setting_args(settings);
    if !wished.is_empty() {
        // This is the only start outside recovery. Later, values lower than those of `initdb` would be refused.
        let args = ["--single".into(), "-D".into(), beside.clone().into_os_string()].into_iter();
        let mut tool =
            ExternalCommand::new(programs.path("postgres"), args.chain(wished).chain(["postgres".into()]), limit);
        tool.run_as = layout.owner;
        tool.run().await?;
    }
    put_standby_signal(layout, &beside)?;
    // `rename` replaces an empty directory at the target.
    let place = layout.resolved_pgdata();
    fs::rename(&beside, &place).map_err(file_error("install", &place))?;
    place.parent().map_or(Ok(()), sync_dir)?;
    holder.remove()
}
