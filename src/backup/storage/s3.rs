//! A target in an S3 bucket.
//!
//! Only the given access key is used. Nothing is read from the environment or from a metadata service, and neither a
//! proxy nor a redirect is followed.

use std::error::Error;
use std::time::Duration;

use futures_util::StreamExt;
use hasup_base::config::Secret;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpErrorKind};
use object_store::path::Path as ObjectPath;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, ObjectStoreExt, RetryConfig};

use super::error::{Failure, StorageErrorKind};
use super::transfer::{Deadline, Sink, Source};
use super::{StoredObject, child_key, s3_tls};
use crate::target::{Location, bracket_ipv6};

/// The size of a part of a large object. S3 allows 10,000 parts, so an object can have 160 GiB.
const PART_BYTES: usize = 16 << 20;
/// Short enough that a host that drops packets is reported as unreachable, not as slow.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The kinds of the error codes of S3 and of services like it.
const ERROR_CODES: &[(StorageErrorKind, &[&str])] = &[
    (StorageErrorKind::Missing, &["NoSuchBucket"]),
    (
        StorageErrorKind::WrongCredentials,
        &["InvalidAccessKeyId", "SignatureDoesNotMatch", "ExpiredToken", "InvalidToken", "InvalidSecurity"],
    ),
    (StorageErrorKind::Denied, &["AccessDenied", "AllAccessDisabled", "AccountProblem", "MethodNotAllowed"]),
    (
        StorageErrorKind::Full,
        &["QuotaExceeded", "InsufficientCapacity", "XMinioStorageFull", "XMinioAdminBucketQuotaExceeded"],
    ),
    (StorageErrorKind::Slow, &["SlowDown", "RequestTimeout"]),
    (StorageErrorKind::Invalid, &["AuthorizationHeaderMalformed", "PermanentRedirect", "InvalidBucketName"]),
    (StorageErrorKind::Local, &["RequestTimeTooSkewed"]),
];

#[derive(Debug)]
struct Connector(reqwest::Client);

impl HttpConnector for Connector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.0.clone()))
    }
}

pub(super) struct S3Backend {
    store: AmazonS3,
    prefix: String,
}

impl S3Backend {
    pub(super) fn new(location: &Location, key_id: &str, secret: &Secret) -> Result<Self, Failure> {
        let invalid = |detail: &dyn std::fmt::Display| Failure::new(StorageErrorKind::Invalid, detail);
        let Location::S3 { bucket, prefix, endpoint, port, region, is_path_style, ca_pem } = location else {
            return Err(invalid(&"it is not an S3 location"));
        };
        if key_id.is_empty() || !key_id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(invalid(&"the access key id is empty or has invalid characters"));
        }
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(s3_tls::client_config(ca_pem.as_deref())?)
            .https_only(true)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .user_agent(concat!("hasup/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| invalid(&error))?;
        let host = if *is_path_style { bracket_ipv6(endpoint) } else { format!("{bucket}.{endpoint}") };
        let port = if *port == 443 { String::new() } else { format!(":{port}") };
        let retry =
            RetryConfig { backoff: BackoffConfig::default(), max_retries: 3, retry_timeout: Duration::from_secs(10) };
        let store = AmazonS3Builder::new()
            .with_endpoint(format!("https://{host}{port}"))
            .with_virtual_hosted_style_request(!is_path_style)
            .with_bucket_name(bucket)
            .with_region(region)
            .with_access_key_id(key_id)
            .with_secret_access_key(secret.expose())
            .with_disable_bulk_delete(true)
            .with_retry(retry)
            .with_http_connector(Connector(client))
            .build()
            .map_err(|error| invalid(&error))?;
        Ok(Self { store, prefix: prefix.clone() })
    }

    fn path(&self, key: &str) -> Result<ObjectPath, Failure> {
        ObjectPath::parse(child_key(&self.prefix, key)).map_err(|error| Failure::new(StorageErrorKind::Invalid, error))
    }

    pub(super) async fn write(&self, key: &str, mut source: Source, deadline: Deadline) -> Result<(), Failure> {
        let path = self.path(key)?;
        let mut block = source.next_block(PART_BYTES).await?;
        let deadline = deadline.for_bytes(block.len());
        if block.len() < PART_BYTES {
            return step(deadline, self.store.put(&path, block.into())).await.map(drop);
        }
        let mut upload = step(deadline, self.store.put_multipart(&path)).await?;
        let result = async {
            while !block.is_empty() {
                step(deadline, upload.put_part(block.into())).await?;
                block = source.next_block(PART_BYTES).await?;
            }
            step(deadline, upload.complete()).await.map(drop)
        }
        .await;
        if result.is_err() {
            // The original error matters more. Parts that stay behind are never read.
            drop(step(Deadline(CONNECT_TIMEOUT), upload.abort()).await);
        }
        result
    }

    pub(super) async fn read(&self, key: &str, sink: &mut Sink<'_>, deadline: Deadline) -> Result<bool, Failure> {
        let mut blocks = match deadline.run(self.store.get(&self.path(key)?)).await? {
            Ok(response) => response.into_stream(),
            Err(error) if is_missing_object(&error) => return Ok(false),
            Err(error) => return Err(classify(&error)),
        };
        while let Some(block) = deadline.run(blocks.next()).await? {
            sink.append(key, &block.map_err(|error| classify(&error))?).await?;
        }
        Ok(true)
    }

    pub(super) async fn list(&self, prefix: &str, deadline: Deadline) -> Result<Vec<StoredObject>, Failure> {
        let root = child_key(&self.prefix, "");
        let mut listing = self.store.list(Some(&self.path(prefix)?));
        let mut objects = Vec::new();
        while let Some(object) = deadline.run(listing.next()).await? {
            let object = object.map_err(|error| classify(&error))?;
            if let Some(key) = object.location.as_ref().strip_prefix(&root) {
                objects.push(StoredObject { key: key.to_owned(), size: object.size });
            }
        }
        Ok(objects)
    }

    pub(super) async fn delete(&self, key: &str, deadline: Deadline) -> Result<(), Failure> {
        match deadline.run(self.store.delete(&self.path(key)?)).await? {
            Err(error) if !is_missing_object(&error) => Err(classify(&error)),
            _ => Ok(()),
        }
    }
}

async fn step<T>(deadline: Deadline, request: impl Future<Output = object_store::Result<T>>) -> Result<T, Failure> {
    deadline.run(request).await?.map_err(|error| classify(&error))
}

/// Returns whether S3 itself says that the object is missing. Any other 404 is about the bucket, or comes from a proxy.
fn is_missing_object(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. })
        && xml_element(&error.to_string(), "Code") == Some("NoSuchKey")
}

