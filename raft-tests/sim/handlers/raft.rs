//! The event handlers of the modelled Raft group: elections, proposals, and the application of entries.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use hasup_ha::assign::AssignmentChange;
use hasup_ha::epoch::EpochContext;
use hasup_ha::links::LinkReports;
use hasup_ha::planned_switchover::PlannedSwitchoverStatus;
use hasup_ha::record::{DataMember, MemberKind, Multiplier, ResignReason, SwitchoverGoal};
use hasup_ha::timing::ProtocolTiming;
use hasup_ha::view::{AppliedAssignment, ClusterView, MemberView};

use super::control;
use super::epochs;
use super::faults;
use crate::event::Event;
use crate::faults::{Fault, NodeSelector};
use crate::node::SimNode;
use crate::raft::{Command, Proposal, is_removable};
use crate::rng::{MS, SECOND, Time};
use crate::world::World;

/// The time until the Raft leader learns that a node cannot connect through a firewall.
const FIREWALL_DETECTION_TIME: Time = 4 * SECOND;

/// Runs every 50 ms to elect a Raft leader if there is none, and to catch up lagging followers.
pub fn tick(world: &mut World) {
    let life = world.entered_epoch;
    if world.has_recovered() && !epochs::is_epoch_in_use(world, life) {
        return;
    }
    if world.has_recovered() && life == world.operator_epoch {
        crate::invariants::i11_superseded_nodes_stop::update_reachability(world);
    }
    if world.nodes.iter().any(SimNode::accepts_minority_writes) {
        crate::invariants::i12_minority_writes_are_bounded::update_majority_reachability(world);
    }
    world.schedule_after(50 * MS, Event::Raft { life });
    let leader = world.raft.leader.filter(|leader| world.reaches_majority(*leader));
    match leader {
        Some(leader) => {
            world.raft.leaderless_since = None;
            let newest = world.raft.log.len() - 1;
            for node in 0..world.nodes.len() {
                let lags = world.runs_raft(node) && world.nodes[node].applied < newest;
                if lags && world.can_connect(leader, node) {
                    let delay = apply_delay(world, node);
                    world.schedule_after(delay, Event::Apply { node, life: world.entered_epoch, upto: newest });
                }
            }
            if world.raft.voters.len() > 1 {
                world.raft.voters.remove(0);
                world.add_trace(|| "Raft's voters have changed".to_owned());
                if !world.raft.voters[0].contains(&world.nodes[leader].id) {
                    // A leader that is not among the new voters steps down once the change is complete.
                    world.raft.leader = None;
                }
            }
            wake_leader(world, 0);
            let state = Rc::clone(world.raft.newest());
            for node in &state.goals.removing {
                let votes = world.raft.voters.iter().any(|set| set.contains(node));
                if !votes && state.record.as_ref().is_some_and(|(record, _)| is_removable(record, *node)) {
                    propose(world, None, 0, Command::Forget(*node));
                }
            }
            run_planned_switchover(world, leader);
        }
        None => elect(world),
    }
}

/// Makes the Raft leader start or drop a planned switchover when it is due by the leader's wall clock.
fn run_planned_switchover(world: &mut World, leader: usize) {
    let state = Rc::clone(world.raft.newest());
    let (Some(planned), Some((record, _))) = (state.goals.planned, &state.record) else { return };
    let host = &world.nodes[leader];
    let due = planned.status_at(record.node, host.clock.wall(world.now));
    let waits = host.daemon.as_ref().is_none_or(|daemon| daemon.proposing_until > world.now);
    if due != PlannedSwitchoverStatus::Pending && !waits {
        let term = world.raft.term;
        propose(world, Some(leader), term, Command::EndPlan { planned, begins: due == PlannedSwitchoverStatus::Due });
    }
}

fn elect(world: &mut World) {
    let Some(since) = world.raft.leaderless_since else {
        world.raft.leaderless_since = Some(world.now);
        world.raft.election_timeout = world.rng.millis(300, 700);
        return;
    };
    if world.now - since < world.raft.election_timeout {
        return;
    }
    let is_voter = |node: &usize| world.raft.voters.iter().any(|set| set.contains(&world.nodes[*node].id));
    let is_young = |node: usize| world.nodes[node].daemon.as_ref().is_some_and(|daemon| daemon.is_probing_epoch);
    let able: Vec<usize> = (0..world.nodes.len())
        .filter(is_voter)
        .filter(|node| !is_young(*node) && world.reaches_majority(*node))
        .collect();
    if able.is_empty() {
        return;
    }
    let chosen = world.rng.pick(&able);
    make_leader(world, chosen);
}

