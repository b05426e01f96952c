//! Tests the public test kit: `Cluster::start` with user-defined servers that are partitioned, frozen and killed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use roomcast::Node;
use roomcast::socketioxide::{Adapter, RoomcastAdapter, RoomcastAdapterCtr, SocketRef};
use roomcast_testing::{Args, Cluster, Setup};
use serde_json::{Value, json};
use socketioxide::SocketIo;
use socketioxide::extract::{AckSender, Data, TryData};
use socketioxide::handler::ConnectHandler;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

/// A server that broadcasts each client's messages to all other clients.
#[expect(clippy::disallowed_methods, reason = "it stands for a busy machine")]
async fn chat(node: Node) -> SocketAddr {
    let adapter = RoomcastAdapterCtr::new(&node);
    let (layer, io) = SocketIo::builder().with_adapter::<RoomcastAdapter<_>>(adapter).build_layer();
    let is_slow = node.id().as_str() == "s2";
    io.ns("/", async move |socket: SocketRef| {
        // Its clients receive the connect packet some time before they are in the lobby.
        if is_slow {
            tokio::task::yield_now().await;
            std::thread::sleep(Duration::from_millis(200));
        }
        socket.join("lobby");
        socket.on("say", async |socket: SocketRef, Data(text): Data<String>| {
            socket.to("lobby").emit("said", &text).await.unwrap();
        });
    })
    .await
    .unwrap();
    listen(axum::Router::new().layer(layer)).await
}

pub(crate) async fn listen(app: axum::Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, app).await });
    addr
}

/// A server that admits clients with a token to a namespace, acknowledges their events, and requests acknowledgements itself.
async fn shop(node: Node) -> SocketAddr {
    let adapter = RoomcastAdapterCtr::new(&node);
    let (layer, io) = SocketIo::builder().with_adapter::<RoomcastAdapter<_>>(adapter).build_layer();
    let check = async |socket: SocketRef, TryData(auth): TryData<Value>| match auth {
        Ok(auth) if auth["token"] == "open sesame" => {
            socket.join("customers");
            Ok(())
        }
        _ => Err("expected a token"),
    };
    let connected = async |socket: SocketRef| {
        socket.on("add", async |Data(numbers): Data<Vec<i32>>, ack: AckSender<Adapter>| {
            ack.send(&numbers.iter().sum::<i32>()).unwrap();
        });
        socket.on("buy", async |socket: SocketRef, Data(thing): Data<String>| {
            let sure: String = socket.emit_with_ack("sure?", &thing).unwrap().await.unwrap();
            socket.to("customers").emit("sold", &(&thing, sure)).await.unwrap();
            socket.broadcast().emit("next", &()).await.unwrap();
        });
        socket.on("pay", async |Data((amount, currency)): Data<(i32, String)>, ack: AckSender<Adapter>| {
            ack.send(&format!("{amount} {currency}")).unwrap();
        });
        socket.on("leave", async |socket: SocketRef, ack: AckSender<Adapter>| {
            socket.leave("customers");
            ack.send(&()).unwrap();
        });
    };
    io.ns("/shop", connected.with(check)).await.unwrap();
    listen(axum::Router::new().layer(layer)).await
}

#[tokio::test]
async fn messages_arrive_after_a_split() {
    let mut cluster = Cluster::start(3, chat).await;
    let (ann, bob) = (cluster.client(0).await, cluster.client(2).await);
    cluster.partition([0], [1, 2]).await;
    ann.emit("say", "are you there?").await;
    cluster.heal().await;
    assert_eq!(bob.next("said").await, "are you there?");
}

/// The peers consider the isolated server dead.
#[tokio::test]
async fn a_server_that_starts_during_a_split_keeps_messages_for_the_other_side() {
    // On a slow machine, a server starts before its seeds have answered.
    let serve = async |node: Node| {
        node.ready().await;
        chat(node).await
    };
    let mut cluster = Cluster::start(3, serve).await;
    let bob = cluster.client(1).await;
    cluster.isolate(1).await;
    cluster.sleep(Duration::from_secs(6)).await;
    cluster.restart(0).await;
    let ann = cluster.client(0).await;
    ann.emit("say", "are you there?").await;
    cluster.sleep(Duration::from_millis(500)).await;
    cluster.heal().await;
    assert_eq!(bob.next("said").await, "are you there?");
}

#[tokio::test]
async fn servers_are_frozen_killed_and_started_again() {
    let starts = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&starts);
    // The closure captures state, as a user's may.
    let serve = async move |node: Node| {
        counted.fetch_add(1, Ordering::Relaxed);
        chat(node).await
    };
    let mut cluster = Cluster::start(3, serve).await;
    let (ann, bob) = (cluster.client(0).await, cluster.client(1).await);
    cluster.delay([0], [1], Duration::from_millis(50)).await;
    cluster.freeze(1).await;
    ann.emit("say", "wake up").await;
    cluster.sleep(Duration::from_millis(500)).await;
    cluster.thaw(1).await;
    assert_eq!(bob.next("said").await, "wake up");

    cluster.kill(1).await;
    cluster.restart(1).await;
    assert_eq!(starts.load(Ordering::Relaxed), 4);
    cluster.converged().await;
    let bob = cluster.client(1).await;
    bob.emit("say", "here again").await;
    assert_eq!(ann.next("said").await, "here again");
    cluster.shut_down(2).await;
    cluster.converged().await;
}

