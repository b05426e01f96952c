//! The record of what was done to a simulated cluster, against which its health reports are judged (pure).

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

const FOREVER: Duration = Duration::from_secs(1 << 32);

/// Latency, reordering, duplicates, load and clock drift are not listed, because they excuse no problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    Cut {
        from: usize,
        to: usize,
    },
    Loss {
        from: usize,
        to: usize,
    },
    /// The bandwidth is limited.
    Narrow {
        from: usize,
        to: usize,
    },
    Stall(usize),
    ClockJump(usize),
    /// The wall clock is behind, so the server starts with an incarnation that the others refuse.
    ClockBack(usize),
    /// Lasts until the server starts again.
    Crash(usize),
    /// A graceful shutdown, which does not count as a failure. Lasts until the server starts again.
    Leave(usize),
}

impl Cause {
    pub(super) fn touches(self, server: usize) -> bool {
        match self {
            Self::Cut { from, to } | Self::Loss { from, to } | Self::Narrow { from, to } => {
                from == server || to == server
            }
            Self::Stall(own)
            | Self::ClockJump(own)
            | Self::ClockBack(own)
            | Self::Crash(own)
            | Self::Leave(own) => own == server,
        }
    }

    /// Whether running servers may not hear each other.
    pub(super) fn silences(self) -> bool {
        matches!(self, Self::Cut { .. } | Self::Loss { .. } | Self::Stall(_) | Self::ClockJump(_))
    }
}

#[derive(Default)]
pub(super) struct Faults(BTreeMap<Cause, Vec<Range<Duration>>>);

impl Faults {
    pub(super) fn set(&mut self, cause: Cause, is_on: bool, now: Duration) {
        let current =
            self.0.get_mut(&cause).and_then(|periods| periods.last_mut()).filter(|it| it.end == FOREVER);
        match current {
            Some(period) if !is_on => period.end = now,
            None if is_on => self.0.entry(cause).or_default().push(now..FOREVER),
            _ => {}
        }
    }

    pub(super) fn started(&mut self, server: usize, now: Duration) {
        self.set(Cause::Crash(server), false, now);
        self.set(Cause::Leave(server), false, now);
    }

    /// The periods that overlap `time`, extended into the past by `before`.
    pub(super) fn during(
        &self,
        time: &Range<Duration>,
        before: Duration,
    ) -> impl Iterator<Item = (Cause, &Range<Duration>)> {
        let all = self.0.iter().flat_map(|(cause, periods)| periods.iter().map(|period| (*cause, period)));
        all.filter(move |(_, period)| period.start <= time.end && time.start <= period.end + before)
    }

    pub(super) fn any(&self, time: &Range<Duration>, before: Duration, test: impl Fn(Cause) -> bool) -> bool {
        self.during(time, before).any(|(cause, _)| test(cause))
    }
}
