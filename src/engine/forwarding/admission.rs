//! Decides which requests an owner serves on a forwarded stream (pure).
//!
//! Two servers parse each forwarded request, often with different parsers, and the owner trusts the stream. So the owner reads the session
//! id or the key as its own application will, and compares that with what the stream was opened for.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::session_id::SessionIds;
use crate::base::ids::InstanceId;
use crate::quic::wire::keys::KeyId;

/// Identifies a session in a preamble, whatever the length of its id: the start of the id's SHA-256.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SessionDigest(pub(super) [u8; 16]);

impl SessionDigest {
    /// `id` is spelt as its owner has issued it.
    pub(crate) fn of(id: &str) -> Self {
        Self(KeyId::of(id).0)
    }
}

/// What an incoming stream was opened for.
#[derive(Debug)]
pub(crate) struct Admission {
    target: Target,
    /// Whether the stream carries only one request.
    is_single: bool,
    is_spent: AtomicBool,
    /// The server that has opened it.
    pub(crate) forwarder: Option<InstanceId>,
}

#[derive(Debug)]
enum Target {
    Session(SessionDigest, Arc<SessionIds>),
    Key(Arc<str>),
    /// The stream carries no HTTP.
    Visit,
    /// Neither does this one, which is a flush, or lacks its session.
    Nothing,
}

impl Admission {
    pub(crate) fn of_session(session: Option<SessionDigest>, is_upgrade: bool, ids: Arc<SessionIds>) -> Self {
        Self {
            target: session.map_or(Target::Nothing, |session| Target::Session(session, ids)),
            is_single: is_upgrade,
            is_spent: false.into(),
            forwarder: None,
        }
    }

    pub(super) fn of_key(key: Arc<str>) -> Self {
        Self { target: Target::Key(key), is_single: true, is_spent: false.into(), forwarder: None }
    }

    pub(crate) fn of_visit() -> Self {
        Self { target: Target::Visit, is_single: true, is_spent: false.into(), forwarder: None }
    }

    #[cfg(feature = "bridge")]
    pub(crate) fn is_visit(&self) -> bool {
        matches!(self.target, Target::Visit)
    }

    pub(crate) fn is_keyed(&self) -> bool {
        matches!(self.target, Target::Key(_))
    }

    /// Whether the stream's next request may be served. `name` is its key on a keyed stream, and otherwise its session id. It is empty if
    /// the request has none.
    pub(crate) fn admit(&self, name: &str, is_upgrade: bool) -> bool {
        if self.is_spent.fetch_or(self.is_single || is_upgrade, Ordering::Relaxed) {
            return false;
        }
        match &self.target {
            Target::Session(session, ids) => SessionDigest::of(&ids.respell(name)) == *session,
            Target::Key(key) => **key == *name,
            Target::Visit | Target::Nothing => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use ring::hmac;

    use super::*;
    use crate::base::ids::InstanceId;

    /// Returns two session ids, of which the first needs escaping.
    fn sessions() -> (Arc<SessionIds>, [String; 2]) {
        let ids = Arc::new(SessionIds::new(vec![hmac::Key::new(hmac::HMAC_SHA256, b"key")]));
        let names = ["a:b", "c"].map(|session| ids.name(session, InstanceId::default()));
        (ids, names)
    }

    #[test]
    fn a_stream_serves_only_its_session() {
        let (ids, [own, other]) = sessions();
        let stream = Admission::of_session(Some(SessionDigest::of(&own)), false, ids);
        assert!(stream.admit(&own, false) && stream.admit(&own.replace(':', "%3A"), false));
        assert!(!stream.admit(&other, false) && !stream.admit("", false));
    }

    #[test]
    fn a_stream_that_names_no_session_serves_no_request() {
        let (ids, [own, _]) = sessions();
        let stream = Admission::of_session(None, false, ids);
        assert!(!stream.admit(&own, false) && !stream.admit("", false));
    }

    #[test]
    fn no_request_follows_an_upgrade() {
        let (ids, [own, _]) = sessions();
        // Either server may be the only one that sees an upgrade.
        for (is_announced, is_seen) in [(true, false), (false, true)] {
            let stream = Admission::of_session(Some(SessionDigest::of(&own)), is_announced, Arc::clone(&ids));
            assert!(stream.admit(&own, is_seen));
            assert!(!stream.admit(&own, false));
        }
    }

    #[test]
    fn a_keyed_stream_serves_one_request_for_its_key() {
        for name in ["game", "other", ""] {
            let stream = Admission::of_key("game".into());
            assert_eq!(stream.admit(name, false), name == "game");
            assert!(!stream.admit("game", false));
        }
    }
}
