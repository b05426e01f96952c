//! Presence, on servers between which the tests transfer frames by hand.

use std::collections::BTreeSet;

use arbtest::arbitrary::Unstructured;

use super::*;
use crate::engine::Gate;
use crate::engine::presence::PresenceSource;
use crate::engine::presence::{MAX_LEFT, MAX_WATCHES, PresenceWatch, SnapshotSink};
use crate::engine::{Adapter, AdapterHandle, MissingReason, Reply, Request};
use crate::peers::link::LinkHost;
use crate::peers::outbox::Gap;
use crate::peers::peer::LinkState;
use crate::quic::wire::{BroadcastHeader, SocketRecord};

const DEADLINE: Duration = Duration::from_secs(10);

/// Two servers that know each other's extensions, and both run a presence subscriber.
fn two() -> (Arc<Engine>, Arc<Engine>, Wire) {
    two_for(1 << 20)
}

/// Like [`two`], with a different message size limit.
fn two_for(max_frame_bytes: usize) -> (Arc<Engine>, Arc<Engine>, Wire) {
    let [a, b] = ["a", "b"].map(|name| server_for(max_frame_bytes, name, 16, 16));
    let wire = Wire::new(&a, &b);
    wire.peers.iter().for_each(|peer| peer.pretend_handshake());
    for engine in [&a, &b] {
        tokio::spawn(Arc::clone(&engine.presence).run_subscriber());
    }
    (a, b, wire)
}

