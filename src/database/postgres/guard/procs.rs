//! Finds and signals all processes of a PostgreSQL server, using `/proc`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use hasup_base::sys::optional;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

/// A process as listed in `/proc`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcEntry {
    pub pid: u32,
    /// The parent's process id.
    pub parent: u32,
    /// Whether the process has exited and is waiting to be reaped.
    pub is_zombie: bool,
}

/// Lists all processes visible to this user, skipping any that exit during the scan.
/// Fails if the list may be incomplete, for example for lack of file descriptors.
pub fn processes() -> io::Result<Vec<ProcEntry>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")? {
        if let Ok(pid) = entry?.file_name().to_string_lossy().parse() {
            found.extend(read_process(pid)?);
        }
    }
    Ok(found)
}

/// Returns `None` if the process has exited, or is hidden because it belongs to another user.
fn read_process(pid: u32) -> io::Result<Option<ProcEntry>> {
    Ok(visible(fs::read(format!("/proc/{pid}/stat")))?.and_then(|stat| parse_stat(pid, &stat)))
}

/// Turns the errors for a process that has exited or belongs to another user into `None`, and keeps all others.
fn visible<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result.as_ref().err().and_then(Errno::from_io_error) {
        Some(Errno::NOENT | Errno::SRCH | Errno::ACCESS | Errno::PERM) => Ok(None),
        _ => result.map(Some),
    }
}

/// Returns the children of `parent` without a scan of all processes, which takes milliseconds while writes are down.
/// Returns `None` if the kernel's lists are missing or may be incomplete.
fn listed_children(parent: u32) -> Option<Vec<ProcEntry>> {
    let process = parent.to_string();
    // The kernel skips a child only if it reaps one that it has already listed, which the second list then lacks.
    let (first, second) = (read_children_lists(&process)?, read_children_lists(&process)?);
    let children: io::Result<_> = first.iter().filter_map(|pid| read_process(*pid).transpose()).collect();
    children.ok().filter(|_| first == second)
}

/// Returns the children of this process from the kernel's `children` lists, which is much faster than a full scan.
/// Returns `None` if the kernel lacks these lists.
///
/// A child can be missed while another one exits, so callers must check again.
pub fn own_children() -> Option<BTreeSet<u32>> {
    read_children_lists("self")
}

/// Reads the `children` lists of all threads of `process`, a directory name in `/proc`.
fn read_children_lists(process: &str) -> Option<BTreeSet<u32>> {
    let mut children = BTreeSet::new();
    for thread in fs::read_dir(format!("/proc/{process}/task")).ok()? {
        let listed = fs::read_to_string(thread.ok()?.path().join("children")).ok()?;
        children.extend(listed.split_ascii_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
    }
    Some(children)
}

/// Parses a `/proc/PID/stat` line, `pid (command) state parent …`. The command may contain spaces and parentheses, so
/// it ends at the last `)`.
fn parse_stat(pid: u32, stat: &[u8]) -> Option<ProcEntry> {
    let text = String::from_utf8_lossy(stat);
    let mut fields = text[text.rfind(')')? + 1..].split_ascii_whitespace();
    let state = fields.next()?;
    let parent = fields.next()?.parse().ok()?;
    Some(ProcEntry { pid, parent, is_zombie: matches!(state, "Z" | "X") })
}

/// Returns the live descendants of `root` and the `postgres` processes whose working directory is `pgdata`, excluding
/// `root` itself.
///
/// All PostgreSQL processes run in their data directory, so this also finds those left by an earlier guard.
pub fn find_postgres_processes(root: u32, pgdata: Option<&Path>) -> io::Result<BTreeSet<u32>> {
    let entries = processes()?;
    let parents: BTreeMap<u32, u32> = entries.iter().map(|entry| (entry.pid, entry.parent)).collect();
    // Fencing must still find the descendants if the disk of the data directory has failed.
    let pgdata = pgdata.and_then(|pgdata| DirectoryId::from_path(pgdata).ok());
    let mut found = BTreeSet::new();
    for entry in entries.iter().filter(|entry| entry.pid != root && !entry.is_zombie) {
        // The failed disk of an unrelated server must not prevent fencing either.
        if descends_from(entry.pid, root, &parents)
            || (pgdata.is_some() && is_named_postgres(entry.pid)? && working_directory(entry.pid).ok() == pgdata)
        {
            found.insert(entry.pid);
        }
    }
    Ok(found)
}

fn descends_from(pid: u32, root: u32, parents: &BTreeMap<u32, u32>) -> bool {
    let mut at = pid;
    // Process ids can be reused during the scan, which could create a cycle, so the walk is bounded.
    for _ in 0..=parents.len() {
        match parents.get(&at) {
            Some(&parent) if parent == root => return true,
            Some(&parent) if parent > 1 => at = parent,
            _ => return false,
        }
    }
    false
}

/// Identifies a directory by device and inode, because bind mounts and container namespaces give it different paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DirectoryId {
    device: (u32, u32),
    inode: u64,
}

