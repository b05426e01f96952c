//! Wraps a disconnect handler: the adapter learns of the disconnect first, and a key's release saves the state before the handler changes it.

use std::sync::Arc;

use ::socketioxide::adapter::Adapter;
use ::socketioxide::extract::SocketRef as Inner;
use ::socketioxide::handler::DisconnectHandler;
use ::socketioxide::socket::DisconnectReason::{self, ClosingServer, TransportClose, TransportError};
use ::socketioxide::socket::Socket;

use super::socket::{SocketRef, backlog_of, hold_key};
use crate::base::scope::Work;
use crate::base::tasks;

pub(super) struct NotifyingHandler<C> {
    handler: Arc<C>,
    /// socketioxide drops this value after the call.
    _uncalled: Option<Work>,
}

impl<C> NotifyingHandler<C> {
    pub(super) fn new<A: Adapter>(socket: &Socket<A>, handler: C) -> Self {
        Self { handler: Arc::new(handler), _uncalled: hold_key(socket).map(|client| client.uncalled.enter()) }
    }
}

impl<A: Adapter, T: 'static, C: DisconnectHandler<A, T>> DisconnectHandler<A, T> for NotifyingHandler<C> {
    fn call_with_defer(&self, socket: Arc<Socket<A>>, reason: DisconnectReason, defer: fn(Arc<Socket<A>>)) {
        SocketRef::from(Inner::from(Arc::clone(&socket))).record_disconnecting(&socket);
        let client = hold_key(&socket);
        let is_cut = matches!(reason, TransportClose | TransportError);
        let Some(key_use) = client.as_ref().filter(|_| is_cut).map(|client| &client.key_use) else {
            return call(&*self.handler, socket, reason, defer, client);
        };
        if key_use.scope.closing().is_cancelled() {
            let (handler, saved) = (Arc::clone(&self.handler), key_use.disconnects.closing().clone());
            let work = key_use.disconnects.enter();
            tasks::spawn(async move {
                saved.cancelled().await;
                call(&*handler, socket, ClosingServer, defer, work);
            });
            return;
        }
        let forwarder = backlog_of(&socket).and_then(|backlog| *backlog.key.forwarder.lock());
        let is_deploy = forwarder.is_some_and(|server| key_use.keys.is_leaving(server));
        call(&*self.handler, socket, if is_deploy { ClosingServer } else { reason }, defer, client);
    }
}

/// Keeps `work` until the handler has ended.
fn call<A: Adapter, T>(
    handler: &impl DisconnectHandler<A, T>,
    socket: Arc<Socket<A>>,
    reason: DisconnectReason,
    defer: fn(Arc<Socket<A>>),
    work: impl Send + 'static,
) {
    let Some(adapter) = SocketRef::from(Inner::from(Arc::clone(&socket))).adapter() else {
        return handler.call_with_defer(socket, reason, defer);
    };
    let weak = Arc::downgrade(&socket);
    adapter.expect_removal(Arc::as_ptr(&socket).addr(), move || {
        weak.upgrade().into_iter().for_each(defer);
        drop(work);
    });
    handler.call_with_defer(socket, reason, |socket| {
        let key = Arc::as_ptr(&socket).addr();
        SocketRef::from(Inner::from(socket)).adapter().inspect(|adapter| adapter.finish_removal(key));
    });
}
