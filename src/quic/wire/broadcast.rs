//! A hand-written codec for broadcast headers, which produces the same bytes as bincode. It raises the throughput of small messages by a
//! factor of about 1.15 (`cargo bench -p roomcast-testing --bench server_to_server -- --systems roomcast --case 256`, with and without).

use super::{BroadcastHeader, MAX_ROOMS, PayloadKind};
use crate::base::trace::TraceContext;

/// The variant index of [`Header::Broadcast`](super::Header::Broadcast), which is the first byte of the header.
pub(super) const INDEX: u8 = 6;

/// Appends a header.
pub(super) fn write(header: &BroadcastHeader<'_>, out: &mut Vec<u8>) {
    out.push(INDEX);
    text(header.ns, out);
    out.extend_from_slice(&[header.kind as u8, header.flags]);
    for names in [&header.rooms, &header.except] {
        number(names.len(), out);
        names.iter().for_each(|name| text(name, out));
    }
    for name in [header.server, header.socket] {
        out.push(name.is_some().into());
        name.into_iter().for_each(|name| text(name, out));
    }
    number(header.attachments.len(), out);
    header.attachments.iter().for_each(|length| number(*length as usize, out));
    out.push(header.trace.is_some().into());
    if let Some(trace) = header.trace {
        out.extend_from_slice(&trace.trace_id());
        out.extend_from_slice(&trace.span_id());
        out.push(trace.flags());
    }
}

#[inline]
fn text(text: &str, out: &mut Vec<u8>) {
    number(text.len(), out);
    out.extend_from_slice(text.as_bytes());
}

/// Appends a length.
#[inline]
fn number(number: usize, out: &mut Vec<u8>) {
    if number < 251 { out.push(number as u8) } else { large_number(number, out) }
}

/// A length over 4 GiB is truncated, but such a frame exceeds the limits and is never sent.
#[cold]
fn large_number(number: usize, out: &mut Vec<u8>) {
    if let Ok(number) = u16::try_from(number) {
        out.push(251);
        out.extend_from_slice(&number.to_le_bytes());
    } else {
        out.push(252);
        out.extend_from_slice(&(number as u32).to_le_bytes());
    }
}

/// Decodes a header that begins with [`INDEX`] into an empty `header`. Returns its encoded length, or `None` if it is invalid.
#[inline]
pub(super) fn read<'a>(frame: &'a [u8], header: &mut BroadcastHeader<'a>) -> Option<usize> {
    let mut rest = Reader(frame.get(1..)?);
    header.ns = rest.text()?;
    header.kind = match rest.byte()? {
        0 => PayloadKind::Native,
        1 => PayloadKind::SocketIoText,
        2 => PayloadKind::SocketIoBytes,
        _ => return None,
    };
    header.flags = rest.byte()?;
    for names in [&mut header.rooms, &mut header.except] {
        for _ in 0..rest.length()? {
            names.push(rest.text()?);
        }
    }
    for name in [&mut header.server, &mut header.socket] {
        if rest.is_set()? {
            *name = Some(rest.text()?);
        }
    }
    for _ in 0..rest.length()? {
        header.attachments.push(rest.number()?);
    }
    if rest.is_set()? {
        header.trace = Some(TraceContext::new(*rest.chunk()?, *rest.chunk()?, rest.byte()?).ok()?);
    }
    Some(frame.len() - rest.0.len())
}

/// The unread bytes.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn byte(&mut self) -> Option<u8> {
        self.chunk::<1>().map(|[byte]| *byte)
    }

    fn chunk<const N: usize>(&mut self) -> Option<&'a [u8; N]> {
        let (chunk, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(chunk)
    }

    /// Reads a varint below 2^32. No field of a broadcast header is larger.
    fn number(&mut self) -> Option<u32> {
        match self.byte()? {
            251 => self.chunk().map(|bytes| u16::from_le_bytes(*bytes).into()),
            252 => self.chunk().map(|bytes| u32::from_le_bytes(*bytes)),
            253.. => None,
            small => Some(small.into()),
        }
    }

    /// Reads the length of a list.
    fn length(&mut self) -> Option<u32> {
        self.number().filter(|length| *length as usize <= MAX_ROOMS)
    }

    #[inline]
    fn text(&mut self) -> Option<&'a str> {
        let len = self.number()?;
        let (text, rest) = self.0.split_at_checked(len as usize)?;
        self.0 = rest;
        std::str::from_utf8(text).ok()
    }

    /// Whether an optional field follows.
    fn is_set(&mut self) -> Option<bool> {
        match self.byte()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }
}
