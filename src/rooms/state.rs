//! The shared room state that joins, broadcasts and links use: the local interest log and the route table.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::base::clock::Clock;
use crate::base::ids::RoomKey;
use crate::rooms::interest::{InterestLog, InterestUpdates};
use crate::rooms::local::LocalRooms;
use crate::rooms::routes::{Routes, RoutesConfig};

thread_local! {
    /// During [`Rooms::backdate_joins`]: the address of the rooms, because a process may have several servers, and the time.
    static BACKDATED: Cell<Option<(*const Rooms, u64)>> = const { Cell::new(None) };
}

/// The rooms of all servers, as far as this server knows them.
pub(crate) struct Rooms {
    clock: Arc<Clock>,
    log: Mutex<InterestLog>,
    /// A copy of [`InterestLog::version`], which links read without a lock.
    updates: AtomicU64,
    /// See [`opened_us`](Self::opened_us).
    opened_us: AtomicU64,
    /// See [`due_updates`](Self::due_updates).
    due_updates: AtomicU64,
    pub(crate) routes: Routes,
    /// Wakes the `RoomRegistry` actor when a room has opened or closed.
    pub(crate) changed: Notify,
}

impl Rooms {
    pub(crate) fn new(config: RoutesConfig, clock: Arc<Clock>) -> Self {
        Self {
            clock,
            log: Mutex::default(),
            updates: AtomicU64::new(0),
            opened_us: AtomicU64::new(0),
            due_updates: AtomicU64::new(0),
            routes: Routes::new(config),
            changed: Notify::new(),
        }
    }

    /// Changes a room's local member count, and returns the new count. The join takes effect from `since_us`, or from now if that is
    /// `None`.
    pub(crate) fn adjust(&self, room: RoomKey, by: i32, since_us: Option<u64>) -> u32 {
        self.count(by, since_us, |rooms, since_us| rooms.adjust(room, by, since_us))
    }

    /// Changes the number of subscriptions to a room. They have its broadcasts routed here, without being members.
    #[cfg(feature = "events")]
    pub(crate) fn subscribe(&self, room: RoomKey, by: i32) {
        self.count(by, None, |rooms, now_us| rooms.subscribe(room, by, now_us));
    }

    fn count(&self, by: i32, since_us: Option<u64>, change: impl FnOnce(&mut LocalRooms, u64) -> u32) -> u32 {
        let (has_opened, members) = {
            let mut log = self.log.lock();
            let now_us = self.clock.now_us();
            let since_us = since_us.map_or(now_us, |since_us| since_us.min(now_us));
            let members = change(&mut log.rooms, since_us);
            let has_opened = by > 0 && members == by.unsigned_abs();
            if has_opened {
                self.opened_us.store(now_us, Ordering::Release);
            }
            (has_opened, members)
        };
        if has_opened || members == 0 {
            self.changed.notify_one();
        }
        members
    }

    /// Whether a room has local members, or members that a peer has reported.
    pub(crate) fn is_open(&self, room: RoomKey) -> bool {
        self.log.lock().rooms.has(room) || self.routes.is_open(room)
    }

    /// Registers joins in progress, as [`LocalRooms::begin_joins`](crate::rooms::local::LocalRooms::begin_joins). They take effect from
    /// `since_us`, or from now if that is `None`. Returns that time, which [`end_joins`](Self::end_joins) needs.
    pub(crate) fn begin_joins(&self, since_us: Option<u64>) -> u64 {
        let mut log = self.log.lock();
        let since_us = since_us.unwrap_or_else(|| self.clock.now_us());
        log.rooms.begin_joins(since_us);
        since_us
    }

    pub(crate) fn end_joins(&self, since_us: u64) {
        self.log.lock().rooms.end_joins(since_us);
    }

    /// Runs the application's reaction to a message from `since_us`. It must not panic.
    pub(crate) fn backdate_joins(&self, since_us: Option<u64>, react: impl FnOnce()) {
        let outer = BACKDATED.replace(since_us.map(|since_us| (std::ptr::from_ref(self), since_us)));
        react();
        BACKDATED.set(outer);
    }

    /// The time from which a join of this thread counts, if that is not now: see [`backdate_joins`](Self::backdate_joins).
    pub(crate) fn backdated_us(&self) -> Option<u64> {
        BACKDATED.get().filter(|(rooms, _)| std::ptr::eq(*rooms, self)).map(|(_, since_us)| since_us)
    }

    /// Subscribes to every broadcast in a namespace. Returns whether the subscription is new.
    pub(crate) fn want_namespace(&self, key: RoomKey) -> bool {
        let is_new = {
            let mut log = self.log.lock();
            let now_us = self.clock.now_us();
            let is_new = log.want_namespace(key, now_us);
            if is_new {
                self.opened_us.store(now_us, Ordering::Release);
                self.updates.store(log.version, Ordering::Release);
            }
            is_new
        };
        if is_new {
            self.changed.notify_one();
        }
        is_new
    }

    /// When a local room last gained its first member, or this server last subscribed to a whole namespace. Peers may not know of it yet. 0
    /// if neither has happened.
    pub(crate) fn opened_us(&self) -> u64 {
        self.opened_us.load(Ordering::Acquire)
    }

    /// The number of updates that every link must send now. A link sends later ones only together with other frames.
    pub(crate) fn due_updates(&self) -> u64 {
        self.due_updates.load(Ordering::Acquire)
    }

    /// The number of updates so far. As long as it stays the same, links have nothing new to send.
    pub(crate) fn updates(&self) -> u64 {
        self.updates.load(Ordering::Acquire)
    }

    /// The updates that a link has to send: see [`InterestLog::next`].
    pub(crate) fn pending_updates(&self, sent: &mut Option<u64>) -> InterestUpdates {
        let log = self.log.lock();
        log.next(sent, self.clock.now_us())
    }

    /// Creates an update from the changes since the last one, and makes all updates due. Returns whether any was not due before.
    pub(crate) fn flush(&self) -> bool {
        let mut log = self.log.lock();
        self.flush_log(&mut log);
        self.due_updates.swap(log.version, Ordering::AcqRel) < log.version
    }

    /// Creates an update if any join is not advertised yet. The caller sends it on its own link, and the actor wakes the other links.
    pub(crate) fn flush_joins(&self) {
        let mut log = self.log.lock();
        if log.rooms.has_joins() {
            self.flush_log(&mut log);
        }
    }

    fn flush_log(&self, log: &mut InterestLog) {
        log.flush();
        // Stored under the log's lock, so that a link that finds nothing to flush, because another link has just flushed, still sees the
        // new update.
        self.updates.store(log.version, Ordering::Release);
    }
}
