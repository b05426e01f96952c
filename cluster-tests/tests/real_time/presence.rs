//! Cluster-wide presence: watched lists and counts, and the lists that servers push to their clients.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use roomcast::socketioxide::{Adapter, RoomcastAdapter, RoomcastAdapterCtr, SocketRef};
use roomcast::{Client, Node, PresenceChange, PresenceList, SocketInfo};
use serde_json::{Value, json};
use socketioxide::SocketIo;
use socketioxide::extract::{AckSender, Data, Event};
use socketioxide::handler::ConnectHandler;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};

use crate::node_api::{chat, cluster};
use crate::processes::{DEADLINE, until};
use crate::socketio_clients::Clients;

pub(crate) fn name(client: &SocketInfo) -> String {
    String::from_utf8_lossy(&client.data).into_owned()
}

/// The number of clients for each presence key.
fn people(list: &PresenceList) -> BTreeMap<String, usize> {
    list.list().map(|person| (person.key.to_string(), person.clients.len())).collect()
}

/// Waits until the list is as expected. Also checks that applying each delta to the previous snapshot yields the next one.
pub(crate) async fn becomes(list: &mut PresenceList, expected: &[(&str, usize)]) {
    let expected: BTreeMap<_, _> =
        expected.iter().map(|(name, clients)| (name.to_string(), *clients)).collect();
    let mut applied = people(list);
    while applied != expected {
        let changes = timeout(DEADLINE, list.next()).await;
        for change in changes.unwrap_or_else(|_| panic!("{applied:?}, and not {expected:?}")).unwrap() {
            let before = match &change {
                PresenceChange::Came(person) => {
                    assert!(!applied.contains_key(&*person.key), "{change:?}");
                    applied.insert(person.key.to_string(), person.clients.len())
                }
                PresenceChange::Changed(person) => {
                    applied.insert(person.key.to_string(), person.clients.len())
                }
                PresenceChange::Left(key) => applied.remove(&**key),
                other => panic!("{other:?}"),
            };
            assert_eq!(before.is_none(), matches!(change, PresenceChange::Came(_)), "{change:?}");
        }
        assert_eq!(applied, people(list));
    }
}

fn join(node: &Node, name: &'static str) -> Client {
    let client = chat(node).connect(|_| {});
    client.set_data(name).unwrap();
    client.join("r").unwrap();
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_follows_the_clients_of_all_servers() {
    let (mut nodes, _) = cluster(3).await;
    let ann = join(&nodes[1], "ann");
    let _other_room = chat(&nodes[1]).connect(|_| {});
    let mut list = chat(&nodes[0]).presence("r").by(name).watch().await.unwrap();
    let mut count = chat(&nodes[0]).presence("r").watch_count().await.unwrap();
    assert!(list.missing().is_empty() && count.missing().is_empty());
    assert_eq!((people(&list), count.count()), (BTreeMap::from([("ann".to_owned(), 1)]), 1));

    let second = join(&nodes[2], "ann");
    let bob = join(&nodes[0], "bob");
    becomes(&mut list, &[("ann", 2), ("bob", 1)]).await;
    while count.count() != 3 {
        timeout(DEADLINE, count.next()).await.unwrap().unwrap();
    }
    drop(ann);
    becomes(&mut list, &[("ann", 1), ("bob", 1)]).await;
    bob.set_data("bert").unwrap();
    becomes(&mut list, &[("ann", 1), ("bert", 1)]).await;

    // The server of the last client stops.
    let last = nodes.pop().unwrap();
    last.drain().await;
    becomes(&mut list, &[("bert", 1)]).await;
    drop(second);
    nodes[0].drain().await;
    drop(nodes);
    assert!(timeout(DEADLINE, list.next()).await.unwrap().is_none());
}

/// A server that pushes presence to its clients. A client sends its name after connecting, and the room to join or leave. The server echoes
/// the names of all other events.
async fn serve(node: &Node) -> SocketAddr {
    let adapter = RoomcastAdapterCtr::new(node);
    let (layer, io) =
        SocketIo::builder().max_buffer_size(4096).with_adapter::<RoomcastAdapter<_>>(adapter).build_layer();
    // In a middleware, because a client may send its name before the connect handler has run.
    let prepare = async |socket: SocketRef| {
        socket.on("name", async |socket: SocketRef, Data(name): Data<String>| socket.set_data(name).unwrap());
        socket.on("join", async |socket: SocketRef, Data(room): Data<String>, ack: AckSender<Adapter>| {
            socket.join(room);
            ack.send(&()).unwrap();
        });
        socket.on("leave", async |socket: SocketRef, Data(room): Data<String>, ack: AckSender<Adapter>| {
            socket.leave(room);
            ack.send(&()).unwrap();
        });
        socket.on_fallback(async |socket: SocketRef, Event(event): Event| {
            socket.emit("heard", &event).unwrap()
        });
        socket.join("early");
        // The client has joined a room but is not connected yet. After this delay its server has the room's list, and must send it later.
        sleep(Duration::from_millis(200)).await;
        Ok::<_, Infallible>(())
    };
    io.ns("/", (async || {}).with(prepare)).await.unwrap();
    let people = node.namespace("/").unwrap().inform("people", |room| room != "quiet").by(|client| {
        assert_ne!(client.data, "without a key");
        name(client)
    });
    tokio::spawn(people.run(|person| {
        assert_ne!(&*person.key, "without a value");
        (&*person.key != "hidden").then_some(person.clients.len())
    }));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, axum::Router::new().layer(layer)).await });
    addr
}

