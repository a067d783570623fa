//! Tests that the ports for reads and the role endpoints keep a limit on the lag in time.
//!
//! A writer inserts numbered rows with the time. The rows that a reader lacks then show the true age of its data.

use std::fs::{self, File};
use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use hasup_base::sys::clock::wall_now;
use nix::sys::signal::Signal;
use raft_tests::http::HttpRequest;
use raft_tests::program::{acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip};
use raft_tests::require;
use raft_tests::wait::{wait_for, wait_for_true, wait_until, wait_until_every};
use tempfile::NamedTempFile;

use crate::network::TestNetwork;
use crate::node::{TestNode, find_active, form_cluster, poll_delay, postgres_bin_dir};

const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_LAG_SECONDS: f64 = 3.0;
const LIMITED_REPLICA: &str = "/replica?lag=3s";
const READ: &str = "select host(inet_server_addr()), extract(epoch from now()), coalesce(max(id), 0) from beats";

/// Returns the connection string for `port` at the address of `node`.
fn local_uri(node: &TestNode, port: u16) -> String {
    let uri = node.json(&["dsn", "--local"])["uri"].as_str().unwrap().to_owned();
    let (_, path) = uri.split_once(":6432/").unwrap();
    format!("postgresql://app@{}:{port}/{}", node.host, path.replace("read-write", "any"))
}

/// Returns the least age that data with the rows up to `newest` had at the Unix time `at`, according to `primary`.
fn age_of_data(primary: &TestNode, newest: u64, at: f64) -> f64 {
    // The writer begins a row only after the previous one was acknowledged.
    let second_missing =
        format!("select extract(epoch from at) from beats where id > {newest} order by id offset 1 limit 1");
    let acknowledged_by = wait_until(TIMEOUT, || {
        primary.sql_in("app", &second_missing).parse::<f64>().map_err(|_| "the writer has stopped".to_owned())
    });
    at - acknowledged_by
}

/// Waits until `path` fails on `standby`, which receives no more rows. Asserts that it never succeeds with older data
/// than the limit allows.
#[track_caller]
fn assert_fails_in_time(standby: &TestNode, path: &str, primary: &TestNode) {
    let mut succeeded_at = None;
    wait_until_every(Duration::from_millis(20), TIMEOUT, || {
        let now = wall_now().as_secs_f64();
        let code = probe(standby, path);
        succeeded_at = (code == 200).then_some(now).or(succeeded_at);
        require!(code == 503, "{path} returns {code}")
    });

    let newest = standby.sql_in("app", "select coalesce(max(id), 0) from beats").parse().unwrap();
    let age = succeeded_at.map(|at| age_of_data(primary, newest, at));
    assert!(age.is_none_or(|age| age <= MAX_LAG_SECONDS), "{path} succeeded with data that was {age:?} s old");
}

/// A `psql` that keeps one connection, and exits when that breaks.
struct Session {
    psql: Child,
    output: NamedTempFile,
}

impl Session {
    /// Connects to `port` on `node` as `app`, and runs `script`.
    fn start(node: &TestNode, port: u16, script: &str) -> Self {
        let output = NamedTempFile::new().unwrap();
        let mut psql = Command::new(postgres_bin_dir().join("psql"));
        psql.args(["-XAtqw", "-d", &local_uri(node, port)]);
        psql.env_remove("PGPASSFILE").env_remove("PGPASSWORD").stdin(Stdio::piped());

        let mut psql = psql.stdout(File::create(output.path()).unwrap()).spawn().unwrap();
        writeln!(psql.stdin.as_mut().unwrap(), "{script}").unwrap();
        Self { psql, output }
    }

    /// Starts a reader through `port` on `node` whose first transaction runs on `server`.
    fn read_from(node: &TestNode, port: u16, server: &TestNode) -> Self {
        wait_until(TIMEOUT, || {
            let mut reader = Self::start(node, port, &format!("{READ} \\watch 0.05"));
            wait_for_true("a first row", TIMEOUT, || !reader.reads().is_empty() || reader.has_ended());
            let first = reader.reads().into_iter().next().map(|(host, ..)| host);
            require!(first.as_ref() == Some(&server.host), "the reader reached {first:?}").map(|()| reader)
        })
    }

    fn has_ended(&mut self) -> bool {
        self.psql.try_wait().unwrap().is_some()
    }

