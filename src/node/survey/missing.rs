//! Finds the crashed servers that no other one has replaced (pure).
//!
//! Nobody configures the size of a cluster, so this goes through the recent starts and ends in their order. Each end vacates a place, and a
//! start takes the place that was vacated last. A crashed server is missing while its place is vacant, until its departure is forgotten.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::evidence::{Server, ServerState};
use super::incidents::{EARLY_CRASH_MS, has_crashed, is_early_crash, start_age_ms};
use crate::gossip::departures::{Departure, SKEW_MS};

/// In a rollout, a new server starts at most this long before the old one leaves.
const OVERLAP_MS: u64 = 300_000;
/// An old server that crashes this soon after an addition was about to be replaced by it, as when it hangs in a rollout.
const SURGE_MS: u64 = 120_000;

/// The time from the first known start of a server id to its last end. A restart under the same id is no event.
#[derive(Default)]
struct Life<'a> {
    /// `None` if it is not known.
    start_age_ms: Option<u64>,
    end: Option<&'a Departure>,
    /// Whether an incarnation has done more than to crash soon after its start.
    has_served: bool,
}

/// The last departure of each missing server, sorted by id.
pub(super) fn find<'a>(
    servers: &BTreeMap<&'a str, Server<'_>>,
    departures: &'a [Departure],
    now_ms: u64,
) -> Vec<&'a Departure> {
    let lives = lives(servers, departures, now_ms);
    let starts = lives.iter().filter_map(|(id, life)| Some((life.start_age_ms?, *id, None)));
    let ends = lives.iter().filter_map(|(id, life)| Some((life.end?.age_ms, *id, life.end)));
    let mut events: Vec<_> = starts.chain(ends).collect();
    events.sort_by_key(|(age_ms, _, end)| (Reverse(*age_ms), end.is_some()));
    let cluster_age_ms = events.first().map_or(0, |(age_ms, ..)| *age_ms);

    // A place is `None` if its server has ended on purpose.
    let mut places: Vec<Option<&Departure>> = Vec::new();
    // The servers that have found no vacant place, with the age of their start.
    let mut additions: Vec<(&str, u64)> = Vec::new();
    for (age_ms, id, end) in events {
        let Some(end) = end else {
            if places.pop().is_none() {
                additions.push((id, age_ms));
            }
            continue;
        };
        let own_addition = additions.extract_if(.., |(other, _)| *other == id).next();
        if has_crashed(end) && !end.was_leaving {
            // The new servers of a bad release, beside the old ones. The cluster does not miss them after a rollback.
            let is_extra = !lives[id].has_served
                && own_addition.is_some_and(|(_, start_ms)| cluster_age_ms - start_ms >= EARLY_CRASH_MS);
            let is_old = own_addition.is_none_or(|(_, start_ms)| start_ms - age_ms >= OVERLAP_MS);
            let is_surge = |(_, start_ms): &mut (&str, u64)| {
                is_old && *start_ms - age_ms < SURGE_MS && cluster_age_ms - *start_ms >= OVERLAP_MS
            };
            if !is_extra && additions.pop_if(is_surge).is_none() {
                places.push(Some(end));
            }
        } else {
            let has_successor = places.iter().all(Option::is_none)
                && additions.pop_if(|(_, start_ms)| *start_ms - age_ms < OVERLAP_MS).is_some();
            if !has_successor {
                places.push(None);
            }
        }
    }
    let mut missing: Vec<&Departure> = places.into_iter().flatten().collect();
    missing.sort_by_key(|departure| &departure.id);
    missing
}

