//! Observe, decide, act, publish: again and again, woken by events and paced by itself.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::Shared;
use super::act::chain;
use super::consul;
use super::names::{name_of, named};
use super::publish;
use super::status::Status;
use super::views::{RecordClock, marked};
use crate::ha::decide::decide;
use crate::ha::durable::DataState;
use crate::ha::kept_back::kept_back;
use crate::ha::plan::{Plan, Step, WaitingOn};
use crate::ha::pulse::{Report, Stance};
use crate::ha::quorum::majority_of_every;
use crate::ha::record::{Assignment, MemberKind};
use crate::ha::rules::Rules;
use crate::ha::state::NodeState;
use crate::ha::timing::Timing;
use crate::ha::view::{Job, Lineage, Membership, NodeView};
use crate::peer::PeerAddress;
use crate::role::{Known, Standing};
use crate::sys::clock::boot_now;
use crate::sys::rest::rest_within;
use crate::tables::State;
use crate::types::{BootTime, NodeId, NodeName};

/// A round after a failed step is not begun sooner: the same failure again and again would fill log and processor.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(20);
/// PostgreSQL is looked at every few milliseconds for so long after the newest change of what is waited for: a crash recovery, a
/// copy or the other nodes may take hours, and each look at one that accepts no connections costs it a process.
const HOT_FOR: Duration = Duration::from_secs(10);
/// How long PostgreSQL has to end by itself where it is stopped at once.
const KILL_AFTER: Duration = Duration::from_millis(100);
/// How long a node that stops waits for its successor.
const LINGER: Duration = Duration::from_secs(3);
/// How long it does without which the voters are no majority: once it has gone, nobody writes until it is back.
const LINGER_AS_VOTER: Duration = Duration::from_secs(10);
/// Where the log ends is not known for some milliseconds after each change of whom PostgreSQL follows: only what lasts is worth a line.
const READING_TOLD_AFTER: Duration = Duration::from_millis(500);
/// How long a daemon that has only just begun, and so cannot have heard anybody, waits before it says that it hears no majority.
const HEARING_TOLD_AFTER: Duration = Duration::from_secs(1);

/// Returns the plan of a node that has not looked at anything.
pub(super) fn first_plan() -> Plan {
    Plan {
        state: NodeState::Empty,
        stance: Stance::default(),
        steps: Vec::new(),
        waiting_on: vec![WaitingOn::FirstRecord],
        look_again: BootTime(0),
        serves_until: None,
        leaves: false,
        resigning: None,
        stated: None,
    }
}

/// Runs the loop until it is dropped.
pub(super) async fn run(shared: Arc<Shared>, published: watch::Sender<Arc<Status>>) {
    let mut control = ControlLoop {
        published,
        clock: RecordClock::default(),
        members_index: None,
        resolved: None,
        isolated: BTreeSet::new(),
        logged: None,
        logged_of_failing: BTreeSet::new(),
        has_promoted: false,
        reading_since: None,
        changed_at: Instant::now(),
        failed: None,
        publisher: publish::Publisher::default(),
        shared,
    };
    loop {
        control.round().await;
    }
}

/// Waits until this node's PostgreSQL is stopped and its role has ended, or `limit` has passed.
pub(super) async fn wait_until_stopped(shared: &Shared, limit: Duration) {
    let mut deadline = Instant::now() + limit;
    let mut is_late = false;
    let mut guard = shared.role.guard.watch();
    let mut plans = shared.role.plan.subscribe();
    loop {
        let view = shared.role.guard.view();
        if !view.is_present {
            // one that was told to end with this daemon goes once the role is resigned
            linger(shared).await;
            return;
        }
        if view.armed.is_none() {
            // before PostgreSQL ends: where it runs again as a standby, its position may be what the others wait for
            linger(shared).await;
            // a standby stops in order by itself once it no longer holds a role
            if shared.role.guard.view().has_processes
                && let Ok(client) = shared.role.guard.client()
            {
                let left = deadline.saturating_duration_since(Instant::now());
                if let Err(error) = client.stop(crate::guard::StopMode::Fast { limit: left }).await {
                    tracing::warn!(%error, "PostgreSQL was not shut down cleanly");
                }
            }
            return;
        }
        tokio::select! {
            _ = guard.changed() => {}
            _ = plans.changed() => {}
            () = tokio::time::sleep_until(deadline) => {
                let stop = crate::guard::StopMode::Immediate { kill_after: KILL_AFTER };
                let stopped = match shared.role.guard.client() {
                    Ok(client) if !is_late => client.stop(stop).await.is_ok(),
                    Ok(_) | Err(_) => false,
                };
                if !stopped {
                    tracing::warn!("the active role could not be handed over in time; it ends with its lease");
                    return;
                }
                tracing::warn!("the active role could not be handed over; PostgreSQL is stopped immediately, so that \
                    another node can take over");
                (is_late, deadline) = (true, Instant::now() + LINGER);
            }
        }
    }
}

