//! The composition root: starts the components of each hasup process in order, connects them, and shuts them down.

mod address_change;
pub mod agent;
mod bootstrap;
mod follow;
pub mod init_failure;
mod join;
mod journal;
mod prepared_restore;
mod raft_timing;
mod recovery;
mod required_state;
mod signals;
mod web_ui;

use std::ffi::OsString;
use std::future::Future;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use hasup_base::config::{LogFormat, NodeConfig, Secret};
use hasup_base::sys::clock::boot_id;
use hasup_base::sys::fs::write_durably;
use hasup_base::sys::tasks::Tasks;
use hasup_base::sys::{current_exe, optional};
use hasup_base::types::{ClusterEpoch, DaemonIncarnation};
use hasup_consul::ConsulSettings;
use hasup_data_dir::identity::SavedNodeIdentity;
use hasup_data_dir::init_request::InitRequest;
use hasup_data_dir::last_exit::{DaemonExitReason, LastExit};
use hasup_data_dir::lock::DaemonLock;
use hasup_data_dir::{is_member, peer_api_cache};
use hasup_files::MirrorProcessOptions;
use hasup_ha::record::MemberKind;
use hasup_http::{Api, ApiCredentials, BasicCredentials};
use hasup_net::heartbeat::{HeartbeatConfig, HeartbeatPrivateKey};
use hasup_net::peer::{self, MemberAddresses, PeerAddress, PeerClient};
use hasup_net::ports;
use hasup_net::tls::store::{TlsPaths, load_keyring};
use hasup_net::tls::{NodeCredentials, TlsContext, host_of};
use hasup_node::{Node, NodeStartInputs, default_protocol_timing, derive_initial_password};
use hasup_postgres::guard::{self, GuardOptions, GuardProgram};
use hasup_postgres::node_setup::{find_programs, layout, static_settings};
use hasup_postgres::{Postgres, PostgresSetup};
use hasup_services::RootOptions;
use hasup_store::raft::restart::wait_until_restart_can_repair_raft;
use hasup_store::raft::{Consensus, ElectionBlock, RaftTiming, set_timeout_multiplier};
use nix::unistd::{User, geteuid};
use ring::rand::{SecureRandom, SystemRandom};
use tokio::net::TcpListener;
use tokio::sync::watch;

use self::bootstrap::Origin;
use self::prepared_restore::PreparedRestore;
use self::signals::Signals;

/// Timeout for handing over the active role at shutdown, including the preceding checkpoint. After it, PostgreSQL is
/// stopped immediately. Together with the rest of the shutdown, it stays below supervisors' stop timeouts.
const SHUTDOWN_HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The name of the daemon's systemd unit.
const DAEMON_UNIT: &str = "hasup.service";
/// The name of the guard's systemd unit.
const GUARD_UNIT: &str = "hasup-guard.service";

/// Runs the daemon until it is told to stop. `declared` is the directory in which root declares services, if known.
///
/// # Errors
/// The node cannot start, or stopped for a reason that its supervisor should see as a failure.
pub async fn run(config: NodeConfig, begin: InitRequest, declared: Option<PathBuf>) -> anyhow::Result<()> {
    // Lock first, even before recording a failure, which would otherwise be attributed to the daemon that is already
    // running.
    let _lock = DaemonLock::acquire(&config.data_dir)?;
    // From here on, closing the terminal does not stop the daemon.
    let mut signals = Signals::install()?;
    raise_open_file_limit();
    let mut begin = begin;
    let _journal = journal::JournalForwarder::start(&config);
    let ended = loop {
        let tasks = Tasks::new();
        let ended = run_node(&config, begin, declared.clone(), &tasks, &mut signals).await;
        tasks.drain().await;
        match recovery::rejoin::roll_back_if_auto_rejoin_failed(&config.data_dir, ended) {
            Ok(NodeRunOutcome::RestartInProcess) => {
                ports::wait_for_heartbeat_port_release(&config.peer).await;
                begin = InitRequest::Run;
            }
            Ok(NodeRunOutcome::Exit(why)) => break Ok(why),
            Err(error) => break Err(error),
        }
    };
    if let Err(error) = &ended
        && let Err(source) = init_failure::record(&config.data_dir, error)
    {
        tracing::error!(%source, "could not save the reason why the node did not start, for the command that waits for it");
    }
    if is_member(&config.data_dir) {
        let why = ended.as_ref().map_or_else(|error| DaemonExitReason::Failed(format!("{error:#}")), Clone::clone);
        LastExit::record(&config.data_dir, why);
    }
    ended.map(drop)
}

