//! Graceful shutdown: drains the peer queues before the links close.
//!
//! Invariant: a queued message is either received by its peer or reported as a gap.

pub(crate) mod batches;

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};

use self::batches::ClientSlices;
use super::Node;
use super::config::DrainConfig;
use crate::base::ids::Seq;
use crate::base::tasks;
use crate::engine::router::Pushes;
use crate::gossip::actor::Stage;
use crate::peers::close::{CloseCode, ExitKind};
use crate::peers::link::LinkHost;
use crate::peers::peer::{LinkState, Peer};

/// How long disconnect handlers may still emit after a Socket.IO server has closed.
const DISCONNECT_GRACE: Duration = Duration::from_millis(100);
/// A shutdown begins all releases of keys with clients within this time, because Docker kills a process after 10 s.
const RELEASES_TIME: Duration = Duration::from_secs(5);
/// The time allowed for closing the links gracefully once all messages are received.
const CLOSING_TIME: Duration = Duration::from_millis(500);

impl Node {
    /// Leaves the cluster without losing messages. Announces the departure ([`leave`](Self::leave)), hands the replay log over to another
    /// server, waits until the other servers have received all messages (at most [`Config::drain_timeout`](crate::Config::drain_timeout)),
    /// and closes the links. Close your clients first. Afterwards, call [`stop`](Self::stop) or drop the server.
    ///
    /// It first releases the keys that this server holds, which has no time limit.
    ///
    /// Messages that a server has not received by then are lost, and [reported](crate::Event::Gap). Later calls of a socketioxide server
    /// that need other servers fail with [`AskError::Left`](crate::AskError::Left).
    pub async fn drain(&self) {
        let engine = &self.inner.engine;
        let is_emitter = engine.router.config.is_emitter;
        // An emitter goes on asking its seeds, because the servers that it knows may all have gone.
        if !is_emitter {
            self.leave();
        }
        // A second call waits for the first, and takes over if the first was cancelled.
        let mut has_drained = self.inner.has_drained.lock().await;
        if *has_drained || *self.inner.stage.borrow() == Stage::Stopped {
            return;
        }
        engine.keys.close().await;
        let closed = *engine.adapters.closed.lock();
        if let Some(closed) = closed.filter(|_| !is_emitter) {
            sleep_until(closed + DISCONNECT_GRACE).await;
        }
        // Other servers stop forwarding requests to this one. The affected clients reconnect to other servers.
        self.inner.forwarder.leave();
        // The other servers must learn which rooms no longer have local clients.
        if engine.router.rooms.flush() {
            engine.router.wake_links();
        }
        let limit = self.inner.config.drain_timeout;
        let mut deadline = Instant::now() + limit;
        let closing_time = CLOSING_TIME.min(limit / 5);
        #[cfg(feature = "events")]
        self.hand_over(deadline - 2 * closing_time).await;
        // Until the next stage, this server still restores lost links.
        if is_emitter {
            engine.router.drained_or_stuck(limit - closing_time).await;
            deadline = Instant::now() + closing_time;
        } else {
            // This includes a crashed server. Meanwhile its clients reconnect, and their replays need this server's response to be complete.
            let confirmed = async {
                for (last, peer) in self.awaited() {
                    peer.confirmed(last).await;
                }
            };
            #[cfg(feature = "events")]
            let confirmed = engine.replay.cover_silent(confirmed);
            let until = deadline - closing_time;
            let _ = tokio::join!(timeout_at(until, confirmed), self.flush_trunks(until));
        }
        // A survey has its own time limit. In a rollout, new servers on a busy machine can take most of it.
        #[cfg(feature = "status")]
        let _ = timeout_at(deadline - closing_time, self.last_survey()).await;
        self.close_links(deadline).await;
        *has_drained = true;
    }

    /// Begins the shutdown's releases. Each batch has whole keys, with about as many clients as `pace` allows. The result ends after the last batch.
    pub(crate) fn release_keys(&self, pace: &DrainConfig) -> JoinHandle<()> {
        let keys = Arc::clone(&self.engine().keys);
        let (mut used, running) = (keys.begin_releasing(), keys.releases.enter());
        let pace = DrainConfig { clients_timeout: pace.clients_timeout.min(RELEASES_TIME), ..pace.clone() };
        let mut slices = ClientSlices::new(&pace, used.iter().map(|(_, uses)| uses).sum());
        tasks::spawn(async move {
            let (mut due, mut closed) = (0, 0);
            while !used.is_empty()
                && let Some(slice) = slices.next().await
            {
                due += slice;
                while let Some((key, uses)) = used.pop_if(|_| closed < due) {
                    keys.release(&key);
                    closed += uses;
                }
            }
            drop(running);
        })
    }

