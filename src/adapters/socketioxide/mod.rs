//! The adapter for socketioxide, for rooms and broadcasts over all servers of the cluster. The [first page](crate) has an example.
//!
//! To move a server, change its imports: [`SocketIo`], [`AckSender`] and all other types that have an adapter are here, too.
//!
//! In handlers, use the [`SocketRef`] of this module instead of that of socketioxide. When its `join` returns, broadcasts from
//! every server reach the socket, although broadcasts go only to servers that have clients in their rooms. socketioxide does not
//! tell its adapter which socket joins a room. So if a handler joins or leaves a room with socketioxide's `SocketRef`, roomcast
//! logs a warning, and this server gets every broadcast of the namespace. No message is lost.
//!
//! Every operation of socketioxide works over the cluster: `emit_with_ack`, `join`, `leave`, `disconnect`, `rooms` and
//! `fetch_sockets`, for all sockets, for rooms and for a single remote socket. Joins, leaves and disconnections happen in order
//! with broadcasts, and do not wait for other servers. Operations with answers end when each server has answered, has left or does
//! not have the namespace. If answers are missing, the log names the servers.
//!
//! socketioxide keeps `max_buffer_size` messages for a slow client, and drops further ones. Its default of 128 is too small for
//! what arrives at once after a short failure between two servers, so set it to 4,096, as in the example. It uses memory only while
//! messages wait. Dropped messages are logged and counted (`roomcast_client_drops_total`). Accept connections with
//! `roomcast::connections`, which closes the connection of a client that reads nothing. With the layer `any_server`, it also bounds the bytes
//! that wait for all clients: [`Config::client_memory_bytes`](crate::Config::client_memory_bytes).
//!
//! socketioxide connects a client before your connect handler runs, so the first events of the client can come too early. Join rooms and
//! set handlers in a middleware, as in the example. It runs asynchronous handlers as tasks, which can overtake each other: put [`in_order`]
//! around them. While the disconnect handler of a client runs, socketioxide ignores its request to enter the namespace again, and the client
//! waits for ever. So start slow work there with `tokio::spawn`.
//!
//! Limit what clients can make a server keep. If clients choose the names of rooms, limit the number of rooms of each client,
//! because every server stores them. If clients choose a dynamic namespace, socketioxide keeps it for ever. At the limit of
//! namespaces, new ones are rejected, which is logged; the client gets no answer.
//!
//! All servers must use the same parser. Broadcasts from a server with another parser are dropped, and a warning is logged.

mod acks;
mod adapter;
mod aliases;
mod backlog;
mod drops;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod in_order;
mod members;
mod replay;
mod send;
mod serve;
mod socket;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};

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
pub use self::socket::SocketRef;
use crate::adapters::native::AskError;
use crate::base::clock::active::ActiveClock;
use crate::base::ids::{IdError, NamespaceId};
use crate::engine::router::counters::Warning;
use crate::engine::{Engine, Missing};
use crate::node::Node;
use crate::node::error::StartError;
use crate::peers::peer::count;
use crate::quic::wire::{Op, PayloadKind};

/// The adapter of a Socket.IO namespace on a server of the cluster.
///
/// A broadcast first goes to the sockets on this server, then to the servers that have clients in its rooms, or to the server of
/// the selected socket. Joins, leaves and disconnections do the same, in order with broadcasts. None of these waits for another
/// server.
///
/// For acknowledgements, rooms and lists of sockets, every server with the namespace is asked. The log names servers whose answers
/// are missing. With `.local()`, other servers are not asked.
///
/// An operation that is too large or names too many rooms fails with an [`AskError`], and has no effect on any server.
pub struct RoomcastAdapter<E> {
    local: CoreLocalAdapter<E>,
    ctr: RoomcastAdapterCtr,
    ns: NamespaceId,
    /// The id of the Socket.IO server.
    server: Uid,
    /// The format of the parser of this server.
    kind: PayloadKind,
    /// Locked while a socket joins or leaves rooms, so that it changes together with `local`. The replay lock comes before it.
    members: Mutex<RoomMembers>,
    backlogs: SocketBacklogs,
    me: OnceLock<Weak<Self>>,
    /// Why the namespace cannot be opened.
    rejected: Option<IdError>,
    /// The runtime in which the namespace was opened.
    runtime: Option<Handle>,
    /// How many sockets have disconnected since a task began to call `reconcile`. 0 if there is none.
    going: AtomicUsize,
}

