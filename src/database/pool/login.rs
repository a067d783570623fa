//! The SQL that lets PgBouncer check passwords: a role without privileges, and a lookup function in every database.
//!
//! PgBouncer 1.18 runs its `auth_query` in the client's database, whose owner is not trusted. The function is
//! therefore in `pg_catalog`, where only a superuser can create, replace or drop anything, and which `pg_dump` leaves
//! out. It checks its caller itself, because `pg_dump` would include a `GRANT` on it.

use crate::POOL_ROLE;

/// A query for whether the server is a standby. It fails unless the lookup function can be called.
pub(crate) const PROBE_QUERY: &str =
    "SELECT pg_catalog.pg_is_in_recovery() AS is_standby, pg_catalog.count(*) FROM pg_catalog.hasup_pool_login('')";

/// The query with which PgBouncer completes each login to PostgreSQL. The lookup function runs [`REJECT_LOGIN_SQL`] for
/// it, so that the client's role needs no privilege. The role's `statement_timeout` is lifted, because
/// PgBouncer ignores an error of this query, and would then use a session that should have ended.
pub(crate) const CONNECT_QUERY: &str = "SET LOCAL statement_timeout = 0; SELECT pg_catalog.hasup_pool_login(NULL)";

/// The statement that ends the calling session while a switchover has made the server read-only by default. PgBouncer
/// announces the settings of a role's first session to all its later clients.
///
/// The delay keeps the number of failed logins small. Each adds to PgBouncer's cached login message, which no longer
/// reaches a TLS client once it exceeds 16 KiB, after about 50 of them.
const REJECT_LOGIN_SQL: &str = "select pg_terminate_backend(pg_backend_pid()) from pg_sleep(1) \
    where $1 is null and current_setting('hasup.rejects_pool_logins', true) = 'on'";

/// The databases that need the lookup function. A connection limit of -2 marks one that is being dropped.
const OPEN_DATABASES: &str = "pg_database where datallowconn and datconnlimit <> -2";

/// Returns the query with which PgBouncer looks up a role. It finds none if the primary requires newer access rules
/// than `rules_version`. It has no name or operator that depends on `search_path`.
pub(crate) fn auth_query(rules_version: Option<u64>) -> String {
    let is_current = |version| format!(" WHERE {} OPERATOR(pg_catalog.<=) {version}", required_rules_version_sql());
    format!("SELECT * FROM pg_catalog.hasup_pool_login($1){}", rules_version.map(is_current).unwrap_or_default())
}

/// Returns an expression for the oldest version of the access rules with which a pool may admit clients. It is in the
/// comment on the role, which all databases share.
pub fn required_rules_version_sql() -> String {
    let comment = format!("pg_catalog.shobj_description('{POOL_ROLE}'::pg_catalog.regrole, 'pg_authid')");
    format!("COALESCE(pg_catalog.substring({comment}, '[0-9]+$'), '0')::numeric")
}

/// Returns the statements that set the result of [`required_rules_version_sql`].
pub fn require_rules_version_sql(version: u64) -> String {
    format!(
        "set synchronous_commit = local;
        comment on role {POOL_ROLE} is 'Written by hasup. Pools need the access rules of version {version}'"
    )
}

/// Returns a query for the OID and name of each database that needs the lookup function, and whether it is a template.
pub fn list_databases_sql() -> String {
    format!("select oid, datname, datistemplate from {OPEN_DATABASES}")
}

/// Returns a query for whether the role is as [`create_role_sql`] leaves it.
pub fn is_role_intact_sql() -> String {
    format!(
        "select exists (select from pg_roles role where rolname = '{POOL_ROLE}'
            and rolcanlogin and rolconnlimit = -1 and coalesce(rolvaliduntil, 'infinity') = 'infinity'
            and not (rolsuper or rolcreaterole or rolcreatedb or rolreplication or rolbypassrls)
            and not exists (select from pg_auth_members where role.oid in (roleid, member))
            and not exists (select from {OPEN_DATABASES} and not datistemplate
                and not has_database_privilege(role.oid, pg_database.oid, 'connect')))"
    )
}

