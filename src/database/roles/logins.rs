//! The two logins between which the password of a role rotates.
//!
//! PostgreSQL has one password for each role, so a second password needs a second role. A login is a member of the role
//! and starts its sessions with `SET ROLE`, so that the role owns what they create. The role itself is its own first
//! login, and never logs in again after its first rotation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hasup_postgres::recovery_point::{self, ADVANCE_ON_STANDBYS_SQL};
use hasup_postgres::{PgError, Postgres};
use serde::Deserialize;
use tokio::time::sleep;

use crate::catalog::{MAINTENANCE_DATABASE, STATEMENT_TIMEOUT, open, query_json};
use crate::execute::mark_applied_sql;
use crate::sql::{identifier, literal, setting_name, setting_value};

/// The start of the comment that marks a role as a login. It is compared, and must not change.
const COMMENT_PREFIX: &str = "Written by hasup. A login of the role ";
/// The time for which a client's open change of a role may delay a change of logins. It is below the lock timeout.
const BLOCKER_GRACE_TIME: Duration = Duration::from_millis(700);

/// Returns the names of the two logins of `role`.
pub fn login_names(role: &str) -> [String; 2] {
    [1, 2].map(|number| format!("{role}_login{number}"))
}

/// Returns the role whose login has this `comment`, or `None` for any other comment.
pub fn role_of_login(comment: Option<&str>) -> Option<&str> {
    comment?.strip_prefix(COMMENT_PREFIX)
}

/// Returns the subject under which the database records the orders about the passwords of `role`. It must not change.
pub fn subject(role: &str) -> String {
    format!("password {role}")
}

/// Returns the role whose passwords `subject` is about.
pub fn role_of_subject(subject: &str) -> Option<&str> {
    subject.strip_prefix("password ")
}

/// A role or a login, with all that decides about a new session.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Account {
    pub is_superuser: bool,
    pub can_log_in: bool,
    /// Whether the date of `VALID UNTIL` has passed.
    pub is_expired: bool,
    /// The SCRAM verifier or the MD5 hash of the password.
    pub verifier: Option<String>,
    pub comment: Option<String>,
    replication: bool,
    connection_limit: i32,
    valid_until: String,
    /// Each `name=value` with its database, or `None` if it applies in all.
    settings: Vec<(Option<String>, String)>,
    /// The databases in which the account owns objects.
    owns_in: Vec<String>,
}

/// Reads the `roles` and their logins, as far as they exist.
///
/// # Errors
/// PostgreSQL does not respond. The same applies to all other functions of this module.
pub async fn read_accounts(postgres: &Postgres, roles: &[&str]) -> Result<BTreeMap<String, Account>, PgError> {
    let names = roles.iter().flat_map(|role| login_names(role).into_iter().chain([(*role).to_owned()]));
    let sql = format!(
        "select json_object_agg(rolname, json_build_object(
            'is_superuser', rolsuper, 'can_log_in', rolcanlogin, 'verifier', rolpassword,
            'is_expired', coalesce(rolvaliduntil < now(), false),
            'comment', shobj_description(role.oid, 'pg_authid'), 'replication', rolreplication,
            'connection_limit', rolconnlimit, 'valid_until', coalesce(rolvaliduntil, 'infinity'),
            'settings', array(select json_build_array(datname, unnest(setconfig)) from pg_db_role_setting
                left join pg_database on pg_database.oid = setdatabase where setrole = role.oid),
            'owns_in', array(select distinct datname from pg_shdepend join pg_database on pg_database.oid = dbid
                where refobjid = role.oid and deptype = 'o' and datallowconn)))
        from pg_authid role where rolname = any(array[{}]::name[])",
        names.map(|name| literal(&name)).collect::<Vec<_>>().join(", ")
    );
    query_json(&mut open(postgres, MAINTENANCE_DATABASE).await?, "list the logins of a role", &sql).await
}

/// The state that the logins of a role should have.
pub struct LoginOrder<'a> {
    pub role: &'a str,
    pub revision: u64,
    /// The logins that are in use, each with its verifier. A login without one keeps the password that it has.
    pub in_use: Vec<(&'a str, Option<&'a str>)>,
    /// The names under which nobody may log in any more.
    pub retired: Vec<String>,
    /// Whether the role is declared as one that may not log in.
    pub is_barred: bool,
}

/// Returns whether a login takes over its role's `setting`. Any member of the role can have changed those, and a few
/// would fail when they are copied, or undo the login's `SET ROLE`.
fn is_copied(name: &str, value: &str) -> bool {
    let excluded =
        ["transaction_isolation", "transaction_read_only", "transaction_deferrable", "session_authorization"];
    !(excluded.contains(&name) || (name == "role" && value == "none"))
}

