//! The messages for a switchover that cannot start.

use std::collections::BTreeMap;

use hasup_base::types::NodeId;
use hasup_ha::condition::NodeCondition;
use hasup_ha::guards::condition_of;
use hasup_ha::readiness::Obstacle;
use hasup_ha::switchover::SwitchoverBlocker;
use hasup_store::tables::ReplicatedState;

use super::slot_copies::SlotCopies;
use crate::cluster::operations::held_back_node;
use crate::cluster::{Cluster, member_name};

/// The facts that a message needs besides its [`SwitchoverBlocker`].
#[derive(Debug, Default)]
pub(super) struct RefusalDetails {
    pub(super) target: Option<NodeId>,
    /// The reason why the active node cannot mirror its files.
    pub(super) mirroring: Option<String>,
    /// The declared items and files that each standby lacks.
    pub(super) lacking_items: BTreeMap<NodeId, String>,
    pub(super) slots: SlotCopies,
}

/// Describes `blocker` for the operator. The first sentence names the cause.
pub(super) fn describe_blocker(
    blocker: &SwitchoverBlocker,
    cluster: &Cluster,
    state: &ReplicatedState,
    details: &RefusalDetails,
) -> String {
    let name = |node: &NodeId| member_name(*node, state);
    let active = state.assignment.as_ref().map(|record| name(&record.node)).unwrap_or_default();
    let unmark = |name: &str| format!("`hasup nodes set {name} nofailover=false` removes the mark");

    match blocker {
        SwitchoverBlocker::TargetMarked(node) => {
            let name = name(node);
            format!("{name} is marked nofailover and cannot become active. Nothing was done. {}", unmark(&name))
        }
        SwitchoverBlocker::AllMarked => {
            format!("Every node that could take over is marked nofailover. Nothing was done. {}", unmark("NODE"))
        }
        SwitchoverBlocker::TargetPortBlocked(node) => describe_target(cluster, &name(node), Obstacle::PeerPortBlocked),
        SwitchoverBlocker::TargetUnfit(node) => format!(
            "{0} cannot become active: it is unreachable, or {1}. Nothing was done. Choose another node, or look at \
             `hasup status` on {0}",
            name(node),
            cluster.wording("its PostgreSQL is not running", "hasup is stopping there")
        ),
        SwitchoverBlocker::Updating(node) => format!("{} holds the update lock. Nothing was done", name(node)),
        SwitchoverBlocker::ActiveStarting => {
            "The active node is still starting. Nothing was done. Wait until `hasup status` shows it as active"
                .to_owned()
        }
        SwitchoverBlocker::ActiveSettingsRefused => format!(
            "{active}'s PostgreSQL does not accept its settings, so it would not come back as a standby. Nothing was \
             done. `hasup status` on {active} names the settings. Correct them and restart hasup there, then try again"
        ),
        SwitchoverBlocker::ActiveUnreachable => {
            "This node cannot reach the active node, so it does not know which standby can take over. Nothing was \
             done. Ask another node with `--target`"
                .to_owned()
        }
        SwitchoverBlocker::MirroringStuck => format!(
            "The standbys may lack the latest files of {active} ({}). Nothing was done. Correct that on {active}, or \
             switch over without them: `hasup switchover --force`",
            details.mirroring.as_deref().unwrap_or_default()
        ),
        SwitchoverBlocker::TargetLacksSoftware { target, alternative } => format!(
            "{0} lacks a locale, library or program that a database uses, so clients could not use that database \
             fully there. Nothing was done. `hasup status` on {0} names what to install. {1} lacks nothing and can \
             take over",
            name(target),
            name(alternative)
        ),
        SwitchoverBlocker::SlotCopiesMissing { nodes, alternative } => {
            let refusal = details.slots.describe_missing(nodes, name);
            let ready = alternative.map(|node| format!(". {} can take over", name(&node))).unwrap_or_default();
            format!(
                "{refusal}{ready}. `hasup switchover --force` proceeds anyway, and the consumer of a lost slot must resynchronize"
            )
        }
        SwitchoverBlocker::NoneUsable(obstacles) => match (details.target, obstacles.as_slice()) {
            (Some(_), [(node, obstacle)]) => describe_target(cluster, &name(node), *obstacle),
            _ => describe_unusable_standbys(cluster, state, obstacles),
        },
        SwitchoverBlocker::NoneReady { lacking_items, obstacles, alternative } => {
            let reason_of = |node: &NodeId| Some(format!("on {}, {}", name(node), details.lacking_items.get(node)?));
            let items: Vec<String> = lacking_items.iter().filter_map(reason_of).collect();
            let refusal = match (details.target, obstacles.as_slice()) {
                _ if !items.is_empty() => {
                    let reasons = [items, list_obstacles(cluster, state, obstacles)].concat().join("; ");
                    return format!(
                        "What is declared for the active node could not run: {reasons}. Nothing was done. Correct \
                         that, or switch over without it: `hasup switchover --force`"
                    );
                }
                (Some(_), [(node, obstacle)]) => describe_target(cluster, &name(node), *obstacle),
                _ => format!(
                    "No standby can take over now: {}. Nothing was done. `hasup status` on each of them shows more",
                    list_obstacles(cluster, state, obstacles).join(", ")
                ),
            };
            let ready = alternative.map(|node| format!(". {} can take over", name(&node))).unwrap_or_default();
            format!("{refusal}{ready}. `--force` makes `hasup switchover` proceed anyway")
        }
    }
}

