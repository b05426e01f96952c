//! Detects that a proxy or a browser has retried a long-poll. A retry means that the response to the first request was lost, along with the
//! messages in it.
//!
//! There are two kinds of evidence: a poll repeats the token of the previous one, or the server that forwarded the previous one has not
//! confirmed that it passed the response on.

#![cfg_attr(not(feature = "status"), expect(dead_code, reason = "only HTTP servers check polls"))]

use std::hash::{BuildHasher, RandomState};
use std::mem::take;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use xxhash_rust::xxh3::xxh3_64;

use crate::base::hash::HashMap;

/// The minimum time for which a poll is remembered. Clients poll again after each response, and get a response with each ping.
const RETENTION: Duration = Duration::from_secs(60);
/// The maximum number of sessions tracked per retention period. Sessions beyond the limit are not protected. Cost: about 60 bytes each.
const MAX_SESSIONS: usize = 1 << 17;
/// A poll that follows the previous one sooner than this is not a retry: Dart clients use the time in milliseconds as the token. When a
/// server dies, a proxy's retry comes only slightly later.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(5);
/// How long a poll waits for the receipt of the previous response. The receipt may be held up by an outage, and this is Socket.IO's
/// default ping timeout. The wait ends earlier with the trunk.
/// Without the receipt, the session is closed, and the client reconnects.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(20);

/// The hash of a client-facing session id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct SessionKey(pub(super) u64);

impl SessionKey {
    pub(super) fn of(session: &str) -> Self {
        Self(xxh3_64(session.as_bytes()))
    }
}

/// How far a forwarded poll with a receipt has come. If its sender is dropped before `Confirmed`, the response is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Waiting,
    Responded,
    Confirmed,
}

/// What is known about a poll when it arrives.
#[derive(Debug)]
pub(crate) enum PollCheck {
    New,
    Repeated,
    /// The receipt of the previous response is outstanding. The poll must not be served before it: a client with replay would move its
    /// cursor past the lost messages.
    Undecided(Unconfirmed),
}

#[derive(Debug)]
pub(crate) struct Unconfirmed(Vec<watch::Receiver<Progress>>);

impl PollCheck {
    pub(crate) async fn repeats_previous(self) -> bool {
        let Self::Undecided(Unconfirmed(responses)) = self else { return matches!(self, Self::Repeated) };
        let confirmed = async {
            for mut response in responses {
                response.wait_for(|progress| *progress == Progress::Confirmed).await.ok()?;
            }
            Some(())
        };
        timeout(RECEIPT_TIMEOUT, confirmed).await != Ok(Some(()))
    }
}

/// The last polls of each session on this server.
#[derive(Default)]
pub(crate) struct DuplicatePollDetector {
    hasher: RandomState,
    tokens: Mutex<Recent<Token>>,
    receipts: Mutex<Recent<Receipts>>,
}

/// Most clients put a new cache-busting token into each URL (`t`), so a repeated token marks a retry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    /// The hash of the handshake's token.
    Handshake(u64),
    /// The hash of the last poll's token, and its arrival time.
    Poll(u64, Instant),
    /// This client uses the same token in all requests, so retries cannot be detected.
    Same,
}

#[derive(Default)]
struct Receipts {
    /// A poll whose stream has been accepted, and that has not been checked yet.
    arriving: Option<watch::Receiver<Progress>>,
    /// The polls that have passed their check, until they are seen as confirmed. Each holds a stream, or ends its session.
    served: Vec<watch::Receiver<Progress>>,
}

/// Whether a token differs from poll to poll. The .NET and Python clients use the time, some in seconds, and the Java client sends none.
pub(super) fn is_unique(token: &str) -> bool {
    !token.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.'))
}

impl DuplicatePollDetector {
    /// Records the token of a handshake.
    pub(crate) fn begin(&self, session: &str, token: &str) {
        self.tokens.lock().put(SessionKey::of(session), Token::Handshake(self.hasher.hash_one(token)));
    }