fn lives<'a>(
    servers: &BTreeMap<&'a str, Server<'_>>,
    departures: &'a [Departure],
    now_ms: u64,
) -> BTreeMap<&'a str, Life<'a>> {
    // Ages from different responses must not put a quick replacement before its crash.
    let latest = |start_age_ms: u64| start_age_ms.saturating_sub(SKEW_MS);
    let mut lives: BTreeMap<&str, Life<'_>> = BTreeMap::new();
    for departure in departures {
        let life = lives.entry(&departure.id).or_default();
        life.start_age_ms.get_or_insert(latest(start_age_ms(departure, now_ms)).max(departure.age_ms));
        life.end = departure.restart_age_ms.is_none().then_some(departure);
        life.has_served |= !is_early_crash(departure, now_ms);
    }
    for (id, Server { evidence, .. }) in servers.iter().filter(|(_, it)| it.state != ServerState::Ended) {
        let life = lives.entry(id).or_default();
        life.end = None;
        if evidence.response.is_some() || evidence.linked.is_some() {
            // It has started before the ends that it has seen itself.
            let seen = evidence.response.into_iter().flat_map(|it| &it.summary.departures);
            let start_age_ms = seen.map(|it| it.age_ms).fold(latest(evidence.age_ms()), u64::max);
            life.start_age_ms = life.start_age_ms.max(Some(start_age_ms));
        }
    }
    lives
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::node::survey::ClusterReport;
    use crate::node::survey::assemble::{Responses, assemble};
    use crate::node::survey::evidence::Response;

    const NOW_MS: u64 = 100_000_000;

    /// The report after events that are 20 s apart: `+a` starts a server, `-a` drains it, `!a` kills it, `~a` kills it during its shutdown,
    /// `.` does nothing, and `|` waits for an hour.
    fn report_after(events: &str) -> ClusterReport {
        let (mut running, mut departures, mut age_ms) = (Vec::new(), Vec::new(), 0);
        let pause_ms = |event: &str| if event == "|" { 3_600_000 } else { 20_000 };
        events.split(' ').for_each(|event| age_ms += pause_ms(event));
        for event in events.split(' ') {
            match event.split_at(1) {
                ("+", id) => running.push((id, age_ms)),
                (sign @ ("-" | "!" | "~"), id) => {
                    let (_, start_ms) = running.extract_if(.., |it| it.0 == id).next().unwrap();
                    departures.push((age_ms, json!({
                        "id": id, "incarnation": (NOW_MS - start_ms) * 1000, "age_ms": age_ms, "was_leaving": sign == "~",
                        "end": if sign == "-" { "drained" } else { "vanished" },
                    })));
                }
                _ => {}
            }
            age_ms -= pause_ms(event);
        }
        let link = |(id, _): &(&str, u64)| {
            json!({
                "id": id, "address": "10.0.0.1:1", "version": "0.10.0", "can_answer": true, "is_leaving": false, "age_ms": 0,
                "silence_ms": 0, "clients": 0, "rooms": 0,
            })
        };
        let linked = Vec::from_iter(running.iter().map(link));
        let response = |&(id, uptime_ms): &(&str, u64)| {
            let seen: Vec<_> = departures.iter().filter(|it| it.0 < uptime_ms).map(|it| &it.1).collect();
            let summary = json!({
                "address": "10.0.0.1:1", "version": "0.10.0", "phase": "running", "clients": 0, "rooms": 0, "unlinked": [],
                "metrics": { "uptime_ms": uptime_ms }, "incarnation": (NOW_MS - uptime_ms) * 1000, "departures": seen,
                "linked": linked,
            });
            (id.to_owned(), Response { summary: serde_json::from_value(summary).unwrap(), relayed_by: None })
        };
        let by_server = running.iter().map(response).collect();
        let responses =
            Responses { requester: "a".into(), by_server, gossiped: [].into(), domains: [].into() };
        assemble("chat", &responses, NOW_MS)
    }

    #[test]
    fn only_a_crash_without_a_replacement_leaves_a_server_missing() {
        for (events, missing) in [
            ("!b", "b"),
            ("!b !c", "b c"),
            ("!b +b", ""),
            ("!b +x", ""),
            ("!b !c +b", "c"),
            ("!b +x !x", "x"),
            ("!b +b !b", "b"),
            // Deliberate ends, also if they take too long.
            ("-b -c", ""),
            ("-b +b", ""),
            ("~b", ""),
            ("+x ~b", ""),
            ("!b +x -x", ""),
            ("!b +b -b", ""),
            ("-c !b +x", ""),
            // A rollout starts the replacement first.
            ("+x !b", ""),
            ("+x !b !c", "c"),
            ("+x . . . . . . !b", "b"),
            // The restart of another server replaces nobody.
            ("-c +c !b", "b"),
            ("-c !b +c", "b"),
            ("!b -c +c", "b"),
            ("!b -c +x", "b"),
            // A bad release counts only once it has displaced an old server.
            ("+x !x +x !x +x !x", ""),
            ("+x +y -b -c +z !z", ""),
            ("-b +x !x", "x"),
            ("+x -b !x", "x"),
            ("+x . . . !x", "x"),
        ] {
            assert_eq!(report_after(&format!("+a +b +c | {events}")).missing.join(" "), missing, "{events}");
        }
        assert_eq!(report_after("+a +b +c !c").missing, ["c"], "in a new cluster");
        assert_eq!(report_after("+b . . . +a +c !b").missing, ["b"], "in one that has grown slowly");
    }

    #[test]
    fn a_missing_server_becomes_a_problem_of_its_own_when_its_crash_is_old() {
        for (events, kind, headline) in
            [("!b", "crashed", "1 server crashed"), ("!b . . .", "missing", "1 server missing")]
        {
            let report = report_after(&format!("+a +b | {events}"));
            let [problem] = &report.problems[..] else { panic!("{report:?}") };
            assert_eq!((&*problem.kind, problem.servers.concat()), (kind, "b".into()));
            let answers = report.assessment.unwrap();
            assert_eq!(answers.headline, headline);
            assert_eq!(answers.failures.concat().matches("1 server instead of 2").count(), 1, "{answers:?}");
            assert!(answers.actions[0].starts_with("Restart or replace b."), "{answers:?}");
        }
    }
}
