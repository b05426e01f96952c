//! Gates an origin whose earlier messages this server may not have: its messages are held back from the clients until a backfill has asked
//! every server (pure). A client's cursor could otherwise pass the hole.

use std::sync::Arc;

use crate::base::hash::HashSet;
use crate::base::ids::InstanceId;
use crate::engine::replay::ReplayState;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::Cause;
use crate::engine::replay::log::emitters::Summary;
use crate::engine::replay::offset::Offset;

impl ReplayState {
    /// Compares the newest message numbers of the emitters with those of the server `from`, and repairs the holes.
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

    /// Gates a server that has not confirmed in time that it knows of new rooms. Example: it sends message 8 past this server, then hears of
    /// the room, and sends 9 here. Without the gate, 9 would overtake 8, which only the backfill brings.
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

    /// Gates the first message of an emitter that replaces a closed server in the same process. Example: a Node.js application closes its
    /// server, and then emits once more. If the server's goodbye has not arrived here, that message could overtake the server's last ones.
    pub(crate) fn hold_for_server(&mut self, Offset { origin, number }: Offset) {
        if number == 1
            && !self.emitters.knows(origin)
            && self.ledger.may_have_undelivered(origin.late_origin(), self.rounds.position())
        {
            self.repair(HashSet::from_iter(origin.process_origins()), || true);
        }
    }

    /// Withdraws the claim that clients have all emitter messages from `oldest` on. Example: an emitter reached only the other side of a
    /// partition, while this side gave out positions. Connected clients get its messages now, or a report if these may have expired.
    fn revoke_coverage(&mut self, from: InstanceId, oldest: Stamp, now: Stamp) {
        self.ledger.record(Cause::SplitEmitter, &[from], now);
        if now.us_since(oldest) > self.retention_us() / 2 {
            self.report_gap();
        }
    }
}
