//! Handlers that keep the order of events.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::task::{Context, Poll, Waker};

/// Makes an asynchronous handler keep the order of the events of a client. The handler runs at once until it waits for the first
/// time, and only then the next event is read. The [first page](crate) has an example.
///
/// socketioxide runs asynchronous handlers as tasks, and one task can overtake another. An emit to rooms does not wait, so emits
/// stay in order if the handler does not wait for something else before.
///
/// Until it waits for the first time, the handler must not set other handlers (`socket.on`, `on_fallback`): socketioxide has locked
/// them, and both would wait for ever. Set them in the middleware.
pub fn in_order(
    handler: impl Future<Output = ()> + Send + 'static,
) -> impl Future<Output = ()> + Send + 'static {
    let mut handler = Box::pin(handler);
    let mut context = Context::from_waker(Waker::noop());
    let begun = catch_unwind(AssertUnwindSafe(|| handler.as_mut().poll(&mut context)));
    async move {
        match begun {
            Ok(Poll::Ready(())) => {}
            // The task polls the handler again, with its own waker.
            Ok(Poll::Pending) => handler.await,
            // The panic ends only the task. The client stays connected.
            Err(panic) => resume_unwind(panic),
        }
    }
}
