//! The owner's side of an exchange, in virtual time. The test plays both the forwarding server and the binding.

use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::sleep;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message as Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};

use super::relay::CHECK_PAUSE;
use super::*;
use crate::bridge::queue::tests::headers;

const MAX_UPLOAD_BYTES: usize = 16 << 10;
/// The number of the first exchange.
const FIRST: u64 = 0;
/// Four such messages fill a window.
const QUARTER_BYTES: usize = WINDOW_BYTES / 4 - 4;

#[tokio::test(start_paused = true)]
async fn a_response_reaches_the_other_server_without_invalid_headers() {
    let (owner, mut stream) = connect();
    stream.write_all(&post(2)).await.unwrap();
    let [request] = &messages(&owner).await[..] else { panic!("one request") };
    assert_eq!(request["query"], "sid=a");
    assert_eq!(request["isBroken"], false);

    let sent = [("x-kept", "1"), ("x-invalid", "a\nb"), ("content-length", "99")];
    owner.respond(FIRST, 200, sent.map(|(name, value)| (name.into(), value.into())).into(), "ok".into());
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.contains("x-kept: 1\r\n") && !response.contains("x-invalid"), "{response}");
    assert!(response.contains("content-length: 2\r\n") && response.ends_with("\r\n\r\nok"), "{response}");
    assert_eq!(steps(&owner).await, ["closed"]);
    assert!(owner.open.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_body_above_the_limit_is_marked_as_broken() {
    for (bytes, is_broken) in [(MAX_UPLOAD_BYTES, false), (MAX_UPLOAD_BYTES + 1, true)] {
        let (owner, mut stream) = connect();
        stream.write_all(&post(bytes)).await.unwrap();
        assert_eq!(messages(&owner).await[0]["isBroken"], is_broken);
    }
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_request_is_closed() {
    let (owner, mut stream) = connect();
    stream.write_all(&post(2)).await.unwrap();
    assert_eq!(steps(&owner).await, ["request"]);
    drop(stream);
    assert_eq!(steps(&owner).await, ["closed"]);
    assert!(!owner.send(FIRST, framed(b"late".into())));
}

#[tokio::test(start_paused = true)]
async fn a_binding_takes_a_window_of_messages_at_a_time_or_is_stalled() {
    let (owner, mut websocket) = upgrade().await;
    for _ in 0..9 {
        websocket.send(Frame::binary(vec![0; QUARTER_BYTES])).await.unwrap();
    }
    assert_eq!(steps(&owner).await, ["readable"]);
    assert!(owner.receive(FIRST) == framed(vec![0; QUARTER_BYTES]).repeat(4));
    assert!(steps(&owner).await.is_empty() && owner.receive(FIRST).is_empty());
    owner.resume(FIRST);
    assert_eq!(steps(&owner).await, ["readable"]);
    sleep(10 * STALL_TIME).await;
    assert!(steps(&owner).await.is_empty(), "the session decides how slow its client may be");
    drop(websocket);
    sleep(2 * CHECK_PAUSE).await;
    assert_eq!(steps(&owner).await, ["stalled", "closed"]);
}

#[tokio::test(start_paused = true)]
async fn a_full_window_becomes_writable_and_an_end_follows_the_last_message() {
    let (owner, mut websocket) = upgrade().await;
    let has_room = [1, 2, 3, 4].map(|byte| owner.send(FIRST, framed(vec![byte; QUARTER_BYTES])));
    assert_eq!(has_room, [true, true, true, false]);
    assert_eq!(steps(&owner).await, ["writable"]);
    owner.send(FIRST, [framed(vec![5]), framed(vec![6])].concat().into());
    owner.end(FIRST);
    for byte in 1..=6 {
        assert_eq!(websocket.next().await.unwrap().unwrap().into_data()[0], byte);
    }
    assert!(websocket.next().await.unwrap().is_err(), "no close frame");
}

#[tokio::test(start_paused = true)]
async fn a_pong_waits_for_a_batch_that_is_partly_written() {
    let (owner, mut websocket) = upgrade().await;
    let large = vec![7; 3 << 20];
    owner.send(FIRST, framed(large.clone()));
    assert!(steps(&owner).await.is_empty());
    websocket.send(Frame::Ping("a".into())).await.unwrap();
    websocket.send(Frame::text("read meanwhile")).await.unwrap();
    assert_eq!(steps(&owner).await, ["readable"]);
    owner.send(FIRST, framed(vec![8]));
    for expected in [Frame::binary(large), Frame::Pong("a".into()), Frame::binary(vec![8])] {
        assert!(websocket.next().await.unwrap().unwrap() == expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_waits_while_its_session_lasts_and_then_while_it_progresses() {
    let (owner, mut websocket) = upgrade().await;
    owner.send(FIRST, framed(vec![7; 2 << 20]));
    sleep(10 * STALL_TIME).await;
    for _ in 0..5 {
        websocket.get_mut().read_exact(&mut [0; 1000]).await.unwrap();
        assert!(steps(&owner).await.is_empty());
        owner.end(FIRST);
        sleep(STALL_TIME * 3 / 4).await;
    }
    sleep(STALL_TIME / 4).await;
    assert_eq!(steps(&owner).await, ["closed"]);
}

#[tokio::test(start_paused = true)]
async fn a_close_frame_is_answered_and_follows_the_last_message() {
    let (owner, mut websocket) = upgrade().await;
    websocket.send(Frame::binary(vec![1])).await.unwrap();
    websocket.close(None).await.unwrap();
    assert!(websocket.next().await.unwrap().unwrap().is_close());
    assert_eq!(steps(&owner).await, ["readable"]);
    assert_eq!(owner.receive(FIRST), framed(vec![1]));
    owner.resume(FIRST);
    assert_eq!(steps(&owner).await, ["closed"]);
}

#[tokio::test(start_paused = true)]
async fn a_visit_is_declined_unless_the_binding_admits_it_in_time() {
    for is_blocked in [false, true] {
        let (owner, (mut near, far)) = (exchanges(), duplex(1 << 20));
        tasks::spawn(Arc::clone(&owner).serve_visit(far, Arc::new(Admission::of_visit())));
        near.write_all(&frames::masked(&framed(b"scope".into()))).await.unwrap();
        assert_eq!(steps(&owner).await, ["readable"]);
        if is_blocked {
            sleep(visits::BEGIN_TIME).await;
        }
        assert_eq!([owner.admit_visit(FIRST), owner.admit_visit(FIRST)], [!is_blocked, false]);
        assert_eq!(owner.receive(FIRST).is_empty(), is_blocked);
        sleep(2 * visits::BEGIN_TIME).await;
        owner.end(FIRST);
        let mut answer = Vec::new();
        near.read_to_end(&mut answer).await.unwrap();
        assert_eq!(answer, if is_blocked { visits::DECLINED } else { b"" });
    }
}

#[tokio::test(start_paused = true)]
async fn the_client_of_a_visit_may_pause_after_the_holder_has_ended() {
    let ([holder, forwarder], (near, far)) = ([exchanges(), exchanges()], duplex(WINDOW_BYTES));
    tasks::spawn(Arc::clone(&holder).serve_visit(far, Arc::new(Admission::of_visit())));
    let (mut exchange, inbox) = forwarder.begin();
    exchange.may_pause = true;
    tasks::spawn(relay(exchange, inbox, near, Role::Client, WINDOW_BYTES));
    forwarder.send(FIRST, framed(b"scope".into()));
    assert!(steps(&holder).await == ["readable"] && holder.admit_visit(FIRST));
    let sent = framed(vec![7; QUARTER_BYTES]).repeat(20);
    holder.send(FIRST, sent.clone().into());
    holder.end(FIRST);
    let mut received = Vec::new();
    for _ in 0..10 {
        sleep(3 * STALL_TIME).await;
        received.extend(forwarder.receive(FIRST));
        forwarder.resume(FIRST);
    }
    assert!(received == sent, "{} bytes", received.len());
}

fn exchanges() -> Arc<Exchanges> {
    Arc::new(Exchanges {
        queue: Queue::new(usize::MAX, || {}),
        router: Weak::new(),
        open: Mutex::default(),
        unadmitted: Mutex::default(),
        last: AtomicU64::new(FIRST),
        max_upload_bytes: MAX_UPLOAD_BYTES,
    })
}

fn connect() -> (Arc<Exchanges>, DuplexStream) {
    let (owner, (near, far)) = (exchanges(), duplex(1 << 20));
    tasks::spawn(Arc::clone(&owner).serve_stream(far, None, None));
    (owner, near)
}

async fn upgrade() -> (Arc<Exchanges>, WebSocketStream<DuplexStream>) {
    let (owner, stream) = connect();
    let accept = async {
        assert_eq!(steps(&owner).await, ["request"]);
        owner.respond(FIRST, 101, Vec::new(), Bytes::new());
    };
    let (handshake, ()) = tokio::join!(tokio_tungstenite::client_async("ws://owner/", stream), accept);
    (owner, handshake.unwrap().0)
}

fn framed(data: Vec<u8>) -> Bytes {
    let mut frames = Vec::new();
    frames::append(OpCode::Data(Data::Binary), &data, &mut frames);
    frames.into()
}

fn post(bytes: usize) -> Vec<u8> {
    let head = format!("POST /?sid=a HTTP/1.1\r\nconnection: close\r\ncontent-length: {bytes}\r\n\r\n");
    (head + &"x".repeat(bytes)).into()
}

/// The messages for the binding, once all tasks wait.
async fn messages(owner: &Exchanges) -> Vec<Value> {
    sleep(Duration::from_millis(1)).await;
    headers(&owner.queue)
}

async fn steps(owner: &Exchanges) -> Vec<Value> {
    messages(owner).await.iter().map(|message| message["step"].clone()).collect()
}
