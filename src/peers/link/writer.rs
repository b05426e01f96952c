//! The write half of a link: writes queued frames, room interest updates and heartbeats to the stream, in batches.
//!
//! Pending joins are flushed before each batch of frames. Under backpressure from QUIC flow control, only the writer waits, and frames
//! accumulate in the outbox.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use quinn::WriteError;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};

use super::batching::BatchTimer;
use super::chunks::{CHUNK_BYTES, Chunks};
use super::heartbeat::HeartbeatSchedule;
use super::{LinkHost, Shared, Signals};
use crate::base::domain::ReplicationMode;
use crate::base::ids::{PeerSlot, Seq};
use crate::peers::LinkError;
use crate::peers::close::connection_error;
use crate::peers::outbox::Gap;
use crate::peers::peer::{Peer, Taken, WriteLimits};
use crate::quic::stream::OutStream;
use crate::quic::window::SendWindow;
use crate::quic::wire::{Frame, Header, Heartbeat, Kind, Resume, encode_header};

/// About how many bytes of frames go into one write.
const WRITE_BYTES: usize = 128 * 1024;
/// Frames in one write were queued within this time, in milliseconds, because [`Header::QueuedBefore`] has only one time for all of them.
const WRITE_MS: u64 = 20;

/// The number of snapshot frames in one write.
const SNAPSHOT_PARTS: usize = 2;

/// The maximum number of yields in [`Writer::fill_batch`].
const BATCH_YIELDS: usize = 16;
/// The number of new frames that end [`Writer::fill_batch`].
const BATCH_FRAMES: u64 = 256;
/// The time limit of [`Writer::fill_batch`]. Other tasks can take long on a busy server.
const BATCH_TIME: Duration = Duration::from_millis(1);

pub(super) struct Writer {
    send: OutStream,
    peer: Arc<Peer>,
    host: Arc<dyn LinkHost>,
    signals: Arc<Signals>,
    /// The chunks for the next write.
    out: Vec<Bytes>,
    /// The last chunk, into which small frames are copied.
    small: Vec<u8>,
    chunks: Chunks,
    batch_timer: BatchTimer,
    window: Arc<SendWindow>,
    /// As of the last heartbeat.
    replication_mode: ReplicationMode,
}

impl Writer {
    pub(super) fn new(send: OutStream, shared: Shared) -> Self {
        let Shared { peer, host, signals } = shared;
        Self {
            send,
            peer,
            host,
            signals,
            out: Vec::new(),
            small: Vec::new(),
            chunks: Chunks::default(),
            batch_timer: BatchTimer::new(),
            window: Arc::default(),
            replication_mode: ReplicationMode::default(),
        }
    }

