//! Asks the system's dynamic loader whether PostgreSQL could load a library.
//!
//! `LOAD` is no option, because a truncated file kills the backend with SIGBUS, which restarts the server. Instead, a
//! child process starts the server's program in the loader's trace mode, which `ldd` uses, with the library preloaded.
//! The loader then maps all files as it would for the server, including the server's own libraries and search paths,
//! and exits without running their code. Symbols are not resolved, because another extension may provide them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hasup_base::sys::exec::{ExecError, ExternalCommand};
use parking_lot::Mutex;
use rustix::process::Signal;

/// Traces the program `$0` with the library `$1`. `$2` replaces the library search path unless it is empty.
const TRACE_SCRIPT: &str = r#"ulimit -c 0
[ -z "$2" ] || export LD_LIBRARY_PATH="$2"
export LD_TRACE_LOADED_OBJECTS=1 LD_PRELOAD="$1"
exec "$0" --version"#;
/// A trace takes milliseconds, unless a disk hangs.
const TRACE_TIMEOUT: Duration = Duration::from_secs(10);
/// The loader's exit code after a fatal error.
const LOADER_FAILURE_CODE: i32 = 127;
/// The loader's index of the system's libraries.
const LOADER_CACHE: &str = "/etc/ld.so.cache";
/// The characters that split or expand a path in `LD_PRELOAD`.
const PRELOAD_SYNTAX: [char; 3] = [' ', ':', '$'];

/// The server that would load a library.
#[derive(Debug)]
pub(crate) struct LoadingServer {
    /// The path of the `postgres` program.
    pub(crate) program: PathBuf,
    /// The directory of the extensions' libraries.
    pub(crate) library_dir: PathBuf,
    /// The path of `postmaster.pid`, which is absent unless the server runs.
    pub(crate) pid_file: PathBuf,
    /// The uid and gid of the server, if the caller is root.
    pub(crate) owner: Option<(u32, u32)>,
}

impl LoadingServer {
    /// Returns the running postmaster's `LD_LIBRARY_PATH`. Its service may have another environment than the daemon's.
    fn search_path(&self) -> Option<OsString> {
        let pid: u32 = fs::read_to_string(&self.pid_file).ok()?.lines().next()?.parse().ok()?;
        let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
        let value = environment.split(|byte| *byte == 0).find_map(|entry| entry.strip_prefix(b"LD_LIBRARY_PATH="))?;
        Some(OsString::from_vec(value.to_vec()))
    }

    /// Returns whether the program is a wrapper script, which may set up any environment for the server.
    fn is_script(&self) -> bool {
        let mut start = [0; 2];
        fs::File::open(&self.program).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == *b"#!"
    }

