//! The task that drives replay: it watches the peers, starts and ends backfills, and steps the sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinSet, yield_now};
use tokio::time::sleep;

use super::backfill::{Backfill, Outcome, Queries, Query};
use super::catch_up::Next;
use super::session::Stage;
use super::verdict::{Incomplete, ReplayRange};
use super::{CHECKPOINT_MS, SessionId, State, instance_of, is_linked};
use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::InstanceId;
use crate::engine::replay::Replay;
use crate::peers::peer::LinkState;
use crate::quic::wire::extensions::Extension;

/// The shortest pause between two checkpoints, while servers end.
const CHECKPOINT_PAUSE_MS: u64 = 250;
/// The shortest pause between two backfills. Clients that reconnect meanwhile share the next one. It grows with the number of servers, and of
/// backfills that still wait.
const BACKFILL_PAUSE_MS: u64 = 25;
/// The pause between two backfills while a server has no link. The others may know how it has ended.
const UNLINKED_PAUSE_MS: u64 = 150;
/// How long a first join waits for the backfill that makes it live, plus [`JOIN_PAUSE_PER_SERVER_MS`]. Its messages do not wait.
const JOIN_PAUSE_MS: u64 = 500;
const JOIN_PAUSE_PER_SERVER_MS: u64 = 20;
/// The longest pause of the driver, and the pause while a backfill waits.
const IDLE_MS: u64 = 1_000;
const BUSY_MS: u64 = 50;
/// The first and the longest pause for a client whose buffer is full.
const RETRY_MS: u64 = 2;
const LONGEST_RETRY_MS: u64 = 128;
/// The shortest pause between two reports of message loss to the pages.
const GAP_PAUSE_MS: u64 = 1_000;
/// A server that was stalled or lacked a link for this long, in microseconds, may have missed messages of emitters.
const ABSENT_US: u64 = 2_000_000;
/// The driver yields to other tasks after this many sessions.
const SESSIONS_PER_TURN: usize = 8;

/// The driver's pending work and its deadlines. Times are those of `Clock::now_ms`.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// The sessions that need a step now.
    ready: BTreeSet<SessionId>,
    /// The sessions whose buffer is full: when to try again, and the last pause.
    retries: BTreeMap<SessionId, (u64, u64)>,
    /// The sessions with a room that waits for the next backfill.
    due: BTreeSet<SessionId>,
    backfill_ms: Option<u64>,
    last_backfill: u64,
    last_backfill_ms: u64,
    servers: u64,
    /// When the last checkpoint began, and its stamp. `None` if the next backfill has to be one.
    checkpoint: Option<(u64, u64)>,
    /// [`Ledger::version`](super::ledger::Ledger::version) at the last backfill, and `crashes` at the last complete one.
    version: u64,
    crashes: u64,
    /// The `single_copy_until` that the last backfill sent to the other servers.
    single_copy_until: u64,
    /// `crashes` at the last call of [`State::refetch`].
    refetch: u64,
    /// The last stamp at which this server ran and had a link to every other one.
    last_connected: Option<u64>,
    polled_ms: u64,
    expired_ms: u64,
    gap_ms: Option<u64>,
    has_unreported_gap: bool,
}

impl Schedule {
    /// Requests a backfill at this time or sooner. Returns whether that is sooner than before.
    pub(super) fn request(&mut self, at_ms: u64) -> bool {
        let is_sooner = self.backfill_ms.is_none_or(|before_ms| at_ms < before_ms);
        if is_sooner {
            self.backfill_ms = Some(at_ms);
        }
        is_sooner
    }

    pub(super) fn request_checkpoint(&mut self) {
        self.checkpoint = None;
        self.request(0);
    }

    pub(super) fn step(&mut self, id: SessionId) {
        self.ready.insert(id);
    }

