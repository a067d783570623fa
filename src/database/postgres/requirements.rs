//! Determines what the databases require of the machine that serves them, and whether this machine has it: locales, and
//! the libraries of extensions and C functions. A base backup includes neither. [`collation`](super::collation) checks
//! whether the installed locales sort as they did elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::config::validate::{
    LIBRARY_PATH_SETTING, PRELOAD_SETTING, effective_startup_settings, library_name, validate_settings,
};
use super::loader::{LoadChecker, LoadingServer};
use super::packages::{debian_package_for, install_hint};
use super::{PgError, Postgres, PostgresLayout, PostgresPrograms, StaticSettings};

/// Query for the databases that accept connections, with the locales that a connection to each needs. A connection limit
/// of -2 marks a database that is being dropped.
const DATABASE_LOCALES_QUERY: &str = "\
select datname, datcollate, datctype from pg_database where datallowconn and datconnlimit <> -2 order by datname";
/// Query for the libraries of a database's C functions, those that its sessions preload, and the locales of the
/// collations that its columns, types and indexes use.
///
/// A preloaded library without a directory is listed with each directory of every `dynamic_library_path` that may apply,
/// separated by colons. `local_preload_libraries` counts only if a superuser has set it. An ordinary user could otherwise
/// give all nodes an obstacle, and so hide a real one.
const DATABASE_DEPENDENCIES_QUERY: &str = "\
with settings (role, name, value, is_trusted) as (
  select setrole, lower(split_part(entry, '=', 1)), substring(entry from '=(.*)'),
    coalesce((select rolsuper from pg_roles where oid = setrole), setdatabase = 0 or owner.rolsuper)
  from pg_db_role_setting, unnest(setconfig) as entry, pg_database d join pg_roles owner on owner.oid = datdba
  where datname = current_database() and setdatabase in (0, d.oid)
  union all select 0::oid, lower(name), setting, true from pg_file_settings where applied
  union all select 0::oid, name, boot_val, true from pg_settings where name = 'dynamic_library_path'
    and not exists (select from pg_file_settings f where lower(f.name) = 'dynamic_library_path' and applied)),
preloads as (
  select role, name = 'local_preload_libraries' as is_local, btrim(item[1], '\"') as library
  from settings, regexp_matches(value, '\"[^\"]*\"|[^\", ]+', 'g') as item
  where name = 'session_preload_libraries' or (name = 'local_preload_libraries' and is_trusted))
select distinct 'library', probin from pg_proc join pg_language l on l.oid = prolang where lanname = 'c' and probin is not null
union select 'library', case when library like '%/%' then library when is_local then '$libdir/plugins/' || library else (
  select string_agg(distinct dir || '/' || library, ':') from settings s, unnest(string_to_array(value, ':')) as dir
  where name = 'dynamic_library_path' and (s.role in (0, preloads.role) or preloads.role = 0)) end
from preloads where library <> ''
union select 'locale', name from pg_collation c, unnest(array[collcollate, collctype]) as name
where collprovider = 'c' and name is not null
  and exists (select from pg_depend where refclassid = 'pg_collation'::regclass and refobjid = c.oid)";
/// Candidate library directories relative to PostgreSQL's `bin` directory: those of Debian's and PostgreSQL's own
/// packages, then Fedora's.
const LIBRARY_DIRS: [&str; 4] = ["../lib", "../lib64/pgsql", "../lib/pgsql", "../lib/postgresql"];
/// A library that every PostgreSQL installation has, used to identify the library directory.
const SENTINEL_LIBRARY: &str = "plpgsql.so";

/// The names of the databases that use a locale or library.
pub type DatabaseNames = BTreeSet<String>;

/// The reason why PostgreSQL cannot use a library.
#[derive(Debug, Clone, PartialEq, Eq)]
enum LibraryFault {
    Absent,
    /// The file exists, but the dynamic loader fails for this reason.
    Unloadable(String),
}

/// The faults of libraries, by the path with which functions name them.
type LibraryFaults = BTreeMap<String, LibraryFault>;

