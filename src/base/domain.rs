//! Failure domains: groups of servers that can fail together, such as the pods of a Kubernetes node (pure).

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// The longest name, in bytes, which is that of a Kubernetes node.
const MAX_NAME_BYTES: usize = 253;

/// A named failure domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Domain {
    name: Arc<str>,
    id: DomainId,
}

/// The hash of a domain's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DomainId(pub(crate) u64);

/// Where a server runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    /// The advertised address. Servers that share it count as one host.
    pub(crate) ip: IpAddr,
    pub(crate) domain: Option<DomainId>,
}

/// How a server with replay and a named domain depends on other domains. Its heartbeats carry the number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReplicationMode {
    /// It knows of no other domain. Also the replication mode of every server without replay or a name.
    #[default]
    Independent = 0,
    /// Another domain relies on having a copy of its messages. If that domain is lost, it goes on alone.
    Replicated = 1,
    /// It knows of two other named domains, and never flushes without another domain. So those may take its silence for a crash.
    CrossDomain = 2,
    /// It is in cross-domain mode, and has given up on all other domains.
    Fenced = 3,
}

#[derive(Debug, Default)]
pub(crate) struct AtomicReplicationMode(AtomicU8);

impl Domain {
    pub(crate) fn new(name: &str) -> Result<Self, String> {
        if name.is_empty() || name.len() > MAX_NAME_BYTES || name.contains(char::is_control) {
            return Err(format!(
                "invalid failure domain {name:?}: expected 1 to {MAX_NAME_BYTES} bytes without control characters, such as the name of the machine"
            ));
        }
        Ok(Self { name: name.into(), id: DomainId(xxh3_64(name.as_bytes())) })
    }

    /// The domain of a container that is its own failure domain.
    pub(crate) fn of_container(id: &str) -> Self {
        let name = format!("container-{:012x}", xxh3_64(id.as_bytes()) >> 16);
        Self { id: DomainId(xxh3_64(name.as_bytes())), name: name.into() }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.name
    }
}

impl Place {
    pub(crate) fn new(ip: IpAddr, domain: Option<&Domain>) -> Self {
        Self { ip, domain: domain.map(|domain| domain.id) }
    }

    /// Servers with one address are always in one domain. Others are only if both have its name.
    pub(crate) fn shares_domain(self, other: Self) -> bool {
        self.ip == other.ip || (self.domain.is_some() && self.domain == other.domain)
    }

    pub(crate) fn count_domains(places: impl IntoIterator<Item = Self>) -> usize {
        let mut distinct = Vec::new();
        for place in places {
            if !distinct.iter().any(|other| place.shares_domain(*other)) {
                distinct.push(place);
            }
        }
        distinct.len()
    }
}

impl ReplicationMode {
    /// The higher bits are reserved.
    pub(crate) fn from_byte(byte: u8) -> Self {
        [Self::Independent, Self::Replicated, Self::CrossDomain, Self::Fenced][usize::from(byte & 3)]
    }
}

impl AtomicReplicationMode {
    pub(crate) fn get(&self) -> ReplicationMode {
        ReplicationMode::from_byte(self.0.load(Ordering::Acquire))
    }

    pub(crate) fn set(&self, replication_mode: ReplicationMode) {
        self.0.store(replication_mode as u8, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_limited() {
        assert_eq!(Domain::new("Zürich 1/a").unwrap().as_str(), "Zürich 1/a");
        assert!(Domain::new(&"n".repeat(MAX_NAME_BYTES)).is_ok());
        for name in ["", "a\nb", &"n".repeat(MAX_NAME_BYTES + 1)] {
            assert!(Domain::new(name).unwrap_err().starts_with("invalid failure domain"));
        }
    }

    #[test]
    fn servers_share_a_domain_by_name_or_by_address() {
        let at = |host, name| Place::new([10, 0, 0, host].into(), Domain::new(name).ok().as_ref());
        for (places, domains) in [
            ([at(1, "a"), at(2, "a")], 1),
            ([at(1, "a"), at(1, "b")], 1),
            ([at(1, "a"), at(2, "b")], 2),
            ([at(1, "a"), at(2, "")], 2),
            ([at(1, ""), at(2, "")], 2),
        ] {
            assert_eq!(Place::count_domains(places), domains, "{places:?}");
        }
    }
}
