//! The retransmit queue of numbered frames for a peer. A frame stays queued until the peer acknowledges it, or it is evicted (pure).
//!
//! A frame's sequence number is its position among all frames for the peer. Frames do not carry their numbers: each link begins with a
//! [`Header::Start`](crate::quic::wire::Header::Start), which has the first sequence number.
//!
//! Frames can be evicted before the peer has them, for example to free memory. When the link reaches their position, it sends another
//! `Header::Start` with the next sequence number. The numbers in between are a gap: these frames are lost, and both servers count them.

mod loss;
#[cfg(test)]
mod tests;
pub(super) mod volatile;

use std::collections::VecDeque;
use std::ops::Range;

use rangemap::RangeSet;

use self::loss::{is_for_all, is_message, is_recovered};
use self::volatile::VolatileQueue;
use crate::base::ids::Seq;
use crate::quic::wire::{Frame, Kind, Resume};

/// When messages and other frames alternate this often among the evicted frames, further ones all count as messages.
const MAX_RANGES: usize = 1024;

/// The backlog of frames for one peer incarnation.
///
/// A link calls [`resume`](Self::resume) when it comes up and [`link_ended`](Self::link_ended) when it has ended. In between it takes the
/// frames that [`push`](Self::push) has added with [`take`](Self::take), and removes them with [`ack`](Self::ack).
///
/// These methods evict frames: [`drop_oldest`](Self::drop_oldest) to free memory, [`expire`](Self::expire) after a long time without a
/// link, [`reject`](Self::reject) if the peer cannot read them, and [`clear`](Self::clear)
/// when the peer has gone. [`miss`](Self::miss) is for messages that were lost before they were queued. A frame counts as lost only if the
/// peer's clients miss it, as far as this server knows: see [`loss`], [`is_idle`](Self::is_idle) and [`ended`](Self::ended).
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub(super) epoch: u64,
    frames: VecDeque<Queued>,
    /// These have no numbers, and end with the link.
    pub(super) volatile: VolatileQueue,
    /// The sequence number of the last queued frame.
    pub(super) last: Seq,
    /// The last frame that is a [message](loss).
    pub(super) last_message: Seq,
    /// The last frame that this link has sent. A new link retransmits everything after `acked`.
    pub(super) sent: Seq,
    /// The last frame that any link has sent.
    pub(super) reached: Seq,
    /// The last acknowledged frame. The peer has all frames up to it, or knows that they are lost.
    pub(super) acked: Seq,
    /// The enqueue times, run-length encoded: the first frame of each series with the same time, and that time.
    times: VecDeque<(Seq, u64)>,
    /// Set between [`begin_batch`](Self::begin_batch) and [`end_batch`](Self::end_batch): the last sequence number before the batch, and
    /// its start time.
    batch: Option<(Seq, u64)>,
    /// The position of the last queued frame in this server's emit order: see [`push`](Self::push). Each frame stores only the low 32 bits.
    number: u64,
    /// The bytes of all frames in the queue, as on the wire.
    pub(crate) bytes: usize,
    /// The part of `bytes` that belongs to responses.
    pub(crate) response_bytes: usize,
    /// The sequence numbers above `acked` that are already counted as lost, or that no client misses.
    lost: RangeSet<u64>,
    /// The sequence numbers above `acked` that were evicted and are not [messages](loss).
    non_messages: RangeSet<u64>,
    /// Whether the peer has reported that it has no clients.
    pub(super) is_idle: bool,
    /// Whether the peer's clients recover missed messages on another server.
    pub(super) recovers: bool,
    /// Set after the peer's process has [`ended`](Self::ended): the last frame that its clients miss.
    last_missed: Option<Seq>,
    /// The epoch that the peer sent on the last link. A different epoch means that the peer has forgotten this server.
    peer_epoch: Option<u64>,
    is_linked: bool,
    /// Set when this server is leaving and has sent everything. The queue then accepts no more frames.
    pub(crate) is_over: bool,
    /// Whether the peer ended the last link because of a frame.
    is_rejected: bool,
    /// The oldest frame in the queue when the peer last ended a link because of a frame.
    rejected: Option<Seq>,
    /// When the last link ended. Links that ended before [`resume`](Self::resume) do not count.
    ended_ms: u64,
}

