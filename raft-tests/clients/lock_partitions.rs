//! Tests that `consul lock` with default settings has one holder at a time, with Consul's command and with hasup's.
//!
//! The observer is the kernel: each job holds an `flock` until it dies, and reports if another job still has it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use raft_tests::program::{acquire_test_slot, hasup_binary, namespace_skip_reason, skip, tool_bin_dir};
use tempfile::TempDir;

use crate::agent::{KillOnDrop, poll_until, spawn_logged};
use crate::agent_network::AgentNetwork;
use crate::test_agent::TestAgent;

/// A job that stops as late as possible, because it ignores SIGTERM.
const JOB: &str = "trap '' TERM; exec 9>flock; if flock -n 9; then echo alone; else echo overlap; fi >>starts; \
                   exec tail --pid=$PPID -f /dev/null";
/// The index of the client agent.
const CLIENT: usize = 3;

/// A lock with one holder and one waiter.
struct ContendedLock {
    contenders: Vec<KillOnDrop>,
    dir: TempDir,
}

impl ContendedLock {
    /// Contends for one lock with the real `consul`, and for another with hasup's.
    fn with_both_commands(consul: &Path, name: &str, holder: &TestAgent, waiter: &TestAgent) -> [Self; 2] {
        [("consul", consul), ("hasup", hasup_binary())].map(|(maker, program)| {
            let mut lock = Self { contenders: Vec::new(), dir: tempfile::tempdir().unwrap() };
            let (link, prefix) = (lock.dir.path().join("consul"), format!("{name}/{maker}"));
            std::os::unix::fs::symlink(program, &link).unwrap();
            for (number, agent) in [holder, waiter].into_iter().enumerate() {
                let mut command = Command::new(&link);
                command.args(["lock", "-verbose", &prefix, JOB]).current_dir(&lock.dir).env("SHELL", "/bin/sh");
                command.env("CONSUL_HTTP_ADDR", format!("{}:8500", agent.host));
                lock.contenders.push(spawn_logged(&mut command, &lock.dir.path().join(format!("log{number}"))));
                let has_session = || agent.get(&format!("session/node/{}", agent.name)).to_string().contains(&prefix);
                poll_until("a holder and a session", || {
                    (lock.read("starts") == "alone\n" && has_session()).then_some(())
                });
            }
            lock
        })
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.path().join(file)).unwrap_or_default()
    }

    fn logs(&self) -> String {
        format!("holder: {}waiter: {}", self.read("log0"), self.read("log1"))
    }

    fn assert_passes_on_without_overlap(&mut self) {
        poll_until("the next holder", || {
            assert!(self.contenders[1].0.try_wait().unwrap().is_none(), "{}", self.logs());
            (self.read("starts").lines().count() == 2).then_some(())
        });
        assert_eq!(self.read("starts"), "alone\nalone\n", "{}", self.logs());
    }

    fn assert_is_undisturbed(&mut self) {
        let both_run = self.contenders.iter_mut().all(|contender| contender.0.try_wait().unwrap().is_none());
        assert!(both_run && self.read("starts") == "alone\n" && !self.logs().contains("Lock lost"), "{}", self.logs());
    }
}

/// Returns the real `consul`, or reports that `test` is skipped.
fn real_consul(test: &str) -> Option<PathBuf> {
    let obstacle = namespace_skip_reason();
    let installed = obstacle.map_or_else(|| tool_bin_dir("consul"), Err);
    installed.inspect_err(|why| skip(test, why)).ok().map(|bin| bin.join("consul"))
}

#[test]
#[ignore = "extended"]
fn holder_that_is_cut_off_stops_before_the_next_one_starts() {
    cut_off_holders("holder_that_is_cut_off_stops_before_the_next_one_starts", 161, ["leader", "client"]);
}

#[test]
#[ignore = "full"]
fn holder_on_a_follower_stops_first_in_a_full_or_one_way_partition() {
    cut_off_holders("holder_on_a_follower_stops_first_in_a_full_or_one_way_partition", 169, ["follower", "one-way"]);
}

fn cut_off_holders(test: &str, subnet: u8, cases: [&str; 2]) {
    let Some(consul) = real_consul(test) else { return };
    let _slot = acquire_test_slot();
    let cluster = AgentNetwork::start(subnet, 3, [""; 4]);
    for case in cases {
        let leader = cluster.leader();
        let victim = match case {
            "leader" => leader,
            "client" => CLIENT,
            _ => (leader + 1) % 3,
        };
        let waiter = &cluster.agents[(leader + 2) % 3];
        let mut locks = ContendedLock::with_both_commands(&consul, case, &cluster.agents[victim], waiter);
        match case {
            "one-way" => cluster.block_outgoing_requests(victim),
            _ => cluster.cut_off(&[victim]),
        }
        locks.iter_mut().for_each(ContendedLock::assert_passes_on_without_overlap);
        cluster.heal(&[victim]);
    }
}

#[test]
#[ignore = "full"]
fn election_costs_no_lock_at_the_lowest_and_highest_raft_multiplier() {
    let Some(consul) = real_consul("election_costs_no_lock_at_the_lowest_and_highest_raft_multiplier") else { return };
    let _slot = acquire_test_slot();
    let cluster = AgentNetwork::start(162, 3, [""; 4]);
    for (multiplier, observation) in [(1, Duration::from_secs(17)), (10, Duration::from_secs(38))] {
        let leader = cluster.leader();
        cluster.agents[leader].run(&["options", "set", &format!("consul_raft_multiplier={multiplier}")]);
        let (follower, client) = (&cluster.agents[(leader + 1) % 3], &cluster.agents[CLIENT]);
        let mut kept = [(follower, client), (client, follower)].map(|(holder, waiter)| {
            ContendedLock::with_both_commands(&consul, &format!("{}-{multiplier}", holder.name), holder, waiter)
        });
        let mut observe_for = |span: Duration| {
            let began = Instant::now();
            poll_until("the end of the observation", || {
                kept.iter_mut().flatten().for_each(ContendedLock::assert_is_undisturbed);
                (began.elapsed() > span).then_some(())
            });
        };
        // The client agent learns the multiplier from its next heartbeat.
        observe_for(Duration::from_secs(5));
        cluster.cut_off(&[leader]);
        observe_for(observation);
        cluster.heal(&[leader]);
        observe_for(Duration::ZERO);
    }
}
