//! The checks of L35: a major upgrade switches to valid copies of all acknowledged writes, one version serves at a time
//! with the cluster's durability, and the way back stays intact.

use hasup_ha::assign::{AssignmentWaitReason, LeaderPlan};
use hasup_ha::operations::major_upgrade::MajorUpgrade;
use hasup_ha::record::{Durability, MemberKind};
use hasup_ha::view::ClusterView;

use crate::node::to_virtual_time;
use crate::raft::ClusterState;
use crate::rng::{MS, SECOND, Time};
use crate::wal::Wal;
use crate::world::World;

/// The longest interval between two rounds of the Raft leader that belong to one wait.
const LEADER_ROUND_MAX: Time = 500 * MS;

/// Returns the WAL of the former database at the shutdown checkpoint, once it is converted.
fn former_wal<'a>(world: &'a World, upgrade: &MajorUpgrade) -> Option<&'a Wal> {
    Some(&world.instances[upgrade.converted?.system_identifier as usize].start)
}

/// Returns whether `node` has converted its database for the upgrade `id`, and the former one has not run since.
fn has_valid_conversion(world: &World, node: usize, id: u64) -> bool {
    let host = &world.nodes[node];
    let Some(staged) = host.operations.converted.as_ref().filter(|staged| staged.upgrade == id) else { return false };
    let former = staged.wal.last().map(|conversion| &world.instances[conversion].start);
    staged.former_starts == host.pg.starts && former == Some(&host.pg.wal)
}

/// Checks the converted database that `node` is about to install.
pub fn check_install(world: &mut World, node: usize, id: u64) {
    if !has_valid_conversion(world, node, id) {
        world.report_violation("L35", format!("node {} installs a converted database that is invalid", node + 1));
    }
}

/// Checks that the database with which `node` is about to continue after a roll-back has not run since the upgrade.
pub fn check_resume(world: &mut World, node: usize) {
    if !world.nodes[node].pg.is_shut_down {
        world.report_violation("L35", format!("node {} has started the way back before its switch", node + 1));
    }
}

/// Checks a new state of the Raft log.
pub fn check_state(world: &mut World, old: &ClusterState, new: &ClusterState) {
    let (Some(upgrade), Some((assignment, _))) = (&new.operations.upgrade, &new.record) else { return };
    if upgrade.is_upgraded() && !old.operations.upgrade.as_ref().is_some_and(MajorUpgrade::is_upgraded) {
        check_commit(world, upgrade);
    }
    if new.operations.replaces(assignment) {
        return;
    }

    let mut members = assignment.commit_sets.iter().flat_map(|set| &set.members).map(|member| member.node);
    if let Some(node) = upgrade.held_back().filter(|node| assignment.node == *node || members.any(|it| it == *node)) {
        world.report_violation("L35", format!("node {node} is held back, and is part of {assignment:?}"));
    }

    let is_new = old.record.as_ref().is_some_and(|(old, _)| old.promoted < assignment.promoted);
    let database = world.system_identifier_of(world.index_of(assignment.node));
    if is_new && database != Some(new.operations.system_identifier) {
        world.report_violation("L35", format!("node {} is assigned with another version's database", assignment.node));
    }
}

/// Checks that every data node has all acknowledged writes in the form in which the upgrade needs them.
fn check_commit(world: &mut World, upgrade: &MajorUpgrade) {
    let Some(former) = former_wal(world, upgrade) else { return };
    let is_ready = |member| match upgrade.way_back == Some(member) {
        true => world.nodes[world.index_of(member)].pg.wal == *former,
        false => has_valid_conversion(world, world.index_of(member), upgrade.id),
    };
    let has_later_primary =
        world.raft.newest().record.as_ref().is_some_and(|it| it.0.promoted > upgrade.order.promoted);

    let what = if has_later_primary {
        "after another primary was assigned".to_owned()
    } else if let Some(node) = upgrade.nodes.keys().find(|node| !is_ready(**node)) {
        format!("while node {node} has no valid copy")
    } else {
        return;
    };
    world.report_violation("L35", format!("the upgrade was committed {what}"));
}

