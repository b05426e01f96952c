//! Computes header sizes without encoding (pure).
//!
//! A header with many rooms or long names is *long*. Its frame gets a block of its own, whose size is measured first.

use super::{BroadcastHeader, FrameError, FrameLimits, Header, MAX_HEADER_BYTES, MAX_ROOMS, limit};

/// The maximum number of rooms, and of excluded rooms, in a short header.
const SHORT_ROOMS: usize = 1024;
/// An upper bound for the size of a header, excluding its strings and attachment lengths.
const FIXED_BYTES: usize = 96;

/// The size of a header.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Length {
    /// An upper bound, at most [`FIXED_BYTES`] over the true size.
    pub(crate) bytes: usize,
    pub(crate) is_long: bool,
}

/// An upper bound for the size of a short header that names one room and nothing else, as most messages have. Without this fast path around
/// [`measure`], an emit takes 6 % more instructions (callgrind with `bench-worker`, 256 bytes).
#[inline]
pub(crate) fn short_bytes(to: &BroadcastHeader<'_>, limits: &FrameLimits) -> Option<usize> {
    let ([room], [], []) = (&to.rooms[..], &to.except[..], &to.attachments[..]) else { return None };
    let bytes = FIXED_BYTES + to.ns.len() + number_bytes(usize::MAX) + room.len();
    let is_short = room.len() <= limits.max_room_bytes && bytes <= MAX_HEADER_BYTES;
    (is_short && to.server.is_none() && to.socket.is_none()).then_some(bytes)
}

/// Measures the header of a broadcast, or of a request with `names`. Fails if a list has more than [`MAX_ROOMS`] entries, which no server
/// can read.
pub(crate) fn measure(
    to: &BroadcastHeader<'_>,
    names: &[&str],
    limits: &FrameLimits,
) -> Result<Length, FrameError> {
    let mut bytes = FIXED_BYTES + to.ns.len();
    let (lists, mut is_long) =
        ([("rooms", &to.rooms[..]), ("excepted rooms", &to.except), ("names", names)], false);
    for (field, list) in lists {
        limit(field, list.len(), MAX_ROOMS)?;
        is_long |= list.len() > SHORT_ROOMS;
        for name in list {
            is_long |= name.len() > limits.max_room_bytes;
            bytes += number_bytes(name.len()) + name.len();
        }
    }
    limit("attachments", to.attachments.len(), MAX_ROOMS)?;
    bytes += to.attachments.iter().map(|len| number_bytes(*len as usize)).sum::<usize>();
    bytes += [to.server, to.socket].iter().flatten().map(|name| name.len()).sum::<usize>();
    Ok(Length { bytes, is_long: is_long || bytes > MAX_HEADER_BYTES })
}

/// The size of a varint-encoded length.
fn number_bytes(number: usize) -> usize {
    match number {
        0..251 => 1,
        251..0x1_0000 => 3,
        _ => 5,
    }
}

/// Whether a header is long. Fails as [`measure`].
#[inline]
pub(crate) fn is_long(header: &Header<'_>, limits: &FrameLimits) -> Result<bool, FrameError> {
    let (to, names) = match header {
        Header::Broadcast(to) if short_bytes(to, limits).is_some() => return Ok(false),
        Header::Broadcast(to) => (to, &[][..]),
        Header::Request(request) => (&request.to, &request.names[..]),
        _ => return Ok(false),
    };
    Ok(measure(to, names, limits)?.is_long)
}
