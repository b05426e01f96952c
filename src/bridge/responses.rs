//! Passes the responses to a request on to the binding.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::Queue;
use super::messages::Message;
use crate::engine::{Engine, MissingReason, ResponseStream};
use crate::peers::link::LinkHost;
use crate::quic::wire::acks::decode_ack;
use crate::quic::wire::events::{Payload, encode_value};
use crate::quic::wire::{Op, SocketRecord, decode_body};

/// A socket in a response, with its data as text.
#[derive(Serialize, Deserialize)]
pub(super) struct Socket {
    pub(super) id: String,
    pub(super) server: Option<String>,
    pub(super) rooms: Vec<String>,
    pub(super) data: String,
}

/// Queues the responses to a request for the binding, followed by the ids of the servers whose responses are missing.
pub(super) async fn collect(
    engine: Arc<Engine>,
    queue: Arc<Queue>,
    id: u64,
    op: Op,
    responses: ResponseStream,
) {
    let read = |body: &Bytes| match op {
        Op::Deliver => decode_ack(body).map(|(_, ack)| ack.ok().map(encode_value)),
        Op::Sockets => decode_body::<Vec<SocketRecord>>(body).map(|records| {
            let socket = |SocketRecord { id, server, rooms, data }| Socket {
                id,
                server,
                rooms,
                data: String::from_utf8_lossy(&data).into(),
            };
            let sockets: Vec<_> = records.into_iter().map(socket).collect();
            serde_json::to_vec(&sockets).ok().map(|sockets| (sockets.into(), SmallVec::new()))
        }),
        Op::Rooms => decode_body::<Vec<String>>(body)
            .map(|rooms| serde_json::to_vec(&rooms).ok().map(|rooms| (rooms.into(), SmallVec::new()))),
        Op::Count => decode_body::<u64>(body).map(|count| Some((count.to_string().into(), SmallVec::new()))),
        _ => Ok(Some((body.clone(), SmallVec::new()))),
    };
    let take = |_, response: Option<Payload>| {
        let (payload, attachments) = response.unzip();
        let header = Message::Answer {
            answer_to: id,
            failed: payload.is_none(),
            attachments: &attachments.unwrap_or_default(),
        };
        queue.put(&header, &payload.unwrap_or_default());
    };
    // A server that has left has no clients, so its response does not count as missing. While this server leaves, all others appear to have
    // left.
    let mut missing = responses.all(read, take).await;
    missing.retain(|missing| missing.reason != MissingReason::Left || engine.is_leaving());
    let missing: Vec<_> = missing.iter().map(|missing| missing.node.as_str()).collect();
    queue.put(&Message::Done { answer_to: id, missing: &missing, error: None }, &[]);
}
