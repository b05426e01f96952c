//! Offsets, and the three forms of an encoded event that carry one (pure).
//!
//! | form | who gets it |
//! |---|---|
//! | `[event, ...args]` | clients without replay, and the log |
//! | `[event, ...args, {"~": OFFSET}]` | other servers |
//! | `["~rc", OFFSET, event, ...args]` | clients with replay |
//!
//! User data can imitate the second form, so only a flag in the frame tells it from the first.

use std::fmt::{self, Write};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64URL;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use socketioxide_core::Value;

use super::clock::{FIRST_STAMP, Stamp};
use crate::base::ids::InstanceId;
use crate::quic::wire::PayloadKind;
use crate::quic::wire::events::decode_value;

/// The event name that the client protocol reserves.
pub(crate) const RESERVED_EVENT: &str = "~rc";
/// The most bytes that an offset adds to an event between servers.
pub(crate) const OFFSET_BYTES: usize = 40;
/// The characters of an origin.
const ORIGIN_CHARS: usize = 8;
/// The most characters of an offset: the origin, a dot and 20 digits. MessagePack has a short form for up to 31.
const MAX_CHARS: usize = ORIGIN_CHARS + 1 + 20;
const TEXT_START: &[u8] = b",{\"~\":\"";
const TEXT_END: &[u8] = b"\"}]";
/// A MessagePack map with one entry, whose key is `~`.
const BYTES_START: [u8; 3] = [0x81, 0xa1, b'~'];

/// Identifies a logged message, written `ORIGIN.NUMBER`. The numbers of an origin increase. Only those of an emitter are consecutive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Offset {
    pub(crate) origin: InstanceId,
    pub(crate) number: u64,
}

impl Offset {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (origin, number) = text.split_once('.')?;
        Some(Self { origin: parse_origin(origin)?, number: number.parse().ok()? })
    }

    /// The number, if it is a stamp of the logical clock. Only then does a client's position say anything about the message.
    pub(super) fn stamp(self) -> Option<Stamp> {
        (self.number >= FIRST_STAMP).then_some(Stamp(self.number))
    }
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut origin = [0; ORIGIN_CHARS];
        BASE64URL.encode_slice(self.origin.0, &mut origin).map_err(|_| fmt::Error)?;
        write!(f, "{}.{}", str::from_utf8(&origin).map_err(|_| fmt::Error)?, self.number)
    }
}

pub(crate) fn origin_name(origin: InstanceId) -> String {
    BASE64URL.encode(origin.0)
}

pub(crate) fn parse_origin(name: &str) -> Option<InstanceId> {
    let mut bytes = [0; InstanceId::BYTES];
    (BASE64URL.decode_slice(name, &mut bytes) == Ok(InstanceId::BYTES)).then_some(InstanceId(bytes))
}

/// An encoded Socket.IO event, followed by its attachments. The methods return `None` if it is not a list with a name.
#[derive(Clone, Copy)]
pub(crate) struct Encoded<'a> {
    pub(crate) kind: PayloadKind,
    pub(crate) attachments: &'a [u32],
    pub(crate) payload: &'a [u8],
}

impl<'a> Encoded<'a> {
    /// The event with an offset as its last argument.
    pub(crate) fn with_trailer(self, offset: Offset) -> Option<Bytes> {
        let ((event, attached), text) = (self.split()?, offset.to_string());
        let parts: &[&[u8]] = if self.kind == PayloadKind::SocketIoText {
            let body = event.strip_suffix(b"]").filter(|body| body.len() > 1)?;
            &[body, TEXT_START, text.as_bytes(), TEXT_END, attached]
        } else {
            let (len, items) = read_list(event)?;
            &[&list_header(len.checked_add(1)?), items, &BYTES_START, &text_header(&text), text.as_bytes()]
        };
        Some(parts.concat().into())
    }

    /// The event inside the reserved one.
    pub(crate) fn wrapped(self, offset: Offset) -> Option<Bytes> {
        let name = RESERVED_EVENT.as_bytes();
        let mut text = String::with_capacity(MAX_CHARS);
        write!(text, "{offset}").ok()?;
        let parts: &[&[u8]] = if self.kind == PayloadKind::SocketIoText {
            &[b"[\"", name, b"\",\"", text.as_bytes(), b"\",", self.payload.strip_prefix(b"[")?]
        } else {
            let (len, items) = read_list(self.payload)?;
            &[
                &list_header(len.checked_add(2)?),
                &text_header(RESERVED_EVENT),
                name,
                &text_header(&text),
                text.as_bytes(),
                items,
            ]
        };
        Some(parts.concat().into())
    }

    /// Removes the last argument, if it looks like an offset. Returns the offset, and a copy of the rest.
    pub(crate) fn without_trailer(self) -> Option<(Offset, Bytes)> {
        let ((offset, before), (_, attached)) = (self.trailer()?, self.split()?);
        let parts: &[&[u8]] = if self.kind == PayloadKind::SocketIoText {
            &[before, b"]", attached]
        } else {
            let (len, items) = read_list(before).filter(|(len, _)| *len > 1)?;
            &[&list_header(len - 1), items]
        };
        Some((offset, parts.concat().into()))
    }

