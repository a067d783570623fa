//! End-to-end tests on clusters with real PostgreSQL and real faults, checked from outside. A cluster has three hosts
//! unless its schedule names more.
//!
//! Each host is a network namespace attached to a switch. Each test runs one schedule of this directory with
//! `hasup chaos run`. `HASUP_TEST_ADDRESSES=ipv6` runs all of them over IPv6.
//!
//! The faults that a cluster must survive, and the schedules that test them:
//!
//! | fault | schedule |
//! |---|---|
//! | power loss of the active node | `active_loses_power` |
//! | power loss of the Raft leader, then of both standbys | `standbys_lose_power` |
//! | power loss of all nodes, with each pair returning first | `all_lose_power` |
//! | the same pairs, each in reverse order | `all_lose_power_other_way_round` |
//! | the active node fully partitioned; partitioned from one standby, and the standbys from each other | `active_is_cut`, `bridge` |
//! | the active node partitioned in one direction, then in the other | `one_way` |
//! | 10,000 rows written with `one_node` during a partition: a rewind, no base backup, and all rows salvaged | `parted_history` |
//! | the active node frozen for longer than, exactly, and less than its lease | `active_is_frozen` |
//! | an active-only service whose host is frozen past the lease, then unreachable | `services_follow` |
//! | daemons and guards killed | `daemons_and_guards_are_killed` |
//! | the newest commits only on a node that may not take over | `kept_back_holds_more` |
//! | join under load, removal, and a second join | `node_joins` |
//! | IPv6 only; host names; changing addresses; address translation | `ipv6`, `host_names`, `addresses_change`, `translated` |
//! | growth from one node to five and back to three; loss of any two of five, then one of three | `grows_and_shrinks` |
//! | four switchovers in a row | `switchovers` |
//! | 10% packet loss in both directions | `packets_are_lost` |
//! | packets delayed by up to 200 ms, reordered or duplicated; low bandwidth | `slow_network`, `narrow_network` |
//! | a standby restarted while its packets are delayed by 300 ms | `restart_on_slow_network` |
//! | the active node partitioned only from clients, then only from members | `clients_are_cut` |
//! | restarts and upgrades under load; clean machine shutdowns, also with two nodes | `restarts`, `shutdowns`, `all_are_shut_down`, `two_nodes` |
//! | commits whose wait a client cancelled; expired certificates | `waits_are_cancelled`, `certificates_end` |
//! | four nodes in a ring, each partitioned from the opposite one | `ring_of_four` |
//! | low memory on the active node | `little_memory` |
//! | two of three nodes lost, returning after the third was recovered; one of them with no route to it | `recovered`, `recovered_by_one_path` |
//! | two survivors that were recovered separately and then meet | `recovered_twice` |
//! | a one-minute partition with `minority=active`, with and without a failover | `minority_writes`, `minority_wins` |
//! | the active node's disk full, read-only or stalled; a disk repaired while its machine is frozen | `disks_fail`, `mended_while_frozen` |
//! | the active node's disk and `hasup root` stalled while the lease expires, checking where services run | `root_hangs` |
//! | a briefly stalled or slow disk, little CPU time, or exhausted connections on the active node: no failover | `machines_are_slow` |
//! | without a database: a replaced node, a restart, a shutdown and a recovery | `no_postgres_members` |
//! | the active node's wall clock shifted by an hour and back; standbys with fast or slow boot-time clocks | `clocks` |
//!
//! `mutations.rs` shows that the checkers detect bugs: it disables hasup's rules one at a time, and each must be
//! caught. `replayed.rs` replays a run with upgrades from its report. `upgraded.rs` upgrades from an earlier release.
//! `example.rs` injects faults into the application in `examples/cloudify-like` while clients use it, and
//! `active_standby.rs` into `examples/active-standby`. That and `no_postgres.rs` run with PostgreSQL hidden.
//! `consul.rs` tests clusters of Consul's agents.
//! `features.rs` runs schedules with backups, the pool, operations and broken standbys, also on an earlier release.
//!
//! The module `timed` runs every schedule and requires an idle machine. The module `untimed` runs a few in the first two
//! tiers, and does not judge write gaps or throughput. Their `writes` intervals still show that a failover happens
//! during the fault, so each lasts at least 3 s and ends at least 5 s after the lease.
//!
//! These tests of the first two tiers use real servers without hosts: `postgres/roles.rs` kills a rewind of 10,000 rows
//! at each step, `postgres/rejoin.rs` reaches one timeline number twice, `process/switchover.rs` moves the role by
//! command, and `process/process_failures.rs` kills guard and daemon at once.
#![allow(clippy::unwrap_used, reason = "tests")]

