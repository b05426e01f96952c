//! Forwards client requests and WebSockets from Node.js to the server that owns their session.
//!
//! The binding receives responses as queue messages, one chunk at a time. For a WebSocket, a task splices the stream to the owner to the
//! client's connection, so its data bypasses the binding. If the task cannot take over that connection, a pipe stands in.

pub(super) mod accept;
pub(super) mod browsers;
pub(super) mod exchanges;
pub(super) mod head;
pub(super) mod pipes;
pub(super) mod polls;
pub(super) mod sockets;

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};

use axum::body::{Body, HttpBody};
use axum::http::{HeaderMap, HeaderName, StatusCode};
use axum::response::Response;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tokio_util::either::Either;

use self::head::Head;
use self::pipes::Pipe;
use self::sockets::{Connection, Socket, open};
use super::messages::{Message, ResponsePart};
use super::{Queue, Result};
use crate::base::ids::InstanceId;
use crate::base::tasks;
use crate::engine::forwarding::address::ClientAddress;
use crate::engine::forwarding::flush::Flush;
use crate::engine::forwarding::receipts::Receipt;
use crate::engine::forwarding::upgrades::{PendingUpgrade, UpgradeRequest};
use crate::engine::forwarding::{Forwarder, STALL_TIME, Stream, count_stalled, splice};
use crate::engine::router::Router;
use crate::node::Node;
use crate::serve::connections::hang_up::{Closable, HangUp, hang_up_timeout};

/// The task's connection to the client of a WebSocket.
type Client = Either<Socket, DuplexStream>;

/// A request or WebSocket that is being forwarded to the session's owner. Dropping it aborts the forwarding.
pub struct ForwardedRequest {
    wants_more: Arc<Notify>,
    /// For a WebSocket upgrade: hands the task the client's connection, and the bytes that the client sent after its request.
    client_sender: Option<oneshot::Sender<(Client, Vec<u8>)>>,
    /// For a WebSocket: its request to end gracefully, and the channel for it.
    hang_up: Option<(HangUp, Option<oneshot::Sender<HangUp>>)>,
    /// For a WebSocket, until its client is connected.
    upgrade: Option<PendingUpgrade>,
    task: AbortHandle,
}

impl Drop for ForwardedRequest {
    fn drop(&mut self) {
        self.task.abort();
        if self.hang_up.as_ref().is_some_and(|(hang_up, _)| hang_up.unconfirmed() > 0) {
            tracing::info!("closed a client that has not confirmed its last messages");
        }
    }
}

impl ForwardedRequest {
    fn new(wants_more: Arc<Notify>, task: AbortHandle) -> Self {
        Self { wants_more, client_sender: None, hang_up: None, upgrade: None, task }
    }

    /// Requests the next chunk of a long response. After the last chunk, reports that the response has been written.
    pub fn more(&self) {
        self.wants_more.notify_one();
    }

    /// Ends a WebSocket when its client has read the last messages. The binding is notified as of any end. If the upgrade is still pending
    /// and is then aborted, the session ends.
    pub fn hang_up(&mut self) {
        if let Some(upgrade) = &mut self.upgrade {
            upgrade.is_draining = true;
        }
        if let Some((hang_up, closer)) = &mut self.hang_up
            && let Some(closer) = closer.take()
        {
            // Fails if the WebSocket has ended.
            let _ = closer.send(hang_up.clone());
        }
    }

    /// Connects a client to its WebSocket, once the owner has responded. `early` holds the bytes that the client sent after its request.
    ///
    /// # Errors
    /// This process has too many open files. The binding also gets a message that the request has failed.
    pub fn connect(&mut self, connection: io::Result<Connection>, early: Vec<u8>) -> io::Result<()> {
        // If this function fails, `client_sender` is dropped, and the task notices that.
        let client_sender = self.client_sender.take();
        let socket = open(connection?)?;
        self.end_upgrade();
        // Fails if the WebSocket has ended.
        client_sender.map(|client_sender| client_sender.send((Either::Left(socket), early)));
        Ok(())
    }

    /// Like [`connect`](Self::connect), but returns a pipe for the client's data. Its signals contain `number`.
    pub fn connect_pipe(&mut self, number: u64, queue: &Arc<Queue>, early: Vec<u8>) -> Pipe {
        let (near, pipe) = Pipe::pair(number, queue);
        self.end_upgrade();
        if let Some(client_sender) = self.client_sender.take() {
            // Fails if the WebSocket has ended. The binding then reads EOF.
            let _ = client_sender.send((Either::Right(near), early));
        }
        pipe
    }

    fn end_upgrade(&mut self) {
        if let Some(upgrade) = self.upgrade.take() {
            upgrade.succeed();
        }
    }
}