    /// The value of a packet for another `payload` with the same attachments.
    pub(crate) fn value_of(self, payload: &Bytes) -> Option<Value> {
        decode_value(self.kind, self.attachments, payload).ok()
    }

    /// The offset in the last argument, and the bytes before that argument.
    fn trailer(self) -> Option<(Offset, &'a [u8])> {
        let (event, _) = self.split()?;
        let (before, text) = if self.kind == PayloadKind::SocketIoText {
            let event = event.strip_suffix(TEXT_END)?;
            let len = event.iter().rev().take(MAX_CHARS + 1).position(|byte| *byte == b'"')?;
            let (before, text) = event.split_at(event.len() - len);
            (before.strip_suffix(TEXT_START)?, text)
        } else {
            (ORIGIN_CHARS + 2..=MAX_CHARS).find_map(|len| {
                let (before, text) = event.split_at(event.len().checked_sub(len)?);
                Some((before.strip_suffix(&[0xa0 | len as u8])?.strip_suffix(&BYTES_START)?, text))
            })?
        };
        Some((Offset::parse(str::from_utf8(text).ok()?)?, before))
    }

    /// The event and its attachments.
    fn split(self) -> Option<(&'a [u8], &'a [u8])> {
        let attached =
            self.attachments.iter().try_fold(0_usize, |sum, len| sum.checked_add(*len as usize))?;
        let at = self.payload.len().checked_sub(attached).filter(|_| self.kind != PayloadKind::Native)?;
        Some(self.payload.split_at(at))
    }
}

/// The length and the items of a MessagePack list that is not empty.
fn read_list(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let mut items = bytes;
    let len = rmp::decode::read_array_len(&mut items).ok().filter(|len| *len > 0)?;
    Some((len, items))
}

fn list_header(len: u32) -> Vec<u8> {
    let mut header = rmp::encode::ByteBuf::new();
    let Ok(_) = rmp::encode::write_array_len(&mut header, len);
    header.into_vec()
}

/// For a text of at most 31 bytes.
fn text_header(text: &str) -> [u8; 1] {
    [0xa0 | text.len() as u8]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    const OFFSET: Offset = Offset { origin: InstanceId([0; 6]), number: 2 };
    const KINDS: [PayloadKind; 2] = [PayloadKind::SocketIoText, PayloadKind::SocketIoBytes];

    fn encode(kind: PayloadKind, event: &[Json]) -> Bytes {
        if kind == PayloadKind::SocketIoText {
            return serde_json::to_vec(event).unwrap().into();
        }
        let mut bytes = Vec::new();
        rmpv::encode::write_value(&mut bytes, &rmpv::ext::to_value(event).unwrap()).unwrap();
        bytes.into()
    }

    fn encoded(kind: PayloadKind, payload: &[u8]) -> Encoded<'_> {
        Encoded { kind, attachments: &[], payload }
    }

    #[test]
    fn each_form_matches_the_parser_output() {
        for (length, number) in [(1, 0), (2, 7), (14, 77), (15, u64::MAX), (16, 1), (300, 1), (65_535, 1)] {
            let offset = Offset { origin: InstanceId([0, 1, 2, 250, 251, 252]), number };
            let event: Vec<Json> = vec!["{\"~\":\"AAAAAAAA.1\"}".into(); length];
            for kind in KINDS {
                let plain = encode(kind, &event);
                assert_eq!(encoded(kind, &plain).without_trailer(), None);
                let trailing = encoded(kind, &plain).with_trailer(offset).unwrap();
                assert_eq!(
                    trailing,
                    encode(kind, &[&event[..], &[json!({ "~": offset.to_string() })]].concat())
                );
                assert!(trailing.len() <= plain.len() + OFFSET_BYTES);
                assert_eq!(encoded(kind, &trailing).without_trailer(), Some((offset, plain.clone())));
                let wrapped = [&[json!("~rc"), json!(offset.to_string())], &event[..]].concat();
                assert_eq!(encoded(kind, &plain).wrapped(offset).unwrap(), encode(kind, &wrapped));
            }
        }
    }

    #[test]
    fn attachments_stay_behind_the_event() {
        let event = Encoded { kind: PayloadKind::SocketIoText, attachments: &[1, 2], payload: b"[\"a\"]]xy" };
        let trailing = event.with_trailer(OFFSET).unwrap();
        assert_eq!(&trailing[..], b"[\"a\",{\"~\":\"AAAAAAAA.2\"}]]xy");
        assert_eq!(Encoded { payload: &trailing, ..event }.without_trailer().unwrap().1, event.payload);
    }

    #[test]
    fn a_trailer_shields_data_that_looks_like_an_offset() {
        for kind in KINDS {
            for text in ["", "AAAAAAAA.1"] {
                let plain = encode(kind, &[json!("event"), json!({ "~": text })]);
                let escaped = encoded(kind, &plain).with_trailer(OFFSET).unwrap();
                assert_eq!(encoded(kind, &escaped).without_trailer(), Some((OFFSET, plain)));
            }
            for last in [json!({ "~": "text" }), json!({ "~": "" }), json!("AAAAAAAA.1")] {
                assert_eq!(encoded(kind, &encode(kind, &[json!("event"), last])).without_trailer(), None);
            }
            assert_eq!(encoded(kind, &encode(kind, &[])).with_trailer(OFFSET), None);
        }
    }
}