    pub(super) async fn run(
        mut self,
        own: Resume,
        theirs: oneshot::Receiver<Resume>,
    ) -> Result<(), LinkError> {
        self.add(&Header::Resume(own))?;
        self.write(0).await?;
        let Ok(theirs) = theirs.await else { return Err(LinkError::Lost("no resume".into())) };
        let first = self.peer.resume(&theirs);
        self.add(&Header::Start { first: first.0 })?;

        let mut schedule = HeartbeatSchedule::new(self.host.config(), Instant::now());
        let mut is_first = true;
        let mut frames: Vec<Frame> = Vec::new();
        // `sent`: how many room updates this link has sent. `complete_until_us`: the peer knows of every join before this time.
        let (mut sent, mut complete_until_us) = (None, 0);
        // The unsent frames of a snapshot.
        let mut snapshot = Vec::new().into_iter();
        let (is_emitter, mut members_seen) = (self.peer.slot == PeerSlot::EMITTER, 0);
        // A new server needs the member list, because it links to all members before it accepts clients.
        self.out.extend(self.host.members(&self.peer, &mut members_seen));
        loop {
            let now = Instant::now();
            let is_idle = !self.signals.has_unacked.load(Ordering::Acquire)
                && !self.host.rooms().routes.is_buffer_filling();
            if self.signals.got_event.swap(false, Ordering::AcqRel) && !is_emitter {
                schedule.got_event(now);
            }
            let next_heartbeat = schedule.next(is_idle, self.host.clock());
            let is_response =
                self.signals.got_heartbeat.swap(false, Ordering::AcqRel) && schedule.may_respond(now);
            let is_requested =
                self.signals.ack.swap(false, Ordering::AcqRel) || std::mem::take(&mut is_first);
            let is_due = is_requested
                || is_response
                || now >= next_heartbeat
                || self.replication_mode != self.host.replication_mode();
            let (is_paused, room) = self
                .peer
                .link()
                .map_or((false, 0), |link| (link.is_paused(), self.window.room(|| link.congestion_window())));
            let limits = WriteLimits {
                bytes: if is_paused { 0 } else { WRITE_BYTES },
                volatile_bytes: room,
                ms: WRITE_MS,
            };
            let Taken { start, last_ms, volatile_bytes, is_blocked } =
                self.peer.take(limits, || self.host.clock().now_ms(), &mut frames);
            let barrier_us = self.signals.barrier_us.swap(0, Ordering::AcqRel);
            let needed_updates = if !frames.is_empty() || barrier_us > 0 {
                // The peer must know of joins before it receives these frames, because it may respond with a message to a new room.
                self.host.rooms().flush_joins();
                self.host.rooms().updates()
            } else {
                self.host.rooms().due_updates()
            };
            // Messages are sent between the parts of a snapshot. Until the last part, the peer sends every broadcast to this server.
            self.out.extend(snapshot.by_ref().take(SNAPSHOT_PARTS));
            if is_emitter {
                // An emitter needs the addresses of the servers.
                self.out.extend(self.host.members(&self.peer, &mut members_seen));
            } else if snapshot.len() == 0 && (is_due || sent < Some(needed_updates)) {
                let interest = self.host.rooms().pending_updates(&mut sent);
                complete_until_us = interest.complete_until_us;
                let bytes = interest.frames.iter().map(Bytes::len).sum();
                self.peer.counters.sent[Kind::Rooms as usize].count(interest.frames.len() as u64, bytes);
                let parts = if interest.is_snapshot { SNAPSHOT_PARTS } else { interest.frames.len() };
                snapshot = interest.frames.into_iter();
                self.out.extend(snapshot.by_ref().take(parts));
            }
            if barrier_us > 0 {
                self.add(&Header::Barrier { until_us: barrier_us })?;
            }
            if is_due {
                schedule.sent(now);
                // Cleared before the heartbeat reads the last applied frame, so that the reader sets it again for later frames.
                self.signals.has_unacked.store(false, Ordering::Release);
                self.heartbeat(if snapshot.len() == 0 { complete_until_us } else { 0 })?;
            }
            if let Some(last_ms) = last_ms {
                self.add(&Header::QueuedBefore { before_us: self.host.clock().to_us(last_ms) })?;
            }
            let mut left: usize = frames.iter().map(Frame::copied).sum();
            for frame in frames.drain(..) {
                let copied = frame.copied();
                if self.small.capacity() - self.small.len() < copied {
                    // A single frame can be larger than a chunk.
                    let next = self.chunks.take(left.min(CHUNK_BYTES).max(copied));
                    self.out.extend(self.chunks.lend(std::mem::replace(&mut self.small, next)));
                }
                // Less is copied than expected if a block has become full meanwhile.
                left = left.saturating_sub(copied);
                frame.write_to(&mut self.small, &mut self.out);
            }
            if let Some((first, gap)) = start {
                self.start(first, &gap)?;
            }
            if !self.out.is_empty() || !self.small.is_empty() {
                self.peer.begin_batch(self.host.clock().now_ms());
                self.write(volatile_bytes).await?;
                self.fill_batch().await;
            } else if is_blocked {
                tokio::select! {
                    () = self.peer.wake.notified() => {}
                    () = self.window.opened.notified() => {}
                    () = sleep_until(next_heartbeat) => {}
                }
            } else if self.host.is_leaving() && !is_paused {
                if self.peer.end_queue() {
                    return self.finish_stream().await;
                }
            } else {
                tokio::select! {
                    () = self.peer.wake.notified() => {}
                    () = self.peer.has_broadcasts.notified() => {
                        self.batch_timer.wait(self.host.load(), &self.peer).await;
                    }
                    () = sleep_until(next_heartbeat) => self.chunks.release(),
                }
            }
        }
    }

