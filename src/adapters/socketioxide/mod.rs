//! The socketioxide adapter, for rooms and broadcasts across all servers of the cluster. The [crate documentation](crate) has an example.
//!
//! Create the server with `roomcast::Server`. To set each part yourself, use [`RoomcastAdapterCtr::into_builder`] instead of
//! `SocketIo::builder()`. To [port a server](#compile-errors-of-a-port), also change its imports: this module provides [`SocketIo`],
//! [`AckSender`] and all other types that are generic over an adapter.
//!
//! In handlers, use this module's [`SocketRef`] instead of socketioxide's. Broadcasts go only to servers that have clients in their
//! rooms, yet as soon as its `join` returns, broadcasts from every server reach the socket. socketioxide does not notify its adapter
//! which socket joins a room. So if a handler joins or leaves a room through socketioxide's `SocketRef`, roomcast warns once and
//! subscribes this server to every broadcast of the namespace. No message is lost, but presence does not see the change.
//!
//! Every socketioxide operation works across the cluster: `emit_with_ack`, `join`, `leave`, `disconnect`, `rooms` and `fetch_sockets`,
//! for all sockets, for rooms and for a single remote socket. Joins, leaves and disconnections are ordered with broadcasts and do not
//! wait for other servers. A request completes when every server has responded, has left or does not have the namespace. Servers whose
//! responses are missing are logged.
//!
//! Serve the app with `roomcast::Server` or `roomcast::serve`, also with sticky sessions. Then an upgrade to a
//! WebSocket loses nothing, the connection of a client that has stopped reading is closed, and broadcasts for a slow client wait, up to
//! [`Config::client_memory_bytes`](crate::Config::client_memory_bytes) for all clients. This needs a connect handler or middleware that takes
//! this module's `SocketRef`.
//!
//! Otherwise socketioxide buffers `max_buffer_size` messages for a slow client and drops the rest. Its default of 128 is too small for the
//! burst that follows a short outage between two servers, so `into_builder` sets it to 4,096, and a server that keeps the default warns
//! once. Dropped messages are counted (`roomcast_client_drops_total`), and the first one is logged as an error.
//!
//! socketioxide connects a client before your connect handler runs, so the client's first events can arrive too early, above all if that
//! handler waits. Join rooms and register handlers in [`prepare`], as in the example. Async handlers run as separate tasks, which can overtake each other: wrap them
//! in [`ordered`]. While a client's disconnect handler runs, socketioxide ignores its request to reconnect to the namespace, and the
//! client waits forever. So move slow work out of that handler with `tokio::spawn`.
//!
//! Limit the state that clients can create. If clients choose room names, limit the number of rooms per client, because every server
//! stores them. socketioxide keeps a dynamic namespace forever, also if a client chose its name. While too many have clients, new ones
//! are rejected and logged, and the client gets no response.
//!
//! All servers must use the same parser. Broadcasts from a server with a different parser are dropped, and a warning is logged.
//!
//! # Compile errors of a port
//!
//! socketioxide's own types default to its local adapter. A handler that takes one causes E0277:
//!
//! ```compile_fail,E0277
//! use socketioxide::extract::SocketRef;
//!
//! async fn on_connect(socket: SocketRef) {}
//!
//! async fn add_namespace(io: roomcast::socketioxide::SocketIo) {
//!     _ = io.ns("/", on_connect).await;
//! }
//! ```
//!
//! A function or a field that has one causes E0308:
//!
//! ```compile_fail,E0308
//! use socketioxide::SocketIo;
//!
//! fn announce(io: &SocketIo) {}
//!
//! fn start(io: roomcast::socketioxide::SocketIo) {
//!     announce(&io);
//! }
//! ```
//!
//! In both cases, import the type from this module:
//!
//! ```
//! use roomcast::socketioxide::{SocketIo, SocketRef};
//!
//! async fn on_connect(socket: SocketRef) {}
//!
//! fn announce(io: &SocketIo) {}
//!
//! async fn start(io: SocketIo) {
//!     _ = io.ns("/", on_connect).await;
//!     announce(&io);
//! }
//! ```
//!
//! # Limits
//!
//! - Only broadcasts wait beyond `max_buffer_size`. Meanwhile `socket.emit` fails, and acknowledgements, `socket.emit_with_ack` and
//!   presence lists either overtake the waiting broadcasts or fail. The timeout of an acknowledged broadcast runs while it waits.
//! - `socket.volatile().emit` can arrive after newer messages, and so can all volatile messages without `roomcast::serve`.
//! - Without replay, another server's reaction to a broadcast with over 64 local recipients can reach one of them before the broadcast.
//! - A server does not announce its sockets' ids, so an emit to such an id goes to every server. If clients of other servers join a room
//!   with that name, the socket has to join it too.
//! - `fetch_sockets` and acknowledgements have only the first 16 characters of a Node.js socket's id, which are not a room. Use the methods
//!   of the fetched socket, or get the full id from the native API.
//!
//! This adapter cannot run beside socketioxide-redis. To migrate without downtime, run both groups of servers and relay what your handlers
//! emit: to the new servers with `POST /emit`, and to the old ones through a Redis channel to which one of them subscribes.

