//! Management of the local PostgreSQL: its programs, configuration, observed state and state transitions.
//!
//! [`Postgres`] is the handle: it holds the paths and connections, and performs the core state transitions. The
//! operations of each topic are in its module, such as [`config`], [`observe`], [`slots`], [`wal`], [`basebackup`],
//! [`rewind`], [`salvage`] and [`adopt`]. Only the [`guard`] starts and kills PostgreSQL.
//!
//! Failover decisions and the replicated store are deliberately absent: this crate executes commands and reports facts.
//!
//! Design decisions:
//! - PostgreSQL always starts as a standby (`standby.signal`) and is then promoted. The file is restored right
//!   afterwards, so a former primary cannot be started writable. As a result, a new cluster begins on timeline 2.
//! - hasup's settings are kept outside the data directory and passed with `-c config_file=`, so base backups and
//!   rewinds, which bring another node's files, cannot change them. Conflicting lines in `postgresql.auto.conf` are
//!   removed before a start.
//! - Every start is in recovery, so `max_connections` and similar limits are raised to what the data requires, whatever
//!   is configured ([`config::required_settings`]).
//! - There is no proxy for WAL: standbys connect directly, with a copy of the client certificate that belongs to one
//!   generation. A revocation removes that copy first (L9).
//! - Timeline numbers are reserved (L13), and placeholder history files fill the gaps. A standby on an older timeline
//!   requests *every* intermediate history file from its primary and cannot follow if one is missing, so each node
//!   keeps all of them below its own timeline. Those above it are removed before a start, or PostgreSQL would look for
//!   that timeline.

// Unit tests write fixtures and spawn processes freely; the bans apply to shipped code, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod activity;
pub mod adopt;
pub mod basebackup;
pub mod client;
mod client_socket;
pub mod collation;
pub mod config;
pub mod connection_usage;
pub mod control;
pub mod controldata;
pub mod guard;
pub mod initdb;
pub mod layout;
pub mod limits;
pub mod loader;
pub mod node_local_files;
pub mod node_setup;
pub mod observe;
pub mod offline_recovery;
pub mod other_site;
pub mod packages;
pub mod pages;
pub mod password;
pub mod prepared_transactions;
mod programs;
pub mod provision;
pub mod recovery_point;
mod remote_session;
pub mod replay_delay;
pub mod replay_progress;
pub mod requirements;
pub mod restored;
pub mod restored_cluster;
pub mod rewind;
pub mod role_privileges;
pub mod role_sessions;
pub mod salvage;
pub mod server_log;
pub mod slots;
pub mod startup_process;
pub mod switchover;
pub mod tablespaces;
pub mod temporary_server;
pub mod versions;
pub mod wal;
pub mod wraparound;

#[cfg(test)]
mod format_tests;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use client::PgSession;
pub use config::cluster_settings::HBA_RULES_KEY;
pub use config::settings::{
    SourceServer, SslMode, SslPaths, StaticSettings, SyncStandbyNamesSetting, UpstreamConfig, WalReceiverIdentity,
};
pub use config::validate::{RejectedSetting, validate_settings};
pub use connection_usage::ConnectionUsage;
pub use control::{Postgres, PostgresSetup};
pub use controldata::{ControlData, ControlState};
use hasup_base::sys::exec::ExecError;
use hasup_base::types::{Lsn, Timeline};
pub use layout::PostgresLayout;
pub use observe::{PostgresCondition, WriteProbeResult};
pub use password::RoleLogin;
pub use programs::{PostgresPrograms, ProgramsError, data_dir_major_version};
pub use replay_progress::ReplayRange;
use tokio_postgres::error::SqlState;
pub use wal::timeline_history::{Divergence, TimelineHistory, find_divergence};

/// The error of the caller's promotion trigger, kept as the source of the `promote` error.
pub type TriggerError = Box<dyn std::error::Error + Send + Sync>;

