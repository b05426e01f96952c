//! Decides which messages a client with replay gets, and applies backpressure when its buffer is full (pure).

use std::sync::Arc;

use socketioxide_core::Value;

use super::exclusion::Exclusion;
use super::needs::Need;
use super::proof::{Relayed, Route};
use super::{Room, SessionState, Stage};
use crate::base::hash::HashSet;
use crate::base::ids::InstanceId;
use crate::engine::replay::Context;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::Cause;
use crate::engine::replay::log::{List, Message};
use crate::engine::replay::offset::Offset;
use crate::engine::replay::range::Floor;
use crate::engine::replay::room_id::{Named, RoomId};
use crate::engine::replay::verdict::{Incomplete, Missing};
use crate::quic::wire::PayloadKind;
use crate::quic::wire::events::is_envelope;

/// The decision on a live message for one client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The client is in none of its rooms as far as replay knows, so it gets no offset.
    Plain,
    /// The client gets it with its offset, unless it joined after the message was emitted.
    IfJoined,
    /// The client gets it with its offset. Its membership is older than the message.
    Always,
    /// The client has the message, or gets it from the log later.
    Held,
}

impl SessionState {
    /// Decides on a live message for which the adapter has selected this client. `is_late` is whether it may be older than a join.
    pub(crate) fn admit(&self, message: &Message, is_late: bool) -> Admission {
        // The adapter knows only the rooms that the client is in now.
        if self.gap_end.is_some_and(|end| message.stamp < end)
            && self.exclusion(message) == Exclusion::Certain
            && message.named().among(&self.rooms).next().is_some()
        {
            return Admission::Held;
        }
        let mut admission = Admission::Plain;
        for (_, room) in message.named().among(&self.rooms) {
            if room.range.is_claimed(message.offset) {
                return Admission::Held;
            }
            let is_too_old = is_late && !message.is_readable_in(&room.range);
            admission = match admission {
                Admission::Always => Admission::Always,
                _ if !room.proof.holds(message.offset.origin) && room.is_resumed && !is_too_old => {
                    Admission::Always
                }
                // Just after a jump of this server's clock, the adapter overestimates the age of a message.
                _ if !room.proof.holds(message.offset.origin) && message.stamp >= room.range.since => {
                    Admission::Always
                }
                _ if !room.proof.holds(message.offset.origin) && !room.is_resumed => Admission::IfJoined,
                Admission::IfJoined => Admission::IfJoined,
                Admission::Plain | Admission::Held => Admission::Held,
            };
        }
        admission
    }

    /// Whether a join command covers a message that was emitted before it was executed. A backfill may have fetched that message too early for
    /// this client, so it also gets the copy from the origin, and drops a duplicate.
    pub(super) fn needs_repeat(&self, message: &Message) -> bool {
        let is_covered = |room: &Room| {
            room.range.since < room.joined
                && (room.range.first_readable()..=room.joined).contains(&message.stamp)
        };
        message.named().among(&self.rooms).any(|(_, room)| is_covered(room))
    }

    /// Sends a live message. Returns false if the client's buffer is full: then the caller has to [`hold`](Self::hold).
    pub(crate) fn send_live(&mut self, event: Value) -> bool {
        (self.connected_ms.is_none() || self.flush()) && self.target.send(event, false)
    }

    /// Whether the client should have received a message live that a backfill has fetched only now.
    pub(crate) fn lacks(&self, message: &Message) -> bool {
        let is_lacking = |room: &Room| {
            let is_checked =
                room.stage == Stage::Live && message.offset.stamp().is_some_and(|it| it <= self.position);
            !room.proof.holds(message.offset.origin)
                && message.is_readable_in(&room.range)
                && !is_checked
                && !room.range.had_at_connect(message.offset, message.arrival)
        };
        let mut rooms = message.named().among(&self.rooms).map(|(_, room)| room);
        self.connected_ms.is_some() && rooms.any(is_lacking) && self.is_addressed(message)
    }

    /// Whether one of these sorted rooms needs [`hold_origins`](Self::hold_origins) before this server logs something that was relayed.
    pub(crate) fn is_at_risk(&self, rooms: &[u64], relayed: Relayed) -> bool {
        Named::by_keys(rooms)
            .among(&self.rooms)
            .any(|(_, room)| room.proof.is_at_risk(&room.range, self.position_in(room), relayed))
    }

