//! The responses to the other site of a pair, and to a new cluster that asks to become that site.

use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_base::gate::Gate;
use hasup_base::sys::clock::{boot_now, wall_now};
use hasup_base::types::Timeline;
use hasup_ha::quorum::majority_of_every;
use hasup_ha::record::{Assignment, MinorityPolicy};
use hasup_ha::site::{Site, SitePhase};
use hasup_net::peer::site::OpenedRequest;
use hasup_net::tls::ClusterSecret;
use hasup_postgres::other_site;
use hasup_store::tables::{ReplicatedState, releases};
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use super::{begin_handover, change_assignment};
use crate::backup::BackupParts;
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::cluster::operations::registry::running_operations;
use crate::cluster::site::messages::{Pairing, PairingGrant, PairingRequest, PairingResponse, SiteCall, SiteState};
use crate::cluster::site::poll::STATE_HOLD_TIME;
use crate::cluster::site::{LocalFacts, describe_own_site, not_paired_error, pairing_of, require_pairing, site_of};
use crate::cluster::{Cluster, member_name};
use crate::database::LocalDatabase;
use crate::database::password::AppPasswordSync;
use crate::database::site::{admit_other_site, config_version, shared_config, site_password};
use crate::database::tls::nodes_use_password;

/// Timeout for creating the other site's role, whose commit waits for the synchronous standbys.
const ROLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Responds to the other site.
pub(crate) struct SiteService {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    passwords: Arc<AppPasswordSync>,
    backup: Arc<BackupParts>,
    /// Held while a request to pair is handled, so that the role and the record get the same secret.
    pairing: tokio::sync::Mutex<()>,
}

fn to_json(result: Result<impl Serialize, ApiError>) -> Result<serde_json::Value, ApiError> {
    serde_json::to_value(result?).map_err(failure)
}

fn failure(error: impl std::error::Error) -> ApiError {
    ApiError::new(ErrorCode::Unavailable, format_error_chain(&error))
}

impl SiteService {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        database: &Arc<LocalDatabase>,
        passwords: &Arc<AppPasswordSync>,
        backup: &Arc<BackupParts>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            passwords: Arc::clone(passwords),
            backup: Arc::clone(backup),
            pairing: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the encrypted response to an encrypted request, or `None` unless that is from the other site.
    pub(crate) async fn respond(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (_, secret) = require_pairing(&self.cluster).ok()?;
        let request = OpenedRequest::open(&secret, sealed)?;
        let response = match request.decode() {
            Ok(call) => self.handle(call, &secret).await,
            Err(_) => Err(refusal_error("the other site runs a release of hasup that does not know this request")),
        };
        request.seal_response(&secret, &response).ok()
    }

    async fn handle(&self, call: SiteCall, secret: &ClusterSecret) -> Result<serde_json::Value, ApiError> {
        let cluster = &self.cluster;
        let is_excluded = cluster.heartbeats.superseding_epoch().is_some()
            || !cluster.store.state().members.contains_key(&cluster.local_node.me);
        if is_excluded {
            let message = format!("{} is no member of the other site any more", cluster.local_node.name);
            return Err(ApiError::new(ErrorCode::Unavailable, message));
        }

        match call {
            SiteCall::State { known, must_confirm } => {
                to_json(self.wait_for_news(known.as_deref(), must_confirm).await)
            }
            SiteCall::History(timeline) => to_json(self.history_file(timeline)),
            SiteCall::Checkpoint => to_json(self.database.checkpoint().await.map_err(failure)),
            SiteCall::Requirements => {
                to_json(self.database.requirements.query_base_backup_requirements().await.map_err(failure))
            }
            SiteCall::Config => to_json(shared_config(cluster, &self.passwords, secret).await),
            SiteCall::Switchover { term } => to_json(begin_handover(cluster, &self.backup, term).await),
        }
    }

    /// Returns this site's state once it differs from `known` in more than positions and times, or after a second.
    async fn wait_for_news(&self, known: Option<&SiteState>, must_confirm: bool) -> Result<SiteState, ApiError> {
        let essence = |state: &SiteState| {
            let report = hasup_ha::site::SiteReport { source: None, ..state.report };
            let progress = state.progress.as_ref().map(|it| (it.applied_config, it.obstacle.clone()));
            let timeline = state.report.source.map(|end| end.timeline);
            (report, timeline, state.is_lease_holder, state.hears, state.config_version, progress)
        };
        let deadline = Instant::now() + STATE_HOLD_TIME;
        // The control loop runs a round after each change of the store or the role.
        let mut rounds = self.cluster.signals.rounds.subscribe();
        while known.map(essence) == Some(essence(&self.own_state()?)) {
            if !matches!(timeout_at(deadline, rounds.changed()).await, Ok(Ok(()))) {
                break;
            }
        }

        if must_confirm {
            self.cluster.store.read().await?;
        }
        self.own_state()
    }

