//! Bounds the packets that a server spends on interest updates, each of which goes to every peer.

use std::time::Duration;

use tokio::time::Instant;

use crate::base::clock::{Clock, tick_of_at_least};

/// The shortest mean interval between two updates, which applies up to ten servers. Against 5 ms, it saves 6 % of the CPU time of a connect
/// in `just bench-many-clients`.
const MIN_INTERVAL_MS: u64 = 25;
const SMALL_PEERS: usize = 9;
/// In a larger cluster, the interval is at least this long for each peer. So no server sends more packets than one of ten does: 360 a
/// second. Half of them are acknowledgements, which QUIC delays by at most 25 ms, and so cannot send with the next update.
///
/// With 24 servers, twice this value would save a quarter of the CPU time of a connect, but the first message to a new room would wait
/// twice as long.
const PEER_MS: u64 = 6;
/// Well below the 4 s after which a peer that has not reported its joins gets every broadcast.
const MAX_INTERVAL_MS: u64 = 1_000;

/// A token bucket for two updates, because a client often joins a room just after it has connected.
///
/// Further updates wait for a tick that all servers share, so a server reads those of its peers in fewer wake-ups. With 24 servers, that
/// saves a tenth of the CPU time of a connect.
#[derive(Debug, Default)]
pub(super) struct UpdateBudget {
    /// When the bucket is full again.
    full: Option<Instant>,
}

impl UpdateBudget {
    /// Charges an update. Returns the pause before the next one.
    pub(super) fn spend(&mut self, peers: usize, clock: &Clock, now: Instant) -> Duration {
        let interval = interval(peers);
        let due = self.full.map_or(now, |full| full.max(now));
        self.full = Some(due + interval);
        let tick = clock.next_tick(interval, now);
        if due < tick { Duration::ZERO } else { tick - now }
    }
}

fn interval(peers: usize) -> Duration {
    let ms = if peers <= SMALL_PEERS { MIN_INTERVAL_MS } else { PEER_MS * peers as u64 };
    tick_of_at_least(ms.min(MAX_INTERVAL_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses of a server that always has a change to announce, from this Unix time on.
    fn pauses_ms(peers: usize, wall_clock_ms: u64) -> [u128; 4] {
        let clock = Clock::new(wall_clock_ms * 1000);
        let (mut budget, mut now) = (UpdateBudget::default(), Instant::now());
        std::array::from_fn(|_| {
            let pause = budget.spend(peers, &clock, now);
            now += pause;
            pause.as_millis()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn two_updates_leave_at_once_and_further_ones_on_the_ticks_of_the_cluster() {
        assert_eq!(pauses_ms(2, 0), [0, 25, 25, 25]);
        assert_eq!(pauses_ms(9, 10), [0, 15, 25, 25]);
        assert_eq!(pauses_ms(23, 100), [0, 50, 150, 150]);
        assert_eq!(pauses_ms(23, 7 * 60_000 + 100), [0, 50, 150, 150]);
        assert_eq!(pauses_ms(99, 599), [0, 1, 600, 600]);
        assert_eq!(pauses_ms(800, 0), [0, 1_000, 1_000, 1_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn no_rhythm_of_joins_exceeds_the_budget() {
        let (clock, start) = (Clock::new(0), Instant::now());
        for gap in (0..300).map(Duration::from_millis) {
            let (mut budget, mut now) = (UpdateBudget::default(), start);
            for update in 0..100 {
                now += budget.spend(23, &clock, now).max(gap * (update % 3));
            }
            assert!(now - start >= 98 * interval(23), "{gap:?}");
        }
    }

    #[test]
    fn up_to_180_servers_cost_no_more_packets_than_ten_and_wait_at_most_8_ms_for_each() {
        for peers in SMALL_PEERS + 1..=180 {
            let interval_ms = interval(peers).as_millis() as usize;
            assert!(2 * peers * 1000 / interval_ms <= 360 && interval_ms <= 8 * peers, "{peers} peers");
        }
    }
}
