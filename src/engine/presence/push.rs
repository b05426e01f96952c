//! Shared state for presence events: Socket.IO events that push a room's client list to its members, as a snapshot followed by deltas.
//! `adapters::native::presence` encodes them, and the adapters send them.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The presence event names on this server, each with its namespace path. An event is unregistered when the last reference to its name is
/// dropped.
#[derive(Default)]
pub(crate) struct PresenceEvents(Mutex<Vec<(Arc<str>, Weak<str>)>>);

impl PresenceEvents {
    pub(crate) fn add(&self, ns: &Arc<str>, event: &Arc<str>) {
        let mut events = self.0.lock();
        events.retain(|(_, event)| event.strong_count() > 0);
        events.push((Arc::clone(ns), Arc::downgrade(event)));
    }

    /// The events of a namespace.
    pub(crate) fn of(&self, ns: &str) -> Vec<Arc<str>> {
        let events = self.0.lock();
        events.iter().filter(|(of, _)| **of == *ns).filter_map(|(_, event)| event.upgrade()).collect()
    }
}

/// A room whose local clients receive a presence event.
pub(crate) struct PushedRoom {
    pub(crate) room: Arc<str>,
    pub(crate) event: Arc<str>,
    /// The ids of the clients that have requested a snapshot.
    resync_clients: Mutex<Vec<String>>,
    resync_requested: Notify,
}

impl PushedRoom {
    pub(crate) fn new(room: &Arc<str>, event: &Arc<str>) -> Self {
        let (room, event) = (Arc::clone(room), Arc::clone(event));
        Self { room, event, resync_clients: Mutex::default(), resync_requested: Notify::new() }
    }

    /// Queues a client's resync request.
    pub(crate) fn request_resync(&self, client: String) {
        self.resync_clients.lock().push(client);
        self.resync_requested.notify_one();
    }

    /// Waits for resync requests, and returns the ids of the requesting clients. Cancel safe.
    pub(crate) async fn resync_requests(&self) -> Vec<String> {
        self.resync_requested.notified().await;
        std::mem::take(&mut *self.resync_clients.lock())
    }
}
