//! Implements socketioxide's `CoreAdapter` for one namespace. socketioxide removes a disconnected socket from its rooms without naming
//! it, so a background task reconciles the two membership tables.

use std::collections::HashSet;
use std::panic::Location;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use socketioxide_core::adapter::errors::{AdapterError, BroadcastError};
use socketioxide_core::adapter::{
    BroadcastOptions, CoreAdapter, CoreLocalAdapter, DefinedAdapter, RemoteSocketData, Room, RoomParam,
    SocketEmitter,
};
use socketioxide_core::packet::Packet;
use socketioxide_core::parser::Parse;
use socketioxide_core::{Sid, Value};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::acks::AckStream;
use super::backlog::SocketBacklogs;
use super::callers::{Purpose, purpose_of};
use super::members::RoomMembers;
use super::replay::room_names;
use super::selection::is_listed;
use super::{InitRes, RoomcastAdapter, RoomcastAdapterCtr};
use crate::adapters::native::AskError;
use crate::base::ids::NamespaceId;
use crate::base::tasks;
use crate::engine::room_names::RoomNames;
use crate::engine::{AdapterHandle, servers};
use crate::node::error::StartError;
use crate::quic::wire::{Op, PayloadKind, SocketRecord};

/// The delay between a socket's disconnection and the removal of its rooms.
const RECONCILE_PAUSE: Duration = Duration::from_millis(50);
/// The additional delay per socket that is in a room. Checking a socket takes about 0.3 us, so reconciliation uses at most 2 % of a core.
const RECONCILE_PAUSE_PER_SOCKET: Duration = Duration::from_micros(20);
/// The number of sockets to check before yielding to other tasks.
const SOCKETS_PER_TURN: usize = 64;

impl<E: SocketEmitter> RoomcastAdapter<E> {
    fn open(self: &Arc<Self>) -> Result<(), StartError> {
        if let Some(error) = &self.rejected {
            return Err(error.clone().into());
        }
        if self.ctr.has_replay {
            self.ctr.engine.replay.keep().map_err(|reason| StartError::Config(reason.into()))?;
        }
        self.ctr.engine.adapters.admit(&self.ns)?;
        let handle = AdapterHandle::kept(&self.ctr.engine, &self.ns);
        let _ = self.me.set(Arc::downgrade(self));
        handle.has_server(self.server.as_str(), true);
        // Set even without clients, because socketioxide does not report when the first one connects.
        handle.has_clients(true);
        handle.begin(self.me());
        self.members.lock().handle = Some(handle);
        Ok(())
    }

    pub(super) fn me(&self) -> Weak<Self> {
        self.me.get().cloned().unwrap_or_default()
    }

    /// Makes a socket join rooms. When this returns, broadcasts from every server reach the socket.
    pub(super) fn join(&self, sid: Sid, rooms: Vec<Room>, since_us: Option<u64>) {
        let since_us =
            since_us.or_else(|| self.members.lock().handle.as_ref()?.engine.router.rooms.backdated_us());
        let Some(session) = self.session(sid) else { return self.add_to_rooms(sid, rooms, since_us) };
        let names = room_names(&rooms);
        session.join(&names, since_us);
        self.add_to_rooms(sid, rooms, since_us);
        session.joined(&names);
    }

    /// Joins rooms without updating the replay session.
    pub(super) fn add_to_rooms(&self, sid: Sid, rooms: Vec<Room>, since_us: Option<u64>) {
        let mut members = self.members.lock();
        // Update `local` first, because a listener of the join event may count the room's clients immediately.
        self.local.add_all(sid, rooms.clone());
        members.join(sid, &rooms, since_us);
    }

    pub(super) fn leave(&self, sid: Sid, rooms: Vec<Room>) {
        self.send_group();
        // This comes first, because the client's cursor must not advance past messages of a room that it still considers joined.
        self.session(sid)
            .inspect(|session| _ = session.leave(&room_names(&rooms), self.is_disconnecting(sid)));
        let mut members = self.members.lock();
        self.local.del(sid, rooms.clone());
        let left: HashSet<&str> = rooms.iter().map(AsRef::as_ref).collect();
        members.retain_rooms(sid, |room| !left.contains(room));
    }

