//! What a conversion must know about the database, read from the running server before clients are paused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hasup_postgres::config::settings::REWIND_ROLE;
use hasup_postgres::{PgError, PgSession, Postgres, PostgresLayout};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::UpgradeError;

/// Timeout for a query of the catalogs, which may list a million relations.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The template that `pg_upgrade` creates anew instead of converting it.
pub(crate) const PRISTINE_TEMPLATE: &str = "template0";

/// Query for [`Cluster`]. The columns for a database's locale differ between versions, so they are read as JSON.
const CLUSTER_QUERY: &str = "\
select json_build_object(
  'install_user', rolname, 'can_install_user_connect', rolsuper and rolcanlogin,
  'recorded_settings', (select json_object_agg(name, setting) from pg_settings where name in ('max_connections',
    'max_worker_processes', 'max_wal_senders', 'max_prepared_transactions', 'max_locks_per_transaction', 'wal_level',
    'track_commit_timestamp')),
  'origins', (select count(*) from pg_replication_origin),
  'databases', (select json_agg(json_build_object(
      'oid', d.oid::bigint, 'name', datname, 'allows_connections', datallowconn, 'is_invalid', datconnlimit = -2,
      'encoding', pg_encoding_to_char(encoding), 'collate', datcollate, 'ctype', datctype,
      'provider', coalesce(fields ->> 'datlocprovider', 'c'),
      'locale', coalesce(fields ->> 'datlocale', fields ->> 'daticulocale'),
      'icu_rules', fields ->> 'daticurules') order by datname)
    from pg_database d, to_jsonb(d) as fields))
from pg_roles where oid = 10";

/// Query for the files that no server opens during `pg_upgrade`. `pg_dump` reads sequences and may set their hint bits,
/// so they are not among them. It never reads `pg_largeobject`, whose files `pg_upgrade` links like those of a table.
const USER_FILES_QUERY: &str = "\
select pg_relation_filepath(oid) from pg_class
where relkind in ('r', 'm', 't', 'i') and relpersistence <> 't'
  and (oid >= 16384 and relnamespace <> 'pg_catalog'::regnamespace
    or oid in ('pg_largeobject'::regclass, 'pg_largeobject_loid_pn_index'::regclass))";

/// The address of a local server that trusts this user as the superuser.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    pub(crate) layout: PostgresLayout,
    pub(crate) port: u16,
    pub(crate) major: u32,
}

impl Endpoint {
    pub(crate) fn of(postgres: &Postgres) -> Self {
        Self { layout: postgres.layout().clone(), port: postgres.settings().port, major: postgres.programs().major }
    }

    /// Opens a session with hasup's pinned settings, such as `search_path`.
    pub(crate) async fn connect(&self, database: &str) -> Result<PgSession, PgError> {
        PgSession::open(&self.layout, self.port, self.major, database, QUERY_TIMEOUT).await
    }

    /// Opens a session for queries that concern all databases.
    pub(crate) async fn connect_to_any(&self) -> Result<PgSession, PgError> {
        match self.connect("postgres").await {
            Err(PgError::Connect { .. }) => self.connect("template1").await,
            other => other,
        }
    }
}

/// Runs a query, and returns the values of its only column that are not null.
pub(crate) async fn texts(session: &mut PgSession, what: &'static str, sql: &str) -> Result<Vec<String>, PgError> {
    Ok(session.query(what, sql, QUERY_TIMEOUT).await?.into_iter().flatten().flatten().collect())
}

/// Runs a query for one JSON value, and decodes it.
pub(crate) async fn json<T: DeserializeOwned>(
    session: &mut PgSession,
    what: &'static str,
    sql: &str,
) -> Result<T, PgError> {
    let text = session.value(what, sql, QUERY_TIMEOUT).await?;
    serde_json::from_str(&text).map_err(|error| PgError::UnexpectedResult { what, detail: error.to_string() })
}

/// A row of `pg_database`.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Database {
    pub(crate) oid: u32,
    pub(crate) name: String,
    pub(crate) allows_connections: bool,
    /// Whether a `DROP DATABASE` was interrupted.
    pub(crate) is_invalid: bool,
    pub(crate) encoding: String,
    pub(crate) collate: String,
    pub(crate) ctype: String,
    /// PostgreSQL's letter for the library that provides the default collation.
    pub(crate) provider: char,
    /// The locale, if the provider is not the C library.
    pub(crate) locale: Option<String>,
    pub(crate) icu_rules: Option<String>,
}

