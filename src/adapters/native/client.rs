//! A client that is connected to a namespace on this server.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Inner, Namespace, Rooms, Selection, Sink};
use crate::base::hash::HashMap;
use crate::base::ids::IdError;
use crate::engine::DataError;
use crate::quic::wire::SocketRecord;

/// The number of a client. It is unique in the namespace on one server while the namespace is open, but not in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub(super) u64);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A client that is connected to a namespace on this server. Dropping it disconnects the client.
///
/// [`Selection::disconnect`] can also disconnect it, on any server. Then [`Sink::disconnected`] is called, and this handle has no
/// effect any more.
///
/// A sink that owns its own client keeps it connected for ever, so give it a `Weak` reference.
pub struct Client {
    inner: Arc<Inner>,
    entry: Arc<Entry>,
}

/// The state of a client, shared by its handle and its rooms.
pub(super) struct Entry<S: ?Sized = dyn Sink> {
    pub(super) id: ClientId,
    /// When the client connected, on the clock of this server.
    pub(super) since_us: u64,
    /// The rooms of the client, with the time of each join. `None` if it is disconnected. Then it joins no more rooms. If [`Inner::locals`]
    /// is locked too, this is locked first.
    pub(super) rooms: Mutex<Option<HashMap<Arc<str>, u64>>>,
    /// The value of [`Client::set_data`].
    pub(super) data: Mutex<Bytes>,
    /// Code of the user, which is never called while a lock is held.
    pub(super) sink: S,
}

/// The clients of a room or a namespace. A message is delivered with a clone of the `Arc` and without a lock. If the clients change
/// meanwhile, the map is copied; otherwise it is changed in place.
pub(super) type ClientSet = Arc<HashMap<ClientId, Arc<Entry>>>;

impl Client {
    pub(super) fn connect(inner: Arc<Inner>, sink: impl Sink) -> Self {
        let id = ClientId(inner.next_id.fetch_add(1, Ordering::Relaxed));
        let (since_us, rooms) = (inner.router().clock.now_us(), Mutex::new(Some(HashMap::default())));
        let entry: Arc<Entry> = Arc::new(Entry { id, since_us, rooms, data: Mutex::default(), sink });
        {
            let mut locals = inner.locals.write();
            Arc::make_mut(&mut locals.everyone).insert(entry.id, Arc::clone(&entry));
            if locals.everyone.len() == 1 {
                inner.handle.has_clients(true);
            }
        }
        Self { inner, entry }
    }

    /// The number of this client.
    pub fn id(&self) -> ClientId {
        self.entry.id
    }

    /// The namespace of this client.
    pub fn namespace(&self) -> Namespace {
        Namespace { inner: Arc::clone(&self.inner) }
    }

    /// Whether the client is connected. A disconnected client cannot connect again: connect a new one.
    pub fn is_connected(&self) -> bool {
        self.entry.rooms.lock().is_some()
    }

    /// Joins a room. From now on the client gets the messages to the room, also those of other servers. Does nothing if the client is
    /// in the room already, or is not connected any more.
    ///
    /// # Errors
    /// [`IdError::Room`] if the name is longer than [`crate::node::config::LinkConfig::max_room_bytes`].
    pub fn join(&self, room: impl AsRef<str>) -> Result<(), IdError> {
        self.inner.join(&self.entry, room.as_ref(), None)
    }

    /// Leaves a room. Does nothing if the client is not in it.
    pub fn leave(&self, room: impl AsRef<str>) {
        self.inner.leave(&self.entry, room.as_ref());
    }

    /// Leaves every room. The client stays connected and gets messages for all clients.
    pub fn leave_all(&self) {
        let mut rooms = self.entry.rooms.lock();
        rooms.iter_mut().flat_map(HashMap::drain).for_each(|(room, _)| self.inner.left(&self.entry, &room));
    }

    /// The rooms of the client, in no particular order.
    pub fn rooms(&self) -> Vec<Arc<str>> {
        self.entry.rooms.lock().iter().flat_map(HashMap::keys).cloned().collect()
    }

