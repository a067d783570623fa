//! `hasup restore --in-place` and `--cancel`: confirms, starts and follows the rollback of the whole database.

use std::time::Duration;

use anyhow::{Context, anyhow};
use hasup_api::backup::{BackupRequest, InPlaceRestoreBody, InPlaceRestoreState, InPlaceRestoreStatus};
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_backup::catalog::WalPoint;
use hasup_base::types::escape::escape_line;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use super::cluster::format_response;
use super::restore::RestoreFlags;
use super::restore_choice::describe_stop;
use crate::cli::CliError;
use crate::cli::args::Cli;
use crate::cli::host::{local, prompt};
use crate::cli::output::progress::ProgressLine;
use crate::cli::output::responses::{OutputWriter, print_escaped_to_stderr};
use crate::http::client::ApiClient;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the command waits without news of its restore. It allows for a restart of the node.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
const CONSEQUENCES: &str = "\
Every later commit is undone, in all databases, and clients are disconnected for a moment.
The current database is kept as salvage on each node. Keys and mirrored files stay as they are.
Subscriptions are disabled, and logical replication slots are lost.";

async fn request(client: &ApiClient, request: BackupRequest) -> Result<ApiResponse, ApiError> {
    client.request(&NodeRequest::Backup(request)).await
}

async fn latest_restore(client: &ApiClient) -> Result<Option<InPlaceRestoreStatus>, ApiError> {
    match request(client, BackupRequest::Status).await? {
        ApiResponse::BackupStatus(status) => Ok(status.in_place_restore),
        _ => Ok(None),
    }
}

/// Runs `hasup restore --cancel`.
pub(crate) async fn cancel(cli: &Cli, out: OutputWriter) -> Result<(), CliError> {
    let response = request(&local::client(cli)?, BackupRequest::CancelRestore).await?;
    out.print(&response, &format_response(&response))
}

/// Runs `hasup restore --in-place`. If the same restore is already running, only follows it.
pub(crate) async fn run(cli: &Cli, flags: &RestoreFlags, out: OutputWriter) -> Result<(), CliError> {
    let (at_ms, choice, is_confirmed) = (flags.at.unwrap_or_default(), flags.choice.to_choice(), flags.yes);
    let stop = (at_ms, choice.point.as_ref());
    let client = local::client(cli)?;
    let earlier = latest_restore(&client).await?;
    if let Some(same) = earlier.as_ref().filter(|restore| restore.is_running() && stop_of(restore) == stop) {
        print_escaped_to_stderr(&format!(
            "The database is already being restored to {}.",
            choice.describe_stop(at_ms)
        ))?;
        return follow(&client, stop, same.id, out).await;
    }
    let start = |dry_run| {
        request(&client, BackupRequest::RestoreInPlace(InPlaceRestoreBody { at_ms, choice: choice.clone(), dry_run }))
    };
    let name = client.status().await?.cluster.name;
    let time = describe_stop(at_ms, choice.point.as_ref());
    print_escaped_to_stderr(&format!("This rolls the database of {name} back to {time}.\n{CONSEQUENCES}"))?;
    if !is_confirmed {
        if !prompt::is_interactive() {
            return Err(CliError::Refused("Nothing was restored. Without a terminal, confirm with --yes".to_owned()));
        }
        print_escaped_to_stderr(&format_response(&start(true).await?))?;
        if prompt::prompt_line(&format!("Type the cluster's name, {}, to continue: ", escape_line(&name)))? != name {
            return Err(CliError::Refused("That is not the cluster's name. Nothing was restored".to_owned()));
        }
    }
    match start(false).await {
        Ok(response) if is_confirmed => print_escaped_to_stderr(&format_response(&response))?,
        Ok(_) => {}
        // The status shows whether the request has arrived.
        Err(error) if error.code == ErrorCode::Unknown => print_escaped_to_stderr(&error.message)?,
        Err(error) => return Err(error.into()),
    }
    follow(&client, stop, earlier.map_or(0, |restore| restore.id + 1), out).await
}

/// The time of a restore, or 0 and its point.
type Stop<'a> = (u64, Option<&'a WalPoint>);

fn stop_of(restore: &InPlaceRestoreStatus) -> Stop<'_> {
    (restore.at_ms, restore.point.as_ref())
}

/// Shows the progress of the restore to `stop` whose id is `first_id` or higher, and then its outcome. An interrupt
/// cancels the restore.
async fn follow(client: &ApiClient, stop: Stop<'_>, first_id: u64, out: OutputWriter) -> Result<(), CliError> {
    let mut interrupts = signal(SignalKind::interrupt()).context("handle Ctrl-C")?;
    let (mut progress, mut seen_at, mut warned) = (ProgressLine::default(), Instant::now(), 0);
    let restore = loop {
        let latest = latest_restore(client).await.ok().flatten();
        let latest = latest.filter(|restore| restore.id >= first_id && stop_of(restore) == stop);
        for warning in latest.iter().flat_map(|restore| &restore.warnings).skip(warned) {
            progress.finish()?;
            print_escaped_to_stderr(&format!("warning: {warning}"))?;
            warned += 1;
        }
        match latest {
            Some(restore) if !restore.is_running() => break restore,
            Some(restore) => {
                progress.show_step(&restore.detail)?;
                seen_at = Instant::now();
            }
            None if seen_at.elapsed() > SILENCE_TIMEOUT => {
                progress.finish()?;
                let text = "This node reports nothing about the restore, which may be continuing. Run `hasup status` \
                            and `hasup history` on another node";
                return Err(ApiError::new(ErrorCode::Unknown, text).into());
            }
            None => {}
        }
        tokio::select! {
            () = sleep(POLL_INTERVAL) => {}
            _ = interrupts.recv() => {
                progress.finish()?;
                let response = request(client, BackupRequest::CancelRestore).await?;
                return Err(CliError::Refused(format_response(&response)));
            }
        }
    };
    progress.finish()?;
    if restore.state == InPlaceRestoreState::Abandoned {
        return Err(anyhow!("The restore was abandoned, and the database was not changed.\n{}", restore.detail).into());
    }
    let text = format!(
        "The database is restored to {}, and is in service. Keys and mirrored files are unchanged.\n\
         `hasup salvage` lists the former database, which takes disk space on each node until you drop it.",
        describe_stop(stop.0, stop.1)
    );
    out.print(&restore, &text)
}
