//! Late joins: messages that are emitted right after a join, before the emitting server has learned of it from the client's server.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr, SocketRef};
use roomcast::{ClusterSecret, Node};
use roomcast_testing::Cluster;
use serde_json::{Value, json};
use socketioxide::SocketIo;
use socketioxide::extract::Data;
use socketioxide::handler::ConnectHandler;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::processes::until;
use crate::socketio_clients::Clients;

/// How often a client joins a room.
const ROUNDS: usize = 200;

type Io = SocketIo<RoomcastAdapter<socketioxide::adapter::Emitter>>;

/// A server that broadcasts each client's messages to everybody, and confirms each join. It also announces the join to the server
/// `greeter`, which emits to the room and then to everybody. At a client's request, it emits to a room before emptying it or disconnecting
/// its members.
async fn serve(node: Node) -> SocketAddr {
    let adapter = RoomcastAdapterCtr::new(&node);
    let io = SocketIo::builder().max_buffer_size(4096).with_adapter::<RoomcastAdapter<_>>(adapter);
    let (layer, io) = io.build_layer();
    let entered = node.namespace("/entered").unwrap();
    if node.id().as_str() == "greeter" {
        let (announce, mut announcements) = mpsc::unbounded_channel();
        let subscriber = entered.connect(move |room: bytes::Bytes| _ = announce.send(room));
        let io = io.clone();
        tokio::spawn(async move {
            while let Some(room) = announcements.recv().await {
                let room = String::from_utf8(room.to_vec()).unwrap();
                io.to(room.clone()).emit("heard", &("room", &room)).await.unwrap();
                io.emit("heard", &("everybody", &room)).await.unwrap();
            }
            drop(subscriber);
        });
    }
    // In a middleware, because a client may send something before the connect handler has run.
    let prepare = async move |socket: SocketRef| {
        socket.on("enter", async move |socket: SocketRef, Data(room): Data<String>| {
            socket.join(room.clone());
            entered.all().emit(room.clone()).unwrap();
            socket.emit("entered", &room).unwrap();
        });
        socket.on("say", async |io: Io, Data(text): Data<Value>| io.emit("heard", &text).await.unwrap());
        socket.on("close", async |io: Io, Data(room): Data<String>| {
            io.to(room.clone()).emit("heard", &("room", &room)).await.unwrap();
            io.within(room.clone()).leave(room.clone()).await.unwrap();
            io.emit("heard", &("everybody", &room)).await.unwrap();
        });
        socket.on("greet", async |io: Io, Data(room): Data<String>| {
            io.emit("heard", &("everybody", &room)).await.unwrap();
            io.to(room.clone()).emit("heard", &("room", &room)).await.unwrap();
            io.emit("heard", &("everybody", &room)).await.unwrap();
        });
        socket.on("dismiss", async |io: Io, Data(room): Data<String>| {
            io.to(room.clone()).emit("heard", "goodbye").await.unwrap();
            io.within(room).disconnect().await.unwrap();
        });
        Ok::<_, Infallible>(())
    };
    io.ns("/", (async || {}).with(prepare)).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, axum::Router::new().layer(layer)).await });
    addr
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reaction_to_a_join_on_another_server_reaches_the_new_member() {
    let Some(mut clients) = Clients::start() else { return };
    let secret = ClusterSecret::generate().unwrap();
    let builder = |id: &str| Node::builder().id(id).listen("127.0.0.1:0").secret(secret.clone());
    let greeter = builder("greeter").start().await.unwrap();
    serve(greeter.clone()).await;
    let node = builder("other").seeds([greeter.local_addr()]).start().await.unwrap();
    clients.connect("ann", serve(node).await, json!({})).await;
    for round in 0..ROUNDS {
        clients.emit("ann", "enter", format!("room {round}")).await;
    }
    let got = |to: &str| {
        let mut got = clients.got("ann", "heard");
        got.retain(|message| message[0] == to);
        got.len()
    };
    until("what is for everybody", || got("everybody") == ROUNDS).await;
    assert_eq!(got("room"), ROUNDS, "the messages to rooms that arrived");
    let received = clients.got("ann", "heard");
    let is_in_order = |pair: &[Value]| pair[0][0] == "room" && pair[0][1] == pair[1][1];
    assert!(received.chunks(2).all(is_in_order), "{received:?}");
}

