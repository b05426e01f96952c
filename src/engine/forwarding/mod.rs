//! Session forwarding: proxies a client's requests to the server that owns its session.
//!
//! Forwarding never uses the link. The forwarding server dials a separate QUIC connection at the first request. So clients cannot fill the
//! link's flow control window, and never delay frames or heartbeats. Both sides begin this connection with a Hello: see
//! [`Extension::Forwarding`](crate::quic::wire::extensions::Extension::Forwarding). Only the dialler opens a [`Stream`], which is a channel of the connection's [trunk](crate::quic::trunk) and carries
//! HTTP/1.1: each WebSocket has its own stream, while a session's other requests may share one.

pub(crate) mod address;
#[cfg_attr(not(feature = "status"), expect(dead_code, reason = "only a web server serves requests"))]
pub(crate) mod admission;
pub(crate) mod duplicate_polls;
pub(crate) mod flush;
#[cfg_attr(not(feature = "status"), expect(dead_code, reason = "only a web server routes by key"))]
pub(crate) mod keyed;
#[cfg(feature = "status")]
pub(crate) mod pool;
#[cfg(feature = "status")]
pub(crate) mod receipts;
#[cfg(feature = "status")]
pub(crate) mod requests;
pub(crate) mod session_id;
mod splice;
mod stream;
#[cfg(test)]
pub(crate) mod tests;
mod trunks;
#[cfg(feature = "status")]
pub(crate) mod upgrades;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::VarInt;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use self::address::ClientAddress;
use self::admission::Admission;
use self::duplicate_polls::DuplicatePollDetector;
use self::flush::SessionFlushes;
#[cfg(feature = "status")]
use self::pool::ConnectionPool;
use self::session_id::SessionIds;
pub(crate) use self::splice::STALL_TIME;
#[cfg(feature = "status")]
pub(crate) use self::splice::splice;
pub(crate) use self::stream::{Preamble, Stream};
use self::trunks::TrunkHost;
#[cfg(feature = "status")]
use self::upgrades::Upgrades;
use crate::base::ids::InstanceId;
use crate::base::tasks;
use crate::engine::keys::Keys;
use crate::engine::router::Router;
use crate::peers::LinkError;
use crate::peers::close::{CloseCode, connection_error};
use crate::peers::handshake::{self, Established, ServerIdentity};
use crate::peers::peer::{ForwardingConnection, LinkState, Peer, count};
use crate::quic::endpoint::{Endpoint, MAX_FORWARDED};
use crate::quic::trunk::Channel;
use crate::quic::trunk::mux::Side;

/// The Engine.IO packet that closes a session.
#[cfg(feature = "status")]
pub(crate) const CLOSE: &str = "1";
/// The upper bound of [`Forwarder::open_timeout`], because the idle timeout can be turned off.
const MAX_OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after a failed dial, and the interval at which a waiting request checks the owner's state.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The maximum number of accepted streams queued for a listener.
const ACCEPT_QUEUE: usize = 64;

/// Counts a WebSocket that was closed because its client, or the session's owner, stalled for too long.
pub(crate) fn count_stalled(router: &Weak<Router>) {
    router.upgrade().iter().for_each(|router| count(&router.counters.stuck_clients, 1));
}

/// Why a request cannot be forwarded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ForwardError {
    #[error("the server that owns the session is not in the cluster")]
    Gone,
    #[error("reached the limit of {MAX_FORWARDED} forwarded connections to one server")]
    Full,
    #[error("the server that owns the session did not respond in time")]
    Late,
    #[error("the server that owns the session is unreachable: {0}")]
    Link(#[from] LinkError),
}

/// An incoming stream, with its client's address if the client has one.
pub(crate) type Incoming = (Stream, Option<ClientAddress>);

/// Receives incoming streams.
#[derive(Clone)]
struct Acceptor {
    streams: mpsc::Sender<Incoming>,
    /// Whether the listener's app is known to serve Socket.IO. Another listener may have only an admin page.
    has_sessions: Arc<AtomicBool>,
}

/// Opens and accepts this server's forwarding streams.
pub(crate) struct Forwarder {
    pub(crate) ids: Arc<SessionIds>,
    pub(crate) router: Arc<Router>,
    keys: Arc<Keys>,
    endpoint: Arc<Endpoint>,
    /// Returns this server's current identity for handshakes: its address and its incarnation can change.
    pub(crate) identity: Box<dyn Fn() -> ServerIdentity + Send + Sync>,
    /// The listeners for incoming streams. Empty only if there has never been one.
    acceptors: Mutex<Vec<Acceptor>>,
    /// Whether this server has left the cluster, and accepts no more streams.
    has_left: watch::Sender<bool>,
    #[cfg(feature = "status")]
    pub(crate) upgrades: Upgrades,
    pub(crate) polls: Arc<DuplicatePollDetector>,
    pub(crate) flushes: Arc<SessionFlushes>,
    #[cfg(feature = "status")]
    pub(crate) pool: Arc<ConnectionPool>,
    /// Set by the binding for Node.js: see [`Preamble::has_request_state`].
    pub(crate) has_request_state: AtomicBool,
    /// Whether the warning about a missing listener was logged.
    has_warned: AtomicBool,
    /// Whether the warning about a request that failed although its owner runs was logged.
    has_warned_of_failure: AtomicBool,
}

