//! A QUIC stream between two servers that carries one client connection, and the splicing of two connections with a stall timeout.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quinn::{ReadError, RecvStream, VarInt, WriteError};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, split};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::timeout;

use super::polls::{DuplicatePollDetector, Progress, SessionKey};
use crate::base::tasks;
use crate::quic::stream::OutStream;

/// After one direction of a connection has closed, how long the other direction may take to close.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one side of a connection may stall without reading. Longer than a client may take for a ping by default (45 s), so that its
/// session has ended by then. Without this limit, the connection would keep its stream and its memory.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(60);
/// The error code of a refused stream. One that is merely cut, as by a server that shuts down, has the code 0.
const REFUSED: VarInt = VarInt::from_u32(1);
/// In the preamble, a session key follows this byte.
const HAS_RECEIPT: u8 = 1;
/// In the place of that byte, this one marks a [flush](super::flush).
const IS_FLUSH: u8 = 2;

/// A forwarded client connection. If the stream is dropped before it is shut down, it is reset.
#[derive(Debug)]
pub(crate) struct Stream {
    send: OutStream,
    /// `None` only while the stream is dropped.
    recv: Option<Incoming>,
    /// Set when an HTTP server uses the stream. Such a server closes a connection by dropping it, and written data must still be sent, as
    /// with TCP.
    pub(crate) is_served: bool,
    /// Counts against the stream limit for the other server. `None` on the accepting server.
    _permit: Option<OwnedSemaphorePermit>,
}

/// The receiving half of a stream.
#[derive(Debug)]
struct Incoming {
    stream: RecvStream,
    /// Set on the owner if the end of this half is the receipt for a poll's response.
    poll: Option<watch::Sender<Progress>>,
}

/// What a stream begins with. `docs/protocol.md` has the format.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Preamble {
    pub(crate) client: Option<SocketAddr>,
    /// Set if the stream carries one poll of this session, whose response will be confirmed.
    pub(crate) receipt: Option<SessionKey>,
    /// Set if the stream carries the id of a session to flush, instead of HTTP.
    pub(crate) is_flush: bool,
}

impl Preamble {
    fn encode(self) -> Vec<u8> {
        let client = self.client.map(|client| client.to_string()).unwrap_or_default();
        // The text of an address has at most 58 bytes.
        let mut bytes = vec![0, client.len() as u8];
        bytes.extend_from_slice(client.as_bytes());
        if let Some(SessionKey(key)) = self.receipt {
            bytes.push(HAS_RECEIPT);
            bytes.extend_from_slice(&key.to_le_bytes());
        } else if self.is_flush {
            bytes.push(IS_FLUSH);
        }
        bytes[0] = (bytes.len() - 1) as u8;
        bytes
    }

    /// Reads the bytes after the length. Later versions may append fields.
    fn decode(bytes: &[u8]) -> Self {
        let parts =
            bytes.split_first().and_then(|(length, rest)| rest.split_at_checked(usize::from(*length)));
        let Some((client, rest)) = parts else { return Self::default() };
        let key = rest.strip_prefix(&[HAS_RECEIPT]).and_then(<[u8]>::first_chunk);
        Self {
            client: std::str::from_utf8(client).ok().and_then(|client| client.parse().ok()),
            receipt: key.map(|key| SessionKey(u64::from_le_bytes(*key))),
            is_flush: rest.starts_with(&[IS_FLUSH]),
        }
    }
}

impl Stream {
    /// Begins a stream by sending its preamble.
    pub(super) async fn begin(
        halves: (quinn::SendStream, RecvStream),
        preamble: Preamble,
        permit: OwnedSemaphorePermit,
    ) -> io::Result<Self> {
        let mut stream = Self::new(halves, Some(permit));
        AsyncWriteExt::write_all(&mut stream, &preamble.encode()).await?;
        Ok(stream)
    }

