//! The native API on one server, and on two servers between which the tests transfer frames by hand.

mod outages;
mod presence;
mod requests;

use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use tokio::time::Duration;

use super::*;
use crate::base::event::RoomEvent;
use crate::base::ids::RoomKey;
use crate::base::trace::{TraceContext, Traced, Tracer};
use crate::engine::tests::{Wire, server, server_for, wanted};
use crate::quic::wire::MAX_ROOMS;

type Seen = Arc<Mutex<Vec<Bytes>>>;

fn chat() -> (Arc<Engine>, Namespace) {
    let engine = server("a", 16, 16);
    let ns = open(&engine);
    (engine, ns)
}

fn open(engine: &Arc<Engine>) -> Namespace {
    Namespace::open(engine, "/chat").unwrap()
}

fn client(ns: &Namespace, rooms: &[&str]) -> (Client, Seen) {
    let seen = Seen::default();
    let client = ns.connect({
        let seen = Arc::clone(&seen);
        move |message| seen.lock().push(message)
    });
    rooms.iter().for_each(|room| client.join(room).unwrap());
    (client, seen)
}

fn take(seen: &Seen) -> Vec<Bytes> {
    std::mem::take(&mut seen.lock())
}

/// The rooms whose broadcasts this server subscribes to.
fn rooms(engine: &Engine) -> Vec<RoomKey> {
    sorted(wanted(engine).0)
}

fn sorted(mut rooms: Vec<RoomKey>) -> Vec<RoomKey> {
    rooms.sort_unstable();
    rooms
}

#[tokio::test(start_paused = true)]
async fn a_message_reaches_the_members_of_its_rooms() {
    let (_requests, ns) = chat();
    let (_a, a) = client(&ns, &["lobby"]);
    let (_b, b) = client(&ns, &["hall"]);
    let (_c, c) = client(&ns, &[]);
    ns.to("lobby").emit("one").unwrap();
    assert_eq!((take(&a), take(&b), take(&c)), (vec!["one".into()], vec![], vec![]));
    ns.all().emit("two").unwrap();
    for seen in [&a, &b, &c] {
        assert_eq!(take(seen), ["two"]);
    }
    ns.to("nobody is here").local().emit("three").unwrap();
    ns.to(["hall", "lobby"]).volatile().local().emit("four").unwrap();
    assert_eq!((take(&a), take(&b), take(&c)), (vec!["four".into()], vec!["four".into()], vec![]));
}

