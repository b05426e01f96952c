//! A local client of the native API and its room memberships. Lock order: a client's rooms first, then the namespace's `locals`.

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

/// The id of a client. It is unique within a namespace on one server while the namespace is open, but not across the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub(super) u64);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A client that is connected to a namespace on this server. Dropping it disconnects the client.
///
/// [`Selection::disconnect`] can also disconnect it, from any server. [`Sink::disconnected`] is then called, and this handle no longer
/// has any effect.
///
/// A sink that owns its own client keeps it connected forever, so give it a `Weak` reference.
pub struct Client {
    inner: Arc<Inner>,
    entry: Arc<Entry>,
}

/// The state of a client, shared by its handle and its rooms.
pub(super) struct Entry<S: ?Sized = dyn Sink> {
    pub(super) id: ClientId,
    /// When the client connected, on this server's clock.
    pub(super) since_us: u64,
    /// The client's rooms, with the time of each join. `None` once it is disconnected, which prevents further joins. Lock this before
    /// [`Inner::locals`].
    pub(super) rooms: Mutex<Option<HashMap<Arc<str>, u64>>>,
    /// The value of [`Client::set_data`].
    pub(super) data: Mutex<Bytes>,
    /// User code, which is never called while a lock is held.
    pub(super) sink: S,
}

/// The clients of a room or namespace, as a copy-on-write map. Delivery works on a clone of the `Arc`, without a lock. A change during a
/// delivery copies the map; any other change is made in place.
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

    /// The id of this client.
    pub fn id(&self) -> ClientId {
        self.entry.id
    }

    /// The namespace of this client.
    pub fn namespace(&self) -> Namespace {
        Namespace { inner: Arc::clone(&self.inner) }
    }

    /// Whether the client is connected. A disconnected client cannot reconnect: connect a new one.
    pub fn is_connected(&self) -> bool {
        self.entry.rooms.lock().is_some()
    }

    /// Joins a room. From now on the client receives the room's messages, including those from other servers. Does nothing if the client
    /// is already in the room or is disconnected.
    ///
    /// # Errors
    /// [`IdError::Room`] if the name is longer than [`LinkConfig::max_room_bytes`](crate::config::LinkConfig::max_room_bytes).
    pub fn join(&self, room: impl AsRef<str>) -> Result<(), IdError> {
        self.inner.join(&self.entry, room.as_ref(), None)
    }

    /// Leaves a room. Does nothing if the client is not in it.
    pub fn leave(&self, room: impl AsRef<str>) {
        self.inner.leave(&self.entry, room.as_ref());
    }

    /// Leaves every room. The client stays connected and still receives namespace-wide broadcasts.
    pub fn leave_all(&self) {
        let mut rooms = self.entry.rooms.lock();
        rooms.iter_mut().flat_map(HashMap::drain).for_each(|(room, _)| self.inner.left(&self.entry, &room));
    }

    /// The rooms of the client, in no particular order.
    pub fn rooms(&self) -> Vec<Arc<str>> {
        self.entry.rooms.lock().iter().flat_map(HashMap::keys).cloned().collect()
    }

    /// Attaches a small value, for example a user id, which [`Selection::sockets`] returns with this client on any server. The value is
    /// copied and replaces the previous one.
    ///
    /// # Errors
    /// [`DataError`] if it is longer than [`max_data_bytes`](crate::config::RequestsConfig::max_data_bytes). The previous value is kept.
    pub fn set_data(&self, data: impl Into<Bytes>) -> Result<(), DataError> {
        let data = self.inner.engine().client_data(&data.into())?;
        // Held so that the client cannot join a room with the old value.
        let rooms = self.entry.rooms.lock();
        *self.entry.data.lock() = data;
        // The write lock keeps a concurrent snapshot from listing the client with the old value.
        let _locals = self.inner.locals.write();
        let upsert = |room: &Arc<str>| self.inner.handle.upsert_presence(room, || self.entry.plain_record());
        rooms.iter().flat_map(HashMap::keys).for_each(upsert);
        Ok(())
    }

    /// The value set by [`set_data`](Self::set_data). Initially empty.
    pub fn data(&self) -> Bytes {
        self.entry.data.lock().clone()
    }

    /// Like [`Namespace::to`], but excludes this client.
    pub fn to<'a>(&'a self, rooms: impl Rooms<'a>) -> Selection<'a> {
        Selection::to(&self.inner, Some(self.entry.id), rooms)
    }

    /// Like [`Namespace::all`], but excludes this client.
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
            // Two servers may send the same join command, and the later one may arrive first.
            *first_us = joined_us.min(*first_us);
            return Ok(());
        }
        let mut locals = self.locals.write();
        let name = locals.rooms.get_key_value(room).map_or_else(|| room.into(), |(name, _)| Arc::clone(name));
        let members = locals.rooms.entry(Arc::clone(&name)).or_default();
        Arc::make_mut(members).insert(client.id, Arc::clone(client));
        // The lock is still held, so that room events are emitted in the order of the changes.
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

    /// Called with the client's rooms locked, so that it cannot interleave with a join of the same room on another thread. `locals` is
    /// locked per call, so that an emit does not wait while a client leaves many rooms.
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

    /// Leaves every room and the namespace. Returns whether the client was connected. The caller must keep the client alive until all
    /// locks are released, because dropping its sink may re-enter this API.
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
    /// Whether at `before_us` the client was connected and, unless `rooms` is empty, in one of them. Joins up to `grace_us` later also
    /// count.
    pub(super) fn was_present(&self, rooms: &[&str], before_us: u64, grace_us: u64) -> bool {
        let has_joined = |joined: &HashMap<_, _>| {
            rooms.iter().any(|room| joined.get(*room).is_some_and(|at_us| *at_us <= before_us + grace_us))
        };
        self.since_us <= before_us && (rooms.is_empty() || self.rooms.lock().as_ref().is_some_and(has_joined))
    }

    /// The client id as it appears in room events.
    fn name(&self) -> Arc<str> {
        self.id.0.to_string().into()
    }

    /// The client's record, without its rooms.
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
