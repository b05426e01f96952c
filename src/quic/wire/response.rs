//! Response payloads.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{FrameError, encoded_len};
use crate::base::json::{self, MAX_DEPTH};

/// Lists are split into responses of about this size.
pub(crate) const RESPONSE_BYTES: usize = 32 * 1024;

/// A client. Responses to [`Op::Sockets`](super::Op::Sockets) are lists of these.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SocketRecord {
    /// The Socket.IO id, or the number of a client of the native API.
    pub(crate) id: String,
    /// The id of the Socket.IO server. None for a client of the native API.
    pub(crate) server: Option<String>,
    /// The client's rooms. Empty if the requester is a Socket.IO server.
    pub(crate) rooms: Vec<String>,
    /// The application data attached to the client. Empty if the requester is a Socket.IO server.
    #[serde(serialize_with = "write_bytes", deserialize_with = "read_data")]
    pub(crate) data: Vec<u8>,
}

impl SocketRecord {
    /// Replaces the levels of JSON data beyond [`MAX_DEPTH`] with `null`, so that one client cannot make a list unreadable.
    pub(crate) fn limited(data: &[u8]) -> Vec<u8> {
        // After a zero byte, Node.js sends an object with the data and the handshake.
        let (prefix, text) = data.split_at(usize::from(data.starts_with(b"\0")));
        let limit = MAX_DEPTH + prefix.len();
        if json::is_deeper_json(text, limit) {
            [prefix, &json::pruned(text, limit)].concat()
        } else {
            data.to_vec()
        }
    }
}

/// The same encoding as that of a list, which serde would pass on byte by byte.
fn write_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Borrows first, so that only bytes that have arrived are allocated.
fn read_data<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    <&[u8]>::deserialize(deserializer).map(SocketRecord::limited)
}

/// A room. Responses to [`Op::RoomSizes`](super::Op::RoomSizes) are lists of these.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoomRecord {
    pub(crate) room: String,
    /// The number of members on the responding server.
    pub(crate) members: u64,
}

/// Acknowledgements from clients of the native API, in responses to [`Op::Deliver`](super::Op::Deliver).
///
/// The first byte is 0 for [`Given`](Self::Given), and otherwise the [`AckError`]. The client ids follow, each a little-endian `u64`. For
/// [`Given`](Self::Given), the acknowledgement data comes last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Acknowledged {
    /// A client has acknowledged the message with this data.
    Given(u64, Bytes),
    /// These clients have not acknowledged the message.
    Failed(AckError, Vec<u64>),
}

/// Why a client did not acknowledge a message. Other clients are not affected.
// The values are on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum AckError {
    /// The client did not acknowledge in time. It has received the message. A later acknowledgement is ignored.
    #[error("it did not acknowledge in time")]
    TimedOut = 1,
    /// The client's sink dropped the [`AckSender`](crate::AckSender), or panicked. The client may have received the message.
    #[error("it gave no acknowledgement")]
    Dropped = 2,
    /// The acknowledgement exceeds [`crate::node::config::LinkConfig::max_frame_bytes`] on the client's server, and is lost. The client has
    /// received the message.
    #[error("its acknowledgement is too large")]
    TooLarge = 3,
}

impl Acknowledged {
    pub(crate) fn encode(&self) -> Bytes {
        let mut body = BytesMut::new();
        match self {
            Self::Given(member, given) => {
                body.reserve(9 + given.len());
                body.put_u8(0);
                body.put_u64_le(*member);
                body.put_slice(given);
            }
            Self::Failed(reason, members) => {
                body.reserve(1 + 8 * members.len());
                body.put_u8(*reason as u8);
                members.iter().for_each(|member| body.put_u64_le(*member));
            }
        }
        body.freeze()
    }

