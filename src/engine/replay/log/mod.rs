//! The replay log: the recent messages of all namespaces, and a record of those that it has dropped (pure).
//!
//! Invariant: a message never leaves the log without a [`Loss`] that covers it. The loss stays in its list at first, and moves to
//! [`Losses`] when the list goes.

pub(super) mod emitters;
mod losses;

use std::collections::{BinaryHeap, VecDeque, vec_deque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use self::losses::Losses;
use super::CHECKPOINT_MS;
use super::clock::Stamp;
use super::offset::{Encoded, Offset};
use super::range::{Floor, ReplayRange};
use super::room_id::{Digest, Named};
use super::verdict::{Incomplete, Loss};
use crate::base::ids::{InstanceId, RoomKey};
use crate::quic::wire::{PayloadKind, list};
use crate::rooms::RoomMap;

/// How long an empty list stays after its last message has expired, so that a backfill does not bring the message back.
const EMPTY_LIST_MS: i64 = 35_000;
/// At the limit, this fraction of the memory is evicted at once, because finding the largest rooms visits all of them.
const EVICTED_PART: usize = 64;
/// The average allocator overhead per block.
const MALLOC_BYTES: usize = 16;
/// The memory of a message without its payload: the entry with its counters, and the block that shares the payload.
const ENTRY_BYTES: usize = size_of::<Entry>() + 16 + 3 * MALLOC_BYTES;
/// The memory of a message in a list, which is three quarters full on average.
const SLOT_BYTES: usize = 12;
/// The memory of a room with one list: its slot in a table that is about half full, and the smallest queue.
const LIST_BYTES: usize = 7 * size_of::<(RoomKey, RoomLog)>() / 4 + 32 + MALLOC_BYTES;

/// A logged broadcast.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Message {
    pub(crate) offset: Offset,
    /// The emit time. A server's offset contains it; for an emitter's message, the receiving server estimates it.
    pub(crate) stamp: Stamp,
    /// By when the message had reached a server. For an emitter's message, that can be long after `stamp`. It travels as an age.
    #[serde(skip)]
    pub(crate) arrival: Stamp,
    /// The keys of the rooms, or of the namespace if the message is for all its clients. Both lists are [sorted](Self::sorted).
    #[serde(deserialize_with = "list::read")]
    pub(crate) rooms: SmallVec<u64, 1>,
    #[serde(deserialize_with = "list::read")]
    pub(crate) except: SmallVec<u64, 1>,
    /// A hash of the id of the client that has sent the message, and does not get it. 0 if there is none.
    pub(crate) sender: u64,
    pub(crate) kind: PayloadKind,
    #[serde(deserialize_with = "list::read")]
    pub(crate) attachments: SmallVec<u32, 4>,
    /// The event without its offset, in a buffer of exactly its size.
    pub(crate) payload: Bytes,
    /// They travel as a part of their own.
    #[serde(skip)]
    pub(crate) digests: Digests,
}

/// The rooms and the sender of a [`Message`], without collisions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Digests {
    #[serde(deserialize_with = "list::read")]
    pub(crate) rooms: SmallVec<Digest, 1>,
    #[serde(deserialize_with = "list::read")]
    pub(crate) except: SmallVec<Digest, 0>,
    /// The room of the sender's id.
    pub(crate) sender: Digest,
}

impl Message {
    /// The rooms whose members get it.
    pub(crate) fn named(&self) -> Named<'_> {
        Named { keys: &self.rooms, digests: Some(&self.digests.rooms) }
    }

    /// The rooms whose members do not get it.
    pub(crate) fn excepted(&self) -> Named<'_> {
        Named { keys: &self.except, digests: Some(&self.digests.except) }
    }

    /// See [`ReplayRange::may_read`].
    pub(crate) fn is_readable_in(&self, range: &ReplayRange) -> bool {
        range.may_read(self.offset.origin, self.stamp)
    }

    pub(crate) fn encoded(&self) -> Encoded<'_> {
        Encoded { kind: self.kind, attachments: &self.attachments, payload: &self.payload }
    }

    pub(crate) fn rooms(&self) -> impl Iterator<Item = RoomKey> {
        self.rooms.iter().map(|room| RoomKey(*room))
    }

    /// Prepares a new message for [`Named`].
    pub(crate) fn sorted(mut self) -> Self {
        self.rooms.sort_unstable();
        self.except.sort_unstable();
        self.digests.rooms.sort_unstable();
        self.digests.except.sort_unstable();
        self
    }

    pub(crate) fn bytes(&self) -> usize {
        fn spilled<T, const N: usize>(list: &SmallVec<T, N>) -> usize {
            if list.spilled() { size_of::<T>() * list.capacity() + MALLOC_BYTES } else { 0 }
        }
        let Self { rooms, except, digests, payload, .. } = self;
        let lists = spilled(rooms) + spilled(except) + spilled(&digests.rooms) + spilled(&digests.except);
        ENTRY_BYTES + payload.len() + lists
    }

    pub(crate) fn loss(&self, reason: Incomplete) -> Loss {
        Loss { stamp: self.arrival, offset: Some(self.offset), reason }
    }
}

