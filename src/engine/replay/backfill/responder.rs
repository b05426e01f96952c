//! Selects the parts of the response to a backfill or a handover (pure).

use std::sync::Arc;

use super::exchange::{MessageRange, Part, Status};
use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, RoomKey};
use crate::engine::replay::ReplayState;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::log::{Entry, ReplayLog};
use crate::engine::replay::offset::Offset;
use crate::engine::replay::range::Floor;
use crate::engine::replay::session::needs::Query;
use crate::engine::replay::verdict::Loss;

/// The most bytes in a response with journals. A server that is further behind fetches only what its clients need.
const JOURNAL_BYTES: usize = 4 << 20;

/// A part that is not encoded yet.
#[expect(clippy::large_enum_variant, reason = "a list of them lives only until the response is sent")]
pub(super) enum Outgoing {
    Part(Part),
    Entry(Arc<Entry>),
}

impl ReplayState {
    pub(super) fn response(
        &self,
        now: Stamp,
        has_replay: bool,
        version: u64,
        alive: &[InstanceId],
        queries: Option<Vec<Query>>,
    ) -> Vec<Outgoing> {
        let Self { ledger, clock, .. } = self;
        let status = Status {
            stamp: now,
            watermark: clock.watermark(now),
            horizon: ledger.horizon(),
            has_replay,
            epoch: clock.epoch.as_epoch(),
            version: ledger.version,
            lost: ledger.lost().collect(),
        };
        let mut parts = vec![Outgoing::Part(Part::Status(status))];
        parts.extend(ledger.records(version).map(|record| Outgoing::Part(Part::Server(record))));
        select(&self.log, alive, queries, &mut parts);
        parts
    }

    pub(super) fn journals(&self, after: Vec<Offset>, max_frame_bytes: usize) -> Vec<Outgoing> {
        // No message may be so large that `send_parts` leaves it out.
        let mut free = JOURNAL_BYTES.min(max_frame_bytes / 2);
        let mut parts = Vec::new();
        for entries in after.into_iter().filter_map(|offset| self.emitters.after(offset)) {
            if let Some(rest) = free.checked_sub(entries.iter().map(|entry| entry.message.bytes()).sum()) {
                free = rest;
                parts.extend(entries.into_iter().map(Outgoing::Entry));
            }
        }
        parts
    }
}

/// The emitters that have changed after a version.
pub(super) fn emitters(state: &ReplayState, after: u64) -> impl Iterator<Item = Outgoing> {
    let summaries = state.emitters.summaries(after).map(Part::Emitter);
    summaries.chain([Part::EmittersVersion(state.emitters.version)]).map(Outgoing::Part)
}

/// The messages in a range, and the losses that may stand for one of them.
pub(super) fn select_range(log: &ReplayLog, range: &MessageRange) -> Vec<Outgoing> {
    let may_cover = |(_, loss): &(RoomKey, Loss)| {
        loss.stamp >= range.oldest && loss.offset.is_none_or(|last| range.origins.contains(&last.origin))
    };
    let losses = log.all_losses().filter(may_cover);
    let mut parts: Vec<_> = losses.map(|(room, loss)| Outgoing::Part(Part::Loss(room.0, loss))).collect();
    let floor = Floor::default().or_before(range.oldest);
    let mut sent = HashSet::default();
    for list in log.rooms().flat_map(|room| log.lists(room)).filter(|it| range.origins.contains(&it.origin)) {
        let entries = list.after(None, floor).take_while(|entry| entry.message.stamp <= range.newest);
        parts.extend(entries.filter(|entry| sent.insert(entry.message.offset)).cloned().map(Outgoing::Entry));
    }
    parts
}

/// Adds the losses and messages that match the queries, or else all. The `alive` servers respond with their own.
fn select(log: &ReplayLog, alive: &[InstanceId], queries: Option<Vec<Query>>, parts: &mut Vec<Outgoing>) {
    let skipped: HashSet<InstanceId> = alive.iter().flat_map(|id| id.origins()).collect();
    let loss_part = |room: RoomKey, loss: Loss| {
        loss.offset
            .is_none_or(|it| !skipped.contains(&it.origin))
            .then_some(Outgoing::Part(Part::Loss(room.0, loss)))
    };
    let is_whole_log = queries.is_none();
    if is_whole_log {
        parts.extend(log.all_losses().filter_map(|(room, loss)| loss_part(room, loss)));
    }
    let all = |room: RoomKey| Query {
        room: room.0,
        position: Stamp::ZERO,
        first_readable: Stamp::ZERO,
        cursor: Vec::new(),
    };
    let mut sent = HashSet::default();
    for query in queries.unwrap_or_else(|| log.rooms().map(all).collect()) {
        let room = RoomKey(query.room);
        let cursor = query.cursor();
        let floor = Floor::new(query.position, &cursor).or_before(query.first_readable);
        if !is_whole_log {
            parts.extend(
                log.losses(room)
                    .filter(|loss| loss.stamp > floor.servers)
                    .filter_map(|loss| loss_part(room, loss)),
            );
        }
        for list in log.lists(room).iter().filter(|list| !skipped.contains(&list.origin)) {
            let entries = list.after(cursor.get(&list.origin).copied(), floor);
            let mut is_new = |Entry { message, .. }: &Entry| {
                message.stamp >= query.first_readable
                    && (message.rooms.len() == 1 || sent.insert(message.offset))
            };
            parts.extend(entries.filter(|entry| is_new(entry)).cloned().map(Outgoing::Entry));
        }
    }
}
