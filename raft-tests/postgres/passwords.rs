//! Tests on real servers that a server does not return to an earlier password when it restarts after a crash.

use hasup_base::types::Timeline;
use hasup_postgres::config::required_settings;
use hasup_postgres::guard::StopMode;
use hasup_postgres::{SyncStandbyNamesSetting, password};

use crate::fixture::{TEST_TIMEOUT, TestCluster, TestNode, member_names, should_run};

/// Returns a primary and a standby, both with the role `app`.
async fn start_with_role(cluster: &TestCluster) -> [TestNode; 2] {
    let primary = cluster.primary(1).await;
    primary.sql("create role app login password 'old'").await;
    let standby = cluster.standby(2, &primary).await;
    [primary, standby]
}

/// Crashes and restarts `node`, and returns whether `app` has `password` at the moment when it admits clients.
async fn has_password_after_crash(node: &TestNode, password: &str) -> bool {
    node.guard.stop(StopMode::Immediate { kill_after: TEST_TIMEOUT }).await.unwrap();

    // The delay applies only from that moment on, and so holds the server in the state in which it has opened.
    let mut spec = required_settings::prepare_start(&node.postgres, None, &member_names()).await.unwrap();
    spec.args.extend(["-c", "recovery_min_apply_delay=1h"].map(Into::into));
    node.guard.start_postgres(spec).await.unwrap();
    node.wait_until_responding().await;

    password::role_login(&node.postgres, "app", TEST_TIMEOUT).await.unwrap().unwrap().accepts(password)
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_opens_with_the_password_that_it_had_replayed_before_a_crash() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let [primary, standby] = start_with_role(&cluster).await;
    let forbid_drops = "create function forbid() returns event_trigger language plpgsql as 'begin raise ''no''; end';
        create event trigger forbid on sql_drop execute function forbid()";
    primary.sql(forbid_drops).await;

    password::set(&primary.postgres, "app", "new", TEST_TIMEOUT).await.unwrap();
    standby.wait_for_replay_of(&primary).await;
    assert!(has_password_after_crash(&standby, "new").await, "{}", standby.server_log_tail());

    // A trigger that cannot be bypassed must not keep a leaked password working.
    primary.sql("alter event trigger forbid enable always").await;
    password::set(&primary.postgres, "app", "newer", TEST_TIMEOUT).await.unwrap();
    assert!(password::role_login(&primary.postgres, "app", TEST_TIMEOUT).await.unwrap().unwrap().accepts("newer"));
}

#[tokio::test(flavor = "multi_thread")]
async fn primary_that_crashes_soon_after_its_promotion_opens_with_the_latest_password() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let [former, promoted] = start_with_role(&cluster).await;

    // The checkpoint that follows a promotion writes ten of these pages a second.
    former.sql("create table pages as select generate_series(1, 150000)").await;
    promoted.wait_for_replay_of(&former).await;
    promoted.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    promoted.take_over(Timeline(3), &SyncStandbyNamesSetting::Empty).await;
    assert_ne!(promoted.sql("select min_recovery_end_lsn from pg_control_recovery()").await, "0/0");

    password::set(&promoted.postgres, "app", "new", TEST_TIMEOUT).await.unwrap();
    assert!(has_password_after_crash(&promoted, "new").await, "{}", promoted.server_log_tail());
}
