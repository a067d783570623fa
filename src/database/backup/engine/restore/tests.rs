//! Tests of the script that fetches WAL, with a directory in place of the engine, and of the verdict on a recovery.

use std::process::Command;

use tempfile::TempDir;

use super::*;
use crate::catalog::{BackupKind, DatabaseBackup, Stanza};

const SEGMENT: u64 = 16 << 20;
/// The SHA-1 of `abc`.
const CHECKSUM: &str = "a9993e364706816aba3e25717850c26c9cd0d89d";
const FAKE_ENGINE: &str = r#"engine() {
    [ -d repo ] || return 103
    [ "$1" = repo-ls ] && { ls repo | grep "^${2##*/}"; return; }
    cp "repo/$2"-* "$3" 2>/dev/null
}
archive=archive
dir=data.fetch
"#;

fn name(timeline: u32, number: u64) -> String {
    format!("{timeline:08X}{number:016X}")
}

/// A restore on timeline 2, whose archive should end with segment 3.
struct Restore {
    dir: TempDir,
    plan: RestorePlan,
}

impl Restore {
    fn new(segments: &[(u32, u64, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        for folder in ["repo", "data.fetch"] {
            fs::create_dir(dir.path().join(folder)).unwrap();
        }
        for (timeline, number, text) in segments {
            let object = dir.path().join(format!("repo/{}-{CHECKSUM}.zst", name(*timeline, *number)));
            write_durably(&object, text.as_bytes(), 0o600).unwrap();
        }
        let script = [FAKE_ENGINE, &rerun::shell_variables(), FETCH_SCRIPT].concat();
        write_durably(&dir.path().join("script"), script.as_bytes(), 0o600).unwrap();
        let backup = DatabaseBackup {
            label: "b".to_owned(),
            kind: BackupKind::Full,
            started_at_ms: 0,
            finished_at_ms: 0,
            timeline: Timeline(1),
            start_lsn: Lsn(0),
            stop_lsn: Lsn(1),
            database_bytes: 0,
            stored_bytes: 0,
            has_page_errors: false,
            stanza: Stanza::default(),
            is_damaged: false,
        };
        let plan = RestorePlan {
            backup,
            timeline: Timeline(2),
            at_ms: None,
            archive_end: Lsn(4 * SEGMENT),
            archived_until_ms: 0,
            point: None,
            segment_bytes: SEGMENT,
            fallbacks: Vec::new(),
            ancestors: None,
            archive_start: None,
            ordered: Vec::new(),
            other_spans: Vec::new(),
            postgres_major: None,
            shutdown_checkpoint: None,
        };
        Self { dir, plan }
    }

    /// Asks for each segment as PostgreSQL would, and returns the exit statuses.
    fn fetch(&self, segments: &[(u32, u64)]) -> Vec<i32> {
        let fetch = |(timeline, number): &(u32, u64)| {
            let mut command = Command::new("/bin/sh");
            command.args(["script", &name(*timeline, *number), "out"]).current_dir(self.dir.path());
            let (status, out) = (command.output().unwrap().status, self.dir.path().join("out"));
            assert_eq!(fs::read_to_string(&out).ok().as_deref(), status.success().then_some("abc"));
            let _absent = fs::remove_file(out);
            status.code().unwrap()
        };
        segments.iter().map(fetch).collect()
    }

    fn fetched(&self) -> FetchedWal<'_> {
        FetchedWal::read(&self.plan, &self.dir.path().join("data")).unwrap()
    }
}

#[test]
fn replay_must_reach_the_end_of_the_archive() {
    let restore = Restore::new(&[(2, 1, "abc"), (2, 2, "abc"), (2, 3, "abc")]);
    assert_eq!(restore.fetch(&[(2, 1), (2, 2), (2, 3)]), [0, 0, 0]);
    let (reached, promised) = (Lsn(3 * SEGMENT + 800), restore.plan.archive_end);
    assert_eq!(restore.fetched().check_end(reached), Err(RestoreFault::EndedEarly { reached, promised }));
    assert_eq!(restore.fetch(&[(2, 4)]), [1]);
    assert_eq!(restore.fetched().check_end(reached), Ok(()));
}

#[test]
fn damaged_or_missing_segment_is_withheld_and_not_replaced_by_an_abandoned_one() {
    for (third, is_missing) in [((2, 3, "abd"), false), ((2, 9, "abc"), true)] {
        let mut restore = Restore::new(&[(2, 2, "abc"), third, (1, 3, "abc")]);
        assert_eq!(restore.fetch(&[(2, 2), (2, 3), (1, 3), (2, 3)]), [0, 1, 1, 1]);
        let fault = RestoreFault::UnusableWal { name: name(2, 3), start: Lsn(3 * SEGMENT), is_missing };
        assert_eq!(restore.fetched().check_end(Lsn(3 * SEGMENT)), Err(fault.clone()));
        assert_eq!(restore.fetched().explain_failure(), Some(fault));
        restore.plan.at_ms = Some(1);
        assert_eq!(restore.fetched().check_end(Lsn(3 * SEGMENT)), Ok(()), "PostgreSQL has only read ahead");
    }
}

#[test]
fn unreachable_target_is_fatal_and_no_fault_of_its_contents() {
    let restore = Restore::new(&[]);
    fs::remove_dir(restore.dir.path().join("repo")).unwrap();
    assert_eq!(restore.fetch(&[(2, 1)]), [126]);
    assert_eq!(restore.fetched().explain_failure(), None);
}

#[test]
fn probe_tells_an_unreachable_target_from_a_lost_segment() {
    let restore = Restore::new(&[(2, 1, "abc"), (2, 2, "abd")]);
    let probe = |number| {
        let mut command = Command::new("/bin/sh");
        command.args(["script", &name(2, number), "out"]).env("HASUP_WAL_PROBE", "1").current_dir(restore.dir.path());
        command.output().unwrap().status.code().unwrap()
    };
    assert_eq!([1, 2, 3].map(probe), [0, 1, 1]);
    assert_eq!(restore.fetched().explain_failure(), None);

    fs::remove_dir_all(restore.dir.path().join("repo")).unwrap();
    assert_eq!(probe(1), 126);
}

#[test]
fn history_file_is_replaced_by_the_catalogs_unless_it_is_whole() {
    // Timeline 4 began before the end of timeline 3, and the catalog has forgotten timeline 1.
    let whole = "1\t0/10\treason\n\n2\t0/20\treason\n\n3\t0/48\treason\n\n4\t0/40\treason\n";
    let of_catalog = format_history(&[(Timeline(2), Lsn(0x20)), (Timeline(3), Lsn(0x40)), (Timeline(4), Lsn(0x40))]);
    let restore = Restore::new(&[]);
    let path = |name: &str| restore.dir.path().join(name);
    write_durably(&path("data.fetch/00000005.history"), of_catalog.as_bytes(), 0o600).unwrap();
    let fetch = || {
        let mut command = Command::new("/bin/sh");
        command.args(["script", "00000005.history", "out"]).current_dir(restore.dir.path());
        assert!(command.output().unwrap().status.success());
        fs::read_to_string(path("out")).unwrap()
    };
    let fetch_with = |text: &str| {
        write_durably(&path("repo/00000005.history-"), text.as_bytes(), 0o600).unwrap();
        fetch()
    };
    assert_eq!(fetch(), of_catalog, "the file is missing");
    assert_eq!(fetch_with(whole), whole);
    for (intact, damaged) in [("0/20", "0/21"), ("1\t0/10", "7\t0/10"), ("0/10", "0.10")] {
        assert_eq!(fetch_with(&whole.replace(intact, damaged)), of_catalog, "{damaged}");
    }
    for length in 0..whole.len() {
        assert_eq!(fetch_with(&whole[..length]), of_catalog, "{length} bytes");
    }
}
