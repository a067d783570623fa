//! Real clusters of three hosts, or as many as a schedule names, with real PostgreSQL under real faults, judged from outside.
//!
//! A host is a network namespace with a cable to a switch; `hasup chaos run` plays the schedules of this folder on them. Each
//! test is one schedule. `HASUP_TEST_ADDRESSES=ipv6` plays all of them over IPv6.
//!
//! What a cluster was promised to survive, and where that is proven:
//!
//! | fault | schedule |
//! |---|---|
//! | power loss of the active node | `active_loses_power` |
//! | power loss of the leader, then of both standbys | `standbys_lose_power` |
//! | power loss of all; each two of them back first | `all_lose_power` |
//! | the same pairs, each in the other order | `all_lose_power_other_way_round` |
//! | the active node cut off whole; from one standby, and the standbys from each other | `active_is_cut`, `bridge` |
//! | the active node cut off in one direction, then in the other | `one_way` |
//! | ten thousand rows in `one_node` behind a cut: a rewind, no copy, and all of them kept aside | `parted_history` |
//! | the active node frozen beyond its lease, to its end, and within it | `active_is_frozen` |
//! | a service of the active node, whose host is frozen beyond the lease, then heard by nobody | `services_follow` |
//! | daemons and guards killed | `daemons_and_guards_are_killed` |
//! | the newest commits only where nobody may take over | `kept_back_holds_more` |
//! | join under load, removal, and join again | `node_joins` |
//! | IPv6 alone; host names; machines that get other addresses, or are known by translated ones | `ipv6`, `host_names`, `addresses_change`, `translated` |
//! | one node becomes five by joins, and three again by removals; any two of five lost, then one of three | `grows_and_shrinks` |
//! | four switchovers in a row | `switchovers` |
//! | a tenth of all packets lost, both ways | `packets_are_lost` |
//! | packets up to a fifth of a second late, in another order, or twice; a narrow wire | `slow_network`, `narrow_network` |
//! | the active node cut off from clients alone, then from members alone | `clients_are_cut` |
//! | restarts and upgrades under load; machines shut down in order, of two as well | `restarts`, `shutdowns`, `all_are_shut_down`, `two_nodes` |
//! | commits that a client did not let wait; certificates that have ended | `waits_are_cancelled`, `certificates_end` |
//! | four nodes, each parted from the one opposite | `ring_of_four` |
//! | little memory for the active machine | `little_memory` |
//! | two of three gone for good, back after the last one was recovered; one of them with no way to it | `recovered`, `recovered_by_one_path` |
//! | two survivors that both went on alone, and meet | `recovered_twice` |
//! | a cut of a minute with `minority=active`: the others take over; nobody does | `minority_writes`, `minority_wins` |
//! | the active node's disk full, read-only, hanging; a frozen machine whose disk is mended | `disks_fail`, `mended_while_frozen` |
//! | the active node's disk hanging, and `hasup root` with it, while its lease ends: where services run | `root_hangs` |
//! | the active node's disk hanging for a while or slow, little processor time, connections used up: no failover | `machines_are_slow` |
//! | the active node's wall clock an hour off, and back; standbys whose boot-time clocks run fast or slow | `clocks` |
//!
//! That the harness would notice is proven by `broken.rs`: it breaks hasup's rules one by one, and each must be convicted. `replayed.rs`
//! plays a run with upgrades again from its report. `upgraded.rs` begins with the release before. `example.rs` breaks the application of
//! `examples/cloudify-like` while clients use it.
//!
//! Those marked `always` below are in every run. The others need `HASUP_TEST_FULL=1`, as `scripts/test --full` sets it. On real servers
//! without hosts, in every run: `postgres/roles.rs` kills a rewind of ten thousand rows in each of its steps, `postgres/rejoin.rs` reaches
//! one timeline number twice, `process/switchover.rs` moves the role by command, and `process/troubles.rs` kills guard and daemon at once.
#![allow(clippy::unwrap_used, reason = "tests")]

mod broken;
mod example;
mod replayed;
mod upgraded;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use hasup::schedule::kinds::Need;
use hasup::schedule::{Schedule, hosts_needed};
use hasup_chaos::machine::Machine;
use raft_tests::program::{alone, breakable, hasup, lacks_hosts, lacks_postgres, lacks_time, over_ipv6, skip};

/// A run that takes longer has hung: forming, healing and counting rows have limits of their own below this.
const LIMIT_S: &str = "600";

/// The checkers that cannot be kept where two survivors were told to go on, and what one of them took is given up.
const OF_ONE_HISTORY: [&str; 5] = ["one_writer", "kv_linearizable", "lock_exclusive", "declared_first", "files_kept"];

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster/schedules")
}

/// Reads a schedule for the hosts that it needs.
fn parse(text: &str) -> Result<Schedule, String> {
    let hosts: Vec<String> = (1..=hosts_needed(text)).map(|number| format!("n{number}")).collect();
    let names: Vec<&str> = hosts.iter().map(String::as_str).collect();
    Schedule::parse(text, &names).map_err(|error| error.to_string())
}

