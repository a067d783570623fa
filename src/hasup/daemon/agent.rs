//! `hasup agent`: a single-node Consul agent without PostgreSQL. It uses the same tables, Raft and API as a cluster.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use hasup_base::codec;
use hasup_base::mutation::Mutations;
use hasup_base::sys::fs::{remove_durably, write_durably};
use hasup_base::sys::tasks::Tasks;
use hasup_base::types::{NodeId, NodeName};
use hasup_consul::{
    AclSettings, CertificateFiles, Consul, ConsulListener, ConsulSettings, DefinitionLoader, Deployment, DnsListener,
    DnsSettings, ReloadingCertificates, ScriptCheckPolicy, TableSizeLimits, UnixSocketPermissions,
};
use hasup_ha::record::MemberKind;
use hasup_store::raft::state_machine::StateMachine;
use hasup_store::raft::{CompactionPolicy, Consensus, MemoryLog, RaftParts, RaftTiming};
use hasup_store::tables::{Command, NewMember};
use hasup_store::{SingleNodeTransport, Store};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

use super::lock::{DaemonLock, LockError};
use super::raise_open_file_limit;

/// Timeout for the agent to become the leader of its single-node Raft group, and to register itself.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The prefix that marks a listen address as the path of a Unix socket.
pub const UNIX_SOCKET_PREFIX: &str = "unix://";

/// The settings of `hasup agent`.
#[derive(Debug, Clone)]
pub struct AgentOptions {
    pub node: NodeName,
    pub datacenter: String,
    /// The address that the agent advertises as its own.
    pub bind: String,
    /// The port that the agent advertises for server traffic. Nothing listens on it.
    pub server_port: u16,
    /// The HTTP listen addresses, each as `host:port` or as a [Unix socket](UNIX_SOCKET_PREFIX).
    pub http: Vec<String>,
    /// The HTTPS listen addresses, each as `host:port` or as a Unix socket.
    pub https: Vec<String>,
    /// The paths of the agent's HTTPS certificate, key and client CA, with its TLS settings.
    pub certificates: Option<CertificateFiles>,
    /// The owner, group and mode of the agent's Unix sockets.
    pub socket_owner: UnixSocketPermissions,
    /// The DNS listen addresses, each as `host:port`.
    pub dns: Vec<String>,
    pub dns_settings: DnsSettings,
    /// The settings of Consul's access control lists.
    pub acl: AclSettings,
    /// The data directory, or `None` to keep all data in memory.
    pub data_dir: Option<PathBuf>,
    /// Which health checks may run scripts.
    pub scripts: ScriptCheckPolicy,
    /// The minimum TTL of a Consul session.
    pub session_ttl_min: Duration,
    /// The node's UUID, if one was configured.
    pub id: Option<String>,
    /// The key-value metadata of the node in the Consul catalog.
    pub meta: BTreeMap<String, String>,
    /// The file to write the process ID to.
    pub pid_file: Option<PathBuf>,
}

