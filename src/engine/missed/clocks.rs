//! Remembers how far the clocks of other servers are ahead, also after these servers have ended (pure).
//!
//! The ticket of a client has a time on the clock of the server that made it. Other servers can convert it even when that server has ended.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::MissedConfig;
use crate::hash::HashMap;
use crate::ids::RunId;

/// The most clocks that are remembered, and that another server can add at once.
const MAX_CLOCKS: usize = 1024;

/// The clock of a server.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Clock {
    /// How far it was ahead of the clock of this server, in microseconds.
    pub(super) ahead_us: i64,
    /// When the server was last known, on the clock of this server.
    pub(super) known_us: i64,
}

/// Clocks are forgotten when no message is left for which they could be needed.
#[derive(Debug, Default)]
pub(super) struct Clocks(Mutex<HashMap<RunId, Clock>>);

impl Clocks {
    /// Adds clocks, and forgets old ones. Each call looks at every remembered clock, so pass all new ones at once.
    pub(super) fn remember(&self, new: impl IntoIterator<Item = (RunId, Clock)>, now_us: i64) {
        let oldest_us = now_us.saturating_sub(MissedConfig::LONGEST.as_micros() as i64);
        let mut clocks = self.0.lock();
        clocks.retain(|_, clock| clock.known_us >= oldest_us);
        for (run, clock) in new {
            let is_newer =
                clocks.get(&run).map_or(clocks.len() < MAX_CLOCKS, |old| old.known_us < clock.known_us);
            if clock.known_us >= oldest_us && is_newer {
                clocks.insert(run, clock);
            }
        }
    }

    /// Adds the clocks that another server remembers, whose own clock is `ahead_us` ahead.
    pub(super) fn learn(&self, clocks: Vec<(RunId, Clock)>, ahead_us: i64, now_us: i64) {
        let converted = clocks.into_iter().take(MAX_CLOCKS).map(|(run, clock)| {
            let known_us = clock.known_us.saturating_sub(ahead_us);
            (run, Clock { ahead_us: clock.ahead_us.saturating_add(ahead_us), known_us })
        });
        self.remember(converted, now_us);
    }

    /// How far the clock of a run was ahead. `None` if it is not remembered.
    pub(super) fn ahead_us(&self, run: RunId) -> Option<i64> {
        Some(self.0.lock().get(&run)?.ahead_us)
    }

    pub(super) fn all(&self) -> Vec<(RunId, Clock)> {
        self.0.lock().iter().map(|(run, clock)| (*run, *clock)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_are_forgotten_when_nobody_needs_them() {
        let (clocks, minute_us) = (Clocks::default(), 60_000_000);
        let remember = |number: u8, known_us, now_us| {
            clocks.remember([(RunId([number; 6]), Clock { ahead_us: 0, known_us })], now_us);
            clocks.all().len()
        };
        assert_eq!([remember(1, 0, 0), remember(2, minute_us, minute_us)], [1, 2]);
        // Another server remembers it for too long.
        assert_eq!(remember(3, -10 * minute_us, minute_us), 2);
        assert_eq!(remember(4, 10 * minute_us, 10 * minute_us), 1);
    }

    #[test]
    fn what_another_server_remembers_is_converted_to_the_own_clock() {
        let (clocks, run) = (Clocks::default(), RunId([1; 6]));
        clocks.learn(vec![(run, Clock { ahead_us: 30, known_us: 100 })], 50, 0);
        assert_eq!((clocks.ahead_us(run), clocks.all()[0].1.known_us), (Some(80), 50));
        assert_eq!(clocks.ahead_us(RunId([2; 6])), None);
    }
}
