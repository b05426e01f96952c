//! Spreads the keys over the servers (pure): who takes a free key, and how many live ones a holder gives up.
//!
//! Invariant: a holder gives a key up only if it would not take that key again. Any server that does take it has at least two keys fewer.
//! So each move levels the counts, and the moves end.

use crate::base::ids::InstanceId;
use crate::engine::rebalance::rule::SETTLE_MS;

/// A server is clearly emptier than another one from this difference on, and from this part of the mean.
const MIN_GAP: usize = 5;
const GAP_DIVISOR: usize = 6;
/// A holder gives up this part of its keys above the mean at each step.
const STEP_DIVISOR: usize = 30;
const STEP_MS: u64 = 2_000;

/// The numbers of keys on this server, and on the others that take requests.
pub(super) struct Counts {
    pub(super) own: usize,
    pub(super) others: Vec<(InstanceId, usize)>,
}

impl Counts {
    /// The servers that take free keys in the place of this one.
    pub(super) fn emptier(&self) -> impl Iterator<Item = InstanceId> {
        self.emptier_at(self.own)
    }

    fn emptier_at(&self, own: usize) -> impl Iterator<Item = InstanceId> {
        let mean = self.mean_at(own);
        let gap = MIN_GAP.max(mean / GAP_DIVISOR);
        let is_emptier = move |keys: usize| own >= mean && keys <= mean && keys + gap <= own;
        self.others.iter().filter(move |(_, keys)| is_emptier(*keys)).map(|(server, _)| *server)
    }

    /// Rounded up.
    fn mean_at(&self, own: usize) -> usize {
        (own + self.others.iter().map(|(_, keys)| keys).sum::<usize>()).div_ceil(self.others.len() + 1)
    }

    fn surplus_step(&self) -> usize {
        let step = self.own.saturating_sub(self.mean_at(self.own)).div_ceil(STEP_DIVISOR);
        if self.emptier_at(self.own - step).next().is_some() { step } else { 0 }
    }
}

/// Decides when live keys move.
#[derive(Default)]
pub(super) struct Mover {
    servers: Vec<InstanceId>,
    /// No key moves before this time.
    due_ms: u64,
}

impl Mover {
    /// How many keys to release now. `is_moving` tells whether releases of the last step still run.
    pub(super) fn tick(
        &mut self,
        counts: &Counts,
        is_healthy: bool,
        is_moving: impl FnOnce() -> bool,
        now_ms: u64,
    ) -> usize {
        let servers: Vec<_> = counts.others.iter().map(|(server, _)| *server).collect();
        if !is_healthy || self.servers != servers {
            (self.servers, self.due_ms) = (servers, now_ms + SETTLE_MS);
        }
        if now_ms < self.due_ms {
            return 0;
        }
        self.due_ms = now_ms + STEP_MS;
        if is_moving() { 0 } else { counts.surplus_step() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{Incarnation, NodeId};

    fn server(number: usize) -> InstanceId {
        InstanceId::new(&NodeId::new(format!("s{number}")).unwrap(), Incarnation(1))
    }

    fn counts_of(own: usize, all: &[usize]) -> Counts {
        let others = all.iter().enumerate().filter(|(number, _)| *number != own);
        Counts { own: all[own], others: others.map(|(number, keys)| (server(number), *keys)).collect() }
    }

    #[test]
    fn a_free_key_stays_unless_this_server_has_its_share_and_another_clearly_less() {
        let cases: [(&[usize], &[usize]); 7] = [
            (&[4, 0], &[]),
            (&[5, 0], &[1]),
            (&[1000, 900], &[]),
            (&[1000, 800], &[1]),
            (&[10, 0, 90], &[]),
            (&[90, 30, 0, 60], &[1, 2]),
            (&[7], &[]),
        ];
        for (all, expected) in cases {
            let expected: Vec<_> = expected.iter().copied().map(server).collect();
            assert_eq!(Vec::from_iter(counts_of(0, all).emptier()), expected, "{all:?}");
        }
    }

    /// The load balancer sends each client to the next server, which may pass its key on.
    #[test]
    fn live_keys_level_out_within_five_minutes_and_then_stay() {
        let starts: [&[usize]; 5] =
            [&[120, 0], &[90, 30, 0], &[51, 28, 23, 18, 0], &[30, 30, 30, 30, 0], &[20_000, 0, 0]];
        for start in starts {
            let (mut all, mut next, mut last_move_ms) = (start.to_vec(), 0, 0);
            let mut movers: Vec<_> = all.iter().map(|_| Mover::default()).collect();
            for now_ms in (0..600_000).step_by(100) {
                for (own, mover) in movers.iter_mut().enumerate() {
                    let released = mover.tick(&counts_of(own, &all), true, || false, now_ms);
                    assert!(released == 0 || now_ms >= SETTLE_MS);
                    all[own] -= released;
                    for _ in 0..released {
                        (next, last_move_ms) = ((next + 1) % all.len(), now_ms);
                        let emptier = counts_of(next, &all).emptier().last();
                        let taker = (0..all.len()).find(|it| Some(server(*it)) == emptier).unwrap_or(next);
                        all[taker] += 1;
                    }
                }
            }
            let mean = start.iter().sum::<usize>() / start.len();
            assert!(all.iter().all(|keys| keys.abs_diff(mean) * 5 <= mean), "{start:?} became {all:?}");
            assert!(last_move_ms < 300_000, "{start:?} moved a key after {last_move_ms} ms");
        }
    }

    #[test]
    fn no_key_moves_until_the_cluster_has_been_healthy_and_unchanged_for_a_while() {
        let (mut mover, two, three) = (Mover::default(), counts_of(0, &[60, 0]), counts_of(0, &[60, 0, 0]));
        assert_eq!(mover.tick(&two, true, || false, 0), 0);
        assert_eq!(mover.tick(&three, true, || false, SETTLE_MS), 0);
        assert_eq!(mover.tick(&three, false, || false, 2 * SETTLE_MS), 0);
        assert_eq!(mover.tick(&three, true, || false, 3 * SETTLE_MS - 1), 0);
        assert_eq!(mover.tick(&three, true, || true, 3 * SETTLE_MS), 0);
        assert_eq!(mover.tick(&three, true, || false, 3 * SETTLE_MS + STEP_MS), 2);
        assert_eq!(mover.tick(&three, true, || false, 3 * SETTLE_MS + 2 * STEP_MS - 1), 0);
    }
}
