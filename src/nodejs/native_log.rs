//! Passes the engine's log to JavaScript.

use std::sync::Arc;

use napi::Result;
use napi::bindgen_prelude::{BufferSlice, Function};
use napi::threadsafe_function::ThreadsafeFunctionCallMode;
use napi_derive::napi;
use roomcast::bridge::{self, Queue};

/// While this is open, it gets the log instead of standard error. It ends with its JavaScript thread.
#[napi]
pub struct NativeLog {
    queue: Arc<Queue>,
}

#[napi]
impl NativeLog {
    /// `wake` is called when lines are queued for [`take`](Self::take).
    #[napi(factory)]
    pub fn open(wake: Function<'_, (), ()>) -> Result<Self> {
        // Weak: it does not keep the process running.
        let wake = wake.build_threadsafe_function::<()>().weak::<true>().build()?;
        let wake = move || _ = wake.call((), ThreadsafeFunctionCallMode::NonBlocking);
        Ok(Self { queue: bridge::open_log(wake) })
    }

    /// Moves the next piece of the queue into `memory`, and returns its length in bytes. If `memory` is too small, it stays in the queue.
    #[napi]
    pub fn take(&self, memory: BufferSlice<'_>) -> f64 {
        crate::take_into(&self.queue, memory)
    }

    /// The number of pieces that JavaScript has to take without another wake-up.
    #[napi]
    pub fn pieces_left(&self) -> f64 {
        self.queue.pieces_left() as f64
    }

    /// Later lines go to standard error.
    #[napi]
    pub fn close(&self) {
        self.queue.end_wake_ups();
    }
}
