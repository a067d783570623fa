//! The link to the other site of a pair (L38): what this node has heard from there, and what it tells that site.

pub(crate) mod messages;
pub(crate) mod poll;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::site::{OtherSiteStatus, SiteRole, SiteStatus};
use hasup_api::status::duration_millis;
use hasup_base::sys::clock::boot_now;
use hasup_base::types::{BootTime, WalPosition};
use hasup_ha::record::{DecisionExplanation, EventKind};
use hasup_ha::site::REPORT_MAX_AGE;
use hasup_ha::site::reaction::SiteChange;
use hasup_ha::site::{LeaseSighting, OtherSite, Site, SitePhase};
use hasup_net::peer::DaemonRunId;
use hasup_net::tls::ClusterSecret;
use hasup_store::tables::kv::RESERVED_PREFIX;
use hasup_store::tables::{Command, ReplicatedState};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::messages::{FollowerProgress, Pairing, SiteDescription, SiteNode, SiteState};
use super::errors::{format_error_chain, refusal_error};
use super::{Cluster, LEADER_WRITE_TIMEOUT};

/// The lag above which a site counts as unable to take over. It would not get the rest within the offer's timeout.
const MAX_TAKEOVER_LAG: Duration = Duration::from_secs(10);
/// The number of the writer's positions that are remembered. When it is reached, every other one is dropped.
const MAX_MARKS: usize = 1024;
/// The delay after a failed proposal, which gives this node's store time to catch up.
const PROPOSAL_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The latest response of the other site.
#[derive(Debug, Clone)]
pub(crate) struct Contact {
    pub(crate) other: OtherSite,
    pub(crate) state: SiteState,
}

/// What the control loop and the database have last found that concerns the other site.
#[derive(Debug, Clone, Default)]
pub(crate) struct LocalFacts {
    /// The end of this node's WAL, if the other site may stream from it.
    pub(crate) source: Option<WalPosition>,
    pub(crate) received: Option<WalPosition>,
    pub(crate) needs_wal_from: Option<WalPosition>,
    /// Why this site could not take over, as far as its own nodes are concerned.
    pub(crate) obstacle: Option<String>,
    pub(crate) newest_commit_ms: Option<u64>,
    pub(crate) applied_config: Option<u64>,
    pub(crate) has_services: bool,
    pub(crate) has_mirrored_files: bool,
    pub(crate) has_user_slots: bool,
    pub(crate) has_backups: bool,
}

/// Measures the lag in time on this node's own clock, so that it keeps growing while the other site is silent.
#[derive(Debug, Default)]
struct LagMarks {
    /// The writer's positions that have not arrived yet, each with the time at which it was reported, oldest first.
    pending: VecDeque<(BootTime, WalPosition)>,
    current_as_of: Option<BootTime>,
}

impl LagMarks {
    fn record_writer(&mut self, at: BootTime, position: WalPosition) {
        if self.pending.len() == MAX_MARKS {
            self.pending = self.pending.iter().copied().step_by(2).collect();
        }
        self.pending.push_back((at, position));
    }

    fn record_received(&mut self, received: WalPosition) {
        while let Some((at, _)) = self.pending.pop_front_if(|(_, position)| *position <= received) {
            self.current_as_of = Some(at);
        }
    }
}

/// This node's knowledge of the other site.
pub(crate) struct SiteLink {
    started_at: BootTime,
    contact: watch::Sender<Option<Contact>>,
    /// Why the latest attempt to reach the other site has failed.
    error: Mutex<Option<String>>,
    /// The daemon that has sent the latest response, and when. That response may have been discarded.
    heard: Mutex<Option<(DaemonRunId, BootTime)>>,
    marks: Mutex<LagMarks>,
    pub(crate) local: Mutex<LocalFacts>,
    pub(crate) lease_sighting: Mutex<LeaseSighting>,
    /// Held while the files that admit the other site to PostgreSQL are changed.
    pub(crate) admission: tokio::sync::Mutex<()>,
    is_proposing: AtomicBool,
}

impl SiteLink {
    pub(super) fn new() -> Self {
        Self {
            started_at: boot_now(),
            contact: watch::Sender::new(None),
            error: Mutex::default(),
            heard: Mutex::default(),
            marks: Mutex::default(),
            local: Mutex::default(),
            admission: tokio::sync::Mutex::default(),
            lease_sighting: Mutex::default(),
            is_proposing: AtomicBool::new(false),
        }
    }

