//! Locates PostgreSQL's programs. Several versions may be installed, and none needs to be in `PATH`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use hasup_base::sys::current_exe;

use crate::versions::{NEWEST_TESTED_MAJOR, OLDEST_MAJOR};

/// The installed server programs of one PostgreSQL major version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PostgresPrograms {
    /// The directory that contains the programs.
    pub bin_dir: PathBuf,
    /// The major version, such as 15.
    pub major: u32,
}

/// The error when no usable PostgreSQL installation is found.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProgramsError {
    /// PostgreSQL is not installed, or not in the version that the data needs.
    #[error(
        "PostgreSQL {wanted} is not installed (looked in {looked}), so this node cannot run the database. Install the \
         package {package}, or set `postgres.bin_dir`"
    )]
    Missing {
        /// The required version, as text for the message.
        wanted: String,
        /// The directories that were searched.
        looked: String,
        /// The names of the package to install, as text for the message.
        package: String,
    },
    /// The installed version is too old.
    #[error("PostgreSQL {major} in {bin_dir} is too old; {OLDEST_MAJOR} or newer is needed. Install a newer version")]
    TooOld { major: u32, bin_dir: PathBuf },
}

const REQUIRED_PROGRAMS: [&str; 6] =
    ["postgres", "initdb", "pg_basebackup", "pg_rewind", "pg_controldata", "pg_resetwal"];

impl PostgresPrograms {
    /// Returns a placeholder without programs, for a node that has no database.
    pub fn none() -> Self {
        Self { bin_dir: PathBuf::new(), major: 0 }
    }

    /// Finds PostgreSQL's programs in the directory `setting` if given, else in the packages' directories, by
    /// `pg_config` and in `PATH`. Selects the version `wanted`, that of an existing data directory, or else the newest
    /// tested one. An untested version is selected only if there is no tested one.
    ///
    /// A `setting` with a version number also stands for the directory with the number `wanted` in its place, so that it
    /// keeps working across a major upgrade.
    pub fn find(setting: Option<&Path>, wanted: Option<u32>) -> Result<Self, ProgramsError> {
        let candidates = setting.map_or_else(default_bin_dirs, |folder| {
            let of_wanted = wanted.and_then(|major| with_version(folder, major)).filter(|other| other != folder);
            // Among equal versions, the last candidate is selected.
            of_wanted.into_iter().chain([folder.to_owned()]).collect()
        });
        Self::select(&candidates, wanted)
    }

    fn select(candidates: &[PathBuf], wanted: Option<u32>) -> Result<Self, ProgramsError> {
        let found = candidates.iter().filter_map(|folder| probe_bin_dir(folder));
        let best = found
            .filter(|found| wanted.is_none_or(|major| found.major == major))
            .max_by_key(|found| ((OLDEST_MAJOR..=NEWEST_TESTED_MAJOR).contains(&found.major), found.major));
        match best {
            None => Err(ProgramsError::Missing {
                wanted: wanted.map_or_else(|| format!("{OLDEST_MAJOR} or newer"), |major| major.to_string()),
                looked: candidates.iter().map(|folder| folder.display().to_string()).collect::<Vec<_>>().join(", "),
                package: wanted.map_or_else(
                    || "`postgresql` (on RPM systems: `postgresql-server`)".to_owned(),
                    |major| format!("`postgresql-{major}` (on RPM systems: `postgresql{major}-server`)"),
                ),
            }),
            Some(found) if found.major < OLDEST_MAJOR => {
                Err(ProgramsError::TooOld { major: found.major, bin_dir: found.bin_dir })
            }
            Some(found) => Ok(found),
        }
    }

    /// Returns the names of the required programs that have been removed since they were found.
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        REQUIRED_PROGRAMS.into_iter().filter(|name| !self.path(name).is_file()).collect()
    }

    /// Returns whether the version is newer than those that this release of hasup was tested with.
    pub fn is_untested(&self) -> bool {
        self.major > NEWEST_TESTED_MAJOR
    }

    /// Returns the server's built-in default of `unix_socket_directories`, which differs between Debian's packages and
    /// upstream builds.
    pub fn socket_directories(&self) -> Option<String> {
        let mut asked = current_exe::detached_command(&self.path("postgres"), false);
        let output = asked.arg("--describe-config").stdin(Stdio::null()).output().ok()?;
        let text = String::from_utf8_lossy(&output.stdout);
        // The columns are name, context, group, type and default.
        let mut rows = text.lines().map(|line| line.split('\t').collect::<Vec<_>>());
        rows.find(|row| row[0] == "unix_socket_directories")?.get(4).map(|folders| (*folders).to_owned())
    }

    /// Returns the path of the PostgreSQL program `name`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.bin_dir.join(name)
    }
}

/// Returns the PostgreSQL major version of the data directory `pgdata`, or `None` if it is not a data directory.
pub fn data_dir_major_version(pgdata: &Path) -> Option<u32> {
    fs::read_to_string(pgdata.join("PG_VERSION")).ok()?.trim().parse().ok()
}

/// Returns `bin_dir` with its last major version replaced by `major`, as from `/usr/pgsql-15/bin` to `/usr/pgsql-18/bin`.
fn with_version(bin_dir: &Path, major: u32) -> Option<PathBuf> {
    let text = bin_dir.to_str()?;
    let is_version = |number: &&str| number.len() == 2 && number.parse().is_ok_and(|it: u32| it >= OLDEST_MAJOR);
    let number = text.rsplit(|c: char| !c.is_ascii_digit() && c != '.').find(is_version)?;
    let start = number.as_ptr().addr() - text.as_ptr().addr();
    Some(PathBuf::from(format!("{}{major}{}", &text[..start], &text[start + number.len()..])))
}

