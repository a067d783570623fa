//! `hasup restore`: reads the database as it was at an earlier time, or brings back a part of it.

use std::process::ExitCode;

use clap::{ArgGroup, Args};

use super::restore_choice::ChoiceFlags;
use crate::CliError;
use crate::args::Cli;
use crate::output::responses::OutputWriter;
use crate::past_time::parse_past_time;

/// The flags of `hasup restore`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("action").required(true).multiple(true))]
pub struct RestoreFlags {
    /// The time to go back to, like "2026-03-01 14:05", "yesterday 14:05 UTC" or "10 minutes ago"
    ///
    /// A time without a zone is this machine's local time.
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    #[arg(required_unless_present_any = ["confirm_original_gone", "cancel", "lsn", "restore_point", "from_replica"])]
    pub(crate) at: Option<u64>,
    #[command(flatten)]
    pub(crate) choice: ChoiceFlags,
    /// Take the table or database from this held, delayed replica instead of the backups; --at is optional
    #[arg(long, value_name = "NODE", requires = "database")]
    #[arg(conflicts_with_all = ["lsn", "restore_point", "backup", "shell", "in_place", "cancel", "confirm_original_gone"])]
    pub(crate) from_replica: Option<String>,
    /// Open psql on a read-only copy
    #[arg(long, group = "action", conflicts_with_all = ["table", "new_name"])]
    pub(crate) shell: bool,
    /// Restore this database under a new name; with --table or --shell, the database to use
    #[arg(long, value_name = "NAME", group = "action")]
    pub(crate) database: Option<String>,
    /// Restore only this table, under a new name next to the current one
    #[arg(long, value_name = "[SCHEMA.]NAME", requires = "database")]
    pub(crate) table: Option<String>,
    /// The name of the restored table or database; by default the old name followed by the time
    #[arg(long = "as", value_name = "NAME", requires = "database")]
    pub(crate) new_name: Option<String>,
    /// End the hold after `hasup start --from`: start services, addresses, subscriptions and archiving
    #[arg(long, group = "action")]
    #[arg(conflicts_with_all = ["at", "lsn", "restore_point", "backup", "shell", "database", "in_place", "cancel"])]
    pub(crate) confirm_original_gone: bool,
    /// Roll the whole database of the cluster back; see `hasup manual restore-in-place`
    #[arg(long, group = "action", conflicts_with_all = ["shell", "database"])]
    pub(crate) in_place: bool,
    /// With --in-place, do not ask for confirmation
    #[arg(long, requires = "in_place", conflicts_with_all = ["shell", "database"])]
    pub(crate) yes: bool,
    /// Cancel the in-place restore that is being prepared
    #[arg(long, group = "action")]
    #[arg(conflicts_with_all = ["at", "lsn", "restore_point", "backup", "shell", "database", "in_place"])]
    pub(crate) cancel: bool,
    /// With --cancel, succeed if no restore is running
    #[arg(long, requires = "cancel", conflicts_with_all = ["shell", "database", "in_place", "confirm_original_gone"])]
    pub(crate) if_needed: bool,
    /// Let this role's functions run with the rights of the owners of the tables that use them
    #[arg(long, value_name = "ROLE", requires = "database", conflicts_with = "shell")]
    pub(crate) trust: Vec<String>,
    /// Leave out the indexes, views, rows and other objects that cannot be restored, and list them
    #[arg(long, requires = "database", conflicts_with = "shell")]
    pub(crate) skip_failed: bool,
    /// Further arguments for psql, after `--`
    #[arg(last = true, value_name = "ARGS", requires = "shell")]
    pub(crate) arguments: Vec<String>,
}

/// Runs `hasup restore`.
pub(crate) async fn run(cli: &Cli, flags: &RestoreFlags, out: OutputWriter) -> Result<ExitCode, CliError> {
    super::restore_copy::run(cli, flags, flags.at.unwrap_or_default(), out).await
}
