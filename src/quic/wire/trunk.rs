//! The records on a [trunk](crate::quic::trunk) (pure). They follow each other without a length prefix.

use bincode::error::DecodeError;
use serde::{Deserialize, Serialize};

use super::BINCODE;

/// The limit for the payload of a record.
pub(crate) const PIECE_BYTES: usize = 16 << 10;
/// The initial and the highest credit of a channel, in each direction. A channel carries at most this much per round trip.
pub(crate) const WINDOW_BYTES: usize = 256 << 10;
/// The limit for the history. A message that has left the history has to cross the network again.
pub(crate) const HISTORY_BYTES: usize = 2 << 20;

/// The dialer numbers its channels from 0, and never reuses a number.
pub(crate) type ChannelId = u64;

/// The order of the variants is on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Record {
    /// The dialer opens the next channel.
    Open,
    /// The payload is data of this channel.
    Data { channel: ChannelId, bytes: usize },
    /// The payload is appended to the history.
    Store { bytes: usize },
    /// A part of the history is data of this channel. It begins `distance` bytes before the history's end.
    Copy { channel: ChannelId, distance: usize, bytes: usize },
    /// The history loses its oldest bytes.
    Trim { bytes: usize },
    /// The sender has passed on this much of the channel's data.
    Credit { channel: ChannelId, bytes: usize },
    /// The sender's data is complete.
    End { channel: ChannelId },
    /// The sender has forgotten the channel.
    Close { channel: ChannelId, is_refused: bool },
}

/// The other server has broken the protocol. The trunk cannot be used any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Violation(pub(crate) &'static str);

impl Record {
    /// Appends the record, without its payload.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        bincode::serde::encode_into_std_write(self, out, BINCODE).expect("a vector takes any record");
    }

    /// Takes a record and its payload from the front of `input`, unless they are incomplete.
    pub(crate) fn decode<'a>(input: &mut &'a [u8]) -> Result<Option<(Self, &'a [u8])>, Violation> {
        let (record, used) = match bincode::serde::decode_from_slice(input, BINCODE) {
            Ok(decoded) => decoded,
            Err(DecodeError::UnexpectedEnd { .. }) => return Ok(None),
            Err(_) => return Err(Violation("an unknown record")),
        };
        let length = if let Self::Data { bytes, .. } | Self::Store { bytes } = record { bytes } else { 0 };
        if length > PIECE_BYTES {
            return Err(Violation("a record is too long"));
        }
        let Some((payload, rest)) = input[used..].split_at_checked(length) else { return Ok(None) };
        *input = rest;
        Ok(Some((record, payload)))
    }
}
