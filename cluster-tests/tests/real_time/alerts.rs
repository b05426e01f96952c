//! Compares the metrics behind the alerts with the messages that official clients really missed.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr, SocketRef};
use roomcast::status::{MemberReport, Report};
use roomcast::{ClusterSecret, Config, Event, MemberState, Node};
use serde_json::json;
use socketioxide::SocketIo;
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::node_api::cluster;
use crate::processes::{self, Server, own_ip, until};
use crate::socketio_clients::Clients;

/// The server's buffer size per client, in messages.
const BUFFER: usize = 32;
/// The number of messages addressed to a single client.
const ALONE: usize = 5;

/// A vanished client misses nothing, although its buffer is as full as a slow reader's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_drops_are_counted_only_for_clients_that_resume_reading() {
    let [Some(mut reads), Some(mut slow), Some(mut gone)] = [(); 3].map(|()| Clients::start()) else {
        return;
    };
    let (nodes, _) = cluster(2).await;
    let ctr = RoomcastAdapterCtr::new(&nodes[1]).keep_missed();
    let builder = SocketIo::builder().max_buffer_size(BUFFER).with_adapter::<RoomcastAdapter<_>>(ctr);
    let (layer, io) = builder.build_layer();
    let ids = Arc::<Mutex<Vec<_>>>::default();
    let connected = Arc::clone(&ids);
    io.ns("/", async move |socket: SocketRef| connected.lock().unwrap().push(socket.id)).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, axum::Router::new().layer(layer)).await });
    for client in [&mut reads, &mut slow, &mut gone] {
        client.connect("it", addr, json!({ "transport": "polling", "replay": true })).await;
    }
    let (main, drops) =
        (nodes[0].namespace("/").unwrap(), || Report::collect(&nodes[1]).counters["client_drops"]);
    let say = async |numbers: std::ops::Range<usize>| {
        for number in numbers {
            main.all().emit_event("said", &number).unwrap();
            if number % (BUFFER / 2) == 0 {
                reads.gets("it", "said", [number]).await;
                // Its buffer must not fill up before it is stopped.
                slow.gets("it", "said", [number.min(4 * BUFFER)]).await;
            }
        }
    };
    gone.0.signal("KILL").await;
    say(0..4 * BUFFER + 1).await;
    assert_eq!(drops(), 0, "everyone who is there got everything");

    slow.0.signal("STOP").await;
    say(4 * BUFFER + 1..9 * BUFFER + 1).await;
    // Two clients have full buffers, and this is for one of them.
    let sockets = io.fetch_sockets().await.unwrap();
    let socket = sockets.iter().find(|socket| socket.data().id == ids.lock().unwrap()[1]).unwrap();
    for _ in 0..ALONE {
        assert!(socket.emit("said", "to one").await.is_err());
    }
    assert_eq!(drops(), 0, "it may have gone, too");
    slow.0.signal("CONT").await;
    until("the drops are counted", || drops() > 0).await;
    main.all().emit_event("said", &"the end").unwrap();
    slow.gets("it", "said", ["the end"]).await;
    let missed = 9 * BUFFER + 2 + ALONE - slow.got("it", "said").len();
    assert!(missed > BUFFER);
    assert_eq!(drops(), missed as u64);
    let verdicts = |clients: &Clients| {
        clients.got("it", "rejoined").iter().map(|event| event[2] == true).collect::<Vec<_>>()
    };
    until("the slow client is told", || verdicts(&slow).contains(&false)).await;
    assert_eq!(
        [verdicts(&reads), verdicts(&slow)],
        [vec![true], vec![true, false]],
        "whether they have everything"
    );
}

/// Three servers end in different ways, while a fourth broadcasts to all clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_count_dead_servers_and_the_messages_that_their_clients_missed() {
    let Some(mut clients) = Clients::start() else { return };
    let [a, b, c] = Server::cluster(&[]).await;
    let mut config = Config::default();
    config.link.resume_window = Duration::from_secs(4);
    let secret = ClusterSecret::parse(&processes::secret()).unwrap();
    let node = Node::builder().id("z").secret(secret).listen(format!("{}:0", own_ip())).config(config);
    let node = node.seeds([a.listen.to_string()]).start().await.unwrap();
    node.ready().await;
    let (mut events, changes) = (node.events(), Arc::<Mutex<Vec<(String, MemberState)>>>::default());
    let seen = Arc::clone(&changes);
    tokio::spawn(async move {
        while let Some(event) = events.recv().await {
            if let Event::MemberState { id, state, .. } = event {
                seen.lock().unwrap().push((id.to_string(), state));
            }
        }
    });
    let said = Arc::new(AtomicU64::new(0));
    let (main, last) = (node.namespace("/").unwrap(), Arc::clone(&said));
    tokio::spawn(async move {
        loop {
            main.all().emit_event("said", &last.fetch_add(1, Ordering::Relaxed)).unwrap();
            sleep(Duration::from_millis(20)).await;
        }
    });
    let report = || Report::collect(&node);

    let names: Vec<String> = (0..10).map(|client| format!("client {client}")).collect();
    for name in &names {
        clients.connect(name, b.http, json!({ "then": format!("http://{}", c.http) })).await;
    }
    let has_reported = |member: &MemberReport| member.id == "b" && member.clients == 10;
    until("the servers have told of their clients", || report().members.iter().any(has_reported)).await;
    // This server has no clients.
    a.process.signal("KILL").await;
    b.process.logs(&["another server is dead", "peer=a", "its process has ended"]).await;
    until("a is given up", || report().links.iter().all(|link| link.peer != "a")).await;
    assert_eq!(report().counters["lost_sent"], 0, "nobody missed anything");

    b.process.signal("KILL").await;
    until("what the clients missed is counted", || report().counters["lost_sent"] > 0).await;
    until("b is given up", || report().links.iter().all(|link| link.peer != "b")).await;
    let (lost, last) = (report().counters["lost_sent"], said.load(Ordering::Relaxed));
    let mut missed = BTreeSet::new();
    for name in &names {
        clients.gets(name, "said", [last]).await;
        let got: BTreeSet<u64> =
            clients.got(name, "said").iter().map(|said| said[0].as_u64().unwrap()).collect();
        missed.extend((*got.first().unwrap()..last).filter(|number| !got.contains(number)));
    }
    eprintln!("lost {lost}, missed {}", missed.len());
    assert!(lost <= 2 * missed.len() as u64, "{lost} are lost, and clients missed {}", missed.len());

    let before = report().member_changes;
    c.process.signal("TERM").await;
    until("it has left", || report().member_changes["left"] > before["left"]).await;
    assert_eq!((before["dead"], report().member_changes["dead"]), (2, 2));
    assert_eq!(report().counters["lost_sent"], lost);
    let of_c = || -> Vec<MemberState> {
        changes.lock().unwrap().iter().filter(|(id, _)| id == "c").map(|(_, state)| *state).collect()
    };
    until("its last event", || of_c().last() == Some(&MemberState::Dead)).await;
    assert!(of_c().ends_with(&[MemberState::Leaving, MemberState::Dead]), "{:?}", of_c());
}
