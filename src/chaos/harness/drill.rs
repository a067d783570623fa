//! `hasup chaos drill`: tests an operator's own cluster while it serves clients.
//!
//! A drill runs the steps that the operator chooses, by default a switchover to a standby and back. Its own client
//! measures write gaps and lost rows. Before each step it checks that the cluster could survive the loss of a node, and
//! stops if not. It writes a report, and removes the separate schema that holds its rows.
//!
//! - Pure logic: [`plan`] (the table of steps), [`safety`] (safety checks before a step), [`window`],
//!   [`report`].
//! - `runner` executes the steps, and `machines` those that need access to a machine.
//!
//! A drill repairs nothing. When it stops, it leaves the cluster as it is and tells the operator what to do.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use hasup_base::sys::fs::write_volatile;
use hasup_chaos_schedule::parse_schedule_duration;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use super::remote::client::LiveClusterTestClient;
use super::remote::inventory::Inventory;
use super::remote::operator::{ClusterAccessOptions, CommandDeclinedError, HasupCommandRunner, require_database};
use super::report::{RunReport, html};
use super::run::{create_work_dir, discard_work_dir, print_progress};
use super::whole_millis;

mod machines;
pub mod plan;
pub mod report;
mod runner;
pub mod safety;
pub mod window;

use hasup_base::types::units::parse_size;
use plan::{DrillAction, DrillStep, DrillStepInventoryNeed};
use report::{DrillObjective, DrillRecord, DrillSummary};
use runner::DrillRunner;
use window::DailyTimeWindow;

/// Test your own running cluster while it serves clients
///
/// Switches over and back, measures the effect, and stops if a risk appears.
#[derive(Debug, Clone, clap::Args)]
pub struct DrillArgs {
    /// Steps to run, in this order; see `hasup chaos drill --list-steps`
    #[arg(long, value_name = "STEP", value_delimiter = ',', default_value = "switchover")]
    pub steps: Vec<DrillAction>,
    /// Longest acceptable time without an acknowledged write
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_schedule_duration)]
    pub objective_gap: Duration,
    /// Number of acknowledged rows that may be lost
    #[arg(long, value_name = "ROWS", default_value_t = 0)]
    pub objective_loss: usize,
    /// Maximum replication lag of a standby before a step
    #[arg(long, value_name = "SIZE", default_value = "16MB", value_parser = parse_size)]
    pub lag_max: u64,
    /// How long to wait between steps for a temporary risk to clear
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_schedule_duration)]
    pub patience: Duration,
    /// Run steps only between these times of day (UTC), such as 22:00-04:00
    #[arg(long, value_name = "FROM-TO")]
    pub window: Option<DailyTimeWindow>,
    /// Accept the cluster's current warnings; a new one stops the drill
    #[arg(long)]
    pub despite_warnings: bool,
    /// Start without asking for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Directory for the report, journals and logs, created if missing
    ///
    /// Without it, they are removed after a successful drill.
    #[arg(long, value_name = "DIR")]
    pub report: Option<PathBuf>,
    /// Inventory file that describes how to reach the cluster's machines
    ///
    /// Required for steps that run commands on a machine.
    #[arg(long, value_name = "FILE")]
    pub inventory: Option<PathBuf>,
    /// File with the client's connection string [default: from `hasup dsn`]
    #[arg(long, value_name = "FILE")]
    pub dsn_file: Option<PathBuf>,
    /// List the available steps and exit
    #[arg(long)]
    pub list_steps: bool,
}

/// The JSON summary that a drill prints as its last line: the report without the timeline.
#[derive(Serialize)]
struct DrillJsonSummary<'a> {
    drill: &'a DrillSummary,
    #[serde(flatten)]
    report: &'a RunReport,
}

/// Runs the drill and returns the exit status: 0 if all steps completed and met the objective, otherwise 1.
///
/// # Errors
/// [`CommandDeclinedError`] if nothing was done, or the error that prevented the report.
pub async fn run(args: DrillArgs, reach: ClusterAccessOptions) -> anyhow::Result<u8> {
    if args.list_steps {
        let text = if reach.json { serde_json::to_string(&steps_as_json())? } else { steps_as_text() };
        // A closed pipe is not a failure.
        print_progress(false, &text);
        return Ok(0);
    }
    let steps = plan::steps(&args.steps);
    let inventory = args.inventory.as_deref().map(Inventory::read).transpose()?;
    if let Some(step) =
        steps.iter().find(|step| inventory.is_none() && step.info().needs != DrillStepInventoryNeed::Nothing)
    {
        bail!(CommandDeclinedError::Usage(format!(
            "`{step}` needs access to the machine. Nothing was done. Use --inventory to specify how to reach the \
             machines"
        )));
    }
    let json = reach.json;
    let words = inventory.as_ref().map_or(reach.flags, Inventory::connection_flags);
    let (dir, keep) = create_work_dir(args.report.as_deref())?;
    let began = prepare_drill(&args, &steps, inventory, HasupCommandRunner::new(words)?, &dir, json).await;
    let play = match began {
        Ok(play) => play,
        Err(error) => {
            // Nothing was done, so there is nothing to report.
            discard_work_dir(&dir, keep);
            return Err(error);
        }
    };
    let record = run_and_finish(play, json).await?;
    let is_ok = record.record.report.ok;
    if keep || !is_ok {
        write_report_files(&dir, &record)?;
        print_progress(json, &format!("report.html, report.json and journals are in {}", dir.display()));
    } else {
        fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))?;
    }
    if json {
        println!(
            "{}",
            serde_json::to_string(&DrillJsonSummary { drill: &record.drill, report: &record.record.report })?
        );
    }
    Ok(u8::from(!is_ok))
}

