//! The bounded history behind the plots: which node accepted writes, and each standby's lag, as this node observed it.

use std::collections::{BTreeMap, VecDeque};

use hasup_api::status::Status;
use hasup_api::writes_blocked::{WritesBlocked, WritesBlockedReason};
use hasup_ha::state::NodeState;
use serde::{Deserialize, Serialize};

use super::overview::lag_of;

pub(super) const MINUTE_MS: u64 = 60_000;
pub(super) const RETENTION_MS: u64 = 24 * 60 * MINUTE_MS;
/// Maximum number of periods. A cluster that changes more often in a day has a shorter history.
const PERIODS_MAX: usize = 400;
/// The longest time between two observations that still counts as observed. The status is published several times a
/// second.
const OBSERVATION_GAP_MAX_MS: u64 = 3000;

/// Whether the cluster accepts writes, according to one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Availability {
    /// The named node accepts writes.
    Active(String),
    /// No node accepts writes.
    Gap,
    /// The observing node has no quorum, and so does not know.
    NoQuorum,
    /// The observing node accepts writes without a quorum.
    MinorityWrites,
    /// This site follows the other one.
    Following,
}

impl Availability {
    pub(super) fn of(status: &Status) -> Self {
        if status.state == NodeState::ActiveMinority {
            return Self::MinorityWrites;
        }
        if !status.cluster.majority || status.not_a_member.is_some() {
            return Self::NoQuorum;
        }
        let is_expected = |it: &WritesBlocked| it.reason != WritesBlockedReason::NoWritingSite;
        if status.following_site().is_some() && status.writes_blocked.as_ref().is_none_or(is_expected) {
            return Self::Following;
        }
        let active = status.active.as_deref().and_then(|name| status.node(name));
        let serving = active
            .filter(|node| node.state == Some(NodeState::Active) && (node.name != status.me || status.active_ready));
        match serving {
            Some(node) if !status.cluster.writes_wait && status.writes_blocked.is_none() => {
                Self::Active(node.name.clone())
            }
            _ => Self::Gap,
        }
    }
}

/// A time of unchanged availability, in Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Period {
    pub(super) from_ms: u64,
    pub(super) to_ms: u64,
    pub(super) availability: Availability,
}

/// One node's observations of the last 24 hours. Times that it did not observe are absent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ObservedTimeline {
    /// The periods, oldest first. They do not overlap.
    pub(super) periods: VecDeque<Period>,
    /// For each standby, its highest lag in bytes by minute since the Unix epoch.
    pub(super) lag: BTreeMap<String, BTreeMap<u64, u64>>,
}

impl ObservedTimeline {
    /// Adds the observation `status` at the Unix time `now_ms`. Returns whether a new period began.
    pub(super) fn record(&mut self, status: &Status, now_ms: u64) -> bool {
        self.retain_day_before(now_ms);
        for node in &status.nodes {
            if let Some(bytes) = lag_of(status, node) {
                let highest = self.lag.entry(node.name.clone()).or_default().entry(now_ms / MINUTE_MS).or_default();
                *highest = bytes.max(*highest);
            }
        }
        let availability = Availability::of(status);
        let mut from_ms = now_ms;
        if let Some(last) = self.periods.back_mut().filter(|last| now_ms - last.to_ms <= OBSERVATION_GAP_MAX_MS) {
            last.to_ms = now_ms;
            if last.availability == availability {
                return false;
            }
            // The loss of another node is noticed late. Its writes ended with its last heartbeat.
            if let Availability::Active(before) = &last.availability
                && *before != status.me
                && let Some(silent_ms) = status.node(before).and_then(|node| node.heard_ms_ago)
            {
                last.to_ms = now_ms.saturating_sub(silent_ms).max(last.from_ms);
                from_ms = last.to_ms;
            }
            if from_ms < now_ms && matches!(availability, Availability::Active(_)) {
                self.periods.push_back(Period { from_ms, to_ms: now_ms, availability: Availability::Gap });
                from_ms = now_ms;
            }
        }
        self.periods.push_back(Period { from_ms, to_ms: now_ms, availability });
        self.periods.drain(..self.periods.len().saturating_sub(PERIODS_MAX));
        true
    }