impl Forwarder {
    pub(crate) fn new(
        router: Arc<Router>,
        keys: Arc<Keys>,
        endpoint: Arc<Endpoint>,
        identity: Box<dyn Fn() -> ServerIdentity + Send + Sync>,
        ids: SessionIds,
    ) -> Arc<Self> {
        Arc::new(Self {
            ids: Arc::new(ids),
            router,
            keys,
            endpoint,
            identity,
            acceptors: Default::default(),
            has_left: Default::default(),
            #[cfg(feature = "status")]
            upgrades: Upgrades::default(),
            polls: Arc::default(),
            flushes: Arc::default(),
            #[cfg(feature = "status")]
            pool: Arc::default(),
            has_request_state: false.into(),
            has_warned: Default::default(),
            has_warned_of_failure: false.into(),
        })
    }

    /// The owner that this server encodes in its session ids.
    pub(crate) fn owner(&self) -> InstanceId {
        InstanceId::new(&self.router.id, (self.identity)().incarnation)
    }

    /// Returns the client-facing id for the Engine.IO id of a local session.
    pub(crate) fn name(&self, session: &str) -> String {
        self.ids.name(session, self.owner())
    }

    /// Opens a stream to another server.
    ///
    /// # Errors
    /// [`ForwardError`], immediately if the server is known to be gone.
    pub(crate) async fn open(&self, owner: InstanceId, preamble: Preamble) -> Result<Stream, ForwardError> {
        let opened = match self.peer(owner) {
            Some(peer) => tokio::select! {
                biased;
                opened = self.try_open(&peer, preamble) => opened,
                error = self.give_up(&peer) => Err(error),
            },
            None => Err(ForwardError::Gone),
        };
        let counters = &self.router.counters;
        count(if opened.is_ok() { &counters.forwarded } else { &counters.forwarding_failures }, 1);
        if let Err(
            error @ (ForwardError::Full | ForwardError::Late | ForwardError::Link(LinkError::Tls(_))),
        ) = &opened
        {
            self.warn_of_failure(error);
        }
        opened
    }

