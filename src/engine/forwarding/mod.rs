//! Detours: requests of clients that are passed on to the server that has their session, over streams between servers.
//!
//! The streams do not use the link. The server that passes requests on dials another QUIC connection for them, with the first request. So
//! a client that reads slowly cannot fill the flow control window of the link, and frames and heartbeats never wait for it. Both sides begin it
//! with a Hello: see [`Extension::Detours`]. Only the dialler opens streams, with HTTP/1.1: one for each WebSocket, while other requests of a
//! session may share one.

#[cfg(feature = "status")]
mod backlogs;
#[cfg(feature = "status")]
pub(crate) mod layer;
#[cfg(feature = "status")]
mod polls;
#[cfg(feature = "status")]
pub(crate) mod pool;
#[cfg(feature = "status")]
mod requests;
pub(crate) mod session_id;
mod stream;
#[cfg(test)]
pub(crate) mod tests;
mod upgrades;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream, VarInt};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

#[cfg(feature = "status")]
use self::pool::ConnectionPool;
#[cfg(feature = "status")]
pub(crate) use self::requests::CLOSE;
use self::session_id::SessionIds;
pub(crate) use self::stream::Stream;
#[cfg(feature = "status")]
pub(crate) use self::stream::{STALL_TIME, splice};
use self::upgrades::Upgrades;
use crate::base::ids::InstanceId;
use crate::engine::router::Router;
use crate::peers::LinkError;
use crate::peers::close::{CloseCode, connection_error};
use crate::peers::handshake::{self, Established, LocalIdentity};
use crate::peers::peer::{LinkState, Peer, count};
use crate::quic::endpoint::{Endpoint, FORWARDING_WINDOW_BYTES, MAX_FORWARDED};
use crate::quic::wire::extensions::Extension;

/// The longest time to open a stream for a request, and on the other server, to hand the stream to a listener.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The most accepted streams that wait for a listener.
const ACCEPT_QUEUE: usize = 64;

/// Counts a WebSocket that has ended because its client, or the server of its session, read nothing for too long.
pub(crate) fn count_stuck(router: &Weak<Router>) {
    router.upgrade().iter().for_each(|router| count(&router.counters.stuck_clients, 1));
}

/// Why a request cannot be passed on.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ForwardError {
    #[error("the server of the session is not in the cluster")]
    Gone,
    #[error("{MAX_FORWARDED} detours lead to the same server, which is the limit")]
    Full,
    #[error("the server of the session did not answer within {} s", OPEN_TIMEOUT.as_secs())]
    Late,
    #[error("the server of the session cannot be reached: {0}")]
    Link(#[from] LinkError),
}

/// Takes streams of other servers, each with the address of the client. If that is not known, it is the address of the other server.
type Acceptor = mpsc::Sender<(Stream, SocketAddr)>;

/// The streams of this server, in both directions.
pub(crate) struct Forwarder {
    pub(crate) ids: SessionIds,
    pub(crate) router: Arc<Router>,
    endpoint: Arc<Endpoint>,
    /// How this server introduces itself now: its address and its incarnation can change.
    pub(crate) card: Box<dyn Fn() -> LocalIdentity + Send + Sync>,
    /// The listeners that take streams of other servers.
    acceptors: Mutex<Vec<Acceptor>>,
    /// Whether this server has left: it takes no streams any more.
    has_left: watch::Sender<bool>,
    pub(crate) upgrades: Upgrades,
    #[cfg(feature = "status")]
    pub(crate) pool: Arc<ConnectionPool>,
    /// Whether it was logged that nobody takes streams.
    has_warned: AtomicBool,
    /// Whether it was logged that a server is too old to be asked.
    has_warned_of_legacy: AtomicBool,
}

impl Forwarder {
    pub(crate) fn new(
        router: Arc<Router>,
        endpoint: Arc<Endpoint>,
        card: Box<dyn Fn() -> LocalIdentity + Send + Sync>,
        ids: SessionIds,
    ) -> Arc<Self> {
        let (acceptors, has_left, has_warned, has_warned_of_legacy) = Default::default();
        Arc::new(Self {
            ids,
            router,
            endpoint,
            card,
            acceptors,
            has_left,
            upgrades: Upgrades::default(),
            #[cfg(feature = "status")]
            pool: Arc::default(),
            has_warned,
            has_warned_of_legacy,
        })
    }

    /// The name of this server in the ids of its sessions.
    pub(crate) fn owner(&self) -> InstanceId {
        InstanceId::new(&self.router.id, (self.card)().incarnation)
    }

    /// Makes the id for clients from the Engine.IO id of a session on this server.
    pub(crate) fn name(&self, session: &str) -> String {
        self.ids.name(session, self.owner())
    }

