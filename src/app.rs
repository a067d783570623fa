//! The composition root: builds every part in order and hands each its handles. No logic.

pub mod agent;
pub mod begin;
pub mod ended;
mod found;
pub mod identity;
mod join;
mod lives;
pub mod lock;
pub mod lost_log;
pub mod memory;
pub mod mend;
pub mod ports;
mod raft_timing;
mod readdress;
mod recovery;
mod rejoin;
mod signals;
pub mod stand_ins;
mod store_repair;

use std::ffi::OsString;
use std::future::Future;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use hasup_files::KeeperOptions;
use hasup_services::RootOptions;
use nix::unistd::{User, geteuid};
use ring::rand::{SecureRandom, SystemRandom};
use tokio::net::TcpListener;
use tokio::sync::watch;

pub use begin::Begin;

use self::begin::Failure;
use self::ended::{LastEnd, WhyEnded};
use self::identity::Identity;
use self::lock::DaemonLock;
use self::signals::Signals;
use crate::config::{Config, LogFormat, Secret};
use crate::guard::{self, GuardOptions, GuardProgram};
use crate::ha::record::MemberKind;
use crate::http::{self, Access, Api, BasicCredentials};
use crate::node::password::derived;
use crate::node::{Node, NodeParts, default_timing};
use crate::peer::{self, Addresses, PeerAddress, PeerClient};
use crate::postgres::adopt::{self, AdoptRefused, Adoption};
use crate::postgres::basebackup;
use crate::postgres::controldata::system_identifier;
use crate::postgres::settings::LOCALHOST;
use crate::postgres::slots::keep_limit_mib;
use crate::postgres::trial::{RefusedSetting, start_settings, trial};
use crate::postgres::{Layout, Postgres, PostgresSetup, Programs, SslPaths, StaticSettings, data_major};
use crate::pulse::{PulseConfig, PulseSecret};
use crate::raft::Consensus;
use crate::sys::clock::boot_id;
use crate::sys::fs::write_durably;
use crate::sys::lent;
use crate::sys::program;
use crate::sys::tasks::Tasks;
use crate::tls::store::TrustPaths;
use crate::tls::{NodeTrust, TlsContext, host_of};
use crate::types::{ClusterGeneration, DaemonIncarnation};

/// How long handing the role over may take, with the checkpoint that comes first, before PostgreSQL is stopped at once. With what follows,
/// less than supervisors wait.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(60);
/// The unit of the daemon.
const DAEMON_UNIT: &str = "hasup.service";
/// The unit of the guard.
const GUARD_UNIT: &str = "hasup-guard.service";
/// How much log a node keeps for standbys that were away, in MiB.
const WAL_KEEP_MIB: u32 = 1024;

/// Runs the daemon until it is told to stop. `declared` is the folder in which root declares services, where that is known.
///
/// # Errors
/// The node cannot begin, or ended in a way that its supervisor should know.
pub async fn run(config: Config, begin: Begin, declared: Option<PathBuf>) -> anyhow::Result<()> {
    // before all else, also before a failure is noted: that would be told as the other daemon's
    let _lock = DaemonLock::take(&config.data_dir)?;
    // from here on, a terminal that is closed ends nothing
    let mut signals = Signals::take()?;
    raise_open_files();
    let mut begin = begin;
    let ended = loop {
        let tasks = Tasks::new();
        let ended = run_node(&config, begin, declared.clone(), &tasks, &mut signals).await;
        tasks.drain().await;
        match rejoin::or_go_back(&config.data_dir, ended) {
            Ok(Outcome::Again) => {
                ports::until_let_go(&config.peer).await;
                begin = Begin::Run;
            }
            Ok(Outcome::Ended(why)) => break Ok(why),
            Err(error) => break Err(error),
        }
    };
    if let Err(error) = &ended
        && let Err(source) = Failure::note(&config.data_dir, error)
    {
        tracing::error!(%source, "could not save the reason why the node did not start, for the command that waits for it");
    }
    if is_member(&config.data_dir) {
        let why = ended.as_ref().map_or_else(|error| WhyEnded::Failed(format!("{error:#}")), Clone::clone);
        LastEnd::note(&config.data_dir, why);
    }
    ended.map(drop)
}

