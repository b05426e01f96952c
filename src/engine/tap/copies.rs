//! Deduplicates an emitter's events, which every server reports (pure).
//!
//! Events have no ids, but each server reports them in the order of the emitter. So the hashes of the shown events form one sequence, in
//! which each server has a cursor. An event is new if it is not ahead of its server's cursor.

use std::collections::VecDeque;

use crate::base::hash::HashMap;
use crate::engine::rpc::fan_in::ServerKey;

/// The maximum number of emitters. Above it, the least recently active one is evicted, and a late copy of its events is shown again.
const MAX_EMITTERS: usize = 1024;
/// The maximum number of hashes per emitter. A server that is further behind cannot fill gaps.
const MAX_HASHES: usize = 4096;

#[derive(Default)]
pub(super) struct Deduplicator {
    emitters: HashMap<String, Shown>,
    /// Counts the events.
    clock: u64,
}

#[derive(Default)]
struct Shown {
    hashes: VecDeque<u64>,
    /// For each server, the index of the next hash that it has to report. `None` if that hash was evicted.
    cursors: HashMap<ServerKey, Option<usize>>,
    /// Whether any hash was evicted.
    is_cut: bool,
    last_event: u64,
}

impl Deduplicator {
    /// A tap has opened. It reports none of the events so far.
    pub(super) fn opened(&mut self, server: ServerKey) {
        self.emitters
            .values_mut()
            .for_each(|shown| _ = shown.cursors.insert(server, Some(shown.hashes.len())));
    }

    pub(super) fn closed(&mut self, server: ServerKey) {
        self.emitters.values_mut().for_each(|shown| _ = shown.cursors.remove(&server));
    }

    /// Records the next event of an emitter that a server reports. Returns whether no other server has reported it before.
    pub(super) fn is_new(&mut self, server: ServerKey, emitter: &str, hash: u64) -> bool {
        if self.emitters.len() >= MAX_EMITTERS && !self.emitters.contains_key(emitter) {
            let oldest = self.emitters.values().map(|shown| shown.last_event).min();
            self.emitters.retain(|_, shown| Some(shown.last_event) != oldest);
        }
        self.clock += 1;
        let shown = self.emitters.entry_ref(emitter).or_default();
        shown.last_event = self.clock;
        shown.is_new(server, hash)
    }
}

impl Shown {
    fn is_new(&mut self, server: ServerKey, hash: u64) -> bool {
        let cursor = *self.cursors.entry(server).or_insert((!self.is_cut).then_some(0));
        let from = cursor.unwrap_or(0);
        if let Some(ahead) = self.hashes.range(from..).position(|shown| *shown == hash) {
            self.cursors.insert(server, Some(from + ahead + 1));
            return false;
        }
        let at = match cursor {
            Some(at) => at,
            // Probably older than all hashes, and another server is ahead.
            None if self.cursors.values().any(Option::is_some) => return false,
            None => self.hashes.len(),
        };
        self.hashes.insert(at, hash);
        self.cursors.values_mut().flatten().filter(|other| **other > at).for_each(|other| *other += 1);
        self.cursors.insert(server, Some(at + 1));
        if self.hashes.len() > MAX_HASHES {
            self.hashes.pop_front();
            self.is_cut = true;
            self.cursors.values_mut().for_each(|cursor| *cursor = cursor.and_then(|at| at.checked_sub(1)));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the events that are shown.
    fn report(
        dedup: &mut Deduplicator,
        server: ServerKey,
        hashes: impl IntoIterator<Item = u64>,
    ) -> Vec<u64> {
        hashes.into_iter().filter(|hash| dedup.is_new(server, "job", *hash)).collect()
    }

    #[test]
    fn each_event_is_shown_once_whichever_server_reports_it() {
        let mut dedup = Deduplicator::default();
        assert_eq!(report(&mut dedup, 1, [7, 7, 1]), [7, 7, 1]);
        assert_eq!(report(&mut dedup, 2, [7, 7, 1, 7, 2]), [7, 2], "the first server falls behind");
        assert_eq!(report(&mut dedup, 1, [7, 2, 5, 6]), [5, 6], "it has missed two events");
        assert_eq!(report(&mut dedup, 2, [3, 4, 5, 6]), [3, 4]);
        dedup.opened(3);
        assert_eq!(report(&mut dedup, 3, [7]), [7], "a new server has none of the earlier events");
        assert!(report(&mut dedup, 1, [7]).is_empty());
    }

    #[test]
    fn a_server_that_is_too_far_behind_repeats_nothing_and_can_take_over() {
        let (mut dedup, count) = (Deduplicator::default(), 2 * MAX_HASHES as u64);
        assert_eq!(report(&mut dedup, 1, 0..count).len() as u64, count);
        assert_eq!(dedup.emitters["job"].hashes.len(), MAX_HASHES);
        assert!(report(&mut dedup, 2, 0..10).is_empty());
        dedup.closed(1);
        assert_eq!(report(&mut dedup, 2, [count]), [count]);
        (0..2 * MAX_EMITTERS).for_each(|emitter| _ = dedup.is_new(1, &emitter.to_string(), 0));
        assert_eq!(dedup.emitters.len(), MAX_EMITTERS);
    }
}
