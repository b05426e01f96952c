//! Seed discovery through a binding's function.
//!
//! The binding makes the first call on its own, because a script that only emits would exit before a lookup is requested. Each later lookup
//! is requested with a queue record.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Queue;
use super::messages::Message;

pub(crate) struct Seeds {
    queue: Arc<Queue>,
    /// The newest result that no lookup has taken.
    result: Mutex<Option<io::Result<Vec<String>>>>,
    arrived: Notify,
    has_looked_up: AtomicBool,
}

impl Seeds {
    pub(crate) fn new(queue: Arc<Queue>) -> Arc<Self> {
        Arc::new(Self {
            queue,
            result: Mutex::default(),
            arrived: Notify::new(),
            has_looked_up: false.into(),
        })
    }

    pub(crate) async fn look_up(self: Arc<Self>) -> io::Result<Vec<String>> {
        if self.has_looked_up.swap(true, Ordering::Relaxed) && self.result.lock().is_none() {
            self.queue.put(&Message::Seeds, &[]);
        }
        loop {
            if let Some(result) = self.result.lock().take() {
                return result;
            }
            self.arrived.notified().await;
        }
    }

    pub(crate) fn set(&self, result: io::Result<Vec<String>>) {
        *self.result.lock() = Some(result);
        self.arrived.notify_one();
    }
}
