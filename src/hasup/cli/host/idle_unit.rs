//! A machine without a node: whether it should have one, and the wait of a systemd unit that is started before
//! `hasup start` or `hasup join`.

use std::path::Path;
use std::time::Duration;

use hasup_base::sys::optional;
use sd_notify::NotifyState;

use super::local::{NODE_FILE, data_dir, is_generated_node_file, read_config_sources_without_saved_flags};
use crate::cli::args::{GlobalFlags, NodeFlags};
use crate::cli::output::responses::print_escaped_to_stderr;
use crate::daemon::{self, InitRequest};

/// The interval of the checks for a node. It is far below the unit's `WatchdogSec`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ENABLED_UNIT_LINK: &str = "/etc/systemd/system/multi-user.target.wants/hasup.service";

/// If this is the main process of a systemd unit, blocks until the data directory holds a node. Writes no file.
///
/// Exiting would make systemd restart the unit ten times a second. A condition in the unit would skip a node whose disk
/// is mounted late.
pub(crate) fn wait_for_node(reach: &GlobalFlags, node: &NodeFlags) {
    if std::env::var("SYSTEMD_EXEC_PID").ok() != Some(std::process::id().to_string()) {
        return;
    }
    // The caller reports settings that cannot be read.
    let Ok(sources) = read_config_sources_without_saved_flags(reach, node) else { return };
    // The absence of a node that this machine had is a failure.
    if sources.files.iter().any(|file| file.name == NODE_FILE && is_generated_node_file(&file.text)) {
        return;
    }
    let data_dir = data_dir(&sources);
    if !has_no_node(&data_dir) {
        return;
    }
    let status = format!("there is no hasup node in {}. Waiting for `hasup start` or `hasup join`", data_dir.display());
    let _unlogged = print_escaped_to_stderr(&status);
    let _unsupervised = sd_notify::notify(&[NotifyState::Ready, NotifyState::Status(&status)]);
    while has_no_node(&data_dir) {
        let _unsupervised = sd_notify::notify(&[NotifyState::Watchdog]);
        std::thread::sleep(POLL_INTERVAL);
    }
    let _unsupervised = sd_notify::notify(&[NotifyState::Status("")]);
}

/// Returns whether this machine is set up for a node, so that an empty data directory may be a disk that is not mounted.
pub(crate) fn expects_node(reach: &GlobalFlags) -> bool {
    let Ok(sources) = read_config_sources_without_saved_flags(reach, &NodeFlags::default()) else { return true };
    let is_enabled = || !matches!(optional::exists(ENABLED_UNIT_LINK), Ok(false));
    sources.files.iter().any(|file| file.name == NODE_FILE && (is_generated_node_file(&file.text) || is_enabled()))
}

fn has_no_node(data_dir: &Path) -> bool {
    // The request is removed only after the identity is saved, so it is read first.
    InitRequest::load(data_dir).is_ok_and(|request| request == InitRequest::Run) && !daemon::is_member(data_dir)
}
