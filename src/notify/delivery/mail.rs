//! Delivery by SMTP.

use std::net::IpAddr;
use std::time::{Duration, UNIX_EPOCH};

use lettre::message::Mailbox;
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{AsyncSmtpTransport, AsyncTransport, Tokio1Executor};

use super::{DeliveryError, FailureKind, Sender};
use crate::message::Message;
use crate::receiver::{MailChannel, MailTls, parse_address, parse_certificates};

/// The reply with which a server refuses a message as too large, also for a full mailbox. Other permanent errors
/// concern the addresses or the login, and so every message.
const TOO_LARGE_CODE: u16 = 552;

pub(super) async fn send(
    channel: &MailChannel,
    ca_pem: Option<&str>,
    message: &Message,
    sender: &Sender,
) -> Result<(), DeliveryError> {
    let mail = compose(channel, message, sender.now_ms)?;
    let greeting = match sender.host.parse() {
        Ok(IpAddr::V4(address)) => ClientId::Ipv4(address),
        Ok(IpAddr::V6(address)) => ClientId::Ipv6(address),
        Err(_) => ClientId::Domain(sender.host.clone()),
    };
    let tls = match channel.tls {
        MailTls::Starttls => Tls::Required(tls_parameters(&channel.host, ca_pem).await?),
        MailTls::Implicit => Tls::Wrapper(tls_parameters(&channel.host, ca_pem).await?),
        MailTls::None => Tls::None,
    };
    // The name only means that the builder has no TLS by default.
    let builder = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(&channel.host);
    let mut builder = builder.port(channel.port).tls(tls).hello_name(greeting);
    if let (Some(user), Some(password)) = (&channel.user, &channel.password) {
        builder = builder.credentials(Credentials::new(user.clone(), password.expose().to_owned()));
    }
    builder.build::<Tokio1Executor>().send(mail).await.map(drop).map_err(|error| {
        let mut failure = DeliveryError::from_chain(&error);
        if error.status().is_some_and(|code| u16::from(code) == TOO_LARGE_CODE) {
            failure.kind = FailureKind::Rejected;
        }
        if error.is_client() && channel.tls == MailTls::Starttls && failure.reason.contains("STARTTLS") {
            failure.reason += ". For a server without encryption, use `--tls none`";
        }
        failure
    })
}

async fn tls_parameters(host: &str, ca_pem: Option<&str>) -> Result<TlsParameters, DeliveryError> {
    let (host, own) = (host.to_owned(), ca_pem.map(parse_certificates));
    // This reads the system's certificates.
    let build = move || {
        let store = if own.is_some() { CertificateStore::None } else { CertificateStore::Default };
        let mut builder = TlsParameters::builder(host).certificate_store(store);
        for certificate in own.unwrap_or_default() {
            builder = builder.add_root_certificate(Certificate::from_der(certificate.to_vec())?);
        }
        builder.build_rustls()
    };
    let built = tokio::task::spawn_blocking(build).await.map_err(|error| DeliveryError::from_chain(&error))?;
    built.map_err(|error| DeliveryError::from_chain(&error))
}

fn compose(channel: &MailChannel, message: &Message, now_ms: u64) -> Result<lettre::Message, DeliveryError> {
    let address = |text| parse_address(text).map_err(|error| DeliveryError::from_chain(&error));
    let (from, to) = (address(&channel.from)?, address(&channel.to)?);
    let domain = Some(from.domain()).filter(|domain| domain.is_ascii()).unwrap_or("hasup.invalid");
    // RFC 3834: no vacation notice answers this.
    let automatic = HeaderValue::new(HeaderName::new_from_ascii_str("Auto-Submitted"), "auto-generated".to_owned());
    lettre::Message::builder()
        .message_id(Some(format!("<{}@{domain}>", message.id)))
        .date(UNIX_EPOCH + Duration::from_millis(now_ms))
        .from(Mailbox::new(Some("hasup".to_owned()), from))
        .to(Mailbox::new(None, to))
        .subject(message.subject())
        .raw_header(automatic)
        .header(ContentType::TEXT_PLAIN)
        .raw_header(HeaderValue::new(HeaderName::new_from_ascii_str("MIME-Version"), "1.0".to_owned()))
        .body(message.paragraphs().join("\n\n"))
        .map_err(|error| DeliveryError::from_chain(&error))
}
