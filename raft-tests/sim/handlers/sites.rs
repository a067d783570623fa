//! Two sites in the simulator (L38): the pairing, the exchange of reports, WAL from the other site, and the operators'
//! commands. All decisions are those of [`hasup_ha::site`].

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use hasup_base::types::{ClusterEpoch, DataIncarnation, Generation, Lsn, NodeId, WalPosition};
use hasup_ha::assign::AssignmentChange;
use hasup_ha::persistent_state::DataState;
use hasup_ha::plan::{NodePlan, Step};
use hasup_ha::record::{Assignment, AssignmentReason, MemberKind, SyncStandbySet};
use hasup_ha::site::reaction::SiteChange;
use hasup_ha::site::{OtherSite, Parity, Site, SitePhase, SiteReport, source_position};
use hasup_ha::view::NodeView;

use super::{control, faults, raft, streams};
use crate::event::{Event, Repair};
use crate::faults::PartitionDirection;
use crate::pair::{MessageKind, Milestone, Pair, Salvage, SiteAction, SiteCommand, SiteMessage, SiteSelector, Tenure};
use crate::raft::{ClusterState, Command, MemberInfo, RaftModel, SimEpoch, initial_state};
use crate::rng::{MS, SECOND, Time};
use crate::world::World;

/// The one-way latency between the sites.
const SITE_LATENCY: Time = 20 * MS;
/// The time for which a node waits for the result of its proposal.
const PROPOSAL_TIMEOUT: Time = 100 * MS;

/// Pairs the running cluster with a second site, which consists of all machines that are not members.
///
/// If `has_copies` is set, all of them are members with the primary's database. Otherwise the site starts with one
/// empty node, which the others must join.
pub fn pair(world: &mut World, has_copies: bool) {
    let mut state = (**world.raft.newest()).clone();
    let (writer, _) = state.record.clone().expect("a cluster starts with an assignment");
    let first = Site::first(writer.timeline);
    let second = Site::second(&first.report(None), writer.timeline);
    state.record = Some((writer.with_site(first), world.raft.log.len() as u64));

    let machines = state.members.len()..world.nodes.len();
    let ids: BTreeMap<NodeId, usize> = (1..).map(NodeId).zip(machines.clone()).collect();
    let member_count = if has_copies { ids.len() } else { 1 };
    let info = |node: usize| MemberInfo { kind: world.nodes[node].kind, priority: 100, nofailover: false };
    let members: BTreeMap<_, _> = ids.iter().take(member_count).map(|(id, node)| (*id, info(*node))).collect();

    let mut begun = initial_state(&members, &state.options, true);
    let (initial, _) = begun.record.take().expect("a cluster starts with an assignment");
    let receiver = Assignment {
        incarnation: DataIncarnation(u64::from(has_copies)),
        timeline: writer.timeline,
        start: WalPosition { timeline: writer.timeline, lsn: Lsn(0) },
        commit_sets: vec![SyncStandbySet::none()],
        ..initial.with_site(second)
    };
    let voters = receiver.voter_sets.clone();
    begun.record = Some((receiver, 0));

    let copy = world.nodes[world.index_of(writer.node)].pg.wal.clone();
    let life = world.epochs.len();
    for (id, node) in &ids {
        let host = &mut world.nodes[*node];
        (host.id, host.cluster_epoch) = (*id, life);
        if has_copies && host.kind == MemberKind::Data {
            (host.disk.durable.data, host.disk.durable.incarnation) = (DataState::Intact, DataIncarnation(1));
            host.pg.wal = copy.clone();
        }
        for peer in 0..machines.start {
            world.network.link_mut(*node, peer).latency = SITE_LATENCY;
            world.network.link_mut(peer, *node).latency = SITE_LATENCY;
        }
    }

    world.raft.log.push(Rc::new(state));
    world.epochs.push(SimEpoch {
        site: 1,
        generation: ClusterEpoch(1),
        group: Some(RaftModel::new(begun, voters, 0)),
        excluded: BTreeSet::new(),
        parent: None,
        clones: ids,
    });
    world.pair = Some(Pair { other_operator_epoch: life, ..Pair::default() });
    for node in 0..machines.start {
        start_timer(world, node);
    }
    for node in machines.take(member_count) {
        faults::heal(world, Repair::Power { node });
    }
    world.schedule_after(MS, Event::Raft { life });
}

