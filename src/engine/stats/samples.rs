//! A sliding window of counter samples, for message rates and recent losses (pure).

use std::collections::VecDeque;

/// The sampling interval.
const SAMPLE_MS: u64 = 1_000;
/// Rates are averages over this time.
const RATE_MS: u64 = 5_000;
/// A server counts as losing messages until it has lost none for this long.
pub(super) const LOSING_MS: u64 = 10_000;

/// The counter values at one point in time, cumulative since startup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sample {
    pub(crate) at_ms: u64,
    pub(crate) emits: u64,
    pub(crate) delivered: u64,
    /// Frames that were lost between servers.
    pub(crate) lost: u64,
    /// Messages that were dropped on the way to clients.
    pub(crate) dropped: u64,
    /// Replays that were incomplete.
    pub(crate) incomplete: u64,
}

/// A series of losses with pauses of less than [`LOSING_MS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Losses {
    pub(crate) first_ms: u64,
    pub(crate) last_ms: u64,
    pub(crate) frames: u64,
}

impl Losses {
    pub(crate) fn goes_on(&self, now_ms: u64) -> bool {
        now_ms < self.last_ms + LOSING_MS
    }
}

#[derive(Debug, Default)]
pub(crate) struct Samples {
    /// The oldest first. Only that one can be older than [`RATE_MS`].
    kept: VecDeque<Sample>,
    /// For lost messages, dropped messages and incomplete replays: the last count, and the last series.
    losses: [(u64, Option<Losses>); 3],
}

impl Samples {
    /// Records the current counts. Called periodically, and before the getters.
    pub(crate) fn add(&mut self, now: Sample) {
        for ((before, series), count) in self.losses.iter_mut().zip([now.lost, now.dropped, now.incomplete]) {
            if count > *before {
                *series = series.filter(|losses| losses.goes_on(now.at_ms));
                let losses = series.get_or_insert(Losses { first_ms: now.at_ms, last_ms: 0, frames: 0 });
                losses.last_ms = now.at_ms;
                losses.frames += count - *before;
                *before = count;
            }
        }
        if self.kept.back().is_none_or(|last| now.at_ms >= last.at_ms + SAMPLE_MS) {
            self.kept.push_back(now);
        }
        while self.kept.get(1).is_some_and(|second| second.at_ms + RATE_MS <= now.at_ms) {
            self.kept.pop_front();
        }
    }

    /// Emits per second and deliveries per second, up to `now`.
    pub(crate) fn rates(&self, now: Sample) -> [f64; 2] {
        let first = self.kept.front().copied().unwrap_or_default();
        let seconds = now.at_ms.saturating_sub(first.at_ms).max(SAMPLE_MS) as f64 / 1000.0;
        [now.emits.saturating_sub(first.emits), now.delivered.saturating_sub(first.delivered)]
            .map(|count| (count as f64 / seconds * 10.0).round() / 10.0)
    }

    /// The last series of lost messages, of dropped messages and of incomplete replays.
    pub(crate) fn losses(&self) -> [Option<Losses>; 3] {
        self.losses.map(|(_, series)| series)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_the_last_seconds_and_losses_end_after_a_pause() {
        let mut samples = Samples::default();
        let at = |at_ms: u64| {
            let lost =
                [(20_000, 3), (25_000, 4)].iter().filter(|(when, _)| at_ms >= *when).map(|it| it.1).sum();
            Sample { at_ms, emits: at_ms.min(20_000) / 10, delivered: at_ms / 100, lost, ..Sample::default() }
        };
        for at_ms in (0..40_000).step_by(200) {
            samples.add(at(at_ms));
            assert!(samples.kept.len() <= 7);
            let losses = samples.losses()[0]
                .filter(|it| it.goes_on(at_ms))
                .map(|losses| (losses.first_ms, losses.frames));
            match at_ms {
                19_000 => assert_eq!((samples.rates(at(at_ms)), losses), ([100.0, 10.0], None)),
                34_800 => assert_eq!((samples.rates(at(at_ms)), losses), ([0.0, 10.0], Some((20_000, 7)))),
                35_000 => assert_eq!(losses, None),
                _ => {}
            }
        }
    }
}
