//! The read half of a link: decodes frames from the stream, drops duplicates, and delivers new frames to the server.
//!
//! Heartbeats acknowledge a frame only after its delivery. The reader yields regularly, so that the tasks that write to clients can run.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};

use super::backpressure::Backpressure;
use super::{Broadcast, Delivered, LinkHost, Shared, Signals};
use crate::base::clock::offset::{ClockOffset, at_most_now};
use crate::base::domain::ReplicationMode;
use crate::base::ids::{PeerSlot, Seq};
use crate::base::tasks;
use crate::base::tasks::requeue;
use crate::peers::LinkError;
use crate::peers::frame_reader::FrameReader;
use crate::peers::inbox::Inbox;
use crate::peers::liveness::Evidence;
use crate::peers::outbox::Gap;
use crate::peers::peer::{Peer, Tally, count};
use crate::peers::reorder::{Numbered, ReorderBuffer};
use crate::quic::wire::flags::VOLATILE;
use crate::quic::wire::load::LoadReport;
use crate::quic::wire::{
    BroadcastHeader, Header, Heartbeat, LENGTH_BYTES, Op, RequestHeader, Resume, RoomsHeader, decode_header,
    decode_keys, frame_len, is_event_with_answer, read_header,
};
use crate::rooms::local::Update;

/// After this many bytes of numbered and volatile frames, an acknowledgement is sent immediately. Otherwise the next heartbeat acknowledges them.
const ACK_BYTES: usize = 256 * 1024;
/// After this many messages for clients with small buffers, the reader yields to the tasks that write to the clients. By default,
/// socketioxide buffers 128 messages per client, and rejects further ones.
const SMALL_STEP_FRAMES: u32 = 32;
/// The same for other clients. The steps of 16 links fit into the recommended buffer.
const STEP_FRAMES: u32 = 256;
/// The most broadcasts in a [run](LinkHost::deliver_run). Two runs fit into a small buffer, even if they are queued one by one.
const RUN_FRAMES: usize = SMALL_STEP_FRAMES as usize;
/// The same after a run that has gone out as a batch.
const LONG_RUN_FRAMES: usize = STEP_FRAMES as usize;
/// The yields after a short batch. A batch costs about the same whatever its length, so a busy server lets the next one grow. On an idle
/// server, they take no time.
const GATHER_YIELDS: usize = 3;
/// After this time the reader yields to other tasks.
const STEP_TIME: Duration = Duration::from_millis(1);
/// If the clock offset drops by more than this, in microseconds, a heartbeat reports it to the peer immediately.
const OFFSET_DROP_US: i64 = 5_000;
/// The longest time that messages are held for older ones, in addition to two round trips. Older messages that arrive after this time are
/// delivered out of order.
const LONGEST_HOLD: Duration = Duration::from_millis(200);
/// Messages that were held for longer count as late, so clients that have connected in the meantime do not receive them.
const SHORT_HOLD_US: u64 = 20_000;
/// The silence limit is divided into this many ticks, and a link ends after as many ticks without data. Counting ticks instead of elapsed
/// time keeps a stall of this process from ending the link.
const SILENCE_TICKS: u32 = 4;

pub(super) struct Reader {
    reader: FrameReader,
    /// Returned to the peer when the link has ended.
    inbox: Inbox,
    peer: Arc<Peer>,
    host: Arc<dyn LinkHost>,
    signals: Arc<Signals>,
    /// Passes the peer's [`Resume`] to the writer. `None` after that.
    resume: Option<oneshot::Sender<Resume>>,
    /// The epoch from the peer's [`Resume`]. 0 before it has arrived.
    epoch: u64,
    /// Whether the first [`Header::Start`] has arrived.
    has_started: bool,
    clock_offset: ClockOffset,
    /// The active time at which the link began.
    began_ms: u64,
    /// Set while late messages arrive: see [`LinkHost::deliver`].
    late_us: Option<u64>,
    /// The shortest round-trip time so far, in microseconds.
    round_trip_us: u64,
    /// The bytes of numbered and volatile frames since the last acknowledgement.
    unacked: usize,
    backpressure: Backpressure,
    tally: Tally,
    held: ReorderBuffer,
    /// When the messages in `held` are delivered at the latest.
    held_until: Instant,
    /// The last [`Header::LostCount`], which belongs to the next start.
    lost_count: Option<u64>,
    /// The last [`Header::Backdated`], which belongs to the next numbered frame.
    backdated: Option<(Seq, u64)>,
    /// The number of messages since the last yield.
    step: u32,
    /// Whether some of these messages were for clients with small buffers.
    is_limited: bool,
    /// Whether the last run has gone out as a batch.
    has_batches: bool,
    /// Whether the last block has had a short one.
    gathers: bool,
}

