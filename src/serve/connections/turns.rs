//! Lets the WebSockets of busy rooms write in turns.
//!
//! A broadcast wakes one task for each client, and each makes a system call. Every other task then waits for all of them, and a message
//! passes through about ten tasks on its way between servers. So a connection that writes batches waits here instead of in the runtime's
//! queue, while its next batch grows. No timer is involved: on an idle server, its turn comes at once. Nor does it wait
//! while its queue may fill up, because `socket.emit` would then fail.
//!
//! Beside a room of 900 in `just bench busy_rooms`, a quiet room has a median latency of 8 ms instead of 42 ms at half load, and of 49 ms
//! instead of 93 ms at saturation. The busy room's own rate is about a tenth lower.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::base::tasks;
use crate::engine::backlog::Backlog;

/// A write of this many messages shows that they come faster than the connection's task runs.
const BATCH_MESSAGES: usize = 3;
/// The connections that may write between two runs of the other tasks, for each thread of the runtime.
const WRITERS_PER_THREAD: usize = 16;
/// A long line still moves up by this fraction of its length.
const PASSES: usize = 16;

/// The waiting connections, each at most once. `None` while no task serves the line.
#[derive(Clone, Debug, Default)]
pub(super) struct Line(Arc<Mutex<Option<Vec<Waiter>>>>);

/// Dropping it gives its connection the turn.
#[derive(Debug)]
struct Waiter {
    backlog: Arc<Backlog>,
    _grant: oneshot::Sender<()>,
}

/// The place of one connection.
#[derive(Debug)]
pub(super) enum WriteTurn {
    Quiet,
    /// Its last write was a batch.
    Busy,
    Waiting(oneshot::Receiver<()>),
    /// It writes until its queue is empty, because engineioxide sends volatile messages only then.
    Granted,
}

/// Releases all connections if the runtime drops the task that serves them.
struct Serving(Option<Line>);

impl WriteTurn {
    /// Whether the connection may write now.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, line: &Line, backlog: &Arc<Backlog>) -> Poll<()> {
        if matches!((&*self, backlog.fill.messages()), (Self::Busy, _) | (Self::Quiet, BATCH_MESSAGES..)) {
            *self =
                if backlog.fill.may_be_full() { Self::Granted } else { Self::Waiting(line.join(backlog)) };
        }
        if let Self::Waiting(granted) = self {
            let _ = ready!(Pin::new(granted).poll(cx));
            *self = Self::Granted;
        }
        Poll::Ready(())
    }

    /// Keeps the connection from joining the line. One that waits stays in it, because another of its tasks may need the wake-up.
    pub(super) fn skip(&mut self) {
        if !matches!(self, Self::Waiting(_)) {
            *self = Self::Granted;
        }
    }

    /// The connection's queue is empty, after this many messages. `has_batch` is whether one of them stood for several.
    pub(super) fn end(&mut self, messages: usize, has_batch: bool) {
        *self = if has_batch || messages >= BATCH_MESSAGES { Self::Busy } else { Self::Quiet };
    }
}

impl Line {
    fn join(&self, backlog: &Arc<Backlog>) -> oneshot::Receiver<()> {
        let (grant, granted) = oneshot::channel();
        let Ok(runtime) = Handle::try_current() else { return granted };
        let mut waiting = self.0.lock();
        let is_served = waiting.is_some();
        waiting.get_or_insert_default().push(Waiter { backlog: Arc::clone(backlog), _grant: grant });
        drop(waiting);
        if !is_served {
            let writers = WRITERS_PER_THREAD * runtime.metrics().num_workers();
            tasks::spawn_on(&runtime, Serving(Some(self.clone())).run(writers));
        }
        granted
    }

    /// The next connections to write. After `None`, the line needs a new task.
    fn next(&self, writers: usize) -> Option<Vec<Waiter>> {
        let mut waiting = self.0.lock();
        waiting.take_if(|line| line.is_empty());
        let line = waiting.as_mut()?;
        let count = writers.max(line.len() / PASSES).min(line.len());
        let mut next: Vec<_> = line.drain(..count).collect();
        next.extend(line.extract_if(.., |waiter| waiter.backlog.fill.may_be_full()));
        Some(next)
    }
}

impl Serving {
    async fn run(mut self, writers: usize) {
        while let Some(grants) = self.0.as_ref().and_then(|line| line.next(writers)) {
            drop(grants);
            tasks::requeue().await;
        }
        self.0 = None;
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        let _grants = self.0.as_ref().and_then(|line| line.0.lock().take());
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;

    use super::*;
    use crate::engine::tests::server;

    const CAPACITY: usize = 128;

    /// The backlog of a connection with this many queued messages.
    fn queued(messages: usize) -> Arc<Backlog> {
        let backlog = server("a", 8, 8).backlogs.open();
        backlog.fill.set_capacity(CAPACITY);
        (0..messages).for_each(|_| backlog.fill.add(1));
        backlog
    }

    fn may_write(turn: &mut WriteTurn, line: &Line, backlog: &Arc<Backlog>) -> bool {
        turn.poll(&mut Context::from_waker(Waker::noop()), line, backlog).is_ready()
    }

    /// A line that only the test serves, and the connections in it.
    fn line(length: usize) -> (Line, Vec<WriteTurn>) {
        let (line, batch) = (Line(Arc::new(Mutex::new(Some(Vec::new())))), queued(BATCH_MESSAGES));
        let mut turns: Vec<_> = (0..length).map(|_| WriteTurn::Quiet).collect();
        assert!(!turns.iter_mut().any(|turn| may_write(turn, &line, &batch)));
        (line, turns)
    }

    #[tokio::test(start_paused = true)]
    async fn busy_connections_write_in_order_and_a_quiet_one_passes_them() {
        let ((line, mut turns), one) = (line(3), queued(1));
        assert!(may_write(&mut WriteTurn::Quiet, &line, &one));
        line.next(2);
        let writes: Vec<_> = turns.iter_mut().map(|turn| may_write(turn, &line, &one)).collect();
        assert_eq!(writes, [true, true, false]);
        turns[0].end(1, false);
        turns[1].end(BATCH_MESSAGES, false);
        assert!(may_write(&mut turns[0], &line, &one) && !may_write(&mut turns[1], &line, &one));
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_does_not_wait_while_its_queue_fills_up() {
        let ((line, _ahead), backlog, mut turn) = (line(3), queued(CAPACITY / 4 - 1), WriteTurn::Quiet);
        assert!(!may_write(&mut turn, &line, &backlog));
        backlog.fill.add(1);
        line.next(1);
        assert!(may_write(&mut turn, &line, &backlog) && may_write(&mut WriteTurn::Busy, &line, &backlog));
    }

    #[tokio::test(start_paused = true)]
    async fn connections_that_end_in_the_line_hold_nobody_up() {
        let (line, one) = (Line::default(), queued(1));
        for _ in 0..2 {
            assert!(!(0..3 * WRITERS_PER_THREAD).any(|_| may_write(&mut WriteTurn::Busy, &line, &one)));
            let mut last = WriteTurn::Busy;
            poll_fn(|cx| last.poll(cx, &line, &one)).await;
        }
    }

    #[test]
    fn nobody_waits_for_a_runtime_that_has_ended() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let entered = runtime.enter();
        let (line, mut turn, one) = (Line::default(), WriteTurn::Busy, queued(1));
        assert!(!may_write(&mut turn, &line, &one));
        drop(entered);
        drop(runtime);
        assert!(may_write(&mut turn, &line, &one) && may_write(&mut WriteTurn::Busy, &line, &one));
    }
}
