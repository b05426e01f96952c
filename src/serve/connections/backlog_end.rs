//! Decides when a WebSocket that is to be closed has written its backlog (pure).
//!
//! The backlog is out of sight: in a queue of engineioxide, or on an owner that is too old for a
//! [flush](crate::engine::forwarding::flush). So this judges by the writes.

use std::time::Duration;

/// The writes are judged in periods of this length, which outlast a round trip between servers.
pub(crate) const PERIOD: Duration = Duration::from_millis(50);
/// A backlog fills at least one flow control window in each period. Fewer bytes are live messages.
const LIVE_BYTES: usize = 16 << 10;
/// Live messages that exceed [`LIVE_BYTES`] delay the end for this many periods.
const MAX_BUSY_PERIODS: u32 = 20;

#[derive(Debug, Default)]
pub(crate) struct BacklogEnd {
    busy_periods: u32,
    was_blocked: bool,
}

impl BacklogEnd {
    /// Takes the bytes of a period, and whether more is known to follow at its end.
    pub(crate) fn is_over_after(&mut self, bytes: usize, is_blocked: bool) -> bool {
        // The last of the backlog may have been released so late in this period that none of it is written yet.
        let was_blocked = std::mem::replace(&mut self.was_blocked, is_blocked);
        self.busy_periods += u32::from(!is_blocked);
        !is_blocked && !was_blocked && (bytes < LIVE_BYTES || self.busy_periods >= MAX_BUSY_PERIODS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_client_is_awaited_and_a_busy_room_only_for_a_while() {
        let mut backlog_end = BacklogEnd::default();
        assert!((0..100).all(|_| !backlog_end.is_over_after(0, true)));
        assert!((1..MAX_BUSY_PERIODS).all(|_| !backlog_end.is_over_after(LIVE_BYTES, false)));
        assert!(backlog_end.is_over_after(LIVE_BYTES, false));
        assert!(BacklogEnd::default().is_over_after(LIVE_BYTES - 1, false));
    }

    #[test]
    fn a_client_that_was_blocked_gets_one_whole_period() {
        let mut backlog_end = BacklogEnd::default();
        assert_eq!([true, false, false].map(|it| backlog_end.is_over_after(0, it)), [false, false, true]);
    }
}
