//! Sets and verifies role passwords. PostgreSQL only receives a SCRAM verifier, so no log can reveal the password.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postgres_protocol::authentication::sasl::{ChannelBinding, ScramSha256};
use postgres_protocol::password::scram_sha_256;
use ring::hmac;

use super::PgError;
use super::config::settings::{FETCH_ROLE, REPLICATION_ROLE, REWIND_ROLE};
use super::control::Postgres;
use super::recovery_point::{self, ADVANCE_ON_STANDBYS_SQL};

/// The time that a standby gets to stream again before the next one is disconnected.
const RECONNECT_TIME: Duration = Duration::from_secs(1);

/// The stored password verifier and login status of a PostgreSQL role.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct RoleLogin {
    /// The role's `rolpassword`; `None` if it has no password.
    verifier: Option<String>,
    /// Whether the role may log in and its password has not expired.
    is_valid: bool,
}

impl RoleLogin {
    /// Returns whether the role can log in with `password`. Takes a few milliseconds.
    pub fn accepts(&self, password: &str) -> bool {
        self.is_valid && self.has_password(password)
    }

    /// Returns whether `password` is the role's password, even if it may not log in. Takes a few milliseconds.
    pub fn has_password(&self, password: &str) -> bool {
        self.verifier.as_ref().is_some_and(|verifier| verifier_matches(verifier, password) == Some(true))
    }
}

/// Returns a SCRAM verifier for `password`, with a random salt. Takes a few milliseconds.
pub fn new_verifier(password: &str) -> String {
    scram_sha_256(password.as_bytes())
}

/// Returns whether the stored `verifier` matches `password`, or `None` if it is not a SCRAM-SHA-256 verifier.
///
/// It runs the client side of a SCRAM exchange, which accepts only a server that knows the matching verifier.
fn verifier_matches(verifier: &str, password: &str) -> Option<bool> {
    let (iterations_salt, keys) = verifier.strip_prefix("SCRAM-SHA-256$")?.split_once('$')?;
    let (iterations, salt) = iterations_salt.split_once(':')?;
    let (_, server_key) = keys.split_once(':')?;
    let server_key = hmac::Key::new(hmac::HMAC_SHA256, &STANDARD.decode(server_key).ok()?);
    let mut client = ScramSha256::new(password.as_bytes(), ChannelBinding::unsupported());
    let first = String::from_utf8_lossy(client.message()).into_owned();
    let first = first.strip_prefix("n,,")?;
    let (_, nonce) = first.split_once("r=")?;
    let answer = format!("r={nonce},s={salt},i={iterations}");
    client.update(answer.as_bytes()).ok()?;
    let last = String::from_utf8_lossy(client.message()).into_owned();
    let (last, _proof) = last.rsplit_once(",p=")?;
    let signature = hmac::sign(&server_key, format!("{first},{answer},{last}").as_bytes());
    Some(client.finish(format!("v={}", STANDARD.encode(signature)).as_bytes()).is_ok())
}

/// Returns the password verifier and login status of `role`, or `None` if the role does not exist.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn role_login(postgres: &Postgres, role: &str, limit: Duration) -> Result<Option<RoleLogin>, PgError> {
    let sql = format!(
        "select rolpassword, rolcanlogin and coalesce(rolvaliduntil > now(), true) from pg_authid where rolname = '{role}'"
    );
    let what = "report the login status of a role";
    let rows =
        postgres.with_persistent_session(limit, async |session, limit| session.query(what, &sql, limit).await).await?;
    Ok(rows.into_iter().next().map(|row| {
        let mut row = row.into_iter();
        RoleLogin { verifier: row.next().flatten(), is_valid: row.next().flatten().as_deref() == Some("t") }
    }))
}

