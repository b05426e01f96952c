//! Requests and commands between two servers without links.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use ::socketioxide::AckError;
use bytes::Bytes;
use futures_core::FusedStream;
use socketioxide_core::adapter::{BroadcastFlags, BroadcastOptions, CoreAdapter};
use socketioxide_core::{Sid, Uid, Value};

use super::super::fuzz;
use super::fake::{Behavior, FakeParser, FakeSockets, adapter, text};
use super::{Pair, event, everyone, flagged, join, one, to, wants};
use crate::adapters::native::AskError;
use crate::adapters::native::Namespace;
use crate::engine::tests::{Wire, now, server};
use crate::engine::{OutgoingRequest, Targets};
use crate::quic::wire::{Op, PayloadKind, RoomRecord, SocketRecord, decode_body};
use crate::tests::cases;

type Ack = (Sid, Result<Value, String>);

impl Pair {
    async fn acks(&self, opts: BroadcastOptions) -> Vec<Ack> {
        let acks = self.sender.broadcast_with_ack(event(text("[1]")), opts, None).await;
        self.wire.run(collect(acks.unwrap())).await
    }

    async fn rooms(&self, opts: BroadcastOptions) -> Vec<String> {
        let rooms = self.wire.run(self.sender.rooms(opts)).await.unwrap();
        let mut rooms: Vec<_> = rooms.into_iter().map(String::from).collect();
        rooms.sort();
        rooms
    }

    async fn sockets(&self, opts: BroadcastOptions) -> Vec<Sid> {
        let sockets = self.wire.run(self.sender.fetch_sockets(opts)).await.unwrap();
        assert!(sockets.iter().all(|socket| socket.ns.as_str() == "/chat"));
        sorted(sockets.into_iter().map(|socket| socket.id).collect())
    }

    /// Transfers frames until no request is pending.
    async fn nothing_is_left(&self) {
        let idle = poll_fn(|_| match (self.a.rpc.counts(), self.b.rpc.counts()) {
            ((0, 0), (0, 0)) => std::task::Poll::Ready(()),
            _ => std::task::Poll::Pending,
        });
        self.wire.run(idle).await;
    }
}

async fn collect<E: std::fmt::Display>(acks: impl FusedStream<Item = (Sid, Result<Value, E>)>) -> Vec<Ack> {
    let (mut acks, mut got) = (pin!(acks), Vec::new());
    while let Some((sid, ack)) = poll_fn(|cx| acks.as_mut().poll_next(cx)).await {
        got.push((sid, ack.map_err(|error| error.to_string())));
    }
    assert!(acks.is_terminated());
    assert!(poll_fn(|cx| acks.as_mut().poll_next(cx)).await.is_none(), "it stays ended");
    got.sort_by_key(|(sid, _)| *sid);
    got
}

fn sorted(mut sids: Vec<Sid>) -> Vec<Sid> {
    sids.sort();
    sids
}

/// On both servers: a socket in `lobby`, one in `lobby` and `quiet`, and one in no room. Returns the sockets of each server.
fn members(pair: &Pair) -> [[Sid; 3]; 2] {
    [(&pair.sender, &pair.from), (&pair.receiver, &pair.to)].map(|(adapter, sockets)| {
        let sids = [sockets.connect(), sockets.connect(), sockets.connect()];
        join(adapter, sids[0], &["lobby"]);
        join(adapter, sids[1], &["lobby", "quiet"]);
        sids
    })
}

