//! Tests that every node has the cluster's PostgreSQL settings, and that hasup's replication limits bind no user.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use raft_tests::wait::wait_for_true;

use crate::backup::backup_skip_reason;
use crate::node::{TOLERANT_LEASE, TestNode, find_active, postgres_bin_dir, problem_with_code, wait_for_check};
use crate::restore_cluster::{TestTarget, skip_reason, succeed};

const TIMEOUT: Duration = Duration::from_secs(60);
const PRELOAD: &str = "shared_preload_libraries";

/// The library directory of one node's own PostgreSQL installation.
pub(crate) struct Libraries(PathBuf);

impl Libraries {
    /// Gives `node` a copy of PostgreSQL's programs. They find their libraries relative to their own path.
    pub(crate) fn install_for(node: &TestNode) -> Self {
        let system = postgres_bin_dir().parent().unwrap().to_owned();
        let own = node.folder.path().join(system.strip_prefix("/").unwrap());
        fs::create_dir_all(&own).unwrap();
        for (flags, directory) in [("-rL", "bin"), ("-rs", "lib")] {
            assert!(Command::new("cp").arg(flags).arg(system.join(directory)).arg(&own).status().unwrap().success());
        }
        symlink("/usr/share", node.folder.path().join("usr/share")).unwrap();
        let node_file = format!("postgres.bin_dir = \"{}\"\n", own.join("bin").display());
        fs::write(node.folder.path().join("node.toml"), node_file).unwrap();
        Self(own.join("lib"))
    }

    pub(crate) fn remove(&self, name: &str) {
        fs::rename(self.0.join(format!("{name}.so")), self.0.join(format!("{name}.removed"))).unwrap();
    }

    /// Replaces the library `name` with its first half, until [`Self::restore`].
    pub(crate) fn truncate(&self, name: &str) {
        let path = self.0.join(format!("{name}.so"));
        let content = fs::read(&path).unwrap();

        // The path is a link to the system's file, which must not change.
        self.remove(name);
        fs::write(path, &content[..content.len() / 2]).unwrap();
    }

    pub(crate) fn restore(&self, name: &str) {
        fs::rename(self.0.join(format!("{name}.removed")), self.0.join(format!("{name}.so"))).unwrap();
    }
}

fn show(node: &TestNode, name: &str) -> String {
    node.sql(&format!("show {name}"))
}

fn stop_and_start(node: &mut TestNode) {
    node.stop();
    node.run();
    node.wait_for_status("a running database", |status| {
        status["me"] == node.name.as_str() && status["postgres"]["is_accepting"] == true
    });
}

#[test]
fn new_node_waits_for_a_setting_and_an_existing_one_keeps_its_last_working_value() {
    if let Some(why) = postgres_skip_reason() {
        return skip("new_node_waits_for_a_setting_and_an_existing_one_keeps_its_last_working_value", &why);
    }
    let _slot = acquire_test_slot();
    let [mut one, mut two] = [174, 175].map(TestNode::new);
    let libraries = Libraries::install_for(&two);
    let started = one.start(&TOLERANT_LEASE);
    one.json(&["postgres", "set", "shared_preload_libraries=pg_stat_statements", "wal_level=logical"]);

    libraries.remove("pg_stat_statements");
    let log = two.folder.path().join("log");
    let database = two.data_dir().join("pgdata/PG_VERSION");
    std::thread::scope(|scope| {
        scope.spawn(|| two.join(&one, started["join_token"].as_str().unwrap()));
        wait_for_true("`join` names the library that it waits for", TIMEOUT, || {
            let output = fs::read_to_string(&log).unwrap_or_default();
            output.lines().any(|line| line.starts_with("joining, waiting for") && line.contains("pg_stat_statements"))
        });
        assert!(!database.exists());
        libraries.restore("pg_stat_statements");
    });
    assert_eq!([show(&two, PRELOAD), show(&two, "wal_level")], ["pg_stat_statements", "logical"]);

    libraries.remove("auto_explain");
    let both = "pg_stat_statements,auto_explain";
    let set = one.hasup(&["postgres", "set", &format!("{PRELOAD}={both}"), "session_preload_libraries=auto_explain"]);
    stop_and_start(&mut two);
    assert_eq!([show(&two, PRELOAD), show(&two, "session_preload_libraries")], ["pg_stat_statements", ""]);
    assert_eq!(set.out.matches("refused by PostgreSQL on n175").count(), 2, "{set:?}");
    one.wait_for_status("the problem", |status| problem_with_code(status, "settings_rejected").is_some());

    libraries.restore("auto_explain");
    wait_for_true("the node tries again", TIMEOUT, || show(&two, "session_preload_libraries") == "auto_explain");
    stop_and_start(&mut two);
    assert_eq!(show(&two, PRELOAD), both);

    // The last working value itself stops working.
    libraries.remove("pg_stat_statements");
    stop_and_start(&mut two);
    assert_eq!(show(&two, PRELOAD), "auto_explain");
}