/// How a node's run came to its end.
enum Outcome {
    /// It is over.
    Ended(WhyEnded),
    /// The node begins anew at once, within this process, with what was ordered.
    Again,
}

/// Returns whether the node of `data_dir` belongs to a cluster, or is on its way back to one.
pub fn is_member(data_dir: &Path) -> bool {
    lent::with(|| Identity::path(data_dir).exists() || rejoin::is_under_way(data_dir))
}

/// Keeps why the daemon of a member has not started, unless another one runs: that would be told as its end.
pub fn note_refusal(data_dir: &Path, why: String) {
    if is_member(data_dir) {
        lent::with(|| DaemonLock::take(data_dir).ok().inspect(|_| LastEnd::note(data_dir, WhyEnded::Failed(why))));
    }
}

/// Lets this process have as many files open as its user may: a shell's usual 1024 are fewer than the connections of three ports.
fn raise_open_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::debug!(%error, "could not raise the limit of open files");
    }
}

async fn run_node(
    config: &Config,
    begin: Begin,
    declared_dir: Option<PathBuf>,
    tasks: &Tasks,
    signals: &mut Signals,
) -> anyhow::Result<Outcome> {
    let begin = rejoin::make_way(config)?.unwrap_or(begin);
    let identity = recovery::carry_out(&config.data_dir, Identity::load(&config.data_dir)?).await?;
    let store_repair = store_repair::carry_out(&config.data_dir, identity.as_ref()).await?;
    let mut programs = find_programs(config, identity.as_ref())?;
    let layout = layout(config);
    layout.prepare().context("prepare the folders of PostgreSQL")?;
    // all ports before anything is made: a try that cannot end well leaves nothing behind
    let api_listeners = ports::listen(&config.api, ports::Purpose::Api).await?;
    let balancer_listeners = ports::listen_for_balancers(&config.balancer_listen).await?;
    ports::require_free_for_pulses(&config.peer).await?;
    if identity.is_none() {
        drop(ports::listen(&config.peer, ports::Purpose::Peer).await?);
        if !config.is_witness {
            ports::require_free(&config.postgres).await?;
        }
    }
    if identity.is_some() && matches!(begin, Begin::Run | Begin::Anew) {
        memory::require(&config.data_dir, config.node_name.as_str(), begin == Begin::Anew)?;
    }
    let identity = match (identity, &begin) {
        (Some(identity), _) => identity,
        (None, Begin::Start { adopt, .. }) => found::prepare(config, &programs, &layout, *adopt).await?,
        (None, Begin::Join { targets, token, options }) => {
            let joined = join::join(config, &programs, targets, token, options).await?;
            programs = find_programs(config, Some(&joined))?;
            joined
        }
        (None, Begin::Run | Begin::Anew) => anyhow::bail!(
            "{} does not belong to a cluster yet. Run `hasup start` on the first node, `hasup join` on the others",
            config.data_dir.display()
        ),
    };
    anyhow::ensure!(
        identity.name == config.node_name,
        "this node is called {0} in the cluster, but {1} in its settings. The node did not start. Set node_name = \
         \"{0}\" in the node file. To rename the node, run `hasup nodes remove {0}` on another member, then \
         `hasup destroy --yes` here, and join it again",
        identity.name,
        config.node_name
    );
    let trust = NodeTrust::load(&config.data_dir).context("read this node's certificates")?;
    let tls = Arc::new(TlsContext::new(&trust).context("use this node's certificates")?);
    let peer_listeners = ports::listen(&config.peer, ports::Purpose::Peer).await?;
    let bound = ports::addresses(&peer_listeners)?;

    let pulse = PulseConfig {
        me: identity.node_id,
        cluster_id: identity.cluster_id.clone(),
        cluster_generation: ClusterGeneration(identity.cluster_generation),
        boot: boot_id(),
        incarnation: DaemonIncarnation(u64::from_le_bytes(random()?)),
        secret: PulseSecret::from(trust.keys.pulse_secret()),
        timing: default_timing(),
        listen: bound.clone(),
    };
    // before the store: a role that the daemon before held is kept however long that takes to open
    let begun = Node::begin(&config.data_dir, &config.services_dir, guard_program(config), pulse, tasks)?;

    let (peers, links) = PeerClient::new(Arc::clone(&tls));
    peers.set_peers(identity.peers.iter().filter(|member| member.id != identity.node_id).map(|member| PeerAddress {
        id: member.id,
        name: member.name.clone(),
        addresses: member.peer_addresses.clone(),
    }));
    let transport = Node::raft_transport(peers.clone());
    let raft_folder = config.data_dir.join("raft");
    let consensus = Consensus::open(&raft_folder, identity.node_id, raft_timing::kept(&raft_folder), transport)
        .await
        .context("open the replicated store")?;
    tasks.spawn("peer client", links.run(consensus.runtime()));
    tasks.spawn("raft_multiplier", raft_timing::keep(consensus.clone(), raft_folder.clone()));
    tasks.spawn("stand-ins", stand_ins::keep(consensus.clone(), config.data_dir.clone(), identity.node_id));

    let paths = TrustPaths::below(&config.data_dir);
    let password_file = layout.config_dir().join("app.password");
    write_password(&password_file, &trust)?;
    let settings = static_settings(config);
    let node = Node::start(NodeParts {
        last_failure: LastEnd::failure(&config.data_dir),
        me: identity.node_id,
        name: config.node_name.clone(),
        kind: if config.is_witness { MemberKind::Witness } else { MemberKind::Data },
        mode: config.mode,
        cluster_id: identity.cluster_id.clone(),
        cluster_generation: ClusterGeneration(identity.cluster_generation),
        cluster_secret: trust.cluster_secret.clone(),
        data_dir: config.data_dir.clone(),
        copy_rate_kib: config.postgres.copy_rate_kib,
        consul: config.consul.clone(),
        local: config.local.clone(),
        relay: relay_program(config)?,
        services_dir: config.services_dir.clone(),
        declared_dir,
        begun,
        store_repair,
        first_peers: identity.peers.iter().map(|member| (member.name.to_string(), member.id)).collect(),
        addresses: Addresses {
            peer: config.peer.advertise.iter().map(ToString::to_string).collect(),
            api: config.api.advertise.first().map(ToString::to_string).unwrap_or_default(),
            postgres_host: config.postgres.advertise.host.to_string(),
            postgres_port: config.postgres.advertise.port,
        },
        certificate_hosts: certificate_hosts(config),
        peers,
        consensus: consensus.clone(),
        postgres: Arc::new(Postgres::new(PostgresSetup {
            layout: layout.clone(),
            programs: programs.clone(),
            settings,
        })),
        tls: Arc::clone(&tls),
        ca_file: paths.ca,
        password_file,
        tasks: tasks.clone(),
    })?;
    for listener in peer_listeners {
        tasks.spawn("peer port", peer::serve(listener, Arc::clone(&tls), node.peer_service(), consensus.runtime()));
    }
    serve_api(config, &trust, &tls, &node, api_listeners, balancer_listeners, tasks).await?;
    tasks.spawn("lives of the cluster", lives::ask(node.life_link(), TrustPaths::below(&config.data_dir).ca));
    if let Begin::Start { options, .. } = &begin {
        let timeline = found::data_timeline(&programs, &layout).await?;
        let system_identifier = system_identifier(&layout.pgdata).context("read which database this is")?;
        found::found(config, &identity, &trust, &consensus, options, timeline, system_identifier).await?;
    }
    rejoin::note_begun(&config.data_dir)?;
    node.note_up();
    LastEnd::forget(&config.data_dir);
    notify_supervisor(&[sd_notify::NotifyState::Ready]);
    if let Some(limit) = sd_notify::watchdog_enabled() {
        tasks.spawn("watchdog", feed_watchdog(node.rounds(), limit));
    }

    let ended = tokio::select! {
        ended = until_stopped(&node, tasks, signals) => ended,
        () = mend::until_a_start_mends_raft(consensus.leadership(), &raft_folder) => Ended::Failed,
        () = readdress::until_a_start_listens_elsewhere(&config.peer, bound) => Ended::Moved,
    };
    if !matches!(ended, Ended::Again) {
        // a service that says so is killed if its process goes on
        notify_supervisor(&[sd_notify::NotifyState::Stopping]);
    }
    if let Ended::InOrder | Ended::Moved = ended {
        tracing::info!("shutting down: handing over the active role, then stopping PostgreSQL");
        node.hand_over(HAND_OVER_LIMIT).await;
        if guard_program(config).is_some() {
            // this daemon has started it, so nobody else will end it
            node.end_guard().await;
        }
    }
    if matches!(ended, Ended::InOrder) || node.is_out() {
        // a daemon that is only restarted leaves it to the next one
        node.end_relay().await;
    }
    let why = if node.is_out() { WhyEnded::Left } else { WhyEnded::Stopped };
    node.stop_pulses();
    node.note_log().await;
    consensus.shutdown().await;
    match ended {
        Ended::Failed => anyhow::bail!("a part of hasup failed; exiting, so that the supervisor restarts hasup"),
        Ended::Moved => anyhow::bail!(
            "the address of this machine has changed; exiting, so that the supervisor restarts hasup with the new one"
        ),
        Ended::Again => Ok(Outcome::Again),
        Ended::InOrder | Ended::Restart => Ok(Outcome::Ended(why)),
    }
}

