//! `hasup agent`: Consul's API on a group of one, without PostgreSQL. The tables, Raft and the API are those of a cluster.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use hasup_consul::{
    AclSettings, CertificateFiles, Certificates, Consul, DnsPort, DnsSettings, Files, Port, Room, Scripts, Settings,
    SocketOwner,
};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

use super::lock::{DaemonLock, LockError};
use super::raise_open_files;
use crate::codec;
use crate::ha::record::MemberKind;
use crate::ha::rules::Rules;
use crate::raft::state_machine::StateMachine;
use crate::raft::{Compaction, Consensus, Foundation, MemoryLog, RaftTiming};
use crate::store::{Alone, Store};
use crate::sys::fs::{remove_durably, write_durably};
use crate::sys::tasks::Tasks;
use crate::tables::{Command, NewMember};
use crate::types::{NodeId, NodeName};

/// How long the agent may take to lead itself.
const BEGIN_LIMIT: Duration = Duration::from_secs(10);

/// What the name of a socket in the file system begins with, in place of an address.
pub const SOCKET: &str = "unix://";

/// What an agent was told.
#[derive(Debug, Clone)]
pub struct AgentOptions {
    /// The node's name.
    pub node: NodeName,
    /// The name of the datacenter.
    pub datacenter: String,
    /// The address that it names as its own.
    pub bind: String,
    /// The port that it names for the traffic between servers; nothing listens there.
    pub server_port: u16,
    /// `host:port` of each port for clients, or the [name of a socket](SOCKET).
    pub http: Vec<String>,
    /// The same for clients that speak HTTPS.
    pub https: Vec<String>,
    /// The certificate for those.
    pub certificates: Option<CertificateFiles>,
    /// Whose the sockets are.
    pub socket_owner: SocketOwner,
    /// `host:port` of each port for questions by DNS.
    pub dns: Vec<String>,
    /// How those are answered.
    pub dns_settings: DnsSettings,
    /// Who may do what.
    pub acl: AclSettings,
    /// Where it keeps its data; in memory alone where absent.
    pub data_dir: Option<PathBuf>,
    /// Whose checks may run programs.
    pub scripts: Scripts,
    /// The shortest time to live of a session.
    pub session_ttl_min: Duration,
    /// The node's UUID, where it was given one.
    pub id: Option<String>,
    /// What the node says of itself.
    pub meta: BTreeMap<String, String>,
    /// Where it notes its process id.
    pub pid_file: Option<PathBuf>,
}

/// Serves until a signal or a client ends it. SIGHUP has it read `files` again, which define services and checks.
///
/// # Errors
/// A port is taken, the data cannot be read, or a definition is not valid.
pub async fn run(options: AgentOptions, files: Files) -> anyhow::Result<()> {
    raise_open_files();
    codec::write_format_2();
    let mut listeners = Vec::new();
    for address in &options.http {
        let port = open(address, None, options.socket_owner).await;
        listeners.push(port.with_context(|| {
            format!(
                "the agent did not start, as it cannot listen on {address} for clients. If another program has the port, choose one with \
                 -http-port"
            )
        })?);
    }
    let tasks = Tasks::new();
    // what is in memory alone still needs a folder for snapshots, which goes with the agent
    let scratch = TempDir::new().context("make a folder for snapshots")?;
    // held until the end
    let _lock = options.data_dir.as_deref().map(lock).transpose()?;
    let consensus = match &options.data_dir {
        Some(folder) => kept(folder).await?,
        None => in_memory(scratch.path(), &tasks).await?,
    };
    if !consensus.is_initialized().await.context("look at the store")? {
        consensus.initialize_single().await.context("begin the store")?;
    }
    let (store, woken) = Store::new(consensus.clone(), Alone);
    tasks.spawn("store waiters", woken);
    enter(&store, &options).await?;
    let settings = Settings {
        node: options.node.to_string(),
        datacenter: options.datacenter.clone(),
        scripts: options.scripts,
        session_ttl_min: options.session_ttl_min,
        is_alone: true,
        id: options.id.clone(),
        meta: options.meta.clone(),
        dns: options.dns_settings.clone(),
        acl: AclSettings {
            reset_file: options.data_dir.as_ref().map(|folder| folder.join("acl-bootstrap-reset")),
            ..options.acl.clone()
        },
        room: Room::default(),
        scratch: options.data_dir.clone().unwrap_or_else(|| scratch.path().to_owned()),
    };
    let consul = Consul::new(settings, store, Arc::new(Default::default));
    // before anybody can ask
    consul
        .begin_access()
        .await
        .map_err(|why| anyhow::anyhow!("the agent did not start: no tokens were made: {why}"))?;
    tasks.spawn("consul", consul.clone().work());
    consul.ready().await;
    consul.define(files).await.map_err(|why| anyhow::anyhow!("the agent did not start: {why}"))?;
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
                Ok(()) => tracing::info!("services and checks in files were read again"),
                Err(why) => tracing::warn!(why, "services and checks in files were not all read again"),
            },
            () = consul.left() => {
                // the answer to whoever asked is still on its way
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
    anyhow::ensure!(!failed, "a part of the agent failed; its log says why");
    Ok(())
}

