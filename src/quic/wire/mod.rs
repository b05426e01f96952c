//! The wire format: encodes and decodes frames. Only this module uses bincode.
//!
//! A frame is `length (u32, little endian) | header (bincode) | payload`. The length covers the header and the payload. [`Header`] and its
//! nested types define every field. `docs/protocol.md` in the repository describes the lifecycle of a link.
//!
//! bincode writes fields in declaration order:
//!
//! ```text
//! unsigned number   below 251 one byte; else 251 and 2 bytes, 252 and 4, 253 and 8, little endian
//! signed number n   the unsigned number 2n, or -2n - 1 if negative
//! u8, bool          one byte
//! text, list        the length as a number, then the bytes or items
//! option            0, or 1 and the value
//! enum              the index of the variant as a number, then its fields
//! ```
//!
//! For example, this is "hi" for the room `lobby` in `/chat`, from the native API:
//!
//! ```text
//! 17 00 00 00                      23 bytes follow
//! 06  05 2f 63 68 61 74            Broadcast, "/chat"
//! 00  02                           native payload; for everyone but the named socket, and none is named
//! 01  05 6c 6f 62 62 79            one room, "lobby"
//! 00  00  00  00  00               no excepted room, server, socket, attachment, trace
//! 68 69                            the payload
//! ```

#[cfg(any(feature = "bridge", feature = "socketioxide"))]
pub(crate) mod acks;
mod broadcast;
#[cfg(feature = "events")]
pub(crate) mod events;
pub(crate) mod extensions;
pub(crate) mod flags;
mod frame;
mod header;
pub(crate) mod header_size;
pub(crate) mod keys;
pub(crate) mod list;
pub(crate) mod load;
mod presence;
#[cfg(test)]
pub(crate) mod recorded;
mod response;
pub(crate) mod server_events;
pub(crate) mod trunk;

use bincode::config::Configuration;
use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};

pub(crate) use self::frame::{Budget, Frame};
pub(crate) use self::header::{
    BroadcastHeader, ENGINE_SENDER, EndStatus, Header, Heartbeat, Hello, Kind, Names, Op, PayloadKind,
    RESERVED, Refusal, RefusalKind, RequestHeader, Resume, RoomsHeader, RoomsPart,
};
pub(crate) use self::presence::{RoomChange, WatchChange};
pub use self::response::AckError;
pub(crate) use self::response::{
    Acknowledged, MemberRecord, RESPONSE_BYTES, RoomRecord, SocketRecord, parts,
};
use crate::base::ids::{NamespaceId, NodeId, RoomKey};

/// The protocol version. Servers with different versions do not link.
pub(crate) const PROTOCOL: u16 = 3;
/// The largest header that every server can decode, in bytes. Only [long](header_size) headers are larger.
pub(crate) const MAX_HEADER_BYTES: usize = 64 * 1024;
/// The lower bound for a server's frame size limit, in bytes. Servers exchange their rooms and clients in frames of up to about half this
/// size, however low the message size limit is.
pub(crate) const MIN_FRAME_LIMIT_BYTES: usize = 512 * 1024;
/// The maximum number of rooms, of excluded rooms and of attachments in one frame.
pub(crate) const MAX_ROOMS: usize = 65_536;
/// The maximum sequence number of the first frame on a link. This limit keeps sequence numbers from overflowing.
pub(crate) const MAX_FIRST: u64 = 1 << 62;
/// The size of the length field before each frame.
pub(crate) const LENGTH_BYTES: usize = 4;
/// The maximum response payload, in bytes.
const MAX_BODY_BYTES: usize = 16 << 20;

/// Why a frame cannot be decoded or sent. If a peer sends an invalid frame, only the link to that peer is closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame exceeds the size limit.
    #[error("the frame has {got} bytes: the limit is {limit}")]
    TooLarge {
        /// The length of the frame.
        got: usize,
        /// The limit.
        limit: usize,
    },
    /// A field exceeds its limit.
    #[error("{field}: {got}, and the limit is {limit}")]
    Limit {
        /// The field.
        field: &'static str,
        /// Its length or value.
        got: usize,
        /// The limit.
        limit: usize,
    },
    /// The header cannot be decoded.
    #[error("unreadable frame header: {0}")]
    InvalidHeader(String),
    /// The payload does not match the header.
    #[error("unreadable payload: {0}")]
    Payload(&'static str),
}