    pub(crate) fn other_site(&self) -> Option<OtherSite> {
        self.contact.borrow().as_ref().map(|contact| contact.other)
    }

    /// Returns the latest response, if the other site counts as responding.
    pub(crate) fn fresh_state(&self) -> Option<SiteState> {
        let contact = self.contact.borrow();
        contact.as_ref().filter(|contact| contact.other.is_fresh(boot_now())).map(|contact| contact.state.clone())
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Contact>> {
        self.contact.subscribe()
    }

    /// Returns the node of the other site that this site may stream from.
    pub(crate) fn source_node(&self) -> Option<SiteNode> {
        let state = self.fresh_state().filter(|state| state.report.source.is_some())?;
        state.site.nodes.into_iter().find(|node| node.name == state.node)
    }

    /// Returns the host and port of PostgreSQL on each data node of the other site.
    pub(crate) fn other_hosts(&self, state: &ReplicatedState) -> Vec<(String, u16)> {
        let nodes = pairing_of(state).ok().flatten().map(|pairing| pairing.other.nodes).unwrap_or_default();
        nodes.into_iter().map(|node| (node.postgres_host, node.postgres_port)).collect()
    }

    /// Returns the other site's daemon that responds to this node now.
    pub(crate) fn heard_run(&self) -> Option<DaemonRunId> {
        self.heard.lock().filter(|(_, at)| boot_now().since(*at) <= REPORT_MAX_AGE).map(|(run, _)| run)
    }

    fn record_response(&self, state: SiteState) {
        let now = boot_now();
        let other = OtherSite::update(self.other_site(), state.report, now);
        if other.report != state.report {
            return;
        }
        let mut marks = self.marks.lock();
        match state.report.source {
            Some(position) => marks.record_writer(now, position),
            None if state.report.phase == SitePhase::Following => *marks = LagMarks::default(),
            None => {}
        }
        drop(marks);
        *self.error.lock() = None;
        self.contact.send_replace(Some(Contact { other, state }));
    }

    fn forget(&self) {
        self.contact.send_replace(None);
        *self.error.lock() = None;
        *self.marks.lock() = LagMarks::default();
    }

    /// Records the end of the receiver's WAL, if that is on the writer's history.
    pub(crate) fn record_received(&self, received: WalPosition) {
        self.marks.lock().record_received(received);
    }

    /// Returns the progress of this site, which follows.
    pub(crate) fn own_progress(&self) -> FollowerProgress {
        let local = self.local.lock().clone();
        let lag = self.marks.lock().current_as_of.map(|at| boot_now().since(at));
        let of_link = match self.fresh_state() {
            None => Some("it gets no response from the writing site".to_owned()),
            Some(_) if lag.is_none() => Some("it has not caught up yet".to_owned()),
            Some(_) if lag > Some(MAX_TAKEOVER_LAG) => Some("it lags too far behind".to_owned()),
            Some(_) => None,
        };
        FollowerProgress {
            received: local.received,
            needs_wal_from: local.needs_wal_from,
            lag_ms: lag.map(duration_millis),
            newest_commit_ms: local.newest_commit_ms,
            applied_config: local.applied_config,
            obstacle: local.obstacle.or(of_link),
        }
    }

    /// Returns the state of the pair, or `None` if this cluster is not paired.
    pub(crate) fn status(&self, state: &ReplicatedState) -> Option<SiteStatus> {
        let assignment = state.assignment.as_ref()?;
        let site = assignment.site.as_deref()?;
        let now = boot_now();
        let contact = self.contact.borrow().clone();
        let silent = now.since(contact.as_ref().map_or(self.started_at, |contact| contact.other.heard_at));
        let fresh = contact.as_ref().filter(|contact| contact.other.is_fresh(now)).map(|contact| &contact.state);

        let is_following = site.phase == SitePhase::Following;
        let (progress, writers_end) = if is_following {
            (Some(self.own_progress()), fresh.and_then(|other| other.report.source))
        } else {
            // The lag has grown by as much as the report has aged.
            let reported = contact.as_ref().and_then(|contact| contact.state.progress.clone());
            let aged = |it: FollowerProgress| FollowerProgress {
                lag_ms: it.lag_ms.map(|lag| lag + duration_millis(silent)),
                ..it
            };
            (reported.map(aged), self.local.lock().received.filter(|_| fresh.is_some()))
        };
        let takeover_obstacle = match &progress {
            _ if !is_following && fresh.is_none() => Some("it does not respond".to_owned()),
            Some(progress) => progress.obstacle.clone(),
            None => Some("it does not follow this site".to_owned()),
        };

        let pairing = pairing_of(state);
        let error = pairing.as_ref().err().map(ToString::to_string).or_else(|| self.error.lock().clone());
        let described = pairing.ok().flatten().map(|pairing| pairing.other);
        let received = progress.as_ref().and_then(|progress| progress.received);

        let other_role = fresh.map(|other| role_of(other.report.phase, other.receives));
        let other = contact.as_ref().map(|contact| &contact.state);
        let has_backups = self.local.lock().has_backups;
        let differs_in_backups = other.is_some_and(|other| other.has_backups != has_backups);
        let mut not_followed = match is_following {
            true => other.map(|other| other.not_followed.clone()).unwrap_or_default(),
            false => self.not_followed(state),
        };
        not_followed.extend((differs_in_backups && has_backups != is_following).then(|| "a backup target".to_owned()));
        Some(SiteStatus {
            role: role_of(site.phase, site.receives),
            term: site.term,
            receiver: site.receives.then(|| super::member_name(assignment.node, state)),
            is_forced: site.forced_over.is_some(),
            other: OtherSiteStatus {
                name: described.as_ref().map(|other| other.name.clone()).unwrap_or_default(),
                nodes: described.into_iter().flat_map(|other| other.nodes).map(|node| node.name).collect(),
                role: other_role,
                silent_ms: duration_millis(silent),
                error: error.filter(|_| other_role.is_none()),
            },
            lag_ms: progress.as_ref().and_then(|progress| progress.lag_ms),
            lag_bytes: writers_end.zip(received).map(|(end, received)| end.lsn.0.saturating_sub(received.lsn.0)),
            newest_commit_ms: progress.as_ref().and_then(|progress| progress.newest_commit_ms),
            takeover_obstacle,
            not_followed,
        })
    }

    /// Returns what this cluster has that the other site does not get.
    pub(crate) fn not_followed(&self, state: &ReplicatedState) -> Vec<String> {
        let has_keys = state.table.list(b"").any(|(key, _)| !key.starts_with(RESERVED_PREFIX));
        let LocalFacts { has_services, has_mirrored_files, has_user_slots, .. } = *self.local.lock();
        let kinds = [
            (has_keys, "keys"),
            (has_services, "Consul's catalog"),
            (has_mirrored_files, "mirrored files"),
            (has_user_slots, "replication slots"),
        ];
        kinds.into_iter().filter(|(is_used, _)| *is_used).map(|(_, name)| name.to_owned()).collect()
    }
}

fn role_of(phase: SitePhase, receives: bool) -> SiteRole {
    match phase {
        SitePhase::Writing if receives => SiteRole::TakingOver,
        SitePhase::Writing => SiteRole::Writing,
        SitePhase::HandingOver | SitePhase::Resigned { .. } => SiteRole::HandingOver,
        SitePhase::Asking => SiteRole::Asking,
        SitePhase::Following => SiteRole::Following,
        SitePhase::Conflict => SiteRole::Conflict,
    }
}

/// Returns this cluster's state in its pair, or `None` if it is not paired.
pub(crate) fn site_of(state: &ReplicatedState) -> Option<&Site> {
    state.assignment.as_ref()?.value.site.as_deref()
}

/// Returns whether this cluster's assigned node is a receiver, so that no node is a primary.
pub(crate) fn has_receiver(state: &ReplicatedState) -> bool {
    site_of(state).is_some_and(|site| site.receives)
}

/// Returns whether this cluster is the site of a pair that follows the other.
pub(crate) fn is_following(state: &ReplicatedState) -> bool {
    site_of(state).is_some_and(|site| site.phase == SitePhase::Following)
}

/// Returns the record of the other site, or `None` if this cluster is not paired.
pub(crate) fn pairing_of(state: &ReplicatedState) -> Result<Option<Pairing>, ApiError> {
    if site_of(state).is_none() {
        return Ok(None);
    }
    Ok(state.record()?)
}

/// Returns the record of the other site with the pairing secret. Fails if this cluster is not paired.
pub(crate) fn require_pairing(cluster: &Cluster) -> Result<(Pairing, ClusterSecret), ApiError> {
    let Some(pairing) = pairing_of(&cluster.store.state())? else {
        return Err(not_paired_error());
    };
    let secret = pairing.secret(&cluster.secret.keyring()).map_err(|error| {
        ApiError::new(ErrorCode::Internal, format!("the pairing secret is unusable: {}", format_error_chain(&error)))
    })?;
    Ok((pairing, secret))
}

pub(crate) fn not_paired_error() -> ApiError {
    refusal_error(
        "This cluster has no second site. Nothing was done. `hasup start --follow ADDRESS` on another machine creates one",
    )
}

/// Fails if this cluster is paired. `what` names the refused operation, at the start of a sentence.
pub(crate) fn require_unpaired(state: &ReplicatedState, what: &str) -> Result<(), ApiError> {
    if site_of(state).is_none() {
        return Ok(());
    }
    Err(refusal_error(format!(
        "{what} is not possible while the cluster has a second site. Nothing was changed. Run `hasup site unpair` at the \
         writing site first. Afterwards, destroy the other site's nodes, and create it again with `hasup start --follow`"
    )))
}

/// Describes this cluster for the other site.
pub(crate) fn describe_own_site(state: &ReplicatedState) -> SiteDescription {
    let data_nodes = state.members.values().filter(|member| member.capabilities().holds_data);
    SiteDescription {
        id: state.identity.as_ref().map(|identity| identity.id.clone()).unwrap_or_default(),
        name: state.cluster_name(),
        nodes: data_nodes.map(|member| SiteNode::from(&**member)).collect(),
        ca: state.trust.as_ref().map(|trust| trust.ca_certificates.concat()).unwrap_or_default(),
    }
}

/// Proposes `change` in the background, unless an earlier proposal is still on its way. The control loop plans it again
/// until it has taken effect or is obsolete.
pub(crate) fn propose_change(cluster: &Arc<Cluster>, change: SiteChange) {
    if cluster.site.is_proposing.swap(true, Ordering::AcqRel) {
        return;
    }
    let this = Arc::clone(cluster);
    cluster.tasks.spawn("site change", async move {
        let SiteChange { expected, assignment, why } = change;
        let event = why.clone().map(|why| this.new_history_event(EventKind::Site, assignment.generation, why));
        let command = Command::SetAssignment { expected, assignment };
        let written = this.store.write(command, event, LEADER_WRITE_TIMEOUT).await;

        let mut records = this.store.records();
        let applied = records.wait_for(|applied| applied.state.assignment_index() != expected);
        let _may_have_failed = tokio::time::timeout(PROPOSAL_RETRY_DELAY, applied).await.map(drop);
        match (written, why) {
            (Ok(hasup_store::tables::CommandReply::Applied { .. }), Some(DecisionExplanation { facts, step, .. })) => {
                tracing::info!(because = facts.join("; "), "{step}");
            }
            (Ok(_), _) => {}
            (Err(error), _) => tracing::debug!(%error, "could not change the state of this site, retrying"),
        }
        this.site.is_proposing.store(false, Ordering::Release);
        this.signals.wake_control_loop.notify_one();
    });
}

#[cfg(test)]
mod tests {
    use hasup_base::types::{Lsn, Timeline};

    use super::*;

    #[test]
    fn data_is_as_current_as_the_newest_position_that_has_arrived() {
        let at = |lsn| WalPosition { timeline: Timeline(2), lsn: Lsn(lsn) };
        let mut marks = LagMarks::default();
        for second in 1..=3000 {
            marks.record_writer(BootTime::from_millis(second * 1000), at(second * 10));
        }

        marks.record_received(at(9));
        assert_eq!(marks.current_as_of, None);
        marks.record_received(at(29_995));
        assert_eq!(marks.current_as_of, Some(BootTime::from_millis(2_999_000)));
        assert_eq!(marks.pending.len(), 1);
    }
}
