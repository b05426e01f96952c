//! A client connection between two servers: its preamble, and the receipt of a poll.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::timeout;

use super::address::ClientAddress;
use super::admission::{Admission, SessionDigest};
use super::duplicate_polls::{DuplicatePollDetector, Progress, SessionKey};
use super::splice::STALL_TIME;
use crate::base::tasks;
use crate::engine::keys::KeyUse;
use crate::quic::trunk::{Channel, FarEnd};

/// In the preamble, a session key follows this byte.
const HAS_RECEIPT: u8 = 1;
/// In the place of that byte, this one marks a [flush](super::flush).
const IS_FLUSH: u8 = 2;
/// Follows the address, or the key of a receipt.
const HAS_REQUEST_STATE: u8 = 3;
/// Marks a [keyed](super::keyed) stream.
const IS_KEYED: u8 = 4;
/// The digest of a session id follows this byte.
const HAS_SESSION: u8 = 5;
/// Marks the stream of a session's upgrade.
const IS_UPGRADE: u8 = 6;
/// Marks the stream of a browser's request to its holder.
const IS_VISIT: u8 = 7;

/// A forwarded client connection. If the stream is dropped before it is shut down, it is reset.
#[derive(Debug)]
pub(crate) struct Stream {
    /// `None` only while the stream is dropped.
    channel: Option<Channel>,
    /// Set on the owner if the end of the incoming data is the receipt for a poll's response.
    poll: Option<watch::Sender<Progress>>,
    /// Set when an HTTP server uses the stream. Such a server closes a connection by dropping it, and written data must still be sent, as
    /// with TCP.
    pub(crate) is_served: bool,
    /// From the [`Preamble`] of an accepted stream.
    pub(crate) has_request_state: bool,
    /// Set on the holder that has accepted a keyed stream.
    pub(crate) key_use: Option<Box<KeyUse>>,
    /// Set on an accepted stream. Each of its requests has to pass.
    pub(crate) admission: Option<Arc<Admission>>,
    /// Set if the owner has not switched protocols after an upgrade request, and would read further bytes as HTTP. A write then ends this
    /// direction, and its data is discarded.
    pub(super) is_sealed: bool,
    /// Counts against the stream limit for the other server. `None` on the accepting server.
    _permit: Option<OwnedSemaphorePermit>,
}

/// What a stream begins with. `docs/protocol.md` has the format.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Preamble {
    pub(crate) client: Option<ClientAddress>,
    /// Set if the stream carries one poll of this session, whose response will be confirmed.
    pub(crate) receipt: Option<SessionKey>,
    /// Set if the stream carries the id of a session to flush, instead of HTTP.
    pub(crate) is_flush: bool,
    /// Set if the header `roomcast-request` comes from the forwarding server. Otherwise a client may have sent it.
    pub(crate) has_request_state: bool,
    /// Set if an offer precedes the stream's one request.
    pub(crate) is_keyed: bool,
    /// The session of all requests on the stream.
    pub(crate) session: Option<SessionDigest>,
    /// Set if the stream's one request is an upgrade of that session.
    pub(crate) is_upgrade: bool,
    /// Set if the stream carries the messages of one ASGI request, instead of HTTP.
    pub(crate) is_visit: bool,
}

impl Preamble {
    fn encode(self) -> Vec<u8> {
        let client = self.client.map(|client| client.to_string()).unwrap_or_default();
        // The text of an address has at most 69 bytes.
        let mut bytes = vec![0, client.len() as u8];
        bytes.extend_from_slice(client.as_bytes());
        if let Some(SessionKey(key)) = self.receipt {
            bytes.push(HAS_RECEIPT);
            bytes.extend_from_slice(&key.to_le_bytes());
        } else if self.is_flush {
            bytes.push(IS_FLUSH);
        }
        bytes.extend(self.has_request_state.then_some(HAS_REQUEST_STATE));
        bytes.extend(self.is_keyed.then_some(IS_KEYED));
        if let Some(SessionDigest(digest)) = self.session {
            bytes.push(HAS_SESSION);
            bytes.extend_from_slice(&digest);
        }
        bytes.extend(self.is_upgrade.then_some(IS_UPGRADE));
        bytes.extend(self.is_visit.then_some(IS_VISIT));
        bytes[0] = (bytes.len() - 1) as u8;
        bytes
    }