    pub(super) fn leave_all(&self, sid: Sid) {
        let mut members = self.members.lock();
        let (listed, temporary): (Vec<_>, Vec<_>) =
            self.local.socket_rooms(sid).into_iter().partition(is_listed);
        if temporary.is_empty() {
            self.local.del_all(sid);
        } else {
            self.local.del(sid, listed);
        }
        members.retain_rooms(sid, |_| false);
    }

    /// Makes the selected local sockets join rooms. Disconnected sockets are skipped, because socketioxide would keep their rooms
    /// forever.
    pub(super) fn join_selected(&self, opts: BroadcastOptions, rooms: &[Room], since_us: Option<u64>) {
        let is_local = |sid: Sid| self.is_local(sid) && !self.is_disconnecting(sid);
        for sid in self.local.sockets(opts).into_iter().filter(|sid| is_local(*sid)) {
            self.join(sid, rooms.to_vec(), since_us);
            if !is_local(sid) {
                self.leave_all(sid);
            }
        }
    }

    pub(super) fn is_local(&self, sid: Sid) -> bool {
        !self.local.fetch_sockets(BroadcastOptions::new(sid)).is_empty()
    }

    /// The selected local sockets that are connected. socketioxide's own lists also include sockets whose disconnect handler is still
    /// running.
    pub(super) fn connected(&self, opts: BroadcastOptions) -> Vec<RemoteSocketData> {
        let mut sockets = self.local.fetch_sockets(opts);
        sockets.retain(|socket| !self.is_disconnecting(socket.id));
        sockets
    }

    pub(super) fn is_disconnecting(&self, sid: Sid) -> bool {
        let known = self.members.lock().known.get(&sid).cloned();
        // Dropping the last reference to a socket runs user code, so the lock is released first.
        known.and_then(|socket| socket.upgrade()).is_some_and(|socket| socket.has_gone())
            || self.backlogs.is_kicked(sid)
    }

    /// Makes the selected local sockets leave rooms, except for rooms that they joined after `late_us`.
    pub(super) fn leave_selected(&self, opts: BroadcastOptions, rooms: &[Room], late_us: Option<u64>) {
        let since_us = late_us.unwrap_or(u64::MAX);
        for sid in self.local.sockets(opts) {
            let mut rooms = rooms.to_vec();
            let members = self.members.lock();
            rooms.retain(|room| {
                !members.has_joined_after(sid, &RoomNames::new(std::slice::from_ref(room)), since_us)
            });
            drop(members);
            self.leave(sid, rooms);
        }
    }

    /// The caller's runtime or, on a thread without one, the runtime in which the namespace was opened.
    pub(super) fn runtime(&self) -> Option<Handle> {
        Handle::try_current().ok().or_else(|| self.runtime.clone())
    }

    /// Called before a socket joins or leaves rooms with socketioxide's own `SocketRef`.
    fn bypassed(&self) {
        let (router, ns) = (&self.ctr.engine.router, &self.ns);
        if self.members.lock().handle.is_some() && router.rooms.want_namespace(ns.everyone()) {
            // Once for all namespaces, because clients can create any number of dynamic ones.
            self.ctr.warnings.bypassed.get_or_init(|| {
                tracing::warn!(
                    node = %router.id, %ns,
                    "a handler uses rooms with socketioxide's own `SocketRef`, so this server gets every broadcast of each namespace \
                     where that happens, and presence misses these joins and leaves: take `roomcast::socketioxide::SocketRef` in \
                     handlers, and convert other sockets with its `SocketRef::from`",
                );
            });
        }
    }

    /// Called before a disconnecting socket leaves its rooms. socketioxide does not report which socket it is. Takes no lock.
    pub(super) fn reconcile_soon(&self) {
        let Some(runtime) = self.runtime() else { return };
        if self.disconnects.fetch_add(1, Ordering::AcqRel) > 0 {
            return;
        }
        let (adapter, mut seen) = (self.me(), 1);
        tasks::spawn_on(&runtime, async move {
            let sockets = adapter.upgrade().map_or(0, |adapter| adapter.members.lock().sockets.len());
            let pause =
                RECONCILE_PAUSE + RECONCILE_PAUSE_PER_SOCKET * u32::try_from(sockets).unwrap_or(u32::MAX);
            loop {
                tokio::time::sleep(pause).await;
                let Some(adapter) = adapter.upgrade() else { return };
                adapter.ctr.engine.adapters.departures.notify_waiters();
                adapter.reconcile().await;
                // A socket that disconnected during the pause may only now be leaving its rooms.
                match adapter.disconnects.compare_exchange(seen, 0, Ordering::AcqRel, Ordering::Acquire) {
                    Ok(_) => return,
                    Err(disconnects) => seen = disconnects,
                }
            }
        });
    }

