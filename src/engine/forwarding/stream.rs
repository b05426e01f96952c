//! A QUIC stream between two servers that carries one client connection, and the splicing of two connections with a stall timeout.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use quinn::{ReadError, RecvStream, VarInt, WriteError};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, split};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use crate::quic::stream::OutStream;

/// After one direction of a connection has closed, how long the other direction may take to close.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one side of a connection may stall without reading. Longer than a client may take for a ping by default (45 s), so that its
/// session has ended by then. Without this limit, the connection would keep its stream and its memory.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(60);
/// The error code of a refused stream. One that is merely cut, as by a server that shuts down, has the code 0.
const REFUSED: VarInt = VarInt::from_u32(1);

/// A forwarded client connection. If the stream is dropped before it is shut down, it is reset.
#[derive(Debug)]
pub(crate) struct Stream {
    send: OutStream,
    recv: RecvStream,
    /// Set when an HTTP server uses the stream. Such a server closes a connection by dropping it, and written data must still be sent, as
    /// with TCP.
    pub(crate) is_served: bool,
    /// Counts against the stream limit for the other server. `None` on the accepting server.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Stream {
    /// Begins a stream by sending its header. The first byte is the length of the rest. The client address follows as text, prefixed with
    /// one length byte, which is 0 if the address is unknown. Later versions may append fields.
    pub(super) async fn begin(
        (send, recv): (quinn::SendStream, RecvStream),
        client: Option<SocketAddr>,
        permit: OwnedSemaphorePermit,
    ) -> io::Result<Self> {
        let mut stream = Self { send: send.into(), recv, is_served: false, _permit: Some(permit) };
        let client = client.map(|client| client.to_string()).unwrap_or_default();
        // The text of an address has at most 58 bytes.
        let mut header = vec![client.len() as u8 + 1, client.len() as u8];
        header.extend_from_slice(client.as_bytes());
        AsyncWriteExt::write_all(&mut stream, &header).await?;
        Ok(stream)
    }

    /// Reads the header of an incoming stream, which contains the client address.
    pub(super) async fn accept(
        (send, recv): (quinn::SendStream, RecvStream),
    ) -> io::Result<(Self, Option<SocketAddr>)> {
        let mut stream = Self { send: send.into(), recv, is_served: false, _permit: None };
        let length = stream.read_u8().await?;
        let mut header = vec![0; usize::from(length)];
        AsyncReadExt::read_exact(&mut stream, &mut header).await?;
        let client = header.split_first().and_then(|(length, rest)| rest.get(..usize::from(*length)));
        let client = client.and_then(|client| std::str::from_utf8(client).ok());
        Ok((stream, client.and_then(|client| client.parse().ok())))
    }

    /// Tells the forwarding server that this server cannot serve the stream. The caller logs why.
    pub(crate) fn refuse(mut self) {
        // Both fail if the other server has already closed the stream.
        let _ = self.recv.stop(REFUSED);
        let _ = self.send.reset(REFUSED);
    }

    /// Whether a read or write has failed because the other server [refused](Self::refuse) the stream.
    pub(super) fn is_refusal(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| {
            cause.downcast_ref() == Some(&ReadError::Reset(REFUSED))
                || cause.downcast_ref() == Some(&WriteError::Stopped(REFUSED))
        })
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if self.is_served {
            let _ = self.send.finish();
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        AsyncRead::poll_read(Pin::new(&mut self.recv), cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        AsyncWrite::poll_write(Pin::new(&mut *self.send), cx, buf)
    }

    /// Does nothing, because QUIC sends written data at once.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.send.finish().map_err(io::Error::from))
    }
}

/// Copies data in both directions between client and server until one of them closes. Returns false if one has stalled for [`STALL_TIME`].
///
/// # Errors
/// One of the connections has broken.
pub(crate) async fn splice(
    client: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
) -> io::Result<bool> {
    let (mut from_client, mut to_client) = split(client);
    let (mut from_server, mut to_server) = split(server);
    let up = copy(&mut from_client, &mut to_server);
    let down = copy(&mut from_server, &mut to_client);
    tokio::pin!(up, down);
    // The other side gets a deadline, because a client that has vanished does not end its side.
    tokio::select! {
        is_eof = &mut up => {
            if is_eof? {
                let _ = timeout(HALF_CLOSE_TIMEOUT, down).await;
                return Ok(true);
            }
        }
        is_eof = &mut down => {
            if is_eof? {
                let _ = timeout(HALF_CLOSE_TIMEOUT, up).await;
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Copies until EOF. Returns false if the receiver stalls.
async fn copy(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<bool> {
    let mut bytes = vec![0; 8192];
    let end = loop {
        match from.read(&mut bytes).await {
            Ok(0) => break Ok(true),
            Ok(length) => match timeout(STALL_TIME, to.write_all(&bytes[..length])).await {
                Ok(written) => written?,
                Err(_) => break Ok(false),
            },
            Err(error) => break Err(error),
        }
    };
    // Data already written is delivered, even if the connection breaks right afterwards.
    to.shutdown().await?;
    end
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;
    use tokio::time::Instant;

    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_nothing_loses_its_connection() {
        let ((client, _stalled), (mut session, server)) = (duplex(64), duplex(64));
        tokio::spawn(async move { while session.write_all(&[0; 64]).await.is_ok() {} });
        let begin = Instant::now();
        assert!(!splice(client, server).await.unwrap());
        assert_eq!(begin.elapsed(), STALL_TIME);
    }

    #[test]
    fn the_refusal_matches_the_released_bytes() {
        Recording::of("forwarding").check_body("refusal code", &REFUSED.into_inner());
    }
}
