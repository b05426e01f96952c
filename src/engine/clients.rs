//! A table of local clients with their rooms and join times, for adapters that let the engine select the recipients. Lock order: a client's
//! rooms first, then the table's `locals`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use super::presence::{PresenceSource, SnapshotSink};
use super::room_names::RoomNames;
use super::router::Router;
use super::{AdapterHandle, DataError, Engine, Reply};
use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::NamespaceId;
use crate::quic::wire::{Op, RoomRecord, SocketRecord, parts};

/// How a client appears in lists and room events.
pub(crate) trait Identity: Send + Sync {
    /// The ids of its socket and its Socket.IO server. Without them, a client is known by its number.
    fn socket(&self) -> Option<(&Arc<str>, &str)> {
        None
    }
}

/// The id of a client. It is unique within a namespace on one server while the namespace is open, but not across the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub(crate) u64);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The clients and rooms of one adapter. `S` is the adapter's own state of a client.
pub(crate) struct ClientTable<S: ?Sized> {
    pub(crate) handle: AdapterHandle,
    /// The namespace's clients. The write lock is held while a room change is published to the other servers, so that changes from two
    /// threads stay in order. No sink is called under this lock.
    pub(crate) locals: RwLock<Locals<S>>,
    next_id: AtomicU64,
}

impl<S: Identity + ?Sized> ClientTable<S> {
    pub(crate) fn new(handle: AdapterHandle) -> Self {
        let locals = RwLock::new(Locals { everyone: Arc::default(), rooms: HashMap::default() });
        Self { handle, locals, next_id: AtomicU64::new(1) }
    }

    #[inline]
    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.handle.engine
    }

    #[inline]
    pub(crate) fn router(&self) -> &Arc<Router> {
        &self.handle.engine.router
    }

    #[inline]
    pub(crate) fn ns(&self) -> &NamespaceId {
        &self.handle.ns
    }

    /// Calls `action` for each selected local client, with no lock held.
    pub(crate) fn each(&self, filter: &Filter<'_>, mut action: impl FnMut(&Arc<Entry<S>>)) {
        let names = RoomNames::new(filter.rooms);
        let mut action = |client: &Arc<Entry<S>>| {
            if filter.late_us.is_none_or(|late_us| client.was_present(&names, late_us, filter.grace_us)) {
                action(client);
            }
        };
        if let ([room], [], None) = (filter.rooms, filter.except, filter.only) {
            // Fast path for the common case of a single room. The lock is released before delivery.
            let members = self.locals.read().rooms.get(*room).cloned();
            let others = members
                .iter()
                .flat_map(|members| members.iter())
                .filter(|(id, _)| filter.sender != Some(**id));
            return others.for_each(|(_, client)| action(client));
        }
        let (selected, excluded) = {
            let locals = self.locals.read();
            let members_of = |rooms: &[&str]| {
                // For the usual single room, pushing takes half the time of `collect`.
                let mut sets = SmallVec::<ClientSet<S>, 4>::new();
                let found = rooms.iter().filter_map(|room| locals.rooms.get(*room));
                found.for_each(|members| sets.push(Arc::clone(members)));
                sets
            };
            let selected = match filter.only {
                Some(client) => {
                    let client = locals.everyone.get_key_value(&client);
                    [Arc::new(client.map(|(id, client)| (*id, Arc::clone(client))).into_iter().collect())]
                        .into()
                }
                None if filter.rooms.is_empty() => [Arc::clone(&locals.everyone)].into(),
                None => members_of(filter.rooms),
            };
            (selected, members_of(filter.except))
        };
        // Deduplicate clients that are in several rooms. With few rooms, a lookup in the other rooms is faster than building a set.
        let has_many = selected.len() + excluded.len() > 4;
        let mut seen: Option<HashSet<ClientId>> =
            has_many.then(|| excluded.iter().flat_map(|members| members.keys().copied()).collect());
        for (index, members) in selected.iter().enumerate() {
            for (id, client) in members.iter() {
                let mut others = selected[..index].iter().chain(&excluded);
                let is_selected = match &mut seen {
                    Some(seen) => seen.insert(*id),
                    None => !others.any(|other| other.contains_key(id)),
                };
                if filter.sender != Some(*id) && is_selected {
                    action(client);
                }
            }
        }
    }
}

