//! `hasup migrate`: moves an existing system to hasup.

mod check;
mod findings;

use std::process::ExitCode;

use clap::{ArgGroup, Args, Subcommand};

use self::check::CheckFlags;
use crate::cli::CliError;
use crate::cli::output::responses::OutputWriter;

/// Subcommands of `hasup migrate`.
#[derive(Debug, Subcommand)]
pub enum MigrateCommand {
    /// Move a Consul datacenter to hasup
    ///
    /// `hasup manual consul-snapshots` explains the findings of --check.
    Consul(MigrateConsulFlags),
}

/// Arguments of `hasup migrate consul`. Exactly one flag of the group `action` is required.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("action").required(true)))]
pub struct MigrateConsulFlags {
    /// Inspect a running Consul and its configuration, change nothing, and report what would not work
    #[arg(long, group = "action")]
    check: bool,
    #[command(flatten)]
    source: CheckFlags,
}

pub(crate) async fn run(command: &MigrateCommand, out: OutputWriter) -> Result<ExitCode, CliError> {
    let MigrateCommand::Consul(flags) = command;
    check::run(&flags.source, out).await
}