enum Ended {
    /// The node is to stop: role and PostgreSQL too.
    InOrder,
    /// As in order, but to be started again at once: the machine has another address.
    Moved,
    /// The daemon alone ends; guard and PostgreSQL go on.
    Restart,
    /// As that, and it begins anew within this process.
    Again,
    /// A task has panicked, or Raft has stopped.
    Failed,
}

async fn until_stopped(node: &Node, tasks: &Tasks, signals: &mut Signals) -> Ended {
    let Signals { hangup, terminate, interrupt } = signals;
    let rereads = async {
        while hangup.recv().await.is_some() {
            tracing::info!("received SIGHUP: reading the certificates and the declared services again");
            node.reread_certificates();
            node.reread_services().await;
        }
        std::future::pending::<Ended>().await
    };
    tokio::select! {
        ended = rereads => ended,
        _ = terminate.recv() => if is_being_restarted().await { Ended::Restart } else { Ended::InOrder },
        _ = interrupt.recv() => Ended::InOrder,
        () = node.renewal_asked() => Ended::Again,
        hands_over = node.stop_asked() => if hands_over { Ended::InOrder } else { Ended::Restart },
        () = tasks.failed() => Ended::Failed,
    }
}

/// Whether the daemon alone is being restarted: then the role stays where it is.
async fn is_being_restarted() -> bool {
    if std::env::var_os("INVOCATION_ID").is_none() {
        return false;
    }
    let asked = tokio::process::Command::new("systemctl")
        .args(["list-jobs", "--no-legend", DAEMON_UNIT, GUARD_UNIT])
        .env_remove("NOTIFY_SOCKET")
        .output();
    match tokio::time::timeout(Duration::from_secs(2), asked).await {
        Ok(Ok(output)) => restarts_daemon_alone(&String::from_utf8_lossy(&output.stdout)),
        _ => false,
    }
}

