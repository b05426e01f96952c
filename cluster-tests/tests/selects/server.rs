//! A server whose clients order operations on any selection, for `src/nodejs/tests/socket-ids.test.mjs`. It also has presence.

mod presence;

use std::convert::Infallible;
use std::error::Error;
use std::time::Duration;

use futures_util::StreamExt;
use roomcast::socketioxide::{AckSender, RoomcastAdapter, RoomcastAdapterCtr, SocketIo, SocketRef};
use roomcast::{Namespace, Node};
use serde::Deserialize;
use socketioxide::extract::Data;
use socketioxide::handler::ConnectHandler;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[derive(Deserialize)]
struct Order {
    op: Op,
    rooms: Vec<String>,
    except: Vec<String>,
    /// The event or the room.
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Op {
    Emit,
    Ask,
    Fetch,
    Join,
    Leave,
    Disconnect,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let node = Node::from_env()?.start().await?;
    let main = node.namespace("/")?;
    presence::inform(&main);
    let builder = socketioxide::SocketIo::builder().max_payload(20_000_000);
    let (layer, io) =
        builder.with_adapter::<RoomcastAdapter<_>>(RoomcastAdapterCtr::new(&node)).build_layer();
    let prepare = async move |socket: SocketRef, Data(auth): Data<serde_json::Value>| {
        socket.join(Vec::<String>::deserialize(&auth["rooms"]).unwrap_or_default());
        presence::prepare(main.clone(), &socket, &auth);
        socket.on("adapter", async |io: SocketIo, Data(order), ack: AckSender| {
            let _ = ack.send(&(with_adapter(&io, order).await.expect("it succeeds"),));
        });
        socket.on("native", async move |Data(order), ack: AckSender| {
            let _ = ack.send(&(with_native_api(&main, order).await.expect("it succeeds"),));
        });
        Ok::<_, Infallible>(())
    };
    io.ns("/", (async || {}).with(prepare)).await?;
    let clients = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let status = roomcast::status::serve(&node, "127.0.0.1:0").await?;
    println!(
        "ready http={} admin={} listen={}",
        clients.local_addr()?,
        status.local_addr(),
        node.local_addr()
    );
    Ok(axum::serve(clients, axum::Router::new().layer(layer)).await?)
}

/// Returns the ids of the sockets that were fetched or have acknowledged.
async fn with_adapter(io: &SocketIo, Order { op, rooms, except, name }: Order) -> Result<Vec<String>> {
    let selection = io.to(rooms).except(except).timeout(Duration::from_secs(60));
    match op {
        Op::Emit => selection.emit(name, &()).await?,
        Op::Join => selection.join(name).await?,
        Op::Leave => selection.leave(name).await?,
        Op::Disconnect => selection.disconnect().await?,
        Op::Fetch => {
            return Ok(selection.fetch_sockets().await?.iter().map(|it| it.data().id.to_string()).collect());
        }
        Op::Ask => {
            let acks = selection.emit_with_ack::<_, String>(name, &()).await?;
            return Ok(acks.map(|(id, _)| id.to_string()).collect().await);
        }
    }
    Ok(Vec::new())
}

async fn with_native_api(main: &Namespace, Order { op, rooms, except, name }: Order) -> Result<Vec<String>> {
    let selection = if rooms.is_empty() { main.all() } else { main.to(rooms) }.except(except);
    match op {
        Op::Emit => selection.emit_event(&name, &())?,
        Op::Join => selection.join(name)?,
        Op::Leave => selection.leave(name)?,
        Op::Disconnect => selection.disconnect()?,
        Op::Fetch => return Ok(selection.sockets().await?.value.into_iter().map(|it| it.id).collect()),
        Op::Ask => return Err("the native API asks only its own clients".into()),
    };
    Ok(Vec::new())
}
