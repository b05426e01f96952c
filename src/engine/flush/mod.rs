//! A server's flush: waits until its earlier messages no longer depend on it.
//!
//! Like an emitter's flush, it waits for the acknowledgements in the outboxes. Heartbeats bring those only twice a second, so it asks with
//! an empty request, whose end proves the receipt of all frames before it. A server ends a request that it does not know.
//!
//! Invariant: each peer has at most one such request in flight. Calls that arrive meanwhile share the next one. [`decision`] has the rules.

mod decision;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::sleep;

pub(crate) use self::decision::Start;
use self::decision::{Decision, Failure, Log, Responsiveness, Server, Snapshot};
#[cfg(feature = "events")]
use super::replay::{Remedy, Replay};
use super::router::Router;
use super::rpc::missing::{Missing, MissingReason};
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
    /// The servers that have not confirmed the messages. This server is listed if it could not send them, is still starting, is
    /// fenced, or has left the cluster.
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
    start: OnceLock<Box<dyn Fn() -> Start + Send + Sync>>,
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
    /// Whether this server has emitted any kept message.
    has_kept: bool,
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
            start: OnceLock::new(),
        })
    }

    pub(crate) fn watch_start(&self, start: impl Fn() -> Start + Send + Sync + 'static) {
        let _ = self.start.set(Box::new(start));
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
        let reported_losses = router.flush.reported_losses();
        Goal {
            reported_losses,
            messages: router.counters.messages(),
            #[cfg(feature = "events")]
            has_kept: self.replay.has_kept(),
            #[cfg(not(feature = "events"))]
            has_kept: false,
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
            let mut progress = std::pin::pin!(router.flush.progress());
            progress.as_mut().enable();
            let (peers, snapshot) = self.snapshot(goal, is_overdue);
            match decision::decide(&snapshot) {
                Decision::Done => return Ok(()),
                Decision::Failed(failure) => return Err(self.fail(failure, goal, &peers)),
                Decision::Wait { ask, remedy } => {
                    ask.into_iter().for_each(|server| self.ask(&peers[server]));
                    remedy.into_iter().for_each(|remedy| self.begin_remedy(remedy, &peers, &snapshot));
                }
            }
            tokio::select! {
                biased;
                () = &mut deadline => is_overdue = true,
                () = progress => {}
                () = sleep(CHECK_PAUSE) => {}
            }
        }
    }

    /// Also returns the peers in the order of the snapshot.
    fn snapshot(&self, goal: &Goal, is_overdue: bool) -> (Vec<Arc<Peer>>, Snapshot) {
        let router = self.router();
        let start = self.start.get().map_or(Start::Ready, |start| start());
        let peers = router.peers();
        let mut servers: Vec<_> = peers.iter().map(|peer| self.describe(peer)).collect();
        let index = |peer: &Arc<Peer>| {
            peers
                .binary_search_by_key(&peer.slot.0, |it| it.slot.0)
                .ok()
                .filter(|it| Arc::ptr_eq(&peers[*it], peer))
        };
        for (peer, seq) in &goal.queues {
            index(peer).into_iter().for_each(|it| servers[it].is_behind = peer.acked() < *seq);
        }
        let mut snapshot = Snapshot {
            servers,
            replication_mode: router.replication_mode(),
            start,
            // A server that has left finds no others any more.
            is_overdue: is_overdue
                || (goal.has_kept && start != Start::Ready && self.departure.get().is_some()),
            has_kept: goal.has_kept,
            ..Snapshot::default()
        };
        #[cfg(feature = "events")]
        if let Some(batch) = goal.batch {
            let (required, replicas) = self.replay.unconfirmed(batch);
            replicas.iter().flatten().filter_map(index).for_each(|it| snapshot.servers[it].is_replica = true);
            snapshot =
                Snapshot { has_replay: true, required, has_unconfirmed: !replicas.is_empty(), ..snapshot };
        }
        snapshot.has_left = match self.departure.get() {
            None => *self.is_displaced.borrow(),
            Some(Departure::Drained { messages }) => goal.messages > *messages,
            Some(Departure::Stopped) => true,
        };
        // After the acknowledgements, because a gap is reported before the acknowledgement that passes it.
        snapshot.has_lost = !router.flush.losses_after(goal.reported_losses).is_empty();
        (peers, snapshot)
    }

    fn describe(&self, peer: &Peer) -> Server {
        let state = match (peer.may_have_clients(), peer.is_responsive()) {
            (false, _) => Responsiveness::Ended,
            (true, false) => Responsiveness::Suspect,
            (true, true) => Responsiveness::Responsive,
        };
        let log = match (peer.replay.has_log(), peer.replay.keeps_log()) {
            (false, _) => Log::None,
            (true, false) => Log::HandedOver,
            (true, true) => Log::Kept,
        };
        Server {
            incarnation: peer.incarnation.0,
            state,
            log,
            distance: self.router().distance(peer),
            ..Server::default()
        }
    }

    #[cfg(feature = "events")]
    fn begin_remedy(&self, remedy: decision::Remedy, peers: &[Arc<Peer>], snapshot: &Snapshot) {
        let peer = |index: usize| Arc::clone(&peers[index]);
        let remedy = match remedy {
            decision::Remedy::Substitute(server) => Remedy::Substitute(peer(server)),
            decision::Remedy::Notice(servers) => Remedy::Notice(servers.into_iter().map(peer).collect()),
        };
        self.replay.begin_remedy(remedy, snapshot.required);
    }

    #[cfg(not(feature = "events"))]
    fn begin_remedy(&self, _: decision::Remedy, _: &[Arc<Peer>], _: &Snapshot) {}

    fn fail(&self, failure: Failure, goal: &Goal, peers: &[Arc<Peer>]) -> FlushError {
        let own = |reason| vec![Missing { node: self.router().id.clone(), reason }];
        let timed_out = |peer: &Arc<Peer>| {
            let reason =
                if peer.state().is_linked() { MissingReason::TimedOut } else { MissingReason::Unreachable };
            Missing { node: peer.id.clone(), reason }
        };
        let missing = match failure {
            Failure::Left => own(MissingReason::Left),
            Failure::Starting => own(MissingReason::Starting),
            Failure::Fenced => own(MissingReason::Fenced),
            Failure::Lost => {
                let state = &self.router().flush;
                let lost = match self.departure.get() {
                    None => state.report_losses_after(goal.reported_losses),
                    // A server that has left cannot repair anything, so all its later flushes fail too.
                    Some(_) => state.losses_after(goal.reported_losses),
                };
                lost.into_iter().map(|node| Missing { node, reason: MissingReason::Lost }).collect()
            }
            Failure::TimedOut(servers) => {
                servers.into_iter().map(|server| timed_out(&peers[server])).collect()
            }
        };
        FlushError { missing }
    }

    /// The frames for a suspect peer may expire later. That fails no further flush.
    fn mark_flushed(&self, goal: &Goal) {
        for (peer, seq) in &goal.queues {
            peer.flush.mark_flushed(*seq);
        }
        self.router().flush.mark_flushed(goal.messages);
    }

    /// Asks a peer to acknowledge its messages, unless it has, or a request is in flight.
    fn ask(self: &Arc<Self>, peer: &Arc<Peer>) {
        if peer.unacknowledged_message().is_none() || !peer.flush.begin_request() {
            return;
        }
        let last = peer.last();
        let ns = servers();
        let request = OutgoingRequest {
            op: Op::ServerEvent,
            names: [REQUEST].into(),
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
            peer.flush.end_request();
            flushes.router().flush.wake();
        });
    }

    fn router(&self) -> &Router {
        &self.rpc.router
    }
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