/// Runs a future while time advances and frames flow in both directions.
async fn run<T>(wire: &Wire, future: impl Future<Output = T>) -> T {
    let carry = async {
        loop {
            wire.carry(0);
            wire.carry(1);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        output = future => output,
        () = carry => unreachable!("it never ends"),
    }
}

/// Waits until a list has exactly these clients, identified by their data.
async fn becomes(list: &mut PresenceList, wire: &Wire, expected: &[&str]) {
    let expected: Vec<_> = expected.iter().map(|name| name.to_string()).collect();
    let names = |list: &PresenceList| {
        let clients = list.list().flat_map(|present| present.clients);
        let names = clients.map(|client| String::from_utf8_lossy(&client.data).into_owned());
        names.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>()
    };
    let changes = async {
        while names(list) != expected {
            list.next().await.unwrap();
        }
    };
    let in_time = run(wire, tokio::time::timeout(DEADLINE, changes)).await;
    assert!(in_time.is_ok(), "{:?}, and not {expected:?}", names(list));
}

fn join(ns: &Namespace, name: &'static str) -> Client {
    let client = client(ns, &[]).0;
    client.set_data(name).unwrap();
    client.join("r").unwrap();
    client
}

#[tokio::test(start_paused = true)]
async fn clients_of_a_dead_server_are_unlisted_until_it_returns() {
    let (a, b, wire) = two();
    let (here, there) = (open(&a), open(&b));
    let _clients = (join(&here, "ann"), join(&there, "bob"));
    let mut list = run(&wire, here.presence("r").watch()).await.unwrap();
    becomes(&mut list, &wire, &["ann", "bob"]).await;
    // The other server stalls. The request to it ends, and its clients stay in the list.
    wire.peers[0].link_down(0);
    a.rpc.on_absence(&wire.peers[0], crate::engine::Absence::Unreachable);
    tokio::time::sleep(Duration::from_secs(3)).await;
    becomes(&mut list, &wire, &["ann", "bob"]).await;
    assert!(wire.peers[0].without_link(LinkState::Unreachable));
    let began = tokio::time::Instant::now();
    let other = here.presence("another room").watch().await.unwrap();
    assert_eq!(other.missing(), std::slice::from_ref(&b.router.id));
    assert!(began.elapsed() < Duration::from_secs(1), "it does not wait for a server that cannot be reached");
    assert!(wire.peers[0].without_link(LinkState::Dead));
    a.rpc.on_absence(&wire.peers[0], crate::engine::Absence::Dead);
    becomes(&mut list, &wire, &["ann"]).await;
    // With the clock paused, this returns only when every other task is idle.
    tokio::time::sleep(Duration::from_secs(60)).await;
    wire.peers[0].pretend_link();
    a.router.event(crate::Event::LinkUp { peer: b.router.id.clone(), incarnation: b.router.incarnation });
    becomes(&mut list, &wire, &["ann", "bob"]).await;
}

#[tokio::test(start_paused = true)]
async fn lost_deltas_are_repaired_by_a_new_snapshot() {
    let (a, b, wire) = two();
    let (here, there) = (open(&a), open(&b));
    let bob = join(&there, "bob");
    let mut list = run(&wire, here.presence("r").watch()).await.unwrap();
    let eve = join(&there, "eve");
    drop(bob);
    // The other server sends both changes, and the frames do not arrive.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let frames = &mut Vec::new();
    wire.peers[1].take(crate::peers::peer::WriteLimits::NONE, || 0, frames);
    assert!(!frames.is_empty());
    a.rpc.on_absence(&wire.peers[0], crate::engine::Absence::Failed(MissingReason::Lost));
    becomes(&mut list, &wire, &["eve"]).await;
    drop(eve);
    becomes(&mut list, &wire, &[]).await;
}

#[tokio::test(start_paused = true)]
async fn nothing_is_stored_or_sent_where_nobody_watches() {
    let (a, b, wire) = two();
    let (here, there) = (open(&a), open(&b));
    let adapter = AdapterHandle::new(&b, &crate::base::ids::NamespaceId::new("/chat").unwrap()).unwrap();
    let costs_nothing = async |room: &str| {
        adapter.upsert_presence(room, || unreachable!("the client is not read"));
        adapter.remove_presence(room, || unreachable!("the client is not read"));
        let bob = client(&there, &[]).0;
        bob.join(room).unwrap();
        bob.set_data("bob").unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        drop(bob);
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!([wire.carry(0), wire.carry(1)], [0, 0]);
        assert_eq!(
            [&a, &b].map(|engine| engine.presence.subscriptions.wants_clients(&adapter.ns, room)),
            [None, None]
        );
    };
    costs_nothing("r").await;
    let list = run(&wire, here.presence("r").watch()).await.unwrap();
    run(&wire, tokio::time::sleep(Duration::from_secs(1))).await;
    costs_nothing("another room").await;
    drop(list);
    run(&wire, tokio::time::sleep(Duration::from_secs(1))).await;
    costs_nothing("r").await;
}

#[tokio::test(start_paused = true)]
async fn watches_are_refused_at_the_limit() {
    let engine = server("a", 16, 16);
    tokio::spawn(Arc::clone(&engine.presence).run_subscriber());
    let (ns, path) = (open(&engine), Arc::<str>::from("/of a namespace with a long name"));
    let watch = |room: usize| engine.presence.watch_clients(&path, &room.to_string(), true);
    let mut watches: Vec<PresenceWatch> = (0..MAX_WATCHES).map(|room| watch(room).unwrap()).collect();
    let is_refused = ns.presence("one more").watch().await.err();
    assert_eq!(is_refused, Some(AskError::TooManyWatches { limit: MAX_WATCHES }));
    assert_eq!(engine.router.counters.watches_refused.load(Ordering::Relaxed), 1);
    for watch in [&watches[0], &watches[MAX_WATCHES - 1]] {
        assert_eq!(watch.complete(DEADLINE).await, []);
    }
    // A second watch of the same room needs no slot, and a watch that ends frees its slot.
    drop(watch(7).unwrap());
    assert!(watch(MAX_WATCHES).is_none());
    watches.pop();
    assert_eq!(watch(MAX_WATCHES).unwrap().complete(DEADLINE).await, []);
    assert_eq!(engine.router.counters.requests_rejected.load(Ordering::Relaxed), 0);
}

/// The message size limit is smaller than a server's response.
#[tokio::test(start_paused = true)]
async fn lists_may_be_longer_than_messages() {
    let (a, b, wire) = two_for(1_000);
    let (here, there) = (open(&a), open(&b));
    let _clients: Vec<_> = (0..300).map(|_| join(&there, "somebody with a long name")).collect();
    let list = run(&wire, here.presence("r").watch()).await.unwrap();
    assert_eq!((list.len(), run(&wire, here.to("r").sockets()).await.unwrap().value.len()), (300, 300));
    assert_eq!(here.to("r").emit(vec![0; 1_000]), Err(EmitError::TooLarge { limit: 1_000 }));
}

/// Clients can choose room names. The names must leave memory for messages when all of them are sent to a server again.
#[tokio::test(start_paused = true)]
async fn the_names_of_watched_rooms_have_a_limit() {
    let (a, b, wire) = two();
    let (here, there) = (open(&a), open(&b));
    let _bob = join(&there, "bob");
    let name = |room: usize| format!("{room:0>5}").repeat(20_000);
    let long: Vec<PresenceWatch> =
        (0..700).map_while(|room| a.presence.watch_clients(&"/chat".into(), &name(room), false)).collect();
    assert_eq!(long.len(), (4 << 20) / 100_000);
    let mut list = run(&wire, here.presence("r").watch()).await.unwrap();
    a.rpc.on_absence(&wire.peers[0], crate::engine::Absence::Failed(MissingReason::Lost));
    let _eve = join(&there, "eve");
    becomes(&mut list, &wire, &["bob", "eve"]).await;
    assert!(here.presence(name(0)).watch_count().await.is_err(), "it is another watch");
    drop(long);
    assert!(run(&wire, here.presence(name(0)).watch_count()).await.is_ok());
}

/// An adapter that delivers its snapshots later.
struct Slow {
    handle: AdapterHandle,
    snapshots: Mutex<Vec<SnapshotSink>>,
}

impl Adapter for Slow {
    fn deliver(&self, _: &BroadcastHeader<'_>, _: &Bytes, _: Option<u64>, _: Option<&mut Gate<'_>>) {}

    fn clients(&self) -> usize {
        1
    }

    fn request(&self, _: &Request<'_, '_>, _: &Reply) {}
}

impl PresenceSource for Slow {
    fn rooms(&self) -> Vec<Arc<str>> {
        vec!["r".into()]
    }

    fn list(&self, room: &str, snapshot: &SnapshotSink) {
        assert_eq!(room, "r");
        self.snapshots.lock().push(snapshot.clone());
    }

    fn size(&self, _: &str) -> u64 {
        1
    }
}

/// A second adapter has the same namespace, and another one starts while the first snapshot is being built.
#[tokio::test(start_paused = true)]
async fn a_list_waits_for_every_adapter_of_the_namespace() {
    let engine = server("a", 16, 16);
    tokio::spawn(Arc::clone(&engine.presence).run_subscriber());
    let slow = || {
        let handle =
            AdapterHandle::new(&engine, &crate::base::ids::NamespaceId::new("/chat").unwrap()).unwrap();
        let slow = Arc::new(Slow { handle, snapshots: Mutex::default() });
        slow.handle.begin(Arc::downgrade(&slow) as _);
        slow
    };
    let (first, watch) = (slow(), engine.presence.watch_clients(&"/chat".into(), "r", false).unwrap());
    let missing = std::slice::from_ref(&engine.router.id);
    assert_eq!(watch.complete(Duration::from_secs(1)).await, *missing);
    let ns = open(&engine);
    let _ann = join(&ns, "ann");
    let second = slow();
    for (adapter, id) in [(&second, "x"), (&first, "y")] {
        assert_eq!(watch.complete(Duration::from_secs(1)).await, *missing);
        let snapshots = std::mem::take(&mut *adapter.snapshots.lock());
        let server = Some("s".into());
        snapshots[0].add(SocketRecord { id: id.into(), server, rooms: Vec::new(), data: Vec::new() });
    }
    assert_eq!(watch.complete(Duration::from_secs(1)).await, []);
    assert_eq!(watch.take().len(), 3);
}

/// More clients leave than a server buffers for a subscriber, so the subscriber receives a new snapshot.
#[tokio::test(start_paused = true)]
async fn too_many_pending_deltas_cause_a_new_snapshot() {
    let (a, b, wire) = two();
    let (here, there) = (open(&a), open(&b));
    let second = AdapterHandle::new(&b, &crate::base::ids::NamespaceId::new("/chat").unwrap()).unwrap();
    let mut list = run(&wire, here.presence("r").watch()).await.unwrap();
    for client in 0..=MAX_LEFT {
        second.remove_presence("r", || client.to_string().into());
    }
    let _ann = join(&there, "ann");
    becomes(&mut list, &wire, &["ann"]).await;
    assert_eq!(b.router.counters.requests_rejected.load(Ordering::Relaxed), 1);
}

/// [`Node::watch_rooms`](crate::Node::watch_rooms) subscribes to servers in the same way.
#[tokio::test(start_paused = true)]
async fn rooms_of_a_dead_server_are_closed_until_it_is_back() {
    let (a, b, wire) = two();
    let there = open(&b);
    let _bob = join(&there, "bob");
    let (mut rooms, watching) = crate::engine::presence::room_watch::watch(&a.rpc);
    tokio::spawn(watching);
    let mut next = async || run(&wire, tokio::time::timeout(DEADLINE, rooms.recv())).await.unwrap().unwrap();
    let (ns, room) = (Arc::<str>::from("/chat"), Arc::<str>::from("r"));
    let opened = RoomEvent::RoomOpened { ns: Arc::clone(&ns), room: Arc::clone(&room) };
    assert_eq!(next().await, opened);
    wire.peers[0].link_down(0);
    assert!(wire.peers[0].without_link(LinkState::Dead));
    a.rpc.on_absence(&wire.peers[0], crate::engine::Absence::Dead);
    assert_eq!(next().await, RoomEvent::RoomClosed { ns, room });
    // With the clock paused, this returns only when every other task is idle.
    tokio::time::sleep(Duration::from_secs(60)).await;
    wire.peers[0].pretend_link();
    a.router.event(crate::Event::LinkUp { peer: b.router.id.clone(), incarnation: b.router.incarnation });
    assert_eq!(next().await, opened);
}

/// Clients join, leave and change their data, watches start and end, and frames are lost. In the end, every list is correct.
#[test]
fn lists_are_right_after_any_history() {
    crate::tests::cases(16, |random| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.unwrap().block_on(play(random))
    });
}

