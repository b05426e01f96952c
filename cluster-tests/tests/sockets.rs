//! A few scenes on real sockets, with the harness's own client. They only wait for conditions, and no deadline of the servers is in reach.
//! The harness allows at least 20 s for steps that take milliseconds of CPU time.

#![expect(clippy::unwrap_used, reason = "these are tests, also the functions that help them")]

use std::net::SocketAddr;
use std::time::Duration;

use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr, SocketRef};
use roomcast::{Config, Node};
use roomcast_testing::{Client, Cluster, Setup};
use serde_json::Value;
use socketioxide::SocketIo;
use socketioxide::extract::Data;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};

const DEADLINE: Duration = Duration::from_secs(120);

#[tokio::test]
async fn a_broadcast_reaches_the_clients_of_three_servers_in_order() {
    let (_cluster, clients) = start().await;
    // The second one needs many packets.
    let texts = ["first".to_owned(), "x".repeat(50_000), "last".to_owned()];
    for author in &clients {
        author.emit("say", &texts).await;
        for client in &clients {
            for text in &texts {
                assert_eq!(client.next("said").await, *text);
            }
        }
    }
}

#[tokio::test]
async fn the_status_endpoint_follows_the_membership() {
    let (mut cluster, clients) = start().await;
    let status = status_address(&clients[0]).await;
    until_live(status, &["s0", "s1", "s2"]).await;
    assert_eq!(get(status, "/readyz").await, "ok");
    cluster.shut_down(2).await;
    until_live(status, &["s0", "s1"]).await;
}

#[tokio::test]
async fn both_sides_of_a_partition_serve_their_clients_and_catch_up() {
    let (mut cluster, [ann, bob, eve]) = start().await;
    cluster.partition([0], [1, 2]).await;
    ann.emit("say", ["from the small side"]).await;
    assert_eq!(ann.next("said").await, "from the small side");
    until_live(status_address(&ann).await, &["s0"]).await;
    bob.emit("say", ["from the large side"]).await;
    for client in [&bob, &eve] {
        assert_eq!(client.next("said").await, "from the large side");
    }

    cluster.heal().await;
    cluster.converged_within(DEADLINE).await;
    assert_eq!(ann.next("said").await, "from the large side");
    for client in [&bob, &eve] {
        assert_eq!(client.next("said").await, "from the small side");
    }
}

/// Three servers, each with a client in the lobby.
async fn start() -> (Cluster, [Client; 3]) {
    let configure = |config: &mut Config| config.link.resume_window = 3 * DEADLINE;
    let mut cluster = Cluster::start_with(Setup { configure, ..Setup::default() }, chat).await;
    let clients = [cluster.client(0).await, cluster.client(1).await, cluster.client(2).await];
    (cluster, clients)
}

/// A server that tells each client the address of its status endpoint, and broadcasts the texts that a client says.
async fn chat(node: Node) -> SocketAddr {
    let status = roomcast::status::serve(&node, "127.0.0.1:0").await.unwrap();
    let status_address = status.local_addr();
    let builder = SocketIo::builder().ping_timeout(DEADLINE);
    let (layer, io) =
        builder.with_adapter::<RoomcastAdapter<_>>(RoomcastAdapterCtr::new(&node)).build_layer();
    let on_connect = async move |socket: SocketRef| {
        socket.join("lobby");
        socket.on("say", async |socket: SocketRef, Data(texts): Data<Vec<String>>| {
            for text in texts {
                socket.within("lobby").emit("said", &text).await.unwrap();
            }
        });
        socket.on("where", async move |socket: SocketRef| socket.emit("status", &status_address).unwrap());
    };
    io.ns("/", on_connect).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let _status = status;
        axum::serve(listener, axum::Router::new().layer(layer)).await
    });
    addr
}

async fn status_address(client: &Client) -> SocketAddr {
    client.emit("where", ()).await;
    serde_json::from_value(client.next("status").await).unwrap()
}

/// Waits until the status endpoint lists exactly these members as live.
async fn until_live(status: SocketAddr, expected: &[&str]) {
    let end = Instant::now() + DEADLINE;
    loop {
        let report: Value = serde_json::from_str(&get(status, "/status").await).unwrap();
        let live = report["members"].as_array().unwrap().iter().filter(|member| member["state"] == "live");
        if live.map(|member| &member["id"]).eq(expected) {
            return;
        }
        assert!(Instant::now() < end, "the live members are not {expected:?}: {report:#}");
        sleep(Duration::from_millis(50)).await;
    }
}

/// The body of the response.
async fn get(addr: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}
