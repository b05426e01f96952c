//! A thread-safe buffer of history entries, for the backends that run in real time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::history::{Entry, Run, What};

#[derive(Clone)]
pub(crate) struct News {
    /// When the cluster started.
    began: Instant,
    entries: Arc<Mutex<Vec<Entry>>>,
}

impl News {
    /// Starts the cluster's clock.
    pub(crate) fn begin() -> Self {
        Self { began: Instant::now(), entries: Arc::default() }
    }

    /// The time since the cluster started.
    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Records an event at the current time.
    pub(crate) fn tell(&self, run: Run, what: What) {
        self.add(Entry { at: self.now(), run, what });
    }

    pub(crate) fn add(&self, entry: Entry) {
        self.entries.lock().push(entry);
    }

    /// Takes the entries recorded since the last call, sorted by time.
    pub(crate) fn take(&self) -> Vec<Entry> {
        let mut news = std::mem::take(&mut *self.entries.lock());
        news.sort_by_key(|entry| entry.at);
        news
    }
}
