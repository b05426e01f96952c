//! The volatile messages that wait for a link, each behind a numbered frame (pure).
//!
//! Messages are dropped when they have delayed newer ones for too long, or exceed [`MAX_BYTES`]. A random sample of them survives: dropping
//! the oldest or the newest would always hit the same rooms of an application's loop.

use std::collections::VecDeque;

use xxhash_rust::xxh3::xxh3_64;

use crate::base::ids::Seq;
use crate::quic::wire::Frame;

/// The size limit of the queue. A single message may be larger.
const MAX_BYTES: usize = 32 << 20;
/// How long a burst may delay newer messages.
const BURST_MS: u64 = 1_000;
/// The same for a congested link. The sample takes about as long to send.
const CONGESTED_MS: u64 = 100;
/// A link counts as congested for this long after messages were overdue.
const RECOVERY_MS: u64 = 2_000;
/// The smallest sample, for a link that has carried few volatile messages lately.
const MIN_SAMPLE_BYTES: usize = 16 << 10;

#[derive(Debug, Default)]
pub(crate) struct VolatileQueue {
    messages: VecDeque<Volatile>,
    bytes: usize,
    /// This many messages at the front are a sample, and are not sampled again.
    sampled: usize,
    congested_until_ms: u64,
    /// The bytes that the link has taken in about the last [`CONGESTED_MS`] before `taken_ms`.
    taken_bytes: usize,
    taken_ms: u64,
    draws: u64,
}

#[derive(Debug)]
pub(crate) struct Volatile {
    pub(crate) frame: Frame,
    /// The last numbered frame that was queued before it.
    pub(crate) after: Seq,
    pub(crate) at_ms: u64,
}

impl VolatileQueue {
    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    /// The message that has to follow the numbered frame `sent`, if there is one.
    pub(crate) fn due(&self, sent: Seq) -> Option<&Volatile> {
        self.messages.front().filter(|message| message.after <= sent)
    }

    /// Returns the number of older messages that were dropped to make room.
    pub(crate) fn push(&mut self, message: Volatile) -> usize {
        let (room, mut dropped) = (MAX_BYTES.saturating_sub(message.frame.len()), 0);
        while self.bytes > room {
            // The margin spares the next pushes this work.
            dropped += self.sample(self.len(), room / 8 * 7);
            self.sampled = 0;
        }
        self.bytes += message.frame.len();
        self.messages.push_back(message);
        dropped
    }

    pub(crate) fn pop(&mut self, now_ms: u64) -> Option<Frame> {
        let Volatile { frame, .. } = self.messages.pop_front()?;
        self.bytes -= frame.len();
        self.sampled = self.sampled.saturating_sub(1);
        let elapsed_ms = now_ms.saturating_sub(std::mem::replace(&mut self.taken_ms, now_ms));
        let remembered = self.taken_bytes as u64 * CONGESTED_MS / (CONGESTED_MS + elapsed_ms);
        self.taken_bytes = remembered as usize + frame.len();
        super::shrink(&mut self.messages);
        Some(frame)
    }

    /// Drops overdue messages, unless the link has `room` for all, and returns their number. `numbered_ms` is the time at which the next
    /// numbered frame was queued.
    pub(crate) fn shed(&mut self, room: usize, numbered_ms: Option<u64>, now_ms: u64) -> usize {
        let Some(newest) = self.messages.back().filter(|_| self.sampled == 0 && self.bytes > room) else {
            return 0;
        };
        let limit_ms = if now_ms < self.congested_until_ms { CONGESTED_MS } else { BURST_MS };
        let delays_numbered = numbered_ms.is_some_and(|at_ms| at_ms + limit_ms <= now_ms);
        let until_ms = if delays_numbered { now_ms } else { newest.at_ms };
        if self.messages[0].at_ms + limit_ms > until_ms {
            return 0;
        }
        let overdue = self.messages.iter().take_while(|it| it.at_ms + CONGESTED_MS <= until_ms).count();
        let dropped = self.sample(overdue, self.taken_bytes.max(room).max(MIN_SAMPLE_BYTES));
        self.sampled = overdue - dropped;
        if dropped > 0 {
            self.congested_until_ms = now_ms + RECOVERY_MS;
        }
        dropped
    }

    /// Keeps about `bytes` of the first `count` messages, each with the same probability. Returns the number of dropped messages.
    fn sample(&mut self, count: usize, bytes: usize) -> usize {
        let total: usize = self.messages.range(..count).map(|message| message.frame.len()).sum();
        let (before, mut position) = (self.len(), 0);
        self.messages.retain(|message| {
            position += 1;
            self.draws += 1;
            let stays =
                position > count || xxh3_64(&self.draws.to_le_bytes()) % (total as u64) < bytes as u64;
            if !stays {
                self.bytes -= message.frame.len();
            }
            stays
        });
        before - self.len()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::quic::wire::{BroadcastHeader, Budget, FrameLimits, Header};

    fn frame(bytes: usize) -> Frame {
        let limits = FrameLimits { max_frame_bytes: 2 * MAX_BYTES, max_room_bytes: 512 };
        let header = Header::Broadcast(BroadcastHeader::default());
        Frame::new(&header, &Bytes::from(vec![0; bytes]), &limits, &Budget::new(0)).unwrap()
    }

    /// Queues messages whose `after` is their position, and returns the number of drops.
    fn burst(queue: &mut VolatileQueue, messages: u64, at_ms: u64) -> usize {
        let frame = frame(100_000);
        (0..messages).map(|it| queue.push(Volatile { frame: frame.clone(), after: Seq(it), at_ms })).sum()
    }

    #[test]
    fn at_the_size_limit_every_part_of_a_burst_has_survivors() {
        let mut queue = VolatileQueue::default();
        assert_eq!(burst(&mut queue, 335, 0), 0);
        queue = VolatileQueue::default();
        assert_eq!(burst(&mut queue, 500, 0) + queue.len(), 500);
        assert!(queue.bytes <= MAX_BYTES);
        for part in 0..10 {
            assert!(queue.messages.iter().filter(|it| it.after.0 / 50 == part).count() >= 15);
        }
        queue.push(Volatile { frame: frame(MAX_BYTES + 1), after: Seq(500), at_ms: 0 });
        assert_eq!(queue.len(), 1);
    }

    #[test]
    fn a_burst_is_dropped_only_when_it_has_delayed_another_message_on_a_full_link() {
        let mut queue = VolatileQueue::default();
        burst(&mut queue, 100, 0);
        assert_eq!(queue.shed(0, None, 9_000), 0);
        assert_eq!(queue.shed(0, Some(9_000), 9_000 + BURST_MS - 1), 0);
        assert_eq!(queue.shed(MAX_BYTES, Some(9_000), 9_000 + BURST_MS), 0);
        assert!(queue.shed(0, Some(9_000), 9_000 + BURST_MS) > 90);
    }
}