/// Reads systemd's pending jobs, each a line of number, unit, type and state. A guard that ends, too, takes PostgreSQL with it.
fn restarts_daemon_alone(jobs: &str) -> bool {
    let has = |unit: &str, kinds: &[&str]| {
        jobs.lines().any(|job| {
            let mut words = job.split_whitespace().skip(1);
            words.next() == Some(unit) && words.next().is_some_and(|kind| kinds.contains(&kind))
        })
    };
    has(DAEMON_UNIT, &["restart"]) && !has(GUARD_UNIT, &["restart", "stop"])
}

fn notify_supervisor(states: &[sd_notify::NotifyState<'_>]) {
    // without a supervisor that listens there is nobody to tell
    let _ = sd_notify::notify(states);
}

/// Tells the supervisor that the control loop goes round for as long as it does: a hung daemon is killed and started anew, which
/// costs nothing, while PostgreSQL under a hung one is lost at the end of the lease.
async fn feed_watchdog(mut rounds: watch::Receiver<u64>, limit: Duration) {
    while rounds.changed().await.is_ok() {
        notify_supervisor(&[sd_notify::NotifyState::Watchdog]);
        tokio::time::sleep(limit / 4).await;
    }
}

async fn serve_api(
    config: &Config,
    trust: &NodeTrust,
    tls: &Arc<TlsContext>,
    node: &Node,
    listeners: Vec<TcpListener>,
    balancer_listeners: Vec<TcpListener>,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    let token = |name: &str, purpose| {
        let token = hex(&*trust.cluster_secret.derive(purpose));
        write_durably(&config.data_dir.join(name), token.as_bytes(), 0o600).context("write the tokens of the API")?;
        anyhow::Ok(Some(Secret::new(token)))
    };
    let (api_token, metrics_token) =
        (token("api.token", "hasup api token")?, token("metrics.token", "hasup metrics token")?);
    let balancer = match &config.balancer {
        Some(balancer) => {
            let password = crate::sys::input::read_text(&balancer.password_file).with_context(|| {
                format!("read the password of load balancers, {}", balancer.password_file.display())
            })?;
            let password = Secret::new(password.trim().lines().next().unwrap_or_default().trim());
            Some(BasicCredentials { user: balancer.user.clone(), password })
        }
        None => None,
    };
    let api = Api::new(node.handle(), node.store(), node.role(), Access { api_token, metrics_token, balancer });
    let admin = http::bind_admin_socket(&config.admin_socket()).await.context("open the admin socket")?;
    tasks.spawn("admin socket", http::serve_admin(admin, api.clone(), tasks.stop_token()));
    for listener in listeners {
        let is_local = listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
        let server = (!is_local).then(|| tls.api_server());
        let serving = http::serve_tcp(listener, server, api.clone(), tasks.stop_token());
        tasks.spawn("API port", log_end(serving));
    }
    for listener in balancer_listeners {
        tasks.spawn("balancer port", http::serve_balancers(listener, api.clone(), tasks.stop_token()));
    }
    Ok(())
}

async fn log_end(serving: impl Future<Output = Result<(), http::ServeError>>) {
    if let Err(error) = serving.await {
        tracing::error!(%error, "the API port is closed");
    }
}

/// Returns the nearest folder on the way to `path` that is there: where the database will lie, its disk is.
fn existing(path: &Path) -> &Path {
    path.ancestors().find(|folder| folder.is_dir()).unwrap_or(Path::new("/"))
}

fn layout(config: &Config) -> Layout {
    Layout { data_dir: config.data_dir.clone(), pgdata: config.postgres.data_dir.clone(), owner: None }
}

fn static_settings(config: &Config) -> StaticSettings {
    let paths = TrustPaths::below(&config.data_dir);
    let listen = config.postgres.listen.iter();
    let mut listen_addresses: Vec<String> =
        listen.map(|host| host.to_string().trim_matches(['[', ']']).to_owned()).collect();
    // where another server has it, PostgreSQL says so and goes on
    if !config.postgres.listen.iter().any(|host| host.is_loopback() || host.is_wildcard()) {
        listen_addresses.push(LOCALHOST.to_owned());
    }
    StaticSettings {
        port: config.postgres.port,
        listen_addresses,
        logical: false,
        ssl: SslPaths { certificate: paths.certificate, key: paths.key, ca: paths.ca, passfile: None },
        wal_keep_mib: WAL_KEEP_MIB,
        // a disk that cannot be looked at gets the least
        slot_keep_mib: keep_limit_mib(existing(&config.postgres.data_dir), WAL_KEEP_MIB).unwrap_or(WAL_KEEP_MIB),
        local_user: user_name(),
        extra: config.postgres.settings.clone(),
    }
}

/// Looks at the database that the first node of a cluster is to adopt; touches nothing.
///
/// # Errors
/// All that stands against it.
pub fn inspect_adoption(config: &Config, owner: u32) -> Result<Adoption, AdoptRefused> {
    adopt::inspect(&layout(config), config.postgres.bin_dir.as_deref(), &static_settings(config), owner)
}

/// Returns the settings that this node's PostgreSQL, run by the caller, would not start with. `adoption` is the database that it is to adopt.
///
/// # Errors
/// PostgreSQL could not be asked.
pub async fn refused_settings(config: &Config, adoption: Option<&Adoption>) -> anyhow::Result<Vec<RefusedSetting>> {
    if config.is_witness {
        return Ok(Vec::new());
    }
    let layout = layout(config);
    let theirs = adoption.map(|adoption| adoption.settings.clone());
    let settings = start_settings(&layout, &static_settings(config), theirs);
    let identity = Identity::load(&config.data_dir)?;
    Ok(trial(&find_programs(config, identity.as_ref())?, &layout, &settings).await?)
}

/// Refuses a database that a node would find, and that neither it has made nor anybody asked it to adopt.
///
/// # Errors
/// There is one.
pub fn refuse_foreign_database(config: &Config) -> Result<(), AdoptRefused> {
    found::refuse_foreign(&layout(config))
}

/// Finds the programs of the version that the database has, or is to have where it is not copied yet; else the newest.
fn find_programs(config: &Config, identity: Option<&Identity>) -> anyhow::Result<Programs> {
    if config.is_witness {
        return Ok(Programs::none());
    }
    let layout = layout(config);
    // a copy that is under way may be all that there is
    let of_copy = || if basebackup::is_pending(&layout) { data_major(&layout.new_holder().data()) } else { None };
    let of_cluster = || identity.and_then(|identity| identity.postgres_major);
    let version = data_major(&layout.pgdata).or_else(of_copy).or_else(of_cluster);
    Ok(Programs::find(config.postgres.bin_dir.as_deref(), version)?)
}

/// All nodes derive the application's first password from the cluster's secret, so that every node can hand it out.
fn write_password(path: &Path, trust: &NodeTrust) -> anyhow::Result<()> {
    if path.exists() {
        return Ok(());
    }
    write_durably(path, derived(&trust.cluster_secret).as_bytes(), 0o600).context("write the application's password")
}

/// Under systemd the guard has a unit of its own, which starts it.
fn guard_program(config: &Config) -> Option<GuardProgram> {
    if std::env::var_os("INVOCATION_ID").is_some() && std::env::var_os("NOTIFY_SOCKET").is_some() {
        return None;
    }
    Some(GuardProgram {
        path: program::own().ok()?,
        data_dir: config.data_dir.clone(),
        pgdata: config.postgres.data_dir.clone(),
        flags: flags_of(config),
    })
}

/// Returns all that the other processes of a node read, as this daemon has it: a file that root named may be closed to them, and another one may
/// lie where none is named.
fn flags_of(config: &Config) -> Vec<String> {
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

/// Returns where the relays of this node are found.
pub fn relay_place(config: &Config) -> hasup_relay::Place {
    hasup_relay::Place { folder: config.run_dir.clone(), node: config.node_name.to_string() }
}

fn relay_program(config: &Config) -> anyhow::Result<hasup_relay::Program> {
    let path = program::own().context("find hasup's own program")?;
    let mut arguments = vec!["relay".to_owned(), "--data-dir".to_owned(), config.data_dir.display().to_string()];
    arguments.extend(flags_of(config));
    Ok(hasup_relay::Program {
        path,
        arguments,
        log: config.data_dir.join("relay.log"),
        place: relay_place(config),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    })
}

fn user_name() -> String {
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid());
    user.ok().flatten().map_or_else(|| "postgres".to_owned(), |user| user.name)
}

fn random<const N: usize>() -> anyhow::Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| anyhow::anyhow!("the operating system provides no random numbers"))?;
    Ok(bytes)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Every host under which this node's certificate must hold: the first one, and each that follows.
