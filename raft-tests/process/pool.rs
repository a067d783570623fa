//! A quick test of the connection pool. `raft-tests/systemd/test_pool.py` has the others.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use hasup_chaos::process::send_signal;
use nix::sys::signal::Signal;
use raft_tests::program::{NEEDS_IPV4, acquire_test_slot, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::require;
use raft_tests::wait::wait_until;

use crate::node::{TestNode, start_cluster, wait_for_check};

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
    two.json(&["pool", "enable"]);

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
    let is_pool = |pid: &i32| std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"pgbouncer\n");
    let pool = one.processes().into_iter().find(is_pool).unwrap();
    send_signal([pool], Signal::SIGSTOP);
    let changed = one.hasup(&["postgres", "access", "add", "host postgres nobody all reject"]);
    send_signal([pool], Signal::SIGCONT);
    assert!(changed.out.contains("The pool on n246"), "{changed:?}");

    one.json(&["pool", "disable"]);
    assert!(std::net::TcpStream::connect((two.host.as_str(), 6434)).is_err());
    drop(input);
    psql.wait().unwrap();
}

#[test]
#[ignore = "full"]
fn check_warns_while_clients_wait_for_an_exhausted_pool() {
    let name = "check_warns_while_clients_wait_for_an_exhausted_pool";
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip(name, &why);
    }
    let _slot = acquire_test_slot();
    let mut node = TestNode::new(212);
    node.start(&["--options", "check_ttl_multiplier=4"]);
    node.wait_for_status("the pool", |_| node.hasup(&["pool", "enable", "--size", "2"]).code == Some(0));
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
    assert!(waiting.try_wait().unwrap().is_none(), "the client is still waiting");
    for leak in leaks {
        leak.wait_with_output().unwrap();
    }
    assert_eq!(waiting.wait_with_output().unwrap().stdout, b"2\n");
    wait_for_check(&node, "no warning", |check| check.code == Some(0));
}

#[test]
#[ignore = "full"]
fn check_warns_after_an_outage_until_the_pool_works_again() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("check_warns_after_an_outage_until_the_pool_works_again", &why);
    }
    let _slot = acquire_test_slot();
    let [one, mut two, mut three] = start_cluster(213, &["--options", "check_ttl_multiplier=3"]);
    one.json(&["pool", "enable"]);
    let dsn = one.json(&["dsn", "--pool"]);
    [&mut two, &mut three].into_iter().for_each(TestNode::kill);
    wait_for_check(&one, "a warning about the pool", |check| check.out.contains("the pool on n213"));

    [&mut two, &mut three].into_iter().for_each(TestNode::run);
    wait_for_check(&one, "no such warning", |check| !check.out.contains("the pool on n213"));
    let mut query = Command::new("psql");
    query.args(["-XAtwc", "select pg_is_in_recovery()", "-d", dsn["uri"].as_str().unwrap()]);
    assert_eq!(query.env_remove("PGPASSFILE").env_remove("PGPASSWORD").output().unwrap().stdout, b"f\n");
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
