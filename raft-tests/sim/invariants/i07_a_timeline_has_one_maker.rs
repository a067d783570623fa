//! I7: a timeline number has one maker.

use crate::wal::Instance;
use crate::world::World;

/// Checks a promotion that has just ended.
pub fn check(world: &mut World, instance: usize) {
    let new = &world.instances[instance];
    // two that went on apart are never mended by a rewind: one of them joins again without data (L26)
    let are_apart = |former: &Instance| !world.descends_from(new.life, former.life);
    let is_same = |former: &&Instance| former.timeline == new.timeline && !are_apart(former);
    if let Some(former) = world.instances[..instance].iter().find(is_same) {
        let what = format!("nodes {} and {} both made timeline {}", former.node + 1, new.node + 1, new.timeline);
        world.break_rule("I7", what);
    }
}
