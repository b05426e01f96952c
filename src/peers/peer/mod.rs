//! The shared state of one incarnation of another server: its frame queue, its link and its counters.
//!
//! Queueing a frame never waits, with or without a link. Senders that accept backpressure wait in [`Peer::has_capacity`] first.
//!
//! A feature keeps its state for a peer in one type of this folder, with private fields.

pub(crate) mod counters;
mod emitter;
mod flush;
mod forwarding;
mod load;
mod replay;
mod sending;
mod state;

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use self::counters::{PeerCounters, Tally, count};
use self::emitter::{PeerBurst, PeerRetention};
use self::flush::PeerFlush;
pub(crate) use self::forwarding::ForwardingConnection;
use self::forwarding::PeerForwarding;
use self::load::PeerLoad;
use self::replay::PeerReplay;
pub(crate) use self::sending::{Taken, WriteLimits};
pub(crate) use self::state::LinkState;
use crate::base::clock::offset::ClockOffset;
use crate::base::domain::{Domain, Place};
use crate::base::event::DropReason;
use crate::base::ids::{Incarnation, NodeId, PeerSlot, Seq};
use crate::peers::connection::Link;
use crate::peers::inbox::Inbox;
use crate::peers::liveness::{Evidence, Liveness};
use crate::peers::outbox::{Gap, Outbox};
use crate::peers::reorder::ReorderBuffer;
use crate::quic::wire::extensions::{Extension, Extensions};
use crate::quic::wire::{Frame, Kind, Resume};

/// The heartbeat interval of an idle link. A heartbeat must reach the peer within its `silence_limit`, even if this process stalls for two
/// seconds.
pub(crate) const IDLE_HEARTBEAT_MS: u64 = 2_000;

/// Another server, or an emitter.
pub(crate) struct Peer {
    pub(crate) id: NodeId,
    pub(crate) incarnation: Incarnation,
    /// The slot of the peer in the route table. Emitters get no broadcasts, and all have [`PeerSlot::EMITTER`].
    pub(crate) slot: PeerSlot,
    advertise: Mutex<std::net::SocketAddr>,
    /// The protocol extensions that the peer supports. Not set before the first link.
    extensions: OnceLock<Extensions>,
    outbox: Mutex<Outbox>,
    /// None while a link uses the inbox.
    pub(super) inbox: Mutex<Option<Inbox>>,
    /// Messages that the last link held back for older ones. Taken by the next link.
    pub(super) held: Mutex<ReorderBuffer>,
    /// The clock offset that the last link measured.
    pub(super) last_clock_offset: Mutex<ClockOffset>,
    /// A [`LinkState`].
    state: AtomicU8,
    link: ArcSwapOption<Link>,
    /// No other lock is taken while this one is held.
    liveness: Mutex<Liveness>,
    /// Whether another server has found its port closed, so that this one has to probe it too.
    wants_probe: AtomicBool,
    /// Since when broadcasts are queued for the peer, in microseconds on the local clock.
    pub(crate) added_us: u64,
    /// The sequence number of the peer's last frame that this server has applied.
    pub(super) applied: AtomicU64,
    /// When data last arrived from the peer, in milliseconds on the local clock.
    heard_ms: AtomicU64,
    /// How often that has happened.
    arrivals: AtomicU64,
    /// The clock offset that heartbeats report to the peer, in microseconds. `i64::MAX` if it is unknown.
    pub(super) difference_us: AtomicI64,
    pub(crate) flush: PeerFlush,
    pub(crate) replay: PeerReplay,
    pub(crate) retention: PeerRetention,
    pub(crate) burst: PeerBurst,
    pub(crate) forwarding: PeerForwarding,
    pub(crate) load: PeerLoad,
    /// Wakes the link's writer.
    pub(crate) wake: Notify,
    /// Wakes the link's writer for broadcasts, which may be [batched](crate::peers::link::CpuLoad).
    pub(super) has_broadcasts: Notify,
    /// Wakes tasks that wait in [`until`](Self::until).
    changed: Notify,
    pub(crate) counters: Arc<PeerCounters>,
}

/// The state of a retired peer, kept in case the peer returns. Sequence numbers then continue, so both servers detect which frames were
/// lost, and no frame arrives twice.
#[derive(Debug)]
pub(crate) struct RetiredState {
    outbox: Outbox,
    inbox: Inbox,
    counters: Arc<PeerCounters>,
}

impl RetiredState {
    /// Counts messages for the peer that were lost after its queue was closed. If the peer also `waits` for responses, it sees a gap even
    /// without lost messages, and repeats its requests.
    pub(crate) fn miss(&mut self, messages: u64, waits: bool) -> Gap {
        if waits {
            self.outbox.skip();
        }
        self.outbox.miss(messages, 0)
    }
}

