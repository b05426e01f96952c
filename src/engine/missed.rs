//! What clients miss while they connect again: the messages that this server keeps, each with its number.
//!
//! `docs/design/returns.md` in the repository explains this.

mod clocks;
mod questions;
pub(crate) mod returns;
#[cfg(test)]
mod tests;
mod tickets;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use ring::hmac;
use smallvec::smallvec;
use socketioxide_core::Value;
use socketioxide_core::adapter::BroadcastFlags;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use self::clocks::{Clock, Clocks};
pub(super) use self::questions::QUESTION;
#[cfg(any(test, fuzzing))]
pub(crate) use self::questions::decode;
use self::questions::{Coverage, Question};
use super::Engine;
use crate::hash::{HashMap, HashSet};
use crate::ids::{NamespaceId, RoomKey, RunId};
use crate::peers::peer::Peer;
use crate::rooms::RoomMap;
use crate::rooms::history::{History, Message};
use crate::wire::events::{Payload, decode_value, encode_value};
use crate::wire::{BroadcastHead, PayloadKind, marks};

/// Payloads up to this size are copied, because they can be a small part of the buffer of a link.
const COPIED_BYTES: usize = 16 * 1024;
/// How often old messages are forgotten.
const FORGET_PAUSE: Duration = Duration::from_secs(1);

const NO_KEY: &str = "replay (`keep_missed`, `keepMissed`) needs a secret to sign its tickets, also with certificates from files: give \
                      all servers the same one, as ROOMCAST_SECRET or with `secret`; `openssl rand -hex 32` makes one";

/// What is kept for clients that come back. Only with `keep_missed`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct MissedConfig {
    /// How long a message is kept. Default is 60 s, and the most is 5 minutes.
    pub time: Duration,
    /// The most memory for kept messages, in bytes. Default is 64 MiB. At the limit, the oldest messages go, and clients that would need them
    /// hear that something is missing. Cost: the message and about 240 bytes, on each server that has got it.
    pub memory_bytes: usize,
}

impl MissedConfig {
    /// Pages forget after ten minutes what they have seen of a server.
    pub(crate) const LONGEST: Duration = Duration::from_secs(300);
}

impl Default for MissedConfig {
    fn default() -> Self {
        Self { time: Duration::from_secs(60), memory_bytes: 64 << 20 }
    }
}

/// The kept messages of this server.
#[derive(Default)]
pub(crate) struct Missed {
    /// This run, and its name in marks. It can change shortly after the start, with the incarnation.
    run: Mutex<(RunId, Arc<str>)>,
    /// Set at the start of the server: the settings, and the keys for tickets.
    settings: OnceLock<(MissedConfig, Vec<hmac::Key>)>,
    namespaces: Mutex<HashMap<Arc<str>, Weak<Kept>>>,
    /// The number of the last event that was marked without an adapter. Locked until the event is delivered and queued.
    last_event: Mutex<u64>,
    /// Set in an emitter that marks its events. It keeps none itself.
    pub(crate) marks_all: AtomicBool,
    /// Whether a namespace keeps messages, or has done so. Otherwise an event takes no lock.
    keeps: AtomicBool,
    /// Notified when the first namespace keeps messages.
    begun: Notify,
    /// The memory of all kept messages.
    pub(crate) bytes: AtomicUsize,
    /// The runs that did not answer the last question in time. Clients hardly wait for them.
    slow: Mutex<HashSet<RunId>>,
    clocks: Clocks,
    /// When this server last noticed that a clock has jumped.
    jumped_us: Mutex<Option<i64>>,
}

/// The kept messages of one namespace.
pub(crate) struct Kept {
    engine: Arc<Engine>,
    ns: NamespaceId,
    log: Mutex<Log>,
    complete: Mutex<RoomMap<Coverage>>,
    /// The rooms about which a question was asked a moment ago, with the next question if clients wait for it.
    questions: Mutex<RoomMap<Option<Question>>>,
}

/// Locked while a message is numbered, kept, delivered and queued for other servers. So each client gets the messages of a server in the
/// order of their numbers, and one that comes back gets every message once.
pub(crate) struct Log {
    /// The number of the last message of this server.
    last: u64,
    pub(crate) history: History,
}

