//! Tests that a command changes nothing if its result already holds, and says so in `changed`.

use std::fs::{self, File};
use std::path::Path;

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip, uses_ipv6};
use serde_json::{Value, json};

use crate::backup::{backup_skip_reason, postgres_dir};
use crate::node::{CommandOutput, TestNode, run_hasup};

const OPTIONS: [&str; 2] = ["--options", "check_ttl_multiplier=4"];
const RULE: &str = "hostssl app app 192.0.2.0/24 scram-sha-256";
/// The number of second runs of which one must leave the observation unchanged. The cluster also writes by itself.
const ATTEMPTS: usize = 10;

/// The evidence for a change, independent of the command's output.
#[derive(Debug, Clone, Copy)]
enum Evidence {
    /// The number of entries in the Raft log.
    RaftLog,
    /// The keys below `app/` with their indexes. Every write of a key appends to the Raft log.
    Keys,
    /// The verifier of the application's password, whose salt is random.
    Verifier,
}

use Evidence::{Keys, RaftLog, Verifier};

/// A command line, the exit code of its second run, and the evidence. If that code is not 0, `--if-needed` gives 0.
type Row<'a> = (&'a str, i32, Evidence);

/// Runs commands on `node`, with a password as their standard input.
struct Operator<'a> {
    node: &'a TestNode,
    /// The number of keys that were written to read the Raft log's index.
    probes: u64,
}

impl Operator<'_> {
    fn run(&self, line: &str) -> CommandOutput {
        let input = self.node.folder.path().join("input");
        fs::write(&input, "example-password\n").unwrap();
        let words = line.split(' ').chain(["--json"]).map(str::to_owned).chain(self.node.location_flags());
        run_hasup(words, File::open(input).unwrap().into())
    }

    fn observe(&mut self, evidence: Evidence) -> Value {
        match evidence {
            RaftLog => {
                self.probes += 1;
                let written = self.node.json(&["kv", "put", "probe", &self.probes.to_string()]);
                json!(written["index"].as_u64().unwrap() - self.probes)
            }
            Keys => self.node.json(&["kv", "list", "app/"])["entries"].take(),
            Verifier => json!(self.node.sql("select rolpassword from pg_authid where rolname = 'app'")),
        }
    }

    /// Runs `line`, and returns the `changed` that it reports and whether the `evidence` has changed.
    fn run_observed(&mut self, line: &str, evidence: Evidence) -> (Value, bool) {
        let before = self.observe(evidence);
        let output = self.run(line);
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        (output.json()["changed"].take(), self.observe(evidence) != before)
    }

    /// Runs each command without a pause after the previous one, and then again.
    fn run_twice(&mut self, rows: &[Row<'_>]) {
        for &(line, code, evidence) in rows {
            let repeatable = if code == 0 { line.to_owned() } else { format!("{line} --if-needed") };
            assert_eq!(self.run_observed(&repeatable, evidence), (json!(true), true), "first {line}");
            if code != 0 {
                assert_eq!(self.run(line).code, Some(code), "second {line}");
            }
            let is_without_effect = (0..ATTEMPTS).any(|_| {
                let (reported, is_observed) = self.run_observed(&repeatable, evidence);
                assert_eq!(reported, false, "second {line}");
                !is_observed
            });
            assert!(is_without_effect, "second {line} changes {evidence:?}");
        }
    }
}

/// Starts a cluster whose nodes join without any wait in between.
fn start_nodes(number: u8) -> [TestNode; 3] {
    let [mut one, mut two, mut three] = [0, 1, 2].map(|index| TestNode::new(number + index));
    let started = one.start(&[&OPTIONS[..], &["--if-needed"]].concat());
    assert_eq!(started["changed"], true);
    for node in [&mut two, &mut three] {
        assert_eq!(node.join_with(&one, started["join_token"].as_str().unwrap(), &["--if-needed"])["changed"], true);
    }
    [one, two, three]
}

