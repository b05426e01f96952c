//! The roster of a room: its clients, merged from the snapshots and deltas of all servers (pure).
//!
//! Unread changes are coalesced per client, so a slow reader does not build up an unbounded backlog.

use std::hash::Hash;
use std::sync::Arc;

use hashbrown::hash_map::Entry;

use crate::base::hash::{HashMap, HashSet};
pub(crate) use crate::engine::rpc::fan_in::ServerKey;
use crate::quic::wire::{RoomChange, SocketRecord};

/// A client of any server.
pub(crate) type ClientKey = (ServerKey, Arc<str>);

/// A change of one client in a room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Delta {
    Joined(Arc<SocketRecord>),
    /// The client is in the room: it has just joined, or its data may have changed.
    Upsert(Arc<SocketRecord>),
    Left,
}

/// How a client has changed since the last call of [`Changes::take`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Change {
    /// Whether the client was not in the room at the last call.
    is_new: bool,
    /// Whether the client has left the room. It may have rejoined since.
    pub(crate) has_left: bool,
    /// The client, if it is in the room.
    pub(crate) now: Option<Arc<SocketRecord>>,
}

/// Coalesced changes to the clients in a room that the reader has not taken yet.
///
/// Each client has at most one entry. A client that [joined](Delta::Joined) after the last [`take`](Self::take) and has left again has none,
/// so memory is bounded by the clients present at the last call plus those present now.
#[derive(Debug, Default)]
pub(crate) struct Changes<K>(HashMap<K, Change>);

impl<K: Hash + Eq> Changes<K> {
    pub(crate) fn add(&mut self, client: K, delta: Delta) {
        match (self.0.entry(client), delta) {
            (Entry::Occupied(entry), Delta::Left) if entry.get().is_new => _ = entry.remove(),
            (entry, Delta::Left) => _ = entry.insert(Change { has_left: true, ..Change::default() }),
            (entry, Delta::Upsert(record)) => entry.or_default().now = Some(record),
            (entry, Delta::Joined(record)) => {
                entry.or_insert(Change { is_new: true, ..Change::default() }).now = Some(record);
            }
        }
    }

    /// Takes all changes, in no particular order.
    pub(crate) fn take(&mut self) -> HashMap<K, Change> {
        std::mem::take(&mut self.0)
    }
}

impl Changes<Arc<str>> {
    /// Takes all changes as a message for a subscriber: a snapshot of all clients if `is_snapshot` is true, otherwise a delta.
    pub(crate) fn take_update(&mut self, watch: u32, is_snapshot: bool) -> RoomChange {
        let (mut left, mut here) = (Vec::new(), Vec::new());
        for (id, change) in self.take() {
            if change.has_left && !is_snapshot {
                left.push(id.to_string());
            }
            here.extend(change.now.map(Arc::unwrap_or_clone));
        }
        RoomChange { watch, is_first: is_snapshot, is_last: is_snapshot, size: 0, left, here }
    }
}

/// The clients in a room on all servers.
///
/// [`apply`](Self::apply) takes a server's messages in order, and [`gone`](Self::gone) removes a server. Both report a [`Delta`] per
/// affected client. Client data is not compared here: the readers do that, because they also see clients that left and rejoined.
#[derive(Debug)]
pub(crate) struct Roster {
    servers: HashMap<ServerKey, OnServer>,
    /// The number of clients on all servers.
    clients: usize,
    max_clients: usize,
}

#[derive(Debug, Default)]
struct OnServer {
    clients: HashMap<Arc<str>, Arc<SocketRecord>>,
    /// Set while a snapshot is arriving: the known clients that it has not listed yet.
    unconfirmed: Option<HashSet<Arc<str>>>,
    /// Whether a complete snapshot, or a client count, has arrived.
    is_known: bool,
    size: u64,
}

impl Roster {
    pub(crate) fn new(max_clients: usize) -> Self {
        Self { servers: HashMap::default(), clients: 0, max_clients }
    }

