//! N-API bindings for rebalancing: see [`bridge::SessionTable`].

use napi_derive::napi;
use roomcast::bridge;

use super::NativeNode;

#[napi]
impl NativeNode {
    /// `None` if the server has stopped.
    #[napi]
    pub fn session_table(&self) -> Option<NativeSessionTable> {
        bridge::SessionTable::attach(&self.host).map(|sessions| NativeSessionTable { sessions })
    }
}

/// The sessions of a server.
#[napi]
pub struct NativeSessionTable {
    sessions: bridge::SessionTable,
}

#[napi]
impl NativeSessionTable {
    /// Whether the server is in a pool.
    #[napi]
    pub fn has_pool(&self) -> bool {
        self.sessions.has_pool()
    }

    /// Responds to the message of a loss.
    #[napi]
    pub fn mark_stale(&self, sessions: Vec<f64>) {
        self.sessions.mark_stale(&sessions.into_iter().map(|session| session as u64).collect());
    }

    /// Adds a session, and returns its number.
    #[napi]
    pub fn open(&self) -> f64 {
        self.sessions.open() as f64
    }

    /// Removes a session that has ended.
    #[napi]
    pub fn end(&self, session: f64) {
        self.sessions.end(session as u64);
    }

    /// Sets whether a session must stay.
    #[napi]
    pub fn set_exempt(&self, session: f64, is_exempt: bool) {
        self.sessions.set_exempt(session as u64, is_exempt);
    }

    /// Records the key of a session's client.
    #[napi]
    pub fn set_key(&self, session: f64, key: String) {
        self.sessions.set_key(session as u64, &key);
    }

    /// Whether a session that the engine has chosen is still to be closed.
    #[napi]
    pub fn claim(&self, session: f64) -> bool {
        self.sessions.claim(session as u64)
    }
}
