//! What replay knows about one peer, and routing reads without the replay lock.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{Mutex, MutexGuard};

use crate::base::domain::{AtomicReplicationMode, ReplicationMode};

#[derive(Default)]
pub(crate) struct PeerReplay {
    has_log: AtomicBool,
    is_handing_over: AtomicBool,
    mode: AtomicReplicationMode,
    was_in_seeds: AtomicBool,
    room_list_request: Mutex<()>,
}

impl PeerReplay {
    /// Whether the peer has reported a replay log.
    pub(crate) fn has_log(&self) -> bool {
        self.has_log.load(Ordering::Relaxed)
    }

    /// Whether the peer has a replay log that it is not handing over.
    pub(crate) fn keeps_log(&self) -> bool {
        self.has_log() && !self.is_handing_over.load(Ordering::Relaxed)
    }

    /// A peer never loses its log, so an outdated report without one has no effect.
    pub(crate) fn note_log(&self, has_log: bool) {
        self.has_log.fetch_or(has_log, Ordering::Relaxed);
    }

    pub(crate) fn note_handover(&self) {
        self.is_handing_over.store(true, Ordering::Relaxed);
    }

    /// As of the peer's last heartbeat.
    pub(crate) fn mode(&self) -> ReplicationMode {
        self.mode.get()
    }

    pub(crate) fn note_mode(&self, mode: ReplicationMode) {
        self.mode.set(mode);
    }

    /// Whether the seeds have ever listed the peer's address.
    pub(crate) fn was_in_seeds(&self) -> bool {
        self.was_in_seeds.load(Ordering::Relaxed)
    }

    pub(crate) fn note_in_seeds(&self) {
        self.was_in_seeds.store(true, Ordering::Relaxed);
    }

    /// Waits until no other task is asking for the rooms to which the peer has emitted.
    pub(crate) async fn turn_to_list_rooms(&self) -> MutexGuard<'_, ()> {
        self.room_list_request.lock().await
    }
}