impl Peer {
    /// `epoch` must differ from all earlier epochs for the same peer.
    pub(crate) fn new(
        id: NodeId,
        incarnation: Incarnation,
        slot: PeerSlot,
        advertise: std::net::SocketAddr,
        epoch: u64,
    ) -> Self {
        Self {
            id,
            incarnation,
            slot,
            advertise: Mutex::new(advertise),
            extensions: OnceLock::new(),
            outbox: Mutex::new(Outbox::new(epoch)),
            inbox: Mutex::new(Some(Inbox::default())),
            held: Mutex::default(),
            last_clock_offset: Mutex::default(),
            state: AtomicU8::new(LinkState::New as u8),
            link: ArcSwapOption::empty(),
            liveness: Mutex::default(),
            wants_probe: AtomicBool::new(false),
            added_us: 0,
            applied: AtomicU64::new(0),
            heard_ms: AtomicU64::new(0),
            arrivals: AtomicU64::new(0),
            difference_us: AtomicI64::new(i64::MAX),
            flush: PeerFlush::default(),
            replay: PeerReplay::default(),
            retention: PeerRetention::default(),
            burst: PeerBurst::default(),
            forwarding: PeerForwarding::default(),
            load: PeerLoad::default(),
            wake: Notify::new(),
            has_broadcasts: Notify::new(),
            changed: Notify::new(),
            counters: Arc::default(),
        }
    }

    /// Continues with the state of an earlier queue for the same peer incarnation.
    pub(crate) fn with_retired_state(self, RetiredState { outbox, inbox, counters }: RetiredState) -> Self {
        Self { outbox: Mutex::new(outbox), inbox: Mutex::new(Some(inbox)), counters, ..self }
    }

    /// Takes the state of a closed queue. None while a link still uses it.
    pub(crate) fn take_retired_state(&self) -> Option<RetiredState> {
        let inbox = self.inbox.lock().take()?;
        let outbox = std::mem::replace(&mut *self.outbox.lock(), Outbox::new(0));
        Some(RetiredState { outbox, inbox, counters: Arc::clone(&self.counters) })
    }

    /// Counts messages for the peer that were lost before they were queued, and reports them to the peer.
    pub(crate) fn miss(&self, frames: u64, now_ms: u64) -> Gap {
        let gap = {
            let mut outbox = self.outbox.lock();
            if self.state() == LinkState::Gone { Gap::default() } else { outbox.miss(frames, now_ms) }
        };
        self.wake.notify_one();
        gap
    }

    /// Queues a frame: see [`Outbox::push`]. Returns its sequence number. Fails with [`DropReason::PeerGone`].
    pub(crate) fn push(
        &self,
        frame: Frame,
        number: u64,
        at_ms: Option<u64>,
        now_ms: impl FnOnce() -> u64,
    ) -> Result<Seq, DropReason> {
        let is_broadcast = frame.kind() == Kind::Broadcast;
        let (was_idle, seq) = {
            let mut outbox = self.outbox.lock();
            // Checked under the lock, because `close` counts the frames in the queue.
            if self.state() == LinkState::Gone || outbox.is_over {
                return Err(DropReason::PeerGone);
            }
            let was_idle = !outbox.has_unsent();
            let seq = outbox.push(frame, number, at_ms, now_ms);
            if is_broadcast {
                outbox.last_message = seq;
            }
            (was_idle, seq)
        };
        if !is_broadcast {
            self.wake.notify_one();
        } else if was_idle {
            self.has_broadcasts.notify_one();
        }
        Ok(seq)
    }

    /// Records that a queued request is a message, as every broadcast is.
    pub(crate) fn mark_message(&self, seq: Seq) {
        let mut outbox = self.outbox.lock();
        outbox.last_message = outbox.last_message.max(seq);
    }

    /// The frame of the last message for the peer.
    pub(crate) fn last_message(&self) -> Seq {
        self.outbox.lock().last_message
    }

    /// The same, unless the peer has acknowledged it.
    pub(crate) fn unacknowledged_message(&self) -> Option<Seq> {
        let outbox = self.outbox.lock();
        (outbox.last_message > outbox.acked).then_some(outbox.last_message)
    }

    /// As [`Outbox::first_after`].
    pub(crate) fn first_after(&self, number: u64) -> Option<Seq> {
        self.outbox.lock().first_after(number)
    }