/// Selections, and the sockets that each of them selects on both servers.
fn selections([a, b]: [[Sid; 3]; 2], there: Uid) -> Vec<(BroadcastOptions, Vec<Sid>)> {
    let except_quiet = |mut opts: BroadcastOptions| {
        opts.except = ["quiet".into()].into_iter().collect();
        opts
    };
    let (mut leaving_out, mut lobby_there) = (everyone(), to(&["lobby"]));
    leaving_out.sid = Some(a[0]);
    lobby_there.server_id = Some(there);
    // As in Node.js, the id of a socket is a room.
    let id = |sid: Sid| {
        let mut opts = BroadcastOptions::default();
        opts.rooms = [sid.to_string().into()].into_iter().collect();
        opts
    };
    vec![
        (id(a[2]), vec![a[2]]),
        (id(b[2]), vec![b[2]]),
        (except_quiet(id(b[1])), vec![]),
        (id(Sid::new()), vec![]),
        (everyone(), [a, b].concat()),
        (to(&["lobby"]), vec![a[0], a[1], b[0], b[1]]),
        (to(&["lobby", "quiet"]), vec![a[0], a[1], b[0], b[1]]),
        (to(&["nobody"]), vec![]),
        (except_quiet(to(&["lobby"])), vec![a[0], b[0]]),
        (except_quiet(everyone()), vec![a[0], a[2], b[0], b[2]]),
        (leaving_out, vec![a[1], a[2], b[0], b[1], b[2]]),
        (flagged(everyone(), BroadcastFlags::Local), a.to_vec()),
        (one(b[2], there), vec![b[2]]),
        (one(Sid::new(), there), vec![]),
        (lobby_there, vec![b[0], b[1]]),
        (BroadcastOptions::new(a[1]), vec![a[1]]),
    ]
}

#[tokio::test(start_paused = true)]
async fn every_operation_selects_the_same_sockets_everywhere() {
    let pair = Pair::new();
    let sids = members(&pair);
    let reached = || sorted([pair.from.reached(), pair.to.reached()].concat());
    for (opts, expected) in selections(sids, pair.to.server) {
        let expected = sorted(expected);
        pair.emit(opts.clone()).unwrap();
        pair.wire.carry(0);
        assert_eq!(reached(), expected, "{opts:?}");
        assert_eq!(pair.sockets(opts.clone()).await, expected, "{opts:?}");
        let acks: Vec<Ack> = expected.iter().map(|sid| (*sid, Ok(text("[1]")))).collect();
        assert_eq!((pair.acks(opts.clone()).await, reached()), (acks, expected.clone()), "{opts:?}");

        now(pair.sender.add_sockets(opts.clone(), "moved")).unwrap();
        assert_eq!(pair.sockets(to(&["moved"])).await, expected, "{opts:?}");
        assert_eq!(pair.rooms(opts.clone()).await.contains(&"moved".into()), !expected.is_empty());
        now(pair.sender.del_sockets(opts.clone(), "moved")).unwrap();
        assert!(pair.sockets(to(&["moved"])).await.is_empty(), "{opts:?}");
    }
    assert_eq!(pair.rooms(everyone()).await, ["lobby", "quiet"]);
    pair.nothing_is_left().await;
    for index in 0..selections(sids, pair.to.server).len() {
        let pair = Pair::new();
        let sids = members(&pair);
        let (opts, expected) = selections(sids, pair.to.server).swap_remove(index);
        now(pair.sender.disconnect_socket(opts)).unwrap();
        let stay = sids.concat().into_iter().filter(|sid| !expected.contains(sid)).collect();
        assert_eq!(pair.sockets(everyone()).await, sorted(stay));
    }
}

#[tokio::test(start_paused = true)]
async fn a_commanded_join_counts_from_the_command() {
    let pair = Pair::new();
    let sid = pair.to.connect();
    pair.wire.sync_rooms(1);
    now(pair.sender.add_sockets(one(sid, pair.to.server), ["r", "s"])).unwrap();
    pair.emit(to(&["r"])).unwrap();
    assert_eq!(
        (pair.wire.carry(0), pair.to.reached()),
        (2, vec![sid]),
        "the command, and the message sent right after it"
    );
    assert!(wants(&pair.b, "r") && wants(&pair.b, "s"));
    pair.wire.sync_rooms(1);
    assert_eq!(pair.wire.carry(0), 0);
    now(pair.sender.del_sockets(to(&["s"]), "r")).unwrap();
    pair.wire.carry(0);
    assert!(!wants(&pair.b, "r") && wants(&pair.b, "s"));

    // A disconnected socket joins no room, because nothing would remove it again.
    now(pair.receiver.disconnect_socket(BroadcastOptions::new(sid))).unwrap();
    pair.receiver.leave_all(sid);
    now(pair.sender.add_sockets(one(sid, pair.to.server), "late")).unwrap();
    pair.wire.carry(0);
    assert!(!wants(&pair.b, "late") && pair.receiver.local.socket_rooms(sid).is_empty());
}

