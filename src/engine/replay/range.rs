//! The messages to a room that a client still needs, according to its ticket, its position and its cursor (pure).

use std::sync::Arc;

use super::clock::Stamp;
use super::offset::Offset;
use crate::base::hash::HashMap;
use crate::base::ids::InstanceId;
use crate::rooms::late_join::JOIN_GRACE_US;

/// The highest number that a client has received from each origin: a version vector.
pub(crate) type Cursor = HashMap<InstanceId, u64>;

/// The entry of a cursor that stands for all emitters: the client has their messages that had reached any server by this stamp.
pub(crate) const ALL_EMITTERS: InstanceId = InstanceId([0xff; 6]);

/// The stamps up to which a client needs no message, whatever its cursor says about their origin.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Floor {
    pub(crate) servers: Stamp,
    pub(crate) emitters: Stamp,
}

impl Floor {
    pub(crate) fn new(position: Stamp, cursor: &Cursor) -> Self {
        Self { servers: position, emitters: Stamp(cursor.get(&ALL_EMITTERS).copied().unwrap_or(0)) }
    }

    /// Also covers the messages before a stamp.
    pub(crate) fn or_before(self, first: Stamp) -> Self {
        Self { servers: self.servers.max(first.minus_us(1)), emitters: self.emitters.max(first.minus_us(1)) }
    }

    /// `arrival` is when the message had reached a server.
    pub(crate) fn covers(self, offset: Offset, arrival: Stamp) -> bool {
        offset.stamp().map_or(arrival <= self.emitters, |stamp| stamp <= self.servers)
    }
}

/// The messages to a room that a client lacks and may read.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReplayRange {
    /// The stamp of the join, from the ticket.
    pub(crate) since: Stamp,
    /// The server whose clock has given that stamp.
    pub(crate) joined_on: InstanceId,
    /// The client may read no earlier message, whichever server has emitted it.
    pub(crate) earliest: Stamp,
    /// The client has every message up to this stamp. 0 if no server has given it a position.
    pub(crate) position: Stamp,
    /// The cursor that the client has sent. Rooms share it.
    pub(crate) claimed: Arc<Cursor>,
    /// The cursor of this connection.
    pub(crate) sent: Cursor,
}

impl ReplayRange {
    /// The highest number of an origin that the client has.
    pub(crate) fn cursor(&self, origin: InstanceId) -> Option<u64> {
        self.claimed.get(&origin).max(self.sent.get(&origin)).copied()
    }

    pub(crate) fn advance(&mut self, Offset { origin, number }: Offset) {
        let sent = self.sent.entry(origin).or_default();
        *sent = number.max(*sent);
    }

    /// Whether the client had a message when it connected, according to its cursor.
    pub(super) fn is_claimed(&self, offset: Offset) -> bool {
        self.claimed.get(&offset.origin).is_some_and(|last| offset.number <= *last)
    }

    pub(super) fn is_behind_cursor(&self, offset: Offset) -> bool {
        self.cursor(offset.origin).is_some_and(|last| offset.number <= last)
    }

    /// Whether the client needed no replay of a message, according to its cursor or its position.
    pub(super) fn had_at_connect(&self, offset: Offset, arrival: Stamp) -> bool {
        self.is_claimed(offset) || Floor::new(self.position, &self.claimed).covers(offset, arrival)
    }

    /// Whether the client has a message already.
    pub(crate) fn has(&self, offset: Offset, arrival: Stamp) -> bool {
        self.is_behind_cursor(offset) || Floor::new(self.position, &self.claimed).covers(offset, arrival)
    }

    /// The first stamp that the client may read. The clock of another server can lag, and no message after the join may be left out.
    pub(crate) fn first_readable(&self) -> Stamp {
        self.since.minus_us(JOIN_GRACE_US).max(self.earliest)
    }

    /// Whether a message is from after the join. For the server of the join, that is exact.
    pub(crate) fn may_read(&self, origin: InstanceId, stamp: Stamp) -> bool {
        stamp >= self.first_readable() && (stamp > self.since || !self.joined_on.origins().contains(&origin))
    }

    /// Lets the membership begin no earlier than a stamp.
    pub(crate) fn raise_start(&mut self, earliest: Stamp) {
        self.since = self.since.max(earliest);
        self.earliest = self.earliest.max(earliest);
    }

    /// Covers the messages that a replay skips.
    pub(crate) fn floor(&self) -> Floor {
        Floor::new(self.position, &self.claimed).or_before(self.first_readable())
    }

    /// The stamp up to which no loss counts.
    pub(super) fn judged_from(&self) -> Stamp {
        self.position.max(self.since)
    }
}
