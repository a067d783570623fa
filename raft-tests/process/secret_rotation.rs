//! Tests of `hasup secret rotate`, and of what former members can do afterwards.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use raft_tests::http::HttpRequest;
use raft_tests::program::{acquire_test_slot, skip};
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::{Value, json};

use crate::backup::{backup_skip_reason, enable_backups, now_ms, wait_until_restorable};
use crate::node::{
    TOLERANT_LEASE, TestNode, fail_over, form_cluster, free_ports, is_healthy_cluster, postgres_bin_dir,
    subnet_skip_reason, wait_for_check, wait_until_all_are_healthy,
};

const TIMEOUT: Duration = Duration::from_secs(60);
const ROTATE: [&str; 3] = ["secret", "rotate", "--yes"];

fn read(node: &TestNode, file: &str) -> String {
    fs::read_to_string(node.data_dir().join(file)).unwrap().trim().to_owned()
}

fn open_session(node: &TestNode) -> String {
    let link = node.json(&["ui"])["url"].as_str().unwrap().to_owned();
    let request = HttpRequest::new(&node.api_address(), "POST /ui/login").header("Hasup-Ui", "login");
    let request = request.header("Origin", &format!("http://{}", node.api_address()));
    let response = request.header("Hasup-Code", link.split_once("#code=").unwrap().1).send().unwrap();
    response.json()["session"].as_str().unwrap().to_owned()
}

/// Returns whether `member` accepts the API token, and whether it accepts the session of the web UI.
fn accepts(member: &TestNode, token: &str, session: &str) -> [bool; 2] {
    let address = member.api_address();
    let with_token =
        HttpRequest::new(&address, "GET /v1/receivers").header("Authorization", &format!("Bearer {token}"));
    let with_session = HttpRequest::new(&address, "POST /ui/data/consul/keys/show?key=a&cas=0&flags=0")
        .header("Hasup-Ui", "action")
        .header("Origin", &format!("http://{address}"))
        .header("Hasup-Session", session);
    [with_token, with_session].map(|request| request.send().unwrap().status != 401)
}

/// Starts to receive the WAL of `primary` with the certificate of `node`.
fn stream_wal_as(node: &TestNode, primary: &TestNode) -> Child {
    let directory = primary.folder.path().join("received");
    fs::create_dir(&directory).unwrap();
    let (certificate, key) = (node.data_dir().join("tls/node.crt"), directory.with_extension("key"));
    fs::copy(node.data_dir().join("tls/node.key"), &key).unwrap();
    let login = format!(
        "host={} port={} user=hasup_replication sslmode=require sslcert={} sslkey={} application_name=outsider",
        primary.host,
        primary.ports[2],
        certificate.display(),
        key.display()
    );
    let mut receiver = Command::new(postgres_bin_dir().join("pg_receivewal"));
    let receiver = receiver.args(["--no-loop", "-d", &login, "-D"]).arg(directory).spawn().unwrap();
    let streams = "select count(*) from pg_stat_replication where application_name = 'outsider'";
    wait_until(TIMEOUT, || require!(primary.sql(streams) == "1", "pg_receivewal has not connected"));
    receiver
}

