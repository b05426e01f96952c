//! The constructor of the session forwarding layer, which `engine::forwarding` implements.

use super::Node;
use crate::engine::forwarding::layer::AnyServer;

/// A layer around that of socketioxide, so that a load balancer can send each request of a client to any server. Sticky sessions
/// are not needed then.
///
/// ```no_run
/// # fn doc(node: roomcast::Node, socketio: socketioxide::layer::SocketIoLayer) {
/// let app: axum::Router = axum::Router::new().layer(socketio).layer(roomcast::any_server(&node));
/// # }
/// ```
///
/// With this layer, the ids of sessions name their server. A request that arrives at another server is passed on, also for
/// WebSockets. On the server of the session, it comes out of the first open listener of
/// [`Connections::of`](crate::connections::Connections::of); without such a listener, no request can be passed on. `ConnectInfo`
/// has the address of the client there, too, and the headers are the same. The port can be that of an earlier connection of the client.
///
/// The service has to be a `Router` of axum; others fit into one with `Router::new().fallback_service(service)`.
///
/// If the server of a session is gone, the client gets the error for an unknown session, and connects again. Clients of version 2 of
/// Socket.IO (`EIO=3`) still need sticky sessions: their session id is also the id of their socket, so it cannot name the server. All
/// clients need sticky sessions while a server of the cluster has no such layer.
///
/// The layer also measures the backlog of each client for [`Config::client_memory_bytes`](crate::Config::client_memory_bytes), and answers
/// Socket.IO requests with 503 while a newer process has taken the id of this server.
pub fn any_server(node: &Node) -> AnyServer {
    let engine = node.engine();
    AnyServer::new(node.detours(), &engine.backlogs, engine.is_displaced.subscribe())
}
