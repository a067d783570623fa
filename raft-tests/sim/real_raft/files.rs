//! Runs the schedule files of `hasup chaos run` against the real Raft, applying each step that affects Raft at its
//! time.
//!
//! There is no PostgreSQL. A random host counts as `active` until it loses its power or its network link.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use hasup_base::mutation::{Mutation, Mutations};
use hasup_base::types::NodeId;
use hasup_chaos_schedule::link_fault::LinkFault;
use hasup_chaos_schedule::{ChaosFault, DiskFault, FaultTarget, NodeProcess, Schedule as File, ScheduleStep};
use tokio::time::{Instant, sleep, sleep_until};

use super::faults::{CHANGE_TIMEOUT, random_millis, restart};
use super::group::{RaftGroup, SYNC_MICROS};
use super::oracle::RaftRunResult;
use super::{change_membership, check_recovery, form_group, run_in_virtual_time, spawn_clients};
use crate::hosts::{self, RoleHosts, SimHost};
use crate::parallel::find_lowest_seed;
use crate::rng::Rng;

/// Timeout for a membership change while a majority is available.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(10);
/// A leader that has led for this long must still lead this long after a repair.
const STABLE_LEADER_PERIOD: Duration = Duration::from_secs(2);
/// The range of sync durations on a slow disk, in microseconds.
const SLOW_MICROS: (u64, u64) = (50_000, 500_000);
/// The number of clients. Their writes dominate the time that a schedule file takes.
const CLIENT_COUNT: u64 = 1;
/// The prefix of the trace line for a step that does not affect Raft.
const NO_RAFT_EFFECT_PREFIX: &str = "Raft does not notice: ";

/// The state of one run of a schedule file against the real Raft: the hosts and the nodes on them.
struct RaftScheduleRun<'a> {
    group: &'a RaftGroup,
    rng: Rng,
    hosts: Vec<SimHost>,
    roles: RoleHosts,
    /// The number of nodes created so far. Each joining host gets a new one.
    nodes: usize,
}

/// Runs the schedule `file` against the real Raft, with randomness from `seed`.
pub fn play(seed: u64, file: &File, rules: Mutations) -> RaftRunResult {
    run_in_virtual_time(seed, rules, async |group| RaftScheduleRun::new(group, seed, file).play(file).await)
}

fn node_id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

impl<'a> RaftScheduleRun<'a> {
    fn new(group: &'a RaftGroup, seed: u64, file: &File) -> Self {
        let hosts = hosts::from_schedule(file);
        let nodes = hosts.iter().filter(|host| host.node.is_some()).count();
        Self { group, rng: Rng::new(seed), hosts, roles: RoleHosts { active: None, leader: None, last: None }, nodes }
    }

    async fn play(mut self, file: &File) {
        let oracle = &self.group.oracle;
        form_group(self.group, self.nodes as u64, &self.members()).await;
        spawn_clients(self.group, CLIENT_COUNT, &mut self.rng);
        let began = Instant::now();
        let mut steps = file.steps.iter().peekable();
        while let Some(step) = steps.next() {
            sleep_until(began + step.at).await;
            if oracle.has_violation() {
                return;
            }
            let reign = self.stable_leader_term();
            match self.apply_step(step).await {
                Err(why) if file.lenient => oracle.trace(|| format!("skipped: {step}: {why}")),
                Err(why) => return oracle.report_violation("schedule", format!("{step}: {why}")),
                Ok(()) => {}
            }
            let next = began + steps.peek().map_or(file.end, |next| next.at);
            if let Some(term) =
                reign.filter(|_| step.fault == ChaosFault::Heal && Instant::now() + STABLE_LEADER_PERIOD <= next)
            {
                sleep(STABLE_LEADER_PERIOD).await;
                if let Some((newer, _)) = oracle.latest_election().filter(|(newer, _)| *newer != term) {
                    oracle.report_violation(
                        "R6",
                        format!("{step}: a healthy leader's term {term} ended, and {newer} began"),
                    );
                }
            }
        }
        sleep_until(began + file.end).await;
        for host in 0..self.hosts.len() {
            for repair in [ChaosFault::Resume, ChaosFault::Heal, ChaosFault::Boot] {
                // A host without a node has nothing to repair.
                let _ = self.apply_to_host(&repair, host).await;
            }
        }
        if !oracle.has_violation() {
            let members = self.members();
            check_recovery(self.group, &mut self.rng, &members).await;
        }
    }