/// Sets `password` on the roles that nodes log in with, unless all have it. Used if certificates cannot
/// authenticate the nodes. Needs a primary; idempotent.
///
/// # Errors
/// Fails if PostgreSQL does not make the change.
pub async fn set_for_node_roles(postgres: &Postgres, password: &str, limit: Duration) -> Result<(), PgError> {
    let what = "let the nodes log in by password";
    let mut session = postgres.new_session(limit).await?;
    let roles = [REPLICATION_ROLE, FETCH_ROLE, REWIND_ROLE];
    let stored = format!("select distinct rolpassword from pg_authid where rolname in ('{}')", roles.join("', '"));
    let is_set = |verifier: Option<String>| verifier.is_some_and(|it| verifier_matches(&it, password) == Some(true));
    if session.query(what, &stored, limit).await?.into_iter().flatten().all(is_set) {
        return Ok(());
    }
    // A synchronous commit could wait for the very standbys that need this password.
    session.query(what, "set synchronous_commit = local; set log_statement = 'none'", limit).await?;
    let verifier = scram_sha_256(password.as_bytes());
    for role in roles {
        session.query(what, &format!("alter role {role} password '{verifier}'"), limit).await?;
    }
    Ok(())
}

/// Ends all sessions of the roles that nodes log in with. Synchronous standbys are disconnected one at a time, so that
/// commits continue.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn end_sessions_of_nodes(postgres: &Postgres, limit: Duration) -> Result<(), PgError> {
    let what = "end the sessions of other nodes";
    let mut session = postgres.new_session(limit).await?;
    let list = format!(
        "select pid, coalesce(sync_state <> 'async', false) from pg_stat_activity a left join pg_stat_replication using (pid) \
         where a.usename in ('{REPLICATION_ROLE}', '{FETCH_ROLE}', '{REWIND_ROLE}') order by 2"
    );
    for row in session.query(what, &list, limit).await? {
        let [Some(pid), is_synchronous] = &row[..] else { continue };
        session.query(what, &format!("select pg_terminate_backend({pid})"), limit).await?;
        if is_synchronous.as_deref() == Some("t") {
            tokio::time::sleep(RECONNECT_TIME).await;
        }
    }
    Ok(())
}

/// Sets a new password for `role`, and waits until the synchronous standbys have the change.
///
/// # Errors
/// Fails if the role does not exist, PostgreSQL accepts no writes, or the outcome is unknown.
pub async fn set(postgres: &Postgres, role: &str, password: &str, limit: Duration) -> Result<(), PgError> {
    let verifier = scram_sha_256(password.as_bytes());
    recovery_point::try_to_clear(postgres).await;

    let what = "set the password of a role";
    let mut session = postgres.new_session(limit).await?;
    session.query(what, "set log_statement = 'none'; set log_min_duration_statement = -1", limit).await?;
    let sql = format!("alter role {role} password '{verifier}'; {ADVANCE_ON_STANDBYS_SQL}");
    session.query(what, &sql, limit).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_checked_against_the_stored_verifier() {
        for password in ["secret", "p@ss:w/ord?#%20 '\"", "Käse\u{a0}brot", " "] {
            let verifier = scram_sha_256(password.as_bytes());
            assert_eq!(verifier_matches(&verifier, password), Some(true), "{password}");
            assert_eq!(verifier_matches(&verifier, "other"), Some(false), "{password}");
            let login = |is_valid| RoleLogin { verifier: Some(verifier.clone()), is_valid };
            assert!(login(true).accepts(password) && !login(false).accepts(password) && !login(true).accepts(""));
        }
        // A verifier generated by PostgreSQL 15.
        let known = "SCRAM-SHA-256$4096:CqOWGNM8TT22+o2IYIknOQ==$npymjA+m6TXl86M6uZuiV41EKnrnUxjTo5JvzGoSjIU=:\
                     L5H/52n6yySAAcAqcmof4frC0g3putvcRclb4v38iwE=";
        assert_eq!((verifier_matches(known, "Käse 1"), verifier_matches(known, "Käse 2")), (Some(true), Some(false)));
        assert_eq!(verifier_matches("md5d3a9fb8e4c9f2d9f0a7a0c9b5a5ad0d1", "x"), None);
        assert!(!RoleLogin::default().accepts(""), "no password is set");
    }
}
