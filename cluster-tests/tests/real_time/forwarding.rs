//! Session forwarding behind a load balancer without sticky sessions, which sends each request of a client to the next server.

use std::collections::HashSet;
use std::future::ready;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::http::Method;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, HeaderName, HeaderValue,
    ORIGIN, SET_COOKIE,
};
use axum::middleware::{Next, from_fn, map_request};
use axum::response::Response;
use axum::serve::ListenerExt;
use bytes::Bytes;
use roomcast::connections::Connections;
use roomcast::socketioxide::{Adapter, RoomcastAdapter, RoomcastAdapterCtr, SocketRef};
use roomcast::status::Report;
use roomcast::{ClusterSecret, Node, any_server};
use serde_json::json;
use socketioxide::SocketIo;
use socketioxide::extract::{AckSender, Data};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use crate::balancer::Balancer;
use crate::processes::{DEADLINE, Server, get, until};
use crate::socketio_clients::Clients;

/// The addresses of clients, as the application sees them.
type Seen = Arc<Mutex<HashSet<SocketAddr>>>;

async fn serve(
    id: &str,
    secret: &ClusterSecret,
    seed: Option<&Node>,
) -> (Node, SocketAddr, Connections, Seen) {
    let builder = Node::builder().id(id).listen("127.0.0.1:0").secret(secret.clone());
    let node = builder.seeds(seed.map(Node::local_addr)).start().await.unwrap();
    let adapter = RoomcastAdapterCtr::new(&node);
    let builder = SocketIo::builder().max_payload(10_000_000).with_adapter::<RoomcastAdapter<_>>(adapter);
    let (layer, io) = builder.build_layer();
    let on_connect = async |socket: SocketRef| {
        socket.join("lobby");
        socket.on("say", async |socket: SocketRef, Data(text): Data<String>| {
            socket.to("lobby").emit("said", &text).await.unwrap();
        });
        socket.on("echo", async |Data(data): Data<Bytes>, ack: AckSender<Adapter>| ack.send(&data).unwrap());
        socket.emit("joined", "lobby").unwrap();
    };
    io.ns("/", on_connect).await.unwrap();
    let connections = Connections::of(&node);
    let listener = connections.listener(TcpListener::bind("127.0.0.1:0").await.unwrap());
    let addr = axum::serve::Listener::local_addr(&listener).unwrap();
    let seen = Seen::default();
    let see = Arc::clone(&seen);
    let app = Router::new().layer(layer).layer(from_fn(decorate)).layer(any_server(&node)).layer(
        map_request(move |ConnectInfo(client): ConnectInfo<SocketAddr>, request: Request| {
            see.lock().unwrap().insert(client);
            ready(request)
        }),
    );
    let app = app.into_make_service_with_connect_info::<SocketAddr>();
    tokio::spawn(async move { axum::serve(listener.tap_io(|_| {}), app).await });
    (node, addr, connections, seen)
}

