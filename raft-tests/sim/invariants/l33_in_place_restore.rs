//! The checks of L33: after the commit of an in-place restore, the cluster continues from exactly the restored data,
//! never returns to the former data, and keeps that data's acknowledged writes for salvage. The same holds for the
//! roll-back of a major upgrade.

use crate::wal::PrimaryInstance;
use crate::world::World;

/// Checks the data of a promotion that has just completed.
pub fn check_promotion(world: &mut World, instance: usize) {
    let (new, restore) = (&world.instances[instance], world.switch_of(instance));
    let is_earlier = |it: &PrimaryInstance| it.cluster_epoch == new.cluster_epoch && it.generation < new.generation;
    let mut earlier = (1..instance).filter(|it| is_earlier(&world.instances[*it]));
    let plan = world.raft.log.iter().find_map(|state| state.operations.restore.as_ref().filter(|it| it.id == restore));
    let has_own_writes = |of: &usize| world.switch_of(*of) == restore;
    let before_own_writes = new.start.stretches.iter().take_while(|(of, _)| !has_own_writes(of));
    let what = if earlier.any(|it| world.switch_of(it) > restore) {
        "data from before a switch that had already been promoted"
    } else if plan.is_some_and(|it| !before_own_writes.eq(&it.plan.stretches)) {
        "other data than was restored"
    } else {
        return;
    };
    world.report_violation("L33", format!("node {} was promoted with {what}", new.node + 1));
}

/// Checks at the end of a run that the active node has the restored data, and some node has each write that it lacks.
pub fn check_end(world: &mut World) {
    let state = world.raft.newest();
    let has_records = state.operations.restore.is_some() || state.operations.upgrade.is_some();
    let Some((assignment, _)) = state.record.as_ref().filter(|_| has_records) else { return };
    if world.switch_of(world.nodes[world.index_of(assignment.node)].pg.instance) != state.operations.latest_switch() {
        return world.report_violation("L33", "the active node serves the data from before the switch".to_owned());
    }
    let is_kept = |instance: usize, lsn| {
        world
            .nodes
            .iter()
            .flat_map(|host| host.salvaged_wal.iter().chain([&host.pg.wal]))
            .any(|wal| wal.holds(instance, lsn))
    };
    let mut instances = world.instances.iter().enumerate();
    if let Some((_, lost)) =
        instances.find(|(at, it)| it.acknowledged > it.start.end() + 1 && !is_kept(*at, it.acknowledged))
    {
        let what = format!("no node has kept the writes up to {} of generation {}", lost.acknowledged, lost.generation);
        world.report_violation("L33", what);
    }
}
