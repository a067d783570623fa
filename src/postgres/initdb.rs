//! Makes a fresh PostgreSQL cluster: checksums, UTF-8, `C.UTF-8`, ready to start as a standby.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::time::Duration;

use super::layout::{Layout, put_standby_signal, sync_dir};
use super::required_settings::wished_args;
use super::settings::{LEAST, SUPERUSER};
use super::{PgError, Programs, file_error};
use crate::sys::exec::{Exclusive, Tool};

/// How large the files of the log are, in MB. Each promotion writes a whole one before anybody is served, and at the usual 16 MB that was a
/// third of its time. Still smaller ones would gain little and make many for an archive.
const SEGMENT_SIZE: &str = "--wal-segsize=4";
/// `initdb` counts these in files; this is what PostgreSQL has where nothing is chosen. By these lines, a backup is known as one of a database that
/// hasup has made.
pub(super) const LOG_SIZES: &str =
    "\n# As with log files of the usual size.\nmax_wal_size = 1GB\nmin_wal_size = 80MB\n";

/// Runs `initdb` beside and puts the result in place, so that a kill in between leaves nothing half-made. Refuses where
/// `pgdata` holds anything. Of `settings`, what the data themselves record counts from the first start on.
pub async fn initdb(
    programs: &Programs,
    layout: &Layout,
    settings: &BTreeMap<String, String>,
    limit: Duration,
) -> Result<(), PgError> {
    layout.prepare()?;
    if fs::read_dir(&layout.pgdata).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(PgError::Refused(format!(
            "{} is not empty. Nothing was changed. Empty it, or adopt the database in it",
            layout.pgdata.display()
        )));
    }
    let lock = Exclusive::acquire(&layout.config_dir().join("copy.lock"), "initdb", limit).await?;
    let holder = layout.new_holder();
    holder.remove()?;
    holder.make(layout)?;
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
        SEGMENT_SIZE,
        "--auth-local=peer",
        "--auth-host=reject",
        "--no-instructions",
    ];
    args.extend(fixed.map(OsString::from));
    let mut tool = Tool::new(programs.path("initdb"), args, limit);
    tool.run_as = layout.owner;
    tool.run_with(Some(&lock), |_| {}).await?;
    let conf = beside.join("postgresql.conf");
    // PostgreSQL refuses archive recovery with fewer WAL senders than the primary had, and a base backup has only this file.
    let mut added = format!("{LOG_SIZES}\n# For a restore without hasup. hasup itself sets these on its own.\n");
    added.extend(LEAST.map(|(name, least)| format!("{name} = {least}\n")));
    let append = |mut file: fs::File| file.write_all(added.as_bytes()).and_then(|()| file.sync_all());
    OpenOptions::new().append(true).open(&conf).and_then(append).map_err(file_error("write", &conf))?;
    let wished = wished_args(settings);
    if !wished.is_empty() {
        // The one start out of recovery that the data ever see: lower settings than initdb's would be refused later.
        let args = ["--single".into(), "-D".into(), beside.clone().into_os_string()].into_iter();
        let mut tool = Tool::new(programs.path("postgres"), args.chain(wished).chain(["postgres".into()]), limit);
        tool.run_as = layout.owner;
        tool.run().await?;
    }
    put_standby_signal(layout, &beside)?;
    // An empty folder in the way is what rename replaces.
    let place = layout.place();
    fs::rename(&beside, &place).map_err(file_error("put in place", &place))?;
    place.parent().map_or(Ok(()), sync_dir)?;
    holder.remove()
}
