//! `hasup chaos run`: plays a schedule against a cluster on hosts of its own, heals everything, and judges. A cluster that runs already is
//! left to `fleet`.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use super::application::Application;
use super::inventory::Inventory;
use super::machine::Machine;
use super::operator::Declined;
use super::range::{Range, look_for_traces, tell_all};
use super::report::Record;
use super::{fleet, html, scratch, whole_millis};
use hasup_core::schedule::kinds::{Kind, Need};
use hasup_core::schedule::random;
use hasup_core::schedule::{Addresses, HOSTS_MAX, Schedule, hosts_needed, pace, span};
use hasup_core::sys::fs::write_volatile;
use hasup_core::sys::input::read_text;

/// Play a schedule of faults against a cluster on hosts of its own, and judge it
#[derive(Debug, Clone, clap::Args)]
#[command(group(clap::ArgGroup::new("what").required(true).args(["schedule", "seed"])))]
pub struct RunArgs {
    /// The schedule, one statement a line: `at 5s crash active`, `at 12s boot`, `end 40s`
    #[arg(long, value_name = "FILE")]
    pub schedule: Option<PathBuf>,
    /// Faults by chance instead: a number gives the same schedule each time
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// How long faults by chance go on, from 10s to 24h
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration, conflicts_with = "schedule")]
    pub duration: Duration,
    /// How many hosts, named n1, n2, …; without it three, or as many as the schedule names
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=i64::from(HOSTS_MAX)))]
    pub hosts: Option<u8>,
    /// Folder for journals, logs and the report, made when absent; without it they are removed after a run that is ok
    #[arg(long, value_name = "DIR")]
    pub report: Option<PathBuf>,
    /// Print nothing but JSON on standard output; progress goes to standard error
    #[arg(long)]
    pub json: bool,
    /// A kind of fault that this machine may go without; otherwise, a run that must skip one is inconclusive
    #[arg(long, value_name = "KIND")]
    pub allow_skip: Vec<Kind>,
    /// How often each writer writes a row, as 25ms on a machine with few processors; without it each 5ms
    #[arg(long, value_name = "TIME", value_parser = pace)]
    pub pace: Option<Duration>,
    /// What `upgrade` steps put in place; without it, another copy of this program
    #[arg(long, value_name = "FILE")]
    pub upgrade_to: Option<PathBuf>,
    /// Options of the cluster, as check_ttl_multiplier=0.5
    #[arg(long, value_name = "K=V")]
    pub options: Vec<String>,
    /// The application that is proven together with the cluster
    #[command(flatten)]
    pub application: Application,
    /// Break the running cluster of this file instead of one that is made for it
    #[arg(long, value_name = "FILE", conflicts_with_all = ["hosts", "options", "pace", "seed"])]
    pub inventory: Option<PathBuf>,
    /// The name of that cluster: says that it is meant, where nobody is asked
    #[arg(long, value_name = "NAME", requires = "inventory")]
    pub cluster: Option<String>,
}

/// A run that is to be.
pub(super) struct Plan {
    pub(super) schedule: Schedule,
    /// The seed that the schedule came from.
    pub(super) seed: Option<u64>,
    /// How long its faults by chance go on.
    pub(super) duration: Option<Duration>,
    pub(super) hosts: u8,
    pub(super) allow_skip: Vec<Kind>,
    /// What `upgrade` steps put in place, where that is another program.
    pub(super) upgrade_to: Option<PathBuf>,
    /// The application that is proven together with the cluster.
    pub(super) application: Application,
    /// Files that tell what is to come, which the hosts find empty.
    pub(super) hidden: Vec<PathBuf>,
    /// The folder that is kept.
    pub(super) report: Option<PathBuf>,
    /// Whether standard output is for JSON alone.
    pub(super) json: bool,
}

