//! The tower layer that makes sticky sessions unnecessary: any server accepts any Engine.IO request, and forwards it if another server owns
//! the session. A request is forwarded at most once.

mod keyed;
mod polling;
mod sessions;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{ConnectInfo, Request, State};
use axum::http::Extensions;
use axum::http::header::{ACCEPT_ENCODING, CONNECTION, CONTENT_LENGTH, UPGRADE};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri, Version};
use axum::middleware::{FromFn, Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use hyper::upgrade::{OnUpgrade, on as upgrade_of};
use hyper_util::rt::TokioIo;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;
use tower_layer::Layer;

use self::keyed::unknown_session;
use self::polling::PollingSession;
use self::sessions::{Sessions, close_request};
use super::WebServer;
use super::keys::holder::Visit;
use crate::base::ids::InstanceId;
use crate::base::tasks;
use crate::engine::Engine;
use crate::engine::backlog::Backlog;
use crate::engine::forwarding::address::ClientAddress;
use crate::engine::forwarding::admission::Admission;
use crate::engine::forwarding::duplicate_polls::PollCheck;
use crate::engine::forwarding::flush::Flush;
use crate::engine::forwarding::receipts::confirm_when_written;
use crate::engine::forwarding::requests::{is_poll, parameter};
use crate::engine::forwarding::upgrades::PendingUpgrade;
use crate::engine::forwarding::{Forwarder, STALL_TIME, count_stalled, splice};
use crate::engine::keys::KeyError;
use crate::node::Node;

/// The maximum size of a handshake response, in bytes. engineioxide's has about 120.
const MAX_HANDSHAKE_BYTES: u64 = 4096;

/// Returns a layer that wraps the socketioxide layer and adds session forwarding, so that a load balancer can send any request to any
/// server. Sticky sessions are then unnecessary. [`serve`](crate::serve()) adds it, and a second one has no effect.
///
/// ```no_run
/// # fn doc(node: roomcast::Node, socketio: socketioxide::layer::SocketIoLayer) {
/// let app: axum::Router = axum::Router::new().layer(socketio).layer(roomcast::any_server(&node));
/// # }
/// ```
///
/// With this layer, a session id identifies the server that owns the session. A request that arrives at another server is forwarded to the
/// owner, WebSockets included. There it is accepted through the first open listener of
/// [`Connections::of`](crate::connections::Connections::of); without such a listener, no request can be forwarded. The headers and the
/// client address in `ConnectInfo` are preserved, but the port may be that of one of the client's earlier connections. A
/// client without an address, such as one of another server's Unix socket, has `0.0.0.0:0`.
///
/// The service must be an axum `Router`. Wrap any other service with `Router::new().fallback_service(service)`.
///
/// If the session's owner is gone, the client gets the unknown-session error and reconnects. All clients need sticky sessions as long as
/// any server in the cluster lacks this layer.
///
/// The socket id of a Socket.IO 2 client (`EIO=3`) is the start of its session id, and this layer accepts only the whole. If such a client
/// begins with long-polling, its own `socket.id` is that longer id, and has to stay secret. These clients need sticky sessions.
///
/// The layer also measures each client's backlog for [`Config::client_memory_bytes`](crate::Config::client_memory_bytes), and responds to
/// Socket.IO requests with 503 while a newer process has taken this server's id. With `ROOMCAST_CONTAINER`, handshakes get that status
/// until the server is ready. Other new servers let them wait for up to 10 s, until they have reached the cluster.
#[doc(alias = "forwarding")]
#[doc(alias = "sticky sessions")]
pub fn any_server(node: &Node) -> AnyServer {
    node.inner.application.expect_listener();
    let engine = node.engine();
    let forwarder = node.forwarder();
    AnyServer {
        forwarder: Arc::clone(forwarder),
        server: WebServer::of(node),
        sessions: Sessions::new(engine, forwarder),
        has_sessions: Arc::default(),
        is_displaced: engine.is_displaced.subscribe(),
        engine: Arc::downgrade(engine),
    }
}

/// The session forwarding layer returned by [`any_server`].
#[doc(alias = "forwarding", alias = "sticky sessions")]
#[derive(Clone)]
pub struct AnyServer {
    forwarder: Arc<Forwarder>,
    server: Arc<WebServer>,
    sessions: Arc<Sessions>,
    /// Whether the app inside this layer has begun a session.
    pub(super) has_sessions: Arc<AtomicBool>,
    is_displaced: watch::Receiver<bool>,
    engine: Weak<Engine>,
}

/// Marks a request that has passed the layer of a server. An app can have its own layer inside that of `serve`.
#[derive(Clone, Copy, PartialEq)]
struct Passed(InstanceId);

/// Marks a request that another server has forwarded.
#[derive(Clone, Copy)]
struct Forwarded(Option<InstanceId>);

/// Records from where a session gets the request that carries its messages.
fn note_forwarder(backlog: &Backlog, request: &Extensions) {
    *backlog.key.forwarder.lock() = request.get().and_then(|Forwarded(server)| *server);
}

type ResponseFuture = Pin<Box<dyn Future<Output = Response> + Send>>;
type Handler = fn(State<AnyServer>, Request, Next) -> ResponseFuture;

impl<S> Layer<S> for AnyServer {
    type Service = FromFn<Handler, Self, S, (State<Self>, Request)>;

    fn layer(&self, inner: S) -> Self::Service {
        let handler: Handler =
            |State(layer), request, next| Box::pin(async move { layer.handle(request, next).await });
        from_fn_with_state(self.clone(), handler).layer(inner)
    }
}

impl std::fmt::Debug for AnyServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AnyServer").finish_non_exhaustive()
    }
}

