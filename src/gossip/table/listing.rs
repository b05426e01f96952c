//! Compares the hosts that the seeds list with the servers that this one knows (pure).
//!
//! The unit is the IP address, because a name lists hosts, and most ports of a range are unused.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::entry::{BootstrapState, Detector};
use super::{LinkSignal, MemberEntry, MemberTable, Now};
use crate::base::event::MemberState;
use crate::base::ids::NodeId;

/// What the seeds list.
#[derive(Clone)]
pub(crate) struct Listing {
    /// The hosts of their last answers, and those that a partial answer may have omitted.
    pub(crate) hosts: BTreeSet<IpAddr>,
    /// Whether they list every server, as a headless Service does. A short-lived pod may never appear in a cached answer.
    pub(crate) is_exhaustive: bool,
    /// Whether the others dial this server after a link has failed: it is listed, and is not leaving.
    pub(crate) expects_dials: bool,
}

impl MemberTable {
    /// The hosts of these seed addresses that have no linked server, and have neither responded nor refused a packet on any port.
    pub(crate) fn silent_hosts(&self, seeds: &[SocketAddr], own: IpAddr) -> BTreeSet<IpAddr> {
        let mut hosts: BTreeSet<IpAddr> = seeds.iter().map(SocketAddr::ip).collect();
        let linked = self.servers.values().filter(|it| it.link == LinkSignal::Up).map(|server| &server.addr);
        for addr in seeds.iter().filter(|addr| self.dialer.has_responded(addr)).chain(linked) {
            hosts.remove(&addr.ip());
        }
        hosts.remove(&own);
        hosts
    }

    /// Whether gossip, a member list or a link has shown a server on this host.
    pub(crate) fn knows_host(&self, host: IpAddr) -> bool {
        self.servers.values().any(|server| server.addr.ip() == host)
    }

    /// How long before this server the oldest one started that has sent its member list during bootstrap.
    pub(crate) fn head_start_ms(&self) -> u64 {
        let has_listed = |server: &&MemberEntry| {
            server.bootstrap.is_some_and(|bootstrap| bootstrap.contact == BootstrapState::Listed)
        };
        let oldest_us = self.servers.values().filter(has_listed).map(|server| server.incarnation.0).min();
        oldest_us.map_or(0, |oldest_us| self.own.incarnation.0.saturating_sub(oldest_us) / 1000)
    }

    /// Whether these seed addresses include this server's host, and otherwise only hosts of linked servers. `links` has the remote address
    /// of each link.
    pub(crate) fn has_linked_all(
        &self,
        seeds: &[SocketAddr],
        own: IpAddr,
        links: &[(&NodeId, SocketAddr)],
    ) -> bool {
        let mut hosts: BTreeSet<IpAddr> = seeds.iter().map(SocketAddr::ip).collect();
        let is_listed = hosts.remove(&own);
        // With dual stack, each server has a second address. One of the same family may be a load balancer's, or may have been reused.
        for addr in seeds.iter().filter(|addr| addr.is_ipv4() != own.is_ipv4() && self.dialer.is_own(addr)) {
            hosts.remove(&addr.ip());
        }
        let reached = seeds.iter().filter_map(|addr| Some((self.dialer.reached(*addr)?, *addr)));
        for (id, addr) in links.iter().copied().chain(reached) {
            let Some(server) = self.servers.get(id).filter(|it| it.link == LinkSignal::Up) else { continue };
            hosts.remove(&server.addr.ip());
            let second = addr.ip().to_canonical();
            if second.is_ipv4() != server.addr.is_ipv4() {
                hosts.remove(&second);
            }
        }
        is_listed && hosts.is_empty()
    }

