//! Authentication and authorization of HTTP API callers.

use axum::http::{Extensions, HeaderMap, Request, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hasup_api::backup::BackupRequest;
use hasup_api::credentials::ApiKeys;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::request::NodeRequest;
use hasup_base::config::Secret;
use subtle::ConstantTimeEq;
use tokio::sync::watch;

/// The origin of an API connection, which determines its access rights.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallerOrigin {
    /// The admin socket, whose file mode admits only users with full access.
    Admin,
    /// TCP from this machine.
    Loopback,
    /// TCP from another machine.
    Remote,
}

impl CallerOrigin {
    /// Returns the origin that the server recorded in a request's extensions, or else the least trusted one.
    pub(super) fn of(extensions: &Extensions) -> Self {
        extensions.get().copied().unwrap_or(Self::Remote)
    }
}

/// The access that a route requires. The admin socket satisfies each level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// No credentials.
    Open,
    /// A connection from this machine, the metrics token or the API token.
    Read,
    /// The API token.
    Full,
}

/// The credentials that the HTTP API accepts.
#[derive(Debug)]
pub struct ApiCredentials {
    /// The tokens, which change with the cluster secret.
    pub keys: watch::Receiver<ApiKeys>,
    /// The credentials that a load balancer must send to `/api/v3.1/status`. If `None`, that endpoint is open.
    pub balancer: Option<BasicCredentials>,
}

/// A user name and password for HTTP Basic authentication.
#[derive(Debug)]
pub struct BasicCredentials {
    pub user: String,
    pub password: Secret,
}

impl ApiCredentials {
    /// Returns credentials whose tokens never change.
    #[cfg(test)]
    pub(super) fn fixed(api_token: Option<&str>, metrics_token: Option<&str>) -> Self {
        let [api_token, metrics_token] = [api_token, metrics_token].map(|token| token.map(Secret::new));
        Self { keys: watch::channel(ApiKeys { api_token, metrics_token, ..ApiKeys::default() }).1, balancer: None }
    }

    /// Checks that the caller of `request` has `access`.
    pub(super) fn authorize<B>(&self, access: Access, request: &Request<B>) -> Result<(), ApiError> {
        let caller = CallerOrigin::of(request.extensions());
        match access {
            Access::Open => Ok(()),
            Access::Read => self.authorize_read(caller, request.headers()),
            Access::Full => self.authorize_full_access(caller, request.headers()),
        }
    }

    /// Checks that the caller may read the node's status.
    fn authorize_read(&self, caller: CallerOrigin, headers: &HeaderMap) -> Result<(), ApiError> {
        match caller {
            CallerOrigin::Admin | CallerOrigin::Loopback => Ok(()),
            CallerOrigin::Remote => {
                let keys = self.keys.borrow();
                check_bearer_token(headers, &[&keys.api_token, &keys.metrics_token], "api.token or metrics.token")
            }
        }
    }

    /// Checks that the caller has full access to the API.
    fn authorize_full_access(&self, caller: CallerOrigin, headers: &HeaderMap) -> Result<(), ApiError> {
        match caller {
            CallerOrigin::Admin => Ok(()),
            CallerOrigin::Loopback | CallerOrigin::Remote => {
                check_bearer_token(headers, &[&self.keys.borrow().api_token], "api.token")
            }
        }
    }

    /// Returns whether the request has the load balancer's credentials, or none are required.
    pub(super) fn is_balancer_authorized(&self, headers: &HeaderMap) -> bool {
        let Some(expected) = &self.balancer else { return true };
        let shown = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let Some(encoded) = shown.and_then(|text| text.strip_prefix("Basic ")) else { return false };
        let Ok(decoded) = STANDARD.decode(encoded.trim()) else { return false };
        let wanted = format!("{}:{}", expected.user, expected.password.expose());
        wanted.as_bytes().ct_eq(&decoded).into()
    }
}

