//! Tests that the guard fences PostgreSQL on its own, whatever happens to the daemon.

use std::os::unix::process::CommandExt;
use std::time::Duration;

use hasup_base::sys::clock::boot_now;
use hasup_base::types::Generation;
use hasup_postgres::config::required_settings;
use hasup_postgres::guard::procs::{find_postgres_processes, send_signal};
use hasup_postgres::guard::{DeadlineSender, StopMode};
use hasup_postgres::{PostgresCondition, WriteProbeResult, observe};
use rustix::process::Signal;
use tokio::time::sleep;

use crate::fixture::{TEST_TIMEOUT, TestCluster, connect, eventually, member_names, should_run, start_guard};

/// A primary keeps running while its lease is extended, and is killed at the deadline once extensions stop. The test
/// extends a short lease by datagrams for longer than its duration, then stops.
#[tokio::test(flavor = "multi_thread")]
async fn primary_lives_while_its_deadline_is_extended_and_is_killed_at_it() {
    assert_primary_is_fenced_within(Duration::from_secs(10)).await;
}

/// Needs an idle machine.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full"]
async fn primary_is_killed_within_a_second_of_its_deadline() {
    assert_primary_is_fenced_within(Duration::from_secs(1)).await;
}

async fn assert_primary_is_fenced_within(limit: Duration) {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let node = cluster.primary(1).await;
    assert!(matches!(observe::probe_write(&node.postgres, TEST_TIMEOUT).await.unwrap(), WriteProbeResult::Written(_)));
    // A new generation may have an earlier deadline.
    let lease = Duration::from_secs(4);
    node.arm(2, lease).await;
    let sender = DeadlineSender::open(&node.data_dir()).unwrap();
    let began = boot_now();
    while boot_now().since(began) < lease + Duration::from_secs(2) {
        sender.extend(Generation(2), boot_now() + lease).unwrap();
        sender.extend(Generation(1), boot_now() + Duration::from_secs(900)).unwrap();
        sleep(Duration::from_millis(50)).await;
    }
    let status = node.guard.status().await.unwrap();
    assert!(status.fence.is_none() && status.postgres.is_some(), "{status:?}");
    let deadline = status.lease.unwrap().deadline;

    let status =
        node.guard.wait_until(TEST_TIMEOUT, |status| status.fence.is_some_and(|f| f.complete.is_some())).await.unwrap();
    let fence = status.fence.unwrap();
    assert!(fence.begun >= deadline.before(Duration::from_millis(100)), "{status:?} began before {deadline}");
    assert!(fence.complete.unwrap() < deadline + limit, "{status:?} complete long after {deadline}");
    assert_eq!((status.fenced, status.processes_left), (Some(Generation(2)), false));
    assert!(find_postgres_processes(status.guard_pid, Some(&node.postgres.layout().pgdata)).unwrap().is_empty());
    assert_eq!(observe::condition(&node.postgres, TEST_TIMEOUT).await, PostgresCondition::Stopped);
}

/// A frozen postmaster, which cannot handle SIGQUIT, is still killed at the deadline along with its backends.
#[tokio::test(flavor = "multi_thread")]
async fn frozen_postgresql_is_killed_at_the_deadline_with_all_its_processes() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let node = cluster.primary(1).await;
    let status = node.guard.status().await.unwrap();
    for pid in find_postgres_processes(status.guard_pid, None).unwrap() {
        send_signal(pid, Signal::STOP);
    }
    node.arm(2, Duration::from_secs(3)).await;
    let status = node.guard.wait_until(TEST_TIMEOUT, |status| !status.processes_left).await.unwrap();
    assert_eq!(status.last_exit.unwrap().signal, Some(9), "{status:?}");
}

/// A clean shutdown does not wait for background processes left by an archive command or a client's program, which
/// would delay the next active node.
#[tokio::test(flavor = "multi_thread")]
async fn a_program_left_in_the_background_does_not_hold_up_a_stop() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let node = cluster.primary(1).await;
    node.sql("copy (select 1) to program 'cat >/dev/null; setsid sleep 600 >/dev/null 2>&1 &'").await;
    let began = boot_now();
    node.stop().await;
    let status = node.guard.status().await.unwrap();
    assert!(!status.processes_left, "{status:?}");
    assert!(boot_now().since(began) < TEST_TIMEOUT / 2, "it waited for the end of its time");
}

