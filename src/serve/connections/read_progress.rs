//! Finds out how far a client has read its WebSocket, for the session's [`Flight`](crate::engine::backlog::flight::Flight): pings between the
//! frames carry a position, and every client repeats it in its pong. Engine.IO sees neither.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::frames::{Pongs, Position, ping};
use super::hang_up::Closable;
use crate::engine::backlog::Backlog;

/// A ping precedes the first frame after this many bytes. So none falls into the upgrade, which engineioxide would then refuse.
const STEP_BYTES: usize = 64 << 10;
/// Begins the payload of a ping. The position follows.
const TAG: [u8; 4] = *b"read";

/// A connection that has pings once its session has had to catch up.
pub(super) struct ReadProgress<I: ?Sized> {
    pacer: Option<Box<Pacer>>,
    pub(super) io: Closable<I>,
}

struct Pacer {
    backlog: Arc<Backlog>,
    /// The bytes since the last ping.
    bytes: usize,
    unsent_ping: Vec<u8>,
    pongs: Pongs,
}

impl<I> ReadProgress<I> {
    pub(super) fn new(io: Closable<I>) -> Self {
        Self { pacer: None, io }
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin + ?Sized> ReadProgress<I> {
    /// See [`Closable::poll_read_or`].
    pub(super) fn poll_read_or(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
        stays_open: impl FnOnce(&Waker) -> bool,
    ) -> Poll<io::Result<()>> {
        self.io.expects_more =
            self.pacer.as_ref().is_some_and(|it| it.backlog.fill.overflows.load(Ordering::Relaxed) > 0);
        let before = buf.filled().len();
        ready!(self.io.poll_read_or(cx, buf, stays_open))?;
        self.receive(&buf.filled()[before..]);
        Poll::Ready(Ok(()))
    }

    fn receive(&mut self, bytes: &[u8]) {
        let Some(Pacer { backlog, pongs, .. }) = self.pacer.as_deref_mut() else { return };
        let mut flight = backlog.fill.flight.lock();
        if flight.unconfirmed() > 0 {
            pongs
                .within(bytes)
                .filter_map(|token| token.strip_prefix(&TAG)?.try_into().ok())
                .for_each(|position| flight.confirm(u32::from_be_bytes(position), Instant::now()));
        }
    }

    /// `backlog` is that of the session whose WebSocket this is.
    pub(super) fn write(
        &mut self,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
        backlog: Option<&Arc<Backlog>>,
    ) -> Poll<io::Result<usize>> {
        let Some(backlog) = backlog.filter(|backlog| backlog.fill.is_paced()) else {
            return Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        };
        let pacer = self.pacer.get_or_insert_with(|| {
            Box::new(Pacer {
                backlog: Arc::clone(backlog),
                bytes: 0,
                unsent_ping: Vec::new(),
                pongs: Pongs::default(),
            })
        });
        if pacer.bytes >= STEP_BYTES && self.io.position() == Some(&Position::Boundary) {
            let position = backlog.fill.flight.lock().ask(std::mem::take(&mut pacer.bytes), Instant::now());
            pacer.unsent_ping = ping(&[TAG, position.to_be_bytes()].concat());
        }
        while !pacer.unsent_ping.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &pacer.unsent_ping))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(pacer.unsent_ping.drain(..written)),
            }
        }
        let first = bufs.iter().find(|buf| !buf.is_empty()).map_or(&[][..], |buf| buf);
        let most = STEP_BYTES.saturating_sub(pacer.bytes).max(self.io.position().map_or(1, Position::step));
        let written = ready!(Pin::new(&mut self.io).poll_write(cx, &first[..first.len().min(most)]))?;
        pacer.bytes += written;
        Poll::Ready(Ok(written))
    }
}