/// Makes `node` the Raft leader in a new term.
pub fn make_leader(world: &mut World, node: usize) {
    world.raft.leader = Some(node);
    world.raft.term += 1;
    world.raft.leaderless_since = None;
    world.add_trace(|| format!("node {} leads", node + 1));
    if let Some(daemon) = &mut world.nodes[node].daemon {
        daemon.not_streaming_since.clear();
        daemon.proposing_until = 0;
    }
    // A leader knows all committed entries once an entry of its own term is committed.
    let newest = world.raft.log.len() - 1;
    let delay = world.rng.millis(1, 20);
    world.schedule_after(delay, Event::Apply { node, life: world.entered_epoch, upto: newest });
    wake_leader(world, delay + MS);
}

fn apply_delay(world: &mut World, node: usize) -> Time {
    let late = world.nodes[node].slow_apply_until.saturating_sub(world.now);
    world.rng.millis(1, 12) + late.max(world.disk_stalled_for(node))
}

/// Applies the committed Raft entries up to `upto` on `node`, if it can still reach a leader.
pub fn apply(world: &mut World, node: usize, upto: usize) {
    let hears = world.raft.leader.is_some_and(|leader| world.can_connect(leader, node));
    let has_stopped = world.disk_refuses(node).is_some() || world.raft.newest().removed.contains(&world.nodes[node].id);
    let host = &mut world.nodes[node];
    let is_slow = world.now < host.slow_apply_until && world.raft.leader != Some(node);
    if !hears || is_slow || has_stopped || host.applied >= upto || host.daemon.is_none() {
        return;
    }
    host.applied = upto;
    update_daemon_from_applied(world, node);
    control::wake_control_loop(world, node);
}

/// Passes the replicated state that `node` has applied to its daemon.
pub fn update_daemon_from_applied(world: &mut World, node: usize) {
    let state = Rc::clone(&world.raft.log[world.nodes[node].applied]);
    let local = world.boot_time(node);
    let host = &mut world.nodes[node];
    let me = host.id;
    let Some(daemon) = &mut host.daemon else { return };
    if let Some((assignment, index)) = &state.record {
        let is_index_old = daemon.record.as_ref().is_some_and(|known| known.index == *index);
        if !is_index_old {
            let same = daemon.record.as_ref().filter(|known| known.assignment.generation == assignment.generation);
            let applied_at = same.map_or(local, |known| known.applied_at);
            daemon.record = Some(AppliedAssignment { assignment: assignment.clone(), index: *index, applied_at });
        }
    }
    daemon.goals = state.goals.clone();
    daemon.nofailover_members =
        state.members.iter().filter(|(_, info)| info.nofailover).map(|(node, _)| *node).collect();
    daemon.timing = ProtocolTiming::from_options(&state.options);
    let peers = state.members.keys().copied().filter(|peer| *peer != me).collect();
    daemon.core.set_peers(&peers);
    let (removed, overruled) = (state.removed.clone(), state.overruled.clone());
    daemon.core.set_epoch_context(EpochContext { may_overrule: true, removed, overruled });
    epochs::apply_epoch_decisions(world, node);
}

/// Schedules the Raft leader's next evaluation of the cluster, unless one is pending.
pub fn wake_leader(world: &mut World, delay: Time) {
    if !world.raft.is_read_scheduled {
        world.raft.is_read_scheduled = true;
        world.schedule_after(delay, Event::LeaderRead { life: world.entered_epoch });
    }
}

/// Simulates the leader's read index request, which confirms its leadership and fixes the log index to decide on.
pub fn request_read_index(world: &mut World) {
    world.raft.is_read_scheduled = false;
    let Some(node) = world.raft.leader else { return };
    let host = &world.nodes[node];
    let waits = host.daemon.as_ref().is_none_or(|daemon| daemon.proposing_until > world.now);
    if waits || world.now < host.stalled_until || !world.reaches_majority(node) {
        return;
    }
    let (term, read) = (world.raft.term, world.raft.log.len() - 1);
    let delay = world.rng.micros(300, 5_000);
    world.schedule_after(delay, Event::LeaderAssign { node, life: world.entered_epoch, term, read });
}

