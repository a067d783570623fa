//! The simulated switch to prepared data, with which an in-place restore and a major upgrade end (L33, L35).

use std::rc::Rc;

use hasup_ha::assign::{LeaderPlan, assign};
use hasup_ha::operations::data_switch::SwitchRules;
use hasup_ha::operations::in_place::{InPlaceRestore, RestorePhase};
use hasup_ha::operations::major_upgrade::SwitchAction;
use hasup_ha::persistent_state::DataState;
use hasup_ha::view::{ClusterView, NodeView, PostgresJob};

use super::{in_place, major_upgrade, operations, postgres, steps};
use crate::invariants;
use crate::node::JobProgress;
use crate::operation_state::SwitchJournal;
use crate::postgres::ServerState;
use crate::rng::{MS, Time};
use crate::wal::Wal;
use crate::world::World;

/// Narrows the control loop's `view` by the rules of the latest switch, and starts that switch if it is due.
pub fn restrict_view(world: &mut World, node: usize, view: &mut NodeView) {
    let state = Rc::clone(&world.raft.log[world.nodes[node].applied]);
    let restore = state.operations.restore.as_ref().map(InPlaceRestore::switch);
    let upgrade = state.operations.upgrade.as_ref();
    if !view.holds_database() || (restore.is_none() && upgrade.is_none()) {
        return;
    }

    let (completed, has_begun) = world.nodes[node].operations.switch_progress();
    let rules = SwitchRules::new(restore, upgrade, completed, has_begun, view);
    rules.restrict_view(view);
    if let Some(daemon) = &mut world.nodes[node].daemon {
        daemon.switch_rules = rules;
    }

    if rules.may_switch_now(view, has_begun) {
        let id = rules.id();
        let committed = upgrade.and_then(|upgrade| upgrade.committed.as_ref()).filter(|committed| committed.id == id);
        let action = committed.map_or(SwitchAction::Salvage, |committed| committed.action(view.me));
        steps::start_job(world, node, PostgresJob::Rebuilding, JobProgress::Switch { id, action }, MS);
    }
}

/// Takes the next durable step of the switch of `node`. Returns the delay until the next one, or `None` at the end.
pub fn advance_switch(world: &mut World, node: usize, id: u64, action: SwitchAction) -> Option<Time> {
    let delay = world.rng.millis(1, 60);
    let host = &mut world.nodes[node];
    let Some(journal) = host.operations.journal.filter(|journal| !journal.is_done) else {
        if host.operations.switch_progress().0 >= id {
            return None;
        }
        let is_done = host.disk.durable.data == DataState::Empty;
        let incarnation = host.disk.durable.incarnation.next();
        host.operations.journal = Some(SwitchJournal { id, action, incarnation, is_done });
        return Some(delay);
    };

    set_data_state(world, node, journal, DataState::Rebuilding { until: None });
    let host = &mut world.nodes[node];
    if host.pg.run != ServerState::Stopped {
        postgres::kill(world, node, 5 * MS);
        return Some(delay);
    }

    let prepared = match journal.action {
        SwitchAction::Salvage if host.pg.wal != Wal::default() => {
            host.salvaged_wal.push(std::mem::take(&mut host.pg.wal));
            return Some(delay);
        }
        SwitchAction::Salvage => host.operations.copy.take_if(|(of, _)| *of == journal.id).map(|(_, wal)| wal),
        SwitchAction::Discard => None,
        SwitchAction::Resume => {
            invariants::l35_major_upgrade::check_resume(world, node);
            Some(world.nodes[node].pg.wal.clone())
        }
        SwitchAction::Install => {
            invariants::l35_major_upgrade::check_install(world, node, journal.id);
            world.nodes[node].operations.converted.take().map(|converted| converted.wal)
        }
    };
    if prepared.is_some() {
        set_data_state(world, node, journal, DataState::Intact);
    }

    let host = &mut world.nodes[node];
    host.pg.wal = prepared.unwrap_or_default();
    host.pg.insert = host.pg.wal.end();
    (host.pg.follows, host.pg.is_fetching, host.pg.partial_backup_position) = (None, false, None);
    (host.pg.has_standby_signal, host.pg.is_readable) = (true, true);
    let daemon = host.daemon.as_mut()?;
    (daemon.lineage, daemon.cleanly_stopped) = (None, None);
    host.operations.journal = Some(SwitchJournal { is_done: true, ..journal });

    world.add_trace(|| format!("node {} has made switch {}: {:?}", node + 1, journal.id, journal.action));
    operations::crash_by_chance(world, node);
    None
}

/// Durably gives the data of `node` the incarnation of its `journal`, and the state `data`.
fn set_data_state(world: &mut World, node: usize, journal: SwitchJournal, data: DataState) {
    let host = &mut world.nodes[node];
    let Some(daemon) = &mut host.daemon else { return };
    let writing = daemon.writing.as_mut().map(|write| &mut write.durable);
    for state in [&mut host.disk.durable, &mut daemon.durable].into_iter().chain(writing) {
        (state.incarnation, state.data) = (journal.incarnation, data);
    }
}

/// Returns the Raft leader's plan, or `None` if it must first record a step of a restore or an upgrade.
pub fn plan_as_leader(world: &mut World, node: usize, read: usize, view: &ClusterView) -> Option<LeaderPlan> {
    let state = Rc::clone(&world.raft.log[read]);
    let restore = state.operations.restore.as_ref().filter(|restore| restore.phase == RestorePhase::Switching);
    let upgrade = state.operations.upgrade.as_ref().filter(|upgrade| upgrade.operation().is_some());
    match (restore, upgrade) {
        (Some(restore), _) => in_place::plan_as_leader(world, node, &state, restore, view),
        (None, Some(upgrade)) => major_upgrade::plan_as_leader(world, node, &state, upgrade, view),
        (None, None) => Some(assign(view)),
    }
}