#[test]
#[ignore = "full"]
fn second_run_of_a_command_changes_nothing() {
    if let Some(why) = postgres_skip_reason() {
        return skip("second_run_of_a_command_changes_nothing", &why);
    }
    let _slot = acquire_test_slot();
    let [one, two, three] = start_nodes(61);
    let token = one.json(&["token", "create"]);
    assert_eq!(token["changed"], true);
    let whole_token = token["join_token"].as_str().unwrap();
    // The commands start on a standby, which has to forward them and may lag.
    let mut operator = Operator { node: &two, probes: 0 };
    operator.run_twice(&[
        ("options set durability=best_effort", 0, RaftLog),
        ("nodes set n63 priority=7", 0, RaftLog),
        ("postgres set work_mem=16MB", 0, RaftLog),
        ("postgres unset work_mem", 2, RaftLog),
        (&format!("postgres access add {RULE}"), 2, RaftLog),
        ("postgres access add host app app all reject --at 1", 2, RaftLog),
        ("postgres access remove host app app all reject", 2, RaftLog),
        ("pause", 0, RaftLog),
        ("resume", 0, RaftLog),
        ("switchover n63 --at 00:00", 0, RaftLog),
        ("switchover --cancel", 3, RaftLog),
        ("switchover n62", 0, RaftLog),
        ("password", 0, Verifier),
        ("notify add webhook http://127.0.0.1:9 --no-test", 0, RaftLog),
        ("notify remove webhook", 1, RaftLog),
        ("acl enable", 0, RaftLog),
        ("agents enable", 0, RaftLog),
        ("agents disable", 0, RaftLog),
        ("acl disable", 0, RaftLog),
        ("kv put app/a 1", 0, Keys),
        ("kv put app/b 1", 0, Keys),
        ("kv delete app/a", 0, Keys),
        ("kv delete app/ --recurse", 0, Keys),
        ("ca rotate", 0, RaftLog),
        ("ca rotate --finish", 0, RaftLog),
    ]);
    assert_eq!(Operator { node: &one, probes: 0 }.run("password").json()["changed"], false, "forwarded");
    let bundle = two.folder.path().join("bundle");
    fs::write(&bundle, two.hasup(&["ca", "export"]).out).unwrap();
    for line in [
        &format!("ca import {}", bundle.display()),
        "postgres restart",
        "postgres restart --cancel --if-needed",
        "nodes cancel n63 --if-needed",
        "nodes remove --terminated",
        "recover --acknowledge",
        "rejoin --if-needed",
    ] {
        assert_eq!(operator.run(line).json()["changed"], false, "{line}");
    }

    // `--if-needed` hides no difference.
    operator.run("postgres access add host app app all reject").json();
    operator.run(&format!("postgres access add {RULE} --at 2 --if-needed")).assert_fails(2, &["is rule 1"]);
    operator.run("postgres access remove 1 --if-needed").assert_fails(2, &["the rule's text"]);
    operator.run(&format!("token revoke {whole_token} --if-needed")).assert_fails(1, &["Nothing was revoked"]);
    operator.run("nodes remove n62 --if-needed").assert_fails(3, &["is active"]);
    operator.run_twice(&[(&format!("token revoke {}", token["id"].as_str().unwrap()), 1, RaftLog)]);

    let mut stranger = TestNode::new(64);
    stranger.start(&["--no-postgres", "--user", "postgres"]);
    let (member, other) = (one.peer_address(), stranger.peer_address());
    let again = |node: &TestNode, words: &[&str]| node.try_start(&[words, &["--if-needed", "--json"]].concat());
    for (node, words) in [(&one, &["start", "--options", "check_ttl_multiplier=4.0"][..]), (&three, &["join", &member])]
    {
        node.try_start(words).assert_fails(3, &["already runs here"]);
        assert_eq!(again(node, words).json()["changed"], false, "{words:?}");
    }
    again(&one, &["start", "--options", "check_ttl_multiplier=2"]).assert_fails(3, &["check_ttl_multiplier=4"]);
    again(&one, &["start", "--log-level", "debug"]).assert_fails(3, &["log.level"]);
    again(&three, &["join", &member, "--witness"]).assert_fails(3, &["witness"]);
    again(&three, &["join", &format!("{member},{other}")]).assert_fails(3, &["belongs to another"]);
    stranger.stop();
    again(&three, &["join", &other]).assert_fails(3, &["no member answers"]);
    again(&stranger, &["start"]).assert_fails(3, &["already holds a node"]);

    // `destroy` deletes the saved flags, and this machine may have no address to default to.
    fs::write(three.folder.path().join("node.toml"), format!("host_ip = \"{}\"\n", three.host)).unwrap();
    for words in [&["leave", "--yes"], &["destroy", "--yes"]] {
        assert_eq!(three.json(&[&words[..], &["--if-needed"]].concat())["changed"], true, "{words:?}");
        assert_eq!(three.hasup(words).code, Some(3), "{words:?}");
        assert_eq!(three.json(&[&words[..], &["--if-needed"]].concat())["changed"], false, "{words:?}");
    }
    assert!(!three.data_dir().exists());
    operator.run_twice(&[("nodes remove n61", 1, RaftLog)]);
}

#[test]
#[ignore = "full"]
fn second_run_of_a_command_for_backups_the_pool_or_a_restart_changes_nothing() {
    let lacks_pool = uses_ipv6() || !Path::new("/usr/sbin/pgbouncer").exists();
    if let Some(why) = backup_skip_reason().or_else(|| lacks_pool.then(|| "needs PgBouncer and IPv4".to_owned())) {
        return skip("second_run_of_a_command_for_backups_the_pool_or_a_restart_changes_nothing", &why);
    }
    let _slot = acquire_test_slot();
    let (nodes, target) = (start_nodes(65), postgres_dir());
    let mut operator = Operator { node: &nodes[2], probes: 0 };
    operator.run_twice(&[
        ("postgres set max_connections=120", 0, RaftLog),
        ("postgres restart", 0, RaftLog),
        (&format!("backup enable {}", target.path().display()), 0, RaftLog),
        ("backup enable --keep 30d", 0, RaftLog),
        ("backup disable", 0, RaftLog),
    ]);
    assert_eq!(operator.run("restore --cancel --if-needed").json()["changed"], false);
    drop(nodes);

    // The pools of several nodes would need the same port on this machine.
    let mut node = TestNode::new(68);
    node.start(&OPTIONS);
    Operator { node: &node, probes: 0 }.run_twice(&[
        ("pool enable", 0, RaftLog),
        ("pool enable --size 3", 0, RaftLog),
        ("pool disable", 0, RaftLog),
    ]);
}
