//! Reads from the running server what its databases use, and what an upgrade would lose.

use std::collections::{BTreeMap, BTreeSet};

use hasup_postgres::requirements::{self, DatabaseRequirements};
use hasup_postgres::{PgError, PgSession, Postgres, versions};
use serde::Deserialize;

use super::CheckReport;
use crate::UpgradeError;
use crate::inventory::{Cluster, Database, Endpoint, Inventory, QUERY_TIMEOUT, json, texts};

/// The number of names that a message lists.
const SHOWN_NAMES: usize = 10;

const PREPARED_QUERY: &str =
    "select format('%L in the database %I', gid, database) from pg_prepared_xacts order by prepared";

/// Query for the slots that are not hasup's own. Temporary slots end with their sessions anyway.
const USER_SLOTS_QUERY: &str = "\
select format('%s replication slot %s', slot_type, slot_name) from pg_replication_slots
where not temporary and slot_name !~ '^hasup_([ns][0-9]+|archive)$' and slot_name <> 'pg_conflict_detection'
order by slot_name";

/// Query for the replication origins that belong to no subscription, as those of pglogical.
const USER_ORIGINS_QUERY: &str = "select roname from pg_replication_origin where roname !~ '^pg_' order by roname";

const SUBSCRIPTIONS_QUERY: &str = "\
select format('%I in the database %I', subname, datname)
from pg_subscription join pg_database on pg_database.oid = subdbid order by datname, subname";

/// Query for the settings of roles and databases. Those that name a role are only valid where it exists.
const STORED_SETTINGS_QUERY: &str = "\
select coalesce(json_agg(json_build_object('name', name, 'value', value, 'command', command)), '[]') from (
  select split_part(entry, '=', 1) as name, substr(entry, strpos(entry, '=') + 1) as value,
    case when setrole = 0 and datname is not null then format('ALTER DATABASE %I', datname)
      else concat('ALTER ROLE ', coalesce(quote_ident(rolname), 'ALL'), ' IN DATABASE ' || quote_ident(datname)) end as command
  from pg_db_role_setting left join pg_database on pg_database.oid = setdatabase
    left join pg_roles on pg_roles.oid = setrole, unnest(setconfig) as entry) as settings
where name not in ('role', 'session_authorization')";

/// Query for [`Contents`]. A standby has no files of unlogged tables. Sizes are read from the files, as
/// `pg_relation_size` would wait for locks.
const CONTENTS_QUERY: &str = "\
select json_build_object(
  'extensions', array(select extname from pg_extension),
  'built_in_libraries', array(select probin from pg_proc where probin <> '' group by probin having max(oid) < 16384),
  'column_statistics', (select count(*) from pg_statistic where starelid >= 16384),
  'filled_unlogged_tables', array(select oid::regclass::text from pg_class
    where relpersistence = 'u' and relkind = 'r' and (pg_stat_file(pg_relation_filepath(oid), true)).size > 0 order by 1),
  'collations', array(select json_build_object('provider', collprovider, 'version', pg_collation_actual_version(c.oid),
      'locale', coalesce(fields ->> 'colllocale', fields ->> 'colliculocale', collcollate))
    from pg_collation c, to_jsonb(c) as fields
    where collprovider in ('c', 'i') and c.oid in (
      select refobjid from pg_depend where refclassid = 'pg_collation'::regclass
      union select unnest(indcollation::oid[]) from pg_index)))";

/// A setting of a role or a database.
#[derive(Debug, Deserialize)]
pub(super) struct StoredSetting {
    pub(super) name: String,
    pub(super) value: String,
    /// The start of the statement that changes the setting.
    pub(super) command: String,
}

/// A collation in use, with its version under the old programs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) struct Collation {
    /// PostgreSQL's letter for the library.
    pub(super) provider: char,
    pub(super) locale: String,
    /// `None` if the order never changes, as with `C.UTF-8`.
    pub(super) version: Option<String>,
}

/// What one database contains.
#[derive(Debug, Deserialize)]
struct Contents {
    extensions: Vec<String>,
    /// The libraries that only PostgreSQL's own functions use, which are not carried over.
    built_in_libraries: Vec<String>,
    column_statistics: u32,
    filled_unlogged_tables: Vec<String>,
    collations: Vec<Collation>,
}

/// What the databases of a server use. Each map leads to the names of the databases concerned.
#[derive(Debug)]
pub(super) struct Survey {
    pub(super) inventory: Inventory,
    /// The databases that can be converted, and that hasup can connect to.
    pub(super) databases: Vec<String>,
    pub(super) requirements: DatabaseRequirements,
    pub(super) stored_settings: Vec<StoredSetting>,
    pub(super) extensions: BTreeMap<String, BTreeSet<String>>,
    pub(super) collations: BTreeMap<Collation, BTreeSet<String>>,
    /// The number of columns that have planner statistics.
    pub(super) column_statistics: u32,
}

