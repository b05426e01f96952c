//! A plain socketioxide program migrated to roomcast: only its imports and the lines that build the server have changed.
//!
//! Its function signatures name every type that is generic over the adapter. Clients have to log in.

use std::error::Error;
use std::time::Duration;

use futures_util::StreamExt;
use roomcast::Node;
use roomcast::socketioxide::ack::AckStream;
use roomcast::socketioxide::{
    AckSender, BroadcastOperators, ConfOperators, RemoteSocket, RoomcastAdapter, RoomcastAdapterCtr, Socket,
    SocketIo, SocketIoBuilder, SocketIoLayer, SocketIoService, SocketRef,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use socketioxide::SendError;
use socketioxide::extract::{Data, Event, Extension, TryData};
use socketioxide::handler::ConnectHandler;
use socketioxide::socket::{DisconnectReason, Sid};

#[derive(Clone, Deserialize, Serialize)]
struct User {
    name: String,
}

#[derive(Deserialize)]
struct Say {
    room: String,
    text: String,
}

/// A part of the program that emits.
struct Notifier {
    io: SocketIo,
}

impl Notifier {
    fn to(&self, room: &str) -> BroadcastOperators {
        self.io.to(room.to_owned()).timeout(Duration::from_secs(5))
    }

    async fn ask(&self, room: &str) -> usize {
        match self.to(room).emit_with_ack("question", "are you there?").await {
            Ok(acks) => count(acks).await,
            Err(_) => 0,
        }
    }
}

async fn count(acks: AckStream<Value>) -> usize {
    acks.filter(|(_, ack)| std::future::ready(ack.is_ok())).count().await
}

fn greet(to: ConfOperators<'_>, user: &User) -> Result<(), SendError> {
    to.emit("hello", user)
}

async fn introduce(user: &User, sockets: Vec<RemoteSocket>) {
    for socket in sockets {
        let _ = socket.emit("new", user).await;
    }
}

fn address(socket: &Socket) -> String {
    socket.req_parts().uri.to_string()
}

fn serve(builder: SocketIoBuilder) -> (SocketIoLayer, SocketIo) {
    builder.build_layer()
}

/// Frameworks other than axum take a service.
pub fn service<S: Clone>(builder: SocketIoBuilder, inner: S) -> (SocketIoService<S>, SocketIo) {
    builder.build_with_inner_svc(inner)
}

async fn log_in(socket: SocketRef, TryData(user): TryData<User>) -> Result<(), String> {
    let user = user.map_err(|error| format!("who are you? {error}"))?;
    socket.extensions.insert(user);
    Ok(())
}

async fn on_connect(socket: SocketRef, io: SocketIo, Extension(user): Extension<User>) {
    println!("{} has come to {}", user.name, address(&socket));
    socket.join("lobby");
    socket.on("say", on_say);
    socket.on("kick", on_kick);
    socket.on_fallback(async |Event(event): Event, Data(data): Data<Value>| println!("{event}: {data}"));
    socket.on_disconnect(on_disconnect);
    let _ = greet(socket.volatile(), &user);
    introduce(&user, io.to("lobby").fetch_sockets().await.unwrap_or_default()).await;
}

async fn on_say(socket: SocketRef, Data(Say { room, text }): Data<Say>, io: SocketIo, ack: AckSender) {
    let _ = socket.to(room.clone()).emit("said", &text).await;
    let _ = ack.send(&Notifier { io }.ask(&room).await);
}

async fn on_kick(io: SocketIo, Data(id): Data<Sid>, ack: AckSender) {
    let _ = ack.send(&io.get_socket(id).is_some_and(|socket| socket.disconnect().is_ok()));
}

async fn on_disconnect(socket: SocketRef, reason: DisconnectReason, Extension(user): Extension<User>) {
    println!("{} has gone: {reason}", user.name);
    let _ = socket.broadcast().emit("gone", &user).await;
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let node = Node::from_env()?.start().await?;
    let builder = SocketIo::builder().max_buffer_size(4096);
    let (layer, io) = serve(builder.with_adapter::<RoomcastAdapter<_>>(RoomcastAdapterCtr::new(&node)));
    io.ns("/", on_connect.with(log_in)).await?;
    let listener = tokio::net::TcpListener::bind(std::env::var("HTTP")?).await?;
    axum::serve(listener, axum::Router::new().layer(layer)).await?;
    Ok(())
}
