//! Requests to the other site: the continuous poll for its state, and single calls.

use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_base::sys::clock::boot_now;
use hasup_base::types::NodeId;
use hasup_ha::site::SitePhase;
use hasup_net::peer::DaemonRunId;
use hasup_net::peer::site::SiteConnection;
use hasup_net::tls::ClusterSecret;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::messages::{Pairing, SiteCall, SiteNode, SiteState};
use super::{pairing_of, require_pairing, site_of};
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;

/// The time for which a node holds back an unchanged state. A change thus arrives after half a round trip.
pub(crate) const STATE_HOLD_TIME: Duration = Duration::from_secs(1);
/// Timeout for connecting, and for a state that is not held back.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay after a round in which no node of the other site has responded.
const RETRY_DELAY: Duration = Duration::from_millis(500);

fn unavailable(node: &SiteNode, cause: impl std::fmt::Display) -> ApiError {
    ApiError::new(ErrorCode::Unavailable, format!("{} of the other site: {cause}", node.name))
}

/// A connection to one node of the other site.
struct Connected {
    node: SiteNode,
    connection: SiteConnection,
}

impl Connected {
    async fn open(node: &SiteNode) -> Result<Self, ApiError> {
        let mut failure = unavailable(node, "it has no address");
        for address in &node.peer_addresses {
            failure = match timeout(RESPONSE_TIMEOUT, SiteConnection::open(address)).await {
                Ok(Ok(connection)) => return Ok(Self { node: node.clone(), connection }),
                Ok(Err(error)) => unavailable(node, format!("{address}: {}", format_error_chain(&error))),
                Err(_) => unavailable(node, format!("{address} does not respond")),
            };
        }
        Err(failure)
    }

    async fn call<R: DeserializeOwned>(
        &mut self,
        secret: &ClusterSecret,
        call: &SiteCall,
        limit: Duration,
    ) -> Result<R, ApiError> {
        match timeout(limit, self.connection.call::<Result<R, ApiError>>(secret, call)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => Err(unavailable(&self.node, format_error_chain(&error))),
            Err(_) => Err(unavailable(&self.node, "it did not respond in time")),
        }
    }
}

/// Sends `call` to the node of the other site that has last reported its state.
pub(crate) async fn call_other_site<R: DeserializeOwned>(
    cluster: &Cluster,
    call: &SiteCall,
    limit: Duration,
) -> Result<R, ApiError> {
    let (_, secret) = require_pairing(cluster)?;
    let state = cluster.site.fresh_state();
    let node = state.and_then(|state| state.site.nodes.into_iter().find(|node| node.name == state.node));
    let node = node.ok_or_else(|| ApiError::new(ErrorCode::Unavailable, "the other site does not respond"))?;
    Connected::open(&node).await?.call(&secret, call, limit).await
}

/// Asks all nodes of the other site at once, and returns the states of those that respond.
pub(crate) async fn ask_all_nodes(cluster: &Cluster) -> Result<Vec<SiteState>, ApiError> {
    let (pairing, secret) = require_pairing(cluster)?;
    let (responses, _) = ask_nodes(cluster, &pairing, &secret, |_| false).await;
    Ok(responses.into_iter().map(|(_, state)| state).collect())
}

/// Asks the nodes of the other site at once, until a response `is_enough`. Returns the responses and an error.
async fn ask_nodes(
    cluster: &Cluster,
    pairing: &Pairing,
    secret: &ClusterSecret,
    is_enough: impl Fn(&SiteState) -> bool,
) -> (Vec<(Connected, SiteState)>, Option<ApiError>) {
    use futures_util::StreamExt;

    let call = SiteCall::State { known: None, must_confirm: is_asking(cluster) };
    let ask = async |node| {
        let mut connected = Connected::open(node).await?;
        let state = connected.call::<SiteState>(secret, &call, RESPONSE_TIMEOUT).await?;
        // An address may have passed to a node of this site, which has the secret too.
        if state.site.id != pairing.other.id {
            return Err(unavailable(node, "it belongs to another cluster"));
        }
        Ok((connected, state))
    };
    let mut pending: futures_util::stream::FuturesUnordered<_> = pairing.other.nodes.iter().map(ask).collect();

    let mut responses = Vec::new();
    let mut failure = None;
    while let Some(result) = pending.next().await {
        match result {
            Ok(response) if is_enough(&response.1) => return (vec![response], None),
            Ok(response) => responses.push(response),
            Err(error) => failure = Some(error),
        }
    }
    (responses, failure)
}

fn is_asking(cluster: &Cluster) -> bool {
    site_of(&cluster.store.state()).is_some_and(|site| site.phase == SitePhase::Asking)
}

