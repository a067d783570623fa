//! The diagnosis of blocked writes, with the operator's next step. It forms the first lines of `hasup status`, `check`
//! and `why`.
//!
//! The diagnosis is a function of what this node knows. No decision of the cluster depends on it.

mod site;

use std::collections::BTreeMap;
use std::time::Duration;

use hasup_api::status::{CONSENSUS_CHECK, NodeStatus, Status};
use hasup_api::writes_blocked::{WritesBlocked, WritesBlockedReason};
use hasup_base::types::{BootTime, NodeId};
use hasup_files::{DirectoryRole, DirectoryStatus};
use hasup_ha::heartbeat::NodeReport;
use hasup_ha::operations::major_upgrade::{MajorUpgrade, UpgradeOrder, UpgradePhase};
use hasup_ha::quorum::{PositionReport, covers_every_commit, majority_of};
use hasup_ha::record::{Assignment, Durability};
use hasup_ha::state::NodeState;

use crate::database::cluster_settings::join_with_and;

/// The grace period before reporting a condition that also occurs in every failover or standby restart. Without it, the
/// operator would get drastic advice for something that resolves itself.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The reason why this node is not a member, as reported in [`Status::not_a_member`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExclusionCause {
    Removed,
    Recovery,
    EpochConflict,
    Cloned,
    Overruled,
}

/// The inputs for diagnosing blocked writes that the [`Status`] does not contain.
#[derive(Debug, Clone)]
pub(crate) struct BlockedWritesDiagnosisInputs<'a> {
    pub(crate) now: BootTime,
    pub(crate) assignment: Option<&'a Assignment>,
    /// The reports of this node and of all reachable peers.
    pub(crate) reports: BTreeMap<NodeId, &'a NodeReport>,
    /// The reason why this node is not a member. Meaningful only if the status says that it is not one.
    pub(crate) exclusion: ExclusionCause,
    /// The critical report that this node's replicated state has diverged, with its advice.
    pub(crate) divergence: Option<String>,
    /// Whether a peer has a newer assignment than this node.
    pub(crate) has_stale_assignment: bool,
    /// Whether the next failover waits for `hasup promote`.
    pub(crate) needs_operator: bool,
    /// Whether this node's PostgreSQL has completed no write for some seconds.
    pub(crate) is_stalled: bool,
    /// Whether the node is a server of `hasup agent`, which has no unit named `hasup`.
    pub(crate) is_agent: bool,
    /// The reason why a recovery from `peers.json` has not happened yet.
    pub(crate) peers_file_wait: Option<String>,
    /// Whether the cluster has handed its data back to Consul.
    pub(crate) is_retired: bool,
    /// The latest major upgrade, which may have ended.
    pub(crate) upgrade: Option<&'a MajorUpgrade>,
}

/// Diagnoses blocked writes, and suppresses transient reasons until they have lasted for a grace period.
#[derive(Debug, Default)]
pub(crate) struct WritesBlockedDetector {
    since: Option<(WritesBlockedReason, BootTime)>,
    /// The last time at which this node knew the current assignment and its primary, and found nothing that blocks writes.
    unblocked_at: Option<BootTime>,
}

impl WritesBlockedDetector {
    /// Returns why writes are blocked, or `None` if this node has no evidence that they are. Until a transient reason
    /// has lasted for the grace period, it has no drastic advice. It is omitted only if writes were possible that recently.
    pub(crate) fn detect(
        &mut self,
        status: &Status,
        facts: &BlockedWritesDiagnosisInputs<'_>,
    ) -> Option<WritesBlocked> {
        let mut found = self.detect_with_grace_period(status, facts)?;
        if let Some(of_upgrade) = diagnose_upgrade(facts, found.reason) {
            found = of_upgrade;
        }

        if facts.is_agent {
            found.next = found.next.replace(" (`systemctl start hasup`)", "");
        } else if status.cluster.no_database {
            found.summary = found.summary.replacen("Writes", "Services", 1);
        } else if status.following_site().is_some() {
            found = site::reword_for_follower(found);
        }
        Some(found)
    }

