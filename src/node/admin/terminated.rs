//! Terminated members: finding the nodes that are permanently gone, and removing them in one request.

use std::collections::BTreeSet;
use std::time::Duration;

use hasup_api::error::ApiError;
use hasup_api::members::{RetainedNode, TerminatedNode, UnreachableMembers};
use hasup_api::response::ActionResponse;
use hasup_base::sys::clock::boot_now;
use hasup_base::types::NodeId;
use hasup_base::types::units::format_seconds;
use hasup_ha::quorum::majority_of_every;
use hasup_ha::record::{Assignment, DataMember};

use crate::cluster::errors::{ApiResult, refusal_error};
use crate::cluster::major_upgrade::lost_way_back_note;
use crate::cluster::removal::{ROTATION_ADVICE, RemovalCause, remove_member};
use crate::cluster::{Cluster, find_member, member_name};

/// A member from which this node receives no heartbeats.
struct UnreachableMember {
    node: NodeId,
    silent_for: Duration,
    /// The name of another member that still receives its heartbeats.
    heard_by: Option<String>,
}

/// Returns the reason to keep an unreachable member, or `None` if it counts as terminated. `streaming` are the standbys
/// that hold all acknowledged commits, according to the active node.
fn reason_to_keep_member(
    silent: &UnreachableMember,
    record: &Assignment,
    streaming: &BTreeSet<DataMember>,
    silent_at_least: Duration,
) -> Option<String> {
    let is_needed = record.commit_sets.iter().any(|set| {
        let is_member = set.members.iter().any(|member| member.node == silent.node);
        is_member && set.members.intersection(streaming).count() < set.required_member_count()
    });
    if let Some(name) = &silent.heard_by {
        Some(format!("{name} still reaches it"))
    } else if silent.silent_for < silent_at_least {
        Some(format!("it has been unreachable for only {}", format_seconds(silent.silent_for.as_secs())))
    } else if is_needed {
        Some("commits wait for it".to_owned())
    } else {
        None
    }
}

/// Classifies the unreachable members as terminated or to be kept. A member is terminated if this node has not reached
/// it for `silent_at_least`, no reachable peer reaches it, and no commit waits for it. Fails without a quorum or an
/// active node.
pub(super) fn find_terminated_members(
    cluster: &Cluster,
    silent_at_least: Duration,
) -> Result<UnreachableMembers, ApiError> {
    let (state, pulses, now) = (cluster.store.state(), cluster.heartbeats.view(), boot_now());
    let me = cluster.local_node.me;
    let own = cluster.role.plan.borrow().lease_intent.report.clone();
    let is_heard =
        |node: NodeId| node == me || pulses.peers.get(&node).is_some_and(|peer| peer.is_recently_reachable(now));
    let record = state.assignment.as_ref().map(|record| &*record.value);
    let Some(record) = record.filter(|record| majority_of_every(&record.voter_sets, is_heard)) else {
        return Err(refusal_error(
            "This node cannot reach a majority of the voters, so it does not know which nodes are gone for good. Nothing was \
                 removed. Ask another node with `--target`",
        ));
    };
    let report = match record.node == me {
        true => Some(&own),
        false => pulses.peers.get(&record.node).filter(|peer| peer.is_recently_reachable(now)).map(|peer| &peer.report),
    };
    let active = report.and_then(|report| report.active.as_ref()).filter(|active| active.is_primary && record.opened);
    let Some(active) = active else {
        return Err(refusal_error(
            "No node is active now, so a node that does not answer may hold the newest data. Nothing was removed. Wait \
                 until `hasup status` shows an active node, then try again",
        ));
    };
    let mut found = UnreachableMembers::default();
    for member in state.members.values().filter(|member| !is_heard(member.id)) {
        let heard_at = pulses.peers.get(&member.id).map_or(cluster.local_node.started_at, |peer| peer.proved_at);
        let hears_it = pulses
            .peers
            .iter()
            .find(|(_, peer)| peer.is_recently_reachable(now) && peer.report.hears.contains(&member.id));
        let silent = UnreachableMember {
            node: member.id,
            silent_for: now.since(heard_at.max(cluster.local_node.started_at)),
            heard_by: hears_it.map(|(node, _)| member_name(*node, &state)),
        };
        let name = member.name.to_string();
        match reason_to_keep_member(&silent, record, &active.streaming, silent_at_least) {
            Some(because) => found.kept.push(RetainedNode { name, because }),
            None => found.terminated.push(TerminatedNode { name, silent_seconds: silent.silent_for.as_secs() }),
        }
    }
    Ok(found)
}