/// A message in the log.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) message: Message,
    /// When it was emitted, on the monotonic clock of this server. Negative before the start of the server.
    pub(crate) at_ms: i64,
    /// Counts the messages in the order in which this log has got them.
    pub(crate) number: u64,
    /// The number of rooms that still list it.
    lists: AtomicU32,
}

impl Entry {
    fn is_in_all_rooms(&self) -> bool {
        self.lists.load(Ordering::Relaxed) as usize == self.message.rooms.len()
    }

    /// A message that some members do not get moves no cursor of theirs. It stays until their position has passed it, too.
    fn expires_from_ms(&self) -> i64 {
        let is_for_all = self.message.sender == 0 && self.message.except.is_empty();
        self.at_ms + if is_for_all { 0 } else { CHECKPOINT_MS.cast_signed() }
    }
}

/// The messages of one origin to one room, in the order of their numbers.
#[derive(Debug)]
pub(crate) struct List {
    pub(crate) origin: InstanceId,
    entries: VecDeque<Arc<Entry>>,
    /// The highest number that the list has had. Reading it from the last entry would cost two cache misses for each new message.
    highest: u64,
    /// The newest message that was dropped, and its [`Entry::at_ms`].
    dropped: Option<(Loss, i64)>,
}

impl List {
    /// The messages after a cursor and above a floor.
    pub(crate) fn after(&self, cursor: Option<u64>, floor: Floor) -> vec_deque::Iter<'_, Arc<Entry>> {
        // Arrivals need not grow with the numbers, but a client that needs no message of an origin needs no earlier one either.
        let is_old = |entry: &Arc<Entry>| {
            let Message { offset, arrival, .. } = entry.message;
            Some(offset.number) <= cursor || floor.covers(offset, arrival)
        };
        self.entries.range(self.entries.partition_point(is_old)..)
    }

    /// The newest message that the list has ever had.
    pub(crate) fn newest(&self) -> Option<Offset> {
        self.entries.back().map(|entry| entry.message.offset).max(self.dropped_until())
    }

    /// For an emitter: by when the newest message had reached a server.
    pub(crate) fn emitter_arrival(&self) -> Option<Stamp> {
        let newest = self
            .entries
            .back()
            .map(|entry| entry.message.arrival)
            .max(self.dropped.map(|(loss, _)| loss.stamp));
        newest.filter(|_| self.newest().is_some_and(|offset| offset.stamp().is_none()))
    }

    fn dropped_until(&self) -> Option<Offset> {
        self.dropped.and_then(|(loss, _)| loss.offset)
    }

    fn record(&mut self, loss: Loss, at_ms: i64) {
        let stamp = self.dropped.map_or(Stamp::ZERO, |(before, _)| before.stamp).max(loss.stamp);
        let offset = self.dropped_until().max(loss.offset);
        self.dropped = Some((Loss { stamp, offset, ..loss }, at_ms));
    }
}

#[derive(Debug, Default)]
struct RoomLog {
    lists: SmallVec<List, 1>,
    /// The memory of its messages, each counted in full.
    bytes: usize,
}

/// Inputs: [`add`](Self::add), [`add_loss`](Self::add_loss), and regularly [`expire`](Self::expire) and
/// [`age_losses`](Self::age_losses). Outputs: [`lists`](Self::lists) and [`losses`](Self::losses) of a room.
#[derive(Debug, Default)]
pub(crate) struct ReplayLog {
    rooms: RoomMap<RoomLog>,
    old_losses: Losses,
    /// The last [`Entry::number`].
    added: u64,
    pub(crate) bytes: usize,
    pub(crate) limit: usize,
    /// A client with a position from this stamp on gets no replay of a message that excludes a room.
    pub(crate) last_except: Stamp,
    /// Broadcasts to a whole namespace go to every server. This log has had all of them after this stamp.
    pub(crate) whole_after: Stamp,
    /// The [`Entry::at_ms`] of the newest message that was evicted.
    pub(crate) evicted_until_ms: Option<i64>,
    /// The newest message to some rooms that this server itself has recorded as lost, or as unkept while one of them had a member here.
    pub(crate) last_own_loss: Stamp,
}

