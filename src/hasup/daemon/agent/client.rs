//! `hasup agent` as a client agent, which keeps its own services and checks and forwards the rest to the servers.

use std::sync::Arc;

use anyhow::{Context, anyhow};
use hasup_base::sys::tasks::Tasks;
use hasup_consul::{
    ClientAgent, ClientAgentSettings, ServerDialer, ServerStream, keyring, prepare_certificate_file, renew_certificate,
};
use hasup_consul_config::{AgentOptions, ClusterSettings};
use hasup_net::lan::LanPurpose;
use tempfile::TempDir;

use super::frontend::{Frontend, StopReason};
use super::keyring::KeyedEndpoint;
use super::{health_socket, lock_data_dir};

const NOT_STARTED: &str = "the agent did not start";

/// Runs the client agent until it must stop. It serves its clients at once, also while no server is reachable.
pub(super) async fn run(
    options: &AgentOptions,
    cluster: &ClusterSettings,
    frontend: &mut Frontend,
) -> anyhow::Result<StopReason> {
    let lan = KeyedEndpoint::new(cluster).map_err(|why| anyhow!("{NOT_STARTED}: {why}"))?;
    // The lock is held until the agent exits.
    let _lock = options.data_dir.as_deref().map(lock_data_dir).transpose()?;
    let scratch;
    let state_dir = match &options.data_dir {
        Some(folder) => folder.join("hasup/client"),
        None => {
            scratch = TempDir::new().context("create a directory for the agent's state")?;
            scratch.path().join("client")
        }
    };
    let settings = frontend.consul_settings(state_dir.clone());
    let own = ClientAgentSettings {
        state_dir: state_dir.clone(),
        address: options.bind.clone(),
        lan_port: cluster.lan_port,
        retry_join: cluster.retry_join.clone(),
        dialer: Some(dialer(Arc::clone(&lan))),
    };
    let tasks = Tasks::new();
    let agent = ClientAgent::open(settings, own, &tasks).await.map_err(|why| anyhow!("{NOT_STARTED}: {why}"))?;
    let consul = agent.consul();
    keyring::set_gossip_keyring(consul, lan);
    if let Some(path) = options.auto_certificate.as_ref().map(|wanted| &wanted.path) {
        prepare_certificate_file(path).with_context(|| format!("{NOT_STARTED}: write {}", path.display()))?;
    }
    frontend.register_definitions(consul).await.map_err(|why| anyhow!("{NOT_STARTED}: {why}"))?;
    let serving = tasks.child();
    serving.spawn("client agent", agent.clone().run());
    frontend.serve(consul, &serving).await?;
    serving.spawn("health socket", health_socket::serve(agent.clone(), state_dir));
    if let Some((wanted, port)) = options.auto_certificate.clone().zip(frontend.https_certificates()) {
        serving.spawn("auto_encrypt", renew_certificate(agent.clone(), wanted, port));
    }
    let reason = frontend.wait_for_stop(consul, &serving).await;
    serving.drain().await;
    if reason == StopReason::Leave {
        match agent.leave().await {
            Ok(()) => tracing::info!("this agent has left the cluster"),
            Err(error) => tracing::warn!("{error}"),
        }
    }
    agent.close().await;
    tasks.drain().await;
    Ok(reason)
}

/// Returns the callback that connects to a server's LAN port.
fn dialer(lan: Arc<KeyedEndpoint>) -> ServerDialer {
    Arc::new(move |address| {
        let lan = Arc::clone(&lan);
        Box::pin(async move {
            let stream = lan.endpoint.connect(address, LanPurpose::ClientAgent).await.map_err(std::io::Error::other)?;
            Ok(Box::new(stream) as Box<dyn ServerStream>)
        })
    })
}
