//! All processes of one service, to be signalled together: a control group where this process may make one, else its process group and
//! whoever carries its mark.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hasup_core::sys::fs::write_volatile;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

/// The variable by which processes are found that have left their group.
pub(crate) const MARK: &str = "HASUP_SERVICE_START";
/// Between two looks at what is left.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// The processes of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Members {
    /// Those of a control group and of all below it.
    Group {
        /// Its folder.
        folder: PathBuf,
        /// The process group of a program that was just started: it may not have come into the control group yet.
        leader: Option<u32>,
    },
    /// Those that descend from one start of a program.
    Started {
        /// The process group of the program, once it is known.
        leader: Option<u32>,
        /// What [`MARK`] holds.
        mark: String,
    },
}

impl Members {
    /// Returns those that are alive.
    fn alive(&self) -> Vec<Pid> {
        match self {
            Self::Group { folder, leader } => {
                let own = leader.filter(|leader| is_alive_in(*leader, *leader));
                let own = own.and_then(|leader| Pid::from_raw(i32::try_from(leader).ok()?));
                processes_below(folder).into_iter().chain(own).collect()
            }
            Self::Started { leader, mark } => {
                let wanted = format!("{MARK}={mark}");
                let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
                let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
                let is_one = |pid: &u32| {
                    leader.is_some_and(|leader| is_alive_in(*pid, leader)) || has_variable(*pid, wanted.as_bytes())
                };
                pids.filter(is_one).filter_map(|pid| Pid::from_raw(i32::try_from(pid).ok()?)).collect()
            }
        }
    }

    pub(crate) fn is_gone(&self) -> bool {
        match self {
            // also says so of groups within it
            Self::Group { folder, leader } => {
                let is_empty = match fs::read_to_string(folder.join("cgroup.events")) {
                    Ok(events) => events.lines().any(|line| line == "populated 0"),
                    // there is no such group, or it is of version 1
                    Err(_) => processes_below(folder).is_empty(),
                };
                // asked last: from its death on, nobody comes into the control group any more
                is_empty && !leader.is_some_and(|leader| is_alive_in(leader, leader))
            }
            Self::Started { .. } => self.alive().is_empty(),
        }
    }

    /// Asks all to end.
    pub(crate) fn terminate(&self) {
        for pid in self.alive() {
            // one that is gone is what was wanted
            let _ = kill_process(pid, Signal::TERM);
        }
    }

    /// Kills all at once. Whoever was just being started may be left: see [`Self::end`].
    pub(crate) fn kill(&self) {
        match self {
            Self::Group { folder, leader } => {
                if let Some(leader) = leader.filter(|leader| is_alive_in(*leader, *leader)) {
                    kill_group(leader);
                }
                if write_volatile(&folder.join("cgroup.kill"), b"1").is_err() {
                    // before Linux 5.14
                    for pid in self.alive() {
                        let _ = kill_process(pid, Signal::KILL);
                    }
                }
            }
            Self::Started { leader, .. } => {
                leader.map(kill_group);
                for pid in self.alive() {
                    let _ = kill_process(pid, Signal::KILL);
                }
            }
        }
    }

    /// Asks all to end, kills what is left after `limit`, and returns once nobody is.
    pub(crate) async fn end(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        if !limit.is_zero() {
            self.terminate();
        }
        while !self.is_gone() {
            if Instant::now() >= deadline {
                self.kill();
            }
            sleep(LOOK_EVERY).await;
        }
        if let Self::Group { folder, .. } = self {
            // empty, it costs nothing, and the next start uses it again
            let _ = fs::remove_dir(folder);
        }
    }
}

/// Returns the processes of a control group and of all groups in it.
fn processes_below(folder: &Path) -> Vec<Pid> {
    let text = fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default();
    let mut found: Vec<Pid> = text.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)).collect();
    let inner = fs::read_dir(folder).into_iter().flatten().flatten();
    let inner = inner.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    found.extend(inner.flat_map(|entry| processes_below(&entry.path())));
    found
}

fn kill_group(leader: u32) {
    if let Some(group) = i32::try_from(leader).ok().and_then(Pid::from_raw) {
        let _ = kill_process_group(group, Signal::KILL);
    }
}

/// Tells whether a process lives in the process group `leader`.
fn is_alive_in(pid: u32, leader: u32) -> bool {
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

fn has_variable(pid: u32, wanted: &[u8]) -> bool {
    fs::read(format!("/proc/{pid}/environ")).is_ok_and(|all| all.split(|byte| *byte == 0).any(|one| one == wanted))
}

/// Control groups of version 2, as far as this process may make some.
#[derive(Debug, Clone)]
pub(crate) struct Groups {
    /// The folder of the group that this process is in.
    own: Option<PathBuf>,
    /// How the groups of this one's services begin: several processes may share a group, as in tests.
    prefix: String,
}

impl Groups {
    /// Finds this process's group, and kills what an earlier life of it, which had its sockets in `folder` too, has left in those of its
    /// services.
    pub(crate) fn open(folder: &Path) -> Self {
        // machines in namespaces may have the same path for it, and see the same groups
        let place = fs::metadata(folder).map(|found| format!("{:x}.{:x}", found.dev(), found.ino()));
        let prefix = format!("hasup-{}-", place.unwrap_or_default());
        let own = own_group().filter(|folder| is_usable(folder, &prefix));
        for left in own.iter().filter_map(|folder| fs::read_dir(folder).ok()).flatten().flatten() {
            if left.file_name().to_string_lossy().starts_with(&prefix) {
                Members::Group { folder: left.path(), leader: None }.kill();
            }
        }
        Self { own, prefix }
    }

    /// Returns the group of a service, made if need be.
    pub(crate) fn of(&self, service: &str) -> Option<PathBuf> {
        let folder = self.own.as_ref()?.join(format!("{}{service}", self.prefix));
        match fs::create_dir(&folder) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => None,
            _ => Some(folder),
        }
    }
}

fn is_usable(folder: &Path, prefix: &str) -> bool {
    let tried = folder.join(format!("{prefix}.{}", std::process::id()));
    let made = fs::create_dir(&tried).is_ok();
    let _ = fs::remove_dir(&tried);
    made
}

/// Returns where control groups of version 2 are mounted.
fn mount() -> Option<PathBuf> {
    mounts().into_iter().find_map(|(is_new, folder)| is_new.then_some(folder))
}

/// Returns where systemd keeps the control groups of its units: version 2, or beside or instead of it version 1 under its own name.
pub(crate) fn mount_of_units() -> Option<PathBuf> {
    let mounts = mounts();
    let used = mounts.iter().find(|(_, folder)| folder.join("system.slice").is_dir());
    used.or(mounts.first()).map(|(_, folder)| folder.clone())
}

/// Returns the hierarchies in which systemd may have its units, version 2 first.
fn mounts() -> Vec<(bool, PathBuf)> {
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

fn own_group() -> Option<PathBuf> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(mount()?.join(path))
}
