//! Falls back to single packets on a path that silently drops large writes, that is, writes with segmentation offload (GSO). quinn-udp
//! falls back only if the system call fails.
//!
//! quinn reports the outcome of packets only to the congestion controller, and asks only the shared socket how many packets a write may
//! have. Both calls happen in the connection's task, so they find its [`Offload`] in a thread-local variable.

mod detector;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn::{Runtime, TokioRuntime};
use quinn_proto::RttEstimator;

use self::detector::Detector;

thread_local! {
    /// The state of the connection whose task is running on this thread.
    static CURRENT: RefCell<Offload> = RefCell::default();
}

/// The segmentation offload state of one connection.
#[derive(Default)]
pub(super) struct Offload {
    detector: Detector,
    is_logged: bool,
}

impl Offload {
    /// Runs one turn of the connection's task.
    pub(super) fn turn<T>(&mut self, run: impl FnOnce() -> T) -> T {
        CURRENT.set(std::mem::take(self));
        let done = run();
        *self = CURRENT.take();
        done
    }
}

/// Whether the running connection may write several packets at once.
pub(super) fn is_allowed() -> bool {
    CURRENT.with_borrow_mut(|current| current.detector.allows_large_writes(|| TokioRuntime.now()))
}

/// Logs once that the running connection, which leads to `addr`, has fallen back.
pub(super) fn log_fallback(addr: SocketAddr) {
    let is_due = CURRENT.with_borrow_mut(|current| {
        current.detector.has_fallen_back() && !std::mem::replace(&mut current.is_logged, true)
    });
    if is_due {
        tracing::warn!(%addr, "the network drops large UDP writes (segmentation offload): \
            this connection now sends single packets, which costs more CPU time");
    }
}

/// Builds congestion controllers that report to the connection's detector.
pub(super) struct ObservedCubicConfig(pub(super) Arc<CubicConfig>);

impl ControllerFactory for ObservedCubicConfig {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(ObservedCubic { cubic: Cubic::new(Arc::clone(&self.0), now, mtu), mtu })
    }
}

#[derive(Clone)]
struct ObservedCubic {
    cubic: Cubic,
    mtu: u16,
}

impl Controller for ObservedCubic {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        CURRENT.with_borrow_mut(|current| current.detector.sent(now, bytes, self.mtu));
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        CURRENT.with_borrow_mut(|current| current.detector.acked(sent, bytes, rtt.get()));
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        // An event without lost bytes is an ECN mark.
        let is_strike =
            lost_bytes > 0 && CURRENT.with_borrow_mut(|current| current.detector.lost(now, sent, lost_bytes));
        // A dropped trial write does not indicate congestion. Reporting each one to CUBIC would shrink the window to its minimum.
        if !is_strike {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
