//! Reads the tickets that a client presents when it connects (pure).

use std::sync::Arc;

use super::protocol::{Group, RoomName};
use super::ticket::{Body, MARKED, Past, Standing, Ticket};
use super::{CatchUp, Report, Room};
use crate::base::ids::{InstanceId, NamespaceId};
use crate::engine::replay::Context;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::range::ReplayRange;
use crate::engine::replay::room_id::{ByRoom, Digest, RoomId};
use crate::engine::replay::verdict::{Finding, Incomplete, Review};

/// A ticket still excludes its client from replayed messages if its position is at most this far behind the client's newest one, in
/// microseconds. That covers the age of a position, a gap, and a connection on which the room did not become live.
const RECENT_US: u64 = 100_000_000;
/// After this many unusable tickets, the others are refused unchecked. Otherwise any client could have a server check 25,000 signatures.
const MAX_FAILURES: usize = 256;

/// A valid ticket that the client has not redeemed yet, with the client's state in that room.
#[derive(Clone)]
pub(super) struct Claim {
    pub(super) name: RoomName,
    pub(super) range: ReplayRange,
    pub(super) standing: Standing,
    /// The server that gave the position, or else the ticket. A mark overrides both.
    issuer: InstanceId,
    /// Whether the client was in the room shortly before its gap. Then the room excludes it from the messages of the gap.
    pub(super) is_recent: bool,
    /// Whether the client has had a later connection on which the ticket was not renewed.
    pub(super) is_superseded: bool,
    /// Whether a removal has ended it.
    pub(super) has_ended: bool,
}

/// What the tickets of a client prove.
#[derive(Default)]
pub(super) struct Presented {
    pub(super) claims: ByRoom<Claim>,
    /// The rooms with an unusable ticket, and their verdicts.
    pub(super) refused: ByRoom<Incomplete>,
    /// The standing of the new connection.
    pub(super) standing: Standing,
    /// It includes the new socket id.
    pub(super) past: Past,
    pub(super) previous_id: Option<Digest>,
    failures: usize,
}

impl Claim {
    /// The gated room, with a replay from the stamp `earliest` on.
    pub(super) fn redeem(self, earliest: Stamp, cx: &Context<'_>) -> Room {
        let Self { name, mut range, standing, issuer, has_ended, .. } = self;
        range.raise_start(if has_ended { cx.now } else { earliest });
        let finding = if has_ended { Finding::Unreported(Incomplete::Expired) } else { Finding::NoLoss };
        let review = Review { finding, ..Review::default() };
        let catch_up =
            CatchUp { issuer: Some(issuer), report: Report::Verdict, review, ..CatchUp::default() };
        let mut room = Room {
            catch_up: Some(Box::new(catch_up)),
            is_resumed: true,
            has_ticket: true,
            redeemed: Some(cx.now),
            ..Room::new(name, range, standing)
        };
        room.proof.close();
        room
    }

    /// The stamp from which on the client has certainly been a member until it connected.
    pub(super) fn member_since(&self) -> Stamp {
        if self.has_ended || self.is_superseded { Stamp(u64::MAX) } else { self.range.first_readable() }
    }

    fn last_known(&self) -> Stamp {
        self.range.position.max(self.range.since)
    }
}

impl Presented {
    /// `id` is the socket id of the new connection.
    pub(super) fn read(ns: &NamespaceId, id: &str, groups: Vec<Group>, cx: &Context<'_>) -> Self {
        let mut presented = Self::default();
        for (index, group) in groups.into_iter().enumerate() {
            presented.read_group(ns, group, index == 0, cx);
        }
        let newest = presented.claims.values().map(Claim::last_known).max().unwrap_or_default();
        for claim in presented.claims.values_mut() {
            claim.is_recent |= newest.us_since(claim.last_known()) < RECENT_US;
        }
        presented.identify(ns, Digest::of(ns, Some(id)), cx);
        presented
    }

    fn read_group(&mut self, ns: &NamespaceId, group: Group, is_recent: bool, cx: &Context<'_>) {
        let range = ReplayRange {
            position: Stamp(group.position.map_or(0, |position| position.number)),
            claimed: group.cursor,
            ..ReplayRange::default()
        };
        for (name, text) in group.tickets {
            let room = RoomId::of(ns, name.as_deref());
            if self.claims.contains_key(&room) {
                continue;
            }
            let claimed_issuer = Ticket::claimed_issuer(&text);
            let checked = claimed_issuer.filter(|_| self.failures < MAX_FAILURES);
            let keys = checked.map(|issuer| cx.keys_of(issuer)).unwrap_or_default();
            let Some(body) = Body::read(keys, &text, room.digest) else {
                self.failures += 1;
                // Workers that all restart generate another secret. The ticket is then from a cluster whose log is gone.
                let is_foreign = claimed_issuer.is_some_and(|issuer| !cx.is_member(issuer));
                self.refused.insert(room, if is_foreign { Incomplete::Lost } else { Incomplete::Invalid });
                continue;
            };
            let (ticket, standing) = (body.ticket(), body.standing());
            let range = ReplayRange { since: ticket.since, joined_on: ticket.issuer, ..range.clone() };
            if let Some(past) = body.past {
                self.past = past;
            }
            let position = group.position.filter(|_| ticket.issuer != MARKED);
            let issuer = position.map_or(ticket.issuer, |position| position.origin);
            let name = name.map(Arc::from);
            let claim =
                Claim { name, range, standing, issuer, is_recent, is_superseded: false, has_ended: false };
            self.claims.insert(room, claim);
        }
    }

    /// Continues the client of the newest ticket. Tickets of another one are refused, because no removal of this client would end them.
    fn identify(&mut self, ns: &NamespaceId, id: Digest, cx: &Context<'_>) {
        let standings = || self.claims.values().map(|claim| claim.standing);
        let newest = standings().max_by_key(|it| (it.issued, it.client));
        let Digest([own @ .., _, _, _, _, _, _, _, _, _, _]) = id;
        let client = newest.map_or(own, |it| it.client);
        let last = standings().filter(|it| it.client == client).map(|it| it.generation).max().unwrap_or(0);
        self.standing = Standing { client, generation: last.saturating_add(1), issued: cx.now };

        let foreign = self.claims.extract_if(|_, claim| claim.standing.client != client);
        self.refused.extend(foreign.map(|(room, _)| (room, Incomplete::Invalid)));
        for claim in self.claims.values_mut() {
            claim.is_superseded = claim.standing.generation < last;
        }
        let everyone = RoomId::of(ns, None);
        if !self.claims.is_empty() && !self.claims.contains_key(&everyone) {
            // The last connection has ended before the client's admission, or the client has left this ticket out.
            self.refused.entry(everyone).or_insert(Incomplete::Expired);
            self.past = Past { ids_from: cx.now, ..Past::default() };
        }
        let ids = &mut self.past.ids;
        self.previous_id = ids.last().copied();
        ids.push(id);
        ids.drain(..ids.len().saturating_sub(Past::MAX_IDS));
    }
}
