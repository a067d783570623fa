//! The list of a status's problems, and the verdict on it, which `hasup check`, `hasup status`, the metrics,
//! notifications and the web UI all show.

use std::borrow::Cow;
use std::cmp::Reverse;

use hasup_ha::state::NodeState;

use crate::problem::{Problem, ProblemCode, ProblemSeverity};
use crate::status::{CONSENSUS_CHECK, DISK_SPACE_CHECK, NodeStatus, Status};
use crate::writes_blocked::WritesBlockedReason;

/// Remaining validity in days below which a certificate causes a warning. Automatic renewal happens long before.
const CERTIFICATE_WARNING_DAYS: i64 = 14;

/// Result levels of a monitoring check. The discriminant is the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MonitoringLevel {
    Ok,
    Warning,
    Critical,
    Unknown,
}

impl MonitoringLevel {
    pub fn label(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
            Self::Unknown => "UNKNOWN",
        }
    }
}

/// Returns whether `cause` explains `effect`. No code explains itself, even indirectly.
///
/// A problem that could also have caused a lost quorum, such as a full disk or an unresolved name, is never hidden by it.
fn explains(cause: &Problem, effect: &Problem) -> bool {
    use ProblemCode::{
        BackupOverdue, CheckFailing, CommitsWaiting, DatabaseForeign, DatabaseMissing, FailoverLimit,
        FilesNotReplicated, NoActiveNode, NoQuorum, NoWritingSite, NodeUnreachable, PoolFailed, PostgresFailed,
        SiteConflict, SiteLagging, SiteNotReady, SiteSwitchoverStuck, SiteUnconfirmed, SiteUnfenced, SiteUnreachable,
        StandbyNotStreaming, TimelinesUnknown, TooFewVoters, UpdatePostponed, WalArchiveBehind, WritesBlocked,
    };
    let is_same_node = cause.subject.node == effect.subject.node;
    match (cause.code, effect.code) {
        (
            NoQuorum,
            NodeUnreachable | NoActiveNode | CommitsWaiting | CheckFailing | StandbyNotStreaming | FilesNotReplicated
            | WalArchiveBehind | BackupOverdue | UpdatePostponed,
        )
        | (WritesBlocked, NoActiveNode | CommitsWaiting | FailoverLimit)
        | (StandbyNotStreaming, TooFewVoters)
        | (
            NoQuorum | SiteUnconfirmed | SiteConflict | SiteSwitchoverStuck | NoWritingSite | SiteUnfenced,
            SiteUnreachable | SiteLagging | SiteNotReady,
        )
        | (SiteConflict | SiteSwitchoverStuck, NoActiveNode)
        | (SiteConflict, SiteUnfenced)
        | (SiteUnreachable, SiteLagging | SiteNotReady)
        | (SiteLagging, SiteNotReady) => true,
        (NodeUnreachable, PoolFailed)
        | (PostgresFailed | DatabaseMissing | DatabaseForeign | TimelinesUnknown, StandbyNotStreaming) => is_same_node,
        (_, ProblemCode::ProblemsUnknown) => is_same_node && stops_checks(cause.code),
        _ => false,
    }
}

/// Returns whether a problem with `code` keeps a node from checking its disks or its PostgreSQL.
fn stops_checks(code: ProblemCode) -> bool {
    use ProblemCode::{ConnectionsExhausted, DiskUnchecked, PostgresNotAccepting, PostgresUnchecked};
    matches!(code, ConnectionsExhausted | DiskUnchecked | PostgresNotAccepting | PostgresUnchecked)
}

