//! Accepts requests that other servers forward for sessions on this server.
//!
//! The binding gets each forwarded connection as a [`Pipe`], whose writes go straight to the trunk.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio_util::either::Either;

use super::pipes::Pipe;
use crate::base::hash::HashMap;
use crate::base::tasks;
use crate::bridge::Queue;
use crate::bridge::messages::Message;
use crate::engine::forwarding::flush::Flushable;
use crate::engine::forwarding::{Stream, splice};
use crate::engine::keys::KeyUse;
use crate::node::Node;

/// How many connections may wait for a binding whose event loop is blocked. Further ones are reset.
const MAX_UNACCEPTED: usize = 16_384;

impl Flushable for Queue {
    /// A WebSocket causes at most five of these messages.
    fn flush(&self, session: &str) {
        self.put(&Message::Flush { session }, &[]);
    }
}

/// The suffix for the client-facing session id, which encodes this server as the owner.
pub fn name_session(node: &Node, id: &str) -> String {
    node.forwarder().name(id).split_off(id.len())
}

/// Whether a session id encodes another server as its owner. `None` if no server of this cluster has issued it.
pub fn is_elsewhere(node: &Node, id: &str) -> Option<bool> {
    let forwarder = node.forwarder();
    forwarder.ids.read(&forwarder.ids.respell(id)).map(|(_, owner)| owner != forwarder.owner())
}

/// Keeps a key in this process, and its release waiting, until it is dropped.
#[derive(Clone)]
pub struct HeldKey(pub(in crate::bridge) KeyUse);

impl HeldKey {
    pub fn key(&self) -> &str {
        &self.0.key.name
    }

    /// Whether the key's release has begun.
    pub fn is_ending(&self) -> bool {
        self.0.scope.closing().is_cancelled()
    }

    /// Begins the key's release if this server shuts down. Returns whether it does.
    pub fn release_if_closing(&self) -> bool {
        self.0.release_if_closing()
    }

    /// Whether the release has stopped waiting for this use.
    pub fn has_expired(&self) -> bool {
        self.0.scope.aborted().is_cancelled()
    }

    /// `is_proof` is true for a client, and for a request that has succeeded.
    pub fn end(mut self, is_proof: bool) {
        if is_proof {
            self.0.prove();
        }
    }
}

/// Holds forwarded connections until the binding accepts them. Their data stays within the flow control window meanwhile.
pub struct PipeListener {
    /// Weak, because a stream would keep the UDP socket of a stopped server open.
    unaccepted: Weak<Mutex<Unaccepted<Stream>>>,
    queue: Arc<Queue>,
}

impl PipeListener {
    /// Queues a message for each forwarded connection, with its number and the client's address. Must be called in the server's runtime.
    pub fn start(node: &Node, queue: Arc<Queue>) -> Self {
        let unaccepted = Arc::new(Mutex::new(Unaccepted::new()));
        let listener = Self { unaccepted: Arc::downgrade(&unaccepted), queue: Arc::clone(&queue) };
        node.forwarder().flushes.register(&queue);
        node.forwarder().has_request_state.store(true, Ordering::Relaxed);
        let mut streams = node.forwarder().listen();
        tasks::spawn(async move {
            while let Some((stream, client)) = streams.recv().await {
                let (has_request_state, is_keyed) = (stream.has_request_state, stream.key_use.is_some());
                let Some(connection) = unaccepted.lock().insert(stream) else {
                    tracing::debug!("reset a forwarded connection, because too many wait for the event loop");
                    continue;
                };
                let message = Message::Connection {
                    connection,
                    address: client.map(|client| client.host()),
                    port: client.map(|client| client.port),
                    has_request_state,
                    is_keyed,
                };
                queue.put(&message, &[]);
            }
        });
        listener
    }

    /// Takes the use of a keyed connection, ahead of [`accept`](Self::accept).
    pub fn take_key_use(&self, connection: u64) -> Option<HeldKey> {
        let key_use = self.unaccepted.upgrade()?.lock().streams.get_mut(&connection)?.key_use.take()?;
        Some(HeldKey(*key_use))
    }

    /// Makes a connection a pipe, whose signals contain `number`. `None` if the server has stopped. Must be called in the server's
    /// runtime.
    pub fn accept(&self, connection: u64, number: u64) -> Option<Pipe> {
        let mut stream = self.unaccepted.upgrade()?.lock().streams.remove(&connection)?;
        stream.is_served = true;
        let admission = stream.admission.take();
        if !stream.needs_task() {
            return Some(Pipe::new(Either::Left(stream), number, &self.queue).with_admission(admission));
        }
        let (near, pipe) = Pipe::pair(number, &self.queue);
        let far_end = stream.far_end();
        tasks::spawn(async move { _ = splice(stream, near, Some(far_end)).await });
        Some(pipe.with_admission(admission))
    }
}

struct Unaccepted<S> {
    streams: HashMap<u64, S>,
    last: u64,
}

impl<S> Unaccepted<S> {
    fn new() -> Self {
        Self { streams: HashMap::default(), last: 0 }
    }

    /// Returns the number of the stream. At the limit, drops it.
    fn insert(&mut self, stream: S) -> Option<u64> {
        if self.streams.len() >= MAX_UNACCEPTED {
            return None;
        }
        self.last += 1;
        self.streams.insert(self.last, stream);
        Some(self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_beyond_the_limit_are_dropped_until_one_is_accepted() {
        let stream = Arc::new(());
        let mut unaccepted = Unaccepted::new();
        let kept = (0..MAX_UNACCEPTED + 3).filter_map(|_| unaccepted.insert(Arc::clone(&stream))).count();
        assert_eq!(kept, MAX_UNACCEPTED);
        assert_eq!(Arc::strong_count(&stream), MAX_UNACCEPTED + 1);
        unaccepted.streams.remove(&1);
        assert_eq!(unaccepted.insert(stream), Some(MAX_UNACCEPTED as u64 + 1));
    }
}