/// Checks that `node`, if it is held back, has its former database as it was at the shutdown checkpoint.
pub fn check_way_back(world: &mut World, node: usize) {
    let host = &world.nodes[node];
    let upgrade = world.raft.newest().operations.upgrade.as_ref();
    let Some(upgrade) = upgrade.filter(|upgrade| upgrade.held_back() == Some(host.id)) else { return };
    if !host.pg.is_shut_down || former_wal(world, upgrade) != Some(&host.pg.wal) {
        world.report_violation(
            "L35",
            format!("node {} is held back, and has started or changed its database", node + 1),
        );
    }
}

/// Checks that `node` runs the cluster's major version when it acknowledges a commit.
pub fn check_served(world: &mut World, node: usize) {
    let records = &world.raft.newest().operations;
    let Some(upgrade) = &records.upgrade else { return };
    let database = world.system_identifier_of(node);
    if database == Some(records.system_identifier) {
        return;
    }

    // After a roll-back, the new version serves until its lease ends, and salvage keeps those writes.
    let host = &world.nodes[node];
    let is_rolled_back = database > Some(records.system_identifier);
    let has_successor = (0..world.instances.len()).any(|it| {
        world.instances[it].cluster_epoch == host.cluster_epoch && world.switch_of(it) >= upgrade.switch().id
    });
    let is_beyond_lease = host.pg.accepts_minority_writes || world.now < host.thawed_at + SECOND;
    if !is_rolled_back || (has_successor && !is_beyond_lease && !host.has_unreliable_clock) {
        world.report_violation("L35", format!("node {} serves a version that the cluster has left", node + 1));
    }
}

/// Checks that a commit is on two nodes if the durability demands that, also while a node is held back.
pub fn check_durability(world: &mut World, node: usize, instance: usize, lsn: u64) {
    let state = world.raft.newest();
    if state.operations.upgrade.is_none() || state.options.durability != Durability::TwoNodes {
        return;
    }

    // The nodes that rejoin after a recovery count only once they have their base backups.
    let stays = |member| state.members[member].kind == MemberKind::Data && !state.goals.removing.contains(member);
    if world.entered_epoch > 0 || state.members.keys().filter(|member| stays(member)).count() < 3 {
        return;
    }

    let holds = |wal: &Wal| wal.holds(instance, lsn);
    if world.nodes.iter().filter(|host| holds(&host.pg.wal) || host.salvaged_wal.iter().any(holds)).count() < 2 {
        world.report_violation("L35", format!("node {} acknowledged {lsn}, which no other node has", node + 1));
    }
}

/// Checks that the `plan` of `leader` does not wait for the conversion once the source has been gone for a lease.
pub fn check_wait(world: &mut World, leader: usize, view: &ClusterView, plan: &LeaderPlan) {
    let Some(source) = view.record.as_ref().map(|record| world.index_of(record.assignment.node)) else { return };
    let host = &world.nodes[source];
    let is_there = host.daemon.is_some() && host.frozen.is_none() && world.can_connect(leader, source);
    if is_there || !plan.waiting_on.contains(&AssignmentWaitReason::MajorUpgrade) {
        world.operations.wait_for_lost_source = None;
        return;
    }

    let wait = world.operations.wait_for_lost_source.filter(|(_, last)| world.now - last <= LEADER_ROUND_MAX);
    let since = wait.map_or(world.now, |(since, _)| since);
    world.operations.wait_for_lost_source = Some((since, world.now));
    if world.now - since > to_virtual_time(view.timing.promise_duration()) + LEADER_ROUND_MAX {
        world.report_violation("L35", "a failover has waited for the upgrade for longer than a lease".to_owned());
    }
}

/// Checks at the end of a run that every data node has the cluster's version.
pub fn check_end(world: &mut World) {
    let state = world.raft.newest();
    if state.operations.upgrade.is_none() {
        return;
    }

    let expected = Some(state.operations.system_identifier);
    let mut data_nodes = state.members.iter().filter(|(_, info)| info.kind == MemberKind::Data).map(|(node, _)| *node);
    if let Some(node) = data_nodes.find(|node| world.system_identifier_of(world.index_of(*node)) != expected) {
        world.report_violation("L35", format!("node {node} has the database of another version"));
    }
}