    /// Logs once that this server has failed a request of a live session.
    pub(crate) fn warn_of_failure(&self, reason: &dyn std::fmt::Display) {
        if !self.has_warned_of_failure.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                node = %self.router.id, %reason,
                "failed to forward a request, so its client reconnects or stays on long-polling. Further failures are only counted, in the \
                 metric roomcast_detours_failed_total"
            );
        }
    }

    async fn try_open(&self, peer: &Arc<Peer>, preamble: Preamble) -> Result<Stream, ForwardError> {
        let permit = peer.forwarding.reserve(1).ok_or(ForwardError::Full)?;
        let ForwardingConnection { trunk, .. } = self.connection(peer).await?;
        let lost = |error: std::io::Error| LinkError::Lost(error.to_string());
        Ok(Stream::begin(trunk.open().map_err(lost)?, preamble, permit).await.map_err(lost)?)
    }

    /// Returns when a request has waited long enough for its stream. It measures active time, so a stall of this server does not count.
    async fn give_up(&self, peer: &Peer) -> ForwardError {
        let clock = &self.router.clock;
        let began_ms = clock.now_ms();
        loop {
            sleep(RETRY_PAUSE).await;
            if self.is_gone(peer) {
                return ForwardError::Gone;
            }
            if Duration::from_millis(clock.now_ms().saturating_sub(began_ms)) >= self.open_timeout() {
                return ForwardError::Late;
            }
        }
    }

    /// Whether requests for this owner fail. One that stalls counts as dead after a few seconds, while an established connection would
    /// still wait for it. So without evidence of its end, it also has to be silent for that long.
    fn is_gone(&self, peer: &Peer) -> bool {
        let silence = Duration::from_millis(self.router.clock.now_ms().saturating_sub(peer.heard_ms()));
        let is_missing = matches!(peer.state(), LinkState::Unreachable | LinkState::Dead);
        peer.forwarding.has_ended() || (is_missing && silence >= self.endpoint.trunk_timeout)
    }

    /// How long a request waits for a stream to an owner that stays in the cluster: as long as a trunk would, and for three unanswered
    /// dials.
    fn open_timeout(&self) -> Duration {
        (3 * self.endpoint.config.idle_timeout).max(self.endpoint.trunk_timeout).min(MAX_OPEN_TIMEOUT)
    }

    /// Counts a forwarded request that got no response.
    pub(crate) fn failed(&self) {
        count(&self.router.counters.forwarding_failures, 1);
    }

    /// Whether a request for this server is worth waiting for.
    #[cfg(feature = "bridge")]
    pub(crate) fn reaches(&self, server: InstanceId) -> bool {
        self.peer(server).is_some()
    }

    /// The peer with this instance id, if it is reachable.
    fn peer(&self, owner: InstanceId) -> Option<Arc<Peer>> {
        self.find(owner).filter(|peer| !self.is_gone(peer) && peer.has_linked())
    }

    fn find(&self, instance: InstanceId) -> Option<Arc<Peer>> {
        let is_current = |peer: &Arc<Peer>| {
            InstanceId::new(&peer.id, peer.incarnation) == instance && peer.state() != LinkState::Gone
        };
        self.router.peers().into_iter().find(is_current)
    }

    fn trunk_host(&self, peer: &Arc<Peer>) -> TrunkHost {
        TrunkHost {
            router: Arc::downgrade(&self.router),
            peer: Arc::clone(peer),
            has_left: self.has_left.subscribe(),
        }
    }

    /// The forwarding connection to a peer, which is dialled on demand. Nothing of a request has been sent yet, so a dial is repeated
    /// until it succeeds, it fails permanently, or the caller gives up.
    async fn connection(&self, peer: &Arc<Peer>) -> Result<ForwardingConnection, ForwardError> {
        loop {
            let turn = peer.forwarding.turn_to_dial().await;
            if let Some(conn) = peer.forwarding.dialled() {
                return Ok(conn);
            }
            if peer.forwarding.has_ended() {
                return Err(ForwardError::Gone);
            }
            if let Ok(error) = self.dial(Arc::clone(peer), turn).await {
                return Err(error.into());
            }
        }
    }

    /// Dials in a separate task, which survives the cancellation of the request. Other requests wait for their turn meanwhile. The channel
    /// gets an error that a further dial would have too, and otherwise closes.
    fn dial(&self, peer: Arc<Peer>, turn: OwnedMutexGuard<()>) -> oneshot::Receiver<LinkError> {
        // The link's remote address can be dialled even if the peer's address has changed since its start.
        let addr = peer.link().map_or(peer.advertise(), |link| link.remote());
        let identity = (self.identity)();
        let connecting = self.endpoint.dial_for_forwarding(addr, &identity.cluster.server_name());
        let host = self.trunk_host(&peer);
        let limits = self.router.config.limits;
        // A longer dial would retransmit too rarely to notice the end of an outage.
        let limit = self.endpoint.config.idle_timeout.min(MAX_OPEN_TIMEOUT);
        let (sender, receiver) = oneshot::channel();
        tasks::spawn(async move {
            let _turn = turn;
            let greeted = timeout(limit, handshake::initiate(connecting, &identity, limits, true)).await;
            match greeted.unwrap_or_else(|_| Err(LinkError::Lost("no answer".into()))) {
                Ok(Established { conn, theirs, .. })
                    if (&theirs.id, theirs.incarnation) != (&peer.id, peer.incarnation) =>
                {
                    CloseCode::Stale.close(&conn, "another incarnation of the server was expected");
                    let _ = sender.send(LinkError::Lost("another server is listening at its address".into()));
                }
                Ok(Established { conn, .. }) => match conn.open_bi().await {
                    Ok(stream) => drop(tasks::spawn(host.start(Side::Dialer, conn, stream, drop))),
                    Err(error) => _ = sender.send(connection_error(&error)),
                },
                // One side has timed out, or the owner has reached its limit of handshakes.
                Err(error @ (LinkError::Lost(_) | LinkError::Closed(_))) => {
                    tracing::debug!(node = %identity.id, peer = %peer.id, %error, "failed to dial for forwarding");
                    sleep(RETRY_PAUSE).await;
                }
                Err(error) => _ = sender.send(error),
            }
        });
        receiver
    }

    /// Registers a listener for incoming streams, until the receiver is dropped.
    pub(crate) fn listen(&self) -> mpsc::Receiver<Incoming> {
        self.listen_for(Arc::default())
    }

    /// Like [`listen`](Self::listen). The listener is preferred once the flag is set.
    pub(crate) fn listen_for(&self, has_sessions: Arc<AtomicBool>) -> mpsc::Receiver<Incoming> {
        let (acceptor, streams) = mpsc::channel(ACCEPT_QUEUE);
        let mut acceptors = self.acceptors.lock();
        acceptors.retain(|acceptor| !acceptor.streams.is_closed());
        acceptors.push(Acceptor { streams: acceptor, has_sessions });
        streams
    }

    /// Whether this server has ever had a listener.
    pub(crate) fn has_listener(&self) -> bool {
        !self.acceptors.lock().is_empty()
    }

    /// Accepts the streams of an incoming forwarding connection until it closes.
    pub(crate) async fn accept(&self, mut established: Established) {
        let conn = established.conn.clone();
        if *self.has_left.borrow() {
            return CloseCode::Left.close(&conn, "the server leaves");
        }
        let dialler = InstanceId::new(&established.theirs.id, established.theirs.incarnation);
        let Some(peer) = self.find(dialler).filter(|peer| !peer.forwarding.has_ended()) else {
            // The other server dials again.
            return CloseCode::Stale.close(&conn, "the servers have no link");
        };
        // Raised before the welcome, after which the other server opens the trunk's stream beside that of the handshake.
        conn.set_max_concurrent_bi_streams(VarInt::from_u32(2));
        if established.welcome(&(self.identity)()).await.is_err() || established.send.finish().is_err() {
            return;
        }
        let serve = |channel| {
            let (polls, flushes) = (Arc::clone(&self.polls), Arc::clone(&self.flushes));
            let dispatched = dispatch(
                (channel, InstanceId::new(&peer.id, peer.incarnation)),
                Arc::clone(&self.ids),
                self.acceptors(),
                polls,
                flushes,
                Arc::clone(&self.keys),
            );
            tasks::spawn(async { _ = timeout(STALL_TIME, dispatched).await });
        };
        let serve_all = async {
            // Until its first stream, the dialler may have abandoned the connection.
            let Ok(first) = conn.accept_bi().await else { return };
            self.trunk_host(&peer).start(Side::Owner, conn.clone(), first, serve).await;
        };
        let left = async {
            let _ = self.has_left.subscribe().wait_for(|left| *left).await;
            trunks::flushed(std::slice::from_ref(&peer)).await;
            CloseCode::Left.close(&conn, "the server leaves");
        };
        tokio::select! {
            biased;
            () = serve_all => {}
            () = left => {}
        }
    }

    fn acceptors(&self) -> Vec<Acceptor> {
        let acceptors = self.acceptors.lock();
        if acceptors.is_empty() && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                node = %self.router.id,
                "another server forwards client requests, but this server has no listener for them: serve clients with a listener of `Connections::of(&node)`"
            );
        }
        acceptors.clone()
    }

    /// Closes all incoming streams after their data, and accepts no more, so that their clients move to other servers.
    pub(crate) fn leave(&self) {
        self.has_left.send_replace(true);
    }

    /// Waits until the other servers have received the data of all forwarded clients, in both roles of this server. Cancel safe.
    pub(crate) async fn flushed(&self) {
        #[cfg(feature = "status")]
        self.upgrades.sessions_ended().await;
        trunks::flushed(&self.router.peers()).await;
    }

    /// For a server that stops: sends as much of that data as is possible without waiting, and then the goodbye.
    pub(crate) fn stop(&self) {
        self.leave();
        let peers = self.router.peers();
        let trunks: Vec<_> = peers.iter().flat_map(|peer| peer.forwarding.trunks()).collect();
        if !trunks.is_empty() {
            trunks.iter().for_each(|trunk| trunk.send_now());
            self.endpoint.transmit_now();
        }
        peers.iter().for_each(|peer| peer.forwarding.leave());
    }
}

