//! Routes this server's broadcasts to the peers that need them.
//!
//! An emit never waits. [`memory`] bounds the peers' queues, and [`replicas`] chooses the servers that keep a copy for replay.

mod flush_state;
pub(crate) mod flushes;
mod losses;
mod memory;
mod replicas;
pub(crate) mod retention;
pub(crate) mod room_events;
mod search;
pub(crate) mod taps;
mod tracing;

use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
#[cfg(feature = "events")]
use smallvec::SmallVec;
use tokio::sync::broadcast;

use self::flush_state::FlushState;
pub(crate) use self::replicas::{Copies, Placement, Replica};
use self::retention::Retention;
use self::room_events::RoomEventBus;
use self::search::Search;
use crate::base::clock::Clock;
use crate::base::domain::{AtomicReplicationMode, Domain};
use crate::base::event::{DropReason, Event};
use crate::base::ids::{IdError, Incarnation, NamespaceId, NodeId, PeerSlot, RoomKey, Seq};
use crate::base::trace::Tracer;
use crate::engine::stats::counters::Counters;
use crate::peers::peer::{Peer, count};
use crate::quic::wire::flags::VOLATILE;
use crate::quic::wire::{
    BroadcastHeader, Budget, Frame, FrameError, FrameLimits, Header, MIN_FRAME_LIMIT_BYTES, header_size,
};
use crate::rooms::Scope;
use crate::rooms::actor::RegistryHost;
use crate::rooms::late_join::Complete;
use crate::rooms::peer_set::PeerSet;
use crate::rooms::routes::{Queues, RoutesConfig};
use crate::rooms::state::Rooms;

/// A peer that has not reported its joins for this long, in microseconds, gets every broadcast.
pub(crate) const SILENT_US: u64 = 4_000_000;

/// The late-join buffer may take a quarter of the frame memory budget.
const LATE_JOIN_DIVISOR: usize = 4;

/// The result of a broadcast, as far as this server knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Receipt {
    /// The number of other servers that may have members of the rooms.
    pub targeted: usize,
    /// The number of these servers for which the message was queued. A volatile message can still be dropped from that queue.
    pub queued: usize,
    /// The remaining targeted servers, which do not receive the message, each with the reason.
    pub dropped: Vec<(NodeId, DropReason)>,
}

#[derive(Debug, Clone)]
pub(crate) struct RouterConfig {
    /// The advertised IP address at the start.
    pub(crate) host: IpAddr,
    pub(crate) domain: Option<Domain>,
    pub(crate) limits: FrameLimits,
    /// The memory budget for the frames of all peers together, in bytes.
    pub(crate) memory_bytes: usize,
    pub(crate) max_rooms_per_peer: usize,
    pub(crate) event_buffer: usize,
    pub(crate) is_emitter: bool,
}

pub(crate) struct Router {
    /// The id of this server.
    pub(crate) id: NodeId,
    /// The incarnation at startup, which is the wall-clock time. The first entry of the member list has the current one.
    pub(crate) incarnation: Incarnation,
    pub(crate) config: RouterConfig,
    /// The advertised IP address. Servers that share it count as one host.
    host: Mutex<IpAddr>,
    /// The maximum size of a user message with its header, in bytes. Other frames can be larger.
    pub(crate) max_message_bytes: usize,
    pub(crate) budget: Arc<Budget>,
    /// Volatile messages are apart, so that they never evict other frames. Each link limits its own.
    volatile_blocks: Arc<Budget>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) rooms: Rooms,
    /// The peers, each at the index of its slot.
    peers: ArcSwap<Vec<Option<Arc<Peer>>>>,
    /// Set in an emitter, which sends every message to every server.
    pub(crate) retention: Option<Retention>,
    pub(crate) search: Search,
    /// Whether this is a server without peers, which does not search for any.
    is_alone: AtomicBool,
    /// Replay derives it from its ledger.
    replication_mode: AtomicReplicationMode,
    /// Held while `peers` is changed.
    changes: Mutex<()>,
    /// Held while frames are evicted to free memory.
    freeing: Mutex<()>,
    pub(crate) counters: Counters,
    pub(crate) flush: FlushState,
    pub(crate) events: broadcast::Sender<Event>,
    pub(crate) room_events: RoomEventBus,
    pub(crate) taps: taps::Taps,
    /// Set at startup, if the user has configured a tracer.
    pub(crate) tracer: OnceLock<Box<dyn Tracer>>,
}

