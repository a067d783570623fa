//! The cluster status as the chaos harness reads it, to decide when to inject faults and when to check results.
//!
//! The harness parses `status --json` leniently into its own types. Sharing the node's types would make it repeat the
//! node's mistakes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The maximum lag at which a standby still counts as caught up: one WAL segment.
const MAX_CAUGHT_UP_LAG: u64 = 16 << 20;

/// The cluster status as one node reports it, parsed by the chaos harness.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ObservedStatus {
    pub cluster: ClusterView,
    /// The name of the active node.
    pub active: Option<String>,
    /// The name of the Raft leader.
    pub raft_leader: Option<String>,
    /// The reported state of each cluster member.
    pub nodes: Vec<NodeView>,
    /// The name of the reporting node.
    pub me: String,
    /// The conditions that the reporting node is waiting for, one sentence each.
    pub waiting_on: Vec<String>,
    /// The age of this status if it is stale because the node's control loop hangs, otherwise `None`.
    pub stale_ms: Option<u64>,
    /// The timing of the reporting node's takeover of the active role.
    pub takeover: Option<TakeoverView>,
    /// The services declared on the reporting node's machine.
    pub services: Vec<ServiceView>,
    /// The virtual addresses declared on the reporting node's machine.
    pub addresses: Vec<AddressView>,
    /// Whether all active-only services have started, if the reporting node is active and reports this.
    pub services_ready: Option<bool>,
    /// The state of the reporting node's PostgreSQL.
    pub postgres: PostgresView,
}

/// The state of a node's own PostgreSQL, as it reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PostgresView {
    /// Whether PostgreSQL is receiving WAL. `None` if the node's version does not report this.
    pub is_streaming: Option<bool>,
}

/// The reported state of a declared virtual address on one machine.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct AddressView {
    pub name: String,
    pub state: String,
    /// Why the address could not be assigned.
    pub failure: Option<String>,
}

/// The reported state of a declared service on one machine.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ServiceView {
    pub name: String,
    /// The nodes on which the service runs: `active`, `standby` or `everywhere`.
    pub runs: String,
    pub state: String,
    /// The reason for the service's last failure.
    pub failure: Option<String>,
}

/// The end time of each phase of a node's takeover of the active role, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct TakeoverView {
    /// When the loss of the previous active node was detected.
    pub detected_at_ms: Option<u64>,
    /// When the previous generation was revoked.
    pub barred_at_ms: Option<u64>,
    /// When the active role was assigned to this node.
    pub assigned_at_ms: Option<u64>,
    /// When PostgreSQL was promoted.
    pub promoted_at_ms: Option<u64>,
    /// When the first standby streamed from this node.
    pub streaming_at_ms: Option<u64>,
    /// When the assignment was established, that is, enough standbys held the WAL.
    pub opened_at_ms: Option<u64>,
}

/// The cluster-wide part of a node's status.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ClusterView {
    /// Whether the cluster runs without PostgreSQL.
    pub no_database: bool,
    /// Whether the reporting node can reach a majority.
    pub majority: bool,
    /// The duration of the active node's lease.
    pub lease_ms: Option<u64>,
    /// The maximum write gap if the active node is lost now. `None` if no other node could take over.
    pub failover_limit_ms: Option<u64>,
    /// The cluster id, generated randomly when the cluster is created.
    pub id: String,
    /// The cluster's human-readable name.
    pub name: String,
    /// The `durability` option, which determines what a commit waits for.
    pub durability: String,
    /// One sentence that describes the consequences of losing a node now.
    pub failure_cost: String,
    /// Number of further node losses that would not stop writes. `None` if the node's version does not report this.
    pub losses_survived: Option<u64>,
    /// Warnings for the operator, one sentence each.
    pub warnings: Vec<String>,
    /// Informational notes, one sentence each.
    pub notes: Vec<String>,
}

/// The reported state of one cluster member.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct NodeView {
    /// The member's id, which `synchronous_standby_names` uses.
    pub id: u64,
    pub name: String,
    /// The node's state, as shown by `nodes list`.
    pub state: String,
    /// `data`, `replica`, `delayed_replica`, or `witness` for a node that only votes.
    pub kind: String,
    /// The peer address, as `host:port`.
    pub address: String,
    /// The API address, as `host:port`.
    pub api_address: String,
    /// The address of the node's PostgreSQL, as `host:port`.
    pub postgres_address: String,
    /// The node's Raft role.
    pub raft: String,
    /// The end of the node's WAL.
    pub lsn: Option<String>,
    /// The replication lag.
    pub lag_bytes: Option<u64>,
    /// Whether the node is marked as ineligible for the active role.
    pub nofailover: Option<bool>,
    /// Whether the reporting node has recently received a heartbeat from this member. `None` if it does not report
    /// this.
    pub is_reachable: Option<bool>,
    /// The node from which a replica streams, if it does.
    pub streams_from: Option<String>,
}

