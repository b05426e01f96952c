//! Replay: a client that reconnects to any server receives the broadcasts that it has missed, and a verdict on whether they are complete. A
//! *page* is the client-side state that survives reconnects: its cursor, its position and its tickets.
//!
//! Invariant: "complete" is proven and never estimated. Every live server has responded, and no message that the page lacks can have
//! disappeared. `docs/replay.md` has the contract and the client protocol, and `docs/design/replay.md` the reasons.
//!
//! | file | job |
//! |---|---|
//! | [`publish`] | numbers, logs, delivers and sends a broadcast, and gives adapters the delivery [`Gate`] |
//! | [`handle`], [`session`], [`delivery`], [`catch_up`] | one client: its rooms, its gates and its replay |
//! | [`backfill`], [`driver`], [`exchange`] | rounds that fetch messages from the other servers and give clients their position |
//! | [`handover`] | transfers the log when a server drains |
//! | [`verdict`], [`ledger`], [`log`], [`clock`] | the completeness decision, and its inputs |
//! | [`protocol`], [`offset`], [`ticket`] | the client-facing formats |
//! | [`legacy`] | servers of 0.2.0 |
//!
//! One lock covers all of it, and comes before the locks of adapters and routes.

mod backfill;
mod catch_up;
mod clock;
mod delivery;
mod driver;
mod exchange;
mod handle;
mod handover;
mod ledger;
mod legacy;
mod log;
pub(crate) mod offset;
mod protocol;
mod publish;
#[cfg(test)]
mod recorded;
mod session;
mod ticket;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use ring::hmac;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use self::backfill::Backfill;
use self::clock::LogicalClock;
pub(crate) use self::delivery::Admission;
use self::driver::Schedule;
#[cfg(any(test, fuzzing))]
pub(crate) use self::exchange::decode;
pub(crate) use self::handle::Session;
use self::ledger::{End, Ledger};
use self::log::ReplayLog;
pub(crate) use self::protocol::{ResumeRequest, RoomName, Version};
pub(crate) use self::publish::{Gate, Source};
pub(crate) use self::session::ReplayTarget;
use self::session::{Room, SessionState};
use self::ticket::{Since, Ticket};
pub use self::verdict::Incomplete;
use super::router::Router;
use super::rpc::Rpc;
use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::{InstanceId, NamespaceId};
use crate::engine::router::counters::Warning;
use crate::peers::config::LinkConfig;
use crate::peers::peer::{Peer, count};
use crate::quic::wire::extensions::Extension;
use crate::rooms::RoomMap;

const NO_KEY: &str = "replay (`keep_missed`, `keepMissed`) needs a secret to sign its tickets, also with certificates from files: give \
                      all servers the same one, as ROOMCAST_SECRET or with `secret`; `openssl rand -hex 32` makes one";

/// The pause between two checkpoints in a quiet cluster, which is that of Socket.IO's ping.
const CHECKPOINT_MS: u64 = 25_000;
/// The maximum number of entries in [`State::known_origins`].
const MAX_KNOWN_ORIGINS: usize = 4096;

/// The limits of the replay log. They apply only with `keep_missed`.
#[doc(alias = "replay")]
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct MissedConfig {
    /// How long a message is retained. Default is 60 s, and the maximum is 5 minutes.
    pub time: Duration,
    /// The memory limit of the log, in bytes. Default is 64 MiB. At the limit, the oldest messages in the largest rooms are evicted, and
    /// clients that would need them get the verdict [`Evicted`](Incomplete::Evicted). Cost: the message plus about 250 bytes, on each
    /// server that has received it.
    pub memory_bytes: usize,
}

impl MissedConfig {
    /// Pages drop an origin from their cursor after ten minutes.
    pub(crate) const LONGEST: Duration = Duration::from_secs(300);
}

