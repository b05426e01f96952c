//! Forwarding for a binding that has no access to its web server's sockets. HTTP and WebSocket end here on both servers, so the binding
//! sees only requests, responses and WebSocket messages.
//!
//! Each forwarded request is an *exchange* with a number. The messages of a WebSocket pass to and from the binding in batches of
//! [`frames`], with flow control in both directions.

mod frames;
mod mailbox;
mod reader;
mod relay;
mod visits;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;

use self::mailbox::Mailbox;
use self::relay::relay;
use super::head::{Head, Headers};
use crate::base::hash::HashMap;
use crate::base::tasks;
use crate::bridge::messages::{Message, Step};
use crate::bridge::{Queue, Result};
use crate::engine::forwarding::STALL_TIME;
use crate::engine::forwarding::address::ClientAddress;
use crate::engine::forwarding::admission::Admission;
use crate::engine::forwarding::flush::Flush;
use crate::engine::forwarding::receipts::Receipt;
use crate::engine::router::Router;
use crate::node::Node;
use crate::serve::connections::hang_up::hang_up_timeout;

/// How much of a WebSocket's data may wait for the binding, and as much for the other server. One message may be larger.
const WINDOW_BYTES: usize = 64 << 10;
/// What a batch from the binding takes of the window beside its data.
const OVERHEAD_BYTES: usize = 256;
/// The limit for a response or a message to a client, which its owner has already held in memory.
const MAX_DOWNLOAD_BYTES: usize = 1 << 30;
/// A WebSocket's key guards against caches, and there are none between two servers.
const KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
/// These describe the connection between the client and its web server.
const NOT_FORWARDED: [&str; 5] =
    ["content-length", "expect", "sec-websocket-extensions", "sec-websocket-key", "transfer-encoding"];

/// A client's request for a session of another server.
pub struct ClientRequest {
    pub session: String,
    pub client: Option<ClientAddress>,
    pub method: String,
    pub uri: String,
    pub headers: Headers,
    pub body: Bytes,
}

/// The open exchanges of a server. The forwarder limits their number.
pub struct Exchanges {
    queue: Arc<Queue>,
    router: Weak<Router>,
    open: Mutex<HashMap<u64, Handle>>,
    /// The streams of the requests in the binding's queue, which limits their number. A POST is served even if its exchange has ended.
    unadmitted: Mutex<HashMap<u64, Arc<Admission>>>,
    last: AtomicU64,
    /// The limit for a request or a message of a client.
    max_upload_bytes: usize,
}

enum FromBinding {
    Response(u16, Headers, Bytes),
    Frames(Bytes),
    Written,
}

struct Handle {
    sender: mpsc::UnboundedSender<FromBinding>,
    windows: Arc<Windows>,
}

struct Windows {
    to_binding: Mailbox,
    unsent_bytes: AtomicUsize,
    /// Notified by [`Exchanges::hang_up`].
    hang_up: Notify,
}

/// Dropping it tells the binding that the exchange is over.
struct Exchange {
    all: Arc<Exchanges>,
    number: u64,
    windows: Arc<Windows>,
    /// Set if this server forwards a WebSocket, with the time that the owner has.
    flush: Option<(Arc<Flush>, Duration)>,
    /// Whether its client may pause for as long as its web server allows, also after the owner has ended.
    may_pause: bool,
}

type Inbox = mpsc::UnboundedReceiver<FromBinding>;

impl Exchanges {
    /// Starts to accept the requests that other servers forward. Must be called in the server's runtime.
    pub fn accept(node: &Node, queue: Arc<Queue>, max_upload_bytes: usize) -> Arc<Self> {
        let router = Arc::downgrade(&node.engine().router);
        let exchanges = Arc::new(Self {
            queue,
            router,
            open: Mutex::default(),
            unadmitted: Mutex::default(),
            last: AtomicU64::new(0),
            max_upload_bytes,
        });
        let all = Arc::clone(&exchanges);
        node.forwarder().flushes.register(&all.queue);
        let mut streams = node.forwarder().listen();
        tasks::spawn(async move {
            while let Some((mut stream, client)) = streams.recv().await {
                stream.is_served = true;
                match stream.admission.take() {
                    Some(admission) if admission.is_visit() => {
                        tasks::spawn(Arc::clone(&all).serve_visit(stream, admission))
                    }
                    admission => tasks::spawn(Arc::clone(&all).serve_stream(stream, client, admission)),
                };
            }
        });
        exchanges
    }

