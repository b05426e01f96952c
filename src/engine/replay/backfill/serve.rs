//! The responding side of a backfill and of a handover.

use std::sync::Arc;

use super::Query;
use super::exchange::{Kind, Part, Request, Status, send_batch};
use super::rounds::Input;
use crate::base::domain::ReplicationMode;
use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, PeerSlot, RoomKey};
use crate::engine::Reply;
use crate::engine::replay::Replay;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::{LogFate, Record};
use crate::engine::replay::log::offset::Offset;
use crate::engine::replay::log::{Entry, ReplayLog};
use crate::engine::replay::replication::replicas::MessageRange;
use crate::engine::replay::session::verdict::{Floor, Incomplete, Loss};
use crate::engine::replay::{State, instance_of, is_linked, observe};
use crate::engine::router::Replica;
use crate::peers::peer::Peer;
use crate::quic::wire::extensions::Extension;
use crate::quic::wire::{EndStatus, RESPONSE_BYTES, decode_body};

/// The most bytes in a response with journals. A server that is further behind fetches only what its clients need.
const JOURNAL_BYTES: usize = 4 << 20;

/// A part that is not encoded yet.
enum Outgoing {
    Part(Part),
    Entry(Arc<Entry>),
}

impl Replay {
    /// Responds to a request of another server.
    pub(in crate::engine::replay) fn serve(
        self: &Arc<Self>,
        from: &Arc<Peer>,
        payload: &[u8],
        reply: &Reply,
    ) {
        let Ok(request) = decode_body::<Request>(payload) else { return reply.end_as(EndStatus::Failed) };
        let mut state = self.state.lock();
        if from.slot != PeerSlot::EMITTER {
            self.note_sender(&mut state, from, &request);
        }
        let now = state.clock.now(self.router.clock.now_us());
        let mut parts = match request.kind {
            Kind::Fetch { version, alive, queries } => self.response(&state, now, version, &alive, queries),
            Kind::FetchWithEmitters { version, emitters_version, alive, queries } => {
                let mut parts = self.response(&state, now, version, &alive, queries);
                parts.extend(emitters(&state, emitters_version));
                parts
            }
            Kind::FetchWithSightings { version, emitters_version, alive, queries, absent } => {
                let mut parts = self.response(&state, now, version, &alive, queries);
                parts.extend(emitters(&state, emitters_version));
                let sightings = state.ledger.sightings(&absent, version, now);
                parts.extend(sightings.into_iter().map(|sighting| Outgoing::Part(Part::Sighting(sighting))));
                parts
            }
            Kind::Journals(after) => self.journals(&state, after),
            Kind::TakeOver { predecessors } => {
                from.end_replica();
                if self.is_enabled() && !state.handover.is_draining {
                    reply.spawn(Arc::clone(self).take_over(Arc::clone(from), predecessors, reply.clone()));
                }
                return;
            }
            Kind::Substitute(range) => {
                if self.is_enabled() && !state.handover.is_draining {
                    reply.spawn(Arc::clone(self).substitute(Arc::clone(from), range, reply.clone()));
                }
                return;
            }
            Kind::BackUp => {
                if self.is_enabled() && !state.handover.is_leaving {
                    reply.spawn(Arc::clone(self).keep_backup(Arc::clone(from), reply.clone()));
                }
                return;
            }
            Kind::BackedUp(backup) => return state.ledger.note_backup(instance_of(from), backup),
            Kind::FetchRange(range) => select_range(&state.log, &range),
            Kind::Unsent(rooms) => return self.report_unkept(&mut state, &rooms),
            Kind::HandedOver(end) => {
                from.end_replica();
                return state.report_end(instance_of(from), end, now);
            }
            Kind::EmitterLoss => {
                drop(state);
                return self.on_gap(from);
            }
            Kind::EmitterGap(emitter) => return self.on_relayed_gap(&mut state, emitter),
            Kind::EmittedBeforeLink(_) => {
                self.apply(&mut state, Input::RefetchEmitters);
                return;
            }
        };
        // Under the lock, so that every message after the reported stamp finds this replica.
        from.set_replica(request.has_replay);
        let replica = self.router.replica(from);
        let is_outside = self.router.config.domain.is_some() && replica == Replica::OtherDomain;
        if from.knows(Extension::FailureDomain)
            && (is_outside || self.router.replication_mode.get() >= ReplicationMode::CrossDomain)
        {
            parts.push(Outgoing::Part(Part::SingleDomainUntil(state.ledger.single_domain_until)));
        }
        if from.knows(Extension::HostReplicas) && replica > Replica::SameHost {
            parts.push(Outgoing::Part(Part::SingleHostUntil(state.ledger.single_host_until)));
        }
        drop(state);
        reply.spawn(Arc::clone(self).send_parts(parts, Arc::clone(from), reply.clone()));
    }