/// The way in which one run of the node ended: the process exits, or the node restarts within it.
pub(crate) enum NodeRunOutcome {
    /// The process exits.
    Exit(DaemonExitReason),
    /// The node restarts immediately within this process, to carry out a pending request.
    RestartInProcess,
}

/// Raises the soft limit on open files to the hard limit. A shell's usual 1024 is too low for the connections on three
/// ports.
fn raise_open_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::debug!(%error, "could not raise the limit of open files");
    }
}

async fn run_node(
    config: &NodeConfig,
    begin: InitRequest,
    declared_dir: Option<PathBuf>,
    tasks: &Tasks,
    signals: &mut Signals,
) -> anyhow::Result<NodeRunOutcome> {
    let running = start_node(config, begin, declared_dir, None, tasks).await?;
    notify_supervisor(&[sd_notify::NotifyState::Ready]);
    if let Some(limit) = sd_notify::watchdog_enabled() {
        tasks.spawn("watchdog", feed_watchdog(running.node.subscribe_to_control_loop_rounds(), limit));
    }
    let ended = tokio::select! {
        ended = wait_for_signal(&running.node, signals) => ended,
        ended = running.wait_for_shutdown_cause(config, tasks) => ended,
    };
    if !matches!(ended, ShutdownReason::RestartInProcess) {
        // Not for an in-process restart: systemd kills a service that reports stopping and keeps running.
        notify_supervisor(&[sd_notify::NotifyState::Stopping]);
    }
    running.shut_down(config, ended).await
}

