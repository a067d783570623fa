//! Keeps this node's PostgreSQL on the operator's certificates, and reports files that are unusable or expire soon.
//!
//! Each node follows two facts in the store: whether the nodes log in by password, and the [`TlsRecord`]. A node that
//! was down, or joins later, therefore needs no step of the command that changed them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::problem::{Problem, ProblemCode};
use hasup_api::status::format_unix_time;
use hasup_base::gate::Gate;
use hasup_base::sys::clock::wall_now;
use hasup_base::sys::coalesced_sleep::sleep_about;
use hasup_base::types::NodeId;
use hasup_postgres::config::access;
use hasup_postgres::config::certificate_check::check_authorities;
use hasup_postgres::config::operator_tls::{self, OperatorTls, TlsInstaller, TlsReport};
use hasup_postgres::config::settings::{FETCH_ROLE, REPLICATION_ROLE, REWIND_ROLE};
use hasup_postgres::layout::remove_file;
use hasup_postgres::{PgError, PostgresLayout, file_error, password};
use hasup_relay::certificate_fingerprint;
use hasup_store::tables::releases::all_members_support;
use hasup_store::tables::{ReplicatedState, StoredRecord, UnreadableRecord};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::password::AppPasswordSync;
use super::{LocalDatabase, SHORT_QUERY_TIMEOUT, SQL_TIMEOUT};
use crate::cluster::Cluster;
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::cluster::operations::held_back_node;
use crate::cluster::problem_source::{LastCheck, Observation};

/// The interval for reading the operator's files.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The longest time between two results: the interval, and a round in which the store and PostgreSQL time out.
const RESULT_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The time that a standby gets to replay the nodes' password.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The operator's certificates. The record is created before the nodes change to passwords, has content only after all
/// of them have, and is never deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TlsRecord {
    pub(crate) settings: OperatorTls,
}

impl StoredRecord for TlsRecord {
    const NAME: &'static str = "postgres.tls";
}

/// The fingerprint of the operator's certificate that each node presents. The pools accept no other one of that CA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PresentedCertificates {
    by_node: BTreeMap<NodeId, String>,
}

impl StoredRecord for PresentedCertificates {
    const NAME: &'static str = "postgres.tls.presented";
}

/// Returns the fingerprints of the operator's certificates that the members present.
pub(crate) fn announced_fingerprints(state: &ReplicatedState) -> BTreeSet<String> {
    // An unreadable record has its own warning, and admits no server.
    let record = state.record::<PresentedCertificates>().ok().flatten().unwrap_or_default();
    let of_members = record.by_node.into_iter().filter(|(node, _)| state.members.contains_key(node));
    of_members.map(|(_, fingerprint)| fingerprint).collect()
}

/// Returns whether the servers may present certificates of the operator's CA, and announce them. If that is unknown,
/// they may.
pub(crate) fn has_server_ca(state: &ReplicatedState) -> bool {
    match state.record::<TlsRecord>() {
        Ok(Some(record)) => record.settings.server_ca.is_some(),
        Ok(None) => has_adopted_tls(state) && state.record_index::<PresentedCertificates>() > 0,
        Err(_) => true,
    }
}

/// Returns whether the cluster keeps the TLS settings of an adopted database.
pub(crate) fn has_adopted_tls(state: &ReplicatedState) -> bool {
    nodes_use_password(state) && state.record_index::<TlsRecord>() == 0
}

/// A step of `hasup postgres tls set` on one node. Each is idempotent, and answered with `Result<(), ApiError>`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TlsRequest {
    /// Check that the node could use these settings.
    Check(OperatorTls),
    /// Set the nodes' password in PostgreSQL, or on a standby wait for it.
    SetPassword,
    /// Follow the store, and confirm that PostgreSQL asks the nodes for their password.
    ConfirmPasswordLogin,
    /// Follow the store, and confirm that its settings are in use.
    Install,
}

/// Returns whether the nodes log in to each other's PostgreSQL by password.
pub(crate) fn nodes_use_password(state: &ReplicatedState) -> bool {
    state.trust.as_ref().is_some_and(|trust| trust.nodes_use_password)
}