    /// Reads the bytes after the length. Later versions may append fields.
    fn decode(bytes: &[u8]) -> Self {
        let parts =
            bytes.split_first().and_then(|(length, rest)| rest.split_at_checked(usize::from(*length)));
        let Some((client, mut rest)) = parts else { return Self::default() };
        // The fields are read in the order in which they stand here.
        Self {
            client: str::from_utf8(client).ok().and_then(ClientAddress::parse),
            receipt: take_field(&mut rest, HAS_RECEIPT).map(|key| SessionKey(u64::from_le_bytes(key))),
            is_flush: take_field::<0>(&mut rest, IS_FLUSH).is_some(),
            has_request_state: take_field::<0>(&mut rest, HAS_REQUEST_STATE).is_some(),
            is_keyed: take_field::<0>(&mut rest, IS_KEYED).is_some(),
            session: take_field(&mut rest, HAS_SESSION).map(SessionDigest),
            is_upgrade: take_field::<0>(&mut rest, IS_UPGRADE).is_some(),
            is_visit: take_field::<0>(&mut rest, IS_VISIT).is_some(),
        }
    }
}

/// Takes the value of the next field, if that begins with `tag`.
fn take_field<const BYTES: usize>(rest: &mut &[u8], tag: u8) -> Option<[u8; BYTES]> {
    let (value, after) = rest.strip_prefix(&[tag])?.split_first_chunk()?;
    *rest = after;
    Some(*value)
}

impl Stream {
    /// Begins a stream by sending its preamble.
    pub(super) async fn begin(
        channel: Channel,
        preamble: Preamble,
        permit: OwnedSemaphorePermit,
    ) -> io::Result<Self> {
        let mut stream = Self::new(channel, Some(permit));
        AsyncWriteExt::write_all(&mut stream, &preamble.encode()).await?;
        Ok(stream)
    }

    /// Reads the preamble of an incoming stream.
    pub(super) async fn accept(
        channel: Channel,
        polls: &DuplicatePollDetector,
    ) -> io::Result<(Self, Preamble)> {
        let mut stream = Self::new(channel, None);
        let length = stream.read_u8().await?;
        let mut bytes = vec![0; usize::from(length)];
        AsyncReadExt::read_exact(&mut stream, &mut bytes).await?;
        let preamble = Preamble::decode(&bytes);
        stream.has_request_state = preamble.has_request_state;
        stream.poll = preamble.receipt.map(|session| polls.expect_receipt(session));
        Ok((stream, preamble))
    }

    fn new(channel: Channel, permit: Option<OwnedSemaphorePermit>) -> Self {
        Self {
            channel: Some(channel),
            poll: None,
            is_served: false,
            has_request_state: false,
            key_use: None,
            admission: None,
            is_sealed: false,
            _permit: permit,
        }
    }

    fn channel(&mut self) -> &mut Channel {
        self.channel.as_mut().expect("only the end of the stream takes it")
    }

    pub(crate) fn far_end(&mut self) -> FarEnd {
        self.channel().far_end()
    }

    /// Whether a task has to drive the stream, instead of a binding that may be blocked. A receipt has a deadline.
    #[cfg(feature = "bridge")]
    pub(crate) fn needs_task(&self) -> bool {
        self.poll.is_some()
    }