/// The lock of a [`Log`].
pub(crate) struct LogGuard<'k> {
    pub(crate) kept: &'k Kept,
    log: MutexGuard<'k, Log>,
}

impl Missed {
    pub(super) fn new(run: RunId) -> Self {
        Self { run: Mutex::new((run, marks::run_name(run).into())), ..Self::default() }
    }

    /// Sets the settings, and the keys for tickets, which all servers of the cluster have.
    pub(crate) fn set(&self, config: MissedConfig, keys: Vec<hmac::Key>) {
        let _ = self.settings.set((config, keys));
    }

    /// This run, and its name in marks.
    pub(crate) fn run(&self) -> (RunId, Arc<str>) {
        self.run.lock().clone()
    }

    /// Fails if the servers have no key for tickets. The error says what to set.
    pub(crate) fn check_keys(&self) -> Result<(), &'static str> {
        if self.settings.get().is_some_and(|(_, keys)| keys.is_empty()) { Err(NO_KEY) } else { Ok(()) }
    }

    fn keys(&self) -> &[hmac::Key] {
        self.settings.get().map_or(&[], |(_, keys)| keys)
    }

    fn of(&self, ns: &str) -> Option<Arc<Kept>> {
        self.namespaces.lock().get(ns)?.upgrade()
    }

    fn all(&self) -> Vec<Arc<Kept>> {
        self.namespaces.lock().values().filter_map(Weak::upgrade).collect()
    }
}

/// The number of the next message: the time on the clock of this server, or the next number if that is taken. So other servers know when a
/// message was emitted, even if it reaches them much later.
pub(crate) fn next_number(last: u64, now_us: u64) -> u64 {
    now_us.max(last + 1)
}

/// The hash of a client's id in [`Message::sender`].
pub(crate) fn client_hash(id: &str) -> u64 {
    xxh3_64(id.as_bytes()).max(1)
}

impl Engine {
    /// Keeps the messages of a namespace until the result is dropped.
    pub(crate) fn keep(self: &Arc<Self>, ns: &NamespaceId) -> Arc<Kept> {
        let mut namespaces = self.missed.namespaces.lock();
        if let Some(kept) = namespaces.get(ns.path()).and_then(Weak::upgrade) {
            return kept;
        }
        let kept = Arc::new(Kept {
            engine: Arc::clone(self),
            ns: ns.clone(),
            log: Mutex::new(Log { last: 0, history: History::default() }),
            complete: Mutex::default(),
            questions: Mutex::default(),
        });
        kept.opened(ns.everyone());
        namespaces.retain(|_, kept| kept.strong_count() > 0);
        namespaces.insert(Arc::clone(ns.shared_path()), Arc::downgrade(&kept));
        self.missed.keeps.store(true, Ordering::Release);
        self.missed.begun.notify_one();
        kept
    }