impl Default for MissedConfig {
    fn default() -> Self {
        Self { time: Duration::from_secs(60), memory_bytes: 64 << 20 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionId(u64);

/// The replay state of a server.
pub(crate) struct Replay {
    router: Arc<Router>,
    rpc: Arc<Rpc>,
    link: LinkConfig,
    state: Mutex<State>,
    /// The limits, and the keys for tickets. Set at the start of the server.
    settings: OnceLock<(MissedConfig, Vec<hmac::Key>)>,
    /// Whether this server has a log, or this emitter gives its events offsets.
    is_enabled: AtomicBool,
    /// Whether this server has a log, or another one has sent it a replay request. Until then, a broadcast takes no lock.
    is_active: AtomicBool,
    /// Whether this server has emitted an event before it was active.
    has_unrecorded: AtomicBool,
    /// Whether this emitter has lost messages that no server has, and has not reported that yet.
    has_stranded: AtomicBool,
    /// Wakes the [`driver`].
    wake: Notify,
    /// Sessions that were dropped while the lock was taken.
    closed: Mutex<Vec<SessionId>>,
    malformed: Warning,
}

#[derive(Default)]
struct State {
    /// This instance.
    own: InstanceId,
    is_emitter: bool,
    clock: LogicalClock,
    log: ReplayLog,
    ledger: Ledger,
    sessions: BTreeMap<SessionId, SessionState>,
    last_session: u64,
    /// The sessions in each room.
    members: RoomMap<BTreeSet<SessionId>>,
    backfills: BTreeMap<u64, Backfill>,
    schedule: Schedule,
    /// The watermark of the last complete backfill.
    settled: u64,
    /// The first and the last stamp that Node.js has given to messages which it has not published yet.
    unpublished: Option<(u64, u64)>,
    /// The origins without stamps that send straight to this server: the last number of each, and when it arrived.
    direct: HashMap<InstanceId, (u64, u64)>,
    /// The origins and servers that this one has [marked as known](Self::mark_known).
    known_origins: HashSet<InstanceId>,
    /// The emitter origins in `known_origins` whose first message arrived here. For any other, only another server may have earlier
    /// messages.
    known_from_first: HashSet<InstanceId>,
    /// When this server first received an emitter message, on its monotonic clock. Servers that it discovered later may lack such messages.
    first_direct_us: Option<u64>,
    /// The same, while it knew no other server. Then the emitter may have known none either.
    strays_since_us: Option<u64>,
    /// In an emitter: the origins of its messages, each with the time of the first one.
    emitted: Vec<(InstanceId, u64)>,
    /// The version of each server's ledger that this one has merged.
    merged: HashMap<InstanceId, u64>,
    /// The linked servers of 0.2.0 or older.
    legacy_peers: HashSet<InstanceId>,
    /// Whether this server has published or issued a ticket before it compared its clock with that of another one.
    has_unsynced: bool,
    is_synced: bool,
    /// When this server first published or issued a ticket, on its monotonic clock.
    active_since_us: Option<u64>,
    /// Set when the handover begins. From then on, this server accepts no handover, and sends its own messages to every other server.
    is_draining: bool,
    /// The servers whose log this one has taken over, directly or through another one.
    predecessors: Vec<InstanceId>,
}

/// The shared state that a session reads during an update.
struct Context<'a> {
    own: InstanceId,
    /// The current stamp, and the clock for timeouts.
    now: u64,
    now_ms: u64,
    /// The stamp at which the monotonic clock of this server was 0.
    epoch: u64,
    log: &'a ReplayLog,
    ledger: &'a Ledger,
    settled: u64,
    has_legacy_peer: bool,
    keys: &'a [hmac::Key],
    verdicts: &'a [AtomicU64],
}

impl Context<'_> {
    fn ticket(&self, version: Version, ns: &NamespaceId, room: &Room) -> String {
        let since = if version == Version::Legacy || self.has_legacy_peer {
            Since::IssuerClock(room.range.since.cast_signed() - self.epoch.cast_signed())
        } else {
            Since::Stamp(room.range.since)
        };
        Ticket { issuer: self.own, since }.sign(self.keys, ns.path(), room.name.as_deref())
    }

    fn epoch(&self, id: InstanceId) -> Option<i64> {
        if id == self.own { Some(self.epoch.cast_signed()) } else { self.ledger.epoch(id) }
    }

    fn vouches_for(&self, id: InstanceId) -> bool {
        id == self.own || self.ledger.vouches_for(id)
    }

    fn count(&self, reason: Option<Incomplete>) {
        count(&self.verdicts[reason.map_or(0, |reason| reason as usize + 1)], 1);
    }
}

impl Replay {
    /// Creates the state, and registers the handlers for the backfills and handovers of peers.
    pub(super) fn new(rpc: &Arc<Rpc>, link: LinkConfig) -> Arc<Self> {
        let router = Arc::clone(&rpc.router);
        let (own, clock) =
            (InstanceId::new(&router.id, router.incarnation), LogicalClock::new(router.incarnation.0));
        let log = ReplayLog::new(MissedConfig::default().memory_bytes);
        let replay = Arc::new(Self {
            router,
            rpc: Arc::clone(rpc),
            link,
            state: Mutex::new(State { own, clock, log, ..State::default() }),
            settings: OnceLock::new(),
            is_enabled: AtomicBool::new(false),
            is_active: AtomicBool::new(false),
            has_unrecorded: AtomicBool::new(false),
            has_stranded: AtomicBool::new(false),
            wake: Notify::new(),
            closed: Mutex::default(),
            malformed: Warning::default(),
        });
        rpc.handlers.on_internal(exchange::REQUEST, &replay, |replay, from, _, payload, reply| {
            replay.serve(from, payload, reply);
        });
        rpc.handlers.on_internal(legacy::LEGACY_REQUEST, &replay, |replay, _, _, payload, reply| {
            replay.serve_legacy(payload, reply);
        });
        replay
    }

