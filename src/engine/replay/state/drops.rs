//! Tells connected clients of messages that they will never get: those that a server has dropped, and those that it may not have received (pure).
//!
//! Invariant: the report precedes every later message and position on the connection, or else marked tickets do, and the horizon covers the loss.

use std::time::Duration;

use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, RoomKey};
use crate::engine::replay::backfill::rounds::Input;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::Cause;
use crate::engine::replay::room_id::RoomId;
use crate::engine::replay::session::needs::Need;
use crate::engine::replay::session::{Room, SessionState};
use crate::engine::replay::timers::Timer;
use crate::engine::replay::verdict::{Incomplete, Loss};
use crate::engine::replay::{ReplayState, SessionId};

/// A link notices a clock jump within this time, in microseconds. A link that is silent for longer has ended.
const JUMP_NOTICED_US: u64 = 5_000_000;

impl ReplayState {
    /// Another server could not send a broadcast to these rooms. Such messages are too large to be frequent, so there is no rate limit,
    /// which would involve the clients of all other rooms.
    pub(crate) fn report_unkept(&mut self, rooms: &[u64]) {
        self.add_loss(rooms, Incomplete::Unkept);
        let ids = self.sessions.members_where(rooms, |_| true);
        self.report_to(ids, rooms, Incomplete::Unkept);
    }

    /// An emitter's messages were lost. It has no log from which a client that is away could get them.
    pub(crate) fn note_emitter_gap(&mut self, emitter: InstanceId) {
        self.record_now(Cause::EmitterGap, &[emitter]);
        self.apply(Input::Checkpoint);
    }

    /// Notifies every client that messages were lost.
    pub(crate) fn report_gap(&mut self) {
        self.report_gap_until(Stamp(u64::MAX));
        if self.has_unreported_gap {
            self.mark_tickets(self.sessions.ids());
        }
    }

    /// Sends the report that the rate limit has delayed. The horizon covers that gap, so a client that has first joined later lacks nothing.
    pub(crate) fn report_delayed_gap(&mut self) {
        self.report_gap_until(self.ledger.horizon().lost_until);
    }

    fn report_gap_until(&mut self, until: Stamp) {
        self.log.whole_after = self.next_stamp();
        if !self.may_report() {
            return;
        }
        for id in self.sessions.ids() {
            self.with_session(id, |session, cx| {
                if session.rooms.values().any(|room| room.is_marked || room.range.since <= until) {
                    session.report_gap(Incomplete::Lost, cx);
                }
            });
        }
    }

    fn mark_tickets(&mut self, ids: Vec<SessionId>) {
        for id in ids {
            if self.sessions.get_mut(id).is_some_and(|it| it.rooms.values().any(|room| !room.is_marked)) {
                self.with_session(id, SessionState::mark_tickets);
            }
        }
    }

    /// Notifies the members of some rooms for which a message was dropped.
    pub(crate) fn report_drop(
        &mut self,
        rooms: &[u64],
        reason: Incomplete,
        is_dropped: impl Fn(&SessionState) -> bool,
    ) {
        let ids = self.sessions.members_where(rooms, is_dropped);
        if ids.is_empty() {
            return;
        }
        self.record_now(Cause::Undeliverable, &[]);
        if self.has_unreported_gap {
            self.report_gap_until(Stamp(u64::MAX));
        } else if self.may_report() {
            return self.report_to(ids, rooms, reason);
        }
        if self.has_unreported_gap {
            self.mark_tickets(ids);
        }
    }

    fn report_to(&mut self, ids: Vec<SessionId>, rooms: &[u64], reason: Incomplete) {
        let rooms: HashSet<_> = rooms.iter().copied().map(RoomKey).collect();
        for id in ids {
            self.with_session(id, |session, cx| {
                session.report_loss(reason, |id, _| rooms.contains(&id.key), cx)
            });
        }
    }

    /// Reports the drop of a message from the past, to sorted rooms. It needs no rate limit, because a client that has been told since its
    /// stamp is not told again.
    pub(crate) fn report_before(
        &mut self,
        rooms: &[u64],
        loss: Loss,
        is_dropped: impl Fn(&SessionState) -> bool,
    ) {
        let is_affected = |id: RoomId, room: &Room| {
            rooms.binary_search(&id.key.0).is_ok()
                && room.proof.reported_at.max(room.range.since) < loss.stamp
        };
        for id in self.sessions.members_where(rooms, is_dropped) {
            self.with_session(id, |session, cx| session.report_loss(loss.reason, is_affected, cx));
        }
    }

    /// A clock has jumped. Until a link notices that, the other server takes joins here for later than they were, and omits the broadcasts
    /// just after them. A room that is already marked for that gets its one report when it goes live.
    pub(crate) fn on_clock_jump(&mut self, peer: InstanceId) {
        let now = self.now();
        self.ledger.record(Cause::ClockJump, &[peer], now);
        let is_recent = |_, room: &Room| {
            !room.is_resumed
                && !room.has_join_at_clock_jump
                && !room.proof.has_holes()
                && now.us_since(room.joined.max(room.range.since)) < JUMP_NOTICED_US
        };
        for id in self.sessions.ids() {
            self.with_session(id, |session, cx| session.report_loss(Incomplete::Lost, is_recent, cx));
        }
        self.apply(Input::Request(Need::Replay));
    }

    /// The others give up on a server that stalls for the resume window. If they end before it wakes, nobody tells it of the gap.
    /// `stalled` is the total of all stalls.
    pub(crate) fn check_stall(&mut self, stalled: Duration, now: Stamp) {
        let stall = stalled.saturating_sub(std::mem::replace(&mut self.stalled, stalled));
        if stall >= self.settings.resume_window && self.ledger.alive().next().is_some() {
            self.ledger.record(Cause::Stall, &[], now);
            self.report_gap();
        }
    }

    /// Limits the reports to one a second. Otherwise the driver notifies the clients of all rooms at the end of that second.
    fn may_report(&mut self) -> bool {
        self.has_unreported_gap = !self.timers.fire(Timer::GapReport, self.time.ms);
        if self.has_unreported_gap {
            // A client that leaves before the report has a cursor beyond the lost messages.
            self.record_now(Cause::FrequentLosses, &[]);
        }
        !self.has_unreported_gap
    }
}
