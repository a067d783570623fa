//! `hasup postgres tls`: the operator's certificates for PostgreSQL and the pool.
//!
//! The first change takes these steps. The cluster works after each of them, and a second run repeats them harmlessly:
//!
//! 1. Every data node checks its files.
//! 2. hasup's roles get a password, and every data node has replayed it.
//! 3. One write makes the nodes log in with it. Open replication connections stay.
//! 4. Every data node confirms that its PostgreSQL asks for that password.
//! 5. The pools learn the CA of the servers.
//! 6. The nodes present the certificate, and trust the CA of the clients.
//!
//! Steps 2 to 4 are never undone.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::bodies::PostgresTlsBody;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::response::ActionResponse;
use hasup_api::status::format_unix_time;
use hasup_base::gate::Gate;
use hasup_base::sys::clock::wall_now;
use hasup_base::types::NodeId;
use hasup_ha::operations::secret_rotation::RotatedSecret;
use hasup_ha::record::{ClusterSecrets, EventKind};
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::config::certificate_check::check_authorities;
use hasup_postgres::config::operator_tls::{CertificateFiles, OperatorTls};
use hasup_store::tables::{Command, ReplicatedState, releases};

use crate::cluster::errors::{ApiResult, refusal_error};
use crate::cluster::major_upgrade::require_not_held_back;
use crate::cluster::notice::PeerNotice;
use crate::cluster::operations::held_back_node;
use crate::cluster::{Cluster, STORE_WRITE_TIMEOUT};
use crate::database::parts::DatabaseParts;
use crate::database::tls::{TlsRecord, TlsRequest, TlsSync, nodes_use_password};
use crate::links::LinkParts;
use crate::links::pool::{self, ConnectionPool};

/// Timeout for one step on another node. It exceeds the time that a standby gets to replay the password.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// The largest CA file. It is part of a Raft log entry, and a system's bundle of public CAs does not belong there.
const CA_BYTES_MAX: usize = 64 << 10;

/// A member on which a step has failed.
struct StepFailure {
    name: String,
    holds_database: bool,
    error: ApiError,
}

impl StepFailure {
    fn is_unreachable(&self) -> bool {
        self.error.code == ErrorCode::Unreachable
    }
}

/// Shows and changes the operator's certificates.
pub(super) struct TlsAdmin {
    cluster: Arc<Cluster>,
    sync: Arc<TlsSync>,
    pool: Arc<ConnectionPool>,
}

impl TlsAdmin {
    pub(super) fn new(cluster: &Arc<Cluster>, database: &DatabaseParts, links: &LinkParts) -> Self {
        Self { cluster: Arc::clone(cluster), sync: Arc::clone(&database.tls), pool: Arc::clone(&links.pool) }
    }

    /// Describes the settings.
    pub(super) async fn show(&self) -> ApiResult {
        let state = self.cluster.store.read().await?;
        let settings = state.record::<TlsRecord>()?.unwrap_or_default().settings;
        Ok(ActionResponse::unchanged(describe(&settings).join("\n")))
    }

    /// Replaces the settings on all nodes.
    pub(super) async fn set(&self, body: PostgresTlsBody) -> ApiResult {
        let wanted = parse_settings(body, wall_now())?;
        let state = self.cluster.store.read().await?;
        if let Some(old) = releases::member_too_old_for(&state, Gate::DatabaseService) {
            let text = format!("{} runs hasup {}. Nothing was changed. Upgrade all nodes first", old.name, old.version);
            return Err(refusal_error(text));
        }

        let current = state.record::<TlsRecord>()?.unwrap_or_default().settings;
        let is_first = current == OperatorTls::default();
        if is_first && wanted == current {
            return Ok(ActionResponse::unchanged("No certificates of another CA are set"));
        }

        if let Some(node) = held_back_node(&state).filter(|_| is_first) {
            require_not_held_back(&state, node, "its database cannot receive the nodes' password")?;
        }

        // Later changes must be possible while a node is down. It checks its files when it returns.
        let mut failures = self.ask_all(&TlsRequest::Check(wanted.clone())).await;
        failures.retain(|failure| is_first || !failure.is_unreachable());
        require_data_nodes(&failures, "Nothing was changed")?;

        if is_first {
            self.change_to_passwords().await?;
        }

        // The pools verify the primary, so they must know the CA for as long as any node presents its certificate.
        if current.server_ca.is_some() != wanted.server_ca.is_some() {
            let server_ca = current.server_ca.clone().or_else(|| wanted.server_ca.clone());
            let between = TlsRecord { settings: OperatorTls { certificate: None, server_ca, ..current.clone() } };
            self.cluster.update_record(|_| Ok(Some(between.clone())), None).await?;
            // What lags here is reported after the next step.
            let _lagging = self.install().await;
        }

        let changed = wanted != current;
        if changed {
            let step = "the certificates of PostgreSQL change".to_owned();
            let event = self.cluster.setting_change_event(EventKind::OptionsChanged, describe(&wanted), step);
            self.cluster.update_record(|_| Ok(Some(TlsRecord { settings: wanted.clone() })), event).await?;
        }

        let mut lines = describe(&wanted);
        if wanted.server_ca.is_some() {
            lines.push("Clients that verify the server need the CA file that `hasup dsn` names now".to_owned());
        }
        lines.extend(self.install().await);
        Ok(ActionResponse::outcome(changed, lines.join("\n")))
    }

