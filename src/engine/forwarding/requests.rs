//! Forwards client requests to the session's owner, over HTTP/1.1 connections between servers.
//!
//! A request is retried only if none of it was sent, so the owner never receives it twice.

use std::error::Error;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Once};
use std::time::Duration;

use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::{OriginalUri, Request};
use axum::http::header::{CONNECTION, CONTENT_LENGTH, EXPECT, HOST, UPGRADE};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, Version};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::ext::on_informational;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::address::ClientAddress;
use super::admission::SessionDigest;
use super::duplicate_polls::{SessionKey, is_unique};
use super::pool::PoolKey;
use super::receipts::Receipt;
use super::upgrades::{PendingUpgrade, UpgradeRequest};
use super::{CLOSE, Forwarder, Preamble, Stream};
use crate::base::ids::InstanceId;
use crate::base::tasks;
use crate::peers::peer::count;

/// Request and response bodies up to this size are buffered and forwarded in one piece.
const SMALL_BYTES: u64 = 16 << 10;
/// Hop-by-hop headers (RFC 9110, section 7.6.1). `Keep-Alive` and `Proxy-Connection` are from older standards.
const CONNECTION_HEADERS: [&str; 4] = ["connection", "keep-alive", "proxy-connection", "transfer-encoding"];
/// A client that expects `100 Continue` sends its body regardless after about this time, as curl does.
const CONTINUE_TIME: Duration = Duration::from_secs(1);
/// How the response to a successful upgrade begins.
const SWITCHING: &[u8] = b"HTTP/1.1 101";

