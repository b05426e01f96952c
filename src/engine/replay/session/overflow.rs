//! A binding's queue had no space for a broadcast. Its recipients catch up from the log, or else are told once, and only for its rooms.
//!
//! Invariant: a verdict stands for a later drop only while it is still in the queue, so that the client reloads after both.

use std::num::NonZeroU32;

use super::{SessionState, Stage};
use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, NamespaceId, RoomKey};
use crate::engine::replay::publish::is_replayable;
use crate::engine::replay::{Admission, Context, Gate, Incomplete, Replay, SessionId, State, room_keys};
use crate::quic::wire::BroadcastHeader;

/// The circumstances of a drop.
#[derive(Clone, Copy)]
pub(crate) struct Overflow {
    /// Two drops have the same number only if the binding has taken nothing that was queued between them.
    pub(crate) number: Option<NonZeroU32>,
    pub(crate) reason: Incomplete,
}

impl Replay {
    /// Reports a dropped message. `direct` are the clients that it names by their ids. No replay covers that, so they are told for the namespace.
    pub(crate) fn on_overflow(
        &self,
        ns: &NamespaceId,
        header: &BroadcastHeader<'_>,
        direct: &[SessionId],
        gate: Option<&mut Gate<'_>>,
        overflow: Overflow,
    ) {
        let report = |state: &mut State, ids: &[SessionId], rooms: &HashSet<RoomKey>| {
            for id in ids {
                self.with_session(state, *id, |session, cx| session.report_overflow(rooms, overflow, cx));
            }
        };
        let namespace = HashSet::from_iter([ns.everyone()]);
        if let Some(gate) = gate {
            return report(gate.state, direct, &namespace);
        }
        if !self.is_enabled() {
            return;
        }
        let state = &mut *self.state.lock();
        report(state, direct, &namespace);
        if is_replayable(header) {
            let rooms = room_keys(ns, &header.rooms);
            let untold = |room: &u64| {
                state.sessions.members_where(&[*room], |it| it.is_untold(RoomKey(*room), overflow))
            };
            let mut ids: Vec<_> = rooms.iter().flat_map(untold).collect();
            ids.sort_unstable();
            ids.dedup();
            report(state, &ids, &rooms.into_iter().map(RoomKey).collect());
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
            self.replay.with_session(self.state, id, |session, cx| {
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
        let untold: HashSet<_> = self
            .rooms
            .keys()
            .copied()
            .filter(|key| rooms.contains(key) && self.is_untold(*key, overflow))
            .collect();
        let mut lacks_ticket = false;
        for (_, room) in self.rooms.iter_mut().filter(|(key, _)| untold.contains(*key)) {
            room.proof.told_of_overflow = overflow.number;
            lacks_ticket |= matches!(room.stage, Stage::Unredeemed(_));
        }
        if lacks_ticket {
            self.expire_claims(u64::MAX, cx);
        }
        self.report_loss(overflow.reason, |key, _| untold.contains(&key), cx);
    }

    fn is_untold(&self, room: RoomKey, Overflow { number, .. }: Overflow) -> bool {
        self.rooms.get(&room).is_some_and(|room| number.is_none() || room.proof.told_of_overflow != number)
    }
}
