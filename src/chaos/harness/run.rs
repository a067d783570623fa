//! `hasup chaos run`: runs a schedule against a cluster on simulated hosts, heals all faults, and checks the results.
//! `remote::run` handles existing clusters.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use hasup_base::sys::fs::write_volatile;
use hasup_base::sys::input::read_text;
use hasup_base::types::BootTime;
use hasup_chaos_schedule::features::Feature;
use hasup_chaos_schedule::kinds::{MachineCapability, ScheduleStepKind};
use hasup_chaos_schedule::layout::{Layout, ZoneSizes};
use hasup_chaos_schedule::{
    AddressingMode, HOSTS_MAX, Schedule, ScheduleError, consul, hosts_needed, parse_schedule_duration,
    parse_write_interval, random,
};
use tokio::time::Instant;

use super::capabilities::MachineCapabilities;
use super::remote::inventory::Inventory;
use super::remote::operator::CommandDeclinedError;
use super::remote::run;
use super::report::{RunRecord, html};
use super::stop_signals::StopSignals;
use super::testbed::application::Application;
use super::testbed::consul::read_version;
use super::testbed::{Testbed, add_leftover_verdict, print_verdicts, scratch};
use super::whole_millis;
use crate::testbed::judge;

/// The flags that exclude `--zones` and `--replicas`. A schedule file has statements for both instead.
const FLAGS_WITHOUT_LAYOUT: [&str; 6] = ["schedule", "no_postgres", "consul", "consul_binary", "features", "obstacles"];

/// Run a fault schedule against a test cluster and check the results
#[derive(Debug, Clone, clap::Args)]
#[command(group(clap::ArgGroup::new("what").required(true).args(["schedule", "seed"])))]
pub struct RunArgs {
    /// Schedule file with one statement per line
    ///
    /// Examples of statements: `at 5s crash active`, `at 12s boot`, `end 40s`.
    #[arg(long, value_name = "FILE")]
    pub schedule: Option<PathBuf>,
    /// Generate a random schedule; the same seed gives the same schedule
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Duration of the random schedule, from 10s to 24h
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_random_duration, conflicts_with = "schedule")]
    pub duration: Duration,
    /// Number of hosts, named n1, n2, …
    ///
    /// The default is three, five with `--consul`, or as many as the schedule, `--zones` and `--replicas` need.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=i64::from(HOSTS_MAX)))]
    pub hosts: Option<u8>,
    /// Directory for journals, logs and the report, created if missing
    ///
    /// Without it, they are removed after a successful run.
    #[arg(long, value_name = "DIR")]
    pub report: Option<PathBuf>,
    /// Print only JSON on standard output, and progress on standard error
    #[arg(long)]
    pub json: bool,
    /// Fault kind that may be skipped if this machine does not support it
    ///
    /// Otherwise, a run that has to skip a fault is inconclusive.
    #[arg(long, value_name = "KIND")]
    pub allow_skip: Vec<ScheduleStepKind>,
    /// Interval between the rows of each writer [default: 5ms]
    ///
    /// Use a longer one, such as 25ms, on a machine with few CPUs.
    #[arg(long, value_name = "TIME", value_parser = parse_write_interval)]
    pub pace: Option<Duration>,
    /// Binary that `upgrade` steps install [default: a copy of this one]
    #[arg(long, value_name = "FILE")]
    pub upgrade_to: Option<PathBuf>,
    /// Cluster options, such as check_ttl_multiplier=0.5
    #[arg(long, value_name = "KEY=VALUE")]
    pub options: Vec<String>,
    /// Test a cluster without a database, like the schedule statement `no-postgres`
    #[arg(long, conflicts_with = "inventory")]
    pub no_postgres: bool,
    /// Test Consul's servers and client agents, like the schedule statement `consul`
    #[arg(long, conflicts_with_all = ["inventory", "no_postgres"])]
    pub consul: bool,
    /// Add backups, the pool, notifications, access rules and operations to the random schedule
    ///
    /// Each seed enables a random subset of them, and of the faults.
    #[arg(long, requires = "seed", conflicts_with_all = ["schedule", "no_postgres", "consul", "consul_binary"])]
    pub features: bool,
    /// Make the random schedule break nodes that keep running, and then move the active role
    ///
    /// The faults are the `break` steps and a clock that is ahead. Each round takes up to two minutes.
    #[arg(long, requires = "seed", conflicts_with_all = ["schedule", "no_postgres", "consul", "consul_binary", "features"])]
    pub obstacles: bool,
    /// Data nodes in each zone of the random schedule's cluster, such as 2+2+1
    ///
    /// The cluster gets `durability=two_zones`, and some faults hit a whole zone.
    #[arg(long, value_name = "N+N…", conflicts_with_all = FLAGS_WITHOUT_LAYOUT)]
    pub zones: Option<ZoneSizes>,
    /// Number of replicas in the random schedule's cluster
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..i64::from(HOSTS_MAX)), conflicts_with_all = FLAGS_WITHOUT_LAYOUT)]
    pub replicas: Option<u8>,
    /// The application to test together with the cluster
    #[command(flatten)]
    pub application: Application,
    /// Inject faults into the existing cluster that this file describes
    #[arg(long, value_name = "FILE", conflicts_with_all = ["hosts", "options", "pace", "seed"])]
    pub inventory: Option<PathBuf>,
    /// Confirm the inventory's cluster by name instead of at a prompt
    #[arg(long, value_name = "NAME", requires = "inventory")]
    pub cluster: Option<String>,
}

