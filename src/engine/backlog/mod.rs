//! Bounds the memory of messages that are queued for slow clients. Replay gets backpressure from [`Backlog::has_capacity`]; live messages get
//! none, so above the limit [`Backlogs::enforce`] evicts the slowest clients.
//!
//! socketioxide limits the number of messages in a client's queue, and does not expose the queue. So each session has a [`Backlog`] that
//! mirrors it: the adapter charges a message before it queues it, and the transport credits the bytes that it has written. A message to
//! several clients has one [`Lease`], so it counts once, until the last of them has received it.
//!
//! Invariant: a message is never charged with more bytes than its transport credits. Uncounted packets and framing therefore only make a
//! backlog look shorter, and a client that reads everything always returns to zero.
//!
//! Rust servers do not charge `socket.emit_with_ack`, acknowledgements, presence lists, or the long-polling sessions whose responses a layer
//! inside `any_server` compresses.

#[cfg_attr(
    not(all(feature = "socketioxide", feature = "status")),
    expect(dead_code, reason = "adapters add, and listeners take")
)]
pub(crate) mod fill;
#[cfg_attr(not(feature = "status"), expect(dead_code, reason = "listeners fill it in, and adapters ask"))]
pub(crate) mod flight;
pub(crate) mod session_key;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::hash::Hash;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task;
use tokio::time::{Instant, sleep};

use self::fill::Fill;
use crate::base::hash::HashMap;
use crate::base::scope::Scope;
use crate::engine::rebalance::sessions::Registration;
use crate::engine::router::Router;
use crate::engine::stats::counters::Warning;
use crate::peers::peer::count;

/// The memory of a queued message apart from its payload, in bytes.
const OVERHEAD_BYTES: usize = 128;
/// Smaller messages are charged only to clients that are behind. That keeps the accounting out of most deliveries.
const SMALL_BYTES: usize = 1024;
/// A transport that has waited for messages this long has an empty queue, whatever was charged.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// The writer of a tracked WebSocket takes its backlog over within this time.
pub(crate) const TAKEOVER_TIME: Duration = Duration::from_secs(1);
/// How long a client may take for its upgrade. It outlasts the resume window, because a client whose probe closes too early never polls again.
#[cfg(any(feature = "socketioxide", feature = "status"))]
pub(crate) const UPGRADE_TIMEOUT: Duration = Duration::from_secs(25);
/// A client takes volatile messages while its backlog is below this size, and delays them for less than [`VOLATILE_TIME`].
const VOLATILE_BYTES: usize = 1 << 20;
/// Long enough for the pause between two polls.
const VOLATILE_TIME: Duration = Duration::from_millis(250);
/// How long [`Backlog::send_away`] waits for a poll that has nothing left to fetch, and how often it checks.
const LAST_POLL_TIME: Duration = Duration::from_secs(1);
const LAST_POLL_PAUSE: Duration = Duration::from_millis(20);
/// With the default limit, clients that keep reading may together have this many times as much.
const BURST_FACTOR: usize = 8;
/// But at most this part of the process's memory, which also has their copies in the web server, and garbage.
const MEMORY_DIVISOR: u64 = 8;
/// A client counts as reading for this long after it has fallen behind, or its transport has written something.
const READING_TIME: Duration = Duration::from_secs(5);
/// Below the ceiling, the clients are searched at most this often.
const SEARCH_PAUSE: Duration = Duration::from_millis(50);
/// The size of the WebSocket frame `3probe`, the only one that a server writes before the client has completed its upgrade.
const PROBE_BYTES: usize = 8;

/// The backlogs of all clients of this server.
pub(crate) struct Backlogs {
    router: Weak<Router>,
    /// [`Config::client_memory_bytes`](crate::Config::client_memory_bytes).
    pub(crate) limit: AtomicUsize,
    /// The limit for clients that keep reading.
    pub(crate) ceiling: AtomicUsize,
    /// When a search last spared a client.
    spared_at: Mutex<Option<Instant>>,
    /// The bytes of all leases.
    pub(crate) bytes: AtomicUsize,
    /// The number of transports that cannot accept a message now.
    behind: AtomicUsize,
    all: Mutex<WeakMap<usize, Backlog>>,
    /// The sessions whose WebSocket a task is about to accept.
    upgrades: Mutex<WeakMap<task::Id, Backlog>>,
    /// Whether the writer of a WebSocket has ever taken a backlog over.
    has_websockets: AtomicBool,
    /// The running handlers of these clients that a shutdown awaits.
    pub(crate) handlers: Scope,
    warning: Warning,
}

