//! Presence events: Socket.IO events with the list of clients in a room, and its changes. `native::presence` writes them, and the adapters
//! send them.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The names of the presence events on this server, each with the path of its namespace. An event ends when the last reference to its name is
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

/// A room whose clients on this server get an event.
pub(crate) struct PushedRoom {
    pub(crate) room: Arc<str>,
    pub(crate) event: Arc<str>,
    /// The ids of the clients that have asked for the complete list.
    resync_clients: Mutex<Vec<String>>,
    resync_requested: Notify,
}

impl PushedRoom {
    pub(crate) fn new(room: &Arc<str>, event: &Arc<str>) -> Self {
        let (room, event) = (Arc::clone(room), Arc::clone(event));
        Self { room, event, resync_clients: Mutex::default(), resync_requested: Notify::new() }
    }

    /// A client asks for the complete list.
    pub(crate) fn ask(&self, client: String) {
        self.resync_clients.lock().push(client);
        self.resync_requested.notify_one();
    }

    /// Waits for clients that ask for the complete list. Cancel safe.
    pub(crate) async fn asked(&self) -> Vec<String> {
        self.resync_requested.notified().await;
        std::mem::take(&mut *self.resync_clients.lock())
    }
}
