//! `roomcast::serve`, and the harness with a whole server and clients that behave like the official one.

use std::convert::Infallible;
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::ConnectInfo;
use axum::routing::get;
use bytes::Bytes;
use futures_util::FutureExt;
use roomcast::socketioxide::{AckSender, RoomcastAdapterCtr, SocketIo, SocketRef, in_order};
use roomcast::{Node, any_server, serve};
use roomcast_testing::{Args, Binary, Browser, Cluster};
use serde_json::json;
use socketioxide::extract::Data;
use socketioxide::handler::ConnectHandler;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};

async fn chat(node: Node, listener: TcpListener) -> Result<(), Box<dyn Error>> {
    let (layer, io) = RoomcastAdapterCtr::new(&node).keep_missed().into_builder().build_layer();
    io.ns("/", (async || ()).with(prepare)).await?;
    let last_words = async move { io.emit("closed", &()).await.unwrap() };
    // An app that has moved to `serve` may still have this layer.
    let app = Router::new().layer(layer).layer(any_server(&node));
    Ok(serve(&node, listener, app).before_drain(last_words).await?)
}

async fn prepare(socket: SocketRef) -> Result<(), Infallible> {
    socket.rejoin("lobby").await;
    socket.on("say", |socket: SocketRef, Data(bytes): Data<Bytes>, ack: AckSender| {
        in_order(async move {
            socket.to("lobby").emit("said", &bytes).await.unwrap();
            ack.send(&bytes).unwrap();
        })
    });
    socket.on("count", |socket: SocketRef, io: SocketIo, Data(is_full): Data<bool>| {
        in_order(async move {
            // socketioxide's own type bypasses the adapter's estimate of the buffer.
            let raw = io.get_socket(socket.id).unwrap();
            while is_full && raw.emit("noise", &()).is_ok() {}
            for number in 0..10 {
                let selection = if number % 2 == 0 { io.to("lobby") } else { io.broadcast() };
                selection.emit("number", &number).await.unwrap();
            }
        })
    });
    socket.on("play", async |socket: SocketRef, ack: AckSender| {
        socket.join((0..500).map(|room| room.to_string()).collect::<Vec<_>>());
        ack.send(&()).unwrap();
    });
    socket.on("tick", async |io: SocketIo, Data((rooms, bytes)): Data<(usize, usize)>| {
        for room in 0..rooms {
            io.to(room.to_string()).volatile().emit("state", &(room, "x".repeat(bytes))).await.unwrap();
        }
        io.emit("state", "over").await.unwrap();
    });
    Ok(())
}

async fn browser(cluster: &mut Cluster, server: usize) -> Browser {
    let browser = cluster.browser(server).await;
    assert_eq!(browser.verdict("lobby").await, "complete");
    browser
}

#[tokio::test]
async fn a_browser_is_forwarded_follows_a_shutdown_and_gets_binary_data_replayed() {
    let mut cluster = Cluster::serve(3, chat).await;
    let (ann, bob) = (browser(&mut cluster, 0).await, browser(&mut cluster, 1).await);
    assert!(ann.is_upgraded() && bob.is_upgraded());
    bob.go_offline().await;
    assert_eq!(ann.emit_with_ack("say", Binary([0, 255])).await, json!([0, 255]));
    bob.emit("say", Binary(b"a")).await;
    bob.reconnect(2).await;
    assert_eq!([bob.next("said").await, ann.next("said").await], [json!([0, 255]), json!([97])]);
    assert_eq!((bob.server(), &*bob.verdict("lobby").await), (Some(2), "complete"));

    cluster.shut_down(0).await;
    for client in [&ann, &bob] {
        client.next("closed").await;
        assert_eq!(client.verdict(None).await, "complete");
    }
    assert_eq!(ann.server(), Some(1));
    let refusal = cluster.browser_with(1, "/other", ()).await.err().unwrap();
    assert_eq!(refusal["message"], "Invalid namespace");
}

