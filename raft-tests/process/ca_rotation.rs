//! Tests of `hasup ca rotate`, with clients that verify the nodes against a pinned CA.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hasup_api::status::format_unix_time;
use hasup_base::sys::clock::wall_now;
use raft_tests::program::{acquire_test_slot, namespace_skip_reason, skip};
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::Value;

use crate::network::TestNetwork;
use crate::node::{
    TestNode, fail_over, find_active, form_cluster, postgres_bin_dir, subnet_skip_reason, wait_until_all_are_healthy,
};

const TIMEOUT: Duration = Duration::from_secs(60);
const WARNING: &str = "the CA is being rotated";

fn read_ca_file(node: &TestNode) -> String {
    fs::read_to_string(node.data_dir().join("tls/ca.crt")).unwrap()
}

fn warnings(status: &Value) -> String {
    status["cluster"]["warnings"].to_string()
}

/// Returns the clients that succeed on each node if they trust only the certificates in `ca`.
fn working_clients(network: &TestNetwork, nodes: &[TestNode], ca: &Path) -> Vec<String> {
    let try_node = |(index, node): (usize, &TestNode)| {
        let (ca, password) = (ca.display(), node.data_dir().join("postgres/app.password"));
        let database =
            format!("host={} port={} user=app sslmode=verify-full sslrootcert={ca}", node.host, node.ports[2]);
        let script = format!(
            "PGPASSWORD=$(cat {}) psql -XAtq '{database}' -c 'select 1' >/dev/null && printf 'psql '
             curl -sf --cacert {ca} https://{}/v1/ca >/dev/null && printf 'api '
             curl -sf --cacert {ca} https://localhost:8501/v1/status/leader >/dev/null && printf consul
             true",
            password.display(),
            node.api_address()
        );
        network.run_on_machine(index + 1, &script)
    };
    nodes.iter().enumerate().map(try_node).collect()
}

#[test]
#[ignore = "extended"]
fn clients_of_the_old_ca_work_through_failovers_and_until_the_overlap_ends() {
    if let Some(why) = subnet_skip_reason().or_else(namespace_skip_reason) {
        return skip("clients_of_the_old_ca_work_through_failovers_and_until_the_overlap_ends", &why);
    }
    let _slot = acquire_test_slot();
    let (network, mut nodes) = (TestNetwork::new(120), TestNode::three_in_subnet(120));
    nodes.iter_mut().zip(1..).for_each(|(node, number)| network.attach(node, number));
    let mut nodes = form_cluster(nodes, &["--options", "check_ttl_multiplier=3"]);
    let (old, both) = (nodes[0].folder.path().join("old.crt"), nodes[0].folder.path().join("both.crt"));
    let old_ca = read_ca_file(&nodes[0]);
    fs::write(&old, &old_ca).unwrap();
    let wait_for_clients = |nodes: &[TestNode], ca: &Path, expected: &str| {
        wait_until(TIMEOUT, || {
            let working = working_clients(&network, nodes, ca);
            require!(working.iter().all(|names| names == expected), "with {}: {working:?}", ca.display())
        });
    };
    const ALL: &str = "psql api consul";

    let before = wall_now().as_secs();
    nodes[1].json(&["ca", "rotate", "--overlap", "1h"]);
    let possible_ends = before + 3600..=wall_now().as_secs() + 3600;
    nodes[2].json(&["ca", "rotate"]);
    for node in &nodes {
        node.wait_for_status("both CAs", |_| read_ca_file(node).matches("BEGIN CERT").count() == 2);
        let status = node.wait_for_status("the warning", |it| warnings(it).contains(WARNING));
        let is_shown = |end| warnings(&status).contains(&format!("work until {}", format_unix_time(end)));
        assert!(possible_ends.clone().any(is_shown), "a repeated command moves no end: {status}");
    }
    fs::write(&both, read_ca_file(&nodes[0])).unwrap();
    let bundle = nodes[0].folder.path().join("bundle");
    fs::write(&bundle, nodes[0].hasup(&["ca", "export"]).out).unwrap();
    nodes[0].hasup(&["ca", "import", bundle.to_str().unwrap()]).assert_fails(3, &["being rotated"]);
    for _ in 0..2 {
        fail_over(&mut nodes, |_| ());
        wait_for_clients(&nodes, &old, ALL);
    }
    wait_for_clients(&nodes, &both, ALL);

    // The overlap ends by itself while a node is down. The old CA stays trusted until that node has a new certificate.
    if find_active(&nodes) == 2 {
        nodes[0].json(&["switchover", "--to", &nodes[0].name]);
        wait_until_all_are_healthy(&nodes);
    }
    let generation = nodes[0].json(&["status"])["cluster"]["generation"].clone();
    nodes[2].kill();
    nodes[0].wait_for_status("a Raft leader", |_| nodes[0].hasup(&["ca", "rotate", "--overlap", "2s"]).code == Some(0));
    nodes[0].wait_for_status("the wait for n3", |status| warnings(status).contains("the certificates of n3."));
    wait_for_clients(&nodes[..2], &old, "");
    wait_for_clients(&nodes[..2], &both, ALL);
    assert!(read_ca_file(&nodes[0]).contains(&old_ca));
    nodes[2].run();
    let wait_until_dropped = |nodes: &[TestNode; 3], former: &str| {
        for node in nodes {
            node.wait_for_status("the end of the rotation", |status| {
                !read_ca_file(node).contains(former)
                    && status.is_object()
                    && !status["cluster"].to_string().contains(WARNING)
            });
        }
        wait_until_all_are_healthy(nodes);
    };
    wait_until_dropped(&nodes, &old_ca);
    wait_for_clients(&nodes, &both, ALL);
    wait_for_clients(&nodes, &old, "");

    // A compromised CA is replaced at once.
    let second_ca = read_ca_file(&nodes[0]);
    nodes[0].json(&["ca", "rotate"]);
    let status = nodes[0].wait_for_status("a note", |it| it["cluster"]["notes"].to_string().contains(WARNING));
    assert!(!warnings(&status).contains(WARNING), "most of the overlap is left: {status}");
    nodes[1].json(&["ca", "rotate", "--finish"]);
    wait_until_dropped(&nodes, &second_ca);
    wait_for_clients(&nodes, &both, "");
    wait_for_clients(&nodes, &nodes[0].data_dir().join("tls/ca.crt"), ALL);
    assert_eq!(nodes[0].json(&["status"])["cluster"]["generation"], generation, "no rotation caused a failover");

    // The nodes replicate with their new certificates, and a new node can join.
    fail_over(&mut nodes, |active| drop(active.sql("create table rotated ()")));
    let mut fourth = TestNode::new(4);
    network.attach(&mut fourth, 4);
    fourth.join(&nodes[0], nodes[0].json(&["token", "create"])["join_token"].as_str().unwrap());
}

