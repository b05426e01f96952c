//! One chat server: the web page, Socket.IO on a roomcast node, and the status endpoint.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::response::Html;
use axum::routing::get;
use bytes::Bytes;
use futures_core::Stream;
use futures_util::FutureExt;
use roomcast::socketioxide::ack::AckStream;
use roomcast::socketioxide::{AckSender, SocketIo, SocketRef, ordered, prepare};
use roomcast::status::StatusServer;
use roomcast::{Node, NodeBuilder, Present};
use serde::{Deserialize, Serialize};
use socketioxide::ParserError;
use socketioxide::extract::TryData;
use socketioxide::socket::Sid;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::BoxError;
use crate::rooms::Rooms;

/// The maximum number of rooms per client. Every server stores the rooms of all clients, so the number must be bounded.
const MAX_ROOMS: usize = 100;
/// The maximum length of a room name, in bytes.
const MAX_ROOM_BYTES: usize = 128;
/// The maximum length of a client name, in bytes.
const MAX_NAME_BYTES: usize = 100;
/// The maximum length of a message text, in bytes.
const MAX_TEXT_BYTES: usize = 4 * 1024;
/// The maximum size of an attachment, in bytes.
const MAX_DATA_BYTES: usize = 1 << 20;
/// How long clients have to acknowledge that they have seen a message.
const SEEN_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for disconnecting clients at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

const PAGE: &str = include_str!("index.html");

/// A running server.
pub(crate) struct Server {
    pub(crate) node: Node,
    /// The listen address for clients.
    pub(crate) http: SocketAddr,
    /// The address of the status endpoint.
    pub(crate) admin: SocketAddr,
    status: StatusServer,
    /// Dropping it begins the graceful shutdown.
    running: oneshot::Sender<()>,
    serving: JoinHandle<std::io::Result<()>>,
}

/// A message from a client.
#[derive(Deserialize)]
struct Message {
    room: String,
    #[serde(default)]
    text: String,
    #[serde(default, with = "attachment")]
    data: Option<Bytes>,
    /// If set, the sender is notified of how many members have seen the message.
    id: Option<u32>,
}

/// A message as delivered to every room member, including the sender.
#[derive(Serialize)]
struct Relayed<'a> {
    room: &'a str,
    text: &'a str,
    from: &'a str,
    /// The sender's name, if it has one. A recipient's member list may no longer have the sender, or not yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<&'a str>,
    node: &'a str,
    #[serde(skip_serializing_if = "Option::is_none", with = "attachment")]
    data: Option<Bytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u32>,
}

/// The name that a client has given itself.
#[derive(Clone)]
struct Name(Arc<str>);

/// An entry in a room's member list.
#[derive(Serialize)]
struct Person {
    name: String,
    node: String,
}

/// A read receipt, sent to the message's sender.
#[derive(Serialize)]
struct Seen {
    room: String,
    id: u32,
    by: u64,
    /// The number of room members that were asked, excluding the sender.
    of: u64,
}