/// Runs the assignment logic on the leader with the state at log index `read`, and proposes the resulting change.
pub fn leader_assign(world: &mut World, node: usize, term: u64, read: usize) {
    if world.nodes[node].daemon.is_none() {
        return;
    }
    if world.nodes[node].applied < read {
        world.nodes[node].applied = read;
        update_daemon_from_applied(world, node);
        control::wake_control_loop(world, node);
    }
    let Some(view) = cluster_view(world, node, read) else { return };
    let Some(assigned) = super::data_switch::plan_as_leader(world, node, read, &view) else { return };
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    let assigned = daemon.blocked_transfers.amend(&view, term, assigned);
    let Some(order) = assigned.change else { return };
    world.add_trace(|| {
        format!("leader {}: {} ({}; {})", node + 1, assigned.why.step, assigned.why.rule, assigned.why.facts.join("; "))
    });
    if let AssignmentChange::SetAssignment { assignment, .. } = &order {
        crate::invariants::on_assignment_proposed(world, &view, assignment);
    }
    propose(world, Some(node), term, Command::Order(order));
}

/// Submits a Raft proposal from node `by`, or from an operator if that is `None`.
pub fn propose(world: &mut World, by: Option<usize>, term: u64, command: Command) {
    let delay =
        if world.now < world.raft.slow_until { world.rng.millis(200, 2_500) } else { world.rng.micros(800, 12_000) };
    let delay = delay + world.raft.leader.map_or(0, |leader| world.disk_stalled_for(leader));
    if let Some(daemon) = by.and_then(|node| world.nodes[node].daemon.as_mut()) {
        daemon.proposing_until = world.now + delay + 50 * MS;
    }
    world.schedule_after(
        delay,
        Event::Commit {
            proposal: Box::new(Proposal { cluster_epoch: world.entered_epoch, by, term, command, tries: 0 }),
        },
    );
}