/// Runs the schedule and returns the exit status: 0 where every promise was kept, else 1.
///
/// # Errors
/// [`Declined::Usage`] where the schedule cannot be read; else that nothing could be judged for want of the machine: no root, no tools.
pub async fn run(args: RunArgs) -> anyhow::Result<u8> {
    let inventory = args.inventory.as_deref().map(Inventory::read).transpose()?;
    let text = args.schedule.as_ref().map(|path| {
        let unread =
            |error| usage(format!("could not read the schedule {} ({error}). Nothing was started", path.display()));
        read_text(path).map_err(unread)
    });
    let text = text.transpose()?;
    let hosts = args.hosts.unwrap_or_else(|| hosts_needed(text.as_deref().unwrap_or_default()));
    let names = inventory.as_ref().map_or_else(|| names(hosts), |it| it.nodes.keys().cloned().collect());
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut schedule = match (&text, args.seed) {
        (Some(text), _) => Schedule::parse(text, &names).map_err(usage)?,
        (None, Some(_)) if names.len() < 2 => {
            bail!(usage("faults by chance need two hosts or more. Nothing was started"))
        }
        (None, seed) => random::schedule(seed.unwrap_or_default(), args.duration, &names),
    };
    schedule.options.extend(args.options);
    if text.is_none() && inventory.is_none() {
        schedule.take_new_lease();
    }
    schedule.pace = args.pace.or(schedule.pace);
    let by_chance = args.seed.filter(|_| args.schedule.is_none());
    if let Some(inventory) = &inventory {
        fleet::check(&schedule)?;
        fleet::confirm(inventory, args.cluster.as_deref())?;
    }
    let plan = Plan {
        schedule,
        seed: by_chance,
        duration: by_chance.map(|_| args.duration),
        hosts,
        allow_skip: args.allow_skip,
        upgrade_to: args.upgrade_to.map(|file| program(&file)).transpose()?,
        application: args.application.found()?,
        hidden: args.schedule.into_iter().collect(),
        report: args.report,
        json: args.json,
    };
    let record = match inventory {
        Some(inventory) => fleet::execute(plan, inventory).await?,
        None => execute(plan).await?,
    };
    println!("{}", serde_json::to_string(&record.report)?);
    Ok(u8::from(!record.report.ok))
}

/// Returns that what was typed, or stands in the schedule, cannot be played.
fn usage(why: impl std::fmt::Display) -> Declined {
    Declined::Usage(why.to_string())
}

/// Returns the names of so many hosts.
pub(super) fn names(hosts: u8) -> Vec<String> {
    (1..=hosts).map(|number| format!("n{number}")).collect()
}

/// Prints a line of progress: on standard error where standard output is for JSON alone.
pub(super) fn say(json: bool, line: &str) {
    // A reader that has gone is no reason to leave hosts behind.
    let _ = if json { writeln!(std::io::stderr(), "{line}") } else { writeln!(std::io::stdout(), "{line}") };
}

/// Makes the hosts, plays the schedule on them, judges, and leaves the folder with the report where it is to be kept or the verdict is
/// not `ok`.
///
/// # Errors
/// When nothing could be judged for want of the machine, or the report not be written.
pub(super) async fn execute(plan: Plan) -> anyhow::Result<Record> {
    let machine = Machine::look();
    if let Some(why) = machine.lacks(Need::OF_HOSTS) {
        bail!("this machine cannot play a schedule, so nothing was started: {why}");
    }
    let Plan { schedule, json, .. } = plan;
    if let Some(why) = machine.lacks(&[Need::Disks]).filter(|_| schedule.disks) {
        bail!("the schedule says `disks`, and this machine has none for its hosts, so nothing was started: {why}");
    }
    if let Some(why) = machine.lacks(&[Need::Rules]).filter(|_| schedule.addresses == Addresses::Translated) {
        bail!(
            "the schedule says `addresses translated`, and this machine translates none, so nothing was started: {why}"
        );
    }
    let (dir, keep) = folder(plan.report.as_deref())?;
    let started = Instant::now();
    let tell = move |line: &str| say(json, &format!("{:7.1} s  {line}", started.elapsed().as_secs_f64()));
    let mut interrupted = signal(SignalKind::interrupt()).context("await SIGINT")?;
    let mut terminated = signal(SignalKind::terminate()).context("await SIGTERM")?;
    // Who is under test must not know what comes: the hosts find these files empty, and the schedule is written down when they are gone.
    let hidden: Vec<PathBuf> = plan.hidden.iter().filter_map(|path| fs::canonicalize(path).ok()).collect();
    let names = names(plan.hosts);
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut range = Range::set_up(&names, dir.clone(), &schedule, plan.application.clone(), machine, &hidden, &tell)?;
    if let Some(program) = &plan.upgrade_to {
        range.upgrade_to(program.clone());
    }
    let result = tokio::select! {
        result = range.play(&schedule, &plan.allow_skip, &tell) => result,
        _ = interrupted.recv() => Err(anyhow::anyhow!("interrupted")),
        _ = terminated.recv() => Err(anyhow::anyhow!("interrupted")),
    };
    let (mut report, timeline) = range.judge(result, &schedule).await;
    let traces = range.traces();
    drop(range);
    tell("the hosts are gone");
    look_for_traces(&mut report, &traces);
    tell_all(&report, &tell);
    let record = Record {
        report,
        seed: plan.seed,
        duration_ms: plan.duration.map(whole_millis),
        hosts: plan.hosts,
        allow_skip: plan.allow_skip,
        upgrade_to: plan.upgrade_to,
        application: plan.application,
        on_running_cluster: false,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        schedule: schedule.to_string(),
        timeline,
    };
    store(&record, &dir, keep, &tell)?;
    Ok(record)
}

