//! Per-peer traffic and loss counters.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::event::DropReason;
use crate::quic::wire::Kind;

/// The counters of one peer incarnation.
#[derive(Debug, Default)]
pub(crate) struct PeerCounters {
    /// Frames that were sent, by [`Kind`].
    pub(crate) sent: [Traffic; Kind::NAMES.len()],
    /// Frames that were received, by [`Kind`].
    pub(crate) received: [Traffic; Kind::NAMES.len()],
    pub(crate) volatile_sent: AtomicU64,
    pub(crate) volatile_received: AtomicU64,
    /// The volatile messages that were dropped under backpressure since the last look of the log.
    pub(crate) unlogged_volatile: AtomicU64,
    pub(crate) duplicates: AtomicU64,
    /// How often messages from the peer were delivered out of order, because older ones did not arrive in time.
    pub(crate) unordered: AtomicU64,
    /// Frames to the peer that were lost.
    pub(crate) lost_sent: AtomicU64,
    /// The messages that an emitter has dropped for a dead peer because they were logged elsewhere. They count as lost if it returns.
    pub(crate) waived: AtomicU64,
    /// Frames from the peer that were lost.
    pub(crate) lost_received: AtomicU64,
    /// Frames that were not queued, by [`DropReason`].
    pub(crate) dropped: [AtomicU64; DropReason::ALL.len()],
    pub(crate) links: AtomicU64,
}

/// Frames and their bytes on the stream.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) frames: AtomicU64,
    pub(crate) bytes: AtomicU64,
}

impl Traffic {
    pub(crate) fn count(&self, frames: u64, bytes: usize) {
        count(&self.frames, frames);
        count(&self.bytes, bytes as u64);
    }
}

/// Batches counter updates for consecutive frames of the same kind. Counting each frame would take longer than reading it.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    kind: usize,
    frames: u64,
    bytes: usize,
}

impl Tally {
    pub(crate) fn add(&mut self, kind: Kind, bytes: usize, counters: &[Traffic]) {
        if self.kind != kind as usize {
            self.flush(counters);
            self.kind = kind as usize;
        }
        self.frames += 1;
        self.bytes += bytes;
    }

    pub(crate) fn flush(&mut self, counters: &[Traffic]) {
        let Self { kind, frames, bytes } = std::mem::take(self);
        if frames > 0 {
            counters[kind].count(frames, bytes);
        }
    }
}

pub(crate) fn count(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}
