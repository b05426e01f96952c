//! The end of a server's clients and of their work, with one deadline.

use std::mem::take;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::Connections;
use super::hang_up::{HangUp, hang_up_timeout};
use crate::base::{socket_handlers, tasks};
use crate::node::Node;
use crate::node::config::DrainConfig;
use crate::node::drain::batches::ClientSlices;
use crate::serve::WebServer;

/// The time for a step that depends on no client: upgrades, the close of a listener, and the end of a closed session.
const STEP_TIME: Duration = Duration::from_secs(1);

impl Connections {
    /// Drains all connections in batches, according to [`Config::drain`](crate::Config::drain). Connections opened in the meantime are
    /// closed last, and so are the long-polling sessions of the [`any_server`](crate::any_server) layer. Disconnect handlers, and those in
    /// `in_order`, may run until [`Config::drain_timeout`](crate::Config::drain_timeout) after the last batch.
    ///
    /// A WebSocket ends when its client has read the queued messages, which a ping confirms. That may take 5 s, or
    /// [`Config::drain_timeout`](crate::Config::drain_timeout) if it is shorter.
    ///
    /// With [`any_server`](crate::any_server), it first waits up to a second for clients of other servers to finish their WebSocket
    /// upgrades. With that layer and [`of`](Self::of), a connection also stays open until its running HTTP handler has responded, so the
    /// handler can still emit. It is aborted [`Config::drain_timeout`](crate::Config::drain_timeout) after the last batch. A request
    /// with a [key](crate::Keys) has at least three times that timeout from [`Node::leave`].
    ///
    /// After `leave`, it first releases the keys, in batches of their own. All steps together take at most `clients_timeout`, the drain
    /// timeout and a second, which is 21 s by default.
    #[doc(alias = "drain")]
    #[doc(alias = "batch")]
    pub async fn close_in_slices(&self, node: &Node) {
        let (server, config, began) = (WebServer::of(node), node.config(), Instant::now());
        let (handlers, _grace) = (&server.handlers, server.handlers.begin_grace());
        let batches_end = began + STEP_TIME + config.drain.clients_timeout;
        let deadline = batches_end + config.drain_timeout;
        let keyed_end = began + node.engine().keys.work_time();
        let hang_up = HangUp::new(hang_up_timeout(config));
        let _ = timeout_at(batches_end, self.close_batches(node, &hang_up, batches_end)).await;
        self.hang_up(usize::MAX, &hang_up);

        let work_end = deadline.min(Instant::now() + config.drain_timeout);
        let responded = async {
            // A handler can start until its connection has ended.
            let _ = timeout_at(work_end, hang_up.connections.emptied()).await;
            let _ = timeout_at(work_end, handlers.all.emptied()).await;
            // No load balancer can keep these away from a holder, so they may have begun just before the signal.
            let _ = timeout_at(keyed_end, handlers.keyed.emptied()).await;
            handlers.all.len()
        };
        let gone = async {
            self.end_sessions(node, &hang_up, deadline).await;
            let is_releasing = node.engine().keys.releases.len() > 0;
            await_socket_handlers(node, began, if is_releasing { work_end.max(keyed_end) } else { work_end })
                .await;
        };
        let (requests, ()) = tokio::join!(responded, gone);
        if let clients @ 1.. = hang_up.unconfirmed() {
            tracing::info!(node = %node.id(), clients, "closed clients that have not confirmed their last messages");
        }
        if requests > 0 {
            tracing::warn!(
                node = %node.id(), requests,
                "aborting HTTP requests that are still running: raise ROOMCAST_DRAIN_TIMEOUT if they need more time",
            );
        }
    }

    async fn close_batches(&self, node: &Node, hang_up: &HangUp, end: Instant) {
        let keys = async {
            if node.is_draining() {
                // A batch of connections would close a key's clients before its release, and so run their disconnect handlers too early.
                let _ = tokio::join!(node.release_keys(&node.config().drain), node.engine().keys.announced());
            }
        };
        tokio::join!(keys, node.forwarder().upgrades.end());
        let clients_timeout =
            node.config().drain.clients_timeout.min(end.saturating_duration_since(Instant::now()));
        let mut slices =
            ClientSlices::new(&DrainConfig { clients_timeout, ..node.config().drain.clone() }, self.count());
        // For all batches together, because an owner may be stalled.
        let mut patience = hang_up_timeout(node.config());
        while let Some(slice) = slices.next().await {
            let (posts, posts_end) =
                (take(&mut *WebServer::of(node).posts.lock()), Instant::now() + patience);
            let _ = timeout_at(posts_end, posts.emptied()).await;
            patience = posts_end.saturating_duration_since(Instant::now());
            let clients = self.hang_up(slice, hang_up);
            tracing::info!(node = %node.id(), clients, left = self.count(), "closed a batch of clients");
        }
        if *self.closed.borrow() {
            // A listener that nobody polls never closes.
            let _ = timeout_at(Instant::now() + STEP_TIME, self.closed.closed()).await;
        }
    }

    async fn end_sessions(&self, node: &Node, hang_up: &HangUp, deadline: Instant) {
        let (engine, began, limit) = (node.engine(), Instant::now(), hang_up_timeout(node.config()));
        let flushing = self.open.lock().flushing.connections.clone();
        // Pending polls can still take messages, and until the last connection has ended, clients can open sessions.
        for time in [STEP_TIME.min(limit), limit] {
            let ended = async { tokio::join!(hang_up.connections.emptied(), flushing.emptied()) };
            let _ = timeout_at(deadline.min(began + time), ended).await;
            engine.backlogs.close_polling_sessions();
        }
        let gone = tasks::until(&engine.adapters.departures, || engine.clients() == 0);
        if timeout_at(deadline.min(Instant::now() + STEP_TIME), gone).await.is_err()
            && self.open.lock().next == 0
        {
            tracing::warn!(
                node = %node.id(), clients = engine.clients(),
                "clients are still connected and may miss messages, because this `Connections` has never tracked a connection: \
                 call `close_in_slices` on the one that wraps the listener",
            );
        }
    }
}

async fn await_socket_handlers(node: &Node, began: Instant, end: Instant) {
    let engine = node.engine();
    let disconnecting = || engine.disconnecting(began.elapsed() + node.config().drain_timeout);
    let _ = timeout_at(end, tasks::until(&engine.adapters.departures, || disconnecting() == 0)).await;
    // No client is left that could start another one.
    let (known, unknown) = (&engine.backlogs.handlers, socket_handlers::Begun::now());
    let _ = timeout_at(end, async { tokio::join!(known.emptied(), unknown.ended()) }).await;
    let (clients, in_order) = (disconnecting(), known.len() + unknown.running());
    // Each listener's shutdown sees the same handlers.
    if clients + in_order > 0 && !WebServer::of(node).has_warned_of_handlers.swap(true, Ordering::Relaxed) {
        tracing::warn!(
            node = %node.id(), clients, in_order,
            "event or disconnect handlers are still running: raise ROOMCAST_DRAIN_TIMEOUT if they need more time",
        );
    }
}
