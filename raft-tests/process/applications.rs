//! Tests of a cluster for several applications: declared roles and databases, connecting as any role, and rotations of
//! passwords. PostgreSQL's own responses to the roles are the evidence.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use raft_tests::program::{
    NEEDS_IPV4, acquire_test_slot, earlier_release, hasup_binary, postgres_skip_reason, skip, uses_ipv6,
};
use raft_tests::require;
use raft_tests::wait::{wait_for_true, wait_until, wait_until_every};
use serde_json::Value;

use crate::backup::{backup_skip_reason, enable_backups, format_time, now_ms};
use crate::node::{
    CommandOutput, TOLERANT_LEASE, TestNode, fail_over, find_active, form_cluster, start_cluster_with_binary,
    wait_until_all_are_healthy,
};
use crate::rolling_upgrade::restart_with_binary;

const TIMEOUT: Duration = Duration::from_secs(60);
const MANUAL: &str = include_str!("../../src/manual/applications.md");

/// Starts a cluster whose nodes have their own loopback addresses, so that each can have local ports and a pool.
fn start(name: &str, subnet: u8) -> Option<[TestNode; 3]> {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        skip(name, &why);
        return None;
    }
    Some(form_cluster(TestNode::three_in_subnet(subnet), &TOLERANT_LEASE))
}

/// Returns the files that the manual shows.
fn files_in_manual() -> Vec<&'static str> {
    MANUAL.split("```toml\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect()
}

fn apply(node: &TestNode, text: &str, flags: &[&str]) -> CommandOutput {
    let file = node.folder.path().join("roles.toml");
    fs::write(&file, text).unwrap();
    node.hasup(&[&["postgres", "apply", file.to_str().unwrap(), "--json"], flags].concat())
}

fn dsn(node: &TestNode, flags: &[&str]) -> String {
    node.json(&[&["dsn"], flags].concat())["uri"].as_str().unwrap().to_owned()
}

/// Returns the string for `role` with the password in it, as a client on another machine would keep it.
fn dsn_with_password(node: &TestNode, role: &str, flags: &[&str]) -> String {
    let dsn = node.json(&[&["dsn", "--user", role], flags].concat());
    let password = fs::read_to_string(dsn["password_file"].as_str().unwrap()).unwrap();
    format!("{}&password={password}", dsn["uri"].as_str().unwrap())
}

fn psql(uri: &str) -> Command {
    let mut psql = Command::new("psql");
    psql.args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-d", uri]).env_remove("PGPASSFILE").env_remove("PGPASSWORD");
    psql
}

