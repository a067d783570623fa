//! Tests of `hasup backup`, and the helpers for all tests of backups. What hasup reports is compared with restores by
//! pgBackRest and PostgreSQL alone.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use raft_tests::http::HttpRequest;
use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use raft_tests::require;
use raft_tests::wait::{wait_for_true, wait_until};
use serde_json::Value;
use tempfile::TempDir;

use crate::node::{
    TestNode, find_active, is_healthy_cluster, postgres_bin_dir, run_as_postgres, start_cluster, wait_for_check,
};

pub(crate) const BACKUP_TIMEOUT: Duration = Duration::from_secs(120);
/// The flags of a cluster whose nodes compress and restore backups on the same few cores.
pub(crate) const LONG_LEASE: [&str; 2] = ["--options", "check_ttl_multiplier=1.5"];

/// Returns the reason for which this machine cannot test backups of a database, or `None` if it can.
pub(crate) fn backup_skip_reason() -> Option<String> {
    let is_installed = Path::new("/usr/bin/pgbackrest").exists();
    postgres_skip_reason().or_else(|| (!is_installed).then(|| "pgBackRest is not installed".to_owned()))
}

/// Returns a new directory that belongs to the user `postgres`.
pub(crate) fn postgres_dir() -> TempDir {
    let (dir, user) = (TempDir::new().unwrap(), nix::unistd::User::from_name("postgres").unwrap().unwrap());
    chown(dir.path(), Some(user.uid.as_raw()), Some(user.gid.as_raw())).unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
    dir
}

/// Enables backups to a new directory with the extra flags `more`, waits for the first one, and returns the directory.
#[track_caller]
pub(crate) fn enable_backups(node: &TestNode, more: &[&str]) -> TempDir {
    let dir = postgres_dir();
    node.json(&[&["backup", "enable", dir.path().to_str().unwrap()], more].concat());
    dir
}

/// Returns the wall clock in Unix milliseconds.
pub(crate) fn now_ms() -> u64 {
    u64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap()
}

/// Waits until `hasup backup status` on `node` reports that `at_ms` can be restored.
#[track_caller]
pub(crate) fn wait_until_restorable(node: &TestNode, at_ms: u64) {
    wait_until(BACKUP_TIMEOUT, || {
        let status = node.json(&["backup", "status"]);
        let covers = |range: &Value| range["until"].as_u64().unwrap() * 1000 >= at_ms;
        require!(status["restorable"].as_array().unwrap().iter().any(covers), "{status}")
    });
}

/// Waits until both standbys stream from `active`. A node that has just restarted is a standby before it does.
#[track_caller]
pub(crate) fn wait_for_both_standbys(active: &TestNode) {
    let streaming = "select count(*) from pg_stat_replication where state = 'streaming' and sync_state = 'quorum'";
    wait_until(BACKUP_TIMEOUT, || require!(active.sql(streaming) == "2", "a standby does not stream"));
    active.wait_for_status("a healthy cluster", is_healthy_cluster);
}

