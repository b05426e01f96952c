//! A wrapper that starts async handlers in event order, and lets them finish in a shutdown.

use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use tokio::task::unconstrained;

use crate::base::tasks;
use crate::engine::backlog::Backlog;

/// Whether an emit may wait for a [group](super::group).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    /// No handler has to keep an order.
    Free,
    /// It would let the client's next event overtake.
    Forbidden,
    /// One emit may, because the client's next event can wait too.
    Once,
    Used,
}

thread_local! {
    /// Whether this thread runs the start of a handler, while socketioxide holds the lock of that socket's handlers.
    static IS_STARTING: Cell<bool> = const { Cell::new(false) };
    static WAIT: Cell<Wait> = const { Cell::new(Wait::Free) };
}

pub(super) fn allows_wait() -> bool {
    matches!(WAIT.get(), Wait::Free | Wait::Once)
}

/// An emit is about to wait.
pub(super) fn note_wait() {
    WAIT.update(|wait| if wait == Wait::Once { Wait::Used } else { wait });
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
    start(handler, None, None)
}

/// A handler that knows its client keeps that client's server and key from ending, and no others. `reader` is the same client, if it can
/// be paused.
fn start<H>(
    handler: H,
    client: Option<&Backlog>,
    reader: Option<&Arc<Backlog>>,
) -> impl Future<Output = ()> + Send + use<H>
where
    H: Future<Output = ()> + Send + 'static,
{
    let work = client.map(|client| (client.all.handlers.enter(), client.key.hold()));
    let mut handler = Box::pin(handler);
    let wait = if reader.is_some() { Wait::Once } else { Wait::Forbidden };
    let was_starting = IS_STARTING.replace(true);
    let (mut begun, wait) = advance(handler.as_mut(), &mut Context::from_waker(Waker::noop()), wait);
    IS_STARTING.set(was_starting);
    let is_pending = matches!(begun, Ok(Poll::Pending));
    let pause = reader.filter(|_| is_pending && wait == Wait::Used).map(Backlog::pause);
    #[cfg(feature = "status")]
    let running = (work.is_none() && is_pending).then(crate::base::socket_handlers::Running::begin);
    async move {
        #[cfg(feature = "status")]
        let _running = running;
        let _work = work;
        if let Some(_pause) = pause {
            // The emit has not woken this task, which runs next.
            tasks::requeue().await;
            begun = poll_fn(|cx| Poll::Ready(advance(handler.as_mut(), cx, Wait::Forbidden).0)).await;
        }
        match begun {
            Ok(Poll::Ready(())) => {}
            // The task polls the handler again, with its own waker.
            Ok(Poll::Pending) => handler.await,
            // The panic ends only the task. The client stays connected.
            Err(panic) => resume_unwind(panic),
        }
    }
}

/// Runs a handler until it yields. Also returns what has become of `wait`.
fn advance(
    handler: Pin<&mut impl Future<Output = ()>>,
    cx: &mut Context<'_>,
    wait: Wait,
) -> (std::thread::Result<Poll<()>>, Wait) {
    let outer = WAIT.replace(wait);
    // A burst uses up the budget of the task that reads it, and a free lock or channel would then yield.
    let polled = catch_unwind(AssertUnwindSafe(|| pin!(unconstrained(handler)).poll(cx)));
    (polled, WAIT.replace(outer))
}

/// Runs a handler [`in_order`], and keeps its client's key in use until it ends.
pub(super) fn spawn_in_order(client: Option<&Backlog>, handler: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(start(handler, client, None));
}

/// The same for the handler of an event that has just been read.
pub(super) fn spawn_for_event(
    client: Option<&Arc<Backlog>>,
    handler: impl Future<Output = ()> + Send + 'static,
) {
    tokio::spawn(start(handler, client.map(|it| &**it), client.filter(|it| it.can_pause())));
}
