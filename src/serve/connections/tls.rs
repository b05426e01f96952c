//! Terminates TLS. The handshake runs in the connection's first read or write, so it occupies that connection's task and not the listener.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Timeout, timeout};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};

use super::halves::Io;

/// A connection is closed if its handshake takes longer.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) enum Tls<I> {
    Handshake(Pin<Box<Timeout<Accept<I>>>>),
    Open(Box<TlsStream<I>>),
    Failed,
}

impl<I: Io> Tls<I> {
    pub(super) fn accept(config: &Arc<ServerConfig>, io: I) -> Self {
        Self::Handshake(Box::pin(timeout(
            HANDSHAKE_TIMEOUT,
            TlsAcceptor::from(Arc::clone(config)).accept(io),
        )))
    }

    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut TlsStream<I>>>> {
        if let Self::Handshake(handshake) = self {
            *self = match ready!(handshake.as_mut().poll(cx)).map_err(io::Error::from).flatten() {
                Ok(stream) => Self::Open(Box::new(stream)),
                Err(error) => {
                    // Port scans and TCP probes cause any number of these.
                    tracing::debug!(%error, "the TLS handshake of a client has failed");
                    Self::Failed
                }
            };
        }
        Poll::Ready(match self {
            Self::Open(stream) => Ok(Pin::new(&mut **stream)),
            _ => Err(io::ErrorKind::NotConnected.into()),
        })
    }
}

impl<I: Io> AsyncRead for Tls<I> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.get_mut().poll_open(cx))?.poll_read(cx, buf)
    }
}

impl<I: Io> AsyncWrite for Tls<I> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.get_mut().poll_open(cx))?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.get_mut().poll_open(cx))?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self::Open(stream) = self.get_mut() else { return Poll::Ready(Ok(())) };
        Pin::new(stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self::Open(stream) = self.get_mut() else { return Poll::Ready(Ok(())) };
        Pin::new(stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use rustls::server::ResolvesServerCertUsingSni;
    use tokio::io::{AsyncReadExt, duplex};
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    #[expect(deprecated, reason = "the tests have only the provider ring")]
    async fn a_silent_client_is_closed_at_the_handshake_timeout() {
        let builder = ServerConfig::builder().with_no_client_auth();
        let config = Arc::new(builder.with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new())));
        let ((mut client, server), began) = (duplex(64), Instant::now());
        let mut server = Tls::accept(&config, server);
        assert!(server.read_u8().await.is_err() && client.read_u8().await.is_err());
        assert_eq!(began.elapsed(), HANDSHAKE_TIMEOUT);
    }
}
