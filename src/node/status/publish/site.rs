//! The parts of the status that concern a pair of sites: its problems, and what differs at a site that has a receiver.
//!
//! The conditions in which no site writes are diagnosed with the [blocked writes](crate::status::writes_blocked).

use std::collections::BTreeSet;
use std::time::Duration;

use hasup_api::problem::{Problem, ProblemCode};
use hasup_api::site::{SiteRole, SiteStatus, format_lag, reword_for_receiver};
use hasup_api::status::{CONSENSUS_CHECK, ClusterStatus, NodeStatus, Status};
use hasup_base::types::{BootTime, NodeId};
use hasup_ha::quorum::voter_failure_tolerance;
use hasup_ha::record::Assignment;
use hasup_ha::site::SitePhase;

/// The silence after which the other site is reported. A restart of its only node takes less.
const SILENCE_LIMIT: Duration = Duration::from_secs(15);
/// The lag above which the following site is reported.
const LAG_LIMIT: Duration = Duration::from_secs(60);
/// The time for which an obstacle to a takeover must last. A failover at either site, or a site switchover, takes less.
const OBSTACLE_DELAY: Duration = Duration::from_secs(30);

/// Derives the problems of the pair from its state in each round.
#[derive(Debug, Default)]
pub(super) struct SiteMonitor {
    /// The site term in which the following site has had an obstacle without interruption, and since when.
    obstacle_since: Option<(u64, BootTime)>,
}

impl SiteMonitor {
    /// Returns the current problems of the pair. `site` is `None` if the cluster is not paired.
    pub(super) fn observe(&mut self, now: BootTime, site: Option<&SiteStatus>) -> Vec<Problem> {
        let earlier = self.obstacle_since.take();
        let Some(site) = site else { return Vec::new() };
        let mut problems: Vec<Problem> = unfenced_warning(site).into_iter().chain(silence_warning(site)).collect();

        // In the other roles, no site follows a writer.
        if !matches!(site.role, SiteRole::Writing | SiteRole::Following) {
            return problems;
        }
        problems.extend(lag_warning(site));

        if site.takeover_obstacle.is_some() {
            let since = earlier.filter(|(term, _)| *term == site.term).map_or(now, |(_, since)| since);
            self.obstacle_since = Some((site.term, since));
            if now.since(since) >= OBSTACLE_DELAY {
                problems.push(Problem::new(ProblemCode::SiteNotReady, site.describe_takeover()));
            }
        }
        problems
    }
}

fn unfenced_warning(site: &SiteStatus) -> Option<Problem> {
    let other = &site.other.name;
    let message = || {
        format!(
            "this site was promoted by force, and {other} is not known to have stopped, so both may accept writes. Stop \
             {other}, or let the sites reach each other. If it is lost for good, run `hasup site unpair`"
        )
    };
    site.is_forced.then(|| Problem::new(ProblemCode::SiteUnfenced, message()))
}

fn silence_warning(site: &SiteStatus) -> Option<Problem> {
    let other = &site.other;
    if other.role.is_some() || Duration::from_millis(other.silent_ms) < SILENCE_LIMIT {
        return None;
    }

    let error = other.error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
    let consequence = match site.role {
        SiteRole::Following => {
            "It may still accept writes. Only if it is lost, run `hasup site promote --accept-loss` here. If it has \
             ended the pairing, see `hasup manual sites`"
        }
        SiteRole::Writing | SiteRole::TakingOver => "New commits may exist only at this site until it is back",
        SiteRole::HandingOver | SiteRole::Asking | SiteRole::Conflict => "Check that site and the network to it",
    };
    let message = format!("the site {} {}{error}. {consequence}", other.name, other.describe_role());
    Some(Problem::new(ProblemCode::SiteUnreachable, message))
}

fn lag_warning(site: &SiteStatus) -> Option<Problem> {
    let lag_ms = site.lag_ms.filter(|lag_ms| Duration::from_millis(*lag_ms) > LAG_LIMIT)?;
    let message = format!(
        "{} is {} behind the writing site, and a forced promotion would lose the commits of that time",
        site.follower(),
        format_lag(lag_ms)
    );
    Some(Problem::new(ProblemCode::SiteLagging, message))
}

