//! The logical clock of the cluster, whose readings are called *stamps* (pure).
//!
//! It is a hybrid logical clock in microseconds. A server starts at its wall clock, advances with its monotonic clock, and moves forward to
//! every later stamp that it receives. So stamps of different servers can be compared without a conversion, and a server that has seen a stamp
//! never gives a message an earlier one. That is all that the proof of completeness needs; wall clocks may be wrong.

use serde::{Deserialize, Serialize};

/// Every stamp is at least this. Numbers below it come from an emitter.
pub(crate) const FIRST_STAMP: u64 = 1 << 48;
/// JavaScript has no larger exact integer.
const LAST_STAMP: u64 = (1 << 53) - 1;
/// A step forward of more than this is no network delay: the clocks of two machines differ, or one has jumped.
const JUMP_US: u64 = 100_000;

/// A reading of the logical clock. Arithmetic saturates, because stamps come from other servers and from clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Stamp(pub(crate) u64);

impl Stamp {
    /// Before every reading.
    pub(crate) const ZERO: Self = Self(0);

    /// The stamp of a time on a server's monotonic clock, which was 0 at the stamp `epoch`.
    pub(crate) fn of_clock(time_us: i64, epoch: i64) -> Self {
        Self(time_us.saturating_add(epoch).max(0).cast_unsigned())
    }

    /// The inverse of [`of_clock`](Self::of_clock).
    pub(crate) fn on_clock(self, epoch: i64) -> i64 {
        self.as_epoch().saturating_sub(epoch)
    }

    pub(crate) fn as_epoch(self) -> i64 {
        self.0.cast_signed()
    }

    pub(crate) fn plus_us(self, us: u64) -> Self {
        Self(self.0.saturating_add(us))
    }

    pub(crate) fn minus_us(self, us: u64) -> Self {
        Self(self.0.saturating_sub(us))
    }

    pub(crate) fn us_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// `now_us` is the monotonic clock of this server.
#[derive(Debug, Default)]
pub(crate) struct LogicalClock {
    /// The stamp at which the monotonic clock was 0.
    pub(crate) epoch: Stamp,
    last: Stamp,
    /// The first and the last stamp that Node.js has given to messages which it has not published yet.
    reserved: Option<(Stamp, Stamp)>,
}

impl LogicalClock {
    pub(crate) fn new(wall_clock_us: u64) -> Self {
        Self { epoch: Stamp(wall_clock_us.max(FIRST_STAMP)), ..Self::default() }
    }

    /// The current stamp. Every later [`next`](Self::next) is greater.
    pub(crate) fn now(&mut self, now_us: u64) -> Stamp {
        self.last = self.peek(now_us);
        self.last
    }

    /// The current stamp, which the next message may have too.
    pub(crate) fn peek(&self, now_us: u64) -> Stamp {
        self.last.max(self.epoch.plus_us(now_us))
    }

    /// The stamp of a new message.
    pub(crate) fn next(&mut self, now_us: u64) -> Stamp {
        self.last = self.last.plus_us(1);
        self.now(now_us)
    }

    /// The stamp of a message that is published later. No watermark passes it until it is [released](Self::release).
    pub(crate) fn reserve(&mut self, now_us: u64) -> Stamp {
        let stamp = self.next(now_us);
        self.reserved = Some((self.reserved.map_or(stamp, |(first, _)| first), stamp));
        stamp
    }

    /// The messages up to a reserved stamp are published, or have failed.
    pub(crate) fn release(&mut self, stamp: Stamp) {
        self.reserved = self
            .reserved
            .filter(|(_, last)| stamp < *last)
            .map(|(first, last)| (first.max(stamp.plus_us(1)), last));
    }

    /// The stamp up to which this server has published all its messages, if that is `now` or earlier.
    pub(crate) fn watermark(&self, now: Stamp) -> Stamp {
        self.reserved.map_or(now, |(first, _)| now.min(first.minus_us(1)))
    }

    /// Moves forward to a stamp of another server. Returns whether that is a jump.
    pub(crate) fn observe(&mut self, stamp: Stamp, now_us: u64) -> bool {
        let stamp = stamp.min(Stamp(LAST_STAMP));
        let step_us = stamp.us_since(self.epoch.plus_us(now_us));
        self.epoch = self.epoch.plus_us(step_us);
        self.last = self.last.max(stamp);
        step_us > JUMP_US
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_later_than_every_stamp_that_its_server_has_seen() {
        let mut clock = LogicalClock::new(0);
        assert_eq!([clock.now(5), clock.next(5), clock.next(5)], [5, 6, 7].map(|us| Stamp(FIRST_STAMP + us)));
        assert!(!clock.observe(Stamp(FIRST_STAMP), 10) && !clock.observe(Stamp(FIRST_STAMP + 1_000), 10));
        assert_eq!(clock.next(10), Stamp(FIRST_STAMP + 1_001));
        assert!(clock.observe(Stamp(FIRST_STAMP + 9_000_000), 10));
        assert_eq!(clock.now(20), Stamp(FIRST_STAMP + 9_000_010), "it goes on from there");
    }
}
