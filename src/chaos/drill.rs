//! `hasup chaos drill`: an operator proves his own, running cluster, while it serves.
//!
//! It takes steps that the operator dares, by default a switchover to a standby and back; a client of its own measures how long nobody
//! took writes and whether a row is lost. Before each step it looks whether the cluster would bear the loss of a node right now, and stops
//! where it would not. What a drill leaves behind is a report; its rows lie in a schema of their own, which it removes.
//!
//! - Pure: [`plan`] (the table of steps), [`guard`] (may the next one be taken), [`window`], [`report`].
//! - `play` takes the steps, `machines` those that need a hand on one.
//!
//! Absent: anything that repairs. A drill that stops leaves the cluster as it is and says what a person can do.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use super::guest::Guest;
use super::inventory::Inventory;
use super::operator::{Declined, Operator, Reach};
use super::report::Report;
use super::run::{folder, give_up, say};
use super::{html, whole_millis};
use hasup_core::schedule::span;
use hasup_core::sys::fs::write_volatile;

pub mod guard;
mod machines;
pub mod plan;
mod play;
pub mod report;
pub mod window;

use hasup_core::types::units::parse_size;
use plan::{Deed, Needs, Step};
use play::Play;
use report::{Course, DrillRecord, Objective};
use window::Window;

/// Prove your own running cluster while it serves: switch over and back, measure, and stop where a risk appears
#[derive(Debug, Clone, clap::Args)]
pub struct DrillArgs {
    /// What to dare, in this order; `hasup chaos drill --list-steps` tells what there is
    #[arg(long, value_name = "STEP", value_delimiter = ',', default_value = "switchover")]
    pub steps: Vec<Deed>,
    /// The longest time without an acknowledged write that is good enough
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = span)]
    pub objective_gap: Duration,
    /// How many acknowledged rows may be lost
    #[arg(long, value_name = "ROWS", default_value_t = 0)]
    pub objective_loss: usize,
    /// How far a standby may be behind before a step
    #[arg(long, value_name = "SIZE", default_value = "16MB", value_parser = parse_size)]
    pub lag_max: u64,
    /// How long a risk may take to pass between two steps, as when a standby comes back
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = span)]
    pub patience: Duration,
    /// Take steps only between these times of the day, in UTC; example: 22:00-04:00
    #[arg(long, value_name = "FROM-TO")]
    pub window: Option<Window>,
    /// Accept the warnings that the cluster gives now; a new one stops the drill
    #[arg(long)]
    pub despite_warnings: bool,
    /// Begin without a question
    #[arg(long)]
    pub yes: bool,
    /// Folder for report, journals and logs, made when absent; without it they are removed after a drill that is ok
    #[arg(long, value_name = "DIR")]
    pub report: Option<PathBuf>,
    /// File that says where the cluster is and how its machines are reached, for steps that need a hand there
    #[arg(long, value_name = "FILE")]
    pub inventory: Option<PathBuf>,
    /// File with the connection string of the drill's client; default: what `hasup dsn` says
    #[arg(long, value_name = "FILE")]
    pub dsn_file: Option<PathBuf>,
    /// List the steps and end
    #[arg(long)]
    pub list_steps: bool,
}

/// The last line of a drill: its report without the timeline.
#[derive(Serialize)]
struct Last<'a> {
    drill: &'a Course,
    #[serde(flatten)]
    report: &'a Report,
}

/// Plays the drill and returns the exit status: 0 where all of it was done and met the objective, else 1.
///
/// # Errors
/// [`Declined`] where nothing was done; else what kept the drill from its report.
pub async fn run(args: DrillArgs, reach: Reach) -> anyhow::Result<u8> {
    if args.list_steps {
        let text = if reach.json { serde_json::to_string(&list())? } else { list_as_text() };
        // A reader that has seen enough is no failure.
        say(false, &text);
        return Ok(0);
    }
    let steps = plan::steps(&args.steps);
    let inventory = args.inventory.as_deref().map(Inventory::read).transpose()?;
    if let Some(step) = steps.iter().find(|step| inventory.is_none() && step.row().needs != Needs::Nothing) {
        bail!(Declined::Usage(format!(
            "`{step}` needs a hand on the machine. Nothing was done. Say by --inventory how the machines are reached"
        )));
    }
    let json = reach.json;
    let words = inventory.as_ref().map_or(reach.words, Inventory::words);
    let (dir, keep) = folder(args.report.as_deref())?;
    let began = begin(&args, &steps, inventory, Operator::new(words)?, &dir, json).await;
    let play = match began {
        Ok(play) => play,
        Err(error) => {
            // Nothing was done, so there is nothing to tell of it.
            give_up(&dir, keep);
            return Err(error);
        }
    };
    let record = play_out(play, json).await?;
    let is_ok = record.record.report.ok;
    if keep || !is_ok {
        store(&dir, &record)?;
        say(json, &format!("report.html, report.json and journals are in {}", dir.display()));
    } else {
        fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))?;
    }
    if json {
        println!("{}", serde_json::to_string(&Last { drill: &record.drill, report: &record.record.report })?);
    }
    Ok(u8::from(!is_ok))
}

