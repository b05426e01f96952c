//! Combines the causes of incomplete replays that the servers report (pure).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::report::IncompleteCause;
use crate::engine::stats::causes::{INHERITED, RecentCause, SAME_EVENT_MS};

/// The most causes in a report.
const MAX_CAUSES: usize = 16;

/// The newest first. A cause with the same servers appears once.
pub(super) fn list(by_server: &BTreeMap<&str, &[RecentCause]>, now_ms: u64) -> Vec<IncompleteCause> {
    let mut merged = BTreeMap::new();
    for (reporter, causes) in by_server {
        for RecentCause { kind, message, servers, age_ms, until_age_ms, .. } in *causes {
            let is_source = |it: &RecentCause| {
                it.is_shared
                    && it.kind != INHERITED
                    && it.until_age_ms < until_age_ms.saturating_add(SAME_EVENT_MS)
            };
            let has_source = |id: &String| by_server.get(&**id).is_some_and(|all| all.iter().any(is_source));
            if kind == INHERITED && servers.iter().any(has_source) {
                continue;
            }
            let mut sorted = servers.clone();
            sorted.sort();
            let cause = merged.entry((message, sorted)).or_insert_with(|| IncompleteCause {
                kind: kind.clone(),
                servers: servers.clone(),
                reported_by: Vec::new(),
                message: format!("{message} ({})", servers.join(", ")),
                time_unix_ms: 0,
                until_unix_ms: 0,
            });
            cause.reported_by.push((*reporter).to_owned());
            cause.reported_by.dedup();
            cause.time_unix_ms = cause.time_unix_ms.max(now_ms.saturating_sub(*age_ms));
            cause.until_unix_ms = cause.until_unix_ms.max(now_ms.saturating_sub(*until_age_ms));
        }
    }
    let mut causes: Vec<_> = merged.into_values().collect();
    causes.sort_by_key(|cause| (cause.kind == INHERITED, Reverse(cause.time_unix_ms)));
    causes.truncate(MAX_CAUSES);
    causes.sort_by_key(|cause| Reverse(cause.time_unix_ms));
    causes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::stats::causes::tests::cause;

    #[test]
    fn an_event_appears_once_and_is_inherited_only_from_a_server_that_cannot_explain_it() {
        let a = [cause("silent", "x", 30), cause("silent", "x", 90)];
        let b = [cause(INHERITED, "gone", 10), cause("silent", "x", 20), cause(INHERITED, "a", 25)];
        let causes = list(&[("a", &a[..]), ("b", &b[..])].into(), 100);
        let shown = causes
            .iter()
            .map(|it| (&*it.message, it.reported_by.concat(), it.time_unix_ms, it.until_unix_ms));
        assert_eq!(
            Vec::from_iter(shown),
            [("inherited (gone)", "b".into(), 90, 89), ("silent (x)", "ab".into(), 80, 79)]
        );
    }

    #[test]
    fn inherited_causes_are_left_out_first() {
        let mut all = Vec::from_iter((0..20).map(|number| cause(INHERITED, &number.to_string(), number)));
        all.push(cause("silent", "x", 50));
        let causes = list(&[("a", &all[..])].into(), 100);
        assert_eq!((causes.len(), &*causes[MAX_CAUSES - 1].kind), (MAX_CAUSES, "silent"));
    }
}
