//! Lets the engine bound the messages that a binding has queued for an Engine.IO session.

use std::sync::Arc;

use crate::bridge::messages::Message;
use crate::bridge::{Host, Result};
use crate::engine::backlog::{Backlog, Backlogs};

/// The backlog of one session. Each payload that the binding is told to write is charged to it.
pub struct SessionBacklog {
    all: Arc<Backlogs>,
    own: Arc<Backlog>,
}

impl SessionBacklog {
    /// The binding gets a message if it has to close this session.
    pub fn open(host: &Host, session: String) -> Result<Self> {
        let all = Arc::clone(&host.node()?.engine().backlogs);
        let own = all.open();
        let queue = Arc::clone(&host.queue);
        own.set_closer(move || queue.put(&Message::Evict { session: &session }, &[]));
        own.set_observed(true);
        Ok(Self { all, own })
    }

    /// Charges a packet that the binding has queued by itself.
    pub fn charge(&self, bytes: usize) {
        if let Some(lease) = self.all.lease(bytes) {
            self.own.charge(&lease);
            self.all.enforce();
        }
    }

    /// The transport has written this many bytes, and waits for more.
    pub fn set_ready(&self, written: usize) {
        self.own.credit(written);
        self.own.set_ready();
    }

    /// The transport is writing, or the client has yet to poll again.
    pub fn set_behind(&self) {
        self.own.set_behind(None);
    }

    pub(super) fn shared(&self) -> Arc<Backlog> {
        Arc::clone(&self.own)
    }
}