/// The memory of one message, for all its recipients.
pub(crate) struct Lease {
    all: Arc<Backlogs>,
    bytes: usize,
}

/// The messages that are queued for the client of one Engine.IO session.
pub(crate) struct Backlog {
    pub(crate) all: Arc<Backlogs>,
    queue: Mutex<Queue>,
    /// Whether `ready_since` is `None`, for readers without the lock.
    is_behind: AtomicBool,
    pub(crate) fill: Fill,
    /// Set by the `any_server` layer.
    pub(crate) registration: OnceLock<Registration>,
    /// Set by that layer for a client with a key.
    pub(crate) key: session_key::SessionKey,
}

#[derive(Default)]
struct Queue {
    /// The unwritten bytes of each message. The first message of an idle client has no lease: it goes straight to the transport.
    messages: VecDeque<(usize, Option<Arc<Lease>>)>,
    bytes: usize,
    /// Since when the transport waits for messages. `None` while it is behind.
    ready_since: Option<Instant>,
    /// When the transport last fell behind, or wrote something while it was behind.
    moved_at: Option<Instant>,
    /// The time at which a volatile message found a backlog, and the bytes of that backlog that are still unwritten.
    lag: Option<(Instant, usize)>,
    /// Whether the transport credits what it writes. Otherwise nothing is charged.
    is_observed: bool,
    /// The charges from before an upgrade, until the WebSocket's writer takes them over. They hold no lease, because the writer of an
    /// untracked connection never does.
    suspended: Vec<(usize, Weak<Lease>)>,
    suspended_at: Option<Instant>,
    /// During an upgrade: the unwritten bytes of the probe response. engineioxide holds messages back until the client completes the
    /// upgrade, so the client counts as behind until its WebSocket writes more than that.
    probe_bytes: Option<usize>,
    /// Whether the probe response has been written, and a poll that waits for that.
    has_answered_probe: bool,
    held_poll: Option<Waker>,
    is_evicted: bool,
    /// The writer of a WebSocket, which closes its connection after an eviction.
    writer: Option<Waker>,
    /// Closes a session with long-polling.
    close: Option<Box<dyn FnOnce() + Send>>,
    /// Begins the graceful end of the session's WebSocket.
    hang_up: Option<Box<dyn FnOnce(Duration) + Send>>,
}

/// Sessions by key. Entries of ended sessions are pruned whenever the map has doubled.
pub(crate) struct WeakMap<K, V> {
    entries: HashMap<K, Weak<V>>,
    pruned_len: usize,
}

impl Backlogs {
    pub(super) fn new(router: &Arc<Router>) -> Arc<Self> {
        let (router, limit) = (Arc::downgrade(router), AtomicUsize::new(usize::MAX));
        Arc::new(Self {
            router,
            limit,
            ceiling: AtomicUsize::new(0),
            spared_at: Default::default(),
            bytes: Default::default(),
            behind: Default::default(),
            all: Default::default(),
            upgrades: Default::default(),
            has_websockets: Default::default(),
            handlers: Default::default(),
            warning: Default::default(),
        })
    }

    /// A limit that the user has chosen is hard.
    pub(crate) fn set_limit(&self, bytes: usize, is_default: bool) {
        self.limit.store(bytes, Ordering::Relaxed);
        self.ceiling.store(if is_default { BURST_FACTOR * bytes } else { bytes }, Ordering::Relaxed);
    }

