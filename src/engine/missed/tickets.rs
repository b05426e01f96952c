//! Tickets of clients for rooms (pure).
//!
//! A client says itself what it has seen, so it could ask for what was said before it was ever in a room. A ticket says since when it may read:
//! the run of a server, 6 bytes, and a time on the clock of this run, 8 bytes, as base64url. A checksum of 10 bytes covers both and the
//! name of the room. It is HMAC-SHA256 with a key of the cluster, so clients cannot make tickets.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64URL;
use ring::hmac;
use subtle::ConstantTimeEq;

use crate::ids::RunId;

const SUM_BYTES: usize = 10;
const TIME_BYTES: usize = 8;

/// Makes a ticket. None without a key.
pub(super) fn make(
    keys: &[hmac::Key],
    run: RunId,
    since_us: i64,
    ns: &str,
    room: Option<&str>,
) -> Option<String> {
    let mut ticket = [&run.0[..], &since_us.to_be_bytes()].concat();
    let sum = sum(keys.first()?, &ticket, ns, room);
    ticket.extend_from_slice(&sum.as_ref()[..SUM_BYTES]);
    Some(BASE64URL.encode(ticket))
}

/// Reads a ticket. None if no server of the cluster has made it for this room.
pub(super) fn read(keys: &[hmac::Key], ticket: &str, ns: &str, room: Option<&str>) -> Option<(RunId, i64)> {
    let ticket = BASE64URL.decode(ticket).ok()?;
    let (run, rest) = ticket.split_first_chunk::<{ RunId::BYTES }>()?;
    let (since_us, sum_of_it) = rest.split_first_chunk::<TIME_BYTES>()?;
    let signed = &ticket[..RunId::BYTES + TIME_BYTES];
    let is_valid = |key| sum(key, signed, ns, room).as_ref()[..SUM_BYTES].ct_eq(sum_of_it).into();
    keys.iter().any(is_valid).then(|| (RunId(*run), i64::from_be_bytes(*since_us)))
}

fn sum(key: &hmac::Key, ticket: &[u8], ns: &str, room: Option<&str>) -> hmac::Tag {
    // The same keys make the checksums of session ids, which have no zero bytes.
    let mut text = [b"\0ticket\0", ticket, ns.as_bytes(), &[0, room.is_some().into()]].concat();
    text.extend_from_slice(room.unwrap_or_default().as_bytes());
    hmac::sign(key, &text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::cases;

    #[test]
    fn a_ticket_is_for_one_room_and_cannot_be_changed() {
        let key = |text: &str| hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes());
        let (keys, run) = ([key("new"), key("old")], RunId([7; 6]));
        let ticket = make(&keys, run, -5, "/", Some("a")).unwrap();
        assert_eq!(read(&keys, &ticket, "/", Some("a")), Some((run, -5)));
        assert_eq!(read(&keys[1..], &ticket, "/", Some("a")), None);
        let old = make(&keys[1..], run, i64::MAX, "/", None).unwrap();
        assert_eq!(read(&keys, &old, "/", None), Some((run, i64::MAX)));
        for (ns, room) in
            [("/", Some("b")), ("/", None), ("/", Some("")), ("/a", Some("a")), ("/chat", Some("a"))]
        {
            assert_eq!(read(&keys, &ticket, ns, room), None);
        }
        cases(300, |u| {
            let mut bytes = BASE64URL.decode(&ticket).unwrap();
            let place = u.choose_index(bytes.len())?;
            bytes[place] ^= u.int_in_range(1..=255)?;
            assert_eq!(read(&keys, &BASE64URL.encode(bytes), "/", Some("a")), None);
            let nonsense: String = u.arbitrary()?;
            assert_eq!(read(&keys, &nonsense, "/", Some("a")), None);
            Ok(())
        });
        assert_eq!(make(&[], run, 0, "/", None), None);
    }
}
