//! The two ends of an emitter's link: what the emitter knows about a server, and what the server knows about the emitter.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// In an emitter: whether messages have to wait for a server.
#[derive(Default)]
pub(crate) struct PeerRetention {
    is_unlisted: AtomicBool,
    is_second_copy: AtomicBool,
    is_logged_elsewhere: AtomicBool,
}

/// In a server: the backlog that an emitter is sending.
#[derive(Default)]
pub(crate) struct PeerBurst {
    until_ms: AtomicU64,
    before_start_us: AtomicU64,
}

impl PeerRetention {
    /// For [`Peer::is_listed`](super::Peer::is_listed).
    pub(super) fn is_listed(&self) -> bool {
        !self.is_unlisted.load(Ordering::Relaxed)
    }

    pub(crate) fn set_listed(&self, is_listed: bool) {
        self.is_unlisted.store(!is_listed, Ordering::Relaxed);
    }

    /// Records whether the server seems dead, and kept messages have no second copy without it.
    pub(crate) fn set_second_copy(&self, is_second_copy: bool) {
        self.is_second_copy.store(is_second_copy, Ordering::Relaxed);
    }

    /// Lists such a server, because the emitter begins to keep messages.
    pub(crate) fn list_if_second_copy(&self) {
        if self.is_second_copy.load(Ordering::Relaxed) {
            self.set_listed(true);
        }
    }

    /// Whether the server is silent, and two other failure domains log all messages that it lacks.
    pub(crate) fn is_logged_elsewhere(&self) -> bool {
        self.is_logged_elsewhere.load(Ordering::Relaxed)
    }

    pub(crate) fn set_logged_elsewhere(&self, is_logged: bool) {
        self.is_logged_elsewhere.store(is_logged, Ordering::Relaxed);
    }
}

impl PeerBurst {
    pub(crate) fn is_under_way(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms.load(Ordering::Relaxed)
    }

    pub(in crate::peers) fn extend_to(&self, until_ms: u64) {
        self.until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// How long before the start of this server the frames that arrive now were emitted.
    pub(crate) fn before_start_us(&self) -> u64 {
        self.before_start_us.load(Ordering::Relaxed)
    }

    pub(in crate::peers) fn backdate(&self, before_start_us: u64) {
        self.before_start_us.store(before_start_us, Ordering::Relaxed);
    }
}