/// The locales, libraries and settings that databases require of the machine that serves them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseRequirements {
    /// The required C library locales, each with the databases that use it.
    pub locales: BTreeMap<String, DatabaseNames>,
    /// The required libraries as functions name them, such as `$libdir/postgis-3`, each with the databases that use it.
    /// Colons separate the alternative paths of one library.
    pub libraries: BTreeMap<String, DatabaseNames>,
    /// The settings stored in the data directory, which a base backup includes.
    pub settings: BTreeMap<String, String>,
}

/// A locale, library, program or setting that the databases require and this machine cannot provide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnmetRequirement {
    /// The name of the locale, the package or library, or the setting.
    pub name: String,
    /// A description with a hint.
    pub message: String,
    /// Whether PostgreSQL cannot start without it.
    pub prevents_start: bool,
}

impl DatabaseRequirements {
    /// Merges the required locales and libraries of `other` into these.
    pub fn merge(&mut self, other: &Self) {
        for (own, others) in [(&mut self.locales, &other.locales), (&mut self.libraries, &other.libraries)] {
            for (name, users) in others {
                own.entry(name.clone()).or_default().extend(users.iter().cloned());
            }
        }
    }

    /// Returns the requirements that this machine does not meet, before it has a database. `settings` are this node's
    /// own settings.
    ///
    /// # Errors
    /// Fails if PostgreSQL's programs do not respond.
    pub async fn unmet_before_base_backup(
        &self,
        programs: &PostgresPrograms,
        layout: &PostgresLayout,
        settings: &StaticSettings,
    ) -> Result<Vec<UnmetRequirement>, PgError> {
        let read = effective_startup_settings(layout, settings, Some(self.settings.clone()));
        let refused = validate_settings(programs, layout, &read).await?;
        let mut lacks: Vec<UnmetRequirement> = refused
            .iter()
            .map(|setting| UnmetRequirement {
                name: setting.name.clone(),
                message: setting.to_string(),
                prevents_start: true,
            })
            .collect();
        let mut locales = BTreeSet::new();
        for locale in self.locales.keys() {
            let setting = BTreeMap::from([("lc_time".to_owned(), locale.clone())]);
            if !validate_settings(programs, layout, &setting).await?.is_empty() {
                locales.insert(locale.clone());
            }
        }
        let faults = self.find_library_faults(programs, layout, &LoadChecker::default()).await?;
        lacks.extend(self.describe_unmet(&locales, &faults, programs.major));
        Ok(lacks)
    }

    /// Returns the required libraries that certainly cannot be used. There are none if the library directory is unknown.
    async fn find_library_faults(
        &self,
        programs: &PostgresPrograms,
        layout: &PostgresLayout,
        loader: &LoadChecker,
    ) -> Result<LibraryFaults, PgError> {
        let mut faults = LibraryFaults::new();
        let Some(library_dir) = library_dir(&programs.bin_dir) else { return Ok(faults) };
        let server = LoadingServer {
            program: programs.path("postgres"),
            library_dir,
            pid_file: layout.pgdata.join("postmaster.pid"),
            owner: layout.owner,
        };
        let alone = loader.trace_server_alone(&server).await?;

        for path in self.libraries.keys() {
            let candidates = library_candidates(&server.library_dir, path);
            if candidates.is_empty() {
                continue;
            }
            let fault = match candidates.into_iter().find(|file| file.is_file()) {
                Some(file) => loader.find_failure(&server, &alone, &file).await?.map(LibraryFault::Unloadable),
                None => Some(LibraryFault::Absent),
            };
            faults.extend(fault.map(|fault| (path.clone(), fault)));
        }
        Ok(faults)
    }