    /// Records a poll, and says whether it is a retry of the previous one. `token` is empty if the poll has none.
    pub(crate) fn check(&self, session: &str, token: &str) -> PollCheck {
        let key = SessionKey::of(session);
        if is_unique(token) && self.repeats_token(key, token) {
            return PollCheck::Repeated;
        }
        let mut all = self.receipts.lock();
        let Some(mut receipts) = all.take(key) else { return PollCheck::New };
        let check = receipts.admit();
        if !receipts.served.is_empty() {
            all.put(key, receipts);
        }
        check
    }

    /// Announces a forwarded poll whose response will be confirmed.
    pub(super) fn expect_receipt(&self, key: SessionKey) -> watch::Sender<Progress> {
        let (sender, receiver) = watch::channel(Progress::Waiting);
        let mut all = self.receipts.lock();
        let served = all.take(key).unwrap_or_default().served;
        all.put(key, Receipts { arriving: Some(receiver), served });
        sender
    }

    fn repeats_token(&self, key: SessionKey, token: &str) -> bool {
        let hash = self.hasher.hash_one(token);
        let mut tokens = self.tokens.lock();
        let last = tokens.take(key);
        let is_same = last == Some(Token::Handshake(hash)) || last == Some(Token::Same);
        tokens.put(key, if is_same { Token::Same } else { Token::Poll(hash, Instant::now()) });
        matches!(last, Some(Token::Poll(before, at)) if before == hash && at.elapsed() >= MIN_RETRY_DELAY)
    }
}

impl Receipts {
    /// A client has one poll at a time, so the arriving one is the poll that is checked, or a copy of it.
    fn admit(&mut self) -> PollCheck {
        // A sender sets its last value before it is dropped, so that is asked first.
        let is_lost = |poll: &watch::Receiver<Progress>| {
            let has_ended = poll.has_changed().is_err();
            match *poll.borrow() {
                Progress::Waiting => true,
                Progress::Responded => has_ended,
                Progress::Confirmed => false,
            }
        };
        if self.served.iter().any(is_lost) {
            return PollCheck::Repeated;
        }
        self.served.retain(|poll| *poll.borrow() != Progress::Confirmed);
        let earlier = self.served.clone();
        self.served.extend(self.arriving.take());
        if earlier.is_empty() { PollCheck::New } else { PollCheck::Undecided(Unconfirmed(earlier)) }
    }
}

/// A value for each session, kept for at least [`RETENTION`] after it was put.
struct Recent<V> {
    new: HashMap<SessionKey, V>,
    /// The entries from before `since`.
    old: HashMap<SessionKey, V>,
    since: Option<Instant>,
}

impl<V> Default for Recent<V> {
    fn default() -> Self {
        Self { new: HashMap::default(), old: HashMap::default(), since: None }
    }
}

impl<V> Recent<V> {
    fn take(&mut self, key: SessionKey) -> Option<V> {
        self.expire();
        let older = self.old.remove(&key);
        self.new.remove(&key).or(older)
    }

    fn put(&mut self, key: SessionKey, value: V) {
        self.expire();
        if self.new.len() < MAX_SESSIONS {
            self.new.insert(key, value);
        }
    }

