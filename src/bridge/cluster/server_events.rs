//! Events between servers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::value::RawValue;

use super::ClusterNamespace;
use crate::base::hash::HashMap;
use crate::base::ids::{NamespaceId, NodeId};
use crate::bridge::messages::Message;
use crate::bridge::responses::Collector;
use crate::bridge::{Launch, Queue, Result};
use crate::engine::rpc::Rpc;
use crate::engine::rpc::server_events::Answer;
use crate::quic::wire::events::Payload;

/// The binding's handlers, and the events that wait for them. The engine limits the memory of these events to the size of the queue.
pub struct ServerEvents {
    queue: Arc<Queue>,
    listening: Mutex<Listening>,
    last: AtomicU64,
    waiting: Mutex<HashMap<u64, Answer>>,
}

enum Listening {
    /// The handlers of a server that has not started.
    Later(Vec<Handler>),
    Now(Weak<Rpc>),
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
            let rpc = &node.engine().rpc;
            rpc.server_events.set_memory(this.queue.limit);
            let mut listening = this.listening.lock();
            match std::mem::replace(&mut *listening, Listening::Now(Arc::downgrade(rpc))) {
                Listening::Later(handlers) => {
                    handlers.iter().try_for_each(|handler| this.register(rpc, handler))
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
            Listening::Now(rpc) => {
                self.register(&rpc.upgrade().ok_or("the server has stopped")?, &handler)?
            }
        }
        Ok(())
    }

    fn register(self: &Arc<Self>, rpc: &Arc<Rpc>, handler: &Handler) -> Result<()> {
        let this = Arc::clone(self);
        let number = handler.number;
        let registered = rpc.on_event(&handler.ns, &handler.name, move |data, answer| {
            let (event, from) = (this.last.fetch_add(1, Ordering::Relaxed), answer.from().clone());
            this.waiting.lock().insert(event, answer);
            this.queue.put(&Message::ServerEvent { event, handler: number, server: from.as_str() }, data);
        })?;
        registered.detach();
        Ok(())
    }

    /// Reports the acknowledgement of a handler, or why it has failed.
    pub fn answer(&self, event: u64, outcome: std::result::Result<Vec<u8>, String>) {
        let answer = self.waiting.lock().remove(&event);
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
        self.0.push((server.as_str().to_owned(), serde_json::from_slice(body)?));
        Ok(None)
    }

    fn finish(&mut self) -> Vec<u8> {
        serde_json::to_vec(&self.0).unwrap_or_default()
    }
}
