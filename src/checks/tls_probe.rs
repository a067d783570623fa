//! The TCP health check with a TLS handshake.

use std::io::ErrorKind;
use std::time::Duration;

use hasup_base::types::Health;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::connect::{TlsOptions, connect};
use crate::{ProbeResult, format_dial_error};

/// The target of a health check that completes a TLS handshake and sends nothing else.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TlsProbe {
    /// The address as `host:port`.
    pub address: String,
    /// Whether to accept any certificate.
    pub skip_verify: bool,
    /// The name that the certificate must have. If empty, the host is used.
    pub server_name: String,
}

impl TlsProbe {
    pub(super) async fn run(&self, limit: Duration) -> ProbeResult {
        let address = &self.address;
        let target = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let Some((host, port)) = target else {
            return ProbeResult::new(Health::Critical, format!("dial tcp {address}: missing port in address"));
        };
        let options = TlsOptions { skip_verify: self.skip_verify, name: self.server_name.clone(), speaks_http2: false };
        match timeout(limit, connect(host.trim_matches(['[', ']']), port, Some(&options))).await {
            Ok(Ok(_)) => ProbeResult::new(Health::Passing, format!("TCP+TLS connect {address}: Success")),
            Ok(Err(error)) => ProbeResult::new(Health::Critical, error.to_string()),
            Err(_) => ProbeResult::new(Health::Critical, format_dial_error(address, &ErrorKind::TimedOut.into())),
        }
    }
}
