//! Derives the cluster's problems from the survey responses, and formats their messages (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::evidence::{STARTING_MS, Server, ServerState};
use super::incidents::has_crashed;
use super::report::{BrokenLink, Problem};
use super::summary::{BLOCKED_TIME, Phase, Summary};
use crate::gossip::departures::{Departure, REMEMBERED_MS};
use crate::gossip::table::Unlinked;
use crate::peers::LinkError;
use crate::peers::close::ExitKind;

/// For this long, a crash is a problem, also if the server has restarted. After that, only a missing server is.
const CRASH_MS: u64 = 60_000;
/// For this long after a server has said goodbye, the seeds on its machine may be silent. The machine may be rebooting, and Linux refuses
/// too few packets to show that all ports of a range are closed.
const SEED_RESTART_MS: u64 = 300_000;
/// Two running servers restore their link within this time.
const RELINK_MS: u64 = 1_500;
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
pub(super) fn find(
    requester: &str,
    servers: &Servers<'_>,
    departures: &[Departure],
    missing: &[&Departure],
    now_ms: u64,
) -> Vec<Problem> {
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
    fenced(&responders, &mut found);
    crashed(departures, &mut found);
    unreachable(servers, &mut found);
    links_down(servers, &mut found);
    no_answer(servers, &mut found);
    wrong_seeds(&responders, &mut found);
    seeds(servers, &responders, departures, &mut found);
    for (id, summary) in responders.iter().filter(|(id, _)| servers[id].state == ServerState::NotReady) {
        if let Some((why, age_ms)) = &summary.not_ready {
            found.add("not_ready", &[id], *age_ms, format!("{id} is not ready: {why}"));
        }
    }
    for (id, summary) in responders.iter().filter(|(id, _)| servers[id].state == ServerState::Ready) {
        // Applications do synchronous work when they start.
        if u128::from(summary.blocked_ms) >= BLOCKED_TIME.as_millis()
            && summary.metrics.uptime_ms >= STARTING_MS
        {
            found.add("blocked", &[id], summary.blocked_ms, format!("the event loop of {id} is blocked"));
        }
    }
    key_conflicts(&responders, &mut found);
    still_missing(servers, missing, &mut found);
    keys(servers, &responders, &mut found);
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

fn fenced(responders: &[(&str, &Summary)], found: &mut Found) {
    let ids: Vec<&str> = responders.iter().filter(|(_, it)| it.is_fenced).map(|(id, _)| *id).collect();
    if !ids.is_empty() {
        let message = format!(
            "the failure domain of {} is cut off from all others and fenced, so flushes fail and returning clients are told `lost`: \
             restore the network or, if the others are really gone, start a server in another domain, or stop all servers of this one \
             and then start them",
            list(&ids)
        );
        found.add("fenced", &ids, 0, message);
    }
}

fn crashed(departures: &[Departure], found: &mut Found) {
    let crashes = departures.iter().filter(|it| has_crashed(it) && it.age_ms < CRASH_MS);
    let (mut ids, ages): (Vec<&str>, Vec<u64>) = crashes.map(|it| (it.id.as_str(), it.age_ms)).unzip();
    ids.dedup();
    if let Some(age_ms) = ages.into_iter().max() {
        found.add("crashed", &ids, age_ms, format!("{} crashed, and ended without draining", list(&ids)));
    }
}

/// Follows the problem `crashed`.
fn still_missing(servers: &Servers<'_>, missing: &[&Departure], found: &mut Found) {
    if let Some(age_ms @ CRASH_MS..) = missing.iter().map(|it| it.age_ms).max() {
        let ids: Vec<&str> = missing.iter().map(|it| it.id.as_str()).collect();
        let running = in_state(servers, |state| state != ServerState::Ended).len();
        found.add("missing", &ids, age_ms, describe_missing(&ids, running));
    }
}

pub(super) fn describe_missing(ids: &[&str], running: usize) -> String {
    format!(
        "{} {} not been replaced after a crash, so the cluster has {} instead of {}",
        list(ids),
        if ids.len() == 1 { "has" } else { "have" },
        count(running as u64, "server"),
        running + ids.len()
    )
}

fn unreachable(servers: &Servers<'_>, found: &mut Found) {
    let cut_off = in_state(servers, |state| state == ServerState::Unreachable);
    // A server became unreachable when the last link to it was lost.
    let age_ms = |id: &&str| servers[id].evidence.unlinked.iter().map(|it| it.age_ms).min();
    if let Some(age_ms) = cut_off.iter().filter_map(age_ms).max() {
        let reachable = in_state(servers, |state| state.is_serving() || state == ServerState::Starting);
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
    let needs_links = |server: &Server<'_>| server.state.is_serving() && !server.evidence.has_just_changed();
    // After a stall, a link is silent or has just gone down, at least for the server that has stalled.
    let now_ms = found.now_ms;
    let is_broken = |link: &BrokenLink| {
        !matches!(&*link.state, "connecting" | "silent")
            && now_ms.saturating_sub(link.since_unix_ms) >= RELINK_MS
    };
    for (id, server) in servers.iter().filter(|(_, server)| needs_links(server)) {
        for link in server.links.iter().filter(|link| is_broken(link)) {
            let agrees = |other: &Server<'_>| {
                other.evidence.response.is_none()
                    || other.links.iter().any(|it| it.peer == *id && is_broken(it))
            };
            if servers.get(link.peer.as_str()).is_some_and(|other| needs_links(other) && agrees(other)) {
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
    let silent = in_state(servers, |state| state == ServerState::NoAnswer);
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

/// Reports seeds with which each new server forms its own cluster.
fn wrong_seeds(responders: &[(&str, &Summary)], found: &mut Found) {
    let (ids, errors): (Vec<&str>, Vec<_>) = responders
        .iter()
        .filter_map(|(id, it)| Some((*id, (it.metrics.uptime_ms, it.seed_error.as_deref()?))))
        .unzip();
    if let Some((age_ms, error)) = errors.into_iter().max() {
        let message = format!(
            "{} cannot discover other servers, because {error}: check ROOMCAST_SEEDS, which on Kubernetes must name a headless Service \
             that selects these pods",
            list(&ids)
        );
        found.add("seed", &ids, age_ms, message);
    }
}

/// Reports seeds that may lead to another partition of the cluster.
fn seeds(
    servers: &Servers<'_>,
    responders: &[(&str, &Summary)],
    departures: &[Departure],
    found: &mut Found,
) {
    let linked = servers.values().filter_map(|server| Some(server.evidence.linked?.address));
    let known: BTreeSet<SocketAddr> =
        responders.iter().map(|(_, summary)| summary.address).chain(linked).collect();
    let has_left = departures.iter().filter(|it| it.end > ExitKind::Vanished && it.age_ms < SEED_RESTART_MS);
    let vacated: BTreeSet<SocketAddr> = has_left.filter_map(|it| it.address).collect();
    let vacated_hosts: BTreeSet<IpAddr> = vacated.iter().map(SocketAddr::ip).collect();
    let silences = [LinkError::Lost(String::new()), LinkError::Left].map(|error| error.to_string());
    let is_silence = |error: &str| silences.iter().any(|silence| error.starts_with(silence));
    let is_explained = |seed: &Unlinked, own_host: IpAddr| {
        let host = seed.address.ip();
        let is_vacated = vacated.contains(&seed.address) || host != own_host && vacated_hosts.contains(&host);
        known.contains(&seed.address) || is_vacated && seed.error.as_deref().is_none_or(is_silence)
    };
    let (mut ids, mut addresses, mut oldest) = (BTreeSet::new(), BTreeSet::new(), None);
    // A server that leaves no longer dials its seeds.
    for (id, summary) in
        responders.iter().filter(|(id, _)| servers[id].state != ServerState::Leaving || responders.len() == 1)
    {
        let is_named = |address| summary.unlinked.iter().any(|it| it.address == address && it.id.is_some());
        let own_host = summary.address.ip();
        for seed in summary.unlinked.iter().filter(|it| !is_explained(it, own_host) && !is_named(it.address))
        {
            ids.insert(*id);
            addresses.insert(seed.address.to_string());
            oldest = oldest.max(Some((seed.age_ms, seed.error.as_deref().unwrap_or_default())));
        }
    }
    if let Some((age_ms, error)) = oldest {
        let (ids, addresses) = (Vec::from_iter(ids), Vec::from_iter(addresses.iter().map(String::as_str)));
        let cause =
            if is_silence(error) { ", behind a firewall or network policy that drops UDP" } else { "" };
        let message = format!(
            "{} cannot link to the seeds at {} ({error}): another part of the cluster may run there{cause}",
            list(&ids),
            list(&addresses)
        );
        found.add("seed", &ids, age_ms, message);
    }
}

fn key_conflicts(responders: &[(&str, &Summary)], found: &mut Found) {
    let recent_age_ms =
        |summary: &Summary| summary.key_conflict_age_ms.filter(|age_ms| *age_ms < REMEMBERED_MS);
    let (ids, ages): (Vec<&str>, Vec<u64>) =
        responders.iter().filter_map(|(id, summary)| Some((*id, recent_age_ms(summary)?))).unzip();
    if let Some(age_ms) = ages.into_iter().max() {
        let message = format!(
            "{} lost unsaved state in the last 10 minutes, because another process held the same key",
            list(&ids)
        );
        found.add("key_conflict", &ids, age_ms, message);
    }
}

/// Reports servers with clients that do not route by key, although others in their language do.
fn keys(servers: &Servers<'_>, responders: &[(&str, &Summary)], found: &mut Found) {
    let routes =
        |language: &String| responders.iter().any(|(_, it)| it.key_routing == Some((language.clone(), true)));
    let ignores_keys = |(id, summary): &&(&str, &Summary)| {
        servers[id].state == ServerState::Ready
            && summary.clients > 0
            && matches!(&summary.key_routing, Some((language, false)) if routes(language))
    };
    let ids: Vec<&str> = responders.iter().filter(ignores_keys).map(|(id, _)| *id).collect();
    if !ids.is_empty() {
        let message = format!(
            "clients of {} are not routed by key as on other servers, so they can get a second copy of a key's state",
            list(&ids)
        );
        found.add("keys", &ids, 0, message);
    }
}

fn losses(responders: &[(&str, &Summary)], found: &mut Found) {
    let affected = |series: fn(&Summary) -> Option<(u64, u64)>| {
        let (ids, ages): (Vec<&str>, Vec<u64>) =
            responders.iter().filter_map(|(id, summary)| Some((*id, series(summary)?.1))).unzip();
        Some((ages.into_iter().max()?, ids))
    };
    if let Some((age_ms, ids)) = affected(|summary| summary.losses) {
        let peers =
            responders.iter().flat_map(|(_, summary)| &summary.delivery.loss_peers).map(String::as_str);
        let silent: BTreeSet<&str> = peers.filter(|peer| !ids.contains(peer)).collect();
        // The servers that do not report the losses themselves come first, because they are the likely cause.
        let named: Vec<&str> = silent.into_iter().chain(ids).collect();
        let relation = if named.len() > 1 { "between" } else { "to or from" };
        found.add(
            "losses",
            &named,
            age_ms,
            format!("messages {relation} {} were lost in the last seconds", list(&named)),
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

fn in_state<'a>(servers: &Servers<'a>, is_wanted: impl Fn(ServerState) -> bool) -> Vec<&'a str> {
    servers.iter().filter(|(_, server)| is_wanted(server.state)).map(|(id, _)| *id).collect()
}

/// "1 server", "2 servers".
pub(super) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Names for a sentence: "a", "a and b", "a, b, c, d and 7 more".
pub(super) fn list(names: &[&str]) -> String {
    match names {
        [] => String::new(),
        [name] => (*name).to_owned(),
        [first @ .., last] if names.len() <= MAX_NAMES => format!("{} and {last}", first.join(", ")),
        _ => format!("{} and {} more", names[..MAX_NAMES - 1].join(", "), names.len() - (MAX_NAMES - 1)),
    }
}
