//! What presence needs from the adapters, which own the clients.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{PushedRoom, SnapshotSink};
use crate::quic::wire::BroadcastHeader;

/// The clients and rooms of one adapter.
pub(crate) trait PresenceSource: Send + Sync {
    /// All rooms with members.
    fn rooms(&self) -> Vec<Arc<str>>;

    /// Lists the clients in a room, while no client can join or leave it. Lists nobody if only the size is wanted. From now on the adapter
    /// reports changes with its `AdapterHandle`. An adapter that cannot list the clients at once keeps a clone of
    /// `listing`.
    fn list(&self, room: &str, listing: &SnapshotSink);

    /// One of the watches of a room has ended. There may be others.
    fn watch_ended(&self, _room: &str) {}

    /// The number of clients in a room.
    fn size(&self, room: &str) -> u64;

    /// Has the connected clients answered when they ask for the lists of a presence event. For clients that connect later, the adapter reads
    /// `presence_events`.
    fn enable_resync(&self, _event: &Arc<str>) {}

    /// Sends a presence event of a room. With `newcomers`, the payload is the complete list, for these clients alone. Otherwise it has the
    /// changes, for all clients that have a list.
    fn push_presence(
        &self,
        _room: &Arc<PushedRoom>,
        _newcomers: Option<&[String]>,
        _head: &BroadcastHeader<'_>,
        _payload: &Bytes,
    ) {
    }
}

/// The adapters of this server.
pub(crate) trait PresenceSources: Send + Sync {
    /// The adapters of a namespace.
    fn of(&self, ns: &str) -> SmallVec<[Arc<dyn PresenceSource>; 1]>;

    /// All adapters, with the paths of their namespaces.
    fn all(&self) -> Vec<(Arc<str>, Arc<dyn PresenceSource>)>;
}
