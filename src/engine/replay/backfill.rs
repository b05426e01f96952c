//! Backfills: rounds in which this server requests the messages that its clients lack from all other servers (pure).
//!
//! A backfill is also a barrier. Its request moves each server's clock past the stamp of the round, and the response is queued behind
//! everything that the server has sent here. So when every live server has responded, this server has received every message up to the
//! *watermark*, which it gives to its clients as their position.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::SessionId;
use super::ledger::Ledger;
use super::verdict::{Cursor, Loss, ReplayRange};
use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, NamespaceId, RoomKey};
use crate::rooms::RoomMap;

/// How long clients wait for all servers. After that, they get the messages from the servers that have responded.
const PARTIAL_REPLAY_MS: u64 = 300;
/// How long `rejoin` waits for the verdict. A crash is detected within this time.
const VERDICT_MS: u64 = 3_000;
/// The pause between two reports of a backfill that waits for a server.
const REPORT_MS: u64 = 1_000;

/// The messages to a room that some clients lack.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Query {
    pub(super) room: u64,
    /// No message up to this stamp is needed, if its number is a stamp.
    pub(super) position: u64,
    /// No message before this stamp is needed.
    pub(super) first_readable: u64,
    /// Sorted by origin.
    pub(super) cursor: Vec<(InstanceId, u64)>,
}

impl Query {
    pub(super) fn new(room: RoomKey, range: &ReplayRange) -> Self {
        let origins =
            range.claimed.keys().chain(range.sent.keys().filter(|it| !range.claimed.contains_key(*it)));
        let mut cursor: Vec<_> =
            origins.filter_map(|origin| Some((*origin, range.cursor(*origin)?))).collect();
        cursor.sort_unstable();
        Self { room: room.0, position: range.position, first_readable: range.first_readable(), cursor }
    }

    /// Widens the query to the range of another client.
    pub(super) fn include(&mut self, range: &ReplayRange) {
        self.position = self.position.min(range.position);
        self.first_readable = self.first_readable.min(range.first_readable());
        self.cursor.retain_mut(|(origin, last)| {
            range.cursor(*origin).map(|other| *last = other.min(*last)).is_some()
        });
    }

    pub(super) fn cursor(&self) -> Cursor {
        self.cursor.iter().copied().collect()
    }
}

/// The queries of a backfill, each with its namespace.
pub(super) type Queries = RoomMap<(NamespaceId, Query)>;

/// The contents of a fetch response other than messages.
#[derive(Default)]
pub(super) struct Fetched {
    /// `None` if the server gives no stamps.
    pub(super) watermark: Option<u64>,
    pub(super) losses: Vec<(RoomKey, Loss)>,
}

/// The state of a backfill that its rooms can rely on.
#[derive(Debug)]
pub(super) struct Progress {
    /// The origins whose messages must wait: servers that have not responded, and also ended servers and emitters that this server
    /// discovered late, whose messages any server may hold.
    pub(super) waiting: Arc<HashSet<InstanceId>>,
    pub(super) losses: RoomMap<Vec<Loss>>,
    pub(super) is_complete: bool,
    /// Whether a server has not responded for longer than crash detection takes.
    pub(super) is_overdue: bool,
}

/// A backfill state change that is reported to its sessions.
pub(super) enum Outcome {
    Progress(Arc<Progress>),
    /// The membership has changed, and the responses may not cover one server's messages. The rooms need another backfill.
    Void,
}

pub(super) struct Backfill {
    pub(super) began_ms: u64,
    pub(super) queries: Arc<Queries>,
    pub(super) sessions: Vec<SessionId>,
    /// The servers that were alive at the start. Each returns its own messages, and all return those of other origins.
    pub(super) responders: Arc<[InstanceId]>,
    pub(super) outstanding: HashSet<InstanceId>,
    pub(super) watermark: u64,
    pub(super) losses: RoomMap<Vec<Loss>>,
    /// Whether all sessions get the position.
    pub(super) is_checkpoint: bool,
    /// [`Ledger::crashes`] at the start.
    pub(super) crashes: u64,
    /// When the sessions last got a report, and the number of servers that it waited for.
    pub(super) reported: Option<(u64, usize)>,
}

impl Backfill {
    /// Evaluates the responses so far. `silent_ms` returns how long a server has left this backfill or an earlier one without a response.
    /// `late_origins` returns the origins without stamps from which this server may lack earlier messages.
    pub(super) fn poll(
        &mut self,
        ledger: &Ledger,
        now: u64,
        now_ms: u64,
        silent_ms: impl Fn(InstanceId) -> u64,
        late_origins: impl FnOnce(&Queries) -> HashSet<InstanceId>,
    ) -> Option<Outcome> {
        let awaited: Vec<InstanceId> =
            self.outstanding.iter().copied().filter(|id| ledger.is_alive(*id)).collect();
        if awaited.is_empty() {
            let has_newcomer = ledger.alive().any(|id| self.responders.binary_search(&id).is_err());
            if has_newcomer || !self.outstanding.is_empty() {
                return Some(Outcome::Void);
            }
            let (waiting, losses) = (Arc::default(), std::mem::take(&mut self.losses));
            return Some(Outcome::Progress(Arc::new(Progress {
                waiting,
                losses,
                is_complete: true,
                is_overdue: false,
            })));
        }
        let is_report_due = |(at_ms, count)| now_ms >= at_ms + REPORT_MS || count != awaited.len();
        if awaited.iter().any(|id| silent_ms(*id) < PARTIAL_REPLAY_MS)
            || !self.reported.is_none_or(is_report_due)
        {
            return None;
        }
        self.reported = Some((now_ms, awaited.len()));
        let servers = self.outstanding.iter().copied().chain(ledger.recently_ended(now));
        let mut waiting = late_origins(&self.queries);
        // A 0.2.0 server also has numbers without stamps, but its own response contains all its messages.
        self.responders.iter().flat_map(|id| [*id, id.event_origin()]).for_each(|id| _ = waiting.remove(&id));
        waiting.extend(servers.flat_map(|id| [id, id.event_origin()]));
        Some(Outcome::Progress(Arc::new(Progress {
            waiting: Arc::new(waiting),
            losses: self.losses.clone(),
            is_complete: false,
            is_overdue: awaited.iter().any(|id| silent_ms(*id) >= VERDICT_MS),
        })))
    }
}
