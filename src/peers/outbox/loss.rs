//! Loss accounting: which lost frames count as lost messages (pure).
//!
//! Broadcasts, commands for clients and application events are messages. The other frames are responses and internal requests. When one of
//! those is lost, the request reports the server as missing, or is retried.

use crate::quic::wire::{Frame, Header, Kind, LENGTH_BYTES, Op, decode_header};

/// The prefix of internal names, which only servers use.
const RESERVED: char = '\0';
/// The prefix of the names of replay requests.
const REPLAY: char = '\x01';

pub(super) fn is_message(frame: &Frame) -> bool {
    let is_internal = |header: &Header<'_>| match header {
        Header::Request(request) if request.op == Op::ServerEvent => {
            // A replay request without a timeout reports messages that are missing, and is never retried. Its loss must cause a gap.
            let is_replay = |name: &str| name.starts_with(REPLAY) && request.timeout_ms > 0;
            request.names.iter().any(|name| name.starts_with(RESERVED) || is_replay(name))
        }
        Header::Request(request) => !request.op.is_for_clients(),
        _ => false,
    };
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
pub(super) fn is_recovered(frame: &Frame) -> bool {
    header_matches(
        frame,
        |header| matches!(header, Header::Broadcast(to) if to.except.iter().any(|name| name.starts_with(RESERVED))),
    )
}

fn header_matches(frame: &Frame, predicate: impl FnOnce(&Header<'_>) -> bool) -> bool {
    decode_header(&frame.to_bytes()[LENGTH_BYTES..]).is_ok_and(|(header, _)| predicate(&header))
}