impl ReplayLog {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Adds a message. Returns it, and whether it is new. The caller delivers it before the next [`evict`](Self::evict).
    pub(crate) fn add(&mut self, message: Message, at_ms: i64) -> (Arc<Entry>, bool) {
        let (offset, bytes) = (message.offset, message.bytes());
        if !message.except.is_empty() {
            // Positions do not cover the messages of emitters.
            let kept_us = if offset.stamp().is_some() {
                0
            } else {
                2 * super::MissedConfig::LONGEST.as_secs() * 1_000_000
            };
            self.last_except = self.last_except.max(message.arrival.plus_us(kept_us));
        }
        self.added += 1;
        let entry = Arc::new(Entry { message, at_ms, number: self.added, lists: AtomicU32::new(0) });
        let (mut lists, mut is_known) = (0, false);
        for room in entry.message.rooms() {
            let (list, room_bytes) = self.list(room, offset.origin);
            let index = if list.highest < offset.number {
                list.highest = offset.number;
                Err(list.entries.len())
            } else {
                list.entries.binary_search_by_key(&offset, |other| other.message.offset)
            };
            match index {
                // Each backfill for a follower brings the same message again.
                Ok(index) if lists == 0 && list.entries[index].is_in_all_rooms() => {
                    return (Arc::clone(&entry), false);
                }
                Ok(index) => is_known |= !Arc::ptr_eq(&list.entries[index], &entry),
                Err(index) => {
                    list.entries.insert(index, Arc::clone(&entry));
                    *room_bytes += bytes;
                    lists += 1;
                }
            }
        }
        entry.lists.store(lists, Ordering::Relaxed);
        if lists > 0 {
            self.bytes += bytes + lists as usize * SLOT_BYTES;
        }
        (entry, !is_known)
    }

    pub(crate) fn contains(&self, message: &Message) -> bool {
        let mut lists =
            message.rooms().flat_map(|room| self.lists(room)).filter(|it| it.origin == message.offset.origin);
        lists.any(|list| list.entries.binary_search_by_key(&message.offset, |it| it.message.offset).is_ok())
    }

    /// Whether the log has had a message to a room, or a newer one of its origin.
    pub(crate) fn has_reached(&self, room: RoomKey, offset: Offset) -> bool {
        let listed = self.lists(room).iter().filter_map(List::newest);
        let mut newest = listed.chain(self.old_losses.of(room).filter_map(|loss| loss.offset));
        newest.any(|it| it.origin == offset.origin && it.number >= offset.number)
    }

    /// Whether the log has had a message, or a newer one of its origin, and has dropped it.
    pub(crate) fn has_dropped(&self, message: &Message) -> bool {
        let is_past = |list: &List| {
            list.origin == message.offset.origin && list.dropped_until() >= Some(message.offset)
        };
        message.rooms().all(|room| self.lists(room).iter().any(is_past))
    }

    /// Records a message that was never in this log.
    pub(crate) fn add_loss(&mut self, room: RoomKey, loss: Loss) {
        self.old_losses.add(room, loss);
    }

    pub(crate) fn rooms(&self) -> impl Iterator<Item = RoomKey> {
        self.rooms.keys().copied()
    }

    pub(crate) fn lists(&self, room: RoomKey) -> &[List] {
        self.rooms.get(&room).map_or(&[], |room| &room.lists)
    }

    pub(crate) fn losses(&self, room: RoomKey) -> impl Iterator<Item = Loss> {
        self.listed_losses(room).chain(self.old_losses.of(room))
    }

    /// The losses of all rooms, for a handover.
    pub(crate) fn all_losses(&self) -> impl Iterator<Item = (RoomKey, Loss)> {
        let listed = self.rooms().flat_map(|room| self.listed_losses(room).map(move |loss| (room, loss)));
        self.old_losses.all().chain(listed)
    }

    /// The rooms to which a server may have emitted after a stamp, each with its newest messages. `None` if a record has lost its room.
    pub(crate) fn rooms_of(&self, server: InstanceId, after: Stamp) -> Option<Vec<(RoomKey, Loss)>> {
        let newest = |list: &List| Some(list.entries.back()?.message.loss(Incomplete::Lost));
        let logged = self
            .rooms()
            .flat_map(|room| self.lists(room).iter().filter_map(newest).map(move |it| (room, it)));
        let may_be_own = |loss: &Loss| loss.offset.is_none_or(|it| server.origins().contains(&it.origin));
        let rooms =
            logged.chain(self.all_losses()).filter(|(_, loss)| loss.stamp > after && may_be_own(loss));
        rooms.map(|(room, loss)| (room.0 >= losses::BUCKETS).then_some((room, loss))).collect()
    }

