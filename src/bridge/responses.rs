//! Passes the responses to a request on to the binding, in their place among the other messages of their servers.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::messages::Message;
use super::{Queue, Result};
use crate::base::ids::NodeId;
use crate::engine::rpc::call::ResponseSink;
use crate::engine::rpc::responses::warn_of_unreadable;
use crate::engine::{Engine, Missing, MissingReason};
use crate::peers::peer::Peer;
use crate::quic::wire::acks::decode_ack;
use crate::quic::wire::events::{Payload, encode_value};
use crate::quic::wire::{Op, SocketRecord, decode_body, server_events};

/// A socket in a response, with its data as text.
#[derive(Serialize, Deserialize)]
pub(super) struct Socket {
    pub(super) id: String,
    pub(super) server: Option<String>,
    pub(super) rooms: Vec<String>,
    pub(super) data: String,
}

/// What becomes of the responses to a request of the binding.
pub(super) trait Collector: Send + 'static {
    /// Returns the answer that the binding gets at once, if any. Its `None` is a client that has not acknowledged.
    fn take(&mut self, server: &NodeId, body: &Bytes) -> Result<Option<Option<Payload>>>;

    /// The payload of the request's end.
    fn finish(&mut self) -> Vec<u8> {
        Vec::new()
    }
}

/// Queues the answers to a request for the binding, and then its end with the servers that owe answers.
pub(super) struct QueueSink<C: Collector> {
    node: NodeId,
    queue: Arc<Queue>,
    /// The binding's number for the request.
    id: u64,
    collector: C,
    missing: Vec<NodeId>,
    failures: Vec<String>,
}

impl<C: Collector> QueueSink<C> {
    pub(super) fn new(engine: &Engine, queue: &Arc<Queue>, id: u64, collector: C) -> Self {
        Self {
            node: engine.router.id.clone(),
            queue: Arc::clone(queue),
            id,
            collector,
            missing: Vec::new(),
            failures: Vec::new(),
        }
    }
}

impl<C: Collector> ResponseSink for QueueSink<C> {
    fn response(&mut self, from: Option<&Arc<Peer>>, body: &Bytes) {
        let server = from.map_or(&self.node, |peer| &peer.id);
        match self.collector.take(server, body) {
            Ok(None) => {}
            Ok(Some(answer)) => {
                let (payload, attachments) = answer.unzip();
                let header = Message::Answer {
                    answer_to: self.id,
                    failed: payload.is_none(),
                    attachments: &attachments.unwrap_or_default(),
                };
                self.queue.put(&header, &payload.unwrap_or_default());
            }
            Err(_) if self.missing.contains(server) => {}
            Err(error) => {
                warn_of_unreadable(&self.node, server, &error);
                self.failures.push(format!("{server}: its response is unreadable"));
                self.missing.push(server.clone());
            }
        }
    }

    fn missing(&mut self, missing: Missing, is_owed: bool) {
        if is_owed && !self.missing.contains(&missing.node) {
            self.failures.extend(match missing.reason {
                MissingReason::Failed => Some(format!("{missing}, for example because its response exceeds the size limit: its log has the cause")),
                MissingReason::Busy | MissingReason::Starting => Some(missing.to_string()),
                _ => None,
            });
            self.missing.push(missing.node);
        }
    }
}

impl<C: Collector> Drop for QueueSink<C> {
    fn drop(&mut self) {
        let missing: Vec<_> = self.missing.iter().map(NodeId::as_str).collect();
        let done =
            Message::Done { answer_to: self.id, missing: &missing, failures: &self.failures, error: None };
        self.queue.put(&done, &self.collector.finish());
    }
}

/// The binding gets each response as an answer: a list or count in JSON, anything else as it was sent.
pub(super) struct Answers {
    pub(super) op: Op,
    pub(super) is_application_event: bool,
}

impl Collector for Answers {
    fn take(&mut self, _: &NodeId, body: &Bytes) -> Result<Option<Option<Payload>>> {
        if self.is_application_event {
            server_events::check_response(body)?;
        }
        let json = match self.op {
            Op::Deliver => return Ok(Some(decode_ack(body)?.1.ok().map(encode_value))),
            Op::Sockets => {
                let socket = |SocketRecord { id, server, rooms, data }| Socket {
                    id,
                    server,
                    rooms,
                    data: String::from_utf8_lossy(&data).into(),
                };
                let sockets: Vec<_> =
                    decode_body::<Vec<SocketRecord>>(body)?.into_iter().map(socket).collect();
                serde_json::to_vec(&sockets)?.into()
            }
            Op::Rooms => serde_json::to_vec(&decode_body::<Vec<String>>(body)?)?.into(),
            Op::Count => decode_body::<u64>(body)?.to_string().into(),
            _ => body.clone(),
        };
        Ok(Some(Some((json, SmallVec::new()))))
    }
}
