//! The horizons: the stamps up to which messages may have disappeared without a record (pure).
//!
//! Invariant: a stamp that a verdict reads only grows, and only in [`Horizons::record`], which takes the cause.

use serde::{Deserialize, Serialize};

use super::cause::{Cause, Scope};
use crate::base::ids::InstanceId;
use crate::engine::replay::clock::Stamp;

/// The stamps up to which messages to any room may have disappeared without a record. Servers share it, and it only grows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Horizon {
    /// Messages may have lost their last copy.
    pub(crate) lost_until: Stamp,
    /// A server without replay may have emitted.
    pub(crate) unkept_until: Stamp,
    /// This server may have the only copy of messages, because it was alone or could not send them. Its crash makes this `lost_until`.
    /// Other servers note it for the instance, and do not merge it.
    pub(crate) single_copy_until: Stamp,
    /// A server has noticed the end of another one. The next crash may make this `lost_until` there.
    pub(crate) last_end: Stamp,
    /// A clock has jumped, so a stamp may not be comparable with the time of a join.
    pub(crate) clock_jump: Stamp,
}

#[derive(Debug, Default)]
pub(super) struct Horizons {
    shared: Horizon,
    missed_until: Stamp,
    /// Emptied whenever the replay lock is released.
    possible_losses: Vec<PossibleLoss>,
}

/// One occurrence of a cause.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PossibleLoss {
    pub(crate) cause: Cause,
    /// The servers or emitters involved. None stands for this server.
    pub(crate) servers: Vec<InstanceId>,
    /// Messages up to this stamp may be missing.
    pub(crate) until: Stamp,
}

impl Horizons {
    pub(super) fn record(&mut self, cause: Cause, servers: &[InstanceId], until: Stamp) {
        let raise = |stamp: &mut Stamp| std::mem::replace(stamp, until.max(*stamp)) < until;
        let has_moved = match cause.scope() {
            Scope::Returning => raise(&mut self.shared.lost_until),
            Scope::Connected => raise(&mut self.missed_until),
            Scope::All => raise(&mut self.shared.lost_until) | raise(&mut self.missed_until),
            Scope::Unkept => raise(&mut self.shared.unkept_until),
            Scope::RecentJoins => raise(&mut self.shared.clock_jump),
            Scope::Direct => false,
        };
        // Each request repeats an inherited horizon. Any other cause counts even if another one has moved the horizon first.
        if has_moved || (!cause.is_inherited() && until > Stamp::ZERO) {
            self.possible_losses.push(PossibleLoss { cause, servers: servers.to_vec(), until });
        }
    }

    pub(super) fn merge(&mut self, from: InstanceId, theirs: Horizon) {
        self.record(Cause::InheritedLoss, &[from], theirs.lost_until);
        self.record(Cause::InheritedUnkept, &[from], theirs.unkept_until);
        self.record(Cause::InheritedClockJump, &[from], theirs.clock_jump);
        self.note_end(theirs.last_end);
    }

    /// Raises [`Horizon::last_end`], which no verdict reads.
    pub(super) fn note_end(&mut self, gone: Stamp) {
        self.shared.last_end = self.shared.last_end.max(gone);
    }

    /// Raises [`Horizon::single_copy_until`], which no verdict reads.
    pub(super) fn note_single_copy(&mut self, stamp: Stamp) {
        self.shared.single_copy_until = self.shared.single_copy_until.max(stamp);
    }
}

impl super::Ledger {
    /// Moves the horizon of the clients that a cause concerns to `until`. See [`PossibleLoss`].
    pub(crate) fn record(&mut self, cause: Cause, servers: &[InstanceId], until: Stamp) {
        self.horizons.record(cause, servers, until);
    }

    pub(crate) fn horizon(&self) -> Horizon {
        self.horizons.shared
    }

    /// The horizon of connected clients: up to this stamp, messages may have bypassed this server that no log can supply. Servers do not
    /// share it. One silent host does not move it, because its flushed messages have a copy elsewhere.
    pub(crate) fn missed_until(&self) -> Stamp {
        self.horizons.missed_until
    }

    pub(crate) fn take_possible_losses(&mut self) -> Vec<PossibleLoss> {
        std::mem::take(&mut self.horizons.possible_losses)
    }
}
