//! Opens the connection to a health check's target, with or without TLS.

use std::sync::Arc;

use hasup_transport::Stream;
use hasup_transport::tls::{StartTlsError, start_tls};
use tokio::net::TcpStream;

use super::{format_dial_error, tls};

/// The TLS options of a health check's connection.
pub(super) struct TlsOptions {
    /// Whether to accept any certificate.
    pub(super) skip_verify: bool,
    /// The name that the certificate must have. If empty, the host is used.
    pub(super) name: String,
    /// Whether to negotiate only HTTP/2.
    pub(super) speaks_http2: bool,
}

/// Connecting to a health check's target failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    /// The TCP connection failed.
    #[error("{0}")]
    Tcp(String),
    /// The name is not a valid TLS server name.
    #[error("`{0}` is not a valid server name")]
    Name(String),
    /// The TLS handshake failed.
    #[error("{0}")]
    Tls(#[source] std::io::Error),
}

/// Connects to `host:port`, over TLS if `tls_options` is given.
pub(super) async fn connect(
    host: &str,
    port: u16,
    tls_options: Option<&TlsOptions>,
) -> Result<Box<dyn Stream>, ConnectError> {
    let stream = TcpStream::connect((host, port)).await;
    let stream = stream.map_err(|error| ConnectError::Tcp(format_dial_error(&join_host_port(host, port), &error)))?;
    let Some(options) = tls_options else { return Ok(Box::new(stream)) };
    let tls = tls::CheckTls::current();
    let name = [&options.name, &tls.server_name].into_iter().find(|name| !name.is_empty()).map_or(host, String::as_str);
    let mut config = if options.skip_verify { tls.unverified } else { tls.verifying };
    if options.speaks_http2 {
        Arc::make_mut(&mut config).alpn_protocols = vec![b"h2".to_vec()];
    }
    match start_tls(stream, &config, name).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(StartTlsError::Name(_)) => Err(ConnectError::Name(name.to_owned())),
        Err(StartTlsError::Handshake(error)) => Err(ConnectError::Tls(error)),
    }
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub(super) fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