/// Starts a node. `agent` has the settings of Consul's API if it is a server of `hasup agent`.
async fn start_node(
    config: &NodeConfig,
    begin: InitRequest,
    declared_dir: Option<PathBuf>,
    agent: Option<ConsulSettings>,
    tasks: &Tasks,
) -> anyhow::Result<RunningNode> {
    let rejoin = recovery::rejoin::prepare_pending_rejoin(config)?;
    let is_rejoin = rejoin.is_some();
    let begin = rejoin.unwrap_or(begin);
    let identity =
        recovery::apply_pending_recovery(&layout(config), SavedNodeIdentity::load(&config.data_dir)?).await?;
    let store_repair = recovery::store_repair::apply_pending_store_repair(&config.data_dir, identity.as_ref()).await?;
    let mut programs = find_programs(config, identity.as_ref().and_then(|identity| identity.postgres_major))?;
    let layout = layout(config);
    if let Some(identity) = &identity {
        require_same_kind_of_cluster(config, identity)?;
    }
    if config.has_database {
        layout.prepare().context("prepare PostgreSQL's directories")?;
    }
    // Check all ports before creating anything, so that a start that cannot succeed leaves nothing behind.
    let is_agent = agent.is_some();
    let api_listeners = if is_agent { Vec::new() } else { ports::listen(&config.api, ports::PortPurpose::Api).await? };
    let balancer_listeners = ports::listen_for_balancers(&config.balancer_listen).await?;
    ports::require_free_heartbeat_port(if is_agent { &config.api } else { &config.peer }).await?;
    if identity.is_none() {
        drop(ports::listen(&config.peer, ports::PortPurpose::Peer).await?);
        if config.runs_postgres() {
            ports::require_free_postgres_port(&config.postgres).await?;
        }
    }
    if identity.is_some() && matches!(begin, InitRequest::Run | InitRequest::Anew) {
        required_state::require_state_files(&config.data_dir, config.node_name.as_str(), begin == InitRequest::Anew)?;
    }
    let is_restore = matches!(begin, InitRequest::Start { restore: true, .. });
    let restore = is_restore.then(|| PreparedRestore::load(&config.data_dir)).transpose()?;
    let identity = match (identity, &begin) {
        (Some(identity), _) => identity,
        (None, InitRequest::Start { adopt, follow, .. }) => {
            let first =
                bootstrap::prepare_first_node(config, &programs, &layout, *adopt, restore.as_ref(), follow.as_ref())
                    .await?;
            if follow.is_some() {
                programs = find_programs(config, first.postgres_major)?;
            }
            first
        }
        (None, InitRequest::Join { targets, token, options }) => {
            let joined = join::join(config, &programs, targets, token, options, is_rejoin).await?;
            programs = find_programs(config, joined.postgres_major)?;
            joined
        }
        (None, InitRequest::Run | InitRequest::Anew) => anyhow::bail!(
            "{} does not belong to a cluster yet. Run `hasup start` on the first node, `hasup join` on the others",
            config.data_dir.display()
        ),
    };
    anyhow::ensure!(
        !is_agent || identity.name == config.node_name,
        "this server is called {0} in its cluster, but {1} in its settings. It did not start. Restore its `node_name`. To \
         rename it while the other servers have a leader, move {2} away: it then joins them as a new member",
        identity.name,
        config.node_name,
        config.data_dir.display()
    );
    anyhow::ensure!(
        identity.name == config.node_name,
        "this node is called {0} in the cluster, but {1} in its settings. The node did not start. Set node_name = \
         \"{0}\" in the node file. To rename the node, run `hasup nodes remove {0}` on another member, then \
         `hasup destroy --yes` here, and join it again",
        identity.name,
        config.node_name
    );
    let trust = NodeCredentials::load(&config.data_dir).context("read this node's certificates")?;
    let tls = Arc::new(TlsContext::new(&trust).context("use this node's certificates")?);
    let peer_listeners = ports::listen(&config.peer, ports::PortPurpose::Peer).await?;
    let bound = local_addresses(&peer_listeners)?;

    let heartbeat_port = if is_agent { config.api.port } else { config.peer.port };
    let pulse = HeartbeatConfig {
        me: identity.node_id,
        cluster_id: identity.cluster_id.clone(),
        cluster_generation: ClusterEpoch(identity.cluster_generation),
        boot: boot_id(),
        incarnation: DaemonIncarnation(u64::from_le_bytes(random_bytes()?)),
        secret: HeartbeatPrivateKey::from(trust.keys.heartbeat_private_key()),
        timing: default_protocol_timing(),
        listen: bound.iter().map(|address| with_port(*address, heartbeat_port)).collect(),
    };
    // Start heartbeats before opening the store, so that the previous daemon's active role is kept however long that
    // takes.
    let begun = Node::start_early(config, guard_program(config), pulse, tasks)?;

    let (peers, links) = PeerClient::new(Arc::clone(&tls));
    peers.set_peers(identity.peers.iter().filter(|member| member.id != identity.node_id).map(|member| PeerAddress {
        id: member.id,
        name: member.name.clone(),
        addresses: member.peer_addresses.clone(),
    }));
    let transport = Node::raft_transport(peers.clone());
    let raft_folder = config.data_dir.join("raft");
    set_timeout_multiplier(raft_timing::load_cached_raft_multiplier(&raft_folder));
    let consensus = Consensus::open_with_block(
        &raft_folder,
        identity.node_id,
        RaftTiming::default(),
        transport,
        Some(ElectionBlock::JustStarted),
    )
    .await
    .context("open the replicated store")?;
    tasks.spawn("peer client", links.run(consensus.runtime()));
    tasks.spawn("raft_multiplier", raft_timing::follow_raft_multiplier(consensus.clone(), raft_folder.clone()));
    tasks.spawn(
        "stand-ins",
        peer_api_cache::keep_peer_api_cache_updated(consensus.clone(), config.data_dir.clone(), identity.node_id),
    );

    let paths = TlsPaths::in_data_dir(&config.data_dir);
    let password_file = layout.config_dir().join("app.password");
    if config.has_database {
        write_initial_app_password(&password_file, &trust)?;
    }
    let postgres = Postgres::new(PostgresSetup { layout, programs, settings: static_settings(config) });
    let postgres = Arc::new(postgres.with_bin_dir(config.postgres.bin_dir.clone()));
    let create_cluster = async |options| {
        let origin = match (&restore, &begin) {
            (Some(restore), _) => Origin::Restore(restore),
            (None, InitRequest::Start { follow: Some(_), .. }) => {
                Origin::Follow(Box::new(follow::load_grant(&config.data_dir)?))
            }
            (None, _) => Origin::Database,
        };
        bootstrap::write_initial_cluster_records(
            config, &identity, &trust, &consensus, options, &postgres, is_agent, &origin,
        )
        .await
    };
    if let InitRequest::Start { options, restore: true, .. } = &begin {
        // No client may see the store before it is restored.
        consensus.set_election_block(ElectionBlock::JustStarted, false);
        create_cluster(options).await?;
    }
    let node = Node::start(NodeStartInputs {
        last_failure: LastExit::load_error(&config.data_dir),
        me: identity.node_id,
        name: config.node_name.clone(),
        kind: configured_kind(config),
        has_database: config.has_database,
        mode: config.mode,
        zone: config.zone.clone(),
        delay: config.delay,
        cluster_id: identity.cluster_id.clone(),
        cluster_generation: ClusterEpoch(identity.cluster_generation),
        keyring: load_keyring(&config.data_dir).context("read the cluster secret")?,
        keys: trust.keys.clone(),
        data_dir: config.data_dir.clone(),
        copy_rate_kib: config.postgres.copy_rate_kib,
        consul: config.consul.clone(),
        agent,
        local: config.local.clone(),
        relay: relay_program(config)?,
        services_dir: config.services_dir.clone(),
        declared_dir,
        early: begun,
        store_repair,
        initial_peers: identity.peers.iter().map(|member| (member.name.to_string(), member.id)).collect(),
        addresses: MemberAddresses {
            peer: config.peer.advertise.iter().map(ToString::to_string).collect(),
            api: config.api.advertise.first().map(ToString::to_string).unwrap_or_default(),
            postgres_host: config.postgres.advertise.host.to_string(),
            postgres_port: advertised_postgres_port(config),
        },
        certificate_hosts: certificate_hosts(config),
        peers,
        consensus: consensus.clone(),
        postgres: Arc::clone(&postgres),
        tls: Arc::clone(&tls),
        ca_file: paths.ca,
        password_file,
        tasks: tasks.clone(),
    })?;
    for listener in peer_listeners {
        tasks.spawn("peer port", peer::serve(listener, Arc::clone(&tls), node.peer_service(), consensus.runtime()));
    }
    serve_api(config, &tls, &node, api_listeners, balancer_listeners, tasks).await?;
    tasks.spawn(
        "epoch probe",
        recovery::epoch_probe::run_epoch_probes(node.epoch_probe_handle(), TlsPaths::in_data_dir(&config.data_dir).ca),
    );
    if let InitRequest::Start { options, restore: false, .. } = &begin {
        create_cluster(options).await?;
    }
    recovery::rejoin::remove_init_request_and_pre_rejoin_state(&config.data_dir)?;
    prepared_restore::remove(&config.data_dir)?;
    follow::remove_grant(&config.data_dir)?;
    node.record_startup_complete();
    LastExit::remove(&config.data_dir);
    Ok(RunningNode { node, consensus, bound })
}