impl Router {
    pub(crate) fn new(id: NodeId, incarnation: Incarnation, mut config: RouterConfig) -> Arc<Self> {
        let max_message_bytes = config.limits.max_frame_bytes;
        config.limits.max_frame_bytes = max_message_bytes.max(MIN_FRAME_LIMIT_BYTES);
        let routes = RoutesConfig {
            max_rooms_per_peer: config.max_rooms_per_peer,
            recent_bytes: config.memory_bytes / LATE_JOIN_DIVISOR,
            silent_us: SILENT_US,
        };
        let clock = Clock::new(incarnation.0);
        Arc::new(Self {
            id,
            incarnation,
            host: Mutex::new(config.host),
            max_message_bytes,
            budget: Budget::new(config.memory_bytes),
            volatile_blocks: Budget::new(0),
            rooms: Rooms::new(routes, Arc::clone(&clock)),
            clock,
            peers: ArcSwap::default(),
            retention: config.is_emitter.then(Retention::default),
            search: Search::default(),
            is_alone: AtomicBool::new(!config.is_emitter),
            replication_mode: AtomicReplicationMode::default(),
            changes: Mutex::default(),
            freeing: Mutex::new(()),
            counters: Counters::default(),
            flush: FlushState::default(),
            events: broadcast::channel(config.event_buffer).0,
            room_events: RoomEventBus::new(config.event_buffer),
            taps: taps::Taps::default(),
            tracer: OnceLock::new(),
            config,
        })
    }

    /// Like [`check`](Self::check), but a broadcast may have any size if no other server needs it.
    #[inline]
    pub(crate) fn check_broadcast(
        &self,
        ns: &NamespaceId,
        to: &BroadcastHeader<'_>,
        payload_len: usize,
    ) -> Result<(), FrameError> {
        match self.check(to, &[], payload_len) {
            Err(FrameError::TooLarge { .. }) if !self.may_be_needed(ns, to) => Ok(()),
            checked => checked,
        }
    }

    fn may_be_needed(&self, ns: &NamespaceId, to: &BroadcastHeader<'_>) -> bool {
        let rooms: Vec<_> = to.rooms.iter().map(|room| ns.room(room)).collect();
        #[cfg(feature = "events")]
        let rooms = if to.kind == crate::quic::wire::PayloadKind::Native {
            rooms
        } else {
            self.event_rooms(ns, &to.rooms).to_vec()
        };
        self.config.is_emitter
            || self.search.is_on()
            || !self.rooms.routes.lookup(ns.everyone(), &rooms).is_empty()
    }

    /// Checks that a message, or a request with `names`, fits into a frame. The caller does this first, so that it reaches all other servers
    /// or none.
    #[inline]
    pub(crate) fn check(
        &self,
        to: &BroadcastHeader<'_>,
        names: &[&str],
        payload_len: usize,
    ) -> Result<(), FrameError> {
        let (limits, limit) = (&self.config.limits, self.max_message_bytes);
        let is_short = |bytes: usize| names.is_empty() && bytes + payload_len <= limit;
        if header_size::short_bytes(to, limits).is_some_and(is_short) {
            return Ok(());
        }
        let got = header_size::measure(to, names, limits)?.bytes + payload_len;
        if got > limit && !self.is_alone.load(Ordering::Relaxed) {
            return Err(FrameError::TooLarge { got, limit });
        }
        Ok(())
    }

    /// Sends a message to every other server that may have members of `rooms`, or clients of the whole namespace if `rooms` is empty. Never
    /// waits. The frame is encoded once for all servers.
    pub(crate) fn emit(
        &self,
        ns: &NamespaceId,
        rooms: &[RoomKey],
        header: BroadcastHeader<'_>,
        payload: &Bytes,
    ) -> Receipt {
        self.emit_copies(ns, rooms, header, payload, Copies::One).0
    }

