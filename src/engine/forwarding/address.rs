//! A client's address, as the server that has its connection reports it (pure).

use std::fmt;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};

/// The longest zone, in bytes. That is the limit for the name of a network interface.
const MAX_ZONE_BYTES: usize = 15;

/// Unlike a [`SocketAddr`], it keeps a zone that is a name, as in `fe80::7%eth0`. A client of a Unix socket has no address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClientAddress {
    ip: IpAddr,
    /// Padded with zeros.
    zone: [u8; MAX_ZONE_BYTES],
    pub(crate) port: u16,
}

impl ClientAddress {
    /// `None` unless `host` is an IP address, with or without a zone.
    pub fn new(host: &str, port: u16) -> Option<Self> {
        let (ip, name) = host.split_once('%').unwrap_or((host, ""));
        let mut zone = [0; MAX_ZONE_BYTES];
        zone.get_mut(..name.len())?.copy_from_slice(name.as_bytes());
        let ip: IpAddr = ip.parse().ok()?;
        let is_valid = name.is_empty() || (ip.is_ipv6() && !name.contains(char::is_control));
        is_valid.then_some(Self { ip, zone, port })
    }

    /// Reads the text that [`Display`](fmt::Display) writes.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        let host = host.strip_circumfix('[', ']').unwrap_or(host);
        Self::new(host, port.parse().ok()?)
    }

    /// The IP address with its zone.
    pub(crate) fn host(&self) -> String {
        match self.zone() {
            "" => self.ip.to_string(),
            zone => format!("{}%{zone}", self.ip),
        }
    }

    fn zone(&self) -> &str {
        str::from_utf8(&self.zone).unwrap_or_default().trim_end_matches('\0')
    }
}

impl From<SocketAddr> for ClientAddress {
    fn from(address: SocketAddr) -> Self {
        let mut zone = [0; MAX_ZONE_BYTES];
        if let SocketAddr::V6(address) = address
            && address.scope_id() != 0
        {
            let digits = address.scope_id().to_string();
            zone[..digits.len()].copy_from_slice(digits.as_bytes());
        }
        Self { ip: address.ip(), zone, port: address.port() }
    }
}

/// A zone that is a name is lost.
impl From<ClientAddress> for SocketAddr {
    fn from(client: ClientAddress) -> Self {
        match client.ip {
            IpAddr::V4(ip) => (ip, client.port).into(),
            IpAddr::V6(ip) => {
                SocketAddrV6::new(ip, client.port, 0, client.zone().parse().unwrap_or(0)).into()
            }
        }
    }
}

impl fmt::Display for ClientAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ip {
            IpAddr::V4(ip) => write!(f, "{ip}:{}", self.port),
            IpAddr::V6(_) => write!(f, "[{}]:{}", self.host(), self.port),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_keeps_its_zone() {
        let longest = format!("fe80::7%{}", "e".repeat(MAX_ZONE_BYTES));
        for host in ["10.0.0.1", "::1", "::ffff:127.0.0.1", "fe80::7%lo", "fe80::7%3", &longest] {
            let client = ClientAddress::new(host, 80).unwrap();
            assert_eq!(client.host(), host);
            assert_eq!(ClientAddress::parse(&client.to_string()), Some(client));
        }
        for text in ["10.0.0.1:80", "[::1]:0", "[fe80::7%4294967295]:80"] {
            let address: SocketAddr = text.parse().unwrap();
            assert_eq!(ClientAddress::from(address).to_string(), text);
            assert_eq!(SocketAddr::from(ClientAddress::from(address)), address);
        }
        for host in ["", "unknown", "/run/app.sock", "10.0.0.1%lo", "fe80::7%a\nb", &format!("{longest}e")] {
            assert_eq!(ClientAddress::new(host, 80), None, "{host}");
        }
    }
}