impl NodeView {
    /// Returns whether the member only serves reads.
    #[must_use]
    pub fn is_replica(&self) -> bool {
        matches!(self.kind.as_str(), "replica" | "delayed_replica")
    }

    /// Returns whether the member may confirm commits and take over.
    #[must_use]
    pub fn is_data_node(&self) -> bool {
        self.kind != "witness" && !self.is_replica()
    }
}

impl ObservedStatus {
    /// Parses the output of `status --json`.
    ///
    /// # Errors
    /// Fails if the input is not JSON of that form.
    pub fn parse(json: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(json)
    }

    /// Returns the number of members that may vote.
    fn non_replica_count(&self) -> usize {
        self.nodes.iter().filter(|node| !node.is_replica()).count()
    }

    /// Returns why this is not a healthy cluster of `size` members, or `None` if it is.
    #[must_use]
    pub fn health_problem(&self, size: usize) -> Option<String> {
        if !self.cluster.majority {
            return Some("no majority".to_owned());
        }
        if self.nodes.len() != size {
            return Some(format!("{} of {size} members", self.nodes.len()));
        }
        let Some(active) = &self.active else { return Some("no active node".to_owned()) };
        if self.raft_leader.is_none() {
            return Some("no Raft leader".to_owned());
        }
        // With an even number of members that may vote, one stays a learner.
        let mut learners = usize::from(self.non_replica_count().is_multiple_of(2));
        self.nodes.iter().find_map(|node| {
            let expected = match node.kind.as_str() {
                _ if node.is_replica() => "standby",
                _ if node.name == *active => "active",
                "witness" => "witness",
                _ => "standby",
            };
            let name = &node.name;
            if node.is_reachable == Some(false) {
                Some(format!("{name} is not heard"))
            } else if node.state != expected {
                Some(format!("{name} is {}, not {expected}", node.state))
            } else if node.is_replica() && node.raft != "learner" {
                Some(format!("{name} is a replica, and no Raft learner"))
            } else if node.is_replica() {
                node.streams_from.is_none().then(|| format!("{name} does not stream"))
            } else if node.raft == "learner" && learners > 0 {
                learners -= 1;
                None
            } else if matches!(node.raft.as_str(), "learner" | "unknown") {
                Some(format!("{name} has no vote"))
            } else if expected == "standby"
                && !self.cluster.no_database
                && node.lag_bytes.is_none_or(|lag| lag > MAX_CAUGHT_UP_LAG)
            {
                Some(format!("{name} has not caught up"))
            } else {
                None
            }
        })
    }
}

impl ObservedStatus {
    /// Returns why this cluster of `size` nodes has not reached its steady state: healthy, and with a standby as Raft
    /// leader if a standby votes.
    #[must_use]
    pub fn unsettled_reason(&self, size: usize) -> Option<String> {
        self.health_problem(size).or_else(|| {
            // A returning node reports itself as a standby before it has compared its history, and may still be
            // rewound.
            let is_standby = self.nodes.iter().any(|node| node.name == self.me && node.state == "standby");
            if is_standby && !self.cluster.no_database && self.postgres.is_streaming == Some(false) {
                return Some(format!("{} does not stream", self.me));
            }
            let leads_itself = self.non_replica_count() > 2 && self.active == self.raft_leader;
            leads_itself.then(|| "the active node leads Raft too, although a standby could".to_owned())
        })
    }

    /// Describes a service or address whose state does not match the reporting node's role, or returns `None` if all
    /// match.
    #[must_use]
    pub fn service_state_mismatch(&self) -> Option<String> {
        let refused = self.addresses.iter().find(|address| address.state == "refused");
        if let Some(AddressView { name, failure, .. }) = refused {
            return Some(format!("address {name} cannot lead to {} ({})", self.me, failure.as_deref().unwrap_or("?")));
        }
        let role = if self.active.as_ref() == Some(&self.me) {
            "active"
        } else if self.nodes.iter().any(|node| node.name == self.me && node.is_replica()) {
            "replica"
        } else {
            "standby"
        };
        let is_right = |it: &&ServiceView| {
            let is_wanted = it.runs == "everywhere" || it.runs == role;
            it.state == if is_wanted { "running" } else { "stopped" }
        };
        if let Some(wrong) = self.services.iter().find(|service| !is_right(service)) {
            let why = wrong.failure.as_ref().map_or_else(String::new, |why| format!(" ({why})"));
            return Some(format!("service {} on {} is {}{why}", wrong.name, self.me, wrong.state));
        }
        let is_ready = role != "active" || self.services_ready != Some(false);
        (!is_ready).then(|| format!("not all services of the active role have started on {}", self.me))
    }

