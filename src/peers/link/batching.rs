//! Has busy servers write broadcasts at a common beat.
//!
//! Each write wakes a task on another server, whatever its size. Where a room has members on ten servers, that is most of what a message costs.
//! If all servers write at the same moments, each wakes up once for the messages of all others, and writes to its clients together, too. That
//! only pays off if there is no time to spare: otherwise messages would come later, and nothing would be won.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::base::ids::{PeerSlot, Seq};
use crate::peers::peer::Peer;
use crate::platform::{CpuTimes, Platform};
use crate::rooms::peer_set::PeerSet;

/// The time between two beats. Shorter ones save less.
const BEAT: Duration = Duration::from_millis(20);
/// The average time between two messages for a server that waits. With more time, too few come together; with less, they do so by themselves.
const GAPS: Range<Duration> = Duration::from_micros(300)..Duration::from_millis(20);
/// An average is about this many writes long.
const WRITES: u32 = 64;
/// A longer pause counts as this one, so that it does not last in the average.
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// How often a server looks how busy the processors are.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Messages wait when less than this percentage of the processors' time is left, until there is as much as `ENDS`. Waiting saves up to
/// half of the time, so with closer limits it would begin and end all the time: 3 and 20 cost a tenth of the messages in `bench clients`.
const BEGINS: u64 = 8;
const ENDS: u64 = 45;
/// The least percentage of the processors' time that this process takes. If others keep them busy, waiting does not help.
const LEAST_OWN: u64 = 1;
/// The least number of servers that this one writes to. With two, waiting saves a tenth of the time, and can cost a fifth of the messages in
/// `bench clients`.
const LEAST_SERVERS: usize = 3;

/// What a link has written.
pub(super) struct BatchTimer {
    at: Instant,
    last: Seq,
}

impl BatchTimer {
    pub(super) fn new() -> Self {
        Self { at: Instant::now(), last: Seq(0) }
    }

    /// Called when there are broadcasts to write after a pause. On a busy server, waits for the next beat, or until there is something else to
    /// write.
    pub(super) async fn wait(&mut self, load: Option<&CpuLoad>, peer: &Peer) {
        let (now, last) = (Instant::now(), peer.last());
        let before = std::mem::replace(self, Self { at: now, last });
        let messages = u32::try_from(last.0.saturating_sub(before.last.0)).unwrap_or(u32::MAX);
        let Some(load) = load.filter(|_| messages > 0) else { return };
        if load.is_busy(peer.slot, now, now - before.at, messages) {
            let _ = timeout(until_tick(load.platform.wall_clock(), load.beat), peer.wake.notified()).await;
        }
    }
}

/// Uses the wall clock: the beats of [`Clock`](crate::base::clock::Clock::next_tick) differ by the milliseconds that servers take to start.
fn until_tick(now: SystemTime, beat: Duration) -> Duration {
    let since = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    let left = beat.as_nanos() - since % beat.as_nanos();
    Duration::from_nanos(u64::try_from(left).unwrap_or(u64::MAX))
}

/// How busy a server is, for all its links.
pub(crate) struct CpuLoad {
    beat: Duration,
    platform: Arc<dyn Platform>,
    state: Mutex<State>,
}

struct State {
    /// The average time between two messages for the same server.
    gap: Duration,
    /// The last look at the processors.
    looked: Option<(Instant, CpuTimes)>,
    /// The servers that were written to since then.
    servers: PeerSet,
    is_full: bool,
}

impl CpuLoad {
    pub(crate) fn new(platform: Arc<dyn Platform>) -> Self {
        let state = State { gap: LONGEST_PAUSE, looked: None, servers: PeerSet::default(), is_full: false };
        Self { beat: BEAT, platform, state: Mutex::new(state) }
    }

    fn is_busy(&self, to: PeerSlot, now: Instant, pause: Duration, messages: u32) -> bool {
        let processors = || self.platform.cpu_times();
        // Another link may be looking at the processors: nobody waits for that.
        self.state.try_lock().is_some_and(|mut state| state.is_busy(to, now, pause, messages, processors))
    }
}

