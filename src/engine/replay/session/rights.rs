//! When a client gains and loses the right to a replay: its admission to the namespace, and the end of its tickets (pure).
//!
//! Invariant: a redeemed ticket is compared with the [removals](crate::engine::replay::removals) before each batch of its replay, and keeps
//! its [`Standing`] until every server has responded. So no renewal hides a removal that this server has not heard of yet.

use smallvec::SmallVec;

use super::ticket::Standing;
use super::{REDEEM_MS, SessionState};
use crate::engine::replay::Context;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::removals::Removal;
use crate::engine::replay::room_id::{Digest, RoomId};
use crate::engine::replay::verdict::{Finding, Incomplete};

/// A client counts as admitted this long after it has connected, even if a connection handler is still running.
const ADMISSION_MS: u64 = 5_000;

impl SessionState {
    /// The times at which a session that has just connected needs a step, whatever else happens.
    pub(super) fn deadlines(&self, now_ms: u64) -> impl Iterator<Item = u64> + use<> {
        let admission = (!self.is_admitted).then_some(now_ms + ADMISSION_MS);
        admission.into_iter().chain((!self.claims.is_empty()).then_some(now_ms + REDEEM_MS))
    }

    pub(super) fn run_deadlines(&mut self, cx: &Context<'_>) {
        let Some(connected_ms) = self.connected_ms else { return };
        if cx.now_ms >= connected_ms + ADMISSION_MS {
            self.admit_to_namespace(cx);
        }
        if cx.now_ms >= connected_ms + REDEEM_MS {
            self.end_unredeemed(cx);
        }
    }

    /// The application has let the client stay. Until now, it has had no new ticket for the namespace, and no replay there.
    pub(super) fn admit_to_namespace(&mut self, cx: &Context<'_>) {
        if self.is_rejected || std::mem::replace(&mut self.is_admitted, true) {
            return;
        }
        if self.rooms.get(&self.everyone).is_some_and(|room| !room.has_ticket) {
            if let Err(reason) = self.rejoin(&None, Stamp::ZERO, false, cx) {
                cx.count(Some(reason));
            }
            self.joined(&None);
        }
    }

    /// Ends the tickets for the rooms to which the application has not admitted the client again.
    fn end_unredeemed(&mut self, cx: &Context<'_>) {
        let unredeemed: Vec<_> = self.claims.extract_if(|room, _| !self.rooms.contains_key(room)).collect();
        // A client that ignores the notice presents its ended tickets with each connect.
        let valid = unredeemed.iter().filter(|(_, claim)| !claim.has_ended);
        let rooms: SmallVec<_, 1> = valid.map(|(room, _)| room.digest).collect();
        if !rooms.is_empty() {
            self.record_removal(rooms, cx);
        }
        for (room, claim) in unredeemed {
            if claim.is_recent {
                self.remember_left(room, claim.member_since(), self.gap_end.unwrap_or(cx.now), cx);
            }
            self.refused.insert(room, Incomplete::Expired);
            self.control.ended.push(claim.name);
        }
    }

    /// Ends the client's tickets for some rooms on all servers, or without rooms all its tickets.
    pub(super) fn record_removal(&mut self, rooms: SmallVec<Digest, 1>, cx: &Context<'_>) {
        self.removals.push(Removal {
            subject: self.standing.subject(),
            stamp: cx.now.plus_us(1),
            generation: Some(self.standing.generation),
            rooms,
            except: SmallVec::new(),
        });
    }

    /// The standing of a ticket that is issued now.
    pub(super) fn standing_now(&self, cx: &Context<'_>) -> Standing {
        Standing { issued: cx.now, ..self.standing }
    }

    /// Ends the tickets whose client was removed, or may have been, before this session began. Their rooms begin a new membership, with the
    /// verdict [`Expired`](Incomplete::Expired).
    pub(super) fn check_removals(&mut self, cx: &Context<'_>) {
        let is_checked = || self.claims.is_empty() && self.rooms.values().all(|room| room.redeemed.is_none());
        if cx.removals.is_empty() || is_checked() {
            return;
        }
        let (mut forgotten, mut found) = (Stamp::ZERO, Vec::new());
        for subject in self.subjects() {
            forgotten = forgotten.max(cx.removals.forgotten(subject));
            let applies = |it: &&Removal| it.stamp <= self.began && !self.is_spared(it);
            found.extend(cx.removals.of(subject).iter().filter(applies));
        }
        let ends = |removal: &Removal, Standing { generation, issued, .. }: Standing| {
            issued < removal.stamp && removal.generation.is_none_or(|last| generation <= last)
        };
        let standing = |room: &Digest| {
            let redeemed = self.rooms.get_key_value(room).filter(|(_, it)| it.redeemed.is_some());
            let claimed = self.claims.get_key_value(room).map(|(id, claim)| (*id, claim.standing));
            redeemed.map(|(id, it)| (*id, it.standing)).or(claimed)
        };
        let all = self.rooms.keys().chain(self.claims.keys()).filter_map(|room| standing(&room.digest));
        let disconnects: Vec<_> = found.iter().filter(|removal| removal.rooms.is_empty()).collect();
        let is_disconnected = |it: Standing| disconnects.iter().any(|removal| ends(removal, it));
        let mut ended: Vec<_> = all.filter(|(_, it)| it.issued < forgotten || is_disconnected(*it)).collect();
        for removal in &found {
            ended.extend(removal.rooms.iter().filter_map(standing).filter(|(_, it)| ends(removal, *it)));
        }
        for (room, _) in ended {
            self.end_ticket(room);
        }
    }

    pub(super) fn end_ticket(&mut self, id: RoomId) {
        if let Some(claim) = self.claims.get_mut(&id) {
            claim.has_ended = true;
        } else if let Some(room) = self.rooms.get_mut(&id)
            && let (Some(redeemed), Some(catch_up)) = (room.redeemed, &mut room.catch_up)
        {
            // A client in a middleware gets no broadcast to the namespace.
            let since = if id == self.everyone { self.gap_end.unwrap_or(redeemed) } else { redeemed };
            room.range.raise_start(since);
            if catch_up.review.finding == Finding::NoLoss {
                catch_up.review.finding = Finding::Unreported(Incomplete::Expired);
            }
        }
    }

    /// The subjects of the removals that can concern the client. These include the rooms that it has joined only since: it can have been a
    /// member before, and can leave out the ticket by which a command has selected it.
    fn subjects(&self) -> impl Iterator<Item = Digest> {
        let rooms = self.rooms.keys().chain(self.claims.keys()).map(|room| room.digest);
        rooms.chain(self.previous_id).chain([self.standing.subject()])
    }

    /// Whether a command has excepted the client, according to its tickets.
    fn is_spared(&self, removal: &Removal) -> bool {
        removal.except.iter().any(|room| {
            let ranges =
                [self.rooms.get(room).map(|it| &it.range), self.claims.get(room).map(|it| &it.range)];
            self.past.ids.contains(room) || ranges.into_iter().flatten().any(|it| it.since <= removal.stamp)
        })
    }
}