    /// Describes the missing `locales`, and the required libraries that have `faults`.
    fn describe_unmet(&self, locales: &BTreeSet<String>, faults: &LibraryFaults, major: u32) -> Vec<UnmetRequirement> {
        let mut unmet = Vec::new();
        for (locale, users) in self.locales.iter().filter(|(locale, _)| locales.contains(*locale)) {
            let message = format!(
                "{} the locale {locale}, which this machine does not have, and cannot be used here without it. Install it \
                 (on Debian: `apt-get install locales-all`), then stop and start hasup here",
                databases_need_phrase(users)
            );
            unmet.push(UnmetRequirement { name: locale.clone(), message, prevents_start: false });
        }

        // Group by package, since an extension may have several libraries.
        let mut packages: BTreeMap<String, (BTreeMap<&str, &LibraryFault>, DatabaseNames)> = BTreeMap::new();
        for (path, users) in &self.libraries {
            let Some(fault) = faults.get(path) else { continue };
            let name = library_name(path);
            let package = debian_package_for(name, major).unwrap_or_else(|| name.to_owned());
            let (libraries, all) = packages.entry(package).or_default();
            libraries.insert(name, fault);
            all.extend(users.iter().cloned());
        }

        for (package, (libraries, users)) in &packages {
            let names: Vec<&str> = libraries.keys().copied().collect();
            let hint = install_hint(names.first().copied().unwrap_or_default(), major);
            let reason = libraries.iter().find_map(|(name, fault)| match fault {
                LibraryFault::Absent => None,
                LibraryFault::Unloadable(reason) => Some(format!("{name}: {reason}")),
            });
            let (state, hint) = match reason {
                Some(reason) => (format!("cannot load ({reason})"), format!("{hint} again, with its dependencies")),
                None => ("does not have".to_owned(), hint),
            };
            let message = format!(
                "{} the library {}, which this machine {state}, and queries that use it fail here. {hint}",
                databases_need_phrase(users),
                names.join(", ")
            );
            unmet.push(UnmetRequirement { name: package.clone(), message, prevents_start: false });
        }
        unmet
    }
}

/// Returns the databases that accept connections, each with the locales that a connection needs.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn database_locales(
    postgres: &Postgres,
    limit: Duration,
) -> Result<BTreeMap<String, DatabaseRequirements>, PgError> {
    let rows = postgres.run_sql("list its databases", DATABASE_LOCALES_QUERY, limit).await?;
    let needs = |row: Vec<Option<String>>| {
        let mut row = row.into_iter().flatten();
        let name = row.next()?;
        let locales = row.map(|locale| (locale, DatabaseNames::from([name.clone()]))).collect();
        Some((name, DatabaseRequirements { locales, ..DatabaseRequirements::default() }))
    };
    Ok(rows.into_iter().filter_map(needs).collect())
}

/// Connects to the database `name` and returns the libraries and collation locales that it uses.
///
/// # Errors
/// Fails if PostgreSQL does not respond or refuses the connection.
pub async fn of_database(postgres: &Postgres, name: &str, limit: Duration) -> Result<DatabaseRequirements, PgError> {
    let mut session = postgres.session_in(name, limit).await?;
    let mut needs = DatabaseRequirements::default();
    for row in session.query("list what a database uses", DATABASE_DEPENDENCIES_QUERY, limit).await? {
        if let [Some(kind), Some(used)] = row.as_slice() {
            let of = if kind == "library" { &mut needs.libraries } else { &mut needs.locales };
            of.insert(used.clone(), DatabaseNames::from([name.to_owned()]));
        }
    }
    Ok(needs)
}

/// Returns the requirements in `needs` that this machine does not meet. Locales are tested in the running server,
/// which does not see those installed after its start. `loader` caches its results between calls.
///
/// # Errors
/// Fails if PostgreSQL or the dynamic loader does not respond.
pub async fn find_unmet(
    postgres: &Postgres,
    needs: &DatabaseRequirements,
    loader: &LoadChecker,
    limit: Duration,
) -> Result<Vec<UnmetRequirement>, PgError> {
    // Libraries can only be tested with the server's program.
    if let Some(programs) = find_missing_programs(postgres.programs()) {
        return Ok(vec![programs]);
    }

    let mut session = postgres.new_session(limit).await?;
    let mut locales = BTreeSet::new();
    for locale in needs.locales.keys() {
        let sql = format!("select set_config('lc_time', '{}', false)", locale.replace('\'', "''"));
        match session.query("use a locale", &sql, limit).await {
            Ok(_) => {}
            Err(PgError::Query { .. }) => {
                locales.insert(locale.clone());
            }
            Err(error) => return Err(error),
        }
    }
    drop(session);

    let faults = needs.find_library_faults(postgres.programs(), postgres.layout(), loader).await?;
    Ok(needs.describe_unmet(&locales, &faults, postgres.programs().major))
}

