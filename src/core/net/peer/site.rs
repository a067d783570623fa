//! The transport between two paired clusters, on the peer port.
//!
//! The sites have different CAs, each of which may be replaced while they cannot reach each other. So no certificate
//! authenticates a site. Each message is encrypted with the pairing secret instead, and a response repeats the random
//! id of its request. Only the request to pair, which creates that secret, verifies the server by a join token.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use zeroize::Zeroizing;

use super::dial::connect;
use super::frame::{FrameError, PAYLOAD_MAX, append_frame, read_frame};
use super::join::JoinTokenText;
use super::with_default_port;
use crate::tls::config::join_client_config;
use crate::tls::database::channel_binding_client_config;
use crate::tls::{ClusterSecret, PeerProtocol, TlsError, random_bytes};

/// The frame id of a request to pair.
pub(super) const PAIRING_FRAME_ID: u64 = 3;
/// The frame id of the messages between paired sites.
pub(super) const SITE_FRAME_ID: u64 = 4;
/// The time after which a server closes a connection of the other site without requests.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

// The key derivation contexts of the two directions. They must not change.
const REQUEST_CONTEXT: &str = "hasup 2027 request to the other site";
const RESPONSE_CONTEXT: &str = "hasup 2027 response to the other site";

type RequestId = [u8; 16];

/// A failed exchange with the other site.
#[derive(Debug, thiserror::Error)]
pub enum SiteError {
    #[error(transparent)]
    Connection(#[from] std::io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("it is not hasup's peer port")]
    WrongPort,
    #[error("it closed the connection")]
    Closed,
    #[error("it is not paired with this cluster")]
    NotPaired,
    #[error("its response cannot be decoded; both sites need the same release of hasup")]
    Malformed(#[from] serde_json::Error),
}

/// A connection to a node of the other site, for one request at a time.
pub struct SiteConnection(TlsStream<TcpStream>);

impl SiteConnection {
    /// Connects to the peer port at `address`. Nothing is authenticated yet.
    pub async fn open(address: &str) -> Result<Self, SiteError> {
        let mut config = channel_binding_client_config()?;
        config.alpn_protocols = vec![PeerProtocol::Join.alpn().to_vec()];
        Self::open_with(Arc::new(config), address).await
    }

    async fn open_with(config: Arc<ClientConfig>, address: &str) -> Result<Self, SiteError> {
        let name = ServerName::IpAddress(IpAddr::from([127, 0, 0, 1]).into());
        let stream = TlsConnector::from(config).connect(name, connect(address).await?).await?;
        if stream.get_ref().1.alpn_protocol() != Some(PeerProtocol::Join.alpn()) {
            return Err(SiteError::WrongPort);
        }
        Ok(Self(stream))
    }

    async fn exchange(&mut self, frame_id: u64, payload: &[u8]) -> Result<Zeroizing<Vec<u8>>, SiteError> {
        let mut frame = Zeroizing::new(Vec::new());
        append_frame(&mut frame, frame_id, payload);
        self.0.write_all(&frame).await?;
        self.0.flush().await?;
        let response = read_frame(&mut self.0, PAYLOAD_MAX).await?.ok_or(SiteError::Closed)?;
        Ok(Zeroizing::new(response.payload))
    }

    /// Sends `request` and returns the response. After an error or a cancellation, the connection must be dropped.
    pub async fn call<R: DeserializeOwned>(
        &mut self,
        secret: &ClusterSecret,
        request: &impl Serialize,
    ) -> Result<R, SiteError> {
        let id: RequestId = random_bytes()?;
        let sealed = secret.encrypt(&[&id[..], &serde_json::to_vec(request)?].concat(), REQUEST_CONTEXT)?;
        let response = self.exchange(SITE_FRAME_ID, &sealed).await?;

        let plain = secret.decrypt(&response, RESPONSE_CONTEXT).map_err(|_| SiteError::NotPaired)?;
        Ok(serde_json::from_slice(plain.strip_prefix(&id[..]).ok_or(SiteError::NotPaired)?)?)
    }
}

/// An authenticated request of the other site.
pub struct OpenedRequest {
    id: RequestId,
    plain: Zeroizing<Vec<u8>>,
}

impl OpenedRequest {
    /// Decrypts a request. Returns `None` if its sender does not have `secret`.
    pub fn open(secret: &ClusterSecret, sealed: &[u8]) -> Option<Self> {
        let plain = secret.decrypt(sealed, REQUEST_CONTEXT).ok()?;
        Some(Self { id: *plain.first_chunk()?, plain })
    }

    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(&self.plain[self.id.len()..])
    }

    /// Encrypts the `response` to this request.
    pub fn seal_response(&self, secret: &ClusterSecret, response: &impl Serialize) -> Result<Vec<u8>, SiteError> {
        let plain = Zeroizing::new([&self.id[..], &serde_json::to_vec(response)?].concat());
        Ok(secret.encrypt(&plain, RESPONSE_CONTEXT)?)
    }
}

/// Sends a request to pair to the member at `target`, if that has a certificate from the CA that `token` names.
pub async fn request_pairing<R: DeserializeOwned>(
    target: &str,
    token: &JoinTokenText,
    request: &impl Serialize,
) -> Result<R, SiteError> {
    let config = join_client_config(token.fingerprint())?;
    let mut connection = SiteConnection::open_with(config, &with_default_port(target)).await?;
    let request = Zeroizing::new(serde_json::to_vec(request)?);
    Ok(serde_json::from_slice(&connection.exchange(PAIRING_FRAME_ID, &request).await?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_with_the_pairing_secret_opens() {
        let secret = ClusterSecret::from_bytes([1; 32]);
        let sealed = secret.encrypt(&[&[7; 16][..], b"42"].concat(), REQUEST_CONTEXT).unwrap();
        let request = OpenedRequest::open(&secret, &sealed).unwrap();
        assert_eq!(request.decode::<u32>().unwrap(), 42);

        assert!(OpenedRequest::open(&ClusterSecret::from_bytes([2; 32]), &sealed).is_none());
        let reflected = request.seal_response(&secret, &42).unwrap();
        assert!(OpenedRequest::open(&secret, &reflected).is_none(), "a response is no request");
    }
}
