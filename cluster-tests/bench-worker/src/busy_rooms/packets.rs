//! The Socket.IO packets of a message. Its body is a stamp, followed by filler that compresses like JSON.

use super::{Plan, Variant};
use crate::Outcome;
use crate::client::Pool;

const BODY_BYTES: usize = 216;
/// A stamp has one character for the author, and four bits of the number in each of the others.
const STAMP_BYTES: usize = 9;
/// The character for 0. JSON escapes none of the 44 from here on.
const ZERO: u8 = b'0';

/// Identifies a message.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Stamp {
    /// The index of a member in its room.
    pub(super) author: usize,
    /// Counts the messages of all authors and steps.
    pub(super) number: u32,
}

/// Queues the packets that make a client's server emit this message to a room.
pub(super) fn send(stamp: Stamp, room: usize, plan: &Plan, pool: &mut Pool, client: usize) {
    let body = body(stamp);
    if plan.variant == Variant::Binary {
        let packet = format!(r#"451-["share-bytes","room-{room}",{{"_placeholder":true,"num":0}}]"#);
        pool.send(client, packet.as_bytes());
        pool.send_attachment(client, &body);
    } else {
        let event = match plan.variant {
            Variant::ToOthers => "say",
            _ if plan.is_ordered => "share",
            _ => "share-unordered",
        };
        let head = format!(r#"42["{event}","room-{room}",""#);
        pool.send(client, &[head.as_bytes(), &body, br#""]"#].concat());
    }
}

#[inline]
pub(super) fn stamp(body: &[u8]) -> Outcome<Stamp> {
    if body.len() != BODY_BYTES {
        return Err(format!("a message has {} bytes, expected {BODY_BYTES}", body.len()).into());
    }
    let number = body[1..STAMP_BYTES].iter().fold(0, |number, digit| number << 4 | u32::from(digit & 0x0f));
    Ok(Stamp { author: body[0].wrapping_sub(ZERO).into(), number })
}

fn body(stamp: Stamp) -> Vec<u8> {
    let mut body = Vec::with_capacity(BODY_BYTES);
    body.push(ZERO + stamp.author as u8);
    body.extend((0..STAMP_BYTES - 1).rev().map(|digit| ZERO + (stamp.number >> (4 * digit) & 0x0f) as u8));
    crate::payload::write(stamp.number.into(), BODY_BYTES - STAMP_BYTES, &mut body);
    // The body is sent as a JSON string.
    body.into_iter().map(|byte| if byte == b'"' { b'\'' } else { byte }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_survives_json() {
        let sent = Stamp { author: 29, number: 0xfedc_0123 };
        let text = serde_json::to_string(str::from_utf8(&body(sent)).unwrap()).unwrap();
        assert_eq!(stamp(text.trim_matches('"').as_bytes()).unwrap(), sent);
    }
}