/// Returns the local address of each listener.
fn local_addresses(listeners: &[TcpListener]) -> anyhow::Result<Vec<SocketAddr>> {
    listeners.iter().map(|listener| listener.local_addr().context("read the address of the peer port")).collect()
}

fn with_port(mut address: SocketAddr, port: u16) -> SocketAddr {
    address.set_port(port);
    address
}

/// A node that has started and serves its ports.
struct RunningNode {
    node: Node,
    consensus: Consensus,
    /// The addresses of the peer port.
    bound: Vec<SocketAddr>,
}

impl RunningNode {
    /// Waits until a request or a failure ends this run of the node.
    async fn wait_for_shutdown_cause(&self, config: &NodeConfig, tasks: &Tasks) -> ShutdownReason {
        let raft_folder = config.data_dir.join("raft");
        let raft_failure = wait_until_restart_can_repair_raft(self.consensus.leadership(), &raft_folder);
        let address_change = address_change::wait_for_own_ip_address_change(&config.peer, self.bound.clone());
        tokio::select! {
            () = self.node.wait_for_restart_request() => ShutdownReason::RestartInProcess,
            hands_over = self.node.wait_for_shutdown_request() => {
                if hands_over { ShutdownReason::CleanShutdown } else { ShutdownReason::Restart }
            }
            () = tasks.failed() => ShutdownReason::Failed,
            () = raft_failure => ShutdownReason::Failed,
            () = address_change => ShutdownReason::AddressChanged,
        }
    }

