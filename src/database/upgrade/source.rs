//! The conversion on the primary, which runs `pg_upgrade` and writes the bundle for the standbys.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use hasup_postgres::config::settings::REWIND_ROLE;
use hasup_postgres::layout::exists;
use hasup_postgres::node_local_files::is_node_local;
use hasup_postgres::{ControlData, ControlState, PgError, Postgres, PostgresLayout, PostgresPrograms, file_error};

use crate::attempt::{Attempt, Cancellation};
use crate::bundle::{Entry, Header, Writer};
use crate::files::{self, Access, Found};
use crate::inventory::{Endpoint, Inventory};
use crate::owner_code::{self, OwnerCode};
use crate::processes::{Program, Sandbox};
use crate::relation_file::{Fork, RelationFile, logged_size};
use crate::settings::ServerSettings;
use crate::shadow::{self, SharedFiles};
use crate::{UpgradeError, install, pg_upgrade};

/// The directory of `template0` from PostgreSQL 15 on. `pg_upgrade` creates every other database from it.
const TEMPLATE_DIR: &str = "base/4";

/// A prepared conversion of the primary's database. Its files remain until [`clean_up`](crate::clean_up).
#[derive(Debug)]
pub struct Source {
    attempt: Attempt,
    old: PostgresPrograms,
    new: PostgresPrograms,
    inventory: Inventory,
    old_settings: ServerSettings,
    system_identifier: u64,
    owner_code: OwnerCode,
}

/// The identity of a converted database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Converted {
    pub system_identifier: u64,
    /// The next transaction ID, with its epoch.
    pub next_transaction: u64,
}

impl Source {
    /// Does all that can be done while the primary serves: lists its relations, and runs `initdb`. Relations that are
    /// created or rewritten after this are copied instead of linked, so call it shortly before the stop.
    ///
    /// # Errors
    /// The server does not respond, it has a database that cannot be converted, or `initdb` fails.
    pub async fn prepare(
        postgres: &Postgres,
        new: &PostgresPrograms,
        id: u64,
        owner_code: OwnerCode,
    ) -> Result<Self, UpgradeError> {
        let attempt = Attempt::new(postgres.layout(), id);
        attempt.create().await?;

        let old = postgres.programs().clone();
        let settings = ServerSettings::carried_from(postgres);
        Self::prepare_attempt(
            attempt,
            &Endpoint::of(postgres),
            (old, settings.clone()),
            (new.clone(), settings),
            owner_code,
        )
        .await
    }

    /// Prepares the conversion of the database that `server` runs, from the `old` programs and settings to the `new`.
    pub(crate) async fn prepare_attempt(
        attempt: Attempt,
        server: &Endpoint,
        (old, old_settings): (PostgresPrograms, ServerSettings),
        (new, new_settings): (PostgresPrograms, ServerSettings),
        owner_code: OwnerCode,
    ) -> Result<Self, UpgradeError> {
        require_newer(&old, &new)?;
        let control = ControlData::read(&old, &attempt.layout).await?;
        let inventory = Inventory::read(server).await?;

        let sandbox = Sandbox::new(&attempt, old.major)?;
        let access = Access::of(&attempt.layout.pgdata)?;
        pg_upgrade::initdb(&sandbox, &new, &attempt.new_data(), &inventory.cluster, &control, access).await?;
        new_settings.write(&attempt.new_data(), new.major, &inventory, control.wal_segment_bytes)?;
        Ok(Self {
            attempt,
            old,
            new,
            inventory,
            old_settings,
            system_identifier: control.system_identifier,
            owner_code,
        })
    }

    /// Converts the stopped primary's database, which stays unchanged. The result is durable, and its bundle can be
    /// [read](read_bundle).
    ///
    /// # Errors
    /// The server was not shut down cleanly as a primary, or `pg_upgrade` fails.
    pub async fn convert(self, postgres: &Postgres) -> Result<Converted, UpgradeError> {
        if postgres.postmaster().is_some() {
            return Err(UpgradeError::NotStopped { as_primary: true });
        }
        Ok(self.convert_attempt().await?.0)
    }