fn xml_element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

/// Returns `error` and its causes, including those inside an `io::Error`, which `source` skips.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| match error.downcast_ref::<std::io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as &(dyn Error + 'static)),
        None => error.source(),
    })
}

fn classify(error: &object_store::Error) -> Failure {
    let innermost = causes(error).last().map(ToString::to_string).unwrap_or_default();
    match causes(error).find_map(|cause| cause.downcast_ref::<rustls::Error>()) {
        Some(tls @ rustls::Error::InvalidCertificate(_)) => return Failure::new(StorageErrorKind::Untrusted, tls),
        Some(tls) => return Failure::new(StorageErrorKind::Unreachable, format!("HTTPS is required: {tls}")),
        None => {}
    }
    if let Some(http) = causes(error).find_map(|cause| cause.downcast_ref::<HttpError>()) {
        let is_connecting = causes(error).filter_map(|cause| cause.downcast_ref()).any(reqwest::Error::is_connect);
        let is_slow = http.kind() == HttpErrorKind::Timeout && !is_connecting;
        return Failure::new(if is_slow { StorageErrorKind::Slow } else { StorageErrorKind::Unreachable }, innermost);
    }
    // object_store gives the status and the body of a response only as text.
    let status = innermost.split_once("status code: ").and_then(|(_, rest)| rest.get(..3));
    let code = xml_element(&innermost, "Code");
    let by_code = ERROR_CODES.iter().find(|(_, codes)| code.is_some_and(|code| codes.contains(&code)));
    let kind = by_code.map(|(kind, _)| *kind).unwrap_or(match status {
        Some("401") => StorageErrorKind::WrongCredentials,
        Some("403" | "405") => StorageErrorKind::Denied,
        Some("404") => StorageErrorKind::Missing,
        Some("429" | "504") => StorageErrorKind::Slow,
        Some("502" | "503") => StorageErrorKind::Unreachable,
        Some("507") => StorageErrorKind::Full,
        _ => StorageErrorKind::Other,
    });
    // The rest of the body can repeat the signed request.
    match (code, xml_element(&innermost, "Message")) {
        (Some(code), Some(message)) => Failure::new(kind, format!("{code}: {message}")),
        (Some(code), None) => Failure::new(kind, code),
        (None, _) => Failure::new(kind, &innermost),
    }
}
