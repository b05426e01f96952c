//! The API that 0.8.0 added: rebalancing.
//!
//! A test compiles it against the current crate; nothing runs it. This file is never edited: everything it uses is promised to users. Later
//! additions to the API get a program of their own.

use roomcast::NodeBuilder;
use roomcast::socketioxide::SocketRef;
use socketioxide::adapter::Adapter;

pub fn pool(builder: NodeBuilder, name: String) -> NodeBuilder {
    builder.rebalance("web").rebalance(&name).rebalance(name)
}

pub fn exempt(socket: &SocketRef, is_exempt: bool) {
    let () = socket.exempt_from_rebalancing(is_exempt);
}

pub fn exempt_with_any_adapter<A: Adapter>(socket: &SocketRef<A>) {
    socket.exempt_from_rebalancing(true);
}
