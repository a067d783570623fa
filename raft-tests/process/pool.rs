//! Tests of the connection pool. `raft-tests/systemd/test_pool.py` has the others.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use hasup_chaos::process::send_signal;
use nix::sys::signal::Signal;
use raft_tests::program::{NEEDS_IPV4, acquire_test_slot, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::require;
use raft_tests::wait::{wait_until, wait_until_every};
use tokio::net::{TcpListener, TcpSocket};

use crate::node::{
    TestNode, assert_reported_across_restart, find_active, form_cluster, start_cluster, wait_for_check,
    wait_until_all_are_healthy,
};
use crate::versions::use_newest_pgbouncer;

/// The addresses of two application servers. The pool treats only 127.0.0.1 as its own machine.
const OFFICE: &str = "127.1.1.5";
const LAB: &str = "127.1.2.5";
const POOL_PORT: u16 = 6434;

fn is_pgbouncer(pid: i32) -> bool {
    std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"pgbouncer\n")
}

fn is_listening(node: &TestNode) -> bool {
    std::net::TcpStream::connect((node.host.as_str(), POOL_PORT)).is_ok()
}

/// Returns whether the PgBouncer of `node` keeps `default_transaction_read_only` for each client.
fn tracks_read_only(node: &TestNode) -> bool {
    let status = node.json(&["pool", "status"]);
    let version = status["nodes"][0]["version"].as_str().unwrap();
    version.split('.').map(|part| part.parse().unwrap()).collect::<Vec<u32>>() >= vec![1, 26]
}

/// A client that stays connected to a pool.
struct PoolClient(Child);

impl PoolClient {
    /// Starts a client of the connection string `uri`. Its first query waits for the login.
    fn new(uri: &str) -> Self {
        let mut psql = Command::new("psql");
        psql.args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-d", uri]).env_remove("PGPASSFILE").env_remove("PGPASSWORD");
        Self(psql.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap())
    }

    /// Returns whether the client's next transaction is read-only, or `None` if the client has failed.
    fn is_read_only(&mut self) -> Option<bool> {
        writeln!(self.0.stdin.as_mut().unwrap(), "show transaction_read_only;").ok()?;
        Some(BufReader::new(self.0.stdout.as_mut().unwrap()).lines().next()?.unwrap() == "on")
    }
}

impl Drop for PoolClient {
    fn drop(&mut self) {
        let _has_exited = self.0.kill();
        let _status = self.0.wait();
    }
}

/// Logs in to a port of `node` from the address `source`, and runs a query. `options` override the defaults of the login.
fn log_in(source: &str, node: &TestNode, port: u16, options: &str) -> Result<(), String> {
    let password = std::fs::read_to_string(node.data_dir().join("postgres/app.password")).unwrap();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        // psql cannot choose its source address, so its connection is forwarded.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let entry = listener.local_addr().unwrap().port();
        let forward = async {
            let (mut client, _) = listener.accept().await.unwrap();
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(format!("{source}:0").parse().unwrap()).unwrap();
            if let Ok(mut server) = socket.connect(format!("{}:{port}", node.host).parse().unwrap()).await {
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            }
        };
        let login =
            format!("host=127.0.0.1 port={entry} user=app dbname=app sslmode=require gssencmode=disable {options}");
        let mut psql = tokio::process::Command::new("psql");
        psql.args(["-XAtwc", "select 1", "-d", &login]).env("PGPASSWORD", password.trim());
        let output = tokio::join!(psql.output(), forward).0.unwrap();
        require!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr))
    })
}

#[test]
fn pooled_session_survives_a_switchover() {
    let name = "pooled_session_survives_a_switchover";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    if !Path::new("/usr/sbin/pgbouncer").exists() && Command::new("pgbouncer").arg("--version").output().is_err() {
        return skip(name, "pgbouncer is not installed");
    }
    let _place = acquire_test_slot();
    let [mut one, mut two] = [246, 247].map(TestNode::new);
    let started = one.start(&["--options", "check_ttl_multiplier=3"]);
    two.join(&one, started["join_token"].as_str().unwrap());
    assert!(!two.hasup(&["dsn", "--pool"]).out.contains("postgresql:"), "there is no pool yet");
    two.json(&["pool", "enable", "--network", "--force"]);
    assert_eq!(one.json(&["pool", "enable", "--network", "--force"])["changed"], false);
    one.json(&["postgres", "access", "add", &format!("host all app {LAB}/24 reject")]);
    log_in(OFFICE, &two, POOL_PORT, "").unwrap();
    assert!(log_in(LAB, &two, POOL_PORT, "").unwrap_err().contains("login rejected"));

    let dsn = two.json(&["dsn", "--pool"]);
    let mut psql = Command::new("psql");
    psql.args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-d", dsn["uri"].as_str().unwrap()]);
    psql.env_remove("PGPASSFILE").env_remove("PGPASSWORD");
    let mut psql = psql.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut input, mut output) = (psql.stdin.take().unwrap(), BufReader::new(psql.stdout.take().unwrap()).lines());
    let mut server = || {
        writeln!(input, "select host(inet_server_addr()), pg_is_in_recovery();").unwrap();
        output.next().expect("psql has exited after an error").unwrap()
    };
    assert_eq!(server(), format!("{}|f", one.host));
    one.json(&["switchover"]);
    assert_eq!(server(), format!("{}|f", two.host));

    // The pool has an idle server connection that PostgreSQL admitted before the rule.
    one.json(&["postgres", "access", "add", "host app all all reject"]);
    let mut late = Command::new("timeout");
    late.args(["2", "psql", "-XAtwc", "select 1", "-d", dsn["uri"].as_str().unwrap()]);
    assert!(!late.env_remove("PGPASSFILE").env_remove("PGPASSWORD").output().unwrap().status.success());

    // A frozen PgBouncer cannot reload, although its last status says that it runs.
    let pool = one.processes().into_iter().find(|pid| is_pgbouncer(*pid)).unwrap();
    send_signal([pool], Signal::SIGSTOP);
    let changed = one.hasup(&["postgres", "access", "add", "host postgres nobody all reject"]);
    send_signal([pool], Signal::SIGCONT);
    assert!(changed.out.contains("The pool on n246"), "{changed:?}");

    assert_eq!([&one, &two].map(|node| node.json(&["pool", "disable"])["changed"].clone()), [true, false]);
    assert!(!is_listening(&two));
    drop(input);
    psql.wait().unwrap();
}

