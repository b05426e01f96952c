//! Which sockets of a namespace have a replay session.

use std::sync::Weak;

use socketioxide_core::Sid;

use crate::base::hash::HashMap;
use crate::engine::replay::offset::Offset;
use crate::engine::replay::{Session, SessionId};

/// The replay sessions of a namespace.
#[derive(Default)]
pub(super) struct Sessions {
    /// A socket owns its session.
    pub(super) by_socket: HashMap<Sid, (SessionId, Weak<Session>)>,
    /// Whether a middleware shows this adapter each handshake before the socket can get a broadcast.
    pub(super) has_middleware: bool,
    /// Without such a middleware: the offsets of the broadcasts that a socket received before its connect handler ran. Its replay skips
    /// them.
    pub(super) early: HashMap<Sid, Vec<Offset>>,
}

impl Sessions {
    pub(super) fn has(&self, sid: Sid) -> bool {
        self.by_socket.contains_key(&sid)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.by_socket.is_empty() && self.early.is_empty()
    }

    /// Removes the entries of disconnected sockets.
    pub(super) fn clean_up(&mut self, is_local: impl Fn(Sid) -> bool) {
        self.by_socket.retain(|_, (.., session)| session.strong_count() > 0);
        self.early.retain(|sid, _| is_local(*sid));
    }
}
