//! The settings of `hasup agent` that a reload changes: log level, tokens, certificates, definitions and watches.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use hasup_consul::{AgentDefinitions, Consul, ReloadingCertificates};
use hasup_consul_cli::WatchEndpoint;
use hasup_consul_config::{AgentOptions, UNIX_SOCKET_PREFIX};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::telemetry;

/// A callback that reads an agent's flags and configuration files again, or returns why they are invalid.
pub type OptionsReader = Box<dyn Fn() -> Result<AgentOptions, String> + Send + Sync>;

/// The configuration of a running agent.
pub(super) struct LiveConfig {
    read: OptionsReader,
    /// The options with which the agent has started.
    initial: AgentOptions,
    /// The options of the last successful reload.
    latest: watch::Sender<Arc<AgentOptions>>,
    /// The certificate of the HTTPS ports, once they are open.
    pub(super) certificates: Mutex<Option<Arc<ReloadingCertificates>>>,
}

impl LiveConfig {
    pub(super) fn new(options: &AgentOptions, read: OptionsReader) -> Self {
        let latest = watch::Sender::new(Arc::new(options.clone()));
        Self { read, initial: options.clone(), latest, certificates: Mutex::default() }
    }

    pub(super) fn latest(&self) -> Arc<AgentOptions> {
        Arc::clone(&self.latest.borrow())
    }

    /// Reads the configuration again and applies it, except for the definitions, which it returns. Nothing changes if
    /// the configuration is invalid.
    pub(super) async fn reload(self: Arc<Self>, consul: Consul) -> Result<AgentDefinitions, String> {
        let config = Arc::clone(&self);
        let options = spawn_blocking(move || (config.read)()).await.map_err(|error| error.to_string())??;
        let certificates = self.certificates.lock().clone();
        if let Some((certificates, files)) = certificates.zip(options.certificates.clone()) {
            certificates.replace_files(files).await?;
        }
        telemetry::set_level(&options.log.level).map_err(|error| error.to_string())?;
        consul.replace_configured_acl_tokens(&options.acl).await;
        let settings = settings_that_need_a_restart(&self.initial, &options).join(", ");
        if !settings.is_empty() {
            tracing::warn!(settings, "changed settings take effect only when the agent is restarted");
        }
        let definitions = options.definitions.clone();
        self.latest.send_replace(Arc::new(options));
        Ok(definitions)
    }

    /// Runs the watches against the agent's own port, restarts them after each reload, and never returns.
    pub(super) async fn run_watches(self: Arc<Self>) {
        let mut latest = self.latest.subscribe();
        loop {
            let options = Arc::clone(&latest.borrow_and_update());
            let running = async {
                if let Some(endpoint) = watch_endpoint(&self.initial, &options) {
                    join_all(options.watches.iter().map(|watch| watch.run(&endpoint))).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = running => {}
                _ = latest.changed() => {}
            }
        }
    }
}

/// Returns the first port that the agent opened with the options `initial`, and the certificate in `latest`.
fn watch_endpoint(initial: &AgentOptions, latest: &AgentOptions) -> Option<WatchEndpoint> {
    let plain = initial.http.first().map(|address| ("http", address));
    let (scheme, address) = plain.or_else(|| Some(("https", initial.https.first()?)))?;
    let url = match address.parse() {
        _ if address.starts_with(UNIX_SOCKET_PREFIX) => address.clone(),
        Ok(SocketAddr::V4(any)) if any.ip().is_unspecified() => format!("{scheme}://127.0.0.1:{}", any.port()),
        Ok(SocketAddr::V6(any)) if any.ip().is_unspecified() => format!("{scheme}://[::1]:{}", any.port()),
        _ => format!("{scheme}://{address}"),
    };
    let certificate = latest.certificates.as_ref().map(|files| (files.certificate.clone(), files.key.clone()));
    Some(WatchEndpoint { url, certificate })
}

/// Names the changed settings that a reload does not apply, and that an operator would expect to have an effect.
fn settings_that_need_a_restart(old: &AgentOptions, new: &AgentOptions) -> Vec<&'static str> {
    let lan_tls = |options: &AgentOptions| options.role.cluster().map(|cluster| cluster.security.tls.clone());
    let changes = [
        ("acl.enabled and acl.default_policy", old.acl.mode != new.acl.mode),
        (
            "addresses and ports",
            (&old.bind, &old.http, &old.https, &old.dns) != (&new.bind, &new.http, &new.https, &new.dns),
        ),
        ("enable_script_checks", old.scripts != new.scripts),
        ("http_config", old.http_rules != new.http_rules),
        ("node_meta", old.meta != new.meta),
        ("tls.internal_rpc", lan_tls(old) != lan_tls(new)),
    ];
    changes.into_iter().filter(|(_, is_changed)| *is_changed).map(|(name, _)| name).collect()
}