#[tokio::test]
async fn clients_have_namespaces_credentials_and_acknowledgements() {
    let mut cluster = Cluster::start(2, shop).await;
    let refused = cluster.client_with(0, "/shop", ()).await.err().unwrap();
    assert_eq!(refused, json!({ "message": "expected a token" }));
    let token = json!({ "token": "open sesame" });
    let ann = cluster.client_with(0, "/shop", &token).await.unwrap();
    let bob = cluster.client_with(1, "/shop", &token).await.unwrap();
    let eve = cluster.client_with(1, "/shop", &token).await.unwrap();
    assert_eq!(ann.emit_with_ack("add", [2, 3]).await, 5);
    assert_eq!(ann.emit_with_ack("pay", Args((5, "pounds"))).await, "5 pounds");

    eve.emit_with_ack("leave", ()).await;
    ann.emit("buy", "a lamp").await;
    let (thing, ack) = ann.next_with_ack("sure?").await;
    assert_eq!(thing, "a lamp");
    ack.send("yes");
    assert_eq!(eve.expect_none("sold", "next").await, Value::Null);
    // Bob is still a customer, so the same assertion fails for him.
    let wrong = tokio::spawn(async move { bob.expect_none("sold", "next").await }).await;
    let message = wrong.unwrap_err().into_panic().downcast::<String>().unwrap();
    assert!(
        message.ends_with(r#": the event "sold" came before "next", with ["a lamp","yes"]"#),
        "{message}"
    );
    assert!(message.starts_with(file!()), "{message}");
}

/// A server that reports each client's id, and delivers direct messages by id.
async fn whisper(node: Node) -> SocketAddr {
    let adapter = RoomcastAdapterCtr::new(&node);
    let (layer, io) = SocketIo::builder().with_adapter::<RoomcastAdapter<_>>(adapter).build_layer();
    let connected = async |socket: SocketRef| {
        socket.on("id", async |socket: SocketRef, ack: AckSender<Adapter>| ack.send(&socket.id).unwrap());
        socket.on("tell", async |io: SocketIo<Adapter>, Data(said): Data<Vec<String>>| {
            io.to(said[0].clone()).emit("told", &said[1]).await.unwrap();
        });
    };
    io.ns("/", connected).await.unwrap();
    listen(axum::Router::new().layer(layer)).await
}

#[tokio::test]
async fn the_id_of_a_client_is_a_room_on_every_server() {
    let mut cluster = Cluster::start(2, whisper).await;
    let (ann, bob) = (cluster.client(0).await, cluster.client(1).await);
    let id = ann.emit_with_ack("id", Value::Null).await;
    for (client, text) in [(&ann, "from her own server"), (&bob, "from another one")] {
        client.emit("tell", json!([id, text])).await;
        assert_eq!(ann.next("told").await, text);
    }
}

#[tokio::test]
async fn a_client_notices_that_its_server_is_killed() {
    let mut cluster = Cluster::start(1, chat).await;
    let ann = cluster.client(0).await;
    cluster.kill(0).await;
    let waits = tokio::spawn(async move { ann.next("said").await }).await;
    let message = waits.unwrap_err().into_panic().downcast::<String>().unwrap();
    assert!(message.ends_with(r#"the client has lost its connection, and waits for "said""#), "{message}");
}

/// The test's runtime has a single thread, which must not be blocked while a server starts.
#[tokio::test]
async fn a_server_may_need_a_task_of_the_test_to_start() {
    let (ask, mut asked) = mpsc::channel::<oneshot::Sender<()>>(1);
    tokio::spawn(async move {
        while let Some(answer) = asked.recv().await {
            answer.send(()).unwrap();
        }
    });
    let serve = async move |node: Node| {
        let (answer, answered) = oneshot::channel();
        ask.send(answer).await.unwrap();
        answered.await.unwrap();
        chat(node).await
    };
    let mut cluster = Cluster::start(2, serve).await;
    cluster.restart(1).await;
    cluster.converged().await;
}

/// The clock is paused, so the timeout expires immediately.
#[tokio::test(start_paused = true)]
#[should_panic(expected = "server 0 did not start within 40s: its function has to return the address")]
async fn a_server_has_to_return_its_address() {
    Cluster::start(1, async |_: Node| std::future::pending().await).await;
}

#[test]
#[should_panic(expected = "there is no server 3: the cluster has 3, and the first one is 0")]
fn a_server_that_does_not_exist_cannot_be_isolated() {
    Cluster::simulate(Setup::default(), async |cluster: &mut Cluster| cluster.isolate(3).await);
}

/// Other systems may have only one loopback address.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_host_loses_power_with_all_its_servers() {
    let serve = async |node: Node| {
        let expected = if node.id().as_str() == "s1" { "127.0.0.2" } else { "127.0.0.1" };
        assert_eq!(node.members()[0].addr.ip().to_string(), expected);
        chat(node).await
    };
    let mut cluster = Cluster::start_on_hosts(["a", "b", "a"], serve).await;
    cluster.power_off("a").await;
    assert_eq!(Vec::from_iter(cluster.running()), [1]);
    for server in cluster.servers_on("a") {
        cluster.restart(server).await;
    }
    cluster.converged().await;
}
