//! A server that drains hands its log over to one that stays.
//!
//! The heir fetches the log as in a backfill. If it begins to drain before it has everything, it refuses; afterwards it passes the messages on
//! with its own. Only a server that has told the others of its heir does not count as crashed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::exchange::{Kind, Part, send_batch};
use super::ledger::End;
use super::{instance_of, is_linked};
use crate::engine::{Engine, Reply};
use crate::ids::{NodeId, RunId};
use crate::peers::peer::Peer;
use crate::wire::decode_body;
use crate::wire::extensions::Extension;

/// How long a server may take to accept, before the next one is asked.
const ACCEPT_TIME: Duration = Duration::from_millis(700);
/// How long to look for an heir among servers that have just linked, and have not switched replay on yet.
const SEARCH_TIME: Duration = Duration::from_secs(1);
const SEARCH_PAUSE: Duration = Duration::from_millis(50);
/// How often an heir checks whether the predecessors have ended.
const PREDECESSOR_PAUSE: Duration = Duration::from_millis(10);
/// A server remembers so many of the newest predecessors, which is more than a cluster has servers.
const MAX_PREDECESSORS: usize = 1024;

impl Engine {
    /// Hands the log over, and tells the other servers. `is_leaving` says whether a server has announced that it leaves.
    pub(crate) async fn hand_over(self: &Arc<Self>, is_leaving: impl Fn(&NodeId) -> bool, deadline: Instant) {
        self.replay.state.lock().is_draining = true;
        if !self.replay.is_active.load(Ordering::SeqCst) {
            return;
        }
        let Ok(Some(end)) = timeout_at(deadline, self.find_heir(is_leaving)).await else { return };
        let peers = self.router.peers();
        let farewells: Vec<_> = peers
            .iter()
            .filter(|peer| peer.knows(Extension::Replay))
            .filter_map(|peer| self.ask_replay(peer, Kind::Farewell(end)))
            .collect();
        // The drain waits for every queued frame, so nobody has to wait for the responses.
        drop(farewells);
    }

    /// Fetches the log of a server that drains.
    pub(super) async fn take_over(self: Arc<Self>, from: Arc<Peer>, predecessors: Vec<RunId>, reply: Reply) {
        send_batch(&reply, &[Part::Accepted]).await;
        // The fetch leaves out the messages of live servers, and these rely on `from` for theirs.
        while self.with_replay(|state, _| predecessors.iter().any(|id| state.ledger.is_alive(*id))) {
            sleep(PREDECESSOR_PAUSE).await;
        }
        let began = self.with_replay(|_, now| now);
        let is_taken_over = self.fetch_log(&from).await
            && self.with_replay(|state, _| {
                if !state.is_draining {
                    state.predecessors.extend(predecessors.into_iter().chain([instance_of(&from)]));
                    state.predecessors.drain(..state.predecessors.len().saturating_sub(MAX_PREDECESSORS));
                }
                !state.is_draining
            });
        if is_taken_over {
            send_batch(&reply, &[Part::TakenOver(began)]).await;
        }
    }

    async fn find_heir(self: &Arc<Self>, is_leaving: impl Fn(&NodeId) -> bool) -> Option<End> {
        let (until, mut asked) = (Instant::now() + SEARCH_TIME, Vec::new());
        loop {
            let mut peers = self.router.peers();
            peers.retain(|peer| {
                is_linked(peer) && peer.knows(Extension::Replay) && !asked.contains(&instance_of(peer))
            });
            // The newest server is the last to go in a rolling update.
            let rank = |peer: &&Arc<Peer>| (!is_leaving(&peer.id), peer.incarnation);
            let Some(heir) = peers.iter().filter(|peer| peer.is_replica()).max_by_key(rank) else {
                if Instant::now() >= until || peers.iter().all(|peer| is_leaving(&peer.id)) {
                    return None;
                }
                sleep(SEARCH_PAUSE).await;
                continue;
            };
            asked.push(instance_of(heir));
            if let Some(began) = self.offer_log(heir).await {
                return Some(End::HandedOver { heir: instance_of(heir), began });
            }
        }
    }

    /// Returns the stamp at which a server began to take over, if it has got everything.
    async fn offer_log(self: &Arc<Self>, heir: &Arc<Peer>) -> Option<u64> {
        let predecessors = self.replay.state.lock().predecessors.clone();
        let mut request = self.ask_replay(heir, Kind::TakeOver { predecessors })?;
        let read = |body: &bytes::Bytes| decode_body::<Vec<Part>>(body);
        timeout_at(Instant::now() + ACCEPT_TIME, request.next(read)).await.ok()??;
        match request.next(read).await?.1[..] {
            [Part::TakenOver(began)] => Some(began),
            _ => None,
        }
    }
}
