//! Gates an origin whose earlier messages this server may not have (pure).

use std::sync::Arc;

use crate::base::hash::HashSet;
use crate::base::ids::InstanceId;
use crate::engine::replay::ReplayState;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::Cause;
use crate::engine::replay::log::emitters::Summary;
use crate::engine::replay::offset::Offset;

impl ReplayState {
    /// Repairs the holes that the summaries of another server reveal.
    pub(super) fn compare_emitters(
        &mut self,
        from: InstanceId,
        summaries: &[Summary],
        has_peers: impl FnOnce() -> bool,
    ) {
        let now = self.now();
        let holes =
            summaries.iter().filter(|it| self.emitters.learn(it)).map(|it| it.newest.origin).collect();
        self.repair(holes, has_peers);
        let contradicting = summaries.iter().filter(|it| self.emitters.is_contradicted_by(it));
        if let Some(oldest) = contradicting.map(|summary| summary.first_arrival).min() {
            self.revoke_coverage(from, oldest, now);
        }
    }

    /// A server has not confirmed in time that it knows of new rooms. Its messages to these wait, so that they overtake no earlier ones.
    pub(crate) fn hold_unconfirmed(&mut self, server: InstanceId) {
        let origins = Arc::new(HashSet::from_iter(server.process_origins()));
        for id in self.sessions.in_rounds() {
            self.with_session(id, |session, _| session.hold_unconfirmed(server, &origins));
        }
    }

    /// Gates some emitters for all clients, until a backfill has fetched their earlier messages.
    pub(crate) fn repair(&mut self, origins: HashSet<InstanceId>, has_peers: impl FnOnce() -> bool) {
        if origins.is_empty() {
            return;
        }
        self.log.whole_after = self.now();
        // With no server to ask, a gate would only let the emitter's commands overtake its messages.
        if self.ledger.alive().next().is_none() && !has_peers() {
            return;
        }
        let origins = Arc::new(origins);
        for id in self.sessions.ids() {
            self.with_session(id, |session, cx| session.hold_origins(&origins, cx));
        }
    }

    /// A process goes on with an emitter after its server has left. Unless that server has said goodbye here, its last messages may
    /// have to be fetched first.
    pub(crate) fn hold_for_server(&mut self, Offset { origin, number }: Offset) {
        if number == 1
            && !self.emitters.knows(origin)
            && self.ledger.may_have_undelivered(origin.late_origin(), self.rounds.position())
        {
            self.repair(HashSet::from_iter(origin.process_origins()), || true);
        }
    }

    /// The positions of clients have passed emitter messages from `oldest` on, which a separate cluster had accepted. Connected clients get
    /// them now, unless they may have expired.
    fn revoke_coverage(&mut self, from: InstanceId, oldest: Stamp, now: Stamp) {
        self.ledger.record(Cause::SplitEmitter, &[from], now);
        if now.us_since(oldest) > self.retention_us() / 2 {
            self.report_gap();
        }
    }
}