/// The schedule and options of a chaos run that is about to start.
pub(super) struct RunPlan {
    pub(super) schedule: Schedule,
    /// The seed that generated the schedule, if it is random.
    pub(super) seed: Option<u64>,
    /// The duration of the random schedule.
    pub(super) duration: Option<Duration>,
    pub(super) hosts: u8,
    pub(super) allow_skip: Vec<ScheduleStepKind>,
    /// The binary that `upgrade` steps install, or `None` for a copy of the running one.
    pub(super) upgrade_to: Option<PathBuf>,
    /// The application to test together with the cluster.
    pub(super) application: Application,
    /// Files that contain the schedule. They appear empty on the hosts, so that the nodes under test cannot read it.
    pub(super) hidden: Vec<PathBuf>,
    /// The report directory that the user named, if any. It is kept even after a successful run.
    pub(super) report: Option<PathBuf>,
    /// Whether standard output is reserved for JSON.
    pub(super) json: bool,
}

/// Runs the schedule and returns the exit status: 0 if every guarantee held, otherwise 1.
///
/// # Errors
/// [`CommandDeclinedError::Usage`] if the schedule cannot be read. Also fails if the machine lacks a prerequisite, such
/// as root or a tool.
pub async fn run(args: RunArgs) -> anyhow::Result<u8> {
    let inventory = args.inventory.as_deref().map(Inventory::read).transpose()?;
    let text = args.schedule.as_ref().map(|path| {
        let unread = |error| {
            usage_error(format!("could not read the schedule {} ({error}). Nothing was started", path.display()))
        };
        read_text(path).map_err(unread)
    });
    let text = text.transpose()?;
    let asks_for_consul = args.consul || args.application.consul_binary.is_some();
    let text = text.map(|text| if asks_for_consul { format!("{text}\nconsul") } else { text });
    let is_consul = asks_for_consul || text.as_deref().is_some_and(consul::is_requested_by);
    let fewest_hosts = if is_consul { consul::DEFAULT_HOSTS } else { 0 };
    let layout = Layout { zones: args.zones, replicas: args.replicas.unwrap_or(0) };
    let hosts = args.hosts.unwrap_or_else(|| text.as_deref().map_or(layout.hosts(), hosts_needed).max(fewest_hosts));
    if let Some(problem) = layout.host_count_problem(hosts.into()) {
        bail!(usage_error(format!("{problem}. Nothing was started")));
    }
    let names = inventory.as_ref().map_or_else(|| host_names(hosts), |it| it.nodes.keys().cloned().collect());
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut schedule = match (&text, args.seed) {
        (Some(text), _) => Schedule::parse(text, &names).map_err(usage_error)?,
        (None, Some(_)) if names.len() < 2 => {
            bail!(usage_error("a random schedule needs two hosts or more. Nothing was started"))
        }
        (None, seed) if is_consul => consul::random_schedule(seed.unwrap_or_default(), args.duration, &names),
        (None, seed) if args.features => {
            random::schedule_with_features(seed.unwrap_or_default(), args.duration, &names)
        }
        (None, seed) if args.obstacles => random::schedule_with_obstacles(seed.unwrap_or_default(), args.duration),
        (None, seed) if args.no_postgres => {
            random::schedule_without_postgres(seed.unwrap_or_default(), args.duration, &names)
        }
        (None, seed) => random::schedule_with_layout(seed.unwrap_or_default(), args.duration, &names, layout),
    };
    let programs = [&args.application.consul_binary, &args.application.node_binary];
    for program in programs.into_iter().flatten() {
        let version = async { read_version(&resolve_executable(program)?).await };
        let version = version.await.map_err(|error| usage_error(format!("{error:#}")))?;
        if !is_consul && !version.starts_with("hasup ") {
            bail!(usage_error(format!("{} is {version}. Nothing was started. Use --consul-binary", program.display())));
        }
    }
    if args.no_postgres {
        schedule = schedule.without_postgres().map_err(usage_error)?;
    }
    if is_consul && inventory.is_none() {
        check_consul_run(&schedule, hosts, &args.application)?;
    }
    schedule.options.extend(args.options.iter().map(|option| option_as_one_word(option, is_consul)));
    if text.is_none() && inventory.is_none() && !is_consul {
        schedule.use_default_lease();
    }
    schedule.pace = args.pace.or(schedule.pace);
    let by_chance = args.seed.filter(|_| args.schedule.is_none());
    if let Some(inventory) = &inventory {
        run::check_schedule_fits_existing_cluster(&schedule)?;
        run::confirm_target_cluster(inventory, args.cluster.as_deref())?;
    }
    let plan = RunPlan {
        schedule,
        seed: by_chance,
        duration: by_chance.map(|_| args.duration),
        hosts,
        allow_skip: args.allow_skip,
        upgrade_to: args.upgrade_to.map(|file| resolve_executable(&file)).transpose()?,
        application: args.application.canonicalized()?,
        hidden: args.schedule.into_iter().collect(),
        report: args.report,
        json: args.json,
    };
    let record = match inventory {
        Some(inventory) => run::execute(plan, inventory).await?,
        None => execute(plan).await?,
    };
    println!("{}", serde_json::to_string(&record.report)?);
    Ok(u8::from(!record.report.ok))
}