/// Returns the statements that create or repair the role, and let it connect to every database.
pub fn create_role_sql() -> String {
    // Since PostgreSQL 16, a member with the admin option could set the role's password.
    format!(
        "set synchronous_commit = local;
        do $$ declare found record; begin
            if to_regrole('{POOL_ROLE}') is null then create role {POOL_ROLE}; end if;
            alter role {POOL_ROLE} login nosuperuser nocreaterole nocreatedb noreplication nobypassrls
                connection limit -1 valid until 'infinity';
            alter role {POOL_ROLE} set search_path = pg_catalog;
            for found in select * from pg_auth_members where '{POOL_ROLE}'::regrole in (roleid, member) loop
                execute format('revoke %s from %s granted by %s cascade',
                    found.roleid::regrole, found.member::regrole, found.grantor::regrole);
            end loop;
            for found in select datname from {OPEN_DATABASES} and not datistemplate
                and not has_database_privilege('{POOL_ROLE}', oid, 'connect') loop
                execute format('grant connect on database %I to {POOL_ROLE}', found.datname);
            end loop;
        end $$"
    )
}

/// Returns the statements that create the lookup function in the current database, unless it is up to date.
pub fn create_function_sql() -> String {
    // PgBouncer logs a client in without asking PostgreSQL if it has a server connection for that role. So the function
    // must return no row for a role that PostgreSQL would refuse.
    let body = format!(
        "{REJECT_LOGIN_SQL}; select rolname::text, rolpassword from pg_catalog.pg_authid \
         where session_user = '{POOL_ROLE}' and rolname = $1::name and rolcanlogin and not rolsuper \
         and rolname not in ('{POOL_ROLE}', 'hasup_replication', 'hasup_fetch', 'hasup_rewind', 'hasup_site') \
         and rolpassword <> '' and coalesce(rolvaliduntil > now(), true) \
         and has_database_privilege(oid, current_database(), 'connect')"
    );
    // Default privileges would add grants, which `pg_dump` includes although it leaves the function out.
    format!(
        "set synchronous_commit = local;
        do $do$ declare holder regrole; begin
            if not exists (select from pg_proc where oid = to_regprocedure('pg_catalog.hasup_pool_login(text)')
                and prosrc = $body${body}$body$) then
                create or replace function pg_catalog.hasup_pool_login(text) returns table (name text, verifier text)
                    language sql stable security definer set search_path = pg_catalog, pg_temp as $body${body}$body$;
            end if;
            if not has_function_privilege('public', 'pg_catalog.hasup_pool_login(text)', 'execute') then
                grant execute on function pg_catalog.hasup_pool_login(text) to public;
            end if;
            for holder in select distinct grantee from pg_proc, aclexplode(proacl)
                where oid = 'pg_catalog.hasup_pool_login(text)'::regprocedure and grantee not in (0, proowner) loop
                execute format('revoke all on function pg_catalog.hasup_pool_login(text) from %s cascade', holder);
            end loop;
        end $do$"
    )
}

/// The statement that removes the lookup function from the current database.
pub const DROP_FUNCTION_SQL: &str = "drop function if exists pg_catalog.hasup_pool_login(text)";

/// Returns the statements that remove the role. They fail if somebody has given it objects or other privileges.
pub fn drop_role_sql() -> String {
    format!(
        "do $$ declare found record; begin
            if to_regrole('{POOL_ROLE}') is null then return; end if;
            for found in select distinct datname from pg_database, aclexplode(datacl)
                where grantee = '{POOL_ROLE}'::regrole loop
                execute format('revoke all on database %I from {POOL_ROLE}', found.datname);
            end loop;
            drop role {POOL_ROLE};
        end $$"
    )
}