    fn expire(&mut self) {
        if self.since.get_or_insert_with(Instant::now).elapsed() >= RETENTION {
            self.old = take(&mut self.new);
            self.since = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    impl DuplicatePollDetector {
        fn is_repeated(&self, session: &str, token: &str) -> bool {
            match self.check(session, token) {
                PollCheck::Undecided(_) => panic!("no receipt is outstanding"),
                check => matches!(check, PollCheck::Repeated),
            }
        }

        /// A forwarded poll without a token arrives, and is served.
        fn serve(&self, session: &str, progress: Progress) -> watch::Sender<Progress> {
            let poll = self.expect_receipt(SessionKey::of(session));
            assert!(!self.is_repeated(session, ""));
            poll.send_replace(progress);
            poll
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_poll_with_the_previous_token_is_a_duplicate() {
        let polls = DuplicatePollDetector::default();
        polls.begin("a", "t0");
        assert!(!polls.is_repeated("a", "t1"));
        assert!(!polls.is_repeated("b", "t1"));
        assert!(!polls.is_repeated("a", "t2") && !polls.is_repeated("a", "t2"));
        sleep(Duration::from_millis(20)).await;
        assert!(
            polls.is_repeated("a", "t2"),
            "a server has died, and a proxy immediately retries on another one"
        );
        sleep(RETENTION).await;
        assert!(polls.is_repeated("a", "t2"));
        assert!(!polls.is_repeated("a", "1700000000.5"));
        sleep(MIN_RETRY_DELAY).await;
        assert!(!polls.is_repeated("a", "1700000000.5"));
        polls.begin("b", "same");
        assert!(!polls.is_repeated("b", "same") && !polls.is_repeated("b", "same"));
        sleep(2 * RETENTION).await;
        assert!(!polls.is_repeated("c", "t") && !polls.is_repeated("d", "t"));
        sleep(RETENTION).await;
        assert!(!polls.is_repeated("d", "new"));
        assert!(!polls.is_repeated("a", "t2"), "it is forgotten");
    }

    #[tokio::test(start_paused = true)]
    async fn confirmed_polls_leave_nothing_behind() {
        let polls = DuplicatePollDetector::default();
        drop(polls.serve("a", Progress::Confirmed));
        drop(polls.serve("a", Progress::Confirmed));
        assert!(!polls.is_repeated("a", ""));
        assert!(polls.receipts.lock().new.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_poll_is_a_duplicate_if_the_previous_one_still_waits_or_has_failed() {
        let polls = DuplicatePollDetector::default();
        let _waiting = polls.serve("a", Progress::Waiting);
        drop(polls.serve("b", Progress::Waiting));
        drop(polls.serve("c", Progress::Responded));
        for session in ["a", "b", "c", "c"] {
            assert!(polls.is_repeated(session, ""), "{session}");
        }
        assert!(!polls.is_repeated("d", ""));
    }

    #[tokio::test(start_paused = true)]
    async fn a_poll_waits_for_the_receipt_of_the_previous_response() {
        let polls = DuplicatePollDetector::default();
        let late = polls.serve("late", Progress::Responded);
        let _next = polls.expect_receipt(SessionKey::of("late"));
        let check = polls.check("late", "");
        tokio::spawn(async move {
            sleep(RECEIPT_TIMEOUT / 2).await;
            late.send_replace(Progress::Confirmed);
        });
        assert!(!check.repeats_previous().await, "it does not wait for its own receipt");

        let _silent = polls.serve("silent", Progress::Responded);
        let began = Instant::now();
        let checks = [polls.check("silent", ""), polls.check("silent", "")];
        let [first, second] = checks.map(PollCheck::repeats_previous);
        assert_eq!(tokio::join!(first, second), (true, true));
        assert_eq!(began.elapsed(), RECEIPT_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_poll_that_its_retry_has_overtaken_is_a_duplicate() {
        let polls = DuplicatePollDetector::default();
        let _original = polls.expect_receipt(SessionKey::of("a"));
        assert!(!polls.is_repeated("a", ""));
        assert!(polls.is_repeated("a", ""));
    }

    #[tokio::test(start_paused = true)]
    async fn sessions_beyond_the_limit_are_not_tracked() {
        let mut recent = Recent::default();
        for number in 0..=MAX_SESSIONS as u64 {
            recent.put(SessionKey(number), ());
        }
        assert!(recent.take(SessionKey(MAX_SESSIONS as u64)).is_none());
        assert!(recent.take(SessionKey(0)).is_some());
    }
}
