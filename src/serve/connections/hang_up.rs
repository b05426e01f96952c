//! Ends a client's connection without losing what is under way in it.
//!
//! TCP does not tell when a client has read its data. If the server closes first and the client then writes, a proxy or the server's own
//! system responds with a reset, which discards that data. So a WebSocket gets a ping after its last message, and ends at the pong. It gets
//! no close frame, which the Java client ignores. An HTTP connection ends after a pause, in which a request that is under way is served.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::backlog_end::{BacklogEnd, PERIOD};
use super::frames::{Pongs, Position, Token, ping};
use crate::base::scope::{Scope, Work};
use crate::engine::forwarding::flush::Flush;
use crate::node::config::Config;

/// How long a client may take to read its last messages. Most deploys have a client that has vanished, and wait this long.
const MAX_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an HTTP connection stays open for a request that a proxy has already sent, or is about to send.
#[cfg_attr(not(feature = "bridge"), expect(unreachable_pub, reason = "the bridge exports it"))]
pub const REQUEST_TIME: Duration = Duration::from_millis(250);

/// How long a server with these settings waits for a client to confirm its last messages.
#[cfg_attr(not(feature = "bridge"), expect(unreachable_pub, reason = "the bridge exports it"))]
pub fn hang_up_timeout(config: &Config) -> Duration {
    config.drain_timeout.min(MAX_TIMEOUT)
}

/// Asks a [`Closable`] to end gracefully. Each clone stands for a connection that has not ended yet.
#[derive(Debug)]
pub(crate) struct HangUp {
    timeout: Duration,
    /// The WebSockets that have ended without a pong.
    unconfirmed: Arc<AtomicUsize>,
    pub(super) connections: Scope,
    _work: Option<Work>,
}

impl Clone for HangUp {
    fn clone(&self) -> Self {
        let (unconfirmed, connections) = (Arc::clone(&self.unconfirmed), self.connections.clone());
        Self { timeout: self.timeout, unconfirmed, _work: Some(connections.enter()), connections }
    }
}

/// A connection whose reads return EOF once it has ended: at once if its sender is dropped, or gracefully after a [`HangUp`]. The reads
/// drive that end.
pub(crate) struct Closable<I: ?Sized> {
    state: ClosePhase,
    /// `None` until a WebSocket is accepted.
    position: Option<Position>,
    /// Whether the last write or flush is pending.
    is_blocked: bool,
    /// Whether further messages wait until the client has read the earlier ones.
    pub(super) expects_more: bool,
    /// Whether the writer has messages, and waits for its [turn](super::turns).
    pub(super) awaits_turn: bool,
    /// Set if another server owns the session of this WebSocket.
    pub(crate) flush: Option<Arc<Flush>>,
    io: I,
}

enum ClosePhase {
    Open(oneshot::Receiver<HangUp>),
    Ending(Box<Ending>),
    /// Writes still pass.
    Closed,
    /// After a graceful end of a WebSocket. Writes are discarded.
    Ended,
}

struct Ending {
    hang_up: HangUp,
    deadline: Instant,
    timer: Pin<Box<Sleep>>,
    stage: Stage,
}

enum Stage {
    /// An HTTP connection. Data extends the pause once, so that its handler can start.
    Pause { has_data: bool, is_extended: bool },
    /// A WebSocket writes its backlog.
    BacklogEnd { rule: BacklogEnd, bytes: usize },
    /// It completes its frame. Then the ping follows, and all further messages are discarded.
    Confirm { unsent_ping: Vec<u8>, token: Token, pongs: Pongs, reader: Waker },
}

impl Default for HangUp {
    fn default() -> Self {
        Self::new(MAX_TIMEOUT)
    }
}

impl HangUp {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { timeout, unconfirmed: Arc::default(), connections: Scope::default(), _work: None }
    }

    /// A clone whose timeout is at most `limit`.
    pub(super) fn within(&self, limit: Duration) -> Self {
        Self { timeout: self.timeout.min(limit), ..self.clone() }
    }

    pub(crate) fn unconfirmed(&self) -> usize {
        self.unconfirmed.load(Ordering::Relaxed)
    }
}