/// Returns the requirement to install `programs` again, if any of them is gone. A server outlives its files.
fn find_missing_programs(programs: &PostgresPrograms) -> Option<UnmetRequirement> {
    let missing = programs.missing();
    if missing.is_empty() {
        return None;
    }

    let message = format!(
        "{} no longer has {}, so PostgreSQL cannot be started or repaired here after it stops. Install PostgreSQL {} \
         again",
        programs.bin_dir.display(),
        missing.join(", "),
        programs.major
    );
    Some(UnmetRequirement { name: format!("postgresql-{}", programs.major), message, prevents_start: true })
}

/// Returns PostgreSQL's library directory, or `None` if it is in none of the usual locations.
fn library_dir(bin_dir: &Path) -> Option<PathBuf> {
    LIBRARY_DIRS.iter().map(|dir| bin_dir.join(dir)).find(|dir| dir.join(SENTINEL_LIBRARY).is_file())
}

/// Returns the files that PostgreSQL tries for the library `path`, which may list alternatives separated by colons.
/// Returns none for a library without a directory, which may be anywhere.
fn library_candidates(dir: &Path, path: &str) -> Vec<PathBuf> {
    let resolve = |path: &str| match path.strip_prefix("$libdir/") {
        Some(name) => Some(dir.join(name.trim_start_matches('/'))),
        None => path.starts_with('/').then(|| PathBuf::from(path)),
    };
    let with_suffix = |place: &PathBuf| {
        let mut file = place.clone().into_os_string();
        file.push(".so");
        PathBuf::from(file)
    };

    // The colon may also be a part of one file's path.
    let whole = path.contains(':').then_some(path);
    let places: Vec<PathBuf> = path.split(':').chain(whole).filter_map(resolve).collect();
    places.iter().cloned().chain(places.iter().map(with_suffix)).collect()
}

/// The state of the files that `shared_preload_libraries` names. It changes if one is removed or replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreloadFiles(Vec<(PathBuf, u64, Option<SystemTime>)>);

impl PreloadFiles {
    /// Reads the size and modification time of each file that a start with `settings` might load.
    pub fn inspect(programs: &PostgresPrograms, settings: &BTreeMap<String, String>) -> Self {
        let value_of = |wanted: &str| {
            settings.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value.as_str())
        };
        let Some(dir) = library_dir(&programs.bin_dir) else { return Self(Vec::new()) };
        let search_path = value_of(LIBRARY_PATH_SETTING).unwrap_or("$libdir");

        let libraries = value_of(PRELOAD_SETTING).unwrap_or_default().split(',');
        let mut paths = Vec::new();
        for library in libraries.map(|library| library.trim().trim_matches('"')) {
            if library.contains('/') {
                paths.push(library.to_owned());
            } else if !library.is_empty() {
                paths.extend(search_path.split(':').map(|dir| format!("{dir}/{library}")));
            }
        }

        let state_of = |file: PathBuf| {
            let metadata = file.metadata().ok()?;
            Some((file, metadata.len(), metadata.modified().ok()))
        };
        Self(paths.iter().flat_map(|path| library_candidates(&dir, path)).filter_map(state_of).collect())
    }
}

