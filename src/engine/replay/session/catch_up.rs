//! Catch-up: replays missed messages to a reconnected client, and takes its rooms from gated to live (pure).
//!
//! Each [`step`](SessionState::step) judges first, then sends a batch from the log, and opens the gates when nothing is left. The order
//! matters: a cursor that passes a dropped message would hide the loss from the next replay.

use std::sync::Arc;

use socketioxide_core::Value;

use super::proof::Route;
use super::protocol::RoomName;
use super::{Report, Room, SessionState, Stage};
use crate::base::hash::HashSet;
use crate::base::ids::InstanceId;
use crate::engine::replay::Context;
use crate::engine::replay::clock::{FIRST_STAMP, Stamp};
use crate::engine::replay::log::{Entry, Message};
use crate::engine::replay::offset::Offset;
use crate::engine::replay::room_id::RoomId;
use crate::engine::replay::verdict::{Finding, Incomplete, find_loss};

/// The most messages that one step sends, because it holds the replay lock.
const BATCH: usize = 256;
/// The client gets a progress report after this many replayed messages. If the replay is interrupted, it must deduplicate at most as many.
const REPORT_EVERY: usize = 1024;
/// A message counts once more for each of these, so that a client on a slow link that reconnects often still gets ahead.
const REPORT_BYTES: usize = 256;
/// For this time after the client has connected, namespace-wide broadcasts that exclude some rooms are held back, while the application
/// joins these rooms.
const EXCEPT_GRACE_MS: u64 = 250;
/// An emitter stays in a cursor for this much longer, in microseconds. Its message may have reached another server later, which would
/// replay it.
const ARRIVAL_SPREAD_US: u64 = 1_000_000;
/// The most bytes that [`SessionState::resume_namespace`] replays, because it does so without flow control.
const RESUME_BYTES: usize = 64 << 10;

/// When a session needs its next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// When something has happened.
    Idle,
    Now,
    /// In a moment, because the client's buffer is full.
    Retry,
}

impl SessionState {
    pub(crate) fn step(&mut self, cx: &Context<'_>) -> Next {
        if self.is_prefetch {
            return Next::Idle;
        }
        self.run_deadlines(cx);
        self.expire_claims(cx.now_ms, cx);
        let ready = self.judge_replays(cx);
        self.judge_connected(cx);
        let next = if self.connected_ms.is_some() { self.advance(&ready, cx) } else { Next::Idle };
        self.wake_waiters(cx);
        next
    }

    /// Replays the broadcasts to the whole namespace from this server's log as the client is admitted, and opens their gate. Otherwise every
    /// other message would overtake them until the backfill ends. The verdict and the `held` origins still wait for that. If the client has
    /// missed none, the gate opens as it connects.
    ///
    /// Returns `None` if the replay is left to the steps. An adapter with a local origin gets the events, and writes them itself.
    pub(super) fn resume_namespace(
        &mut self,
        held: HashSet<InstanceId>,
        cx: &Context<'_>,
    ) -> Option<Vec<Value>> {
        self.connected_ms?;
        self.check_removals(cx);
        let key = self.everyone;
        let room =
            self.rooms.get(&key).filter(|room| room.proof.is_closed() && !room.has_unknown_issuer(cx))?;
        let review = room.catch_up.as_ref()?.review;
        if review.finding != Finding::NoLoss
            || find_loss(&room.range, &cx.ledger.horizon(), cx.log.losses(key.key)).is_some()
        {
            return None;
        }
        let backlog = self.backlog(&[key], BATCH, |_, origin| !held.contains(&origin), cx);
        let wanted: Vec<_> =
            backlog.iter().map(|entry| &entry.message).filter(|it| self.wants(&[key], it, cx)).collect();
        let is_long =
            backlog.len() == BATCH || wanted.iter().map(|it| it.payload.len()).sum::<usize>() > RESUME_BYTES;
        // See `EXCEPT_GRACE_MS`.
        let needs_step = |it: &&Message| !self.is_admitted || !it.except.is_empty() || !self.is_sendable(it);
        if is_long || wanted.iter().any(needs_step) || !self.flush() {
            return None;
        }
        let room = self.rooms.get_mut(&key)?;
        let mut events = Vec::new();
        for message in wanted {
            let event = encode_for_client(message);
            if self.target.local_origin().is_some() {
                events.extend(event);
            } else if event.is_some_and(|event| !self.target.send(event, false)) {
                return None;
            }
            room.proof.pass_whole_log(&mut room.range, message.offset);
        }
        room.proof.open_except(&Arc::new(held));
        self.target.opened(&[None]);
        Some(events)
    }

