//! `hasup postgres upgrade`: checks, starts, follows, cancels, finishes and rolls back an upgrade of PostgreSQL's major
//! version. The cluster carries it out, so interrupting the command changes nothing.

mod text;

use std::time::Duration;

use anyhow::anyhow;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::major_upgrade::{
    MAX_PAUSE_RANGE, MajorUpgradeBody, MajorUpgradePhase, MajorUpgradeRequest, MajorUpgradeStatus,
};
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_api::status::duration_millis;
use hasup_base::types::units::parse_duration;
use hasup_http::client::ApiClient;
use tokio::time::{Instant, sleep};

pub(super) use self::text::format_state;
use self::text::{capitalize, finish_question, format_check, roll_back_question};
use crate::CliError;
use crate::args::Cli;
use crate::host::{local, prompt};
use crate::output::progress::ProgressLine;
use crate::output::responses::{OutputWriter, print_escaped_to_stderr};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the command waits without news of its upgrade. It allows for a restart of the node.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long `--finish` waits for a node that is unreachable or has failed.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Flags of `hasup postgres upgrade`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("upgrade_action").args(["major", "cancel", "finish", "roll_back"]))]
pub struct UpgradeFlags {
    /// The new major version; example: 18. Without it, show the state of the latest upgrade
    #[arg(value_name = "MAJOR", value_parser = parse_major)]
    major: Option<u32>,
    /// Only rehearse, and report the expected pause and all obstacles
    #[arg(long, requires = "major", conflicts_with_all = ["cancel", "finish", "roll_back", "yes"])]
    check: bool,
    /// Restart the old version if writes would pause for longer; from 5s to 10m, default: 30s
    #[arg(long, value_name = "DURATION", value_parser = parse_max_pause)]
    #[arg(requires = "major", conflicts_with_all = ["cancel", "finish", "roll_back"])]
    max_pause: Option<Duration>,
    /// Convert all nodes, and make no backup first
    #[arg(long, requires = "major", conflicts_with_all = ["cancel", "finish", "roll_back"])]
    no_way_back: bool,
    /// Let pg_upgrade run functions of ordinary roles as the superuser
    #[arg(long, requires = "major", conflicts_with_all = ["cancel", "finish", "roll_back"])]
    trust_owners: bool,
    /// End the running upgrade or check, unless it is committed
    #[arg(long)]
    cancel: bool,
    /// Give up the way back: the held-back node takes a base backup
    #[arg(long)]
    finish: bool,
    /// Return to the old version, and discard all writes since the upgrade
    #[arg(long)]
    roll_back: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "upgrade_action")]
    yes: bool,
}

fn parse_major(text: &str) -> Result<u32, String> {
    text.parse().map_err(|_| "give only the major version, such as 18".to_owned())
}

fn parse_max_pause(text: &str) -> Result<Duration, String> {
    let pause = parse_duration(text).map_err(|error| error.to_string())?;
    if MAX_PAUSE_RANGE.contains(&pause) { Ok(pause) } else { Err("use a value from 5s to 10m".to_owned()) }
}

pub(super) async fn run(cli: &Cli, flags: &UpgradeFlags, out: OutputWriter) -> Result<(), CliError> {
    let client = local::client(cli)?;
    if flags.cancel {
        let status = send(&client, MajorUpgradeRequest::Cancel).await?;
        let unchanged = if status.changed { "" } else { "No upgrade is running. Nothing was changed.\n" };
        return out.print(&status, &format!("{unchanged}{}", format_state(&status)));
    }

    let before = send(&client, MajorUpgradeRequest::Status).await?;
    match flags.major {
        Some(to) => upgrade(&client, flags, to, before, out).await,
        None if flags.finish => finish(&client, flags.yes, &before, out).await,
        None if flags.roll_back => roll_back(&client, flags.yes, &before, out).await,
        None => out.print(&before, &format_state(&before)),
    }
}

async fn send(client: &ApiClient, request: MajorUpgradeRequest) -> Result<MajorUpgradeStatus, ApiError> {
    match client.request(&NodeRequest::MajorUpgrade(request)).await? {
        ApiResponse::MajorUpgrade(status) => Ok(*status),
        _ => Err(ApiError::new(ErrorCode::Internal, "The node sent a response of another kind")),
    }
}

