//! The responder's side of a request. Each response consumes one credit from the requester, and waits when there is none: see
//! [`rpc`](super). Any other response is queued in the call that makes it, so it keeps its place among this server's frames.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Semaphore, mpsc};

use super::open::{Class, OpenRequests};
use crate::base::ids::RoomKey;
use crate::base::tasks;
use crate::engine::rpc::Rpc;
use crate::peers::peer::{Peer, count};
use crate::quic::wire::{EndStatus, FrameError, Header, RequestHeader, encode_body};

/// The backpressure threshold: responses wait while this many response bytes are queued for the requester, to leave memory for broadcasts.
const QUEUED_BYTES: usize = 1 << 20;

/// The maximum credit that a request can hold.
pub(super) const MAX_CREDIT: u32 = 1 << 20;

/// The maximum number of list parts that wait to be sent, about 32 KiB each. Further list requests fail with [`EndStatus::Busy`]. A single
/// list may have more parts.
pub(in crate::engine) const MAX_PARTS: u32 = 2048;

/// The maximum number of unread follow-up messages to a request, about 32 KiB each. The names of all rooms that a server can watch fit.
const MAX_FOLLOW_UPS: usize = 4096;

/// The requests that this server is serving, by requester and id. The map is ordered because the key contains an address, whose hash would
/// differ between two runs of a simulation.
pub(in crate::engine) struct Serving {
    requests: Mutex<OpenRequests<(usize, u64), Weak<Responder>>>,
    is_leaving: AtomicBool,
}

/// The key of a request. The requester `None` is this server.
fn key(requester: Option<&Arc<Peer>>, id: u64) -> (usize, u64) {
    (requester.map_or(0, |peer| Arc::as_ptr(peer) as usize), id)
}

impl Serving {
    pub(super) fn new(limit: usize) -> Self {
        Self { requests: Mutex::new(OpenRequests::new(limit)), is_leaving: AtomicBool::new(false) }
    }

    pub(in crate::engine) fn len(&self) -> usize {
        self.requests.lock().len()
    }

    /// Adds flow control credit to a request.
    pub(in crate::engine) fn grant(&self, requester: Option<&Arc<Peer>>, id: u64, credit: u32) {
        if let Some(responder) = self.get(requester, id) {
            let left = (MAX_CREDIT as usize).saturating_sub(responder.credit.available_permits());
            responder.credit.add_permits(left.min(credit as usize));
        }
    }

    /// Passes a follow-up message to a request: see [`Reply::follow_ups`]. If the channel is full, this and all further ones are dropped.
    pub(in crate::engine) fn pass(&self, requester: Option<&Arc<Peer>>, id: u64, body: Bytes) {
        if let Some(responder) = self.get(requester, id) {
            let mut more = responder.more.lock();
            if more.as_ref().is_some_and(|more| more.try_send(body).is_err()) {
                *more = None;
            }
        }
    }

    /// Cancels a request.
    pub(in crate::engine) fn cancel(&self, requester: Option<&Arc<Peer>>, id: u64) {
        if let Some(responder) = self.get(requester, id) {
            responder.close();
        }
    }

    /// Cancels all requests from a requester. Returns whether there were any.
    pub(in crate::engine) fn cancel_all(&self, requester: &Arc<Peer>) -> bool {
        let (of, _) = key(Some(requester), 0);
        let all = self.requests.lock().remove_range((of, 0), (of, u64::MAX));
        all.iter().filter_map(Weak::upgrade).map(|responder| responder.close()).count() > 0
    }

    /// Fails the acknowledged emits and server events of other servers that are still open, because the links are about to close.
    pub(in crate::engine) fn leave(&self) {
        self.is_leaving.store(true, Ordering::SeqCst);
        let open: Vec<_> = self.requests.lock().values().cloned().collect();
        open.iter().filter_map(Weak::upgrade).filter(|it| it.is_call).for_each(|responder| {
            let is_waiting = responder.is_waiting.get().is_some_and(|is_waiting| is_waiting());
            responder.end_now(if is_waiting { EndStatus::Done } else { EndStatus::Failed });
        });
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::SeqCst)
    }

    fn get(&self, requester: Option<&Arc<Peer>>, id: u64) -> Option<Arc<Responder>> {
        self.requests.lock().get(key(requester, id)).and_then(Weak::upgrade)
    }
}

/// Sends responses to a request. Dropping the last clone sends [`Header::End`] to the requester.
#[derive(Clone)]
pub(crate) struct Reply(Option<Arc<Responder>>);