/// The adapter of a Socket.IO server in the cluster. The types of this module have it by default.
pub type Adapter = RoomcastAdapter<::socketioxide::adapter::Emitter>;

/// Makes the [`RoomcastAdapter`] of each namespace, for `SocketIoBuilder::with_adapter`. Cheap to clone.
///
/// Each Socket.IO server needs a [`Node`] of its own, because broadcasts do not reach another Socket.IO server with the same node.
#[derive(Clone)]
pub struct RoomcastAdapterCtr {
    engine: Arc<Engine>,
    warnings: Arc<Warnings>,
    /// Whether clients that come back get what they missed.
    keeps: bool,
    /// Keeps the server running while an adapter needs it.
    node: Option<Node>,
}

/// The warnings of one Socket.IO server.
#[derive(Debug, Default)]
struct Warnings {
    client_drops: Warning,
    missing: Warning,
    unreadable: Warning,
    rejected: Warning,
    rejoin: Warning,
}

impl RoomcastAdapterCtr {
    /// Makes adapters for `node`.
    pub fn new(node: &Node) -> Self {
        Self { node: Some(node.clone()), ..Self::with_engine(node.engine()) }
    }

    /// Switches replay on: a client that reconnects gets the broadcasts that it has missed, on any server. All servers should do this. Rooms
    /// are joined with [`SocketRef::rejoin`], and pages use `keepUp` of the npm package `roomcast`. Other clients notice nothing.
    ///
    /// [`Config::missed`](crate::Config::missed) says how long and how much is kept. Messages to a single socket, volatile ones, those with
    /// `.local()` and those that clients acknowledge are not kept.
    #[doc(alias = "replay")]
    #[must_use]
    pub fn keep_missed(self) -> Self {
        // From now on, because a dynamic namespace opens only with its first client. `init` reports the error.
        let _ = self.engine.replay.keep();
        Self { keeps: true, ..self }
    }

    fn with_engine(engine: &Arc<Engine>) -> Self {
        Self { engine: Arc::clone(engine), warnings: Arc::default(), keeps: false, node: None }
    }

    fn active(&self) -> Arc<ActiveClock> {
        Arc::clone(&self.engine.router.clock.active)
    }

    /// Counts messages that clients missed because their buffers were full. A message counts once for each client.
    fn count_drops(&self, ns: &NamespaceId, messages: usize) {
        let router = &self.engine.router;
        count(&router.counters.client_drops, messages as u64);
        if messages > 0 && self.warnings.client_drops.is_due() {
            tracing::warn!(
                node = %router.id, %ns, messages,
                "clients missed messages, because more waited for them than their buffers hold: raise `max_buffer_size` of \
                 `SocketIo::builder()`, unless they only read slowly; the metric roomcast_client_drops_total counts further ones",
            );
        }
    }

    /// Logs the servers whose answers are missing, because the results of socketioxide cannot name them.
    fn warn_of_missing(&self, ns: &NamespaceId, op: Op, missing: &[Missing]) {
        if !missing.is_empty() && self.warnings.missing.is_due() {
            let servers: Vec<String> = missing.iter().map(Missing::to_string).collect();
            let (node, operation, servers) = (&self.engine.router.id, op.name(), servers.join(", "));
            tracing::warn!(%node, %ns, operation, servers, "the answers of some servers are missing in a result");
        }
    }
}

impl From<AskError> for AdapterError {
    fn from(error: AskError) -> Self {
        Self(Box::new(error))
    }
}

/// The result of adding a namespace. Await it after `io.ns(..)`, before clients connect: a new server first links to the others. It waits
/// half a second if it finds no other server, and at most 10 s if some are missing. If the name of the namespace is invalid, the
/// namespace was not added.
#[must_use = "write `io.ns(..).await?`: without it, nobody hears that the cluster does not let this server in"]
pub struct InitRes(Pin<Box<dyn Future<Output = Result<(), StartError>> + Send>>);

impl Future for InitRes {
    type Output = Result<(), StartError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx)
    }
}

impl Spawnable for InitRes {
    /// Does nothing: the namespace is already added, and nobody waits.
    fn spawn(self) {}
}
