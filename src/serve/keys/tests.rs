//! Releases and forwarded requests of complete servers.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{CONNECTION, SET_COOKIE};
use axum::response::{AppendHeaders, IntoResponse, Response};
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::engine::keys::search::{Place, Purpose};
use crate::tests::simulation::{Port, listen, simulate};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn release_functions_take_turns_and_keys_with_clients_come_first() {
    simulate(async |_, [node]| {
        let (order, running) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicUsize::new(0)));
        let log = Arc::clone(&order);
        let on_release = async move |key: String, _| {
            log.lock().push((key, running.fetch_add(1, Ordering::Relaxed) + 1));
            sleep(SECOND).await;
            running.fetch_sub(1, Ordering::Relaxed);
            Ok(())
        };
        let keys = Keys::builder(on_release).start(&node).unwrap();
        (0..1000).for_each(|number| keys.adopt(&number.to_string()).unwrap());
        for name in (0..10).map(|number| number.to_string()) {
            let Ok(Some(Place::Here(client))) =
                keys.0.search(Key::new(&name).unwrap(), Purpose::Client).look()
            else {
                panic!("{name} is held here")
            };
            tokio::spawn(async move {
                client.scope.closing().cancelled().await;
                sleep(SECOND / 2).await;
            });
        }
        node.drain().await;
        let order = order.lock();
        assert_eq!((order.len(), order.iter().map(|(_, running)| *running).max()), (1000, Some(64)));
        let last_client = order.iter().rposition(|(key, _)| key.len() == 1).unwrap();
        assert!(last_client < 2 * 64 && !keys.0.has_lost_work(), "{last_client}");
    });
}

#[test]
fn release_functions_that_hang_keep_the_others_waiting_only_for_a_while() {
    simulate(async |_, [node]| {
        let begun = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&begun);
        let on_release = async move |_, _| {
            count.fetch_add(1, Ordering::Relaxed);
            std::future::pending().await
        };
        let keys = Keys::builder(on_release).idle_time(SECOND).start(&node).unwrap();
        (0..100).for_each(|number| keys.adopt(&number.to_string()).unwrap());
        for expected in [64, 100] {
            sleep(7 * SECOND).await;
            assert_eq!(begun.load(Ordering::Relaxed), expected);
        }
        assert!(keys.holds("7") && !keys.holds("other") && !keys.holds(""));
    });
}

#[test]
fn a_shutdown_begins_all_releases_within_five_seconds() {
    simulate(async |_, [node]| {
        let keys = Keys::builder(async |_, _| Ok(())).start(&node).unwrap();
        for name in (0..5000).map(|number| number.to_string()) {
            keys.adopt(&name).unwrap();
            let Ok(Some(Place::Here(client))) =
                keys.0.search(Key::new(&name).unwrap(), Purpose::Client).look()
            else {
                panic!("{name} is held here")
            };
            tokio::spawn(async move { client.scope.closing().cancelled().await });
        }
        let began = Instant::now();
        node.leave();
        node.release_keys(&node.config().drain);
        keys.0.releases.emptied().await;
        assert!((4 * SECOND..=5 * SECOND).contains(&began.elapsed()), "{:?}", began.elapsed());
        assert!(!(0..5000).any(|number| keys.holds(&number.to_string())));
    });
}

type Seen = Arc<Mutex<Vec<String>>>;

/// Notes that a handler or its response is dropped.
struct Dropped(Seen);

impl Drop for Dropped {
    fn drop(&mut self) {
        self.0.lock().push("dropped".to_owned());
    }
}

async fn respond(request: Request, seen: Seen) -> Response {
    let (head, body) = request.into_parts();
    let read = async |body| to_bytes(body, usize::MAX).await.map(|body| body.len()).ok();
    let first = || stream::iter([Ok::<_, std::io::Error>(Bytes::from("a"))]);
    match head.uri.path() {
        "/accept" => {
            tokio::spawn(async move {
                // After the response, hyper does not report the end of a body.
                let (mut chunks, mut bytes) = (body.into_data_stream(), 0);
                while let Ok(Some(Ok(chunk))) = timeout(3 * SECOND / 2, chunks.next()).await {
                    bytes += chunk.len();
                }
                seen.lock().push(bytes.to_string());
            });
            StatusCode::ACCEPTED.into_response()
        }
        "/refuse" => StatusCode::PAYLOAD_TOO_LARGE.into_response(),
        "/close" => ([(CONNECTION, "close")], "x").into_response(),
        "/empty" => (StatusCode::NO_CONTENT, AppendHeaders([(SET_COOKIE, "a=1"), (SET_COOKIE, "b=2")]))
            .into_response(),
        "/wait" => {
            let dropped = Dropped(seen);
            let rest = stream::pending().inspect(move |_| _ = &dropped);
            Body::from_stream(first().chain(rest)).into_response()
        }
        "/abort" => {
            let error = stream::once(sleep(SECOND / 10)).map(|()| Err(std::io::Error::other("it fails")));
            Body::from_stream(first().chain(error)).into_response()
        }
        "/head" => Body::from_stream(stream::pending::<Result<Bytes, Infallible>>()).into_response(),
        _ => {
            let bytes = read(body).await;
            let headers = ["host", "cookie", "x-tag", "content-disposition"];
            let headers = headers.map(|name| Vec::from_iter(head.headers.get_all(name)));
            seen.lock().push(format!("{} {} {bytes:?} {headers:?}", head.method, head.uri));
            "hello".into_response()
        }
    }
}