#[test]
#[ignore = "full"]
fn pool_on_the_network_admits_the_same_clients_as_postgres() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("pool_on_the_network_admits_the_same_clients_as_postgres", &why);
    }
    let _slot = acquire_test_slot();
    let [one, mut two, _three] = form_cluster(TestNode::three_in_subnet(151), &["--options", "check_ttl_multiplier=4"]);
    let access = |action: &str, rule: &str| one.hasup(&["postgres", "access", action, rule]);
    let enable = ["pool", "enable", "--network", "--force"];
    assert_eq!(access("add", "hostssl all all 10.0.0.0/8 cert").code, Some(0));
    one.hasup(&enable).assert_fails(3, &["cannot enforce", "10.0.0.0/8 cert"]);
    assert_eq!(access("remove", "1").code, Some(0));
    one.json(&enable);
    for rule in
        ["host all +app all reject", "host all all localhost reject", "hostssl all all all md5 clientcert=verify-ca"]
    {
        access("add", rule).assert_fails(3, &["cannot enforce"]);
    }

    one.sql("create role guest login password 'guest'");
    let logins = [(OFFICE, ""), (LAB, ""), (LAB, "dbname=postgres"), (LAB, "user=guest password=guest")];
    let cases: [(&[&str], _); 7] = [
        (&[], [true, true, true, true]),
        (&["hostssl all guest all cert"], [true, true, true, false]),
        (&["host all all 127.1.2.9/24 reject"], [true, false, false, false]),
        (&["host sameuser all 127.1.2.0 255.255.255.0 reject"], [true, false, true, true]),
        (
            &["hostssl app guest 127.1.0.0/16 scram-sha-256", "host app all 127.1.0.0/16 reject"],
            [false, false, true, true],
        ),
        (
            &["hostnossl all all all reject", "host all a,b,c,d,e,f,g,h,i,j,k, \"guest\" 127.1.2.5/32 reject"],
            [true, true, true, false],
        ),
        (
            &["host all all 127.0.0.0/16 md5", "host all app 127.1.1.0/24 md5", "host all all all reject"],
            [true, false, false, false],
        ),
    ];
    for (rules, expected) in cases {
        assert!(rules.iter().all(|rule| access("add", rule).code == Some(0)), "{rules:?}");
        for (node, port) in [(&one, one.ports[2]), (&one, POOL_PORT), (&two, POOL_PORT)] {
            let results = logins.map(|(source, options)| log_in(source, node, port, options));
            assert_eq!(results.each_ref().map(Result::is_ok), expected, "{rules:?} at port {port}: {results:?}");
        }
        assert!(rules.iter().all(|rule| access("remove", rule).code == Some(0)), "{rules:?}");
    }
    // The pool has an idle server connection of the former role with this name.
    let as_guest = || log_in(OFFICE, &two, POOL_PORT, "user=guest password=guest");
    as_guest().unwrap();
    one.sql("alter role guest rename to former; create role guest login password 'guest'");
    wait_until(Duration::from_secs(20), || {
        as_guest()?;
        let sessions = one.sql("select count(*) from pg_stat_activity where usename = 'former'");
        require!(sessions == "0", "{sessions} sessions of the former role")
    });
    let users = std::fs::read_to_string(two.data_dir().join("pool/users.txt")).unwrap();
    let lookup = format!("user=hasup_pool password={}", users.split('"').nth(3).unwrap());
    for options in ["sslmode=disable", "password=wrong", "user=postgres", "user=pgbouncer dbname=pgbouncer", &lookup] {
        assert!(log_in(OFFICE, &two, POOL_PORT, options).is_err(), "{options}");
    }

    // A daemon that returns in time keeps its PgBouncer.
    let pools = |node: &TestNode| node.processes().into_iter().filter(|pid| is_pgbouncer(*pid)).collect::<Vec<_>>();
    let before = pools(&two);
    two.kill_daemon();
    two.run();
    wait_until(Duration::from_secs(40), || {
        let is_watchdog = |pid: &&i32| {
            std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains("pool-watchdog"))
        };
        let (watchdogs, status) = (two.processes().iter().filter(is_watchdog).count(), two.json(&["pool", "status"]));
        let are_running = status["nodes"].as_array().unwrap().iter().all(|node| node["state"] == "running");
        require!(watchdogs == 1 && are_running, "{watchdogs} watchdogs: {status}")
    });
    assert_eq!(pools(&two), before);

    // PgBouncer outlives its daemon, and must not keep admitting clients by outdated rules.
    two.kill_daemon();
    log_in(LAB, &two, POOL_PORT, "").unwrap();
    assert!(access("add", "host all all 127.1.2.0/24 reject").out.contains("may still use the former rules"));
    let is_refused = |source| require!(log_in(source, &two, POOL_PORT, "").is_err(), "{source} is admitted");
    wait_until(Duration::from_secs(15), || is_refused(LAB));
    // Then it stops, as libpq would try no other pool after such a refusal.
    wait_until(Duration::from_secs(40), || require!(!is_listening(&two), "the pool listens"));
    two.run();
    wait_until(Duration::from_secs(30), || log_in(OFFICE, &two, POOL_PORT, ""));
    assert!(log_in(LAB, &two, POOL_PORT, "").is_err());
}