/// The acknowledgement of every event.
#[derive(Serialize)]
struct Reply {
    ok: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Person {
    fn of(present: &Present) -> Self {
        // Without a grouping key, each entry has exactly one client.
        let client = &present.clients[0];
        Self { name: String::from_utf8_lossy(&client.data).into_owned(), node: client.node.to_string() }
    }
}

impl Server {
    /// Starts a node, and serves clients and its status.
    pub(crate) async fn start(builder: NodeBuilder, http: &str, admin: &str) -> Result<Self, BoxError> {
        // Bind before joining the cluster, so that a port conflict fails before other servers discover this one.
        let bind = async |addr: &str| {
            TcpListener::bind(addr).await.map_err(|error| format!("cannot listen on {addr}: {error}"))
        };
        let (clients, status) = (bind(http).await?, bind(admin).await?);
        let (http, admin) = (clients.local_addr()?, status.local_addr()?);
        let node = builder.start().await?;
        let server = roomcast::Server::builder().node(node.clone()).keep_missed().start().await?;
        let io = server.io().clone();
        // Tasks that push member and room lists to clients.
        let mut telling = JoinSet::new();
        let people = node.namespace("/")?.inform("people", |_| true);
        telling.spawn(async move {
            if let Err(error) = people.run(Person::of).await {
                tracing::error!(%error, "clients do not hear who is in their rooms");
            }
        });
        let rooms = Rooms::default();
        telling.spawn(rooms.clone().tell(node.clone(), io.clone()));
        let id = Arc::<str>::from(node.id().as_str());
        let on_connect = async move |socket: SocketRef| {
            set_handlers(&socket, &id);
            socket.on_connect(async move |socket| rooms.greet(&socket));
        };
        io.ns("/", prepare(on_connect)).await?;

        let status = roomcast::status::serve_on(&node, status)?;
        let page = PAGE.replace("{{node}}", node.id().as_str());
        let routes = Router::new()
            .route("/", get(async move || Html(page)))
            .nest("/roomcast", roomcast::client::router());
        let (running, stopped) = oneshot::channel();
        let close = async move {
            telling.shutdown().await;
            let _ = timeout(CLOSE_TIMEOUT, io.close()).await;
        };
        let serve = server
            .routes(routes)
            .serve(clients)
            .with_graceful_shutdown(stopped.map(drop))
            .before_drain(close);
        Ok(Self { node, http, admin, status, running, serving: tokio::spawn(serve.into_future()) })
    }

    /// Disconnects clients, flushes the messages queued for other servers, and stops.
    pub(crate) async fn stop(self) {
        drop(self.running);
        if let Ok(Err(error)) = self.serving.await {
            tracing::error!(%error, "the server has failed");
        }
        self.node.stop().await;
        // The endpoint's task frees the port shortly after the drop, and a restart needs that port.
        drop(self.status);
        let freed = async {
            while TcpListener::bind(self.admin).await.is_err() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, freed).await;
    }
}

fn set_handlers(socket: &SocketRef, node: &Arc<str>) {
    // A reconnecting client first gets a replay of the room's missed messages. Only that case has to wait.
    let on_join = async |socket: SocketRef, room: TryData<String>, ack: AckSender| {
        let joined = match check_room(room) {
            Ok(room) => join(&socket, room).await,
            Err(error) => Err(error),
        };
        reply(ack, joined);
    };
    let on_leave = async |socket: SocketRef, room: TryData<String>, ack: AckSender| {
        reply(ack, check_room(room).map(|room| socket.leave(room)));
    };
    let on_name = async |socket: SocketRef, name: TryData<String>, ack: AckSender| {
        reply(ack, rename(&socket, name));
    };
    let node = Arc::clone(node);
    let on_message =
        async move |socket: SocketRef, io: SocketIo, message: TryData<Message>, ack: AckSender| {
            let from = socket.id;
            let message = message.0.map_err(|error| unreadable(&error)).and_then(check);
            let (result, asked) = match message.and_then(|message| relay(&io, &socket, &node, message)) {
                Ok(asked) => (Ok(()), asked),
                Err(error) => (Err(error), None),
            };
            reply(ack, result);
            // The task holds no socket, as the sender may disconnect, and a shutdown does not wait for it.
            if let Some(asked) = asked {
                tokio::spawn(async move { asked.tell(&io, from).await });
            }
        };
    socket.on("join", ordered(on_join));
    socket.on("leave", ordered(on_leave));
    socket.on("name", ordered(on_name));
    socket.on("message", ordered(on_message));
}

/// Sets a client's name. All members of its rooms are notified.
fn rename(socket: &SocketRef, name: TryData<String>) -> Result<(), String> {
    let name = name.0.map_err(|error| unreadable(&error))?;
    let name = name.trim().to_owned();
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("the name has {} bytes, the limit is {MAX_NAME_BYTES}", name.len()));
    }
    socket.extensions.insert(Name(name.as_str().into()));
    socket.set_data(name).map_err(|error| error.to_string())
}