/// Waits until another node has opened the active role that this one resigned, so that whoever stops the active node to work on it
/// finds the cluster in order. Where nobody can take it, until the word that it resigned was heard by those who are there: whoever
/// misses it would wait for the lease.
async fn linger(shared: &Shared) {
    let resigned = shared.role.durable.get().resigned;
    let own = shared.store.state().assignment.as_ref().map(|record| (record.value.node, record.value.generation));
    if own != Some((shared.own.me, resigned)) {
        return;
    }
    let began = Instant::now();
    let timing = shared.timing();
    let mut rounds = shared.signals.rounds.subscribe();
    loop {
        let (pulses, now) = (shared.role.pulses.view(), boot_now());
        let others: Vec<_> = pulses.peers.values().filter(|peer| peer.is_fresh(now, &timing)).collect();
        let has_heard = |report: &Report| report.barred >= resigned || report.record > resigned;
        let can_do_without =
            |record: &Assignment| majority_of_every(&record.voter_sets, |voter| voter != shared.own.me);
        let is_over = match &shared.store.state().assignment {
            // of two nodes, the one that stops may be the only voter, without whose word the next lease ends
            Some(record)
                if record.value.generation > resigned && record.value.opened && can_do_without(&record.value) =>
            {
                let active = name_of(record.value.node, &shared.store.state());
                tracing::info!(active, generation = %record.value.generation, "the active role was handed over");
                true
            }
            Some(record) if record.value.generation > resigned => false,
            _ if others.iter().any(|peer| peer.report.is_fit) => false,
            _ => others.is_empty() || others.iter().any(|peer| has_heard(&peer.report)),
        };
        let is_needed = others.iter().any(|peer| peer.report.is_fit)
            && shared.store.state().assignment.as_ref().is_some_and(|record| !can_do_without(&record.value));
        let deadline = began + if is_needed { LINGER_AS_VOTER } else { LINGER };
        // each round of the control loop follows news, of the record and of pulses too
        if is_over || timeout_at(deadline, rounds.changed()).await.is_err() {
            return;
        }
    }
}

/// So many lines about work that fails are remembered.
const LINES_OF_FAILING_MAX: usize = 100;

struct ControlLoop {
    shared: Arc<Shared>,
    published: watch::Sender<Arc<Status>>,
    clock: RecordClock,
    members_index: Option<u64>,
    /// The members that were isolated when the heartbeats last got their peers.
    isolated: BTreeSet<NodeId>,
    /// The versions of the resolved names and of the address hints that peers and pulses were last given.
    resolved: Option<(u64, u64)>,
    /// The line of state and reasons that was logged last.
    logged: Option<String>,
    /// The lines that were logged since PostgreSQL could not be started or rebuilt: what fails and begins again tells each once.
    logged_of_failing: BTreeSet<String>,
    /// Whether this daemon has ever had PostgreSQL promoted.
    has_promoted: bool,
    /// Since when it waits for the end of the log.
    reading_since: Option<Instant>,
    /// When state or reasons changed last: [`HOT_FOR`] counts from it.
    changed_at: Instant,
    /// The step that failed last, and why: told once, however often it is tried again.
    failed: Option<String>,
    publisher: publish::Publisher,
}

