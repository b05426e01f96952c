//! Protocol extensions, for feature negotiation. A server lists the extensions that it supports after its Hello header.
//!
//! Each extension is encoded as type, length and value, so a server can skip unknown ones. A link uses a feature only if both servers have
//! advertised its extension. The earliest protocol 3 servers support no extensions and ignore the bytes after the Hello header.

use super::{BINCODE, FrameError};
use crate::base::domain::Domain;

/// An extension that this server supports. The numbers are on the wire. A new extension gets the next number, and numbers are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Extension {
    /// The value is the roomcast version, as text.
    Version = 1,
    /// The server can read [long headers](super::header_size).
    LongHeaders = 2,
    /// The server can read [`Header::QueuedBefore`](super::Header::QueuedBefore).
    QueuedBefore = 3,
    /// The server accepts session forwarding: streams that carry requests of clients whose sessions it owns. On a link, the value is empty.
    /// The value [`FOR_FORWARDING`] marks a forwarding connection, which is not a link.
    Forwarding = 4,
    /// Messages keep their order for a client that has just joined a room: [`Header::Barrier`](super::Header::Barrier).
    JoinBarrier = 5,
    /// The server responds to [`Op::WatchClients`](super::Op::WatchClients).
    Presence = 6,
    /// A datagram ends with the sequence number of the last frame emitted before it, as a little-endian `u64`.
    DatagramSeq = 7,
    /// The server can read [`Header::LostCount`](super::Header::LostCount).
    LostCount = 8,
    /// The server responds to replay backfill requests with a logical clock and a ledger, and flags broadcasts that end with an offset.
    Replay = 9,
    /// The server responds to and relays cluster status surveys, which use their own streams.
    Survey = 10,
    /// The server responds to requests for copies of a room's events.
    Tap = 11,
    /// In [`Header::Members`](super::Header::Members), each server is followed by the time for which it may still be listed.
    MemberTtl = 12,
    /// An emitter retains its messages and numbers them consecutively. A server also lists the servers that seem dead for such an emitter,
    /// and compares emitter messages with other servers in each backfill.
    Retention = 13,
    /// The server sends each logged message to a replica on another host if it can, and reports in each backfill when it last could not.
    HostReplicas = 14,
    /// The server copies a range of another server's replay log on request, and tells its clients of messages that another server has dropped.
    Substitute = 15,
    /// The server says whether it has a link to a third one: when that one's port seems closed, and in each backfill.
    Witness = 16,
    /// The value is the name of the server's failure domain, or empty. Heartbeats to the server may carry the sender's replication mode, and
    /// backfills the domains of third servers.
    FailureDomain = 17,
    /// The server [flushes](crate::engine::forwarding::flush) a session whose WebSocket another server is about to end.
    SessionFlush = 18,
    /// A forwarding connection between two such servers has one stream after its handshake, which is a [trunk](crate::quic::trunk).
    Trunk = 19,
    /// The server reads the goodbye of an idle server and the servers that a handover covers, and lists the rooms to which it has emitted.
    ScopedLosses = 20,
    /// Volatile broadcasts travel on the ordered stream, without sequence numbers.
    OrderedVolatile = 21,
    /// The server reads the [load report](super::load) of a heartbeat.
    Load = 22,
    /// The server reads from a backfill that a third server was found long after its start, as at the end of a partition.
    LateMeeting = 23,
    /// The server sends a heartbeat before it starts the handler of a server event that wants an answer.
    EventReceipts = 24,
    /// The server answers the claims of [keys](super::keys), and reads the offer of a keyed stream.
    Keys = 25,
    /// The server reads the digests of a fetched message's rooms, removals, and tickets with a standing.
    Rights = 26,
}

/// The value of [`Extension::Forwarding`] on a forwarding connection.
const FOR_FORWARDING: &[u8] = &[1];

/// The extensions in a peer's Hello.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Extensions {
    /// A bit set of extension numbers. Numbers above 63 are skipped.
    bits: u64,
    /// The peer's roomcast version. `None` if it has not advertised one.
    pub(crate) version: Option<String>,
    /// Whether this is a forwarding connection rather than a link.
    pub(crate) is_for_forwarding: bool,
    pub(crate) domain: Option<Domain>,
}

/// The maximum number of extensions in a Hello.
const MAX_EXTENSIONS: usize = 256;
/// The maximum length of an extension's value, in bytes.
const MAX_EXTENSION_BYTES: usize = 1024;
/// The maximum length of the version string, in bytes.
const MAX_VERSION_BYTES: usize = 64;

impl Extensions {
    pub(crate) fn has(&self, extension: Extension) -> bool {
        self.bits & (1 << extension as u8) != 0
    }
}

