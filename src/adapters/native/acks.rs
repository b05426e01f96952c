//! Acknowledgements in the native API: how a client sends one, and how the emitter collects them. Each selected client yields one result,
//! unless its server is reported as missing.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::{ClientId, Sink};
use crate::base::clock::active::ActiveClock;
use crate::base::hash::HashSet;
use crate::base::ids::NodeId;
use crate::engine::{Missing, Reply, ResponseStream};
pub use crate::quic::wire::AckError;
use crate::quic::wire::{Acknowledged, RESPONSE_BYTES};

/// The maximum size of a response, excluding the acknowledgement itself, in bytes.
const RESPONSE_HEADER_BYTES: usize = 64;

/// The acknowledgement of one client.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientAck {
    /// The client's server.
    pub node: NodeId,
    /// The client's id on that server.
    pub client: ClientId,
    /// The acknowledgement, or the reason why there is none.
    pub result: Result<Bytes, AckError>,
}

/// The acknowledgements of a message, in arrival order. There is one [`ClientAck`] for each selected client, except for clients on
/// servers that are [`missing`](Self::missing).
///
/// The stream ends when every server has sent all its acknowledgements, has timed out or has left. Flow control bounds the memory: a
/// server sends further acknowledgements only as they are read here. If they are not read in time, some may be lost, and the server is
/// reported as missing. Dropping this value cancels the request and frees its state.
#[must_use = "dropping `Acks` discards the acknowledgements"]
pub struct Acks {
    responses: ResponseStream,
    /// Acknowledgements that arrived in one batch and have not been returned yet.
    buffered: VecDeque<ClientAck>,
}

impl Acks {
    pub(super) fn new(responses: ResponseStream) -> Self {
        Self { responses, buffered: VecDeque::new() }
    }

    /// Waits for the next acknowledgement. `None` at the end. Cancel safe.
    pub async fn next(&mut self) -> Option<ClientAck> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// The polling form of [`next`](Self::next), for implementing a stream.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<ClientAck>> {
        loop {
            if let Some(ack) = self.buffered.pop_front() {
                return Poll::Ready(Some(ack));
            }
            let next = ready!(self.responses.poll_next(cx, Acknowledged::decode));
            let Some((node, acks)) = next else { return Poll::Ready(None) };
            let ack = |client, result| ClientAck { node: node.clone(), client: ClientId(client), result };
            match acks {
                Acknowledged::Given(client, payload) => self.buffered.push_back(ack(client, Ok(payload))),
                Acknowledged::Failed(reason, clients) => {
                    self.buffered.extend(clients.into_iter().map(|client| ack(client, Err(reason))));
                }
            }
        }
    }

    /// The servers whose acknowledgements are missing or incomplete so far, with the reason. Complete when [`next`](Self::next) has
    /// returned `None`.
    pub fn missing(&self) -> &[Missing] {
        &self.responses.missing
    }
}

impl fmt::Debug for Acks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acks").field("missing", &self.missing()).finish_non_exhaustive()
    }
}

/// Sends a client's acknowledgement of a message, now or later, from any thread. Dropping it notifies the message's sender that there is
/// none.
#[derive(Debug)]
pub struct AckSender {
    client: ClientId,
    to: Option<mpsc::UnboundedSender<Ack>>,
}

/// A client and its acknowledgement, if it sent one.
pub(super) type Ack = (ClientId, Option<Bytes>);

impl AckSender {
    pub(super) fn new(client: ClientId, to: &mpsc::UnboundedSender<Ack>) -> Self {
        Self { client, to: Some(to.clone()) }
    }

    /// Sends the acknowledgement. Never waits. It is discarded if the message's sender is no longer waiting.
    pub fn send(mut self, payload: impl Into<Bytes>) {
        self.resolve(Some(payload.into()));
    }

    /// Whether the sender of the message waits for an acknowledgement.
    pub fn is_wanted(&self) -> bool {
        self.to.as_ref().is_some_and(|to| !to.is_closed())
    }

    fn resolve(&mut self, payload: Option<Bytes>) {
        if let Some(to) = self.to.take() {
            // Fails if the requester is no longer waiting.
            let _ = to.send((self.client, payload));
        }
    }
}

impl Drop for AckSender {
    fn drop(&mut self) {
        self.resolve(None);
    }
}

/// A sink made from a closure that acknowledges.
pub(super) struct WithAck<F>(pub(super) F);

impl<F: Fn(Bytes, AckSender) + Send + Sync + 'static> Sink for WithAck<F> {
    fn deliver(&self, message: Bytes) {
        (self.0)(message, AckSender { client: ClientId(0), to: None });
    }

    fn deliver_with_ack(&self, message: Bytes, ack: AckSender) {
        (self.0)(message, ack);
    }
}

/// Streams the acknowledgements of local clients to the requester, until all have arrived or the timeout expires.
pub(super) async fn collect(
    mut acks: mpsc::UnboundedReceiver<Ack>,
    mut waiting: HashSet<ClientId>,
    timeout: Option<Duration>,
    active: Arc<ActiveClock>,
    max_frame_bytes: usize,
    reply: Reply,
) {
    let limit = max_frame_bytes.saturating_sub(RESPONSE_HEADER_BYTES);
    let mut deadline = pin!(active.sleep(timeout.unwrap_or(Duration::MAX)));
    loop {
        let next = tokio::select! {
            biased;
            next = acks.recv() => next,
            () = &mut deadline => break,
        };
        let Some((client, payload)) = next else { return };
        waiting.remove(&client);
        let ack = match payload {
            None => Acknowledged::Failed(AckError::Dropped, vec![client.0]),
            Some(payload) if payload.len() > limit => {
                Acknowledged::Failed(AckError::TooLarge, vec![client.0])
            }
            Some(payload) => Acknowledged::Given(client.0, payload),
        };
        reply.respond(ack.encode()).await;
    }
    let late: Vec<u64> = waiting.into_iter().map(|client| client.0).collect();
    for part in late.chunks(RESPONSE_BYTES / 8) {
        reply.respond(Acknowledged::Failed(AckError::TimedOut, part.to_vec()).encode()).await;
    }
}