fn query(uri: &str, sql: &str) -> Result<String, String> {
    let output = psql(uri).args(["-c", sql]).output().unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

/// Returns a client that stays connected and idle, once it has run a statement.
fn connect_idle(uri: &str) -> Child {
    let mut client = psql(uri).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    writeln!(client.stdin.as_mut().unwrap(), "select 'connected';").unwrap();
    let mut line = String::new();
    BufReader::new(client.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "connected\n");
    client
}

/// Has the idle `client` run one more statement, and returns whether that has worked.
fn is_still_connected(mut client: Child) -> bool {
    writeln!(client.stdin.take().unwrap(), "select 'again';").unwrap();
    String::from_utf8_lossy(&client.wait_with_output().unwrap().stdout).contains("again")
}

fn notes(node: &TestNode) -> String {
    node.json(&["status"])["cluster"]["notes"].to_string()
}

fn descriptions(report: &Value) -> Vec<&str> {
    report["steps"].as_array().unwrap().iter().map(|step| step["description"].as_str().unwrap()).collect()
}

/// Asserts for each role that exactly the expected statements work in `shop`, on a table that has existed before the
/// last `apply` and on one that has not.
fn assert_rights(node: &TestNode) {
    let statements = [
        ("read", "select from orders, later.items; select last_value from later.items_id_seq"),
        ("write", "insert into orders default values; insert into later.items default values; delete from later.items"),
        ("truncate", "truncate orders"),
        ("create", "begin; create table public.other (); rollback"),
    ];
    for (role, expected) in [
        ("shop", "read write truncate create"),
        ("shop_writer", "read write"),
        ("shop_reader", "read"),
        ("report", "read"),
        ("crm", ""),
    ] {
        let uri = dsn(node, &["--user", role, "--database", "shop"]);
        let mut allowed = Vec::new();
        for (right, sql) in statements {
            match query(&uri, sql) {
                Ok(_) => allowed.push(right),
                Err(error) => assert!(error.contains("permission denied"), "{role} {right}: {error}"),
            }
        }
        assert_eq!(allowed.join(" "), expected, "{role}");
    }
}

#[test]
#[ignore = "extended"]
fn applications_of_the_manual_get_exactly_their_rights_and_a_new_password() {
    let _slot = acquire_test_slot();
    let Some(nodes) = start("applications_of_the_manual_get_exactly_their_rights_and_a_new_password", 160) else {
        return;
    };
    let [active, standby, _] = &nodes;
    let [shop, crm] = files_in_manual()[..] else { panic!("the manual has two files") };

    // Mistakes that only PostgreSQL can find change nothing either.
    let wrong = format!("{shop}\n[roles.report]\nsettings = {{ work_mem = \"much\" }}\n");
    apply(standby, &wrong, &[]).assert_fails(3, &["line 5", "work_mem", "Nothing was changed"]);
    assert_eq!(apply(standby, shop, &["--plan"]).json()["changed"], true);
    assert_eq!(active.sql("select count(*) from pg_roles where rolname in ('shop', 'report')"), "0");

    assert_eq!(apply(standby, shop, &[]).json()["new_logins"].as_array().unwrap().len(), 3);
    let sql = "create table orders (id serial, item text); select similarity('tea', 'tea')";
    let created = standby.command(&["psql", "--user", "shop"]).args(["--", "-Atqc", sql]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&created.stdout), "1\n", "{created:?}");
    apply(active, crm, &[]).json();
    query(&dsn(standby, &["--database", "shop"]), "create schema later; create table later.items (id serial)").unwrap();
    assert_rights(standby);

    let report = dsn(standby, &["--user", "report", "--database", "crm", "--read-only", "--verify-full"]);
    assert_eq!(query(&report, "select pg_is_in_recovery(), current_setting('statement_timeout')").unwrap(), "t|30s");
    standby.hasup(&["psql", "--user", "postgres"]).assert_fails(3, &[&active.name]);
    let superuser =
        active.command(&["psql", "-U", "postgres"]).args(["--", "-Atc", "show is_superuser"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&superuser.stdout), "on\n", "{superuser:?}");

    // Drift is a note, another file leaves it alone, and its repair needs a confirmation.
    active.sql_in("shop", "grant truncate on orders to shop_writer; grant connect on database shop to crm");
    assert_eq!(apply(standby, crm, &[]).json()["changed"], false);
    wait_until(TIMEOUT, || require!(notes(standby).contains("the database shop differs"), "{}", notes(standby)));
    apply(standby, shop, &[]).assert_fails(3, &["--yes"]);
    let repaired = apply(standby, shop, &["--yes"]).json();
    let expected =
        ["stop crm from connecting to shop", "in shop, revoke from shop_writer TRUNCATE on the table public.orders"];
    assert_eq!(descriptions(&repaired), expected);
    wait_until(TIMEOUT, || require!(!notes(standby).contains("differs"), "{}", notes(standby)));

    // The old password works until the rotation is finished, which waits for its last client.
    let old = dsn_with_password(standby, "shop", &[]);
    let client = connect_idle(&format!("{old}&application_name=cron"));
    standby.json(&["password", "rotate", "--user", "shop"]);
    let new = dsn(standby, &["--user", "shop"]);
    assert_eq!(query(&new, "select session_user, current_user").unwrap(), "shop_login1|shop");
    standby.hasup(&["dsn", "--user", "shop_login1"]).assert_fails(2, &["--user shop`"]);
    query(&old, "select").unwrap();
    wait_until(TIMEOUT, || {
        let status = standby.json(&["password", "status"]);
        require!(status["former_clients"].as_array().unwrap().iter().any(|it| it["application"] == "cron"), "{status}")
    });
    standby.hasup(&["password", "finish", "--user", "shop"]).assert_fails(3, &["still uses shop"]);
    assert!(is_still_connected(client));
    standby.json(&["password", "finish", "--user", "shop"]);
    assert!(query(&old, "select").unwrap_err().contains("authentication failed"));
    assert_rights(standby);

    // A login can create a table as itself. That is drift, as the reader gets no right to it.
    query(&new, "set role none; create table stray ()").unwrap();
    let reader = dsn(standby, &["--user", "shop_reader"]);
    assert!(query(&reader, "select from stray").unwrap_err().contains("permission denied"));
    assert_eq!(descriptions(&apply(standby, shop, &[]).json()), ["in shop, give the objects of shop_login1 to shop"]);
    query(&reader, "select from stray").unwrap();

    // A new login would inherit the expiry date, and could not log in.
    active.sql("alter role crm valid until '2020-01-01'");
    let advice = "ALTER ROLE \"crm\" VALID UNTIL 'infinity'";
    standby.hasup(&["password", "rotate", "--user", "crm"]).assert_fails(3, &["has expired", advice]);
    active.sql(advice);
    standby.json(&["password", "rotate", "--user", "crm"]);
    assert_eq!(query(&dsn(standby, &["--user", "crm"]), "select session_user").unwrap(), "crm_login1");

    let exported = standby.json(&["postgres", "export"]);
    let plan = apply(standby, exported["file"].as_str().unwrap(), &["--plan"]).json();
    assert_eq!(descriptions(&plan), [""; 0], "{exported}");
}