impl AnyServer {
    async fn handle(self, mut request: Request, next: Next) -> Response {
        let passed = Passed(self.forwarder.owner());
        if request.extensions_mut().insert(passed) == Some(passed) {
            return next.run(request).await;
        }
        let Some(admission) = self.server.handlers.admission() else {
            return self.serve(request, next).await;
        };
        let is_upgrade = request.headers().contains_key(UPGRADE);
        let (mut head, body) = request.into_parts();
        let mut response = match self.admit(&admission, &mut head, is_upgrade).await {
            Ok(true) => self.serve(Request::from_parts(head, body), next).await,
            Ok(false) => {
                (StatusCode::BAD_REQUEST, "the servers read this request differently").into_response()
            }
            Err(error) => keyed::refusal(error),
        };
        if is_upgrade && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    /// Whether a forwarded request is for the session or the key of its stream. Adds its forwarder and its key to its extensions.
    async fn admit(
        &self,
        admission: &Admission,
        request: &mut Parts,
        is_upgrade: bool,
    ) -> Result<bool, KeyError> {
        request.extensions.insert(Forwarded(admission.forwarder));
        if admission.is_keyed() {
            let key = self.key_of(request).await?;
            let is_admitted = admission.admit(key.as_ref().map_or("", |key| &key.name), is_upgrade);
            key.map(|key| request.extensions.insert(key));
            return Ok(is_admitted);
        }
        let query = request.uri.query().unwrap_or_default();
        let id = parameter(query, "EIO").and(parameter(query, "sid"));
        Ok(admission.admit(id.unwrap_or_default(), is_upgrade))
    }

    async fn serve(self, request: Request, next: Next) -> Response {
        let query = request.uri().query().unwrap_or_default();
        if parameter(query, "EIO").is_none() {
            return self.serve_application(request, next).await;
        }
        if *self.is_displaced.borrow() {
            return (StatusCode::SERVICE_UNAVAILABLE, "a newer process has the id of this server")
                .into_response();
        }
        let Some(id) = parameter(query, "sid") else {
            if self.engine.upgrade().is_some_and(|engine| engine.awaits_cluster())
                || !self.forwarder.router.search.admit_handshake().await
            {
                return (StatusCode::SERVICE_UNAVAILABLE, "the server is not ready").into_response();
            }
            return self.route(request, next, true).await;
        };
        let id = &*self.forwarder.ids.respell(id).into_owned();
        let is_poll = is_poll(&request);
        let (mut head, body) = request.into_parts();
        match self.forwarder.ids.read(id) {
            // Other servers only forward requests that this one owns, so no request is forwarded twice.
            Some((session, owner)) if owner == self.forwarder.owner() => {
                let token = parameter(head.uri.query().unwrap_or_default(), "t").unwrap_or_default();
                let check = if is_poll { self.forwarder.polls.check(id, token) } else { PollCheck::New };
                let session = session.to_owned();
                if self.evades_key(&head, &session).await {
                    return unknown_session();
                }
                set_session(&mut head.uri, &session);
                if !check.repeats_previous().await {
                    return self
                        .sessions
                        .serve(session, is_poll, Request::from_parts(head, body), next)
                        .await;
                }
                // The client must notice that it has lost messages, so its session is closed as if it had sent a close packet.
                next.clone().run(close_request(head.clone())).await;
                next.run(Request::from_parts(head, body)).await
            }
            Some((_, owner)) => {
                let id = id.to_owned();
                let forwarding = self.clone().forward(owner, id, Request::from_parts(head.clone(), body));
                let result =
                    if head.method == Method::POST { detached(forwarding).await } else { forwarding.await };
                match result {
                    Ok(response) => response,
                    Err(error) => {
                        tracing::debug!(error, "failed to forward a request");
                        // engineioxide responds that the session is unknown, because the id has the wrong length.
                        if self.evades_key(&head, "").await {
                            unknown_session()
                        } else {
                            next.run(Request::from_parts(head, Body::empty())).await
                        }
                    }
                }
            }
            None if self.evades_key(&head, id).await => unknown_session(),
            None => {
                // A plain id opens no session that has a longer one, because it is the socket id of a Socket.IO 2 client.
                if self.sessions.has_id(id) {
                    set_session(&mut head.uri, "");
                }
                next.run(Request::from_parts(head, body)).await
            }
        }
    }

    /// Serves a request that is not for Engine.IO. During a drain, the client has to send its next request over another connection.
    async fn serve_application(&self, request: Request, next: Next) -> Response {
        let handlers = &self.server.handlers;
        let running = handlers.enter();
        let is_http1 = request.version() <= Version::HTTP_11;
        let mut response = self.route(request, next, false).await;
        if is_http1 && handlers.is_in_grace() {
            response.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
        }
        match running {
            Some(running) if is_http1 => running.until_written(response),
            _ => response,
        }
    }

    /// Begins a session. The adapter finds its backlog in the extensions of the request.
    async fn handshake(&self, request: Request, next: Next, visit: Option<&Visit>) -> Response {
        let is_polling = is_poll(&request);
        let (mut head, body) = request.into_parts();
        let backlog = self.sessions.open();
        note_forwarder(&backlog, &head.extensions);
        if !is_polling {
            head.extensions.insert(Arc::clone(&backlog));
            let response = next.run(Request::from_parts(head, body)).await;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                self.sessions.all.offer_upgrade(&backlog);
                visit.inspect(|visit| visit.add_client(&backlog));
            }
            return response;
        }
        // The response must be readable here, even with a compression layer between this layer and socketioxide's.
        head.headers.remove(ACCEPT_ENCODING);
        let mut request = Request::from_parts(head.clone(), body);
        request.extensions_mut().insert(Arc::clone(&backlog));
        let session = PollingSession::new(backlog, head.uri.path());
        request.extensions_mut().insert(Arc::clone(&session));
        let response = session.handshake(request, next.clone()).await;
        let begin = |id: &str, settings: &str| {
            self.has_sessions.store(true, Ordering::Relaxed);
            session.set_max_payload(setting(settings, "maxPayload").unwrap_or(usize::MAX));
            let query = head.uri.query().unwrap_or_default();
            if parameter(query, "EIO") == Some("4")
                && let Some(interval_ms) = setting(settings, "pingInterval")
            {
                session.set_ping_interval(Duration::from_millis(interval_ms as u64));
            }
            let token = parameter(query, "t").unwrap_or_default();
            self.forwarder.polls.begin(&self.forwarder.name(id), token);
            self.sessions.begin_polling(id, &session, head, next);
            visit.inspect(|visit| visit.add_client(&session.backlog));
        };
        self.name_session(response, begin).await
    }