/// As for hot reload. A handler that never reads also never sees the pong.
#[tokio::test]
async fn a_foreign_websocket_does_not_block_the_shutdown() {
    use futures_util::StreamExt;
    use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
    use tokio_tungstenite::tungstenite::protocol::Role;
    use tokio_tungstenite::{WebSocketStream, client_async};

    for reads in [true, false] {
        let upgrade = async move |request: axum::extract::Request| {
            let response = create_response_with_body(&request, axum::body::Body::empty).unwrap();
            tokio::spawn(async move {
                let io = hyper_util::rt::TokioIo::new(hyper::upgrade::on(request).await.unwrap());
                let mut socket = WebSocketStream::from_raw_socket(io, Role::Server, None).await;
                while reads && socket.next().await.is_some() {}
                std::future::pending::<()>().await;
            });
            response
        };
        let mut config = roomcast::Config::default();
        config.drain_timeout = Duration::from_secs(if reads { 3600 } else { 1 });
        let node = Node::builder().listen("127.0.0.1:0").config(config).start().await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let serving = serve(&node, listener, Router::new().route("/reload", get(upgrade)));
        let serving = tokio::spawn(serving.with_graceful_shutdown(stopped.map(drop)).into_future());
        let stream = TcpStream::connect(addr).await.unwrap();
        let (client, _) = client_async(format!("ws://{addr}/reload"), stream).await.unwrap();
        tokio::spawn(client.count());
        drop(stop);
        tokio::time::timeout(Duration::from_secs(60), serving).await.unwrap().unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_browser_finds_its_path_beside_an_admin_port_and_leaves_a_killed_server_at_once() {
    let run = async |node: Node, listener| {
        let (layer, io) = RoomcastAdapterCtr::new(&node).into_builder().req_path("/ws").build_layer();
        io.ns("/", (async || ()).with(prepare)).await.unwrap();
        let admin = serve(&node, TcpListener::bind("127.0.0.1:0").await?, Router::new()).into_future();
        tokio::try_join!(admin, serve(&node, listener, Router::new().layer(layer)).into_future()).map(drop)
    };
    let mut cluster = Cluster::serve(2, run).await;
    cluster.socketio_path("/ws/");
    let (ann, bob) = (cluster.browser(0).await, cluster.client(1).await);
    assert!(ann.is_upgraded());
    cluster.kill(0).await;
    assert_eq!(ann.server(), None);
    ann.emit("count", false).await;
    assert_eq!(bob.next("number").await, 0);
}

#[tokio::test]
async fn a_shutdown_lets_a_download_finish() {
    const BYTES: usize = 20 << 20;
    let mut config = roomcast::Config::default();
    config.drain_timeout = crate::processes::DEADLINE;
    let node = Node::builder().listen("127.0.0.1:0").config(config).start().await.unwrap();
    let (listener, (running, stopped)) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), oneshot::channel::<()>());
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let app = Router::new().route("/", get(async || vec![0u8; BYTES]));
    let serving =
        tokio::spawn(serve(&node, listener, app).with_graceful_shutdown(stopped.map(drop)).into_future());
    client.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    client.read_u8().await.unwrap();
    drop(running);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!serving.is_finished() && client.read_to_end(&mut Vec::new()).await.unwrap() > BYTES);
    serving.await.unwrap().unwrap();
}

#[tokio::test]
#[should_panic(expected = "the function of server 0 has failed")]
async fn an_error_after_the_shutdown_fails_the_test() {
    let run = async |node, listener| chat(node, listener).await.and(Err::<(), _>("no database".into()));
    Cluster::serve(1, run).await.shut_down(0).await;
}

#[tokio::test]
async fn a_shared_message_reaches_every_client_once_and_in_order_also_beside_a_full_buffer() {
    let mut cluster = Cluster::serve(1, chat).await;
    let mut browsers = Vec::new();
    for _ in 0..8 {
        browsers.push(browser(&mut cluster, 0).await);
    }
    let plain = cluster.client(0).await;
    for is_full in [false, false, true, true, false] {
        browsers[0].emit("count", is_full).await;
        for client in browsers.iter().map(|browser| &**browser).chain([&plain]) {
            for number in 0..10 {
                assert_eq!(client.next("number").await, number);
            }
        }
        // The whole namespace shares messages only when no socket may be connecting.
        cluster.sleep(Duration::from_millis(100)).await;
    }
    for browser in browsers {
        assert_eq!(browser.verdict("lobby").await, "complete");
    }
}

#[tokio::test]
async fn an_idle_client_gets_every_volatile_state_before_the_next_message() {
    let mut cluster = Cluster::serve(2, chat).await;
    let (local, remote) = (browser(&mut cluster, 0).await, cluster.client(1).await);
    for client in [&*local, &remote] {
        client.emit_with_ack("play", ()).await;
    }
    // A server's joins precede its messages.
    remote.emit("say", Binary([])).await;
    local.next("said").await;
    for (rooms, bytes) in [(500, 100), (2, 100_000)] {
        local.emit("tick", Args((rooms, bytes))).await;
        for client in [&*local, &remote] {
            for room in 0..rooms {
                assert_eq!(client.next("state").await[0], room);
            }
            assert_eq!(client.next("state").await, "over");
        }
    }
}

#[tokio::test]
#[expect(deprecated, reason = "the tests have only the provider ring")]
async fn a_silent_tls_handshake_blocks_no_client_and_two_listeners_end_together() {
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let (certificate, key) = (certified.cert.der().clone(), certified.signing_key.into());
    let mut server = ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.clone()], key)
        .unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate).unwrap();
    let mut client = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    client.alpn_protocols = server.alpn_protocols.clone();

    let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let app =
        Router::new().route("/", get(async |ConnectInfo(addr): ConnectInfo<SocketAddr>| addr.to_string()));
    let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (listener, (running, stopped)) = (bind().await, oneshot::channel::<()>());
    let addr = listener.local_addr().unwrap();
    let https =
        serve(&node, listener, app.clone()).with_tls(server).with_graceful_shutdown(stopped.map(drop));
    let http = serve(&node, bind().await, app).with_graceful_shutdown(std::future::pending());
    let clients = async move {
        let (silent, tcp) =
            (TcpStream::connect(addr).await.unwrap(), TcpStream::connect(addr).await.unwrap());
        let own = tcp.local_addr().unwrap().to_string();
        let mut tls =
            TlsConnector::from(Arc::new(client)).connect("localhost".try_into().unwrap(), tcp).await.unwrap();
        assert_eq!(tls.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
        tls.write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await.unwrap();
        let mut response = String::new();
        tls.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with(&own), "{response}");
        assert_eq!(silent.try_read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
        drop(running);
        Ok(silent)
    };
    let (.., mut silent) = tokio::try_join!(https.into_future(), http.into_future(), clients).unwrap();
    assert!(node.is_draining() && silent.read_u8().await.is_err());
}