#[test]
#[ignore = "full"]
fn read_only_leak_is_reported_or_prevented() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("read_only_leak_is_reported_or_prevented", &why);
    }
    let _slot = acquire_test_slot();
    let [mut node, ..] = TestNode::three_in_subnet(152);
    node.start(&["--options", "check_ttl_multiplier=4"]);
    node.wait_for_status("the pool", |_| node.hasup(&["pool", "enable"]).code == Some(0));
    let dsn = node.json(&["dsn", "--pool"]);
    let run = |statement: &str, options: &str| {
        let mut psql = Command::new("psql");
        psql.args(["-XAtwc", statement, "-d", dsn["uri"].as_str().unwrap()]).env("PGOPTIONS", options);
        psql.env_remove("PGPASSFILE").env_remove("PGPASSWORD").output().unwrap().status.success()
    };
    let leak = "set session characteristics as transaction read only";
    if tracks_read_only(&node) {
        assert!(run(leak, "") && run("create table other ()", ""));
    } else {
        // A reload shortly after the start replaces the server connections, so the leak is repeated.
        let check = wait_for_check(&node, "the leak", |check| check.out.contains("read-only") || !run(leak, ""));
        assert!(!run("create table t ()", ""));
        node.sql(check.out.split('`').find(|part| part.starts_with("select pg_terminate_backend")).unwrap());
    }
    wait_for_check(&node, "no warning", |check| check.code == Some(0));

    node.hasup(&["pool", "enable", "--set", "auth_type=trust"]).assert_fails(2, &["cannot be set"]);
    node.json(&["pool", "enable", "--set", "pool_mode=session", "--set", "ignore_startup_parameters=options"]);
    assert!(run(leak, "") && run("create table t ()", "-c work_mem=8MB"));
    node.json(&["pool", "enable", "--set", "pool_mode=session"]);
    assert!(!run("select 1", "-c work_mem=8MB"), "an omitted setting returns to its default");
}

#[test]
#[ignore = "full"]
fn clients_follow_a_changed_read_only_default_or_are_reported() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("clients_follow_a_changed_read_only_default_or_are_reported", &why);
    }
    change_read_only_default(158);
}

#[test]
#[ignore = "full"]
fn newest_pgbouncer_reports_clients_with_a_former_read_only_default() {
    let obstacle = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned()));
    if let Some(why) = obstacle.or_else(|| use_newest_pgbouncer().err()) {
        return skip("newest_pgbouncer_reports_clients_with_a_former_read_only_default", &why);
    }
    change_read_only_default(159);
}

