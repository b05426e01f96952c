//! A local client of the native API.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::{ClientId, Entry, Inner, Namespace, Rooms, Selection, Sink};
use crate::base::hash::HashMap;
use crate::base::ids::IdError;
use crate::engine::DataError;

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

impl Client {
    pub(super) fn connect(inner: Arc<Inner>, sink: impl Sink) -> Self {
        let entry: Arc<Entry> = Arc::new(inner.entry(sink));
        inner.connect(&entry);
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
        self.inner.router().check_room(room.as_ref())?;
        self.inner.join(&self.entry, room.as_ref(), None);
        Ok(())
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
    /// [`DataError`] if it is longer than [`max_data_bytes`](crate::config::RequestsConfig::max_data_bytes), or is JSON with more than
    /// 256 levels. The previous value is kept.
    pub fn set_data(&self, data: impl Into<Bytes>) -> Result<(), DataError> {
        self.inner.set_data(&self.entry, &data.into())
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
