//! Combines what the servers remember of others that have gone, and lists the cluster's recent incidents (pure).
//!
//! A process counts as crashed if no server has heard its goodbye, or if another process has taken its id. The failure of a machine counts
//! once its server restarts or leaves the DNS.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::evidence::Response;
use super::report::Incident;
use super::summary::Phase;
use crate::gossip::departures::{Departure, SKEW_MS};
use crate::peers::close::ExitKind;

/// The most incidents in a report. Restarts are left out first.
const MAX_INCIDENTS: usize = 64;
/// A crash this soon after the start points to the release or its settings.
pub(super) const EARLY_CRASH_MS: u64 = 60_000;

/// One departure for each incarnation, sorted by id and incarnation. A goodbye that any server has heard counts.
pub(super) fn departures(responses: &BTreeMap<String, Response>) -> Vec<Departure> {
    let mut merged: BTreeMap<(&str, u64), Departure> = BTreeMap::new();
    // A draining server has closed its links itself.
    let summaries = responses.values().map(|it| &it.summary).filter(|it| it.phase != Phase::Draining);
    for departure in summaries.flat_map(|summary| &summary.departures) {
        let known = merged.entry((&departure.id, departure.incarnation)).or_insert_with(|| departure.clone());
        known.end = known.end.max(departure.end);
        known.age_ms = known.age_ms.min(departure.age_ms);
        known.restart_age_ms = known.restart_age_ms.max(departure.restart_age_ms);
        known.was_leaving |= departure.was_leaving;
        known.address = known.address.and(departure.address);
    }
    let still_runs = |departure: &Departure| {
        let Some(Response { summary, .. }) = responses.get(&departure.id) else { return false };
        let is_older = summary.metrics.uptime_ms > departure.age_ms.saturating_add(SKEW_MS);
        departure.end <= ExitKind::Vanished
            && summary.incarnation.map_or(is_older, |it| it == departure.incarnation)
    };
    merged.into_values().filter(|departure| !still_runs(departure)).collect()
}

/// Whether it has exited with an error, or was killed.
pub(super) fn has_crashed(departure: &Departure) -> bool {
    matches!(departure.end, ExitKind::Vanished | ExitKind::Failed)
}

pub(super) fn is_early_crash(departure: &Departure, now_ms: u64) -> bool {
    has_crashed(departure) && start_age_ms(departure, now_ms).abs_diff(departure.age_ms) < EARLY_CRASH_MS
}

/// The time since its start, if its clock agrees with this server's.
pub(super) fn start_age_ms(departure: &Departure, now_ms: u64) -> u64 {
    // An incarnation is the start time in microseconds.
    now_ms.saturating_sub(departure.incarnation / 1000)
}

/// The newest first.
pub(super) fn list(
    departures: &[Departure],
    responses: &BTreeMap<String, Response>,
    now_ms: u64,
) -> Vec<Incident> {
    let mut incidents = Vec::new();
    let mut add = |kind: &str, server: &str, age_ms, what: &str| {
        let time_unix_ms = now_ms.saturating_sub(age_ms);
        let message = format!("{server} {what}");
        incidents.push(Incident { kind: kind.to_owned(), server: server.to_owned(), message, time_unix_ms });
    };
    for Departure { id, end, age_ms, restart_age_ms, .. } in departures {
        if let Some(age_ms) = restart_age_ms {
            add("restarted", id, *age_ms, "restarted");
        }
        match end {
            ExitKind::Vanished => {
                add("crashed", id, *age_ms, "crashed or was killed: it ended without draining")
            }
            ExitKind::Failed => {
                add("crashed", id, *age_ms, "crashed: it exited with an error, without draining")
            }
            ExitKind::Stopped => add("stopped", id, *age_ms, "stopped without draining"),
            ExitKind::Unknown | ExitKind::Drained => {}
        }
    }
    let mut refusals: Vec<_> = responses.values().flat_map(|it| &it.summary.refusals).collect();
    refusals.sort_by_key(|refusal| (refusal.address.ip(), refusal.age_ms));
    refusals.dedup_by_key(|refusal| refusal.address.ip());
    for refusal in refusals {
        add(
            "refused",
            &refusal.address.to_string(),
            refusal.age_ms,
            &format!("was refused: {}", refusal.reason),
        );
    }
    let rank = |kind: &str| ["crashed", "stopped", "refused", "restarted"].iter().position(|it| *it == kind);
    incidents.sort_by_key(|incident| (rank(&incident.kind), Reverse(incident.time_unix_ms)));
    incidents.truncate(MAX_INCIDENTS);
    incidents.sort_by_key(|incident| Reverse(incident.time_unix_ms));
    incidents
}
