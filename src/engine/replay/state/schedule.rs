//! The periodic work: timers, the outputs of the [`Rounds`], and the steps of sessions (pure).

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, RoomKey};
use crate::engine::replay::backfill::preload::Preload;
use crate::engine::replay::backfill::rounds::{Input, Now, Output, Rounds};
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::Lookup;
use crate::engine::replay::range::ReplayRange;
use crate::engine::replay::session::needs::{Backfill, Need, Progress, RoundId};
use crate::engine::replay::timers::Timer;
use crate::engine::replay::{ReplayState, SessionId};

/// The longest pause of the driver, and the pause while a round waits.
const IDLE_MS: u64 = 1_000;
const BUSY_MS: u64 = 50;
/// After this many new emitters, a checkpoint lets the clients drop them from their cursors.
const EMITTERS_PER_CHECKPOINT: usize = 50;

impl ReplayState {
    /// Runs the timers that are due, and ends and begins rounds. Returns the backfills to send.
    pub(crate) fn tick(&mut self, lookup: Option<Lookup>) -> Vec<Arc<Backfill>> {
        self.run_timers();
        let mut begun = Vec::new();
        loop {
            self.update_mode(lookup);
            let (rounds, now) = self.rounds();
            let stamp = now.stamp;
            let outputs = rounds.handle(Input::Tick, &now);
            // One more tick follows a new round, which is complete at once if this server is alone.
            let is_last = outputs.is_empty() || !begun.is_empty();
            for output in outputs {
                begun.extend(self.execute(output, stamp));
            }
            if is_last {
                return begun;
            }
        }
    }

    /// Feeds the rounds any input but a tick. No such input begins a backfill.
    pub(crate) fn apply(&mut self, input: Input) {
        let (rounds, now) = self.rounds();
        let stamp = now.stamp;
        for output in rounds.handle(input, &now) {
            self.execute(output, stamp);
        }
    }

    /// Takes the sessions that need a [step](Self::step_session), and requests a round for the [`Preload`] if one is due.
    pub(crate) fn take_ready(&mut self) -> BTreeSet<SessionId> {
        if self.wants_preload() {
            self.apply(Input::Request(Need::Replay));
        }
        self.sessions.take_ready(self.time.ms)
    }

    pub(crate) fn step_session(&mut self, id: SessionId) {
        let step = self.with_session(id, |session, cx| {
            let sent = session.unreported;
            (session.step(cx), session.unreported != sent)
        });
        if let Some((next, has_sent)) = step {
            self.sessions.stepped(id, next, has_sent, self.time.ms);
        }
    }

    pub(crate) fn pause_ms(&mut self) -> u64 {
        if self.sessions.has_ready() {
            return 0;
        }
        let retry_ms = self.sessions.next_retry_ms().unwrap_or(u64::MAX);
        let removals_ms =
            if self.removals.has_unsent() { self.timers.due_ms(Timer::Removals) } else { u64::MAX };
        let (rounds, now) = self.rounds();
        let longest_ms = if rounds.is_idle() { IDLE_MS } else { BUSY_MS };
        retry_ms.min(removals_ms).min(rounds.next_ms(&now)).saturating_sub(now.ms).clamp(1, longest_ms)
    }

    /// The origins whose messages to some rooms must wait while servers are `outstanding`: see [`Progress::waiting`].
    pub(crate) fn waiting(
        &self,
        outstanding: Vec<InstanceId>,
        rooms: HashSet<RoomKey>,
        now: Stamp,
    ) -> HashSet<InstanceId> {
        let newest = rooms.into_iter().flat_map(|room| self.log.lists(room)).filter_map(|list| list.newest());
        let unknown = newest.filter(|it| it.stamp().is_none() && !self.emitters.knows(it.origin));
        let servers = outstanding.into_iter().chain(self.ledger.recently_ended(now));
        let emitters = unknown.map(|offset| offset.origin).chain(self.emitters.with_holes());
        emitters.chain(servers.flat_map(InstanceId::process_origins)).collect()
    }

