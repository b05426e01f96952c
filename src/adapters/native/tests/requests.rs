//! Requests and commands about clients, on one server and between two.

use super::*;
use crate::engine::{MissingReason, TooManyRequests};

async fn collect_acks(mut acks: Acks) -> Vec<(ClientId, Result<Bytes, AckError>)> {
    let mut all = Vec::new();
    while let Some(ack) = acks.next().await {
        assert_eq!(ack.node.as_str(), "a");
        all.push((ack.client, ack.result));
    }
    assert_eq!(acks.missing(), []);
    all.sort_by_key(|(client, _)| *client);
    all
}

#[tokio::test(start_paused = true)]
async fn every_selection_means_the_same_clients_on_both_servers() {
    let (a, b) = (server("a", 16, 16), server("b", 16, 16));
    let (here, there) = (open(&a), open(&b));
    let wire = Wire::new(&a, &b);
    let members = |ns: &Namespace| [client(ns, &["r", "s"]).0, client(ns, &["r"]).0, client(ns, &[]).0];
    let (ours, theirs) = (members(&here), members(&there));
    wire.sync_rooms(1);
    let count = async |selection: Selection<'_>| *wire.run(selection.count()).await.unwrap();
    assert_eq!(count(here.all()).await, 6);
    assert_eq!(count(here.to("r")).await, 4);
    assert_eq!(count(here.to(["r", "s"]).except("s")).await, 2);
    assert_eq!(count(here.all().local()).await, 3);
    assert_eq!(count(ours[0].to("r")).await, 3, "without the sender");
    assert_eq!(count(here.to("x")).await, 0);
    let (id, b) = (theirs[1].id(), &b.router.id);
    assert_eq!(count(here.client(b, id)).await, 1);
    assert_eq!(count(here.client(b, ClientId(99))).await, 0);
    // Commands are executed before the request.
    here.to("s").leave("r").unwrap();
    here.client(b, id).join("t").unwrap();
    assert_eq!((count(here.to("r")).await, count(here.to("t")).await), (2, 1));
    let sockets = wire.run(here.to("t").sockets()).await.unwrap();
    assert_eq!((sockets.len(), &sockets[0].node, sockets[0].client()), (1, b, Some(id)));
    let mut rooms = wire.run(here.rooms()).await.unwrap().value;
    rooms.sort();
    assert_eq!(rooms, [("r".to_owned(), 2), ("s".to_owned(), 2), ("t".to_owned(), 1)]);
    here.to("s").disconnect().unwrap();
    assert_eq!(count(here.all()).await, 4);
    assert!(!theirs[0].is_connected() && theirs[1].is_connected());
}

