//! `hasup psql`: runs `psql` as any role whose password hasup keeps, or as the superuser on the local server.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use hasup_api::postgres::DsnChoice;
use hasup_base::types::percent;
use hasup_postgres::config::settings::SUPERUSER;
use hasup_postgres::{PostgresLayout, PostgresPrograms};

use super::dsn;
use super::kept_database::{ClientProgram, TerminationSignals};
use crate::CliError;
use crate::args::{Cli, NodeFlags};
use crate::host::local::{self, LocalSettings};
use crate::host::privileges;
use crate::output::responses::print_escaped_to_stderr;

/// Arguments of `hasup psql`.
#[derive(Debug, Args)]
pub struct PsqlFlags {
    /// The role; default: the database's owner, or app. The superuser, postgres, works only on the active node, and
    /// on a delayed replica, whose own data it reads
    #[arg(long, short = 'U', value_name = "ROLE")]
    user: Option<String>,
    /// The database; default: that of the role
    #[arg(long, short = 'd', value_name = "NAME")]
    database: Option<String>,
    /// Connect to a standby, or to the active node if none can serve reads
    #[arg(long)]
    read_only: bool,
    /// Further arguments for psql, after `--`
    #[arg(last = true, value_name = "ARGS")]
    arguments: Vec<String>,
}

/// Runs `psql` as hasup's user, and returns its exit code.
pub(crate) async fn run(cli: &Cli, flags: &PsqlFlags) -> Result<ExitCode, CliError> {
    if !cli.reach.target.is_empty() {
        let advice = "On another machine, use the string from `hasup dsn`";
        return Err(CliError::Refused(format!("`hasup psql` runs on a node, without --target. {advice}")));
    }
    let config = LocalSettings::load(&cli.reach, &NodeFlags::default())?.config;
    let uri = if flags.user.as_deref() == Some(SUPERUSER) {
        require_local_server(cli, flags).await?;
        let socket_dir = PostgresLayout::new(&config.data_dir).socket_dir();
        // A database's owner can set these for all sessions, and so put its functions ahead of the built-in ones.
        format!(
            "postgresql://{SUPERUSER}@/{}?host={}&port={}&options=-csearch_path%3Dpublic%20-crole%3Dnone",
            percent::encode(flags.database.as_deref().unwrap_or("postgres")),
            percent::encode(&socket_dir.to_string_lossy()),
            config.postgres.port
        )
    } else {
        role_uri(cli, flags).await?
    };

    privileges::block_on_unprivileged(async || {
        let programs = PostgresPrograms::find(config.postgres.bin_dir.as_deref(), None);
        // A witness may have only the client.
        let path = programs.map_or_else(|_| PathBuf::from("psql"), |programs| programs.path("psql"));
        let options = ["--no-psqlrc".to_owned(), format!("--dbname={uri}")];
        let arguments = options.into_iter().chain(flags.arguments.iter().cloned()).collect();
        let mut interruptions = TerminationSignals::listen().context("listen for signals")?;
        ClientProgram { path, arguments, environment: Vec::new(), database: String::new() }
            .run(&mut interruptions)
            .await
    })
}

async fn role_uri(cli: &Cli, flags: &PsqlFlags) -> Result<String, CliError> {
    let choice = DsnChoice {
        user: flags.user.clone(),
        database: flags.database.clone(),
        read_only: flags.read_only,
        verify_full: false,
    };
    let client = local::client(cli)?;
    let dsn = dsn::request_dsn(&client, choice).await?;
    if dsn.user.is_empty() {
        return Err(CliError::Usage("this cluster has its own roles. Name one with --user".to_owned()));
    }
    if let Some(warning) = &dsn.warning {
        print_escaped_to_stderr(&format!("warning: {warning}"))?;
    }
    // The local port for writes leads to no other site.
    if !flags.read_only && client.status().await?.following_site().is_some() {
        return Ok(dsn.uri);
    }
    // The string for a list of nodes has a timeout that would end a bulk load.
    Ok(dsn.local_uri.unwrap_or(dsn.uri))
}

/// Refuses the superuser unless this is the active node, the receiver, or a delayed replica, which no port leads to.
async fn require_local_server(cli: &Cli, flags: &PsqlFlags) -> Result<(), CliError> {
    if flags.read_only {
        return Err(CliError::Usage(
            "the superuser connects only to the active node. Leave out --read-only".to_owned(),
        ));
    }
    let status = local::client(cli)?.status().await?;
    if status.nodes.iter().any(|node| node.name == status.me && node.delay.is_some()) {
        return Ok(());
    }
    match status.assigned() {
        Some(node) if node == status.me => Ok(()),
        Some(node) => Err(CliError::Refused(format!(
            "the superuser cannot connect over the network. Run this on the {}, {node}",
            status.role_name()
        ))),
        None => Err(CliError::Refused("no node is active. See `hasup status`".to_owned())),
    }
}
