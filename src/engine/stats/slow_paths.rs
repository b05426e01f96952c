//! Why a binding writes the broadcasts of busy rooms one by one, instead of in batches (pure).

#![cfg_attr(not(feature = "bridge"), expect(dead_code, reason = "only bindings have batches"))]

/// Further reasons are neither logged nor shown. Their deliveries still count as `single`.
const MAX_REASONS: usize = 8;
/// Longer texts are cut.
const MAX_CHARS: usize = 400;
/// The status shows a reason for this long after its last report.
const SHOWN_MS: u64 = 600_000;

/// Each reason with its remedy, and the time of its last report.
#[derive(Debug, Default)]
pub(crate) struct SlowPaths(Vec<(String, u64)>);

impl SlowPaths {
    /// Returns the sentence to log, if it is new.
    pub(crate) fn report(&mut self, reason: &str, remedy: &str, now_ms: u64) -> Option<String> {
        let text = format!(
            "busy rooms are not batched, which costs several times the CPU time, because {reason}: {remedy}"
        );
        let text: String = text.chars().filter(|it| !it.is_control()).take(MAX_CHARS).collect();
        if let Some((_, at_ms)) = self.0.iter_mut().find(|(known, _)| *known == text) {
            *at_ms = now_ms;
        } else if self.0.len() < MAX_REASONS {
            self.0.push((text.clone(), now_ms));
            return Some(text);
        }
        None
    }

    pub(crate) fn current(&self, now_ms: u64) -> Vec<String> {
        self.0.iter().filter(|(_, at_ms)| now_ms < at_ms + SHOWN_MS).map(|(text, _)| text.clone()).collect()
    }
}

#[cfg(test)]
#[cfg(feature = "bridge")]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_logged_once_and_shown_while_it_recurs() {
        let mut paths = SlowPaths::default();
        let logged = paths.report("apm\n wraps send", "remove it", 0).unwrap();
        assert!(logged.ends_with("because apm wraps send: remove it"));
        assert_eq!(paths.report("apm wraps send", "remove it", 5), None);
        assert_eq!([paths.current(SHOWN_MS), paths.current(SHOWN_MS + 5)], [vec![logged], vec![]]);
        let long = (0..20).filter_map(|number| paths.report(&number.to_string(), &"é".repeat(999), 0));
        assert_eq!(long.map(|text| text.chars().count()).collect::<Vec<_>>(), [MAX_CHARS; MAX_REASONS - 1]);
    }
}
