//! Test of `hasup postgres activity` and `hasup logs --postgres`, compared with what PostgreSQL itself reports.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use raft_tests::wait::{wait_for, wait_for_true};
use serde_json::{Value, json};

use crate::node::{TOLERANT_LEASE, TestNode};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `sql` in a new session named `application` in the database `app`, and returns its PID once it waits for
/// `wait_type`. The session runs until it is terminated.
fn start_waiting_session(node: &TestNode, application: &str, sql: &str, wait_type: &str) -> u64 {
    let mut psql = Command::new("psql");
    psql.args(["-XAtq", "-U", "postgres", "-d", "app", "-h"]).arg(node.data_dir().join("sock"));
    psql.args(["-p", &node.ports[2].to_string(), "-c", sql]).env("PGAPPNAME", application);
    psql.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    std::thread::spawn(move || psql.status());

    let find = format!(
        "select pid from pg_stat_activity where application_name = '{application}' and wait_event_type = '{wait_type}'"
    );
    wait_for(application, TIMEOUT, || node.sql(&find).parse().ok())
}

fn statement_texts(activity: &Value) -> Vec<&str> {
    activity["statements"].as_array().unwrap().iter().map(|cost| cost["statement"].as_str().unwrap()).collect()
}

#[test]
#[ignore = "extended"]
fn any_node_shows_lock_waits_statements_and_the_log_of_the_database() {
    if let Some(why) = postgres_skip_reason() {
        return skip("any_node_shows_lock_waits_statements_and_the_log_of_the_database", &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two] = [TestNode::new(8), TestNode::new(9)];
    for node in [&one, &two] {
        let settings = "[postgres]\nsettings = { shared_preload_libraries = \"pg_stat_statements\" }\n";
        fs::write(node.folder.path().join("node.toml"), settings).unwrap();
    }
    let started = one.start(&TOLERANT_LEASE);
    two.join(&one, started["join_token"].as_str().unwrap());

    one.sql_in("app", "create table orders (id int)");
    one.sql_in("app", "select pg_sleep(0.5) as costly");
    let holder = start_waiting_session(&one, "holder", "begin; lock orders; select pg_sleep(600)", "Timeout");
    let waiter = start_waiting_session(&one, "waiter", "table orders -- \u{1b}[2J password 'hunter2'", "Lock");

    // The standby shows the active node, where the library is only preloaded.
    let activity = two.json(&["postgres", "activity"]);
    assert_eq!((&activity["node"], &activity["is_standby"]), (&json!("n8"), &json!(false)));
    let sessions = activity["sessions"].as_array().unwrap();
    let waits: Vec<_> = sessions.iter().take(2).map(|it| json!([it["pid"], it["blocked_by"]])).collect();
    assert_eq!(waits, [json!([holder, []]), json!([waiter, [holder]])], "{activity}");
    assert!(!sessions.iter().any(|it| it["user"] == "postgres" && it["application"] == "hasup"), "{activity}");
    assert_eq!(activity["oldest_transaction"]["pid"], holder);

    let app = activity["databases"].as_array().unwrap().iter().find(|it| it["name"] == "app").unwrap();
    let size: u64 = one.sql("select pg_database_size('app')").parse().unwrap();
    assert!(
        app["size_bytes"].as_u64().unwrap().abs_diff(size) < size / 10 && app["sessions"].as_u64() >= Some(2),
        "{app}"
    );
    let texts = statement_texts(&activity);
    assert!(texts.iter().any(|text| text.ends_with("as costly")), "{activity}");
    assert!(!texts.iter().any(|text| text.contains("json_build_object")), "hasup's own queries: {activity}");

    let shown = two.hasup(&["postgres", "activity"]).out;
    assert!(shown.contains(&format!("{waiter} (postgres, active) is blocked by {holder}")), "{shown}");
    assert!(shown.contains(r"\u{1b}[2J password (hidden)") && !shown.contains("hunter2"), "{shown}");

    one.sql(&format!("select pg_terminate_backend({waiter}), pg_terminate_backend({holder})"));
    wait_for_true("the terminated session in the log", TIMEOUT, || {
        let end = format!("[{holder}] FATAL:  terminating connection");
        let log = two.hasup(&["logs", "--postgres"]).out;
        log.lines().any(|line| line.contains("n8    PG postgres@app #") && line.contains(&end))
    });
    assert!(!two.hasup(&["logs"]).out.contains("postgres@app"));

    // A standby calls the extension only in a schema that no ordinary role controls.
    one.sql_in("app", "create schema theirs authorization app; create extension pg_stat_statements schema theirs");
    wait_for_true("the extension on the standby", TIMEOUT, || {
        two.sql_in("app", "select count(*) from pg_extension where extname = 'pg_stat_statements'") == "1"
    });
    let standby = one.json(&["postgres", "activity", "n9"]);
    assert!(standby["statements_error"].as_str().unwrap().contains("a superuser owns"), "{standby}");

    one.sql_in("app", "create schema \"Ours\"; alter extension pg_stat_statements set schema \"Ours\"");
    two.sql_in("app", "select pg_sleep(0.2) as on_standby");
    wait_for_true("the standby's own statements", TIMEOUT, || {
        let standby = one.json(&["postgres", "activity", "n9"]);
        statement_texts(&standby).iter().any(|text| text.ends_with("as on_standby"))
    });

    one.hasup(&["postgres", "activity", "n10"]).assert_fails(1, &["There is no node n10"]);
}