/// Asks `question`, and fails unless the operator agrees.
fn confirm(question: &str) -> Result<(), CliError> {
    if !prompt::is_interactive() {
        return Err(CliError::Refused("Nothing was changed. Without a terminal, confirm with --yes".to_owned()));
    }
    match prompt::prompt_yes_no(question)? {
        true => Ok(()),
        false => Err(CliError::Refused("Nothing was changed".to_owned())),
    }
}

/// Checks or performs the upgrade to the version `to`. `before` is the status before any request.
async fn upgrade(
    client: &ApiClient,
    flags: &UpgradeFlags,
    to: u32,
    mut before: MajorUpgradeStatus,
    out: OutputWriter,
) -> Result<(), CliError> {
    let max_pause_ms = flags.max_pause.map(duration_millis);
    let body = |check| MajorUpgradeBody {
        to,
        check,
        max_pause_ms,
        no_way_back: flags.no_way_back,
        trust_owners: flags.trust_owners,
    };
    let is_started = before.is_running() && !before.is_check && before.to == Some(to);

    if flags.check || !(flags.yes || is_started) {
        if !flags.check && before.current != Some(to) {
            print_escaped_to_stderr("A check comes first. Nothing is upgraded until you confirm its result.")?;
        }
        let check = start_and_follow(client, body(true), &before).await?;
        if !check.is_check {
            // The cluster already runs that version.
            return out.print(&check, &format_state(&check));
        }

        let report = format_check(&check);
        if flags.check || failure_of(&check).is_some() {
            out.print(&check, &report)?;
            return failure_of(&check).map_or(Ok(()), Err);
        }
        print_escaped_to_stderr(&report)?;
        confirm(&format!("Upgrade to PostgreSQL {to}? The pause follows another rehearsal."))?;
        before = check;
    }

    let outcome = start_and_follow(client, body(false), &before).await?;
    out.print(&outcome, &format_state(&outcome))?;
    failure_of(&outcome).map_or(Ok(()), Err)
}

/// Returns the error with which the command ends after the check or upgrade `outcome`.
fn failure_of(outcome: &MajorUpgradeStatus) -> Option<CliError> {
    if !outcome.obstacles.is_empty() {
        let text = "PostgreSQL was not upgraded. Remove the obstacles, and run the command again";
        Some(CliError::Refused(text.to_owned()))
    } else if outcome.phase == Some(MajorUpgradePhase::Aborted) || outcome.is_rolled_back {
        Some(anyhow!("{}", capitalize(&outcome.detail)).into())
    } else {
        None
    }
}

/// Starts an upgrade or a check, or attaches to the same one, and returns its outcome.
async fn start_and_follow(
    client: &ApiClient,
    body: MajorUpgradeBody,
    before: &MajorUpgradeStatus,
) -> Result<MajorUpgradeStatus, CliError> {
    let is_same = |status: &MajorUpgradeStatus| status.to == Some(body.to) && status.is_check == body.check;
    let started = match send(client, MajorUpgradeRequest::Start(body.clone())).await {
        Ok(started) => started,
        // The record shows whether the request has arrived. A check's response has more than its record.
        Err(error) if error.code == ErrorCode::Unknown && !body.check => {
            print_escaped_to_stderr(&error.message)?;
            let is_new = |status: &MajorUpgradeStatus| status.id > before.id || status.is_running();
            let found = follow(client, |status| is_new(status) && is_same(status), |_| None).await?;
            MajorUpgradeStatus { changed: found.id > before.id, ..found }
        }
        Err(error) => return Err(error.into()),
    };
    if !started.is_running() {
        return Ok(started);
    }

    if !started.is_check {
        print_escaped_to_stderr(
            "The upgrade continues if this command is interrupted. `hasup postgres upgrade --cancel` ends it.",
        )?;
    }
    let mut outcome = follow(client, |status| status.id == started.id, step_while_running).await?;
    outcome.changed = started.changed && !started.is_check && outcome.phase == Some(MajorUpgradePhase::Done);

    if started.is_check {
        let of_request = started.obstacles.into_iter().filter(|it| !outcome.obstacles.contains(it)).collect::<Vec<_>>();
        outcome.obstacles.extend(of_request);
        outcome.way_back = started.way_back;
        outcome.next_loss_blocks_commits = started.next_loss_blocks_commits;
        outcome.way_back_is_backup = started.way_back_is_backup;
    }
    Ok(outcome)
}