    /// Tells the forwarding server that this server cannot serve the stream. The caller logs why.
    pub(super) fn refuse(mut self) {
        if let Some(channel) = self.channel.take() {
            channel.refuse();
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let Some(mut channel) = self.channel.take() else { return };
        if self.is_served {
            channel.finish();
        }
        // An HTTP server may close the connection right after its response, before the receipt can have arrived.
        let mut poll = self.poll.take().filter(|poll| *poll.borrow() == Progress::Responded);
        if poll.is_some()
            && let Ok(runtime) = Handle::try_current()
        {
            let receipt =
                poll_fn(move |cx| poll_read(&mut channel, &mut poll, cx, &mut ReadBuf::new(&mut [0])));
            tasks::spawn_on(&runtime, async { _ = timeout(STALL_TIME, receipt).await });
        }
    }
}

/// Reads, and reports the end of the data as the receipt for `poll`.
fn poll_read(
    channel: &mut Channel,
    poll: &mut Option<watch::Sender<Progress>>,
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    let capacity = buf.remaining();
    let result = ready!(Pin::new(channel).poll_read(cx, buf));
    // Nothing was read at the end of the stream, or after an error.
    if capacity > 0
        && buf.remaining() == capacity
        && let Some(poll) = poll.take()
        && result.is_ok()
    {
        poll.send_replace(Progress::Confirmed);
    }
    Poll::Ready(result)
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { channel, poll, .. } = self.get_mut();
        poll_read(channel.as_mut().ok_or(io::ErrorKind::NotConnected)?, poll, cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_sealed {
            self.channel().finish();
            return Poll::Ready(Ok(buf.len()));
        }
        if let Some(poll) = &self.poll {
            poll.send_replace(Progress::Responded);
        }
        Pin::new(self.channel()).poll_write(cx, buf)
    }

    /// Does nothing, because written data is sent without a further call.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.channel().finish();
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn a_preamble_names_the_client_and_the_session_of_a_receipt() {
        let client = ClientAddress::parse("10.0.0.1:80");
        let plain = Preamble { client, ..Preamble::default() };
        assert_eq!(plain.encode(), b"\x0c\x0b10.0.0.1:80");
        let poll = Preamble { receipt: Some(SessionKey::of("")), ..Preamble::default() };
        assert_eq!(poll.encode(), b"\x0a\x00\x01\xc2\x94\xd3\x38\x05\x80\x06\x2d");
        let flush = Preamble { is_flush: true, ..Preamble::default() };
        assert_eq!(flush.encode(), b"\x02\x00\x02");
        let [plain_state, poll_state] = [plain, poll].map(|it| Preamble { has_request_state: true, ..it });
        assert_eq!(plain_state.encode(), b"\x0d\x0b10.0.0.1:80\x03");
        for preamble in
            [plain, poll, flush, plain_state, poll_state, Preamble { client, ..poll }, Preamble::default()]
        {
            let longer = [&preamble.encode()[1..], b"\x08later"].concat();
            assert_eq!(Preamble::decode(&longer), preamble);
        }
        for truncated in [&b""[..], b"\x05a", b"\x00\x01short"] {
            assert_eq!(Preamble::decode(truncated), Preamble::default());
        }
    }

    #[test]
    fn a_preamble_ends_with_the_session_and_the_mark_of_an_upgrade() {
        let session = Some(SessionDigest([9; 16]));
        let upgrade = Preamble { session, is_upgrade: true, ..Preamble::default() };
        assert_eq!(upgrade.encode(), [&[19, 0, 5][..], &[9; 16], &[6]].concat());
        let longest = Preamble {
            client: ClientAddress::new("ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff%fifteen-letters", u16::MAX),
            receipt: Some(SessionKey::of("")),
            has_request_state: true,
            ..upgrade
        };
        assert!(longest.client.is_some());
        let visit = Preamble { is_visit: true, ..Preamble::default() };
        assert_eq!(visit.encode(), [2, 0, 7]);
        for preamble in [upgrade, longest, visit] {
            assert_eq!(Preamble::decode(&preamble.encode()[1..]), preamble);
        }
    }

    #[test]
    fn the_preamble_matches_the_released_bytes() {
        let mut recording = Recording::of("forwarding");
        let plain = Preamble { client: ClientAddress::parse("[fd00::7]:40000"), ..Preamble::default() };
        let poll = Preamble { receipt: Some(SessionKey::of("AAAAAAAAAAAAAAHs")), ..plain };
        let flush = Preamble { is_flush: true, ..Preamble::default() };
        for (name, preamble) in [
            ("preamble", plain),
            ("preamble with a receipt", poll),
            ("preamble of a flush", flush),
            ("preamble with a key", Preamble { is_keyed: true, ..plain }),
            (
                "preamble with a request state and a key",
                Preamble { is_keyed: true, has_request_state: true, ..plain },
            ),
            ("preamble with a request state", Preamble { has_request_state: true, ..plain }),
            ("preamble with a receipt and a request state", Preamble { has_request_state: true, ..poll }),
        ] {
            let recorded = recording.check_bytes(name, preamble.encode());
            assert_eq!(Preamble::decode(&recorded[1..]), preamble);
        }
    }
}