    fn execute(&mut self, output: Output, now: Stamp) -> Option<Arc<Backfill>> {
        match output {
            Output::Wake => self.wake(),
            Output::GiveUp(server) => {
                if self.ledger.is_linked(server) && self.timers.fire(Timer::LagWarning, self.time.ms) {
                    self.output(super::Output::Lagging(server));
                }
                self.ledger.give_up(server, now);
            }
            Output::Begin { round, responders, is_repair } => {
                let mut backfill = self.backfill(round, responders, is_repair);
                if self.wants_preload() {
                    self.preload.begin(round, now, self.log.whole_after, &mut backfill.queries);
                }
                return Some(Arc::new(backfill));
            }
            Output::Partial { round, outstanding, losses, is_overdue } => {
                let waiting =
                    Arc::new(self.waiting(outstanding, self.sessions.rooms_of(round).collect(), now));
                self.sessions.report(round, Progress { waiting, losses, is_overdue, ..Progress::default() });
            }
            Output::Void(round) => {
                self.preload.void(round);
                self.sessions.repeat(round);
            }
            Output::Complete { round, progress, is_checkpoint, covered } => {
                self.preload.complete(round, &progress.losses);
                self.sessions.report(round, progress);
                if let Some(watermark) = covered.filter(|_| !self.sessions.is_empty()) {
                    self.emitters.cover(watermark);
                }
                if is_checkpoint {
                    self.emitters.new_origins = 0;
                    self.sessions.checkpoint();
                }
            }
        }
        None
    }

    fn rounds(&mut self) -> (&mut Rounds, Now<'_>) {
        let stamp = self.now();
        let now = Now {
            ms: self.time.ms,
            stamp,
            watermark: self.clock.watermark(stamp),
            ledger: &self.ledger,
            has_sessions: !self.sessions.is_empty(),
            has_unreported_gap: self.has_unreported_gap,
            verdict_ms: self.settings.verdict_ms,
            resume_window_ms: u64::try_from(self.settings.resume_window.as_millis()).unwrap_or(u64::MAX),
        };
        (&mut self.rounds, now)
    }

    /// The first round comes first, because it finds the other servers and the holes that would outdate the fetch.
    fn wants_preload(&self) -> bool {
        Preload::is_early(self.time.us)
            && self.rounds.position() > Stamp::ZERO
            && self.ledger.alive().next().is_some()
            && self.preload.is_due(self.log.whole_after)
    }

    fn backfill(&mut self, round: RoundId, responders: Arc<[InstanceId]>, is_repair: bool) -> Backfill {
        let mut queries = self.sessions.begin_round(round, &self.log, &self.ledger);
        if is_repair {
            let position = self.rounds.position();
            for room in self.sessions.rooms() {
                let mut range = ReplayRange { since: position, position, ..ReplayRange::default() };
                let newest = self.log.lists(room).iter().filter_map(|list| list.newest());
                newest.for_each(|it| range.advance(it));
                queries.add(room, &range);
            }
        }
        Backfill { round, responders, queries }
    }

    fn run_timers(&mut self) {
        if self.timers.fire(Timer::Expiry, self.time.ms) {
            let now = self.now();
            self.log.expire(self.log_time_ms() - self.retention_ms());
            self.log.age_losses(now);
            self.removals.forget(now.minus_us(self.ticket_age_us()));
            self.emitters.expire();
            self.expire_prefetches();
            if self.emitters.new_origins >= EMITTERS_PER_CHECKPOINT {
                self.emitters.new_origins = 0;
                self.apply(Input::Checkpoint);
            }
        }
        if self.has_unreported_gap && self.timers.is_due(Timer::GapReport, self.time.ms) {
            self.report_delayed_gap();
        }
    }

    fn update_mode(&mut self, lookup: Option<Lookup>) {
        let now = self.now();
        let before = self.ledger.mode();
        let mode = self.ledger.update_mode(lookup, now);
        if mode != before {
            self.output(super::Output::Mode(mode));
        }
    }
}
