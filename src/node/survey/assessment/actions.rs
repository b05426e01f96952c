//! What there is to do (pure).

use super::failures::unreachable_parts;
use super::{Findings, has_live_losses, ids_in};
use crate::node::survey::problems::list;
use crate::node::survey::report::Problem;

/// The most urgent first, and one for each kind of problem.
pub(super) fn describe(findings: &Findings<'_>) -> Vec<String> {
    let mut problems: Vec<&Problem> = findings.root_problems().collect();
    problems.dedup_by(|a, b| a.kind == b.kind);
    let mut actions: Vec<String> = problems.into_iter().filter_map(|it| remedy(findings, it)).collect();
    let missing = findings.missing();
    if !missing.is_empty() {
        actions.push(format!(
            "Restart or replace {}. Otherwise a server counts as missing until 10 minutes after its crash.",
            list(&missing)
        ));
    }
    let crashed = findings.with_incident("crashed");
    if !crashed.is_empty() {
        actions.push(format!("Read the last log lines and the exit status of {}.", list(&crashed)));
    }
    let has_incident = |kind| !findings.with_incident(kind).is_empty();
    let has_verdict = |verdict| findings.has_verdict(verdict);
    let advice = [
        (!findings.early_crashes().is_empty(), "If the release or its settings are new, roll back."),
        (has_incident("stopped"), "Make the application drain before it exits."),
        (
            has_incident("refused"),
            "Check the version, the secret, the cluster name and the clock of the refused process.",
        ),
        (
            findings.root_problems().any(|it| it.kind == "losses")
                || findings.summaries().any(has_live_losses),
            "Search the logs for `were lost`.",
        ),
        (
            has_verdict("lost") && findings.report.healthy,
            "For the verdict `lost`, search the logs for `replays can be incomplete`.",
        ),
        (has_verdict("evicted"), "If the verdict `evicted` recurs, raise ROOMCAST_MISSED_MEMORY_BYTES."),
        (has_verdict("expired"), "If the verdict `expired` is frequent, raise ROOMCAST_MISSED_TIME."),
        (
            has_verdict("unkept"),
            "If the verdict `unkept` recurs, check that all servers and emitters have replay.",
        ),
        (
            has_verdict("invalid"),
            "If the verdict `invalid` is frequent, check that clients call `keepUp` in time.",
        ),
        (
            findings.lacks_domains && findings.problem("fenced").is_none(),
            "Restore or add a domain: until three named failure domains are reachable, the failure of one makes clients reload.",
        ),
    ];
    actions.extend(advice.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()));
    if actions.is_empty() {
        let has_notes = !findings.report.notes.is_empty();
        actions.push(if has_notes { "Nothing urgent. Read the notes." } else { "Nothing." }.to_owned());
    }
    actions
}

fn remedy(findings: &Findings<'_>, problem: &Problem) -> Option<String> {
    let servers = list(&ids_in(problem));
    let first = problem.servers.first()?;
    Some(match problem.kind.as_str() {
        "fenced" => "Restore the network. If the other domains are gone for good, start a server in another domain, or stop all \
                     remaining servers and then start them."
            .to_owned(),
        "unreachable" => {
            let (domains, others) = unreachable_parts(findings);
            let names = list(&[domains, others].concat());
            format!("Check the power, the processes and the network of {names}. If a status port responds there, the network is split.")
        }
        "link_down" => format!("Allow UDP in both directions between {servers}."),
        "no_answer" => format!("Check the CPU load and the network of {servers}."),
        "seed" => "Check ROOMCAST_SEEDS and the secret, and allow UDP to the seeds.".to_owned(),
        "not_ready" => format!("Read the log of {first}. If a new release does not become ready, roll back."),
        "keys" => format!("Give {first} the same `keyOf` as the other servers."),
        "key_conflict" => format!(
            "Search the log of {servers} for `has taken a key`, check the saved state of these keys, and look for the stall or partition \
             before it."
        ),
        "blocked" => format!("Profile {first} to find the handler that blocks."),
        "drops" => format!("Read the warnings of {servers}, which give the reason for the drops."),
        "backlog" => format!("Give {first} more CPU time or bandwidth."),
        "memory" => format!("Check the peer with the longest queue on {first}, or raise ROOMCAST_MEMORY_BYTES."),
        // The advice for crashes and losses outlasts their problems.
        _ => return None,
    })
}