    /// For a process that exits without a drain: hands the replay log over, and waits for the other servers to receive everything.
    #[cfg(feature = "bridge")]
    pub(crate) async fn prepare_exit(&self, limit: Duration) {
        let (engine, deadline) = (self.engine(), Instant::now() + limit);
        let closing_time = CLOSING_TIME.min(limit / 5);
        engine.end_calls();
        let earlier: Vec<_> = engine.router.peers().into_iter().map(|peer| (peer.last(), peer)).collect();
        self.forwarder().abandon_upgrades();
        let websockets = self.forwarder().flushes.flush_detached(limit / 2);
        self.hand_over(deadline - limit / 2).await;
        let confirmed = async {
            for (last, peer) in earlier {
                peer.confirmed(last).await;
            }
            self.received_by_responsive().await;
        };
        let until = deadline - closing_time;
        let forwarded = async {
            websockets.await;
            self.flush_trunks(until).await;
        };
        let _ = tokio::join!(timeout_at(until, engine.replay.cover_silent(confirmed)), forwarded);
        self.inner.enter(Stage::Draining);
        if engine.replay.announce_covered() {
            let _ = timeout_at(deadline, self.received_by_responsive()).await;
        }
    }

    async fn flush_trunks(&self, deadline: Instant) {
        // Without any time, as in a simulated crash, the server cannot tell whether data is left.
        if Instant::now() < deadline && timeout_at(deadline, self.forwarder().flushed()).await.is_err() {
            tracing::warn!(node = %self.id(), "left before another server had acknowledged the last data of forwarded clients");
        }
    }

    #[cfg(feature = "events")]
    async fn hand_over(&self, deadline: Instant) {
        let members = self.members();
        let is_leaving =
            |id: &_| members.iter().any(|it| it.id == *id && it.state == crate::MemberState::Leaving);
        self.engine().replay.hand_over(is_leaving, deadline).await;
    }

    #[cfg(feature = "bridge")]
    async fn received_by_responsive(&self) {
        let queues: Vec<_> =
            self.engine().router.peers().into_iter().map(|peer| (peer.last(), peer)).collect();
        while queues.iter().any(|(last, peer)| peer.is_responsive() && !peer.has_confirmed(*last)) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// The peers whose acknowledgement a drain needs, each with its last frame.
    fn awaited(&self) -> Vec<(Seq, Arc<Peer>)> {
        let router = &self.inner.engine.router;
        // A dead server that was never reached has received nothing and has no clients. To an emitter, however, a stalled server looks dead
        // too.
        let needs_ack = |peer: &Arc<Peer>| {
            if router.config.is_emitter {
                peer.is_listed()
            } else {
                peer.extensions().is_some() || !peer.is_dead()
            }
        };
        router.peers().into_iter().filter(needs_ack).map(|peer| (peer.last(), peer)).collect()
    }

    /// Sends the last frames, closes the links gracefully, and reports the messages that are left at the deadline.
    async fn close_links(&self, deadline: Instant) {
        let engine = &self.inner.engine;
        self.inner.enter(Stage::Draining);
        engine.end_calls();
        let awaited = self.awaited();
        #[cfg(feature = "events")]
        engine.replay.announce_covered();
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
        self.inner.note_departure();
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
        // One slow server can use up the time in which the links to all others would have closed. More time does not help a crashed one.
        let servers = late
            .iter()
            .filter(|peer| lacks_frames(peer) && !peer.has_ended() && !peer.retention.is_logged_elsewhere())
            .count();
        if servers > 0 {
            tracing::warn!(node = %self.id(), servers, "left before these servers had acknowledged everything: raise ROOMCAST_DRAIN_TIMEOUT if they are slow");
        }
        for peer in late {
            if let Some(link) = peer.link() {
                link.close(CloseCode::Left, &ExitKind::Drained.goodbye(engine.is_idle()));
            }
            peer.forwarding.leave();
            engine.close_peer(peer, false);
        }
    }
}
