//! The path of a Socket.IO broadcast through replay, whether it comes from this server or from another one.
//!
//! Invariant: a message is numbered, logged, delivered and queued for other servers under one lock. So each client gets the messages of an
//! origin in the order of their numbers, and gets each one either live or from the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use socketioxide_core::Value;
use socketioxide_core::adapter::BroadcastFlags;

use super::clock::Stamp;
use super::log::emitters::Continuity;
use super::log::offset::{Encoded, Offset};
use super::log::{Entry, Message};
use super::session::SessionState;
use super::session::catch_up::form;
use super::session::verdict::Incomplete;
use super::{Admission, SessionId, State, client_hash, room_keys};
use crate::base::hash::HashSet;
use crate::base::ids::{NamespaceId, PeerSlot, RoomKey};
use crate::engine::fan_out::FanOut;
use crate::engine::replay::Replay;
use crate::engine::router::{Copies, Receipt, Replica};
use crate::peers::peer::Peer;
use crate::quic::wire::events::check_encoded;
use crate::quic::wire::extensions::Extension;
use crate::quic::wire::flags::{FIRST_MESSAGE, HAS_TRAILER, VOLATILE};
use crate::quic::wire::{BroadcastHeader, PayloadKind, RESERVED};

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

/// A Socket.IO event that this server emits.
#[derive(Clone, Copy)]
pub(crate) struct Publication<'a, 'h> {
    pub(crate) source: Source,
    pub(crate) ns: &'a NamespaceId,
    /// It goes to the servers with members of these rooms.
    pub(crate) route: &'a [RoomKey],
    pub(crate) header: &'a BroadcastHeader<'h>,
    pub(crate) payload: &'a Bytes,
    pub(crate) fan_out: FanOut,
}

/// A logged message on its way to local clients. The gate decides which clients with replay get it now, and in which form.
pub(crate) struct Gate<'a> {
    pub(super) replay: &'a Replay,
    pub(super) state: &'a mut State,
    pub(super) entry: Arc<Entry>,
    /// Whether a backfill has already fetched the message. Then clients with replay have received it.
    pub(super) is_repeat: bool,
    pub(super) is_late: bool,
    /// The message for each [`Version`](super::Version).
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
        let Some(session) = self.state.sessions.get_mut(id) else { return Admission::Plain };
        let admission = session.admit(message, self.is_late);
        if (self.is_repeat && !session.needs_repeat(message))
            || !(admission == Admission::Always || (admission == Admission::IfJoined && has_joined))
        {
            return admission;
        }
        let event = &mut self.forms[usize::from(session.version.has_legacy_formats())];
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

    /// The ids of the clients with replay that are in the message's rooms, or are joining them.
    #[cfg(feature = "socketioxide")]
    pub(crate) fn members(&self) -> impl Iterator<Item = &str> {
        self.state.sessions.members_of(&self.entry.message.rooms).map(|(_, session)| &*session.id)
    }

    /// For an adapter that delivers by itself: the ids of the clients with replay that must not get the message. `None` stands for all.
    /// `has_joins` is whether the adapter has yet to execute a join command.
    #[cfg(feature = "bridge")]
    pub(crate) fn held(&self, has_joins: bool) -> Option<Vec<&str>> {
        let message = &self.entry.message;
        let members = || self.state.sessions.members_of(&message.rooms).map(|(_, session)| session);
        let has_it = |session: &SessionState| self.is_repeat && !session.needs_repeat(message);
        if self.is_repeat && !has_joins && members().all(has_it) {
            return None;
        }
        let held = members().filter(|it| has_it(it) || it.admit(message, self.is_late) == Admission::Held);
        Some(held.filter(|session| !session.is_stand_in).map(|session| &*session.id).collect())
    }
}