    /// Sets the limits, and the keys for tickets. An emitter takes no part in backfills, so its numbers are no stamps.
    pub(crate) fn configure(&self, config: MissedConfig, keys: Vec<hmac::Key>, is_emitter: bool) {
        let mut state = self.state.lock();
        (state.log.limit, state.is_emitter) = (config.memory_bytes, is_emitter);
        if is_emitter {
            state.clock = LogicalClock::default();
        }
        let _ = self.settings.set((config, keys));
    }

    /// Enables replay. Fails if the servers have no key for tickets; the error names the missing setting.
    pub(crate) fn keep(&self) -> Result<(), &'static str> {
        if self.settings.get().is_some_and(|(_, keys)| keys.is_empty()) && !self.state.lock().is_emitter {
            return Err(NO_KEY);
        }
        if !self.is_enabled.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
        Ok(())
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Acquire)
    }

    /// The bytes that a broadcast must reserve for its offset.
    pub(crate) fn offset_bytes(&self) -> usize {
        if self.is_enabled() { offset::OFFSET_BYTES } else { 0 }
    }

    /// The origin of the messages of this server's adapters.
    pub(crate) fn origin(&self) -> InstanceId {
        self.state.lock().own
    }

    /// Whether a server of 0.2.0 or older is linked.
    pub(crate) fn has_legacy_peer(&self) -> bool {
        !self.state.lock().legacy_peers.is_empty()
    }

    /// The memory of the log, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.state.lock().log.bytes
    }

    fn time_ms(&self) -> i64 {
        let time =
            self.settings.get().map_or_else(|| MissedConfig::default().time, |(config, _)| config.time);
        i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
    }
}

impl State {
    /// This server publishes, or issues a ticket.
    fn note_activity(&mut self, now_us: u64) {
        self.has_unsynced |= !self.is_synced;
        self.active_since_us.get_or_insert(now_us);
    }

    /// Whether this server was active before it knew of a peer. If both were, each side's pages lack the messages of the other. The peer can
    /// fetch those of emitters, unless they have spent half of `kept_ms` in the log.
    fn was_apart_from(&self, peer: &Peer, kept_ms: i64) -> bool {
        let expired_us = self.strays_since_us.map(|since_us| since_us + kept_ms.cast_unsigned() * 1000 / 2);
        [self.active_since_us, expired_us].into_iter().flatten().any(|since_us| since_us < peer.added_us)
    }

