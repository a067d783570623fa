//! The directory of one attempt at an upgrade, in hasup's staging directory on the file system of the data directory.
//!
//! ```text
//! shadow/         the old database as pg_upgrade sees it
//! new/            the converted database
//! former/         the old database, after an installation
//! bundle          what a standby needs for its conversion
//! volumes.json    the other directories in which the attempt has files
//! converted.json  marks a complete and durable conversion
//! installing      marks the start of the installation
//! installed       marks its end
//! ```

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hasup_base::sys::optional;
use hasup_postgres::layout::{exists, sync_dir};
use hasup_postgres::{PgError, PostgresLayout, file_error};
use serde::de::DeserializeOwned;

use crate::files::{self, Access};
use crate::volumes::Volumes;
use crate::{UpgradeError, processes};

/// The prefix of each attempt's directory. The staging directory may be inside the data directory, where base backups,
/// `pg_rewind` and pgBackRest skip names with this prefix.
const DIR_PREFIX: &str = "pgsql_tmp.";

/// The paths of one attempt to convert a data directory.
#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    /// The node's layout, whose `pgdata` is the database to convert.
    pub(crate) layout: PostgresLayout,
    pub(crate) dir: PathBuf,
    name: String,
}

impl Attempt {
    pub(crate) fn new(layout: &PostgresLayout, name: impl ToString) -> Self {
        let name = name.to_string();
        let dir = layout.upgrade_staging_dir().path().join(format!("{DIR_PREFIX}{name}"));
        Self { layout: layout.clone(), dir, name }
    }

    /// Returns the attempts that have a directory.
    pub(crate) fn all(layout: &PostgresLayout) -> Result<Vec<Self>, PgError> {
        let names = files::names_in(layout.upgrade_staging_dir().path())?;
        Ok(names.iter().filter_map(|name| name.strip_prefix(DIR_PREFIX)).map(|name| Self::new(layout, name)).collect())
    }

    /// Returns an attempt inside this one, to convert the disposable database in `pgdata`.
    pub(crate) fn nested(&self, name: &str, pgdata: &Path) -> Result<Self, PgError> {
        let layout = PostgresLayout { pgdata: pgdata.to_owned(), ..self.layout.clone() };
        let dir = self.dir.join(name);
        Access::Owner.create_dir(&dir)?;
        Ok(Self { layout, dir, name: name.to_owned() })
    }

    /// Returns the caller's number for the attempt. A rehearsal has none.
    pub(crate) fn id(&self) -> Option<u64> {
        self.name.parse().ok()
    }

    pub(crate) fn shadow(&self) -> PathBuf {
        self.dir.join("shadow")
    }

    pub(crate) fn new_data(&self) -> PathBuf {
        self.dir.join("new")
    }

    pub(crate) fn former(&self) -> PathBuf {
        self.dir.join("former")
    }

    pub(crate) fn bundle(&self) -> PathBuf {
        self.dir.join("bundle")
    }

    pub(crate) fn converted_file(&self) -> PathBuf {
        self.dir.join("converted.json")
    }

    pub(crate) fn installing_marker(&self) -> PathBuf {
        self.dir.join("installing")
    }

    pub(crate) fn installed_marker(&self) -> PathBuf {
        self.dir.join("installed")
    }

    fn volumes_file(&self) -> PathBuf {
        self.dir.join("volumes.json")
    }

    /// Returns the attempt's directory inside `volume`, which is a tablespace's location or a moved `pg_wal`.
    pub(crate) fn dir_in(&self, volume: &Path) -> PathBuf {
        volume.join(format!(".{}.hasup-upgrade", self.name))
    }

    /// Returns the location of the tablespace in `volume` for the shadow and the converted database.
    pub(crate) fn location_in(&self, volume: &Path) -> PathBuf {
        self.dir_in(volume).join("location")
    }

