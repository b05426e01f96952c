//! Takes requests of clients whose session is on this server from the others.
//!
//! JavaScript gets each connection between two servers as a socket of the system, with everything that Node.js does for sockets.
//! The other end of the socket is here, and a task copies the bytes between it and the other server.

use std::io;
use std::net::SocketAddr;

use crate::base::tasks;
use crate::bridge::sockets::pair;
use crate::engine::forwarding::splice;
use crate::node::Node;

/// Returns a function that gives the server while it runs, also while it drains. It does not keep the server running.
pub fn while_running(node: &Node) -> impl Fn() -> Option<Node> + Send + 'static + use<> {
    node.downgrade()
}

/// The part that follows the id of a session in the id that its client gets. It names this server.
pub fn name_session(node: &Node, id: &str) -> String {
    node.detours().name(id).split_off(id.len())
}

/// Whether a session id names another server.
pub fn is_elsewhere(node: &Node, id: &str) -> bool {
    let forwarder = node.detours();
    let owner = forwarder.ids.read(id).map(|(_, owner)| owner);
    if owner.is_none() {
        forwarder.unknown();
    }
    owner.is_some_and(|owner| owner != forwarder.owner())
}

/// Passes connections from other servers to `take`, each as the descriptor of a socket and with the address of its client. Must be called
/// in the runtime of the server.
pub fn take_requests(node: &Node, take: impl Fn(i32, SocketAddr) + Send + 'static) {
    let mut streams = node.detours().listen();
    tasks::spawn(async move {
        while let Some((stream, client)) = streams.recv().await {
            match pair() {
                Ok((near, far)) => {
                    tasks::spawn(async move { _ = splice(stream, near).await });
                    take(far, client);
                }
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
                Err(error) => tracing::warn!(%error, "a request of another server is refused"),
            }
        }
    });
}
