//! Groups the servers of a report by failure domain (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::problems::list;
use super::report::DomainReport;

/// With fewer named domains, replay cannot tell the failure of one from a partition.
const SAFE_DOMAINS: usize = 3;

pub(crate) struct Domains {
    /// Sorted by name.
    pub(crate) groups: Vec<DomainReport>,
    /// The number of named domains with a reachable server. 0 without replay.
    pub(crate) for_replay: usize,
    pub(crate) notes: Vec<String>,
}

/// Where a running server is.
pub(crate) struct Placement<'a> {
    pub(crate) id: &'a str,
    pub(crate) address: &'a str,
    pub(crate) domain: Option<&'a str>,
    pub(crate) is_reachable: bool,
}

impl Placement<'_> {
    fn host(&self) -> Option<IpAddr> {
        self.address.parse().ok().as_ref().map(SocketAddr::ip)
    }
}

/// The domains, and notes about their risks.
pub(crate) fn group_by_domain(servers: &[Placement<'_>], has_replay: bool) -> Domains {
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
    let reachable = if has_replay { reachable_names(servers) } else { Vec::new() };
    let margin = are_too_few(reachable.len()).then(|| {
        format!(
            "replay needs three named failure domains, and has only {}: if a domain fails now, clients have to reload",
            list(&reachable)
        )
    });
    Domains {
        groups: groups.into_iter().map(|(name, servers)| DomainReport { name, servers }).collect(),
        for_replay: reachable.len(),
        notes: note.or(margin).into_iter().chain(spelling_notes(servers)).collect(),
    }
}

/// Judges [`Domains::for_replay`].
pub(super) fn are_too_few(domains: usize) -> bool {
    (1..SAFE_DOMAINS).contains(&domains)
}

/// The names of the reachable domains, sorted. An address counts under one name only.
fn reachable_names<'a>(servers: &[Placement<'a>]) -> Vec<&'a str> {
    let reachable = servers.iter().filter(|server| server.is_reachable);
    let by_host: BTreeMap<IpAddr, &str> = reachable.filter_map(|it| it.host().zip(it.domain)).collect();
    BTreeSet::from_iter(by_host.into_values()).into_iter().collect()
}

fn spelling_notes(servers: &[Placement<'_>]) -> Vec<String> {
    let mut spellings: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for name in servers.iter().filter_map(|server| server.domain) {
        spellings.entry(name.to_lowercase()).or_default().insert(name);
    }
    let note = |names: BTreeSet<&str>| {
        format!(
            "the failure domains {} differ only in case, and count as separate domains: if they can fail together, give them one name",
            list(&Vec::from_iter(names))
        )
    };
    spellings.into_values().filter(|names| names.len() > 1).map(note).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_few_domains_for_replay_and_similar_names_give_a_note() {
        let at = |address, domain| Placement { id: "a", address, domain, is_reachable: true };
        let third = |domain| at("10.0.0.3:1", domain);
        let few = Some("has only one and two");
        for (last, has_replay, count, note) in [
            (third(Some("three")), true, 3, None),
            (third(Some("two")), true, 2, few),
            (third(Some("two")), false, 0, None),
            (third(None), true, 2, few),
            (Placement { is_reachable: false, ..third(Some("three")) }, true, 2, few),
            (at("10.0.0.2:2", Some("three")), true, 2, Some("has only one and")),
            (third(Some("Two")), true, 3, Some("Two and two differ only in case")),
        ] {
            let servers = [at("10.0.0.1:1", Some("one")), at("10.0.0.2:1", Some("two")), last];
            let Domains { for_replay, notes, .. } = group_by_domain(&servers, has_replay);
            assert_eq!((for_replay, notes.len()), (count, usize::from(note.is_some())), "{notes:?}");
            assert!(note.is_none_or(|note| notes[0].contains(note)), "{notes:?}");
        }
        assert!(group_by_domain(&[at("10.0.0.1:1", None), third(None)], true).notes.is_empty());
    }

    #[test]
    fn servers_share_a_domain_by_name_or_by_address() {
        let first = || Placement { id: "a", address: "10.0.0.1:1", domain: Some("one"), is_reachable: true };
        assert!(group_by_domain(&[first()], false).notes.is_empty());
        for (address, domain, names, is_shared) in [
            ("10.0.0.2:1", Some("one"), vec!["one"], true),
            ("10.0.0.2:1", Some("two"), vec!["one", "two"], false),
            ("[fd00::2]:1", None, vec!["fd00::2", "one"], false),
            ("10.0.0.1:2", None, vec!["one"], true),
            ("10.0.0.1:2", Some("two"), vec!["one", "two"], true),
        ] {
            let second = Placement { id: "b", address, domain, is_reachable: true };
            let Domains { groups, notes, .. } = group_by_domain(&[first(), second], false);
            assert_eq!(groups.iter().map(|it| it.name.as_str()).collect::<Vec<_>>(), names);
            assert_eq!(notes.len(), usize::from(is_shared), "{address} {domain:?}");
        }
    }
}