impl Reader {
    pub(super) fn new(
        reader: FrameReader,
        inbox: Inbox,
        shared: Shared,
        resume: oneshot::Sender<Resume>,
    ) -> Self {
        let Shared { peer, host, signals } = shared;
        // Reset, so that the writer does not report the last link's clock offset to the peer.
        peer.difference_us.store(i64::MAX, Ordering::Release);
        let clock_offset = peer.last_clock_offset.lock().for_next_link();
        let held = std::mem::take(&mut *peer.held.lock());
        Self {
            began_ms: host.clock().now_ms(),
            reader,
            inbox,
            peer,
            host,
            signals,
            resume: Some(resume),
            epoch: 0,
            has_started: false,
            clock_offset,
            late_us: None,
            round_trip_us: u64::MAX,
            unacked: 0,
            backpressure: Backpressure::default(),
            tally: Tally::default(),
            held,
            held_until: Instant::now() + LONGEST_HOLD,
            lost_count: None,
            backdated: None,
            step: 0,
            is_limited: false,
            has_batches: false,
            gathers: false,
        }
    }

    pub(super) async fn run(mut self) -> Result<(), LinkError> {
        let limit = self.host.config().silence_limit;
        let pause = (limit / SILENCE_TICKS).max(Duration::from_millis(1));
        let mut tick = Instant::now() + self.host.clock().until_tick(pause);
        let (mut silent_ticks, mut heard_ms) = (0, 0);
        loop {
            let Some(block) = self.reader.block()? else {
                for _ in 0..if std::mem::take(&mut self.gathers) { GATHER_YIELDS } else { 0 } {
                    requeue().await;
                }
                tokio::select! {
                    biased;
                    more = self.reader.fill() => {
                        if self.reader.is_finished {
                            // No barrier is acknowledged any more, and the peer's goodbye must not overtake the ends of its calls.
                            self.held.forget();
                            self.release().await?;
                            self.peer.note(Evidence::StreamEnd);
                        }
                        more?;
                        // Also for a partial frame, because a large frame can take long to arrive.
                        self.peer.mark_heard(self.host.clock().now_ms());
                    }
                    () = sleep_until(self.held_until), if self.held.is_waiting() => {
                        self.abandon_barrier();
                        self.release().await?;
                        self.applied();
                    }
                    () = sleep_until(tick) => {
                        tick = Instant::now() + self.host.clock().until_tick(pause);
                        let before_ms = std::mem::replace(&mut heard_ms, self.peer.heard_ms());
                        silent_ticks = if before_ms == heard_ms { silent_ticks + 1 } else { 0 };
                        if silent_ticks >= SILENCE_TICKS {
                            return Err(LinkError::Silent(limit));
                        }
                    }
                }
                continue;
            };
            self.block(&block).await?;
            if self.unacked >= ACK_BYTES {
                self.unacked = 0;
                self.signal(&self.signals.ack);
                // The writer runs in the same task, and has to send the acknowledgement.
                yield_now().await;
            }
        }
    }

    /// Handles a block of complete frames, yielding to other tasks in between.
    async fn block(&mut self, block: &Bytes) -> Result<(), LinkError> {
        let (mut at, mut begun) = (0, Instant::now());
        let mut has_sent_receipt = false;
        while let Some(length) = frame_len(&block[at..], &self.reader.limits)? {
            let start = at + LENGTH_BYTES;
            at = start + length;
            if !has_sent_receipt && is_event_with_answer(&block[start..at]) {
                has_sent_receipt = true;
                self.send_receipt().await;
            }
            let frames = match self.frame(block, start..at)? {
                Some(first) => self.deliver_run(first, block, &mut at),
                None => 1,
            };
            if self.held.has_ready() {
                self.release().await?;
            }
            if self.ends_step(frames, begun) {
                self.yield_step(&mut begun).await;
            }
            // Not only between blocks, because after a pause one block can hold the whole flow control window.
            if self.unacked >= ACK_BYTES && self.peer.slot == PeerSlot::EMITTER {
                self.pace().await;
            }
        }
        self.applied();
        Ok(())
    }