    /// The hosts of `addresses` that the seeds no longer list. A server of another cluster may get such an address.
    pub(super) fn dropped_hosts(
        &self,
        addresses: impl Iterator<Item = SocketAddr>,
        own: IpAddr,
    ) -> BTreeSet<IpAddr> {
        let Some(listing) = &self.listing else { return BTreeSet::new() };
        let unlisted: BTreeSet<IpAddr> =
            addresses.map(|addr| addr.ip()).filter(|ip| *ip != own && !listing.hosts.contains(ip)).collect();
        if listing.is_exhaustive || unlisted.is_empty() {
            return unlisted;
        }
        self.dialer.ever_listed().filter(|ip| unlisted.contains(ip)).collect()
    }

    /// Whether a server is dialled although the seeds have dropped its host, as they may while it starts or drains.
    pub(super) fn is_still_expected(&self, id: &NodeId, now: &Now<'_>) -> bool {
        let Some(server) = self.servers.get(id) else { return false };
        let seems_alive = server.detector == Detector::Alive
            || server.member.as_ref().is_some_and(|member| member.state != MemberState::Dead);
        // If neither end dialled, a short partition would lose the queued messages.
        let must_restore = || {
            self.listing.as_ref().is_some_and(|listing| !listing.expects_dials)
                && (now.peers)().iter().any(|peer| peer.id == *id)
        };
        seems_alive || server.bootstrap.is_some_and(|bootstrap| bootstrap.is_waiting()) || must_restore()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::Incarnation;
    use crate::gossip::table::Instance;
    use crate::gossip::table::tests::{id, servers};
    use crate::peers::LinkError;

    const OWN: &str = "10.0.0.1:1";

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn peer() -> Instance {
        Instance { id: id("a"), incarnation: Incarnation(1), addr: addr("10.0.0.2:1") }
    }

    fn dial(servers: &mut MemberTable, to: &str, result: Result<NodeId, LinkError>) {
        servers.dialer.begin(vec![addr(to)], 0, addr(OWN));
        servers.dialer.ended(addr(to), result, 0, 0.5);
    }

    fn has_linked_all(servers: &MemberTable, seeds: &[&str], remote: &str) -> bool {
        let seeds: Vec<_> = seeds.iter().map(|seed| addr(seed)).collect();
        servers.has_linked_all(&seeds, addr(OWN).ip(), &[(&id("a"), addr(remote))])
    }

    #[test]
    fn one_link_accounts_for_all_ports_of_a_listed_host() {
        let mut servers = servers();
        servers.link_up(&peer(), 0);
        let ranges = [OWN, "10.0.0.1:2", "10.0.0.2:1", "10.0.0.2:2"];
        assert!(has_linked_all(&servers, &ranges, "10.0.0.2:1"));
        assert!(!has_linked_all(&servers, &ranges[2..], "10.0.0.2:1"), "this server is not listed");
        servers.link_down(&peer(), None, 0);
        assert!(!has_linked_all(&servers, &ranges, "10.0.0.2:1"));
        assert!(has_linked_all(&servers, &ranges[..2], "10.0.0.2:1"));
    }

    #[test]
    fn a_second_address_of_a_server_counts_only_in_the_other_family() {
        let mut servers = servers();
        servers.link_up(&peer(), 0);
        let both = [OWN, "[fd00::1]:1", "10.0.0.2:1", "[fd00::2]:1"];
        assert!(!has_linked_all(&servers, &both, "[fd00::2]:1"));
        dial(&mut servers, "[fd00::1]:1", Err(LinkError::Own));
        assert!(has_linked_all(&servers, &both, "[fd00::2]:1"));
        assert!(!has_linked_all(&servers, &both, "[::ffff:10.0.0.2]:1"));
        dial(&mut servers, "[fd00::2]:1", Ok(id("a")));
        assert!(has_linked_all(&servers, &both, "[::ffff:10.0.0.2]:1"));
        for (balancer, result) in [("10.96.0.1:1", Ok(id("a"))), ("10.96.0.2:1", Err(LinkError::Own))] {
            dial(&mut servers, balancer, result);
            assert!(!has_linked_all(&servers, &[OWN, balancer], balancer));
        }
    }
}