/// Turns `default_transaction_read_only` on and off under the connected clients of a new node's pool.
fn change_read_only_default(node_number: u8) {
    let _slot = acquire_test_slot();
    let mut node = TestNode::new(node_number);
    node.start(&["--options", "check_ttl_multiplier=4"]);
    node.wait_for_status("the pool", |_| node.hasup(&["pool", "enable"]).code == Some(0));
    let dsn = node.json(&["dsn", "--pool"]);
    let uri = dsn["uri"].as_str().unwrap();
    let warning = "may keep the former value";

    for (change, is_read_only) in
        [(["set", "default_transaction_read_only=on"], true), (["unset", "default_transaction_read_only"], false)]
    {
        // libpq judges these attributes by the values that PgBouncer announces at the login.
        let uri_for = |attributes| format!("{uri}&target_session_attrs={attributes}");
        let mut connected = [(); 3].map(|()| PoolClient::new(&uri_for("any")));
        assert_eq!(connected.each_mut().map(PoolClient::is_read_only), [Some(!is_read_only); 3]);

        let changed = node.hasup(&["postgres", change[0], change[1]]);
        assert_eq!(changed.code, Some(0), "{changed:?}");
        assert_eq!(changed.out.contains("until they reconnect"), tracks_read_only(&node), "{changed:?}");
        wait_until(Duration::from_secs(30), || {
            let found = PoolClient::new(&uri_for(if is_read_only { "read-only" } else { "read-write" })).is_read_only();
            require!(found == Some(is_read_only), "a new client has {found:?} after {change:?}")
        });
        if !tracks_read_only(&node) {
            assert_eq!(connected.each_mut().map(PoolClient::is_read_only), [Some(is_read_only); 3]);
            continue;
        }

        wait_for_check(&node, "the warning", |check| check.out.contains(warning));
        assert_reported_across_restart(std::slice::from_mut(&mut node), 0, warning, Duration::from_secs(25));
        let mut newer = PoolClient::new(&uri_for("any"));
        assert_eq!(newer.is_read_only(), Some(is_read_only));
        drop(connected);
        wait_for_check(&node, "no such warning", |check| !check.out.contains(warning));
    }

    if tracks_read_only(&node) {
        let mut connected = PoolClient::new(uri);
        assert_eq!(connected.is_read_only(), Some(false));
        node.sql("alter database template1 set default_transaction_read_only = on");
        std::thread::sleep(Duration::from_secs(8));
        assert!(!node.hasup(&["check"]).out.contains(warning), "another database has changed");

        node.sql("alter database app set default_transaction_read_only = on");
        wait_for_check(&node, "the warning about one database", |check| check.out.contains(warning));
        assert_eq!([connected.is_read_only(), PoolClient::new(uri).is_read_only()], [Some(false), Some(true)]);
        drop(connected);

        // A new role makes the pool reconnect, after which hasup reads the values again.
        node.sql("revoke select on pg_db_role_setting from public; create role guest login");
        let check = wait_for_check(&node, "the failed check", |check| check.out.contains("cannot be checked"));
        assert!(check.code != Some(0) && check.out.contains("permission denied"), "{check:?}");
        node.sql("grant select on pg_db_role_setting to public");
    }
    wait_for_check(&node, "no warning", |check| check.code == Some(0));
}

/// Up to PostgreSQL 16, both primaries are read-only by default for a moment, which PgBouncer must not remember.
#[test]
#[ignore = "full"]
fn handover_of_a_logical_slot_leaves_no_client_read_only() {
    let obstacle = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned()));
    if let Some(why) = obstacle.or_else(|| use_newest_pgbouncer().err()) {
        return skip("handover_of_a_logical_slot_leaves_no_client_read_only", &why);
    }
    let _slot = acquire_test_slot();
    let mut nodes = start_cluster(216, &["--options", "check_ttl_multiplier=4"]);
    nodes[0].json(&["postgres", "set", "wal_level=logical"]);
    assert_eq!(nodes[0].hasup(&["postgres", "restart"]).code, Some(0));
    wait_until_all_are_healthy(&nodes);
    let active = &nodes[find_active(&nodes)];
    active.sql("create role guest login password 'guest'");
    nodes[0].json(&["pool", "enable"]);
    active.sql_in("app", "select pg_create_logical_replication_slot('changes', 'test_decoding')");

    let uris = nodes.each_ref().map(|node| node.json(&["dsn", "--pool"])["uri"].as_str().unwrap().to_owned());
    let mut connected = uris.each_ref().map(|uri| PoolClient::new(uri));
    let mut assert_all_can_write = || {
        assert_eq!(connected.each_mut().map(PoolClient::is_read_only), [Some(false); 3]);
        assert_eq!(uris.each_ref().map(|uri| PoolClient::new(uri).is_read_only()), [Some(false); 3]);
    };
    assert_all_can_write();
    // From PostgreSQL 17 on, the standbys may never get a copy of a slot without a consumer.
    let mut switchover = active.command(&["switchover", "--force"]).spawn().unwrap();
    while switchover.try_wait().unwrap().is_none() {
        assert_all_can_write();
    }
    assert!(switchover.wait().unwrap().success());
    assert_all_can_write();
    wait_for_check(active, "no warning about a pool", |check| !check.out.contains("the pool on"));

    // A connected client would adopt the value that its server connection reports.
    switch_over_with_unattended_pool(&mut nodes, "second", |active, uri| {
        let mut client = PoolClient::new(uri);
        assert_eq!(client.is_read_only(), Some(false));
        let mut switchover = active.command(&["switchover", "--force"]).spawn().unwrap();
        while client.is_read_only() == Some(false) && switchover.try_wait().unwrap().is_none() {}
        assert!(switchover.wait().unwrap().success());
        client
    });

    // The first login of a role would decide the value for all its later clients.
    nodes[0].json(&["pool", "enable", "--set", "pool_mode=session"]);
    switch_over_with_unattended_pool(&mut nodes, "third", |active, uri| {
        let checkpointer = active.sql("select pid from pg_stat_activity where backend_type = 'checkpointer'");
        let checkpointer: i32 = checkpointer.parse().unwrap();
        let mut switchover = active.command(&["switchover", "--force"]).spawn().unwrap();
        wait_until_every(Duration::from_millis(1), Duration::from_secs(30), || {
            let settings = std::fs::read_to_string(active.data_dir().join("postgres/dynamic.conf")).unwrap();
            let is_read_only = settings.contains("default_transaction_read_only");
            require!(is_read_only || switchover.try_wait().unwrap().is_some(), "the handover has not begun")
        });

        // The primary stays read-only until its last checkpoint times out.
        send_signal([checkpointer], Signal::SIGSTOP);
        let client = PoolClient::new(uri);
        let deadline = Instant::now() + Duration::from_secs(5);
        while active.accepts_connections() && Instant::now() < deadline {}
        send_signal([checkpointer], Signal::SIGCONT);
        assert!(switchover.wait().unwrap().success());
        client
    });
}

