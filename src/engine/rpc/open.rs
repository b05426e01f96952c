//! The open requests of one direction, and their limits (pure).
//!
//! Each [`Class`] has its own capacity, so that clients that never acknowledge cannot stop queries, and neither can stop flushes and replay.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};

use xxhash_rust::xxh3::Xxh3Default;

use super::{DEFAULT_MAX_REQUESTS, SERVERS};
use crate::quic::wire::{BroadcastHeader, Op};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum Class {
    /// An emit that waits for acknowledgements, with the hash of its recipients. At the limit, the target with the most loses its oldest.
    Acks { target: u64 },
    /// A server event of the application. It shares the capacity of the queries.
    Event,
    /// A list or count of clients or rooms. It shares the capacity of the queries.
    List,
    /// Any other request of the application. At the limit, it is rejected.
    Query,
    /// A request for a flush, for replay, or for the witness of a crash.
    Internal,
    /// A request that this server serves for itself. It has passed the limit as an outgoing one.
    Own,
}

/// The requests by their key.
pub(in crate::engine) struct OpenRequests<K, V> {
    limit: usize,
    entries: BTreeMap<K, Entry<V>>,
    /// By [`Class::index`].
    counts: [usize; 4],
    last: u64,
    /// The keys of each target's emits, by their number.
    targets: BTreeMap<u64, BTreeMap<u64, K>>,
    /// The last one loses next.
    ranks: BTreeSet<Rank>,
}

/// The class of a request is at its limit, or its key is in use.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Rejected;

struct Entry<V> {
    value: V,
    class: Class,
    /// Numbers ascend.
    number: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    requests: usize,
    oldest: Reverse<u64>,
    target: u64,
}

impl Class {
    pub(super) fn of(op: Op, names: &[&str], to: &BroadcastHeader<'_>) -> Self {
        match op {
            Op::Deliver => {
                let mut hasher = Xxh3Default::new();
                // With rooms, the socket is the sender.
                (to.ns, &to.rooms[..], to.socket.filter(|_| to.rooms.is_empty())).hash(&mut hasher);
                Self::Acks { target: hasher.finish() }
            }
            Op::ServerEvent if to.ns == SERVERS || names.iter().any(|name| name.starts_with('\x01')) => {
                Self::Internal
            }
            Op::Sockets | Op::Count | Op::Rooms | Op::RoomSizes => Self::List,
            _ if op.is_application_event(names) => Self::Event,
            _ => Self::Query,
        }
    }

    /// Whether it is an acknowledged emit or server event, which fails without an answer that it is owed.
    pub(super) fn is_call(self) -> bool {
        matches!(self, Self::Acks { .. } | Self::Event)
    }

    /// Whether it waits for a server that seems dead, so that only the end of that process excuses the server at once.
    pub(super) fn outlasts_outages(self) -> bool {
        self.is_call() || self == Self::List
    }

    fn index(self) -> usize {
        match self {
            Self::Acks { .. } => 0,
            Self::Event | Self::List | Self::Query => 1,
            Self::Internal => 2,
            Self::Own => 3,
        }
    }
}

impl<K: Ord + Copy, V> OpenRequests<K, V> {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            entries: BTreeMap::new(),
            counts: [0; 4],
            last: 0,
            targets: BTreeMap::new(),
            ranks: BTreeSet::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn get(&self, key: K) -> Option<&V> {
        self.entries.get(&key).map(|entry| &entry.value)
    }

    pub(super) fn class(&self, key: K) -> Option<Class> {
        self.entries.get(&key).map(|entry| entry.class)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.entries.values().map(|entry| &entry.value)
    }

    /// Adds a request, and returns the one that it has evicted. `value` is not called for a rejected one.
    pub(super) fn insert(
        &mut self,
        key: K,
        class: Class,
        value: impl FnOnce() -> V,
    ) -> Result<Option<V>, Rejected> {
        let count = self.counts[class.index()];
        let evicted = match class {
            _ if self.entries.contains_key(&key) => return Err(Rejected),
            Class::Acks { .. } if count >= self.limit => Some(self.evict().ok_or(Rejected)?),
            Class::Event | Class::List | Class::Query if count >= self.limit => return Err(Rejected),
            Class::Internal if count >= self.limit.max(DEFAULT_MAX_REQUESTS) => return Err(Rejected),
            _ => None,
        };
        self.last += 1;
        let number = self.last;
        self.counts[class.index()] += 1;
        self.entries.insert(key, Entry { value: value(), class, number });
        self.change_target(class, |keys| _ = keys.insert(number, key));
        Ok(evicted)
    }

    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        let Entry { value, class, number } = self.entries.remove(&key)?;
        self.counts[class.index()] -= 1;
        self.change_target(class, |keys| _ = keys.remove(&number));
        Some(value)
    }

    pub(super) fn remove_range(&mut self, first: K, last: K) -> Vec<V> {
        let keys: Vec<K> = self.entries.range(first..=last).map(|(key, _)| *key).collect();
        keys.into_iter().filter_map(|key| self.remove(key)).collect()
    }

    fn evict(&mut self) -> Option<V> {
        let (_, key) = self.targets.get(&self.ranks.last()?.target)?.first_key_value()?;
        self.remove(*key)
    }

    fn change_target(&mut self, class: Class, change: impl FnOnce(&mut BTreeMap<u64, K>)) {
        let Class::Acks { target } = class else { return };
        let rank = |keys: &BTreeMap<u64, K>| {
            Some(Rank { requests: keys.len(), oldest: Reverse(*keys.first_key_value()?.0), target })
        };
        let keys = self.targets.entry(target).or_default();
        if let Some(before) = rank(keys) {
            self.ranks.remove(&before);
        }
        change(keys);
        match rank(keys) {
            Some(after) => _ = self.ranks.insert(after),
            None => _ = self.targets.remove(&target),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::everyone;
    use crate::quic::wire::PayloadKind;

    #[test]
    fn the_target_with_the_most_requests_loses_its_oldest() {
        let mut open = OpenRequests::new(4);
        let targets = [1, 7, 7, 7, 1, 2].into_iter().enumerate();
        let evicted: Vec<_> = targets
            .filter_map(|(key, target)| open.insert(key, Class::Acks { target }, || key).unwrap())
            .collect();
        // Of two targets with as many requests, the one with the oldest loses.
        assert_eq!(evicted, [1, 0]);
        assert_eq!(open.remove_range(0, 9), [2, 3, 4, 5]);
        assert_eq!((open.counts, open.targets.len(), open.ranks.len()), ([0; 4], 0, 0));
    }

    #[test]
    fn each_class_has_its_own_capacity() {
        let mut open = OpenRequests::new(1);
        let mut insert =
            |key, op, ns| open.insert(key, Class::of(op, &[], &everyone(ns, PayloadKind::Native)), || ());
        assert_eq!(insert(0, Op::Deliver, "/"), Ok(None));
        assert_eq!(insert(1, Op::Count, "/"), Ok(None));
        assert_eq!(insert(2, Op::ServerEvent, "/"), Err(Rejected));
        let internal = (2..).take_while(|key| insert(*key, Op::ServerEvent, SERVERS).is_ok());
        assert_eq!(internal.count(), DEFAULT_MAX_REQUESTS);
    }
}
