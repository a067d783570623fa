//! Ends a chaos run: stops the clients, runs the checkers and builds the report.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use hasup_base::sys::clock::boot_now;
use hasup_base::types::BootTime;
use hasup_chaos_schedule::kinds::ScheduleStepKind;
use hasup_chaos_schedule::{ChaosFault, Schedule};
use nix::sys::signal::Signal;
use tokio::time::timeout;

use super::files;
use super::workloads;
use super::{AppliedStep, Testbed, breakage, features, inject};
use crate::checkers::evidence::FaultEvidence;
use crate::checkers::{
    InjectedFault, RowKeys, Thaw, UncheckedRoleMove, Verdict, address_follows, append_order, calm_role, declared_first,
    expected_lines, expected_writes, kept_aside, kept_rows, kv_linearizable, lock_exclusive, lost_rows,
    one_active_endpoint, one_writer, reads_in_order, recovered, replicas_passive, rewound, same_rows, service_alone,
    successor_serves, unchecked_role_moves, unmoved, within_bound,
};
use crate::clients::client::NodeEndpoint;
use crate::clients::rows;
use crate::clients::writer::WAIT_CANCELLED;
use crate::hosts::LeftoverScanner;
use crate::journal::lists::Lists;
use crate::journal::uploads::UploadOperation;
use crate::journal::{Journal, NextSteps, RequestInterval, RowInsert, WriteOutcome};
use crate::node::CRASH_NOTICE;
use crate::node::NodeUnderTest;
use crate::node::root;
use crate::node_files;
use crate::report::run_verdict::{
    ClientThroughput, RunVerdict, RunVerdictInput, Throughput, assess_run, fault_free_intervals,
};
use crate::report::timeline::RunTimeline;
use crate::report::{FaultRecord, RunReport};
use crate::status::EventView;
use crate::testbed::application::ApplicationVerdict;
use crate::testbed::cluster_setup::{ClientConnectionInfo, HEALTHY_TIMEOUT};
use crate::testbed::salvaged_wal;
use crate::{clients, fractional_millis, process, whole_millis};

