//! The replay state of one client: its rooms, and the delivery gate of each (pure).
//!
//! Invariant: the client's cursor and position never pass a message that it has not been sent, unless it has been sent the reason. So a room is gated
//! while older messages are outstanding, and nothing is sent while a [`Control`] waits for space in the client's buffer.
//! [`proof`](self::proof) has the rules, [`delivery`](self::delivery) applies the gates, [`judging`](self::judging) obtains the verdicts, and
//! [`catch_up`](self::catch_up) opens the gates. A leave or a disconnect does not wait for that: see [`held`](self::held).
//! [`claims`](self::claims), [`rights`](self::rights) and [`exclusion`](self::exclusion) decide what the client may read.

pub(super) mod budget;
pub(super) mod catch_up;
mod claims;
pub(super) mod context;
pub(super) mod delivery;
mod exclusion;
pub(super) mod gate;
pub(super) mod handle;
pub(super) mod held;
mod judging;
pub(super) mod needs;
#[cfg(feature = "bridge")]
pub(super) mod overflow;
pub(super) mod prefetch;
pub(super) mod proof;
pub(super) mod protocol;
mod rights;
pub(super) mod table;
#[cfg(test)]
mod tests;
pub(super) mod ticket;

use std::sync::Arc;

use socketioxide_core::Value;

use self::claims::{Claim, Presented};
use self::held::Unread;
use self::needs::{Need, RoundId};
use self::proof::Proof;
use self::protocol::{Control, ResumeRequest, RoomName};
use self::ticket::{Past, Standing};
use super::Context;
use super::clock::Stamp;
use super::ledger::Cause;
use super::log::{Entry, ReplayLog};
use super::offset::Offset;
use super::range::ReplayRange;
use super::removals::Removal;
use super::room_id::{ByRoom, Digest, RoomId};
use super::verdict::{Finding, Incomplete, Missing, Review, Verdict};
use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::{InstanceId, NamespaceId, RoomKey};
use crate::quic::wire::PayloadKind;

/// After the connect, `rejoin` can request a room's replay for this time, and again after a plain join: a command from another server can
/// overtake the application's handler.
const REDEEM_MS: u64 = 10_000;

/// The connection of a client, as its adapter provides it. The methods are called under the replay lock, and must not wait.
pub(crate) trait ReplayTarget: Send + Sync + 'static {
    /// The event format, which depends on the parser.
    fn kind(&self) -> PayloadKind;

    /// Whether the adapter may be able to read the events of a custom parser.
    fn opens_envelopes(&self) -> bool {
        false
    }

    /// Sends an event. Returns false if the buffer is full.
    fn send(&self, event: Value, is_control: bool) -> bool;

    /// Like [`send`](Self::send), for a message from the log.
    fn send_replayed(&self, _entry: &Arc<Entry>, event: Value) -> bool {
        self.send(event, false)
    }

    /// Sends a control or a message from the log without backpressure. Returns false if the adapter has no place for it.
    fn send_anyway(&self, _entry: Option<&Arc<Entry>>, event: Value) -> bool {
        self.send(event, true)
    }

    /// Whether a client gets the broadcasts to its rooms before it is connected.
    fn sends_early(&self) -> bool {
        false
    }

    /// Only an adapter with a local origin has anything unread.
    fn unread(&self) -> Unread {
        Unread { after: u64::MAX, replayed: Vec::new() }
    }

    /// Whether the client has read enough for the next message from the log.
    fn wants_replay(&self) -> bool {
        true
    }

    /// Whether the adapter has yet to execute a leave command for a room that had arrived by a time on the clock of the log.
    fn may_have_left(&self, _room: RoomKey, _by_ms: i64) -> bool {
        false
    }

    /// The origin whose messages the adapter delivers before the engine knows them.
    fn local_origin(&self) -> Option<InstanceId> {
        None
    }

    /// The gates of these rooms have opened. An adapter with a local origin responds with [`Session::take_local`](super::Session::take_local).
    fn opened(&self, _rooms: &[RoomName]) {}
}

/// A call of `rejoin` that waits for its verdict.
pub(crate) struct Waiter {
    pub(crate) rooms: HashSet<RoomId>,
    /// The verdict of the rooms that are finished.
    pub(crate) reason: Option<Incomplete>,
    pub(crate) end: Box<dyn FnOnce(Result<(), Incomplete>) + Send>,
}

