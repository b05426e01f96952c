//! Finds the end of a backlog that is on another server.
//!
//! A server that ends a forwarded WebSocket cannot tell a stalled owner from one that has nothing to send. So it requests a *flush*: after the
//! session's queued messages, the owner sends a [`NOOP`], or ends the WebSocket as in its own shutdown.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Forwarder, Preamble, Stream};
use crate::base::ids::InstanceId;
use crate::base::tasks;
use crate::engine::backlog::WeakMap;
use crate::peers::peer::Peer;

/// The Engine.IO packet that clients ignore.
pub(crate) const NOOP: u8 = b'6';
/// A request is repeated at this interval, because a poll takes the [`NOOP`] of a session that has not completed its upgrade.
const REPEAT_TIME: Duration = Duration::from_secs(1);
/// The time that a client gets to switch to its new WebSocket. If the WebSocket closed before that, the official client would neither use it
/// nor continue long-polling, and would notice only at the ping timeout.
pub(super) const UPGRADE_TIME: Duration = Duration::from_secs(1);
/// An owner reads this much of a session id. A longer one names no session.
const MAX_ID_BYTES: u64 = 16 << 10;

/// Holds sessions of this server.
pub(crate) trait Flushable: Send + Sync {
    /// Flushes the session with this client-facing id, if it is one of them. Must not wait.
    fn flush(&self, id: &str);
}

/// Both sides of the flushes of a server.
#[derive(Default)]
pub(crate) struct SessionFlushes {
    owners: Mutex<Vec<Weak<dyn Flushable>>>,
    /// The WebSockets whose response a task is about to write.
    offered: Mutex<WeakMap<task::Id, Flush>>,
    /// The WebSockets that the engine writes without its binding, by address.
    #[cfg(feature = "bridge")]
    detached: Mutex<WeakMap<usize, Flush>>,
}

impl SessionFlushes {
    pub(crate) fn register(&self, sessions: &Arc<impl Flushable + 'static>) {
        let mut owners = self.owners.lock();
        owners.retain(|it| it.strong_count() > 0);
        owners.push(Arc::downgrade(sessions) as _);
    }

    /// Serves the request of another server.
    pub(super) async fn serve(&self, stream: Stream) {
        let mut id = String::new();
        if stream.take(MAX_ID_BYTES).read_to_string(&mut id).await.is_ok() {
            let owners: Vec<_> = self.owners.lock().iter().filter_map(Weak::upgrade).collect();
            owners.iter().for_each(|sessions| sessions.flush(&id));
        }
    }

    /// Records that the current task has forwarded a WebSocket. hyper writes the response in the same task, which is how the connection's
    /// writer [finds](Self::take) the flush.
    pub(crate) fn offer(&self, flush: &Arc<Flush>) {
        if let Some(task) = task::try_id() {
            self.offered.lock().insert(task, flush);
        }
    }

    pub(crate) fn take(&self) -> Option<Arc<Flush>> {
        self.offered.lock().remove(&task::try_id()?)
    }
}

#[cfg(feature = "bridge")]
impl SessionFlushes {
    /// Records a WebSocket that still gets data while the binding's process exits.
    pub(crate) fn detach(&self, flush: &Arc<Flush>) {
        self.detached.lock().insert(Arc::as_ptr(flush).addr(), flush);
    }

    /// Flushes those WebSockets whose owner responds, because this server's last broadcasts reach them by way of that owner. The future
    /// waits for at most `limit`.
    /// Those broadcasts can be lost if an exit skips this call, or if the engine has not taken over the client's connection.
    pub(crate) fn flush_detached(&self, limit: Duration) -> impl Future<Output = ()> + use<> {
        let all: Vec<_> = self.detached.lock().values().collect();
        let mut pending = Vec::new();
        for flush in all.iter().filter(|flush| flush.owner().is_some_and(|owner| owner.is_responsive())) {
            flush.request(limit);
            pending.push(Arc::downgrade(flush));
        }
        async move {
            for flush in pending {
                while flush.upgrade().is_some_and(|flush| flush.is_pending()) {
                    sleep(Duration::from_millis(5)).await;
                }
            }
        }
    }
}

/// The flush of one WebSocket that this server forwards. Each such WebSocket has one, so it also counts as a forwarded client.
pub(crate) struct Flush {
    forwarder: Weak<Forwarder>,
    owner: InstanceId,
    id: String,
    opened: Instant,
    is_pending: AtomicBool,
}

impl Drop for Flush {
    fn drop(&mut self) {
        if let Some(forwarder) = self.forwarder.upgrade() {
            forwarder.router.counters.forwarded_clients.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Flush {
    /// `id` is empty for a WebSocket that was routed by key. Only its holder knows a session for it, so no flush is requested.
    pub(crate) fn new(forwarder: &Arc<Forwarder>, owner: InstanceId, id: String) -> Arc<Self> {
        forwarder.router.counters.forwarded_clients.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self {
            forwarder: Arc::downgrade(forwarder),
            owner,
            id,
            opened: Instant::now(),
            is_pending: false.into(),
        })
    }

    /// Asks the owner, once the client has had its [`UPGRADE_TIME`]. The flush is pending for at most `limit`, and no longer
    /// if the owner has gone.
    pub(crate) fn request(self: &Arc<Self>, limit: Duration) {
        if self.id.is_empty() {
            return;
        }
        self.is_pending.store(true, Ordering::Relaxed);
        let weak = Arc::downgrade(self);
        let unacknowledged = self.owner().and_then(|owner| Some((owner.unacknowledged_message()?, owner)));
        let upgraded = self.opened + UPGRADE_TIME;
        tasks::spawn(async move {
            let can_complete = async || match weak.upgrade().filter(|it| it.is_pending()) {
                Some(flush) => timeout(REPEAT_TIME, flush.send()).await.unwrap_or(true),
                None => false,
            };
            let repeat = async {
                // This server's last broadcasts take the link, and the request must not overtake them.
                if let Some((last, peer)) = unacknowledged {
                    tokio::select! {
                        () = peer.confirmed(last) => {}
                        () = peer.unlinked() => {}
                    }
                }
                sleep_until(upgraded).await;
                while can_complete().await {
                    sleep(REPEAT_TIME).await;
                }
            };
            let _ = timeout(limit, repeat).await;
            weak.upgrade().iter().for_each(|it| it.end());
        });
    }

    /// Whether the owner may have messages from before the request.
    pub(crate) fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Relaxed)
    }

    /// Call it for each [`NOOP`] from the owner.
    pub(crate) fn end(&self) {
        self.is_pending.store(false, Ordering::Relaxed);
    }

    /// `None` if the owner counts as dead. A shutdown would otherwise wait for it twice: here, and in the drain.
    fn owner(&self) -> Option<Arc<Peer>> {
        self.forwarder.upgrade()?.peer(self.owner).filter(|owner| !owner.is_dead())
    }

    /// Returns false if the owner will never flush. After other errors, the next request may succeed.
    async fn send(&self) -> bool {
        let Some(forwarder) = self.forwarder.upgrade() else { return false };
        let Some(peer) = self.owner() else {
            return false;
        };
        let preamble = Preamble { is_flush: true, ..Preamble::default() };
        if let Ok(mut stream) = forwarder.try_open(&peer, preamble).await
            && stream.write_all(self.id.as_bytes()).await.is_ok()
        {
            let _ = stream.shutdown().await;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn the_end_of_a_flush_matches_the_released_bytes() {
        Recording::of("WebSocket flush").check_bytes("end", [NOOP]);
    }
}
