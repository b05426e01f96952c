//! The doubts about servers that were apart from this one, until they have listed the rooms to which they have emitted (pure).
//!
//! Invariant: no round gets the response of such a server before its list. If it ends or is given up first, the doubt concerns all clients.

use super::{Cause, Instance, Ledger, Status};
use crate::base::ids::InstanceId;
use crate::engine::replay::clock::Stamp;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OpenDoubt {
    /// For a server that has returned: the newest stamp that its link had brought before. `None` for one that this server had not known.
    pub(crate) heard_until: Option<Stamp>,
    /// When it was last raised.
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

    pub(crate) fn open_doubt(&mut self, id: InstanceId, now: Stamp) {
        let instance = self.instance(id);
        let heard_until = instance.doubt.map_or(instance.passed_after, |doubt| doubt.heard_until);
        instance.doubt = Some(OpenDoubt { heard_until, at: now });
    }

    pub(crate) fn doubt(&self, id: InstanceId) -> Option<OpenDoubt> {
        self.instances.get(&id)?.doubt
    }

    /// Returns false if it was closed, or raised again, while the list was on its way.
    pub(crate) fn close_doubt(&mut self, id: InstanceId, doubt: OpenDoubt) -> bool {
        self.instances.get_mut(&id).is_some_and(|it| it.doubt.take_if(|open| *open == doubt).is_some())
    }

    pub(super) fn widen_doubt(&mut self, id: InstanceId, now: Stamp) {
        if self.instance(id).doubt.take().is_some() {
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
