//! Requests of other servers that wait for the binding's answers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::{Client, Clients};
use crate::base::hash::HashMap;
use crate::bridge::Queue;
use crate::bridge::messages::Message;
use crate::engine::Reply;
use crate::quic::wire::acks::{NoAck, NotSent, encode_ack};
use crate::quic::wire::events::decode_value;
use crate::quic::wire::{EndStatus, RequestHeader};

/// The number of the answering client, and the payload with the lengths of its attachments. No payload means that there will be none.
type Answer = (u64, Option<(Bytes, Vec<u32>)>);

/// The last request number, and the open requests. The engine limits how many it serves.
#[derive(Default)]
pub(super) struct OpenRequests(Mutex<(u64, HashMap<u64, mpsc::Sender<Answer>>)>);

/// Dropping it tells the binding that the request is over.
pub(super) struct OpenRequest {
    pub(super) number: u64,
    pub(super) answers: mpsc::Receiver<Answer>,
    all: Arc<OpenRequests>,
    queue: Arc<Queue>,
    receiver: u32,
}

impl Clients {
    /// Passes on a client's answer to a request.
    pub fn answer(&self, request: u64, client: u64, payload: Option<(Bytes, Vec<u32>)>) {
        if let Some(answers) = self.requests.0.lock().1.get(&request) {
            // There is space for one answer of each client.
            let _ = answers.try_send((client, payload));
        }
    }

    pub(super) fn open_request(&self, expected: usize) -> OpenRequest {
        let (sender, answers) = mpsc::channel(expected);
        let (last, open) = &mut *self.requests.0.lock();
        *last += 1;
        open.insert(*last, sender);
        OpenRequest {
            number: *last,
            answers,
            all: Arc::clone(&self.requests),
            queue: Arc::clone(&self.writer.queue),
            receiver: self.writer.receiver,
        }
    }

    /// Responds with each client's acknowledgement, or with the reason why there is none.
    pub(super) fn collect_acks(
        &self,
        mut request: OpenRequest,
        clients: &[Client],
        header: &RequestHeader<'_>,
        reply: &Reply,
    ) {
        let mut waiting: HashMap<_, _> =
            clients.iter().map(|it| (it.id.0, short_id(it).parse().unwrap_or_default())).collect();
        let clock = Arc::clone(&self.table.router().clock.active);
        let kind = self.kind;
        let timeout = header.timeout();
        let responder = reply.clone();
        reply.spawn(async move {
            let respond = async |ack| match encode_ack(ack) {
                Ok(body) => responder.respond(body).await,
                Err(error) => {
                    tracing::warn!(%error, "dropped a client's acknowledgement for another server");
                    responder.end_as(EndStatus::Failed);
                }
            };
            let mut deadline = std::pin::pin!(clock.sleep(timeout.unwrap_or(Duration::MAX)));
            while !waiting.is_empty() {
                let (client, payload) = tokio::select! {
                    biased;
                    Some(answer) = request.answers.recv() => answer,
                    () = &mut deadline => break,
                };
                let Some(socket) = waiting.remove(&client) else { continue };
                let ack = payload.ok_or(NoAck::Socket(NotSent::Closed)).and_then(|(payload, attachments)| {
                    decode_value(kind, &attachments, &payload)
                        .map_err(|error| NoAck::Decode(error.to_string()))
                });
                respond((socket, ack)).await;
            }
            drop(request);
            for socket in waiting.into_values() {
                respond((socket, Err(NoAck::Timeout))).await;
            }
        });
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.all.0.lock().1.remove(&self.number);
        self.queue.put(&Message::RequestEnded { receiver: self.receiver, request: self.number }, &[]);
    }
}

/// The id of a socket as socketioxide knows it.
pub(super) fn short_id(client: &Client) -> &str {
    client.sink.id.get(..16).unwrap_or(&client.sink.id)
}
