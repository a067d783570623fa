//! The role with which the other site of a pair streams, rewinds and takes base backups.
//!
//! The role is replicated, so one password works in both directions. A node admits it only while it has the password
//! file, which a restored or unpaired cluster does not.

use std::time::Duration;

use postgres_protocol::password::scram_sha_256;
use zeroize::Zeroizing;

use super::config::access;
use super::config::settings::{REWIND_ROLE, SITE_ROLE};
use super::layout::{exists, read_optional, remove_file};
use super::provision::REWIND_SETTINGS;
use super::{PgError, Postgres, versions};

/// Creates the role with `password`, and waits until the synchronous standbys have it. Needs a primary; idempotent.
pub async fn create_role(postgres: &Postgres, password: &str, limit: Duration) -> Result<(), PgError> {
    let what = "create the role of the other site";
    let verifier = scram_sha_256(password.as_bytes());
    // A member inherits privileges, but no settings.
    let settings: String = REWIND_SETTINGS.iter().map(|it| format!("alter role {SITE_ROLE} set {it};")).collect();
    let sql = format!(
        "drop role if exists {SITE_ROLE};
         create role {SITE_ROLE} login replication inherit password '{verifier}' in role {REWIND_ROLE};
         alter role {SITE_ROLE} set idle_session_timeout = 0;
         do $$ begin if {} then {settings} end if; end $$;",
        versions::LOGIN_TRIGGERS.sql_condition()
    );

    let mut session = postgres.new_session(limit).await?;
    session.query(what, "set log_statement = 'none'; set log_min_duration_statement = -1", limit).await?;
    session.query(what, &sql, limit).await.map(drop)
}

/// Admits the other site with `password`, and lets clients verify its servers by the certificates `ca`. Blocks on disk
/// I/O.
pub fn admit(postgres: &Postgres, password: &str, ca: &str) -> Result<(), PgError> {
    let layout = postgres.layout();
    let line = Zeroizing::new(format!("*:*:*:*:{password}\n"));
    layout.make_dir(&layout.config_dir())?;
    layout.write_if_changed(&layout.site_passfile(), line.as_bytes())?;
    layout.write_if_changed(&layout.site_ca_file(), ca.as_bytes())?;
    postgres.update_servers_ca_file()?;
    apply_admission(postgres)
}

/// Rejects the other site from now on, and ends its sessions. Does nothing if it was not admitted.
pub async fn reject(postgres: &Postgres, limit: Duration) -> Result<(), PgError> {
    let layout = postgres.layout();
    // The CA file goes last, so that an interrupted attempt is repeated.
    if !exists(&layout.site_passfile())? && read_optional(&layout.site_ca_file())?.is_none() {
        return Ok(());
    }
    remove_file(&layout.site_passfile())?;
    apply_admission(postgres)?;

    if postgres.postmaster().is_some() {
        // The postmaster reloads its rules before it accepts this connection, so no later login of the site succeeds.
        let sql = format!("select pg_terminate_backend(pid) from pg_stat_activity where usename = '{SITE_ROLE}'");
        postgres.run_sql("end the sessions of the other site", &sql, limit).await?;
        // A server without hasup's rules, such as a copy that was restored by hand, would admit the role.
        let sql =
            format!("do $$ begin if not pg_is_in_recovery() then drop role if exists {SITE_ROLE}; end if; end $$");
        postgres.run_sql("drop the role of the other site", &sql, limit).await?;
    }
    remove_file(&layout.site_ca_file())?;
    postgres.update_servers_ca_file()
}

fn apply_admission(postgres: &Postgres) -> Result<(), PgError> {
    // A node without a database has no rules yet.
    if exists(&postgres.layout().hba_file())? {
        access::rewrite(postgres)?;
        postgres.reload();
    }
    Ok(())
}

/// Returns the commit time of the newest transaction that this standby has replayed, in Unix milliseconds.
pub async fn newest_replayed_commit_ms(postgres: &Postgres, limit: Duration) -> Result<Option<u64>, PgError> {
    let sql = "select coalesce((extract(epoch from pg_last_xact_replay_timestamp()) * 1000)::bigint::text, '')";
    let what = "report its newest replayed commit";
    let text = postgres.with_persistent_session(limit, async |session, limit| session.value(what, sql, limit).await);
    Ok(text.await?.parse().ok())
}
