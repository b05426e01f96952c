//! The recent leaves and disconnects of the whole cluster, which end the tickets that were issued before them (pure).
//!
//! Invariant: a removal never leaves the table without a trace. Its stamp stays in the *bucket* of its subject, and ends every older ticket
//! that depends on that bucket. Servers renew the tickets of connected clients at the next checkpoint after any removal, so the trace only
//! concerns clients that have been away for longer than removals are kept.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::clock::Stamp;
use super::room_id::Digest;
use crate::base::hash::HashMap;
use crate::quic::wire::list;

/// The number of buckets.
const BUCKETS: u16 = 4096;
/// The most removals of one subject. A client that leaves rooms in a loop displaces only its own.
const PER_SUBJECT: usize = 1024;
/// The most rooms that a removal names. A command with more counts as a disconnect of its whole namespace.
const MAX_ROOMS: usize = 4096;
/// The memory of a removal without its lists, as the only one of its subject in a table that is about half full.
const REMOVAL_BYTES: usize = 2 * size_of::<(Digest, SmallVec<Removal, 1>)>();

/// Some clients have lost their right to read rooms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removal {
    /// A [client](super::session::ticket::Standing::client), or a room whose members a command has selected.
    pub(crate) subject: Digest,
    pub(crate) stamp: Stamp,
    /// For a client: the last of its connections that is concerned. A stale connection cannot end the tickets of its successor.
    pub(crate) generation: Option<u32>,
    /// The rooms that they have left. Empty for a disconnect, which ends all their tickets.
    #[serde(deserialize_with = "list::read")]
    pub(crate) rooms: SmallVec<Digest, 1>,
    /// The rooms whose members the command has not selected.
    #[serde(deserialize_with = "list::read")]
    pub(crate) except: SmallVec<Digest, 0>,
}

#[derive(Debug, Default)]
pub(crate) struct Removals {
    by_subject: HashMap<Digest, SmallVec<Removal, 1>>,
    /// The newest stamp that each bucket has forgotten.
    buckets: HashMap<u16, Stamp>,
    /// The stamp of the newest removal that this server has heard of.
    pub(crate) newest: Stamp,
    bytes: usize,
    /// The most bytes. Above it, the oldest removals are forgotten early.
    pub(crate) limit: usize,
    /// The removals of this server's clients that the other servers have not been sent yet.
    unsent: Vec<Removal>,
}

impl Removal {
    /// A leave command for `rooms`, or without any a disconnect command. `selected` is empty for the whole namespace `everyone`.
    pub(crate) fn of_command(
        everyone: Digest,
        selected: &[Digest],
        except: &[Digest],
        rooms: &[Digest],
        stamp: Stamp,
    ) -> Vec<Self> {
        let removal = |subject, rooms: &[Digest], except: &[Digest]| Self {
            subject,
            stamp,
            generation: None,
            rooms: rooms.into(),
            except: except.into(),
        };
        let count = selected.len().max(1).saturating_mul(rooms.len().max(1)).saturating_mul(1 + except.len());
        if rooms.len() + except.len() > MAX_ROOMS || count > 16 * MAX_ROOMS {
            vec![removal(everyone, &[], &[])]
        } else if !selected.is_empty() {
            selected.iter().map(|subject| removal(*subject, rooms, except)).collect()
        } else if rooms.is_empty() {
            vec![removal(everyone, &[], except)]
        } else {
            // Only the members of a room can leave it, and no other client has to look at these.
            rooms.iter().map(|room| removal(*room, &[*room], except)).collect()
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        REMOVAL_BYTES + size_of::<Digest>() * (self.rooms.len() + self.except.len())
    }
}

impl Removals {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Whether this server has never heard of a removal.
    pub(crate) fn is_empty(&self) -> bool {
        self.newest == Stamp::ZERO
    }

    /// Records a removal that no other server knows of.
    pub(crate) fn add_own(&mut self, removal: &Removal) {
        let parts = removal.rooms.chunks(MAX_ROOMS).chain(removal.rooms.is_empty().then_some(&[][..]));
        for rooms in parts {
            let part = Removal { rooms: rooms.into(), except: SmallVec::new(), ..*removal };
            self.unsent.push(part.clone());
            self.add(part);
        }
    }

    /// Records a removal. It replaces an equal older one, whose tickets it ends too.
    pub(crate) fn add(&mut self, removal: Removal) {
        self.newest = self.newest.max(removal.stamp);
        let known = self.by_subject.entry(removal.subject).or_default();
        let is_equal = |it: &&mut Removal| {
            (&it.rooms, &it.except, it.generation) == (&removal.rooms, &removal.except, removal.generation)
        };
        if let Some(equal) = known.iter_mut().find(is_equal) {
            equal.stamp = equal.stamp.max(removal.stamp);
            return;
        }
        self.bytes += removal.bytes();
        known.push(removal);
        if known.len() > PER_SUBJECT {
            let oldest = known.remove(0);
            self.bytes -= oldest.bytes();
            self.add_forgotten(bucket_of(oldest.subject), oldest.stamp);
        }
        if self.bytes > self.limit {
            // An eighth at once, because this visits all of them.
            let mut stamps: Vec<_> = self.all().map(|removal| removal.stamp).collect();
            stamps.sort_unstable();
            for until in stamps.chunks(stamps.len().div_ceil(8)).filter_map(<[_]>::last) {
                if self.bytes > self.limit {
                    self.forget(*until);
                }
            }
        }
    }

