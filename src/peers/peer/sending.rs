//! Merges a peer's numbered frames and volatile messages into the writes of its link, in the order of their emits.

use super::{Peer, Tally, count};
use crate::base::event::DropReason;
use crate::base::ids::Seq;
use crate::peers::outbox::volatile::Volatile;
use crate::peers::outbox::{Gap, Next};
use crate::quic::wire::Frame;

/// The limits of one write. Its last frame may exceed the sizes.
#[derive(Clone, Copy)]
pub(crate) struct WriteLimits {
    pub(crate) bytes: usize,
    pub(crate) volatile_bytes: usize,
    /// All frames were queued within this time of the first one.
    pub(crate) ms: u64,
}

/// The result of [`Peer::take`], apart from the frames.
#[derive(Default)]
pub(crate) struct Taken {
    /// Set if a gap follows the taken frames: the first sequence number after the gap, and the gap.
    pub(crate) start: Option<(Seq, Gap)>,
    /// The latest time at which one of the frames was queued. None if no frame was taken.
    pub(crate) last_ms: Option<u64>,
    pub(crate) volatile_bytes: usize,
    /// Whether the next message is a volatile one beyond the limit.
    pub(crate) is_blocked: bool,
}

impl Peer {
    /// Queues a volatile message for the current link.
    pub(crate) fn push_volatile(&self, frame: &Frame, now_ms: u64) -> Result<(), DropReason> {
        // Locked first, because the end of a link empties the queue.
        let mut outbox = self.outbox.lock();
        if outbox.is_over || self.link().is_none_or(|link| link.is_paused()) {
            return Err(DropReason::NotWritable);
        }
        let after = outbox.last;
        let dropped = outbox.volatile.push(Volatile { frame: frame.clone(), after, at_ms: now_ms });
        let is_first = outbox.volatile.len() == 1;
        drop(outbox);
        self.count_congestion(dropped);
        if is_first {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Takes the next run of consecutive frames to send.
    pub(crate) fn take(
        &self,
        limits: WriteLimits,
        now_ms: impl Fn() -> u64,
        frames: &mut Vec<Frame>,
    ) -> Taken {
        let outbox = &mut *self.outbox.lock();
        outbox.end_batch(&now_ms);
        let now_ms = std::cell::LazyCell::new(now_ms);
        let (mut taken, mut tally) = (Taken::default(), Tally::default());
        let (mut bytes, mut first_ms, mut known) = (0, None, Seq(0));
        // Frames are not always in time order, because a broadcast for a late join keeps its original time.
        let mut is_apart = |at_ms: u64| at_ms.abs_diff(*first_ms.get_or_insert(at_ms)) > limits.ms;
        let mut add = |frame: &Frame| {
            if !frames.last_mut().is_some_and(|last| last.append(frame)) {
                frames.push(frame.clone());
            }
            frame.len()
        };
        while bytes < limits.bytes && taken.start.is_none() {
            if let Some(&Volatile { at_ms, .. }) = outbox.volatile.due(outbox.sent) {
                let room = limits.volatile_bytes.saturating_sub(taken.volatile_bytes);
                let dropped =
                    outbox.volatile.shed(room, outbox.unsent_since().map(|(at_ms, _)| at_ms), *now_ms);
                if dropped > 0 {
                    self.count_congestion(dropped);
                    continue;
                }
                taken.is_blocked = room == 0;
                if taken.is_blocked || is_apart(at_ms) {
                    break;
                }
                let added = outbox.volatile.pop(*now_ms).as_ref().map_or(0, &mut add);
                bytes += added;
                taken.volatile_bytes += added;
                taken.last_ms = taken.last_ms.max(Some(at_ms));
                count(&self.counters.volatile_sent, 1);
                continue;
            }
            if outbox.sent >= known
                && let Some((since_ms, last)) = outbox.unsent_since()
            {
                if is_apart(since_ms) {
                    break;
                }
                taken.last_ms = taken.last_ms.max(Some(since_ms));
                known = last;
            }
            match outbox.take() {
                None => break,
                Some(Next::Start(first, gap)) => taken.start = Some((first, gap)),
                Some(Next::Frame(frame)) => {
                    bytes += add(frame);
                    tally.add(frame.kind(), frame.len(), &self.counters.sent);
                }
            }
        }
        tally.flush(&self.counters.sent);
        taken
    }

    /// Counts volatile messages that were dropped because the link is too slow.
    fn count_congestion(&self, messages: usize) {
        if messages > 0 {
            count(&self.counters.dropped[DropReason::NotWritable as usize], messages as u64);
            count(&self.counters.unlogged_volatile, messages as u64);
        }
    }
}

#[cfg(test)]
impl WriteLimits {
    pub(crate) const NONE: Self = Self { bytes: usize::MAX, volatile_bytes: usize::MAX, ms: u64::MAX };
}