#[derive(Debug)]
struct Queued {
    /// None if the frame is lost.
    frame: Option<Frame>,
    /// The low bits of [`Outbox::number`] when the frame was queued.
    number: u32,
}

/// Frames that the peer never receives.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) numbers: Range<u64>,
    /// How many of these frames are messages that clients miss and that were not counted before, as far as this server knows.
    pub(crate) frames: u64,
    /// How many of these frames are messages. The peer receives this count, and counts them as lost if it had clients.
    pub(crate) messages: u64,
}

/// The next thing to send.
#[derive(Debug)]
pub(crate) enum Next<'o> {
    /// The next sequence number. The frames in the gap before it were evicted.
    Start(Seq, Gap),
    Frame(&'o Frame),
}

impl Outbox {
    /// An empty outbox. `epoch` must differ from the epochs of all earlier outboxes of this server for the same peer.
    pub(crate) fn new(epoch: u64) -> Self {
        Self { epoch, ..Self::default() }
    }

    /// Whether this frame or an older one is still in the queue.
    pub(crate) fn holds(&self, seq: Seq) -> bool {
        self.first() <= seq
    }

    /// The number of frames in the queue, sent or not.
    pub(crate) fn len(&self) -> usize {
        self.frames.len()
    }

    /// When the oldest frame was queued.
    pub(crate) fn oldest_ms(&self) -> Option<u64> {
        self.times.front().map(|(_, since_ms)| *since_ms)
    }

    /// Whether [`take`](Self::take) has something to send.
    pub(crate) fn has_unsent(&self) -> bool {
        self.sent < self.last
    }

    /// Adds a frame and returns its sequence number. `number` is its position in this server's emit order, or 0 if it has none. `at_ms` is
    /// the emit time of a message that is sent late.
    pub(crate) fn push(
        &mut self,
        frame: Frame,
        number: u64,
        at_ms: Option<u64>,
        now_ms: impl FnOnce() -> u64,
    ) -> Seq {
        self.bytes += frame.len();
        self.response_bytes += response_len(&frame);
        let batch_ms = self.batch.map(|(_, since_ms)| since_ms);
        self.put(Some(frame), number, at_ms.or(batch_ms).unwrap_or_else(now_ms))
    }

    /// Begins a batch, which the link will take shortly. Until then, new frames get the timestamp `now_ms`, which
    /// [`end_batch`](Self::end_batch) corrects. Reading the clock for each frame would cost a thirtieth of a small message's time.
    pub(crate) fn begin_batch(&mut self, now_ms: u64) {
        self.batch.get_or_insert((self.last, now_ms));
    }

    /// Ends the batch, and stamps the frames added since [`begin_batch`](Self::begin_batch) with the current time. Other tasks may have
    /// delayed the link, and a frame's timestamp must not be too early.
    pub(crate) fn end_batch(&mut self, now_ms: impl FnOnce() -> u64) {
        let Some((last, since_ms)) = self.batch.take() else { return };
        if last == self.last {
            return;
        }
        let now_ms = now_ms();
        let new = self.times.iter_mut().rev().take_while(|(first, _)| *first > last);
        new.filter(|(_, time_ms)| *time_ms == since_ms).for_each(|(_, time_ms)| *time_ms = now_ms);
    }

    /// The first queued frame that was emitted after the message with this position in the emit order.
    pub(crate) fn first_after(&self, number: u64) -> Option<Seq> {
        let position = |queued: &Queued| before(self.number, queued.number);
        let before = self.frames.partition_point(|queued| position(queued) <= number);
        (before < self.frames.len()).then(|| Seq(self.first().0 + before as u64))
    }

