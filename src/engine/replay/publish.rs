//! The path of a Socket.IO broadcast through replay, whether it comes from this server or from another one.
//!
//! Invariant: a message is numbered, logged, delivered and queued for other servers under one lock. So each client gets the messages of an
//! origin in the order of their numbers, and gets each one either live or from the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use smallvec::smallvec;
use socketioxide_core::Value;
use socketioxide_core::adapter::BroadcastFlags;

use super::catch_up::form;
use super::log::{Entry, Message};
use super::offset::{Encoded, Offset};
use super::verdict::{Incomplete, Loss};
use super::{Admission, SessionId, State, Version, client_hash};
use crate::base::ids::{NamespaceId, RoomKey};
use crate::engine::replay::Replay;
use crate::engine::router::{Copies, Receipt, VOLATILE};
use crate::peers::peer::Peer;
use crate::quic::wire::events::check_encoded;
use crate::quic::wire::extensions::Extension;
use crate::quic::wire::{BroadcastHeader, PayloadKind, RESERVED};

/// The bit in the flags of a broadcast whose last argument is an offset, or an empty one. Older servers ignore it.
pub(super) const HAS_TRAILER: u8 = 0x80;
/// The bit in the flags of an emitter's first replayable message. A server that receives another one first has missed some.
pub(super) const IS_FIRST: u8 = 0x40;

/// The source of a broadcast.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Source {
    /// An adapter with replay.
    Adapter,
    /// An emitter, HTTP or the native API. Its events are replayable if this server has replay enabled.
    Event,
    /// An adapter in Node.js, which has numbered the message with [`Replay::reserve_stamp`].
    Numbered(Offset),
    /// An adapter without replay.
    Unkept,
}

/// A logged message on its way to local clients. The gate decides which clients with replay get it now, and in which form.
pub(crate) struct Gate<'a> {
    replay: &'a Replay,
    state: &'a mut State,
    entry: Arc<Entry>,
    /// Whether a backfill has already fetched the message. Then clients with replay have received it.
    is_repeat: bool,
    is_late: bool,
    /// The message for each [`Version`].
    forms: [Option<Value>; 2],
}

impl Gate<'_> {
    pub(crate) fn offset(&self) -> Offset {
        self.entry.message.offset
    }

    /// Sends the message to a client that the adapter has selected, if the gate admits it. `has_joined` is whether the client had joined
    /// when the message was emitted. The adapter sends the plain event if the result is [`Admission::Plain`].
    pub(crate) fn deliver(&mut self, id: SessionId, has_joined: bool) -> Admission {
        let message = &self.entry.message;
        let Some(session) = self.state.sessions.get_mut(&id) else { return Admission::Plain };
        let admission = session.admit(message, self.is_late);
        if self.is_repeat
            || !(admission == Admission::Always || (admission == Admission::IfJoined && has_joined))
        {
            return admission;
        }
        let event = &mut self.forms[usize::from(session.version == Version::Current)];
        if event.is_none() {
            *event = form(message, session.version);
        }
        if let Some(event) = event
            && !session.send_live(event.clone())
        {
            self.replay.with_session(self.state, id, |session, cx| session.hold(message.offset, cx));
        }
        admission
    }

    /// For an adapter that delivers by itself: the ids of the clients with replay that must not get the message. `None` stands for all.
    #[cfg(feature = "nodejs")]
    pub(crate) fn held(&self) -> Option<Vec<&str>> {
        let (State { sessions, members, .. }, message) = (&*self.state, &self.entry.message);
        let selected =
            message.rooms().filter_map(|room| members.get(&room)).flatten().filter_map(|id| sessions.get(id));
        let held = selected.filter(|session| session.admit(message, self.is_late) == Admission::Held);
        (!self.is_repeat).then(|| held.map(|session| &*session.id).collect())
    }

    /// The adapter has lost the message.
    #[cfg(feature = "nodejs")]
    pub(crate) fn lose(&mut self) {
        self.replay.report_gap(self.state);
    }
}