// ---- Reports. ----

/// Starts the periodic requests of the daemon of `node`, if the cluster is paired.
pub fn start_timer(world: &mut World, node: usize) {
    if world.pair.is_some() {
        let delay = world.rng.millis(700, 1_000);
        world.schedule_after(delay, Event::SiteTimer { node, epoch: world.nodes[node].daemon_epoch });
    }
}

/// Sends the periodic request of `node`, and schedules the next.
pub fn on_timer(world: &mut World, node: usize) {
    send_request(world, node);
    start_timer(world, node);
}

/// Sends the report of `node` to the other site's assigned node or, if that has not responded, to any of its nodes.
fn send_request(world: &mut World, node: usize) {
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    let Some(report) = daemon.site.own else { return };
    let to = daemon.site.partner.take().unwrap_or_else(|| {
        let others = world.nodes_at(1 - world.site_of(node));
        world.rng.pick(&others)
    });
    send(world, node, to, report, MessageKind::Request);
}

fn send(world: &mut World, from: usize, to: usize, report: SiteReport, kind: MessageKind) {
    // A node that may belong to a superseded epoch does not speak for its site.
    let daemon = world.nodes[from].daemon.as_ref().filter(|it| it.superseded_by.is_none() && !it.is_probing_epoch);
    let Some(record) = daemon.and_then(|daemon| daemon.record.as_ref()) else { return };
    let assigned = world.index_of(record.assignment.node);
    if !world.can_reach(from, to) || world.network.is_lost(&mut world.rng, from, to) {
        return;
    }

    let delayed = world.pair.as_ref().filter(|pair| world.now < pair.reports_delayed_until);
    let late = delayed.map_or(0, |pair| world.rng.between(pair.report_delay.0, pair.report_delay.1));
    let delay = late + world.network.delay(&mut world.rng, from, to);
    let message = Box::new(SiteMessage { from, report, assigned, kind });
    world.schedule_after(delay, Event::SiteMessage { to, message });
}

/// Delivers a message from the other site to the daemon of `node`.
pub fn receive(world: &mut World, node: usize, mut message: Box<SiteMessage>) {
    if message.kind == MessageKind::AwaitsRead {
        return respond_after_read(world, node, message.from);
    }
    let now = world.boot_time(node);
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    let state = &mut daemon.site;

    let known = state.other;
    let updated = OtherSite::update(known, message.report, now);
    state.other = Some(updated);
    if updated.report == message.report && message.report.source.is_some() {
        state.source = Some(message.from);
    }
    if message.kind == MessageKind::Response {
        state.partner = Some(message.assigned);
    }
    let own = state.own;
    if known.is_none_or(|known| !known.is_fresh(now) || differs(&known.report, &updated.report)) {
        control::wake_control_loop(world, node);
    }

    let Some(own) = own.filter(|_| message.kind == MessageKind::Request) else { return };
    if message.report.phase == SitePhase::Asking {
        message.kind = MessageKind::AwaitsRead;
        let delay = world.rng.millis(1, 10);
        world.schedule_after(delay, Event::SiteMessage { to: node, message });
    } else {
        send(world, node, message.from, own, MessageKind::Response);
    }
}

fn respond_after_read(world: &mut World, node: usize, to: usize) {
    if let Some(site) = world.site_state(world.entered_site).filter(|_| reaches_leader(world, node)) {
        send(world, node, to, site.report(None), MessageKind::Response);
    }
}

/// Returns whether two reports differ in more than the progress of the WAL.
fn differs(one: &SiteReport, other: &SiteReport) -> bool {
    let without_lsn = |report: &SiteReport| SiteReport {
        source: report.source.map(|source| WalPosition { lsn: Lsn(0), ..source }),
        ..*report
    };
    without_lsn(one) != without_lsn(other)
}

/// Publishes the report that follows from a decision of `node`, and drops a change that the node has just proposed.
pub fn publish(world: &mut World, node: usize, view: &NodeView, plan: &mut NodePlan) {
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    daemon.site.sighting.observe(view);
    let Some(site) = view.record.as_ref().and_then(|record| record.assignment.site.as_deref()) else { return };
    if world.now < daemon.site.proposing_until {
        plan.steps.retain(|step| !matches!(step, Step::ChangeSite(_)));
    }

    let report = site.report(source_position(view, plan));
    if daemon.site.own.replace(report).is_none_or(|former| differs(&former, &report)) {
        send_request(world, node);
    }
}

