//! The route table: the peers' rooms, which determine which peers need a broadcast (pure).
//!
//! The table is sharded by room, with one lock per shard. A broadcast is routed, queued and added to the late-join buffer while the shards
//! of its rooms are locked. A peer's interest update holds the same locks while it changes the peer's rooms and queues the broadcasts that
//! the peer missed. So no broadcast falls between the two, and the broadcasts to a room keep their order.
//!
//! While a peer's rooms are unknown, it receives every broadcast.

mod locked;
mod peer;
mod selection;
mod shard;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

use self::locked::{Locked, deliver};
use self::peer::PeerRooms;
pub(crate) use self::selection::{Members, Selector};
use self::shard::{SHARDS, Shard, shard_of};
use crate::base::clock::offset::to_own_clock;
use crate::base::ids::{PeerSlot, RoomKey, Seq};
use crate::quic::wire::{Frame, Heartbeat, RoomsPart};
use crate::rooms::Scope;
use crate::rooms::late_join::{Complete, RECORD_BYTES, Record};
use crate::rooms::local::Update;
use crate::rooms::peer_set::PeerSet;

/// The maximum number of rooms per peer that are known only from this server's join commands. Broadcasts to further rooms reach the peer
/// once it reports those rooms.
const MAX_EXPECTED: usize = 4096;
/// When the late-join buffer reaches its limit, each shard may still hold the limit divided by this number, so a busy room does not evict
/// the broadcasts of other shards. All shards together can exceed the limit by an eighth.
const SHARD_PART: usize = 8 * SHARDS;

/// Limits of [`Routes`].
#[derive(Debug, Clone)]
pub(crate) struct RoutesConfig {
    /// The maximum number of rooms per peer. A peer with more rooms receives every broadcast.
    pub(crate) max_rooms_per_peer: usize,
    /// The size limit of the late-join buffer in bytes, not counting each shard's reserve ([`SHARD_PART`]).
    pub(crate) recent_bytes: usize,
    /// A peer that has not reported its joins for this long, in microseconds, receives every broadcast until it does.
    pub(crate) silent_us: u64,
}

/// The peers' outgoing queues. The methods are called while shards are locked, so they must not block or call [`Routes`].
pub(crate) trait Queues {
    /// Queues a frame for peers. `number` is its position in this server's emit order. `at_us` is set for a broadcast that is sent late,
    /// and is its emit time on the local clock.
    fn push(&self, peers: &PeerSet, frame: Frame, number: u64, at_us: Option<u64>);

    /// Adds the peers that receive a broadcast to `room` only to store a replica.
    fn add_replicas(&self, _room: RoomKey, _targets: &mut PeerSet) {}
}

/// The route table. All methods can be called from any thread.
///
/// Broadcasts: [`send`](Self::send) and [`lookup`](Self::lookup). Peers: [`add`](Self::add) first and [`remove`](Self::remove) last. In
/// between, [`interest`](Self::interest) and [`on_heartbeat`](Self::on_heartbeat) for their messages, and [`sweep`](Self::sweep) several times a second.
///
/// Lock order: `peers`, then the shards by index, then the locks of [`Queues`].
#[derive(Debug)]
pub(crate) struct Routes {
    config: RoutesConfig,
    shards: Box<[Mutex<Shard>]>,
    peers: Mutex<BTreeMap<PeerSlot, PeerRooms>>,
    /// The number of messages so far.
    sent: AtomicU64,
    /// The size of the late-join buffer, in bytes.
    recent_bytes: AtomicUsize,
    /// The emit time of the newest broadcast in that buffer. It spares a burst of server events the locks of all shards.
    last_buffered_us: AtomicU64,
}

impl Routes {
    pub(crate) fn new(config: RoutesConfig) -> Self {
        Self {
            config,
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            peers: Mutex::default(),
            sent: AtomicU64::new(0),
            recent_bytes: AtomicUsize::new(0),
            last_buffered_us: AtomicU64::new(0),
        }
    }

