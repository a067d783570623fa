//! Creates the roles, the schema and the application's database that a hasup cluster needs. Idempotent.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use zeroize::Zeroizing;

use super::config::settings::{FETCH_ROLE, REPLICATION_ROLE, REWIND_ROLE};
use super::control::{DEFAULT_DATABASE, Postgres};
use super::{PgError, file_error, versions};

/// The role, database and password file that hasup creates for an application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApplicationCredentials {
    /// The application's role.
    pub user: String,
    /// The application's database, owned by its role.
    pub database: String,
    /// The file with the role's password, readable only by its owner.
    pub password_file: PathBuf,
}

/// The functions that `pg_rewind` calls on its source, as listed in PostgreSQL's documentation.
const REWIND_FUNCTIONS: [&str; 4] = [
    "pg_ls_dir(text, boolean, boolean)",
    "pg_stat_file(text, boolean)",
    "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
];

/// The additional functions that resuming a base backup calls, under their names in PostgreSQL 15 and later, and in 14.
const BACKUP_FUNCTIONS: [&str; 4] = [
    "pg_backup_start(text, boolean)",
    "pg_backup_stop(boolean)",
    "pg_start_backup(text, boolean, boolean)",
    "pg_stop_backup(boolean, boolean)",
];

/// Settings stored on the role that reads files for rewinds and base backups, as its sessions cannot set them all
/// themselves. A login event trigger may fail for an unprivileged role. Both settings exist since PostgreSQL 17.
pub(crate) const REWIND_SETTINGS: [&str; 2] = ["event_triggers=off", "transaction_timeout=0"];

/// Returns an SQL condition that is true if this hasup version has run [`create_roles`].
fn is_provisioned_sql() -> String {
    let has_login_triggers = versions::LOGIN_TRIGGERS.sql_condition();
    format!(
        "(not {has_login_triggers} or exists (select from pg_db_role_setting, pg_roles where setrole = pg_roles.oid
            and rolname = '{REWIND_ROLE}' and setconfig @> array['{}'])) and
         (to_regclass('hasup.heartbeat') is not null and exists (select from pg_roles where rolname = '{FETCH_ROLE}') and exists (
            select from pg_roles role, pg_proc function where role.rolname = '{REWIND_ROLE}'
            and has_database_privilege(role.oid, current_database(), 'connect')
            and function.proname in ('pg_backup_stop', 'pg_stop_backup') and has_function_privilege(role.oid, function.oid, 'execute')))",
        REWIND_SETTINGS.join("', '")
    )
}

/// The comment on the schema `hasup` that records that the application's role and database were created. The text is
/// compared and must not change.
const APPLICATION_CREATED_COMMENT: &str = "the application has its role and database";

/// Returns an SQL expression that is true once the application's role and database were created. They then belong to
/// the operator and are not recreated if renamed or dropped.
fn has_application_sql() -> String {
    format!(
        "coalesce(obj_description(to_regnamespace('hasup')::oid, 'pg_namespace') = '{APPLICATION_CREATED_COMMENT}', false)"
    )
}

fn roles_sql() -> String {
    let mut sql = String::from("set synchronous_commit = local;\nset log_statement = 'none';\n");
    for (role, attributes) in
        [(REPLICATION_ROLE, "login replication"), (FETCH_ROLE, "login replication"), (REWIND_ROLE, "login")]
    {
        sql.push_str(&format!(
            "do $$ begin if not exists (select from pg_roles where rolname = '{role}') then create role {role}; end if; end $$;\n\
             alter role {role} nosuperuser nocreatedb nocreaterole {attributes};\n"
        ));
    }
    // This role must be able to connect even if `PUBLIC` cannot. Its session is idle while `pg_rewind` reads the local
    // WAL, however long that takes.
    sql.push_str(&format!(
        "do $$ begin execute format('grant connect on database %I to {REWIND_ROLE}', current_database()); end $$;\n\
         alter role {REWIND_ROLE} set idle_session_timeout = 0;\n\
         do $$ begin if {} then\n",
        versions::LOGIN_TRIGGERS.sql_condition()
    ));
    for setting in REWIND_SETTINGS {
        sql.push_str(&format!("alter role {REWIND_ROLE} set {setting};\n"));
    }
    sql.push_str("end if; end $$;\n");
    for function in REWIND_FUNCTIONS {
        sql.push_str(&format!("grant execute on function pg_catalog.{function} to {REWIND_ROLE};\n"));
    }
    for function in BACKUP_FUNCTIONS {
        sql.push_str(&format!(
            "do $$ begin if to_regprocedure('pg_catalog.{function}') is not null then
             grant execute on function pg_catalog.{function} to {REWIND_ROLE}; end if; end $$;\n"
        ));
    }
    sql.push_str(
        "create schema if not exists hasup;\n\
         revoke all on schema hasup from public;\n\
         create table if not exists hasup.heartbeat (\n\
         kind text primary key, beat bigint not null, at timestamptz not null default clock_timestamp());\n",
    );
    sql
}