impl ControlLoop {
    async fn round(&mut self) {
        let shared = Arc::clone(&self.shared);
        let state = shared.store.state();
        self.follow_members(&state);
        if let Some(record) = &state.assignment {
            let heard = shared.role.pulses.view().peers.remove(&record.value.node);
            let is_heard = heard.is_some_and(|peer| peer.is_heard_lately(boot_now()));
            shared.postgres.notice_missing_wal(record.value.node, record.value.promoted, is_heard);
            // what is rebuilt may wait for log of its source
            if shared.role.durable.get().data == DataState::Intact {
                shared.postgres.notice_standstill(record.value.promoted);
            }
        }
        let view = self.view(&state);
        shared.role.quorum.lock().observe(&view);
        let mut plan = named(&state, || decide(&view));
        if publish::is_behind(&view) {
            plan.heed_newer_record();
        }
        // in effect before any step: whoever bars no longer acknowledges
        shared.role.pulses.set_stance(plan.stance.clone());
        plan.heed_promise(view.pulse.promise_end, shared.role.pulses.promise_end());
        self.log(&plan, &view, &state);
        shared.postgres.set_hot(is_in_motion(&plan) && self.changed_at.elapsed() < HOT_FOR);
        shared.hold(&plan, &state);
        // before the plan: who looks again for its sake finds the role that goes with it
        shared.role.published.send_replace(shared.known_role(&plan, &state));
        shared.role.plan.send_replace(Arc::new(plan.clone()));
        // before the steps, as a disk may hold them up
        let status = self.publisher.status(&shared, &state, &view, &plan);
        shared.consul.manage(consul::managed(&status));
        shared.writes_blocked.lock().clone_from(&status.writes_blocked);
        self.published.send_replace(Arc::new(status));
        shared.signals.rounds.send_modify(|round| *round += 1);

        let mut has_failed = false;
        for step in plan.steps.clone() {
            tracing::debug!(?step, "step");
            if let Err(error) = shared.act(step.clone()).await {
                let failed = named(&state, || format!("{step}: {}", chain(&error)));
                // a disk that takes no writes fails it for hours
                if self.failed.as_ref() != Some(&failed) {
                    tracing::info!("step failed, retrying: {failed}");
                }
                self.failed = Some(failed);
                has_failed = true;
                break;
            }
        }
        if !has_failed && !plan.steps.is_empty() {
            self.failed = None;
        }
        let pause = if has_failed {
            PAUSE_AFTER_ERROR
        } else if plan.steps.iter().any(is_immediate) {
            // what was just made durable changes what is decided
            return;
        } else {
            plan.look_again.since(boot_now())
        };
        if has_failed {
            sleep(pause).await;
            return;
        }
        tokio::select! {
            () = shared.signals.news.notified() => {}
            () = rest_within(pause.max(Duration::from_millis(1))) => {}
        }
    }

