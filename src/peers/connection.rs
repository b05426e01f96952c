//! The QUIC connection of a link, and the messages that bypass its ordered stream: gossip, surveys, and volatile messages for servers
//! before 0.7.0.
//!
//! These use datagrams or one-shot streams, and are dropped rather than queued. `link::unreliable` receives them.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use quinn::Connection;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::close::CloseCode;
use crate::base::event::DropReason;
use crate::base::ids::Seq;
use crate::base::tasks;
use crate::quic::endpoint::SIDE_BYTES;
use crate::quic::stream::OutStream;

/// The maximum size of a survey message, in bytes. It can list every server.
pub(super) const MAX_SURVEY_BYTES: usize = 256 * 1024;
/// The maximum number of concurrent streams per lane. The total stays below the QUIC stream limit.
/// Further large volatile messages for a server before 0.7.0 are dropped.
const MAX_STREAMS: usize = 16;
/// The maximum size of all messages being written on one lane, in bytes. A single message may be larger.
const MAX_BYTES: usize = 32 << 20;
/// The maximum volatile bytes in flight. They count against the QUIC receive window of the whole connection, which the peer extends in
/// steps of an eighth. Both windows here plus one such step fit into [`SIDE_BYTES`], so the link's ordered stream always has its share.
const VOLATILE_WINDOW: usize = SIDE_BYTES as usize / 4;
/// The maximum gossip and survey bytes in flight.
const GOSSIP_WINDOW: usize = SIDE_BYTES as usize / 8;
/// The maximum size of one write, in bytes.
const MAX_WRITE_BYTES: usize = 32 * 1024;
/// A stream that stalls for this long is reset.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The first byte of a stream with a gossip message.
pub(super) const GOSSIP: u8 = 1;
/// The first byte of a stream with a volatile message.
pub(super) const VOLATILE: u8 = 2;
/// The first byte of a stream with a survey message: see [`Extension::Survey`](crate::quic::wire::extensions::Extension::Survey).
pub(super) const SURVEY: u8 = 3;

/// Counts the messages that are dropped after a send has accepted them.
pub(crate) trait DropCounter: Send + Sync {
    fn count_drop(&self, reason: DropReason);
}

/// The connection of a link, for volatile messages and gossip.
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
    pub(crate) fn new(
        conn: Connection,
        since_ms: u64,
        drops: Weak<dyn DropCounter>,
        runtime: Handle,
    ) -> Self {
        Self { conn, since_ms, streams: Streams::new(drops, runtime), is_paused: AtomicBool::new(false) }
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
    volatile: Arc<Lane>,
    gossip: Arc<Lane>,
    survey: Arc<Lane>,
    /// The runtime for the write tasks. Users may emit from threads without a runtime.
    runtime: Handle,
    drops: Weak<dyn DropCounter>,
}

/// The streams of one kind. Each lane has its own limits, so that it cannot block other lanes or the ordered stream.
#[derive(Debug)]
struct Lane {
    /// The first byte of each stream.
    kind: &'static [u8; 1],
    /// QUIC sends streams with a higher priority first. The link's ordered stream has priority 0.
    priority: i32,
    /// The flow control window: one permit for each byte that may be in flight.
    window: Arc<Semaphore>,
    /// One permit for each stream.
    streams: Arc<Semaphore>,
    /// One permit for each byte of the messages being written.
    bytes: Arc<Semaphore>,
}

impl Lane {
    fn new(kind: &'static [u8; 1], priority: i32, window: Arc<Semaphore>) -> Arc<Self> {
        let [streams, bytes] = [MAX_STREAMS, MAX_BYTES].map(|permits| Arc::new(Semaphore::new(permits)));
        Arc::new(Self { kind, priority, window, streams, bytes })
    }

    /// Reserves capacity for a message until the result is dropped. `None` if the lane is full.
    fn try_reserve(&self, bytes: usize) -> Option<[OwnedSemaphorePermit; 2]> {
        let stream = Arc::clone(&self.streams).try_acquire_owned().ok()?;
        let bytes = Arc::clone(&self.bytes).try_acquire_many_owned(bytes.min(MAX_BYTES) as u32).ok()?;
        Some([stream, bytes])
    }
}

impl Streams {
    fn new(drops: Weak<dyn DropCounter>, runtime: Handle) -> Self {
        let gossip_window = Arc::new(Semaphore::new(GOSSIP_WINDOW));
        Self {
            volatile: Lane::new(&[VOLATILE], -1, Arc::new(Semaphore::new(VOLATILE_WINDOW))),
            gossip: Lane::new(&[GOSSIP], 1, Arc::clone(&gossip_window)),
            survey: Lane::new(&[SURVEY], 1, gossip_window),
            runtime,
            drops,
        }
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        // The link has ended, so the tasks that wait for permits must end, too.
        self.volatile.window.close();
        self.gossip.window.close();
    }
}

impl Link {
    /// Sends a volatile frame to an older server. Under backpressure it fails with [`DropReason::NotWritable`] instead of waiting. If the peer supports
    /// [`Extension::DatagramSeq`](crate::quic::wire::extensions::Extension::DatagramSeq), `after` is the sequence number of the last frame
    /// emitted before this one.
    pub(crate) fn send_volatile(&self, mut frame: Bytes, after: Option<Seq>) -> Result<(), DropReason> {
        if self.is_paused() {
            return Err(DropReason::NotWritable);
        }
        if self.conn.max_datagram_size().is_none_or(|max| frame.len() + size_of::<Seq>() > max) {
            let drops = Weak::clone(&self.streams.drops);
            return self.send_on_new_stream(&self.streams.volatile, frame, move || {
                drops.upgrade().inspect(|drops| drops.count_drop(DropReason::NotWritable));
            });
        }
        if let Some(after) = after {
            frame = [&frame[..], &after.0.to_le_bytes()].concat().into();
        }
        if self.conn.datagram_send_buffer_space() < frame.len() {
            return Err(DropReason::NotWritable);
        }
        self.conn.send_datagram(frame).map_err(|_| DropReason::NotWritable)
    }

    /// Sends a gossip message. Fails with [`DropReason::NotWritable`] if it would have to wait.
    pub(crate) fn send_gossip(&self, message: Bytes) -> Result<(), DropReason> {
        if self.is_paused() {
            return Err(DropReason::NotWritable);
        }
        self.send_on_new_stream(&self.streams.gossip, message, || {})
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

    /// Sends a message on a new stream, if one can be opened immediately. Calls `on_failure` if the message cannot be written completely.
    fn send_on_new_stream(
        &self,
        lane: &Arc<Lane>,
        message: Bytes,
        on_failure: impl FnOnce() + Send + 'static,
    ) -> Result<(), DropReason> {
        let reservation = lane.try_reserve(message.len()).ok_or(DropReason::NotWritable)?;
        let Some(Ok(stream)) = poll_once(self.conn.open_uni()) else { return Err(DropReason::NotWritable) };
        let (stream, lane) = (OutStream::from(stream), Arc::clone(lane));
        tasks::spawn_on(&self.streams.runtime, async move {
            let _reservation = reservation;
            if write(stream, &lane, message).await.is_none() {
                on_failure();
            }
        });
        Ok(())
    }
}

/// Writes a message. Returns `None` if the stream is closed or stalls. The stream is then dropped, which resets it.
async fn write(mut stream: OutStream, lane: &Lane, mut message: Bytes) -> Option<()> {
    stream.set_priority(lane.priority).ok()?;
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

pub(super) fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}
