//! Tells replay when the connect handler of a socket has ended. socketioxide does not say, but the handler then drops its `SocketRef`.

use std::sync::{Arc, Weak};

use ::socketioxide::adapter::Adapter;
use ::socketioxide::socket::Socket;

use super::connection::Connection;
use crate::engine::replay::Session;

/// Dropping it admits the client to the namespace, if it is still connected.
pub(super) struct Admission {
    session: Weak<Session>,
    socket: Weak<dyn Connection>,
}

impl Admission {
    /// The admission that all arguments of a socket's connect handler share. `None` for a client without replay.
    pub(super) fn of<A: Adapter>(socket: &Arc<Socket<A>>) -> Option<Arc<Self>> {
        let session = Arc::downgrade(&socket.extensions.get::<Arc<Session>>()?);
        socket.extensions.get::<Weak<Self>>().and_then(|pending| pending.upgrade()).or_else(|| {
            let weak: Weak<Socket<A>> = Arc::downgrade(socket);
            let admission = Arc::new(Self { session, socket: weak });
            socket.extensions.insert(Arc::downgrade(&admission));
            Some(admission)
        })
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        if let Some(session) = self.session.upgrade()
            && self.socket.upgrade().is_some_and(|socket| socket.is_connected())
        {
            session.admitted();
        }
    }
}
