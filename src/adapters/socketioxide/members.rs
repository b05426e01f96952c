//! The local sockets of a namespace and their rooms. This mirrors socketioxide's local adapter, which does not report when a room gets
//! its first socket or loses its last one.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use socketioxide_core::adapter::Room;
use socketioxide_core::{Sid, Uid};
use tokio::task::AbortHandle;

use super::connection::Connection;
use super::sessions::Sessions;
use crate::base::hash::{HashMap, HashSet};
use crate::engine::AdapterHandle;
use crate::engine::presence::PushedRoom;
use crate::engine::room_names::RoomNames;
use crate::quic::wire::SocketRecord;

/// A room's presence event, and the sockets that have received its snapshot and therefore receive its deltas.
pub(super) type PushRecipients = (Arc<PushedRoom>, HashSet<Sid>);

#[derive(Default)]
pub(super) struct RoomMembers {
    /// The id of the Socket.IO server.
    pub(super) server: Uid,
    /// `None` before the namespace is added and after it is closed. Joins are then ignored.
    pub(super) handle: Option<AdapterHandle>,
    pub(super) sessions: Sessions,
    /// The socket count of each non-empty room.
    pub(super) rooms: HashMap<Arc<str>, usize>,
    /// The rooms of each socket that is in any, with the time of each join.
    pub(super) sockets: HashMap<Sid, HashMap<Arc<str>, u64>>,
    /// The time of the last join.
    pub(super) joined_us: u64,
    /// The values of `SocketRef::set_data`, which the sockets own.
    pub(super) data: HashMap<Sid, Weak<Bytes>>,
    /// The sockets that a handler has taken as roomcast's `SocketRef`, until they are dropped.
    pub(super) known: HashMap<Sid, Weak<dyn Connection>>,
    /// Those that may still be in a middleware.
    pub(super) connecting: HashSet<Sid>,
    /// The sockets whose disconnect handlers are running, by address.
    pub(super) removals: HashMap<usize, Removal>,
    /// The sockets whose buffers are full, with the number of messages dropped for each.
    pub(super) full: HashMap<Sid, usize>,
    /// The most recently connected sockets, with their connection times on this server's clock.
    pub(super) newest: VecDeque<(u64, Sid)>,
    /// The presence events of each room.
    pub(super) pushed: HashMap<Arc<str>, Vec<PushRecipients>>,
}

/// Removes a socket from its namespace and its rooms when its disconnect handler has ended.
pub(super) struct Removal {
    pub(super) remove: Box<dyn FnOnce() + Send>,
    pub(super) timer: AbortHandle,
}

/// The maximum number of sockets in `newest`.
const NEWEST: usize = 1 << 16;
/// How long a socket stays in `newest`, in microseconds. This is twice the default of
/// [`LinkConfig::resume_window`](crate::config::LinkConfig::resume_window), the time for which messages are retained while a link is
/// down.
const NEWEST_US: u64 = 30_000_000;
/// On a busy machine, a socket is recorded up to this long after its client learns that it is connected.
const RECORD_DELAY_US: u64 = 10_000;

impl RoomMembers {
    pub(super) fn connects(&mut self, sid: Sid, now_us: u64) {
        let is_old = |since_us| since_us + NEWEST_US < now_us;
        while self.newest.pop_front_if(|(since_us, _)| is_old(*since_us)).is_some() {}
        if self.newest.len() == NEWEST {
            self.newest.pop_front();
        }
        self.newest.push_back((now_us.saturating_sub(RECORD_DELAY_US), sid));
    }

    /// The socket's record, without its rooms.
    pub(super) fn record(&self, sid: Sid) -> SocketRecord {
        record(self.server, &self.data, sid)
    }

    /// Sets the data of a socket.
    pub(super) fn set_data(&mut self, sid: Sid, data: Weak<Bytes>) {
        self.data.insert(sid, data);
        if let Some(handle) = &self.handle {
            let rooms = self.sockets.get(&sid).into_iter().flat_map(HashMap::keys);
            rooms.for_each(|room| handle.upsert_presence(room, || self.record(sid)));
        }
    }

    /// The sockets that have connected since `time_us`.
    pub(super) fn connected_since(&self, time_us: u64) -> Vec<Sid> {
        let newest = self.newest.iter().rev().take_while(|(since_us, _)| *since_us > time_us);
        newest.map(|(_, sid)| *sid).collect()
    }

