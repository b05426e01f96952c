//! A draining server *covers* the silent ones: a substitute copies their messages from its log.
//!
//! A [handover](super::handover) leaves out the messages of live servers, and a machine without power counts as alive for the resume window.
//! With this copy, the drain and that machine's crash together lose no message.
//!
//! Invariant: a server is announced as covered only if nothing of it has arrived since the copy began, and nothing can any more.

use std::sync::Arc;

use tokio::time::sleep;

use super::substitute::{CHECK_PAUSE, Remedy};
use crate::base::ids::InstanceId;
use crate::engine::replay::backfill::exchange::{Kind, MessageRange};
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::{Replay, instance_of};
use crate::peers::close::CloseCode;
use crate::peers::peer::Peer;

pub(super) struct Covered {
    server: InstanceId,
    since_ms: u64,
    keeper: InstanceId,
}

impl Replay {
    /// Covers the servers that are silent, or become so until `confirmed` is ready. Cancel safe.
    pub(crate) async fn cover_silent(&self, confirmed: impl Future<Output = ()>) {
        let mut confirmed = std::pin::pin!(confirmed);
        loop {
            self.cover().await;
            tokio::select! {
                biased;
                () = &mut confirmed => return self.cover().await,
                () = sleep(CHECK_PAUSE) => {}
            }
        }
    }

    /// Call it when this server accepts no new links. Returns whether it has covered any server.
    pub(crate) fn announce_covered(&self) -> bool {
        let (mut covered, successor) = self
            .with_state(|state, _| (std::mem::take(&mut state.handover.covered), state.handover.successor));
        let peers = self.router.peers();
        let holders: Vec<_> = covered.iter().map(|it| it.keeper).chain(successor).collect();
        covered.retain(|it| {
            let is_heard =
                |peer: &Arc<Peer>| instance_of(peer) == it.server && peer.heard_ms() >= it.since_ms;
            !holders.contains(&it.server) && !peers.iter().any(is_heard)
        });
        let servers: Vec<_> = covered.iter().map(|it| it.server).collect();
        for peer in peers.iter().filter(|_| !servers.is_empty()) {
            if let Some(link) = peer.link().filter(|_| servers.contains(&instance_of(peer))) {
                link.close(CloseCode::Left, "the server leaves");
            } else if peer.is_responsive() {
                drop(self.request(peer, Kind::Covered(servers.clone())));
            }
        }
        !servers.is_empty()
    }

    async fn cover(&self) {
        let (since_ms, peers) = (self.router.clock.now_ms(), self.router.peers());
        let responsive = || peers.iter().filter(|peer| peer.is_responsive());
        let silent: Vec<_> = self.with_state(|state, now| {
            let handover = &state.handover;
            let is_due = |id: &InstanceId| {
                handover.successor.is_some()
                    && handover.covered.iter().all(|it| it.server != *id)
                    && responsive().all(|peer| instance_of(peer) != *id)
            };
            state.ledger.may_count_as_alive(now).filter(is_due).collect()
        });
        let keepers = responsive().filter(|peer| peer.is_replica());
        let keeper = keepers.max_by_key(|peer| (self.router.distance(peer), peer.incarnation));
        let Some(keeper) = keeper.filter(|_| !silent.is_empty()) else { return };
        let origins = silent.iter().flat_map(|id| id.origins()).collect();
        let range = MessageRange { oldest: Stamp::ZERO, newest: Stamp(u64::MAX), origins };
        if self.try_remedy(&Remedy::Substitute(Arc::clone(keeper)), range).await {
            let keeper = instance_of(keeper);
            self.lock().handover.covered.extend(silent.into_iter().map(|server| Covered {
                server,
                since_ms,
                keeper,
            }));
        }
    }
}