    /// Sends a heartbeat before a handler can end this process. A caller that has heard nothing since its call concludes that the handler
    /// never began.
    async fn send_receipt(&self) {
        self.signal(&self.signals.ack);
        // The writer runs in the same task, and the connection's driver in another.
        for _ in 0..3 {
            yield_now().await;
        }
    }

    /// Acknowledges an emitter's frames so far, and waits if the application is behind.
    async fn pace(&mut self) {
        self.unacked = 0;
        self.applied();
        yield_now().await;
        let host = &self.host;
        let longest = host.config().silence_limit / SILENCE_TICKS;
        // The pause, and twice as long for the next frames.
        let burst_ms = u64::try_from(3 * longest.as_millis()).unwrap_or(u64::MAX);
        self.peer.burst.extend_to(host.clock().now_ms().saturating_add(burst_ms));
        self.backpressure.pause(longest, || host.congestion()).await;
        // This time was no silence of the emitter.
        self.peer.mark_heard(host.clock().now_ms());
    }

    /// Yields to other tasks.
    async fn yield_step(&mut self, begun: &mut Instant) {
        self.applied();
        yield_now().await;
        (self.step, self.is_limited, *begun) = (0, false, Instant::now());
    }

    /// Counts frames. Returns whether to yield after them. To save time, the clock is read only for every fourth frame.
    #[inline]
    fn ends_step(&mut self, frames: u32, begun: Instant) -> bool {
        let before = self.step;
        self.step += frames;
        let passes_multiple_of = |period: u32| before / period != self.step / period;
        passes_multiple_of(if self.is_limited { SMALL_STEP_FRAMES } else { STEP_FRAMES })
            || (passes_multiple_of(4) && begun.elapsed() >= STEP_TIME)
    }

    /// The last frame that was delivered.
    fn delivered(&self) -> Seq {
        self.held.first.map_or(self.inbox.received, |waits| Seq(waits.0 - 1))
    }

    /// Allows the writer to acknowledge the frames so far, except for held messages.
    fn applied(&mut self) {
        self.tally.flush(&self.peer.counters.received);
        if self.has_started {
            let applied = self.delivered().0;
            let is_new = self.peer.applied.swap(applied, Ordering::AcqRel) != applied;
            if is_new && self.peer.slot == PeerSlot::EMITTER {
                // An emitter may be waiting to exit, or about to be paused.
                self.signal(&self.signals.ack);
            } else if is_new && !self.signals.has_unacked.swap(true, Ordering::AcqRel) {
                self.peer.wake.notify_one();
            }
        }
    }

