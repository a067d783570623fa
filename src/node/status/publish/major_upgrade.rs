//! The warning that a major upgrade is not finished. It stands in for all problems of a standby that does not stream.

use hasup_api::problem::{Problem, ProblemCode};
use hasup_api::status::NodeStatus;
use hasup_ha::operations::major_upgrade::{MajorUpgrade, UpgradeOrder};
use hasup_store::tables::ReplicatedState;

use crate::cluster::major_upgrade::{blocks_commits_after_loss, way_back_fault};

/// Returns the warning that a node among `nodes` is held back on the former version.
pub(super) fn unfinished_upgrade_warning(
    upgrade: &MajorUpgrade,
    state: &ReplicatedState,
    nodes: &[NodeStatus],
) -> Option<Problem> {
    let node = nodes.iter().find(|node| Some(node.id) == upgrade.held_back())?;
    let name = &node.name;
    let UpgradeOrder { from, to, .. } = upgrade.order;

    let risk = match blocks_commits_after_loss(state) {
        true => "the loss of another data node blocks commits",
        false => "the cluster has one standby less",
    };
    let way_back = match way_back_fault(upgrade, state, node.is_reachable) {
        None => format!("`hasup postgres upgrade --roll-back` returns to {from}, and discards the writes since"),
        Some(fault) => format!("`hasup postgres upgrade --roll-back` is impossible now, as {name} {fault}"),
    };
    let message = format!(
        "the upgrade to PostgreSQL {to} is not finished: {name} is held back on {from}, so {risk}. Once you trust the \
         new version, run `hasup postgres upgrade --finish`. {way_back}"
    );
    Some(Problem::new(ProblemCode::MajorUpgradeUnfinished, message).on_node(name))
}