impl Database {
    /// Returns why `pg_upgrade` refuses the database, and what to do.
    fn obstacle(&self) -> Option<String> {
        let name = &self.name;
        if self.is_invalid {
            Some(format!("the database {name:?} is invalid, as its removal was interrupted. Drop it again"))
        } else if name == PRISTINE_TEMPLATE {
            let hint = "Run `ALTER DATABASE template0 ALLOW_CONNECTIONS false`";
            self.allows_connections.then(|| format!("template0 accepts connections, which pg_upgrade refuses. {hint}"))
        } else if !self.allows_connections {
            Some(format!(
                "the database {name:?} accepts no connections, so pg_upgrade cannot convert it. Allow them with `ALTER \
                 DATABASE … ALLOW_CONNECTIONS true`, or drop it"
            ))
        } else {
            let has_line_break = name.contains(['\n', '\r']);
            has_line_break.then(|| format!("the name of the database {name:?} has a line break. Rename the database"))
        }
    }
}

/// The facts that all databases of a server share.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Cluster {
    /// The role that `initdb` created. In an adopted database, it may differ from hasup's superuser.
    pub(crate) install_user: String,
    can_install_user_connect: bool,
    /// The settings that the control file records, and to which each standby adapts at its start.
    pub(crate) recorded_settings: BTreeMap<String, String>,
    /// The number of replication origins.
    pub(crate) origins: u64,
    pub(crate) databases: Vec<Database>,
}

impl Cluster {
    pub(crate) async fn read(server: &Endpoint) -> Result<Self, PgError> {
        json(&mut server.connect_to_any().await?, "describe its databases", CLUSTER_QUERY).await
    }

    /// Returns the databases that `pg_upgrade` can convert.
    pub(crate) fn convertible_databases(&self) -> impl Iterator<Item = &Database> {
        self.databases.iter().filter(|database| database.name != PRISTINE_TEMPLATE && database.obstacle().is_none())
    }

    /// Returns the database whose encoding and locale `initdb` chose.
    pub(crate) fn pristine_template(&self) -> Result<&Database, UpgradeError> {
        self.databases.iter().find(|database| database.name == PRISTINE_TEMPLATE).ok_or_else(|| {
            UpgradeError::Unsupported(
                "there is no database template0, which pg_upgrade needs. If it was renamed, rename it back".to_owned(),
            )
        })
    }

    /// Returns why `pg_upgrade` cannot log in, and what to do.
    pub(crate) fn install_user_obstacle(&self) -> Option<String> {
        (!self.can_install_user_connect).then(|| {
            format!(
                "pg_upgrade must log in as {:?}, the role that created the database. Give it the attributes LOGIN and \
                 SUPERUSER until the upgrade is done",
                self.install_user
            )
        })
    }

    /// Returns the obstacles that the lists of databases and roles show.
    pub(crate) fn obstacles(&self) -> impl Iterator<Item = String> {
        self.databases.iter().filter_map(Database::obstacle).chain(self.install_user_obstacle())
    }
}

/// The facts about a server and about the relations in its databases.
#[derive(Debug, Clone)]
pub(crate) struct Inventory {
    pub(crate) cluster: Cluster,
    /// The paths of the main forks of user relations, relative to the data directory. A relation that is created or
    /// rewritten later is missing, so its files are copied instead of linked.
    pub(crate) user_files: BTreeSet<String>,
    /// The databases in which hasup's role has privileges on functions that PostgreSQL 15 has removed.
    pub(crate) databases_with_obsolete_grants: Vec<String>,
}

impl Inventory {
    /// Returns an inventory without any database's relations.
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self { cluster, user_files: BTreeSet::new(), databases_with_obsolete_grants: Vec::new() }
    }

    /// Reads the whole inventory. Fails at the first obstacle.
    pub(crate) async fn read(server: &Endpoint) -> Result<Self, UpgradeError> {
        let cluster = Cluster::read(server).await?;
        if let Some(obstacle) = cluster.obstacles().next() {
            return Err(UpgradeError::Unsupported(obstacle));
        }

        let mut inventory = Self::new(cluster.clone());
        for database in cluster.convertible_databases() {
            inventory.add_database(&database.name, &mut server.connect(&database.name).await?).await?;
        }
        Ok(inventory)
    }

    /// Adds the relations of the database `name`, to which `session` is connected.
    pub(crate) async fn add_database(&mut self, name: &str, session: &mut PgSession) -> Result<(), PgError> {
        self.user_files.extend(texts(session, "list the files of its relations", USER_FILES_QUERY).await?);

        let obsolete_grants = format!(
            "select proname from pg_proc, aclexplode(proacl) where proname in ('pg_start_backup', 'pg_stop_backup')
               and pronamespace = 'pg_catalog'::regnamespace and grantee = to_regrole('{REWIND_ROLE}')"
        );
        if !texts(session, "list the privileges of hasup's roles", &obsolete_grants).await?.is_empty() {
            self.databases_with_obsolete_grants.push(name.to_owned());
        }
        Ok(())
    }
}