    /// A request has an id that names no server, and this server does not know the session. Tells the operator if there is a server of
    /// version 0.1.0, because these make such ids.
    pub(crate) fn unknown(&self) {
        let is_older = |peer: &Arc<Peer>| peer.link().is_some() && !peer.knows(Extension::Forwarding);
        let Some(older) = self.router.peers().into_iter().find(is_older) else { return };
        self.failed();
        if !self.has_warned_of_legacy.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                node = %self.router.id, peer = %older.id,
                "a client's session is not known here, and the other server is too old to be asked for it: keep each client at its server \
                 until all servers are newer than 0.1.0"
            );
        }
    }

    /// Opens a stream to another server, for a client with this address.
    ///
    /// # Errors
    /// [`ForwardError`], at once when the server is known to be gone.
    pub(crate) async fn open(
        &self,
        owner: InstanceId,
        client: Option<SocketAddr>,
    ) -> Result<Stream, ForwardError> {
        let opened = timeout(OPEN_TIMEOUT, self.try_open(owner, client)).await;
        let opened = opened.unwrap_or(Err(ForwardError::Late));
        let counters = &self.router.counters;
        count(if opened.is_ok() { &counters.detours } else { &counters.detours_failed }, 1);
        opened
    }

    async fn try_open(&self, owner: InstanceId, client: Option<SocketAddr>) -> Result<Stream, ForwardError> {
        let peer = self.peer(owner).ok_or(ForwardError::Gone)?;
        let permit =
            Arc::clone(&peer.forwarding_permits).try_acquire_owned().map_err(|_| ForwardError::Full)?;
        let conn = self.connection(&peer).await?;
        let lost = |error: std::io::Error| LinkError::Lost(error.to_string());
        let stream = conn.open_bi().await.map_err(|error| connection_error(&error))?;
        Ok(Stream::begin(stream, client, permit).await.map_err(lost)?)
    }

    /// Counts a request that was passed on and not answered.
    pub(crate) fn failed(&self) {
        count(&self.router.counters.detours_failed, 1);
    }

    /// The peer that an id names, if it can be asked.
    fn peer(&self, owner: InstanceId) -> Option<Arc<Peer>> {
        let is_owner = |peer: &Arc<Peer>| InstanceId::new(&peer.id, peer.incarnation) == owner;
        let peer = self.router.peers().into_iter().find(is_owner)?;
        let is_there = !matches!(peer.state(), LinkState::Unreachable | LinkState::Dead | LinkState::Gone);
        (is_there && peer.knows(Extension::Forwarding)).then_some(peer)
    }

    /// The connection for streams to a peer, which is dialled if there is none.
    async fn connection(&self, peer: &Peer) -> Result<Connection, LinkError> {
        let mut current = peer.for_forwarding.lock().await;
        if let Some(conn) = current.as_ref().filter(|conn| conn.close_reason().is_none()) {
            return Ok(conn.clone());
        }
        // The other end of the link can be dialled, even if the address of the peer has changed since its start.
        let addr = peer.link().map_or(peer.advertise, |link| link.remote());
        let card = (self.card)();
        let connecting = self.endpoint.dial_for_forwarding(addr, &card.cluster.server_name());
        let established = handshake::greet(connecting, &card, self.router.config.limits, true).await?;
        if (&established.theirs.id, established.theirs.incarnation) != (&peer.id, peer.incarnation) {
            CloseCode::Stale.close(&established.conn, "another run of the server was expected");
            return Err(LinkError::Lost("another server has its address".into()));
        }
        Ok(current.insert(established.conn).clone())
    }

    /// Takes streams of other servers from now on, until the receiver is dropped.
    pub(crate) fn listen(&self) -> mpsc::Receiver<(Stream, SocketAddr)> {
        let (acceptor, streams) = mpsc::channel(ACCEPT_QUEUE);
        self.acceptors.lock().push(acceptor);
        streams
    }

    /// Accepts the streams of a connection that another server has dialled for them, until it ends.
    pub(crate) async fn accept(&self, mut established: Established) {
        // The limits are raised before the welcome, after which the other server opens streams. One more stream is for the handshake.
        established.conn.set_max_concurrent_bi_streams(VarInt::from_u32(MAX_FORWARDED + 1));
        established.conn.set_receive_window(VarInt::from_u32(FORWARDING_WINDOW_BYTES));
        if established.welcome(&(self.card)()).await.is_err() || established.send.finish().is_err() {
            return;
        }
        let (mut left, mut streams) = (self.has_left.subscribe(), JoinSet::new());
        loop {
            tokio::select! {
                stream = established.conn.accept_bi() => match stream {
                    Ok(stream) => {
                        let acceptors = self.acceptors();
                        streams.spawn(timeout(OPEN_TIMEOUT, dispatch(stream, established.conn.remote_address(), acceptors)));
                    }
                    Err(_) => return,
                },
                Some(_) = streams.join_next() => {}
                _ = left.wait_for(|left| *left) => {
                    CloseCode::Left.close(&established.conn, "the server leaves");
                    return;
                }
            }
        }
    }

    fn acceptors(&self) -> Vec<Acceptor> {
        let mut acceptors = self.acceptors.lock();
        acceptors.retain(|acceptor| !acceptor.is_closed());
        if acceptors.is_empty() && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                node = %self.router.id,
                "another server sends requests of clients on a detour, but this server has no listener for them: serve clients with a listener of `Connections::of(&node)`"
            );
        }
        acceptors.clone()
    }

    /// Ends the streams of other servers, and takes no more: the clients go to other servers.
    pub(crate) fn leave(&self) {
        self.has_left.send_replace(true);
    }
}

/// Hands a stream to the first open listener. Without a listener the stream is reset.
async fn dispatch(stream: (SendStream, RecvStream), server: SocketAddr, acceptors: Vec<Acceptor>) {
    if let (Ok((stream, client)), Some(acceptor)) = (Stream::accept(stream).await, acceptors.first()) {
        let _ = acceptor.send((stream, client.unwrap_or(server))).await;
    }
}