#[tokio::test(start_paused = true)]
async fn messages_to_a_room_keep_their_order_around_a_commanded_join() {
    let pair = Pair::new();
    let sid = pair.to.connect();
    pair.receiver.join(sid, vec!["x".into()], None);
    pair.wire.sync_rooms(1);
    pair.receiver.join(sid, vec!["r".into()], None);
    pair.emit(to(&["r"])).unwrap();
    assert_eq!(pair.wire.carry(0), 0, "the other server has not advertised the join");
    now(pair.sender.add_sockets(to(&["x"]), "r")).unwrap();
    pair.emit(to(&["r"])).unwrap();
    assert_eq!(pair.wire.carry(0), 3, "the first message, the command, and the second message");
    pair.wire.sync_rooms(1);
    assert_eq!(pair.wire.carry(0), 0);
}

#[tokio::test(start_paused = true)]
async fn an_operation_for_one_socket_goes_to_its_server_only() {
    let (pair, c) = (Pair::new(), server("c", 100, 100));
    let third = FakeSockets::new(FakeParser::Text, Behavior::Good);
    let _third = adapter(&c, &third);
    let to_c = Wire::new(&pair.a, &c);
    pair.wire.sync_rooms(1);
    to_c.sync_rooms(1);
    let sid = pair.to.connect();
    // Another Socket.IO server on that node has the same namespace, and would respond with the same socket.
    let second = FakeSockets::new(FakeParser::Text, Behavior::Good);
    let _second = adapter(&pair.b, &second);
    second.listed().push(sid);
    let opts = || one(sid, pair.to.server);

    pair.emit(opts()).unwrap();
    assert_eq!((pair.wire.carry(0), pair.to.reached(), second.reached()), (1, vec![sid], vec![]));
    now(pair.sender.add_sockets(opts(), "r")).unwrap();
    assert_eq!((pair.rooms(opts()).await, pair.sockets(opts()).await), (vec!["r".into()], vec![sid]));
    assert_eq!(pair.acks(opts()).await.len(), 1);
    now(pair.sender.disconnect_socket(opts())).unwrap();
    assert_eq!(pair.wire.carry(0), 1);
    pair.emit(one(sid, Uid::new())).unwrap();
    assert_eq!((pair.wire.carry(0), to_c.carry(0)), (0, 0), "nobody has that server");
    assert_eq!(now(pair.sender.server_count()), Ok(3));
}

/// The item for a server that has ended or failed, and owes acknowledgements.
fn owed<T>() -> (Sid, Result<T, String>) {
    (Sid::ZERO, Err(AckError::Socket(::socketioxide::SocketError::Closed).to_string()))
}

#[tokio::test(start_paused = true)]
async fn a_request_with_missing_responses_ends_and_is_logged() {
    let pair = Pair::with([FakeParser::Text; 2], [Behavior::Good, Behavior::Silent]);
    let (here, _) = (pair.from.connect(), pair.to.connect());
    let was_logged = || pair.sender.ctr.warnings.missing.0.lock().take().is_some();
    // The request does not arrive.
    let begun = tokio::time::Instant::now();
    assert_eq!(pair.sender.fetch_sockets(everyone()).await.unwrap().len(), 1);
    assert!(was_logged() && begun.elapsed() >= Duration::from_secs(5));
    // No state remains on either server after the stream is dropped.
    drop(pair.sender.broadcast_with_ack(event(text("[1]")), everyone(), None).await);
    pair.nothing_is_left().await;
    // The server leaves while this one waits for its sockets.
    let day = Some(Duration::from_secs(86_400));
    let acks = pair.sender.broadcast_with_ack(event(text("[1]")), everyone(), day).await.unwrap();
    pair.wire.carry(0);
    pair.wire.peers[0].pretend_handshake();
    pair.a.close_peer(&pair.wire.peers[0], false);
    assert_eq!(collect(acks).await, [owed(), (here, Ok(text("[1]")))]);
    assert!(was_logged());
}

