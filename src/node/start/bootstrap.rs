//! When a new server accepts its first clients.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::base::clock::Clock;
use crate::base::tasks;
use crate::engine::Engine;
use crate::gossip::actor::Stage;
use crate::gossip::discovery::Discovery;
use crate::gossip::readiness::Readiness;
use crate::node::error::StartError;
use crate::node::{BOOTSTRAP_TIMEOUT, DISCOVERY_TIMEOUT, Node, await_bootstrap};

/// The longest time after its start in which a server lets handshakes wait for its cluster.
const SEARCH_TIME: Duration = Duration::from_secs(10);

impl Node {
    /// Ends the search for the cluster when its time is over, or when this server leaves. Membership usually ends it earlier.
    pub(super) fn limit_search(&self) {
        let (router, mut stage) = (Arc::clone(&self.engine().router), self.inner.stage.subscribe());
        if router.search.is_on() {
            tasks::spawn(async move {
                let left = SEARCH_TIME.saturating_sub(Duration::from_millis(router.clock.now_ms()));
                let _ = timeout(left, stage.wait_for(|stage| *stage != Stage::Running)).await;
                router.set_searching(false);
            });
        }
    }

    /// The wait of an adapter before it accepts clients: for a try of each seed address, and then for [`bootstrap`](Self::bootstrap).
    ///
    /// # Errors
    /// [`StartError::Refused`].
    pub(crate) async fn contact_others(&self) -> Result<(), StartError> {
        let result = after_sweep(&self.inner.discovery, &self.engine().router.clock, self.bootstrap()).await;
        result.unwrap_or_else(|| self.refused())
    }

    /// Gives any server a container's rule for its first clients: see [`Engine::awaits_cluster`].
    pub(crate) fn refuse_handshakes_until_ready(&self) {
        refuse_handshakes_until_ready(self.engine(), self.inner.readiness.clone());
    }
}

pub(super) fn refuse_handshakes_until_ready(engine: &Engine, readiness: watch::Receiver<Readiness>) {
    let _ = engine.is_ready_for_handshakes.set(Box::new(move || *readiness.borrow() == Readiness::Ready));
}

/// Turns true when a server that starts now would accept clients.
pub(super) fn watch_bootstrap(
    readiness: watch::Receiver<Readiness>,
    discovery: Arc<Discovery>,
    clock: Arc<Clock>,
) -> watch::Receiver<bool> {
    let (sender, is_bootstrapped) = watch::channel(false);
    tasks::spawn(async move {
        let bootstrap = async { await_bootstrap(readiness, Duration::from_millis(clock.now_ms())).await };
        after_sweep(&discovery, &clock, bootstrap).await;
        sender.send_replace(true);
    });
    is_bootstrapped
}

/// Awaits `bootstrap` once each seed address has been tried. It gives up early while no server is found, which proves nothing before then.
/// `None` if both together exceed the longest time of `bootstrap` alone.
async fn after_sweep<T>(
    discovery: &Discovery,
    clock: &Clock,
    bootstrap: impl Future<Output = T>,
) -> Option<T> {
    let both = async {
        discovery.swept().await;
        bootstrap.await
    };
    clock.active.timeout(DISCOVERY_TIMEOUT + BOOTSTRAP_TIMEOUT, both).await
}
