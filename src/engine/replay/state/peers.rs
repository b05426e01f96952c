//! Keeps the ledger in step with the peers and with their requests (pure).

use crate::base::hash::HashMap;
use crate::base::ids::InstanceId;
use crate::engine::replay::ReplayState;
use crate::engine::replay::backfill::exchange::Request;
use crate::engine::replay::backfill::rounds::Input;
use crate::engine::replay::boundary::PeerView;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::{Cause, LogFate, Record};
use crate::peers::peer::LinkState;

impl ReplayState {
    /// Takes all peers. Call it regularly, and when a link has changed.
    pub(crate) fn observe_peers(&mut self, peers: &[PeerView<'_>], now: Stamp) {
        // A peer that has gone may still be listed beside its successor.
        let linked: HashMap<_, _> =
            peers.iter().filter(|peer| peer.is_linked()).map(|peer| (peer.id, peer)).collect();
        for id in self.ledger.alive().filter(|id| !linked.contains_key(id)).collect::<Vec<_>>() {
            self.ledger.set_linked(id, false, now);
        }
        for peer in linked.values() {
            self.ledger.set_linked(peer.id, true, now);
            if peer.was_met_late() {
                self.ledger.note_late_meeting(peer.id, now);
            }
        }
        for peer in peers.iter().filter(|peer| peer.extensions.is_some() && peer.state != LinkState::Gone) {
            self.ledger.observe(peer.id, peer.observation);
            self.ledger.read_liveness(peer.id, peer.liveness, now, self.time.ms);
        }
        peers.iter().for_each(|peer| self.ledger.set_name(peer.id, peer.name));
        self.ledger.expire(now);
        self.contacts.retain(|id, _| self.ledger.is_alive(*id) || linked.contains_key(id));
        let window_us = u64::try_from(self.settings.resume_window.as_micros()).unwrap_or(u64::MAX);
        self.ledger.check_unreachable(window_us, now);
        self.ledger.check_leaving(now);
        self.apply(Input::Linked(linked.len()));
    }

    pub(crate) fn on_peer_ended(&mut self, peer: &PeerView<'_>) {
        let now = self.now();
        self.ledger.set_linked(peer.id, peer.is_linked(), now);
        self.ledger.set_name(peer.id, peer.name);
        self.ledger.read_liveness(peer.id, peer.liveness, now, self.time.ms);
        if peer.liveness.was_idle() {
            self.ledger.note_idle_end(peer.id, peer.started, now);
        }
        self.wake();
    }

    pub(crate) fn on_replaced(&mut self, id: InstanceId) {
        let now = self.now();
        self.ledger.note_replacement(id, now, self.time.ms);
        self.wake();
    }

    /// Merges what every request says about its server.
    pub(crate) fn note_sender(&mut self, from: &PeerView<'_>, request: &Request) {
        let id = from.id;
        let now = self.now();
        self.ledger.set_linked(id, from.is_linked(), now);
        self.ledger.observe(id, from.observation);
        self.ledger.note_running(id, request.stamp);
        self.ledger.describe(id, Some(request.has_replay), None);
        self.ledger.merge_horizon(id, request.horizon);
        let is_first = !std::mem::replace(&mut self.contacts.entry(id).or_default().has_requested, true);
        self.ledger.note_request(id);
        if request.was_apart && is_first {
            self.log.whole_after = now;
        }
        if request.was_apart && self.was_apart_from(from) && self.ledger.diverge(id) {
            self.on_split(from, now);
        }
        self.wake();
    }

    /// Whether this server was active before it knew of a peer. If both were, each side's clients lack the messages of the other.
    pub(crate) fn was_apart_from(&self, peer: &PeerView<'_>) -> bool {
        self.active_since_us.is_some_and(|since_us| since_us < peer.added_us)
    }

    /// A server has sent its handover notice.
    pub(crate) fn note_handover(&mut self, id: InstanceId, fate: LogFate, now: Stamp) {
        if let LogFate::HandedOver { successor, .. } = fate
            && successor != self.own
        {
            self.ledger.merge(Record::with_log(successor), now);
        }
        self.ledger.note_handover(id, fate, now);
    }

    /// An instance that a newer one has replaced still runs. It may have accepted messages that it can no longer send.
    pub(crate) fn on_displaced(&mut self, id: InstanceId) {
        let now = self.now();
        if self.ledger.diverge(id) {
            self.ledger.record(Cause::Displaced, &[id], now);
            self.report_gap();
        }
    }

    /// This server has another incarnation now. Clients may have tickets of the earlier one.
    pub(crate) fn renew_origin(&mut self, own: InstanceId) {
        let now = self.now();
        let before = std::mem::replace(&mut self.own, own);
        if before != own {
            self.ledger.merge(Record::crashed(before, now, self.clock.epoch.as_epoch()), now);
        }
    }
}