struct Responder {
    rpc: Arc<Rpc>,
    /// `None` if this server is the requester.
    requester: Option<Arc<Peer>>,
    /// The request id.
    id: u64,
    /// See [`Class::is_call`].
    is_call: bool,
    /// The namespace, if the request is a server event of the application.
    event_namespace: Option<RoomKey>,
    /// One permit for each response that may be sent. Closed when the request is cancelled.
    credit: Semaphore,
    /// Has no permits. Closed when the request is cancelled or has ended.
    cancelled: Arc<Semaphore>,
    status: Mutex<EndStatus>,
    /// Passes the requester's follow-up messages to the handler.
    more: Mutex<Option<mpsc::Sender<Bytes>>>,
    /// See [`Reply::lend`].
    is_lent: AtomicBool,
    /// See [`Reply::waits_while`].
    is_waiting: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    on_eviction: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
}

impl Reply {
    /// The reply to a command. It discards all responses.
    pub(crate) fn nobody() -> Self {
        Self(None)
    }

    /// The reply to a new request from a peer or from this server. `None` if there are too many requests, or if the id is in use.
    pub(in crate::engine) fn new(
        rpc: &Arc<Rpc>,
        requester: Option<&Arc<Peer>>,
        header: &RequestHeader<'_>,
    ) -> Option<Self> {
        let class = requester.map_or(Class::Own, |_| Class::of(header.op, &header.names, &header.to));
        let mut responder = None;
        let inserted = rpc.serving.requests.lock().insert(key(requester, header.id), class, || {
            Arc::downgrade(responder.insert(Arc::new(Responder {
                rpc: Arc::clone(rpc),
                requester: requester.cloned(),
                id: header.id,
                is_call: class.is_call(),
                event_namespace: super::event_namespace(header),
                credit: Semaphore::new(header.credit.clamp(1, MAX_CREDIT) as usize),
                cancelled: Arc::new(Semaphore::new(0)),
                status: Mutex::new(EndStatus::Done),
                more: Mutex::default(),
                is_lent: AtomicBool::new(false),
                is_waiting: OnceLock::new(),
                on_eviction: Mutex::default(),
            })))
        });
        if let Some(evicted) = inserted.ok()?.and_then(|evicted| evicted.upgrade()) {
            evicted.evict();
        }
        Some(Self(responder))
    }

    /// Calls `release` if the request has to make room for a newer one. For state that no task of [`spawn`](Self::spawn) owns.
    #[cfg(feature = "bridge")]
    pub(crate) fn on_eviction(&self, release: impl FnOnce() + Send + 'static) {
        if let Some(responder) = &self.0 {
            responder.on_eviction.lock().push(Box::new(release));
        }
    }

    /// While `is_waiting` is true, no handler has begun, so a server that leaves owes no answer.
    #[cfg(feature = "bridge")]
    pub(crate) fn waits_while(&self, is_waiting: impl Fn() -> bool + Send + Sync + 'static) {
        if let Some(responder) = &self.0 {
            let _ = responder.is_waiting.set(Box::new(is_waiting));
        }
    }

    /// The requester's follow-up messages to this request. The channel closes if the requester sends them too fast.
    pub(in crate::engine) fn follow_ups(&self) -> mpsc::Receiver<Bytes> {
        let (sender, receiver) = mpsc::channel(MAX_FOLLOW_UPS);
        if let Some(responder) = &self.0 {
            *responder.more.lock() = Some(sender);
        }
        receiver
    }

    /// Whether the requester still waits for responses.
    pub(crate) fn is_wanted(&self) -> bool {
        self.0.as_ref().is_some_and(|responder| !responder.credit.is_closed())
    }