/// SQLSTATE classes of errors caused by the database's contents: privileges, objects, limits, and anything that a login
/// trigger may raise.
const REPLICATED_STATE_SQLSTATE_CLASSES: [&str; 14] =
    ["21", "22", "23", "25", "27", "28", "2F", "38", "39", "3D", "42", "54", "55", "P0"];

/// The error of an operation on PostgreSQL, its programs or its files.
#[derive(Debug, thiserror::Error)]
pub enum PgError {
    /// PostgreSQL's programs are missing or have the wrong version.
    #[error(transparent)]
    Programs(#[from] programs::ProgramsError),
    /// A file could not be read or written.
    #[error("{action} {path}")]
    File {
        /// The failed operation, such as `write`.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A file or a program's output has invalid contents.
    #[error("{path} does not contain valid {what}: {detail}")]
    Malformed {
        /// The file or program.
        path: PathBuf,
        /// A description of the expected contents.
        what: &'static str,
        detail: String,
    },
    /// The connection to PostgreSQL failed or was lost.
    #[error("PostgreSQL does not accept the connection needed to {what}")]
    Connect {
        /// The operation that needed the connection, as a verb phrase.
        what: &'static str,
        #[source]
        source: tokio_postgres::Error,
    },
    /// PostgreSQL returned an error.
    #[error("PostgreSQL refused to {what}")]
    Query {
        /// The operation, as a verb phrase.
        what: &'static str,
        #[source]
        source: tokio_postgres::Error,
    },
    /// The operation timed out. PostgreSQL may still complete it.
    #[error("PostgreSQL did not {what} within {limit:?}; it may still do so")]
    Timeout {
        /// The operation, as a verb phrase.
        what: &'static str,
        /// The timeout that expired.
        limit: Duration,
    },
    /// PostgreSQL returned an unexpected result.
    #[error("PostgreSQL answered unexpectedly when asked to {what}: {detail}")]
    UnexpectedResult {
        /// The operation, as a verb phrase.
        what: &'static str,
        /// The unexpected result.
        detail: String,
    },
    /// A backend's connection to its client could not be closed.
    #[error("the system does not let hasup close the connection of a client")]
    CloseConnection(#[source] io::Error),
    /// A helper program failed.
    #[error(transparent)]
    Tool(#[from] ExecError),
    /// The node's certificate cannot be used to connect to another node's PostgreSQL.
    #[error(transparent)]
    Tls(#[from] hasup_net::tls::TlsError),
    /// The promotion was not triggered (L15), so PostgreSQL remains a standby.
    #[error("PostgreSQL was not promoted, and continues as a standby")]
    NotTriggered(#[source] TriggerError),
    /// The end of the WAL is not known yet (L10). Retry later.
    #[error("the end of PostgreSQL's WAL is not known yet: {why}; checking again")]
    NotYet { why: &'static str },
    /// Two diverged histories have the same timeline number. Only a new base backup can repair that.
    #[error(
        "this node's WAL and the active node's diverged at {fork}, but both continue on timeline {timeline}: one of \
         the two was promoted without hasup. pg_rewind cannot handle this, so hasup copies the database and saves this \
         node's own WAL in salvage/. Find out who uses pg_ctl promote"
    )]
    SameTimeline {
        /// The timeline number that both histories use.
        timeline: Timeline,
        /// The LSN at which they diverged.
        fork: Lsn,
    },
    /// A rewind needs a clean shutdown, which PostgreSQL did not complete.
    #[error("PostgreSQL was not shut down cleanly, which pg_rewind requires")]
    UncleanShutdown,
    /// The promotion created a timeline other than the reserved one (L13). The node must resign.
    #[error(
        "the promotion created timeline {made} instead of the reserved {reserved}. This node gives up the active \
        role, and another is chosen"
    )]
    WrongTimeline {
        reserved: Timeline,
        /// The timeline that PostgreSQL created.
        made: Timeline,
    },
    /// A temporary server could not recover a database. The text is the end of its log, or another cause.
    #[error("PostgreSQL could not replay the archived WAL: {0}")]
    Replay(String),
    /// The operation is not allowed in PostgreSQL's current state.
    #[error("{0}")]
    Refused(String),
    /// There is not enough free disk space.
    #[error(
        "{path} has {free} MiB free, but {needed} MiB are needed. hasup waits, and continues by itself once there \
         is space. `hasup salvage drop ID` deletes data that was preserved after failures"
    )]
    NoSpace {
        path: PathBuf,
        /// The free space, in MiB.
        free: u64,
        /// The required space, in MiB.
        needed: u64,
    },
}

impl PgError {
    /// Returns whether the error may be the source server's fault, so that a retry with another source may succeed.
    pub fn is_source_failure(&self) -> bool {
        match self {
            Self::Tool(error) => matches!(error, ExecError::Failed { .. } | ExecError::Stuck { .. }),
            other => {
                matches!(
                    other,
                    Self::Connect { .. } | Self::Query { .. } | Self::Timeout { .. } | Self::UnexpectedResult { .. }
                )
            }
        }
    }

