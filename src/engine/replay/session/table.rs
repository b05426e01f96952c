//! All sessions of a server, indexed by room, by the round that they wait for, and by their next step (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::catch_up::Next;
use super::needs::{Need, Progress, Queries, RoundId};
use super::{Room, SessionState, Stage};
use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::RoomKey;
use crate::engine::replay::SessionId;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::{Cause, Ledger};
use crate::engine::replay::log::ReplayLog;
use crate::engine::replay::removals::Removal;
use crate::engine::replay::room_id::{Digest, RoomId};
use crate::engine::replay::verdict::Incomplete;
use crate::quic::wire::PayloadKind;
use crate::quic::wire::events::is_envelope;
use crate::rooms::RoomMap;

/// The first and the longest pause for a client whose buffer is full.
const RETRY_MS: u64 = 2;
const LONGEST_RETRY_MS: u64 = 128;

#[derive(Default)]
pub(crate) struct Sessions {
    by_id: HashMap<SessionId, SessionState>,
    last_id: u64,
    /// The number of sessions by their event format, and by whether they may read the events of a custom parser.
    formats: Vec<(Format, usize)>,
    /// A session can be in several rooms with one key.
    members: RoomMap<BTreeSet<(SessionId, Digest)>>,
    /// The steps that are due at a time: see [`SessionState::deadlines`].
    deadlines: BTreeSet<(u64, SessionId)>,
    /// The sessions that need a step now.
    ready: BTreeSet<SessionId>,
    /// The sessions whose buffer is full.
    retries: BTreeMap<SessionId, Retry>,
    /// The sessions with a room that waits for the next round, and for each open round.
    due: BTreeSet<SessionId>,
    requested: BTreeMap<RoundId, BTreeSet<SessionId>>,
}

type Format = (PayloadKind, bool);

struct Retry {
    at_ms: u64,
    pause_ms: u64,
}

/// The work that a change of a session leaves for the driver.
pub(crate) struct FollowUp {
    pub(crate) need: Option<Need>,
    pub(crate) cause: Option<Cause>,
    pub(crate) has_new_retry: bool,
    pub(crate) removals: Vec<Removal>,
}

impl Sessions {
    pub(crate) fn insert(&mut self, session: SessionState) -> SessionId {
        *self.count_of(&session) += 1;
        self.last_id += 1;
        self.by_id.insert(SessionId(self.last_id), session);
        SessionId(self.last_id)
    }

    pub(crate) fn remove(&mut self, id: SessionId) -> Option<SessionState> {
        let mut session = self.by_id.remove(&id)?;
        *self.count_of(&session) -= 1;
        if self.by_id.len() < self.by_id.capacity() / 8 {
            self.by_id.shrink_to(2 * self.by_id.len());
        }
        self.retries.remove(&id);
        session.rooms.keys().for_each(|room| self.set_member(*room, id, false));
        session.waiters.drain(..).for_each(|waiter| (waiter.end)(Err(Incomplete::Pending)));
        Some(session)
    }

    fn count_of(&mut self, session: &SessionState) -> &mut usize {
        let format = (session.target.kind(), session.target.opens_envelopes());
        let index = self.formats.iter().position(|(other, _)| *other == format).unwrap_or_else(|| {
            self.formats.push((format, 0));
            self.formats.len() - 1
        });
        &mut self.formats[index].1
    }

    /// Whether any session cannot read an event. This saves a visit to the members of every message.
    pub(crate) fn may_reject(&self, kind: PayloadKind, payload: &[u8]) -> bool {
        let mut formats = self.formats.iter().filter(|(_, sessions)| *sessions > 0);
        formats.any(|((own, opens_envelopes), _)| {
            *own != kind || (!opens_envelopes && is_envelope(kind, payload))
        })
    }

    pub(super) fn set_member(&mut self, RoomId { key, digest }: RoomId, id: SessionId, is_member: bool) {
        if is_member {
            self.members.entry(key).or_default().insert((id, digest));
        } else if self.members.get_mut(&key).is_some_and(|it| it.remove(&(id, digest)) && it.is_empty()) {
            self.members.remove(&key);
        }
    }

    /// Schedules the deadlines of a session, if it is connected.
    pub(super) fn add_deadlines(&mut self, id: SessionId) {
        let deadlines =
            self.by_id.get(&id).and_then(|session| Some(session.deadlines(session.connected_ms?)));
        self.deadlines.extend(deadlines.into_iter().flatten().map(|at_ms| (at_ms, id)));
    }