/// Returns all problems of `status`, worst first, given those that the parts of the node have `reported`.
pub fn list_problems(status: &Status, mut reported: Vec<Problem>) -> Vec<Problem> {
    if let Some(notice) = &status.not_a_member {
        // The rest of the status is stale.
        let blocked = status.writes_blocked.iter().map(|blocked| blocked.summary.as_str());
        let message = [notice.as_str()].into_iter().chain(blocked).collect::<Vec<_>>().join("; ");
        return vec![Problem::new(ProblemCode::NotAMember, message).on_node(&status.me).critical()];
    }
    let mut problems = availability_problems(status);
    reported.retain(|problem| problems.iter().all(|known| known.code != problem.code));
    problems.extend(status.nodes.iter().flat_map(|node| node_problems(status, node, &reported)));
    if let Some(days) = status.certificate_days_left.filter(|days| *days < CERTIFICATE_WARNING_DAYS) {
        let message = match days {
            ..0 => format!("the certificate of {} has expired", status.me),
            _ => format!("the certificate of {} expires in {days} days", status.me),
        };
        problems.push(Problem::new(ProblemCode::CertificateExpiring, message).on_node(&status.me));
    }
    problems.extend(reported);
    link_causes(&mut problems);
    problems.sort_by_key(|problem| Reverse(problem.severity));
    problems
}

/// Sets the cause of each consequence, and raises the cause to its severity, so that hiding it loses no urgency.
fn link_causes(problems: &mut [Problem]) {
    let find_cause = |effect: &Problem| {
        problems.iter().position(|cause| match effect.caused_by {
            Some(code) => cause.code == code && cause.subject.node == effect.subject.node,
            None => explains(cause, effect),
        })
    };
    let causes: Vec<Option<usize>> = problems.iter().map(find_cause).collect();
    for (effect, cause) in causes.iter().enumerate() {
        problems[effect].caused_by = cause.map(|cause| problems[cause].code);
        let severity = problems[effect].severity;
        for cause in std::iter::successors(*cause, |cause| causes[*cause]).take(causes.len()) {
            problems[cause].severity = problems[cause].severity.max(severity);
        }
    }
}

/// Returns the code of the problem that carries the diagnosis of writes that are blocked for `reason`.
pub fn code_of_blocked_writes(reason: WritesBlockedReason) -> ProblemCode {
    match reason {
        WritesBlockedReason::NoQuorum | WritesBlockedReason::AddressChanged => ProblemCode::NoQuorum,
        WritesBlockedReason::StoreDiverged => ProblemCode::StoreDiverged,
        WritesBlockedReason::SiteSwitchoverStuck => ProblemCode::SiteSwitchoverStuck,
        WritesBlockedReason::SiteUnconfirmed => ProblemCode::SiteUnconfirmed,
        WritesBlockedReason::SiteConflict => ProblemCode::SiteConflict,
        WritesBlockedReason::NoWritingSite => ProblemCode::NoWritingSite,
        _ => ProblemCode::WritesBlocked,
    }
}

/// Returns the problems that keep the cluster from accepting writes.
fn availability_problems(status: &Status) -> Vec<Problem> {
    let mut problems = Vec::new();
    let diagnosis = status.writes_blocked.as_ref().map(|blocked| (code_of_blocked_writes(blocked.reason), blocked));
    if let Some((code, blocked)) = diagnosis {
        let problem = Problem::new(code, format!("{} Next: {}", blocked.summary, blocked.next.trim_end_matches('.')));
        let is_local = matches!(code, ProblemCode::NoQuorum | ProblemCode::StoreDiverged);
        problems.push(if is_local { problem.on_node(&status.me) } else { problem });
    }
    let diagnosed = diagnosis.map(|(code, _)| code);
    if !status.cluster.majority && diagnosed != Some(ProblemCode::NoQuorum) {
        let message = format!("{} cannot reach a majority of the voters", status.me);
        // Members with a different state look unreachable.
        let caused_by = diagnosed.filter(|code| *code == ProblemCode::StoreDiverged);
        problems.push(Problem { caused_by, ..Problem::new(ProblemCode::NoQuorum, message).on_node(&status.me) });
    }
    if status.cluster.writes_wait {
        problems.push(Problem::new(ProblemCode::CommitsWaiting, &status.cluster.failure_cost));
    }
    let inactive = match status.assigned_node() {
        None => Some("no node is active".to_owned()),
        Some(node) if status.receiver().is_some() => (!node.can_receive())
            .then(|| format!("{} was made the receiver and {}", node.name, node.describe_inactive_state())),
        Some(node) => (node.state != Some(NodeState::Active))
            .then(|| format!("{} was made active and {}", node.name, node.describe_inactive_state())),
    };
    let of_servers = |message| match status.cluster.consul_servers {
        true => "the servers cannot change their membership at present".to_owned(),
        false => message,
    };
    problems.extend(inactive.map(of_servers).map(|message| Problem::new(ProblemCode::NoActiveNode, message)));
    problems.into_iter().map(Problem::critical).collect()
}

