//! Accepts requests that other servers forward for sessions on this server.
//!
//! The binding gets each forwarded connection as an operating system socket, so all of Node.js's socket handling applies. A task splices the
//! other end of that socket to the stream from the forwarding server.

use std::io;
use std::sync::Arc;

use super::sockets::pair;
use crate::base::tasks;
use crate::bridge::Queue;
use crate::bridge::messages::Message;
use crate::engine::forwarding::splice;
use crate::node::Node;

/// The suffix for the client-facing session id, which encodes this server as the owner.
pub fn name_session(node: &Node, id: &str) -> String {
    node.forwarder().name(id).split_off(id.len())
}

/// Whether a session id encodes another server as its owner. `None` if no server of this cluster has issued it.
pub fn is_elsewhere(node: &Node, id: &str) -> Option<bool> {
    let forwarder = node.forwarder();
    let owner = forwarder.ids.read(id).map(|(_, owner)| owner);
    if owner.is_none() {
        forwarder.unknown();
    }
    owner.map(|owner| owner != forwarder.owner())
}

/// Queues a message for each forwarded connection, with a socket descriptor and the client's address. Must be called in the server's runtime.
pub fn take_requests(node: &Node, queue: Arc<Queue>) {
    let mut streams = node.forwarder().listen();
    tasks::spawn(async move {
        while let Some((stream, client)) = streams.recv().await {
            match pair() {
                Ok((near, far)) => {
                    tasks::spawn(async move { _ = splice(stream, near).await });
                    queue.put(
                        &Message::Connection { socket: far, address: client.ip(), port: client.port() },
                        &[],
                    );
                }
                Err(error) if error.kind() == io::ErrorKind::Unsupported => stream.refuse(),
                Err(error) => {
                    tracing::warn!(%error, "refused a request that another server forwarded");
                    stream.refuse();
                }
            }
        }
    });
}
