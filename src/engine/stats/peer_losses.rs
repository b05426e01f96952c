//! Lost messages by the server at the other end, so that the cluster report can name it and count each loss once (pure).

use std::collections::{BTreeMap, BTreeSet};

use super::samples::LOSING_MS;
use crate::base::ids::{Incarnation, NodeId};

/// The most incarnations that are remembered. The one whose last loss is oldest is forgotten, and its losses may then count twice.
const MAX_PEERS: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct PeerLosses(BTreeMap<(NodeId, Incarnation), Losses>);

#[derive(Debug, Default)]
struct Losses {
    sent: u64,
    received: u64,
    last_received_ms: Option<u64>,
    last_ms: u64,
}

impl PeerLosses {
    /// Records a loss of messages that were `sent` to the peer, or were to be `received` from it.
    pub(crate) fn add(
        &mut self,
        id: &NodeId,
        incarnation: Incarnation,
        sent: u64,
        received: u64,
        now_ms: u64,
    ) {
        let losses = self.0.entry((id.clone(), incarnation)).or_default();
        losses.sent += sent;
        losses.received += received;
        if received > 0 {
            losses.last_received_ms = Some(now_ms);
        }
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

    /// The lost messages for incarnations without a link.
    pub(crate) fn sent_to_unlinked(&self, linked: &BTreeSet<(NodeId, Incarnation)>) -> u64 {
        self.0.iter().filter(|(peer, _)| !linked.contains(*peer)).map(|(_, it)| it.sent).sum()
    }

    /// When a message for this server or for a linked one was last lost.
    pub(crate) fn last_live_ms(&self, linked: &BTreeSet<(NodeId, Incarnation)>) -> Option<u64> {
        self.0
            .iter()
            .filter_map(
                |(peer, it)| if linked.contains(peer) { Some(it.last_ms) } else { it.last_received_ms },
            )
            .max()
    }

    pub(crate) fn received_from(&self, id: &NodeId, incarnation: Incarnation) -> u64 {
        self.0.get(&(id.clone(), incarnation)).map_or(0, |losses| losses.received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_for_an_unlinked_incarnation_are_counted_apart() {
        let id = NodeId::new("a").unwrap();
        let mut losses = PeerLosses::default();
        losses.add(&id, Incarnation(1), 0, 2, 10);
        losses.add(&id, Incarnation(1), 7, 0, 20);
        for (incarnation, expected) in [(1, (0, Some(20))), (2, (7, Some(10)))] {
            let linked = BTreeSet::from([(id.clone(), Incarnation(incarnation))]);
            assert_eq!((losses.sent_to_unlinked(&linked), losses.last_live_ms(&linked)), expected);
        }
    }

    #[test]
    fn the_peer_with_the_oldest_loss_is_forgotten_at_the_limit() {
        let id = NodeId::new("a").unwrap();
        let mut losses = PeerLosses::default();
        (0..=MAX_PEERS as u64).for_each(|number| losses.add(&id, Incarnation(number), 0, 3, number));
        assert_eq!([0, 1].map(|number| losses.received_from(&id, Incarnation(number))), [0, 3]);
        assert_eq!([2_000, 20_000].map(|now_ms| losses.recent(now_ms).count()), [MAX_PEERS, 0]);
    }
}
