//! The conversion on a standby, which builds the primary's result from its own relation files and the bundle.

use std::fs::{self, File};
use std::io::{self, BufReader, Seek, Write};
use std::path::{Path, PathBuf};

use hasup_base::sys::optional;
use hasup_base::types::Lsn;
use hasup_postgres::node_local_files::is_node_local;
use hasup_postgres::{ControlData, ControlState, Postgres, file_error};

use crate::UpgradeError;
use crate::attempt::{Attempt, Cancellation};
use crate::bundle::{self, Entry, Reader};
use crate::files::Access;
use crate::install::{self, Fingerprint};
use crate::relation_file::{Fork, RelationFile, logged_size};
use crate::shadow::{CHECKPOINT_RECORD_BYTES_MAX, link_tablespaces};
use crate::source::read_template;
use crate::volumes::{TABLESPACE_LINKS, Volumes};

/// Verifies that PostgreSQL was shut down cleanly with exactly the data of the primary's shutdown checkpoint, which
/// starts at `checkpoint`.
///
/// # Errors
/// It is running, has crashed, or has stopped elsewhere.
pub async fn verify_stopped_at(postgres: &Postgres, checkpoint: Lsn) -> Result<(), UpgradeError> {
    read_control_at(postgres, checkpoint).await.map(drop)
}

async fn read_control_at(postgres: &Postgres, expected: Lsn) -> Result<ControlData, UpgradeError> {
    let control = postgres.control_data().await?;
    if postgres.postmaster().is_some() || control.state == ControlState::Other {
        return Err(UpgradeError::NotStopped { as_primary: false });
    }
    if control.checkpoint != expected {
        return Err(UpgradeError::WrongPosition { found: control.checkpoint, expected });
    }
    // A standby that has replayed later WAL still has the same restartpoint.
    if control.min_recovery_end.0 > expected.0.saturating_add(CHECKPOINT_RECORD_BYTES_MAX) {
        return Err(UpgradeError::WrongPosition { found: control.min_recovery_end, expected });
    }
    Ok(control)
}

/// Converts the database of a standby that has stopped at the primary's shutdown `checkpoint`. The old database stays
/// unchanged, and the result is durable. `fetch` returns the primary's bundle from an offset on, as
/// [`read_bundle`](crate::read_bundle) does.
///
/// # Errors
/// The standby has stopped elsewhere, the bundle is damaged or of another database, or a relation file does not match
/// the primary's.
pub async fn convert_standby<F, Fut>(
    postgres: &Postgres,
    id: u64,
    checkpoint: Lsn,
    fetch: F,
) -> Result<(), UpgradeError>
where
    F: Fn(u64) -> Fut + Send,
    Fut: Future<Output = io::Result<Vec<u8>>> + Send,
{
    let fingerprint = install::fingerprint(postgres.layout())?;
    let control = read_control_at(postgres, checkpoint).await?;
    let attempt = Attempt::new(postgres.layout(), id);
    attempt.create().await?;

    let mut file = Access::Owner.create_file(&attempt.bundle())?;
    let mut offset = 0;
    loop {
        let next = fetch(offset);
        let chunk = next.await.map_err(UpgradeError::Fetch)?;
        if chunk.is_empty() {
            break;
        }
        offset += chunk.len() as u64;
        let append = move |attempt: &Attempt, _: &Cancellation| {
            file.write_all(&chunk).map_err(file_error("write", &attempt.bundle()))?;
            Ok(file)
        };
        file = attempt.run_blocking(append).await?;
    }

    let major = postgres.programs().major;
    let convert = move |attempt: &Attempt, cancellation: &Cancellation| {
        unpack(attempt, &attempt.bundle(), major, &control, fingerprint, cancellation)
    };
    attempt.run_blocking(convert).await
}