    /// Converts the database, and also returns the warnings of `pg_upgrade`.
    pub(crate) async fn convert_attempt(self) -> Result<(Converted, Vec<String>), UpgradeError> {
        let Self { attempt, old, new, inventory, old_settings, system_identifier, owner_code } = self;
        let fingerprint = install::fingerprint(&attempt.layout)?;
        let control = ControlData::read(&old, &attempt.layout).await?;
        if control.state != ControlState::ShutDown {
            return Err(UpgradeError::NotStopped { as_primary: true });
        }
        if control.system_identifier != system_identifier {
            return Err(UpgradeError::Unsupported(
                "the database was replaced during the upgrade. Try again".to_owned(),
            ));
        }
        let header = Header { system_identifier, checkpoint: control.checkpoint, new_major: new.major };

        let old_major = old.major;
        let build_shadow = move |attempt: &Attempt, cancellation: &Cancellation| {
            let volumes = attempt.create_volumes(old_major, header.new_major)?;
            let shared = shadow::build(attempt, &volumes, &inventory, &control, cancellation)?;
            old_settings.write(&attempt.shadow(), old_major, &inventory, control.wal_segment_bytes)?;
            Ok((volumes, shared, inventory))
        };
        let (volumes, shared, inventory) = attempt.run_blocking(build_shadow).await?;

        let sandbox = Sandbox::new(&attempt, old.major)?;
        for database in &inventory.databases_with_obsolete_grants {
            revoke_obsolete_grants(&sandbox, &attempt, &old, database).await?;
        }
        if owner_code == OwnerCode::Refuse {
            for database in inventory.cluster.convertible_databases() {
                refuse_late_owner_code(&sandbox, &attempt, &old, &database.name).await?;
            }
        }
        let warnings = pg_upgrade::run(&sandbox, &attempt, &old, &new, &inventory.cluster.install_user).await?;
        record_settings(&sandbox, &attempt, &new, &inventory).await?;
        let converted = read_identity(&sandbox, &attempt, &new).await?;
        drop(sandbox);

        let finish = move |attempt: &Attempt, cancellation: &Cancellation| {
            let entries = prune_and_list(&attempt.new_data())?;
            let written = write_bundle(attempt, header, &entries, &shared, cancellation)?;
            install::seal(attempt, &volumes, written, fingerprint)
        };
        attempt.run_blocking(finish).await?;
        Ok((converted, warnings))
    }
}

/// Fails unless `new` has a higher major version than `old`.
pub(crate) fn require_newer(old: &PostgresPrograms, new: &PostgresPrograms) -> Result<(), UpgradeError> {
    if new.major > old.major {
        return Ok(());
    }
    Err(UpgradeError::Unsupported(format!(
        "the database has PostgreSQL {}, so it cannot be upgraded to {}. Choose a higher version",
        old.major, new.major
    )))
}

/// Fails if an ordinary role has added code to `database` since the check, which `pg_upgrade` would run.
async fn refuse_late_owner_code(
    sandbox: &Sandbox,
    attempt: &Attempt,
    old: &PostgresPrograms,
    database: &str,
) -> Result<(), UpgradeError> {
    let script = attempt.dir.join("owner-code.sql");
    let sql = format!("select count(*) as calls from ({}) found\n", owner_code::QUERY.replace('\n', " "));
    attempt.layout.write_volatile(&script, sql.as_bytes())?;

    let pinned = ["-c", "search_path=pg_catalog", "-c", "standard_conforming_strings=on", "-c", "jit=off"];
    let mut backend = single_user(sandbox, old, &attempt.shadow()).args(pinned).args(["--", database]);
    backend.command.stdin(File::open(&script).map_err(file_error("read", &script))?);
    if backend.run().await?.contains("calls = \"0\"") {
        return Ok(());
    }
    owner_code::refuse_any(database, &["those that `--check` names".to_owned()])
}

/// Returns a single-user backend, which fires no event trigger and applies no setting of a role or a database.
fn single_user(sandbox: &Sandbox, programs: &PostgresPrograms, pgdata: &Path) -> Program {
    sandbox.program(programs, "postgres").arg("--single").option("-D", pgdata).option("-c", "exit_on_error=on")
}