/// Describes why the target called `name` cannot take over, with advice.
fn describe_target(cluster: &Cluster, name: &str, obstacle: Obstacle) -> String {
    let advice = match condition_of(obstacle) {
        // Its description would repeat the phrase.
        Some(NodeCondition::LinkBroken) => format!("`hasup status` on {name} names that node"),
        Some(condition) => condition.describe(name),
        // The fault may be at either end.
        None if obstacle == Obstacle::PeerPortBlocked => {
            "Allow TCP to the peer port in both directions between all nodes, then try again".to_owned()
        }
        None => format!("Wait until `hasup status` shows that it {}", cluster.wording("streams", "is reachable")),
    };
    format!("{name} cannot take over now: it {}. Nothing was done. {advice}", phrase(cluster, obstacle))
}

/// Describes why no standby can take over, including those that are marked `nofailover`.
fn describe_unusable_standbys(cluster: &Cluster, state: &ReplicatedState, obstacles: &[(NodeId, Obstacle)]) -> String {
    let active = state.assignment.as_ref().map(|record| record.node);
    let standbys =
        state.members.values().filter(|member| Some(member.id) != active && member.capabilities().holds_data);
    let marked = standbys.filter(|member| member.nofailover);

    let mut reasons = list_obstacles(cluster, state, obstacles);
    reasons.extend(marked.map(|member| format!("{} is marked nofailover", member.name)));
    if reasons.is_empty() {
        return "No standby can take over: no other node holds the data. Nothing was done. Run `hasup join` on another \
                machine to add one"
            .to_owned();
    }
    format!(
        "No standby can take over now: {}. Nothing was done. Wait until `hasup status` shows a standby that {} without \
         problems",
        reasons.join(", "),
        cluster.wording("streams", "is reachable")
    )
}

fn list_obstacles(cluster: &Cluster, state: &ReplicatedState, obstacles: &[(NodeId, Obstacle)]) -> Vec<String> {
    let held_back = held_back_node(state);
    let describe = |(node, obstacle): &(NodeId, Obstacle)| match held_back == Some(*node) {
        true => format!("{} is held back on the former version of PostgreSQL", member_name(*node, state)),
        false => format!("{} {}", member_name(*node, state), phrase(cluster, *obstacle)),
    };
    obstacles.iter().map(describe).collect()
}

/// Returns the phrase of `obstacle`. In a cluster without a database, nothing streams.
fn phrase(cluster: &Cluster, obstacle: Obstacle) -> &'static str {
    if obstacle == Obstacle::NotStreaming {
        cluster.wording(obstacle.phrase(), "has no contact with the active node")
    } else {
        obstacle.phrase()
    }
}
