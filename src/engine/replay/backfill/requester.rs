//! What this server asks for in a backfill, and what it learns about the cluster from a response (pure).

use std::mem::take;

use super::exchange::{Kind, Part, Status};
use crate::base::domain::ReplicationMode;
use crate::base::ids::{InstanceId, RoomKey};
use crate::engine::replay::boundary::PeerView;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::{Cause, Host, Ledger, LivenessReport, Record};
use crate::engine::replay::log::Message;
use crate::engine::replay::log::emitters::Summary;
use crate::engine::replay::offset::Offset;
use crate::engine::replay::removals::Removal;
use crate::engine::replay::session::needs::Query;
use crate::engine::replay::verdict::{Incomplete, Loss};
use crate::engine::replay::{Contact, ReplayState};

/// The parts of a complete response.
#[derive(Default)]
pub(crate) struct Response {
    pub(super) status: Option<Status>,
    pub(super) is_accepted: bool,
    records: Vec<Record>,
    liveness_reports: Vec<LivenessReport>,
    pub(crate) losses: Vec<(RoomKey, Loss)>,
    /// Each with its age in milliseconds.
    pub(crate) messages: Vec<(Message, u32)>,
    pub(super) emitters_version: Option<u64>,
    pub(super) emitters: Vec<Summary>,
    pub(crate) removals: Vec<Removal>,
    pub(crate) forgotten: Vec<(u16, Stamp)>,
    single_host_until: Option<Stamp>,
    single_domain_until: Option<Stamp>,
}

impl Response {
    /// A message without digests would select no client, so it counts as lost.
    pub(super) fn add_batch(&mut self, parts: Vec<Part>) {
        let earlier = self.messages.len();
        parts.into_iter().for_each(|part| self.add(part));
        for (message, _) in self.messages.extract_if(earlier.., |(it, _)| it.digests.rooms.is_empty()) {
            self.losses.extend(message.rooms().map(|room| (room, message.loss(Incomplete::Evicted))));
        }
    }

    fn add(&mut self, part: Part) {
        match part {
            Part::Status(status) => self.status = Some(status),
            Part::Server(record) => self.records.push(record),
            Part::Loss(room, loss) => self.losses.push((RoomKey(room), loss)),
            Part::Message(message, age_ms) => self.messages.push((message, age_ms)),
            Part::EmittersVersion(version) => self.emitters_version = Some(version),
            Part::Emitter(summary) => self.emitters.push(summary),
            Part::Arrival(stamp) => {
                self.messages.last_mut().into_iter().for_each(|(message, _)| message.arrival = stamp);
            }
            Part::SingleHostUntil(stamp) => self.single_host_until = Some(stamp),
            Part::Host(host) => self.records.last_mut().into_iter().for_each(|it| it.host = Some(host)),
            Part::LivenessReport(report) => self.liveness_reports.push(report),
            Part::SingleDomainUntil(stamp) => self.single_domain_until = Some(stamp),
            Part::ServerSite(site) => {
                if let Some(record) = self.records.last_mut() {
                    record.site = Some(site);
                }
            }
            Part::LivenessSite(site) => {
                if let Some(report) = self.liveness_reports.last_mut() {
                    report.site = Some(site);
                }
            }
            Part::Covered(servers) => {
                if let Some(record) = self.records.last_mut() {
                    record.covered = servers;
                }
            }
            Part::LateMeeting(at) => {
                self.records.last_mut().into_iter().for_each(|it| it.late_meeting = Some(at));
            }
            Part::Digests(digests) => {
                if let Some((message, _)) = self.messages.last_mut() {
                    message.digests = digests;
                }
            }
            Part::Removal(removal) => self.removals.push(removal),
            Part::Forgotten(bucket, stamp) => self.forgotten.push((bucket, stamp)),
            Part::Accepted => self.is_accepted = true,
            Part::TakenOver(_) | Part::BackedUp(_) => {}
        }
    }
}