    fn listed_losses(&self, room: RoomKey) -> impl Iterator<Item = Loss> {
        self.lists(room).iter().filter_map(|list| Some(list.dropped?.0))
    }

    /// Drops the messages that were emitted before a time.
    pub(crate) fn expire(&mut self, before_ms: i64) {
        let Self { rooms, old_losses, bytes, .. } = self;
        rooms.retain(|key, room| {
            for index in 0..room.lists.len() {
                while room.lists[index]
                    .entries
                    .front()
                    .is_some_and(|entry| entry.expires_from_ms() < before_ms)
                {
                    *bytes -= room.drop_first(index, Incomplete::Expired);
                }
            }
            *bytes -= room.fold(*key, old_losses, before_ms - EMPTY_LIST_MS);
            !room.lists.is_empty()
        });
        if rooms.len() < rooms.capacity() / 4 {
            rooms.shrink_to_fit();
        }
    }

    /// See [`Losses::age`].
    pub(crate) fn age_losses(&mut self, now: Stamp) {
        self.old_losses.age(now);
    }

    /// Above the limit, evicts the oldest messages from the largest rooms.
    pub(crate) fn evict(&mut self) {
        if self.bytes <= self.limit {
            return;
        }
        let target = self.limit - self.limit / EVICTED_PART;
        // Lists without messages go first if they take much of the memory, as with many rooms that have one message each.
        let idle =
            self.rooms.values().flat_map(|room| &room.lists).filter(|list| list.entries.is_empty()).count();
        if idle * LIST_BYTES > self.limit / 8 {
            let Self { rooms, old_losses, bytes, .. } = self;
            rooms.retain(|key, room| {
                *bytes -= room.fold(*key, old_losses, i64::MAX);
                !room.lists.is_empty()
            });
        }
        let mut largest: BinaryHeap<_> = self.rooms.iter().map(|(key, room)| (room.bytes, key.0)).collect();
        while self.bytes > target
            && let Some((1.., key)) = largest.pop()
            && let Some(room) = self.rooms.get_mut(&RoomKey(key))
        {
            let first = |(index, list): (usize, &List)| Some((list.entries.front()?.at_ms, index));
            let Some((at_ms, oldest)) = room.lists.iter().enumerate().filter_map(first).min() else {
                continue;
            };
            self.evicted_until_ms = self.evicted_until_ms.max(Some(at_ms));
            self.bytes -= room.drop_first(oldest, Incomplete::Evicted);
            largest.push((room.bytes, key));
        }
    }

    /// The list, and the size of its room.
    fn list(&mut self, room: RoomKey, origin: InstanceId) -> (&mut List, &mut usize) {
        let RoomLog { lists, bytes } = self.rooms.entry(room).or_default();
        let index = lists.iter().position(|list| list.origin == origin).unwrap_or_else(|| {
            lists.push(List { origin, entries: VecDeque::new(), highest: 0, dropped: None });
            self.bytes += LIST_BYTES;
            lists.len() - 1
        });
        (&mut lists[index], bytes)
    }
}

impl RoomLog {
    /// Drops the oldest message of a list. Returns the memory that is freed.
    fn drop_first(&mut self, index: usize, reason: Incomplete) -> usize {
        let list = &mut self.lists[index];
        let Some(entry) = list.entries.pop_front() else { return 0 };
        if list.entries.len() <= list.entries.capacity() / 4 {
            list.entries.shrink_to(2 * list.entries.len());
        }
        list.record(entry.message.loss(reason), entry.at_ms);
        self.bytes -= entry.message.bytes();
        let is_last = entry.lists.fetch_sub(1, Ordering::Relaxed) == 1;
        SLOT_BYTES + if is_last { entry.message.bytes() } else { 0 }
    }

