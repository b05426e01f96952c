//! Volatile messages, gossip and surveys. They do not use the stream of the link: small volatile messages are datagrams, and all others have
//! a stream for each message. Volatile messages and gossip that cannot be sent at once are dropped.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quinn::{Connection, RecvStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Ends, Link};
use crate::base::event::DropReason;
use crate::base::ids::Seq;
use crate::base::tasks;
use crate::peers::LinkError;
use crate::peers::handshake::connection_error;
use crate::peers::peer::{Peer, count};
use crate::quic::endpoint::SIDE_BYTES;
use crate::quic::stream::OutStream;
use crate::quic::wire::extensions::Extension;
use crate::quic::wire::{Header, LENGTH_BYTES, decode_header, frame_len};

/// The largest gossip message, in bytes. chitchat keeps its messages below 64 KiB.
const MAX_GOSSIP_BYTES: usize = 80 * 1024;
/// The largest message of a survey, in bytes. It can list every server.
const MAX_SURVEY_BYTES: usize = 256 * 1024;
/// The most streams of each kind at the same time. All together are below the limit of QUIC.
const MAX_STREAMS: usize = 16;
/// The most bytes of messages that are being written on the streams of one kind. A single message may be larger.
const MAX_BYTES: usize = 32 << 20;
/// The most bytes of volatile messages in flight. QUIC counts them for the receive window of the whole connection, which the peer extends
/// in steps of an eighth. Both windows here and such a step fit into [`SIDE_BYTES`], so the stream of the link always has its share.
const VOLATILE_WINDOW: usize = SIDE_BYTES as usize / 4;
/// The most bytes of gossip and surveys in flight.
const GOSSIP_WINDOW: usize = SIDE_BYTES as usize / 8;
/// The most bytes in one write.
const STEP_BYTES: usize = 32 * 1024;
/// A stream that makes no progress for this time is reset.
const STILL_TIME: Duration = Duration::from_secs(5);
/// The most volatile messages that wait for frames which were emitted before them, and how long they wait, in microseconds. A client that
/// connects meanwhile gets them, too.
const MAX_EARLY: usize = 256;
const LONGEST_WAIT_US: u64 = 1_000_000;
/// The first byte of a stream with a gossip message.
const GOSSIP: u8 = 1;
/// The first byte of a stream with a volatile message.
const VOLATILE: u8 = 2;
/// The first byte of a stream with a message of a survey: see [`Extension::Survey`].
const SURVEY: u8 = 3;

/// The streams that are being written.
#[derive(Debug)]
pub(super) struct Streams {
    volatile: Arc<Lane>,
    gossip: Arc<Lane>,
    survey: Arc<Lane>,
    /// The runtime for the tasks that write. Users may emit from threads without a runtime.
    runtime: Handle,
    peer: Weak<Peer>,
}

/// The streams of one kind. Each kind has its own limits, so that it cannot block the other kind or the frames.
#[derive(Debug)]
struct Lane {
    /// The first byte of each stream.
    kind: &'static [u8; 1],
    /// QUIC sends streams with a higher priority first. The stream of the link has priority 0.
    priority: i32,
    /// One permit for each byte that may be in flight.
    window: Arc<Semaphore>,
    /// One permit for each stream.
    streams: Arc<Semaphore>,
    /// One permit for each byte of their messages.
    bytes: Arc<Semaphore>,
}

impl Lane {
    fn new(kind: &'static [u8; 1], priority: i32, window: Arc<Semaphore>) -> Arc<Self> {
        let [streams, bytes] = [MAX_STREAMS, MAX_BYTES].map(|permits| Arc::new(Semaphore::new(permits)));
        Arc::new(Self { kind, priority, window, streams, bytes })
    }

    /// Takes a place for a message, until the result is dropped. None if the lane is full.
    fn place(&self, bytes: usize) -> Option<[OwnedSemaphorePermit; 2]> {
        let stream = Arc::clone(&self.streams).try_acquire_owned().ok()?;
        let bytes = Arc::clone(&self.bytes).try_acquire_many_owned(bytes.min(MAX_BYTES) as u32).ok()?;
        Some([stream, bytes])
    }
}