impl DirectoryId {
    /// Returns the identity of the directory at `path`. Uses the kernel's cached attributes, so an unreachable network
    /// file server cannot block the call.
    fn from_path(path: &Path) -> io::Result<Self> {
        let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO)?;
        Ok(Self { device: (found.stx_dev_major, found.stx_dev_minor), inode: found.stx_ino })
    }
}

/// Returns whether `pid` is a PostgreSQL process whose working directory is `pgdata`.
/// Fails if that is unknown.
pub fn is_postgres_in_data_dir(pid: u32, pgdata: &Path) -> io::Result<bool> {
    if !is_named_postgres(pid)? {
        return Ok(false);
    }
    let Some(directory) = visible(working_directory(pid))? else { return Ok(false) };
    Ok(optional::found(DirectoryId::from_path(pgdata))? == Some(directory))
}

/// Returns whether `pid` is named `postgres`, unlike an operator's shell in the data directory.
fn is_named_postgres(pid: u32) -> io::Result<bool> {
    Ok(visible(fs::read(format!("/proc/{pid}/comm")))?.is_some_and(|name| name.trim_ascii_end() == b"postgres"))
}

fn working_directory(pid: u32) -> io::Result<DirectoryId> {
    DirectoryId::from_path(Path::new(&format!("/proc/{pid}/cwd")))
}

/// Returns the live children of `parent` with their command lines, with NUL replaced by spaces.
/// Fails if the list may be incomplete.
pub fn children_of(parent: u32) -> io::Result<Vec<(u32, String)>> {
    let entries = listed_children(parent).map_or_else(processes, Ok)?;
    let mut children = Vec::new();
    for entry in entries.iter().filter(|entry| entry.parent == parent && !entry.is_zombie) {
        if let Some(line) = visible(fs::read(format!("/proc/{}/cmdline", entry.pid)))? {
            children.push((entry.pid, String::from_utf8_lossy(&line).replace('\0', " ").trim_end().to_owned()));
        }
    }
    Ok(children)
}

/// Returns whether `child` is known to have a socket that its `parent` lacks, such as the connection of a client.
pub(crate) fn has_own_socket(child: u32, parent: u32) -> bool {
    match (sockets_of(child), sockets_of(parent)) {
        // A parent that has exited lists nothing, although the child may have inherited its sockets.
        (Ok(own), Ok(inherited)) => !inherited.is_empty() && !own.is_subset(&inherited),
        _ => false,
    }
}

/// Returns the open sockets of the process `pid`, each as `socket:[INODE]`.
fn sockets_of(pid: u32) -> io::Result<BTreeSet<PathBuf>> {
    let mut sockets = BTreeSet::new();
    for descriptor in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let target = optional::found(fs::read_link(descriptor?.path()))?;
        sockets.extend(target.filter(|target| target.to_string_lossy().starts_with("socket:[")));
    }
    Ok(sockets)
}

