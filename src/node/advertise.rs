//! Chooses and validates the advertised address, and warns if a server without seeds stays alone.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::base::ids::NodeId;
use crate::base::parse::{own_addresses, plain};
use crate::gossip::discovery::{Discovery, can_be_dialled};
use crate::gossip::member::Member;
use crate::node::error::StartError;

/// How long a server without seeds waits for others before it warns.
const ALONE: Duration = Duration::from_secs(10);

/// The address to advertise: the configured one, else `local`.
pub(super) fn advertised(given: Option<&str>, local: SocketAddr) -> Result<SocketAddr, StartError> {
    let addr = match given {
        Some(text) => {
            let ip = plain(text).trim_matches(['[', ']']).parse().ok();
            let addr = ip.map(|ip| SocketAddr::new(ip, local.port()));
            let only = || <[SocketAddr; 1]>::try_from(own_addresses(text)).ok().map(|[addr]| addr);
            addr.or_else(only).ok_or_else(|| {
                StartError::Config(format!(
                    "invalid advertised address {text:?}: expected ip:port or ip, for example 10.0.0.7:7946, [fd00::7]:7946 or fd00::7"
                ))
            })?
        }
        None => local,
    };
    let reason = if !can_be_dialled(&addr) {
        "other servers cannot dial it: pass this machine's address to .advertise(), in Kubernetes the pod IP"
    } else if local.is_ipv4() && addr.ip().to_canonical().is_ipv6() {
        "it is an IPv6 address, but this server listens on IPv4 only; listen on [::] to accept both"
    } else {
        return Ok(addr);
    };
    Err(StartError::Config(format!("invalid advertised address {addr}: {reason}")))
}

/// Logs that the server has no seeds, a common oversight. Warns if it has a secret and no other server connects.
pub(super) async fn wait_to_be_found(
    node: NodeId,
    has_secret: bool,
    discovery: Arc<Discovery>,
    mut members: watch::Receiver<Arc<Vec<Member>>>,
) {
    if !has_secret {
        tracing::info!(%node, "this server has no seeds and no secret, so it stays alone");
        return;
    }
    tracing::info!(%node, "this server has no seeds, so it waits to be found by others");
    let found = timeout(ALONE, members.wait_for(|members| members.len() > 1)).await;
    if found.is_err() && discovery.seeds().is_empty() {
        tracing::warn!(%node, "still alone: this server has no seeds, and no other one has found it. Set ROOMCAST_SEEDS on all servers");
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::gossip::discovery::SystemResolver;

    #[test]
    fn an_unspecified_address_is_never_advertised() {
        let listen: SocketAddr = "0.0.0.0:7946".parse().unwrap();
        assert_eq!(advertised(Some("10.1.2.3"), listen).unwrap(), "10.1.2.3:7946".parse().unwrap());
        assert_eq!(advertised(Some("udp://10.1.2.3:9"), listen).unwrap(), "10.1.2.3:9".parse().unwrap());
        let error = advertised(Some("0.0.0.0"), listen).unwrap_err().to_string();
        assert!(error.contains(".advertise()"), "{error}");
        assert!(advertised(Some("nonsense"), listen).unwrap_err().to_string().contains("expected ip:port"));
    }

    #[test]
    fn an_ipv4_listener_cannot_advertise_an_ipv6_address() {
        let v4: SocketAddr = "0.0.0.0:7946".parse().unwrap();
        let v6: SocketAddr = "[::]:7946".parse().unwrap();
        for text in ["fd00::7", "[fd00::7]", "\"[fd00::7]:7946\""] {
            assert_eq!(advertised(Some(text), v6).unwrap(), "[fd00::7]:7946".parse().unwrap());
        }
        assert_eq!(advertised(Some("10.0.0.7"), v6).unwrap(), "10.0.0.7:7946".parse().unwrap());
        assert!(advertised(Some("fd00::7"), v4).unwrap_err().to_string().contains("listen on [::]"));
    }

    #[tokio::test]
    async fn a_server_without_seeds_warns_only_if_it_stays_alone() {
        let node = crate::Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        tokio::time::pause();
        let logged = async |has_secret, count, found: Option<SocketAddr>| {
            let (resolver, any) = (Arc::new(SystemResolver), Ipv4Addr::UNSPECIFIED.into());
            let id = NodeId::new("lonely").unwrap();
            let discovery = Discovery::new(id.clone(), resolver, Vec::new(), any, Default::default());
            found.into_iter().for_each(|addr| discovery.add("elsewhere", vec![addr]));
            let (_published, members) = watch::channel(Arc::new(vec![node.members().remove(0); count]));
            let text = crate::tests::log_of(wait_to_be_found(id, has_secret, discovery, members)).await;
            let lines = text.lines().filter(|line| line.contains("node=lonely"));
            lines.map(|line| line.contains(" WARN ")).collect::<Vec<_>>()
        };
        assert_eq!(logged(true, 1, None).await, [false, true]);
        assert_eq!(logged(true, 1, Some(node.advertise_addr())).await, [false]);
        assert_eq!(logged(true, 2, None).await, [false]);
        assert_eq!(logged(false, 1, None).await, [false]);
    }
}
