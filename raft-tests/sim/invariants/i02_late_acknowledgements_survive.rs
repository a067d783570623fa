//! The checks of I2: a write that is acknowledged under generation g after g + 1 exists is in the WAL that g + 1
//! started from.
//!
//! This is checked from the promotion on, before the assignment is established. An established assignment must also
//! have k synchronous standbys that hold the WAL up to the promotion.

use crate::raft::ClusterState;
use crate::wal::PrimaryInstance;
use crate::world::World;

/// Checks that a commit that is being acknowledged is in the WAL of every later primary (I2).
pub fn check(world: &mut World, node: usize, instance: usize, lsn: u64) {
    let (own, life) = (world.instances[instance].generation, world.instances[instance].cluster_epoch);
    let behind = world.instances[instance + 1..]
        .iter()
        .find(|later| later.cluster_epoch == life && later.generation > own && !later.start.holds(instance, lsn));
    if let Some(later) = behind {
        let what = format!(
            "node {} acknowledged {lsn} under generation {own} after node {} was promoted under {} without it",
            node + 1,
            later.node + 1,
            later.generation
        );
        world.report_violation("I2", what);
    }
}

/// Checks that an assignment becomes established only once k standbys hold the WAL up to its promotion.
pub fn check_established(world: &mut World, old: &ClusterState, new: &ClusterState) {
    let (Some((old, _)), Some((new, _))) = (&old.record, &new.record) else { return };
    if old.opened || !new.opened || new.receives() {
        return;
    }
    let is_its = |instance: &PrimaryInstance| {
        instance.cluster_epoch == world.entered_epoch && instance.generation == new.promoted.0
    };
    let Some(instance) = world.instances.iter().rposition(is_its) else {
        world.report_violation(
            "I2",
            format!("generation {} was established before any node was promoted under it", new.generation),
        );
        return;
    };
    let began = world.instances[instance].start.end() + 1;
    let Some(set) = new.commit_sets.last() else { return };
    let holds = set.members.iter().filter(|member| {
        let host = &world.nodes[world.index_of(member.node)];
        host.disk.durable.incarnation == member.incarnation && host.pg.wal.holds(instance, began)
    });
    let holds = holds.count();
    if holds < set.k as usize {
        let what = format!(
            "generation {} was established while {holds} of {} standbys hold its first WAL record",
            new.generation, set.k
        );
        world.report_violation("I2", what);
    }
}