/// The limits for frames from and to peers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FrameLimits {
    /// The largest frame (header and payload), in bytes.
    pub(crate) max_frame_bytes: usize,
    /// The longest name of a room in a short header, in bytes.
    pub(crate) max_room_bytes: usize,
}

/// The bincode configuration. It has no limit, because the frame size is checked before decoding. bincode's limit overcounts (n + 8 bytes
/// for a string of n bytes) and would reject valid frames.
const BINCODE: Configuration = bincode::config::standard();

/// Appends the length field and the header of a frame with a payload of `payload_len` bytes. Fails if the frame exceeds 4 GiB, leaving
/// `out` unchanged.
pub(crate) fn encode_header(
    header: &Header<'_>,
    payload_len: usize,
    out: &mut Vec<u8>,
) -> Result<(), FrameError> {
    let start = out.len();
    out.put_u32_le(0);
    let encoded = match header {
        Header::Broadcast(header) => {
            broadcast::write(header, out);
            Ok(())
        }
        header => bincode::serde::encode_into_std_write(header, out, BINCODE).map(drop),
    };
    let header_len = out.len() - start - LENGTH_BYTES;
    let length = u32::try_from(header_len + payload_len);
    let error = match (encoded, length) {
        (Ok(()), Ok(length)) => {
            out[start..start + LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
            return Ok(());
        }
        (Err(error), _) => FrameError::InvalidHeader(error.to_string()),
        (Ok(()), Err(_)) => FrameError::TooLarge { got: header_len + payload_len, limit: u32::MAX as usize },
    };
    out.truncate(start);
    Err(error)
}

/// The length of the frame at the start of `buf`. `None` if the length field is incomplete. Rejects an oversized frame before the rest of
/// it is read.
#[inline]
pub(crate) fn frame_len(buf: &[u8], limits: &FrameLimits) -> Result<Option<usize>, FrameError> {
    let Some(length) = buf.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if length > limits.max_frame_bytes {
        return Err(FrameError::TooLarge { got: length, limit: limits.max_frame_bytes });
    }
    Ok(Some(length))
}

/// Decodes the header of a frame, given without its length field. Also returns the payload offset.
pub(crate) fn decode_header(frame: &[u8]) -> Result<(Header<'_>, usize), FrameError> {
    let mut header = Header::Broadcast(BroadcastHeader::default());
    let used = read_header(frame, &mut header)?;
    Ok((header, used))
}

/// Whether a frame is a server event of the application whose sender waits for an answer. It decodes no other kind of frame.
pub(crate) fn is_event_with_answer(frame: &[u8]) -> bool {
    /// The index of [`Header::Request`].
    const REQUEST: u8 = 7;
    frame.first() == Some(&REQUEST)
        && matches!(decode_header(frame), Ok((Header::Request(it), _)) if it.id != 0 && it.is_application_event())
}

/// As [`decode_header`], but decodes a broadcast in place if `header` is an empty broadcast header. Copying the fields costs a twentieth of
/// the CPU time of a server that receives small messages (a profile of `cargo bench -p roomcast-testing --bench server_to_server -- --systems roomcast
/// --case 256`).
#[inline]
pub(crate) fn read_header<'a>(frame: &'a [u8], header: &mut Header<'a>) -> Result<usize, FrameError> {
    let used = if let Header::Broadcast(header) = header
        && frame.first() == Some(&broadcast::INDEX)
    {
        let invalid = "a broadcast field is truncated, invalid or over its limit";
        broadcast::read(frame, header).ok_or_else(|| FrameError::InvalidHeader(invalid.into()))?
    } else {
        let used;
        (*header, used) = bincode::serde::borrow_decode_from_slice(frame, BINCODE)
            .map_err(|error| FrameError::InvalidHeader(error.to_string()))?;
        used
    };
    check(header, frame.len() - used)?;
    Ok(used)
}

/// Decodes the payload of [`Header::Rooms`]: the keys of opened and of closed rooms.
pub(crate) fn decode_keys(opened: u32, payload: &[u8]) -> Result<(Vec<RoomKey>, Vec<RoomKey>), FrameError> {
    let (keys, rest) = payload.as_chunks::<8>();
    let key = |bytes: &[u8; 8]| RoomKey(u64::from_le_bytes(*bytes));
    match keys.split_at_checked(opened as usize).filter(|_| rest.is_empty()) {
        Some((opened, closed)) => Ok((opened.iter().map(key).collect(), closed.iter().map(key).collect())),
        None => Err(FrameError::Payload("room keys")),
    }
}