/// Checks that the command line fits a cluster of Consul's agents.
fn check_consul_run(schedule: &Schedule, hosts: u8, application: &Application) -> anyhow::Result<()> {
    let misfits = consul::find_misfits(schedule);
    if !misfits.is_empty() {
        bail!(usage_error(ScheduleError(misfits)));
    }
    if usize::from(hosts) < consul::SERVERS {
        bail!(usage_error("a cluster of Consul's agents needs three hosts or more. Nothing was started"));
    }
    if application.declared.is_some() || application.settings.is_some() || application.outside.is_some() {
        bail!(usage_error(
            "--declared, --settings and --outside do not apply to Consul's agents. Nothing was started. Configure the \
             agents with --options"
        ));
    }
    Ok(())
}

/// Creates the usage error for an invalid argument or schedule.
fn usage_error(why: impl std::fmt::Display) -> CommandDeclinedError {
    CommandDeclinedError::Usage(why.to_string())
}

/// Returns the host names `n1`, `n2`, … for the given number of hosts.
pub(super) fn host_names(hosts: u8) -> Vec<String> {
    (1..=hosts).map(|number| format!("n{number}")).collect()
}

/// Prints a progress line, to standard error if standard output is reserved for JSON.
pub(super) fn print_progress(json: bool, line: &str) {
    // A closed pipe must not prevent the hosts from being cleaned up.
    let _ = if json { writeln!(std::io::stderr(), "{line}") } else { writeln!(std::io::stdout(), "{line}") };
}

