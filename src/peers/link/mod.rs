//! A link: the QUIC connection to a peer. Frames use one ordered stream in each direction. Gossip bypasses this stream, and is dropped if
//! it cannot be sent immediately.

pub(crate) mod backpressure;
mod batching;
mod chunks;
mod heartbeat;
mod reader;
mod side_streams;
#[cfg(test)]
mod tests;
mod writer;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quinn::Connection;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

pub(crate) use self::batching::CpuLoad;
use self::reader::Reader;
use self::writer::Writer;
use crate::base::clock::Clock;
use crate::base::domain::ReplicationMode;
use crate::base::ids::Seq;
use crate::peers::LinkError;
use crate::peers::close::{CloseCode, ExitKind, connection_error, is_idle_goodbye};
use crate::peers::config::LinkConfig;
use crate::peers::handshake::Established;
use crate::peers::liveness::Evidence;
use crate::peers::outbox::Gap;
use crate::peers::peer::{Peer, count};
use crate::quic::wire::load::LoadReport;
use crate::quic::wire::{BroadcastHeader, Header, RoomsPart};
use crate::rooms::local::Update;
use crate::rooms::state::Rooms;

/// How long to wait for the peer to close the connection with a reason, after a stream has ended.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A received broadcast, and its payload.
pub(crate) type Broadcast<'a> = (BroadcastHeader<'a>, Bytes);

/// How a run has reached the clients.
#[derive(Default)]
pub(crate) struct Delivered {
    /// Whether they have small buffers.
    pub(crate) is_limited: bool,
    pub(crate) is_batch: bool,
}

