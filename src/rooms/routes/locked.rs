//! A guard over a set of route table shards. Shards are always locked in ascending order, which prevents deadlocks.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;

use super::Queues;
use super::shard::{Shard, shard_of};
use crate::base::ids::{PeerSlot, RoomKey};
use crate::rooms::Scope;
use crate::rooms::late_join::{Complete, Record};
use crate::rooms::peer_set::PeerSet;

/// Locked shards with their indices, in ascending order.
pub(super) struct Locked<'t>(SmallVec<(usize, MutexGuard<'t, Shard>), 1>);

impl<'t> Locked<'t> {
    /// Locks the shards of some rooms.
    pub(super) fn new(shards: &'t [Mutex<Shard>], rooms: &[RoomKey]) -> Self {
        if let [room] = rooms {
            return Self(SmallVec::from([(shard_of(*room), shards[shard_of(*room)].lock())]));
        }
        let mut numbers: Vec<usize> = rooms.iter().map(|room| shard_of(*room)).collect();
        numbers.sort_unstable();
        numbers.dedup();
        Self(numbers.into_iter().map(|number| (number, shards[number].lock())).collect())
    }

    pub(super) fn all(shards: &'t [Mutex<Shard>]) -> Self {
        Self(shards.iter().map(Mutex::lock).enumerate().collect())
    }

    /// One of the shards, to read fields that are the same in all of them.
    pub(super) fn any(&self) -> &Shard {
        &self.0[0].1
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Shard> {
        self.0.iter_mut().map(|(_, shard)| &mut **shard)
    }

    /// The shard of a room, which must be locked.
    pub(super) fn shard(&self, room: RoomKey) -> &Shard {
        &self.0[self.index_of(room)].1
    }

    pub(super) fn shard_mut(&mut self, room: RoomKey) -> &mut Shard {
        let index = self.index_of(room);
        &mut self.0[index].1
    }

    fn index_of(&self, room: RoomKey) -> usize {
        self.0.binary_search_by_key(&shard_of(room), |(number, _)| *number).unwrap_or_default()
    }

    /// Adds the peers that may have clients for a message to `targets`.
    pub(super) fn add_targets(&self, scope: Scope<'_>, targets: &mut PeerSet) {
        targets.extend(&self.any().unknown);
        self.any().add_peers_of_namespace(scope.namespace, targets);
        scope.keys().iter().for_each(|room| self.shard(*room).add_peers(*room, targets));
    }

    /// Appends to `missed` the broadcasts to `rooms` since `since_us` that a peer has not received.
    pub(super) fn find(
        &self,
        rooms: &[RoomKey],
        since_us: u64,
        slot: PeerSlot,
        missed: &mut Vec<Arc<Record>>,
    ) -> Complete {
        let find = |room: &RoomKey| self.shard(*room).late_join.find(*room, since_us, slot, missed).0;
        Complete(rooms.iter().map(find).fold(true, |all, found| all & found))
    }

    /// Queues the broadcasts since `since_us` that a peer has not received, for one namespace or for all. All shards must be locked.
    pub(super) fn deliver_all(
        &self,
        slot: PeerSlot,
        namespace: Option<RoomKey>,
        since_us: u64,
        queues: &impl Queues,
    ) -> Complete {
        let (mut missed, mut complete) = (Vec::new(), true);
        for (_, shard) in &self.0 {
            complete &= shard.late_join.find_all(namespace, since_us, slot, &mut missed).0;
        }
        deliver(slot, missed, queues);
        Complete(complete)
    }
}

/// Queues broadcasts for a peer that missed them, in emit order.
pub(super) fn deliver(slot: PeerSlot, mut missed: Vec<Arc<Record>>, queues: &impl Queues) {
    missed.sort_unstable_by_key(|record| record.number);
    let mut peer = PeerSet::default();
    peer.insert(slot);
    for record in &missed {
        queues.push(&peer, record.frame.clone(), record.number, Some(record.at_us));
    }
}
