//! The recent causes of incomplete replays, for the log and the cluster report (pure).

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The kind of a cause that another server has found.
pub(crate) const INHERITED: &str = "inherited";
/// The most events that are remembered. The one that occurred longest ago is forgotten first.
const MAX_EVENTS: usize = 64;
/// How many of the newest ones a server reports.
const MAX_REPORTED: usize = 8;
/// A cause that recurs within this time is the same event. Some recur with every checkpoint.
pub(crate) const SAME_EVENT_MS: u64 = 30_000;

/// Each with the time of its last occurrence, the newest first.
#[derive(Debug, Default)]
pub(crate) struct RecentCauses(VecDeque<(u64, RecentCause)>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecentCause {
    pub(crate) kind: String,
    pub(crate) message: String,
    pub(crate) servers: Vec<String>,
    /// Whether other servers inherit its effect.
    pub(crate) is_shared: bool,
    /// The time since its last occurrence.
    pub(crate) age_ms: u64,
    /// The age of the newest message that may be missing.
    pub(crate) until_age_ms: u64,
}

impl RecentCauses {
    /// Returns whether to log the cause, because it is a new event.
    pub(crate) fn add(&mut self, mut cause: RecentCause, now_ms: u64) -> bool {
        let mut recent = self.0.iter().take_while(|(at_ms, _)| now_ms < at_ms + SAME_EVENT_MS);
        let same =
            recent.clone().position(|(_, it)| it.message == cause.message && it.servers == cause.servers);
        // Each server notices an event at another moment, and then inherits the stamps of the later ones.
        let is_near = |(at_ms, it): &(u64, RecentCause)| {
            it.is_shared && it.until_age_ms + now_ms < cause.until_age_ms + at_ms + SAME_EVENT_MS
        };
        if same.is_none() && cause.kind == INHERITED && recent.any(is_near) {
            return false;
        }
        if let Some((at_ms, before)) = same.and_then(|index| self.0.remove(index)) {
            cause.until_age_ms = cause.until_age_ms.min(before.until_age_ms + now_ms - at_ms);
        }
        self.0.push_front((now_ms, cause));
        self.0.truncate(MAX_EVENTS);
        same.is_none()
    }

    /// The newest first. Leaves out the causes that concern only messages of `max_age_ms` or older.
    pub(crate) fn newest(&self, now_ms: u64, max_age_ms: u64) -> Vec<RecentCause> {
        let aged = self.0.iter().map(|(at_ms, cause)| {
            let age_ms = now_ms.saturating_sub(*at_ms);
            RecentCause { age_ms, until_age_ms: cause.until_age_ms + age_ms, ..cause.clone() }
        });
        aged.filter(|cause| cause.until_age_ms < max_age_ms).take(MAX_REPORTED).collect()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn cause(kind: &str, server: &str, age_ms: u64) -> RecentCause {
        RecentCause {
            kind: kind.into(),
            message: kind.into(),
            servers: vec![server.into()],
            is_shared: true,
            age_ms,
            until_age_ms: age_ms + 1,
        }
    }

    fn add(causes: &mut RecentCauses, kind: &str, server: usize, now_ms: u64) -> bool {
        causes.add(cause(kind, &server.to_string(), 0), now_ms)
    }

    #[test]
    fn a_cause_is_logged_once_while_it_recurs() {
        let mut causes = RecentCauses::default();
        let logged = [0, 25_000, 50_000, 80_000].map(|now_ms| add(&mut causes, "silent", 1, now_ms));
        assert_eq!(logged, [true, false, false, true]);
        assert_eq!(Vec::from_iter(causes.newest(81_000, 60_000).iter().map(|it| it.age_ms)), [1_000, 31_000]);
        assert_eq!(causes.newest(81_000, 31_000).len(), 1);
    }

    #[test]
    fn an_inherited_cause_is_logged_only_if_no_recent_one_explains_it() {
        let mut causes = RecentCauses::default();
        add(&mut causes, "silent", 1, 0);
        assert!(!add(&mut causes, INHERITED, 2, 100));
        causes.add(cause("second_end", "of old messages", 3_600_000), SAME_EVENT_MS);
        causes.add(RecentCause { is_shared: false, ..cause("undeliverable", "here", 0) }, SAME_EVENT_MS);
        assert!(add(&mut causes, INHERITED, 2, SAME_EVENT_MS));
    }

    #[test]
    fn only_the_newest_events_are_kept() {
        let mut causes = RecentCauses::default();
        assert!((0..=MAX_EVENTS).all(|server| add(&mut causes, "silent", server, 0)));
        let newest = causes.newest(0, 1_000);
        assert_eq!((causes.0.len(), newest.len()), (MAX_EVENTS, MAX_REPORTED));
        assert_eq!(newest[0].servers, [MAX_EVENTS.to_string()]);
    }
}
