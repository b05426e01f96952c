//! Sockets that go, in a real Socket.IO server: nothing of them stays behind.

use std::sync::Arc;
use std::time::Duration;

use ::socketioxide::extract::Extension;
use ::socketioxide::handler::ConnectHandler;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::super::connection::Connection;
use super::super::selection::everyone;
use super::super::workarounds::departures::HANDLER_TIME;
use super::super::{Adapter, SocketRef};
use super::server::{Client, Server};
use crate::adapters::native::Namespace;

async fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds() {
        assert!(Instant::now() < deadline, "not so: {what}");
        sleep(Duration::from_millis(2)).await;
    }
}

fn size(server: &Server, ns: &str, room: &str) -> u64 {
    server.engine.adapters.of(ns).iter().map(|adapter| adapter.size(room)).sum()
}

/// Only the middleware sees the socket, and there is no disconnect handler.
#[tokio::test]
async fn a_task_from_a_middleware_joins_only_until_its_socket_has_gone() {
    let server = Server::start().await;
    let (keep, mut kept) = mpsc::unbounded_channel();
    let (decide, decisions) = mpsc::unbounded_channel();
    let decisions = Arc::new(tokio::sync::Mutex::new(decisions));
    let prepare = async move |socket: SocketRef| {
        keep.send(socket).unwrap();
        decisions.lock().await.recv().await.unwrap()
    };
    server.io.ns("/", (async || ()).with(prepare)).await.unwrap();
    for decision in [Ok(()), Err("refused")] {
        let client = Client::connect(&server).await;
        let socket = kept.recv().await.unwrap();
        socket.leave_all();
        socket.join("lobby");
        assert_eq!((socket.rooms(), size(&server, "/", "lobby")), (vec!["lobby".into()], 1));
        decide.send(decision).unwrap();
        client.receive().await;
        client.send("1").await;
        until("the lobby is empty", || size(&server, "/", "lobby") == 0).await;
        socket.join("late");
        assert!(socket.rejoin("late").await);
        assert_eq!((socket.rooms(), size(&server, "/", "late")), (vec![], 0));
    }
}

#[tokio::test]
async fn a_join_at_the_end_of_a_middleware_is_not_taken_for_a_late_one() {
    const CLIENTS: u64 = 40;
    let server = Server::start().await;
    let (keep, mut joiners) = mpsc::unbounded_channel();
    let prepare = async move |socket: SocketRef| {
        socket.join("lobby");
        let joiner = tokio::task::spawn_blocking(move || {
            while !socket.connected() {
                socket.join("hall");
            }
        });
        sleep(Duration::from_millis(1)).await;
        keep.send(joiner)
    };
    server.io.ns("/", (async |_: SocketRef| ()).with(prepare)).await.unwrap();
    for _ in 0..CLIENTS {
        Client::connect(&server).await;
        joiners.recv().await.unwrap().await.unwrap();
    }
    assert_eq!(size(&server, "/", "lobby"), CLIENTS);
}

#[tokio::test]
async fn a_socket_whose_disconnect_handler_fails_is_removed_all_the_same() {
    let server = Server::start().await;
    let connect = async |socket: SocketRef| {
        socket.on_disconnect(async |Extension(_): Extension<u8>| unreachable!("it has no such extension"));
        socket.join("lobby");
    };
    server.io.ns("/", connect).await.unwrap();
    let client = Client::connect(&server).await;
    until("it has joined", || size(&server, "/", "lobby") == 1).await;
    client.send("41").await;
    until("it has left", || size(&server, "/", "lobby") == 0).await;
    tokio::time::pause();
    sleep(HANDLER_TIME * 2).await;
    assert!(server.io.sockets().is_empty());
    server.io.to("lobby").emit("said", &()).await.unwrap();
}

