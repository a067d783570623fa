//! The check of I1: every acknowledged write is in the WAL of every primary that is promoted later.
//!
//! This holds with k ≥ 1 under any clocks (I4), and also with k = 0, because L11 then allows only the same node to be
//! chosen. Writes that a single node acknowledged under `durability=one_node` are exempt. "Later" means by generation:
//! a machine that resumes in the middle of an outdated promotion may finish it, but finds no standby to acknowledge its
//! commits (I2).

use crate::world::World;

/// Checks I1 for a promotion that has just completed.
pub fn check(world: &mut World, node: usize, instance: usize) {
    let wal = &world.instances[instance].start;
    let generation = world.instances[instance].generation;
    let life = world.instances[instance].cluster_epoch;
    let is_before = |former: &usize| {
        // A recovered node may lack writes that others have, and reports that (L26).
        let former = &world.instances[*former];
        // Minority writes are not part of the cluster's history (L28).
        former.generation < generation && former.cluster_epoch == life && former.minority_since.is_none()
    };
    // An in-place restore and a roll-back undo writes on purpose, and L33 checks where they remain.
    let is_kept = |former: &usize| !world.is_undone(*former, world.switch_of(instance));
    let lost = (0..instance).filter(is_before).filter(is_kept).find(|former| {
        let it = &world.instances[*former];
        // I14 covers the writes from before a forced promotion of a site.
        it.has_commits() && !wal.holds(*former, it.acknowledged) && world.are_on_one_branch(*former, instance)
    });
    if let Some(former) = lost {
        let former = &world.instances[former];
        let what = format!(
            "node {} was promoted with WAL up to {}, without writes up to {} that node {} had acknowledged under \
             generation {}",
            node + 1,
            wal.end(),
            former.acknowledged,
            former.node + 1,
            former.generation
        );
        world.report_violation("I1", what);
    }
}