    async fn shut_down(self, config: &NodeConfig, ended: ShutdownReason) -> anyhow::Result<NodeRunOutcome> {
        let Self { node, consensus, .. } = self;
        if let ShutdownReason::CleanShutdown | ShutdownReason::AddressChanged = ended {
            let then = if config.has_database { ", then stopping PostgreSQL" } else { "" };
            if !node.is_consul_server() {
                tracing::info!("shutting down: handing over the active role{then}");
            }
            node.hand_over(SHUTDOWN_HANDOVER_TIMEOUT).await;
            if guard_program(config).is_some() {
                // This daemon started the guard, so nothing else will stop it.
                node.stop_guard().await;
            }
        }
        if config.has_database && (matches!(ended, ShutdownReason::CleanShutdown) || node.is_removed_from_cluster()) {
            // A daemon that is only restarting leaves the relay running for its successor.
            node.stop_relay().await;
        }
        let why = if node.is_removed_from_cluster() { DaemonExitReason::Left } else { DaemonExitReason::Stopped };
        node.stop_heartbeats();
        node.record_clean_shutdown().await;
        consensus.shutdown().await;
        match ended {
            ShutdownReason::Failed => {
                anyhow::bail!("a part of hasup failed; exiting, so that the supervisor restarts hasup")
            }
            ShutdownReason::AddressChanged => anyhow::bail!(
                "the address of this machine has changed; exiting, so that the supervisor restarts hasup with the new one"
            ),
            ShutdownReason::RestartInProcess => Ok(NodeRunOutcome::RestartInProcess),
            ShutdownReason::CleanShutdown | ShutdownReason::Restart => Ok(NodeRunOutcome::Exit(why)),
        }
    }
}

/// Refuses to start a member whose setting `no_postgres` differs from what its cluster was started with.
fn require_same_kind_of_cluster(config: &NodeConfig, identity: &SavedNodeIdentity) -> anyhow::Result<()> {
    let kind = if identity.no_postgres { "without" } else { "with" };
    anyhow::ensure!(
        identity.no_postgres != config.has_database,
        "this node belongs to a cluster {kind} a database, which cannot be changed. The node did not start. Set \
         no_postgres = {} in the node file",
        identity.no_postgres
    );
    Ok(())
}

/// Returns the kind with which a node joins. Its member record later says whether it is a data node or a replica.
fn configured_kind(config: &NodeConfig) -> MemberKind {
    if config.is_witness {
        MemberKind::Witness
    } else if config.delay.is_some() {
        MemberKind::DelayedReplica
    } else if config.mode == hasup_base::types::NodeMode::Replica {
        MemberKind::Replica
    } else {
        MemberKind::Data
    }
}

/// Returns the PostgreSQL port for this node's member record.
fn advertised_postgres_port(config: &NodeConfig) -> u16 {
    if config.has_database { config.postgres.advertise.port } else { hasup_ha::record::NO_POSTGRES_PORT }
}

enum ShutdownReason {
    /// Shut the node down cleanly: hand over the active role and stop PostgreSQL.
    CleanShutdown,
    /// Shut down cleanly and have the supervisor restart the node, because the machine's address has changed.
    AddressChanged,
    /// Only the daemon exits. The guard and PostgreSQL keep running.
    Restart,
    /// Only the daemon stops, and it restarts within this process.
    RestartInProcess,
    /// A task has panicked, or Raft has stopped.
    Failed,
}

async fn wait_for_signal(node: &Node, signals: &mut Signals) -> ShutdownReason {
    let Signals { hangup, terminate, interrupt } = signals;
    let rereads = async {
        while hangup.recv().await.is_some() {
            tracing::info!("received SIGHUP: reading the certificates and the declared services again");
            node.reload_certificates();
            node.reload_service_declarations().await;
        }
        std::future::pending::<ShutdownReason>().await
    };
    tokio::select! {
        ended = rereads => ended,
        _ = terminate.recv() => if is_being_restarted().await { ShutdownReason::Restart } else { ShutdownReason::CleanShutdown },
        _ = interrupt.recv() => ShutdownReason::CleanShutdown,
    }
}

