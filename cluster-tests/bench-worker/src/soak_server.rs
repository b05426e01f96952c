//! A server of `just bench soak`, as `cluster-tests/js/soak/cluster.mjs` describes it.

use axum::Router;
use axum::routing::get;
use roomcast::connections::Connections;
use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr, SocketRef};
use roomcast::{Node, any_server};
use serde::Deserialize;
use serde_json::json;
use socketioxide::SocketIo;
use socketioxide::extract::Data;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::Outcome;
use crate::serve::exit_with_bench;

#[derive(Deserialize)]
struct Auth {
    room: String,
}

/// Runs until SIGTERM, and then shuts down gracefully.
pub(crate) async fn run() -> Outcome<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let node = Node::from_env()?.start().await?;
    let adapter = RoomcastAdapterCtr::new(&node).keep_missed();
    let (layer, io) = SocketIo::builder().with_adapter::<RoomcastAdapter<_>>(adapter).build_layer();
    let opened = io.ns("/", async |socket: SocketRef, Data(auth): Data<Auth>| {
        socket.on("say", async |socket: SocketRef, Data((room, text)): Data<(String, String)>| {
            // The users count their messages.
            let _ = socket.within(room).emit("said", &text).await;
        });
        socket.rejoin(auth.room).await;
    });
    opened.await?;
    let memory = async || json!({ "live malloc bytes (MiB)": malloc_mib() }).to_string();
    let app = Router::new().route("/memory", get(memory)).layer(layer).layer(any_server(&node));
    let http = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", http.local_addr()?);
    exit_with_bench();
    let connections = Connections::of(&node);
    tokio::spawn(axum::serve(connections.listener(http), app).into_future());

    terminate.recv().await;
    node.leave();
    connections.stop_accepting();
    connections.close_in_slices(&node).await;
    node.drain().await;
    Ok(())
}

/// The bytes in use, as glibc counts them. An allocator that counts would slow down the other benchmarks of this program.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "`mallinfo2` has no preconditions, and no safe wrapper")]
fn malloc_mib() -> Option<f64> {
    let info = unsafe { libc::mallinfo2() };
    Some((info.uordblks + info.hblkhd) as f64 / f64::from(1 << 20))
}

#[cfg(not(target_env = "gnu"))]
fn malloc_mib() -> Option<f64> {
    None
}