/// Commits, retries or drops a Raft proposal, depending on the leader and its quorum.
pub fn commit(world: &mut World, mut proposal: Proposal) {
    let works = world.raft.leader.filter(|leader| world.reaches_majority(*leader));
    let Some(leader) = works else {
        if proposal.by.is_none() && proposal.tries < 200 {
            proposal.tries += 1;
            world.schedule_after(200 * MS, Event::Commit { proposal: Box::new(proposal) });
        }
        return;
    };
    if let Some(by) = proposal.by {
        let is_own = leader == by && world.raft.term == proposal.term;
        // Another leader has taken over, and may have inherited the entry or overwritten it.
        if !is_own && world.rng.chance(500) {
            return;
        }
    }
    match &proposal.command {
        Command::Order(AssignmentChange::ChangeRaftVoters(wanted)) => {
            if world.raft.voters.last() != Some(wanted) {
                let old = world.raft.voters.last().cloned().unwrap_or_default();
                world.raft.voters = vec![old, wanted.clone()];
                world.add_trace(|| format!("Raft's voters are to be {wanted:?}"));
            }
            return;
        }
        Command::Order(AssignmentChange::TransferLeadership(to)) => {
            let to = world.index_of(*to);
            let is_voter = world.raft.voters.iter().all(|set| set.contains(&world.nodes[to].id));
            let is_refused = world.network.link(leader, to).refused_since.is_some();
            if is_voter && !is_refused && world.reaches_majority(to) {
                make_leader(world, to);
            }
            return;
        }
        _ => {}
    }
    let old = Rc::clone(world.raft.newest());
    let mut state = (*old).clone();
    let index = world.raft.log.len() as u64;
    let record = state.record.as_ref();
    match proposal.command {
        Command::Order(AssignmentChange::SetAssignment { expected, assignment }) => {
            if record.is_none_or(|(_, at)| *at != expected) {
                return;
            }
            state.record = Some((*assignment, index));
        }
        Command::Order(AssignmentChange::ClearSwitchover) => state.goals.switchover = None,
        Command::Order(_) => return,
        Command::AddMember(node, info) => {
            state.members.insert(node, info);
        }
        Command::Remove(node) => {
            let is_active = record.is_none_or(|(record, _)| record.node == node);
            if is_active || state.members.len() < 2 {
                return;
            }
            state.goals = state.goals.with_removal(node);
        }
        Command::Rebuild(node) => {
            if record.is_none_or(|(record, _)| record.node == node) {
                return;
            }
            let incarnation = world.nodes[world.index_of(node)].disk.durable.incarnation;
            state.goals.rebuilding.insert(DataMember { node, incarnation });
        }
        Command::Forget(node) => {
            let Some((record, _)) = record else { return };
            if !is_removable(record, node) {
                return;
            }
            state.removed.extend(state.members.remove(&node).map(|_| node));
            state.goals = state.goals.without_membership_goals_for(node);
        }
        Command::Switchover(to) => {
            let Some((record, _)) = record else { return };
            let to = to.filter(|to| *to != record.node);
            state.goals.switchover = Some(SwitchoverGoal { from: record.generation, to });
            state.goals.planned = None;
        }
        Command::Plan(planned) => state.goals.planned = Some(planned),
        Command::EndPlan { planned, begins } => {
            let Some((record, _)) = record else { return };
            if state.goals.planned != Some(planned) || (begins && record.node != planned.from) {
                return;
            }
            state.goals.planned = None;
            if begins {
                state.goals.switchover = Some(SwitchoverGoal { from: record.generation, to: planned.to });
            }
        }
        // A delayed pause command must not take effect after the final repair.
        Command::Pause(pause) => state.goals.pause = pause.filter(|_| world.healed_at.is_none()),
        Command::Nofailover(node) => {
            let is_marked = world.nodes[world.index_of(node)].is_nofailover;
            if let Some(info) = state.members.get_mut(&node) {
                info.nofailover = is_marked;
            }
        }
        Command::Operation(write) => {
            let is_reassigned = write.assignment.is_some_and(|expected| record.is_none_or(|(_, at)| *at != expected));
            if is_reassigned || (&state.operations, &state.goals) != (&write.expected.0, &write.expected.1) {
                return;
            }
            super::operations::on_step_committed(world, &write);
            (state.operations, state.goals) = write.new;
        }
        Command::Overrule(epoch) => {
            state.overruled.insert(epoch);
        }
        Command::Durability(durability) => state.options.durability = durability,
        Command::Multiplier(thousandths) => state.options.check_ttl_multiplier = Multiplier { thousandths },
    }
    let state = Rc::new(state);
    world.raft.log.push(Rc::clone(&state));
    for gone in old.members.keys().filter(|node| !state.members.contains_key(node)) {
        let node = world.index_of(*gone);
        world.schedule_after(
            300 * MS,
            Event::Fault { fault: Fault::Power { target: NodeSelector::Node(node), lasts: Time::MAX / 4 } },
        );
    }
    super::sites::on_committed(world, &old, &state);
    crate::invariants::on_committed(world, &old, &state);
    faults::on_assignment_committed(world, &old, &state);
    let newest = world.raft.log.len() - 1;
    let life = world.entered_epoch;
    for node in (0..world.nodes.len()).filter(|node| world.nodes[*node].cluster_epoch == life).collect::<Vec<_>>() {
        let delay = if node == leader { 0 } else { apply_delay(world, node) };
        world.schedule_after(delay, Event::Apply { node, life: world.entered_epoch, upto: newest });
    }
}

/// Returns the reports on their links that `leader` has from the nodes that it can connect to. A node needs a few probes
/// to notice a firewall.
fn link_reports(world: &World, leader: usize) -> LinkReports {
    let nodes = || (0..world.nodes.len()).filter(|node| world.index_of(world.nodes[*node].id) == *node);
    let is_unreached = |from: usize, to: usize| match world.network.link(from, to).refused_since {
        Some(since) => world.now >= since + FIREWALL_DETECTION_TIME,
        None => !world.can_connect(from, to) || world.nodes[to].daemon.is_none(),
    };
    let report = |from: usize| nodes().filter(|to| is_unreached(from, *to)).map(|to| world.nodes[to].id).collect();
    let followers = nodes().filter(|node| world.runs_raft(*node) && world.can_connect(leader, *node));
    LinkReports(followers.map(|node| (world.nodes[node].id, report(node))).collect())
}

