//! The handle through which an adapter reports its joins and leaves to the engine.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use smallvec::SmallVec;

use super::Adapter;
use super::table::Occupancy;
use crate::base::event::RoomEvent;
use crate::base::ids::{IdError, NamespaceId, RoomKey};
use crate::engine::Engine;
use crate::engine::presence::roster::Delta;
use crate::engine::rpc::{servers, vacant};
use crate::quic::wire::SocketRecord;

/// The registration of an adapter in its namespace. Dropping it removes the adapter.
pub(crate) struct AdapterHandle {
    pub(crate) engine: Arc<Engine>,
    pub(crate) ns: NamespaceId,
    id: u64,
}

impl AdapterHandle {
    /// Reserves an adapter id in a namespace. Fails if there are too many namespaces.
    pub(crate) fn new(engine: &Arc<Engine>, ns: &NamespaceId) -> Result<Self, IdError> {
        let id = engine.adapters.reserve(ns)?;
        Ok(Self { engine: Arc::clone(engine), ns: ns.clone(), id })
    }

    /// See [`reserve_kept`](super::table::AdapterTable::reserve_kept).
    #[cfg(any(feature = "socketioxide", feature = "bridge"))]
    pub(crate) fn kept(engine: &Arc<Engine>, ns: &NamespaceId) -> Self {
        Self { engine: Arc::clone(engine), ns: ns.clone(), id: engine.adapters.reserve_kept() }
    }

    /// Registers the adapter. From now on it receives other servers' messages and requests for the namespace.
    pub(crate) fn begin(&self, adapter: Weak<dyn Adapter>) {
        self.engine.adapters.add(&self.ns, self.id, adapter.clone());
        #[cfg(feature = "events")]
        self.engine.replay.open_namespace(&self.ns);
        if let Some(adapter) = adapter.upgrade() {
            self.engine.presence.subscriptions.list_for(&self.ns, &*adapter);
        }
    }

    /// Removes the adapter. A second call does nothing.
    pub(crate) fn end(&self) {
        self.engine.adapters.remove(&self.ns, self.id);
        self.engine.adapters.departures.notify_waiters();
    }

    /// The other adapters of the namespace on this server.
    pub(crate) fn others(&self) -> SmallVec<Arc<dyn Adapter>, 1> {
        self.engine.adapters.except(self.ns.path(), self.id)
    }

    /// Records whether this adapter has clients. Must only be called when that changes.
    pub(crate) fn has_clients(&self, has_some: bool) {
        self.advertise(Occupancy { clients: if has_some { 1 } else { -1 }, servers: 0 });
        self.engine.adapters.departures.notify_waiters();
    }

    /// Records whether this adapter counts as a server of the namespace, with or without clients. Must only be called when that changes.
    #[cfg(feature = "bridge")]
    pub(crate) fn has_namespace(&self, is_open: bool) {
        self.advertise(Occupancy { clients: 0, servers: if is_open { 1 } else { -1 } });
    }

    /// A node is in the namespace's room for either reason, and also in its room [`vacant`] while it has no clients there.
    fn advertise(&self, change: Occupancy) {
        let (rooms, everyone) = (&self.engine.router.rooms, self.ns.everyone());
        let mut all = self.engine.adapters.occupancy.lock();
        let before = all.remove(&everyone).unwrap_or_default();
        let after =
            Occupancy { clients: before.clients + change.clients, servers: before.servers + change.servers };
        if after != Occupancy::default() {
            all.insert(everyone, after);
        }
        if before.is_vacant() != after.is_vacant() {
            rooms.adjust(vacant(&self.ns), if after.is_vacant() { 1 } else { -1 }, None);
        }
        rooms.adjust(everyone, change.clients + change.servers, None);
    }

