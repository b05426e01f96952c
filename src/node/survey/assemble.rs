//! Assembles the survey responses into one report (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::evidence::{Evidence, Response, STARTING_MS, Server};
use super::problems;
use super::report::{BrokenLink, ClusterReport, ServerReport};
use super::summary::{Linked, Phase};
use crate::gossip::table::Absence;

/// The responses to a survey. They include the requester's own, with its list of linked servers.
pub(super) struct Responses {
    pub(super) requester: String,
    pub(super) by_server: BTreeMap<String, Response>,
}

impl Responses {
    /// The responding server itself, and the servers with a working link to it.
    fn linked<'a>(&'a self, response: &'a Response) -> &'a [Linked] {
        let requester_list = || self.by_server.get(&self.requester)?.summary.linked.as_deref();
        response.summary.linked.as_deref().or_else(requester_list).unwrap_or_default()
    }

    /// The servers that have not responded and are not in `queried`, each paired with a server that can relay the query.
    pub(super) fn relays(&self, queried: &BTreeSet<String>) -> Vec<(String, String)> {
        let mut relays: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
        for (id, response) in
            self.by_server.iter().filter(|(id, it)| **id != self.requester && it.relayed_by.is_none())
        {
            for linked in self.linked(response).iter().filter(|linked| linked.can_answer) {
                if !self.by_server.contains_key(&linked.id) && !queried.contains(&linked.id) {
                    relays.entry(&linked.id).or_default().push(id);
                }
            }
        }
        // Round-robin, so that no single server relays for half of the cluster.
        let choose = |(turn, (target, relays)): (usize, (&String, Vec<&String>))| {
            (target.clone(), relays[turn % relays.len()].clone())
        };
        relays.into_iter().enumerate().map(choose).collect()
    }

    fn servers(&self) -> BTreeMap<&str, Server<'_>> {
        let mut all: BTreeMap<&str, Evidence<'_>> = BTreeMap::new();
        for (id, response) in &self.by_server {
            all.entry(id).or_default().response = Some(response);
            for linked in response.summary.linked.iter().flatten() {
                all.entry(&linked.id).or_default().linked.get_or_insert(linked);
            }
            // A draining server has closed its links itself.
            for unlinked in
                response.summary.unlinked.iter().filter(|_| response.summary.phase != Phase::Draining)
            {
                if let Some(id) = &unlinked.id {
                    all.entry(id).or_default().unlinked.push(unlinked);
                }
            }
        }
        let mut servers = BTreeMap::new();
        for (id, evidence) in all {
            servers.insert(
                id,
                Server { state: evidence.state(id == self.requester), evidence, links: Vec::new() },
            );
        }
        servers
    }

    fn broken_links(
        &self,
        server: &Server<'_>,
        all: &BTreeMap<&str, Server<'_>>,
        now_ms: u64,
    ) -> Vec<BrokenLink> {
        let Some(response) = server.evidence.response.filter(|it| it.summary.phase != Phase::Draining) else {
            return Vec::new();
        };
        let link = |peer: &str, state: &str, age_ms, error| BrokenLink {
            peer: peer.to_owned(),
            state: state.to_owned(),
            since_unix_ms: now_ms.saturating_sub(age_ms),
            error,
        };
        let mut known: BTreeSet<&str> =
            self.linked(response).iter().map(|linked| linked.id.as_str()).collect();
        let mut links = Vec::new();
        for unlinked in &response.summary.unlinked {
            let Some(peer) = unlinked.id.as_deref().filter(|peer| known.insert(peer)) else { continue };
            let state = match unlinked.absence {
                Absence::Connecting => "connecting",
                Absence::Silent => "silent",
                Absence::Leaving | Absence::Ended | Absence::Down => "down",
            };
            links.push(link(peer, state, unlinked.age_ms, unlinked.error.clone()));
        }
        for (peer, other) in
            all.iter().filter(|(peer, other)| other.state.is_serving() && !known.contains(*peer))
        {
            let age_ms = server.evidence.age_ms().min(other.evidence.age_ms());
            links.push(link(peer, if age_ms < STARTING_MS { "connecting" } else { "unknown" }, age_ms, None));
        }
        links.sort_by(|a, b| a.peer.cmp(&b.peer));
        links
    }
}

pub(super) fn assemble(cluster: &str, responses: &Responses, now_ms: u64) -> ClusterReport {
    let mut servers = responses.servers();
    let links: Vec<_> = servers.values().map(|it| responses.broken_links(it, &servers, now_ms)).collect();
    servers.values_mut().zip(links).for_each(|(server, links)| server.links = links);
    let problems = problems::find(&responses.requester, &servers, now_ms);
    ClusterReport {
        cluster: cluster.to_owned(),
        node: responses.requester.clone(),
        time_unix_ms: now_ms,
        healthy: problems.is_empty(),
        problems,
        servers: servers.into_iter().map(|(id, server)| server_report(id, server)).collect(),
    }
}

fn server_report(id: &str, Server { state, evidence, links }: Server<'_>) -> ServerReport {
    let (summary, linked) = (evidence.response.map(|response| &response.summary), evidence.linked);
    let address = (summary.map(|it| it.address))
        .or(linked.map(|it| it.address))
        .or(evidence.unlinked.first().map(|it| it.address));
    let (clients, rooms) = summary
        .map(|it| (it.clients, it.rooms))
        .or(linked.map(|it| (it.clients, it.rooms)))
        .unwrap_or_default();
    ServerReport {
        id: id.to_owned(),
        address: address.as_ref().map(SocketAddr::to_string).unwrap_or_default(),
        state: state.name().to_owned(),
        version: summary.map(|it| &it.version).or(linked.map(|it| &it.version)).cloned(),
        why_not_ready: summary.and_then(|it| it.not_ready.clone()).map(|(why, _)| why),
        relayed_by: evidence.response.and_then(|response| response.relayed_by.clone()),
        clients,
        rooms,
        metrics: summary.map(|it| it.metrics),
        links,
    }
}
