//! The QUIC connection of a link, and the messages that bypass its ordered stream: gossip and surveys.
//!
//! Each has a stream of its own, and is dropped rather than queued. `link::side_streams` receives them.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use quinn::Connection;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::close::CloseCode;
use crate::base::event::DropReason;
use crate::base::tasks;
use crate::quic::endpoint::SIDE_BYTES;
use crate::quic::stream::OutStream;

/// The maximum size of a survey message, in bytes. It can list every server.
pub(super) const MAX_SURVEY_BYTES: usize = 256 * 1024;
/// The maximum number of concurrent streams per lane. The total stays below the QUIC stream limit.
const MAX_STREAMS: usize = 16;
/// The maximum gossip and survey bytes in flight. They count against the QUIC receive window of the whole connection, which the peer extends
/// in steps of an eighth. This window plus one such step fit into [`SIDE_BYTES`], so the link's ordered stream always has its share.
const GOSSIP_WINDOW: usize = SIDE_BYTES as usize / 8;
/// The maximum size of one write, in bytes.
const MAX_WRITE_BYTES: usize = 32 * 1024;
/// A stream that stalls for this long is reset.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The first byte of a stream with a gossip message.
pub(super) const GOSSIP: u8 = 1;
/// The first byte of a stream with a survey message: see [`Extension::Survey`](crate::quic::wire::extensions::Extension::Survey).
pub(super) const SURVEY: u8 = 3;

/// The connection of a link, for gossip and surveys.
#[derive(Debug)]
pub(crate) struct Link {
    pub(super) conn: Connection,
    /// When the link came up, in milliseconds on the local clock.
    pub(crate) since_ms: u64,
    streams: Streams,
    /// See [`pause`](Self::pause).
    is_paused: AtomicBool,
}

impl Link {
    pub(crate) fn new(conn: Connection, since_ms: u64, runtime: Handle) -> Self {
        Self { conn, since_ms, streams: Streams::new(runtime), is_paused: AtomicBool::new(false) }
    }

    /// Pauses or resumes the link. While it is paused, ordered messages stay queued and volatile messages and gossip are dropped, so that
    /// almost only heartbeats are sent.
    pub(crate) fn pause(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Release);
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Acquire)
    }

    pub(crate) fn close(&self, code: CloseCode, reason: &str) {
        code.close(&self.conn, reason);
    }

    /// The smoothed round-trip time.
    pub(crate) fn round_trip(&self) -> Duration {
        self.conn.rtt()
    }

    pub(super) fn congestion_window(&self) -> usize {
        usize::try_from(self.conn.stats().path.cwnd).unwrap_or(usize::MAX)
    }

    /// How many packets were sent and received.
    pub(crate) fn packets(&self) -> (u64, u64) {
        let stats = self.conn.stats();
        (stats.udp_tx.datagrams, stats.udp_rx.datagrams)
    }

    /// The bytes that were sent and not lost.
    pub(crate) fn carried_bytes(&self) -> u64 {
        let stats = self.conn.stats();
        stats.udp_tx.bytes.saturating_sub(stats.path.lost_bytes)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.conn.close_reason().is_some()
    }

    pub(crate) fn remote(&self) -> SocketAddr {
        self.conn.remote_address()
    }
}

/// The streams that are being written.
#[derive(Debug)]
struct Streams {
    gossip: Arc<Lane>,
    survey: Arc<Lane>,
    /// The runtime for the write tasks.
    runtime: Handle,
}

/// The streams of one kind. Each lane has its own limits, so that it cannot block other lanes or the ordered stream.
#[derive(Debug)]
struct Lane {
    /// The first byte of each stream.
    kind: &'static [u8; 1],
    /// The flow control window: one permit for each byte that may be in flight.
    window: Arc<Semaphore>,
    /// One permit for each stream.
    streams: Arc<Semaphore>,
}

impl Streams {
    fn new(runtime: Handle) -> Self {
        let window = Arc::new(Semaphore::new(GOSSIP_WINDOW));
        let lane = |kind| {
            Arc::new(Lane {
                kind,
                window: Arc::clone(&window),
                streams: Arc::new(Semaphore::new(MAX_STREAMS)),
            })
        };
        Self { gossip: lane(&[GOSSIP]), survey: lane(&[SURVEY]), runtime }
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        // The link has ended, so the tasks that wait for permits must end, too.
        self.gossip.window.close();
    }
}

impl Link {
    /// Sends a gossip message. Fails with [`DropReason::NotWritable`] if it would have to wait.
    pub(crate) fn send_gossip(&self, message: Bytes) -> Result<(), DropReason> {
        if self.is_paused() {
            return Err(DropReason::NotWritable);
        }
        let lane = Arc::clone(&self.streams.gossip);
        let reservation =
            Arc::clone(&lane.streams).try_acquire_owned().map_err(|_| DropReason::NotWritable)?;
        let Poll::Ready(Ok(stream)) =
            pin!(self.conn.open_uni()).poll(&mut Context::from_waker(Waker::noop()))
        else {
            return Err(DropReason::NotWritable);
        };
        let stream = OutStream::from(stream);
        tasks::spawn_on(&self.streams.runtime, async move {
            let _reservation = reservation;
            write(stream, &lane, message).await;
        });
        Ok(())
    }

    /// Sends a survey message, waiting for a free stream. Returns `None` if the message was not written completely.
    pub(crate) async fn send_survey(&self, message: Bytes) -> Option<()> {
        if self.is_paused() || message.len() > MAX_SURVEY_BYTES {
            return None;
        }
        let lane = &self.streams.survey;
        let open = async { Some((lane.streams.acquire().await.ok()?, self.conn.open_uni().await.ok()?)) };
        let (_reservation, stream) = timeout(STALL_TIMEOUT, open).await.ok()??;
        write(stream.into(), lane, message).await
    }
}

/// Writes a message. Returns `None` if the stream is closed or stalls. The stream is then dropped, which resets it.
async fn write(mut stream: OutStream, lane: &Lane, mut message: Bytes) -> Option<()> {
    // Ahead of the link's ordered stream, which has priority 0.
    stream.set_priority(1).ok()?;
    let mut kind = Bytes::from_static(lane.kind);
    while !message.is_empty() {
        let bytes = message.split_to(message.len().min(MAX_WRITE_BYTES));
        let step = async {
            let permits = u32::try_from(bytes.len()).ok()?;
            let _permits = Arc::clone(&lane.window).acquire_many_owned(permits).await.ok()?;
            let step = Bytes::from_owner(InFlight { bytes, _permits });
            stream.write_all_chunks(&mut [std::mem::take(&mut kind), step]).await.ok()
        };
        timeout(STALL_TIMEOUT, step).await.ok()??;
    }
    stream.finish().ok()
}

/// Bytes in flight. quinn drops them when the peer has acknowledged them. This returns the permits to the window.
struct InFlight {
    bytes: Bytes,
    _permits: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for InFlight {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
