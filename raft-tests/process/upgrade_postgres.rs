//! Tests `hasup start --adopt --from` with a database that was converted by hand, with the commands in
//! `upgrade_postgres.md`. The tests of `hasup postgres upgrade` are in `major_upgrade.rs`.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use raft_tests::program::{acquire_test_slot, newest_postgres_bin_dir, skip, tool_bin_dir};
use raft_tests::require;
use raft_tests::wait::wait_until;

use crate::consul::{get, put};
use crate::files::{declare_uploads, write_upload};
use crate::node::{TestNode, find_active, form_cluster, is_healthy_cluster};
use crate::restore_cluster::{ACCESS_RULE, LONG_LEASE, TestTarget, skip_reason, succeed};
use crate::services::RootProcess;

const PAGE: &str = include_str!("upgrade_postgres.md");
const TIMEOUT: Duration = Duration::from_secs(120);

/// An operator who types the page's commands. The test's nodes stand in for systemd.
struct Operator {
    /// The page's variables that are the same on all nodes.
    variables: String,
    /// The peer address and the join token that `hasup start` has printed.
    joining: Option<(String, String)>,
}

impl Operator {
    /// Types `script` into an interactive shell, which continues after an error. Returns whether its last command
    /// has succeeded, and the output.
    fn type_in(&self, node: &TestNode, script: &str) -> (bool, Output) {
        let (folder, port) = (node.folder.path().display(), node.ports[2]);
        let script = format!(
            "{} DATA={folder}/d NODE_FILE={folder}/node.toml\nexport PGPORT={port}\nhasup() {{ {} \"$@\"; }}\n\
             {script}\necho \"status $?\" >&2\n",
            self.variables,
            node.command_prefix()
        );
        // In a session of its own, the shell cannot take the terminal of whoever runs the tests.
        let mut shell = Command::new("setsid");
        shell.args(["-w", "bash", "--norc", "--noediting", "-i"]).env("HISTFILE", "/dev/null").current_dir("/");
        let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        shell.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
        let ended = shell.wait_with_output().unwrap();
        let messages = String::from_utf8_lossy(&ended.stderr);
        let (_, status) = messages.rsplit_once("status ").unwrap_or_else(|| panic!("the shell was closed: {ended:?}"));
        (status.starts_with("0\n"), ended)
    }

    fn shell(&self, node: &TestNode, script: &str) -> String {
        let (has_succeeded, ended) = self.type_in(node, script);
        assert!(has_succeeded, "{script}\n{ended:?}");
        String::from_utf8(ended.stdout).unwrap()
    }

    /// Runs a block of the page. Commands that start or stop the node only occur in a block's first line.
    fn run(&mut self, node: &mut TestNode, block: &str) {
        let (first, mut rest) = block.split_once('\n').unwrap();
        let first = first.trim_end_matches(" &&");
        if first == "systemctl stop hasup" {
            node.stop();
        } else if first == "systemctl start hasup" {
            node.run();
        } else if let Some(flags) = first.strip_prefix("hasup start ") {
            let flags = self.shell(node, &format!("printf '%s\\n' {flags}"));
            let started = node.start(&flags.lines().collect::<Vec<_>>());
            self.joining = Some((node.peer_address(), started["join_token"].as_str().unwrap().to_owned()));
        } else if first.starts_with("hasup join ") {
            let (peer, token) = self.joining.as_ref().unwrap();
            node.join_at(peer, token, &[]);
        } else {
            rest = block;
        }
        self.shell(node, rest);
    }
}

/// Replaces the node file with one that names PostgreSQL's programs. Debian's own would be found without it.
fn set_bin_dir(node: &TestNode, bin_dir: &Path) {
    fs::write(node.folder.path().join("node.toml"), format!("postgres.bin_dir = {bin_dir:?}\n")).unwrap();
}

fn assert_cluster_is_complete(nodes: &[TestNode; 3], is_upgraded: bool) {
    let active = &nodes[find_active(nodes)];
    active.wait_for_status("a whole cluster", is_healthy_cluster);
    for node in nodes {
        let found =
            node.sql_in("app", "select count(*), current_setting('server_version_num')::int >= 170000 from orders");
        assert_eq!(found, format!("1000|{}", if is_upgraded { "t" } else { "f" }));
        assert_eq!(get(node, "kv/color?raw").text(), "green");
        wait_until(TIMEOUT, || {
            let found = node
                .sql("select current_setting('work_mem'), count(*) from pg_hba_file_rules where address = '192.0.2.0'");
            require!(found == "9MB|1", "{}: {found}", node.name)
        });
    }
    let name = format!("written-{is_upgraded}");
    wait_until(TIMEOUT, || {
        let status = active.json(&["status"]);
        require!(status["services"][0]["state"] == "running", "{status}")
    });
    write_upload(active, &name);
    for path in nodes.iter().flat_map(|node| ["before", &name].map(|it| node.folder.path().join("uploads").join(it))) {
        wait_until(TIMEOUT, || require!(path.exists(), "{} is missing", path.display()));
    }
}