fn databases_need_phrase(users: &DatabaseNames) -> String {
    let names: Vec<String> = users.iter().map(|name| format!("\"{}\"", name.replace('"', "\"\""))).collect();
    let (noun, verb) = if names.len() == 1 { ("database", "needs") } else { ("databases", "need") };
    format!("{noun} {} {verb}", names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requirements_from(locales: &[(&str, &str)], libraries: &[(&str, &str)]) -> DatabaseRequirements {
        let all = |pairs: &[(&str, &str)]| {
            let one = |(name, user): &(&str, &str)| ((*name).to_owned(), DatabaseNames::from([(*user).to_owned()]));
            pairs.iter().map(one).collect()
        };
        DatabaseRequirements { locales: all(locales), libraries: all(libraries), ..DatabaseRequirements::default() }
    }

    #[tokio::test]
    async fn only_certainly_missing_requirements_are_reported_with_their_package() {
        let folder = tempfile::tempdir().unwrap();
        let programs = PostgresPrograms { bin_dir: folder.path().join("bin"), major: 15 };
        let layout = PostgresLayout::new(folder.path().join("data"));
        let dir = folder.path().join("lib");
        std::fs::create_dir(&dir).unwrap();
        std::fs::create_dir(&programs.bin_dir).unwrap();
        // The loader is not asked about a script, so an empty file passes as a library.
        std::fs::write(programs.path("postgres"), "#!/bin/sh\n").unwrap();
        std::fs::write(dir.join(SENTINEL_LIBRARY), "").unwrap();
        std::fs::write(dir.join("hstore.so"), "").unwrap();
        let own = dir.join("hstore").display().to_string();
        let mut all = requirements_from(
            &[("de_DE.UTF-8", "shop"), ("C", "app")],
            &[("$libdir/hstore", "shop"), ("x", "shop"), (own.as_str(), "app")],
        );
        all.merge(&requirements_from(
            &[],
            &[("$libdir/postgis-3", "gis"), ("$libdir/postgis_raster-3", "maps"), ("/none/ours.so", "app")],
        ));
        let told = async || -> Vec<String> {
            let faults = all.find_library_faults(&programs, &layout, &LoadChecker::default()).await.unwrap();
            let unmet = all.describe_unmet(&["de_DE.UTF-8".to_owned()].into(), &faults, 15);
            unmet.into_iter().map(|lack| lack.message).collect()
        };
        let found = told().await;
        assert_eq!(found.len(), 3, "{found:?}");
        assert!(found[0].starts_with("database \"shop\" needs the locale de_DE.UTF-8,"), "{found:?}");
        assert!(found.iter().any(|told| told.starts_with("database \"app\" needs the library ours,")), "{found:?}");
        let gis = found.iter().find(|told| told.starts_with("databases \"gis\", \"maps\" need")).unwrap();
        assert!(gis.contains("postgis-3, postgis_raster-3") && gis.contains("`postgresql-15-postgis-3`"), "{gis}");

        std::fs::remove_file(dir.join(SENTINEL_LIBRARY)).unwrap();
        assert_eq!(told().await.len(), 1, "the library directory is unknown");
    }

    #[test]
    fn unloadable_library_is_reported_with_the_reason() {
        let needs = requirements_from(&[], &[("$libdir/hstore", "shop")]);
        let faults = [("$libdir/hstore".to_owned(), LibraryFault::Unloadable("file too short".to_owned()))].into();
        let unmet = needs.describe_unmet(&BTreeSet::new(), &faults, 15);
        assert_eq!(
            unmet[0].message,
            "database \"shop\" needs the library hstore, which this machine cannot load (hstore: file too short), and \
             queries that use it fail here. Install the package that contains it (on Debian: `postgresql-15`) again, \
             with its dependencies"
        );
    }

    #[test]
    fn preload_files_change_with_a_library_on_the_search_path() {
        let folder = tempfile::tempdir().unwrap();
        let programs = PostgresPrograms { bin_dir: folder.path().join("bin"), major: 15 };
        for dir in ["bin", "lib", "own"] {
            std::fs::create_dir(folder.path().join(dir)).unwrap();
        }
        let files = ["lib/first.so", "own/second.so", "lib/third.so"].map(|file| folder.path().join(file));
        for file in files.iter().chain([&folder.path().join("lib").join(SENTINEL_LIBRARY)]) {
            std::fs::write(file, "").unwrap();
        }
        let settings = BTreeMap::from([
            (PRELOAD_SETTING.to_owned(), "first, \"second\",$libdir/third.so".to_owned()),
            (LIBRARY_PATH_SETTING.to_owned(), format!("$libdir:{}/own", folder.path().display())),
        ]);

        for file in &files {
            let before = PreloadFiles::inspect(&programs, &settings);
            assert_eq!(PreloadFiles::inspect(&programs, &settings), before);
            std::fs::remove_file(file).unwrap();
            assert_ne!(PreloadFiles::inspect(&programs, &settings), before, "{}", file.display());
        }
    }
}
