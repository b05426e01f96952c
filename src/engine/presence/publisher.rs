//! The publishing side of presence: streams the local clients in a room to each subscribed server, including this one.
//!
//! Each subscription gets one complete snapshot first, and then batched deltas.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;
use tokio::sync::{Notify, mpsc};
use tokio::time::sleep;

use super::BATCH_DELAY;
use crate::base::hash::HashMap;
use crate::base::ids::NamespaceId;
use crate::engine::presence::roster::{Changes, Delta};
use crate::engine::presence::{Presence, PresenceSource};
use crate::engine::rpc::Reply;
use crate::peers::peer::count;
use crate::quic::wire::{
    EndStatus, FrameError, RoomChange, SocketRecord, WatchChange, decode_body, encode_body, parts,
};

/// The maximum number of rooms that one server can watch.
pub(crate) const MAX_WATCHES: usize = 65_536;
/// The maximum number of leaves buffered while the subscriber reads no responses. Above it, the request ends as busy, and the subscriber
/// starts over with new snapshots. Cost: about 100 bytes per leave.
pub(crate) const MAX_LEFT: usize = 1 << 17;

/// The local rooms that have subscribers.
#[derive(Default)]
pub(crate) struct Subscriptions {
    /// The number of subscriptions. Joins read it without a lock.
    count: AtomicUsize,
    /// By namespace path.
    namespaces: RwLock<HashMap<Arc<str>, Rooms>>,
}

/// The subscriptions in a namespace, by room name.
type Rooms = HashMap<Arc<str>, SmallVec<Arc<Subscription>, 1>>;

/// One server's subscription to a local room.
struct Subscription {
    /// The watch number that the subscriber assigned to the room.
    number: u32,
    ns: NamespaceId,
    room: Arc<str>,
    only_size: bool,
    state: Mutex<UnsentChanges>,
    stream: Weak<Stream>,
}

#[derive(Default)]
struct UnsentChanges {
    changes: Changes<Arc<str>>,
    /// The number of incomplete [`SnapshotSink`]s. Nothing is sent until all are complete.
    open_sinks: usize,
    /// Whether the initial snapshot was sent.
    is_snapshot_sent: bool,
    /// Whether the subscription is queued in [`Stream::changed`].
    is_changed: bool,
}

/// The response stream to one subscriber.
#[derive(Default)]
struct Stream {
    /// The subscriptions that have something to send.
    changed: Mutex<Vec<Arc<Subscription>>>,
    wake: Notify,
    /// How many clients have left since the changes were last taken.
    left: AtomicUsize,
    /// Wakes the task when `left` exceeds [`MAX_LEFT`].
    full: Notify,
}

/// Receives a snapshot of the clients in a room from an adapter. The snapshot is complete when the last clone is dropped.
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

    /// Adds a client, or updates its data. The caller must hold the adapter's room lock.
    pub(crate) fn add(&self, client: SocketRecord) {
        let id = Arc::from(&*client.id);
        self.0.0.change(|state| state.changes.add(id, Delta::Upsert(Arc::new(client))));
    }

    /// Whether only the number of clients is wanted.
    pub(crate) fn only_size(&self) -> bool {
        self.0.0.only_size
    }
}

impl Subscription {
    fn change(self: &Arc<Self>, change: impl FnOnce(&mut UnsentChanges)) {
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

    /// Takes the next message for the subscriber: first a snapshot, then the delta since the last call. `None` while an adapter is still
    /// writing its snapshot.
    fn take(&self, presence: &Presence) -> Option<RoomChange> {
        let mut change = {
            let mut state = self.state.lock();
            state.is_changed = false;
            if state.open_sinks > 0 {
                return None;
            }
            let is_snapshot = !std::mem::replace(&mut state.is_snapshot_sent, true);
            state.changes.take_update(self.number, is_snapshot)
        };
        if self.only_size {
            let adapters = presence.adapters.of(self.ns.path());
            change.size = adapters.iter().map(|adapter| adapter.size(&self.room)).sum();
        }
        Some(change)
    }
}

impl Subscriptions {
    /// Publishes a client's delta to the room's subscribers. The caller must hold the adapter's room lock.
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

    /// Requests snapshots from a new adapter for the rooms in its namespace that already have subscribers.
    pub(crate) fn list_for(&self, ns: &NamespaceId, adapter: &dyn PresenceSource) {
        let rooms = self.namespaces.read().get(ns.path()).cloned().unwrap_or_default();
        for subscription in rooms.values().flatten() {
            adapter.list(&subscription.room, &SnapshotSink::new(subscription));
        }
    }

    /// Whether any subscription to a room needs the client list. `Some(false)` if all are size-only, and `None` if there is no
    /// subscription.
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

/// The subscriptions of one server. Dropping it ends them.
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
        // Registered before the adapters take their snapshots, so that no change is missed.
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
    /// Serves a presence request until it ends. `changes` receives the subscriber's commands, which begin and end subscriptions: see
    /// [`WatchChange`].
    pub(in crate::engine) async fn serve_clients(
        self: Arc<Self>,
        reply: Reply,
        mut changes: mpsc::Receiver<Bytes>,
    ) {
        let (stream, presence) = (Arc::<Stream>::default(), Arc::clone(&self));
        let mut subscriber =
            Subscriber { presence: self, subscriptions: HashMap::default(), stream: Arc::clone(&stream) };
        // Both run concurrently, so that a subscriber that reads its responses slowly can still change its subscriptions.
        let receive = async {
            while let Some(change) = changes.recv().await {
                if let Err(error) = subscriber.apply(&change) {
                    tracing::warn!(node = %presence.router.id, %error, "rejected a presence subscription of another server");
                    return EndStatus::Failed;
                }
            }
            // The subscriber has sent too many commands at once.
            EndStatus::Busy
        };
        let send = async {
            loop {
                stream.wake.notified().await;
                sleep(BATCH_DELAY).await;
                stream.left.store(0, Ordering::Relaxed);
                let changed = std::mem::take(&mut *stream.changed.lock());
                let changes = changed.iter().filter_map(|subscription| subscription.take(&presence));
                let changes = changes.flat_map(RoomChange::divide).collect();
                for part in parts(changes) {
                    reply.respond(encode_body(&part).unwrap_or_default()).await;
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
