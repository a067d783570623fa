//! The rounds in which an empty server finds its cluster or founds one (L32).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use futures_util::future::join_all;
use hasup_base::config::NodeConfig;
use hasup_base::sys::clock::wall_now;
use hasup_consul_config::ClusterSettings;
use hasup_data_dir::agent_server::{Founding, SavedFormation, ServerDirectory};
use hasup_data_dir::init_request::InitRequest;
use hasup_data_dir::is_member;
use hasup_ha::formation::{
    EmptyServer, FormationStep, FormationView, FormationWaitReason, ImportOffer, decide_formation,
};
use hasup_net::tls::NodePrivateKeys;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, timeout};

use super::lan_service::{LanService, ServerPhase};
use super::protocol::{ServerRequest, ServerResponse};

/// The interval between rounds during the first [`EAGER_DURATION`], and afterwards.
const ROUND_INTERVALS: (Duration, Duration) = (Duration::from_millis(150), Duration::from_secs(1));
const EAGER_DURATION: Duration = Duration::from_secs(120);
/// How long a server waits for the addresses in `retry_join` before `bootstrap_expect` alone decides.
const SILENCE_WAIT: Duration = Duration::from_secs(5);
/// How long a server listens for members before it founds a cluster alone. That is many heartbeat intervals.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(1500);

/// Returns how the server's node starts. An empty server first waits until it may found or join a cluster.
pub(super) async fn decide_start(
    directory: &ServerDirectory,
    lan: &LanService,
    cluster: &ClusterSettings,
    config: &NodeConfig,
    node: Option<(String, String)>,
) -> anyhow::Result<InitRequest> {
    if is_member(&config.data_dir) {
        return Ok(InitRequest::load(&config.data_dir)?);
    }
    let mut saved = directory.load_formation()?;
    let begin = match saved.founding {
        Some(_) => None,
        None => run_rounds(directory, lan, cluster, config, node, &mut saved).await?,
    };
    let options = [("consul_server_addresses".to_owned(), "any".to_owned())].into();
    let begin = begin.unwrap_or(InitRequest::Start { options, adopt: false, restore: false, follow: None });
    directory.save_formation(&SavedFormation {
        consul_modified_ms: directory.consul_modified_ms()?,
        has_own_agent: true,
        ..saved
    })?;
    begin.save(&config.data_dir, None)?;
    Ok(begin)
}

