//! A Socket.IO server that can join a cluster. A single server needs no configuration:
//!
//! ```text
//! cargo run --example hello
//! ```
//!
//! `docs/tutorial.md` in the repository shows how to run it as a cluster.

use std::convert::Infallible;
use std::error::Error;

use roomcast::Node;
use roomcast::socketioxide::{RoomcastAdapterCtr, SocketRef, in_order};
use socketioxide::extract::Data;
use socketioxide::handler::ConnectHandler;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().log_internal_errors(false).init(); // keep running if the log's disk is full
    let node = Node::from_env()?.start().await?;
    let (layer, io) = RoomcastAdapterCtr::new(&node).keep_missed().into_builder().build_layer();
    // Middleware runs before the connection is confirmed, so the handlers see the client's first event.
    let prepare = async |socket: SocketRef| {
        socket.rejoin("lobby").await; // replays the messages that a reconnecting client missed
        socket.on("say", |socket: SocketRef, Data(text): Data<String>| {
            // Without `in_order`, two events from one client can be handled out of order.
            in_order(async move {
                // To everyone else in the room, on every server.
                let _ = socket.to("lobby").emit("said", &text).await;
            })
        });
        Ok::<_, Infallible>(())
    };
    io.ns("/", (async || {}).with(prepare)).await?;
    let addr = std::env::var("HTTP").ok().filter(|addr| !addr.is_empty());
    let addr = addr.unwrap_or_else(|| "127.0.0.1:3001".to_owned());
    let listener = tokio::net::TcpListener::bind(&addr).await;
    let listener = listener.map_err(|error| format!("cannot listen on {addr}: {error}"))?;
    println!("{} serves clients on http://{}", node.id(), listener.local_addr()?);
    // Needs no sticky sessions, and shuts down gracefully at SIGTERM or Ctrl-C.
    Ok(roomcast::serve(&node, listener, axum::Router::new().layer(layer)).await?)
}
