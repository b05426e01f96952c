//! The payloads of presence subscriptions between servers: see [`Op::WatchClients`](super::Op::WatchClients).
//!
//! The first response for each room is a snapshot of its clients, and deltas follow. If messages are lost, the request ends and the
//! requester sends a new one.

use serde::{Deserialize, Serialize};

use super::encoded_len;
use super::response::{RESPONSE_BYTES, SocketRecord, parts};

/// A change to the set of rooms that a server subscribes to. Command payloads carry lists of these: see
/// [`Op::WatchClients`](super::Op::WatchClients).
///
/// The variant index is on the wire, so new variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WatchChange<'a> {
    /// The sender subscribes to a room. `watch` identifies the room in the responses.
    Begin {
        watch: u32,
        ns: &'a str,
        room: &'a str,
        /// Whether only the client count is requested.
        only_size: bool,
    },
    /// The sender unsubscribes from the room.
    End { watch: u32 },
}

/// Part of a snapshot of a room's clients, or a delta. Responses to [`Op::WatchClients`](super::Op::WatchClients) are lists of these.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoomChange {
    /// The room's id from [`WatchChange::Begin`].
    pub(crate) watch: u32,
    /// Whether this begins a snapshot.
    pub(crate) is_first: bool,
    /// Whether this ends a snapshot. Clients that are not in the snapshot have left.
    pub(crate) is_last: bool,
    /// The number of clients on this server. 0 if the client list was requested.
    pub(crate) size: u64,
    /// Clients that have left, even if they have since rejoined.
    pub(crate) left: Vec<String>,
    /// Clients that have joined or have new data. Their `rooms` are empty.
    pub(crate) here: Vec<SocketRecord>,
}

impl RoomChange {
    /// Splits a change into parts of about [`RESPONSE_BYTES`].
    pub(crate) fn divide(self) -> Vec<Self> {
        if encoded_len(&self) <= RESPONSE_BYTES {
            return vec![self];
        }
        let (watch, size) = (self.watch, self.size);
        let part = |left, here| Self { watch, is_first: false, is_last: false, size, left, here };
        let left = parts(self.left).into_iter().map(|left| part(left, Vec::new()));
        let here = parts(self.here).into_iter().map(|here| part(Vec::new(), here));
        let mut all: Vec<Self> = left.chain(here).collect();
        all.first_mut().into_iter().for_each(|first| first.is_first = self.is_first);
        all.last_mut().into_iter().for_each(|last| last.is_last = self.is_last);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_change_is_split_without_loss() {
        let record = |id: usize| SocketRecord {
            id: id.to_string(),
            server: None,
            rooms: Vec::new(),
            data: vec![7; 1000],
        };
        let left: Vec<String> = (0..10_000).map(|id| format!("left {id}")).collect();
        let here: Vec<SocketRecord> = (0..100).map(record).collect();
        let change = RoomChange { watch: 3, is_first: true, is_last: true, size: 0, left, here };
        let parts = change.clone().divide();
        assert!(
            parts.len() > 5
                && parts.iter().all(|part| part.watch == 3 && encoded_len(part) < RESPONSE_BYTES + 100)
        );
        assert!(parts.iter().enumerate().all(|(at, part)| part.is_first == (at == 0)));
        assert!(parts.iter().rev().enumerate().all(|(at, part)| part.is_last == (at == 0)));
        assert!(parts.iter().flat_map(|part| &part.left).eq(&change.left));
        assert!(parts.iter().flat_map(|part| &part.here).eq(&change.here));
        let empty = RoomChange { is_last: true, ..RoomChange::default() };
        assert_eq!(empty.clone().divide(), [empty]);
    }
}