/// Makes the messages of `status` name the receiver instead of the active node.
pub(super) fn reword_status(status: &mut Status) {
    let Status { cluster, nodes, problems, writes_blocked, waiting_on, .. } = status;
    let of_nodes = nodes.iter_mut().flat_map(|node| {
        let obstacles = node.obstacles.iter_mut().flatten().map(|obstacle| &mut obstacle.phrase);
        let troubles = node.troubles.iter_mut().map(|trouble| &mut trouble.text);
        obstacles.chain(troubles).chain(node.checks.values_mut().map(|check| &mut check.detail))
    });
    let diagnosis = writes_blocked.iter_mut().flat_map(|blocked| [&mut blocked.summary, &mut blocked.next]);
    let problems = problems.iter_mut().map(|problem| &mut problem.message);

    let texts = of_nodes.chain(diagnosis).chain(problems).chain(&mut cluster.warnings).chain(waiting_on);
    for text in texts.filter(|text| text.contains("active")) {
        *text = reword_for_receiver(text);
    }
}

/// The facts from which the cost of a failure follows at a site that has a receiver.
pub(super) struct ReceiverFacts<'a> {
    pub(super) record: &'a Assignment,
    /// The members that may vote.
    pub(super) nodes: &'a [NodeStatus],
    /// The standbys that stream from the receiver, or `None` without a current report of them.
    pub(super) streaming: Option<&'a BTreeSet<NodeId>>,
    /// The nodes whose Raft has stopped.
    pub(super) without_raft: &'a BTreeSet<NodeId>,
    /// The number of standbys that report no obstacle to becoming the receiver.
    pub(super) ready_successors: usize,
}

impl ReceiverFacts<'_> {
    /// Returns how many arbitrary nodes can fail with another receiver taking over.
    fn tolerated_failures(&self) -> usize {
        let lacks_leader = |node: &NodeStatus| node.checks.get(CONSENSUS_CHECK).is_some_and(|check| !check.is_passing);
        let Some(streaming) = self.streaming.filter(|_| self.record.opened && !self.nodes.iter().any(lacks_leader))
        else {
            return 0;
        };

        let votes = |id: NodeId| {
            !self.without_raft.contains(&id) && self.nodes.iter().any(|node| node.id == id && node.is_reachable)
        };
        let may_succeed = |node: &&NodeStatus| {
            node.capabilities().may_become_active && node.is_reachable && streaming.contains(&node.id)
        };
        let successors = self.nodes.iter().filter(may_succeed).count().min(self.ready_successors);
        voter_failure_tolerance(self.record, votes).min(successors)
    }
}

/// Replaces the predictions of `cluster`, which are about writes, by ones about following the other site.
pub(super) fn set_failure_cost(cluster: &mut ClusterStatus, facts: &ReceiverFacts<'_>) {
    let is_following = facts.record.site_phase() == Some(SitePhase::Following);
    let acts = is_following && cluster.majority && cluster.paused.is_none();
    cluster.losses_survived = if acts { facts.tolerated_failures() } else { 0 };
    cluster.failover_limit_ms = None;

    let data_nodes = facts.nodes.iter().filter(|node| node.capabilities().holds_data).count();
    let cost = match cluster.losses_survived {
        _ if !cluster.majority => {
            "This node cannot reach a majority of the voters, so it does not know the state of its site. Ask another node."
        }
        _ if !is_following => "This site accepts no writes at present.",
        _ if cluster.paused.is_some() => {
            "The cluster is paused: if the receiver is lost, this site stops following until it is back or the pause ends."
        }
        _ if data_nodes <= 1 => "This site has one data node. Without it, the site neither follows nor can take over.",
        0 => "Losing one node now may keep this site from following and from taking over.",
        1 => "This site keeps following if any one of its nodes is lost.",
        many => &format!("This site keeps following if any {many} of its nodes are lost."),
    };
    cost.clone_into(&mut cluster.failure_cost);
}

#[cfg(test)]
mod tests {
    use hasup_api::site::{OtherSiteStatus, example_site};
    use hasup_api::verdict::{MonitoringLevel, evaluate_status, list_problems};
    use hasup_base::types::{DataIncarnation, Generation, Lsn, Timeline, WalPosition};
    use hasup_ha::record::{AssignmentReason, SyncStandbySet};
    use hasup_ha::site::Site;

    use super::*;
    use crate::status::publish::tests::standby_status;

    fn codes_at(monitor: &mut SiteMonitor, second: u64, site: &SiteStatus) -> Vec<ProblemCode> {
        monitor.observe(BootTime::from_millis(second * 1000), Some(site)).iter().map(|problem| problem.code).collect()
    }