    /// As [`emit`](Self::emit), but also sends to replicas. Also returns where a replay log receives the message.
    pub(crate) fn emit_copies(
        &self,
        ns: &NamespaceId,
        rooms: &[RoomKey],
        mut header: BroadcastHeader<'_>,
        payload: &Bytes,
        copies: Copies,
    ) -> (Receipt, Placement) {
        let is_volatile = header.flags & VOLATILE != 0;
        count(if is_volatile { &self.counters.volatile } else { &self.counters.ordinary }, 1);
        if self.is_alone.load(Ordering::Relaxed) {
            return (Receipt::default(), Placement::default());
        }
        let scope = Scope { namespace: ns.everyone(), rooms };
        let span = self.begin_span(header.ns, "broadcast");
        header.trace = span.as_ref().map(|span| span.context());
        let budget = if is_volatile { &self.volatile_blocks } else { &self.budget };
        let frame = Frame::new(&Header::Broadcast(header), payload, &self.config.limits, budget);
        let pushes = Pushes { copies, ..Pushes::new(self) };
        let targets = match frame {
            Ok(frame) if !is_volatile => {
                if let Some(retention) = &self.retention {
                    let receipt = retention.send(self, frame, copies != Copies::One);
                    self.free_memory();
                    return (receipt, Placement::default());
                }
                let _early = self.retain_early(|| Some(frame.clone()));
                self.rooms.routes.send(scope, frame, || self.clock.now_us(), &pushes)
            }
            frame => {
                let targets = self.rooms.routes.lookup(scope.namespace, rooms);
                match frame {
                    Ok(frame) => self.send_volatile(&frame, &targets, &pushes),
                    Err(_) => self.each(&targets, |peer| {
                        pushes.dropped(peer, DropReason::TooLarge);
                        if !is_volatile {
                            // The gap tells the peer's clients.
                            self.lost(peer, &peer.miss(1, self.clock.now_ms()), None);
                        }
                    }),
                }
                targets
            }
        };
        self.free_memory();
        let dropped = pushes.dropped.into_inner();
        (
            Receipt { targeted: targets.len(), queued: targets.len() - dropped.len(), dropped },
            pushes.placement.into_inner(),
        )
    }

    /// The routing keys for an event. Empty if a room may be a socket id: Rust servers do not announce their sockets, so all of them have
    /// to receive the event.
    #[cfg(feature = "events")]
    pub(crate) fn event_rooms<T: AsRef<str>>(&self, ns: &NamespaceId, rooms: &[T]) -> SmallVec<RoomKey, 4> {
        let key = |room: &T| ns.room(room.as_ref());
        let may_be_id = |room: &T| {
            room.as_ref().parse::<socketioxide_core::Sid>().is_ok() && !self.rooms.is_open(key(room))
        };
        if rooms.iter().any(may_be_id) {
            return SmallVec::new();
        }
        rooms.iter().map(key).collect()
    }

    fn send_volatile(&self, frame: &Frame, targets: &PeerSet, pushes: &Pushes<'_>) {
        let now_ms = self.clock.now_ms();
        self.each(targets, |peer| {
            if let Err(reason) = peer.push_volatile(frame, now_ms) {
                pushes.dropped(peer, reason);
            }
        });
    }

    fn each(&self, targets: &PeerSet, mut action: impl FnMut(&Arc<Peer>)) {
        let peers = self.peers.load();
        let peer = |slot: PeerSlot| peers.get(usize::from(slot.0))?.as_ref();
        targets.iter().filter_map(peer).for_each(&mut action);
    }

    /// The number of rooms with clients on this server.
    pub(crate) fn room_count(&self) -> u64 {
        // The counter can be below 0 for a moment, when a room is opened and closed by two threads.
        u64::try_from(self.counters.rooms.load(Ordering::Relaxed)).unwrap_or(0)
    }

    /// Adds a peer in a free slot. It gets every broadcast until its rooms are known.
    pub(crate) fn add_peer(&self, make: impl FnOnce(PeerSlot) -> Peer) -> Arc<Peer> {
        let _changes = self.changes.lock();
        let mut peers = Vec::clone(&self.peers.load());
        let index = peers.iter().position(Option::is_none).unwrap_or(peers.len());
        if index == peers.len() {
            peers.push(None);
        }
        let slot = PeerSlot(u16::try_from(index).unwrap_or(u16::MAX));
        let mut peer = make(slot);
        peer.added_us = self.clock.now_us();
        let peer = Arc::new(peer);
        if let Some(retention) = &self.retention {
            retention.meet(self, &peer);
        }
        let _early = self.send_early(&peer);
        peers[index] = Some(Arc::clone(&peer));
        // Queue before route: every slot in the route table then has a queue.
        self.set_peers(peers);
        self.rooms.routes.add(slot);
        peer
    }

    /// Removes a peer that has gone. After this, another peer can get its slot.
    pub(crate) fn remove_peer(&self, peer: &Peer) {
        let _changes = self.changes.lock();
        self.rooms.routes.remove(peer.slot);
        let mut peers = Vec::clone(&self.peers.load());
        if let Some(entry) = peers.get_mut(usize::from(peer.slot.0)) {
            *entry = None;
        }
        self.set_peers(peers);
    }

