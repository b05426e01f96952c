//! Loss accounting: which lost frames count as lost messages (pure).
//!
//! Broadcasts, commands for clients and application events are messages. The other frames are responses and internal requests. When one of
//! those is lost, the request reports the server as missing, or is retried.

use crate::quic::wire::{ENGINE_SENDER, Frame, Header, Kind, LENGTH_BYTES, RESERVED, decode_header};

pub(super) fn is_message(frame: &Frame) -> bool {
    let is_internal =
        |header: &Header<'_>| matches!(header, Header::Request(request) if !request.is_message());
    match frame.kind() {
        Kind::Broadcast => true,
        Kind::Request => !header_matches(frame, is_internal),
        _ => false,
    }
}

/// Whether a message is for all clients, and not only for some rooms.
pub(super) fn is_for_all(frame: &Frame) -> bool {
    header_matches(frame, |header| matches!(header, Header::Broadcast(to) if to.rooms.is_empty()))
}

/// Whether clients that reconnect to another server recover this message there. With connection state recovery, it has an offset.
/// An offset from the engine does not count, because the sender has no recovery log with that message.
pub(super) fn is_recovered(frame: &Frame) -> bool {
    let is_logged = |name: &&str| name.starts_with(RESERVED) && !name.contains(ENGINE_SENDER);
    header_matches(frame, |header| matches!(header, Header::Broadcast(to) if to.except.iter().any(is_logged)))
}

fn header_matches(frame: &Frame, predicate: impl FnOnce(&Header<'_>) -> bool) -> bool {
    decode_header(&frame.to_bytes()[LENGTH_BYTES..]).is_ok_and(|(header, _)| predicate(&header))
}
