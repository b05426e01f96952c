//! The clusters that this process runs on a range of ports, and the TLS alert that tells a dialler about them.

use std::sync::{Arc, LazyLock};

use arc_swap::ArcSwap;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::ClusterName;

/// The most cluster names that are remembered. The one that was started longest ago is evicted.
const MAX_CLUSTERS: usize = 256;

/// Newest first. A name outlives its server, because the servers of a process stop one after the other. A lock could be held during a fork.
static CLUSTERS: LazyLock<ArcSwap<Vec<String>>> = LazyLock::new(ArcSwap::default);

/// Records that this process starts a server of the cluster with a range of ports.
pub(crate) fn register(cluster: &str) {
    CLUSTERS.rcu(|names| {
        let others = names.iter().filter(|name| *name != cluster).take(MAX_CLUSTERS - 1).cloned();
        std::iter::once(cluster.to_owned()).chain(others).collect::<Vec<_>>()
    });
}

pub(crate) fn is_run_here(cluster: &str) -> bool {
    CLUSTERS.load().iter().any(|name| name == cluster)
}

/// A cluster other than `own` that this process runs.
pub(crate) fn other_cluster(own: &str) -> Option<String> {
    CLUSTERS.load().iter().find(|name| *name != own).cloned()
}

/// A server's certificate. It is withheld from a dialler that asks for another cluster of this process, so rustls sends `access_denied`.
#[derive(Debug)]
pub(super) struct OwnCertificate {
    pub(super) cluster: ClusterName,
    pub(super) key: Arc<CertifiedKey>,
}

impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_neighbour = hello.server_name().and_then(ClusterName::of_server_name).is_some_and(|wanted| {
            wanted != self.cluster && is_run_here(wanted.as_str()) && is_run_here(self.cluster.as_str())
        });
        (!is_neighbour).then(|| Arc::clone(&self.key))
    }
}