    fn detect_with_grace_period(
        &mut self,
        status: &Status,
        facts: &BlockedWritesDiagnosisInputs<'_>,
    ) -> Option<WritesBlocked> {
        let found = diagnose(status, facts);
        if found.is_none() && !facts.has_stale_assignment && has_serving_primary(status, facts) {
            self.unblocked_at = Some(facts.now);
        }
        let reason = found.as_ref().map(|found| found.reason);
        let earlier = self.since.filter(|(known, _)| Some(*known) == reason);
        self.since = earlier.or(reason.map(|reason| (reason, facts.now)));
        let (reason, since) = self.since?;
        if reason == WritesBlockedReason::SiteSwitchover && facts.now.since(since) >= site::STUCK_AFTER {
            return site::diagnose_stuck_switchover(status, facts.assignment?);
        }
        if facts.now.since(since) >= GRACE_PERIOD {
            return found;
        }
        match reason {
            // The other site's report may be a moment older than the end of a site switchover.
            WritesBlockedReason::NoWritingSite => None,
            WritesBlockedReason::SiteUnconfirmed => {
                let next = "Wait a few seconds. If this lasts, `hasup status` names the remedy.".to_owned();
                found.map(|found| WritesBlocked { next, ..found })
            }
            WritesBlockedReason::NoSynchronousStandby
                if facts.assignment.is_some_and(|assignment| assignment.opened) =>
            {
                let is_new = self.unblocked_at.is_some_and(|at| facts.now.since(at) < GRACE_PERIOD);
                let next = "Wait a few seconds. If this lasts, `hasup status` names the remedy.".to_owned();
                found.filter(|_| !is_new).map(|found| WritesBlocked { next, ..found })
            }
            WritesBlockedReason::NoSynchronousStandby
            | WritesBlockedReason::CommitsUnavailable
            | WritesBlockedReason::NoRaftLeader => Some(diagnose_failover(status)),
            _ => found,
        }
    }
}

/// Returns the diagnosis that replaces one for `reason` while a major upgrade has stopped the primary on purpose.
fn diagnose_upgrade(facts: &BlockedWritesDiagnosisInputs<'_>, reason: WritesBlockedReason) -> Option<WritesBlocked> {
    let upgrade = facts.upgrade?;
    let is_converting = upgrade.is_converting(facts.assignment?);
    let is_explained = match reason {
        WritesBlockedReason::Failover => is_converting || upgrade.is_being_applied(),
        // Until the new data is assigned, the assignment's commits and candidates are those of the former database.
        WritesBlockedReason::CommitsUnavailable | WritesBlockedReason::NoCandidate => {
            is_converting || upgrade.phase == UpgradePhase::Switching
        }
        _ => false,
    };

    let UpgradeOrder { from, to, max_pause, .. } = upgrade.order;
    let cause = match upgrade.is_rolled_back() {
        true => format!("the upgrade of PostgreSQL is being rolled back from {to} to {from}"),
        false => format!("PostgreSQL is being upgraded from {from} to {to}"),
    };
    let next = match is_converting {
        true => format!(
            "Wait. PostgreSQL {from} starts again if this takes more than {max_pause:?}, or if you run `hasup postgres \
             upgrade --cancel`."
        ),
        false => "Wait a few seconds. If this lasts, start the nodes that are down, and run `hasup why`.".to_owned(),
    };
    is_explained.then(|| writes_blocked_by(WritesBlockedReason::MajorUpgrade, &cause, &next))
}

/// Returns whether the assigned node is reachable and reports its standbys, so that the lack of a diagnosis is evidence.
fn has_serving_primary(status: &Status, facts: &BlockedWritesDiagnosisInputs<'_>) -> bool {
    let is_primary = |node: &NodeStatus| {
        facts.reports.get(&node.id).and_then(|report| report.active.as_ref()).is_some_and(|active| active.is_primary)
    };
    status.nodes.iter().any(|node| node.state == Some(NodeState::Active) && is_primary(node))
}

fn diagnose(status: &Status, facts: &BlockedWritesDiagnosisInputs<'_>) -> Option<WritesBlocked> {
    if let Some(notice) = &status.not_a_member {
        return Some(diagnose_exclusion(&status.me, facts.exclusion, notice));
    }
    if facts.is_retired {
        let next = "Start Consul in place of hasup, or import the final data again: see `hasup manual consul-migrate`.";
        return Some(writes_blocked_by(
            WritesBlockedReason::HandedBack,
            "the cluster has handed its data back to Consul",
            next,
        ));
    }
    let found = match facts.assignment.filter(|assignment| assignment.site.is_some()) {
        Some(assignment) => site::diagnose_paired(status, facts, assignment)?,
        None => diagnose_member(status, facts)?,
    };
    // Members with a different state look unreachable, and `hasup recover` would be the wrong advice.
    Some(match &facts.divergence {
        Some(report) => WritesBlocked {
            reason: WritesBlockedReason::StoreDiverged,
            summary: format!("Writes are blocked on {}: its replicated state has diverged.", status.me),
            next: format!("{report}."),
        },
        None => found,
    })
}