/// Timeout for a client to record its outstanding requests and exit.
const CLIENT_EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Stops the clients, runs the checkers and builds the report. An aborted run is checked with the data available,
/// and is never `ok`.
pub(crate) async fn evaluate(
    testbed: &mut Testbed,
    result: anyhow::Result<()>,
    schedule: &Schedule,
) -> (RunReport, RunTimeline) {
    // Boots and joins may have needed until now, so their measurements end only here.
    let result = result.and(inject::take_final_measurements_of_all_faults(testbed));
    if schedule.consul {
        return super::consul::judge::evaluate(testbed, result, schedule).await;
    }
    let result = result.and(features::stop_observing(testbed).await);
    let application_probes = testbed.breakage.stop_application();
    let end = boot_now();
    let mut error = stop_clients(testbed, result).await;
    let journal = workloads::read_journals(testbed).unwrap_or_else(|problem| {
        error.get_or_insert(format!("{problem:#}"));
        Journal::default()
    });
    let whole_history = read_history(testbed).await;
    let since = whole_millis(testbed.schedule_clock.start.wall);
    let history: Vec<EventView> = whole_history.iter().filter(|event| event.at_ms >= since).cloned().collect();
    let rebuilds = rebuilds(&history);
    let is_whole = error.is_none() && matches!(testbed.recovered, Some(Ok(_)));
    // Without a database, `service_alone` takes the place of `one_writer`.
    let mut verdicts = Vec::from_iter(testbed.has_database.then(|| one_writer(&journal)));
    verdicts.extend([one_active_endpoint(&journal), check_no_panic(testbed)]);
    verdicts.extend([check_expected_lines(testbed), kv_linearizable(&journal), lock_exclusive(&journal)]);
    let mut double_active_ms = None;
    if testbed.has_beacon {
        let thaws = testbed.applied_steps.iter().filter(|it| it.step.fault == ChaosFault::Pause);
        let thaws: Vec<_> = thaws.filter_map(|it| Some(Thaw { host: &it.on, at: it.until? })).collect();
        let (verdict, longest) = service_alone(&journal, &thaws);
        verdicts.push(verdict);
        double_active_ms = Some(longest);
    }
    if let Some(outcome) = &testbed.recovered {
        verdicts.push(recovered(testbed.supervisors.len(), outcome.as_ref().err()));
    }
    verdicts.extend(check_expected_writes(testbed, schedule, &journal).filter(|_| error.is_none()));
    if let Some(observer) = testbed.sync_names.take() {
        let members = testbed.cluster_status().await.unwrap_or_default().nodes;
        verdicts.push(replicas_passive(&journal, &testbed.replicas, &members, &observer.stop()));
    }
    if schedule.unmoved {
        verdicts.push(unmoved(&journal));
    }
    if schedule.rewound {
        verdicts.push(rewound(&rebuilds));
    }
    let tables = check_tables(testbed, schedule, &journal, &whole_history, is_whole, &mut verdicts).await;
    let mut lost = tables.unwrap_or_else(|problem| {
        error = Some(format!("{problem:#}"));
        0
    });
    if testbed.has_beacon && is_whole {
        match files::check_files_kept(testbed, &journal, schedule).await {
            Ok((verdict, lost_files)) => {
                verdicts.push(verdict);
                lost = if testbed.has_database { lost } else { lost_files };
            }
            Err(problem) => drop(error.get_or_insert(format!("{problem:#}"))),
        }
    }
    if let Err(problem) = features::check_features(testbed, &journal, end, &mut verdicts).await {
        error.get_or_insert(format!("{problem:#}"));
    }
    // Gaps and throughput are measured on the external client. A client pinned to one host stops when that host
    // loses the active role.
    let outside = fs::read_to_string(testbed.dir.join("w0.journal")).unwrap_or_default();
    let outside = Journal::parse(&outside).unwrap_or_default();
    let steps: Vec<String> = testbed.applied_steps.iter().map(|inflicted| inflicted.step.to_string()).collect();
    let blows = injected_faults(testbed, &steps);
    if testbed.has_virtual_address {
        verdicts.push(address_follows(&blows, end, &journal, &outside));
    }
    let (bound, write_gaps) = within_bound(&blows, end, &journal, &outside).unzip();
    verdicts.extend(bound);
    verdicts.extend(check_calm_role(testbed, &journal, &outside));
    verdicts.extend(successor_serves(&breakage::host_faults(testbed), &application_probes, &journal, &outside));
    let faults = fault_records(testbed, &journal, &outside);
    let told = step_effects(&faults);
    let work = measure_throughput(testbed, &journal, &outside);
    let complaint = testbed.application_verdict.as_ref().and_then(ApplicationVerdict::failure_message);
    let judgement = assess_run(&RunVerdictInput {
        verdicts: &verdicts,
        faults: &told,
        has_steps: !schedule.steps.is_empty(),
        skipped: &testbed.skipped,
        throughput: &work,
        application_failure: complaint.as_deref(),
        error: error.as_deref(),
    });
    let gap = outside.longest_write_gap(BootTime(0), BootTime(u64::MAX));
    let start = testbed.schedule_clock.start;
    // If the schedule never started, there is no reference for the timeline.
    let timelines = match testbed.schedule_clock.start.boot {
        BootTime(0) => RunTimeline::default(),
        _ => RunTimeline::build(start, &journal, &outside, &history),
    };
    let count = |outcome| match testbed.has_database {
        true => journal.count(outcome, BootTime(0)),
        false => journal
            .uploads
            .iter()
            .filter(|it| it.operation == UploadOperation::Confirmed && it.outcome == outcome)
            .count(),
    };
    let report = RunReport {
        no_database: !testbed.has_database,
        consul: None,
        ok: judgement.verdict == RunVerdict::Ok,
        judgement,
        lease_ms: testbed.lease_ms,
        acknowledged: count(WriteOutcome::Ok),
        failed: count(WriteOutcome::Failed),
        unknown: count(WriteOutcome::Unknown),
        lost,
        rebuilds,
        longest_gap_ms: gap.map(|gap| fractional_millis(gap.length())),
        write_gaps: write_gaps.flatten(),
        not_judged: unchecked_role_moves(&blows, end, &journal, &outside),
        client_ms: gap.map(|gap| fractional_millis(gap.client)),
        work: work.first().and_then(|outside| outside.work),
        clients: work,
        double_active_ms,
        outside: testbed.application_verdict.clone(),
        faults,
        passed_over: testbed.passed_over.clone(),
        skipped: testbed.skipped.clone(),
        verdicts,
        error,
    };
    (report, timelines)
}