/// Creates the hosts, runs the schedule on them and checks the results. The report directory is kept if it was
/// requested or the verdict is not `ok`.
///
/// # Errors
/// Fails if the machine lacks a prerequisite or the report cannot be written.
pub(super) async fn execute(plan: RunPlan) -> anyhow::Result<RunRecord> {
    let machine = MachineCapabilities::detect();
    let RunPlan { schedule, json, .. } = plan;
    // Without a database, only the test service shows which node works.
    let workload = if schedule.no_postgres { MachineCapability::Services } else { MachineCapability::Postgres };
    let lacks_workload = machine.lacks(&[workload]).filter(|_| !schedule.consul);
    if let Some(why) = machine.lacks(MachineCapability::ALWAYS_REQUIRED).or(lacks_workload) {
        bail!("this machine cannot play a schedule, so nothing was started: {why}");
    }
    if let Some(why) = machine.lacks(&[MachineCapability::Disks]).filter(|_| schedule.disks) {
        bail!("the schedule says `disks`, and this machine has none for its hosts, so nothing was started: {why}");
    }
    if let Some(why) =
        machine.lacks(&[MachineCapability::Disks]).filter(|_| schedule.features.contains(&Feature::Backups))
    {
        bail!("the backup target needs a disk of its own, and this machine has none, so nothing was started: {why}");
    }
    if let Some(why) =
        machine.lacks(&[MachineCapability::PacketFilter]).filter(|_| schedule.addresses == AddressingMode::Translated)
    {
        bail!(
            "the schedule says `addresses translated`, and this machine translates none, so nothing was started: {why}"
        );
    }
    let (dir, keep) = create_work_dir(plan.report.as_deref())?;
    let started = Instant::now();
    let tell = move |line: &str| print_progress(json, &format!("{:7.1} s  {line}", started.elapsed().as_secs_f64()));
    let mut stop = StopSignals::new()?;
    // The system under test must not see the schedule. These files appear empty on the hosts, and the schedule is saved
    // only after the hosts are gone.
    let hidden: Vec<PathBuf> = plan.hidden.iter().filter_map(|path| fs::canonicalize(path).ok()).collect();
    let names = host_names(plan.hosts);
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut range = Testbed::set_up(&names, dir.clone(), &schedule, plan.application.clone(), machine, &hidden, &tell)?;
    if let Some(program) = &plan.application.node_binary {
        tell(&format!("the nodes run {}", program.display()));
    }
    if let Some(program) = &plan.upgrade_to {
        range.upgrade_to(program.clone());
    }
    let result = tokio::select! {
        result = range.run_schedule(&schedule, &plan.allow_skip, &tell) => result,
        () = stop.wait() => Err(anyhow::anyhow!("interrupted")),
    };
    tell("stopping the clients, and running the checkers");
    let (mut report, timeline) = tokio::select! {
        evaluated = judge::evaluate(&mut range, result, &schedule) => evaluated,
        () = stop.wait() => bail!("the checkers were interrupted, so there is no verdict. The logs are in {}", dir.display()),
    };
    for finding in report.verdicts.iter_mut().flat_map(|verdict| &mut verdict.findings) {
        *finding = add_schedule_times(finding, range.schedule_start());
    }
    let traces = range.leftover_scanner();
    drop(range);
    tell("the hosts are gone");
    add_leftover_verdict(&mut report, &traces);
    print_verdicts(&report, &tell);
    let record = RunRecord {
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
    save_report_or_remove_dir(&record, &dir, keep, &tell)?;
    Ok(record)
}

/// Returns an option as one word of a schedule, which replays it. The value for an agent is JSON, or else a string.
fn option_as_one_word(option: &str, is_for_agents: bool) -> String {
    match option.split_once('=') {
        Some((name, value)) if is_for_agents && value.contains(|it: char| it.is_whitespace() || it == '#') => {
            let json = serde_json::from_str(value).unwrap_or_else(|_| serde_json::Value::from(value)).to_string();
            let escape = |it: char| {
                if it.is_whitespace() || it == '#' { format!("\\u{:04x}", u32::from(it)) } else { it.to_string() }
            };
            format!("{}={}", name.trim(), json.chars().map(escape).collect::<String>())
        }
        _ => option.split_whitespace().collect(),
    }
}

/// Adds the time since `start` to each timestamp in `finding`. Those are of the boot-time clock, as in the journals.
fn add_schedule_times(finding: &str, start: BootTime) -> String {
    let annotate = |word: &str| {
        let stamp = word.trim_end_matches([',', ':', ';']);
        let number = stamp.strip_suffix('s').filter(|it| it.split_once('.').is_some_and(|(_, rest)| rest.len() == 6));
        match number.and_then(|number| number.parse::<f64>().ok()).filter(|_| start != BootTime(0)) {
            Some(seconds) => {
                let since = seconds - start.since(BootTime(0)).as_secs_f64();
                format!("{stamp} ({since:.1} s into the run){}", &word[stamp.len()..])
            }
            None => word.to_owned(),
        }
    };
    finding.split(' ').map(annotate).collect::<Vec<_>>().join(" ")
}

/// Empties a directory from [`create_work_dir`] after it turned out that nothing will run, and removes it unless the
/// user named it.
pub(super) fn discard_work_dir(dir: &Path, keep: bool) {
    let files = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    files.for_each(|path| drop(fs::remove_file(path)));
    if !keep {
        let _ = fs::remove_dir(dir);
    }
}

/// Writes the report to `dir` if `keep` is set or the verdict is not `ok`. Otherwise removes the directory.
pub(super) fn save_report_or_remove_dir(
    record: &RunRecord,
    dir: &Path,
    keep: bool,
    tell: &dyn Fn(&str),
) -> anyhow::Result<()> {
    if keep || !record.report.ok {
        let put = |name: &str, text: String| {
            write_volatile(&dir.join(name), text.as_bytes()).with_context(|| format!("write {name}"))
        };
        put("schedule.chaos", record.schedule.clone())?;
        put("report.json", format!("{}\n", serde_json::to_string(record)?))?;
        put("report.html", html::render_report(record))?;
        tell(&format!("report.html, report.json, journals and logs are in {}", dir.display()));
    } else {
        fs::remove_dir_all(dir).with_context(|| format!("remove {}", dir.display()))?;
    }
    Ok(())
}

/// Returns the canonical path of `file` after checking that it is executable.
fn resolve_executable(file: &Path) -> anyhow::Result<PathBuf> {
    let whole =
        fs::canonicalize(file).with_context(|| format!("cannot find {}; nothing was started", file.display()))?;
    let about = fs::metadata(&whole).with_context(|| format!("stat {}", whole.display()))?;
    if !about.is_file() || about.permissions().mode() & 0o111 == 0 {
        bail!("{} is not an executable file; nothing was started", whole.display());
    }
    Ok(whole)
}

/// Parses the duration of a random schedule.
fn parse_random_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_schedule_duration(text)?;
    if duration < Duration::from_secs(10) {
        return Err(format!("`{text}` is too short for a fault and for what follows; use 10s to 24h"));
    }
    Ok(duration)
}