/// Plays a schedule: `always`, or in full runs alone, there by the hasup under test (`full`) or by one that was built for tests
/// (`breakable`). One that is `parted` has a person make two histories and give one up: it is played in full runs, and has to be convicted of that.
fn play(name: &str, kind: &str) {
    if let Some(why) = lacks_postgres().or_else(lacks_hosts) {
        return skip(name, &why);
    }
    if let Some(why) = lacks_time().filter(|_| kind != "always") {
        return skip(name, &why);
    }
    let text = std::fs::read_to_string(folder().join(format!("{name}.chaos"))).unwrap();
    let parsed = parse(&text).unwrap();
    let machine = Machine::look();
    // Clocks that can be set are a matter of the binary.
    let needs = parsed.steps.iter().flat_map(|step| step.fault.kind().row().needs);
    if let Some(why) = needs.filter(|need| **need != Need::Clocks).find_map(|need| machine.lacks(&[*need])) {
        return skip(name, why);
    }
    let _alone = alone();
    let program = if kind == "breakable" { breakable() } else { hasup().to_owned() };
    let report = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
    let is_special = text.lines().any(|line| line.starts_with("addresses "));
    let addresses = if over_ipv6() && !is_special { "addresses ipv6\n" } else { "" };
    let mut schedule = tempfile::Builder::new().prefix("hasup-").suffix(".chaos").tempfile_in("/tmp").unwrap();
    write!(schedule, "{text}\n{addresses}").unwrap();
    let started = Instant::now();
    let output = Command::new("timeout")
        .arg(LIMIT_S)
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
    // that the clients were slow is the machine's doing, and no verdict on hasup: the rest was judged and is to hold
    let reasons = verdict["why"].as_array().map_or(0, Vec::len);
    let is_busy = verdict["verdict"] == "inconclusive" && verdict["counts"]["slow_clients"] == reasons;
    if is_busy {
        skip(name, &format!("the machine is too busy: {}", verdict["why"]));
    } else if kind == "parted" {
        let verdicts = verdict["verdicts"].as_array().into_iter().flatten();
        let broken: Vec<_> =
            verdicts.filter(|one| one["ok"] != true).filter_map(|one| one["checker"].as_str()).collect();
        assert!(broken.contains(&"one_writer"), "{name}: no two histories were made\n{last}");
        assert!(broken.iter().all(|checker| OF_ONE_HISTORY.contains(checker)), "{name}: {broken:?}\n{last}");
        assert!(verdict["error"].is_null() && verdict["double_active_ms"] == 0.0, "{name}: {last}");
    } else if verdict["ok"] != true || !output.status.success() {
        let kept = report.keep();
        panic!("{name}: {}\n{last}\njournals and logs are in {}", output.status, kept.display());
    }
    let faults = verdict["faults"].as_array().cloned().unwrap_or_default();
    for step in &parsed.steps {
        let played = faults.iter().filter(|fault| fault["step"] == step.to_string());
        assert!(played.clone().count() > 0, "{name}: `{step}` was done to nobody");
        for fault in played {
            assert!(fault["bit"] == true && fault["proof"].is_object(), "{name}: {fault}");
        }
    }
}

macro_rules! schedules {
    ($($kind:ident $name:ident,)*) => {
        /// Every schedule that a test plays.
        const PLAYED: &[&str] = &[$(stringify!($name)),*];
        $(#[test]
        fn $name() {
            play(stringify!($name), stringify!($kind));
        })*
    };
}

schedules! {
    always active_loses_power,
    full   standbys_lose_power,
    full   all_lose_power,
    full   all_lose_power_other_way_round,
    always active_is_cut,
    full   one_way,
    full   bridge,
    full   parted_history,
    full   active_is_frozen,
    always services_follow,
    full   daemons_and_guards_are_killed,
    full   kept_back_holds_more,
    full   node_joins,
    full   ipv6,
    full   host_names,
    full   addresses_change,
    full   translated,
    full   two_nodes,
    full   switchovers,
    full   packets_are_lost,
    full   grows_and_shrinks,
    full   slow_network,
    full   narrow_network,
    full   clients_are_cut,
    full   restarts,
    full   shutdowns,
    full   all_are_shut_down,
    full   waits_are_cancelled,
    full   certificates_end,
    full   disks_fail,
    full   mended_while_frozen,
    full   machines_are_slow,
    full   root_hangs,
    full   ring_of_four,
    full   little_memory,
    full   recovered,
    full   recovered_by_one_path,
    parted recovered_twice,
    full   minority_writes,
    full   minority_wins,
    breakable clocks,
}

#[test]
fn every_schedule_is_sound_and_played() {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir(folder()).unwrap() {
        let path = entry.unwrap().path();
        let text = std::fs::read_to_string(&path).unwrap();
        let parsed = parse(&text);
        assert!(parsed.is_ok(), "{}: {parsed:?}", path.display());
        found.insert(path.file_stem().unwrap().to_str().unwrap().to_owned());
    }
    assert_eq!(found, PLAYED.iter().map(|name| (*name).to_owned()).collect());
}
