//! The record of messages that the replay log no longer lists (pure).
//!
//! Invariant: a loss only becomes coarser. It names its room and its origin at first, then only its room, and in the end only a bucket of
//! rooms. A coarser loss may cost a needless reload, but never hides a message.

use std::collections::BTreeMap;

use crate::base::ids::{InstanceId, RoomKey};
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::offset::Offset;
use crate::engine::replay::verdict::{Incomplete, Loss};

/// The maximum number of records. Cost: about 60 bytes each.
/// Beyond it, the oldest records become coarser, so a client that lacks nothing may be told "expired" or "evicted".
const MAX_RECORDS: usize = 1 << 18;
/// The number of records that stay exact at any age. Without this limit, short-lived rooms would fill all records in time.
const MAX_OLD_RECORDS: usize = 4096;
/// The age from which a record is old, in microseconds. Only a client that was absent for longer can be affected.
const OLD_US: u64 = 600_000_000;
/// The pause between two searches for old records, in microseconds.
const AGING_PAUSE_US: u64 = 60_000_000;
/// The most origins with a record in one room.
const MAX_ORIGINS: usize = 64;
/// The number of buckets. Cost: 16 bytes each. In a handover, a key below this number stands for a bucket.
pub(super) const BUCKETS: u64 = 1 << 14;

/// A room, and an origin unless the record stands for any.
type Key = (u64, Option<InstanceId>);

#[derive(Debug, Clone, Copy)]
struct Record {
    stamp: Stamp,
    number: u64,
    reason: Incomplete,
}

#[derive(Debug, Default)]
pub(crate) struct Losses<const LIMIT: usize = MAX_RECORDS> {
    records: BTreeMap<Key, Record>,
    buckets: Vec<(Stamp, Incomplete)>,
    last_aging: Stamp,
}

impl<const LIMIT: usize> Losses<LIMIT> {
    pub(crate) fn add(&mut self, RoomKey(room): RoomKey, Loss { stamp, offset, reason }: Loss) {
        let record = Record { stamp, number: offset.map_or(0, |offset| offset.number), reason };
        if room < BUCKETS && offset.is_none() {
            return self.add_to_bucket(room, record);
        }
        self.merge((room, offset.map(|offset| offset.origin)), record);
        if offset.is_some() {
            self.limit_origins(room);
        }
        if self.records.len() > LIMIT {
            self.compact(LIMIT - LIMIT / 8, Stamp(u64::MAX));
        }
    }

    /// Makes old records coarser, if there are many. Call it regularly.
    pub(crate) fn age(&mut self, now: Stamp) {
        if self.records.len() > MAX_OLD_RECORDS && now.us_since(self.last_aging) >= AGING_PAUSE_US {
            self.last_aging = now;
            self.compact(MAX_OLD_RECORDS, now.minus_us(OLD_US));
        }
    }

    pub(crate) fn of(&self, room: RoomKey) -> impl Iterator<Item = Loss> {
        self.records_of(room.0).map(|(key, record)| record.loss(key.1)).chain(self.bucket(room.0))
    }

    /// All losses, for a handover.
    pub(crate) fn all(&self) -> impl Iterator<Item = (RoomKey, Loss)> {
        let buckets = (0..BUCKETS).filter_map(|index| Some((RoomKey(index), self.bucket(index)?)));
        self.records
            .iter()
            .map(|((room, origin), record)| (RoomKey(*room), record.loss(*origin)))
            .chain(buckets)
    }

    fn records_of(&self, room: u64) -> impl Iterator<Item = (&Key, &Record)> {
        self.records.range((room, None)..).take_while(move |(key, _)| key.0 == room)
    }

    fn merge(&mut self, key: Key, new: Record) {
        let record = self.records.entry(key).or_insert(new);
        let newer = if new.stamp > record.stamp { new } else { *record };
        *record = Record { number: record.number.max(new.number), ..newer };
    }

    /// Beyond [`MAX_ORIGINS`], a room's oldest record loses its origin.
    fn limit_origins(&mut self, room: u64) {
        let exact = || self.records_of(room).filter(|(key, _)| key.1.is_some());
        if exact().count() > MAX_ORIGINS
            && let Some((&key, &oldest)) = exact().min_by_key(|(_, record)| record.stamp)
        {
            self.records.remove(&key);
            self.merge((room, None), oldest);
        }
    }

    /// Reduces the records up to the stamp `until` to `target`. The oldest ones lose their origin, and their room only if there are too many
    /// rooms.
    fn compact(&mut self, target: usize, until: Stamp) {
        let stamps = self.records.iter().map(|(key, record)| (record.stamp, *key));
        let mut oldest_first: Vec<_> = stamps.filter(|(stamp, _)| *stamp <= until).collect();
        let newer = self.records.len() - oldest_first.len();
        let rooms = oldest_first.chunk_by(|(_, a), (_, b)| a.0 == b.0).count();
        oldest_first.sort_unstable_by_key(|(stamp, _)| *stamp);
        for (_, key) in oldest_first {
            if self.records.len() <= newer + target {
                return;
            }
            if rooms > target {
                if let Some(record) = self.records.remove(&key) {
                    self.add_to_bucket(key.0, record);
                }
            } else if let Some(record) = key.1.and_then(|_| self.records.remove(&key)) {
                self.merge((key.0, None), record);
            }
        }
    }

