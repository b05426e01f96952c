//! Forwarded requests in an application's own layers. `cluster-tests/contract` has the scenes behind a load balancer.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::Method;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, HeaderName, HeaderValue,
    ORIGIN, SET_COOKIE,
};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use roomcast::connections::Connections;
use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr};
use roomcast::status::Report;
use roomcast::{ClusterSecret, Node, any_server};
use socketioxide::SocketIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

async fn serve(id: &str, secret: &ClusterSecret, seed: Option<&Node>) -> (Node, SocketAddr) {
    let builder = Node::builder().id(id).listen("127.0.0.1:0").secret(secret.clone());
    let node = builder.seeds(seed.map(Node::local_addr)).start().await.unwrap();
    let adapter = RoomcastAdapterCtr::new(&node);
    let (layer, io) = SocketIo::builder().with_adapter::<RoomcastAdapter<_>>(adapter).build_layer();
    io.ns("/", async || {}).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let listener = Connections::of(&node).listener(listener);
    let app = Router::new().layer(layer).layer(from_fn(decorate)).layer(any_server(&node));
    tokio::spawn(async move { axum::serve(listener, app).await });
    (node, addr)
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

/// Forwarding changes neither the request that the application sees nor the response that the client gets.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarding_preserves_headers() {
    let secret = ClusterSecret::generate().unwrap();
    let (a, on_a) = serve("a", &secret, None).await;
    let (b, on_b) = serve("b", &secret, Some(&a)).await;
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
    let request = "GET /socket.io/?EIO=4&transport=polling HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
    let opened = send(server, request).await;
    opened.split(r#"{"sid":""#).nth(1).unwrap().split('"').next().unwrap().to_owned()
}

async fn send(server: SocketAddr, request: &str) -> String {
    let mut tcp = TcpStream::connect(server).await.unwrap();
    tcp.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    timeout(Duration::from_secs(20), tcp.read_to_string(&mut response)).await.unwrap().unwrap();
    response
}
