//! Tests that `hasup destroy` says when it deletes the only copy of the data.

use raft_tests::program::skip;

use crate::node::{TOLERANT_LEASE, TestNode, form_cluster, subnet_skip_reason};

#[test]
#[ignore = "full"]
fn destroy_on_the_survivor_of_a_recovery_names_the_only_copy() {
    if let Some(why) = subnet_skip_reason() {
        return skip("destroy_on_the_survivor_of_a_recovery_names_the_only_copy", &why);
    }
    let [mut one, mut two, mut last] = form_cluster(TestNode::three_in_subnet(195), &TOLERANT_LEASE);
    let in_healthy_cluster = one.hasup(&["destroy"]);
    in_healthy_cluster.assert_fails(3, &["`hasup leave` first"]);
    assert!(!in_healthy_cluster.err.contains("only copy"), "{in_healthy_cluster:?}");

    one.kill();
    two.kill();
    last.wait_for_status("two lost nodes", |status| {
        let nodes = status["nodes"].as_array().into_iter().flatten();
        status["cluster"]["majority"] == false && nodes.filter(|node| node["is_reachable"] == true).count() == 1
    });
    last.hasup(&["destroy", "--yes"])
        .assert_fails(3, &["If they are lost, this is the only copy", "Nothing was deleted"]);
    one.hasup(&["destroy"]).assert_fails(3, &["Unless its cluster has another node, this is the only copy"]);

    last.json(&["recover", "--off", "n1,n2"]);
    last.wait_for_status("writes", |status| status["active_ready"] == true);
    last.hasup(&["leave", "--yes"]).assert_fails(3, &["only copy"]);
    last.hasup(&["destroy"]).assert_fails(3, &["This is the only copy of the database and the key-value store"]);
    let destroyed = last.hasup(&["destroy", "--yes"]);
    assert!(destroyed.code == Some(0) && destroyed.out.contains("This was the only copy"), "{destroyed:?}");
    last.wait_for_exit();
}