/// What the handler and the client see. The parts are sent a second apart, and an empty one closes the connection.
async fn exchange(port: &Port, seen: &Seen, parts: &[&str]) -> (Vec<String>, Vec<String>, bool) {
    let (mut reader, mut writer) = tokio::io::split(port.connect());
    let send = async {
        for part in parts {
            let _ = if part.is_empty() {
                writer.shutdown().await
            } else {
                writer.write_all(part.as_bytes()).await
            };
            sleep(SECOND).await;
        }
    };
    let mut response = Vec::new();
    let (_, end) =
        tokio::join!(timeout(4 * SECOND, send), timeout(4 * SECOND, reader.read_to_end(&mut response)));
    drop((reader, writer));
    sleep(SECOND / 2).await;
    let lines = String::from_utf8_lossy(&response).lines().map(str::to_lowercase).collect::<Vec<_>>();
    let mut lines: Vec<_> = lines.into_iter().filter(|line| !line.starts_with("date:")).collect();
    // Whether hyper announces a close depends on when the handler drops the body. A client that has left reads nothing.
    lines.retain(|line| line != "connection: close" && !parts.contains(&""));
    lines.sort();
    (std::mem::take(&mut *seen.lock()), lines, end.is_ok())
}

#[test]
fn a_forwarded_request_equals_a_direct_one() {
    let head = |line: &str, headers: &str| format!("{line} HTTP/1.1\r\nHost: chat.example\r\n{headers}\r\n");
    let (large, chunked) = ("a".repeat(2_000_000), "Transfer-Encoding: chunked\r\n");
    let rows: [(String, &[&str]); 19] = [
        (head("GET /echo?a=%20", "Cookie: a=1\r\nCookie: b=2\r\nX-Tag: 1\r\nX-Tag: 2\r\n"), &[]),
        (head("HEAD /echo", ""), &[]),
        (head("POST /echo", ""), &[]),
        (head("OPTIONS /echo", "Content-Disposition: attachment; filename=café\r\n"), &[]),
        (head("GET /empty", ""), &[]),
        (head("PUT /echo", chunked), &["1\r\na\r\n", "0\r\n\r\n"]),
        (head("PUT /echo", "Content-Length: 2000000\r\n"), &[&large]),
        (head("POST /echo", "Expect: 100-continue\r\nContent-Length: 1\r\n"), &["a"]),
        ("GET /echo HTTP/1.0\r\n\r\n".to_owned(), &[]),
        (head("GET /echo", "Connection: close\r\n"), &[]),
        (head("GET /close", ""), &[]),
        (head("GET /wait", ""), &[""]),
        (head("PUT /echo", "Content-Length: 9\r\n"), &["a", ""]),
        (head("GET /abort", ""), &[]),
        (head("GET /head", ""), &[]),
        (head("PUT /accept", "Content-Length: 2\r\n"), &["a", "b"]),
        (head("PUT /accept", "Content-Length: 2000000\r\n"), &[&large]),
        (head("PUT /refuse", "Content-Length: 2000000\r\n"), &[&large]),
        (head("PUT /refuse", "Expect: 100-continue\r\nContent-Length: 1\r\n"), &[]),
    ];
    let mut differences = Vec::new();
    for (head, rest) in rows {
        simulate(async |_, nodes: [Node; 2]| {
            let seen = Seen::default();
            let ports = nodes.each_ref().map(|node| {
                let builder = Keys::builder(async |_, _| Ok(())).key_of(|_| Some("game".to_owned()));
                let (_keys, seen, (listener, port)) =
                    (builder.start(node).unwrap(), Arc::clone(&seen), listen());
                let app = Router::new().fallback(async move |request| respond(request, seen).await);
                let serving =
                    crate::serve(node, listener, app).with_graceful_shutdown(std::future::pending());
                tokio::spawn(serving.into_future());
                port
            });
            let parts = [&[&*head], rest].concat();
            let direct = exchange(&ports[0], &seen, &parts).await;
            let forwarded = exchange(&ports[1], &seen, &parts).await;
            assert_eq!(nodes[1].engine().router.counters.keys.load(Ordering::Relaxed), 0);
            assert!(!direct.0.is_empty() || !direct.1.is_empty(), "{head}");
            differences
                .extend((direct != forwarded).then(|| format!("{head:?}\n  {direct:?}\n  {forwarded:?}")));
        });
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