impl Replay {
    /// Emits a Socket.IO event: logs it, calls `deliver` for local clients, and sends it to other servers. `deliver` gets a gate if the
    /// message is logged.
    pub(crate) fn publish<T>(
        &self,
        Publication { source, ns, route, header, payload, fan_out }: Publication<'_, '_>,
        deliver: impl FnOnce(Option<&mut Gate<'_>>) -> T,
    ) -> (T, Receipt) {
        self.router.taps.copy(None, header, payload);
        let encoded = Encoded { kind: header.kind, attachments: &header.attachments, payload };
        let with_trailer = || BroadcastHeader { flags: header.flags | HAS_TRAILER, ..header.clone() };
        if is_replayable(header) && self.is_enabled() && !matches!(source, Source::Unkept) {
            let mut state = self.state.lock();
            let now_us = self.router.clock.now_us();
            let offset = match source {
                _ if self.router.config.is_emitter => {
                    Offset { origin: state.own.event_origin(), number: state.emitted + 1 }
                }
                Source::Numbered(offset) => offset,
                Source::Event => {
                    Offset { origin: state.own.event_origin(), number: state.clock.next(now_us).0 }
                }
                Source::Adapter | Source::Unkept => {
                    Offset { origin: state.own, number: state.clock.next(now_us).0 }
                }
            };
            if let Some(wire) = encoded.with_trailer(Some(offset)) {
                let mut trailed = with_trailer();
                let Some(stamp) = offset.stamp() else {
                    state.emitted = offset.number;
                    trailed.flags |= if offset.number == 1 { FIRST_MESSAGE } else { 0 };
                    return (deliver(None), self.router.emit(ns, route, trailed, &wire));
                };
                let message = message(ns, offset, stamp, header, Bytes::copy_from_slice(payload));
                let logged = state.log.add(message, self.log_time_ms());
                let copies = if state.handover.is_draining { Copies::Everywhere } else { Copies::Two };
                let (delivered, (receipt, placement)) = fan_out.run(
                    || self.deliver_logged(&mut state, logged, None, deliver),
                    || self.router.emit_copies(ns, route, trailed, &wire, copies),
                );
                state.ledger.note_copies(placement.replica, stamp);
                state.replicas.add(placement.responsive, offset.origin, stamp);
                state.note_activity(now_us);
                return (delivered, receipt);
            }
        }
        if is_replayable(header) {
            self.record_own_unkept(ns, &header.rooms);
        }
        let send = || match self.is_enabled().then(|| encoded.escaped()).flatten() {
            Some(escaped) => self.router.emit(ns, route, with_trailer(), &escaped),
            None => self.router.emit(ns, route, header.clone(), payload),
        };
        fan_out.run(|| deliver(None), send)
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
        let is_loggable = has_replay && is_replayable(header);
        let Some(ns) = is_loggable.then(|| NamespaceId::new(header.ns).ok()).flatten() else {
            return deliver(&plain, None);
        };
        // An event with a reserved name would disconnect the clients, so no adapter delivers it.
        let is_reserved = check_encoded(header.kind, &plain).is_err();
        let Some(offset) = offset.filter(|_| !is_reserved) else {
            self.record_unkept(&ns, &header.rooms);
            let is_dropped = |session: &SessionState| is_reserved || !session.can_read(header.kind, &plain);
            self.with_state(|state, _| {
                if is_reserved || state.sessions.may_reject(header.kind, &plain) {
                    self.report_drop(state, &room_keys(&ns, &header.rooms), Incomplete::Lost, is_dropped);
                }
            });
            return deliver(&plain, None);
        };
        let mut state = self.state.lock();
        let now_us = self.router.clock.now_us();
        let mut message = message(&ns, offset, Stamp(offset.number), header, plain.clone());
        if offset.stamp().is_some() {
            state.observe(message.stamp, now_us);
            let is_owed = state.ledger.note_running(offset.origin, message.stamp);
            if is_owed && message.stamp <= state.rounds.settled() && !state.log.contains(&message) {
                // This server had gone on without the origin, so a cursor or a position that has passed the message proves nothing.
                self.report_before(&mut state, &message.rooms, message.loss(Incomplete::Lost), |session| {
                    session.is_addressed(&message)
                        && session.admit(&message, late_us.is_some()) == Admission::Held
                });
            }
        } else {
            message.arrival = state.clock.next(now_us);
            let age_us = late_us.map_or(0, |late_us| now_us.saturating_sub(late_us));
            message.stamp =
                message.arrival.minus_us(age_us).minus_us(from.before_start_us.load(Ordering::Relaxed));
            // An emitter sends every message to every server.
            let replica = if state.ledger.has_replica() {
                self.router.best_replica().max(Replica::SameHost)
            } else {
                Replica::None
            };
            state.ledger.note_copies(replica, message.arrival);
        }
        let logged = if from.slot == PeerSlot::EMITTER {
            self.log_from_emitter(&mut state, from, header.flags, message)
        } else {
            // Retention starts at arrival, however late the message is: a client may have disconnected only now.
            state.log.add(message, self.log_time_ms())
        };
        self.deliver_logged(&mut state, logged, late_us, |gate| deliver(&plain, gate))
    }

    /// Logs a message that comes straight from its emitter. Returns it, and whether it is new to the clients.
    fn log_from_emitter(
        &self,
        state: &mut State,
        from: &Peer,
        flags: u8,
        message: Message,
    ) -> (Arc<Entry>, bool) {
        let Message { offset, arrival: now, .. } = message;
        state.clock_sync.note_use();
        // The numbers of an older emitter are not consecutive, but its link keeps the order and reports gaps.
        let follows = from.lacks(Extension::Retention)
            && (state.emitters.mark_direct(offset.origin, now) || flags & FIRST_MESSAGE != 0);
        let previous = if follows { 0 } else { offset.number.saturating_sub(1) };
        match state.emitters.accept(offset, previous, now) {
            Continuity::Known(arrival) => {
                // An emitter that was paused before it saw the acknowledgement sends the message again to new servers, however much later.
                let age_ms = (now.us_since(arrival) / 1000).cast_signed();
                let message = Message { arrival, stamp: message.stamp.min(arrival), ..message };
                // It expires at once only if older clients may have forgotten it, because a jump of the stamps inflates the age.
                let is_forgotten =
                    u128::from(age_ms.cast_unsigned()) > super::MissedConfig::LONGEST.as_millis();
                let (entry, is_new) =
                    state.log.add(message, self.log_time_ms() - if is_forgotten { age_ms } else { 0 });
                return (entry, is_new && age_ms < self.time_ms());
            }
            Continuity::Hole => self.repair(state, HashSet::from_iter([offset.origin])),
            Continuity::Next => {}
        }
        let (entry, is_new) = state.log.add(message, self.log_time_ms());
        state.emitters.journal(&entry);
        (entry, is_new)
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
        self.state.lock().add_loss(&room_keys(ns, rooms), Incomplete::Unkept, self.router.clock.now_us());
    }

    /// The same for a broadcast of this server. A flush passes the record on, because no replica has the message.
    pub(super) fn record_own_unkept(&self, ns: &NamespaceId, rooms: &[&str]) {
        if !self.is_enabled() || self.router.config.is_emitter {
            return self.record_unkept(ns, rooms);
        }
        let state = &mut *self.state.lock();
        let stamp = state.add_loss(&room_keys(ns, rooms), Incomplete::Unkept, self.router.clock.now_us());
        state.replicas.add(None, state.own, stamp);
    }

    /// The number for a message that Node.js delivers before it publishes it. No watermark passes it until it is
    /// [released](Self::release_stamp).
    #[cfg(feature = "bridge")]
    pub(crate) fn reserve_stamp(&self) -> u64 {
        self.state.lock().clock.reserve(self.router.clock.now_us()).0
    }

    /// The messages up to a reserved stamp are published, or have failed.
    #[cfg(feature = "bridge")]
    pub(crate) fn release_stamp(&self, stamp: u64) {
        self.state.lock().clock.release(Stamp(stamp));
    }

    fn deliver_logged<T>(
        &self,
        state: &mut State,
        (entry, is_new): (Arc<Entry>, bool),
        late_us: Option<u64>,
        deliver: impl FnOnce(Option<&mut Gate<'_>>) -> T,
    ) -> T {
        let message = &entry.message;
        if is_new && state.sessions.may_reject(message.kind, &message.payload) {
            // A gated client is told when its replay reaches the message.
            self.report_drop(state, &message.rooms, Incomplete::Lost, |session| {
                !session.can_read(message.kind, &message.payload)
                    && session.is_addressed(message)
                    && session.admit(message, late_us.is_some()) != Admission::Held
            });
        }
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
pub(super) fn is_replayable(header: &BroadcastHeader<'_>) -> bool {
    let is_to_one = header.rooms.is_empty() && header.flags & BroadcastFlags::Broadcast as u8 == 0;
    header.flags & VOLATILE == 0 && header.server.is_none() && !is_to_one
}

fn message(
    ns: &NamespaceId,
    offset: Offset,
    stamp: Stamp,
    header: &BroadcastHeader<'_>,
    payload: Bytes,
) -> Message {
    let is_broadcast = header.flags & BroadcastFlags::Broadcast as u8 != 0;
    // Connection state recovery puts its offset among the excepted rooms.
    let except = header.except.iter().filter(|room| !room.starts_with(RESERVED));
    Message {
        offset,
        stamp,
        arrival: stamp,
        rooms: room_keys(ns, &header.rooms),
        except: except.map(|room| ns.room(room).0).collect(),
        sender: header.socket.filter(|_| is_broadcast).map_or(0, client_hash),
        kind: header.kind,
        attachments: header.attachments.clone(),
        payload,
    }
    .sorted()
}
