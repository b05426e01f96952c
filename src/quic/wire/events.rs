//! Converts between Socket.IO events, as socketioxide's parsers encode them, and frame payloads.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use smallvec::SmallVec;
use socketioxide_core::Value;
use socketioxide_core::packet::Str;
use socketioxide_core::parser::Parse;
use socketioxide_parser_common::CommonParser;
use socketioxide_parser_msgpack::MsgPackParser;

use super::{FrameError, PayloadKind};

/// The parser that the Socket.IO servers of the cluster use. All must use the same.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SocketIoParser {
    /// `socketioxide::ParserConfig::common()`, the default: JSON with binary attachments.
    #[default]
    Common,
    /// `socketioxide::ParserConfig::msgpack()`: MessagePack.
    MsgPack,
}

/// The payload of a frame and the lengths of its attachments.
pub(crate) type Payload = (Bytes, SmallVec<u32, 4>);

/// Event names reserved by the official libraries (`RESERVED_EVENTS` in socket.io-client and socket.io-parser). A client that receives such
/// an event disconnects.
const RESERVED: [&str; 6] =
    ["connect", "connect_error", "disconnect", "disconnecting", "newListener", "removeListener"];

/// The start of roomcast's own event names. A client takes such an event for the server's protocol, so an application that relays its
/// clients' events must not be able to send one.
const OWN_PREFIX: &str = "~rc";

/// The name of an event whose only argument is a packet of a custom parser.
const ENVELOPE: &str = "~rc.parser";

/// Checks that an event name is not reserved.
pub(crate) fn check_name(event: &[u8]) -> Result<(), String> {
    if event.starts_with(OWN_PREFIX.as_bytes()) {
        return Err(format!(
            "each name that begins with {OWN_PREFIX:?} is a reserved name of roomcast: use another one"
        ));
    }
    let reserved = RESERVED.iter().find(|name| name.as_bytes() == event);
    reserved.map_or(Ok(()), |name| {
        Err(format!("{name:?} is a reserved name, and clients that receive it disconnect: use another one"))
    })
}

/// Checks the name of an event that the application has encoded: see [`check_name`]. Takes a few nanoseconds.
pub(crate) fn check_emitted(kind: PayloadKind, payload: &[u8]) -> Result<(), String> {
    name_of(kind, payload).map_or(Ok(()), check_name)
}

/// Like [`check_emitted`], for an event of another server, which may be an [envelope](is_envelope).
pub(crate) fn check_encoded(kind: PayloadKind, payload: &[u8]) -> Result<(), String> {
    name_of(kind, payload).filter(|name| *name != ENVELOPE.as_bytes()).map_or(Ok(()), check_name)
}

/// Whether an event encloses a packet that only a Node.js server with the same custom parser can read.
pub(crate) fn is_envelope(kind: PayloadKind, payload: &[u8]) -> bool {
    name_of(kind, payload) == Some(ENVELOPE.as_bytes())
}

fn name_of(kind: PayloadKind, payload: &[u8]) -> Option<&[u8]> {
    match (kind, payload) {
        (PayloadKind::SocketIoText, [b'[', b'"', rest @ ..]) => rest.split(|byte| *byte == b'"').next(),
        (PayloadKind::SocketIoBytes, mut rest) => {
            rmp::decode::read_array_len(&mut rest).ok()?;
            let length = rmp::decode::read_str_len(&mut rest).ok()?;
            rest.get(..length as usize)
        }
        _ => None,
    }
}

/// Encodes an event. Fails if the name is reserved or the data cannot be encoded.
pub(crate) fn encode_event<T: Serialize + ?Sized>(
    parser: SocketIoParser,
    event: &str,
    data: &T,
) -> Result<(PayloadKind, Payload), String> {
    check_name(event.as_bytes())?;
    encode_control(parser, event, data)
}

