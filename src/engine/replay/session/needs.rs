//! The content of a backfill: the queries for the messages that clients lack, and what their rooms learn from the responses (pure).

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, RoomKey};
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::range::{Cursor, ReplayRange};
use crate::engine::replay::verdict::Loss;
use crate::rooms::RoomMap;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RoundId(pub(crate) u64);

/// Why a room needs a round, in the order of urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// A first join becomes live. Its messages do not wait.
    Position,
    Replay,
}

/// The request of a round.
pub(crate) struct Backfill {
    pub(crate) round: RoundId,
    /// Sorted.
    pub(crate) responders: Arc<[InstanceId]>,
    pub(crate) queries: Queries,
}

/// The messages to a room that some clients lack.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Query {
    pub(crate) room: u64,
    /// No message up to this stamp is needed, if its number is a stamp.
    pub(crate) position: Stamp,
    /// No message before this stamp is needed.
    pub(crate) first_readable: Stamp,
    /// Sorted by origin.
    pub(crate) cursor: Vec<(InstanceId, u64)>,
}

impl Query {
    pub(crate) fn new(room: RoomKey, range: &ReplayRange) -> Self {
        let origins =
            range.claimed.keys().chain(range.sent.keys().filter(|it| !range.claimed.contains_key(*it)));
        let mut cursor: Vec<_> =
            origins.filter_map(|origin| Some((*origin, range.cursor(*origin)?))).collect();
        cursor.sort_unstable();
        Self { room: room.0, position: range.position, first_readable: range.first_readable(), cursor }
    }

    /// Widens the query to the range of another client.
    pub(crate) fn include(&mut self, range: &ReplayRange) {
        self.position = self.position.min(range.position);
        self.first_readable = self.first_readable.min(range.first_readable());
        self.cursor.retain_mut(|(origin, last)| {
            range.cursor(*origin).map(|other| *last = other.min(*last)).is_some()
        });
    }

    pub(crate) fn cursor(&self) -> Cursor {
        self.cursor.iter().copied().collect()
    }
}

/// The queries of a backfill.
#[derive(Default)]
pub(crate) struct Queries(RoomMap<Query>);

impl Queries {
    pub(crate) fn add(&mut self, room: RoomKey, range: &ReplayRange) {
        self.0
            .entry(room)
            .and_modify(|query| query.include(range))
            .or_insert_with(|| Query::new(room, range));
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Query> {
        self.0.values()
    }
}

/// The contents of a fetch response other than messages.
#[derive(Default)]
pub(crate) struct Fetched {
    /// `None` if the server was built without the feature `events`.
    pub(crate) watermark: Option<Stamp>,
    /// Whether the server has named the emitter messages that it has.
    pub(crate) covers_emitters: bool,
    pub(crate) losses: Vec<(RoomKey, Loss)>,
}

/// The state of a backfill that its rooms can rely on.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The origins whose messages must wait: servers that have not responded, and also ended servers and emitters with a hole
    /// here, whose messages any server may hold.
    pub(crate) waiting: Arc<HashSet<InstanceId>>,
    pub(crate) losses: RoomMap<Vec<Loss>>,
    pub(crate) is_complete: bool,
    /// Whether it has completed without a server that is running.
    pub(crate) omits_server: bool,
    /// Whether this server was fenced at its end.
    pub(crate) is_fenced: bool,
    /// Whether a server has not responded for longer than crash detection takes.
    pub(crate) is_overdue: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_query_covers_what_any_of_its_clients_lacks() {
        let [a, b] = [1, 2].map(|byte| InstanceId([byte; 6]));
        let range = |position, cursor: &[(InstanceId, u64)]| ReplayRange {
            position: Stamp(position),
            claimed: Arc::new(cursor.iter().copied().collect()),
            ..ReplayRange::default()
        };
        let mut queries = Queries::default();
        queries.add(RoomKey(1), &range(20, &[(a, 5), (b, 9)]));
        queries.add(RoomKey(1), &ReplayRange { sent: Cursor::from_iter([(a, 4)]), ..range(30, &[(a, 2)]) });
        let [query] = Vec::from_iter(queries.values())[..] else { panic!("one query") };
        assert_eq!(query.position, Stamp(20));
        assert_eq!(query.cursor, [(a, 4)]);
    }
}