#[tokio::test(start_paused = true)]
async fn clients_acknowledge_for_themselves() {
    let (engine, ns) = chat();
    let kept = Arc::new(Mutex::new(Vec::new()));
    let given = ns.connect_with_ack(|message, ack| ack.send(message));
    let late = ns.connect_with_ack({
        let kept = Arc::clone(&kept);
        move |_, ack| kept.lock().push(ack)
    });
    let silent = ns.connect(|_| {});
    let bad = ns.connect_with_ack(|_, _ack| panic!("a bad sink"));
    let began = tokio::time::Instant::now();
    let acks = collect_acks(ns.all().emit_with_ack("x", Duration::from_secs(7)).unwrap()).await;
    let expected = [
        (given.id(), Ok("x".into())),
        (late.id(), Err(AckError::TimedOut)),
        (silent.id(), Err(AckError::Dropped)),
        (bad.id(), Err(AckError::Dropped)),
    ];
    assert_eq!((acks, began.elapsed().as_secs()), (expected.to_vec(), 7));
    let ack = kept.lock().pop().unwrap();
    assert!(!ack.is_wanted());
    ack.send("too late");
    // The sender is excluded, and a deferred acknowledgement is not lost.
    let acks = given.all().except("nobody").emit_with_ack("y", Duration::from_secs(7)).unwrap();
    kept.lock().pop().unwrap().send("later");
    let acks = collect_acks(acks).await;
    assert_eq!((acks.len(), &acks[0]), (3, &(late.id(), Ok("later".into()))));
    assert_eq!(engine.rpc.counts(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn too_many_queries_are_rejected() {
    let (a, b) = (server("a", 1, 16), server("b", 1, 16));
    let ns = open(&a);
    let wire = Wire::new(&a, &b);
    let (first, second) = wire.run(async { tokio::join!(biased; ns.all().count(), ns.all().count()) }).await;
    assert_eq!(*first.unwrap(), 0);
    assert_eq!(second, Err(AskError::TooManyRequests(TooManyRequests { limit: 1 })));
    assert_eq!(*wire.run(ns.all().count()).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_never_acknowledges_loses_only_its_own_oldest_requests() {
    for (asked, served, reason) in [(3, 99, MissingReason::TimedOut), (99, 3, MissingReason::Failed)] {
        let (a, b) = (server("a", asked, 16), server("b", served, 16));
        let (here, there) = (open(&a), open(&b));
        let wire = Wire::new(&a, &b);
        let kept = Arc::new(Mutex::new(Vec::new()));
        let _clients = ["slow", "mute"].map(|room| {
            let kept = Arc::clone(&kept);
            let client = there.connect_with_ack(move |_, ack| kept.lock().push(ack));
            client.join(room).unwrap();
            client
        });
        let emit = |room: &str| here.to(room).emit_with_ack("x", Duration::from_secs(3600)).unwrap();
        let mut slow = emit("slow");
        let mut mute: Vec<_> = (0..10).map(|_| emit("mute")).collect();
        assert_eq!(*wire.run(here.all().count()).await.unwrap(), 2);
        assert_eq!(kept.lock().len(), 11, "every event is delivered");
        for evicted in &mut mute[..8] {
            assert_eq!(wire.run(evicted.next()).await, None);
            assert_eq!(evicted.missing()[0].reason, reason);
        }
        kept.lock().drain(..).for_each(|ack| ack.send("yes"));
        for open in mute[8..].iter_mut().chain([&mut slow]) {
            assert_eq!(wire.run(open.next()).await.unwrap().result, Ok("yes".into()));
        }
    }
}

#[test]
fn a_request_outside_a_runtime_is_an_error() {
    let (_requests, ns) = chat();
    let (a, seen) = client(&ns, &["r"]);
    assert_eq!(ns.all().emit_with_ack("x", Duration::from_secs(7)).err(), Some(AskError::NoRuntime));
    assert!(take(&seen).is_empty());
    ns.all().join("s").unwrap();
    assert_eq!(a.rooms().len(), 2, "commands need no runtime");
}

#[tokio::test(start_paused = true)]
async fn data_has_a_limit() {
    let (_requests, ns) = chat();
    let (a, _) = client(&ns, &[]);
    a.set_data(vec![1; 16_384]).unwrap();
    assert_eq!(a.set_data(vec![2; 16_385]), Err(DataError { got: 16_385, limit: 16_384 }));
    let too_deep = a.set_data("[".repeat(257) + &"]".repeat(257)).unwrap_err();
    assert_eq!(too_deep.to_string(), "the client data has more than 256 levels of arrays and objects");
    assert_eq!(a.data(), vec![1; 16_384]);
    a.set_data("").unwrap();
    assert!(a.data().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_disconnected_client_is_notified_once_and_joins_nothing() {
    struct DisconnectCounter(Arc<Mutex<u32>>, Namespace);
    impl Sink for DisconnectCounter {
        fn deliver(&self, _: Bytes) {}

        fn disconnected(&self) {
            *self.0.lock() += 1;
            // No lock is held, and the client is disconnected.
            assert_eq!(self.1.inner.locals.read().everyone.len(), 0);
        }
    }
    let (engine, ns) = chat();
    let disconnects = Arc::new(Mutex::new(0));
    let client = ns.connect(DisconnectCounter(Arc::clone(&disconnects), ns.clone()));
    client.join("r").unwrap();
    ns.to("r").disconnect().unwrap();
    ns.to("r").disconnect().unwrap();
    ns.all().disconnect().unwrap();
    client.join("s").unwrap();
    ns.all().join("s").unwrap();
    assert!(!client.is_connected() && client.rooms().is_empty() && rooms(&engine).is_empty());
    drop(client);
    assert_eq!(*disconnects.lock(), 1);
}

#[tokio::test(start_paused = true)]
async fn servers_handle_events_and_those_that_fail_are_named() {
    let (a, b) = (server("a", 16, 16), server("b", 16, 16));
    let (here, there) = (open(&a), open(&b));
    let wire = Wire::new(&a, &b);
    let request = async |name: &str, data: &str| {
        let acks = here.servers().emit_with_ack::<String>(name, data, Duration::from_secs(1));
        let acks = wire.run(acks).await.unwrap();
        let missing: Vec<_> = acks.missing.iter().map(|missing| missing.reason).collect();
        (acks.value.into_iter().map(|(_, ack)| ack).collect::<Vec<_>>(), missing)
    };
    assert_eq!(request("greet", "b").await, (vec![], vec![]), "no handler, nothing to wait for");
    let greet = async |event: ServerEvent<String>| format!("{} greets {}", event.from, event.data);
    let first = there.on_server_event("greet", greet).unwrap();
    let second = there.on_server_event("greet", async |_: ServerEvent<String>| "second").unwrap();
    assert_eq!(request("greet", "b").await, (vec!["a greets b".to_owned()], vec![]));
    drop(first);
    assert_eq!(request("greet", "b").await.0, ["second"]);
    drop(second);
    assert_eq!(request("greet", "b").await, (vec![], vec![]));
    let failed = (vec![], vec![MissingReason::Failed]);
    there
        .on_server_event("bad", async |_: ServerEvent<String>| -> String { panic!("a bad handler") })
        .unwrap()
        .detach();
    assert_eq!(request("bad", "x").await, failed);
    there.on_server_event("number", async |_: ServerEvent<u32>| "not called").unwrap().detach();
    assert_eq!(request("number", "x").await, failed, "the handler does not accept a string");
    there.on_server_event("other", async |_: ServerEvent<String>| 7).unwrap().detach();
    assert_eq!(request("other", "x").await, failed, "the acknowledgement is not a string");
    b.rpc.server_events.stop();
    assert_eq!(request("other", "x").await, (vec![], vec![]));
    assert_eq!((a.rpc.counts(), b.rpc.counts()), ((0, 0), (0, 0)));
}

/// Events without acknowledgement are handled in order, up to a limit.
#[tokio::test(start_paused = true)]
async fn events_are_handled_in_order_and_have_a_limit() {
    let (a, b) = (server("a", 16, 16), server("b", 16, 16));
    let (here, there) = (open(&a), open(&b));
    let wire = Wire::new(&a, &b);
    let seen = Arc::new(Mutex::new(Vec::new()));
    let handler = {
        let seen = Arc::clone(&seen);
        move |event: ServerEvent<usize>| {
            seen.lock().push(event.data);
            std::future::pending::<()>()
        }
    };
    there.on_server_event("count", handler).unwrap().detach();
    (0..2_000usize).for_each(|number| drop(here.servers().emit("count", &number).unwrap()));
    wire.carry(0);
    assert_eq!(*seen.lock(), (0..16).collect::<Vec<_>>());
    assert_eq!(b.router.counters.requests_rejected.load(Ordering::Relaxed), 2_000 - 16);
}

#[cfg(feature = "bridge")]
#[tokio::test(start_paused = true)]
async fn waiting_events_are_limited_by_their_bytes_and_drops_are_reported() {
    let (a, b) = (server("a", 16_384, 16), server("b", 16_384, 16));
    let (here, there) = (open(&a), open(&b));
    let wire = Wire::new(&a, &b);
    let mut events = b.router.events.subscribe();
    b.rpc.server_events.set_memory(1 << 20);
    there.on_server_event("key", |_: ServerEvent<String>| std::future::pending::<()>()).unwrap().detach();
    assert_eq!(b.rpc.server_events.congestion(), None);
    for (count, bytes, dropped) in [(16_500, 1, 0), (5, 400_000, 3)] {
        (0..count).for_each(|_| drop(here.servers().emit("key", &"x".repeat(bytes)).unwrap()));
        wire.carry(0);
        assert_eq!(b.router.counters.requests_rejected.load(Ordering::Relaxed), dropped);
    }
    assert_eq!(b.rpc.server_events.congestion(), Some(0));
    assert!(matches!(events.recv().await, Ok(crate::Event::Gap { frames: 3, outgoing: false, .. })));
}
