//! Judges the replays of a session (pure).

use super::ticket::{MARKED, Since};
use super::{Lack, Room, SessionState, Stage, Waiter};
use crate::base::ids::RoomKey;
use crate::engine::replay::Context;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::{Cause, Horizon};
use crate::engine::replay::offset::Offset;
use crate::engine::replay::verdict::{Incomplete, judge, judge_again};

impl SessionState {
    /// Checks the replays whose backfill has responses for reasons to be incomplete. Returns the rooms that are ready for messages, sorted.
    pub(super) fn judge(&mut self, cx: &Context<'_>) -> Vec<RoomKey> {
        let (mut ready, local) = (Vec::new(), self.target.local_origin());
        for (key, room) in &mut self.rooms {
            // The earlier rooms of a loop in a middleware are judged again when the client is connected.
            let can_wait = self.connected_ms.is_none()
                && room.name.is_some()
                && room.catch_up.as_ref().is_some_and(|it| it.is_judged);
            if can_wait && !self.waiters.iter().any(|waiter| waiter.rooms.contains(key)) {
                continue;
            }
            let Some(progress) = room.proof.progress.clone() else { continue };
            room.follow_log(*key, cx.log, local);
            let is_first_join = !room.is_resumed && room.range.position == Stamp::ZERO;
            room.has_join_at_clock_jump |=
                is_first_join && !progress.is_complete && cx.position < cx.ledger.horizon().clock_jump;
            let Some(catch_up) = &mut room.catch_up else { continue };
            if catch_up.lack == Lack::Origins && !progress.is_complete {
                // The server that has not responded may be the one with the earlier messages.
                continue;
            }
            if let Some(ticket) = catch_up.unresolved {
                let since = match (ticket.since, cx.epoch(ticket.issuer)) {
                    (Since::IssuerClock(time_us), Some(epoch)) => Stamp::of_clock(time_us, epoch),
                    _ if progress.is_complete => {
                        self.cause = Some(Cause::UnknownIssuer);
                        catch_up.reason = Some(Incomplete::Lost);
                        cx.now
                    }
                    _ => continue,
                };
                (room.range.since, catch_up.unresolved) = (room.range.since.max(since), None);
            }
            let losses = progress.losses.get(key).into_iter().flatten().copied().chain(cx.log.losses(*key));
            let losses = losses.filter(|loss| !cx.is_covered(loss, &room.range));
            let is_for_origins = catch_up.lack == Lack::Origins;
            let is_held = |last: Offset| last.stamp().is_none() || room.proof.holds(last.origin);
            let losses = losses.filter(|loss| !is_for_origins || loss.offset.is_some_and(is_held));
            let mut horizon = if is_for_origins { Horizon::default() } else { cx.ledger.horizon() };
            if room.has_join_at_clock_jump {
                // That is reported when the room goes live, because a server can omit messages until it has responded.
                horizon.clock_jump = Stamp::ZERO;
            }
            let cannot_vouch = |issuer| progress.is_fenced || !cx.covers_positions_of(issuer);
            let is_unknown = || progress.is_complete && catch_up.issuer.is_some_and(cannot_vouch);
            let new_reason = match catch_up.reported {
                Some(reported) => {
                    // The horizon can grow with every step, so it counts once. After that, the client learns of lost servers like all
                    // connected ones.
                    let is_due = progress.is_complete && !catch_up.is_judged;
                    judge_again(
                        &room.range,
                        reported,
                        if is_due { horizon.lost_until } else { Stamp::ZERO },
                        losses,
                    )
                }
                None => (catch_up.reason)
                    .or_else(|| judge(&room.range, &horizon, losses))
                    .or_else(|| is_unknown().then_some(Incomplete::Lost)),
            };
            let is_foreign = |issuer| ![cx.own, MARKED].contains(&issuer) && !cx.ledger.contains(issuer);
            if new_reason == Some(Incomplete::Lost)
                && progress.is_complete
                && catch_up.issuer.is_some_and(is_foreign)
            {
                self.cause = Some(Cause::UnknownIssuer);
            }
            catch_up.is_judged |= progress.is_complete;
            catch_up.reason = catch_up.reason.or(new_reason);
            if new_reason.is_some() {
                room.proof.reported_at = cx.now;
            }
            if new_reason.is_some() && self.version.has_controls() {
                catch_up.reported = Some(cx.now);
                cx.give_verdict(&mut self.control, &room.name, new_reason);
            }
            ready.push(*key);
        }
        ready.sort_unstable();
        ready
    }

    /// Tells the client before a position passes messages that this server may have missed for good. A replay has the cluster's horizon for
    /// that, unless it has left out a server or has its verdict already.
    pub(super) fn judge_connected(&mut self, cx: &Context<'_>) {
        let (position, missed_until) = (self.position, cx.ledger.missed_until());
        let is_affected = |_, room: &Room| match &room.proof.progress {
            None => {
                room.stage == Stage::Live && room.proof.may_have_missed(&room.range, position, missed_until)
            }
            Some(progress) => {
                let is_replay =
                    room.catch_up.as_ref().is_some_and(|it| it.lack == Lack::Any && it.reported.is_none());
                (progress.omits_server || !is_replay)
                    && room.proof.may_have_missed(&room.range, Stamp::ZERO, missed_until)
            }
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
                // A room has its progress before the step that judges it.
                let is_due = if progress.is_complete { catch_up.is_judged } else { progress.is_overdue };
                let is_decided = is_due || catch_up.reason.is_some();
                if !is_decided || (is_connected && (progress.is_complete || room.proof.is_closed())) {
                    return None;
                }
                match catch_up.reason {
                    Some(reason) => verdict = Err(reason),
                    None if !progress.is_complete => verdict = verdict.and(Err(Incomplete::Pending)),
                    None => {}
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