/// This would never end if each slot doubled the work.
#[tokio::test]
async fn a_probe_counts_the_free_slots() {
    let server = Server::start().await;
    server.io.ns("/", async || ()).await.unwrap();
    Client::connect(&server).await.receive().await;
    let (socket, buffer) = (&server.io.sockets()[0], server.io.config().engine_config.max_buffer_size);
    (100..buffer).for_each(|_| socket.emit("filler", &()).unwrap());
    assert!(socket.has_slots(90) && !socket.has_slots(101));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn random_connects_joins_and_disconnects_leave_all_tables_empty() {
    let pause = || sleep(Duration::from_millis(rand::random_range(0..20)));
    let server = Arc::new(Server::with(|ctr| ctr.keep_missed()).await);
    let (hold, mut held) = mpsc::unbounded_channel();
    let prepare = async move |socket: SocketRef| {
        for room in ["lobby", "hall", "late"] {
            let (socket, hold) = (socket.clone(), hold.clone());
            tokio::spawn(async move {
                pause().await;
                match rand::random_range(0..8) {
                    0 => _ = socket.clone().disconnect(),
                    1 => socket.leave_all(),
                    2 => socket.set_data("user").unwrap(),
                    3 => socket.on_disconnect(async move || pause().await),
                    4 => _ = tokio::time::timeout(Duration::from_millis(5), socket.rejoin(room)).await,
                    _ => {}
                }
                socket.join(room);
                hold.send(socket).unwrap();
            });
        }
        pause().await;
        if rand::random_ratio(1, 5) { Err("refused") } else { Ok(()) }
    };
    server.io.ns("/", (async || ()).with(prepare)).await.unwrap();
    let visit = |_| {
        let server = Arc::clone(&server);
        tokio::spawn(async move {
            let client = Client::connect(&server).await;
            for packet in ["41", r#"40{"roomcast":{}}"#, "1"].into_iter().skip(rand::random_range(0..3)) {
                pause().await;
                // The server closes the session if a packet is for a socket that it does not have.
                client.http("POST", packet).await;
            }
        })
    };
    for visit in (0..100).map(visit).collect::<Vec<_>>() {
        visit.await.unwrap();
    }
    let adapter: Arc<Adapter> = held.recv().await.unwrap().adapter().unwrap();
    let has_no_rooms = || {
        let members = adapter.members.lock();
        members.rooms.is_empty() && members.sockets.is_empty() && adapter.local.sockets(everyone()).is_empty()
    };
    // The application still holds the sockets.
    until("no room has a member", has_no_rooms).await;
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        while held.try_recv().is_ok() {}
        let is_empty = {
            let members = adapter.members.lock();
            members.known.is_empty()
                && members.connecting.is_empty()
                && members.removals.is_empty()
                && members.data.is_empty()
                && members.sessions.is_empty()
        };
        if is_empty && adapter.backlogs.is_empty() && has_no_rooms() {
            break;
        }
        assert!(Instant::now() < deadline, "a table has an entry");
        sleep(Duration::from_millis(10)).await;
    }
    server.until_wanted("/", &[]).await;
}

/// That is how socketioxide's race for a dynamic namespace ends.
#[tokio::test]
async fn the_clients_of_a_replaced_namespace_are_told_to_reconnect() {
    let server = Server::start().await;
    let connect = async |socket: SocketRef| socket.join("lobby");
    server.io.ns("/", connect).await.unwrap();
    let first = Client::connect(&server).await;
    first.receive().await;
    until("it has joined", || size(&server, "/", "lobby") == 1).await;
    server.io.ns("/", connect).await.unwrap();
    assert_eq!(size(&server, "/", "lobby"), 0);
    assert!(first.receive().await.contains("42false"));
    let _second = Client::connect(&server).await;
    until("the new namespace has a client", || size(&server, "/", "lobby") == 1).await;
    assert_eq!(*Namespace::open(&server.engine, "/").unwrap().all().count().await.unwrap(), 1);
}

#[tokio::test]
async fn a_socket_with_a_full_buffer_is_disconnected_and_gets_no_later_broadcast() {
    let server = Server::start().await;
    let (sender, mut reasons) = mpsc::unbounded_channel();
    let connect = async move |socket: SocketRef| {
        socket.on_disconnect(async move |socket: SocketRef| sender.send(socket.rooms()).unwrap());
        socket.join("lobby");
    };
    server.io.ns("/", connect).await.unwrap();
    let client = Client::connect(&server).await;
    client.receive().await;
    until("it has joined", || size(&server, "/", "lobby") == 1).await;
    while server.io.emit("filler", &()).await.is_ok() {}
    server.io.to("lobby").disconnect().await.unwrap();
    let all = Namespace::open(&server.engine, "/").unwrap();
    assert_eq!((size(&server, "/", "lobby"), *all.all().count().await.unwrap()), (0, 0));
    let mut received = String::new();
    while !received.ends_with("41") {
        received = client.receive().await;
        server.io.emit("secret", &()).await.unwrap();
        assert!(!received.contains("secret"), "{received}");
    }
    assert_eq!(reasons.recv().await.unwrap(), ["lobby"]);
}