impl Replay {
    /// Emits a Socket.IO event: logs it, calls `deliver` for local clients, and sends it to the servers with members of `route`. `deliver`
    /// gets a gate if the message is logged.
    pub(crate) fn publish<T>(
        &self,
        source: Source,
        ns: &NamespaceId,
        route: &[RoomKey],
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        deliver: impl FnOnce(Option<&mut Gate<'_>>) -> T,
    ) -> (T, Receipt) {
        self.router.taps.copy(None, header, payload);
        let encoded = Encoded { kind: header.kind, attachments: &header.attachments, payload };
        let with_trailer = || BroadcastHeader { flags: header.flags | HAS_TRAILER, ..header.clone() };
        if is_replayable(header) && self.is_enabled() && !matches!(source, Source::Unkept) {
            let (mut state, now_us) = (self.state.lock(), self.router.clock.now_us());
            let offset = match source {
                Source::Numbered(offset) => offset,
                Source::Event => {
                    Offset { origin: state.own.event_origin(), number: state.clock.next(now_us) }
                }
                Source::Adapter | Source::Unkept => {
                    Offset { origin: state.own, number: state.clock.next(now_us) }
                }
            };
            if let Some(wire) = encoded.with_trailer(Some(offset)) {
                let delivered = if state.is_emitter {
                    deliver(None)
                } else {
                    let message = message(ns, offset, offset.number, header, Bytes::copy_from_slice(payload));
                    self.log_and_deliver(&mut state, message, None, deliver)
                };
                let copies = if state.is_draining { Copies::Everywhere } else { Copies::Two };
                let mut header = with_trailer();
                if state.is_emitter && state.emitted.iter().all(|(origin, _)| *origin != offset.origin) {
                    state.emitted.push((offset.origin, now_us));
                    header.flags |= IS_FIRST;
                }
                let (receipt, has_replica) = self.router.emit_copies(ns, route, header, &wire, copies);
                if state.is_emitter && receipt.queued == 0 {
                    self.has_stranded.store(true, Ordering::Relaxed);
                }
                if !has_replica {
                    state.ledger.horizon.single_copy_until =
                        offset.number.max(state.ledger.horizon.single_copy_until);
                }
                state.note_activity(now_us);
                return (delivered, receipt);
            }
        }
        if is_replayable(header) {
            self.record_unkept(ns, &header.rooms);
        }
        let delivered = deliver(None);
        let receipt = match self.is_enabled().then(|| encoded.escaped()).flatten() {
            Some(escaped) => self.router.emit(ns, route, with_trailer(), &escaped),
            None => self.router.emit(ns, route, header.clone(), payload),
        };
        (delivered, receipt)
    }

    /// Receives a broadcast from another server: logs it, and calls `deliver` with the event in the form for clients without replay.
    pub(in crate::engine) fn receive<T>(
        &self,
        from: &Peer,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        deliver: impl FnOnce(&Bytes, Option<&mut Gate<'_>>) -> T,
    ) -> T {
        let has_replay = self.is_enabled();
        if header.kind == PayloadKind::Native || !(has_replay || header.flags & HAS_TRAILER != 0) {
            return deliver(payload, None);
        }
        // 0.2.0 sets no flag.
        let has_trailer = header.flags & HAS_TRAILER != 0 || from.lacks(Extension::Replay);
        let encoded = Encoded { kind: header.kind, attachments: &header.attachments, payload };
        let (offset, plain) =
            has_trailer.then(|| encoded.without_trailer()).flatten().unwrap_or((None, payload.clone()));
        let is_loggable = has_replay && is_replayable(header) && check_encoded(header.kind, &plain).is_ok();
        let Some(ns) = is_loggable.then(|| NamespaceId::new(header.ns).ok()).flatten() else {
            return deliver(&plain, None);
        };
        let Some(offset) = offset else {
            self.record_unkept(&ns, &header.rooms);
            return deliver(&plain, None);
        };
        let (mut state, now_us) = (self.state.lock(), self.router.clock.now_us());
        let stamp = if let Some(stamp) = offset.stamp() {
            state.observe(stamp, now_us);
            stamp
        } else {
            state.direct.insert(offset.origin, (offset.number, self.router.clock.now_ms()));
            if !state.ledger.has_replica() {
                state.ledger.horizon.single_copy_until = state.clock.next(now_us);
            }
            if state.strays_since_us.is_none() && state.ledger.alive().next().is_none() {
                state.strays_since_us = Some(now_us);
            }
            state.first_direct_us.get_or_insert(now_us);
            let is_new = state.mark_known(offset.origin);
            if header.flags & IS_FIRST != 0 {
                state.known_from_first.insert(offset.origin);
            } else if is_new {
                if from.lacks(Extension::Replay) {
                    // 0.2.0 marks no message as its first, and most such emitters have sent none before. So nothing waits for the backfill.
                    state.refetch();
                    self.wake.notify_one();
                } else {
                    self.fetch_earlier(&mut state, offset.origin);
                }
            }
            state
                .clock
                .next(now_us)
                .saturating_sub(late_us.map_or(0, |late_us| now_us.saturating_sub(late_us)))
        };
        let message = message(&ns, offset, stamp, header, plain.clone());
        self.log_and_deliver(&mut state, message, late_us, |gate| deliver(&plain, gate))
    }

    /// Records a broadcast that no log has, so that a replay across it is [`Unkept`](Incomplete::Unkept). An empty `rooms` means the whole
    /// namespace.
    pub(crate) fn record_unkept(&self, ns: &NamespaceId, rooms: &[&str]) {
        if !self.is_enabled() && !self.is_active.load(Ordering::SeqCst) {
            if !self.has_unrecorded.load(Ordering::SeqCst) {
                self.has_unrecorded.store(true, Ordering::SeqCst);
            }
            // Otherwise a request has come in between, and may have missed the flag.
            if !self.is_active.load(Ordering::SeqCst) {
                return;
            }
        }
        let mut state = self.state.lock();
        let loss = Loss {
            stamp: state.clock.next(self.router.clock.now_us()),
            offset: None,
            reason: Incomplete::Unkept,
        };
        for room in room_keys(ns, rooms) {
            state.log.add_loss(RoomKey(room), loss, 0);
        }
    }

    /// The number for a message that Node.js delivers before it publishes it. No watermark passes it until it is
    /// [released](Self::release_stamp).
    #[cfg(feature = "nodejs")]
    pub(crate) fn reserve_stamp(&self) -> u64 {
        let mut state = self.state.lock();
        let stamp = state.clock.next(self.router.clock.now_us());
        state.unpublished = Some((state.unpublished.map_or(stamp, |(first, _)| first), stamp));
        stamp
    }

    /// The messages up to a reserved stamp are published, or have failed.
    #[cfg(feature = "nodejs")]
    pub(crate) fn release_stamp(&self, stamp: u64) {
        let mut state = self.state.lock();
        state.unpublished = state
            .unpublished
            .filter(|(_, last)| stamp < *last)
            .map(|(first, last)| (first.max(stamp + 1), last));
    }

    fn log_and_deliver<T>(
        &self,
        state: &mut State,
        message: Message,
        late_us: Option<u64>,
        deliver: impl FnOnce(Option<&mut Gate<'_>>) -> T,
    ) -> T {
        // Retention starts at arrival, however late the message is: a client may have disconnected only now.
        let (entry, is_new) = state.log.add(message, self.log_time_ms());
        let mut gate = Gate {
            replay: self,
            state,
            entry,
            is_repeat: !is_new,
            is_late: late_us.is_some(),
            forms: [None, None],
        };
        let delivered = deliver(Some(&mut gate));
        state.log.evict();
        delivered
    }

    /// The clock by which messages expire.
    pub(super) fn log_time_ms(&self) -> i64 {
        self.router.clock.now_ms().cast_signed()
    }
}

/// Whether a client could request the message later. Volatile messages and messages to a single socket are not logged.
fn is_replayable(header: &BroadcastHeader<'_>) -> bool {
    let is_to_one = header.rooms.is_empty() && header.flags & BroadcastFlags::Broadcast as u8 == 0;
    header.flags & VOLATILE == 0 && header.server.is_none() && !is_to_one
}

fn room_keys(ns: &NamespaceId, rooms: &[&str]) -> smallvec::SmallVec<[u64; 1]> {
    if rooms.is_empty() {
        smallvec![ns.everyone().0]
    } else {
        rooms.iter().map(|room| ns.room(room).0).collect()
    }
}

fn message(
    ns: &NamespaceId,
    offset: Offset,
    stamp: u64,
    header: &BroadcastHeader<'_>,
    payload: Bytes,
) -> Message {
    let is_broadcast = header.flags & BroadcastFlags::Broadcast as u8 != 0;
    // Connection state recovery puts its offset among the excepted rooms.
    let except = header.except.iter().filter(|room| !room.starts_with(RESERVED));
    Message {
        offset,
        stamp,
        rooms: room_keys(ns, &header.rooms),
        except: except.map(|room| ns.room(room).0).collect(),
        sender: header.socket.filter(|_| is_broadcast).map_or(0, client_hash),
        kind: header.kind,
        attachments: header.attachments.clone(),
        payload,
    }
}