    async fn change_to_passwords(&self) -> Result<(), ApiError> {
        let outcome = "Clients are not affected, and no other CA is trusted yet";
        refuse_during_secret_rotation(&self.cluster.store.state())?;
        require_data_nodes(&self.ask_all(&TlsRequest::SetPassword).await, outcome)?;

        if !nodes_use_password(&self.cluster.store.state()) {
            self.cluster.update_record(|record: Option<TlsRecord>| Ok(Some(record.unwrap_or_default())), None).await?;
            let command = |state: &ReplicatedState| {
                refuse_during_secret_rotation(state)?;
                let known =
                    state.trust.as_ref().ok_or_else(|| refusal_error("The cluster has no CA yet. Try again"))?;
                let trust = ClusterSecrets { nodes_use_password: true, ..(*known.value).clone() };
                Ok::<_, ApiError>((Command::SetTrust { expected: known.index, trust }, None, ()))
            };
            self.cluster.store.read_modify_write(command, STORE_WRITE_TIMEOUT).await?;

            // A rotation of the secret that began just before that write has not updated the password.
            require_data_nodes(&self.ask_all(&TlsRequest::SetPassword).await, outcome)?;
        }

        require_data_nodes(&self.ask_all(&TlsRequest::ConfirmPasswordLogin).await, outcome)
    }

    /// Has all nodes and their pools use the stored settings. Returns a line for each that does not.
    async fn install(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let failures = self.ask_all(&TlsRequest::Install).await;
        for failure in &failures {
            lines.push(match failure.is_unreachable() {
                true => format!("{} will take the change later: no answer yet", failure.name),
                false => format!("{}: {}", failure.name, failure.error.message),
            });
        }

        for name in pool::requests::apply_access_rules(&self.pool).await {
            if failures.iter().all(|failure| failure.name != name) {
                lines.push(format!("The pool on {name} may still use the former files. See `hasup pool status`"));
            }
        }
        lines
    }

    /// Has all members take a step, and returns those that did not.
    async fn ask_all(&self, request: &TlsRequest) -> Vec<StepFailure> {
        let state = self.cluster.store.state();
        let mut calls = Vec::new();
        for member in state.members.values() {
            let node = member.id;
            let name = member.name.to_string();
            let holds_database = member.capabilities().holds_database;
            calls.push(async move {
                let result = self.ask(node, request).await;
                result.err().map(|error| StepFailure { name, holds_database, error })
            });
        }
        join_all(calls).await.into_iter().flatten().collect()
    }

    async fn ask(&self, node: NodeId, request: &TlsRequest) -> Result<(), ApiError> {
        if node == self.cluster.local_node.me {
            return self.sync.handle(request).await;
        }

        let unreachable = |why: String| ApiError::new(ErrorCode::Unreachable, why);
        if self.cluster.current_heartbeat_report(node).is_none() {
            return Err(unreachable("it is unreachable".to_owned()));
        }

        let json = serde_json::to_string(request).expect("the paths were made from text");
        let notice = serde_json::to_vec(&PeerNotice::PostgresTls(json)).expect("a string is representable as JSON");
        match self
            .cluster
            .network
            .peers
            .call(node, MemberProtocol::Bulk, PeerRequest::Notice(notice), STEP_TIMEOUT)
            .await
        {
            Ok(PeerResponse::Admin(json)) => {
                serde_json::from_slice(&json).map_err(|error| unreachable(error.to_string()))?
            }
            Ok(other) => Err(unreachable(other.error_message())),
            Err(error) => Err(unreachable(error.to_string())),
        }
    }
}

