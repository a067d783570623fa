//! The password of the application's role: keeping the store, this node's password files and PostgreSQL in agreement.
//!
//! `app.password` holds the plain password, for operators and programs. `app.pgpass` next to it holds it in libpq's
//! format, and connection strings name that file. Initially all nodes derive the password from the cluster secret. Once
//! another one is set, it is stored encrypted in the replicated store, and each node updates its files from there.
//!
//! PostgreSQL stores only a verifier, so changing the password in the database leaves the files outdated, which the
//! status reports. An operator can write the new password into `app.password` on any node. If PostgreSQL accepts it, it
//! becomes the cluster's password.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::problem::{Problem, ProblemCode};
use hasup_api::response::{ActionResponse, ApiResponse};
use hasup_base::codec;
use hasup_base::config::Secret;
use hasup_base::gate::Gate;
use hasup_base::sys::coalesced_sleep::sleep_about;
use hasup_base::sys::fs::write_durably;
use hasup_base::sys::optional;
use hasup_base::types::hex;
use hasup_ha::record::ClusterSecrets;
use hasup_net::peer::{PeerRefusal, PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_net::tls::{ClusterSecret, SecretKeyring, TlsError};
use hasup_postgres::{PostgresCondition, RoleLogin, password};
use hasup_store::WriteError;
use hasup_store::tables::{Command, ReplicatedState, releases};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::LocalDatabase;
use super::roles_record::RolesRecord;
use crate::cluster::errors::format_error_chain;
use crate::cluster::problem_source::{LastCheck, Observation};
use crate::cluster::{Cluster, with_member_names};

/// The name of the application's role and of its database.
pub(crate) const APPLICATION_ROLE: &str = "app";
/// The interval for checking that the password files and PostgreSQL agree.
const PASSWORD_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const PASSWORD_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const PASSWORD_WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for the active node to handle a forwarded password change. It exceeds that node's own timeouts.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(25);
/// The number of consecutive checks in which PostgreSQL must reject the password before a warning. A new password
/// reaches a standby over two paths, at different times.
const REJECTIONS_BEFORE_WARNING: u32 = 2;
/// The maximum length of a password. PostgreSQL and libpq accept longer ones, but those are impractical.
const MAX_PASSWORD_BYTES: usize = 256;
/// The key-derivation context for encrypting the password. It separates this use of the cluster secret from all others,
/// and must not change.
const ENCRYPTION_CONTEXT: &str = "hasup 2026 application password";
/// The active node's response to a forwarded password that the role already has. Any other response means a change.
const UNCHANGED_RESPONSE: &[u8] = b"unchanged";

type Password = Zeroizing<String>;

/// Keeps the application's password the same in the store, this node's files and PostgreSQL.
pub(crate) struct AppPasswordSync {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    /// The file with the application's password.
    pub(crate) password_file: PathBuf,
    /// The cached result of the last check whether PostgreSQL accepts the application's password. The lock is held for
    /// the duration of a check.
    last_check: tokio::sync::Mutex<Option<PasswordCheck>>,
    /// The number of consecutive checks in which PostgreSQL rejected the password from the file.
    rejections: AtomicU32,
    /// The last time that the password was accepted, was rejected often enough for a warning, or did not matter.
    last_conclusion: LastCheck,
    /// Held while the nodes' password file is written.
    passfile: parking_lot::Mutex<()>,
}

impl AppPasswordSync {
    pub(crate) fn new(cluster: &Arc<Cluster>, database: &Arc<LocalDatabase>, password_file: PathBuf) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            password_file,
            last_check: tokio::sync::Mutex::default(),
            rejections: AtomicU32::default(),
            last_conclusion: LastCheck::every(PASSWORD_CHECK_INTERVAL),
            passfile: parking_lot::Mutex::default(),
        }
    }

    /// Returns the password with which nodes log in to each other's PostgreSQL, or `None` if they use certificates.
    pub(crate) fn replication_password(&self) -> Option<Password> {
        let state = self.cluster.store.state();
        let is_used = state.trust.as_ref().is_some_and(|trust| trust.nodes_use_password);
        is_used.then(|| self.derive_nodes_password())
    }

    /// Returns the nodes' password, whether or not they use it yet.
    pub(crate) fn derive_nodes_password(&self) -> Password {
        let key = self.cluster.secret.current().derive("hasup 2026 password of nodes");
        Zeroizing::new(hex::encode(&*key))
    }

    /// Writes the nodes' password file for the local PostgreSQL tools, if passwords are used and the file is outdated.
    pub(crate) fn write_replication_passfile(&self) -> io::Result<()> {
        let _writing = self.passfile.lock();
        let Some(password) = self.replication_password() else { return Ok(()) };
        let (path, line) = (self.database.postgres.layout().nodes_passfile(), format!("*:*:*:*:{}\n", *password));
        if optional::read(&path)?.is_some_and(|known| known == line.as_bytes()) {
            return Ok(());
        }
        write_durably(&path, line.as_bytes(), 0o600)
    }

    /// Puts the nodes' password into effect after the cluster secret has changed. A later promotion does so too.
    pub(crate) async fn apply_replication_password(self: &Arc<Self>) -> Result<(), PasswordSyncError> {
        let Some(secret) = self.replication_password() else { return Ok(()) };
        let this = Arc::clone(self);
        run_blocking(move || this.write_replication_passfile()).await?;
        if self.cluster.store.state().assignment.as_ref().is_some_and(|it| it.node == self.cluster.local_node.me) {
            password::set_for_node_roles(&self.database.postgres, &secret, PASSWORD_WRITE_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Ends the sessions that other nodes have in this node's PostgreSQL. Members reconnect.
    pub(crate) async fn end_sessions_of_nodes(&self) -> Result<(), PasswordSyncError> {
        if self.database.postgres.postmaster().is_some() {
            password::end_sessions_of_nodes(&self.database.postgres, PASSWORD_WRITE_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Keeps this node's password files in sync with the cluster's password. Runs until the node stops.
    pub(crate) async fn maintain_password_files(self: Arc<Self>) {
        let mut states = self.cluster.store.records();
        loop {
            let this = Arc::clone(&self);
            if let Err(error) = run_blocking(move || this.write_replication_passfile()).await {
                tracing::warn!(%error, "could not write the password of the nodes; this one may be unable to follow another");
            }
            if let Err(error) = self.sync_application_password().await {
                tracing::debug!(error = %format_error_chain(&error), "could not compare the application's password");
            }
            let index = |state: &ReplicatedState| state.trust.as_ref().map_or(0, |trust| trust.index);
            let known = index(&self.cluster.store.state());
            let changed = async { states.wait_for(|applied| index(&applied.state) != known).await.map(drop) };
            tokio::select! {
                changed = changed => if changed.is_err() { return },
                () = sleep_about(PASSWORD_CHECK_INTERVAL) => {}
            }
        }
    }

    fn manages_application_role(&self) -> bool {
        // An adopted cluster has its own roles, and after a rotation the record of roles has the password.
        let is_own = |record: RolesRecord| {
            record
                .logins_of(APPLICATION_ROLE)
                .in_use()
                .any(|login| login.name == APPLICATION_ROLE && !login.has_password())
        };
        !self.database.postgres.layout().is_adopted() && RolesRecord::of(&self.cluster.store.state()).is_ok_and(is_own)
    }

    /// Synchronizes the application's password between the files, the store and PostgreSQL, as far as possible.
    async fn sync_application_password(&self) -> Result<(), PasswordSyncError> {
        let mut compared = self.last_check.lock().await;
        if !self.manages_application_role() {
            self.rejections.store(0, Ordering::Relaxed);
            self.last_conclusion.record();
            return Ok(());
        }
        self.reconcile_password_sources(&mut compared).await
    }

    async fn reconcile_password_sources(&self, compared: &mut Option<PasswordCheck>) -> Result<(), PasswordSyncError> {
        let path = self.password_file.clone();
        let of_cluster = self.stored_application_password()?;
        let derived = derive_initial_password(&self.cluster.secret.current());
        let (looked_at, first) = (path.clone(), derived.clone());
        // Use a blocking thread, as the disk may hang.
        let PasswordFiles { password, is_edited } =
            run_blocking(move || PasswordFiles::read(&looked_at, &first)).await?;
        let may_be_new = is_edited || of_cluster.is_none();
        let known = of_cluster.unwrap_or(derived);
        let Some(own) = password.filter(|own| *own != known && may_be_new) else {
            self.check_password_accepted(compared, &known).await;
            return Ok(run_blocking(move || PasswordFiles::write(&path, &known)).await?);
        };
        match self.check_password_accepted(compared, &own).await {
            Some(true) => self.publish_password(&own).await?,
            // The operator may be about to set it in the database.
            Some(false) | None if is_edited => return Ok(()),
            Some(false) | None => {}
        }
        Ok(run_blocking(move || PasswordFiles::write(&path, &own)).await?)
    }

    /// Stores `password` as the cluster's application password, which all other nodes then write to their files.
    async fn publish_password(&self, password: &Password) -> Result<(), PasswordSyncError> {
        let state = self.cluster.store.state();
        let Some(trust) = state.trust.as_ref().filter(|_| releases::all_members_support(&state, Gate::StoredPassword))
        else {
            return Ok(());
        };
        // The earlier storage format would omit the password.
        codec::switch_to_format_2();
        let sealed_password = self.cluster.secret.current().encrypt(password.as_bytes(), ENCRYPTION_CONTEXT)?;
        let changed = ClusterSecrets { sealed_password, ..(*trust.value).clone() };
        self.cluster
            .store
            .write(Command::SetTrust { expected: trust.index, trust: changed }, None, PASSWORD_WRITE_TIMEOUT)
            .await?;
        // Otherwise the next check could still see the old password in the store, and publish this one again.
        let _late = self.cluster.store.read().await;
        tracing::info!("the password of the role {APPLICATION_ROLE} is a new one; all nodes write it into their files");
        Ok(())
    }

    /// Returns the application's password, as the store has it.
    pub(crate) fn current_password(&self) -> Result<Password, TlsError> {
        Ok(self
            .stored_application_password()?
            .unwrap_or_else(|| derive_initial_password(&self.cluster.secret.current())))
    }

    /// Makes `password`, which the writing site has set in the database, the cluster's.
    pub(crate) async fn adopt_password(&self, password: Password) -> Result<(), PasswordSyncError> {
        if self.current_password()? == password { Ok(()) } else { self.publish_password(&password).await }
    }

    /// Returns the application password from the replicated store, or `None` while the initial derived one applies.
    fn stored_application_password(&self) -> Result<Option<Password>, TlsError> {
        let state = self.cluster.store.state();
        let Some(trust) = state.trust.as_ref().filter(|trust| !trust.value.sealed_password.is_empty()) else {
            return Ok(None);
        };
        let plain = self.cluster.secret.keyring().decrypt(&trust.value.sealed_password, ENCRYPTION_CONTEXT)?;
        Ok(Some(Zeroizing::new(String::from_utf8_lossy(&plain).into_owned())))
    }

    /// Checks whether PostgreSQL accepts `password` for the application's role, and counts rejections. Returns `None`
    /// if that cannot be determined.
    async fn check_password_accepted(&self, compared: &mut Option<PasswordCheck>, password: &Password) -> Option<bool> {
        if !self.cluster.local_node.has_current_database()
            || !matches!(self.database.last_observation().facts, PostgresCondition::Live(_))
        {
            return None;
        }
        let login =
            password::role_login(&self.database.postgres, APPLICATION_ROLE, PASSWORD_QUERY_TIMEOUT).await.ok()?;
        let Some(login) = login else {
            // The role was dropped, so its password is irrelevant.
            self.last_conclusion.record();
            return None;
        };

        let is_known = compared.as_ref().is_some_and(|known| known.login == login && known.password == *password);
        if !is_known {
            let (asked, held) = (login.clone(), password.clone());
            let is_taken = run_blocking(move || Ok(asked.accepts(&held))).await.ok()?;
            *compared = Some(PasswordCheck { login, password: password.clone(), is_accepted: is_taken });
        }
        let is_taken = compared.as_ref().is_some_and(|known| known.is_accepted);
        if is_taken {
            self.rejections.store(0, Ordering::Relaxed);
        } else {
            self.rejections.fetch_add(1, Ordering::Relaxed);
        }
        if is_taken || self.password_warning().is_some() {
            self.last_conclusion.record();
        }
        Some(is_taken)
    }

    /// Returns whether PostgreSQL accepts the application's password.
    pub(crate) fn observation(&self) -> Observation {
        if self.cluster.local_node.is_delayed() {
            // Its database has an earlier password on purpose.
            return Observation::new(Some(hasup_base::sys::clock::boot_now()), []);
        }
        self.last_conclusion
            .observation(self.password_warning().map(|it| Problem::new(ProblemCode::PasswordRejected, it)))
    }

    /// Returns a warning if the last checks found that PostgreSQL rejects the application's password in this node's
    /// files.
    fn password_warning(&self) -> Option<String> {
        (self.rejections.load(Ordering::Relaxed) >= REJECTIONS_BEFORE_WARNING).then(|| {
            format!(
                "PostgreSQL does not accept the password in {} for the role {APPLICATION_ROLE}: the password was changed in the \
                 database, or came with a restored backup. Set a new one on all nodes with `hasup password`, or write \
                 the present one into that file. If it has expired or the role may not log in, and that is not \
                 intended, run \
                 `ALTER ROLE {APPLICATION_ROLE} LOGIN VALID UNTIL 'infinity'` on the active node",
                self.password_file.display()
            )
        })
    }

    /// Synchronizes and checks the application's password now, and returns a warning if PostgreSQL rejects it.
    pub(crate) async fn recheck_password_and_get_warning(&self) -> Option<String> {
        for _ in 0..REJECTIONS_BEFORE_WARNING {
            // If the check fails now, the earlier result applies.
            let _looked = tokio::time::timeout(PASSWORD_QUERY_TIMEOUT, self.sync_application_password()).await;
            if self.rejections.load(Ordering::Relaxed) == 0 {
                return None;
            }
        }
        self.password_warning()
    }

    /// Sets a new password for the application's role, in the database and in the files of all nodes. Generates a
    /// random one if none is given.
    pub(crate) async fn set_application_password(&self, password: Option<Secret>) -> Result<ApiResponse, ApiError> {
        let refused = |text: String| ApiError::new(ErrorCode::Refused, text);
        if !self.manages_application_role() {
            return Err(refused(
                "This cluster took over a database that has its own roles, and hasup keeps no password of them. Nothing was \
                 changed. Use `ALTER ROLE`, or `\\password` in psql"
                    .to_owned(),
            ));
        }
        let state = self.cluster.store.state();
        if let Some(older) = releases::member_too_old_for(&state, Gate::StoredPassword) {
            return Err(refused(format!(
                "{} runs hasup {}, which cannot store a new password. Nothing was changed. Upgrade all nodes first",
                older.name, older.version
            )));
        }
        let password = match password {
            Some(password) => validate_password(password.expose())?,
            None => generate_password(),
        };
        let Some(active) = state.assignment.as_ref().map(|record| record.value.node) else {
            return Err(refused("The cluster has no active node yet. Nothing was changed".to_owned()));
        };
        let changed = if active == self.cluster.local_node.me {
            self.set_password_on_primary(&password).await?
        } else {
            let request = codec::encode(&ForwardedAdminRequest::SetPassword((*password).clone()));
            let asked = self
                .cluster
                .network
                .peers
                .call(active, MemberProtocol::Raft, PeerRequest::Admin(request), FORWARD_TIMEOUT)
                .await;
            match asked {
                Ok(PeerResponse::Admin(response)) => response != UNCHANGED_RESPONSE,
                // The active node's message describes the outcome.
                Ok(PeerResponse::Refused(PeerRefusal::Unable { because })) => {
                    return Err(ApiError::new(ErrorCode::Unknown, because));
                }
                Ok(other) => {
                    return Err(refused(format!("The active node did not change it: {}", other.error_message())));
                }
                Err(error) => {
                    let cause = with_member_names(&self.cluster.store.state(), || error.to_string());
                    let text = format!("The active node did not answer ({cause}). {UNKNOWN_OUTCOME_ADVICE}");
                    return Err(ApiError::new(ErrorCode::Unknown, text));
                }
            }
        };
        // This node's files follow its store, which may lag briefly.
        let _late = self.cluster.store.read().await;
        let _looked = self.sync_application_password().await;
        if !changed {
            let message = format!("The role {APPLICATION_ROLE} has this password already. Nothing was changed");
            return Ok(ActionResponse::unchanged(message));
        }
        Ok(ActionResponse::response(format!(
            "The role {APPLICATION_ROLE} has a new password. It is in {} on every node. Open connections stay open, \
             but restart any clients of the pool. Clients that have \
             a copy of the old password need the new one",
            self.password_file.display()
        )))
    }

    /// Gives the application's role in a restored primary the password that clients have now.
    pub(crate) async fn apply_password_to_restored_database(&self) -> Result<(), PasswordSyncError> {
        if !self.manages_application_role() {
            return Ok(());
        }
        let postgres = &self.database.postgres;
        let current = self.current_password()?;

        // Setting the same password again would give it a new salt, and lock out the clients that wait in the pools.
        let login = password::role_login(postgres, APPLICATION_ROLE, PASSWORD_WRITE_TIMEOUT).await?;
        if login.is_some_and(|login| !login.has_password(&current)) {
            password::set(postgres, APPLICATION_ROLE, &current, PASSWORD_WRITE_TIMEOUT).await?;
        }
        Ok(())
    }

    /// On the active node, executes a password change that another node has forwarded. Returns the response.
    pub(crate) async fn handle_forwarded_password_change(&self, request: &[u8]) -> Result<Vec<u8>, PeerRefusal> {
        let ForwardedAdminRequest::SetPassword(password) =
            codec::decode(request).map_err(|_| PeerRefusal::Unsupported)?;
        let password = Zeroizing::new(password);
        match self.set_password_on_primary(&password).await {
            Ok(true) => Ok(Vec::new()),
            Ok(false) => Ok(UNCHANGED_RESPONSE.to_vec()),
            Err(error) => Err(PeerRefusal::Unable { because: error.message }),
        }
    }

    /// Sets the password in the database, this node's files and the store. Returns whether any of them had another.
    async fn set_password_on_primary(&self, password: &Password) -> Result<bool, ApiError> {
        let postgres = &self.database.postgres;
        let mut compared = self.last_check.lock().await;
        let is_in_database = match password::role_login(postgres, APPLICATION_ROLE, PASSWORD_QUERY_TIMEOUT).await {
            Ok(Some(login)) => {
                let wanted = password.clone();
                run_blocking(move || Ok(login.has_password(&wanted))).await.unwrap_or(false)
            }
            Ok(None) => {
                let text =
                    format!("There is no role {APPLICATION_ROLE}: it was dropped or renamed. Nothing was changed");
                return Err(ApiError::new(ErrorCode::Refused, text));
            }
            Err(error) => {
                let text = format!(
                    "PostgreSQL on the active node did not respond: {}. Nothing was changed. Try again",
                    format_error_chain(&error)
                );
                return Err(ApiError::new(ErrorCode::Unavailable, text));
            }
        };
        // The same password would get a new salt, with which the pool's clients could not log in to a new primary.
        // If only the database has it, an earlier attempt may have committed on no standby, so it is set again.
        if is_in_database && self.is_stored_and_in_file(password).await? {
            return Ok(false);
        }
        password::set(postgres, APPLICATION_ROLE, password, PASSWORD_WRITE_TIMEOUT).await.map_err(|error| {
            let text = format!(
                "PostgreSQL did not confirm the new password: {}. {UNKNOWN_OUTCOME_ADVICE}",
                format_error_chain(&error)
            );
            ApiError::new(ErrorCode::Unknown, text)
        })?;
        // If the store write fails, this file holds the password until a later one succeeds.
        let (path, written) = (self.password_file.clone(), password.clone());
        let told = async {
            run_blocking(move || write_durably(&path, written.as_bytes(), 0o600)).await?;
            self.publish_password(password).await?;
            self.reconcile_password_sources(&mut compared).await
        };
        told.await.map(|()| true).map_err(|error| {
            let text = format!(
                "The role {APPLICATION_ROLE} has the new password, but the files of the other nodes do not have it yet: {}. The \
                 nodes keep trying",
                format_error_chain(&error)
            );
            ApiError::new(ErrorCode::Unknown, text)
        })
    }

    /// Returns whether the store and this node's file are known to hold `password`. Fails without a quorum.
    async fn is_stored_and_in_file(&self, password: &Password) -> Result<bool, ApiError> {
        let (path, derived) = (self.password_file.clone(), || derive_initial_password(&self.cluster.secret.current()));
        self.cluster.store.read().await?;
        Ok(self.stored_application_password().is_ok_and(|stored| stored.unwrap_or_else(derived) == *password)
            && run_blocking(move || read_password_file(&path)).await.is_ok_and(|own| own.as_ref() == Some(password)))
    }
}

struct PasswordCheck {
    login: RoleLogin,
    password: Password,
    is_accepted: bool,
}

impl std::fmt::Debug for PasswordCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Compared").field("is_taken", &self.is_accepted).finish_non_exhaustive()
    }
}

/// An administrative request that a node forwards to the active node.
#[derive(Serialize, Deserialize)]
pub(crate) enum ForwardedAdminRequest {
    /// Set the password of the application's role.
    SetPassword(String),
}

/// Returns the initial application password, which all nodes derive from the cluster secret.
pub fn derive_initial_password(secret: &ClusterSecret) -> Password {
    let key = secret.derive("application password app");
    Zeroizing::new(hex::encode(&key[..16]))
}

/// Returns the application's password in `trust`, or else the initial one, encrypted with the current cluster secret.
pub(crate) fn seal_application_password(trust: &ClusterSecrets, keyring: &SecretKeyring) -> Result<Vec<u8>, TlsError> {
    if trust.sealed_password.is_empty() {
        return keyring.current.encrypt(derive_initial_password(&keyring.current).as_bytes(), ENCRYPTION_CONTEXT);
    }
    keyring.reencrypt(&trust.sealed_password, ENCRYPTION_CONTEXT)
}

/// Reads a password file without its trailing newline. Returns `None` if the file does not exist.
fn read_password_file(path: &Path) -> io::Result<Option<Password>> {
    match std::fs::read_to_string(path) {
        Ok(text) => {
            let text = Zeroizing::new(text);
            Ok(Some(Zeroizing::new(text.trim_end_matches(['\n', '\r']).to_owned())))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns a password with 244 random bits.
pub(crate) fn generate_password() -> Password {
    Zeroizing::new(uuid::Uuid::new_v4().simple().to_string() + &uuid::Uuid::new_v4().simple().to_string())
}

/// Returns the `.pgpass` line that supplies the password of `login` for any host.
pub(crate) fn passfile_line(login: &str, password: &str) -> Password {
    let escaped = Zeroizing::new(password.replace('\\', "\\\\").replace(':', "\\:"));
    Zeroizing::new(format!("*:*:*:{login}:{}\n", *escaped))
}

/// Returns the path of the `.pgpass` file that accompanies the plain password file.
pub(crate) fn passfile_path(password_file: &Path) -> PathBuf {
    password_file.with_extension("pgpass")
}

/// The contents of the two files that hold the application's password.
struct PasswordFiles {
    password: Option<Password>,
    /// Whether an operator has changed the plain password file since hasup wrote both files.
    is_edited: bool,
}

impl PasswordFiles {
    fn read(path: &Path, derived: &str) -> io::Result<Self> {
        let password = read_password_file(path)?;
        let is_edited = match (&password, read_password_file(&passfile_path(path))?) {
            (Some(password), Some(line)) => {
                **password != *derived
                    && passfile_line(APPLICATION_ROLE, password).trim_end_matches('\n') != line.as_str()
            }
            _ => false,
        };
        Ok(Self { password, is_edited })
    }

    /// Writes `password` to each file that differs. The `.pgpass` file comes last, as it shows what hasup wrote.
    fn write(path: &Path, password: &str) -> io::Result<()> {
        if read_password_file(path)?.is_none_or(|written| *written != password) {
            write_durably(path, password.as_bytes(), 0o600)?;
        }
        let (line, beside) = (passfile_line(APPLICATION_ROLE, password), passfile_path(path));
        if read_password_file(&beside)?.is_none_or(|written| *written != line.trim_end_matches('\n')) {
            write_durably(&beside, line.as_bytes(), 0o600)?;
        }
        Ok(())
    }
}

/// An error while synchronizing the application's password between the files, the store and PostgreSQL.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PasswordSyncError {
    #[error(transparent)]
    Postgres(#[from] hasup_postgres::PgError),
    #[error("read or write the files with the application's password")]
    Files(#[from] io::Error),
    #[error("open or seal the application's password")]
    Seal(#[from] TlsError),
    #[error("keep the application's password in the store")]
    Store(#[from] WriteError),
}

const UNKNOWN_OUTCOME_ADVICE: &str = "It may or may not have been changed. Run `hasup password` again";

/// Validates a new password: it must be non-empty, not too long and free of control characters, so that it fits a
/// one-line file.
pub(crate) fn validate_password(password: &str) -> Result<Password, ApiError> {
    let what = match password {
        "" => "is empty",
        long if long.len() > MAX_PASSWORD_BYTES => "is longer than 256 bytes",
        odd if odd.chars().any(char::is_control) => "contains a control character",
        fine => return Ok(Zeroizing::new(fine.to_owned())),
    };
    Err(ApiError::new(ErrorCode::BadRequest, format!("The new password {what}. Nothing was changed. Choose another")))
}

/// Runs work that may block on the disk or use much CPU time on a blocking thread.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_edit_of_the_password_file_is_detected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("app.password");
        let is_edited = || PasswordFiles::read(&path, "derived").unwrap().is_edited;
        assert!(PasswordFiles::read(&path, "derived").unwrap().password.is_none());
        PasswordFiles::write(&path, "a:b\\c").unwrap();
        assert_eq!(std::fs::read_to_string(passfile_path(&path)).unwrap(), "*:*:*:app:a\\:b\\\\c\n");
        assert!(!is_edited());
        std::fs::write(&path, "a:b\\c\n").unwrap();
        assert!(!is_edited(), "an editor adds a newline");
        std::fs::write(&path, "other\n").unwrap();
        assert!(is_edited());
        std::fs::write(&path, "derived").unwrap();
        assert!(!is_edited(), "the file was made anew");
    }

    #[test]
    fn a_password_is_one_line() {
        assert_eq!(*validate_password("p@ss:w/ord?#%20 '\"").unwrap(), "p@ss:w/ord?#%20 '\"");
        for bad in ["", "a\nb", "a\0", &"x".repeat(257)] {
            assert_eq!(validate_password(bad).unwrap_err().code, ErrorCode::BadRequest, "{bad:?}");
        }
    }
}
