//! The interface between the engine and the adapters, which serve the clients.

use std::any::Any;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use smallvec::SmallVec;

use super::presence::{InformedRoom, Listing};
use super::{Engine, Reply, servers};
use crate::base::event::RoomEvent;
use crate::base::ids::{IdError, NamespaceId, NodeId, RoomKey};
use crate::engine::presence::roster::Step;
use crate::quic::wire::{BroadcastHead, PayloadKind, RequestHead, SocketRecord};

/// The delivery gate of replay.
#[cfg(feature = "events")]
pub(crate) type Gate<'a> = super::replay::Gate<'a>;
#[cfg(not(feature = "events"))]
pub(crate) type Gate<'a> = &'a ();

/// A request or a command for an adapter.
pub(crate) struct Request<'a, 'h> {
    /// The server that has sent the request.
    pub(crate) from: &'a NodeId,
    pub(crate) head: &'a RequestHead<'h>,
    pub(crate) payload: &'a Bytes,
    /// Clients that join by this request count as members since this time, on the clock of this server. None stands for the current time.
    pub(crate) since_us: Option<u64>,
    /// Set for a command, and for any other request that arrives late: when it was sent. Clients that connected or joined the selected rooms
    /// later are left out.
    pub(crate) late_us: Option<u64>,
}

/// How much older than a join a late broadcast may seem and still reach the client, in microseconds. While a clock is corrected, the times of
/// another server are not exact, and a client must not miss what was emitted after its join.
pub(crate) const JOIN_GRACE_US: u64 = 50_000;

/// Serves the clients of one namespace on this server.
pub(crate) trait Adapter: Any + Send + Sync {
    /// Delivers a message to the clients. Runs on the task that reads the link, so it must not wait. `late_us` is set if the message arrives
    /// late: when it was sent. Clients that connected later are left out, and so are those that joined its rooms more than [a
    /// moment](JOIN_GRACE_US) later. A message that replay keeps comes with its `gate`.
    fn deliver(
        &self,
        head: &BroadcastHead<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        gate: Option<&mut Gate<'_>>,
    );

    /// The format of events for the clients, which their parser gives. None if they get no events.
    fn kind(&self) -> Option<PayloadKind> {
        None
    }

    /// Whether each client has a small buffer for messages, which another task empties.
    fn has_small_buffers(&self) -> bool {
        false
    }

    /// The number of clients.
    fn clients(&self) -> usize;

    /// Whether connection state recovery is on: clients that connect to another server then get the messages there that they missed.
    fn recovers(&self) -> bool {
        false
    }

    /// Executes a request or a command for the clients. Runs on the task that reads the link, so it must not wait. Work that takes longer
    /// keeps a clone of `reply`. When the last clone is dropped, this server has finished its answers.
    fn request(&self, request: &Request<'_, '_>, reply: &Reply);

    /// All rooms with members.
    fn rooms(&self) -> Vec<Arc<str>>;

    /// Lists the clients in a room, while no client can join or leave it. Lists nobody if only the size is wanted. From now on the adapter
    /// reports changes with [`Attachment::here`] and [`Attachment::gone`]. An adapter that cannot list the clients at once keeps a clone of
    /// `listing`.
    fn list(&self, room: &str, listing: &Listing);

    /// One of the watches of a room has ended. There may be others.
    fn watch_ended(&self, _room: &str) {}

    /// The number of clients in a room.
    fn size(&self, room: &str) -> u64;

    /// Has the connected clients answered when they ask for the lists of a presence event. For clients that connect later, the adapter reads
    /// `presence_events`.
    fn answer(&self, _event: &Arc<str>) {}

    /// Sends a presence event of a room. With `newcomers`, the payload is the complete list, for these clients alone. Otherwise it has the
    /// changes, for all clients that have a list.
    fn inform(
        &self,
        _room: &Arc<InformedRoom>,
        _newcomers: Option<&[String]>,
        _head: &BroadcastHead<'_>,
        _payload: &Bytes,
    ) {
    }
}

/// The place of an adapter in its namespace. Dropping it removes the adapter.
pub(crate) struct Attachment {
    pub(crate) engine: Arc<Engine>,
    pub(crate) ns: NamespaceId,
    id: u64,
}

impl Attachment {
    /// Reserves a place for an adapter in a namespace. Fails if there are too many namespaces.
    pub(crate) fn new(engine: &Arc<Engine>, ns: &NamespaceId) -> Result<Self, IdError> {
        let id = engine.adapters.reserve(ns)?;
        Ok(Self { engine: Arc::clone(engine), ns: ns.clone(), id })
    }

