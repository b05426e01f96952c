//! Answers an operator's three questions: what has failed, are clients affected, and what is there to do (pure).
//!
//! Invariant: a sentence states only what a responding server has reported. Whatever no response covers is named as unknown.

mod actions;
mod clients;
mod failures;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use super::evidence::{Response, ServerState};
use super::incidents::is_early_crash;
use super::problems::count;
use super::report::{Assessment, ClusterReport, Problem, ServerReport};
use super::summary::Summary;
use crate::gossip::departures::{Departure, REMEMBERED_MS};

/// The results of one survey.
pub(super) struct Findings<'a> {
    pub(super) report: &'a ClusterReport,
    pub(super) responses: &'a BTreeMap<String, Response>,
    pub(super) departures: &'a [Departure],
    /// Whether replay has too few failure domains to outlast the failure of one.
    pub(super) lacks_domains: bool,
}

impl Findings<'_> {
    pub(super) fn assess(&self) -> Assessment {
        Assessment {
            headline: failures::headline(self),
            failures: failures::describe(self),
            clients: clients::describe(self),
            actions: actions::describe(self),
            queued_for_absent: self.queued_for_absent(),
        }
    }

    fn summaries(&self) -> impl Iterator<Item = &Summary> {
        self.responses.values().map(|response| &response.summary)
    }

    fn responders(&self, is_wanted: impl Fn(&Summary) -> bool) -> Vec<&str> {
        self.responses.iter().filter(|(_, it)| is_wanted(&it.summary)).map(|(id, _)| id.as_str()).collect()
    }

    fn servers(&self, state: ServerState) -> Vec<&ServerReport> {
        self.report.servers.iter().filter(|server| server.state == state.name()).collect()
    }

    fn problem(&self, kind: &str) -> Option<&Problem> {
        self.report.problems.iter().find(|problem| problem.kind == kind)
    }

    /// The problems, without losses that only follow from the absence of a server.
    fn root_problems(&self) -> impl Iterator<Item = &Problem> {
        let is_consequence = self.report.problems.len() > 1 && self.responders(has_live_losses).is_empty();
        self.report.problems.iter().filter(move |problem| problem.kind != "losses" || !is_consequence)
    }

    fn missing(&self) -> Vec<&str> {
        self.report.missing.iter().map(String::as_str).collect()
    }

    /// The servers with a recent incident of this kind, sorted.
    fn with_incident(&self, kind: &str) -> Vec<&str> {
        let incidents = self.report.incidents.iter().filter(|incident| incident.kind == kind);
        let mut ids: Vec<&str> = incidents.map(|incident| incident.server.as_str()).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// The servers that have exited with an error, or were killed, soon after their start.
    fn early_crashes(&self) -> Vec<&str> {
        let is_early = |departure: &&Departure| is_early_crash(departure, self.report.time_unix_ms);
        let mut ids: Vec<&str> = self.departures.iter().filter(is_early).map(|it| it.id.as_str()).collect();
        ids.dedup();
        ids
    }

    /// Whether a server that has recently told clients to reload has ever given this verdict.
    fn has_verdict(&self, verdict: &str) -> bool {
        self.summaries().any(|it| has_reloads(it) && it.delivery.replays.contains_key(verdict))
    }

    fn queued_for_absent(&self) -> u64 {
        // A server that lacks a link to a running one cannot tell the two kinds of loss apart.
        let broken = || self.report.problems.iter().filter(|problem| problem.kind == "link_down");
        let linked = self.responses.iter().filter(|(id, _)| !broken().any(|it| it.servers.contains(id)));
        let counts = linked.map(|(_, it)| it.summary.impact.lost_to_unlinked);
        counts.fold(0, u64::saturating_add).min(self.report.outcomes.lost)
    }
}

fn has_reloads(summary: &Summary) -> bool {
    let [_, _, incomplete_ms] = summary.delivery.ages_ms;
    is_recent(incomplete_ms)
}

/// Whether it has recently lost messages for a running server.
fn has_live_losses(summary: &Summary) -> bool {
    is_recent(summary.impact.live_loss_age_ms)
}

fn is_recent(age_ms: Option<u64>) -> bool {
    age_ms.is_some_and(|age_ms| age_ms < REMEMBERED_MS)
}

fn ids<'a>(servers: &[&'a ServerReport]) -> Vec<&'a str> {
    servers.iter().map(|server| server.id.as_str()).collect()
}

fn ids_in(problem: &Problem) -> Vec<&str> {
    problem.servers.iter().map(String::as_str).collect()
}
