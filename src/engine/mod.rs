//! The engine of a server: everything between its adapters and its links.
//!
//! [`Engine`] only holds the parts together. Each feature owns its state, registers its request handlers with [`rpc`], and does not know the
//! engine. From the lowest part to the highest: [`stats`] counts, [`router`] sends broadcasts, [`rpc`] sends and serves requests,
//! [`presence`], `replay`, [`flush`], [`rebalance`], [`keys`], [`forwarding`] and [`tap`] are the features, and [`adapter`] is the interface
//! to the code that serves clients.

mod adapter;
#[cfg_attr(
    not(any(feature = "bridge", all(feature = "socketioxide", feature = "status"))),
    expect(dead_code, reason = "adapters charge, and listeners credit")
)]
pub(crate) mod backlog;
pub(crate) mod clients;
mod crashes;
pub(crate) mod directory;
#[cfg(feature = "events")]
pub(crate) mod fan_out;
pub(crate) mod flush;
pub(crate) mod forwarding;
#[cfg_attr(
    not(feature = "status"),
    expect(dead_code, unreachable_pub, reason = "only a web server holds keys")
)]
pub(crate) mod keys;
mod link_host;
pub(crate) mod losses;
pub(crate) mod presence;
pub(crate) mod rebalance;
#[cfg(feature = "events")]
mod recovery;
#[cfg(feature = "events")]
pub(crate) mod replay;
pub(crate) mod room_names;
pub(crate) mod router;
pub(crate) mod rpc;
pub(crate) mod stats;
pub(crate) mod tap;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::sync::watch;

use self::adapter::AdapterTable;
pub(crate) use self::adapter::{Adapter, AdapterHandle, Gate};
use self::backlog::Backlogs;
use self::directory::Directory;
pub use self::flush::FlushError;
use self::flush::Flushes;
use self::keys::Keys;
use self::link_host::Links;
use self::losses::Losses;
use self::presence::Presence;
use self::rebalance::Rebalancing;
use self::rebalance::sessions::Sessions;
#[cfg(feature = "events")]
pub use self::replay::{Incomplete, MissedConfig};
use self::router::Router;
pub use self::rpc::RequestsConfig;
use self::rpc::Rpc;
pub(crate) use self::rpc::debt::Absence;
pub use self::rpc::missing::{Missing, MissingReason, TooManyRequests};
pub(crate) use self::rpc::responses::ResponseStream;
pub(crate) use self::rpc::{CLOSE, OutgoingRequest, Reply, Request, Targets, everyone, servers};
use crate::base::ids::{NodeId, PeerSlot};
use crate::base::json;
use crate::peers::config::LinkConfig;
use crate::peers::liveness::{EndSignal, Evidence};
use crate::peers::peer::{Peer, count};
use crate::quic::wire::BroadcastHeader;

/// The data for a client is too large, or is JSON with more than 256 levels of arrays and objects. The previous data is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("the client data {}", self.problem())]
pub struct DataError {
    /// The length of the data, in bytes.
    pub got: usize,
    /// [`RequestsConfig::max_data_bytes`].
    pub limit: usize,
}

impl DataError {
    fn problem(&self) -> String {
        let Self { got, limit } = self;
        if got > limit {
            format!("is {got} bytes: the limit is {limit}")
        } else {
            format!("has more than {} levels of arrays and objects", json::MAX_DEPTH)
        }
    }
}

