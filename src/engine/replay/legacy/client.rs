//! Everything in which a client of 0.2.0 differs (pure). It has one cursor for all rooms and a stopwatch, and its only control is the event
//! `rejoined`.

use bytes::Bytes;
use socketioxide_core::Value;

use crate::engine::replay::offset::Encoded;
use crate::engine::replay::session::protocol::{Control, RoomName, Version, event};
use crate::quic::wire::PayloadKind;

/// The event with which such a client gets its ticket and its verdict.
const REJOINED: &str = "rejoined";

impl Version {
    /// Whether the client has a state for each room, which controls change. Otherwise it gets a ticket only with a verdict, and takes any
    /// verdict for the end of the replay.
    pub(in crate::engine::replay) fn has_controls(self) -> bool {
        self != Self::Legacy
    }

    /// Whether the client drops a message that it has already got.
    pub(in crate::engine::replay) fn drops_duplicates(self) -> bool {
        self != Self::Legacy
    }

    /// Whether the client expects the formats of 0.2.0 servers: an offset as the last argument.
    pub(in crate::engine::replay) fn has_legacy_formats(self) -> bool {
        self == Self::Legacy
    }

    /// Whether the client must get an event without an offset in its [escaped](Encoded::escaped) form.
    #[cfg(any(feature = "bridge", feature = "socketioxide"))]
    pub(crate) fn needs_escape(self) -> bool {
        self.has_legacy_formats()
    }
}

impl Encoded<'_> {
    /// The event with an empty offset, if a client of 0.2.0 would take its last argument for an offset.
    pub(crate) fn escaped(self) -> Option<Bytes> {
        self.trailer().and_then(|_| self.with_trailer(None))
    }
}

impl Control {
    /// A client of 0.2.0 gets one event for each room that it has left or has a verdict for.
    pub(crate) fn flush_legacy(&mut self, kind: PayloadKind, send: impl Fn(Value) -> bool) -> bool {
        let send = |room: &RoomName, ticket: Option<&String>, is_complete: bool| {
            event(kind, REJOINED, &(room.as_deref(), ticket, is_complete)).is_none_or(&send)
        };
        while let Some((room, ticket)) = self.tickets.first_key_value() {
            if ticket.is_none() && !send(room, None, true) {
                return false;
            }
            self.tickets.pop_first();
        }
        while let Some((room, reason)) = self.rejoined.first_key_value() {
            if !send(room, self.renewed.get(room), reason.is_none()) {
                return false;
            }
            self.rejoined.pop_first();
        }
        true
    }
}