    /// Assigns sequence numbers to messages that were lost before they were queued, so that the peer detects the gap.
    pub(crate) fn miss(&mut self, frames: u64, now_ms: u64) -> Gap {
        let first = self.last.next().0;
        if self.frames.is_empty() {
            self.last = Seq(self.last.0 + frames);
        } else {
            (0..frames).for_each(|_| _ = self.put(None, 0, now_ms));
        }
        let missed = first..self.last.next().0;
        if self.is_idle && frames > 0 {
            self.lost.insert(missed.clone());
        }
        self.lose(missed)
    }

    /// Consumes a sequence number without a frame, so that the peer detects a gap. Call it after [`clear`](Self::clear).
    pub(crate) fn skip(&mut self) {
        self.last = self.last.next();
        self.exempt(self.last.0, false);
    }

    /// Records that the peer's process has ended. Since `since_ms`, its clients are on other servers and receive the messages there.
    pub(crate) fn ended(&mut self, since_ms: u64) {
        if self.last_missed.is_some() {
            return;
        }
        let (first, later) = (self.first().0, self.times.iter().find(|(_, at_ms)| *at_ms > since_ms));
        let until = later.map_or(self.last.next().0, |(seq, _)| seq.0.max(first));
        let is_missed = |queued: &Queued| {
            queued
                .frame
                .as_ref()
                .is_none_or(|frame| is_message(frame) && !(self.recovers && is_recovered(frame)))
        };
        let missed = self.frames.range(..(until - first) as usize).rposition(is_missed);
        self.last_missed = Some(Seq(missed.map_or(first - 1, |position| first + position as u64)));
    }

    fn put(&mut self, frame: Option<Frame>, number: u64, since_ms: u64) -> Seq {
        // Positions must ascend in the queue, so a late message gets the position of the frame before it. In an empty queue it keeps its
        // own, lower position. Otherwise the next late message would seem to be older than this one.
        self.number = if self.frames.is_empty() { number } else { self.number.max(number) };
        self.frames.push_back(Queued { frame, number: self.number as u32 });
        self.last = self.last.next();
        // A batch must not share a timestamp entry with older frames, whose time must not change.
        let is_older = |(first, _): &(Seq, u64)| self.batch.is_some_and(|(before, _)| *first <= before);
        if self.times.back().is_none_or(|time| time.1 != since_ms || is_older(time)) {
            self.times.push_back((self.last, since_ms));
        }
        self.last
    }

    /// When the next frame to send was queued, and the last frame with the same time. None if all frames are sent, or if a gap comes first.
    pub(crate) fn unsent_since(&self) -> Option<(u64, Seq)> {
        let next = self.sent.next();
        if next < self.first() || !self.has_unsent() {
            return None;
        }
        let after = self.times.partition_point(|(first, _)| *first <= next);
        let last = self.times.get(after).map_or(self.last, |(first, _)| Seq(first.0 - 1));
        Some((self.times[after - 1].1, last))
    }

