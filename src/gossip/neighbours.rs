//! Lets the clusters of one process share a range of ports.
//!
//! Their seeds then lead to each other's servers. A *neighbour* is a server of another cluster that this process also runs, on any machine.
//! It counts as an unused port. Any other cluster name is a mistake, and is reported.

use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::time::{Instant, sleep};

use crate::peers::LinkError;

/// The time in which a process starts its further clusters. It ends before a server that has found no other becomes ready.
const START_TIME: Duration = Duration::from_secs(8);
const START_POLL: Duration = Duration::from_millis(50);
/// The most cluster names that are remembered. The one that was started longest ago is evicted.
const MAX_CLUSTERS: usize = 256;

/// The clusters in which this process has started a server on a range, newest first. A name outlives its server, because the servers of a
/// process stop one after the other. A lock could be held during a fork.
static CLUSTERS: LazyLock<ArcSwap<Vec<String>>> = LazyLock::new(ArcSwap::default);

/// Which servers of other clusters a node expects.
#[derive(Clone, Copy)]
pub(crate) enum Neighbours {
    /// None, because it has no range of ports.
    None,
    /// Those whose cluster this process runs.
    OfProcess { started: Instant },
    /// All, because an emitter does not know the other clusters of its servers. They report a wrong name.
    Any,
}

impl Neighbours {
    /// Records that this process starts a server with a range of ports.
    pub(crate) fn register(cluster: &str) -> Self {
        CLUSTERS.rcu(|names| {
            let others = names.iter().filter(|name| *name != cluster).take(MAX_CLUSTERS - 1).cloned();
            std::iter::once(cluster.to_owned()).chain(others).collect::<Vec<_>>()
        });
        Self::OfProcess { started: Instant::now() }
    }

    /// Whether a handshake has failed because of a neighbour, or of a server that may yet become one.
    pub(crate) fn may_explain(self, error: &LinkError) -> bool {
        let LinkError::Cluster { theirs, .. } = error else { return false };
        match self {
            Self::None => false,
            Self::OfProcess { started } => started.elapsed() < START_TIME || is_run_here(theirs),
            Self::Any => true,
        }
    }

    /// Turns the error of a server's dial into [`LinkError::Neighbour`] if it has reached one. That can take [`START_TIME`].
    pub(crate) async fn judge(self, error: LinkError, addr: SocketAddr, seeds: &[SocketAddr]) -> LinkError {
        let (Self::OfProcess { started }, LinkError::Cluster { theirs, .. }) = (self, &error) else {
            return error;
        };
        // At the only seed of its host, it would hide this cluster's servers there.
        if seeds.contains(&addr) && !seeds.iter().any(|seed| seed.ip() == addr.ip() && *seed != addr) {
            return error;
        }
        while !is_run_here(theirs) {
            if started.elapsed() >= START_TIME {
                return error;
            }
            sleep(START_POLL).await;
        }
        LinkError::Neighbour
    }
}

/// A cluster other than `own` that this process runs on a range of ports.
pub(crate) fn other_cluster(own: &str) -> Option<String> {
    CLUSTERS.load().iter().find(|name| *name != own).cloned()
}

fn is_run_here(cluster: &str) -> bool {
    CLUSTERS.load().iter().any(|name| name == cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_cluster_that_this_process_starts_is_passed_over() {
        let met = |theirs: &str| LinkError::Cluster { ours: "early".into(), theirs: theirs.into() };
        let seeds = [7946, 7947].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let neighbours = Neighbours::register("early");
        assert!(neighbours.may_explain(&met("misspelt")));
        let (late, misspelt, _) = tokio::join!(
            neighbours.judge(met("late"), seeds[0], &seeds),
            neighbours.judge(met("misspelt"), seeds[1], &seeds),
            async {
                sleep(START_TIME / 2).await;
                Neighbours::register("late")
            }
        );
        assert_eq!([late, misspelt], [LinkError::Neighbour, met("misspelt")]);
        assert!(neighbours.may_explain(&met("late")) && !neighbours.may_explain(&met("misspelt")));
        assert_eq!(neighbours.judge(met("late"), seeds[0], &seeds[..1]).await, met("late"));
        assert_eq!(Neighbours::None.judge(met("late"), seeds[0], &seeds).await, met("late"));
    }
}