    fn members(&self) -> BTreeSet<NodeId> {
        self.hosts.iter().filter_map(|host| host.node.map(node_id)).collect()
    }

    /// Returns the term of a stable leader, which a network repair must not disrupt: it has led for a while, reaches a
    /// majority, and no node has had a reason to start an election.
    fn stable_leader_term(&self) -> Option<u64> {
        let (term, since) = self.group.oracle.latest_election()?;
        let (_, leader) = self.group.leader()?;
        let nodes = self.group.net.running().into_iter().filter_map(|node| self.group.net.node(node));
        let newest = nodes.map(|node| node.leadership().borrow().term).max();
        let is_heard = leader.time_since_quorum_ack().is_some_and(|ago| ago < leader.timing().election_min);
        let is_slow = hosts::links(&self.hosts).iter().any(|(_, _, link)| link.loss + link.extra + link.jitter > 0);
        let is_settled = leader.leadership().borrow().term == term
            && newest == Some(term)
            && since.elapsed() >= STABLE_LEADER_PERIOD;
        (is_settled && is_heard && !is_slow).then_some(term)
    }

    /// Applies `step` to every host that it targets.
    async fn apply_step(&mut self, step: &ScheduleStep) -> Result<(), String> {
        if step.target == FaultTarget::Leader {
            self.group.wait_until(STABLE_LEADER_PERIOD, |group| group.leader().is_some()).await;
        }
        self.update_roles();
        for host in hosts::victims(&self.hosts, &step.target, self.roles)? {
            let (is_known, name) = (self.apply_to_host(&step.fault, host).await?, self.hosts[host].name);
            self.group.oracle.trace(|| match is_known {
                true => format!("{step}: {name}"),
                false => format!("{NO_RAFT_EFFECT_PREFIX}{}", step.fault.kind()),
            });
            self.roles.last = Some(host);
        }
        Ok(())
    }

    /// Updates the hosts that `leader` and `active` refer to.
    fn update_roles(&mut self) {
        let leader = self.group.leader().map(|(leader, _)| leader);
        let leads = |host: &SimHost| host.node.is_some_and(|node| Some(node_id(node)) == leader);
        self.roles.leader = self.hosts.iter().position(leads);
        let is_there = |host: &SimHost| host.node.is_some() && !host.is_down && !host.is_unplugged;
        let there: Vec<usize> = (0..self.hosts.len()).filter(|host| is_there(&self.hosts[*host])).collect();
        if self.roles.active.is_none_or(|active| !there.contains(&active)) {
            self.roles.active = (!there.is_empty()).then(|| self.rng.pick(&there));
        }
    }