    /// Reads the preamble of an incoming stream.
    pub(super) async fn accept(
        halves: (quinn::SendStream, RecvStream),
        polls: &DuplicatePollDetector,
    ) -> io::Result<(Self, Preamble)> {
        let mut stream = Self::new(halves, None);
        let length = stream.read_u8().await?;
        let mut bytes = vec![0; usize::from(length)];
        AsyncReadExt::read_exact(&mut stream, &mut bytes).await?;
        let preamble = Preamble::decode(&bytes);
        stream.incoming().poll = preamble.receipt.map(|session| polls.expect_receipt(session));
        Ok((stream, preamble))
    }

    fn new((send, stream): (quinn::SendStream, RecvStream), permit: Option<OwnedSemaphorePermit>) -> Self {
        let recv = Some(Incoming { stream, poll: None });
        Self { send: send.into(), recv, is_served: false, _permit: permit }
    }

    fn incoming(&mut self) -> &mut Incoming {
        self.recv.as_mut().expect("only `drop` takes it")
    }

    /// Tells the forwarding server that this server cannot serve the stream. The caller logs why.
    pub(crate) fn refuse(mut self) {
        // Both fail if the other server has already closed the stream.
        let _ = self.incoming().stream.stop(REFUSED);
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
        // An HTTP server may close the connection right after its response, before the receipt can have arrived.
        if let Some(mut incoming) = self.recv.take().filter(Incoming::awaits_receipt)
            && let Ok(runtime) = Handle::try_current()
        {
            tasks::spawn_on(&runtime, async move { _ = timeout(STALL_TIME, incoming.read(&mut [0])).await });
        }
    }
}

impl Incoming {
    fn awaits_receipt(&self) -> bool {
        self.poll.as_ref().is_some_and(|poll| *poll.borrow() == Progress::Responded)
    }
}

impl AsyncRead for Incoming {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let capacity = buf.remaining();
        let result = ready!(AsyncRead::poll_read(Pin::new(&mut self.stream), cx, buf));
        // Nothing was read at the end of the stream, or after an error.
        if capacity > 0
            && buf.remaining() == capacity
            && let Some(poll) = self.poll.take()
            && result.is_ok()
        {
            poll.send_replace(Progress::Confirmed);
        }
        Poll::Ready(result)
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(self.incoming()).poll_read(cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if let Some(poll) = &self.incoming().poll {
            poll.send_replace(Progress::Responded);
        }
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
    fn a_preamble_names_the_client_and_the_session_of_a_receipt() {
        let client = "10.0.0.1:80".parse().ok();
        let plain = Preamble { client, ..Preamble::default() };
        assert_eq!(plain.encode(), b"\x0c\x0b10.0.0.1:80");
        let poll = Preamble { receipt: Some(SessionKey::of("")), ..Preamble::default() };
        assert_eq!(poll.encode(), b"\x0a\x00\x01\xc2\x94\xd3\x38\x05\x80\x06\x2d");
        let flush = Preamble { is_flush: true, ..Preamble::default() };
        assert_eq!(flush.encode(), b"\x02\x00\x02");
        for preamble in [plain, poll, flush, Preamble { client, ..poll }, Preamble::default()] {
            let longer = [&preamble.encode()[1..], b"\x07later"].concat();
            assert_eq!(Preamble::decode(&longer), preamble);
        }
        for truncated in [&b""[..], b"\x05a", b"\x00\x01short"] {
            assert_eq!(Preamble::decode(truncated), Preamble::default());
        }
    }

    #[test]
    fn the_refusal_and_the_preamble_match_the_released_bytes() {
        let mut recording = Recording::of("forwarding");
        recording.check_body("refusal code", &REFUSED.into_inner());
        let plain = Preamble { client: "[fd00::7]:40000".parse().ok(), ..Preamble::default() };
        let poll = Preamble { receipt: Some(SessionKey::of("AAAAAAAAAAAAAAHs")), ..plain };
        let flush = Preamble { is_flush: true, ..Preamble::default() };
        for (name, preamble) in
            [("preamble", plain), ("preamble with a receipt", poll), ("preamble of a flush", flush)]
        {
            let recorded = recording.check_bytes(name, preamble.encode());
            assert_eq!(Preamble::decode(&recorded[1..]), preamble);
        }
    }
}