    /// Drops what is too old, and what lies in the future because the clock was set back.
    fn retain_day_before(&mut self, now_ms: u64) {
        let oldest_ms = now_ms.saturating_sub(RETENTION_MS);
        self.periods.retain(|period| period.to_ms >= oldest_ms && period.from_ms <= now_ms);
        if let Some(last) = self.periods.back_mut() {
            last.to_ms = last.to_ms.min(now_ms);
        }
        self.lag.retain(|_, minutes| {
            while minutes.first_key_value().is_some_and(|(minute, _)| *minute < oldest_ms / MINUTE_MS) {
                minutes.pop_first();
            }
            while minutes.last_key_value().is_some_and(|(minute, _)| *minute > now_ms / MINUTE_MS) {
                minutes.pop_last();
            }
            !minutes.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the status that `n2` reports about a healthy cluster of `n1`, `n2` and `n3`.
    fn cluster_status(active: &str) -> Status {
        let node = |id: u64| {
            let name = format!("n{id}");
            let node = json!({
                "id": id, "name": name, "address": "", "api_address": "", "postgres_address": "", "kind": "data",
                "state": if name == active { "active" } else { "standby" }, "is_reachable": true, "raft": "follower",
                "priority": 100, "nofailover": false, "lag_bytes": 0, "version": "0.14.0", "checks": {},
            });
            serde_json::from_value(node).unwrap()
        };
        let mut status = Status::starting("n2");
        (status.nodes, status.active) = ([1, 2, 3].map(node).into(), Some(active.to_owned()));
        (status.cluster.majority, status.active_ready) = (true, active == "n2");
        status
    }

    fn periods(timeline: &ObservedTimeline) -> Vec<(u64, u64, Availability)> {
        timeline.periods.iter().map(|period| (period.from_ms, period.to_ms, period.availability.clone())).collect()
    }

    #[test]
    fn gap_begins_with_the_last_heartbeat_and_unobserved_time_stays_empty() {
        let mut timeline = ObservedTimeline::default();
        let healthy = cluster_status("n1");
        let mut taken_over = cluster_status("n3");
        (taken_over.nodes[0].state, taken_over.nodes[0].heard_ms_ago) = (None, Some(1200));
        for (status, now_ms) in [(&healthy, 1000), (&healthy, 3000), (&taken_over, 3500), (&taken_over, 60_000)] {
            timeline.record(status, now_ms);
        }
        let active = |name: &str| Availability::Active(name.to_owned());
        assert_eq!(
            periods(&timeline),
            [
                (1000, 2300, active("n1")),
                (2300, 3500, Availability::Gap),
                (3500, 3500, active("n3")),
                (60_000, 60_000, active("n3"))
            ]
        );
    }

    #[test]
    fn history_stays_bounded_and_ordered_under_random_changes_and_clock_steps() {
        let (mut timeline, mut now_ms) = (ObservedTimeline::default(), 10 * RETENTION_MS);
        for step in 0..6000_u32 {
            let random = *blake3::hash(&step.to_le_bytes()).as_bytes();
            let mut status = cluster_status(["n1", "n2", "n3"][usize::from(random[0] % 3)]);
            status.cluster.majority = random[1] > 30;
            status.nodes[0].heard_ms_ago = Some(u64::from(random[2]) * 20);
            now_ms = match random[3] {
                0 => now_ms - 20 * MINUTE_MS,
                1..128 => now_ms + 1000,
                _ => now_ms + MINUTE_MS,
            };
            timeline.record(&status, now_ms);
            let bounds = timeline.periods.iter().flat_map(|period| [period.from_ms, period.to_ms]);
            assert!(bounds.chain([now_ms]).is_sorted() && timeline.periods.len() <= PERIODS_MAX, "step {step}");
            assert!(timeline.lag.values().all(|minutes| minutes.len() <= 1441), "step {step}");
        }
        assert_eq!(timeline.periods.len(), PERIODS_MAX);
    }
}
