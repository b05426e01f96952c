//! The queue of numbered frames for a peer. A frame stays in the queue until the peer has acknowledged it (pure).
//!
//! The number of a frame is its place among all frames for the peer. Frames do not carry their numbers: each link begins with a
//! [`Header::Start`], which has the number of the first frame.
//!
//! Frames can be given up before the peer has them, for example to free memory. When the link comes to the place of such frames, it sends
//! another [`Header::Start`] with the number of the next frame. The numbers in between are a gap: these frames are lost, and both servers
//! count them.

mod loss;
mod ranges;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::Range;

use self::loss::{is_for_all, is_message, is_recovered};
use self::ranges::Ranges;
use crate::base::ids::Seq;
use crate::quic::wire::{Frame, Kind, Resume};

/// When messages and other frames alternate this often among those that were given up, further ones count as messages.
const MAX_RANGES: usize = 1024;

/// The frames for one run of a peer.
///
/// A link calls [`resume`](Self::resume) when it comes up and [`link_ended`](Self::link_ended) when it has ended. In between it takes the
/// frames that [`push`](Self::push) has added with [`take`](Self::take), and removes them with [`ack`](Self::ack).
///
/// These functions give frames up: [`drop_oldest`](Self::drop_oldest) to free memory, [`expire`](Self::expire) after a long time without a
/// link, [`give_up`](Self::give_up) and [`reject`](Self::reject) if the peer cannot read them, and [`clear`](Self::clear) when the peer has
/// gone. [`miss`](Self::miss) is for messages that were lost before they were queued. A frame counts as lost only if clients of the peer
/// miss it, as far as this server knows: see [`missed`], [`is_idle`](Self::is_idle) and [`ended`](Self::ended).
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub(super) epoch: u64,
    frames: VecDeque<Queued>,
    /// The number of the last frame in the queue.
    pub(super) last: Seq,
    /// The last frame that this link has sent. A new link goes on after `acked`.
    pub(super) sent: Seq,
    /// The last frame that any link has sent.
    pub(super) reached: Seq,
    /// The last acknowledged frame. The peer has all frames up to it, or knows that they are lost.
    acked: Seq,
    /// When the frames were queued: the first frame of each run of frames with the same time, and this time.
    times: VecDeque<(Seq, u64)>,
    /// Set between [`gathers`](Self::gathers) and [`gathered`](Self::gathered): the number of the last frame before, and the time.
    gathers: Option<(Seq, u64)>,
    /// The place of the last queued frame among all messages of this server: see [`push`](Self::push). Each frame has only the lowest 32
    /// bits.
    number: u64,
    /// The bytes of all frames in the queue, as on the wire.
    pub(crate) bytes: usize,
    /// The part of `bytes` that belongs to answers.
    pub(crate) response_bytes: usize,
    /// The numbers above `acked` that are already counted as lost, or that nobody misses.
    lost: Ranges,
    /// The numbers above `acked` that were given up and are no [messages](missed).
    silent: Ranges,
    /// Whether the peer has told that it has no clients.
    pub(super) is_idle: bool,
    /// Whether clients of the peer recover elsewhere what they miss.
    pub(super) recovers: bool,
    /// Set after the process of the peer has [`ended`](Self::ended): the last frame that its clients miss.
    last_missed: Option<Seq>,
    /// The epoch that the peer sent on the last link. A different epoch means that the peer has forgotten this server.
    peer_epoch: Option<u64>,
    is_linked: bool,
    /// Set when this server leaves and has sent everything. The queue takes no more frames then.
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
    /// The lowest bits of [`Outbox::number`] when the frame was queued.
    number: u32,
}

/// Frames that the peer never gets.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) numbers: Range<u64>,
    /// How many of these frames are messages that clients miss and that were not counted before, as far as this server knows.
    pub(crate) frames: u64,
    /// How many of these frames are messages. The peer gets this number and counts them as lost if it had clients.
    pub(crate) messages: u64,
}