async fn play(random: &mut Unstructured<'_>) -> arbtest::arbitrary::Result<()> {
    let (a, b, wire) = two();
    let (engines, spaces) = ([&a, &b], [open(&a), open(&b)]);
    let (mut clients, mut lists, mut counts) = (Vec::new(), Vec::new(), Vec::new());
    for step in 0..random.int_in_range(5..=60)? {
        let (side, room) = (random.int_in_range(0..=1)?, *random.choose(&["r", "s"])?);
        let one = random.choose_index(clients.len().max(1))?;
        match (random.int_in_range(0..=11)?, clients.get(one)) {
            (0..3, _) => clients.push(client(&spaces[side], &[]).0),
            (3..6, Some(client)) => client.join(room).unwrap(),
            (6, Some(client)) => client.leave(room),
            (7, Some(client)) => client.set_data(step.to_string()).unwrap(),
            (8, Some(_)) => drop(clients.swap_remove(one)),
            (9, _) => {
                lists.push((room, run(&wire, spaces[side].presence(room).watch()).await.unwrap()));
                counts.push((room, run(&wire, spaces[side].presence(room).watch_count()).await.unwrap()));
                lists.truncate(random.int_in_range(3..=6)?);
            }
            (10, _) => {
                let sent = &wire.peers[side];
                let first = sent.reached().next().0;
                sent.take(crate::peers::peer::WriteLimits::NONE, || 0, &mut Vec::new());
                let numbers = first..sent.reached().next().0;
                let frames = numbers.end - numbers.start;
                let gap = Gap { numbers, frames, messages: frames };
                if gap.frames > 0 {
                    engines[side].lost(sent, &gap, true);
                    engines[1 - side].lost(&wire.peers[1 - side], &gap, false);
                }
            }
            _ => {
                let pause = Duration::from_millis(*random.choose(&[1, 4, 30, 60, 600])?);
                run(&wire, tokio::time::sleep(pause)).await;
            }
        }
    }
    run(&wire, tokio::time::sleep(Duration::from_secs(5))).await;
    for (room, mut list) in lists {
        let clients = run(&wire, spaces[0].to(room).sockets()).await.unwrap().value;
        let clients = clients.into_iter().map(|client| (client.node, client.id, client.data));
        list.update();
        let listed = list.list().flat_map(|present| present.clients);
        let listed = listed.map(|client| (client.node, client.id, client.data));
        assert_eq!(listed.collect::<BTreeSet<_>>(), clients.collect());
    }
    for (room, mut count) in counts {
        while tokio::time::timeout(Duration::from_millis(1), count.next()).await.is_ok() {}
        assert_eq!(count.count(), run(&wire, spaces[0].to(room).count()).await.unwrap().value);
    }
    Ok(())
}