/// Encodes the extensions of this server.
pub(crate) fn encode(is_for_forwarding: bool, domain: Option<&Domain>) -> Vec<u8> {
    let mut out = Vec::new();
    for (extension, bytes) in [
        (Extension::Version, env!("CARGO_PKG_VERSION").as_bytes()),
        (Extension::Forwarding, if is_for_forwarding { FOR_FORWARDING } else { b"" }),
        (Extension::LongHeaders, b""),
        (Extension::QueuedBefore, b""),
        (Extension::JoinBarrier, b""),
        (Extension::Presence, b""),
        (Extension::DatagramSeq, b""),
        (Extension::LostCount, b""),
        (Extension::Replay, b""),
        #[cfg(feature = "status")]
        (Extension::Survey, b""),
        (Extension::Tap, b""),
        (Extension::MemberTtl, b""),
        (Extension::Retention, b""),
        (Extension::HostReplicas, b""),
        (Extension::Substitute, b""),
        (Extension::Witness, b""),
        (Extension::FailureDomain, domain.map_or("", Domain::as_str).as_bytes()),
        (Extension::SessionFlush, b""),
        (Extension::Trunk, b""),
        (Extension::ScopedLosses, b""),
        (Extension::OrderedVolatile, b""),
        (Extension::Load, b""),
        (Extension::LateMeeting, b""),
        (Extension::EventReceipts, b""),
        (Extension::Keys, b""),
        (Extension::Rights, b""),
    ] {
        if let Ok(encoded) = bincode::encode_to_vec((extension as u64, bytes), BINCODE) {
            out.extend_from_slice(&encoded);
        }
    }
    out
}

/// Decodes a peer's extensions. Fails if one is truncated or exceeds a limit.
pub(crate) fn decode(mut bytes: &[u8]) -> Result<Extensions, FrameError> {
    let (mut extensions, mut count) = (Extensions::default(), 0);
    while !bytes.is_empty() {
        let ((number, value), used): ((u64, &[u8]), _) =
            bincode::borrow_decode_from_slice(bytes, BINCODE.with_limit::<{ 2 * MAX_EXTENSION_BYTES }>())
                .map_err(|_| FrameError::Payload("an extension is truncated or too long"))?;
        bytes = &bytes[used..];
        count += 1;
        super::limit("extensions", count, MAX_EXTENSIONS)?;
        super::limit("extension", value.len(), MAX_EXTENSION_BYTES)?;
        if number < u64::from(u64::BITS) {
            extensions.bits |= 1 << number;
        }
        if number == Extension::Forwarding as u64 {
            extensions.is_for_forwarding = value.starts_with(FOR_FORWARDING);
        }
        if number == Extension::FailureDomain as u64 && !value.is_empty() {
            let domain = std::str::from_utf8(value).ok().and_then(|name| Domain::new(name).ok());
            extensions.domain = Some(domain.ok_or(FrameError::Payload("an invalid failure domain"))?);
        }
        if number == Extension::Version as u64 {
            super::limit("version", value.len(), MAX_VERSION_BYTES)?;
            extensions.version = std::str::from_utf8(value).ok().map(str::to_owned);
        }
    }
    Ok(extensions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extensions_round_trip() {
        for is_for_forwarding in [false, true] {
            let extensions = decode(&encode(is_for_forwarding, None)).unwrap();
            assert!(extensions.has(Extension::Forwarding));
            assert_eq!(extensions.is_for_forwarding, is_for_forwarding);
        }
        let extensions = decode(&encode(false, None)).unwrap();
        assert!(extensions.has(Extension::Version));
        assert_eq!(extensions.version.as_deref(), Some(env!("CARGO_PKG_VERSION")));
        for domain in [None, Domain::new("node-1").ok()] {
            assert_eq!(decode(&encode(false, domain.as_ref())).unwrap().domain, domain);
        }
        assert_eq!(decode(b"").unwrap(), Extensions::default(), "a server that knows none");
    }

    #[test]
    fn unknown_extensions_are_skipped_and_broken_ones_are_errors() {
        let mut bytes = vec![60, 3, b'a', b'b', b'c', 251, 0, 1, 0];
        bytes.extend(encode(false, None));
        let extensions = decode(&bytes).unwrap();
        assert!(extensions.has(Extension::Version) && extensions.version.is_some());
        assert!(decode(&bytes[..4]).is_err(), "cut off");
        assert!(decode(&[5, 251, 1, 4]).is_err(), "longer than the bytes that are there");
        assert!(decode(&[17, 1, b'\n']).is_err(), "an invalid domain");
        let many = [5, 0].repeat(MAX_EXTENSIONS + 1);
        assert!(decode(&many).is_err() && decode(&many[2..]).is_ok());
        assert!(decode(&[&[1, 65][..], &[b'1'; 65]].concat()).is_err(), "a long version");
    }
}
