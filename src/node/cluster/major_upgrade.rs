//! The Raft leader's writes for a major upgrade, and the descriptions of its record (L35).

use hasup_api::error::ApiError;
use hasup_base::types::NodeId;
use hasup_ha::operations::major_upgrade::{MajorUpgrade, NodeProgress, UpgradeOrder, UpgradePhase, UpgradeStep};
use hasup_ha::record::{DecisionExplanation, Durability, EventKind, HistoryEvent};
use hasup_ha::why::MAJOR_UPGRADE_RULE;
use hasup_store::tables::{Command, ReplicatedState, StoredRecord};
use serde::{Deserialize, Serialize};

use super::errors::refusal_error;
use super::operations::latest_upgrade;
use super::{Cluster, member_name};

/// The state that a held-back node logs in place of `rejoining`.
pub(crate) const HELD_BACK_STATE_NAME: &str = "held back";

/// Returns the command that takes `step` from the record `before`, with an event if the operator should learn of it.
pub(super) fn proposal_for_upgrade(
    cluster: &Cluster,
    state: &ReplicatedState,
    before: &MajorUpgrade,
    step: UpgradeStep,
) -> (Command, Option<HistoryEvent>) {
    let (command, after) = match step {
        UpgradeStep::Advance(upgrade) => (Command::set_record(state, Some(&upgrade)), upgrade),
        UpgradeStep::Commit { upgrade, system_identifier } => {
            (Command::switch_database(state, &upgrade, system_identifier), upgrade)
        }
    };

    // The new assignment has its own event, and a check changes nothing.
    let is_news = after.phase != before.phase && after.phase != UpgradePhase::Promoting && !after.order.is_check;
    (command, is_news.then(|| upgrade_event(cluster, describe_upgrade(&after, state), Vec::new())))
}

/// Returns the history event for a `step` of a major upgrade.
pub(crate) fn upgrade_event(cluster: &Cluster, step: String, facts: Vec<String>) -> HistoryEvent {
    let why = DecisionExplanation { facts, rule: MAJOR_UPGRADE_RULE.to_owned(), step };
    cluster.new_history_event(EventKind::MajorUpgrade, cluster.current_generation(), why)
}

/// Describes the state of `upgrade` in a clause.
pub(crate) fn describe_upgrade(upgrade: &MajorUpgrade, state: &ReplicatedState) -> String {
    let UpgradeOrder { from, to, is_check, .. } = upgrade.order;
    let subject = match is_check {
        true => format!("the check of an upgrade of PostgreSQL from {from} to {to}"),
        false => format!("the upgrade of PostgreSQL from {from} to {to}"),
    };

    match &upgrade.phase {
        UpgradePhase::Preparing => {
            let busy = upgrade.nodes.iter().filter(|(_, progress)| **progress == NodeProgress::Preparing);
            let names: Vec<String> = busy.map(|(node, _)| member_name(*node, state)).collect();
            match names.is_empty() {
                true => format!("{subject} is rehearsed"),
                false => format!("{subject} is being rehearsed on {}", names.join(", ")),
            }
        }
        UpgradePhase::Checked if upgrade.findings.values().any(|findings| !findings.obstacles.is_empty()) => {
            format!("{subject} has found obstacles")
        }
        UpgradePhase::Checked => format!("{subject} has ended, and its rehearsal has succeeded"),
        UpgradePhase::Converting => format!("{subject} pauses writes, and converts the database"),
        UpgradePhase::Aborted(why) => format!("{subject} was aborted: {why}"),
        UpgradePhase::Switching | UpgradePhase::Promoting if upgrade.is_rolled_back() => {
            format!("{subject} is being rolled back, and PostgreSQL {from} starts")
        }
        UpgradePhase::Switching | UpgradePhase::Promoting => {
            format!("{subject} is committed, and PostgreSQL {to} starts")
        }
        UpgradePhase::Done if upgrade.is_rolled_back() => format!("{subject} was rolled back"),
        UpgradePhase::Done => match upgrade.held_back() {
            Some(node) => {
                format!("PostgreSQL {to} is in service, and {} is held back on {from}", member_name(node, state))
            }
            None => format!("{subject} is complete"),
        },
    }
}

/// The reason why the held-back node's database has failed its latest verification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WayBackFault {
    /// The id of the upgrade. The record says nothing about a later one.
    pub(crate) upgrade: u64,
    pub(crate) why: String,
}

impl StoredRecord for WayBackFault {
    const NAME: &'static str = "way_back_fault";
}

/// Returns why the held-back node of `upgrade` is no way back now, as a phrase that follows its name.
pub(crate) fn way_back_fault(upgrade: &MajorUpgrade, state: &ReplicatedState, is_reachable: bool) -> Option<String> {
    upgrade.held_back()?;
    if !is_reachable {
        return Some("is unreachable".to_owned());
    }

    match state.record::<WayBackFault>() {
        Ok(fault) => {
            let fault = fault.filter(|fault| fault.upgrade == upgrade.id)?;
            Some(format!("has failed the verification of its database: {}", fault.why))
        }
        Err(_) => Some("has a verification whose result cannot be read".to_owned()),
    }
}

/// Returns whether commits wait for every standby that remains when one is held back.
pub(crate) fn blocks_commits_after_loss(state: &ReplicatedState) -> bool {
    let data_nodes = state.members.values().filter(|member| member.capabilities().holds_data).count();
    let set = state.assignment.as_ref().and_then(|assignment| assignment.commit_sets.last());
    let awaited = set.map_or(1, |set| set.required_member_count().max(1));
    match state.options.durability {
        Durability::TwoNodes => data_nodes.saturating_sub(2) <= awaited,
        Durability::TwoZones => data_nodes <= 3 || set.is_none_or(|set| set.members.len() <= awaited),
        Durability::BestEffort | Durability::OneNode => false,
    }
}

/// Fails if `node` is held back. `consequence` is a clause that says what is therefore impossible.
pub(crate) fn require_not_held_back(state: &ReplicatedState, node: NodeId, consequence: &str) -> Result<(), ApiError> {
    let Some(upgrade) = latest_upgrade(state).ok().flatten().filter(|it| it.held_back() == Some(node)) else {
        return Ok(());
    };
    Err(refusal_error(format!(
        "{} is held back on PostgreSQL {}, which is stopped, so {consequence}. Nothing was done. `hasup postgres upgrade \
         --finish` makes it a standby again, and gives up the way back",
        member_name(node, state),
        upgrade.order.from
    )))
}

/// Returns the sentence that the removal of `node` gives up the way back, with a period before it, or else nothing.
pub(crate) fn lost_way_back_note(state: &ReplicatedState, node: NodeId) -> String {
    let upgrade = latest_upgrade(state).ok().flatten().filter(|it| it.held_back() == Some(node));
    let note = |upgrade: MajorUpgrade| {
        let name = member_name(node, state);
        format!(". The removal of {name} gives up the way back to PostgreSQL {}", upgrade.order.from)
    };
    upgrade.map(note).unwrap_or_default()
}
