//! Tests of a join that takes the database from the backups. The active node's own statistics are the evidence.

use std::fs;
use std::time::Duration;

use raft_tests::program::{acquire_test_slot, skip};
use raft_tests::wait::wait_for_true;

use crate::backup::{backup_skip_reason, enable_backups, now_ms, wait_until_restorable};
use crate::node::{TestNode, wait_for_check};

const CONTENTS: &str = "select count(*), sum(hashtext(filler)) from bulk";

fn join(node: &mut TestNode, member: &TestNode) {
    let token = member.json(&["token", "create"]);
    node.join(member, token["join_token"].as_str().unwrap());
}

fn base_backups_sent_by(node: &TestNode) -> usize {
    let log = fs::read_to_string(node.data_dir().join("postgres/postgres.log")).unwrap();
    log.matches("received replication command: BASE_BACKUP").count()
}

#[test]
#[ignore = "full"]
fn large_database_is_joined_from_the_backups_or_else_from_the_active_node() {
    if let Some(why) = backup_skip_reason() {
        return skip("large_database_is_joined_from_the_backups_or_else_from_the_active_node", &why);
    }
    let _slot = acquire_test_slot();
    let [mut one, mut two, mut three] = [1, 2, 3].map(TestNode::new);
    one.start(&["--options", "check_ttl_multiplier=5"]);
    one.json(&["postgres", "set", "log_replication_commands=on"]);
    // Nearly empty pages make the database large, with little WAL and a small backup.
    one.sql("create table bulk (filler text) with (fillfactor = 10)");
    one.sql("insert into bulk select repeat(n::text, 100) from generate_series(10000, 45000) as n");
    let target = enable_backups(&one, &[]);
    wait_until_restorable(&one, now_ms());
    one.sql("insert into bulk values ('after the backup')");
    one.sql("alter system set work_mem = '7MB'");

    join(&mut two, &one);
    assert_eq!(base_backups_sent_by(&one), 0, "{}", two.log());
    assert_eq!(two.sql("show work_mem"), "7MB");
    one.sql("insert into bulk values ('after the join')");
    wait_for_true("the same rows", Duration::from_secs(60), || two.sql(CONTENTS) == one.sql(CONTENTS));
    assert!(one.hasup(&["history"]).out.contains("the database of n2 was restored from the backup"));

    let files = std::process::Command::new("find").arg(target.path()).args(["-size", "+100k", "-delete"]).status();
    assert!(files.unwrap().success());
    join(&mut three, &one);
    assert_eq!(base_backups_sent_by(&one), 1, "{}", three.log());
    assert!(one.hasup(&["history"]).out.contains("could not be used instead"));
    wait_for_check(&one, "three voters", |check| !check.out.contains("cannot vote"));
    one.json(&["switchover", &two.name]);
    two.sql("insert into bulk values ('after the switchover')");
    wait_for_true("the same rows", Duration::from_secs(60), || three.sql(CONTENTS) == two.sql(CONTENTS));
}