/// Returns whether this hasup version has run [`create_roles`], and whether the application's role
/// and database were created.
///
/// # Errors
/// Fails if PostgreSQL does not respond in the database `postgres`.
pub async fn is_provisioned(postgres: &Postgres, limit: Duration) -> Result<(bool, bool), PgError> {
    let what = "look for hasup's schema";
    let there = format!("select {}, {}", is_provisioned_sql(), has_application_sql());
    // Clients of the local port wait for this after a promotion, and a new session takes ten times as long.
    let if_default = format!("{there} where current_database() = '{DEFAULT_DATABASE}'");
    let mut rows = postgres
        .with_persistent_session(limit, async |session, limit| session.query(what, &if_default, limit).await)
        .await?;
    if rows.is_empty() {
        rows = postgres.session_in(DEFAULT_DATABASE, limit).await?.query(what, &there, limit).await?;
    }
    let mut is_there = rows.into_iter().flatten().map(|value| value.as_deref() == Some("t"));
    Ok((is_there.next() == Some(true), is_there.next() == Some(true)))
}

/// Creates hasup's schema and its roles, with minimal privileges. Needs a primary; idempotent.
pub async fn create_roles(postgres: &Postgres, limit: Duration) -> Result<(), PgError> {
    let mut session = postgres.session_in(DEFAULT_DATABASE, limit).await?;
    session.query("create hasup's roles and schema", &roles_sql(), limit).await.map(drop)
}

/// Creates an application's role and database, with a random password that is generated once and kept in a private
/// file.
///
/// PostgreSQL only receives the password's verifier, so no log can reveal the password.
pub async fn create_application(
    postgres: &Postgres,
    name: &str,
    limit: Duration,
) -> Result<ApplicationCredentials, PgError> {
    let is_plain = !name.is_empty() && name.len() <= 40 && name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
    if !is_plain {
        return Err(PgError::Refused(format!(
            "`{name}` cannot be the name of the role and database: use only a-z and _"
        )));
    }
    let password_file = postgres.layout().config_dir().join(format!("{name}.password"));
    let password = match fs::read_to_string(&password_file) {
        Ok(text) => Zeroizing::new(text.trim().to_owned()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            // 244 random bits.
            let drawn = Zeroizing::new(format!("{}{}", uuid::Uuid::new_v4().simple(), uuid::Uuid::new_v4().simple()));
            postgres.layout().write(&password_file, drawn.as_bytes())?;
            drawn
        }
        Err(error) => return Err(file_error("read", &password_file)(error)),
    };
    let verifier = postgres_protocol::password::scram_sha_256(password.as_bytes());
    let what = "create the application's role and database";
    let mut session = postgres.session_in(DEFAULT_DATABASE, limit).await?;
    session.query(what, "set synchronous_commit = local; set log_statement = 'none'", limit).await?;
    let exists = format!("select exists (select from pg_database where datname = '{name}')");
    // A database that exists without the marker comment already belongs to the operator.
    if session.value(what, &exists, limit).await? != "t" {
        let sql = format!(
            "do $$ begin if not exists (select from pg_roles where rolname = '{name}') then create role {name}; end if; end $$;\n\
             alter role {name} login password '{verifier}';"
        );
        session.query(what, &sql, limit).await?;
        session.query(what, &format!("create database {name} owner {name}"), limit).await?;
    }
    session.query(what, &format!("comment on schema hasup is '{APPLICATION_CREATED_COMMENT}'"), limit).await?;
    Ok(ApplicationCredentials { user: name.to_owned(), database: name.to_owned(), password_file })
}
