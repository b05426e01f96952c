//! Presence: cluster-wide lists and counts of the clients in a room.
//!
//! A server that watches rooms keeps one streaming request open to each server, and sends commands on it to subscribe to rooms. Each server
//! responds with a snapshot of its clients in these rooms, followed by deltas ([`publisher`]). [`subscriber`] receives the responses, and
//! [`watches`] holds the merged result. A *watch* is the handle that the application holds. A *subscription* is its counterpart on each
//! responding server. If a request ends, the next one starts with new snapshots.

pub(crate) mod groups;
mod publisher;
mod push;
pub(crate) mod room_index;
pub(crate) mod room_watch;
pub(crate) mod roster;
mod socket_info;
mod subscriber;
mod watches;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

#[cfg(test)]
pub(crate) use self::publisher::MAX_LEFT;
pub(crate) use self::publisher::{MAX_WATCHES, SnapshotSink, Subscriptions};
pub(crate) use self::push::{PresenceEvents, PushedRoom};
pub use self::socket_info::SocketInfo;
pub(crate) use self::watches::{PresenceWatch, Watches};
use super::router::Router;
use super::rpc::Rpc;
use crate::quic::wire::{BroadcastHeader, Op};

/// The maximum total size, in bytes, of watched room names that exceed `max_room_bytes`. After a lost message, all names are resent to a
/// server at once, and must fit into the message memory budget. For shorter names, [`MAX_WATCHES`] is a sufficient bound.
/// A watch beyond this size is refused.
pub(crate) const MAX_LONG_NAMES: usize = 4 << 20;
/// The batching delay for deltas.
pub(crate) const BATCH_DELAY: Duration = Duration::from_millis(50);

/// The presence state of a server.
pub(crate) struct Presence {
    router: Arc<Router>,
    rpc: Arc<Rpc>,
    adapters: Arc<dyn PresenceSources>,
    /// The local rooms that any server has subscribed to.
    pub(crate) subscriptions: Subscriptions,
    /// The rooms that the application on this server watches, with their clients on all servers.
    pub(crate) watches: Watches,
    pub(crate) events: PresenceEvents,
}

impl Presence {
    /// Creates the state, and registers the request handlers for subscriptions.
    pub(super) fn new(rpc: &Arc<Rpc>, adapters: Arc<dyn PresenceSources>) -> Arc<Self> {
        let presence = Arc::new(Self {
            router: Arc::clone(&rpc.router),
            rpc: Arc::clone(rpc),
            adapters,
            subscriptions: Subscriptions::default(),
            watches: Watches::default(),
            events: PresenceEvents::default(),
        });
        rpc.handlers.on_op(Some(Op::WatchRooms), &presence, |presence, _, reply| {
            reply.spawn(presence.serve_rooms(reply.clone()));
        });
        rpc.handlers.on_op(Some(Op::WatchClients), &presence, |presence, _, reply| {
            reply.spawn(presence.serve_clients(reply.clone(), reply.follow_ups()));
        });
        presence
    }
}

/// The clients and rooms of one adapter.
pub(crate) trait PresenceSource: Send + Sync {
    /// All rooms with members.
    fn rooms(&self) -> Vec<Arc<str>>;

    /// Writes a snapshot of the clients in a room to `sink`, while no client can join or leave it. Adds no clients for a size-only
    /// subscription. From then on, the adapter reports deltas through its `AdapterHandle`. An adapter that cannot list its clients
    /// immediately keeps a clone of `sink`.
    fn list(&self, room: &str, sink: &SnapshotSink);

    /// One of the watches of a room has ended. There may be others.
    fn watch_ended(&self, _room: &str) {}

    /// The number of clients in a room.
    fn size(&self, room: &str) -> u64;

    /// Installs the resync handler for this presence event on all connected clients. For clients that connect later, the adapter reads
    /// [`Presence::events`].
    fn enable_resync(&self, _event: &Arc<str>) {}

    /// Pushes a presence event to the clients in a room. With `newcomers`, the payload is a snapshot for these clients alone. Otherwise it
    /// is a delta for all clients that have a snapshot.
    fn push_presence(
        &self,
        _room: &Arc<PushedRoom>,
        _newcomers: Option<&[String]>,
        _header: &BroadcastHeader<'_>,
        _payload: &Bytes,
    ) {
    }
}

/// The adapters of this server.
pub(crate) trait PresenceSources: Send + Sync {
    /// The adapters of a namespace.
    fn of(&self, ns: &str) -> SmallVec<Arc<dyn PresenceSource>, 1>;

    /// All adapters, with the paths of their namespaces.
    fn all(&self) -> Vec<(Arc<str>, Arc<dyn PresenceSource>)>;
}