    /// Traces the server with `library`, or alone if that path is empty.
    async fn trace(&self, library: &Path) -> Result<Trace, ExecError> {
        let args: [OsString; 5] = [
            "-c".into(),
            TRACE_SCRIPT.into(),
            self.program.clone().into(),
            library.into(),
            self.search_path().unwrap_or_default(),
        ];
        let mut command = ExternalCommand::new("/bin/sh", args, TRACE_TIMEOUT);
        command.run_as = self.owner;

        let mut errors = BTreeSet::new();
        let result = command.run_with(None, |line| errors.extend(parse_error(line))).await;
        let mut trace = Trace { errors, ..Trace::default() };
        let crashes = [Signal::BUS, Signal::SEGV].map(|signal| Some(signal.as_raw()));
        match result {
            Ok(listing) => trace.add_listing(&listing, &self.library_dir),
            Err(ExecError::Failed { status, .. }) if crashes.contains(&status.signal()) => {
                trace.errors.insert("the loader crashes, so the file or a dependency is truncated or damaged".into());
            }
            Err(ExecError::Failed { status, last_lines, .. }) if status.code() == Some(LOADER_FAILURE_CODE) => {
                let reason = trace.errors.pop_first().unwrap_or(last_lines);
                trace.errors.insert(reason);
            }
            // Without a shell, the loader cannot be asked.
            Err(ExecError::Start { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(trace)
    }
}

/// The result of one run of the loader.
#[derive(Debug, Clone, Default)]
pub(crate) struct Trace {
    /// The files that the loader mapped.
    files: BTreeSet<PathBuf>,
    /// The reasons why loading would fail.
    errors: BTreeSet<String>,
}

impl Trace {
    /// Adds the lines of the loader's `listing`, such as `libm.so.6 => /lib/libm.so.6 (0x7f00)`.
    fn add_listing(&mut self, listing: &str, library_dir: &Path) {
        for (name, place) in listing.lines().filter_map(|line| line.trim().split_once(" => ")) {
            if let Some((path, _address)) = place.rsplit_once(" (0x") {
                self.files.insert(path.into());
            } else if place == "not found" && !library_dir.join(name).is_file() {
                // A dependency in the library directory is another extension, which the server may have loaded.
                self.errors.insert(format!("its dependency {name} is not found"));
            }
        }
    }
}

/// Returns the reason in a line of the loader's standard error, or `None` if the line is only a warning.
fn parse_error(line: &str) -> Option<String> {
    let reason = if let Some((_, rest)) = line.split_once(" cannot be preloaded (") {
        rest.rsplit_once(')')?.0
    } else if let Some((_, rest)) = line.split_once("error while loading shared libraries: ") {
        rest
    } else if line.contains(": version `") && line.contains("' not found") {
        line.split_once(": ")?.1
    } else {
        return None;
    };
    Some(reason.to_owned())
}

/// The attributes that change when a file is replaced, written or made unreadable.
#[derive(Debug, PartialEq, Eq)]
struct FileVersion {
    device: u64,
    inode: u64,
    size: u64,
    changed_at: (i64, i64),
}

impl FileVersion {
    fn read(path: &Path) -> Option<Self> {
        let file = fs::metadata(path).ok()?;
        let changed_at = (file.ctime(), file.ctime_nsec());
        Some(Self { device: file.dev(), inode: file.ino(), size: file.size(), changed_at })
    }
}

/// The files on which a result depends, each with its version unless it was absent.
type WatchedFiles = Vec<(PathBuf, Option<FileVersion>)>;

fn watch(path: &Path) -> (PathBuf, Option<FileVersion>) {
    (path.to_owned(), FileVersion::read(path))
}

/// Checks whether libraries can be loaded. A library that passed is traced again only after one of its files changes.
/// One that failed is traced every time, because the loader does not say which file would repair it.
#[derive(Debug, Default)]
pub struct LoadChecker {
    passed: Mutex<BTreeMap<PathBuf, WatchedFiles>>,
    /// The latest trace of the server without a library.
    baseline: Mutex<Option<Baseline>>,
}

/// A trace of the server alone, and the circumstances in which it holds. The results in `passed` share them.
#[derive(Debug)]
struct Baseline {
    search_path: Option<OsString>,
    watched: WatchedFiles,
    trace: Trace,
}

fn is_unchanged(files: &WatchedFiles) -> bool {
    files.iter().all(|(path, seen)| FileVersion::read(path) == *seen)
}

impl LoadChecker {
    /// Returns why `server` could not load the existing file `library`. Returns `None` if it could, or if this system's
    /// loader cannot be asked. `alone` is the current result of [`Self::trace_server_alone`].
    ///
    /// # Errors
    /// Fails if the loader times out, cannot be started or is killed.
    pub(crate) async fn find_failure(
        &self,
        server: &LoadingServer,
        alone: &Trace,
        library: &Path,
    ) -> Result<Option<String>, ExecError> {
        if self.has_passed(library) || library.to_string_lossy().contains(PRELOAD_SYNTAX) {
            return Ok(None);
        }

        // The versions are read first, so that a change during the trace causes another trace.
        let mut watched = vec![watch(library)];

        // A loader without the trace mode, such as musl's, lists no files, and would run the library's code.
        if !alone.files.is_empty() {
            // The running server has already loaded its own libraries, whatever has happened to their files since.
            let trace = server.trace(library).await?;
            let errors: Vec<&str> = trace.errors.difference(&alone.errors).map(String::as_str).collect();
            if !errors.is_empty() {
                return Ok(Some(errors.join(", ")));
            }

            let dependencies: WatchedFiles = trace.files.difference(&alone.files).map(|path| watch(path)).collect();
            if dependencies.iter().any(|(_, version)| version.is_none()) {
                // A dependency was removed after the trace, so the result is already outdated.
                return Ok(None);
            }
            watched.extend(dependencies);
        }

        self.passed.lock().insert(library.to_owned(), watched);
        Ok(None)
    }

    /// Returns the trace of `server` without a library. If it has to be repeated, no library counts as passed any more.
    pub(crate) async fn trace_server_alone(&self, server: &LoadingServer) -> Result<Trace, ExecError> {
        let search_path = server.search_path();
        if let Some(known) = &*self.baseline.lock()
            && known.search_path == search_path
            && is_unchanged(&known.watched)
        {
            return Ok(known.trace.clone());
        }

        let mut watched = vec![watch(&server.program), watch(Path::new(LOADER_CACHE))];
        let trace = if server.is_script() { Trace::default() } else { server.trace(Path::new("")).await? };
        watched.extend(trace.files.iter().map(|path| watch(path)));

        self.passed.lock().clear();
        *self.baseline.lock() = Some(Baseline { search_path, watched, trace: trace.clone() });
        Ok(trace)
    }

    /// Returns whether `library` passed, and none of its files has changed since.
    fn has_passed(&self, library: &Path) -> bool {
        self.passed.lock().get(library).is_some_and(is_unchanged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a server for which the shell stands in, and the contents of a system library that the shell does not use.
    async fn server_and_library(dir: &Path) -> (LoadingServer, Vec<u8>) {
        let server = LoadingServer {
            program: "/bin/sh".into(),
            library_dir: dir.to_owned(),
            pid_file: dir.join("postmaster.pid"),
            owner: None,
        };
        let files = server.trace(Path::new("")).await.unwrap().files;
        let libc = files.iter().find(|path| path.ends_with("libc.so.6")).unwrap();
        let library = fs::read(libc.with_file_name("libresolv.so.2")).unwrap();
        (server, library)
    }

    async fn check(checker: &LoadChecker, server: &LoadingServer, library: &Path) -> Option<String> {
        let alone = checker.trace_server_alone(server).await.unwrap();
        checker.find_failure(server, &alone, library).await.unwrap()
    }

    /// Returns `content` with every `old` replaced by `new`, which has the same length.
    fn patched(content: &[u8], old: &str, new: &str) -> Vec<u8> {
        let mut result = content.to_vec();
        for (at, _) in content.windows(old.len()).enumerate().filter(|(_, bytes)| *bytes == old.as_bytes()) {
            result[at..at + old.len()].copy_from_slice(new.as_bytes());
        }
        result
    }

    /// Replaces the file as a package manager does, so that its version changes within one tick of the clock too.
    fn install(path: &Path, content: &[u8]) {
        let new = path.with_extension("new");
        fs::write(&new, content).unwrap();
        fs::rename(new, path).unwrap();
    }

    #[tokio::test]
    async fn unloadable_library_is_reported_with_the_reason_until_it_is_repaired() {
        let folder = tempfile::tempdir().unwrap();
        let (server, intact) = server_and_library(folder.path()).await;
        let library = folder.path().join("extension.so");
        let checker = LoadChecker::default();

        let mut other_class = intact.clone();
        other_class[4] ^= 3;
        let faults = [
            (b"broken".to_vec(), "file too short"),
            (intact[..4096].to_vec(), "truncated or damaged"),
            (other_class, "wrong ELF class"),
            (patched(&intact, "libc.so.6", "libq.so.6"), "its dependency libq.so.6 is not found"),
            (patched(&intact, "GLIBC_PRIVATE", "GLIBC_UNKNOWN"), "GLIBC_UNKNOWN"),
        ];
        for (content, expected) in faults {
            install(&library, &content);
            let reason = check(&checker, &server, &library).await;
            assert!(reason.as_ref().is_some_and(|it| it.contains(expected)), "{expected}: {reason:?}");

            install(&library, &intact);
            assert_eq!(check(&checker, &server, &library).await, None);
            assert!(checker.has_passed(&library), "the next check starts no process");
        }
    }

    #[tokio::test]
    async fn restart_of_the_server_repeats_the_traces_only_if_its_search_path_has_changed() {
        let folder = tempfile::tempdir().unwrap();
        let (server, intact) = server_and_library(folder.path()).await;
        let libraries = ["first.so", "second.so"].map(|name| folder.path().join(name));
        let checker = LoadChecker::default();
        for library in &libraries {
            install(library, &intact);
            assert_eq!(check(&checker, &server, library).await, None);
        }

        for (environment, is_kept) in [(None, true), (Some(("LD_LIBRARY_PATH", folder.path())), false)] {
            let mut command = tokio::process::Command::new("/bin/sleep");
            let postmaster = command.arg("60").env_clear().envs(environment).kill_on_drop(true).spawn().unwrap();
            let pid = postmaster.id().unwrap();
            install(&server.pid_file, pid.to_string().as_bytes());
            // The kernel shows the environment only once it has loaded the program.
            while fs::read(format!("/proc/{pid}/cmdline")).unwrap().is_empty()
                || server.search_path().is_none() != is_kept
            {
                tokio::task::yield_now().await;
            }

            assert_eq!(check(&checker, &server, &libraries[0]).await, None);
            assert_eq!(checker.has_passed(&libraries[1]), is_kept);
        }
    }

    #[tokio::test]
    async fn wrapper_script_is_not_traced() {
        let folder = tempfile::tempdir().unwrap();
        let (server, _) = server_and_library(folder.path()).await;
        let server = LoadingServer { program: folder.path().join("postgres"), ..server };
        let library = folder.path().join("extension.so");
        install(&server.program, b"#!/bin/sh\n");
        install(&library, b"broken");
        assert_eq!(check(&LoadChecker::default(), &server, &library).await, None);
    }

    #[test]
    fn missing_dependency_is_an_error_unless_it_is_another_extension() {
        let folder = tempfile::tempdir().unwrap();
        install(&folder.path().join("citus.so"), b"");
        let listing = "\tlinux-vdso.so.1 (0x7f00)\n\tlibproj.so.25 => /lib/libproj.so.25 (0x7f01)\n\
                       \tlibgeos_c.so.1 => not found\n\tcitus.so => not found\n";

        let mut trace = Trace::default();
        trace.add_listing(listing, folder.path());
        assert_eq!(Vec::from_iter(trace.files), [PathBuf::from("/lib/libproj.so.25")]);
        assert_eq!(Vec::from_iter(trace.errors), ["its dependency libgeos_c.so.1 is not found"]);
    }

    #[test]
    fn warnings_of_the_loader_are_no_errors() {
        for line in [
            "postgres: /lib/libz.so.1: no version information available (required by x.so)",
            "postgres: /lib/libz.so.1: weak version `Z_2' not found (required by x.so)",
        ] {
            assert_eq!(parse_error(line), None, "{line}");
        }
    }
}