/// The parts of a server, held by its adapters and its links.
pub(crate) struct Engine {
    pub(crate) router: Arc<Router>,
    pub(crate) rpc: Arc<Rpc>,
    pub(crate) adapters: Arc<AdapterTable>,
    pub(crate) presence: Arc<Presence>,
    #[cfg(feature = "events")]
    pub(crate) replay: Arc<replay::Replay>,
    #[cfg(feature = "events")]
    pub(crate) recovery_offsets: recovery::RecoveryOffsets,
    pub(crate) flushes: Arc<Flushes>,
    pub(crate) backlogs: Arc<Backlogs>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) losses: Losses,
    /// Set before the first link, if this server is in a pool.
    pub(crate) rebalancing: OnceLock<Arc<Rebalancing>>,
    pub(crate) directory: Arc<Directory>,
    pub(crate) links: Links,
    /// Whether the cluster has replaced this process with a newer one that has the same id. Then it serves no clients.
    pub(crate) is_displaced: watch::Sender<bool>,
    /// Set when the links end for good: whether there may be other servers, which later calls then miss.
    pub(crate) has_left_others: OnceLock<bool>,
    /// Set in a container, and for a seed function in Python: see [`awaits_cluster`](Self::awaits_cluster).
    pub(crate) is_ready_for_handshakes: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
}

impl Engine {
    pub(crate) fn new(
        router: Arc<Router>,
        config: RequestsConfig,
        link: LinkConfig,
        max_namespaces: usize,
    ) -> Arc<Self> {
        let rpc = Rpc::new(Arc::clone(&router), config, link.longest_outage());
        let adapters = Arc::new(AdapterTable::new(max_namespaces));
        rpc.handlers.on_op(None, &adapters, |adapters, request, reply| {
            match &adapters.of(request.header.to.ns)[..] {
                [adapter] => reply.lend(|| adapter.request(request, reply)),
                several => several.iter().for_each(|adapter| adapter.request(request, reply)),
            }
        });
        tap::register(&rpc);
        crashes::register(&rpc);
        let keys = Keys::new(Arc::clone(&router), link.resume_window);
        keys.register(&rpc);
        let directory = Arc::<Directory>::default();
        #[cfg(feature = "events")]
        let replay = replay::Replay::new(&rpc, link.clone(), Arc::clone(&directory));
        let is_displaced = watch::Sender::new(false);
        Arc::new(Self {
            presence: Presence::new(&rpc, Arc::<AdapterTable>::clone(&adapters)),
            flushes: Flushes::new(
                &rpc,
                #[cfg(feature = "events")]
                &replay,
                is_displaced.subscribe(),
            ),
            #[cfg(feature = "events")]
            replay,
            #[cfg(feature = "events")]
            recovery_offsets: recovery::RecoveryOffsets::default(),
            backlogs: Backlogs::new(&router),
            keys,
            sessions: Arc::new(Sessions::new(&router)),
            losses: Losses::default(),
            rebalancing: OnceLock::new(),
            directory,
            links: Links::new(link),
            is_displaced,
            has_left_others: OnceLock::new(),
            is_ready_for_handshakes: OnceLock::new(),
            router,
            rpc,
            adapters,
        })
    }

    /// Whether Socket.IO handshakes get status 503, because this is a new container that is not ready yet. Its host sends it clients as
    /// soon as its port is open, and may list it in the DNS only afterwards. It never turns true again.
    pub(crate) fn awaits_cluster(&self) -> bool {
        self.is_ready_for_handshakes.get().is_some_and(|is_ready| !is_ready())
    }

    /// Fails the calls of other servers that this one has begun and not answered, and begins no further server event that wants an answer.
    /// Call it before the links close.
    pub(crate) fn end_calls(&self) {
        self.rpc.serving.leave();
    }

    /// Ends each link once its queue is drained, because this server is leaving.
    pub(crate) fn leave(&self) {
        self.flushes.on_drained();
        self.links.is_leaving.store(true, Ordering::Release);
        self.router.wake_links();
        self.directory.emitters().iter().for_each(|emitter| emitter.wake.notify_one());
    }

    /// Delivers a message to the adapters of its namespace. A late message was emitted before `late_us`. Returns whether an adapter has
    /// clients with small buffers.
    pub(crate) fn broadcast(
        &self,
        from: &NodeId,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        mut gate: Option<&mut Gate<'_>>,
    ) -> bool {
        let adapters = self.adapters.of(header.ns);
        self.router.in_span(header.trace, from, header.ns, "broadcast", || {
            adapters.iter().for_each(|adapter| {
                adapter.deliver_from(from, header, payload, late_us, gate.as_deref_mut())
            });
        });
        if *from != self.router.id {
            let counters = &self.router.counters;
            count(if adapters.is_empty() { &counters.no_namespace } else { &counters.delivered }, 1);
        }
        adapters.iter().any(|adapter| adapter.has_small_buffers())
    }

