//! Test that a node whose mirrored directory holds files joins only if the operator allows it, or from a script.

use std::fs;
use std::process::{Command, Stdio};

use raft_tests::program::{NEEDS_IPV4, acquire_test_slot, postgres_skip_reason, skip, uses_ipv6};

use crate::node::{TestNode, read_tree};

/// Runs `hasup join` on `node` at a terminal, and returns its output. A join that passes the check of the directories
/// ends too, because the cluster refuses its `--options`.
fn try_join_at_terminal(node: &TestNode, member: &TestNode, token: &str, more: &str) -> String {
    let [peer, api, _] = node.ports;
    let line = format!(
        "timeout --foreground 60 {} join {} --foreground --token {token} --node-name {} --host-ip {} \
         --peer-port {peer} --api-port {api} --options role_changes_per_hour=77 {more}",
        node.command_prefix(),
        member.peer_address(),
        node.name,
        node.host
    );
    let mut script = Command::new("script");
    script.args(["-qec", &line, "/dev/null"]).envs(node.environment.iter().cloned()).stdin(Stdio::null());
    let ended = script.output().unwrap();
    assert_eq!(ended.status.code(), Some(3), "{ended:?}");
    String::from_utf8(ended.stdout).unwrap()
}

#[test]
fn join_with_files_in_a_mirrored_directory_is_refused_at_a_terminal() {
    const NOT_EMPTY: &str = "uploads is not empty";
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("join_with_files_in_a_mirrored_directory_is_refused_at_a_terminal", &why);
    }
    let _slot = acquire_test_slot();
    let [mut one, mut two, mut three] = TestNode::three_in_subnet(128).map(|mut node| {
        node.environment.push(("HASUP_DECLARED_DIR", node.folder.path().to_owned()));
        node
    });
    // Only the cluster knows that this directory is mirrored.
    let uploads = two.folder.path().join("uploads");
    let declared = format!("[[files]]\nname = \"uploads\"\npath = \"{}\"\nexclude = [\"*.tmp\"]\n", uploads.display());
    fs::write(one.folder.path().join("declared.toml"), declared).unwrap();
    one.start(&["--no-postgres"]);
    let created = one.json(&["token", "create"]);
    let token = created["join_token"].as_str().unwrap();
    fs::create_dir_all(uploads.join("old")).unwrap();
    fs::write(uploads.join("old/report"), "only here").unwrap();

    let before = read_tree(two.folder.path());
    let told = try_join_at_terminal(&two, &one, token, "");
    assert!([NOT_EMPTY, "old/report", "--set-aside-files"].iter().all(|words| told.contains(words)), "{told}");
    assert_eq!(read_tree(two.folder.path()), before, "nothing was touched");
    assert_eq!(one.json(&["nodes", "list"]).as_array().unwrap().len(), 1);

    let assert_passes = |node: &TestNode, more: &str, next_refusal: &str| {
        let told = try_join_at_terminal(node, &one, token, more);
        assert!(!told.contains(NOT_EMPTY) && told.contains(next_refusal), "{told}");
    };
    assert_passes(&two, "--set-aside-files", "options differ");
    // A replacement for a member, which has that member's name, is not checked.
    three.name.clone_from(&one.name);
    assert_passes(&three, "", "already has a member called");
    fs::rename(uploads.join("old/report"), uploads.join("old/report.tmp")).unwrap();
    assert_passes(&two, "", "options differ");

    fs::write(uploads.join("report"), "only here").unwrap();
    two.join(&one, token);
    assert!(two.log().lines().any(|line| line.starts_with("warning:") && line.contains(NOT_EMPTY)), "{}", two.log());
}