/// Creates the run's empty working directory. Also returns whether it is to be kept regardless of the verdict.
pub(super) fn create_work_dir(report: Option<&Path>) -> anyhow::Result<(PathBuf, bool)> {
    let (dir, made) = match report {
        Some(dir) => {
            require_safe_path(dir)?;
            (dir.to_owned(), fs::create_dir_all(dir))
        }
        None => {
            // The path is short because it holds PostgreSQL's Unix sockets. It must not exist yet, because anyone could
            // plant a link there.
            let dir = scratch::choose_default_temp_dir("--report")?.join(format!("hasup-chaos.{}", std::process::id()));
            let made = fs::create_dir(&dir);
            (dir, made)
        }
    };
    made.with_context(|| format!("make {}", dir.display()))?;
    if fs::read_dir(&dir).is_ok_and(|mut entries| entries.next().is_some()) {
        bail!("{} is not empty; nothing was started. Name an empty or nonexistent directory", dir.display());
    }
    let resolved = fs::canonicalize(&dir).with_context(|| format!("find {}", dir.display()))?;
    // Another user may have created a missing part first.
    require_safe_path(&dir)?;
    fs::set_permissions(&resolved, fs::Permissions::from_mode(0o755))
        .context("set the permissions of the directory")?;
    Ok((resolved, report.is_some()))
}

