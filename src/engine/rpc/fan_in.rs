//! Fan-in for room watches, presence and taps: keeps one streaming request open to every live server incarnation.
//!
//! A request that ends is retried until its server is dead or gone.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::base::ids::NodeId;
use crate::engine::rpc::Rpc;
use crate::peers::peer::Peer;

/// The delay before a request is retried.
const RETRY: Duration = Duration::from_millis(500);

/// Identifies a source within one subscription. Keys ascend.
pub(crate) type ServerKey = u32;

/// A server incarnation that is subscribed to. `T` is the subscription's state for it.
pub(in crate::engine) struct Source<T> {
    pub(in crate::engine) key: ServerKey,
    pub(in crate::engine) id: NodeId,
    /// None for this server.
    pub(in crate::engine) peer: Option<Arc<Peer>>,
    pub(in crate::engine) state: T,
}

/// The sources of a subscription, and the last assigned key.
#[derive(Default)]
pub(in crate::engine) struct Sources<T>(Mutex<(Vec<Arc<Source<T>>>, ServerKey)>);

impl<T: Default> Sources<T> {
    pub(in crate::engine) fn all(&self) -> Vec<Arc<Source<T>>> {
        self.0.lock().0.clone()
    }

    /// The id of a server. None if it has gone.
    pub(in crate::engine) fn id(&self, key: ServerKey) -> Option<NodeId> {
        let sources = &self.0.lock().0;
        Some(sources[sources.binary_search_by_key(&key, |source| source.key).ok()?].id.clone())
    }

    /// Adds the live servers that are not sources yet, including this one.
    pub(in crate::engine) fn add_new(&self, rpc: &Rpc) {
        let (sources, last) = &mut *self.0.lock();
        // A dead server stays a peer for a while. If it returns, an event reports it.
        let others = rpc.router.peers().into_iter().filter(|peer| !peer.is_dead()).map(Some);
        for peer in others.chain([None]) {
            let address = |peer: &Option<Arc<Peer>>| peer.as_ref().map(Arc::as_ptr);
            if sources.iter().all(|source| address(&source.peer) != address(&peer)) {
                *last += 1;
                let id = peer.as_ref().map_or(&rpc.router.id, |peer| &peer.id).clone();
                sources.push(Arc::new(Source { key: *last, id, peer, state: T::default() }));
            }
        }
    }

    pub(in crate::engine) fn remove(&self, key: ServerKey) {
        self.0.lock().0.retain(|source| source.key != key);
    }
}

/// A subscription to state on every server.
pub(in crate::engine) trait ClusterSubscription: Send + Sync + 'static {
    type State: Default + Send + Sync;

    fn rpc(&self) -> &Rpc;
    fn sources(&self) -> &Sources<Self::State>;
    /// Sends the request to a server, and consumes its responses until the request ends, for example because messages were lost.
    fn subscribe(self: &Arc<Self>, source: &Source<Self::State>) -> impl Future<Output = ()> + Send;
    /// Forgets a server that has gone, and removes it from [`sources`](Self::sources).
    fn gone(&self, source: &Source<Self::State>) -> impl Future<Output = ()> + Send;
}

/// Subscribes to every server until the future is dropped.
pub(in crate::engine) async fn subscribe_to_all<F: ClusterSubscription>(subscription: &Arc<F>) {
    let mut events = subscription.rpc().router.events.subscribe();
    let (mut tasks, mut last) = (JoinSet::new(), 0);
    loop {
        subscription.sources().add_new(subscription.rpc());
        let sources = subscription.sources().all();
        let (new, newest) = (
            sources.iter().filter(|source| source.key > last),
            sources.last().map_or(last, |source| source.key),
        );
        for source in new {
            tasks.spawn(subscribe_to(Arc::clone(subscription), Arc::clone(source)));
        }
        last = newest;
        tokio::select! {
            Some(_) = tasks.join_next() => {}
            // There may be a new server.
            _ = events.recv() => {}
        }
    }
}

async fn subscribe_to<F: ClusterSubscription>(subscription: Arc<F>, source: Arc<Source<F::State>>) {
    loop {
        subscription.subscribe(&source).await;
        if source.peer.as_deref().is_some_and(Peer::is_dead) {
            return subscription.gone(&source).await;
        }
        sleep(RETRY).await;
    }
}
