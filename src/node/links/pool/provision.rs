//! The active node's work for the pools: keeps their role and lookup functions in PostgreSQL, shares the primary's
//! limits, and cleans up after the pool is disabled.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::{StreamExt, stream};
use hasup_api::error::ApiError;
use hasup_base::types::{Generation, hex};
use hasup_pool::sizing::Capacity;
use hasup_pool::{POOL_ROLE, login};
use hasup_postgres::client::PgSession;
use hasup_postgres::config::access;
use hasup_postgres::password::{self, RoleLogin};
use hasup_postgres::{PgError, Postgres, connection_usage};
use hasup_store::tables::ReplicatedState;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::time::{sleep, timeout};

use super::derive_password;
use super::records::{PoolReports, PoolRules, PoolSettings};
use super::rules::{self, RequiredVersion};
use super::shares::{LedgerKeeper, remove_ledger};
use crate::cluster::Cluster;
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::database::{LocalDatabase, SHORT_QUERY_TIMEOUT};

/// The interval of the checks, and so the delay until a database that was not copied from a prepared one can be used.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the statements that change the catalog.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for PostgreSQL to load changed access rules, and for their hash to be stored.
pub(super) const SHARE_TIMEOUT: Duration = Duration::from_secs(3);
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of consecutive failures that are reported. One alone is normal if a database is being dropped.
const FAILURES_TO_REPORT: u32 = 3;
/// The number of databases that get the lookup function at once while writes are paused.
const PARALLEL_DATABASES: usize = 8;
/// Timeout for restoring the logins while writes are paused. The regular check completes what is left.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(20);
/// Lists what a server connection keeps from its login. PgBouncer knows a role only by its name, which can pass to another.
///
/// hasup's own sessions override three of the settings, so those are read from the files. A file counts as changed again
/// when PostgreSQL loads it, which may be long after an `ALTER SYSTEM`.
const SESSION_DEFAULTS_SQL: &str = "\
    select setting::text from pg_catalog.pg_db_role_setting setting \
    union all select pg_catalog.concat(oid, ' ', rolname) from pg_catalog.pg_roles where rolcanlogin \
    union all select pg_catalog.current_setting(name, true) \
        from pg_catalog.unnest(array['DateStyle', 'IntervalStyle', 'TimeZone', 'scram_iterations']) name \
    union all select pg_catalog.concat(name, ' ', setting) from pg_catalog.pg_file_settings where applied \
        and pg_catalog.lower(name) in ('default_transaction_read_only', 'search_path', 'standard_conforming_strings') \
    union all select 'not loaded' \
        from pg_catalog.unnest(array['postgresql.auto.conf', pg_catalog.current_setting('config_file')]) file \
        where (pg_catalog.pg_stat_file(file, true)).modification > pg_catalog.pg_conf_load_time() \
    order by 1";
const PREPARE_FAILURE: &str = "logins through the pool may fail, because hasup cannot prepare them";

/// The primary's databases and limits.
pub(super) struct Survey {
    /// The OID and name of each database that accepts connections.
    databases: Vec<(String, String)>,
    /// The names of those databases that are no templates.
    names: BTreeSet<String>,
    pub(super) capacity: Capacity,
}

/// A failure to prepare or clean up PostgreSQL.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProvisionError {
    #[error(transparent)]
    Server(#[from] PgError),
    #[error("in the database {name}")]
    Database { name: String, source: PgError },
    #[error("the operating system provides no random numbers")]
    Random,
    #[error("the access rules cannot be shared: {}", .0.message)]
    Rules(ApiError),
    #[error("the databases cannot get their shares of the connections: {}", .0.message)]
    Shares(ApiError),
}

/// The parts of one primary that were found in order, and are not checked again.
#[derive(Default)]
struct Verified {
    promoted: Generation,
    /// The OIDs of the databases that have the lookup function.
    databases: BTreeSet<String>,
    /// The role's login, and the salt of the password that it accepts.
    login: Option<(RoleLogin, String)>,
    rules_version: RequiredVersion,
    ledger: LedgerKeeper,
    failures: u32,
}

/// Returns whether this node accepts writes and is not handing over.
pub(super) fn is_active(cluster: &Cluster) -> bool {
    let plan = cluster.role.plan.borrow();
    plan.serves_until.is_some() && !plan.is_handing_over
}

