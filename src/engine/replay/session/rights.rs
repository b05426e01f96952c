//! When a client gains and loses the right to a replay: its admission to the namespace, and the end of its tickets (pure).
//!
//! Invariant: a redeemed ticket is compared with the [removals](crate::engine::replay::removals) before each batch of its replay, and keeps
//! its [`Standing`] until every server has responded. So no renewal hides a removal that this server has not heard of yet.
//!
//! Invariant: nothing from before the redemption of a ticket is sent until its signed issuer is known as a member of this cluster. Until then,
//! a renewal keeps that issuer.

use smallvec::SmallVec;

use super::ticket::Standing;
use super::{REDEEM_MS, Room, SessionState};
use crate::base::hash::HashSet;
use crate::engine::replay::Context;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::range::ReplayRange;
use crate::engine::replay::removals::Removal;
use crate::engine::replay::room_id::{ByRoom, Digest, RoomId};
use crate::engine::replay::verdict::{Finding, Incomplete};

/// The namespace waits this long after the client has connected for a connection handler that is still running.
const ADMISSION_MS: u64 = 5_000;

impl SessionState {
    /// The times at which a session that has just connected needs a step, whatever else happens.
    pub(super) fn deadlines(&self, now_ms: u64) -> impl Iterator<Item = u64> + use<> {
        let admission = (!self.is_admitted).then_some(now_ms + ADMISSION_MS);
        admission.into_iter().chain((!self.claims.is_empty()).then_some(now_ms + REDEEM_MS))
    }

    pub(super) fn run_deadlines(&mut self, cx: &Context<'_>) {
        let Some(connected_ms) = self.connected_ms else { return };
        if cx.now_ms >= connected_ms + ADMISSION_MS && !self.is_admitted {
            // The handler may yet reject the client, which therefore gets only what it would have got live.
            if self.may_have_missed_broadcasts(cx) {
                self.end_ticket(self.everyone);
            }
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
            found.extend(cx.removals.of(subject).iter().filter(|it| it.stamp <= self.began));
        }
        found.sort_by_key(|removal| removal.stamp);
        let tickets: ByRoom<Standing> = self.checked_tickets().collect();
        let mut ended = HashSet::default();
        let mut unlasting = SmallVec::new();
        for removal in found {
            if self.is_spared(removal, &ended, cx) {
                continue;
            }
            let named = removal.rooms.iter().filter_map(|room| tickets.get_key_value(room));
            let all = removal.rooms.is_empty().then_some(&tickets).into_iter().flatten();
            for (room, _) in named.chain(all).filter(|(_, standing)| removal.ends(standing)) {
                let is_lasting =
                    [self.standing.subject(), self.everyone.digest, room.digest].contains(&removal.subject);
                if ended.insert(*room) && !is_lasting && self.ended_by_command.insert(room.digest) {
                    unlasting.push(room.digest);
                }
            }
            if removal.generation.is_none() {
                for room in removal.rooms.iter().filter(|room| !tickets.contains_key(*room)) {
                    self.possibly_left.insert(*room, removal.stamp);
                }
            }
        }
        // On its next connection, the client has another previous id, and may no longer be in the room by which the command has selected it.
        if !unlasting.is_empty() && !self.is_prefetch {
            let generation = Some(self.standing.generation - 1);
            let (subject, except) = (self.standing.subject(), SmallVec::new());
            self.removals.push(Removal { subject, stamp: self.began, generation, rooms: unlasting, except });
        }
        ended.extend(tickets.iter().filter(|(_, it)| it.issued < forgotten).map(|(room, _)| *room));
        ended.into_iter().for_each(|room| self.end_ticket(room));
    }

    /// The tickets that a removal can still end.
    fn checked_tickets(&self) -> impl Iterator<Item = (RoomId, Standing)> {
        let claimed = self.claims.iter().map(|(id, claim)| (*id, claim.standing));
        let redeemed = self.rooms.iter().filter(|(_, room)| room.redeemed.is_some());
        claimed.chain(redeemed.map(|(id, room)| (*id, room.standing)))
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

    /// Ends the tickets for some rooms if their issuers are still unknown, because a command does not wait for the backfill.
    pub(super) fn end_unknown_tickets(&mut self, rooms: &[RoomId], cx: &Context<'_>) {
        for id in rooms {
            if let Some(room) = self.rooms.get_mut(id).filter(|room| room.has_unknown_issuer(cx)) {
                room.end_unknown_ticket(self.gap_end, cx);
            }
        }
    }

    /// The subjects of the removals that can concern the client. These include the rooms that it has joined only since: it can have been a
    /// member before, and can leave out the ticket by which a command has selected it.
    fn subjects(&self) -> impl Iterator<Item = Digest> {
        let rooms = self.rooms.keys().chain(self.claims.keys()).map(|room| room.digest);
        rooms.chain(self.previous_id).chain([self.standing.subject()])
    }

    /// Whether a command has excepted the client, according to its tickets. Earlier removals have ended those for the rooms in `ended`.
    fn is_spared(&self, removal: &Removal, ended: &HashSet<RoomId>, cx: &Context<'_>) -> bool {
        let covers = |range: &ReplayRange| range.since <= removal.stamp && cx.has_issued(range.joined_on);
        removal.except.iter().filter(|room| !ended.contains(*room)).any(|room| {
            let claim = self.claims.get(room).filter(|claim| !claim.is_superseded);
            let ranges = [self.rooms.get(room).map(|it| &it.range), claim.map(|it| &it.range)];
            self.past.ids.contains(room) || ranges.into_iter().flatten().any(covers)
        })
    }
}

impl Room {
    /// Whether its redeemed ticket may be from another cluster.
    pub(super) fn has_unknown_issuer(&self, cx: &Context<'_>) -> bool {
        self.redeemed.is_some() && !cx.has_issued(self.range.joined_on)
    }

    /// Whether a response to the backfill may still name the unknown issuer.
    pub(super) fn awaits_issuer(&self, cx: &Context<'_>) -> bool {
        self.has_unknown_issuer(cx)
            && !self.proof.progress.as_ref().is_some_and(|progress| progress.is_complete)
    }

    /// Begins a new membership, with the verdict [`Lost`](Incomplete::Lost): the issuer may also be from before a restart of all servers.
    pub(super) fn end_unknown_ticket(&mut self, gap_end: Option<Stamp>, cx: &Context<'_>) {
        // A client in a middleware gets no broadcast to the namespace.
        let since = if self.name.is_none() { gap_end } else { self.redeemed };
        self.range.raise_start(since.unwrap_or(cx.now));
        self.range.joined_on = cx.own;
        if let Some(catch_up) = self.catch_up.as_mut().filter(|it| it.review.finding == Finding::NoLoss) {
            catch_up.review.finding = Finding::Unreported(Incomplete::Lost);
        }
    }
}

impl Removal {
    fn ends(&self, ticket: &Standing) -> bool {
        ticket.issued < self.stamp && self.generation.is_none_or(|last| ticket.generation <= last)
    }
}