    fn view(&mut self, state: &State) -> NodeView {
        let shared = &self.shared;
        let now = boot_now();
        // before what it leaves behind: work that ends in between would else have ended without a trace, as a failure does
        let job = shared.postgres.job(now);
        let mut guard = shared.role.guard.view();
        // an older Raft leader would not understand this reason for a resignation
        guard.was_shut_down &= state.all_run([0, 11, 0]);
        let mut postgres = shared.postgres.view(&guard, shared.postgres_process());
        let pulse = shared.role.pulses.view();
        // The source's former address may belong to another member by now, whose PostgreSQL serves a stream as well.
        let is_unseen = |source: NodeId| {
            let active = pulse.peers.get(&source).and_then(|peer| peer.report.active.as_ref());
            active.is_some_and(|active| {
                active.is_primary && !active.streaming.iter().any(|standby| standby.node == shared.own.me)
            })
        };
        let followed = postgres.follows.filter(|followed| !postgres.is_streaming || is_unseen(followed.node));
        postgres.has_source_moved = followed.is_some_and(|followed| shared.follows_elsewhere(followed));
        postgres.is_streaming &= !postgres.has_source_moved;
        let is_stopped_in_pause = state.goals.pause.is_some() && guard.is_present && !guard.has_processes;
        postgres.is_started_by_hand = is_stopped_in_pause && shared.postgres.postgres.postmaster().is_some();
        let mut lineage = shared.postgres.lineage();
        let durable = shared.role.durable.get();
        let record = state.assignment.as_ref().map(|record| &*record.value);
        // an older record than this node has followed knows less of timelines, as does data that is being made
        let knows_all = |record: &&Assignment| {
            record.generation >= durable.acknowledged && durable.data == DataState::Intact && guard.armed.is_none()
        };
        let is_abandoned = shared.postgres.has_abandoned_timelines();
        if let (Some(record), Some(end)) =
            (record.filter(|record| is_abandoned || knows_all(record)), postgres.position)
            && (is_abandoned || !shared.postgres.is_of_cluster(end.timeline, record.timeline))
        {
            postgres.position = shared.postgres.end_of_cluster_wal(end, record.timeline);
            if lineage != Some((record.promoted, Lineage::Diverged)) {
                // an earlier word that it follows would count as soon as the end of the log is not known for a moment
                shared.postgres.forget_comparison();
                lineage = Some((record.promoted, Lineage::Unproven));
            }
        }
        let durable_resigned = durable.resigned;
        NodeView {
            now,
            me: shared.own.me,
            kind: shared.own.kind,
            timing: Timing::from_options(&state.options),
            rules: Rules::in_force(),
            record: self.clock.record(state, now),
            goals: (*state.goals.value).clone(),
            durable,
            acted_under: *shared.role.acted_under.lock(),
            resigning: shared.role.plan.borrow().resigning.clone(),
            lineage,
            parted_at: self.clock.parted_at(lineage, now),
            rebuilt_from: shared.postgres.rebuilt_from(),
            pulse: shared.role.pulses.view(),
            guard,
            postgres,
            job,
            is_stopping: shared.hands_over(),
            newer_cluster: shared.role.pulses.newer_cluster(),
            may_be_left: shared.may_be_left(state, now),
            membership: shared.membership.get(state),
            is_store_in_repair: shared.store_repair.is_in_progress(),
            place: shared.place(state),
            kept_back: self.kept_back(state, now),
            troubles: shared.troubles(),
            alone: shared.alone.view(state.options.minority, durable_resigned, shared.role.guard.alone()),
        }
    }

    /// Returns the members that are not to be made active, by an operator's mark or for what they lack.
    fn kept_back(&self, state: &State, now: BootTime) -> BTreeSet<NodeId> {
        let mut nodes = marked(state);
        if let Some(record) = &state.assignment {
            let (pulses, timing) = (self.shared.role.pulses.view(), Timing::from_options(&state.options));
            let own = self.shared.role.plan.borrow().clone();
            let peers = pulses.peers.iter().filter(|(_, peer)| peer.is_fresh(now, &timing));
            let mut reports: Vec<_> = peers.map(|(node, peer)| (*node, &peer.report)).collect();
            reports.push((self.shared.own.me, &own.stance.report));
            nodes.extend(kept_back(record.value.node, &nodes, &reports));
        }
        nodes
    }

    /// Tells pulses, peers and PostgreSQL who the members are, whenever that has changed.
    fn follow_members(&mut self, state: &State) {
        let shared = &self.shared;
        shared.role.pulses.set_timing(Timing::from_options(&state.options));
        let resolved = (shared.network.resolver.version(), shared.network.hints.version());
        let is_new = self.members_index != Some(state.members_index);
        let isolated = shared.consensus.findings().borrow().isolated.clone();
        if !is_new && self.resolved == Some(resolved) && self.isolated == isolated {
            return;
        }
        (self.resolved, self.isolated) = (Some(resolved), isolated);
        if !state.members.contains_key(&shared.own.me) {
            // not replayed up to its own admission: what the join was told still counts
            return;
        }
        let others = || state.members.values().filter(|member| member.id != shared.own.me);
        let addresses = others().map(|member| PeerAddress {
            id: member.id,
            name: member.name.clone(),
            addresses: shared.network.resolver.with_known(&shared.network.hints.addresses_of(member)),
        });
        shared.network.peers.set_peers(addresses);
        if is_new {
            let names: BTreeSet<NodeName> = state.members.values().map(|member| member.name.clone()).collect();
            if let Err(error) = shared.postgres.admit_members(&names) {
                tracing::warn!(error = %chain(&error), "could not update pg_hba.conf and pg_ident.conf for the present members yet");
            } else {
                self.members_index = Some(state.members_index);
            }
        }
        shared.role.pulses.set_members(&shared.pulse_peers(state), &shared.former_peers(state));
    }