/// Looks whether the first step may be taken, shows the plan and asks; nothing has been done when this fails.
async fn begin(
    args: &DrillArgs,
    steps: &[Step],
    inventory: Option<Inventory>,
    operator: Operator,
    dir: &Path,
    json: bool,
) -> anyhow::Result<Play> {
    let view = operator.view().await?;
    inventory.as_ref().map_or(Ok(()), |inventory| inventory.check(&view))?;
    let dsn_file = args.dsn_file.as_ref().or(inventory.as_ref().and_then(|inventory| inventory.dsn_file.as_ref()));
    let told = operator.dsn(dsn_file.map(PathBuf::as_path)).await?;
    let client = Guest::new(&view, &told, dir)?;
    let accepted =
        if args.despite_warnings { view.cluster.warnings.iter().cloned().collect() } else { BTreeSet::new() };
    let objective = Objective { gap_ms: whole_millis(args.objective_gap), loss: args.objective_loss };
    let mut play = Play::new(operator, client, &view, steps.to_vec(), objective);
    (play.lag_max, play.patience, play.window, play.accepted) = (args.lag_max, args.patience, args.window, accepted);
    play.machines = inventory.map(|inventory| inventory.nodes).unwrap_or_default();
    play.check_hands(&view).await?;
    let risks = play.look(0).await?;
    if !risks.is_empty() {
        let lines: Vec<String> = risks.iter().map(|risk| format!("{}: {}", risk.what, risk.cure)).collect();
        bail!(Declined::Refused(format!("a drill would be a risk now. Nothing was done.\n  {}", lines.join("\n  "))));
    }
    play.client.check(&play.home).await?;
    say(json, &intended(&play));
    confirm(args.yes)?;
    Ok(play)
}

/// Returns what an operator reads before he says yes.
fn intended(play: &Play) -> String {
    let Objective { gap_ms, loss } = play.objective;
    format!(
        "A drill on the cluster {}, which goes on serving its users. {} is active.\n{}\
         Objective: no write gap longer than {gap_ms} ms, {} acknowledged rows lost.\n\
         Before each step it looks whether losing a node would lose anything, and stops where it would.",
        play.cluster,
        play.home,
        plan::told(&play.steps, &play.home),
        if loss == 0 { "no".to_owned() } else { format!("at most {loss}") },
    )
}

fn confirm(yes: bool) -> anyhow::Result<()> {
    if yes {
        return Ok(());
    }
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        let text = "nobody is there to say yes, as standard input is no terminal. Nothing was done. `--yes` begins without a question";
        bail!(Declined::Refused(text.to_owned()));
    }
    // Where standard output is for JSON alone, a question is not for it.
    let _ = write!(std::io::stderr(), "Go on? [y/N] ");
    let mut line = String::new();
    stdin.lock().read_line(&mut line).context("read the answer")?;
    match line.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => bail!(Declined::Refused("that was no yes. Nothing was done".to_owned())),
    }
}

/// Takes the steps until the last one, a risk or a signal, and puts everything of the drill's away.
async fn play_out(mut play: Play, json: bool) -> anyhow::Result<DrillRecord> {
    let started = Instant::now();
    let tell = move |line: &str| say(json, &format!("{:7.1} s  {line}", started.elapsed().as_secs_f64()));
    let mut interrupted = signal(SignalKind::interrupt()).context("await SIGINT")?;
    let mut terminated = signal(SignalKind::terminate()).context("await SIGTERM")?;
    let result = tokio::select! {
        result = play.all(&tell) => result,
        _ = interrupted.recv() => Err(anyhow::anyhow!("the drill was interrupted")),
        _ = terminated.recv() => Err(anyhow::anyhow!("the drill was interrupted")),
    };
    let record = play.end(result, &tell).await;
    let judgement = &record.record.report.judgement;
    tell(&format!("verdict: {}", judgement.verdict.as_str()));
    judgement.why.iter().for_each(|why| tell(&format!("  {why}")));
    record.drill.left_to_do.iter().for_each(|left| tell(left));
    Ok(record)
}

fn store(dir: &Path, record: &DrillRecord) -> anyhow::Result<()> {
    let put = |name: &str, text: String| {
        write_volatile(&dir.join(name), text.as_bytes()).with_context(|| format!("write {name}"))
    };
    let what = format!("a drill on the cluster {}, which was serving,", record.drill.cluster);
    put("report.json", format!("{}\n", serde_json::to_string(record)?))?;
    put("report.html", html::page_of(&record.record, &what, &report::as_html(&record.drill)))
}

fn list() -> serde_json::Value {
    let row = |row: &plan::Row| serde_json::json!({"step": row.word, "does": row.does, "clients": row.cost});
    plan::STEPS.iter().map(row).collect()
}

fn list_as_text() -> String {
    let row = |row: &plan::Row| format!("{:<16} {}\n{:<16} clients: {}", row.word, row.does, "", row.cost);
    plan::STEPS.iter().map(row).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drill_begins_by_a_yes_alone() {
        assert!(confirm(true).is_ok());
    }
}
