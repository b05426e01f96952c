mod departures;
mod fake;
mod limits;
#[cfg(feature = "status")]
mod losses;
mod requests;
mod server;
#[cfg(feature = "status")]
mod shutdown;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use socketioxide_core::adapter::errors::{AdapterError, BroadcastError};
use socketioxide_core::adapter::{BroadcastFlags, BroadcastOptions, CoreAdapter, CoreLocalAdapter};
use socketioxide_core::packet::{Packet, PacketData};
use socketioxide_core::{Sid, Uid, Value};

use self::fake::{Behavior, FakeAdapter, FakeParser, FakeSockets, adapter, text};
use super::selection::everyone;
use super::{RoomcastAdapter, RoomcastAdapterCtr};
use crate::base::event::{DropReason, RoomEvent, RoomEvents};
use crate::base::ids::{IdError, NamespaceId};
use crate::engine::Engine;
use crate::engine::tests::{Wire, now, server, wanted};
use crate::node::error::StartError;
use crate::quic::wire::PayloadKind;

/// Two servers with one Socket.IO server each. The first one sends.
struct Pair {
    a: Arc<Engine>,
    b: Arc<Engine>,
    from: FakeSockets,
    to: FakeSockets,
    sender: Arc<FakeAdapter>,
    receiver: Arc<FakeAdapter>,
    wire: Wire,
}

impl Pair {
    fn new() -> Self {
        Self::with([FakeParser::Text; 2], [Behavior::Good; 2])
    }

    fn with(parsers: [FakeParser; 2], behaviors: [Behavior; 2]) -> Self {
        let (a, b) = (server("a", 100, 100), server("b", 100, 100));
        let (from, to) =
            (FakeSockets::new(parsers[0], behaviors[0]), FakeSockets::new(parsers[1], behaviors[1]));
        let (sender, receiver, wire) = (adapter(&a, &from), adapter(&b, &to), Wire::new(&a, &b));
        Self { a, b, from, to, sender, receiver, wire }
    }