    /// Spawns a task that responds to the request. It is dropped if the request is cancelled.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let Some(responder) = self.0.clone() else { return };
        tasks::spawn(async move {
            tokio::select! {
                biased;
                _ = responder.cancelled.acquire() => {}
                () = task => {}
            }
        });
    }

    /// Completes when the request is cancelled or has ended. It does not keep the request open.
    pub(crate) fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        let cancelled = self.0.as_ref().map(|responder| Arc::clone(&responder.cancelled));
        async move {
            if let Some(cancelled) = cancelled {
                let _ = cancelled.acquire().await;
            }
        }
    }

    /// Queues a response now. Only under backpressure, a task sends it later. Call it in the server's runtime.
    pub(crate) fn send(&self, body: Bytes) {
        if self.0.as_ref().is_some_and(|responder| !responder.try_send(&body)) && self.is_wanted() {
            let reply = self.clone();
            self.spawn(async move { reply.respond(body).await });
        }
    }

    /// Sends a response, with backpressure: waits for credit from the requester and for room in its queue. Cancel safe: if the future is
    /// dropped, the response is not sent.
    pub(crate) async fn respond(&self, body: Bytes) {
        let Some(responder) = &self.0 else { return };
        let Ok(permit) = responder.credit.acquire().await else {
            // The request is cancelled. `spawn` drops the task at this point.
            return tokio::task::yield_now().await;
        };
        if let Some(peer) = &responder.requester {
            peer.has_capacity(|outbox| outbox.response_bytes, QUEUED_BYTES).await;
        }
        permit.forget();
        responder.send(&body);
    }

    /// Sends the only response to a request. Never waits, because every request starts with at least one credit.
    pub(crate) fn respond_with<T: Serialize>(&self, value: &T) {
        let Some(responder) = &self.0 else { return };
        match (responder.credit.try_acquire(), encode_body(value)) {
            (Ok(permit), Ok(body)) => {
                permit.forget();
                responder.send(&body);
            }
            (_, Err(error)) => responder.fail(&error),
            _ => self.end_as(EndStatus::Failed),
        }
    }

    /// Sends the parts of a list, as fast as the requester grants credit. Each part is encoded right before it is sent.
    pub(crate) fn respond_with_list<T>(&self, parts: Vec<Vec<T>>)
    where
        T: Serialize + Send + Sync + 'static,
    {
        let Some(responder) = self.0.as_ref().filter(|_| !parts.is_empty()) else { return };
        let permits = u32::try_from(parts.len()).unwrap_or(MAX_PARTS).min(MAX_PARTS);
        let Ok(held) = Arc::clone(&responder.rpc.list_parts).try_acquire_many_owned(permits) else {
            count(&responder.rpc.router.counters.requests_rejected, 1);
            responder.rpc.warn_of_rejection();
            return self.end_as(EndStatus::Busy);
        };
        let mut bodies = parts.into_iter().map(|part| encode_body(&part));
        let Some(waiting) = bodies.find(|body| !body.as_ref().is_ok_and(|body| responder.try_send(body)))
        else {
            return;
        };
        let reply = self.clone();
        self.spawn(async move {
            let _held = held;
            for body in [waiting].into_iter().chain(bodies) {
                match body {
                    Ok(body) => reply.respond(body).await,
                    Err(error) => return reply.0.iter().for_each(|responder| responder.fail(&error)),
                }
            }
        });
    }

    /// Calls the only code that may respond. If that passes a clone to another thread, which [finishes](Self::finish) meanwhile, the end does
    /// not wait for this thread. Otherwise the other thread's next message could overtake it.
    pub(in crate::engine) fn lend(&self, serve: impl FnOnce()) {
        let mark = |is_lent| self.0.iter().for_each(|it| it.is_lent.store(is_lent, Ordering::SeqCst));
        mark(true);
        serve();
        mark(false);
    }

    /// Drops a clone that has sent all its responses.
    pub(crate) fn finish(self) {
        let Some(responder) = self.0 else { return };
        if Arc::strong_count(&responder) == 2 && responder.is_lent.load(Ordering::SeqCst) {
            let status = *responder.status.lock();
            responder.end_now(status);
        }
    }

    /// Sets the final status for the requester, if the responses are incomplete.
    pub(crate) fn end_as(&self, status: EndStatus) {
        if let Some(responder) = &self.0 {
            *responder.status.lock() = status;
        }
    }
}

impl Responder {
    fn end_now(&self, status: EndStatus) {
        if !self.credit.is_closed() {
            self.close();
            self.rpc.send_header(self.requester.as_ref(), &Header::End { id: self.id, status });
        }
    }

    fn evict(&self) {
        self.end_now(EndStatus::Failed);
        self.rpc.warn_of_eviction();
        let releases = std::mem::take(&mut *self.on_eviction.lock());
        releases.into_iter().for_each(|release| release());
    }

    fn close(&self) {
        self.credit.close();
        self.cancelled.close();
    }

    /// Returns false under backpressure. While three quarters of the memory for frames are free, only a lack of credit counts.
    fn try_send(&self, body: &Bytes) -> bool {
        let budget = &self.rpc.router.budget;
        let is_congested = |peer: &Arc<Peer>| peer.response_bytes() >= QUEUED_BYTES;
        if budget.used() > budget.limit / 4 && self.requester.as_ref().is_some_and(is_congested) {
            return false;
        }
        let Ok(permit) = self.credit.try_acquire() else { return false };
        permit.forget();
        self.send(body);
        true
    }

    fn send(&self, body: &Bytes) {
        if let (Some(peer), Some(namespace)) = (&self.requester, self.event_namespace) {
            self.rpc.catch_up_for_handler(std::slice::from_ref(peer), namespace, false);
        }
        if let Err(error) = self.rpc.send(self.requester.as_ref(), &Header::Response { id: self.id }, body) {
            self.fail(&error);
        }
    }

    fn fail(&self, error: &FrameError) {
        tracing::warn!(node = %self.rpc.router.id, %error, "failed to send a response to another server");
        *self.status.lock() = EndStatus::Failed;
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.rpc.serving.requests.lock().remove(key(self.requester.as_ref(), self.id));
        if !self.credit.is_closed() {
            let end = Header::End { id: self.id, status: *self.status.lock() };
            self.rpc.send_header(self.requester.as_ref(), &end);
        }
        self.cancelled.close();
    }
}