#[tokio::test(start_paused = true)]
async fn ack_errors_are_returned_and_a_server_with_another_parser_is_missing() {
    let pair = Pair::with([FakeParser::Text; 2], [Behavior::Good, Behavior::Full]);
    let sid = pair.to.connect();
    assert_eq!(pair.acks(everyone()).await, [(sid, Err(AckError::Timeout.to_string()))]);

    let pair = Pair::with([FakeParser::Text, FakeParser::Bytes], [Behavior::Good; 2]);
    pair.to.connect();
    assert_eq!((pair.acks(everyone()).await, pair.to.sent()), (vec![owed()], vec![]));
    assert!(!pair.sender.ctr.warnings.missing.is_due(), "it was logged");
    assert_eq!(pair.sockets(everyone()).await.len(), 1, "sockets are the same with any parser");
}

#[tokio::test(start_paused = true)]
async fn long_responses_arrive_complete_under_flow_control() {
    let pair = Pair::new();
    let sids: Vec<Sid> = (0..2000).map(|_| pair.to.connect()).collect();
    for (number, sid) in sids.iter().enumerate() {
        pair.receiver.join(*sid, vec![format!("room-{number:0100}").into()], None);
    }
    let acks = pair.sender.broadcast_with_ack(event(text("[1]")), everyone(), None).await.unwrap();
    pair.wire.carry(0);
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
    assert_eq!(pair.wire.carry(1), 256, "flow control holds back the rest");
    let acked: Vec<Sid> = pair.wire.run(collect(acks)).await.into_iter().map(|(sid, _)| sid).collect();
    assert_eq!((&acked, &pair.sockets(everyone()).await), (&sorted(sids.clone()), &sorted(sids)));
    assert_eq!(pair.rooms(everyone()).await.len(), 2000);
    pair.nothing_is_left().await;
}

#[tokio::test(start_paused = true)]
async fn too_many_requests_are_an_error_and_reach_nobody() {
    let (a, sockets) = (server("a", 0, 100), FakeSockets::new(FakeParser::Text, Behavior::Good));
    let adapter = adapter(&a, &sockets);
    sockets.connect();
    let acks = adapter.broadcast_with_ack(event(text("[1]")), everyone(), None).await.map(drop);
    assert!(matches!(acks, Err(AskError::TooManyRequests(_))));
    assert!(matches!(adapter.rooms(everyone()).await, Err(AskError::TooManyRequests(_))));
    assert_eq!(sockets.reached(), []);
}

