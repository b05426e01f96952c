//! Routes handshakes and the application's requests by their [keys](crate::Keys).

use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, UPGRADE};
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use hyper::upgrade::on as upgrade_of;
use tokio::time::sleep;

use super::{AnyServer, client_of};
use crate::base::tasks;
use crate::engine::backlog::TAKEOVER_TIME;
use crate::engine::forwarding::keyed::Route;
use crate::engine::keys::search::Purpose;
use crate::engine::keys::{Key, KeyError};
use crate::serve::keys::holder::Visit;

impl AnyServer {
    /// Serves a request without a session, on the holder of its key if it has one.
    pub(super) async fn route(&self, request: Request, next: Next, is_handshake: bool) -> Response {
        let Some(routing) = self.server.keys.get() else {
            return self.serve_here(request, next, is_handshake, None).await;
        };
        let (mut head, body) = request.into_parts();
        let key = match head.extensions.remove::<Key>() {
            Some(admitted) => Ok(Some(admitted)),
            None => routing.key_of(&head).await,
        };
        let mut request = Request::from_parts(head, body);
        let key = match key {
            Ok(Some(key)) => key,
            Ok(None) => return self.serve_here(request, next, is_handshake, None).await,
            Err(error) => return refusal(error),
        };
        self.server.handlers.mark_keyed();
        let is_client = is_handshake || request.headers().contains_key(UPGRADE);
        let purpose = if is_client { Purpose::Client } else { Purpose::Request };
        let client = client_of(&request);
        match Box::pin(self.forwarder.route(key, purpose, client)).await {
            Ok(Route::Here(key_use)) => {
                let visit = Visit { key_use, drain_timeout: routing.drain_timeout };
                let response =
                    visit.run(Box::pin(self.serve_here(request, next, is_handshake, Some(&visit)))).await;
                visit.until_written(response)
            }
            Ok(Route::Elsewhere(holder, stream)) => {
                let upgrade = upgrade_of(&mut request);
                let Ok(mut response) = Box::pin(self.forwarder.forward_over(stream, request)).await else {
                    return (StatusCode::BAD_GATEWAY, "the holder of the key has not responded")
                        .into_response();
                };
                self.splice_if_upgraded(upgrade, &mut response, (holder, String::new()), None);
                response
            }
            Err(error) => refusal(error),
        }
    }

    /// Whether a request has a key and a session id, but is not for that session. Any client could add an id to the URL of a route.
    pub(super) async fn evades_key(&self, request: &Parts, session: &str) -> bool {
        self.server.keys.get().is_some()
            && !self.sessions.has(session, request.uri.path())
            && !matches!(self.key_of(request).await, Ok(None))
    }

    pub(super) async fn key_of(&self, request: &Parts) -> Result<Option<Key>, KeyError> {
        let Some(routing) = self.server.keys.get() else { return Ok(None) };
        routing.key_of(request).await
    }

    async fn serve_here(
        &self,
        request: Request,
        next: Next,
        is_handshake: bool,
        visit: Option<&Visit>,
    ) -> Response {
        if is_handshake {
            return self.handshake(request, next, visit).await;
        }
        let response = next.run(request).await;
        if let Some(visit) = visit.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) {
            // The application's own WebSocket is a client too. Its writer takes the backlog over.
            let backlog = self.sessions.all.open();
            self.sessions.all.offer_upgrade(&backlog);
            visit.add_client(&backlog);
            tasks::spawn(async move {
                sleep(TAKEOVER_TIME).await;
                drop(backlog);
            });
        }
        response
    }
}

pub(super) fn refusal(error: KeyError) -> Response {
    let status = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::SERVICE_UNAVAILABLE);
    (status, error.to_string()).into_response()
}

/// The response of engineioxide.
pub(super) fn unknown_session() -> Response {
    let body = r#"{"code":"1","message":"Session ID unknown"}"#;
    (StatusCode::BAD_REQUEST, [(CONTENT_TYPE, "application/json")], body).into_response()
}
