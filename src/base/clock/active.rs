//! A clock for timeouts that does not advance while this process is stalled.
//!
//! A process stalls when its container is paused, its machine is migrated, or a laptop sleeps. The kernel keeps receiving packets from
//! peers, and the process reads them later. Measured on the monotonic clock, those peers would appear silent. Heartbeats still carry
//! monotonic time.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// Any time beyond this between two clock reads counts as a stall. The `RoomRegistry` actor reads the clock every 200 ms.
const LOOK_US: u64 = 400_000;
/// The minimum interval between stall checks. In between, the clock is read without a lock.
const LOOK_AGAIN_US: u64 = 50_000;
/// The number of past stalls that [`ActiveClock::to_monotonic`] and [`ActiveClock::to_active`] take into account.
const KNOWN_PAUSES: usize = 64;
/// A stall of at least this length is logged.
pub(crate) const LONG_PAUSE: Duration = Duration::from_secs(1);

/// Active time: the time since the server started, excluding stalls.
#[derive(Debug)]
pub(crate) struct ActiveClock {
    started: Instant,
    pauses: Mutex<Pauses>,
    /// Lock-free copies of two fields of `stalls`. `checked_us` is written last and read first. It is 0 while stall detection is off.
    looked_us: AtomicU64,
    total_us: AtomicU64,
}

#[derive(Debug, Default)]
struct Pauses {
    /// When the monotonic clock was last read. `None` while stall detection is off.
    looked_us: Option<u64>,
    /// The total duration of all stalls.
    total_us: u64,
    /// The most recent stalls: the active time at which each ended, and the total duration of the stalls before it.
    last: VecDeque<(u64, u64)>,
    /// The active time at which the last long stall ended.
    ended_us: Option<u64>,
}

impl ActiveClock {
    pub(crate) fn new(started: Instant) -> Self {
        Self { started, pauses: Mutex::default(), looked_us: AtomicU64::new(0), total_us: AtomicU64::new(0) }
    }

    /// Turns stall detection on or off. While it is on, the clock must be read regularly.
    pub(crate) fn watch(&self, is_watched: bool) {
        let mut pauses = self.pauses.lock();
        pauses.looked_us = is_watched.then(|| micros(self.started.elapsed()));
        self.looked_us.store(pauses.looked_us.unwrap_or(0), Ordering::Release);
    }

    /// The current active time, in microseconds.
    pub(crate) fn now_us(&self) -> u64 {
        let looked_us = self.looked_us.load(Ordering::Acquire);
        let total_us = self.total_us.load(Ordering::Acquire);
        let now_us = micros(self.started.elapsed());
        if now_us.saturating_sub(looked_us) < LOOK_AGAIN_US {
            return now_us - total_us;
        }
        self.look(|_, now_us| now_us)
    }

    /// Converts active time to monotonic time.
    pub(crate) fn to_plain(&self, run_us: u64) -> u64 {
        let pauses = self.pauses.lock();
        let next = pauses.last.iter().find(|(ended_us, _)| run_us < *ended_us);
        run_us + next.map_or(pauses.total_us, |(_, before_us)| *before_us)
    }

    /// Converts monotonic time to active time.
    pub(crate) fn of_plain(&self, plain_us: u64) -> u64 {
        self.look(|pauses, _| {
            let mut paused_us = pauses.total_us;
            for &(ended_us, before_us) in pauses.last.iter().rev() {
                if plain_us >= ended_us + before_us {
                    return plain_us.saturating_sub(paused_us).max(ended_us);
                }
                paused_us = before_us;
            }
            plain_us.saturating_sub(paused_us)
        })
    }

    /// The total time for which this process has been stalled.
    pub(crate) fn stalled_for(&self) -> Duration {
        Duration::from_micros(self.look(|pauses, _| pauses.total_us))
    }

    /// The time since the last long stall ended.
    pub(crate) fn since_pause(&self) -> Option<Duration> {
        self.look(|pauses, now_us| Some(Duration::from_micros(now_us - pauses.ended_us?)))
    }

    /// Sleeps for this much active time.
    pub(crate) fn sleep(self: std::sync::Arc<Self>, time: Duration) -> impl Future<Output = ()> {
        let end_us = self.now_us().saturating_add(micros(time));
        async move {
            while let left_us @ 1.. = end_us.saturating_sub(self.now_us()) {
                sleep(Duration::from_micros(left_us)).await;
            }
        }
    }

    /// Reads the monotonic clock and records a stall if there was one. Calls `read` with the stalls and the current active time.
    fn look<T>(&self, read: impl FnOnce(&Pauses, u64) -> T) -> T {
        let mut pauses = self.pauses.lock();
        let now_us = micros(self.started.elapsed());
        if let Some(looked_us) = pauses.looked_us.replace(now_us) {
            let pause_us = (now_us - looked_us).saturating_sub(LOOK_US);
            if pause_us > 0 {
                if pauses.last.len() == KNOWN_PAUSES {
                    pauses.last.pop_front();
                }
                let before_us = pauses.total_us;
                pauses.last.push_back((now_us - before_us - pause_us, before_us));
            }
            pauses.total_us += pause_us;
            if Duration::from_micros(pause_us) >= LONG_PAUSE {
                pauses.ended_us = Some(now_us - pauses.total_us);
            }
            self.total_us.store(pauses.total_us, Ordering::Release);
            self.looked_us.store(now_us, Ordering::Release);
        } else {
            pauses.looked_us = None;
        }
        read(&pauses, now_us - pauses.total_us)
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
    async fn a_time_before_a_pause_is_found_on_the_other_clock() {
        let (started, mut times) = (Instant::now(), Vec::new());
        let time = ActiveClock::new(started);
        time.watch(true);
        for pause in [0, 3_000, 200, 60_000, 0] {
            advance(pause * MS).await;
            for _ in 0..3 {
                times.push((time.now_us(), micros(started.elapsed())));
                advance(MS).await;
            }
        }
        for (run_us, plain_us) in times {
            assert_eq!((time.to_plain(run_us), time.of_plain(plain_us)), (plain_us, run_us));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_do_not_count() {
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
            (time.now_us(), time.stalled_for(), time.since_pause()),
            (6_000_000, Duration::ZERO, None)
        );

        let mut wait = std::pin::pin!(Arc::clone(&time).sleep(1_000 * MS));
        assert!(tokio::time::timeout(100 * MS, &mut wait).await.is_err());
        advance(60_000 * MS).await;
        assert_eq!(time.since_pause(), Some(Duration::ZERO));
        assert_eq!((time.now_us(), time.stalled_for()), (6_400_000, 59_700 * MS));
        for _ in 0..2 {
            assert!(tokio::time::timeout(200 * MS, &mut wait).await.is_err());
            time.now_us();
        }
        wait.await;
        assert_eq!((time.now_us(), time.since_pause()), (7_000_000, Some(600 * MS)));

        time.watch(false);
        advance(5_000 * MS).await;
        assert_eq!(time.now_us(), 12_000_000);
    }
}