/// Stops the clients. Returns the error that aborted the run, or else the first failure of a client.
pub(super) async fn stop_clients(testbed: &mut Testbed, result: anyhow::Result<()>) -> Option<String> {
    process::send_signal(workloads::client_pids(testbed), Signal::SIGTERM);
    let mut error = result.err().map(|error| format!("{error:#}"));
    for client in &mut testbed.clients {
        // A client that does not exit is killed on drop. Its journal is then incomplete, so the run cannot be
        // trusted.
        let why = match timeout(CLIENT_EXIT_TIMEOUT, client.wait()).await {
            Ok(Ok(status)) if status.success() => continue,
            Ok(Ok(status)) => format!("a client exited with {status}: see clients.log for the reason"),
            Ok(Err(why)) => format!("could not get the exit status of a client: {why}"),
            Err(_) => format!("a client did not end within {} s", CLIENT_EXIT_TIMEOUT.as_secs()),
        };
        error.get_or_insert(why);
    }
    for inserter in &mut testbed.inserters {
        // These may have died with their hosts.
        let _ = timeout(CLIENT_EXIT_TIMEOUT, inserter.wait()).await;
    }
    error
}

/// Runs the checkers that need the nodes' tables, which are read only if the cluster is healthy (`is_whole`).
/// Returns the number of missing acknowledged rows.
async fn check_tables(
    testbed: &Testbed,
    schedule: &Schedule,
    journal: &Journal,
    history: &[EventView],
    is_whole: bool,
    verdicts: &mut Vec<Verdict>,
) -> anyhow::Result<usize> {
    if !testbed.has_database {
        return Ok(0);
    }
    if !schedule.lossy {
        let lists = if is_whole { read_lists(testbed).await? } else { BTreeMap::new() };
        verdicts.extend([append_order(journal, &lists), reads_in_order(journal, &lists)]);
    }
    if !is_whole {
        return Ok(0);
    }
    let tables = read_row_keys(testbed).await?;
    if schedule.lossy {
        let start = testbed.schedule_clock.start;
        verdicts.extend([same_rows(journal, &tables), declared_first(journal, &tables, history, start)]);
    } else {
        verdicts.push(kept_rows(journal, &tables));
    }
    if let Some(at_least) = schedule.aside {
        verdicts.push(kept_aside(journal, &tables, &read_salvaged_keys(testbed)?, at_least));
    }
    Ok(lost_rows(journal, &tables).len())
}

/// Converts the applied steps to the faults that the timing checkers examine. `steps` are their statements.
fn injected_faults<'a>(testbed: &'a Testbed, steps: &'a [String]) -> Vec<InjectedFault<'a>> {
    // A step that undoes a fault is not itself a fault. The original fault records when it ended.
    let blows = testbed.applied_steps.iter().zip(steps).filter(|(it, _)| !it.step.fault.kind().undoes_fault());
    blows.map(|(it, step)| to_injected_fault(it, step)).collect()
}

