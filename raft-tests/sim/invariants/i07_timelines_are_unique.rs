//! The check of I7: each timeline number is created by only one promotion.

use crate::wal::PrimaryInstance;
use crate::world::World;

/// Checks that a promotion that has just completed uses a new timeline number.
pub fn check(world: &mut World, instance: usize) {
    let new = &world.instances[instance];
    // Separately recovered nodes are never reconciled by a rewind: one of them rejoins without its data (L26).
    let are_apart = |former: &PrimaryInstance| {
        let is_at_same_site = world.epochs[former.cluster_epoch].site == world.epochs[new.cluster_epoch].site;
        is_at_same_site && !world.descends_from(new.cluster_epoch, former.cluster_epoch)
    };
    let is_same = |former: &&PrimaryInstance| former.timeline == new.timeline && !are_apart(former);
    if let Some(former) = world.instances[..instance].iter().find(is_same) {
        let what = format!("nodes {} and {} both created timeline {}", former.node + 1, new.node + 1, new.timeline);
        world.report_violation("I7", what);
    }
}
