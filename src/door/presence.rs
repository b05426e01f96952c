//! Passes on which clients are in watched rooms: from JavaScript to other servers, and from all servers to JavaScript.
//!
//! JavaScript reports changes, and the list of each watched room is kept here. So a further server gets the list without the event loop, and
//! the clients leave all lists when the namespace closes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hashbrown::{HashMap, HashSet};
use serde_json::{from_slice, json};
use tokio::task::AbortHandle;

use super::{Door, Result};
use crate::engine::presence::{Listing, MAX_LONG_NAMES, MAX_WATCHES, Watch};
use crate::tasks;
use crate::wire::SocketRecord;

/// A report of JavaScript about the clients in a room: whether it lists all clients, the ids of clients that have left, and the ids and
/// data of clients that have come or have new data.
type Told = (bool, Vec<String>, Vec<(String, String)>);

/// The rooms of a namespace in JavaScript that some server watches.
#[derive(Default)]
pub(super) struct WatchedRooms {
    /// Whether the namespace has left the cluster.
    is_closed: bool,
    rooms: HashMap<Arc<str>, WatchedRoom>,
    /// Rooms that are watched in another way than JavaScript knows. JavaScript is called for the first one, and then takes all.
    news: HashSet<Arc<str>>,
}

#[derive(Default)]
struct WatchedRoom {
    /// Whether the clients are wanted, and not only their number.
    wants_clients: bool,
    /// Whether the clients, or their number, are known.
    is_told: bool,
    /// The data of each client, by its id. The data is empty if only the number is wanted.
    clients: HashMap<Arc<str>, Box<str>>,
    /// Lists for other servers that wait for JavaScript.
    waiting: Vec<Listing>,
}

impl Door {
    /// Lists the clients in a room as soon as JavaScript has told of them.
    pub(super) fn list_clients(&self, room: &str, listing: &Listing) {
        let is_empty = !self.state.lock().rooms.contains(room);
        let mut watched = self.watched.lock();
        if watched.is_closed {
            return;
        }
        let known = watched.rooms.entry(room.into()).or_default();
        let wants_more = !listing.only_size() && !known.wants_clients;
        if known.is_told && !wants_more {
            if !listing.only_size() {
                known.clients.iter().for_each(|(id, data)| listing.add(self.record(id, data)));
            }
            return;
        }
        let is_asked = !known.waiting.is_empty() && !wants_more;
        known.wants_clients |= wants_more;
        // If the room has no clients here, the list is complete without JavaScript. Clients that join later are reported as changes.
        known.is_told = is_empty;
        if is_empty {
            known.waiting.clear();
        } else {
            known.waiting.push(listing.clone());
        }
        if !is_asked {
            self.call(&mut watched, room);
        }
    }

    /// The number of clients in a room that is watched.
    pub(super) fn size_of(&self, room: &str) -> u64 {
        self.watched.lock().rooms.get(room).map_or(0, |known| known.clients.len() as u64)
    }

    /// One of the watches of a room has ended.
    pub(super) fn wants_less(&self, room: &str) {
        let mut watched = self.watched.lock();
        let Some(known) = watched.rooms.get_mut(room) else { return };
        match self.place.engine.watched.wants_clients(&self.place.ns, room) {
            None => _ = watched.rooms.remove(room),
            Some(false) if known.wants_clients => known.wants_clients = false,
            Some(_) => return,
        }
        self.call(&mut watched, room);
    }

    /// Tells JavaScript that a room is watched in another way than before.
    fn call(&self, watched: &mut WatchedRooms, room: &str) {
        let is_called = !watched.news.is_empty();
        watched.news.insert(room.into());
        if !is_called {
            self.mailbox.put(&json!({ "receiver": self.receiver, "watched": true }).to_string(), &[], true);
        }
    }

    /// Takes the rooms that are watched in another way than before, as a JSON list of `[room, how]`. `how` is true if the clients are
    /// wanted, false if only their number is wanted, and null if no server watches the room any more.
    pub fn take_watched(&self) -> String {
        let mut watched = self.watched.lock();
        let rooms = std::mem::take(&mut watched.news);
        let wants = |room: Arc<str>| {
            let wants_clients = watched.rooms.get(&room).map(|known| known.wants_clients);
            json!([&*room, wants_clients])
        };
        serde_json::Value::from(rooms.into_iter().map(wants).collect::<Vec<_>>()).to_string()
    }