/// Builds the Raft leader's view of the cluster for the assignment logic.
fn cluster_view(world: &mut World, node: usize, read: usize) -> Option<ClusterView> {
    let now = world.boot_time(node);
    let state = Rc::clone(&world.raft.log[read]);
    let newest = world.raft.log.len() - 1;
    let raft_caught_up = (0..world.nodes.len())
        .filter(|peer| world.runs_raft(*peer) && world.nodes[*peer].applied + 3 >= newest)
        .map(|peer| world.nodes[peer].id)
        .collect();
    let raft_voters = world.raft.voters.clone();
    let links = link_reports(world, node);
    let timing = ProtocolTiming::from_options(&state.options);
    let (rules, durability, minority) = (world.rules, state.options.durability, state.options.minority.policy);
    let (me, has_database) = (world.nodes[node].id, world.has_database);
    let allows_even_voters = world.allows_even_voters;
    let zones = world.zones.clone();
    let daemon = world.nodes[node].daemon.as_mut()?;
    let pulse = daemon.core.view();
    let (assignment, index) = state.record.clone()?;
    let mut members = BTreeMap::new();
    for (id, info) in &state.members {
        let peer = pulse.peers.get(id);
        let is_me = *id == me;
        let passes =
            |view: &hasup_ha::heartbeat::PeerView| view.is_fresh(now, &timing) && view.report.hears.contains(&me);
        let report = if is_me { Some(daemon.report.clone()) } else { peer.map(|view| view.report.clone()) };
        if let Some(report) = &report {
            let seen = daemon.seen_resigned.entry(*id).or_default();
            if report.resigned > *seen {
                *seen = report.resigned;
                if report.resign_reason == Some(ResignReason::PromotionFailed) {
                    daemon.failed_promotion.insert(*id, now + timing.failed_promotion_backoff);
                }
            }
        }
        let member = MemberView {
            kind: info.kind,
            priority: info.priority,
            nofailover: info.nofailover,
            is_leaving: state.goals.removing.contains(id),
            report,
            is_reachable: is_me || peer.is_some_and(passes),
            ranks_obstacles: true,
        };
        members.insert(*id, member);
    }
    let active = members.get(&assignment.node).and_then(|member| member.report.as_ref()?.active.clone());
    for (id, info) in &state.members {
        let streams = active
            .as_ref()
            .is_none_or(|active| !active.is_primary || active.streaming.iter().any(|member| member.node == *id));
        if info.kind != MemberKind::Data || *id == assignment.node || streams {
            daemon.not_streaming_since.remove(id);
        } else {
            daemon.not_streaming_since.entry(*id).or_insert(now);
        }
    }
    let resigned =
        members.get(&assignment.node).and_then(|member| member.report.as_ref()).map(|report| report.resigned);
    let resigned_for = if resigned.is_some_and(|resigned| resigned >= assignment.generation) {
        let seen = daemon.active_resigned_seen.filter(|(generation, _)| *generation == assignment.generation);
        let (_, at) = *daemon.active_resigned_seen.insert(seen.unwrap_or((assignment.generation, now)));
        now.since(at)
    } else {
        Duration::ZERO
    };
    let heard = pulse.peers.get(&assignment.node).map(|peer| peer.proved_at).unwrap_or_default();
    let holder_unheard_for = if assignment.node == me { Duration::ZERO } else { now.since(heard) };
    let final_position_since = daemon.final_positions.observe(now, assignment.generation, &members);
    Some(ClusterView {
        has_database,
        allows_even_voters,
        was_unattended: daemon.site.sighting.was_unattended(now),
        now,
        me,
        quorum_regained_for: daemon.quorum.time_since_regained(now, timing.lease),
        timing,
        mutations: rules,
        goals: state.goals.clone(),
        members,
        durability,
        zones,
        raft_voters,
        raft_caught_up,
        links,
        failed_promotion: daemon.failed_promotion.clone(),
        active_unreachable_for: holder_unheard_for,
        has_leadership_transfer_failed: false,
        resigned_for,
        role_changes: 0,
        role_moves: 0,
        role_changes_max: 6,
        minority,
        record: Some(AppliedAssignment { assignment, index, applied_at: now }),
        final_position_since,
        updating_node: state.operations.updates.lock.as_ref().map(|lock| lock.node),
        not_streaming_since: daemon.not_streaming_since.clone(),
    })
}