#[test]
#[ignore = "full"]
fn extensions_are_preloaded_and_orders_outlast_a_failover() {
    let _slot = acquire_test_slot();
    let Some(mut nodes) = start("extensions_are_preloaded_and_orders_outlast_a_failover", 161) else { return };
    nodes[0].json(&["postgres", "set", "shared_preload_libraries=auto_explain"]);

    // Extensions that are not trusted go where the owner cannot put a function for their scripts to find.
    let shop = "[databases.shop]\nextensions = ['pg_stat_statements', 'earthdistance']\n";
    apply(&nodes[1], "[databases.shop]", &[]).json();
    apply(&nodes[1], shop, &[]).assert_fails(3, &["--yes"]);
    assert_eq!(apply(&nodes[1], shop, &["--yes"]).json()["changed"], true);
    assert_eq!(apply(&nodes[1], shop, &[]).json()["changed"], false);
    wait_until_all_are_healthy(&nodes);
    for node in &nodes {
        assert_eq!(node.sql("show shared_preload_libraries"), "auto_explain,pg_stat_statements");
    }
    let owner = dsn(&nodes[1], &["--user", "shop"]);
    query(&owner, "select from pg_stat_statements; select ll_to_earth(1, 2)").unwrap();
    let planted = query(&owner, "create function extensions.cube(text) returns int return 1");
    assert!(planted.unwrap_err().contains("permission denied"));
    nodes[1].json(&["password", "--user", "shop_reader", "--generate"]);
    let active = &nodes[find_active(&nodes)];
    assert_eq!(
        active.sql_in("shop", "select count(*) from extensions.pg_stat_statements where query ~ 'SCRAM-SHA'"),
        "0"
    );

    // The new primary completes an order that it has never received, but leaves a later change alone.
    apply(&nodes[1], "[databases.wiki]", &[]).json();
    let wiki = dsn_with_password(&nodes[1], "wiki_writer", &[]);
    active.sql("drop database wiki");
    active.sql("drop role wiki, wiki_writer, wiki_reader; delete from hasup.applied where subject ~ 'wiki'");
    active.sql("revoke connect on database shop from shop_reader");
    fail_over(&mut nodes, |successor| {
        wait_until(TIMEOUT, || query(&wiki, "select"));
        wait_until(TIMEOUT, || require!(notes(successor).contains("let shop_reader connect"), "{}", notes(successor)));
        let refused = apply(successor, "[databases.wiki]\nextensions = ['hstore']", &[]);
        refused.assert_fails(3, &["line 2", "it is not known whether"]);
    });

    // Only `absent` drops, and never a role that owns something.
    let active = &nodes[find_active(&nodes)];
    apply(active, "[roles.wiki]\nabsent = true", &["--yes"]).assert_fails(3, &["cannot be dropped"]);
    active.json(&["password", "rotate", "--user", "shop_reader", "--now"]);
    let absent = "databases.wiki.absent = true\nroles.wiki.absent = true\nroles.shop_reader.absent = true\n\
                  databases.shop.reader = false";
    apply(active, absent, &[]).assert_fails(3, &["--yes"]);
    apply(active, absent, &["--yes"]).json();
    let roles = "select string_agg(rolname, ' ' order by rolname) from pg_roles where rolname ~ 'wiki|shop'";
    assert_eq!(active.sql(roles), "shop shop_writer wiki_reader wiki_writer");
    assert_eq!(active.sql("select count(*) from pg_database where datname in ('wiki', 'shop')"), "1");
}

