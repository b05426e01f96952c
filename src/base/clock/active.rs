//! A clock for timeouts that stops while this process stands still.
//!
//! A process stands still when its container is paused, its machine is migrated, or a laptop sleeps. The system still receives the packets
//! of other servers, and this process reads them later. With a plain clock, these servers would seem to have been silent. Heartbeats carry
//! the plain clock.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// If the clock was not read for longer than this, the process stood still for the rest of the time. The actor `RoomRegistry` reads it
/// every 200 ms.
const LOOK_US: u64 = 400_000;
/// Pauses are looked for at most this often. In between, a thread reads the clock without a lock.
const LOOK_AGAIN_US: u64 = 50_000;
/// The number of pauses that [`ActiveClock::to_plain`] and [`ActiveClock::of_plain`] know.
const KNOWN_PAUSES: usize = 64;
/// A pause of this length is logged.
pub(crate) const LONG_PAUSE: Duration = Duration::from_secs(1);

/// The time for which this process has run since the start of the server.
#[derive(Debug)]
pub(crate) struct ActiveClock {
    started: Instant,
    pauses: Mutex<Pauses>,
    /// Copies of two fields of `pauses`, to read them without the lock. `looked_us` is written last and read first. It is 0 while the clock
    /// is not read regularly.
    looked_us: AtomicU64,
    total_us: AtomicU64,
}

#[derive(Debug, Default)]
struct Pauses {
    /// When the plain clock was last read. None while it is not read regularly, so that pauses cannot be found.
    looked_us: Option<u64>,
    /// The sum of all pauses.
    total_us: u64,
    /// The last pauses: when each ended, on the clock of [`ActiveClock::now_us`], and the sum of all pauses before it.
    last: VecDeque<(u64, u64)>,
    /// When the last long pause ended, on the clock of [`ActiveClock::now_us`].
    ended_us: Option<u64>,
}

impl ActiveClock {
    pub(crate) fn new(started: Instant) -> Self {
        Self { started, pauses: Mutex::default(), looked_us: AtomicU64::new(0), total_us: AtomicU64::new(0) }
    }

    /// Sets whether the clock is read regularly from now on.
    pub(crate) fn watch(&self, is_watched: bool) {
        let mut pauses = self.pauses.lock();
        pauses.looked_us = is_watched.then(|| micros(self.started.elapsed()));
        self.looked_us.store(pauses.looked_us.unwrap_or(0), Ordering::Release);
    }

    /// The time for which this process has run, in microseconds.
    pub(crate) fn now_us(&self) -> u64 {
        let looked_us = self.looked_us.load(Ordering::Acquire);
        let total_us = self.total_us.load(Ordering::Acquire);
        let now_us = micros(self.started.elapsed());
        if now_us.saturating_sub(looked_us) < LOOK_AGAIN_US {
            return now_us - total_us;
        }
        self.look(|_, now_us| now_us)
    }

    /// Converts a time of [`now_us`](Self::now_us) to the plain clock.
    pub(crate) fn to_plain(&self, run_us: u64) -> u64 {
        let pauses = self.pauses.lock();
        let next = pauses.last.iter().find(|(ended_us, _)| run_us < *ended_us);
        run_us + next.map_or(pauses.total_us, |(_, before_us)| *before_us)
    }

    /// Converts a time of the plain clock to one of [`now_us`](Self::now_us).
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

    /// How long this process has stood still in total.
    pub(crate) fn stalled_for(&self) -> Duration {
        Duration::from_micros(self.look(|pauses, _| pauses.total_us))
    }

    /// How long ago the last long pause ended.
    pub(crate) fn since_pause(&self) -> Option<Duration> {
        self.look(|pauses, now_us| Some(Duration::from_micros(now_us - pauses.ended_us?)))
    }

    /// Waits until this process has run for this time.
    pub(crate) fn sleep(self: std::sync::Arc<Self>, time: Duration) -> impl Future<Output = ()> {
        let end_us = self.now_us().saturating_add(micros(time));
        async move {
            while let left_us @ 1.. = end_us.saturating_sub(self.now_us()) {
                sleep(Duration::from_micros(left_us)).await;
            }
        }
    }

    /// Reads the plain clock and updates the pauses. Calls `read` with the pauses and the time for which this process has run.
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
        // The clock is not read regularly yet.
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
