//! Seed discovery through a JavaScript function.
//!
//! JavaScript makes the first call on its own, because a script that only emits would exit before a lookup is requested. Each later lookup
//! is requested with a queue record.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use roomcast::bridge::JsQueue;
use tokio::sync::Notify;

use crate::Queue;

pub(crate) struct JsSeeds {
    queue: Arc<Queue>,
    /// The newest result that no lookup has taken.
    result: Mutex<Option<io::Result<Vec<String>>>>,
    arrived: Notify,
    has_looked_up: AtomicBool,
}

impl JsSeeds {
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
            self.queue.put(r#"{"seeds":true}"#, &[], true);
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
