//! Installs the operator's server certificate and client CA on one node.
//!
//! As in `adopted_tls.rs`, the nodes log in by password then. PostgreSQL and the pool never read the operator's
//! files, but only copies that have passed the checks. So a bad file keeps neither from starting. The copies are the
//! whole state: `dynamic.conf` names those that exist.
//!
//! The operator's CA must never open one of hasup's roles. A reload loads the CA file even if it fails to load
//! `hba.conf`, so writing both is not enough:
//!
//! 1. A marker makes every `hba.conf` ask the nodes for their password.
//! 2. A login shows that the running server has loaded such a file.
//! 3. Only then is the CA copied.
//!
//! The marker is removed only while PostgreSQL is stopped, and after the copy.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hasup_base::sys::input::read_pem;
use hasup_net::tls::database::channel_binding_client_config;
use hasup_net::tls::epoch::probe_certificate;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use zeroize::Zeroizing;

use super::access;
use super::adopted_tls::AdoptedTls;
use super::certificate_check::{CertificateError, Validity, check_server, first_certificate};
use super::settings::{REPLICATION_ROLE, REWIND_ROLE, SourceServer, SslMode, SslPaths, quote_conf_value};
use super::validate::validate_settings;
use crate::layout::{PostgresLayout, exists, read_optional, remove_file};
use crate::{PgError, Postgres, file_error, remote_session, versions};

/// The copy of the certificate chain and its key. They share a file, so that one rename replaces both.
const SERVER_FILE: &str = "operator-server.pem";
const SERVER_CA_FILE: &str = "operator-server-ca.crt";
const CLIENT_CA_FILE: &str = "operator-client-ca.crt";
/// The marker that the running server may trust the operator's CA.
const CLIENT_CA_MARKER: &str = "operator-client-ca.used";
/// The file on which PostgreSQL tries a certificate that is not in use yet.
const TRIAL_FILE: &str = "operator-trial.pem";
/// Timeout for a login or a query, and the time that PostgreSQL gets to reload `hba.conf`.
const TIMEOUT: Duration = Duration::from_secs(3);
const LOGIN_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The operator's certificates for PostgreSQL and the pool. The default uses only the cluster's CA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorTls {
    /// The files that each data node presents to clients.
    pub certificate: Option<CertificateFiles>,
    /// The CA certificates that verify those files, in PEM format.
    pub server_ca: Option<String>,
    /// The CA certificates that verify clients, in PEM format.
    pub client_ca: Option<String>,
}

/// The absolute paths of a certificate chain and its key, which are the same on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateFiles {
    pub chain: PathBuf,
    pub key: PathBuf,
}

