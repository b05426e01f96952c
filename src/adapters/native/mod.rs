//! The native API: rooms for any server, for example one with its own WebSocket handlers. Messages are bytes.

mod acks;
mod client;
mod presence;
mod requests;
pub(crate) mod selection;
mod serve;
mod servers;

use std::any::Any;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::RwLock;
use smallvec::{SmallVec, smallvec};

use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::{self, IdError, NodeId};
use crate::engine::presence::PresenceSource;
use crate::engine::presence::SnapshotSink;
use crate::engine::router::Router;
use crate::engine::{Adapter, AdapterHandle, Engine, Reply, Request};
use crate::node::Node;
use crate::quic::wire::{BroadcastHeader, PayloadKind};
use crate::rooms::late_join::JOIN_GRACE_US;
use acks::WithAck;
use client::{ClientSet, Entry};

pub use crate::engine::DataError;
pub use crate::engine::rpc::server_events::ServerEventHandler;
pub use acks::{AckError, AckSender, Acks, ClientAck};
pub use requests::{AskError, Gathered};

pub use crate::engine::presence::SocketInfo;
pub use client::{Client, ClientId};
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
    /// Receives a message. Called on the task that emits or that reads a link, so it must not block or wait: put the message into a
    /// queue (`try_send`) and return. It may call this API, because no lock is held.
    ///
    /// Messages of one sender come in the order in which they were sent. A message may still arrive just after the client has left
    /// or was dropped.
    ///
    /// A message from another server shares the buffer of the link (64 KiB, or the size of the message). Copy it to keep it for
    /// long.
    ///
    /// # Panics
    /// A panic is caught and logged as an error. This client loses the message, and everything else goes on. With `panic = "abort"`
    /// it ends the process.
    fn deliver(&self, message: Bytes);

    /// Receives a message whose sender waits for an acknowledgement. Send the acknowledgement with [`AckSender::send`], now or
    /// later. Everything else is as for [`deliver`](Self::deliver). By default this delivers the message and drops `ack`, which
    /// tells the sender that there is no acknowledgement.
    fn deliver_with_ack(&self, message: Bytes, ack: AckSender) {
        self.deliver(message);
        drop(ack);
    }

    /// The client was disconnected by [`Selection::disconnect`], on this server or another one. It gets no more messages, except
    /// those that are being delivered. Not called when the [`Client`] is dropped. Must not block or wait, like
    /// [`deliver`](Self::deliver). By default this does nothing.
    fn disconnected(&self) {}
}

impl<F: Fn(Bytes) + Send + Sync + 'static> Sink for F {
    fn deliver(&self, message: Bytes) {
        self(message);
    }
}

/// A namespace on this server. Cheap to clone. All handles with the same path are the same namespace.
///
/// Other servers know the namespace while a handle or a [`Client`] exists. This server gets only broadcasts for rooms that have
/// clients here.
#[derive(Clone)]
pub struct Namespace {
    inner: Arc<Inner>,
}

impl Namespace {
    /// Opens a namespace, or returns the open one.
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
            Inner { handle, locals: RwLock::default(), next_id: AtomicU64::new(1) }
        });
        Ok(Self { inner })
    }

    /// The limit for a message of this server.
    #[cfg(all(feature = "events", feature = "status"))]
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.inner.router().max_message_bytes
    }

    /// The path of the namespace, for example `/chat`.
    pub fn path(&self) -> &str {
        self.inner.ns().path()
    }

    /// Connects a client. From now on `sink` gets the messages for all clients, and for the rooms that the client joins. Dropping
    /// the [`Client`] disconnects it.
    #[must_use = "a client that is dropped is disconnected at once"]
    pub fn connect(&self, sink: impl Sink) -> Client {
        Client::connect(Arc::clone(&self.inner), sink)
    }

    /// As [`connect`](Self::connect), with a closure that acknowledges messages. It can do so later by keeping the [`AckSender`].
    /// If the sender of a message waits for no acknowledgement, [`AckSender::is_wanted`] is false.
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

    /// Selects all clients of the namespace, in the whole cluster.
    pub fn all(&self) -> Selection<'_> {
        Selection::all(&self.inner, None)
    }

    /// Selects the clients in some rooms, in the whole cluster. A client in several of these rooms gets a message once. An empty
    /// list of rooms selects nobody.
    pub fn to<'a>(&'a self, rooms: impl Rooms<'a>) -> Selection<'a> {
        Selection::to(&self.inner, None, rooms)
    }

    /// Selects one client, on any server. Only that server gets messages, commands and requests. If it is no member of the cluster,
    /// the receipt names it as dropped, or the answers name it as missing. If it has no such client, nothing happens.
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
    /// [`IdError`] if the path is empty, too long or begins with `!`, or if this server has as many namespaces as it may have.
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
pub(crate) struct Inner {
    handle: AdapterHandle,
    /// The clients of the namespace. Locked for writing while the other servers are told about a change of rooms, so that the
    /// changes of two threads stay in order. No sink is called while it is locked.
    locals: RwLock<Locals>,
    next_id: AtomicU64,
}