    /// Adds the adapter. From now on it gets the messages and requests of other servers for the namespace.
    pub(crate) fn begin(&self, adapter: Weak<dyn Adapter>) {
        self.engine.adapters.add(&self.ns, self.id, adapter.clone());
        if let Some(adapter) = adapter.upgrade() {
            self.engine.subscriptions.list_for(&self.ns, &*adapter);
        }
    }

    /// Removes the adapter. A second call does nothing.
    pub(crate) fn end(&self) {
        self.engine.adapters.remove(&self.ns, self.id);
    }

    /// The other adapters of the namespace on this server.
    pub(crate) fn others(&self) -> SmallVec<[Arc<dyn Adapter>; 1]> {
        self.engine.adapters.but(self.ns.path(), self.id)
    }

    /// Notes whether this adapter has clients. Must only be called for changes.
    pub(crate) fn has_clients(&self, has_some: bool) {
        self.engine.router.rooms.adjust(self.ns.everyone(), if has_some { 1 } else { -1 }, None);
    }

    /// Notes that a client has joined a room. `is_first` says whether the room was empty in this adapter. The caller must hold the lock for
    /// the rooms of the adapter, so that changes are reported in order.
    #[inline]
    pub(crate) fn joined(
        &self,
        room: &Arc<str>,
        is_first: bool,
        since_us: Option<u64>,
        socket: impl FnOnce() -> Arc<str>,
    ) {
        let router = &self.engine.router;
        let telling = router.room_events.telling();
        let members = if is_first { router.rooms.adjust(self.ns.room(room), 1, since_us) } else { 2 };
        if members == 1 {
            router.counters.rooms.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(telling) = telling {
            let ns = self.ns.shared_path();
            if members == 1 {
                telling.tell(RoomEvent::RoomCreated { ns: ns.clone(), room: room.clone() });
            }
            telling.tell(RoomEvent::RoomJoined { ns: ns.clone(), room: room.clone(), socket: socket() });
        }
    }

    /// Notes that a client has left a room. `is_last` says whether the room is now empty in this adapter. The caller must hold the lock for
    /// the rooms of the adapter.
    #[inline]
    pub(crate) fn left(&self, room: &Arc<str>, is_last: bool, socket: impl FnOnce() -> Arc<str>) {
        let router = &self.engine.router;
        let telling = router.room_events.telling();
        let members = if is_last { router.rooms.adjust(self.ns.room(room), -1, None) } else { 1 };
        if members == 0 {
            router.counters.rooms.fetch_sub(1, Ordering::Relaxed);
        }
        if let Some(telling) = telling {
            let ns = self.ns.shared_path();
            telling.tell(RoomEvent::RoomLeft { ns: ns.clone(), room: room.clone(), socket: socket() });
            if members == 0 {
                telling.tell(RoomEvent::RoomDeleted { ns: ns.clone(), room: room.clone() });
            }
        }
    }

    /// Tells the servers that watch a room that a client is in it, or has new data. The caller must hold the lock for the rooms of the
    /// adapter.
    #[inline]
    pub(crate) fn here(&self, room: &str, client: impl FnOnce() -> SocketRecord) {
        self.engine.subscriptions.tell(&self.ns, room, || {
            let client = client();
            (Arc::from(&*client.id), Step::Here(Arc::new(client)))
        });
    }

    /// Tells the servers that watch a room that a client has left it. The caller must hold the lock for the rooms of the adapter.
    #[inline]
    pub(crate) fn gone(&self, room: &str, id: impl FnOnce() -> Arc<str>) {
        self.engine.subscriptions.tell(&self.ns, room, || (id(), Step::Left));
    }

    /// Notes whether a Socket.IO server with this id is on this server.
    pub(crate) fn has_server(&self, id: &str, is_here: bool) {
        self.engine.router.rooms.adjust(servers().room(id), if is_here { 1 } else { -1 }, None);
    }

    /// The number of Socket.IO servers with the namespace on other nodes, as far as those have told. A node may have several in Node.js.
    pub(crate) fn servers_elsewhere(&self) -> usize {
        let routes = &self.engine.router.rooms.routes;
        let with = |count| routes.peers_with(self.node_with(count));
        // Nodes that have too many rooms to name them are in the result of every lookup.
        let unknown = with(0);
        let more = (2..).map(|count| with(count).saturating_sub(unknown)).take_while(|nodes| *nodes > 0);
        routes.peers_with(self.ns.everyone()) + more.sum::<usize>()
    }

    /// The room of all nodes with at least `count` Socket.IO servers with the namespace. No client can join it.
    pub(crate) fn node_with(&self, count: usize) -> RoomKey {
        servers().room(&format!("{count}{}", self.ns.path()))
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.end();
    }
}
