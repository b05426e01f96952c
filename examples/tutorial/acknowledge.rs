//! The tutorial's server, with the recipe "Acknowledge without loss" of `docs/recipes.md`. To run it, copy it over `examples/hello.rs`.
//! In a project of your own, it needs `cargo add serde_json`.

use std::convert::Infallible;
use std::error::Error;
use std::io::Write;

use roomcast::Node;
use roomcast::socketioxide::{AckSender, RoomcastAdapterCtr, SocketRef, in_order};
use socketioxide::extract::Data;
use socketioxide::handler::ConnectHandler;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().log_internal_errors(false).init(); // keep running if the log's disk is full
    let node = Node::from_env()?.start().await?;
    let (layer, io) = RoomcastAdapterCtr::new(&node).keep_missed().into_builder().build_layer();
    // Middleware runs before the connection is confirmed, so the handlers see the client's first event.
    let prepare = async |socket: SocketRef, node: Node| {
        take_posts(&socket, &node);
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
    let own = node.clone();
    io.ns("/", (async || {}).with(move |socket: SocketRef| prepare(socket, own.clone()))).await?;
    let addr = std::env::var("HTTP").ok().filter(|addr| !addr.is_empty());
    let addr = addr.unwrap_or_else(|| "127.0.0.1:3001".to_owned());
    let listener = tokio::net::TcpListener::bind(&addr).await;
    let listener = listener.map_err(|error| format!("cannot listen on {addr}: {error}"))?;
    println!("{} serves clients on http://{}", node.id(), listener.local_addr()?);
    // Needs no sticky sessions, and shuts down gracefully at SIGTERM or Ctrl-C.
    Ok(roomcast::serve(&node, listener, axum::Router::new().layer(layer)).await?)
}

/// Stores, emits and flushes each post before it is acknowledged.
fn take_posts(socket: &SocketRef, node: &Node) {
    let node = node.clone();
    socket.on("post", move |socket: SocketRef, Data(post): Data<(String, String)>, ack: AckSender| {
        let node = node.clone();
        let accept = async move {
            let mut store = std::fs::File::options().create(true).append(true).open("posts.jsonl")?;
            store.write_all(format!("{}\n", serde_json::to_string(&post)?).as_bytes())?;
            socket.within("lobby").emit("posted", &post).await?;
            node.flush().await?;
            Ok::<_, Box<dyn Error>>(ack.send(&())?)
        };
        async { accept.await.unwrap_or_else(|error| eprintln!("a post was not acknowledged: {error}")) }
    });
    socket.on("load", async |ack: AckSender| {
        let _ = ack.send(&std::fs::read_to_string("posts.jsonl").unwrap_or_default());
    });
}
