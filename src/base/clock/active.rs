//! A clock for timeouts that does not advance while this process is stalled.
//!
//! A process stalls when its container is paused, its machine is migrated, or a laptop sleeps. The kernel keeps receiving packets from
//! peers, and the process reads them later. Measured on the monotonic clock, those peers would appear silent. Heartbeats still carry
//! monotonic time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// Any time beyond this between two clock reads counts as a stall. The `RoomRegistry` actor reads the clock every 200 ms.
const STALL_THRESHOLD_US: u64 = 400_000;
/// The minimum interval between stall checks. In between, the clock is read without a lock.
const CHECK_INTERVAL_US: u64 = 50_000;
/// The number of past stalls that [`ActiveClock::to_monotonic`] and [`ActiveClock::to_active`] take into account.
const STALL_HISTORY: usize = 64;
/// A stall of at least this length is logged.
pub(crate) const LONG_STALL: Duration = Duration::from_secs(1);

/// Active time: the time since the server started, excluding stalls.
#[derive(Debug)]
pub(crate) struct ActiveClock {
    started: Instant,
    stalls: Mutex<Stalls>,
    /// Lock-free copies of two fields of `stalls`. `checked_us` is written last and read first. It is 0 while stall detection is off.
    checked_us: AtomicU64,
    total_us: AtomicU64,
}

#[derive(Debug, Default)]
struct Stalls {
    /// When the monotonic clock was last read. `None` while stall detection is off.
    checked_us: Option<u64>,
    /// The total duration of all stalls.
    total_us: u64,
    /// The most recent stalls: the active time at which each ended, and the total duration of the stalls before it.
    last: VecDeque<(u64, u64)>,
    /// The active time at which the last long stall ended.
    ended_us: Option<u64>,
}

impl ActiveClock {
    pub(crate) fn new(started: Instant) -> Self {
        Self { started, stalls: Mutex::default(), checked_us: AtomicU64::new(0), total_us: AtomicU64::new(0) }
    }

    /// Turns stall detection on or off. While it is on, the clock must be read regularly.
    pub(crate) fn watch(&self, is_watched: bool) {
        let mut stalls = self.stalls.lock();
        stalls.checked_us = is_watched.then(|| micros(self.started.elapsed()));
        self.checked_us.store(stalls.checked_us.unwrap_or(0), Ordering::Release);
    }

    /// The current active time, in microseconds.
    pub(crate) fn now_us(&self) -> u64 {
        let checked_us = self.checked_us.load(Ordering::Acquire);
        let total_us = self.total_us.load(Ordering::Acquire);
        let now_us = micros(self.started.elapsed());
        if now_us.saturating_sub(checked_us) < CHECK_INTERVAL_US {
            return now_us - total_us;
        }
        self.check(|_, now_us| now_us)
    }

    /// Converts active time to monotonic time.
    pub(crate) fn to_monotonic(&self, active_us: u64) -> u64 {
        let stalls = self.stalls.lock();
        let next = stalls.last.iter().find(|(ended_us, _)| active_us < *ended_us);
        active_us + next.map_or(stalls.total_us, |(_, before_us)| *before_us)
    }

    /// Converts monotonic time to active time.
    pub(crate) fn to_active(&self, monotonic_us: u64) -> u64 {
        self.check(|stalls, _| {
            let mut stalled_us = stalls.total_us;
            for &(ended_us, before_us) in stalls.last.iter().rev() {
                if monotonic_us >= ended_us + before_us {
                    return monotonic_us.saturating_sub(stalled_us).max(ended_us);
                }
                stalled_us = before_us;
            }
            monotonic_us.saturating_sub(stalled_us)
        })
    }

    /// The total time for which this process has been stalled.
    pub(crate) fn stalled_for(&self) -> Duration {
        Duration::from_micros(self.check(|stalls, _| stalls.total_us))
    }

    /// The time since the last long stall ended.
    pub(crate) fn since_stall(&self) -> Option<Duration> {
        self.check(|stalls, now_us| Some(Duration::from_micros(now_us - stalls.ended_us?)))
    }

    /// Sleeps for this much active time.
    pub(crate) fn sleep(self: Arc<Self>, time: Duration) -> impl Future<Output = ()> {
        let end_us = self.now_us().saturating_add(micros(time));
        async move {
            while let left_us @ 1.. = end_us.saturating_sub(self.now_us()) {
                sleep(Duration::from_micros(left_us)).await;
            }
        }
    }

    /// Waits for a future for at most this much active time.
    pub(crate) async fn timeout<T>(
        self: &Arc<Self>,
        time: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            output = future => Some(output),
            () = Arc::clone(self).sleep(time) => None,
        }
    }

    /// Reads the monotonic clock and records a stall if there was one. Calls `read` with the stalls and the current active time.
    fn check<T>(&self, read: impl FnOnce(&Stalls, u64) -> T) -> T {
        let mut stalls = self.stalls.lock();
        let now_us = micros(self.started.elapsed());
        if let Some(checked_us) = stalls.checked_us.replace(now_us) {
            let stall_us = (now_us - checked_us).saturating_sub(STALL_THRESHOLD_US);
            if stall_us > 0 {
                if stalls.last.len() == STALL_HISTORY {
                    stalls.last.pop_front();
                }
                let before_us = stalls.total_us;
                stalls.last.push_back((now_us - before_us - stall_us, before_us));
            }
            stalls.total_us += stall_us;
            if Duration::from_micros(stall_us) >= LONG_STALL {
                stalls.ended_us = Some(now_us - stalls.total_us);
            }
            self.total_us.store(stalls.total_us, Ordering::Release);
            self.checked_us.store(now_us, Ordering::Release);
        } else {
            stalls.checked_us = None;
        }
        read(&stalls, now_us - stalls.total_us)
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::time::advance;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn times_convert_both_ways_across_stalls() {
        let (started, mut times) = (Instant::now(), Vec::new());
        let time = ActiveClock::new(started);
        time.watch(true);
        for stall in [0, 3_000, 200, 60_000, 0] {
            advance(stall * MS).await;
            for _ in 0..3 {
                times.push((time.now_us(), micros(started.elapsed())));
                advance(MS).await;
            }
        }
        for (active_us, monotonic_us) in times {
            assert_eq!(
                (time.to_monotonic(active_us), time.to_active(monotonic_us)),
                (monotonic_us, active_us)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn active_time_excludes_stalls() {
        let time = Arc::new(ActiveClock::new(Instant::now()));
        // Stall detection is still off.
        advance(5_000 * MS).await;
        assert_eq!(time.now_us(), 5_000_000);
        time.watch(true);
        for _ in 0..5 {
            advance(200 * MS).await;
            time.now_us();
        }
        assert_eq!(
            (time.now_us(), time.stalled_for(), time.since_stall()),
            (6_000_000, Duration::ZERO, None)
        );

        let mut wait = std::pin::pin!(Arc::clone(&time).sleep(1_000 * MS));
        assert!(tokio::time::timeout(100 * MS, &mut wait).await.is_err());
        advance(60_000 * MS).await;
        assert_eq!(time.since_stall(), Some(Duration::ZERO));
        assert_eq!((time.now_us(), time.stalled_for()), (6_400_000, 59_700 * MS));
        for _ in 0..2 {
            assert!(tokio::time::timeout(200 * MS, &mut wait).await.is_err());
            time.now_us();
        }
        wait.await;
        assert_eq!((time.now_us(), time.since_stall()), (7_000_000, Some(600 * MS)));

        time.watch(false);
        advance(5_000 * MS).await;
        assert_eq!(time.now_us(), 12_000_000);
    }
}
