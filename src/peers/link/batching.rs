//! Adaptive write batching: busy servers write broadcasts on a common tick.
//!
//! Each write wakes a task on another server, whatever its size. For a room with members on ten servers, that is most of a message's cost.
//! If all servers write at the same moments, each wakes up once for the messages of all others, and also batches its writes to clients.
//! That only pays off when this server is behind with its own work: otherwise it would add latency for no gain.

use std::ops::Range;
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::base::ids::{PeerSlot, Seq};
use crate::peers::peer::Peer;
use crate::platform::{CpuTimes, Platform};
use crate::rooms::peer_set::PeerSet;

/// The tick interval. Shorter intervals save less.
const TICK: Duration = Duration::from_millis(20);
/// Batching applies while the average interval between two messages to a server is in this range. Above it, batches are too small; below
/// it, messages form batches by themselves.
const BATCHED_GAPS: Range<Duration> = Duration::from_micros(300)..Duration::from_millis(20);
/// The moving average spans about this many writes.
const AVERAGE_WRITES: u32 = 64;
/// Longer pauses are clamped to this, so that they do not linger in the average. Such a pause on all links ends batching.
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// How often CPU usage is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A server is behind if a thread with a link waits for a processor for this percentage of the time. With ten servers in `bench clients`,
/// it is 36 to 49 at full load, and 14 to 21 at a quarter of that.
const WAITING_PERCENT: u32 = 33;
/// It is also behind if that thread has work for this percentage of the time.
const BUSY_PERCENT: u32 = 90;
/// Batching hides whether it is still needed, so it pauses for a new sample after this time.
const SPELL: Duration = Duration::from_secs(4);
/// The minimum number of servers that this one must write to. With two, batching saves a tenth of the CPU time, and can cost a fifth of the
/// throughput in `bench clients`.
const MIN_SERVERS: usize = 3;

/// Delays a link's broadcasts until the next tick. Holds the time and the last sequence number of the previous batch.
pub(super) struct BatchTimer {
    at: Instant,
    last: Seq,
}

impl BatchTimer {
    pub(super) fn new() -> Self {
        Self { at: Instant::now(), last: Seq(0) }
    }

    /// Called when there are broadcasts to write after a pause. On a busy server, waits for the next tick, or until there is something else
    /// to write.
    pub(super) async fn wait(&mut self, load: Option<&CpuLoad>, peer: &Peer) {
        let (now, last) = (Instant::now(), peer.last());
        let before = std::mem::replace(self, Self { at: now, last });
        let messages = u32::try_from(last.0.saturating_sub(before.last.0)).unwrap_or(u32::MAX);
        let Some(load) = load.filter(|_| messages > 0) else { return };
        if load.is_busy(peer.slot, now, now - before.at, messages) {
            let _ = timeout(until_tick(load.platform.wall_clock(), load.tick), peer.wake.notified()).await;
        }
    }
}

/// Uses the wall clock: the ticks of [`Clock`](crate::base::clock::Clock::next_tick) differ by the milliseconds that servers take to start.
fn until_tick(now: SystemTime, tick: Duration) -> Duration {
    let since = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    let left = tick.as_nanos() - since % tick.as_nanos();
    Duration::from_nanos(u64::try_from(left).unwrap_or(u64::MAX))
}

/// The CPU load of this server, shared by all its links.
pub(crate) struct CpuLoad {
    tick: Duration,
    platform: Arc<dyn Platform>,
    state: Mutex<WritePace>,
}

struct WritePace {
    /// The average interval between two messages to the same server.
    gap: Duration,
    written_at: Instant,
    mode: Mode,
}

enum Mode {
    Off,
    /// A thread's times at the start of a sample, and the servers that were written to since then.
    Sampling {
        since: Instant,
        thread: ThreadId,
        times: Option<CpuTimes>,
        servers: PeerSet,
    },
    /// `gap` is the average at the start. Batching ends early at half of that message rate.
    Batching {
        until: Instant,
        gap: Duration,
    },
}

impl CpuLoad {
    pub(crate) fn new(platform: Arc<dyn Platform>) -> Self {
        let state = WritePace { gap: LONGEST_PAUSE, written_at: Instant::now(), mode: Mode::Off };
        Self { tick: TICK, platform, state: Mutex::new(state) }
    }

    fn is_busy(&self, to: PeerSlot, now: Instant, pause: Duration, messages: u32) -> bool {
        let cpu_times = || self.platform.cpu_times();
        // Another link may be sampling the CPU times: do not block on that.
        self.state.try_lock().is_some_and(|mut state| state.is_busy(to, now, pause, messages, cpu_times))
    }
}

