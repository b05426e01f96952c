//! Lists and numbers of the clients in a room, on all servers of the cluster.
//!
//! A server whose users watch rooms sends one request to each server. The request stays open, and commands name the rooms. Each server answers
//! with its clients in these rooms, and then with the changes ([`tell`]). [`listen`] receives the answers, and [`watches`] has the result for
//! the users. A *watch* is what a user of this server holds. A *subscription* is its counterpart on each server that answers.
//!
//! The clients of servers that do not know [`Extension::Presence`](crate::quic::wire::extensions::Extension::Presence) are missing.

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

/// The most bytes of all names over `max_room_bytes` among the watched rooms. After a lost message, a server gets all names again at once,
/// and they have to fit into the memory for messages. For shorter names, [`MAX_WATCHES`] is enough.
pub(crate) const MAX_LONG_NAMES: usize = 4 << 20;
/// Changes are gathered for this time before they are sent.
pub(crate) const GATHER: Duration = Duration::from_millis(50);

/// The presence state of a server.
pub(crate) struct Presence {
    router: Arc<Router>,
    rpc: Arc<Rpc>,
    adapters: Arc<dyn PresenceSources>,
    /// The rooms whose clients on this server are watched, by any server.
    pub(crate) subscriptions: Subscriptions,
    /// The rooms that users of this server watch, with their clients on all servers.
    pub(crate) watches: Watches,
    pub(crate) events: PresenceEvents,
}

impl Presence {
    /// Creates the state, and registers the handlers for the subscriptions of all servers.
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
            reply.spawn(presence.serve_clients(reply.clone(), reply.more()));
        });
        presence
    }
}

/// The clients and rooms of one adapter.
pub(crate) trait PresenceSource: Send + Sync {
    /// All rooms with members.
    fn rooms(&self) -> Vec<Arc<str>>;

    /// Lists the clients in a room, while no client can join or leave it. Lists nobody if only the size is wanted. From now on the adapter
    /// reports changes with its `AdapterHandle`. An adapter that cannot list the clients at once keeps a clone of
    /// `sink`.
    fn list(&self, room: &str, sink: &SnapshotSink);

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
        _header: &BroadcastHeader<'_>,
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
