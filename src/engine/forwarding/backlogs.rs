//! Gives each session a [`Backlog`], and credits it with the bytes that the client fetches by long-polling.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::base::tasks;
use crate::engine::backlog::{Backlog, Backlogs, WeakMap};
use crate::engine::forwarding::CLOSE;

/// Separates the packets in the response to a poll.
const SEPARATOR: u8 = 0x1e;

/// The backlogs of the sessions on this server.
pub(super) struct Sessions {
    pub(super) all: Arc<Backlogs>,
    /// The sessions that began with long-polling, by engineioxide id.
    by_id: Mutex<WeakMap<String>>,
}

/// A pending poll. When it ends or is cancelled, the client counts as behind until its next poll.
struct WaitingPoll<'a>(&'a Backlog);

impl Sessions {
    pub(super) fn new(all: Arc<Backlogs>) -> Self {
        Self { all, by_id: Mutex::default() }
    }

    /// Registers a long-polling session. `head` is its handshake, whose headers let a later close request pass the same layers.
    pub(super) fn begin_polling(&self, id: &str, backlog: &Arc<Backlog>, mut head: Parts, next: Next) {
        let Ok(uri) = format!("{}&sid={id}", head.uri).parse() else { return };
        head.uri = uri;
        let runtime = Handle::current();
        backlog.on_eviction(move || {
            _ = tasks::spawn_on(&runtime, async { _ = next.run(close_request(head)).await })
        });
        backlog.set_observed(true);
        backlog.set_behind(None);
        self.by_id.lock().insert(id.to_owned(), backlog);
    }

    /// Serves a request for a local session.
    pub(super) async fn serve(&self, id: String, is_poll: bool, request: Request, next: Next) -> Response {
        let Some(backlog) = self.by_id.lock().get(&id) else { return next.run(request).await };
        let waiting = is_poll.then(|| WaitingPoll::new(&backlog));
        let response = next.run(request).await;
        drop(waiting);
        match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => self.all.offer_upgrade(&backlog),
            StatusCode::OK if is_poll && response.headers().contains_key(CONTENT_ENCODING) => {
                backlog.set_observed(false);
            }
            StatusCode::OK if is_poll && !backlog.is_empty() => {
                let (head, body) = response.into_parts();
                // engineioxide has the whole body in memory, so this neither copies nor fails.
                let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
                backlog.credit(payload_bytes(&body));
                return Response::from_parts(head, Body::from(body));
            }
            _ => {}
        }
        response
    }
}

impl<'a> WaitingPoll<'a> {
    fn new(backlog: &'a Backlog) -> Self {
        backlog.set_ready();
        Self(backlog)
    }
}

impl Drop for WaitingPoll<'_> {
    fn drop(&mut self) {
        self.0.set_behind(None);
    }
}

/// Builds the request with which a client would close its session.
pub(super) fn close_request(head: Parts) -> Request {
    let mut close = Request::from_parts(head, Body::from(CLOSE));
    *close.method_mut() = Method::POST;
    close.headers_mut().remove(CONTENT_LENGTH);
    close
}

/// The size of the packets in a response, before binary ones were encoded in Base64.
fn payload_bytes(body: &[u8]) -> usize {
    let bytes = |packet: &[u8]| if packet.starts_with(b"b") { packet.len() * 3 / 4 } else { packet.len() };
    body.split(|byte| *byte == SEPARATOR).map(bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_packets_count_with_their_decoded_size() {
        assert_eq!(payload_bytes(b"42[\"a\"]\x1ebAAAAAAAA\x1e2"), 7 + 6 + 1);
    }
}