fn step_while_running(status: &MajorUpgradeStatus) -> Option<String> {
    match status.held_back() {
        Some(node) if status.is_roll_back_pending => Some(format!("{node} verifies its database")),
        _ => status.is_running().then(|| status.detail.clone()),
    }
}

/// Polls the upgrade that `is_wanted` selects, and shows the step that `pending` returns. Returns the first status for
/// which there is none.
async fn follow(
    client: &ApiClient,
    is_wanted: impl Fn(&MajorUpgradeStatus) -> bool,
    mut pending: impl FnMut(&MajorUpgradeStatus) -> Option<String>,
) -> Result<MajorUpgradeStatus, CliError> {
    let mut progress = ProgressLine::default();
    let mut seen_at = Instant::now();
    loop {
        let latest = send(client, MajorUpgradeRequest::Status).await.ok();
        if let Some(status) = latest.filter(|status| !status.is_outdated && is_wanted(status)) {
            let Some(step) = pending(&status) else {
                progress.finish()?;
                return Ok(status);
            };
            progress.show_step(&step)?;
            seen_at = Instant::now();
        } else if seen_at.elapsed() > SILENCE_TIMEOUT {
            progress.finish()?;
            let text = "This node reports nothing about the upgrade, which may be continuing. Run `hasup postgres \
                        upgrade` and `hasup history` on another node";
            return Err(ApiError::new(ErrorCode::Unknown, text).into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Gives up the way back, and waits until the held-back node has caught up.
async fn finish(
    client: &ApiClient,
    is_confirmed: bool,
    before: &MajorUpgradeStatus,
    out: OutputWriter,
) -> Result<(), CliError> {
    // A running upgrade may hold a node back by the time that the request arrives.
    if !is_confirmed && (before.way_back.is_some() || before.is_outdated) {
        print_escaped_to_stderr(&finish_question(before))?;
        confirm("Give up the way back?")?;
    }
    let finished = send(client, MajorUpgradeRequest::Finish).await?;

    let mut progressed_at = Instant::now();
    let pending = |status: &MajorUpgradeStatus| {
        if status.catching_up.iter().any(|node| node.stalled.is_none()) {
            progressed_at = Instant::now();
        }
        let first = status.catching_up.first().filter(|_| progressed_at.elapsed() < STALL_TIMEOUT);
        first.map(|it| format!("{} {}", it.node, it.stalled.as_deref().unwrap_or("takes a base backup")))
    };
    let outcome = follow(client, |status| status.id >= finished.id, pending).await?;

    let outcome = MajorUpgradeStatus { changed: finished.changed, ..outcome };
    out.print(&outcome, &format_state(&outcome))
}

/// Goes back to the former version, and waits until it accepts writes.
async fn roll_back(
    client: &ApiClient,
    is_confirmed: bool,
    before: &MajorUpgradeStatus,
    out: OutputWriter,
) -> Result<(), CliError> {
    // Without a quorum, this node may not know of a way back that exists by the time that the request arrives.
    let has_way_back = before.way_back.is_some() && !before.is_roll_back_pending;
    if has_way_back || (before.is_outdated && !is_confirmed) {
        print_escaped_to_stderr(&roll_back_question(before))?;
        if !is_confirmed {
            confirm("Roll back, and discard these writes?")?;
        }
    }

    // Clients have kept writing while the operator was reading.
    let latest = send(client, MajorUpgradeRequest::Status).await?;
    let requested = send(client, MajorUpgradeRequest::RollBack).await?;
    let mut outcome = follow(client, |status| status.id == requested.id, step_while_running).await?;

    outcome.changed = requested.changed && outcome.is_rolled_back;
    if outcome.is_rolled_back {
        outcome.discarded_transactions = latest.discarded_transactions;
    }
    let unchanged = if before.is_rolled_back { "Nothing was changed.\n" } else { "" };
    out.print(&outcome, &format!("{unchanged}{}", format_state(&outcome)))?;
    if outcome.is_rolled_back {
        return Ok(());
    }

    let why = outcome.reason.as_deref().unwrap_or("the way back was given up in the meantime");
    Err(anyhow!("The roll-back has failed: {why}. The database was not changed").into())
}
