//! Tracks and signals all processes of a service: by cgroup if one can be created, otherwise by process group and a
//! marker environment variable.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use hasup_base::sys::fs::write_volatile;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

/// The environment variable that identifies a service's processes even after they leave their process group.
pub(crate) const MARKER_VARIABLE: &str = "HASUP_SERVICE_START";
/// Interval between checks for a stopping service's remaining processes.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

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

impl ServiceProcesses {
    /// Returns the ids of the live processes.
    fn live_pids(&self) -> Vec<Pid> {
        match self {
            Self::Group { folder, leader } => {
                let own = leader.filter(|leader| is_alive_in_group(*leader, *leader));
                let own = own.and_then(|leader| Pid::from_raw(i32::try_from(leader).ok()?));
                cgroup_processes(folder).into_iter().chain(own).collect()
            }
            Self::Started { leader, mark } => {
                let wanted = format!("{MARKER_VARIABLE}={mark}");
                let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
                let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
                let is_one = |pid: &u32| {
                    leader.is_some_and(|leader| is_alive_in_group(*pid, leader))
                        || has_environment_entry(*pid, wanted.as_bytes())
                };
                pids.filter(is_one).filter_map(|pid| Pid::from_raw(i32::try_from(pid).ok()?)).collect()
            }
        }
    }

    pub(crate) fn is_gone(&self) -> bool {
        match self {
            // `cgroup.events` also covers nested cgroups.
            Self::Group { folder, leader } => {
                let is_empty = match fs::read_to_string(folder.join("cgroup.events")) {
                    Ok(events) => events.lines().any(|line| line == "populated 0"),
                    // The cgroup does not exist, or is a version 1 cgroup.
                    Err(_) => cgroup_processes(folder).is_empty(),
                };
                // Check the leader last: once it is dead, no process can join the cgroup.
                is_empty && !leader.is_some_and(|leader| is_alive_in_group(leader, leader))
            }
            Self::Started { .. } => self.live_pids().is_empty(),
        }
    }

    /// Sends SIGTERM to all processes of the service.
    pub(crate) fn terminate(&self) {
        for pid in self.live_pids() {
            // An error means that the process has already exited.
            let _ = kill_process(pid, Signal::TERM);
        }
    }

    /// Sends SIGKILL to all processes of the service. One that is just starting may survive; see [`Self::stop`].
    pub(crate) fn kill(&self) {
        match self {
            Self::Group { folder, leader } => {
                if let Some(leader) = leader.filter(|leader| is_alive_in_group(*leader, *leader)) {
                    kill_group(leader);
                }
                if write_volatile(&folder.join("cgroup.kill"), b"1").is_err() {
                    // `cgroup.kill` requires Linux 5.14.
                    for pid in self.live_pids() {
                        let _ = kill_process(pid, Signal::KILL);
                    }
                }
            }
            Self::Started { leader, .. } => {
                leader.map(kill_group);
                for pid in self.live_pids() {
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
        while !self.is_gone() {
            if Instant::now() >= deadline {
                self.kill();
            }
            sleep(EXIT_POLL_INTERVAL).await;
        }
        if let Self::Group { folder, .. } = self {
            // A leftover empty cgroup is harmless, and the next start reuses it.
            let _ = fs::remove_dir(folder);
        }
    }
}

/// Returns the processes in a cgroup and its descendants.
fn cgroup_processes(folder: &Path) -> Vec<Pid> {
    let text = fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default();
    let mut found: Vec<Pid> = text.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)).collect();
    let inner = fs::read_dir(folder).into_iter().flatten().flatten();
    let inner = inner.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    found.extend(inner.flat_map(|entry| cgroup_processes(&entry.path())));
    found
}

fn kill_group(leader: u32) {
    if let Some(group) = i32::try_from(leader).ok().and_then(Pid::from_raw) {
        let _ = kill_process_group(group, Signal::KILL);
    }
}

/// Returns whether process `pid` is alive and in the process group `leader`.
fn is_alive_in_group(pid: u32, leader: u32) -> bool {
    process_group(pid) == Some(leader)
}

/// Returns whether a process exists and is not a zombie.
pub(crate) fn is_alive(pid: u32) -> bool {
    process_group(pid).is_some()
}

/// Returns the process group of a process, or `None` if the process is dead.
fn process_group(pid: u32) -> Option<u32> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let text = String::from_utf8_lossy(&stat);
    let mut fields = text.rsplit(')').next().unwrap_or_default().split_ascii_whitespace();
    let is_dead = matches!(fields.next(), Some("Z" | "X") | None);
    fields.nth(1)?.parse().ok().filter(|_| !is_dead)
}

fn has_environment_entry(pid: u32, wanted: &[u8]) -> bool {
    fs::read(format!("/proc/{pid}/environ")).is_ok_and(|all| all.split(|byte| *byte == 0).any(|one| one == wanted))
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
    let used = mounts.iter().find(|(_, folder)| folder.join("system.slice").is_dir());
    used.or(mounts.first()).map(|(_, folder)| folder.clone())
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
