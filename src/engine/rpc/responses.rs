//! The requester's side of a request: a stream of responses. When it ends, every target server has either finished or is listed as missing.

use std::convert::Infallible;
use std::fmt::{self, Display};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::sync::mpsc;

use super::RESPONSE_GRACE;
use super::open::Class;
use crate::base::ids::{NodeId, PeerSlot, Seq};
use crate::engine::rpc::Rpc;
use crate::peers::peer::{Peer, count};
use crate::quic::wire::Header;

/// Why a server's responses to a request are missing or incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum MissingReason {
    /// The server left, died or restarted before it had sent all responses. One that only seemed dead may still execute the request.
    #[error("it left or died")]
    Left,
    /// There was no link to the server for some seconds, or when the timeout expired. It may have executed the request, or do so later.
    #[error("it is unreachable")]
    Unreachable,
    /// The server did not respond in time. It may have executed the request.
    #[error("it did not respond in time")]
    TimedOut,
    /// Frames to or from the server were lost. It may have executed the request.
    #[error("messages were lost")]
    Lost,
    /// The server has reached its request limit, and did not execute this one.
    #[error("it is busy")]
    Busy,
    /// The server could not execute or finish the request. Its log has the reason.
    #[error("it failed")]
    Failed,
    /// Only in a flush: this server is new, and is not ready because other servers may be running.
    #[error("it has not found its cluster yet")]
    Starting,
    /// Only in a flush: this server cannot reach any of the two or more other [failure domains](crate::NodeBuilder::failure_domain), which
    /// may have gone on without it.
    #[error(
        "it is fenced, because it reaches no other failure domain; if those are gone for good, start a server in another domain, or stop all \
         servers of this one and then start them"
    )]
    Fenced,
}

/// A server whose responses to a request are missing or incomplete.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Missing {
    /// The id of the server.
    pub node: NodeId,
    /// Why its responses are missing.
    pub reason: MissingReason,
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.node, self.reason)
    }
}

/// Too many requests from this server are waiting for responses. The new request was not sent. The others are not affected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{limit} requests are waiting for responses from other servers, which is the limit")]
pub struct TooManyRequests {
    /// [`max_requests`](crate::node::config::RequestsConfig::max_requests).
    pub limit: usize,
}

/// An update from one server for a pending request.
pub(in crate::engine) enum Response {
    Body(Bytes),
    /// The server has finished. The reason is set if its responses are incomplete.
    End(Option<MissingReason>),
    /// Requests among the frames up to this one, or their responses, may be lost.
    Lost(Seq),
    /// The request has made room for a newer one, and ends as if it had timed out.
    Evicted,
}

/// The responses to an outgoing request. Dropping it cancels the request on all servers.
pub(crate) struct ResponseStream {
    rpc: Arc<Rpc>,
    /// The request id.
    pub(in crate::engine) id: u64,
    receiver: mpsc::UnboundedReceiver<(PeerSlot, Response)>,
    /// The servers that have not finished responding.
    pending: SmallVec<[Pending; 4]>,
    /// The servers whose responses are missing. The list is complete when the stream has ended.
    pub(crate) missing: Vec<Missing>,
    /// Completes at the timeout. Stalls of this process do not count, because responses then wait in the socket.
    deadline: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    /// After this many responses from a server, it is granted as much new credit.
    grant_at: u32,
}

/// A server that has not finished responding.
struct Pending {
    /// None for this server.
    peer: Option<Arc<Peer>>,
    /// The number of responses consumed since the last credit grant.
    taken: u32,
    /// The frame with the request, or one shortly before it.
    sent: Seq,
}

impl Pending {
    /// A request that is about to be queued for this server.
    fn new(peer: Option<Arc<Peer>>) -> Self {
        let sent = peer.as_ref().map_or(Seq(0), |peer| peer.last().next());
        Self { peer, taken: 0, sent }
    }

    fn slot(&self) -> PeerSlot {
        self.peer.as_ref().map_or(PeerSlot::SELF, |peer| peer.slot)
    }
}

impl ResponseStream {
    /// Registers a request to these servers. `None` stands for this server.
    pub(in crate::engine) fn new(
        rpc: &Arc<Rpc>,
        class: Class,
        servers: impl Iterator<Item = Option<Arc<Peer>>>,
        missing: Vec<Missing>,
        timeout: Option<Duration>,
        credit: u32,
    ) -> Result<Self, TooManyRequests> {
        let deadline = timeout.map(|timeout| -> Pin<Box<dyn Future<Output = ()> + Send + Sync>> {
            Box::pin(Arc::clone(&rpc.router.clock.active).sleep(timeout))
        });
        let id = rpc.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let (sender, receiver) = mpsc::unbounded_channel();
        let Ok(evicted) = rpc.pending.lock().insert(id, class, || sender) else {
            rpc.warn_of_rejection();
            return Err(TooManyRequests { limit: rpc.config.max_requests });
        };
        if let Some(evicted) = evicted {
            let _ = evicted.send((PeerSlot::SELF, Response::Evicted));
            rpc.warn_of_eviction();
        }
        Ok(Self {
            rpc: Arc::clone(rpc),
            id,
            receiver,
            pending: servers.map(Pending::new).collect(),
            missing,
            deadline,
            grant_at: (credit / 2).max(1),
        })
    }

