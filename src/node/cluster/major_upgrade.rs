//! The Raft leader's writes for a major upgrade, and the descriptions of its record (L35).

use hasup_ha::operations::major_upgrade::{MajorUpgrade, NodeProgress, UpgradeOrder, UpgradePhase, UpgradeStep};
use hasup_ha::record::{DecisionExplanation, EventKind, HistoryEvent};
use hasup_ha::why::MAJOR_UPGRADE_RULE;
use hasup_store::tables::{Command, ReplicatedState};

use super::{Cluster, member_name};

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
        UpgradePhase::Checked => format!("{subject} has ended"),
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
            Some(node) => format!(
                "PostgreSQL {to} is in service, and {} keeps the database of {from} as the way back",
                member_name(node, state)
            ),
            None => format!("{subject} is complete"),
        },
    }
}