    /// Queues a broadcast for every peer that may have members in its rooms, and buffers it for late joins on the other peers. `now_us`
    /// reads the clock while the rooms are locked. Returns the target peers.
    pub(crate) fn send(
        &self,
        scope: Scope<'_>,
        frame: Frame,
        now_us: impl FnOnce() -> u64,
        queues: &impl Queues,
    ) -> PeerSet {
        let (mut shards, mut targets) = (self.lock(scope.keys()), PeerSet::default());
        shards.add_targets(scope, &mut targets);
        queues.add_replicas(scope.keys()[0], &mut targets);
        let number = self.next_number();
        if !targets.contains_all(&shards.any().present) {
            let record = Arc::new(Record::new(number, now_us(), scope, frame.clone(), targets.clone()));
            self.record(&mut shards, scope.keys(), &record);
        }
        queues.push(&targets, frame, number, None);
        targets
    }

    fn record(&self, shards: &mut Locked<'_>, rooms: &[RoomKey], record: &Arc<Record>) {
        self.last_buffered_us.fetch_max(record.at_us, Ordering::Relaxed);
        let mut bytes = record.frame.len() + RECORD_BYTES;
        for room in rooms {
            let late_join = &mut shards.shard_mut(*room).late_join;
            late_join.add(*room, record, bytes);
            let mut held = self.recent_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
            while held > self.config.recent_bytes
                && late_join.bytes > self.config.recent_bytes / SHARD_PART
                && let Some(evicted) = late_join.evict_oldest()
            {
                held = self.recent_bytes.fetch_sub(evicted, Ordering::Relaxed) - evicted;
            }
            // The frame counts only once.
            bytes = RECORD_BYTES;
        }
    }

    /// Allocates the next position in this server's emit order.
    pub(crate) fn next_number(&self) -> u64 {
        self.sent.fetch_add(1, Ordering::Relaxed)
    }

    /// The peers that may have members in `rooms`, or clients anywhere in the namespace if `rooms` is empty.
    pub(crate) fn lookup(&self, namespace: RoomKey, rooms: &[RoomKey]) -> PeerSet {
        let scope = Scope { namespace, rooms };
        let mut targets = PeerSet::default();
        self.lock(scope.keys()).add_targets(scope, &mut targets);
        targets
    }

    /// The peers that have reported members in a room. Peers over the room limit count for every room.
    pub(crate) fn peers_with(&self, room: RoomKey) -> PeerSet {
        let (peers, shards) = (self.peers.lock(), self.lock(&[room]));
        let mut found = PeerSet::default();
        for (&slot, peer) in peers.iter() {
            if peer.is_over_limit || shards.shard(room).has(room, slot) {
                found.insert(slot);
            }
        }
        found
    }

    /// Whether any peer has reported members in a room.
    pub(crate) fn is_open(&self, room: RoomKey) -> bool {
        self.lock(&[room]).shard(room).is_open(room)
    }

    /// Adds a peer. It receives every broadcast until its rooms are known.
    pub(crate) fn add(&self, slot: PeerSlot) {
        self.peers.lock().insert(slot, PeerRooms::default());
        for shard in self.lock_all().iter_mut() {
            shard.present.insert(slot);
            shard.unknown.insert(slot);
        }
    }

    /// Removes a peer. Its slot can then be reused.
    pub(crate) fn remove(&self, slot: PeerSlot) {
        let mut peers = self.peers.lock();
        let Some(peer) = peers.remove(&slot) else { return };
        for shard in &self.shards {
            let mut shard = shard.lock();
            shard.present.remove(slot);
            shard.unknown.remove(slot);
            shard.late_join.free(slot);
            shard.forget_rooms(slot, peer.rooms > 0);
        }
    }