/// A room's progress towards being live on the client. It needs a backfill that began after the join was announced to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The adapter is registering the join.
    Joining,
    /// Waits for the next backfill.
    Due,
    Requested(RoundId),
    /// A [prefetch session](self::prefetch) has had the backfill.
    Prefetched,
    Live,
    /// Joined without `rejoin`, while the client still has a gap here. Until this time, it keeps its old state.
    Unredeemed(u64),
}

/// What a client is told at the end of a replay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Report {
    /// The server has begun the replay by itself.
    #[default]
    OnlyLoss,
    /// The client waits for it.
    Verdict,
}

/// A replay that is not finished.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    /// For a redeemed [`Claim`]: its issuer.
    issuer: Option<InstanceId>,
    report: Report,
    review: Review,
    /// The latest result of [`judge`](super::verdict::judge).
    verdict: Verdict,
    /// Whether the adapter has yet to take the messages of its local origin.
    awaits_local: bool,
}

pub(crate) struct Room {
    pub(crate) name: RoomName,
    pub(crate) range: ReplayRange,
    /// The stamp at which a plain join was carried out. A command of another server makes the membership begin earlier.
    pub(crate) joined: Stamp,
    pub(crate) proof: Proof,
    stage: Stage,
    pub(crate) catch_up: Option<Box<CatchUp>>,
    /// Whether the membership began before the client was connected.
    pub(crate) is_resumed: bool,
    /// Whether the client has a ticket.
    has_ticket: bool,
    /// Set if the replay of the client's gap was skipped after a plain join. A later `rejoin` reports it.
    skipped: Option<Incomplete>,
    /// Whether a server has heard of a first join around a clock jump. It may take later broadcasts for older than the join, and omit them.
    pub(crate) has_join_at_clock_jump: bool,
    /// See [`SessionState::mark_tickets`].
    pub(crate) is_marked: bool,
    /// What the client's ticket says.
    standing: Standing,
    /// When the client redeemed a ticket, until every server has responded to its backfill.
    redeemed: Option<Stamp>,
}

pub(crate) struct SessionState {
    pub(crate) id: Arc<str>,
    pub(crate) ns: NamespaceId,
    pub(crate) target: Box<dyn ReplayTarget>,
    pub(crate) rooms: ByRoom<Room>,
    claims: ByRoom<Claim>,
    /// The rooms for which the client has sent a ticket that is not valid, with their verdicts.
    refused: ByRoom<Incomplete>,
    is_partial: bool,
    /// The room of the whole namespace.
    everyone: RoomId,
    /// The client, and the number of this connection.
    standing: Standing,
    past: Past,
    /// The rooms of the client's socket ids: those that it has named, and those in its [`Past`].
    ids: Box<[Digest]>,
    /// The hashes of the named ones, as senders and as rooms, for messages without digests.
    own_keys: Box<[u64]>,
    /// The room of the socket id of its previous connection.
    previous_id: Option<Digest>,
    /// See [`admit_to_namespace`](Self::admit_to_namespace).
    is_admitted: bool,
    /// Whether the server has begun to disconnect the client before its admission.
    is_rejected: bool,
    /// The client's new removals, for the server's table.
    pub(crate) removals: Vec<Removal>,
    /// The rooms whose tickets a command has ended, and for which this session has recorded a removal of its own.
    ended_by_command: HashSet<Digest>,
    /// The rooms without a ticket that a command has made the client leave, and when. An earlier command may have made it join them.
    possibly_left: HashMap<Digest, Stamp>,
    /// Messages that the client got as plain events before its session began.
    early: Vec<Offset>,
    /// When the session began. Later messages are live for the client, and earlier ones missed.
    began_ms: u64,
    began: Stamp,
    /// When the client was connected. Nothing can be sent before.
    connected_ms: Option<u64>,
    /// The stamp at which the client was connected.
    gap_end: Option<Stamp>,
    /// The position of the live rooms.
    pub(crate) position: Stamp,
    pub(crate) control: Control,
    /// For an adapter with a local origin: the new memberships since [`take_new_tickets`](Self::take_new_tickets).
    new_rooms: Vec<RoomId>,
    waiters: Vec<Waiter>,
    wants_checkpoint: bool,
    /// The number of replayed messages since the last progress report, weighted by their size.
    pub(crate) unreported: usize,
    /// Set when a room has become [`Due`](Stage::Due).
    pub(crate) need: Option<Need>,
    /// Set when a room has become [`Unredeemed`](Stage::Unredeemed). Without a step at that time, the room would never get a position.
    new_deadline: Option<u64>,
    /// Set when the client is told "lost" for a cause that only its session sees.
    pub(crate) cause: Option<Cause>,
    /// When `rejoin` last gated a room.
    last_rejoin_ms: Option<u64>,
    /// See [`prefetch`](self::prefetch).
    is_prefetch: bool,
    /// Whether the messages that precede the disconnect have been sent.
    has_sent_last: bool,
}

