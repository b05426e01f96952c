//! Counts, reports and logs the messages that a peer or this server has missed.

use std::ops::Range;
use std::sync::atomic::Ordering;

use super::{Replica, Router};
use crate::base::domain::ReplicationMode;
use crate::base::event::{DropReason, Event};
use crate::base::ids::NodeId;
use crate::peers::outbox::Gap;
use crate::peers::peer::{Peer, count};

impl Router {
    /// Counts a message that was not queued for a peer. Clients miss it only if it is too large: volatile messages may be dropped, and a
    /// peer that has gone either has no clients, or counts its losses when it returns.
    pub(crate) fn count_drop(&self, peer: &Peer, reason: DropReason) {
        peer.count_drop(reason);
        if reason == DropReason::TooLarge {
            count(&self.counters.drops, 1);
            self.fail_flushes(&peer.id);
        }
    }

    /// A message for a server was dropped, or one of this server was never sent.
    pub(crate) fn fail_flushes(&self, server: &NodeId) {
        self.flush.add_loss(server);
    }

    /// Counts and reports lost messages. `clients` is `None` for messages to the peer, and the number of local clients for messages from
    /// it. Without local clients, only the event is sent, for server event handlers that may have missed something.
    pub(crate) fn lost(&self, peer: &Peer, gap: &Gap, clients: Option<usize>) {
        let (Gap { numbers, frames, .. }, outgoing) = (gap.clone(), clients.is_none());
        if !peer.is_listed() {
            return;
        }
        let frames = if outgoing { self.waive(peer, frames) } else { frames };
        if frames == 0 {
            return;
        }
        let is_unflushed = || {
            numbers.end > peer.flush.flushed_until().0 + 1
                && self.counters.messages() > self.flush.flushed_messages()
        };
        if outgoing && is_unflushed() && !self.flushes_without(peer) {
            self.fail_flushes(&peer.id);
        }
        if clients != Some(0) {
            count(if outgoing { &peer.counters.lost_sent } else { &peer.counters.lost_received }, frames);
            count(&self.counters.lost[usize::from(!outgoing)], frames);
            let received = if outgoing { 0 } else { frames };
            self.counters.peer_losses.lock().add(
                &peer.id,
                peer.incarnation,
                frames - received,
                received,
                self.clock.uptime_ms(),
            );
            self.counters.lost_log.add(&peer.id, !outgoing, frames, self.clock.now_ms());
        }
        self.event(Event::Gap { peer: peer.id.clone(), frames, numbers, outgoing });
    }

    /// Whether a flush may succeed although messages to this peer were lost.
    fn flushes_without(&self, peer: &Peer) -> bool {
        let liveness = peer.liveness();
        // Only a link brings heartbeats and probes, so a new server relies on the reports of the others.
        let (has_crashed, is_cross_domain) = match peer.extensions() {
            Some(_) => (false, peer.replay.mode() >= ReplicationMode::CrossDomain),
            None => (liveness.is_crash_reported(), liveness.is_cross_domain_reported()),
        };
        // No flush waits for a silent server whose clients can get the messages from another domain, or are told.
        let is_logged_elsewhere = is_cross_domain
            && self.replication_mode.get() > ReplicationMode::Independent
            && self.best_replica() == Replica::OtherDomain;
        peer.has_ended() || (peer.is_dead() && (has_crashed || is_logged_elsewhere))
    }

    /// Returns how many messages to a peer count as lost, now that `frames` more were dropped.
    fn waive(&self, peer: &Peer, frames: u64) -> u64 {
        let waived = &peer.counters.waived;
        if !(peer.is_dead() && peer.retention.is_logged_elsewhere()) {
            return frames + if peer.state().is_linked() { waived.swap(0, Ordering::Relaxed) } else { 0 };
        }
        if frames > 0 && waived.fetch_add(frames, Ordering::Relaxed) == 0 {
            tracing::warn!(node = %self.id, peer = %peer.id,
                "this emitter drops its messages for a silent server: two other failure domains have them, so only clients without replay can miss them");
        }
        0
    }

    /// Counts and reports messages of this emitter that no server has acknowledged.
    pub(super) fn lost_everywhere(&self, numbers: Range<u64>, frames: u64) {
        count(&self.counters.lost[0], frames);
        self.counters.lost_log.add(&self.id, false, frames, self.clock.now_ms());
        self.event(Event::Gap { peer: self.id.clone(), frames, numbers, outgoing: true });
    }

    fn log_volatile(&self, now_ms: u64) {
        let log = &self.counters.volatile_log;
        for peer in self.peers.load().iter().flatten() {
            let messages = peer.counters.unlogged_volatile.swap(0, Ordering::Relaxed);
            if messages > 0 {
                log.add(&peer.id, false, messages, now_ms);
            }
        }
        for (peer, _, messages) in log.take(now_ms) {
            tracing::warn!(node = %self.id, %peer, messages,
                "dropped volatile messages, because the link or the other server cannot keep up: emit fewer or smaller ones");
        }
    }

    /// Logs lost frames: at most one line per server and direction. `no_link` returns why a server has no link, if that is known.
    pub(crate) fn log_lost(&self, now_ms: u64, no_link: impl Fn(&NodeId) -> Option<String>) {
        self.log_volatile(now_ms);
        let node = &self.id;
        for (peer, incoming, messages) in self.counters.lost_log.take(now_ms) {
            if peer == *node
                && self
                    .peers()
                    .iter()
                    .any(|it| it.is_responsive() && it.replay.mode() > ReplicationMode::Independent)
            {
                tracing::warn!(%node, messages, "messages of this emitter may be lost, because it reached only one failure domain, or only fenced servers");
            } else if peer == *node {
                tracing::warn!(%node, messages, "messages of this emitter were lost, because it reached no server: check its seeds");
            } else if incoming {
                tracing::warn!(%node, %peer, messages,
                    "messages from another server were lost: clients of this server did not get them");
            } else {
                tracing::warn!(%node, %peer, messages, no_link = no_link(&peer),
                    "messages to another server were lost: its clients have missed them, unless they reconnect with replay or connection state recovery");
            }
        }
    }
}