    /// Whether the socket is in some of `rooms`, and joined all of those after a time.
    pub(super) fn has_joined_after(&self, sid: Sid, rooms: &RoomNames<'_, Room>, time_us: u64) -> bool {
        self.sockets.get(&sid).is_some_and(|own| {
            !rooms.any_of(own, |_, at_us| *at_us <= time_us) && rooms.any_of(own, |_, _| true)
        })
    }

    /// Adds a socket to rooms, effective now or backdated to `since_us`.
    pub(super) fn join(&mut self, sid: Sid, rooms: &[Room], since_us: Option<u64>) {
        let Some(handle) = self.handle.as_ref().filter(|_| !rooms.is_empty()) else { return };
        let joined_us = since_us.unwrap_or_else(|| handle.engine.router.clock.now_us());
        self.joined_us = self.joined_us.max(joined_us);
        let of_socket = self.sockets.entry(sid).or_default();
        for room in rooms {
            if let Some(first_us) = of_socket.get_mut(&**room) {
                // Two servers may send the same join command, and the later one may arrive first.
                *first_us = joined_us.min(*first_us);
                continue;
            }
            let known = self.rooms.get_key_value(&**room).map(|(room, _)| Arc::clone(room));
            let room: Arc<str> = known.unwrap_or_else(|| (&**room).into());
            let members = self.rooms.entry(Arc::clone(&room)).or_default();
            *members += 1;
            handle.joined(&room, *members == 1, since_us, Some(&|| record(self.server, &self.data, sid)));
            of_socket.insert(room, joined_us);
        }
    }

    /// Removes a socket from all rooms for which `is_in` is false.
    pub(super) fn retain_rooms(&mut self, sid: Sid, is_in: impl Fn(&str) -> bool) {
        let Some(of_socket) = self.sockets.get_mut(&sid) else { return };
        for (room, _) in of_socket.extract_if(|room, _| !is_in(room)) {
            let Some(members) = self.rooms.get_mut(&room) else { continue };
            *members -= 1;
            let is_last = *members == 0;
            if is_last {
                self.rooms.remove(&room);
                self.pushed.remove(&room);
            }
            for (_, synced) in self.pushed.get_mut(&room).into_iter().flatten() {
                synced.remove(&sid);
            }
            if let Some(handle) = &self.handle {
                handle.left(&room, is_last, Some(&|| sid.as_str().into()));
            }
        }
        if of_socket.is_empty() {
            self.sockets.remove(&sid);
        }
    }

    /// The recipients of a presence event: see [`push_presence`](crate::engine::presence::PresenceSource::push_presence). Newcomers that
    /// socketioxide does not list yet are still in a middleware, and receive their snapshot later.
    pub(super) fn push_recipients(
        &mut self,
        room: &Arc<PushedRoom>,
        newcomers: Option<&[String]>,
        is_local: impl Fn(Sid) -> bool,
    ) -> Vec<Sid> {
        if !self.rooms.contains_key(&room.room) {
            return Vec::new();
        }
        let events = self.pushed.entry(Arc::clone(&room.room)).or_default();
        let index = events.iter().position(|(known, _)| Arc::ptr_eq(known, room)).unwrap_or_else(|| {
            events.push((Arc::clone(room), HashSet::default()));
            events.len() - 1
        });
        let (_, synced) = &mut events[index];
        let Some(newcomers) = newcomers else { return synced.iter().copied().collect() };
        let is_in = |sid: &Sid| self.sockets.get(sid).is_some_and(|rooms| rooms.contains_key(&room.room));
        let newcomers = newcomers.iter().filter_map(|id| id.parse().ok()).filter(is_in);
        let (mut connected, later): (Vec<Sid>, Vec<Sid>) = newcomers.partition(|sid| is_local(*sid));
        later.iter().for_each(|sid| room.request_resync(sid.to_string()));
        connected.retain(|sid| synced.insert(*sid));
        connected
    }

    /// Handles a client's resync request for a presence event. The client receives no deltas until it has the new snapshots.
    pub(super) fn request_resync(&mut self, sid: Sid, event: &str) {
        for room in self.sockets.get(&sid).into_iter().flat_map(HashMap::keys) {
            for (room, synced) in self.pushed.get_mut(room).into_iter().flatten() {
                if *room.event == *event && synced.remove(&sid) {
                    room.request_resync(sid.to_string());
                }
            }
        }
    }
}

fn record(server: Uid, data: &HashMap<Sid, Weak<Bytes>>, sid: Sid) -> SocketRecord {
    let data = data.get(&sid).and_then(Weak::upgrade).map_or(Vec::new(), |data| data.to_vec());
    SocketRecord { id: sid.to_string(), server: Some(server.to_string()), rooms: Vec::new(), data }
}