/// Messages are queued while the link is down. A client that connects meanwhile may already have received them on its previous server.
#[tokio::test]
async fn a_client_gets_nothing_that_was_emitted_before_it_connected() {
    let mut cluster = Cluster::start(2, serve).await;
    let ann = cluster.client(0).await;
    cluster.partition([0], [1]).await;
    ann.emit("say", "too early").await;
    ann.next("heard").await;
    // A local member shows when the server has dismissed the room.
    let eve = cluster.client(0).await;
    eve.emit("enter", "hall").await;
    eve.next("entered").await;
    ann.emit("dismiss", "hall").await;
    eve.next("heard").await;
    // Makes these messages clearly older than the next connection.
    cluster.sleep(Duration::from_millis(500)).await;
    let bob = cluster.client(1).await;
    bob.emit("enter", "hall").await;
    bob.next("entered").await;
    ann.emit("say", "in time").await;
    cluster.heal().await;
    assert_eq!(bob.next("heard").await, "in time");
}

/// The server stalls briefly, and reads that period's messages only when it resumes.
#[tokio::test]
async fn a_client_that_moves_to_a_server_after_its_stall_gets_no_duplicates() {
    let mut cluster = Cluster::start(3, serve).await;
    let ann = cluster.client(0).await;
    for round in 0..5 {
        let before = cluster.client(1).await;
        cluster.freeze(2).await;
        for number in 0..200 {
            ann.emit("say", (round, number)).await;
            cluster.sleep(Duration::from_millis(2)).await;
        }
        while before.next("heard").await != json!([round, 199]) {}
        drop(before);
        // Makes the last message clearly older than the next connection.
        cluster.sleep(Duration::from_millis(30)).await;
        cluster.thaw(2).await;
        let after = cluster.client(2).await;
        ann.emit("say", "the next one").await;
        assert_eq!(after.next("heard").await, "the next one");
    }
}

/// The emitting server learns of the join from a client, long before the new member's server can notify it.
#[tokio::test]
async fn a_command_does_not_overtake_earlier_messages() {
    let mut cluster = Cluster::start(3, serve).await;
    let (ann, bob) = (cluster.client(0).await, cluster.client(1).await);
    cluster.delay([0], [1], Duration::from_millis(100)).await;
    for room in ["hall", "attic"] {
        bob.emit("enter", room).await;
        bob.next("entered").await;
        ann.emit("close", room).await;
        assert_eq!(bob.next("heard").await, json!(["room", room]));
        assert_eq!(bob.next("heard").await, json!(["everybody", room]));
    }
    bob.emit("enter", "cellar").await;
    bob.next("entered").await;
    ann.emit("dismiss", "cellar").await;
    assert_eq!(bob.next("heard").await, "goodbye");
}

/// The same for messages: a broadcast to everybody is held back until the new member's server has received the room's earlier messages.
#[tokio::test]
async fn a_new_member_gets_everything_in_order() {
    let mut cluster = Cluster::start(3, serve).await;
    let (ann, bob) = (cluster.client(0).await, cluster.client(1).await);
    cluster.delay([0], [1], Duration::from_millis(50)).await;
    for room in ["hall", "attic", "cellar"] {
        bob.emit("enter", room).await;
        bob.next("entered").await;
        ann.emit("greet", room).await;
        for to in ["everybody", "room", "everybody"] {
            assert_eq!(bob.next("heard").await, json!([to, room]));
        }
    }
}

/// A server that has shut down can no longer learn of a join.
#[tokio::test]
async fn a_shutdown_right_after_a_remote_join_loses_nothing() {
    let mut cluster = Cluster::start(2, serve).await;
    let (ann, bob) = (cluster.client(0).await, cluster.client(1).await);
    cluster.delay([0], [1], Duration::from_millis(50)).await;
    bob.emit("enter", "hall").await;
    bob.next("entered").await;
    ann.emit("greet", "hall").await;
    for _ in 0..2 {
        assert_eq!(ann.next("heard").await, json!(["everybody", "hall"]));
    }
    cluster.shut_down(0).await;
    for to in ["everybody", "room", "everybody"] {
        assert_eq!(bob.next("heard").await, json!([to, "hall"]));
    }
}