    /// Stops accepting frames, because this server is leaving. Returns false, and keeps accepting them, if a frame is still unsent.
    pub(crate) fn end_queue(&self) -> bool {
        let mut outbox = self.outbox.lock();
        outbox.is_over = !outbox.has_unsent() && outbox.volatile.len() == 0;
        outbox.is_over
    }

    /// Counts a frame that was not queued.
    pub(crate) fn count_drop(&self, reason: DropReason) {
        count(&self.counters.dropped[reason as usize], 1);
    }

    /// Begins a write batch: see [`Outbox::begin_batch`]. Returns the last sequence number.
    pub(crate) fn begin_batch(&self, now_ms: u64) -> Seq {
        let mut outbox = self.outbox.lock();
        outbox.begin_batch(now_ms);
        outbox.last
    }

    /// Ends the write batch, because the link may not take the next frames soon: see [`Outbox::end_batch`].
    pub(crate) fn end_batch(&self, now_ms: impl FnOnce() -> u64) {
        self.outbox.lock().end_batch(now_ms);
    }

    /// Removes the frames up to `seq`, because the peer has applied them. Returns whether the acknowledgement is new.
    pub(crate) fn ack(&self, seq: Seq) -> bool {
        let is_new = self.outbox.lock().ack(seq);
        if is_new {
            self.changed.notify_waiters();
        }
        is_new
    }

    /// Begins a link. Returns its first sequence number: see [`Outbox::resume`].
    pub(crate) fn resume(&self, theirs: &Resume) -> Seq {
        let (first, rejected) = self.outbox.lock().resume(theirs);
        if let Some(frame) = rejected {
            let (kind, bytes) = (Kind::NAMES[frame.kind() as usize], frame.len());
            tracing::error!(peer = %self.id, kind, bytes, "dropped a frame that the other server has rejected twice");
        }
        self.changed.notify_waiters();
        first
    }

    /// The [`Resume`] to send to the peer on a new link.
    pub(crate) fn own_resume(&self) -> Resume {
        let epoch = self.outbox.lock().epoch;
        let inbox = self.inbox.lock();
        inbox.as_ref().map_or(Resume { epoch, received: None }, |inbox| inbox.resume(epoch))
    }

    /// Records that data has arrived from the peer, even a partial frame.
    pub(crate) fn mark_heard(&self, now_ms: u64) {
        self.heard_ms.store(now_ms, Ordering::Relaxed);
        self.arrivals.fetch_add(1, Ordering::Relaxed);
    }

    /// A number that grows whenever data arrives from the peer.
    pub(crate) fn arrivals(&self) -> u64 {
        self.arrivals.load(Ordering::Relaxed)
    }

    /// When data last arrived from the peer.
    pub(crate) fn heard_ms(&self) -> u64 {
        self.heard_ms.load(Ordering::Relaxed)
    }

    /// Whether the peer has sent nothing for `quiet_ms`, although a frame has waited as long for its acknowledgement. If no frame waits,
    /// the peer may be silent for [`IDLE_HEARTBEAT_MS`] longer, because an idle link has few heartbeats.
    pub(crate) fn is_quiet(&self, now_ms: u64, quiet_ms: u64) -> bool {
        let silent_ms = now_ms.saturating_sub(self.heard_ms());
        let has_waited = |since_ms| now_ms.saturating_sub(since_ms) >= quiet_ms;
        silent_ms >= quiet_ms
            && (silent_ms >= quiet_ms + IDLE_HEARTBEAT_MS || self.depth().2.is_some_and(has_waited))
    }

    /// When the peer started, on the local monotonic clock, plus the latency of its link. `None` before the link's first heartbeat.
    pub(crate) fn started_us(&self) -> Option<i64> {
        Some(self.difference_us.load(Ordering::Acquire)).filter(|us| *us != i64::MAX)
    }

    pub(crate) fn liveness(&self) -> Liveness {
        *self.liveness.lock()
    }

    pub(crate) fn note(&self, evidence: Evidence) {
        self.liveness.lock().note(evidence);
    }

    /// See [`Liveness::is_responsive`].
    pub(crate) fn is_responsive(&self) -> bool {
        self.liveness().is_responsive()
    }

    /// See [`Liveness::end`].
    pub(crate) fn has_ended(&self) -> bool {
        self.liveness().end().is_some()
    }

    pub(crate) fn request_probe(&self) {
        self.wants_probe.store(true, Ordering::Relaxed);
    }

    pub(crate) fn take_probe_request(&self) -> bool {
        self.wants_probe.swap(false, Ordering::Relaxed)
    }

    /// False for a peer that has ended or gone, and for a dead one that was never reached.
    pub(crate) fn may_have_clients(&self) -> bool {
        let is_known = self.has_linked() || !self.is_dead();
        is_known && !self.has_ended() && self.state() != LinkState::Gone
    }