/// Joins a room, unless the client has reached its room limit.
async fn join(socket: &SocketRef, room: String) -> Result<(), String> {
    let rooms = socket.rooms();
    if rooms.len() >= MAX_ROOMS && !rooms.iter().any(|joined| *joined == room) {
        return Err(format!("already in {} rooms, the limit is {MAX_ROOMS}: leave one first", rooms.len()));
    }
    // The client is notified if the replay is incomplete.
    let _ = socket.rejoin(room).await;
    Ok(())
}

/// Sends a message to everyone in its room, on every server. If it has an id, also requests acknowledgements for a read receipt.
fn relay(io: &SocketIo, sender: &SocketRef, node: &str, message: Message) -> Result<Option<Asked>, String> {
    let Message { room, text, data, id } = message;
    let name = sender.extensions.get::<Name>();
    let name = name.as_ref().map(|Name(name)| &**name).filter(|name| !name.is_empty());
    let relayed = Relayed { room: &room, text: &text, from: sender.id.as_str(), name, node, data, id };
    // In an `ordered` handler, an emit completes on the first poll.
    match io.to(room.clone()).emit("message", &relayed).now_or_never() {
        // A member whose connection is full or closing is not an error for the sender.
        None | Some(Ok(()) | Err(socketioxide::BroadcastError::Socket(_))) => {}
        Some(Err(error)) => return Err(error.to_string()),
    }
    let Some(id) = id else { return Ok(None) };
    // A separate event, because messages with acknowledgements are not replayed to reconnecting members.
    let members = io.to(room.clone()).timeout(SEEN_TIMEOUT);
    let asked = members.emit_with_ack("seen?", &room).now_or_never();
    let acks = asked.transpose().map_err(|error| error.to_string())?;
    Ok(acks.map(|acks| Asked { room, id, acks }))
}

/// A pending read receipt.
struct Asked {
    room: String,
    id: u32,
    /// Whether each member has seen it.
    acks: AckStream<bool>,
}

impl Asked {
    /// Collects the members' acknowledgements, then sends the read receipt to the sender.
    async fn tell(self, io: &SocketIo, from: Sid) {
        let Self { room, id, acks } = self;
        let (mut by, mut of) = (0, 0);
        let mut acks = pin!(acks);
        while let Some((member, seen)) = poll_fn(|cx| acks.as_mut().poll_next(cx)).await {
            if member != from {
                of += 1;
                by += u64::from(seen.is_ok_and(|seen| seen));
            }
        }
        if let Some(sender) = io.get_socket(from) {
            let _ = sender.emit("seen", &Seen { room, id, by, of });
        }
    }
}

fn check(message: Message) -> Result<Message, String> {
    check_room(TryData(Ok(message.room.clone())))?;
    let text_len = message.text.len();
    if text_len > MAX_TEXT_BYTES {
        return Err(format!("the text has {text_len} bytes, the limit is {MAX_TEXT_BYTES}"));
    }
    let data_len = message.data.as_ref().map_or(0, Bytes::len);
    if data_len > MAX_DATA_BYTES {
        return Err(format!("the data has {data_len} bytes, the limit is {MAX_DATA_BYTES}"));
    }
    Ok(message)
}

fn check_room(room: TryData<String>) -> Result<String, String> {
    let room = room.0.map_err(|error| unreadable(&error))?;
    match room.len() {
        0 => Err("the room has no name".to_owned()),
        _ if room.trim() != room => Err("the name of the room begins or ends with a space".to_owned()),
        1..=MAX_ROOM_BYTES => Ok(room),
        len => Err(format!("the name of the room has {len} bytes, the limit is {MAX_ROOM_BYTES}")),
    }
}

fn unreadable(error: &ParserError) -> String {
    format!("the event is not understood: {error}")
}

fn reply(ack: AckSender, result: Result<(), String>) {
    let error = result.err();
    // Sending fails if the client has already disconnected.
    let _ = ack.send(&Reply { ok: error.is_none(), error });
}

/// Optional binary data. The common parser converts bytes to and from packet attachments, but not inside an `Option`.
mod attachment {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(data: &Option<Bytes>, serializer: S) -> Result<S::Ok, S::Error> {
        data.as_ref().unwrap_or(&Bytes::new()).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Bytes>, D::Error> {
        Bytes::deserialize(deserializer).map(Some)
    }
}
