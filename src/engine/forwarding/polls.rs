//! Detects that a proxy or a browser has retried a long-poll. A retry means that the response to the first request was lost, along with the
//! messages in it.

#![cfg_attr(not(feature = "bridge"), expect(unreachable_pub, reason = "only the bridge exports it"))]

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::base::hash::HashMap;

/// The minimum time for which a poll is remembered. Clients poll again after each response, and get a response with each ping.
const RETENTION: Duration = Duration::from_secs(60);
/// The maximum number of sessions tracked per retention period. Sessions beyond the limit are not protected. Cost: about 60 bytes each.
const MAX_SESSIONS: usize = 1 << 17;
/// A poll that follows the previous one sooner than this is not a retry: Dart clients use the time in milliseconds as the token. When a
/// server dies, a proxy's retry comes only slightly later.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The last poll of each session on this server. Clients put a new cache-busting token into each URL (`t`), so a repeated token marks a
/// retry.
#[derive(Default)]
pub struct DuplicatePollDetector {
    hasher: RandomState,
    sessions: Mutex<Sessions>,
}

/// Keyed by the hash of the session id.
#[derive(Default)]
struct Sessions {
    new: HashMap<u64, Last>,
    /// The entries from before `since`.
    old: HashMap<u64, Last>,
    since: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Last {
    /// The hash of the handshake's token.
    Handshake(u64),
    /// The hash of the last poll's token, and its arrival time.
    Poll(u64, Instant),
    /// This client uses the same token in all requests, so retries cannot be detected.
    Same,
}

impl DuplicatePollDetector {
    /// Records the token of a handshake.
    pub fn begin(&self, session: &str, token: &str) {
        self.note(session, |_| Last::Handshake(self.hasher.hash_one(token)));
    }

    /// Records the token of a poll. Returns whether the poll is a retry of the previous one.
    pub fn is_repeated(&self, session: &str, token: &str) -> bool {
        if token.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.')) {
            // .NET and Python clients use the time as the token, some in seconds.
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

    /// Replaces a session's entry, and returns the previous one.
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
        assert!(
            polls.is_repeated("a", "t2"),
            "a server has died, and a proxy immediately retries on another one"
        );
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