/// Completes each fault's measurement with the clients' observations, and determines whether the fault took effect.
pub(super) fn fault_records(testbed: &Testbed, journal: &Journal, outside: &Journal) -> Vec<FaultRecord> {
    let record = |(index, inflicted): (usize, &AppliedStep)| {
        let later = testbed.applied_steps[index + 1..].iter();
        let next = NextSteps::of(later.map(|it| (it.at, !it.step.fault.kind().undoes_fault())));
        let proof = complete_evidence(inflicted, journal, next);
        let why_not = proof.check(&inflicted.step.fault).err();
        let ms = |at: BootTime| whole_millis(at.since(testbed.schedule_clock.start.boot));
        let gap = outside.longest_write_gap(inflicted.at, next.step);
        FaultRecord {
            at_ms: ms(inflicted.at),
            until_ms: inflicted.until.map(ms),
            kind: inflicted.step.fault.kind(),
            on: inflicted.on.clone(),
            others: inflicted.others.clone(),
            step: inflicted.step.to_string(),
            proof,
            bit: why_not.is_none(),
            why_not,
            at_ns: inflicted.at.0,
            write_gap_ms: gap.map(|gap| fractional_millis(gap.length())),
        }
    };
    testbed.applied_steps.iter().enumerate().map(record).collect()
}

/// Checks the schedule's `silent`, `writes` and `steady` statements. Returns `None` if it has none.
pub(super) fn check_expected_writes(testbed: &Testbed, schedule: &Schedule, journal: &Journal) -> Option<Verdict> {
    let place = |at| testbed.schedule_clock.to_boot_time(at);
    let spans = schedule.expectations.iter().map(|stretch| {
        (RequestInterval { sent: place(stretch.from), answered: place(stretch.until) }, stretch.expects)
    });
    (!schedule.expectations.is_empty()).then(|| expected_writes(journal, &spans.collect::<Vec<_>>()))
}

/// Checks that the active role did not move in fault-free periods. Returns `None` if there were none.
fn check_calm_role(testbed: &Testbed, journal: &Journal, outside: &Journal) -> Option<Verdict> {
    let calm = fault_free_intervals(
        testbed.schedule_clock.start.boot,
        testbed.healed?,
        &fault_intervals(testbed),
        settle_time(testbed),
    );
    calm_role(journal, outside, &calm)
}

/// Returns the interval in which each fault was being applied or in effect. Applying a command can take time.
pub(super) fn fault_intervals(testbed: &Testbed) -> Vec<(BootTime, Option<BootTime>)> {
    let steps = testbed.applied_steps.iter().map(|it| (it.at, Some(it.until.unwrap_or(it.since).max(it.since))));
    let aftermaths = testbed.features.resumed_operations().chain(testbed.breakage.unnoticed_repairs());
    steps.chain(aftermaths.map(|(from, until)| (from, Some(until)))).collect()
}

/// Returns how long the cluster may still be reacting after a fault. A failover takes a lease and a promotion, and
/// a returning node needs time to catch up.
fn settle_time(testbed: &Testbed) -> Duration {
    Duration::from_millis(testbed.lease_ms * 2) + Duration::from_secs(2)
}

/// Measures the external clients' throughput before the first fault and in fault-free periods. The writer comes
/// first.
fn measure_throughput(testbed: &Testbed, journal: &Journal, outside: &Journal) -> Vec<ClientThroughput> {
    let first = testbed.applied_steps.first().map_or(testbed.schedule_clock.start.boot, |first| first.at);
    let end = outside.rows.last().map_or(first, |row| row.span.answered);
    let settle = settle_time(testbed);
    let whole = testbed.recovered.as_ref().and_then(|outcome| outcome.as_ref().ok()).copied();
    // After the final healing, a fault-free period starts only when the cluster reports that it is healthy.
    let mut calm = fault_free_intervals(first, testbed.healed.unwrap_or(end), &fault_intervals(testbed), settle);
    calm.extend(whole.map(|at| (at, end)).filter(|(at, end)| at < end));
    let writer = ("w0", outside.acknowledged().map(|row| row.span.answered).collect());
    let all = std::iter::once(writer).chain(workloads::success_times(testbed, journal));
    all.map(|(client, answers)| ClientThroughput { client, work: Throughput::measure(&answers, first, &calm) })
        .collect()
}