/// Responds to cross-origin requests as CORS, cookie and compression layers do, and echoes the request headers.
async fn decorate(request: Request, next: Next) -> Response {
    let Some(origin) = request.headers().get(ORIGIN).cloned() else { return next.run(request).await };
    // `Connection` is a hop-by-hop header.
    let headers = request.headers().iter().filter(|(name, _)| *name != CONNECTION);
    let mut seen: Vec<_> =
        headers.map(|(name, value)| format!("{name}={}", value.to_str().unwrap())).collect();
    seen.sort();
    let response =
        if request.method() == Method::OPTIONS { Response::default() } else { next.run(request).await };
    let (mut parts, body) = response.into_parts();
    let cookies = ["a=1; Path=/; HttpOnly", "b=2; Secure"].map(HeaderValue::from_static);
    let [first, second] = cookies.map(|cookie| (SET_COOKIE, cookie));
    let seen = HeaderValue::try_from(seen.join(" ")).unwrap();
    for (name, value) in [
        (ACCESS_CONTROL_ALLOW_ORIGIN, origin),
        (CONTENT_ENCODING, HeaderValue::from_static("identity")),
        (HeaderName::from_static("x-seen"), seen),
        first,
        second,
    ] {
        parts.headers.append(name, value);
    }
    // Streams the body, so that its length is unknown.
    parts.headers.remove(CONTENT_LENGTH);
    Response::from_parts(parts, Body::from_stream(body.into_data_stream()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_need_no_sticky_sessions() {
    let Some(mut clients) = Clients::start() else { return };
    let secret = ClusterSecret::generate().unwrap();
    let a = serve("a", &secret, None).await;
    let b = serve("b", &secret, Some(&a.0)).await;
    let c = serve("c", &secret, Some(&a.0)).await;
    tokio::join!(a.0.ready(), b.0.ready(), c.0.ready());
    let servers = [&a.0, &b.0, &c.0].map(Node::local_addr);
    // Otherwise, a client's TCP port can have the number of a server's UDP port.
    let _reserved = servers.map(std::net::TcpListener::bind);
    let balancer = Balancer::start(vec![a.1, b.1, c.1]).await.addr;

    let both = json!(["polling", "websocket"]);
    let names: Vec<String> = (0..12).map(|number| format!("client {number}")).collect();
    for (number, name) in names.iter().enumerate() {
        let transport = if number % 3 == 0 { json!("polling") } else { both.clone() };
        clients.begin_to_connect(name, balancer, &json!({ "transport": transport })).await;
    }
    for (number, name) in names.iter().enumerate() {
        clients.gets(name, "joined", ["lobby"]).await;
        if number % 3 > 0 {
            clients.gets(name, "upgrade", ["websocket"]).await;
        }
    }
    for name in &names {
        clients.emit(name, "say", format!("hello of {name}")).await;
    }
    for name in &names {
        for other in names.iter().filter(|other| *other != name) {
            clients.gets(name, "said", [format!("hello of {other}")]).await;
        }
    }
    // One client uses only long-polling, the other a WebSocket.
    let much = json!({ "bytes": "00ff7b22".repeat(750_000) });
    for name in &names[..2] {
        clients.emit(name, "echo", &much).await;
        until(format_args!("{name} gets its 3 MB back"), || !clients.got(name, "answer").is_empty()).await;
        assert!(clients.got(name, "answer")[0] == json!(["echo", much]), "{name}");
    }
    for name in &names {
        assert_eq!(clients.got(name, "connect").len(), 1, "{name} connects once");
        assert_eq!(clients.got(name, "disconnect").len(), 0);
    }
    for (node, _, _, seen) in [&a, &b, &c] {
        let seen = seen.lock().unwrap();
        assert!(
            !seen.is_empty() && servers.iter().all(|server| !seen.contains(server)),
            "no address is a server's: {seen:?}, {servers:?}"
        );
        let counters = Report::collect(node).counters;
        assert!(counters["detours"] > 0, "{counters:?}");
        assert_eq!(counters["detours_failed"], 0);
    }
    drop(clients);
    until("the connections of the clients end, also those that were passed on", || {
        [&a, &b, &c].iter().all(|(_, _, connections, _)| connections.count() == 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_server_that_dies_connect_to_others() {
    let Some(mut clients) = Clients::start() else { return };
    let mut servers = Vec::from(Server::cluster::<3>(&[]).await);
    let balancer = Balancer::start(servers.iter().map(|server| server.http).collect()).await.addr;
    let names: Vec<String> = (0..12).map(|number| format!("client {number}")).collect();
    for (number, name) in names.iter().enumerate() {
        let transport = if number % 2 == 0 { json!("polling") } else { json!(["polling", "websocket"]) };
        clients.begin_to_connect(name, balancer, &json!({ "transport": transport })).await;
    }
    for name in &names {
        until(format_args!("{name} connects"), || !clients.got(name, "connect").is_empty()).await;
    }
    let before = sessions(&servers).await;
    assert_eq!(before.iter().sum::<usize>(), names.len());
    let most = (0..3).max_by_key(|server| before[*server]).unwrap();
    drop(servers.remove(most));
    // Clients whose WebSocket was forwarded by the dead server reconnect, too.
    let end = Instant::now() + DEADLINE;
    while sessions(&servers).await.iter().sum::<usize>() != names.len() {
        assert!(
            Instant::now() < end,
            "not within {DEADLINE:?}: all clients are on the servers that are left"
        );
        sleep(Duration::from_millis(50)).await;
    }
    let has_reconnected = |name: &&String| clients.got(name, "connect").len() > 1;
    until("its clients connect anew", || names.iter().filter(has_reconnected).count() >= before[most]).await;
}

/// How many clients each server has.
async fn sessions(servers: &[Server]) -> Vec<usize> {
    let mut sessions = Vec::new();
    for server in servers {
        let metrics = get(server.admin, "/metrics").await.1;
        let clients = metrics.lines().find_map(|line| line.strip_prefix("roomcast_clients ")).unwrap();
        sessions.push(clients.parse().unwrap());
    }
    sessions
}

/// Unknown ids and ids with a wrong checksum get engineioxide's unknown-session error without any forwarding. So does the id of an instance
/// that has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_session_ids_are_rejected_immediately() {
    let secret = ClusterSecret::generate().unwrap();
    let (a, on_a, ..) = serve("a", &secret, None).await;
    let (b, on_b, ..) = serve("b", &secret, Some(&a)).await;
    tokio::join!(a.ready(), b.ready());
    let id = open(on_b).await;
    assert_eq!(id.len(), 32, "{id}");
    assert!(
        get_socketio(on_a, &format!("transport=polling&sid={}", &id[..16])).await.contains("400 Bad Request")
    );
    let forged = format!("{}AAAAAAAA", &id[..24]);
    let upgrade = "transport=websocket";
    for _ in 0..100 {
        for (id, transport) in
            [(&*forged, "transport=polling"), (&*forged, upgrade), ("nonsense", upgrade), ("", upgrade)]
        {
            let response = get_socketio(on_a, &format!("{transport}&sid={id}")).await;
            assert!(
                response.starts_with("HTTP/1.1 400") && response.contains("Session ID unknown"),
                "{response}"
            );
        }
    }
    let counters = Report::collect(&a).counters;
    assert_eq!((counters["detours"], counters["detours_failed"]), (0, 0));

    b.stop().await;
    until("b is gone", || a.members().len() == 1).await;
    let response = get_socketio(on_a, &format!("transport=polling&sid={id}")).await;
    assert!(response.starts_with("HTTP/1.1 400") && response.contains("Session ID unknown"), "{response}");
    assert_eq!(Report::collect(&a).counters["detours_failed"], 1);
}

/// Forwarding changes neither the request that the application sees nor the response that the client gets.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarding_preserves_headers() {
    let secret = ClusterSecret::generate().unwrap();
    let (a, on_a, ..) = serve("a", &secret, None).await;
    let (b, on_b, ..) = serve("b", &secret, Some(&a)).await;
    tokio::join!(a.ready(), b.ready());
    for method in ["OPTIONS", "POST"] {
        let mut responses = Vec::new();
        for server in [on_b, on_a] {
            let id = open(on_b).await;
            let request = format!(
                "{method} /socket.io/?EIO=4&transport=polling&sid={id}&t=1 HTTP/1.1\r\nHost: chat.example\r\n\
                 Origin: https://app.example\r\nCookie: a=1; b=2\r\nAccept-Encoding: gzip, br\r\n\
                 X-Forwarded-For: 203.0.113.7\r\nX-Forwarded-For: 10.0.0.1\r\nConnection: close\r\n\
                 Content-Length: 2\r\n\r\n40"
            );
            let response = send(server, &request).await;
            let mut lines: Vec<_> = response.lines().filter(|line| !line.starts_with("date:")).collect();
            lines.sort_unstable();
            responses.push(lines.join("\n"));
        }
        assert_eq!(responses[0], responses[1]);
        for part in [
            "HTTP/1.1 200 OK",
            "access-control-allow-origin: https://app.example",
            "content-encoding: identity",
            "set-cookie: a=1; Path=/; HttpOnly\nset-cookie: b=2; Secure",
            "cookie=a=1; b=2 host=chat.example",
            "x-forwarded-for=10.0.0.1 x-forwarded-for=203.0.113.7",
        ] {
            assert!(responses[1].contains(part), "{part}: {}", responses[1]);
        }
    }
    assert_eq!(Report::collect(&a).counters["detours"], 2);
}

/// Opens a session, and returns its id.
async fn open(server: SocketAddr) -> String {
    let opened = get_socketio(server, "transport=polling").await;
    opened.split(r#"{"sid":""#).nth(1).unwrap().split('"').next().unwrap().to_owned()
}

/// Sends a Socket.IO request, and returns the raw response.
async fn get_socketio(server: SocketAddr, query: &str) -> String {
    send(server, &format!("GET /socket.io/?EIO=4&{query} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"))
        .await
}

async fn send(server: SocketAddr, request: &str) -> String {
    let mut tcp = TcpStream::connect(server).await.unwrap();
    tcp.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    timeout(Duration::from_secs(20), tcp.read_to_string(&mut response)).await.unwrap().unwrap();
    response
}
