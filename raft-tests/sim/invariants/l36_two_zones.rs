//! The check of L36: with `durability=two_zones`, a node in another zone has flushed every acknowledged commit.

use hasup_ha::record::Durability;

use crate::raft::ClusterState;
use crate::world::World;

/// Records the promotion from which the rule holds: the first one that has completed the change to `two_zones`.
pub fn note_state(world: &mut World, state: &ClusterState) {
    if state.options.durability != Durability::TwoZones {
        world.two_zones_since = None;
    } else if let Some((assignment, _)) = &state.record
        && assignment.opened
        && assignment.commit_sets.iter().all(|set| world.zones.is_satisfied_by(set, assignment.node))
    {
        world.two_zones_since.get_or_insert(assignment.promoted.0);
    }
}

/// Checks a commit that `node` acknowledges.
pub fn check(world: &mut World, node: usize, instance: usize, lsn: u64) {
    let primary = &world.instances[instance];
    // A recovery ends the option (L26).
    if primary.cluster_epoch > 0 || world.two_zones_since.is_none_or(|since| primary.generation < since) {
        return;
    }

    let zone = world.zones.of(world.nodes[node].id);
    let mut others = world.nodes.iter().filter(|other| world.zones.of(other.id) != zone);
    if !others.any(|other| other.pg.wal.holds(instance, lsn)) {
        world.report_violation("L36", format!("node {} acknowledged {lsn}, which no other zone has", node + 1));
    }
}