    /// Records a session's pending work: see [`SessionState::due`](super::session::SessionState::due). Returns whether the driver must wake
    /// up.
    pub(super) fn note(&mut self, id: SessionId, due: Option<bool>, is_blocked: bool, now_ms: u64) -> bool {
        let is_new_retry = is_blocked && !self.retries.contains_key(&id);
        if is_new_retry {
            self.retries.insert(id, (now_ms + RETRY_MS, RETRY_MS));
        }
        let Some(is_replay) = due else { return is_new_retry };
        self.due.insert(id);
        let at_ms =
            if is_replay { 0 } else { now_ms + JOIN_PAUSE_MS + JOIN_PAUSE_PER_SERVER_MS * self.servers };
        self.request(at_ms) || is_new_retry
    }
}

impl Replay {
    /// Runs until the server stops.
    pub(crate) async fn drive(self: Arc<Self>) {
        while !self.is_enabled() || self.state.lock().is_emitter {
            self.wake.notified().await;
        }
        self.activate(&mut self.state.lock());
        let (mut events, mut fetches) = (self.router.events.subscribe(), JoinSet::new());
        let mut has_event = true;
        loop {
            let closed = std::mem::take(&mut *self.closed.lock());
            let sessions: Vec<_> = self
                .with_state(|state, _| closed.iter().filter_map(|id| state.remove_session(*id)).collect());
            drop(sessions);
            let ready = self.with_state(|state, now| {
                self.tick(state, now, std::mem::take(&mut has_event), &mut fetches);
                std::mem::take(&mut state.schedule.ready)
            });
            for (index, id) in ready.into_iter().enumerate() {
                self.step_session(id);
                if index % SESSIONS_PER_TURN == 0 {
                    yield_now().await;
                }
            }
            let pause_ms = self.pause_ms(&self.state.lock());
            if pause_ms > 0 {
                tokio::select! {
                    () = self.wake.notified() => {}
                    () = sleep(Duration::from_millis(pause_ms)) => {}
                    _ = events.recv() => has_event = true,
                    Some(_) = fetches.join_next() => {}
                }
            }
            while fetches.try_join_next().is_some() {}
        }
    }

    /// Gives every page its position as soon as possible, because this server is about to close its clients.
    pub(crate) fn request_checkpoint(&self) {
        self.state.lock().schedule.request_checkpoint();
        self.wake.notify_one();
    }

    /// Notifies every page that messages were lost. In a burst of losses, the first and the last are reported.
    pub(super) fn report_gap(&self, state: &mut State) {
        let (schedule, now_ms) = (&mut state.schedule, self.router.clock.now_ms());
        schedule.has_unreported_gap = schedule.gap_ms.is_some_and(|last_ms| now_ms < last_ms + GAP_PAUSE_MS);
        if schedule.has_unreported_gap {
            // A page that leaves before the report has a cursor beyond the lost messages.
            state.ledger.horizon.lost_until = state.clock.next(self.router.clock.now_us());
            return;
        }
        schedule.gap_ms = Some(now_ms);
        for id in state.sessions.keys().copied().collect::<Vec<_>>() {
            self.with_session(state, id, |session, cx| session.report_gap(Incomplete::Lost, cx));
        }
    }

    fn tick(self: &Arc<Self>, state: &mut State, now: u64, has_event: bool, fetches: &mut JoinSet<()>) {
        let now_ms = self.router.clock.now_ms();
        // Emitters stop sending to a server that is stalled or cut off, and may exit before it is back.
        let was_absent = state.schedule.last_connected.is_some_and(|stamp| now > stamp + ABSENT_US);
        if !state.ledger.has_unlinked() {
            state.schedule.last_connected = Some(now);
            if was_absent {
                state.refetch();
            }
        }
        if has_event || now_ms >= state.schedule.polled_ms + 4 * BUSY_MS {
            state.schedule.polled_ms = now_ms;
            self.poll_peers(state, now);
        }
        if now_ms >= state.schedule.expired_ms + IDLE_MS {
            state.schedule.expired_ms = now_ms;
            let oldest_ms = self.log_time_ms() - self.time_ms();
            state.log.expire(oldest_ms);
            state.direct.retain(|_, (_, at_ms)| now_ms < *at_ms + 2 * IDLE_MS);
            let State { merged, ledger, .. } = state;
            merged.retain(|id, _| ledger.is_alive(*id));
        }
        if state.schedule.has_unreported_gap
            && state.schedule.gap_ms.is_some_and(|at_ms| now_ms >= at_ms + GAP_PAUSE_MS)
        {
            self.report_gap(state);
        }
        let Schedule { retries, ready, .. } = &mut state.schedule;
        ready.extend(retries.iter().filter(|(_, (at_ms, _))| *at_ms <= now_ms).map(|(id, _)| *id));
        self.poll_backfills(state, now, now_ms);
        if state.next_backfill_ms() <= now_ms {
            let (id, responders) = state.begin_backfill(now, now_ms);
            for server in responders.iter() {
                fetches.spawn(Arc::clone(self).fetch(id, *server));
            }
            self.poll_backfills(state, now, now_ms);
        }
    }

