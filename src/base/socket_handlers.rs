//! Tracks the asynchronous socket handlers that do not know their client, so that a shutdown and a release let them finish.
//!
//! Such a handler knows no node either, so the table belongs to the process. A wait is for the handlers of its own runtime.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::runtime::{self, Handle};
use tokio::sync::Notify;

use super::tasks;

static TABLE: Mutex<Table> = Mutex::new(Table { next: 0, running: BTreeMap::new() });
static ENDED: Notify = Notify::const_new();

struct Table {
    next: u64,
    /// The runtime of each handler, in the order in which they began.
    running: BTreeMap<u64, Option<runtime::Id>>,
}

/// A handler counts as running until this is dropped.
#[cfg(feature = "socketioxide")]
pub(crate) struct Running(u64);

#[cfg(feature = "socketioxide")]
impl Running {
    pub(crate) fn begin() -> Self {
        let (runtime, mut table) = (current_runtime(), TABLE.lock());
        let number = table.next;
        table.next += 1;
        table.running.insert(number, runtime);
        Self(number)
    }
}

#[cfg(feature = "socketioxide")]
impl Drop for Running {
    fn drop(&mut self) {
        TABLE.lock().running.remove(&self.0);
        ENDED.notify_waiters();
    }
}

/// The handlers that have begun so far. Later ones may belong to another node that keeps serving.
pub(crate) struct Begun {
    runtime: Option<runtime::Id>,
    end: u64,
}

impl Begun {
    pub(crate) fn now() -> Self {
        Self { runtime: current_runtime(), end: TABLE.lock().next }
    }

    pub(crate) fn running(&self) -> usize {
        TABLE.lock().running.range(..self.end).filter(|(_, it)| **it == self.runtime).count()
    }

    pub(crate) async fn ended(&self) {
        tasks::until(&ENDED, || self.running() == 0).await;
    }
}

fn current_runtime() -> Option<runtime::Id> {
    Handle::try_current().ok().map(|handle| handle.id())
}
