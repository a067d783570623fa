//! Installs third-party clients, each into a directory under `target` that later runs reuse. An error explains why a
//! client cannot be installed on this machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

/// Timeout for one installation command in seconds, allowing for a slow connection.
const COMMAND_TIMEOUT_SECONDS: &str = "300";

/// Installs the pip `packages` into the virtual environment `name`, and returns its Python interpreter.
pub(crate) fn python_venv(name: &str, packages: &[&str]) -> Result<PathBuf, String> {
    let folder = install_cached(name, &packages.join(" "), |folder| {
        let make = || run_with_timeout(Command::new("python3").args(["-m", "venv"]).arg(folder));
        if make().is_err() {
            // Debian ships venv in a separate package.
            install_debian_packages(&["python3-venv"])?;
            make()?;
        }
        run_with_timeout(
            Command::new(folder.join("bin/python")).args(["-m", "pip", "install", "--quiet"]).args(packages),
        )
    })?;
    Ok(folder.join("bin/python"))
}

/// Downloads and unpacks the published source of a Python package, and returns its directory.
pub(crate) fn python_package_source(python: &Path, name: &str, version: &str) -> Result<PathBuf, String> {
    let folder = install_cached(&format!("{name}-source"), version, |folder| {
        let package = format!("{name}=={version}");
        let words = ["-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", ":all:", &package, "--dest"];
        run_with_timeout(Command::new(python).args(words).arg(folder))?;
        let unpack = "tar --extract --gzip --strip-components 1 --file \"$0\"/*.tar.gz --directory \"$0\"";
        run_with_timeout(Command::new("sh").args(["-c", unpack]).arg(folder))
    })?;
    Ok(folder)
}

/// Installs npm `packages` into the directory `name`, and returns its `node_modules`.
pub(crate) fn npm_packages(name: &str, packages: &[&str]) -> Result<PathBuf, String> {
    let folder = install_cached(name, &packages.join(" "), |folder| {
        if run_with_timeout(Command::new("npm").arg("--version")).is_err() {
            install_debian_packages(&["nodejs", "npm"])?;
        }
        run_with_timeout(
            Command::new("npm")
                .args(["install", "--silent", "--no-audit", "--no-fund", "--prefix"])
                .arg(folder)
                .args(packages),
        )
    })?;
    Ok(folder.join("node_modules"))
}

/// Unpacks a Debian package without installing it, so that none of its services start, and returns the directory.
pub(crate) fn unpack_debian_package(package: &str) -> Result<PathBuf, String> {
    install_cached(package, "Debian's", |folder| {
        let fetch = || {
            run_with_timeout(
                Command::new("sh").args(["-c", "cd \"$0\" && apt-get download \"$1\""]).arg(folder).arg(package),
            )
        };
        if fetch().is_err() {
            run_with_timeout(Command::new("apt-get").args(["update", "-qq"]))?;
            fetch()?;
        }
        run_with_timeout(Command::new("sh").args(["-c", "dpkg-deb --extract \"$0\"/*.deb \"$0\""]).arg(folder))
    })
}

/// Installs the conda-forge package `spec`, such as `vault=2.0.1`, into the directory `name`, and returns its `bin`
/// directory.
pub(crate) fn conda_package(name: &str, spec: &str) -> Result<PathBuf, String> {
    if run_with_timeout(Command::new("micromamba").arg("--version")).is_err() {
        return Err(format!("{spec} comes from conda-forge; install micromamba and put it in PATH"));
    }
    let folder = install_cached(name, spec, |folder| {
        let words = ["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", spec, "--prefix"];
        run_with_timeout(Command::new("micromamba").args(words).arg(folder.join("env")))
    })?;
    Ok(folder.join("env/bin"))
}

/// Installs Debian packages on this machine.
fn install_debian_packages(packages: &[&str]) -> Result<(), String> {
    let apt = || {
        let mut apt = Command::new("apt-get");
        apt.env("DEBIAN_FRONTEND", "noninteractive");
        apt
    };
    run_with_timeout(apt().args(["update", "-qq"]))?;
    run_with_timeout(apt().args(["install", "-y", "-qq", "--no-install-recommends"]).args(packages))
}

/// Returns the cache directory `name`, running `install` to fill it unless it was already filled for the same `what`.
fn install_cached(
    name: &str,
    what: &str,
    install: impl FnOnce(&Path) -> Result<(), String>,
) -> Result<PathBuf, String> {
    // Only one apt-get can run at a time.
    static ONE: Mutex<()> = Mutex::new(());
    let _one = ONE.lock().unwrap_or_else(PoisonError::into_inner);
    let test = std::env::current_exe().unwrap();
    let target = test.ancestors().nth(3).expect("a test binary is in PROFILE/deps of the target directory");
    let folder = target.join("clients").join(name);
    // Include the path in the marker, because the installed programs hard-code it.
    let (mark, what) = (folder.join("installed"), format!("{}: {what}\n", folder.display()));
    if fs::read_to_string(&mark).is_ok_and(|found| found == what) {
        return Ok(folder);
    }
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).unwrap();
    install(&folder)?;
    fs::write(mark, what).unwrap();
    Ok(folder)
}

fn run_with_timeout(command: &mut Command) -> Result<(), String> {
    let mut limited = Command::new("timeout");
    limited.arg(COMMAND_TIMEOUT_SECONDS).arg(command.get_program()).args(command.get_args());
    // If the registry is unreachable, pip would otherwise retry for minutes.
    limited.env("PIP_RETRIES", "1");
    limited.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let words: Vec<_> = limited.get_args().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let ended = limited.output().map_err(|error| format!("{}: {error}", words.join(" ")))?;
    if ended.status.success() {
        return Ok(());
    }
    let told = [ended.stdout, ended.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    let last = told.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("it said nothing");
    Err(format!("it cannot be installed; is its registry reachable? `{}`: {last}", words.join(" ")))
}
