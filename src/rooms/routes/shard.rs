//! A shard of the route table.

use crate::base::ids::{PeerSlot, RoomKey};
use crate::rooms::RoomMap;
use crate::rooms::late_join::LateJoinBuffer;
use crate::rooms::peer_set::{PeerSet, bit_position};

/// The number of shards, a power of two.
pub(super) const SHARDS: usize = 64;

/// The shard index for a room. The hash maps select buckets by other bits of the key.
pub(super) fn shard_of(room: RoomKey) -> usize {
    (room.0 >> 40) as usize % SHARDS
}

/// A subset of the rooms, with the peers that have members in them.
#[derive(Debug, Default)]
pub(super) struct Shard {
    /// The peers of each room, as a bit mask. Each map covers 64 peers.
    rooms: Vec<RoomMap<u64>>,
    /// All peers. This field and the next two are the same in all shards.
    pub(super) present: PeerSet,
    /// The peers whose rooms are unknown. They receive every broadcast.
    pub(super) unknown: PeerSet,
    /// The peers that subscribe to every broadcast in a namespace. Usually empty.
    namespaces: Vec<(RoomKey, PeerSet)>,
    pub(super) late_join: LateJoinBuffer,
}

impl Shard {
    /// Adds the peers of a room to `peers`.
    pub(super) fn add_peers(&self, room: RoomKey, peers: &mut PeerSet) {
        for (bank, rooms) in self.rooms.iter().enumerate() {
            peers.add_bank(bank, rooms.get(&room).copied().unwrap_or(0));
        }
    }

    /// Whether any peer has members in a room.
    pub(super) fn is_open(&self, room: RoomKey) -> bool {
        self.rooms.iter().any(|rooms| rooms.contains_key(&room))
    }

    /// Whether a peer has members in a room.
    pub(super) fn has(&self, room: RoomKey, slot: PeerSlot) -> bool {
        let (bank, bit) = bit_position(slot);
        self.rooms.get(bank).and_then(|rooms| rooms.get(&room)).is_some_and(|peers| peers & bit != 0)
    }

    /// Adds the peers that subscribe to every broadcast in a namespace to `peers`.
    pub(super) fn add_peers_of_namespace(&self, namespace: RoomKey, peers: &mut PeerSet) {
        let wanted = self.namespaces.iter().filter(|(key, _)| *key == namespace);
        wanted.for_each(|(_, wanted)| peers.extend(wanted));
    }

    /// Adds a peer to a room. Returns false if it was already present.
    pub(super) fn open(&mut self, room: RoomKey, slot: PeerSlot) -> bool {
        let (bank, bit) = bit_position(slot);
        if bank >= self.rooms.len() {
            self.rooms.resize_with(bank + 1, RoomMap::default);
        }
        let peers = self.rooms[bank].entry(room).or_default();
        let is_new = *peers & bit == 0;
        *peers |= bit;
        is_new
    }

    /// Removes a peer from a room. Returns whether it was present.
    pub(super) fn close(&mut self, room: RoomKey, slot: PeerSlot) -> bool {
        let (bank, bit) = bit_position(slot);
        let Some(rooms) = self.rooms.get_mut(bank) else { return false };
        let Some(peers) = rooms.get_mut(&room) else { return false };
        let was_open = *peers & bit != 0;
        *peers &= !bit;
        if *peers == 0 {
            rooms.remove(&room);
            if rooms.capacity() > 1024 && rooms.len() < rooms.capacity() / 8 {
                rooms.shrink_to(rooms.len() * 2);
            }
        }
        was_open
    }

    /// Subscribes a peer to every broadcast in a namespace.
    pub(super) fn want_all(&mut self, namespace: RoomKey, slot: PeerSlot) {
        let index = self.namespaces.iter().position(|(key, _)| *key == namespace);
        let index = index.unwrap_or_else(|| {
            self.namespaces.push((namespace, PeerSet::default()));
            self.namespaces.len() - 1
        });
        self.namespaces[index].1.insert(slot);
    }

    /// Removes a peer from all rooms and namespaces. Without `has_rooms`, the rooms are skipped, because the peer is in none.
    pub(super) fn forget_rooms(&mut self, slot: PeerSlot, has_rooms: bool) {
        self.namespaces.retain_mut(|(_, peers)| {
            peers.remove(slot);
            !peers.is_empty()
        });
        let (bank, bit) = bit_position(slot);
        if let Some(rooms) = self.rooms.get_mut(bank).filter(|_| has_rooms) {
            rooms.retain(|_, peers| {
                *peers &= !bit;
                *peers != 0
            });
            rooms.shrink_to(rooms.len() * 2);
        }
    }
}