/// Proposes a change of the site's state from `node`, without waiting for the result.
pub fn propose_change(world: &mut World, node: usize, change: &SiteChange) {
    if let Some(daemon) = &mut world.nodes[node].daemon {
        daemon.site.proposing_until = world.now + PROPOSAL_TIMEOUT;
    }
    if reaches_leader(world, node) {
        propose_assignment(world, change.expected, change.assignment.clone());
    }
}

fn propose_assignment(world: &mut World, expected: u64, assignment: Assignment) {
    let change = AssignmentChange::SetAssignment { expected, assignment: Box::new(assignment) };
    raft::propose(world, None, 0, Command::Order(change));
}

fn reaches_leader(world: &World, node: usize) -> bool {
    let works = |leader: usize| world.can_connect(node, leader) && world.reaches_majority(leader);
    world.runs_raft(node) && world.raft.leader.is_some_and(works)
}

// ---- WAL from a receiver or from the other site. ----

/// Returns the machine that `source` means in a step of `node`, or `None` if the other site has named none yet.
pub fn resolve_source(world: &World, node: usize, source: NodeId) -> Option<usize> {
    match source {
        NodeId::OTHER_SITE => world.nodes[node].daemon.as_ref()?.site.source,
        _ => Some(world.index_of(source)),
    }
}

/// Returns whether `node` is configured to stream from another node of the other site than its latest source.
pub fn has_source_moved(world: &World, node: usize) -> bool {
    let pg = &world.nodes[node].pg;
    pg.follows.is_some_and(|followed| followed.node == NodeId::OTHER_SITE)
        && resolve_source(world, node, NodeId::OTHER_SITE).is_some_and(|source| source != pg.remote_source)
}

/// Returns whether a fault keeps WAL from passing between `node` and `source`.
pub fn is_wal_blocked(world: &World, node: usize, source: usize) -> bool {
    let is_blocked = world.pair.as_ref().is_some_and(|pair| world.now < pair.wal_blocked_until);
    is_blocked && world.site_of(node) != world.site_of(source)
}

/// Returns whether `node` can take a base backup from `source`, or be rewound from it. In a pair, a standby serves too.
pub fn can_copy_from(world: &World, node: usize, source: usize) -> bool {
    let host = &world.nodes[source];
    let is_standby = world.pair.is_some() && host.pg.can_serve_fetch() && host.disk.durable.data == DataState::Intact;
    (host.pg.is_source() || is_standby) && !is_wal_blocked(world, node, source)
}

/// Returns whether `source`, a receiver or a node of the other site, returns the timeline history that `node` requests
/// under the generation `promoted`.
pub fn returns_history(world: &World, node: usize, source: usize, promoted: Generation) -> bool {
    let assignment_of = |node: usize| {
        let record = world.nodes[node].daemon.as_ref()?.record.as_ref()?;
        Some(&record.assignment).filter(|assignment| assignment.receives() && assignment.promoted == promoted)
    };
    let host = &world.nodes[source];
    let (Some(assignment), Some(daemon)) = (assignment_of(node), &host.daemon) else { return false };

    let is_on_timeline = host.disk.durable.data == DataState::Intact
        && world.position_of(source).is_some_and(|position| position.timeline == assignment.timeline);
    match world.site_of(node) == world.site_of(source) {
        true => is_on_timeline && assignment_of(source).is_some(),
        false => is_on_timeline && daemon.site.own.is_some_and(|report| report.source.is_some()),
    }
}

/// Begins a rebuild of `node` from `source`. A receiver durably marks its WAL for salvage, whatever role follows.
pub fn begin_rebuild(world: &mut World, node: usize, source: NodeId) {
    if source != NodeId::OTHER_SITE {
        reach(world, Milestone::StandbyRebuilds);
    } else if !std::mem::replace(&mut world.nodes[node].pg.needs_salvage, true) {
        reach(world, Milestone::ReceiverRebuilds);
    }
}

/// Destroys the WAL of `node` for a rebuild from `source`. If it is marked, what has diverged is extracted first.
pub fn discard_wal(world: &mut World, node: usize, source: usize) {
    let pg = &mut world.nodes[node].pg;
    let wal = std::mem::take(&mut pg.wal);
    if !std::mem::take(&mut pg.needs_salvage) {
        return;
    }
    let fork = wal.fork_from(&world.nodes[source].pg.wal);
    world.add_trace(|| format!("node {} extracts {wal:?} from LSN {fork} on", node + 1));
    if let Some(pair) = &mut world.pair {
        pair.salvage.push(Salvage { wal, fork });
    }
}

