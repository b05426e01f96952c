//! Decodes data from other servers the way the adapter does, for `crate::fuzz`.

use bytes::Bytes;
use socketioxide::AckError;
use socketioxide_core::Value;

use super::acks::read;
use super::serve::selected;
use crate::quic::wire::events::decode_value;
use crate::quic::wire::{BroadcastHeader, PayloadKind};

const PARSERS: [PayloadKind; 2] = [PayloadKind::SocketIoText, PayloadKind::SocketIoBytes];

/// Decodes the selection and payload of a broadcast or request.
pub(crate) fn delivery(header: &BroadcastHeader<'_>, payload: &Bytes) {
    let _ = selected(header);
    for kind in PARSERS {
        let length = match decode_value(kind, &header.attachments, payload) {
            Ok(Value::Str(text, attachments)) => {
                text.len() + attachments.iter().flatten().map(Bytes::len).sum::<usize>()
            }
            Ok(Value::Bytes(bytes)) => bytes.len(),
            Err(_) => continue,
        };
        assert_eq!(length, payload.len());
    }
}

/// Decodes a socket's acknowledgement. Returns whether it is valid.
pub(crate) fn acknowledgement(body: &Bytes) -> bool {
    PARSERS.into_iter().any(|kind| read::<AckError>(body, kind).is_ok())
}
