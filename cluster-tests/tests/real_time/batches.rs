//! Batches in Rust. The differential test sends one script to two servers with official clients: one has `roomcast::serve`, and so batches.

use std::collections::BTreeMap;
use std::convert::Infallible;

use axum::Router;
use bytes::Bytes;
use futures_util::StreamExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use roomcast::socketioxide::{AckSender, RoomcastAdapterCtr, SocketIo, SocketRef};
use roomcast::{ClusterSecret, Node, serve};
use roomcast_testing::Cluster;
use serde_json::{Value, json};
use socketioxide::extract::Data;
use socketioxide::handler::ConnectHandler;
use socketioxide::socket::Sid;
use tokio::net::TcpListener;
use tokio_rustls::rustls::ServerConfig;

use crate::processes::until;
use crate::socketio_clients::Clients;

const ROOMS: [&str; 3] = ["lobby", "red", "blue"];
/// This many clients of each server have a WebSocket from the start.
const WEBSOCKETS: usize = 6;
/// With this namespace, the server with batches has TLS.
const SECURE: &str = "/secure";

struct Server {
    node: Node,
    io: SocketIo,
    url: String,
}

async fn start(id: &str, ns: &'static str, secret: &ClusterSecret, seed: Option<&Server>) -> Server {
    let builder = Node::builder().id(id).listen("127.0.0.1:0").secret(secret.clone());
    let node = builder.seeds(seed.map(|seed| seed.node.local_addr())).start().await.unwrap();
    let (layer, io) = RoomcastAdapterCtr::new(&node).into_builder().build_layer();
    let prepare = async |socket: SocketRef, Data(auth): Data<Value>| {
        socket.join(ROOMS.to_vec());
        socket.join(format!("client {}", auth["number"]));
        Ok::<_, Infallible>(())
    };
    io.ns(ns, (async || ()).with(prepare)).await.unwrap();
    let (listener, app) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Router::new().layer(layer));
    let has_tls = id == "batched" && ns == SECURE;
    let url = format!("http{}://{}{ns}", if has_tls { "s" } else { "" }, listener.local_addr().unwrap());
    if id == "batched" {
        let serving = serve(&node, listener, app).with_graceful_shutdown(std::future::pending());
        if has_tls {
            tokio::spawn(serving.with_tls(tls()).into_future());
        } else {
            tokio::spawn(serving.into_future());
        }
    } else {
        tokio::spawn(axum::serve(listener, app).into_future());
    }
    Server { node, io, url }
}

#[expect(deprecated, reason = "the tests have only the provider ring")]
fn tls() -> ServerConfig {
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let (chain, key) = (vec![certified.cert.der().clone()], certified.signing_key.into());
    ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap()
}

/// The deliveries in batches, and the single ones.
pub(crate) fn deliveries(node: &Node) -> [u64; 2] {
    let report = json!(roomcast::status::Report::collect(node));
    ["batched", "single"]
        .map(|path| report["counters"][format!("client_deliveries_{path}")].as_u64().unwrap())
}