/// Sends `signal` to `pid`, ignoring the error if the process has already exited.
pub fn send_signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _gone = kill_process(pid, signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_stat_lines_with_unusual_command_names() {
        let entry = |parent, is_zombie| Some(ProcEntry { pid: 5, parent, is_zombie });
        assert_eq!(parse_stat(5, b"5 (postgres: a (b) c) S 12 5 5"), entry(12, false));
        assert_eq!(parse_stat(5, b"5 (x) Z 1 5 5"), entry(1, true));
        assert_eq!(parse_stat(5, b"5 (x"), None);
        assert_eq!(parse_stat(5, b"\xff"), None);
    }

    #[test]
    fn finds_server_in_another_mount_namespace_by_its_data_directory() {
        let folder = tempfile::tempdir().unwrap();
        let [data, mounted, empty] = ["data", "mounted", "empty"].map(|name| folder.path().join(name));
        for path in [&data, &mounted, &empty] {
            fs::create_dir(path).unwrap();
        }
        fs::copy("/bin/sleep", folder.path().join("postgres")).unwrap();
        let script = "mount --bind \"$1\" \"$2\" && cd \"$2\" && echo moved && exec \"$3\" 60";
        let mut child = std::process::Command::new("unshare")
            .args(["--mount", "sh", "-c", script, "sh"])
            .args([&data, &mounted, &folder.path().join("postgres")])
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        std::io::BufRead::read_line(&mut std::io::BufReader::new(child.stdout.take().unwrap()), &mut line).unwrap();
        if line.is_empty() {
            println!("SKIPPED: no permission to create a mount namespace");
            child.wait().unwrap();
            return;
        }
        // The shell needs a moment to exec the program.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while !is_postgres_in_data_dir(child.id(), &data).unwrap() {
            assert!(std::time::Instant::now() < deadline, "{:?}", fs::read_link(format!("/proc/{}/cwd", child.id())));
            std::thread::yield_now();
        }
        assert!(find_postgres_processes(u32::MAX, Some(&data)).unwrap().contains(&child.id()));
        assert!(
            !is_postgres_in_data_dir(child.id(), &mounted).unwrap()
                && !is_postgres_in_data_dir(child.id(), &empty).unwrap(),
            "the mount point is an empty directory in this namespace"
        );
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn no_child_is_missed_while_its_siblings_exit() {
        // Each lasting child comes after ones that exit, in the kernel's list.
        let script = "for i in 1 2 3 4 5 6 7 8; do sleep 0.0$i & sleep 0.1$i & sleep 60 & echo $!; done; wait";
        let mut command = std::process::Command::new("sh");
        let mut parent = command.args(["-c", script]).stdout(std::process::Stdio::piped()).spawn().unwrap();
        let lines = std::io::BufRead::lines(std::io::BufReader::new(parent.stdout.take().unwrap()));
        let lasting: BTreeSet<u32> = lines.take(8).map(|line| line.unwrap().parse().unwrap()).collect();
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        let found = loop {
            let found: BTreeSet<u32> = children_of(parent.id()).unwrap().into_iter().map(|(pid, _)| pid).collect();
            if found == lasting || !found.is_superset(&lasting) || std::time::Instant::now() > deadline {
                break found;
            }
        };
        lasting.iter().for_each(|pid| send_signal(*pid, Signal::KILL));
        parent.wait().unwrap();
        assert_eq!(found, lasting);
    }

    #[test]
    fn lack_of_file_descriptors_is_not_an_exited_process() {
        assert!(visible::<()>(Err(Errno::MFILE.into())).is_err());
        assert!(!is_postgres_in_data_dir(u32::MAX, Path::new("/")).unwrap());
    }

    #[test]
    fn own_children_are_found() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let me = std::process::id();
        assert!(find_postgres_processes(me, None).unwrap().contains(&child.id()));
        assert!((0..100).any(|_| own_children().is_none_or(|own| own.contains(&child.id()))));
        // The command line appears in `/proc` shortly after the process starts.
        let is_named = |_| children_of(me).unwrap().iter().any(|(pid, line)| *pid == child.id() && !line.is_empty());
        assert!((0..100).any(is_named));
        send_signal(child.id(), Signal::KILL);
        child.wait().unwrap();
        assert!(!find_postgres_processes(me, None).unwrap().contains(&child.id()));
    }
}
