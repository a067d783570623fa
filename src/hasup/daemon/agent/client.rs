//! `hasup agent` as a client agent, which keeps its own services and checks and forwards the rest to the servers.

use std::sync::Arc;

use anyhow::{Context, anyhow};
use hasup_base::sys::tasks::Tasks;
use hasup_consul::{ClientAgent, ClientAgentSettings, ServerDialer, ServerStream};
use hasup_consul_config::{AgentOptions, ClusterSettings};
use hasup_net::lan::{LanEndpoint, LanPurpose};
use tempfile::TempDir;

use super::frontend::{Frontend, StopReason};
use super::lock_data_dir;

const NOT_STARTED: &str = "the agent did not start";

/// Runs the client agent until it must stop. It serves its clients at once, also while no server is reachable.
pub(super) async fn run(
    options: &AgentOptions,
    cluster: &ClusterSettings,
    frontend: &mut Frontend,
) -> anyhow::Result<StopReason> {
    let dialer = dialer(cluster)?;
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
        state_dir,
        address: options.bind.clone(),
        lan_port: cluster.lan_port,
        retry_join: cluster.retry_join.clone(),
        dialer,
    };
    let tasks = Tasks::new();
    let agent = ClientAgent::open(settings, own, &tasks).await.map_err(|why| anyhow!("{NOT_STARTED}: {why}"))?;
    let consul = agent.consul();
    frontend.register_definitions(consul).await.map_err(|why| anyhow!("{NOT_STARTED}: {why}"))?;
    let serving = tasks.child();
    serving.spawn("client agent", agent.clone().run());
    frontend.serve(consul, &serving).await?;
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
fn dialer(cluster: &ClusterSettings) -> anyhow::Result<ServerDialer> {
    let source = Some(cluster.listen).filter(|address| !address.is_unspecified());
    let endpoint = LanEndpoint::new(cluster.security.clone(), source).map_err(|why| anyhow!("{NOT_STARTED}: {why}"))?;
    let endpoint = Arc::new(endpoint);
    Ok(Arc::new(move |address| {
        let endpoint = Arc::clone(&endpoint);
        Box::pin(async move {
            let stream = endpoint.connect(address, LanPurpose::ClientAgent).await.map_err(std::io::Error::other)?;
            Ok(Box::new(stream) as Box<dyn ServerStream>)
        })
    }))
}
