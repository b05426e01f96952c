//! Passes requests and WebSockets of clients on to the server that has their session.
//!
//! JavaScript gets the answers to requests as messages, but not the data of a WebSocket: a task copies that between the connection of the
//! client and the other server.

pub(super) mod accept;

use std::borrow::Cow;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName};
use axum::response::Response;
use serde_json::{Map, Value, from_str, json};
use tokio::io::AsyncWriteExt;
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::sockets::{Connection, Socket, open, pair};
use super::{JsQueue, Result};
use crate::base::tasks;
use crate::engine::forwarding::{STALL_TIME, count_stuck, splice};
use crate::engine::router::Router;
use crate::node::Node;
use crate::peers::peer::count;

/// A request or a WebSocket whose session another server has. It ends when this is dropped.
pub struct ForwardedRequest {
    wants_more: Arc<Notify>,
    /// Takes the connection of a client that asks for a WebSocket, and what it has sent after its request.
    client_sender: Option<oneshot::Sender<(Socket, Vec<u8>)>>,
    task: AbortHandle,
}

impl Drop for ForwardedRequest {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ForwardedRequest {
    /// Asks for the next part of a long answer.
    pub fn more(&self) {
        self.wants_more.notify_one();
    }

    /// Connects a client with its WebSocket, once the other server has answered. `early` is what the client has sent after its request.
    /// Without its `connection`, returns the descriptor of a socket for its data.
    ///
    /// # Errors
    /// This process has too many open files. JavaScript also gets a message that the request has failed.
    pub fn connect(
        &mut self,
        connection: Option<io::Result<Connection>>,
        early: Vec<u8>,
    ) -> io::Result<Option<i32>> {
        // If this function fails, `client_sender` is dropped, and the task notices that.
        let client_sender = self.client_sender.take();
        let (socket, other) = match connection {
            Some(connection) => (open(connection?)?, None),
            None => pair().map(|(near, far)| (near, Some(far)))?,
        };
        // Fails if the WebSocket has ended.
        client_sender.map(|client_sender| client_sender.send((socket, early)));
        Ok(other)
    }
}

/// Where the answers to a request go: they contain its number.
pub struct RequestOrigin {
    pub number: u32,
    /// The address of the client.
    pub client: Option<SocketAddr>,
    pub js_queue: Arc<dyn JsQueue>,
}

impl RequestOrigin {
    fn send(&self, mut header: Value, part: &[u8]) {
        header["detour"] = self.number.into();
        self.js_queue.put(&header.to_string(), part, true);
    }
}

/// Passes a request on to the server that its session id names. `head` is a list in JSON: the method, the address, and names and values of
/// headers. The characters are bytes.
///
/// JavaScript gets the status and headers of the answer with the first part of its body, and each further part when it asks for
/// [`more`](Detour::more). Must be called in the runtime of the server.
pub fn forward(
    node: Option<&Node>,
    id: String,
    head: &str,
    body: Vec<u8>,
    origin: RequestOrigin,
) -> ForwardedRequest {
    let forwarder = node.map(|node| Arc::clone(node.detours()));
    let wants_more = Arc::<Notify>::default();
    let (request, wanted) = (request(head, body), Arc::clone(&wants_more));
    let task = tasks::spawn(async move {
        let forwarding = async {
            let forwarder = forwarder.ok_or("this server has stopped")?;
            let (_, owner) = forwarder.ids.read(&id).ok_or("the id names no server")?;
            let response = forwarder.forward(owner, id, origin.client, request?).await?;
            // So that a slow client does not keep this server running.
            let router = Arc::downgrade(&forwarder.router);
            drop(forwarder);
            send_response(response, &origin, &wanted, &router).await
        };
        if let Err(error) = forwarding.await {
            tracing::debug!(error, "the detour of a request has failed");
            origin.send(json!({ "failed": true }), &[]);
        }
    });
    ForwardedRequest { wants_more, client_sender: None, task: task.abort_handle() }
}

fn request(head: &str, body: Vec<u8>) -> Result<Request> {
    let texts: Vec<Cow<'_, str>> = from_str(head)?;
    let [method, address, headers @ ..] = &texts[..] else { return Err("no whole request".into()) };
    let mut request = Request::builder().method(&**method).uri(&**address);
    for [name, value] in headers.as_chunks().0 {
        // Those with a colon are the parts of a request over HTTP/2. hyper counts the bytes of the body itself.
        if !name.starts_with(':') && !name.eq_ignore_ascii_case("content-length") {
            let value: Vec<u8> = value.chars().map(|byte| byte as u8).collect();
            request = request.header(&**name, value);
        }
    }
    Ok(request.body(Body::from(body))?)
}

/// The headers of an answer, by their names. The values are lists, and their characters are bytes.
fn headers_of(header_map: &HeaderMap) -> Value {
    let mut headers = Map::new();
    for (name, value) in header_map {
        let value: String = value.as_bytes().iter().copied().map(char::from).collect();
        let values = headers.entry(title_case(name)).or_insert_with(|| json!([]));
        values.as_array_mut().expect("a list").push(value.into());
    }
    headers.into()
}

/// Some clients only know the usual form of names, as in `Content-Length`.
fn title_case(name: &HeaderName) -> String {
    let mut is_first = true;
    let letter = |letter: char| {
        let form = if is_first { letter.to_ascii_uppercase() } else { letter };
        is_first = letter == '-';
        form
    };
    name.as_str().chars().map(letter).collect()
}

/// Passes the request for a WebSocket on to the server that its session id names. When that answers, JavaScript has to call
/// [`connect`](Detour::connect). It also hears of the end. Must be called in the runtime of the server.
pub fn forward_upgrade(
    node: Option<&Node>,
    id: String,
    request: Vec<u8>,
    origin: RequestOrigin,
) -> ForwardedRequest {
    let forwarder = node.map(|node| Arc::clone(node.detours()));
    let (client_sender, client) = oneshot::channel::<(Socket, Vec<u8>)>();
    let task = tasks::spawn(async move {
        let upgrade = async {
            let forwarder = forwarder.ok_or("this server has stopped")?;
            let (_, owner) = forwarder.ids.read(&id).ok_or("the id names no server")?;
            let (stream, response) = forwarder.upgrade(owner, origin.client, &request).await?;
            Ok::<_, String>((stream, response, Arc::downgrade(&forwarder.router)))
        };
        match upgrade.await {
            Ok((mut stream, response, router)) => {
                origin.send(json!({ "more": true }), &[]);
                let Ok((mut client, early)) = client.await else {
                    router.upgrade().iter().for_each(|router| count(&router.counters.detours_failed, 1));
                    return origin.send(json!({ "failed": true }), &[]);
                };
                let begun = async {
                    client.write_all(&response).await?;
                    stream.write_all(&early).await
                };
                if begun.await.is_ok() && !splice(client, stream).await.unwrap_or(true) {
                    count_stuck(&router);
                }
                origin.send(json!({ "more": false }), &[]);
            }
            Err(error) => {
                tracing::debug!(error, "the detour of a WebSocket has failed");
                origin.send(json!({ "failed": true }), &[]);
            }
        }
    });
    ForwardedRequest {
        wants_more: Arc::default(),
        client_sender: Some(client_sender),
        task: task.abort_handle(),
    }
}

/// Tells JavaScript the answer, the next part whenever it wants more.
async fn send_response(
    response: Response,
    origin: &RequestOrigin,
    wants_more: &Notify,
    router: &Weak<Router>,
) -> Result<()> {
    let (head, mut body) = response.into_parts();
    let mut head = json!({ "status": head.status.as_u16(), "headers": headers_of(&head.headers) });
    loop {
        let part = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await.transpose()?;
        let is_last = part.is_none() || body.is_end_stream();
        head["more"] = (!is_last).into();
        origin.send(head, &part.and_then(|part| part.into_data().ok()).unwrap_or_default());
        if is_last {
            return Ok(());
        }
        timeout(STALL_TIME, wants_more.notified()).await.inspect_err(|_| count_stuck(router))?;
        head = json!({});
    }
}