/// Checks that the first step is safe, shows the plan and asks for confirmation. If this fails, nothing has been
/// changed.
async fn prepare_drill(
    args: &DrillArgs,
    steps: &[DrillStep],
    inventory: Option<Inventory>,
    operator: HasupCommandRunner,
    dir: &Path,
    json: bool,
) -> anyhow::Result<DrillRunner> {
    let view = operator.status().await?;
    require_database(&view)?;
    inventory.as_ref().map_or(Ok(()), |inventory| inventory.check_matches_cluster(&view))?;
    let dsn_file = args.dsn_file.as_ref().or(inventory.as_ref().and_then(|inventory| inventory.dsn_file.as_ref()));
    let told = operator.dsn(dsn_file.map(PathBuf::as_path)).await?;
    let client = LiveClusterTestClient::new(&view, &told, dir)?;
    let accepted =
        if args.despite_warnings { view.cluster.warnings.iter().cloned().collect() } else { BTreeSet::new() };
    let objective = DrillObjective { gap_ms: whole_millis(args.objective_gap), loss: args.objective_loss };
    let mut play = DrillRunner::new(operator, client, &view, steps.to_vec(), objective);
    (play.lag_max, play.risk_timeout, play.window, play.accepted) =
        (args.lag_max, args.patience, args.window, accepted);
    play.machines = inventory.map(|inventory| inventory.nodes).unwrap_or_default();
    machines::check_drill_machine_access(&play, &view).await?;
    let risks = play.run_safety_checks(0).await?;
    if !risks.is_empty() {
        let lines: Vec<String> = risks.iter().map(|risk| format!("{}: {}", risk.what, risk.cure)).collect();
        bail!(CommandDeclinedError::Refused(format!(
            "a drill would be a risk now. Nothing was done.\n  {}",
            lines.join("\n  ")
        )));
    }
    play.client.check_drill_schema_available(&play.original_active).await?;
    print_progress(json, &describe_drill(&play));
    confirm(args.yes)?;
    Ok(play)
}

/// Returns the description of the drill that the operator reads before confirming.
fn describe_drill(play: &DrillRunner) -> String {
    let DrillObjective { gap_ms, loss } = play.objective;
    let window = play.window.map(|window| format!("\nSteps run only from {window}.")).unwrap_or_default();
    format!(
        "A drill on the cluster {}, which keeps serving its users. {} is active.\n{}Objective: no write gap longer \
         than {gap_ms} ms, {} acknowledged rows lost.\nBefore each step it checks whether losing a node would lose \
         anything, and stops if it would.{window}",
        play.cluster,
        play.original_active,
        plan::format_drill_plan(&play.steps, &play.original_active),
        if loss == 0 { "no".to_owned() } else { format!("at most {loss}") },
    )
}

fn confirm(yes: bool) -> anyhow::Result<()> {
    if yes {
        return Ok(());
    }
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        let text = "cannot ask for confirmation, because standard input is not a terminal. Nothing was done. Use `--yes` \
             to start without confirmation";
        bail!(CommandDeclinedError::Refused(text.to_owned()));
    }
    // Ask on standard error, because standard output may be reserved for JSON.
    let _ = write!(std::io::stderr(), "Go on? [y/N] ");
    let mut line = String::new();
    stdin.lock().read_line(&mut line).context("read the answer")?;
    match line.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => bail!(CommandDeclinedError::Refused("the drill was not confirmed. Nothing was done".to_owned())),
    }
}

/// Runs the steps until the last one, a risk or a signal, and then cleans up.
async fn run_and_finish(mut play: DrillRunner, json: bool) -> anyhow::Result<DrillRecord> {
    let started = Instant::now();
    let tell = move |line: &str| print_progress(json, &format!("{:7.1} s  {line}", started.elapsed().as_secs_f64()));
    let mut interrupted = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    let mut terminated = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let result = tokio::select! {
        result = play.run_drill_steps(&tell) => result,
        _ = interrupted.recv() => Err(anyhow::anyhow!("the drill was interrupted")),
        _ = terminated.recv() => Err(anyhow::anyhow!("the drill was interrupted")),
    };
    let record = play.finish(result, &tell).await;
    let judgement = &record.record.report.judgement;
    tell(&format!("verdict: {}", judgement.verdict.as_str()));
    judgement.why.iter().for_each(|why| tell(&format!("  {why}")));
    record.drill.left_to_do.iter().for_each(|left| tell(left));
    Ok(record)
}

fn write_report_files(dir: &Path, record: &DrillRecord) -> anyhow::Result<()> {
    let put = |name: &str, text: String| {
        write_volatile(&dir.join(name), text.as_bytes()).with_context(|| format!("write {name}"))
    };
    let what = format!("a drill on the cluster {}, which was serving,", record.drill.cluster);
    put("report.json", format!("{}\n", serde_json::to_string(record)?))?;
    put(
        "report.html",
        html::render_report_with_extra_html(&record.record, &what, &report::render_drill_section_html(&record.drill)),
    )
}

fn steps_as_json() -> serde_json::Value {
    let row = |row: &plan::DrillStepInfo| serde_json::json!({"step": row.name, "does": row.description, "clients": row.client_impact});
    plan::STEPS.iter().map(row).collect()
}

fn steps_as_text() -> String {
    let row = |row: &plan::DrillStepInfo| {
        format!("{:<16} {}\n{:<16} clients: {}", row.name, row.description, "", row.client_impact)
    };
    plan::STEPS.iter().map(row).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yes_flag_skips_confirmation() {
        assert!(confirm(true).is_ok());
    }
}