pub(super) async fn survey(postgres: &Postgres) -> Result<Survey, PgError> {
    let rows = postgres.run_sql("list its databases", &login::list_databases_sql(), SHORT_QUERY_TIMEOUT).await?;
    let mut databases = Vec::new();
    let mut names = BTreeSet::new();
    for row in rows {
        if let [Some(oid), Some(name), Some(is_template)] = row.as_slice() {
            databases.push((oid.clone(), name.clone()));
            names.extend((is_template != "t").then(|| name.clone()));
        }
    }
    let connections = connection_usage::query(postgres, SHORT_QUERY_TIMEOUT).await?.for_clients;
    let connections = u32::try_from(connections).unwrap_or(u32::MAX);
    let count = u32::try_from(names.len()).unwrap_or(u32::MAX);
    Ok(Survey { databases, names, capacity: Capacity { connections, databases: count } })
}

/// Does the work whenever this node is active. Runs until the node stops.
pub(super) async fn run(cluster: Arc<Cluster>, database: Arc<LocalDatabase>) {
    let (mut records, mut verified) = (cluster.store.records(), Verified::default());
    let has_work = |state: &ReplicatedState| {
        PoolSettings::of(state).is_some() || state.record::<PoolReports>().is_ok_and(|reports| reports.is_some())
    };
    while records.wait_for(|applied| has_work(&applied.state)).await.is_ok() {
        let state = cluster.store.state();
        let promoted = state.assignment.as_ref().map(|assignment| assignment.promoted).unwrap_or_default();
        if promoted != verified.promoted {
            // Leave the first moments after a promotion to the clients.
            verified = Verified { promoted, ..Verified::default() };
        } else if is_active(&cluster) {
            let (result, consequence) = match state.record::<PoolSettings>() {
                Ok(Some(_)) => (prepare(&cluster, &database.postgres, &mut verified).await, PREPARE_FAILURE),
                Ok(None) => {
                    (verified.databases, verified.login, verified.rules_version) = Default::default();
                    (clean_up(&cluster, &database.postgres).await, "the disabled pool's role or functions remain")
                }
                Err(_) => (Ok(()), ""),
            };
            verified.failures = if result.is_ok() { 0 } else { verified.failures + 1 };
            if let Some(error) = result.err().filter(|_| verified.failures >= FAILURES_TO_REPORT) {
                let problem = describe_problem(consequence, &error);
                share(&cluster, |reports| reports.database_problem = Some(problem.clone())).await;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

fn describe_problem(consequence: &str, error: &ProvisionError) -> String {
    format!("{consequence}: {}. hasup keeps trying", format_error_chain(error))
}

async fn share(cluster: &Cluster, change: impl Fn(&mut PoolReports)) {
    if let Err(error) = PoolReports::update(cluster, change).await {
        tracing::debug!(%error, "could not store the report about the pool");
    }
}

async fn prepare(cluster: &Cluster, postgres: &Postgres, verified: &mut Verified) -> Result<(), ProvisionError> {
    // The record also marks that there is something to clean up.
    renew_salt_if_exposed(cluster).await?;
    let reports = PoolReports::of(&cluster.store.state());
    if reports.password_salt.is_empty() {
        return Ok(());
    }
    // These come first, so that no failure below keeps the pools from applying a new `reject` rule.
    let shared_rules = rules::share(cluster, postgres).await;
    if let Some(hash) = hash_login_settings(postgres).await? {
        share(cluster, |reports| reports.access_hash.clone_from(&hash)).await;
    }
    ensure_role(postgres).await?;
    verified.rules_version.update(postgres, &cluster.store.state(), shared_rules.is_ok()).await?;
    let login = password::role_login(postgres, POOL_ROLE, SHORT_QUERY_TIMEOUT).await?;
    let login = login.map(|login| (login, reports.password_salt.clone()));
    if login != verified.login {
        let password = derive_password(cluster, &reports);
        match login.filter(|(login, _)| login.accepts(&password)) {
            Some(login) => verified.login = Some(login),
            None => password::set(postgres, POOL_ROLE, &password, CHANGE_TIMEOUT).await?,
        }
    }
    let Survey { databases, names, capacity } = survey(postgres).await?;
    let arranged = verified.ledger.update(cluster, capacity, &names).await;
    verified.databases.retain(|known| databases.iter().any(|(oid, _)| oid == known));
    // One broken database must not keep the others from working.
    let mut result = shared_rules.map_err(ProvisionError::Rules).and(arranged.map_err(ProvisionError::Shares));
    for (oid, name) in databases {
        if !verified.databases.contains(&oid) {
            match ensure_function(postgres, name).await {
                Ok(()) => drop(verified.databases.insert(oid)),
                Err(error) => result = Err(error),
            }
        }
    }
    let change = |reports: &mut PoolReports| {
        // The pools start with the first report, and `hasup pool enable` then looks for a problem.
        if let (None, Err(error)) = (reports.capacity, &result) {
            reports.database_problem = Some(describe_problem(PREPARE_FAILURE, error));
        }
        reports.capacity = Some(capacity);
        reports.database_problem.take_if(|_| result.is_ok());
    };
    share(cluster, change).await;
    result
}

async fn ensure_role(postgres: &Postgres) -> Result<(), PgError> {
    let what = "create the pool's role";
    let is_intact = postgres.run_sql(what, &login::is_role_intact_sql(), SHORT_QUERY_TIMEOUT).await?;
    if is_intact.into_iter().flatten().flatten().next().as_deref() != Some("t") {
        postgres.new_session(CHANGE_TIMEOUT).await?.query(what, &login::create_role_sql(), CHANGE_TIMEOUT).await?;
    }
    Ok(())
}

async fn ensure_function(postgres: &Postgres, database: String) -> Result<(), ProvisionError> {
    run_in(postgres, database, "create the pool's lookup function", &login::create_function_sql()).await
}

/// Creates the lookup functions, which `pg_upgrade` leaves out, and the role and its password, which a roll-back may have
/// undone. Waits for no standby. A failure does not keep the cluster from serving, and [`run`] retries and reports it.
pub(super) async fn restore_logins(cluster: &Cluster, postgres: &Postgres) {
    let reports = PoolReports::of(&cluster.store.state());
    let role = async {
        ensure_role(postgres).await?;
        let password = derive_password(cluster, &reports);
        let login = password::role_login(postgres, POOL_ROLE, SHORT_QUERY_TIMEOUT).await?;
        if !reports.password_salt.is_empty() && !login.is_some_and(|login| login.accepts(&password)) {
            password::set(postgres, POOL_ROLE, &password, CHANGE_TIMEOUT).await?;
        }
        Ok::<_, ProvisionError>(())
    };
    let functions = async {
        let Survey { databases, .. } = survey(postgres).await?;
        let created = stream::iter(databases).map(|(_, name)| ensure_function(postgres, name));
        let results: Vec<_> = created.buffer_unordered(PARALLEL_DATABASES).collect().await;
        results.into_iter().collect::<Result<(), ProvisionError>>()
    };

    match timeout(RESTORE_TIMEOUT, async { tokio::join!(role, functions) }).await {
        Ok((Ok(()), Ok(()))) => {}
        Ok((Err(error), _) | (_, Err(error))) => tracing::warn!("{}", describe_problem(PREPARE_FAILURE, &error)),
        Err(_) => tracing::warn!("the pools resume before every database has their lookup function"),
    }
}

/// Stores the hash of the access rules as soon as this primary has loaded them, which makes the pools reconnect.
pub(super) async fn share_access_hash(cluster: &Cluster, postgres: &Postgres) -> Result<(), ApiError> {
    let shared = async {
        while is_active(cluster) {
            if access::are_in_force(postgres, &cluster.store.state().postgres.access)
                && let Ok(Some(hash)) = hash_login_settings(postgres).await
            {
                let change = |reports: &mut PoolReports| reports.access_hash.clone_from(&hash);
                return rules::share(cluster, postgres).await.is_ok()
                    && PoolReports::update(cluster, change).await.is_ok();
            }
            sleep(RELOAD_POLL_INTERVAL).await;
        }
        false
    };
    match timeout(SHARE_TIMEOUT, shared).await {
        Ok(true) => Ok(()),
        Ok(false) | Err(_) => Err(refusal_error("it could not confirm that the primary has loaded the access rules")),
    }
}

/// Chooses a salt for the role's password if there is none, a node that knows it is no longer a member, or the
/// cluster secret has changed.
async fn renew_salt_if_exposed(cluster: &Cluster) -> Result<(), ProvisionError> {
    let members: BTreeSet<_> = cluster.store.state().members.keys().copied().collect();
    let (mut salt, keyring) = ([0; 16], cluster.secret.keyring());
    SystemRandom::new().fill(&mut salt).map_err(|_| ProvisionError::Random)?;
    let change = |reports: &mut PoolReports| {
        if reports.password_salt.is_empty() || !reports.salt_holders.is_subset(&members) {
            reports.password_salt = hex::encode(&salt);
        }
        reports.salt_holders.clone_from(&members);
        // The new salt makes this node check the role's password again.
        if !keyring.former.is_empty() && reports.secret_id != keyring.current.id() {
            (reports.secret_id, reports.password_salt) = (keyring.current.id(), hex::encode(&salt));
        }
    };
    share(cluster, change).await;
    Ok(())
}

/// Checks that hasup can log in to every database, which the rules of an adopted cluster may forbid.
pub(super) async fn check_access(postgres: &Postgres, survey: &Survey) -> Result<(), ProvisionError> {
    if !postgres.layout().is_adopted() {
        return Ok(());
    }
    for (_, name) in &survey.databases {
        run_in(postgres, name.clone(), "admit hasup", "select").await?;
    }
    Ok(())
}

/// Returns a hash of all that decides about a new session: `hba.conf`, the settings of roles and databases, and those
/// that PgBouncer remembers from its first connection. Returns `None` if PostgreSQL has not loaded the rules yet.
async fn hash_login_settings(postgres: &Postgres) -> Result<Option<String>, PgError> {
    let path = postgres.layout().hba_file();
    let read = || std::io::Result::Ok((fs::read_to_string(&path)?, fs::metadata(&path)?.modified()?));
    let (rules, written_at) = read().map_err(hasup_postgres::file_error("read", &path))?;
    let written_at = written_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    // A file from the future was written before the clock was set back.
    let sql = format!("select to_timestamp({written_at}) not between pg_conf_load_time() and now()");
    let is_loaded = postgres.run_sql("report when it loaded its rules", &sql, SHORT_QUERY_TIMEOUT).await?;
    let is_loaded = is_loaded.into_iter().flatten().flatten().next().as_deref() == Some("t");
    let settings = postgres.run_sql("list its settings", SESSION_DEFAULTS_SQL, SHORT_QUERY_TIMEOUT).await?;
    let mut hasher = blake3::Hasher::new();
    hasher.update(access::effective_part(&rules).as_bytes());
    for setting in settings.iter().flatten().flatten() {
        hasher.update(setting.as_bytes()).update(b"\0");
    }
    Ok(is_loaded.then(|| hasher.finalize().to_hex().to_string()))
}

async fn clean_up(cluster: &Cluster, postgres: &Postgres) -> Result<(), ProvisionError> {
    let mut result = Ok(());
    for (_, name) in survey(postgres).await?.databases {
        result = result.and(run_in(postgres, name, "drop the pool's lookup function", login::DROP_FUNCTION_SQL).await);
    }
    // While a function remains, so must the role: whoever creates a role of that name could call it.
    result?;
    let mut session = postgres.new_session(CHANGE_TIMEOUT).await?;
    session.query("drop the pool's role", &login::drop_role_sql(), CHANGE_TIMEOUT).await?;
    let deleted = async {
        remove_ledger(cluster).await?;
        if cluster.store.state().record_index::<PoolRules>() > 0 {
            cluster.update_record(|_: Option<PoolRules>| Ok(None), None).await?;
        }
        cluster.update_record(|_: Option<PoolReports>| Ok(None), None).await
    };
    if let Err(error) = deleted.await {
        tracing::debug!(%error, "could not delete the reports about the pool");
    }
    Ok(())
}

async fn run_in(postgres: &Postgres, name: String, what: &'static str, sql: &str) -> Result<(), ProvisionError> {
    let (port, major) = (postgres.settings().port, postgres.programs().major);
    let run = async {
        let mut session = PgSession::open(postgres.layout(), port, major, &name, CHANGE_TIMEOUT).await?;
        session.query(what, sql, CHANGE_TIMEOUT).await
    };
    let result = run.await;
    result.map(drop).map_err(|source| ProvisionError::Database { name, source })
}
