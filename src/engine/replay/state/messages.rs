//! Numbers and logs the broadcasts of this server, of other servers and of emitters (pure).

use std::sync::Arc;

use crate::base::hash::HashSet;
use crate::base::ids::RoomKey;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::log::emitters::Continuity;
use crate::engine::replay::log::{Entry, Message};
use crate::engine::replay::offset::Offset;
use crate::engine::replay::verdict::Loss;
use crate::engine::replay::{Admission, Incomplete, MissedConfig, ReplayState, Source};
use crate::engine::router::Replica;

impl ReplayState {
    /// The offset of this process's next message. An emitter must [confirm](Self::note_emitted) that it has used the number.
    pub(crate) fn next_offset(&mut self, source: Source, is_emitter: bool) -> Offset {
        match source {
            _ if is_emitter => Offset {
                origin: self.late_origin.unwrap_or(self.own.event_origin()),
                number: self.emitted + 1,
            },
            Source::Numbered(offset) => offset,
            Source::Event => Offset { origin: self.own.event_origin(), number: self.next_stamp().0 },
            Source::Adapter | Source::Unkept => Offset { origin: self.own, number: self.next_stamp().0 },
        }
    }

    pub(crate) fn note_emitted(&mut self, offset: Offset) {
        self.emitted = offset.number;
    }

    /// Returns the entry, and whether it is new. Retention starts now, however late the message is: a client may have disconnected only now.
    pub(crate) fn log_message(&mut self, message: Message) -> (Arc<Entry>, bool) {
        self.log.add(message, self.log_time_ms())
    }

    /// Records a message to these rooms that this log never had. Returns its stamp.
    pub(crate) fn add_loss(&mut self, rooms: &[u64], reason: Incomplete) -> Stamp {
        let loss = Loss { stamp: self.next_stamp(), offset: None, reason };
        for room in rooms {
            self.log.add_loss(RoomKey(*room), loss);
        }
        if reason != Incomplete::Unkept || self.sessions.has_member_in(rooms) {
            self.log.last_own_loss = loss.stamp;
        }
        loss.stamp
    }

    /// A message has arrived whose number is a stamp.
    pub(crate) fn note_stamped(&mut self, message: &Message, is_late: bool) {
        self.observe(message.offset.origin, message.stamp);
        let was_skipped = self.ledger.note_running(message.offset.origin, message.stamp);
        if was_skipped && message.stamp <= self.rounds.position() && !self.log.contains(message) {
            // This server had gone on without the origin, so a cursor or a position that has passed the message proves nothing.
            self.report_before(&message.rooms, message.loss(Incomplete::Lost), |session| {
                session.is_addressed(message) && session.admit(message, is_late) == Admission::Held
            });
        }
    }

    /// Gives a message of an emitter its stamps. An emitter sends every message to every server, so also to the `best_replica`.
    pub(crate) fn stamp_on_arrival(
        &mut self,
        message: &mut Message,
        age_us: u64,
        best_replica: impl FnOnce() -> Replica,
    ) {
        message.arrival = self.next_stamp();
        message.stamp = message.arrival.minus_us(age_us);
        let replica =
            if self.ledger.has_replica() { best_replica().max(Replica::SameHost) } else { Replica::None };
        self.ledger.note_copies(replica, message.arrival);
    }

    /// Logs a message that comes straight from its emitter. Returns it, and whether it is new to the clients.
    pub(crate) fn log_from_emitter(
        &mut self,
        message: Message,
        has_peers: impl FnOnce() -> bool,
    ) -> (Arc<Entry>, bool) {
        let Message { offset, arrival: now, .. } = message;
        self.clock_sync.note_use();
        self.hold_for_server(offset);
        match self.emitters.accept(offset, offset.number.saturating_sub(1), now) {
            Continuity::Known(arrival) => {
                // An emitter that was paused before it saw the acknowledgement sends the message again to new servers, however much later.
                let age_ms = (now.us_since(arrival) / 1000).cast_signed();
                let message = Message { arrival, stamp: message.stamp.min(arrival), ..message };
                // It expires at once only if clients may have forgotten it, because a jump of the stamps inflates the age.
                let is_forgotten = u128::from(age_ms.cast_unsigned()) > MissedConfig::LONGEST.as_millis();
                let (entry, is_new) =
                    self.log.add(message, self.log_time_ms() - if is_forgotten { age_ms } else { 0 });
                return (entry, is_new && age_ms < self.retention_ms());
            }
            Continuity::Hole => self.repair(HashSet::from_iter([offset.origin]), has_peers),
            Continuity::Next => {}
        }
        let (entry, is_new) = self.log.add(message, self.log_time_ms());
        self.emitters.journal(&entry);
        (entry, is_new)
    }
}
