//! The requester's side of a request: a stream of responses. When it ends, every target server has either finished or is listed as missing.

use std::convert::Infallible;
use std::fmt::Display;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::sync::mpsc;

use super::RESPONSE_GRACE;
use super::call::{Call, ResponseSink, slot_of};
use super::missing::{Missing, MissingReason};
use crate::base::ids::{NodeId, PeerSlot};
use crate::engine::rpc::Rpc;
use crate::peers::peer::Peer;
use crate::quic::wire::Header;

/// A result of a request, on its way to the stream.
pub(super) enum Update {
    /// `None` stands for this server.
    Response(Option<Arc<Peer>>, Bytes),
    Missing {
        missing: Missing,
        is_owed: bool,
    },
}

impl ResponseSink for mpsc::UnboundedSender<Update> {
    fn response(&mut self, from: Option<&Arc<Peer>>, body: &Bytes) {
        // Copied, because the original keeps the link's whole receive buffer in memory.
        let _ = self.send(Update::Response(from.cloned(), Bytes::copy_from_slice(body)));
    }

    fn missing(&mut self, missing: Missing, is_owed: bool) {
        let _ = self.send(Update::Missing { missing, is_owed });
    }
}

/// Completes after some active time. Stalls of this process do not count, because responses then wait in the socket.
type Timer = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

/// The responses to an outgoing request. Dropping it cancels the request on all servers.
pub(crate) struct ResponseStream {
    rpc: Arc<Rpc>,
    call: Arc<Call>,
    updates: mpsc::UnboundedReceiver<Update>,
    /// The servers whose responses are missing. The list is complete when the stream has ended. For an acknowledged emit or a server event
    /// to all servers, it has only those that owe an answer.
    pub(crate) missing: Vec<Missing>,
    pub(super) lists_excused: bool,
    deadline: Option<Timer>,
    /// Completes at the next [review](Call::review).
    review: Option<Timer>,
    /// The number of responses consumed since the last credit grant, for each server.
    taken: SmallVec<(PeerSlot, u32), 4>,
    /// After this many responses from a server, it is granted as much new credit.
    grant_at: u32,
}

impl ResponseStream {
    pub(super) fn new(
        rpc: &Arc<Rpc>,
        call: Arc<Call>,
        updates: mpsc::UnboundedReceiver<Update>,
        timeout: Option<Duration>,
        credit: u32,
    ) -> Self {
        Self {
            rpc: Arc::clone(rpc),
            lists_excused: !call.class.is_call(),
            call,
            updates,
            missing: Vec::new(),
            deadline: timeout.map(|timeout| timer(rpc, timeout)),
            review: None,
            taken: SmallVec::new(),
            grant_at: (credit / 2).max(1),
        }
    }

    /// The request id.
    pub(in crate::engine) fn id(&self) -> u64 {
        self.call.id
    }

    /// Records that the only room of an acknowledged emit is the id of a local socket. Other servers then owe nothing for that id.
    #[cfg(feature = "socketioxide")]
    pub(crate) fn note_local_socket(&self) {
        self.call.note_local_socket();
    }

    /// Whether no further response can arrive.
    pub(in crate::engine) fn is_over(&self) -> bool {
        self.call.is_over()
    }

    /// The next response, decoded by `read`, with the server that sent it. `None` if all servers have finished, or after the timeout.
    pub(crate) fn poll_next<T, E: Display>(
        &mut self,
        cx: &mut Context<'_>,
        mut read: impl FnMut(&Bytes) -> Result<T, E>,
    ) -> Poll<Option<(NodeId, T)>> {
        loop {
            match self.updates.poll_recv(cx) {
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Ready(Some(Update::Missing { missing, is_owed })) => {
                    if is_owed || self.lists_excused {
                        self.miss(missing);
                    }
                }
                Poll::Ready(Some(Update::Response(from, body))) => {
                    self.extend_deadline(cx);
                    self.consume(from.as_ref());
                    let server = self.rpc.name_of(from.as_ref()).clone();
                    match read(&body) {
                        Ok(value) => return Poll::Ready(Some((server, value))),
                        Err(error) => self.unreadable(server, &error),
                    }
                }
                // tokio's cooperative budget limits the messages per poll of a task. The remaining ones arrived in time, too.
                Poll::Pending if !self.updates.is_empty() || self.poll_timers(cx).is_pending() => {
                    return Poll::Pending;
                }
                Poll::Pending => {}
            }
        }
    }