    /// Applies a report of JavaScript, and passes its changes on to the servers that watch the room.
    pub(super) fn told_clients(&self, room: &str, has_data: bool, payload: &[u8]) -> Result<()> {
        let (is_all, mut left, here): Told = from_slice(payload)?;
        let mut watched = self.watched.lock();
        // JavaScript may not know yet what is wanted. It reports all clients when it does.
        let known = watched.rooms.get_mut(room).filter(|known| known.wants_clients == has_data);
        let Some(known) = known else { return Ok(()) };
        if is_all {
            let here: HashSet<&str> = here.iter().map(|(id, _)| &**id).collect();
            left.extend(known.clients.keys().filter(|id| !here.contains(&***id)).map(|id| id.to_string()));
        }
        for (id, _) in left.iter().filter_map(|id| known.clients.remove_entry(&**id)) {
            self.place.gone(room, || id);
        }
        for (id, data) in here {
            self.place.here(room, || self.record(&id, &data));
            known.clients.insert(id.into(), data.into());
        }
        if is_all {
            known.is_told = true;
            // Dropping the listings completes the lists.
            known.waiting.clear();
        }
        Ok(())
    }

    fn record(&self, id: &str, data: &str) -> SocketRecord {
        SocketRecord {
            id: id.into(),
            server: Some(self.server.clone()),
            rooms: Vec::new(),
            data: data.into(),
        }
    }

    /// Tells other servers that no clients are here any more.
    pub(super) fn end_watched(&self) {
        let closed = WatchedRooms { is_closed: true, ..WatchedRooms::default() };
        let WatchedRooms { rooms, .. } = std::mem::replace(&mut *self.watched.lock(), closed);
        for (room, known) in rooms {
            known.clients.into_keys().for_each(|id| self.place.gone(&room, || id));
        }
    }

    /// Watches the clients in a room on all servers, or only their number. JavaScript is called with `number` when the first list is complete,
    /// or after the timeout, and then for changes. Must be called in the runtime of the server.
    pub fn watch(&self, room: &str, only_size: bool, number: u32, timeout_ms: u32) -> Result<RoomWatch> {
        let engine = &self.place.engine;
        let watch = engine.watch_clients(self.place.ns.shared_path(), room, only_size);
        let watch = watch.ok_or_else(|| {
            let long = engine.router.config.limits.max_room_bytes;
            format!(
                "the room is not watched: at most {MAX_WATCHES} rooms are, and names of rooms that are over {long} bytes have at most \
                 {MAX_LONG_NAMES} together"
            )
        })?;
        let watch = Arc::new(watch);
        let (mailbox, receiver) = (Arc::clone(&self.mailbox), self.receiver);
        let (watched, is_called) = (Arc::clone(&watch), Arc::new(AtomicBool::new(true)));
        let called = Arc::clone(&is_called);
        let task = tasks::spawn(async move {
            let call = |what: &str, value: serde_json::Value| {
                mailbox.put(
                    &json!({ "receiver": receiver, "watch": number, what: value }).to_string(),
                    &[],
                    true,
                );
            };
            let missing = watched.complete(Duration::from_millis(timeout_ms.into())).await;
            call("missing", missing.iter().map(|server| server.as_str()).collect());
            while watched.changed().await {
                // Once until JavaScript takes the changes.
                if !called.swap(true, Ordering::AcqRel) {
                    call("isChanged", true.into());
                }
            }
            call("isOver", true.into());
        });
        Ok(RoomWatch { watch, is_called, task: task.abort_handle() })
    }
}

/// A room that JavaScript watches on all servers. Dropping it ends the watch.
pub struct RoomWatch {
    watch: Arc<Watch>,
    /// Whether JavaScript is called, and has not taken the changes yet.
    is_called: Arc<AtomicBool>,
    task: AbortHandle,
}

impl RoomWatch {
    /// Takes the changes since the last call, as a JSON list. The first call returns the clients in the room. Each change is
    /// `[key, id, hasLeft, now]`: a number for the server, the id of the client, whether the client has left since the last call, and
    /// `[server, Socket.IO server, data]` if it is in the room now, otherwise null.
    pub fn take(&self) -> String {
        self.is_called.store(false, Ordering::Release);
        let changes = self.watch.take().into_iter().filter_map(|((key, id), change)| {
            let now = match change.now {
                // If the server of the client has just left, the next changes remove the client.
                Some(client) => {
                    let data = String::from_utf8_lossy(&client.data);
                    Some(json!([self.watch.server(key)?.as_str(), client.server, data]))
                }
                None => None,
            };
            Some(json!([key, &*id, change.has_left, now]))
        });
        serde_json::Value::from(changes.collect::<Vec<_>>()).to_string()
    }

    /// The number of clients, if only this is watched.
    pub fn size(&self) -> u64 {
        self.is_called.store(false, Ordering::Release);
        self.watch.size()
    }
}

impl Drop for RoomWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}
