//! The stored record of a pairing, and the messages between the two sites. All are JSON, and may gain fields.
//!
//! A node learns the other site's state only from responses, which come from the addresses that it has recorded, so a
//! clone of a site cannot pass for that site. The clone itself learns from [`SiteState::hears`] that it is not meant.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hasup_base::config::ClusterPostgresConfig;
use hasup_base::types::{Timeline, WalPosition};
use hasup_ha::record::{Member, StoredRecord};
use hasup_ha::site::SiteReport;
use hasup_net::peer::DaemonRunId;
use hasup_net::peer::join::TokenProof;
use hasup_net::tls::{ClusterSecret, SecretKeyring, TlsError};
use serde::{Deserialize, Serialize};

/// The key derivation context for encrypting the pairing secret. It must not change.
const ENCRYPTION_CONTEXT: &str = "hasup 2027 pairing secret";

/// The store's record of the other site. It counts only while the assignment has a site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pairing {
    /// The pairing secret, encrypted with the cluster secret, in Base64.
    sealed_secret: String,
    pub(crate) other: SiteDescription,
    /// Whether the other site has ever responded. Until then, a new request to pair replaces this one.
    pub(crate) has_responded: bool,
}

impl StoredRecord for Pairing {
    const NAME: &'static str = "site.pairing";
}

impl Pairing {
    /// Creates the record of a pairing with `secret`, for the cluster with `cluster_secret`.
    ///
    /// # Errors
    /// Fails if the operating system provides no random numbers.
    pub fn new(
        secret: &ClusterSecret,
        cluster_secret: &ClusterSecret,
        other: SiteDescription,
    ) -> Result<Self, TlsError> {
        let sealed = cluster_secret.encrypt(secret.to_text().as_bytes(), ENCRYPTION_CONTEXT)?;
        Ok(Self { sealed_secret: STANDARD.encode(sealed), other, has_responded: false })
    }

    pub(crate) fn secret(&self, keyring: &SecretKeyring) -> Result<ClusterSecret, TlsError> {
        let sealed = STANDARD.decode(&self.sealed_secret).map_err(|_| TlsError::Decrypt)?;
        let text = keyring.decrypt(&sealed, ENCRYPTION_CONTEXT)?;
        std::str::from_utf8(&text).ok().and_then(ClusterSecret::from_text).ok_or(TlsError::Decrypt)
    }
}

/// A cluster as the other site knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteDescription {
    pub id: String,
    pub name: String,
    /// The data nodes.
    pub nodes: Vec<SiteNode>,
    /// The CA certificates, in PEM format.
    pub ca: String,
}

/// A data node of a site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteNode {
    pub name: String,
    pub peer_addresses: Vec<String>,
    pub postgres_host: String,
    pub postgres_port: u16,
}

impl From<&Member> for SiteNode {
    fn from(member: &Member) -> Self {
        Self {
            name: member.name.to_string(),
            peer_addresses: member.peer_addresses.clone(),
            postgres_host: member.postgres_host.clone(),
            postgres_port: member.postgres_port,
        }
    }
}

/// The state of a site, as one of its nodes sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteState {
    pub report: SiteReport,
    pub site: SiteDescription,
    /// The responding node.
    pub(crate) node: String,
    /// That node's daemon.
    pub(crate) run: DaemonRunId,
    /// The daemon at the asking site from which that node has a fresh response.
    pub(crate) hears: Option<DaemonRunId>,
    /// Whether that node is the assigned one and has the lease, so that its state is current.
    pub(crate) is_lease_holder: bool,
    /// Whether that node reaches a majority of its site's voters.
    pub(crate) has_quorum: bool,
    /// Whether the assignment names a receiver.
    pub(crate) receives: bool,
    /// The version of the site's [`SharedConfig`], which is only compared for equality.
    pub(crate) config_version: u64,
    /// What the site has that does not follow.
    pub(crate) not_followed: Vec<String>,
    /// Whether the site makes backups while it writes.
    pub(crate) has_backups: bool,
    /// The site's progress, while it follows.
    pub(crate) progress: Option<FollowerProgress>,
}

/// The progress of the following site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FollowerProgress {
    /// The end of the receiver's WAL.
    pub(crate) received: Option<WalPosition>,
    /// The position from which the writing site must keep WAL, whichever node becomes the receiver.
    pub(crate) needs_wal_from: Option<WalPosition>,
    pub(crate) lag_ms: Option<u64>,
    pub(crate) newest_commit_ms: Option<u64>,
    /// The other site's `config_version` that this site has applied.
    pub(crate) applied_config: Option<u64>,
    /// Why the site could not take over now.
    pub(crate) obstacle: Option<String>,
}

/// What follows the writing site besides the database.
#[derive(Clone, Serialize, Deserialize)]
pub struct SharedConfig {
    pub(crate) version: u64,
    /// PostgreSQL's settings and the access rules.
    pub postgres: ClusterPostgresConfig,
    /// The record of roles in JSON, with its passwords encrypted with the pairing secret.
    pub(crate) roles: serde_json::Value,
    pub(crate) application_password: String,
}

/// A request to a node of the other site, which responds with `Result<_, ApiError>`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SiteCall {
    /// Return the [`SiteState`].
    State {
        /// The caller's last response. The new one is held back briefly while nothing important differs from it.
        known: Option<Box<SiteState>>,
        /// Whether a quorum must confirm that the state is current.
        must_confirm: bool,
    },
    /// Return the history file of this timeline, which must be the source's current one.
    History(Timeline),
    /// Run a checkpoint, which a rewind needs.
    Checkpoint,
    /// Return what the databases require of a machine.
    Requirements,
    /// Return the [`SharedConfig`].
    Config,
    /// Start a site switchover, if this is still the term.
    Switchover { term: u64 },
}

/// The request of a new cluster to follow the receiving one.
#[derive(Debug, Serialize, Deserialize)]
pub struct PairingRequest {
    pub token: TokenProof,
    pub site: SiteDescription,
    pub version: String,
    /// The major version of the new cluster's PostgreSQL.
    pub postgres_major: u32,
}

/// The response to a [`PairingRequest`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PairingResponse {
    Granted(Box<PairingGrant>),
    /// Only the active node pairs. These are its addresses.
    AskInstead(Vec<String>),
    /// The cluster runs this major version of PostgreSQL.
    WrongPostgres(u32),
    /// The reason, as a clause.
    Refused(String),
}

/// What a new cluster needs in order to follow.
#[derive(Serialize, Deserialize)]
pub struct PairingGrant {
    pub secret: ClusterSecret,
    pub state: SiteState,
    pub timeline: Timeline,
    pub system_identifier: Option<u64>,
    pub postgres: ClusterPostgresConfig,
}
