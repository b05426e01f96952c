//! The view of the server that a session has during an update (pure).

use std::sync::atomic::AtomicU64;

use ring::hmac;

use super::budget::Budget;
use super::protocol::{Control, RoomName};
use super::ticket::{Body, Past};
use super::{Room, ticket};
use crate::base::ids::{InstanceId, NamespaceId};
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::Ledger;
use crate::engine::replay::log::ReplayLog;
use crate::engine::replay::log::emitters::Emitters;
use crate::engine::replay::removals::Removals;
use crate::engine::replay::room_id::Digest;
use crate::engine::replay::verdict::Incomplete;
use crate::peers::peer::count;

/// The shared state that a session reads during an update.
pub(crate) struct Context<'a> {
    pub(crate) own: InstanceId,
    /// The current stamp, and the clock for timeouts.
    pub(crate) now: Stamp,
    pub(crate) now_ms: u64,
    /// The stamp at which the monotonic clock of this server was 0.
    pub(crate) epoch: Stamp,
    pub(crate) log: &'a ReplayLog,
    pub(crate) ledger: &'a Ledger,
    /// The position that this server gives to its clients.
    pub(crate) position: Stamp,
    /// See [`Emitters::covered`].
    pub(crate) covered: Option<Stamp>,
    pub(crate) emitters: &'a Emitters,
    pub(crate) removals: &'a Removals,
    pub(crate) keys: &'a [hmac::Key],
    pub(crate) mark_keys: &'a [hmac::Key],
    pub(crate) verdicts: &'a [AtomicU64],
    pub(crate) budget: &'a Budget,
}

impl Context<'_> {
    /// Whether a server is known to be, or to have been, a member of this cluster. A new server learns the history with its first backfill.
    pub(super) fn is_member(&self, server: InstanceId) -> bool {
        server == self.own || self.ledger.contains(server)
    }

    /// Whether a validly signed ticket with this issuer is known to be from this cluster.
    pub(super) fn has_issued(&self, issuer: InstanceId) -> bool {
        issuer == ticket::MARKED || self.is_member(issuer)
    }

    pub(super) fn keys_of(&self, issuer: InstanceId) -> &[hmac::Key] {
        if issuer == ticket::MARKED { self.mark_keys } else { self.keys }
    }

    pub(crate) fn ticket(&self, ns: &NamespaceId, room: &Room, past: &Past) -> String {
        let name = room.name.as_deref();
        // A mark replaces the issuer, so it must not vouch for a membership in another cluster.
        let since = if room.is_marked && room.has_unknown_issuer(self) { self.now } else { room.range.since };
        let issuer = match room.redeemed {
            _ if room.is_marked => ticket::MARKED,
            Some(_) => room.range.joined_on,
            None => self.own,
        };
        let past = name.is_none().then(|| past.clone());
        Body::new(issuer, since, room.standing, past).sign(self.keys_of(issuer), Digest::of(ns, name))
    }

    /// Queues a room's verdict for a client, and counts it. An "incomplete" that has not been sent yet stands for the later ones.
    pub(super) fn give_verdict(&self, control: &mut Control, room: &RoomName, reason: Option<Incomplete>) {
        let queued = control.rejoined.entry(room.clone()).or_default();
        if queued.is_none() {
            *queued = reason;
            self.count(reason);
        }
    }

    pub(crate) fn count(&self, reason: Option<Incomplete>) {
        count(&self.verdicts[reason.map_or(0, |reason| reason as usize + 1)], 1);
    }
}