    fn emit(&self, opts: BroadcastOptions) -> Result<(), BroadcastError> {
        now(self.sender.broadcast(event(text(r#"["hi"]"#)), opts))
    }
}

fn event(value: Value) -> Packet {
    Packet::event("/chat", value)
}

fn to(rooms: &[&'static str]) -> BroadcastOptions {
    let mut opts = BroadcastOptions::default();
    opts.rooms = rooms.iter().map(|room| (*room).into()).collect();
    opts
}

fn flagged(mut opts: BroadcastOptions, flag: BroadcastFlags) -> BroadcastOptions {
    opts.add_flag(flag);
    opts
}

fn one(sid: Sid, server: Uid) -> BroadcastOptions {
    let mut opts = BroadcastOptions::new(sid);
    opts.server_id = Some(server);
    opts
}

fn join(adapter: &FakeAdapter, sid: Sid, rooms: &[&'static str]) {
    adapter.join(sid, rooms.iter().map(|room| (*room).into()).collect(), None);
}

/// Whether a server advertises to its peers that it has clients in a room.
fn wants(of: &Engine, room: &str) -> bool {
    wanted(of).0.contains(&NamespaceId::new("/chat").unwrap().room(room))
}

fn rejection(result: Result<(), BroadcastError>) -> String {
    match result {
        Err(BroadcastError::Adapter(AdapterError(error))) => error.to_string(),
        other => panic!("{other:?}"),
    }
}

/// The events that a listener has received so far, with the socket if the event has one.
fn take_events(events: &mut RoomEvents) -> Vec<(&'static str, String, String)> {
    let mut received = Vec::new();
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    while let std::task::Poll::Ready(event) = std::pin::pin!(events.recv()).poll(&mut context) {
        let event = event.expect("the server runs");
        let room = event.place().expect("nothing was missed").1.to_string();
        let socket = match &event {
            RoomEvent::RoomJoined { socket, .. } | RoomEvent::RoomLeft { socket, .. } => socket.to_string(),
            _ => String::new(),
        };
        received.push((event.name(), room, socket));
    }
    received
}

#[test]
fn values_of_both_parsers_arrive_as_they_were() {
    let binary = |attachments: &[&'static [u8]]| {
        Value::Str("[{}]".into(), Some(attachments.iter().map(|bytes| Bytes::from_static(bytes)).collect()))
    };
    let cases = [
        (FakeParser::Text, text(r#"["hi"]"#)),
        (FakeParser::Text, binary(&[b"\0\xff"])),
        (FakeParser::Text, binary(&[b"", b"b", b""])),
        (FakeParser::Bytes, Value::Bytes(Bytes::from_static(b"\x92\xa2hi\xc0"))),
    ];
    for (parser, value) in cases {
        let pair = Pair::with([parser; 2], [Behavior::Good; 2]);
        let (here, there) = (pair.from.connect(), pair.to.connect());
        now(pair.sender.broadcast(event(value.clone()), everyone())).unwrap();
        assert_eq!(pair.from.sent(), [(here, value.clone())], "before any other server");
        assert_eq!(pair.wire.carry(0), 1);
        assert_eq!(pair.to.sent(), [(there, value)]);
    }
}

#[test]
fn a_broadcast_of_another_parser_is_dropped_with_a_warning() {
    let pair = Pair::with([FakeParser::Text, FakeParser::Bytes], [Behavior::Good; 2]);
    pair.to.connect();
    pair.emit(everyone()).unwrap();
    assert_eq!((pair.wire.carry(0), pair.to.sent()), (1, vec![]));
    assert!(!pair.receiver.ctr.warnings.unreadable.is_due(), "it was logged");
}

#[test]
fn a_local_only_selection_sends_no_frame() {
    let pair = Pair::new();
    let here = pair.from.connect();
    let mut own_server = everyone();
    own_server.server_id = Some(pair.from.server);
    let mut except = BroadcastOptions::default();
    except.except = ["quiet".into()].into_iter().collect();
    let cases = [
        (BroadcastOptions::default(), vec![]),
        (except, vec![]),
        (BroadcastOptions::new(here), vec![here]),
        (BroadcastOptions::new(Sid::new()), vec![]),
        (flagged(everyone(), BroadcastFlags::Local), vec![here]),
        (own_server, vec![here]),
    ];
    for (opts, expected) in cases {
        pair.emit(opts.clone()).unwrap();
        assert_eq!((pair.from.reached(), pair.wire.carry(0)), (expected, 0), "{opts:?}");
    }
}

#[test]
fn a_join_counts_on_every_server_from_the_moment_it_returns() {
    let pair = Pair::new();
    pair.wire.sync_rooms(1);
    pair.emit(to(&["attic"])).unwrap();
    assert_eq!(pair.wire.carry(0), 0, "nobody there is in the room");

    let sid = pair.to.connect();
    join(&pair.receiver, sid, &["lobby"]);
    pair.emit(to(&["lobby"])).unwrap();
    pair.emit(to(&["hall"])).unwrap();
    assert_eq!(pair.wire.carry(0), 0, "the other server does not know yet");
    pair.wire.sync_rooms(1);
    assert_eq!((pair.wire.carry(0), pair.to.reached()), (1, vec![sid]));
    pair.emit(to(&["hall", "lobby"])).unwrap();
    assert_eq!((pair.wire.carry(0), pair.to.reached()), (1, vec![sid]));

    pair.receiver.leave_all(sid);
    pair.wire.sync_rooms(1);
    pair.emit(to(&["lobby"])).unwrap();
    assert_eq!(pair.wire.carry(0), 0);
    pair.emit(everyone()).unwrap();
    assert_eq!((pair.wire.carry(0), pair.to.reached()), (1, vec![sid]));

    // After the namespace is closed, the server receives nothing.
    join(&pair.receiver, sid, &["lobby"]);
    now(pair.receiver.close()).unwrap();
    pair.wire.sync_rooms(1);
    pair.emit(everyone()).unwrap();
    assert_eq!((pair.wire.carry(0), wanted(&pair.b)), (0, (vec![], vec![])));
}

#[test]
fn a_join_that_bypasses_the_extractor_misses_no_broadcast() {
    let pair = Pair::new();
    pair.wire.sync_rooms(1);
    let sid = pair.to.connect();
    // The calls that socketioxide makes.
    pair.receiver.get_local().add_all(sid, "lobby");
    pair.emit(to(&["lobby"])).unwrap();
    assert_eq!(pair.wire.carry(0), 0, "the other server does not know yet");
    pair.wire.sync_rooms(1);
    assert_eq!((pair.wire.carry(0), pair.to.reached()), (1, vec![sid]));
    pair.receiver.get_local().add_all(sid, "hall");
    pair.emit(to(&["hall"])).unwrap();
    assert_eq!((pair.wire.carry(0), pair.to.reached()), (1, vec![sid]));
    assert_eq!(wanted(&pair.b).1, [pair.receiver.ns.everyone()]);
}

/// This file stands for one that socketioxide has renamed.
#[tokio::test(start_paused = true)]
async fn a_disconnect_from_an_unknown_file_leaves_no_room_behind() {
    let pair = Pair::new();
    let sid = pair.to.connect();
    join(&pair.receiver, sid, &["lobby"]);
    pair.receiver.get_local().del_all(sid);
    assert!(wants(&pair.b, "lobby"));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!wants(&pair.b, "lobby"));
}

#[test]
fn local_and_remote_delivery_errors_are_independent() {
    let pair = Pair::with([FakeParser::Text; 2], [Behavior::Full; 2]);
    let (here, there) = (pair.from.connect(), pair.to.connect());
    assert!(matches!(pair.emit(everyone()), Err(BroadcastError::Socket(errors)) if errors.len() == 1));
    assert_eq!((pair.from.reached(), pair.wire.carry(0), pair.to.reached()), (vec![here], 1, vec![there]));
    let drops = |of: &Engine| of.router.counters.client_drops.load(Ordering::Relaxed);
    assert_eq!((drops(&pair.a), drops(&pair.b)), (1, 1));
    assert!(!pair.receiver.ctr.warnings.client_drops.is_due(), "it was logged");

    let ack = Packet { inner: PacketData::Event(text("[]"), Some(1)), ns: "/chat".into() };
    let error = rejection(now(pair.sender.broadcast(ack, everyone())));
    assert!(error.contains("only events"), "{error}");
    assert_eq!((pair.from.reached(), pair.wire.carry(0)), (vec![], 0));
}

#[test]
fn a_reserved_event_reaches_nobody() {
    let pair = Pair::new();
    pair.from.connect();
    pair.to.connect();
    let reserved = || event(text(r#"["disconnect",1]"#));
    let error = rejection(now(pair.sender.broadcast(reserved(), everyone())));
    assert!(error.contains(r#""disconnect" is a reserved name"#), "{error}");
    assert!(now(pair.sender.broadcast_with_ack(reserved(), everyone(), None)).is_err());
    assert_eq!((pair.from.reached(), pair.wire.carry(0)), (vec![], 0));

    // A server that does not check names sends this event.
    let header = crate::engine::everyone("/chat", PayloadKind::SocketIoText);
    let payload = Bytes::from_static(br#"["disconnect",1]"#);
    pair.a.router.emit(&NamespaceId::new("/chat").unwrap(), &[], header, &payload);
    assert_eq!((pair.wire.carry(0), pair.to.reached()), (1, vec![]));
    assert_eq!(pair.b.router.counters.client_drops.load(Ordering::Relaxed), 1);
}

#[test]
fn volatile_broadcasts_are_never_queued() {
    let pair = Pair::new();
    let here = pair.from.connect();
    pair.emit(flagged(everyone(), BroadcastFlags::Volatile)).unwrap();
    assert_eq!((pair.from.reached(), pair.wire.carry(0)), (vec![here], 0));
    let dropped = &pair.wire.peers[0].counters.dropped[DropReason::NotWritable as usize];
    assert_eq!(dropped.load(Ordering::Relaxed), 1);
    assert_eq!(pair.a.router.counters.drops.load(Ordering::Relaxed), 0, "it may be dropped");
}

#[test]
fn namespaces_are_added_at_once_or_rejected_and_have_a_limit() {
    let engine = server("a", 100, 2);
    let ctr = RoomcastAdapterCtr::with_engine(&engine);
    let init = |path: String| {
        let mut sockets = FakeSockets::new(FakeParser::Text, Behavior::Good);
        if path != "/unused" {
            sockets.connect();
        }
        sockets.path = path.into();
        let adapter = Arc::new(RoomcastAdapter::new(&ctr, CoreLocalAdapter::new(sockets)));
        let added = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&added);
        let result = Arc::clone(&adapter).init(move || flag.store(true, Ordering::Relaxed));
        // Before the future is polled.
        let added = added.load(Ordering::Relaxed);
        let result = now(result);
        assert_eq!(added, result.is_ok());
        (result, adapter)
    };
    assert!(matches!(init(format!("/{}", "x".repeat(255))).0, Err(StartError::Id(IdError::Namespace(_)))));
    assert!(matches!(init("!server".to_owned()).0, Err(StartError::Id(IdError::Reserved(_)))));
    let unused = init("/unused".to_owned());
    let (one, two) = (init("/1".to_owned()), init("/2".to_owned()));
    assert!(one.0.is_ok() && two.0.is_ok());
    let third = init("/3".to_owned()).0;
    assert!(matches!(third, Err(StartError::Id(IdError::TooManyNamespaces { limit: 2 }))));
    assert!(init("/2".to_owned()).0.is_ok(), "another adapter of a path that is there");
    drop(two);
    assert!(init("/3".to_owned()).0.is_ok());
    drop((one, unused));
    assert_eq!(wanted(&engine), (vec![], vec![]), "the adapters have gone");
}

#[tokio::test]
async fn room_events_follow_the_sockets() {
    let (engine, sockets) = (server("a", 100, 100), FakeSockets::new(FakeParser::Text, Behavior::Good));
    let adapter = adapter(&engine, &sockets);
    let mut events = engine.router.room_events.listen();
    let (a, b) = (sockets.connect(), sockets.connect());
    let event = |name, room: &str, sid: Sid| (name, room.to_owned(), sid.to_string());
    let room = |name, room: &str| (name, room.to_owned(), String::new());

    join(&adapter, a, &["r"]);
    join(&adapter, b, &["r", "r"]);
    join(&adapter, a, &["r"]);
    adapter.leave(a, vec!["r".into(), "unknown".into()]);
    let expected = [
        room("create-room", "r"),
        event("join-room", "r", a),
        event("join-room", "r", b),
        event("leave-room", "r", a),
    ];
    assert_eq!(take_events(&mut events), expected);

    // The adapter moves sockets between rooms, and socketioxide removes one without calling the adapter.
    now(adapter.add_sockets(flagged(to(&["r"]), BroadcastFlags::Local), "s")).unwrap();
    assert_eq!(take_events(&mut events), [room("create-room", "s"), event("join-room", "s", b)]);
    adapter.local.del_all(b);
    adapter.reconcile().await;
    let mut left = take_events(&mut events);
    left.sort();
    let gone = [event("leave-room", "r", b), event("leave-room", "s", b)];
    assert_eq!(left, [&[room("delete-room", "r"), room("delete-room", "s")], &gone[..]].concat());

    // When the namespace closes, each of its rooms is deleted once.
    join(&adapter, a, &["t"]);
    assert_eq!(crate::engine::presence::PresenceSource::rooms(&*adapter), ["t".into()]);
    take_events(&mut events);
    now(adapter.close()).unwrap();
    assert_eq!(take_events(&mut events), [event("leave-room", "t", a), room("delete-room", "t")]);
    join(&adapter, a, &["late"]);
    drop(adapter);
    assert_eq!(take_events(&mut events), []);
}

#[test]
fn a_member_is_listed_before_its_join_event() {
    const ROOMS: usize = 5_000;
    let (engine, sockets) = (server("a", 100, 100), FakeSockets::new(FakeParser::Text, Behavior::Good));
    let (adapter, sid) = (adapter(&engine, &sockets), sockets.connect());
    let mut events = engine.router.room_events.listen();
    let joining = Arc::clone(&adapter);
    let joins = std::thread::spawn(move || {
        (0..ROOMS).for_each(|room| joining.join(sid, vec![room.to_string().into()], None));
    });
    let mut joined = 0;
    while joined < ROOMS {
        for (name, room, _) in take_events(&mut events) {
            let mut there = BroadcastOptions::default();
            there.rooms = [room.into()].into_iter().collect();
            assert_eq!(adapter.local.sockets(there), [sid], "{name} of room {joined}");
            joined += usize::from(name == "join-room");
        }
    }
    joins.join().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn advertised_rooms_match_the_members_after_concurrent_changes() {
    const ROOMS: [&str; 3] = ["lobby", "hall", "attic"];
    let pair = Pair::new();
    // All threads use the same few sockets and rooms, so that their changes race.
    let sids = [pair.to.connect(), pair.to.connect()];
    let movers = [0, 1, 2, 3].map(|mover: usize| {
        let adapter = Arc::clone(&pair.receiver);
        tokio::task::spawn_blocking(move || {
            for step in 0..2_000 {
                let (sid, room) = (sids[(mover + step) % 2], ROOMS[(mover * 7 + step * 5 + step / 3) % 3]);
                match (mover + step / 2) % 5 {
                    0 | 1 => join(&adapter, sid, &[room]),
                    2 => adapter.leave(sid, vec![room.into()]),
                    3 => join(&adapter, sid, &ROOMS),
                    _ => adapter.leave_all(sid),
                }
            }
        })
    });
    while movers.iter().any(|mover| !mover.is_finished()) {
        pair.receiver.reconcile().await;
    }
    for mover in movers {
        mover.await.unwrap();
    }
    for room in ROOMS {
        let members = pair.receiver.local.sockets(to(&[room]));
        assert_eq!(wants(&pair.b, room), !members.is_empty(), "{room}");
    }
}