    /// The position of a room on this connection.
    pub(super) fn position_in(&self, room: &Room) -> Stamp {
        if room.stage == Stage::Live { self.position } else { Stamp::ZERO }
    }

    /// Whether the client's parser may be able to read an event.
    pub(crate) fn can_read(&self, kind: PayloadKind, payload: &[u8]) -> bool {
        kind == self.target.kind() && (self.target.opens_envelopes() || !is_envelope(kind, payload))
    }

    /// Notifies the client instead of sending a message that it cannot read. Returns whether it can.
    pub(crate) fn check_readable(&mut self, message: &Message, cx: &Context<'_>) -> bool {
        let is_readable = self.can_read(message.kind, &message.payload);
        if !is_readable {
            self.cause = Some(Cause::Undeliverable);
            self.report_loss(Incomplete::Lost, |key, _| message.named().contains(key), cx);
        }
        is_readable
    }

    /// Whether the client has certainly received a multi-room message through one of its rooms. In doubt it is sent, and the client drops a
    /// duplicate.
    pub(super) fn has_through_any_room(&self, message: &Message, cx: &Context<'_>) -> bool {
        let (offset, local) = (message.offset, self.target.local_origin());
        // An adapter that delivers by itself selects the clients later, when this one may have left the room.
        let may_be_queued = local.is_some() && self.gap_end.is_some_and(|end| message.stamp >= end);
        let has = |key: RoomId| match self.rooms.get(&key).filter(|_| !self.claims.contains_key(&key)) {
            Some(room) => {
                let awaits_local =
                    local == Some(offset.origin) && room.catch_up.as_ref().is_some_and(|it| it.awaits_local);
                let was_passed = !room.proof.holds(offset.origin) && !awaits_local;
                // The state from an earlier connection may have passed the message in an incomplete replay.
                let is_certain = !(may_be_queued || room.range.had_at_connect(offset, message.arrival));
                // A join has the stamp of the message before it, if the clock has not advanced.
                is_certain
                    && !room.proof.has_holes()
                    && room.range.since.max(room.joined) < message.stamp
                    && (was_passed || room.range.has(offset, message.arrival))
            }
            None => false,
        };
        let is_intact = |key: &RoomId| {
            message.stamp > cx.ledger.horizon().lost_until
                && cx.log.losses(key.key).all(|loss| loss.stamp < message.stamp)
        };
        let joined = message.named().among(&self.rooms).map(|(key, _)| key);
        message.rooms.len() > 1 && joined.filter(is_intact).any(has)
    }

    /// Makes every reconnect incomplete until [`report_gap`](Self::report_gap). The client's cursor passes the gap meanwhile, and this server
    /// may crash before any other has heard of it.
    pub(crate) fn mark_tickets(&mut self, cx: &Context<'_>) {
        if !self.is_prefetch {
            self.set_marks(true, cx);
            self.flush();
        }
    }

    fn set_marks(&mut self, is_marked: bool, cx: &Context<'_>) {
        for room in self.rooms.values_mut().filter(|room| room.is_marked != is_marked) {
            room.is_marked = is_marked;
            if room.has_ticket {
                self.control.renewed.insert(room.name.clone(), cx.ticket(&self.ns, room, &self.past));
            }
        }
    }

    /// Notifies the client that messages for all its rooms may have been lost on their way to it.
    pub(crate) fn report_gap(&mut self, reason: Incomplete, cx: &Context<'_>) {
        self.expire_claims(u64::MAX, cx);
        self.set_marks(false, cx);
        self.report_loss(reason, |_, _| true, cx);
    }

    /// The same for some of its rooms. A room that waits for `rejoin` keeps its old state, so its replay finds the loss.
    pub(crate) fn report_loss(
        &mut self,
        reason: Incomplete,
        is_affected: impl Fn(RoomId, &Room) -> bool,
        cx: &Context<'_>,
    ) {
        for (_, room) in
            self.rooms.iter_mut().filter(|(key, room)| room.has_ticket && is_affected(**key, room))
        {
            room.proof.reported_at = cx.now;
            if self.is_prefetch {
                continue;
            }
            if let Some(catch_up) = &mut room.catch_up {
                catch_up.review.finding.report(reason, cx.now);
            }
            cx.give_verdict(&mut self.control, &room.name, Some(reason));
        }
        self.flush();
    }

