//! Physical replication slots: this node's PostgreSQL retains WAL for every other data node and for every replica,
//! whether it is the primary or a standby.
//!
//! On the active node, the WAL senders show each standby's position; otherwise the member's own reports do. A
//! position counts only on this node's timeline, as the same LSN may mean different WAL on another.
//!
//! This module also decides which standbys stream through a slot, so that each is counted only once: see
//! [`hasup_postgres::slots`]. Copies of logical slots need that too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hasup_base::gate::Gate;
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::types::{BootTime, NodeId};
use hasup_ha::heartbeat::HeartbeatView;
use hasup_ha::record::Member;
use hasup_postgres::observe::ReplicationStatus;
use hasup_postgres::slots::{WalRetentionTarget, logical_sync};
use hasup_postgres::{PgError, PostgresCondition, slots};
use hasup_store::tables::ReplicatedState;

use super::user_slots::UserSlotSync;
use super::{LocalDatabase, SHORT_QUERY_TIMEOUT, parse_application_name};
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::operations::held_back_node;
use crate::cluster::problem_source::ProblemSource;
use crate::cluster::replicas::is_replica;
use crate::cluster::site::site_of;

/// The interval for updating the replication slots. `wal_keep_size` covers what a member needs in between.
const SLOT_UPDATE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval for updating the slots if standbys stream through them. A standby whose slot is missing, as after a
/// rebuild of this node, cannot stream.
const STREAMING_SLOT_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which WAL is no longer retained for an unreachable member, regardless of free space. It is then
/// rebuilt when it returns.
const MAX_UNREACHABLE_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// The maximum age of a heartbeat report that counts as current for slot maintenance.
const MAX_REPORT_AGE: Duration = Duration::from_secs(5);

/// Periodically updates this node's replication slots. Runs until the node stops.
pub(crate) async fn maintain_physical_slots(
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    user_slots: Arc<UserSlotSync>,
) {
    let began = boot_now();
    let mut states = cluster.store.records();
    // Assume that streaming slots exist: those left from a larger cluster would retain WAL forever.
    let (mut own, mut has_streams, mut copies) = (None, true, false);
    loop {
        cluster.check_rounds.record(ProblemSource::NewConnections);

        // Commits may wait for a new member within a second.
        tokio::select! {
            () = sleep_at_least(if own.is_some() || copies { STREAMING_SLOT_UPDATE_INTERVAL } else { SLOT_UPDATE_INTERVAL }) => {}
            changed = states.wait_for(|applied| streaming_slot_owner(&applied.state, cluster.local_node.me) != own) => {
                if changed.is_err() {
                    return;
                }
            }
        }
        let state = cluster.store.state();
        own = streaming_slot_owner(&state, cluster.local_node.me);
        // A new node knows no members until it has replayed its own admission.
        if !state.members.contains_key(&cluster.local_node.me) {
            continue;
        }
        let postgres = &database.postgres;
        copies = user_slots.syncs_logical_slots(&state);
        let streams_through_slot = own.is_some() || user_slots.streams_through_slot();
        if let Err(error) = slots::set_primary_slot(postgres, streams_through_slot.then_some(cluster.local_node.me)) {
            tracing::debug!(error = %format_error_chain(&error), "could not set primary_slot_name yet");
        }
        let observation = database.last_observation();
        if let PostgresCondition::Live(live) = &observation.facts {
            let mut members =
                desired_slots(&state, cluster.local_node.me, live, &cluster.heartbeats.view(), began, boot_now());
            members.extend(slot_for_other_site(&cluster, &state, live, began).map(|it| (NodeId::OTHER_SITE, it)));
            database.measurements.maintain_replication_slots(&members, &state).await;
            let others = wal_consumers(&state).map(|member| member.id).filter(|node| *node != cluster.local_node.me);
            let makes = own.is_some() || copies;
            if makes || has_streams {
                match slots::reconcile_streaming(postgres, &others.filter(|_| makes).collect(), SHORT_QUERY_TIMEOUT)
                    .await
                {
                    Ok(are_there) => has_streams = are_there,
                    Err(error) => {
                        tracing::debug!(error = %format_error_chain(&error), "could not update the replication slots yet");
                    }
                }
            }
            if let Err(error) = delay_logical_consumers(&cluster, &database, &state, live.in_recovery, copies).await {
                tracing::debug!(error = %format_error_chain(&error), "could not determine yet which standbys logical consumers must wait for");
            }
        }
    }
}

