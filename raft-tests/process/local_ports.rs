//! Test of the relay's local ports, through which a client on any node reaches the current primary.

use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use raft_tests::program::{NEEDS_IPV4, acquire_test_slot, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::require;
use raft_tests::wait::wait_until;

use crate::node::{TestNode, poll_delay};

/// Starts a `psql` client that runs `statement` through the local port of `node`.
fn spawn_local_client(node: &TestNode, statement: &str) -> Child {
    let dsn = node.json(&["dsn", "--local"]);
    let dsn = dsn["uri"].as_str().unwrap();
    assert!(dsn.contains(&format!("@{}:6432/app?", node.host)), "{dsn}");
    let mut psql = Command::new("psql");
    psql.args(["-XAtqw", "-d", dsn, "-c", statement]).env_remove("PGPASSFILE").env_remove("PGPASSWORD");
    psql.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn client_output(client: Child) -> String {
    let ended = client.wait_with_output().unwrap();
    [ended.stdout, ended.stderr].map(|bytes| String::from_utf8_lossy(&bytes).trim_end().to_owned()).concat()
}

#[test]
fn local_port_reaches_the_primary_through_daemon_restarts_and_switchovers() {
    let name = "local_port_reaches_the_primary_through_daemon_restarts_and_switchovers";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two, mut witness] = [151, 152, 153].map(TestNode::new);
    // Occupy one local port, as PgBouncer might.
    let other = TcpListener::bind((witness.host.as_str(), 6433)).unwrap();
    let started = one.start(&["--options", "check_ttl_multiplier=2"]);
    let token = started["join_token"].as_str().unwrap();
    two.join(&one, token);
    witness.join_with(&one, token, &["--witness"]);
    one.wait_for_status("three nodes", |status| status["cluster"]["losses_survived"] == 1);

    assert_eq!(
        client_output(spawn_local_client(&two, "create table kept as select 'by ' || 'a standby' as row; table kept")),
        "by a standby"
    );
    assert_eq!(
        client_output(spawn_local_client(&witness, "insert into kept values ('by a witness') returning row")),
        "by a witness"
    );
    // A role with an MD5 password, as in a dump from an older server.
    one.sql(
        "do $$ begin execute format('create role older login password %L', 'md5' || md5('old' || 'older')); end $$",
    );
    let uri = one.json(&["dsn"])["uri"].as_str().unwrap().replacen("//app@", "//older:old@", 1);
    let uri = uri.replacen("/app?", "/postgres?", 1);
    let asked = Command::new("psql").args(["-XAtqw", "-d", &uri, "-c", "select 'in'"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&asked.stdout), "in\n", "{asked:?}");
    let status = witness
        .wait_for_status("the port that is taken", |status| status["cluster"]["notes"].to_string().contains("6433"));
    let notes = status["cluster"]["notes"].to_string();
    assert!(notes.contains("another program uses it") && notes.contains("local.read_port"), "{notes}");
    drop(other);

    // Open connections survive a restart of the daemon on both the client's and the server's node.
    let sleep_until_third_row = "do $$ begin while (select count(*) from kept) < 3 loop perform pg_sleep(0.1); \
                                 end loop; end $$; select 'slept'";
    let open = [&one, &two, &witness].map(|node| spawn_local_client(node, sleep_until_third_row));
    one.wait_for_status("three open connections", |_| {
        one.sql("select count(*) from pg_stat_activity where query like 'do $$ begin while%'") == "3"
    });
    for node in [&mut one, &mut two, &mut witness] {
        node.kill_daemon();
        node.run();
    }
    one.wait_for_status("the active node's own word", |status| {
        status["active_ready"] == true && status["cluster"]["losses_survived"] == 1
    });
    one.sql_in("app", "insert into kept values ('restarted')");
    for client in open {
        assert_eq!(client_output(client), "slept");
    }

    let mut open = [&one, &two, &witness].map(|node| spawn_local_client(node, "select pg_sleep(60)"));
    one.wait_for_status("three that sleep", |_| {
        one.sql("select count(*) from pg_stat_activity where wait_event = 'PgSleep'") == "3"
    });
    one.json(&["switchover", "--to", &two.name]);
    let over = Instant::now();
    while !open.iter_mut().all(|client| client.try_wait().unwrap().is_some()) {
        assert!(over.elapsed() < Duration::from_secs(20), "a client still waits for a node whose role has ended");
        poll_delay();
    }
    for node in [&one, &two, &witness] {
        assert_eq!(client_output(spawn_local_client(node, "insert into kept values ('after') returning row")), "after");
    }

    let relays = |node: &TestNode| node.processes().len();
    witness.stop();
    wait_until(Duration::from_secs(60), || require!(relays(&witness) == 0, "left behind: {:?}", witness.processes()));
}
