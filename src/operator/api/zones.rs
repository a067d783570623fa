//! The zones of a cluster, as the status shows them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::status::NodeStatus;

/// A zone, and what the loss of all its machines at once would cost now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ZoneStatus {
    pub name: String,
    /// The names of the members in the zone.
    pub nodes: Vec<String>,
    /// `None` if the reporting node cannot tell, as without a quorum or during a failover.
    pub if_lost: Option<ZoneLossStatus>,
}

/// The consequences of the loss of a zone. If there is none, writes continue or resume by themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ZoneLossStatus {
    /// Whether some acknowledged commits may exist only in the zone.
    pub loses_commits: bool,
    /// Whether the other voters are no majority.
    pub loses_quorum: bool,
    /// Whether writes stop until the zone returns or an operator acts. A lost quorum implies this.
    pub blocks_writes: bool,
}

impl ZoneStatus {
    /// Returns the consequences of the zone's loss in a few words.
    pub fn describe_loss(&self) -> String {
        let Some(loss) = self.if_lost else { return "unknown".to_owned() };
        let effects = [
            (loss.loses_commits, "lost commits"),
            (loss.loses_quorum, "lost quorum"),
            (loss.blocks_writes && !loss.loses_quorum, "blocked writes"),
        ];
        let words: Vec<&str> = effects.into_iter().filter_map(|(applies, words)| applies.then_some(words)).collect();
        if words.is_empty() { "nothing".to_owned() } else { words.join(", ") }
    }
}

/// Returns the sentence that explains how the predictions treat those of `nodes` that have no zone, if there are any.
pub fn describe_nodes_without_zone(nodes: &[NodeStatus]) -> Option<String> {
    let counts = |node: &&NodeStatus| node.zone.is_none() && node.capabilities().votes;
    let names: Vec<&str> = nodes.iter().filter(counts).map(|node| node.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "Nodes without a zone count as lost with every zone: {}. `hasup nodes set NODE zone=NAME` sets one.",
            names.join(", ")
        )
    })
}
