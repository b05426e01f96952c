//! Requests of other servers that wait for the binding's answers.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use socketioxide_core::Sid;

use super::{Client, Clients};
use crate::base::hash::HashMap;
use crate::bridge::messages::Message;
use crate::engine::Reply;
use crate::engine::rpc::awaited_acks::AwaitedAcks;
use crate::quic::wire::acks::{NoAck, NotSent, SocketAck, encode_ack};
use crate::quic::wire::events::decode_value;
use crate::quic::wire::{EndStatus, RequestHeader};

/// The last request number, and the open requests. The engine limits how many it serves.
#[derive(Default)]
pub(super) struct OpenRequests(Mutex<(u64, HashMap<u64, Acks>)>);

type Acks = Arc<AwaitedAcks<Sid>>;

impl Clients {
    /// Passes on a client's answer to a request: the payload with the lengths of its attachments, or `None` if there will be none.
    pub fn answer(&self, request: u64, client: u64, payload: Option<(Bytes, Vec<u32>)>) {
        let Some(acks) = self.requests.0.lock().1.get(&request).cloned() else { return };
        acks.answer(client, |reply, socket| {
            let ack = payload.ok_or(NoAck::Socket(NotSent::Closed)).and_then(|(payload, attachments)| {
                decode_value(self.kind, &attachments, &payload)
                    .map_err(|error| NoAck::Decode(error.to_string()))
            });
            respond(reply, (socket, ack));
        });
    }

    /// Responds with each client's acknowledgement, or with the reason why there is none. Returns the number of the request. The binding is
    /// told when the request is over.
    pub(super) fn await_acks(&self, clients: &[Client], header: &RequestHeader<'_>, reply: &Reply) -> u64 {
        let sockets = clients.iter().map(|it| (it.id.0, short_id(it).parse().unwrap_or_default())).collect();
        let (all, queue, receiver) =
            (Arc::clone(&self.requests), Arc::clone(&self.writer.queue), self.writer.receiver);
        let (last, open) = &mut *self.requests.0.lock();
        *last += 1;
        let request = *last;
        let on_end = move |reply: &Reply, silent: HashMap<u64, Sid>| {
            all.0.lock().1.remove(&request);
            queue.put(&Message::RequestEnded { receiver, request }, &[]);
            silent.into_values().for_each(|socket| respond(reply, (socket, Err(NoAck::Timeout))));
        };
        let clock = &self.table.router().clock.active;
        open.insert(request, AwaitedAcks::new(reply, sockets, header.timeout(), clock, on_end));
        request
    }
}

fn respond(reply: &Reply, ack: SocketAck) {
    match encode_ack(ack) {
        Ok(body) => reply.send(body),
        Err(error) => {
            tracing::warn!(
                error = error.to_string(),
                "dropped a client's acknowledgement for another server"
            );
            reply.end_as(EndStatus::Failed);
        }
    }
}

/// The id of a socket as socketioxide knows it.
pub(super) fn short_id(client: &Client) -> &str {
    client.sink.id.get(..16).unwrap_or(&client.sink.id)
}
