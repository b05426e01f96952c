//! Adaptive write batching: busy servers write broadcasts on a common tick.
//!
//! Each write wakes a task on another server, whatever its size. For a room with members on ten servers, that is most of a message's cost.
//! If all servers write at the same moments, each wakes up once for the messages of all others, and also batches its writes to clients.
//! That only pays off when the CPUs are saturated: otherwise it would add latency for no gain.

use std::ops::Range;
use std::sync::Arc;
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
/// Longer pauses are clamped to this, so that they do not linger in the average.
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// How often CPU usage is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Batching begins when idle CPU time falls below this percentage, and ends when it reaches `STOP_IDLE_PERCENT`. Batching saves up to half
/// of the CPU time, so closer thresholds would oscillate: 3 and 20 cost a tenth of the throughput in `bench clients`.
const START_IDLE_PERCENT: u64 = 8;
const STOP_IDLE_PERCENT: u64 = 45;
/// The minimum percentage of CPU time that this process must use. If other processes saturate the CPUs, batching does not help.
const MIN_OWN_PERCENT: u64 = 1;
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
    state: Mutex<State>,
}

struct State {
    /// The average interval between two messages to the same server.
    gap: Duration,
    /// The last CPU sample.
    sampled: Option<(Instant, CpuTimes)>,
    /// The servers that were written to since then.
    servers: PeerSet,
    is_batching: bool,
}

impl CpuLoad {
    pub(crate) fn new(platform: Arc<dyn Platform>) -> Self {
        let state =
            State { gap: LONGEST_PAUSE, sampled: None, servers: PeerSet::default(), is_batching: false };
        Self { tick: TICK, platform, state: Mutex::new(state) }
    }

    fn is_busy(&self, to: PeerSlot, now: Instant, pause: Duration, messages: u32) -> bool {
        let cpu_times = || self.platform.cpu_times();
        // Another link may be sampling the CPU times: do not block on that.
        self.state.try_lock().is_some_and(|mut state| state.is_busy(to, now, pause, messages, cpu_times))
    }
}

impl State {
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
        if !BATCHED_GAPS.contains(&self.gap) {
            return false;
        }
        self.servers.insert(to);
        if self.sampled.is_none_or(|(sampled, _)| now - sampled >= SAMPLE_INTERVAL) {
            let (before, times) = (self.sampled, cpu_times());
            self.sampled = Some((now, times.unwrap_or_default()));
            let left = if self.is_batching { STOP_IDLE_PERCENT } else { START_IDLE_PERCENT };
            self.is_batching = std::mem::take(&mut self.servers).len() >= MIN_SERVERS
                && before.zip(times).is_some_and(|((_, before), times)| is_saturated(&before, &times, left));
        }
        self.is_batching
    }
}

/// Whether less than `left` percent of the CPU time was idle between two samples, and this process contributed to the load.
fn is_saturated(before: &CpuTimes, now: &CpuTimes, left: u64) -> bool {
    let all = now.all.saturating_sub(before.all);
    let percent = |now: u64, before: u64| now.saturating_sub(before) * 100 / all;
    // In gVisor, all times of the machine stay 0.
    all > 0 && percent(now.idle, before.idle) < left && percent(now.own, before.own) >= MIN_OWN_PERCENT
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::Os;

    impl CpuLoad {
        /// The load of a server that is busy for the next hour. The next tick is decades away.
        pub(in crate::peers::link) fn full() -> Self {
            let sampled = Some((Instant::now() + Duration::from_secs(3_600), CpuTimes::default()));
            let state = State { gap: BATCHED_GAPS.end / 2, sampled, is_batching: true, ..idle() };
            Self {
                tick: Duration::from_secs(100 * 365 * 86_400),
                platform: Arc::new(Os),
                state: Mutex::new(state),
            }
        }
    }

    fn idle() -> State {
        CpuLoad::new(Arc::new(Os)).state.into_inner()
    }

    fn waits(pause_ms: u64, messages: u32, percents: [u64; 2]) -> bool {
        waits_with(3, pause_ms, messages, percents)
    }

    /// Whether messages end up being batched, if `links` links write `messages` messages after each pause, with the given percentages of
    /// CPU time idle and used by this process.
    fn waits_with(links: u16, pause_ms: u64, messages: u32, [idle_percent, own_percent]: [u64; 2]) -> bool {
        let (pause, mut now, mut state) = (Duration::from_millis(pause_ms), Instant::now(), idle());
        let (mut all, mut is_busy) = (0, false);
        for write in 0..1_000 {
            now += pause;
            all += pause_ms;
            let times = CpuTimes { idle: all * idle_percent, all: all * 100, own: all * own_percent };
            is_busy = state.is_busy(PeerSlot(write % links), now, pause, messages, || Some(times));
        }
        is_busy
    }

    #[test]
    fn messages_are_batched_only_if_frequent_and_the_cpus_are_saturated() {
        assert!(waits(4, 1, [2, 20]));
        assert!(waits(40, 4, [2, 20]), "also when they are already batched");
        assert!(!waits(30, 1, [2, 20]), "few messages");
        assert!(!waits(4, 100, [2, 20]), "so many that they batch by themselves");
        assert!(!waits(4, 1, [2, 0]), "other processes use the CPUs");
        assert!(!waits(4, 1, [15, 20]), "the CPUs are not saturated");
        assert!(!waits_with(2, 4, 1, [2, 20]), "few servers");
        let mut state = State { gap: BATCHED_GAPS.end / 2, ..idle() };
        state.is_busy(PeerSlot(0), Instant::now(), Duration::from_secs(3_600), 1, || None);
        assert!(BATCHED_GAPS.contains(&state.gap), "one pause does not end it");
        assert!(!state.is_batching, "systems that report no CPU times");
        assert!(
            !is_saturated(&CpuTimes::default(), &CpuTimes { idle: 0, all: 0, own: 1 }, START_IDLE_PERCENT),
            "or report only zeros"
        );
    }

    #[test]
    fn the_cpu_time_that_batching_saves_does_not_stop_it() {
        let begin = Instant::now();
        let mut state = State {
            gap: BATCHED_GAPS.end / 2,
            sampled: Some((begin, CpuTimes::default())),
            is_batching: true,
            ..idle()
        };
        let mut sample = |number: u32, idle| {
            let times = CpuTimes { idle, all: u64::from(number) * 100, own: u64::from(number) * 50 };
            (1..3).for_each(|slot| _ = state.servers.insert(PeerSlot(slot)));
            state.is_busy(PeerSlot(0), begin + SAMPLE_INTERVAL * number, BATCHED_GAPS.end / 2, 1, || {
                Some(times)
            })
        };
        assert_eq!([sample(1, 40), sample(2, 40 + 50), sample(3, 90 + 15)], [true, false, false]);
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
