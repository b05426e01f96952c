//! Whether clients are affected (pure).

use super::{Findings, count, has_live_losses, has_reloads, ids, ids_in, is_recent};
use crate::engine::stats::causes::{INHERITED, SAME_EVENT_MS};
use crate::node::survey::evidence::ServerState;
use crate::node::survey::problems::list;
use crate::node::survey::summary::{Phase, Summary};
use crate::peers::close::ExitKind;

/// A partition gives rise to many causes at once. These explain the others, the best first.
const ROOT_CAUSES: [&str; 5] = ["stall", "fenced", "cut_off", "split", "silent"];

/// The known effects, followed by the limits of the report's knowledge.
pub(super) fn describe(findings: &Findings<'_>) -> Vec<String> {
    if findings.responses.get(&findings.report.node).is_some_and(|it| it.summary.phase == Phase::Draining) {
        return vec!["Unknown: this server has closed its links.".to_owned()];
    }
    let mut sentences = Vec::from_iter(reloads(findings));
    sentences.extend(effects(findings));
    let waiting = total(findings, |it| it.impact.waiting_clients);
    if waiting > 0 {
        sentences.push(format!("The verdict is still pending for {}.", count(waiting, "client")));
    }
    if !findings.summaries().any(has_reloads) && findings.summaries().any(Summary::has_replay) {
        sentences.push("No responding server has told a client to reload in the last 10 minutes.".to_owned());
    }
    sentences.extend(cause(findings));
    sentences.extend(unknowns(findings));
    sentences
}

fn reloads(findings: &Findings<'_>) -> Option<String> {
    let servers = findings.responders(has_reloads);
    let last_ms = findings.report.outcomes.last_incomplete_unix_ms.filter(|_| !servers.is_empty())?;
    let seconds = findings.report.time_unix_ms.saturating_sub(last_ms) / 1000;
    Some(format!("Clients on {} were told to reload, most recently {seconds} s ago.", list(&servers)))
}

/// The main cause of the newest event.
fn cause(findings: &Findings<'_>) -> Option<String> {
    let causes = &findings.report.incomplete_causes;
    let newest_ms = causes.first()?.time_unix_ms;
    let rank = |kind: &str| ROOT_CAUSES.iter().position(|root| *root == kind).unwrap_or(ROOT_CAUSES.len());
    let same_event = causes.iter().filter(|it| newest_ms.abs_diff(it.time_unix_ms) < SAME_EVENT_MS);
    let cause = same_event.min_by_key(|it| (rank(&it.kind), it.kind == INHERITED))?;
    Some(format!("Replays can be incomplete because {}.", cause.message))
}

fn effects(findings: &Findings<'_>) -> Vec<String> {
    let with_problem = |kinds: &[&str]| {
        let problems = findings.report.problems.iter().filter(|it| kinds.contains(&it.kind.as_str()));
        let mut servers: Vec<&str> = problems.flat_map(ids_in).collect();
        servers.sort_unstable();
        servers.dedup();
        servers
    };
    let has_drops = |summary: &Summary| {
        let [_, dropped_ms, _] = summary.delivery.ages_ms;
        is_recent(dropped_ms)
    };
    sentences([
        ("Flushes fail on", with_problem(&["fenced"]), ", and clients that return there have to reload"),
        ("Clients on", with_problem(&["link_down"]), " do not get all of each other's messages"),
        ("Any clients on", with_problem(&["crashed"]), " were disconnected"),
        (
            "Clients of the conflicting keys on",
            with_problem(&["key_conflict"]),
            " have lost their unsaved changes",
        ),
        ("Clients on", with_problem(&["not_ready"]), " may not be served"),
        ("Messages can be late on", with_problem(&["blocked", "backlog"]), ""),
        ("Messages to or from", findings.responders(has_live_losses), " were lost in the last 10 minutes"),
        ("Messages were dropped on", findings.responders(has_drops), " in the last 10 minutes"),
    ])
}

fn unknowns(findings: &Findings<'_>) -> Vec<String> {
    let mut unknowns = sentences([
        (
            "Unknown: clients that are still on",
            ids(&findings.servers(ServerState::Unreachable)),
            ". If the network is split, the clients of each side miss the other side's messages",
        ),
        ("Unknown: the clients on", ids(&findings.servers(ServerState::NoAnswer)), " (no answer)"),
        (
            "Unknown: the clients on",
            ids(&findings.servers(ServerState::TooOld)),
            " (built without the feature `status`)",
        ),
        (
            "Replay is off on",
            findings.responders(|it| !it.has_replay()),
            ", so it is unknown whether reconnecting clients have missed messages",
        ),
    ]);
    if findings.problem("seed").is_some() {
        unknowns.push("Unknown: the clients of any servers that have not been found.".to_owned());
    }
    let is_disrupted = !findings.report.healthy
        || findings.departures.iter().any(|departure| departure.end != ExitKind::Drained)
        || findings.summaries().any(has_live_losses);
    let plain =
        total(findings, |it| it.impact.replay_clients.map_or(0, |replay| it.clients.saturating_sub(replay)));
    if is_disrupted && plain > 0 {
        unknowns.push(format!("Unknown: whether {} without replay missed messages.", count(plain, "client")));
    }
    unknowns
}

/// A sentence around each list of servers that is not empty.
fn sentences<const N: usize>(parts: [(&str, Vec<&str>, &str); N]) -> Vec<String> {
    let parts = parts.into_iter().filter(|(_, servers, _)| !servers.is_empty());
    parts.map(|(before, servers, after)| format!("{before} {}{after}.", list(&servers))).collect()
}

fn total(findings: &Findings<'_>, get: fn(&Summary) -> u64) -> u64 {
    findings.summaries().map(get).fold(0, u64::saturating_add)
}