/// Refuses a request that needs the admin socket unless the caller is on it.
///
/// The match has no wildcard arm, so a new request does not compile until it is listed on one side.
pub(super) fn authorize_node_request(caller: CallerOrigin, request: &NodeRequest) -> Result<(), ApiError> {
    if caller == CallerOrigin::Admin {
        return Ok(());
    }
    let refusal = match request {
        // An API token must not give access to the database.
        NodeRequest::Backup(BackupRequest::CopyPlan(_) | BackupRequest::CopyStart(_) | BackupRequest::CopyPoll(_)) => {
            "A copy is restored only on a data node itself. Nothing was done. Run `hasup restore` there"
        }
        NodeRequest::Acl { mode: None, makes_token: false }
        | NodeRequest::Agents { enabled: None }
        | NodeRequest::Switchover { .. }
        | NodeRequest::SwitchoverPlan { .. }
        | NodeRequest::SwitchoverCancel
        | NodeRequest::Pause { .. }
        | NodeRequest::Resume
        | NodeRequest::Promote { .. }
        | NodeRequest::NodesSet { .. }
        | NodeRequest::ModeSet { .. }
        | NodeRequest::NodesRemove { .. }
        | NodeRequest::NodesRebuild { .. }
        | NodeRequest::Replay(_)
        | NodeRequest::NodesReplace { .. }
        | NodeRequest::NodesCancel { .. }
        | NodeRequest::LogLost { .. }
        | NodeRequest::TerminatedList { .. }
        | NodeRequest::TerminatedRemove { .. }
        | NodeRequest::Leave
        | NodeRequest::OptionsList
        | NodeRequest::OptionsSet { .. }
        | NodeRequest::PostgresList
        | NodeRequest::PostgresSet { .. }
        | NodeRequest::AccessAdd { .. }
        | NodeRequest::AccessRemove { .. }
        | NodeRequest::PostgresTlsShow
        | NodeRequest::PostgresTlsSet(_)
        | NodeRequest::PostgresRestart { .. }
        | NodeRequest::MajorUpgrade(_)
        | NodeRequest::PageCheckStart { .. }
        | NodeRequest::PageCheckStatus { .. }
        | NodeRequest::Activity { .. }
        | NodeRequest::TokenCreate { .. }
        | NodeRequest::TokenList
        | NodeRequest::TokenRevoke { .. }
        | NodeRequest::History { .. }
        | NodeRequest::Why { .. }
        | NodeRequest::Logs { .. }
        | NodeRequest::Salvage
        | NodeRequest::SalvageRows { .. }
        | NodeRequest::SalvageDrop { .. }
        | NodeRequest::Dsn
        | NodeRequest::DsnFor(_)
        | NodeRequest::Declared { .. }
        | NodeRequest::Files
        | NodeRequest::FilesWait { .. }
        | NodeRequest::RecoveryPreview { .. }
        | NodeRequest::RecoverAcknowledge
        | NodeRequest::ExchangeEpoch { .. }
        | NodeRequest::Backup(_)
        | NodeRequest::Notify(_)
        | NodeRequest::Pool(_)
        | NodeRequest::Site(_)
        | NodeRequest::Shutdown { .. } => return Ok(()),
        // A retained API token, such as a removed node's, must not give access to the CA key and thus the whole
        // cluster.
        NodeRequest::CaExport | NodeRequest::CaImport { .. } => {
            "The CA key can be exported and imported only on a member itself. Nothing was done. Run `hasup ca` there"
        }
        NodeRequest::CaRotate { .. } => {
            "The CA can be rotated only on a member itself. Nothing was done. Run `hasup ca rotate` there"
        }
        NodeRequest::SecretRotate { .. } => {
            "The cluster secret can be replaced only on a member itself. Nothing was done. Run `hasup secret rotate` there"
        }
        // An API token must not give access to the database or to the data of Consul's clients either.
        NodeRequest::PasswordSet { .. } => {
            "The application's password can be set only on a member itself. Nothing was done. Run `hasup password` \
             there"
        }
        NodeRequest::Roles(_) => {
            "Roles and their passwords are managed only on a member itself. Nothing was done. Run the command there"
        }
        NodeRequest::LogsWithPostgres { .. } => {
            "PostgreSQL's log can contain data and passwords, and can be read only on a member itself. Run \
             `hasup logs --postgres` there"
        }
        NodeRequest::Updates(_) => {
            "The update lock can be used only on a member itself. Nothing was done. Run `hasup updates` there"
        }
        NodeRequest::Acl { .. } => {
            "Access control for Consul's clients can be changed only on a member itself. Nothing was done. Run \
             `hasup acl` there"
        }
        NodeRequest::Agents { .. } => {
            "Client agents can be enabled and disabled only on a member itself. Nothing was done. Run `hasup agents` \
             there"
        }
        // The remaining requests require an operator on the machine.
        NodeRequest::RepairStore { .. } => {
            "A node is repaired only through its admin socket. Nothing was done. Run `hasup repair` there"
        }
        NodeRequest::Recover { .. } | NodeRequest::Rejoin { .. } => {
            "This can be done only on the node itself. Nothing was done. Run `hasup recover` or `hasup rejoin` there"
        }
        NodeRequest::ConsulRetire => {
            "This can be done only on a server itself. Nothing was done. Run `hasup migrate consul --back` there"
        }
        NodeRequest::NodesMoved { .. } => {
            "New addresses are accepted only on the admin socket. Nothing was changed. Run `hasup nodes moved` on the \
             node itself"
        }
    };
    Err(ApiError::new(ErrorCode::Refused, refusal))
}

/// Checks that the request carries one of `tokens` as its bearer token. `files` names the token files for the error
/// message.
fn check_bearer_token(headers: &HeaderMap, tokens: &[&Option<Secret>], files: &str) -> Result<(), ApiError> {
    let shown = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let Some(shown) = shown.and_then(|text| text.strip_prefix("Bearer ")).map(str::trim) else {
        return Err(ApiError::new(
            ErrorCode::Unauthenticated,
            format!(
                "This needs a token or the admin socket. Nothing was done. Give the token that is in {files} of the \
                 node's data directory, or run the command on the node itself"
            ),
        ));
    };
    if tokens.iter().copied().flatten().any(|token| constant_time_eq(token.expose(), shown)) {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::Unauthenticated,
        format!("The token is wrong. Nothing was done. Use the one in {files} of the node's data directory"),
    ))
}

/// Compares two strings in constant time, so that timing does not reveal where they differ.
fn constant_time_eq(one: &str, other: &str) -> bool {
    one.as_bytes().ct_eq(other.as_bytes()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_token_grants_read_access_only() {
        let access = ApiCredentials::fixed(Some("all"), Some("read"));
        let passes = |token: &str| {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, format!("Bearer {token}").parse().unwrap())]);
            (
                access.authorize_read(CallerOrigin::Remote, &headers).is_ok(),
                access.authorize_full_access(CallerOrigin::Remote, &headers).is_ok(),
            )
        };
        assert_eq!(
            ["all", "read", "", "rea"].map(passes),
            [(true, true), (true, false), (false, false), (false, false)]
        );
        assert!(access.authorize_read(CallerOrigin::Remote, &HeaderMap::new()).is_err());
    }
}
