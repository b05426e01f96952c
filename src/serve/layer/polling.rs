//! Serves the polls of a local session, and times its upgrade to a WebSocket so that no message is lost.
//!
//! When the response to a poll reaches `max_payload`, engineioxide parks the next packet, and its WebSocket never sends that one. A poll
//! that has to wait proves that nothing is parked, and parks nothing itself. So the request for the WebSocket is held until a poll waits,
//! and meanwhile a poll takes everything that is queued. A session's first polls also look whether a next one would wait, so that most
//! upgrades need no such proof. engineioxide 0.18.2 needs this.
//!
//! That version also skips a ping that is due during an upgrade, and the next one can be too late for the client. On a slow link, the last
//! response prolongs the upgrade, so it carries an extra ping.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Once, Weak};
use std::task::Poll;
use std::time::Duration;

use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::Request;
use axum::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout, timeout_at};

use crate::engine::backlog::Backlog;
use crate::engine::backlog::UPGRADE_TIMEOUT;
use crate::engine::backlog::fill::SEPARATOR;
use crate::engine::forwarding::requests::parameter;

/// The packet with which an upgrade ends a poll.
const NOOP: &[u8] = b"6";
const PING: u8 = b'2';
/// A response that takes the whole queue ends beyond this size. The next poll continues.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// A client that has got a small response polls again within this time, if it polls during its upgrade at all.
const NEXT_POLL_TIME: Duration = Duration::from_secs(2);
/// If a packet is probably parked and no poll waits within this further time, the upgrade is refused.
const SLOW_POLL_TIME: Duration = Duration::from_secs(20);
/// engineioxide begins an upgrade in a task of its own, and no poll may park a packet until then. Polls pause until it has responded
/// to the probe, or for the usual delay, and take the whole queue until the longest one is over.
const USUAL_START: Duration = Duration::from_millis(50);
const LONGEST_START: Duration = Duration::from_secs(2);
/// This many polls of a session look ahead. Each look passes the application's layers as a further request.
const LOOKS_AHEAD: u8 = 2;
/// A poll has passed the layers after this time, even if one of them has kept a copy of its extensions.
const LONGEST_WAY: Duration = Duration::from_secs(1);

/// A session that has begun with long-polling. Its handshake request owns it.
pub(super) struct PollingSession {
    pub(super) backlog: Arc<Backlog>,
    /// The path of its handshake.
    pub(super) path: Box<str>,
    state: Mutex<PollState>,
}

#[derive(Default)]
struct PollState {
    /// How long a poll may be pending after its arrival before it counts as waiting. Zero unless a layer inside `any_server` is asynchronous.
    patience: Duration,
    max_payload: usize,
    /// Set from the start of a poll until it waits.
    may_be_parked: bool,
    last_response_bytes: usize,
    /// The polls so far, up to 255.
    polls: u8,
    /// Wakes the request for a WebSocket.
    upgrade: Option<oneshot::Sender<()>>,
    /// When such a request was last passed on.
    upgraded_at: Option<Instant>,
    /// From this time on, an upgrade can overlap a ping. `None` if the client pings, or has had its extra ping.
    may_skip_ping_from: Option<Instant>,
}

/// An extension of a poll. engineioxide drops it when the request has passed all layers.
#[derive(Clone, Default)]
struct UnderWay(Arc<()>);

/// A pending poll. When it ends or is cancelled, the client counts as behind until its next poll.
struct PendingPoll<'a>(&'a Backlog);

impl PollingSession {
    pub(super) fn new(backlog: Arc<Backlog>, path: &str) -> Arc<Self> {
        Arc::new(Self { backlog, path: path.into(), state: Mutex::default() })
    }

    /// Serves the handshake. It passes the same layers as a poll and never waits, so its time tells how long those take.
    pub(super) async fn handshake(&self, request: Request, next: Next) -> Response {
        let (began, mut response) = (Instant::now(), pin!(next.run(request)));
        if let Some(response) = poll_once(&mut response).await {
            return response;
        }
        let response = response.await;
        self.state.lock().patience = (began.elapsed() * 4).clamp(USUAL_START / 5, NEXT_POLL_TIME / 4);
        response
    }

    pub(super) fn set_max_payload(&self, bytes: usize) {
        self.state.lock().max_payload = bytes;
    }

    /// Call it at the handshake, if it is the server that pings.
    pub(super) fn set_ping_interval(&self, interval: Duration) {
        self.state.lock().may_skip_ping_from =
            Instant::now().checked_add(interval.saturating_sub(UPGRADE_TIMEOUT));
    }

