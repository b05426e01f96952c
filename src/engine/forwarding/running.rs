//! Tracks the application's running HTTP handlers, so that a draining server lets them finish. hyper cancels a handler when its connection
//! closes, for example between a database write and the emit that announces it.
//!
//! An HTTP/1 handler runs in the task that reads its connection, so the task id relates the two.

use std::task::Waker;

use parking_lot::Mutex;
use tokio::task;

use crate::base::hash::HashMap;

/// The running handlers of requests that are not for Engine.IO.
#[derive(Default)]
pub(crate) struct RunningHandlers(Mutex<State>);

#[derive(Default)]
struct State {
    /// The tasks with a handler. A task has a waker if its connection stays open only for that handler.
    tasks: HashMap<task::Id, Option<Waker>>,
    /// The number of live [`Grace`] values.
    graces: usize,
}

/// A handler counts as running until this is dropped.
pub(super) struct Running<'a>(&'a RunningHandlers, task::Id);

/// Connections with a running handler stay open until this is dropped.
pub(crate) struct Grace<'a>(&'a RunningHandlers);

impl RunningHandlers {
    /// Records a handler in the current task.
    pub(super) fn enter(&self) -> Option<Running<'_>> {
        let id = task::try_id()?;
        self.0.lock().tasks.entry(id).or_default();
        Some(Running(self, id))
    }

    pub(crate) fn count(&self) -> usize {
        self.0.lock().tasks.len()
    }

    pub(crate) fn begin_grace(&self) -> Grace<'_> {
        self.0.lock().graces += 1;
        Grace(self)
    }

    pub(super) fn is_in_grace(&self) -> bool {
        self.0.lock().graces > 0
    }

    /// Whether the connection of the current task has to stay open. If so, `waker` is woken when that changes.
    pub(crate) fn defers_close(&self, waker: &Waker) -> bool {
        let mut state = self.0.lock();
        if state.graces == 0 {
            return false;
        }
        let Some(slot) = task::try_id().and_then(|id| state.tasks.get_mut(&id)) else { return false };
        *slot = Some(waker.clone());
        true
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let Self(RunningHandlers(state), id) = self;
        if let Some(waker) = state.lock().tasks.remove(id).flatten() {
            waker.wake();
        }
    }
}

impl Drop for Grace<'_> {
    fn drop(&mut self) {
        let Self(RunningHandlers(state)) = self;
        let mut state = state.lock();
        state.graces -= 1;
        state.tasks.values_mut().filter_map(Option::take).for_each(Waker::wake);
    }
}
