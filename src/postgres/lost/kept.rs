//! What lies aside on this machine until a person drops it: folders with rows and log, and former databases.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Lost;
use crate::guard::procs::works_in;
use crate::postgres::layout::{Layout, remove_dir, remove_file};
use crate::postgres::rewind::{self, Salvage};
use crate::postgres::{PgError, file_error};
use crate::types::{Lsn, WalPosition};

/// The file with the rows, in the folder with the log.
const ROWS: &str = "rows.json";
/// What a list needs of them, so that it does not read them all. Folders of 0.9.0 lack it.
const SUMMARY: &str = "summary.json";
/// What the name of a former database begins with; it lies beside the present one.
pub const FORMER: &str = "pgdata-left-behind-";

/// One of the folders with what was put aside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Aside {
    /// Its name.
    pub id: String,
    /// The log in it.
    pub log: Option<Salvage>,
    /// What there is of rows.
    pub rows: Option<Summary>,
}

/// [`Lost`] without the rows themselves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Where the node's log parted from the cluster's.
    pub from: Lsn,
    /// Where it ended.
    pub to: WalPosition,
    /// How many transactions there are.
    pub transactions: usize,
    /// When the first of them was committed.
    pub first: Option<String>,
    /// When the last was.
    pub last: Option<String>,
    /// What they did to each table.
    pub tables: Vec<Counted>,
    /// What is not among the rows, in plain words.
    pub besides: Vec<String>,
    /// Whether the former versions of rows were looked up.
    pub is_complete: bool,
    /// See [`Lost::incomplete`].
    #[serde(default)]
    pub incomplete: Vec<String>,
}

/// How many rows of a table are affected.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Counted {
    /// The database.
    pub database: String,
    /// The table, with its schema.
    pub table: String,
    /// Rows that the cluster never had.
    pub added: u64,
    /// Rows that have other values there.
    pub changed: u64,
    /// Rows that were deleted there.
    pub deleted: u64,
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Returns the names in `folder`, sorted; none where it is not there.
fn names(folder: &Path) -> Result<Vec<String>, PgError> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.map_err(file_error("list", folder))?,
    };
    let mut names: Vec<String> = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    Ok(names)
}

/// Returns all that was put aside, the oldest first.
///
/// # Errors
/// The folder cannot be read.
pub fn list(layout: &Layout) -> Result<Vec<Aside>, PgError> {
    let mut logs = rewind::list_salvage(layout)?;
    let found = names(&layout.salvage_dir())?.into_iter().filter_map(|id| {
        let rows = read(&layout.salvage_dir().join(&id).join(SUMMARY)).or_else(|| Some(rows(layout, &id)?.summary()));
        let log = logs.remove(&id);
        (rows.is_some() || log.is_some()).then_some(Aside { id, log, rows })
    });
    Ok(found.collect())
}

/// Returns the rows in the folder `id`, which [`list`] has named. That takes seconds where there are many.
pub fn rows(layout: &Layout, id: &str) -> Option<Lost> {
    read(&layout.salvage_dir().join(id).join(ROWS))
}

pub(super) fn save(layout: &Layout, id: &str, lost: &Lost) -> Result<(), PgError> {
    let folder = layout.salvage_dir().join(id);
    layout.make_dir(&folder)?;
    // no summary is better than that of other rows
    remove_file(&folder.join(SUMMARY))?;
    layout.write_json(&folder.join(ROWS), lost)?;
    layout.write(&folder.join(SUMMARY), &serde_json::to_vec(&lost.summary()).unwrap_or_default())
}

/// Deletes the folder `id`, which [`list`] has named.
///
/// # Errors
/// It cannot be deleted, or a rewind is at work with it.
pub fn drop_rows(layout: &Layout, id: &str) -> Result<(), PgError> {
    let folder = layout.salvage_dir().join(id);
    if rewind::pending(layout).is_some_and(|journal| journal.salvage == folder) {
        return Err(PgError::Refused(
            "the database is being rewound with it. Try again once that has ended".to_owned(),
        ));
    }
    remove_dir(&folder)
}

/// Returns the databases that `hasup rejoin` has put aside, by their names.
///
/// # Errors
/// The folder cannot be read.
pub fn former_databases(layout: &Layout) -> Result<Vec<(String, PathBuf)>, PgError> {
    let place = layout.place();
    let is_former = |name: &String| name.strip_prefix(FORMER).is_some_and(|life| life.parse::<u64>().is_ok());
    let found = names(place.parent().unwrap_or(&place))?.into_iter().filter(is_former);
    // a person may have made one of them the node's database again
    Ok(found.map(|name| (name.clone(), place.with_file_name(name))).filter(|(_, path)| *path != place).collect())
}

/// Deletes one of the [`former_databases`].
///
/// # Errors
/// It cannot be deleted, or somebody has started PostgreSQL on it.
pub fn drop_former(pgdata: &Path) -> Result<(), PgError> {
    let noted = fs::read_to_string(pgdata.join("postmaster.pid")).unwrap_or_default();
    if noted.lines().next().and_then(|pid| pid.trim().parse().ok()).is_some_and(|pid| works_in(pid, pgdata)) {
        return Err(PgError::Refused(format!(
            "a PostgreSQL runs on it. Stop that first: `pg_ctl stop -D {}`",
            pgdata.display()
        )));
    }
    remove_dir(pgdata)
}
