//! The connection pool: PgBouncer on every node, in front of the local port.
//!
//! The operator's settings and the lasting problems are [records] in the store. Each node runs its own PgBouncer
//! ([`supervisor`], [`pause`]). The active node prepares PostgreSQL for it ([`provision`]), and pauses all pools before
//! it hands its role over ([`handover`]). A failover involves no pause: the relay moves the connections.

mod handover;
mod kept_default;
mod pause;
pub(crate) mod peer;
mod provision;
mod read_only;
pub(crate) mod records;
pub(crate) mod requests;
mod rules;
mod supervisor;

use std::sync::Arc;

use hasup_api::pool::{NodePoolStatus, PoolStatus};
use hasup_api::problem::{Problem, ProblemCode, messages_of, untested_release_note};
use hasup_base::sys::tasks::Tasks;
use hasup_base::types::hex;
use hasup_pool::versions::{NEWEST_TESTED, Version};
use hasup_store::tables::{ReplicatedState, UnreadableRecord};
use zeroize::Zeroizing;

use self::handover::HandoverPause;
use self::pause::PauseControl;
use self::records::{PoolReports, PoolRules, PoolSettings};
use self::supervisor::PoolSupervisor;
use super::relay::LocalRelayPorts;
use crate::cluster::Cluster;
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
    supervisor: Arc<PoolSupervisor>,
    pause: Arc<PauseControl>,
    pub(crate) handover: Arc<HandoverPause>,
}

impl ConnectionPool {
    /// Creates the parts. Starts no task.
    pub(crate) fn new(cluster: &Arc<Cluster>, database: &Arc<LocalDatabase>, ports: &Arc<LocalRelayPorts>) -> Self {
        let pause = Arc::new(PauseControl::new(cluster, ports));
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            supervisor: Arc::new(PoolSupervisor::new(cluster, database, ports, &pause)),
            handover: Arc::new(HandoverPause::new(cluster, database, &pause)),
            pause,
        }
    }

    /// Spawns the pool's tasks. They are idle until the pool is enabled.
    pub(crate) fn spawn_tasks(&self, tasks: &Tasks) {
        tasks.spawn("pool", Arc::clone(&self.supervisor).run());
        tasks.spawn("pool reports", Arc::clone(&self.supervisor).share_problems());
        tasks.spawn("pool pauses", Arc::clone(&self.pause).run());
        if self.cluster.local_node.holds_data() {
            tasks.spawn("pool logins", provision::run(Arc::clone(&self.cluster), Arc::clone(&self.database)));
        }
    }

    /// Stops this node's PgBouncer for good, after its running transactions.
    pub(crate) async fn shut_down(&self) {
        self.supervisor.shut_down().await;
    }

    /// Returns a note if this node runs a PgBouncer that is newer than the tested releases.
    pub(crate) fn untested_pgbouncer_note(&self) -> Option<String> {
        let status = self.supervisor.status();
        let version = Version::from_number(&status.version?).filter(|version| version.is_untested())?;
        Some(untested_release_note(&status.name, "PgBouncer", version, NEWEST_TESTED))
    }

    /// Returns the state of this node's pool and the warnings about all, or `None` if there is nothing to report.
    pub(crate) fn status(&self, state: &ReplicatedState) -> Option<PoolStatus> {
        let has_records = state.record_index::<PoolSettings>() > 0 || state.record_index::<PoolReports>() > 0;
        let status = has_records.then(|| build_status(state, vec![self.supervisor.status()]))?;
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
        size,
        network: settings.is_on_network,
        settings: settings.custom.as_map().clone(),
        nodes,
        warnings: messages_of(&problems),
        problems,
    }
}
