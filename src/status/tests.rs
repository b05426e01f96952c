use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::*;
use crate::{ClusterSecret, Node};

/// Much longer than anything in these tests takes.
const DEADLINE: Duration = Duration::from_secs(60);

async fn start(id: &str, seed: Option<&Node>) -> (Node, StatusServer) {
    let secret = ClusterSecret::from_bytes([7; 32]).unwrap();
    let seeds = seed.map(Node::local_addr);
    let node =
        Node::builder().id(id).listen("127.0.0.1:0").seeds(seeds).secret(secret).start().await.unwrap();
    let server = serve(&node, "127.0.0.1:0").await.unwrap();
    (node, server)
}

/// The lower-cased headers and the body of a response.
async fn get(addr: SocketAddr, path: &str) -> (String, String) {
    send_request(addr, &format!("GET {path}")).await
}

async fn send_request(addr: SocketAddr, request: &str) -> (String, String) {
    let response = async {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(format!("{request} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let (headers, body) = response.split_once("\r\n\r\n").unwrap();
        (headers.to_lowercase(), body.to_owned())
    };
    timeout(DEADLINE, response).await.unwrap()
}

/// Waits for a report for which `condition` holds.
async fn report(server: &StatusServer, condition: impl Fn(&Report) -> bool) -> Report {
    let end = Instant::now() + DEADLINE;
    loop {
        let report: Report = serde_json::from_str(&get(server.addr, "/status").await.1).unwrap();
        if condition(&report) {
            return report;
        }
        assert!(Instant::now() < end, "{report:#?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "real time"]
async fn status_and_metrics_report_this_server_and_its_peers() {
    let (a, a_status) = start("a", None).await;
    let (b, b_status) = start("b", Some(&a)).await;
    let (here, there) = (a.namespace("/chat").unwrap(), b.namespace("/chat").unwrap());
    let clients: Vec<_> = (0..3).map(|_| there.connect(|_| ())).collect();
    clients.iter().for_each(|client| client.join("lobby").unwrap());

    // A server knows its own clients and rooms immediately, and learns the counts of other servers through gossip.
    let own = report(&b_status, |report| report.links.iter().any(|link| link.state == "up")).await;
    // Gossip can sample the counts between the connects and the joins.
    let other = report(&a_status, |it| it.members.iter().any(|b| b.clients >= 3 && b.rooms > 0)).await;
    for report in [own, other] {
        let members =
            report.members.iter().map(|member| (&*member.id, &*member.state, member.clients, member.rooms));
        assert_eq!(members.collect::<Vec<_>>(), [("a", "live", 0, 0), ("b", "live", 3, 1)]);
    }
    here.to("lobby").emit("hello").unwrap();
    report(&b_status, |report| report.counters["delivered"] == 1).await;
    // A report is no atomic snapshot, so its links can be older than its counters.
    let report = report(&b_status, |report| report.links[0].received["broadcast"].frames > 0).await;
    assert_eq!(report.links[0].version.as_deref(), Some(env!("CARGO_PKG_VERSION")));
    assert_eq!((report.links[0].peer.as_str(), report.links[0].received["broadcast"].frames), ("a", 1));
    assert_eq!((report.why_not_ready, report.conflict, report.counters["lost_received"]), (None, false, 0));

    let (headers, metrics) = get(a_status.addr, "/metrics").await;
    assert!(headers.contains("content-type: text/plain; version=0.0.4"), "{headers}");
    for line in [
        "roomcast_members{state=\"live\"} 2",
        "roomcast_link_state{peer=\"b\",state=\"up\"} 1",
        "roomcast_frames_total{peer=\"b\",direction=\"sent\",type=\"broadcast\"} 1",
        "roomcast_emits_total 1",
        "roomcast_clients 0",
        "roomcast_live 1",
        "roomcast_fenced 0",
        "roomcast_failure_domains 1",
    ] {
        assert!(metrics.lines().any(|other| other == line), "{line} is not in\n{metrics}");
    }
    b.stop().await;
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn probes_follow_the_server() {
    let (node, server) = start("a", None).await;
    timeout(DEADLINE, node.ready()).await.unwrap();
    let (headers, _) = send_request(server.addr, "OPTIONS /readyz").await;
    assert!(headers.starts_with("http/1.0 200"), "HAProxy's health check: {headers}");
    for path in ["/startupz", "/livez", "/readyz"] {
        assert_eq!(get(server.addr, path).await.1, "ok", "{path}");
    }
    node.drain().await;
    let (headers, body) = get(server.addr, "/readyz").await;
    assert!(headers.starts_with("http/1.0 503") && body.contains("leaves"), "{headers} {body}");
    assert_eq!(get(server.addr, "/livez").await.1, "ok", "a restart would not help");
    node.stop().await;
    let (headers, body) = get(server.addr, "/livez").await;
    assert!(headers.starts_with("http/1.0 503") && body.contains("stopped"), "{headers} {body}");
}

#[cfg(feature = "events")]
#[tokio::test]
#[ignore = "real time"]
async fn each_kind_of_request_has_its_own_limit_and_an_oversized_body_gets_its_status() {
    let node = Node::builder().listen("127.0.0.1:0").emit_token("token").start().await.unwrap();
    let server = serve(&node, "127.0.0.1:0").await.unwrap();
    let begin = async |length: usize| {
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        let head =
            format!("POST /emit HTTP/1.0\r\nauthorization: Bearer token\r\ncontent-length: {length}\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        stream
    };
    let post = async |body: &str| {
        let (mut stream, mut response) = (begin(body.len()).await, String::new());
        stream.write_all(body.as_bytes()).await.unwrap();
        stream.read_to_string(&mut response).await.unwrap();
        response
    };
    let is_busy = |response: &str| response.contains(" 503 ") && response.contains("retry-after: 1");
    assert!(post(&" ".repeat(30 << 20)).await.contains(" 413 "));

    // These emits wait for their bodies.
    let mut waiting = Vec::new();
    for _ in 0..100 {
        waiting.push(begin(1).await);
    }
    assert_eq!(get(server.addr, "/readyz").await.1, "ok");
    assert!(waiting.iter().all(|stream| stream.try_read(&mut [0]).is_err()), "none has ended");
    let (limits, mut permits) = (&node.inner.request_limits, Vec::new());
    for limit in [&limits.flushes, &limits.uploads, &limits.surveys] {
        while let Ok(permit) = limit.enter().await {
            permits.push(permit);
        }
    }
    assert!(is_busy(&post(r#"{"event": "a", "flush": true}"#).await));
    assert!(is_busy(&post(&" ".repeat(100_000)).await) && is_busy(&get(server.addr, "/cluster").await.0));
    assert!(post("\u{feff}{\"event\": \"a\"}").await.contains(" 200 "));
    let counters = report(&server, |_| true).await.counters;
    assert_eq!((counters["emits"], counters["status_refusals"]), (1, 6));
}

#[tokio::test]
async fn the_page_runs_its_own_script_only() {
    let (headers, html) = {
        let response = page().await.into_response();
        let policy = response.headers()[header::CONTENT_SECURITY_POLICY].to_str().unwrap().to_owned();
        (policy, axum::body::to_bytes(response.into_body(), 1 << 20).await.unwrap())
    };
    let html = String::from_utf8(html.to_vec()).unwrap();
    let nonce =
        headers.split_once("script-src 'nonce-").and_then(|(_, rest)| rest.split_once('\'')).unwrap().0;
    assert!(nonce.len() == 32 && !headers.contains("unsafe"), "{headers}");
    assert_eq!(html.matches(&format!(" nonce=\"{nonce}\">")).count(), 2, "the style and the script");
    for forbidden in ["{{", "https://", "@import", "innerHTML", "insertAdjacentHTML", " onclick=", " style="]
    {
        assert!(!html.contains(forbidden), "{forbidden}");
    }
}

#[tokio::test]
#[ignore = "real time"]
async fn connections_without_a_request_make_room_for_others() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let (requested, respond) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (has_requested, may_respond) = (Arc::clone(&requested), Arc::clone(&respond));
    let slow = async move || {
        has_requested.notify_one();
        may_respond.notified().await;
        "slow"
    };
    let router = Router::new().route("/", axum::routing::get("ok")).route("/slow", axum::routing::get(slow));
    let server = tokio::spawn(accept(listener, Arc::default(), move || Some(router.clone()), || false));
    let slow = tokio::spawn(get(addr, "/slow"));
    requested.notified().await;
    crate::raise_file_limit();
    let mut silent = Vec::new();
    for _ in 0..550 {
        silent.push(TcpStream::connect(addr).await.unwrap());
    }
    assert_eq!(get(addr, "/").await.1, "ok");
    assert_eq!(silent[0].read(&mut [0]).await.unwrap(), 0, "the oldest is closed");
    // The very first connection has a request, so it was not evicted.
    respond.notify_one();
    assert_eq!(slow.await.unwrap().1, "slow");
    server.abort();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "real time"]
async fn alerts_and_dashboard_use_metrics_that_exist() {
    let (node, server) = start("a", None).await;
    let metrics = get(server.addr, "/metrics").await.1;
    let files = [
        include_str!("../../examples/kubernetes/components/prometheus/rules.yaml"),
        include_str!("../../examples/kubernetes/components/prometheus/dashboard.json"),
    ];
    for file in files {
        let words = file.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let used: Vec<&str> = words.filter(|word| word.starts_with("roomcast_")).collect();
        assert!(used.len() >= 8, "{used:?}");
        for name in used {
            assert!(metrics.contains(&format!("# TYPE {name} ")), "{name} does not exist");
        }
    }
    node.stop().await;
}

/// Sends `body` to `POST /emit` with the token, and returns the response.
#[cfg(feature = "socketioxide")]
async fn post(node: &Node, token: &str, body: impl Into<axum::body::Body>) -> (u16, String) {
    let request = axum::http::Request::post("/emit").header("authorization", format!("Bearer {token}"));
    let response = crate::ingress::http::emit(State(node.clone()), request.body(body.into()).unwrap())
        .await
        .into_response();
    let status = response.status().as_u16();
    let body = axum::body::to_bytes(response.into_body(), 1 << 20).await.unwrap();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

#[cfg(feature = "socketioxide")]
#[tokio::test]
async fn post_emit_joins_leaves_and_disconnects_clients() {
    let node = Node::builder().listen("127.0.0.1:0").emit_token("open sesame").start().await.unwrap();
    let ns = node.namespace("/chat").unwrap();
    let (first, second) = (ns.connect(|_| ()), ns.connect(|_| ()));
    first.join("lobby").unwrap();
    second.join("lobby").unwrap();
    second.join("muted").unwrap();
    let count = async |room: &str| *ns.to(room).count().await.unwrap();

    let command = r#"{"namespace": "/chat", "rooms": ["lobby"], "except": ["muted"], "join": ["vip"]}"#;
    let done = (200, r#"{"missing":[],"servers":1}"#.to_owned());
    assert_eq!(post(&node, "open sesame", command).await, done);
    assert_eq!((count("vip").await, count("lobby").await), (1, 2));
    let command = r#"{"namespace": "/chat", "leave": ["lobby"]}"#;
    // The token is quoted, as in a `docker --env-file` file.
    assert_eq!(post(&node, "\"open sesame\"", command).await, done);
    assert_eq!((count("vip").await, count("lobby").await), (1, 0));
    let command = r#"{"namespace": "/chat", "rooms": ["vip"], "disconnect": true}"#;
    assert_eq!(post(&node, "open sesame", command).await, done);
    assert_eq!((count("vip").await, count("muted").await), (0, 1));
}

#[cfg(feature = "socketioxide")]
#[tokio::test]
async fn post_emit_sends_server_events() {
    let node = Node::builder().listen("127.0.0.1:0").emit_token("open sesame").start().await.unwrap();
    let (main, (sender, mut receiver)) =
        (node.namespace("/").unwrap(), tokio::sync::mpsc::unbounded_channel());
    let note = async move |event: crate::ServerEvent<serde_json::Value>| drop(sender.send(event.data));
    main.on_server_event("reload", note).unwrap().detach();
    for (args, expected) in [
        ("", serde_json::json!(null)),
        (r#", "data": "prices""#, serde_json::json!("prices")),
        (r#", "args": [[1]]"#, serde_json::json!([1])),
        (r#", "args": ["prices", 2]"#, serde_json::json!(["prices", 2])),
    ] {
        let command = format!(r#"{{"serverEvent": "reload"{args}}}"#);
        assert_eq!(post(&node, "open sesame", command).await.0, 200);
        assert_eq!(receiver.recv().await, Some(expected), "{args}");
    }
    for (name, args, reason) in [
        ("connection", "[]".into(), "reserved"),
        ("reload", format!("{:?}", vec![0; 5000]), "4096 arguments"),
        ("reload", "[".repeat(300) + &"]".repeat(300), "256 levels"),
    ] {
        let command = format!(r#"{{"serverEvent": "{name}", "args": {args}}}"#);
        let (status, text) = post(&node, "open sesame", command).await;
        assert!(status == 400 && text.contains(reason), "{status} {text}");
    }
}

#[cfg(feature = "socketioxide")]
#[tokio::test]
async fn post_emit_rejects_invalid_requests_with_a_reason() {
    let node = Node::builder().listen("127.0.0.1:0").emit_token("open sesame").start().await.unwrap();
    for token in ["", "open", "open sesame street", "Open sesame"] {
        let (status, reason) = post(&node, token, r#"{"event": "x"}"#).await;
        assert!(status == 401 && reason.contains("Authorization: Bearer"), "{token:?}: {status} {reason}");
    }
    for (body, part) in [
        ("", "invalid JSON"),
        (r#"{"event": "x", "room": "lobby"}"#, "unknown field `room`"),
        (r#"{"event": "x", "rooms": null}"#, "invalid type: null"),
        (r#"{"event": "x", "rooms": []}"#, "`rooms` is empty"),
        (r#"{"rooms": ["lobby"]}"#, "expected one of"),
        (r#"{"event": "x", "join": ["lobby"]}"#, "expected one of"),
        (r#"{"data": null, "disconnect": true}"#, "`data`, `args` and `volatile` require an event"),
        (r#"{"event": "x", "data": 1, "args": [1]}"#, "not both"),
        (r#"{"serverEvent": "x", "rooms": ["lobby"]}"#, "cannot be combined with `rooms`"),
        (r#"{"join": ["lobby"], "close": true}"#, "`close` requires `disconnect`"),
        (r#"{"event": "x", "namespace": ""}"#, "namespace"),
    ] {
        let (status, reason) = post(&node, "open sesame", body).await;
        assert!(status == 400 && reason.contains(part), "{body}: {status} {reason}");
    }
    let (status, reason) = post(&node, "open sesame", vec![b' '; (1 << 20) + 1]).await;
    assert!(status == 413 && reason.contains("1048576 bytes"), "{status} {reason}");

    // A server that is still bootstrapping is not ready.
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let secret = crate::ClusterSecret::generate().unwrap();
    let builder = Node::builder().listen("127.0.0.1:0").secret(secret).seeds([silent.local_addr().unwrap()]);
    let new = builder.emit_token("open sesame").start().await.unwrap();
    let (status, reason) = post(&new, "open sesame", r#"{"event": "x"}"#).await;
    assert!(status == 503 && reason.contains("has not found"), "{status} {reason}");

    let closed = Node::builder().listen("127.0.0.1:0").emit_token("").start().await.unwrap();
    let (status, reason) = post(&closed, "", r#"{"event": "x"}"#).await;
    assert!(status == 404 && reason.contains("ROOMCAST_EMIT_TOKEN"), "{status} {reason}");
}
