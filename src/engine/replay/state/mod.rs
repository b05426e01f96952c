//! The decisions of the [`ReplayState`] that involve several parts of replay (pure).

mod drops;
mod messages;
mod partition_heal;
mod peers;
mod schedule;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use super::backfill::rounds::Input;
use super::boundary::{Output, Settings};
use super::clock::{LogicalClock, Stamp};
use super::ledger::{Cause, Horizon, Ledger, PossibleLoss, Scope};
use super::log::ReplayLog;
use super::removals::Removals;
use super::session::SessionState;
use super::session::table::Sessions;
use super::{CHECKPOINT_MS, ClockSync, Context, MissedConfig, ReplayState, SessionId};
use crate::base::domain::Place;
use crate::base::ids::InstanceId;
use crate::engine::stats::counters::REPLAY_VERDICTS;

/// A client that a server closes is back on another one within this time.
const RECONNECT_MS: i64 = 10_000;

impl ReplayState {
    pub(crate) fn new(
        own: InstanceId,
        place: Place,
        clock: LogicalClock,
        settings: Settings,
        verdicts: Arc<[AtomicU64; REPLAY_VERDICTS.len()]>,
    ) -> Self {
        let log = ReplayLog::new(MissedConfig::default().memory_bytes);
        let removals = Removals::new(MissedConfig::default().removal_bytes());
        Self { settings, verdicts, own, clock, log, removals, ledger: Ledger::at(place), ..Self::default() }
    }

    pub(crate) fn take_outputs(&mut self) -> Vec<Output> {
        if std::mem::replace(&mut self.reported_version, self.ledger.version) != self.ledger.version {
            self.output(Output::ReportCrashes);
        }
        for loss in self.ledger.take_possible_losses() {
            self.explain(loss);
        }
        std::mem::take(&mut self.outputs)
    }

    pub(crate) fn output(&mut self, output: Output) {
        self.outputs.push(output);
    }

    pub(crate) fn wake(&mut self) {
        self.output(Output::Wake);
    }

    /// See [`LogicalClock::now`].
    pub(crate) fn now(&mut self) -> Stamp {
        self.clock.now(self.time.us)
    }

    /// See [`LogicalClock::next`].
    pub(crate) fn next_stamp(&mut self) -> Stamp {
        self.clock.next(self.time.us)
    }

    /// Records a cause that covers all messages and positions so far.
    pub(crate) fn record_now(&mut self, cause: Cause, servers: &[InstanceId]) {
        let until =
            if cause.scope() == Scope::Direct { self.clock.peek(self.time.us) } else { self.next_stamp() };
        self.ledger.record(cause, servers, until);
    }

    /// The clock by which messages expire.
    pub(crate) fn log_time_ms(&self) -> i64 {
        self.time.ms.cast_signed()
    }

    fn retention_ms(&self) -> i64 {
        i64::try_from(self.settings.retention.as_millis()).unwrap_or(i64::MAX)
    }

    pub(crate) fn retention_us(&self) -> u64 {
        self.retention_ms().cast_unsigned().saturating_mul(1000)
    }

    /// How old the tickets of a client can be when its replay begins to expire: they are renewed with a checkpoint.
    pub(crate) fn ticket_age_us(&self) -> u64 {
        self.retention_us() + CHECKPOINT_MS * 1000
    }

    /// Whether nothing is known that would make the replay of a client incomplete, if it reconnected now.
    pub(crate) fn can_complete(&mut self) -> bool {
        let Horizon { lost_until, unkept_until, .. } = self.ledger.horizon();
        let horizon = lost_until.max(unkept_until).max(self.log.last_own_loss);
        let age_us = self.now().us_since(horizon);
        let is_horizon_ahead = horizon > Stamp::ZERO
            && (age_us < RECONNECT_MS.cast_unsigned() * 1000
                || (age_us < self.retention_us() && self.sessions.has_position_before(horizon)));
        let is_log_short =
            self.log.evicted_until_ms.is_some_and(|at_ms| self.log_time_ms() < at_ms + RECONNECT_MS);
        let (_, waiting) = self.sessions.counts();
        !is_horizon_ahead && !is_log_short && waiting == 0 && !self.has_unreported_gap
    }

