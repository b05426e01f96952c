//! Keeps a client's key in use while its session or one of its handlers runs.
//!
//! A session's memory proves nothing: socketioxide keeps a refused client's session for 45 s, and a handler that captures its socket for good.

use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::base::ids::InstanceId;
use crate::base::scope::Scope;
use crate::engine::keys::KeyUse;

/// The key is in use until all clones are dropped.
pub(crate) type KeyHold = Arc<ClientKey>;

pub(crate) struct ClientKey {
    pub(crate) key_use: KeyUse,
    /// The disconnect handlers that have not been called. The session keeps the key until they have taken it over.
    pub(crate) uncalled: Scope,
}

#[derive(Default)]
pub(crate) struct SessionKey {
    client: OnceLock<(Weak<ClientKey>, CancellationToken)>,
    /// The server that has forwarded the session's WebSocket or its latest poll.
    pub(crate) forwarder: Mutex<Option<InstanceId>>,
}

impl SessionKey {
    /// Returns a token that is cancelled at the session's end. The caller keeps `hold` until then.
    pub(crate) fn set(&self, hold: &KeyHold) -> CancellationToken {
        self.client.get_or_init(|| (Arc::downgrade(hold), CancellationToken::new())).1.clone()
    }

    /// `None` if the client has no key, or no longer uses it.
    pub(crate) fn hold(&self) -> Option<KeyHold> {
        self.client.get()?.0.upgrade()
    }

    /// Call it when the session has ended.
    pub(crate) fn end(&self) {
        self.client.get().inspect(|(_, ended)| ended.cancel());
    }
}

impl Drop for SessionKey {
    fn drop(&mut self) {
        self.end();
    }
}