/// Keeps `count` consumers connected to WAL senders at `dsn`, and reconnects each at once, until `stop` is closed.
fn occupy_wal_senders(dsn: &str, count: usize, stop: &Receiver<()>) {
    let connect = || {
        let mut psql = Command::new(postgres_bin_dir().join("psql"));
        psql.args(["-Xwc", "select pg_sleep(600)", "-d", dsn]).stderr(Stdio::null()).spawn().unwrap()
    };
    let mut consumers: Vec<Child> = (0..count).map(|_| connect()).collect();
    while stop.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout) {
        for consumer in &mut consumers {
            if consumer.try_wait().unwrap().is_some() {
                *consumer = connect();
            }
        }
    }
    for mut consumer in consumers {
        consumer.kill().unwrap();
        consumer.wait().unwrap();
    }
}

/// Creates slots until `node` has no free one.
fn occupy_slots(node: &TestNode, prefix: &str) {
    // hasup may create a slot of its own meanwhile, so the free ones cannot be counted beforehand.
    node.sql(&format!(
        "do $$ begin for number in 1..current_setting('max_replication_slots')::int loop \
         perform pg_create_physical_replication_slot('{prefix}' || number); end loop; \
         exception when configuration_limit_exceeded then null; end $$"
    ));
}

#[test]
#[ignore = "full"]
fn node_joins_although_consumers_take_all_senders_and_slots_and_the_limits_can_be_raised() {
    if let Some(why) = postgres_skip_reason() {
        return skip("node_joins_although_consumers_take_all_senders_and_slots_and_the_limits_can_be_raised", &why);
    }
    let _slot = acquire_test_slot();
    let [mut one, mut two] = [176, 177].map(TestNode::new);
    let started = one.start(&TOLERANT_LEASE);
    one.sql("create role cdc login replication password 'secret'");
    occupy_slots(&one, "early");

    let dsn =
        format!("host={} port={} user=cdc password=secret dbname=app replication=database", one.host, one.ports[2]);
    std::thread::scope(|scope| {
        let (_running, stop) = mpsc::channel();
        scope.spawn(move || occupy_wal_senders(&dsn, 16, &stop));
        wait_for_true("all WAL senders are taken", TIMEOUT, || {
            one.sql("select count(*) from pg_stat_replication") == "16"
        });
        two.join(&one, started["join_token"].as_str().unwrap());
        wait_for_check(&one, "both limits are named", |check| {
            check.out.contains("max_wal_senders=32") && check.out.contains("max_replication_slots=64")
        });
    });

    one.hasup(&["postgres", "set", "max_wal_senders=15"]).assert_fails(2, &["at least 16", "Nothing was changed"]);
    let limits = ["max_wal_senders=20", "max_replication_slots=60", "wal_keep_size=2GB"];
    one.json(&[&["postgres", "set"][..], &limits].concat());
    one.json(&["postgres", "restart"]);
    for node in [&one, &two] {
        for (name, value) in limits.map(|limit| limit.split_once('=').unwrap()) {
            assert_eq!(show(node, name), value, "{name} on {}", node.name);
        }
    }

    // PostgreSQL does not start with more slots than its limit.
    occupy_slots(&one, "late");
    one.json(&["postgres", "unset", "max_replication_slots"]);
    stop_and_start(&mut one);
    assert_ne!(show(&one, "max_replication_slots"), "32");

    // Nor does the single-user server that records a lower limit.
    wait_for_true("the node with the slots is active", TIMEOUT, || {
        one.hasup(&["switchover", "--to", &one.name]);
        find_active(&[&one, &two]) == 0
    });
    two.wait_for_status("a standby", |status| status["postgres"]["is_streaming"] == true);
    one.json(&["postgres", "unset", "max_wal_senders"]);
    one.json(&["postgres", "restart"]);
    for node in [&one, &two] {
        assert_eq!(show(node, "max_wal_senders"), "16", "on {}", node.name);
    }
}

#[test]
#[ignore = "full"]
fn restored_cluster_loads_the_libraries_that_it_has_and_names_the_missing_one() {
    if let Some(why) = skip_reason().or_else(backup_skip_reason) {
        return skip("restored_cluster_loads_the_libraries_that_it_has_and_names_the_missing_one", &why);
    }
    let _slot = acquire_test_slot();
    let [mut original, mut restored] = [178, 179].map(TestNode::new);
    original.start(&TOLERANT_LEASE);
    original.json(&["postgres", "set", &format!("{PRELOAD}=auto_explain,pg_stat_statements")]);
    let target = TestTarget::owned_by("postgres");
    succeed(&original, &["backup", "enable", &target.path]);
    succeed(&original, &["backup", "now"]);
    original.stop();

    Libraries::install_for(&restored).remove("auto_explain");
    restored.start(&["--from", &target.path]);
    assert_eq!(show(&restored, PRELOAD), "pg_stat_statements");
    restored.wait_for_status("the missing library is named", |status| {
        status["problems"].to_string().contains("auto_explain")
    });
}
