//! Lets the WebSockets of busy rooms write in turns.
//!
//! A broadcast wakes one task for each client, and each makes a system call. Every other task then waits for all of them, and a message
//! passes through about ten tasks on its way between servers. So a connection that writes batches waits here instead of in the runtime's
//! queue, while its next batch grows. No timer is involved: on an idle server, its turn comes at once.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::yield_now;

use crate::base::tasks;

/// A write of this many messages shows that they come faster than the connection's task runs.
const BATCH_MESSAGES: usize = 3;
/// The connections that may write between two runs of the other tasks, for each thread of the runtime.
const WRITERS_PER_THREAD: usize = 16;
/// A long line still moves up by this fraction of its length.
const PASSES: usize = 16;

/// The waiting connections, each at most once. Dropping a sender gives its connection the turn. `None` while no task serves the line.
#[derive(Clone, Debug, Default)]
pub(super) struct Line(Arc<Mutex<Option<VecDeque<oneshot::Sender<()>>>>>);

/// The place of one connection.
#[derive(Debug)]
pub(super) enum Turn {
    Quiet,
    /// Its last write was a batch.
    Busy,
    Waiting(oneshot::Receiver<()>),
    /// It writes until its queue is empty, because engineioxide sends volatile messages only then.
    Granted,
}

/// Releases all connections if the runtime drops the task that serves them.
struct Serving(Option<Line>);

impl Turn {
    /// Whether the connection may write this many messages now.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, line: &Line, messages: usize) -> Poll<()> {
        if matches!((&*self, messages), (Self::Busy, _) | (Self::Quiet, BATCH_MESSAGES..)) {
            *self = Self::Waiting(line.join());
        }
        if let Self::Waiting(granted) = self {
            let _ = ready!(Pin::new(granted).poll(cx));
            *self = Self::Granted;
        }
        Poll::Ready(())
    }

    /// The connection's queue is empty, after this many messages.
    pub(super) fn end(&mut self, messages: usize) {
        *self = if messages >= BATCH_MESSAGES { Self::Busy } else { Self::Quiet };
    }
}

impl Line {
    fn join(&self) -> oneshot::Receiver<()> {
        let (grant, granted) = oneshot::channel();
        let Ok(runtime) = Handle::try_current() else { return granted };
        let mut waiting = self.0.lock();
        let is_served = waiting.is_some();
        waiting.get_or_insert_default().push_back(grant);
        drop(waiting);
        if !is_served {
            let writers = WRITERS_PER_THREAD * runtime.metrics().num_workers();
            tasks::spawn_on(&runtime, Serving(Some(self.clone())).run(writers));
        }
        granted
    }

    /// The next connections to write. After `None`, the line needs a new task.
    fn next(&self, writers: usize) -> Option<Vec<oneshot::Sender<()>>> {
        let mut waiting = self.0.lock();
        waiting.take_if(|line| line.is_empty());
        let line = waiting.as_mut()?;
        let count = writers.max(line.len() / PASSES).min(line.len());
        Some(line.drain(..count).collect())
    }
}

impl Serving {
    async fn run(mut self, writers: usize) {
        while let Some(grants) = self.0.as_ref().and_then(|line| line.next(writers)) {
            drop(grants);
            yield_now().await;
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
    use std::task::Waker;

    use super::*;

    fn may_write(turn: &mut Turn, line: &Line, messages: usize) -> bool {
        turn.poll(&mut Context::from_waker(Waker::noop()), line, messages).is_ready()
    }

    #[tokio::test]
    async fn busy_connections_write_in_order_and_a_quiet_one_passes_them() {
        let line = Line::default();
        let mut turns: Vec<_> = (0..4 * WRITERS_PER_THREAD).map(|_| Turn::Quiet).collect();
        assert!(!turns.iter_mut().any(|turn| may_write(turn, &line, BATCH_MESSAGES)));
        assert!(may_write(&mut Turn::Quiet, &line, BATCH_MESSAGES - 1));
        // Connections that end while they wait hold nobody up.
        turns.drain(..WRITERS_PER_THREAD);
        let mut counts = Vec::new();
        while line.0.lock().is_some() {
            yield_now().await;
            let waits: Vec<_> = turns.iter_mut().map(|turn| !may_write(turn, &line, 100)).collect();
            assert!(waits.is_sorted());
            counts.push(waits.iter().filter(|waits| **waits).count());
        }
        assert!(counts.iter().any(|count| (1..turns.len()).contains(count)), "{counts:?}");
        assert_eq!(counts.last(), Some(&0));
        turns[0].end(1);
        turns[1].end(BATCH_MESSAGES);
        assert!(may_write(&mut turns[0], &line, 1) && !may_write(&mut turns[1], &line, 1));
    }

    #[test]
    fn nobody_waits_for_a_runtime_that_has_ended() {
        let (line, mut turn) = (Line::default(), Turn::Busy);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let entered = runtime.enter();
        assert!(!may_write(&mut turn, &line, 1));
        drop(entered);
        drop(runtime);
        assert!(may_write(&mut turn, &line, 1) && may_write(&mut Turn::Busy, &line, 1));
    }
}
