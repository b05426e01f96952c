//! Uses the routing table to find a local address that other servers can dial. No packets are sent.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// An IPv6 and an IPv4 address that are reached through the default route. Both are reserved for documentation, so no machine has them (RFC
/// 3849, RFC 5737).
const DEFAULT_ROUTE_TARGETS: [IpAddr; 2] =
    [IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1))];

/// The address that a server advertises when it listens on all addresses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnIp {
    /// `0.0.0.0` or `::`.
    listen: IpAddr,
    pub(crate) ip: IpAddr,
    /// Whether the address routes neither to a seed nor to the default route. It may then belong to a container bridge, and is replaced
    /// when a better one appears.
    is_guess: bool,
    /// Whether no seed has had an address yet, and no other machine has been met. The default route may lead through another network than
    /// the seeds, as on Fly.io and in Docker Swarm.
    awaits_seeds: bool,
}

impl OwnIp {
    /// The source address for the route to a seed, else for the default route, else for any network. Without a network it is the loopback
    /// address, which works for servers on the same machine. `seeds` is `None` if the server has no seeds.
    pub(crate) fn find(listen: IpAddr, seeds: Option<Vec<SocketAddr>>) -> Self {
        let awaits_seeds = seeds.as_ref().is_some_and(Vec::is_empty);
        let routed = routed(listen, seeds.unwrap_or_default());
        let loopback =
            if listen.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { IpAddr::from(Ipv6Addr::LOCALHOST) };
        let ip = routed.or_else(|| towards(listen, neighbours())).unwrap_or(loopback);
        Self { listen, ip, is_guess: routed.is_none(), awaits_seeds }
    }

    pub(crate) fn awaits_seeds(&self) -> bool {
        self.awaits_seeds
    }

    /// Picks the route to the seeds, once they have addresses.
    pub(crate) fn resolve(&mut self, seeds: Vec<SocketAddr>) {
        if self.awaits_seeds && !seeds.is_empty() {
            self.settle(towards(self.listen, seeds.iter().map(SocketAddr::ip)));
        }
    }

    /// Picks the route to the first server on another machine, if that comes before the seeds have addresses.
    pub(crate) fn meet(&mut self, other: IpAddr) {
        if !self.awaits_seeds {
            return;
        }
        // On one machine, both ends have the same address.
        if let Some(ip) = towards(self.listen, [other]).filter(|ip| *ip != other) {
            self.settle(Some(ip));
        }
    }

    /// Picks another address if the machine has lost this one, or had no network.
    pub(crate) fn follow(&mut self, seeds: Vec<SocketAddr>) {
        if !self.is_guess && UdpSocket::bind((self.ip, 0)).is_ok() {
            return;
        }
        if let Some(ip) = routed(self.listen, seeds) {
            (self.ip, self.is_guess) = (ip, false);
        } else if self.ip.is_loopback() {
            self.ip = towards(self.listen, neighbours()).unwrap_or(self.ip);
        }
    }

    fn settle(&mut self, routed: Option<IpAddr>) {
        self.awaits_seeds = false;
        if let Some(ip) = routed {
            (self.ip, self.is_guess) = (ip, false);
        }
    }
}

/// The source address for the route to a seed, else for the default route.
fn routed(listen: IpAddr, seeds: Vec<SocketAddr>) -> Option<IpAddr> {
    towards(listen, seeds.into_iter().map(|seed| seed.ip()).chain(DEFAULT_ROUTE_TARGETS))
}

fn towards(listen: IpAddr, others: impl IntoIterator<Item = IpAddr>) -> Option<IpAddr> {
    others.into_iter().filter(|other| listen.is_ipv6() || other.is_ipv4()).find_map(ip_towards)
}

/// A socket that is connected to `addr`. Nothing is sent.
pub(crate) fn connect(addr: SocketAddr) -> io::Result<UdpSocket> {
    let any = if addr.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { IpAddr::from(Ipv6Addr::UNSPECIFIED) };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(addr)?;
    Ok(socket)
}

/// The local source address for packets to `other`. `None` if there is no route, or if it is the loopback address.
pub(crate) fn ip_towards(other: IpAddr) -> Option<IpAddr> {
    let own = connect((other, 9).into()).ok()?.local_addr().ok()?.ip();
    // Peers could dial a link-local address only with an interface scope.
    let is_link_local = matches!(own, IpAddr::V6(ip) if ip.is_unicast_link_local());
    (!own.is_loopback() && !is_link_local).then_some(own)
}

/// One address in each attached network. Needed where there is no default route, as in some containers. Linux only.
fn neighbours() -> Vec<IpAddr> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    // The second column is the destination network, in network byte order.
    let networks = read("/proc/net/route");
    let v4 = networks.lines().filter_map(|line| {
        let network = u32::from_str_radix(line.split_whitespace().nth(1)?, 16).ok()?;
        Some(IpAddr::from(Ipv4Addr::from(u32::from_be_bytes(network.to_ne_bytes()) | 1)))
    });
    // The first column is an address.
    let addresses = read("/proc/net/if_inet6");
    let v6 = addresses.lines().filter_map(|line| {
        Some(IpAddr::from(Ipv6Addr::from(u128::from_str_radix(line.split_whitespace().next()?, 16).ok()?)))
    });
    v4.chain(v6).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_on_this_machine_leads_to_no_loopback_address() {
        let any = IpAddr::from(Ipv4Addr::UNSPECIFIED);
        let own = OwnIp::find(any, None).ip;
        for seed in ["127.0.0.1:1", "[::1]:1", "[fd00::7]:1"].map(|seed| seed.parse::<SocketAddr>().unwrap())
        {
            assert_eq!(OwnIp::find(any, Some(vec![seed])).ip, own, "{seed}");
        }
        assert_eq!(ip_towards(Ipv4Addr::LOCALHOST.into()), None);
        assert!(own.is_loopback() || ip_towards(own) == Some(own), "{own}");
    }

    #[test]
    fn an_address_is_replaced_when_the_machine_has_lost_it() {
        let found = OwnIp::find(Ipv4Addr::UNSPECIFIED.into(), None);
        let mut own = found;
        own.follow(Vec::new());
        assert_eq!(own.ip, found.ip);
        own = OwnIp { ip: Ipv4Addr::new(192, 0, 2, 77).into(), is_guess: false, ..found };
        // Without a route, the lost address is kept, because it may come back.
        own.follow(Vec::new());
        assert_eq!(own.ip == found.ip, !found.is_guess);
    }
}
