//! Assembles the survey responses into one report (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::assessment::Findings;
use super::domains::{Domains, Placement, are_too_few, group_by_domain};
use super::evidence::{Evidence, Response, STARTING_MS, Server, ServerState};
use super::report::{BrokenLink, ClusterReport, Outcomes, ServerReport};
use super::summary::{Linked, Phase, Summary};
use super::{causes, incidents, missing, problems};
use crate::gossip::departures::{Departure, SKEW_MS};
use crate::gossip::member::Facts;
use crate::gossip::table::Absence;
use crate::peers::close::ExitKind;

/// The responses to a survey. They include the requester's own, with its list of linked servers.
pub(super) struct Responses {
    pub(super) requester: String,
    pub(super) by_server: BTreeMap<String, Response>,
    /// The requester's latest figures from gossip.
    pub(super) gossiped: BTreeMap<String, Facts>,
    /// The failure domains that the requester's peers name.
    pub(super) domains: BTreeMap<String, String>,
}

impl Responses {
    /// Adds a response. A second one from the same process only updates its departures: a newer list of links could name servers that have
    /// no time left to respond.
    pub(super) fn add(&mut self, id: String, response: Response) {
        let Some(Response { summary: first, .. }) = self.by_server.get_mut(&id) else {
            self.by_server.insert(id, response);
            return;
        };
        let Summary { incarnation, phase, departures, .. } = response.summary;
        if incarnation == first.incarnation && phase != Phase::Draining {
            first.departures = departures;
        }
    }

    /// Whether a server has said goodbye to the requester during the survey, or after all links to it that the responses list came up.
    pub(super) fn has_left(&self, id: &str, elapsed_ms: u64) -> bool {
        let links = || {
            self.by_server.values().flat_map(|it| it.summary.linked.iter().flatten()).filter(|it| it.id == id)
        };
        self.by_server[&self.requester].summary.departures.iter().any(|departure| {
            departure.id == id
                && departure.end > ExitKind::Vanished
                && (departure.age_ms <= elapsed_ms
                    || departure.restart_age_ms.is_none()
                        && links().all(|link| link.age_ms > departure.age_ms))
        })
    }

    /// The responding server itself, and the servers with a working link to it.
    fn linked<'a>(&'a self, response: &'a Response) -> &'a [Linked] {
        let requester_list = || self.by_server.get(&self.requester)?.summary.linked.as_deref();
        response.summary.linked.as_deref().or_else(requester_list).unwrap_or_default()
    }

