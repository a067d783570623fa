//! The verdict on a status, which `hasup check` and the web UI both show.

use hasup_ha::record::MemberKind;
use hasup_ha::state::NodeState;

use crate::api::status::{CONSENSUS_CHECK, DISK_SPACE_CHECK, Status};

/// Remaining validity in days below which a certificate causes a warning. Automatic renewal happens long before.
const CERTIFICATE_WARNING_DAYS: i64 = 14;

/// Result levels of a monitoring check. The discriminant is the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MonitoringLevel {
    Ok,
    Warning,
    Critical,
    Unknown,
}

impl MonitoringLevel {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
            Self::Unknown => "UNKNOWN",
        }
    }
}

/// Returns the problems in the cluster status with their levels, worst first.
pub(crate) fn status_findings(status: &Status) -> Vec<(MonitoringLevel, String)> {
    let mut found = Vec::new();
    let mut note = |verdict, reason: String| found.push((verdict, reason));
    if let Some(age_ms) = status.stale_ms {
        note(MonitoringLevel::Critical, format!("{} has not updated its status for {} s", status.me, age_ms / 1000));
    }
    if let Some(not_a_member) = &status.not_a_member {
        // The rest of the status is stale.
        let blocked = status.writes_blocked.iter().map(|blocked| blocked.summary.clone());
        return [not_a_member.clone()].into_iter().chain(blocked).map(|it| (MonitoringLevel::Critical, it)).collect();
    }
    if let Some(blocked) = &status.writes_blocked {
        note(MonitoringLevel::Critical, format!("{} Next: {}", blocked.summary, blocked.next.trim_end_matches('.')));
    }
    if !status.cluster.majority {
        note(MonitoringLevel::Critical, format!("{} cannot reach a majority of the voters", status.me));
    }
    for overruled in &status.cluster.overruled {
        note(MonitoringLevel::Critical, overruled.clone());
    }
    if status.cluster.writes_wait {
        note(MonitoringLevel::Critical, status.cluster.failure_cost.clone());
    }
    match status.active.as_ref().and_then(|name| status.node(name)) {
        None => note(MonitoringLevel::Critical, "no node is active".to_owned()),
        Some(node) if node.state != Some(NodeState::Active) => {
            note(
                MonitoringLevel::Critical,
                format!("{} was made active and {}", node.name, node.describe_inactive_state()),
            );
        }
        Some(_) => {}
    }
    // Unreachable nodes are already among the cluster's warnings, with a hint.
    for node in &status.nodes {
        if node.is_reachable && node.state == Some(NodeState::Failed) {
            note(MonitoringLevel::Warning, format!("{} has failed and needs an operator", node.name));
        }
        for trouble in node.troubles.iter().filter(|trouble| node.is_reachable && trouble.is_critical) {
            note(MonitoringLevel::Critical, trouble.text.clone());
        }
        // A standby may just be restarting. Its failing checks count only once the cluster warns about the node.
        let begins = format!("{} ", node.name);
        let is_standby = status.active.as_ref() != Some(&node.name);
        let may_come_back = is_standby && !status.cluster.warnings.iter().any(|warning| warning.starts_with(&begins));
        let counts = |name: &str, moves_role: bool| name == CONSENSUS_CHECK || moves_role && !may_come_back;
        // Disk space and declared services are reported as troubles, with their own severity and only once they
        // persist.
        let is_told_there = |name: &str| name == DISK_SPACE_CHECK || name.starts_with("service_");
        for (name, check) in node.checks.iter().filter(|(name, _)| !is_told_there(name)) {
            if !check.is_passing && counts(name, check.moves_role) {
                note(MonitoringLevel::Critical, format!("{} {name}: {}", node.name, check.detail));
            }
        }
    }
    if let Some(days) = status.certificate_days_left.filter(|days| *days < CERTIFICATE_WARNING_DAYS) {
        note(MonitoringLevel::Warning, format!("the certificate of {} expires in {days} days", status.me));
    }
    for warning in &status.cluster.warnings {
        note(MonitoringLevel::Warning, warning.clone());
    }
    found.sort_by_key(|(verdict, _)| std::cmp::Reverse(*verdict));
    // A critical reason also appears among the warnings.
    let mut told = std::collections::BTreeSet::new();
    found.retain(|(_, reason)| told.insert(reason.clone()));
    found
}

/// Evaluates the cluster status for monitoring. Returns the worst level and all reasons, worst first.
pub(crate) fn evaluate_status(status: &Status) -> (MonitoringLevel, Vec<String>) {
    let found = status_findings(status);
    match found.first() {
        None => {
            let active = status.active.as_deref().unwrap_or_default();
            let nodes = status.nodes.len();
            let unit = if nodes == 1 { "node" } else { "nodes" };
            let others = status.nodes.iter().filter(|node| node.kind == MemberKind::Data).count() > 1;
            let alone = if others || status.files.is_empty() { "" } else { ", mirrored directories have no copies" };
            (MonitoringLevel::Ok, vec![format!("{active} is active, {nodes} {unit}{alone}")])
        }
        Some((worst, _)) => (*worst, found.iter().map(|(_, reason)| reason.clone()).collect()),
    }
}
