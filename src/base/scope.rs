//! A scope counts running work, and tells it when to end. A server has one, and so has each key that it holds.
//!
//! Work that leads to further work enters the scope for that before it leaves, so an empty scope is never just between two steps.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Scope(Arc<Parts>);

#[derive(Debug)]
struct Parts {
    work: TaskTracker,
    /// Clients and event streams end.
    closing: CancellationToken,
    /// Requests are cut off.
    aborted: CancellationToken,
}

/// Counts as running until it is dropped. So does each clone.
pub(crate) type Work = TaskTrackerToken;

impl Default for Scope {
    fn default() -> Self {
        let work = TaskTracker::new();
        // Only a closed tracker can be awaited, and it still takes work.
        work.close();
        Self(Arc::new(Parts { work, closing: CancellationToken::new(), aborted: CancellationToken::new() }))
    }
}

impl Scope {
    pub(crate) fn enter(&self) -> Work {
        self.0.work.token()
    }

    /// How much work is running.
    pub(crate) fn len(&self) -> usize {
        self.0.work.len()
    }

    /// Waits until no work is running. Cancel safe.
    pub(crate) async fn emptied(&self) {
        self.0.work.wait().await;
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn closing(&self) -> &CancellationToken {
        &self.0.closing
    }

    pub(crate) fn aborted(&self) -> &CancellationToken {
        &self.0.aborted
    }

    /// Closes the scope, waits for its work until `deadline` completes, and aborts it. Returns how much was cut off.
    pub(crate) async fn end(&self, deadline: impl Future) -> usize {
        self.closing().cancel();
        tokio::select! {
            biased;
            () = self.emptied() => {}
            _ = deadline => {}
        }
        let cut_off = self.len();
        self.aborted().cancel();
        cut_off
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_end_waits_for_overlapping_work_and_counts_what_outlasts_its_deadline() {
        let second = Duration::from_secs(1);
        for (deadline_s, ended_s, cut_off) in [(5, 3, 0), (2, 2, 1)] {
            let (scope, began) = (Scope::default(), Instant::now());
            let (client, own) = (scope.enter(), scope.clone());
            tokio::spawn(async move {
                own.closing().cancelled().await;
                let _handler = own.enter();
                drop(client);
                sleep(3 * second).await;
            });
            assert_eq!(scope.end(sleep(deadline_s * second)).await, cut_off);
            assert_eq!((began.elapsed(), scope.aborted().is_cancelled()), (ended_s * second, true));
        }
    }
}