/// The binding's side of a forwarded request. Messages about the request contain its number.
pub struct RequestOrigin {
    pub number: u32,
    /// The address of the client.
    pub client: Option<ClientAddress>,
    pub queue: Arc<Queue>,
}

impl RequestOrigin {
    fn send(&self, part: ResponsePart, data: &[u8]) {
        self.queue.put(&Message::Detour { detour: self.number, part }, data);
    }

    /// Responds in place of the owner, to a request that cannot be forwarded as it is.
    fn refuse(self, status: StatusCode) -> ForwardedRequest {
        let response = ResponsePart::First { status: status.as_u16(), headers: json!({}), more: false };
        ForwardedRequest::new(
            Arc::default(),
            tasks::spawn(async move { self.send(response, &[]) }).abort_handle(),
        )
    }
}

/// Forwards a request to the owner encoded in its session id. `head` is a JSON list: the method, the URL, and alternating header names and
/// values. Each character stands for one byte.
///
/// The binding gets the response status and headers with the first body chunk, and each further chunk when it calls
/// [`more`](ForwardedRequest::more). Must be called in the server's runtime.
pub fn forward(
    node: Option<&Node>,
    id: String,
    head: &str,
    body: Vec<u8>,
    origin: RequestOrigin,
) -> ForwardedRequest {
    let request = match Head::from_json(head).and_then(|head| head.with_body(Body::from(body))) {
        Ok(request) => request,
        Err(status) => return origin.refuse(status),
    };
    let forwarder = node.map(|node| Arc::clone(node.forwarder()));
    let wants_more = Arc::<Notify>::default();
    let wanted = Arc::clone(&wants_more);
    let task = tasks::spawn(async move {
        let forwarding = async {
            let forwarder = forwarder.ok_or("this server has stopped")?;
            let id = forwarder.ids.respell(&id).into_owned();
            let (_, owner) = forwarder.ids.read(&id).ok_or("the session id encodes no owner")?;
            let response = forwarder.forward(owner, id, origin.client, request).await?;
            // So that a slow client does not keep this server running.
            let router = Arc::downgrade(&forwarder.router);
            drop(forwarder);
            send_response(response, &origin, &wanted, &router).await
        };
        if let Err(error) = forwarding.await {
            tracing::debug!(error, "failed to forward a request");
            origin.send(ResponsePart::Failed { failed: true }, &[]);
        }
    });
    ForwardedRequest::new(wants_more, task.abort_handle())
}

/// Response headers by name. The values are lists of strings, in which each character stands for one byte.
fn headers_of(header_map: &HeaderMap) -> Value {
    let mut headers = Map::new();
    for (name, value) in header_map {
        let value: String = value.as_bytes().iter().copied().map(char::from).collect();
        let values = headers.entry(title_case(name)).or_insert_with(|| json!([]));
        values.as_array_mut().expect("a list").push(value.into());
    }
    headers.into()
}

/// Some clients only recognize title-case header names, as in `Content-Length`.
fn title_case(name: &HeaderName) -> String {
    let mut is_first = true;
    let letter = |letter: char| {
        let form = if is_first { letter.to_ascii_uppercase() } else { letter };
        is_first = letter == '-';
        form
    };
    name.as_str().chars().map(letter).collect()
}

/// Forwards a WebSocket upgrade request to the owner encoded in its session id. `head` is as in [`forward`]. When the owner responds, the
/// binding must call [`connect`](ForwardedRequest::connect). It is also notified when the WebSocket closes. If the request cannot be forwarded
/// as it is, the binding gets a status instead. Must be called in the server's runtime.
pub fn forward_upgrade(
    node: Option<&Node>,
    id: String,
    head: &str,
    origin: RequestOrigin,
) -> ForwardedRequest {
    let (request, head) = match Head::from_json(head).and_then(|head| Ok((head.to_upgrade()?, head))) {
        Ok(checked) => checked,
        Err(status) => return origin.refuse(status),
    };
    let route = node.and_then(|node| {
        let forwarder = Arc::clone(node.forwarder());
        let id = forwarder.ids.respell(&id).into_owned();
        let (_, owner) = forwarder.ids.read(&id)?;
        Some((forwarder, owner, id))
    });
    let pending = route.clone().map(|(forwarder, owner, id)| {
        let (uri, headers) = (head.target().into_owned(), head.headers);
        PendingUpgrade::begin(&forwarder, UpgradeRequest { owner, id, client: origin.client, uri, headers })
    });
    let client = origin.client;
    let upgrade = async move {
        let (forwarder, owner, id) =
            route.ok_or("this server has stopped, or the session id encodes no owner")?;
        let (stream, response) = Box::pin(forwarder.upgrade(owner, &id, client, &request)).await?;
        Ok((stream, response, Flush::new(&forwarder, owner, id), Arc::downgrade(&forwarder)))
    };
    splice_upgrade(node, upgrade, pending, origin)
}