/// Clients that log in again and again, with the strings that they were last given.
#[derive(Default)]
struct Clients {
    uris: Mutex<Vec<String>>,
    rounds: AtomicUsize,
    is_over: AtomicBool,
}

impl Clients {
    /// Creates, changes and drops tables under each string in turn. Returns all errors.
    fn run(&self) -> Vec<String> {
        let mut errors = Vec::new();
        while !self.is_over.load(Ordering::Relaxed) {
            let uris = self.uris.lock().unwrap().clone();
            for uri in uris {
                let sql = "drop table if exists scratch; create table scratch (id serial); alter table kept set (fillfactor = 90)";
                errors.extend(query(&uri, sql).err());
            }
            self.rounds.fetch_add(1, Ordering::Relaxed);
        }
        errors
    }

    /// Gives the clients the current strings of `app`, and waits until they no longer use the earlier ones.
    fn update(&self, node: &TestNode) {
        *self.uris.lock().unwrap() = [&[][..], &["--pool"]].map(|flags| dsn_with_password(node, "app", flags)).into();
        self.wait_for_a_whole_round();
    }

    fn wait_for_a_whole_round(&self) {
        let before = self.rounds.load(Ordering::Relaxed);
        wait_for_true("the clients go on", TIMEOUT, || self.rounds.load(Ordering::Relaxed) >= before + 2);
    }
}

/// Ends the clients also if the test fails, as the scope of their thread would wait for ever.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the `errors` that concern a login or its rights. A failover only breaks connections.
fn refusals(errors: &[String]) -> Vec<&str> {
    const WORDS: [&str; 8] = [
        "authentication",
        "password",
        "pg_hba.conf",
        "permitted",
        "permission",
        "must be owner",
        "does not exist",
        "no such user",
    ];
    errors.iter().map(String::as_str).filter(|error| WORDS.iter().any(|word| error.contains(word))).collect()
}

