//! Lost messages by the server at the other end, so that the cluster report can name it and count each loss once (pure).

use std::collections::BTreeMap;

use super::samples::LOSING_MS;
use crate::base::ids::{Incarnation, NodeId};

/// The most incarnations that are remembered. The one whose last loss is oldest is forgotten, and its losses may then count twice.
const MAX_PEERS: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct PeerLosses(BTreeMap<(NodeId, Incarnation), Losses>);

#[derive(Debug, Default)]
struct Losses {
    received: u64,
    last_ms: u64,
}

impl PeerLosses {
    /// Records a loss in either direction. `received` is the number of the peer's messages in it.
    pub(crate) fn add(&mut self, id: &NodeId, incarnation: Incarnation, received: u64, now_ms: u64) {
        let losses = self.0.entry((id.clone(), incarnation)).or_default();
        losses.received += received;
        losses.last_ms = now_ms;
        if self.0.len() > MAX_PEERS
            && let Some(oldest) = self.0.iter().min_by_key(|(_, it)| it.last_ms).map(|(key, _)| key.clone())
        {
            self.0.remove(&oldest);
        }
    }

    /// The peers of the current series of losses.
    pub(crate) fn recent(&self, now_ms: u64) -> impl Iterator<Item = &NodeId> {
        // The series is sampled, so it can end up to a second later.
        self.0.iter().filter(move |(_, it)| now_ms < it.last_ms + LOSING_MS + 1_000).map(|((id, _), _)| id)
    }

    pub(crate) fn received_from(&self, id: &NodeId, incarnation: Incarnation) -> u64 {
        self.0.get(&(id.clone(), incarnation)).map_or(0, |losses| losses.received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peer_with_the_oldest_loss_is_forgotten_at_the_limit() {
        let id = NodeId::new("a").unwrap();
        let mut losses = PeerLosses::default();
        (0..=MAX_PEERS as u64).for_each(|number| losses.add(&id, Incarnation(number), 3, number));
        assert_eq!([0, 1].map(|number| losses.received_from(&id, Incarnation(number))), [0, 3]);
        assert_eq!([2_000, 20_000].map(|now_ms| losses.recent(now_ms).count()), [MAX_PEERS, 0]);
    }
}