impl State {
    /// Notes that a link writes this many messages after a pause, and returns whether they should wait for a beat.
    fn is_busy(
        &mut self,
        to: PeerSlot,
        now: Instant,
        pause: Duration,
        messages: u32,
        processors: impl FnOnce() -> Option<CpuTimes>,
    ) -> bool {
        self.gap = self.gap - self.gap / WRITES + pause.min(LONGEST_PAUSE) / messages / WRITES;
        if !GAPS.contains(&self.gap) {
            return false;
        }
        self.servers.insert(to);
        if self.looked.is_none_or(|(looked, _)| now - looked >= LOOK_EVERY) {
            let (before, times) = (self.looked, processors());
            self.looked = Some((now, times.unwrap_or_default()));
            let left = if self.is_full { ENDS } else { BEGINS };
            self.is_full = std::mem::take(&mut self.servers).len() >= LEAST_SERVERS
                && before.zip(times).is_some_and(|((_, before), times)| is_saturated(&before, &times, left));
        }
        self.is_full
    }
}

/// Whether less than `left` percent of the CPU time was left between two readings, and this process has a part in that.
fn is_saturated(before: &CpuTimes, now: &CpuTimes, left: u64) -> bool {
    let all = now.all.saturating_sub(before.all);
    let percent = |now: u64, before: u64| now.saturating_sub(before) * 100 / all;
    // In gVisor, all times of the machine stay 0.
    all > 0 && percent(now.idle, before.idle) < left && percent(now.own, before.own) >= LEAST_OWN
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::Os;

    impl CpuLoad {
        /// Of a server that is busy for the next hour. The next beat is decades away.
        pub(in crate::peers::link) fn full() -> Self {
            let looked = Some((Instant::now() + Duration::from_secs(3_600), CpuTimes::default()));
            let state = State { gap: GAPS.end / 2, looked, is_full: true, ..idle() };
            Self {
                beat: Duration::from_secs(100 * 365 * 86_400),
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

    /// Whether messages wait in the end, if some links have written so many after each pause, the processors had `idle` percent of the time
    /// left, and this process took `own` percent of it.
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
    fn messages_wait_only_if_there_are_many_and_no_time_is_left() {
        assert!(waits(4, 1, [2, 20]));
        assert!(waits(40, 4, [2, 20]), "also when they come together already");
        assert!(!waits(30, 1, [2, 20]), "few messages");
        assert!(!waits(4, 100, [2, 20]), "so many that they always come together");
        assert!(!waits(4, 1, [2, 0]), "others take the time");
        assert!(!waits(4, 1, [15, 20]), "time to spare");
        assert!(!waits_with(2, 4, 1, [2, 20]), "few servers");
        let mut state = State { gap: GAPS.end / 2, ..idle() };
        state.is_busy(PeerSlot(0), Instant::now(), Duration::from_secs(3_600), 1, || None);
        assert!(GAPS.contains(&state.gap), "one pause does not end it");
        assert!(!state.is_full, "systems that do not tell");
        assert!(
            !is_saturated(&CpuTimes::default(), &CpuTimes { idle: 0, all: 0, own: 1 }, BEGINS),
            "or tell only zeros"
        );
    }

    #[test]
    fn what_waiting_saves_does_not_end_it() {
        let begin = Instant::now();
        let mut state =
            State { gap: GAPS.end / 2, looked: Some((begin, CpuTimes::default())), is_full: true, ..idle() };
        let mut look = |number: u32, idle| {
            let times = CpuTimes { idle, all: u64::from(number) * 100, own: u64::from(number) * 50 };
            (1..3).for_each(|slot| _ = state.servers.insert(PeerSlot(slot)));
            state.is_busy(PeerSlot(0), begin + LOOK_EVERY * number, GAPS.end / 2, 1, || Some(times))
        };
        assert_eq!([look(1, 40), look(2, 40 + 50), look(3, 90 + 15)], [true, false, false]);
    }

    #[test]
    fn all_servers_have_the_same_beats() {
        let at = |ms, nanos| {
            until_tick(UNIX_EPOCH + Duration::from_millis(ms) + Duration::from_nanos(nanos), BEAT)
        };
        assert_eq!(at(1_700_000_000_003, 0), Duration::from_millis(17));
        assert_eq!(at(1_700_000_000_019, 999_999), Duration::from_nanos(1));
        assert_eq!(at(1_700_000_000_020, 0), Duration::from_millis(20));
    }
}
