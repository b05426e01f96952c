//! A new server fetches the broadcasts to whole namespaces from just before its start (pure).
//!
//! In a deploy, a client can reconnect to a server that has started during its gap. With these messages in the log, its namespace is replayed
//! at the connect, as on a long-running server, and later messages to other rooms do not overtake it.

use std::sync::Arc;

use crate::base::ids::{NamespaceId, RoomKey};
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::range::{ALL_EMITTERS, Cursor, ReplayRange};
use crate::engine::replay::session::needs::{Queries, RoundId};
use crate::engine::replay::verdict::Loss;
use crate::rooms::RoomMap;

/// How far back a server fetches, and for how long after its start. That is twice the longest reconnection delay of socket.io-client.
const WINDOW_US: u64 = 10_000_000;
/// A client's coverage of emitters lags behind its position by less than this.
const COVERAGE_LAG_US: u64 = 1_000_000;

/// Its size is limited by the namespaces that a server opens within [`WINDOW_US`].
#[derive(Default)]
pub(crate) struct Preload(RoomMap<Namespace>);

#[derive(Default)]
struct Namespace {
    /// The last fetch.
    fetch: Option<Fetch>,
}

#[derive(Clone, Copy)]
struct Fetch {
    /// `None` once it is complete.
    round: Option<RoundId>,
    began: Stamp,
    /// It brings every message after this stamp.
    after: Stamp,
}

impl Preload {
    /// Whether a server with this uptime still fetches.
    pub(crate) fn is_early(uptime_us: u64) -> bool {
        uptime_us < WINDOW_US
    }

    pub(crate) fn add(&mut self, ns: &NamespaceId) {
        self.0.entry(ns.everyone()).or_default();
    }

    /// Whether a round is needed. A fetch is outdated if the log has turned out to lack messages at the later stamp `whole_after`.
    pub(crate) fn is_due(&self, whole_after: Stamp) -> bool {
        self.0.values().any(|ns| ns.is_due(whole_after))
    }

    /// Adds the queries to a round that begins `now`.
    pub(crate) fn begin(&mut self, round: RoundId, now: Stamp, whole_after: Stamp, queries: &mut Queries) {
        let after = now.minus_us(WINDOW_US);
        let claimed = Arc::new(Cursor::from_iter([(ALL_EMITTERS, after.minus_us(COVERAGE_LAG_US).0)]));
        let range = ReplayRange { position: after, claimed, ..ReplayRange::default() };
        for (key, ns) in self.0.iter_mut().filter(|(_, ns)| ns.is_due(whole_after)) {
            ns.fetch = Some(Fetch { round: Some(round), began: now, after });
            queries.add(*key, &range);
        }
    }

    pub(crate) fn void(&mut self, round: RoundId) {
        for ns in self.0.values_mut() {
            ns.fetch.take_if(|fetch| fetch.round == Some(round));
        }
    }

    pub(crate) fn complete(&mut self, round: RoundId, losses: &RoomMap<Vec<Loss>>) {
        for (key, ns) in &mut self.0 {
            let Some(fetch) = ns.fetch.as_mut().filter(|fetch| fetch.round == Some(round)) else { continue };
            fetch.round = None;
            fetch.after =
                losses.get(key).into_iter().flatten().map(|it| it.stamp).fold(fetch.after, Stamp::max);
        }
    }

    /// Whether the log has all broadcasts to a namespace after a position.
    pub(crate) fn covers(&self, key: RoomKey, position: Stamp, whole_after: Stamp) -> bool {
        let fetch = self.0.get(&key).and_then(|ns| ns.fetch);
        fetch.is_some_and(|it| it.round.is_none() && it.began > whole_after && position >= it.after)
    }
}

impl Namespace {
    fn is_due(&self, whole_after: Stamp) -> bool {
        self.fetch.is_none_or(|fetch| fetch.round.is_none() && fetch.began <= whole_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::replay::Incomplete;

    #[test]
    fn only_a_complete_and_current_fetch_covers_the_positions_after_its_losses() {
        let ns = NamespaceId::new("/").unwrap();
        let second = |count: u64| Stamp(count * 1_000_000);
        let mut preload = Preload::default();
        preload.add(&ns);
        preload.begin(RoundId(1), second(30), Stamp::ZERO, &mut Queries::default());
        assert!(!preload.is_due(Stamp::ZERO) && !preload.covers(ns.everyone(), second(29), Stamp::ZERO));
        preload.void(RoundId(1));
        assert!(preload.is_due(Stamp::ZERO));

        preload.begin(RoundId(2), second(30), Stamp::ZERO, &mut Queries::default());
        let loss = Loss { stamp: second(25), offset: None, reason: Incomplete::Evicted };
        preload.complete(RoundId(2), &RoomMap::from_iter([(ns.everyone(), vec![loss])]));
        assert_eq!([24, 25].map(|at| preload.covers(ns.everyone(), second(at), Stamp::ZERO)), [false, true]);
        assert!(preload.is_due(second(31)) && !preload.covers(ns.everyone(), second(29), second(31)));
    }
}