// ---- Faults and operators. ----

/// Starts `action` at the selected site.
pub fn act(world: &mut World, selector: SiteSelector, action: SiteAction) {
    if world.healed_at.is_some() {
        return;
    }
    let site = match selector {
        SiteSelector::Writer => writing_site(world),
        SiteSelector::Follower => 1 - writing_site(world),
        SiteSelector::Site(site) => site,
    };
    world.enter_site(site);
    world.add_trace(|| format!("AT SITE {site}: {action:?}"));

    let now = world.now;
    let Some(pair) = &mut world.pair else { return };
    match action {
        SiteAction::Local(fault) => faults::inject(world, fault),
        SiteAction::CutLinks { way, per_mille, lasts } => cut_links(world, way, per_mille, lasts),
        SiteAction::DelayReports { min, max, lasts } => {
            pair.report_delay = (min, max);
            pair.reports_delayed_until = now + lasts;
        }
        SiteAction::BlockWal { lasts } => {
            pair.wal_blocked_until = now + lasts;
            for stream in 0..world.streams.len() {
                if world.streams[stream].is_remote {
                    streams::stop_sender(world, stream);
                }
            }
        }
        SiteAction::PowerOn => {
            for node in world.nodes_at(site) {
                if world.raft.newest().members.contains_key(&world.nodes[node].id) {
                    faults::heal(world, Repair::Power { node });
                }
            }
        }
        SiteAction::Command { command, retries } => {
            if !run_command(world, command) && retries > 0 {
                let action = Box::new(SiteAction::Command { command, retries: retries - 1 });
                world.schedule_after(SECOND / 2, Event::SiteAction { site: SiteSelector::Site(site), action });
            }
        }
    }
}

/// Returns the site that owns the highest term.
pub fn writing_site(world: &World) -> usize {
    let term = (0..2).filter_map(|site| world.site_state(site)).map(|site| site.term).max().unwrap_or(0);
    usize::from(world.site_state(1).is_some_and(|site| site.parity == Parity::of(term)))
}

fn cut_links(world: &mut World, way: PartitionDirection, per_mille: u64, lasts: Time) {
    let site = world.entered_site;
    for node in world.nodes_at(site) {
        for peer in world.nodes_at(1 - site) {
            if !world.rng.chance(per_mille) {
                continue;
            }
            if way != PartitionDirection::In {
                faults::cut_link(world, node, peer, lasts);
            }
            if way != PartitionDirection::Out {
                faults::cut_link(world, peer, node, lasts);
            }
        }
    }
}

/// Runs `command` on a node of the entered site that has quorum. Returns whether its change was proposed.
pub fn run_command(world: &mut World, command: SiteCommand) -> bool {
    let able: Vec<usize> = (0..world.nodes.len()).filter(|node| reaches_leader(world, *node)).collect();
    let Some((current, expected)) = world.raft.newest().record.clone().filter(|_| !able.is_empty()) else {
        return false;
    };
    let node = world.rng.pick(&able);

    let changed = match command {
        SiteCommand::Switchover => current.handing_over(),
        SiteCommand::Promote => promote_by_force(world, node, &current),
        SiteCommand::Resume => current.resumed(),
    };
    let (Some(changed), Some(pair)) = (changed, &mut world.pair) else { return false };
    pair.commands.push((command, changed.clone()));
    propose_assignment(world, expected, changed);
    true
}

/// Returns the assignment of a forced promotion on `node`. It is refused while the other site responds as the writer.
fn promote_by_force(world: &World, node: usize, current: &Assignment) -> Option<Assignment> {
    let daemon = world.nodes[node].daemon.as_ref()?;
    let now = world.boot_time(node);
    if daemon.site.other.is_some_and(|other| other.is_fresh(now) && other.report.is_writer()) {
        return None;
    }

    let heartbeats = daemon.core.view();
    let peers = heartbeats.peers.values().filter(|peer| peer.is_recently_reachable(now)).map(|peer| &peer.report);
    let positions = peers.chain([&daemon.report]).filter_map(|it| it.data.filter(|data| data.is_intact)?.position);
    current.promoted_by_force(positions.filter(|at| current.counts_timeline(at.timeline)).max())
}

