//! Stands in for the protocol extensions that an older server or emitter lacks (pure).

use crate::engine::replay::ReplayState;
use crate::engine::replay::backfill::rounds::Input;
use crate::engine::replay::boundary::PeerView;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::log::Message;
use crate::engine::replay::log::emitters::Summary;
use crate::peers::peer::LinkState;
use crate::quic::wire::extensions::Extension;
use crate::quic::wire::flags::FIRST_MESSAGE;

impl PeerView<'_> {
    /// Whether it is a server of 0.2.0, which cannot say whether it has a log.
    pub(crate) fn has_legacy_log(&self) -> bool {
        let version = self.extensions.and_then(|extensions| extensions.version.as_deref());
        !self.knows(Extension::Replay) && version.is_some_and(|version| version.starts_with("0.2."))
    }
}

impl ReplayState {
    /// Takes a linked server. Does nothing for 0.4.0 and later.
    pub(crate) fn adapt_to_version(&mut self, peer: &PeerView<'_>) {
        if !peer.knows(Extension::Replay) {
            self.legacy_peers.insert(peer.id);
            self.ledger.describe(peer.id, Some(peer.has_legacy_log()), self.legacy_epoch(peer));
        }
        // Such a server does not say which emitter messages it got while the two had no link.
        if !peer.knows(Extension::Retention) {
            let contact = self.contacts.entry(peer.id).or_default();
            if std::mem::replace(&mut contact.link_ms, peer.link_ms) != peer.link_ms {
                self.apply(Input::RefetchEmitters);
            }
        }
    }

    /// Servers before 0.6.0 send no liveness reports. While one is linked, gossip shows which servers the others still reach.
    pub(crate) fn fall_back_to_gossip(&mut self, peers: &[PeerView<'_>], now: Stamp) {
        let has_older_peer = peers.iter().any(|peer| peer.is_linked() && !peer.knows(Extension::Witness));
        let gossiped = peers.iter().filter(|peer| has_older_peer && peer.state == LinkState::Unreachable);
        self.ledger.set_gossiped(gossiped.map(|peer| peer.id).collect(), now);
    }

    /// For a server that sends no summaries: what its response shows of the emitter messages since the start of this server.
    pub(crate) fn summarize(&mut self, messages: &[(Message, u32)]) -> Vec<Summary> {
        let now = self.now();
        let uptime_ms = self.time.us / 1000;
        let recent = messages
            .iter()
            .filter(|(it, age_ms)| it.offset.stamp().is_none() && u64::from(*age_ms) <= uptime_ms);
        recent.map(|(it, _)| Summary { newest: it.offset, first_arrival: now, last_arrival: now }).collect()
    }

    /// Whether nothing is missing before a message of an emitter before 0.4.0. Its numbers are not consecutive, but its link keeps the order
    /// and reports gaps.
    pub(crate) fn follows_on_link(&mut self, message: &Message, flags: u8) -> bool {
        self.emitters.mark_direct(message.offset.origin, message.arrival) || flags & FIRST_MESSAGE != 0
    }

    /// The stamp at which the monotonic clock of a peer was 0, as heartbeats have measured it.
    pub(super) fn legacy_epoch(&self, peer: &PeerView<'_>) -> Option<i64> {
        Some(self.clock.epoch.as_epoch().saturating_sub(peer.legacy_clock_us?))
    }
}