    fn set_peers(&self, peers: Vec<Option<Arc<Peer>>>) {
        let retains = self.config.is_emitter || self.search.is_on();
        self.is_alone.store(!retains && peers.iter().all(Option::is_none), Ordering::Relaxed);
        self.peers.store(Arc::new(peers));
    }

    /// All peers, in the order of their slots.
    pub(crate) fn peers(&self) -> Vec<Arc<Peer>> {
        self.peers.load().iter().flatten().cloned().collect()
    }

    pub(crate) fn peer(&self, slot: PeerSlot) -> Option<Arc<Peer>> {
        self.peers.load().get(usize::from(slot.0)).cloned().flatten()
    }

    /// Counts an event and sends it to the listeners.
    pub(crate) fn event(&self, event: Event) {
        self.counters.count_event(&event);
        // Fails if there are no listeners.
        let _ = self.events.send(event);
    }

    /// Wakes all links, because they have something to send.
    pub(crate) fn wake_links(&self) {
        self.peers.load().iter().flatten().for_each(|peer| peer.wake.notify_one());
    }

    /// Reports a loss if a peer has missed broadcasts, and not all of them could be sent late.
    pub(crate) fn caught_up(&self, slot: PeerSlot, Complete(is_complete): Complete) {
        if !is_complete && let Some(peer) = self.peer(slot) {
            // The true number is not known.
            self.lost(&peer, &peer.miss(1, self.clock.now_ms()), None);
        }
    }

    /// Checks the length of a room name.
    pub(crate) fn check_room(&self, room: &str) -> Result<(), IdError> {
        let limit = self.config.limits.max_room_bytes;
        if room.len() > limit { Err(IdError::Room { len: room.len(), limit }) } else { Ok(()) }
    }
}

impl RegistryHost for Router {
    fn node_id(&self) -> &NodeId {
        &self.id
    }

    fn clock(&self) -> &Clock {
        &self.clock
    }

    fn rooms(&self) -> &Rooms {
        &self.rooms
    }

    fn sweep_silent_peers(&self) {
        for (slot, complete) in self.rooms.routes.sweep(self.clock.now_us(), &Pushes::new(self)) {
            self.caught_up(slot, complete);
        }
    }

    fn peer_count(&self) -> usize {
        self.peers.load().iter().flatten().count()
    }

    fn wake_links(&self) {
        Self::wake_links(self);
    }
}

/// Queues frames for peers, and records the peers for which they were dropped.
pub(crate) struct Pushes<'r> {
    router: &'r Router,
    copies: Copies,
    placement: RefCell<Placement>,
    dropped: RefCell<Vec<(NodeId, DropReason)>>,
}

impl<'r> Pushes<'r> {
    pub(crate) fn new(router: &'r Router) -> Self {
        Self { router, copies: Copies::One, placement: RefCell::default(), dropped: RefCell::default() }
    }

    fn dropped(&self, peer: &Peer, reason: DropReason) {
        self.router.count_drop(peer, reason);
        self.dropped.borrow_mut().push((peer.id.clone(), reason));
    }
}

impl Queues for Pushes<'_> {
    fn push(&self, peers: &PeerSet, frame: Frame, number: u64, at_us: Option<u64>) {
        let push = |peer: &Peer, mut frame: Frame| {
            // The peer may hold newer messages back until this one arrives.
            if let Some(Seq(than)) = at_us.and_then(|_| peer.first_after(number))
                && let Ok(marked) =
                    frame.behind(&Header::Backdated { than, place: number }, &self.router.budget)
            {
                frame = marked;
            }
            let at_ms = at_us.map(|at_us| self.router.clock.to_ms(at_us));
            if let Err(reason) = peer.push(frame, number, at_ms, || self.router.clock.now_ms()) {
                self.dropped(peer, reason);
            }
        };
        frame.queued(peers.len());
        // Loaded only now, while the route table is locked. So the list has a queue for every slot in `peers`.
        let all = self.router.peers.load();
        let mut last = None;
        for peer in peers.iter().filter_map(|slot| all.get(usize::from(slot.0))?.as_ref()) {
            if let Some(before) = last.replace(peer) {
                push(before, frame.clone());
            }
        }
        if let Some(last) = last {
            push(last, frame);
        }
    }

    fn add_replicas(&self, room: RoomKey, targets: &mut PeerSet) {
        if self.copies != Copies::One {
            self.placement.replace(self.router.add_replicas(self.copies, room, targets));
        }
    }
}
