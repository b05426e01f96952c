//! Handlers for server events, which are addressed to the servers themselves, not to clients. Handlers start in the order of the events.
//! They work with bytes, which the native API converts to types.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tracing::Instrument;

use super::DEFAULT_MAX_REQUESTS;
use crate::base::event::Event;
use crate::base::hash::HashMap;
use crate::base::ids::RoomKey;
use crate::base::ids::{IdError, NamespaceId, NodeId};
use crate::base::tasks;
use crate::engine::router::SILENT_US;
use crate::engine::rpc::{Reply, Request, Rpc};
use crate::peers::peer::count;
use crate::quic::wire::{EndStatus, server_events};

/// The memory for the events whose handlers have not finished, unless a binding sets it.
const MEMORY_BYTES: usize = 64 << 20;
/// The memory of such an event without its data. It counts for the events beyond `max_requests`.
const EVENT_BYTES: usize = 1024;
/// Dropped events are reported together, this long after the first.
const REPORT_DELAY: Duration = Duration::from_millis(500);

/// How long the time of a namespace's last event is kept, in microseconds. A peer that has not confirmed it by then gets every broadcast.
const REMEMBERED_US: u64 = 2 * SILENT_US;

/// The response of a handler, or an error text.
pub(crate) type Outcome = Result<Vec<u8>, String>;

/// The future of a handler.
pub(crate) type Handling = Pin<Box<dyn Future<Output = Outcome> + Send>>;

/// Called on the link's reader task, with the data of the event.
type Handler = dyn Fn(&Bytes, Answer) + Send + Sync;

/// Takes the outcome of a handler. Dropping it without one fails the call.
pub(crate) struct Answer {
    /// `None` once there is an outcome.
    reply: Option<Reply>,
    event: Arc<Incoming>,
}

/// An event whose handlers have not finished.
struct Incoming {
    node: NodeId,
    from: NodeId,
    #[cfg(feature = "bridge")]
    since_us: Option<u64>,
    ns: String,
    name: String,
    /// A binding gives outcomes on its own threads.
    runtime: Option<Handle>,
    _permit: Permit,
}

impl Answer {
    /// The server that has sent the event.
    pub(crate) fn from(&self) -> &NodeId {
        &self.event.from
    }

    /// When it was sent, on this server's clock.
    #[cfg(feature = "bridge")]
    pub(crate) fn since_us(&self) -> Option<u64> {
        self.event.since_us
    }

    /// Queues the response.
    pub(crate) fn give(mut self, outcome: Outcome) {
        let _runtime = self.event.runtime.as_ref().map(Handle::enter);
        match (outcome, self.reply.take()) {
            (Ok(response), Some(reply)) => {
                reply.send(response.into());
                reply.finish();
            }
            (Err(error), Some(reply)) => {
                let Incoming { node, from: peer, ns, name, .. } = &*self.event;
                // Truncated, because the text may contain long data.
                let error = format!("{error:.512}");
                tracing::error!(%node, %peer, ns, event = name, error, "a server event handler failed");
                reply.end_as(EndStatus::Failed);
            }
            (_, None) => {}
        }
    }

    /// Runs an asynchronous handler, at once until it first yields, and gives its outcome.
    pub(crate) fn run(self, handler: impl FnOnce() -> Handling + Send + 'static) {
        // The whole task belongs to the event's trace, even the part that runs later.
        tasks::start(async move { self.give(caught(handler).await) }.in_current_span());
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(reply) = &self.reply {
            reply.end_as(EndStatus::Failed);
        }
    }
}

/// The handlers of this server.
pub(crate) struct ServerEvents {
    /// In registration order.
    handlers: Mutex<Vec<Registered>>,
    last_id: AtomicU64,
    /// When this server last sent an event of the application, for each namespace that had one within [`REMEMBERED_US`].
    last_sent_us: Mutex<HashMap<RoomKey, u64>>,
    load: Arc<Mutex<Load>>,
}

/// The events whose handlers have not finished.
#[derive(Default)]
struct Load {
    max_requests: usize,
    memory_bytes: usize,
    events: usize,
    data_bytes: usize,
    finished: u64,
    /// The number of dropped events since the last report.
    dropped: u64,
}