/// About 50 rejected logins make PgBouncer's cached login message too long for TLS clients.
#[test]
#[ignore = "full"]
fn logins_are_rejected_slowly_and_without_a_privilege() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("logins_are_rejected_slowly_and_without_a_privilege", &why);
    }
    let _slot = acquire_test_slot();
    let [mut node, ..] = TestNode::three_in_subnet(164);
    node.start(&["--options", "check_ttl_multiplier=4"]);
    node.sql("create role guest login password 'guest'; alter role guest set statement_timeout = '500ms'");
    node.sql("alter role guest set hasup.rejects_pool_logins = on");
    node.sql_in("app", "revoke execute on function pg_terminate_backend, pg_sleep from public");
    node.wait_for_status("the pool", |_| node.hasup(&["pool", "enable"]).code == Some(0));
    let uri = node.json(&["dsn", "--pool"])["uri"].as_str().unwrap().to_owned();
    let guest_uri = format!("{uri}&user=guest&password=guest");
    assert_eq!(PoolClient::new(&uri).is_read_only(), Some(false));

    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(5) {
        let _client = PoolClient::new(&guest_uri);
        std::thread::sleep(Duration::from_millis(100));
    }
    let log = std::fs::read_to_string(node.data_dir().join("pool.log")).unwrap();
    let failures: Vec<&str> = log.lines().filter(|line| line.contains("exec_on_query")).collect();
    assert!((2..=began.elapsed().as_secs()).contains(&(failures.len() as u64)), "{log}");
    assert!(failures.iter().all(|line| line.contains("terminating connection")), "{log}");

    node.sql("alter role guest reset hasup.rejects_pool_logins");
    wait_until(Duration::from_secs(30), || {
        require!(PoolClient::new(&guest_uri).is_read_only() == Some(false), "the role cannot log in")
    });
}

/// Creates the logical `slot`, and calls `switch_over` with the active node and the connection string for `guest` of a
/// pool whose daemon is down. That pool neither pauses nor loses its route. Asserts that neither the returned client nor
/// a new one is read-only afterwards.
fn switch_over_with_unattended_pool(
    nodes: &mut [TestNode; 3],
    slot: &str,
    switch_over: impl FnOnce(&TestNode, &str) -> PoolClient,
) {
    wait_until_all_are_healthy(nodes);
    let active = find_active(nodes.as_slice());
    let unattended = (active + 1) % 3;
    nodes[active].sql_in("app", &format!("select pg_create_logical_replication_slot('{slot}', 'test_decoding')"));
    let dsn = nodes[unattended].json(&["dsn", "--pool"]);
    let uri = format!("{}&user=guest&password=guest", dsn["uri"].as_str().unwrap());

    nodes[unattended].kill_daemon();
    nodes[active].wait_for_status("an unreachable node", |status| {
        status["nodes"].as_array().is_some_and(|all| all.iter().any(|node| node["is_reachable"] == false))
    });
    let mut client = switch_over(&nodes[active], &uri);
    nodes[unattended].run();
    wait_until_all_are_healthy(nodes);

    wait_until(Duration::from_secs(30), || {
        let found = PoolClient::new(&uri).is_read_only();
        require!(found == Some(false), "a new client has {found:?}")
    });
    assert_ne!(client.is_read_only(), Some(true), "the client may be disconnected, but not read-only");
}

#[test]
#[ignore = "full"]
fn pool_forgets_a_standby_that_it_has_logged_in_to() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("pool_forgets_a_standby_that_it_has_logged_in_to", &why);
    }
    log_in_to_the_former_primary(156);
}

#[test]
#[ignore = "full"]
fn newest_pgbouncer_forgets_a_standby_that_it_has_logged_in_to() {
    let obstacle = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned()));
    if let Some(why) = obstacle.or_else(|| use_newest_pgbouncer().err()) {
        return skip("newest_pgbouncer_forgets_a_standby_that_it_has_logged_in_to", &why);
    }
    log_in_to_the_former_primary(157);
}

