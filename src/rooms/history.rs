//! The messages of the last minute, for clients that come back (pure).
//!
//! A client that comes back names the last message that it has seen of each run of a server. So the messages to a room are kept in one list
//! for each run, in the order of their numbers, and a return reads only what the client has missed. `docs/design/returns.md` in the
//! repository explains this.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::hash::HashMap;
use crate::ids::{RoomKey, RunId};
use crate::wire::{PayloadKind, list};

/// The memory for a message with one room, without its payload, in bytes.
const MESSAGE_BYTES: usize = 240;
/// The memory for each further room, in bytes.
const ROOM_BYTES: usize = 16;

/// A message to the clients of some rooms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Message {
    /// The run of the server that emitted the message.
    pub(crate) run: RunId,
    /// The number of the message among those of this run.
    pub(crate) number: u64,
    /// When it was emitted, on the clock of this server. Negative before the start of this server.
    pub(crate) at_us: i64,
    /// The rooms, or the key of the namespace if the message is for all its clients.
    #[serde(deserialize_with = "list::read")]
    pub(crate) rooms: SmallVec<[u64; 1]>,
    /// Clients in these rooms do not get it.
    #[serde(deserialize_with = "list::read")]
    pub(crate) except: SmallVec<[u64; 1]>,
    /// A hash of the id of the client that does not get it, because the message is its own. 0 if there is none.
    pub(crate) sender: u64,
    pub(crate) kind: PayloadKind,
    #[serde(deserialize_with = "list::read")]
    pub(crate) attachments: SmallVec<[u32; 4]>,
    pub(crate) payload: Bytes,
}

impl Message {
    fn bytes(&self) -> usize {
        MESSAGE_BYTES + (self.rooms.len() + self.except.len()) * ROOM_BYTES + self.payload.len()
    }
}

/// The last message that somebody has seen of each run.
pub(crate) type Seen = HashMap<RunId, u64>;

/// The messages of one namespace.
///
/// Inputs: [`add`](Self::add), [`forget_before`](Self::forget_before) for messages that are too old, and [`drop_oldest`](Self::drop_oldest)
/// at the memory limit. Outputs: [`missed`](Self::missed) for a client, and [`to_room`](Self::to_room) for another server.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The messages to each room by run, in the order of their numbers.
    lists: HashMap<(RoomKey, RunId), VecDeque<Arc<Message>>>,
    /// The runs that have messages here, and how many.
    runs: HashMap<RunId, usize>,
    /// All messages in the order in which they came.
    all: VecDeque<Arc<Message>>,
    /// The memory that they take.
    pub(crate) bytes: usize,
    /// The time of the newest message that was dropped because of the memory limit.
    pub(crate) dropped_us: Option<i64>,
}

impl History {
    /// Adds a message. Returns its memory in bytes, or 0 if it was there already.
    pub(crate) fn add(&mut self, message: Message) -> usize {
        let (message, mut is_new) = (Arc::new(message), false);
        for room in &message.rooms {
            let list = self.lists.entry((RoomKey(*room), message.run)).or_default();
            // Newer than all others, unless another server has answered a question.
            let place = if list.back().is_none_or(|last| last.number < message.number) {
                list.len()
            } else {
                match list.binary_search_by_key(&message.number, |other| other.number) {
                    Ok(_) => continue,
                    Err(place) => place,
                }
            };
            list.insert(place, Arc::clone(&message));
            is_new = true;
        }
        if !is_new {
            return 0;
        }
        *self.runs.entry(message.run).or_default() += 1;
        let bytes = message.bytes();
        self.bytes += bytes;
        self.all.push_back(message);
        bytes
    }

    /// The messages to some rooms that a client has missed, about in the order of time, and exactly in the order of each run. Each room has
    /// the time since which the client may read it.
    pub(crate) fn missed(&self, rooms: &[(RoomKey, i64)], seen: &Seen) -> Vec<Arc<Message>> {
        let mut found: Vec<Arc<Message>> = Vec::new();
        for run in self.runs.keys() {
            let (first, last) = (found.len(), seen.get(run).copied());
            for (room, since_us) in rooms {
                let Some(list) = self.lists.get(&(*room, *run)) else { continue };
                let newer = last.map_or(0, |last| list.partition_point(|message| message.number <= last));
                found.extend(list.range(newer..).filter(|message| message.at_us >= *since_us).cloned());
            }
            if rooms.len() > 1 {
                found[first..].sort_unstable_by_key(|message| message.number);
            }
        }
        found.dedup_by_key(|message| (message.run, message.number));
        in_order(found)
    }

    /// The messages to a room, except for those that another server `has`.
    pub(crate) fn to_room(&self, room: RoomKey, has: &Seen) -> Vec<Arc<Message>> {
        self.missed(&[(room, i64::MIN)], has)
    }

    /// The last message of each run to a room.
    pub(crate) fn newest(&self, room: RoomKey) -> Seen {
        let last = |run: &RunId| Some((*run, self.lists.get(&(room, *run))?.back()?.number));
        self.runs.keys().filter_map(last).collect()
    }

    /// Forgets messages that came before a time. Returns their memory in bytes.
    pub(crate) fn forget_before(&mut self, time_us: i64) -> usize {
        let before = self.bytes;
        while self.all.front().is_some_and(|message| message.at_us < time_us) {
            self.pop();
        }
        self.dropped_us = self.dropped_us.filter(|dropped| *dropped >= time_us);
        if self.all.capacity() > 1024 && self.all.len() < self.all.capacity() / 8 {
            self.all.shrink_to(self.all.len() * 2);
            self.lists.shrink_to(self.lists.len() * 2);
        }
        before - self.bytes
    }

