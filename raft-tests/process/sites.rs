//! Tests of two sites on real nodes, with PostgreSQL's own views as evidence. `raft-tests/sim/sites.rs` has more faults.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use raft_tests::program::{acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip};
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::Value;

use crate::backup::{enable_backups, now_ms, restore_rows_by_hand, wait_until_restorable};
use crate::major_upgrade::Writer;
use crate::network::TestNetwork;
use crate::node::{TOLERANT_LEASE, TestNode, find_active, wait_for_check};

const TIMEOUT: Duration = Duration::from_secs(120);
const HAS_OTHER_SITE: &str = "select count(*) > 0 from pg_stat_replication where usename = 'hasup_site'";

/// Two paired sites, each on a machine of its own. Their nodes have the same names. The east site writes at first.
struct Pair {
    east: Vec<TestNode>,
    west: Vec<TestNode>,
    network: TestNetwork,
}

impl Pair {
    /// Starts the east site, runs `prepare` on its first node, and pairs the west site with it. Moves this thread to
    /// where it reaches both. Returns `None` if the test `name` cannot run here.
    fn start(name: &str, number: u8, sizes: [u8; 2], prepare: impl FnOnce(&TestNode)) -> Option<Self> {
        if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
            skip(name, &why);
            return None;
        }
        let network = TestNetwork::new(number);
        let [east, west] = [1, 2].map(|machine| new_nodes(&network, machine, sizes[machine - 1]));
        network.enter();
        let mut pair = Self { east, west, network };

        form_site(&mut pair.east, &[]);
        pair.east[0].sql_in("app", "set role app; create table written (id bigserial primary key)");
        prepare(&pair.east[0]);
        follow(&mut pair.west, &pair.east[0]);
        pair.wait_until_ok();
        Some(pair)
    }

    fn nodes(&self) -> impl Iterator<Item = &TestNode> {
        self.east.iter().chain(&self.west)
    }

    fn cut_link(&self) {
        self.network.set_isolated([1, 2], true);
    }

    fn restore_link(&self) {
        self.network.set_isolated([1, 2], false);
    }

    #[track_caller]
    fn wait_until_ok(&self) {
        for node in self.nodes() {
            wait_for_check(node, "no problem", |check| check.code == Some(0));
        }
    }

    /// Returns a value for each node that changes with each base backup.
    fn copies(&self) -> Vec<SystemTime> {
        let copied_at = |node: &TestNode| fs::metadata(node.data_dir().join("pgdata/PG_VERSION"))?.modified();
        self.nodes().map(|node| copied_at(node).unwrap()).collect()
    }

    /// Waits until every node has `rows`.
    #[track_caller]
    fn wait_for_rows(&self, rows: &BTreeSet<u64>) {
        self.nodes().for_each(|node| wait_for_rows(node, rows));
    }
}

fn new_nodes(network: &TestNetwork, machine: usize, count: u8) -> Vec<TestNode> {
    let new_node = |number: u8| {
        let mut node = TestNode::new(number);
        network.attach_beside_others(&mut node, machine, 10 * machine + usize::from(number));
        node
    };
    (1..=count).map(new_node).collect()
}

fn form_site(nodes: &mut [TestNode], flags: &[&str]) {
    let (first, others) = nodes.split_first_mut().unwrap();
    let started = first.start(&[&TOLERANT_LEASE, flags].concat());
    for node in others {
        node.join(first, started["join_token"].as_str().unwrap());
    }
}

/// Saves a token of the cluster of `member` for `node`, and returns the file's path.
fn save_token(node: &TestNode, member: &TestNode) -> String {
    let file = node.folder.path().join("site-token");
    fs::write(&file, member.json(&["token", "create"])["join_token"].as_str().unwrap()).unwrap();
    file.display().to_string()
}

fn follow(nodes: &mut [TestNode], member: &TestNode) {
    let token = save_token(&nodes[0], member);
    form_site(nodes, &["--follow", &member.peer_address(), "--token-file", &token]);
}

