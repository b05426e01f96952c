//! The two halves of a tracked connection. Reads return EOF once the server closes it, and writes fail once its client has stalled.

use std::io::{self, IoSlice};
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, Join, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep};

use super::Connections;
use super::batches::{self, Split};
use super::first_request::FirstHead;
use super::frames::Position;
use super::hang_up::{Closable, HangUp};
use super::read_progress::ReadProgress;
use super::turns::WriteTurn;
use crate::engine::backlog::Backlog;
use crate::engine::forwarding::STALL_TIME;
use crate::engine::forwarding::admission::Admission;
use crate::serve::running::Output;

/// The write timeout is measured in this many periods. A period in which this process stalled does not count.
const PARTS: u32 = 4;

/// A tracked connection. Reads return EOF once [`Connections`] closes it.
pub type Connection<I> = Join<Reader<I>, Writer<I>>;

pub(super) trait Io: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<I: AsyncRead + AsyncWrite + Unpin + Send + 'static> Io for I {}

pub(super) enum Source {
    Client,
    Forwarded(Option<Arc<Admission>>),
}

/// A locally accepted connection, or a stream forwarded by another server. The reader also writes, so its type is erased: the public
/// halves only require one direction each.
struct Shared<I>(Arc<Mutex<ReadProgress<dyn Io>>>, PhantomData<fn() -> I>);

impl<I> std::fmt::Debug for Shared<I> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").finish_non_exhaustive()
    }
}

/// See [`Closable`] for `closing`.
pub(super) fn split<I: Io>(
    io: impl Io,
    source: Source,
    closing: oneshot::Receiver<HangUp>,
    number: u64,
    connections: &Connections,
) -> Connection<I> {
    let io: Arc<Mutex<ReadProgress<dyn Io>>> =
        Arc::new(Mutex::new(ReadProgress::new(Closable::new(io, closing))));
    let mut connections = connections.clone();
    let (first_head, admission) = match source {
        Source::Client => (Some(FirstHead::default()), None),
        Source::Forwarded(admission) => {
            connections.write_timeout = connections.write_timeout.saturating_add(STALL_TIME);
            (None, admission)
        }
    };
    let output = connections.handlers.upgrade().map(|handlers| Arc::new(Output::new(&handlers, admission)));
    let reader = Reader {
        io: Shared(Arc::clone(&io), PhantomData),
        first_head,
        output: output.clone(),
        number,
        connections: connections.clone(),
    };
    let writer = Writer {
        io: Shared(io, PhantomData),
        waiting: None,
        is_over: false,
        has_blocked: false,
        has_split: false,
        turn: WriteTurn::Quiet,
        backlog: None,
        unsent: Bytes::new(),
        output,
        number,
        connections,
    };
    tokio::io::join(reader, writer)
}

/// The reading half of a connection.
#[derive(Debug)]
pub struct Reader<I> {
    io: Shared<I>,
    /// `None` on a forwarded connection.
    pub(super) first_head: Option<FirstHead>,
    /// `None` after the first read.
    output: Option<Arc<Output>>,
    number: u64,
    connections: Connections,
}

impl<I> Drop for Reader<I> {
    fn drop(&mut self) {
        self.connections.open.lock().closers.remove(&self.number);
    }
}

impl<I: AsyncRead> AsyncRead for Reader<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(output) = self.output.take() {
            output.attach();
        }
        let read = self.io.0.lock().poll_read_or(cx, buf, |waker| {
            self.connections.handlers.upgrade().is_some_and(|handlers| handlers.defers_close(waker))
        });
        match &mut self.first_head {
            Some(head) if read.is_pending() => head.poll_overdue(cx).map(Err),
            _ => read,
        }
    }
}

/// The writing half of a connection. Writes fail when the client stalls, that is, reads nothing for the write timeout.
///
/// A timer measures this, because no socket option works on every platform and with TLS.
#[derive(Debug)]
pub struct Writer<I> {
    io: Shared<I>,
    /// While the client is stalled: the timer for the current period of the timeout, and the number of elapsed periods.
    waiting: Option<(Pin<Box<Sleep>>, u32)>,
    /// Whether a call has failed.
    is_over: bool,
    /// Whether a call has been pending since the last flush.
    has_blocked: bool,
    /// Whether a batch has been written since the last turn.
    has_split: bool,
    turn: WriteTurn,
    /// The session's backlog, if this connection is its WebSocket.
    backlog: Option<Arc<Backlog>>,
    /// The frames of split batches that the connection has not taken yet.
    unsent: Bytes,
    output: Option<Arc<Output>>,
    number: u64,
    connections: Connections,
}

impl<I> Drop for Writer<I> {
    fn drop(&mut self) {
        if let Some(backlog) = &self.backlog {
            backlog.websocket_closed();
        }
    }
}