/// Returns whether systemd is restarting only the daemon, in which case the active role stays on this node.
async fn is_being_restarted() -> bool {
    if std::env::var_os("INVOCATION_ID").is_none() {
        return false;
    }
    let asked = tokio::process::Command::new("systemctl")
        .args(["list-jobs", "--no-legend", DAEMON_UNIT, GUARD_UNIT])
        .env_remove("NOTIFY_SOCKET")
        .output();
    match tokio::time::timeout(Duration::from_secs(2), asked).await {
        Ok(Ok(output)) => jobs_restart_only_daemon(&String::from_utf8_lossy(&output.stdout)),
        _ => false,
    }
}

/// Returns whether systemd's pending jobs restart the daemon but leave the guard, and thus PostgreSQL, running. Each
/// line of `jobs` has an ID, unit, type and state.
fn jobs_restart_only_daemon(jobs: &str) -> bool {
    let has = |unit: &str, kinds: &[&str]| {
        jobs.lines().any(|job| {
            let mut words = job.split_whitespace().skip(1);
            words.next() == Some(unit) && words.next().is_some_and(|kind| kinds.contains(&kind))
        })
    };
    has(DAEMON_UNIT, &["restart"]) && !has(GUARD_UNIT, &["restart", "stop"])
}

fn notify_supervisor(states: &[sd_notify::NotifyState<'_>]) {
    // This fails harmlessly if no supervisor is listening.
    let _ = sd_notify::notify(states);
}

/// Feeds systemd's watchdog as long as the control loop makes progress.
///
/// Killing and restarting a hung daemon is harmless, whereas leaving it hung gets PostgreSQL fenced when the lease
/// expires.
async fn feed_watchdog(mut rounds: watch::Receiver<u64>, limit: Duration) {
    while rounds.changed().await.is_ok() {
        notify_supervisor(&[sd_notify::NotifyState::Watchdog]);
        tokio::time::sleep(limit / 4).await;
    }
}

async fn serve_api(
    config: &NodeConfig,
    tls: &Arc<TlsContext>,
    node: &Node,
    listeners: Vec<TcpListener>,
    balancer_listeners: Vec<TcpListener>,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    node.write_api_token_files().context("write the tokens of the API")?;
    let balancer = match &config.balancer {
        Some(balancer) => {
            let password = hasup_base::sys::input::read_text(&balancer.password_file).with_context(|| {
                format!("read the password of load balancers, {}", balancer.password_file.display())
            })?;
            let password = Secret::new(password.trim().lines().next().unwrap_or_default().trim());
            Some(BasicCredentials { user: balancer.user.clone(), password })
        }
        None => None,
    };
    let mut api =
        Api::new(node.handle(), node.store(), node.role(), ApiCredentials { keys: node.api_keys(), balancer });
    if !listeners.is_empty() {
        api = api.with_ui(web_ui::start_web_ui(config, node, tasks));
    }
    let api_tls = hasup_ui::with_ui_certificate(tls.api_server(), &config.ui, tasks);
    let admin = hasup_http::bind_admin_socket(&config.admin_socket()).await.context("open the admin socket")?;
    tasks.spawn("admin socket", hasup_http::serve_admin(admin, api.clone(), tasks.stop_token()));
    for listener in listeners {
        let is_local = listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
        let server = (!is_local || config.ui.certificate.is_some()).then(|| Arc::clone(&api_tls));
        let serving = hasup_http::serve_tcp(listener, server, api.clone(), tasks.stop_token());
        tasks.spawn("API port", log_api_failure(serving));
    }
    for listener in balancer_listeners {
        tasks.spawn("balancer port", hasup_http::serve_balancers(listener, api.clone(), tasks.stop_token()));
    }
    Ok(())
}

async fn log_api_failure(serving: impl Future<Output = Result<(), hasup_http::ServeError>>) {
    if let Err(error) = serving.await {
        tracing::error!(%error, "the API port is closed");
    }
}

/// Writes the application's initial password to `path` unless that file exists. It is derived from the cluster secret,
/// so every node can provide it.
fn write_initial_app_password(path: &Path, trust: &NodeCredentials) -> anyhow::Result<()> {
    if optional::exists(path)? {
        return Ok(());
    }
    write_durably(path, derive_initial_password(&trust.cluster_secret).as_bytes(), 0o600)
        .context("write the application's password")
}

/// Returns the command with which the daemon starts the guard, or `None` under systemd, where the guard has its own
/// unit, and in a cluster without a database, which needs none.
fn guard_program(config: &NodeConfig) -> Option<GuardProgram> {
    let is_under_systemd = std::env::var_os("INVOCATION_ID").is_some() && std::env::var_os("NOTIFY_SOCKET").is_some();
    if is_under_systemd || !config.has_database {
        return None;
    }
    Some(GuardProgram {
        path: current_exe::own_executable().ok()?,
        data_dir: config.data_dir.clone(),
        pgdata: config.postgres.data_dir.clone(),
        flags: child_process_flags(config),
    })
}

/// Returns the flags that pass this daemon's settings to the node's other processes.
///
/// Those processes must not read a configuration file: they may lack access to the one that root named, or find a
/// different one at the default path.
fn child_process_flags(config: &NodeConfig) -> Vec<String> {
    let format = match config.log.format {
        LogFormat::Text => "text",
        LogFormat::Json => "json",
    };
    let flags = [
        ("--config", "/dev/null".to_owned()),
        ("--run-dir", config.run_dir.display().to_string()),
        ("--node-name", config.node_name.to_string()),
        ("--host-ip", config.host.to_string()),
        ("--log-level", config.log.level.clone()),
        ("--log-format", format.to_owned()),
    ];
    flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect()
}

fn relay_program(config: &NodeConfig) -> anyhow::Result<hasup_relay::RelaySpawnConfig> {
    let path = current_exe::own_executable().context("find hasup's executable")?;
    let mut arguments = vec!["relay".to_owned(), "--data-dir".to_owned(), config.data_dir.display().to_string()];
    arguments.extend(child_process_flags(config));
    Ok(hasup_relay::RelaySpawnConfig {
        path,
        arguments,
        log: config.data_dir.join("relay.log"),
        paths: hasup_relay::RelaySocketLocation::of_node(config),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    })
}

fn random_bytes<const N: usize>() -> anyhow::Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| anyhow::anyhow!("the operating system provides no random numbers"))?;
    Ok(bytes)
}