    /// Applies a server's snapshot or delta. Returns how many clients were omitted because of `max_clients`.
    pub(crate) fn apply(
        &mut self,
        server: ServerKey,
        change: RoomChange,
        mut changed: impl FnMut(ClientKey, Delta),
    ) -> u64 {
        let (on_server, mut left_out) = (self.servers.entry(server).or_default(), 0);
        on_server.size = change.size;
        if change.is_first {
            on_server.unconfirmed = Some(on_server.clients.keys().cloned().collect());
        }
        for id in &change.left {
            if let Some((id, _)) = on_server.clients.remove_entry(&**id) {
                self.clients -= 1;
                changed((server, id), Delta::Left);
            }
        }
        for record in change.here {
            if let Some(unconfirmed) = &mut on_server.unconfirmed {
                unconfirmed.remove(&*record.id);
            }
            let is_new = !on_server.clients.contains_key(&*record.id);
            if is_new && self.clients >= self.max_clients {
                left_out += 1;
                continue;
            }
            let (id, record) = (Arc::<str>::from(&*record.id), Arc::new(record));
            on_server.clients.insert(Arc::clone(&id), Arc::clone(&record));
            self.clients += usize::from(is_new);
            changed((server, id), if is_new { Delta::Joined(record) } else { Delta::Upsert(record) });
        }
        if change.is_last {
            on_server.is_known = true;
            for id in on_server.unconfirmed.take().into_iter().flatten() {
                if on_server.clients.remove(&id).is_some() {
                    self.clients -= 1;
                    changed((server, id), Delta::Left);
                }
            }
        }
        left_out
    }

    /// Removes a server with its clients.
    pub(crate) fn gone(&mut self, server: ServerKey, mut changed: impl FnMut(ClientKey, Delta)) {
        let clients = self.servers.remove(&server).map(|server| server.clients).unwrap_or_default();
        self.clients -= clients.len();
        clients.into_keys().for_each(|id| changed((server, id), Delta::Left));
    }

    /// Whether a server has sent a complete snapshot.
    pub(crate) fn knows(&self, server: ServerKey) -> bool {
        self.servers.get(&server).is_some_and(|server| server.is_known)
    }

    /// All clients.
    pub(crate) fn clients(&self) -> impl Iterator<Item = (ClientKey, &Arc<SocketRecord>)> {
        self.servers.iter().flat_map(|(server, on_server)| {
            on_server.clients.iter().map(|(id, record)| ((*server, Arc::clone(id)), record))
        })
    }

    /// The number of clients, for a size-only watch.
    pub(crate) fn size(&self) -> u64 {
        self.servers.values().map(|server| server.size).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: &str) -> SocketRecord {
        SocketRecord { id: id.into(), server: None, rooms: Vec::new(), data: Vec::new() }
    }

    #[test]
    fn a_client_that_joins_and_leaves_between_two_reads_needs_no_memory() {
        let mut changes = Changes::default();
        changes.add(0, Delta::Left);
        for client in 1..1000 {
            changes.add(client, Delta::Joined(Arc::new(record("x"))));
            changes.add(client, Delta::Upsert(Arc::new(record("y"))));
            changes.add(client, Delta::Left);
        }
        changes.add(0, Delta::Joined(Arc::new(record("x"))));
        changes.add(0, Delta::Left);
        let left = Change { has_left: true, ..Change::default() };
        assert_eq!(changes.take().into_iter().collect::<Vec<_>>(), [(0, left)]);
    }

    #[test]
    fn a_full_room_leaves_clients_out_and_counts_them() {
        let mut room = Roster::new(2);
        let mut apply = |server, left: &[&str], here: &[&str]| {
            let left = left.iter().map(|id| id.to_string()).collect();
            let here = here.iter().map(|id| record(id)).collect();
            let mut deltas = Vec::new();
            let change = RoomChange { left, here, ..RoomChange::default() };
            let left_out = room.apply(server, change, |(server, id), delta| {
                deltas.push((server, id.to_string(), delta != Delta::Left));
            });
            (left_out, deltas)
        };
        let is = |server, id: &str, is_here| (server, id.to_owned(), is_here);
        assert_eq!(apply(1, &[], &["a", "b", "c"]), (1, vec![is(1, "a", true), is(1, "b", true)]));
        assert_eq!(apply(2, &[], &["a"]), (1, vec![]));
        // The leave of an omitted client is ignored.
        assert_eq!(apply(1, &["c"], &[]), (0, vec![]));
        assert_eq!(apply(1, &["b"], &[]), (0, vec![is(1, "b", false)]));
        assert_eq!(apply(2, &[], &["b"]), (0, vec![is(2, "b", true)]));
        room.gone(1, |_, _| {});
        assert_eq!(room.clients, 1);
    }
}