/// Returns the keys of the clients' rows on each member.
async fn read_row_keys(testbed: &Testbed) -> anyhow::Result<BTreeMap<String, RowKeys>> {
    let (way_in, active, targets) = fetch_member_connection_info(testbed).await?;
    rows::read_row_keys_on_all_nodes(&way_in.access, &targets, &active, "hasup_chaos", HEALTHY_TIMEOUT).await
}

/// Returns the contents of the list-append table on each member.
async fn read_lists(testbed: &Testbed) -> anyhow::Result<BTreeMap<String, Lists>> {
    let (way_in, active, targets) = fetch_member_connection_info(testbed).await?;
    let sql = "SELECT key || ' ' || numbers FROM hasup_lists";
    let columns = rows::query_all_nodes_after_catch_up(&way_in.access, &targets, &active, sql, HEALTHY_TIMEOUT).await?;
    columns.into_iter().map(|(node, rows)| Ok((node, clients::read_lists(&rows)?))).collect()
}

/// Returns the name of the active node.
pub(super) async fn active_node(testbed: &Testbed) -> anyhow::Result<String> {
    testbed.cluster_status().await.and_then(|view| view.active).context("no node reports an active node")
}

/// Returns the clients' connection details, the name of the active node, and the PostgreSQL address of each member.
pub(super) async fn fetch_member_connection_info(
    testbed: &Testbed,
) -> anyhow::Result<(&ClientConnectionInfo, String, Vec<NodeEndpoint>)> {
    let way_in = testbed.way_in.as_ref().context("the cluster has not formed")?;
    let active = active_node(testbed).await?;
    let is_member = |target: &&NodeEndpoint| testbed.supervisor(&target.name).is_ok();
    Ok((way_in, active, way_in.targets.iter().filter(is_member).cloned().collect()))
}

/// Returns all candidate row keys in the WAL that the nodes preserved for salvage.
fn read_salvaged_keys(testbed: &Testbed) -> anyhow::Result<BTreeSet<String>> {
    let mut all = BTreeSet::new();
    for node in &testbed.nodes {
        all.extend(salvaged_wal::scan_salvaged_wal_for_row_keys(&node.local_path(&node.data_dir.join("salvage")))?);
    }
    Ok(all)
}

/// Returns the cluster's event history from the first member that has one, with times converted to the machine's
/// wall clock.
async fn read_history(testbed: &Testbed) -> Vec<EventView> {
    for supervisor in &testbed.supervisors {
        let mut history = supervisor.node.history().await;
        if !history.is_empty() {
            history.iter_mut().for_each(|event| event.at_ms = machine_ms(testbed, event));
            return history;
        }
    }
    Vec::new()
}

/// Converts an event's timestamp to the machine's wall clock. The node used its own clock, which a step may have
/// offset.
fn machine_ms(testbed: &Testbed, event: &EventView) -> u64 {
    let start = testbed.schedule_clock.start;
    let by_step = |it: &AppliedStep| {
        let ChaosFault::Clock(ahead_ms) = it.step.fault else { return None };
        let meant = event.at_ms.checked_add_signed(-ahead_ms)?;
        let at = start.wall_to_boot_time(Duration::from_millis(meant));
        (it.on == event.node && (it.at..=it.until?).contains(&at)).then_some(meant)
    };
    testbed.applied_steps.iter().find_map(by_step).unwrap_or(event.at_ms)
}