/// Runs the agent until a signal or a client stops it. On SIGHUP it reloads the service and check definitions in
/// `files`.
///
/// # Errors
/// A port is in use, the data cannot be read, or a definition is invalid.
pub async fn run(options: AgentOptions, files: DefinitionLoader) -> anyhow::Result<()> {
    raise_open_file_limit();
    codec::switch_to_format_2();
    let mut listeners = Vec::new();
    for address in &options.http {
        let port = open_client_port(address, None, options.socket_owner).await;
        listeners.push(port.with_context(|| {
            format!(
                "the agent did not start: cannot listen on {address} for clients. If another program uses the port, \
                 choose another with -http-port"
            )
        })?);
    }
    let tasks = Tasks::new();
    // Even an in-memory store needs a directory for snapshots. It is deleted when the agent exits.
    let scratch = TempDir::new().context("create a directory for snapshots")?;
    // The lock is held until the agent exits.
    let _lock = options.data_dir.as_deref().map(lock_data_dir).transpose()?;
    let consensus = match &options.data_dir {
        Some(folder) => open_persistent_store(folder).await?,
        None => start_in_memory_store(scratch.path(), &tasks).await?,
    };
    if !consensus.is_initialized().await.context("check whether the store is initialized")? {
        consensus.initialize_single().await.context("initialize the store")?;
    }
    let (store, woken) = Store::new(consensus.clone(), SingleNodeTransport);
    tasks.spawn("store waiters", woken);
    register_as_member(&store, &options).await?;
    let settings = ConsulSettings {
        node: options.node.to_string(),
        datacenter: options.datacenter.clone(),
        scripts: options.scripts,
        session_ttl_min: options.session_ttl_min,
        deployment: Deployment::Standalone,
        id: options.id.clone(),
        meta: options.meta.clone(),
        dns: options.dns_settings.clone(),
        acl: AclSettings {
            reset_file: options.data_dir.as_ref().map(|folder| folder.join("acl-bootstrap-reset")),
            ..options.acl.clone()
        },
        limits: TableSizeLimits::default(),
        temp_dir: options.data_dir.clone().unwrap_or_else(|| scratch.path().to_owned()),
    };
    let consul = Consul::new(settings, store, Arc::new(Default::default));
    // Set up access control before any request is served.
    consul
        .init_acls()
        .await
        .map_err(|why| anyhow::anyhow!("the agent did not start: could not create its ACL tokens: {why}"))?;
    tasks.spawn("consul", consul.clone().run_background_tasks());
    consul.wait_until_registered().await;
    consul.register_definitions(files).await.map_err(|why| anyhow::anyhow!("the agent did not start: {why}"))?;
    let mut hangup = signal(SignalKind::hangup())?;
    let https = open_https(&options).await;
    let https_addresses: Vec<String> = https.iter().map(|(address, _)| address.clone()).collect();
    for port in listeners.into_iter().chain(https.into_iter().map(|(_, port)| port)) {
        tasks.spawn("consul port", hasup_consul::serve(port, consul.clone(), tasks.stop_token()));
    }
    let dns = open_dns(&options.dns).await;
    let dns_addresses: Vec<&str> = dns.iter().map(|(address, _)| address.as_str()).collect();
    println!("==> hasup agent running!");
    println!("         Node name: '{}'", options.node);
    println!("        Datacenter: '{}'", options.datacenter);
    let http = if options.http.is_empty() { "none".to_owned() } else { options.http.join(", ") };
    println!("       Client addr: {http} (HTTP)");
    if !https_addresses.is_empty() {
        println!("                    {} (HTTPS)", https_addresses.join(", "));
    }
    println!("                    {} (DNS)", if dns.is_empty() { "none".to_owned() } else { dns_addresses.join(", ") });
    println!(
        "              Data: {}",
        options.data_dir.as_ref().map_or("in memory".to_owned(), |dir| dir.display().to_string())
    );
    for (_, port) in dns {
        tasks.spawn("dns port", hasup_consul::serve_dns(port, consul.clone(), tasks.stop_token()));
    }
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    if let Some(file) = &options.pid_file {
        let id = std::process::id().to_string();
        write_durably(file, id.as_bytes(), 0o644)
            .with_context(|| format!("write the process id to {}", file.display()))?;
    }
    let failed = loop {
        tokio::select! {
            _ = terminate.recv() => break false,
            _ = interrupt.recv() => break false,
            _ = hangup.recv() => match consul.reload().await {
                Ok(()) => tracing::info!("reloaded the service and check definitions"),
                Err(why) => tracing::warn!(why, "could not reload all service and check definitions"),
            },
            () = consul.wait_for_leave_request() => {
                // Give the response to the leave request time to be sent.
                tokio::time::sleep(Duration::from_millis(100)).await;
                break false;
            }
            () = tasks.failed() => break true,
        }
    };
    tasks.drain().await;
    consensus.shutdown().await;
    if let Some(file) = &options.pid_file {
        remove_durably(file).with_context(|| format!("remove {}", file.display()))?;
    }
    anyhow::ensure!(!failed, "a component of the agent failed; see its log for the reason");
    Ok(())
}

/// Opens a TCP port or a Unix socket for Consul clients.
async fn open_client_port(
    address: &str,
    certificates: Option<Arc<ReloadingCertificates>>,
    owner: UnixSocketPermissions,
) -> std::io::Result<ConsulListener> {
    match address.strip_prefix(UNIX_SOCKET_PREFIX) {
        Some(path) => ConsulListener::bind_unix_socket(Path::new(path), certificates, owner).await,
        None => ConsulListener::open(address, certificates).await,
    }
}

/// Opens the agent's HTTPS ports. A Consul configuration may name such a port without a certificate; the agent then
/// starts without it.
async fn open_https(options: &AgentOptions) -> Vec<(String, ConsulListener)> {
    let mut opened = Vec::new();
    if options.https.is_empty() {
        return opened;
    }
    let certificates = match &options.certificates {
        Some(files) => ReloadingCertificates::open(files.clone()).await.map(Arc::new),
        None => Err("set `cert_file` and `key_file`".to_owned()),
    };
    let certificates = match certificates {
        Ok(certificates) => certificates,
        Err(why) => {
            tracing::warn!("the agent does not serve HTTPS, because it has no certificate: {why}");
            return opened;
        }
    };
    for address in &options.https {
        match open_client_port(address, Some(Arc::clone(&certificates)), options.socket_owner).await {
            Ok(port) => opened.push((address.clone(), port)),
            Err(error) => tracing::warn!(
                "the agent does not serve HTTPS at {address}: {error}. If another program uses the port, choose \
                 another with -https-port"
            ),
        }
    }
    opened
}

