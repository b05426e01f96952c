//! Combines the causes of incomplete replays that the servers report (pure).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;

use super::report::IncompleteCause;
use crate::base::ids::{Incarnation, InstanceId, NodeId};
use crate::engine::stats::causes::{INHERITED, RecentCause, SAME_EVENT_MS};

/// The most causes in a report.
const MAX_CAUSES: usize = 16;

/// Server ids, by the hash with which a server names a process that it has never met, such as its own predecessor.
type Names<'a> = BTreeMap<String, &'a str>;

pub(super) fn names<'a>(incarnations: impl Iterator<Item = (&'a str, u64)>) -> Names<'a> {
    let mut names = Names::new();
    for (id, incarnation) in incarnations {
        let Ok(node) = NodeId::new(id) else { continue };
        for origin in InstanceId::new(&node, Incarnation(incarnation)).process_origins() {
            names.insert(format!("#{}", BASE64_URL_SAFE_NO_PAD.encode(origin.0)), id);
        }
    }
    names
}

/// The newest first. A cause with the same servers appears once.
pub(super) fn list(
    by_server: &BTreeMap<&str, &[RecentCause]>,
    names: &Names<'_>,
    now_ms: u64,
) -> Vec<IncompleteCause> {
    let mut merged = BTreeMap::new();
    for (reporter, causes) in by_server {
        for RecentCause { kind, message, servers, age_ms, until_age_ms, .. } in *causes {
            let servers: Vec<String> =
                servers.iter().map(|id| names.get(id).copied().unwrap_or(id).to_owned()).collect();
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
                message: describe(message, &servers),
                servers,
                reported_by: Vec::new(),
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

fn describe(message: &str, servers: &[String]) -> String {
    let shown = servers.iter().map(|id| if id.starts_with('#') { "an unknown process" } else { id });
    format!("{message} ({})", Vec::from_iter(shown).join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::stats::causes::tests::cause;

    #[test]
    fn an_event_appears_once_and_is_inherited_only_from_a_server_that_cannot_explain_it() {
        let a = [cause("silent", "x", 30), cause("silent", "x", 90)];
        let b = [cause(INHERITED, "gone", 10), cause("silent", "x", 20), cause(INHERITED, "a", 25)];
        let causes = list(&[("a", &a[..]), ("b", &b[..])].into(), &Names::new(), 100);
        let shown = causes
            .iter()
            .map(|it| (&*it.message, it.reported_by.concat(), it.time_unix_ms, it.until_unix_ms));
        assert_eq!(
            Vec::from_iter(shown),
            [("inherited (gone)", "b".into(), 90, 89), ("silent (x)", "ab".into(), 80, 79)]
        );
    }

    #[test]
    fn a_hash_gets_the_name_that_another_server_remembers() {
        let names = names([("x", 7)].into_iter());
        let hash = names.keys().next().unwrap();
        let (a, b) = ([cause("silent", "x", 30)], [cause("silent", hash, 20), cause("split", "#other", 40)]);
        let causes = list(&[("a", &a[..]), ("b", &b[..])].into(), &names, 100);
        assert_eq!(
            Vec::from_iter(causes.iter().map(|it| (&*it.message, it.reported_by.concat()))),
            [("silent (x)", "ab".into()), ("split (an unknown process)", "b".into())]
        );
    }

    #[test]
    fn inherited_causes_are_left_out_first() {
        let mut all = Vec::from_iter((0..20).map(|number| cause(INHERITED, &number.to_string(), number)));
        all.push(cause("silent", "x", 50));
        let causes = list(&[("a", &all[..])].into(), &Names::new(), 100);
        assert_eq!((causes.len(), &*causes[MAX_CAUSES - 1].kind), (MAX_CAUSES, "silent"));
    }
}