/// The reason why a part of [`OperatorTls`] cannot be used on this node.
#[derive(Debug, thiserror::Error)]
pub enum OperatorTlsError {
    #[error("the adopted database has its own TLS settings in postgresql.conf")]
    Adopted,
    #[error(
        "PostgreSQL {0} cannot try out a certificate, and would not start with one that it refuses. Upgrade it first"
    )]
    CannotTry(u32),
    #[error("cannot use {}", .0.display())]
    Unusable(PathBuf, #[source] CertificateError),
    #[error("PostgreSQL refuses it: {0}")]
    Rejected(String),
    #[error("PostgreSQL does not let the nodes log in by password yet")]
    NoPasswordLogin(#[source] PgError),
    #[error(transparent)]
    Postgres(#[from] PgError),
}

/// The result of installing [`OperatorTls`].
#[derive(Debug)]
pub struct TlsReport {
    /// The validity of the operator's certificate that is in use, or `None` if the node presents its own.
    pub validity: Option<Validity>,
    /// That certificate in DER format.
    pub certificate: Option<Vec<u8>>,
    pub certificate_failure: Option<OperatorTlsError>,
    pub client_ca_failure: Option<OperatorTlsError>,
}

fn path_of(layout: &PostgresLayout, name: &str) -> PathBuf {
    layout.config_dir().join(name)
}

/// Returns whether `hba.conf` must ask the nodes for their password. If that is unknown, it must.
pub(crate) fn requires_password(layout: &PostgresLayout) -> bool {
    [layout.nodes_passfile(), path_of(layout, CLIENT_CA_MARKER)].iter().any(|path| exists(path).unwrap_or(true))
}

/// Removes the marker if the next server will not trust the operator's CA. PostgreSQL must be stopped.
pub(crate) fn prepare_start(layout: &PostgresLayout) -> Result<(), PgError> {
    let marker = path_of(layout, CLIENT_CA_MARKER);
    if exists(&path_of(layout, CLIENT_CA_FILE))? { layout.write_if_changed(&marker, b"") } else { remove_file(&marker) }
}

/// Returns the path of the copy `name` if it is known to exist. The node's own files are the safe fallback.
fn installed(layout: &PostgresLayout, name: &str) -> Option<PathBuf> {
    Some(path_of(layout, name)).filter(|path| exists(path).unwrap_or(false))
}

/// Renders the lines of `dynamic.conf` that put the copies in place of the node's own files.
pub(crate) fn render_settings(layout: &PostgresLayout) -> String {
    let mut text = String::new();
    for (setting, name) in
        [("ssl_cert_file", SERVER_FILE), ("ssl_key_file", SERVER_FILE), ("ssl_ca_file", CLIENT_CA_FILE)]
    {
        if let Some(path) = installed(layout, name) {
            text += &format!("{setting} = {}\n", quote_conf_value(&path.to_string_lossy()));
        }
    }
    text
}

/// Returns the paths with the certificate and key that this node presents to clients.
pub fn presented_files(postgres: &Postgres) -> SslPaths {
    match installed(postgres.layout(), SERVER_FILE) {
        Some(path) => SslPaths { certificate: path.clone(), key: path, ..postgres.ssl() },
        None => postgres.ssl(),
    }
}

/// Returns the CA certificates that verify any node, or `None` if there has never been another CA than the cluster's.
/// The file outlasts the operator's CA, as connection strings name it.
pub(crate) fn ca_bundle(layout: &PostgresLayout, own: &SslPaths) -> Result<Option<Vec<u8>>, PgError> {
    let of_operator = read_optional(&path_of(layout, SERVER_CA_FILE))?;
    let of_other_site = read_optional(&layout.site_ca_file())?;
    if of_operator.is_none() && of_other_site.is_none() && !exists(&layout.servers_ca_file())? {
        return Ok(None);
    }

    let mut bundle = std::fs::read(&own.ca).map_err(file_error("read", &own.ca))?;
    bundle.extend(of_operator.unwrap_or_default());
    bundle.extend(of_other_site.unwrap_or_default());
    Ok(Some(bundle))
}

/// Returns an address of this machine on which its PostgreSQL listens.
fn own_host(postgres: &Postgres) -> &str {
    match postgres.settings().listen_addresses.first().map(String::as_str) {
        None | Some("*" | "0.0.0.0") => "127.0.0.1",
        Some("::") => "::1",
        Some(host) => host,
    }
}

/// Asks this node's running PostgreSQL for its certificate, in DER format. Returns `None` if it does not respond.
pub async fn probe_own_certificate(postgres: &Postgres) -> Option<Vec<u8>> {
    let client = Arc::new(channel_binding_client_config().ok()?);
    let address = (own_host(postgres), postgres.settings().port);
    let certificate = timeout(TIMEOUT, probe_certificate(address, true, client)).await.ok()?.ok()??;
    Some(certificate.to_vec())
}

/// Returns the chain followed by the key.
fn read_files(files: &CertificateFiles) -> Result<Zeroizing<Vec<u8>>, PgError> {
    let read = |path: &Path| read_pem(path).map(Zeroizing::new).map_err(file_error("read", path));
    let chain = read(&files.chain)?;
    if files.key == files.chain {
        return Ok(chain);
    }

    let key = read(&files.key)?;
    Ok(Zeroizing::new([chain.as_slice(), b"\n".as_slice(), key.as_slice()].concat()))
}

/// Keeps one node's copies up to date, and has PostgreSQL load them.
#[derive(Debug)]
pub struct TlsInstaller {
    postgres: Arc<Postgres>,
    /// The hash of the copies at the last reload. A new daemon reloads once, as the former may have died before that.
    loaded: Option<blake3::Hash>,
}

impl TlsInstaller {
    /// Creates the installer without touching any file.
    pub fn new(postgres: Arc<Postgres>) -> Self {
        Self { postgres, loaded: None }
    }

    /// Checks that this data node could install `wanted` at the wall-clock time `now`, without changing its server.
    ///
    /// # Errors
    /// Fails with the first reason why it could not.
    pub async fn check(&self, wanted: &OperatorTls, now: Duration) -> Result<(), OperatorTlsError> {
        let has_own_tls =
            |postgres: &Postgres| Ok(AdoptedTls::resolve(postgres.layout(), &postgres.settings().ssl).is_some());
        if self.run_blocking(has_own_tls).await? {
            return Err(OperatorTlsError::Adopted);
        }

        if let Some(files) = &wanted.certificate {
            let pem = self.read_checked(files, wanted, now).await?;
            self.try_in_postgres(&["ssl_cert_file", "ssl_key_file"], &pem).await?;
        }
        if let Some(pem) = &wanted.client_ca {
            self.try_in_postgres(&["ssl_ca_file"], pem.as_bytes()).await?;
        }
        Ok(())
    }

    /// Installs as much of `wanted` as works at the wall-clock time `now`. A first client CA waits until the server
    /// `is_responding`.
    ///
    /// # Errors
    /// Fails if hasup's own files cannot be read or written.
    pub async fn install(
        &mut self,
        wanted: &OperatorTls,
        is_responding: bool,
        now: Duration,
    ) -> Result<TlsReport, PgError> {
        self.replace_copy(SERVER_CA_FILE, wanted.server_ca.as_deref().map(str::as_bytes)).await?;
        self.run_blocking(Postgres::update_servers_ca_file).await?;

        // An expired or unverifiable copy would lock out the pools and all clients that verify the server. With the
        // node's own certificate, those that use the CA file of `hasup dsn` can still connect.
        let certificate_failure = self.install_certificate(wanted, now).await.err();
        let copy = self.read_copy(SERVER_FILE).await?;
        let authorities = wanted.server_ca.as_deref().unwrap_or_default();
        let validity = copy.as_ref().and_then(|pem| check_server(pem, authorities, now).ok());
        let certificate = copy.filter(|_| validity.is_some()).and_then(|pem| first_certificate(&pem));
        if validity.is_none() {
            self.replace_copy(SERVER_FILE, None).await?;
        }

        let client_ca_failure = self.install_client_ca(wanted.client_ca.as_deref(), is_responding).await.err();

        self.reload_if_changed().await?;
        Ok(TlsReport { validity, certificate, certificate_failure, client_ca_failure })
    }

    /// Confirms that the running server has loaded an `hba.conf` which asks the nodes for their password, and that it
    /// accepts this node's.
    ///
    /// # Errors
    /// Fails if no such login succeeds within a few seconds.
    pub async fn confirm_password_login(&self) -> Result<(), OperatorTlsError> {
        access::refresh(&self.postgres, TIMEOUT).await?;

        let settings = self.postgres.settings();
        let server = SourceServer {
            host: own_host(&self.postgres).to_owned(),
            addresses: Vec::new(),
            port: settings.port,
            ssl_mode: SslMode::VerifyCa,
        };
        // With a password file, the session requires channel binding, and so fails under any other method than SCRAM.
        let ssl = SslPaths { passfile: Some(self.postgres.layout().nodes_passfile()), ..settings.ssl.clone() };

        let deadline = Instant::now() + TIMEOUT;
        loop {
            match remote_session::open(&server, &ssl, REWIND_ROLE, "hasup", TIMEOUT).await {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() >= deadline => return Err(OperatorTlsError::NoPasswordLogin(error)),
                Err(_) => {}
            }
            sleep(LOGIN_RETRY_INTERVAL).await;
        }
    }

    async fn install_certificate(&self, wanted: &OperatorTls, now: Duration) -> Result<(), OperatorTlsError> {
        let Some(files) = &wanted.certificate else { return Ok(self.replace_copy(SERVER_FILE, None).await?) };

        let pem = self.read_checked(files, wanted, now).await?;
        if self.read_copy(SERVER_FILE).await?.is_some_and(|copy| copy == pem) {
            return Ok(());
        }
        // Without a database, the trial would end before it loads the certificate.
        if !self.run_blocking(|postgres| exists(&postgres.layout().pgdata.join("global/pg_control"))).await? {
            return Ok(());
        }

        self.try_in_postgres(&["ssl_cert_file", "ssl_key_file"], &pem).await?;
        self.replace_copy(SERVER_FILE, Some(pem.as_slice())).await?;
        tracing::info!(file = %files.chain.display(), "clients get a new certificate");
        Ok(())
    }

    async fn install_client_ca(&self, wanted: Option<&str>, is_responding: bool) -> Result<(), OperatorTlsError> {
        let Some(pem) = wanted.map(str::as_bytes) else { return Ok(self.replace_copy(CLIENT_CA_FILE, None).await?) };

        match self.read_copy(CLIENT_CA_FILE).await? {
            Some(copy) if copy.as_slice() == pem => return Ok(()),
            Some(_) => {}
            None if is_responding => {
                self.replace_copy(CLIENT_CA_MARKER, Some(b"".as_slice())).await?;
                self.confirm_password_login().await?;
            }
            None => return Ok(()),
        }

        self.try_in_postgres(&["ssl_ca_file"], pem).await?;
        self.replace_copy(CLIENT_CA_FILE, Some(pem)).await?;
        // A start of PostgreSQL may have removed the marker meanwhile. The password file has kept the rules in force.
        self.replace_copy(CLIENT_CA_MARKER, Some(b"".as_slice())).await?;
        tracing::info!("PostgreSQL verifies client certificates with the operator's CA");
        Ok(())
    }

    async fn read_checked(
        &self,
        files: &CertificateFiles,
        wanted: &OperatorTls,
        now: Duration,
    ) -> Result<Zeroizing<Vec<u8>>, OperatorTlsError> {
        let paths = files.clone();
        let pem = self.run_blocking(move |_| read_files(&paths)).await?;

        check_server(&pem, wanted.server_ca.as_deref().unwrap_or_default(), now)
            .map_err(|error| OperatorTlsError::Unusable(files.chain.clone(), error))?;
        Ok(pem)
    }

    /// Checks that PostgreSQL would start with `pem` as the file of `settings`. Its OpenSSL has a policy of its own.
    async fn try_in_postgres(&self, settings: &[&str], pem: &[u8]) -> Result<(), OperatorTlsError> {
        let major = self.postgres.programs().major;
        if !versions::PRELOAD_CHECK.contains(major) {
            return Err(OperatorTlsError::CannotTry(major));
        }

        let layout = self.postgres.layout();
        let own = &self.postgres.settings().ssl;
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let mut trial = BTreeMap::from([
            ("ssl".to_owned(), "on".to_owned()),
            ("ssl_cert_file".to_owned(), text(&own.certificate)),
            ("ssl_key_file".to_owned(), text(&own.key)),
        ]);
        for setting in settings {
            trial.insert((*setting).to_owned(), text(&path_of(layout, TRIAL_FILE)));
        }

        self.replace_copy(TRIAL_FILE, Some(pem)).await?;
        let result = validate_settings(self.postgres.programs(), layout, &trial).await;
        self.replace_copy(TRIAL_FILE, None).await?;

        match result.map(|rejected| rejected.into_iter().next()) {
            Ok(None) => Ok(()),
            Ok(Some(rejected)) => Err(OperatorTlsError::Rejected(rejected.message)),
            Err(PgError::UnexpectedResult { detail, .. }) => Err(OperatorTlsError::Rejected(detail)),
            Err(error) => Err(error.into()),
        }
    }

    async fn reload_if_changed(&mut self) -> Result<(), PgError> {
        let mut hasher = blake3::Hasher::new();
        for name in [SERVER_FILE, CLIENT_CA_FILE] {
            let copy = self.read_copy(name).await?.unwrap_or_default();
            hasher.update(name.as_bytes()).update(&copy);
        }
        let hash = Some(hasher.finalize());
        let has_changed = hash != self.loaded;

        let reload = move |postgres: &Postgres| -> Result<(), PgError> {
            // Without the file, there has been no server yet, and its first start writes the settings.
            let Some(dynamic) = read_optional(&postgres.layout().dynamic_file())? else { return Ok(()) };
            let dynamic = String::from_utf8_lossy(&dynamic);
            let written: String = dynamic.split_inclusive('\n').filter(|line| line.starts_with("ssl_")).collect();

            let is_outdated = written != render_settings(postgres.layout());
            if is_outdated {
                postgres.update_dynamic_settings(|_| {})?;
            }
            if is_outdated || has_changed {
                postgres.reload();
            }
            Ok(())
        };
        self.run_blocking(reload).await?;

        self.loaded = hash;
        Ok(())
    }

    async fn read_copy(&self, name: &'static str) -> Result<Option<Zeroizing<Vec<u8>>>, PgError> {
        let copy = self.run_blocking(move |postgres| read_optional(&path_of(postgres.layout(), name))).await?;
        Ok(copy.map(Zeroizing::new))
    }

    /// Durably gives the file `name` the `content`, or removes it.
    async fn replace_copy(&self, name: &'static str, content: Option<&[u8]>) -> Result<(), PgError> {
        let content = content.map(|bytes| Zeroizing::new(bytes.to_vec()));
        self.run_blocking(move |postgres| {
            let layout = postgres.layout();
            let path = path_of(layout, name);
            let Some(content) = content else { return remove_file(&path) };

            layout.make_dir(&layout.config_dir())?;
            layout.write_if_changed(&path, &content)
        })
        .await
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Postgres) -> Result<T, PgError> + Send + 'static,
    ) -> Result<T, PgError> {
        let postgres = Arc::clone(&self.postgres);
        self.postgres.run_blocking(move |_| work(&postgres)).await
    }
}

/// Returns whether a file of the password mode or of the operator's certificates exists. Blocks on disk I/O.
///
/// # Errors
/// Fails if that is unknown.
pub fn has_files(layout: &PostgresLayout) -> Result<bool, PgError> {
    let copies = [SERVER_FILE, SERVER_CA_FILE, CLIENT_CA_FILE].map(|name| path_of(layout, name));
    for path in copies.iter().chain(&[layout.nodes_passfile()]) {
        if exists(path)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Disconnects one standby that has logged in by certificate, if all `standbys` are streaming, so that the others
/// confirm the commits. Returns whether all of them have logged in by password.
///
/// A standby updates its `primary_conninfo` only when it is disconnected. Until then, its slot synchronization worker
/// could not log in again.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn reconnect_next_standby(postgres: &Postgres, standbys: usize) -> Result<bool, PgError> {
    let what = "reconnect a standby by password";
    let list = format!(
        "select pid, client_dn is not null from pg_stat_replication join pg_stat_ssl using (pid) \
         where usename = '{REPLICATION_ROLE}' and state = 'streaming' and application_name ~ '^n[0-9]+_i[0-9]+$' \
         order by pid"
    );
    let rows = postgres.run_sql(what, &list, TIMEOUT).await?;
    if rows.len() < standbys {
        return Ok(false);
    }

    let by_certificate = rows.iter().find_map(|row| match row.as_slice() {
        [Some(pid), Some(has_certificate)] if has_certificate == "t" => Some(pid),
        _ => None,
    });
    let Some(pid) = by_certificate else { return Ok(true) };

    postgres.run_sql(what, &format!("select pg_terminate_backend({pid})"), TIMEOUT).await?;
    Ok(false)
}
