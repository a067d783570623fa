//! Collects the input of the checkers for features at the end of a run, and runs them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::try_join_all;
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::fs::write_volatile;
use hasup_base::sys::optional;
use hasup_base::types::BootTime;
use hasup_chaos_schedule::features::{Feature, FeatureStep, Operation};
use hasup_chaos_schedule::kinds::ScheduleStepKind;
use hasup_chaos_schedule::random::ScheduleRng;
use hasup_chaos_schedule::{ChaosFault, NodeProcess};
use tokio::time::{Instant, sleep};

use super::commands::{self, EXIT_REFUSED};
use super::{POOL_TABLE, backups, connection_info, observers, pool_journal_name};
use crate::checkers::{
    Histories, OperationRemains, Outage, RestoredTime, Verdict, access_rules_hold, backups_restore, edited_file_kept,
    notified, operations_end, pool_rows, status_true, write_outages,
};
use crate::clients::{gate, rows};
use crate::journal::Journal;
use crate::report::run_verdict::Interval;
use crate::testbed::cluster_setup::HEALTHY_TIMEOUT;
use crate::testbed::{AppliedStep, Testbed, inject, judge, workloads};
use crate::{node_files, process, whole_millis};

/// Timeout for something that follows the repairs with a delay: a repeated notification, the cleanup of an interrupted
/// restore, or a standby's readiness for a switchover.
const AFTERMATH_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The error of converting between the wall clock and the boot-time clock, which are read one after the other.
const CLOCK_ERROR: Duration = Duration::from_millis(20);
/// The time after a step in which the cluster may still react to it, as with a failover or a base backup.
const DISTURBANCE_TIME: Duration = Duration::from_secs(10);
/// The time that a pool may need to serve its waiting clients, once the cluster accepts writes after a major upgrade.
const POOL_RESUME_TIME: Duration = Duration::from_secs(5);
/// Number of times that a short run restores.
const RESTORES: usize = 3;
/// A run restores [`RESTORES`] more times for each such period of its duration, up to ten times as many.
const RESTORE_INTERVAL: Duration = Duration::from_secs(90);

/// Stops the observers that use the cluster, undoes what an aborted run has left, and completes the `order` steps.
pub(in crate::testbed) async fn stop_observing(testbed: &mut Testbed) -> anyhow::Result<()> {
    if !testbed.features.is_used {
        return Ok(());
    }
    testbed.features.observers.stop_clients().await;
    testbed.features.gate().map_or(Ok(()), gate::open).context("resume the clients")?;
    let (steps, end) = (&mut testbed.applied_steps, boot_now());
    for operation in &testbed.features.operations {
        steps[operation.step_index].until = Some(operation.ended().unwrap_or(end));
    }
    for operation in &testbed.features.operations {
        let is_disturbed = is_disturbed(&steps[operation.step_index], steps, end);
        steps[operation.step_index].proof = operation.evidence(testbed.features.is_lenient, is_disturbed);
    }
    super::heal(testbed)
}

/// Returns whether another of the `steps` may have made the command of `order` fail.
fn is_disturbed(order: &AppliedStep, steps: &[AppliedStep], end: BootTime) -> bool {
    steps.iter().filter(|other| !std::ptr::eq(order, *other) && other.at < extent(order, end).1).any(|other| {
        // A lost object stays lost.
        other.step.fault.kind() == ScheduleStepKind::TargetLose || extent(other, end).1 + DISTURBANCE_TIME > order.at
    })
}

/// Adds the verdicts on features. `journal` is that of all clients, which stopped at `end`. The checkers that query the
/// cluster run only if it became healthy after the faults.
pub(in crate::testbed) async fn check_features(
    testbed: &Testbed,
    journal: &Journal,
    end: BootTime,
    verdicts: &mut Vec<Verdict>,
) -> anyhow::Result<()> {
    let features = &testbed.features;
    if !features.is_used {
        return Ok(());
    }
    let observations = features.observers.observations();
    let pools = if features.has(Feature::Pool) { read_pool_journals(testbed)? } else { BTreeMap::new() };
    verdicts.push(status_true(&observations.health, &outages(testbed, journal, &pools, end), &features.repairs.health));
    let members: Vec<&str> = testbed.supervisors.iter().map(|supervisor| supervisor.node.name.as_str()).collect();
    if features.has(Feature::AccessRules) {
        let pools = members.iter().filter(|_| features.has(Feature::Pool)).map(|member| observers::pool_name(member));
        // A node may have been rebuilt or replaced. A pool leaves the decision to the primary, and may just keep waiting.
        let healed = testbed.healed.unwrap_or(BootTime(0));
        let nodes = members.iter().map(|member| ((*member).to_owned(), healed));
        let servers: Vec<(String, BootTime)> = nodes.chain(pools.map(|pool| (pool, BootTime(0)))).collect();
        verdicts.push(access_rules_hold(&observations.logins, &servers));
    }
    if !features.repairs.health.is_empty() {
        if features.has(Feature::FileEdits) {
            verdicts.push(check_edited_files(testbed, observations.edits)?);
        }
        if features.has(Feature::Pool) {
            verdicts.push(check_pools(testbed, &pools).await?);
        }
        if features.has(Feature::Notifications) {
            verdicts.push(check_notifications(testbed, end).await?);
        }
        if features.has(Feature::Backups) {
            verdicts.push(check_restores(testbed, journal, end).await?);
        }
        verdicts.extend(check_operations(testbed).await?);
    }
    let log = features.observers.observations().log;
    write_volatile(&testbed.dir.join("status.log"), log.as_bytes()).context("write status.log")
}