/// Returns the problems that follow from the state and the health checks of `node`.
fn node_problems(status: &Status, node: &NodeStatus, reported: &[Problem]) -> Vec<Problem> {
    let mut problems = Vec::new();
    if node.is_reachable && node.state == Some(NodeState::Failed) {
        problems.push(Problem::new(ProblemCode::NodeFailed, format!("{} has failed and needs an operator", node.name)));
    }
    // A standby may just be restarting. Its failing checks count only once it has not streamed for a while.
    let is_idle = |problem: &Problem| problem.code == ProblemCode::StandbyNotStreaming && problem.is_about(&node.name);
    let may_come_back = status.active.as_ref() != Some(&node.name) && !reported.iter().any(is_idle);
    let is_upgrading = status.writes_blocked.as_ref().is_some_and(|it| it.reason == WritesBlockedReason::MajorUpgrade);
    for (name, check) in &node.checks {
        // Disk space and declared services have their own problems, which are reported only once they persist.
        let has_own_problem = name == DISK_SPACE_CHECK || name.starts_with("service_");
        let counts = name == CONSENSUS_CHECK || check.moves_role && !may_come_back;
        let is_stopped_on_purpose = is_upgrading && name.starts_with("postgres_");
        if !check.is_passing && counts && !has_own_problem && !is_stopped_on_purpose {
            let message = format!("{} {name}: {}", node.name, check.detail);
            problems.push(Problem::new(ProblemCode::CheckFailing, message).named(name).critical());
        }
    }
    problems.into_iter().map(|problem| problem.on_node(&node.name)).collect()
}

/// Converts the warnings of a node that runs a release before 0.18.0, which reports no problems.
fn problems_from_warnings(status: &Status) -> Vec<Problem> {
    let troubles = status.nodes.iter().filter(|node| node.is_reachable).flat_map(|node| &node.troubles);
    let critical = troubles.filter(|trouble| trouble.is_critical).map(|trouble| &trouble.text);
    let critical = status.cluster.overruled.iter().chain(critical);
    let convert = |text: &String| match text.split_once(" (").filter(|_| text.contains(") does not stream")) {
        Some((node, _)) => Problem::new(ProblemCode::StandbyNotStreaming, text).on_node(node),
        None => Problem::new(ProblemCode::Unknown, text),
    };
    let stale = status.stale_ms.map(|age_ms| stale_status_problem(&status.me, age_ms));
    let mut problems: Vec<Problem> = stale.into_iter().chain(critical.map(|text| convert(text).critical())).collect();

    // Such a node lists a critical problem among its warnings too, and only the text shows that.
    for text in &status.cluster.warnings {
        if problems.iter().all(|known| known.message != *text) {
            problems.push(convert(text));
        }
    }
    problems
}

/// Returns the problem that the status of the node `name` is `age_ms` old.
pub(super) fn stale_status_problem(name: &str, age_ms: u64) -> Problem {
    let message = format!(
        "{name} has not updated its status for {} s, so this page is that old. If hasup hangs there, its supervisor \
         restarts it. Look at its log",
        age_ms / 1000
    );
    Problem::new(ProblemCode::StatusStale, message).on_node(name).critical()
}

/// Returns all problems of `status`, worst first, whichever release has published it.
pub fn all_problems(status: &Status) -> Cow<'_, [Problem]> {
    match status.problems.is_empty() {
        true => Cow::Owned(list_problems(status, problems_from_warnings(status))),
        false => Cow::Borrowed(&status.problems),
    }
}

/// Returns the problems of `status` that no other one explains, worst first.
pub fn shown_problems(status: &Status) -> Vec<Problem> {
    all_problems(status).iter().filter(|problem| problem.caused_by.is_none()).cloned().collect()
}