/// Follows the other site's state while this cluster is paired. Runs until the node stops.
pub(crate) async fn poll_other_site(cluster: Arc<Cluster>) {
    let mut records = cluster.store.records();
    let mut polled_id = None;
    loop {
        if records.wait_for(|applied| site_of(&applied.state).is_some()).await.is_err() {
            return;
        }
        let failure = match require_pairing(&cluster) {
            Ok((pairing, secret)) => {
                if polled_id.replace(pairing.other.id.clone()).as_ref() != Some(&pairing.other.id) {
                    cluster.site.forget();
                }
                poll_one_node(&cluster, &pairing, &secret).await.err()
            }
            Err(error) => Some(error),
        };

        if site_of(&cluster.store.state()).is_none() {
            cluster.site.forget();
        } else if let Some(error) = failure {
            *cluster.site.error.lock() = Some(error.message);
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Finds the other site's assigned node, or else its most current one, and polls it for as long as it is the best.
async fn poll_one_node(cluster: &Arc<Cluster>, pairing: &Pairing, secret: &ClusterSecret) -> Result<(), ApiError> {
    let (responses, failure) = ask_nodes(cluster, pairing, secret, |state| state.is_lease_holder).await;
    let newest = responses.into_iter().max_by_key(|(_, state)| (state.report.term, state.report.highest_timeline));
    let Some((mut connected, mut state)) = newest else {
        return Err(failure.unwrap_or_else(|| ApiError::new(ErrorCode::Unavailable, "the other site has no data node")));
    };

    // Any other node is asked once more, so that its news arrive without delay.
    let mut is_first = true;
    loop {
        if pairing_of(&cluster.store.state())?.is_none_or(|current| current.other.id != state.site.id) {
            return Ok(());
        }
        *cluster.site.heard.lock() = Some((state.run, boot_now()));
        match require_meant_for_this_site(cluster, &state) {
            Ok(()) => record(cluster, state.clone()),
            Err(why) => *cluster.site.error.lock() = Some(why.to_owned()),
        }
        if !state.is_lease_holder && !std::mem::take(&mut is_first) {
            return Ok(());
        }
        let call = SiteCall::State { known: Some(Box::new(state)), must_confirm: is_asking(cluster) };
        state = match connected.call(secret, &call, STATE_HOLD_TIME + RESPONSE_TIMEOUT).await {
            Ok(state) => state,
            // Another node may respond.
            Err(_) => return Ok(()),
        };
    }
}

/// Fails if `state` may be meant for another copy of this cluster. A clone that took an offer or a confirmation for its
/// own would become a second writer.
fn require_meant_for_this_site(cluster: &Cluster, state: &SiteState) -> Result<(), &'static str> {
    let own = cluster.store.state();
    // A later term never makes a site write, and must always stop it.
    let Some(site) = site_of(&own).filter(|site| state.report.term <= site.term) else { return Ok(()) };
    let is_own = |run: DaemonRunId| {
        let runs_there = |node: &NodeId| cluster.heartbeats.daemon_of(*node) == Some((run.boot, run.incarnation));
        run == cluster.local_node.start || own.members.keys().any(runs_there)
    };
    let may_start_writing = matches!(state.report.phase, SitePhase::Resigned { .. })
        || matches!(site.phase, SitePhase::Resigned { .. } | SitePhase::Asking);

    match state.hears {
        Some(run) if !is_own(run) => {
            Err("it is in contact with another copy of this cluster, so this one may be a clone")
        }
        None if may_start_writing => Err("it cannot reach this site at the addresses that it knows"),
        Some(_) | None => Ok(()),
    }
}

fn record(cluster: &Arc<Cluster>, state: SiteState) {
    let stored = pairing_of(&cluster.store.state()).ok().flatten();
    let is_outdated = stored.is_some_and(|stored| !stored.has_responded || stored.other != state.site);
    if is_outdated && state.is_lease_holder && cluster.consensus.leadership().borrow().is_leader {
        let this = Arc::clone(cluster);
        let site = state.site.clone();
        cluster.tasks.spawn("site description", async move {
            let update = |mut stored: Pairing| {
                if stored.other.id == site.id {
                    stored.other = site.clone();
                    stored.has_responded = true;
                }
                stored
            };
            if let Err(error) = this.update_record(|stored| Ok(stored.map(update)), None).await {
                tracing::debug!(%error, "could not record the nodes of the other site, retrying");
            }
        });
    }

    cluster.site.record_response(state);
    cluster.signals.wake_control_loop.notify_one();
}
