//! Tracks and signals all processes of a service: by cgroup if one can be created, otherwise by process group and a
//! marker environment variable.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use hasup_base::sys::fs::write_volatile;
use hasup_base::sys::optional;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

/// The environment variable that identifies a service's processes even after they leave their process group.
pub(crate) const MARKER_VARIABLE: &str = "HASUP_SERVICE_START";
/// Interval between checks for a stopping service's remaining processes.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Interval between searches for a stopping service's processes while some of those found last are alive. A search can
/// take longer than [`EXIT_POLL_INTERVAL`], and it runs at real-time priority.
const SEARCH_INTERVAL: Duration = Duration::from_millis(200);

/// The set of processes that belong to a service, identified by cgroup or by process group and marker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ServiceProcesses {
    /// The processes in a cgroup and its descendants.
    Group {
        /// The cgroup's directory.
        folder: PathBuf,
        /// The process group of a program that has just started and may not have joined the cgroup yet.
        leader: Option<u32>,
    },
    /// The processes that descend from one start of a program.
    Started {
        /// The program's process group, once known.
        leader: Option<u32>,
        /// The value of [`MARKER_VARIABLE`].
        mark: String,
    },
}

/// The result of a search for processes. It continues after an error, so that fencing reaches as many as possible.
#[derive(Default)]
struct ProcessSearch {
    pids: Vec<Pid>,
    /// An error because of which `pids` may be incomplete.
    error: Option<io::Error>,
}

impl ProcessSearch {
    fn record<T>(&mut self, result: io::Result<T>) -> Option<T> {
        unless_gone(result).map_err(|error| self.error = Some(error)).ok().flatten()
    }

    fn list(&mut self, directory: &Path) -> Vec<fs::DirEntry> {
        let entries = self.record(fs::read_dir(directory));
        entries.into_iter().flatten().filter_map(|entry| self.record(entry)).collect()
    }

    fn add_if(&mut self, pid: u32, is_member: io::Result<bool>) {
        if self.record(is_member) == Some(true) {
            self.pids.extend(i32::try_from(pid).ok().and_then(Pid::from_raw));
        }
    }

    /// Adds the processes in a cgroup and its descendants.
    fn add_cgroup(&mut self, cgroup: &Path) {
        let text = self.record(fs::read_to_string(cgroup.join("cgroup.procs"))).unwrap_or_default();
        self.pids.extend(text.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)));
        for entry in self.list(cgroup) {
            if self.record(entry.file_type()).is_some_and(|kind| kind.is_dir()) {
                self.add_cgroup(&entry.path());
            }
        }
    }
}

/// Like [`optional::found`], for the files of a process or cgroup, which may also disappear while they are read.
fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::SRCH | Errno::NODEV)) => Ok(None),
        result => optional::found(result),
    }
}