    /// Serves a request for a WebSocket, once no packet is parked.
    pub(super) async fn upgrade(&self, request: Request, next: Next) -> Response {
        let (sender, mut is_safe) = oneshot::channel();
        {
            let mut state = self.state.lock();
            state.upgrade = Some(sender);
            state.release_upgrade();
        }
        let may_pass = match timeout(NEXT_POLL_TIME, &mut is_safe).await {
            Ok(result) => result.is_ok(),
            Err(_) if self.is_nearly_empty() => true,
            Err(_) => timeout(SLOW_POLL_TIME, is_safe).await.is_ok_and(|result| result.is_ok()),
        };
        if !may_pass {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| {
                tracing::warn!("a client stays on long-polling, because it has not fetched its queued messages during its upgrade");
            });
            return (StatusCode::BAD_REQUEST, "continue with long-polling").into_response();
        }
        self.state.lock().upgraded_at = Some(Instant::now());
        next.run(request).await
    }

    pub(super) async fn poll(&self, request: Request, next: Next) -> Response {
        let (mut head, _) = request.into_parts();
        let upgraded_at = self.state.lock().upgraded_at;
        if let Some(start) = upgraded_at.map(|at| at + USUAL_START).filter(|start| Instant::now() < *start) {
            let _ = timeout_at(start, self.backlog.probe_answered()).await;
        }
        // Version 3 joins packets in another way.
        let can_join = parameter(head.uri.query().unwrap_or_default(), "EIO") == Some("4");
        let (takes_all, looks_ahead) = {
            let mut state = self.state.lock();
            state.may_be_parked = true;
            state.polls = state.polls.saturating_add(1);
            let takes_all = state.upgrade.as_ref().is_some_and(|upgrade| !upgrade.is_closed())
                || state.upgraded_at.is_some_and(|at| at.elapsed() < LONGEST_START);
            // An asynchronous layer could pass a cancelled request on later.
            (takes_all, state.polls <= LOOKS_AHEAD && state.patience.is_zero() && state.upgraded_at.is_none())
        };
        let _pending = PendingPoll::new(&self.backlog);
        if takes_all && can_join {
            head.headers.remove(ACCEPT_ENCODING);
            return self.take_all(head, next).await;
        }
        let ahead = (looks_ahead && can_join).then(|| (head.clone(), next.clone()));
        let (request, under_way) = UnderWay::request(head);
        let mut response = pin!(next.run(request));
        let (response, ahead) = match self.unless_waiting(&mut response, &under_way).await {
            Some(response) => (response, ahead),
            None => (response.await, None),
        };
        let (mut head, mut payload) = match self.read(response).await {
            Ok(parts) => parts,
            Err(response) => return *response,
        };
        if let Some((request, next)) = ahead.filter(|_| !payload.is_empty())
            && let Some(more) = self.look_ahead(request, next).await
        {
            payload = [&payload[..], &[SEPARATOR], &more].concat().into();
            head.headers.insert(CONTENT_LENGTH, HeaderValue::from(payload.len()));
        }
        self.respond(head, payload)
    }

    /// Makes a further poll, and cancels it unless it has packets at once. If it would wait, an upgrade may begin.
    async fn look_ahead(&self, mut head: Parts, next: Next) -> Option<Bytes> {
        head.headers.remove(ACCEPT_ENCODING);
        let (request, under_way) = UnderWay::request(head);
        let mut response = pin!(next.run(request));
        if let Some(response) = poll_once(&mut response).await {
            return Some(self.read(response).await.ok()?.1).filter(|payload| !payload.is_empty());
        }
        if under_way.strong_count() == 0 {
            self.state.lock().note_empty();
        }
        None
    }

    /// Joins the responses of engineioxide, up to the first one that has waited.
    async fn take_all(&self, head: Parts, next: Next) -> Response {
        let (mut joined, mut last_head) = (Vec::new(), None);
        loop {
            let (request, under_way) = UnderWay::request(head.clone());
            let mut response = pin!(next.clone().run(request));
            let (response, has_waited) = match self.unless_waiting(&mut response, &under_way).await {
                Some(response) => (response, false),
                None if joined.is_empty() => (response.await, true),
                // The upgrade ends this poll, unless its client has gone.
                None => match timeout(LONGEST_START, response).await {
                    Ok(response) => (response, true),
                    Err(_) => break,
                },
            };
            let (head, payload) = match self.read(response).await {
                Ok((_, payload)) if payload.is_empty() && !joined.is_empty() => break,
                Ok(parts) => parts,
                Err(response) if joined.is_empty() => return *response,
                // The next poll gets the error.
                Err(_) => break,
            };
            joined.extend((!joined.is_empty()).then_some(SEPARATOR));
            joined.extend_from_slice(&payload);
            last_head = Some(head);
            let is_over =
                payload.is_empty() || payload.rsplit(|byte| *byte == SEPARATOR).next() == Some(NOOP);
            if has_waited || is_over || joined.len() > MAX_RESPONSE_BYTES {
                break;
            }
        }
        let mut head = last_head.expect("the loop ends only after a payload");
        head.headers.insert(CONTENT_LENGTH, HeaderValue::from(joined.len()));
        self.respond(head, joined.into())
    }

    /// The window opens only here. Otherwise a replay would keep adding to a joined response, which its client reads only when complete.
    fn respond(&self, mut head: axum::http::response::Parts, mut payload: Bytes) -> Response {
        self.backlog.fill.take(payload.len());
        if self.take_extra_ping(payload.len()) {
            payload = Bytes::from([&[PING, SEPARATOR][..], &payload[..]].concat());
            head.headers.insert(CONTENT_LENGTH, HeaderValue::from(payload.len()));
        }
        Response::from_parts(head, Body::from(payload))
    }

    /// Only a client that catches up gets one: engineioxide keeps the extra pong, and so notices a vanished client one ping later.
    fn take_extra_ping(&self, response_bytes: usize) -> bool {
        let mut state = self.state.lock();
        let is_catching_up = self.backlog.fill.is_paced() || response_bytes > state.max_payload;
        let upgraded_at = state.upgraded_at.filter(|_| is_catching_up && response_bytes > 0);
        state.may_skip_ping_from.take_if(|from| upgraded_at.is_some_and(|at| at >= *from)).is_some()
    }

    /// The response, if engineioxide has packets for it. Otherwise its queue is empty, and an upgrade may begin.
    async fn unless_waiting(
        &self,
        response: &mut (impl Future<Output = Response> + Unpin),
        under_way: &Weak<()>,
    ) -> Option<Response> {
        let arrival = poll_fn(|cx| match Pin::new(&mut *response).poll(cx) {
            Poll::Ready(response) => Poll::Ready(Some(response)),
            Poll::Pending if under_way.strong_count() == 0 => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        });
        if let Ok(Some(response)) = timeout(LONGEST_WAY, unconstrained(arrival)).await {
            return Some(response);
        }
        let patience = self.state.lock().patience;
        if !patience.is_zero()
            && let Ok(response) = timeout(patience, unconstrained(response)).await
        {
            return Some(response);
        }
        self.backlog.fill.clear();
        self.state.lock().note_empty();
        None
    }

    /// Takes the payload of a response, and credits it to the backlog. Returns other responses as errors.
    async fn read(&self, response: Response) -> Result<(axum::http::response::Parts, Bytes), Box<Response>> {
        let bytes = response.body().size_hint().upper().and_then(|bytes| usize::try_from(bytes).ok());
        self.state.lock().last_response_bytes = bytes.unwrap_or(usize::MAX);
        if response.status() != StatusCode::OK {
            return Err(response.into());
        }
        if response.headers().contains_key(CONTENT_ENCODING) {
            self.backlog.set_observed(false);
            return Err(response.into());
        }
        let (head, body) = response.into_parts();
        // engineioxide has the whole body in memory, so this neither copies nor fails.
        let payload = to_bytes(body, usize::MAX).await.unwrap_or_default();
        self.state.lock().last_response_bytes = payload.len();
        if !self.backlog.is_empty() {
            self.backlog.credit(payload_bytes(&payload));
        }
        Ok((head, payload))
    }

    /// Whether the last response has had ample room for all messages that the adapter knows of.
    fn is_nearly_empty(&self) -> bool {
        let state = self.state.lock();
        state.last_response_bytes.saturating_add(self.backlog.fill.bytes()) < state.max_payload / 2
    }
}