/// Returns the statements that give `login` the attributes and settings that a session of `role` would start with.
fn copy_attributes_sql(role: &str, original: &Account, login: &str, current: Option<&Account>) -> String {
    let quoted = identifier(login);
    let in_database = |database: &Option<String>| match database {
        Some(database) => format!("alter role {quoted} in database {}", identifier(database)),
        None => format!("alter role {quoted}"),
    };
    let mut sql = format!(
        "alter role {quoted} inherit {}replication connection limit {} valid until {};",
        if original.replication { "" } else { "no" },
        original.connection_limit,
        literal(&original.valid_until)
    );

    let configured = current.iter().flat_map(|current| &current.settings).map(|(database, _)| database);
    for database in configured.collect::<BTreeSet<_>>() {
        sql += &format!("{} reset all;", in_database(database));
    }
    // A role that itself starts with `SET ROLE` overrides this default below.
    sql += &format!("alter role {quoted} set role = {};", literal(role));
    for (database, setting) in &original.settings {
        let Some((name, value)) = setting.split_once('=').filter(|(name, value)| is_copied(name, value)) else {
            continue;
        };
        sql += &format!("{} set {} = {};", in_database(database), setting_name(name), setting_value(name, value));
    }
    sql
}

/// Returns the name of a login of `role` if an unrelated role has taken it.
pub fn taken_name(role: &str, accounts: &BTreeMap<String, Account>) -> Option<String> {
    let is_foreign = |account: &Account| role_of_login(account.comment.as_deref()) != Some(role);
    login_names(role).into_iter().find(|login| accounts.get(login).is_some_and(is_foreign))
}

/// Carries out `order`. Does nothing and returns `false` if the role does not exist or has become a superuser.
pub async fn carry_out(postgres: &Postgres, order: &LoginOrder<'_>) -> Result<bool, PgError> {
    let role = order.role;
    let accounts = read_accounts(postgres, &[role]).await?;
    let Some(original) = accounts.get(role).filter(|original| !original.is_superuser) else { return Ok(false) };
    if let Some(name) = taken_name(role, &accounts).filter(|_| !order.retired.is_empty()) {
        return Err(PgError::Refused(format!("the role {name} is not a login that hasup has created. Rename it")));
    }

    // This is a transaction of its own, so that no failure below keeps a leaked password working. The limit tells a
    // retired login from one that an operator has barred, which must stay so.
    let mut disable = String::new();
    for (login, _) in accounts.iter().filter(|(login, _)| order.retired.contains(login)) {
        let limit = if login == role { "" } else { " connection limit 0" };
        disable += &format!("alter role {} nologin password null{limit};", identifier(login));
    }
    if !disable.is_empty() {
        change_roles(postgres, &disable).await?;
    }
    recovery_point::try_to_clear(postgres).await;

    let mut sql = String::new();
    for (login, verifier) in &order.in_use {
        let quoted = identifier(login);
        let existing = accounts.get(*login);
        if *login != role && existing.is_none_or(|account| !account.can_log_in && account.connection_limit == 0) {
            if existing.is_none() {
                let comment = literal(&format!("{COMMENT_PREFIX}{role}"));
                sql += &format!("create role {quoted}; comment on role {quoted} is {comment};");
            }
            sql += &copy_attributes_sql(role, original, login, existing);
            sql += &format!("grant {} to {quoted};", identifier(role));
            sql += &format!("alter role {quoted} {};", if order.is_barred { "nologin" } else { "login" });
        }
        if let Some(verifier) = verifier {
            sql += &format!("alter role {quoted} password {};", literal(verifier));
        }
    }
    sql += &mark_applied_sql(&subject(role), order.revision);
    change_roles(postgres, &sql).await.map(|()| true)
}

