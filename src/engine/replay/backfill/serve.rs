//! The responding side of a backfill and of a handover.

use std::sync::Arc;

use super::exchange::{Kind, Part, Request, send_batch};
use super::responder::{Outgoing, emitters, select_range};
use crate::base::domain::ReplicationMode;
use crate::base::ids::PeerSlot;
use crate::engine::Reply;
use crate::engine::replay::ledger::Cause;
use crate::engine::replay::verdict::Incomplete;
use crate::engine::replay::{Replay, instance_of, is_linked};
use crate::engine::router::Replica;
use crate::peers::peer::Peer;
use crate::quic::wire::{EndStatus, RESPONSE_BYTES, decode_body};

impl Replay {
    /// Responds to a request of another server.
    pub(in crate::engine::replay) fn serve(
        self: &Arc<Self>,
        from: &Arc<Peer>,
        payload: &[u8],
        reply: &Reply,
    ) {
        let Ok(request) = decode_body::<Request>(payload) else { return reply.end_as(EndStatus::Failed) };
        let mut state = self.lock();
        let has_replay = self.is_enabled();
        if from.slot != PeerSlot::EMITTER {
            state.observe(instance_of(from), request.stamp);
            self.activate(&mut state);
            if has_replay {
                state.note_sender(&self.view(from), &request);
            }
        }
        let now = state.now();
        let mut parts = match request.kind {
            Kind::Fetch { version, alive, queries } => {
                state.response(now, has_replay, version, &alive, queries)
            }
            Kind::FetchWithLiveness { version, emitters_version, alive, queries, absent } => {
                let mut parts = state.response(now, has_replay, version, &alive, queries);
                parts.extend(emitters(&state, emitters_version));
                let liveness_reports = state.ledger.liveness_reports(&absent, version, now);
                parts.extend(
                    liveness_reports.into_iter().map(|report| Outgoing::Part(Part::LivenessReport(report))),
                );
                parts
            }
            Kind::Journals(after) => state.journals(after, self.router.config.limits.max_frame_bytes),
            Kind::TakeOver { predecessors } => {
                from.replay.note_handover();
                if has_replay && !state.handover.is_draining {
                    drop(state);
                    reply.spawn(Arc::clone(self).take_over(Arc::clone(from), predecessors, reply.clone()));
                }
                return;
            }
            Kind::Substitute(range) => {
                if has_replay && !state.handover.is_draining {
                    drop(state);
                    reply.spawn(Arc::clone(self).substitute(Arc::clone(from), range, reply.clone()));
                }
                return;
            }
            Kind::BackUp => {
                if has_replay && !state.handover.is_leaving {
                    drop(state);
                    reply.spawn(Arc::clone(self).keep_backup(Arc::clone(from), reply.clone()));
                }
                return;
            }
            Kind::BackedUp(backup) => return state.ledger.note_backup(instance_of(from), backup),
            Kind::Covered(servers) => return state.ledger.note_covered(instance_of(from), servers),
            Kind::Rooms { after } => {
                let Some(rooms) = state.rooms_for(&self.view(from), after).filter(|_| has_replay) else {
                    return;
                };
                let losses = rooms.into_iter().map(|(room, loss)| Part::Loss(room.0, loss));
                losses.chain([Part::Accepted]).map(Outgoing::Part).collect()
            }
            Kind::Removals(removals) => {
                for removal in removals.into_iter().filter(|_| has_replay) {
                    state.removals.add(removal);
                }
                return;
            }
            Kind::FetchRemovals => {
                let traces =
                    state.removals.all_forgotten().map(|(bucket, stamp)| Part::Forgotten(bucket, stamp));
                state.removals.all().cloned().map(Part::Removal).chain(traces).map(Outgoing::Part).collect()
            }
            Kind::FetchRange(range) => select_range(&state.log, &range),
            Kind::Unsent(rooms) => {
                if has_replay {
                    state.report_unkept(&rooms);
                }
                return;
            }
            Kind::HandedOver(end) => {
                from.replay.note_handover();
                return state.note_handover(instance_of(from), end, now);
            }
            Kind::EmitterGap(emitter) => {
                // An emitter with a link to this server reports its own gaps there.
                let has_link =
                    self.directory.emitters().iter().any(|it| instance_of(it) == emitter && is_linked(it));
                if has_replay && !has_link {
                    state.record_now(Cause::LinkGap, &[emitter]);
                    state.report_gap();
                }
                return;
            }
            Kind::Unused3 | Kind::Unused4 | Kind::Unused5 => return reply.end_as(EndStatus::Failed),
        };
        // Under the lock, so that every message after the reported stamp finds this replica.
        from.replay.note_log(request.has_replay);
        let replica = self.router.replica(from);
        let is_outside = self.router.config.domain.is_some() && replica == Replica::OtherDomain;
        if is_outside || self.router.replication_mode() >= ReplicationMode::CrossDomain {
            parts.push(Outgoing::Part(Part::SingleDomainUntil(state.ledger.single_domain_until)));
        }
        if replica > Replica::SameHost {
            parts.push(Outgoing::Part(Part::SingleHostUntil(state.ledger.single_host_until)));
        }
        drop(state);
        reply.spawn(Arc::clone(self).send_parts(parts, reply.clone()));
    }

    /// Sends the parts in batches, under the requester's flow control.
    async fn send_parts(self: Arc<Self>, parts: Vec<Outgoing>, reply: Reply) {
        let (now_ms, largest) =
            (self.router.clock.now_ms().cast_signed(), self.router.config.limits.max_frame_bytes);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for part in parts {
            let size = match &part {
                Outgoing::Entry(entry) => entry.message.bytes(),
                Outgoing::Part(Part::Removal(removal)) => removal.bytes(),
                Outgoing::Part(_) => 32,
            };
            if bytes + size > RESPONSE_BYTES && !batch.is_empty() {
                send_batch(&reply, &std::mem::take(&mut batch)).await;
                bytes = 0;
            }
            bytes += size;
            match part {
                Outgoing::Part(Part::Server(mut record)) => {
                    let (host, site, covered) =
                        (record.host, record.site, std::mem::take(&mut record.covered));
                    let late_meeting = record.late_meeting;
                    batch.push(Part::Server(record));
                    batch.extend(late_meeting.map(Part::LateMeeting));
                    if !covered.is_empty() {
                        bytes += size_of_val(&covered[..]);
                        batch.push(Part::Covered(covered));
                    }
                    batch.extend(host.map(Part::Host));
                    batch.extend(site.map(Part::ServerSite));
                }
                Outgoing::Part(Part::LivenessReport(report)) => {
                    batch.push(Part::LivenessReport(report));
                    batch.extend(report.site.map(Part::LivenessSite));
                }
                Outgoing::Part(part) => batch.push(part),
                // The response has a longer header than the broadcast had, so a message near the frame limit counts as evicted.
                Outgoing::Entry(entry)
                    if size + 1024 + entry.message.rooms.len() + entry.message.except.len() > largest =>
                {
                    let loss = entry.message.loss(Incomplete::Evicted);
                    batch.extend(entry.message.rooms.iter().map(|room| Part::Loss(*room, loss)));
                }
                Outgoing::Entry(entry) => {
                    let age_ms = u32::try_from(now_ms - entry.at_ms).unwrap_or(0);
                    batch.push(Part::Message(entry.message.clone(), age_ms));
                    batch.push(Part::Digests(entry.message.digests.clone()));
                    if entry.message.offset.stamp().is_none() {
                        batch.push(Part::Arrival(entry.message.arrival));
                    }
                }
            }
        }
        send_batch(&reply, &batch).await;
    }
}
