//! Warns when workers without settings serve clients on different ports. They may be different services that one primary has forked, which
//! cannot be told from workers with a port each.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::Worker;
use crate::node::Node;

/// The time in which a worker opens all its ports.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// The subject under which a worker lists its ports.
const SERVES: &str = "serves";
/// The subject under which a worker notes that it has warned.
const WARNED: &str = "warned of ports";

/// A port or a socket path on which a worker serves clients.
#[derive(Serialize, Deserialize)]
struct Served {
    id: String,
    port: String,
}

/// Lists a port of this worker until it stops. One worker of the application warns if a sibling has no port in common with it.
pub(in crate::bridge) fn report_port(node: &Node, worker: &Arc<Worker>, port: String) {
    if worker.own.secret.is_none() {
        return;
    }
    let worker = Arc::clone(worker);
    let own = Served { id: worker.own.id.clone(), port };
    let keys = worker.keys_for(SERVES);
    let Ok(registration) = worker.folder.register(&keys, &own) else { return };
    node.run_until_stopped(registration.keep());
    node.run_until_stopped(async move {
        sleep(SETTLE_TIME).await;
        let served: Vec<Served> = worker.folder.list(&keys).unwrap_or_default();
        let Some(other) = find_other(&served, &own.id) else { return };
        let Some(claim) = worker.folder.claim(&worker.keys_for(WARNED)).await else { return };
        tracing::warn!(node = own.id, port = own.port, peer = other.id, peer_port = other.port, "workers that listen on different ports \
            form one cluster, and get each other's broadcasts. If they are different services, give each its own ROOMCAST_CLUSTER. \
            If they are one, the option findWorkers: true hides this warning");
        claim.keep().await;
    });
}

/// A port of a worker that has none in common with the worker `id`.
fn find_other<'a>(served: &'a [Served], id: &str) -> Option<&'a Served> {
    let serves = |id: &str, port: &str| served.iter().any(|it| it.id == id && it.port == port);
    served.iter().find(|other| !served.iter().any(|own| own.id == id && serves(&other.id, &own.port)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn ports_match_the_released_bytes() {
        let mut recording = Recording::of("worker service");
        recording.check_bytes("key", SERVES);
        recording.check_bytes("key of the warning", WARNED);
        let served = Served { id: "a".into(), port: "3000".into() };
        let recorded = recording.check_bytes("content", serde_json::to_vec(&served).unwrap());
        let read: Served = serde_json::from_slice(&recorded).unwrap();
        assert_eq!(serde_json::to_vec(&read).unwrap(), recorded);
    }

    #[test]
    fn one_common_port_makes_one_service() {
        let served = [("a", "80"), ("a", "9001"), ("b", "9002"), ("b", "80"), ("c", "81")];
        let served = served.map(|(id, port)| Served { id: id.into(), port: port.into() });
        assert!(find_other(&served[..4], "a").is_none());
        assert_eq!(find_other(&served, "a").unwrap().id, "c");
    }
}
