//! TLS configurations for health checks, which trust the machine's CAs, or any certificate with `TLSSkipVerify`.
//! With `enable_agent_tls_for_checks`, they use the agent's CAs and certificate.

use std::sync::{Arc, LazyLock, PoisonError, RwLock};

use hasup_transport::tls::{TrustAnyCertificate, verifier};
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

/// The TLS identity of an agent, which its checks use.
#[derive(Debug, Default)]
pub struct AgentTls {
    /// The trusted CAs. The machine's are trusted if there are none.
    pub authorities: Vec<CertificateDer<'static>>,
    pub certificate: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    /// The name that a target's certificate must have, unless its check gives one. If empty, the host is used.
    pub server_name: String,
}

/// The client configurations of the checks in this process.
#[derive(Clone)]
pub(super) struct CheckTls {
    pub(super) verifying: Arc<ClientConfig>,
    pub(super) unverified: Arc<ClientConfig>,
    pub(super) server_name: String,
}

static DEFAULT_TLS: LazyLock<CheckTls> =
    LazyLock::new(|| CheckTls::new(AgentTls::default()).expect("only a certificate can be invalid"));
static AGENT_TLS: RwLock<Option<CheckTls>> = RwLock::new(None);

impl CheckTls {
    fn new(agent: AgentTls) -> Result<Self, rustls::Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(if agent.authorities.is_empty() { machine_cas() } else { agent.authorities });
        let identify =
            |builder: rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>| match &agent.certificate {
                Some((chain, key)) => builder.with_client_auth_cert(chain.clone(), key.clone_key()).map(Arc::new),
                None => Ok(Arc::new(builder.with_no_client_auth())),
            };
        Ok(Self {
            verifying: identify(builder().with_root_certificates(roots))?,
            unverified: identify(
                builder().dangerous().with_custom_certificate_verifier(verifier(TrustAnyCertificate)),
            )?,
            server_name: agent.server_name,
        })
    }

    pub(super) fn current() -> Self {
        let agent = AGENT_TLS.read().unwrap_or_else(PoisonError::into_inner).clone();
        agent.unwrap_or_else(|| DEFAULT_TLS.clone())
    }
}

/// Makes all checks of this process use the identity of `agent`, or none.
///
/// # Errors
/// The certificate does not match its key. The previous identity then stays in use.
pub fn use_agent_tls(agent: Option<AgentTls>) -> Result<(), rustls::Error> {
    let tls = agent.map(CheckTls::new).transpose()?;
    *AGENT_TLS.write().unwrap_or_else(PoisonError::into_inner) = tls;
    Ok(())
}

fn machine_cas() -> Vec<CertificateDer<'static>> {
    let found = rustls_native_certs::load_native_certs();
    for error in &found.errors {
        tracing::warn!(%error, "could not read a certificate authority of this machine: checks of URLs that need it will fail");
    }
    found.certs
}

fn builder() -> rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring has the versions that rustls names by default")
}