    /// The servers that have not responded and are not in `queried`, each paired with a server that can relay the query. Each
    /// attempt takes the next relay, because a relay may leave.
    pub(super) fn relays(&self, queried: &BTreeSet<String>, attempt: usize) -> Vec<(String, String)> {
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
            (target.clone(), relays[(turn + attempt) % relays.len()].clone())
        };
        relays.into_iter().enumerate().map(choose).collect()
    }

    /// One note for each reason, with the servers that have it.
    fn slow_paths(&self) -> impl Iterator<Item = String> {
        let mut servers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (id, response) in &self.by_server {
            for text in &response.summary.slow_paths {
                servers.entry(text).or_default().push(id);
            }
        }
        servers.into_iter().map(|(text, ids)| format!("on {}, {text}", problems::list(&ids)))
    }

    /// One note for each activity of rebalancing, with the servers that have it.
    fn rebalancing(&self) -> impl Iterator<Item = String> {
        let mut activities: BTreeMap<&str, (Vec<&str>, Option<u64>)> = BTreeMap::new();
        for (id, response) in &self.by_server {
            if let Some(status) = &response.summary.rebalancing {
                let (ids, closed) = activities.entry(&status.text).or_default();
                ids.push(id);
                *closed = closed.iter().chain(&status.closed).copied().reduce(u64::saturating_add);
            }
        }
        activities.into_iter().map(|(text, (ids, closed))| {
            let progress = closed.map(|closed| format!(" ({closed} closed so far)")).unwrap_or_default();
            format!("on {}, {text}{progress}", problems::list(&ids))
        })
    }

    /// The id and the incarnation of each responding or departed process.
    fn incarnations<'a>(&'a self, departures: &'a [Departure]) -> impl Iterator<Item = (&'a str, u64)> {
        let running = self.by_server.iter().filter_map(|(id, it)| Some((&**id, it.summary.incarnation?)));
        running.chain(departures.iter().map(|it| (&*it.id, it.incarnation)))
    }

    /// Where an operator finds the status endpoint of a server.
    fn status_address(&self, summary: &Summary) -> Option<SocketAddr> {
        let (mut address, host) = (summary.status_address?, summary.address.ip());
        if address.ip().is_unspecified() {
            if address.is_ipv4() && host.is_ipv6() {
                return None;
            }
            address.set_ip(host);
        }
        let is_local = host == self.by_server[&self.requester].summary.address.ip() || host.is_loopback();
        (is_local || !address.ip().is_loopback()).then_some(address)
    }

    fn servers<'a>(&'a self, departures: &'a [Departure]) -> BTreeMap<&'a str, Server<'a>> {
        let mut all: BTreeMap<&str, Evidence<'_>> = BTreeMap::new();
        for (id, response) in &self.by_server {
            all.entry(id).or_default().response = Some(response);
            for linked in response.summary.linked.iter().flatten() {
                let evidence = all.entry(&linked.id).or_default();
                evidence.linked.get_or_insert(linked);
                evidence.is_established |= *id == self.requester || linked.age_ms >= SKEW_MS;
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
        for departure in departures {
            if let Some(evidence) = all.get_mut(departure.id.as_str()) {
                evidence.departure = Some(departure);
            }
        }
        let is_alone = self.by_server.len() == 1;
        let mut servers = BTreeMap::new();
        for (id, evidence) in all {
            servers.insert(id, Server { state: evidence.state(is_alone), evidence, links: Vec::new() });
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
    let departures = incidents::departures(&responses.by_server);
    let mut servers = responses.servers(&departures);
    let links: Vec<_> = servers.values().map(|it| responses.broken_links(it, &servers, now_ms)).collect();
    servers.values_mut().zip(links).for_each(|(server, links)| server.links = links);
    // Without its links, a server cannot count the others.
    let is_draining = responses.by_server[&responses.requester].summary.phase == Phase::Draining;
    let missing = if is_draining { Vec::new() } else { missing::find(&servers, &departures, now_ms) };
    let problems = problems::find(&responses.requester, &servers, &departures, &missing, now_ms);
    let missing = missing.into_iter().map(|departure| departure.id.clone()).collect();
    let report = |(id, server): (&str, _)| server_report(id, server, responses, now_ms);
    let servers: Vec<ServerReport> = servers.into_iter().map(report).collect();
    let running = servers.iter().filter(|server| server.state != ServerState::Ended.name());
    let placements = running.map(|it| Placement {
        id: &it.id,
        address: &it.address,
        domain: it.failure_domain.as_deref(),
        is_reachable: it.state != ServerState::Unreachable.name(),
    });
    let has_replay = responses.by_server.values().any(|it| it.summary.has_replay());
    let Domains { groups, for_replay, notes } = group_by_domain(&placements.collect::<Vec<_>>(), has_replay);
    let mut report = ClusterReport {
        cluster: cluster.to_owned(),
        node: responses.requester.clone(),
        time_unix_ms: now_ms,
        healthy: problems.is_empty(),
        problems,
        servers,
        missing,
        incidents: incidents::list(&departures, &responses.by_server, now_ms),
        incomplete_causes: causes::list(
            &responses.by_server.iter().map(|(id, it)| (&**id, &*it.summary.incomplete_causes)).collect(),
            &causes::names(responses.incarnations(&departures)),
            now_ms,
        ),
        outcomes: total(responses.by_server.values().map(|response| &response.summary), now_ms),
        domains: groups,
        notes: notes.into_iter().chain(responses.slow_paths()).chain(responses.rebalancing()).collect(),
        assessment: None,
    };
    let findings = Findings {
        report: &report,
        responses: &responses.by_server,
        departures: &departures,
        lacks_domains: are_too_few(for_replay),
    };
    report.assessment = Some(findings.assess());
    report
}

fn outcomes(Summary { metrics, delivery, .. }: &Summary, now_ms: u64) -> Outcomes {
    let [lost, dropped, incomplete] = delivery.ages_ms.map(|age_ms| Some(now_ms.saturating_sub(age_ms?)));
    Outcomes {
        lost: metrics.lost,
        dropped: metrics.dropped,
        replays: delivery.replays.clone(),
        last_lost_unix_ms: lost,
        last_dropped_unix_ms: dropped,
        last_incomplete_unix_ms: incomplete,
    }
}

fn total<'a>(summaries: impl Iterator<Item = &'a Summary>, now_ms: u64) -> Outcomes {
    let mut total = Outcomes::default();
    let mut at_both_ends = 0;
    for summary in summaries {
        let own = outcomes(summary, now_ms);
        let shared = summary.delivery.lost_at_both_ends;
        total.lost = total.lost.saturating_add(own.lost.saturating_sub(shared));
        at_both_ends = shared.saturating_add(at_both_ends);
        total.dropped = total.dropped.saturating_add(own.dropped);
        for (verdict, count) in own.replays {
            let sum = total.replays.entry(verdict).or_default();
            *sum = sum.saturating_add(count);
        }
        total.last_lost_unix_ms = total.last_lost_unix_ms.max(own.last_lost_unix_ms);
        total.last_dropped_unix_ms = total.last_dropped_unix_ms.max(own.last_dropped_unix_ms);
        total.last_incomplete_unix_ms = total.last_incomplete_unix_ms.max(own.last_incomplete_unix_ms);
    }
    // A sender may not have responded.
    total.lost = total.lost.max(at_both_ends);
    total
}

fn server_report(
    id: &str,
    Server { state, evidence, links }: Server<'_>,
    responses: &Responses,
    now_ms: u64,
) -> ServerReport {
    let (summary, linked) = (evidence.response.map(|response| &response.summary), evidence.linked);
    let address = (summary.map(|it| it.address))
        .or(linked.map(|it| it.address))
        .or(evidence.unlinked.first().map(|it| it.address));
    let (clients, rooms) = summary
        .map(|it| (it.clients, it.rooms))
        .or(linked.map(|it| (it.clients, it.rooms)))
        .or(responses.gossiped.get(id).map(|it| (it.clients, it.rooms)))
        .filter(|_| state != ServerState::Ended)
        .unwrap_or_default();
    let last_domain = || {
        responses
            .domains
            .get(id)
            .or_else(|| evidence.unlinked.iter().find_map(|it| it.failure_domain.as_ref()))
    };
    ServerReport {
        id: id.to_owned(),
        address: address.as_ref().map(SocketAddr::to_string).unwrap_or_default(),
        status_address: summary.and_then(|it| responses.status_address(it)).map(|it| it.to_string()),
        failure_domain: summary.map_or_else(last_domain, |it| it.failure_domain.as_ref()).cloned(),
        state: state.name().to_owned(),
        version: summary.map(|it| &it.version).or(linked.map(|it| &it.version)).cloned(),
        why_not_ready: summary.and_then(|it| it.not_ready.clone()).map(|(why, _)| why),
        relayed_by: evidence.response.and_then(|response| response.relayed_by.clone()),
        clients,
        rooms,
        metrics: summary.map(|it| it.metrics),
        outcomes: summary.map(|it| outcomes(it, now_ms)).filter(|it| *it != Outcomes::default()),
        links,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_status_address_is_reported_if_it_is_reachable_from_the_requester() {
        let response = |address: &str, status: &str| {
            let summary = json!({
                "address": address, "status_address": status, "version": "1.0.0", "phase": "running", "clients": 0, "rooms": 0,
                "metrics": {}, "unlinked": [],
            });
            Response { summary: serde_json::from_value(summary).unwrap(), relayed_by: None }
        };
        let by_server = [("a".to_owned(), response("10.0.0.1:1", "127.0.0.1:9001"))].into();
        let responses =
            Responses { requester: "a".into(), by_server, gossiped: [].into(), domains: [].into() };
        for (address, status, expected) in [
            ("10.0.0.2:1", "0.0.0.0:9001", Some("10.0.0.2:9001")),
            ("[fd00::2]:1", "[::]:9001", Some("[fd00::2]:9001")),
            ("[fd00::2]:1", "0.0.0.0:9001", None),
            ("10.0.0.2:1", "10.1.0.2:9001", Some("10.1.0.2:9001")),
            ("10.0.0.1:2", "127.0.0.1:9002", Some("127.0.0.1:9002")),
            ("10.0.0.2:1", "127.0.0.1:9001", None),
        ] {
            let reported = responses.status_address(&response(address, status).summary);
            assert_eq!(reported.map(|it| it.to_string()).as_deref(), expected);
        }
    }
}