    /// Returns all peer, API and PostgreSQL ports of the cluster.
    #[must_use]
    pub fn ports(&self) -> BTreeSet<u16> {
        let addresses = self.nodes.iter().flat_map(|node| [&node.address, &node.api_address, &node.postgres_address]);
        addresses.filter_map(|address| address.rsplit_once(':')?.1.parse().ok()).collect()
    }
}

/// An event from the cluster's history, as the chaos harness parses it.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct EventView {
    /// The event's number in the history.
    pub id: u64,
    /// The wall-clock time in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The node that recorded the event.
    pub node: String,
    /// The generation that the event belongs to.
    pub generation: u64,
    /// The event type.
    pub kind: String,
    pub why: EventReasonView,
}

/// The explanation of a history event: the known facts, the rule applied, and the action taken.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct EventReasonView {
    /// The facts that the decision was based on.
    pub facts: Vec<String>,
    /// The rule that applied, or who requested the action.
    pub rule: String,
    /// The action that was taken.
    pub step: String,
}

/// Returns the offset in milliseconds from `since_ms` to each failover milestone: the first event of each kind and the
/// end of each takeover phase. The offsets are cumulative, not durations of phases. Milestones after `until_ms` are
/// omitted.
#[must_use]
pub fn phase_times(
    history: &[EventView],
    takeover: Option<TakeoverView>,
    since_ms: u64,
    until_ms: u64,
) -> BTreeMap<String, u64> {
    let takeover = takeover.unwrap_or_default();
    let ends = [
        ("detected", takeover.detected_at_ms),
        ("barred", takeover.barred_at_ms),
        ("assigned", takeover.assigned_at_ms),
        ("promoted", takeover.promoted_at_ms),
        ("streaming", takeover.streaming_at_ms),
        ("opened", takeover.opened_at_ms),
    ];
    let ends = ends.into_iter().filter_map(|(part, at)| Some((part.to_owned(), at?.checked_sub(since_ms)?)));
    let mut parts: BTreeMap<String, u64> = ends.filter(|(_, after)| since_ms + after <= until_ms).collect();
    for event in history.iter().filter(|event| (since_ms..=until_ms).contains(&event.at_ms)) {
        let after = event.at_ms - since_ms;
        parts.entry(event.kind.clone()).and_modify(|first: &mut u64| *first = (*first).min(after)).or_insert(after);
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy_status() -> ObservedStatus {
        let json = r#"{"cluster":{"majority":true,"lease_ms":2000,"failover_limit_ms":4400,"new":1},"active":"n1","raft_leader":"n2","nodes":[
            {"name":"n1","state":"active","raft":"follower","lsn":"0/3","lag_bytes":0,"checks":{}},
            {"name":"n2","state":"standby","raft":"leader","lag_bytes":10,"is_reachable":true},
            {"name":"n3","state":"standby","raft":"follower","lag_bytes":0}]}"#;
        ObservedStatus::parse(json.as_bytes()).unwrap()
    }

    #[test]
    fn healthy_cluster_has_no_problem() {
        assert_eq!(healthy_status().health_problem(3), None);
        assert_eq!(
            (healthy_status().cluster.lease_ms, healthy_status().cluster.failover_limit_ms),
            (Some(2000), Some(4400))
        );
    }

    #[test]
    fn a_settled_cluster_is_led_by_a_standby() {
        let mut view = healthy_status();
        assert_eq!(view.unsettled_reason(3), None);
        let back = ObservedStatus {
            me: "n3".into(),
            postgres: PostgresView { is_streaming: Some(false) },
            ..healthy_status()
        };
        assert_eq!(back.unsettled_reason(3).as_deref(), Some("n3 does not stream"));
        view.raft_leader = Some("n1".into());
        assert!(view.unsettled_reason(3).is_some_and(|what| what.contains("leads Raft")));
        view.nodes.truncate(2);
        view.nodes[1].raft = "learner".into();
        assert_eq!(view.unsettled_reason(2), None, "of two, the spare has no vote");
    }

    #[test]
    fn each_health_problem_is_described() {
        let broken = |change: fn(&mut ObservedStatus)| {
            let mut view = healthy_status();
            change(&mut view);
            view.health_problem(3).unwrap()
        };
        assert_eq!(broken(|view| view.nodes[2].state = "joining".into()), "n3 is joining, not standby");
        assert_eq!(broken(|view| view.nodes[1].lag_bytes = None), "n2 has not caught up");
        assert_eq!(broken(|view| view.nodes[1].raft = "learner".into()), "n2 has no vote");
        let silent = |view: &mut ObservedStatus| {
            (view.nodes[1].is_reachable, view.nodes[1].state) = (Some(false), "unknown".into());
        };
        assert_eq!(broken(silent), "n2 is not heard");
        assert_eq!(broken(|view| view.active = None), "no active node");
        assert_eq!(broken(|view| view.raft_leader = None), "no Raft leader");
        assert_eq!(broken(|view| view.cluster.majority = false), "no majority");
        assert_eq!(broken(|view| drop(view.nodes.pop())), "2 of 3 members");
    }

    #[test]
    fn replica_must_stream_and_counts_as_no_voter() {
        let reason = |change: fn(&mut Vec<NodeView>)| {
            let replica = r#"{"name":"n4","kind":"replica","state":"standby","raft":"learner","streams_from":"n2"}"#;
            let mut view = healthy_status();
            view.nodes.push(serde_json::from_str(replica).unwrap());
            change(&mut view.nodes);
            view.unsettled_reason(4).unwrap_or_default()
        };
        assert_eq!(reason(|_| {}), "");
        assert_eq!(reason(|nodes| nodes[2].raft = "learner".into()), "n3 has no vote");
        assert_eq!(reason(|nodes| nodes[3].raft = "follower".into()), "n4 is a replica, and no Raft learner");
        assert_eq!(reason(|nodes| nodes[3].state = "active".into()), "n4 is active, not standby");
        assert_eq!(reason(|nodes| nodes[3].streams_from = None), "n4 does not stream");
    }

    #[test]
    fn service_in_wrong_state_for_role_is_reported() {
        let told = |me: &str, state: &str| {
            let service = |name: &str, runs: &str, state: &str| ServiceView {
                name: name.into(),
                runs: runs.into(),
                state: state.into(),
                failure: (state == "failed").then(|| "it ended".into()),
            };
            let services = vec![service("rest", "everywhere", "running"), service("queue", "active", state)];
            ObservedStatus { active: Some("n1".into()), me: me.into(), services, ..ObservedStatus::default() }
                .service_state_mismatch()
        };
        assert_eq!((told("n1", "running"), told("n2", "stopped")), (None, None));
        assert_eq!(told("n1", "failed").as_deref(), Some("service queue on n1 is failed (it ended)"));
        assert_eq!(told("n2", "running").as_deref(), Some("service queue on n2 is running"));
        let refused =
            AddressView { name: "front".into(), state: "refused".into(), failure: Some("it is taken".into()) };
        let view = ObservedStatus { me: "n1".into(), addresses: vec![refused], ..ObservedStatus::default() };
        assert_eq!(view.service_state_mismatch().as_deref(), Some("address front cannot lead to n1 (it is taken)"));
    }

    #[test]
    fn phase_times_are_the_first_events_after_the_fault() {
        let event = |at_ms, kind: &str| EventView { at_ms, kind: kind.to_owned(), ..EventView::default() };
        let history = [
            event(90, "assigned"),
            event(120, "barred"),
            event(125, "barred"),
            event(130, "assigned"),
            event(900, "x"),
        ];
        assert_eq!(
            phase_times(&history, None, 100, 500),
            BTreeMap::from([("barred".to_owned(), 20), ("assigned".to_owned(), 30)])
        );
        let takeover = TakeoverView {
            detected_at_ms: Some(99),
            assigned_at_ms: Some(131),
            promoted_at_ms: Some(200),
            opened_at_ms: Some(501),
            ..TakeoverView::default()
        };
        let told = [("barred", 20), ("assigned", 30), ("promoted", 100)].map(|(part, after)| (part.to_owned(), after));
        assert_eq!(
            phase_times(&history, Some(takeover), 100, 500),
            BTreeMap::from(told),
            "only phases within the interval count"
        );
    }
}