    fn add_to_bucket(&mut self, room: u64, record: Record) {
        self.buckets.resize(BUCKETS as usize, (Stamp::ZERO, Incomplete::Expired));
        let bucket = &mut self.buckets[(room % BUCKETS) as usize];
        if record.stamp > bucket.0 {
            *bucket = (record.stamp, record.reason);
        }
    }

    fn bucket(&self, room: u64) -> Option<Loss> {
        let (stamp, reason) = *self.buckets.get((room % BUCKETS) as usize)?;
        (stamp > Stamp::ZERO).then_some(Loss { stamp, offset: None, reason })
    }
}

impl Record {
    fn loss(&self, origin: Option<InstanceId>) -> Loss {
        Loss {
            stamp: self.stamp,
            offset: origin.map(|origin| Offset { origin, number: self.number }),
            reason: self.reason,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::cases;

    fn loss(origin: u8, stamp: u64) -> Loss {
        let offset = Offset { origin: InstanceId([origin; 6]), number: stamp };
        Loss { stamp: Stamp(stamp), offset: Some(offset), reason: Incomplete::Expired }
    }

    fn room(index: u64) -> RoomKey {
        RoomKey(BUCKETS + index)
    }

    #[test]
    fn with_100_000_rooms_no_room_gets_the_loss_of_another() {
        let mut losses = <Losses>::default();
        for index in 0..270_000 {
            losses.add(room(index % 100_000), loss((index / 100_000) as u8, index + 1));
        }
        assert!(losses.records.len() <= MAX_RECORDS);
        assert!((100_000..120_000).all(|index| losses.of(room(index)).next().is_none()));
        assert_eq!(
            losses.of(room(69_999)).last(),
            Some(loss(2, 270_000)),
            "a cursor can cover the newest one"
        );
    }

    #[test]
    fn short_lived_rooms_level_off_and_recent_absences_stay_exact() {
        const PER_MINUTE: u64 = 1_000;
        let mut losses = <Losses>::default();
        let stamp = |index: u64| (index + 1) * AGING_PAUSE_US / PER_MINUTE;
        for index in 0..60 * PER_MINUTE {
            losses.add(room(index), loss(1, stamp(index)));
            losses.age(Stamp(stamp(index)));
        }
        let recent = (losses.records.len() - MAX_OLD_RECORDS) as u64;
        assert_eq!(recent / PER_MINUTE, 10, "ten minutes, and less than one since the last aging");
        for index in 0..60 * PER_MINUTE {
            assert!(losses.of(room(index)).any(|loss| loss.stamp.0 >= stamp(index)), "{index}");
        }
        let is_old = |loss: Loss| loss.stamp.0 < stamp(50 * PER_MINUTE);
        assert!((100_000..120_000).all(|index| losses.of(room(index)).all(is_old)));
    }

    #[test]
    fn long_lived_rooms_keep_their_own_records_at_any_age() {
        let mut losses = <Losses>::default();
        for index in 0..30_000 {
            losses.add(room(index % 3_000), loss((index / 3_000) as u8, index + 1));
        }
        losses.age(Stamp(100 * OLD_US));
        assert!(losses.records.len() <= MAX_OLD_RECORDS && losses.buckets.is_empty());
    }

    #[test]
    fn a_room_names_a_limited_number_of_recent_origins() {
        let mut losses = <Losses>::default();
        (1..=200).for_each(|origin| losses.add(room(0), loss(origin, origin.into())));
        assert_eq!(losses.of(room(0)).count(), MAX_ORIGINS + 1);
        assert_eq!(
            Vec::from_iter(losses.of(room(0)).take(2)),
            [Loss { offset: None, ..loss(0, 136) }, loss(137, 137)]
        );
    }

    #[test]
    fn every_loss_stays_covered_at_the_limit_and_after_a_handover() {
        cases(100, |u| {
            let mut losses = Losses::<16>::default();
            let rooms = u.int_in_range(1..=40)?;
            let mut added = Vec::new();
            for _ in 0..100 {
                let room = room(u.int_in_range(0..=rooms)?);
                let loss = loss(u.int_in_range(0..=4)?, u.int_in_range(1..=1000)?);
                losses.add(room, loss);
                added.push((room, loss));
                assert!(losses.records.len() <= 16);
            }
            let mut successor = Losses::<16>::default();
            losses.all().for_each(|(room, loss)| successor.add(room, loss));
            for (room, loss) in added {
                let offset = loss.offset.unwrap();
                let covers = |by: Loss| {
                    by.stamp >= loss.stamp
                        && by.offset.is_none_or(|it| it.origin == offset.origin && it >= offset)
                };
                assert!(losses.of(room).any(covers) && successor.of(room).any(covers), "{loss:?}");
            }
            Ok(())
        });
    }
}