/// Checks the nodes' logs for unexplained errors, and for warnings in fault-free periods.
fn check_expected_lines(testbed: &Testbed) -> Verdict {
    let log = |node: &Arc<NodeUnderTest>| {
        let text = fs::read(&node.log).unwrap_or_default();
        (node.name.clone(), String::from_utf8_lossy(&text).into_owned())
    };
    let logs: Vec<_> = testbed.nodes.iter().map(log).collect();
    let begin = testbed.schedule_clock.start;
    let first = testbed.applied_steps.first().map_or(BootTime(u64::MAX), |first| first.at);
    let whole = testbed.recovered.as_ref().and_then(|outcome| outcome.as_ref().ok()).copied();
    let is_clock = |it: &&AppliedStep| it.step.fault.kind() == ScheduleStepKind::Clock;
    let wrong: BTreeSet<&str> = testbed.applied_steps.iter().filter(is_clock).map(|it| it.on.as_str()).collect();
    let is_well = |node: &str, wall| {
        let at = begin.wall_to_boot_time(wall);
        // On a host with a skewed clock, log timestamps cannot be trusted.
        !wrong.contains(node) && ((begin.boot..first).contains(&at) || whole.is_some_and(|whole| at > whole))
    };
    expected_lines(&logs, &testbed.applied_steps.iter().map(|it| it.step.fault.kind()).collect(), is_well)
}

/// Returns each step with the reason why it did not take effect. Repairs count only beside something that they repair.
pub(super) fn step_effects(faults: &[FaultRecord]) -> Vec<(String, Option<String>)> {
    if faults.iter().all(|fault| fault.kind.undoes_fault()) {
        return Vec::new();
    }
    faults.iter().map(|fault| (format!("{}: {}", fault.step, fault.on), fault.why_not.clone())).collect()
}

/// Checks that no daemon, guard or `hasup root` logged a panic, and that no daemon crashed.
pub(super) fn check_no_panic(testbed: &Testbed) -> Verdict {
    let mut findings = Vec::new();
    for node in &testbed.nodes {
        for log in [node.log.clone(), root::log_path(node), node.local_path(&node.data_dir.join("guard.log"))] {
            let text = node_files::read(&log).unwrap_or_default();
            let panicked = |line: &&str| line.contains("panicked at") || line.contains(CRASH_NOTICE);
            let text = String::from_utf8_lossy(&text);
            findings.extend(text.lines().filter(panicked).map(|line| format!("{}: {line}", node.name)));
        }
    }
    Verdict::new("no_panic", testbed.nodes.len(), true, findings)
}

/// Runs the `nothing_left` checker after the hosts have been removed, and adds its verdict to the report.
pub(crate) fn add_leftover_verdict(report: &mut RunReport, traces: &LeftoverScanner) {
    let verdict =
        Verdict::new("nothing_left", traces.namespace_count(), true, traces.wait_for_cleanup_and_list_leftovers());
    report.judgement.add(&verdict);
    report.ok = report.judgement.verdict == RunVerdict::Ok;
    report.verdicts.push(verdict);
}

/// Prints each checker's result and the overall verdict of the run.
pub(crate) fn print_verdicts(report: &RunReport, tell: &dyn Fn(&str)) {
    let judgement = &report.judgement;
    for verdict in &report.verdicts {
        tell(&format!("{}: {} ({} examined)", verdict.checker, verdict.outcome().as_str(), verdict.examined));
        verdict.findings.iter().for_each(|finding| tell(&format!("  {finding}")));
    }
    let counts = judgement.counts;
    if let Some(gaps) = report.write_gaps {
        tell(&gaps.to_string());
    }
    if let Some(figures) = &report.consul {
        figures.rows().iter().for_each(|(label, value)| tell(&format!("{label}: {value}")));
    }
    for UncheckedRoleMove { step, on, why } in &report.not_judged {
        tell(&format!("within_bound did not judge `{step}`, after which the active role left {on}: {why}"));
    }
    tell(&format!("{} of {} steps took effect", counts.bit, counts.bit + counts.did_not_bite));
    tell(&format!("verdict: {}", judgement.verdict.as_str()));
    judgement.why.iter().for_each(|why| tell(&format!("  {why}")));
}