    /// Removes the memberships that socketioxide has ended without calling this adapter.
    pub(super) async fn reconcile(&self) {
        let sockets: Vec<Sid> = self.members.lock().sockets.keys().copied().collect();
        for sockets in sockets.chunks(SOCKETS_PER_TURN) {
            for sid in sockets {
                let mut members = self.members.lock();
                let rooms = self.local.socket_rooms(*sid);
                members.retain_rooms(*sid, |room| rooms.contains(room));
            }
            tokio::task::yield_now().await;
        }
        self.backlogs.clean_up();
        let mut past_middleware = Vec::from_iter(self.members.lock().connecting.iter().copied());
        past_middleware.retain(|sid| self.is_local(*sid) || self.is_disconnecting(*sid));
        let members = &mut *self.members.lock();
        members.data.retain(|_, data| data.strong_count() > 0);
        members.known.retain(|_, socket| socket.strong_count() > 0);
        members.connecting.retain(|sid| members.known.contains_key(sid));
        past_middleware.iter().for_each(|sid| _ = members.connecting.remove(sid));
        members.sessions.clean_up(|sid| self.is_local(sid));
    }
}

impl<E> RoomcastAdapter<E> {
    pub(super) fn close_now(&self) {
        let mut members = self.members.lock();
        let sockets: Vec<Sid> = members.sockets.keys().copied().collect();
        sockets.into_iter().for_each(|sid| members.retain_rooms(sid, |_| false));
        if let Some(handle) = members.handle.take() {
            handle.has_clients(false);
            handle.has_server(self.server.as_str(), false);
        }
    }
}

impl<E> Drop for RoomcastAdapter<E> {
    fn drop(&mut self) {
        self.close_now();
    }
}

impl<E> DefinedAdapter for RoomcastAdapter<E> {}

impl<E: SocketEmitter> CoreAdapter<E> for RoomcastAdapter<E> {
    type Error = AskError;
    type State = RoomcastAdapterCtr;
    type AckStream = AckStream<E>;
    type InitRes = InitRes;

    fn new(state: &Self::State, local: CoreLocalAdapter<E>) -> Self {
        let (ns, rejected) = match NamespaceId::of_user(local.path()) {
            Ok(ns) => (ns, None),
            // A placeholder. `open` fails, so the adapter is never used.
            Err(error) => (servers(), Some(error)),
        };
        let kind = match local.parser().encode_value(&(), None) {
            Ok(Value::Bytes(_)) => PayloadKind::SocketIoBytes,
            _ => PayloadKind::SocketIoText,
        };
        Self {
            server: local.server_id(),
            members: Mutex::new(RoomMembers { server: local.server_id(), ..Default::default() }),
            local,
            ctr: state.clone(),
            ns,
            kind,
            backlogs: SocketBacklogs::default(),
            group: Default::default(),
            me: OnceLock::new(),
            rejected,
            runtime: Handle::try_current().ok(),
            disconnects: AtomicUsize::new(0),
        }
    }

    fn init(self: Arc<Self>, on_success: impl FnOnce() + Send + 'static) -> Self::InitRes {
        let opening = self.ctr.opening.lock();
        let result = self.open();
        match &result {
            // Called immediately, because until then socketioxide recreates a dynamic namespace for every client.
            Ok(()) => on_success(),
            // Clients choose the paths of dynamic namespaces, so this is not a server error.
            Err(error) if self.ctr.warnings.rejected.is_due() => {
                tracing::warn!(node = %self.ctr.engine.router.id, %error, "rejected a namespace");
            }
            Err(_) => {}
        }
        let replaced = self.predecessors();
        drop(opening);
        replaced.iter().for_each(|adapter| adapter.retire());
        let node = self.ctr.node.clone();
        InitRes(Box::pin(async move {
            result?;
            match node {
                Some(node) => node.contact_others().await,
                None => Ok(()),
            }
        }))
    }

    /// Removes the namespace from the cluster. Must not wait, because socketioxide polls it only once.
    async fn close(&self) -> Result<(), Self::Error> {
        self.close_now();
        // Disconnect handlers of the last clients are about to run.
        *self.ctr.engine.adapters.closed.lock() = Some(Instant::now());
        Ok(())
    }

