//! The node's recent log: its last lines, kept in the data directory for `hasup logs` and `hasup why`, wherever the
//! main log goes.
//!
//! Logging never waits for this. Lines that the disk does not accept in time are dropped.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use futures_util::{FutureExt, StreamExt};
use hasup_api::status::duration_millis;
use hasup_base::sys::clock::wall_now;
use hasup_base::sys::log_tap::{self, TappedLogEvent};
use hasup_ha::state::NodeState;
use hasup_ha::why::{LogLine, NodeLogReport};
use tracing::Level;

use crate::cluster::major_upgrade::HELD_BACK_STATE_NAME;
use crate::cluster::{Cluster, SERVER_STATE_NAME, with_member_names};

/// The size at which the recent log is rotated, replacing the previous file. It holds a few weeks of a typical node's
/// log.
const MAX_FILE_BYTES: u64 = 2 << 20;
/// The maximum number of log lines in one response. The newest lines are kept.
const MAX_RESPONSE_LINES: usize = 5000;
const MAX_RESPONSE_BYTES: usize = 1 << 20;

fn current_log_path(folder: &Path) -> PathBuf {
    folder.join("newest.json")
}

fn rotated_log_path(folder: &Path) -> PathBuf {
    folder.join("earlier.json")
}

fn recent_log_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("log")
}

/// Returns the future that appends everything logged from now on to the recent log. It runs until the node stops.
pub(super) fn record_recent_log(cluster: &Cluster) -> impl Future<Output = ()> + Send + use<> {
    let folder = recent_log_dir(&cluster.local_node.data_dir);
    let mut lines = Box::pin(log_tap::subscribe_to_log(Level::INFO));
    async move {
        while let Some(line) = lines.next().await {
            let mut batch = vec![to_log_line(line)];
            while let Some(Some(line)) = lines.next().now_or_never() {
                batch.push(to_log_line(line));
            }
            let folder = folder.clone();
            // Logging a failure would only produce another line to write.
            let _ = tokio::task::spawn_blocking(move || append_log_lines(&folder, &batch)).await;
        }
    }
}

fn to_log_line(line: TappedLogEvent) -> LogLine {
    LogLine {
        at_ms: duration_millis(line.at),
        level: line.level.to_string(),
        part: line.component,
        text: line.text,
        fields: line.fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
    }
}

fn append_log_lines(folder: &Path, lines: &[LogLine]) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let path = current_log_path(folder);
    if fs::metadata(&path).is_ok_and(|file| file.len() > MAX_FILE_BYTES) {
        fs::rename(&path, rotated_log_path(folder))?;
    }
    let mut text = Vec::new();
    for line in lines {
        serde_json::to_writer(&mut text, line)?;
        text.push(b'\n');
    }
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)?.write_all(&text)
}

/// Reads the lines logged from `from_ms` to `until_ms`, and the node's state as of `at_ms`.
fn read_recent_log(folder: &Path, from_ms: u64, until_ms: u64, at_ms: u64) -> NodeLogReport {
    let mut account = NodeLogReport::default();
    for path in [rotated_log_path(folder), current_log_path(folder)] {
        let Ok(file) = File::open(path) else { continue };
        // Skip a line that a crash has truncated.
        let lines = BufReader::new(file).split(b'\n').map_while(Result::ok);
        for line in lines.filter_map(|line| serde_json::from_slice::<LogLine>(&line).ok()) {
            if line.at_ms <= at_ms && is_state_line(&line) {
                account.state = Some(line.clone());
            }
            if (from_ms..=until_ms).contains(&line.at_ms) {
                account.lines.push(line);
            }
        }
    }
    let mut left = MAX_RESPONSE_BYTES;
    let fits = |line: &&LogLine| {
        let fields: usize = line.fields.iter().map(|(name, value)| name.len() + value.len()).sum();
        left = left.saturating_sub(line.part.len() + line.text.len() + fields + 32);
        left > 0
    };
    let count = account.lines.iter().rev().take(MAX_RESPONSE_LINES).take_while(fits).count();
    account.lines.drain(..account.lines.len() - count);
    account
}

/// Returns whether a log line reports the node's state. The control loop starts such lines with the state's name.
fn is_state_line(line: &LogLine) -> bool {
    let first = line.text.split([':', ',']).next().unwrap_or_default();
    let is_state = [SERVER_STATE_NAME, HELD_BACK_STATE_NAME].contains(&first)
        || NodeState::ALL.iter().any(|state| state.as_str() == first);
    line.part.ends_with("control_loop") && is_state
}

/// Returns this node's log lines from `from_ms` to `until_ms` and its state at `at_ms`. The times are Unix
/// milliseconds on this node's clock.
pub(crate) async fn read_recent_log_report(
    cluster: &Cluster,
    from_ms: u64,
    until_ms: u64,
    at_ms: u64,
) -> NodeLogReport {
    let folder = recent_log_dir(&cluster.local_node.data_dir);
    let read = tokio::task::spawn_blocking(move || read_recent_log(&folder, from_ms, until_ms, at_ms)).await;
    let waiting_on = describe_wait_reasons(cluster);
    NodeLogReport { waiting_on, now_ms: duration_millis(wall_now()), ..read.unwrap_or_default() }
}

/// Describes what this node is waiting for, including in its role as Raft leader.
fn describe_wait_reasons(cluster: &Cluster) -> Vec<String> {
    let (plan, assigned) = (cluster.role.plan.borrow().clone(), cluster.role.leader_plan.borrow().clone());
    let own = plan.waiting_on.iter().map(ToString::to_string);
    with_member_names(&cluster.store.state(), || {
        own.chain(assigned.waiting_on.iter().map(ToString::to_string)).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_line(at_ms: u64, part: &str, text: &str) -> LogLine {
        let (part, text) = (part.to_owned(), text.to_owned());
        LogLine { at_ms, level: "INFO".to_owned(), part, text, ..LogLine::default() }
    }

    #[test]
    fn recent_log_survives_a_crash_and_gives_the_state_at_any_time() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let read_at = |from, until| read_recent_log(&path, from, until, until);
        assert_eq!(read_at(0, 9), NodeLogReport::default());
        let control = "hasup::node::control_loop";
        let lines = [
            log_line(1, control, "standby: runs PostgreSQL read-only, behind the active node"),
            log_line(2, "hasup::node::disk", "standby: no word of the control loop"),
            log_line(3, control, "step failed, retrying: x"),
            log_line(4, control, "active: takes writes"),
        ];
        append_log_lines(&path, &lines[..2]).unwrap();
        append_log_lines(&path, &lines[2..]).unwrap();
        OpenOptions::new().append(true).open(current_log_path(&path)).unwrap().write_all(b"{\"at_ms\":5,\"le").unwrap();
        assert_eq!(
            read_at(2, 3),
            NodeLogReport { lines: lines[1..3].to_vec(), state: Some(lines[0].clone()), ..NodeLogReport::default() }
        );
        assert_eq!(read_at(5, 9).state, Some(lines[3].clone()));

        // The log never takes more space than two files.
        let long = log_line(6, "x", &"y".repeat(1 << 20));
        for _ in 0..9 {
            append_log_lines(&path, std::slice::from_ref(&long)).unwrap();
        }
        let size = |path: PathBuf| fs::metadata(path).unwrap().len();
        assert!(size(current_log_path(&path)) + size(rotated_log_path(&path)) < 2 * MAX_FILE_BYTES + (4 << 20));
        assert!(read_at(0, 9).lines.len() < 2, "a response is limited in size too");
    }
}