impl<I> Closable<I> {
    pub(crate) fn new(io: I, closing: oneshot::Receiver<HangUp>) -> Self {
        Self {
            state: ClosePhase::Open(closing),
            position: None,
            is_blocked: false,
            expects_more: false,
            awaits_turn: false,
            flush: None,
            io,
        }
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin + ?Sized> Closable<I> {
    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, ClosePhase::Open(_))
    }

    pub(super) fn discards_writes(&self) -> bool {
        matches!(self.state, ClosePhase::Ended)
    }

    pub(super) fn position(&self) -> Option<&Position> {
        self.position.as_ref()
    }

    /// Reads. A connection that has ended still reads while `stays_open` returns true.
    pub(super) fn poll_read_or(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
        stays_open: impl FnOnce(&Waker) -> bool,
    ) -> Poll<io::Result<()>> {
        self.poll_request(cx);
        let before = buf.filled().len();
        if matches!(self.state, ClosePhase::Ending(_)) {
            // Before the timers, because data may have arrived in time while this process stalled.
            let read = Pin::new(&mut self.io).poll_read(cx, buf);
            self.advance(cx, &buf.filled()[before..]);
            if read.is_ready() || matches!(self.state, ClosePhase::Ending(_)) {
                return read;
            }
        }
        if matches!(self.state, ClosePhase::Open(_)) || stays_open(cx.waker()) {
            return Pin::new(&mut self.io).poll_read(cx, buf);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_request(&mut self, cx: &mut Context<'_>) {
        let ClosePhase::Open(closing) = &mut self.state else { return };
        let Poll::Ready(request) = Pin::new(closing).poll(cx) else { return };
        self.state = request.map_or(ClosePhase::Closed, |hang_up| {
            let (stage, time) = match self.position {
                Some(_) => (Stage::BacklogEnd { rule: BacklogEnd::default(), bytes: 0 }, PERIOD),
                None => (Stage::Pause { has_data: false, is_extended: false }, REQUEST_TIME),
            };
            let (deadline, timer) = (Instant::now() + hang_up.timeout, sleep(time.min(hang_up.timeout)));
            self.flush.iter().for_each(|flush| flush.request(hang_up.timeout));
            ClosePhase::Ending(Box::new(Ending { hang_up, deadline, timer: Box::pin(timer), stage }))
        });
    }

    /// Takes the next steps of the end, after a read.
    fn advance(&mut self, cx: &mut Context<'_>, received: &[u8]) {
        let ClosePhase::Ending(ending) = &mut self.state else { return };
        if let (Stage::Pause { .. }, Some(flush)) = (&ending.stage, &self.flush)
            && !flush.is_pending()
        {
            // The connection has become a WebSocket during its end.
            flush.request(ending.hang_up.timeout);
        }
        let awaits_owner = self.flush.as_ref().is_some_and(|flush| flush.is_pending());
        let is_over = ending.receive(received)
            || ending.poll_timer(
                cx,
                self.position.is_some(),
                self.is_blocked || self.expects_more || self.awaits_turn || awaits_owner,
            );
        if !is_over {
            // A blocked writer has the connection's waker, and sends the ping itself. An error ends the reads too.
            if !self.is_blocked {
                let _ = self.poll_ping(cx);
            }
        } else if self.position.is_some() {
            self.state = ClosePhase::Ended;
            // The server above may take long to drop the connection, and does so after an error too.
            let _ = Pin::new(&mut self.io).poll_shutdown(cx);
        } else {
            self.state = ClosePhase::Closed;
        }
    }

    /// Sends the ping if it is due. Returns whether the last message has been written.
    fn poll_ping(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let ClosePhase::Ending(ending) = &mut self.state else {
            return Poll::Ready(Ok(matches!(self.state, ClosePhase::Ended)));
        };
        let (Stage::Confirm { unsent_ping, .. }, Some(Position::Boundary)) =
            (&mut ending.stage, &self.position)
        else {
            return Poll::Ready(Ok(false));
        };
        while !unsent_ping.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, unsent_ping))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(unsent_ping.drain(..written)),
            }
        }
        Pin::new(&mut self.io).poll_flush(cx).map_ok(|()| true)
    }

    fn write(&mut self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if ready!(self.poll_ping(cx))? {
            return Poll::Ready(Ok(bufs.iter().map(|buf| buf.len()).sum()));
        }
        let first = bufs.iter().find(|buf| !buf.is_empty()).map_or(&[][..], |buf| buf);
        let stage = match &mut self.state {
            ClosePhase::Ending(ending) => Some(&mut ending.stage),
            _ => None,
        };
        let io = Pin::new(&mut self.io);
        let written = ready!(match (&stage, &self.position, bufs) {
            (Some(Stage::Confirm { .. }), Some(position), _) => {
                io.poll_write(cx, &first[..first.len().min(position.step())])
            }
            (_, _, [buf]) => io.poll_write(cx, buf),
            _ => io.poll_write_vectored(cx, bufs),
        })?;
        if self.position.is_none() {
            self.position = Position::before(first);
        }
        if let Some(position) = &mut self.position {
            let mut left = written;
            for buf in bufs {
                let part = &buf[..left.min(buf.len())];
                if position.advance(part)
                    && let Some(flush) = &self.flush
                {
                    flush.end();
                }
                left -= part.len();
            }
        }
        match stage {
            Some(Stage::BacklogEnd { bytes, .. }) => *bytes += written,
            // This may be the last write, and the ping has to follow it.
            Some(Stage::Confirm { reader, .. }) => reader.wake_by_ref(),
            _ => {}
        }
        Poll::Ready(Ok(written))
    }
}