/// Keeps consumers of logical replication from receiving changes that the next active node may lack.
async fn delay_logical_consumers(
    cluster: &Cluster,
    database: &LocalDatabase,
    state: &ReplicatedState,
    in_recovery: bool,
    copies: bool,
) -> Result<(), PgError> {
    let postgres = &database.postgres;
    if !logical_sync::is_supported(postgres) {
        return Ok(());
    }
    let streaming = if copies && !in_recovery {
        Some(logical_sync::standbys_streaming_through_slots(postgres, SHORT_QUERY_TIMEOUT).await?)
    } else {
        None
    };
    let first = if copies {
        standbys_before_logical_consumers(state, cluster.local_node.me, streaming.as_ref())
    } else {
        BTreeSet::new()
    };
    logical_sync::set_synchronized_standby_slots(postgres, &first)
}

/// Returns the standbys that must have a change before consumers of logical replication receive it.
///
/// On the active node `me`, these are the streaming standbys, or all synchronous standbys if fewer stream than commits
/// wait for. On a standby (`streaming` is `None`), which may become active at any time, they are all other data nodes
/// until it has checked.
fn standbys_before_logical_consumers(
    state: &ReplicatedState,
    me: NodeId,
    streaming: Option<&BTreeSet<NodeId>>,
) -> BTreeSet<NodeId> {
    let others: BTreeSet<NodeId> = wal_consumers(state).map(|member| member.id).filter(|node| *node != me).collect();
    let Some(streaming) = streaming else { return others };
    let mut first = streaming.clone();
    for set in state.assignment.iter().flat_map(|record| &record.value.commit_sets) {
        let members = || set.members.iter().map(|member| member.node);
        if members().filter(|node| streaming.contains(node)).count() < set.k as usize {
            first.extend(members());
        }
    }
    first.intersection(&others).copied().collect()
}

fn data_members(state: &ReplicatedState) -> impl Iterator<Item = &Member> {
    state.members.values().map(AsRef::as_ref).filter(|member| member.capabilities().holds_data)
}

/// Returns the data nodes that can use this node's WAL. One that is held back on a former major version cannot.
fn wal_consumers(state: &ReplicatedState) -> impl Iterator<Item = &Member> {
    let held_back = held_back_node(state);
    data_members(state).filter(move |member| Some(member.id) != held_back)
}

/// Returns `me` if this node should stream through its own slot: if commits wait for more than one standby or soon may,
/// and every member creates such slots.
fn streaming_slot_owner(state: &ReplicatedState, me: NodeId) -> Option<NodeId> {
    let sets = state.assignment.iter().flat_map(|record| &record.value.commit_sets);
    let is_large = data_members(state).count() > 3 || sets.into_iter().any(|set| set.k > 1);
    let has_slots = is_large && data_members(state).all(|member| member.supports(Gate::StandbySlots));
    (has_slots && !is_replica(state, me)).then_some(me)
}

/// Returns the WAL to keep for the other site of a pair, on every node that it may stream from next.
fn slot_for_other_site(
    cluster: &Cluster,
    state: &ReplicatedState,
    live: &ReplicationStatus,
    began: BootTime,
) -> Option<WalRetentionTarget> {
    let heard_at = cluster.site.other_site().map_or(began, |other| other.heard_at);
    let site = site_of(state).filter(|_| !is_replica(state, cluster.local_node.me))?;
    if boot_now().since(heard_at) > MAX_UNREACHABLE_RETENTION {
        return None;
    }

    let other = cluster.site.fresh_state();
    // A site that follows keeps WAL too: after a forced promotion, the other is rewound to the last WAL that has arrived.
    let needed = match &other {
        Some(other) if site.follows_writer() => other.report.source.and(cluster.site.local.lock().needs_wal_from),
        Some(other) => other.progress.as_ref().and_then(|progress| progress.needs_wal_from),
        None => None,
    };
    let flushed_lsn = needed.filter(|position| position.timeline == live.timeline).map(|position| position.lsn);
    Some(WalRetentionTarget { flushed_lsn, is_reachable: other.is_some() })
}