    /// Changes a session, and notes what it waits for. `None` if it is closed.
    pub(crate) fn update<T>(
        &mut self,
        id: SessionId,
        now_ms: u64,
        change: impl FnOnce(&mut SessionState) -> T,
    ) -> Option<(T, FollowUp)> {
        let session = self.by_id.get_mut(&id)?;
        let result = change(session);
        let need = session.need.take();
        if need.is_some() {
            self.due.insert(id);
        }
        let has_new_retry =
            session.connected_ms.is_some() && !session.control.is_empty() && !self.retries.contains_key(&id);
        if has_new_retry {
            self.retries.insert(id, Retry { at_ms: now_ms + RETRY_MS, pause_ms: RETRY_MS });
        }
        let deadline = session.new_deadline.take().map(|at_ms| (at_ms, id));
        self.deadlines.extend(deadline);
        let has_new_retry =
            has_new_retry || (deadline.is_some() && self.deadlines.first() == deadline.as_ref());
        let (cause, removals) = (session.cause.take(), std::mem::take(&mut session.removals));
        Some((result, FollowUp { need, cause, has_new_retry, removals }))
    }

    /// For a live message, which leaves no work for the driver.
    pub(crate) fn get_mut(&mut self, id: SessionId) -> Option<&mut SessionState> {
        self.by_id.get_mut(&id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// The number of sessions, stand-ins included, and of the clients with an overdue replay.
    pub(crate) fn counts(&self) -> (usize, usize) {
        let is_overdue = |room: &Room| {
            room.catch_up.is_some()
                && room.proof.progress.as_ref().is_some_and(|it| it.is_overdue && !it.is_complete)
        };
        let in_rounds = self.in_rounds().into_iter().filter_map(|id| self.by_id.get(&id));
        let waiting = in_rounds.filter(|it| !it.is_prefetch && it.rooms.values().any(is_overdue));
        (self.by_id.len(), waiting.count())
    }

    pub(crate) fn has_position_before(&self, stamp: Stamp) -> bool {
        let is_behind = |it: &SessionState| {
            it.rooms.values().any(|room| it.position_in(room).max(room.range.since) < stamp)
        };
        self.by_id.values().any(is_behind)
    }

    pub(crate) fn has_member_in(&self, rooms: &[u64]) -> bool {
        rooms.iter().any(|room| self.members.contains_key(&RoomKey(*room)))
    }

    pub(crate) fn ids(&self) -> Vec<SessionId> {
        self.by_id.keys().copied().collect()
    }

    /// The members of some rooms that meet a condition, each once.
    pub(crate) fn members_where(
        &self,
        rooms: &[u64],
        is_wanted: impl Fn(&SessionState) -> bool,
    ) -> Vec<SessionId> {
        let mut ids: Vec<_> =
            self.members_of(rooms).filter(|(_, it)| is_wanted(it)).map(|(id, _)| id).collect();
        ids.sort_unstable();
        ids
    }

    /// The members of some rooms, each once.
    pub(super) fn members_of(&self, rooms: &[u64]) -> impl Iterator<Item = (SessionId, &SessionState)> {
        let members = rooms.iter().filter_map(|room| self.members.get(&RoomKey(*room))).flatten();
        let mut seen = (rooms.len() > 1).then(HashSet::default);
        let mut previous = None;
        let members = members.map(|(id, _)| *id).filter(move |id| {
            previous.replace(*id) != Some(*id) && seen.as_mut().is_none_or(|seen| seen.insert(*id))
        });
        members.filter_map(|id| Some((id, self.by_id.get(&id)?)))
    }

    pub(crate) fn rooms(&self) -> impl Iterator<Item = RoomKey> {
        self.members.keys().copied()
    }

    /// The sessions with a room that waits for a round.
    pub(crate) fn in_rounds(&self) -> BTreeSet<SessionId> {
        self.requested.values().flatten().chain(&self.due).copied().collect()
    }

    /// The rooms that wait for a round.
    pub(crate) fn rooms_of(&self, round: RoundId) -> impl Iterator<Item = RoomKey> {
        let sessions = self.requested.get(&round).into_iter().flatten().filter_map(|id| self.by_id.get(id));
        sessions
            .flat_map(|session| &session.rooms)
            .filter(move |(_, room)| room.stage == Stage::Requested(round))
            .map(|(id, _)| id.key)
    }

    /// Assigns the due rooms to a round, and returns their queries.
    pub(crate) fn begin_round(&mut self, round: RoundId, log: &ReplayLog, ledger: &Ledger) -> Queries {
        let is_first_join = |room: &Room| room.stage == Stage::Due && room.proof.is_first_join();
        let rooms = self.due.iter().filter_map(|id| self.by_id.get(id)).flat_map(|it| it.rooms.values());
        let oldest = rooms.filter(|room| is_first_join(room)).map(|room| room.range.since).min();
        let (unaware, unaware_until) = oldest.map(|join| ledger.unaware_of(join)).unwrap_or_default();
        let (unaware, mut queries) = (Arc::new(unaware), Queries::default());
        for id in &self.due {
            let Some(session) = self.by_id.get_mut(id) else { continue };
            let local = session.target.local_origin();
            for (key, room) in session.rooms.iter_mut().filter(|(_, room)| room.stage == Stage::Due) {
                if is_first_join(room) && room.range.since <= unaware_until {
                    room.hold_origins(&unaware);
                }
                room.stage = Stage::Requested(round);
                if room.catch_up.is_some() {
                    room.follow_log(key.key, log, local);
                    queries.add(key.key, &room.range);
                }
            }
        }
        self.requested.insert(round, std::mem::take(&mut self.due));
        queries
    }

    /// Passes the progress of a round to its rooms.
    pub(crate) fn report(&mut self, round: RoundId, progress: Progress) {
        let progress = Arc::new(progress);
        let sessions = self.take_round(round, |room| room.proof.progress = Some(Arc::clone(&progress)));
        self.ready.extend(&sessions);
        if !progress.is_complete {
            self.requested.insert(round, sessions);
        }
    }

    /// Makes the rooms of a void round wait for the next one.
    pub(crate) fn repeat(&mut self, round: RoundId) {
        let sessions = self.take_round(round, |room| room.stage = Stage::Due);
        self.due.extend(sessions);
    }

    /// Has every session send its position.
    pub(crate) fn checkpoint(&mut self) {
        for (id, session) in &mut self.by_id {
            session.wants_checkpoint = true;
            self.ready.insert(*id);
        }
    }

    pub(super) fn request_step(&mut self, id: SessionId) {
        self.ready.insert(id);
    }

    /// Takes the sessions that need a step. [`stepped`](Self::stepped) must follow for each.
    pub(crate) fn take_ready(&mut self, now_ms: u64) -> BTreeSet<SessionId> {
        self.ready.extend(self.retries.iter().filter(|(_, retry)| retry.at_ms <= now_ms).map(|(id, _)| *id));
        let due = self.deadlines.extract_if(..=(now_ms, SessionId(u64::MAX)), |_| true);
        self.ready.extend(due.map(|(_, id)| id));
        std::mem::take(&mut self.ready)
    }

    /// Schedules a session's next step. The pause doubles while its client reads nothing.
    pub(crate) fn stepped(&mut self, id: SessionId, next: Next, has_sent: bool, now_ms: u64) {
        let before = self.retries.remove(&id).filter(|_| !has_sent);
        match next {
            Next::Now => self.request_step(id),
            Next::Retry => {
                let pause_ms = before.map_or(RETRY_MS, |retry| LONGEST_RETRY_MS.min(2 * retry.pause_ms));
                self.retries.insert(id, Retry { at_ms: now_ms + pause_ms, pause_ms });
            }
            Next::Idle => {}
        }
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(crate) fn next_retry_ms(&self) -> Option<u64> {
        self.retries
            .values()
            .map(|retry| retry.at_ms)
            .chain(self.deadlines.first().map(|(at_ms, _)| *at_ms))
            .min()
    }

    fn take_round(&mut self, round: RoundId, change: impl Fn(&mut Room)) -> BTreeSet<SessionId> {
        let sessions = self.requested.remove(&round).unwrap_or_default();
        for id in &sessions {
            let Some(session) = self.by_id.get_mut(id) else { continue };
            session.rooms.values_mut().filter(|room| room.stage == Stage::Requested(round)).for_each(&change);
        }
        sessions
    }
}