    /// Forgets the removals up to a stamp.
    pub(crate) fn forget(&mut self, until: Stamp) {
        let Self { by_subject, buckets, bytes, .. } = self;
        by_subject.retain(|subject, known| {
            known.retain(|removal| {
                if removal.stamp <= until {
                    let bucket = buckets.entry(bucket_of(*subject)).or_default();
                    *bucket = removal.stamp.max(*bucket);
                    *bytes -= removal.bytes();
                }
                removal.stamp > until
            });
            !known.is_empty()
        });
        if by_subject.len() < by_subject.capacity() / 4 {
            by_subject.shrink_to_fit();
        }
    }

    /// Records the trace of removals that this server or another one has forgotten.
    pub(crate) fn add_forgotten(&mut self, bucket: u16, stamp: Stamp) {
        let bucket = self.buckets.entry(bucket % BUCKETS).or_default();
        *bucket = stamp.max(*bucket);
        self.newest = self.newest.max(stamp);
    }

    pub(crate) fn of(&self, subject: Digest) -> &[Removal] {
        self.by_subject.get(&subject).map_or(&[], |known| known)
    }

    /// A subject may have had a removal at this stamp that the table no longer has.
    pub(crate) fn forgotten(&self, subject: Digest) -> Stamp {
        self.buckets.get(&bucket_of(subject)).copied().unwrap_or_default()
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Removal> {
        self.by_subject.values().flatten()
    }

    pub(crate) fn all_forgotten(&self) -> impl Iterator<Item = (u16, Stamp)> {
        self.buckets.iter().map(|(bucket, stamp)| (*bucket, *stamp))
    }

    pub(crate) fn take_unsent(&mut self) -> Vec<Removal> {
        std::mem::take(&mut self.unsent)
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }
}

fn bucket_of(Digest([first, second, ..]): Digest) -> u16 {
    u16::from_le_bytes([first, second]) % BUCKETS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::cases;

    fn digest(number: u64) -> Digest {
        Digest(u128::from(number).to_le_bytes())
    }

    fn leave(subject: u64, room: u64, stamp: u64) -> Removal {
        let (subject, rooms) = (digest(subject), [digest(room)].into());
        Removal { subject, stamp: Stamp(stamp), generation: Some(1), rooms, except: SmallVec::new() }
    }

    #[test]
    fn a_removal_is_listed_or_leaves_a_trace_within_the_limit() {
        cases(200, |u| {
            let mut table = Removals::new(u.int_in_range(0..=5_000)?);
            let mut added = Vec::new();
            for _ in 0..u.int_in_range(1..=80)? {
                added.push(leave(u.int_in_range(0..=9)?, u.int_in_range(0..=3)?, u.int_in_range(1..=99)?));
                table.add(added[added.len() - 1].clone());
                if u.ratio(1, 10)? {
                    table.forget(Stamp(u.int_in_range(0..=99)?));
                }
                assert!(table.bytes <= table.limit);
            }
            for removal in &added {
                let covers = |it: &Removal| it.rooms == removal.rooms && it.stamp >= removal.stamp;
                let is_listed = table.of(removal.subject).iter().any(covers);
                assert!(is_listed || table.forgotten(removal.subject) >= removal.stamp);
                assert!(table.newest >= removal.stamp);
            }
            table.forget(Stamp(99));
            assert_eq!((table.bytes, table.all().count()), (0, 0));
            Ok(())
        });
    }

    #[test]
    fn a_client_that_leaves_rooms_in_a_loop_displaces_only_its_own_removals() {
        let mut table = Removals::new(1 << 20);
        table.add(leave(1, 0, 1));
        (0..10_000).for_each(|room| table.add(leave(2, room, 2 + room)));
        assert_eq!((table.of(digest(1)).len(), table.forgotten(digest(1))), (1, Stamp::ZERO));
        assert_eq!(table.of(digest(2)).len(), PER_SUBJECT);
        assert_eq!(table.forgotten(digest(2)), Stamp(10_001 - PER_SUBJECT as u64));
    }

    #[test]
    fn a_command_with_too_many_rooms_counts_for_the_whole_namespace() {
        let rooms = Vec::from_iter((1..=MAX_ROOMS as u64 + 1).map(digest));
        let command = |rooms| Removal::of_command(digest(0), &[digest(1)], &[], rooms, Stamp(1));
        assert_eq!(
            (command(&rooms[1..])[0].subject, command(&rooms[1..])[0].rooms.len()),
            (digest(1), MAX_ROOMS)
        );
        assert_eq!((command(&rooms)[0].subject, command(&rooms)[0].rooms.len()), (digest(0), 0));
    }
}