    /// Applies `fault` to one host, and returns whether it affects Raft.
    async fn apply_to_host(&mut self, fault: &ChaosFault, host: usize) -> Result<bool, String> {
        hosts::apply_network_fault(&mut self.hosts, fault, host, self.roles)?;
        self.update_links();
        let group = self.group;
        let node = self.hosts[host].node.map(node_id).ok_or_else(|| format!("no node is on {}", self.hosts[host].name));
        match fault {
            ChaosFault::Crash | ChaosFault::Stop => {
                group.crash(node?);
                self.hosts[host].is_down = true;
            }
            ChaosFault::Boot => {
                let node = node?;
                group.net.thaw(node);
                if group.net.node(node).is_none() {
                    group.start(node).await;
                }
            }
            ChaosFault::Kill(NodeProcess::Daemon)
            | ChaosFault::Restart
            | ChaosFault::Upgrade
            | ChaosFault::Expire
            | ChaosFault::Readdress => {
                if self.hosts[host].is_down {
                    return Err("it has no power".to_owned());
                }
                let off = random_millis(&mut self.rng, 50, 500);
                restart(group, node?, off).await;
            }
            ChaosFault::Pause => {
                let node = node?;
                group.net.freeze(node);
                group.stall_disk(node);
            }
            ChaosFault::Resume => {
                let node = node?;
                group.net.thaw(node);
                group.set_disk_speed(node, SYNC_MICROS);
            }
            ChaosFault::Disk(DiskFault::Stuck) => group.stall_disk(node?),
            ChaosFault::Disk(DiskFault::Slow) => group.set_disk_speed(node?, SLOW_MICROS),
            // Raft stops if it cannot write, and hasup restarts it once it can.
            ChaosFault::Disk(DiskFault::Full | DiskFault::Readonly) => group.crash(node?),
            ChaosFault::Heal => {
                let Ok(node) = node else { return Ok(true) };
                group.set_disk_speed(node, SYNC_MICROS);
                if group.net.node(node).is_none() && !self.hosts[host].is_down {
                    group.start(node).await;
                }
            }
            ChaosFault::Join => self.join(host).await?,
            ChaosFault::Remove => self.remove(host, node?).await?,
            ChaosFault::Cut
            | ChaosFault::Oneway(_)
            | ChaosFault::Loss(_)
            | ChaosFault::Part(_)
            | ChaosFault::Split(_)
            | ChaosFault::Ring
            | ChaosFault::Wire(LinkFault::Delay(..) | LinkFault::Reorder(_)) => {}
            // These faults affect only PostgreSQL, its clients, the guard, or a machine's addresses, memory and clocks.
            ChaosFault::Kill(NodeProcess::Guard | NodeProcess::Postgres)
            | ChaosFault::Switchover
            | ChaosFault::Cancel
            | ChaosFault::Clients
            | ChaosFault::Wire(LinkFault::Duplicate(_) | LinkFault::Rate(_))
            | ChaosFault::Agent(_)
            | ChaosFault::Mark(_)
            | ChaosFault::Recover
            | ChaosFault::Rejoin
            | ChaosFault::Insert(_)
            | ChaosFault::Starve(_)
            | ChaosFault::Squeeze(_)
            | ChaosFault::Connections(_)
            | ChaosFault::Clock(_)
            | ChaosFault::Break(_)
            | ChaosFault::Feature(_)
            | ChaosFault::Drift(_) => return Ok(false),
        }
        Ok(true)
    }

    fn update_links(&self) {
        for (from, to, link) in hosts::links(&self.hosts) {
            self.group.net.set_link(node_id(from), node_id(to), link);
        }
    }

    async fn join(&mut self, host: usize) -> Result<(), String> {
        if self.hosts[host].node.is_some() {
            return Err("a node is there already".to_owned());
        }
        self.hosts[host].node = Some(self.nodes);
        self.update_links();
        self.group.start(node_id(self.nodes)).await;
        self.nodes += 1;
        let is_in = change_membership(self.group, &self.members(), MEMBERSHIP_TIMEOUT).await;
        is_in.then_some(()).ok_or_else(|| format!("it is no member within {MEMBERSHIP_TIMEOUT:?}"))
    }

    /// Removes `node` from the group, after transferring leadership if it is the leader.
    async fn remove(&mut self, host: usize, node: NodeId) -> Result<(), String> {
        let others: Vec<NodeId> = self.members().into_iter().filter(|other| *other != node).collect();
        if others.is_empty() {
            return Err("it is the last one".to_owned());
        }
        let end = Instant::now() + MEMBERSHIP_TIMEOUT;
        loop {
            match self.group.leader() {
                _ if Instant::now() > end => return Err(format!("it is a member after {MEMBERSHIP_TIMEOUT:?}")),
                // The chosen node may be unable to lead. The next iteration then picks another.
                Some((me, leader)) if me == node => {
                    drop(leader.transfer_leader(self.rng.pick(&others), CHANGE_TIMEOUT).await)
                }
                Some((_, leader)) if leader.remove(node, CHANGE_TIMEOUT).await.is_ok() => break,
                Some(_) | None => {}
            }
            sleep(Duration::from_millis(20)).await;
        }
        self.group.crash(node);
        self.hosts[host].node = None;
        change_membership(self.group, &self.members(), MEMBERSHIP_TIMEOUT).await;
        Ok(())
    }
}

/// The number of seeds with which each schedule file is run.
const SEEDS_PER_FILE: u64 = 4;

