//! Derives the cluster's problems from the survey responses, and formats their messages (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::evidence::{Server, State};
use super::report::Problem;
use super::summary::{Phase, Summary};

/// A frame that has waited this long on a working link is a problem.
const BACKLOG_MS: u64 = 5_000;
/// Message memory usage at or above this percentage is a problem.
const FULL_PERCENT: u64 = 80;
/// The maximum number of names in a message.
const MAX_NAMES: usize = 5;

type Servers<'a> = BTreeMap<&'a str, Server<'a>>;

/// Collects problems.
struct Found {
    now_ms: u64,
    problems: Vec<Problem>,
}

impl Found {
    fn add(&mut self, kind: &str, servers: &[&str], age_ms: u64, message: String) {
        self.problems.push(Problem {
            kind: kind.to_owned(),
            servers: servers.iter().map(ToString::to_string).collect(),
            message,
            since_unix_ms: self.now_ms.saturating_sub(age_ms),
        });
    }
}

/// The problems, the most serious first. Their number is at most linear in the number of servers.
pub(super) fn find(requester: &str, servers: &Servers<'_>, now_ms: u64) -> Vec<Problem> {
    let mut found = Found { now_ms, problems: Vec::new() };
    let responders: Vec<(&str, &Summary)> =
        servers.iter().filter_map(|(id, it)| Some((*id, &it.evidence.response?.summary))).collect();
    if responders.iter().any(|(id, summary)| *id == requester && summary.phase == Phase::Draining) {
        found.add(
            "not_ready",
            &[requester],
            0,
            format!("{requester} is shutting down and cannot see the cluster: ask another server"),
        );
        return found.problems;
    }
    unreachable(servers, &mut found);
    links_down(servers, &mut found);
    no_answer(servers, &mut found);
    seeds(&responders, &mut found);
    for (id, summary) in responders.iter().filter(|(id, _)| servers[id].state == State::NotReady) {
        if let Some((why, age_ms)) = &summary.not_ready {
            found.add("not_ready", &[id], *age_ms, format!("{id} is not ready: {why}"));
        }
    }
    losses(&responders, &mut found);
    backlogs(&responders, &mut found);
    found.problems
}

/// Carries each ongoing problem's start time over from `before`. Some start times are only known from earlier reports.
pub(super) fn keep_start_times(problems: &mut [Problem], before: &[Problem]) {
    for problem in problems {
        if let Some(same) = before.iter().find(|it| it.kind == problem.kind && it.servers == problem.servers)
        {
            problem.since_unix_ms = same.since_unix_ms;
        }
    }
}

fn unreachable(servers: &Servers<'_>, found: &mut Found) {
    let cut_off = in_state(servers, |state| state == State::Unreachable);
    // A server became unreachable when the last link to it was lost.
    let age_ms = |id: &&str| servers[id].evidence.unlinked.iter().map(|it| it.age_ms).min();
    if let Some(age_ms) = cut_off.iter().filter_map(age_ms).max() {
        let reachable = in_state(servers, |state| state.is_serving() || state == State::Starting);
        let from = if reachable.is_empty() { String::new() } else { format!(" from {}", list(&reachable)) };
        let message = format!(
            "{} cannot be reached{from}: the network is split, or a process is stalled, or a machine has failed",
            list(&cut_off)
        );
        found.add("unreachable", &cut_off, age_ms, message);
    }
}

/// Each broken link appears in one problem. The server with the most broken links comes first, because it is the likely cause.
fn links_down(servers: &Servers<'_>, found: &mut Found) {
    let mut broken: BTreeMap<&str, BTreeMap<&str, u64>> = BTreeMap::new();
    for (id, server) in servers.iter().filter(|(_, server)| server.state.is_serving()) {
        for link in server.links.iter().filter(|link| link.state != "connecting") {
            if servers.get(link.peer.as_str()).is_some_and(|peer| peer.state.is_serving()) {
                for (one, other) in [(*id, link.peer.as_str()), (link.peer.as_str(), *id)] {
                    let age_ms = broken.entry(one).or_default().entry(other).or_default();
                    *age_ms = found.now_ms.saturating_sub(link.since_unix_ms).max(*age_ms);
                }
            }
        }
    }
    while let Some(id) = broken.iter().rev().max_by_key(|(_, peers)| peers.len()).map(|(id, _)| *id)
        && let Some(peers) = broken.remove(id)
        && let Some(age_ms) = peers.values().max()
    {
        broken.values_mut().for_each(|others| _ = others.remove(id));
        let named: Vec<&str> = std::iter::once(id).chain(peers.keys().copied()).collect();
        let message = format!(
            "{id} has no link to {}: their clients do not get each other's messages",
            list(&named[1..])
        );
        found.add("link_down", &named, *age_ms, message);
    }
}

