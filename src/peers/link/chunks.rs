//! Reuses the buffers into which a link copies small frames.
//!
//! QUIC frees many of them at once when an acknowledgement arrives. The allocator would return that memory to the system, and the next
//! write would fault it in again.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

/// The size of a full chunk.
pub(super) const CHUNK_BYTES: usize = 32 * 1024;
/// The maximum number of free buffers of one link. Further ones are freed.
const MAX_SPARE: usize = 32;

type Spare = Mutex<Vec<Vec<u8>>>;

#[derive(Default)]
pub(super) struct Chunks(Arc<Spare>);

/// A buffer that QUIC is sending. It returns to its link when dropped.
struct Lent {
    bytes: Vec<u8>,
    spare: Weak<Spare>,
}

impl Chunks {
    /// An empty buffer with this capacity.
    pub(super) fn take(&self, capacity: usize) -> Vec<u8> {
        let spare = if capacity == CHUNK_BYTES { self.0.lock().pop() } else { None };
        spare.unwrap_or_else(|| Vec::with_capacity(capacity))
    }

    /// A chunk for QUIC. `None` if the buffer is empty.
    pub(super) fn lend(&self, bytes: Vec<u8>) -> Option<Bytes> {
        if bytes.is_empty() {
            None
        } else if bytes.capacity() == CHUNK_BYTES {
            Some(Bytes::from_owner(Lent { bytes, spare: Arc::downgrade(&self.0) }))
        } else {
            Some(bytes.into())
        }
    }

    /// Frees the spare buffers of a link that has become idle.
    pub(super) fn release(&self) {
        self.0.lock().clear();
    }
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let Some(spare) = self.spare.upgrade() else { return };
        let mut spare = spare.lock();
        if spare.len() < MAX_SPARE {
            self.bytes.clear();
            spare.push(std::mem::take(&mut self.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(chunks: &Chunks, capacity: usize) -> Bytes {
        let mut bytes = chunks.take(capacity);
        assert!(bytes.is_empty());
        bytes.push(7);
        chunks.lend(bytes).unwrap()
    }

    #[test]
    fn full_chunks_are_reused_up_to_the_limit_and_until_the_link_is_idle() {
        let chunks = Chunks::default();
        drop(filled(&chunks, 100));
        assert!(chunks.0.lock().is_empty());
        drop(Vec::from_iter((0..=MAX_SPARE).map(|_| filled(&chunks, CHUNK_BYTES))));
        assert_eq!(chunks.0.lock().len(), MAX_SPARE);
        let reused = filled(&chunks, CHUNK_BYTES);
        assert_eq!((&reused[..], chunks.0.lock().len()), (&[7][..], MAX_SPARE - 1));
        chunks.release();
        assert!(chunks.0.lock().is_empty());
    }
}