/// Revokes hasup's privileges on the backup functions of PostgreSQL 14 in the shadow. `pg_upgrade` would fail to grant
/// them in the new version.
async fn revoke_obsolete_grants(
    sandbox: &Sandbox,
    attempt: &Attempt,
    old: &PostgresPrograms,
    database: &str,
) -> Result<(), UpgradeError> {
    let script = attempt.dir.join("revoke.sql");
    let sql = format!(
        "revoke all on function pg_start_backup(text, boolean, boolean), pg_stop_backup(boolean, boolean) \
         from {REWIND_ROLE} cascade\n"
    );
    attempt.layout.write_volatile(&script, sql.as_bytes())?;

    let mut backend =
        single_user(sandbox, old, &attempt.shadow()).args(["-c", "search_path=pg_catalog", "--", database]);
    backend.command.stdin(File::open(&script).map_err(file_error("read", &script))?);
    backend.run().await.map(drop)
}

/// Records the old primary's limits in the new control file, in place of those with which `pg_upgrade` ran. The new
/// version always starts in recovery, where it could not lower them.
async fn record_settings(
    sandbox: &Sandbox,
    attempt: &Attempt,
    new: &PostgresPrograms,
    inventory: &Inventory,
) -> Result<(), UpgradeError> {
    let mut backend = single_user(sandbox, new, &attempt.new_data());
    for (name, value) in &inventory.cluster.recorded_settings {
        backend = backend.option("-c", format!("{name}={value}"));
    }
    backend.args(["-c", "wal_log_hints=on", "-c", "shared_preload_libraries=", "template1"]).run().await.map(drop)
}

async fn read_identity(
    sandbox: &Sandbox,
    attempt: &Attempt,
    new: &PostgresPrograms,
) -> Result<Converted, UpgradeError> {
    let program = "pg_controldata";
    let text = sandbox.program(new, program).option("-D", attempt.new_data()).run().await?;
    let control = ControlData::parse(&text).map_err(|detail| UpgradeError::Program { program, detail })?;

    let next_transaction = text.lines().find_map(|line| {
        let (epoch, id) = line.strip_prefix("Latest checkpoint's NextXID:")?.trim().split_once(':')?;
        Some(u64::from(epoch.parse::<u32>().ok()?) << 32 | u64::from(id.parse::<u32>().ok()?))
    });
    match next_transaction {
        Some(next_transaction) if control.state == ControlState::ShutDown => {
            Ok(Converted { system_identifier: control.system_identifier, next_transaction })
        }
        _ => Err(UpgradeError::Program { program, detail: "it shows no clean shutdown of the new version".to_owned() }),
    }
}

/// Removes what no node needs from the new data directory, and lists the rest: the directories, then the files of the
/// template database, then all others.
fn prune_and_list(data: &Path) -> Result<Vec<Found>, PgError> {
    let mut all = Vec::new();
    for name in files::names_in(data)? {
        if is_node_local(&name) || [pg_upgrade::OUTPUT_DIR, "postmaster.opts"].contains(&name.as_str()) {
            files::remove(&data.join(name))?;
        } else {
            // The location of a tablespace also holds the shadow's files.
            let version =
                fs::read_to_string(data.join("PG_VERSION")).map_err(file_error("read the version of", data))?;
            let own_dir = format!("PG_{}_", version.trim());
            let is_new = |path: &str| match path.split('/').collect::<Vec<_>>()[..] {
                ["pg_tblspc", _, version_dir] => version_dir.starts_with(&own_dir),
                _ => true,
            };
            files::walk(data, name, &is_new, &mut all)?;
        }
    }

    // The first start is in recovery, which resets each unlogged relation to its init fork.
    let relation_files = all.iter().filter_map(|found| RelationFile::parse(&found.path));
    let unlogged: BTreeSet<_> =
        relation_files.filter(|file| file.fork == Fork::Init).map(|file| file.relation.to_owned()).collect();
    let is_needless = |found: &mut Found| {
        let file = RelationFile::parse(&found.path);
        file.is_some_and(|file| file.fork != Fork::Init && unlogged.contains(file.relation))
            || files::file_name(&found.path) == "pg_internal.init"
    };
    for found in all.extract_if(.., is_needless) {
        files::remove(&data.join(found.path))?;
    }

    all.sort_by_key(|found| found.metadata.is_file().then(|| !Path::new(&found.path).starts_with(TEMPLATE_DIR)));
    Ok(all)
}