    /// Returns the server, the start time and the newest visible row of each transaction of a reader.
    fn reads(&self) -> Vec<(String, f64, u64)> {
        let output = fs::read_to_string(self.output.path()).unwrap();
        let parse = |line: &str| {
            let [host, start, newest] = line.strip_suffix('\n')?.split('|').collect::<Vec<_>>().try_into().ok()?;
            Some((host.to_owned(), start.parse().unwrap(), newest.parse().unwrap()))
        };
        output.split_inclusive('\n').filter_map(parse).collect()
    }

    /// Returns the age of the data in a reader's last transaction, according to the rows on `primary`.
    fn last_age(&self, primary: &TestNode) -> f64 {
        let (_, start, newest) = self.reads().pop().unwrap();
        age_of_data(primary, newest, start)
    }

    /// Waits until a reader is disconnected, and asserts that it never read older data than the limit allows.
    #[track_caller]
    fn assert_is_closed_in_time(mut self, primary: &TestNode) {
        wait_for_true("the end of the connection", TIMEOUT, || self.has_ended());
        let age = self.last_age(primary);
        assert!(age <= MAX_LAG_SECONDS, "a transaction started on data that was {age} s old");
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _has_exited = self.psql.kill();
        let _status = self.psql.wait();
    }
}

fn start_writer(node: &TestNode) -> Session {
    Session::start(node, 6432, "insert into beats default values \\watch 0.05")
}

/// Forms a cluster on `network` that has the table `beats`, and moves this thread to where it reaches every node.
fn start_cluster_on(network: &TestNetwork, options: &str) -> [TestNode; 3] {
    let nodes = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(number);
        network.attach(&mut node, number.into());
        let settings =
            format!("local.listen = [\"127.0.0.1\", \"{0}\"]\nbalancer_listen = [\"{0}:7402\"]\n", node.host);
        fs::write(node.folder.path().join("node.toml"), settings).unwrap();
        node
    });
    let nodes = form_cluster(nodes, &["--options", options]);
    network.enter();
    nodes[0].sql_in("app", "set role app; create table beats (id serial primary key, at timestamptz default now())");
    nodes
}

fn probe(node: &TestNode, path: &str) -> u16 {
    HttpRequest::new(&format!("{}:7402", node.host), &format!("GET {path}")).send().unwrap().status
}

fn wait_for_code(node: &TestNode, path: &str, code: u16) {
    wait_for_true(&format!("{code} for {path}"), TIMEOUT, || probe(node, path) == code);
}

#[test]
#[ignore = "extended"]
fn reads_leave_a_standby_that_lags_or_is_cut_off() {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip("reads_leave_a_standby_that_lags_or_is_cut_off", &why);
    }
    let _slot = acquire_test_slot();
    let network = TestNetwork::new(151);
    let [one, two, three] = start_cluster_on(&network, "check_ttl_multiplier=4");
    two.json(&["nodes", "set", "n2", "zone=rack2"]);
    let _writer = start_writer(&one);

    // Without the option, only the role endpoints know the age.
    wait_for_code(&two, LIMITED_REPLICA, 200);
    let reader = Session::read_from(&two, 6433, &two);
    two.sql("select pg_wal_replay_pause()");
    assert_fails_in_time(&two, LIMITED_REPLICA, &one);
    wait_for_true("a read of old data", TIMEOUT, || reader.last_age(&one) > MAX_LAG_SECONDS);
    wait_for_code(&two, "/replica?lag=16MB", 200);
    drop(reader);
    two.sql("select pg_wal_replay_resume()");
    wait_for_code(&two, LIMITED_REPLICA, 200);

    one.json(&["options", "set", "max_read_lag=3s"]);
    let reader = Session::read_from(&two, 6433, &two);
    two.sql("select pg_wal_replay_pause()");
    reader.assert_is_closed_in_time(&one);
    drop(Session::read_from(&two, 6433, &three));
    two.wait_for_status("the note", |status| status["cluster"]["notes"].to_string().contains("n2 gets no reads"));
    two.sql("select pg_wal_replay_resume()");

    // This standby has replayed all that it knows of, and the daemon beside its relay cannot act.
    let reader = Session::read_from(&two, 6433, &two);
    for other in [1, 3] {
        network.drop_packets(2, "in", Some(other));
    }
    two.signal_daemon(Signal::SIGSTOP);
    reader.assert_is_closed_in_time(&one);
    two.signal_daemon(Signal::SIGCONT);
    two.wait_for_status("the minority", |status| status["state"] == "minority");
    wait_for_code(&two, "/read-only", 200);
    assert_fails_in_time(&two, "/read-only?lag=3s", &one);

    network.pass_packets(2);
    drop(Session::read_from(&two, 6433, &two));
}