impl ServiceProcesses {
    /// Finds the live processes.
    fn search(&self) -> ProcessSearch {
        let mut search = ProcessSearch::default();
        match self {
            Self::Group { folder, leader } => {
                search.add_cgroup(folder);
                if let Some(leader) = *leader {
                    search.add_if(leader, is_alive_in_group(leader, leader));
                }
            }
            Self::Started { leader, mark } => {
                let wanted = format!("{MARKER_VARIABLE}={mark}");
                let processes = search.list(Path::new("/proc"));
                for pid in processes.iter().filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()) {
                    let is_member = match leader.map(|leader| is_alive_in_group(pid, leader)) {
                        None | Some(Ok(false)) => has_environment_entry(pid, wanted.as_bytes()),
                        Some(result) => result,
                    };
                    search.add_if(pid, is_member);
                }
            }
        }
        search
    }

    /// Returns whether all processes are known to have exited.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self.find_remaining(), Ok(None))
    }

    /// Returns `None` if all processes have exited. Otherwise returns those that it found, if it had to search.
    fn find_remaining(&self) -> io::Result<Option<Vec<Pid>>> {
        // `cgroup.events` also covers nested cgroups. A version 1 cgroup does not have it.
        if let Self::Group { folder, leader } = self
            && let Some(events) = unless_gone(fs::read_to_string(folder.join("cgroup.events")))?
        {
            // Check the leader last: once it is dead, no process can join the cgroup.
            let is_gone = events.lines().any(|line| line == "populated 0")
                && !leader.map_or(Ok(false), |leader| is_alive_in_group(leader, leader))?;
            return Ok((!is_gone).then(Vec::new));
        }
        let search = self.search();
        search.error.map_or(Ok(Some(search.pids).filter(|pids| !pids.is_empty())), Err)
    }

    /// Sends SIGTERM to all processes of the service.
    pub(crate) fn terminate(&self) {
        for pid in self.search().pids {
            // An error means that the process has already exited.
            let _ = kill_process(pid, Signal::TERM);
        }
    }

    /// Sends SIGKILL to all processes of the service. One that is just starting may survive; see [`Self::stop`].
    pub(crate) fn kill(&self) {
        match self {
            Self::Group { folder, leader } => {
                // This needs no file descriptor, so it fences even if nothing can be read.
                if let Some(leader) = leader.filter(|leader| is_alive_in_group(*leader, *leader).unwrap_or(true)) {
                    kill_group(leader);
                }
                if write_volatile(&folder.join("cgroup.kill"), b"1").is_err() {
                    // `cgroup.kill` requires Linux 5.14.
                    for pid in self.search().pids {
                        let _ = kill_process(pid, Signal::KILL);
                    }
                }
            }
            Self::Started { leader, .. } => {
                leader.map(kill_group);
                for pid in self.search().pids {
                    let _ = kill_process(pid, Signal::KILL);
                }
            }
        }
    }

    /// Sends SIGTERM, kills the processes that remain after `limit`, and returns once all are gone.
    pub(crate) async fn stop(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        if !limit.is_zero() {
            self.terminate();
        }
        let mut has_warned = false;
        loop {
            let remaining = match self.find_remaining() {
                Ok(None) => break,
                Ok(Some(remaining)) => remaining,
                Err(error) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(%error, "cannot list the processes of a service, so it counts as running; retrying");
                    }
                    Vec::new()
                }
            };
            if Instant::now() >= deadline {
                self.kill();
                wait_for_exit(&remaining, Instant::now() + SEARCH_INTERVAL).await;
            } else {
                wait_for_exit(&remaining, deadline.min(Instant::now() + SEARCH_INTERVAL)).await;
            }
        }
        if let Self::Group { folder, .. } = self {
            // A leftover empty cgroup is harmless, and the next start reuses it.
            let _ = fs::remove_dir(folder);
        }
    }
}

/// Waits until `pids` have exited or `deadline` has passed, and for at least one [`EXIT_POLL_INTERVAL`].
async fn wait_for_exit(pids: &[Pid], deadline: Instant) {
    loop {
        sleep(EXIT_POLL_INTERVAL).await;
        if Instant::now() >= deadline || !pids.iter().any(|pid| is_alive(pid.as_raw_nonzero().get().unsigned_abs())) {
            return;
        }
    }
}

fn kill_group(leader: u32) {
    if let Some(group) = i32::try_from(leader).ok().and_then(Pid::from_raw) {
        let _ = kill_process_group(group, Signal::KILL);
    }
}

/// Returns whether process `pid` is alive and in the process group `leader`.
fn is_alive_in_group(pid: u32, leader: u32) -> io::Result<bool> {
    Ok(process_group(pid)? == Some(leader))
}

/// Returns whether a process exists and is not a zombie. One that cannot be examined counts as alive.
pub(crate) fn is_alive(pid: u32) -> bool {
    !matches!(process_group(pid), Ok(None))
}

/// Returns the process group of a process, or `None` if the process is dead.
fn process_group(pid: u32) -> io::Result<Option<u32>> {
    let Some(stat) = unless_gone(fs::read(format!("/proc/{pid}/stat")))? else { return Ok(None) };
    let text = String::from_utf8_lossy(&stat);
    let mut fields = text.rsplit(')').next().unwrap_or_default().split_ascii_whitespace();
    let is_dead = matches!(fields.next(), Some("Z" | "X") | None);
    Ok(fields.nth(1).and_then(|group| group.parse().ok()).filter(|_| !is_dead))
}