    /// Reports a join to routing, room events and presence. `is_first` is whether the room was empty in this adapter. `client` is `None`
    /// for Node.js, which reports only the first member of a room. The caller must hold the adapter's room lock, so that changes are
    /// reported in order.
    #[inline]
    pub(crate) fn joined(
        &self,
        room: &Arc<str>,
        is_first: bool,
        since_us: Option<u64>,
        client: Option<&dyn Fn() -> SocketRecord>,
    ) {
        let router = &self.engine.router;
        let sender = router.room_events.sender();
        let members = if is_first { router.rooms.adjust(self.ns.room(room), 1, since_us) } else { 2 };
        if members == 1 {
            router.counters.rooms.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(sender) = sender {
            let ns = self.ns.shared_path();
            if members == 1 {
                sender.send(RoomEvent::RoomCreated { ns: ns.clone(), room: room.clone() });
            }
            let socket = client.map_or_else(Arc::default, |client| client().id.into());
            sender.send(RoomEvent::RoomJoined { ns: ns.clone(), room: room.clone(), socket });
        }
        if let Some(client) = client {
            self.upsert_presence(room, client);
        }
    }

    /// Reports a leave, as [`joined`](Self::joined) reports a join. `is_last` is whether the room is now empty in this adapter.
    #[inline]
    pub(crate) fn left(&self, room: &Arc<str>, is_last: bool, id: Option<&dyn Fn() -> Arc<str>>) {
        let router = &self.engine.router;
        let sender = router.room_events.sender();
        let members = if is_last { router.rooms.adjust(self.ns.room(room), -1, None) } else { 1 };
        if members == 0 {
            router.counters.rooms.fetch_sub(1, Ordering::Relaxed);
        }
        if let Some(sender) = sender {
            let ns = self.ns.shared_path();
            let socket = id.map_or_else(Arc::default, |id| id());
            sender.send(RoomEvent::RoomLeft { ns: ns.clone(), room: room.clone(), socket });
            if members == 0 {
                sender.send(RoomEvent::RoomDeleted { ns: ns.clone(), room: room.clone() });
            }
        }
        if let Some(id) = id {
            self.remove_presence(room, id);
        }
    }

    /// Notifies a room's presence subscribers that a client has joined it, or has new data. The caller must hold the adapter's room lock.
    #[inline]
    pub(crate) fn upsert_presence(&self, room: &str, client: impl FnOnce() -> SocketRecord) {
        self.engine.presence.subscriptions.publish(&self.ns, room, || {
            let client = client();
            (Arc::from(&*client.id), Delta::Upsert(Arc::new(client)))
        });
    }

    /// Notifies a room's presence subscribers that a client has left it. The caller must hold the adapter's room lock.
    #[inline]
    pub(crate) fn remove_presence(&self, room: &str, id: impl FnOnce() -> Arc<str>) {
        self.engine.presence.subscriptions.publish(&self.ns, room, || (id(), Delta::Left));
    }

    /// Records whether a Socket.IO server with this id runs on this node.
    pub(crate) fn has_server(&self, id: &str, is_local: bool) {
        self.engine.router.rooms.adjust(servers().room(id), if is_local { 1 } else { -1 }, None);
    }

    /// The number of Socket.IO servers with the namespace that other nodes have reported, unless they have ended. A Node.js node may have
    /// several.
    pub(crate) fn servers_elsewhere(&self) -> usize {
        let router = &self.engine.router;
        let may_run = |slot: &_| router.peer(*slot).is_some_and(|peer| !peer.has_ended());
        let nodes_in = |room| router.rooms.routes.peers_with(room).iter().filter(may_run).count();
        let with = |count| nodes_in(self.node_with(count));
        // Nodes that have too many rooms to list them match every lookup.
        let unknown = with(0);
        let more = (2..).map(|count| with(count).saturating_sub(unknown)).take_while(|nodes| *nodes > 0);
        nodes_in(self.ns.everyone()) + more.sum::<usize>()
    }

    /// The room of all nodes with at least `count` Socket.IO servers with the namespace. No client can join it.
    pub(crate) fn node_with(&self, count: usize) -> RoomKey {
        servers().room(&format!("{count}{}", self.ns.path()))
    }
}

impl Drop for AdapterHandle {
    fn drop(&mut self) {
        self.end();
    }
}