impl Survey {
    /// Queries the node's server, and adds what that alone shows to `report`.
    pub(super) async fn take(postgres: &Postgres, report: &mut CheckReport) -> Result<Self, UpgradeError> {
        let server = Endpoint::of(postgres);
        let cluster = Cluster::read(&server).await?;
        report.obstacles.extend(cluster.obstacles());

        let mut session = server.connect_to_any().await?;
        report_replication(&mut session, server.major, report).await?;
        let mut survey = Self {
            inventory: Inventory::new(cluster.clone()),
            databases: Vec::new(),
            requirements: DatabaseRequirements::default(),
            stored_settings: json(&mut session, "list the settings of its roles", STORED_SETTINGS_QUERY).await?,
            extensions: BTreeMap::new(),
            collations: BTreeMap::new(),
            column_statistics: 0,
        };
        drop(session);

        for needs in requirements::database_locales(postgres, QUERY_TIMEOUT).await?.values() {
            survey.requirements.merge(needs);
        }
        for database in cluster.convertible_databases() {
            match server.connect(&database.name).await {
                Ok(mut session) => survey.add_database(postgres, database, &mut session, report).await?,
                Err(error @ PgError::Connect { .. }) if !error.is_not_ready() && !error.is_too_many_connections() => {
                    report.obstacles.push(format!(
                        "hasup cannot connect to the database {:?} ({}). Let the role postgres connect to it over the \
                         local socket, for example with the access rule `local all postgres peer map=hasup_local`",
                        database.name,
                        UpgradeError::from(error).with_causes()
                    ));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(survey)
    }

    async fn add_database(
        &mut self,
        postgres: &Postgres,
        database: &Database,
        session: &mut PgSession,
        report: &mut CheckReport,
    ) -> Result<(), PgError> {
        let name = &database.name;
        self.databases.push(name.clone());
        self.inventory.add_database(name, session).await?;

        let contents: Contents = json(session, "describe a database", CONTENTS_QUERY).await?;
        let mut needs = requirements::of_database(postgres, name, QUERY_TIMEOUT).await?;
        needs.libraries.retain(|library, _| !contents.built_in_libraries.contains(library));
        self.requirements.merge(&needs);

        self.column_statistics = self.column_statistics.saturating_add(contents.column_statistics);
        for extension in contents.extensions {
            self.extensions.entry(extension).or_default().insert(name.clone());
        }

        let default = default_collation(session, database, postgres.programs().major).await?;
        for collation in contents.collations.into_iter().chain([default]).filter(|it| it.version.is_some()) {
            self.collations.entry(collation).or_default().insert(name.clone());
        }

        if !contents.filled_unlogged_tables.is_empty() {
            report.warnings.push(format!(
                "these unlogged tables in the database {name:?} will be emptied, as in a switchover: {}. To keep their \
                 rows, run `ALTER TABLE … SET LOGGED` first",
                list(&contents.filled_unlogged_tables)
            ));
        }
        Ok(())
    }
}

/// Returns the default collation of `database`, to which `session` is connected.
async fn default_collation(session: &mut PgSession, database: &Database, major: u32) -> Result<Collation, PgError> {
    let sql = if versions::DATABASE_COLLATION_VERSION.contains(major) {
        "select pg_database_collation_actual_version(oid) from pg_database where datname = current_database()"
    } else {
        // All locales of the C library have that library's version, except these.
        "select pg_collation_actual_version(c.oid) from pg_collation c, pg_database
         where datname = current_database() and datcollate !~* '^(c|posix|c\\..*)$'
           and collprovider = 'c' and collversion is not null limit 1"
    };
    let version = texts(session, "report the version of a collation", sql).await?.pop();

    // PostgreSQL's built-in collations sort by code point.
    let version = version.filter(|_| database.provider != 'b');
    let locale = database.locale.clone().unwrap_or_else(|| database.collate.clone());
    Ok(Collation { provider: database.provider, locale, version })
}

/// Reports prepared transactions, replication slots and origins, and subscriptions.
async fn report_replication(session: &mut PgSession, major: u32, report: &mut CheckReport) -> Result<(), PgError> {
    let prepared = texts(session, "list its prepared transactions", PREPARED_QUERY).await?;
    if !prepared.is_empty() {
        report.obstacles.push(format!(
            "pg_upgrade refuses prepared transactions, and there are some: {}. End each with COMMIT PREPARED or \
             ROLLBACK PREPARED",
            list(&prepared)
        ));
    }

    for slot in texts(session, "list its replication slots", USER_SLOTS_QUERY).await? {
        report.warnings.push(format!(
            "the {slot} will not survive. Create it again after the upgrade; its consumer misses all changes that it \
             has not received by the pause, and those until the slot exists again"
        ));
    }

    for origin in texts(session, "list its replication origins", USER_ORIGINS_QUERY).await? {
        report.warnings.push(format!(
            "the replication origin {origin:?} may not survive. Stop the program that uses it, and note its position \
             in pg_replication_origin_status. If it is missing after the upgrade, create and advance it again"
        ));
    }

    if !versions::SUBSCRIPTION_STATE_TRANSFER.contains(major) {
        for subscription in texts(session, "list its subscriptions", SUBSCRIPTIONS_QUERY).await? {
            report.warnings.push(format!(
                "the subscription {subscription} will be disabled, and will lose its position and its list of tables. \
                 Let it catch up and disable it before the upgrade. Afterwards, enable it and run `ALTER SUBSCRIPTION … \
                 REFRESH PUBLICATION WITH (copy_data = false)` before the publisher's tables are written to again"
            ));
        }
    }
    Ok(())
}

/// Joins the first few of `names`, and counts the rest.
pub(super) fn list<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let mut names = names.into_iter().map(String::as_str);
    let shown = names.by_ref().take(SHOWN_NAMES).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