/// Removes all terminated members, or only those in `only`, each of which must be terminated.
pub(super) async fn remove_terminated_members(
    cluster: &Cluster,
    silent_at_least: Duration,
    only: &[String],
) -> ApiResult {
    let found = find_terminated_members(cluster, silent_at_least)?;
    let is_gone = |name: &&String| found.terminated.iter().any(|node| node.name == **name);
    if let Some(name) = only.iter().find(|name| !is_gone(name)) {
        find_member(&cluster.store.state(), name)?;
        let because =
            found.kept.iter().find(|node| node.name == *name).map_or("it answers", |node| node.because.as_str());
        return Err(refusal_error(format!(
            "{name} is not gone for good: {because}. Nothing was removed. `hasup nodes remove {name}` removes it all the same"
        )));
    }
    let before_removals = cluster.store.state();
    let mut removed: Vec<String> = Vec::new();
    loop {
        // Check again, as each removal changes what commits and votes depend on.
        let found = find_terminated_members(cluster, silent_at_least)?;
        let is_meant =
            |node: &&TerminatedNode| !removed.contains(&node.name) && (only.is_empty() || only.contains(&node.name));
        let Some(next) = found.terminated.iter().find(is_meant).map(|node| node.name.clone()) else { break };
        if let Err(error) = remove_member(cluster, &next, RemovalCause::Operator).await {
            let before = match removed.as_slice() {
                [] => String::new(),
                removed => format!(" Removed before that: {}", removed.join(", ")),
            };
            return Err(ApiError { message: format!("{}.{before}", error.message), ..error });
        }
        removed.push(next);
    }

    let members = removed.iter().filter_map(|name| before_removals.member_named(name));
    let way_back: String = members.map(|member| lost_way_back_note(&before_removals, member.id)).collect();
    Ok(ActionResponse::outcome(
        !removed.is_empty(),
        match removed.as_slice() {
            [] => "No node was removed: none is gone for good".to_owned(),
            removed => format!(
                "Removed from the cluster: {}{way_back}. If one of them starts again, run `hasup destroy --yes` there. \
                 {ROTATION_ADVICE}",
                removed.join(", ")
            ),
        },
    ))
}

#[cfg(test)]
mod tests {
    use hasup_base::types::{DataIncarnation, Generation, Lsn, Timeline, WalPosition};
    use hasup_ha::record::{AssignmentReason, SyncStandbySet};

    use super::*;

    #[test]
    fn member_is_terminated_only_if_long_unreachable_for_all_and_not_needed_for_commits() {
        let member = |node| DataMember { node: NodeId(node), incarnation: DataIncarnation(1) };
        let record = Assignment {
            generation: Generation(2),
            node: NodeId(1),
            incarnation: DataIncarnation(1),
            promoted: Generation(2),
            timeline: Timeline(2),
            start: WalPosition { timeline: Timeline(1), lsn: Lsn(0) },
            why: AssignmentReason::Bootstrap,
            voter_sets: vec![[1, 2, 3].map(NodeId).into()],
            commit_sets: vec![SyncStandbySet { members: [member(2), member(3)].into(), k: 1 }],
            opened: true,
            since_opened: Vec::new(),
            site: None,
        };
        let hour = Duration::from_secs(3600);
        let judge = |seconds, heard_by: Option<&str>, streaming: &[DataMember]| {
            let silent = UnreachableMember {
                node: NodeId(3),
                silent_for: Duration::from_secs(seconds),
                heard_by: heard_by.map(str::to_owned),
            };
            reason_to_keep_member(&silent, &record, &streaming.iter().copied().collect(), hour)
        };
        let second = [member(2)];
        assert_eq!(judge(3600, None, &second), None);
        assert_eq!(judge(3599, None, &second).unwrap(), "it has been unreachable for only 59 min");
        assert_eq!(judge(9999, Some("n2"), &second).unwrap(), "n2 still reaches it");
        assert_eq!(judge(9999, None, &[]).unwrap(), "commits wait for it");
        let earlier = DataMember { incarnation: DataIncarnation(0), ..member(2) };
        assert!(judge(9999, None, &[earlier]).is_some(), "another data incarnation does not hold the commits");
    }
}