/// Fails if a data node is among the `failures`. `outcome` says what that means for the cluster.
fn require_data_nodes(failures: &[StepFailure], outcome: &str) -> Result<(), ApiError> {
    let reasons: Vec<String> = failures
        .iter()
        .filter(|failure| failure.holds_database)
        .map(|failure| format!("{}: {}", failure.name, failure.error.message))
        .collect();
    if reasons.is_empty() {
        return Ok(());
    }
    Err(refusal_error(format!("{}. {outcome}. Correct that, and run the command again", reasons.join("; "))))
}

fn refuse_during_secret_rotation(state: &ReplicatedState) -> Result<(), ApiError> {
    if state.record::<RotatedSecret>()?.is_some_and(|secret| secret.rotation.is_some()) {
        return Err(refusal_error(
            "The cluster secret is being replaced, and the nodes' password depends on it. Clients are not affected. \
             Run the command again once `hasup status` no longer shows the rotation",
        ));
    }
    Ok(())
}

/// Checks what can be checked without a node's files, at the wall-clock time `now`.
fn parse_settings(body: PostgresTlsBody, now: Duration) -> Result<OperatorTls, ApiError> {
    let invalid = |why: &str| ApiError::new(ErrorCode::BadRequest, format!("{why}. Nothing was changed"));

    let certificate = match (body.cert_file, body.key_file) {
        (None, None) => None,
        (Some(chain), Some(key)) if body.ca_pem.is_some() => {
            if [&chain, &key].iter().any(|path| !path.starts_with('/') || path.contains(char::is_control)) {
                return Err(invalid("The paths of the certificate and the key must be absolute"));
            }
            Some(CertificateFiles { chain: PathBuf::from(chain), key: PathBuf::from(key) })
        }
        _ => return Err(invalid("A certificate needs all of --cert, --key and --ca")),
    };

    for (flag, pem) in [("--ca", &body.ca_pem), ("--client-ca", &body.client_ca_pem)] {
        let Some(pem) = pem else { continue };
        if pem.len() > CA_BYTES_MAX {
            return Err(invalid(&format!("The file of {flag} is larger than 64 KiB. Give only the CAs that you use")));
        }
        check_authorities(pem, now).map_err(|error| invalid(&format!("Cannot use the file of {flag}: {error}")))?;
    }

    Ok(OperatorTls { certificate, server_ca: body.ca_pem, client_ca: body.client_ca_pem })
}

/// Returns one line for each setting.
fn describe(settings: &OperatorTls) -> Vec<String> {
    let describe_ca = |pem: Option<&str>| match pem.map(|pem| check_authorities(pem, wall_now())) {
        None => "not set".to_owned(),
        Some(Ok(validity)) => format!("valid until {}", format_unix_time(validity.not_after.as_secs())),
        Some(Err(error)) => error.to_string(),
    };
    let certificate = match &settings.certificate {
        Some(files) => format!("{}, with the key {}", files.chain.display(), files.key.display()),
        None => "not set".to_owned(),
    };

    vec![
        format!("Certificate: {certificate}"),
        format!("CA of the servers: {}", describe_ca(settings.server_ca.as_deref())),
        format!("CA of the clients: {}", describe_ca(settings.client_ca.as_deref())),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_or_invalid_settings_are_refused() {
        let refusal = |cert: Option<&str>, key: Option<&str>, ca: Option<&str>| {
            let body = PostgresTlsBody {
                cert_file: cert.map(str::to_owned),
                key_file: key.map(str::to_owned),
                ca_pem: ca.map(str::to_owned),
                client_ca_pem: None,
            };
            parse_settings(body, Duration::ZERO).unwrap_err().message
        };

        assert!(refusal(Some("/a"), None, Some("ca")).contains("needs all of"));
        assert!(refusal(Some("/a"), Some("/b"), None).contains("needs all of"));
        assert!(refusal(Some("/a"), Some("b"), Some("ca")).contains("must be absolute"));
        assert!(refusal(Some("/a"), Some("/b"), Some("ca")).contains("no intact certificate"));
        assert!(refusal(None, None, Some(&"a".repeat(CA_BYTES_MAX + 1))).contains("larger than"));
    }
}