    /// The next response, decoded by `read`, with the server that sent it. `None` if all servers have finished, or after the timeout.
    pub(crate) fn poll_next<T, E: Display>(
        &mut self,
        cx: &mut Context<'_>,
        mut read: impl FnMut(&Bytes) -> Result<T, E>,
    ) -> Poll<Option<(NodeId, T)>> {
        while !self.pending.is_empty() {
            let Poll::Ready(Some((slot, response))) = self.receiver.poll_recv(cx) else {
                // tokio's cooperative budget limits the messages per poll of a task. The remaining ones arrived in time, too.
                if !self.receiver.is_empty() {
                    return Poll::Pending;
                }
                let Some(deadline) = &mut self.deadline else { return Poll::Pending };
                ready!(deadline.as_mut().poll(cx));
                count(&self.rpc.router.counters.requests_timed_out, 1);
                self.abandon_all();
                break;
            };
            match (response, self.pending.iter().position(|server| server.slot() == slot)) {
                (Response::Evicted, _) => self.abandon_all(),
                (_, None) => {}
                (Response::Body(body), Some(index)) => {
                    self.extend_deadline(cx);
                    self.consume(index);
                    let server = self.name(&self.pending[index]);
                    match read(&body) {
                        Ok(value) => return Poll::Ready(Some((server, value))),
                        Err(error) => self.unreadable(server, &error),
                    }
                }
                (Response::End(reason), Some(_)) => self.end(slot, reason),
                // A request that was not sent yet continues. One without a timeout always ends, because its caller retries.
                (Response::Lost(until), Some(index)) => {
                    if self.deadline.is_none() || self.pending[index].sent <= until {
                        self.end(slot, Some(MissingReason::Lost));
                    }
                }
            }
        }
        Poll::Ready(None)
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

    /// Removes a server that the request is not sent to.
    pub(in crate::engine) fn skip(&mut self, slot: PeerSlot, reason: MissingReason) {
        if let Some(server) = self.remove(slot) {
            self.miss(self.name(&server), reason);
        }
    }

    /// Stops waiting for a server. If there is a reason, its responses are incomplete.
    pub(in crate::engine) fn end(&mut self, slot: PeerSlot, reason: Option<MissingReason>) {
        let Some(server) = self.remove(slot) else { return };
        if let Some(reason) = reason {
            self.miss(self.name(&server), reason);
            // The server may still be working on its responses.
            self.rpc.send_header(server.peer.as_ref(), &Header::Cancel { id: self.id });
        }
    }

    fn remove(&mut self, slot: PeerSlot) -> Option<Pending> {
        let index = self.pending.iter().position(|server| server.slot() == slot)?;
        Some(self.pending.swap_remove(index))
    }

    fn name(&self, server: &Pending) -> NodeId {
        server.peer.as_ref().map_or(&self.rpc.router.id, |peer| &peer.id).clone()
    }

    /// Lists a server as missing, unless it is listed already. Returns whether it was added.
    fn miss(&mut self, node: NodeId, reason: MissingReason) -> bool {
        let is_first = self.missing.iter().all(|missing| missing.node != node);
        if is_first {
            self.missing.push(Missing { node, reason });
        }
        is_first
    }

    fn unreadable(&mut self, peer: NodeId, error: &dyn Display) {
        if self.miss(peer.clone(), MissingReason::Failed) {
            let node = &self.rpc.router.id;
            tracing::warn!(%node, %peer, %error, "dropped an undecodable response from another server");
        }
    }

    /// Counts a consumed response. After [`grant_at`](Self::grant_at) responses, grants the server more credit, which releases
    /// backpressure.
    fn consume(&mut self, index: usize) {
        let server = &mut self.pending[index];
        server.taken += 1;
        if server.taken >= self.grant_at {
            let answers = std::mem::take(&mut server.taken);
            self.rpc.send_header(server.peer.as_ref(), &Header::Credit { id: self.id, answers });
        }
    }

    /// Extends an expired timeout while responses keep coming: flow control holds further ones back until the earlier ones are consumed.
    fn extend_deadline(&mut self, cx: &mut Context<'_>) {
        if let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(cx).is_ready()
        {
            *deadline = Box::pin(Arc::clone(&self.rpc.router.clock.active).sleep(RESPONSE_GRACE));
        }
    }

    /// Stops waiting for all servers.
    fn abandon_all(&mut self) {
        while let Some(server) = self.pending.first() {
            let is_away = server.peer.as_ref().is_some_and(|peer| !peer.state().is_linked());
            let reason = if is_away { MissingReason::Unreachable } else { MissingReason::TimedOut };
            self.end(server.slot(), Some(reason));
        }
    }
}

impl Drop for ResponseStream {
    fn drop(&mut self) {
        self.rpc.pending.lock().remove(self.id);
        self.abandon_all();
    }
}
