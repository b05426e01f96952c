//! Tells the servers that watch a room which clients of this server are in it. If users of this server watch a room, this server also tells
//! itself.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;
use tokio::sync::{Notify, mpsc};
use tokio::time::sleep;

use super::GATHER;
use crate::base::hash::HashMap;
use crate::base::ids::NamespaceId;
use crate::engine::presence::roster::{Changes, Delta};
use crate::engine::presence::{Presence, PresenceSource};
use crate::engine::rpc::Reply;
use crate::peers::peer::count;
use crate::quic::wire::{
    EndStatus, FrameError, RoomChange, SocketRecord, WatchChange, decode_body, encode_body, parts,
};

/// The most rooms that one server can watch.
pub(crate) const MAX_WATCHES: usize = 65_536;
/// The most clients that leave watched rooms while the subscriber takes no answers. If there are more, the request ends as busy, and the
/// subscriber begins anew with lists. Cost: about 100 bytes for each.
pub(crate) const MAX_LEFT: usize = 1 << 17;

/// The rooms of this server that are watched.
#[derive(Default)]
pub(crate) struct Subscriptions {
    /// The number of subscriptions. Joins read it without a lock.
    count: AtomicUsize,
    /// By the path of the namespace.
    namespaces: RwLock<HashMap<Arc<str>, Rooms>>,
}

/// The subscriptions of the rooms in a namespace, by the name of the room.
type Rooms = HashMap<Arc<str>, SmallVec<[Arc<Subscription>; 1]>>;

/// A room of this server, as one server watches it.
struct Subscription {
    /// The number that the other server has given to the room.
    number: u32,
    ns: NamespaceId,
    room: Arc<str>,
    only_size: bool,
    state: Mutex<State>,
    stream: Weak<Stream>,
}

#[derive(Default)]
struct State {
    changes: Changes<Arc<str>>,
    /// The number of [`SnapshotSink`]s that are not complete. Nothing is sent before all are complete.
    open_sinks: usize,
    /// Whether the list was sent.
    is_snapshot_sent: bool,
    /// Whether the subscription is in the list of the stream.
    is_changed: bool,
}

/// The answers to one server.
#[derive(Default)]
struct Stream {
    /// The subscriptions that have something to send.
    changed: Mutex<Vec<Arc<Subscription>>>,
    wake: Notify,
    /// How many clients have left since the changes were last taken.
    left: AtomicUsize,
    /// Wakes the task if there are more than [`MAX_LEFT`].
    full: Notify,
}

/// Receives the clients in a room from an adapter. When the last clone is dropped, the list is complete.
#[derive(Clone)]
pub(crate) struct SnapshotSink(Arc<SinkGuard>);

struct SinkGuard(Arc<Subscription>);

impl Drop for SinkGuard {
    fn drop(&mut self) {
        self.0.change(|state| state.open_sinks -= 1);
    }
}

impl SnapshotSink {
    fn new(subscription: &Arc<Subscription>) -> Self {
        subscription.state.lock().open_sinks += 1;
        Self(Arc::new(SinkGuard(Arc::clone(subscription))))
    }

    /// Adds a client, or changes its data. The caller must hold the lock for the rooms of the adapter.
    pub(crate) fn add(&self, client: SocketRecord) {
        let id = Arc::from(&*client.id);
        self.0.0.change(|state| state.changes.add(id, Delta::Here(Arc::new(client))));
    }

    /// Whether only the number of clients is wanted.
    pub(crate) fn only_size(&self) -> bool {
        self.0.0.only_size
    }
}

impl Subscription {
    fn change(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        if !state.is_changed
            && let Some(stream) = self.stream.upgrade()
        {
            state.is_changed = true;
            stream.changed.lock().push(Arc::clone(self));
            stream.wake.notify_one();
        }
    }