impl PollState {
    /// A poll has found the queue empty.
    fn note_empty(&mut self) {
        self.may_be_parked = false;
        self.release_upgrade();
    }

    fn release_upgrade(&mut self) {
        if let Some(upgrade) = self.upgrade.take_if(|_| !self.may_be_parked)
            && upgrade.send(()).is_ok()
        {
            self.upgraded_at = Some(Instant::now());
        }
    }
}

impl UnderWay {
    fn request(mut head: Parts) -> (Request, Weak<()>) {
        let under_way = Self::default();
        let weak = Arc::downgrade(&under_way.0);
        head.extensions.insert(under_way);
        (Request::from_parts(head, Body::empty()), weak)
    }
}

impl<'a> PendingPoll<'a> {
    fn new(backlog: &'a Backlog) -> Self {
        backlog.set_ready();
        Self(backlog)
    }
}

impl Drop for PendingPoll<'_> {
    fn drop(&mut self) {
        self.0.set_behind(None);
    }
}

/// Without tokio's budget, which would end a response after 128 packets, and make a queue seem empty.
async fn poll_once<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    let mut future = pin!(unconstrained(future));
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

/// The size of the packets in a response, before binary ones were encoded in Base64.
fn payload_bytes(body: &[u8]) -> usize {
    let bytes = |packet: &[u8]| if packet.starts_with(b"b") { packet.len() * 3 / 4 } else { packet.len() };
    body.split(|byte| *byte == SEPARATOR).map(bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "socketioxide")]
    mod upgrades {
        use socketioxide::extract::SocketRef;
        use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
        use tokio::time::sleep;

        use super::*;
        use crate::Node;
        use crate::tests::simulation::{Port, listen, simulate};

        /// The masked frame `2probe`, with a key of zeros.
        const PROBE: &[u8] = b"\x81\x86\0\0\0\x002probe";

        struct Client {
            port: Port,
            sid: String,
        }

        impl Client {
            /// The server greets it with a message of this size, which roomcast's adapter does not see.
            async fn connect(node: &Node, greeting_bytes: usize) -> Self {
                let (layer, io) = socketioxide::SocketIo::new_layer();
                io.ns("/", async move |socket: SocketRef| {
                    socket.emit("hello", &"x".repeat(greeting_bytes)).unwrap()
                });
                let (listener, port) = listen();
                node.ignore_signals();
                tokio::spawn(crate::serve(node, listener, axum::Router::new().layer(layer)).into_future());
                let mut client = Self { port, sid: String::new() };
                let open = client.request("GET", "").await;
                client.sid = format!("&sid={}", open.split('"').nth(3).unwrap());
                client.request("POST", "40").await;
                sleep(Duration::from_millis(100)).await;
                client
            }

            async fn request(&self, method: &str, body: &str) -> String {
                let (mut connection, mut response) = (self.port.connect(), String::new());
                let request = format!(
                    "{method} /socket.io/?EIO=4&transport=polling{} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                    self.sid,
                    body.len()
                );
                connection.write_all(request.as_bytes()).await.unwrap();
                connection.read_to_string(&mut response).await.unwrap();
                response.split_once("\r\n\r\n").unwrap().1.to_owned()
            }

            async fn open_websocket(&self) -> DuplexStream {
                let mut connection = self.port.connect();
                let request = format!(
                    "GET /socket.io/?EIO=4&transport=websocket{} HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                     Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n",
                    self.sid
                );
                connection.write_all(request.as_bytes()).await.unwrap();
                let mut response = [0; 1000];
                assert!(
                    connection.read(&mut response).await.unwrap() > 0
                        && response.starts_with(b"HTTP/1.1 101")
                );
                connection
            }
        }

        #[test]
        fn neither_an_upgrade_after_one_poll_nor_a_poll_during_the_probe_is_delayed() {
            simulate(async |_, [node]| {
                let client = Client::connect(&node, 1).await;
                assert!(client.request("GET", "").await.ends_with(r#"42["hello","x"]"#));
                let began = Instant::now();
                let mut websocket = client.open_websocket().await;
                let probe = async {
                    sleep(Duration::from_millis(5)).await;
                    websocket.write_all(PROBE).await.unwrap();
                };
                assert_eq!(tokio::join!(client.request("GET", ""), probe).0, "6");
                assert!(began.elapsed() < USUAL_START / 2, "{:?}", began.elapsed());
            });
        }

        #[test]
        fn a_packet_that_is_parked_behind_a_small_response_arrives_with_it() {
            simulate(async |_, [node]| {
                let client = Client::connect(&node, 200_000).await;
                let packets = client.request("GET", "").await;
                assert!(packets.contains("40{") && packets.ends_with("xx\"]"), "{packets:.100}");
                assert!(packets.len() > 200_000);
            });
        }
    }

    #[test]
    fn binary_packets_count_with_their_decoded_size() {
        assert_eq!(payload_bytes(b"42[\"a\"]\x1ebAAAAAAAA\x1e2"), 7 + 6 + 1);
    }
}