fn default_bin_dirs() -> Vec<PathBuf> {
    let mut folders = Vec::new();
    for root in ["/usr/lib/postgresql", "/usr/local/lib/postgresql"] {
        let entries = fs::read_dir(root).into_iter().flatten().flatten();
        folders.extend(entries.map(|entry| entry.path().join("bin")));
    }
    // The RPM packages of postgresql.org. Those of Fedora and Red Hat install into `/usr/bin`.
    let entries = fs::read_dir("/usr").into_iter().flatten().flatten();
    folders.extend(entries.map(|entry| entry.path()).filter_map(|path| {
        path.file_name()?.to_str()?.strip_prefix("pgsql-")?.parse::<u32>().ok()?;
        Some(path.join("bin"))
    }));
    if let Ok(output) = Command::new("pg_config").arg("--bindir").output()
        && output.status.success()
    {
        folders.push(PathBuf::from(String::from_utf8_lossy(&output.stdout).trim()));
    }
    folders.extend(std::env::var_os("PATH").iter().flat_map(std::env::split_paths));
    folders.sort();
    folders.dedup();
    folders
}

fn probe_bin_dir(folder: &Path) -> Option<PostgresPrograms> {
    if !REQUIRED_PROGRAMS.iter().all(|name| folder.join(name).is_file()) {
        return None;
    }
    let output = current_exe::detached_command(&folder.join("postgres"), false)
        .arg("--version")
        .stdin(Stdio::null())
        .output()
        .ok()?;
    let major = parse_major(&String::from_utf8_lossy(&output.stdout))?;
    Some(PostgresPrograms { bin_dir: folder.to_owned(), major })
}

/// Parses the major version from text such as `postgres (PostgreSQL) 15.14 (Debian 15.14-0+deb12u1)`, also with
/// `17beta1` or `18devel`.
fn parse_major(version: &str) -> Option<u32> {
    let number = version.split_once("(PostgreSQL)")?.1.trim_start();
    let digits = number.find(|c: char| !c.is_ascii_digit()).unwrap_or(number.len());
    number[..digits].parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_in_a_directory_is_replaced() {
        for (bin_dir, expected) in [
            ("/usr/lib/postgresql/15/bin", Some("/usr/lib/postgresql/18/bin")),
            ("/srv/22/pgsql-15/bin", Some("/srv/22/pgsql-18/bin")),
            ("/opt/pg15/lib150/bin", Some("/opt/pg18/lib150/bin")),
            ("/opt/postgresql-15.14/bin", None),
            ("/usr/bin", None),
        ] {
            assert_eq!(with_version(Path::new(bin_dir), 18), expected.map(PathBuf::from), "{bin_dir}");
        }
    }

    #[test]
    fn default_socket_directory_is_read_from_the_server_program() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let postgres = folder.path().join("postgres");
        let row = "unix_socket_directories\tpostmaster\tConnections\tSTRING\t/tmp\t\t\tSets the directories\t";
        fs::write(&postgres, format!("#!/bin/sh\ncat <<'end'\nport\tpostmaster\tx\tINTEGER\t5432\n{row}\nend\n"))
            .unwrap();
        fs::set_permissions(&postgres, fs::Permissions::from_mode(0o755)).unwrap();
        let programs = PostgresPrograms { bin_dir: folder.path().to_owned(), major: 17 };
        assert_eq!(programs.socket_directories().as_deref(), Some("/tmp"));
    }

    #[test]
    fn untested_version_is_selected_only_if_wanted_or_alone() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let install = |major: u32| {
            let bin_dir = folder.path().join(major.to_string());
            fs::create_dir(&bin_dir).unwrap();
            for name in REQUIRED_PROGRAMS {
                fs::write(bin_dir.join(name), format!("#!/bin/sh\necho 'postgres (PostgreSQL) {major}.1'\n")).unwrap();
                fs::set_permissions(bin_dir.join(name), fs::Permissions::from_mode(0o755)).unwrap();
            }
            bin_dir
        };
        let untested = NEWEST_TESTED_MAJOR + 1;
        let installed = [OLDEST_MAJOR - 1, untested, NEWEST_TESTED_MAJOR, OLDEST_MAJOR].map(install);
        let select = |candidates, wanted| PostgresPrograms::select(candidates, wanted).unwrap().major;

        assert_eq!(select(&installed[..], None), NEWEST_TESTED_MAJOR);
        assert_eq!(select(&installed[..], Some(untested)), untested);
        assert_eq!(select(&installed[..2], None), untested);
    }

    #[test]
    fn major_version_is_parsed_from_version_output() {
        for (text, major) in [
            ("postgres (PostgreSQL) 15.14 (Debian 15.14-0+deb12u1)\n", Some(15)),
            ("postgres (PostgreSQL) 17beta1", Some(17)),
            ("postgres (PostgreSQL) 16", Some(16)),
            ("postgres", None),
        ] {
            assert_eq!(parse_major(text), major, "{text}");
        }
    }

    #[test]
    fn missing_programs_are_named_with_the_package_to_install() {
        let error = PostgresPrograms::find(Some(Path::new("/nonexistent")), Some(16)).unwrap_err().to_string();
        assert!(error.contains("postgresql-16") && error.contains("/nonexistent"), "{error}");
    }
}
