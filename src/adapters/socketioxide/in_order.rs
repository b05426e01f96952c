//! A wrapper that starts async handlers in event order, and lets them finish in a shutdown.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use tokio::task::unconstrained;

use crate::engine::backlog::Backlog;

thread_local! {
    /// Whether this thread runs the start of a handler, while socketioxide holds the lock of that socket's handlers.
    static IS_STARTING: Cell<bool> = const { Cell::new(false) };
}

pub(super) fn is_starting() -> bool {
    IS_STARTING.get()
}

/// Makes an async handler preserve the order of a client's events. The handler runs synchronously until it first yields, and only then is
/// the next event read. [`ordered`](super::ordered()) applies this to a whole handler.
///
/// socketioxide runs async handlers as separate tasks, which can overtake each other. In this handler, an emit to rooms does not yield, so
/// emits stay in order unless the handler awaits something else first.
///
/// The shutdown of `roomcast::serve` waits for these handlers, for up to [`Config::drain_timeout`](crate::Config::drain_timeout).
///
/// Before it first yields, the handler must register other handlers only through roomcast's [`SocketRef`](super::SocketRef). socketioxide
/// holds their lock, so its own `on` would deadlock.
#[doc(alias = "sequential", alias = "ordering")]
pub fn in_order(
    handler: impl Future<Output = ()> + Send + 'static,
) -> impl Future<Output = ()> + Send + 'static {
    start(handler, None)
}

/// A handler that knows its client keeps that client's server and key from ending, and no others.
fn start<H>(handler: H, client: Option<&Backlog>) -> impl Future<Output = ()> + Send + use<H>
where
    H: Future<Output = ()> + Send + 'static,
{
    let work = client.map(|client| (client.all.handlers.enter(), client.key.hold()));
    let mut handler = Box::pin(handler);
    let mut context = Context::from_waker(Waker::noop());
    let was_starting = IS_STARTING.replace(true);
    // A burst uses up the budget of the task that reads it, and a free lock or channel would then yield.
    let begun = catch_unwind(AssertUnwindSafe(|| pin!(unconstrained(handler.as_mut())).poll(&mut context)));
    IS_STARTING.set(was_starting);
    #[cfg(feature = "status")]
    let running = (work.is_none() && matches!(begun, Ok(Poll::Pending)))
        .then(crate::base::socket_handlers::Running::begin);
    async move {
        #[cfg(feature = "status")]
        let _running = running;
        let _work = work;
        match begun {
            Ok(Poll::Ready(())) => {}
            // The task polls the handler again, with its own waker.
            Ok(Poll::Pending) => handler.await,
            // The panic ends only the task. The client stays connected.
            Err(panic) => resume_unwind(panic),
        }
    }
}

/// Runs a handler [`in_order`], and keeps its client's key in use until it ends.
pub(super) fn spawn_in_order(client: Option<&Backlog>, handler: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(start(handler, client));
}
