//! Groups the servers of a report by failure domain (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::report::DomainReport;

/// Where a running server is.
pub(crate) struct Placement<'a> {
    pub(crate) id: &'a str,
    pub(crate) address: &'a str,
    pub(crate) domain: Option<&'a str>,
}

impl Placement<'_> {
    fn host(&self) -> Option<IpAddr> {
        self.address.parse().ok().as_ref().map(SocketAddr::ip)
    }
}

/// The domains, sorted by name, and a note if several servers all share one.
pub(crate) fn group_by_domain(servers: &[Placement<'_>]) -> (Vec<DomainReport>, Option<String>) {
    let names: BTreeMap<IpAddr, &str> = servers.iter().filter_map(|it| it.host().zip(it.domain)).collect();
    let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for server in servers {
        let Some(host) = server.host() else { continue };
        let name = server.domain.or_else(|| names.get(&host).copied());
        let name = name.map_or_else(|| host.to_string(), str::to_owned);
        groups.entry(name).or_default().push(server.id.to_owned());
    }
    // Servers with one address are in one domain, whatever they call it.
    let hosts: BTreeSet<IpAddr> = servers.iter().filter_map(Placement::host).collect();
    let shared = match (groups.len(), hosts.len()) {
        (1, _) => groups.keys().next().cloned(),
        (_, 1) => hosts.first().map(IpAddr::to_string),
        _ => None,
    };
    let count = servers.len();
    let note = shared.filter(|_| count > 1).map(|name| {
        format!("all {count} servers share one failure domain, {name}: if it fails, no server and no replay log remains")
    });
    (groups.into_iter().map(|(name, servers)| DomainReport { name, servers }).collect(), note)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_share_a_domain_by_name_or_by_address() {
        let first = || Placement { id: "a", address: "10.0.0.1:1", domain: Some("one") };
        assert_eq!(group_by_domain(&[first()]).1, None);
        for (address, domain, names, is_shared) in [
            ("10.0.0.2:1", Some("one"), vec!["one"], true),
            ("10.0.0.2:1", Some("two"), vec!["one", "two"], false),
            ("[fd00::2]:1", None, vec!["fd00::2", "one"], false),
            ("10.0.0.1:2", None, vec!["one"], true),
            ("10.0.0.1:2", Some("two"), vec!["one", "two"], true),
        ] {
            let (domains, note) = group_by_domain(&[first(), Placement { id: "b", address, domain }]);
            assert_eq!(domains.iter().map(|it| it.name.as_str()).collect::<Vec<_>>(), names);
            assert_eq!(note.is_some(), is_shared, "{address} {domain:?}");
        }
    }
}
