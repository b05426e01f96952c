//! The native API: namespaces, rooms and clients for any server, for example one with its own WebSocket handlers. Messages are opaque
//! bytes, and no lock is held while a sink runs.

mod acks;
mod client;
mod presence;
mod requests;
pub(crate) mod selection;
mod serve;
mod servers;

use std::any::Any;
use std::fmt;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::base::ids::{self, IdError, NodeId};
use crate::engine::clients::{self, ClientTable, Filter, Identity};
use crate::engine::{Adapter, AdapterHandle, Engine, Reply, Request};
use crate::node::Node;
use crate::quic::wire::{BroadcastHeader, PayloadKind};
use crate::rooms::late_join::JOIN_GRACE_US;
use acks::WithAck;

pub use crate::engine::DataError;
pub use crate::engine::rpc::server_events::ServerEventHandler;
pub use acks::{AckError, AckSender, Acks, ClientAck};
pub use requests::{AskError, Gathered};

pub use crate::engine::clients::ClientId;
pub use crate::engine::presence::SocketInfo;
pub use client::Client;
#[cfg(feature = "events")]
pub use presence::Inform;
pub use presence::{Presence, PresenceChange, PresenceCount, PresenceList, Present};
pub use selection::{EmitError, Rooms, Selection};
pub use servers::{ServerEvent, Servers};

/// Receives the messages for one client.
///
/// Any `Fn(Bytes) + Send + Sync + 'static` is a sink that acknowledges nothing. [`connect_with_ack`](Namespace::connect_with_ack)
/// takes a closure that acknowledges.
pub trait Sink: Send + Sync + 'static {
    /// Receives a message. Called on the emitting task or on a link's reader task, so it must not block: push the message into a queue
    /// (`try_send`) and return. It may call back into this API, because no lock is held.
    ///
    /// Messages from one sender arrive in the order in which they were sent. A message may still arrive just after the client has left or
    /// was dropped.
    ///
    /// A message from another server shares the link's receive buffer (64 KiB, or the size of the message). Copy it before keeping it for
    /// long.
    ///
    /// # Panics
    /// A panic is caught and logged as an error. This client loses the message, and nothing else is affected. With `panic = "abort"` it
    /// ends the process.
    fn deliver(&self, message: Bytes);

    /// Receives a message whose sender expects an acknowledgement. Send it with [`AckSender::send`], now or later. Otherwise the same as
    /// [`deliver`](Self::deliver). The default implementation delivers the message and drops `ack`, which notifies the sender that there
    /// is no acknowledgement.
    fn deliver_with_ack(&self, message: Bytes, ack: AckSender) {
        self.deliver(message);
        drop(ack);
    }

    /// Called when [`Selection::disconnect`] has disconnected the client, from this server or another one. Apart from deliveries in
    /// progress, it receives no further messages. Not called when the [`Client`] is dropped. Like [`deliver`](Self::deliver), it must not
    /// block. The default implementation does nothing.
    fn disconnected(&self) {}
}

impl<F: Fn(Bytes) + Send + Sync + 'static> Sink for F {
    fn deliver(&self, message: Bytes) {
        self(message);
    }
}

/// A namespace on this server. Cheap to clone. All handles with the same path refer to the same namespace.
///
/// The namespace is advertised to other servers while a handle or a [`Client`] exists. This server receives broadcasts only for rooms
/// that have local clients.
#[derive(Clone)]
pub struct Namespace {
    inner: Arc<Inner>,
}

impl Namespace {
    /// Opens a namespace, or returns it if it is already open.
    pub(crate) fn open(engine: &Arc<Engine>, path: &str) -> Result<Self, IdError> {
        let ns = ids::NamespaceId::of_user(path)?;
        let _opening = engine.adapters.opening.lock();
        let mut adapters =
            engine.adapters.of(path).into_iter().map(|adapter| adapter as Arc<dyn Any + Send + Sync>);
        if let Some(inner) = adapters.find_map(|adapter| adapter.downcast().ok()) {
            return Ok(Self { inner });
        }
        let handle = AdapterHandle::new(engine, &ns)?;
        let inner = Arc::new_cyclic(|inner: &Weak<Inner>| {
            handle.begin(inner.clone());
            Inner::new(handle)
        });
        Ok(Self { inner })
    }

