//! Limits the volatile bytes in QUIC's send buffer, where they can no longer be dropped. That buffer holds seconds of a slow link's traffic.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;

use crate::peers::connection::Link;

/// The smallest window. Up to half of it, a write does not ask quinn for the congestion window.
const MIN_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(super) struct VolatileWindow {
    unacknowledged: AtomicUsize,
    pub(super) opened: Notify,
}

/// The last chunk of a write. quinn drops it when the peer has acknowledged the write.
struct InFlight {
    chunk: Bytes,
    volatile_bytes: usize,
    window: Arc<VolatileWindow>,
}

impl VolatileWindow {
    /// The bytes that may be written now. The congestion window grows only while more than its size is offered.
    pub(super) fn room(&self, link: &Link) -> usize {
        let used = self.unacknowledged.load(Ordering::Relaxed);
        let size = if used < MIN_BYTES / 2 { 0 } else { link.congestion_window().saturating_mul(2) };
        size.max(MIN_BYTES).saturating_sub(used)
    }

    /// Counts the volatile bytes of a write until its last chunk is acknowledged.
    pub(super) fn charge(self: &Arc<Self>, volatile_bytes: usize, last: &mut Bytes) {
        self.unacknowledged.fetch_add(volatile_bytes, Ordering::Relaxed);
        *last = Bytes::from_owner(InFlight {
            chunk: std::mem::take(last),
            volatile_bytes,
            window: Arc::clone(self),
        });
    }
}

impl AsRef<[u8]> for InFlight {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.window.unacknowledged.fetch_sub(self.volatile_bytes, Ordering::Relaxed);
        self.window.opened.notify_one();
    }
}