fn no_answer(servers: &Servers<'_>, found: &mut Found) {
    let silent = in_state(servers, |state| state == State::NoAnswer);
    if let Some(age_ms) =
        silent.iter().filter_map(|id| servers[id].evidence.linked).map(|it| it.silence_ms).max()
    {
        let message = format!(
            "no answer from {}: a process is stalled or overloaded, or has just been cut off",
            list(&silent)
        );
        found.add("no_answer", &silent, age_ms, message);
    }
}

/// Reports seeds that may lead to another partition of the cluster.
fn seeds(responders: &[(&str, &Summary)], found: &mut Found) {
    let known: BTreeSet<SocketAddr> = responders.iter().map(|(_, summary)| summary.address).collect();
    let (mut ids, mut addresses, mut oldest) = (BTreeSet::new(), BTreeSet::new(), None);
    for (id, summary) in responders {
        let is_named = |address| summary.unlinked.iter().any(|it| it.address == address && it.id.is_some());
        for seed in summary.unlinked.iter().filter(|it| !known.contains(&it.address) && !is_named(it.address))
        {
            ids.insert(*id);
            addresses.insert(seed.address.to_string());
            oldest = oldest.max(Some((seed.age_ms, seed.error.as_deref().unwrap_or_default())));
        }
    }
    if let Some((age_ms, error)) = oldest {
        let (ids, addresses) = (Vec::from_iter(ids), Vec::from_iter(addresses.iter().map(String::as_str)));
        let message = format!(
            "{} cannot link to the seeds at {} ({error}): another part of the cluster may run there",
            list(&ids),
            list(&addresses)
        );
        found.add("seed", &ids, age_ms, message);
    }
}

fn losses(responders: &[(&str, &Summary)], found: &mut Found) {
    let affected = |series: fn(&Summary) -> Option<(u64, u64)>| {
        let (ids, ages): (Vec<&str>, Vec<u64>) =
            responders.iter().filter_map(|(id, summary)| Some((*id, series(summary)?.1))).unzip();
        Some((ages.into_iter().max()?, ids))
    };
    if let Some((age_ms, ids)) = affected(|summary| summary.losses) {
        found.add(
            "losses",
            &ids,
            age_ms,
            format!("messages to or from {} were lost in the last seconds", list(&ids)),
        );
    }
    if let Some((age_ms, ids)) = affected(|summary| summary.drops) {
        let message = format!(
            "{} dropped messages in the last seconds: they were too large or had another parser, or a client or Node.js was too slow",
            list(&ids)
        );
        found.add("drops", &ids, age_ms, message);
    }
}

fn backlogs(responders: &[(&str, &Summary)], found: &mut Found) {
    let mut senders: BTreeMap<&str, (Vec<&str>, u64)> = BTreeMap::new();
    for (id, summary) in responders {
        if let Some((peer, age_ms)) = summary.slowest.as_ref().filter(|(_, age_ms)| *age_ms >= BACKLOG_MS) {
            let (ids, oldest_ms) = senders.entry(peer).or_insert_with(|| (vec![peer], 0));
            ids.push(id);
            *oldest_ms = (*oldest_ms).max(*age_ms);
        }
    }
    for (peer, (ids, age_ms)) in senders {
        let message = format!("{peer} is {} s behind the messages of {}", age_ms / 1000, list(&ids[1..]));
        found.add("backlog", &ids, age_ms, message);
    }
    for (id, Summary { metrics, .. }) in responders {
        let percent = metrics.memory_bytes.saturating_mul(100) / metrics.memory_limit_bytes.max(1);
        if percent >= FULL_PERCENT {
            let message = format!(
                "{id} uses {percent} % of its memory for messages to other servers, and drops the oldest at the limit"
            );
            found.add("memory", &[id], 0, message);
        }
    }
}

fn in_state<'a>(servers: &Servers<'a>, is_wanted: impl Fn(State) -> bool) -> Vec<&'a str> {
    servers.iter().filter(|(_, server)| is_wanted(server.state)).map(|(id, _)| *id).collect()
}

/// Names for a sentence: "a", "a and b", "a, b, c, d and 7 more".
fn list(names: &[&str]) -> String {
    match names {
        [] => String::new(),
        [name] => (*name).to_owned(),
        [first @ .., last] if names.len() <= MAX_NAMES => format!("{} and {last}", first.join(", ")),
        _ => format!("{} and {} more", names[..MAX_NAMES - 1].join(", "), names.len() - (MAX_NAMES - 1)),
    }
}