    /// Handles a frame. A broadcast that is due now and may begin a run is returned, for [`deliver_run`](Self::deliver_run).
    fn frame<'a>(
        &mut self,
        block: &'a Bytes,
        range: Range<usize>,
    ) -> Result<Option<Broadcast<'a>>, LinkError> {
        let frame = &block[range.clone()];
        let mut header = Header::Broadcast(BroadcastHeader::default());
        let used = read_header(frame, &mut header)?;
        let payload = || block.slice(range.start + used..range.end);
        if matches!(&header, Header::Broadcast(to) if to.flags & VOLATILE != 0) {
            self.count_volatile(frame.len());
            if self.held.is_waiting() {
                // It keeps its place, but waits for no room itself.
                self.hold(None, block.slice(range), self.late_us, 0);
            } else {
                self.is_limited |= self.host.deliver(&self.peer, &header, payload(), self.late_us);
            }
            return Ok(None);
        }
        self.tally.add(header.kind(), LENGTH_BYTES + frame.len(), &self.peer.counters.received);
        if header.is_numbered() {
            if !self.has_started {
                return Err(LinkError::Violation("a numbered frame before the start".into()));
            }
            self.unacked += frame.len();
            let backdated = self.backdated.take();
            if !self.inbox.accept() {
                count(&self.peer.counters.duplicates, 1);
            } else if let Header::BarrierAck { until_us } = header {
                self.held.barrier_acked(until_us);
                if self.held.is_waiting() && !self.held.has_ready() {
                    self.send_barrier();
                }
            } else {
                if matches!(&header, Header::Request(request) if request.is_application_event()) {
                    self.signal(&self.signals.got_event);
                }
                let late_us = self.late_us(&header);
                if self.must_wait(&header) {
                    self.hold(backdated, block.slice(range), late_us, self.host.rooms().opened_us());
                } else if range.end < block.len()
                    && let Header::Broadcast(to) = &header
                    && self.host.takes_run_with(to)
                {
                    return Ok(Some((to.clone(), payload())));
                } else {
                    self.is_limited |= self.host.deliver(&self.peer, &header, payload(), late_us);
                }
            }
            return Ok(None);
        }
        match header {
            Header::Heartbeat(heartbeat) => {
                let mode = frame.get(used).copied().map(ReplicationMode::from_byte);
                self.peer.replay.note_mode(mode.unwrap_or_default());
                let load = frame.get(used + 1..).and_then(LoadReport::decode);
                self.peer.load.record(load, self.host.clock().now_ms());
                self.heartbeat(&heartbeat);
            }
            Header::Rooms(header) => self.rooms(header, &frame[used..])?,
            Header::Resume(resume) => {
                let Some(to_writer) = self.resume.take() else {
                    return Err(LinkError::Violation("a second resume".into()));
                };
                self.epoch = resume.epoch;
                let _ = to_writer.send(resume);
            }
            Header::Start { first } => self.start(Seq(first))?,
            Header::QueuedBefore { before_us } => self.date_messages(before_us),
            Header::LostCount { messages } => self.lost_count = Some(messages),
            Header::Backdated { than, place } => self.backdated = Some((Seq(than), place)),
            Header::Barrier { .. } | Header::Members => {
                _ = self.host.deliver(&self.peer, &header, payload(), None)
            }
            _ => return Err(LinkError::Violation("a hello in the middle of a link".into())),
        }
        Ok(None)
    }

    /// Delivers `first` together with the broadcasts to the same rooms that follow it in `block`, from `at` on. Moves `at` past them, and
    /// returns the length of the run. A run spans the writes of a server while they are equally late. Any other frame ends it, also an invalid
    /// one, and is left to the caller.
    fn deliver_run<'a>(&mut self, first: Broadcast<'a>, block: &'a Bytes, at: &mut usize) -> u32 {
        let (mut run, late_us) = (vec![first], self.late_us);
        while run.len() < if self.has_batches { LONG_RUN_FRAMES } else { RUN_FRAMES }
            && self.late_us == late_us
            && let Ok(Some(length)) = frame_len(&block[*at..], &self.reader.limits)
            && let (start, end) = (*at + LENGTH_BYTES, *at + LENGTH_BYTES + length)
            && let Ok((header, used)) = decode_header(&block[start..end])
        {
            let kind = header.kind();
            match header {
                Header::QueuedBefore { before_us } if self.peer.slot != PeerSlot::EMITTER => {
                    self.date_messages(before_us)
                }
                Header::Broadcast(to)
                    if (to.ns, &to.rooms) == (run[0].0.ns, &run[0].0.rooms)
                        && self.host.takes_run_with(&to) =>
                {
                    self.unacked += length;
                    if self.inbox.accept() {
                        run.push((to, block.slice(start + used..end)));
                    } else {
                        count(&self.peer.counters.duplicates, 1);
                    }
                }
                _ => break,
            }
            self.tally.add(kind, LENGTH_BYTES + length, &self.peer.counters.received);
            *at = end;
        }
        let Delivered { is_limited, is_batch } = self.host.deliver_run(&self.peer, &mut run, late_us);
        self.is_limited |= is_limited;
        self.has_batches = is_batch && !is_limited;
        self.gathers |= self.has_batches && run.len() < RUN_FRAMES;
        run.len() as u32
    }

    /// Volatile messages need no acknowledgement. But a numbered frame may wait behind them, and the peer then expects heartbeats.
    fn count_volatile(&mut self, bytes: usize) {
        count(&self.peer.counters.volatile_received, 1);
        self.unacked += bytes;
        if !self.signals.has_unacked.swap(true, Ordering::AcqRel) {
            self.peer.wake.notify_one();
        }
    }

    /// The next messages were emitted before this time on the peer's clock.
    fn date_messages(&mut self, before_us: u64) {
        let clock = self.host.clock();
        let now_us = clock.now_us();
        self.late_us = self.clock_offset.late_since(now_us, before_us);
        if self.peer.slot != PeerSlot::EMITTER {
            return;
        }
        let mut early_us = self.clock_offset.before_start_us(now_us, before_us);
        // A paused emitter has not noticed a jump. Its messages have no stamps, so a wrong age would hide them from a replay.
        if clock.may_have_jumped_since(self.began_ms) {
            self.late_us = None;
            early_us = 0;
        }
        self.peer.burst.backdate(early_us);
    }

    /// The `late_us` for [`LinkHost::deliver`]. A command carries its own timestamp, because it must not disconnect clients that certainly
    /// connected later, however quickly it arrives.
    fn late_us(&self, header: &Header<'_>) -> Option<u64> {
        match header {
            Header::Request(RequestHeader { op: Op::Join | Op::Leave | Op::Disconnect, at_us, .. }) => {
                self.clock_offset.latest_us(self.host.clock().now_us(), *at_us)
            }
            _ => self.late_us,
        }
    }

    /// Whether a message has to be held, because a local client has just joined a room: see [`ReorderBuffer`].
    fn must_wait(&mut self, header: &Header<'_>) -> bool {
        // The application may react to a server event, or to a response to one, by leaving the room. Commands need not be held, because a
        // server sends earlier messages before a command.
        let follows_broadcasts = || match header {
            Header::Broadcast(_) => true,
            Header::Request(request) => request.op == Op::Deliver || request.is_application_event(),
            Header::Response { id } | Header::End { id, .. } => self.host.is_application_event(*id),
            _ => false,
        };
        self.held.is_waiting() || (follows_broadcasts() && self.send_barrier())
    }

    /// Has the writer send a barrier if the peer may not know all rooms of this server. Returns whether it did.
    fn send_barrier(&mut self) -> bool {
        let (rooms, clock) = (self.host.rooms(), self.host.clock());
        let is_due = self.held.needs_barrier(rooms.opened_us(), || clock.now_us())
            && self.peer.slot != PeerSlot::EMITTER;
        if is_due {
            let now_us = self.host.clock().now_us();
            self.held.barrier_sent(now_us);
            let round_trip = self.peer.link().map_or(Duration::ZERO, |link| link.round_trip());
            self.held_until = Instant::now() + LONGEST_HOLD + 2 * round_trip;
            self.signals.barrier_us.store(now_us, Ordering::Release);
            self.peer.wake.notify_one();
        }
        is_due
    }

    fn hold(&mut self, backdated: Option<(Seq, u64)>, frame: Bytes, late_us: Option<u64>, opened_us: u64) {
        let arrived_us = self.host.clock().now_us();
        let seq = self.inbox.received;
        self.held.add(Numbered { seq, backdated, frame, arrived_us, opened_us, late_us });
        if self.held.is_full() {
            self.abandon_barrier();
        }
    }

    /// Stops waiting for the barrier acknowledgement, after a timeout or because the reorder buffer is full.
    fn abandon_barrier(&mut self) {
        count(&self.peer.counters.unordered, 1);
        self.host.unordered(&self.peer);
        self.held.release_all();
    }

    /// Delivers the held messages that are ready.
    async fn release(&mut self) -> Result<(), LinkError> {
        let mut begun = Instant::now();
        while let Some(message) = self.held.next() {
            self.is_limited |= deliver_held(&self.peer, &*self.host, &message)?;
            if self.ends_step(1, begun) {
                self.yield_step(&mut begun).await;
            }
        }
        if self.held.is_waiting() {
            self.send_barrier();
        }
        Ok(())
    }

    fn start(&mut self, first: Seq) -> Result<(), LinkError> {
        let unexpected = || LinkError::Violation("an unexpected start".into());
        if self.epoch == 0 || first.0 == 0 {
            return Err(unexpected());
        }
        let (before, is_known) = (self.inbox.received, self.inbox.is_of(self.epoch));
        let lost = if std::mem::replace(&mut self.has_started, true) {
            // Not the link's first start: the peer has evicted frames.
            self.inbox.jump(first).ok_or_else(unexpected)?
        } else {
            self.inbox.start(self.epoch, first)
        };
        if self.held.is_waiting() && (!is_known || !self.send_barrier()) {
            self.held.release_all();
        }
        let frames = self.lost_count.take().map_or(lost, |messages| messages.min(lost));
        if lost > 0 {
            self.held.forget();
            let gap = Gap { numbers: before.0 + 1..first.0, frames, messages: frames };
            self.host.lost(&self.peer, &gap, false);
        }
        Ok(())
    }

    fn heartbeat(&mut self, heartbeat: &Heartbeat) {
        let applied = Seq(heartbeat.applied);
        if self.peer.ack(applied) {
            self.signals.progress.store(true, Ordering::Release);
        }
        self.host.acknowledged(&self.peer, self.peer.acked());
        let now_us = self.host.clock().now_us();
        let before = self.clock_offset.reported_us();
        // The first clock offset is reported immediately, because the peer needs it before it can use this server's rooms.
        self.signal(if before.is_none() { &self.signals.ack } else { &self.signals.got_heartbeat });
        if let Some(by_us) = self.clock_offset.note(now_us, heartbeat.clock_us, heartbeat.difference_us) {
            tracing::warn!(peer = %self.peer.id, by_ms = by_us / 1000,
                "the clock of this server or of the other one has jumped: one of the machines was paused or migrated");
            // No replay ticket holds a time from an emitter's clock. A jump of the local clock also shows on the other links.
            if self.peer.slot != PeerSlot::EMITTER {
                self.host.clock().note_jump();
                self.host.jumped(&self.peer);
            }
        }
        let reported = self.clock_offset.reported_us();
        self.peer.difference_us.store(reported.unwrap_or(i64::MAX), Ordering::Release);
        let has_fallen = before
            .zip(reported)
            .is_some_and(|(before, reported)| before.saturating_sub(reported) > OFFSET_DROP_US);
        if has_fallen || self.clock_offset.was_outdated() {
            // A clock has jumped or stalled. Until both servers know by how much, they misjudge the times of messages and joins.
            self.signal(&self.signals.ack);
        }
        if self.peer.slot == PeerSlot::EMITTER {
            return;
        }
        let round_trip = self.peer.link().and_then(|link| u64::try_from(link.round_trip().as_micros()).ok());
        self.round_trip_us = self.round_trip_us.min(round_trip.unwrap_or(u64::MAX));
        let adjusted = Heartbeat {
            complete_until_us: self.at_most_now(heartbeat.complete_until_us),
            difference_us: self.clock_offset.theirs_us(),
            ..*heartbeat
        };
        if self.host.rooms().routes.on_heartbeat(self.peer.slot, &adjusted, now_us) && self.peer.synced() {
            self.host.synced(&self.peer);
        }
    }

    /// Clamps a just-received timestamp on the peer's clock: see [`at_most_now`].
    fn at_most_now(&self, peer_us: u64) -> u64 {
        let now_us = self.host.clock().now_us();
        let difference_us = self.clock_offset.theirs_us();
        difference_us.map_or(peer_us, |us| at_most_now(peer_us, us, now_us, self.round_trip_us))
    }

    fn rooms(&self, header: RoomsHeader, payload: &[u8]) -> Result<(), LinkError> {
        let (opened, closed) = decode_keys(header.opened, payload)?;
        let since_us = self.at_most_now(header.since_us);
        self.host.interest(&self.peer, header.part, Update { since_us, opened, closed });
        Ok(())
    }

    fn signal(&self, signal: &AtomicBool) {
        signal.store(true, Ordering::Release);
        self.peer.wake.notify_one();
    }
}

