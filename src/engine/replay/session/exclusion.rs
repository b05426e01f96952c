//! Whether a logged message excludes a client: as its sender, by one of its socket ids, or as a member of an excepted room (pure).
//!
//! The memberships at the time of the message count. The tickets prove those before the gap, and the ticket for the namespace carries the
//! rest in its [`Past`]. If they cannot tell, the message is withheld, and the client is told.

use super::ticket::{Membership, Past};
use super::{Room, SessionState, Stage};
use crate::engine::replay::Context;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::log::{Digests, Message};
use crate::engine::replay::room_id::RoomId;
use crate::engine::replay::verdict::Incomplete;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Exclusion {
    None,
    Possible,
    Certain,
}

impl SessionState {
    /// Whether the client may have to get a logged message to one of its rooms. [`check_sendable`](Self::check_sendable) must follow.
    pub(crate) fn is_addressed(&self, message: &Message) -> bool {
        !self.early.contains(&message.offset) && self.exclusion(message) != Exclusion::Certain
    }

    pub(super) fn exclusion(&self, message: &Message) -> Exclusion {
        if message.sender == 0 && message.except.is_empty() {
            return Exclusion::None;
        }
        let (stamp, except) = (message.stamp, message.excepted());
        let Digests { sender, except: excepted, .. } = &message.digests;
        if self.ids.iter().any(|id| id == sender || excepted.binary_search(id).is_ok()) {
            return Exclusion::Certain;
        }
        // The application may have put the client into a room while it was away, which no server knows.
        let is_from_gap = self.gap_end.is_none_or(|end| stamp < end);
        let as_member = |was_member| match (was_member, is_from_gap) {
            (true, _) => Exclusion::Certain,
            (false, true) => Exclusion::Possible,
            (false, false) => Exclusion::None,
        };
        let joined =
            except.among(&self.rooms).map(|(_, room)| as_member(message.is_readable_in(&room.range)));
        // The application may join a claimed room later, or never.
        let claimed = except
            .among(&self.claims)
            .filter(|(id, claim)| claim.is_recent && (is_from_gap || self.rooms.contains_key(id)))
            .map(|(_, claim)| as_member(claim.member_since() <= stamp));
        let left = self.past.left.iter().filter(|it| stamp <= it.until && except.contains(it.room));
        let may_have_been_in = |room| self.possibly_left.get(room).is_some_and(|until| stamp <= *until);
        let is_unproven = stamp < self.past.ids_from
            || (stamp < self.past.left_from && !message.except.is_empty())
            || excepted.iter().any(may_have_been_in);
        let known = joined.chain(claimed).chain(left.map(|it| as_member(it.since <= stamp)));
        known.fold(if is_unproven { Exclusion::Possible } else { Exclusion::None }, Exclusion::max)
    }

    /// Whether an [addressed](Self::is_addressed) message can be sent.
    pub(super) fn is_sendable(&self, message: &Message) -> bool {
        self.can_read(message.kind, &message.payload) && self.exclusion(message) == Exclusion::None
    }

    /// The same, and otherwise tells the client that its replay is incomplete.
    pub(crate) fn check_sendable(&mut self, message: &Message, cx: &Context<'_>) -> bool {
        self.check_selected(message, cx) && self.check_readable(message, cx)
    }

    /// The same, whether or not the client can read the message.
    pub(super) fn check_selected(&mut self, message: &Message, cx: &Context<'_>) -> bool {
        if self.exclusion(message) == Exclusion::None {
            return true;
        }
        let is_untold =
            |id, room: &Room| message.named().contains(id) && room.proof.reported_at < message.stamp;
        self.report_loss(Incomplete::Expired, is_untold, cx);
        false
    }

    /// The client has been in a room between two stamps. That is of interest as long as any of its other rooms may have a replay, also on
    /// its next connection.
    pub(super) fn remember_left(&mut self, room: RoomId, since: Stamp, until: Stamp, cx: &Context<'_>) {
        if !self.has_replay_ahead() {
            return;
        }
        let Past { left, left_from, .. } = &mut self.past;
        left.push(Membership { room, since, until });
        if left.len() > Past::MAX_LEFT {
            *left_from = left.remove(0).until.plus_us(1).max(*left_from);
        }
        if let Some(namespace) = self.rooms.get(&self.everyone).filter(|room| room.has_ticket) {
            self.control.renewed.insert(None, cx.ticket(&self.ns, namespace, &self.past));
        }
    }

    /// Only in a live room does [`pass_excepted`](Self::pass_excepted) keep an excluded message out of the next replay.
    pub(super) fn has_replay_ahead(&self) -> bool {
        !self.claims.is_empty() || self.rooms.values().any(|room| room.stage != Stage::Live)
    }
}
