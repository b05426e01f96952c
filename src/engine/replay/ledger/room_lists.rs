//! The room lists that this server awaits after a partition (pure). A server from the other side lists the rooms to which it has emitted,
//! which limits the possible loss to their members.
//!
//! Invariant: no round gets the response of such a server before its list. If it ends or is given up first, all clients are told. They are
//! also told if a server ends after a [late meeting](Ledger::note_late_meeting), and before its first request to this one.

use super::{Cause, Instance, Ledger, Status};
use crate::base::ids::InstanceId;
use crate::engine::replay::clock::Stamp;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PendingRoomList {
    /// For a server that has returned: the newest stamp that its link had brought before. `None` for one that this server had not known.
    pub(crate) heard_until: Option<Stamp>,
    /// When the list was last requested.
    pub(crate) at: Stamp,
}

impl Ledger {
    /// Whether positions have passed the messages of an instance that now has a link again. The horizon covers these positions.
    pub(crate) fn is_returning(&self, id: InstanceId) -> bool {
        self.is_alive(id) && self.instances[&id].is_returning && self.has_returned(id)
    }

    pub(crate) fn has_returned(&self, id: InstanceId) -> bool {
        self.instances.get(&id).is_some_and(|it| it.passed_after.is_some())
    }

    pub(crate) fn await_room_list(&mut self, id: InstanceId, now: Stamp) {
        let instance = self.instance(id);
        let heard_until =
            instance.pending_room_list.map_or(instance.passed_after, |pending| pending.heard_until);
        instance.pending_room_list = Some(PendingRoomList { heard_until, at: now });
    }

    pub(crate) fn pending_room_list(&self, id: InstanceId) -> Option<PendingRoomList> {
        self.instances.get(&id)?.pending_room_list
    }

    /// Returns false if the list was abandoned, or requested again, while it was on its way.
    pub(crate) fn accept_room_list(&mut self, id: InstanceId, pending: PendingRoomList) -> bool {
        self.instances
            .get_mut(&id)
            .is_some_and(|it| it.pending_room_list.take_if(|open| *open == pending).is_some())
    }

    /// Notes that an instance and some server had both run for a while when they first linked, at this stamp. The ledger's record passes
    /// that on, because the instance may end before it has linked to the other servers.
    pub(crate) fn note_late_meeting(&mut self, id: InstanceId, at: Stamp) {
        if let Some(instance) = self.instances.get_mut(&id).filter(|it| it.late_meeting.is_none()) {
            instance.late_meeting = Some(at);
            self.touch(id);
        }
    }

    /// A request of an instance has arrived, which says whether the instance was apart.
    pub(crate) fn note_request(&mut self, id: InstanceId) {
        if let Some(instance) = self.instances.get_mut(&id) {
            instance.is_meeting_resolved = true;
        }
    }

    pub(super) fn abandon_room_list(&mut self, id: InstanceId, now: Stamp) {
        let instance = self.instance(id);
        // Every round after the meeting has learned of the instance, so only earlier positions have passed its messages. A server without a
        // log sends no request.
        let meeting = instance.late_meeting.filter(|_| {
            instance.has_replay != Some(false) && !std::mem::replace(&mut instance.is_meeting_resolved, true)
        });
        if let Some(until) = instance.pending_room_list.take().map(|_| now).or(meeting) {
            self.record(Cause::Split, &[id], until);
            self.record(Cause::Omitted, &[id], until);
        }
    }

    /// Whether a server may have emitted and ended on this side of a partition that began at a stamp. Nobody can list its rooms.
    pub(crate) fn has_end_since(&self, began: Stamp) -> bool {
        let is_since = |it: &Instance| match it.status {
            Status::Ended(..) => it.first_link.is_some() && it.gone > began,
            Status::Lost(_) => it.first_link > Some(began),
            Status::Alive | Status::Unreachable(_) => false,
        };
        self.instances.values().any(is_since)
    }
}