// ---- Bookkeeping for the checks. ----

/// Records a milestone of the entered site, and schedules the actions that wait for it.
pub fn reach(world: &mut World, milestone: Milestone) {
    let (now, site) = (world.now, world.entered_site);
    let Some(pair) = &mut world.pair else { return };
    pair.milestones.insert(milestone);

    let due: Vec<_> = pair.armed.extract_if(.., |it| it.after == milestone && now >= it.from).collect();
    for armed in due {
        let site = SiteSelector::Site(if armed.is_at_same_site { site } else { 1 - site });
        world.schedule_after(armed.delay, Event::SiteAction { site, action: Box::new(armed.action) });
    }
}

/// Records that a node of the entered site was recovered (L26), which may have lost any earlier commit.
pub fn on_recovered(world: &mut World) {
    if let Some(pair) = &mut world.pair {
        pair.start_branch(world.entered_site);
        pair.instances_before_recovery = world.instances.len();
    }
    reach(world, Milestone::Recovered);
}

/// Tracks the branches and milestones through a committed change of the assignment.
pub fn on_committed(world: &mut World, old: &ClusterState, new: &ClusterState) {
    let (Some((old, _)), Some((new, _))) = (&old.record, &new.record) else { return };
    let (Some(before), Some(after)) = (old.site.as_deref(), new.site.as_deref()) else { return };
    if old == new {
        return;
    }
    let site = world.entered_site;
    world.add_trace(|| {
        let (generation, node, timeline, opened) = (new.generation, new.node, new.timeline, new.opened);
        format!("SITE {site}: generation {generation}, id {node}, timeline {timeline}, opened {opened}, {after:?}")
    });

    let Some(pair) = &mut world.pair else { return };
    let command = pair.commands.iter().find(|(_, proposed)| proposed == new).map(|(command, _)| *command);
    let of_phase = phase_milestone(site, before, after, command);
    match of_phase {
        Some(Milestone::Forced) => pair.start_branch(site),
        Some(Milestone::Resigned) => _ = pair.offered_branches.insert(after.term, pair.branches[site]),
        Some(Milestone::FirstSiteTookOver | Milestone::SecondSiteTookOver) => {
            pair.branches[site] = pair.offered_branches[&before.term];
        }
        _ => {}
    }

    let of_generation = (new.promoted > old.promoted).then(|| match new.receives() {
        true if new.why == AssignmentReason::Renewed => Milestone::FollowedNewTimeline,
        true => Milestone::ReceiverAssigned,
        false => Milestone::PrimaryAssigned,
    });
    if of_generation == Some(Milestone::PrimaryAssigned) {
        let tenure = Tenure { branch: pair.branches[site], term: after.term };
        pair.tenures.insert((world.entered_epoch, new.promoted.0), tenure);
    }
    for milestone in of_phase.into_iter().chain(of_generation) {
        reach(world, milestone);
    }
}

fn phase_milestone(site: usize, before: &Site, after: &Site, command: Option<SiteCommand>) -> Option<Milestone> {
    use SitePhase::{Asking, Conflict, Following, HandingOver, Resigned, Writing};
    Some(match (command, before.phase, after.phase) {
        (Some(SiteCommand::Switchover), ..) => Milestone::HandoverBegan,
        (Some(SiteCommand::Promote), ..) => Milestone::Forced,
        (Some(SiteCommand::Resume), ..) => Milestone::Resumed,
        (None, from, to) if from == to => return None,
        (None, HandingOver, Writing) => Milestone::HandoverGivenUp,
        (None, Resigned { .. }, Writing) => Milestone::OfferRefused,
        (None, Asking, Writing) => Milestone::Confirmed,
        (None, _, Writing) if site == 0 => Milestone::FirstSiteTookOver,
        (None, _, Writing) => Milestone::SecondSiteTookOver,
        (None, _, HandingOver) => Milestone::HandoverBegan,
        (None, _, Resigned { .. }) => Milestone::Resigned,
        (None, _, Asking) => Milestone::Asked,
        (None, Writing, Following) if before.term == after.term => Milestone::TermGivenUp,
        (None, _, Following) => Milestone::BeganToFollow,
        (None, _, Conflict) => Milestone::Conflict,
    })
}