/// Opens those of the agent's DNS ports that are free. Several agents may share a machine, and most clients do not need
/// DNS.
async fn open_dns(addresses: &[String]) -> Vec<(String, DnsListener)> {
    let mut open = Vec::new();
    for address in addresses {
        match DnsListener::open(address).await {
            Ok(port) => open.push((address.clone(), port)),
            Err(error) => tracing::warn!(
                "the agent does not serve DNS at {address}: {error}. If another program uses the port, choose \
                 another with -dns-port, or disable DNS with -dns-port=-1"
            ),
        }
    }
    open
}

/// Locks the agent's data directory below `folder`, creating it if necessary.
fn lock_data_dir(folder: &Path) -> anyhow::Result<DaemonLock> {
    anyhow::ensure!(
        !folder.join("raft/raft.db").exists(),
        "{} holds the data of a Consul server, which hasup cannot read. Nothing was changed. Choose another \
         directory with -data-dir",
        folder.display()
    );
    let inner = folder.join("hasup");
    std::fs::create_dir_all(&inner).with_context(|| format!("create the directory {}", inner.display()))?;
    // The directory holds tokens and keys.
    if let Err(error) = std::fs::set_permissions(&inner, Permissions::from_mode(0o700)) {
        tracing::warn!(%error, folder = %inner.display(), "other users of this machine may be able to read the agent's data, including its tokens");
    }
    DaemonLock::acquire(&inner).map_err(|error| match error {
        LockError::AlreadyLocked { owner, .. } => anyhow::anyhow!(
            "another `hasup agent` (pid {owner}) uses {}. Nothing was changed. Stop it first, or choose another \
             directory with -data-dir",
            folder.display()
        ),
        other => other.into(),
    })
}

async fn open_persistent_store(folder: &Path) -> anyhow::Result<Consensus> {
    let folder = folder.join("hasup");
    let opened = Consensus::open(&folder, NodeId(1), RaftTiming::default(), Arc::new(SingleNodeTransport)).await;
    opened.with_context(|| format!("open the data in {}", folder.display()))
}

async fn start_in_memory_store(scratch: &Path, tasks: &Tasks) -> anyhow::Result<Consensus> {
    let foundation = RaftParts {
        me: NodeId(1),
        log: MemoryLog::default(),
        machine: StateMachine::open(&scratch.join("snapshots"))?,
        incoming: scratch.join("incoming"),
        timing: RaftTiming::default(),
        compaction: CompactionPolicy::default(),
        mutations: Mutations::of_this_process(),
        transport: Arc::new(SingleNodeTransport),
    };
    let consensus = Consensus::start(foundation).await.context("start the store")?;
    tasks.spawn("raft", consensus.clone().drive());
    Ok(consensus)
}

/// Registers the agent as the only member in the store, or updates its existing record.
async fn register_as_member(store: &Store, options: &AgentOptions) -> anyhow::Result<()> {
    let state = store.read_with_timeout(STARTUP_TIMEOUT).await.context("wait for the store")?;
    let host = if options.bind.contains(':') { format!("[{}]", options.bind) } else { options.bind.clone() };
    let address = format!("{host}:{}", options.server_port);
    let member = NewMember {
        name: options.node.clone(),
        kind: MemberKind::Witness,
        peer_addresses: vec![address.clone()],
        api_address: address,
        postgres_host: options.bind.clone(),
        postgres_port: 5432,
        pulse_key: [0; 32],
        priority: 0,
        nofailover: true,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let command = match state.members.values().next() {
        None => Command::AddMember { member, token: None },
        Some(known) => {
            let member = member.with_id(known.id);
            if **known == member {
                return Ok(());
            }
            Command::ChangeMember { expected: state.members_index, member }
        }
    };
    store.write(command, None, STARTUP_TIMEOUT).await.context("register the node")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_agent_is_refused_and_names_the_first() {
        let folder = tempfile::tempdir().unwrap();
        let _first = lock_data_dir(folder.path()).unwrap();
        let refused = lock_data_dir(folder.path()).unwrap_err().to_string();
        assert!(refused.starts_with("another `hasup agent` (pid "), "{refused}");
    }

    #[test]
    fn agent_data_is_private_to_its_user() {
        let folder = tempfile::tempdir().unwrap();
        let inner = folder.path().join("hasup");
        for before in [None, Some(0o755)] {
            if let Some(mode) = before {
                std::fs::set_permissions(&inner, Permissions::from_mode(mode)).unwrap();
            }
            let _lock = lock_data_dir(folder.path()).unwrap();
            assert_eq!(std::fs::metadata(&inner).unwrap().permissions().mode() & 0o777, 0o700);
        }
    }
}
