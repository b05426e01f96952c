//! The rooms that the application on this server watches, with their clients on all servers.
//!
//! Watches of the same room and kind share one roster and one subscription per server. The last watch to be dropped unsubscribes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::MAX_LONG_NAMES;
use super::publisher::MAX_WATCHES;
use crate::base::hash::HashMap;
use crate::base::ids::NodeId;
use crate::engine::presence::Presence;
use crate::engine::presence::roster::{Change, Changes, ClientKey, Delta, Roster, ServerKey};
use crate::engine::rpc::fan_in::Sources;
use crate::peers::peer::{LinkState, Peer, count};
use crate::quic::wire::RoomChange;

/// The maximum number of clients listed per room. Further clients are omitted, which is counted and logged. Cost: about 300 bytes per
/// client.
const MAX_CLIENTS: usize = 1_000_000;

/// The rooms that the application on this server watches.
#[derive(Default)]
pub(crate) struct Watches {
    pub(super) table: Mutex<Table>,
    /// The servers that this one subscribes to. Empty before the first watch. Never locked before `table`.
    pub(in crate::engine) sources: Sources<PendingWatches>,
    /// Wakes the subscriber task at the first watch.
    pub(super) first_watch: Notify,
    /// Set when this server has stopped.
    is_stopped: AtomicBool,
}

#[derive(Default)]
pub(super) struct Table {
    /// The watched rooms by watch number.
    pub(super) rooms: HashMap<u32, Arc<WatchedRoom>>,
    /// The watch numbers by namespace, room name, and whether only the size is watched.
    numbers: HashMap<(Arc<str>, Arc<str>, bool), u32>,
    /// The last watch number assigned.
    last: u32,
    /// The bytes counted against [`MAX_LONG_NAMES`].
    long_names: usize,
}

/// Subscribe and unsubscribe commands that have not been sent to a server yet.
#[derive(Default)]
pub(crate) struct PendingWatches {
    /// By watch number. `None` unsubscribes.
    pub(super) rooms: Mutex<HashMap<u32, Option<Arc<WatchedRoom>>>>,
    pub(super) wake: Notify,
}

impl Table {
    /// Returns an unused watch number.
    fn next_number(&mut self) -> u32 {
        loop {
            self.last = self.last.wrapping_add(1);
            if !self.rooms.contains_key(&self.last) {
                return self.last;
            }
        }
    }
}

impl Watches {
    /// Queues a subscribe command for every server, or an unsubscribe command if `room` is `None`.
    fn announce(&self, number: u32, room: Option<&Arc<WatchedRoom>>) {
        for source in self.sources.all() {
            let mut rooms = source.state.rooms.lock();
            // An unsubscribe cancels a subscribe that has not been sent yet.
            if room.is_some() || rooms.remove(&number).is_none() {
                rooms.insert(number, room.cloned());
            }
            drop(rooms);
            source.state.wake.notify_one();
        }
    }
}

/// A room that is watched.
pub(super) struct WatchedRoom {
    pub(super) number: u32,
    pub(super) ns: Arc<str>,
    pub(super) room: Arc<str>,
    pub(super) only_size: bool,
    state: Mutex<WatchState>,
    /// Wakes the watches that wait for the initial snapshots.
    snapshot_arrived: Notify,
}

struct WatchState {
    roster: Roster,
    users: Vec<Arc<User>>,
}

/// One watch of a room. Several can share a [`WatchedRoom`].
#[derive(Default)]
struct User {
    changes: Mutex<Changes<ClientKey>>,
    wake: Notify,
}

impl WatchedRoom {
    fn change<T>(&self, change: impl FnOnce(&mut Roster, &mut dyn FnMut(ClientKey, Delta)) -> T) -> T {
        let mut state = self.state.lock();
        let WatchState { roster, users } = &mut *state;
        let changed = change(roster, &mut |client, delta| {
            for user in users.iter() {
                user.changes.lock().add(client.clone(), delta.clone());
            }
        });
        users.iter().for_each(|user| user.wake.notify_one());
        changed
    }

    /// Removes the clients of a server that has left the cluster.
    pub(super) fn gone(&self, server: ServerKey) {
        self.change(|roster, changed| roster.gone(server, changed));
    }

    /// Wakes the watches that wait for the initial snapshots. Needed after each snapshot, and when a server has left.
    pub(super) fn wake(&self) {
        self.snapshot_arrived.notify_waiters();
    }
}

/// Ends all watches when it is dropped.
pub(super) struct ShutdownGuard(pub(super) Arc<Presence>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        let watches = &self.0.watches;
        watches.is_stopped.store(true, Ordering::Release);
        let rooms: Vec<_> = watches.table.lock().rooms.values().cloned().collect();
        for room in rooms {
            room.wake();
            room.state.lock().users.iter().for_each(|user| user.wake.notify_one());
        }
    }
}

/// A watch of the clients in a room. Dropping it ends the watch.
pub(crate) struct PresenceWatch {
    presence: Arc<Presence>,
    watched: Arc<WatchedRoom>,
    user: Arc<User>,
}

impl Drop for PresenceWatch {
    fn drop(&mut self) {
        let mut table = self.presence.watches.table.lock();
        let users = &mut self.watched.state.lock().users;
        users.retain(|user| !Arc::ptr_eq(user, &self.user));
        let WatchedRoom { number, ns, room, only_size, .. } = &*self.watched;
        if users.is_empty() && table.rooms.remove(number).is_some() {
            table.numbers.remove(&(Arc::clone(ns), Arc::clone(room), *only_size));
            table.long_names -= self.presence.long_name(room);
            self.presence.watches.announce(*number, None);
        }
    }
}