/// Lets a role's first login through a pool whose daemon is down reach the former primary, which is a standby by then.
/// Asserts that libpq accepts that pool for writes once the daemon is back.
fn log_in_to_the_former_primary(subnet: u8) {
    let _slot = acquire_test_slot();
    let mut nodes = form_cluster(TestNode::three_in_subnet(subnet), &["--options", "check_ttl_multiplier=4"]);
    let active = find_active(&nodes);
    let unattended = (active + 1) % 3;
    nodes[active].sql("create role guest login password 'guest'");
    nodes[active].json(&["pool", "enable"]);
    // This waits until the pools are up to date. A reload that is still due would hide the fault.
    nodes[active].json(&["postgres", "access", "add", "host postgres nobody all reject"]);
    let dsn = nodes[unattended].json(&["dsn", "--pool"]);
    let uri = dsn["uri"].as_str().unwrap();
    let wait_for_login = |attributes: &str, is_read_only: bool| {
        let uri = format!("{uri}&user=guest&password=guest&target_session_attrs={attributes}");
        wait_until(Duration::from_secs(30), || {
            let found = PoolClient::new(&uri).is_read_only();
            require!(found == Some(is_read_only), "a new client for {attributes} has {found:?}")
        });
    };

    nodes[unattended].kill_daemon();
    nodes[active].wait_for_status("an unreachable node", |status| {
        status["nodes"].as_array().is_some_and(|all| all.iter().any(|node| node["is_reachable"] == false))
    });
    nodes[active].json(&["switchover", "--force"]);
    wait_for_login("any", true);

    nodes[unattended].run();
    wait_until_all_are_healthy(&nodes);
    wait_for_login("read-write", false);
}

#[test]
#[ignore = "full"]
fn check_warns_while_clients_wait_for_an_exhausted_pool() {
    assert_exhaustion_is_reported("check_warns_while_clients_wait_for_an_exhausted_pool", 212, false);
}

#[test]
#[ignore = "full"]
fn check_warns_of_an_exhausted_pool_whose_clients_time_out_early() {
    assert_exhaustion_is_reported("check_warns_of_an_exhausted_pool_whose_clients_time_out_early", 211, true);
}

#[test]
#[ignore = "full"]
fn check_warns_while_some_clients_are_served_and_others_time_out() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("check_warns_while_some_clients_are_served_and_others_time_out", &why);
    }
    let _slot = acquire_test_slot();
    let mut node = TestNode::new(210);
    node.start(&["--options", "check_ttl_multiplier=4"]);
    node.wait_for_status("the pool", |_| {
        node.hasup(&["pool", "enable", "--size", "2", "--set", "query_wait_timeout=3"]).code == Some(0)
    });
    let dsn = node.json(&["dsn", "--pool"]);
    let connect = || {
        let mut psql = Command::new("psql");
        psql.args(["-XAtqw", "-d", dsn["uri"].as_str().unwrap(), "-c", "select pg_sleep(4)"]);
        psql.env_remove("PGPASSFILE").env_remove("PGPASSWORD").stdout(Stdio::null()).spawn().unwrap()
    };
    let (mut clients, mut successes) = ([(); 8].map(|()| connect()), Vec::new());
    wait_until(Duration::from_secs(60), || {
        for client in &mut clients {
            if let Some(exit) = client.try_wait().unwrap() {
                successes.push(exit.success());
                *client = connect();
            }
        }
        let check = node.hasup(&["check"]);
        require!(check.code == Some(1) && check.out.contains("connections to the database app"), "{check:?}")
    });
    assert!(successes.contains(&true) && successes.contains(&false), "{successes:?}");
    for mut client in clients {
        client.wait().unwrap();
    }
    wait_for_check(&node, "no warning", |check| check.code == Some(0));
}

fn assert_exhaustion_is_reported(name: &str, host: u8, has_short_timeout: bool) {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip(name, &why);
    }
    let _slot = acquire_test_slot();
    let mut node = TestNode::new(host);
    node.start(&["--options", "check_ttl_multiplier=4"]);
    let timeout = if has_short_timeout { "query_wait_timeout=3" } else { "query_wait_timeout=120" };
    node.wait_for_status("the pool", |_| {
        node.hasup(&["pool", "enable", "--size", "2", "--set", timeout]).code == Some(0)
    });
    let dsn = node.json(&["dsn", "--pool"]);
    let connect = |statements: &str| {
        let mut psql = Command::new("psql");
        psql.args(["-XAtqw", "-d", dsn["uri"].as_str().unwrap()]).env_remove("PGPASSFILE").env_remove("PGPASSWORD");
        let mut psql = psql.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        writeln!(psql.stdin.as_mut().unwrap(), "{statements}").unwrap();
        psql
    };
    let leaks = [(); 2].map(|()| {
        let mut psql = connect("begin; select 1;");
        assert_eq!(BufReader::new(psql.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap(), "1");
        psql
    });
    wait_for_check(&node, "no warning while no client waits", |check| check.code == Some(0));

    let mut waiting = connect("select 2; \\q");
    wait_until(Duration::from_secs(90), || {
        // After a reload, PgBouncer exceeds the size once, to learn the server's parameters.
        if waiting.try_wait().unwrap().is_some() {
            waiting = connect("select 2; \\q");
        }
        let check = node.hasup(&["check"]);
        require!(check.code == Some(1) && check.out.contains("connections to the database app"), "{check:?}")
    });
    assert!(has_short_timeout || waiting.try_wait().unwrap().is_none(), "the client is still waiting");
    for leak in leaks {
        leak.wait_with_output().unwrap();
    }
    assert!(waiting.wait_with_output().unwrap().stdout == b"2\n" || has_short_timeout);
    wait_for_check(&node, "no warning", |check| check.code == Some(0));
}

