//! Notices that a proxy or a browser repeats a request for messages. Then the answer to the first one was lost, with the messages in it.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::base::hash::HashMap;

/// How long a request is remembered, at least. Clients ask again after each answer, and get one with each ping.
const RETENTION: Duration = Duration::from_secs(60);
/// The most sessions that are remembered in this time. Those beyond the limit are not protected. Each takes about 60 bytes.
const MAX_SESSIONS: usize = 1 << 17;
/// A request that follows the last one so soon is no repetition: clients for Dart write the time in milliseconds. When a server dies, a
/// proxy repeats a request hardly later.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The last requests of the sessions on this server. Clients put another text into each address (`t`), so that no cache answers.
#[derive(Default)]
pub(super) struct DuplicatePollDetector {
    hasher: RandomState,
    sessions: Mutex<Sessions>,
}

/// By the hashes of the session ids.
#[derive(Default)]
struct Sessions {
    new: HashMap<u64, Last>,
    /// Those of the time before `since`.
    old: HashMap<u64, Last>,
    since: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Last {
    /// The hash of the text in the handshake.
    Handshake(u64),
    /// The hash of the text in the last request for messages, and when that came.
    Poll(u64, Instant),
    /// The text is the same in all requests of this client, so it says nothing.
    Same,
}

impl DuplicatePollDetector {
    /// Notes the text of a handshake.
    pub(super) fn begin(&self, session: &str, token: &str) {
        self.note(session, |_| Last::Handshake(self.hasher.hash_one(token)));
    }

    /// Notes the text of a request for messages. Returns whether the last one had the same.
    pub(super) fn is_repeated(&self, session: &str, token: &str) -> bool {
        if token.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.')) {
            // Clients for .NET and Python write the time, some in seconds.
            return false;
        }
        let hash = self.hasher.hash_one(token);
        let last = self.note(session, |last| match last {
            Some(Last::Handshake(first)) if first == hash => Last::Same,
            Some(Last::Same) => Last::Same,
            _ => Last::Poll(hash, Instant::now()),
        });
        matches!(last, Some(Last::Poll(before, at)) if before == hash && at.elapsed() >= MIN_RETRY_DELAY)
    }

    /// Replaces what is known of a session, and returns it.
    fn note(&self, session: &str, next: impl FnOnce(Option<Last>) -> Last) -> Option<Last> {
        let session = self.hasher.hash_one(session);
        let Sessions { new, old, since } = &mut *self.sessions.lock();
        if since.get_or_insert_with(Instant::now).elapsed() >= RETENTION {
            (*old, *since) = (std::mem::take(new), Some(Instant::now()));
        }
        let last = new.get(&session).or_else(|| old.get(&session)).copied();
        if new.len() < MAX_SESSIONS || new.contains_key(&session) {
            new.insert(session, next(last));
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_poll_with_the_previous_token_is_a_duplicate() {
        let polls = DuplicatePollDetector::default();
        polls.begin("a", "t0");
        assert!(!polls.is_repeated("a", "t1"));
        assert!(!polls.is_repeated("b", "t1"));
        assert!(!polls.is_repeated("a", "t2") && !polls.is_repeated("a", "t2"));
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(polls.is_repeated("a", "t2"), "a server has died, and a proxy asks another one at once");
        tokio::time::sleep(RETENTION).await;
        assert!(polls.is_repeated("a", "t2"));
        assert!(!polls.is_repeated("a", "1700000000.5"));
        tokio::time::sleep(MIN_RETRY_DELAY).await;
        assert!(!polls.is_repeated("a", "1700000000.5"));
        polls.begin("b", "same");
        assert!(!polls.is_repeated("b", "same") && !polls.is_repeated("b", "same"));
        tokio::time::sleep(2 * RETENTION).await;
        assert!(!polls.is_repeated("c", "t") && !polls.is_repeated("d", "t"));
        tokio::time::sleep(RETENTION).await;
        assert!(!polls.is_repeated("d", "new"));
        assert!(!polls.is_repeated("a", "t2"), "it is forgotten");
    }
}
