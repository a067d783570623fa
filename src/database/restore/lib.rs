//! Temporary copies of the database, restored from backups, and the ways to use them.
//!
//! ```text
//! catalog.rs            reads the catalog of a target, and rebuilds a lost one
//! copy.rs               restores a backup to a time, and serves it read-only
//! copy_dir.rs           the directory of a copy, its disk space, and the removal of abandoned copies
//! programs.rs           finds the programs for a backup of another major version
//! fallback.rs           tries older backups if one is damaged
//! dump.rs               reads the output of pg_dump
//! sql_text.rs           quoting, and renaming in SQL text
//! sandbox.rs            runs statements in the cluster with only the rights of an object's owner
//! load.rs               turns a dump into such statements
//! staging.rs            the transactions and schemas in which a table is built, and their cleanup
//! table.rs              restores one table under a new name
//! put_back.rs           the SQL that puts a restored table or its rows back
//! original_settings.rs  the settings of a database that its extensions and functions expect
//! database.rs           restores one database under a new name
//! start_from.rs         the files that `hasup start --from` leaves for the daemon
//! ```
//!
//! The store and the other nodes are deliberately absent: callers supply the plan and the connection to the cluster.

// Unit tests write fixtures and spawn processes freely; the bans apply to shipped code, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod catalog;
pub mod copy;
pub mod copy_dir;
pub mod database;
mod dump;
pub mod fallback;
pub mod load;
mod original_settings;
pub mod programs;
mod put_back;
pub mod sandbox;
mod sql_text;
pub mod staging;
pub mod start_from;
pub mod table;

use std::io;
use std::path::{Path, PathBuf};

use hasup_api::error::{ApiError, ErrorCode};
use hasup_backup::engine::EngineError;
use hasup_postgres::PgError;

/// A failure to restore a copy, or a table or database from it.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The request cannot be carried out as it is.
    #[error("{0}")]
    Refused(String),
    #[error(
        "{} has {} MiB free, but a copy of the database needs {} MiB. Use another node, or make that directory a \
         symbolic link to a larger disk",
        .path.display(), .free >> 20, .needed >> 20
    )]
    NoSpace { path: PathBuf, free: u64, needed: u64 },
    #[error(
        "the backup was made with PostgreSQL {0}, whose programs are not installed on this node. Install the package \
         `postgresql-{0}` and that version's extensions, or use another node"
    )]
    NoPrograms(u32),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("PostgreSQL could not recover the backup. A WAL segment may be missing or damaged. The cause:\n{0}")]
    Recovery(String),
    /// The copy could not be read.
    #[error("{program} could not read the restored copy: {message}")]
    Read { program: &'static str, message: String },
    /// The active node rejected a statement, and its transaction is rolled back.
    #[error("{0}")]
    Rejected(String),
    /// One object of the table or database could not be created or filled.
    #[error(
        "{0}.\nAdd --skip-failed to restore the rest, and to list what is left out. If a role is missing, create it \
         instead. If a table's type or function is missing, restore the whole database"
    )]
    Unrestorable(String),
    /// The connection to the active node failed before anything was committed.
    #[error("the connection to the active node's PostgreSQL failed: {0}")]
    Disconnected(String),
    /// The connection to the active node failed during the final commit.
    #[error("the connection to the active node failed during the commit, so `{0}` may exist or not. Look for it")]
    UnknownOutcome(String),
    #[error("{}", describe_postgres_error(.0))]
    Postgres(#[from] PgError),
    #[error("could not {action} {}: {error}", .path.display())]
    File { action: &'static str, path: PathBuf, error: io::Error },
}

impl From<RestoreError> for ApiError {
    fn from(error: RestoreError) -> Self {
        match &error {
            RestoreError::UnknownOutcome(_) => Self::new(ErrorCode::Unknown, error.to_string()),
            RestoreError::Refused(_) | RestoreError::NoSpace { .. } | RestoreError::NoPrograms(_) => {
                Self::new(ErrorCode::Refused, format!("Nothing was restored: {error}"))
            }
            RestoreError::Rejected(_) => Self::new(
                ErrorCode::Internal,
                format!(
                    "Nothing was restored: {error}.\nIf a role is missing, create it. If a type or function is missing, \
                     restore the whole database. --shell shows the data in any case"
                ),
            ),
            RestoreError::Engine(_)
            | RestoreError::Recovery(_)
            | RestoreError::Read { .. }
            | RestoreError::Unrestorable(_)
            | RestoreError::Disconnected(_)
            | RestoreError::Postgres(_)
            | RestoreError::File { .. } => Self::new(ErrorCode::Internal, format!("Nothing was restored: {error}")),
        }
    }
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RestoreError {
    move |error| RestoreError::File { action, path: path.to_owned(), error }
}

/// Returns the message of `error` followed by its causes.
fn describe_postgres_error(error: &PgError) -> String {
    let chain = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// A receiver of progress: the current step, as a phrase like "replaying WAL", and its percentage if that is known.
pub type ProgressSink<'a> = &'a (dyn Fn(&str, Option<u64>) + Sync);