/// Hands a stream to the first open listener, preferably one with sessions. A server that has never had a listener refuses the stream. One whose listeners have closed
/// is shutting down, and only resets it.
async fn dispatch(
    (channel, forwarder): (Channel, InstanceId),
    ids: Arc<SessionIds>,
    acceptors: Vec<Acceptor>,
    polls: Arc<DuplicatePollDetector>,
    flushes: Arc<SessionFlushes>,
    keys: Arc<Keys>,
) {
    let Ok((mut stream, preamble)) = Stream::accept(channel, &polls).await else { return };
    let Preamble { client, is_flush, is_keyed, session, is_upgrade, is_visit, .. } = preamble;
    let mut admission = if is_keyed {
        let Ok(key_use) = keyed::admit(&keys, &mut stream).await else { return };
        let admission = Admission::of_key(Arc::clone(&key_use.key.name));
        stream.key_use = Some(Box::new(key_use));
        admission
    } else if is_visit {
        Admission::of_visit()
    } else {
        Admission::of_session(session, is_upgrade, ids)
    };
    admission.forwarder = Some(forwarder);
    stream.admission = Some(Arc::new(admission));
    let open = acceptors.iter().filter(|it| !it.streams.is_closed());
    if is_flush {
        flushes.serve(stream).await;
    } else if acceptors.is_empty() {
        stream.refuse();
    } else if let Some(acceptor) = open.min_by_key(|it| !it.has_sessions.load(Ordering::Relaxed)) {
        let _ = acceptor.streams.send((stream, client)).await;
    }
}