fn diagnose_member(status: &Status, facts: &BlockedWritesDiagnosisInputs<'_>) -> Option<WritesBlocked> {
    let Some(assignment) = facts.assignment else {
        let cause = format!("{} has not learned of an active node yet", status.me);
        let next = "Wait a few seconds. If this lasts, `hasup logs` shows what the start is waiting for.";
        return Some(writes_blocked_by(WritesBlockedReason::Starting, &cause, next));
    };
    if status.nodes.iter().any(|node| node.state == Some(NodeState::ActiveMinority)) {
        return None;
    }
    if facts.has_stale_assignment {
        return diagnose_stale_assignment(status, facts, assignment);
    }
    let active = status.nodes.iter().find(|node| node.id == assignment.node)?;
    let is_serving_elsewhere = active.name != status.me && active.state == Some(NodeState::Active);
    if !status.cluster.majority && !is_serving_elsewhere {
        return Some(diagnose_no_quorum(status, facts, assignment));
    }
    let diagnosis = QuorumDiagnosis { status, facts, assignment, active };
    let is_primary = diagnosis.report(active).and_then(|report| report.active.as_ref()).is_some_and(|it| it.is_primary);
    if is_primary && let Some(found) = diagnosis.stalled_primary().or_else(|| diagnosis.missing_standbys()) {
        return Some(found);
    }
    if status.cluster.no_database && active.state == Some(NodeState::Active) {
        return diagnose_missing_files(status, &active.name);
    }
    // If only hasup restarted on the active node, PostgreSQL keeps serving while the node reports `promoting`.
    let is_serving =
        active.state == Some(NodeState::Active) || (assignment.opened && active.state == Some(NodeState::Promoting));
    if is_serving || diagnosis.is_leased_out_of_reach() {
        return None;
    }
    Some(diagnosis.without_active_node())
}

/// Diagnoses from the reports of other nodes, because the assignment may name a former active node and former standbys,
/// and the option `durability` may have changed.
fn diagnose_stale_assignment(
    status: &Status,
    facts: &BlockedWritesDiagnosisInputs<'_>,
    assignment: &Assignment,
) -> Option<WritesBlocked> {
    let active_nodes = status.nodes.iter().filter(|node| node.state == Some(NodeState::Active));
    let reported = active_nodes.filter_map(|node| Some((node, facts.reports.get(&node.id)?.active.as_ref()?)));
    if let Some((active, report)) = reported.max_by_key(|(_, report)| report.generation) {
        let stall = QuorumDiagnosis { status, facts, assignment, active }.stalled_primary();
        let found = stall.filter(|_| report.is_primary).or_else(|| diagnose_missing_files(status, &active.name));
        if found.is_some() || report.settled.is_some() {
            return found;
        }
    }
    if !status.cluster.majority {
        return Some(diagnose_no_quorum(status, facts, assignment));
    }
    Some(WritesBlocked {
        reason: WritesBlockedReason::Starting,
        summary: format!(
            "Writes may be blocked: {} is still reading the latest changes of the cluster, and reaches no active node \
             that is known to be ready.",
            status.me
        ),
        next: "Wait a few seconds. If this lasts, `hasup status` on another node names the remedy.".to_owned(),
    })
}

/// In a cluster without a database, reports a mirrored directory for which the services on `active` wait.
fn diagnose_missing_files(status: &Status, active: &str) -> Option<WritesBlocked> {
    if !status.cluster.no_database {
        return None;
    }
    let of_active = status.mirrored.iter().filter(|one| one.node == active && active != status.me);
    let mut directories = status.files.iter().filter(|_| active == status.me).chain(of_active);
    let blocks = |one: &&DirectoryStatus| {
        matches!(one.role, DirectoryRole::Settling | DirectoryRole::Waiting) && one.trouble.is_some()
    };
    let DirectoryStatus { name, trouble, .. } = directories.find(blocks)?;
    let cause = format!("{active} does not start them without the mirrored directory {name}");
    let next = format!("On {active}: {}.", trouble.as_deref()?);
    Some(writes_blocked_by(WritesBlockedReason::FilesUnavailable, &cause, &next))
}

