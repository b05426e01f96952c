//! Taps: copies of the events of a room, for `roomcast watch`.
//!
//! A tap is a streaming request. Each server copies the events that it emits, and the events that emitters send to it. A tap does not join
//! the room, so it changes no route, and it also shows events that no client receives.

#[cfg(any(feature = "cli", feature = "bridge"))]
mod copies;
#[cfg(any(feature = "cli", feature = "bridge"))]
pub(crate) mod subscriber;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::router::Router;
pub(crate) use super::router::taps::TappedEvent;
use super::rpc::{Reply, Rpc};
use crate::base::ids::NodeId;
use crate::peers::peer::{Peer, count};
use crate::quic::wire::{EndStatus, RESPONSE_BYTES, RequestHeader, encode_body};

/// The name of the server event. The zero byte marks it as internal, so a lost request does not count as a lost message.
const REQUEST: &str = "\0tap";

/// A response. The first one is empty, and confirms that the tap is open.
#[derive(Default, Serialize, Deserialize)]
struct Batch {
    events: Vec<TappedEvent>,
    /// The number of events that were skipped since the last batch.
    left_out: u64,
}

/// Lets other servers open taps on this one.
pub(super) fn register(rpc: &Rpc) {
    rpc.handlers.on_internal(REQUEST, &rpc.router, serve);
}

/// Streams the events of the selected room, until the request is cancelled.
fn serve(router: Arc<Router>, _: &Arc<Peer>, header: &RequestHeader<'_>, _: &Bytes, reply: &Reply) {
    let to = &header.to;
    let Some((mut events, left_out)) = to.rooms.first().and_then(|room| router.taps.add(to.ns, room)) else {
        count(&router.counters.requests_rejected, 1);
        return reply.end_as(EndStatus::Busy);
    };
    let responses = reply.clone();
    reply.spawn(async move {
        let mut batch = Batch::default();
        loop {
            responses.respond(encode_body(&batch).unwrap_or_default()).await;
            let Some(first) = events.recv().await else { return };
            let (mut bytes, mut waiting) = (first.start.len(), vec![first]);
            while bytes < RESPONSE_BYTES / 2
                && let Ok(event) = events.try_recv()
            {
                bytes += event.start.len() + 2 * NodeId::MAX_LEN;
                waiting.push(event);
            }
            batch = Batch { events: waiting, left_out: left_out.swap(0, Ordering::Relaxed) };
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::PayloadKind;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn batches_match_the_released_bytes() {
        let mut recording = Recording::of("tap");
        recording.check_bytes("event", REQUEST);
        recording.check_body("opened", &Batch::default());
        let own = TappedEvent {
            emitter: None,
            kind: PayloadKind::SocketIoText,
            is_volatile: true,
            bytes: 10,
            start: br#"["said",7]"#.to_vec(),
            is_cut: false,
        };
        let truncated = TappedEvent {
            emitter: Some("job".into()),
            kind: PayloadKind::SocketIoBytes,
            is_volatile: false,
            bytes: 70_000,
            start: b"\x92\xa4said".to_vec(),
            is_cut: true,
        };
        recording.check_body("batch", &Batch { events: vec![own, truncated], left_out: 300 });
    }
}