    /// The order for a broadcast of this server that no adapter has emitted.
    #[cfg(feature = "events")]
    pub(crate) fn fan_out(&self, header: &BroadcastHeader<'_>) -> fan_out::FanOut {
        let adapters = self.adapters.of(header.ns);
        fan_out::FanOut::for_recipients(adapters.iter().map(|adapter| adapter.recipients(header)).sum())
    }

    /// Checks and copies the data that a user sets for a client. The copy keeps no larger buffer in memory.
    pub(crate) fn client_data(&self, data: &[u8]) -> Result<Bytes, DataError> {
        let (got, limit) = (data.len(), self.rpc.config.max_data_bytes);
        if got > limit || json::is_deeper_json(data, json::MAX_DEPTH) {
            return Err(DataError { got, limit });
        }
        Ok(Bytes::copy_from_slice(data))
    }

    /// The number of clients whose disconnect handlers are running, and began within this time.
    #[cfg(feature = "status")]
    pub(crate) fn disconnecting(&self, most_age: std::time::Duration) -> usize {
        self.adapters.all().iter().map(|(_, adapter)| adapter.disconnecting(most_age)).sum()
    }

    /// The number of clients on this server.
    pub(crate) fn clients(&self) -> usize {
        self.adapters.all().iter().map(|(_, adapter)| adapter.clients()).sum()
    }

    /// Whether a namespace of this server has connection state recovery: see [`Adapter::recovers`].
    pub(crate) fn recovers(&self) -> bool {
        let adapters = self.adapters.all();
        // Until its first adapter exists, a server cannot rule it out.
        adapters.is_empty() || adapters.iter().any(|(_, adapter)| adapter.recovers())
    }

    /// As [`Router::add_peer`]. The peer begins with the evidence that this server has inherited.
    pub(crate) fn add_peer(&self, new: impl FnOnce(PeerSlot) -> Peer) -> Arc<Peer> {
        let peer = self.router.add_peer(new);
        self.rpc.on_peer_added(&peer);
        #[cfg(feature = "events")]
        self.replay.on_peer_added();
        peer
    }

    /// Records that a peer's process has ended.
    pub(crate) fn peer_ended(&self, peer: &Peer, signal: EndSignal) {
        let had_ended = peer.has_ended();
        peer.note(Evidence::End(signal));
        if peer.has_ended() {
            peer.forwarding.end();
            if !had_ended {
                self.rpc.on_peer_ended(peer);
            }
        }
        #[cfg(feature = "events")]
        self.replay.on_peer_ended(peer);
    }

    /// A probe has found the port of a peer closed. Call it regularly until the peer has a link again, because that may not prove its end yet.
    pub(crate) fn port_closed(&self, peer: &Arc<Peer>) {
        // An emitter gives no verdicts, so it needs no witness.
        if self.router.config.is_emitter || crashes::confirm(&self.rpc, peer) {
            self.peer_ended(peer, EndSignal::ClosedPort);
        }
    }

    /// Closes the queue of a peer that is permanently gone, and stops waiting for its responses. The queued frames count as lost, unless
    /// the peer `has_left` voluntarily, because then it has no clients any more. Returns whether the peer was still waiting for responses
    /// from this server.
    pub(crate) fn close_peer(&self, peer: &Arc<Peer>, has_left: bool) -> bool {
        let gap = peer.close();
        if has_left {
            self.peer_ended(peer, EndSignal::Goodbye);
        } else {
            self.router.lost(peer, &gap, None);
            peer.forwarding.end();
        }
        self.rpc.on_absence(peer, Absence::Ended);
        self.rpc.serving.cancel_all(peer)
    }
}
