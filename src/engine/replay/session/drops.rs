//! Tells connected clients of messages that they will never get: those that a server has dropped, and those that it may not have received.
//!
//! Invariant: the report precedes every later message and position on the connection, or else marked tickets do, and the horizon covers the loss.

use super::verdict::{Incomplete, Loss};
use super::{Room, SessionState};
use crate::base::hash::HashSet;
#[cfg(feature = "bridge")]
use crate::base::ids::NamespaceId;
use crate::base::ids::RoomKey;
use crate::engine::replay::Replay;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::timers::Timer;
use crate::engine::replay::{SessionId, State};
#[cfg(feature = "bridge")]
use crate::engine::replay::{backfill::exchange::Kind, room_keys};
#[cfg(feature = "bridge")]
use crate::quic::wire::extensions::Extension;

/// The most rooms in one report to another server.
#[cfg(feature = "bridge")]
const ROOMS_PER_REQUEST: usize = 16_384;
/// A link notices a clock jump within this time, in microseconds. A link that is silent for longer has ended.
const JUMP_NOTICED_US: u64 = 5_000_000;

impl Replay {
    /// This server could not send a broadcast, which only its own clients have got.
    #[cfg(feature = "bridge")]
    pub(crate) fn on_unsent(&self, ns: &NamespaceId, rooms: &[&str]) {
        self.record_own_unkept(ns, rooms);
        let keys = room_keys(ns, rooms);
        for peer in self.router.peers().iter().filter(|peer| peer.knows(Extension::Substitute)) {
            for rooms in keys.chunks(ROOMS_PER_REQUEST) {
                drop(self.request(peer, Kind::Unsent(rooms.to_vec())));
            }
        }
    }

    /// An adapter that delivers by itself could not read a broadcast. Later messages may be on their way to its clients already.
    #[cfg(feature = "bridge")]
    pub(crate) fn on_unreadable(&self, ns: &NamespaceId, rooms: &[&str]) {
        if self.is_enabled() {
            let state = &mut *self.state.lock();
            let rooms = room_keys(ns, rooms);
            state.add_loss(&rooms, Incomplete::Lost, self.router.clock.now_us());
            self.report_drop(state, &rooms, Incomplete::Lost, |_| true);
        }
    }

    /// Another server could not send a broadcast to these rooms. Such messages are too large to be frequent, so there is no rate limit,
    /// which would involve the clients of all other rooms.
    pub(in crate::engine::replay) fn report_unkept(&self, state: &mut State, rooms: &[u64]) {
        if self.is_enabled() {
            state.add_loss(rooms, Incomplete::Unkept, self.router.clock.now_us());
            let ids = state.sessions.members_where(rooms, |_| true);
            self.report_to(state, ids, rooms, Incomplete::Unkept);
        }
    }

    /// Notifies every client that messages were lost.
    pub(in crate::engine::replay) fn report_gap(&self, state: &mut State) {
        self.report_gap_until(state, Stamp(u64::MAX));
        if state.has_unreported_gap {
            self.mark_tickets(state, state.sessions.ids());
        }
    }

    /// Sends the report that the rate limit has delayed. The horizon covers that gap, so a client that has first joined later lacks nothing.
    pub(in crate::engine::replay) fn report_delayed_gap(&self, state: &mut State) {
        self.report_gap_until(state, state.ledger.horizon.lost_until);
    }

    fn report_gap_until(&self, state: &mut State, until: Stamp) {
        state.log.whole_after = state.clock.next(self.router.clock.now_us());
        if !self.may_report(state) {
            return;
        }
        for id in state.sessions.ids() {
            self.with_session(state, id, |session, cx| {
                if session.rooms.values().any(|room| room.is_marked || room.range.since <= until) {
                    session.report_gap(Incomplete::Lost, cx);
                }
            });
        }
    }

    fn mark_tickets(&self, state: &mut State, ids: Vec<SessionId>) {
        for id in ids {
            if state.sessions.get_mut(id).is_some_and(|it| it.rooms.values().any(|room| !room.is_marked)) {
                self.with_session(state, id, SessionState::mark_tickets);
            }
        }
    }

    /// Notifies the members of some rooms for which a message was dropped.
    pub(in crate::engine::replay) fn report_drop(
        &self,
        state: &mut State,
        rooms: &[u64],
        reason: Incomplete,
        is_dropped: impl Fn(&SessionState) -> bool,
    ) {
        let ids = state.sessions.members_where(rooms, is_dropped);
        if ids.is_empty() {
            return;
        }
        if state.has_unreported_gap {
            self.report_gap_until(state, Stamp(u64::MAX));
        } else if self.may_report(state) {
            return self.report_to(state, ids, rooms, reason);
        }
        if state.has_unreported_gap {
            self.mark_tickets(state, ids);
        }
    }

    fn report_to(&self, state: &mut State, ids: Vec<SessionId>, rooms: &[u64], reason: Incomplete) {
        let rooms: HashSet<_> = rooms.iter().copied().map(RoomKey).collect();
        for id in ids {
            self.with_session(state, id, |session, cx| {
                session.report_loss(reason, |key, _| rooms.contains(&key), cx)
            });
        }
    }

    /// Reports the drop of a message from the past, to sorted rooms. It needs no rate limit, because a client that has been told since its
    /// stamp is not told again.
    pub(in crate::engine::replay) fn report_before(
        &self,
        state: &mut State,
        rooms: &[u64],
        loss: Loss,
        is_dropped: impl Fn(&SessionState) -> bool,
    ) {
        let is_affected = |key: RoomKey, room: &Room| {
            rooms.binary_search(&key.0).is_ok() && room.proof.told.max(room.range.since) < loss.stamp
        };
        for id in state.sessions.members_where(rooms, is_dropped) {
            self.with_session(state, id, |session, cx| session.report_loss(loss.reason, is_affected, cx));
        }
    }

    /// A clock has jumped. Until a link notices that, the other server misdates joins here, and omits the broadcasts just after them. A room that is
    /// already marked for that gets its one report when it goes live.
    pub(in crate::engine::replay) fn report_misdated_joins(&self, state: &mut State, now: Stamp) {
        let is_recent = |_, room: &Room| {
            !room.is_resumed
                && !room.is_join_misdated
                && !room.proof.has_holes()
                && now.us_since(room.joined.max(room.range.since)) < JUMP_NOTICED_US
        };
        for id in state.sessions.ids() {
            self.with_session(state, id, |session, cx| session.report_loss(Incomplete::Lost, is_recent, cx));
        }
    }

    /// The others give up on a server that stalls for the resume window. If they end before it wakes, nobody tells it of the gap.
    pub(in crate::engine::replay) fn check_stall(&self, state: &mut State, now: Stamp) {
        let stalled = self.router.clock.active.stalled_for();
        let stall = stalled.saturating_sub(std::mem::replace(&mut state.stalled, stalled));
        if stall >= self.link.resume_window && state.ledger.alive().next().is_some() {
            state.ledger.horizon.lost_until = now;
            self.report_gap(state);
        }
    }

    /// Limits the reports to one a second. Otherwise the driver notifies the clients of all rooms at the end of that second.
    fn may_report(&self, state: &mut State) -> bool {
        state.has_unreported_gap = !state.timers.fire(Timer::GapReport, self.router.clock.now_ms());
        if state.has_unreported_gap {
            // A client that leaves before the report has a cursor beyond the lost messages.
            state.ledger.horizon.lost_until = state.clock.next(self.router.clock.now_us());
        }
        !state.has_unreported_gap
    }
}