#[test]
#[ignore = "full"]
fn planned_rotation_refuses_while_a_data_node_lags() {
    let _slot = acquire_test_slot();
    let Some(nodes) = start("planned_rotation_refuses_while_a_data_node_lags", 158) else { return };
    let [active, _, late] = &nodes;

    // A node that does not replay would reject the new login.
    late.sql("select pg_wal_replay_pause()");
    active.hasup(&["password", "rotate"]).assert_fails(3, &[&late.name, "Nothing was changed"]);
    assert_eq!(active.sql("select count(*) from pg_roles where rolname = 'app_login1'"), "0");
    let message = active.json(&["password", "rotate", "--now"]).to_string();
    assert!(message.contains(&format!("{} may reject the new password", late.name)), "{message}");
}

#[test]
#[ignore = "full"]
fn password_of_a_login_moves_the_minimum_recovery_point_of_every_node() {
    let _slot = acquire_test_slot();
    let Some(mut nodes) = start("password_of_a_login_moves_the_minimum_recovery_point_of_every_node", 157) else {
        return;
    };
    nodes[0].json(&["password", "rotate"]);

    // After a crash, a server admits clients from its minimum recovery point on, or else from the end of its WAL.
    let reopens_after = |node: &TestNode, position: &str| {
        let sql = format!("select min_recovery_end_lsn not between '0/1' and '{position}' from pg_control_recovery()");
        wait_for_true("the minimum recovery point", TIMEOUT, || node.sql(&sql) == "t");
    };

    // The checkpoint that follows a promotion writes ten of these pages a second.
    nodes[0].sql("create table pages as select generate_series(1, 500000)");
    fail_over(&mut nodes, |successor| {
        let before = successor.sql("select pg_current_wal_insert_lsn()");
        successor.json(&["password", "--generate"]);
        reopens_after(successor, &before);
    });

    let active = &nodes[find_active(&nodes)];
    let before = active.sql("select pg_current_wal_insert_lsn()");
    active.json(&["password", "finish"]);
    for node in &nodes {
        reopens_after(node, &before);
    }
}

#[test]
#[ignore = "full"]
fn restarting_node_rejects_no_login() {
    let _slot = acquire_test_slot();
    let Some(mut nodes) = start("restarting_node_rejects_no_login", 159) else { return };
    let password = fs::read_to_string(nodes[2].data_dir().join("postgres/app.password")).unwrap();
    let uri = format!("host={} port={} user=app password={password}", nodes[2].host, nodes[2].ports[2]);

    // libpq skips a host that is down or starting, but gives up at one that rejects the login.
    let restart = |node: &mut TestNode| {
        node.kill();
        node.run();
        let mut errors = Vec::new();
        let log_in = || query(&uri, "select").inspect_err(|error| errors.push(error.clone()));
        wait_until_every(Duration::from_millis(10), TIMEOUT, log_in);
        assert_eq!(refusals(&errors), [""; 0]);
    };
    restart(&mut nodes[2]);

    // Without a quorum, the node needs seconds to settle on its stored access rules.
    nodes[1].kill();
    nodes[0].kill();
    restart(&mut nodes[2]);
}

#[test]
#[ignore = "full"]
fn twenty_rotations_with_ddl_and_failovers_cause_no_failed_login() {
    let _slot = acquire_test_slot();
    let Some(mut nodes) = start("twenty_rotations_with_ddl_and_failovers_cause_no_failed_login", 162) else { return };
    nodes[0].sql("alter role app set search_path = '$user', public");
    nodes[0].json(&["pool", "enable"]);
    query(&dsn(&nodes[0], &[]), "create table kept ()").unwrap();

    let clients = Clients::default();
    *clients.uris.lock().unwrap() = vec![dsn_with_password(&nodes[1], "app", &["--pool"])];
    let errors = std::thread::scope(|scope| {
        let running = scope.spawn(|| clients.run());
        let stop = StopOnDrop(&clients.is_over);
        for rotation in 0..20 {
            nodes[rotation % 3].json(&["password", "rotate"]);
            clients.wait_for_a_whole_round();
            if rotation % 7 == 0 {
                fail_over(&mut nodes, |_| {});
            }
            clients.update(&nodes[(rotation + 1) % 3]);
            nodes[(rotation + 2) % 3].json(&["password", "finish"]);
            if rotation % 7 == 3 {
                fail_over(&mut nodes, |_| {});
            }
        }
        drop(stop);
        running.join().unwrap()
    });

    assert_eq!(refusals(&errors), [""; 0]);
    assert!(clients.rounds.load(Ordering::Relaxed) > errors.len(), "{errors:?}");
    let owners = "select string_agg(distinct tableowner, ' ') from pg_tables where schemaname = 'public'";
    assert_eq!(nodes[find_active(&nodes)].sql_in("app", owners), "app");
}

