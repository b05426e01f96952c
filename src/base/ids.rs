//! Names, ids and numbers that every part uses, with their limits.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The name of a server. It is unique in the cluster and stays the same when the server restarts, for example a pod name.
///
/// 1 to [`NodeId::MAX_LEN`] ASCII letters, digits, `-`, `_` and `.`. Short names keep gossip small.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(Arc<str>);

impl NodeId {
    /// The longest name, in bytes. The name of a Kubernetes pod is no longer.
    pub const MAX_LEN: usize = 63;

    /// Checks a name.
    ///
    /// # Errors
    /// [`IdError::Node`] when the name is empty, too long or contains another character.
    pub fn new(name: impl AsRef<str>) -> Result<Self, IdError> {
        let name = name.as_ref();
        let known = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
        if name.is_empty() || name.len() > Self::MAX_LEN || !name.bytes().all(known) {
            return Err(IdError::Node(name.chars().take(80).collect()));
        }
        Ok(Self(name.into()))
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl AsRef<str> for NodeId {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// One run of a server. A restart under the same name has a higher incarnation, which replaces the lower one.
///
/// The number is the start time in microseconds since the Unix epoch, so nothing has to be kept on disk. Apart from this and the
/// certificates, servers do not depend on wall clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub u64);

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One run of a server, as a hash of its name and incarnation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct InstanceId(pub [u8; Self::BYTES]);

impl InstanceId {
    pub(crate) const BYTES: usize = 6;

    pub(crate) fn new(id: &NodeId, incarnation: Incarnation) -> Self {
        let run = [id.as_str().as_bytes(), &[0], &incarnation.0.to_le_bytes()].concat();
        let [hash @ .., _, _] = xxh3_64(&run).to_be_bytes();
        Self(hash)
    }

    /// The run under which events are numbered that no adapter of this run sends. Called twice, it returns the first run.
    pub(crate) fn of_events(self) -> Self {
        let Self([first, rest @ ..]) = self;
        let [a, b, c, d, e] = rest;
        Self([!first, a, b, c, d, e])
    }
}

/// A Socket.IO namespace: its path, and a hash of the path that is the same on every machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamespaceId {
    path: Arc<str>,
    key: u64,
}

impl NamespaceId {
    /// The longest path, in bytes.
    pub(crate) const MAX_LEN: usize = 255;

    /// Checks a path: 1 to [`NamespaceId::MAX_LEN`] bytes.
    pub(crate) fn new(path: impl AsRef<str>) -> Result<Self, IdError> {
        let path = path.as_ref();
        if path.is_empty() || path.len() > Self::MAX_LEN {
            return Err(IdError::Namespace(path.chars().take(80).collect()));
        }
        Ok(Self { path: path.into(), key: xxh3_64(path.as_bytes()) })
    }

    /// Checks a path that a user gave. Paths that begin with `!` are reserved for messages between servers.
    pub(crate) fn of_user(path: &str) -> Result<Self, IdError> {
        if path.starts_with('!') {
            return Err(IdError::Reserved(path.chars().take(80).collect()));
        }
        Self::new(path)
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    pub(crate) fn shared_path(&self) -> &Arc<str> {
        &self.path
    }

    pub(crate) fn room(&self, room: &str) -> RoomKey {
        RoomKey(xxh3_64_with_seed(room.as_bytes(), self.key))
    }

    /// The key that stands for all clients of the namespace. Broadcasts without rooms use it.
    pub(crate) fn everyone(&self) -> RoomKey {
        RoomKey(self.key)
    }
}

impl fmt::Display for NamespaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)
    }
}

/// The key of a room in frames and in the route table: XXH3-64 of its name, seeded with XXH3-64 of the path of its namespace.
///
/// The key is the same on all machines and versions. If two rooms share a key, some frames go to servers that do not need them. Clients get
/// no wrong messages, because they are found by the full name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RoomKey(pub u64);

/// The number of a frame from one server to another. Numbers begin at 1, and 0 means "none yet".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Seq(pub u64);

impl Seq {
    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Why a name cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// Not the name of a server. Nothing was started or changed.
    #[error("invalid node id {0:?}: expected 1 to 63 letters, digits, '-', '_' or '.'")]
    Node(String),
    /// Not a namespace path. Nothing was started or changed.
    #[error("invalid namespace {0:?}: expected a path of 1 to 255 bytes, for example \"/chat\"")]
    Namespace(String),
    /// A namespace that roomcast uses itself. Nothing was started or changed.
    #[error("invalid namespace {0:?}: names that begin with '!' are reserved for messages between servers")]
    Reserved(String),
    /// The name of a room is longer than the limit. The join or emit had no effect.
    #[error("the name of the room has {len} bytes: the limit is {limit}")]
    Room {
        /// The length given, in bytes.
        len: usize,
        /// [`crate::node::config::LinkConfig::max_room_bytes`].
        limit: usize,
    },
    /// The name of a server event is longer than the limit. Nothing was registered or emitted.
    #[error("the name of the event has {len} bytes: the limit is {limit}")]
    Event {
        /// The length given, in bytes.
        len: usize,
        /// [`crate::node::config::LinkConfig::max_room_bytes`].
        limit: usize,
    },
    /// The server has reached its limit of namespaces. This one was not opened, and the others are not affected.
    #[error("{limit} namespaces are open, which is the limit")]
    TooManyNamespaces {
        /// [`crate::Config::max_namespaces`].
        limit: usize,
    },
}

/// The place of a peer in the tables of this server. It is used again when the peer has gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PeerSlot(pub u16);

impl PeerSlot {
    /// Stands for this server itself. No peer has this slot.
    pub(crate) const SELF: Self = Self(u16::MAX);
    /// Stands for every emitter, because emitters get no broadcasts. No peer has this slot.
    pub(crate) const EMITTER: Self = Self(u16::MAX - 1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_keys_are_the_same_on_every_machine() {
        let chat = NamespaceId::new("/chat").unwrap();
        assert_eq!(chat.everyone(), RoomKey(xxh3_64(b"/chat")));
        assert_ne!(chat.room("lobby"), NamespaceId::new("/").unwrap().room("lobby"));
        assert_ne!(chat.room(""), chat.everyone());
    }

    #[test]
    fn names_have_limits() {
        assert!(NodeId::new("chat-0.b_c").is_ok());
        assert!(NodeId::new("").is_err());
        assert!(NodeId::new("a b").is_err());
        assert!(NodeId::new("x".repeat(64)).is_err());
        assert!(NamespaceId::new("").is_err());
        assert!(matches!(NamespaceId::of_user("!summary"), Err(IdError::Reserved(_))));
        assert_eq!(NamespaceId::of_user("/!"), NamespaceId::new("/!"));
        assert!(matches!(NamespaceId::of_user(""), Err(IdError::Namespace(_))));
        assert!(NamespaceId::new("x".repeat(256)).is_err());
    }
}