    fn pause_ms(&self, state: &State) -> u64 {
        let now_ms = self.router.clock.now_ms();
        let tick_ms = now_ms + if state.backfills.is_empty() { IDLE_MS } else { BUSY_MS };
        let retries = state.schedule.retries.values().map(|(at_ms, _)| *at_ms);
        let next_ms = retries.chain([tick_ms, state.next_backfill_ms()]).min().unwrap_or(tick_ms);
        if state.schedule.ready.is_empty() { next_ms.saturating_sub(now_ms).max(1) } else { 0 }
    }

    /// Updates the ledger with the current link states.
    fn poll_peers(&self, state: &mut State, now: u64) {
        let (peers, had_legacy) = (self.router.peers(), !state.legacy_peers.is_empty());
        // A peer that has gone may still be listed beside its successor.
        let linked: HashMap<InstanceId, _> =
            peers.iter().filter(|peer| is_linked(peer)).map(|peer| (instance_of(peer), peer)).collect();
        for id in state.ledger.alive().filter(|id| !linked.contains_key(id)).collect::<Vec<_>>() {
            state.ledger.set_linked(id, false, now);
        }
        for (id, peer) in &linked {
            state.ledger.set_linked(*id, true, now);
            if peer.lacks(Extension::Replay) {
                state.legacy_peers.insert(*id);
                self.describe_legacy(state, peer);
            }
        }
        let State { legacy_peers, ledger, .. } = state;
        ledger.expire(now);
        legacy_peers.retain(|id| ledger.is_alive(*id));
        // According to gossip, such a server is running, so it accepts messages that this one does not receive.
        if peers
            .iter()
            .any(|peer| peer.state() == LinkState::Unreachable && ledger.is_lost(instance_of(peer)))
        {
            ledger.horizon.lost_until = now;
        }
        if !had_legacy && !state.legacy_peers.is_empty() {
            state.schedule.request_checkpoint();
        }
        state.schedule.servers = linked.len() as u64;
        if state.ledger.has_unlinked() {
            let Schedule { last_backfill_ms, servers, .. } = state.schedule;
            state.schedule.request(last_backfill_ms + UNLINKED_PAUSE_MS + 10 * servers);
        }
    }

    /// Declares servers lost that have not responded within the resume window, and reports the progress of each backfill to its sessions.
    fn poll_backfills(&self, state: &mut State, now: u64, now_ms: u64) {
        let mut silent_ms = HashMap::<InstanceId, u64>::default();
        for backfill in state.backfills.values() {
            for server in &backfill.outstanding {
                silent_ms.entry(*server).or_insert(now_ms - backfill.began_ms);
            }
        }
        for (server, _) in
            silent_ms.iter().filter(|(_, ms)| u128::from(**ms) >= self.link.resume_window.as_millis())
        {
            state.ledger.lose(*server, now);
        }
        for (id, mut backfill) in std::mem::take(&mut state.backfills) {
            let outcome = backfill.poll(
                &state.ledger,
                now,
                now_ms,
                |server| silent_ms[&server],
                |queries| state.late_origins(queries),
            );
            if !outcome.is_some_and(|outcome| state.report(id, &backfill, &outcome)) {
                state.backfills.insert(id, backfill);
            }
        }
    }