impl ReplayState {
    /// The request for a server. It leaves out the messages of the `alive` ones, and of the unreachable ones, which no other log has whole.
    pub(super) fn fetch(
        &self,
        id: InstanceId,
        alive: &[InstanceId],
        queries: Option<Vec<Query>>,
        now: Stamp,
    ) -> Kind {
        let Contact { ledger_version: version, emitters_version, .. } =
            self.contacts.get(&id).copied().unwrap_or_default();
        let others = alive.iter().copied().filter(|server| *server != id);
        let alive = others.chain([self.own]).chain(self.ledger.unreachable()).collect();
        Kind::FetchWithLiveness { version, emitters_version, alive, queries, absent: self.ledger.absent(now) }
    }

    /// Takes the status, the liveness reports and the records out of a response, and merges them.
    pub(super) fn merge_response(&mut self, from: &PeerView<'_>, response: &mut Response) {
        let Some(status) = response.status.take() else { return };
        let PeerView { id, observation, .. } = *from;
        self.merge(id, status, take(&mut response.liveness_reports), take(&mut response.records));
        let until = response.single_host_until.filter(|_| !self.handover.is_draining);
        self.ledger.place(id, until.map(|until| Host { ip: observation.place.ip, until }));
        self.ledger.observe(id, observation);
        let holds =
            !self.handover.is_draining || observation.replication_mode >= ReplicationMode::CrossDomain;
        self.ledger.note_single_domain(id, response.single_domain_until.filter(|_| holds));
    }

    /// The offsets after which to fetch the journals of emitters. A new server fetches none: the backfills of its clients bring what their
    /// rooms need.
    pub(super) fn missing_journals(&self, summaries: &[Summary]) -> Vec<Offset> {
        let is_new = self.rounds.position() == Stamp::ZERO && self.sessions.is_empty();
        summaries.iter().filter(|_| !is_new).filter_map(|summary| self.emitters.behind(summary)).collect()
    }

    /// Merges another server's view of the cluster.
    fn merge(
        &mut self,
        from: InstanceId,
        status: Status,
        liveness_reports: Vec<LivenessReport>,
        mut records: Vec<Record>,
    ) {
        self.observe(from, status.stamp);
        let now = self.now();
        self.ledger.merge_horizon(from, status.horizon);
        self.ledger.describe(from, Some(status.has_replay), Some(status.epoch));
        self.contacts.entry(from).or_default().ledger_version = status.version;
        self.ledger.note_running(from, status.stamp);
        self.ledger.responded(from);
        let position = self.rounds.position();
        let is_unseen = |ledger: &Ledger, id, end: Option<Stamp>| {
            u64::from(position > Stamp::ZERO && end > Some(position) && !ledger.contains(id))
        };
        for report in liveness_reports.into_iter().filter(|report| report.id != self.own) {
            self.ledger.unseen_ends += is_unseen(&self.ledger, report.id, report.lost);
            self.ledger.merge_liveness(from, report, now);
        }
        self.ledger.confirm_lost(from);
        // The rule for crashes depends on the order of the ends.
        records.sort_by_key(|record| record.ended.map(|(_, stamp)| stamp));
        for mut record in records.into_iter().filter(|record| record.id != self.own) {
            // No client of this server has missed the messages of a partition that ended before its start.
            record.late_meeting.take_if(|at| *at < self.clock.epoch);
            self.ledger.unseen_ends += is_unseen(&self.ledger, record.id, record.ended.map(|_| record.gone));
            self.ledger.merge_from(from, record, now);
        }
        // That server issues positions that omit the messages of a running server.
        if let Some(running) =
            status.lost.into_iter().find(|id| *id == self.own || self.ledger.is_linked(*id))
        {
            self.ledger.record(Cause::Disputed, &[from, running], now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::replay::log::Digests;
    use crate::engine::replay::log::tests::message;
    use crate::engine::replay::room_id::Digest;

    #[test]
    fn a_message_without_digests_is_a_loss() {
        let [whole, bare] = [1, 2].map(|number| message(InstanceId([1; 6]), number, &[7]));
        let digests = Digests { rooms: [Digest([7; 16])].into(), ..Digests::default() };
        let mut response = Response::default();
        response.add_batch(vec![
            Part::Message(whole, 0),
            Part::Digests(digests),
            Part::Message(bare.clone(), 0),
        ]);
        assert_eq!(Vec::from_iter(response.messages.iter().map(|(it, _)| it.offset.number)), [1]);
        assert_eq!(response.losses, [(RoomKey(7), bare.loss(Incomplete::Evicted))]);
    }
}
