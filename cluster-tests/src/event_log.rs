//! What happens among real servers, as all threads tell it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::history::{Entry, Run, What};

#[derive(Clone)]
pub(crate) struct News {
    /// When the cluster began.
    began: Instant,
    entries: Arc<Mutex<Vec<Entry>>>,
}

impl News {
    /// The cluster begins now.
    pub(crate) fn begin() -> Self {
        Self { began: Instant::now(), entries: Arc::default() }
    }

    /// The time since the cluster began.
    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Something happens now.
    pub(crate) fn tell(&self, run: Run, what: What) {
        self.add(Entry { at: self.now(), run, what });
    }

    pub(crate) fn add(&self, entry: Entry) {
        self.entries.lock().push(entry);
    }

    /// What was told since the last call, in the order of time.
    pub(crate) fn take(&self) -> Vec<Entry> {
        let mut news = std::mem::take(&mut *self.entries.lock());
        news.sort_by_key(|entry| entry.at);
        news
    }
}