    /// Applies a peer's interest update, whose times are on the peer's clock: see [`RoomsPart`]. Queues the broadcasts that the peer has
    /// missed. Also returns whether the peer now exceeds the room limit. Such a peer receives every broadcast until its next snapshot.
    pub(crate) fn interest(
        &self,
        slot: PeerSlot,
        part: RoomsPart,
        Update { since_us, opened, closed }: Update,
        queues: &impl Queues,
    ) -> (Complete, bool) {
        let (mut peers, mut complete) = (self.peers.lock(), Complete(true));
        let Some(peer) = peers.get_mut(&slot) else { return (complete, false) };
        match part {
            RoomsPart::Snapshot { first: false, .. } | RoomsPart::Update | RoomsPart::Namespaces
                if peer.is_over_limit => {}
            RoomsPart::Snapshot { first, last } => {
                if first {
                    complete = self.make_unknown(slot, peer, queues);
                    for shard in &self.shards {
                        shard.lock().forget_rooms(slot, peer.rooms > 0);
                    }
                    *peer = peer.with_new_snapshot();
                }
                self.open(slot, peer, opened);
                peer.has_snapshot |= last;
            }
            RoomsPart::Update => {
                let mut shards = self.lock(&[&opened[..], &closed].concat());
                let mut missed = Vec::new();
                if let Some(since_us) = peer.since(since_us) {
                    complete = shards.find(&opened, since_us, slot, &mut missed);
                }
                for room in opened.iter().chain(&closed) {
                    peer.expected.remove(room);
                }
                for room in opened {
                    peer.rooms += usize::from(shards.shard_mut(room).open(room, slot));
                }
                for room in closed {
                    peer.rooms -= usize::from(shards.shard_mut(room).close(room, slot));
                }
                deliver(slot, missed, queues);
            }
            RoomsPart::Namespaces => {
                let mut shards = self.lock_all();
                for namespace in opened {
                    shards.iter_mut().for_each(|shard| shard.want_all(namespace, slot));
                    if let Some(since_us) = peer.since(since_us) {
                        complete.0 &= shards.deliver_all(slot, Some(namespace), since_us, queues).0;
                    }
                }
            }
        }
        let has_too_many = peer.rooms > self.config.max_rooms_per_peer;
        if has_too_many {
            complete.0 &= self.make_unknown(slot, peer, queues).0;
            self.shards.iter().for_each(|shard| shard.lock().forget_rooms(slot, true));
            (peer.rooms, peer.has_snapshot, peer.is_over_limit) = (0, false, true);
        }
        (complete, has_too_many)
    }

    /// Applies a peer's heartbeat. Returns whether its rooms are known.
    pub(crate) fn on_heartbeat(&self, slot: PeerSlot, heartbeat: &Heartbeat, now_us: u64) -> bool {
        let mut peers = self.peers.lock();
        let Some(peer) = peers.get_mut(&slot) else { return false };
        for room in peer.apply_heartbeat(heartbeat) {
            let was_open = self.shards[shard_of(room)].lock().close(room, slot);
            peer.rooms -= usize::from(was_open);
        }
        let is_fresh = now_us.saturating_sub(peer.complete_us) < self.config.silent_us;
        if !peer.is_known && peer.has_snapshot && peer.difference_us.is_some() && is_fresh {
            peer.is_known = true;
            self.lock_all().iter_mut().for_each(|shard| _ = shard.unknown.remove(slot));
        }
        let is_known = peer.is_known;
        self.forget(&peers, now_us);
        is_known
    }

    /// Whether a peer has reported every join before this time.
    pub(crate) fn has_reported_until(&self, slot: PeerSlot, until_us: u64) -> bool {
        self.peers.lock().get(&slot).is_some_and(|peer| peer.complete_us > until_us)
    }

    /// Queues the earlier broadcasts that a command must not overtake: those to the rooms of `scope` since `since_us` that were not
    /// sent to these peers, because the peers had not reported members.
    pub(crate) fn catch_up(
        &self,
        slots: impl Iterator<Item = PeerSlot>,
        scope: Scope<'_>,
        since_us: u64,
        queues: &impl Queues,
    ) {
        if self.last_buffered_us.load(Ordering::Relaxed) < since_us {
            return;
        }
        let peers = self.peers.lock();
        let shards = if scope.rooms.is_empty() { self.lock_all() } else { self.lock(scope.rooms) };
        for slot in slots {
            // A peer whose rooms are unknown has received every broadcast.
            let Some(peer) = peers.get(&slot).filter(|peer| peer.is_known) else { continue };
            let since_us = since_us.max(peer.complete_us);
            // Evicted broadcasts are counted as lost later, when the peer reports its members.
            if scope.rooms.is_empty() {
                let _ = shards.deliver_all(slot, Some(scope.namespace), since_us, queues);
            } else {
                let mut missed = Vec::new();
                let _ = shards.find(scope.rooms, since_us, slot, &mut missed);
                deliver(slot, missed, queues);
            }
        }
    }