/// The next thing to send.
#[derive(Debug)]
pub(crate) enum Next<'o> {
    /// The number of the next frame. The frames in the gap before it were given up.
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

    /// Adds a frame. `number` is its place among all messages of this server, in the order in which they were emitted, or 0 if it has none.
    /// `at_ms` is when a message that is sent late was emitted. Returns the number of the frame in this queue.
    pub(crate) fn push(
        &mut self,
        frame: Frame,
        number: u64,
        at_ms: Option<u64>,
        now_ms: impl FnOnce() -> u64,
    ) -> Seq {
        self.bytes += frame.len();
        self.response_bytes += answer_len(&frame);
        let gathers_ms = self.gathers.map(|(_, since_ms)| since_ms);
        self.put(Some(frame), number, at_ms.or(gathers_ms).unwrap_or_else(now_ms))
    }

    /// Notes that the link takes the next frames in a moment. Until then, new frames get the time `now_ms`, which
    /// [`gathered`](Self::gathered) corrects. Reading the clock for each frame would take a thirtieth of the time of a small message.
    pub(crate) fn gathers(&mut self, now_ms: u64) {
        self.gathers.get_or_insert((self.last, now_ms));
    }

    /// Sets the frames that were added since [`gathers`](Self::gathers) to the current time. Other tasks may have delayed the link, and the
    /// time of a frame must not be too early.
    pub(crate) fn gathered(&mut self, now_ms: impl FnOnce() -> u64) {
        let Some((last, since_ms)) = self.gathers.take() else { return };
        if last == self.last {
            return;
        }
        let now_ms = now_ms();
        let new = self.times.iter_mut().rev().take_while(|(first, _)| *first > last);
        new.filter(|(_, time_ms)| *time_ms == since_ms).for_each(|(_, time_ms)| *time_ms = now_ms);
    }

    /// The first frame in the queue that was emitted after the message with this place.
    pub(crate) fn first_after(&self, number: u64) -> Option<Seq> {
        let place = |queued: &Queued| before(self.number, queued.number);
        let before = self.frames.partition_point(|queued| place(queued) <= number);
        (before < self.frames.len()).then(|| Seq(self.first().0 + before as u64))
    }

    /// Gives numbers to messages that were lost before they were queued, so that the peer notices the gap.
    pub(crate) fn miss(&mut self, frames: u64, now_ms: u64) -> Gap {
        let first = self.last.next().0;
        if self.frames.is_empty() {
            self.last = Seq(self.last.0 + frames);
        } else {
            (0..frames).for_each(|_| _ = self.put(None, 0, now_ms));
        }
        let missed = first..self.last.next().0;
        if self.is_idle {
            self.lost.add(missed.clone());
        }
        self.lose(missed)
    }

    /// Gives up frames that the peer cannot read. They keep their numbers, so that the peer notices the gap.
    pub(crate) fn give_up(&mut self, is_unreadable: impl Fn(&Frame) -> bool) {
        for queued in &mut self.frames {
            if let Some(frame) = queued.frame.take_if(|frame| is_unreadable(frame)) {
                self.bytes -= frame.len();
                self.response_bytes -= answer_len(&frame);
            }
        }
    }

    /// Uses up a number without a frame, so that the peer notices a gap. To be called after [`clear`](Self::clear).
    pub(crate) fn skip(&mut self) {
        self.last = self.last.next();
        self.forgo(self.last.0, false);
    }

    /// The process of the peer has ended. Since `since_ms`, its clients are on other servers and get the messages there.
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
        self.last_missed = Some(Seq(missed.map_or(first - 1, |place| first + place as u64)));
    }

    fn put(&mut self, frame: Option<Frame>, number: u64, since_ms: u64) -> Seq {
        // Places must ascend in the queue, so a late message gets the place of the frame before it. In an empty queue it keeps its own,
        // lower place. Otherwise the next late message would seem to be older than this one.
        self.number = if self.frames.is_empty() { number } else { self.number.max(number) };
        self.frames.push_back(Queued { frame, number: self.number as u32 });
        self.last = self.last.next();
        // While the link gathers frames, the time of older ones must not change.
        let is_older = |(first, _): &(Seq, u64)| self.gathers.is_some_and(|(before, _)| *first <= before);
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
        let place = |seq: Seq| (seq.0 - first.0) as usize;
        while self.frames.get(place(next)).is_some_and(|queued| queued.frame.is_none()) {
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
        self.frames[place(next)].frame.as_ref().map(Next::Frame)
    }

    /// Removes the frames up to `seq`, because the peer has applied them. Returns whether this is new.
    pub(crate) fn ack(&mut self, seq: Seq) -> bool {
        let before = self.acked;
        self.advance(seq.min(self.sent));
        self.acked != before
    }

    /// Begins a new link, on which the peer has said which frame it applied last. Sending goes on after this frame. Returns the number of
    /// the first frame on the link, and a frame that was given up because the peer rejects it.
    ///
    /// The peer may know no frame of this epoch. If its own epoch is the same as on the last link, it has applied none. Otherwise it has
    /// forgotten this server, and may have applied the frames that were sent but not acknowledged. These frames are given up and counted as
    /// lost, because the peer must not get a frame twice.
    pub(crate) fn resume(&mut self, theirs: &Resume) -> (Seq, Option<Frame>) {
        let has_same_memory = self.peer_epoch.replace(theirs.epoch) == Some(theirs.epoch);
        let remembered = theirs.received.filter(|(epoch, _)| *epoch == self.epoch).map(|(_, seq)| Seq(seq));
        match remembered {
            Some(seq) if seq <= self.reached => self.advance(seq),
            None if has_same_memory => {}
            _ => {
                let sent = self.reached.next().0.saturating_sub(self.first().0);
                self.give_up_oldest(sent as usize);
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
            // If the next link ends in the same way, the next frame is given up.
            self.rejected = Some(self.first());
        }
        self.sent = self.acked;
        self.is_linked = true;
        (self.sent.next(), rejected)
    }

    /// Ends the link. Frames that it has sent stay in the queue until the next [`resume`](Self::resume) tells whether the peer has them.
    pub(crate) fn link_ended(&mut self, now_ms: u64) {
        // Frames that are queued from now on may wait for long.
        self.gathered(|| now_ms);
        if std::mem::take(&mut self.is_linked) {
            self.ended_ms = now_ms;
        }
    }

    /// After `window_ms` without a link, gives up the frames that were queued more than `window_ms` ago. Shorter breaks cost no frames,
    /// even if there are many. Returns only frames that were never sent, because the peer may have the others. The next
    /// [`resume`](Self::resume) tells.
    pub(crate) fn expire(&mut self, now_ms: u64, window_ms: u64) -> Gap {
        let before_ms = now_ms.saturating_sub(window_ms);
        let first = self.first();
        if !self.is_linked && self.ended_ms <= before_ms {
            while self.oldest_ms().is_some_and(|since_ms| since_ms < before_ms) && self.pop().is_some() {}
        }
        self.lose_unsent(first)
    }

    /// Gives up the oldest frame to free memory. Returns an empty gap if the frame was sent, because the peer may have it. Returns none if
    /// there is no frame.
    pub(crate) fn drop_oldest(&mut self) -> Option<Gap> {
        let first = self.first();
        self.pop()?;
        Some(self.lose_unsent(first))
    }

    /// Notes that the peer ends the link because of a frame. If it does so twice without applying a frame in between, the next
    /// [`resume`](Self::resume) gives up the oldest frame. Otherwise this frame would block all frames behind it.
    pub(crate) fn reject(&mut self) {
        self.is_rejected = true;
    }

    /// Gives up all frames, because the peer has gone. If it comes back, numbers and epoch go on, and it gets the size of the gap.
    pub(crate) fn clear(&mut self) -> Gap {
        self.give_up_oldest(self.frames.len());
        (self.frames, self.times) = Default::default();
        (self.bytes, self.response_bytes, self.sent) = (0, 0, self.last);
        self.lose(self.acked.0 + 1..self.last.0 + 1)
    }

    /// The number of the oldest frame in the queue, or of the next frame if the queue is empty.
    fn first(&self) -> Seq {
        Seq(self.last.0 + 1 - self.frames.len() as u64)
    }

    /// Notes which of the oldest frames nobody misses. They are removed afterwards.
    fn give_up_oldest(&mut self, count: usize) {
        let first = self.first().0;
        for place in 0..count.min(self.frames.len()) {
            let number = first + place as u64;
            match &self.frames[place].frame {
                Some(frame) if !is_message(frame) => self.forgo(number, false),
                Some(frame) if self.is_idle && is_for_all(frame) => self.forgo(number, true),
                _ => {}
            }
        }
    }

    /// Notes a number that nobody misses.
    fn forgo(&mut self, number: u64, is_message: bool) {
        if self.lost.len() < MAX_RANGES {
            self.lost.add(number..number + 1);
            if !is_message {
                self.silent.add(number..number + 1);
            }
        }
    }

    /// Gives up the oldest frame.
    fn pop(&mut self) -> Option<Queued> {
        self.give_up_oldest(1);
        let queued = self.frames.pop_front()?;
        self.bytes -= queued.frame.as_ref().map_or(0, Frame::len);
        self.response_bytes -= queued.frame.as_ref().map_or(0, answer_len);
        self.removed();
        Some(queued)
    }

    /// Removes the frames up to `seq`.
    fn remove(&mut self, seq: Seq) {
        let frames = seq.next().0.saturating_sub(self.first().0).min(self.frames.len() as u64);
        for frame in self.frames.drain(..frames as usize).filter_map(|queued| queued.frame) {
            self.bytes -= frame.len();
            self.response_bytes -= answer_len(&frame);
        }
        self.removed();
    }

    /// Frees what belonged to frames that were removed.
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
        self.lost.forget(seq.0);
        self.silent.forget(seq.0);
        self.remove(seq);
    }

    /// Counts frames as lost that were just given up, from `first` on, if no link has sent them.
    fn lose_unsent(&mut self, first: Seq) -> Gap {
        self.lose(first.0.max(self.reached.0 + 1)..self.first().0)
    }

    /// Counts the messages among these numbers as lost, unless nobody misses them or they were counted before.
    fn lose(&mut self, numbers: Range<u64>) -> Gap {
        if numbers.is_empty() {
            return Gap::default();
        }
        let last = self.last_missed.map_or(u64::MAX, |last| last.0 + 1).max(numbers.start);
        let missed = numbers.start..numbers.end.min(last);
        let (frames, messages) =
            (self.lost.missing_in(missed.clone()), self.silent.missing_in(numbers.clone()));
        self.lost.add(missed);
        Gap { numbers, frames, messages }
    }
}

fn answer_len(frame: &Frame) -> usize {
    if frame.kind() == Kind::Response { frame.len() } else { 0 }
}

/// Frees memory of a queue that was much longer.
fn shrink<T>(queue: &mut VecDeque<T>) {
    if queue.capacity() > 1 << 14 && queue.len() < queue.capacity() / 8 {
        queue.shrink_to(queue.len() * 2);
    }
}

/// The last number up to `newest` with these lowest bits.
fn before(newest: u64, lowest: u32) -> u64 {
    newest.saturating_sub((newest as u32).wrapping_sub(lowest).into())
}