/// The interface through which links call the server.
pub(crate) trait LinkHost: Send + Sync + 'static {
    fn clock(&self) -> &Clock;
    fn rooms(&self) -> &Rooms;
    fn config(&self) -> &LinkConfig;
    /// Whether this server is leaving. Then links end when everything is sent.
    fn is_leaving(&self) -> bool;
    /// Whether this server's goodbye says that it was [idle](is_idle_goodbye).
    fn is_idle(&self) -> bool {
        false
    }
    /// The replication mode that heartbeats announce.
    fn replication_mode(&self) -> ReplicationMode {
        ReplicationMode::Independent
    }
    /// The load that heartbeats announce, if this server is in a rebalancing pool.
    fn load_report(&self) -> Option<LoadReport> {
        None
    }
    /// Handles a new frame. Runs on the link's task, so it must not block. A [late](crate::base::clock::offset::ClockOffset::late_since)
    /// message was emitted before `late_us` on the local clock. Returns whether the message goes to clients with small buffers.
    fn deliver(&self, from: &Arc<Peer>, header: &Header<'_>, payload: Bytes, late_us: Option<u64>) -> bool;
    /// Whether this broadcast may be part of a run. Never true for a volatile one, which has no sequence number.
    fn takes_run_with(&self, header: &BroadcastHeader<'_>) -> bool;
    /// Like [`deliver`](Self::deliver), for a **run**: consecutive broadcasts to the same rooms, which were read together.
    fn deliver_run(&self, from: &Arc<Peer>, run: &mut [Broadcast<'_>], late_us: Option<u64>) -> Delivered;
    /// Whether the request with this id, which this server has sent, is a server event of the application.
    fn is_application_event(&self, _id: u64) -> bool {
        false
    }
    /// `Some` while many delivered messages wait for the application, with a number that changes whenever it takes some.
    fn congestion(&self) -> Option<u64> {
        None
    }
    /// Handles a gossip message. Must not block.
    fn gossip(&self, from: &Peer, message: Bytes);
    /// Handles a survey message. Must not block.
    fn survey(&self, _from: &Arc<Peer>, _message: Bytes) {}
    /// Handles a peer's room interest update: see [`Routes::interest`](crate::rooms::routes::Routes::interest).
    fn interest(&self, from: &Peer, part: RoomsPart, rooms: Update);
    /// Called for each heartbeat, with the last frame that the peer has acknowledged.
    fn acknowledged(&self, by: &Arc<Peer>, seq: Seq);
    /// Called when a peer's rooms are known.
    fn synced(&self, peer: &Peer);
    /// Called when frames to a peer (`outgoing`) or from it are lost.
    fn lost(&self, peer: &Arc<Peer>, gap: &Gap, outgoing: bool);
    /// Called before messages of a peer are delivered although it may still send earlier ones, to rooms that it has not heard of.
    fn unordered(&self, peer: &Peer);
    /// Called when the clock of this server or of a peer has jumped.
    fn jumped(&self, peer: &Peer);
    /// The CPU load of this server. `None` before the server has started.
    fn load(&self) -> Option<&CpuLoad>;
    /// The member list frame for an emitter or a server, if the list has changed since version `seen`, which is updated.
    fn members(&self, to: &Peer, seen: &mut u64) -> Option<Bytes>;
}

/// The state that a link's tasks share.
#[derive(Clone)]
struct Shared {
    peer: Arc<Peer>,
    host: Arc<dyn LinkHost>,
    signals: Arc<Signals>,
}

/// Signals from the reader to the writer.
#[derive(Default)]
struct Signals {
    /// Send a heartbeat now, because it acknowledges frames.
    ack: AtomicBool,
    /// The peer has sent a heartbeat. If this server's next heartbeat is due soon, it is sent now, in one packet with the QUIC
    /// acknowledgement.
    got_heartbeat: AtomicBool,
    /// The peer has sent a server event, and waits for the report of the joins in its handlers.
    got_event: AtomicBool,
    /// There are frames to acknowledge, so the next heartbeat must not use the idle interval.
    has_unacked: AtomicBool,
    /// The peer has acknowledged a frame over this link.
    progress: AtomicBool,
    /// Send [`Header::Barrier`] with this time. 0 if there is nothing to send.
    barrier_us: AtomicU64,
}

/// How a link ended.
pub(crate) struct Ended {
    pub(crate) error: LinkError,
    /// Whether the peer has acknowledged a frame over this link.
    pub(crate) was_useful: bool,
    /// What the peer has said of its own end.
    pub(crate) end: ExitKind,
}

/// Runs a link until it ends. After that, none of its tasks is left.
pub(crate) async fn run(established: Established, peer: Arc<Peer>, host: Arc<dyn LinkHost>) -> Ended {
    let Established { conn, send, reader, .. } = established;
    let own_resume = peer.own_resume();
    let Some(inbox) = peer.inbox.lock().take() else {
        peer.link_down(host.clock().now_ms());
        let error = LinkError::Violation("another link to this peer is still reading".into());
        return Ended { error, was_useful: false, end: ExitKind::Unknown };
    };
    count(&peer.counters.links, 1);
    peer.applied.store(0, Ordering::Release);
    let signals = Arc::new(Signals::default());
    let shared = Shared { peer: Arc::clone(&peer), host: Arc::clone(&host), signals: Arc::clone(&signals) };
    let (resume_tx, resume_rx) = oneshot::channel();
    let read = Reader::new(reader, inbox, shared.clone(), resume_tx);
    let write = Writer::new(send, shared.clone());
    let mut tasks = JoinSet::new();
    let (read_conn, write_conn) = (conn.clone(), conn.clone());
    // One task for both directions, so that a response can be written without waking another task.
    tasks.spawn(async move {
        tokio::select! {
            end = async { with_reason(read.run().await, &read_conn).await } => end,
            end = async { unless_closed(write.run(own_resume, resume_rx).await, &write_conn).await } => end,
        }
    });
    let side_conn = conn.clone();
    tasks.spawn(async move {
        unless_closed(side_streams::read_streams(side_conn.clone(), shared).await, &side_conn).await
    });

    let mut error = match tasks.join_next().await {
        Some(Ok(Err(error))) => error,
        Some(Err(panic)) => LinkError::Lost(format!("a link task failed: {panic}")),
        Some(Ok(Ok(()))) | None => LinkError::Lost("a link task ended".into()),
    };
    // The connection has the best information about the reason.
    if let Some(closed) = conn.close_reason()
        && matches!(error, LinkError::Lost(_))
    {
        error = connection_error(&closed);
    }
    if matches!(error, LinkError::Rejected(_)) {
        peer.reject();
    }
    let code = match &error {
        LinkError::Violation(_) => CloseCode::Violation,
        LinkError::Silent(_) => CloseCode::Silent,
        LinkError::Stopping => CloseCode::Left,
        _ => CloseCode::Refused,
    };
    let end = ExitKind::of(&conn);
    if is_idle_goodbye(&conn) {
        peer.note(Evidence::Idle);
    }
    let is_idle = code == CloseCode::Left && host.is_idle();
    code.close(&conn, &if is_idle { ExitKind::Drained.goodbye(true) } else { error.to_string() });
    tasks.shutdown().await;
    peer.link_down(host.clock().now_ms());
    let was_useful = signals.progress.load(Ordering::Acquire);
    Ended { error, was_useful, end }
}

/// Never returns if the connection was closed: the reader then ends the link, after it has drained the data that arrived before. A server
/// that is leaving reads nothing more.
async fn unless_closed(end: Result<(), LinkError>, conn: &Connection) -> Result<(), LinkError> {
    let end = with_reason(end, conn).await;
    if conn.close_reason().is_some() && !matches!(end, Err(LinkError::Stopping)) {
        std::future::pending::<()>().await;
    }
    end
}

/// Waits for the peer's close reason after one stream has ended. The peer closes the connection with a reason shortly after it has ended
/// the stream. Meanwhile the stream in the other direction continues.
async fn with_reason(end: Result<(), LinkError>, conn: &Connection) -> Result<(), LinkError> {
    if matches!(end, Err(LinkError::Lost(_)))
        && let Ok(closed) = tokio::time::timeout(CLOSE_TIMEOUT, conn.closed()).await
    {
        return Err(connection_error(&closed));
    }
    end
}
