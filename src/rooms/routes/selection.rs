//! Which peers have the clients that a call selects (pure). Routing errs towards sending. Here, a peer's last report counts, also while it is
//! silent.

use smallvec::SmallVec;

use super::{MAX_EXPECTED, Routes};
use crate::base::ids::{PeerSlot, RoomKey, Seq};
use crate::rooms::peer_set::PeerSet;

/// Selects the peers that are in one of `rooms`, and not in `vacant`.
#[derive(Debug)]
pub(crate) struct Selector {
    pub(crate) rooms: SmallVec<RoomKey, 4>,
    /// The room of the peers without clients in the namespace. They may still hold rooms open for clients that have left.
    pub(crate) vacant: RoomKey,
}

/// Whether a peer has selected clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Members {
    None,
    /// It has not reported its rooms, or has too many.
    Unknown,
    Some,
}

/// The [`Members`] of all peers.
#[derive(Default)]
pub(crate) struct Selection {
    some: PeerSet,
    none: PeerSet,
}

impl Selection {
    pub(crate) fn members(&self, slot: PeerSlot) -> Members {
        match (self.some.contains(slot), self.none.contains(slot)) {
            (true, _) => Members::Some,
            (false, true) => Members::None,
            (false, false) => Members::Unknown,
        }
    }
}

impl Routes {
    pub(crate) fn select(&self, selector: &Selector) -> Selection {
        let keys: SmallVec<RoomKey, 5> = selector.rooms.iter().copied().chain([selector.vacant]).collect();
        let (peers, shards) = (self.peers.lock(), self.lock(&keys));
        let mut selection = Selection::default();
        for (&slot, peer) in peers.iter() {
            let is_in = |room: &RoomKey| {
                let is_reported = shards.shard(*room).has(*room, slot) && !peer.expected.contains_key(room);
                is_reported || peer.promised.contains_key(room)
            };
            if selector.rooms.iter().any(is_in) && !is_in(&selector.vacant) {
                selection.some.insert(slot);
            } else if peer.has_snapshot && peer.promised.len() < MAX_EXPECTED {
                selection.none.insert(slot);
            }
        }
        selection
    }

    /// Records that a join command with the frame `seq` has selected clients of a peer. They count as members of the rooms until the peer has
    /// applied the command, and reports its rooms itself. At the limit, all its rooms count as unknown.
    pub(crate) fn promise(&self, slot: PeerSlot, rooms: &[RoomKey], seq: Seq) {
        let mut peers = self.peers.lock();
        let Some(peer) = peers.get_mut(&slot) else { return };
        let space = MAX_EXPECTED.saturating_sub(peer.promised.len());
        peer.promised.extend(rooms.iter().take(space).map(|room| (*room, seq)));
    }
}
