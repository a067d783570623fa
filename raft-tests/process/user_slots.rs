//! Test of backup tools that receive WAL through their own replication slot while the active role moves.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use hasup_chaos::process;
use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use raft_tests::require;
use raft_tests::wait::wait_until;

use crate::node::{
    TOLERANT_LEASE, TestNode, assert_reported_across_restart, is_healthy_cluster, poll_delay, postgres_bin_dir,
    start_cluster,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A `pg_receivewal` process, as Barman runs it, that keeps reconnecting to the active node.
struct PgReceivewal(Child);

impl PgReceivewal {
    fn command(nodes: &[TestNode]) -> Command {
        let all = |of: &dyn Fn(&TestNode) -> String| nodes.iter().map(of).collect::<Vec<_>>().join(",");
        let place = format!(
            "host={} port={} user=barman password=b sslmode=require target_session_attrs=read-write connect_timeout=3",
            all(&|node| node.host.clone()),
            all(&|node| node.ports[2].to_string())
        );
        let mut command = Command::new(postgres_bin_dir().join("pg_receivewal"));
        command.args(["--slot", "barman", "-d", &place]);
        command
    }

    fn start(nodes: &[TestNode], folder: &Path) -> Self {
        let log = fs::File::create(folder.with_extension("log")).unwrap();
        let mut command = Self::command(nodes);
        Self(command.arg("-D").arg(folder).stdout(Stdio::null()).stderr(log).spawn().unwrap())
    }
}

impl Drop for PgReceivewal {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits until `pg_receivewal` streams from `node`.
#[track_caller]
fn wait_for_streaming(node: &TestNode, folder: &Path) {
    let receivers = "select count(*) from pg_stat_replication where application_name = 'pg_receivewal'";
    wait_until(WAIT_TIMEOUT, || {
        let log = || fs::read_to_string(folder.with_extension("log")).unwrap();
        require!(node.sql(receivers) == "1", "no receiver streams WAL from {}: {}", node.name, log())
    });
}

/// Returns the numbers of the 4 MB WAL segments in `folder`, on any timeline.
fn received_segments(folder: &Path) -> BTreeSet<u64> {
    let name = |entry: fs::DirEntry| entry.file_name().into_string().unwrap();
    let names = fs::read_dir(folder).unwrap().map(|entry| name(entry.unwrap())).filter(|name| name.len() >= 24);
    let part = |text: &str| u64::from_str_radix(text, 16).unwrap();
    names.map(|name| part(&name[8..16]) * 1024 + part(&name[16..24])).collect()
}

#[track_caller]
fn assert_no_segment_gap(folder: &Path) {
    let files = received_segments(folder);
    let (first, last) = (files.first().unwrap(), files.last().unwrap());
    assert_eq!(files.len() as u64, last - first + 1, "{files:?}");
}

/// Waits until each standby has the receiver's slot, and asserts that it retains WAL from no later LSN than the active
/// node does.
#[track_caller]
fn assert_standbys_retain_wal(nodes: &[TestNode], active: &str) {
    let place = "select coalesce(max(restart_lsn - '0/0'), 0) from pg_replication_slots where slot_name = 'barman'";
    let place = |node: &TestNode| node.sql(place).parse::<u64>().unwrap();
    let deadline = Instant::now() + WAIT_TIMEOUT;
    for standby in nodes.iter().filter(|node| node.name != active) {
        let active = nodes.iter().find(|node| node.name == active).unwrap();
        while place(standby) == 0 {
            assert!(Instant::now() < deadline, "{} keeps nothing", standby.name);
            poll_delay();
        }
        let (kept, wanted) = (place(standby), place(active));
        assert!(kept <= wanted, "{} keeps WAL from {kept} on, and {wanted} is needed", standby.name);
    }
}

/// A WAL receiver continues after a switchover and after a failover. If it has WAL that was lost with the active node,
/// `hasup status` gives advice that works.
#[test]
#[ignore = "full"]
fn wal_receiver_continues_after_switchover_and_failover() {
    let name = "wal_receiver_continues_after_switchover_and_failover";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = start_cluster(211, &TOLERANT_LEASE);
    nodes[0].sql("create role barman login replication password 'b'");
    nodes[0].sql("create table kept (text text)");
    let folder = nodes[0].folder.path().join("received");
    fs::create_dir(&folder).unwrap();
    assert!(PgReceivewal::command(&nodes).arg("--create-slot").status().unwrap().success());
    let receiver = PgReceivewal::start(&nodes, &folder);
    wait_for_streaming(&nodes[0], &folder);
    let write = "insert into kept select repeat('x', 1000) from generate_series(1, 12000)";
    nodes[0].sql(write);
    // The switchover carries the slot over, whether or not the standby has created it yet.
    nodes[0].json(&["switchover", "--to", "n212"]);
    nodes[1].sql(write);
    wait_for_streaming(&nodes[1], &folder);
    assert_no_segment_gap(&folder);
    nodes[1].wait_for_status("a whole cluster", is_healthy_cluster);
    assert_standbys_retain_wal(&nodes, "n212");

    // Freeze both standbys' WAL receivers, so that `pg_receivewal` gets WAL that they never will.
    let receivers: Vec<i32> =
        [&nodes[0], &nodes[2]].map(|node| node.sql("select pid from pg_stat_wal_receiver").parse().unwrap()).into();
    process::send_signal(receivers.iter().copied(), Signal::SIGSTOP);
    let before = received_segments(&folder).len();
    nodes[1].sql(&format!("set synchronous_commit = local; {}", write.replace("12000", "60000")));
    wait_until(WAIT_TIMEOUT, || require!(received_segments(&folder).len() >= before + 14, "the receiver gets nothing"));
    nodes[1].kill();
    process::send_signal(receivers, Signal::SIGCONT);
    let says = |status: &serde_json::Value| {
        let warnings = status["cluster"]["warnings"].as_array().cloned().unwrap_or_default();
        let told =
            warnings.iter().filter_map(|told| told.as_str()).find(|told| told.contains("slot barman cannot continue"));
        told.map(str::to_owned)
    };
    let status = nodes[0].wait_for_status("what to do with the receiver", |status| says(status).is_some());
    // A receiver that has given up leaves no further trace in the server log.
    drop(receiver);
    let active = nodes.iter().position(|node| status["active"] == node.name.as_str()).unwrap();
    assert_reported_across_restart(&mut nodes, active, "slot barman cannot continue", Duration::from_secs(5));
    let told = says(&status).unwrap();
    let word = |behind: &str| told.split_once(behind).unwrap().1.split([' ', ',']).next().unwrap().to_owned();
    let (timeline, from) = (word("names begin with "), word(", from "));
    for entry in fs::read_dir(&folder).unwrap() {
        let file = entry.unwrap().file_name().into_string().unwrap();
        if file.starts_with(&timeline) && file >= from {
            fs::remove_file(folder.join(file)).unwrap();
        }
    }
    let (active, _receiver) = (&nodes[active], PgReceivewal::start(&nodes, &folder));
    wait_for_streaming(active, &folder);
    active.sql(write);
    assert_no_segment_gap(&folder);
    active.wait_for_status("nothing more to do", |status| says(status).is_none());
}