    /// This server publishes, or issues a ticket.
    pub(crate) fn note_activity(&mut self) {
        self.clock_sync.note_use();
        self.active_since_us.get_or_insert(self.time.us);
    }

    /// Moves the clock to a stamp of another server.
    pub(crate) fn observe(&mut self, from: InstanceId, stamp: Stamp) {
        let before = std::mem::replace(&mut self.clock_sync, ClockSync::Synced);
        if self.clock.observe(stamp, self.time.us) {
            let now = self.now();
            self.ledger.clock_jumped(now);
            if before == ClockSync::Unsynced {
                // Its messages so far may be older than positions that the cluster has given out.
                if !(self.emitters.is_empty()
                    && self.serving_since_us.is_none()
                    && self.add_loss_to_own_rooms())
                {
                    self.ledger.record(Cause::ClockBehind, &[], now);
                }
            } else if before == ClockSync::Synced {
                self.ledger.record(Cause::ClockJump, &[from], now);
            }
        }
    }

    /// Updates a session, and schedules its follow-up work. `None` if it is closed.
    pub(crate) fn with_session<T>(
        &mut self,
        id: SessionId,
        change: impl FnOnce(&mut SessionState, &Context<'_>) -> T,
    ) -> Option<T> {
        let (sessions, cx) = self.sessions();
        let (result, follow_up) = sessions.update(id, cx.now_ms, |session| change(session, &cx))?;
        if let Some(cause) = follow_up.cause {
            self.record_now(cause, &[]);
        }
        if let Some(need) = follow_up.need {
            self.apply(Input::Request(need));
        }
        for removal in &follow_up.removals {
            // A later ticket must not be older than the removal.
            self.next_stamp();
            if !self.removals.has_unsent() {
                self.wake();
            }
            self.removals.add_own(removal);
        }
        if follow_up.has_new_retry {
            self.wake();
        }
        Some(result)
    }

    pub(crate) fn sessions(&mut self) -> (&mut Sessions, Context<'_>) {
        let cx = Context {
            own: self.own,
            now: self.now(),
            now_ms: self.time.ms,
            epoch: self.clock.epoch,
            log: &self.log,
            ledger: &self.ledger,
            position: self.rounds.position(),
            covered: self.emitters.covered(),
            emitters: &self.emitters,
            removals: &self.removals,
            keys: self.settings.keys.as_deref().unwrap_or_default(),
            mark_keys: &self.settings.mark_keys,
            verdicts: &*self.verdicts,
            budget: &self.held_budget,
        };
        (&mut self.sessions, cx)
    }

    fn explain(&mut self, loss: PossibleLoss) {
        let PossibleLoss { cause, until, .. } = loss;
        let age_us = self.clock.peek(self.time.us).us_since(until);
        // Few clients have a position that is older than the log.
        let is_recent = age_us < self.retention_us();
        let is_before_start = until <= self.clock.epoch;
        let is_irrelevant = match cause {
            // Usually a round has completed between the two ends.
            Cause::SecondEndBeforeRound => is_before_start || !self.sessions.has_position_before(until),
            // Every new server inherits the whole history of the cluster.
            _ => cause.is_inherited() && is_before_start && !is_recent,
        };
        if is_irrelevant {
            return;
        }
        // Losses and drops have warnings of their own.
        let is_warning = cause.scope() != Scope::Direct && is_recent && !self.sessions.is_empty();
        self.output(Output::Explain { loss, age_us, is_warning });
    }
}

impl ClockSync {
    fn note_use(&mut self) {
        if *self == Self::Unused {
            *self = Self::Unsynced;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::engine::replay::verdict::Incomplete;
    use crate::tests::simulation::simulate;

    #[test]
    fn a_lost_message_could_make_a_replay_incomplete_but_not_an_unkept_one_to_an_empty_room() {
        simulate(async |_, [node]| {
            let replay = &node.engine().replay;
            tokio::time::sleep(Duration::from_secs(20)).await;
            assert!(replay.lock().can_complete());
            replay.lock().add_loss(&[1 << 40], Incomplete::Unkept);
            assert!(replay.lock().can_complete());
            replay.lock().add_loss(&[1 << 40], Incomplete::Lost);
            assert!(!replay.lock().can_complete());
            tokio::time::sleep(Duration::from_secs(11)).await;
            assert!(replay.lock().can_complete());
        });
    }
}