fn require_safe_path(dir: &Path) -> anyhow::Result<()> {
    match scratch::find_foreign_part(dir)? {
        None => Ok(()),
        Some(place) => bail!(
            "another user can change {}, and so could replace programs that root runs. Nothing was started. Name a \
             directory elsewhere, such as in /var/tmp",
            place.display()
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_of_a_finding_get_their_time_in_the_run() {
        let finding = add_schedule_times("n1 held k1.5s from 104.250001s, for 3 s", BootTime::from_millis(100_000));
        assert_eq!(finding, "n1 held k1.5s from 104.250001s (4.3 s into the run), for 3 s");
    }

    #[test]
    fn option_with_spaces_survives_the_schedule() {
        let word = option_as_one_word(r#"node_meta={"rack": "a #1"}"#, true);
        let schedule = Schedule::parse(&format!("option {word}\nend 1s"), &["n1"]).unwrap();
        let value: serde_json::Value = serde_json::from_str(&schedule.options[0]["node_meta=".len()..]).unwrap();
        assert_eq!(value["rack"], "a #1");
    }

    #[test]
    fn work_dir_must_be_empty_and_default_one_must_be_new() {
        let outer = tempfile::tempdir().unwrap();
        let named = outer.path().join("a/b");
        assert_eq!(create_work_dir(Some(&named)).unwrap(), (fs::canonicalize(&named).unwrap(), true));
        fs::write(named.join("thesis.txt"), "").unwrap();
        assert!(create_work_dir(Some(&named)).unwrap_err().to_string().contains("is not empty; nothing was started"));

        let open = outer.path().join("a");
        fs::set_permissions(&open, fs::Permissions::from_mode(0o777)).unwrap();
        assert!(create_work_dir(Some(&open.join("c"))).unwrap_err().to_string().contains("could replace"));
        if nix::unistd::Uid::effective().is_root() {
            fs::set_permissions(&open, fs::Permissions::from_mode(0o755)).unwrap();
            std::os::unix::fs::chown(&open, Some(65534), None).unwrap();
            // The link `through` ends in a safe place, by way of the other user's directory.
            std::os::unix::fs::symlink(outer.path(), open.join("back")).unwrap();
            std::os::unix::fs::symlink("a/back", outer.path().join("through")).unwrap();
            for dir in [open.join("d"), outer.path().join("through/d")] {
                assert!(create_work_dir(Some(&dir)).unwrap_err().to_string().contains("could replace"));
                assert!(!dir.exists());
            }
        }

        let own = scratch::choose_default_temp_dir("").unwrap().join(format!("hasup-chaos.{}", std::process::id()));
        let target = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(target.path(), &own).unwrap();
        assert!(create_work_dir(None).is_err(), "somebody else's link");
        fs::remove_file(&own).unwrap();
        assert_eq!(create_work_dir(None).unwrap(), (own.clone(), false));
        fs::remove_dir(&own).unwrap();
    }
}