    /// Tells the client "lost" in these sorted rooms, and in all of its own if one is its id.
    pub(crate) fn report_rooms(&mut self, rooms: &[u64], cx: &Context<'_>) {
        let is_named = self.own_keys.iter().any(|id| rooms.binary_search(id).is_ok());
        self.report_loss(Incomplete::Lost, |key, _| is_named || rooms.binary_search(&key.key.0).is_ok(), cx);
    }

    /// Backpressure: gates all rooms from the message `first` on. The client catches up from the log when it reads again.
    pub(crate) fn hold(&mut self, first: Offset, cx: &Context<'_>) {
        self.expire_claims(u64::MAX, cx);
        self.suspend(cx, |room| {
            if room.proof.is_closed() {
                return false;
            }
            room.proof.close_before(&mut room.range, first);
            room.catch_up.get_or_insert_default().review.missing = Missing::AnyOrigin;
            true
        });
    }

    /// Like [`hold`](Self::hold), but only for the origin of `first`. An adapter that delivers by itself goes on sending its own messages.
    #[cfg(feature = "bridge")]
    pub(super) fn hold_origin_from(&mut self, first: Offset, cx: &Context<'_>) {
        let origins = Arc::new(HashSet::from_iter([first.origin, first.origin.late_origin()]));
        self.expire_claims(u64::MAX, cx);
        self.suspend(cx, |room| {
            room.proof.rewind(&mut room.range, first);
            room.proof.hold(&origins);
            room.catch_up.get_or_insert_default().review.missing = Missing::AnyOrigin;
            true
        });
    }

    /// Gates all rooms for some origins, until a backfill has brought their earlier messages.
    pub(crate) fn hold_origins(&mut self, origins: &Arc<HashSet<InstanceId>>, cx: &Context<'_>) {
        self.suspend(cx, |room| {
            if matches!(room.stage, Stage::Unredeemed(_)) {
                return false;
            }
            room.hold_origins(origins);
            true
        });
    }

    /// The same for the rooms that a server may not have heard of. They are not live on the client yet.
    pub(crate) fn hold_unconfirmed(&mut self, server: InstanceId, origins: &Arc<HashSet<InstanceId>>) {
        let is_announced = |room: &Room| matches!(room.stage, Stage::Due | Stage::Requested(_));
        for room in self
            .rooms
            .values_mut()
            .filter(|room| is_announced(room) && room.proof.route(server) == Route::Unconfirmed)
        {
            room.hold_origins(origins);
            room.stage = Stage::Due;
            self.need = Some(Need::Replay);
        }
    }

    /// Requests a backfill for the rooms in which `gate` has begun a catch-up and returned true.
    fn suspend(&mut self, cx: &Context<'_>, gate: impl Fn(&mut Room) -> bool) {
        let local = self.target.local_origin();
        // The client must no longer treat these rooms as live.
        self.control.live.clear();
        self.control.position = None;
        self.control.emitters = None;
        for (key, room) in &mut self.rooms {
            room.follow_log(key.key, cx.log, local);
            if !gate(room) {
                continue;
            }
            if room.stage == Stage::Live {
                room.range.position = room.range.position.max(self.position);
            }
            if room.stage != Stage::Joining {
                room.stage = Stage::Due;
            }
            self.control.progress.entry(room.name.clone()).or_default();
        }
        self.need = Some(Need::Replay);
    }

    /// Moves the client's cursor past the messages that excluded it. Otherwise a replay after it has left a room would send them.
    pub(super) fn pass_excepted(&mut self, cx: &Context<'_>) {
        if cx.log.last_except <= self.position {
            return;
        }
        let is_caught_up = |room: &Room| room.has_ticket && room.catch_up.is_none();
        for (key, room) in self.rooms.iter_mut().filter(|(_, room)| is_caught_up(room)) {
            let floor = Floor { servers: self.position.max(room.range.since), ..room.range.floor() };
            let excepts = |list: &List| {
                let mut after = list.after(room.range.cursor(list.origin), floor);
                after.rfind(|entry| !entry.message.except.is_empty()).map(|entry| entry.message.offset)
            };
            let passed: Vec<Offset> = cx.log.lists(key.key).iter().filter_map(excepts).collect();
            if !passed.is_empty() {
                passed.into_iter().for_each(|offset| room.proof.pass_live(&mut room.range, offset));
                self.control.progress.insert(room.name.clone(), room.range.sent.clone());
                self.control.live.extend((room.stage == Stage::Live).then(|| room.name.clone()));
            }
        }
    }
}