fn has_environment_entry(pid: u32, wanted: &[u8]) -> io::Result<bool> {
    match fs::read(format!("/proc/{pid}/environ")) {
        // The kernel always hides the environment of some unrelated processes, so no service could ever stop.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(false),
        read => Ok(read?.split(|byte| *byte == 0).any(|one| one == wanted)),
    }
}

/// Creates the per-service version 2 cgroups, if this process is permitted to.
#[derive(Debug, Clone)]
pub(crate) struct ServiceCgroups {
    /// The directory of this process's own cgroup, if child cgroups can be created in it.
    own: Option<PathBuf>,
    /// The name prefix of this instance's cgroups. Several instances may share a parent cgroup, as in tests.
    prefix: String,
}

impl ServiceCgroups {
    /// Finds this process's cgroup, and kills the service processes left by a previous instance with the same runtime
    /// directory, `folder`.
    pub(crate) fn open(folder: &Path) -> Self {
        // Use device and inode, because machines simulated in namespaces may share both the path and the cgroups.
        let place = fs::metadata(folder).map(|found| format!("{:x}.{:x}", found.dev(), found.ino()));
        let prefix = format!("hasup-{}-", place.unwrap_or_default());
        let own = own_cgroup().filter(|folder| can_create_cgroups(folder, &prefix));
        for left in own.iter().filter_map(|folder| fs::read_dir(folder).ok()).flatten().flatten() {
            if left.file_name().to_string_lossy().starts_with(&prefix) {
                ServiceProcesses::Group { folder: left.path(), leader: None }.kill();
            }
        }
        Self { own, prefix }
    }

    /// Returns the cgroup directory of a service, creating it if necessary.
    pub(crate) fn ensure_cgroup(&self, service: &str) -> Option<PathBuf> {
        let folder = self.own.as_ref()?.join(format!("{}{service}", self.prefix));
        match fs::create_dir(&folder) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => None,
            _ => Some(folder),
        }
    }
}

fn can_create_cgroups(folder: &Path, prefix: &str) -> bool {
    let tried = folder.join(format!("{prefix}.{}", std::process::id()));
    let made = fs::create_dir(&tried).is_ok();
    let _ = fs::remove_dir(&tried);
    made
}

/// Returns the mount point of the version 2 cgroup hierarchy.
fn cgroup2_mount() -> Option<PathBuf> {
    cgroup_mounts().into_iter().find_map(|(is_new, folder)| is_new.then_some(folder))
}

/// Returns the mount point of the cgroup hierarchy that holds systemd's units: version 2, or the version 1 hierarchy
/// `name=systemd`.
pub(crate) fn systemd_cgroup_mount() -> Option<PathBuf> {
    let mounts = cgroup_mounts();
    for (_, folder) in &mounts {
        // In the wrong hierarchy, a running unit would look stopped.
        if optional::exists(folder.join("system.slice")).ok()? {
            return Some(folder.clone());
        }
    }
    mounts.first().map(|(_, folder)| folder.clone())
}

/// Returns the cgroup hierarchies that may hold systemd's units, version 2 first.
fn cgroup_mounts() -> Vec<(bool, PathBuf)> {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mut found: Vec<(bool, PathBuf)> = Vec::new();
    for line in mounts.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        let [_, folder, kind, options, ..] = words[..] else { continue };
        let is_new = kind == "cgroup2";
        if is_new || kind == "cgroup" && options.split(',').any(|option| option == "name=systemd") {
            found.push((is_new, PathBuf::from(folder)));
        }
    }
    found.sort_by_key(|(is_new, _)| !is_new);
    found
}

fn own_cgroup() -> Option<PathBuf> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(cgroup2_mount()?.join(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_with_unreadable_cgroup_does_not_count_as_stopped() {
        for name in ["cgroup.events", "cgroup.procs"] {
            let cgroup = tempfile::tempdir().unwrap();
            let processes = ServiceProcesses::Group { folder: cgroup.path().to_owned(), leader: None };
            fs::create_dir(cgroup.path().join(name)).unwrap();
            assert!(!processes.is_gone(), "{name}");
            drop(cgroup);
            assert!(processes.is_gone());
        }
    }
}