impl Streams {
    pub(super) fn new(peer: &Arc<Peer>, runtime: Handle) -> Self {
        let gossip_window = Arc::new(Semaphore::new(GOSSIP_WINDOW));
        Self {
            volatile: Lane::new(&[VOLATILE], -1, Arc::new(Semaphore::new(VOLATILE_WINDOW))),
            gossip: Lane::new(&[GOSSIP], 1, Arc::clone(&gossip_window)),
            survey: Lane::new(&[SURVEY], 1, gossip_window),
            runtime,
            peer: Arc::downgrade(peer),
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
    /// Sends a frame. Fails with [`DropReason::NotWritable`] if it would have to wait. If the peer knows [`Extension::DatagramSeq`], `after` is the
    /// number of the last frame that was emitted before.
    pub(crate) fn send_volatile(&self, mut frame: Bytes, after: Option<Seq>) -> Result<(), DropReason> {
        if self.is_paused() {
            return Err(DropReason::NotWritable);
        }
        if self.conn.max_datagram_size().is_none_or(|max| frame.len() + size_of::<Seq>() > max) {
            let peer = Weak::clone(&self.streams.peer);
            return self.send_alone(&self.streams.volatile, frame, move || {
                peer.upgrade().inspect(|peer| peer.count_drop(DropReason::NotWritable));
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
        self.send_alone(&self.streams.gossip, message, || {})
    }

    /// Sends a message of a survey, and waits for a free stream. Returns none if the message was not written to the end.
    pub(crate) async fn send_survey(&self, message: Bytes) -> Option<()> {
        if self.is_paused() || message.len() > MAX_SURVEY_BYTES {
            return None;
        }
        let lane = &self.streams.survey;
        let open = async { Some((lane.streams.acquire().await.ok()?, self.conn.open_uni().await.ok()?)) };
        let (_place, stream) = timeout(STILL_TIME, open).await.ok()??;
        write(stream.into(), lane, message).await
    }

    /// Sends a message on a new stream, if a stream can be opened at once. Calls `given_up` if the message cannot be written to the end.
    fn send_alone(
        &self,
        lane: &Arc<Lane>,
        message: Bytes,
        given_up: impl FnOnce() + Send + 'static,
    ) -> Result<(), DropReason> {
        let place = lane.place(message.len()).ok_or(DropReason::NotWritable)?;
        let Some(Ok(stream)) = poll_once(self.conn.open_uni()) else { return Err(DropReason::NotWritable) };
        let (stream, lane) = (OutStream::from(stream), Arc::clone(lane));
        tasks::spawn_on(&self.streams.runtime, async move {
            let _place = place;
            if write(stream, &lane, message).await.is_none() {
                given_up();
            }
        });
        Ok(())
    }
}

/// Writes a message. Returns none if the stream is closed or makes no progress. Then the stream is dropped, which resets it.
async fn write(mut stream: OutStream, lane: &Lane, mut message: Bytes) -> Option<()> {
    stream.set_priority(lane.priority).ok()?;
    let mut kind = Bytes::from_static(lane.kind);
    while !message.is_empty() {
        let bytes = message.split_to(message.len().min(STEP_BYTES));
        let step = async {
            let permits = u32::try_from(bytes.len()).ok()?;
            let _permits = Arc::clone(&lane.window).acquire_many_owned(permits).await.ok()?;
            let step = Bytes::from_owner(Step { bytes, _permits });
            stream.write_all_chunks(&mut [std::mem::take(&mut kind), step]).await.ok()
        };
        timeout(STILL_TIME, step).await.ok()??;
    }
    stream.finish().ok()
}

/// Bytes in flight. quinn drops them when the peer has acknowledged them. This returns the permits to the window.
struct Step {
    bytes: Bytes,
    _permits: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Step {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Small volatile messages of the peer. They keep their place among the frames.
pub(super) struct Datagrams {
    conn: Connection,
    ends: Ends,
    /// Messages that wait, each with the number of the last frame before it, and when it came.
    early: VecDeque<(Seq, u64, Bytes)>,
}

impl Datagrams {
    pub(super) fn new(conn: Connection, ends: Ends) -> Self {
        Self { conn, ends, early: VecDeque::new() }
    }

    /// Waits for a message. Cancel safe.
    pub(super) async fn next(&self) -> Result<Bytes, LinkError> {
        self.conn.read_datagram().await.map_err(|error| connection_error(&error))
    }

    /// A message that has arrived, if there is one.
    pub(super) fn arrived(&self) -> Option<Bytes> {
        poll_once(self.conn.read_datagram())?.ok()
    }

    /// Takes a message. `delivered` is the last frame that was delivered. Returns the same as [`LinkHost::deliver`](super::LinkHost::deliver).
    pub(super) fn take(&mut self, mut message: Bytes, delivered: Seq) -> Result<bool, LinkError> {
        let mut after = Seq(0);
        if self.ends.peer.knows(Extension::DatagramSeq) {
            let Some((_, place)) = message.split_last_chunk() else {
                return Err(LinkError::Violation("a volatile message without its place".into()));
            };
            after = Seq(u64::from_le_bytes(*place));
            message.truncate(message.len() - size_of::<Seq>());
        }
        self.early.push_back((after, self.ends.host.clock().now_us(), message));
        self.release(delivered)
    }

    /// Delivers the messages whose earlier frames were delivered, and those that cannot wait any longer.
    pub(super) fn release(&mut self, delivered: Seq) -> Result<bool, LinkError> {
        let mut is_limited = false;
        while let Some((after, came_us, _)) = self.early.front() {
            let is_late = || self.ends.host.clock().now_us() > came_us + LONGEST_WAIT_US;
            if *after > delivered && self.early.len() <= MAX_EARLY && !is_late() {
                break;
            }
            if let Some((_, _, message)) = self.early.pop_front() {
                is_limited |= volatile_frame(&message, &self.ends)?;
            }
        }
        Ok(is_limited)
    }
}

/// Reads streams with one message each. QUIC limits the number of open streams.
pub(super) async fn read_streams(conn: Connection, ends: Ends) -> Result<(), LinkError> {
    let mut streams = JoinSet::new();
    loop {
        tokio::select! {
            stream = conn.accept_uni() => {
                let stream = stream.map_err(|error| connection_error(&error))?;
                let ends = ends.clone();
                streams.spawn(async move { read_stream(stream, &ends).await });
            }
            Some(done) = streams.join_next() => {
                // Only a violation of the protocol ends the link. Other errors end only the stream.
                if let Ok(Err(error @ LinkError::Violation(_))) = done {
                    return Err(error);
                }
            }
        }
    }
}

async fn read_stream(mut stream: RecvStream, ends: &Ends) -> Result<(), LinkError> {
    let still = |_| LinkError::Lost("a stream stood still".into());
    let mut kind = [0u8];
    let first = timeout(STILL_TIME, stream.read_exact(&mut kind)).await.map_err(still)?;
    first.map_err(|error| LinkError::Lost(error.to_string()))?;
    let limit = match kind[0] {
        GOSSIP => MAX_GOSSIP_BYTES,
        SURVEY => MAX_SURVEY_BYTES,
        VOLATILE => ends.host.limits().max_frame_bytes + LENGTH_BYTES,
        other => return Err(LinkError::Violation(format!("a stream of unknown kind {other}"))),
    };
    // `read_to_end` is not used, because it reads chunks out of order. Then quinn-proto 0.11 counts repeated packets twice, and its counter
    // of unread bytes goes below 0 when the stream is dropped before its end.
    let mut message = BytesMut::new();
    loop {
        let chunk = timeout(STILL_TIME, stream.read_chunk(limit + 1 - message.len(), true)).await;
        let chunk = chunk.map_err(still)?.map_err(|error| LinkError::Lost(error.to_string()))?;
        let Some(chunk) = chunk else { break };
        if kind[0] == VOLATILE {
            // A large message can delay the heartbeats of the peer, so its data counts as a sign of life.
            ends.peer.heard(ends.host.clock().now_ms());
        }
        message.extend_from_slice(&chunk.bytes);
        if message.len() > limit {
            return Err(LinkError::Violation(format!(
                "a message of more than {limit} bytes on a stream of its own"
            )));
        }
    }
    if kind[0] == GOSSIP {
        ends.host.gossip(&ends.peer, message.freeze());
        return Ok(());
    }
    if kind[0] == SURVEY {
        ends.host.survey(&ends.peer, message.freeze());
        return Ok(());
    }
    if frame_len(&message, &ends.host.limits())?.is_none_or(|length| length + LENGTH_BYTES > message.len()) {
        // Servers of older versions finish a stream that they give up, instead of resetting it.
        tracing::debug!(peer = %ends.peer.id, bytes = message.len(), "ignored a part of a volatile message");
        return Ok(());
    }
    volatile_frame(&message.freeze(), ends).map(drop)
}

fn volatile_frame(bytes: &Bytes, ends: &Ends) -> Result<bool, LinkError> {
    let limits = ends.host.limits();
    let is_whole = frame_len(bytes, &limits)?.is_some_and(|length| length + LENGTH_BYTES == bytes.len());
    if !is_whole {
        return Err(LinkError::Violation("a volatile message that is not one frame".into()));
    }
    let frame = bytes.slice(LENGTH_BYTES..);
    let (header, used) = decode_header(&frame)?;
    if !matches!(header, Header::Broadcast(_)) {
        return Err(LinkError::Violation("a volatile frame that is no broadcast".into()));
    }
    count(&ends.peer.counters.volatile_received, 1);
    // Never late, because it does not wait in a queue.
    Ok(ends.host.deliver(&ends.peer, &header, frame.slice(used..), None))
}

fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}