/// Runs `sql` as one transaction, which no client can hold up, and which stays visible when a standby restarts.
///
/// Every role may change its own password and settings, and could leave that transaction open. The lock keeps new such
/// changes out, and the sessions that delay it for more than a moment are ended.
async fn change_roles(postgres: &Postgres, sql: &str) -> Result<(), PgError> {
    let what = "change the logins of a role";
    let mut session = open(postgres, MAINTENANCE_DATABASE).await?;
    let pid = session.value(what, "select pg_backend_pid()", STATEMENT_TIMEOUT).await?;
    let end_blockers = async {
        let terminate = format!(
            "select pg_terminate_backend(pid) from pg_stat_activity join pg_roles on pg_roles.oid = usesysid
            where pid = any(pg_blocking_pids({pid})) and not rolsuper and wait_event is distinct from 'SyncRep'"
        );
        loop {
            sleep(BLOCKER_GRACE_TIME).await;
            if let Err(error) = postgres.run_sql(what, &terminate, STATEMENT_TIMEOUT).await {
                return error;
            }
        }
    };

    let sql =
        format!("lock table pg_authid, pg_db_role_setting in share row exclusive mode; {sql}{ADVANCE_ON_STANDBYS_SQL}");
    tokio::select! {
        result = session.query(what, &sql, STATEMENT_TIMEOUT) => result.map(drop),
        error = end_blockers => Err(error),
    }
}

/// Gives the `logins` of `role` the attributes and settings that the role has now.
pub async fn copy_attributes(postgres: &Postgres, role: &str, logins: &[String]) -> Result<(), PgError> {
    let accounts = read_accounts(postgres, &[role]).await?;
    let Some(original) = accounts.get(role) else { return Ok(()) };

    let mut sql = String::new();
    for (login, account) in accounts.iter().filter(|(login, _)| logins.contains(login)) {
        if role_of_login(account.comment.as_deref()) == Some(role) {
            sql += &copy_attributes_sql(role, original, login, Some(account));
        }
    }
    let mut session = open(postgres, MAINTENANCE_DATABASE).await?;
    session.query("copy the settings of a role to its logins", &sql, STATEMENT_TIMEOUT).await.map(drop)
}

/// Gives `role` the objects that its logins have created after a `SET ROLE NONE`, which the next login could not change.
pub async fn reassign_objects(postgres: &Postgres, role: &str) -> Result<(), PgError> {
    for (login, account) in read_accounts(postgres, &[role]).await? {
        if role_of_login(account.comment.as_deref()) != Some(role) {
            continue;
        }
        let sql = format!("reassign owned by {} to {}", identifier(&login), identifier(role));
        for database in &account.owns_in {
            open(postgres, database)
                .await?
                .query("give a login's objects to its role", &sql, STATEMENT_TIMEOUT)
                .await?;
        }
    }
    Ok(())
}

/// Returns whether an access rule for `databases` and `users` would treat the logins of `role` unlike the role.
pub fn rule_misses_logins(role: &str, databases: &[&str], users: &[&str]) -> bool {
    let names_all = login_names(role).iter().all(|login| users.contains(&login.as_str()));
    let covers_all = names_all || users.contains(&"all") || users.contains(&format!("+{role}").as_str());
    let covers_role = covers_all || users.contains(&role);
    // hasup cannot evaluate a regular expression as PostgreSQL does.
    let has_pattern = users.iter().any(|user| user.starts_with('/'));
    (covers_role && databases.contains(&"sameuser")) || (!covers_all && (covers_role || has_pattern))
}

/// Returns the rules in this server's `pg_hba.conf` that would treat the logins of `role` unlike the role, each as its
/// first three fields.
pub async fn rules_missing_logins(postgres: &Postgres, role: &str) -> Result<Vec<String>, PgError> {
    let sql = "select json_agg(json_build_array(type, database, user_name)) from pg_hba_file_rules where error is null";
    let mut session = open(postgres, MAINTENANCE_DATABASE).await?;
    let rules: Vec<(String, Vec<String>, Vec<String>)> = query_json(&mut session, "list its access rules", sql).await?;

    let mut missing = Vec::new();
    for (kind, databases, users) in &rules {
        let databases: Vec<&str> = databases.iter().map(String::as_str).collect();
        let users: Vec<&str> = users.iter().map(String::as_str).collect();
        if rule_misses_logins(role, &databases, &users) {
            missing.push(format!("{kind} {} {}", databases.join(","), users.join(",")));
        }
    }
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_must_treat_a_role_and_its_logins_alike() {
        for (databases, users, misses) in [
            ("all", "all", false),
            ("shop", "crm", false),
            ("shop", "+shop", false),
            ("shop", "shop,shop_login1,shop_login2", false),
            ("samerole", "all", false),
            ("shop", "crm,shop", true),
            ("shop", "shop,shop_login1", true),
            ("shop", "/^sh", true),
            ("sameuser", "all", true),
            ("sameuser", "crm", false),
        ] {
            let users: Vec<&str> = users.split(',').collect();
            assert_eq!(rule_misses_logins("shop", &[databases], &users), misses, "{databases} {users:?}");
        }
    }
}
