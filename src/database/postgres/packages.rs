//! Maps PostgreSQL libraries to the Debian packages that contain them.

/// Extension libraries, each with the suffix of its Debian package after `postgresql-15-`. Lists only libraries
/// verified to be in those packages.
const EXTENSION_PACKAGES: &[(&str, &str)] = &[
    ("address_standardizer-3", "postgis-3"),
    ("hll", "hll"),
    ("hypopg", "hypopg"),
    ("ip4r", "ip4r"),
    ("mysql_fdw", "mysql-fdw"),
    ("orafce", "orafce"),
    ("pg_cron", "cron"),
    ("pg_partman_bgw", "partman"),
    ("pg_qualstats", "pg-qualstats"),
    ("pg_repack", "repack"),
    ("pg_similarity", "similarity"),
    ("pg_stat_kcache", "pg-stat-kcache"),
    ("pg_wait_sampling", "pg-wait-sampling"),
    ("pgaudit", "pgaudit"),
    ("pglogical", "pglogical"),
    ("pglogical_output", "pglogical"),
    ("plpgsql_check", "plpgsql-check"),
    ("plugin_debugger", "pldebugger"),
    ("postgis-3", "postgis-3"),
    ("postgis_raster-3", "postgis-3"),
    ("postgis_sfcgal-3", "postgis-3"),
    ("postgis_topology-3", "postgis-3"),
    ("prefix", "prefix"),
    ("repmgr", "repmgr"),
    ("rum", "rum"),
    ("set_user", "set-user"),
    ("tds_fdw", "tds-fdw"),
    ("wal2json", "wal2json"),
];
/// The libraries of procedural languages, whose Debian package names end with the version.
const LANGUAGES: [&str; 3] = ["plperl", "plpython3", "pltcl"];
/// The libraries in PostgreSQL's main Debian package that a database or a setting may name.
const CORE_LIBRARIES: &[&str] = &[
    "auth_delay",
    "auto_explain",
    "basebackup_to_shell",
    "basic_archive",
    "bloom",
    "btree_gin",
    "btree_gist",
    "citext",
    "cube",
    "dblink",
    "earthdistance",
    "file_fdw",
    "fuzzystrmatch",
    "hstore",
    "isn",
    "lo",
    "ltree",
    "passwordcheck",
    "pg_prewarm",
    "pg_stat_statements",
    "pg_trgm",
    "pgcrypto",
    "pgstattuple",
    "postgres_fdw",
    "seg",
    "sslinfo",
    "tablefunc",
    "unaccent",
    "uuid-ossp",
];

/// Returns the package that contains the library `name` in Debian and in PostgreSQL's apt repository, if it is known
/// for certain.
pub(crate) fn debian_package_for(name: &str, major: u32) -> Option<String> {
    if let Some((_, ending)) = EXTENSION_PACKAGES.iter().find(|(library, _)| *library == name) {
        return Some(format!("postgresql-{major}-{ending}"));
    }
    if LANGUAGES.contains(&name) {
        return Some(format!("postgresql-{name}-{major}"));
    }
    CORE_LIBRARIES.contains(&name).then(|| format!("postgresql-{major}"))
}

/// Returns a hint that says which package to install for the library `name`.
pub fn install_hint(name: &str, major: u32) -> String {
    match debian_package_for(name, major) {
        Some(package) => format!("Install the package that contains it (on Debian: `{package}`)"),
        None => "Install the package that contains it".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_are_named_where_they_are_known() {
        for (library, package) in [
            ("postgis_raster-3", Some("postgresql-15-postgis-3")),
            ("pg_cron", Some("postgresql-15-cron")),
            ("plpython3", Some("postgresql-plpython3-15")),
            ("pg_stat_statements", Some("postgresql-15")),
            ("our_own", None),
        ] {
            assert_eq!(debian_package_for(library, 15).as_deref(), package, "{library}");
        }
    }
}