    /// Takes the changes for the other server: first a list of all clients, then the changes since the last call. None while an adapter
    /// still lists its clients.
    fn take(&self, presence: &Presence) -> Option<RoomChange> {
        let mut change = {
            let mut state = self.state.lock();
            state.is_changed = false;
            if state.open_sinks > 0 {
                return None;
            }
            let is_snapshot = !std::mem::replace(&mut state.is_snapshot_sent, true);
            state.changes.to_wire(self.number, is_snapshot)
        };
        if self.only_size {
            let adapters = presence.adapters.of(self.ns.path());
            change.size = adapters.iter().map(|adapter| adapter.size(&self.room)).sum();
        }
        Some(change)
    }
}

impl Subscriptions {
    /// Tells the servers that watch a room of a client there. The caller must hold the lock for the rooms of the adapter.
    #[inline]
    pub(crate) fn publish(&self, ns: &NamespaceId, room: &str, delta: impl FnOnce() -> (Arc<str>, Delta)) {
        if self.count.load(Ordering::Acquire) > 0 {
            self.publish_to_subscribers(ns, room, delta);
        }
    }

    fn publish_to_subscribers(
        &self,
        ns: &NamespaceId,
        room: &str,
        delta: impl FnOnce() -> (Arc<str>, Delta),
    ) {
        let namespaces = self.namespaces.read();
        let Some(subscriptions) = namespaces.get(ns.path()).and_then(|rooms| rooms.get(room)) else { return };
        let delta = if subscriptions.iter().all(|subscription| subscription.only_size) {
            None
        } else {
            Some(delta())
        };
        for subscription in subscriptions {
            let delta = delta.as_ref().filter(|_| !subscription.only_size);
            subscription.change(|state| {
                if let Some((id, delta)) = delta {
                    state.changes.add(Arc::clone(id), delta.clone());
                }
            });
            if let Some((_, Delta::Left)) = delta
                && let Some(stream) = subscription.stream.upgrade()
                && stream.left.fetch_add(1, Ordering::Relaxed) == MAX_LEFT
            {
                stream.full.notify_one();
            }
        }
    }

    /// Asks a new adapter of a namespace for the clients in the rooms that are watched already.
    pub(crate) fn list_for(&self, ns: &NamespaceId, adapter: &dyn PresenceSource) {
        let rooms = self.namespaces.read().get(ns.path()).cloned().unwrap_or_default();
        for subscription in rooms.values().flatten() {
            adapter.list(&subscription.room, &SnapshotSink::new(subscription));
        }
    }

    /// Whether a subscription needs the clients of a room themselves. False if all need only their number, and none if the room is not
    /// watched.
    pub(crate) fn wants_clients(&self, ns: &NamespaceId, room: &str) -> Option<bool> {
        let namespaces = self.namespaces.read();
        let subscriptions = namespaces.get(ns.path())?.get(room)?;
        Some(subscriptions.iter().any(|subscription| !subscription.only_size))
    }

    fn add(&self, subscription: &Arc<Subscription>) {
        let mut namespaces = self.namespaces.write();
        let rooms = namespaces.entry(Arc::clone(subscription.ns.shared_path())).or_default();
        rooms.entry(Arc::clone(&subscription.room)).or_default().push(Arc::clone(subscription));
        self.count.fetch_add(1, Ordering::AcqRel);
    }

