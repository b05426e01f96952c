//! How a server leaves without losing messages.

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

/// After a Socket.IO server has closed, its disconnect handlers have this time to emit.
const LAST_WORDS_TIME: Duration = Duration::from_millis(100);
/// How long it may take to close the links in order, when everything was received.
const CLOSING_TIME: Duration = Duration::from_millis(500);

impl Node {
    /// Leaves the cluster without losing messages. Announces it ([`leave`](Self::leave)), hands the replay log over to another server, waits until the other servers have received
    /// everything (at most [`Config::drain_timeout`](crate::Config::drain_timeout)), and closes the links. Close your clients before.
    /// Afterwards call [`stop`](Self::stop) or drop the server.
    ///
    /// What a server has not received in this time is lost, and [reported](crate::Event::Gap).
    pub async fn drain(&self) {
        self.leave();
        // A second call waits for the first one. If the first one was cancelled, the second one goes on.
        let mut has_drained = self.inner.has_drained.lock().await;
        if *has_drained || *self.inner.stage.borrow() == Stage::Stopped {
            return;
        }
        let closed = *self.inner.engine.adapters.closed.lock();
        if let Some(closed) = closed {
            sleep_until(closed + LAST_WORDS_TIME).await;
        }
        // Other servers stop passing on requests to this one. The clients of these requests connect again, to other servers.
        self.inner.detours.leave();
        let (engine, limit) = (&self.inner.engine, self.inner.config.drain_timeout);
        // The other servers have to know which rooms have no clients here any more.
        engine.router.rooms.flush();
        let deadline = Instant::now() + limit;
        #[cfg(feature = "events")]
        {
            let members = self.members();
            let is_leaving =
                |id: &_| members.iter().any(|it| it.id == *id && it.state == crate::MemberState::Leaving);
            engine.replay.hand_over(is_leaving, deadline - 2 * CLOSING_TIME.min(limit / 5)).await;
        }
        // A dead server that this one has never reached got nothing and has no clients. But to an emitter, a server that only stands still
        // seems dead, too.
        let is_emitter = self.inner.gossip.is_none();
        let is_owed = |peer: &Arc<Peer>| is_emitter || peer.extensions().is_some() || !peer.is_dead();
        let owed = || -> Vec<(Seq, Arc<Peer>)> {
            engine.router.peers().into_iter().filter(is_owed).map(|peer| (peer.last(), peer)).collect()
        };
        // Until the next stage, this server still restores lost links. It keeps some time to close the links in order.
        let restored = deadline - CLOSING_TIME.min(limit / 5);
        for (last, peer) in owed() {
            let _ = timeout_at(restored, peer.confirmed(last)).await;
        }
        #[cfg(feature = "events")]
        if is_emitter {
            // It may have heard of a new server only with these confirmations.
            engine.replay.report_earlier();
            for (last, peer) in owed() {
                let _ = timeout_at(restored, peer.confirmed(last)).await;
            }
        }
        self.inner.enter(Stage::Draining);
        let owed = owed();
        engine.router.rooms.routes.leave(&Pushes::new(&engine.router));
        let peers = engine.router.peers();
        // A frame that another server has received and not applied yet would be lost with the link.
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
        // All have the same deadline, so waiting for one after the other takes no longer.
        for peer in &peers {
            let _ = timeout_at(deadline, peer.unlinked()).await;
        }
        // The goodbye acknowledges an emitter's last messages, which it would otherwise take for lost.
        let closed = deadline.min(Instant::now() + CLOSING_TIME);
        for emitter in engine.directory.emitters() {
            let _ = timeout_at(closed, emitter.unlinked()).await;
        }
        let lacks_frames = |peer: &Arc<Peer>| {
            owed.iter().any(|(last, other)| Arc::ptr_eq(peer, other) && !peer.has_confirmed(*last))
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
            engine.gone(peer, false);
        }
        *has_drained = true;
    }
}