    /// Sets a small value, for example a user id, which [`Selection::sockets`] returns with this client on any server. It replaces
    /// the previous value, and is copied.
    ///
    /// # Errors
    /// [`DataError`] if it is longer than [`crate::node::config::RequestsConfig::max_data_bytes`]. The old value stays.
    pub fn set_data(&self, data: impl Into<Bytes>) -> Result<(), DataError> {
        let data = self.inner.engine().client_data(&data.into())?;
        // Locked, so that the client cannot join a room with the old value.
        let rooms = self.entry.rooms.lock();
        *self.entry.data.lock() = data;
        // Locked for writing, so that nobody lists the client with the old value at the same time.
        let _locals = self.inner.locals.write();
        let here = |room: &Arc<str>| self.inner.handle.upsert_presence(room, || self.entry.plain_record());
        rooms.iter().flat_map(HashMap::keys).for_each(here);
        Ok(())
    }

    /// The value of [`set_data`](Self::set_data). Empty at first.
    pub fn data(&self) -> Bytes {
        self.entry.data.lock().clone()
    }

    /// Selects the other clients in some rooms: as [`Namespace::to`], without this client.
    pub fn to<'a>(&'a self, rooms: impl Rooms<'a>) -> Selection<'a> {
        Selection::to(&self.inner, Some(self.entry.id), rooms)
    }

    /// Selects all other clients: as [`Namespace::all`], without this client.
    pub fn all(&self) -> Selection<'_> {
        Selection::all(&self.inner, Some(self.entry.id))
    }
}

impl Inner {
    pub(super) fn join(&self, client: &Arc<Entry>, room: &str, since_us: Option<u64>) -> Result<(), IdError> {
        self.router().check_room(room)?;
        let mut joined = client.rooms.lock();
        let Some(rooms) = joined.as_mut() else { return Ok(()) };
        let joined_us = since_us.unwrap_or_else(|| self.router().clock.now_us());
        if let Some(first_us) = rooms.get_mut(room) {
            // Two servers may order the same, and the later command may arrive first.
            *first_us = joined_us.min(*first_us);
            return Ok(());
        }
        let mut locals = self.locals.write();
        let name = locals.rooms.get_key_value(room).map_or_else(|| room.into(), |(name, _)| Arc::clone(name));
        let members = locals.rooms.entry(Arc::clone(&name)).or_default();
        Arc::make_mut(members).insert(client.id, Arc::clone(client));
        // The lock is still held, so that room events have the order of the changes.
        self.handle.joined(&name, members.len() == 1, since_us, Some(&|| client.plain_record()));
        drop(locals);
        rooms.insert(name, joined_us);
        Ok(())
    }

    pub(super) fn leave(&self, client: &Entry, room: &str) {
        let mut rooms = client.rooms.lock();
        if let Some((room, _)) = rooms.as_mut().and_then(|rooms| rooms.remove_entry(room)) {
            self.left(client, &room);
        }
    }

    /// Called while the rooms of the client are locked, so that it cannot mix with a join of the same room on another thread. Each call locks
    /// `locals` anew, so that no emit has to wait until a client has left many rooms.
    fn left(&self, client: &Entry, room: &Arc<str>) {
        let mut locals = self.locals.write();
        let Some(members) = locals.rooms.get_mut(room) else { return };
        Arc::make_mut(members).remove(&client.id);
        let is_last = members.is_empty();
        if is_last {
            locals.rooms.remove(room);
        }
        self.handle.left(room, is_last, Some(&|| client.name()));
    }

    /// Leaves every room and the namespace. Returns whether the client was connected. The caller keeps the client until no lock is
    /// held, because dropping its sink may call this API.
    pub(super) fn disconnect(&self, client: &Entry) -> bool {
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

impl Entry {
    /// Whether the client was connected, and in one of the rooms if there are any, at `before_us`. Joins up to `grace_us` later count, too.
    pub(super) fn was_there(&self, rooms: &[&str], before_us: u64, grace_us: u64) -> bool {
        let has_joined = |joined: &HashMap<_, _>| {
            rooms.iter().any(|room| joined.get(*room).is_some_and(|at_us| *at_us <= before_us + grace_us))
        };
        self.since_us <= before_us && (rooms.is_empty() || self.rooms.lock().as_ref().is_some_and(has_joined))
    }

    /// The number of the client, as room events show it.
    fn name(&self) -> Arc<str> {
        self.id.0.to_string().into()
    }

    /// The client without its rooms.
    pub(super) fn plain_record(&self) -> SocketRecord {
        SocketRecord {
            id: self.id.to_string(),
            server: None,
            rooms: Vec::new(),
            data: self.data.lock().to_vec(),
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.inner.disconnect(&self.entry);
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ns = self.inner.ns();
        f.debug_struct("Client").field("ns", &ns.path()).field("id", &self.entry.id.0).finish_non_exhaustive()
    }
}