/// Writes the bundle. Returns the directories and the files that are not durable yet.
fn write_bundle(
    attempt: &Attempt,
    header: Header,
    entries: &[Found],
    shared: &SharedFiles,
    cancellation: &Cancellation,
) -> Result<Vec<PathBuf>, UpgradeError> {
    let data = attempt.new_data();
    let bundle = attempt.bundle();
    let mut writer = Writer::new(Access::Owner.create_file(&bundle)?, header);
    let mut written = Vec::new();

    for found in entries {
        cancellation.check()?;
        let full = data.join(&found.path);
        let original = shared.original(&found.metadata);
        let entry = describe(&data, found, original)?;
        writer.entry(&entry).map_err(file_error("write", &bundle))?;

        if let Entry::File { size, template, .. } = &entry {
            let template = read_template(&data, template.as_deref())?;
            let copied = File::open(&full).and_then(|file| writer.contents(file, *size, &template));
            copied.map_err(file_error("add to the bundle", &full))?;
        }
        // The shutdown checkpoint has made the old database's files durable.
        if original.is_none() {
            written.push(full);
        }
    }
    writer.finish().map_err(file_error("write", &bundle))?;
    Ok(written)
}

/// Returns the bundle's entry for a part of the new data directory, which may be the same file as `original`.
fn describe(data: &Path, found: &Found, original: Option<&Found>) -> Result<Entry, UpgradeError> {
    let path = found.path.clone();
    let size = found.metadata.len();
    if found.metadata.is_dir() {
        return Ok(Entry::Directory { path });
    }

    let version = |file: &Found| (file.metadata.len(), file.metadata.mtime(), file.metadata.mtime_nsec());
    if let Some(original) = original.filter(|original| version(original) != version(found)) {
        return Err(UpgradeError::Unsupported(format!(
            "{} was modified during the conversion, although PostgreSQL was stopped. Find the program or the preloaded \
             library that wrote to it",
            original.path
        )));
    }

    // The maps of a standby differ from the primary's, so they are sent.
    let fork = RelationFile::parse(&path).map(|file| file.fork);
    if let Some(original) = original.filter(|_| fork == Some(Fork::Main)) {
        let full = data.join(&path);
        let logged_size = logged_size(&full, size).map_err(file_error("read", &full))?;
        return Ok(Entry::Link { path, old_path: original.path.clone(), size, logged_size });
    }

    let template = format!("{TEMPLATE_DIR}/{}", files::file_name(&path));
    let has_template = fork.is_some() && template != path && exists(&data.join(&template))?;
    Ok(Entry::File { path, size, template: has_template.then_some(template) })
}

/// Returns the contents of an entry's template file in the data directory `data`.
pub(crate) fn read_template(data: &Path, template: Option<&str>) -> Result<Vec<u8>, PgError> {
    let Some(path) = template.map(|template| data.join(template)) else { return Ok(Vec::new()) };
    fs::read(&path).map_err(file_error("read", &path))
}

/// Returns up to `max_bytes` of the bundle of the attempt `id` from `offset` on, and nothing at its end. Blocks on disk
/// I/O.
///
/// # Errors
/// The attempt has no complete conversion, or the bundle cannot be read.
pub fn read_bundle(layout: &PostgresLayout, id: u64, offset: u64, max_bytes: usize) -> Result<Vec<u8>, UpgradeError> {
    let attempt = Attempt::new(layout, id);
    if !exists(&attempt.converted_file())? {
        return Err(UpgradeError::NotConverted);
    }

    let path = attempt.bundle();
    let mut chunk = Vec::new();
    let mut file = File::open(&path).map_err(file_error("read", &path))?;
    let read = file.seek(SeekFrom::Start(offset)).and_then(|_| file.take(max_bytes as u64).read_to_end(&mut chunk));
    read.map_err(file_error("read", &path))?;
    Ok(chunk)
}