fn read(path: &Path) -> File {
    let text = std::fs::read_to_string(path).unwrap_or_else(|why| panic!("{}: {why}", path.display()));
    File::parse(&text, &hosts::NAMES).unwrap_or_else(|why| panic!("{}: {why}", path.display()))
}

#[test]
fn every_schedule_file_holds_on_the_real_raft() {
    let only = std::env::var_os("HASUP_SIM_SCHEDULE").map(PathBuf::from);
    let seed = std::env::var("HASUP_SIM_RAFT_SEED").ok().and_then(|seed| seed.parse().ok());
    if let (Some(path), Some(seed)) = (&only, seed) {
        let verdict = play(seed, &read(path), Mutations::default());
        println!("{}", verdict.trace.join("\n"));
        assert!(verdict.violation.is_none(), "{:?}", verdict.violation);
        return;
    }
    let paths = only.map_or_else(crate::schedule_file::schedule_paths, |path| vec![path]);
    let files: Vec<File> = paths.iter().map(|path| read(path)).collect();
    let (unnoticed, entries) = (Mutex::new(BTreeSet::new()), Mutex::new(0));
    let broken = find_lowest_seed(SEEDS_PER_FILE * files.len() as u64, |seed| {
        let verdict = play(seed, &files[seed as usize % files.len()], Mutations::default());
        *entries.lock().unwrap() += verdict.entries;
        let told = verdict.trace.iter().filter_map(|line| line.split_once(NO_RAFT_EFFECT_PREFIX));
        unnoticed.lock().unwrap().extend(told.map(|(_, kind)| kind.to_owned()));
        verdict.violation
    });
    if let Some((seed, broken)) = broken {
        let path = paths[seed as usize % paths.len()].display();
        panic!(
            "{path}: {broken:?}\nreplay: HASUP_SIM_SCHEDULE={path} HASUP_SIM_RAFT_SEED={seed} \
             scripts/cargo --simulator test on_the_real_raft -- --nocapture"
        );
    }
    println!(
        "{} schedule files hold on the real Raft with {SEEDS_PER_FILE} seeds each, {} entries committed\n  but for {:?}",
        files.len(),
        entries.into_inner().unwrap(),
        unnoticed.into_inner().unwrap()
    );
}

#[test]
fn schedule_file_on_the_real_raft_is_deterministic() {
    let text = "at 1s pause leader\nat 3s resume\nat 4s disk stuck active\nat 4s loss 10% n2\nat 5s kill daemon all\nat 7s heal
        at 8s delay 50ms+-50ms n1\nat 8s remove standby\nat 10s join last\nat 12s crash all\nat 13s boot down\nend 15s";
    let file = File::parse(text, &hosts::NAMES).unwrap();
    for seed in 0..3 {
        let [first, second] = [(); 2].map(|()| play(seed, &file, Mutations::default()));
        assert!(first.violation.is_none(), "seed {seed}: {:?}", first.violation);
        let differs = first.trace.iter().zip(&second.trace).find(|(first, second)| first != second);
        assert_eq!(
            (first.fingerprint, first.trace.len(), None),
            (second.fingerprint, second.trace.len(), differs),
            "seed {seed}"
        );
    }
}

#[test]
fn short_schedule_files_detect_raft_mutations() {
    let texts = [
        // A returning node asks for votes before it has received a message from the leader.
        (Mutation::GrantPreVotesBlindly, "at 3s cut n2\nat 6s heal\nend 9s"),
        // All nodes lose power right after an election, and its winner is absent from the next one.
        (
            Mutation::VoteWithoutSync,
            "at 1s delay 20ms all\nat 2s crash n1\nat 3200ms crash all\nat 4s boot n1\nat 4s boot n3\nend 6s",
        ),
    ];
    for (mutation, text) in texts {
        let file = File::parse(text, &hosts::NAMES).unwrap();
        let broken = |within, rules| find_lowest_seed(within, |seed| play(seed, &file, rules).violation);
        let (seed, shown) =
            broken(60, Mutations::with_mutation(mutation)).unwrap_or_else(|| panic!("{mutation} is not detected"));
        println!("{:<28} {seed:>5}  {:<4} {}", mutation.to_string(), shown.rule, shown.what);
        assert!(broken(seed + 1, Mutations::default()).is_none(), "with all rules:\n{text}");
    }
}