    pub(crate) fn sql_state(&self) -> Option<&SqlState> {
        match self {
            Self::Connect { source, .. } | Self::Query { source, .. } => source.code(),
            _ => None,
        }
    }

    /// Returns whether the query timed out, in the client or in the server (57014).
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::Timeout { .. }) || self.sql_state() == Some(&SqlState::QUERY_CANCELED)
    }

    /// Returns whether PostgreSQL has no free connection slot (53300). This is a response, so the server is alive.
    pub fn is_too_many_connections(&self) -> bool {
        self.sql_state() == Some(&SqlState::TOO_MANY_CONNECTIONS)
    }

    /// Returns whether PostgreSQL is alive but starting, recovering or stopping (57P03).
    pub fn is_not_ready(&self) -> bool {
        self.sql_state() == Some(&SqlState::CANNOT_CONNECT_NOW)
    }

    /// Returns whether PostgreSQL has refused a new session because of a local fault, such as lost shared memory.
    ///
    /// Exhausted connections and a full disk are reported by other means. A start, a shutdown (class 57) and a recovery
    /// conflict (class 40) pass. A failed authentication is among the errors that [affect every
    /// node](Self::affects_every_node).
    pub fn is_session_refused(&self) -> bool {
        let is_fault = |state: &SqlState| !["53100", "53300", "57", "40"].iter().any(|it| state.code().starts_with(it));
        matches!(self, Self::Connect { .. }) && self.sql_state().is_some_and(is_fault) && !self.affects_every_node()
    }

    /// Returns whether the error is caused by replicated state, so that a failover would not help: hasup's superuser or
    /// database is disabled or gone, or transaction IDs are exhausted.
    pub fn affects_every_node(&self) -> bool {
        self.sql_state()
            .is_some_and(|state| REPLICATED_STATE_SQLSTATE_CLASSES.iter().any(|class| state.code().starts_with(class)))
    }

    /// Returns whether a database, table or column is missing or has changed (3D000, 42703 and similar).
    pub(crate) fn is_missing_object(&self) -> bool {
        self.is_database_closed()
            || self.sql_state().is_some_and(|state| ["3D", "3F", "42"].contains(&&state.code()[..2]))
    }

    /// Returns whether the database does not accept connections (55000). Other databases of the same server may.
    pub(crate) fn is_database_closed(&self) -> bool {
        self.sql_state() == Some(&SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE)
    }

    /// Returns whether PostgreSQL is alive but rejects hasup's superuser, or lacks that role or its database (28000,
    /// 3D000). Waiting does not help.
    pub fn is_superuser_rejected(&self) -> bool {
        [Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION), Some(&SqlState::INVALID_CATALOG_NAME)]
            .contains(&self.sql_state())
    }
}

/// Returns a closure that wraps an I/O error in a `PgError` that names the failed `action` and the `path`.
pub fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> PgError {
    let path = path.to_owned();
    move |source| PgError::File { action, path, source }
}