    /// Whether the namespace's replay may have a broadcast from before the client connected.
    pub(super) fn may_have_missed_broadcasts(&self, cx: &Context<'_>) -> bool {
        let key = self.everyone;
        let Some(room) = self.rooms.get(&key) else { return false };
        let backlog = self.backlog(&[key], usize::MAX, |_, _| true, cx);
        let is_missed =
            |it: &Message| self.gap_end.is_none_or(|end| it.stamp < end) && self.wants(&[key], it, cx);
        !room.proof.progress.as_ref().is_some_and(|progress| progress.is_complete)
            || backlog.iter().any(|entry| is_missed(&entry.message))
    }

    /// Returns the messages of the adapter's local origin that it has published since the gates of these rooms opened. It delivers all
    /// later ones itself.
    pub(super) fn take_local(&mut self, names: &[RoomName], cx: &Context<'_>) -> Vec<Value> {
        let awaits = |key: &RoomId| self.rooms.get(key).is_some_and(awaits_local);
        let mut keys: Vec<RoomId> = names.iter().map(|name| self.key(name)).filter(awaits).collect();
        keys.sort_unstable();
        // The log may have evicted some of them.
        self.judge_replays(cx);
        let local = self.target.local_origin();
        let backlog = self.backlog(&keys, usize::MAX, |_, origin| Some(origin) == local, cx);
        let mut events = Vec::new();
        for message in backlog.iter().map(|entry| &entry.message) {
            if self.wants(&keys, message, cx) && self.check_selected(message, cx) {
                events.extend(encode_for_client(message));
            }
        }
        for key in keys {
            if let Some(catch_up) = self.rooms.get_mut(&key).and_then(|room| room.catch_up.as_mut()) {
                catch_up.awaits_local = false;
            }
        }
        events
    }

    fn advance(&mut self, ready: &[RoomId], cx: &Context<'_>) -> Next {
        if self.unreported >= REPORT_EVERY {
            self.report_progress();
        }
        if !self.flush() {
            return Next::Retry;
        }
        let backlog =
            self.backlog(ready, BATCH, |room, origin| room.proof.route(origin) == Route::Replay, cx);
        if !backlog.iter().all(|entry| self.replay(ready, entry, cx)) {
            return Next::Retry;
        }
        if backlog.len() == BATCH {
            return Next::Now;
        }
        self.open_gates(ready, cx);
        self.go_live(cx);
        self.report_progress();
        if self.flush() { Next::Idle } else { Next::Retry }
    }

    /// The next `limit` messages to some rooms.
    fn backlog(
        &self,
        keys: &[RoomId],
        limit: usize,
        is_next: impl Fn(&Room, InstanceId) -> bool,
        cx: &Context<'_>,
    ) -> Vec<Arc<Entry>> {
        let mut found = Vec::new();
        for (key, room) in keys.iter().filter_map(|key| Some((*key, self.rooms.get(key)?))) {
            let floor = room.range.floor();
            for list in cx.log.lists(key.key).iter().filter(|list| is_next(room, list.origin)) {
                found.extend(list.after(room.range.cursor(list.origin), floor).take(limit));
            }
        }
        in_order(found, limit)
    }

