//! Tickets: signed statements that a client has been a member of a room since some time (pure).
//!
//! A client chooses its own cursor, so only the ticket keeps it from reading messages from before it joined. A ticket is base64url of the
//! issuing server (6 bytes), the time (8 bytes) and a tag (10 bytes). The tag is HMAC-SHA256 with a key of the cluster, and also covers the
//! namespace, the room and the kind of the time.
//!
//! No server stores tickets, so none can be revoked. A client that is removed from a room still has its ticket if it was offline, or if it
//! ignores the notice. Only the application's `since` then limits a later replay.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64URL;
use ring::hmac;
use subtle::ConstantTimeEq;

use crate::base::ids::InstanceId;
use crate::engine::replay::clock::Stamp;

const TAG_BYTES: usize = 10;
const SIGNED_BYTES: usize = InstanceId::BYTES + 8;
/// The issuer of a ticket that is marked for an unreported gap. No server trusts it, so its replay has the verdict "lost".
pub(crate) const MARKED: InstanceId = InstanceId([0; InstanceId::BYTES]);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ticket {
    pub(crate) issuer: InstanceId,
    pub(crate) since: Since,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Since {
    Stamp(Stamp),
    /// Microseconds on the monotonic clock of the issuer. 0.2.0 servers read only this kind.
    IssuerClock(i64),
}

impl Ticket {
    /// Signs the ticket with the first key. Without a key, the ticket is invalid.
    pub(crate) fn sign(self, keys: &[hmac::Key], ns: &str, room: Option<&str>) -> String {
        let Some(key) = keys.first() else { return String::new() };
        BASE64URL.encode([&self.signed()[..], &self.tag(key, ns, room).as_ref()[..TAG_BYTES]].concat())
    }

    /// `None` if no server of the cluster has made the ticket for this room.
    pub(crate) fn read(keys: &[hmac::Key], text: &str, ns: &str, room: Option<&str>) -> Option<Self> {
        let bytes: [u8; SIGNED_BYTES + TAG_BYTES] = BASE64URL.decode(text).ok()?.try_into().ok()?;
        let (issuer, rest) = bytes.split_first_chunk()?;
        let (time, tag) = rest.split_first_chunk()?;
        let kinds =
            [Since::Stamp(Stamp(u64::from_be_bytes(*time))), Since::IssuerClock(i64::from_be_bytes(*time))];
        let mut tickets = kinds.into_iter().map(|since| Self { issuer: InstanceId(*issuer), since });
        tickets.find(|ticket| {
            keys.iter().any(|key| ticket.tag(key, ns, room).as_ref()[..TAG_BYTES].ct_eq(tag).into())
        })
    }

    /// The server that a well-formed ticket names. Nothing proves that it has made the ticket.
    pub(super) fn claimed_issuer(text: &str) -> Option<InstanceId> {
        let bytes: [u8; SIGNED_BYTES + TAG_BYTES] = BASE64URL.decode(text).ok()?.try_into().ok()?;
        bytes.first_chunk().copied().map(InstanceId)
    }

    fn signed(self) -> Vec<u8> {
        let time = match self.since {
            Since::Stamp(stamp) => stamp.0.to_be_bytes(),
            Since::IssuerClock(time_us) => time_us.to_be_bytes(),
        };
        [&self.issuer.0[..], &time].concat()
    }

    fn tag(self, key: &hmac::Key, ns: &str, room: Option<&str>) -> hmac::Tag {
        // The same keys make the checksums of session ids, which have no zero bytes.
        let kind: &[u8] = if matches!(self.since, Since::Stamp(_)) { b"\0member\0" } else { b"\0ticket\0" };
        let name = room.unwrap_or_default().as_bytes();
        hmac::sign(key, &[kind, &self.signed(), ns.as_bytes(), &[0, room.is_some().into()], name].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::cases;

    #[test]
    fn a_ticket_is_for_one_room_and_cannot_be_changed() {
        let keys = ["new", "old"].map(|text| hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes()));
        for since in [Since::Stamp(Stamp(5)), Since::IssuerClock(-5)] {
            let ticket = Ticket { issuer: InstanceId([7; 6]), since };
            let text = ticket.sign(&keys, "/", Some("a"));
            assert_eq!(Ticket::read(&keys, &text, "/", Some("a")), Some(ticket));
            assert_eq!(Ticket::read(&keys[1..], &text, "/", Some("a")), None);
            assert_eq!(Ticket::read(&keys, &ticket.sign(&keys[1..], "/", None), "/", None), Some(ticket));
            for (ns, room) in [("/", Some("b")), ("/", None), ("/", Some("")), ("/a", Some("a"))] {
                assert_eq!(Ticket::read(&keys, &text, ns, room), None);
            }
            cases(150, |u| {
                let mut bytes = BASE64URL.decode(&text).unwrap();
                let index = u.choose_index(bytes.len())?;
                bytes[index] ^= u.int_in_range(1..=255)?;
                assert_eq!(Ticket::read(&keys, &BASE64URL.encode(bytes), "/", Some("a")), None);
                assert_eq!(Ticket::read(&keys, u.arbitrary()?, "/", Some("a")), None);
                Ok(())
            });
            assert_eq!(Ticket::read(&[], &ticket.sign(&[], "/", None), "/", None), None);
        }
    }
}
