//! Keeps clients that never acknowledge from using up a server's requests.
//!
//! Near the limit, the target with the most open requests loses its oldest one. Its events are still delivered.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::base::hash::HashMap;
use crate::engine::router::counters::Warning;

/// The requests that wait for acknowledgements in one direction, in all namespaces.
pub(super) struct Unanswered {
    limit: usize,
    state: Mutex<State>,
    warning: Warning,
}

#[derive(Default)]
struct State {
    last: u64,
    count: usize,
    /// Dropping a sender evicts its request.
    by_target: HashMap<u64, BTreeMap<u64, oneshot::Sender<()>>>,
}

/// One such request, until this is dropped.
pub(super) struct Waiting {
    all: Arc<Unanswered>,
    target: u64,
    number: u64,
    evicted: oneshot::Receiver<()>,
}

impl Unanswered {
    /// An eighth of the requests stays free for queries, presence and replay.
    pub(super) fn new(max_requests: usize) -> Arc<Self> {
        let limit = max_requests - max_requests / 8;
        Arc::new(Self { limit, state: Mutex::default(), warning: Warning::default() })
    }

    /// Adds a request for the clients of these rooms.
    pub(super) fn add(self: &Arc<Self>, ns: &str, rooms: &[&str]) -> Waiting {
        let mut hasher = DefaultHasher::new();
        (ns, rooms).hash(&mut hasher);
        let target = hasher.finish();
        let (sender, evicted) = oneshot::channel();
        let mut state = self.state.lock();
        if state.count >= self.limit && state.evict() && self.warning.is_due() {
            tracing::warn!(
                limit = self.limit,
                "too many emits wait for acknowledgements, so the oldest callbacks of the client with the \
                most are dropped: make sure that clients acknowledge, or lower `callback_timeout`"
            );
        }
        state.last += 1;
        state.count += 1;
        let number = state.last;
        state.by_target.entry(target).or_default().insert(number, sender);
        Waiting { all: Arc::clone(self), target, number, evicted }
    }
}

impl State {
    fn evict(&mut self) -> bool {
        let oldest = self.by_target.iter().filter_map(|(target, open)| {
            Some((open.len(), std::cmp::Reverse(*open.first_key_value()?.0), *target))
        });
        oldest.max().is_some_and(|(_, number, target)| self.remove(target, number.0))
    }

    fn remove(&mut self, target: u64, number: u64) -> bool {
        let Some(open) = self.by_target.get_mut(&target) else { return false };
        let was_open = open.remove(&number).is_some();
        if open.is_empty() {
            self.by_target.remove(&target);
        }
        self.count -= usize::from(was_open);
        was_open
    }
}

impl Waiting {
    /// Completes when the request has to end. Do not await it again afterwards.
    pub(super) async fn evicted(&mut self) {
        let _ = (&mut self.evicted).await;
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.all.state.lock().remove(self.target, self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn the_target_with_the_most_requests_loses_its_oldest() {
        let all = Unanswered::new(4);
        let mut open = ["good", "silent", "silent", "silent", "good", "other"].map(|id| all.add("/", &[id]));
        let is_evicted = open.each_mut().map(|it| it.evicted().now_or_never().is_some());
        // Of two targets with as many requests, the one with the oldest loses.
        assert_eq!(is_evicted, [true, true, false, false, false, false]);
        drop(open);
        let state = all.state.lock();
        assert_eq!((state.count, state.by_target.len()), (0, 0));
    }
}