/// An event's share of the [`Load`], until this is dropped.
struct Permit {
    load: Arc<Mutex<Load>>,
    data_bytes: usize,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut load = self.load.lock();
        load.events -= 1;
        load.finished += 1;
        load.data_bytes -= self.data_bytes;
    }
}

struct Registered {
    id: u64,
    ns: NamespaceId,
    name: Box<str>,
    handler: Arc<Handler>,
}

impl ServerEvents {
    pub(in crate::engine) fn new(max_requests: usize) -> Self {
        Self {
            handlers: Mutex::default(),
            last_id: AtomicU64::new(0),
            last_sent_us: Mutex::default(),
            load: Arc::new(Mutex::new(Load { max_requests, memory_bytes: MEMORY_BYTES, ..Load::default() })),
        }
    }

    /// Records that an event is sent now.
    pub(super) fn note_sent(&self, namespace: RoomKey, now_us: u64) {
        let mut last_sent_us = self.last_sent_us.lock();
        let is_full = last_sent_us.len() == last_sent_us.capacity();
        if is_full && !last_sent_us.contains_key(&namespace) {
            last_sent_us.retain(|_, sent_us| now_us <= *sent_us + REMEMBERED_US);
        }
        last_sent_us.insert(namespace, now_us);
    }

    /// When this server last sent an event in a namespace.
    pub(super) fn last_sent_us(&self, namespace: RoomKey) -> Option<u64> {
        self.last_sent_us.lock().get(&namespace).copied()
    }

    #[cfg(feature = "bridge")]
    pub(crate) fn set_memory(&self, bytes: usize) {
        self.load.lock().memory_bytes = bytes;
    }

    /// The number of finished events, while the others take over a quarter of their memory. Emitters then wait.
    pub(crate) fn congestion(&self) -> Option<u64> {
        let load = self.load.lock();
        (load.data_bytes + load.events * EVENT_BYTES > load.memory_bytes / 4).then_some(load.finished)
    }

    /// `None` at the limit. A single event may exceed the memory, because the frame limit can be higher.
    fn admit(&self, data_bytes: usize) -> Option<Permit> {
        let mut load = self.load.lock();
        let further_events = (load.events + 1).saturating_sub(load.max_requests);
        let is_too_many = further_events > 0 && load.max_requests < DEFAULT_MAX_REQUESTS;
        let bytes = load.data_bytes + data_bytes + further_events * EVENT_BYTES;
        if is_too_many || (load.events > 0 && bytes > load.memory_bytes) {
            return None;
        }
        load.events += 1;
        load.data_bytes += data_bytes;
        Some(Permit { load: Arc::clone(&self.load), data_bytes })
    }

    /// Drops the handlers, because the server stops.
    pub(crate) fn stop(&self) {
        let handlers = std::mem::take(&mut *self.handlers.lock());
        // Not under the lock, because this drops user closures.
        drop(handlers);
    }
}

/// A registered handler for server events. Dropping this value unregisters the handler. An event that arrives at the same time may still be
/// handled, and handlers that have started run to completion.
#[derive(Debug)]
#[must_use = "a handler that is dropped is unregistered at once: keep it, or `detach` it"]
pub struct ServerEventHandler {
    rpc: Weak<Rpc>,
    id: u64,
}

impl ServerEventHandler {
    /// Keeps the handler registered until the server stops.
    ///
    /// If the handler owns a clone of its [`Node`](crate::Node), the node does not stop when all other clones are dropped. Then call
    /// [`Node::stop`](crate::Node::stop).
    pub fn detach(mut self) {
        self.rpc = Weak::new();
    }
}

impl Drop for ServerEventHandler {
    fn drop(&mut self) {
        let Some(rpc) = self.rpc.upgrade() else { return };
        let mut handlers = rpc.server_events.handlers.lock();
        let index = handlers.iter().position(|registered| registered.id == self.id);
        let registered = index.map(|index| handlers.remove(index));
        drop(handlers);
        // Not under the lock, because this drops a user closure.
        drop(registered);
    }
}

