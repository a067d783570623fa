//! Tests of `hasup restore --in-place`: every node ends with exactly the rows of the requested time, whichever node is
//! killed at whichever step, and a restore that fails changes nothing.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use raft_tests::program::{acquire_test_slot, skip};
use raft_tests::require;
use raft_tests::wait::{wait_until, wait_until_every};
use serde_json::Value;
use tempfile::TempDir;

use crate::backup::{backup_skip_reason, enable_backups, format_time, now_ms};
use crate::node::{TOLERANT_LEASE, TestNode, is_healthy_cluster, read_tree, start_cluster};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const ROWS: &str = "select string_agg(n::text, ',' order by n) from kept";

/// A three-node cluster with backups, and a table `kept` whose acknowledged rows are tracked.
struct Bench {
    nodes: [TestNode; 3],
    target: TempDir,
    rows: Vec<u32>,
    next_row: u32,
}

/// A time, with the rows that had been acknowledged by then.
struct Moment {
    time: String,
    rows: Vec<u32>,
}

fn format_rows(rows: &[u32]) -> String {
    rows.iter().map(u32::to_string).collect::<Vec<_>>().join(",")
}

fn status(node: &TestNode) -> Value {
    serde_json::from_str(&node.hasup(&["status", "--json"]).out).unwrap_or_default()
}