    fn step_session(&self, id: SessionId) {
        let mut state = self.state.lock();
        let before = state.schedule.retries.remove(&id);
        let step = self.with_session(&mut state, id, |session, cx| {
            let sent = session.unreported;
            (session.step(cx), session.unreported != sent, cx.now_ms)
        });
        match step {
            Some((Next::Now, ..)) => state.schedule.step(id),
            Some((Next::Retry, has_sent, now_ms)) => {
                let last_ms = before.filter(|_| !has_sent).map_or(0, |(_, pause_ms)| pause_ms);
                let pause_ms = (2 * last_ms).clamp(RETRY_MS, LONGEST_RETRY_MS);
                state.schedule.retries.insert(id, (now_ms + pause_ms, pause_ms));
            }
            Some((Next::Idle, ..)) | None => {}
        }
    }
}

impl State {
    /// Refetches emitter messages for all connected clients. An emitter may have sent some only to other servers, because it had not
    /// discovered this one yet, or could not reach it.
    pub(super) fn refetch(&mut self) {
        self.ledger.crashes += 1;
        self.schedule.refetch = self.ledger.crashes;
        self.schedule.request(0);
    }

    /// The origins without stamps that have sent to this server or to these rooms, except those whose first message arrived here.
    fn late_origins(&self, queries: &Queries) -> HashSet<InstanceId> {
        let newest = queries.keys().flat_map(|room| self.log.lists(*room)).filter_map(|list| list.newest());
        let logged = newest.filter(|offset| offset.stamp().is_none()).map(|offset| offset.origin);
        logged
            .chain(self.known_origins.iter().copied())
            .filter(|origin| !self.known_from_first.contains(origin))
            .collect()
    }

    /// When the next checkpoint is due. After a server has ended, pages need a later position to survive a crash.
    fn next_checkpoint_ms(&self) -> u64 {
        match self.schedule.checkpoint {
            _ if self.sessions.is_empty() => u64::MAX,
            None => 0,
            Some((at_ms, stamp)) if self.ledger.safe_position() > stamp && self.ledger.has_replica() => {
                at_ms + CHECKPOINT_PAUSE_MS
            }
            Some((at_ms, stamp))
                if self.ledger.horizon.lost_until.max(self.ledger.horizon.unkept_until) > stamp =>
            {
                at_ms + CHECKPOINT_PAUSE_MS
            }
            Some((at_ms, _)) => at_ms + CHECKPOINT_MS,
        }
    }

    fn next_backfill_ms(&self) -> u64 {
        let schedule = &self.schedule;
        // Servers learn of new and ended servers through backfills, and only a backfill detects an unresponsive one.
        let has_single_copies =
            self.ledger.horizon.single_copy_until > schedule.single_copy_until && self.ledger.has_replica();
        let change_ms = (self.ledger.version != schedule.version || has_single_copies)
            .then(|| schedule.last_backfill_ms + 10 * schedule.servers);
        let due_ms =
            [schedule.backfill_ms, change_ms].into_iter().flatten().fold(self.next_checkpoint_ms(), u64::min);
        let pause_ms = BACKFILL_PAUSE_MS + schedule.servers / 4 + 4 * self.backfills.len() as u64;
        due_ms.max(if schedule.last_backfill == 0 { 0 } else { schedule.last_backfill_ms + pause_ms })
    }