/// Runs rounds until a member has admitted the server, or until it is the founder, in which case `None` is returned.
async fn run_rounds(
    directory: &ServerDirectory,
    lan: &LanService,
    cluster: &ClusterSettings,
    config: &NodeConfig,
    node: Option<(String, String)>,
    saved: &mut SavedFormation,
) -> anyhow::Result<Option<InitRequest>> {
    let keys = NodePrivateKeys::load_or_generate(&config.data_dir).context("create this server's keys")?;
    let (name, key) = (config.node_name.clone(), keys.heartbeat_public_key());
    let admit = ServerRequest::Admit { name, address: lan.server_address, key, node };
    let (began, mut reported) = (Instant::now(), String::new());
    loop {
        let (import, now) = (directory.staged_import()?, wall_now().as_millis() as u64);
        let me = EmptyServer {
            state: saved.state,
            expects: cluster.bootstrap_expect,
            import: import.map(|it| ImportOffer {
                last_index: it.last_index,
                age_ms: now.saturating_sub(it.at_ms),
                is_from_last_leader: it.is_from_last_leader,
            }),
            consul_idle_ms: directory.consul_modified_ms()?.map(|at| now.saturating_sub(at)),
            was_member: directory.has_left_cluster()?,
        };
        lan.set_phase(ServerPhase::Empty(me));
        let (view, mut notes) = observe(lan, cluster, me, began.elapsed() > SILENCE_WAIT).await;
        let reason = match decide_formation(&view) {
            FormationStep::Persist(state) => {
                saved.state = state;
                directory.save_formation(saved)?;
                continue;
            }
            FormationStep::Found { servers } => {
                // No other machine can have joined a server on this address.
                let is_alone = servers == 1 && import.is_none() && lan.address.ip() != Ipv4Addr::LOCALHOST;
                let sender = if is_alone { listen_for_heartbeat(cluster).await? } else { None };
                let Some(member) = sender else {
                    tracing::info!(servers, imports = import.is_some(), "this server founds the cluster");
                    saved.founding = Some(Founding { servers, import });
                    return Ok(None);
                };
                format!(
                    "a member of an existing cluster, at {member}, still contacts it, so it founds no second one. To join that \
                     cluster, add its servers to `retry_join`"
                )
            }
            FormationStep::Join(members) => {
                for member in members {
                    match lan.request_admission(member, &admit).await {
                        Ok(ServerResponse::Admitted { token, address }) => {
                            let targets = vec![address.to_string()];
                            return Ok(Some(InitRequest::Join { targets, token, options: Default::default() }));
                        }
                        Ok(_) => notes.push(format!("{member}: the response is not an admission")),
                        Err(error) => notes.push(format!("{member}: {error}")),
                    }
                }
                "no member has admitted it".to_owned()
            }
            FormationStep::Wait(reason @ FormationWaitReason::FormerCluster) => {
                format!("{reason}. To let it form a new cluster, delete {}", directory.removed_dir().display())
            }
            FormationStep::Wait(reason) => reason.to_string(),
        };
        let report =
            [vec![format!("this server is not a member of a cluster yet: {reason}")], notes].concat().join(". ");
        if report != reported {
            tracing::info!("{report}");
            directory.record_wait(&report);
            reported = report;
        }
        sleep(if began.elapsed() < EAGER_DURATION { ROUND_INTERVALS.0 } else { ROUND_INTERVALS.1 }).await;
    }
}

/// Returns the sender of a datagram to the LAN port, if one arrives soon. The servers that have joined a single server
/// keep sending heartbeats to it after it has lost its disk.
async fn listen_for_heartbeat(cluster: &ClusterSettings) -> anyhow::Result<Option<IpAddr>> {
    let socket = UdpSocket::bind((cluster.listen, cluster.lan_port)).await;
    let socket = socket.with_context(|| format!("listen on UDP port {} for other servers", cluster.lan_port))?;
    let received = timeout(HEARTBEAT_WAIT, socket.recv_from(&mut [0])).await;
    Ok(received.ok().and_then(Result::ok).map(|(_, sender)| sender.ip()))
}

/// Asks all trusted servers for their status. Also returns a note for each that has none.
async fn observe(
    lan: &LanService,
    cluster: &ClusterSettings,
    me: EmptyServer,
    has_waited: bool,
) -> (FormationView, Vec<String>) {
    let trusted = lan.trusted();
    let resolved = join_all(trusted.iter().map(async |entry| (entry, lan.resolve(entry).await))).await;
    let (mut listed, mut notes) = (BTreeSet::new(), Vec::new());
    let mut unresolved = 0;
    for (entry, addresses) in resolved.iter().filter(|(entry, _)| cluster.retry_join.contains(entry)) {
        listed.extend(addresses.iter().copied());
        if addresses.is_empty() {
            unresolved += 1;
            notes.push(format!("{entry}: the name does not resolve"));
        }
    }
    let addresses: BTreeSet<SocketAddr> = resolved.into_iter().flat_map(|(_, addresses)| addresses).collect();
    let others = addresses.into_iter().filter(|address| *address != lan.address);
    let mut responses = Vec::new();
    for (address, status) in join_all(others.map(async |address| (address, lan.query_status(address).await))).await {
        match status {
            Ok(status) => responses.extend(status.map(|status| (address, status))),
            Err(error) => notes.push(format!("{address}: {error}")),
        }
    }
    let listed = listed.into_iter().map(Some).chain(std::iter::repeat_n(None, unresolved)).collect();
    (FormationView { me, address: lan.address, listed, has_waited, responses }, notes)
}
