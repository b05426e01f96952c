//! Events between servers.

use std::any::Any;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::value::RawValue;
use tokio::task::JoinHandle;

use super::ClusterNamespace;
use crate::base::hash::HashMap;
use crate::base::ids::{NamespaceId, NodeId};
use crate::base::tasks;
use crate::bridge::messages::Message;
use crate::bridge::python::{Clients, JoinWindow};
use crate::bridge::responses::Collector;
use crate::bridge::{Launch, Queue, Result};
use crate::engine::Engine;
use crate::engine::rpc::server_events::Answer;
use crate::quic::wire::events::Payload;
use crate::quic::wire::server_events::check_response;

/// A handler that runs for longer is slow. Its further joins, and those of the events that wait behind it, count from the join.
const SLOW_HANDLER: Duration = Duration::from_secs(1);

/// The binding's handlers, and the events that wait for them. The engine limits the memory of these events to the size of the queue.
pub struct ServerEvents {
    queue: Arc<Queue>,
    listening: Mutex<Listening>,
    last: AtomicU64,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    answers: HashMap<u64, Answer>,
    windows: HashMap<u64, Arc<JoinWindow>>,
    /// Finds out whether the running handler is slow. The binding runs one at a time.
    timer: Option<JoinHandle<()>>,
    is_slow: bool,
}

enum Listening {
    /// The handlers of a server that has not started.
    Later(Vec<Handler>),
    Now(Weak<Engine>),
}

struct Handler {
    ns: NamespaceId,
    name: String,
    number: u32,
}

impl ServerEvents {
    /// The handlers are in place before any other server knows this one, because those often emit their state to a new server.
    pub fn new(launch: &mut Launch, queue: &Arc<Queue>) -> Arc<Self> {
        let events = Arc::new(Self {
            queue: Arc::clone(queue),
            listening: Mutex::new(Listening::Later(Vec::new())),
            last: AtomicU64::new(0),
            waiting: Mutex::default(),
        });
        let this = Arc::clone(&events);
        launch.prepare = Box::new(move |node| {
            let engine = node.engine();
            engine.rpc.server_events.set_memory(this.queue.limit);
            let mut listening = this.listening.lock();
            match std::mem::replace(&mut *listening, Listening::Now(Arc::downgrade(engine))) {
                Listening::Later(handlers) => {
                    handlers.iter().try_for_each(|handler| this.register(engine, handler))
                }
                Listening::Now(_) => Ok(()),
            }
        });
        events
    }

    /// Queues the events with this name for the binding's handler `number`, until the server stops.
    pub fn listen(self: &Arc<Self>, path: &str, name: &str, number: u32) -> Result<()> {
        let handler = Handler { ns: NamespaceId::of_user(path)?, name: name.to_owned(), number };
        match &mut *self.listening.lock() {
            Listening::Later(handlers) => handlers.push(handler),
            Listening::Now(engine) => {
                self.register(&engine.upgrade().ok_or("the server has stopped")?, &handler)?
            }
        }
        Ok(())
    }

    fn register(self: &Arc<Self>, engine: &Arc<Engine>, handler: &Handler) -> Result<()> {
        let (this, weak) = (Arc::clone(self), Arc::downgrade(engine));
        let (number, ns) = (handler.number, handler.ns.clone());
        let registered = engine.rpc.on_event(&handler.ns, &handler.name, move |data, answer| {
            let (event, from) = (this.last.fetch_add(1, Ordering::Relaxed), answer.from().clone());
            let adapters = weak.upgrade().map(|engine| engine.adapters.of(ns.path())).unwrap_or_default();
            let clients = adapters.iter().find_map(|it| (&**it as &dyn Any).downcast_ref::<Clients>());
            {
                let mut waiting = this.waiting.lock();
                if let Some(clients) = clients.filter(|_| !waiting.is_slow) {
                    waiting.windows.insert(event, Arc::new(clients.await_joins(&from, answer.since_us())));
                }
                waiting.answers.insert(event, answer);
            }
            this.queue.put(&Message::ServerEvent { event, handler: number, server: from.as_str() }, data);
        })?;
        registered.detach();
        Ok(())
    }

    /// The handler of an event begins. The result is for [`Clients::join_since_event`]. Call it in the host's runtime.
    pub fn begin(self: &Arc<Self>, event: u64) -> Weak<JoinWindow> {
        let this = Arc::clone(self);
        let mut waiting = self.waiting.lock();
        waiting.timer = Some(tasks::spawn(async move {
            tokio::time::sleep(SLOW_HANDLER).await;
            let mut waiting = this.waiting.lock();
            if waiting.answers.contains_key(&event) {
                waiting.is_slow = true;
                waiting.windows.clear();
            }
        }));
        waiting.windows.get(&event).map(Arc::downgrade).unwrap_or_default()
    }

    /// Reports the acknowledgement of a handler, or why it has failed.
    pub fn answer(&self, event: u64, outcome: std::result::Result<Vec<u8>, String>) {
        let answer = {
            let mut waiting = self.waiting.lock();
            waiting.timer.take().inspect(JoinHandle::abort);
            waiting.is_slow = false;
            waiting.windows.remove(&event);
            waiting.answers.remove(&event)
        };
        if let Some(answer) = answer {
            answer.give(outcome);
        }
    }
}

impl ClusterNamespace {
    /// Emits an event to all other servers.
    pub fn emit_to_servers(&self, name: &str, data: String) -> Result<()> {
        self.ns.servers().emit(name, &RawValue::from_string(data)?)?;
        Ok(())
    }

    /// Like [`emit_to_servers`](Self::emit_to_servers). The result is a list of `[server, acknowledgement]`.
    pub fn call_servers(&self, id: u64, name: String, data: String, timeout: Duration) -> Result<()> {
        let data = RawValue::from_string(data)?;
        let servers = self.ns.servers();
        let request = servers.payload(&name, &data).map(|payload| (servers.event(&name), payload));
        self.request(id, request, timeout.into(), ServerAcks(Vec::new()));
        Ok(())
    }
}

struct ServerAcks(Vec<(String, Box<RawValue>)>);

impl Collector for ServerAcks {
    fn take(&mut self, server: &NodeId, body: &Bytes) -> Result<Option<Option<Payload>>> {
        check_response(body)?;
        self.0.push((server.as_str().to_owned(), serde_json::from_slice(body)?));
        Ok(None)
    }

    fn finish(&mut self) -> Vec<u8> {
        serde_json::to_vec(&self.0).unwrap_or_default()
    }
}