/// Runs `arguments` with psql as superuser in the database `app`, and returns the output if that succeeds.
fn try_psql(node: &TestNode, arguments: &[&str]) -> Option<String> {
    let mut psql = Command::new("psql");
    psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-U", "postgres", "-d", "app", "-h"])
        .arg(node.data_dir().join("sock"));
    let output = psql.args(["-p", &node.ports[2].to_string()]).args(arguments).output().unwrap();
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns whether the PostgreSQL of `node` commits the row `id`.
fn commits(node: &TestNode, id: u64) -> bool {
    try_psql(node, &["-c", &format!("insert into written values ({id})")]).is_some()
}

/// Returns whether a load balancer would send writes to `node`.
fn claims_to_be_primary(node: &TestNode) -> bool {
    let url = format!("https://{}/primary", node.api_address());
    Command::new("curl").args(["-fsk", "--noproxy", "*", &url]).output().unwrap().status.success()
}

fn rows_of(node: &TestNode) -> BTreeSet<u64> {
    let ids = try_psql(node, &["-c", "select id from written"]).unwrap_or_default();
    ids.lines().map(|id| id.parse().unwrap()).collect()
}

#[track_caller]
fn wait_for_rows(node: &TestNode, rows: &BTreeSet<u64>) {
    wait_until(TIMEOUT, || {
        let present = rows_of(node);
        require!(present.is_superset(rows), "{} lacks {:?}", node.host, rows.difference(&present).collect::<Vec<_>>())
    });
}

#[track_caller]
fn wait_for_result(node: &TestNode, query: &str, expected: &str) {
    wait_until(TIMEOUT, || {
        let result = try_psql(node, &["-c", query]);
        require!(result.as_deref() == Some(expected), "`{query}` is {result:?} on {}", node.host)
    });
}

/// Waits until `hasup site` on `node` shows a state that `is_expected`, and returns it.
#[track_caller]
fn wait_for_site(node: &TestNode, what: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
    node.wait_for_status(what, |status| status["me"] == node.name.as_str() && is_expected(&status["site"]))["site"]
        .take()
}

#[track_caller]
fn wait_for_role(node: &TestNode, role: &str) -> Value {
    wait_for_site(node, role, |site| site["role"] == role)
}

/// Returns the index of the node that streams from the other site, once hasup and PostgreSQL agree on it.
#[track_caller]
fn find_receiver(nodes: &[TestNode], asked: usize) -> usize {
    let streams = "select conninfo like '%hasup_site%' and status = 'streaming' from pg_stat_wal_receiver";
    wait_until(TIMEOUT, || {
        let site = wait_for_role(&nodes[asked], "following");
        let named = nodes.iter().position(|node| site["receiver"] == node.name.as_str());
        named.filter(|it| try_psql(&nodes[*it], &["-c", streams]).as_deref() == Some("t")).ok_or(site.to_string())
    })
}

/// Loads the rows that the site `loser` offers with `hasup salvage` into `writer`.
#[track_caller]
fn load_salvage(loser: &[TestNode], writer: &TestNode) {
    let found = wait_until(TIMEOUT, || {
        let listed = loser[0].json(&["salvage"]);
        let found = listed["found"].as_array().unwrap().iter().filter(|found| found["tables"][0].is_object());
        found.max_by_key(|found| found["id"].as_str()).cloned().ok_or(listed.to_string())
    });
    let holder = loser.iter().find(|node| found["node"] == node.name.as_str()).unwrap();
    let file = writer.folder.path().join("rows.sql");
    fs::write(&file, holder.hasup(&["salvage", "export", found["id"].as_str().unwrap()]).out).unwrap();
    assert!(try_psql(writer, &["-f", file.to_str().unwrap()]).is_some());
}

/// Has `asked` order a site switchover, and asserts that only the site `next` accepts writes afterwards.
#[track_caller]
fn switch_over(asked: &TestNode, former: &[TestNode], next: &[TestNode], writer: &Writer) {
    wait_for_site(asked, "readiness", |site| site["takeover_obstacle"].is_null());
    asked.json(&["site", "switchover"]);
    assert_eq!(next[find_active(next)].sql("select pg_is_in_recovery()"), "f");
    assert!(!former.iter().any(|node| commits(node, 0)));
    writer.wait_for_more_rows();
}

/// Promotes the west site while the east one still writes behind a cut link. Asserts that the east site then follows
/// without a new copy, and offers exactly the rows that it has not sent.
fn lose_east_site_and_let_it_return(pair: &Pair) {
    let copies = pair.copies();
    let (east, west) = (&pair.east[find_active(&pair.east)], &pair.west[0]);
    assert!(commits(east, 1_000_000));
    pair.wait_for_rows(&[1_000_000].into());
    west.hasup(&["site", "promote", "--accept-loss"]).assert_fails(3, &["responds as the writer"]);

    pair.cut_link();
    assert!(commits(east, 1_000_001));
    for node in [east, west] {
        wait_for_site(node, "the silence", |site| site["takeover_obstacle"].is_string());
    }
    west.hasup(&["site", "promote"]).assert_fails(3, &["newest commit", "--accept-loss"]);
    assert!(!commits(west, 0));
    west.json(&["site", "promote", "--accept-loss"]);
    let west = &pair.west[find_active(&pair.west)];
    assert!(commits(west, 1_000_002));
    wait_for_check(west, "a warning about the other site", |check| check.code != Some(0));

    // The east site's own commits are newer than the west site's last one, and must not pass for it.
    let arrived_by = now_ms();
    sleep(Duration::from_millis(50));
    assert!(commits(east, 1_000_003));
    pair.restore_link();
    wait_until(TIMEOUT, || {
        let newest_ms = east.json(&["site"])["newest_commit_ms"].as_u64();
        let has_arrived = rows_of(east).contains(&1_000_002);
        assert!(has_arrived || newest_ms.is_none_or(|at_ms| at_ms <= arrived_by), "an own commit counts as arrived");
        require!(has_arrived, "the east site does not follow")
    });
    pair.wait_for_rows(&[1_000_002].into());
    assert!(pair.nodes().all(|node| rows_of(node).is_disjoint(&[1_000_001, 1_000_003].into())));
    assert!(!pair.east.iter().any(|node| commits(node, 0)));
    load_salvage(&pair.east, west);
    pair.wait_for_rows(&(1_000_000..=1_000_003).collect());
    assert_eq!(pair.copies(), copies);
}

#[test]
#[ignore = "extended"]
fn writes_move_to_the_other_site_and_a_lost_site_returns() {
    let _slot = acquire_test_slot();
    let Some(pair) = Pair::start("writes_move_to_the_other_site_and_a_lost_site_returns", 171, [1, 1], |_| ()) else {
        return;
    };
    let (east, west) = (&pair.east[0], &pair.west[0]);
    let copies = pair.copies();
    assert_eq!([east, west].map(claims_to_be_primary), [true, false]);

    assert_eq!(west.hasup(&["kv", "get", "hasup/next_master"]).out.trim(), "");
    assert_eq!(west.json(&["site"])["not_followed"], serde_json::json!([]));

    // The string of either site reaches both.
    let writer = Writer::start(west, &[]);
    switch_over(east, &pair.east, &pair.west, &writer);
    assert_eq!([east, west].map(claims_to_be_primary), [false, true]);
    switch_over(east, &pair.west, &pair.east, &writer);
    pair.wait_for_rows(&writer.stop().rows);
    assert_eq!(pair.copies(), copies);

    lose_east_site_and_let_it_return(&pair);
}

#[test]
#[ignore = "full"]
fn sites_follow_through_failovers_and_ten_switchovers_without_a_new_copy() {
    let _slot = acquire_test_slot();
    let name = "sites_follow_through_failovers_and_ten_switchovers_without_a_new_copy";
    let Some(mut pair) = Pair::start(name, 172, [3, 3], |_| ()) else { return };
    let copies = pair.copies();
    let writer = Writer::start(&pair.east[0], &[]);

    pair.east[0].kill();
    let active = 1 + find_active(&pair.east[1..]);
    assert!(commits(&pair.east[active], 2_000_000));
    pair.west.iter().for_each(|node| wait_for_rows(node, &[2_000_000].into()));
    pair.east[0].run();

    let receiver = find_receiver(&pair.west, 0);
    let other = (receiver + 1) % 3;
    pair.west[receiver].kill();
    assert!(commits(&pair.east[active], 2_000_001));
    wait_for_rows(&pair.west[other], &[2_000_001].into());
    assert_ne!(find_receiver(&pair.west, other), receiver);
    pair.west[receiver].run();
    pair.wait_until_ok();

    pair.west[0].json(&["switchover", &pair.west[receiver].name]);
    assert_eq!(find_receiver(&pair.west, 0), receiver);

    for round in 0..5 {
        switch_over(&pair.east[round % 3], &pair.east, &pair.west, &writer);
        switch_over(&pair.east[round % 3], &pair.west, &pair.east, &writer);
    }
    pair.wait_for_rows(&writer.stop().rows);
    pair.wait_until_ok();
    assert_eq!(pair.copies(), copies);

    lose_east_site_and_let_it_return(&pair);
}

#[test]
#[ignore = "full"]
fn settings_access_rules_and_passwords_follow_the_writing_site() {
    let _slot = acquire_test_slot();
    let prepare = |east: &TestNode| {
        east.json(&["postgres", "set", "shared_preload_libraries=pg_stat_statements", "max_connections=230"]);
        east.json(&["postgres", "restart"]);
        east.json(&["switchover", "n1"]);
        east.sql("create extension pg_stat_statements; create role guest login password 'secret'");
        let file = east.folder.path().join("roles.toml");
        fs::write(&file, "[databases.shop]\n").unwrap();
        east.json(&["postgres", "apply", file.to_str().unwrap()]);
    };
    let name = "settings_access_rules_and_passwords_follow_the_writing_site";
    let Some(pair) = Pair::start(name, 173, [3, 1], prepare) else { return };
    let (east, west) = (&pair.east[0], &pair.west[0]);
    let admits = |dsn: &str| Command::new("psql").args(["-XAtwc", "select 1", dsn]).output().unwrap().status.success();
    let uri =
        |node: &TestNode, flags: &[&str]| node.json(&[&["dsn"], flags].concat())["uri"].as_str().unwrap().to_owned();
    let guest = format!("host={} port={} user=guest password=secret dbname=postgres", west.host, west.ports[2]);
    assert_eq!(west.sql("show max_connections"), "230");
    assert_eq!(west.sql("select count(*) > 0 from pg_stat_statements"), "t");
    assert!(admits(&guest) && admits(&uri(west, &["--user", "shop"])));

    west.hasup(&["postgres", "set", "work_mem=9MB"]).assert_fails(3, &["Run the command there"]);
    east.json(&["postgres", "set", "work_mem=7MB"]);
    east.json(&["postgres", "access", "add", "host all guest all reject"]);
    east.json(&["password", "--generate"]);
    wait_for_result(west, "show work_mem", "7MB");
    wait_until(TIMEOUT, || require!(!admits(&guest) && admits(&uri(west, &[])), "a change has not arrived"));

    // A standby stops at a higher limit of its primary, unless it has that limit itself.
    east.json(&["postgres", "set", "max_connections=260"]);
    east.json(&["postgres", "restart"]);
    assert!(commits(&pair.east[find_active(&pair.east)], 900));
    wait_for_rows(west, &[900].into());

    for node in [east, west] {
        node.json(&["ca", "rotate"]);
    }
    east.hasup(&["secret", "rotate", "--yes"]).assert_fails(3, &["unpair"]);
    let writer = Writer::start(west, &[]);
    switch_over(west, &pair.east, &pair.west, &writer);
    pair.wait_for_rows(&writer.stop().rows);
    assert!(!admits(&guest) && admits(&uri(east, &["--user", "shop"])));
    west.json(&["postgres", "set", "work_mem=5MB"]);
    wait_for_result(east, "show work_mem", "5MB");
    pair.wait_until_ok();
}

#[test]
#[ignore = "full"]
fn restarted_site_does_not_write_before_it_knows_the_state_of_the_other() {
    let _slot = acquire_test_slot();
    let name = "restarted_site_does_not_write_before_it_knows_the_state_of_the_other";
    let Some(mut pair) = Pair::start(name, 174, [1, 1], |_| ()) else { return };

    let copies = pair.copies();
    pair.east[0].kill();
    pair.east[0].run();
    find_active(&pair.east);
    assert!(commits(&pair.east[0], 1));
    pair.wait_for_rows(&[1].into());

    pair.east[0].kill();
    pair.cut_link();
    pair.east[0].run();
    wait_for_role(&pair.east[0], "asking");
    wait_for_check(&pair.east[0], "the advice", |check| check.out.contains("hasup site resume"));
    assert!(!commits(&pair.east[0], 0));
    pair.east[0].json(&["site", "resume", "--yes"]);
    assert!(commits(&pair.east[0], 2));

    pair.east[0].kill();
    pair.west[0].json(&["site", "promote", "--accept-loss"]);
    assert!(commits(&pair.west[0], 3));
    pair.restore_link();
    pair.east[0].run();
    wait_until(TIMEOUT, || {
        assert!(!commits(&pair.east[0], 0), "the former site has accepted a write");
        require!(rows_of(&pair.east[0]).contains(&3), "the former site does not follow")
    });
    load_salvage(&pair.east, &pair.west[0]);
    pair.wait_for_rows(&[1, 2, 3].into());

    // The abandoned timeline has a higher number than the writer's.
    pair.wait_until_ok();
    assert_eq!(pair.copies(), copies);
}

#[test]
#[ignore = "full"]
fn switchover_with_a_cut_link_or_a_dead_node_leaves_one_writer() {
    let _slot = acquire_test_slot();
    let name = "switchover_with_a_cut_link_or_a_dead_node_leaves_one_writer";
    let Some(mut pair) = Pair::start(name, 175, [1, 1], |_| ()) else { return };
    let writer = Writer::start(&pair.east[0], &[]);
    let is_primary = |node: &TestNode| try_psql(node, &["-c", "select pg_is_in_recovery()"]).as_deref() == Some("f");

    for (round, delay_ms) in (0..).zip([0, 100, 200, 300, 450, 600, 800, 1100, 1500]) {
        wait_for_site(&pair.east[0], "readiness", |site| site["takeover_obstacle"].is_null());
        let mut order = pair.east[0].command(&["site", "switchover"]).spawn().unwrap();
        sleep(Duration::from_millis(delay_ms));
        match round % 3 {
            0 => pair.cut_link(),
            1 => pair.east[0].kill(),
            _ => pair.west[0].kill(),
        }
        for _ in 0..20 {
            assert!(!(is_primary(&pair.east[0]) && is_primary(&pair.west[0]) && is_primary(&pair.east[0])));
            sleep(Duration::from_millis(200));
        }
        match round % 3 {
            0 => pair.restore_link(),
            1 => pair.east[0].run(),
            _ => pair.west[0].run(),
        }
        order.wait().unwrap();
        writer.wait_for_more_rows();
        pair.wait_until_ok();
    }
    pair.wait_for_rows(&writer.stop().rows);
}

#[test]
#[ignore = "full"]
fn unpaired_site_is_locked_out_and_another_can_follow() {
    let _slot = acquire_test_slot();
    let name = "unpaired_site_is_locked_out_and_another_can_follow";
    let Some(pair) = Pair::start(name, 176, [1, 1], |_| ()) else { return };
    let (east, west) = (&pair.east[0], &pair.west[0]);
    let slots = "select count(*) from pg_replication_slots";
    wait_for_result(east, HAS_OTHER_SITE, "t");
    wait_for_result(east, slots, "1");

    let mut third = new_nodes(&pair.network, 3, 1);
    let token = save_token(&third[0], east);
    third[0]
        .try_start(&["start", "--follow", &east.peer_address(), "--token-file", &token])
        .assert_fails(3, &["unpair"]);

    west.hasup(&["site", "unpair", "--yes"]).assert_fails(3, &["Only a site that writes"]);
    east.json(&["site", "unpair", "--yes"]);
    wait_for_result(east, HAS_OTHER_SITE, "f");
    wait_for_result(east, slots, "0");
    wait_for_result(east, "select count(*) from pg_roles where rolname = 'hasup_site'", "0");
    assert!(commits(east, 1));
    wait_for_check(east, "no problem", |check| check.code == Some(0));
    wait_for_check(west, "the end of the stream", |check| check.code != Some(0));

    follow(&mut third, east);
    wait_for_rows(&third[0], &[1].into());
    assert!(rows_of(west).is_empty());

    west.json(&["site", "promote", "--accept-loss"]);
    west.json(&["site", "unpair", "--yes"]);
    assert!(commits(west, 2) && commits(east, 3));
    wait_for_rows(&third[0], &[3].into());
    wait_for_check(west, "no problem", |check| check.code == Some(0));
}

#[test]
#[ignore = "full"]
fn site_that_has_missed_too_much_wal_neither_blocks_the_writer_nor_claims_to_be_ready() {
    let _slot = acquire_test_slot();
    let prepare = |east: &TestNode| {
        east.json(&["postgres", "set", "max_slot_wal_keep_size=32MB"]);
    };
    let name = "site_that_has_missed_too_much_wal_neither_blocks_the_writer_nor_claims_to_be_ready";
    let Some(mut pair) = Pair::start(name, 177, [1, 1], prepare) else { return };

    pair.west[0].stop();
    let east = &pair.east[0];
    let first_segment = east.sql("select pg_walfile_name(pg_current_wal_lsn())");
    // hasup keeps at least a gigabyte of WAL.
    let switches = "do $$ begin for i in 1..40 loop perform pg_logical_emit_message(false, '', ''), pg_switch_wal(); end loop; end $$";
    wait_until(TIMEOUT, || {
        east.sql(switches);
        east.sql("checkpoint");
        require!(!east.data_dir().join("pgdata/pg_wal").join(&first_segment).exists(), "the WAL is still kept")
    });
    assert!(commits(east, 70));

    pair.west[0].run();
    wait_until(TIMEOUT, || {
        let is_ready = wait_for_role(&pair.east[0], "writing")["takeover_obstacle"].is_null();
        assert!(!is_ready || rows_of(&pair.west[0]).contains(&70), "the site is reported as ready without the rows");
        require!(is_ready, "the site has not caught up")
    });
}

#[test]
#[ignore = "full"]
fn recovered_site_keeps_its_pairing() {
    let _slot = acquire_test_slot();
    let Some(mut pair) = Pair::start("recovered_site_keeps_its_pairing", 178, [3, 1], |_| ()) else { return };

    // A site is available without the other.
    pair.cut_link();
    pair.east[0].json(&["switchover", "n2"]);
    assert!(commits(&pair.east[1], 1));
    pair.restore_link();
    pair.wait_for_rows(&[1].into());

    pair.east[0].kill();
    pair.east[1].kill();
    let survivor = &pair.east[2];
    survivor.wait_for_status("the minority", |status| status["cluster"]["majority"] == false);
    survivor.json(&["recover", "--off", "n1,n2"]);
    find_active(&[survivor]);
    assert!(commits(survivor, 2));
    wait_for_rows(&pair.west[0], &[1, 2].into());
    assert!(!commits(&pair.west[0], 0));
}

#[test]
#[ignore = "full"]
fn backups_continue_at_the_site_that_writes_and_earlier_times_stay_restorable() {
    let _slot = acquire_test_slot();
    let name = "backups_continue_at_the_site_that_writes_and_earlier_times_stay_restorable";
    if let Some(why) = crate::backup::backup_skip_reason() {
        return skip(name, &why);
    }
    let Some(pair) = Pair::start(name, 179, [1, 1], |east| drop(east.sql("create table rows (n int)"))) else { return };
    let (east, west) = (&pair.east[0], &pair.west[0]);
    let archive_slots = "select count(*) from pg_replication_slots where slot_name = 'hasup_archive'";
    let east_target = enable_backups(east, &[]);
    wait_for_site(west, "the missing target", |site| site["not_followed"].to_string().contains("backup target"));
    let west_target = enable_backups(west, &[]);
    wait_for_site(east, "both targets", |site| !site["not_followed"].to_string().contains("backup target"));
    west.hasup(&["backup", "now"]).assert_fails(3, &["does not write"]);

    // Returns a time after the commit of the row `n`, and before that of the next one.
    let insert = |node: &TestNode, n: u32| {
        node.sql(&format!("insert into rows values ({n})"));
        sleep(Duration::from_millis(1100));
        let at_ms = now_ms();
        sleep(Duration::from_millis(1100));
        at_ms
    };
    let switch_to = |next: &TestNode| {
        let since = now_ms() / 1000;
        next.json(&["site", "switchover"]);
        wait_until(TIMEOUT, || {
            let status = next.json(&["backup", "status"]);
            require!(status["last_backup"]["started_at"].as_u64() >= Some(since), "no new backup: {status}")
        });
    };
    let first = insert(east, 1);
    switch_to(west);
    wait_for_result(east, archive_slots, "0");
    let second = insert(west, 2);
    switch_to(east);
    let third = insert(east, 3);
    wait_until_restorable(east, third);
    pair.wait_until_ok();

    assert_eq!(restore_rows_by_hand(east_target.path(), first), [1].into());
    assert_eq!(restore_rows_by_hand(west_target.path(), second), [1, 2].into());
    east.json(&["backup", "verify"]);
    let ranges = east.json(&["backup", "list"])["restorable"].take();
    let covers = |at_ms: u64| {
        let is_within =
            |range: &Value| (range["from"].as_u64()..=range["until"].as_u64()).contains(&Some(at_ms / 1000));
        ranges.as_array().unwrap().iter().any(is_within)
    };
    assert_eq!([first, second, third].map(covers), [true, false, true], "{ranges}");
}

#[test]
#[ignore = "full"]
fn clone_of_either_site_never_writes() {
    let _slot = acquire_test_slot();
    let Some(mut pair) = Pair::start("clone_of_either_site_never_writes", 180, [1, 1], |_| ()) else { return };
    let mut clones = Vec::new();
    for (node, machine) in [(&mut pair.west[0], 3), (&mut pair.east[0], 4)] {
        node.stop();
        let mut clone = node.clone_machine(1);
        pair.network.attach_beside_others(&mut clone, machine, 10 * machine);
        node.run();
        clones.push(clone);
    }
    find_active(&pair.east);
    pair.wait_until_ok();
    for clone in &mut clones {
        clone.run_with(&["--host-ip", &clone.host.clone()]);
        wait_for_site(clone, "the suspicion", |site| site["other"]["error"].to_string().contains("may be a clone"));
    }
    assert_ne!(clones[0].hasup(&["site", "switchover"]).code, Some(0));

    // The real east site asks for a confirmation, and then makes an offer.
    pair.east[0].stop();
    pair.east[0].run();
    let writer = Writer::start(&pair.west[0], &[]);
    switch_over(&pair.west[0], &pair.east, &pair.west, &writer);
    pair.wait_for_rows(&writer.stop().rows);
    for clone in &clones {
        wait_for_result(clone, "select pg_is_in_recovery()", "t");
    }
}

#[test]
#[ignore = "full"]
fn replication_slot_that_stays_behind_is_reported() {
    let _slot = acquire_test_slot();
    let prepare = |east: &TestNode| drop(east.sql("select pg_create_physical_replication_slot('audit', true)"));
    let Some(pair) = Pair::start("replication_slot_that_stays_behind_is_reported", 181, [1, 1], prepare) else {
        return;
    };
    let (east, west) = (&pair.east[0], &pair.west[0]);
    wait_for_site(west, "the slot", |site| site["not_followed"][0] == "replication slots");

    let switched = west.hasup(&["site", "switchover"]);
    assert!(switched.code == Some(0) && switched.err.contains("replication slots"), "{switched:?}");
    let advice = "select pg_drop_replication_slot('audit')";
    wait_for_check(east, "the slot", |check| check.out.contains(advice));
    east.sql(advice);
    pair.wait_until_ok();
}

#[test]
#[ignore = "full"]
fn pool_runs_at_the_site_that_writes() {
    let _slot = acquire_test_slot();
    let enable = ["pool", "enable", "--network", "--force"];
    let Some(pair) = Pair::start("pool_runs_at_the_site_that_writes", 182, [1, 1], |east| drop(east.json(&enable)))
    else {
        return;
    };
    let (east, west) = (&pair.east[0], &pair.west[0]);
    west.hasup(&enable).assert_fails(3, &["only while the site writes"]);

    west.json(&["site", "switchover"]);
    west.json(&enable);
    let mut rows = Writer::start(west, &["--pool"]).stop().rows;
    pair.wait_until_ok();

    east.json(&["site", "switchover"]);
    rows.append(&mut Writer::start(east, &["--pool"]).stop().rows);
    pair.wait_for_rows(&rows);
    pair.wait_until_ok();
}