/// Returns all hosts for which this node's certificate must be valid, both initially and after each renewal.
fn certificate_hosts(config: &NodeConfig) -> Vec<String> {
    let mut hosts: Vec<String> = vec![config.host.to_string(), config.postgres.advertise.to_string()];
    hosts.extend(config.peer.advertise.iter().chain(&config.api.advertise).map(ToString::to_string));
    hosts.extend(config.extra_names.iter().chain(config.consul.https.hosts()).map(ToString::to_string));
    hosts.iter().map(|address| host_of(address).to_owned()).collect()
}

/// Runs the guard until it is told to stop. Must be called on the main thread, before any other thread exists.
///
/// # Errors
/// Another guard is running for the same data directory, or the guard's setup failed.
pub fn run_guard(config: &NodeConfig) -> anyhow::Result<()> {
    let options = GuardOptions { data_dir: config.data_dir.clone(), pgdata: config.postgres.data_dir.clone() };
    guard::run(&options).context("run the guard")
}

/// Runs the relay for the local PostgreSQL ports until the daemon stops it.
///
/// # Errors
/// The relay cannot be made reachable for the daemon, or threads cannot be created.
pub fn run_relay(config: &NodeConfig) -> anyhow::Result<()> {
    raise_open_file_limit();
    let setup = hasup_relay::RelayOptions {
        paths: hasup_relay::RelaySocketLocation::of_node(config),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        connections_max: None,
        timing: hasup_relay::RelayTiming::default(),
    };
    hasup_relay::run(setup).context("run the relay for the local ports")
}