    /// Lowers the ceiling to a share of a limit of this process's memory, but not below the limit for all clients.
    pub(crate) fn fit_into(&self, memory_bytes: u64) {
        let share = usize::try_from(memory_bytes / MEMORY_DIVISOR).unwrap_or(usize::MAX);
        self.ceiling.fetch_min(share.max(self.limit.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    /// The backlog of a new session. It counts once its transport is [observed](Backlog::set_observed).
    pub(crate) fn open(self: &Arc<Self>) -> Arc<Backlog> {
        let queue = Mutex::new(Queue { ready_since: Some(Instant::now()), ..Queue::default() });
        let backlog = Arc::new(Backlog {
            all: Arc::clone(self),
            queue,
            is_behind: false.into(),
            fill: Fill::default(),
            registration: OnceLock::new(),
            key: Default::default(),
        });
        self.all.lock().insert(Arc::as_ptr(&backlog).addr(), &backlog);
        backlog
    }

    /// Records that the current task has accepted a WebSocket for a session. hyper writes the response in the same task, which is how the
    /// connection's writer [finds](Self::take_upgrade) the session.
    pub(crate) fn offer_upgrade(&self, backlog: &Arc<Backlog>) {
        backlog.suspend();
        if let Some(task) = task::try_id() {
            self.upgrades.lock().insert(task, backlog);
        }
    }

    pub(crate) fn take_upgrade(&self) -> Option<Arc<Backlog>> {
        let backlog = self.upgrades.lock().remove(&task::try_id()?)?;
        backlog.begin_upgrade();
        self.has_websockets.store(true, Ordering::Relaxed);
        Some(backlog)
    }

    /// Whether any client could [take batches](Fill::takes_batches).
    pub(crate) fn has_websockets(&self) -> bool {
        self.has_websockets.load(Ordering::Relaxed)
    }

    /// The lease for a message with this payload. `None` if it need not be charged.
    pub(crate) fn lease(self: &Arc<Self>, bytes: usize) -> Option<Arc<Lease>> {
        if bytes < SMALL_BYTES && self.behind.load(Ordering::Relaxed) == 0 {
            return None;
        }
        Some(self.new_lease(bytes))
    }

    pub(crate) fn new_lease(self: &Arc<Self>, bytes: usize) -> Arc<Lease> {
        self.bytes.fetch_add(bytes + OVERHEAD_BYTES, Ordering::Relaxed);
        Arc::new(Lease { all: Arc::clone(self), bytes })
    }

    /// Above the limit, evicts the clients that are behind, the longest backlog first, until the rest fits. Those that keep reading follow
    /// only above the ceiling.
    pub(crate) fn enforce(&self) {
        let exceeds =
            |limit: &AtomicUsize| self.bytes.load(Ordering::Relaxed) > limit.load(Ordering::Relaxed);
        let is_paused = || self.spared_at.lock().is_some_and(|at| at.elapsed() < SEARCH_PAUSE);
        if !exceeds(&self.limit) || (!exceeds(&self.ceiling) && is_paused()) {
            return;
        }
        let all: Vec<_> = self.all.lock().entries.values().filter_map(Weak::upgrade).collect();
        let is_soft = self.ceiling.load(Ordering::Relaxed) > self.limit.load(Ordering::Relaxed);
        let mut behind: Vec<_> = all
            .iter()
            .filter_map(|it| Some((!is_soft || !it.is_reading(), it.bytes_behind()?, it)))
            .collect();
        behind.sort_unstable_by_key(|(is_first, bytes, _)| (*is_first, *bytes));
        while let Some((is_first, bytes, worst)) = behind.pop().filter(|_| exceeds(&self.limit)) {
            if !is_first && !exceeds(&self.ceiling) {
                *self.spared_at.lock() = Some(Instant::now());
                return;
            }
            if worst.evict() {
                self.count_eviction(bytes);
            }
        }
    }

    /// Closes the sessions that use long-polling, which would outlast their connections until a ping is due.
    pub(crate) fn close_polling_sessions(&self) {
        let all: Vec<_> = self.all.lock().entries.values().filter_map(Weak::upgrade).collect();
        for close in all.iter().filter_map(|backlog| backlog.queue.lock().close.take()) {
            close();
        }
    }

    /// Counts and logs a client that was disconnected with a backlog of `bytes`.
    pub(crate) fn count_eviction(&self, bytes: usize) {
        let Some(router) = self.router.upgrade() else { return };
        count(&router.counters.slow_clients, 1);
        if self.warning.is_due() {
            tracing::warn!(node = %router.id, bytes, limit = self.limit.load(Ordering::Relaxed),
                "disconnected the client with the longest backlog: the messages queued for clients exceed ROOMCAST_CLIENT_MEMORY_BYTES");
        }
    }
}

impl Backlog {
    /// Whether a message with this payload has to be charged. Takes no lock.
    pub(crate) fn counts(&self, bytes: usize) -> bool {
        bytes >= SMALL_BYTES || self.is_behind.load(Ordering::Relaxed)
    }

    /// Whether a batch may be queued now. If so, the writer looks for batches from now on. Takes no lock.
    ///
    /// A batch needs only one slot of the buffer. So a slow client gets none, or its next ping would wait behind many more messages.
    pub(crate) fn admit_batch(&self) -> bool {
        let is_slow = self.is_behind.load(Ordering::Relaxed) && self.fill.bytes() >= fill::WINDOW_BYTES;
        let is_admitted = self.fill.takes_batches.load(Ordering::Relaxed) && !is_slow;
        if is_admitted {
            self.fill.has_batches.store(true, Ordering::Release);
        }
        is_admitted
    }

    /// Adds a message that is about to be queued for the client.
    pub(crate) fn charge(&self, lease: &Arc<Lease>) {
        let mut queue = self.queue.lock();
        if !queue.is_observed || queue.is_evicted {
            return;
        }
        queue.clear_if_idle();
        let is_next =
            queue.messages.is_empty() && (queue.ready_since.is_some() || queue.probe_bytes.is_some());
        if is_next && queue.ready_since.is_some() {
            queue.ready_since = Some(Instant::now());
        }
        queue.bytes += lease.bytes;
        queue.messages.push_back((lease.bytes, (!is_next).then(|| Arc::clone(lease))));
    }

    /// Reverts a charge, because the client's queue was full.
    pub(crate) fn refund(&self, lease: &Arc<Lease>) {
        let mut queue = self.queue.lock();
        let is_same_lease =
            |(_, other): &(_, Option<_>)| other.as_ref().is_some_and(|it| Arc::ptr_eq(it, lease));
        if let Some((bytes, _)) =
            queue.messages.iter().rposition(is_same_lease).and_then(|at| queue.messages.remove(at))
        {
            queue.bytes -= bytes;
        }
    }

    /// Credits bytes that the transport has written.
    pub(crate) fn credit(&self, bytes: usize) {
        self.queue.lock().credit(bytes);
    }

    /// Credits bytes that the session's WebSocket has written.
    pub(crate) fn credit_websocket(&self, bytes: usize) {
        self.fill.take(bytes);
        let mut queue = self.queue.lock();
        queue.credit(bytes);
        if let Some(probe_bytes) = queue.probe_bytes {
            queue.probe_bytes = probe_bytes.checked_sub(bytes);
            self.fill.takes_batches.store(queue.probe_bytes.is_none(), Ordering::Relaxed);
            queue.has_answered_probe = true;
            let held_poll = queue.held_poll.take();
            drop(queue);
            if let Some(poll) = held_poll {
                poll.wake();
            }
            self.set_writable();
        }
    }

    /// Waits until the WebSocket has responded to the client's probe. That never happens on an untracked connection.
    pub(crate) async fn probe_answered(&self) {
        poll_fn(|cx| {
            let mut queue = self.queue.lock();
            if queue.has_answered_probe {
                return Poll::Ready(());
            }
            queue.held_poll = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// The WebSocket has been flushed without having blocked before. engineioxide does that when its queue is empty.
    pub(crate) fn websocket_flushed(&self) {
        if self.queue.lock().probe_bytes.is_none() {
            self.fill.clear();
        }
    }

    /// Backpressure for replay: whether a message that can also wait in the replay log may be queued now. Replay never takes the server
    /// beyond half of the limit, so it slows its clients down instead of getting them evicted.
    pub(crate) fn has_capacity(&self) -> bool {
        let (mut queue, limit) = (self.queue.lock(), self.all.limit.load(Ordering::Relaxed));
        queue.clear_if_idle();
        queue.messages.is_empty()
            || (queue.bytes < limit / 4 && self.all.bytes.load(Ordering::Relaxed) < limit / 2)
    }

    /// Whether the client keeps up. A backlog by itself proves nothing, because the messages of one tick arrive together.
    pub(crate) fn takes_volatile(&self) -> bool {
        let mut queue = self.queue.lock();
        queue.clear_if_idle();
        if queue.messages.is_empty() {
            queue.lag = None;
            return true;
        }
        let has_memory = self.all.bytes.load(Ordering::Relaxed) < self.all.limit.load(Ordering::Relaxed) / 2;
        let bytes = queue.bytes;
        let (since, _) = queue.lag.get_or_insert_with(|| (Instant::now(), bytes));
        has_memory && bytes < VOLATILE_BYTES && since.elapsed() < VOLATILE_TIME
    }

    pub(crate) fn is_empty(&self) -> bool {
        let queue = self.queue.lock();
        queue.messages.is_empty() && queue.suspended.is_empty()
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.queue.lock().is_evicted
    }

    pub(crate) fn is_observed(&self) -> bool {
        self.queue.lock().is_observed
    }

    /// Whether the transport reports what it takes, or may be about to because a WebSocket was just accepted.
    pub(crate) fn may_be_observed(&self) -> bool {
        let queue = self.queue.lock();
        queue.is_observed || queue.suspended_at.is_some_and(|at| at.elapsed() < TAKEOVER_TIME)
    }

    pub(crate) fn set_observed(&self, is_observed: bool) {
        let mut queue = self.queue.lock();
        queue.is_observed = is_observed;
        queue.clear();
    }

    /// The WebSocket's last write has succeeded. It can accept a message, unless its upgrade is incomplete.
    pub(crate) fn set_writable(&self) {
        let mut queue = self.queue.lock();
        if queue.probe_bytes.is_none() && queue.ready_since.replace(Instant::now()).is_none() {
            self.is_behind.store(false, Ordering::Relaxed);
            self.all.behind.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// The transport can accept a message: a long-poll is waiting.
    pub(crate) fn set_ready(&self) {
        let mut queue = self.queue.lock();
        if queue.ready_since.replace(Instant::now()).is_none() {
            self.is_behind.store(false, Ordering::Relaxed);
            self.all.behind.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// The transport is under backpressure and cannot accept a message. An eviction wakes the `writer`.
    pub(crate) fn set_behind(&self, writer: Option<&Waker>) {
        let mut queue = self.queue.lock();
        if let Some(writer) = writer {
            queue.writer = Some(writer.clone());
        }
        if queue.ready_since.take().is_some() {
            queue.moved_at = Some(Instant::now());
            self.is_behind.store(true, Ordering::Relaxed);
            self.all.behind.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sets how to close a session with long-polling. `close` must not wait.
    pub(crate) fn set_closer(&self, close: impl FnOnce() + Send + 'static) {
        self.queue.lock().close = Some(Box::new(close));
    }

    /// Sets what [`hang_up`](Self::hang_up) does, which must not wait.
    pub(crate) fn set_hang_up(&self, hang_up: impl FnOnce(Duration) + Send + 'static) {
        self.queue.lock().hang_up = Some(Box::new(hang_up));
    }

    /// Ends the session's WebSocket after its queued messages.
    pub(crate) fn hang_up(&self) {
        let hang_up = self.queue.lock().hang_up.take();
        if let Some(hang_up) = hang_up {
            hang_up(Duration::MAX);
        }
    }

    /// Ends the session after its queued messages, whichever its transport, so that its client reconnects. `limit` can shorten the time in
    /// which a WebSocket has to confirm them.
    pub(crate) async fn send_away(&self, limit: Duration) {
        let deadline = Instant::now() + LAST_POLL_TIME;
        let is_between_polls = |queue: &Queue| queue.hang_up.is_none() && queue.ready_since.is_none();
        while is_between_polls(&self.queue.lock()) && Instant::now() < deadline {
            sleep(LAST_POLL_PAUSE).await;
        }
        let mut queue = self.queue.lock();
        let hang_up = queue.hang_up.take();
        let close = queue.close.take_if(|_| hang_up.is_none());
        drop(queue);
        if let Some(hang_up) = hang_up {
            hang_up(limit);
        } else if let Some(close) = close {
            close();
        }
    }

    /// The session's WebSocket has closed, which ends the session. After an incomplete upgrade, long-polling continues instead, unless this
    /// server has hung up.
    pub(crate) fn websocket_closed(self: &Arc<Self>) {
        self.fill.takes_batches.store(false, Ordering::Relaxed);
        let mut queue = self.queue.lock();
        let (hang_up, was_upgraded) = (queue.hang_up.take(), queue.probe_bytes.is_none());
        let close = queue.close.take_if(|_| !was_upgraded && hang_up.is_none());
        drop(queue);
        if was_upgraded {
            self.registration.get().inspect(|registration| registration.end());
            self.key.end();
        } else if let Some(close) = close {
            close();
        }
    }

    /// Stops counting until [`begin_upgrade`](Self::begin_upgrade).
    fn suspend(&self) {
        let mut queue = self.queue.lock();
        let messages = std::mem::take(&mut queue.messages).into_iter();
        queue.suspended =
            messages.filter_map(|(bytes, lease)| Some((bytes, Arc::downgrade(&lease?)))).collect();
        queue.bytes = 0;
        queue.suspended_at = queue.is_observed.then(Instant::now);
        queue.is_observed = false;
    }

    /// Resumes counting for a new WebSocket, including the messages that were queued before.
    fn begin_upgrade(&self) {
        self.set_behind(None);
        let mut queue = self.queue.lock();
        queue.is_observed = true;
        queue.probe_bytes = Some(PROBE_BYTES);
        for (bytes, lease) in std::mem::take(&mut queue.suspended) {
            let lease = lease.upgrade().unwrap_or_else(|| self.all.new_lease(bytes));
            queue.bytes += bytes;
            queue.messages.push_back((bytes, Some(lease)));
        }
    }

    /// The length of the backlog, if the client is behind and holds a lease.
    fn bytes_behind(&self) -> Option<usize> {
        let mut queue = self.queue.lock();
        queue.clear_if_idle();
        let has_lease = queue.messages.back().is_some_and(|(_, lease)| lease.is_some());
        (queue.ready_since.is_none() && has_lease).then_some(queue.bytes)
    }

    fn is_reading(&self) -> bool {
        self.queue.lock().moved_at.is_some_and(|at| at.elapsed() < READING_TIME)
    }

    /// Closes the session. An idle WebSocket ends at its next write. Returns false if another thread was first.
    pub(crate) fn evict(&self) -> bool {
        let mut queue = self.queue.lock();
        let is_first = !std::mem::replace(&mut queue.is_evicted, true);
        queue.clear();
        let (writer, close) = (queue.writer.take(), queue.close.take());
        drop(queue);
        if let Some(writer) = writer {
            writer.wake();
        }
        if let Some(close) = close {
            close();
        }
        is_first
    }
}

impl Queue {
    fn credit(&mut self, mut bytes: usize) {
        // A poll that ends just as the upgrade begins may have taken any of them.
        self.suspended.clear();
        if bytes > 0 && self.ready_since.is_none() {
            self.moved_at = Some(Instant::now());
        }
        self.bytes = self.bytes.saturating_sub(bytes);
        self.lag = self.lag.filter(|(_, rest)| *rest > bytes).map(|(since, rest)| (since, rest - bytes));
        while let Some((rest, _)) = self.messages.front_mut() {
            if *rest > bytes {
                *rest -= bytes;
                return;
            }
            bytes -= *rest;
            self.messages.pop_front();
        }
        self.messages.shrink_to(4);
    }

    fn clear(&mut self) {
        self.messages = VecDeque::new();
        self.suspended = Vec::new();
        self.lag = None;
        self.bytes = 0;
    }

    /// Drops charges for messages that never reached the queue, for example because the client left the room in that moment.
    fn clear_if_idle(&mut self) {
        if !self.messages.is_empty() && self.ready_since.is_some_and(|since| since.elapsed() > IDLE_TIME) {
            self.clear();
        }
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.set_ready();
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.all.bytes.fetch_sub(self.bytes + OVERHEAD_BYTES, Ordering::Relaxed);
    }
}

impl std::fmt::Debug for Backlog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backlog").finish_non_exhaustive()
    }
}

impl<K, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        Self { entries: HashMap::default(), pruned_len: 0 }
    }
}

impl<K: Hash + Eq, V> WeakMap<K, V> {
    pub(crate) fn insert(&mut self, key: K, value: &Arc<V>) {
        if self.entries.len() > 2 * self.pruned_len + 16 {
            self.entries.retain(|_, value| value.strong_count() > 0);
            self.pruned_len = self.entries.len();
        }
        self.entries.insert(key, Arc::downgrade(value));
    }

    pub(crate) fn get(&self, key: &K) -> Option<Arc<V>> {
        self.entries.get(key)?.upgrade()
    }

    #[cfg(feature = "status")]
    pub(crate) fn values(&self) -> impl Iterator<Item = Arc<V>> {
        self.entries.values().filter_map(Weak::upgrade)
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<Arc<V>> {
        self.entries.remove(key)?.upgrade()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Engine;

    const MESSAGE: usize = 10_000;

    /// A server with room for ten messages.
    fn server() -> Arc<Engine> {
        let engine = crate::engine::tests::server("a", 100, 100);
        engine.backlogs.set_limit(10 * (MESSAGE + OVERHEAD_BYTES), false);
        engine
    }

    fn client(all: &Arc<Backlogs>, is_behind: bool) -> Arc<Backlog> {
        let backlog = all.open();
        backlog.set_observed(true);
        if is_behind {
            backlog.set_behind(None);
        }
        backlog
    }

    fn send(times: usize, clients: &[&Arc<Backlog>]) {
        let all = &clients[0].all;
        for _ in 0..times {
            let lease = all.lease(MESSAGE).unwrap();
            clients.iter().for_each(|client| client.charge(&lease));
            drop(lease);
            all.enforce();
        }
    }

    fn held(all: &Backlogs) -> usize {
        all.bytes.load(Ordering::Relaxed) / (MESSAGE + OVERHEAD_BYTES)
    }

    #[tokio::test(start_paused = true)]
    async fn an_upgrade_counts_as_untracked_only_when_no_writer_has_taken_over() {
        let all = &server().backlogs;
        let backlog = client(all, false);
        all.offer_upgrade(&backlog);
        assert!(backlog.may_be_observed() && !backlog.is_observed());
        tokio::time::sleep(TAKEOVER_TIME).await;
        assert!(!backlog.may_be_observed());
    }

    #[tokio::test]
    async fn a_message_counts_once_until_its_last_recipient_has_it() {
        let all = &server().backlogs;
        let [a, b] = [(); 2].map(|()| client(all, true));
        send(10, &[&a, &b]);
        a.credit(20 * MESSAGE);
        b.credit(3 * MESSAGE - 1);
        assert_eq!((held(all), a.is_empty(), b.is_evicted()), (8, true, false));
        drop(b);
        assert_eq!((held(all), all.behind.load(Ordering::Relaxed)), (0, 1));
    }

    #[tokio::test]
    async fn the_limit_is_for_all_clients_and_evicts_the_longest_backlog() {
        let engine = server();
        let all = &engine.backlogs;
        let [short, long, newest] = [(); 3].map(|()| client(all, true));
        send(3, &[&short]);
        send(6, &[&long]);
        send(2, &[&newest]);
        assert_eq!([&short, &long, &newest].map(|it| it.is_evicted()), [false, true, false]);
        assert_eq!((held(all), engine.router.counters.slow_clients.load(Ordering::Relaxed)), (5, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn the_default_limit_spares_a_client_that_reads_up_to_the_ceiling() {
        let all = &server().backlogs;
        all.set_limit(10 * (MESSAGE + OVERHEAD_BYTES), true);
        let [reading, stalled] = [(); 2].map(|()| client(all, true));
        send(50, &[&reading]);
        send(5, &[&stalled]);
        assert_eq!(held(all), 55);
        tokio::time::advance(READING_TIME).await;
        reading.credit(MESSAGE);
        send(31, &[&reading]);
        assert_eq!((reading.is_evicted(), stalled.is_evicted(), held(all)), (false, true, 80));
        send(1, &[&reading]);
        assert!(reading.is_evicted());
    }

    #[tokio::test]
    async fn the_ceiling_is_an_eighth_of_the_memory_between_the_limit_and_eight_times_that() {
        let all = &server().backlogs;
        for (memory, is_default, ceiling) in
            [(100, true, 64), (1024, true, 128), (9000, true, 512), (9000, false, 64)]
        {
            all.set_limit(64, is_default);
            all.fit_into(memory);
            assert_eq!(all.ceiling.load(Ordering::Relaxed), ceiling);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_keeps_up_is_not_evicted_and_stale_charges_expire() {
        let all = &server().backlogs;
        let (ready, unobserved) = (client(all, false), all.open());
        unobserved.set_behind(None);
        send(20, &[&ready, &unobserved]);
        assert!(!ready.is_evicted() && !unobserved.is_evicted() && !ready.has_capacity());
        tokio::time::advance(2 * IDLE_TIME).await;
        assert!(ready.has_capacity() && held(all) == 0);
    }

    /// Takes a client through its upgrade, up to the probe response.
    fn probe(client: &Backlog) {
        client.suspend();
        client.begin_upgrade();
        client.credit_websocket(PROBE_BYTES);
        client.set_writable();
    }

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_upgrade_keeps_its_backlog_and_is_evicted() {
        let all = &server().backlogs;
        let [silent, other] = [(); 2].map(|()| client(all, true));
        send(3, &[&silent, &other]);
        send(3, &[&silent]);
        probe(&silent);
        assert_eq!(held(all), 6);
        tokio::time::advance(2 * IDLE_TIME).await;
        send(5, &[&silent]);
        assert!(silent.is_evicted() && !other.is_evicted());
    }

    #[tokio::test]
    async fn a_session_outlasts_its_incomplete_upgrade_unless_this_server_has_hung_up() {
        for has_hung_up in [false, true] {
            let (backlog, is_closed) = (client(&server().backlogs, true), Arc::new(AtomicBool::new(false)));
            let closed = Arc::clone(&is_closed);
            backlog.set_closer(move || closed.store(true, Ordering::Relaxed));
            probe(&backlog);
            backlog.set_hang_up(|_| {});
            if has_hung_up {
                backlog.send_away(Duration::MAX).await;
            }
            backlog.websocket_closed();
            assert_eq!(is_closed.load(Ordering::Relaxed), has_hung_up);
        }
    }

    #[tokio::test]
    async fn an_upgraded_client_is_ready_after_its_first_message_of_any_size() {
        let all = &server().backlogs;
        let upgraded = client(all, true);
        probe(&upgraded);
        upgraded.charge(&all.lease(20 * MESSAGE).unwrap());
        all.enforce();
        upgraded.credit_websocket(20 * MESSAGE);
        assert!(!upgraded.is_evicted() && upgraded.is_empty());
        assert_eq!(all.behind.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn only_an_open_websocket_whose_client_keeps_up_takes_batches() {
        let backlog = client(&server().backlogs, true);
        probe(&backlog);
        assert!(!backlog.admit_batch() && !backlog.fill.has_batches.load(Ordering::Relaxed));
        backlog.credit_websocket(1);
        backlog.fill.add(fill::WINDOW_BYTES);
        assert!(backlog.admit_batch());
        backlog.set_behind(None);
        assert!(!backlog.admit_batch());
        backlog.fill.take(fill::WINDOW_BYTES);
        assert!(backlog.admit_batch());
        backlog.websocket_closed();
        assert!(!backlog.admit_batch());
    }

    #[tokio::test]
    async fn replay_gets_backpressure_below_the_limit_unless_its_backlog_is_empty() {
        let all = &server().backlogs;
        let [paused, slow, idle] = [true, true, false].map(|is_behind| client(all, is_behind));
        send(1, &[&slow]);
        assert!(slow.has_capacity());
        send(8, &[&paused]);
        assert_eq!([&paused, &slow, &idle].map(|it| it.has_capacity()), [false, false, true]);
    }

    #[tokio::test]
    async fn a_refund_frees_the_message_and_small_ones_count_only_while_a_client_is_behind() {
        let all = &server().backlogs;
        assert!(all.lease(100).is_none());
        let full = client(all, true);
        let idle = client(all, false);
        assert!(full.counts(100) && !idle.counts(100) && idle.counts(SMALL_BYTES));
        let lease = all.lease(100).unwrap();
        full.charge(&lease);
        full.refund(&lease);
        drop(lease);
        assert!(full.is_empty() && all.bytes.load(Ordering::Relaxed) == 0);
    }
}
