//! Identifiers and sequence numbers shared by all modules. Names are validated against their limits on construction.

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
    /// The maximum name length in bytes. Kubernetes pod names fit within it.
    pub const MAX_LEN: usize = 63;

    /// Validates a name.
    ///
    /// # Errors
    /// [`IdError::Node`] if the name is empty, too long or contains an invalid character.
    pub fn new(name: impl AsRef<str>) -> Result<Self, IdError> {
        let name = name.as_ref();
        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
        if name.is_empty() || name.len() > Self::MAX_LEN || !name.bytes().all(is_allowed) {
            return Err(IdError::Node(super::redact::redact(name).chars().take(80).collect()));
        }
        Ok(Self(name.into()))
    }

    /// The name as a string slice.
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

/// Identifies one lifetime of a server process. A restart under the same name has a higher incarnation, which supersedes the lower one.
///
/// The number is the start time in microseconds since the Unix epoch, so nothing has to be persisted. Apart from this and the certificates,
/// servers do not depend on wall clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub u64);

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies one incarnation of a server, as a hash of its name and incarnation number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct InstanceId(pub [u8; Self::BYTES]);

impl InstanceId {
    pub(crate) const BYTES: usize = 6;

    pub(crate) fn new(id: &NodeId, incarnation: Incarnation) -> Self {
        let instance = [id.as_str().as_bytes(), &[0], &incarnation.0.to_le_bytes()].concat();
        let [hash @ .., _, _] = xxh3_64(&instance).to_be_bytes();
        Self(hash)
    }

    /// The id for a binding.
    #[cfg(feature = "bridge")]
    pub(crate) fn number(self) -> u64 {
        let Self([a, b, c, d, e, f]) = self;
        u64::from_be_bytes([0, 0, a, b, c, d, e, f])
    }

    #[cfg(feature = "bridge")]
    pub(crate) fn from_number(number: u64) -> Self {
        let [_, _, server @ ..] = number.to_be_bytes();
        Self(server)
    }

    /// The replay origin for events that none of this instance's adapters emitted. Applying it twice returns the original id.
    pub(crate) fn event_origin(self) -> Self {
        let Self([first, rest @ ..]) = self;
        let [a, b, c, d, e] = rest;
        Self([!first, a, b, c, d, e])
    }

    /// The origin of the emitter with which this server's process goes on after it has left. Applying it twice returns the original id.
    pub(crate) fn late_origin(mut self) -> Self {
        self.0[1] = !self.0[1];
        self
    }

    /// The origins that a gate holds back together, given any of them. That keeps the messages of a process in order.
    pub(crate) fn process_origins(self) -> [Self; 4] {
        [self, self.event_origin(), self.late_origin(), self.event_origin().late_origin()]
    }

    /// Both origins for which this instance responds to a backfill.
    pub(crate) fn origins(self) -> [Self; 2] {
        [self, self.event_origin()]
    }
}

/// A Socket.IO namespace: its path, and a hash of the path that is the same on every machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamespaceId {
    path: Arc<str>,
    key: u64,
}

impl NamespaceId {
    /// The maximum path length in bytes.
    pub(crate) const MAX_LEN: usize = 255;

    /// Validates a path: 1 to [`NamespaceId::MAX_LEN`] bytes.
    pub(crate) fn new(path: impl AsRef<str>) -> Result<Self, IdError> {
        let path = path.as_ref();
        if path.is_empty() || path.len() > Self::MAX_LEN {
            return Err(IdError::Namespace(path.chars().take(80).collect()));
        }
        Ok(Self { path: path.into(), key: xxh3_64(path.as_bytes()) })
    }

    /// Validates a user-supplied path. Paths that begin with `!` are reserved for messages between servers.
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

/// For logs. Clients choose the paths of dynamic namespaces, so the text is escaped.
impl fmt::Display for NamespaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&super::escape::escape(&self.path))
    }
}

/// A room's key in frames and in the route table: XXH3-64 of its name, seeded with XXH3-64 of its namespace path.
///
/// The key is stable across machines and versions. A key collision only sends some frames to servers that do not need them. Clients never
/// receive wrong messages, because local delivery uses the full name, and replay a cryptographic digest of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct RoomKey(pub u64);

/// The sequence number of a frame from one server to another. Numbers start at 1, and 0 means "none yet".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Seq(pub u64);

impl Seq {
    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Why a name was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The server name is invalid. Nothing was started or changed.
    #[error("invalid node id {0:?}: expected 1 to 63 letters, digits, '-', '_' or '.'")]
    Node(String),
    /// The namespace path is invalid. Nothing was started or changed.
    #[error("invalid namespace {0:?}: expected a path of 1 to 255 bytes, for example \"/chat\"")]
    Namespace(String),
    /// The namespace is reserved for roomcast. Nothing was started or changed.
    #[error("invalid namespace {0:?}: names that begin with '!' are reserved for messages between servers")]
    Reserved(String),
    /// The room name exceeds the length limit. The join or emit had no effect.
    #[error("the room name is {len} bytes long: the limit is {limit}")]
    Room {
        /// The length given, in bytes.
        len: usize,
        /// [`crate::node::config::LinkConfig::max_room_bytes`].
        limit: usize,
    },
    /// The server event name exceeds the length limit. Nothing was registered or emitted.
    #[error("the event name is {len} bytes long: the limit is {limit}")]
    Event {
        /// The length given, in bytes.
        len: usize,
        /// [`crate::node::config::LinkConfig::max_room_bytes`].
        limit: usize,
    },
    /// The server has reached its namespace limit. This namespace was not opened, and the others are not affected.
    #[error("{limit} namespaces are open, which is the limit")]
    TooManyNamespaces {
        /// [`crate::Config::max_namespaces`].
        limit: usize,
    },
}

/// A peer's index in this server's tables. It is reused after the peer is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PeerSlot(pub u16);

impl PeerSlot {
    /// Stands for this server itself. No peer has this slot.
    pub(crate) const SELF: Self = Self(u16::MAX);
    /// Stands for every emitter, because emitters receive no broadcasts. No peer has this slot.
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
    fn a_namespace_stays_within_its_line_of_a_log() {
        let ns = NamespaceId::new("/é\x1b[2J\r\n\u{2028}").unwrap();
        assert_eq!(ns.to_string(), r"/é\u001b[2J\u000d\u000a\u2028");
    }

    #[test]
    fn invalid_names_are_rejected() {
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