    fn silent(role: SiteRole, silent_ms: u64) -> SiteStatus {
        let site = example_site(role);
        let other = OtherSiteStatus { role: None, silent_ms, ..site.other.clone() };
        SiteStatus { other, lag_ms: Some(silent_ms), takeover_obstacle: Some("it does not respond".to_owned()), ..site }
    }

    fn following_status() -> Status {
        let mut status = Status { site: Some(example_site(SiteRole::Following)), ..Status::starting("n1") };
        status.nodes = (1..=3).map(standby_status).collect();
        status.cluster.majority = true;
        status
    }

    #[test]
    fn only_an_obstacle_that_lasts_within_one_term_is_reported() {
        let mut monitor = SiteMonitor::default();
        let healthy = example_site(SiteRole::Writing);
        let hindered = SiteStatus { takeover_obstacle: Some("it has no receiver".to_owned()), ..healthy.clone() };

        assert_eq!(codes_at(&mut monitor, 0, &hindered), []);
        assert_eq!(codes_at(&mut monitor, 20, &healthy), []);
        assert_eq!(codes_at(&mut monitor, 21, &hindered), []);
        assert_eq!(codes_at(&mut monitor, 50, &hindered), []);
        assert_eq!(codes_at(&mut monitor, 51, &hindered), [ProblemCode::SiteNotReady]);
        assert_eq!(codes_at(&mut monitor, 52, &SiteStatus { term: 2, ..hindered }), []);
    }

    #[test]
    fn silent_site_is_one_warning_that_explains_its_lag() {
        let mut monitor = SiteMonitor::default();
        assert_eq!(codes_at(&mut monitor, 0, &silent(SiteRole::Following, 14_000)), []);

        let mut status = Status { site: Some(silent(SiteRole::Following, 90_000)), ..following_status() };
        let reported = monitor.observe(BootTime::from_millis(76_000), status.site.as_ref());
        status.problems = list_problems(&status, reported);

        assert_eq!(status.problems.len(), 3);
        let (level, messages) = evaluate_status(&status);
        assert_eq!((level, messages.len()), (MonitoringLevel::Warning, 1));
        assert!(messages[0].starts_with("the site west has not responded for 90 s."), "{messages:?}");
    }

    #[test]
    fn forced_promotion_is_reported_at_once() {
        let site = SiteStatus { is_forced: true, ..silent(SiteRole::Writing, 0) };
        assert_eq!(codes_at(&mut SiteMonitor::default(), 0, &site), [ProblemCode::SiteUnfenced]);
    }

    #[test]
    fn following_site_is_healthy_until_its_receiver_is_lost() {
        let mut status = following_status();
        let healthy = "this site follows west, n1 is the receiver, 3 nodes".to_owned();
        assert_eq!(evaluate_status(&status), (MonitoringLevel::Ok, vec![healthy]));

        status.nodes[0] =
            NodeStatus { state: None, is_reachable: false, heard_ms_ago: Some(5000), ..standby_status(1) };
        let lost = "n1 was made the receiver and is unreachable".to_owned();
        assert_eq!(evaluate_status(&status), (MonitoringLevel::Critical, vec![lost]));
    }

    #[test]
    fn following_survives_a_failure_only_with_a_streaming_successor() {
        let record = Assignment {
            generation: Generation(1),
            node: NodeId(1),
            incarnation: DataIncarnation(1),
            promoted: Generation(1),
            timeline: Timeline(1),
            start: WalPosition { timeline: Timeline(1), lsn: Lsn(0) },
            why: AssignmentReason::Bootstrap,
            voter_sets: vec![[1, 2, 3].map(NodeId).into()],
            commit_sets: vec![SyncStandbySet::none()],
            opened: true,
            since_opened: Vec::new(),
            site: Some(Box::new(Site::second(&Site::first(Timeline(1)).report(None), Timeline(1)))),
        };
        let predict = |streaming: &[u64]| {
            let Status { mut cluster, nodes, .. } = following_status();
            let streaming = streaming.iter().copied().map(NodeId).collect();
            let facts = ReceiverFacts {
                record: &record,
                nodes: &nodes,
                streaming: Some(&streaming),
                without_raft: &BTreeSet::new(),
                ready_successors: 2,
            };
            set_failure_cost(&mut cluster, &facts);
            (cluster.losses_survived, cluster.failure_cost)
        };

        assert_eq!(predict(&[2, 3]), (1, "This site keeps following if any one of its nodes is lost.".to_owned()));
        assert_eq!(predict(&[]).0, 0);
    }
}