    /// Records whether the peer has clients, and whether they recover missed messages on another server.
    pub(crate) fn set_clients(&self, has_clients: bool, recovers: bool) {
        let mut outbox = self.outbox.lock();
        (outbox.is_idle, outbox.recovers) = (!has_clients, recovers);
    }

    /// Records that the peer's process has ended: see [`Outbox::ended`].
    pub(crate) fn ended(&self, since_ms: u64) {
        self.outbox.lock().ended(since_ms);
    }

    /// Whether a message to the peer is stored in a replay log that is not being handed over.
    pub(crate) fn is_replica(&self) -> bool {
        self.replay.keeps_log() && self.state().is_linked()
    }

    /// Evicts frames that have waited too long without a link: see [`Outbox::expire`].
    pub(crate) fn expire(&self, now_ms: u64, window_ms: u64) -> Gap {
        let gap = self.outbox.lock().expire(now_ms, window_ms);
        self.changed.notify_waiters();
        gap
    }

    /// As [`Outbox::begin_window`].
    pub(crate) fn begin_window(&self, now_ms: u64) {
        self.outbox.lock().begin_window(now_ms);
    }

    /// As [`Outbox::give_up`].
    pub(crate) fn give_up(&self) -> (Seq, Gap) {
        self.outbox.lock().give_up()
    }

    /// False in an emitter for a server without a link that the others no longer list. Nothing waits for it, and it misses nothing.
    pub(crate) fn is_listed(&self) -> bool {
        self.retention.is_listed() || self.state().is_linked()
    }

    /// Evicts the oldest frames until at most `bytes` are left in the queue, or until `is_enough` is true.
    pub(crate) fn shrink(&self, bytes: usize, is_enough: impl Fn() -> bool) -> Gap {
        let (mut outbox, mut lost) = (self.outbox.lock(), Gap::default());
        while outbox.bytes > bytes && !is_enough() {
            let Some(gap) = outbox.drop_oldest() else { break };
            if gap.frames > 0 {
                let start = if lost.frames > 0 { lost.numbers.start } else { gap.numbers.start };
                lost = Gap { numbers: start..gap.numbers.end, frames: lost.frames + gap.frames, ..gap };
            }
        }
        drop(outbox);
        self.wake.notify_one();
        lost
    }

    /// Records that the peer ended the link because of a frame: see [`Outbox::reject`].
    pub(crate) fn reject(&self) {
        self.outbox.lock().reject();
    }

    /// Closes the queue, because the peer is permanently gone. Returns the gap for the frames that were still in it.
    pub(crate) fn close(&self) -> Gap {
        let gap = {
            let mut outbox = self.outbox.lock();
            self.state.store(LinkState::Gone as u8, Ordering::Release);
            self.note(Evidence::LinkDown);
            outbox.clear()
        };
        self.changed.notify_waiters();
        gap
    }

    pub(crate) fn state(&self) -> LinkState {
        LinkState::ALL[usize::from(self.state.load(Ordering::Acquire))]
    }

    /// Sets the state of a peer without a link to [`Down`](LinkState::Down), [`Unreachable`](LinkState::Unreachable) or
    /// [`Dead`](LinkState::Dead). Returns false, and does nothing, if there is a link or the peer has gone.
    pub(crate) fn without_link(&self, new: LinkState) -> bool {
        let next = |state| match LinkState::ALL[usize::from(state)] {
            // The first link is still being established.
            LinkState::New if new == LinkState::Down => Some(state),
            LinkState::New | LinkState::Down | LinkState::Unreachable | LinkState::Dead => Some(new as u8),
            LinkState::Syncing | LinkState::Up | LinkState::Gone => None,
        };
        self.state.try_update(Ordering::AcqRel, Ordering::Acquire, next).is_ok()
    }

