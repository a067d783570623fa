//! `hasup restore --shell`, `--database` and `--table`: the uses of a temporary copy of the database.

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use hasup_api::backup::BackupRequest;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_api::restore_copy::{CopyPlanBody, CopyPollBody, CopyStartBody, CopyState, RestoreStep};
use hasup_backup::engine::NodeConfig;
use hasup_http::client::ApiClient;
use hasup_postgres::{PostgresLayout, PostgresPrograms, data_dir_major_version};
use hasup_restore::fallback::CopyHost;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::kept_database::{ClientProgram, TerminationSignals, signal_exit_code};
use super::restore::RestoreFlags;
use super::restore_choice::describe_stop;
use crate::CliError;
use crate::args::{Cli, NodeFlags};
use crate::host::local::{self, LocalSettings};
use crate::host::privileges;
use crate::output::responses::{OutputWriter, print_escaped_to_stderr};
use crate::output::steps::StepLine;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which the command waits for a node that does not respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// Restores a copy as of `at_ms` or of the point in `flags`, and uses it as `flags` say.
pub(super) async fn run(cli: &Cli, flags: &RestoreFlags, at_ms: u64, out: OutputWriter) -> Result<ExitCode, CliError> {
    if !cli.reach.target.is_empty() {
        return Err(CliError::Refused("A copy is restored on a data node itself, without --target".to_owned()));
    }
    let client = local::client(cli)?;
    let choice = flags.choice.to_choice();
    print_escaped_to_stderr(&match &flags.from_replica {
        Some(replica) if flags.at.is_none() => format!("Restoring a copy from {replica}"),
        Some(replica) => format!("Restoring a copy from {replica} as of {}", describe_stop(at_ms, None)),
        None => format!("Restoring a copy as of {}", describe_stop(at_ms, choice.point.as_ref())),
    })?;
    match flags.database.clone().filter(|_| !flags.shell) {
        None => open_shell(cli, &client, flags, at_ms).await,
        Some(database) => {
            let (table, new_name, trusted_roles) = (flags.table.clone(), flags.new_name.clone(), flags.trust.clone());
            let (skip_failed, from_replica) = (flags.skip_failed, flags.from_replica.clone());
            let body =
                CopyStartBody { at_ms, choice, database, table, new_name, trusted_roles, skip_failed, from_replica };
            restore_beside(&client, body, out).await
        }
    }
}

fn unexpected_response() -> ApiError {
    ApiError::new(ErrorCode::Internal, "the node's response is not about a restore")
}

fn print_warning(line: &mut StepLine, warning: &str) {
    line.finish();
    // A closed terminal is no reason to stop the restore.
    let _unseen = print_escaped_to_stderr(&format!("warning: {warning}"));
}

async fn open_shell(cli: &Cli, client: &ApiClient, flags: &RestoreFlags, at_ms: u64) -> Result<ExitCode, CliError> {
    let request =
        NodeRequest::Backup(BackupRequest::CopyPlan(CopyPlanBody { at_ms, choice: flags.choice.to_choice() }));
    let ApiResponse::CopyPlan(planned) = client.request(&request).await? else {
        return Err(unexpected_response().into());
    };
    if let Some(warning) = &planned.warning {
        print_escaped_to_stderr(&format!("warning: {warning}"))?;
    }
    let config = LocalSettings::load(&cli.reach, &NodeFlags::default())?.config;
    let node =
        PostgresLayout { data_dir: config.data_dir.clone(), pgdata: config.postgres.data_dir.clone(), owner: None };
    let has_met_damage = &AtomicBool::new(false);
    let result = privileges::block_on_unprivileged(async || {
        let mut interruptions = TerminationSignals::listen().context("listen for signals")?;
        let programs = PostgresPrograms::find(config.postgres.bin_dir.as_deref(), data_dir_major_version(&node.pgdata));
        let programs = programs.context("find PostgreSQL's programs")?;
        let engine = NodeConfig::new(&node.data_dir).current_engine().context("find the backup target")?;
        let mut copy = None;
        let host =
            CopyHost { layout: &node, programs: &programs, engine: &engine, is_low_priority: false, has_met_damage };
        let line = Mutex::new(StepLine::default());
        let progress = |step: &str, percent| line.lock().update(&RestoreStep::new(step, percent));
        let warn = |warning: String| print_warning(&mut line.lock(), &warning);
        let start = async {
            let (copy, _) = host.restore(&mut copy, planned.plan.clone(), &progress, &warn).await?;
            copy.start().await?;
            let database = match &flags.database {
                Some(database) => copy.require_database(database).await.map(|()| database.clone()),
                None => copy.database_names().await.map(|names| {
                    let usual = ["app", "postgres"].into_iter().find(|usual| names.iter().any(|name| name == usual));
                    usual.unwrap_or("template1").to_owned()
                }),
            };
            database.map(|database| (database, copy.program("psql"), copy.client_environment()))
        };
        let started = tokio::select! {
            started = start => Ok(started),
            signal = interruptions.next() => Err(signal),
        };
        line.lock().finish();
        let result = match started {
            Err(signal) => Ok(signal_exit_code(signal.as_raw())),
            Ok(Err(error)) => Err(ApiError::from(error).into()),
            Ok(Ok((database, path, environment))) => {
                let arguments = ["--no-psqlrc".to_owned()].into_iter().chain(flags.arguments.iter().cloned()).collect();
                ClientProgram { path, arguments, environment: environment.into(), database }
                    .run(&mut interruptions)
                    .await
            }
        };
        if let Some(copy) = copy {
            copy.remove().await;
        }
        result
    });
    if has_met_damage.load(Ordering::Relaxed)
        && client.request(&NodeRequest::Backup(BackupRequest::Verify)).await.is_err()
    {
        print_escaped_to_stderr("warning: run `hasup backup verify`, so that the cluster repairs the damage")?;
    }
    result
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
    let mut poll = CopyPollBody { id, cancel: false, from_replica: body.from_replica.clone() };
    let (mut line, mut heard_at) = (StepLine::default(), Instant::now());
    let mut warned = 0;
    let restored = loop {
        tokio::select! {
            () = sleep(POLL_INTERVAL) => {}
            _ = interruptions.next() => poll.cancel = true,
        }
        let polled = request_state(client, BackupRequest::CopyPoll(poll.clone())).await;
        for warning in polled.iter().flat_map(|state| &state.warnings).skip(warned) {
            print_warning(&mut line, warning);
            warned += 1;
        }
        match polled {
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
    out.print_outcome(true, &restored, (text + restored.advice.trim_start()).trim_end())?;
    Ok(ExitCode::SUCCESS)
}