    fn remove(&self, subscription: &Arc<Subscription>) {
        let mut namespaces = self.namespaces.write();
        if let Some(rooms) = namespaces.get_mut(subscription.ns.path())
            && let Some(subscriptions) = rooms.get_mut(&subscription.room)
        {
            subscriptions.retain(|other| !Arc::ptr_eq(other, subscription));
            if subscriptions.is_empty() {
                rooms.remove(&subscription.room);
            }
            if rooms.is_empty() {
                namespaces.remove(subscription.ns.path());
            }
        }
        self.count.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The rooms that one server watches. Dropping it ends the subscriptions.
struct Subscriber {
    presence: Arc<Presence>,
    subscriptions: HashMap<u32, Arc<Subscription>>,
    stream: Arc<Stream>,
}

impl Subscriber {
    fn apply(&mut self, changes: &[u8]) -> Result<(), FrameError> {
        for change in decode_body::<Vec<WatchChange<'_>>>(changes)? {
            match change {
                WatchChange::Begin { watch: number, ns, room, only_size } => {
                    self.begin(number, ns, room, only_size)?
                }
                WatchChange::End { watch: number } => {
                    if let Some(subscription) = self.subscriptions.remove(&number) {
                        self.end(&subscription);
                    }
                }
            }
        }
        Ok(())
    }

    fn begin(&mut self, number: u32, ns: &str, room: &str, only_size: bool) -> Result<(), FrameError> {
        if self.subscriptions.len() >= MAX_WATCHES {
            return Err(FrameError::Limit {
                field: "watched rooms",
                got: MAX_WATCHES + 1,
                limit: MAX_WATCHES,
            });
        }
        let ns = NamespaceId::new(ns).map_err(|_| FrameError::Payload("not a namespace"))?;
        let (stream, state) = (Arc::downgrade(&self.stream), Mutex::default());
        let subscription = Arc::new(Subscription { number, ns, room: room.into(), only_size, state, stream });
        if let Some(before) = self.subscriptions.insert(number, Arc::clone(&subscription)) {
            self.end(&before);
        }
        let sink = SnapshotSink::new(&subscription);
        // Added before the adapters list their clients, so that no change is missed.
        self.presence.subscriptions.add(&subscription);
        for adapter in self.presence.adapters.of(subscription.ns.path()) {
            adapter.list(&subscription.room, &sink);
        }
        Ok(())
    }

    fn end(&self, subscription: &Arc<Subscription>) {
        self.presence.subscriptions.remove(subscription);
        for adapter in self.presence.adapters.of(subscription.ns.path()) {
            adapter.watch_ended(&subscription.room);
        }
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.subscriptions.values().for_each(|subscription| self.end(subscription));
    }
}

impl Presence {
    /// Answers a request for the clients in some rooms until it ends. `changes` receives messages of the subscriber, which begin and end
    /// subscriptions: see [`WatchChange`].
    pub(in crate::engine) async fn serve_clients(
        self: Arc<Self>,
        reply: Reply,
        mut changes: mpsc::Receiver<Bytes>,
    ) {
        let (stream, presence) = (Arc::<Stream>::default(), Arc::clone(&self));
        let mut subscriber =
            Subscriber { presence: self, subscriptions: HashMap::default(), stream: Arc::clone(&stream) };
        // Both at the same time, so that a subscriber that takes its answers slowly can still change its rooms.
        let receive = async {
            while let Some(change) = changes.recv().await {
                if let Err(error) = subscriber.apply(&change) {
                    tracing::warn!(node = %presence.router.id, %error, "another server cannot watch rooms here");
                    return EndStatus::Failed;
                }
            }
            // The subscriber has sent too many messages at once.
            EndStatus::Busy
        };
        let send = async {
            loop {
                stream.wake.notified().await;
                sleep(GATHER).await;
                stream.left.store(0, Ordering::Relaxed);
                let changed = std::mem::take(&mut *stream.changed.lock());
                let changes = changed.iter().filter_map(|subscription| subscription.take(&presence));
                let changes = changes.flat_map(RoomChange::divide).collect();
                for part in parts(changes) {
                    reply.answer(encode_body(&part).unwrap_or_default()).await;
                }
            }
        };
        let status = tokio::select! {
            status = receive => status,
            () = send => EndStatus::Done,
            () = stream.full.notified() => EndStatus::Busy,
        };
        if status == EndStatus::Busy {
            count(&presence.router.counters.requests_rejected, 1);
        }
        reply.end_as(status);
    }
}
