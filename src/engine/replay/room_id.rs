//! The identity of a room wherever it decides what a client gets (pure).
//!
//! A [`RoomKey`] has 64 bits, and a client that may choose a room's name can compute one with the key of any other room, in any namespace.
//! So keys only find candidates, in the route table and in the log, and a [`Digest`] decides.

use std::borrow::Borrow;
use std::hash::{Hash, Hasher};

use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use crate::base::hash::HashMap;
use crate::base::ids::{NamespaceId, RoomKey};

/// The first 128 bits of SHA-256 over a namespace and a room's name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Digest(pub(crate) [u8; 16]);

/// Ids sort by their keys first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RoomId {
    pub(crate) key: RoomKey,
    pub(crate) digest: Digest,
}

/// A client's table of rooms.
pub(crate) type ByRoom<T> = HashMap<RoomId, T>;

/// The rooms that a message names. Both lists are sorted.
#[derive(Clone, Copy)]
pub(crate) struct Named<'a> {
    pub(crate) keys: &'a [u64],
    /// Without them, every room with one of the keys counts.
    pub(crate) digests: Option<&'a [Digest]>,
}

impl Digest {
    /// `None` is the whole namespace.
    pub(crate) fn of(ns: &NamespaceId, room: Option<&str>) -> Self {
        let mut hash = Context::new(&SHA256);
        // A path has at most 255 bytes.
        hash.update(&[ns.path().len() as u8, room.is_some().into()]);
        hash.update(ns.path().as_bytes());
        hash.update(room.unwrap_or_default().as_bytes());
        Self(hash.finish().as_ref().first_chunk().copied().unwrap_or_default())
    }
}

impl RoomId {
    /// `None` is the whole namespace.
    pub(crate) fn of(ns: &NamespaceId, room: Option<&str>) -> Self {
        Self { key: room.map_or(ns.everyone(), |room| ns.room(room)), digest: Digest::of(ns, room) }
    }
}

impl Hash for RoomId {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.digest.hash(state);
    }
}

impl Borrow<Digest> for RoomId {
    fn borrow(&self) -> &Digest {
        &self.digest
    }
}

impl<'a> Named<'a> {
    pub(crate) fn by_keys(keys: &'a [u64]) -> Self {
        Self { keys, digests: None }
    }

    pub(crate) fn contains(self, room: RoomId) -> bool {
        match self.digests {
            Some(digests) => digests.binary_search(&room.digest).is_ok(),
            None => self.keys.binary_search(&room.key.0).is_ok(),
        }
    }

    /// The entries of a client's table for these rooms. It walks the shorter of the two, because a message to the rooms of 20,000 followers
    /// is compared with as many clients.
    pub(crate) fn among<T>(self, own: &'a ByRoom<T>) -> impl Iterator<Item = (RoomId, &'a T)> {
        let listed = self.digests.filter(|digests| digests.len() <= own.len());
        let scanned = (listed.is_none() && !self.keys.is_empty()).then_some(own);
        let found = listed.into_iter().flatten().filter_map(|digest| own.get_key_value(digest));
        let kept = scanned.into_iter().flatten().filter(move |(room, _)| self.contains(**room));
        found.chain(kept).map(|(room, value)| (*room, value))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// In the namespace `/`, this name has the key of the room `staff`.
    pub(crate) const LIKE_STAFF: &str = "public-aaa654ojyaaaaaaaaaaq29x65aaaaaaaaaanzhpfdaaaaaaaaaaw02obqaaaaaaaaaak9w1h2aaaaaaaaaac1zkacaaaaaaaaaa7u9ylxaaaaaaaaaah8s8x6";

    fn id(ns: &str, room: Option<&str>) -> RoomId {
        RoomId::of(&NamespaceId::new(ns).unwrap(), room)
    }

    #[test]
    fn different_names_have_different_digests() {
        let [staff, other] = ["staff", LIKE_STAFF].map(|room| id("/", Some(room)));
        assert!(staff.key == other.key && staff.digest != other.digest);
        assert_ne!(id("/a", Some("b")).digest, id("/", Some("ab")).digest);
        assert_ne!(id("/a", Some("")).digest, id("/a", None).digest);
    }

    #[test]
    fn shared_rooms_do_not_depend_on_which_list_is_longer() {
        let named = ["a", "b", "staff", "c"].map(|room| id("/", Some(room)));
        let (mut keys, mut digests) = (named.map(|it| it.key.0), named.map(|it| it.digest));
        keys.sort_unstable();
        digests.sort_unstable();
        for own in [&["b", LIKE_STAFF, "c"][..], &["x", "b", "y", LIKE_STAFF, "c", "z"]] {
            let own: ByRoom<&str> = own.iter().map(|room| (id("/", Some(room)), *room)).collect();
            let found = |digests| {
                let mut rooms = Vec::from_iter(Named { keys: &keys, digests }.among(&own).map(|(_, it)| *it));
                rooms.sort_unstable();
                rooms
            };
            assert_eq!(found(Some(&digests[..])), ["b", "c"]);
            assert_eq!(found(None), ["b", "c", LIKE_STAFF]);
        }
    }
}