#[tokio::test(start_paused = true)]
async fn a_client_of_several_targeted_rooms_gets_one_copy() {
    let (_requests, ns) = chat();
    let (_a, a) = client(&ns, &["r", "s", "t"]);
    let (_b, b) = client(&ns, &["t"]);
    ns.to(["r", "s", "t", "r"]).emit("x").unwrap();
    assert_eq!((take(&a).len(), take(&b).len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn except_wins() {
    let (_requests, ns) = chat();
    let (_a, a) = client(&ns, &["r", "quiet"]);
    let (_b, b) = client(&ns, &["r"]);
    let (_c, c) = client(&ns, &["r", "busy"]);
    ns.to("r").except("quiet").except(["busy", "unknown"]).emit("x").unwrap();
    assert_eq!((take(&a).len(), take(&b).len(), take(&c).len()), (0, 1, 0));
    ns.all().except("quiet").emit("y").unwrap();
    assert_eq!((take(&a).len(), take(&b).len(), take(&c).len()), (0, 1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_client_does_not_get_its_own_message() {
    let (_requests, ns) = chat();
    let (a_client, a) = client(&ns, &["r", "s"]);
    let (_b, b) = client(&ns, &["r"]);
    a_client.to("r").emit("x").unwrap();
    a_client.to(&["r".to_owned(), "s".to_owned()]).emit("y").unwrap();
    a_client.all().emit("z").unwrap();
    assert_eq!((take(&a).len(), take(&b)), (0, vec!["x".into(), "y".into(), "z".into()]));
}

#[tokio::test(start_paused = true)]
async fn an_empty_list_of_rooms_is_nobody() {
    let (engine, ns) = chat();
    let (_a, a) = client(&ns, &["r"]);
    ns.to([""; 0]).emit("x").unwrap();
    ns.to(Vec::<String>::new()).emit_wait("x").await.unwrap();
    assert!(take(&a).is_empty());
    assert_eq!(engine.router.counters.ordinary.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_client_receives_nothing_and_its_sink_is_dropped() {
    let (_requests, ns) = chat();
    let (a, seen) = client(&ns, &["r"]);
    drop(a);
    ns.to("r").emit("x").unwrap();
    ns.all().emit("x").unwrap();
    assert!(take(&seen).is_empty());
    assert_eq!(Arc::strong_count(&seen), 1);
}

#[tokio::test(start_paused = true)]
async fn a_sink_may_call_back() {
    let (_requests, ns) = chat();
    let cell: Arc<OnceLock<Mutex<Option<Client>>>> = Arc::default();
    let sink = {
        let (cell, ns) = (Arc::clone(&cell), ns.clone());
        move |message: Bytes| {
            let Some(client) = cell.get() else { return };
            if message == "again" {
                return;
            }
            let client = client.lock().take().unwrap();
            client.join("deep").unwrap();
            client.leave("r");
            ns.to("deep").emit("again").unwrap();
            assert_eq!(client.rooms(), ["deep".into()]);
        }
    };
    let client = ns.connect(sink);
    client.join("r").unwrap();
    cell.get_or_init(|| Mutex::new(Some(client)));
    ns.to("r").emit("go").unwrap();
    assert!(cell.get().unwrap().lock().is_none());
    assert!(!ns.inner.locals.read().rooms.contains_key("deep"), "the client was dropped inside its own sink");
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_a_sink_costs_only_its_own_message() {
    let (_requests, ns) = chat();
    let bad = ns.connect(|_| panic!("a bad sink"));
    bad.join("r").unwrap();
    let (_a, a) = client(&ns, &["r"]);
    ns.to("r").emit("x").unwrap();
    assert_eq!(take(&a), ["x"]);
}

/// An uncaught panic would close the link between the two servers.
#[tokio::test(start_paused = true)]
async fn a_panic_in_a_tracer_costs_no_message() {
    struct Bad;
    impl Tracer for Bad {
        fn current(&self) -> Option<TraceContext> {
            TraceContext::new([1; 16], [1; 8], 1).ok()
        }

        fn deliver(&self, _: TraceContext, _: &Traced<'_>, _: &mut dyn FnMut()) {
            panic!("a bad tracer");
        }
    }
    let (a, b) = (server("a", 16, 16), server("b", 16, 16));
    let (wire, here, there) = (Wire::new(&a, &b), open(&a), open(&b));
    let (_client, seen) = client(&there, &[]);
    [&a, &b].into_iter().for_each(|engine| assert!(engine.router.tracer.set(Box::new(Bad)).is_ok()));
    here.all().emit("traced").unwrap();
    assert_eq!((wire.carry(0), take(&seen)), (1, vec!["traced".into()]));
}

#[tokio::test(start_paused = true)]
async fn limits_refuse_the_whole_message() {
    let (_requests, ns) = chat();
    let (a_client, a) = client(&ns, &["r"]);
    let long = "x".repeat(513);
    assert_eq!(a_client.join(&long), Err(IdError::Room { len: 513, limit: 512 }));
    let error = EmitError::Id(IdError::Room { len: 513, limit: 512 });
    assert_eq!(ns.to(["r", &long]).emit("x"), Err(error.clone()));
    assert_eq!(ns.all().except(&long).emit_wait("x").await, Err(error));
    let many = vec!["r"; MAX_ROOMS + 1];
    assert_eq!(ns.to(many).emit("x"), Err(EmitError::TooManyRooms { got: 65_537, limit: 65_536 }));
    assert!(take(&a).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_message_that_other_servers_cannot_take_fails_only_if_one_needs_it() {
    let (engine, ns) = chat();
    let (a_client, a) = client(&ns, &["r"]);
    let large = Bytes::from(vec![0; 1 << 20]);
    ns.all().emit(large.clone()).unwrap();
    assert_eq!(take(&a).len(), 1, "there are no other servers");

    let wire = Wire::new(&engine, &server("b", 16, 16));
    let error = EmitError::TooLarge { limit: 1 << 20 };
    assert_eq!(ns.all().emit(large.clone()), Err(error.clone()));
    assert_eq!(ns.to("r").emit_wait(large.clone()).await, Err(error.clone()));
    assert_eq!(take(&a).len(), 2, "the rooms of the other server are not known yet");
    let second = Duration::from_secs(1);
    let acks = ns.to("r").emit_with_ack(large.clone(), second).map(drop);
    assert_eq!(acks, Err(error.clone().into()));
    let node = NodeId::new("b").unwrap();
    assert_eq!(ns.client(&node, a_client.id()).emit(large.clone()), Err(error.clone()));
    assert_eq!(ns.servers().emit("event", &"x".repeat(1 << 20)), Err(error));
    assert_eq!((take(&a).len(), wire.carry(0)), (0, 0));
    ns.all().local().emit(large).unwrap();
    assert_eq!(take(&a).len(), 1);
}

#[test]
fn a_message_that_no_other_server_needs_may_have_any_size() {
    crate::tests::simulation::simulate(async |_, [node, other]| {
        let ns = node.namespace("/").unwrap();
        let ((_own, inbox), _elsewhere) =
            (client(&ns, &["own"]), client(&other.namespace("/").unwrap(), &["shared"]));
        tokio::time::sleep(Duration::from_secs(1)).await;
        let large = Bytes::from(vec![0; 17 << 20]);
        assert_eq!(ns.to("own").emit(large.clone()).unwrap().targeted, 0);
        assert!(matches!(ns.to(["own", "shared"]).emit(large), Err(EmitError::TooLarge { .. })));
        assert_eq!(take(&inbox).len(), 2);
    });
}

#[test]
fn handles_can_be_used_from_any_thread() {
    fn check<T: Send + Sync>() {}
    fn check_future(_: impl Future + Send) {}
    check::<(Namespace, Client, Selection<'static>)>();
    let _ = |ns: &Namespace| check_future(ns.to("r").emit_wait("x"));
}

#[tokio::test(start_paused = true)]
async fn room_events_report_joins_and_leaves() {
    let (engine, ns) = chat();
    let mut events = engine.router.room_events.listen().only("/chat");
    let (a, _) = client(&ns, &["r", "s", "r"]);
    let (b, _) = client(&ns, &["r"]);
    a.leave("r");
    a.leave("r");
    drop(b);
    drop(a);
    engine.router.room_events.stop();
    let mut seen = Vec::new();
    while let Some(event) = events.recv().await {
        let (ns, room) = event.place().expect("nothing was missed");
        assert_eq!(&**ns, "/chat");
        seen.push(match &event {
            RoomEvent::RoomJoined { socket, .. } | RoomEvent::RoomLeft { socket, .. } => {
                format!("{} {room} {socket}", event.name())
            }
            _ => format!("{} {room}", event.name()),
        });
    }
    let expected = [
        "create-room r",
        "join-room r 1",
        "create-room s",
        "join-room s 1",
        "join-room r 2",
        "leave-room r 1",
        "leave-room r 2",
        "delete-room r",
        "leave-room s 1",
        "delete-room s",
    ];
    assert_eq!(seen, expected);
}

#[tokio::test(start_paused = true)]
async fn a_room_is_advertised_from_its_first_client_to_its_last() {
    let (engine, ns) = chat();
    let (everyone, r, s) = (ns.inner.ns().everyone(), ns.inner.ns().room("r"), ns.inner.ns().room("s"));
    let (a, _) = client(&ns, &["r", "s", "r"]);
    assert_eq!(rooms(&engine), sorted(vec![everyone, r, s]));
    let (b, _) = client(&ns, &["r"]);
    a.leave("r");
    a.leave("r");
    a.leave("never joined");
    assert_eq!(rooms(&engine), sorted(vec![everyone, r, s]));
    a.leave_all();
    assert!(a.rooms().is_empty());
    drop(a);
    assert_eq!(rooms(&engine), sorted(vec![everyone, r]));
    drop(b);
    assert_eq!(rooms(&engine), []);
}

#[tokio::test(start_paused = true)]
async fn namespaces_are_shared_by_path_and_have_a_limit() {
    let engine = server("a", 16, 2);
    let open = |path: &str| Namespace::open(&engine, path);
    let (one, two) = (open("/1").unwrap(), open("/2").unwrap());
    assert!(Arc::ptr_eq(&one.inner, &open("/1").unwrap().inner));
    assert_eq!(open("/3").err(), Some(IdError::TooManyNamespaces { limit: 2 }));
    let (a, seen) = client(&one, &["r"]);
    drop((one, two));
    assert!(open("/3").is_ok(), "there is room again");
    open("/1").unwrap().to("r").emit("x").unwrap();
    assert_eq!(take(&seen), ["x"], "a client keeps its namespace");
    drop(a);
    assert!(open("").is_err());
}

#[tokio::test(start_paused = true)]
async fn a_message_goes_to_servers_with_members_only() {
    let (a, b) = (server("a", 16, 16), server("b", 16, 16));
    let (here, there) = (open(&a), open(&b));
    let wire = Wire::new(&a, &b);
    let receipt = here.to("r").emit("for all").unwrap();
    assert_eq!((receipt.targeted, receipt.queued), (1, 1), "its rooms are not known yet");
    let (_client, seen) = client(&there, &["r"]);
    wire.sync_rooms(1);
    here.to(["r", "s"]).emit("one").unwrap();
    assert_eq!(here.to("r").local().emit("here").unwrap().targeted, 0);
    assert_eq!(here.to("s").emit("nobody").unwrap().targeted, 0);
    #[cfg(feature = "socketioxide")]
    {
        assert_eq!(
            here.client(&b.router.id, ClientId(1)).emit_event("x", &1).unwrap().targeted,
            0,
            "no socket"
        );
        assert_eq!(here.to("id-of-a-socket16").emit_event("x", &1).unwrap().targeted, 1);
    }
    wire.carry(0);
    let delivered = |engine: &Engine| engine.router.counters.delivered.load(Ordering::Relaxed);
    assert_eq!((delivered(&a), delivered(&b)), (0, if cfg!(feature = "socketioxide") { 3 } else { 2 }));
    tokio::time::advance(Duration::from_millis(10)).await;
    // A client that joins later misses nothing that is sent before the other server knows of the join.
    let (_late, late) = client(&there, &["s"]);
    here.to("s").emit("late").unwrap();
    wire.sync_rooms(1);
    wire.carry(0);
    assert_eq!((take(&seen), take(&late)), (vec!["for all".into(), "one".into()], vec!["late".into()]));
}

/// Two servers send the same join command, and the later one arrives first.
#[tokio::test(start_paused = true)]
async fn a_join_counts_from_the_earliest_command() {
    let [a, b, c] = ["a", "b", "c"].map(|id| server(id, 16, 16));
    let (from_a, from_b) = (Wire::new(&a, &c), Wire::new(&b, &c));
    let (ns_a, ns_b, ns_c) = (open(&a), open(&b), open(&c));
    let _client = client(&ns_c, &[]);
    c.router.rooms.flush();
    // Timestamps include a margin for clock drift.
    tokio::time::advance(Duration::from_secs(10)).await;
    [&from_a, &from_b].into_iter().for_each(|wire| wire.sync_rooms(0));
    ns_a.all().join("lobby").unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    ns_b.all().join("lobby").unwrap();
    // The other servers know of every join before this time.
    let complete_until_us = || c.router.rooms.pending_updates(&mut None).complete_until_us;
    from_b.carry(0);
    let since_b = complete_until_us();
    from_a.carry(0);
    assert_eq!(complete_until_us(), since_b - 200_000);
}

/// A slow watcher sees all rooms, however many there are.
#[tokio::test(start_paused = true)]
async fn a_slow_watch_misses_no_room() {
    let (engine, ns) = chat();
    let (client, _) = client(&ns, &[]);
    (0..1_000).for_each(|room| client.join(room.to_string()).unwrap());
    let (mut watch, watcher) = crate::engine::presence::room_watch::watch(&engine.rpc);
    let watching = tokio::spawn(watcher);
    let mut open = std::collections::HashSet::new();
    while open.len() < 1_000 {
        tokio::task::yield_now().await;
        let Some(RoomEvent::RoomOpened { room, .. }) = watch.recv().await else { panic!("not an open room") };
        assert!(open.insert(room));
    }
    client.leave_all();
    for _ in 0..1_000 {
        let Some(RoomEvent::RoomClosed { room, .. }) = watch.recv().await else {
            panic!("not a closed room")
        };
        assert!(open.remove(&room));
    }
    drop(watch);
    watching.await.unwrap();
}
