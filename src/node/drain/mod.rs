//! Graceful shutdown: drains the peer queues before the links close.
//!
//! Invariant: a queued message is either received by its peer or reported as a gap.

pub(crate) mod batches;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

use super::Node;
use crate::base::ids::Seq;
use crate::engine::router::Pushes;
use crate::gossip::actor::Stage;
use crate::peers::close::CloseCode;
use crate::peers::peer::{LinkState, Peer};

/// How long disconnect handlers may still emit after a Socket.IO server has closed.
const DISCONNECT_GRACE: Duration = Duration::from_millis(100);
/// The time allowed for closing the links gracefully once all messages are received.
const CLOSING_TIME: Duration = Duration::from_millis(500);

impl Node {
    /// Leaves the cluster without losing messages. Announces the departure ([`leave`](Self::leave)), hands the replay log over to another
    /// server, waits until the other servers have received all messages (at most [`Config::drain_timeout`](crate::Config::drain_timeout)),
    /// and closes the links. Close your clients first. Afterwards, call [`stop`](Self::stop) or drop the server.
    ///
    /// Messages that a server has not received by then are lost, and [reported](crate::Event::Gap).
    pub async fn drain(&self) {
        self.leave();
        // A second call waits for the first, and takes over if the first was cancelled.
        let mut has_drained = self.inner.has_drained.lock().await;
        if *has_drained || *self.inner.stage.borrow() == Stage::Stopped {
            return;
        }
        let closed = *self.inner.engine.adapters.closed.lock();
        if let Some(closed) = closed {
            sleep_until(closed + DISCONNECT_GRACE).await;
        }
        // Other servers stop forwarding requests to this one. The affected clients reconnect to other servers.
        self.inner.forwarder.leave();
        let (engine, limit) = (&self.inner.engine, self.inner.config.drain_timeout);
        // The other servers must learn which rooms no longer have local clients.
        engine.router.rooms.flush();
        let deadline = Instant::now() + limit;
        #[cfg(feature = "events")]
        {
            let members = self.members();
            let is_leaving =
                |id: &_| members.iter().any(|it| it.id == *id && it.state == crate::MemberState::Leaving);
            engine.replay.hand_over(is_leaving, deadline - 2 * CLOSING_TIME.min(limit / 5)).await;
        }
        // A dead server that was never reached has received nothing and has no clients. To an emitter, however, a stalled server looks dead
        // too.
        let is_emitter = self.inner.gossip.is_none();
        let needs_ack = |peer: &Arc<Peer>| is_emitter || peer.extensions().is_some() || !peer.is_dead();
        let awaited = || -> Vec<(Seq, Arc<Peer>)> {
            engine.router.peers().into_iter().filter(needs_ack).map(|peer| (peer.last(), peer)).collect()
        };
        // Until the next stage, this server still restores lost links. Some time is reserved for closing the links gracefully.
        let restored = deadline - CLOSING_TIME.min(limit / 5);
        for (last, peer) in awaited() {
            let _ = timeout_at(restored, peer.confirmed(last)).await;
        }
        #[cfg(feature = "events")]
        if is_emitter {
            // The emitter may have learned of a new server only along with these acknowledgements.
            engine.replay.report_earlier();
            for (last, peer) in awaited() {
                let _ = timeout_at(restored, peer.confirmed(last)).await;
            }
        }
        self.inner.enter(Stage::Draining);
        let awaited = awaited();
        engine.router.rooms.routes.leave(&Pushes::new(&engine.router));
        let peers = engine.router.peers();
        // A frame that a peer has received but not yet applied would be lost with the link.
        for peer in &peers {
            let applied = async {
                tokio::select! {
                    () = peer.flushed() => {}
                    () = peer.unlinked() => {}
                }
            };
            let _ = timeout_at(deadline, applied).await;
        }
        engine.leave();
        // All waits share one deadline, so waiting sequentially takes no longer.
        for peer in &peers {
            let _ = timeout_at(deadline, peer.unlinked()).await;
        }
        // The goodbye acknowledges an emitter's last messages, which it would otherwise report as lost.
        let closed = deadline.min(Instant::now() + CLOSING_TIME);
        for emitter in engine.directory.emitters() {
            let _ = timeout_at(closed, emitter.unlinked()).await;
        }
        let lacks_frames = |peer: &Arc<Peer>| {
            awaited.iter().any(|(last, other)| Arc::ptr_eq(peer, other) && !peer.has_confirmed(*last))
        };
        let is_late = |peer: &&Arc<Peer>| {
            peer.state() != LinkState::Gone && (peer.link().is_some() || lacks_frames(peer))
        };
        let late: Vec<_> = peers.iter().filter(is_late).collect();
        // One slow server can use up the time in which the links to all others would have closed.
        let servers = late.iter().filter(|peer| lacks_frames(peer)).count();
        if servers > 0 {
            tracing::warn!(node = %self.id(), servers, "left before these servers had acknowledged everything");
        }
        for peer in late {
            if let Some(link) = peer.link() {
                link.close(CloseCode::Left, "the server leaves");
            }
            engine.close_peer(peer, false);
        }
        *has_drained = true;
    }
}
