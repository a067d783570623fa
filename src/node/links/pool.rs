//! The connection pool: PgBouncer on every node, in front of the local port.
//!
//! The operator's settings and the lasting problems are [records] in the store. Each node runs its own PgBouncer
//! ([`supervisor`], [`pause`]). The active node prepares PostgreSQL for it ([`provision`]), and pauses all pools before
//! it hands its role over ([`handover`]). A failover involves no pause: the relay moves the connections.
//!
//! A node can run a second PgBouncer for reads ([`node_pools`]). All pools divide PostgreSQL's connections ([`shares`]).

mod clients;
mod handover;
mod kept_default;
mod node_pools;
mod pause;
pub(crate) mod peer;
mod provision;
mod read_only;
mod read_route;
pub(crate) mod records;
pub(crate) mod requests;
mod rules;
mod shares;
mod supervisor;

use std::collections::BTreeSet;
use std::sync::Arc;

use hasup_api::pool::{NodePoolStatus, PoolStatus};
use hasup_api::problem::{Problem, ProblemCode, messages_of, untested_release_note};
use hasup_base::sys::tasks::Tasks;
use hasup_base::types::{Generation, hex};
use hasup_data_dir::pool_directory;
use hasup_pool::console::ClientConnection;
use hasup_pool::sizing::Capacity;
use hasup_pool::versions::{NEWEST_TESTED, Version};
use hasup_pool::{PoolError, read_pool_directory};
use hasup_store::tables::{ReplicatedState, UnreadableRecord};
use parking_lot::Mutex;
use zeroize::Zeroizing;

use self::handover::HandoverPause;
use self::node_pools::NodePools;
use self::pause::PauseControl;
use self::records::{PoolReports, PoolRules, PoolSettings, PoolShares};
use self::supervisor::PoolSupervisor;
use super::relay::LocalRelayPorts;
use crate::cluster::Cluster;
use crate::cluster::operations::latest_upgrade;
use crate::cluster::problem_source::unreadable_record_problem;
use crate::database::LocalDatabase;

/// Returns the password of the pool's role, which all nodes derive from the cluster secret and the shared salt.
fn derive_password(cluster: &Cluster, reports: &PoolReports) -> Zeroizing<String> {
    // Until the active node has changed the role's password, the previous secret applies.
    let keyring = cluster.secret.keyring();
    let named = keyring.all().find(|secret| secret.id() == reports.secret_id);
    let key = named.or(keyring.former.first()).unwrap_or(&keyring.current).derive("hasup 2026 password of the pool");
    Zeroizing::new(hex::encode(blake3::keyed_hash(&key, reports.password_salt.as_bytes()).as_bytes()))
}

/// The parts of the connection pool on one node.
pub(crate) struct ConnectionPool {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    pools: Arc<NodePools>,
    pause: Arc<PauseControl>,
    read_console: Arc<PauseControl>,
    pub(crate) handover: Arc<HandoverPause>,
    /// The latest promotion after which [`Self::prepare_upgraded_database`] has done its work.
    prepared_for: Mutex<Generation>,
}

