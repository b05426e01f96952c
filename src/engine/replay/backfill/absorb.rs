//! Logs the messages that a backfill has fetched, and gives connected clients what they have missed.
//!
//! A message or a loss from a third server's log gates its origin for the clients that may lack it, until their own round has brought the
//! rest: see [`proof`](crate::engine::replay::session::proof).

use std::sync::Arc;

use tokio::task::yield_now;

use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, PeerSlot, RoomKey};
use crate::engine::replay::Replay;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::log::Message;
use crate::engine::replay::log::emitters::{Continuity, Summary};
use crate::engine::replay::log::offset::Offset;
use crate::engine::replay::session::catch_up::form;
use crate::engine::replay::session::proof::Relayed;
use crate::engine::replay::session::verdict::{Incomplete, Loss};
use crate::engine::replay::{State, instance_of};
use crate::peers::peer::Peer;

/// How many fetched messages are logged while the lock is held.
const MESSAGES_PER_TURN: usize = 256;

/// Which messages a response has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Selection {
    /// Those of some rooms, in the log of this server.
    Rooms(InstanceId),
    /// For each emitter, all after the newest one that this server had.
    Journals,
}

impl Replay {
    /// Takes messages with their ages in milliseconds.
    pub(in crate::engine::replay) async fn absorb(
        &self,
        mut messages: Vec<(Message, u32)>,
        selection: Selection,
    ) {
        messages.sort_by_key(|(message, _)| message.offset);
        let received = self.with_state(|_, now| now);
        let received_ms = self.log_time_ms();
        let mut messages = messages.into_iter().peekable();
        while messages.peek().is_some() {
            self.with_state(|state, _| {
                for (message, age_ms) in messages.by_ref().take(MESSAGES_PER_TURN) {
                    let arrival = message.offset.stamp().unwrap_or(match message.arrival {
                        // Older servers do not send it.
                        Stamp::ZERO => received.minus_us(u64::from(age_ms) * 1000),
                        arrival => arrival,
                    });
                    self.absorb_one(
                        state,
                        Message { arrival, ..message }.sorted(),
                        received_ms - i64::from(age_ms),
                        selection,
                    );
                }
                state.log.evict();
            });
            yield_now().await;
        }
    }

    /// Repairs the holes that the summaries of another server reveal.
    pub(in crate::engine::replay) fn compare_emitters(&self, summaries: &[Summary]) {
        self.with_state(|state, now| {
            let holes =
                summaries.iter().filter(|it| state.emitters.learn(it)).map(|it| it.newest.origin).collect();
            self.repair(state, holes);
            let refuted = summaries.iter().filter(|it| state.emitters.is_refuted_by(it));
            if let Some(oldest) = refuted.map(|summary| summary.first_arrival).min() {
                self.revoke_coverage(state, oldest, now);
            }
        });
    }

    /// Gates some emitters for all clients, until a backfill has fetched their earlier messages.
    pub(in crate::engine::replay) fn repair(&self, state: &mut State, origins: HashSet<InstanceId>) {
        if origins.is_empty() {
            return;
        }
        state.log.whole_after = state.clock.now(self.router.clock.now_us());
        // With no server to ask, a gate would only let the emitter's commands overtake its messages.
        if state.ledger.alive().next().is_none() && self.router.peers().is_empty() {
            return;
        }
        let origins = Arc::new(origins);
        for id in state.sessions.ids() {
            self.with_session(state, id, |session, cx| session.hold_origins(&origins, cx));
        }
    }

    /// The positions of clients have passed emitter messages from `oldest` on, which a separate cluster had accepted. Connected clients get
    /// them now, unless they may have expired.
    fn revoke_coverage(&self, state: &mut State, oldest: Stamp, now: Stamp) {
        state.ledger.horizon.lost_until = now;
        if now.us_since(oldest) > self.time_us() / 2 {
            self.report_gap(state);
        }
    }

    /// Gates the clients that may lack what the log of the server `from` has dropped. Their own round judges the loss.
    pub(in crate::engine::replay) fn hold_for_losses(
        &self,
        state: &mut State,
        from: InstanceId,
        losses: &[(RoomKey, Loss)],
    ) {
        for &(room, Loss { stamp, offset, reason }) in losses {
            if let Some(offset) = offset.filter(|it| state.is_relayed(*it, from)) {
                let was_logged = state.log.has_reached(room, offset);
                self.hold_members(state, &[room.0], Relayed { offset, is_loss: true, was_logged });
            } else if offset.is_none()
                && matches!(reason, Incomplete::Evicted | Incomplete::Expired)
                && stamp > state.rounds.settled()
                && state.rounds.is_repairing(&state.ledger)
            {
                // No cursor can cover a record without an origin, so no round is needed to judge it.
                self.report_before(state, &[room.0], Loss { stamp, offset, reason }, |_| true);
            }
        }
    }

    /// A server has not confirmed in time that it knows of new rooms. Its messages to these wait, so that they overtake no earlier ones.
    pub(in crate::engine) fn on_unordered(&self, from: &Peer) {
        if !self.is_enabled() || from.slot == PeerSlot::EMITTER {
            return;
        }
        let (state, origin) = (&mut *self.state.lock(), instance_of(from));
        let origins = Arc::new(HashSet::from_iter(origin.origins()));
        for id in state.sessions.in_rounds() {
            self.with_session(state, id, |session, _| session.hold_unproven(origin, &origins));
        }
    }

    fn hold_members(&self, state: &mut State, rooms: &[u64], relayed: Relayed) {
        let ids = state.sessions.members_where(rooms, |session| session.is_at_risk(rooms, relayed));
        if ids.is_empty() {
            return;
        }
        let origin = relayed.offset.origin;
        let origins = Arc::new(HashSet::from_iter(origin.origins()));
        for id in ids {
            self.with_session(state, id, |session, cx| session.hold_origins(&origins, cx));
        }
    }

    fn absorb_one(&self, state: &mut State, message: Message, at_ms: i64, selection: Selection) {
        let is_next = selection == Selection::Journals
            && state.emitters.accept(message.offset, 0, message.arrival) == Continuity::Next;
        let has_dropped = !is_next && state.log.has_dropped(&message);
        if let Selection::Rooms(from) = selection
            && state.is_relayed(message.offset, from)
            && !state.log.contains(&message)
        {
            let relayed = Relayed { offset: message.offset, is_loss: has_dropped, was_logged: has_dropped };
            self.hold_members(state, &message.rooms, relayed);
        }
        if has_dropped {
            return;
        }
        let (entry, is_new) = state.log.add(message, at_ms);
        if is_next {
            state.emitters.journal(&entry);
        }
        if !is_new {
            return;
        }
        let message = &entry.message;
        for id in state.sessions.members_where(&message.rooms, |session| session.lacks(message)) {
            self.with_session(state, id, |session, cx| {
                if session.check_readable(message, cx)
                    && form(message, session.version).is_some_and(|event| !session.send_live(event))
                {
                    session.hold(message.offset, cx);
                }
            });
        }
    }
}

impl State {
    /// Whether a message is of a server other than `from` and this one. The messages of emitters are compared by their numbers instead.
    fn is_relayed(&self, offset: Offset, from: InstanceId) -> bool {
        let is_of = |id: &InstanceId| offset.origin == *id || offset.origin == id.event_origin();
        offset.stamp().is_some() && ![from, self.own].iter().any(is_of)
    }
}
