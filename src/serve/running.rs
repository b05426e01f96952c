//! Tracks the application's running HTTP handlers, so that a draining server lets them finish. hyper cancels a handler when its connection
//! closes, for example between a database write and the emit that announces it.
//!
//! An HTTP/1 handler runs in the task that reads its connection, so the task id relates the two.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::task;

use crate::base::hash::HashMap;
use crate::base::scope::{Scope, Work};
use crate::engine::forwarding::admission::Admission;

/// The running handlers of requests that are not for Engine.IO.
#[derive(Debug, Default)]
pub(super) struct RunningHandlers {
    table: Mutex<HandlerTable>,
    pub(super) all: Scope,
    /// The handlers whose request has a key, which get more time.
    pub(super) keyed: Scope,
}

#[derive(Debug)]
struct Handler {
    /// Set if its connection stays open only for this handler.
    waker: Option<Waker>,
    _work: Work,
    keyed: Option<Work>,
}

#[derive(Debug, Default)]
struct HandlerTable {
    tasks: HashMap<task::Id, Handler>,
    /// [`Output::is_unflushed`] for the tasks of tracked connections.
    outputs: HashMap<task::Id, Arc<AtomicBool>>,
    /// The tasks of forwarded connections.
    admissions: HashMap<task::Id, Arc<Admission>>,
    /// The number of live [`Grace`] values.
    graces: usize,
}

/// A handler counts as running until this is dropped, and its [`Output`] is flushed.
pub(super) struct Running(Arc<RunningHandlers>, task::Id);

/// A response body or one of its chunks, whose handler counts as running until hyper has written and dropped it.
struct Unwritten<T>(T, Arc<Running>);

/// The output of a connection. When hyper drops a response, its end can still be in a buffer: TLS holds up to 64 KiB.
#[derive(Debug)]
pub(super) struct Output {
    handlers: Arc<RunningHandlers>,
    task: OnceLock<task::Id>,
    /// Set if another server has forwarded the connection.
    admission: Option<Arc<Admission>>,
    /// Whether a handler counts as running only until the next flush.
    is_unflushed: Arc<AtomicBool>,
}

/// Connections with a running handler stay open until this is dropped.
pub(super) struct Grace<'a>(&'a RunningHandlers);

impl RunningHandlers {
    /// Records a handler in the current task.
    pub(super) fn enter(self: &Arc<Self>) -> Option<Running> {
        let id = task::try_id()?;
        let mut state = self.table.lock();
        state.tasks.entry(id).or_insert_with(|| Handler {
            waker: None,
            _work: self.all.enter(),
            keyed: None,
        });
        if let Some(is_unflushed) = state.outputs.get(&id) {
            is_unflushed.store(false, Ordering::Relaxed);
        }
        Some(Running(Arc::clone(self), id))
    }

    /// What the connection of the current task was opened for, if another server has forwarded it.
    pub(super) fn admission(&self) -> Option<Arc<Admission>> {
        self.table.lock().admissions.get(&task::try_id()?).cloned()
    }

    /// Records that the request of the current task has a key.
    pub(super) fn mark_keyed(&self) {
        let mut state = self.table.lock();
        if let Some(handler) = task::try_id().and_then(|id| state.tasks.get_mut(&id)) {
            handler.keyed = Some(self.keyed.enter());
        }
    }

    pub(super) fn begin_grace(&self) -> Grace<'_> {
        self.table.lock().graces += 1;
        Grace(self)
    }

    pub(super) fn is_in_grace(&self) -> bool {
        self.table.lock().graces > 0
    }

    /// Whether the connection of the current task has to stay open. If so, `waker` is woken when that changes.
    pub(super) fn defers_close(&self, waker: &Waker) -> bool {
        let mut state = self.table.lock();
        if state.graces == 0 {
            return false;
        }
        let Some(handler) = task::try_id().and_then(|id| state.tasks.get_mut(&id)) else { return false };
        handler.waker = Some(waker.clone());
        true
    }
}

impl HandlerTable {
    fn finish(&mut self, id: task::Id) {
        if let Some(waker) = self.tasks.remove(&id).and_then(|handler| handler.waker) {
            waker.wake();
        }
    }
}

impl Output {
    pub(super) fn new(handlers: &Arc<RunningHandlers>, admission: Option<Arc<Admission>>) -> Self {
        Self {
            handlers: Arc::clone(handlers),
            task: OnceLock::new(),
            admission,
            is_unflushed: Arc::default(),
        }
    }

    /// Records that the current task serves this connection.
    pub(super) fn attach(&self) {
        if let Some(id) = task::try_id()
            && self.task.set(id).is_ok()
        {
            let mut state = self.handlers.table.lock();
            state.outputs.insert(id, Arc::clone(&self.is_unflushed));
            state.admissions.extend(self.admission.clone().map(|admission| (id, admission)));
        }
    }

    pub(super) fn on_flushed(&self) {
        if self.is_unflushed.swap(false, Ordering::Relaxed)
            && let Some(id) = self.task.get()
        {
            self.handlers.table.lock().finish(*id);
        }
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if let Some(id) = self.task.get() {
            let mut state = self.handlers.table.lock();
            state.outputs.remove(id);
            state.admissions.remove(id);
        }
        self.on_flushed();
    }
}

impl Running {
    /// Extends the handler to the end of its response. An event stream has no end, and its client reconnects.
    pub(super) fn until_written(self, response: Response) -> Response {
        if is_event_stream(&response) {
            response
        } else {
            response.map(|body| Body::new(Unwritten(body, Arc::new(self))))
        }
    }
}

pub(super) fn is_event_stream(response: &Response) -> bool {
    response.headers().get(CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"text/event-stream"))
}

impl HttpBody for Unwritten<Body> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self(body, running) = self.get_mut();
        Pin::new(body)
            .poll_frame(cx)
            .map_ok(|frame| frame.map_data(|chunk| Bytes::from_owner(Unwritten(chunk, Arc::clone(running)))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

impl AsRef<[u8]> for Unwritten<Bytes> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let Self(handlers, id) = self;
        let mut state = handlers.table.lock();
        // If a layer has moved the response to another task, no flush may follow.
        match state.outputs.get(id).filter(|_| task::try_id() == Some(*id)) {
            Some(is_unflushed) => is_unflushed.store(true, Ordering::Relaxed),
            None => state.finish(*id),
        }
    }
}

impl Drop for Grace<'_> {
    fn drop(&mut self) {
        let mut state = self.0.table.lock();
        state.graces -= 1;
        state.tasks.values_mut().filter_map(|handler| handler.waker.take()).for_each(Waker::wake);
    }
}