/// The list that a client has after these events.
pub(crate) fn seen(events: &[Value], room: &str) -> BTreeMap<String, Value> {
    let mut people = BTreeMap::new();
    for event in events.iter().filter(|event| event[2] == room) {
        if event[1] == true {
            people.clear();
        }
        for person in event[0].as_array().unwrap() {
            people.insert(person[0].as_str().unwrap().to_owned(), person[1].clone());
        }
        people.retain(|_, value| !value.is_null());
    }
    people
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn presence_is_pushed_to_the_clients_in_a_room() {
    let Some(mut clients) = Clients::start() else { return };
    let (nodes, _) = cluster(3).await;
    let mut servers = Vec::new();
    for node in &nodes {
        servers.push(serve(node).await);
    }
    for (client, person, server) in [
        ("x", "without a key", 0),
        ("y", "without a value", 1),
        ("z", "hidden", 2),
        ("ann", "Ann", 0),
        ("ann2", "Ann", 1),
        ("bob", "Bob", 1),
        ("eve", "Eve", 2),
    ] {
        clients.connect(client, servers[server], json!({})).await;
        clients.emit(client, "name", person).await;
        clients.emit(client, "join", "hall").await;
        clients.emit(client, "join", "quiet").await;
    }
    let see = |clients: &Clients, client: &str| seen(&clients.got(client, "people"), "hall");
    let all = BTreeMap::from(
        [("Ann", 2), ("Bob", 1), ("Eve", 1)].map(|(name, clients)| (name.to_owned(), json!(clients))),
    );
    for client in ["ann", "ann2", "bob", "eve"] {
        until(format!("{client} sees everybody"), || see(&clients, client) == all).await;
    }
    assert!(!Value::from(clients.got("bob", "people")).to_string().contains("hidden"));
    clients.emit("eve", "leave", "hall").await;
    clients.emit("ann2", "leave", "hall").await;
    let rest =
        BTreeMap::from([("Ann", 1), ("Bob", 1)].map(|(name, clients)| (name.to_owned(), json!(clients))));
    for client in ["ann", "bob"] {
        until(format!("{client} sees who has left"), || see(&clients, client) == rest).await;
    }
    assert!(clients.got("bob", "people").iter().all(|event| event[2] != "quiet"));
    // A client that rejoins gets a snapshot again.
    clients.emit("eve", "join", "hall").await;
    until("eve is back", || see(&clients, "eve").len() == 3 && see(&clients, "eve") == see(&clients, "bob"))
        .await;
}

/// The first event after a join is the snapshot, even while other clients join and leave.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_snapshot_precedes_its_deltas() {
    let Some(mut clients) = Clients::start() else { return };
    let (nodes, _) = cluster(1).await;
    let server = serve(&nodes[0]).await;
    let main = nodes[0].namespace("/").unwrap();
    let stays = main.connect(|_| {});
    stays.set_data("Eve").unwrap();
    stays.join("hall").unwrap();
    tokio::spawn(async move {
        let busy = main.connect(|_| {});
        busy.set_data("Bob").unwrap();
        loop {
            busy.join("hall").unwrap();
            sleep(Duration::from_millis(60)).await;
            busy.leave("hall");
            sleep(Duration::from_millis(60)).await;
        }
    });
    clients.connect("ann", server, json!({})).await;
    clients.emit("ann", "name", "Ann").await;
    until("the list of the room that she has joined in a middleware", || {
        seen(&clients.got("ann", "people"), "early") == BTreeMap::from([("Ann".to_owned(), json!(1))])
    })
    .await;
    for round in 0..10 {
        let before = clients.got("ann", "people").len();
        clients.emit_with_ack("ann", "join", "hall").await;
        until("there are events", || clients.got("ann", "people").len() > before + 1).await;
        clients.emit_with_ack("ann", "leave", "hall").await;
        let events = clients.got("ann", "people").split_off(before);
        let is_complete: Vec<bool> = events.iter().map(|event| event[1] == true).collect();
        assert!(is_complete[0] && !is_complete[1..].contains(&true), "in round {round}: {events:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resync_request_yields_a_rate_limited_snapshot() {
    const GUESTS: usize = 120;
    let Some(mut clients) = Clients::start() else { return };
    let (nodes, _) = cluster(2).await;
    let servers = [serve(&nodes[0]).await, serve(&nodes[1]).await];
    clients.connect("ann", servers[0], json!({})).await;
    clients.emit("ann", "name", "Ann").await;
    clients.emit_with_ack("ann", "join", "hall").await;
    until("ann has a list", || seen(&clients.got("ann", "people"), "hall").contains_key("Ann")).await;
    for guest in 0..GUESTS {
        let first = json!([["name", format!("guest {guest}")], ["join", "hall"]]);
        clients.begin_to_connect(&guest.to_string(), servers[guest % 2], &json!({ "first": first })).await;
    }
    until("some are there", || clients.got("ann", "people").len() > 3).await;

    // Only Ann's events from now on count.
    let (before, begun) = (clients.got("ann", "people").len(), Instant::now());
    for _ in 0..200 {
        clients.emit("ann", "people?", ()).await;
    }
    clients.emit_with_ack("ann", "people?", ()).await;
    let read = |clients: &Clients| clients.got("ann", "people").split_off(before);
    until("ann sees everybody", || seen(&read(&clients), "hall").len() == GUESTS + 1).await;
    let lists = read(&clients).iter().filter(|event| event[1] == true && event[2] == "hall").count();
    let most = begun.elapsed().as_millis() / 50 + 2;
    assert!((1..=most).contains(&(lists as u128)), "{lists} lists, and not at most {most}");

    // Other requests reach the application.
    clients.emit("ann", "hall?", ()).await;
    clients.gets("ann", "heard", ["hall?"]).await;
    assert_eq!(clients.got("ann", "heard").len(), 1);
}
