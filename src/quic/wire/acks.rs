//! Socket acknowledgements: the responses to [`Op::Deliver`](super::Op::Deliver). Socketioxide's own types are never serialized here, so
//! that upgrading it cannot change the wire format.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use socketioxide_core::{Sid, Value};

use super::{FrameError, decode_body, encode_body};

/// The acknowledgement of one socket, or the reason why there is none.
pub(crate) type SocketAck = (Sid, Result<Value, NoAck>);

/// Why a socket has not acknowledged a message. The names are those of `socketioxide::AckError`. The variant index is on the wire, also in
/// [`NotSent`].
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum NoAck {
    Decode(String),
    Timeout,
    Socket(NotSent),
}

/// Why a message could not be sent to a socket.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum NotSent {
    InternalChannelFull,
    Closed,
}

/// A value preceded by its kind: [`TEXT`] with its attachments, or [`BINARY`].
type Body = (u8, Bytes, Option<VecDeque<Bytes>>);
const TEXT: u8 = 0;
const BINARY: u8 = 1;

/// Encodes an acknowledgement.
pub(crate) fn encode_ack((socket, ack): SocketAck) -> Result<Bytes, FrameError> {
    let body = ack.map(|value| match value {
        Value::Str(text, attachments) => (TEXT, text.into(), attachments),
        Value::Bytes(bytes) => (BINARY, bytes, None),
    });
    encode_body::<(&str, Result<Body, NoAck>)>(&(socket.as_str(), body))
}

/// Decodes an acknowledgement.
pub(crate) fn decode_ack(bytes: &[u8]) -> Result<SocketAck, FrameError> {
    let (socket, body) = decode_body::<(&str, Result<Body, NoAck>)>(bytes)?;
    let socket = socket.parse().map_err(|_| FrameError::Payload("invalid socket id"))?;
    let ack = match body {
        Ok((TEXT, text, attachments)) => {
            let text =
                String::from_utf8(text.into()).map_err(|_| FrameError::Payload("text is not valid UTF-8"))?;
            Ok(Value::Str(text.into(), attachments))
        }
        Ok((BINARY, bytes, None)) => Ok(Value::Bytes(bytes)),
        Ok(_) => return Err(FrameError::Payload("unknown acknowledgement kind")),
        Err(reason) => Err(reason),
    };
    Ok((socket, ack))
}