#[test]
#[ignore = "full"]
fn adopted_ca_file_follows_a_rotation_and_finishing_twice_starts_no_other() {
    if let Some(why) = subnet_skip_reason() {
        return skip("adopted_ca_file_follows_a_rotation_and_finishing_twice_starts_no_other", &why);
    }
    let _slot = acquire_test_slot();
    let [mut node, ..] = TestNode::three_in_subnet(134);
    let pgdata = node.folder.path().join("adopted");
    // The server's own certificate is removed after the adoption, so that the node presents the cluster's.
    let prepare = format!(
        "install -d -o postgres -m 700 {0} && cd {0} && runuser -u postgres -- sh -ec '
         {1}/initdb -N -D .
         openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=theirs -keyout server.key -out server.crt
         cp server.crt theirs
         echo ssl = on >>postgresql.conf
         echo ssl_ca_file = theirs >>postgresql.conf'",
        pgdata.display(),
        postgres_bin_dir().display()
    );
    let prepared = Command::new("sh").args(["-c", &prepare]).output().unwrap();
    assert!(prepared.status.success(), "{prepared:?}");
    node.start(&["--adopt", pgdata.to_str().unwrap()]);
    node.stop();
    fs::remove_file(pgdata.join("server.crt")).unwrap();
    node.run();
    node.wait_for_status("a primary", |status| status["active_ready"] == true);
    let named = node.json(&["dsn"])["ca_file"].as_str().unwrap().to_owned();
    let (old, theirs) = (read_ca_file(&node), fs::read_to_string(pgdata.join("theirs")).unwrap());
    assert_eq!(fs::read_to_string(&named).unwrap(), format!("{old}{theirs}"));

    node.json(&["ca", "rotate"]);
    node.json(&["ca", "rotate", "--finish"]);
    node.wait_for_status("the end of the rotation", |status| {
        !read_ca_file(&node).contains(&old) && status.is_object() && !status["cluster"].to_string().contains(WARNING)
    });
    let new = read_ca_file(&node);
    wait_until(TIMEOUT, || {
        require!(fs::read_to_string(&named).unwrap() == format!("{new}{theirs}"), "{named} is stale")
    });
    let verify = format!(
        "openssl s_client -starttls postgres -connect {}:{} -CAfile {named} -verify_return_error </dev/null",
        node.host, node.ports[2]
    );
    wait_until(TIMEOUT, || {
        let ended = Command::new("sh").args(["-c", &verify]).output().unwrap();
        require!(ended.status.success(), "{ended:?}")
    });

    wait_until(TIMEOUT, || {
        let ended = node.hasup(&["ca", "rotate", "--finish"]);
        require!(ended.code == Some(0) && ended.out.contains("No rotation"), "{ended:?}")
    });
    assert!(!node.json(&["status"])["cluster"].to_string().contains(WARNING));
    assert_eq!(read_ca_file(&node), new);
}