/// Builds the attempt's new data directory from the bundle at `path` and the old database of version `major`.
pub(crate) fn unpack(
    attempt: &Attempt,
    path: &Path,
    major: u32,
    control: &ControlData,
    fingerprint: Fingerprint,
    cancellation: &Cancellation,
) -> Result<(), UpgradeError> {
    let mut file = File::open(path).map_err(file_error("read", path))?;
    let verified = file.metadata().and_then(|metadata| bundle::verify(&file, metadata.len()));
    verified.and_then(|()| file.rewind()).map_err(bundle_error("read", path))?;

    let (mut reader, header) = Reader::new(BufReader::new(file)).map_err(bundle_error("read", path))?;
    if header.system_identifier != control.system_identifier {
        return Err(UpgradeError::InvalidBundle("they belong to another database".to_owned()));
    }
    if header.checkpoint != control.checkpoint {
        return Err(UpgradeError::WrongPosition { found: control.checkpoint, expected: header.checkpoint });
    }

    let volumes = attempt.create_volumes(major, header.new_major)?;
    let access = Access::of(&attempt.layout.pgdata)?;
    let data = attempt.new_data();
    access.create_dir(&data)?;

    let mut written = Vec::new();
    while let Some(entry) = reader.entry().map_err(bundle_error("read", path))? {
        cancellation.check()?;
        match entry {
            Entry::Directory { path } => {
                create_dir(attempt, &volumes, access, &path)?;
                written.push(data.join(path));
            }
            Entry::Link { path, old_path, size, logged_size } => {
                let target = checked_path(&data, &path)?;
                link(&attempt.layout.pgdata, &old_path, &target, size, logged_size)?;
            }
            Entry::File { path, size, template } => {
                let target = checked_path(&data, &path)?;
                let template = read_template(&data, template.as_deref())?;
                reader
                    .contents(access.create_file(&target)?, size, &template)
                    .map_err(bundle_error("write", &target))?;
                written.push(target);
            }
        }
    }
    install::seal(attempt, &volumes, written, fingerprint)
}

/// Returns a closure that tells a malformed bundle from a failure to read or write `path`.
fn bundle_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> UpgradeError {
    move |error| match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => UpgradeError::InvalidBundle(error.to_string()),
        _ => file_error(action, path)(error).into(),
    }
}

/// Returns the place of an entry in the new data directory. Fails if it would replace one of the node's own files.
fn checked_path(data: &Path, path: &str) -> Result<PathBuf, UpgradeError> {
    if path.split('/').next().is_some_and(is_node_local) {
        return Err(UpgradeError::InvalidBundle(format!("{path} is not a part of a database")));
    }
    Ok(data.join(path))
}

/// Creates a directory of the bundle. Those of tablespaces become symlinks to this node's locations.
fn create_dir(attempt: &Attempt, volumes: &Volumes, access: Access, path: &str) -> Result<(), UpgradeError> {
    let data = attempt.new_data();
    if Path::new(path).parent() == Some(Path::new(TABLESPACE_LINKS)) {
        if volumes.tablespaces.iter().any(|tablespace| tablespace.link == path) {
            return Ok(());
        }
        return Err(UpgradeError::DamagedFile {
            path: attempt.layout.pgdata.join(path),
            detail: "is missing".to_owned(),
        });
    }

    access.create_dir(&checked_path(&data, path)?)?;
    if path == TABLESPACE_LINKS {
        link_tablespaces(attempt, volumes, &data)?;
    }
    Ok(())
}

/// Links this node's relation file `old_path` to `target`, if its size matches the primary's `size`, of which the WAL
/// has mentioned `primary_logged_size`.
fn link(pgdata: &Path, old_path: &str, target: &Path, size: u64, primary_logged_size: u64) -> Result<(), UpgradeError> {
    let Some(file) = RelationFile::parse(old_path).filter(|file| file.fork == Fork::Main) else {
        return Err(UpgradeError::InvalidBundle(format!("{old_path} is not a relation file")));
    };
    let path = pgdata.join(old_path);
    let Some(metadata) = optional::metadata(&path).map_err(file_error("inspect", &path))? else {
        // The primary has added a segment that holds only unused pages.
        if primary_logged_size == 0 && !file.is_first_segment {
            return Ok(());
        }
        return Err(UpgradeError::DamagedFile { path, detail: "is missing".to_owned() });
    };

    let own_size = metadata.len();
    let has_more_data = own_size > size && logged_size(&path, own_size).map_err(file_error("read", &path))? > size;
    if own_size < primary_logged_size || has_more_data {
        let detail = format!("has {own_size} bytes, but the primary's file has {size}");
        return Err(UpgradeError::DamagedFile { path, detail });
    }
    Ok(fs::hard_link(&path, target).map_err(file_error("create a hard link to", &path))?)
}
