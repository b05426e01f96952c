//! A binding's queue had no space for a broadcast. Its recipients catch up from the log, or else are told once, and only for its rooms (pure).
//!
//! Invariant: a verdict stands for a later drop only while it is still in the queue, so that the client reloads after both.

use std::num::NonZeroU32;

use super::{Room, SessionState, Stage};
use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, NamespaceId, RoomKey};
use crate::engine::replay::ledger::Cause;
use crate::engine::replay::room_id::Named;
use crate::engine::replay::{Admission, Context, Gate, Incomplete, ReplayState, SessionId};

/// The circumstances of a drop.
#[derive(Clone, Copy)]
pub(crate) struct Overflow {
    /// Two drops have the same number only if the binding has taken nothing that was queued between them.
    pub(crate) number: Option<NonZeroU32>,
    pub(crate) reason: Incomplete,
}

impl ReplayState {
    /// Reports a dropped message. `direct` are the clients that it names by their ids. No replay covers that, so they are told for the namespace.
    /// `unlogged` are its rooms, if their members cannot catch up from the log.
    pub(crate) fn on_overflow(
        &mut self,
        ns: &NamespaceId,
        direct: &[SessionId],
        unlogged: &[u64],
        overflow: Overflow,
    ) {
        self.report_overflow(direct, &HashSet::from_iter([ns.everyone()]), overflow);
        let unreported = |room: &u64| {
            let key = [*room];
            self.sessions.members_where(&key, |session| {
                Named::by_keys(&key).among(&session.rooms).any(|(_, room)| is_unreported(room, overflow))
            })
        };
        let mut ids: Vec<_> = unlogged.iter().flat_map(unreported).collect();
        ids.sort_unstable();
        ids.dedup();
        self.report_overflow(&ids, &unlogged.iter().copied().map(RoomKey).collect(), overflow);
    }

    fn report_overflow(&mut self, ids: &[SessionId], rooms: &HashSet<RoomKey>, overflow: Overflow) {
        if !ids.is_empty() {
            self.record_now(Cause::Undeliverable, &[]);
        }
        for id in ids {
            self.with_session(*id, |session, cx| session.report_overflow(rooms, overflow, cx));
        }
    }
}

impl Gate<'_> {
    /// The adapter with this local origin has dropped the message. Its clients with replay get it from the log.
    pub(crate) fn defer(&mut self, local: InstanceId) {
        let message = &self.entry.message;
        let ids = self.state.sessions.members_where(&message.rooms, |session| {
            session.target.local_origin() == Some(local)
                && (!self.is_repeat || session.needs_repeat(message))
                && session.admit(message, self.is_late) != Admission::Held
        });
        for id in ids {
            self.state.with_session(id, |session, cx| {
                session.hold_origin_from(message.offset, cx);
                // The adapter's next message does not wait for a pending control.
                session.flush();
            });
        }
    }
}

impl SessionState {
    /// Gives a verdict for those of the rooms that have had none for this overflow.
    pub(crate) fn report_overflow(&mut self, rooms: &HashSet<RoomKey>, overflow: Overflow, cx: &Context<'_>) {
        let unreported =
            self.rooms.iter().filter(|(id, room)| rooms.contains(&id.key) && is_unreported(room, overflow));
        let unreported: HashSet<_> = unreported.map(|(id, _)| *id).collect();
        let mut lacks_ticket = false;
        for (_, room) in self.rooms.iter_mut().filter(|(key, _)| unreported.contains(*key)) {
            room.proof.reported_overflow = overflow.number;
            lacks_ticket |= matches!(room.stage, Stage::Unredeemed(_));
        }
        if lacks_ticket {
            self.expire_claims(u64::MAX, cx);
        }
        self.report_loss(overflow.reason, |key, _| unreported.contains(&key), cx);
    }
}

fn is_unreported(room: &Room, Overflow { number, .. }: Overflow) -> bool {
    number.is_none() || room.proof.reported_overflow != number
}
