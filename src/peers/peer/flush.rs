//! How far the flushes of this server have come with one peer.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::base::ids::Seq;

#[derive(Default)]
pub(crate) struct PeerFlush {
    flushed_until: AtomicU64,
    has_request: AtomicBool,
}

impl PeerFlush {
    /// The last frame that a successful flush has covered.
    pub(crate) fn flushed_until(&self) -> Seq {
        Seq(self.flushed_until.load(Ordering::Relaxed))
    }

    pub(crate) fn mark_flushed(&self, seq: Seq) {
        self.flushed_until.fetch_max(seq.0, Ordering::Relaxed);
    }

    /// Returns false if a request for an acknowledgement is already in flight.
    pub(crate) fn begin_request(&self) -> bool {
        !self.has_request.swap(true, Ordering::AcqRel)
    }

    pub(crate) fn end_request(&self) {
        self.has_request.store(false, Ordering::Release);
    }
}
