//! Publishes events for changes to this server's rooms, in the order of the changes.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::broadcast;

use crate::base::event::{RoomEvent, RoomEvents};

/// The channel for room events. Without listeners, no events are created.
pub(crate) struct RoomEventBus {
    /// Each listener has a clone.
    listeners: Arc<()>,
    /// None after the server has stopped. Locked while a room changes and the event is sent, so that the events have the same order as the
    /// changes.
    channel: Mutex<Option<broadcast::Sender<RoomEvent>>>,
}

/// The locked channel.
pub(crate) struct RoomEventSender<'f>(MutexGuard<'f, Option<broadcast::Sender<RoomEvent>>>);

impl RoomEventBus {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { listeners: Arc::default(), channel: Mutex::new(Some(broadcast::channel(capacity).0)) }
    }

    /// Adds a listener. Its events end when the server stops.
    pub(crate) fn listen(&self) -> RoomEvents {
        let receiver = match &*self.channel.lock() {
            Some(sender) => sender.subscribe(),
            // The sender of this channel is dropped at once, so the events end at once.
            None => broadcast::channel(1).1,
        };
        RoomEvents { receiver, only: None, _listening: Arc::clone(&self.listeners) }
    }

    /// Locks the channel. The caller holds the lock while a room changes. None if there are no listeners.
    #[inline]
    pub(crate) fn sender(&self) -> Option<RoomEventSender<'_>> {
        (Arc::strong_count(&self.listeners) > 1).then(|| RoomEventSender(self.channel.lock()))
    }

    /// Ends the events, because the server stops. Listeners still get the events that were sent before.
    pub(crate) fn stop(&self) {
        *self.channel.lock() = None;
    }
}

impl RoomEventSender<'_> {
    pub(crate) fn send(&self, event: RoomEvent) {
        if let Some(sender) = &*self.0 {
            // Fails if the last listener has just been dropped.
            let _ = sender.send(event);
        }
    }
}
