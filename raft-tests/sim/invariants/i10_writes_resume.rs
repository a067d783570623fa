//! The check of I10: if a connected majority holds intact data that satisfies L11, writes resume within the bound, and
//! no node keeps the current generation revoked. It runs at the end of a run, long after all faults were repaired.

use hasup_ha::persistent_state::DataState;
use hasup_ha::record::MemberKind;

use crate::postgres::ServerState;
use crate::rng::{MS, Time};
use crate::world::World;

/// The deadline for writes to resume after the last repair. It allows for one failed promotion (`promote_limit`).
pub const MAX_RECOVERY_TIME: Time = 20_000 * MS;

/// Checks at the end of a run that the cluster has recovered in time (I10).
pub fn check(world: &mut World) {
    if let Some(what) = recovery_failure(world) {
        world.report_violation("I10", what);
    }
}

fn recovery_failure(world: &World) -> Option<String> {
    if let Some(what) = write_outage(world) {
        return Some(what);
    }
    let healed = world.healed_at?;
    let back = world.recovered_at?;
    if back.saturating_sub(healed) > MAX_RECOVERY_TIME {
        return Some(format!("writes resumed only {:.3} s after the last repair", (back - healed) as f64 / 1e9));
    }
    convergence_problem(world)
}

/// Returns the reason for which the cluster is not healthy now, or `None` if it accepts writes and every member is in
/// its role.
pub fn health_problem(world: &World) -> Option<String> {
    if world.acknowledgements == 0 {
        return Some("no write was acknowledged yet".to_owned());
    }
    write_outage(world).or_else(|| convergence_problem(world))
}

fn write_outage(world: &World) -> Option<String> {
    let (record, _) = world.raft.newest().record.as_ref()?;
    if world.now.saturating_sub(world.last_acknowledged) > 2_000 * MS {
        let leads = world.raft.leader.map_or(0, |leader| leader + 1);
        let since = world.last_acknowledged as f64 / 1e9;
        return Some(format!("no write was acknowledged since {since:.3} s; node {leads} leads; {record:?}"));
    }
    None
}

fn convergence_problem(world: &World) -> Option<String> {
    let (record, _) = world.raft.newest().record.as_ref()?;
    if !record.opened || record.commit_sets.len() != 1 || record.voter_sets.len() != 1 {
        return Some(format!("a change of the assignment never finished: {record:?}"));
    }
    let active = world.index_of(record.node);
    for (id, info) in &world.raft.newest().members {
        let node = world.index_of(*id);
        let host = &world.nodes[node];
        if host.disk.durable.barred >= record.generation {
            return Some(format!(
                "node {id} still revokes the current generation: {} of {}",
                host.disk.durable.barred, record.generation
            ));
        }
        // A delayed replica may stay behind.
        if matches!(info.kind, MemberKind::Witness | MemberKind::DelayedReplica) {
            continue;
        }
        if host.disk.durable.data != DataState::Intact {
            return Some(format!("the data of node {id} was never restored: {:?}", host.disk.durable.data));
        }
        if !world.has_database {
            if host.root.services.is_some() != (node == active) {
                return Some(format!("node {} is active, and node {id} has {:?}", record.node, host.root));
            }
            if node != active
                && world.raft.newest().goals.switchover.as_ref().is_some_and(|goal| goal.to.is_none_or(|to| to == *id))
            {
                return Some(format!("the switchover to node {id} never finished"));
            }
        } else if node == active {
            if host.pg.run != ServerState::Primary && !record.receives() {
                return Some(format!("node {id} is active but not a primary"));
            }
        } else if info.kind == MemberKind::Replica {
            let is_current = host.pg.receiver.is_some_and(|stream| world.streams[stream].has_caught_up());
            if !is_current || !host.pg.wal.is_prefix_of(&world.nodes[active].pg.wal) {
                return Some(format!("the replica {id} does not stream the WAL of node {}", record.node));
            }
        } else if host.pg.receiver.is_none_or(|stream| world.streams[stream].primary != active) {
            return Some(format!("node {id} does not stream from node {}", record.node));
        }
    }
    let expected = expected_voters(world);
    let voters = record.voter_sets.last().map_or(0, std::collections::BTreeSet::len);
    if voters != expected || world.raft.voters.len() != 1 {
        let set = record.commit_sets.last();
        let removing = &world.raft.newest().goals.removing;
        let raft = &world.raft.voters;
        return Some(format!(
            "{voters} voters instead of {expected}: {:?}, Raft's {raft:?}, {set:?}, removing {removing:?}, active {}",
            record.voter_sets, record.node
        ));
    }
    None
}

fn expected_voters(world: &World) -> usize {
    let members = world
        .raft
        .newest()
        .members
        .values()
        .filter(|info| hasup_ha::capabilities::Capabilities::unmarked(info.kind).votes)
        .count();
    if world.allows_even_voters {
        return members;
    }
    if members.is_multiple_of(2) { members - 1 } else { members }
}
