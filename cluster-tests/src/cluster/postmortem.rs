//! Preserves the history of a failed play, which ends in a panic and therefore returns nothing.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::checker::Violation;
use crate::history::{Entry, named_servers};

/// A slot that a cluster fills when a panic drops it. Clones share the slot.
#[derive(Debug, Clone, Default)]
pub struct Postmortem(Arc<Mutex<Failure>>);

/// The state of a cluster when its play failed.
#[derive(Debug, Default)]
pub struct Failure {
    /// The history until then.
    pub history: Vec<Entry>,
    /// The time of the panic.
    pub at: Duration,
    /// The findings of the checker. Empty if the play did not reach the final check.
    pub violations: Vec<Violation>,
}

impl Postmortem {
    /// Empties the slot. The failure is empty if the play panicked before it had a cluster.
    pub fn take(&self) -> Failure {
        std::mem::take(&mut *self.0.lock())
    }

    pub(super) fn store(&self, failure: Failure) {
        *self.0.lock() = failure;
    }
}

impl Failure {
    /// The findings of the checker. If the play failed earlier, as on a timeout, the message of its panic instead: at the time of the
    /// panic, and at the first server that it names.
    pub fn explain(&self, panic: &str) -> Vec<Violation> {
        if !self.violations.is_empty() {
            return self.violations.clone();
        }
        vec![Violation { server: named_servers(panic).next(), at: self.at, text: panic.to_owned() }]
    }
}