/// The local clients and rooms of one namespace. A room exists while it has clients.
pub(crate) struct Locals<S: ?Sized> {
    pub(crate) everyone: ClientSet<S>,
    pub(crate) rooms: HashMap<Arc<str>, ClientSet<S>>,
}

/// Selects clients on this server.
#[derive(Default)]
pub(crate) struct Filter<'a> {
    /// Empty for all clients.
    pub(crate) rooms: &'a [&'a str],
    pub(crate) except: &'a [&'a str],
    /// This client is excluded.
    pub(crate) sender: Option<ClientId>,
    /// Only this client is selected.
    pub(crate) only: Option<ClientId>,
    /// Clients that connected or joined the rooms after this time are excluded.
    pub(crate) late_us: Option<u64>,
    /// Joins up to this long after `late_us` still count.
    pub(crate) grace_us: u64,
}

/// The state of a client, shared by its handle and its rooms.
pub(crate) struct Entry<S: ?Sized> {
    pub(crate) id: ClientId,
    /// When the client connected, on this server's clock.
    pub(crate) since_us: u64,
    /// The client's rooms, with the time of each join. `None` once it is disconnected, which prevents further joins. Lock this before
    /// [`ClientTable::locals`].
    pub(crate) rooms: Mutex<Option<HashMap<Arc<str>, u64>>>,
    /// The data that lists show.
    pub(crate) data: Mutex<Bytes>,
    /// User code, which is never called while a lock is held.
    pub(crate) sink: S,
}

/// The clients of a room or namespace, as a copy-on-write map. Delivery works on a clone of the `Arc`, without a lock. A change during a
/// delivery copies the map; any other change is made in place.
pub(crate) type ClientSet<S> = Arc<HashMap<ClientId, Arc<Entry<S>>>>;

impl<S: Identity + ?Sized> ClientTable<S> {
    /// A new client, which is not connected yet.
    pub(crate) fn entry<T>(&self, sink: T) -> Entry<T> {
        let id = ClientId(self.next_id.fetch_add(1, Ordering::Relaxed));
        let rooms = Mutex::new(Some(HashMap::default()));
        // The time 0 stands for all messages from before this server's start.
        Entry { id, since_us: self.router().clock.now_us().max(1), rooms, data: Mutex::default(), sink }
    }

    pub(crate) fn connect(&self, client: &Arc<Entry<S>>) {
        let mut locals = self.locals.write();
        Arc::make_mut(&mut locals.everyone).insert(client.id, Arc::clone(client));
        if locals.everyone.len() == 1 {
            self.handle.has_clients(true);
        }
    }

    pub(crate) fn set_data(&self, client: &Entry<S>, data: &[u8]) -> Result<(), DataError> {
        let data = self.engine().client_data(data)?;
        // Held so that the client cannot join a room with the old value.
        let rooms = client.rooms.lock();
        *client.data.lock() = data;
        // The write lock keeps a concurrent snapshot from listing the client with the old value.
        let _locals = self.locals.write();
        let upsert = |room: &Arc<str>| self.handle.upsert_presence(room, || client.plain_record());
        rooms.iter().flat_map(HashMap::keys).for_each(upsert);
        Ok(())
    }

    /// Responds to a query about the selected clients.
    pub(crate) fn answer(&self, op: Op, selected: &[Arc<Entry<S>>], reply: &Reply) {
        match op {
            Op::Rooms => {
                let rooms: HashSet<_> = selected.iter().flat_map(|client| client.record().rooms).collect();
                reply.respond_with_list(parts(rooms.into_iter().collect()));
            }
            Op::Sockets => {
                reply.respond_with_list(parts(selected.iter().map(|client| client.record()).collect()))
            }
            Op::Count => reply.respond_with(&(selected.len() as u64)),
            Op::RoomSizes => {
                let locals = self.locals.read();
                let sizes =
                    locals.rooms.iter().map(|(room, members)| (room.to_string(), members.len() as u64));
                let records = sizes.map(|(room, members)| RoomRecord { room, members }).collect();
                reply.respond_with_list(parts(records));
            }
            _ => {}
        }
    }

