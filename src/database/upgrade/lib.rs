//! The local steps of an in-place major upgrade of PostgreSQL, on one node.
//!
//! | step | primary | standby |
//! |---|---|---|
//! | while the cluster serves | [`check()`], [`Source::prepare`] | [`check()`] |
//! | after a clean stop at the same checkpoint | [`Source::convert`], [`read_bundle`] | [`convert_standby`] |
//! | after the commit | [`install()`] | [`install()`] |
//! | after an abort or an installation | [`clean_up`] | [`clean_up`] |
//!
//! Raft, the node, the transport of the bundle, and starting or stopping the node's server are deliberately absent.
//! All functions run with the privileges of PostgreSQL's user.
//!
//! Design decisions:
//! - `pg_upgrade --link` runs on a shadow of the stopped data directory, which shares only the files of user relations
//!   with it. No server reads or writes those, so an abort has nothing to undo.
//! - A standby never runs `pg_upgrade`, whose result differs from run to run. It links its own relation files as the
//!   primary's bundle lists them, and takes all other files from that bundle.
//! - An installation replaces the entries of the data directory, and not the directory itself. The node's own files,
//!   symlinks and mount points therefore stay where they are.

// Unit tests write fixtures freely; the bans apply to shipped code, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod attempt;
mod bundle;
mod check;
mod files;
mod install;
mod inventory;
mod maintenance;
mod owner_code;
mod pg_upgrade;
mod processes;
mod relation_file;
mod removal;
mod settings;
mod shadow;
mod source;
mod standby;
mod volumes;

use std::io;
use std::path::PathBuf;

pub use check::{CheckReport, check};
use hasup_base::types::Lsn;
use hasup_postgres::PgError;
pub use install::{incomplete_install, install, install_observed, is_converted};
pub use maintenance::{outdated_extensions, rebuild_statistics};
pub use owner_code::OwnerCode;
pub use removal::{clean_up, discard_database};
pub use source::{Converted, Source, read_bundle};
pub use standby::{convert_standby, verify_stopped_at};

/// The error of a step of a major upgrade.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    /// A query or an operation on a file failed.
    #[error(transparent)]
    Postgres(#[from] PgError),
    /// One of PostgreSQL's programs failed.
    #[error("{program} failed: {detail}")]
    Program {
        program: &'static str,
        /// The decisive lines of its output, logs and reports.
        detail: String,
    },
    /// The database or its directories are in a state that cannot be upgraded. The text says what to do.
    #[error("{0}")]
    Unsupported(String),
    /// The step needs a server that was shut down cleanly.
    #[error("PostgreSQL is running, or was not shut down cleanly{}", if *.as_primary { " as a primary" } else { "" })]
    NotStopped { as_primary: bool },
    /// The server's data is not that of the primary's shutdown checkpoint.
    #[error(
        "PostgreSQL has stopped at {found}, and not at the primary's shutdown checkpoint {expected}, so its data \
         differs from the primary's"
    )]
    WrongPosition { found: Lsn, expected: Lsn },
    /// The bundle could not be fetched.
    #[error("fetch the converted files from the primary")]
    Fetch(#[source] io::Error),
    /// The bundle is damaged, or belongs to another database or checkpoint.
    #[error("the converted files from the primary cannot be used: {0}")]
    InvalidBundle(String),
    /// A relation file of this standby does not match the primary's.
    #[error("{path} {detail}, so this node's copy of the database is damaged. Rebuild this node, then upgrade again")]
    DamagedFile { path: PathBuf, detail: String },
    /// The attempt has no complete conversion, or the old version has run since.
    #[error("this node has no converted database for this upgrade, or the old version has run since the conversion")]
    NotConverted,
    /// An installation was interrupted, and only [`install()`] may continue.
    #[error("the installation of the upgraded database is incomplete, and must be finished first")]
    InstallIncomplete { id: u64 },
    /// The caller has dropped the step's future.
    #[error("the upgrade was cancelled")]
    Cancelled,
}

impl UpgradeError {
    /// Returns the error's text, followed by those of its sources.
    fn with_causes(&self) -> String {
        let chain = std::iter::successors(Some(self as &dyn std::error::Error), |error| error.source());
        chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
    }
}
