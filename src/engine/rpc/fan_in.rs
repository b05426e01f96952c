//! Follows all servers: keeps a request open to each run of one, from its start until it has gone. The watches of rooms and of clients do so.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::base::ids::NodeId;
use crate::engine::rpc::Rpc;
use crate::peers::peer::Peer;

/// The pause before a server is asked again after a failure.
const RETRY: Duration = Duration::from_millis(500);

/// The number that the caller gives to a server.
pub(crate) type ServerKey = u32;

/// A run of a server that is followed. `T` is what the follower keeps for it.
pub(in crate::engine) struct Source<T> {
    pub(in crate::engine) key: ServerKey,
    pub(in crate::engine) id: NodeId,
    /// None for this server.
    pub(in crate::engine) peer: Option<Arc<Peer>>,
    pub(in crate::engine) own: T,
}

/// The runs that are followed.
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

    /// Adds those that are not followed yet.
    pub(in crate::engine) fn add_new(&self, rpc: &Rpc) {
        let (sources, last) = &mut *self.0.lock();
        // A dead server stays a peer for a while. If it comes back, an event reports it.
        let others = rpc.router.peers().into_iter().filter(|peer| !peer.is_dead()).map(Some);
        for peer in others.chain([None]) {
            let address = |peer: &Option<Arc<Peer>>| peer.as_ref().map(Arc::as_ptr);
            if sources.iter().all(|source| address(&source.peer) != address(&peer)) {
                *last += 1;
                let id = peer.as_ref().map_or(&rpc.router.id, |peer| &peer.id).clone();
                sources.push(Arc::new(Source { key: *last, id, peer, own: T::default() }));
            }
        }
    }

    pub(in crate::engine) fn remove(&self, key: ServerKey) {
        self.0.lock().0.retain(|source| source.key != key);
    }
}

/// Has to know what is on every server.
pub(in crate::engine) trait ClusterSubscription: Send + Sync + 'static {
    type State: Default + Send + Sync;

    fn rpc(&self) -> &Rpc;
    fn sources(&self) -> &Sources<Self::State>;
    /// Asks a server, and takes its answers until the request ends, for example because messages were lost.
    fn ask(self: &Arc<Self>, source: &Source<Self::State>) -> impl Future<Output = ()> + Send;
    /// Forgets a server that has gone, and removes it from [`sources`](Self::sources).
    fn gone(&self, source: &Source<Self::State>) -> impl Future<Output = ()> + Send;
}

/// Follows every server until the future is dropped.
pub(in crate::engine) async fn subscribe_to_all<F: ClusterSubscription>(follower: &Arc<F>) {
    let mut events = follower.rpc().router.events.subscribe();
    let (mut tasks, mut last) = (JoinSet::new(), 0);
    loop {
        follower.sources().add_new(follower.rpc());
        let sources = follower.sources().all();
        let (new, newest) = (
            sources.iter().filter(|source| source.key > last),
            sources.last().map_or(last, |source| source.key),
        );
        for source in new {
            tasks.spawn(follow(Arc::clone(follower), Arc::clone(source)));
        }
        last = newest;
        tokio::select! {
            Some(_) = tasks.join_next() => {}
            // There may be a new server.
            _ = events.recv() => {}
        }
    }
}

async fn follow<F: ClusterSubscription>(follower: Arc<F>, source: Arc<Source<F::State>>) {
    loop {
        follower.ask(&source).await;
        if source.peer.as_deref().is_some_and(Peer::is_dead) {
            return follower.gone(&source).await;
        }
        sleep(RETRY).await;
    }
}