/// Returns whether PostgreSQL verifies client certificates with another CA than the cluster's.
pub(crate) fn has_client_ca(state: &ReplicatedState, is_adopted: bool) -> bool {
    match state.record::<TlsRecord>() {
        Ok(Some(record)) => record.settings.client_ca.is_some(),
        // An adopted database with its own TLS settings has no record.
        Ok(None) | Err(_) => is_adopted && nodes_use_password(state),
    }
}

/// The TLS configuration that the replicated store prescribes for this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Goal {
    uses_password: bool,
    settings: OperatorTls,
}

impl Goal {
    fn of(state: &ReplicatedState) -> Result<Self, UnreadableRecord> {
        let settings = state.record::<TlsRecord>()?.unwrap_or_default().settings;
        Ok(Self { uses_password: nodes_use_password(state), settings })
    }
}

/// The memory between rounds.
struct Progress {
    installer: TlsInstaller,
    /// The latest goal that a quorum has confirmed. A store can go back in time after a crash or during its repair.
    confirmed: Option<Goal>,
    /// Whether all standbys were seen to stream with a password login.
    are_standbys_reconnected: bool,
}

/// Applies the operator's certificates on this node.
pub(crate) struct TlsSync {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    passwords: Arc<AppPasswordSync>,
    /// Held for a round, and for a check of new settings.
    progress: tokio::sync::Mutex<Progress>,
    problems: parking_lot::Mutex<Vec<Problem>>,
    last_check: LastCheck,
}

