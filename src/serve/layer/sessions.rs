//! Gives each session a [`Backlog`], and finds those that began with long-polling by their ids.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, UPGRADE};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::polling::PollingSession;
use crate::base::tasks;
use crate::engine::Engine;
use crate::engine::backlog::{Backlog, Backlogs, WeakMap};
use crate::engine::forwarding::CLOSE;
use crate::engine::forwarding::Forwarder;
use crate::engine::forwarding::flush::Flushable;
use crate::engine::rebalance::sessions::{self, Registration};

/// The backlogs of the sessions on this server.
pub(super) struct Sessions {
    pub(super) all: Arc<Backlogs>,
    table: Arc<sessions::Sessions>,
    /// The sessions that began with long-polling, by engineioxide id.
    by_id: Mutex<WeakMap<String, PollingSession>>,
    forwarder: Weak<Forwarder>,
}

impl Sessions {
    pub(super) fn new(engine: &Engine, forwarder: &Arc<Forwarder>) -> Arc<Self> {
        if let Some(rebalancing) = engine.rebalancing.get() {
            rebalancing.attach_layer();
        }
        let sessions = Arc::new(Self {
            all: Arc::clone(&engine.backlogs),
            table: Arc::clone(&engine.sessions),
            by_id: Mutex::default(),
            forwarder: Arc::downgrade(forwarder),
        });
        forwarder.flushes.register(&sessions);
        sessions
    }

    /// The backlog of a new session, which the engine can close from now on.
    pub(super) fn open(&self) -> Arc<Backlog> {
        let backlog = self.all.open();
        let weak = Arc::downgrade(&backlog);
        let close = move |_| {
            if let Some(backlog) =
                weak.upgrade().filter(|it| it.registration.get().is_some_and(Registration::claim))
            {
                tasks::spawn(async move { backlog.send_away(Duration::MAX).await });
            }
        };
        backlog.registration.get_or_init(|| self.table.register(Arc::new(close)));
        backlog
    }

    /// Registers a long-polling session. `head` is its handshake, whose headers let a later close request pass the same layers.
    pub(super) fn begin_polling(&self, id: &str, session: &Arc<PollingSession>, mut head: Parts, next: Next) {
        let Ok(uri) = format!("{}&sid={id}", head.uri).parse() else { return };
        head.uri = uri;
        let (runtime, backlog) = (Handle::current(), &session.backlog);
        let closed = Arc::downgrade(backlog);
        let close = async move {
            _ = next.run(close_request(head)).await;
            closed.upgrade().inspect(|backlog| backlog.key.end());
        };
        backlog.set_closer(move || _ = tasks::spawn_on(&runtime, close));
        backlog.set_observed(true);
        backlog.set_behind(None);
        self.by_id.lock().insert(id.to_owned(), session);
    }

    /// Whether a local session with long-polling has this id, and began at this path.
    pub(super) fn has(&self, id: &str, path: &str) -> bool {
        let session = self.by_id.lock().get(&id.to_owned());
        session.is_some_and(|session| *session.path == *path)
    }

    /// Whether a local session that began with long-polling has this plain id.
    pub(super) fn has_id(&self, id: &str) -> bool {
        self.by_id.lock().get(&id.to_owned()).is_some()
    }

    /// Serves a request for a local session.
    pub(super) async fn serve(&self, id: String, is_poll: bool, request: Request, next: Next) -> Response {
        let Some(session) = self.by_id.lock().get(&id) else { return next.run(request).await };
        if request.method() == Method::GET {
            super::note_forwarder(&session.backlog, request.extensions());
        }
        if is_poll {
            return session.poll(request, next).await;
        }
        if request.method() != Method::GET || !request.headers().contains_key(UPGRADE) {
            return next.run(request).await;
        }
        let response = session.upgrade(request, next).await;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            self.all.offer_upgrade(&session.backlog);
        }
        response
    }
}

/// engineioxide sends no `noop` over a WebSocket, so a flush ends it.
impl Flushable for Sessions {
    fn flush(&self, id: &str) {
        let plain = self.forwarder.upgrade().and_then(|it| Some(it.ids.read(id)?.0.to_owned()));
        if let Some(session) = plain.and_then(|plain| self.by_id.lock().get(&plain)) {
            session.backlog.hang_up();
        }
    }
}

/// Builds the request with which a client would close its session.
pub(super) fn close_request(head: Parts) -> Request {
    let mut close = Request::from_parts(head, Body::from(CLOSE));
    *close.method_mut() = Method::POST;
    close.headers_mut().remove(CONTENT_LENGTH);
    close
}
