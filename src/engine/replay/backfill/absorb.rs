//! Logs the messages that a backfill has fetched, and gives connected clients those that they have missed (pure).
//!
//! Messages are numbered by their *origin*: a server, or an *emitter*, which only sends. A client's cursor has the last number that it got from
//! each origin, so it must get an origin's messages without a hole. A server's own log has all its recent messages, but any other log has only
//! those that were routed there. So a message from a third server's log is *relayed*, and *gates* its origin: the origin's messages are held
//! back from the clients that may need earlier ones, until their own backfill has asked every server.
//!
//! [`message_action`] and [`loss_action`] decide, and [`proof`](crate::engine::replay::session::proof) selects the clients.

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
    /// Those of some rooms, in the log of the given server.
    Rooms(InstanceId),
    /// For each emitter, all after the newest one that this server had. That sequence is the emitter's *journal*.
    Journals,
}

/// Where a fetched message comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// An emitter's journal, in which it follows the newest message here.
    NextInJournal,
    /// The log of a third server, and this server's log does not hold it.
    Relayed,
    /// Anything else: it is from its origin's log, of this server, already in this log, or of an emitter, whose numbers reveal a hole.
    Direct,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MessageAction {
    Log,
    LogAndJournal,
    GateThenLog,
    /// Discard the message, and gate the origin for the clients whose first join it may not know of.
    GateAsLoss,
    Discard,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LossAction {
    Gate(Offset),
    /// Tell the room's clients "incomplete" now.
    Report,
    /// Only the replays that have asked for this backfill judge it.
    None,
}

/// `is_past` is whether this server's log has already dropped the message, or a newer one of its origin.
fn message_action(source: Source, is_past: bool) -> MessageAction {
    match (source, is_past) {
        (Source::NextInJournal, _) => MessageAction::LogAndJournal,
        // Example: server A has crashed. B's log has A's message 9, and only C's has message 8.
        // Delivered at once, 9 would move a cursor past 8.
        (Source::Relayed, false) => MessageAction::GateThenLog,
        // Example: a client has just joined, and A did not know of the room yet. B's log has A's message 8, but this log has evicted A's 9,
        // and takes no older one. Without the gate, no backfill would judge that loss for the client.
        (Source::Relayed, true) => MessageAction::GateAsLoss,
        (Source::Direct, false) => MessageAction::Log,
        // Example: an emitter's message has expired here, and is then fetched from a server that got it later.
        // It would count as new, and connected clients would get it twice.
        (Source::Direct, true) => MessageAction::Discard,
    }
}

/// Decides on the record of messages that another server's log has dropped. While this server fetches the last messages of a server that has
/// ended, `repairs_after` is the position of its clients.
fn loss_action(loss: Loss, is_relayed: bool, repairs_after: Option<Stamp>) -> LossAction {
    let was_logged = matches!(loss.reason, Incomplete::Evicted | Incomplete::Expired);
    match loss.offset {
        // Example: B has evicted the only copy of crashed A's message 8, and still has 9.
        // Delivered at once, 9 would move a cursor past the loss. The client's own backfill judges it instead.
        Some(last) if is_relayed => LossAction::Gate(last),
        // Example: the same, but B has merged its records, so this one names no origin. There is no origin to gate, and no cursor can
        // show that a client has these messages. Without a report, its next position would pass them.
        None if was_logged && repairs_after.is_some_and(|position| loss.stamp > position) => {
            LossAction::Report
        }
        Some(_) | None => LossAction::None,
    }
}

impl ReplayState {
    /// Takes messages with their ages in milliseconds at `received_ms`, which is a time of the log.
    pub(super) fn absorb(
        &mut self,
        messages: impl Iterator<Item = (Message, u32)>,
        received_ms: i64,
        selection: Selection,
    ) {
        for (message, age_ms) in messages {
            let arrival = message.offset.stamp().unwrap_or(message.arrival);
            let message = Message { arrival, ..message }.sorted();
            self.absorb_one(message, received_ms - i64::from(age_ms), selection);
        }
        self.log.evict();
    }

    /// Takes the records of the messages that the log of the server `from` has dropped.
    pub(super) fn absorb_losses(&mut self, from: InstanceId, losses: &[(RoomKey, Loss)]) {
        let repairs_after = self.rounds.is_repairing(&self.ledger).then(|| self.rounds.position());
        for &(room, loss) in losses {
            let is_relayed = loss.offset.is_some_and(|last| self.is_relayed(last, from));
            match loss_action(loss, is_relayed, repairs_after) {
                LossAction::Gate(offset) => {
                    let was_logged = self.log.has_reached(room, offset);
                    self.gate_members(&[room.0], Relayed { offset, is_loss: true, was_logged });
                }
                LossAction::Report => self.report_before(&[room.0], loss, |_| true),
                LossAction::None => {}
            }
        }
    }

    fn absorb_one(&mut self, message: Message, at_ms: i64, selection: Selection) {
        let offset = message.offset;
        // An emitter's first message must not overtake the last ones of a server that it replaces.
        self.hold_for_server(offset);
        let source = match selection {
            // A journal has no holes, so the number of the previous message does not matter.
            Selection::Journals => match self.emitters.accept(offset, 0, message.arrival) {
                Continuity::Next => Source::NextInJournal,
                Continuity::Known(_) | Continuity::Hole => Source::Direct,
            },
            Selection::Rooms(from) if self.is_relayed(offset, from) && !self.log.contains(&message) => {
                Source::Relayed
            }
            Selection::Rooms(_) => Source::Direct,
        };
        let action = message_action(source, self.log.has_dropped(&message));
        match action {
            MessageAction::Log | MessageAction::LogAndJournal => {}
            MessageAction::GateThenLog => {
                self.gate_members(&message.rooms, Relayed { offset, is_loss: false, was_logged: false });
            }
            MessageAction::GateAsLoss => {
                return self
                    .gate_members(&message.rooms, Relayed { offset, is_loss: true, was_logged: true });
            }
            MessageAction::Discard => return,
        }
        let (entry, is_new) = self.log.add(message, at_ms);
        if action == MessageAction::LogAndJournal {
            self.emitters.journal(&entry);
        }
        if is_new {
            self.deliver_fetched(&entry.message);
        }
    }

    /// Sends a message to the connected clients that should have received it live. A client with a full buffer gets it from the log.
    fn deliver_fetched(&mut self, message: &Message) {
        for id in self.sessions.members_where(&message.rooms, |session| session.lacks(message)) {
            self.with_session(id, |session, cx| {
                if session.check_sendable(message, cx)
                    && encode_for_client(message).is_some_and(|event| !session.send_live(event))
                {
                    session.hold(message.offset, cx);
                }
            });
        }
    }

    fn gate_members(&mut self, rooms: &[u64], relayed: Relayed) {
        let ids = self.sessions.members_where(rooms, |session| session.is_at_risk(rooms, relayed));
        if ids.is_empty() {
            return;
        }
        let origins = Arc::new(HashSet::from_iter(relayed.offset.origin.process_origins()));
        for id in ids {
            self.with_session(id, |session, cx| session.hold_origins(&origins, cx));
        }
    }

    /// Whether a message is of a server other than `from` and this one. An emitter's offset has no stamp.
    fn is_relayed(&self, offset: Offset, from: InstanceId) -> bool {
        let is_of = |id: &InstanceId| id.origins().contains(&offset.origin);
        offset.stamp().is_some() && ![from, self.own].iter().any(is_of)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fetched_message_has_its_action() {
        use MessageAction::{Discard, GateAsLoss, GateThenLog, Log, LogAndJournal};
        for (source, if_new, if_past) in [
            (Source::NextInJournal, LogAndJournal, LogAndJournal),
            (Source::Relayed, GateThenLog, GateAsLoss),
            (Source::Direct, Log, Discard),
        ] {
            assert_eq!([false, true].map(|is_past| message_action(source, is_past)), [if_new, if_past]);
        }
    }

    #[test]
    fn each_fetched_loss_has_its_action() {
        let last = Offset { origin: InstanceId([1; 6]), number: 9 };
        let merged = Loss { stamp: Stamp(9), offset: None, reason: Incomplete::Evicted };
        let (named, unkept) =
            (Loss { offset: Some(last), ..merged }, Loss { reason: Incomplete::Unkept, ..merged });
        for (name, loss, is_relayed, repairs_after, expected) in [
            ("of a third server", named, true, None, LossAction::Gate(last)),
            ("of the responder", named, false, Some(8), LossAction::None),
            ("merged, after the position", merged, false, Some(8), LossAction::Report),
            ("merged, at the position", merged, false, Some(9), LossAction::None),
            ("merged, and no server has ended", merged, false, None, LossAction::None),
            ("never logged", unkept, false, Some(8), LossAction::None),
        ] {
            assert_eq!(loss_action(loss, is_relayed, repairs_after.map(Stamp)), expected, "{name}");
        }
    }
}