mod acks;
mod adapter;
mod admission;
mod aliases;
mod backlog;
mod batches;
mod callers;
mod connection;
mod disconnect;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod group;
mod in_order;
mod members;
mod ordered;
mod prepare;
mod preparing;
mod replay;
mod selection;
mod send;
mod serve;
mod sessions;
mod shared;
mod socket;
#[cfg(test)]
mod tests;
mod workarounds;

use std::pin::Pin;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};

use ::socketioxide::SocketIoConfig;
use parking_lot::Mutex;
use socketioxide_core::Uid;
use socketioxide_core::adapter::errors::AdapterError;
use socketioxide_core::adapter::{CoreLocalAdapter, Spawnable};
use tokio::runtime::Handle;

pub use self::acks::AckStream;
pub use self::aliases::{
    AckSender, BroadcastOperators, ConfOperators, RemoteSocket, Socket, SocketIo, SocketIoBuilder,
    SocketIoLayer, SocketIoService, ack,
};
use self::backlog::SocketBacklogs;
pub use self::in_order::in_order;
use self::members::RoomMembers;
pub use self::ordered::{Ordered, ordered};
pub use self::prepare::{Prepare, prepare};
pub use self::socket::SocketRef;
use crate::adapters::native::AskError;
use crate::base::clock::active::ActiveClock;
use crate::base::ids::{IdError, NamespaceId};
use crate::engine::backlog::UPGRADE_TIMEOUT;
use crate::engine::stats::counters::Warning;
use crate::engine::{Engine, Missing};
use crate::node::Node;
use crate::node::error::StartError;
use crate::peers::peer::count;
use crate::quic::wire::{Op, PayloadKind};

/// The `max_buffer_size` of [`RoomcastAdapterCtr::into_builder`], in messages.
const CLIENT_BUFFER: usize = 4096;

/// The adapter of a Socket.IO namespace on a server of the cluster.
///
/// A broadcast is delivered to local sockets first, then sent to the servers that have clients in its rooms, or to the selected socket's
/// server. Joins, leaves and disconnections take the same path, in order with broadcasts. None of them waits for another server.
///
/// Requests for acknowledgements, rooms and socket lists go to every server that has the namespace, unless `.local()` is set. Servers
/// whose responses are missing are logged.
///
/// An operation that is too large or names too many rooms fails with an [`AskError`] and has no effect on any server.
pub struct RoomcastAdapter<E> {
    local: CoreLocalAdapter<E>,
    ctr: RoomcastAdapterCtr,
    ns: NamespaceId,
    /// The id of the Socket.IO server.
    server: Uid,
    /// The payload format of this server's parser.
    kind: PayloadKind,
    /// Held while a socket joins or leaves rooms, so that it changes atomically with `local`. Take the replay lock before this one.
    members: Mutex<RoomMembers>,
    backlogs: SocketBacklogs,
    group: group::Group,
    me: OnceLock<Weak<Self>>,
    /// Why the namespace cannot be opened.
    rejected: Option<IdError>,
    /// The runtime in which the namespace was opened.
    runtime: Option<Handle>,
    /// The number of disconnections since the `reconcile` task started. 0 if that task is not running.
    disconnects: AtomicUsize,
}

/// The adapter type of a Socket.IO server in the cluster, and the default for the types in this module.
pub type Adapter = RoomcastAdapter<::socketioxide::adapter::Emitter>;