    /// Sends a message from the log, if the client wants it. Returns false if it has to be tried again.
    fn replay(&mut self, ready: &[RoomId], entry: &Arc<Entry>, cx: &Context<'_>) -> bool {
        let message = &entry.message;
        if self.wants(ready, message, cx) {
            if self.replaying(ready, message).any(|(key, _)| self.target.may_have_left(key.key, entry.at_ms))
            {
                return false;
            }
            if self.awaits_excepted_rooms(message, cx) {
                return false;
            }
            let is_sent = if self.check_sendable(message, cx) {
                self.target.wants_replay()
                    && encode_for_client(message).is_none_or(|event| self.target.send_replayed(entry, event))
            } else {
                self.flush()
            };
            if !is_sent {
                return false;
            }
            self.unreported += 1 + message.payload.len() / REPORT_BYTES;
        }
        // Another room of the message may still lack earlier ones of its origin, and its cursor must not pass them.
        for key in listing(ready, message) {
            if let Some(room) = self.rooms.get_mut(&key) {
                room.proof.pass_replayed(&mut room.range, message.offset);
            }
        }
        true
    }

    /// See [`EXCEPT_GRACE_MS`].
    pub(super) fn awaits_excepted_rooms(&self, message: &Message, cx: &Context<'_>) -> bool {
        self.connected_ms.is_none_or(|at_ms| cx.now_ms < at_ms + EXCEPT_GRACE_MS)
            && !message.except.is_empty()
            && message.rooms[..] == [self.ns.everyone().0]
    }

    pub(super) fn wants(&self, ready: &[RoomId], message: &Message, cx: &Context<'_>) -> bool {
        self.replaying(ready, message).any(|(_, room)| message.is_readable_in(&room.range))
            && self.is_addressed(message)
            && !self.has_through_any_room(message, cx)
    }

    /// The rooms of a message that are among the sorted `ready` ones.
    pub(super) fn replaying<'a>(
        &'a self,
        ready: &'a [RoomId],
        message: &'a Message,
    ) -> impl Iterator<Item = (RoomId, &'a Room)> {
        message.named().among(&self.rooms).filter(|(key, _)| ready.binary_search(key).is_ok())
    }

    /// Lets live messages pass, from all origins whose older messages are sent.
    fn open_gates(&mut self, ready: &[RoomId], cx: &Context<'_>) {
        let (mut opened, local) = (Vec::new(), self.target.local_origin());
        for key in ready {
            let Some(room) = self.rooms.get_mut(key) else { continue };
            let Some(catch_up) = room.catch_up.as_mut().filter(|_| room.proof.progress.is_some()) else {
                continue;
            };
            if room.proof.is_closed() {
                catch_up.awaits_local = local.is_some();
                opened.push(room.name.clone());
            }
            room.proof.open();
            room.follow_log(key.key, cx.log, local);
        }
        if !opened.is_empty() {
            self.target.opened(&opened);
        }
    }

    /// Gives the verdict for the rooms whose backfill is complete, and the position for all live rooms.
    fn go_live(&mut self, cx: &Context<'_>) {
        let mut has_new_live_room = false;
        let renews = std::mem::take(&mut self.wants_checkpoint);
        // See `removals`.
        let outdated_before = if renews { cx.removals.newest } else { Stamp::ZERO };
        let standing = self.standing_now(cx);
        for (key, room) in &mut self.rooms {
            if !room.proof.is_whole() || awaits_local(room) || (!self.is_admitted && room.name.is_none()) {
                let is_outdated = room.standing.issued < outdated_before;
                if is_outdated && room.has_ticket && room.stage == Stage::Live {
                    room.standing = standing;
                    self.control.renewed.insert(room.name.clone(), cx.ticket(&self.ns, room, &self.past));
                }
                continue;
            }
            if std::mem::take(&mut room.has_join_at_clock_jump) {
                room.catch_up.get_or_insert_default().review.finding = Finding::Unreported(Incomplete::Lost);
                room.proof.reported_at = cx.now;
            }
            // A first join without a replay has nothing to judge.
            let Some(outcome) = room.catch_up.as_ref().map_or(Some(Ok(())), |it| it.outcome()) else {
                continue;
            };
            room.stage = Stage::Live;
            room.proof.go_live();
            has_new_live_room = true;
            if let Some(catch_up) = room.catch_up.take() {
                (room.standing, room.redeemed) = (standing, None);
                for waiter in self.waiters.iter_mut().filter(|waiter| waiter.rooms.contains(key)) {
                    waiter.reason = outcome.err().or(waiter.reason);
                }
                let is_due = match outcome {
                    Ok(()) => catch_up.report == Report::Verdict,
                    Err(_) => !catch_up.review.finding.is_reported(),
                };
                if room.has_ticket && is_due {
                    cx.give_verdict(&mut self.control, &room.name, outcome.err());
                }
                self.control.renewed.insert(room.name.clone(), cx.ticket(&self.ns, room, &self.past));
                self.control.progress.insert(room.name.clone(), room.range.sent.clone());
            }
            self.control.live.push(room.name.clone());
        }
        if has_new_live_room || renews {
            self.position = self.position.max(cx.position);
            if !self.has_replay_ahead() {
                self.past.left.retain(|membership| membership.until > self.position);
            }
            self.control.position = Some(Offset { origin: cx.own, number: self.position.0 });
            self.control.emitters = cx.covered.map(|until| (until, self.retire_emitters(until, cx)));
        }
    }

    /// Drops the emitters whose messages a stamp covers from the cursors of the live rooms. Returns the others.
    fn retire_emitters(&mut self, covered: Stamp, cx: &Context<'_>) -> Vec<InstanceId> {
        let lists = self.rooms.keys().flat_map(|key| cx.log.lists(key.key));
        let recent = lists.filter(|list| list.emitter_arrival() > Some(covered.minus_us(ARRIVAL_SPREAD_US)));
        let mut keep: Vec<_> = recent.map(|list| list.origin).collect();
        keep.sort_unstable();
        keep.dedup();
        for room in self.rooms.values_mut().filter(|room| room.stage == Stage::Live) {
            room.range
                .sent
                .retain(|origin, number| *number >= FIRST_STAMP || keep.binary_search(origin).is_ok());
            room.range.sent.shrink_to_fit();
        }
        keep
    }

    /// Reports the client's cursor in the rooms that are not live.
    fn report_progress(&mut self) {
        self.unreported = 0;
        for room in
            self.rooms.values().filter(|room| room.proof.progress.is_some() && !room.range.sent.is_empty())
        {
            self.control.progress.insert(room.name.clone(), room.range.sent.clone());
        }
    }
}

