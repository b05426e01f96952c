//! Lets a binding register its Engine.IO sessions for rebalancing, and for the reconnects after a loss. It gets a message for each
//! session that it is to close.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Host;
use super::messages::Message;
use crate::engine::Engine;
use crate::engine::rebalance::sessions::Closer;

/// The sessions of a server.
pub struct SessionTable {
    engine: Arc<Engine>,
    close: Closer,
}

impl SessionTable {
    /// Makes the server count as a member of its pool. `None` if it has stopped.
    pub fn attach(host: &Host) -> Option<Self> {
        let engine = Arc::clone(host.node().ok()?.engine());
        if let Some(rebalancing) = engine.rebalancing.get() {
            rebalancing.attach_binding();
        }
        let queue = Arc::downgrade(&host.queue);
        let _ = engine.losses.binding.set(Box::new(move || {
            if let Some(queue) = queue.upgrade() {
                queue.put(&Message::Stale, &[]);
            }
        }));
        let queue = Arc::downgrade(&host.queue);
        let close = move |session| {
            if let Some(queue) = queue.upgrade() {
                queue.put(&Message::Rebalance { session }, &[]);
            }
        };
        Some(Self { engine, close: Arc::new(close) })
    }

    /// Whether the server is in a pool. Otherwise only stale sessions have to be added.
    pub fn has_pool(&self) -> bool {
        self.engine.rebalancing.get().is_some()
    }

    /// Responds to the message of a loss with the sessions that have a client without replay.
    pub fn mark_stale(&self, sessions: &HashSet<u64>) {
        self.engine.losses.awaits_binding.store(false, Ordering::Release);
        self.engine.sessions.mark_stale(|session| sessions.contains(&session));
    }

    /// Adds a session, and returns its number.
    pub fn open(&self) -> u64 {
        self.engine.sessions.open(Arc::clone(&self.close))
    }

    /// Removes a session that has ended.
    pub fn end(&self, session: u64) {
        self.engine.sessions.end(session);
    }

    /// Sets whether a session must stay.
    pub fn set_exempt(&self, session: u64, is_exempt: bool) {
        self.engine.sessions.set_exempt(session, is_exempt);
    }

    /// Records the key of a session's client.
    pub fn set_key(&self, session: u64, key: &str) {
        self.engine.sessions.set_key(session, key.into());
    }

    /// Call it for each message. Returns whether the binding must close the session, which may have ended or become exempt meanwhile.
    pub fn claim(&self, session: u64) -> bool {
        self.engine.sessions.claim(session)
    }
}
