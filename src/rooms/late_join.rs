//! The late-join buffer: this server's most recent broadcasts (pure).
//!
//! A join is late if this server learns of it only after sending a broadcast to the room. The new member's server has then missed the
//! broadcast, and receives it from this buffer, at most once. See `docs/design/rooms.md` in the repository.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::base::ids::{PeerSlot, RoomKey};
use crate::quic::wire::Frame;
use crate::rooms::peer_set::PeerSet;
use crate::rooms::{RoomMap, Scope};

/// How much older than a join a late broadcast may appear and still reach the client, in microseconds. While a clock is being slewed, a
/// peer's timestamps are inexact, and a client must not miss a message emitted after its join.
pub(crate) const JOIN_GRACE_US: u64 = 50_000;

/// The memory in bytes for one room of a buffered broadcast, excluding the frame.
pub(crate) const RECORD_BYTES: usize = 200;

/// A broadcast that was not sent to every peer.
#[derive(Debug)]
pub(crate) struct Record {
    /// The broadcast's position in the emit order of all messages from this server.
    pub(crate) number: u64,
    pub(crate) at_us: u64,
    pub(crate) namespace: RoomKey,
    pub(crate) frame: Frame,
    /// Whether the broadcast has only one room, or is for a whole namespace.
    is_single_room: bool,
    /// The peers that no longer need the broadcast.
    sent_to: Mutex<PeerSet>,
}

impl Record {
    pub(crate) fn new(number: u64, at_us: u64, scope: Scope<'_>, frame: Frame, sent_to: PeerSet) -> Self {
        let Scope { namespace, rooms } = scope;
        Self {
            number,
            at_us,
            namespace,
            frame,
            is_single_room: rooms.len() < 2,
            sent_to: Mutex::new(sent_to),
        }
    }

    /// Marks the broadcast as sent to a peer. Returns false if it was already marked.
    fn mark_sent(&self, slot: PeerSlot) -> bool {
        self.sent_to.lock().insert(slot)
    }
}

/// Recent broadcasts to the rooms of one shard, oldest first.
///
/// Inputs: [`add`](Self::add) in chronological order, [`forget_before`](Self::forget_before) for broadcasts that no peer can need, and
/// [`evict_oldest`](Self::evict_oldest) at the memory limit. Outputs: [`find`](Self::find) and [`find_all`](Self::find_all) for broadcasts
/// that a peer has missed.
#[derive(Debug, Default)]
pub(crate) struct LateJoinBuffer {
    /// One entry for each room of a broadcast. Entries are numbered, and numbers are never reused.
    entries: VecDeque<Entry>,
    /// The memory used by the entries.
    pub(crate) bytes: usize,
    /// The number of the first entry.
    first: u64,
    /// The newest entry of each room, even if it was evicted.
    newest: RoomMap<Position>,
    /// Broadcasts before this time have been discarded, because no peer can need them.
    forgotten_us: u64,
    /// The time of the newest broadcast that was evicted at the memory limit.
    evicted_us: Option<u64>,
}

#[derive(Debug)]
struct Entry {
    room: RoomKey,
    /// The previous entry for the same room.
    previous: Option<Position>,
    record: Arc<Record>,
    bytes: usize,
}

/// An entry's number and the time of its broadcast. The entry may no longer exist.
#[derive(Debug, Clone, Copy)]
struct Position {
    entry: u64,
    at_us: u64,
}

/// Whether all missed broadcasts were found. If not, some were evicted at the memory limit.
#[must_use]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Complete(pub(crate) bool);

impl LateJoinBuffer {
    /// Adds a broadcast to a room. `bytes` is its memory cost.
    pub(crate) fn add(&mut self, room: RoomKey, record: &Arc<Record>, bytes: usize) {
        let position = Position { entry: self.first + self.entries.len() as u64, at_us: record.at_us };
        let previous = self.newest.insert(room, position);
        self.entries.push_back(Entry { room, previous, record: Arc::clone(record), bytes });
        self.bytes += bytes;
    }

    /// Appends to `found` the broadcasts to a room since `since_us` that a peer has not received, and marks them as sent to the peer. Older
    /// broadcasts addressed only to this room are marked too, because a later update could otherwise send them out of order.
    pub(crate) fn find(
        &self,
        room: RoomKey,
        since_us: u64,
        slot: PeerSlot,
        found: &mut Vec<Arc<Record>>,
    ) -> Complete {
        let since_us = since_us.max(self.forgotten_us);
        let mut next = self.newest.get(&room).copied();
        while let Some(position) = next {
            let is_wanted = position.at_us >= since_us;
            let index = position.entry.checked_sub(self.first).and_then(|index| usize::try_from(index).ok());
            let Some(entry) = index.and_then(|index| self.entries.get(index)) else {
                return Complete(!is_wanted);
            };
            if is_wanted && entry.record.mark_sent(slot) {
                found.push(Arc::clone(&entry.record));
            } else if !is_wanted && entry.record.is_single_room {
                entry.record.mark_sent(slot);
            }
            next = entry.previous;
        }
        Complete(true)
    }