    /// As [`poll_next`](Self::poll_next). Cancel safe.
    pub(crate) async fn next<T, E: Display>(
        &mut self,
        mut read: impl FnMut(&Bytes) -> Result<T, E>,
    ) -> Option<(NodeId, T)> {
        poll_fn(|cx| self.poll_next(cx, &mut read)).await
    }

    /// Passes all responses to `take`. Returns the servers whose responses are missing.
    pub(crate) async fn all<T, E: Display>(
        mut self,
        mut read: impl FnMut(&Bytes) -> Result<T, E>,
        mut take: impl FnMut(NodeId, T),
    ) -> Vec<Missing> {
        while let Some((server, value)) = self.next(&mut read).await {
            take(server, value);
        }
        std::mem::take(&mut self.missing)
    }

    /// Discards all responses. Returns the servers whose responses are missing.
    pub(crate) async fn finished(self) -> Vec<Missing> {
        self.all(|_| Ok::<_, Infallible>(()), |_, ()| ()).await
    }

    /// Ready if a timer has fired, and may have ended the request.
    fn poll_timers(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.deadline.take_if(|deadline| deadline.as_mut().poll(cx).is_ready()).is_some() {
            self.deadline = self.call.expire(&self.rpc).map(|extension| timer(&self.rpc, extension));
            return Poll::Ready(());
        }
        if self.review.is_none() {
            self.review = self.call.until_review(&self.rpc).map(|time| timer(&self.rpc, time));
        }
        if self.review.take_if(|review| review.as_mut().poll(cx).is_ready()).is_some() {
            self.call.review(&self.rpc);
            return Poll::Ready(());
        }
        Poll::Pending
    }

    /// Lists a server as missing, unless it is listed already. Returns whether it was added.
    fn miss(&mut self, missing: Missing) -> bool {
        let is_first = self.missing.iter().all(|other| other.node != missing.node);
        if is_first {
            self.missing.push(missing);
        }
        is_first
    }

    fn unreadable(&mut self, peer: NodeId, error: &dyn Display) {
        if self.miss(Missing { node: peer.clone(), reason: MissingReason::Failed }) {
            warn_of_unreadable(&self.rpc.router.id, &peer, error);
        }
    }

    /// Counts a consumed response. After [`grant_at`](Self::grant_at) responses, grants the server more credit, which releases
    /// backpressure.
    fn consume(&mut self, from: Option<&Arc<Peer>>) {
        let slot = slot_of(from);
        let index = self.taken.iter().position(|(other, _)| *other == slot).unwrap_or_else(|| {
            self.taken.push((slot, 0));
            self.taken.len() - 1
        });
        let (_, taken) = &mut self.taken[index];
        *taken += 1;
        if *taken >= self.grant_at {
            self.rpc.send_header(from, &Header::Credit { id: self.call.id, answers: std::mem::take(taken) });
        }
    }

    /// Extends an expired timeout while responses keep coming: flow control holds further ones back until the earlier ones are consumed.
    fn extend_deadline(&mut self, cx: &mut Context<'_>) {
        if let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(cx).is_ready()
        {
            *deadline = timer(&self.rpc, RESPONSE_GRACE);
        }
    }
}

impl Drop for ResponseStream {
    fn drop(&mut self) {
        self.rpc.pending.lock().remove(self.call.id);
        self.call.abandon(&self.rpc);
    }
}

pub(crate) fn warn_of_unreadable(node: &NodeId, peer: &NodeId, error: &dyn Display) {
    tracing::warn!(%node, %peer, %error, "dropped an undecodable response from another server");
}

fn timer(rpc: &Rpc, time: Duration) -> Timer {
    Box::pin(Arc::clone(&rpc.router.clock.active).sleep(time))
}
