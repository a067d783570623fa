//! Connects to another node's PostgreSQL over TLS with this node's certificate or the nodes' password, as PostgreSQL's
//! programs do with [`SourceServer::conninfo`].

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fs, io};

use hasup_net::tls::database::{
    PemCredentials, channel_binding_client_config, database_client_config, tls_server_end_point,
};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_postgres::{Config, Socket};
use tokio_rustls::TlsConnector;
use zeroize::Zeroizing;

use super::config::session_settings;
use super::config::settings::{SourceServer, SslMode, SslPaths};
use super::{PgError, PgSession, file_error};

/// Server-side options of a remote session. TCP keepalives close a dead connection, so that those of interrupted base
/// backups do not accumulate at the source.
const REMOTE_SESSION_OPTIONS: &str = "-c statement_timeout=0 -c tcp_keepalives_idle=2 -c tcp_keepalives_interval=1 -c tcp_keepalives_count=3 \
    -c tcp_user_timeout=5000";
/// Timeout for connecting to one address of another node's PostgreSQL.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Connects to the database `postgres` of `source` as `role`, with `application` as the `application_name`.
///
/// # Errors
/// Fails if this node's certificate is unreadable, or if `source` does not respond or refuses the connection.
pub(crate) async fn open(
    source: &SourceServer,
    ssl: &SslPaths,
    role: &str,
    application: &str,
    limit: Duration,
) -> Result<PgSession, PgError> {
    let read = |path| fs::read(path).map_err(file_error("read", path));
    let mut config = Config::new();
    let secret = Zeroizing::new(read(ssl.secret_path())?);
    let tls = if ssl.passfile.is_some() {
        // hasup wrote this one-line file, and its last field needs no unescaping.
        let password = secret.trim_ascii_end().rsplit(|byte| *byte == b':').next().unwrap_or_default();
        config.password(password).channel_binding(tokio_postgres::config::ChannelBinding::Require);
        channel_binding_client_config()?
    } else {
        let (certificate, authorities) = (read(&ssl.certificate)?, read(&ssl.ca)?);
        let pems = PemCredentials { certificate: &certificate, key: &secret, authorities: &authorities };
        database_client_config(pems, source.ssl_mode == SslMode::VerifyFull)?
    };
    let tls = RustlsConnectorFactory(Arc::new(tls));
    config
        .user(source.role_for(role))
        .dbname("postgres")
        .application_name(application)
        .options(format!("{REMOTE_SESSION_OPTIONS}{}", session_settings::session_options(0, false)))
        .ssl_mode(tokio_postgres::config::SslMode::Require)
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_user_timeout(Duration::from_secs(5))
        .keepalives_idle(Duration::from_secs(2))
        .keepalives_interval(Duration::from_secs(1))
        .keepalives_retries(3);
    // `tokio_postgres` needs one host and port for each address.
    for _ in 0..source.addresses.len().max(1) {
        config.host(&source.host).port(source.port);
    }
    for address in &source.addresses {
        config.hostaddr(*address);
    }
    match timeout(limit, config.connect(tls)).await {
        Err(_) => Err(PgError::Timeout { what: "accept a connection", limit }),
        Ok(Err(source)) => Err(PgError::Connect { what: "read its files", source }),
        Ok(Ok((client, connection))) => Ok(PgSession::from_parts(client, connection)),
    }
}

/// A rustls connector factory for `tokio_postgres`.
#[derive(Clone)]
struct RustlsConnectorFactory(Arc<ClientConfig>);

/// A rustls connector for one `tokio_postgres` connection.
struct RustlsConnector {
    settings: Arc<ClientConfig>,
    name: ServerName<'static>,
}

impl MakeTlsConnect<Socket> for RustlsConnectorFactory {
    type Stream = RustlsStream;
    type TlsConnect = RustlsConnector;
    type Error = rustls::pki_types::InvalidDnsNameError;

    fn make_tls_connect(&mut self, domain: &str) -> Result<RustlsConnector, Self::Error> {
        Ok(RustlsConnector { settings: self.0.clone(), name: ServerName::try_from(domain.to_owned())? })
    }
}

impl TlsConnect<Socket> for RustlsConnector {
    type Stream = RustlsStream;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<RustlsStream>> + Send>>;

    fn connect(self, socket: Socket) -> Self::Future {
        Box::pin(async move { TlsConnector::from(self.settings).connect(self.name, socket).await.map(RustlsStream) })
    }
}

struct RustlsStream(tokio_rustls::client::TlsStream<Socket>);

impl TlsStream for RustlsStream {
    fn channel_binding(&self) -> ChannelBinding {
        let (_, connection) = self.0.get_ref();
        let shown = connection.peer_certificates().and_then(|certificates| tls_server_end_point(certificates.first()?));
        shown.map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

impl AsyncRead for RustlsStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for RustlsStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
