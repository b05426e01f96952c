//! Collects the facts for [`judge`], and passes its verdicts to the client and to the calls of `rejoin` (pure).

use super::needs::Progress;
use super::ticket::MARKED;
use super::{CatchUp, Room, SessionState, Stage, Waiter};
use crate::base::ids::{InstanceId, RoomKey};
use crate::engine::replay::Context;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::Cause;
use crate::engine::replay::room_id::RoomId;
use crate::engine::replay::verdict::{
    Backfill, ConnectedRoom, Delivery, Facts, Incomplete, Issuer, KnownLoss, Phase, Verdict, judge,
    judge_connected,
};

impl SessionState {
    /// Judges the replays whose backfill has responses. Returns the rooms that are ready for messages, sorted.
    pub(super) fn judge_replays(&mut self, cx: &Context<'_>) -> Vec<RoomId> {
        self.check_removals(cx);
        let local = self.target.local_origin();
        let mut ready = Vec::new();
        for (key, room) in &mut self.rooms {
            // A middleware that calls `rejoin` in a loop would have each earlier room judged again with every call. Once is enough, when
            // the client is connected.
            let can_wait = self.connected_ms.is_none()
                && room.name.is_some()
                && room.catch_up.as_ref().is_some_and(|it| it.review.phase == Phase::Judged)
                && !self.waiters.iter().any(|waiter| waiter.rooms.contains(key));
            let must_wait = !self.is_admitted && room.name.is_none();
            let Some(progress) = room.proof.progress.clone().filter(|_| !can_wait && !must_wait) else {
                continue;
            };
            if room.awaits_issuer(cx) {
                continue;
            }
            if room.has_unknown_issuer(cx) {
                room.end_unknown_ticket(self.gap_end, cx);
            }
            room.follow_log(key.key, cx.log, local);
            room.note_clock_jump(&progress, cx);

            let verdict = room.verdict(key.key, &progress, cx);
            let Some(catch_up) = room.catch_up.as_mut() else { continue };
            catch_up.verdict = verdict;
            if verdict == Verdict::Blocked {
                continue;
            }
            ready.push(*key);
            if progress.is_complete {
                catch_up.review.phase = Phase::Judged;
            }
            let Verdict::Incomplete(reason) = verdict else { continue };
            if reason == Incomplete::Lost
                && progress.is_complete
                && issuer(catch_up.issuer, cx) == Issuer::Unknown
            {
                self.cause = Some(Cause::UnknownIssuer);
            }
            room.proof.reported_at = cx.now;
            catch_up.review.finding.report(reason, cx.now);
            cx.give_verdict(&mut self.control, &room.name, Some(reason));
        }
        ready.sort_unstable();
        ready
    }

    /// Tells a connected client of the losses that [`judge_connected`] finds.
    pub(super) fn judge_connected(&mut self, cx: &Context<'_>) {
        let (position, missed_until) = (self.position, cx.ledger.missed_until());
        let is_affected = |_, room: &Room| {
            matches!(judge_connected(&room.as_connected(position), missed_until), Verdict::Incomplete(_))
        };
        if self.rooms.iter().any(|(key, room)| room.has_ticket && is_affected(*key, room)) {
            self.report_loss(Incomplete::Lost, is_affected, cx);
        }
    }

    /// Ends the calls of `rejoin` whose verdict is known, or takes too long. Before the client is connected, they do not wait for delivery.
    pub(super) fn wake_waiters(&mut self, cx: &Context<'_>) {
        let (rooms, is_connected) = (&self.rooms, self.connected_ms.is_some());
        let verdict = |waiter: &Waiter| {
            let mut verdict = waiter.reason.map_or(Ok(()), Err);
            for room in waiter.rooms.iter().filter_map(|key| rooms.get(key)) {
                let Some(catch_up) = &room.catch_up else { continue };
                let progress = room.proof.progress.as_ref()?;
                let is_opening = room.proof.is_closed() && !room.awaits_issuer(cx);
                if is_connected && (progress.is_complete || is_opening) {
                    return None;
                }
                match catch_up.outcome() {
                    Some(Err(reason)) => verdict = Err(reason),
                    Some(Ok(())) if progress.is_complete => {}
                    _ if progress.is_overdue && !progress.is_complete => {
                        verdict = verdict.and(Err(Incomplete::Pending));
                    }
                    // A room has its progress before the step that judges it.
                    _ => return None,
                }
            }
            Some(verdict)
        };
        for waiter in std::mem::take(&mut self.waiters) {
            match verdict(&waiter) {
                Some(verdict) => {
                    if verdict == Err(Incomplete::Pending) {
                        cx.count(verdict.err());
                    }
                    (waiter.end)(verdict);
                }
                None => self.waiters.push(waiter),
            }
        }
    }
}

impl CatchUp {
    /// The result of the replay, for the client and for `rejoin`. `None` while it has neither a loss nor the verdict "complete".
    pub(super) fn outcome(&self) -> Option<Result<(), Incomplete>> {
        match self.review.finding.reason() {
            Some(reason) => Some(Err(reason)),
            None => (self.verdict == Verdict::Complete).then_some(Ok(())),
        }
    }
}

impl Room {
    fn as_connected(&self, position: Stamp) -> ConnectedRoom<'_> {
        let delivery = match &self.proof.progress {
            Some(progress) => Delivery::Backfill {
                omits_server: progress.omits_server,
                review: self.catch_up.as_ref().map(|catch_up| catch_up.review),
            },
            None if self.stage == Stage::Live => Delivery::Live { position },
            None => Delivery::Undecided,
        };
        ConnectedRoom { range: &self.range, delivery, reported_at: self.proof.reported_at }
    }

    fn verdict(&self, key: RoomKey, progress: &Progress, cx: &Context<'_>) -> Verdict {
        let Some(catch_up) = &self.catch_up else { return Verdict::Blocked };
        let facts = Facts {
            range: &self.range,
            backfill: match (progress.is_complete, progress.is_fenced) {
                (false, _) => Backfill::Waiting,
                (true, false) => Backfill::Complete,
                (true, true) => Backfill::Fenced,
            },
            horizon: cx.ledger.horizon(),
            issuer: issuer(catch_up.issuer, cx),
            has_join_at_clock_jump: self.has_join_at_clock_jump,
        };
        let of_other_logs = progress.losses.get(&key).into_iter().flatten().copied();
        let losses = of_other_logs.chain(cx.log.losses(key)).map(|loss| KnownLoss {
            loss,
            emitter_arrival: loss.offset.and_then(|last| cx.emitters.arrived_by(last)),
            is_origin_gated: loss.offset.is_some_and(|last| self.proof.holds(last.origin)),
        });
        judge(catch_up.review, &facts, losses)
    }

    /// Sets [`has_join_at_clock_jump`](Self::has_join_at_clock_jump) if no backfill has completed since the last jump.
    fn note_clock_jump(&mut self, progress: &Progress, cx: &Context<'_>) {
        let is_first_join = !self.is_resumed && self.range.position == Stamp::ZERO;
        self.has_join_at_clock_jump |=
            is_first_join && !progress.is_complete && cx.position < cx.ledger.horizon().clock_jump;
    }
}

fn issuer(id: Option<InstanceId>, cx: &Context<'_>) -> Issuer {
    match id {
        None => Issuer::None,
        Some(id) if id == cx.own || cx.ledger.covers_positions_of(id) => Issuer::Trusted,
        Some(id) if id == MARKED || cx.ledger.contains(id) => Issuer::Distrusted,
        Some(_) => Issuer::Unknown,
    }
}