    /// Records a command from this server that makes a peer's clients join rooms. `seq` is the sequence number of its frame. From now on,
    /// broadcasts to these rooms go to the peer.
    pub(crate) fn on_join_command(&self, slot: PeerSlot, rooms: &[RoomKey], seq: Seq, now_us: u64) {
        let mut peers = self.peers.lock();
        let Some(peer) = peers.get_mut(&slot) else { return };
        peer.record_join_command(seq, now_us);
        if !peer.is_known {
            return;
        }
        for room in rooms.iter().take(MAX_EXPECTED.saturating_sub(peer.expected.len())) {
            let is_new = self.shards[shard_of(*room)].lock().open(*room, slot);
            if is_new || peer.expected.contains_key(room) {
                peer.expected.insert(*room, seq);
            }
            peer.rooms += usize::from(is_new);
        }
    }

    /// Prepares this server to leave, after which it cannot send anything late. Queues the buffered broadcasts for every peer, which
    /// from now on receives every broadcast.
    pub(crate) fn leave(&self, queues: &impl Queues) {
        for (slot, peer) in self.peers.lock().iter_mut() {
            // Broadcasts that were evicted at the memory limit are not reported again.
            let _ = self.make_unknown(*slot, peer, queues);
            peer.has_snapshot = false;
        }
    }

    /// Converts a peer's timestamp to the local clock. The result is never later than the true time. `None` if the clock offset is unknown.
    pub(crate) fn to_own_clock(&self, slot: PeerSlot, peer_us: u64) -> Option<u64> {
        Some(to_own_clock(peer_us, self.peers.lock().get(&slot)?.difference_us?))
    }

    /// Finds peers that have gone silent, and queues the broadcasts that they may have missed. Returns these peers. [`Complete`] indicates
    /// whether all of those broadcasts were still buffered.
    pub(crate) fn sweep(&self, now_us: u64, queues: &impl Queues) -> Vec<(PeerSlot, Complete)> {
        let mut silent = Vec::new();
        let mut peers = self.peers.lock();
        for (slot, peer) in peers.iter_mut() {
            if peer.is_known && now_us.saturating_sub(peer.complete_us) >= self.config.silent_us {
                silent.push((*slot, self.make_unknown(*slot, peer, queues)));
            }
        }
        self.forget(&peers, now_us);
        silent
    }

    /// Discards broadcasts that no late join can need.
    fn forget(&self, peers: &BTreeMap<PeerSlot, PeerRooms>, now_us: u64) {
        if self.recent_bytes() == 0 {
            return;
        }
        let known = peers.values().filter(|peer| peer.is_known);
        let needed_us = known.map(|peer| peer.complete_us).min().unwrap_or(now_us);
        for shard in &self.shards {
            let bytes = shard.lock().late_join.forget_before(needed_us);
            self.recent_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// The number of rooms of a peer.
    pub(crate) fn rooms(&self, slot: PeerSlot) -> usize {
        self.peers.lock().get(&slot).map_or(0, |peer| peer.rooms)
    }

    /// The size of the late-join buffer, in bytes.
    pub(crate) fn recent_bytes(&self) -> usize {
        self.recent_bytes.load(Ordering::Relaxed)
    }

    /// Whether the late-join buffer is so full that the peers should soon confirm up to when they have reported their joins.
    pub(crate) fn is_buffer_filling(&self) -> bool {
        self.recent_bytes() > self.config.recent_bytes / 8
    }

    /// Switches the peer to receiving every broadcast, and queues the broadcasts that it may have missed.
    fn make_unknown(&self, slot: PeerSlot, peer: &mut PeerRooms, queues: &impl Queues) -> Complete {
        if !std::mem::take(&mut peer.is_known) {
            return Complete(true);
        }
        let mut shards = self.lock_all();
        shards.iter_mut().for_each(|shard| _ = shard.unknown.insert(slot));
        shards.deliver_all(slot, None, peer.complete_us, queues)
    }

    /// Adds rooms from a snapshot. Until the snapshot is complete, the peer receives every broadcast, so it misses none.
    fn open(&self, slot: PeerSlot, peer: &mut PeerRooms, mut rooms: Vec<RoomKey>) {
        rooms.sort_unstable_by_key(|room| shard_of(*room));
        for rooms in rooms.chunk_by(|a, b| shard_of(*a) == shard_of(*b)) {
            let mut shard = self.shards[shard_of(rooms[0])].lock();
            peer.rooms += rooms.iter().filter(|room| shard.open(**room, slot)).count();
        }
    }

    fn lock(&self, rooms: &[RoomKey]) -> Locked<'_> {
        Locked::new(&self.shards, rooms)
    }

    fn lock_all(&self) -> Locked<'_> {
        Locked::all(&self.shards)
    }
}