fn writes_blocked_by(reason: WritesBlockedReason, cause: &str, next: &str) -> WritesBlocked {
    WritesBlocked { reason, summary: format!("Writes are blocked: {cause}."), next: next.to_owned() }
}

fn join_node_names<'a>(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> String {
    join_with_and(nodes.into_iter().map(|node| node.name.as_str()))
}

fn diagnose_exclusion(me: &str, exclusion: ExclusionCause, notice: &str) -> WritesBlocked {
    let (reason, cause) = match exclusion {
        ExclusionCause::Removed => (WritesBlockedReason::Removed, "it is reported as removed from the cluster"),
        ExclusionCause::Recovery => (WritesBlockedReason::ExcludedByRecovery, "it was excluded by a recovery"),
        ExclusionCause::EpochConflict => (WritesBlockedReason::EpochConflict, "there is an epoch conflict"),
        ExclusionCause::Overruled => (WritesBlockedReason::Removed, "the running cluster has overruled its recovery"),
        ExclusionCause::Cloned => (WritesBlockedReason::Cloned, "it is a clone of a running member"),
    };
    WritesBlocked { reason, summary: format!("Writes are blocked on {me}: {cause}."), next: notice.to_owned() }
}

fn diagnose_no_quorum(
    status: &Status,
    facts: &BlockedWritesDiagnosisInputs<'_>,
    assignment: &Assignment,
) -> WritesBlocked {
    let me = &status.me;
    let lost: Vec<_> = status.nodes.iter().filter(|node| !node.is_reachable && node.capabilities().votes).collect();
    let lost_names = join_node_names(lost.iter().copied());
    let reachable = |node: &&NodeId| status.nodes.iter().any(|known| known.id == **node && known.is_reachable);
    let counts = assignment.voter_sets.iter().map(|voters| (voters.iter().filter(reachable).count(), voters.len()));
    let (reached, voters) = counts.min_by_key(|(reached, all)| *reached >= majority_of(*all)).unwrap_or_default();
    let cause = format!(
        "no quorum. It reaches {reached} of {voters} voters and needs {}; {lost_names} cannot be reached",
        majority_of(voters)
    );
    let moves: Vec<_> = lost.iter().map(|node| format!("{}=ADDRESS", node.name)).collect();
    let moved = format!("`hasup nodes moved {}`", moves.join(" "));
    // `hasup recover` needs a complete database, and insists on the node with the most WAL.
    let complete = |node: &&NodeStatus| facts.reports.get(&node.id).is_some_and(|it| has_complete_database(it));
    let survivor = status
        .nodes
        .iter()
        .filter(complete)
        .max_by_key(|node| (node.capabilities().holds_data, node.timeline, node.lsn, node.name == *me));
    let last_resort = match survivor {
        _ if facts.is_agent => {
            "switch them off, and use `raft/peers.json` or `hasup recover`: see `hasup manual consul-cluster`"
                .to_owned()
        }
        Some(node) => format!("switch them off and run `hasup recover` on {}", node.name),
        None if status.cluster.no_database => {
            "start a new cluster: `hasup recover` needs a node that holds the data".to_owned()
        }
        None if let Some((node, major)) = status.held_back().filter(|(node, _)| node.is_reachable) => format!(
            "restore a backup (`hasup manual backup`), or switch them off and run `hasup recover` on {}, which returns to \
             PostgreSQL {major} and loses all writes since the upgrade",
            node.name
        ),
        None => {
            "restore a backup (`hasup manual backup`): `hasup recover` needs a node with a complete database".to_owned()
        }
    };
    if let Some(reason) = &facts.peers_file_wait {
        return WritesBlocked {
            reason: WritesBlockedReason::NoQuorum,
            summary: format!("Writes are blocked on {me}: {cause}."),
            next: format!("The recovery from peers.json waits: {reason}."),
        };
    }
    if status.is_elsewhere {
        return WritesBlocked {
            reason: WritesBlockedReason::AddressChanged,
            summary: format!("Writes are blocked on {me}: its address has changed, and it has {cause}."),
            next: format!(
                "If other nodes have new addresses too, run {moved} on {me}, and likewise on every other node. \
                 Otherwise start them or repair the network. Only if they are lost for good, {last_resort}."
            ),
        };
    }
    WritesBlocked {
        reason: WritesBlockedReason::NoQuorum,
        summary: format!("Writes are blocked on {me}: {cause}."),
        next: format!(
            "Run `hasup status` on {lost_names}: the cluster may be accepting writes without {me}. Start them \
             (`systemctl start hasup`) or repair the network. If they have new addresses, run {moved}. If they are lost \
             for good, {last_resort}."
        ),
    }
}

