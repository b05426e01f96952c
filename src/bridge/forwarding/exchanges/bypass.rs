//! Writes a batch of [frames](super::frames) past tungstenite, which would encode and copy each message again for each client.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The connection beneath a WebSocket.
pub(super) struct Bypass<'a, S> {
    pub(super) stream: S,
    /// Precedes the WebSocket's next write or flush. Set it only right after a flush, so that it does not split a pong.
    pub(super) batch: &'a Mutex<Bytes>,
}

impl<S: AsyncWrite + Unpin> Bypass<'_, S> {
    fn poll_batch(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut batch = self.batch.lock();
        while !batch.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &batch))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                length => batch.advance(length),
            }
        }
        // An exhausted batch still retains its memory.
        *batch = Bytes::new();
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Bypass<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Bypass<'_, S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_batch(cx))?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_batch(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