fn certificate_hosts(config: &Config) -> Vec<String> {
    let mut hosts: Vec<String> = vec![config.host.to_string(), config.postgres.advertise.to_string()];
    hosts.extend(config.peer.advertise.iter().chain(&config.api.advertise).map(ToString::to_string));
    hosts.extend(config.extra_names.iter().chain(config.consul.https.hosts()).map(ToString::to_string));
    hosts.iter().map(|address| host_of(address).to_owned()).collect()
}

/// Runs the guard until it is told to stop. Called on the process's first thread, before any other exists.
///
/// # Errors
/// Another guard runs for the same data directory, or it cannot be prepared.
pub fn guard(config: &Config) -> anyhow::Result<()> {
    let options = GuardOptions { data_dir: config.data_dir.clone(), pgdata: config.postgres.data_dir.clone() };
    guard::run(&options).context("run the guard")
}

/// Serves the local ports for PostgreSQL until the daemon ends that.
///
/// # Errors
/// The daemon could not reach it, or the system gives no threads.
pub fn relay(config: &Config) -> anyhow::Result<()> {
    raise_open_files();
    let setup = hasup_relay::Setup {
        place: relay_place(config),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        connections_max: None,
        pace: hasup_relay::Pace::default(),
    };
    hasup_relay::run(setup).context("run the relay for the local ports")
}