    fn own_state(&self) -> Result<SiteState, ApiError> {
        let cluster = &self.cluster;
        let state = cluster.store.state();
        let (assignment, site) = state.assignment.as_ref().zip(site_of(&state)).ok_or_else(not_paired_error)?;
        let me = cluster.local_node.me;
        let has_lease = cluster.heartbeats.view().lease.is_some_and(|(_, end)| end > boot_now());
        let is_lease_holder = assignment.node == me && has_lease;

        let LocalFacts { source, has_backups, .. } = *cluster.site.local.lock();
        // The control loop may not have seen the latest assignment yet.
        let source = source.filter(|end| assignment.node == me && end.timeline == assignment.timeline);
        let is_source = site.phase != SitePhase::Following && site.phase != SitePhase::Conflict;
        Ok(SiteState {
            report: site.report(source.filter(|_| is_source)),
            site: describe_own_site(&state),
            node: member_name(me, &state),
            run: cluster.local_node.start,
            hears: cluster.site.heard_run(),
            is_lease_holder,
            has_quorum: majority_of_every(&assignment.voter_sets, |node| {
                cluster.current_heartbeat_report(node).is_some()
            }),
            receives: site.receives,
            config_version: config_version(&state),
            not_followed: cluster.site.not_followed(&state),
            has_backups,
            progress: (site.phase == SitePhase::Following).then(|| cluster.site.own_progress()),
        })
    }

    /// Returns the history of `timeline`. After a later promotion, a comparison with it could show a false divergence.
    fn history_file(&self, timeline: Timeline) -> Result<String, ApiError> {
        let is_current = self.own_state()?.report.source.is_some_and(|end| end.timeline == timeline);
        let file = self.database.read_timeline_history_file(timeline).map_err(failure)?.filter(|_| is_current);
        let file =
            file.ok_or_else(|| refusal_error(format!("the other site does not write timeline {timeline} now")))?;
        Ok(String::from_utf8_lossy(&file).into_owned())
    }

    /// Returns the response to a request to pair. Both are JSON.
    pub(crate) async fn respond_to_pairing(&self, request: &[u8]) -> Vec<u8> {
        let response = match serde_json::from_slice(request) {
            Ok(request) => self.pair(request).await.unwrap_or_else(|error| PairingResponse::Refused(error.message)),
            Err(_) => PairingResponse::Refused("it runs another release of hasup".to_owned()),
        };
        serde_json::to_vec(&response).unwrap_or_default()
    }

    async fn pair(&self, request: PairingRequest) -> Result<PairingResponse, ApiError> {
        let cluster = &self.cluster;
        let verified =
            request.token.verify(cluster.store.state().tokens.values().map(AsRef::as_ref), wall_now()).cloned();
        verified.map_err(|_| {
            refusal_error("the token is wrong or has expired; `hasup token create` there makes a new one")
        })?;
        if !cluster.local_node.has_database {
            return Err(refusal_error("it has no database"));
        }

        let _alone = self.pairing.lock().await;
        let state = cluster.store.read().await?;
        let assignment = state.assignment.as_ref().ok_or_else(|| refusal_error("it is being started"))?;
        if let Some(active) = state.members.get(&assignment.node).filter(|it| it.id != cluster.local_node.me) {
            return Ok(PairingResponse::AskInstead(active.peer_addresses.clone()));
        }
        if request.version != env!("CARGO_PKG_VERSION") {
            let own = env!("CARGO_PKG_VERSION");
            return Err(refusal_error(format!("it runs hasup {own}, and this machine {}", request.version)));
        }
        if let Some(major) = self.database.major_version().filter(|major| *major != request.postgres_major) {
            return Ok(PairingResponse::WrongPostgres(major));
        }
        if pairing_of(&state)?.is_some_and(|pairing| pairing.has_responded) {
            return Err(refusal_error("it has a second site already; `hasup site unpair` there ends that pairing"));
        }
        paired_assignment(&state, assignment)?;

        // Neither the role nor the record has any effect until the assignment has a site.
        let secret = ClusterSecret::generate().map_err(failure)?;
        // The end of a former pairing must not drop the new role.
        let admission = cluster.site.admission.lock().await;
        other_site::create_role(&self.database.postgres, &site_password(&secret), ROLE_TIMEOUT)
            .await
            .map_err(failure)?;
        let fact = format!("the cluster {} asked to follow, with the token {}", request.site.name, request.token.id());
        let pairing = Pairing::new(&secret, &cluster.secret.current(), request.site).map_err(failure)?;
        cluster.update_record(|_| Ok(Some(pairing.clone())), None).await?;
        change_assignment(cluster, &fact, "this cluster gets a second site", paired_assignment).await?;
        drop(admission);
        admit_other_site(cluster, &self.database).await?;

        let state = cluster.store.state();
        Ok(PairingResponse::Granted(Box::new(PairingGrant {
            secret,
            state: self.own_state()?,
            timeline: state.assignment.as_ref().map_or(assignment.timeline, |current| current.timeline),
            system_identifier: state.identity.as_ref().and_then(|identity| identity.system_identifier),
            postgres: (*state.postgres.value).clone(),
        })))
    }
}

/// Returns the assignment of the first site of a pair, or why this cluster cannot become one.
fn paired_assignment(state: &ReplicatedState, current: &Assignment) -> Result<Assignment, ApiError> {
    let why = if let Some(old) = releases::member_too_old_for(state, Gate::Sites) {
        format!("{} runs hasup {}; upgrade all nodes first", old.name, old.version)
    } else if state.options.minority.policy == MinorityPolicy::Active {
        "it has the option minority=active, with which a node could write beside the other site".to_owned()
    } else if nodes_use_password(state) {
        "its PostgreSQL uses an operator's certificates, which a second site does not support".to_owned()
    } else if let Some(operation) = running_operations(state).first() {
        format!("it is busy: {operation}")
    } else if !current.opened
        || current.site_phase().is_some_and(|phase| phase != SitePhase::Writing)
        || current.receives()
    {
        "it has no established primary now".to_owned()
    } else {
        return Ok(current.with_site(Site::first(current.timeline)));
    };
    Err(refusal_error(why))
}