impl Ending {
    /// Returns whether these bytes end the connection.
    fn receive(&mut self, bytes: &[u8]) -> bool {
        match &mut self.stage {
            Stage::Pause { has_data, .. } => *has_data |= !bytes.is_empty(),
            Stage::BacklogEnd { .. } => {}
            Stage::Confirm { token, pongs, .. } => return pongs.within(bytes).any(|it| it == *token),
        }
        false
    }

    /// Returns whether the time is up.
    fn poll_timer(&mut self, cx: &mut Context<'_>, is_websocket: bool, is_blocked: bool) -> bool {
        while self.timer.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            if now >= self.deadline {
                self.hang_up.unconfirmed.fetch_add(is_websocket.into(), Ordering::Relaxed);
                return true;
            }
            let next = match &mut self.stage {
                Stage::Pause { .. } if is_websocket => {
                    self.stage = Stage::BacklogEnd { rule: BacklogEnd::default(), bytes: 0 };
                    now + PERIOD
                }
                Stage::Pause { has_data: true, is_extended: is_extended @ false } => {
                    *is_extended = true;
                    now + REQUEST_TIME
                }
                Stage::Pause { .. } => return true,
                Stage::BacklogEnd { rule, bytes } => {
                    if rule.is_over_after(std::mem::take(bytes), is_blocked) {
                        self.stage = Stage::confirm(cx.waker());
                        self.deadline
                    } else {
                        now + PERIOD
                    }
                }
                Stage::Confirm { .. } => self.deadline,
            };
            self.timer.set(sleep_until(next.min(self.deadline)));
        }
        false
    }
}

