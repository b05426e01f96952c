//! Logs the messages that a backfill has fetched, and gives connected clients what they have missed.

use std::sync::Arc;

use tokio::task::yield_now;

use super::State;
use super::catch_up::form;
use super::clock::Stamp;
use super::emitters::{Continuity, Summary};
use super::log::Message;
use crate::base::hash::HashSet;
use crate::base::ids::InstanceId;
use crate::engine::replay::Replay;

/// How many fetched messages are logged while the lock is held.
const MESSAGES_PER_TURN: usize = 256;

/// Which messages a response has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    /// Those of some rooms.
    Rooms,
    /// For each emitter, all after the newest one that this server had.
    Journals,
}

impl Replay {
    /// Takes messages with their ages in milliseconds.
    pub(super) async fn absorb(&self, mut messages: Vec<(Message, u32)>, selection: Selection) {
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
                        Message { arrival, ..message },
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
    pub(super) fn compare_emitters(&self, summaries: &[Summary]) {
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
    pub(super) fn repair(&self, state: &mut State, origins: HashSet<InstanceId>) {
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

    fn absorb_one(&self, state: &mut State, message: Message, at_ms: i64, selection: Selection) {
        let is_next = selection == Selection::Journals
            && state.emitters.accept(message.offset, 0, message.arrival) == Continuity::Next;
        if !is_next && state.log.has_dropped(&message) {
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
        let lacking = state.sessions.members_for(message).filter(|(_, session)| session.lacks(message));
        let mut lacking: Vec<_> = lacking.map(|(id, _)| id).collect();
        lacking.sort_unstable();
        lacking.dedup();
        for id in lacking {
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