/// Creates the [`RoomcastAdapter`] of each namespace. Cheap to clone.
///
/// [`into_builder`](Self::into_builder) turns it into the builder of a Socket.IO server. `SocketIoBuilder::with_adapter` also accepts it,
/// but leaves `max_buffer_size` to you.
///
/// Each Socket.IO server needs its own [`Node`], because broadcasts do not reach another Socket.IO server on the same node.
#[derive(Clone)]
pub struct RoomcastAdapterCtr {
    engine: Arc<Engine>,
    warnings: Arc<Warnings>,
    /// Whether replay is enabled.
    has_replay: bool,
    /// Whether `into_builder` has set `max_buffer_size`, so that any other value is the application's choice.
    has_buffer_size: bool,
    /// Held while a namespace is added, so that the last one to open is the one that socketioxide keeps.
    opening: Arc<Mutex<()>>,
    /// Keeps the server running while an adapter needs it.
    node: Option<Node>,
}

/// The warnings of one Socket.IO server, which are rate-limited or logged once.
#[derive(Debug, Default)]
struct Warnings {
    client_drops: Warning,
    missing: Warning,
    left: Warning,
    unreadable: Warning,
    rejected: Warning,
    rejoin: Warning,
    settings: OnceLock<()>,
    bypassed: OnceLock<()>,
    unguarded: OnceLock<()>,
    unserved_drops: OnceLock<()>,
    /// Set by the first socket whose messages can wait beyond its buffer.
    has_backlogs: OnceLock<()>,
}

impl RoomcastAdapterCtr {
    /// Creates an adapter constructor for `node`.
    pub fn new(node: &Node) -> Self {
        Self { node: Some(node.clone()), ..Self::with_engine(node.engine()) }
    }

    /// Enables replay: a client that reconnects to any server receives the broadcasts that it has missed. Enable it on all servers. Join
    /// rooms with [`SocketRef::rejoin`], and use `keepUp` from the [browser client](crate::client). Other clients are unaffected.
    ///
    /// [`Config::missed`](crate::Config::missed) sets the retention time and size of the replay log. Messages to a single socket,
    /// volatile messages, `.local()` messages and messages with acknowledgements are not replayed.
    #[doc(alias = "replay")]
    #[must_use]
    pub fn keep_missed(self) -> Self {
        // Start the replay log now, because a dynamic namespace opens only with its first client. `init` reports the error.
        let _ = self.engine.replay.keep();
        Self { has_replay: true, ..self }
    }

    /// Returns socketioxide's builder with this adapter and the settings for a cluster. Use it instead of `SocketIo::builder()`.
    ///
    /// It sets `max_buffer_size` to 4,096 messages per client. socketioxide drops the messages beyond that size, and its default of 128
    /// is too small for the burst that follows a short outage between two servers. Messages use memory only while they are queued.
    ///
    /// ```no_run
    /// # async fn doc(node: roomcast::Node) -> Result<(), roomcast::StartError> {
    /// use std::time::Duration;
    ///
    /// use roomcast::socketioxide::{RoomcastAdapterCtr, SocketRef};
    ///
    /// let (layer, io) = RoomcastAdapterCtr::new(&node)
    ///     .keep_missed() // roomcast's options come first
    ///     .into_builder()
    ///     .ping_interval(Duration::from_secs(10)) // any option of socketioxide, also another `max_buffer_size`
    ///     .build_layer();
    /// io.ns("/", async |socket: SocketRef| socket.join("lobby")).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The HTTP server is not part of the builder. Add the `any_server` layer to it for session forwarding, and accept connections with
    /// `Connections::of` to disconnect stalled clients and to shut down gracefully.
    #[doc(alias = "builder", alias = "max_buffer_size", alias = "with_adapter")]
    #[must_use]
    pub fn into_builder(self) -> SocketIoBuilder {
        let ctr = Self { has_buffer_size: true, ..self };
        ::socketioxide::SocketIo::builder()
            .max_buffer_size(CLIENT_BUFFER)
            .upgrade_timeout(UPGRADE_TIMEOUT)
            .with_adapter(ctr)
    }

    fn with_engine(engine: &Arc<Engine>) -> Self {
        Self {
            engine: Arc::clone(engine),
            warnings: Arc::default(),
            has_replay: false,
            has_buffer_size: false,
            opening: Arc::default(),
            node: None,
        }
    }

    fn active(&self) -> Arc<ActiveClock> {
        Arc::clone(&self.engine.router.clock.active)
    }