    /// Records that the peer's rooms are known. Returns whether the state changed.
    pub(crate) fn synced(&self) -> bool {
        let (from, to) = (LinkState::Syncing as u8, LinkState::Up as u8);
        self.state.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    pub(crate) fn link(&self) -> Option<Arc<Link>> {
        self.link.load_full()
    }

    /// The protocol extensions that the peer supports. `None` before its first link.
    pub(crate) fn extensions(&self) -> Option<&Extensions> {
        self.extensions.get()
    }

    /// The peer's failure domain. `None` if it has no name, and before the first link.
    pub(crate) fn domain(&self) -> Option<&Domain> {
        self.extensions()?.domain.as_ref()
    }

    /// The address at which the peer can be dialled.
    pub(crate) fn advertise(&self) -> std::net::SocketAddr {
        *self.advertise.lock()
    }

    pub(crate) fn set_advertise(&self, addr: std::net::SocketAddr) {
        *self.advertise.lock() = addr;
    }

    pub(crate) fn place(&self) -> Place {
        Place::new(self.advertise().ip(), self.domain())
    }

    /// Whether the peer supports an optional extension. False before its first link.
    pub(crate) fn knows(&self, extension: Extension) -> bool {
        self.extensions().is_some_and(|extensions| extensions.has(extension))
    }

    /// Whether the peer has had a link to this server, now or earlier.
    pub(crate) fn has_linked(&self) -> bool {
        self.extensions().is_some()
    }

    /// Whether the peer is dead or permanently gone. A dead peer may return.
    pub(crate) fn is_dead(&self) -> bool {
        matches!(self.state(), LinkState::Dead | LinkState::Gone)
    }

    /// Sets the link, and the extensions that the peer announced in its hello.
    pub(crate) fn link_up(&self, link: Arc<Link>, extensions: &Extensions) {
        // Fails after the first link. All links to one incarnation have the same extensions.
        let _ = self.extensions.set(extensions.clone());
        // The state changes only under this lock.
        let _outbox = self.outbox.lock();
        // The peer's hello has just arrived, so the link is not silent.
        self.mark_heard(link.since_ms);
        if self.state() != LinkState::Gone {
            self.note(Evidence::LinkUp);
            self.forwarding.reopen();
            self.state.store(LinkState::Syncing as u8, Ordering::Release);
        }
        self.link.store(Some(link));
        self.changed.notify_waiters();
    }

    /// Removes the link after its tasks have ended.
    pub(crate) fn link_down(&self, now_ms: u64) {
        {
            let mut outbox = self.outbox.lock();
            outbox.link_ended(now_ms);
            let unsent = std::mem::take(&mut outbox.volatile).len();
            count(&self.counters.dropped[DropReason::NotWritable as usize], unsent as u64);
            if self.state() != LinkState::Gone {
                self.state.store(LinkState::Down as u8, Ordering::Release);
            }
            self.note(Evidence::LinkDown);
            self.link.store(None);
        }
        self.changed.notify_waiters();
    }

    /// The backlog: the number of queued frames, their bytes, and the time of the oldest one.
    pub(crate) fn depth(&self) -> (usize, usize, Option<u64>) {
        let outbox = self.outbox.lock();
        (outbox.len(), outbox.bytes, outbox.oldest_ms())
    }

    /// The bytes of the responses in the backlog.
    pub(crate) fn response_bytes(&self) -> usize {
        self.outbox.lock().response_bytes
    }

    /// The sequence number of the last frame queued for the peer.
    pub(crate) fn last(&self) -> Seq {
        self.outbox.lock().last
    }

    /// The sequence number of the last frame that the peer has acknowledged.
    pub(crate) fn acked(&self) -> Seq {
        self.outbox.lock().acked
    }

    /// The highest sequence number that any link has sent.
    pub(crate) fn reached(&self) -> Seq {
        self.outbox.lock().reached
    }

    /// Whether the frames up to `seq` are acknowledged or evicted.
    pub(crate) fn has_confirmed(&self, seq: Seq) -> bool {
        let outbox = self.outbox.lock();
        // A retired peer has given its outbox away, with the sequence numbers.
        self.state() == LinkState::Gone || !outbox.holds(seq)
    }

    /// Waits until all currently queued frames are acknowledged or evicted. Cancel safe.
    pub(crate) async fn flushed(&self) {
        self.confirmed(self.last()).await;
    }

    /// Waits until the frames up to `seq` are acknowledged or evicted. Cancel safe.
    pub(crate) async fn confirmed(&self, seq: Seq) {
        self.until(|| self.has_confirmed(seq)).await;
    }

    /// Waits until there is a link. Cancel safe.
    pub(crate) async fn linked(&self) {
        self.until(|| self.link.load().is_some()).await;
    }

    /// Waits until there is no link. Cancel safe.
    pub(crate) async fn unlinked(&self) {
        self.until(|| self.link.load().is_none()).await;
    }

    /// Applies backpressure: waits until the backlog, as measured by `size`, is below `bytes`, or the peer has gone. Cancel safe.
    pub(crate) async fn has_capacity(&self, size: fn(&Outbox) -> usize, bytes: usize) {
        self.until(|| size(&self.outbox.lock()) < bytes).await;
    }

    /// Waits for a condition, or until the peer has gone.
    async fn until(&self, condition: impl Fn() -> bool) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if condition() || self.state() == LinkState::Gone {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests;