impl Stage {
    fn confirm(reader: &Waker) -> Self {
        #[expect(
            clippy::disallowed_methods,
            reason = "it only differs from the ping of another server on the way"
        )]
        let token: Token = rand::random();
        Self::Confirm { unsent_ping: ping(&token), token, pongs: Pongs::default(), reader: reader.clone() }
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin + ?Sized> AsyncRead for Closable<I> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_read_or(cx, buf, |_| false)
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin + ?Sized> AsyncWrite for Closable<I> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = self.write(cx, bufs);
        self.is_blocked = written.is_pending();
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if matches!(self.state, ClosePhase::Ended) {
            return Poll::Ready(Ok(()));
        }
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        self.is_blocked = flushed.is_pending();
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, WriteHalf, duplex, split};
    use tokio::task::JoinHandle;

    use super::super::frames::tests::{HEAD, frame, pong};
    use super::*;

    struct Scene {
        client: DuplexStream,
        writer: WriteHalf<Closable<DuplexStream>>,
        /// What the server has read, and when its reads have ended.
        reader: JoinHandle<(Vec<u8>, Duration)>,
        hang_up: HangUp,
    }

    /// A connection that has written `response`, and was then told to hang up.
    async fn hanging_up(response: &[u8]) -> Scene {
        let ((mut client, server), (closer, closing)) = (duplex(1000), oneshot::channel());
        let (mut reader, mut writer) = split(Closable::new(server, closing));
        writer.write_all(response).await.unwrap();
        client.read_exact(&mut vec![0; response.len()]).await.unwrap();
        let (hang_up, began) = (HangUp::new(MAX_TIMEOUT), Instant::now());
        closer.send(hang_up.clone()).unwrap();
        let reader = tokio::spawn(async move {
            let mut bytes = Vec::new();
            reader.read_to_end(&mut bytes).await.unwrap();
            (bytes, began.elapsed())
        });
        Scene { client, writer, reader, hang_up }
    }

    /// Reads frames with less than 126 bytes up to a ping. Returns their number and the pong.
    async fn read_to_ping(client: &mut DuplexStream) -> (usize, Vec<u8>) {
        for frames in 0.. {
            let kind = client.read_u8().await.unwrap();
            let mut payload = vec![0; client.read_u8().await.unwrap().into()];
            client.read_exact(&mut payload).await.unwrap();
            if kind != frame(0)[0] {
                return (frames, pong(&payload));
            }
        }
        unreachable!()
    }

    #[tokio::test(start_paused = true)]
    async fn a_lagging_client_gets_its_backlog_and_the_connection_ends_at_its_pong() {
        let Scene { mut client, mut writer, reader, hang_up } = hanging_up(HEAD).await;
        let backlog = tokio::spawn(async move {
            writer.write_all(&frame(100).repeat(1000)).await.unwrap();
            writer
        });
        sleep(Duration::from_secs(3)).await;
        let (frames, pong) = read_to_ping(&mut client).await;
        assert_eq!(frames, 1000);
        backlog.await.unwrap().write_all(&frame(1)).await.unwrap();
        client.write_all(b"typing").await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert!((hang_up.connections.len() > 0));
        client.write_all(&pong).await.unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0, "nothing follows the ping");
        let (received, time) = reader.await.unwrap();
        assert!(received.starts_with(b"typing") && time < MAX_TIMEOUT);
        assert_eq!(((hang_up.connections.len() > 0), hang_up.unconfirmed()), (false, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn the_ping_waits_for_the_end_of_a_frame() {
        let Scene { mut client, mut writer, .. } = hanging_up(HEAD).await;
        let frames = frame(100).repeat(2);
        writer.write_all(&frames[..50]).await.unwrap();
        sleep(PERIOD * 5).await;
        writer.write_all(&frames[50..]).await.unwrap();
        assert_eq!(read_to_ping(&mut client).await.0, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_websocket_ends_at_the_timeout_and_is_counted() {
        let Scene { client: _client, reader, hang_up, .. } = hanging_up(HEAD).await;
        assert_eq!(reader.await.unwrap().1, MAX_TIMEOUT);
        assert_eq!(((hang_up.connections.len() > 0), hang_up.unconfirmed()), (false, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn an_http_connection_still_takes_a_request_that_is_under_way() {
        let idle = hanging_up(b"").await;
        assert_eq!(idle.reader.await.unwrap(), (vec![], REQUEST_TIME));
        let Scene { mut client, reader, hang_up, .. } = hanging_up(b"").await;
        sleep(REQUEST_TIME / 2).await;
        client.write_all(b"POST").await.unwrap();
        assert_eq!(reader.await.unwrap(), (b"POST".to_vec(), REQUEST_TIME * 2));
        assert_eq!(hang_up.unconfirmed(), 0);
    }
}
