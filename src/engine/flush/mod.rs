//! A server's flush: waits until its earlier messages no longer depend on it.
//!
//! Like an emitter's flush, it waits for the acknowledgements in the outboxes. Heartbeats bring those only twice a second, so it asks with
//! an empty request, whose end proves the receipt of all frames before it. Every released server ends a request that it does not know.
//!
//! Invariant: each peer has at most one such request in flight. Calls that arrive meanwhile share the next one.

use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use smallvec::smallvec;
use tokio::sync::watch;
use tokio::time::sleep;

#[cfg(feature = "events")]
use super::replay::Replay;
use super::router::Router;
use super::rpc::responses::{Missing, MissingReason};
use super::rpc::{OutgoingRequest, Rpc, Targets, everyone, servers};
use crate::base::ids::Seq;
use crate::base::tasks;
use crate::peers::peer::{Peer, count};
use crate::quic::wire::{Op, PayloadKind};

/// The name of the server event with which a flush asks. Its first byte keeps it from counting as a message.
const REQUEST: &str = "\0flush";
/// How often a waiting flush looks for peers that have become suspect, ended or linked.
const CHECK_PAUSE: Duration = Duration::from_millis(50);

/// A [flush](crate::Node::flush) has failed. The messages may still arrive, so a message that is emitted again can arrive twice.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub struct FlushError {
    /// The servers that have not confirmed the messages. This server is listed if it could not send them, is still starting, or
    /// has left the cluster.
    pub missing: Vec<Missing>,
}

impl fmt::Display for FlushError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let servers: Vec<_> = self.missing.iter().map(ToString::to_string).collect();
        write!(f, "not all servers have confirmed the messages ({})", servers.join("; "))
    }
}

pub(crate) struct Flushes {
    rpc: Arc<Rpc>,
    #[cfg(feature = "events")]
    replay: Arc<Replay>,
    is_displaced: watch::Receiver<bool>,
    departure: OnceLock<Departure>,
    /// Whether this server is new, and has yet to find the servers that may be running.
    is_starting: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
}

/// How this server has left the cluster.
enum Departure {
    /// It has sent this many messages, and sends no more.
    Drained {
        messages: u64,
    },
    Stopped,
}

/// The messages that one call covers.
struct Goal {
    /// The peers that had not acknowledged their last message, each with its frame.
    queues: Vec<(Arc<Peer>, Seq)>,
    messages: u64,
    /// Losses up to this number have failed an earlier flush.
    reported_losses: u64,
    /// `None` without replay.
    #[cfg(feature = "events")]
    batch: Option<u64>,
}

impl Flushes {
    pub(super) fn new(
        rpc: &Arc<Rpc>,
        #[cfg(feature = "events")] replay: &Arc<Replay>,
        is_displaced: watch::Receiver<bool>,
    ) -> Arc<Self> {
        Arc::new(Self {
            rpc: Arc::clone(rpc),
            #[cfg(feature = "events")]
            replay: Arc::clone(replay),
            is_displaced,
            departure: OnceLock::new(),
            is_starting: OnceLock::new(),
        })
    }

    pub(crate) fn watch_start(&self, is_starting: impl Fn() -> bool + Send + Sync + 'static) {
        let _ = self.is_starting.set(Box::new(is_starting));
    }

    /// Flushes the messages before this call, even if the future is polled later. Cancel safe.
    pub(crate) fn flush(
        self: &Arc<Self>,
        timeout: Duration,
    ) -> impl Future<Output = Result<(), FlushError>> + Send + use<> {
        let goal = self.goal();
        let flushes = Arc::clone(self);
        async move {
            let result = flushes.wait(&goal, timeout).await;
            match result {
                Ok(()) => flushes.mark_flushed(&goal),
                Err(_) => count(&flushes.router().counters.flushes_failed, 1),
            }
            result
        }
    }

    /// The links end as soon as their queues are empty, so later messages may reach nobody.
    pub(super) fn on_drained(&self) {
        let _ = self.departure.set(Departure::Drained { messages: self.router().counters.messages() });
    }

    /// The server stops. Call it before its peers are closed.
    pub(crate) fn on_stopped(&self) {
        let _ = self.departure.set(Departure::Stopped);
    }

    fn goal(&self) -> Goal {
        let router = self.router();
        let queue = |peer: Arc<Peer>| peer.unacknowledged_message().map(|seq| (peer, seq));
        let reported_losses = router.unflushed.lock().reported;
        Goal {
            reported_losses,
            messages: router.counters.messages(),
            #[cfg(feature = "events")]
            batch: self.replay.close_batch(),
            queues: router.peers().into_iter().filter_map(queue).collect(),
        }
    }

    async fn wait(self: &Arc<Self>, goal: &Goal, timeout: Duration) -> Result<(), FlushError> {
        let router = self.router();
        let mut deadline = std::pin::pin!(Arc::clone(&router.clock.active).sleep(timeout));
        let mut is_overdue = false;
        loop {
            let mut progress = std::pin::pin!(router.flush_progress.notified());
            progress.as_mut().enable();
            // Before the check for losses, because a gap is reported before the acknowledgement that passes it.
            let is_too_early = self.is_too_early(goal);
            let awaited = if is_too_early { Some(Vec::new()) } else { self.awaited(goal) };
            self.check_losses(goal)?;
            let Some(awaited) = awaited else { return Ok(()) };
            if is_overdue {
                return Err(if is_too_early {
                    self.own_error(MissingReason::Starting)
                } else {
                    timed_out(&awaited)
                });
            }
            tokio::select! {
                biased;
                () = &mut deadline => is_overdue = true,
                () = progress => {}
                () = sleep(CHECK_PAUSE) => {}
            }
        }
    }

