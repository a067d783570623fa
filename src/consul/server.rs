//! The listener: many connections that mostly wait, each with bounded memory.

use std::convert::Infallible;
use std::fs::File;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hasup_core::tables::command::VALUE_BYTES_MAX;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::header::ACCEPT;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request as HttpRequest, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::Consul;
use crate::kv::too_large;
use crate::port::{Arrived, Port, Stream};
use crate::reply::{Body, Fault, Reply};
use crate::request::{Request, decode_path, is_escaped_well};
use crate::room::Impatient;
use crate::routes::{Found, find};
use crate::snapshot::check_rights;

/// The most connections at a time. Each takes some kilobytes.
const CONNECTIONS: usize = 20_000;
/// How long a connection may be idle, and how long the head of a request may take. Clients keep theirs for minutes.
const IDLE_LIMIT: Duration = Duration::from_secs(600);
/// How long a body may take.
const BODY_LIMIT: Duration = Duration::from_secs(60);
const TLS_LIMIT: Duration = Duration::from_secs(10);
const HEAD_BYTES: usize = 32 << 10;
/// The longest body of other requests than those for keys and snapshots.
const BODY_BYTES: usize = 512 << 10;
/// Shorter bodies need not wait for others.
const SHORT_BYTES: usize = 16 << 10;
/// How much of a body that is too long is still read, so that its sender hears why it is refused.
const IGNORED_BYTES: usize = 16 << 20;
/// How long open requests may go on once the server is told to stop.
const STOP_LIMIT: Duration = Duration::from_secs(1);
/// How long to wait after a failed accept: descriptors have run out, and asking again at once would only burn time.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves Consul's API at `port` until `stop`.
pub async fn serve(port: Port, consul: Consul, stop: CancellationToken) {
    let places = Arc::new(Semaphore::new(CONNECTIONS));
    let mut open = JoinSet::new();
    let certificates = port.certificates.clone();
    let mut renewal = std::pin::pin!(async move {
        match &certificates {
            Some(certificates) => certificates.keep().await,
            None => std::future::pending().await,
        }
    });
    loop {
        let accepted = tokio::select! {
            accepted = port.accept() => accepted,
            () = &mut renewal => continue,
            Some(_) = open.join_next(), if !open.is_empty() => continue,
            () = stop.cancelled() => break,
        };
        let Arrived { stream, tls, from } = match accepted {
            Ok(Some(arrived)) => arrived,
            Ok(None) => continue,
            Err(error) => {
                tracing::warn!(%error, "the port for Consul's clients cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
            tracing::warn!(%from, "Consul's clients hold {CONNECTIONS} connections; one more was closed");
            continue;
        };
        let (consul, stop) = (consul.clone(), stop.clone());
        open.spawn(async move {
            let _place = place;
            match tls {
                None => connection(stream, consul, stop).await,
                // apart, as it takes more memory than a connection that waits
                Some(acceptor) => Box::pin(secret(acceptor, stream, from, consul, stop)).await,
            }
        });
    }
    // who waits for an answer still gets it, and nobody new is taken
    drop(port);
    while open.join_next().await.is_some() {}
}

/// Serves a connection over TLS.
async fn secret(acceptor: TlsAcceptor, stream: Box<dyn Stream>, from: String, consul: Consul, stop: CancellationToken) {
    match timeout(TLS_LIMIT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => connection(stream, consul, stop).await,
        // its client hears no more than that the certificate is unknown
        Ok(Err(error)) if error.to_string().contains("certificate") => {
            tracing::info!(%from, "a client was not let in: {}", crate::unusable(&error));
        }
        _ => tracing::debug!(%from, "no TLS handshake"),
    }
}

async fn connection<S>(stream: S, consul: Consul, stop: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let service = service_fn(move |request| {
        let consul = consul.clone();
        // on the heap only while there is a request
        let answer: std::pin::Pin<Box<dyn Future<Output = _> + Send>> =
            Box::pin(async move { Ok::<Response<Body>, Infallible>(answer(&consul, request).await.into_response()) });
        answer
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_LIMIT).max_buf_size(HEAD_BYTES);
    let mut serving = std::pin::pin!(builder.serve_connection(TokioIo::new(Impatient::new(stream)), service));
    let ended = tokio::select! {
        ended = serving.as_mut() => Some(ended),
        () = stop.cancelled() => {
            serving.as_mut().graceful_shutdown();
            timeout(STOP_LIMIT, serving).await.ok()
        }
    };
    if let Some(Err(error)) = ended {
        tracing::debug!(%error, "a connection of a Consul client ended early");
    }
}

async fn answer(consul: &Consul, request: HttpRequest<Incoming>) -> Reply {
    let (head, body) = request.into_parts();
    if !is_escaped_well(head.uri.path()) {
        return Fault::bad_request("400 Bad Request").into();
    }
    let path = decode_path(head.uri.path());
    let Some(path) = path.strip_prefix(b"/v1/") else {
        // what Consul says without its pages: health checks ask for it
        return if path == b"/" { Reply::text("Consul Agent") } else { Reply::absent() };
    };
    let (handler, words) = match find(&head.method, path) {
        Found::Handler(handler, words) => (handler, words),
        Found::NotAllowed(allowed) if head.method == Method::OPTIONS => {
            return Reply::empty().with_header(hyper::header::ALLOW, &allowed);
        }
        Found::NotAllowed(allowed) => return Reply::not_allowed(head.method.as_str(), &allowed),
        Found::None => return Reply::absent(),
    };
    let query = head.uri.query().unwrap_or_default();
    let request = Request::new(head.method.clone(), path[words..].to_vec(), query, Bytes::new());
    let mut request = request.with_headers(&head.headers);
    let turns = &consul.inner.turns;
    // held until the request is answered
    let (mut _restores, mut _room) = (None, None);
    let taken = if path == b"snapshot" && head.method == Method::PUT {
        // before it fills a disk
        if let Err(fault) = check_rights(consul, &request).await {
            return fault.into();
        }
        _restores = turns.restore.try_acquire().ok();
        if _restores.is_none() {
            return Fault::internal("nothing was changed: another snapshot is being restored here. Try again").into();
        }
        timeout(BODY_LIMIT, keep_body(body, consul)).await.map(|kept| kept.map(|file| request.file = Some(file)))
    } else {
        let limit = if matches!(path, [b'k', b'v', b'/', ..] | b"txn") { VALUE_BYTES_MAX } else { BODY_BYTES };
        let setting = if path == b"txn" { "txn_max_req_len" } else { "kv_max_value_size" };
        let expected = body.size_hint().exact().map_or(limit, |len| limit.min(usize::try_from(len).unwrap_or(limit)));
        let taken = async {
            if expected > SHORT_BYTES {
                // beside those of others
                _room = turns.bodies.acquire_many(u32::try_from(expected >> 10).unwrap_or(1)).await.ok();
            }
            read_body(body, limit, setting).await
        };
        timeout(BODY_LIMIT, taken).await.map(|taken| taken.map(|body| request.body = body))
    };
    match taken {
        Ok(Ok(())) => {}
        Ok(Err(fault)) => return fault.into(),
        Err(_) => return Fault::bad_request("the body of the request took too long").into(),
    }
    if head.method == Method::GET {
        // it may wait for minutes, and says nothing in its body
        (_room, request.body) = (None, Bytes::new());
    }
    let accepted = head.headers.get(ACCEPT).and_then(|accepted| accepted.to_str().ok());
    let accepts_text = accepted.is_some_and(|accepted| accepted.starts_with("text/plain"));
    request.accepts_text = accepts_text;
    let began = Instant::now();
    let reply = handler(consul, request).await.unwrap_or_else(Reply::from);
    tracing::debug!(method = %head.method, url = loggable(head.uri.path()), latency = ?began.elapsed(), "Request finished");
    reply
}

/// Returns what of a path may stand in a log. What follows the question mark is no part of it, and may hold a token, too.
fn loggable(path: &str) -> &str {
    const OF_TOKENS: [&str; 3] = ["/v1/acl/info/", "/v1/acl/destroy/", "/v1/acl/clone/"];
    let decoded = decode_path(path);
    OF_TOKENS.into_iter().find(|secret| decoded.starts_with(secret.as_bytes())).unwrap_or(path)
}

/// Writes a snapshot into a file. Packed, it is no longer than the tables may be that it holds.
async fn keep_body(mut body: Incoming, consul: &Consul) -> Result<File, Fault> {
    let failed =
        |error: std::io::Error| Fault::internal(format!("nothing was changed: the snapshot cannot be kept: {error}"));
    let room = consul.settings().room;
    let mut left = room.keys_bytes + room.catalog_bytes;
    let mut file = tokio::fs::File::from_std(tempfile::tempfile_in(&consul.settings().scratch).map_err(failed)?);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| Fault::bad_request("the body of the request ended early"))?;
        let Ok(data) = frame.into_data() else { continue };
        left = left.checked_sub(data.len()).ok_or_else(|| {
            Fault::new(StatusCode::PAYLOAD_TOO_LARGE, "nothing was changed: the snapshot is too large")
        })?;
        file.write_all(&data).await.map_err(failed)?;
    }
    file.flush().await.map_err(failed)?;
    Ok(file.into_std().await)
}

/// Reads a body of up to `limit` bytes.
async fn read_body(mut body: Incoming, limit: usize, setting: &str) -> Result<Bytes, Fault> {
    let announced = body.size_hint().exact();
    let is_too_long = |len: u64| len > limit as u64;
    let mut read = BytesMut::new();
    let mut taken = 0;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| Fault::bad_request("the body of the request ended early"))?;
        let Ok(data) = frame.into_data() else { continue };
        taken += data.len();
        if announced.is_some_and(is_too_long) || taken > limit {
            // what is read now is forgotten at once
            read = BytesMut::new();
            if taken > limit.max(IGNORED_BYTES) {
                break;
            }
        } else if read.is_empty() && announced == Some(data.len() as u64) {
            return Ok(data);
        } else {
            read.extend_from_slice(&data);
        }
    }
    if announced.is_some_and(is_too_long) || taken > limit {
        return Err(too_large(announced, setting));
    }
    Ok(read.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_secret_of_a_token_gets_into_the_log() {
        for (path, shown) in [
            ("/v1/acl/info/5a1d", "/v1/acl/info/"),
            ("/v1/acl/destroy/5a1d", "/v1/acl/destroy/"),
            ("/v1/acl/clone/5a1d", "/v1/acl/clone/"),
            ("/v1/acl%2Fclone/5a1d", "/v1/acl/clone/"),
            ("/v1/acl/token/5a1d", "/v1/acl/token/5a1d"),
            ("/v1/kv/a", "/v1/kv/a"),
        ] {
            assert_eq!(loggable(path), shown);
        }
    }
}
