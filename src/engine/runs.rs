//! Follows all servers: keeps a request open to each run of one, from its start until it has gone. The watches of rooms and of clients do so.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::engine::Engine;
use crate::ids::NodeId;
use crate::peers::peer::Peer;
use crate::rooms::open_rooms::ServerKey;

/// The pause before a server is asked again after a failure.
const RETRY: Duration = Duration::from_millis(500);

/// A run of a server that is followed. `T` is what the follower keeps for it.
pub(super) struct Followed<T> {
    pub(super) key: ServerKey,
    pub(super) id: NodeId,
    /// None for this server.
    pub(super) peer: Option<Arc<Peer>>,
    pub(super) own: T,
}

/// The runs that are followed.
#[derive(Default)]
pub(super) struct Runs<T>(Mutex<(Vec<Arc<Followed<T>>>, ServerKey)>);

impl<T: Default> Runs<T> {
    pub(super) fn all(&self) -> Vec<Arc<Followed<T>>> {
        self.0.lock().0.clone()
    }

    /// The id of a server. None if it has gone.
    pub(super) fn id(&self, key: ServerKey) -> Option<NodeId> {
        let runs = &self.0.lock().0;
        Some(runs[runs.binary_search_by_key(&key, |run| run.key).ok()?].id.clone())
    }

    /// Adds those that are not followed yet.
    pub(super) fn add_new(&self, engine: &Engine) {
        let (runs, last) = &mut *self.0.lock();
        // A dead server stays a peer for a while. If it comes back, an event reports it.
        let others = engine.router.peers().into_iter().filter(|peer| !peer.is_dead()).map(Some);
        for peer in others.chain([None]) {
            let address = |peer: &Option<Arc<Peer>>| peer.as_ref().map(Arc::as_ptr);
            if runs.iter().all(|run| address(&run.peer) != address(&peer)) {
                *last += 1;
                let id = peer.as_ref().map_or(&engine.router.id, |peer| &peer.id).clone();
                runs.push(Arc::new(Followed { key: *last, id, peer, own: T::default() }));
            }
        }
    }

    pub(super) fn remove(&self, key: ServerKey) {
        self.0.lock().0.retain(|run| run.key != key);
    }
}

/// Has to know what is on every server.
pub(super) trait Follower: Send + Sync + 'static {
    type Own: Default + Send + Sync;

    fn engine(&self) -> &Engine;
    fn runs(&self) -> &Runs<Self::Own>;
    /// Asks a server, and takes its answers until the request ends, for example because messages were lost.
    fn ask(self: &Arc<Self>, run: &Followed<Self::Own>) -> impl Future<Output = ()> + Send;
    /// Forgets a server that has gone, and removes it from [`runs`](Self::runs).
    fn gone(&self, run: &Followed<Self::Own>) -> impl Future<Output = ()> + Send;
}

/// Follows every server until the future is dropped.
pub(super) async fn follow_all<F: Follower>(follower: &Arc<F>) {
    let mut events = follower.engine().router.events.subscribe();
    let (mut tasks, mut last) = (JoinSet::new(), 0);
    loop {
        follower.runs().add_new(follower.engine());
        let runs = follower.runs().all();
        let (new, newest) =
            (runs.iter().filter(|run| run.key > last), runs.last().map_or(last, |run| run.key));
        for run in new {
            tasks.spawn(follow(Arc::clone(follower), Arc::clone(run)));
        }
        last = newest;
        tokio::select! {
            Some(_) = tasks.join_next() => {}
            // There may be a new server.
            _ = events.recv() => {}
        }
    }
}

async fn follow<F: Follower>(follower: Arc<F>, run: Arc<Followed<F::Own>>) {
    loop {
        follower.ask(&run).await;
        if run.peer.as_deref().is_some_and(Peer::is_dead) {
            return follower.gone(&run).await;
        }
        sleep(RETRY).await;
    }
}
