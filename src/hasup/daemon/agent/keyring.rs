//! The gossip keys of an agent, in its LAN endpoint and in Consul's keyring file.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use futures_util::future::BoxFuture;
use hasup_base::config::Secret;
use hasup_base::sys::fs::write_durably;
use hasup_consul::keyring::GossipKeyring;
use hasup_consul_config::ClusterSettings;
use hasup_net::lan::{GossipKey, LanEndpoint, LanError};
use tokio::task::spawn_blocking;

/// An agent's side of the LAN port, whose keys can change.
pub(super) struct KeyedEndpoint {
    pub(super) endpoint: LanEndpoint,
    file: Option<PathBuf>,
}

impl KeyedEndpoint {
    pub(super) fn new(cluster: &ClusterSettings) -> Result<Arc<Self>, LanError> {
        let source = Some(cluster.listen).filter(|address| !address.is_unspecified());
        let endpoint = LanEndpoint::new(cluster.security.clone(), source)?;
        Ok(Arc::new(Self { endpoint, file: cluster.keyring_file.clone() }))
    }

    async fn save_and_use(&self, texts: Vec<Secret>) -> anyhow::Result<()> {
        let keys: Option<Vec<_>> = texts.iter().map(|text| GossipKey::from_base64(text.expose())).collect();
        let keys = keys.context("a key is not valid")?;
        if let Some(path) = self.file.clone() {
            let json = serde_json::to_vec(&texts.iter().map(Secret::expose).collect::<Vec<_>>())?;
            let write = move || {
                let directory = path.parent().map_or(Ok(()), std::fs::create_dir_all);
                let written = directory.and_then(|()| write_durably(&path, &json, 0o600));
                written.with_context(|| format!("write {}", path.display()))
            };
            spawn_blocking(write).await??;
        }
        self.endpoint.set_gossip_keys(keys);
        Ok(())
    }
}

impl GossipKeyring for KeyedEndpoint {
    fn keys(&self) -> Vec<Secret> {
        self.endpoint.gossip_keys().iter().map(|key| Secret::new(key.to_base64())).collect()
    }

    fn replace(&self, keys: Vec<Secret>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move { self.save_and_use(keys).await.map_err(|error| format!("{error:#}")) })
    }
}
