//! Bounds the packets that a server spends on interest updates, each of which goes to every peer.

use std::time::Duration;

use tokio::time::Instant;

/// The shortest mean interval between two updates. A longer one would save little CPU time, and a client that leaves a new room within
/// the interval misses the broadcasts that wait for the update.
const MIN_INTERVAL: Duration = Duration::from_millis(5);
/// In a larger cluster, the interval is this long for each peer. So no server sends more than 1,000 packets with updates a second.
const PEER_INTERVAL: Duration = Duration::from_millis(1);
/// Well below the 4 s after which a peer that has not reported its joins gets every broadcast.
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// A token bucket for two updates, because a client often joins a room just after it has connected.
#[derive(Debug, Default)]
pub(super) struct UpdateBudget {
    /// When the bucket is full again.
    full: Option<Instant>,
}

impl UpdateBudget {
    /// Charges an update. Returns the pause before the next one.
    pub(super) fn spend(&mut self, peers: usize, now: Instant) -> Duration {
        let due = self.full.map_or(now, |full| full.max(now));
        self.full = Some(due + interval(peers));
        due - now
    }
}

fn interval(peers: usize) -> Duration {
    PEER_INTERVAL.saturating_mul(u32::try_from(peers).unwrap_or(u32::MAX)).clamp(MIN_INTERVAL, MAX_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses of a server that always has a change to announce.
    fn pauses_ms(peers: usize) -> [u128; 4] {
        let (mut budget, mut now) = (UpdateBudget::default(), Instant::now());
        std::array::from_fn(|_| {
            let pause = budget.spend(peers, now);
            now += pause;
            pause.as_millis()
        })
    }

    #[test]
    fn two_updates_leave_at_once_and_further_ones_after_5_ms_or_1_ms_for_each_peer() {
        assert_eq!(pauses_ms(2), [0, 5, 5, 5]);
        assert_eq!(pauses_ms(23), [0, 23, 23, 23]);
        assert_eq!(pauses_ms(1_800), [0, 1_000, 1_000, 1_000]);
    }

    #[test]
    fn no_rhythm_of_joins_exceeds_the_budget_or_waits_for_more_than_the_interval() {
        let start = Instant::now();
        for gap in (0..50).map(Duration::from_millis) {
            let (mut budget, mut now) = (UpdateBudget::default(), start);
            for update in 0..100 {
                let pause = budget.spend(23, now);
                assert!(pause <= interval(23), "{gap:?}");
                now += pause.max(gap * (update % 3));
            }
            assert!(now - start >= 99 * interval(23), "{gap:?}");
        }
    }
}