impl Forwarder {
    /// Forwards a request from the client with this address to `owner`, and returns the response. The caller must confirm the
    /// response's [`Receipt`], if it has one.
    pub(crate) async fn forward(
        &self,
        owner: InstanceId,
        id: String,
        client: Option<ClientAddress>,
        mut request: Request,
    ) -> Result<Response, String> {
        if is_upgrade_with_body(&request) {
            return Ok(StatusCode::BAD_REQUEST.into_response());
        }
        let token = parameter(request.uri().query().unwrap_or_default(), "t").unwrap_or_default();
        let receipt = (is_poll(&request) && !is_unique(token)).then(|| SessionKey::of(&id));
        let is_upgrade = request.headers().contains_key(UPGRADE);
        let preamble = Preamble { receipt, is_upgrade, ..self.preamble(&id, client) };
        let key = (id, client.map(|client| client.host()), request.method().clone());
        as_http1(&mut request);
        let (mut head, body) = request.into_parts();
        let (body, broken) = match buffer_small_body(body).await {
            Ok(body) => (body, None),
            // The client has aborted the request. Its session is closed, as it would be on the owner.
            Err(error) if head.method == Method::POST => {
                head.headers.remove(CONTENT_LENGTH);
                (Body::from(CLOSE), Some(error.to_string()))
            }
            Err(error) => return Err(error.to_string()),
        };
        let request = Request::from_parts(head, body);
        let (connection, response) = self.send_request(owner, preamble, &key, request).await?;
        if let Some(error) = broken {
            return Err(error);
        }
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response);
        }
        let (mut head, body) = response.into_parts();
        let body = buffer_small_body(body).await.map_err(|error| {
            self.failed();
            error.to_string()
        })?;
        if preamble.is_shared() {
            self.pool.keep(key, connection);
        }
        remove_connection_headers(&mut head.headers);
        Ok(Response::from_parts(head, body))
    }

    /// Sends a request over a [keyed](super::keyed) stream that its holder has accepted. Both bodies stream.
    pub(crate) async fn forward_over(
        &self,
        stream: Stream,
        mut request: Request,
    ) -> Result<Response, String> {
        if is_upgrade_with_body(&request) {
            return Ok(StatusCode::BAD_REQUEST.into_response());
        }
        let (is_http1, is_waiting) = (request.version() <= Version::HTTP_11, expects_continue(&request));
        as_http1(&mut request);
        if is_waiting {
            request = once_continued(request);
        }
        let (_, mut response) = self.send_first(stream, false, request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let close =
                response.headers().get(CONNECTION).filter(|it| it.as_bytes().eq_ignore_ascii_case(b"close"));
            let close = close.filter(|_| is_http1).cloned();
            remove_connection_headers(response.headers_mut());
            response.headers_mut().extend(close.map(|close| (CONNECTION, close)));
        }
        Ok(response)
    }

    /// Tracks a request that is about to be forwarded, if it is an upgrade.
    pub(crate) fn track_upgrade(
        self: &Arc<Self>,
        owner: InstanceId,
        id: &str,
        client: Option<ClientAddress>,
        request: &Request,
    ) -> Option<PendingUpgrade> {
        request.headers().contains_key(UPGRADE).then(|| {
            let (uri, headers) = (whole_uri(request).to_string(), request.headers().clone());
            PendingUpgrade::begin(self, UpgradeRequest { owner, id: id.to_owned(), client, uri, headers })
        })
    }

    /// The preamble of a stream for the session `id`.
    fn preamble(&self, id: &str, client: Option<ClientAddress>) -> Preamble {
        let has_request_state = self.has_request_state.load(Ordering::Relaxed);
        Preamble { client, has_request_state, session: Some(SessionDigest::of(id)), ..Preamble::default() }
    }

    /// Sends a request over a pooled connection if it can share one, or else over a new one.
    async fn send_request(
        &self,
        owner: InstanceId,
        preamble: Preamble,
        key: &PoolKey,
        mut request: Request,
    ) -> Result<(SendRequest<Body>, Response), String> {
        if preamble.is_shared()
            && let Some(mut connection) = self.pool.take(key)
        {
            match connection.try_send_request(request).await {
                Ok(response) => {
                    count(&self.router.counters.forwarded, 1);
                    return Ok((connection, response.map(Body::new)));
                }
                Err(mut error) => match error.take_message() {
                    // The connection closed before anything was sent.
                    Some(unsent) => request = unsent,
                    None => return Err(self.describe_failure(&error.into_error())),
                },
            }
        }
        let stream = self.open(owner, preamble).await.map_err(|error| error.to_string())?;
        self.send_first(stream, preamble.receipt.is_some(), request).await
    }

    /// Sends the first request of a stream.
    async fn send_first(
        &self,
        mut stream: Stream,
        has_receipt: bool,
        request: Request,
    ) -> Result<(SendRequest<Body>, Response), String> {
        let failed = |error| self.describe_failure(&error);
        let far_end = stream.far_end();
        let (mut connection, driver) = http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
        // The driver ends when `connection` is dropped. If the client disconnects before the response, this function is cancelled, which
        // drops it.
        let receipt = if has_receipt {
            let (receipt, is_confirmed) = Receipt::new();
            tasks::spawn(async move {
                if let Ok(mut parts) = driver.without_shutdown().await
                    && is_confirmed.await
                {
                    _ = parts.io.inner_mut().shutdown().await;
                }
            });
            Some(receipt)
        } else {
            tasks::spawn(async move { _ = driver.with_upgrades().await });
            None
        };
        let mut response = connection.send_request(request).await.map_err(failed)?;
        response.extensions_mut().insert(far_end);
        if let Some(receipt) = receipt {
            response.extensions_mut().insert(receipt);
        }
        Ok((connection, response.map(Body::new)))
    }

    /// Sends a raw WebSocket upgrade request to `owner`. Returns the stream, and the first bytes of the response. Unless its status is 101,
    /// the stream passes no further byte to the owner, which would take it for a request of this server.
    pub(crate) async fn upgrade(
        &self,
        owner: InstanceId,
        id: &str,
        client: Option<ClientAddress>,
        request: &[u8],
    ) -> Result<(Stream, Vec<u8>), String> {
        let preamble = Preamble { is_upgrade: true, ..self.preamble(id, client) };
        let stream = self.open(owner, preamble).await.map_err(|error| error.to_string())?;
        self.upgrade_over(stream, request).await
    }

    /// Like [`upgrade`](Self::upgrade), over an open stream.
    pub(crate) async fn upgrade_over(
        &self,
        mut stream: Stream,
        request: &[u8],
    ) -> Result<(Stream, Vec<u8>), String> {
        let mut response = Vec::with_capacity(1024);
        let exchange = async {
            stream.write_all(request).await?;
            while response.len() < SWITCHING.len() && stream.read_buf(&mut response).await? > 0 {}
            Ok::<_, io::Error>(response.len())
        };
        match exchange.await {
            Ok(1..) => {
                stream.is_sealed = !response.starts_with(SWITCHING);
                Ok((stream, response))
            }
            Ok(0) => {
                self.unanswered(None);
                Err("the other server closed the connection".into())
            }
            Err(error) => {
                self.unanswered(Some(&error));
                Err(error.to_string())
            }
        }
    }

    fn describe_failure(&self, error: &hyper::Error) -> String {
        self.unanswered(error.source().and_then(|cause| cause.downcast_ref()));
        error.to_string()
    }

    /// Counts a forwarded request that got no response. Logs once per process if the other server has refused it.
    fn unanswered(&self, cause: Option<&io::Error>) {
        static WARNED: Once = Once::new();
        self.failed();
        if cause.is_some_and(|cause| cause.kind() == io::ErrorKind::ConnectionRefused) {
            WARNED.call_once(|| {
                tracing::warn!(
                    "another server refuses requests of its clients that this server forwards: see its log for the reason. \
                     Further failures are only counted, in the metric roomcast_detours_failed_total"
                );
            });
        }
    }
}