impl Room {
    fn new(name: RoomName, range: ReplayRange, standing: Standing) -> Self {
        Self {
            name,
            range,
            joined: Stamp::ZERO,
            proof: Proof::default(),
            stage: Stage::Joining,
            catch_up: None,
            is_resumed: false,
            has_ticket: false,
            skipped: None,
            has_join_at_clock_jump: false,
            is_marked: false,
            standing,
            redeemed: None,
        }
    }

    /// A room that the client joins for the first time.
    fn first_join(name: RoomName, since: Stamp, standing: Standing, cx: &Context<'_>) -> Self {
        let range = ReplayRange { since, joined_on: cx.own, ..ReplayRange::default() };
        Self { proof: Proof::first_join(cx.own), ..Self::new(name, range, standing) }
    }

    /// Holds back some origins, until a backfill has brought their earlier messages.
    pub(crate) fn hold_origins(&mut self, origins: &Arc<HashSet<InstanceId>>) {
        self.proof.hold(origins);
        let review = Review { missing: Missing::GatedOrigins, ..Review::default() };
        self.catch_up.get_or_insert_with(|| Box::new(CatchUp { review, ..CatchUp::default() }));
    }

    /// Moves the cursor to the end of the log for every origin that passes the gate: the client has got these messages as they arrived.
    fn follow_log(&mut self, key: RoomKey, log: &ReplayLog, local: Option<InstanceId>) {
        let awaited = local.filter(|_| self.catch_up.as_ref().is_some_and(|it| it.awaits_local));
        let floor = self.range.floor();
        for list in
            log.lists(key).iter().filter(|list| list.emitter_arrival().is_none_or(|at| at > floor.emitters))
        {
            if let Some(newest) = list.newest().filter(|_| Some(list.origin) != awaited) {
                self.proof.pass_live(&mut self.range, newest);
            }
        }
    }
}

impl SessionState {
    pub(crate) fn new(
        ns: &NamespaceId,
        id: &str,
        request: ResumeRequest,
        target: Box<dyn ReplayTarget>,
        cx: &Context<'_>,
    ) -> Self {
        let ResumeRequest { was, groups, is_partial, .. } = request;
        let Presented { claims, refused, standing, past, previous_id, .. } =
            Presented::read(ns, id, groups, cx);
        let named = || was.iter().map(String::as_str).chain([id]);
        let mut ids: Vec<_> =
            named().map(|id| Digest::of(ns, Some(id))).chain(past.ids.iter().copied()).collect();
        let previous_id = previous_id.or(was.len().checked_sub(1).map(|last| ids[last]));
        ids.sort_unstable();
        ids.dedup();
        Self {
            id: id.into(),
            ns: ns.clone(),
            target,
            rooms: ByRoom::default(),
            claims,
            cause: refused.values().any(|reason| *reason == Incomplete::Lost).then_some(Cause::UnknownIssuer),
            refused,
            is_partial,
            everyone: RoomId::of(ns, None),
            standing,
            past,
            ids: ids.into(),
            own_keys: named().map(|id| ns.room(id).0).collect(),
            previous_id,
            is_admitted: false,
            is_rejected: false,
            removals: Vec::new(),
            ended_by_command: HashSet::default(),
            possibly_left: HashMap::default(),
            early: Vec::new(),
            began_ms: cx.now_ms,
            began: cx.now,
            connected_ms: None,
            gap_end: None,
            position: Stamp::ZERO,
            control: Control { is_hello: true, ..Control::default() },
            new_rooms: Vec::new(),
            waiters: Vec::new(),
            wants_checkpoint: false,
            unreported: 0,
            need: None,
            new_deadline: None,
            last_rejoin_ms: None,
            is_prefetch: false,
            has_sent_last: false,
        }
    }