fn has_complete_database(report: &NodeReport) -> bool {
    report.data.is_some_and(|data| data.is_intact)
}

/// Describes the node of the latest assignment and why it is not active.
fn describe_former_active(status: &Status) -> String {
    let node = status.assigned_node();
    node.map(|node| format!("{} was made active and {}", node.name, node.describe_inactive_state())).unwrap_or_default()
}

fn diagnose_failover(status: &Status) -> WritesBlocked {
    let cause = format!("a failover or switchover is in progress ({})", describe_former_active(status));
    let next = "Wait a few seconds. If this lasts, `hasup why` shows what each node is waiting for.";
    writes_blocked_by(WritesBlockedReason::Failover, &cause, next)
}

/// Returns why PostgreSQL cannot run or write on `node`. The texts include the remedy.
fn describe_postgres_defect(node: &NodeStatus, report: &NodeReport) -> Option<String> {
    use hasup_ha::condition::NodeCondition::{DatabaseForeign, DatabaseMissing};
    let trouble =
        report.troubles.iter().find(|it| it.stops_writes() || matches!(it, DatabaseMissing | DatabaseForeign));
    let failure = || node.postgres_failure.as_ref().map(|failure| format!("{}: {failure}", node.name));
    trouble.map(|trouble| trouble.describe(&node.name)).or_else(failure)
}

/// The inputs for diagnosing blocked writes in a cluster that has a quorum.
struct QuorumDiagnosis<'a> {
    status: &'a Status,
    facts: &'a BlockedWritesDiagnosisInputs<'a>,
    assignment: &'a Assignment,
    active: &'a NodeStatus,
}

