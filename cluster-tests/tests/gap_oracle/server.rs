//! A Socket.IO server with replay on a simulated node, and the connections of its clients.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::serve::Listener;
use futures_util::{SinkExt, StreamExt};
use parking_lot::Mutex;
use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr, SocketRef};
use roomcast::{FlushError, Node};
use serde_json::{Value, json};
use socketioxide::SocketIo;
use socketioxide::extract::Data;
use socketioxide::handler::ConnectHandler;
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message;

/// The application's database: the rooms that each user joins when it connects.
pub(super) type Memberships = Arc<Mutex<BTreeMap<u64, Vec<String>>>>;

/// The flushes that have ended, each with the id that followed its messages. A waiting flush holds a reference.
pub(super) type FlushResults = Arc<Mutex<Vec<(usize, Result<(), FlushError>)>>>;

/// The namespace of each server's client without replay, which gets the ids of the emitters' messages.
pub(super) const PLAIN: &str = "/plain";

/// A command from the test to a server.
pub(super) enum Command {
    /// Emits the event `said` with an id and `bytes` bytes of padding. An empty room list addresses everybody.
    Say {
        rooms: Vec<String>,
        /// Only for [`Source::Adapter`].
        except: Option<String>,
        id: usize,
        bytes: usize,
        source: Source,
    },
    /// Flushes the messages before this id, and reports the result.
    Flush {
        until: usize,
        results: FlushResults,
    },
    /// Counts the clients of the cluster, and reports whether all servers have responded.
    Ask(oneshot::Sender<bool>),
    /// `socketsJoin` for the sockets of a user.
    Add {
        user: u64,
        room: String,
    },
    /// `socketsLeave` for the sockets of a user.
    Remove {
        user: u64,
        room: String,
    },
    Connect(Connection),
    /// Drains and stops, and then sets the flag.
    Drain(watch::Sender<bool>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Adapter,
    /// The native API, as for HTTP.
    Event,
    /// A second Socket.IO server without replay.
    Unkept,
    Emitter,
}

/// A client's connection. It runs on its server, and ends when `send` is closed.
pub(super) struct Connection {
    pub(super) auth: Value,
    /// Events from the client.
    pub(super) send: mpsc::UnboundedReceiver<Value>,
    /// Packets for the client. While this is full, the client does not read.
    pub(super) packets: mpsc::Sender<String>,
}

/// Accepts in-memory connections for a simulated server.
struct Connections(mpsc::UnboundedReceiver<DuplexStream>);

impl Listener for Connections {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        match self.0.recv().await {
            Some(connection) => (connection, ()),
            None => pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts the server, with a buffer of `buffer` messages per client. Returns once it has bootstrapped.
pub(super) async fn serve(
    node: Node,
    memberships: Memberships,
    buffer: usize,
    plain: Arc<Mutex<Vec<usize>>>,
) -> mpsc::UnboundedSender<Command> {
    // Pings would end the connections of clients that do not read.
    let builder = || SocketIo::builder().max_buffer_size(buffer).ping_interval(Duration::from_secs(100_000));
    let adapter = RoomcastAdapterCtr::new(&node);
    let (layer, io) =
        builder().with_adapter::<RoomcastAdapter<_>>(adapter.clone().keep_missed()).build_layer();
    let (_, unkept) = builder().with_adapter::<RoomcastAdapter<_>>(adapter).build_layer();
    let connected = move |socket: SocketRef, Data(auth): Data<Value>| async move {
        socket.on("open", async |socket: SocketRef, Data(room): Data<String>| _ = socket.rejoin(room).await);
        let rooms = || memberships.lock()[&auth["user"].as_u64().unwrap()].clone();
        if auth["has_quick_handler"] == true {
            let (socket, rooms) = (socket.clone(), rooms());
            tokio::spawn(async move { socket.rejoin(rooms).await });
            return;
        }
        let Some(pause_ms) = auth["loop_pause_ms"].as_u64() else {
            socket.rejoin(rooms()).await;
            return;
        };
        for room in rooms() {
            if rooms().contains(&room) {
                socket.rejoin(room).await;
            }
            if pause_ms > 0 {
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            }
        }
    };
    io.ns("/", connected.with(async |_: SocketRef| Ok::<_, Infallible>(()))).await.unwrap();
    unkept.ns("/", async || {}).await.unwrap();
    let (accept, connections) = mpsc::unbounded_channel();
    tokio::spawn(async { axum::serve(Connections(connections), Router::new().layer(layer)).await });
    let (commands, mut next) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let native = node.namespace("/").unwrap();
        let record = move |id: bytes::Bytes| plain.lock().push(serde_json::from_slice(&id).unwrap());
        let _client = node.namespace(PLAIN).unwrap().connect(record);
        while let Some(command) = next.recv().await {
            match command {
                Command::Say { rooms, except, id, bytes, source } => {
                    let (data, io) =
                        ((id, ".".repeat(bytes)), if source == Source::Unkept { &unkept } else { &io });
                    match (source, rooms.is_empty()) {
                        (Source::Event, false) => _ = native.to(&rooms).emit_event("said", &data).unwrap(),
                        (Source::Event, true) => _ = native.all().emit_event("said", &data).unwrap(),
                        (_, false) => {
                            _ = io.to(rooms).except(Vec::from_iter(except)).emit("said", &data).await
                        }
                        (_, true) => {
                            _ = io.broadcast().except(Vec::from_iter(except)).emit("said", &data).await
                        }
                    }
                }
                Command::Flush { until, results } => {
                    let node = node.clone();
                    tokio::spawn(async move {
                        let result = node.flush().await;
                        results.lock().push((until, result));
                    });
                }
                Command::Ask(result) => {
                    let plain = node.namespace(PLAIN).unwrap();
                    tokio::spawn(
                        async move { result.send(plain.all().count().await.unwrap().is_complete()) },
                    );
                }
                Command::Add { user, room } => io.to(format!("user {user}")).join(room).await.unwrap(),
                Command::Remove { user, room } => io.to(format!("user {user}")).leave(room).await.unwrap(),
                Command::Connect(connection) => {
                    let (near, far) = tokio::io::duplex(4096);
                    accept.send(far).unwrap();
                    tokio::spawn(run(near, connection));
                }
                Command::Drain(is_over) => {
                    let node = node.clone();
                    tokio::spawn(async move {
                        node.drain().await;
                        is_over.send_replace(true);
                    });
                }
            }
        }
    });
    commands
}

async fn run(stream: DuplexStream, Connection { auth, mut send, packets }: Connection) -> Option<()> {
    let (mut socket, _) =
        client_async("ws://server/socket.io/?EIO=4&transport=websocket", stream).await.ok()?;
    let _open = socket.next().await?;
    socket.send(Message::text(format!("40{auth}"))).await.ok()?;
    loop {
        let read = async { Some((packets.reserve().await.ok()?, socket.next().await?.ok()?)) };
        tokio::select! {
            event = send.recv() => socket.send(Message::text(format!("42{}", json!(event?)))).await.ok()?,
            read = read => match read? {
                (_, Message::Text(packet)) if packet == "2" => socket.send(Message::text("3")).await.ok()?,
                (permit, packet) => permit.send(packet.into_text().ok()?.to_string()),
            },
        }
    }
}
