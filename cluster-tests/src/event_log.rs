//! A thread-safe buffer of history entries, for the backends that run in real time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::history::{Entry, InstanceId, What};

#[derive(Clone)]
pub(crate) struct EventLog {
    /// When the cluster started.
    began: Instant,
    entries: Arc<Mutex<Vec<Entry>>>,
}

impl EventLog {
    /// Starts the cluster's clock.
    pub(crate) fn begin() -> Self {
        Self { began: Instant::now(), entries: Arc::default() }
    }

    /// The time since the cluster started.
    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Records an event at the current time.
    pub(crate) fn record(&self, run: InstanceId, what: What) {
        self.add(Entry { at: self.now(), run, what });
    }

    pub(crate) fn add(&self, entry: Entry) {
        self.entries.lock().push(entry);
    }

    /// Takes the entries recorded since the last call, sorted by time.
    pub(crate) fn take(&self) -> Vec<Entry> {
        let mut entries = std::mem::take(&mut *self.entries.lock());
        entries.sort_by_key(|entry| entry.at);
        entries
    }
}