#[test]
#[ignore = "full"]
fn pool_for_reads_leaves_a_former_primary_with_minority_writes() {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip("pool_for_reads_leaves_a_former_primary_with_minority_writes", &why);
    }
    let _slot = acquire_test_slot();
    let network = TestNetwork::new(152);
    let [one, two, three] = start_cluster_on(&network, "check_ttl_multiplier=2,minority=active,max_read_lag=3s");
    one.json(&["pool", "enable", "--read-port", "6435", "--network", "--force"]);
    one.json(&["nodes", "set", "n1", "zone=rack1"]);
    one.json(&["nodes", "set", "n2", "zone=rack1"]);
    let writer = start_writer(&one);

    // The pool's connections follow the zone, then the other standby, and at last the active node.
    for (lagging, next) in [(&two, &three), (&three, &one)] {
        let reader = Session::read_from(&one, 6435, lagging);
        lagging.sql("select pg_wal_replay_pause()");
        drop(Session::read_from(&one, 6435, next));
        assert!(reader.last_age(&one) <= MAX_LAG_SECONDS);
    }

    let reader = Session::read_from(&one, 6433, &one);
    for other in [2, 3] {
        network.drop_packets(1, "in", Some(other));
        network.drop_packets(1, "out", Some(other));
    }
    drop(writer);
    for standby in [&two, &three] {
        standby.sql("select pg_wal_replay_resume()");
    }
    let successor = [&two, &three][find_active(&[&two, &three])];
    let _writer = start_writer(successor);
    one.wait_for_status("minority writes", |status| status["state"] == "active_minority");
    reader.assert_is_closed_in_time(successor);
    let limited = "/read-only?minority=active&lag=3s";
    wait_for_code(&one, "/read-only?minority=active", 200);
    wait_for_code(&one, limited, 503);

    // The former primary accepts writes, but no reads with a limit.
    let try_port = |port: u16| {
        let uri = local_uri(&one, port);
        network.run_on_machine(1, &format!("timeout 8 psql -XAtqw -d '{uri}' -c 'select 1' || echo none"))
    };
    wait_for_true("a minority write", TIMEOUT, || try_port(6432) == "1\n");
    assert_eq!([try_port(6433), try_port(6435)], ["none\n"; 2]);
    assert!(one.hasup(&["status"]).out.contains("serve no reads"));
}

/// The WAL writer leaves the last record of a transaction that stays open half flushed, so no standby can replay it.
#[test]
#[ignore = "full"]
fn open_transaction_keeps_standbys_within_two_seconds() {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip("open_transaction_keeps_standbys_within_two_seconds", &why);
    }
    let _slot = acquire_test_slot();
    let network = TestNetwork::new(153);
    let [one, two, _three] = start_cluster_on(&network, "check_ttl_multiplier=2,max_read_lag=2s");
    one.json(&["nodes", "set", "n2", "zone=rack2"]);
    let mut reader = Session::read_from(&two, 6433, &two);

    let rounds = "insert into beats (at) select now() from generate_series(1, 1000); select pg_sleep(4);".repeat(4);
    let _writer = Session::start(&one, 6432, &format!("begin; {rounds}"));
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(16) {
        assert_eq!(probe(&two, "/replica?lag=2s"), 200, "after {:?}", started.elapsed());
        assert!(!reader.has_ended());
        poll_delay();
    }
    assert_eq!(one.sql_in("app", "select last_value from beats_id_seq"), "4000", "the writer has run");
}

#[test]
#[ignore = "full"]
fn readers_return_to_a_standby_after_a_failover_that_outlasts_the_limit() {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip("readers_return_to_a_standby_after_a_failover_that_outlasts_the_limit", &why);
    }
    let _slot = acquire_test_slot();
    let network = TestNetwork::new(154);
    let [mut one, two, three] = start_cluster_on(&network, "check_ttl_multiplier=3,max_read_lag=2s");
    let mut reader = Session::read_from(&two, 6433, &two);

    one.kill();
    wait_for_true("the end of the connection", TIMEOUT, || reader.has_ended());
    two.wait_for_status("the note", |status| status["cluster"]["notes"].to_string().contains("serve no reads"));
    let waiting = Session::start(&two, 6433, &format!("{READ};"));

    let (server, ..) = wait_for("a read", TIMEOUT, || waiting.reads().pop());
    let standby = if two.json(&["status"])["active"] == "n2" { &three } else { &two };
    assert_eq!(server, standby.host);
}
