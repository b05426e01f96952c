//! The logical clock of the cluster, whose readings are called *stamps* (pure).
//!
//! It is a hybrid logical clock in microseconds. A server starts at its wall clock, advances with its monotonic clock, and moves forward to
//! every later stamp that it receives. So stamps of different servers can be compared without a conversion, and a server that has seen a stamp
//! never gives a message an earlier one. That is all that the proof of completeness needs; wall clocks may be wrong.

/// Every stamp is at least this. Numbers below it come from a clock of their own: that of an emitter, or of a 0.2.0 server.
pub(super) const FIRST_STAMP: u64 = 1 << 48;
/// JavaScript has no larger exact integer.
const LAST_STAMP: u64 = (1 << 53) - 1;
/// A step forward of more than this is no network delay: the clocks of two machines differ, or one has jumped.
const JUMP_US: u64 = 100_000;

/// All methods take the monotonic clock of this server.
#[derive(Debug, Default)]
pub(super) struct LogicalClock {
    /// The stamp at which the monotonic clock was 0.
    pub(super) epoch: u64,
    last: u64,
}

impl LogicalClock {
    pub(super) fn new(wall_clock_us: u64) -> Self {
        Self { epoch: wall_clock_us.max(FIRST_STAMP), last: 0 }
    }

    /// The current stamp. Every later [`next`](Self::next) is greater.
    pub(super) fn now(&mut self, now_us: u64) -> u64 {
        self.last = self.last.max(self.epoch + now_us);
        self.last
    }

    /// The stamp of a new message.
    pub(super) fn next(&mut self, now_us: u64) -> u64 {
        self.last = (self.last + 1).max(self.epoch + now_us);
        self.last
    }

    /// Moves forward to a stamp of another server. Returns whether that is a jump.
    pub(super) fn observe(&mut self, stamp: u64, now_us: u64) -> bool {
        let stamp = stamp.min(LAST_STAMP);
        let step = stamp.saturating_sub(self.epoch + now_us);
        self.epoch += step;
        self.last = self.last.max(stamp);
        step > JUMP_US
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_later_than_every_stamp_that_its_server_has_seen() {
        let mut clock = LogicalClock::new(0);
        assert_eq!([clock.now(5), clock.next(5), clock.next(5)], [5, 6, 7].map(|us| FIRST_STAMP + us));
        assert!(!clock.observe(FIRST_STAMP, 10) && !clock.observe(FIRST_STAMP + 1_000, 10));
        assert_eq!(clock.next(10), FIRST_STAMP + 1_001);
        assert!(clock.observe(FIRST_STAMP + 9_000_000, 10));
        assert_eq!(clock.now(20), FIRST_STAMP + 9_000_010, "it goes on from there");
    }
}