#[test]
#[ignore = "full"]
fn leaked_password_ends_at_once_on_all_nodes_and_pools() {
    let _slot = acquire_test_slot();
    let Some(nodes) = start("leaked_password_ends_at_once_on_all_nodes_and_pools", 163) else { return };
    let node = &nodes[1];
    node.json(&["pool", "enable", "--read-port", "6435"]);

    // A rule must apply to the logins, before and after the first rotation.
    node.json(&["postgres", "access", "add", "hostssl", "all", "app", "192.0.2.0/24", "reject"]);
    node.hasup(&["password", "rotate"]).assert_fails(3, &["app,app_login1,app_login2"]);
    node.json(&["postgres", "access", "remove", "1"]);
    node.json(&["password", "rotate", "--now"]);
    node.hasup(&["postgres", "access", "add", "host", "all", "app", "all", "reject"]).assert_fails(3, &["app_login1"]);
    node.hasup(&["password", "rotate", "--user", "postgres"]).assert_fails(3, &["Nothing was changed"]);

    let ways: [&[&str]; 4] = [&[], &["--read-only"], &["--pool"], &["--pool", "--read-only"]];
    let leaked = ways.map(|flags| dsn_with_password(node, "app", flags));
    query(&leaked[0], "set role none; create table stray ()").unwrap();
    let clients = leaked.each_ref().map(|uri| connect_idle(uri));
    node.json(&["password", "rotate"]);
    wait_until(TIMEOUT, || {
        let status = node.json(&["password", "status"]);
        let clients = status["former_clients"].as_array().unwrap();
        let direct = clients.iter().filter(|client| client["through_pool"] == false).count();
        require!(direct == 2 && clients.len() == 3, "{status}")
    });

    // The holder of the password can neither hold the rotation up nor make it fail. It enables the leaked login again,
    // with another password.
    let poison = "begin isolation level serializable; alter role app set transaction_isolation = serializable; commit";
    query(&leaked[0], poison).unwrap();
    let mut blocker = connect_idle(&leaked[0]);
    writeln!(blocker.stdin.as_mut().unwrap(), "set role none; begin; alter role app_login1 password 'mine';").unwrap();
    let is_open =
        "select count(*) from pg_stat_activity where state = 'idle in transaction' and backend_xid is not null";
    wait_for_true("the open transaction", TIMEOUT, || nodes[0].sql(is_open) == "1");
    node.json(&["password", "rotate", "--now"]);
    assert_eq!(query(&dsn(node, &["--pool"]), "select session_user; drop table stray").unwrap(), "app_login1");
    assert_eq!(query(&dsn(node, &["--pool", "--read-only"]), "select pg_is_in_recovery()").unwrap(), "t");
    for (uri, client) in leaked.iter().zip(clients) {
        assert!(query(uri, "select").unwrap_err().contains("authentication failed"), "{uri}");
        assert!(!is_still_connected(client), "{uri}");
    }

    assert!(!is_still_connected(blocker));

    // A login that an operator has barred stays so.
    nodes[0].sql("alter role app_login1 nologin");
    node.json(&["password", "--generate"]);
    assert!(query(&dsn(node, &[]), "select").unwrap_err().contains("not permitted to log in"));
    nodes[0].sql("alter role app_login1 login");

    // `hasup password` still sets the password that clients need, and the new cluster secret keeps it.
    node.json(&["password", "--generate"]);
    node.json(&["secret", "rotate", "--yes"]);
    fs::remove_dir_all(node.data_dir().join("postgres/logins")).unwrap();
    wait_until(TIMEOUT, || query(&dsn(node, &[]), "select"));
    assert_eq!(node.json(&["status"])["problems"], serde_json::json!([]));
}

