//! The path of a Socket.IO broadcast through replay, whether it comes from this server or from another one.
//!
//! Invariant: a message is numbered, logged, delivered and queued for other servers under one lock. So each client gets the messages of an
//! origin in the order of their numbers, and gets each one either live or from the log.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use socketioxide_core::adapter::BroadcastFlags;

use super::clock::Stamp;
use super::log::{Digests, Message};
use super::offset::{Encoded, Offset};
use super::room_id::Digest;
use super::session::SessionState;
use super::verdict::Incomplete;
use super::{Gate, Replay, ReplayState, client_hash, room_keys};
use crate::base::ids::{NamespaceId, PeerSlot, RoomKey};
use crate::engine::fan_out::FanOut;
use crate::engine::router::{Copies, Receipt};
use crate::peers::peer::Peer;
use crate::quic::wire::events::check_encoded;
use crate::quic::wire::flags::{HAS_TRAILER, VOLATILE};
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

impl Replay {
    /// Emits a Socket.IO event: logs it, calls `deliver` for local clients, and sends it to other servers. `deliver` gets a gate if the
    /// message is logged.
    pub(crate) fn publish<T>(
        &self,
        publication: Publication<'_, '_>,
        deliver: impl FnOnce(Option<&mut Gate<'_>>) -> T,
    ) -> (T, Receipt) {
        let Publication { source, ns, route, header, payload, fan_out } = publication;
        self.router.taps.copy(None, header, payload);
        if is_replayable(header) {
            if self.is_enabled() && !matches!(source, Source::Unkept) {
                return self.publish_kept(&mut self.lock(), publication, deliver);
            }
            self.record_own_unkept(ns, &header.rooms);
        }
        fan_out.run(|| deliver(None), || self.router.emit(ns, route, header.clone(), payload))
    }

    pub(super) fn publish_kept<T>(
        &self,
        state: &mut ReplayState,
        Publication { source, ns, route, header, payload, fan_out }: Publication<'_, '_>,
        deliver: impl FnOnce(Option<&mut Gate<'_>>) -> T,
    ) -> (T, Receipt) {
        let encoded = Encoded { kind: header.kind, attachments: &header.attachments, payload };
        let offset = state.next_offset(source, self.router.config.is_emitter);
        let Some(wire) = encoded.with_trailer(offset) else {
            self.add_own_unkept(state, ns, &header.rooms);
            return fan_out.run(|| deliver(None), || self.router.emit(ns, route, header.clone(), payload));
        };
        let trailed = BroadcastHeader { flags: header.flags | HAS_TRAILER, ..header.clone() };
        let Some(stamp) = offset.stamp() else {
            state.note_emitted(offset);
            return (deliver(None), self.router.emit_copies(ns, route, trailed, &wire, Copies::Everywhere).0);
        };
        let message = message(ns, offset, stamp, header, Bytes::copy_from_slice(payload));
        let logged = state.log_message(message);
        let copies = if state.handover.is_draining { Copies::Everywhere } else { Copies::Two };
        let (delivered, (receipt, placement)) = fan_out.run(
            || state.deliver_logged(logged, None, deliver),
            || self.router.emit_copies(ns, route, trailed, &wire, copies),
        );
        state.ledger.note_copies(placement.replica, stamp);
        state.replicas.add(placement.responsive, offset.origin, stamp);
        state.note_activity();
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
        let has_trailer = header.flags & HAS_TRAILER != 0;
        let encoded = Encoded { kind: header.kind, attachments: &header.attachments, payload };
        let (offset, plain) = has_trailer.then(|| encoded.without_trailer()).flatten().unzip();
        let plain = plain.unwrap_or_else(|| payload.clone());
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
                    state.report_drop(&room_keys(&ns, &header.rooms), Incomplete::Lost, is_dropped);
                }
            });
            return deliver(&plain, None);
        };
        let mut state = self.lock();
        let mut message = message(&ns, offset, Stamp(offset.number), header, plain.clone());
        if offset.stamp().is_some() {
            state.note_stamped(&message, late_us.is_some());
        } else {
            let delay_us = late_us.map_or(0, |late_us| state.time.us.saturating_sub(late_us));
            let age_us = delay_us.saturating_add(from.burst.before_start_us());
            state.stamp_on_arrival(&mut message, age_us, || self.router.best_replica());
        }
        let logged = if from.slot == PeerSlot::EMITTER {
            state.log_from_emitter(message, || !self.router.peers().is_empty())
        } else {
            state.log_message(message)
        };
        state.deliver_logged(logged, late_us, |gate| deliver(&plain, gate))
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
        self.lock().add_loss(&room_keys(ns, rooms), Incomplete::Unkept);
    }

    /// The same for a broadcast of this server. A flush passes the record on, because no replica has the message.
    pub(super) fn record_own_unkept(&self, ns: &NamespaceId, rooms: &[&str]) {
        if self.is_enabled() {
            self.add_own_unkept(&mut self.lock(), ns, rooms)
        } else {
            self.record_unkept(ns, rooms)
        }
    }

    fn add_own_unkept(&self, state: &mut ReplayState, ns: &NamespaceId, rooms: &[&str]) {
        let stamp = state.add_loss(&room_keys(ns, rooms), Incomplete::Unkept);
        if !self.router.config.is_emitter {
            state.replicas.add(None, state.own, stamp);
        }
    }
}

/// Removes the offset that a sender with replay has appended, for a server that keeps no messages.
pub(crate) fn remove_trailer(header: &BroadcastHeader<'_>, payload: &mut Bytes) {
    let encoded = Encoded { kind: header.kind, attachments: &header.attachments, payload };
    if header.kind != PayloadKind::Native
        && header.flags & HAS_TRAILER != 0
        && let Some((_, plain)) = encoded.without_trailer()
    {
        *payload = plain;
    }
}

/// Whether a client could request the message later. Volatile messages and messages to a single socket are not logged.
pub(super) fn is_replayable(header: &BroadcastHeader<'_>) -> bool {
    let is_to_one = header.rooms.is_empty() && header.flags & BroadcastFlags::Broadcast as u8 == 0;
    header.flags & VOLATILE == 0 && header.server.is_none() && !is_to_one
}

pub(super) fn message(
    ns: &NamespaceId,
    offset: Offset,
    stamp: Stamp,
    header: &BroadcastHeader<'_>,
    payload: Bytes,
) -> Message {
    let is_broadcast = header.flags & BroadcastFlags::Broadcast as u8 != 0;
    // Connection state recovery puts its offset among the excepted rooms.
    let except = header.except.iter().filter(|room| !room.starts_with(RESERVED));
    let sender = header.socket.filter(|_| is_broadcast);
    let rooms = header.rooms.iter().copied().map(Some).chain(header.rooms.is_empty().then_some(None));
    let digests = Digests {
        rooms: rooms.map(|room| Digest::of(ns, room)).collect(),
        except: except.clone().map(|room| Digest::of(ns, Some(room))).collect(),
        sender: sender.map(|id| Digest::of(ns, Some(id))).unwrap_or_default(),
    };
    Message {
        offset,
        stamp,
        arrival: stamp,
        rooms: room_keys(ns, &header.rooms),
        except: except.map(|room| ns.room(room).0).collect(),
        sender: sender.map_or(0, client_hash),
        kind: header.kind,
        attachments: header.attachments.clone(),
        payload,
        digests,
    }
    .sorted()
}