impl ConnectionPool {
    /// Creates the parts. Starts no task.
    pub(crate) fn new(cluster: &Arc<Cluster>, database: &Arc<LocalDatabase>, ports: &Arc<LocalRelayPorts>) -> Self {
        let data_dir = &cluster.local_node.data_dir;
        let pause = Arc::new(PauseControl::new(ports, pool_directory(data_dir)));
        let writes = Arc::new(PoolSupervisor::new(cluster, database, ports, &pause, false));

        let read_console = Arc::new(PauseControl::new(ports, read_pool_directory(data_dir)));
        let reads = Arc::new(PoolSupervisor::new(cluster, database, ports, &read_console, true));
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            pools: Arc::new(NodePools { writes, reads }),
            handover: Arc::new(HandoverPause::new(cluster, database, &pause, &read_console)),
            prepared_for: Mutex::default(),
            pause,
            read_console,
        }
    }

    /// Spawns the pool's tasks. They are idle until the pool is enabled.
    pub(crate) fn spawn_tasks(&self, tasks: &Tasks) {
        tasks.spawn("pool", Arc::clone(&self.pools.writes).run());
        tasks.spawn("pool for reads", Arc::clone(&self.pools.reads).run());
        tasks.spawn("pool reports", Arc::clone(&self.pools).share_problems(Arc::clone(&self.cluster)));
        tasks.spawn("pool pauses", Arc::clone(&self.pause).run());
        tasks.spawn("pauses of the pool for reads", Arc::clone(&self.read_console).run());
        if self.cluster.local_node.holds_database() {
            tasks.spawn("pool logins", provision::run(Arc::clone(&self.cluster), Arc::clone(&self.database)));
        }
    }

    /// Makes logins through the pool work on a primary that a major upgrade or its roll-back has just promoted. Must
    /// precede its first write, after which the pools resume. Does nothing on any other primary.
    pub(crate) async fn prepare_upgraded_database(&self) {
        let state = self.cluster.store.state();
        let promoted = state.assignment.as_ref().map(|assignment| assignment.promoted).unwrap_or_default();
        let is_upgraded = matches!(latest_upgrade(&state), Ok(Some(upgrade)) if upgrade.is_being_applied());
        if !is_upgraded || PoolSettings::of(&state).is_none() || *self.prepared_for.lock() == promoted {
            return;
        }

        provision::restore_logins(&self.cluster, &self.database.postgres).await;
        *self.prepared_for.lock() = promoted;
    }

    /// Stops this node's PgBouncer for good, after its running transactions.
    pub(crate) async fn shut_down(&self) {
        self.pools.shut_down().await;
    }

    /// Returns the clients of `logins` in this node's pools, and the ids of the processes in PostgreSQL that serve them.
    pub(crate) async fn connections_of(
        &self,
        logins: &[String],
    ) -> Result<(Vec<ClientConnection>, BTreeSet<i32>), PoolError> {
        let (mut clients, mut pids) = clients::list(&self.pause, logins).await?;
        let (readers, reader_pids) = clients::list(&self.read_console, logins).await?;
        clients.extend(readers);
        pids.extend(reader_pids);
        Ok((clients, pids))
    }

    /// Disconnects the clients of `logins` from this node's pools, and returns how many there were.
    pub(crate) async fn disconnect_clients_of(&self, logins: &[String]) -> Result<usize, PoolError> {
        Ok(clients::disconnect(&self.pause, logins).await? + clients::disconnect(&self.read_console, logins).await?)
    }

    /// Returns a note if this node runs a PgBouncer that is newer than the tested releases.
    pub(crate) fn untested_pgbouncer_note(&self) -> Option<String> {
        let status = self.pools.status();
        let version = Version::from_number(&status.version?).filter(|version| version.is_untested())?;
        Some(untested_release_note(&status.name, "PgBouncer", version, NEWEST_TESTED))
    }

    /// Returns the state of this node's pool and the warnings about all, or `None` if there is nothing to report.
    pub(crate) fn status(&self, state: &ReplicatedState) -> Option<PoolStatus> {
        let has_records = state.record_index::<PoolSettings>() > 0 || state.record_index::<PoolReports>() > 0;
        let status = has_records.then(|| build_status(state, vec![self.pools.status()]))?;
        (status.enabled || !status.warnings.is_empty()).then_some(status)
    }
}

/// Builds the status from the records, and from `nodes`, whose problems replace the recorded ones.
fn build_status(state: &ReplicatedState, nodes: Vec<NodePoolStatus>) -> PoolStatus {
    let reports = PoolReports::of(state);
    let unreadable = |error: UnreadableRecord| unreadable_record_problem(error.name, &error);
    let disabled =
        |problems: Vec<_>| PoolStatus { warnings: messages_of(&problems), problems, ..PoolStatus::default() };
    let mut problems =
        Vec::from_iter(reports.database_problem.map(|it| Problem::new(ProblemCode::PoolSetupFailed, it)));
    problems.extend(state.record::<PoolReports>().err().map(unreadable));
    problems.extend(state.record::<PoolShares>().err().map(unreadable));
    let settings = match state.record::<PoolSettings>() {
        Ok(Some(settings)) => settings,
        Ok(None) => return disabled(problems),
        Err(error) => return disabled(vec![unreadable(error)]),
    };
    let misfit = reports.capacity.and_then(|capacity| settings.describe_misfit(capacity, state));
    problems.extend(misfit.map(|misfit| Problem::new(ProblemCode::PoolTooLarge, format!("the pools {misfit}"))));
    for rule in PoolRules::of(state).unenforceable.iter().filter(|_| settings.is_on_network) {
        let message = format!(
            "the pool cannot enforce the access rule {rule}. It rejects all clients on other machines that this rule might \
             match. Remove or rewrite the rule"
        );
        problems.push(Problem::new(ProblemCode::PoolRuleUnenforceable, message));
    }
    for member in state.members.values() {
        let problem = match nodes.iter().find(|node| node.name == member.name.as_str()) {
            Some(node) => node.problem.as_ref(),
            None => reports.node_problems.get(&member.id),
        };
        let message = problem.map(|problem| format!("the pool on {} has a problem: {problem}", member.name));
        problems.extend(message.map(|message| Problem::new(ProblemCode::PoolFailed, message).on_node(&member.name)));
    }
    let size = reports.capacity.map_or(0, |capacity| settings.effective_size(capacity, state));
    PoolStatus {
        enabled: true,
        port: settings.port,
        read_port: settings.read_port,
        size,
        shared_connections: reports.capacity.filter(|_| settings.is_shared(state)).map(Capacity::available),
        database_sizes: settings.database_sizes.clone(),
        network: settings.is_on_network,
        settings: settings.custom.as_map().clone(),
        nodes,
        warnings: messages_of(&problems),
        problems,
    }
}