impl WritePace {
    /// Records that a link writes this many messages after a pause, and returns whether they should wait for a tick.
    fn is_busy(
        &mut self,
        to: PeerSlot,
        now: Instant,
        pause: Duration,
        messages: u32,
        cpu_times: impl FnOnce() -> Option<CpuTimes>,
    ) -> bool {
        self.gap =
            self.gap - self.gap / AVERAGE_WRITES + pause.min(LONGEST_PAUSE) / messages / AVERAGE_WRITES;
        let has_paused = now - std::mem::replace(&mut self.written_at, now) >= LONGEST_PAUSE;
        match &mut self.mode {
            _ if has_paused || !BATCHED_GAPS.contains(&self.gap) => self.mode = Mode::Off,
            Mode::Batching { until, gap } if now < *until && self.gap < 2 * *gap => {}
            // The links may have moved to other threads for good.
            Mode::Sampling { since, thread, times, servers } if now - *since < 2 * SAMPLE_INTERVAL => {
                servers.insert(to);
                let elapsed = now - *since;
                if elapsed >= SAMPLE_INTERVAL && *thread == thread::current().id() {
                    let starts = servers.len() >= MIN_SERVERS
                        && times
                            .zip(cpu_times())
                            .is_some_and(|(before, after)| is_behind(before, after, elapsed));
                    self.mode =
                        if starts { Mode::Batching { until: now + SPELL, gap: self.gap } } else { Mode::Off };
                }
            }
            _ => {
                let thread = thread::current().id();
                self.mode =
                    Mode::Sampling { since: now, thread, times: cpu_times(), servers: PeerSet::default() };
            }
        }
        matches!(self.mode, Mode::Batching { .. })
    }
}

fn is_behind(before: CpuTimes, after: CpuTimes, elapsed: Duration) -> bool {
    let running = after.running.saturating_sub(before.running);
    let waiting = after.waiting.saturating_sub(before.waiting);
    waiting * 100 >= elapsed * WAITING_PERCENT || (running + waiting) * 100 >= elapsed * BUSY_PERCENT
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::Os;

    const STARVED: [u32; 2] = [5, 45];
    const RELAXED: [u32; 2] = [5, 20];

    impl CpuLoad {
        /// The load of a server that is busy for the next hour. The next tick is decades away.
        pub(in crate::peers::link) fn full() -> Self {
            let (until, gap) = (Instant::now() + Duration::from_secs(3_600), BATCHED_GAPS.end / 2);
            Self {
                tick: Duration::from_secs(100 * 365 * 86_400),
                platform: Arc::new(Os),
                state: Mutex::new(WritePace { gap, written_at: until, mode: Mode::Batching { until, gap } }),
            }
        }
    }

    struct Server {
        state: WritePace,
        times: Option<CpuTimes>,
        links: u16,
        /// In each write.
        messages: u32,
    }

    impl Server {
        fn new() -> Self {
            let state = CpuLoad::new(Arc::new(Os)).state.into_inner();
            Self { state, times: Some(CpuTimes::default()), links: 3, messages: 1 }
        }

        /// Writes on all links after each pause, while running and waiting for these percentages of the time. Returns whether the last
        /// write waits for a tick.
        fn batches(&mut self, duration_ms: u64, pause_ms: u64, [running, waiting]: [u32; 2]) -> bool {
            let (pause, mut is_busy) = (Duration::from_millis(pause_ms), false);
            for _ in 0..duration_ms / pause_ms {
                let now = self.state.written_at + pause;
                if let Some(times) = &mut self.times {
                    times.running += pause * running / 100;
                    times.waiting += pause * waiting / 100;
                }
                for link in 0..self.links {
                    is_busy = self.state.is_busy(PeerSlot(link), now, pause, self.messages, || self.times);
                }
            }
            is_busy
        }
    }

    #[test]
    fn messages_are_batched_only_if_frequent_and_the_server_is_behind() {
        assert!(Server::new().batches(3_000, 4, STARVED));
        assert!(Server::new().batches(3_000, 4, [95, 0]), "with a processor of its own");
        assert!(Server { messages: 4, ..Server::new() }.batches(3_000, 40, STARVED), "in small bursts");
        assert!(!Server::new().batches(3_000, 4, RELAXED));
        assert!(!Server::new().batches(3_000, 30, STARVED), "few messages");
        assert!(
            !Server { messages: 100, ..Server::new() }.batches(3_000, 4, STARVED),
            "they batch by themselves"
        );
        assert!(!Server { links: 2, ..Server::new() }.batches(3_000, 4, STARVED), "few servers");
        assert!(!Server { times: None, ..Server::new() }.batches(3_000, 4, STARVED), "no CPU times");
    }

    #[test]
    fn batching_ends_with_the_load() {
        let goes_on = |duration_ms, pause_ms| {
            let mut server = Server::new();
            assert!(server.batches(1_000, 4, STARVED));
            server.batches(duration_ms, pause_ms, RELAXED)
        };
        assert!(goes_on(2_000, 4), "the CPU time that it saves does not stop it");
        assert!(!goes_on(4_000, 4), "until the next sample");
        assert!(!goes_on(1_000, 16), "a lower rate");
        assert!(!goes_on(100, 100), "a pause");
    }

    #[test]
    fn all_servers_have_the_same_ticks() {
        let at = |ms, nanos| {
            until_tick(UNIX_EPOCH + Duration::from_millis(ms) + Duration::from_nanos(nanos), TICK)
        };
        assert_eq!(at(1_700_000_000_003, 0), Duration::from_millis(17));
        assert_eq!(at(1_700_000_000_019, 999_999), Duration::from_nanos(1));
        assert_eq!(at(1_700_000_000_020, 0), Duration::from_millis(20));
    }
}