    /// The number of servers with the namespace, this one included.
    async fn server_count(&self) -> Result<u16, Self::Error> {
        let others = self.members.lock().handle.as_ref().map_or(0, AdapterHandle::servers_elsewhere);
        Ok(u16::try_from(others + 1).unwrap_or(u16::MAX))
    }

    async fn broadcast(&self, packet: Packet, opts: BroadcastOptions) -> Result<(), BroadcastError> {
        self.emit_in_group(packet, opts).await
    }

    /// Sends an event to the selected sockets on all servers, and collects their acknowledgements.
    ///
    /// Each socket has `timeout` (or its server's `ack_timeout`) to acknowledge, measured on its server. This server waits half a second
    /// longer for the other servers. Flow control lets each of them send up to 256 acknowledgements ahead, and more as the stream is
    /// read.
    async fn broadcast_with_ack(
        &self,
        packet: Packet,
        opts: BroadcastOptions,
        timeout: Option<Duration>,
    ) -> Result<Self::AckStream, Self::Error> {
        self.emit_with_ack(packet, &opts, timeout)
    }

    /// Makes the selected sockets join rooms: local sockets immediately, remote ones in order with this server's messages. So this
    /// server's later broadcasts to these rooms reach them.
    async fn add_sockets(&self, opts: BroadcastOptions, rooms: impl RoomParam) -> Result<(), Self::Error> {
        let rooms: Vec<Room> = rooms.into_room_iter().collect();
        let command = self.prepare(Op::Join, &opts, &rooms)?;
        self.command(command, &opts, |local_opts| self.join_selected(local_opts, &rooms, None))
    }

    /// Makes the selected sockets leave rooms, in the same way as [`add_sockets`](Self::add_sockets).
    async fn del_sockets(&self, opts: BroadcastOptions, rooms: impl RoomParam) -> Result<(), Self::Error> {
        let rooms: Vec<Room> = rooms.into_room_iter().collect();
        let command = self.prepare(Op::Leave, &opts, &rooms)?;
        self.command(command, &opts, |local_opts| self.leave_selected(local_opts, &rooms, None))
    }

    /// Disconnects the selected sockets: local sockets immediately, remote ones after this server's earlier messages.
    async fn disconnect_socket(&self, opts: BroadcastOptions) -> Result<(), BroadcastError> {
        let command = self.prepare(Op::Disconnect, &opts, &[]).map_err(AdapterError::from)?;
        self.command(command, &opts, |local_opts| self.disconnect_selected(local_opts))
            .map_err(AdapterError::from)?;
        Ok(())
    }

    async fn rooms(&self, opts: BroadcastOptions) -> Result<Vec<Room>, Self::Error> {
        let mut remote = Vec::new();
        self.request_lists(Op::Rooms, &opts, |room: String| remote.push(Room::from(room))).await?;
        let mut rooms = self.locally(&opts, |local_opts| self.local.rooms(local_opts)).unwrap_or_default();
        rooms.extend(remote);
        Ok(rooms.into_iter().filter(is_listed).collect())
    }

    /// Reads the local sockets last, because the application's tasks have no order. The list that ends last then has the newest local part.
    async fn fetch_sockets(&self, opts: BroadcastOptions) -> Result<Vec<RemoteSocketData>, Self::Error> {
        let mut remote = Vec::new();
        self.request_lists(Op::Sockets, &opts, |record: SocketRecord| {
            // Only clients of the native API have no Socket.IO server, and the request does not select them.
            let (id, server) = (record.id.parse(), record.server.as_deref().map(str::parse));
            if let (Ok(id), Some(Ok(server_id))) = (id, server) {
                remote.push(RemoteSocketData { id, server_id, ns: self.local.path().clone() });
            }
        })
        .await?;
        let mut sockets = self.locally(&opts, |local_opts| self.connected(local_opts)).unwrap_or_default();
        sockets.extend(remote);
        Ok(sockets)
    }

    /// socketioxide calls this before its own methods read or change rooms.
    #[track_caller]
    fn get_local(&self) -> &CoreLocalAdapter<E> {
        match purpose_of(Location::caller(), || self.me()) {
            Purpose::Capture | Purpose::Read => {}
            Purpose::Disconnect => self.reconcile_soon(),
            Purpose::ChangeRooms => self.bypassed(),
            Purpose::Unknown => {
                self.bypassed();
                self.reconcile_soon();
            }
        }
        &self.local
    }
}