#[test]
#[ignore = "full"]
fn restore_in_place_keeps_the_passwords_and_applies_nothing() {
    let name = "restore_in_place_keeps_the_passwords_and_applies_nothing";
    if let Some(why) = backup_skip_reason() {
        return skip(name, &why);
    }
    let _slot = acquire_test_slot();
    let Some(nodes) = start(name, 164) else { return };
    apply(&nodes[0], "[databases.shop]", &[]).json();
    let _target = enable_backups(&nodes[0], &[]);
    wait_until(TIMEOUT, || {
        let list = nodes[0].json(&["backup", "list"]);
        require!(list["backups"][0]["finished_at"].as_u64().is_some_and(|at| (at + 1) * 1000 < now_ms()), "{list}")
    });
    let leaked = dsn_with_password(&nodes[0], "shop", &[]);
    query(&leaked, "create table orders ()").unwrap();
    let time = format_time(now_ms() + 1);

    nodes[0].json(&["password", "rotate", "--user", "shop", "--now"]);
    apply(&nodes[0], "[databases.wiki]", &[]).json();
    let current = ["shop", "wiki"].map(|role| dsn_with_password(&nodes[0], role, &[]));
    nodes[0].json(&["restore", "--at", &time, "--in-place", "--yes"]);

    assert!(query(&leaked, "select").unwrap_err().contains("authentication failed"));
    query(&current[0], "select from orders").unwrap();
    let active = &nodes[find_active(&nodes)];
    wait_until(TIMEOUT, || require!(notes(active).contains("create the database wiki"), "{}", notes(active)));
    assert_eq!(active.sql("select count(*) from pg_database where datname = 'wiki'"), "0");
    apply(active, "[databases.wiki]", &[]).json();
    query(&current[1], "select").unwrap();
}

#[test]
#[ignore = "full"]
fn app_of_0_23_0_keeps_its_password_and_its_strings() {
    let old = match postgres_skip_reason().map_or_else(|| earlier_release("0.23.0"), Err) {
        Ok(old) => old,
        Err(why) => return skip("app_of_0_23_0_keeps_its_password_and_its_strings", &why),
    };
    let _slot = acquire_test_slot();
    let mut nodes = start_cluster_with_binary(&old, 165, &TOLERANT_LEASE);
    nodes[0].json(&["password", "--generate"]);
    let files = |node: &TestNode| fs::read_to_string(node.data_dir().join("postgres/app.pgpass")).unwrap();
    let (uri, password) = (dsn(&nodes[0], &[]), files(&nodes[0]));

    for upgraded in 0..nodes.len() {
        restart_with_binary(&mut nodes[upgraded], hasup_binary(), env!("CARGO_PKG_VERSION"));
        if upgraded == 0 {
            apply(&nodes[0], "[databases.shop]", &[]).assert_fails(3, &["Upgrade all nodes first"]);
        }
    }
    apply(&nodes[0], "[databases.shop]\n[databases.app]", &["--yes"]).json();
    assert_eq!(nodes.each_ref().map(files), [0; 3].map(|_| password.clone()));
    assert_eq!(query(&uri, "select current_user").unwrap(), "app");

    // The timeouts in the strings have changed with this release, but not what they name.
    let named = |uri: &str| {
        uri.split('&').filter(|it| !it.contains("timeout") && !it.contains("keepalives")).collect::<String>()
    };
    assert_eq!(named(&dsn(&nodes[0], &[])), named(&uri));
}