    pub(crate) fn key(&self, name: &RoomName) -> RoomId {
        if name.is_none() { self.everyone } else { RoomId::of(&self.ns, name.as_deref()) }
    }

    /// Joins the whole namespace. Returns whether it is gated for a replay. A first join gets its ticket with the client's admission.
    fn enter_namespace(&mut self, cx: &Context<'_>) -> bool {
        let room = match self.claims.remove(&self.everyone) {
            Some(claim) => claim.redeem(Stamp::ZERO, cx),
            None => Room::first_join(None, cx.now, self.standing_now(cx), cx),
        };
        let is_gated = room.is_resumed;
        self.rooms.insert(self.everyone, room);
        if is_gated {
            self.joined(&None);
        }
        is_gated
    }

    /// The client can get messages now. Plain joins from a middleware begin now, because it has got nothing so far.
    fn connect(&mut self, cx: &Context<'_>) {
        if self.connected_ms.replace(cx.now_ms).is_some() {
            return;
        }
        self.gap_end = Some(cx.now);
        let is_new = |room: &&mut Room| !room.is_resumed && (room.has_ticket || room.name.is_none());
        for room in self.rooms.values_mut().filter(is_new) {
            room.range.since = cx.now;
            if room.has_ticket {
                let ticket = cx.ticket(&self.ns, room, &self.past);
                self.control.renewed.insert(room.name.clone(), ticket.clone());
                self.control.tickets.insert(room.name.clone(), Some(ticket));
            }
        }
    }

    /// The client joins a room without requesting a replay. It has been a member since the stamp `since`.
    pub(crate) fn join(&mut self, name: &RoomName, since: Stamp, cx: &Context<'_>) {
        let key = self.key(name);
        if self.rooms.contains_key(&key) {
            return;
        }
        let first = Room::first_join(name.clone(), since, self.standing_now(cx), cx);
        let mut room = Room { joined: cx.now, ..first };
        if self.claims.contains_key(&key) || self.refused.contains_key(&key) || self.is_partial {
            room.stage = Stage::Unredeemed(cx.now_ms + REDEEM_MS);
            self.new_deadline = Some(cx.now_ms + REDEEM_MS);
        } else {
            room.has_ticket = true;
            self.control.set_ticket(name, Some(cx.ticket(&self.ns, &room, &self.past)));
            self.new_rooms.extend(self.target.local_origin().map(|_| key));
        }
        self.rooms.insert(key, room);
    }

    /// The client joins a room and requests a replay from the stamp `earliest` on. Returns whether the room is gated now, or the reason why
    /// there is no replay. `has_replay` is whether the same call replays any room.
    fn rejoin(
        &mut self,
        name: &RoomName,
        earliest: Stamp,
        has_replay: bool,
        cx: &Context<'_>,
    ) -> Result<bool, Incomplete> {
        let key = self.key(name);
        let is_member = self.rooms.contains_key(&key);
        let standing = self.standing_now(cx);
        let first_join = || Room::first_join(name.clone(), cx.now, standing, cx);
        let room = self.rooms.entry(key).or_insert_with(first_join);
        // The namespace can be gated before it has its ticket.
        if let Some(catch_up) = room.catch_up.as_mut().filter(|_| room.has_ticket || name.is_some()) {
            catch_up.report = Report::Verdict;
            if let Some(reason) = room.skipped.take() {
                catch_up.review.finding = Finding::Unreported(reason);
            }
            room.range.raise_start(earliest);
            return Ok(false);
        }
        if let Some(claim) = self.claims.remove(&key) {
            *room = claim.redeem(earliest, cx);
            return Ok(true);
        }
        room.range.earliest = room.range.earliest.max(earliest);
        let is_new = !std::mem::replace(&mut room.has_ticket, true);
        let missing = self.is_partial.then_some(Incomplete::Invalid);
        let reason = if is_new { self.refused.remove(&key).or(missing) } else { None };
        let reason = reason.or(room.skipped.take());
        if is_new {
            room.stage = Stage::Joining;
            self.control.set_ticket(name, Some(cx.ticket(&self.ns, room, &self.past)));
            // With a reason, the ticket must not arrive without the verdict.
            self.new_rooms.extend(self.target.local_origin().filter(|_| reason.is_none()).map(|_| key));
        }
        if (self.connected_ms.is_none() || has_replay) && name.is_some() && !is_member && reason.is_none() {
            // A client in a middleware gets no broadcasts, so it catches up when it is connected. The room also waits for the replays of the
            // same call, which a message to both rooms would otherwise overtake.
            room.catch_up = Some(Box::new(CatchUp { report: Report::Verdict, ..CatchUp::default() }));
            room.proof.close();
            room.is_resumed = true;
            return Ok(true);
        }
        let verdict = self.control.rejoined.entry(name.clone()).or_default();
        *verdict = verdict.or(reason);
        reason.map_or(Ok(false), Err)
    }

