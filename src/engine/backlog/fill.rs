//! Estimates how full engineioxide's queue of a session is, which it does not expose. The adapter adds what it queues, and the transport
//! reports what it takes.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::flight::Flight;

/// Messages that can wait elsewhere are queued only up to this many bytes, so that a ping reaches a slow client in time. It is more than
/// two polls take by default.
pub(super) const WINDOW_BYTES: usize = 256 << 10;
/// The least that a WebSocket writes for an event beside its payload.
const FRAMING_BYTES: usize = 4;

/// Separates Engine.IO packets: those of a batch, and those in the response to a poll.
pub(crate) const SEPARATOR: u8 = 0x1e;

#[derive(Default)]
pub(crate) struct Fill {
    /// The messages since the queue was last empty: an upper bound for those that the adapter has in it.
    messages: AtomicUsize,
    /// The bytes that the transport has not taken yet. Packets that bypass the adapter make it too low.
    bytes: AtomicUsize,
    /// socketioxide's `max_buffer_size`, once the adapter has seen a socket of the session.
    capacity: AtomicUsize,
    /// The sockets of the session that have further messages in an overflow.
    pub(crate) overflows: AtomicUsize,
    /// Whether messages have waited for the window. From then on, a WebSocket keeps `flight`.
    is_paced: AtomicBool,
    pub(crate) flight: Mutex<Flight>,
    /// Whether the session has completed its upgrade to a WebSocket whose writer can split batches.
    pub(crate) takes_batches: AtomicBool,
    /// Set before the first batch is queued. Until then, the writer does not look for any.
    pub(crate) has_batches: AtomicBool,
}

impl Fill {
    pub(crate) fn add(&self, payload_bytes: usize) {
        self.messages.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(payload_bytes + FRAMING_BYTES, Ordering::Relaxed);
    }

    pub(crate) fn take(&self, bytes: usize) {
        let _ =
            self.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, |it| Some(it.saturating_sub(bytes)));
    }

    /// The transport has found the queue empty.
    pub(crate) fn clear(&self) {
        self.messages.store(0, Ordering::Relaxed);
        self.bytes.store(0, Ordering::Relaxed);
    }

    pub(crate) fn messages(&self) -> usize {
        self.messages.load(Ordering::Relaxed)
    }

    pub(crate) fn set_capacity(&self, messages: usize) {
        self.capacity.store(messages, Ordering::Relaxed);
    }

    /// The margin is for packets that bypass the adapter.
    pub(crate) fn may_be_full(&self) -> bool {
        self.messages() >= self.capacity.load(Ordering::Relaxed) / 4
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn is_within_window(&self) -> bool {
        self.is_paced.store(true, Ordering::Relaxed);
        let bytes = self.bytes();
        bytes < WINDOW_BYTES && self.flight.lock().has_room(bytes, WINDOW_BYTES, Instant::now())
    }

    pub(crate) fn is_paced(&self) -> bool {
        self.is_paced.load(Ordering::Relaxed)
    }
}