    /// Waits briefly while new frames are being queued, so that the next batch is larger. Each write costs a wake-up, a lock and a system
    /// call, whatever its size. Each yield lets every other ready task run once.
    async fn fill_batch(&self) {
        let (first, begun) = (self.peer.begin_batch(self.host.clock().now_ms()), Instant::now());
        let mut last = first;
        for _ in 0..BATCH_YIELDS {
            yield_now().await;
            let before = std::mem::replace(&mut last, self.peer.last());
            let is_enough = last == before || last.0 - first.0 >= BATCH_FRAMES;
            if is_enough || begun.elapsed() >= BATCH_TIME {
                return;
            }
        }
    }

    /// Sends the next sequence number to the peer, and reports the gap before it.
    fn start(&mut self, first: Seq, gap: &Gap) -> Result<(), LinkError> {
        // Reported even if all frames in the gap are counted already, because requests among them have to end.
        if !gap.numbers.is_empty() {
            self.host.lost(&self.peer, gap, true);
        }
        self.add(&Header::LostCount { messages: gap.messages })?;
        self.add(&Header::Start { first: first.0 })
    }

    fn heartbeat(&mut self, complete_until_us: u64) -> Result<(), LinkError> {
        let difference_us = self.peer.difference_us.load(Ordering::Acquire);
        let header = Header::Heartbeat(Heartbeat {
            applied: self.peer.applied.load(Ordering::Acquire),
            clock_us: self.host.clock().now_us(),
            complete_until_us,
            difference_us: (difference_us != i64::MAX).then_some(difference_us),
        });
        self.replication_mode = self.host.replication_mode();
        let has_mode = self.replication_mode != ReplicationMode::Independent;
        let load = self.host.load_report();
        let mut payload = SmallVec::<u8, 16>::new();
        if has_mode || load.is_some() {
            payload.push(self.replication_mode as u8);
        }
        if let Some(load) = load {
            load.encode(&mut payload);
        }
        self.add_with(&header, &payload)
    }

    /// Ends the stream, because this server is leaving and everything is sent. The last heartbeat acknowledges the peer's frames.
    async fn finish_stream(&mut self) -> Result<(), LinkError> {
        self.heartbeat(0)?;
        self.write(0).await?;
        if self.send.finish().is_ok() {
            // Waits until the peer has received everything.
            let _ = self.send.stopped().await;
        }
        Err(LinkError::Stopping)
    }

    fn add(&mut self, header: &Header<'_>) -> Result<(), LinkError> {
        self.add_with(header, &[])
    }

    fn add_with(&mut self, header: &Header<'_>, payload: &[u8]) -> Result<(), LinkError> {
        let before = self.small.len();
        encode_header(header, payload.len(), &mut self.small)?;
        self.small.extend_from_slice(payload);
        self.peer.counters.sent[header.kind() as usize].count(1, self.small.len() - before);
        Ok(())
    }

    async fn write(&mut self, volatile_bytes: usize) -> Result<(), LinkError> {
        self.out.extend(self.chunks.lend(std::mem::take(&mut self.small)));
        if let Some(last) = self.out.last_mut().filter(|_| volatile_bytes > 0) {
            self.window.charge(volatile_bytes, last);
        }
        let written = {
            let mut writing = pin!(self.send.write_all_chunks(&mut self.out));
            let poll = poll_fn(|cx| {
                let written = writing.as_mut().poll(cx);
                // Backpressure or an error: the link may take long to send this, or to end.
                if !matches!(written, Poll::Ready(Ok(_))) {
                    self.peer.end_batch(|| self.host.clock().now_ms());
                }
                written
            });
            poll.await
        };
        written.map_err(|error| match error {
            WriteError::ConnectionLost(error) => connection_error(&error),
            other => LinkError::Lost(other.to_string()),
        })?;
        self.out.clear();
        Ok(())
    }
}
