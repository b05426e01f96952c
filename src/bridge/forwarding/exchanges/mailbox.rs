//! The messages of one WebSocket that wait for the binding. The binding gets one signal, and takes all that has arrived by the time it acts.
//! So a busier binding gets larger batches, and forwarded data does not fill its queue.

use std::mem::{replace, take};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_tungstenite::tungstenite::protocol::frame::coding::OpCode;

use super::frames;

#[derive(Default)]
pub(super) struct Mailbox {
    state: Mutex<QueuedFrames>,
    /// Notified when [`Self::bytes`] falls.
    pub(super) shrunk: Notify,
}

#[derive(Default)]
struct QueuedFrames {
    frames: Vec<u8>,
    /// The batch that the binding is passing on.
    taken_bytes: usize,
    is_signalled: bool,
    is_closed: bool,
}

impl Mailbox {
    /// How much the binding has yet to pass on.
    pub(super) fn bytes(&self) -> usize {
        let state = self.state.lock();
        if state.is_closed { 0 } else { state.frames.len() + state.taken_bytes }
    }

    /// Returns whether the binding needs a signal.
    pub(super) fn push(&self, opcode: OpCode, payload: &[u8]) -> bool {
        let mut state = self.state.lock();
        if state.is_closed {
            return false;
        }
        frames::append(opcode, payload, &mut state.frames);
        !replace(&mut state.is_signalled, true)
    }

    pub(super) fn take(&self) -> Vec<u8> {
        let mut state = self.state.lock();
        state.taken_bytes += state.frames.len();
        take(&mut state.frames)
    }

    /// The binding has passed on what it took. Returns whether it needs another signal.
    pub(super) fn resume(&self) -> bool {
        let mut state = self.state.lock();
        state.taken_bytes = 0;
        state.is_signalled = !state.frames.is_empty();
        self.shrunk.notify_one();
        state.is_signalled
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Further messages are discarded.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.shrunk.notify_one();
    }
}