    /// Creates the attempt's empty directory, in place of an earlier one with the same name.
    pub(crate) async fn create(&self) -> Result<(), UpgradeError> {
        let create = |attempt: &Self, _: &Cancellation| {
            attempt.remove()?;
            let staging = attempt.layout.upgrade_staging_dir();
            staging.create(&attempt.layout)?;
            Access::Owner.create_dir(&attempt.dir)?;
            Ok(sync_dir(staging.path())?)
        };
        self.run_blocking(create).await
    }

    /// Creates the attempt's directory in each of the database's other volumes, and returns these.
    pub(crate) fn create_volumes(&self, major: u32, new_major: u32) -> Result<Volumes, UpgradeError> {
        let volumes = Volumes::find(&self.layout.pgdata, major, new_major)?;
        if volumes.dirs().next().is_none() {
            return Ok(volumes);
        }

        // The list comes first, so that a clean-up finds the directories even after a tablespace was dropped.
        self.layout.write_json(&self.volumes_file(), &volumes)?;
        for volume in volumes.dirs() {
            Access::Owner.create_dir(&self.dir_in(volume))?;
        }
        for tablespace in &volumes.tablespaces {
            Access::Owner.create_dir(&self.location_in(&tablespace.location))?;
        }
        Ok(volumes)
    }

    /// Returns the result of [`create_volumes`](Self::create_volumes).
    pub(crate) fn volumes(&self) -> Result<Volumes, PgError> {
        Ok(read_json(&self.volumes_file())?.unwrap_or_default())
    }

    pub(crate) fn is_install_incomplete(&self) -> Result<bool, PgError> {
        Ok(exists(&self.installing_marker())? && !exists(&self.installed_marker())?)
    }

    /// Kills the attempt's processes, and removes all its files. Succeeds if there are none.
    pub(crate) fn remove(&self) -> Result<(), UpgradeError> {
        if !exists(&self.dir)? {
            return Ok(());
        }
        if let Some(id) = self.id()
            && self.is_install_incomplete()?
        {
            return Err(UpgradeError::InstallIncomplete { id });
        }
        processes::kill_all_in(&self.dir)?;

        // A partly removed attempt must pass neither for a conversion nor for an incomplete installation.
        hasup_postgres::layout::remove_file(&self.converted_file())?;
        hasup_postgres::layout::remove_file(&self.installing_marker())?;
        for volume in self.volumes()?.dirs() {
            files::remove(&self.dir_in(volume))?;
        }
        Ok(files::remove(&self.dir)?)
    }

    /// Runs `work` on a blocking thread. It outlives a dropped future until it checks its [`Cancellation`], so it holds
    /// the lock for which a clean-up waits.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self, &Cancellation) -> Result<T, UpgradeError> + Send + 'static,
    ) -> Result<T, UpgradeError> {
        let attempt = self.clone();
        let cancellation = Cancellation::default();
        let _cancel = CancelOnDrop(cancellation.clone());

        let task = tokio::task::spawn_blocking(move || {
            let _lock = lock(&attempt.layout)?;
            cancellation.check()?;
            work(&attempt, &cancellation)
        });
        task.await.map_err(|error| file_error("work in", &self.dir)(error.into()))?
    }
}

/// Waits for the lock that serializes all work on the files of this node's upgrades. Closing the file releases it.
pub(crate) fn lock(layout: &PostgresLayout) -> Result<File, PgError> {
    let path = layout.config_dir().join("upgrade.lock");
    let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path);
    file.and_then(|file| file.lock().map(|()| file)).map_err(file_error("lock", &path))
}

/// Decodes a JSON file, or returns `None` if it does not exist.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, PgError> {
    optional::read_json(path).map_err(file_error("read", path))
}

/// Tells blocking work that nobody waits for its result any more.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cancellation(Arc<AtomicBool>);

impl Cancellation {
    pub(crate) fn check(&self) -> Result<(), UpgradeError> {
        if self.0.load(Ordering::Relaxed) { Err(UpgradeError::Cancelled) } else { Ok(()) }
    }
}

struct CancelOnDrop(Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::Relaxed);
    }
}
