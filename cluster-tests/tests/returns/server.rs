//! A server for replay tests: emits numbered messages to several rooms and to all clients.

use std::convert::Infallible;
use std::env;
use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use roomcast::connections::Connections;
use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr, SocketRef, in_order};
use roomcast::{Node, SocketIoParser, any_server};
use serde::Deserialize;
use socketioxide::extract::{Data, TryData};
use socketioxide::handler::ConnectHandler;
use socketioxide::{ParserConfig, SocketIo};
use tokio::net::TcpListener;
use tokio::time::{Instant, interval};

/// One in this many messages goes to all clients.
const TO_ALL: u64 = 10;

#[derive(Deserialize)]
struct Auth {
    rooms: Vec<String>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let number = |name: &str| -> Result<u64, Box<dyn Error>> { Ok(env::var(name)?.parse()?) };
    let (rooms, pause) = (number("ROOMS")?, Duration::from_micros(number("PAUSE_US")?));
    let has_replay = env::var("KEEP").as_deref() != Ok("0");
    let clients = TcpListener::bind(env::var("ROOMCAST_HTTP")?).await?;
    let http = clients.local_addr()?;
    let node = Node::from_env()?.start().await?;
    let mut adapter = RoomcastAdapterCtr::new(&node);
    if has_replay {
        adapter = adapter.keep_missed();
    }
    let mut builder = SocketIo::builder().max_buffer_size(4096).with_adapter::<RoomcastAdapter<_>>(adapter);
    let mut parser = SocketIoParser::Common;
    if env::var("PARSER").as_deref() == Ok("msgpack") {
        parser = SocketIoParser::MsgPack;
        builder = builder.with_parser(ParserConfig::msgpack());
    }
    if env::var("PING_INTERVAL_MS").is_ok() {
        builder = builder.ping_interval(Duration::from_millis(number("PING_INTERVAL_MS")?));
        builder = builder.ping_timeout(Duration::from_millis(number("PING_TIMEOUT_MS")?));
    }
    let (layer, io) = builder.build_layer();
    let connected = async |socket: SocketRef, TryData(auth): TryData<Auth>| {
        let Ok(Auth { rooms }) = auth else { return };
        socket.on("say", |socket: SocketRef, Data((room, text)): Data<(String, String)>| {
            in_order(async move {
                let _ = socket.to(room).emit("other", &text).await;
            })
        });
        let began = Instant::now();
        let mut is_whole = true;
        for room in rooms {
            // Two parts of an application may rejoin the same room concurrently.
            is_whole &= tokio::join!(socket.rejoin(room.clone()), socket.rejoin(room)).0;
        }
        let _ = socket.emit("joined", &(is_whole, began.elapsed().as_micros() as u64));
    };
    // A reconnecting client receives no namespace-wide broadcast before its missed messages.
    let prepare = async |_: SocketRef| Ok::<_, Infallible>(());
    io.ns("/", connected.with(prepare)).await?;
    let connections = Connections::of(&node);
    let clients = connections.listener(clients);
    let app = axum::Router::new().layer(layer).layer(any_server(&node));
    tokio::spawn(async { axum::serve(clients, app).await });
    let status = roomcast::status::serve(&node, env::var("ROOMCAST_ADMIN")?).await?;
    println!("ready http={http} admin={} listen={}", status.local_addr(), node.local_addr());

    let main = node.namespace("/")?;
    // Each incarnation has its own name, because it counts from 0.
    let name = format!("{}:{}", node.id(), std::process::id());
    let talk = tokio::spawn(async move {
        let (mut ticks, mut to_room, mut to_all) = (interval(pause), 0, 0);
        loop {
            ticks.tick().await;
            let is_to_all = (to_room + to_all) % TO_ALL == TO_ALL - 1;
            let count = if is_to_all { &mut to_all } else { &mut to_room };
            // Each room's messages are numbered consecutively.
            let (room, number) = (format!("room{}", *count % rooms), *count / rooms);
            let data = Bytes::from(vec![7; (number % 3) as usize * 10]);
            if is_to_all {
                let _ = io.broadcast().emit("said", &("all", &name, *count, data)).await;
                println!("said all {name} {count}");
            } else if room == "room0" {
                // Like the events that external publishers emit over HTTP.
                let _ = main.to(&room).parser(parser).emit_event("said", &(&room, &name, number, data));
                println!("said {room} {name} {number}");
            } else {
                let _ = io.to(room.clone()).emit("said", &(&room, &name, number, data)).await;
                println!("said {room} {name} {number}");
            }
            *count += 1;
        }
    });
    tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?.recv().await;
    node.leave();
    connections.stop_accepting();
    connections.close_in_slices(&node).await;
    talk.abort();
    node.drain().await;
    Ok(())
}
