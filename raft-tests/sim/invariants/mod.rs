//! The protocol's invariants, one per file, and the hooks through which the simulator checks them.

mod i01_acknowledged_writes_survive;
mod i02_late_acknowledgements_survive;
mod i03_one_lease;
mod i05_old_primary_cannot_commit;
mod i06_revocation_is_permanent;
mod i07_timelines_are_unique;
mod i08_sync_standby_sets_overlap;
mod i09_one_node_serves;
pub mod i10_writes_resume;
pub mod i11_superseded_nodes_stop;
pub mod i12_minority_writes_are_bounded;
pub mod i13_non_members_do_no_harm;
pub mod i14_one_site_writes;
mod l12_ready_node_is_preferred;
mod l31_no_database;
mod l33_in_place_restore;
pub mod l35_major_upgrade;
mod l36_two_zones;

use hasup_base::types::Generation;
use hasup_ha::heartbeat::Heartbeat;
use hasup_ha::record::Assignment;
use hasup_ha::view::ClusterView;

use crate::raft::ClusterState;
use crate::root::RoleStart;
use crate::world::World;

/// Runs the checks for the end of a run, long after all faults were repaired.
pub fn on_run_end(world: &mut World) {
    i10_writes_resume::check(world);
    l33_in_place_restore::check_end(world);
    l35_major_upgrade::check_end(world);
    i12_minority_writes_are_bounded::check_no_write_is_lost(world);
    i13_non_members_do_no_harm::check_no_write_is_lost(world);
}

/// Runs the checks for a node that starts to promote PostgreSQL.
pub fn on_promoting(world: &mut World, node: usize, generation: Generation) {
    i03_one_lease::check_promotion(world, node, generation);
    i06_revocation_is_permanent::check_promotion(world, node, generation);
    i11_superseded_nodes_stop::check_promotion(world, node);
}

/// Runs the checks for a completed promotion.
pub fn on_promoted(world: &mut World, node: usize, instance: usize) {
    i07_timelines_are_unique::check(world, instance);
    l33_in_place_restore::check_promotion(world, instance);
    i01_acknowledged_writes_survive::check(world, node, instance);
    i14_one_site_writes::check_promotion(world, instance);
}

/// Runs the checks for a commit that is acknowledged as safely replicated.
pub fn on_acknowledged(world: &mut World, node: usize, instance: usize, lsn: u64) {
    if world.is_undone(instance, u64::MAX) {
        return;
    }
    i02_late_acknowledgements_survive::check(world, node, instance, lsn);
    i08_sync_standby_sets_overlap::check(world, node, instance, lsn);
    l36_two_zones::check(world, node, instance, lsn);
    if world.pair.is_some() {
        i14_one_site_writes::check_acknowledged(world, node, instance, lsn);
    }
}

/// Runs the checks for a node that acknowledges a commit to a client.
pub fn on_served(world: &mut World, node: usize) {
    i11_superseded_nodes_stop::check(world, node);
    i13_non_members_do_no_harm::check_served(world, node);
    l35_major_upgrade::check_served(world, node);
}

/// Runs the checks for an acknowledged minority write.
pub fn on_minority_write(world: &mut World, node: usize) {
    i12_minority_writes_are_bounded::check(world, node);
}

/// Runs the checks for a new replication connection.
pub fn on_connected(world: &mut World, stream: usize) {
    i05_old_primary_cannot_commit::check_fetch(world, stream);
    i06_revocation_is_permanent::check_stream(world, stream);
}

/// Runs the checks for a standby that has flushed WAL and is about to acknowledge it.
pub fn on_flushed(world: &mut World, stream: usize) {
    i05_old_primary_cannot_commit::check_fetch(world, stream);
    i05_old_primary_cannot_commit::check_final_position(world, stream);
    i12_minority_writes_are_bounded::check_stream(world, stream);
    i06_revocation_is_permanent::check_stream(world, stream);
}

/// Runs the checks for an outgoing heartbeat.
pub fn on_sent(world: &mut World, node: usize, datagram: &Heartbeat) {
    i06_revocation_is_permanent::check_sent(world, node, datagram);
    i12_minority_writes_are_bounded::check_sent(world, node, datagram);
}

/// Runs the checks for a node's reply to a heartbeat.
pub fn on_granted(world: &mut World, node: usize, to: usize, reply: &Heartbeat) {
    i06_revocation_is_permanent::check_granted(world, node, to, reply);
}

/// Runs the checks for a lease that may have started or been extended.
pub fn on_lease(world: &mut World, node: usize) {
    i03_one_lease::check(world, node);
}

/// Runs the checks that follow a decision of a node's control loop.
pub fn on_decided(world: &mut World, node: usize) {
    i09_one_node_serves::check(world, node);
    l35_major_upgrade::check_way_back(world, node);
}

/// Runs the checks for a new state that the Raft log has committed.
pub fn on_committed(world: &mut World, old: &ClusterState, new: &ClusterState) {
    l35_major_upgrade::check_state(world, old, new);
    l36_two_zones::note_state(world, new);
    // An assignment that was proposed before the commit of a switch may follow it. Its data has been replaced since.
    if new.record.as_ref().is_some_and(|(assignment, _)| new.operations.replaces(assignment)) {
        return;
    }

    i05_old_primary_cannot_commit::check_assignment(world, old, new);
    if world.has_database {
        i02_late_acknowledgements_survive::check_established(world, old, new);
    }
}

/// Runs the checks for an assignment that the Raft leader has decided on with `view`.
pub fn on_assignment_proposed(world: &mut World, view: &ClusterView, new: &Assignment) {
    l12_ready_node_is_preferred::check_choice(world, view, new);
    if !world.has_database {
        l31_no_database::check_choice(world, view, new);
    }
}

/// Runs the checks for a daemon without a database that begins to hold the active role.
pub fn on_role_held(world: &mut World, node: usize, generation: Generation) {
    i03_one_lease::check_promotion(world, node, generation);
    i06_revocation_is_permanent::check_promotion(world, node, generation);
    // Services that outlived the previous daemon do not wait for the epoch probe.
    if world.nodes[node].root.active().is_none() {
        i11_superseded_nodes_stop::check_promotion(world, node);
    }
}

/// Runs the checks for a role that `hasup root` takes, before it is added to the world's list.
pub fn on_role_started(world: &mut World, start: &RoleStart) {
    if start.is_minority {
        l31_no_database::check_minority_start(world, start);
    } else {
        l31_no_database::check_generation_grows(world, start);
    }
}

/// Runs the checks for services that answer a request, in a cluster without a database.
pub fn on_services_answered(world: &mut World, node: usize) {
    on_served(world, node);
    if world.nodes[node].accepts_minority_writes() {
        i12_minority_writes_are_bounded::check(world, node);
    } else {
        i09_one_node_serves::check_services(world, node);
    }
}