/// Runs the services that are declared on this machine until it is told to end.
///
/// # Errors
/// The daemon's user is not known, or its sockets cannot be opened.
pub async fn root(declared: &Path, services_dir: &Path, state_dir: &Path, user: &str) -> anyhow::Result<()> {
    let found = User::from_name(user).context("look up the user of the daemon")?;
    let found = found.with_context(|| format!("user {user} does not exist. hasup root did not start"))?;
    let user = geteuid().is_root().then_some(found.uid.as_raw());
    let program = std::env::current_exe().context("find hasup's own program")?;
    let watchdog = vec![program.clone().into_os_string(), "root-watch".into()];
    let mut mirror = vec![program.into_os_string(), "root-files".into()];
    for (flag, value) in [("--declared", declared), ("--services-dir", services_dir), ("--state-dir", state_dir)] {
        mirror.extend([flag.into(), value.as_os_str().to_owned()]);
    }
    mirror.extend(["--user".into(), found.name.into()]);
    let (declared, folder, state_dir) = (declared.to_owned(), services_dir.to_owned(), state_dir.to_owned());
    let systemd = hasup_services::Systemd::default();
    hasup_services::run(RootOptions { declared, folder, user, state_dir, mirror, watchdog, systemd }).await?;
    Ok(())
}