/// The sorted `rooms` whose logs list a message. That is by their keys, so it may be for another room.
fn listing(rooms: &[RoomId], message: &Message) -> impl Iterator<Item = RoomId> {
    let (walked, searched) =
        if rooms.len() <= message.rooms.len() { (rooms, &[][..]) } else { (&[][..], &message.rooms[..]) };
    let with_key = |key: &u64| {
        let (key, first) = (*key, rooms.partition_point(|room| room.key.0 < *key));
        rooms[first..].iter().take_while(move |room| room.key.0 == key)
    };
    let listed = walked.iter().filter(|room| message.rooms.binary_search(&room.key.0).is_ok());
    listed.chain(searched.iter().flat_map(with_key)).copied()
}

/// The first `limit` of some messages: exactly in the order of each origin, and otherwise in the order of their stamps.
pub(super) fn in_order(mut found: Vec<&Arc<Entry>>, limit: usize) -> Vec<Arc<Entry>> {
    found.sort_unstable_by_key(|entry| entry.message.offset);
    found.dedup_by_key(|entry| entry.message.offset);
    // Estimated stamps need not grow with the numbers.
    let mut last = (InstanceId::default(), Stamp::ZERO);
    let mut stamped: Vec<_> = (found.into_iter())
        .map(|entry| {
            let Message { offset, stamp, .. } = entry.message;
            last = (offset.origin, if last.0 == offset.origin { stamp.max(last.1) } else { stamp });
            (last.1, entry)
        })
        .collect();
    stamped.sort_by_key(|(stamp, _)| *stamp);
    stamped.into_iter().take(limit).map(|(_, entry)| Arc::clone(entry)).collect()
}

/// Encodes a message for a client with replay.
pub(crate) fn encode_for_client(message: &Message) -> Option<Value> {
    let encoded = message.encoded();
    encoded.value_of(&encoded.wrapped(message.offset)?)
}

pub(super) fn awaits_local(room: &Room) -> bool {
    room.catch_up.as_ref().is_some_and(|catch_up| catch_up.awaits_local)
}