    /// Counts messages that were dropped because client buffers were full. A message counts once per client.
    fn count_drops(&self, ns: &NamespaceId, messages: usize) {
        let router = &self.engine.router;
        count(&router.counters.client_drops, messages as u64);
        if messages == 0 {
            return;
        }
        // An error, because socketioxide's examples log nothing else.
        if self.warnings.has_backlogs.get().is_none() && self.warnings.unserved_drops.set(()).is_ok() {
            tracing::error!(
                node = %router.id, %ns, messages,
                "clients miss messages, because nothing holds them while their buffers are full: serve the app with `roomcast::serve` or \
                 `Server::listen`, and take `roomcast::socketioxide::SocketRef` in the connect handler or a middleware",
            );
        }
        if self.warnings.client_drops.is_due() {
            tracing::warn!(
                node = %router.id, %ns, messages,
                "clients missed messages because their buffers were full: raise `max_buffer_size` of \
                 the `SocketIoBuilder`, unless the clients are just slow; the metric roomcast_client_drops_total counts further drops",
            );
        }
    }

    /// Warns once if client buffers have socketioxide's default size, and if clients may send more than the cluster carries.
    /// socketioxide shows its settings only through a socket.
    fn check_settings(&self, config: &SocketIoConfig) {
        self.warnings.settings.get_or_init(|| {
            let config = &config.engine_config;
            let max_buffer_size = config.max_buffer_size;
            if !self.has_buffer_size && max_buffer_size == SocketIoConfig::default().engine_config.max_buffer_size {
                tracing::warn!(
                    node = %self.engine.router.id, max_buffer_size,
                    "client buffers have socketioxide's default size, so clients miss messages in a larger burst: create the server \
                     with `RoomcastAdapterCtr::new(&node).into_builder()` instead of `SocketIo::builder()`",
                );
            }
            let upload = ("max_payload", usize::try_from(config.max_payload).unwrap_or(usize::MAX));
            if let Some(warning) =
                self.node.as_ref().and_then(|node| node.config().upload_warning(upload, None))
            {
                tracing::warn!(node = %self.engine.router.id, "{warning}");
            }
        });
    }

    fn warn_of_unguarded_upgrade(&self) {
        self.warnings.unguarded.get_or_init(|| {
            tracing::warn!(
                node = %self.engine.router.id,
                "a client can miss a message if it upgrades to a WebSocket with more than `max_payload` queued: add \
                 `.layer(roomcast::any_server(&node))` after socketioxide's layer, also with sticky sessions",
            );
        });
    }

    /// Fails once the node has left the other servers. It also warns, because programs often ignore the result of an emit.
    fn check_in_cluster(&self, ns: &NamespaceId) -> Result<(), AskError> {
        if self.engine.has_left_others.get() != Some(&true) {
            return Ok(());
        }
        if self.warnings.left.is_due() {
            tracing::warn!(node = %self.engine.router.id, %ns, "a call has failed: {}", AskError::Left);
        }
        Err(AskError::Left)
    }

    /// Logs the servers whose responses are missing, because socketioxide's result types cannot list them.
    fn warn_of_missing(&self, ns: &NamespaceId, op: Op, missing: &[Missing]) {
        if !missing.is_empty() && self.warnings.missing.is_due() {
            let servers: Vec<String> = missing.iter().map(Missing::to_string).collect();
            let (node, operation, servers) = (&self.engine.router.id, op.name(), servers.join(", "));
            tracing::warn!(%node, %ns, operation, servers, "a result is incomplete: some servers' responses are missing");
        }
    }
}

impl From<AskError> for AdapterError {
    fn from(error: AskError) -> Self {
        Self(Box::new(error))
    }
}

/// The result of adding a namespace. Await it after `io.ns(..)`, before clients connect, so that a new server first links to the others.
/// It waits half a second if it finds no other server, and at most 10 s if some are missing. If the namespace name is invalid, the
/// namespace was not added.
#[must_use = "write `io.ns(..).await?`: without it, a failure to join the cluster goes unnoticed"]
pub struct InitRes(Pin<Box<dyn Future<Output = Result<(), StartError>> + Send>>);

impl Future for InitRes {
    type Output = Result<(), StartError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx)
    }
}

impl Spawnable for InitRes {
    /// Does nothing: the namespace is already added, and the result is not awaited.
    fn spawn(self) {}
}