fn desired_slots(
    state: &ReplicatedState,
    me: NodeId,
    live: &ReplicationStatus,
    pulse: &HeartbeatView,
    began: BootTime,
    now: BootTime,
) -> BTreeMap<NodeId, WalRetentionTarget> {
    let mut wanted = BTreeMap::new();
    let replicas = state.members.values().map(AsRef::as_ref).filter(|member| member.capabilities().is_replica());
    // No node streams from a replica.
    for member in wal_consumers(state).chain(replicas).filter(|member| member.id != me && !is_replica(state, me)) {
        let peer = pulse.peers.get(&member.id);
        let silent_for = now.since(peer.map_or(began, |peer| peer.proved_at));
        if silent_for > MAX_UNREACHABLE_RETENTION {
            continue;
        }
        let reported = || {
            let position = peer?.report.data?.position?;
            (position.timeline == live.timeline).then_some(position.lsn)
        };
        let sent = || {
            let mut senders = live.senders.iter();
            senders
                .find(|it| parse_application_name(&it.application_name).is_some_and(|it| it.node == member.id))?
                .flush_lsn
        };
        let reached = if live.in_recovery || member.capabilities().is_replica() { reported() } else { sent() };
        wanted.insert(
            member.id,
            WalRetentionTarget { flushed_lsn: reached, is_reachable: peer.is_some() && silent_for <= MAX_REPORT_AGE },
        );
    }
    wanted
}

#[cfg(test)]
mod tests {
    use hasup_base::types::{DataIncarnation, Generation, Timeline, WalPosition};
    use hasup_ha::record::MemberKind;
    use hasup_ha::record::{Assignment, AssignmentReason, DataMember, SyncStandbySet};
    use hasup_store::tables::Versioned;

    use super::*;

    fn member(id: u64, version: &str) -> Member {
        Member {
            id: NodeId(id),
            name: format!("n{id}").parse().unwrap(),
            kind: MemberKind::Data,
            peer_addresses: Vec::new(),
            api_address: String::new(),
            postgres_host: String::new(),
            postgres_port: 5432,
            pulse_key: [1; 32],
            priority: 100,
            nofailover: false,
            version: version.to_owned(),
        }
    }

    #[test]
    fn a_standby_streams_through_a_slot_where_commits_may_wait_for_two() {
        let mut state = ReplicatedState::new();
        let mut own = |id, version: &str| {
            state.members.insert(NodeId(id), Arc::new(member(id, version)));
            streaming_slot_owner(&state, NodeId(2))
        };
        assert_eq!([own(1, "0.2.0"), own(2, "0.2.0"), own(3, "0.2.0")], [None; 3]);
        assert_eq!(own(4, "0.1.0"), None, "that one makes no slots");
        assert_eq!(own(4, "0.2.0"), Some(NodeId(2)));

        // A member has left, but commits still wait for two standbys.
        state.members.remove(&NodeId(4));
        let waited_for = |node| DataMember { node: NodeId(node), incarnation: DataIncarnation(1) };
        let value = Assignment {
            generation: Generation(1),
            node: NodeId(1),
            timeline: Timeline(1),
            incarnation: DataIncarnation(1),
            promoted: Generation(1),
            start: WalPosition::default(),
            why: AssignmentReason::Bootstrap,
            voter_sets: Vec::new(),
            commit_sets: vec![SyncStandbySet { members: [2, 3, 4].map(waited_for).into(), k: 2 }],
            opened: true,
            since_opened: Vec::new(),
            site: None,
        };
        state.assignment = Some(Versioned { value: Arc::new(value), index: 1 });
        assert_eq!(streaming_slot_owner(&state, NodeId(2)), Some(NodeId(2)));

        // Logical consumers wait for the streaming standbys, and for those that commits wait for.
        state.members.insert(NodeId(4), Arc::new(member(4, "0.9.0")));
        let first = |streaming: Option<&[u64]>| {
            let streaming = streaming.map(|nodes| nodes.iter().copied().map(NodeId).collect());
            standbys_before_logical_consumers(&state, NodeId(1), streaming.as_ref())
                .into_iter()
                .map(|node| node.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(first(None), [2, 3, 4]);
        assert_eq!(first(Some(&[2, 4])), [2, 4], "a dead standby delays no consumer");
        assert_eq!(first(Some(&[4])), [2, 3, 4], "commits wait for another one");
    }
}