    /// Drops the oldest message, although a client may need it. Returns its memory in bytes, or 0 if there is none.
    pub(crate) fn drop_oldest(&mut self) -> usize {
        let before = self.bytes;
        if let Some(dropped) = self.pop() {
            self.dropped_us = self.dropped_us.max(Some(dropped.at_us));
        }
        before - self.bytes
    }

    fn pop(&mut self) -> Option<Arc<Message>> {
        let message = self.all.pop_front()?;
        for room in &message.rooms {
            let key = (RoomKey(*room), message.run);
            let Some(list) = self.lists.get_mut(&key) else { continue };
            if let Ok(place) = list.binary_search_by_key(&message.number, |other| other.number) {
                list.remove(place);
            }
            if list.is_empty() {
                self.lists.remove(&key);
            }
        }
        if let Some(count) = self.runs.get_mut(&message.run) {
            *count -= 1;
            if *count == 0 {
                self.runs.remove(&message.run);
            }
        }
        self.bytes -= message.bytes();
        Some(message)
    }
}

/// Puts messages, which are in the order of each run, into the order of time.
fn in_order(messages: Vec<Arc<Message>>) -> Vec<Arc<Message>> {
    let mut last: Option<(RunId, i64)> = None;
    let mut timed: Vec<_> = messages
        .into_iter()
        .map(|message| {
            // The times of a run come from several clocks.
            let before_us = last.filter(|(run, _)| *run == message.run).map_or(i64::MIN, |(_, at_us)| at_us);
            let at_us = message.at_us.max(before_us);
            last = Some((message.run, at_us));
            (at_us, message)
        })
        .collect();
    timed.sort_by_key(|(at_us, _)| *at_us);
    timed.into_iter().map(|(_, message)| message).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::tests::cases;

    const RUNS: [RunId; 3] = [RunId([1; 6]), RunId([2; 6]), RunId([3; 6])];

    fn message(run: RunId, number: u64, at_us: i64, rooms: &[u64]) -> Message {
        let (except, attachments) = Default::default();
        let (rooms, kind, payload) = (rooms.into(), PayloadKind::SocketIoText, Bytes::from_static(b"[]"));
        Message { run, number, at_us, rooms, except, sender: 0, kind, attachments, payload }
    }

    /// Messages come in any order, some twice. A client gets what it has not seen, once and in the order of each run.
    #[test]
    fn a_return_finds_exactly_what_was_missed() {
        cases(500, |u| {
            let (mut history, mut model) = (History::default(), BTreeMap::new());
            let mut forgotten_us = -20;
            for time in 0..u.int_in_range(0..=60_i64)? {
                let at_us = time - 20;
                let run = *u.choose(&RUNS)?;
                let number = if u.ratio(1, 4)? { u.int_in_range(0..=time)? } else { time }.cast_unsigned();
                let rooms: &[u64] = u.choose(&[&[1][..], &[2], &[1, 2]])?;
                let is_known = model.contains_key(&(run, number));
                if !is_known {
                    model.insert((run, number), (at_us, rooms));
                }
                let (_, rooms) = model[&(run, number)];
                let bytes = history.add(message(run, number, at_us, rooms));
                assert_eq!(bytes == 0, is_known);
                if u.ratio(1, 20)? {
                    forgotten_us = u.int_in_range(forgotten_us..=at_us)?;
                    history.forget_before(forgotten_us);
                    model.retain(|_, (at_us, _)| *at_us >= forgotten_us);
                }
            }
            let mut seen = Seen::default();
            for run in RUNS {
                if u.ratio(1, 2)? {
                    seen.insert(run, u.int_in_range(0..=60)?);
                }
            }
            let since: [i64; 2] = [u.int_in_range(-20..=40)?, u.int_in_range(-20..=40)?];
            let wanted: &[u64] = u.choose(&[&[1][..], &[2], &[1, 2], &[]])?;
            let rooms: Vec<_> =
                wanted.iter().map(|room| (RoomKey(*room), since[*room as usize - 1])).collect();
            let found = history.missed(&rooms, &seen);
            let is_missed = |((run, number), (at_us, rooms)): &(&(RunId, u64), &(i64, &[u64]))| {
                seen.get(run).is_none_or(|last| number > last)
                    && rooms.iter().any(|room| wanted.contains(room) && *at_us >= since[*room as usize - 1])
            };
            let mut expected: Vec<_> = model.iter().filter(is_missed).map(|(key, _)| *key).collect();
            for run in RUNS {
                let numbers = found.iter().filter(|message| message.run == run).map(|message| message.number);
                assert!(numbers.is_sorted_by(|a, b| a < b), "once, and in order");
            }
            let mut found: Vec<_> = found.iter().map(|message| (message.run, message.number)).collect();
            found.sort_unstable();
            expected.sort_unstable();
            assert_eq!(found, expected);

            while history.drop_oldest() > 0 {}
            assert!(history.lists.is_empty() && history.runs.is_empty() && history.bytes == 0);
            Ok(())
        });
    }

    #[test]
    fn what_was_dropped_is_known_until_it_would_be_too_old() {
        let mut history = History::default();
        for number in 0..5_i64 {
            history.add(message(RUNS[0], number.cast_unsigned(), number * 10, &[1]));
        }
        assert!(history.drop_oldest() > 0 && history.drop_oldest() > 0);
        assert_eq!(history.dropped_us, Some(10));
        assert_eq!(history.newest(RoomKey(1)), Seen::from_iter([(RUNS[0], 4)]));
        assert_eq!(history.to_room(RoomKey(1), &Seen::from_iter([(RUNS[0], 3)])).len(), 1);
        assert!(history.forget_before(25) > 0);
        assert_eq!(history.dropped_us, None);
        assert_eq!(history.to_room(RoomKey(1), &Seen::default()).len(), 2);
    }
}