fn read_journal(path: &Path) -> anyhow::Result<Journal> {
    Ok(Journal::parse(&fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?)?)
}

/// Reads the journal of the writer that uses each member's pool.
fn read_pool_journals(testbed: &Testbed) -> anyhow::Result<BTreeMap<String, Journal>> {
    let names = testbed.supervisors.iter().map(|supervisor| &supervisor.node.name);
    names.map(|name| Ok((name.clone(), read_journal(&testbed.dir.join(pool_journal_name(name)))?))).collect()
}

/// Returns the time for which a step was being applied or in effect.
fn extent(step: &AppliedStep, end: BootTime) -> Interval {
    let lasts = step.step.fault.kind().spec().undone_by.is_some();
    (step.at, step.until.unwrap_or(if lasts { end } else { step.since }).max(step.since))
}

/// Returns the outage if a step made its node absent.
fn absence(step: &AppliedStep, end: BootTime) -> Option<Outage> {
    let state = match step.step.fault {
        ChaosFault::Crash | ChaosFault::Stop => "down",
        ChaosFault::Cut => "cut off",
        ChaosFault::Pause => "frozen",
        _ => return None,
    };
    let description = format!("{} was {state}", step.on);
    Some(Outage {
        from: step.since,
        until: extent(step, end).1,
        description,
        reporter: None,
        subject: Some(step.on.clone()),
    })
}

/// Returns the periods in which `node` was down or no member, and so had no pool.
fn times_without_daemon(testbed: &Testbed, node: &str, end: BootTime) -> Vec<Interval> {
    let steps = || testbed.applied_steps.iter().filter(|step| step.on == node);
    let period = |step: &AppliedStep| match step.step.fault.kind() {
        ScheduleStepKind::Crash | ScheduleStepKind::Stop | ScheduleStepKind::Replace => Some(extent(step, end)),
        ScheduleStepKind::Remove => {
            let join = steps().find(|it| it.at > step.at && it.step.fault.kind() == ScheduleStepKind::Join);
            Some((step.at, join.map_or(end, |join| join.since)))
        }
        _ => None,
    };
    steps().filter_map(period).collect()
}

/// Returns the periods that `hasup check` must report: those without any write, without a node, or without a pool.
fn outages(testbed: &Testbed, journal: &Journal, pools: &BTreeMap<String, Journal>, end: BootTime) -> Vec<Outage> {
    let suspends = |step: &&AppliedStep| {
        use FeatureStep::{Order, Revert, Snapshot};
        matches!(
            step.step.fault,
            ChaosFault::Feature(Snapshot | Revert | Order(Operation::Restore | Operation::RollBack))
        )
    };
    let suspended: Vec<Interval> = testbed.applied_steps.iter().filter(suspends).map(|it| extent(it, end)).collect();
    let is_member = |step: &&AppliedStep| testbed.supervisor(&step.on).is_ok();
    let absences = testbed.applied_steps.iter().filter(is_member).filter_map(|step| absence(step, end));
    let faults = testbed.applied_steps.iter().filter(|it| !it.step.fault.kind().undoes_fault());
    let faults: Vec<BootTime> = faults.flat_map(|it| [it.at, it.since]).collect();
    let writers = pools.iter().map(|(node, journal)| (journal, "its pool acknowledged no write", Some(node)));
    let writers = writers.chain([(journal, "no node acknowledged a write", None)]);
    let gaps = writers.flat_map(|(journal, description, reporter)| {
        let outage = move |(from, until)| Outage {
            from,
            until,
            description: description.to_owned(),
            reporter: reporter.cloned(),
            subject: reporter.map(|node| format!("pool on {node}")),
        };
        let without_daemon = reporter.into_iter().flat_map(|node| times_without_daemon(testbed, node, end));
        let excused: Vec<Interval> = without_daemon.chain(suspended.iter().copied()).collect();
        write_outages(journal, end, &excused, &faults).into_iter().map(outage)
    });
    absences.chain(gaps.map(|outage| end_with_upgrade_pause(testbed, outage, end))).collect()
}

