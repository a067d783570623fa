//! The node's built-in health checks, and the TTL for which an earlier pass is still shown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hasup_api::status::{CONSENSUS_CHECK, CheckStatus, DISK_SPACE_CHECK, HEARTBEAT_CHECK, duration_millis};
use hasup_base::types::{BootTime, NodeId};
use hasup_ha::quorum::majority_of_every;
use hasup_ha::record::{ClusterOptions, Multiplier};
use hasup_ha::view::NodeView;
use hasup_postgres::PostgresCondition;
use hasup_services::{AddressState, RootClient, ServiceState, ServiceStatus};
use hasup_store::raft::RaftStatus;

use super::disk::{DISK_CHECK_INTERVAL, MachineMonitor};
use crate::cluster::{Cluster, member_name};
use crate::database::LocalDatabase;
use crate::database::access_rules::AccessRuleSync;
use crate::database::parts::DatabaseParts;
use crate::database::reachability::{LISTEN_CHECK_INTERVAL, PostgresReachability};
use crate::links::LinkParts;

/// The interval at which the control loop runs if nothing wakes it earlier.
const CONTROL_LOOP_INTERVAL: Duration = Duration::from_millis(250);
/// The TTL of the heartbeat check: the time without heartbeats from a majority after which it fails. It matches
/// Cloudify's heartbeat, which is sent every 15 s.
const HEARTBEAT_TTL: Duration = Duration::from_secs(15);
/// The TTL of the check that PostgreSQL is listening: three times the 5 s within which it notices a closed port.
const LISTENING_TTL: Duration = Duration::from_secs(15);

/// The time at which each of the node's health checks last passed.
#[derive(Debug, Default)]
pub(crate) struct HealthCheckLastPassTimes {
    passed_at: BTreeMap<String, BootTime>,
}

impl HealthCheckLastPassTimes {
    /// Evaluates the health checks and returns their results as the status shows them.
    pub(crate) fn evaluate(
        &mut self,
        health_checks: &HealthChecks,
        view: &NodeView,
        leadership: &RaftStatus,
        options: &ClusterOptions,
    ) -> BTreeMap<String, CheckStatus> {
        let mut checks = health_checks.evaluate_health_checks(view, leadership, options.check_ttl_multiplier);
        self.apply_ttl(view.now, options.check_fail_fast, &mut checks);
        checks
    }

    /// Shows a failing check as passing until the TTL of its last pass expires. With `fail_fast`, that applies only to
    /// the consensus and heartbeat checks. This affects only the display: roles, leases and role endpoints use the
    /// actual observations.
    fn apply_ttl(&mut self, now: BootTime, fail_fast: bool, checks: &mut BTreeMap<String, CheckStatus>) {
        for (name, check) in checks {
            if check.is_passing {
                self.passed_at.insert(name.clone(), now);
                continue;
            }
            // An election finishes within the lease and breaks nothing, and neither do a few lost heartbeats.
            let is_held = !fail_fast || [CONSENSUS_CHECK, HEARTBEAT_CHECK].contains(&name.as_str());
            let held = self.passed_at.get(name).map(|passed_at| duration_millis(now.since(*passed_at)));
            if let Some(ms_ago) = held.filter(|ms_ago| is_held && *ms_ago < check.ttl_ms) {
                check.is_passing = true;
                check.detail += &format!(" (it passed {ms_ago} ms ago, which counts for {} ms)", check.ttl_ms);
            }
        }
    }
}

/// Returns whether a service is in the state that the node's role requires, and a description of that state.
fn service_check_result(service: &ServiceStatus) -> (bool, String) {
    let told = match service.state {
        ServiceState::Stopped => "it should not run here",
        ServiceState::Waiting => "it waits for another service",
        ServiceState::Starting => "it is being started",
        ServiceState::Running => "it runs",
        ServiceState::Stopping => "it is being stopped",
        ServiceState::Failed => "it will be restarted soon",
    };
    let failure = service.failure.as_ref().filter(|_| service.failures > 0);
    let told = failure.map_or_else(|| told.to_owned(), |why| format!("{told}; it failed last because {why}"));
    (!matches!(service.state, ServiceState::Failed | ServiceState::Waiting), told)
}

/// Evaluates the node's built-in health checks.
pub(crate) struct HealthChecks {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    access_rules: Arc<AccessRuleSync>,
    reachability: Arc<PostgresReachability>,
    root: RootClient,
    pub(super) machine: Arc<MachineMonitor>,
}