/// Connects a client with this number to each receiver.
async fn connect(clients: &mut Clients, receivers: &[Server; 2], number: usize, transport: Value) {
    let from = clients.0.lines_from(0).len();
    let trust = json!({ "rejectUnauthorized": false });
    for Server { node, url, .. } in receivers {
        let call = json!({
            "client": format!("{} {number}", node.id()),
            "url": url,
            "transport": transport,
            "transportOptions": { "polling": trust, "websocket": trust },
            "auth": { "number": number },
        });
        clients.0.write(&call.to_string()).await;
    }
    let connected =
        || clients.0.lines_from(from).iter().filter(|line| line.contains(r#","connect","#)).count();
    until("two clients connect", || connected() == 2).await;
}

/// Sends bursts to changing selections, with joins, leaves, binary events and acknowledgements in between.
async fn play(seed: u64, io: &SocketIo, ns: &str, clients: usize) {
    let mut random = StdRng::seed_from_u64(seed);
    let namespace = || io.of(ns).unwrap();
    for step in 0..4 {
        let room = ROOMS[random.random_range(0..ROOMS.len())];
        // Client 0 stays in all rooms, so the routes do not change.
        let client = format!("client {}", random.random_range(1..clients));
        match random.random_range(0..8) {
            0 | 1 => namespace().to(client.clone()).join(room).await.unwrap(),
            2 => namespace().to(client.clone()).leave(room).await.unwrap(),
            3 => {
                let acks = namespace().to(room).emit_with_ack::<_, bool>("ask", &step).await.unwrap();
                tokio::spawn(acks.count());
            }
            _ => {}
        }
        let is_for_all = random.random_bool(0.25);
        for number in 0..random.random_range(1..16) {
            let selection = if is_for_all { namespace().broadcast() } else { namespace().to(room) };
            let selection = match random.random_range(0..12) {
                0 => selection.except(client.clone()),
                1..4 => selection.except(format!("nobody {number}")),
                _ => selection,
            };
            let text = "é\x1e".repeat(match random.random_range(0..200) {
                0 => 9_000,
                length => length % 20,
            });
            let sent = if random.random_bool(0.04) {
                selection.emit("binary", &(seed, Bytes::from_static(b"42\x1e42"))).await
            } else {
                selection.emit("text", &(seed, step, number, text)).await
            };
            sent.unwrap();
        }
    }
}

/// Returns the deliveries of the server with batches, after checking that its clients have got what the others have.
async fn compare(ns: &'static str, seeds: u64) -> Option<[u64; 2]> {
    let (mut clients, secret) = (Clients::start()?, ClusterSecret::generate().unwrap());
    let sender = start("sender", ns, &secret, None).await;
    let receivers = [
        start("batched", ns, &secret, Some(&sender)).await,
        start("single", ns, &secret, Some(&sender)).await,
    ];
    for number in 0..WEBSOCKETS {
        connect(&mut clients, &receivers, number, json!("websocket")).await;
    }
    let mut count = WEBSOCKETS;
    for seed in 0..seeds {
        // Long-polling cannot carry a separator.
        if seed % 50 == 25 && !ns.contains('\x1e') {
            let transport = if seed == 125 { json!("polling") } else { json!(["polling", "websocket"]) };
            connect(&mut clients, &receivers, count, transport).await;
            count += 1;
        }
        play(seed, &sender.io, ns, count).await;
        // The responses follow the broadcasts. These emits then bypass the adapter, while batches may still be queued.
        assert_eq!(sender.io.of(ns).unwrap().fetch_sockets().await.unwrap().len(), 2 * count);
        for Server { io, .. } in &receivers {
            let sids: Vec<Sid> = io.of(ns).unwrap().sockets().iter().map(|socket| socket.id).collect();
            for sid in sids {
                io.of(ns).unwrap().get_socket(sid).unwrap().emit("direct", &seed).unwrap();
            }
        }
        // No queue may overflow on the server without `serve`.
        if seed % 20 == 19 || seed + 1 == seeds {
            let last = format!(r#","direct",{seed}]"#);
            let arrived = || clients.0.lines_from(0).iter().filter(|line| line.ends_with(&last)).count();
            until(format_args!("seed {seed} has arrived"), || arrived() == 2 * count).await;
        }
    }

    let mut received: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in clients.0.lines_from(0) {
        let (client, event) = line[2..].split_once("\",").unwrap();
        if !event.starts_with("\"upgrad") && !event.starts_with("\"connect") {
            received.entry(client.to_owned()).or_default().push(event.to_owned());
        }
    }
    let mut broadcasts = 0;
    for number in 0..count {
        let [batched, single] = ["batched", "single"].map(|server| &received[&format!("{server} {number}")]);
        let difference = batched.iter().zip(single).find(|(batched, single)| batched != single);
        assert_eq!((difference, batched.len()), (None, single.len()), "client {number}");
        broadcasts += batched.iter().filter(|event| !event.starts_with("\"direct")).count() as u64;
    }
    let counted = deliveries(&receivers[0].node);
    assert_eq!(counted.iter().sum::<u64>(), broadcasts);
    assert_eq!(deliveries(&receivers[1].node), [0, 0]);
    Some(counted)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_receive_the_same_with_and_without_batches() {
    for (ns, seeds, has_batches) in [("/", 200, true), (SECURE, 40, true), ("/a\x1e42b", 20, false)] {
        let Some([batched, _]) = compare(ns, seeds).await else { return };
        assert_eq!(batched > 0, has_batches, "{ns:?}");
    }
}

#[tokio::test]
async fn forwarded_clients_get_batches_as_single_messages() {
    const BURST: usize = 300;
    let prepare = async |socket: SocketRef| {
        socket.join("lobby");
        socket.on("burst", async |io: SocketIo| {
            for number in 0..BURST {
                io.to("lobby").emit("number", &number).await.unwrap();
            }
        });
        Ok::<_, Infallible>(())
    };
    let mut cluster = Cluster::serve(2, async move |node: Node, listener| {
        let (layer, io) = RoomcastAdapterCtr::new(&node).into_builder().build_layer();
        let watched = node.clone();
        let connect = move |socket: SocketRef| {
            let node = watched.clone();
            socket.on("count", move |ack: AckSender| {
                ack.send(&deliveries(&node)[0]).unwrap();
                async {}
            });
            async {}
        };
        io.ns("/", connect.with(prepare)).await.unwrap();
        serve(&node, listener, Router::new().layer(layer)).await
    })
    .await;
    let mut browsers = Vec::new();
    for _ in 0..4 {
        let browser = cluster.browser(0).await;
        assert_eq!((browser.is_upgraded(), browser.emit_with_ack("count", ()).await), (true, json!(0)));
        browsers.push(browser);
    }
    let sender = cluster.client(1).await;
    // The first burst after a join may wait in the reorder buffer, which delivers its messages one by one.
    for _ in 0..3 {
        sender.emit("burst", ()).await;
        for browser in &browsers {
            for number in 0..BURST {
                assert_eq!(browser.next("number").await, number);
            }
        }
    }
    assert_ne!(browsers[0].emit_with_ack("count", ()).await, 0);
}
