//! Lets a handler keep its client's next event from being read, while its emit waits for a batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

use super::Backlog;

#[derive(Default)]
pub(crate) struct Intake {
    /// Whether the session's WebSocket is read one frame at a time, and is not ending.
    pub(crate) is_framed: AtomicBool,
    /// The number of pauses, and the reader that waits for their end.
    pauses: Mutex<(usize, Option<Waker>)>,
}

/// No further event of the client is read until this is dropped.
pub(crate) struct Pause(Arc<Backlog>);

impl Intake {
    pub(crate) fn poll_open(&self, cx: &Context<'_>) -> Poll<()> {
        let (pauses, reader) = &mut *self.pauses.lock();
        if *pauses == 0 {
            return Poll::Ready(());
        }
        *reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Backlog {
    /// Until the upgrade is complete, events arrive by long-polling, which cannot be paused.
    pub(crate) fn can_pause(&self) -> bool {
        self.intake.is_framed.load(Ordering::Relaxed) && self.fill.takes_batches.load(Ordering::Relaxed)
    }

    pub(crate) fn pause(self: &Arc<Self>) -> Pause {
        self.intake.pauses.lock().0 += 1;
        Pause(Arc::clone(self))
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        let mut pauses = self.0.intake.pauses.lock();
        pauses.0 -= 1;
        let reader = pauses.1.take();
        drop(pauses);
        reader.into_iter().for_each(Waker::wake);
    }
}
