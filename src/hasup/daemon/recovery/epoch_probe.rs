//! Epoch probing: asks unreachable members whether the cluster was recovered without this node, and notifies the
//! members that a recovery excluded.
//!
//! It uses their API and the certificate of their PostgreSQL server, because a firewall may block everything else.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::recovery::AuthenticatedEpochNotice;
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_base::config::Address;
use hasup_base::sys::coalesced_sleep::sleep_about;
use hasup_net::tls::database::certificate_probe_client_config;
use hasup_net::tls::epoch::probe_certificate_epoch;
use tokio::net::TcpStream;
use tokio::time::timeout;

use hasup_http::client::{ApiClient, ApiTarget};
use hasup_node::EpochProbeHandle;

/// Interval between rounds of epoch probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one epoch probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for probing a cluster address on the local network. It is shorter than the time that a node waits before it
/// takes part in the cluster.
const ADDRESS_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The API port for addresses that specify none.
const API_PORT: u16 = 7401;

/// Periodically exchanges epoch notices with unreachable and excluded members. Runs until the node stops.
pub(crate) async fn run_epoch_probes(epochs: EpochProbeHandle, ca_file: PathBuf) {
    loop {
        let api_addresses = epochs.api_addresses_to_probe();
        let tls_servers = epochs.tls_servers_to_probe();
        if api_addresses.is_empty() && tls_servers.is_empty() {
            probe_cluster_addresses(&epochs).await;
            sleep_about(PROBE_INTERVAL).await;
            continue;
        }

        let authorities = tokio::fs::read(&ca_file).await.unwrap_or_default();
        // A notice authenticates itself, so the API of a former member may have a certificate from a retired CA.
        let with_retired = [&authorities[..], epochs.retired_cas().as_bytes()].concat();
        // Each response is handled at once, without waiting for members that do not respond.
        let notices = api_addresses.into_iter().map(|address| probe_member_api(&epochs, address, &with_retired));
        let looker = certificate_probe_client_config(&authorities).ok().map(Arc::new);
        let shown = tls_servers.into_iter().map(|(address, speaks_postgres)| {
            let (epochs, looker) = (&epochs, looker.clone());
            async move {
                let asked = timeout(PROBE_TIMEOUT, probe_certificate_epoch(&address, speaks_postgres, looker?)).await;
                epochs.receive_certificate_epoch(asked.ok()?.ok()??).await;
                Some(())
            }
        });
        tokio::join!(join_all(notices), join_all(shown), probe_cluster_addresses(&epochs));
        sleep_about(PROBE_INTERVAL).await;
    }
}

/// During the startup probe, records whether another machine holds one of the cluster's virtual IP addresses. A refused
/// connection counts as proof, because a firewall may pass only ports without a listener.
async fn probe_cluster_addresses(epochs: &EpochProbeHandle) {
    if epochs.is_startup_probe_finished() {
        return;
    }
    let others = epochs.virtual_addresses().into_iter().filter(|address| UdpSocket::bind((*address, 0)).is_err());
    let asked = others.map(|address| async move {
        let answer = timeout(ADDRESS_PROBE_TIMEOUT, TcpStream::connect((address, API_PORT))).await;
        let is_there = match answer {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => error.kind() == ErrorKind::ConnectionRefused,
            Err(_) => false,
        };
        is_there.then_some(address)
    });
    epochs.set_address_held_elsewhere(join_all(asked).await.into_iter().flatten().next());
}

async fn probe_member_api(epochs: &EpochProbeHandle, address: String, authorities: &[u8]) -> Option<()> {
    let target = ApiTarget::Tcp(Address::parse(&address, API_PORT).ok()?);
    let client = ApiClient::new(vec![target], None, Some(authorities)).ok()?;
    for notice in epochs.current_notices() {
        if let Some(rebuttal) = epochs.receive_notice(&exchange_epoch_notice(&client, notice).await?) {
            // The peer may be unable to connect to this node.
            epochs.receive_notice(&exchange_epoch_notice(&client, rebuttal).await?);
        }
    }
    Some(())
}

/// Sends `notice`, and returns the response.
async fn exchange_epoch_notice(
    client: &ApiClient,
    notice: AuthenticatedEpochNotice,
) -> Option<AuthenticatedEpochNotice> {
    match timeout(PROBE_TIMEOUT, client.request(&NodeRequest::ExchangeEpoch { word: Some(notice) })).await.ok()?.ok()? {
        ApiResponse::Life(notice) => Some(notice),
        _ => None,
    }
}