impl HealthChecks {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        database: &DatabaseParts,
        links: &LinkParts,
        machine: &Arc<MachineMonitor>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            access_rules: Arc::clone(&database.access_rules),
            reachability: Arc::clone(&database.reachability),
            root: links.root.clone(),
            machine: Arc::clone(machine),
        }
    }

    /// Returns the detail of the consensus check. `leadership` names a leader only if this node is in contact with it.
    fn describe_consensus(&self, leadership: &RaftStatus) -> String {
        if let Some(failure) = self.cluster.raft_failure() {
            return failure;
        }
        let store = &self.cluster.store;
        let name = |node| member_name(node, &store.state());
        let last_leader = store.leadership().borrow().leader;
        let consensus = &self.cluster.consensus;
        let silence = consensus.time_since_quorum_ack().or_else(|| consensus.time_since_leader_message());
        let stall =
            consensus.commit_stall().filter(|_| silence.is_some_and(|age| age < consensus.timing().election_max));
        match (leadership.leader, last_leader.zip(store.leader_contact().age)) {
            _ if self.cluster.is_shutting_down() => "hasup is stopping".to_owned(),
            (Some(leader), _) => format!("{} is the Raft leader in term {}", name(leader), leadership.term),
            (None, _) if stall.is_some() => format!(
                "the store has committed no write for {} s, although its leader responds. Check that a majority of the \
                 nodes can reach the leader and write to their disks",
                stall.unwrap_or_default().as_secs()
            ),
            (None, Some((_, age))) if leadership.is_leader => format!(
                "this node is the Raft leader, but no majority has confirmed that for {} s, so the store accepts no \
                 writes",
                age.as_secs()
            ),
            (None, Some((leader, age))) => format!(
                "the last Raft leader, {}, has been unreachable or without a majority for {} s, and no other is known",
                name(leader),
                age.as_secs()
            ),
            (None, None) => "there is no Raft leader".to_owned(),
        }
    }

    /// Evaluates the node's health checks, under the names that hasup's predecessors use.
    fn evaluate_health_checks(
        &self,
        view: &NodeView,
        leadership: &RaftStatus,
        multiplier: Multiplier,
    ) -> BTreeMap<String, CheckStatus> {
        let observation = self.database.last_observation();
        let ttl = view.timing.lease;
        let every =
            |interval: Duration, ttl: Duration, is_passing: bool, detail: String, moves_role: bool| CheckStatus {
                is_passing,
                detail,
                interval_ms: duration_millis(interval),
                ttl_ms: duration_millis(ttl),
                moves_role,
            };
        let check = |is_passing, detail, moves_role| every(CONTROL_LOOP_INTERVAL, ttl, is_passing, detail, moves_role);
        let is_running = view.guard.has_processes;
        let answer = match &observation.facts {
            PostgresCondition::Live(_) => "it answers queries".to_owned(),
            PostgresCondition::NotReady => match self.database.measurements.replay_progress() {
                Some(replay) => format!("it is recovering and accepts no connections yet: {}", replay.text),
                None => "it is starting or stopping".to_owned(),
            },
            PostgresCondition::Exhausted => "connections exhausted: it runs, but has no free connection".to_owned(),
            PostgresCondition::Unresponsive { why } | PostgresCondition::LoginRejected { why } => why.clone(),
            PostgresCondition::Stopped if is_running => "it runs, but was not checked yet".to_owned(),
            PostgresCondition::Stopped => "it is not running".to_owned(),
        };
        let answers = matches!(observation.facts, PostgresCondition::Live(_) | PostgresCondition::Exhausted);
        let is_holder = view.guard.armed.is_some();
        let active = view.record.as_ref().map(|record| record.assignment.node);
        let follows = view.postgres.is_streaming && view.postgres.follows.map(|followed| followed.node) == active;
        let has_receiver = view.record.as_ref().is_some_and(|record| record.assignment.receives());
        let (has_role, role) = match (is_holder, active == Some(self.cluster.local_node.me)) {
            (true, _) if view.postgres.in_recovery == Some(false) => (true, "it is the primary"),
            (true, _) => (false, "it is not the primary yet"),
            (false, true) if has_receiver && view.postgres.is_streaming => (true, "it streams from the other site"),
            // Reads continue while the other site is lost.
            (false, true) if has_receiver => {
                (view.postgres.in_recovery == Some(true), "it is the receiver, and does not stream from the other site")
            }
            (false, true) => (false, "it was chosen as the active node, but has no lease"),
            (false, false) if self.cluster.local_node.is_delayed() => (true, "it is a delayed replica"),
            (false, false) if view.is_replica() && view.postgres.is_streaming => (true, "it streams as a replica"),
            (false, false) if follows => (true, "it streams from the active node"),
            (false, false) => (false, "it does not stream from the active node yet"),
        };
        let consensus = check(leadership.leader.is_some(), self.describe_consensus(leadership), false);
        let mut checks = BTreeMap::from([(CONSENSUS_CHECK.to_owned(), consensus)]);
        let is_heard = |node: NodeId| {
            node == self.cluster.local_node.me
                || view.heartbeats.peers.get(&node).is_some_and(|peer| peer.is_recently_reachable(view.now))
        };
        let hears_majority =
            view.record.as_ref().is_none_or(|record| majority_of_every(&record.assignment.voter_sets, is_heard));
        let heard =
            if hears_majority { "a majority of the voters answers" } else { "no majority of the voters answers" };
        let heartbeat = every(
            view.timing.heartbeat_interval,
            multiplier.scale(HEARTBEAT_TTL),
            hears_majority,
            heard.to_owned(),
            true,
        );
        checks.insert(HEARTBEAT_CHECK.to_owned(), heartbeat);
        let disk = self.machine.disk_condition.borrow().filter(|trouble| trouble.is_disk_problem());
        let told = disk.map_or_else(
            || "the disks have room".to_owned(),
            |trouble| trouble.describe(self.cluster.local_node.name.as_str()),
        );
        let disk = every(DISK_CHECK_INTERVAL, multiplier.scale(DISK_CHECK_INTERVAL * 3), disk.is_none(), told, true);
        checks.insert(DISK_SPACE_CHECK.to_owned(), disk);
        if self.cluster.local_node.holds_database() && view.has_database() {
            let is_deaf = self.reachability.is_not_listening.load(Ordering::Relaxed);
            let is_closed = self.access_rules.rejects_clients();
            let told = match (is_running, is_deaf) {
                (false, _) => "it is not running",
                (true, true) => "it takes no connections at the address that clients use",
                (true, false) if is_closed => "it admits no clients until the cluster's pg_hba.conf rules are in force",
                (true, false) => "it listens at the address that clients use",
            };
            let listening = multiplier.scale(LISTENING_TTL);
            let listening =
                every(LISTEN_CHECK_INTERVAL, listening, is_running && !is_deaf && !is_closed, told.to_owned(), false);
            checks.insert("postgres_listening".to_owned(), listening);
            checks.insert("postgres_running".to_owned(), check(is_running, answer.clone(), true));
            checks.insert("postgres_answers".to_owned(), check(answers, answer, true));
            checks.insert("postgres_role".to_owned(), check(has_role, role.to_owned(), false));
        }
        let services = self.root.status().unwrap_or_default();
        for service in &services.services {
            let (is_passing, told) = service_check_result(service);
            checks.insert(format!("service_{}", service.name), check(is_passing, told, service.required));
        }
        for address in services.addresses {
            let told = address.failure.unwrap_or_else(|| match address.state {
                AddressState::Here => format!("{} leads to this node", address.ip),
                AddressState::Taking => format!("{} is being assigned", address.ip),
                AddressState::Absent | AddressState::Refused => {
                    format!("{} should not be assigned to this node", address.ip)
                }
            });
            let is_passing = address.state != AddressState::Refused;
            checks.insert(format!("address_{}", address.name), check(is_passing, told, false));
        }
        checks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_fails_immediately_or_when_the_ttl_of_its_last_pass_expires() {
        let seen = |is_passing| CheckStatus {
            is_passing,
            detail: "it is not running".to_owned(),
            interval_ms: 250,
            ttl_ms: 2000,
            moves_role: true,
        };
        // Columns: time, actual result, result shown with `check_fail_fast`, result shown without it.
        let rounds = [
            (1000, false, false, false),
            (1250, true, true, true),
            (1500, false, false, true),
            (3249, false, false, true),
            (3250, false, false, false),
            (3500, true, true, true),
            (5499, false, false, true),
        ];
        for fail_fast in [true, false] {
            let mut before = HealthCheckLastPassTimes::default();
            for (at, is_passing, at_once, held) in rounds {
                let mut checks = BTreeMap::from([("postgres_running".to_owned(), seen(is_passing))]);
                before.apply_ttl(BootTime::from_millis(at), fail_fast, &mut checks);
                let shown = &checks["postgres_running"];
                assert_eq!(shown.is_passing, if fail_fast { at_once } else { held }, "{fail_fast} at {at}");
                let is_held = shown.is_passing && !is_passing;
                assert_eq!(is_held, shown.detail.contains("which counts for 2000 ms"), "{}", shown.detail);
            }
        }
    }
}