    /// Appends this server's identity to the session id in a handshake response, `0{"sid":"...",...}`. In Engine.IO 3, its length and a
    /// colon come first. `begin` gets the plain id, and the text after it.
    async fn name_session(&self, response: Response, begin: impl FnOnce(&str, &str)) -> Response {
        let length: Option<u64> =
            response.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        if response.status() != StatusCode::OK || length.is_none_or(|length| length > MAX_HANDSHAKE_BYTES) {
            return response;
        }
        let (mut parts, body) = response.into_parts();
        let Ok(mut body) = to_bytes(body, MAX_HANDSHAKE_BYTES as usize).await else {
            return Response::from_parts(parts, Body::empty());
        };
        let named = std::str::from_utf8(&body).ok().and_then(|body| {
            let counted = body.split_once(':').filter(|(length, _)| length.parse::<usize>().is_ok());
            let packet = counted.map_or(body, |(_, packet)| packet);
            let (id, rest) = packet.strip_prefix(r#"0{"sid":""#)?.split_once('"')?;
            begin(id, rest);
            let named = format!(r#"0{{"sid":"{}"{rest}"#, self.forwarder.name(id));
            Some(if counted.is_some() { format!("{}:{named}", named.len()) } else { named })
        });
        if let Some(named) = named {
            parts.headers.insert(CONTENT_LENGTH, HeaderValue::from(named.len()));
            body = named.into();
        }
        Response::from_parts(parts, Body::from(body))
    }

    /// Forwards a request to `owner` and returns its response. After a WebSocket upgrade, a task splices the two connections.
    async fn forward(self, owner: InstanceId, id: String, mut request: Request) -> Result<Response, String> {
        let client = client_of(&request);
        let upgrade = upgrade_of(&mut request);
        let _post = (request.method() == Method::POST).then(|| self.server.posts.lock().enter());
        let pending = self.forwarder.track_upgrade(owner, &id, client, &request);
        let mut response = self.forwarder.forward(owner, id.clone(), client, request).await?;
        self.splice_if_upgraded(upgrade, &mut response, (owner, id), pending);
        Ok(confirm_when_written(response))
    }

    fn splice_if_upgraded(
        &self,
        client: OnUpgrade,
        response: &mut Response,
        (owner, id): (InstanceId, String),
        pending: Option<PendingUpgrade>,
    ) {
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return;
        }
        let router = Arc::downgrade(&self.forwarder.router);
        let flush = Flush::new(&self.forwarder, owner, id);
        self.forwarder.flushes.offer(&flush);
        let (server, far_end) = (upgrade_of(&mut *response), response.extensions_mut().remove());
        tasks::spawn(async move {
            // The offer holds only a weak reference.
            let _flush = flush;
            let (Ok(client), Ok(server)) = tokio::join!(client, server) else { return };
            if let Some(pending) = pending {
                pending.succeed();
            }
            if !splice(TokioIo::new(client), TokioIo::new(server), far_end).await.unwrap_or(true) {
                count_stalled(&router);
            }
        });
    }
}

/// Runs a forwarded request in its own task, which continues if the client disconnects and the caller is cancelled. So a client's messages
/// arrive even if it does not wait for the response.
async fn detached(
    response: impl Future<Output = Result<Response, String>> + Send + 'static,
) -> Result<Response, String> {
    let (mut sender, receiver) = oneshot::channel();
    tasks::spawn(async move {
        let is_late = async {
            sender.closed().await;
            sleep(STALL_TIME).await;
        };
        let response = tokio::select! {
            response = response => response,
            () = is_late => return,
        };
        _ = sender.send(response);
    });
    receiver.await.unwrap_or_else(|_| Err("this server is shutting down".into()))
}

fn client_of(request: &Request) -> Option<ClientAddress> {
    request.extensions().get::<ConnectInfo<SocketAddr>>().map(|client| client.0.into())
}

/// A number from the text of a handshake response.
fn setting(settings: &str, name: &str) -> Option<usize> {
    settings.split_once(format!(r#""{name}":"#).as_str())?.1.split([',', '}']).next()?.parse().ok()
}

/// Replaces the session id in the query of a URI.
fn set_session(uri: &mut Uri, session: &str) {
    let pair = format!("sid={session}");
    let pairs = uri.query().unwrap_or_default().split('&');
    let pairs: Vec<&str> = pairs.map(|old| if old.starts_with("sid=") { &pair } else { old }).collect();
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = format!("{}?{}", uri.path(), pairs.join("&")).parse().ok();
    *uri = Uri::from_parts(parts).unwrap_or_default();
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::time::Duration;

    use axum::Router;
    use axum::serve::ListenerExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::connections::Connections;
    use crate::engine::forwarding::admission::SessionDigest;
    use crate::engine::forwarding::{Preamble, pool};
    use crate::quic::endpoint::MAX_FORWARDED;
    use crate::quic::fake_network::LATENCY;
    use crate::tests::simulation::{Port, listen, simulate};

    fn serve(node: &Node, app: Router) -> (Port, Connections) {
        let app = app.layer(any_server(node)).into_make_service_with_connect_info::<SocketAddr>();
        let (listener, port) = listen();
        let connections = Connections::of(node);
        let listener = connections.listener(listener).tap_io(|_| {});
        tokio::spawn(async move { axum::serve(listener, app).await });
        (port, connections)
    }

    #[test]
    fn forwarded_requests_end_with_their_clients_and_are_limited() {
        simulate(async |_, [a, b]| {
            let (_, on_a) = serve(&a, Router::new().fallback(std::future::pending::<()>));
            let (port, on_b) = serve(&b, Router::new().fallback(async || StatusCode::BAD_REQUEST));
            let id = a.forwarder().name("AAAAAAAAAAAAAAAA");
            let request = format!("GET /?EIO=4&transport=polling&sid={id} HTTP/1.1\r\nHost: b\r\n\r\n");
            let send = async || {
                let mut client = port.connect();
                client.write_all(request.as_bytes()).await.unwrap();
                client
            };
            let peer = &b.engine().router.peers()[0];
            let streams = || peer.forwarding.streams();
            let until = async |clients: usize| {
                while [on_a.count(), on_b.count(), streams()] != [clients; 3] {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            let mut clients = Vec::new();
            for _ in 0..50 {
                clients.push(send().await);
            }
            until(50).await;
            drop(clients);
            until(0).await;

            let all = peer.forwarding.reserve(MAX_FORWARDED).unwrap();
            let mut response = [0; 12];
            send().await.read_exact(&mut response).await.unwrap();
            assert_eq!(&response, b"HTTP/1.1 400", "the response of this server to an unknown session");
            drop(all);
            let failed = &b.engine().router.counters.forwarding_failures;
            assert_eq!(failed.load(std::sync::atomic::Ordering::Relaxed), 1);
        });
    }

    #[test]
    fn a_post_is_forwarded_even_if_its_client_disconnects_before_the_response() {
        simulate(async |_, [a, b]| {
            let (received, mut bodies) = tokio::sync::mpsc::unbounded_channel();
            let app = Router::new().fallback(async move |body: String| received.send(body).unwrap());
            serve(&a, app);
            let (port, _) = serve(&b, Router::new());
            let id = a.forwarder().name("AAAAAAAAAAAAAAAA");
            // The request has reached the layer by then, but not the owner.
            let disconnect = async |client| {
                sleep(LATENCY / 2).await;
                drop(client);
            };
            for number in 0..20 {
                let mut client = port.connect();
                let request = format!(
                    "POST /?EIO=4&transport=polling&sid={id} HTTP/1.1\r\nHost: b\r\nContent-Length: 2\r\n\r\n{number:02}"
                );
                client.write_all(request.as_bytes()).await.unwrap();
                disconnect(client).await;
                assert_eq!(bodies.recv().await.unwrap(), format!("{number:02}"));
            }

            // An aborted request closes the session, as it would on the owner.
            let mut client = port.connect();
            let request = format!(
                "POST /?EIO=4&transport=polling&sid={id} HTTP/1.1\r\nHost: b\r\nContent-Length: 2\r\n\r\n4"
            );
            client.write_all(request.as_bytes()).await.unwrap();
            disconnect(client).await;
            assert_eq!(bodies.recv().await.unwrap(), "1");
        });
    }

    #[test]
    fn an_upgrade_that_a_drain_abandons_ends_its_session() {
        simulate(async |_, [a, b]| {
            let (received, mut requests) = tokio::sync::mpsc::unbounded_channel();
            let app = Router::new().fallback(
                async move |uri: Uri, headers: axum::http::HeaderMap, body: String| {
                    let transport = parameter(uri.query().unwrap(), "transport").unwrap();
                    received.send(format!("{transport} {:?} {body}", headers["cookie"])).unwrap();
                    if transport == "websocket" {
                        std::future::pending::<()>().await;
                    }
                },
            );
            serve(&a, app);
            let (port, connections) = serve(&b, Router::new());
            let id = a.forwarder().name("AAAAAAAAAAAAAAAA");
            let request = format!(
                "GET /?EIO=4&transport=websocket&sid={id} HTTP/1.1\r\nHost: b\r\nCookie: c\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
            );
            for is_draining in [false, true] {
                let mut client = port.connect();
                client.write_all(request.as_bytes()).await.unwrap();
                assert_eq!(requests.recv().await.unwrap(), r#"websocket "c" "#);
                if is_draining {
                    connections.close_in_slices(&b).await;
                    b.drain().await;
                } else {
                    drop(client);
                    sleep(Duration::from_secs(1)).await;
                }
                assert_eq!(requests.try_recv().ok().as_deref(), is_draining.then_some(r#"polling "c" 1"#));
            }
        });
    }

    #[test]
    fn layers_and_handlers_read_the_same_request_on_both_paths() {
        simulate(async |_, nodes: [Node; 2]| {
            let (sender, mut seen) = tokio::sync::mpsc::unbounded_channel();
            let trust_proxy = async |mut request: Request| {
                let client = request.headers_mut().remove("x-forwarded-for").expect("it runs once");
                request.extensions_mut().insert(client);
                request
            };
            let describe = async move |mut head: axum::http::request::Parts, body: String| {
                let ConnectInfo::<SocketAddr>(address) = head.extensions.remove().unwrap();
                let client: HeaderValue = head.extensions.remove().unwrap();
                sender
                    .send((head.method, head.uri, head.version, head.headers, address, client, body))
                    .unwrap();
            };
            let app = Router::new().fallback(describe).layer(axum::middleware::map_request(trust_proxy));
            let ports = nodes.each_ref().map(|node| {
                let (listener, port) = listen();
                node.ignore_signals();
                tokio::spawn(crate::serve(node, listener, app.clone()).into_future());
                port
            });
            let id = nodes[0].forwarder().name("AAAAAAAAAAAAAAAA");
            for (method, transport, rest) in [
                ("GET", "polling", "\r\n"),
                ("POST", "polling", "Content-Length: 2\r\n\r\n40"),
                ("GET", "websocket", "Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"),
            ] {
                let request = format!(
                    "{method} /chat/?EIO=4&transport={transport}&name=%C3%A4&sid={id} HTTP/1.1\r\nHost: chat\r\nCookie: a\r\nCookie: ä\r\n\
                     X-Forwarded-For: 203.0.113.7\r\n{rest}"
                );
                let mut requests = Vec::new();
                for port in &ports {
                    let mut client = port.connect();
                    client.write_all(request.as_bytes()).await.unwrap();
                    requests.push(seen.recv().await.unwrap());
                }
                assert_eq!(requests[0], requests[1]);
            }
        });
    }

    #[test]
    fn requests_of_a_session_share_connections_to_its_server() {
        simulate(async |_, [a, b]| {
            // The client address is sent once per connection.
            let handler = async |ConnectInfo(client): ConnectInfo<SocketAddr>, body: String| {
                ([("keep-alive", "timeout=5")], format!("{client} {body}"))
            };
            let (_, on_a) = serve(&a, Router::new().fallback(handler));
            let (port, _) = serve(&b, Router::new());
            let mut clients = HashSet::new();
            for number in 0..20 {
                let id = a.forwarder().name(["AAAAAAAAAAAAAAAA", "BBBBBBBBBBBBBBBB"][number % 2]);
                let method = ["GET", "POST"][number / 2 % 2];
                let request = format!(
                    "{method} /?EIO=4&transport=polling&t=a{number}&sid={id} HTTP/1.1\r\nHost: b\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{number:02}"
                );
                let (mut tcp, mut response) = (port.connect(), String::new());
                tcp.write_all(request.as_bytes()).await.unwrap();
                tcp.read_to_string(&mut response).await.unwrap();
                let (client, body) = response.lines().last().unwrap().split_once(' ').unwrap();
                assert_eq!(body, format!("{number:02}"));
                assert!(
                    !response.contains("timeout=5"),
                    "only for the connection between the servers: {response}"
                );
                clients.insert(client.to_owned());
            }
            assert_eq!(
                (clients.len(), on_a.count()),
                (12, 4),
                "for each session and method, the third one is kept"
            );
            let forwarder = &b.engine().router.counters.forwarded;
            assert_eq!(forwarder.load(std::sync::atomic::Ordering::Relaxed), 20);
        });
    }

    #[test]
    fn an_owner_serves_only_the_session_of_a_stream_and_nothing_after_an_upgrade() {
        simulate(async |_, [a, b]| {
            serve(
                &a,
                Router::new()
                    .fallback(async |ConnectInfo(client): ConnectInfo<SocketAddr>| format!("<{client}>")),
            );
            let [own, other] = ["AAAAAAAAAAAAAAAA", "BBBBBBBBBBBBBBBB"].map(|id| a.forwarder().name(id));
            let get =
                |query: &str, headers: &str| format!("GET /?{query} HTTP/1.1\r\nHost: a\r\n{headers}\r\n");
            let valid = format!("EIO=4&sid={own}");
            let session = Some(SessionDigest::of(&own));
            let (named, unnamed) = (Preamble { session, ..Preamble::default() }, Preamble::default());
            // A valid request follows each of these.
            for (preamble, first, served) in [
                (named, get(&valid, ""), 2),
                (named, get(&format!("EIO=4&sid={other}"), ""), 1),
                (named, get(&format!("sid={own}"), ""), 1),
                (named, get("EIO=4&transport=polling", ""), 1),
                (unnamed, get(&valid, ""), 0),
                (named, get(&valid, "Upgrade: websocket\r\n"), 1),
                (Preamble { is_upgrade: true, ..named }, get(&valid, ""), 1),
            ] {
                let mut stream = b.forwarder().open(a.forwarder().owner(), preamble).await.unwrap();
                let requests = first + &get(&valid, "Connection: close\r\n");
                stream.write_all(requests.as_bytes()).await.unwrap();
                let mut responses = String::new();
                stream.read_to_string(&mut responses).await.unwrap();
                assert_eq!(responses.matches("<0.0.0.0:0>").count(), served, "{requests}{responses}");
            }
        });
    }

    #[test]
    fn a_holder_serves_only_the_key_of_a_stream() {
        simulate(async |_, [a, b]| {
            let [(keys, _), (_, port)] = [(&a, "a"), (&b, "b")].map(|(node, name)| {
                let keys = crate::Keys::builder(async |_, _| Ok(())).key_of_parameter(name).start(node);
                (keys.unwrap(), serve(node, Router::new().fallback(async || ())).0)
            });
            assert!(keys.claim("game").await.unwrap());
            for (query, status) in [("a=game", "200"), ("a=other", "400"), ("", "400")] {
                let (mut client, mut response) = (port.connect(), [0; 12]);
                let request = format!("GET /?b=game&{query} HTTP/1.1\r\nHost: b\r\n\r\n");
                client.write_all(request.as_bytes()).await.unwrap();
                client.read_exact(&mut response).await.unwrap();
                assert_eq!(response, format!("HTTP/1.1 {status}").as_bytes(), "{query}");
            }
        });
    }

    #[test]
    fn an_unsent_request_is_retried_on_a_new_connection() {
        simulate(async |_, [a, b]| {
            serve(&a, Router::new().fallback(async |body: String| body));
            let (own, id) = (any_server(&b), a.forwarder().name("AAAAAAAAAAAAAAAA"));
            let far = pool::tests::fill(&b.forwarder().pool, (id.clone(), None, Method::POST)).await;
            // When the request is sent, no task has noticed yet that the connection is closed.
            drop(far);
            let request = Request::post(format!("/?EIO=4&sid={id}")).body(Body::from("hello")).unwrap();
            let response = own.forward(a.forwarder().owner(), id, request).await.unwrap();
            assert_eq!(to_bytes(response.into_body(), 100).await.unwrap(), "hello");
        });
    }

    #[test]
    fn a_duplicate_poll_closes_the_session() {
        simulate(async |_, [a, b]| {
            let received = Arc::new(parking_lot::Mutex::new(Vec::new()));
            let bodies = Arc::clone(&received);
            let app = Router::new().fallback(async move |method: Method, body: String| {
                bodies.lock().push(format!("{method} {body}"));
            });
            let (on_a, _) = serve(&a, app);
            let (on_b, _) = serve(&b, Router::new());
            let id = a.forwarder().name("AAAAAAAAAAAAAAAA");
            // The response to the third request was lost.
            for (port, method, text) in
                [(&on_b, "GET", "t1"), (&on_a, "POST", "t1"), (&on_b, "GET", "t2"), (&on_a, "GET", "t2")]
            {
                let request = format!(
                    "{method} /?EIO=4&transport=polling&t={text}&sid={id} HTTP/1.1\r\nHost: b\r\nConnection: close\r\n\r\n"
                );
                let (mut tcp, mut response) = (port.connect(), String::new());
                tcp.write_all(request.as_bytes()).await.unwrap();
                tcp.read_to_string(&mut response).await.unwrap();
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            assert_eq!(*received.lock(), ["GET ", "POST ", "GET ", "POST 1", "GET "]);
        });
    }

    #[test]
    fn a_poll_without_a_token_closes_the_session_if_the_previous_response_was_not_passed_on() {
        simulate(async |_, [a, b]| {
            let closes = Arc::new(parking_lot::Mutex::new(0));
            let counter = Arc::clone(&closes);
            let app = Router::new().fallback(async move |uri: Uri, body: String| {
                *counter.lock() += usize::from(body == "1");
                ([(CONNECTION, if uri.path() == "/last" { "close" } else { "keep-alive" })], "6")
            });
            let (on_a, _) = serve(&a, app);
            let (on_b, _) = serve(&b, Router::new());
            let id = a.forwarder().name("AAAAAAAAAAAAAAAA");
            let uri = |path: &str| format!("{path}?EIO=4&transport=polling&sid={id}");
            let poll = async |port: &Port, path: &str| {
                let request = format!("GET {} HTTP/1.1\r\nHost: b\r\nConnection: close\r\n\r\n", uri(path));
                let mut tcp = port.connect();
                tcp.write_all(request.as_bytes()).await.unwrap();
                tcp.read_to_string(&mut String::new()).await.unwrap();
            };
            for (port, path) in [(&on_b, "/"), (&on_b, "/"), (&on_a, "/"), (&on_b, "/last"), (&on_a, "/")] {
                poll(port, path).await;
            }
            assert_eq!(*closes.lock(), 0);

            let request = Request::get(uri("/")).body(Body::empty()).unwrap();
            let held = any_server(&b).forward(a.forwarder().owner(), id.clone(), request).await.unwrap();
            poll(&on_a, "/").await;
            assert_eq!(*closes.lock(), 1);
            drop(held);
        });
    }

    #[test]
    fn the_socket_id_of_a_socket_io_2_client_opens_no_session() {
        const ID: &str = "AAAAAAAAAAAAAAAA";
        simulate(async |_, [node]| {
            let sessions = Arc::new(parking_lot::Mutex::new(Vec::new()));
            let engine_io = async move |request: Request| {
                let id = parameter(request.uri().query().unwrap(), "sid").map(|id| format!("<{id}>"));
                sessions.lock().push(request.extensions().clone());
                let body = id.unwrap_or_else(|| format!(r#"27:0{{"sid":"{ID}"}}"#));
                ([(CONTENT_LENGTH, body.len())], body)
            };
            let (port, _) = serve(&node, Router::new().fallback(engine_io));
            let send = async |method: &str, query: &str| {
                let request = format!("{method} /?transport=polling&{query} HTTP/1.0\r\n\r\n");
                let (mut tcp, mut response) = (port.connect(), String::new());
                tcp.write_all(request.as_bytes()).await.unwrap();
                tcp.read_to_string(&mut response).await.unwrap();
                response.lines().last().unwrap().to_owned()
            };
            let named = node.forwarder().name(ID);
            assert_eq!(send("GET", "EIO=3").await, format!(r#"43:0{{"sid":"{named}"}}"#));
            assert_eq!(send("POST", &format!("EIO=3&xsid={named}&sid={named}")).await, format!("<{ID}>"));
            for start in ["EIO=3", "EIO=4", &format!("EIO=3&xsid={ID}"), &format!("EIO=3&sid={ID}")] {
                assert_eq!(send("POST", &format!("{start}&sid={ID}")).await, "<>", "{start}");
            }
        });
    }

    #[test]
    fn forwarding_works_in_a_nested_router_and_around_compression() {
        simulate(async |_, [a, b]| {
            let compresses = async |headers: axum::http::HeaderMap| {
                let is_readable = !headers.contains_key(ACCEPT_ENCODING);
                let body =
                    if is_readable { r#"0{"sid":"AAAAAAAAAAAAAAAA","upgrades":[]}"# } else { "\u{1f}\u{8b}" };
                ([(CONTENT_LENGTH, body.len())], body)
            };
            let mut servers = Vec::new();
            for node in [&a, &b] {
                let app = Router::new().fallback(compresses).layer(any_server(node));
                let (listener, port) = listen();
                servers.push(port);
                let listener = Connections::of(node).listener(listener);
                let app = Router::new().nest_service("/api", app);
                tokio::spawn(async move { axum::serve(listener, app).await });
            }
            let send = async |server: &Port, query: &str| {
                let request = format!(
                    "GET /api/socket.io/?EIO=4&transport=polling{query} HTTP/1.1\r\nHost: a\r\nAccept-Encoding: gzip\r\nConnection: close\r\n\r\n"
                );
                let (mut tcp, mut response) = (server.connect(), Vec::new());
                tcp.write_all(request.as_bytes()).await.unwrap();
                tcp.read_to_end(&mut response).await.unwrap();
                String::from_utf8_lossy(&response).into_owned()
            };
            let response = send(&servers[0], "").await;
            let id = response.split('"').nth(3).unwrap();
            assert_eq!(
                a.forwarder().ids.read(id).map(|(session, _)| session),
                Some("AAAAAAAAAAAAAAAA"),
                "{response}"
            );
            let response = send(&servers[1], &format!("&sid={id}")).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
            let forwarder = &b.engine().router.counters.forwarded;
            assert_eq!(forwarder.load(std::sync::atomic::Ordering::Relaxed), 1);
        });
    }
}
