//! Opens a host's TCP ports. Siblings with the same single address serve it together.
//!
//! The first sibling binds the port. On Linux the others borrow its socket, so the port stays open and responsive while any of them runs.
//! Elsewhere, they bind it as soon as it is free.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::folder::{Folder, unique_name};
use super::status::{self, Sibling};
use super::{Worker, lending};
use crate::base::forks::open_withheld;
use crate::base::parse::{bind, each_port};
use crate::node::Node;
use crate::node::builder::Service;

/// How often a worker without the socket tries to get it.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The addresses of this process's open ports. A lock could be held during a fork.
static OPEN: LazyLock<ArcSwap<Vec<SocketAddr>>> = LazyLock::new(ArcSwap::default);

/// One worker's share in a port.
#[derive(Clone, Serialize, Deserialize)]
struct Share {
    id: String,
    bound: SocketAddr,
    /// The name under which the worker lends the socket.
    lender: String,
    /// Where the worker serves only its own status.
    private: Option<SocketAddr>,
}

/// A shared port, as one worker sees it.
#[derive(Clone)]
struct SharedPort {
    folder: Folder,
    keys: Vec<String>,
    addr: String,
    own: Share,
}

/// Serves a port until the server stops, and returns its address.
pub(in crate::bridge) async fn open(
    node: &Node,
    worker: Option<&Worker>,
    service: Service,
    addr: &str,
) -> io::Result<SocketAddr> {
    let is_single = matches!(&each_port(addr)[..], [only] if !only.ends_with(":0"));
    if let Some(worker) = worker.filter(|_| is_single) {
        return share(node, worker, service, addr).await;
    }
    let listener = open_withheld(|| bind(addr))?;
    let bound = listener.local_addr()?;
    mark_open(node, bound);
    match service {
        Service::Status => crate::status::serve_until_stopped(node, listener)?,
        Service::Redis => crate::ingress::redis::serve_until_stopped(node, listener)?,
    }
    Ok(bound)
}

/// Whether a listening socket belongs to roomcast. `address` is `ip:port`, or `@` and an abstract name.
pub(in crate::bridge) fn is_own(address: &str) -> bool {
    let is_lender = address.strip_prefix('@').is_some_and(|name| name.starts_with(lending::PREFIX));
    is_lender || address.parse().is_ok_and(|address| OPEN.load().contains(&address))
}

async fn share(node: &Node, worker: &Worker, service: Service, addr: &str) -> io::Result<SocketAddr> {
    let keys = worker.keys_for(&format!("{service:?} {addr}"));
    let _turn = worker.folder.take_turn().await?;
    // If no sibling serves the port, an unrelated process has bound it.
    let (listener, bound) = match worker.folder.list::<Share>(&keys)?.first() {
        Some(sibling) => (None, sibling.bound),
        None => {
            let listener = open_withheld(|| bind(addr))?;
            let bound = listener.local_addr()?;
            (Some(listener), bound)
        }
    };
    mark_open(node, bound);
    let private = (service == Service::Status).then(|| serve_own_status(node)).transpose()?;
    let own = Share { id: node.id().to_string(), bound, lender: unique_name()?, private };
    node.run_until_stopped(worker.folder.register(&keys, &own)?.keep());
    let port = SharedPort { folder: worker.folder.clone(), keys, addr: addr.to_owned(), own };
    let running = node.downgrade();
    node.run_until_stopped(async move {
        let has_siblings = listener.is_none();
        let listener = match listener {
            Some(listener) => listener,
            None => port.acquire().await,
        };
        let serving = running().map(|node| port.serve(&node, service, &listener, has_siblings));
        if let Some(Err(error)) = serving {
            tracing::error!(node = %port.own.id, addr = %bound, %error, "this worker cannot serve a shared port");
        }
        lending::lend(&port.own.lender, &listener).await;
    });
    Ok(bound)
}

fn serve_own_status(node: &Node) -> io::Result<SocketAddr> {
    let listener = open_withheld(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
    listener.set_nonblocking(true)?;
    let bound = listener.local_addr()?;
    mark_open(node, bound);
    crate::status::serve_with(node, listener, crate::status::router, |_| false)?;
    Ok(bound)
}

fn mark_open(node: &Node, address: SocketAddr) {
    struct Mark(SocketAddr);

    impl Drop for Mark {
        fn drop(&mut self) {
            OPEN.rcu(|open| open.iter().copied().filter(|it| *it != self.0).collect::<Vec<_>>());
        }
    }

    OPEN.rcu(|open| [&open[..], &[address]].concat());
    let mark = Mark(address);
    node.run_until_stopped(async move {
        let _mark = mark;
        std::future::pending::<()>().await;
    });
}

impl SharedPort {
    fn siblings(&self) -> Vec<Share> {
        let mut shares: Vec<Share> = self.folder.list(&self.keys).unwrap_or_default();
        shares.retain(|share| share.id != self.own.id);
        shares
    }

    async fn acquire(&self) -> TcpListener {
        loop {
            for sibling in self.siblings() {
                if let Ok(listener) = lending::borrow(&sibling.lender).await {
                    return listener;
                }
            }
            if let Ok(listener) = open_withheld(|| bind(&self.own.bound.to_string())) {
                return listener;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn serve(
        &self,
        node: &Node,
        service: Service,
        listener: &TcpListener,
        has_siblings: bool,
    ) -> io::Result<()> {
        let listener = open_withheld(|| listener.try_clone())?;
        if service == Service::Redis {
            return crate::ingress::redis::serve_until_stopped(node, listener);
        }
        tracing::info!(node = %node.id(), addr = self.addr, "the status endpoint listens");
        let port = self.clone();
        // A worker that is briefly alone keeps the labels of its metrics.
        let has_had_siblings = AtomicBool::new(has_siblings);
        status::serve(node, listener, move || {
            let to_sibling = |share: Share| Some(Sibling { address: share.private?, id: share.id });
            let siblings: Vec<_> = port.siblings().into_iter().filter_map(to_sibling).collect();
            let has_any = !siblings.is_empty();
            (has_had_siblings.fetch_or(has_any, Ordering::Relaxed) || has_any).then_some(siblings)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn shares_match_the_released_bytes() {
        let mut recording = Recording::of("worker port");
        recording.check_bytes("services in keys", format!("{:?} {:?}", Service::Status, Service::Redis));
        recording.check_bytes("lender prefix", lending::PREFIX);
        let share = Share {
            id: "a".into(),
            bound: ([0, 0, 0, 0], 9001).into(),
            lender: "7-00000000000000ff".into(),
            private: Some(([127, 0, 0, 1], 40_000).into()),
        };
        let recorded = recording.check_bytes("share", serde_json::to_vec(&share).unwrap());
        let read: Share = serde_json::from_slice(&recorded).unwrap();
        assert_eq!(serde_json::to_vec(&read).unwrap(), recorded);
    }
}