    /// Whether the primary that this node has under its guard is a former daemon's work: it serves, and only has to be looked at.
    fn finds_primary(&self, view: &NodeView) -> bool {
        let is_opened = view.record.as_ref().is_some_and(|record| record.assignment.opened);
        is_opened && view.guard.armed.is_some() && view.guard.has_processes && !self.has_promoted
    }

    fn log(&mut self, plan: &Plan, view: &NodeView, state: &State) {
        self.has_promoted |= plan.steps.iter().any(|step| matches!(step, Step::Promote { .. }));
        let is_reading = plan.waiting_on.contains(&WaitingOn::LogEnd);
        self.reading_since = is_reading.then(|| self.reading_since.unwrap_or_else(Instant::now));
        let is_long = self.reading_since.is_some_and(|since| since.elapsed() >= READING_TOLD_AFTER);
        let is_stopping = *self.shared.role.shutdown.borrow() == Some(true);
        let finds_primary = self.finds_primary(view);
        let told = named(state, || sentence(plan, is_long, is_stopping, finds_primary));
        let Some(told) = told else { return };
        let has_begun = self.logged.is_none().then(|| self.changed_at.elapsed());
        // the publisher logs a removal, with advice
        let is_disputed = plan.state == NodeState::Minority && view.membership == Membership::Disputed;
        let is_removed = is_disputed || view.membership == Membership::Removed;
        if is_removed || is_too_early(plan.state, has_begun) {
            return;
        }
        if !self.shared.postgres.keeps_failing() || self.logged_of_failing.len() > LINES_OF_FAILING_MAX {
            self.logged_of_failing.clear();
        } else if !self.logged_of_failing.insert(told.clone()) {
            return;
        }
        if self.logged.as_ref() != Some(&told) {
            let is_suspicion = plan.waiting_on.iter().any(|wait| matches!(wait, WaitingOn::MajoritySuspects { .. }));
            let starts_in_vain = matches!(&view.job, Some(Job::Failed { work, .. }) if **work == Job::Starting);
            match plan.state {
                NodeState::Failed => tracing::error!("{told}"),
                NodeState::Minority | NodeState::ActiveMinority | NodeState::Fenced => tracing::warn!("{told}"),
                _ if is_suspicion || starts_in_vain => tracing::warn!("{told}"),
                NodeState::Empty
                | NodeState::Joining
                | NodeState::Standby
                | NodeState::Promoting
                | NodeState::Active
                | NodeState::Demoting
                | NodeState::Rejoining
                | NodeState::Witness
                | NodeState::Paused => tracing::info!("{told}"),
            }
            self.logged = Some(told);
            self.changed_at = Instant::now();
        }
    }
}

impl Shared {
    /// Returns what all are told that follow this node's role.
    fn known_role(&self, plan: &Plan, state: &State) -> Known {
        let Some(record) = state.assignment.as_ref().map(|record| &record.value) else { return Known::default() };
        let (generation, durable) = (record.generation, self.role.durable.get());
        let is_over = record.node != self.own.me || durable.resigned >= generation || durable.barred >= generation;
        let standing = match plan.serves_until {
            _ if self.own.kind == MemberKind::Witness => Standing::Unknown,
            Some(_) if plan.leaves => Standing::Leaving,
            Some(_) => Standing::Active,
            None if plan.state == NodeState::ActiveMinority => Standing::Alone,
            None if is_over => Standing::Standby,
            // it is just being taken or ended
            None => Standing::Unknown,
        };
        let alone_until = (standing == Standing::Alone).then(|| self.alone.until());
        let until = plan.serves_until.or(alone_until).unwrap_or_default();
        Known { generation, node: Some(record.node), standing, until }
    }
}

