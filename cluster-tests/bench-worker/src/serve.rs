//! The Socket.IO server of the benchmarks `clients` and `many_clients`. A client joins the room that it names; `say` goes to the
//! room's other members, and `announce` to all clients. The server is identical for every adapter, except for the types.
//! The Redis adapter needs the previous version of socketioxide.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use roomcast::connections::Connections;
use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr};
use roomcast::{ClusterSecret, Node, any_server};
use socketioxide::adapter::{Emitter, LocalAdapter};
use socketioxide::extract::SocketRef;
use socketioxide_redis::drivers::redis::RedisDriver;
use socketioxide_redis::{RedisAdapterConfig, RedisAdapterCtr};
use tokio::net::TcpListener;

use crate::Outcome;
use crate::wires::roomcast::SECRET;

pub(crate) type RedisAdapter = socketioxide_redis::RedisAdapter<socketioxide_for_redis::adapter::Emitter>;
pub(crate) type RedisSocketRef = socketioxide_for_redis::extract::SocketRef<RedisAdapter>;

/// Send queue capacity per client, in messages.
pub(crate) const BUFFER: usize = 4096;
/// Capacity of the queue between the Redis client and the adapter, which all clients share. The default of 1,024 drops
/// messages here.
const STREAM: usize = 1 << 16;
/// The clients connect at once, so all their heartbeats would fall into one measurement.
const PING_INTERVAL: Duration = Duration::from_secs(600);

macro_rules! layer {
    ($socketioxide:ident, $adapter:expr, $Adapter:ty, $SocketRef:ty) => {{
        use $socketioxide::SocketIo;
        use $socketioxide::extract::{AckSender, Data};
        let builder = SocketIo::builder().max_buffer_size(BUFFER).ping_interval(PING_INTERVAL);
        let (layer, io) = builder.with_adapter::<$Adapter>($adapter).build_layer();
        let opened = io.ns("/", async |socket: $SocketRef| {
            socket.on(
                "join",
                async |socket: $SocketRef, Data(room): Data<String>, done: AckSender<$Adapter>| {
                    socket.join(room);
                    let _ = done.send(&());
                },
            );
            socket.on("say", async |socket: $SocketRef, Data((room, text)): Data<(String, String)>| {
                // The clients detect lost messages.
                let _ = socket.to(room).emit("said", &text).await;
            });
            socket.on("announce", async |io: SocketIo<$Adapter>, Data(text): Data<String>| {
                let _ = io.emit("said", &text).await;
            });
            // Events that arrive before the handlers are registered are dropped.
            let _ = socket.emit("ready", &());
        });
        (Router::new().layer(layer), opened)
    }};
}

/// Runs a server until the benchmark exits. `address` is that of the broker or of the first roomcast server.
pub(crate) async fn run(system: &str, name: &str, address: SocketAddr) -> Outcome<()> {
    crate::processes::allow_many_files()?;
    let (app, connections) = match system {
        "roomcast" | "roomcast-missed" => {
            let node = start_node(name, address).await?;
            let adapter = RoomcastAdapterCtr::new(&node);
            let adapter = if system == "roomcast" { adapter } else { adapter.keep_missed() };
            let (app, opened) =
                layer!(socketioxide, adapter, RoomcastAdapter<Emitter>, roomcast::socketioxide::SocketRef);
            opened.await?;
            let served = (app.layer(any_server(&node)), Some(Connections::of(&node)));
            // It runs as long as this process.
            std::mem::forget(node);
            served
        }
        "redis" => {
            let adapter = redis_adapter(address).await?;
            let (app, opened) = layer!(socketioxide_for_redis, adapter, RedisAdapter, RedisSocketRef);
            opened.await?;
            (app, Some(Connections::new()))
        }
        "no-adapter" => (layer!(socketioxide, (), LocalAdapter, SocketRef).0, None),
        _ => return Err("no adapter has this name".into()),
    };
    let http = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", http.local_addr()?);
    exit_with_bench();
    match connections {
        Some(connections) => Ok(axum::serve(connections.listener(http), app).await?),
        None => Ok(axum::serve(http, app).await?),
    }
}

/// The server named 0 listens at the address, and is the seed of the others.
pub(crate) async fn start_node(name: &str, address: SocketAddr) -> Outcome<Node> {
    let builder = Node::builder().cluster("bench").secret(ClusterSecret::parse(SECRET)?).id(name);
    let builder =
        if name == "0" { builder.listen(address) } else { builder.listen("127.0.0.1:0").seeds([address]) };
    let node = builder.start().await?;
    // Each server waits for as many others as its number, so the last one waits for all.
    while node.members().len() <= name.parse()? {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(node)
}

pub(crate) async fn redis_adapter(address: SocketAddr) -> Outcome<RedisAdapterCtr<RedisDriver>> {
    let client = crate::redis_client::open(address, "resp3")?;
    let config = RedisAdapterConfig::new().with_stream_buffer(STREAM);
    Ok(RedisAdapterCtr::new_with_redis_config(&client, config).await?)
}

/// Ends this process when the bench closes the other end of the standard input.
pub(crate) fn exit_with_bench() {
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        std::process::exit(0);
    });
}