#[test]
#[ignore = "full"]
fn check_warns_while_postgres_refuses_the_logins_of_the_pool() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("check_warns_while_postgres_refuses_the_logins_of_the_pool", &why);
    }
    assert_refused_logins_are_reported(176);
}

#[test]
#[ignore = "full"]
fn check_warns_while_postgres_refuses_the_logins_of_the_newest_pgbouncer() {
    let obstacle = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned()));
    if let Some(why) = obstacle.or_else(|| use_newest_pgbouncer().err()) {
        return skip("check_warns_while_postgres_refuses_the_logins_of_the_newest_pgbouncer", &why);
    }
    assert_refused_logins_are_reported(177);
}

/// Makes the clients of a pool fail in each way that leaves the test query working, and compares that with `check`.
fn assert_refused_logins_are_reported(subnet: u8) {
    let _slot = acquire_test_slot();
    let [mut node, ..] = TestNode::three_in_subnet(subnet);
    node.start(&["--options", "check_ttl_multiplier=4"]);
    node.sql("create role worker login password 'one'");
    node.sql("create database shop");
    node.wait_for_status("the pool", |_| node.hasup(&["pool", "enable"]).code == Some(0));
    let dsn = node.json(&["dsn", "--pool"]);
    let login = format!("{}&user=worker&password=one&dbname=shop", dsn["uri"].as_str().unwrap());
    let is_served = || {
        let mut psql = Command::new("timeout");
        psql.args(["2", "psql", "-XAtwc", "select 1", "-d", &login]).output().unwrap().status.success()
    };
    let wait_for_recovery = || {
        wait_until(Duration::from_secs(30), || require!(is_served(), "the login fails"));
        wait_for_check(&node, "no warning", |check| check.code == Some(0));
    };
    let end_server_connections =
        || node.sql("select pg_terminate_backend(pid, 5000) from pg_stat_activity where usename = 'worker'");
    wait_for_recovery();

    node.sql("alter role worker connection limit 0");
    end_server_connections();
    let is_reported = |check: &str| check.contains("clients of the role worker fail") && check.contains("limit");
    wait_for_check(&node, "the limit", |check| !is_served() && is_reported(&check.out));
    node.sql("alter role worker connection limit -1");
    wait_for_recovery();

    // The same password gets a new salt, for which the pool has no keys.
    let mut client = PoolClient::new(&login);
    assert_eq!(client.is_read_only(), Some(false));
    node.sql("alter role worker password 'one'");
    end_server_connections();
    std::thread::sleep(Duration::from_millis(500));
    let query = std::thread::spawn(move || client.is_read_only());
    wait_for_check(&node, "the password", |check| check.out.contains("Log in once through this pool"));
    assert_eq!(query.join().unwrap(), None, "the client is disconnected");
    wait_for_recovery();
}

#[test]
#[ignore = "full"]
fn check_warns_after_an_outage_until_the_pool_works_again() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("check_warns_after_an_outage_until_the_pool_works_again", &why);
    }
    let _slot = acquire_test_slot();
    let [one, mut two, mut three] = start_cluster(213, &["--options", "check_ttl_multiplier=3"]);
    one.json(&["pool", "enable", "--size", "1"]);
    let dsn = one.json(&["dsn", "--pool"]);
    let query = |sql: &str| {
        let mut psql = Command::new("psql");
        psql.args(["-XAtwc", sql, "-d", dsn["uri"].as_str().unwrap()]).stdout(Stdio::piped());
        psql.env_remove("PGPASSFILE").env_remove("PGPASSWORD").spawn().unwrap()
    };
    [&mut two, &mut three].into_iter().for_each(TestNode::kill);
    wait_for_check(&one, "a warning about the pool", |check| check.out.contains("the pool on n213"));

    let mut queued = [(); 8].map(|()| query("select pg_sleep(1)"));
    [&mut two, &mut three].into_iter().for_each(TestNode::run);
    wait_for_check(&one, "no such warning", |check| !check.out.contains("the pool on n213"));
    let unfinished = queued.iter_mut().map(|psql| psql.try_wait().unwrap()).filter(Option::is_none).count();
    assert!(unfinished <= 1, "{unfinished} clients still wait for one server connection");
    assert_eq!(query("select pg_is_in_recovery()").wait_with_output().unwrap().stdout, b"f\n");
}