/// Whether `state` is worth no line yet: `begun` is how long ago the daemon began, where it has said nothing so far.
fn is_too_early(state: NodeState, begun: Option<Duration>) -> bool {
    state == NodeState::Minority && begun.is_some_and(|begun| begun < HEARING_TOLD_AFTER)
}

/// Says in what state this node is, and what it waits for; else what the state means. That it waits for the end of the log is told
/// only once it `reads_for_long`: nothing is said where it waits for that alone. A daemon that `finds_primary` promotes nothing.
fn sentence(plan: &Plan, reads_for_long: bool, is_stopping: bool, finds_primary: bool) -> Option<String> {
    let state = match plan.state {
        NodeState::Promoting if finds_primary => "PostgreSQL already runs as the primary".to_owned(),
        other => other.to_string(),
    };
    let is_told = |wait: &&WaitingOn| **wait != WaitingOn::LogEnd || reads_for_long;
    let waiting_on: Vec<String> = plan.waiting_on.iter().filter(is_told).map(ToString::to_string).collect();
    if !waiting_on.is_empty() {
        return Some(format!("{state}, waiting for {}", waiting_on.join("; ")));
    }
    if !plan.waiting_on.is_empty() {
        return None;
    }
    let is_primary = plan.stance.report.active.as_ref().is_some_and(|active| active.is_primary);
    let meaning = match plan.state {
        NodeState::Empty => "has no database yet",
        NodeState::Joining | NodeState::Rejoining if plan.steps.contains(&Step::PersistIntact) => {
            "the rebuilt database is complete"
        }
        NodeState::Joining => "about to copy the database",
        NodeState::Standby if is_stopping => "hasup is stopping, and PostgreSQL with it",
        NodeState::Standby => "runs PostgreSQL read-only, behind the active node",
        NodeState::Promoting if is_primary => "testing a first write",
        NodeState::Promoting => "starting PostgreSQL as the primary",
        NodeState::Active => "takes writes",
        NodeState::Demoting => "giving up the active role",
        NodeState::Rejoining => "the database has to be rewound or copied again",
        NodeState::Minority => "cannot reach a majority of the voters",
        NodeState::ActiveMinority => {
            "cannot reach a majority of the voters, and accepts writes that are not replicated"
        }
        NodeState::Fenced => "PostgreSQL was stopped because the lease ended",
        NodeState::Witness => "votes, and runs no PostgreSQL",
        NodeState::Paused => "PostgreSQL stays stopped until the end of the pause",
        NodeState::Failed => "needs an operator",
    };
    Some(format!("{state}: {meaning}"))
}

/// Whether PostgreSQL is about to change, so that it is worth looking at it every few milliseconds.
fn is_in_motion(plan: &Plan) -> bool {
    !matches!(plan.state, NodeState::Active | NodeState::Standby | NodeState::Witness | NodeState::Minority)
        || plan.waiting_on.iter().any(|waiting| matches!(waiting, WaitingOn::LogEnd | WaitingOn::NextAssignment { .. }))
        || !plan.steps.is_empty()
}

