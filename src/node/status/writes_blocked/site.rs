//! The diagnosis at a paired site. Following the other site blocks no writes, but the loss of the receiver or of the
//! quorum is diagnosed as that of an active node is.

use std::time::Duration;

use hasup_api::site::{OtherSiteStatus, SiteRole};
use hasup_api::status::Status;
use hasup_api::writes_blocked::{WritesBlocked, WritesBlockedReason};
use hasup_ha::heartbeat::NodeReport;
use hasup_ha::record::Assignment;
use hasup_ha::site::SitePhase;
use hasup_ha::site::reaction::OFFER_TIMEOUT;

use super::{
    BlockedWritesDiagnosisInputs, QuorumDiagnosis, diagnose_member, diagnose_no_quorum, diagnose_stale_assignment,
    writes_blocked_by,
};

/// The time after which a site switchover counts as stuck. If the sites are in contact, the other has taken over or
/// refused long before.
pub(super) const STUCK_AFTER: Duration = OFFER_TIMEOUT.saturating_mul(2);

/// Diagnoses a member of a paired site, whose latest assignment is `assignment`.
pub(super) fn diagnose_paired(
    status: &Status,
    facts: &BlockedWritesDiagnosisInputs<'_>,
    assignment: &Assignment,
) -> Option<WritesBlocked> {
    let (Some(site), Some(pair)) = (assignment.site.as_deref(), &status.site) else {
        return diagnose_member(status, facts);
    };
    let found =
        if site.receives { diagnose_receiver(status, facts, assignment) } else { diagnose_member(status, facts) };

    // Each change of the site's role replaces its assignment, which would otherwise look like a local failover.
    let is_role_changing = site.receives || site.phase != SitePhase::Writing || site.required_wal.is_some();
    let is_explained = found.as_ref().map_or(site.receives, |it| it.reason == WritesBlockedReason::Failover);
    if !is_role_changing || !is_explained {
        return found;
    }
    diagnose_phase(site.phase, &pair.other).or(found)
}

/// Returns why the site has no working receiver, if that is so.
fn diagnose_receiver(
    status: &Status,
    facts: &BlockedWritesDiagnosisInputs<'_>,
    assignment: &Assignment,
) -> Option<WritesBlocked> {
    if !status.cluster.majority {
        return Some(diagnose_no_quorum(status, facts, assignment));
    }
    if facts.has_stale_assignment {
        // Each new timeline of the other site starts a generation here.
        let is_following = assignment.site_phase() == Some(SitePhase::Following);
        return diagnose_stale_assignment(status, facts, assignment).filter(|_| !is_following);
    }

    let receiver = status.nodes.iter().find(|node| node.id == assignment.node)?;
    let diagnosis = QuorumDiagnosis { status, facts, assignment, active: receiver };
    let has_role = |report: &NodeReport| report.resigned < assignment.generation;
    let is_receiving = receiver.can_receive() && diagnosis.report(receiver).is_some_and(has_role);
    (!is_receiving && !diagnosis.is_leased_out_of_reach()).then(|| diagnosis.without_active_node())
}

/// Returns why no site writes while this one is in `phase` and has no primary.
fn diagnose_phase(phase: SitePhase, other: &OtherSiteStatus) -> Option<WritesBlocked> {
    let name = &other.name;
    let wait = "Wait a few seconds. `hasup site` shows the state of both sites.";
    Some(match phase {
        SitePhase::Following if other.role != Some(SiteRole::Following) => return None,
        SitePhase::Following => writes_blocked_by(
            WritesBlockedReason::NoWritingSite,
            &format!("this site and {name} both follow"),
            "Compare `hasup site` at both sites, then run `hasup site promote --accept-loss` at the one with the newest \
             commit.",
        ),
        SitePhase::Writing => {
            writes_blocked_by(WritesBlockedReason::SiteSwitchover, "this site is about to promote a node", wait)
        }
        SitePhase::HandingOver | SitePhase::Resigned { .. } => {
            writes_blocked_by(WritesBlockedReason::SiteSwitchover, &format!("they are moving to the site {name}"), wait)
        }
        SitePhase::Asking => writes_blocked_by(
            WritesBlockedReason::SiteUnconfirmed,
            &format!(
                "this site waits for {name} to confirm that it has not taken over. {name} {}",
                other.describe_role()
            ),
            &format!(
                "Start {name} or repair the network. If you are certain that it was not promoted, run `hasup site \
                 resume`; otherwise both sites would write."
            ),
        ),
        SitePhase::Conflict => writes_blocked_by(
            WritesBlockedReason::SiteConflict,
            &format!("this site and {name} were both promoted by force, and have stopped"),
            "Run `hasup site promote --accept-loss` at the site whose data you keep. The other then follows, and \
             preserves its own commits for `hasup salvage`.",
        ),
    })
}

/// Returns the diagnosis of a site switchover that has lasted for [`STUCK_AFTER`].
pub(super) fn diagnose_stuck_switchover(status: &Status, assignment: &Assignment) -> Option<WritesBlocked> {
    let other = &status.site.as_ref()?.other;
    let name = &other.name;
    let (cause, next) = match assignment.site_phase()? {
        SitePhase::Resigned { .. } => (
            format!("this site has handed over, and has no answer from {name}, which {}", other.describe_role()),
            format!(
                "Run `hasup site` at {name}, which may be writing, and let the sites reach each other. Only if {name} \
                 is lost, run `hasup site promote --accept-loss` here."
            ),
        ),
        SitePhase::HandingOver
        | SitePhase::Writing
        | SitePhase::Asking
        | SitePhase::Following
        | SitePhase::Conflict => (
            "the change of the writing site does not finish at this site".to_owned(),
            "Start the nodes that are down. `hasup why` shows what each node is waiting for.".to_owned(),
        ),
    };
    Some(writes_blocked_by(WritesBlockedReason::SiteSwitchoverStuck, &cause, &next))
}

/// Rewords `found` for a site that follows, whose faults block no writes.
pub(super) fn reword_for_follower(found: WritesBlocked) -> WritesBlocked {
    if found.reason == WritesBlockedReason::NoWritingSite {
        return found;
    }
    WritesBlocked {
        summary: found.summary.replacen("Writes are blocked", "Following is disrupted", 1),
        next: found.next.replace("the cluster may be accepting writes", "this site may be following"),
        ..found
    }
}
