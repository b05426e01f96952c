//! The messages with which servers agree on the holders of keys.

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::base::ids::InstanceId;

/// The name of the server event whose payload is a list of [`KeyMessage`].
pub(crate) const KEYS_EVENT: &str = "\0keys";

/// The start of a key's SHA-256. Clients choose keys, so they must not find two with the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct KeyId(pub(crate) [u8; 16]);

impl KeyId {
    pub(crate) fn of(key: &str) -> Self {
        Self(*digest(&SHA256, key.as_bytes()).as_ref().first_chunk().expect("a digest has 32 bytes"))
    }
}

/// The variant index is on the wire, so new variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeyMessage {
    /// Begins a snapshot of the sender's keys and claims. With `wants_reply`, the sender needs the receiver's snapshot too.
    Begin {
        wants_reply: bool,
    },
    /// Ends the snapshot.
    Synced,
    View(View),
    /// The sender has read the receiver's view with this version.
    Seen(u64),
    /// The sender claims a key.
    Ask {
        key: KeyId,
        claim: u64,
    },
    /// The sender grants a claim, and no other one for that key until the claimant frees it.
    Free {
        key: KeyId,
        claim: u64,
    },
    /// The claim has to yield.
    Wait {
        key: KeyId,
        claim: u64,
    },
    /// The sender has held a key since this time, in microseconds since the Unix epoch.
    Holds {
        key: KeyId,
        since_us: u64,
    },
    /// The sender no longer holds or claims a key.
    Freed {
        key: KeyId,
    },
    /// Follows a snapshot of a sender that has been paused. The number counts its pauses.
    Doubt {
        number: u64,
        /// For how long its keys may have been taken.
        unsafe_ms: u64,
    },
    /// Another server has taken a key of the receiver while that was silent.
    Taken {
        key: KeyId,
    },
    /// Answers a doubt, after every `Taken` for its snapshot.
    Testimony(Testimony),
}

impl KeyMessage {
    /// Whether the receiver needs [`KeyDoubts`](super::extensions::Extension::KeyDoubts).
    pub(crate) fn is_about_doubt(&self) -> bool {
        matches!(self, Self::Doubt { .. } | Self::Taken { .. } | Self::Testimony(_))
    }
}

/// What the sender can know about the receiver's keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Testimony {
    pub(crate) doubt: u64,
    /// For how long it would have noticed that one was taken.
    pub(crate) watched_ms: u64,
    /// Whether it knew the receiver before that time too, and was paused itself.
    pub(crate) was_paused: bool,
    /// The time since it first took a key, or 0.
    pub(crate) claiming_ms: u64,
}

/// The servers that count in the sender's claims.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct View {
    pub(crate) version: u64,
    pub(crate) role: Role,
    pub(crate) members: Vec<ViewEntry>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ViewEntry {
    pub(crate) instance: InstanceId,
    pub(crate) contact: Contact,
    pub(crate) silent_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Contact {
    Known,
    /// The sender has its snapshot, and all its messages since.
    Synced,
    Ended,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    /// The server takes no requests for free keys.
    #[default]
    Passive,
    Serving,
    /// The server holds no key, and will never claim one. It counts as ended.
    Done,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn the_messages_match_the_released_bytes() {
        let (key, claim, instance) = (KeyId::of("game"), 300, InstanceId([1, 2, 3, 4, 5, 6]));
        let entry = |contact| ViewEntry { instance, contact, silent_ms: 7 };
        let members = [Contact::Known, Contact::Synced, Contact::Ended].map(entry).to_vec();
        let view = |role| KeyMessage::View(View { version: 2, role, members: members.clone() });
        let mut recording = Recording::of("keys");
        recording.check_bytes("event", KEYS_EVENT);
        recording.check_body("views", &[Role::Passive, Role::Serving, Role::Done].map(view).to_vec());
        let messages = vec![
            KeyMessage::Begin { wants_reply: true },
            KeyMessage::Synced,
            KeyMessage::Seen(2),
            KeyMessage::Ask { key, claim },
            KeyMessage::Free { key, claim },
            KeyMessage::Wait { key, claim },
            KeyMessage::Holds { key, since_us: 1_797_000_000_000_000 },
            KeyMessage::Freed { key },
        ];
        recording.check_body("messages", &messages);
    }
}
