//! The clients and requests of the keys that a Rust server holds, and their end in a release.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use hyper::body::{Frame, SizeHint};
use tokio::time::timeout;

use crate::base::scope::Scope;
use crate::base::{socket_handlers, tasks};
use crate::engine::backlog::Backlog;
use crate::engine::backlog::session_key::ClientKey;
use crate::engine::keys::release::{Call, Released};
use crate::engine::keys::{KeyHost, KeyUse, ReleaseReason};
use crate::node::Node;
use crate::serve::running::is_event_stream;

/// How long a closed client has to confirm its last messages. Its key's save waits for that.
const LAST_MESSAGES_TIME: Duration = Duration::from_secs(1);

pub(super) type OnRelease = dyn Fn(String, ReleaseReason) -> Released + Send + Sync;

pub(super) struct Holder {
    pub(super) node: Box<dyn Fn() -> Option<Node> + Send + Sync>,
    pub(super) on_release: Box<OnRelease>,
    pub(super) has_routes: bool,
}

/// One request for a held key. It can become a client.
pub(in crate::serve) struct Visit {
    pub(in crate::serve) key_use: KeyUse,
    pub(in crate::serve) drain_timeout: Duration,
}

impl KeyHost for Holder {
    fn takes_requests(&self) -> bool {
        self.has_routes && (self.node)().is_some_and(|node| node.why_application_starts().is_none())
    }

    fn can_move_clients(&self) -> bool {
        (self.node)().is_some_and(|node| node.can_move_clients())
    }

    fn release(&self, key: &Arc<str>, reason: ReleaseReason) -> Call {
        // In a task of its own, so that a panic is an error.
        let release = tokio::spawn((self.on_release)(key.to_string(), reason));
        let released: Released = Box::pin(async { release.await.map_err(|panic| panic.to_string())? });
        Call { begun: Box::pin(async {}), released }
    }
}

impl Visit {
    /// Makes the session or WebSocket with this backlog a client of the key, which only a release closes.
    pub(in crate::serve) fn add_client(&self, backlog: &Arc<Backlog>) {
        let mut key_use = self.key_use.clone();
        key_use.prove();
        if let Some(registration) = backlog.registration.get() {
            registration.set_key(Arc::clone(&key_use.key.name));
        }
        let client = Arc::new(ClientKey { key_use, uncalled: Scope::default() });
        let (ended, backlog, limit) = (backlog.key.set(&client), Arc::downgrade(backlog), self.drain_timeout);
        tasks::spawn(async move {
            if ended.run_until_cancelled(client.key_use.scope.closing().cancelled()).await.is_some()
                && let Some(backlog) = backlog.upgrade()
            {
                backlog.send_away(LAST_MESSAGES_TIME).await;
            }
            ended.cancelled().await;
            // A future in `in_order` does not show its client, so any that has begun may be of this one.
            let unknown = socket_handlers::Begun::now();
            let _ = timeout(limit, async { tokio::join!(client.uncalled.emptied(), unknown.ended()) }).await;
        });
    }

    /// Runs a handler, unless the key is released first.
    pub(in crate::serve) async fn run(&self, handler: impl Future<Output = Response>) -> Response {
        self.key_use.scope.aborted().run_until_cancelled(handler).await.unwrap_or_else(|| {
            tracing::warn!(key = ?self.key_use.key.name,
                "aborted a request, because its key is released: raise ROOMCAST_DRAIN_TIMEOUT if it needs more time");
            (StatusCode::SERVICE_UNAVAILABLE, "the key was released").into_response()
        })
    }

    /// Keeps the key until the end of the response.
    pub(in crate::serve) fn until_written(mut self, response: Response) -> Response {
        if response.status().as_u16() < 400 {
            self.key_use.prove();
        }
        let (is_endless, scope) = (is_event_stream(&response), &self.key_use.scope);
        let end =
            Box::pin(if is_endless { scope.closing() } else { scope.aborted() }.clone().cancelled_owned());
        response.map(|body| Body::new(KeyedBody { body, end: Some(end), is_endless, _visit: self }))
    }
}

struct KeyedBody {
    body: Body,
    /// `None` once it has completed.
    end: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    is_endless: bool,
    _visit: Visit,
}

impl HttpBody for KeyedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.end.as_mut().is_none_or(|end| end.as_mut().poll(cx).is_ready()) {
            self.end = None;
            return Poll::Ready((!self.is_endless).then(|| Err(axum::Error::new("the key was released"))));
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
