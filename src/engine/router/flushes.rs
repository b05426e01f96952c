//! Waits until the peers have acknowledged the queued messages.

use std::sync::Arc;
use std::time::Duration;

use super::Router;
use crate::peers::peer::Peer;

/// This much traffic shows that a large frame is on its way. Heartbeats and path probes take far less.
const PROGRESS_BYTES: u64 = 256 << 10;
/// How often an emitter that ends looks at a silent server.
const CHECK_PAUSE: Duration = Duration::from_millis(50);

impl Router {
    /// Waits until the peers have acknowledged all messages so far, or these are reported as lost. Cancel safe.
    pub(crate) async fn flushed(&self) {
        if let Some(retention) = &self.retention {
            return retention.flushed(self).await;
        }
        for peer in self.peers() {
            peer.flushed().await;
        }
    }

    /// Like [`flushed`](Self::flushed), with a timeout for an emitter. It waits for `period`, and again as long as a server is still working
    /// through its backlog. A pause of this process does not count. Returns false if it gives up.
    pub(crate) async fn flushed_or_stuck(&self, period: Duration) -> bool {
        let mut flushed = std::pin::pin!(self.flushed());
        let progress = |peer: &Peer| (peer.acked(), peer.link().map_or(0, |link| link.carried_bytes()));
        let mut backlogs: Vec<_> =
            self.peers().into_iter().map(|peer| (progress(&peer), peer.last(), peer)).collect();
        while self.clock.active.timeout(period, &mut flushed).await.is_none() {
            backlogs.retain_mut(|(before, last, peer)| {
                let (acked, bytes) = progress(peer);
                let (acked_before, bytes_before) = std::mem::replace(before, (acked, bytes));
                let has_moved = acked > acked_before || bytes > bytes_before + PROGRESS_BYTES;
                has_moved && acked < *last && peer.is_responsive()
            });
            if backlogs.is_empty() {
                return false;
            }
        }
        true
    }

    /// The last wait of an emitter. It includes a server whose messages are logged elsewhere: it may only be stalled, and have clients
    /// without replay.
    pub(crate) async fn drained_or_stuck(&self, period: Duration) {
        let is_behind = |peer: &Arc<Peer>| {
            peer.is_listed() && peer.retention.is_logged_elsewhere() && !peer.has_confirmed(peer.last())
        };
        let began_ms = self.clock.now_ms();
        self.flushed_or_stuck(period).await;
        let mut behind = self.peers();
        behind.retain(is_behind);
        while !behind.is_empty() && Duration::from_millis(self.clock.now_ms() - began_ms) < period {
            tokio::time::sleep(CHECK_PAUSE).await;
            behind.retain(|peer| peer.is_listed() && !peer.has_confirmed(peer.last()));
        }
    }
}