    /// A control with only the tickets of new memberships. An adapter that delivers by itself sends it ahead of the queued one: a client that
    /// gets a message or an acknowledgement without its ticket would take its next reconnect for a first join.
    #[cfg(feature = "bridge")]
    fn take_new_tickets(&mut self, cx: &Context<'_>) -> Option<Value> {
        self.connected_ms?;
        let mut control = Control::default();
        for room in std::mem::take(&mut self.new_rooms).iter().filter_map(|key| self.rooms.get(key)) {
            control.tickets.insert(room.name.clone(), Some(cx.ticket(&self.ns, room, &self.past)));
        }
        let event = std::cell::Cell::new(None);
        control.flush(self.target.kind(), |sent| event.replace(Some(sent)).is_none());
        event.into_inner()
    }

    /// The adapter has announced a join to the cluster.
    fn joined(&mut self, name: &RoomName) {
        let key = self.key(name);
        if let Some(room) = self.rooms.get_mut(&key).filter(|room| room.stage == Stage::Joining) {
            room.stage = Stage::Due;
            self.need =
                self.need.max(Some(if room.catch_up.is_some() { Need::Replay } else { Need::Position }));
        }
    }

    /// The client leaves a room, or was to leave one that it has not rejoined yet. Either ends its right to read there. Returns whether the
    /// client is notified.
    fn leave(&mut self, name: &RoomName, cx: &Context<'_>) -> bool {
        let key = self.key(name);
        let (room, claim) = (self.rooms.remove(&key), self.claims.remove(&key));
        let had_ticket = claim.is_some() || room.as_ref().is_some_and(|room| room.has_ticket);
        let until = if room.is_some() { cx.now } else { self.gap_end.unwrap_or(cx.now) };
        let claimed = claim.filter(|claim| claim.is_recent).map(|claim| claim.member_since());
        if let Some(since) = room.map(|room| room.range.first_readable()).into_iter().chain(claimed).min() {
            self.remember_left(key, since, until, cx);
        }
        let is_notified = had_ticket | self.refused.remove(&key).is_some() | self.is_partial;
        if is_notified {
            self.control.set_ticket(name, None);
        }
        is_notified
    }

    /// The rooms that the client is in, or has a ticket for.
    fn all_rooms(&self) -> Vec<RoomName> {
        let names =
            self.rooms.values().map(|room| &room.name).chain(self.claims.values().map(|claim| &claim.name));
        names.filter(|name| name.is_some()).cloned().collect()
    }

    /// Begins a new membership in the rooms for which `rejoin` has not come before `now_ms`. The application has chosen to do without the replay.
    fn expire_claims(&mut self, now_ms: u64, cx: &Context<'_>) {
        for (key, room) in &mut self.rooms {
            if matches!(room.stage, Stage::Unredeemed(until_ms) if until_ms <= now_ms) {
                let unclaimed = self.refused.remove(key).unwrap_or(Incomplete::Invalid);
                room.skipped = Some(self.claims.remove(key).map_or(unclaimed, |_| Incomplete::Expired));
                (room.stage, room.has_ticket) = (Stage::Due, true);
                self.control.set_ticket(&room.name, Some(cx.ticket(&self.ns, room, &self.past)));
                self.need = self.need.max(Some(Need::Position));
            }
        }
    }

    /// Sends the pending control event. Returns whether none is left.
    pub(crate) fn flush(&mut self) -> bool {
        let Self { control, target, .. } = self;
        control.is_empty()
            || (self.connected_ms.is_some() && control.flush(target.kind(), |event| target.send(event, true)))
    }
}
