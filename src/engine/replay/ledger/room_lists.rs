//! The room lists that this server awaits after a partition (pure). A server from the other side lists the rooms to which it has emitted,
//! which limits the possible loss to their members.
//!
//! Invariant: no round gets the response of such a server before its list. If it ends or is given up first, all clients are told. They are
//! also told if a server that may be from the other side fails before its first request, which would have said so.

use super::{Cause, Instance, Ledger, LogFate, Status};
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

    /// Notes whether a linked instance has yet to say if it was active on the other side of a partition.
    pub(crate) fn set_may_owe_room_list(&mut self, id: InstanceId, may_owe: bool) {
        if let Some(instance) = self.instances.get_mut(&id) {
            instance.may_owe_room_list = may_owe;
        }
    }

    pub(super) fn abandon_room_list(&mut self, id: InstanceId, now: Stamp) {
        let instance = self.instance(id);
        // A server sends no request if it has no log, or has handed it over. A rollout has such links.
        let may_owe = std::mem::take(&mut instance.may_owe_room_list)
            && !matches!(instance.reported, Some((LogFate::HandedOver { .. }, _)))
            && instance.has_replay != Some(false);
        if instance.pending_room_list.take().is_some() || may_owe {
            self.record(Cause::Split, &[id], now);
            self.record(Cause::Omitted, &[id], now);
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