    /// Marks an event that no adapter emits, but an emitter or a program over HTTP. Does nothing if no messages are kept. One that must not
    /// be kept gets no mark. Drop the result when the event is delivered and queued, so that each client gets these events in order.
    pub(crate) fn mark_event(
        &self,
        ns: &str,
        kind: PayloadKind,
        event: &mut Payload,
        is_kept: bool,
    ) -> Option<MutexGuard<'_, u64>> {
        let missed = &self.missed;
        let is_on = || missed.keeps.load(Ordering::Acquire) && missed.of(ns).is_some();
        if !missed.marks_all.load(Ordering::Acquire) && !is_on() {
            return None;
        }
        let mut value = decode_value(kind, &event.1, &event.0).ok()?;
        if !is_kept {
            marks::escape(&mut value);
            *event = encode_value(value);
            return None;
        }
        let mut last = missed.last_event.lock();
        *last = next_number(*last, self.router.rooms.now_us());
        marks::add(&mut value, &marks::run_name(missed.run().0.of_events()), *last).then(|| {
            *event = encode_value(value);
            last
        })
    }

    /// Forgets old messages, until the server stops.
    pub(crate) async fn forget_missed(self: Arc<Self>) {
        self.missed.begun.notified().await;
        loop {
            tokio::time::sleep(FORGET_PAUSE).await;
            self.missed.all().iter().for_each(|kept| kept.forget());
        }
    }

    /// Messages of another server were lost. The next questions are about everything, because a newest message does not tell what is missing
    /// before it.
    pub(super) fn lost_messages(&self) {
        for kept in self.missed.all() {
            let now_us = kept.now_us();
            kept.complete.lock().values_mut().for_each(|complete| *complete = Coverage::since(now_us));
        }
    }

    /// After a jump, the ticket of a client can seem newer than messages that it has missed. Clients that are away now hear that
    /// something may be missing.
    pub(super) fn clock_jumped(&self) {
        *self.missed.jumped_us.lock() = Some(self.now_i64());
    }

    /// This server has another incarnation now. Clients may have tickets of the earlier one.
    pub(crate) fn renew_run(&self, run: RunId) {
        let now_us = self.now_i64();
        let (before, _) = std::mem::replace(&mut *self.missed.run.lock(), (run, marks::run_name(run).into()));
        if before != run {
            self.missed.clocks.remember([(before, Clock { ahead_us: 0, known_us: now_us })], now_us);
        }
    }

    /// The clocks of all servers whose tickets clients may have. A server that has just started never met one that was killed before.
    fn clocks(&self) -> Vec<(RunId, Clock)> {
        self.remember_clocks(&self.router.peers());
        self.missed.clocks.all()
    }

    /// Remembers the clocks of servers, as far as they are measured.
    pub(super) fn remember_clocks(&self, peers: &[Arc<Peer>]) {
        let now_us = self.now_i64();
        let measured = |peer: &Arc<Peer>| {
            let ahead_us = self.router.rooms.routes.difference_us(peer.slot)?;
            Some((RunId::new(&peer.id, peer.incarnation), Clock { ahead_us, known_us: now_us }))
        };
        // Collected first, so that the routes are not locked while the clocks are.
        let clocks: Vec<_> = peers.iter().filter_map(measured).collect();
        self.missed.clocks.remember(clocks, now_us);
    }

    /// How far the clock of a run is ahead of that of this server.
    fn ahead_us(&self, run: RunId) -> Option<i64> {
        if run == self.missed.run().0 {
            return Some(0);
        }
        let peers = self.router.peers();
        let peer = peers.iter().find(|peer| RunId::new(&peer.id, peer.incarnation) == run);
        peer.and_then(|peer| self.router.rooms.routes.difference_us(peer.slot))
            .or_else(|| self.missed.clocks.ahead_us(run))
    }

    fn now_i64(&self) -> i64 {
        self.router.rooms.now_us().cast_signed()
    }
}