impl<I: AsyncWrite> Writer<I> {
    /// Delegates a call to the connection. Fails when the client has stalled for the write timeout.
    ///
    /// After an error, calls succeed with the result `discarded` and drop their bytes. engineioxide keeps writing the client's whole
    /// backlog, and would otherwise hold it in memory.
    fn call<T>(
        &mut self,
        cx: &mut Context<'_>,
        discarded: T,
        poll: impl FnOnce(
            &mut ReadProgress<dyn Io>,
            &mut Context<'_>,
            Option<&Arc<Backlog>>,
        ) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.is_over {
            return Poll::Ready(Ok(discarded));
        }
        if self.backlog.as_ref().is_some_and(|backlog| backlog.is_evicted()) {
            self.is_over = true;
            // Dropping the closer wakes the reader, which then ends.
            self.connections.open.lock().closers.remove(&self.number);
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let polled = poll(&mut self.io.0.lock(), cx, self.backlog.as_ref());
        if let Poll::Ready(result) = polled {
            self.waiting = None;
            self.is_over = result.is_err();
            if let Some(backlog) = &self.backlog {
                backlog.set_writable();
            }
            return Poll::Ready(result);
        }
        self.has_blocked = true;
        if let Some(backlog) = &self.backlog {
            backlog.set_behind(Some(cx.waker()));
        }
        let part = self.connections.write_timeout / PARTS;
        let (timer, parts) = self.waiting.get_or_insert_with(|| (Box::pin(sleep(part)), 0));
        while timer.as_mut().poll(cx).is_ready() {
            if timer.deadline().elapsed() <= part {
                *parts += 1;
            }
            if *parts == PARTS {
                self.is_over = true;
                self.connections.close_stalled(self.number);
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            timer.as_mut().reset(Instant::now() + part);
        }
        Poll::Pending
    }

    /// Only the WebSocket of a session takes turns, and only until it is to be closed.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(backlog) = &self.backlog else { return Poll::Ready(()) };
        let closable = &mut self.io.0.lock().io;
        if !closable.is_open() {
            self.turn.skip();
        }
        let turn = self.turn.poll(cx, &self.connections.line, backlog);
        closable.awaits_turn = turn.is_pending();
        self.has_blocked |= turn.is_pending();
        turn
    }

    fn write(&mut self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let len = bufs.iter().map(|buf| buf.len()).sum();
        let written = self.call(cx, len, |paced, cx, backlog| paced.write(cx, bufs, backlog));
        self.credit(bufs.first().map_or(&[], |first| first), written)
    }

    fn poll_unsent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let unsent = self.unsent.clone();
            match ready!(self.write(cx, &[IoSlice::new(&unsent)]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                // Frees the buffer, which an idle client would otherwise keep.
                written if written == unsent.len() => self.unsent = Bytes::new(),
                written => self.unsent.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// What to write for the beginning of `bufs`, if they may have batches.
    fn split(&self, bufs: &[IoSlice<'_>]) -> Option<Split> {
        self.backlog.as_ref().filter(|it| !self.is_over && it.fill.has_batches.load(Ordering::Acquire))?;
        let (first, closable) = (bufs.first()?, &self.io.0.lock().io);
        Some(match closable.position().filter(|_| !closable.discards_writes())? {
            Position::Boundary => batches::split(first),
            within_frame => Split::Unchanged(within_frame.step().min(first.len())),
        })
    }

    /// Credits written bytes to the session's backlog. `start` is the beginning of the buffer being written.
    fn credit(&mut self, start: &[u8], written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match (&self.backlog, &written) {
            (Some(backlog), Poll::Ready(Ok(bytes))) => backlog.credit_websocket(*bytes),
            (None, _) if start.starts_with(b"HTTP/1.1 101") => self.find_session(),
            _ => {}
        }
        written
    }

    /// Called when a WebSocket is accepted, whose session is either here or on another server.
    fn find_session(&mut self) {
        self.backlog = self.connections.engine.upgrade().and_then(|it| it.backlogs.take_upgrade());
        if let Some(backlog) = &self.backlog {
            let (open, number) = (Arc::clone(&self.connections.open), self.number);
            backlog.set_hang_up(move |limit| open.lock().flush(number, limit));
        } else if let Some(flush) = self.connections.forwarder.upgrade().and_then(|it| it.flushes.take()) {
            self.io.0.lock().io.flush = Some(flush);
        }
    }
}

impl<I: AsyncWrite> AsyncWrite for Writer<I> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_turn(cx));
        ready!(self.poll_unsent(cx))?;
        match self.split(bufs) {
            None => self.write(cx, bufs),
            Some(Split::Unchanged(bytes)) => self.write(cx, &[IoSlice::new(&bufs[0][..bytes])]),
            Some(Split::Replaced(bytes, frames)) => {
                (self.unsent, self.has_split) = (frames.into(), true);
                // The next write or the flush continues.
                let _ = self.poll_unsent(cx)?;
                Poll::Ready(Ok(bytes))
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.io.0.lock().io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unsent(cx))?;
        let flushed = ready!(self.call(cx, (), |paced, cx, _| Pin::new(&mut paced.io).poll_flush(cx)));
        if let Some(output) = &self.output {
            output.on_flushed();
        }
        let Self { has_blocked, has_split, backlog, turn, .. } = &mut *self;
        if !std::mem::take(has_blocked)
            && let Some(backlog) = backlog
        {
            turn.end(backlog.fill.messages(), std::mem::take(has_split));
            backlog.websocket_flushed();
        }
        Poll::Ready(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unsent(cx))?;
        self.call(cx, (), |paced, cx, _| Pin::new(&mut paced.io).poll_shutdown(cx))
    }
}
