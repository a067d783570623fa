//! Writes `hba.conf` and `ident.conf`, which decide who may connect.
//!
//! Both are rendered from memory. Until the node has called [`admit_clients`], every start of PostgreSQL admits only
//! hasup's own roles and the local superuser. No way of starting the server can therefore skip the operator's rules.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use hasup_base::sys::optional;
use hasup_base::types::NodeName;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::adopted_tls::AdoptedTls;
use super::hba::{
    CLOSED_HEADER, POOL_ROLE_RULES, guard_certificate_rules, render_adopted_hba, render_closed_hba, render_hba,
    render_ident, with_other_site,
};
use super::hba_includes::FlattenedAuthFile;
use super::operator_tls;
use crate::layout::{exists, remove_file};
use crate::{PgError, Postgres, file_error};

/// The lines that precede rules under validation in `hba.conf`. No connection gets past them, so those rules have no
/// effect even if PostgreSQL reloads or the daemon dies.
const VALIDATION_BARRIER: &str = "# hasup is validating the rules below.\n\
                                  local all,replication all reject\n\
                                  host  all,replication all all reject\n";
/// The number of attempts at a validation while other changes replace `hba.conf`.
const VALIDATION_ATTEMPTS: usize = 3;
const INVALID_RULES_QUERY: &str =
    "select line_number, error from pg_hba_file_rules where error is not null order by line_number";

/// The clients that `hba.conf` admits.
#[derive(Debug, Default)]
enum Admission {
    /// Only hasup's own roles and the local superuser.
    #[default]
    Closed,
    /// The `hba.conf` of a server that outlived the previous daemon. It applies only until that server stops.
    Inherited(String),
    /// The clients that these cluster-wide rules and the default ones admit.
    Open(Vec<String>),
}

#[derive(Debug, Default)]
struct AuthInputs {
    /// The members that may stream from this node. Empty while they are unknown.
    members: BTreeSet<NodeName>,
    admission: Admission,
}

/// The state from which `hba.conf` and `ident.conf` are rendered.
#[derive(Debug, Default)]
pub(crate) struct AccessState {
    /// Held while the files are written.
    inputs: Mutex<AuthInputs>,
    /// Whether clients are admitted, for readers that must not wait for the disk.
    is_open: watch::Sender<bool>,
    /// Held while `hba.conf` contains rules under validation.
    validation: tokio::sync::Mutex<()>,
}

/// Returns whether `hba.conf` admits clients, and not only hasup's own roles and the local superuser.
pub fn admits_clients(postgres: &Postgres) -> bool {
    *postgres.access.is_open.borrow()
}

/// Subscribes to the result of [`admits_clients`].
pub fn watch_admission(postgres: &Postgres) -> watch::Receiver<bool> {
    postgres.access.is_open.subscribe()
}

/// Lets a server that outlived the previous daemon keep its rules, so that a restart of hasup interrupts no client. If
/// `hba.conf` cannot be read, clients are rejected until the rules are known.
pub fn inherit(postgres: &Postgres) {
    if postgres.postmaster().is_some()
        && let Ok(text) = fs::read_to_string(postgres.layout().hba_file())
        && !text.starts_with(CLOSED_HEADER)
    {
        postgres.access.inputs.lock().admission = Admission::Inherited(effective_part(&text).to_owned());
        postgres.access.is_open.send_replace(true);
    }
}

/// Returns the text of `hba.conf` without any rules that are only being validated.
pub fn effective_part(hba: &str) -> &str {
    hba.split_once(VALIDATION_BARRIER).map_or(hba, |(effective, _)| effective)
}

/// Returns whether clients are admitted under exactly the cluster-wide `rules`.
pub fn are_in_force(postgres: &Postgres, rules: &[String]) -> bool {
    match &postgres.access.inputs.lock().admission {
        Admission::Closed => false,
        Admission::Inherited(text) => {
            render(postgres, rules).is_ok_and(|wanted| wanted == with_other_site(text, false))
        }
        Admission::Open(current) => current == rules,
    }
}

/// Admits clients under the cluster-wide `rules`, now and after later starts. The rules must have passed [`validate`],
/// which for a stopped server may have been before the daemon started.
///
/// # Errors
/// Fails if `hba.conf` cannot be written. Nothing has changed then.
pub fn admit_clients(postgres: &Postgres, rules: &[String]) -> Result<(), PgError> {
    let mut inputs = postgres.access.inputs.lock();
    if matches!(&inputs.admission, Admission::Open(current) if current == rules) {
        return Ok(());
    }
    let admission = Admission::Open(rules.to_vec());
    write_hba(postgres, &admission)?;
    inputs.admission = admission;
    postgres.reload();
    postgres.access.is_open.send_replace(true);
    Ok(())
}

/// Rejects new connections, except those of hasup's own roles and the local superuser.
///
/// # Errors
/// Fails if `hba.conf` cannot be written. A running server then keeps its rules, but none is started with them.
pub fn reject_clients(postgres: &Postgres) -> Result<(), PgError> {
    let mut inputs = postgres.access.inputs.lock();
    inputs.admission = Admission::Closed;
    postgres.access.is_open.send_replace(false);
    write_hba(postgres, &inputs.admission)?;
    postgres.reload();
    Ok(())
}

