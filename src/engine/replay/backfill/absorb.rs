//! Logs the messages that a backfill has fetched, and gives connected clients what they have missed (pure).
//!
//! A message or a loss from a third server's log gates its origin for the clients that may lack it, until their own round has brought the
//! rest: see [`proof`](crate::engine::replay::session::proof).

use std::sync::Arc;

use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, RoomKey};
use crate::engine::replay::ReplayState;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::log::Message;
use crate::engine::replay::log::emitters::Continuity;
use crate::engine::replay::offset::Offset;
use crate::engine::replay::session::catch_up::encode_for_client;
use crate::engine::replay::session::proof::Relayed;
use crate::engine::replay::verdict::{Incomplete, Loss};

/// Which messages a response has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Selection {
    /// Those of some rooms, in the log of this server.
    Rooms(InstanceId),
    /// For each emitter, all after the newest one that this server had.
    Journals,
}

impl ReplayState {
    /// Takes messages with their ages in milliseconds when they were `received`, which is a stamp and a time of the log.
    pub(super) fn absorb(
        &mut self,
        messages: impl Iterator<Item = (Message, u32)>,
        (received, received_ms): (Stamp, i64),
        selection: Selection,
    ) {
        for (message, age_ms) in messages {
            let arrival = message.offset.stamp().unwrap_or(match message.arrival {
                // Older servers do not send it.
                Stamp::ZERO => received.minus_us(u64::from(age_ms) * 1000),
                arrival => arrival,
            });
            self.absorb_one(
                Message { arrival, ..message }.sorted(),
                received_ms - i64::from(age_ms),
                selection,
            );
        }
        self.log.evict();
    }

    /// Gates the clients that may lack what the log of the server `from` has dropped. Their own round judges the loss.
    pub(super) fn hold_for_losses(&mut self, from: InstanceId, losses: &[(RoomKey, Loss)]) {
        for &(room, Loss { stamp, offset, reason }) in losses {
            if let Some(offset) = offset.filter(|it| self.is_relayed(*it, from)) {
                let was_logged = self.log.has_reached(room, offset);
                self.hold_members(&[room.0], Relayed { offset, is_loss: true, was_logged });
            } else if offset.is_none()
                && matches!(reason, Incomplete::Evicted | Incomplete::Expired)
                && stamp > self.rounds.position()
                && self.rounds.is_repairing(&self.ledger)
            {
                // No cursor can cover a record without an origin, so no round is needed to judge it.
                self.report_before(&[room.0], Loss { stamp, offset, reason }, |_| true);
            }
        }
    }

    fn hold_members(&mut self, rooms: &[u64], relayed: Relayed) {
        let ids = self.sessions.members_where(rooms, |session| session.is_at_risk(rooms, relayed));
        if ids.is_empty() {
            return;
        }
        let origin = relayed.offset.origin;
        let origins = Arc::new(HashSet::from_iter(origin.process_origins()));
        for id in ids {
            self.with_session(id, |session, cx| session.hold_origins(&origins, cx));
        }
    }

    fn absorb_one(&mut self, message: Message, at_ms: i64, selection: Selection) {
        self.hold_for_server(message.offset);
        let is_next = selection == Selection::Journals
            && self.emitters.accept(message.offset, 0, message.arrival) == Continuity::Next;
        let has_dropped = !is_next && self.log.has_dropped(&message);
        if let Selection::Rooms(from) = selection
            && self.is_relayed(message.offset, from)
            && !self.log.contains(&message)
        {
            let relayed = Relayed { offset: message.offset, is_loss: has_dropped, was_logged: has_dropped };
            self.hold_members(&message.rooms, relayed);
        }
        if has_dropped {
            return;
        }
        let (entry, is_new) = self.log.add(message, at_ms);
        if is_next {
            self.emitters.journal(&entry);
        }
        if !is_new {
            return;
        }
        let message = &entry.message;
        for id in self.sessions.members_where(&message.rooms, |session| session.lacks(message)) {
            self.with_session(id, |session, cx| {
                if session.check_readable(message, cx)
                    && encode_for_client(message, session.version)
                        .is_some_and(|event| !session.send_live(event))
                {
                    session.hold(message.offset, cx);
                }
            });
        }
    }

    /// Whether a message is of a server other than `from` and this one. The messages of emitters are compared by their numbers instead.
    fn is_relayed(&self, offset: Offset, from: InstanceId) -> bool {
        let is_of = |id: &InstanceId| offset.origin == *id || offset.origin == id.event_origin();
        offset.stamp().is_some() && ![from, self.own].iter().any(is_of)
    }
}