/// Encodes a whole frame of [`Header::Rooms`].
pub(crate) fn encode_rooms(
    part: RoomsPart,
    since_us: u64,
    opened: &[RoomKey],
    closed: &[RoomKey],
) -> Result<Bytes, FrameError> {
    let payload_len = (opened.len() + closed.len()) * 8;
    let mut frame = Vec::with_capacity(32 + payload_len);
    let opened_len = u32::try_from(opened.len()).unwrap_or(u32::MAX);
    encode_header(
        &Header::Rooms(RoomsHeader { part, since_us, opened: opened_len }),
        payload_len,
        &mut frame,
    )?;
    opened.iter().chain(closed).for_each(|key| frame.put_u64_le(key.0));
    Ok(frame.into())
}

/// Encodes a whole frame with a value as its payload.
pub(crate) fn encode_frame<T: Serialize>(header: &Header<'_>, value: &T) -> Result<Bytes, FrameError> {
    let payload = encode_body(value)?;
    let mut frame = Vec::with_capacity(16 + payload.len());
    encode_header(header, payload.len(), &mut frame)?;
    frame.extend_from_slice(&payload);
    Ok(frame.into())
}

/// A server in a member list. If it seems dead, this includes how long it may still be listed, in milliseconds.
pub(crate) type ListedMember = (MemberRecord, Option<u64>);

/// Encodes a value as a response payload. Fails if it exceeds 16 MiB.
pub(crate) fn encode_body<T: Serialize>(value: &T) -> Result<Bytes, FrameError> {
    let body = bincode::serde::encode_to_vec(value, BINCODE).map_err(|_| FrameError::Payload("a value"))?;
    if body.len() > MAX_BODY_BYTES {
        Err(FrameError::TooLarge { got: body.len(), limit: MAX_BODY_BYTES })
    } else {
        Ok(body.into())
    }
}

/// The encoded size of a value in a payload.
fn encoded_len<T: Serialize>(value: &T) -> usize {
    bincode::serde::encode_into_std_write(value, &mut std::io::sink(), BINCODE).unwrap_or_default()
}

/// Decodes a response payload, which must be exactly one value.
pub(crate) fn decode_body<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, FrameError> {
    // bincode counts up to 8 bytes for each byte of the body.
    let config = BINCODE.with_limit::<{ 8 * MAX_BODY_BYTES }>();
    let decoded = bincode::serde::borrow_decode_from_slice::<T, _>(body, config);
    let (value, used) = decoded.map_err(|_| FrameError::Payload("not a value"))?;
    if used == body.len() { Ok(value) } else { Err(FrameError::Payload("trailing bytes after the value")) }
}

fn check(header: &Header<'_>, payload_len: usize) -> Result<(), FrameError> {
    match header {
        Header::Broadcast(broadcast) => check_broadcast(broadcast, payload_len),
        Header::Request(request) => check_broadcast(&request.to, payload_len),
        Header::Start { first } if *first > MAX_FIRST => {
            Err(FrameError::InvalidHeader("the first sequence number exceeds the limit".into()))
        }
        Header::Hello(hello) => {
            limit("cluster name", hello.cluster.len(), 255)?;
            limit("node id", hello.node.len(), NodeId::MAX_LEN)?;
            limit("advertised address", hello.advertise.len(), 64)
        }
        _ => Ok(()),
    }
}

/// Validates the fields of a broadcast, except for list lengths, which are checked during decoding.
#[inline]
fn check_broadcast(broadcast: &BroadcastHeader<'_>, payload_len: usize) -> Result<(), FrameError> {
    limit("namespace", broadcast.ns.len(), NamespaceId::MAX_LEN)?;
    let attached: u64 = broadcast.attachments.iter().map(|len| u64::from(*len)).sum();
    if attached > payload_len as u64 {
        return Err(FrameError::Payload("attachments are longer than the payload"));
    }
    match &broadcast.trace {
        Some(trace) if !trace.is_valid() => {
            Err(FrameError::InvalidHeader("the trace context has a zero id".into()))
        }
        _ => Ok(()),
    }
}

#[inline]
fn limit(field: &'static str, got: usize, limit: usize) -> Result<(), FrameError> {
    if got > limit { Err(FrameError::Limit { field, got, limit }) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