/// Converts an applied step to the fault description that the timing checkers use.
fn to_injected_fault<'a>(inflicted: &'a AppliedStep, step: &'a str) -> InjectedFault<'a> {
    let fault = &inflicted.step.fault;
    InjectedFault {
        step,
        host: inflicted.gave_up.as_ref().unwrap_or(&inflicted.on),
        at: inflicted.at,
        until: inflicted.until,
        forces_failover: fault.ends_active_role() && (*fault != ChaosFault::Switchover || inflicted.gave_up.is_some()),
        is_switchover: *fault == ChaosFault::Switchover,
        predicted_gap: inflicted.predicted_gap,
    }
}

/// Returns the descriptions of the rebuild events in an event history.
fn rebuilds(history: &[EventView]) -> Vec<String> {
    history.iter().filter(|event| event.kind == "rebuilt").map(|event| event.why.step.clone()).collect()
}

/// Completes a step's measurement with what the clients observed up to the `next` step.
fn complete_evidence(inflicted: &AppliedStep, journal: &Journal, next: NextSteps) -> FaultEvidence {
    let mut proof = inflicted.proof.clone();
    let is_ours = |row: &&RowInsert| {
        let client = inflicted.client.as_deref();
        client.is_some_and(|client| row.key.strip_prefix(client).is_some_and(|rest| rest.starts_with('.')))
    };
    match &mut proof {
        FaultEvidence::Power { answers, .. }
        | FaultEvidence::Cable { answers, .. }
        | FaultEvidence::Frozen { answers, .. } => {
            let until = inflicted.until.unwrap_or(inflicted.since);
            let within = |span: &RequestInterval| span.sent >= inflicted.since && span.answered <= until;
            let answered = journal.polls.iter().filter(|poll| poll.node == inflicted.on && poll.status.is_some());
            *answers = answered.filter(|poll| within(&poll.span)).count();
        }
        FaultEvidence::Moved { writer_before, writer_after } => {
            (*writer_before, *writer_after) = journal.writers_around(inflicted.at, next, inflicted.gave_up.as_deref());
        }
        FaultEvidence::Alone { writes_after_ms } => {
            let rows = journal.acknowledged().filter(|row| row.node == inflicted.on && row.span.sent >= inflicted.at);
            let first = rows.map(|row| row.span.answered).min();
            *writes_after_ms = first.map(|first| whole_millis(first.since(inflicted.at)));
        }
        FaultEvidence::Sent { rows } => {
            let may_be_there = |row: &&RowInsert| is_ours(row) && row.outcome != WriteOutcome::Failed;
            *rows = journal.rows.iter().filter(may_be_there).count() as u64;
        }
        FaultEvidence::Cancelled { rows } => {
            let cancelled = journal.rows.iter().filter(|row| is_ours(row) && row.detail == WAIT_CANCELLED);
            *rows = cancelled.count() as u64;
        }
        FaultEvidence::Boot { .. }
        | FaultEvidence::Dropped(_)
        | FaultEvidence::Slowed { .. }
        | FaultEvidence::Healed { .. }
        | FaultEvidence::Thawed { .. }
        | FaultEvidence::Killed { .. }
        | FaultEvidence::Restarted { .. }
        | FaultEvidence::Stopped { .. }
        | FaultEvidence::Renewed { .. }
        | FaultEvidence::Readdressed { .. }
        | FaultEvidence::AgentExited { .. }
        | FaultEvidence::AgentReloaded { .. }
        | FaultEvidence::AgentsRekeyed { .. }
        | FaultEvidence::Said { .. }
        | FaultEvidence::Gone { .. }
        | FaultEvidence::Came { .. }
        | FaultEvidence::Joined { .. }
        | FaultEvidence::Disk { .. }
        | FaultEvidence::Limited { .. }
        | FaultEvidence::Held { .. }
        | FaultEvidence::Observed { .. }
        | FaultEvidence::Clocks { .. } => {}
    }
    proof
}