    /// The next thing to send over the link. None if everything is sent.
    pub(crate) fn take(&mut self) -> Option<Next<'_>> {
        if !self.has_unsent() {
            return None;
        }
        let (from, first) = (self.sent.next(), self.first());
        let mut next = from.max(first);
        let position = |seq: Seq| (seq.0 - first.0) as usize;
        while self.frames.get(position(next)).is_some_and(|queued| queued.frame.is_none()) {
            next = next.next();
        }
        if from < next {
            let gap = self.lose(from.0..next.0);
            self.sent = Seq(next.0 - 1);
            self.reached = self.reached.max(self.sent);
            return Some(Next::Start(next, gap));
        }
        self.sent = next;
        self.reached = self.reached.max(next);
        self.frames[position(next)].frame.as_ref().map(Next::Frame)
    }

    /// Removes the frames up to `seq`, because the peer has applied them. Returns whether the acknowledgement is new.
    pub(crate) fn ack(&mut self, seq: Seq) -> bool {
        let before = self.acked;
        self.advance(seq.min(self.sent));
        self.acked != before
    }

    /// Begins a new link, on which the peer has reported its last applied frame. Everything after that frame is retransmitted. Returns the
    /// link's first sequence number, and any frame that was evicted because the peer keeps rejecting it.
    ///
    /// The peer may know no frame of this epoch. If its own epoch is the same as on the last link, it has applied none. Otherwise it has
    /// forgotten this server, and may have applied the frames that were sent but not acknowledged. These frames are evicted and counted as
    /// lost, because the peer must not receive a frame twice.
    pub(crate) fn resume(&mut self, theirs: &Resume) -> (Seq, Option<Frame>) {
        let has_same_memory = self.peer_epoch.replace(theirs.epoch) == Some(theirs.epoch);
        let remembered = theirs.received.filter(|(epoch, _)| *epoch == self.epoch).map(|(_, seq)| Seq(seq));
        match remembered {
            Some(seq) if seq <= self.reached => self.advance(seq),
            None if has_same_memory => {}
            _ => {
                let sent = self.reached.next().0.saturating_sub(self.first().0);
                self.mark_unmissed(sent as usize);
                self.remove(self.reached);
            }
        }
        // The peer is back, so its process has not ended after all.
        self.last_missed = None;
        let (oldest, mut rejected) = (self.first(), None);
        if std::mem::take(&mut self.is_rejected)
            && oldest <= self.reached
            && self.rejected.replace(oldest) == Some(oldest)
        {
            rejected = self.pop().and_then(|queued| queued.frame);
            // If the next link ends in the same way, the next frame is evicted.
            self.rejected = Some(self.first());
        }
        self.sent = self.acked;
        self.is_linked = true;
        (self.sent.next(), rejected)
    }

    /// Ends the link. Its sent frames stay queued until the next [`resume`](Self::resume) shows whether the peer has them.
    pub(crate) fn link_ended(&mut self, now_ms: u64) {
        // Frames that are queued from now on may wait for long.
        self.end_batch(|| now_ms);
        if std::mem::take(&mut self.is_linked) {
            self.ended_ms = now_ms;
        }
    }

    /// Counts the time without a link from now on.
    pub(crate) fn begin_window(&mut self, now_ms: u64) {
        self.ended_ms = now_ms;
    }

    /// After `window_ms` without a link, evicts the frames that were queued more than `window_ms` ago. Shorter outages cost no frames, even
    /// if there are many. Returns only frames that were never sent: the peer may have the others, as the next [`resume`](Self::resume) will
    /// show.
    pub(crate) fn expire(&mut self, now_ms: u64, window_ms: u64) -> Gap {
        let before_ms = now_ms.saturating_sub(window_ms);
        let first = self.first();
        if !self.is_linked && self.ended_ms <= before_ms {
            while self.oldest_ms().is_some_and(|since_ms| since_ms < before_ms) && self.pop().is_some() {}
        }
        self.lose_unsent(first)
    }

    /// Counts the evicted frames as lost, also those that were sent and may have arrived. Returns the last of them, or 0.
    pub(crate) fn give_up(&mut self) -> (Seq, Gap) {
        let gap = self.lose(self.acked.0 + 1..self.first().0);
        (Seq(gap.numbers.end.saturating_sub(1)), gap)
    }

    /// Evicts the oldest frame to free memory. Returns an empty gap if the frame was sent, because the peer may have it. Returns `None` if
    /// the queue is empty.
    pub(crate) fn drop_oldest(&mut self) -> Option<Gap> {
        let first = self.first();
        self.pop()?;
        Some(self.lose_unsent(first))
    }

    /// Records that the peer ended the link because of a frame. If it does so twice without applying a frame in between, the next
    /// [`resume`](Self::resume) evicts the oldest frame. Otherwise this frame would block all frames behind it.
    pub(crate) fn reject(&mut self) {
        self.is_rejected = true;
    }

    /// Evicts all frames, because the peer has gone. If it returns, sequence numbers and epoch continue, and it learns the size of the gap.
    pub(crate) fn clear(&mut self) -> Gap {
        self.mark_unmissed(self.frames.len());
        (self.frames, self.times) = Default::default();
        (self.bytes, self.response_bytes, self.sent) = (0, 0, self.last);
        self.lose(self.acked.0 + 1..self.last.0 + 1)
    }

    /// The sequence number of the oldest queued frame, or of the next frame if the queue is empty.
    fn first(&self) -> Seq {
        Seq(self.last.0 + 1 - self.frames.len() as u64)
    }

    /// Marks which of the `count` oldest frames no client misses. The caller removes them afterwards.
    fn mark_unmissed(&mut self, count: usize) {
        let first = self.first().0;
        for position in 0..count.min(self.frames.len()) {
            let number = first + position as u64;
            match &self.frames[position].frame {
                Some(frame) if !is_message(frame) => self.exempt(number, false),
                Some(frame) if self.is_idle && is_for_all(frame) => self.exempt(number, true),
                _ => {}
            }
        }
    }

    /// Excludes a sequence number from the loss count.
    fn exempt(&mut self, number: u64, is_message: bool) {
        if self.lost.len() < MAX_RANGES {
            self.lost.insert(number..number + 1);
            if !is_message {
                self.non_messages.insert(number..number + 1);
            }
        }
    }

    /// Evicts the oldest frame.
    fn pop(&mut self) -> Option<Queued> {
        self.mark_unmissed(1);
        let queued = self.frames.pop_front()?;
        self.bytes -= queued.frame.as_ref().map_or(0, Frame::len);
        self.response_bytes -= queued.frame.as_ref().map_or(0, response_len);
        self.removed();
        Some(queued)
    }

    /// Removes the frames up to `seq`.
    fn remove(&mut self, seq: Seq) {
        let frames = seq.next().0.saturating_sub(self.first().0).min(self.frames.len() as u64);
        for frame in self.frames.drain(..frames as usize).filter_map(|queued| queued.frame) {
            self.bytes -= frame.len();
            self.response_bytes -= response_len(&frame);
        }
        self.removed();
    }

    /// Frees the timestamps and the capacity of removed frames.
    fn removed(&mut self) {
        let first = self.first();
        while self.times.get(1).is_some_and(|(next, _)| *next <= first) {
            self.times.pop_front();
        }
        if self.frames.is_empty() {
            self.times.clear();
        }
        shrink(&mut self.frames);
        shrink(&mut self.times);
    }

    /// Moves `acked` forward to `seq`, and removes the frames up to it.
    fn advance(&mut self, seq: Seq) {
        if seq <= self.acked {
            return;
        }
        self.acked = seq;
        self.lost.remove(0..seq.0 + 1);
        self.non_messages.remove(0..seq.0 + 1);
        self.remove(seq);
    }

    /// Counts the just-evicted frames from `first` on as lost, unless a link has sent them.
    fn lose_unsent(&mut self, first: Seq) -> Gap {
        self.lose(first.0.max(self.reached.0 + 1)..self.first().0)
    }

    /// Counts the messages among these numbers as lost, unless no client misses them or they were counted before.
    fn lose(&mut self, numbers: Range<u64>) -> Gap {
        if numbers.is_empty() {
            return Gap::default();
        }
        let last = self.last_missed.map_or(u64::MAX, |last| last.0 + 1).max(numbers.start);
        let missed = numbers.start..numbers.end.min(last);
        let count_gaps = |set: &RangeSet<u64>, within| set.gaps(within).map(|gap| gap.end - gap.start).sum();
        let (frames, messages) = (count_gaps(&self.lost, &missed), count_gaps(&self.non_messages, &numbers));
        if !missed.is_empty() {
            self.lost.insert(missed);
        }
        Gap { numbers, frames, messages }
    }
}

fn response_len(frame: &Frame) -> usize {
    if frame.kind() == Kind::Response { frame.len() } else { 0 }
}

/// Frees memory of a queue that was much longer.
fn shrink<T>(queue: &mut VecDeque<T>) {
    if queue.capacity() > 1 << 14 && queue.len() < queue.capacity() / 8 {
        queue.shrink_to(queue.len() * 2);
    }
}

/// The highest number up to `newest` with these low 32 bits.
fn before(newest: u64, lowest: u32) -> u64 {
    newest.saturating_sub((newest as u32).wrapping_sub(lowest).into())
}