/// The guard detects and stops a server that was started outside it in the data directory. The test uses a program
/// named `postgres` that is not a child of the guard.
#[tokio::test(flavor = "multi_thread")]
async fn server_started_outside_the_guard_is_stopped() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let node = cluster.primary(1).await;
    node.stop().await;
    node.guard.wait_until(TEST_TIMEOUT, |status| !status.processes_left).await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("postgres");
    std::fs::copy("/bin/sleep", &program).unwrap();
    let pgdata = &node.postgres.layout().pgdata;
    // Repeat, so that some processes exit just while the guard scans.
    for _ in 0..20 {
        let mut stray = std::process::Command::new(&program).arg("60").current_dir(pgdata).spawn().unwrap();
        node.guard.stop(StopMode::Immediate { kill_after: Duration::from_millis(100) }).await.unwrap();
        let began = boot_now();
        while stray.try_wait().unwrap().is_none() {
            assert!(boot_now().since(began) < TEST_TIMEOUT, "it still runs");
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Lock files left by a power loss never keep PostgreSQL from starting. In the test, `postmaster.pid` and the socket
/// lock name a live process of the same user that is not PostgreSQL, like a hasup thread that got the same id after a
/// reboot. The lock may also be empty.
#[tokio::test(flavor = "multi_thread")]
async fn a_stale_process_id_does_not_keep_postgresql_from_starting() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let node = cluster.primary(1).await;
    node.stop().await;
    let layout = node.postgres.layout();
    let mut other = std::process::Command::new("sleep");
    other.arg("600");
    if let Some((user, group)) = layout.owner {
        other.uid(user).gid(group);
    }
    let mut other = other.spawn().unwrap();
    let stale = format!("{}\n{}\n", other.id(), layout.pgdata.display());
    // Let PostgreSQL create the lock file, so that the test needs to know neither directory nor port.
    node.start(None).await;
    node.wait_until_responding().await;
    let sockets = std::fs::read_dir(layout.socket_dir()).unwrap().flatten().map(|entry| entry.path());
    let locks: Vec<_> = sockets.filter(|path| path.extension().is_some_and(|kind| kind == "lock")).collect();
    assert_eq!(locks.len(), 1, "{locks:?}");
    node.stop().await;
    for left in [stale.as_str(), ""] {
        // Pretend that the guard's own postmaster had this process id.
        std::fs::write(layout.data_dir.join("guard.postgres"), other.id().to_string()).unwrap();
        std::fs::write(layout.pgdata.join("postmaster.pid"), &stale).unwrap();
        std::fs::write(&locks[0], left).unwrap();
        node.start(None).await;
        node.wait_until_responding().await;
        node.stop().await;
    }
    other.kill().unwrap();
    other.wait().unwrap();
    // The file that a killed server wrote itself is removed too.
    node.start(None).await;
    node.wait_until_responding().await;
    let left = std::fs::read(layout.pgdata.join("postmaster.pid")).unwrap();
    node.stop().await;
    std::fs::write(layout.pgdata.join("postmaster.pid"), &left).unwrap();
    node.start(None).await;
    node.wait_until_responding().await;
    node.stop().await;
    // The file of a server in a container is not removed.
    let file = layout.pgdata.join("postmaster.pid");
    std::fs::write(&file, format!("1\n{}\n1\n5432\n/var/run/postgresql\n", layout.pgdata.display())).unwrap();
    let spec = required_settings::prepare_start(&node.postgres, None, &member_names()).await.unwrap();
    let refused = node.guard.start_postgres(spec).await.unwrap_err().to_string();
    assert!(refused.contains("another container") && file.exists(), "{refused}");
}

/// Losing or replacing the daemon does not disturb PostgreSQL, and the new daemon sees the generation and deadline. The
/// guard's death kills PostgreSQL, and the next guard starts it only as a standby.
#[tokio::test(flavor = "multi_thread")]
async fn daemon_is_replaced_unnoticed_and_the_guards_death_is_a_fence() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let node = cluster.primary(1).await;
    let before = node.guard.status().await.unwrap();
    let (second, tasks) = connect(node.postgres.layout()).await;
    drop(tasks);
    drop(second);
    let (third, _tasks) = connect(node.postgres.layout()).await;
    let after = third.status().await.unwrap();
    assert_eq!((after.postgres, after.lease), (before.postgres, before.lease));

    send_signal(after.guard_pid, Signal::KILL);
    let pgdata = node.postgres.layout().pgdata.clone();
    eventually("PostgreSQL dies with its guard", async || {
        let left = find_postgres_processes(u32::MAX, Some(&pgdata)).unwrap();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await;

    let (fourth, _tasks) = start_guard(node.postgres.layout()).await;
    let spec = required_settings::prepare_start(&node.postgres, None, &member_names()).await.unwrap();
    std::fs::remove_file(node.postgres.layout().standby_signal()).unwrap();
    let refused = fourth.start_postgres(spec.clone()).await.unwrap_err().to_string();
    assert!(refused.contains("standby.signal"), "{refused}");
    node.postgres.layout().put_standby_signal().unwrap();
    fourth.start_postgres(spec).await.unwrap();
    node.wait_until_responding().await;
    // The new guard does not inherit the previous one's lease.
    let refused = fourth.promote(Generation(1)).await.unwrap_err().to_string();
    assert!(refused.contains("has no deadline here") && !pgdata.join("promote").exists(), "{refused}");
    let stopped = fourth.stop(StopMode::Immediate { kill_after: Duration::from_millis(200) }).await.unwrap();
    assert!(stopped.postgres.is_none() && !stopped.processes_left);
    send_signal(stopped.guard_pid, Signal::KILL);
}