    pub(crate) fn join(&self, client: &Arc<Entry<S>>, room: &str, since_us: Option<u64>) {
        let mut joined = client.rooms.lock();
        let Some(rooms) = joined.as_mut() else { return };
        let since_us = since_us.or_else(|| self.router().rooms.backdated_us());
        let joined_us = since_us.unwrap_or_else(|| self.router().clock.now_us());
        if let Some(first_us) = rooms.get_mut(room) {
            // Two servers may send the same join command, and the later one may arrive first.
            *first_us = joined_us.min(*first_us);
            return;
        }
        let mut locals = self.locals.write();
        let name = locals.rooms.get_key_value(room).map_or_else(|| room.into(), |(name, _)| Arc::clone(name));
        let members = locals.rooms.entry(Arc::clone(&name)).or_default();
        Arc::make_mut(members).insert(client.id, Arc::clone(client));
        // The lock is still held, so that room events are emitted in the order of the changes.
        self.handle.joined(&name, members.len() == 1, since_us, Some(&|| client.plain_record()));
        drop(locals);
        rooms.insert(name, joined_us);
    }

    pub(crate) fn leave(&self, client: &Entry<S>, room: &str) {
        let mut rooms = client.rooms.lock();
        if let Some((room, _)) = rooms.as_mut().and_then(|rooms| rooms.remove_entry(room)) {
            self.left(client, &room);
        }
    }

    /// Called with the client's rooms locked, so that it cannot interleave with a join of the same room on another thread. `locals` is
    /// locked per call, so that an emit does not wait while a client leaves many rooms.
    pub(crate) fn left(&self, client: &Entry<S>, room: &Arc<str>) {
        let mut locals = self.locals.write();
        let Some(members) = locals.rooms.get_mut(room) else { return };
        Arc::make_mut(members).remove(&client.id);
        let is_last = members.is_empty();
        if is_last {
            locals.rooms.remove(room);
        }
        self.handle.left(room, is_last, Some(&|| client.name()));
    }

    /// Leaves every room and the namespace. Returns whether the client was connected. The caller must keep the client alive until all
    /// locks are released, because dropping its sink may re-enter this API.
    pub(crate) fn disconnect(&self, client: &Entry<S>) -> bool {
        let mut joined = client.rooms.lock();
        let Some(rooms) = joined.take() else { return false };
        rooms.keys().for_each(|room| self.left(client, room));
        let mut locals = self.locals.write();
        Arc::make_mut(&mut locals.everyone).remove(&client.id);
        if locals.everyone.is_empty() {
            self.handle.has_clients(false);
        }
        true
    }
}

impl<S: Identity + ?Sized> Entry<S> {
    /// Whether at `before_us` the client was connected and, unless `rooms` is empty, in one of them. Joins up to `grace_us` later also
    /// count.
    pub(crate) fn was_present(&self, rooms: &RoomNames<'_, &str>, before_us: u64, grace_us: u64) -> bool {
        let has_joined =
            |joined: &HashMap<_, u64>| rooms.any_of(joined, |_, at_us| *at_us <= before_us + grace_us);
        self.since_us <= before_us && (rooms.is_empty() || self.rooms.lock().as_ref().is_some_and(has_joined))
    }

    /// The client id as it appears in room events.
    pub(crate) fn name(&self) -> Arc<str> {
        self.sink.socket().map_or_else(|| self.id.to_string().into(), |(id, _)| Arc::clone(id))
    }

    /// The client's record, without its rooms.
    pub(crate) fn plain_record(&self) -> SocketRecord {
        SocketRecord {
            id: self.name().to_string(),
            server: self.sink.socket().map(|(_, server)| server.to_owned()),
            rooms: Vec::new(),
            data: self.data.lock().to_vec(),
        }
    }

    pub(crate) fn record(&self) -> SocketRecord {
        let rooms = self.rooms.lock().iter().flat_map(HashMap::keys).map(|room| room.to_string()).collect();
        SocketRecord { rooms, ..self.plain_record() }
    }
}

impl<S: Identity + ?Sized> PresenceSource for ClientTable<S> {
    fn rooms(&self) -> Vec<Arc<str>> {
        self.locals.read().rooms.keys().cloned().collect()
    }

    fn list(&self, room: &str, snapshot: &SnapshotSink) {
        if !snapshot.only_size() {
            let locals = self.locals.read();
            locals
                .rooms
                .get(room)
                .iter()
                .flat_map(|members| members.values())
                .for_each(|client| snapshot.add(client.plain_record()));
        }
    }

    fn size(&self, room: &str) -> u64 {
        self.locals.read().rooms.get(room).map_or(0, |members| members.len() as u64)
    }
}