    /// Sends a request to the owner of its session, and returns the number of the exchange. Must be called in the server's runtime.
    pub fn forward(self: &Arc<Self>, node: &Node, from: ClientRequest) -> Result<u64> {
        let forwarder = Arc::clone(node.forwarder());
        let id = forwarder.ids.respell(&from.session).into_owned();
        let (_, owner) = forwarder.ids.read(&id).ok_or("the session id encodes no owner")?;
        let (mut exchange, mut inbox) = self.begin();
        let head = Head::new(&from.method, from.uri.into(), from.headers);
        let mut request = match head.and_then(|head| head.with_body(Body::from(from.body))) {
            Ok(request) => request,
            Err(status) => {
                exchange.tell(Step::Response { status: status.as_u16(), headers: Vec::new() }, &[]);
                return Ok(exchange.number);
            }
        };
        for name in NOT_FORWARDED {
            request.headers_mut().remove(name);
        }
        if request.headers().contains_key(UPGRADE) {
            let flush = Flush::new(&forwarder, owner, id.clone());
            exchange.flush = Some((flush, hang_up_timeout(node.config())));
            request.headers_mut().insert(SEC_WEBSOCKET_KEY, HeaderValue::from_static(KEY));
        }
        let pending = forwarder.track_upgrade(owner, &id, from.client, &request);
        let number = exchange.number;
        tasks::spawn(async move {
            let abandoned = async {
                inbox.recv().await;
                // A client's messages arrive even if it does not wait for the response.
                if from.method == "POST" {
                    sleep(STALL_TIME).await;
                }
            };
            let response = tokio::select! {
                biased;
                () = abandoned => return,
                response = Box::pin(forwarder.forward(owner, id, from.client, request)) => response,
            };
            drop(forwarder);
            let Ok(mut response) =
                response.inspect_err(|error| tracing::debug!(error, "failed to forward a request"))
            else {
                return;
            };
            let head =
                Step::Response { status: response.status().as_u16(), headers: listed(response.headers()) };
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                if let Some(pending) = pending {
                    pending.succeed();
                }
                exchange.tell(head, &[]);
                if let Ok(connection) = hyper::upgrade::on(response).await {
                    relay(exchange, inbox, TokioIo::new(connection), Role::Client, MAX_DOWNLOAD_BYTES).await;
                }
                return;
            }
            let receipt = Receipt::take(&mut response);
            let Ok(body) = to_bytes(response.into_body(), MAX_DOWNLOAD_BYTES).await else { return };
            exchange.tell(head, &body);
            drop(body);
            if let Some(receipt) = receipt
                && let Ok(Some(FromBinding::Written)) = timeout(STALL_TIME, inbox.recv()).await
            {
                receipt.confirm();
            }
        });
        Ok(number)
    }

    /// Whether the binding may serve a request that another server has forwarded. `session` is the id that the binding reads in it, or empty.
    /// The binding must ask once for each request.
    pub fn admit(&self, number: u64, session: &str, is_upgrade: bool) -> bool {
        let admission = self.unadmitted.lock().remove(&number);
        admission.is_some_and(|admission| admission.admit(session, is_upgrade))
    }

    /// Responds to a request that another server has forwarded. The status 101 accepts a WebSocket.
    pub fn respond(&self, number: u64, status: u16, headers: Headers, body: Bytes) {
        if let Some(handle) = self.open.lock().get(&number) {
            let _ = handle.sender.send(FromBinding::Response(status, headers, body));
        }
    }

    /// The binding has written the owner's response to its client.
    pub fn confirm(&self, number: u64) {
        if let Some(handle) = self.open.lock().get(&number) {
            let _ = handle.sender.send(FromBinding::Written);
        }
    }

    /// Sends WebSocket messages. If it returns false, the binding must wait for the step `writable` or `closed` before the next ones.
    pub fn send(&self, number: u64, frames: Bytes) -> bool {
        let open = self.open.lock();
        let Some(handle) = open.get(&number) else { return false };
        let bytes = frames.len() + OVERHEAD_BYTES;
        let unsent = handle.windows.unsent_bytes.fetch_add(bytes, Ordering::AcqRel) + bytes;
        handle.sender.send(FromBinding::Frames(frames)).is_ok() && unsent < WINDOW_BYTES
    }

    /// Takes all waiting WebSocket messages, after the step `readable`. The binding must then call [`resume`](Self::resume).
    pub fn receive(&self, number: u64) -> Vec<u8> {
        self.open.lock().get(&number).map(|handle| handle.windows.to_binding.take()).unwrap_or_default()
    }

    /// The binding has passed on the messages that it took.
    pub fn resume(&self, number: u64) {
        if self.open.lock().get(&number).is_some_and(|handle| handle.windows.to_binding.resume()) {
            self.queue.put(&Message::Exchange { exchange: number, step: Step::Readable }, &[]);
        }
    }

    /// Ends an exchange, after the messages that were sent.
    pub fn end(&self, number: u64) {
        if let Some(handle) = self.open.lock().remove(&number) {
            handle.windows.to_binding.close();
        }
    }

    /// Ends a WebSocket when the binding has got the owner's backlog.
    pub fn hang_up(&self, number: u64) {
        if let Some(handle) = self.open.lock().get(&number) {
            handle.windows.hang_up.notify_one();
        }
    }

    fn begin(self: &Arc<Self>) -> (Exchange, Inbox) {
        let number = self.last.fetch_add(1, Ordering::Relaxed);
        let (sender, inbox) = mpsc::unbounded_channel();
        let windows = Arc::new(Windows {
            to_binding: Mailbox::default(),
            unsent_bytes: AtomicUsize::new(0),
            hang_up: Notify::new(),
        });
        self.open.lock().insert(number, Handle { sender, windows: Arc::clone(&windows) });
        (Exchange { all: Arc::clone(self), number, windows, flush: None, may_pause: false }, inbox)
    }

    async fn serve_stream(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        client: Option<ClientAddress>,
        admission: Option<Arc<Admission>>,
    ) {
        let stream = TokioIo::new(stream);
        let service = service_fn(move |request| Arc::clone(&self).serve(request, client, admission.clone()));
        // Without `writev`, hyper copies each response into a buffer that never shrinks, and a polling client keeps its stream.
        let _ = http1::Builder::new().writev(true).serve_connection(stream, service).with_upgrades().await;
    }

    async fn serve(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        client: Option<ClientAddress>,
        admission: Option<Arc<Admission>>,
    ) -> Result<Response<Body>> {
        let upgrade = hyper::upgrade::on(&mut request);
        let (head, body) = request.into_parts();
        let body = to_bytes(Body::new(body), self.max_upload_bytes).await.ok();
        // Backpressure for an event loop that is blocked.
        while self.queue.is_full() {
            let _ = self.queue.probe().await;
        }
        let (exchange, mut inbox) = self.begin();
        self.unadmitted.lock().extend(admission.map(|admission| (exchange.number, admission)));
        let step = Step::Request {
            method: head.method.as_str(),
            query: head.uri.query().unwrap_or_default(),
            headers: listed(&head.headers),
            client: client.map(|client| client.host()).unwrap_or_default(),
            is_broken: body.is_none(),
        };
        exchange.tell(step, &body.unwrap_or_default());
        let Some(FromBinding::Response(status, headers, body)) = inbox.recv().await else {
            return Err("no response".into());
        };
        let mut response = Response::builder().status(status).body(Body::from(body))?;
        *response.headers_mut() = header_map(headers);
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let key = head.headers.get(SEC_WEBSOCKET_KEY).ok_or("not a WebSocket")?;
            response.headers_mut().extend([
                (CONNECTION, HeaderValue::from_static("Upgrade")),
                (UPGRADE, HeaderValue::from_static("websocket")),
                (SEC_WEBSOCKET_ACCEPT, derive_accept_key(key.as_bytes()).try_into()?),
            ]);
            // A binding may count the characters of a text, and each has up to four bytes.
            let limit = self.max_upload_bytes.saturating_mul(4);
            tasks::spawn(async move {
                let Ok(connection) = upgrade.await else { return };
                relay(exchange, inbox, TokioIo::new(connection), Role::Server, limit).await;
            });
        } else if head.headers.contains_key(UPGRADE) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }
}

impl Exchange {
    fn tell(&self, step: Step<'_>, payload: &[u8]) {
        self.all.queue.put(&Message::Exchange { exchange: self.number, step }, payload);
    }

    fn close(&self) {
        self.all.end(self.number);
        self.tell(Step::Closed, &self.windows.to_binding.take());
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.close();
    }
}

/// The headers of a response, without those that are not valid in HTTP/1.1.
fn header_map(headers: Headers) -> HeaderMap {
    let valid = headers.into_iter().filter_map(|(name, value)| {
        Some((HeaderName::try_from(name).ok()?, HeaderValue::try_from(value).ok()?))
    });
    valid.filter(|(name, _)| !NOT_FORWARDED.contains(&name.as_str())).collect()
}

fn listed(headers: &HeaderMap) -> Vec<(String, String)> {
    headers
        .iter()
        .map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into()))
        .collect()
}

#[cfg(test)]
mod tests;