impl QuorumDiagnosis<'_> {
    fn report(&self, node: &NodeStatus) -> Option<&NodeReport> {
        self.facts.reports.get(&node.id).copied()
    }

    /// Returns whether the assigned node is unreachable from this one, but another node still grants it the lease.
    fn is_leased_out_of_reach(&self) -> bool {
        let generation = self.assignment.generation;
        let is_leased = |report: &&NodeReport| {
            report.hears.contains(&self.active.id) && report.grants == generation && report.suspects < generation
        };
        !self.active.is_reachable && self.facts.reports.values().any(is_leased)
    }

    fn stalled_primary(&self) -> Option<WritesBlocked> {
        let name = &self.active.name;
        let disk = self.report(self.active)?.troubles.iter().find(|trouble| trouble.stops_writes());
        if let Some(trouble) = disk {
            let cause = format!("the disk of the active node {name} is full or read-only");
            let next = format!("{}. Then run `hasup check`.", trouble.describe(name));
            return Some(writes_blocked_by(WritesBlockedReason::PrimaryStalled, &cause, &next));
        }
        (self.facts.is_stalled && *name == self.status.me).then(|| {
            let cause = format!("PostgreSQL on the active node {name} does not respond, and no standby has taken over");
            let next = format!("Check the disk and the load of {name}. `hasup logs` shows what hasup observed.");
            writes_blocked_by(WritesBlockedReason::PrimaryStalled, &cause, &next)
        })
    }

    fn missing_standbys(&self) -> Option<WritesBlocked> {
        let set = self.assignment.commit_sets.last()?;
        let streaming = &self.report(self.active)?.active.as_ref()?.streaming;
        let lacking = (set.k as usize).saturating_sub(set.members.intersection(streaming).count());
        if lacking == 0 {
            return None;
        }
        let is_missing = |node: &&NodeStatus| set.members.difference(streaming).any(|member| member.node == node.id);
        let missing: Vec<_> = self.status.nodes.iter().filter(is_missing).collect();
        let active = &self.active.name;
        if set.members.is_empty() {
            let cause =
                format!("commits on {active} wait for a synchronous standby in another zone, and there is none");
            let next = "Give every data node its zone with `hasup nodes set NODE zone=NAME`, or run `hasup options set \
                durability=two_nodes`.";
            return Some(writes_blocked_by(WritesBlockedReason::NoSynchronousStandby, &cause, next));
        }
        let cause = format!(
            "commits on {active} wait for a synchronous standby. {lacking} more of {} must stream from it",
            join_node_names(missing.iter().copied())
        );
        if missing.iter().any(|node| node.state == Some(NodeState::Paused)) {
            let next = "Run `hasup resume`: a PostgreSQL that was stopped during a pause stays stopped until then.";
            return Some(writes_blocked_by(WritesBlockedReason::NoSynchronousStandby, &cause, next));
        }
        let remedy = |node: &&NodeStatus| match self.report(node) {
            None => format!("Start {} (`systemctl start hasup`) or repair the network.", node.name),
            Some(report) => match describe_postgres_defect(node, report) {
                Some(defect) => format!("{}.", defect.trim_end_matches('.')),
                None => {
                    format!("Run `hasup status` on {}, and check that it reaches PostgreSQL on {active}.", node.name)
                }
            },
        };
        let standbys = missing.iter().filter(|node| node.held_back_on.is_none());
        let needs_two_zones = self.status.cluster.durability == Durability::TwoZones;
        let finish = self.status.held_back().map(|(node, major)| {
            let is_in_same_zone = needs_two_zones && node.zone == self.active.zone;
            let first = if is_in_same_zone { "`hasup options set durability=two_nodes` and " } else { "" };
            format!(
                "If no standby returns, run {first}`hasup postgres upgrade --finish`: {} then takes a base backup and \
                 confirms commits, which gives up the way back to PostgreSQL {major}.",
                node.name
            )
        });
        let weaker = match needs_two_zones && !streaming.is_empty() {
            true => format!(
                "To accept writes within one zone, at the risk of losing them with the zone of {active}, run `hasup \
                 options set durability=two_nodes`."
            ),
            false => format!(
                "To accept writes without a standby, at the risk of losing them with {active}, run `hasup options set \
                 durability=one_node`."
            ),
        };
        let next = standbys.map(remedy).chain(finish).chain([weaker]).collect::<Vec<_>>().join(" ");
        Some(writes_blocked_by(WritesBlockedReason::NoSynchronousStandby, &cause, &next))
    }

    fn without_active_node(&self) -> WritesBlocked {
        let status = self.status;
        let former = describe_former_active(status);
        let own = status.node(&status.me).and_then(|own| own.checks.get(CONSENSUS_CHECK));
        if own.is_some_and(|check| !check.is_passing) {
            let cause = format!("no node is active, and there is no Raft leader to choose one ({former})");
            let next = "Open the peer port (TCP) between the nodes, and free disk space where `hasup check` reports \
                that Raft has stopped.";
            return writes_blocked_by(WritesBlockedReason::NoRaftLeader, &cause, next);
        }
        let is_stopped = |node: &NodeStatus| node.state == Some(NodeState::Paused);
        let is_returning = self.active.state == Some(NodeState::Promoting) && !status.nodes.iter().any(is_stopped);
        if status.cluster.paused.is_some() && !is_returning {
            let cause = format!("no node is active, and the cluster is paused, so there is no failover ({former})");
            let next = format!("Run `hasup resume` to allow a failover, or start {} again.", self.active.name);
            return writes_blocked_by(WritesBlockedReason::Paused, &cause, &next);
        }
        let data = status.nodes.iter().filter(|node| node.capabilities().holds_data && node.held_back_on.is_none());
        let reachable: Vec<_> = data.filter_map(|node| Some((node, self.report(node)?))).collect();
        // A running standby that failed to follow the lost primary can still be promoted.
        let is_down =
            |report: &NodeReport| !report.has_writable_disk() || report.data.is_none_or(|data| data.replayed.is_none());
        let down = reachable.iter().filter(|(_, report)| is_down(report));
        let defects: Vec<_> = down.filter_map(|(node, report)| describe_postgres_defect(node, report)).collect();
        if !status.cluster.no_database && !defects.is_empty() && defects.len() == reachable.len() {
            let next = format!("{}. Correct that, then run `hasup check`.", defects.join(". "));
            return writes_blocked_by(
                WritesBlockedReason::PostgresDown,
                "PostgreSQL cannot run on any reachable node",
                &next,
            );
        }
        let complete = reachable.iter().filter(|(_, report)| has_complete_database(report)).map(|(node, _)| *node);
        // The node with the most WAL is the one that can be promoted.
        let best = |node: &&NodeStatus| (!node.nofailover, node.timeline, node.lsn, node.id != self.active.id);
        let candidate = complete.max_by_key(best);
        if self.facts.needs_operator {
            let cause = "no node is active, and automatic failover has stopped at the limit `role_changes_per_hour`";
            let name = candidate.map_or("NODE", |node| node.name.as_str());
            let next = format!("Find the cause with `hasup history`, then run `hasup promote {name}`.");
            return writes_blocked_by(WritesBlockedReason::FailoverLimit, cause, &next);
        }
        if self.active.state == Some(NodeState::Promoting) {
            return diagnose_failover(status);
        }
        if !status.cluster.no_database
            && let Some(found) = self.unavailable_commits(&defects)
        {
            return found;
        }
        match candidate.filter(|node| node.nofailover) {
            Some(node) => {
                let cause = format!("no node is active, and all that could take over are marked nofailover ({former})");
                let next = format!("Run `hasup nodes set {} nofailover=false`.", node.name);
                writes_blocked_by(WritesBlockedReason::NoCandidate, &cause, &next)
            }
            None => diagnose_failover(status),
        }
    }

    /// Applies the Raft leader's rule for a safe promotion (L11) to the reports that this node has.
    fn unavailable_commits(&self, defects: &[String]) -> Option<WritesBlocked> {
        // Nodes report their final WAL position only after the lease has expired, which may take a minute.
        let has_ended = |report: &&NodeReport| report.barred.max(report.resigned) >= self.assignment.generation;
        if !self.facts.reports.values().any(has_ended) {
            return None;
        }
        let answer = |(node, report): (&NodeId, &&NodeReport)| {
            let data = report.data.filter(|data| data.is_intact)?;
            let stated = data.stated.filter(|stated| stated.under >= self.assignment.generation)?;
            Some((
                *node,
                PositionReport { incarnation: data.incarnation, position: stated.position, resigned: report.resigned },
            ))
        };
        let answers: BTreeMap<_, _> = self.facts.reports.iter().filter_map(answer).collect();
        let uncovered = covers_every_commit(self.assignment, &answers).err()?;
        let may_hold = |node: &&NodeStatus| {
            let is_standby = uncovered.set.members.iter().any(|member| member.node == node.id);
            (node.id == self.active.id || is_standby) && !answers.contains_key(&node.id)
        };
        let (running, lost): (Vec<_>, Vec<_>) =
            self.status.nodes.iter().filter(may_hold).partition(|node| node.is_reachable);
        let cause = format!(
            "no node is active, and a failover could lose commits that only {} may have",
            join_node_names(lost.iter().chain(&running).copied())
        );
        let mut next: Vec<String> = defects.iter().map(|defect| format!("{defect}.")).collect();
        let is_replaying = |node: &&NodeStatus| {
            self.report(node).is_some_and(|report| describe_postgres_defect(node, report).is_none())
        };
        let running: Vec<_> = running.into_iter().filter(is_replaying).collect();
        if !running.is_empty() {
            let running = join_node_names(running.iter().copied());
            next.push(format!("Run `hasup status` on {running}: the failover continues once it has replayed its WAL."));
        }
        if !lost.is_empty() {
            next.push(format!("Start {} (`systemctl start hasup`) or repair the network.", join_node_names(lost)));
        }
        let furthest = answers.iter().max_by_key(|(_, answer)| (answer.position.timeline, answer.position.lsn));
        let survivor = furthest.and_then(|(id, _)| self.status.nodes.iter().find(|node| node.id == *id));
        if let Some(survivor) = survivor.filter(|_| running.is_empty()) {
            // `hasup recover` refuses while a majority is reachable.
            let others = self.status.nodes.iter().filter(|node| node.is_reachable && node.id != survivor.id);
            next.push(format!(
                "If those commits are lost for good, switch the lost machines off, stop hasup on {} and run \
                 `hasup recover` on {}.",
                join_node_names(others),
                survivor.name
            ));
        }
        Some(writes_blocked_by(WritesBlockedReason::CommitsUnavailable, &cause, &next.join(" ")))
    }
}

#[cfg(test)]
mod tests;