/// Whether a step's effect is there when it returns, so that the next round need not wait for news of it.
fn is_immediate(step: &Step) -> bool {
    match step {
        Step::PersistAcknowledged { .. }
        | Step::PersistLeaseSpan { .. }
        | Step::PersistBar { .. }
        | Step::PersistResignation { .. }
        | Step::PersistIntact
        | Step::CutReceiver { .. }
        | Step::Fence { .. }
        | Step::Disarm { .. }
        | Step::PutStandbySignal
        | Step::Fetch { .. }
        | Step::Follow(_) => true,
        Step::StartPostgres
        | Step::WriteAlone { .. }
        | Step::WriteOn
        | Step::CheckLineage { .. }
        | Step::Rejoin { .. }
        | Step::CopyDatabase { .. }
        | Step::ArmGuard { .. }
        | Step::SetNames { .. }
        | Step::Promote { .. }
        | Step::ProbeWrite { .. }
        | Step::PrepareSwitchover { .. }
        | Step::StopCleanly { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ha::pulse::ActiveReport;
    use crate::types::Generation;

    fn plan(state: NodeState, waiting_on: &[WaitingOn]) -> Plan {
        Plan { state, waiting_on: waiting_on.to_vec(), ..first_plan() }
    }

    #[test]
    fn the_end_of_the_log_is_waited_for_silently_unless_that_lasts() {
        let next = WaitingOn::NextAssignment { barred: Generation(3) };
        let alone = plan(NodeState::Standby, &[WaitingOn::LogEnd]);
        let both = plan(NodeState::Standby, &[next.clone(), WaitingOn::LogEnd]);
        let before = plan(NodeState::Standby, &[next]);
        assert_eq!(sentence(&alone, false, false, false), None);
        assert_eq!(sentence(&both, false, false, false), sentence(&before, false, false, false));
        for plan in [alone, both] {
            assert!(sentence(&plan, true, false, false).unwrap().ends_with("PostgreSQL to replay all WAL that it has"));
        }
    }

    #[test]
    fn who_was_active_by_an_older_record_is_waited_for_no_longer() {
        let former = WaitingOn::Answer { node: NodeId(1) };
        let mut plan = plan(NodeState::Standby, &[former, WaitingOn::LogEnd]);
        plan.heed_newer_record();
        assert_eq!(plan.waiting_on, [WaitingOn::LatestRecord, WaitingOn::LogEnd]);
        plan.waiting_on = vec![WaitingOn::LogEnd];
        plan.heed_newer_record();
        assert_eq!(plan.waiting_on, [WaitingOn::LogEnd], "that is about nobody else");
    }

    #[test]
    fn a_daemon_that_begins_does_not_warn_of_a_minority_before_it_can_have_heard_anybody() {
        let early = Some(HEARING_TOLD_AFTER / 2);
        assert!(is_too_early(NodeState::Minority, early));
        assert!(!is_too_early(NodeState::Minority, Some(HEARING_TOLD_AFTER)), "it lasts");
        assert!(!is_too_early(NodeState::Minority, None), "it had heard them");
        assert!(!is_too_early(NodeState::Standby, early));
    }

    #[test]
    fn a_state_is_told_as_what_goes_on() {
        let told = |plan: &Plan, is_stopping| sentence(plan, false, is_stopping, false).unwrap();
        let standby = plan(NodeState::Standby, &[]);
        assert_eq!(told(&standby, false), "standby: runs PostgreSQL read-only, behind the active node");
        assert_eq!(told(&standby, true), "standby: hasup is stopping, and PostgreSQL with it");
        let mut promoting = plan(NodeState::Promoting, &[]);
        assert!(told(&promoting, false).contains("starting PostgreSQL as the primary"));
        promoting.stance.report.active = Some(ActiveReport {
            generation: Generation(3),
            record: 7,
            leased: Generation(3),
            is_primary: true,
            may_open: true,
            settled: None,
            streaming: BTreeSet::new(),
        });
        assert_eq!(told(&promoting, false), "promoting: testing a first write");
        let found = sentence(&promoting, false, false, true).unwrap();
        assert_eq!(found, "PostgreSQL already runs as the primary: testing a first write", "for a daemon started anew");
        let mut rejoining = plan(NodeState::Rejoining, &[]);
        assert!(told(&rejoining, false).contains("to be rewound or copied"));
        rejoining.steps = vec![Step::PersistIntact];
        assert_eq!(told(&rejoining, false), "rejoining: the rebuilt database is complete");
        rejoining.state = NodeState::Joining;
        assert_eq!(told(&rejoining, false), "joining: the rebuilt database is complete", "the copy is over");
    }
}