/// Formats Unix milliseconds as PostgreSQL and `hasup restore --at` read them.
pub(crate) fn format_time(at_ms: u64) -> String {
    let at = format!("--date=@{}.{:03}", at_ms / 1000, at_ms % 1000);
    let output = std::process::Command::new("date").args(["--utc", &at, "+%F %T.%3N+00"]).output().unwrap();
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Restores the directory `target` to `at_ms` with pgBackRest and PostgreSQL alone, as the manual describes, and
/// returns the numbers in the table `rows`.
pub(crate) fn restore_rows_by_hand(target: &Path, at_ms: u64) -> BTreeSet<u64> {
    let work = postgres_dir();
    let (data, time) = (work.path().join("data"), format_time(at_ms));
    let flags = [
        format!("--repo1-path={}/database", target.display()),
        format!("--pg1-path={}", data.display()),
        format!("--lock-path={}", work.path().display()),
        format!("--target={time}"),
    ];
    let fixed = ["--stanza=hasup", "--log-level-file=off", "--type=time", "--target-action=promote", "restore"];
    run_as_postgres(Path::new("pgbackrest"), &flags.iter().map(String::as_str).chain(fixed).collect::<Vec<_>>());
    let script = format!(
        "echo 'select n from rows' | {}/postgres --single -F -D {} -c hot_standby=off -c archive_mode=off postgres",
        postgres_bin_dir().display(),
        data.display()
    );
    let output = run_as_postgres(Path::new("sh"), &["-c", &script]);
    assert!(output.contains("1: n\t"), "the table is missing: {output}");
    output.split("1: n = \"").skip(1).map(|rest| rest.split('"').next().unwrap().parse().unwrap()).collect()
}

/// Returns the value of the metric `name` of `node`.
pub(crate) fn metric(node: &TestNode, name: &str) -> Option<u64> {
    let page = HttpRequest::new(&node.api_address(), "GET /metrics").send().unwrap().text();
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// A backup target that has been replaced by an empty directory, like a share that is not mounted.
pub(crate) struct Unmounted {
    target: PathBuf,
    aside: TempDir,
    /// The time by which writes that had already found the target have ended, in Unix seconds.
    settled_at: u64,
}

impl Unmounted {
    pub(crate) fn new(target: &Path) -> Self {
        let aside = TempDir::new().unwrap();
        fs::rename(target, aside.path()).unwrap();
        fs::rename(postgres_dir().keep(), target).unwrap();
        Self { target: target.to_owned(), aside, settled_at: now_ms() / 1000 + 2 }
    }

    /// Brings the target back. Panics if a new write went to the empty directory.
    pub(crate) fn mount(self) {
        let since = format!("@{}", self.settled_at);
        let written =
            Command::new("find").arg(&self.target).args(["-mindepth", "1", "-newermt", &since]).output().unwrap();
        assert!(written.status.success() && written.stdout.is_empty(), "written to the empty mount point: {written:?}");
        fs::read_dir(&self.target).unwrap().map(|entry| entry.unwrap().path()).for_each(|path| {
            fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).unwrap();
        });
        fs::rename(self.aside.path(), &self.target).unwrap();
    }
}

#[test]
fn wal_that_a_dead_active_node_did_not_archive_is_archived_by_the_next() {
    if let Some(why) = backup_skip_reason() {
        return skip("wal_that_a_dead_active_node_did_not_archive_is_archived_by_the_next", &why);
    }
    let _slot = acquire_test_slot();
    let mut nodes = start_cluster(31, &LONG_LEASE);
    nodes[0].sql("create table rows (n int)");
    nodes[1].hasup(&["backup", "now"]).assert_fails(3, &["no backups", "hasup backup enable"]);
    let target = enable_backups(&nodes[1], &["--wal-within", "2s"]);
    wait_for_true("the backup metric", BACKUP_TIMEOUT, || metric(&nodes[2], "hasup_backup_ok") == Some(1));

    let unmounted = Unmounted::new(target.path());
    nodes[0].sql("insert into rows values (1); select pg_switch_wal()");
    nodes[0].sql("insert into rows values (2)");
    let between = now_ms() + 1;
    wait_for_check(&nodes[2], "a warning", |check| check.out.contains("WAL has not been archived since"));
    assert_eq!(metric(&nodes[2], "hasup_backup_archiving"), Some(0));
    nodes[2].hasup(&["backup", "list"]).assert_fails(1, &["not mounted"]);
    nodes[0].sql("insert into rows values (3)");
    nodes[0].kill();
    unmounted.mount();
    let active = &nodes[1 + find_active(&nodes[1..])];
    active.sql("insert into rows values (4)");
    let end = now_ms() + 1;
    wait_until_restorable(active, end);

    assert_eq!(active.json(&["backup", "list"])["restorable"].as_array().unwrap().len(), 1);
    assert_eq!(restore_rows_by_hand(target.path(), between), [1, 2].into());
    assert_eq!(restore_rows_by_hand(target.path(), end), [1, 2, 3, 4].into());
    wait_for_true("the archiving metric", BACKUP_TIMEOUT, || metric(active, "hasup_backup_archiving") == Some(1));
}