    /// Returns whether this is the first call for an origin or a server. Above [`MAX_KNOWN_ORIGINS`] all are forgotten, which costs a
    /// backfill for each.
    fn mark_known(&mut self, id: InstanceId) -> bool {
        if self.known_origins.len() == MAX_KNOWN_ORIGINS {
            self.known_origins.clear();
            self.known_from_first.clear();
        }
        self.known_origins.insert(id)
    }

    /// Moves the clock to a stamp of another server.
    fn observe(&mut self, stamp: u64, now_us: u64) {
        let is_first = !std::mem::replace(&mut self.is_synced, true);
        if self.clock.observe(stamp, now_us) {
            let now = self.clock.now(now_us);
            if is_first && self.has_unsynced {
                // Its messages so far may be older than positions that the cluster has given out.
                self.ledger.horizon.lost_until = now;
            } else if !is_first {
                self.ledger.horizon.clock_jump = now;
            }
        }
    }
}

impl Replay {
    /// This server has another incarnation now. Pages may have tickets of the earlier one.
    pub(crate) fn renew_origin(&self, own: InstanceId) {
        self.with_state(|state, now| {
            let id = std::mem::replace(&mut state.own, own);
            if id != own {
                let epoch = Some(state.clock.epoch.cast_signed());
                state.ledger.merge(
                    ledger::Record {
                        id,
                        ended: Some((End::Crashed, now)),
                        gone: now,
                        has_replay: Some(true),
                        epoch,
                    },
                    now,
                );
            }
        });
    }

    /// The process of a peer has ended. Without a handover before, that is a crash.
    pub(crate) fn peer_ended(&self, peer: &Peer) {
        if self.is_enabled() {
            self.with_state(|state, now| {
                state.ledger.set_linked(instance_of(peer), is_linked(peer), now);
                state.ledger.process_ended(instance_of(peer), now);
            });
            self.wake.notify_one();
        }
    }

    /// Messages from another server, or on the way to Node.js, were lost. Every page is notified before it gets a later message.
    pub(crate) fn on_gap(&self) {
        if self.is_enabled() {
            self.report_gap(&mut self.state.lock());
        }
    }

    /// An instance that a newer one has replaced still runs. It may have accepted messages that it can no longer send.
    pub(crate) fn on_displaced(&self, id: InstanceId) {
        self.with_state(|state, now| {
            if state.ledger.diverge(id, now) {
                self.report_gap(state);
            }
        });
    }

    /// A peer has died or left, and will not get the frames in its queue. An emitter keeps no log, and sends every message to every server. So
    /// those from before it knew of any of the remaining servers are lost.
    pub(crate) fn check_stranded(&self, peer: &Arc<Peer>) {
        let Some(oldest_ms) = peer.depth().2.filter(|_| self.is_enabled()) else { return };
        let has_copies = |other: &Arc<Peer>| {
            !Arc::ptr_eq(other, peer)
                && !other.is_dead()
                && self.router.clock.to_ms(other.added_us) <= oldest_ms
        };
        if self.state.lock().is_emitter && !self.router.peers().iter().any(has_copies) {
            tracing::debug!(peer = %peer.id, oldest_ms, now_ms = self.router.clock.now_ms(), "no other server has the messages for this one");
            self.has_stranded.store(true, Ordering::Relaxed);
        }
    }

    /// Notifies each server that this emitter discovered only after its first message, once the other servers have acknowledged the
    /// messages up to then. To be called regularly, and before the links close.
    pub(crate) fn report_earlier(self: &Arc<Self>) {
        let Some(emitted) = self.is_enabled().then(|| self.state.lock().emitted.clone()) else {
            return;
        };
        for (origin, first_us) in emitted {
            let peers = self.router.peers();
            for peer in peers.iter().filter(|peer| first_us <= peer.added_us && !peer.is_dead()) {
                let added_ms = self.router.clock.to_ms(peer.added_us);
                let has_confirmed = |other: &Arc<Peer>| {
                    Arc::ptr_eq(other, peer)
                        || other.is_dead()
                        || other.depth().2.is_none_or(|oldest_ms| oldest_ms > added_ms)
                };
                // One entry for each pair of server and origin.
                let pair = InstanceId(std::array::from_fn(|at| instance_of(peer).0[at] ^ origin.0[at]));
                let is_due =
                    !peer.lacks(Extension::Replay) && !self.state.lock().known_origins.contains(&pair);
                if is_due && peers.iter().all(has_confirmed) && self.state.lock().mark_known(pair) {
                    drop(self.request(peer, exchange::Kind::EmittedBeforeLink(origin)));
                }
            }
        }
    }