impl Preamble {
    /// Whether the stream can carry further requests of its session. An upgrade, and a poll with a receipt, have their own.
    fn is_shared(&self) -> bool {
        self.receipt.is_none() && !self.is_upgrade
    }
}

/// Parsers disagree on whether such a body belongs to the request, or already to the WebSocket.
fn is_upgrade_with_body(request: &Request) -> bool {
    request.method() == Method::GET
        && request.headers().contains_key(UPGRADE)
        && !request.body().is_end_stream()
}

/// Whether a request is a long-polling handshake or a poll.
pub(crate) fn is_poll(request: &Request) -> bool {
    let query = request.uri().query().unwrap_or_default();
    request.method() == Method::GET && parameter(query, "transport") == Some("polling")
}

/// The value of a query parameter, parsed as in engineioxide.
pub(crate) fn parameter<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query.split('&').find_map(|part| part.strip_prefix(name)?.strip_prefix('='))
}

/// Buffers a small body, so that it is written together with the headers. hyper writes the headers immediately if the body is not ready.
async fn buffer_small_body(body: Body) -> Result<Body, axum::Error> {
    let is_small = body.size_hint().upper().is_some_and(|bytes| bytes <= SMALL_BYTES);
    if is_small { Ok(Body::from(to_bytes(body, SMALL_BYTES as usize).await?)) } else { Ok(body) }
}

fn expects_continue(request: &Request) -> bool {
    request.headers().get(EXPECT).is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// Reads the body only when the other server asks for it, because the first read tells the client to continue.
fn once_continued(mut request: Request) -> Request {
    let is_asked = CancellationToken::new();
    let asked = timeout(CONTINUE_TIME, is_asked.clone().cancelled_owned());
    on_informational(&mut request, move |response| {
        if response.status() == StatusCode::CONTINUE {
            is_asked.cancel();
        }
    });
    request.map(|body| Body::from_stream(asked.map(|_| body.into_data_stream()).flatten_stream()))
}

fn remove_connection_headers(headers: &mut HeaderMap) {
    for name in CONNECTION_HEADERS {
        headers.remove(name);
    }
}

/// Converts a request to HTTP/1.1 for forwarding. HTTP/2 carries the host in the URI instead of a header.
fn as_http1(request: &mut Request) {
    *request.version_mut() = Version::HTTP_11;
    if !request.headers().contains_key(UPGRADE) {
        // These headers may request closing the client's connection, but the connection to the owner is pooled.
        remove_connection_headers(request.headers_mut());
    }
    let host = request.uri().authority().and_then(|host| HeaderValue::from_str(host.as_str()).ok());
    if let Some(host) = host {
        request.headers_mut().entry(HOST).or_insert(host);
    }
    if let Some(path) = whole_uri(request).path_and_query().cloned() {
        *request.uri_mut() = path.into();
    }
}

/// In a nested router, the request's own URI lacks that router's path prefix.
fn whole_uri(request: &Request) -> &Uri {
    request.extensions().get().map_or(request.uri(), |OriginalUri(uri)| uri)
}