    /// As [`find`](Self::find), for all rooms of a namespace, or for all rooms if `namespace` is `None`.
    pub(crate) fn find_all(
        &self,
        namespace: Option<RoomKey>,
        since_us: u64,
        slot: PeerSlot,
        found: &mut Vec<Arc<Record>>,
    ) -> Complete {
        let newer = self.entries.iter().rev().take_while(|entry| entry.record.at_us >= since_us);
        for Entry { record, .. } in newer {
            if namespace.is_none_or(|namespace| namespace == record.namespace) && record.mark_sent(slot) {
                found.push(Arc::clone(record));
            }
        }
        Complete(self.evicted_us.is_none_or(|evicted| evicted < since_us))
    }

    /// Discards the broadcasts before `time_us`. Returns the bytes freed.
    pub(crate) fn forget_before(&mut self, time_us: u64) -> usize {
        self.forgotten_us = self.forgotten_us.max(time_us);
        let mut bytes = 0;
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.record.at_us < time_us) {
            if self.newest.get(&entry.room).is_some_and(|newest| newest.entry == self.first) {
                self.newest.remove(&entry.room);
            }
            self.first += 1;
            bytes += entry.bytes;
        }
        if self.evicted_us.take_if(|evicted| *evicted < time_us).is_some() {
            self.newest.retain(|_, position| position.at_us >= time_us);
        }
        if self.entries.capacity() > 1024 && self.entries.len() < self.entries.capacity() / 8 {
            self.entries.shrink_to(self.entries.len() * 2);
            self.newest.shrink_to(self.newest.len() * 2);
        }
        self.bytes -= bytes;
        bytes
    }

    /// Evicts the oldest entry, although a peer may still need it. Returns the bytes freed.
    pub(crate) fn evict_oldest(&mut self) -> Option<usize> {
        let entry = self.entries.pop_front()?;
        self.first += 1;
        self.evicted_us = Some(entry.record.at_us);
        self.bytes -= entry.bytes;
        Some(entry.bytes)
    }

    /// Resets a slot for reuse by another peer, which has received none of the broadcasts.
    pub(crate) fn free(&self, slot: PeerSlot) {
        self.entries.iter().for_each(|entry| _ = entry.record.sent_to.lock().remove(slot));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::Budget;
    use crate::rooms::tests::frame;

    const ROOM: RoomKey = RoomKey(1);
    const OTHER: RoomKey = RoomKey(2);
    const PEER: PeerSlot = PeerSlot(3);

    fn buffer(times: impl IntoIterator<Item = u64>) -> LateJoinBuffer {
        let (mut buffer, frame) = (LateJoinBuffer::default(), frame(0, 0, &Budget::new(usize::MAX)));
        for at_us in times {
            let room = if at_us % 2 == 0 { ROOM } else { OTHER };
            let scope = Scope { namespace: room, rooms: &[room] };
            let record = Record::new(at_us, at_us, scope, frame.clone(), PeerSet::default());
            buffer.add(room, &Arc::new(record), 10);
        }
        buffer
    }

    fn numbers(found: &[Arc<Record>]) -> Vec<u64> {
        found.iter().map(|record| record.number).collect()
    }

    #[test]
    fn a_peer_receives_each_missed_broadcast_once() {
        let mut buffer = buffer(0..10);
        let mut found = Vec::new();
        assert_eq!(buffer.find(ROOM, 4, PEER, &mut found), Complete(true));
        assert_eq!(numbers(&found), [8, 6, 4]);
        assert_eq!(buffer.find(ROOM, 1, PEER, &mut found), Complete(true));
        assert_eq!(found.len(), 3, "2 would come after 8");
        assert_eq!(buffer.find_all(None, 5, PEER, &mut found), Complete(true));
        assert_eq!(numbers(&found), [8, 6, 4, 9, 7, 5]);
        buffer.free(PEER);
        found.clear();
        assert_eq!(buffer.find_all(Some(OTHER), 0, PEER, &mut found), Complete(true));
        assert_eq!(numbers(&found), [9, 7, 5, 3, 1]);
        buffer.free(PEER);
        assert_eq!(buffer.forget_before(7), 70);
        found.clear();
        assert_eq!(buffer.find(ROOM, 0, PEER, &mut found), Complete(true));
        assert_eq!(numbers(&found), [8]);
    }

    #[test]
    fn only_rooms_with_evicted_broadcasts_are_incomplete() {
        let mut buffer = buffer(0..10);
        assert_eq!(buffer.evict_oldest(), Some(10));
        assert_eq!((buffer.evict_oldest(), buffer.evict_oldest()), (Some(10), Some(10)));
        let mut found = Vec::new();
        assert_eq!(buffer.find(OTHER, 2, PEER, &mut found), Complete(true));
        assert_eq!(buffer.find(ROOM, 2, PEER, &mut found), Complete(false));
        assert_eq!(buffer.find(ROOM, 3, PEER, &mut found), Complete(true));
        assert_eq!(buffer.find_all(None, 2, PEER, &mut found), Complete(false));
        assert_eq!(buffer.find_all(None, 3, PEER, &mut found), Complete(true));
        assert_eq!(buffer.forget_before(100), 70);
        assert!(buffer.newest.is_empty() && buffer.evicted_us.is_none());
    }
}