/// Removes what was put into a folder of [`folder`] before it turned out that nothing would be done; one that was named stays, empty.
pub(super) fn give_up(dir: &Path, keep: bool) {
    let files = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    files.for_each(|path| drop(fs::remove_file(path)));
    if !keep {
        let _ = fs::remove_dir(dir);
    }
}

/// Writes the report into the folder where that is kept, or the verdict is not `ok`; else removes the folder.
pub(super) fn store(record: &Record, dir: &Path, keep: bool, tell: &dyn Fn(&str)) -> anyhow::Result<()> {
    if keep || !record.report.ok {
        let put = |name: &str, text: String| {
            write_volatile(&dir.join(name), text.as_bytes()).with_context(|| format!("write {name}"))
        };
        put("schedule.chaos", record.schedule.clone())?;
        put("report.json", format!("{}\n", serde_json::to_string(record)?))?;
        put("report.html", html::page(record))?;
        tell(&format!("report.html, report.json, journals and logs are in {}", dir.display()));
    } else {
        fs::remove_dir_all(dir).with_context(|| format!("remove {}", dir.display()))?;
    }
    Ok(())
}

/// Returns the whole path of a program, and that it is one.
fn program(file: &Path) -> anyhow::Result<PathBuf> {
    let whole = fs::canonicalize(file).with_context(|| format!("find {}; nothing was started", file.display()))?;
    let about = fs::metadata(&whole).with_context(|| format!("look at {}", whole.display()))?;
    if !about.is_file() || about.permissions().mode() & 0o111 == 0 {
        bail!("{} is no program; nothing was started", whole.display());
    }
    Ok(whole)
}

/// Reads how long faults by chance go on.
fn duration(text: &str) -> Result<Duration, String> {
    let duration = span(text)?;
    if duration < Duration::from_secs(10) {
        return Err(format!("`{text}` is too short for a fault and for what follows; use 10s to 24h"));
    }
    Ok(duration)
}

/// Returns the folder to work in, which is empty, and whether it is kept in any case.
pub(super) fn folder(report: Option<&Path>) -> anyhow::Result<(PathBuf, bool)> {
    let (dir, made) = match report {
        Some(dir) => (dir.to_owned(), fs::create_dir_all(dir)),
        None => {
            // Short, as PostgreSQL's Unix sockets lie below it. It must be new: everybody may put a link of that name there.
            let dir = scratch::place("--report")?.join(format!("hasup-chaos.{}", std::process::id()));
            let made = fs::create_dir(&dir);
            (dir, made)
        }
    };
    made.with_context(|| format!("make {}", dir.display()))?;
    if fs::read_dir(&dir).is_ok_and(|mut entries| entries.next().is_some()) {
        bail!("{} is not empty; nothing was started. Name an empty or absent folder", dir.display());
    }
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).context("open the folder")?;
    Ok((fs::canonicalize(&dir).with_context(|| format!("find {}", dir.display()))?, report.is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_works_in_an_empty_folder_and_in_one_of_its_own_where_none_is_named() {
        let outer = tempfile::tempdir().unwrap();
        let named = outer.path().join("a/b");
        assert_eq!(folder(Some(&named)).unwrap(), (fs::canonicalize(&named).unwrap(), true));
        fs::write(named.join("thesis.txt"), "").unwrap();
        assert!(folder(Some(&named)).unwrap_err().to_string().contains("is not empty; nothing was started"));

        let own = scratch::place("").unwrap().join(format!("hasup-chaos.{}", std::process::id()));
        let target = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(target.path(), &own).unwrap();
        assert!(folder(None).is_err(), "somebody else's link");
        fs::remove_file(&own).unwrap();
        assert_eq!(folder(None).unwrap(), (own.clone(), false));
        fs::remove_dir(&own).unwrap();
    }
}