    /// Starts a backfill for all rooms that are due. Returns its number, and the servers to query.
    fn begin_backfill(&mut self, now: u64, now_ms: u64) -> (u64, Arc<[InstanceId]>) {
        let is_checkpoint = self.next_checkpoint_ms() <= now_ms;
        let schedule = &mut self.schedule;
        schedule.last_backfill += 1;
        schedule.single_copy_until = self.ledger.horizon.single_copy_until;
        (schedule.backfill_ms, schedule.last_backfill_ms, schedule.version) =
            (None, now_ms, self.ledger.version);
        if is_checkpoint {
            schedule.checkpoint = Some((now_ms, now));
        }
        let (id, sessions) = (schedule.last_backfill, Vec::from_iter(std::mem::take(&mut schedule.due)));
        let mut responders: Vec<InstanceId> = self.ledger.alive().collect();
        responders.sort_unstable();
        let backfill = Backfill {
            began_ms: now_ms,
            queries: Arc::new(self.queries(id, &sessions)),
            sessions,
            outstanding: responders.iter().copied().collect(),
            responders: responders.into(),
            watermark: self.watermark(now),
            losses: Default::default(),
            is_checkpoint,
            crashes: self.ledger.crashes,
            reported: None,
        };
        let responders = Arc::clone(&backfill.responders);
        self.backfills.insert(id, backfill);
        (id, responders)
    }

    /// Assigns the due rooms of some sessions to a backfill, and returns its queries.
    fn queries(&mut self, backfill: u64, due: &[SessionId]) -> Queries {
        let mut queries = Queries::default();
        let mut add = |ns: &_, key, range: &ReplayRange| match queries.get_mut(&key) {
            Some((_, query)) => query.include(range),
            None => _ = queries.insert(key, (Clone::clone(ns), Query::new(key, range))),
        };
        for id in due {
            let Some(session) = self.sessions.get_mut(id) else { continue };
            let local = session.target.local_origin();
            for (key, room) in session.rooms.iter_mut().filter(|(_, room)| room.stage == Stage::Due) {
                room.stage = Stage::Requested(backfill);
                if room.catch_up.is_some() {
                    room.follow_log(*key, &self.log, local);
                    add(&session.ns, *key, &room.range);
                }
            }
        }
        // A server that has crashed may have sent its last messages only to others. Connected clients need them before their next position.
        if self.ledger.crashes != self.schedule.crashes {
            let is_refetch = self.schedule.crashes < self.schedule.refetch;
            for (key, members) in &self.members {
                let Some(session) = members.first().and_then(|id| self.sessions.get(id)) else { continue };
                let since = if is_refetch { self.clock.epoch.min(self.settled) } else { self.settled };
                let mut range = ReplayRange { since, position: self.settled, ..ReplayRange::default() };
                let newest = self.log.lists(*key).iter().filter_map(|list| list.newest());
                newest.filter(|it| !is_refetch || it.stamp().is_some()).for_each(|it| range.advance(it));
                add(&session.ns, *key, &range);
            }
        }
        queries
    }

    /// Passes the outcome of a backfill to its sessions. Returns whether the backfill is over.
    fn report(&mut self, id: u64, backfill: &Backfill, outcome: &Outcome) -> bool {
        for session_id in &backfill.sessions {
            let Some(session) = self.sessions.get_mut(session_id) else { continue };
            for room in session.rooms.values_mut().filter(|room| room.stage == Stage::Requested(id)) {
                match outcome {
                    Outcome::Progress(progress) => room.progress = Some(Arc::clone(progress)),
                    Outcome::Void => room.stage = Stage::Due,
                }
            }
            let waiting = if matches!(outcome, Outcome::Void) {
                &mut self.schedule.due
            } else {
                &mut self.schedule.ready
            };
            waiting.insert(*session_id);
        }
        match outcome {
            Outcome::Progress(progress) if !progress.is_complete => return false,
            Outcome::Void if backfill.is_checkpoint => self.schedule.request_checkpoint(),
            Outcome::Void => _ = self.schedule.request(0),
            Outcome::Progress(_) => {
                self.settled = self.settled.max(backfill.watermark);
                self.schedule.crashes = self.schedule.crashes.max(backfill.crashes);
                for (id, session) in self.sessions.iter_mut().filter(|_| backfill.is_checkpoint) {
                    session.wants_checkpoint = true;
                    self.schedule.ready.insert(*id);
                }
            }
        }
        true
    }

    /// The stamp up to which this server has published all its messages, if that is `now` or earlier.
    pub(super) fn watermark(&self, now: u64) -> u64 {
        self.unpublished.map_or(now, |(first, _)| now.min(first - 1))
    }
}