impl TlsSync {
    pub(super) fn new(cluster: &Arc<Cluster>, database: &Arc<LocalDatabase>, passwords: &Arc<AppPasswordSync>) -> Self {
        let installer = TlsInstaller::new(Arc::clone(&database.postgres));
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            passwords: Arc::clone(passwords),
            progress: tokio::sync::Mutex::new(Progress { installer, confirmed: None, are_standbys_reconnected: false }),
            problems: parking_lot::Mutex::default(),
            last_check: LastCheck::every(RESULT_INTERVAL_MAX),
        }
    }

    /// Returns the problems of the latest round.
    pub(crate) fn observation(&self) -> Observation {
        let problems = self.problems.lock().clone();
        self.last_check.observation(problems)
    }

    /// Follows the store and the operator's files. Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let indexes = |state: &ReplicatedState| {
            (state.trust.as_ref().map_or(0, |trust| trust.index), state.record_index::<TlsRecord>())
        };
        let mut records = self.cluster.store.records();
        loop {
            let known = indexes(&self.cluster.store.state());
            let _shown_by_the_status = self.run_round().await;

            let changed = async { records.wait_for(|applied| indexes(&applied.state) != known).await.map(drop) };
            tokio::select! {
                changed = changed => if changed.is_err() { return },
                () = sleep_about(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Takes one step of the command on this node.
    pub(crate) async fn handle(&self, request: &TlsRequest) -> Result<(), ApiError> {
        if !self.cluster.local_node.has_database {
            return Err(refusal_error("it has no database"));
        }

        let holds_database = self.cluster.local_node.holds_database();
        match request {
            TlsRequest::Check(settings) if holds_database => {
                let progress = self.progress.lock().await;
                progress.installer.check(settings, wall_now()).await.map_err(refusal)
            }
            TlsRequest::SetPassword if holds_database => self.set_password().await,
            TlsRequest::ConfirmPasswordLogin if self.cluster.local_node.has_current_database() => {
                self.follow_store_now().await?;
                let progress = self.progress.lock().await;
                progress.installer.confirm_password_login().await.map_err(refusal)
            }
            TlsRequest::Install => self.follow_store_now().await,
            TlsRequest::Check(_) | TlsRequest::SetPassword | TlsRequest::ConfirmPasswordLogin => Ok(()),
        }
    }

    async fn follow_store_now(&self) -> Result<(), ApiError> {
        let state = self.cluster.store.read().await?;
        let goal = Goal::of(&state)?;
        self.progress.lock().await.confirmed = Some(goal);
        self.run_round().await
    }

    async fn set_password(&self) -> Result<(), ApiError> {
        let postgres = &self.database.postgres;
        let secret = self.passwords.derive_nodes_password();
        if self.is_active() {
            password::set_for_node_roles(postgres, &secret, SQL_TIMEOUT).await.map_err(refusal)?;
        }

        // After a failover, any standby may be the source from which another fetches WAL (L12).
        let deadline = Instant::now() + REPLAY_TIMEOUT;
        for role in [REPLICATION_ROLE, FETCH_ROLE, REWIND_ROLE] {
            loop {
                let login = password::role_login(postgres, role, SHORT_QUERY_TIMEOUT).await.map_err(refusal)?;
                if login.is_some_and(|login| login.has_password(&secret)) {
                    break;
                }
                if Instant::now() >= deadline {
                    return Err(ApiError::new(
                        ErrorCode::Unavailable,
                        "its PostgreSQL has not received the nodes' password",
                    ));
                }
                sleep(REPLAY_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    fn is_active(&self) -> bool {
        self.cluster.role.plan.borrow().serves_until.is_some()
    }

    /// Applies the goal and publishes the problems. Fails if a part of the goal is not in use.
    async fn run_round(&self) -> Result<(), ApiError> {
        let mut progress = self.progress.lock().await;
        let (failures, warnings) = match self.apply(&mut progress).await {
            Ok(Some((settings, report))) => {
                let mut failures = failures(&report);
                failures.extend(self.announce_certificate(&report).await.err().map(announcement_failure));
                (failures, expiry_warnings(&settings, &report, wall_now()))
            }
            Ok(None) => (Vec::new(), Vec::new()),
            Err(error) => {
                let message =
                    format!("could not update the certificate files, retrying: {}", format_error_chain(&error));
                (vec![problem("files", message)], Vec::new())
            }
        };
        let result = failures.first().map_or(Ok(()), |failure| Err(refusal_error(failure.message.clone())));

        let problems = [failures, warnings].concat();
        let before = std::mem::replace(&mut *self.problems.lock(), problems.clone());
        for new in problems.iter().filter(|new| before.iter().all(|old| old.message != new.message)) {
            tracing::warn!("{}", new.message);
        }
        // Without a quorum, a new daemon has not looked at the operator's files.
        if progress.confirmed.is_some() || self.cluster.store.state().record_index::<TlsRecord>() == 0 {
            self.last_check.record();
        }
        result
    }

    /// Tells the other nodes which certificate this one presents.
    async fn announce_certificate(&self, report: &TlsReport) -> Result<(), ApiError> {
        let me = self.cluster.local_node.me;
        let state = self.cluster.store.state();
        let certificate = if has_adopted_tls(&state) {
            // The operator reloads these files, so only the server knows which it has loaded.
            let is_responding = self.database.last_observation().live_facts().is_some();
            if !is_responding || !all_members_support(&state, Gate::DatabaseService) {
                return Ok(());
            }
            let Some(certificate) = operator_tls::probe_own_certificate(&self.database.postgres).await else {
                return Ok(());
            };
            Some(certificate)
        } else {
            report.certificate.clone()
        };

        let fingerprint = certificate.as_deref().map(certificate_fingerprint);
        let announced = state.record::<PresentedCertificates>()?.unwrap_or_default();
        if announced.by_node.get(&me) == fingerprint.as_ref() {
            return Ok(());
        }

        let change = |record: Option<PresentedCertificates>| {
            let mut record = record.unwrap_or_default();
            record.by_node.remove(&me);
            record.by_node.extend(fingerprint.clone().map(|fingerprint| (me, fingerprint)));
            Ok(Some(record))
        };
        self.cluster.update_record(change, None).await
    }

    /// Returns the settings for this node and what became of them, or `None` if there is nothing to apply.
    async fn apply(&self, progress: &mut Progress) -> Result<Option<(OperatorTls, TlsReport)>, PgError> {
        let postgres = &self.database.postgres;

        // An unreadable record has its own warning. Like a missing quorum, it leaves the confirmed goal in force.
        let stored = Goal::of(&self.cluster.store.state()).ok();
        if stored != progress.confirmed {
            if stored == Some(Goal::default()) && !postgres.run_blocking(operator_tls::has_files).await? {
                return Ok(None);
            }
            if let Ok(state) = self.cluster.store.read().await
                && let Ok(goal) = Goal::of(&state)
            {
                progress.confirmed = Some(goal);
            }
        }
        let Some(Goal { uses_password, mut settings }) = progress.confirmed.clone() else { return Ok(None) };

        if uses_password {
            let passwords = Arc::clone(&self.passwords);
            let write = move |layout: &PostgresLayout| {
                let path = layout.nodes_passfile();
                passwords.write_replication_passfile().map_err(file_error("write", &path))
            };
            postgres.run_blocking(write).await?;
        }

        if !self.cluster.local_node.holds_database() {
            // The pool of a witness must verify the primary, but serves only programs on its own machine.
            settings.certificate = None;
            settings.client_ca = None;
        }
        let is_responding = self.database.last_observation().live_facts().is_some();
        let report = progress.installer.install(&settings, is_responding, wall_now()).await?;

        if !uses_password && !nodes_use_password(&self.cluster.store.state()) {
            // The cluster was recovered on a node that had missed the change. A server that has trusted the operator's
            // CA still asks for passwords until its next start.
            postgres.run_blocking(|layout| remove_file(&layout.nodes_passfile())).await?;
        }
        // The task for the access rules does the same a little later, and reports a failure.
        let _reported = access::refresh(postgres, SHORT_QUERY_TIMEOUT).await;

        if settings != OperatorTls::default() && !progress.are_standbys_reconnected && self.is_active() {
            let state = self.cluster.store.state();
            let data_nodes = state.members.values().filter(|member| member.capabilities().holds_data).count();
            let standbys = data_nodes.saturating_sub(1 + usize::from(held_back_node(&state).is_some()));
            match operator_tls::reconnect_next_standby(postgres, standbys).await {
                Ok(is_done) => progress.are_standbys_reconnected = is_done,
                Err(error) => tracing::debug!(%error, "could not reconnect a standby by password, retrying"),
            }
        }
        Ok(Some((settings, report)))
    }
}

fn refusal(error: impl std::error::Error) -> ApiError {
    refusal_error(format_error_chain(&error))
}

fn problem(name: &str, message: String) -> Problem {
    Problem::new(ProblemCode::PostgresCertificate, message).named(name)
}

fn announcement_failure(error: ApiError) -> Problem {
    let message = format!(
        "the cluster does not know this node's new certificate, so the pools open no connections to it. hasup keeps \
         trying: {error}"
    );
    problem("announcement", message)
}

/// Returns a problem for each part of the settings that is not in use.
fn failures(report: &TlsReport) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(error) = &report.certificate_failure {
        let consequence = match report.validity {
            Some(_) => "The last working certificate stays in use",
            None => "Clients get this node's certificate from the cluster's CA, which they may not trust",
        };
        let message = format!(
            "the certificate for clients is not loaded: {}. {consequence}. Correct the files; no restart is needed",
            format_error_chain(error)
        );
        problems.push(problem("certificate", message));
    }
    if let Some(error) = &report.client_ca_failure {
        let message = format!(
            "the CA for client certificates is not loaded: {}. Logins with its certificates fail here. hasup \
             keeps trying",
            format_error_chain(error)
        );
        problems.push(problem("client CA", message));
    }
    problems
}

/// Returns a warning for the certificate and for each CA file that is about to expire at `now`.
fn expiry_warnings(settings: &OperatorTls, report: &TlsReport, now: Duration) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(validity) = report.validity.filter(|validity| validity.is_ending(now)) {
        let message = format!(
            "the certificate for clients expires at {}. Renew the files that `hasup postgres tls` names; no \
             restart is needed",
            format_unix_time(validity.not_after.as_secs())
        );
        problems.push(problem("certificate expiry", message));
    }

    for (flag, pem) in [("--ca", &settings.server_ca), ("--client-ca", &settings.client_ca)] {
        let state = match pem.as_deref().map(|pem| check_authorities(pem, now)) {
            Some(Ok(validity)) if validity.is_ending(now) => {
                format!("expires at {}", format_unix_time(validity.not_after.as_secs()))
            }
            Some(Err(error)) => format!("is unusable: {error}"),
            Some(Ok(_)) | None => continue,
        };
        let message =
            format!("the CA that was given with {flag} {state}. Repeat `hasup postgres tls set` with a new one");
        problems.push(problem(flag, message));
    }
    problems
}