/// Runs `hasup root`, which supervises the services declared on this machine, until it is told to stop.
///
/// # Errors
/// The daemon's user does not exist, or the sockets cannot be opened.
pub async fn run_root(declared: &Path, services_dir: &Path, state_dir: &Path, user: &str) -> anyhow::Result<()> {
    let found = User::from_name(user).context("look up the user of the daemon")?;
    let found = found.with_context(|| format!("user {user} does not exist. hasup root did not start"))?;
    let user = geteuid().is_root().then_some(found.uid.as_raw());
    let program = std::env::current_exe().context("find hasup's executable")?;
    let watchdog = vec![program.clone().into_os_string(), "root-watch".into()];
    let backup = vec![program.clone().into_os_string(), "root-backup".into(), declared.into()];
    let mut mirror = vec![program.into_os_string(), "root-files".into()];
    for (flag, value) in [("--declared", declared), ("--services-dir", services_dir), ("--state-dir", state_dir)] {
        mirror.extend([flag.into(), value.as_os_str().to_owned()]);
    }
    mirror.extend(["--user".into(), found.name.into()]);
    let (declared, folder, state_dir) = (declared.to_owned(), services_dir.to_owned(), state_dir.to_owned());
    let systemd = hasup_services::Systemd::default();
    hasup_services::run(RootOptions { declared, folder, user, state_dir, mirror, backup, watchdog, systemd }).await?;
    Ok(())
}

/// Runs the watchdog that stops the services if its parent, `hasup root`, hangs or dies. Returns after the parent has
/// exited.
///
/// # Errors
/// This process was not started by `hasup root`.
pub fn run_root_watchdog() -> anyhow::Result<()> {
    let (input, output) = (std::io::stdin(), std::io::stdout());
    let told = "read the input from hasup root; this command must only be started by hasup root";
    let (input, output) = (input.as_fd().try_clone_to_owned(), output.as_fd().try_clone_to_owned());
    hasup_services::run_watchdog(input.context(told)?, output.context(told)?).context(told)
}

/// Runs `hasup root-files`, which mirrors directories, until its parent `hasup root` exits.
///
/// # Errors
/// The daemon's user does not exist, or the socket cannot be opened.
pub async fn run_root_files(declared: &Path, services_dir: &Path, state_dir: &Path, user: &str) -> anyhow::Result<()> {
    let found = User::from_name(user).context("look up the user of the daemon")?;
    let found = found.with_context(|| format!("user {user} does not exist. Files are not mirrored"))?;
    // `hasup root` must survive the OOM killer, but this process need not. A failure to reset the score is harmless.
    let _ = hasup_base::sys::fs::write_volatile(Path::new("/proc/self/oom_score_adj"), b"0");
    let options = MirrorProcessOptions {
        socket: hasup_files::mirror_socket_path(services_dir),
        state_dir: state_dir.to_owned(),
        key: declared.with_file_name("root.key"),
        user: geteuid().is_root().then_some(found.uid.as_raw()),
    };
    hasup_files::run(options).await.context("mirror files")
}

/// Runs `hasup root-backup`, which writes an encrypted backup of root's data to its standard output.
///
/// # Errors
/// The output cannot be written.
pub fn run_root_backup(declared: &Path) -> anyhow::Result<()> {
    // `hasup root` must survive the OOM killer and get the CPU, but this process need not. Failures are harmless.
    let _ = hasup_base::sys::fs::write_volatile(Path::new("/proc/self/oom_score_adj"), b"0");
    let _ = rustix::process::setpriority_process(None, 10);
    let mut output = std::fs::File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    match hasup_services::write_root_backup(declared, &mut output) {
        // The daemon has cancelled the backup, and reports that itself.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        sent => sent.context("send a backup of the files to the daemon"),
    }
}

/// Replaces this process with PostgreSQL, which is killed if the guard dies. Returns only on failure.
///
/// # Errors
/// The program cannot be executed.
pub fn exec_postgres(args: &[OsString]) -> anyhow::Result<()> {
    Err(guard::exec::run(args).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_is_kept_if_only_the_daemon_restarts() {
        let daemon = "12 hasup.service restart running\n";
        assert!(jobs_restart_only_daemon(daemon));
        assert!(jobs_restart_only_daemon(&format!("{daemon}13 hasup-guard.service start waiting\n")));
        for others in
            ["", "12 hasup.service stop running\n", &format!("{daemon}13 hasup-guard.service restart waiting\n")]
        {
            assert!(!jobs_restart_only_daemon(others), "{others}");
        }
    }
}
