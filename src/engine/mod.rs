//! The engine of a server: its adapters, its requests to other servers, and the functions that links call.

mod adapter;
mod adapters;
#[cfg_attr(
    not(all(feature = "socketioxide", feature = "status")),
    expect(dead_code, reason = "adapters charge, and listeners credit")
)]
pub(crate) mod backlog;
pub(crate) mod forwarding;
mod link_host;
pub(crate) mod presence;
#[cfg(feature = "events")]
pub(crate) mod replay;
pub(crate) mod router;
pub(crate) mod rpc;
pub(crate) mod tap;
#[cfg(test)]
pub(crate) mod tests;

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;

pub(crate) use self::adapter::{Adapter, Attachment, Gate, JOIN_GRACE_US, Request};
use self::adapters::Adapters;
use self::backlog::Backlogs;
use self::presence::{Subscriptions, Watches};
#[cfg(feature = "events")]
pub use self::replay::{Incomplete, MissedConfig};
use self::rpc::Requests;
pub use self::rpc::RequestsConfig;
pub(crate) use self::rpc::reply::Reply;
pub(crate) use self::rpc::responses::OpenRequest;
pub use self::rpc::responses::{Missing, MissingReason, TooManyRequests};
use self::rpc::server_events::ServerEvents;
pub(crate) use self::rpc::{Ask, CLOSE, Targets, everyone, servers};
use crate::base::ids::NodeId;
use crate::engine::router::Router;
use crate::peers::config::LinkConfig;
use crate::peers::link::Load;
use crate::peers::peer::Peer;
use crate::quic::wire::MemberRecord;

/// The data for a client is too long. The earlier data is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("the data of a client has {got} bytes: the limit is {limit}")]
pub struct DataError {
    /// The length of the data, in bytes.
    pub got: usize,
    /// [`RequestsConfig::max_data_bytes`].
    pub limit: usize,
}

/// The shared state of a server, held by its adapters and its links.
pub(crate) struct Engine {
    me: Weak<Self>,
    pub(crate) router: Arc<Router>,
    pub(crate) config: RequestsConfig,
    link: LinkConfig,
    pub(crate) adapters: Adapters,
    pub(crate) backlogs: Arc<Backlogs>,
    /// Whether the cluster has replaced this process with a newer one of the same id. Then it serves no clients.
    pub(crate) is_displaced: watch::Sender<bool>,
    requests: Requests,
    /// Limits the parts of lists that wait to be sent: see [`rpc::reply::MAX_PARTS`].
    list_parts: Arc<Semaphore>,
    pub(crate) server_events: ServerEvents,
    /// The rooms whose clients on this server are watched, by any server.
    pub(crate) subscriptions: Subscriptions,
    /// The rooms that users of this server watch, with their clients on all servers.
    pub(crate) watches: Watches,
    pub(crate) presence_events: presence::PresenceEvents,
    pub(crate) taps: tap::Taps,
    #[cfg(feature = "events")]
    pub(crate) replay: replay::Replay,
    /// Held while the native API opens a namespace.
    pub(crate) opening: Mutex<()>,
    /// Receives gossip messages, with the address of the sender. Set before the first link.
    pub(crate) gossip: OnceLock<mpsc::Sender<(SocketAddr, Bytes)>>,
    /// Receives the messages of surveys, with the peer whose link has brought them.
    pub(crate) surveys: OnceLock<mpsc::Sender<(Arc<Peer>, Bytes)>>,
    directory: ArcSwap<Directory>,
    /// Receives the members that another server has sent, with the id of that server. Set before the first link.
    pub(crate) told_members: OnceLock<mpsc::Sender<(NodeId, Vec<MemberRecord>)>>,
    /// How busy this server is. Set before the first link.
    pub(crate) load: OnceLock<Load>,
    is_leaving: AtomicBool,
    /// The peers of the emitters that have linked to this server.
    emitters: Mutex<Vec<Weak<Peer>>>,
    /// When a Socket.IO server has closed last. Its disconnect handlers may still emit then.
    pub(crate) closed: Mutex<Option<Instant>>,
}

/// The frames with the members of the cluster.
#[derive(Default)]
struct Directory {
    /// Counts the changes.
    version: u64,
    for_emitters: Bytes,
    /// With the servers that may come back, for which a new server has to keep messages.
    for_servers: Bytes,
}

impl Engine {
    pub(crate) fn new(
        router: Arc<Router>,
        config: RequestsConfig,
        link: LinkConfig,
        max_namespaces: usize,
    ) -> Arc<Self> {
        #[cfg(feature = "events")]
        let replay = replay::Replay::new(
            crate::base::ids::RunId::new(&router.id, router.incarnation),
            router.incarnation.0,
        );
        Arc::new_cyclic(|me| Self {
            backlogs: Backlogs::new(&router),
            is_displaced: watch::Sender::new(false),
            emitters: Mutex::default(),
            me: me.clone(),
            #[cfg(feature = "events")]
            replay,
            router,
            link,
            adapters: Adapters::new(max_namespaces),
            requests: Requests::default(),
            list_parts: Arc::new(Semaphore::new(rpc::reply::MAX_PARTS as usize)),
            server_events: ServerEvents::new(config.max_requests),
            subscriptions: Subscriptions::default(),
            watches: Watches::default(),
            presence_events: Default::default(),
            taps: Default::default(),
            opening: Mutex::default(),
            gossip: OnceLock::new(),
            surveys: OnceLock::new(),
            directory: ArcSwap::default(),
            told_members: OnceLock::new(),
            load: OnceLock::new(),
            is_leaving: AtomicBool::new(false),
            closed: Mutex::default(),
            config,
        })
    }

    /// Checks and copies the data that a user sets for a client. The copy keeps no larger buffer in memory.
    pub(crate) fn client_data(&self, data: &[u8]) -> Result<Bytes, DataError> {
        let (got, limit) = (data.len(), self.config.max_data_bytes);
        if got > limit { Err(DataError { got, limit }) } else { Ok(Bytes::copy_from_slice(data)) }
    }

    /// The number of clients on this server.
    pub(crate) fn clients(&self) -> usize {
        self.adapters.all().iter().map(|(_, adapter)| adapter.clients()).sum()
    }

    /// Whether a namespace of this server has connection state recovery: see [`Adapter::recovers`].
    pub(crate) fn recovers(&self) -> bool {
        self.adapters.all().iter().any(|(_, adapter)| adapter.recovers())
    }

    /// Without events, there is no replay that would care.
    #[cfg(not(feature = "events"))]
    pub(crate) fn peer_ended(&self, _: &Peer) {}

    /// Closes the queue of a peer that has gone for good, and ends the wait for its answers. The frames in the queue count as lost, unless
    /// the peer `has_left` by itself, because then it has no clients any more. Returns whether the peer still waited for answers of this
    /// server.
    pub(crate) fn gone(&self, peer: &Arc<Peer>, has_left: bool) -> bool {
        #[cfg(feature = "events")]
        if !peer.is_dead() {
            self.check_stranded(peer);
        }
        let gap = peer.close();
        if has_left {
            self.peer_ended(peer);
        } else {
            self.router.lost(peer, &gap, None);
        }
        self.no_answers(peer, MissingReason::Left);
        self.requests.serving.cancel_all(peer)
    }
}