/// Shortens an `outage` of a pool that ends during a major upgrade. The pool's clients wait through the pause without a
/// failed request, so nothing else shows when the cluster began to work again.
fn end_with_upgrade_pause(testbed: &Testbed, outage: Outage, end: BootTime) -> Outage {
    let is_upgrade =
        |it: &&AppliedStep| it.step.fault == ChaosFault::Feature(FeatureStep::Order(Operation::MajorUpgrade));
    let mut upgrades = testbed.applied_steps.iter().filter(is_upgrade).map(|it| extent(it, end));
    if outage.reporter.is_some() && upgrades.any(|(from, until)| (from..=until).contains(&outage.until)) {
        return Outage { until: outage.until.before(POOL_RESUME_TIME), ..outage };
    }
    outage
}

async fn check_notifications(testbed: &Testbed, end: BootTime) -> anyhow::Result<Verdict> {
    let steps = &testbed.applied_steps;
    // Another fault may leave no quorum, or no path to the receiver.
    let is_alone = |step: &&AppliedStep| {
        let (from, until) = extent(step, end);
        let overlaps = |other: &AppliedStep| {
            let kind = other.step.fault.kind();
            let is_harmless = kind.undoes_fault() || kind == ScheduleStepKind::Order;
            !is_harmless && !std::ptr::eq(*step, other) && other.at < until && extent(other, end).1 > from
        };
        testbed.supervisors.len() > 2 && !steps.iter().any(overlaps)
    };
    let absences: Vec<Outage> = steps.iter().filter(is_alone).filter_map(|step| absence(step, end)).collect();
    let (writer, deadline) = (read_journal(&testbed.dir.join("w0.journal"))?, Instant::now() + AFTERMATH_TIMEOUT);
    loop {
        let verdict = notified(&testbed.features.observers.observations().notifications, &writer, &absences);
        if verdict.ok || Instant::now() > deadline {
            return Ok(verdict);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn check_edited_files(testbed: &Testbed, edits: usize) -> anyhow::Result<Verdict> {
    let mut copies = BTreeMap::new();
    for node in testbed.supervisors.iter().map(|supervisor| &supervisor.node) {
        for file in observers::edited_files() {
            let copy = optional::found(node_files::read(&node.local_path(&file))).context("read an edited file")?;
            copies.insert(format!("{} on {}", file.display(), node.name), copy);
        }
    }
    Ok(edited_file_kept(observers::CONFIRMED_CONTENTS, edits, &copies))
}

async fn check_pools(testbed: &Testbed, journals: &BTreeMap<String, Journal>) -> anyhow::Result<Verdict> {
    let (way_in, active, mut targets) = judge::fetch_member_connection_info(testbed).await?;
    targets.retain(|target| target.name == active);
    let tables =
        rows::read_row_keys_on_all_nodes(&way_in.access, &targets, &active, POOL_TABLE, HEALTHY_TIMEOUT).await?;
    let healed = testbed.healed.context("the faults were not healed")?;
    Ok(pool_rows(journals, &tables.into_values().flatten().collect(), healed))
}

async fn check_restores(testbed: &Testbed, journal: &Journal, end: BootTime) -> anyhow::Result<Verdict> {
    let (start, members) = (testbed.schedule_clock.start, &testbed.supervisors);
    let first = &members.first().context("there are no nodes")?.node;
    let list = first.run_command(&["backup", "list"], AFTERMATH_TIMEOUT).await?;
    let rounds = 1 + usize::try_from(end.since(start.boot).as_secs() / RESTORE_INTERVAL.as_secs())?.min(9);
    let (earliest, periods) = (whole_millis(start.wall), backups::restorable_periods(&list));
    let times = backups::choose_times(&periods, earliest, rounds * RESTORES, &mut ScheduleRng::from_seed(earliest));
    let (database, mut restores) = (&connection_info(testbed)?.database, Vec::new());
    for round in times.chunks(members.len()) {
        let running = members.iter().zip(round).map(|(it, at_ms)| backups::restore_rows(&it.node, database, *at_ms));
        for (at_ms, outcome) in round.iter().zip(try_join_all(running).await?) {
            restores.push(RestoredTime { at: start.wall_to_boot_time(Duration::from_millis(*at_ms)), outcome });
        }
    }
    let offsets = testbed.applied_steps.iter().map(|it| match it.step.fault {
        ChaosFault::Clock(ahead_ms) => Duration::from_millis(ahead_ms.unsigned_abs()),
        _ => Duration::ZERO,
    });
    let clock_error = CLOCK_ERROR + offsets.max().unwrap_or_default();
    let histories = Histories { current: journal, abandoned: &testbed.features.snapshots.abandoned, clock_error };
    Ok(backups_restore(&restores, histories, testbed.features.repairs.stalled_archive.as_deref()))
}

/// Checks what the schedule's operations have left. Returns `None` if it had none.
async fn check_operations(testbed: &Testbed) -> anyhow::Result<Option<Verdict>> {
    use ScheduleStepKind::{Order, Remove, Replace};
    let kinds = || testbed.applied_steps.iter().map(|it| it.step.fault.kind());
    let ordered = kinds().filter(|kind| matches!(kind, Order | Remove | Replace)).count();
    if ordered == 0 {
        return Ok(None);
    }
    let ordered = ordered.saturating_sub(testbed.features.operations.iter().filter(|it| it.is_refused()).count());
    let deadline = Instant::now() + AFTERMATH_TIMEOUT;
    let mut remains = loop {
        let remains = OperationRemains { ordered, ..find_remains(testbed).await? };
        if operations_end(&remains).violations == 0 || Instant::now() > deadline {
            break remains;
        }
        sleep(POLL_INTERVAL).await;
    };
    if let Some(versions) = testbed.features.versions {
        remains.versions = read_major_versions(testbed).await?;
        let reported: Option<Vec<bool>> = testbed.features.operations.iter().map(|it| it.has_upgraded()).collect();
        remains.reported_version = reported.map(|it| if it.contains(&true) { versions.to } else { versions.from });
    }

    // A flag that an interrupted operation has left set shows only when the next one runs.
    if !kinds().any(|kind| kind == ScheduleStepKind::Mark) {
        remains.switchover_failure = try_switchover(testbed).await?;
        remains.ordered += 1;
    }
    Ok(Some(operations_end(&remains)))
}

/// Returns the major version of the PostgreSQL server on each member.
async fn read_major_versions(testbed: &Testbed) -> anyhow::Result<BTreeMap<String, u32>> {
    let (way_in, active, targets) = judge::fetch_member_connection_info(testbed).await?;
    let sql = "SELECT (current_setting('server_version_num')::int / 10000)::text";
    let columns = rows::query_all_nodes_after_catch_up(&way_in.access, &targets, &active, sql, HEALTHY_TIMEOUT).await?;
    columns.into_iter().map(|(node, rows)| Ok((node, rows.concat().parse()?))).collect()
}

async fn find_remains(testbed: &Testbed) -> anyhow::Result<OperationRemains> {
    let running = testbed.features.operations.iter().filter(|operation| operation.is_running());
    let running_commands = running.map(|it| testbed.applied_steps[it.step_index].step.to_string()).collect();
    let unannounced_restores = testbed.features.operations.iter().filter_map(|it| it.unannounced_restore()).collect();
    let crashed_commands = testbed.features.operations.iter().filter_map(|it| it.crash_output()).collect();
    let mut remains =
        OperationRemains { crashed_commands, running_commands, unannounced_restores, ..OperationRemains::default() };
    for node in testbed.supervisors.iter().map(|supervisor| &supervisor.node) {
        let status = commands::status(node).await;
        remains.leftovers.extend(status["me"].is_null().then(|| (node.name.clone(), "no status".to_owned())));
        let listed = commands::texts(&status["operations"], "step");
        remains.listed.extend(listed.into_iter().map(|step| (node.name.clone(), step)));
        let own = inject::find_host(testbed, &node.name)?.processes(&workloads::client_pids(testbed));
        let servers = process::component_pids(&process::scan(), &own, NodeProcess::Postgres).len();
        remains.leftovers.extend((servers > 1).then(|| (node.name.clone(), format!("{servers} PostgreSQL servers"))));
        let copies = optional::found(node_files::list_directories(&node.local_path(&node.data_dir.join("restore"))));
        for copy in copies.context("list restores")?.unwrap_or_default() {
            remains.leftovers.push((node.name.clone(), format!("the copy restore/{}", copy.display())));
        }
    }
    Ok(remains)
}

/// Moves the active role to a standby, and returns why that failed. A refusal is retried for a while.
async fn try_switchover(testbed: &Testbed) -> anyhow::Result<Option<String>> {
    let (active, deadline) = (judge::active_node(testbed).await?, Instant::now() + AFTERMATH_TIMEOUT);
    let Some(standby) = testbed.supervisors.iter().map(|it| &it.node).find(|node| node.name != active) else {
        return Ok(None);
    };
    loop {
        let command = commands::command(standby, &["switchover", "--to", &standby.name]);
        let result = commands::run(command, AFTERMATH_TIMEOUT).await;
        if result.is_ok() {
            let active = standby.status().await?.active.unwrap_or_else(|| "no node".to_owned());
            return Ok((active != standby.name).then(|| format!("{active} is active instead of {}", standby.name)));
        }
        if result.code != Some(EXIT_REFUSED) || Instant::now() > deadline {
            return Ok(Some(result.summary));
        }
        sleep(POLL_INTERVAL).await;
    }
}