    /// A restarted server whose seeds are down is alone until the others dial it. It must not conclude that no replica exists.
    #[cfg(feature = "events")]
    fn is_too_early(&self, goal: &Goal) -> bool {
        let is_starting = self.departure.get().is_none() && self.is_starting.get().is_some_and(|it| it());
        is_starting && goal.batch.is_some_and(|batch| self.replay.has_unconfirmed(batch))
    }

    #[cfg(not(feature = "events"))]
    fn is_too_early(&self, _: &Goal) -> bool {
        false
    }

    fn own_error(&self, reason: MissingReason) -> FlushError {
        FlushError { missing: vec![Missing { node: self.router().id.clone(), reason }] }
    }

    /// The peers that a flush waits for. `None` if it is complete. Asks those that are not being asked yet.
    fn awaited(self: &Arc<Self>, goal: &Goal) -> Option<Vec<Arc<Peer>>> {
        let mut awaited = Vec::new();
        for (peer, seq) in &goal.queues {
            if peer.acked() >= *seq || !peer.may_have_clients() {
                continue;
            }
            if peer.is_responsive() {
                self.ask(peer);
            } else if self.can_catch_up(peer) {
                continue;
            }
            awaited.push(Arc::clone(peer));
        }
        #[cfg(feature = "events")]
        if let Some(replicas) = goal.batch.and_then(|batch| self.replay.awaited_replicas(batch)) {
            for peer in replicas.iter().filter(|peer| peer.is_responsive()) {
                self.ask(peer);
            }
            awaited.extend(replicas);
            return Some(awaited);
        }
        (!awaited.is_empty()).then_some(awaited)
    }

    /// Whether a suspect peer's clients get the messages from another log, or are told, if this server fails before the peer is back.
    /// A peer that was never linked may have no log, and does not know this server.
    #[cfg(feature = "events")]
    fn can_catch_up(&self, peer: &Peer) -> bool {
        let is_replica = |other: &Arc<Peer>| other.is_replica() && other.is_responsive();
        self.replay.is_enabled() && peer.has_log() && self.router().peers().iter().any(is_replica)
    }

    #[cfg(not(feature = "events"))]
    fn can_catch_up(&self, _: &Peer) -> bool {
        false
    }

    fn check_losses(&self, goal: &Goal) -> Result<(), FlushError> {
        let router = self.router();
        let has_left = match self.departure.get() {
            None => *self.is_displaced.borrow(),
            Some(Departure::Drained { messages }) => goal.messages > *messages,
            Some(Departure::Stopped) => true,
        };
        if has_left {
            return Err(self.own_error(MissingReason::Left));
        }
        let mut losses = router.unflushed.lock();
        let servers = losses.after(goal.reported_losses);
        if servers.is_empty() {
            return Ok(());
        }
        // A server that has left cannot repair anything, so all its later flushes fail too.
        if self.departure.get().is_none() {
            losses.mark_reported();
        }
        let missing = servers.into_iter().map(|node| Missing { node, reason: MissingReason::Lost });
        Err(FlushError { missing: missing.collect() })
    }

    /// The frames for a suspect peer may expire later. That fails no further flush.
    fn mark_flushed(&self, goal: &Goal) {
        for (peer, seq) in &goal.queues {
            peer.flushed_until.fetch_max(seq.0, Ordering::Relaxed);
        }
        let mut losses = self.router().unflushed.lock();
        losses.flushed_messages = losses.flushed_messages.max(goal.messages);
    }

    /// Asks a peer to acknowledge its messages, unless it has, or a request is in flight.
    fn ask(self: &Arc<Self>, peer: &Arc<Peer>) {
        if peer.unacknowledged_message().is_none() || peer.is_asked_to_flush.swap(true, Ordering::AcqRel) {
            return;
        }
        let last = peer.last();
        let ns = servers();
        let request = OutgoingRequest {
            op: Op::ServerEvent,
            names: smallvec![REQUEST],
            to: everyone(ns.path(), PayloadKind::Native),
            targets: Targets::Instance(peer),
            here: false,
        };
        let responses = self.rpc.request(request, None, &Bytes::new());
        let flushes = Arc::clone(self);
        let peer = Arc::clone(peer);
        tasks::spawn(async move {
            let has_arrived = match responses {
                // A server that rejects the request as busy has received it, too.
                Ok(responses) => responses.finished().await.iter().all(|it| it.reason == MissingReason::Busy),
                Err(_) => false,
            };
            if has_arrived {
                peer.ack(last);
            } else {
                sleep(CHECK_PAUSE).await;
            }
            peer.is_asked_to_flush.store(false, Ordering::Release);
            flushes.router().flush_progress.notify_waiters();
        });
    }

    fn router(&self) -> &Router {
        &self.rpc.router
    }
}

fn timed_out(awaited: &[Arc<Peer>]) -> FlushError {
    let mut missing: Vec<Missing> = Vec::new();
    for peer in awaited {
        if missing.iter().all(|it| it.node != peer.id) {
            let is_linked = peer.state().is_linked();
            let reason = if is_linked { MissingReason::TimedOut } else { MissingReason::Unreachable };
            missing.push(Missing { node: peer.id.clone(), reason });
        }
    }
    FlushError { missing }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn the_request_matches_the_released_bytes() {
        let mut recording = Recording::of("flush");
        recording.check_bytes("namespace", servers().path());
        recording.check_bytes("event", REQUEST);
    }
}