/// Like [`forward_upgrade`], over a keyed stream that its holder has accepted.
pub(super) fn forward_keyed_upgrade(
    node: Option<&Node>,
    (holder, stream): (InstanceId, Stream),
    head: &str,
    origin: RequestOrigin,
) -> ForwardedRequest {
    let request = match Head::from_json(head).and_then(|head| head.to_upgrade()) {
        Ok(request) => request,
        Err(status) => return origin.refuse(status),
    };
    let forwarder = node.map(|node| Arc::clone(node.forwarder()));
    let upgrade = async move {
        let forwarder = forwarder.ok_or("this server has stopped")?;
        let (stream, response) = forwarder.upgrade_over(stream, &request).await?;
        Ok((stream, response, Flush::new(&forwarder, holder, String::new()), Arc::downgrade(&forwarder)))
    };
    splice_upgrade(node, upgrade, None, origin)
}

/// A stream whose upgrade the other server has answered, and the first bytes of that response.
type Upgraded = (Stream, Vec<u8>, Arc<Flush>, Weak<Forwarder>);

fn splice_upgrade(
    node: Option<&Node>,
    upgrade: impl Future<Output = std::result::Result<Upgraded, String>> + Send + 'static,
    pending: Option<PendingUpgrade>,
    origin: RequestOrigin,
) -> ForwardedRequest {
    let upgrade = Box::pin(upgrade);
    let (client_sender, client) = oneshot::channel::<(Client, Vec<u8>)>();
    let (closer, closing) = oneshot::channel();
    let task = tasks::spawn(async move {
        match upgrade.await {
            Ok((mut stream, response, flush, forwarder)) => {
                origin.send(ResponsePart::Next { more: true }, &[]);
                let Ok((client, early)) = client.await else {
                    if let Some(forwarder) = forwarder.upgrade() {
                        forwarder.failed();
                        forwarder.warn_of_failure(&"this process has too many open files");
                    }
                    return origin.send(ResponsePart::Failed { failed: true }, &[]);
                };
                if let (Either::Left(_), Some(forwarder)) = (&client, forwarder.upgrade()) {
                    forwarder.flushes.detach(&flush);
                }
                let mut client = Closable::new(client, closing);
                client.flush = Some(flush);
                let has_begun = client.write_all(&response).await.is_ok();
                // If the owner has closed already, the client still gets the rest of its response.
                let _ = stream.write_all(&early).await;
                drop((response, early));
                let far_end = stream.far_end();
                if has_begun
                    && !splice(client, stream, Some(far_end)).await.unwrap_or(true)
                    && let Some(forwarder) = forwarder.upgrade()
                {
                    count_stalled(&Arc::downgrade(&forwarder.router));
                }
                origin.send(ResponsePart::Next { more: false }, &[]);
            }
            Err(error) => {
                tracing::debug!(error, "failed to forward a WebSocket");
                origin.send(ResponsePart::Failed { failed: true }, &[]);
            }
        }
    });
    ForwardedRequest {
        wants_more: Arc::default(),
        client_sender: Some(client_sender),
        hang_up: node.map(|node| (HangUp::new(hang_up_timeout(node.config())), Some(closer))),
        upgrade: pending,
        task: task.abort_handle(),
    }
}

/// Streams a response to the binding with backpressure: each further chunk waits for `wants_more`.
async fn send_response(
    mut response: Response,
    origin: &RequestOrigin,
    wants_more: &Arc<Notify>,
    router: &Weak<Router>,
) -> Result<()> {
    let mut receipt = Receipt::take(&mut response);
    let (head, mut body) = response.into_parts();
    let mut head = Some(head);
    loop {
        let part = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await.transpose()?;
        let is_last = part.is_none() || body.is_end_stream();
        let header = match head.take() {
            Some(head) => ResponsePart::First {
                status: head.status.as_u16(),
                headers: headers_of(&head.headers),
                more: !is_last,
            },
            None => ResponsePart::Next { more: !is_last },
        };
        if is_last && let Some(receipt) = receipt.take() {
            // In a task of its own, because the binding's garbage collector may abort this one right after the report.
            let written = Arc::clone(wants_more);
            tasks::spawn(async move {
                if timeout(STALL_TIME, written.notified()).await.is_ok() {
                    receipt.confirm();
                }
            });
        }
        origin.send(header, &part.and_then(|part| part.into_data().ok()).unwrap_or_default());
        if is_last {
            return Ok(());
        }
        timeout(STALL_TIME, wants_more.notified()).await.inspect_err(|_| count_stalled(router))?;
    }
}