/// Like [`encode_event`], for roomcast's own events, whose names are reserved.
pub(crate) fn encode_control<T: Serialize + ?Sized>(
    parser: SocketIoParser,
    event: &str,
    data: &T,
) -> Result<(PayloadKind, Payload), String> {
    let (kind, value) = match parser {
        SocketIoParser::Common => (PayloadKind::SocketIoText, CommonParser.encode_value(data, Some(event))),
        SocketIoParser::MsgPack => {
            (PayloadKind::SocketIoBytes, MsgPackParser.encode_value(data, Some(event)))
        }
    };
    value.map(|value| (kind, encode_value(value))).map_err(|error| error.to_string())
}

/// Converts a packet value to a payload. Text is followed by its attachments.
pub(crate) fn encode_value(value: Value) -> Payload {
    let (text, attachments) = match value {
        Value::Bytes(bytes) => return (bytes, SmallVec::new()),
        Value::Str(text, attachments) => (text, attachments.unwrap_or_default()),
    };
    if attachments.is_empty() {
        return (text.into(), SmallVec::new());
    }
    let total = attachments.iter().map(Bytes::len).sum::<usize>();
    let mut payload = BytesMut::with_capacity(text.len() + total);
    payload.extend_from_slice(text.as_bytes());
    attachments.iter().for_each(|attachment| payload.extend_from_slice(attachment));
    // A frame with a longer attachment exceeds the limit and is never sent.
    let lengths = attachments.iter().map(|a| u32::try_from(a.len()).unwrap_or(u32::MAX)).collect();
    (payload.freeze(), lengths)
}

/// Reconstructs the value that the sender's parser produced. Attachments and binary values share the memory of `payload`.
pub(crate) fn decode_value(
    kind: PayloadKind,
    attachments: &[u32],
    payload: &Bytes,
) -> Result<Value, FrameError> {
    if kind == PayloadKind::SocketIoBytes {
        return Ok(Value::Bytes(payload.clone()));
    }
    let attached = attachments.iter().map(|length| u64::from(*length)).sum::<u64>();
    let text_len = usize::try_from(attached).ok().and_then(|attached| payload.len().checked_sub(attached));
    let mut rest = payload.clone();
    let text = rest.split_to(text_len.ok_or(FrameError::Payload("attachments are longer than the payload"))?);
    let text = std::str::from_utf8(&text)
        .map_err(|_| FrameError::Payload("text is not valid UTF-8"))
        .map(Str::copy_from_slice)?;
    let attachments: VecDeque<Bytes> =
        attachments.iter().map(|length| rest.split_to(*length as usize)).collect();
    Ok(Value::Str(text, Some(attachments).filter(|attachments| !attachments.is_empty())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_names_are_detected_with_both_parsers() {
        let encoded = |parser, event: &str| match parser {
            SocketIoParser::Common => CommonParser.encode_value(&"data", Some(event)),
            SocketIoParser::MsgPack => MsgPackParser.encode_value(&"data", Some(event)),
        };
        for (parser, kind) in [
            (SocketIoParser::Common, PayloadKind::SocketIoText),
            (SocketIoParser::MsgPack, PayloadKind::SocketIoBytes),
        ] {
            let check = |event| check_encoded(kind, &encode_value(encoded(parser, event).unwrap()).0);
            for name in RESERVED {
                assert!(check(name).is_err(), "{name}");
                assert!(encode_event(parser, name, "data").unwrap_err().contains(name));
            }
            for name in [
                "~rc",
                "~rc.parser",
                "~rc.later",
                &"~rc".repeat(20),
                &"~rc".repeat(100),
                &"~rc".repeat(30_000),
            ] {
                let payload = encode_value(encoded(parser, name).unwrap()).0;
                assert!(
                    check_emitted(kind, &payload).is_err() && encode_event(parser, name, "data").is_err()
                );
                assert_eq!(check_encoded(kind, &payload).is_ok(), name == ENVELOPE);
            }
            for name in [
                "",
                "~r",
                "a~rc",
                "connected",
                "dis",
                "Connect",
                "a name of more than thirty-one bytes, connect",
            ] {
                assert_eq!(check(name), Ok(()), "{name}");
                assert!(encode_event(parser, name, "data").is_ok(), "{name}");
            }
            assert!(check_encoded(kind, b"").is_ok());
        }
    }
}