impl Kept {
    /// Locks the messages. No lock of an adapter may be held.
    pub(crate) fn lock(&self) -> LogGuard<'_> {
        LogGuard { kept: self, log: self.log.lock() }
    }

    /// The key of a room, or of the whole namespace.
    pub(crate) fn key(&self, room: Option<&str>) -> RoomKey {
        room.map_or(self.ns.everyone(), |room| self.ns.room(room))
    }

    /// Keeps a message that has a mark. Deliver it before the result is dropped. `late_us` is set if the message is late.
    pub(crate) fn receive(
        &self,
        head: &BroadcastHead<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
    ) -> Option<(LogGuard<'_>, (RunId, u64))> {
        let attached: usize = head.attachments.iter().map(|len| *len as usize).sum();
        let mark = marks::read(head.kind, payload.get(..payload.len().checked_sub(attached)?)?)?;
        let payload =
            if payload.len() > COPIED_BYTES { payload.clone() } else { Bytes::copy_from_slice(payload) };
        let mut log = self.lock();
        log.keep(self.message(mark, head, &payload, late_us));
        Some((log, mark))
    }

    pub(crate) fn message(
        &self,
        (run, number): (RunId, u64),
        head: &BroadcastHead<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
    ) -> Message {
        let keys = |names: &[&str]| names.iter().map(|name| self.ns.room(name).0).collect();
        let is_broadcast = head.flags & BroadcastFlags::Broadcast as u8 != 0;
        Message {
            run,
            number,
            at_us: late_us.map_or_else(|| self.now_us(), u64::cast_signed),
            rooms: if head.rooms.is_empty() { smallvec![self.ns.everyone().0] } else { keys(&head.rooms) },
            except: keys(&head.except),
            sender: head.socket.filter(|_| is_broadcast).map_or(0, client_hash),
            kind: head.kind,
            attachments: head.attachments.clone(),
            payload: payload.clone(),
        }
    }

    /// The time on the clock of this server.
    pub(crate) fn now_us(&self) -> i64 {
        self.engine.now_i64()
    }

    /// The time of the oldest message that is kept.
    fn oldest_us(&self) -> i64 {
        let settings = self.engine.missed.settings.get();
        let time = settings.map_or_else(|| MissedConfig::default().time, |(config, _)| config.time);
        self.now_us().saturating_sub(i64::try_from(time.as_micros()).unwrap_or(i64::MAX))
    }

    fn forget(&self) {
        let freed = self.lock().log.history.forget_before(self.oldest_us());
        self.engine.missed.bytes.fetch_sub(freed, Ordering::Relaxed);
    }

    /// From now on, this server gets every message to a room.
    pub(crate) fn opened(&self, room: RoomKey) {
        self.complete.lock().insert(room, Coverage::since(self.now_us()));
    }

    /// From now on, this server may not get every message to a room.
    pub(crate) fn closed(&self, room: RoomKey) {
        self.complete.lock().remove(&room);
    }

    /// A ticket that lets a client read the messages to a room that were emitted after `since_us`. Without a room, it is for those to
    /// everybody.
    pub(crate) fn ticket(&self, room: Option<&str>, since_us: i64) -> Option<String> {
        let missed = &self.engine.missed;
        tickets::make(missed.keys(), missed.run().0, since_us, self.ns.path(), room)
    }

    /// Checks a ticket. Returns the run that made it, and the time on the clock of that run.
    pub(crate) fn check(&self, room: Option<&str>, ticket: &str) -> Option<(RunId, i64)> {
        tickets::read(self.engine.missed.keys(), ticket, self.ns.path(), room)
    }

    /// How far the clock of a run is ahead of that of this server. `None` if it is unknown.
    fn ahead_us(&self, run: RunId) -> Option<i64> {
        self.engine.ahead_us(run).or_else(|| self.engine.ahead_us(run.of_events()))
    }

    /// Whether the server of a run is dead or has gone.
    fn is_dead(&self, run: RunId) -> bool {
        self.peer(run).is_none_or(|peer| peer.is_dead())
    }

    /// Whether the server of a run counts as dead only because it does not answer.
    fn may_wake(&self, run: RunId) -> bool {
        self.peer(run).is_some_and(|peer| peer.may_wake())
    }

    fn peer(&self, run: RunId) -> Option<Arc<Peer>> {
        let is_it =
            |peer: &Arc<Peer>| [run, run.of_events()].contains(&RunId::new(&peer.id, peer.incarnation));
        self.engine.router.peers().into_iter().find(is_it)
    }

    /// Converts a time of another run to the clock of this server.
    pub(crate) fn to_own_clock(&self, (run, at_us): (RunId, i64)) -> Option<i64> {
        Some(at_us.saturating_sub(self.engine.ahead_us(run)?))
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.engine.missed.bytes.fetch_sub(self.log.get_mut().history.bytes, Ordering::Relaxed);
    }
}

impl std::ops::Deref for LogGuard<'_> {
    type Target = Log;

    fn deref(&self) -> &Log {
        &self.log
    }
}

impl LogGuard<'_> {
    /// Gives an event of this server the next number. Returns it, or `None` if the event cannot have a mark.
    pub(crate) fn mark(&mut self, event: &mut Value) -> Option<(RunId, u64)> {
        let (run, name) = self.kept.engine.missed.run();
        let number = next_number(self.log.last, self.kept.engine.router.rooms.now_us());
        marks::add(event, &name, number).then(|| {
            self.log.last = number;
            (run, number)
        })
    }

    /// Keeps a message. At the memory limit, the oldest messages of this namespace go.
    pub(crate) fn keep(&mut self, message: Message) {
        let missed = &self.kept.engine.missed;
        let bytes = self.log.history.add(message);
        let mut all = missed.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let limit = missed.settings.get().map_or(usize::MAX, |(config, _)| config.memory_bytes);
        while all > limit {
            let freed = self.log.history.drop_oldest();
            if freed == 0 {
                break;
            }
            all = missed.bytes.fetch_sub(freed, Ordering::Relaxed) - freed;
        }
    }
}