/// Opens a port for clients, or a socket.
async fn open(address: &str, certificates: Option<Arc<Certificates>>, owner: SocketOwner) -> std::io::Result<Port> {
    match address.strip_prefix(SOCKET) {
        Some(path) => Port::open_socket(Path::new(path), certificates, owner).await,
        None => Port::open(address, certificates).await,
    }
}

/// Opens the ports for HTTPS. Consul's files may name one without a certificate: the agent then starts without that port.
async fn open_https(options: &AgentOptions) -> Vec<(String, Port)> {
    let mut opened = Vec::new();
    if options.https.is_empty() {
        return opened;
    }
    let certificates = match &options.certificates {
        Some(files) => Certificates::open(files.clone()).await.map(Arc::new),
        None => Err("set `cert_file` and `key_file`".to_owned()),
    };
    let certificates = match certificates {
        Ok(certificates) => certificates,
        Err(why) => {
            tracing::warn!("the agent serves no clients by HTTPS, as it has no certificate for that: {why}");
            return opened;
        }
    };
    for address in &options.https {
        match open(address, Some(Arc::clone(&certificates)), options.socket_owner).await {
            Ok(port) => opened.push((address.clone(), port)),
            Err(error) => tracing::warn!(
                "the agent serves no clients by HTTPS at {address}: {error}. If another program has the port, choose one with -https-port"
            ),
        }
    }
    opened
}

/// Opens those of the ports for DNS that are free: several agents may run on one machine, and most clients need none.
async fn open_dns(addresses: &[String]) -> Vec<(String, DnsPort)> {
    let mut open = Vec::new();
    for address in addresses {
        match DnsPort::open(address).await {
            Ok(port) => open.push((address.clone(), port)),
            Err(error) => tracing::warn!(
                "the agent does not answer questions by DNS at {address}: {error}. If another program has the port, choose one with \
                 -dns-port; -1 does without"
            ),
        }
    }
    open
}

/// Takes the right to use `folder`, which it makes where it is not there yet.
fn lock(folder: &Path) -> anyhow::Result<DaemonLock> {
    anyhow::ensure!(
        !folder.join("raft/raft.db").exists(),
        "{} holds the data of a Consul server, which hasup cannot read. Nothing was changed. Choose another folder with -data-dir",
        folder.display()
    );
    let inner = folder.join("hasup");
    std::fs::create_dir_all(&inner).with_context(|| format!("make the folder {}", inner.display()))?;
    // tokens and keys are in it
    if let Err(error) = std::fs::set_permissions(&inner, Permissions::from_mode(0o700)) {
        tracing::warn!(%error, folder = %inner.display(), "other users of this machine may read the agent's data, with the tokens in it");
    }
    DaemonLock::take(&inner).map_err(|error| match error {
        LockError::Taken { owner, .. } => anyhow::anyhow!(
            "another `hasup agent` (pid {owner}) uses {}. Nothing was changed. Stop it first, or choose another folder with -data-dir",
            folder.display()
        ),
        other => other.into(),
    })
}

async fn kept(folder: &Path) -> anyhow::Result<Consensus> {
    let folder = folder.join("hasup");
    let opened = Consensus::open(&folder, NodeId(1), RaftTiming::default(), Arc::new(Alone)).await;
    opened.with_context(|| format!("open the data in {}", folder.display()))
}

async fn in_memory(scratch: &Path, tasks: &Tasks) -> anyhow::Result<Consensus> {
    let foundation = Foundation {
        me: NodeId(1),
        log: MemoryLog::default(),
        machine: StateMachine::open(&scratch.join("snapshots"))?,
        incoming: scratch.join("incoming"),
        timing: RaftTiming::default(),
        compaction: Compaction::default(),
        rules: Rules::in_force(),
        transport: Arc::new(Alone),
    };
    let consensus = Consensus::start(foundation).await.context("start the store")?;
    tasks.spawn("raft", consensus.clone().drive());
    Ok(consensus)
}

/// Makes the agent the group's one member.
async fn enter(store: &Store, options: &AgentOptions) -> anyhow::Result<()> {
    let state = store.read_within(BEGIN_LIMIT).await.context("wait for the store")?;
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
    store.write(command, None, BEGIN_LIMIT).await.context("enter the node")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_agent_is_told_of_the_first() {
        let folder = tempfile::tempdir().unwrap();
        let _first = lock(folder.path()).unwrap();
        let refused = lock(folder.path()).unwrap_err().to_string();
        assert!(refused.starts_with("another `hasup agent` (pid "), "{refused}");
    }

    #[test]
    fn nobody_else_reads_the_data_of_an_agent() {
        let folder = tempfile::tempdir().unwrap();
        let inner = folder.path().join("hasup");
        for before in [None, Some(0o755)] {
            if let Some(mode) = before {
                std::fs::set_permissions(&inner, Permissions::from_mode(mode)).unwrap();
            }
            let _lock = lock(folder.path()).unwrap();
            assert_eq!(std::fs::metadata(&inner).unwrap().permissions().mode() & 0o777, 0o700);
        }
    }
}