#[test]
#[ignore = "full"]
fn check_warns_of_the_local_pool_while_the_daemon_is_frozen_or_dead() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("check_warns_of_the_local_pool_while_the_daemon_is_frozen_or_dead", &why);
    }
    let _slot = acquire_test_slot();
    let [one, _two, mut three] = form_cluster(TestNode::three_in_subnet(155), &["--options", "check_ttl_multiplier=4"]);
    let warns_of_pool = |node: &TestNode| {
        let check = node.hasup(&["check"]);
        assert!(check.code != Some(0) && check.out.contains("This answer is from"), "{check:?}");
        check.out.contains("the pool on n3 may refuse")
    };
    one.json(&["pool", "enable"]);
    wait_for_check(&three, "no warning", |check| check.code == Some(0));
    three.signal_daemon(Signal::SIGSTOP);
    assert!(warns_of_pool(&three), "the daemon is frozen");
    three.kill_daemon();
    assert!(warns_of_pool(&three), "the daemon is dead");

    three.run();
    wait_for_check(&three, "no warning", |check| check.code == Some(0));
    one.json(&["pool", "disable"]);
    three.kill_daemon();
    assert!(!warns_of_pool(&three), "there is no pool");
}

#[test]
#[ignore = "full"]
fn pool_whose_supervisor_stalls_does_not_confirm_new_access_rules() {
    if let Some(why) = postgres_skip_reason() {
        return skip("pool_whose_supervisor_stalls_does_not_confirm_new_access_rules", &why);
    }
    let _slot = acquire_test_slot();
    let mut node = TestNode::new(248);
    node.start(&["--options", "check_ttl_multiplier=4"]);
    // The local port opens shortly after the start.
    node.wait_for_status("the pool", |_| node.hasup(&["pool", "enable"]).code == Some(0));
    // Reading a FIFO blocks like reading from a stalled disk.
    let (fifo, marker) = (node.data_dir().join("pool/fifo"), node.data_dir().join("pool/loaded"));
    assert!(Command::new("mkfifo").arg(&fifo).status().unwrap().success());
    let writer = std::fs::File::options().read(true).write(true).open(&fifo).unwrap();
    std::fs::rename(fifo, &marker).unwrap();
    let changed = node.hasup(&["postgres", "access", "add", "host app all all reject"]);
    std::fs::remove_file(marker).unwrap();
    drop(writer);
    assert!(changed.out.contains("The pool on n248"), "{changed:?}");
}

/// libpq tries the next pool of its list if one does not listen, but not if one fails the login.
#[test]
#[ignore = "full"]
fn pool_on_the_network_closes_before_it_would_fail_logins_for_lack_of_a_primary() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("pool_on_the_network_closes_before_it_would_fail_logins_for_lack_of_a_primary", &why);
    }
    let _slot = acquire_test_slot();
    let [one, mut two, mut three] =
        form_cluster(TestNode::three_in_subnet(154), &["--options", "check_ttl_multiplier=4"]);
    one.json(&["pool", "enable", "--network", "--force"]);
    [&mut two, &mut three].into_iter().for_each(TestNode::kill);
    wait_until(Duration::from_secs(60), || {
        let error = log_in(OFFICE, &one, POOL_PORT, "connect_timeout=2").err().unwrap_or_default();
        assert!(!error.contains("login has been failing"), "{error}");
        require!(!is_listening(&one), "the pool listens: {error}")
    });
    wait_for_check(&one, "a warning about the pool", |check| check.out.contains("no route to a primary"));
    // Its replica cannot show that there is nothing to acknowledge.
    one.hasup(&["recover", "--acknowledge"]).assert_fails(1, &["no quorum"]);

    [&mut two, &mut three].into_iter().for_each(TestNode::run);
    wait_until(Duration::from_secs(60), || log_in(OFFICE, &one, POOL_PORT, ""));
    wait_for_check(&one, "no such warning", |check| !check.out.contains("the pool on"));

    one.json(&["pool", "enable", "--network", "--force", "--set", "max_client_conn=10"]);
    let dsn = one.json(&["dsn", "--pool"]);
    let mut psql = Command::new("psql");
    psql.args(["-Xw", "-d", dsn["uri"].as_str().unwrap()]).env_remove("PGPASSFILE").env_remove("PGPASSWORD");
    let mut clients = Vec::new();
    // Concurrent logins can refuse each other and leave a place free, so clients keep arriving.
    wait_until(Duration::from_secs(90), || {
        clients.push(psql.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
        let check = one.hasup(&["check"]);
        require!(check.out.contains("max_client_conn"), "{check:?}")
    });
    clients.into_iter().for_each(|mut client| drop(client.wait()));
    assert!(one.hasup(&["pool", "enable"]).out.contains("not given again: --network, --set max_client_conn."));
}