fn create_join_token(node: &TestNode) -> String {
    node.json(&["token", "create"])["join_token"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "extended"]
fn removed_machine_has_no_rights_once_the_secret_is_replaced() {
    if let Some(why) = subnet_skip_reason() {
        return skip("removed_machine_has_no_rights_once_the_secret_is_replaced", &why);
    }
    let _slot = acquire_test_slot();
    let [one, two, mut removed] = form_cluster(TestNode::three_in_subnet(135), &TOLERANT_LEASE);
    let (token, session, join_token) = (read(&removed, "api.token"), open_session(&removed), create_join_token(&one));
    let (ca, password) = (read(&one, "tls/ca.crt"), read(&one, "postgres/app.password"));
    let bundle = one.folder.path().join("bundle");
    fs::write(&bundle, one.hasup(&["ca", "export"]).out).unwrap();
    let mut receiver = stream_wal_as(&removed, &one);
    removed.kill();
    one.wait_for_status("a lost node", |status| status["nodes"][2]["is_reachable"] == false);
    one.hasup(&ROTATE).assert_fails(3, &["n3 is unreachable", "Nothing was changed"]);
    let removal = one.hasup(&["nodes", "remove", "n3"]);
    assert!(removal.code == Some(0) && removal.out.contains("`hasup secret rotate`"), "{removal:?}");
    one.hasup(&ROTATE[..2]).assert_fails(3, &["--yes"]);
    assert_eq!(accepts(&two, &token, &session), [true, true]);

    assert!(receiver.try_wait().unwrap().is_none(), "the removal alone leaves the session open");

    let generation = one.json(&["status"])["cluster"]["generation"].clone();
    two.json(&ROTATE);
    for member in [&one, &two] {
        assert_eq!(accepts(member, &token, &session), [false, false]);
        assert_eq!(accepts(member, &read(&one, "api.token"), &open_session(&one)), [true, true]);
        member.wait_for_status("the end", |it| {
            it["operations"] == json!([]) && !read(member, "tls/ca.crt").contains(&ca)
        });
        assert_eq!(read(member, "postgres/app.password"), password);
    }

    wait_until(TIMEOUT, || require!(receiver.try_wait().unwrap().is_some(), "the removed machine still receives WAL"));
    one.hasup(&["ca", "import", bundle.to_str().unwrap()]).assert_fails(3, &["from before `hasup secret rotate`"]);

    // With an overlap, the rotation is a running operation until it is finished.
    one.json(&["secret", "rotate", "--overlap", "30d"]);
    let status = two.wait_for_status("the operation", |it| it["operations"][0]["kind"] == "secret_rotation");
    assert_eq!(status["operations"][0]["ordered_on"], "n1");
    two.hasup(&ROTATE).assert_fails(3, &["cluster secret"]);
    two.json(&["ca", "rotate", "--finish"]);
    let status = one.wait_for_status("the end", |it| it["operations"] == json!([]));
    assert_eq!(status["cluster"]["generation"], generation, "no rotation caused a failover");

    // The machine was off during its removal and both rotations.
    removed.run();
    removed.wait_for_status("its removal", |it| it["not_a_member"].to_string().contains("no longer a member"));
    assert_eq!(read(&removed, "api.token"), token);
    let forced = removed.hasup(&["recover", "--force", "--off", "n1,n2"]);
    assert!(forced.code == Some(0) || forced.err.contains("was overruled"), "{forced:?}");
    removed.wait_for_status("the rebuttal", |it| it["not_a_member"].to_string().contains("was overruled"));
    removed.kill();

    let mut new = TestNode::new(4);
    let file = new.folder.path().join("old.token");
    fs::write(&file, join_token).unwrap();
    let refused = new.try_start(&["join", &one.peer_address(), "--token-file", file.to_str().unwrap()]);
    assert!(refused.code != Some(0) && refused.err.contains("token"), "{refused:?}");
    new.join(&one, &create_join_token(&one));
    let mut nodes = [one, two, new];
    wait_until_all_are_healthy(&nodes);
    fail_over(&mut nodes, |active| drop(active.sql("create table rotated ()")));
}

#[test]
#[ignore = "full"]
fn excluded_nodes_rejoin_a_survivor_that_has_another_address_secret_and_ca() {
    if let Some(why) = subnet_skip_reason() {
        return skip("excluded_nodes_rejoin_a_survivor_that_has_another_address_secret_and_ca", &why);
    }
    let _slot = acquire_test_slot();
    let mut nodes = form_cluster(TestNode::three_in_subnet(136), &TOLERANT_LEASE);
    let [survivor, two, three] = &mut nodes;
    two.stop();
    // A Raft leader can stop with an unreplicated entry, which prevents an automatic rejoin. A later commit supersedes it.
    wait_until(TIMEOUT, || require!(survivor.hasup(&["token", "create"]).code == Some(0), "nothing can be committed"));
    three.kill();
    survivor.wait_for_status("a minority", |status| status["cluster"]["majority"] == false);
    survivor.json(&["recover", "--off", "n2,n3"]);
    survivor.json(&ROTATE);
    survivor.stop();
    survivor.host = "127.0.136.9".to_owned();
    survivor.ports = free_ports(&survivor.host);
    survivor.run_with(&["--host-ip", "127.0.136.9"]);
    survivor.wait_for_status("a primary", |status| status["active_ready"] == true);

    // Together, they could write to their Raft log before the survivor finds them.
    two.run();
    survivor.wait_for_status("the first node", |status| status["nodes"][1]["state"] == "standby");
    three.run();
    survivor.wait_for_status("both nodes", is_healthy_cluster);
    wait_until_all_are_healthy(&nodes);
    assert!(nodes.iter().all(|node| read(node, "api.token") == read(&nodes[0], "api.token")));
    fail_over(&mut nodes, |active| drop(active.sql("create table rejoined ()")));
}

#[test]
#[ignore = "full"]
fn rotation_that_the_survivor_has_missed_is_repeated_after_a_rejoin() {
    if let Some(why) = subnet_skip_reason() {
        return skip("rotation_that_the_survivor_has_missed_is_repeated_after_a_rejoin", &why);
    }
    let _slot = acquire_test_slot();
    // With this lease, a dead node counts as reachable for long enough to start the rotation.
    let [mut one, mut two, mut survivor] = form_cluster(TestNode::three_in_subnet(139), &TOLERANT_LEASE);
    let (token, session) = (read(&one, "api.token"), open_session(&one));
    survivor.kill();
    let mut order = one.command(&ROTATE).spawn().unwrap();
    wait_until(TIMEOUT, || require!(read(&one, "api.token") != token, "the rotation has not begun"));
    [&mut one, &mut two].into_iter().for_each(TestNode::kill);
    order.wait().unwrap();
    survivor.run();
    survivor.wait_for_status("a minority", |status| status["state"] == "minority");
    survivor.json(&["recover", "--off", "n1,n2"]);
    assert_eq!(accepts(&survivor, &token, &session), [true, true]);

    one.run();
    one.wait_for_status("the exclusion", |it| it["not_a_member"].to_string().contains("hasup rejoin"));
    one.json(&["rejoin"]);
    for member in [&one, &survivor] {
        member.wait_for_status("the warning", |it| it["problems"].to_string().contains("secret_rotation_lost"));
    }
    one.wait_for_status("the end", |it| {
        it["operations"] == json!([]) && !it["problems"].to_string().contains("secret_rotation_lost")
    });
    assert!([&one, &survivor].iter().all(|member| accepts(member, &token, &session) == [false, false]));
    assert!(survivor.hasup(&["history", "--json"]).out.contains("a recovery has undone the rotation"));
}

#[test]
#[ignore = "full"]
fn excluded_and_removed_machine_cannot_stop_the_cluster_after_a_rotation() {
    if let Some(why) = subnet_skip_reason() {
        return skip("excluded_and_removed_machine_cannot_stop_the_cluster_after_a_rotation", &why);
    }
    let _slot = acquire_test_slot();
    let [mut survivor, mut two, mut three] = form_cluster(TestNode::three_in_subnet(138), &TOLERANT_LEASE);
    two.stop();
    three.stop();
    survivor.wait_for_status("a minority", |status| status["cluster"]["majority"] == false);
    survivor.json(&["recover", "--off", "n2,n3"]);
    survivor.json(&["nodes", "remove", "n3"]);
    survivor.json(&ROTATE);
    survivor.stop();

    three.run();
    three.wait_for_status("a minority", |status| status["state"] == "minority");
    three.json(&["recover", "--force", "--off", "n1,n2"]);
    survivor.run();
    three.wait_for_status("the rebuttal", |it| it["not_a_member"].to_string().contains("was overruled"));
    survivor.wait_for_status("a primary", |status| status["active_ready"] == true && status["not_a_member"].is_null());
    survivor.sql("create table continued ()");
}

#[test]
#[ignore = "full"]
fn rotation_keeps_the_pool_backups_and_replication_by_password_working() {
    if let Some(why) = subnet_skip_reason().or_else(backup_skip_reason) {
        return skip("rotation_keeps_the_pool_backups_and_replication_by_password_working", &why);
    }
    let _slot = acquire_test_slot();
    let nodes = TestNode::three_in_subnet(137);
    let pgdata = nodes[0].folder.path().join("adopted");
    // A database with its own CA file cannot authenticate the nodes by their certificates.
    let prepare = format!(
        "install -d -o postgres -m 700 {0} && cd {0} && runuser -u postgres -- sh -ec '
         {1}/initdb -N -D .
         openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=theirs -keyout server.key -out server.crt
         echo ssl = on >>postgresql.conf
         cp server.crt theirs
         echo ssl_ca_file = theirs >>postgresql.conf
         echo host all all 127.0.0.0/8 scram-sha-256 >pg_hba.conf
         echo local all all peer >>pg_hba.conf'",
        pgdata.display(),
        postgres_bin_dir().display()
    );
    let prepared = Command::new("sh").args(["-c", &prepare]).output().unwrap();
    assert!(prepared.status.success(), "{prepared:?}");
    let mut nodes = form_cluster(nodes, &[&TOLERANT_LEASE[..], &["--adopt", pgdata.to_str().unwrap()]].concat());
    nodes[0].sql("create role shop login password 'secret'");
    nodes[0].json(&["pool", "enable"]);
    let _target = enable_backups(&nodes[0], &[]);
    let psql = |node: &TestNode| {
        let mut psql = Command::new("psql");
        psql.args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-h", &node.host, "-p", "6434", "-U", "shop", "postgres"]);
        psql.env("PGPASSWORD", "secret");
        psql
    };
    let mut session = psql(&nodes[1]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut input, mut output) =
        (session.stdin.take().unwrap(), BufReader::new(session.stdout.take().unwrap()).lines());
    let mut query = || {
        writeln!(input, "select 1;").unwrap();
        output.next().expect("psql has exited after an error").unwrap()
    };
    let verifiers = |node: &TestNode| {
        node.sql("select rolpassword from pg_authid where rolname like 'hasup%' and rolpassword is not null")
    };
    let before = verifiers(&nodes[0]);
    assert!(before.lines().count() >= 4, "the nodes and the pool have passwords: {before}");
    assert_eq!(query(), "1");

    nodes[2].json(&ROTATE);
    assert_eq!(query(), "1");
    wait_until(TIMEOUT, || {
        let now = verifiers(&nodes[0]);
        require!(before.lines().all(|old| !now.contains(old)), "a password has stayed")
    });
    assert_eq!(query(), "1");
    drop(input);
    session.wait().unwrap();

    fail_over(&mut nodes, |active| drop(active.sql("create table rotated ()")));
    for node in &nodes {
        wait_until(TIMEOUT, || {
            let ended = psql(node).args(["-c", "select 1"]).output().unwrap();
            require!(ended.status.success(), "{ended:?}")
        });
    }
    wait_until_restorable(&nodes[0], now_ms());
    let check = wait_for_check(&nodes[0], "no problem", |ended| ended.code == Some(0));
    assert_eq!(nodes[0].json(&["status"])["operations"], Value::Array(Vec::new()), "{check:?}");
}
