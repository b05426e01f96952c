//! Lets the clusters of one process share a range of ports.
//!
//! Their seeds then lead to each other's servers. Two servers of different clusters are *neighbours* if the process of either runs both
//! clusters. A neighbour counts as an unused port. Any other cluster name is a mistake, and is reported.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::peers::LinkError;
use crate::quic::tls::clusters::{self, is_run_here};

/// The time in which a process starts its further clusters. Until then, it does not warn of servers that dial it for another one.
const START_TIME: Duration = Duration::from_secs(8);
const NEEDS_RANGE: &str =
    "the other process runs this cluster on another port: give ROOMCAST_SEEDS its range of ports";

/// Which servers of other clusters a node expects.
#[derive(Clone, Copy)]
pub(crate) enum Neighbours {
    /// None, because it has no range of ports.
    None,
    /// Those whose cluster this process runs, and those whose process runs this cluster.
    OfProcess { started: Instant },
    /// All, because an emitter does not know the other clusters of its servers. They report a wrong name.
    Any,
}

impl Neighbours {
    /// Records that this process starts a server with a range of ports.
    pub(crate) fn register(cluster: &str) -> Self {
        clusters::register(cluster);
        Self::OfProcess { started: Instant::now() }
    }

    /// Whether a handshake has failed because of a neighbour, or of a server that may yet become one.
    pub(crate) fn may_explain(self, error: &LinkError) -> bool {
        let LinkError::Cluster { theirs, .. } = error else { return *error == LinkError::Neighbour };
        match self {
            Self::None => false,
            Self::OfProcess { started } => started.elapsed() < START_TIME || is_run_here(theirs),
            Self::Any => true,
        }
    }

    /// The final error of a dial, which is [`LinkError::Neighbour`] if the address can be passed over.
    pub(crate) fn judge(self, error: LinkError, addr: SocketAddr, seeds: &[SocketAddr]) -> LinkError {
        // At the only seed of its host, a neighbour hides this cluster's servers there.
        let is_only_seed =
            seeds.contains(&addr) && !seeds.iter().any(|seed| seed.ip() == addr.ip() && *seed != addr);
        match (self, error) {
            (_, LinkError::Neighbour) if is_only_seed => LinkError::Tls(NEEDS_RANGE.to_owned()),
            (Self::OfProcess { .. }, LinkError::Cluster { theirs, .. })
                if !is_only_seed && is_run_here(&theirs) =>
            {
                LinkError::Neighbour
            }
            (_, error) => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_cluster_is_passed_over_only_if_one_process_runs_both() {
        let met = |theirs: &str| LinkError::Cluster { ours: "early".into(), theirs: theirs.into() };
        let seeds = [7946, 7947].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let neighbours = Neighbours::register("early");
        assert!(neighbours.may_explain(&met("misspelt")));
        assert_eq!(neighbours.judge(met("misspelt"), seeds[0], &seeds), met("misspelt"));
        Neighbours::register("late");
        for error in [met("late"), LinkError::Neighbour] {
            assert_eq!(neighbours.judge(error.clone(), seeds[0], &seeds), LinkError::Neighbour);
            assert!(!neighbours.judge(error, seeds[0], &seeds[..1]).is_expected());
        }
        assert_eq!(Neighbours::None.judge(met("late"), seeds[0], &seeds), met("late"));
        tokio::time::sleep(START_TIME).await;
        assert!(neighbours.may_explain(&met("late")) && !neighbours.may_explain(&met("misspelt")));
    }
}
