//! Log handover: a draining server transfers its replay log to a successor that stays.
//!
//! The successor fetches the log as in a backfill. If it begins to drain before it has everything, it refuses; afterwards it hands the
//! messages over with its own. A server counts as crashed unless it has announced its successor to the others.
//! An *idle* server has nothing to transfer, and names itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::base::ids::{InstanceId, NodeId};
use crate::engine::Reply;
use crate::engine::replay::backfill::exchange::{Kind, Part, send_batch};
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::LogFate;
use crate::engine::replay::{Replay, ReplayState, instance_of, is_linked};
use crate::peers::peer::Peer;
use crate::quic::wire::decode_body;

/// How long a server may take to accept, before the log is also offered to the next one.
const ACCEPT_TIME: Duration = Duration::from_millis(700);
/// How long to look for a successor among servers that have just linked, and have not switched replay on yet.
const SEARCH_TIME: Duration = Duration::from_secs(1);
const SEARCH_PAUSE: Duration = Duration::from_millis(50);
/// How often a successor checks whether the predecessors have ended.
const PREDECESSOR_PAUSE: Duration = Duration::from_millis(10);
/// The number of most recent predecessors that a server remembers, which is more than a cluster has servers.
const MAX_PREDECESSORS: usize = 1024;

#[derive(Default)]
pub(crate) struct Handover {
    /// Set when the shutdown begins.
    pub(crate) is_leaving: bool,
    /// Set when the handover begins. From then on, this server accepts no handover, and sends its own messages to every other server.
    pub(crate) is_draining: bool,
    /// The servers whose log this one has taken over, directly or through another one.
    predecessors: Vec<InstanceId>,
    /// How often a draining server has asked this one to copy the messages of silent servers. An empty copy stops counting at its end.
    pub(super) third_copies: usize,
    pub(super) successor: Option<InstanceId>,
    pub(super) covered: Vec<super::cover::Covered>,
}

impl Handover {
    /// The log of a server has arrived. Returns false if that is too late for this server's own handover.
    fn adopt(&mut self, server: InstanceId, predecessors: Vec<InstanceId>) -> bool {
        if !self.is_draining {
            self.predecessors.extend(predecessors.into_iter().chain([server]));
            self.predecessors.drain(..self.predecessors.len().saturating_sub(MAX_PREDECESSORS));
        }
        !self.is_draining
    }
}

impl Replay {
    /// Hands the log over, and notifies the other servers. `is_leaving` returns whether a server has announced that it leaves.
    pub(crate) async fn hand_over(self: &Arc<Self>, is_leaving: impl Fn(&NodeId) -> bool, deadline: Instant) {
        self.with_state(|state, _| {
            state.handover.is_draining = true;
            state.ledger.forget_hosts();
        });
        if !self.is_active.load(Ordering::SeqCst) {
            return;
        }
        let began = Stamp(self.router.incarnation.0);
        let end = if self.is_idle() && !self.lock().ledger.has_crash_since(began, &[]) {
            LogFate::HandedOver { successor: self.origin(), began }
        } else {
            let Ok(Some(end)) = timeout_at(deadline, self.find_successor(is_leaving)).await else { return };
            end
        };
        if let LogFate::HandedOver { successor, .. } = end {
            self.lock().handover.successor = Some(successor);
        }
        let peers = self.router.peers();
        let notices: Vec<_> = peers
            .iter()
            .filter(|peer| peer.has_linked())
            .filter_map(|peer| self.request(peer, Kind::HandedOver(end)))
            .collect();
        // The drain waits for every queued frame, so nobody has to wait for the responses.
        drop(notices);
    }

    /// Whether this server has had no broadcast and no client, and no server that has left relies on its log.
    pub(crate) fn is_idle(&self) -> bool {
        let is_idle = |state: &ReplayState| {
            let Handover { predecessors, third_copies, .. } = &state.handover;
            state.active_since_us.is_none()
                && predecessors.is_empty()
                && *third_copies == 0
                && (state.emitters.is_empty() || state.ledger.has_older_copies(state.clock.epoch))
        };
        !self.router.config.is_emitter
            && self.router.counters.ordinary.load(Ordering::Relaxed) == 0
            && self.state.try_read(is_idle) == Some(true)
    }

    /// Fetches the log of a server that drains.
    pub(in crate::engine::replay) async fn take_over(
        self: Arc<Self>,
        from: Arc<Peer>,
        predecessors: Vec<InstanceId>,
        reply: Reply,
    ) {
        send_batch(&reply, &[Part::Accepted]).await;
        // The fetch leaves out the messages of live servers, and these rely on `from` for theirs.
        while self.with_state(|state, _| predecessors.iter().any(|id| state.ledger.is_alive(*id))) {
            sleep(PREDECESSOR_PAUSE).await;
        }
        let began = self.with_state(|_, now| now);
        let is_taken_over = self.fetch_log(&from).await
            && self.with_state(|state, _| state.handover.adopt(instance_of(&from), predecessors));
        if is_taken_over {
            send_batch(&reply, &[Part::TakenOver(began)]).await;
        }
    }

    /// Offers the log to one server after the other, until one accepts. Earlier offers stay open, because all servers may be slow.
    async fn find_successor(self: &Arc<Self>, is_leaving: impl Fn(&NodeId) -> bool) -> Option<LogFate> {
        let (until, mut offered, mut offers) = (Instant::now() + SEARCH_TIME, Vec::new(), JoinSet::new());
        let accepted = Arc::new(AtomicUsize::new(0));
        loop {
            let mut peers = self.router.peers();
            peers.retain(|peer| is_linked(peer) && !offered.contains(&instance_of(peer)));
            // A node may be shutting down with all its pods. The newest server is the last to go in a rolling update.
            let is_neighbour =
                |peer: &Peer| peer.domain().is_some() && peer.domain() == self.router.config.domain.as_ref();
            let rank = |peer: &&Arc<Peer>| (!is_leaving(&peer.id), !is_neighbour(peer), peer.incarnation);
            let successor = peers.iter().filter(|peer| peer.is_replica()).max_by_key(rank);
            let pause = if let Some(successor) = successor.filter(|_| accepted.load(Ordering::Relaxed) == 0) {
                offered.push(instance_of(successor));
                offers.spawn(Arc::clone(self).offer_log(Arc::clone(successor), Arc::clone(&accepted)));
                ACCEPT_TIME
            } else if offers.is_empty()
                && (Instant::now() >= until || peers.iter().all(|peer| is_leaving(&peer.id)))
            {
                return None;
            } else {
                SEARCH_PAUSE
            };
            tokio::select! {
                Some(end) = offers.join_next() => if let Ok(Some(end)) = end {
                    return Some(end);
                },
                () = sleep(pause) => {}
            }
        }
    }

    /// Returns this server's [`LogFate`], if the successor has received everything. `accepted` counts the successors that are fetching the log.
    async fn offer_log(self: Arc<Self>, successor: Arc<Peer>, accepted: Arc<AtomicUsize>) -> Option<LogFate> {
        let predecessors = self.lock().handover.predecessors.clone();
        let mut request = self.request(&successor, Kind::TakeOver { predecessors })?;
        let read = |body: &bytes::Bytes| decode_body::<Vec<Part>>(body);
        request.next(read).await?;
        accepted.fetch_add(1, Ordering::Relaxed);
        let parts = request.next(read).await.map(|(_, parts)| parts);
        accepted.fetch_sub(1, Ordering::Relaxed);
        match parts?[..] {
            [Part::TakenOver(began)] => {
                Some(LogFate::HandedOver { successor: instance_of(&successor), began })
            }
            _ => None,
        }
    }
}