/// Runs `statement` as superuser, and returns `None` if that fails.
fn try_sql(node: &TestNode, statement: &str) -> Option<String> {
    let mut psql = Command::new("psql");
    psql.args(["-XAtq", "-U", "postgres", "-d", "postgres", "-h"]).arg(node.data_dir().join("sock"));
    let output = psql.args(["-p", &node.ports[2].to_string(), "-c", statement]).output().unwrap();
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

fn staging_dir(node: &TestNode) -> PathBuf {
    node.data_dir().join(".pgdata.hasup-restore")
}

fn switch_journal(node: &TestNode) -> String {
    fs::read_to_string(node.data_dir().join("postgres/in-place.json")).unwrap_or_default()
}

/// Returns the rows of the newest database that `node` keeps as salvage.
fn salvaged_rows(node: &TestNode) -> String {
    let id = serde_json::from_str::<Value>(&switch_journal(node)).unwrap()["salvage_id"].as_str().unwrap().to_owned();
    assert!(node.hasup(&["salvage"]).out.contains(&id));
    let shell = node.command(&["salvage", "shell", &id]).args(["--", "-d", "postgres", "-Atc", ROWS]).output().unwrap();
    assert!(shell.status.success(), "{shell:?}");
    String::from_utf8_lossy(&shell.stdout).trim_end().to_owned()
}

/// Runs the restore on a pseudo-terminal, answers its question with `typed`, and returns the terminal's output.
fn restore_on_terminal(node: &TestNode, moment: &Moment, typed: &str) -> String {
    let line = format!("{} restore --at '{}' --in-place", node.command_prefix(), moment.time);
    let mut command = Command::new("timeout");
    command.args(["100", "script", "-qec", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut keyboard = child.stdin.take().unwrap();
    writeln!(keyboard, "{typed}").unwrap();
    String::from_utf8_lossy(&child.wait_with_output().unwrap().stdout).into_owned()
}

fn spawn_restore(node: &TestNode, moment: &Moment) -> Child {
    let mut command = node.command(&["restore", "--at", &moment.time, "--in-place", "--yes"]);
    command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
}

impl Bench {
    fn start(number: u8) -> Self {
        let nodes = start_cluster(number, &TOLERANT_LEASE);
        nodes[0].sql("create table kept (n int primary key)");
        let target = enable_backups(&nodes[0], &[]);
        wait_until(WAIT_TIMEOUT, || {
            let status = nodes[0].json(&["backup", "list"]);
            let finished = status["backups"][0]["finished_at"].as_u64();
            require!(finished.is_some_and(|second| (second + 1) * 1000 < now_ms()), "{status}")
        });
        Self { nodes, target, rows: Vec::new(), next_row: 0 }
    }

    /// Waits for an active node, and returns its index.
    fn active(&self) -> usize {
        let is_active = |node: &TestNode| {
            let status = status(node);
            status["me"] == node.name.as_str() && status["state"] == "active"
        };
        wait_until(WAIT_TIMEOUT, || self.nodes.iter().position(is_active).ok_or_else(|| self.logs()))
    }

    fn logs(&self) -> String {
        let tail = |node: &TestNode| {
            let log = node.log();
            log.lines().skip(log.lines().count().saturating_sub(25)).collect::<Vec<_>>().join("\n")
        };
        self.nodes.iter().map(|node| format!("== {}\n{}\n", node.name, tail(node))).collect()
    }

    fn insert(&mut self) {
        self.next_row += 1;
        self.nodes[self.active()].sql(&format!("insert into kept values ({})", self.next_row));
        self.rows.push(self.next_row);
    }

    /// Inserts a row, notes the time, and inserts another one.
    fn moment_between_rows(&mut self) -> Moment {
        self.insert();
        let at_ms = now_ms() + 1;
        wait_until(WAIT_TIMEOUT, || require!(now_ms() > at_ms, "the clock stands still"));
        let moment = Moment { time: format_time(at_ms), rows: self.rows.clone() };
        self.insert();
        moment
    }

    /// Waits until the latest restore is in `state`, as `node` sees it, and returns its status.
    fn wait_for_state(&self, node: usize, state: &str) -> Value {
        wait_until(WAIT_TIMEOUT, || {
            let restore = status(&self.nodes[node])["backup"]["in_place_restore"].clone();
            if restore["state"] == state { Ok(restore) } else { Err(format!("{restore}\n{}", self.logs())) }
        })
    }

    fn restore(&mut self, node: usize, moment: &Moment) {
        let done = self.nodes[node].hasup(&["restore", "--at", &moment.time, "--in-place", "--yes"]);
        assert_eq!(done.code, Some(0), "{done:?}\n{}", self.logs());
        assert!(done.out.contains("Keys and mirrored files are unchanged"), "{done:?}");
        self.rows.clone_from(&moment.rows);
    }

    /// Writes a row, and checks that the `nodes` have exactly the acknowledged rows, and no staged copy.
    fn assert_rows(&mut self, nodes: &[usize]) {
        self.insert();
        for node in nodes.iter().map(|index| &self.nodes[*index]) {
            wait_until(WAIT_TIMEOUT, || {
                let (found, wanted) = (try_sql(node, ROWS), Some(format_rows(&self.rows)));
                let is_right = found == wanted && !staging_dir(node).exists();
                require!(is_right, "{} has {found:?} instead of {wanted:?}\n{}", node.name, self.logs())
            });
        }
    }

    fn assert_healthy(&mut self) {
        self.assert_rows(&[0, 1, 2]);
        wait_until(WAIT_TIMEOUT, || {
            let status = status(&self.nodes[self.active()]);
            require!(is_healthy_cluster(&status), "{status}")
        });
    }
}

#[test]
fn every_node_goes_back_and_keeps_its_former_database() {
    if let Some(why) = backup_skip_reason() {
        return skip("every_node_goes_back_and_keeps_its_former_database", &why);
    }
    let _place = acquire_test_slot();
    let mut bench = Bench::start(54);
    let moment = bench.moment_between_rows();
    let former = format_rows(&bench.rows);
    bench.nodes[0].json(&["password", "--generate"]);
    bench.nodes[0].json(&["kv", "put", "later", "stays"]);
    bench.nodes[1].hasup(&["restore", "--at", &moment.time, "--in-place"]).assert_fails(3, &["--yes"]);
    bench.restore(1, &moment);
    bench.assert_healthy();

    let [one, _, three] = &bench.nodes;
    assert_eq!(salvaged_rows(three), former);
    assert_eq!(one.hasup(&["kv", "get", "later"]).out.trim(), "stays");
    let login = Command::new("psql").args(["-XAtc", "select user", one.hasup(&["dsn"]).out.trim()]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&login.stdout).trim(), "app", "{login:?}");
    let history = one.hasup(&["history"]).out;
    assert_eq!(history.matches("has switched to the restored database").count(), 3, "{history}");
    assert!(history.contains("the database is restored to"), "{history}");
    let why = one.json(&["why"]);
    assert!(why["cause"].to_string().contains("restored in place to") && why["is_planned"] == false, "{why}");
}

#[test]
#[ignore = "full"]
fn rollback_can_be_undone_and_crosses_failovers() {
    if let Some(why) = backup_skip_reason() {
        return skip("rollback_can_be_undone_and_crosses_failovers", &why);
    }
    let _place = acquire_test_slot();
    let mut bench = Bench::start(57);
    let nowhere = bench.target.path().join("no-server");
    bench.nodes[0].sql(&format!(
        "create subscription feed connection 'host={}' publication p with (connect = false)",
        nowhere.display()
    ));
    bench.nodes[0].sql("alter subscription feed enable");
    let first = bench.moment_between_rows();
    bench.nodes[0].json(&["switchover"]);
    let second = bench.moment_between_rows();
    let refused = restore_on_terminal(&bench.nodes[2], &first, "yes");
    assert!(refused.contains("Keys and mirrored files stay") && refused.contains("Nothing was restored"), "{refused}");
    assert_eq!(status(&bench.nodes[2])["backup"]["in_place_restore"], Value::Null);
    let name = status(&bench.nodes[2])["cluster"]["name"].as_str().unwrap().to_owned();
    let done = restore_on_terminal(&bench.nodes[2], &first, &name);
    assert!(done.contains("The database is restored"), "{done}\n{}", bench.logs());
    bench.rows = first.rows;
    bench.assert_healthy();
    assert_eq!(bench.nodes[bench.active()].sql("select subenabled from pg_subscription"), "f");
    let third = bench.moment_between_rows();
    for moment in [second, third] {
        bench.restore(0, &moment);
        bench.assert_healthy();
    }
    bench.nodes[0].json(&["backup", "now"]);
    assert_eq!(bench.nodes[0].json(&["backup", "status"])["warnings"], serde_json::json!([]));
}

#[test]
#[ignore = "full"]
fn former_data_of_a_node_that_was_down_is_not_chosen_when_the_restored_primary_dies() {
    if let Some(why) = backup_skip_reason() {
        return skip("former_data_of_a_node_that_was_down_is_not_chosen_when_the_restored_primary_dies", &why);
    }
    let _place = acquire_test_slot();
    let mut bench = Bench::start(66);
    let moment = bench.moment_between_rows();
    bench.assert_rows(&[2]);
    let former = format_rows(&bench.rows);
    bench.nodes[2].kill();
    wait_until(WAIT_TIMEOUT, || require!(!is_healthy_cluster(&status(&bench.nodes[0])), "the node is not missed"));
    bench.restore(0, &moment);
    let active = bench.active();
    bench.nodes[active].kill();
    bench.nodes[2].run();
    bench.assert_rows(&[1 - active, 2]);
    assert_eq!(salvaged_rows(&bench.nodes[2]), former);
    bench.nodes[active].run();
    bench.assert_healthy();
}

/// A step of a restore, as the files of one node show it.
#[derive(Debug, Clone, Copy)]
enum RestoreStep {
    Copying,
    Ready,
    /// The former database is being stopped or moved.
    Keeping,
    Installing,
    Switched,
    Promoted,
}

#[test]
#[ignore = "full"]
fn restore_completes_whichever_node_is_killed_at_whichever_step() {
    if let Some(why) = backup_skip_reason() {
        return skip("restore_completes_whichever_node_is_killed_at_whichever_step", &why);
    }
    let _place = acquire_test_slot();
    let mut bench = Bench::start(116);
    // Each case has the step, whose node is killed, and whether that node stays down until the restore is done.
    for (step, victims, stays_down) in [
        (RestoreStep::Copying, &[0][..], false),
        (RestoreStep::Copying, &[1], true),
        (RestoreStep::Ready, &[0], true),
        (RestoreStep::Keeping, &[0], true),
        (RestoreStep::Keeping, &[0, 1, 2], false),
        (RestoreStep::Installing, &[1], false),
        (RestoreStep::Switched, &[0], true),
        (RestoreStep::Promoted, &[0], true),
    ] {
        println!("killing {victims:?}, counted from the active node, at {step:?}");
        let moment = bench.moment_between_rows();
        bench.assert_rows(&[0, 1, 2]);
        let (former, active) = (format_rows(&bench.rows), bench.active());
        let victims: Vec<usize> = victims.iter().map(|offset| (active + offset) % 3).collect();
        let (watched, other) = (&bench.nodes[victims[0]], (active + 2) % 3);
        let before = switch_journal(watched);
        let mut command = spawn_restore(&bench.nodes[other], &moment);
        wait_until_every(Duration::from_millis(1), WAIT_TIMEOUT, || {
            let journal = Some(switch_journal(watched)).filter(|now| *now != before).unwrap_or_default();
            let is_reached = match step {
                RestoreStep::Copying => staging_dir(watched).exists(),
                RestoreStep::Ready => staging_dir(watched).join("ready.json").exists() || !journal.is_empty(),
                RestoreStep::Keeping => !journal.is_empty() && !journal.contains("Stopping"),
                RestoreStep::Installing => journal.contains("Installing") || journal.contains("Done"),
                RestoreStep::Switched => journal.contains("Done"),
                RestoreStep::Promoted => {
                    journal.contains("Done") && try_sql(watched, "select pg_is_in_recovery()").as_deref() == Some("f")
                }
            };
            require!(is_reached, "{step:?} did not come")
        });
        // The restore does not depend on its command.
        command.kill().unwrap();
        command.wait().unwrap();
        victims.iter().for_each(|victim| bench.nodes[*victim].kill());
        victims.iter().filter(|_| !stays_down).for_each(|victim| bench.nodes[*victim].run());
        wait_until(WAIT_TIMEOUT, || require!(switch_journal(&bench.nodes[other]) != before, "{}", bench.logs()));
        bench.wait_for_state(other, "done");
        bench.rows.clone_from(&moment.rows);
        bench.assert_rows(&[other]);
        victims.iter().filter(|_| stays_down).for_each(|victim| bench.nodes[*victim].run());
        bench.assert_healthy();
        assert_eq!(salvaged_rows(&bench.nodes[victims[0]]), former);
    }
}

#[test]
#[ignore = "full"]
fn refused_cancelled_or_failed_restore_changes_nothing() {
    if let Some(why) = backup_skip_reason() {
        return skip("refused_cancelled_or_failed_restore_changes_nothing", &why);
    }
    let _place = acquire_test_slot();
    let mut bench = Bench::start(137);
    let (moment, later) = (bench.moment_between_rows(), bench.moment_between_rows());
    let restore = |node: &TestNode, time: &str| node.hasup(&["restore", "--at", time, "--in-place", "--yes"]);
    restore(&bench.nodes[1], "2 days ago").assert_fails(3, &["Nothing was restored", "before the oldest backup"]);
    bench.nodes[1].hasup(&["restore", "--cancel"]).assert_fails(3, &["No in-place restore is running"]);

    for (words, outcome) in [(&["restore", "--cancel"][..], "cancelled it"), (&["pause"], "was paused")] {
        let command = spawn_restore(&bench.nodes[1], &moment);
        wait_until_every(Duration::from_millis(1), WAIT_TIMEOUT, || {
            require!(staging_dir(&bench.nodes[2]).exists(), "no copy")
        });
        // The restore now waits for this node.
        bench.nodes[2].kill_daemon();
        assert!(bench.nodes[0].hasup(&["status"]).out.contains("the database is being restored in place to"));
        restore(&bench.nodes[0], &later.time).assert_fails(3, &["is being restored to"]);
        bench.nodes[0].json(words);
        let ended = command.wait_with_output().unwrap();
        assert!(!ended.status.success() && String::from_utf8_lossy(&ended.stderr).contains(outcome), "{ended:?}");
        bench.nodes[2].run();
        bench.assert_rows(&[0, 1, 2]);
    }
    restore(&bench.nodes[1], &moment.time).assert_fails(3, &["paused"]);
    bench.nodes[0].json(&["resume"]);
    bench.assert_healthy();

    for (part, error) in [("archive", "is damaged in the target"), ("backup", "restore the backup")] {
        let stored = read_tree(&bench.target.path().join("database").join(part));
        for (path, bytes) in stored.into_iter().filter(|(_, bytes)| bytes.len() > 500) {
            let name = path.file_name().unwrap().to_string_lossy();
            if !name.contains(".info") && !name.contains("manifest") {
                fs::write(&path, &bytes[..bytes.len() / 2]).unwrap();
            }
        }
        restore(&bench.nodes[1], &moment.time).assert_fails(1, &["the database was not changed", error]);
        bench.assert_rows(&[0, 1, 2]);
    }
    assert!(bench.nodes.iter().all(|node| switch_journal(node).is_empty()));
}