/// Ends services where the `hasup root` that started this hangs or is gone. Returns after its end.
///
/// # Errors
/// Something else started this.
pub fn root_watch() -> anyhow::Result<()> {
    let (input, output) = (std::io::stdin(), std::io::stdout());
    let told = "take what hasup root passes on; only that starts this command";
    let (input, output) = (input.as_fd().try_clone_to_owned(), output.as_fd().try_clone_to_owned());
    hasup_services::watch_over(input.context(told)?, output.context(told)?).context(told)
}

/// Mirrors directories until `hasup root`, which starts this, ends.
///
/// # Errors
/// The daemon's user is not known, or its socket cannot be opened.
pub async fn root_files(declared: &Path, services_dir: &Path, state_dir: &Path, user: &str) -> anyhow::Result<()> {
    let found = User::from_name(user).context("look up the user of the daemon")?;
    let found = found.with_context(|| format!("user {user} does not exist. Files are not mirrored"))?;
    // `hasup root` has to outlive a lack of memory, and this need not; a refusal is no harm
    let _ = crate::sys::fs::write_volatile(Path::new("/proc/self/oom_score_adj"), b"0");
    let options = KeeperOptions {
        socket: hasup_files::socket_in(services_dir),
        state_dir: state_dir.to_owned(),
        key: declared.with_file_name("root.key"),
        user: geteuid().is_root().then_some(found.uid.as_raw()),
    };
    hasup_files::run(options).await.context("mirror files")
}

/// Turns this process into PostgreSQL, bound to the guard's life. Returns only on failure.
///
/// # Errors
/// The program cannot be run.
pub fn exec_postgres(args: &[OsString]) -> anyhow::Result<()> {
    Err(guard::exec::run(args).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_stays_where_the_daemon_alone_is_restarted() {
        let daemon = "12 hasup.service restart running\n";
        assert!(restarts_daemon_alone(daemon));
        assert!(restarts_daemon_alone(&format!("{daemon}13 hasup-guard.service start waiting\n")));
        for others in
            ["", "12 hasup.service stop running\n", &format!("{daemon}13 hasup-guard.service restart waiting\n")]
        {
            assert!(!restarts_daemon_alone(others), "{others}");
        }
    }
}