#[test]
#[ignore = "full"]
fn manual_upgrades_to_a_new_major_version_and_back() {
    // The oldest and the newest version differ most. For example, only 14 has the function `pg_start_backup`.
    let versions = || -> Result<_, String> { Ok((tool_bin_dir("postgresql-14")?, newest_postgres_bin_dir()?)) };
    let (old, new) = match skip_reason().map_or_else(versions, Err) {
        Ok(versions) => versions,
        Err(why) => return skip("manual_upgrades_to_a_new_major_version_and_back", &why),
    };
    let _slot = acquire_test_slot();
    let blocks: Vec<&str> = PAGE.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    let [_variables, back_up, stop, convert, start, join, go_live, swap_back, start_old] = blocks[..] else {
        panic!("the page has other blocks: {blocks:?}");
    };
    for block in &blocks[1..] {
        let mut lines = block.lines().rev().skip(1);
        assert!(lines.all(|line| line.ends_with(" &&") || line.ends_with(" |")), "an error does not stop:\n{block}");
    }
    let (target, work) = (TestTarget::owned_by("postgres"), TestTarget::owned_by("postgres"));
    let nodes = [217, 218, 219].map(TestNode::new);
    nodes.iter().for_each(|node| set_bin_dir(node, &old));
    let mut nodes = form_cluster(nodes, &LONG_LEASE);
    nodes.iter().for_each(declare_uploads);
    write_upload(&nodes[0], "before");
    let _roots = nodes.each_ref().map(RootProcess::start);
    succeed(&nodes[0], &["backup", "enable", &target.path]);
    succeed(&nodes[0], &["postgres", "set", "work_mem=9MB"]);
    succeed(&nodes[0], &["postgres", "access", "add", ACCESS_RULE]);
    nodes[0].sql_in("app", "create table orders as select generate_series(1, 1000) as id");
    put(&nodes[0], "kv/color", "green");
    let password = |node: &TestNode| fs::read_to_string(node.data_dir().join("postgres/app.password")).unwrap();
    let (old_password, options) = (password(&nodes[0]), nodes[0].json(&["options"]));

    let variables =
        format!("OLD={} NEW={} WORK={}/work TARGET={}", old.display(), new.display(), work.path, target.path);
    let mut operator = Operator { variables, joining: None };
    operator.run(&mut nodes[0], back_up);
    for node in nodes.iter_mut().rev() {
        operator.run(node, stop);
        set_bin_dir(node, &new);
    }
    // `pg_upgrade` refuses a new cluster with another segment size.
    let (has_succeeded, ended) = operator.type_in(&nodes[0], &convert.replace("--wal-segsize=4", "--wal-segsize=8"));
    assert!(!has_succeeded && String::from_utf8_lossy(&ended.stdout).contains("WAL segment sizes"), "{ended:?}");
    let converted = Path::new(&work.path).join("work");
    assert!(converted.join("old/PG_VERSION").exists(), "the commands after pg_upgrade have run");
    assert!(!converted.join("data").exists(), "the new cluster could adopt an empty database");
    fs::remove_dir_all(converted).unwrap();
    operator.run(&mut nodes[0], convert);
    operator.run(&mut nodes[0], start);
    nodes[1..].iter_mut().for_each(|node| operator.run(node, join));
    operator.run(&mut nodes[1], go_live);
    assert_cluster_is_complete(&nodes, true);
    assert_eq!(nodes[2].json(&["options"]), options);
    let may_rewind = "select has_function_privilege('hasup_rewind', 'pg_read_binary_file(text)', 'execute')";
    assert_eq!(nodes[0].sql(may_rewind), "t");
    wait_until(TIMEOUT, || require!(password(&nodes[2]) == old_password, "the password has not arrived"));

    nodes.iter_mut().rev().for_each(|node| operator.run(node, swap_back));
    nodes.iter_mut().for_each(|node| operator.run(node, start_old));
    assert_cluster_is_complete(&nodes, false);
    succeed(&nodes[0], &["backup", "now"]);
}