impl Rpc {
    /// Adds a handler for the events with a name in a namespace. Fails if the name is too long.
    pub(crate) fn on_event(
        self: &Arc<Self>,
        ns: &NamespaceId,
        name: &str,
        handler: impl Fn(&Bytes, Answer) + Send + Sync + 'static,
    ) -> Result<ServerEventHandler, IdError> {
        self.check_event(name)?;
        let id = self.server_events.last_id.fetch_add(1, Ordering::Relaxed);
        let registered = Registered { id, ns: ns.clone(), name: name.into(), handler: Arc::new(handler) };
        self.server_events.handlers.lock().push(registered);
        Ok(ServerEventHandler { rpc: Arc::downgrade(self), id })
    }

    /// Checks the length of an event name. The limit is that of room names, because frames have the same field for both.
    pub(crate) fn check_event(&self, name: &str) -> Result<(), IdError> {
        let (len, limit) = (name.len(), self.router.config.limits.max_room_bytes);
        if len > limit { Err(IdError::Event { len, limit }) } else { Ok(()) }
    }

    /// Whether an event of the application is beyond the limits that its sender should have checked. Then it is counted and logged.
    pub(super) fn drops_event(&self, request: &Request<'_, '_>) -> bool {
        let Request { header, from: peer, payload, .. } = request;
        if !header.is_application_event() {
            return false;
        }
        let name = header.names.first().copied().unwrap_or_default();
        let Err(reason) = server_events::check(name, header.names.len() > 1, payload) else { return false };
        count(&self.router.counters.requests_rejected, 1);
        if self.invalid_events.is_due() {
            tracing::warn!(node = %self.router.id, %peer, ns = header.to.ns, event = name, reason, "dropped a server event");
        }
        true
    }

    /// Runs the handlers for an event from another server. Only the first handler responds.
    pub(in crate::engine) fn handle(&self, request: &Request<'_, '_>, reply: &Reply) {
        let (ns, name) = (request.header.to.ns, request.header.names.first().copied().unwrap_or_default());
        let matches = |other: &&Registered| other.ns.path() == ns && *other.name == *name;
        let handlers: Vec<Arc<Handler>> = {
            let all = self.server_events.handlers.lock();
            all.iter().filter(matches).map(|registered| Arc::clone(&registered.handler)).collect()
        };
        if handlers.is_empty() {
            return;
        }
        let Some(permit) = self.server_events.admit(request.payload.len()) else {
            self.report_dropped_event(ns, name);
            return reply.end_as(EndStatus::Busy);
        };
        let event = Arc::new(Incoming {
            node: self.router.id.clone(),
            from: request.from.clone(),
            #[cfg(feature = "bridge")]
            since_us: request.since_us,
            ns: ns.to_owned(),
            name: name.to_owned(),
            runtime: Handle::try_current().ok(),
            _permit: permit,
        });
        for (index, handler) in handlers.into_iter().enumerate() {
            let reply = if index == 0 { reply.clone() } else { Reply::nobody() };
            let answer = Answer { reply: Some(reply), event: Arc::clone(&event) };
            self.router.rooms.backdate_joins(request.since_us, || handler(request.payload, answer));
        }
    }

    fn report_dropped_event(&self, ns: &str, name: &str) {
        count(&self.router.counters.requests_rejected, 1);
        let load = Arc::clone(&self.server_events.load);
        {
            let mut load = load.lock();
            load.dropped += 1;
            if load.dropped > 1 {
                return;
            }
        }
        let router = Arc::clone(&self.router);
        let (ns, first) = (ns.to_owned(), name.to_owned());
        tasks::spawn(async move {
            tokio::time::sleep(REPORT_DELAY).await;
            let events = std::mem::take(&mut load.lock().dropped);
            tracing::warn!(node = %router.id, events, ns, first,
                "dropped server events, because too many wait for their handlers: look for a slow handler or a blocked worker");
            router.event(Event::Gap {
                peer: router.id.clone(),
                frames: events,
                numbers: 0..0,
                outgoing: false,
            });
        });
    }
}

/// Runs a handler. A panic is returned as an error.
async fn caught(handler: impl FnOnce() -> Handling) -> Outcome {
    // The block calls the handler and drops its future, so panics there are caught, too.
    let mut handling = pin!(async { handler().await });
    poll_fn(|cx| {
        let poll = || handling.as_mut().poll(cx);
        catch_unwind(AssertUnwindSafe(poll)).unwrap_or_else(|_| Poll::Ready(Err("it panicked".to_owned())))
    })
    .await
}
