//! The check of I9: only one node at a time runs its relay and services as the active node, except for a resumed
//! machine whose clock was stopped.

use crate::rng::{MS, Time};
use crate::world::World;

/// The time for which a machine that resumes from a freeze may still run its services.
pub const THAW_TOLERANCE: Time = 150 * MS;

fn is_serving(world: &World, node: usize) -> bool {
    let host = &world.nodes[node];
    let until = host.daemon.as_ref().and_then(|daemon| daemon.serves_until);
    until.is_some_and(|until| until > world.boot_time(node)) && !host.has_unreliable_clock
}

/// Checks that no other node serves as the active node if `node` does after its latest decision.
pub fn check(world: &mut World, node: usize) {
    if !is_serving(world, node) {
        return;
    }
    // I11 covers nodes of different cluster epochs.
    let life = world.nodes[node].cluster_epoch;
    if let Some(other) = (0..world.nodes.len())
        .find(|other| *other != node && world.nodes[*other].cluster_epoch == life && is_serving(world, *other))
    {
        world.report_violation("I9", format!("nodes {} and {} both serve", node + 1, other + 1));
    }
}

/// Checks that no other node runs active-only services while those of `node` run, in a cluster without a database.
pub fn check_services(world: &mut World, node: usize) {
    let life = world.nodes[node].cluster_epoch;
    let runs = |node: usize| {
        let host = &world.nodes[node];
        let is_exempt =
            host.has_unreliable_clock || host.frozen.is_some() || world.now < host.thawed_at + THAW_TOLERANCE;
        host.cluster_epoch == life && host.root.services.is_some_and(|services| !services.is_minority) && !is_exempt
    };
    if let Some(other) = (0..world.nodes.len()).find(|other| *other != node && runs(node) && runs(*other)) {
        world.report_violation("I9", format!("nodes {} and {} both run active-only services", node + 1, other + 1));
    }
}