    pub(crate) fn decode(body: &Bytes) -> Result<Self, FrameError> {
        let unreadable = FrameError::Payload("not an acknowledgement");
        let Some((tag, rest)) = body.split_first() else { return Err(unreadable) };
        let reason = match tag {
            0 => {
                let member = rest.first_chunk().ok_or(unreadable)?;
                return Ok(Self::Given(u64::from_le_bytes(*member), body.slice(9..)));
            }
            1 => AckError::TimedOut,
            2 => AckError::Dropped,
            3 => AckError::TooLarge,
            _ => return Err(unreadable),
        };
        let (members, remainder) = rest.as_chunks();
        if !remainder.is_empty() {
            return Err(unreadable);
        }
        Ok(Self::Failed(reason, members.iter().map(|member| u64::from_le_bytes(*member)).collect()))
    }
}

/// A server of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct MemberRecord {
    pub(crate) id: String,
    pub(crate) incarnation: u64,
    pub(crate) addr: std::net::SocketAddr,
}

/// Splits a list into parts of about [`RESPONSE_BYTES`], one per response. An empty list has no parts.
pub(crate) fn parts<T: Serialize>(items: Vec<T>) -> Vec<Vec<T>> {
    let mut parts: Vec<Vec<T>> = Vec::new();
    let mut remaining = 0;
    for item in items {
        let bytes = encoded_len(&item);
        match parts.last_mut().filter(|_| bytes <= remaining) {
            Some(part) => part.push(item),
            None => {
                parts.push(vec![item]);
                remaining = RESPONSE_BYTES;
            }
        }
        remaining = remaining.saturating_sub(bytes);
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receiver_prunes_data_that_is_too_deep_if_it_is_json() {
        let nested = |depth, inner| ["[".repeat(depth), "]".repeat(depth)].join(inner);
        for (sent, received) in [
            (nested(MAX_DEPTH, "1"), nested(MAX_DEPTH, "1")),
            (nested(1500, "1"), nested(MAX_DEPTH, "null")),
            (format!("\0{}", nested(1500, "1")), format!("\0{}", nested(MAX_DEPTH + 1, "null"))),
            (nested(1500, "no JSON"), nested(1500, "no JSON")),
        ] {
            let record = SocketRecord { id: "id".into(), server: None, rooms: Vec::new(), data: sent.into() };
            let body = super::super::encode_body(&record).unwrap();
            assert_eq!(super::super::decode_body::<SocketRecord>(&body).unwrap().data, received.as_bytes());
        }
    }

    #[test]
    fn acknowledgements_round_trip() {
        let all = [
            Acknowledged::Given(7, Bytes::from_static(b"yes")),
            Acknowledged::Given(u64::MAX, Bytes::new()),
            Acknowledged::Failed(AckError::TimedOut, vec![1, 2, u64::MAX]),
            Acknowledged::Failed(AckError::Dropped, vec![]),
            Acknowledged::Failed(AckError::TooLarge, vec![3]),
        ];
        for one in all {
            assert_eq!(Acknowledged::decode(&one.encode()), Ok(one));
        }
        // The bytes must not change, because other versions read them.
        assert_eq!(
            Acknowledged::Given(258, Bytes::from_static(b"x")).encode()[..],
            *b"\0\x02\x01\0\0\0\0\0\0x"
        );
    }

    #[test]
    fn a_malformed_acknowledgement_is_rejected() {
        for bad in [&b""[..], b"\0", b"\x001234567", b"\x01123456789", b"\x0412345678", b"\xff"] {
            let unreadable = Err(FrameError::Payload("not an acknowledgement"));
            assert_eq!(Acknowledged::decode(&Bytes::copy_from_slice(bad)), unreadable, "{bad:?}");
        }
    }

    #[test]
    fn lists_are_split_by_size_and_keep_their_order() {
        assert!(parts(Vec::<u8>::new()).is_empty());
        // Each takes 32 bytes, with its length.
        let items: Vec<String> = (0..10_000).map(|item| format!("{item:031}")).collect();
        let cut = parts(items.clone());
        assert!(cut.len() == 10 && cut.iter().all(|part| part.len() <= RESPONSE_BYTES / 32), "{}", cut.len());
        assert_eq!(cut.concat(), items);
        let large = ["a", "b"].map(|letter| letter.repeat(10 * RESPONSE_BYTES));
        assert_eq!(parts(large.to_vec()), large.map(|item| [item]));
    }
}
