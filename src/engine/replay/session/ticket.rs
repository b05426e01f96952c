//! Tickets: signed statements that a client has been a member of a room since some time (pure).
//!
//! A client chooses its own cursor, so only the ticket keeps it from reading messages from before it joined. No server stores tickets: a
//! [removal](crate::engine::replay::removals) finds them by their [`Standing`].
//!
//! A ticket is base64url of a body and a tag (10 bytes). The tag is HMAC-SHA256 with a key of the cluster, and also covers the namespace and
//! the room. The body begins with the issuing server (6 bytes).
//!
//! Clusters with one secret have the same key, so only the issuer ties a ticket to its cluster: see [`rights`](super::rights).

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64URL;
use ring::hmac;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

use crate::base::ids::InstanceId;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::room_id::{Digest, RoomId};
use crate::quic::wire::{decode_body, encode_body};

const TAG_BYTES: usize = 10;
/// No body is shorter.
const MIN_BODY_BYTES: usize = InstanceId::BYTES + 8;
/// The issuer of a ticket that is marked for an unreported gap. No server trusts it, so its replay has the verdict "lost".
pub(crate) const MARKED: InstanceId = InstanceId([0; InstanceId::BYTES]);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ticket {
    pub(crate) issuer: InstanceId,
    pub(crate) since: Stamp,
}

/// The client and the connection to which a ticket was issued.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Standing {
    /// Derived from the client's first socket id. All its tickets have the same.
    pub(crate) client: [u8; 6],
    /// Counts the client's connections.
    pub(crate) generation: u32,
    /// No removal up to this stamp has ended the membership.
    pub(crate) issued: Stamp,
}

/// What [excludes](super::exclusion) a client from messages, apart from the rooms for which it has tickets. Its ticket for the namespace has it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Past {
    /// The rooms of its last socket ids, oldest first.
    pub(crate) ids: Vec<Digest>,
    /// Before this stamp, it may have had other ids.
    pub(crate) ids_from: Stamp,
    /// The rooms that it has left while it lacked messages.
    pub(crate) left: Vec<Membership>,
    /// Before this stamp, it may have left other rooms.
    pub(crate) left_from: Stamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Membership {
    pub(crate) room: RoomId,
    pub(crate) since: Stamp,
    pub(crate) until: Stamp,
}

/// A ticket with a [`Standing`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Body {
    issuer: InstanceId,
    since: Stamp,
    client: [u8; 6],
    generation: u32,
    /// [`Standing::issued`] relative to `since`, which is shorter.
    age_us: i64,
    pub(super) past: Option<Past>,
}

/// The keys for [`MARKED`] tickets. These name no server, so their keys have to tie them to the cluster.
pub(crate) fn mark_keys(keys: &[hmac::Key], cluster: &str) -> Vec<hmac::Key> {
    let label = [b"\0marked\0", cluster.as_bytes()].concat();
    keys.iter().map(|key| hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(key, &label).as_ref())).collect()
}

impl Standing {
    /// The subject of the removals of this client.
    pub(crate) fn subject(self) -> Digest {
        let mut subject = Digest::default();
        subject.0[..self.client.len()].copy_from_slice(&self.client);
        subject
    }
}

impl Past {
    pub(super) const MAX_IDS: usize = 8;
    pub(super) const MAX_LEFT: usize = 16;
}

impl Body {
    pub(crate) fn new(issuer: InstanceId, since: Stamp, standing: Standing, past: Option<Past>) -> Self {
        let Standing { client, generation, issued } = standing;
        Self { issuer, since, client, generation, age_us: issued.on_clock(since.as_epoch()), past }
    }

    pub(super) fn ticket(&self) -> Ticket {
        Ticket { issuer: self.issuer, since: self.since }
    }

    pub(super) fn standing(&self) -> Standing {
        let Self { client, generation, since, age_us, .. } = *self;
        Standing { client, generation, issued: Stamp::of_clock(age_us, since.as_epoch()) }
    }

    /// Signs the ticket with the first key. Without a key, the ticket is invalid.
    pub(crate) fn sign(&self, keys: &[hmac::Key], room: Digest) -> String {
        let (Some(key), Ok(body)) = (keys.first(), encode_body(self)) else { return String::new() };
        BASE64URL.encode([&body[..], &Self::tag(key, room, &body).as_ref()[..TAG_BYTES]].concat())
    }

    /// `None` if no server with these keys has made the ticket for this room. Only signed bytes reach the decoder.
    pub(crate) fn read(keys: &[hmac::Key], text: &str, room: Digest) -> Option<Self> {
        let bytes = BASE64URL.decode(text).ok()?;
        let (body, tag) = bytes.split_last_chunk::<TAG_BYTES>()?;
        keys.iter().find(|key| Self::tag(key, room, body).as_ref()[..TAG_BYTES].ct_eq(tag).into())?;
        decode_body(body).ok()
    }

    fn tag(key: &hmac::Key, room: Digest, body: &[u8]) -> hmac::Tag {
        // The same keys make the checksums of session ids, which have no zero bytes.
        hmac::sign(key, &[&b"\0rights\0"[..], &room.0, body].concat())
    }
}

impl Ticket {
    /// The server that a well-formed ticket names. Nothing proves that it has made the ticket.
    pub(super) fn claimed_issuer(text: &str) -> Option<InstanceId> {
        let bytes = BASE64URL.decode(text).ok().filter(|bytes| bytes.len() >= MIN_BODY_BYTES + TAG_BYTES)?;
        bytes.first_chunk().copied().map(InstanceId)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::cases;

    #[test]
    fn a_ticket_is_for_one_room_and_cannot_be_changed() {
        let keys = ["new", "old"].map(|text| hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes()));
        let (room, other) = (Digest([1; 16]), Digest([2; 16]));
        for issued in [Stamp(3), Stamp(9)] {
            let standing = Standing { client: [4; 6], generation: 2, issued };
            let past = Past { ids: vec![other], ..Past::default() };
            let body = Body::new(InstanceId([7; 6]), Stamp(5), standing, Some(past));
            let text = body.sign(&keys[1..], room);
            assert_eq!((Body::read(&keys, &text, room), body.standing()), (Some(body.clone()), standing));
            assert_eq!(Ticket::claimed_issuer(&text), Some(InstanceId([7; 6])));
            assert_eq!((Body::read(&keys[..1], &text, room), Body::read(&keys, &text, other)), (None, None));
            assert_eq!(Body::read(&[], &body.sign(&[], room), room), None);
            cases(150, |u| {
                let mut bytes = BASE64URL.decode(&text).unwrap();
                let index = u.choose_index(bytes.len())?;
                bytes[index] ^= u.int_in_range(1..=255)?;
                assert_eq!(Body::read(&keys, &BASE64URL.encode(bytes), room), None);
                assert_eq!(Body::read(&keys, u.arbitrary()?, room), None);
                Ok(())
            });
        }
    }
}