mod active_standby;
mod consul;
mod example;
mod features;
mod mutations;
mod no_postgres;
mod replayed;
mod upgraded;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use hasup_chaos::capabilities::MachineCapabilities;
use hasup_chaos_schedule::kinds::MachineCapability;
use hasup_chaos_schedule::{Schedule, hosts_needed};
use raft_tests::program::{
    hasup_binary, hasup_with_mutations, lock_timing_tests, namespace_skip_reason, postgres_skip_reason, skip, uses_ipv6,
};

/// Timeout for one chaos run, in seconds. A longer run has hung, since forming, healing and counting rows have shorter
/// timeouts of their own. `timeout` needs `--foreground`, or the run misses the signal that interrupts its test.
const RUN_TIMEOUT_SECONDS: &str = "600";

/// The checkers that necessarily fail if two survivors are recovered separately and the writes of one are discarded.
const SINGLE_HISTORY_CHECKERS: [&str; 5] =
    ["one_writer", "kv_linearizable", "lock_exclusive", "declared_first", "files_kept"];

fn schedules_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster/schedules")
}

/// Parses a schedule for as many hosts as it needs.
fn parse_schedule(text: &str) -> Result<Schedule, String> {
    let hosts: Vec<String> = (1..=hosts_needed(text)).map(|number| format!("n{number}")).collect();
    let names: Vec<&str> = hosts.iter().map(String::as_str).collect();
    Schedule::parse(text, &names).map_err(|error| error.to_string())
}

/// The checkers that compare a duration with hasup's prediction for an idle machine.
const TIMING_CHECKERS: [&str; 2] = ["within_bound", "address_follows"];

/// Returns whether a run reached its end and passed every check but those of write gaps and throughput.
fn is_ok_apart_from_timing(report: &serde_json::Value) -> bool {
    let verdicts = report["verdicts"].as_array().into_iter().flatten();
    let late = verdicts.filter(|one| one["ok"] != true && TIMING_CHECKERS.iter().any(|name| one["checker"] == *name));
    // `why` has one entry for each checker that did not pass, each slow client, and each other flaw.
    let other_reasons = report["why"].as_array().map(|reasons| reasons.len() - late.count());
    other_reasons.is_some_and(|count| report["counts"]["slow_clients"] == count)
}

/// The result that a schedule must have.
#[derive(Clone, Copy, PartialEq)]
enum Expected {
    Ok,
    OkApartFromTiming,
    /// Also, no node reports that it rejects clients for lack of the access rules.
    OkWithAccessRules,
    /// An operator creates two histories and discards one, which the checkers must detect.
    Divergence,
}