    /// This server's message size limit.
    #[cfg(all(feature = "events", feature = "status"))]
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.inner.router().max_message_bytes
    }

    /// The path of the namespace, for example `/chat`.
    pub fn path(&self) -> &str {
        self.inner.ns().path()
    }

    /// Connects a client. From now on `sink` receives namespace-wide broadcasts, and messages to the rooms that the client joins.
    /// Dropping the [`Client`] disconnects it.
    #[must_use = "a client that is dropped is disconnected at once"]
    pub fn connect(&self, sink: impl Sink) -> Client {
        Client::connect(Arc::clone(&self.inner), sink)
    }

    /// Like [`connect`](Self::connect), with a closure that acknowledges messages. It can acknowledge later by keeping the [`AckSender`].
    /// [`AckSender::is_wanted`] is false if the sender expects no acknowledgement.
    ///
    /// ```no_run
    /// # fn doc(chat: &roomcast::Namespace) {
    /// let client = chat.connect_with_ack(|message, ack| ack.send(format!("{} bytes, thank you", message.len())));
    /// # }
    /// ```
    #[must_use = "a client that is dropped is disconnected at once"]
    pub fn connect_with_ack(&self, sink: impl Fn(Bytes, AckSender) + Send + Sync + 'static) -> Client {
        Client::connect(Arc::clone(&self.inner), WithAck(sink))
    }

    /// Selects all clients of the namespace, across the cluster.
    pub fn all(&self) -> Selection<'_> {
        Selection::all(&self.inner, None)
    }

    /// Selects the clients in these rooms, across the cluster. A client in several of them receives a message once. An empty list selects
    /// no clients.
    pub fn to<'a>(&'a self, rooms: impl Rooms<'a>) -> Selection<'a> {
        Selection::to(&self.inner, None, rooms)
    }

    /// Selects one client, on any server. Messages, commands and requests go to that server only. If it is not a cluster member, it is
    /// listed as dropped in the receipt, or as missing in the result. If it has no such client, nothing happens.
    ///
    /// ```no_run
    /// # async fn doc(chat: roomcast::Namespace) -> Result<(), Box<dyn std::error::Error>> {
    /// for socket in chat.to("lobby").sockets().await?.iter() {
    ///     if let Some(client) = socket.client() {
    ///         chat.client(&socket.node, client).emit("only for you")?;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn client(&self, node: &NodeId, client: ClientId) -> Selection<'_> {
        let mut selection = self.all();
        selection.only = Some((node.clone(), client));
        selection
    }
}

impl Node {
    /// Opens a namespace of the native API, to connect clients and emit bytes.
    ///
    /// # Errors
    /// [`IdError`] if the path is empty, too long or begins with `!`, or if this server has reached its namespace limit.
    pub fn namespace(&self, path: impl AsRef<str>) -> Result<Namespace, IdError> {
        Namespace::open(self.engine(), path.as_ref())
    }
}

impl fmt::Debug for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Namespace").field(&self.path()).finish()
    }
}

/// A namespace on this server, shared by its handles and clients.
pub(crate) type Inner = ClientTable<dyn Sink>;
type Entry = clients::Entry<dyn Sink>;

impl Identity for dyn Sink {}

impl Adapter for Inner {
    fn deliver(
        &self,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        _: Option<&mut crate::engine::Gate<'_>>,
    ) {
        if header.kind == PayloadKind::Native {
            let (rooms, except, grace_us) = (&header.rooms[..], &header.except[..], JOIN_GRACE_US);
            let filter = Filter { rooms, except, late_us, grace_us, ..Filter::default() };
            self.each(&filter, |client| self.deliver_to(client, payload));
        }
    }

    fn clients(&self) -> usize {
        self.locals.read().everyone.len()
    }

    fn request(&self, request: &Request<'_, '_>, reply: &Reply) {
        self.serve(request, reply);
    }
}

#[cfg(test)]
mod tests;