/// Sends a native API request to the other server. It selects all clients of the namespace, unless `edit` changes that.
async fn native_request(pair: &Pair, op: Op, edit: impl FnOnce(&mut OutgoingRequest<'_>)) -> Vec<Bytes> {
    let mut to = crate::engine::everyone("/chat", PayloadKind::Native);
    to.flags = 0;
    let mut request =
        OutgoingRequest { op, names: Default::default(), to, targets: Targets::All, here: false };
    edit(&mut request);
    let (responses, mut bodies) = (pair.a.rpc.request(request, None, &Bytes::new()).unwrap(), Vec::new());
    let collected = responses.all(|body| Ok::<_, AskError>(body.clone()), |_, body| bodies.push(body));
    assert_eq!(pair.wire.run(collected).await, []);
    bodies
}

#[tokio::test(start_paused = true)]
async fn requests_of_the_native_api_are_served() {
    let pair = Pair::new();
    let [_, sids] = members(&pair);
    let data = std::sync::Arc::new(Bytes::from_static(b"user-1"));
    pair.receiver.members.lock().data.insert(sids[1], std::sync::Arc::downgrade(&data));

    let count = async |edit: fn(&mut OutgoingRequest<'_>)| {
        let count = native_request(&pair, Op::Count, edit).await;
        count.first().map(|count| decode_body::<u64>(count).unwrap())
    };
    assert_eq!(count(|_| ()).await, Some(3));
    assert_eq!(count(|request| request.to.rooms.push("quiet")).await, Some(1));
    // The id of an excluded client, and then of a selected one.
    assert_eq!(count(|request| (request.to.flags, request.to.socket) = (2, Some("7"))).await, Some(3));
    assert_eq!(count(|request| request.to.socket = Some("7")).await, None);

    let sizes: Vec<RoomRecord> = decode_body(&native_request(&pair, Op::RoomSizes, |_| ()).await[0]).unwrap();
    let sizes: BTreeMap<_, _> = sizes.into_iter().map(|record| (record.room, record.members)).collect();
    assert_eq!(sizes, BTreeMap::from([("lobby".into(), 2), ("quiet".into(), 1)]));
    let records = native_request(&pair, Op::Sockets, |request| request.to.rooms.push("quiet")).await;
    let records: Vec<SocketRecord> = decode_body(&records[0]).unwrap();
    assert_eq!((records.len(), &records[0].id), (1, &sids[1].to_string()));
    assert_eq!((records[0].rooms.len(), &records[0].data[..]), (2, &b"user-1"[..]));

    // Messages of the native API reach only its own clients.
    assert!(native_request(&pair, Op::Deliver, |_| ()).await.is_empty() && pair.to.sent().is_empty());
    native_request(&pair, Op::Join, |request| request.names.push("hall")).await;
    assert_eq!(pair.receiver.local.sockets(to(&["hall"])).len(), 3);
    native_request(&pair, Op::Leave, |request| request.names.push("hall")).await;
    assert!(!wants(&pair.b, "hall"));
    native_request(&pair, Op::Disconnect, |request| request.to.except.push("quiet")).await;
    assert_eq!(pair.receiver.local.fetch_sockets(everyone()).len(), 1);
}

#[test]
fn arbitrary_bytes_from_a_peer_cause_no_panic() {
    let good = crate::quic::wire::acks::encode_ack((Sid::new(), Ok(text("[1]")))).unwrap();
    assert!(fuzz::acknowledgement(&good));
    cases(256, |random| {
        let len = random.int_in_range(0..=199)?;
        let bytes = random.bytes(len)?;
        let mut sid = String::new();
        for _ in 0..random.int_in_range(15..=17)? {
            sid.push(char::from(
                *random.choose(b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789!")?,
            ));
        }
        let mut header = crate::engine::everyone("/chat", PayloadKind::SocketIoText);
        header.socket = Some(sid.as_str());
        for _ in 0..random.int_in_range(0..=3)? {
            header.attachments.push(random.int_in_range(0..=99)?);
        }
        fuzz::delivery(&header, &Bytes::copy_from_slice(bytes));
        let cut = random.int_in_range(0..=59)?;
        fuzz::acknowledgement(&[&good[..cut.min(good.len())], bytes].concat().into());
        Ok(())
    });
}

#[test]
fn clients_are_disconnected_from_all_namespaces() {
    let pair = Pair::new();
    let mut admin = FakeSockets::new(FakeParser::Text, Behavior::Good);
    admin.path = "/admin".into();
    let _adapter = adapter(&pair.b, &admin);
    let (both, only) = (pair.to.connect(), admin.connect());
    admin.listed().push(both);
    let chat = Namespace::open(&pair.a, "/chat").unwrap();
    chat.all().disconnect_with(false).unwrap();
    pair.wire.carry(0);
    assert_eq!((pair.to.listed().len(), admin.listed().len()), (0, 2));
    pair.to.listed().push(both);
    chat.all().disconnect_with(true).unwrap();
    pair.wire.carry(0);
    assert_eq!((pair.to.listed().len(), &admin.listed()[..]), (0, &[only][..]));
}