    /// Fetches the messages of an emitter from before it knew of this server. They have to come before its next ones. Otherwise a page that
    /// reconnects meanwhile has a cursor beyond them.
    fn fetch_earlier(&self, state: &mut State, origin: InstanceId) {
        for id in state.sessions.keys().copied().collect::<Vec<_>>() {
            self.with_session(state, id, |session, cx| session.hold_origin(origin, cx));
        }
    }

    /// Reports to the linked servers that messages were lost which no server has. To be called regularly.
    pub(crate) fn report_stranded(self: &Arc<Self>) {
        if !self.has_stranded.load(Ordering::Relaxed) {
            return;
        }
        for peer in self.router.peers().iter().filter(|peer| is_linked(peer)) {
            self.has_stranded.store(false, Ordering::Relaxed);
            drop(self.request(peer, exchange::Kind::EmitterLoss));
        }
    }

    /// Messages to another server were lost, so some may have no second copy.
    pub(super) fn on_copies_lost(&self) {
        self.with_state(|state, now| state.ledger.horizon.single_copy_until = now);
    }

    /// The clock of this server or of a peer has jumped.
    pub(super) fn on_clock_jump(&self) {
        self.with_state(|state, now| {
            state.ledger.horizon.clock_jump = now;
            state.schedule.request(0);
        });
        self.wake.notify_one();
    }

    /// Locks the state, and reads the current stamp.
    fn with_state<T>(&self, change: impl FnOnce(&mut State, u64) -> T) -> T {
        let mut state = self.state.lock();
        let now = state.clock.now(self.router.clock.now_us());
        change(&mut state, now)
    }

    /// Updates a session, and schedules its follow-up work. `None` if it is closed.
    fn with_session<T>(
        &self,
        state: &mut State,
        id: SessionId,
        change: impl FnOnce(&mut SessionState, &Context<'_>) -> T,
    ) -> Option<T> {
        let mut sessions = std::mem::take(&mut state.sessions);
        let cx = self.context(state);
        let changed = sessions.get_mut(&id).map(|session| {
            (
                change(session, &cx),
                session.due.take(),
                session.connected_ms.is_some() && !session.control.is_empty(),
            )
        });
        let now_ms = cx.now_ms;
        state.sessions = sessions;
        let (result, due, is_blocked) = changed?;
        if state.schedule.note(id, due, is_blocked, now_ms) {
            self.wake.notify_one();
        }
        Some(result)
    }

    fn context<'a>(&'a self, state: &'a mut State) -> Context<'a> {
        Context {
            own: state.own,
            now: state.clock.now(self.router.clock.now_us()),
            now_ms: self.router.clock.now_ms(),
            epoch: state.clock.epoch,
            log: &state.log,
            ledger: &state.ledger,
            settled: state.settled,
            has_legacy_peer: !state.legacy_peers.is_empty(),
            keys: self.settings.get().map_or(&[], |(_, keys)| keys),
            verdicts: &self.router.counters.replays,
        }
    }

    /// Starts to record this server's broadcasts. Earlier ones count as [`Unkept`](Incomplete::Unkept).
    fn activate(&self, state: &mut State) {
        if !self.is_active.swap(true, Ordering::SeqCst) && self.has_unrecorded.load(Ordering::SeqCst) {
            state.ledger.horizon.unkept_until = state.clock.next(self.router.clock.now_us());
        }
    }
}

fn instance_of(peer: &Peer) -> InstanceId {
    InstanceId::new(&peer.id, peer.incarnation)
}

fn is_linked(peer: &Peer) -> bool {
    peer.link().is_some() && !peer.is_dead()
}

/// The hash of a client's id in a logged message.
fn client_hash(id: &str) -> u64 {
    xxh3_64(id.as_bytes()).max(1)
}