    /// Moves the losses of empty lists into the table, if they are from before a time. Returns the memory that is freed.
    fn fold(&mut self, key: RoomKey, old_losses: &mut Losses, before_ms: i64) -> usize {
        let before = self.lists.len();
        self.lists.retain(|list| match list.dropped {
            Some((loss, at_ms)) if list.entries.is_empty() && at_ms < before_ms => {
                old_losses.add(key, loss);
                false
            }
            _ => true,
        });
        (before - self.lists.len()) * LIST_BYTES
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::tests::cases;

    const ORIGINS: [InstanceId; 3] = [InstanceId([1; 6]), InstanceId([2; 6]), InstanceId([3; 6])];

    pub(in crate::engine::replay) fn message(origin: InstanceId, number: u64, rooms: &[u64]) -> Message {
        let (offset, kind, payload) =
            (Offset { origin, number }, PayloadKind::SocketIoText, Bytes::from_static(b"[1]"));
        Message {
            offset,
            stamp: Stamp(number),
            arrival: Stamp(number),
            rooms: rooms.into(),
            except: Default::default(),
            sender: 0,
            kind,
            attachments: Default::default(),
            payload,
            digests: Digests::default(),
        }
    }

    fn numbers(log: &ReplayLog, room: u64) -> Vec<u64> {
        let entries = log.lists(RoomKey(room)).iter().flat_map(|list| list.after(None, Floor::default()));
        entries.map(|entry| entry.message.offset.number).collect()
    }

    #[test]
    fn a_message_is_listed_once_and_in_order_or_covered_by_a_loss() {
        cases(500, |u| {
            let mut log = ReplayLog { limit: u.int_in_range(0..=20_000)?, ..ReplayLog::default() };
            let mut added = Vec::new();
            for time in 1..u.int_in_range(1..=80_u64)? {
                let number = if u.ratio(1, 4)? { u.int_in_range(1..=time)? } else { time };
                let rooms = [&[1][..], &[2], &[1, 2, 1]][number as usize % 3];
                added.push(message(*u.choose(&ORIGINS)?, number, rooms));
                log.add(added[added.len() - 1].clone(), number.cast_signed() * 1_000);
                log.evict();
                if u.ratio(1, 10)? {
                    log.expire(u.int_in_range(0..=time)?.cast_signed() * 1_000);
                }
            }
            for (message, room) in added.iter().flat_map(|it| it.rooms().map(move |room| (it, room))) {
                let lists = log.lists(room);
                assert!(lists.iter().all(|list| {
                    list.after(None, Floor::default())
                        .is_sorted_by(|a, b| a.message.offset < b.message.offset)
                }));
                let is_listed = lists
                    .iter()
                    .flat_map(|list| list.after(None, Floor::default()))
                    .any(|it| it.message == *message);
                let covers = |loss: Loss| {
                    loss.stamp >= message.stamp
                        && loss.offset.is_none_or(|it| it.origin == message.offset.origin)
                };
                assert!(is_listed || log.losses(room).any(covers), "{message:?}");
            }
            log.expire(i64::MAX);
            assert!(log.rooms.is_empty() && log.bytes == 0);
            Ok(())
        });
    }

    #[test]
    fn a_busy_room_evicts_only_its_own_messages() {
        let mut log = ReplayLog { limit: 100_000, ..ReplayLog::default() };
        log.add(message(ORIGINS[0], 1, &[1]), 0);
        log.add(message(ORIGINS[0], 2, &[1, 2]), 0);
        for number in 3..5_000 {
            log.add(message(ORIGINS[0], number, &[2]), 0);
            log.evict();
            assert!(log.bytes <= log.limit);
        }
        assert_eq!((numbers(&log, 1), log.losses(RoomKey(1)).count()), (vec![1, 2], 0));
        let [loss] = log.losses(RoomKey(2)).collect::<Vec<_>>()[..] else { panic!("one loss") };
        assert_eq!((loss.reason, loss.stamp.0 + 1), (Incomplete::Evicted, numbers(&log, 2)[0]));
    }

    #[test]
    fn many_small_rooms_stay_within_the_limit() {
        let mut log = ReplayLog { limit: 100_000, ..ReplayLog::default() };
        for number in 1..5_000 {
            log.add(message(ORIGINS[0], number, &[number]), 0);
            log.evict();
            assert!(log.bytes <= log.limit);
        }
        assert!(log.bytes > log.limit / 2);
    }

    #[test]
    fn a_message_that_its_sender_does_not_get_outlasts_the_senders_position() {
        let mut log = ReplayLog { limit: usize::MAX, ..ReplayLog::default() };
        log.add(message(ORIGINS[0], 1, &[1]), 0);
        log.add(Message { sender: 7, ..message(ORIGINS[0], 2, &[1]) }, 0);
        log.expire(CHECKPOINT_MS.cast_signed());
        assert_eq!(numbers(&log, 1), [2]);
    }

    #[test]
    fn a_repeated_message_is_not_new() {
        let mut log = ReplayLog { limit: usize::MAX, ..ReplayLog::default() };
        assert_eq!(
            [1, 2, 1].map(|number| log.add(message(ORIGINS[0], number, &[1, 1]), 0).1),
            [true, true, false]
        );
    }
}
