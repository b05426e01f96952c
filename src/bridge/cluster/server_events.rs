//! Events between servers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::value::RawValue;
use tokio::sync::oneshot;

use super::ClusterNamespace;
use crate::base::hash::HashMap;
use crate::base::ids::NamespaceId;
use crate::base::tasks;
use crate::bridge::messages::Message;
use crate::bridge::{Launch, Queue, Result};
use crate::engine::rpc::Rpc;

/// The acknowledgement of a handler, or why it has failed.
type Outcome = std::result::Result<Vec<u8>, String>;

/// The binding's handlers, and the events that wait for them. The engine limits the memory of these events to the size of the queue.
pub struct ServerEvents {
    queue: Arc<Queue>,
    listening: Mutex<Listening>,
    last: AtomicU64,
    waiting: Mutex<HashMap<u64, oneshot::Sender<Outcome>>>,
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
        let registered = rpc.on_event(&handler.ns, &handler.name, move |from, data| {
            let event = this.last.fetch_add(1, Ordering::Relaxed);
            let (sender, outcome) = oneshot::channel();
            this.waiting.lock().insert(event, sender);
            this.queue.put(&Message::ServerEvent { event, handler: number, server: from.as_str() }, data);
            Box::pin(async move { outcome.await.map_err(|_| "the server has stopped")? })
        })?;
        registered.detach();
        Ok(())
    }

    /// Reports the outcome of a handler.
    pub fn answer(&self, event: u64, outcome: Outcome) {
        if let Some(sender) = self.waiting.lock().remove(&event) {
            let _ = sender.send(outcome);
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
        let this = self.clone();
        tasks::start(async move {
            let acks = this.ns.servers().emit_with_ack::<Box<RawValue>>(&name, &data, timeout).await;
            this.finish(id, acks, |acks| {
                serde_json::to_vec(
                    &acks.iter().map(|(server, ack)| (server.as_str(), ack)).collect::<Vec<_>>(),
                )
            });
        });
        Ok(())
    }
}