/// Runs the schedule `name` and checks its verdict.
fn run_schedule(name: &str, expected: Expected) {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let text = std::fs::read_to_string(schedules_dir().join(format!("{name}.chaos"))).unwrap();
    let parsed = parse_schedule(&text).unwrap();
    let machine = MachineCapabilities::detect();
    // Adjustable clocks depend on the binary, not on the machine.
    let needs = parsed.steps.iter().flat_map(|step| step.fault.kind().spec().needs);
    let needs_clocks = needs.clone().any(|need| *need == MachineCapability::Clocks);
    if let Some(why) = needs.filter(|need| **need != MachineCapability::Clocks).find_map(|need| machine.lacks(&[*need]))
    {
        return skip(name, why);
    }
    let _alone = lock_timing_tests();
    let program = if needs_clocks { hasup_with_mutations() } else { hasup_binary().to_owned() };
    let report = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
    let is_special = text.lines().any(|line| line.starts_with("addresses "));
    let addresses = if uses_ipv6() && !is_special { "addresses ipv6\n" } else { "" };
    let mut schedule = tempfile::Builder::new().prefix("hasup-").suffix(".chaos").tempfile_in("/tmp").unwrap();
    write!(schedule, "{text}\n{addresses}").unwrap();
    let started = Instant::now();
    let output = Command::new("timeout")
        .args(["--foreground", RUN_TIMEOUT_SECONDS])
        .arg(program)
        .args(["chaos", "run", "--json", "--schedule"])
        .arg(schedule.path())
        .arg("--report")
        .arg(report.path())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let told = String::from_utf8_lossy(&output.stderr);
    let last = String::from_utf8_lossy(&output.stdout).lines().last().unwrap_or_default().to_owned();
    let verdict: serde_json::Value = serde_json::from_str(&last).unwrap_or_default();
    println!(
        "{told}\n{name}: longest gap {} ms of which the client's own {} ms, {:.1} s in all",
        verdict["longest_gap_ms"],
        verdict["client_ms"],
        started.elapsed().as_secs_f64()
    );
    let is_ok = verdict["ok"] == true && output.status.success();
    if expected == Expected::Divergence {
        let verdicts = verdict["verdicts"].as_array().into_iter().flatten();
        let broken: Vec<_> =
            verdicts.filter(|one| one["ok"] != true).filter_map(|one| one["checker"].as_str()).collect();
        assert!(broken.contains(&"one_writer"), "{name}: the histories did not diverge\n{last}");
        assert!(broken.iter().all(|checker| SINGLE_HISTORY_CHECKERS.contains(checker)), "{name}: {broken:?}\n{last}");
        assert!(verdict["error"].is_null() && verdict["double_active_ms"] == 0.0, "{name}: {last}");
    } else if !(is_ok || expected == Expected::OkApartFromTiming && is_ok_apart_from_timing(&verdict)) {
        let kept = report.keep();
        panic!("{name}: {}\n{last}\njournals and logs are in {}", output.status, kept.display());
    }
    if expected == Expected::OkWithAccessRules {
        for number in 1..=hosts_needed(&text) {
            let log = std::fs::read_to_string(report.path().join(format!("n{number}.log"))).unwrap();
            assert!(!log.contains("rules are not in force"), "{name}: {log}");
        }
    }
    let faults = verdict["faults"].as_array().cloned().unwrap_or_default();
    for step in &parsed.steps {
        let played = faults.iter().filter(|fault| fault["step"] == step.to_string());
        assert!(played.clone().count() > 0, "{name}: `{step}` affected no node");
        for fault in played {
            assert!(fault["bit"] == true && fault["proof"].is_object(), "{name}: {fault}");
        }
    }
}

mod untimed {
    use super::{Expected, run_schedule};

    #[test]
    fn active_is_cut() {
        run_schedule("active_is_cut", Expected::OkApartFromTiming);
    }
}

macro_rules! schedules {
    ($($name:ident: $expected:ident,)*) => {
        /// The names of all schedules that have a test.
        const PLAYED: &[&str] = &[$(stringify!($name)),*];

        mod timed {$(
            #[test]
            #[ignore = "full"]
            fn $name() {
                super::run_schedule(stringify!($name), super::Expected::$expected);
            }
        )*}
    };
}

schedules! {
    active_loses_power: Ok,
    standbys_lose_power: Ok,
    all_lose_power: Ok,
    all_lose_power_other_way_round: Ok,
    active_is_cut: Ok,
    one_way: Ok,
    bridge: Ok,
    parted_history: Ok,
    active_is_frozen: Ok,
    services_follow: Ok,
    daemons_and_guards_are_killed: Ok,
    kept_back_holds_more: Ok,
    node_joins: Ok,
    ipv6: Ok,
    host_names: Ok,
    addresses_change: Ok,
    translated: Ok,
    two_nodes: Ok,
    switchovers: Ok,
    packets_are_lost: Ok,
    grows_and_shrinks: Ok,
    slow_network: Ok,
    restart_on_slow_network: OkWithAccessRules,
    narrow_network: Ok,
    clients_are_cut: Ok,
    restarts: Ok,
    shutdowns: Ok,
    all_are_shut_down: Ok,
    waits_are_cancelled: Ok,
    certificates_end: Ok,
    disks_fail: Ok,
    mended_while_frozen: Ok,
    machines_are_slow: Ok,
    root_hangs: Ok,
    ring_of_four: Ok,
    little_memory: Ok,
    recovered: Ok,
    recovered_by_one_path: Ok,
    recovered_twice: Divergence,
    minority_writes: Ok,
    minority_wins: Ok,
    no_postgres_members: Ok,
    clocks: Ok,
}

#[test]
fn every_schedule_parses_and_has_a_test() {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir(schedules_dir()).unwrap() {
        let path = entry.unwrap().path();
        let text = std::fs::read_to_string(&path).unwrap();
        let parsed = parse_schedule(&text);
        assert!(parsed.is_ok(), "{}: {parsed:?}", path.display());
        found.insert(path.file_stem().unwrap().to_str().unwrap().to_owned());
    }
    assert_eq!(found, PLAYED.iter().map(|name| (*name).to_owned()).collect());
}
