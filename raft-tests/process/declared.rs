//! Tests that `hasup join`, run as root, copies the cluster's declarations if the join token vouches for them.
//! Differences between nodes are reported, and `hasup config pull` resolves them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use raft_tests::program::{NEEDS_IPV4, acquire_test_slot, postgres_skip_reason, skip, uses_ipv6};
use serde_json::Value;

use crate::node::{
    TOLERANT_LEASE, TestNode, form_cluster, is_healthy_cluster, poll_delay, problem_with_code, read_tree,
    wait_for_check,
};
use crate::services::RootProcess;

const READER_SERVICE: &str =
    "[[service]]\nname = \"reader\"\nruns = \"everywhere\"\ncommand = [\"/bin/sleep\", \"1000\"]\nuser = \"nobody\"\n";

/// Returns a test node that reads its declarations from its own directory, never from the machine's.
fn node_with_own_declarations(number: u8) -> TestNode {
    let mut node = TestNode::new(number);
    node.environment.push(("HASUP_DECLARED_DIR", node.folder.path().to_owned()));
    node
}

fn read_node_file(node: &TestNode, name: &str) -> String {
    fs::read_to_string(node.folder.path().join(name)).unwrap_or_default()
}

fn reports_different_declarations(status: &Value, nodes: &str) -> bool {
    let warnings = status["cluster"]["warnings"].as_array().map_or(&[][..], Vec::as_slice);
    let told = format!("declared.toml on {nodes} differs");
    warnings.iter().any(|warning| warning.as_str().is_some_and(|warning| warning.contains(&told)))
}

#[test]
fn declarations_are_copied_on_join_and_by_config_pull() {
    let name = "declarations_are_copied_on_join_and_by_config_pull";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let [mut one, mut two, mut three] = [172, 173, 174].map(node_with_own_declarations);
    let started = one.start(&TOLERANT_LEASE);
    fs::write(one.folder.path().join("declared.toml"), READER_SERVICE.replace("runs", "rins")).unwrap();
    let root_of_one = RootProcess::start(&one);
    one.wait_for_status("the mistake", |status| status["mistakes"].as_array().is_some_and(|all| !all.is_empty()));
    let told = one.hasup(&["services"]);
    assert!(told.out.contains("nothing of it runs") && told.out.contains("rins"), "{told:?}");
    one.hasup(&["config", "check"]).assert_fails(2, &["declared.toml", "rins", "systemctl reload hasup-root"]);
    fs::write(one.folder.path().join("declared.toml"), READER_SERVICE).unwrap();
    root_of_one.reload();
    one.wait_for_status("the service", |status| status["services"].as_array().is_some_and(|all| all.len() == 1));
    assert_eq!(one.hasup(&["config", "check"]).code, Some(0));

    // The token vouches for the declarations, so no confirmation is needed.
    let token = one.json(&["token", "create"]);
    two.join(&one, token["join_token"].as_str().unwrap());
    two.wait_for_status("the declared services", |_| !read_node_file(&two, "declared.toml").is_empty());
    assert_eq!(read_node_file(&two, "declared.toml"), READER_SERVICE, "{}", two.log());
    let _root_of_two = RootProcess::start(&two);
    let key = read_node_file(&two, "root.key");
    assert!(key.len() > 64 && key == read_node_file(&one, "root.key"));
    let mode = fs::metadata(two.folder.path().join("root.key")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let is_key = |(_, bytes): &(_, Vec<u8>)| bytes.windows(64).any(|part| part == key.trim().as_bytes());
    assert!(!read_tree(&two.data_dir()).iter().any(is_key), "the daemon was shown root's key");

    // A daemon printed this token, so an operator would have to confirm the declarations, and there is no terminal.
    three.join(&one, started["join_token"].as_str().unwrap());
    let _root_of_three = RootProcess::start(&three);
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    two.wait_for_status("word of the third node", |status| reports_different_declarations(status, &three.name));
    assert_eq!(read_node_file(&three, "declared.toml"), "");
    assert!(three.log().contains("run `hasup config pull`"), "{}", three.log());
    three.hasup(&["config", "pull"]).assert_fails(3, &["\n+ name = \"reader\"\n", "was not changed"]);
    assert_eq!(three.json(&["config", "pull", "--yes"])["changed"], true);
    assert_eq!(read_node_file(&three, "declared.toml"), READER_SERVICE);

    let more = READER_SERVICE.replace("reader", "writer") + READER_SERVICE;
    fs::write(one.folder.path().join("declared.toml"), &more).unwrap();
    let others = format!("{} and {}", two.name, three.name);
    one.wait_for_status("word of both", |status| reports_different_declarations(status, &others));
    let checked = wait_for_check(&two, "the difference", |ended| ended.out.contains(&others));
    assert!(checked.code == Some(1) && checked.out.contains("hasup config pull"), "{checked:?}");
    // An edit that leaves the files different must not interrupt the warning, which is renewed every five seconds.
    fs::write(two.folder.path().join("declared.toml"), format!("# edited\n{READER_SERVICE}")).unwrap();
    let edited_at = Instant::now();
    while edited_at.elapsed() < Duration::from_secs(7) {
        let status = one.json(&["status"]);
        assert!(reports_different_declarations(&status, &others), "{status}");
        poll_delay();
    }
    one.hasup(&["config", "pull"]).assert_fails(3, &["is the active node"]);
    for node in [&two, &three] {
        assert_eq!(node.json(&["config", "pull", "--yes"])["changed"], true);
        assert_eq!(read_node_file(node, "declared.toml"), more);
        assert_eq!(node.json(&["config", "pull"])["changed"], false);
    }
    let is_read = |status: &Value| status["services"].as_array().is_some_and(|services| services.len() == 2);
    two.wait_for_status("the new service", is_read);
    one.wait_for_status("no difference", |status| {
        is_healthy_cluster(status) && !status["cluster"]["warnings"].to_string().contains("declared")
    });
}

#[test]
#[ignore = "full"]
fn declarations_that_cannot_be_compared_are_reported() {
    if let Some(why) = postgres_skip_reason() {
        return skip("declarations_that_cannot_be_compared_are_reported", &why);
    }
    let _place = acquire_test_slot();
    let nodes = form_cluster([175, 176, 177].map(node_with_own_declarations), &TOLERANT_LEASE);
    let (file, name) = (nodes[2].folder.path().join("declared.toml"), &nodes[2].name);
    fs::write(&file, "# Only this node has the file.\n").unwrap();
    nodes[0].wait_for_status("the difference", |status| reports_different_declarations(status, name));

    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    nodes[0].wait_for_status("the unreadable file", |status| {
        let problem = problem_with_code(status, "declarations_unchecked");
        assert!(problem.is_some() || reports_different_declarations(status, name), "{status}");
        problem.is_some_and(|problem| problem["subject"]["node"] == name.as_str())
    });
    for node in &nodes {
        wait_for_check(node, "the advice", |check| check.code == Some(1) && check.out.contains("`chmod 644 "));
    }

    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    nodes[0].wait_for_status("the difference again", |status| {
        let is_different = reports_different_declarations(status, name);
        assert!(is_different || problem_with_code(status, "declarations_unchecked").is_some(), "{status}");
        is_different
    });
    fs::remove_file(&file).unwrap();
    for node in &nodes {
        wait_for_check(node, "equal declarations", |check| check.code == Some(0));
    }
}
