//! `hasup start --follow`: pairs a new cluster with an existing one, and keeps the grant until it is in the store.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use hasup_base::config::NodeConfig;
use hasup_base::sys::fs::{remove_durably, write_durably};
use hasup_data_dir::init_request::FollowedSite;
use hasup_net::peer::join::JoinTokenText;
use hasup_net::peer::site::request_pairing;
use hasup_node::{PairingGrant, PairingRequest, PairingResponse, SiteDescription, SiteNode};
use hasup_postgres::PostgresPrograms;
use tokio::time::timeout;

/// Timeout for one member's response, which includes a synchronous commit and two writes to its store.
const PAIRING_TIMEOUT: Duration = Duration::from_secs(45);
/// The number of redirects and repetitions beyond the given addresses.
const MAX_EXTRA_ATTEMPTS: usize = 4;

/// The existing cluster has not granted the pairing.
#[derive(Debug, thiserror::Error)]
pub(super) enum PairingError {
    #[error("the cluster at {target} cannot be followed: {because}. Nothing was started")]
    Refused { target: String, because: String },
    #[error(
        "no member of the cluster to follow has answered: {0}. Nothing was started. Check the address, that the token is \
         from that cluster, and that the firewall allows TCP to the peer port"
    )]
    NotReached(String),
}

fn grant_path(data_dir: &Path) -> PathBuf {
    data_dir.join("founding-site.json")
}

/// Asks the cluster `followed` to pair with the new cluster `cluster_id`, whose CA certificates are `ca`, and saves the
/// grant. Returns the major version of that cluster's PostgreSQL.
pub(super) async fn pair(
    config: &NodeConfig,
    programs: &PostgresPrograms,
    followed: &FollowedSite,
    cluster_id: &str,
    ca: String,
) -> anyhow::Result<u32> {
    let token: JoinTokenText = followed.token.expose().parse().map_err(|error| anyhow::anyhow!("{error}"))?;
    let node = SiteNode {
        name: config.node_name.to_string(),
        peer_addresses: config.peer.advertise.iter().map(ToString::to_string).collect(),
        postgres_host: config.postgres.advertise.host.to_string(),
        postgres_port: super::advertised_postgres_port(config),
    };
    let mut request = PairingRequest {
        token: token.proof(),
        site: SiteDescription { id: cluster_id.to_owned(), name: cluster_id.to_owned(), nodes: vec![node], ca },
        version: env!("CARGO_PKG_VERSION").to_owned(),
        postgres_major: programs.major,
    };

    let mut targets: VecDeque<String> = followed.targets.iter().cloned().collect();
    let mut failures = Vec::new();
    for _ in 0..targets.len() + MAX_EXTRA_ATTEMPTS {
        let Some(target) = targets.pop_front() else { break };
        match timeout(PAIRING_TIMEOUT, request_pairing(&target, &token, &request)).await {
            Ok(Ok(PairingResponse::Granted(grant))) => {
                let bytes = serde_json::to_vec(&grant).context("encode the pairing")?;
                write_durably(&grant_path(&config.data_dir), &bytes, 0o600).context("save the pairing")?;
                return Ok(request.postgres_major);
            }
            Ok(Ok(PairingResponse::AskInstead(addresses))) => {
                addresses.into_iter().rev().for_each(|address| targets.push_front(address));
            }
            Ok(Ok(PairingResponse::WrongPostgres(major))) => {
                if PostgresPrograms::find(config.postgres.bin_dir.as_deref(), Some(major)).is_err() {
                    let because = format!("it runs PostgreSQL {major}, which must be installed on this machine too");
                    return Err(PairingError::Refused { target, because }.into());
                }
                request.postgres_major = major;
                targets.push_front(target);
            }
            Ok(Ok(PairingResponse::Refused(because))) => return Err(PairingError::Refused { target, because }.into()),
            Ok(Err(error)) => failures.push(format!("{target}: {:#}", anyhow::Error::from(error))),
            Err(_) => failures.push(format!("{target}: no response within {PAIRING_TIMEOUT:?}")),
        }
    }
    Err(PairingError::NotReached(failures.join("; ")).into())
}

pub(super) fn load_grant(data_dir: &Path) -> anyhow::Result<PairingGrant> {
    let bytes = std::fs::read(grant_path(data_dir)).context("read the saved pairing")?;
    serde_json::from_slice(&bytes).context("decode the saved pairing")
}

pub(super) fn remove_grant(data_dir: &Path) -> anyhow::Result<()> {
    remove_durably(&grant_path(data_dir))
        .map(drop)
        .context("remove the local copy of the pairing, which is in the store now")
}