/// Adds a problem that the reporting node could not know to a published status, as the first of its severity.
pub fn prepend_problem(status: &mut Status, problem: Problem) {
    status.problems = all_problems(status).into_owned();
    status.cluster.warnings.insert(0, problem.message.clone());
    status.problems.insert(status.problems.partition_point(|known| known.severity > problem.severity), problem);
}

/// Describes the servers of `hasup agent` by their leader and their number.
pub fn describe_servers(status: &Status) -> String {
    let (leader, count) = (status.raft_leader.as_deref().unwrap_or("no server"), status.nodes.len());
    format!("{leader} is the leader, {count} {}", if count == 1 { "server" } else { "servers" })
}

/// Describes a cluster that has no problem by its active node or its receiver, and the number of its nodes.
fn describe_healthy_cluster(status: &Status) -> String {
    let assigned = status.assigned().unwrap_or_default();
    let role = match (status.following_site(), status.receiver()) {
        (Some(site), Some(_)) => format!("this site follows {}, {assigned} is the receiver", site.other.name),
        (None, Some(_)) => format!("{assigned} is the receiver"),
        (_, None) => format!("{assigned} is active"),
    };

    let nodes = status.nodes.len();
    let unit = if nodes == 1 { "node" } else { "nodes" };
    let others = status.nodes.iter().filter(|node| node.capabilities().holds_data).count() > 1;
    let alone = if others || status.files.is_empty() { "" } else { ", mirrored directories have no copies" };
    format!("{role}, {nodes} {unit}{alone}")
}

/// Evaluates the cluster status for monitoring. Returns the worst level and all reasons, worst first.
pub fn evaluate_status(status: &Status) -> (MonitoringLevel, Vec<String>) {
    let problems = shown_problems(status);
    let level = match problems.first().map(|worst| worst.severity) {
        Some(ProblemSeverity::Critical) => MonitoringLevel::Critical,
        Some(ProblemSeverity::Warning) => MonitoringLevel::Warning,
        None if status.cluster.consul_servers => return (MonitoringLevel::Ok, vec![describe_servers(status)]),
        None => return (MonitoringLevel::Ok, vec![describe_healthy_cluster(status)]),
    };
    (level, problems.into_iter().map(|problem| problem.message).collect())
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::Xoshiro256PlusPlus;
    use rand_xoshiro::rand_core::{Rng, SeedableRng};

    use super::*;

    #[test]
    fn hiding_never_lowers_the_severity_and_always_leaves_a_cause() {
        let (mut random, mut hidden) = (Xoshiro256PlusPlus::seed_from_u64(1), 0);
        let mut below = |limit: usize| random.next_u32() as usize % limit;
        for _ in 0..500 {
            let mut problem = |_| {
                let code = ProblemCode::ALL[below(ProblemCode::ALL.len())];
                Problem::new(code, "").on_node(below(2)).critical_if(below(20) == 0)
            };
            let before: Vec<Problem> = (0..30).map(&mut problem).collect();
            let mut after = before.clone();
            link_causes(&mut after);
            let shown = after.iter().filter(|problem| problem.caused_by.is_none());
            assert_eq!(shown.map(|it| it.severity).max(), before.iter().map(|it| it.severity).max(), "{after:?}");
            for effect in after.iter().filter(|problem| problem.caused_by.is_some()) {
                let is_cause = |it: &Problem| Some(it.code) == effect.caused_by && it.severity >= effect.severity;
                assert!(after.iter().any(is_cause), "{effect:?}");
                hidden += 1;
            }
        }
        assert!(hidden > 100, "{hidden}");
    }

    #[test]
    fn no_code_explains_itself() {
        for start in ProblemCode::ALL {
            let mut reached = vec![*start];
            for _ in 0..5 {
                let explained = |effect: &ProblemCode| {
                    reached.iter().any(|cause| explains(&Problem::new(*cause, ""), &Problem::new(*effect, "")))
                };
                reached = ProblemCode::ALL.iter().copied().filter(explained).collect();
            }
            assert_eq!(reached, [], "{start:?}");
        }
    }
}
