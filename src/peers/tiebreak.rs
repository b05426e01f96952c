//! The tiebreak for simultaneous dials, and the redial backoff (pure). Both servers always choose the same connection.

use crate::base::ids::NodeId;

/// The origin of a connection. It is unique among the connections between the same two server incarnations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dialled {
    /// Whether this server dialled.
    pub(crate) by_us: bool,
    /// The dial counter of the server that dialled.
    pub(crate) nonce: u64,
}

/// Whether a new connection replaces the current one between the same two incarnations. Both servers reach the same result, whichever
/// connection was first.
///
/// The connection that the server with the smaller id has dialled is kept. If one server has dialled both, its later dial is kept. It only
/// dials again if it has lost the first connection, or has two addresses for the same server. Queues belong to the peer and not to the
/// connection, so nothing is lost.
pub(crate) fn replaces(own: &NodeId, peer: &NodeId, current: Dialled, new: Dialled) -> bool {
    if current.by_us == new.by_us { new.nonce > current.nonce } else { new.by_us == (own < peer) }
}

/// The initial delay between two dials of an address, in milliseconds.
const MIN_DELAY_MS: u64 = 100;
/// The maximum delay, in milliseconds. After a network failure it may take this long until servers link again.
const MAX_DELAY_MS: u64 = 2_000;

/// Exponential backoff with jitter for the dials of one address.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Backoff {
    failures: u32,
    /// When to dial next, in milliseconds on the local clock.
    pub(crate) next_ms: u64,
}

impl Backoff {
    /// Schedules the next dial after a failure. `jitter` is a random number below 1. Lower values shorten the delay, down to half.
    pub(crate) fn failed(&mut self, now_ms: u64, jitter: f64) {
        let longest = (MIN_DELAY_MS << self.failures.min(16)).min(MAX_DELAY_MS);
        self.failures = self.failures.saturating_add(1);
        self.next_ms = now_ms + (longest as f64 * (0.5 + jitter / 2.0)) as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids() -> (NodeId, NodeId) {
        (NodeId::new("a").unwrap(), NodeId::new("b").unwrap())
    }

    const OURS: Dialled = Dialled { by_us: true, nonce: 7 };
    const THEIRS: Dialled = Dialled { by_us: false, nonce: 3 };

    #[test]
    fn both_sides_keep_the_same_connection() {
        let (a, b) = ids();
        // Both servers dial at the same time. Whichever connection is first, both keep the one that a has dialled.
        assert!(!replaces(&a, &b, OURS, THEIRS));
        assert!(replaces(&a, &b, THEIRS, OURS));
        assert!(!replaces(&b, &a, THEIRS, OURS));
        assert!(replaces(&b, &a, OURS, THEIRS));
    }

    #[test]
    fn the_later_dial_of_one_side_is_kept_in_any_order() {
        let (a, b) = ids();
        let (early, late) = (Dialled { nonce: 1, ..OURS }, Dialled { nonce: 2, ..OURS });
        assert!(replaces(&a, &b, early, late));
        assert!(!replaces(&a, &b, late, early));
        let (early, late) = (Dialled { nonce: 1, ..THEIRS }, Dialled { nonce: 2, ..THEIRS });
        assert!(replaces(&b, &a, early, late));
        assert!(!replaces(&b, &a, late, early));
    }

    #[test]
    fn the_backoff_doubles_up_to_the_limit() {
        let mut backoff = Backoff::default();
        let mut delays = Vec::new();
        for _ in 0..7 {
            backoff.failed(0, 1.0);
            delays.push(backoff.next_ms);
        }
        assert_eq!(delays, [100, 200, 400, 800, 1600, 2000, 2000]);
        backoff = Backoff::default();
        assert_eq!(backoff.next_ms, 0);
        backoff.failed(1000, 0.0);
        assert_eq!(backoff.next_ms, 1050);
    }
}
