//! A cache of a binding's namespace's clients, for the rooms that have presence subscribers.
//!
//! The binding reports deltas, and the client list of each subscribed room is kept here. So a new subscriber gets its snapshot without
//! involving the event loop, and the clients can be removed from all lists when the namespace closes.

use std::sync::Arc;

use serde_json::{from_slice, json};

use crate::base::hash::{HashMap, HashSet};
use crate::bridge::messages::Message;
use crate::bridge::{Namespace, Result};
use crate::engine::presence::SnapshotSink;
use crate::quic::wire::SocketRecord;

/// A presence report from the binding for one room: whether it is a snapshot, the ids of clients that have left, and the ids and data of
/// clients that have joined or have new data.
type Report = (bool, Vec<String>, Vec<(String, String)>);

/// The rooms of a binding's namespace that have presence subscribers.
#[derive(Default)]
pub(in crate::bridge) struct PresenceCache {
    /// Whether the namespace has left the cluster.
    is_closed: bool,
    rooms: HashMap<Arc<str>, CachedRoom>,
    /// Rooms with a subscription change that the binding has not read yet. The binding is notified of the first one, and then takes all.
    pending: HashSet<Arc<str>>,
}

#[derive(Default)]
struct CachedRoom {
    /// Whether a subscriber needs the client list, and not only its size.
    wants_clients: bool,
    /// Whether the clients, or their number, are known.
    is_known: bool,
    /// Client data by client id. The data is empty for size-only subscriptions.
    clients: HashMap<Arc<str>, Box<str>>,
    /// Snapshots for subscribers that wait for the binding's report.
    waiting: Vec<SnapshotSink>,
}

impl Namespace {
    /// Writes a snapshot of a room's clients to `sink`, as soon as the binding has reported them.
    pub(in crate::bridge) fn list_clients(&self, room: &str, sink: &SnapshotSink) {
        let is_empty = !self.state.lock().rooms.contains(room);
        let mut cache = self.cache.lock();
        if cache.is_closed {
            return;
        }
        let cached = cache.rooms.entry(room.into()).or_default();
        let wants_more = !sink.only_size() && !cached.wants_clients;
        if cached.is_known && !wants_more {
            if !sink.only_size() {
                cached.clients.iter().for_each(|(id, data)| sink.add(self.record(id, data)));
            }
            return;
        }
        let is_requested = !cached.waiting.is_empty() && !wants_more;
        cached.wants_clients |= wants_more;
        // If the room has no local clients, the snapshot is complete without the binding. Clients that join later are reported as deltas.
        cached.is_known = is_empty;
        if is_empty {
            cached.waiting.clear();
            // The binding has not reported yet that the last clients have left.
            cached.clients.drain().for_each(|(id, _)| self.handle.remove_presence(room, || id));
        } else {
            cached.waiting.push(sink.clone());
        }
        if !is_requested {
            self.notify_binding(&mut cache, room);
        }
    }

    /// The number of clients in a subscribed room.
    pub(in crate::bridge) fn size_of(&self, room: &str) -> u64 {
        self.cache.lock().rooms.get(room).map_or(0, |cached| cached.clients.len() as u64)
    }

    /// Drops or downgrades a room's cache entry after one of its subscriptions has ended.
    pub(in crate::bridge) fn on_watch_ended(&self, room: &str) {
        let mut cache = self.cache.lock();
        let Some(cached) = cache.rooms.get_mut(room) else { return };
        match self.handle.engine.presence.subscriptions.wants_clients(&self.handle.ns, room) {
            None => _ = cache.rooms.remove(room),
            Some(false) if cached.wants_clients => cached.wants_clients = false,
            Some(_) => return,
        }
        self.notify_binding(&mut cache, room);
    }

    /// Notifies the binding that a room's subscription mode has changed.
    fn notify_binding(&self, cache: &mut PresenceCache, room: &str) {
        let is_notified = !cache.pending.is_empty();
        cache.pending.insert(room.into());
        if !is_notified {
            self.queue.put(&Message::Watched { receiver: self.receiver }, &[]);
        }
    }

    /// Takes the rooms whose subscription mode has changed, as a JSON list of `[room, mode]`. `mode` is true if the client list is needed,
    /// false if only its size is needed, and null if the room has no subscribers any more.
    pub fn take_watched(&self) -> String {
        let mut cache = self.cache.lock();
        let rooms = std::mem::take(&mut cache.pending);
        let wants = |room: Arc<str>| {
            let wants_clients = cache.rooms.get(&room).map(|cached| cached.wants_clients);
            json!([&*room, wants_clients])
        };
        serde_json::Value::from(rooms.into_iter().map(wants).collect::<Vec<_>>()).to_string()
    }

    /// Applies a report from the binding, and publishes its deltas to the room's subscribers.
    pub(in crate::bridge) fn apply_report(&self, room: &str, has_data: bool, payload: &[u8]) -> Result<()> {
        let (is_snapshot, mut left, present): Report = from_slice(payload)?;
        let mut cache = self.cache.lock();
        // The binding may not know the current mode yet. It sends a snapshot once it does.
        let cached = cache.rooms.get_mut(room).filter(|cached| cached.wants_clients == has_data);
        let Some(cached) = cached else { return Ok(()) };
        if is_snapshot {
            let present: HashSet<&str> = present.iter().map(|(id, _)| &**id).collect();
            left.extend(
                cached.clients.keys().filter(|id| !present.contains(&***id)).map(|id| id.to_string()),
            );
        }
        for (id, _) in left.iter().filter_map(|id| cached.clients.remove_entry(&**id)) {
            self.handle.remove_presence(room, || id);
        }
        for (id, data) in present {
            self.handle.upsert_presence(room, || self.record(&id, &data));
            cached.clients.insert(id.into(), data.into());
        }
        if is_snapshot {
            cached.is_known = true;
            // Dropping the sinks completes the snapshots.
            cached.waiting.clear();
        }
        Ok(())
    }

    fn record(&self, id: &str, data: &str) -> SocketRecord {
        SocketRecord {
            id: id.into(),
            server: Some(self.server.clone()),
            rooms: Vec::new(),
            data: SocketRecord::limited(data.as_bytes()),
        }
    }

    /// Closes the cache, and reports to all subscribers that the clients have left.
    pub(in crate::bridge) fn close_cache(&self) {
        let closed = PresenceCache { is_closed: true, ..PresenceCache::default() };
        let PresenceCache { rooms, .. } = std::mem::replace(&mut *self.cache.lock(), closed);
        for (room, cached) in rooms {
            cached.clients.into_keys().for_each(|id| self.handle.remove_presence(&room, || id));
        }
    }
}
