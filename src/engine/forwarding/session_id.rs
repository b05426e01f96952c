//! Session ids that encode the server that owns the session (pure).
//!
//! Two parts of 6 bytes each are appended to the Engine.IO id, as base64url. The first is the owner: a hash of the server's id and
//! incarnation. The second is a checksum: HMAC-SHA256 with a cluster key. So every server can route a request, and reject an invalid id,
//! without contacting another server.

use std::borrow::Cow;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64URL;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use ring::hmac;
use subtle::ConstantTimeEq;

use crate::base::ids::InstanceId;

/// Encodes and decodes session ids.
#[derive(Debug)]
pub(crate) struct SessionIds {
    /// The checksum keys. New ids use the first key. The others are accepted while the cluster secret is rotated.
    keys: Vec<hmac::Key>,
}

/// The bytes of one part.
const PART_BYTES: usize = InstanceId::BYTES;
/// The characters of one part.
const PART_CHARS: usize = 8;
/// What JavaScript's `encodeURIComponent` escapes.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'!')
    .remove(b'~')
    .remove(b'*')
    .remove(b'\'')
    .remove(b'(')
    .remove(b')');

impl SessionIds {
    pub(crate) fn new(keys: Vec<hmac::Key>) -> Self {
        Self { keys }
    }

    /// Returns the client-facing id for the Engine.IO id of a session on the server `own`.
    pub(crate) fn name(&self, session: &str, own: InstanceId) -> String {
        let mut id = session.to_owned();
        BASE64URL.encode_string(own.0, &mut id);
        if let Some(key) = self.keys.first() {
            let sum = hmac::sign(key, id.as_bytes());
            BASE64URL.encode_string(&sum.as_ref()[..PART_BYTES], &mut id);
        }
        id
    }

    /// An id as its owner has spelt it. An application's own ids may need escaping: Node.js names the escaped form and Python the plain one,
    /// and clients differ in what they escape.
    pub(crate) fn respell<'a>(&self, id: &'a str) -> Cow<'a, str> {
        let escape = |id| Cow::from(utf8_percent_encode(id, ESCAPED));
        if escape(id) == id || self.read(id).is_some() {
            return id.into();
        }
        let plain = percent_decode_str(id).decode_utf8_lossy();
        let spellings = [escape(id), escape(&plain), plain.clone()];
        let issued = spellings.into_iter().find(|it| self.read(it).is_some());
        issued.map_or(id.into(), |it| it.into_owned().into())
    }

    /// Splits an id into the Engine.IO id and the session's owner. `None` if no server of the cluster issued the id.
    pub(crate) fn read<'a>(&self, id: &'a str) -> Option<(&'a str, InstanceId)> {
        let (named, sum) = id.split_at_checked(id.len().checked_sub(PART_CHARS)?)?;
        let (session, owner) = named.split_at_checked(named.len().checked_sub(PART_CHARS)?)?;
        let part = |text| -> Option<[u8; PART_BYTES]> { BASE64URL.decode(text).ok()?.try_into().ok() };
        let (sum, owner) = (part(sum)?, InstanceId(part(owner)?));
        let is_valid = |key| hmac::sign(key, named.as_bytes()).as_ref()[..PART_BYTES].ct_eq(&sum).into();
        self.keys.iter().any(is_valid).then_some((session, owner))
    }
}

#[cfg(test)]
mod tests {
    use base64::alphabet::URL_SAFE;

    use super::*;
    use crate::base::ids::{Incarnation, NodeId};
    use crate::quic::tls::ClusterSecret;
    use crate::quic::wire::recorded::Recording;
    use crate::tests::cases;

    fn ids(keys: &[&str]) -> SessionIds {
        SessionIds::new(keys.iter().map(|key| hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes())).collect())
    }

    fn owner(name: &str, incarnation: u64) -> InstanceId {
        InstanceId::new(&NodeId::new(name).unwrap(), Incarnation(incarnation))
    }

    #[test]
    fn an_id_encodes_its_session_and_server_instance() {
        let (ids, a) = (ids(&["key"]), owner("a", 1));
        let id = ids.name("AAAAAAAAAAAAAAHs", a);
        assert_eq!(id.len(), 32);
        assert!(id.chars().all(|digit| URL_SAFE.as_str().contains(digit)), "{id} needs no escaping in a URL");
        assert_eq!(ids.read(&id), Some(("AAAAAAAAAAAAAAHs", a)));
        assert_ne!(a, owner("b", 1));
        assert_ne!(a, owner("a", 2), "another incarnation");
        // Servers of all versions must encode and decode the same ids.
        assert_eq!(id, "AAAAAAAAAAAAAAHsbsVy7viKX_LVzAu-");
    }

    #[test]
    fn an_id_is_recognized_however_it_is_escaped() {
        let ids = ids(&["key"]);
        let spellings = ["é's:%41", "%C3%A9's%3A%2541", "%c3%a9%27s:%2541"];
        for session in &spellings[..2] {
            let id = ids.name(session, owner("a", 1));
            for spelling in spellings {
                assert_eq!(ids.respell(&id.replace(session, spelling)), id);
            }
        }
        assert_eq!(ids.respell("%ff unknown"), "%ff unknown");
    }

    #[test]
    fn ids_stay_valid_during_secret_rotation() {
        let (old, both, new) = (ids(&["old"]), ids(&["new", "old"]), ids(&["new"]));
        let name = |ids: &SessionIds| ids.name("session", owner("a", 1));
        assert!(both.read(&name(&old)).is_some() && both.read(&name(&new)).is_some());
        assert!(new.read(&name(&both)).is_some());
        assert!(new.read(&name(&old)).is_none());
    }

    #[test]
    fn invalid_ids_are_rejected() {
        let (ids, a) = (ids(&["key"]), owner("a", 1));
        cases(200, |u| {
            let session: String = u.arbitrary()?;
            let id = ids.name(&session, a);
            assert_eq!(ids.read(&id), Some((&*session, a)));
            // Replaces one character.
            let (at, other) = (u.choose_index(id.len())?, *u.choose(URL_SAFE.as_str().as_bytes())?);
            let mut wrong = id.clone().into_bytes();
            if wrong[at] != other && wrong[at].is_ascii() {
                wrong[at] = other;
                assert_eq!(ids.read(std::str::from_utf8(&wrong).unwrap()), None, "{id}");
            }
            let nonsense: String = u.arbitrary()?;
            assert_eq!(ids.read(&nonsense), None);
            Ok(())
        });
        for wrong in ["", "AAAAAAAAAAAAAAHs", "é", "ééééééééé", "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"]
        {
            assert_eq!(ids.read(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn an_id_matches_the_released_bytes() {
        let mut recording = Recording::of("session");
        let ids =
            SessionIds::new(vec![ClusterSecret::parse(&"5e".repeat(32)).unwrap().session_key().unwrap()]);
        let own = owner("a", 1_797_000_000_000_000);
        let recorded = recording.check_bytes("id", ids.name("AAAAAAAAAAAAAAHs", own));
        assert_eq!(ids.read(str::from_utf8(&recorded).unwrap()), Some(("AAAAAAAAAAAAAAHs", own)));
    }
}
