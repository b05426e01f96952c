//! Tracks the connections on a TCP port that unauthenticated clients can reach.
//!
//! Invariant: idle connections cannot lock others out. A connection can be evicted until it has given its [`Proof`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

/// How long a new connection is exempt from eviction without its proof.
pub(crate) const GRACE: Duration = Duration::from_millis(100);

/// The tasks that serve the connections. They are aborted when this is dropped.
#[derive(Default)]
pub(crate) struct Connections {
    tasks: JoinSet<()>,
    /// Connections that may not have given their proof yet, oldest first.
    unproven: Vec<Unproven>,
}

struct Unproven {
    since: Instant,
    proof: Proof,
    task: AbortHandle,
}

/// Shows that a connection is in use: it has sent a request, or the token.
#[derive(Clone, Default)]
pub(crate) struct Proof(Arc<AtomicBool>);

impl Proof {
    pub(crate) fn give(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn is_given(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Connections {
    pub(crate) fn len(&self) -> usize {
        self.tasks.len()
    }

    #[cfg(feature = "events")]
    pub(crate) fn has_unproven(&self) -> bool {
        self.unproven.iter().any(|connection| !connection.proof.is_given())
    }

    /// The number of retained abort handles.
    #[cfg(test)]
    pub(crate) fn handles(&self) -> usize {
        self.unproven.len()
    }

    pub(crate) fn spawn<F: Future<Output = ()> + Send + 'static>(&mut self, serve: impl FnOnce(Proof) -> F) {
        let proof = Proof::default();
        let task = self.tasks.spawn(serve(proof.clone()));
        self.unproven.push(Unproven { since: Instant::now(), proof, task });
    }

    /// Waits until a connection has ended. Returns `None` if there is no connection.
    pub(crate) async fn join_next(&mut self) -> Option<()> {
        let _ = self.tasks.join_next().await?;
        // An `AbortHandle` keeps its task's allocation alive, so handles of finished tasks are dropped.
        self.unproven.retain(|connection| !connection.proof.is_given() && !connection.task.is_finished());
        Some(())
    }

    /// Evicts the oldest unproven connection if its grace period is over, then waits up to [`GRACE`] for any connection to end.
    pub(crate) async fn make_room(&mut self) {
        let oldest = self.unproven.iter().find(|connection| !connection.proof.is_given());
        if let Some(oldest) = oldest.filter(|connection| connection.since.elapsed() >= GRACE) {
            oldest.task.abort();
        }
        tokio::select! {
            Some(()) = self.join_next() => {}
            () = sleep(GRACE) => {}
        }
    }
}