/// Maps the certificates of exactly `members` to hasup's roles. Takes effect at the next reload.
///
/// # Errors
/// Fails if a file cannot be read or written.
pub fn set_members(postgres: &Postgres, members: &BTreeSet<NodeName>) -> Result<(), PgError> {
    let mut inputs = postgres.access.inputs.lock();
    inputs.members.clone_from(members);
    write_ident(postgres, members)?;
    write_hba(postgres, &inputs.admission)
}

/// Writes both files for a start of PostgreSQL.
pub(crate) fn write_for_start(postgres: &Postgres, members: &BTreeSet<NodeName>) -> Result<(), PgError> {
    let mut inputs = postgres.access.inputs.lock();
    if matches!(inputs.admission, Admission::Inherited(_)) {
        inputs.admission = Admission::Closed;
        postgres.access.is_open.send_replace(false);
    }
    drop(inputs);
    set_members(postgres, members)
}

/// Adds the rules for the connection pool's role to `hba.conf`, or removes them, and reloads PostgreSQL if that is a
/// change.
///
/// # Errors
/// Fails if a file cannot be read or written. [`refresh`] completes the change then.
pub fn admit_pool_role(postgres: &Postgres, is_admitted: bool) -> Result<(), PgError> {
    let (layout, marker) = (postgres.layout(), postgres.layout().pool_marker_file());
    // A node without a database has no rules yet.
    if !exists(&layout.hba_file())? || exists(&marker)? == is_admitted {
        return Ok(());
    }
    if is_admitted { layout.write(&marker, b"") } else { remove_file(&marker) }?;
    rewrite(postgres)?;
    postgres.reload();
    Ok(())
}

/// Returns whether a server is running that could answer [`validate`].
pub fn can_validate(postgres: &Postgres) -> bool {
    postgres.postmaster().is_some() && !postgres.accepts_no_connections()
}

/// Validates the cluster-wide `rules` with the running server, without putting them in force. An invalid rule would
/// make a reload fail silently, and prevent the next start.
///
/// # Errors
/// Fails with [`PgError::Refused`] if PostgreSQL rejects a rule, and otherwise if it cannot be queried.
pub async fn validate(postgres: &Postgres, rules: &[String], limit: Duration) -> Result<(), PgError> {
    let _alone = postgres.access.validation.lock().await;
    let (path, candidate) = (postgres.layout().hba_file(), render(postgres, rules)?);
    let _cleanup = ValidationCleanup(postgres);
    for _ in 0..VALIDATION_ATTEMPTS {
        let text = {
            let inputs = postgres.access.inputs.lock();
            let text = format!("{}{VALIDATION_BARRIER}{candidate}", render_admission(postgres, &inputs.admission)?);
            postgres.layout().write_volatile(&path, text.as_bytes())?;
            text
        };
        let invalid = invalid_lines(postgres, &text, effective_part(&text).lines().count(), limit).await?;
        if fs::read(&path).map_err(file_error("read", &path))? == text.as_bytes() {
            return if invalid.is_empty() { Ok(()) } else { Err(PgError::Refused(invalid.join("; "))) };
        }
    }
    Err(PgError::Timeout { what: "check the pg_hba.conf rules", limit })
}

/// A guard that removes the rules under validation from `hba.conf`, even if the validation is cancelled.
struct ValidationCleanup<'a>(&'a Postgres);

impl Drop for ValidationCleanup<'_> {
    fn drop(&mut self) {
        if let Err(error) = rewrite(self.0) {
            tracing::debug!(%error, "could not restore pg_hba.conf after a check; the next refresh does");
        }
        // A concurrent reload may have failed on an invalid rule.
        self.0.reload();
    }
}

/// Rewrites the files of a running server if they are damaged, or if `pg_hba.conf` or `pg_ident.conf` of an adopted
/// database was edited, and reloads them.
///
/// # Errors
/// Fails if the files cannot be read or written, or if PostgreSQL does not report whether it accepts them.
pub async fn refresh(postgres: &Postgres, limit: Duration) -> Result<(), PgError> {
    let _alone = postgres.access.validation.lock().await;
    if postgres.postmaster().is_none() {
        return Ok(());
    }
    let layout = postgres.layout();
    // An unreadable file is replaced, and so counts as changed.
    let contents = || [layout.hba_file(), layout.ident_file()].map(|path| fs::read_to_string(path).unwrap_or_default());
    let before = contents();
    rewrite(postgres)?;
    let after = contents();
    if after == before {
        return Ok(());
    }
    postgres.reload();
    let invalid = invalid_lines(postgres, &after[0], 0, limit).await?;
    if invalid.is_empty() {
        tracing::info!("pg_hba.conf or pg_ident.conf was edited; PostgreSQL uses the new rules");
    } else {
        tracing::warn!(
            "PostgreSQL refuses a line of pg_hba.conf and keeps the former rules: {}. After its next start, it rejects \
             all clients. Correct the line; no restart is needed",
            invalid.join("; ")
        );
    }
    Ok(())
}