impl PresenceWatch {
    /// Waits for changes. Returns false if this server has stopped. Cancel safe.
    pub(crate) async fn changed(&self) -> bool {
        if !self.presence.watches.is_stopped.load(Ordering::Acquire) {
            self.user.wake.notified().await;
        }
        !self.presence.watches.is_stopped.load(Ordering::Acquire)
    }

    /// Takes the changes since the last call. The first call returns all clients in the room.
    pub(crate) fn take(&self) -> HashMap<ClientKey, Change> {
        self.user.changes.lock().take()
    }

    /// The number of clients, for a size-only watch.
    pub(crate) fn size(&self) -> u64 {
        self.watched.state.lock().roster.size()
    }

    /// Resolves the server key in a [`ClientKey`] to a node id. `None` if the server has left.
    pub(crate) fn server(&self, key: ServerKey) -> Option<NodeId> {
        self.presence.watches.sources.id(key)
    }

    /// Waits for a snapshot from every reachable server, for at most `timeout`. Returns the servers whose snapshots are missing.
    pub(crate) async fn complete(&self, timeout: Duration) -> Vec<NodeId> {
        let responds = |peer: &Arc<Peer>| peer.state() != LinkState::Unreachable;
        let is_awaited = |peer: &Option<Arc<Peer>>| peer.as_ref().is_none_or(responds);
        let missing = || {
            let (sources, state) = (self.presence.watches.sources.all(), self.watched.state.lock());
            let missing = sources.iter().filter(|source| !state.roster.knows(source.key));
            missing
                .map(|source| (source.id.clone(), is_awaited(&source.peer)))
                .unzip::<_, _, Vec<_>, Vec<_>>()
        };
        let complete = async {
            loop {
                let mut snapshot_arrived = std::pin::pin!(self.watched.snapshot_arrived.notified());
                snapshot_arrived.as_mut().enable();
                let (missing, awaited) = missing();
                if !awaited.contains(&true) || self.presence.watches.is_stopped.load(Ordering::Acquire) {
                    return missing;
                }
                snapshot_arrived.await;
            }
        };
        let active = Arc::clone(&self.presence.router.clock.active);
        tokio::select! {
            missing = complete => missing,
            () = active.sleep(timeout) => missing().0,
        }
    }
}

impl Presence {
    /// The bytes of a room name that count against [`MAX_LONG_NAMES`].
    fn long_name(&self, room: &str) -> usize {
        if self.router.check_room(room).is_ok() { 0 } else { room.len() }
    }

    /// Watches the clients in a room, or only their number. Returns `None` if that would exceed [`MAX_WATCHES`] or [`MAX_LONG_NAMES`].
    pub(crate) fn watch_clients(
        self: &Arc<Self>,
        ns: &Arc<str>,
        room: &str,
        only_size: bool,
    ) -> Option<PresenceWatch> {
        let mut table = self.watches.table.lock();
        if self.watches.sources.all().is_empty() {
            self.watches.sources.add_new(&self.rpc);
        }
        let (user, name) = (Arc::<User>::default(), (Arc::clone(ns), Arc::<str>::from(room), only_size));
        let existing = table.numbers.get(&name).and_then(|number| table.rooms.get(number)).cloned();
        let long_names = table.long_names + self.long_name(room);
        let watched = match existing {
            Some(watched) => watched,
            None if table.rooms.len() >= MAX_WATCHES || long_names > MAX_LONG_NAMES => {
                count(&self.router.counters.watches_refused, 1);
                return None;
            }
            None => {
                let state = Mutex::new(WatchState { roster: Roster::new(MAX_CLIENTS), users: Vec::new() });
                let (number, (ns, room, _)) = (table.next_number(), name.clone());
                let watched =
                    WatchedRoom { number, ns, room, only_size, state, snapshot_arrived: Notify::new() };
                let watched = Arc::new(watched);
                table.rooms.insert(number, Arc::clone(&watched));
                table.numbers.insert(name, number);
                table.long_names = long_names;
                self.watches.announce(number, Some(&watched));
                watched
            }
        };
        {
            let mut state = watched.state.lock();
            let mut changes = user.changes.lock();
            let clients = state.roster.clients();
            clients.for_each(|(client, record)| changes.add(client, Delta::Joined(Arc::clone(record))));
            drop(changes);
            user.wake.notify_one();
            state.users.push(Arc::clone(&user));
        }
        self.watches.first_watch.notify_one();
        Some(PresenceWatch { presence: Arc::clone(self), watched, user })
    }

    /// Applies a server's snapshot or delta for one room.
    pub(super) fn apply_change(&self, key: ServerKey, change: RoomChange) {
        // The last watch may have been dropped while the message was in flight.
        let Some(watched) = self.watches.table.lock().rooms.get(&change.watch).cloned() else { return };
        let is_last = change.is_last;
        let left_out = watched.change(|roster, changed| roster.apply(key, change, changed));
        if is_last {
            watched.wake();
        }
        let counter = &self.router.counters.clients_left_out;
        if left_out > 0 && counter.fetch_add(left_out, Ordering::Relaxed) == 0 {
            let (ns, room, limit) = (&watched.ns, &watched.room, MAX_CLIENTS);
            tracing::warn!(
                ?ns,
                ?room,
                limit,
                "a room exceeds the client limit for presence lists: further clients are omitted"
            );
        }
    }
}
