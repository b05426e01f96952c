//! The server's clock, which is created once and passed down.
//!
//! It has two readings. Monotonic time, in microseconds, goes to peers in heartbeats. Active time, in milliseconds, excludes stalls of this
//! process and is for timeouts. [`offset`] converts the monotonic time of a peer.

pub(crate) mod active;
pub(crate) mod offset;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

use self::active::ActiveClock;

/// A multiple of all tick intervals, in microseconds.
const TICK_CYCLE_US: u64 = 60_000_000;
/// How long a link may take to notice a jump by itself, in milliseconds of active time. A link that is silent for longer has closed.
const JUMP_NOTICED_MS: u64 = 10_000;

pub(crate) struct Clock {
    started: Instant,
    /// The start of a minute on the wall clock: see [`next_tick`](Self::next_tick).
    cycle_start: Instant,
    /// The clock for timeouts.
    pub(crate) active: Arc<ActiveClock>,
    /// The active time at which a link to a server has last shown a jump, in milliseconds.
    jumped_ms: AtomicU64,
}

impl Clock {
    /// Starts the clock. `wall_clock_us` is the current Unix time, to which ticks are aligned.
    pub(crate) fn new(wall_clock_us: u64) -> Arc<Self> {
        let started = Instant::now();
        let into_cycle = Duration::from_micros(wall_clock_us % TICK_CYCLE_US);
        let cycle_start = started.checked_sub(into_cycle).unwrap_or(started);
        Arc::new(Self {
            started,
            cycle_start,
            active: Arc::new(ActiveClock::new(started)),
            jumped_ms: AtomicU64::new(0),
        })
    }

    /// This clock, or that of another server, has jumped.
    pub(crate) fn note_jump(&self) {
        self.jumped_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    /// Whether a link that began at this active time may still have its clock offset from before a jump.
    pub(crate) fn may_have_jumped_since(&self, began_ms: u64) -> bool {
        let jumped_ms = self.jumped_ms.load(Ordering::Relaxed);
        began_ms < jumped_ms && self.now_ms() < jumped_ms + JUMP_NOTICED_MS
    }

    /// The first multiple of `interval` after `after`, counted from the start of a wall-clock minute. Periodic work runs on these ticks,
    /// which coincide on all servers as far as their wall clocks agree. A server therefore serves all links in one wakeup instead of one
    /// per link.
    pub(crate) fn next_tick(&self, interval: Duration, after: Instant) -> Instant {
        let past_tick = (after - self.cycle_start).as_nanos() % interval.as_nanos().max(1);
        after + interval - Duration::from_nanos(u64::try_from(past_tick).unwrap_or(0))
    }

    /// The time until the next tick that is at least half an `interval` away.
    pub(crate) fn until_tick(&self, interval: Duration) -> Duration {
        let now = Instant::now();
        self.next_tick(interval, now + interval / 2) - now
    }

    /// Monotonic time, in microseconds. Heartbeats carry this time.
    pub(crate) fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// The Unix time at which monotonic time was 0, in microseconds, according to the wall clock as it is set now.
    #[cfg(feature = "events")]
    pub(crate) fn start_unix_us(&self, wall_clock: impl Fn() -> SystemTime) -> u64 {
        // The thread can be descheduled between two clocks, so the quickest of several readings counts.
        let read = |_| {
            let (before_us, unix_us, after_us) = (self.now_us(), unix_us(wall_clock()), self.now_us());
            (after_us - before_us, unix_us.saturating_sub(after_us))
        };
        (0..3).map(read).min().map_or(0, |(_, start_us)| start_us)
    }

    /// Monotonic time, in milliseconds. Ages that operators read use this time.
    pub(crate) fn uptime_ms(&self) -> u64 {
        self.now_us() / 1000
    }

    /// Active time, in milliseconds. Timeouts use this time: see [`ActiveClock`].
    pub(crate) fn now_ms(&self) -> u64 {
        self.active.now_us() / 1000
    }

    /// Converts monotonic time ([`now_us`](Self::now_us)) to active time ([`now_ms`](Self::now_ms)).
    pub(crate) fn to_ms(&self, at_us: u64) -> u64 {
        self.active.to_active(at_us) / 1000
    }

    /// Converts active time ([`now_ms`](Self::now_ms)) to monotonic time ([`now_us`](Self::now_us)). The result is at most a millisecond
    /// later than the true time.
    pub(crate) fn to_us(&self, at_ms: u64) -> u64 {
        self.active.to_monotonic(at_ms * 1000 + 999)
    }
}

/// A time in microseconds since 1970, or 0 if it is earlier.
pub(crate) fn unix_us(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[cfg(feature = "events")]
    #[tokio::test(start_paused = true)]
    async fn a_stall_between_two_clocks_does_not_move_the_start() {
        use futures_util::FutureExt;

        for stalled in 0..3 {
            let (clock, readings) = (Clock::new(0), std::cell::Cell::new(0));
            let wall_clock = || {
                let now = UNIX_EPOCH + Duration::from_micros(7 + clock.now_us());
                if readings.replace(readings.get() + 1) == stalled {
                    advance(Duration::from_millis(5)).now_or_never();
                }
                now + Duration::from_secs(1)
            };
            assert_eq!((clock.start_unix_us(wall_clock), clock.now_us()), (1_000_007, 5_000));
        }
    }

    /// Peers deliver a message only to clients that connected before it was emitted.
    #[tokio::test(start_paused = true)]
    async fn timestamps_convert_correctly_after_a_stall() {
        let clock = Clock::new(0);
        clock.active.watch(true);
        let (at_ms, at_us) = (clock.now_ms(), clock.now_us());
        advance(Duration::from_secs(10)).await;
        let after = (clock.now_ms(), clock.now_us());
        advance(Duration::from_millis(5)).await;
        for (at_ms, at_us) in [(at_ms, at_us), after] {
            assert!((at_us..at_us + 1000).contains(&clock.to_us(at_ms)));
        }
    }
}
