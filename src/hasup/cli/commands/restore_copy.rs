//! `hasup restore --shell`, `--database` and `--table`: the uses of a temporary copy of the database.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use hasup_backup::engine::Engine;
use hasup_postgres::{PostgresLayout, PostgresPrograms, data_dir_major_version};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::kept_database::{ClientProgram, TerminationSignals, signal_exit_code};
use super::restore::RestoreFlags;
use crate::api::backup::BackupRequest;
use crate::api::error::{ApiError, ErrorCode};
use crate::api::request::NodeRequest;
use crate::api::response::ApiResponse;
use crate::api::restore_copy::{CopyPlanBody, CopyPollBody, CopyStartBody, CopyState, RestoreStep};
use crate::cli::CliError;
use crate::cli::args::{Cli, NodeFlags};
use crate::cli::host::local::{self, LocalSettings};
use crate::cli::host::privileges;
use crate::cli::output::responses::{OutputWriter, print_escaped_to_stderr};
use crate::cli::output::steps::StepLine;
use crate::cli::past_time::format_utc_and_local;
use crate::http::client::ApiClient;
use crate::restore::copy::RestoredCopy;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which the command waits for a node that does not respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// Restores a copy as of `at_ms`, and uses it as `flags` say.
pub(super) async fn run(cli: &Cli, flags: &RestoreFlags, at_ms: u64, out: OutputWriter) -> Result<ExitCode, CliError> {
    if !cli.reach.target.is_empty() {
        return Err(CliError::Refused("A copy is restored on a data node itself, without --target".to_owned()));
    }
    let client = local::client(cli)?;
    print_escaped_to_stderr(&format!("Restoring a copy as of {}", format_utc_and_local(at_ms)))?;
    match flags.database.clone().filter(|_| !flags.shell) {
        None => open_shell(cli, &client, flags, at_ms).await,
        Some(database) => {
            let (table, new_name, trusted_roles) = (flags.table.clone(), flags.new_name.clone(), flags.trust.clone());
            let body =
                CopyStartBody { at_ms, database, table, new_name, trusted_roles, skip_failed: flags.skip_failed };
            restore_beside(&client, body, out).await
        }
    }
}

fn unexpected_response() -> ApiError {
    ApiError::new(ErrorCode::Internal, "the node's response is not about a restore")
}

async fn open_shell(cli: &Cli, client: &ApiClient, flags: &RestoreFlags, at_ms: u64) -> Result<ExitCode, CliError> {
    let request = NodeRequest::Backup(BackupRequest::CopyPlan(CopyPlanBody { at_ms }));
    let ApiResponse::CopyPlan(planned) = client.request(&request).await? else {
        return Err(unexpected_response().into());
    };
    let config = LocalSettings::load(&cli.reach, &NodeFlags::default())?.config;
    let node =
        PostgresLayout { data_dir: config.data_dir.clone(), pgdata: config.postgres.data_dir.clone(), owner: None };
    privileges::block_on_unprivileged(async || {
        let mut interruptions = TerminationSignals::listen().context("listen for signals")?;
        let programs = PostgresPrograms::find(config.postgres.bin_dir.as_deref(), data_dir_major_version(&node.pgdata));
        let programs = programs.context("find PostgreSQL's programs")?;
        let mut copy = RestoredCopy::prepare(&node, programs, &planned.plan, false).await.map_err(ApiError::from)?;
        let line = Mutex::new(StepLine::default());
        let progress = |step: &str, percent| line.lock().update(&RestoreStep::new(step, percent));
        let start = async {
            copy.restore(&Engine::of_node(&node.data_dir), &planned.plan, &progress).await?;
            copy.start().await?;
            match &flags.database {
                Some(database) => copy.require_database(database).await.map(|()| database.clone()),
                None => copy.database_names().await.map(|names| {
                    let usual = ["app", "postgres"].into_iter().find(|usual| names.iter().any(|name| name == usual));
                    usual.unwrap_or("template1").to_owned()
                }),
            }
        };
        let started = tokio::select! {
            started = start => Ok(started),
            signal = interruptions.next() => Err(signal),
        };
        line.lock().finish();
        let result = match started {
            Err(signal) => Ok(signal_exit_code(signal.as_raw())),
            Ok(Err(error)) => Err(ApiError::from(error).into()),
            Ok(Ok(database)) => {
                let arguments = ["--no-psqlrc".to_owned()].into_iter().chain(flags.arguments.iter().cloned()).collect();
                let (path, environment) = (copy.program("psql"), copy.client_environment());
                ClientProgram { path, arguments, environment, database }.run(&mut interruptions).await
            }
        };
        copy.remove().await;
        result
    })
}

async fn request_state(client: &ApiClient, request: BackupRequest) -> Result<CopyState, ApiError> {
    match client.request(&NodeRequest::Backup(request)).await? {
        ApiResponse::CopyState(state) => Ok(state),
        _ => Err(unexpected_response()),
    }
}

async fn restore_beside(client: &ApiClient, body: CopyStartBody, out: OutputWriter) -> Result<ExitCode, CliError> {
    let mut interruptions = TerminationSignals::listen().context("listen for signals")?;
    let id = request_state(client, BackupRequest::CopyStart(Box::new(body.clone()))).await?.id;
    let (mut poll, mut line, mut heard_at) = (CopyPollBody { id, cancel: false }, StepLine::default(), Instant::now());
    let restored = loop {
        tokio::select! {
            () = sleep(POLL_INTERVAL) => {}
            _ = interruptions.next() => poll.cancel = true,
        }
        match request_state(client, BackupRequest::CopyPoll(poll.clone())).await {
            Ok(CopyState { restored: Some(restored), .. }) => break Ok(restored),
            Ok(state) => {
                heard_at = Instant::now();
                line.update(&state.progress);
            }
            Err(error) if error.code != ErrorCode::Unreachable => break Err(error),
            Err(_) if heard_at.elapsed() > RESPONSE_TIMEOUT => {
                let text = "The node has stopped responding. The table or database is either complete or absent. If it \
                            is absent, run the command again";
                break Err(ApiError::new(ErrorCode::Unknown, text));
            }
            Err(_) => {}
        }
    };
    line.finish();
    let restored = restored?;
    let place = match body.table {
        Some(_) => format!("the table {} of the database {}", restored.name, body.database),
        None => format!("the database {}", restored.name),
    };
    let rows = if restored.rows == 1 { "1 row".to_owned() } else { format!("{} rows", restored.rows) };
    let mut text = format!("Restored {rows} into {place}.\n\n");
    if !restored.skipped.is_empty() {
        text += &format!("The copy is incomplete. Left out:\n- {}\n\n", restored.skipped.join("\n- "));
    }
    out.print(&restored, (text + restored.advice.trim_start()).trim_end())?;
    Ok(ExitCode::SUCCESS)
}