impl Inner {
    #[inline]
    fn engine(&self) -> &Arc<Engine> {
        &self.handle.engine
    }

    #[inline]
    fn router(&self) -> &Arc<Router> {
        &self.handle.engine.router
    }

    #[inline]
    fn ns(&self) -> &ids::NamespaceId {
        &self.handle.ns
    }

    /// Calls `action` for each selected client on this server. No lock is held meanwhile.
    fn each(&self, filter: &Filter<'_>, mut action: impl FnMut(&Arc<Entry>)) {
        let mut action = |client: &Arc<Entry>| {
            if filter.late_us.is_none_or(|late_us| client.was_there(filter.rooms, late_us, filter.grace_us)) {
                action(client);
            }
        };
        if let ([room], [], None) = (filter.rooms, filter.except, filter.only) {
            // The usual message is to one room. The lock is released before its clients get it.
            let members = self.locals.read().rooms.get(*room).cloned();
            let others = members
                .iter()
                .flat_map(|members| members.iter())
                .filter(|(id, _)| filter.sender != Some(**id));
            return others.for_each(|(_, client)| action(client));
        }
        let (chosen, left_out) = {
            let locals = self.locals.read();
            let crowds = |rooms: &[&str]| {
                // For the usual single room, pushing takes half the time of `collect`.
                let mut crowds = SmallVec::<[ClientSet; 4]>::new();
                let found = rooms.iter().filter_map(|room| locals.rooms.get(*room));
                found.for_each(|members| crowds.push(Arc::clone(members)));
                crowds
            };
            let chosen = match filter.only {
                Some(client) => {
                    let client = locals.everyone.get_key_value(&client);
                    smallvec![Arc::new(
                        client.map(|(id, client)| (*id, Arc::clone(client))).into_iter().collect()
                    )]
                }
                None if filter.rooms.is_empty() => smallvec![Arc::clone(&locals.everyone)],
                None => crowds(filter.rooms),
            };
            (chosen, crowds(filter.except))
        };
        // A client in several rooms is selected once. With few rooms, looking it up in the other rooms is faster than a set of all clients.
        let has_many = chosen.len() + left_out.len() > 4;
        let mut seen: Option<HashSet<ClientId>> =
            has_many.then(|| left_out.iter().flat_map(|members| members.keys().copied()).collect());
        for (place, members) in chosen.iter().enumerate() {
            for (id, client) in members.iter() {
                let mut others = chosen[..place].iter().chain(&left_out);
                let is_meant = match &mut seen {
                    Some(seen) => seen.insert(*id),
                    None => !others.any(|other| other.contains_key(id)),
                };
                if filter.sender != Some(*id) && is_meant {
                    action(client);
                }
            }
        }
    }
}

/// The clients of one namespace on this server, and its rooms. A room exists while it has clients.
#[derive(Default)]
struct Locals {
    everyone: ClientSet,
    rooms: HashMap<Arc<str>, ClientSet>,
}

/// Selects clients on this server.
#[derive(Default)]
struct Filter<'a> {
    /// Empty for all clients.
    rooms: &'a [&'a str],
    except: &'a [&'a str],
    /// This client is left out.
    sender: Option<ClientId>,
    /// Only this client is selected.
    only: Option<ClientId>,
    /// Clients that connected or joined the rooms after this time are left out.
    late_us: Option<u64>,
    /// Joins up to this much later than `late_us` count as earlier ones.
    grace_us: u64,
}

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

impl PresenceSource for Inner {
    fn rooms(&self) -> Vec<Arc<str>> {
        self.locals.read().rooms.keys().cloned().collect()
    }

    fn list(&self, room: &str, listing: &SnapshotSink) {
        if !listing.only_size() {
            let locals = self.locals.read();
            locals
                .rooms
                .get(room)
                .iter()
                .flat_map(|members| members.values())
                .for_each(|client| listing.add(client.plain_record()));
        }
    }

    fn size(&self, room: &str) -> u64 {
        self.locals.read().rooms.get(room).map_or(0, |members| members.len() as u64)
    }
}

#[cfg(test)]
mod tests;
