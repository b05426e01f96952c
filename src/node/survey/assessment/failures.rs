//! What has failed (pure).

use super::{Findings, count, ids, ids_in};
use crate::node::survey::evidence::ServerState;
use crate::node::survey::problems::{describe_missing, list};
use crate::node::survey::report::{DomainReport, Problem, ServerReport};

/// Further problems are only counted.
const MAX_PROBLEMS: usize = 3;

pub(super) fn headline(findings: &Findings<'_>) -> String {
    if findings.problem("unreachable").is_some() {
        return unreachable(findings);
    }
    let Some(problem) = findings.root_problems().next() else { return "No current failure".to_owned() };
    let same_kind = findings.root_problems().filter(|it| it.kind == problem.kind);
    let servers: Vec<&str> = same_kind.flat_map(ids_in).collect();
    let number = count(servers.len() as u64, "server");
    match problem.kind.as_str() {
        "crashed" => format!("{number} crashed"),
        "missing" => format!("{number} missing"),
        "key_conflict" => format!("Key state lost on {number}"),
        "fenced" => format!("{number} fenced"),
        "not_ready" => format!("{number} not ready"),
        "no_answer" => format!("No answer from {number}"),
        "keys" => format!("No routing by key on {number}"),
        "blocked" => format!("Blocked event loop on {number}"),
        "memory" => format!("Message memory nearly full on {number}"),
        "link_down" => "Partial partition".to_owned(),
        "seed" => "Servers may be missing from the cluster".to_owned(),
        "losses" => "Messages lost between servers".to_owned(),
        "drops" => "Messages dropped".to_owned(),
        "backlog" => "Messages delayed".to_owned(),
        _ => problem.message.clone(),
    }
}

pub(super) fn describe(findings: &Findings<'_>) -> Vec<String> {
    let mut problems = findings.root_problems();
    let mut sentences: Vec<String> = problems.by_ref().take(MAX_PROBLEMS).map(sentence).collect();
    if let more @ 1.. = problems.count() {
        sentences.push(format!("The report lists {}.", count(more as u64, "more problem")));
    }
    let missing = findings.missing();
    if !missing.is_empty() && findings.problem("missing").is_none() {
        let running = findings.report.servers.len() - findings.servers(ServerState::Ended).len();
        sentences.push(format!("{}.", describe_missing(&missing, running)));
    }
    let current = findings.problem("crashed").map(ids_in).unwrap_or_default();
    let mut earlier = findings.with_incident("crashed");
    earlier.retain(|id| !current.contains(id) && !missing.contains(id));
    for (ids, event) in [
        (earlier, "crashed in the last 10 minutes"),
        (findings.early_crashes(), "had run for less than a minute"),
        (findings.with_incident("stopped"), "stopped without draining in the last 10 minutes"),
        (findings.with_incident("refused"), "failed to join in the last 10 minutes"),
    ] {
        if !ids.is_empty() {
            sentences.push(format!("{} {event}.", list(&ids)));
        }
    }
    sentences
}

/// The named domains without a reachable server, and the other unreachable servers.
pub(super) fn unreachable_parts<'a>(findings: &'a Findings<'_>) -> (Vec<&'a str>, Vec<&'a str>) {
    let servers = findings.servers(ServerState::Unreachable);
    let is_lost = |domain: &&DomainReport| {
        domain.servers.iter().all(|id| servers.iter().any(|server| server.id == *id))
            && servers.iter().any(|server| server.failure_domain.as_ref() == Some(&domain.name))
    };
    let domains: Vec<&DomainReport> = findings.report.domains.iter().filter(is_lost).collect();
    let mut others = ids(&servers);
    others.retain(|id| !domains.iter().flat_map(|domain| &domain.servers).any(|member| member == id));
    (domains.iter().map(|domain| domain.name.as_str()).collect(), others)
}

fn unreachable(findings: &Findings<'_>) -> String {
    let (domains, others) = unreachable_parts(findings);
    let named = |noun: &str, names: &[&str]| {
        format!("{noun}{} {}", if names.len() == 1 { "" } else { "s" }, list(names))
    };
    let subject = match (domains.len(), others.len()) {
        (0, _) => named("Server", &others),
        (_, 0) => named("Domain", &domains),
        (_, more) => format!("{} and {}", named("Domain", &domains), count(more as u64, "other server")),
    };
    let verb = if domains.len() + others.len() == 1 { "is" } else { "are" };
    format!("{subject} {verb} unreachable ({})", size(&findings.servers(ServerState::Unreachable)))
}

fn size(servers: &[&ServerReport]) -> String {
    let number = count(servers.len() as u64, "server");
    // The count is also 0 if gossip no longer has it.
    match servers.iter().map(|server| server.clients).fold(0, u64::saturating_add) {
        0 => number,
        clients => format!("{number}, about {}", count(clients, "client")),
    }
}

fn sentence(problem: &Problem) -> String {
    // The message of a fence includes its effect and its remedy, which belong to the other answers.
    if problem.kind == "fenced" {
        return format!("The domain of {} is cut off from all others, and fenced.", list(&ids_in(problem)));
    }
    let mut text = format!("{}.", problem.message);
    if matches!(problem.kind.as_str(), "no_answer" | "blocked" | "losses")
        && let Some(first) = text.get_mut(..1)
    {
        // All other messages begin with a server id.
        first.make_ascii_uppercase();
    }
    text
}