/// Returns the lines of `hba`, the text of `hba.conf`, that PostgreSQL rejects, each with its error message. Ignores
/// the first `skipped` lines.
async fn invalid_lines(
    postgres: &Postgres,
    hba: &str,
    skipped: usize,
    limit: Duration,
) -> Result<Vec<String>, PgError> {
    let what = "check the pg_hba.conf rules";
    let rows = match postgres.run_sql(what, INVALID_RULES_QUERY, limit).await {
        // The rule may be meant for the very client that has taken all connections.
        Err(error) if error.is_too_many_connections() => {
            postgres
                .with_persistent_session(limit, async |session, limit| {
                    session.query(what, INVALID_RULES_QUERY, limit).await
                })
                .await?
        }
        result => result?,
    };
    let messages = rows.into_iter().filter_map(|row| {
        let column = |at: usize| row.get(at).cloned().flatten().unwrap_or_default();
        let number = column(0).parse().unwrap_or(usize::MAX);
        (number > skipped)
            .then(|| format!("`{}`: {}", hba.lines().nth(number - 1).unwrap_or_default().trim(), column(1)))
    });
    Ok(messages.collect())
}

pub(crate) fn rewrite(postgres: &Postgres) -> Result<(), PgError> {
    let inputs = postgres.access.inputs.lock();
    write_hba(postgres, &inputs.admission)?;
    // If the members are not known yet, a start or the daemon's first membership check writes the file.
    if inputs.members.is_empty() { Ok(()) } else { write_ident(postgres, &inputs.members) }
}

fn write_hba(postgres: &Postgres, admission: &Admission) -> Result<(), PgError> {
    let (layout, text) = (postgres.layout(), render_admission(postgres, admission)?);
    layout.make_dir(&layout.config_dir())?;
    match layout.write_if_changed(&layout.hba_file(), text.as_bytes()) {
        // On a full disk, this shortest form of the file still fits in place.
        Err(_) if matches!(admission, Admission::Closed) => layout.write_settings(&layout.hba_file(), &text),
        result => result,
    }
}

fn write_ident(postgres: &Postgres, members: &BTreeSet<NodeName>) -> Result<(), PgError> {
    let layout = postgres.layout();
    // If nodes log in by password, another CA may issue a certificate with a node's name.
    let no_members = BTreeSet::new();
    let mapped = if operator_tls::requires_password(layout) { &no_members } else { members };
    let mut ident = render_ident(&postgres.settings().local_user, mapped);
    if layout.is_adopted() {
        // `pg_ident.conf` is optional. It only grants access, so an unreadable one is safe to omit.
        let path = layout.pgdata.join("pg_ident.conf");
        let text = FlattenedAuthFile::read(&path).map(|file| file.text).or_else(|_| fs::read_to_string(&path));
        ident.push_str(&text.unwrap_or_default());
    }
    layout.write_if_changed(&layout.ident_file(), ident.as_bytes())
}

fn render_admission(postgres: &Postgres, admission: &Admission) -> Result<String, PgError> {
    let hba = match admission {
        Admission::Closed => {
            render_closed_hba(has_own_tls(postgres) || operator_tls::requires_password(postgres.layout()))
        }
        Admission::Inherited(text) => text.clone(),
        Admission::Open(rules) => render(postgres, rules)?,
    };
    Ok(with_other_site(&hba, exists(&postgres.layout().site_passfile())?))
}

fn has_own_tls(postgres: &Postgres) -> bool {
    AdoptedTls::resolve(postgres.layout(), &postgres.settings().ssl).is_some()
}

/// Renders the `hba.conf` that admits clients under the cluster-wide `rules`.
fn render(postgres: &Postgres, rules: &[String]) -> Result<String, PgError> {
    let layout = postgres.layout();
    let mut shared = if exists(&layout.pool_marker_file())? { POOL_ROLE_RULES } else { "" }.to_owned();
    shared.extend(rules.iter().map(|rule| format!("{rule}\n")));

    // One decision covers the method and the guard, so a server that asks the nodes for a password has loaded both.
    let uses_password = operator_tls::requires_password(layout);
    let guard = |hba: String| if uses_password { guard_certificate_rules(&hba) } else { hba };

    let marker = layout.adopted_file();
    if optional::found(fs::read_to_string(&marker)).map_err(file_error("read", &marker))?.is_none() {
        return Ok(guard(render_hba(&shared, uses_password)));
    }
    let theirs = match FlattenedAuthFile::read(&layout.pgdata.join("pg_hba.conf")) {
        Ok(file) => file.text,
        // An invalid line makes PostgreSQL refuse the whole file, instead of running without the unreadable rules.
        Err(error) => format!("\"cannot read {}\"", error.to_string().replace(['"', '\n'], " ")),
    };
    if has_own_tls(postgres) {
        // Its certificate rules admit whom they admitted before the adoption.
        return Ok(render_adopted_hba(&shared, &theirs, true));
    }
    Ok(guard(render_adopted_hba(&shared, &theirs, uses_password)))
}