impl Drop for Reader {
    /// Keeps the held messages, because the peer does not retransmit them. The next link delivers them, or a task if no link comes up soon.
    fn drop(&mut self) {
        *self.peer.last_clock_offset.lock() = self.clock_offset.clone();
        // Without a runtime, this server has stopped.
        if self.held.is_waiting()
            && let Ok(runtime) = Handle::try_current()
        {
            self.held.link_ended();
            let (peer, host) = (Arc::clone(&self.peer), Arc::clone(&self.host));
            *peer.held.lock() = std::mem::take(&mut self.held);
            tasks::spawn_on(&runtime, async move {
                sleep(LONGEST_HOLD).await;
                // Locked until all are delivered, so that the next link cannot overtake them.
                let mut guard = peer.held.lock();
                let mut held = std::mem::take(&mut *guard);
                held.release_all();
                while let Some(message) = held.next() {
                    let _ = deliver_held(&peer, &*host, &message);
                }
            });
        }
        // Last, because the next link takes the inbox first, and then the held messages.
        *self.peer.inbox.lock() = Some(std::mem::take(&mut self.inbox));
    }
}

/// Delivers a held message. Returns the same as [`LinkHost::deliver`].
fn deliver_held(peer: &Arc<Peer>, host: &dyn LinkHost, message: &Numbered) -> Result<bool, LinkError> {
    let (header, used) = decode_header(&message.frame)?;
    let is_late = || host.clock().now_us() > message.arrived_us + SHORT_HOLD_US;
    let late_us = message.late_us.or_else(|| is_late().then_some(message.arrived_us));
    Ok(host.deliver(peer, &header, message.frame.slice(used..), late_us))
}
