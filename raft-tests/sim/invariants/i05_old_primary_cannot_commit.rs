//! The checks of I5: once L11 is met, at most k − 1 members of any synchronous standby set of the old primary can still
//! acknowledge to it. Also, a node's final WAL position stays the end of its WAL until a later assignment,
//! unless the node withdraws it to fetch WAL.

use hasup_ha::persistent_state::DataState;
use hasup_ha::quorum::majority_of_every;
use hasup_ha::record::{AssignmentReason, PriorAssignment};

use crate::raft::ClusterState;
use crate::world::World;

/// Checks I5 for an assignment that names a node to be promoted.
pub fn check_assignment(world: &mut World, old: &ClusterState, new: &ClusterState) {
    let records = &old.operations;
    let (Some((old, _)), Some((new, _))) = (&old.record, &new.record) else { return };
    // A receiver that moves to the other site's next timeline keeps its role (L38).
    let is_same_receiver = old.receives() && new.receives() && new.why == AssignmentReason::Renewed;
    if new.promoted == old.promoted || (is_same_receiver && new.node == old.node) {
        return;
    }
    let generation = old.generation;
    let host = |node| &world.nodes[world.index_of(node)];
    let has_ended = |node| host(node).disk.durable.resigned >= generation && node == old.node;
    let voted =
        majority_of_every(&old.voter_sets, |voter| host(voter).disk.durable.barred >= generation || has_ended(voter));
    if !voted {
        world.report_violation(
            "I5",
            format!("generation {} was assigned without durable revocations from a majority", new.generation),
        );
        return;
    }
    if !world.has_database {
        return;
    }
    let mut chain: Vec<PriorAssignment> = old.since_opened.clone();
    chain.push(old.to_prior());
    // The failover to prepared data need not account for the commits of the former data (L33, L35).
    for record in chain.iter().filter(|_| !records.replaces(old)) {
        let primary = world.index_of(record.node);
        if world.nodes[primary].disk.durable.resigned >= record.generation {
            continue;
        }
        for set in &record.commit_sets {
            let helpers = set.members.iter().filter(|member| {
                let node = world.index_of(member.node);
                let host = &world.nodes[node];
                let is_same = host.disk.durable.incarnation == member.incarnation;
                let streams = host.pg.receiver.is_some_and(|stream| world.streams[stream].primary == primary);
                is_same && (host.disk.durable.barred < record.generation || streams)
            });
            let helpers = helpers.count();
            if set.k > 0 && helpers >= set.k as usize {
                let what = format!(
                    "generation {} was assigned while {helpers} of generation {}'s set can still acknowledge to node {}",
                    new.generation,
                    record.generation,
                    primary + 1
                );
                world.report_violation("I5", what);
                return;
            }
        }
    }
    let chosen = host(new.node);
    let holds = chosen.pg.wal.position(&world.instances);
    // An assignment can take arbitrarily long to commit. Meanwhile the chosen node may start a fetch at the position
    // that it reported, and even finish it. That is safe:
    // - A fetch only appends WAL, so the node still holds every commit for which it was chosen.
    // - A fetch acknowledges no commit, and its source has ended the generation (`check_fetch`).
    // - The appended WAL is on a timeline that was reserved before the new one.
    // - WAL up to `start` remains a prefix of the node's. A standby past `start` first compares timeline histories.
    // Any other surplus means that the report was too low (L10), or that the WAL receiver had not stopped (L9).
    let has_fetched_since = chosen.pg.fetch_starts.contains(&(generation, new.start));
    let is_true = holds == new.start || (has_fetched_since && holds > new.start);
    if chosen.disk.durable.data != DataState::Intact || chosen.disk.durable.incarnation != new.incarnation || !is_true {
        let what = format!(
            "node {} was chosen for WAL up to {} and holds {holds}, {:?}",
            new.node, new.start, chosen.disk.durable.data
        );
        world.report_violation("I5", what);
    }
}

/// Checks that WAL is fetched only between nodes that have revoked or resigned the generation, from a source that does
/// not stream under that generation.
pub fn check_fetch(world: &mut World, stream: usize) {
    let stream = &world.streams[stream];
    if !stream.is_fetch || hasup_ha::capabilities::Capabilities::unmarked(world.nodes[stream.standby].kind).is_replica()
    {
        return;
    }
    let generation = stream.generation;
    let has_refused = |node: usize| {
        let disk = &world.nodes[node].disk.durable;
        disk.barred >= generation || disk.resigned >= generation
    };
    let onward = world.nodes[stream.primary].pg.receiver.map(|onward| &world.streams[onward]);
    let is_still = onward.is_none_or(|onward| onward.is_fetch || onward.generation > generation);
    if !has_refused(stream.primary) || !has_refused(stream.standby) || !is_still {
        let what = format!(
            "node {} fetches from node {} under generation {generation}, which both should have revoked first",
            stream.standby + 1,
            stream.primary + 1
        );
        world.report_violation("I5", what);
    }
}

/// Checks that a node that has reported its final WAL position receives no WAL beyond it.
pub fn check_final_position(world: &mut World, stream: usize) {
    let stream = &world.streams[stream];
    let Some(daemon) = &world.nodes[stream.standby].daemon else { return };
    let Some(stated) = daemon.report.data.and_then(|data| data.stated) else { return };
    let holds = world.nodes[stream.standby].pg.wal.end();
    if stream.generation <= stated.under && holds > stated.position.lsn.0 {
        let what = format!(
            "node {} reported {} as its final WAL position, and now holds WAL up to {holds}",
            stream.standby + 1,
            stated.position
        );
        world.report_violation("I5", what);
    }
}