    /// Merges what every request says about its server.
    fn note_sender(&self, state: &mut State, from: &Peer, request: &Request) {
        let now_us = self.router.clock.now_us();
        state.observe(request.stamp, now_us);
        self.activate(state);
        if !self.is_enabled() {
            return;
        }
        let id = instance_of(from);
        let now = state.clock.now(now_us);
        state.ledger.set_linked(id, is_linked(from), now);
        state.ledger.observe(id, observe(from));
        state.ledger.note_running(id, request.stamp);
        state.ledger.describe(id, Some(request.has_replay), None);
        state.ledger.merge_horizon(id, request.horizon);
        let is_first = !std::mem::replace(&mut state.contacts.entry(id).or_default().has_requested, true);
        if request.was_apart && is_first {
            state.log.whole_after = now;
        }
        if request.was_apart && state.was_apart_from(from) && state.ledger.diverge(id, now) {
            self.report_gap(state);
        }
        self.wake.notify_one();
    }

    fn response(
        &self,
        state: &State,
        now: Stamp,
        version: u64,
        alive: &[InstanceId],
        queries: Option<Vec<Query>>,
    ) -> Vec<Outgoing> {
        let State { ledger, clock, .. } = state;
        let status = Status {
            stamp: now,
            watermark: clock.watermark(now),
            horizon: ledger.horizon,
            has_replay: self.is_enabled(),
            epoch: clock.epoch.as_epoch(),
            version: ledger.version,
            lost: ledger.lost().collect(),
        };
        let mut parts = vec![Outgoing::Part(Part::Status(status))];
        parts.extend(ledger.records(version).map(|record| Outgoing::Part(Part::Server(record))));
        select(&state.log, alive, queries, &mut parts);
        parts
    }

    fn journals(&self, state: &State, after: Vec<Offset>) -> Vec<Outgoing> {
        // No message may be so large that `send_parts` leaves it out.
        let mut free = JOURNAL_BYTES.min(self.router.config.limits.max_frame_bytes / 2);
        let mut parts = Vec::new();
        for entries in after.into_iter().filter_map(|offset| state.emitters.after(offset)) {
            if let Some(rest) = free.checked_sub(entries.iter().map(|entry| entry.message.bytes()).sum()) {
                free = rest;
                parts.extend(entries.into_iter().map(Outgoing::Entry));
            }
        }
        parts
    }

    /// Sends the parts in batches, under the requester's flow control.
    async fn send_parts(self: Arc<Self>, parts: Vec<Outgoing>, to: Arc<Peer>, reply: Reply) {
        let has_arrivals = to.knows(Extension::Retention);
        let has_sites = to.knows(Extension::FailureDomain);
        let (now_ms, largest) = (self.log_time_ms(), self.router.config.limits.max_frame_bytes);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for part in parts {
            let size = if let Outgoing::Entry(entry) = &part { entry.message.bytes() } else { 32 };
            if bytes + size > RESPONSE_BYTES && !batch.is_empty() {
                send_batch(&reply, &std::mem::take(&mut batch)).await;
                bytes = 0;
            }
            bytes += size;
            match part {
                Outgoing::Part(Part::Server(record)) => {
                    batch.push(Part::Server(record));
                    batch.extend(record.host.filter(|_| to.knows(Extension::HostReplicas)).map(Part::Host));
                    batch.extend(record.site.filter(|_| has_sites).map(Part::ServerSite));
                }
                Outgoing::Part(Part::Sighting(sighting)) => {
                    batch.push(Part::Sighting(sighting));
                    batch.extend(sighting.site.filter(|_| has_sites).map(Part::SightingSite));
                }
                Outgoing::Part(part) => batch.push(part),
                // The response has a longer header than the broadcast had.
                Outgoing::Entry(entry)
                    if size + 1024 + entry.message.rooms.len() + entry.message.except.len() > largest =>
                {
                    let loss = entry.message.loss(Incomplete::Evicted);
                    batch.extend(entry.message.rooms.iter().map(|room| Part::Loss(*room, loss)));
                }
                Outgoing::Entry(entry) => {
                    let age_ms = u32::try_from(now_ms - entry.at_ms).unwrap_or(0);
                    batch.push(Part::Message(entry.message.clone(), age_ms));
                    if has_arrivals && entry.message.offset.stamp().is_none() {
                        batch.push(Part::Arrival(entry.message.arrival));
                    }
                }
            }
        }
        send_batch(&reply, &batch).await;
    }
}

impl State {
    fn report_end(&mut self, id: InstanceId, end: LogFate, now: Stamp) {
        if let LogFate::HandedOver { successor, .. } = end
            && successor != self.own
        {
            self.ledger.merge(
                Record {
                    id: successor,
                    ended: None,
                    gone: Stamp::ZERO,
                    has_replay: Some(true),
                    epoch: None,
                    host: None,
                    site: None,
                },
                now,
            );
        }
        self.ledger.note_handover(id, end, now);
    }
}

/// The emitters that have changed after a version.
fn emitters(state: &State, after: u64) -> impl Iterator<Item = Outgoing> {
    let summaries = state.emitters.summaries(after).map(Part::Emitter);
    summaries.chain([Part::EmittersVersion(state.emitters.version)]).map(Outgoing::Part)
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

/// The messages in a range, and the losses that may stand for one of them.
fn select_range(log: &ReplayLog, range: &MessageRange) -> Vec<Outgoing> {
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
