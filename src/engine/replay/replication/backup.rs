//! The first step of a handover, at the start of a shutdown: a server in another failure domain copies the log.
//!
//! Closing the clients can take longer than the notice before a kill. Meanwhile this server goes on as a replica, and may flush, so the others
//! must not take the end of a link for its end yet. That follows with the [`handover`](super::handover).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::engine::Reply;
use crate::engine::replay::Replay;
use crate::engine::replay::backfill::exchange::{Kind, Part, send_batch};
use crate::engine::replay::ledger::Backup;
use crate::engine::router::Replica;
use crate::peers::peer::Peer;
use crate::quic::wire::decode_body;

/// How often a backup checks whether it is still worth waiting for.
const CHECK_PAUSE: Duration = Duration::from_millis(50);

impl Replay {
    /// Asks one server after the other for a backup, and announces the first. The handover replaces one that has not finished.
    pub(in crate::engine::replay) async fn back_up(self: Arc<Self>) {
        let mut peers = self.router.peers();
        peers.retain(|peer| peer.has_linked());
        // The newest server is the last to go in a rolling update.
        peers.sort_unstable_by_key(|peer| std::cmp::Reverse(peer.incarnation));
        for keeper in peers.iter().filter(|peer| self.router.replica(peer) == Replica::OtherDomain) {
            let is_futile = async {
                while keeper.is_responsive() && !self.with_state(|state, _| state.handover.is_draining) {
                    sleep(CHECK_PAUSE).await;
                }
            };
            let backup = tokio::select! {
                biased;
                () = is_futile => None,
                backup = self.request_backup(keeper) => backup,
            };
            if let Some(backup) = backup {
                return peers
                    .iter()
                    .for_each(|peer| drop(self.request(peer, Kind::BackedUp(backup.clone()))));
            }
        }
    }

    /// Fetches the log of a server that has begun its shutdown.
    pub(in crate::engine::replay) async fn keep_backup(self: Arc<Self>, from: Arc<Peer>, reply: Reply) {
        let backup = self.with_state(|state, began| Backup {
            began,
            omitted: state.ledger.alive().chain(state.ledger.unreachable()).collect(),
        });
        if self.fetch_log(&from).await {
            send_batch(&reply, &[Part::BackedUp(backup)]).await;
        }
    }

    async fn request_backup(&self, keeper: &Arc<Peer>) -> Option<Backup> {
        let mut request = self.request(keeper, Kind::BackUp)?;
        let (_, mut parts) = request.next(|body| decode_body::<Vec<Part>>(body)).await?;
        if let Part::BackedUp(backup) = parts.pop()? { Some(backup) } else { None }
    }
}
