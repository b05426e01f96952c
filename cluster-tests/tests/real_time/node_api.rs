//! Tests the public `Node` API with in-process servers on real sockets.

use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use roomcast::status::Report;
use roomcast::trace::{TraceContext, Traced, Tracer};
use roomcast::{
    Client, ClusterSecret, Config, Emitter, Event, MemberState, MissingReason, Namespace, Node, NodeBuilder,
    NodeId, RoomEvent, ServerEvent,
};
use tokio::time::{sleep, timeout};

use crate::processes::{self, Server};

/// Long enough for any machine. A passing test never waits this long.
const DEADLINE: Duration = Duration::from_secs(60);

fn builder(id: &str, secret: &ClusterSecret) -> NodeBuilder {
    Node::builder().id(id).listen("127.0.0.1:0").secret(secret.clone())
}

/// Starts the servers `a`, `b` and so on, with the first one as their seed.
pub(crate) async fn cluster(count: usize) -> (Vec<Node>, ClusterSecret) {
    let (secret, mut nodes) = (ClusterSecret::generate().unwrap(), Vec::<Node>::new());
    for id in ["a", "b", "c", "d"].into_iter().take(count) {
        let seeds = nodes.first().map(Node::local_addr);
        nodes.push(builder(id, &secret).seeds(seeds).start().await.unwrap());
    }
    formed(&nodes).await;
    (nodes, secret)
}

/// Waits until each server lists all others as live and has a link to them.
async fn formed(nodes: &[Node]) {
    for node in nodes {
        until("one cluster", || {
            let members = node.members();
            let linked =
                members[1..].iter().filter(|member| member.linked && member.state == MemberState::Live);
            members.len() == nodes.len() && linked.count() + 1 == nodes.len()
        })
        .await;
        node.ready().await;
    }
}

#[track_caller]
fn until(what: &str, mut holds: impl FnMut() -> bool) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller();
    async move {
        let waited = timeout(DEADLINE, async {
            while !holds() {
                sleep(Duration::from_millis(10)).await;
            }
        });
        assert!(waited.await.is_ok(), "{caller}: not within {DEADLINE:?}: {what}");
    }
}

/// Connects a client, and returns it with the list of messages that it receives.
fn connect(ns: &Namespace) -> (Client, Arc<Mutex<Vec<String>>>) {
    let seen = Arc::<Mutex<Vec<String>>>::default();
    let sink = Arc::clone(&seen);
    let client = ns.connect(move |message: bytes::Bytes| {
        sink.lock().unwrap().push(String::from_utf8(message.to_vec()).unwrap());
    });
    (client, seen)
}

pub(crate) fn chat(node: &Node) -> Namespace {
    node.namespace("/chat").unwrap()
}

/// The central guarantee: once a join has returned, a message from any other server reaches the client, without any wait in between.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_counts_on_every_server_from_the_moment_it_returns() {
    let (nodes, _) = cluster(3).await;
    let [a, b, c] = [0, 1, 2].map(|node| chat(&nodes[node]));
    let (client, seen) = connect(&a);
    // Waits until the peers know the rooms of `a`, so that they no longer send to it as a precaution.
    client.join("known").unwrap();
    until("only servers with members get a message", || b.to("unknown").emit("?").unwrap().targeted == 0)
        .await;
    for round in 0..300 {
        let room = format!("room {round}");
        client.join(&room).unwrap();
        [&b, &c][round % 2].to(&room).emit(round.to_string()).unwrap();
    }
    let all: Vec<String> = (0..300).map(|round| round.to_string()).collect();
    until("all messages", || seen.lock().unwrap().len() >= all.len()).await;
    let mut got = seen.lock().unwrap().clone();
    got.sort_by_key(|message| message.parse::<u32>().unwrap());
    assert_eq!(got, all, "each once");
}

/// Two servers start concurrently, with only the first server as their seed. By the time they are ready, all peers know them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_new_server_that_is_ready_miss_nothing() {
    let (mut nodes, secret) = cluster(3).await;
    for round in 0..5 {
        let first = nodes[0].local_addr();
        let start = async |id: &str| {
            let node = builder(&format!("{id}{round}"), &secret).seeds([first]).start().await.unwrap();
            node.ready().await;
            let (client, seen) = connect(&chat(&node));
            client.join("lobby").unwrap();
            (node, client, seen)
        };
        let (d, e) = tokio::join!(start("d"), start("e"));
        let (new, clients, seen): (Vec<_>, Vec<_>, Vec<_>) = [d, e].into_iter().collect();
        nodes.extend(new);
        nodes.iter().for_each(|node| drop(chat(node).to("lobby").emit(node.id().to_string()).unwrap()));
        let all: Vec<String> = nodes.iter().map(|node| node.id().to_string()).collect();
        for seen in &seen {
            until("all messages", || seen.lock().unwrap().len() >= all.len()).await;
            let mut got = seen.lock().unwrap().clone();
            got.sort_unstable();
            assert_eq!(got, all, "each once");
        }
        drop(clients);
        for node in nodes.split_off(3) {
            node.drain().await;
        }
    }
}

/// The room names exceed the chunks into which messages are copied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_for_a_thousand_rooms_arrives() {
    let (nodes, _) = cluster(2).await;
    let (client, seen) = connect(&chat(&nodes[1]));
    let rooms: Vec<String> = (0..1000).map(|room| format!("{room:040}")).collect();
    client.join(&rooms[999]).unwrap();
    chat(&nodes[0]).to(&rooms).emit("hello").unwrap();
    until("the message", || *seen.lock().unwrap() == ["hello"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaving_and_returning_members_raise_events_in_order() {
    let (mut nodes, secret) = cluster(3).await;
    let mut events = nodes[0].events();
    let leaver = nodes.pop().unwrap();
    leaver.leave();
    until("it is listed as leaving", || {
        nodes[0].members().iter().any(|member| member.state == MemberState::Leaving)
    })
    .await;
    leaver.drain().await;
    leaver.stop().await;
    nodes.pop().unwrap().stop().await;
    until("alone", || {
        nodes[0]
            .members()
            .iter()
            .all(|member| member.id == *nodes[0].id() || member.state == MemberState::Dead)
    })
    .await;
    let again = builder("b", &secret).seeds([nodes[0].local_addr()]).start().await.unwrap();
    until("a new run", || {
        nodes[0].members().iter().any(|member| member.incarnation == again.incarnation() && member.linked)
    })
    .await;
    let expected = ["c leaving", "c left", "b left", "b came"].map(String::from);
    let mut seen: Vec<String> = Vec::new();
    while !expected.iter().all(|event| seen.contains(event)) {
        let Ok(Some(event)) = timeout(DEADLINE, events.recv()).await else {
            panic!("expected all of {expected:?}, and got {seen:?}");
        };
        match event {
            Event::MemberState { id, state, .. } => seen.push(format!("{id} {}", state.name())),
            Event::MemberLeft { id, .. } => seen.push(format!("{id} left")),
            Event::MemberRestarted { id, .. } | Event::MemberJoined { id, .. } => {
                seen.push(format!("{id} came"))
            }
            _ => {}
        }
    }
    let position =
        |what: &str| seen.iter().position(|one| one == what).unwrap_or_else(|| panic!("{what}: {seen:?}"));
    assert!(
        position("c leaving") < position("c left") && position("b left") < position("b came"),
        "{seen:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_room_opens_with_the_first_member_anywhere_and_closes_with_the_last() {
    let (nodes, _) = cluster(2).await;
    let [a, b] = [0, 1].map(|node| chat(&nodes[node]));
    let (first, _) = connect(&b);
    first.join("early").unwrap();
    let mut watch = nodes[0].watch_rooms();
    let mut next = async || match timeout(DEADLINE, watch.recv()).await.unwrap().unwrap() {
        event @ (RoomEvent::RoomOpened { .. } | RoomEvent::RoomClosed { .. }) => {
            format!("{} {}", event.name(), event.place().unwrap().1)
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(next().await, "room-opened early");
    let (second, _) = connect(&a);
    first.join("r").unwrap();
    assert_eq!(next().await, "room-opened r");
    second.join("r").unwrap();
    // Updates from one server arrive in order, so its membership in `r` is known by then, too.
    second.join("next").unwrap();
    assert_eq!(next().await, "room-opened next");
    drop(first);
    assert_eq!(next().await, "room-closed early");
    drop(second);
    let mut closed = [next().await, next().await];
    closed.sort();
    assert_eq!(closed, ["room-closed next", "room-closed r"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_events_collect_acks_and_name_missing_servers() {
    let (nodes, _) = cluster(3).await;
    let [a, b, c] = [0, 1, 2].map(|node| chat(&nodes[node]));
    b.on_server_event("add", async |event: ServerEvent<(i32, i32)>| event.data.0 + event.data.1)
        .unwrap()
        .detach();
    let never = async |_: ServerEvent<(i32, i32)>| std::future::pending::<i32>().await;
    c.on_server_event("add", never).unwrap().detach();
    let acks = a.servers().emit_with_ack::<i32>("add", &(3, 4), Duration::from_millis(500)).await.unwrap();
    assert_eq!(acks.value, [(nodes[1].id().clone(), 7)]);
    assert_eq!((&acks.missing[0].node, acks.missing[0].reason), (nodes[2].id(), MissingReason::TimedOut));
    let acks = a
        .servers()
        .only(&["b", "nobody"].map(|name| NodeId::new(name).unwrap()))
        .emit_with_ack::<i32>("add", &(1, 1), DEADLINE)
        .await
        .unwrap();
    assert_eq!((acks.value.len(), acks.missing[0].reason), (1, MissingReason::Left));
}

#[tokio::test]
async fn an_evicted_request_fails_before_its_timeout() {
    let (nodes, _) = cluster(2).await;
    let (ns, large) = (chat(&nodes[0]), bytes::Bytes::from(vec![b'x'; 500_000]));
    let (_client, _seen) = connect(&chat(&nodes[1]));
    until("the client is known", || ns.all().emit("?").unwrap().queued == 1).await;
    // Without yielding the only thread, so that the link cannot send in between.
    let flood = async { (0..200).for_each(|_| drop(ns.all().emit(large.clone()).unwrap())) };
    let (count, ()) = tokio::join!(ns.all().count(), flood);
    assert_eq!(count.unwrap().missing[0].reason, MissingReason::Lost);
    let link = |node| Report::collect(&nodes[node]).links.remove(0);
    until("both count the same frames", || link(0).lost_sent == link(1).lost_received).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emitter_reaches_servers_that_have_only_ipv6() {
    if processes::require("IPv6", "enable it in the system", UdpSocket::bind("[::1]:0").ok()).is_none() {
        return;
    }
    let secret = ClusterSecret::generate().unwrap();
    let node = builder("a", &secret).listen("[::1]:0").start().await.unwrap();
    let (_client, seen) = connect(&chat(&node));
    let emitter = Emitter::connect([node.local_addr()], secret).await.unwrap();
    emitter.of("/chat").unwrap().all().emit("hello").unwrap();
    until("the message", || *seen.lock().unwrap() == ["hello"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emitter_reaches_clients_of_all_servers_and_loses_nothing() {
    let (nodes, secret) = cluster(3).await;
    let clients: Vec<_> = nodes.iter().map(|node| connect(&chat(node))).collect();
    clients.iter().for_each(|(client, _)| client.join("r").unwrap());
    let emitter = Emitter::connect([nodes[0].local_addr()], secret).await.unwrap();
    let ns = emitter.of("/chat").unwrap();
    (0..1_000).for_each(|number| drop(ns.to("r").emit(number.to_string()).unwrap()));
    assert_eq!(*ns.to("r").count().await.unwrap(), 3);
    emitter.close().await.unwrap();
    for (_, seen) in &clients {
        until("all messages", || seen.lock().unwrap().len() == 1_000).await;
        assert!(
            seen.lock().unwrap().iter().enumerate().all(|(number, message)| *message == number.to_string())
        );
    }
    assert_eq!(nodes[0].members().len(), 3, "an emitter is no member");
}

#[tokio::test]
#[ignore = "slow"]
async fn an_emitters_burst_beyond_the_budget_of_a_server_arrives() {
    let (nodes, secret) = cluster(1).await;
    let (client, seen) = connect(&chat(&nodes[0]));
    client.join("0").unwrap();
    let emitter = Emitter::connect([nodes[0].local_addr()], secret).await.unwrap();
    let ns = emitter.of("/chat").unwrap();
    let message = |number: usize| format!("{number} {}", "x".repeat(50_000));
    // 150 MB without yielding the only thread, so that the link cannot send in between.
    for number in 0..3_000 {
        ns.to((number % 100).to_string()).emit(message(number)).unwrap();
    }
    emitter.close().await.unwrap();
    let expected: Vec<_> = (0..3_000).step_by(100).map(message).collect();
    until("all messages", || *seen.lock().unwrap() == expected).await;
}

/// An emitter is linked to every server when `connect` returns, so a script that emits once reaches them all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_message_of_an_emitter_reaches_every_server() {
    let (nodes, secret) = cluster(3).await;
    let clients: Vec<_> = nodes.iter().map(|node| connect(&chat(node))).collect();
    let mut emitters = Vec::new();
    for number in 0..20 {
        let emitter = Emitter::connect([nodes[0].local_addr()], secret.clone()).await.unwrap();
        assert_eq!(emitter.of("/chat").unwrap().all().emit(number.to_string()).unwrap().queued, 3);
        emitters.push(emitter);
    }
    for (_, seen) in &clients {
        until("all messages", || seen.lock().unwrap().len() == 20).await;
    }
}

/// Otherwise the new server's clients would miss the messages emitted until that heartbeat.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emitter_learns_of_a_new_server_before_the_next_heartbeat() {
    let secret = ClusterSecret::generate().unwrap();
    let mut config = Config::default();
    (config.link.heartbeat, config.link.silence_limit) = (2 * DEADLINE, 4 * DEADLINE);
    let builder = |id| builder(id, &secret).config(config.clone());
    let first = builder("a").start().await.unwrap();
    let emitter = builder("e").seeds([first.local_addr()]).connect().await.unwrap();
    let _second = builder("b").seeds([first.local_addr()]).start().await.unwrap();
    let everyone = emitter.of("/chat").unwrap();
    until("both get it", || everyone.all().emit("hello").unwrap().queued == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_drains_hands_over_everything() {
    let (nodes, _) = cluster(3).await;
    let (client, seen) = connect(&chat(&nodes[0]));
    client.join("r").unwrap();
    let ns = chat(&nodes[2]);
    (0..5_000).for_each(|number| drop(ns.to("r").emit(number.to_string()).unwrap()));
    nodes[2].drain().await;
    nodes[2].stop().await;
    until("all messages", || seen.lock().unwrap().len() == 5_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_on_the_ipv6_wildcard_accepts_ipv4() {
    if processes::require("IPv6", "enable it in the system", UdpSocket::bind("[::]:0").ok()).is_none() {
        return;
    }
    let secret = ClusterSecret::generate().unwrap();
    let wide = builder("a", &secret).listen("[::]:0").start().await.unwrap();
    let seed = SocketAddr::from(([127, 0, 0, 1], wide.local_addr().port()));
    let narrow = builder("b", &secret).seeds([seed]).start().await.unwrap();
    formed(&[wide, narrow]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_secret_or_cluster_name_is_rejected() {
    let (nodes, secret) = cluster(1).await;
    let seed = [nodes[0].local_addr()];
    let other = ClusterSecret::generate().unwrap();
    let strangers = [builder("s", &other), builder("t", &secret).cluster("other")];
    for stranger in strangers {
        let stranger = stranger.seeds(seed).start().await.unwrap();
        // An observation period, in which it must not become a member.
        sleep(Duration::from_secs(1)).await;
        assert_eq!((stranger.members().len(), nodes[0].members().len()), (1, 1));
    }
    let error = Emitter::connect(seed, other).await.unwrap_err().to_string();
    assert!(error.contains("secret"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_secrets_are_accepted_while_the_secret_is_changed() {
    let [old, new] = [(); 2].map(|()| ClusterSecret::generate().unwrap());
    let a = builder("a", &old).also_accept(new.clone()).start().await.unwrap();
    let b = builder("b", &new).also_accept(old).seeds([a.local_addr()]).start().await.unwrap();
    formed(&[a, b]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_conflict_makes_the_older_process_unready() {
    let (nodes, secret) = cluster(2).await;
    let twin = builder("b", &secret).seeds([nodes[0].local_addr()]).start().await.unwrap();
    until("the newer run is linked", || {
        nodes[0].members().iter().any(|member| member.incarnation == twin.incarnation() && member.linked)
    })
    .await;
    until("the older run is not ready", || {
        nodes[1].why_not_ready().is_some_and(|why| why.contains("another process"))
    })
    .await;
    until("the newer run is ready", || twin.is_ready()).await;
}

/// A tracer that reports a fixed current context, and records the traced deliveries from other servers.
struct Traces(Option<TraceContext>, Arc<Mutex<Vec<(TraceContext, String)>>>);

impl Tracer for Traces {
    fn current(&self) -> Option<TraceContext> {
        self.0
    }

    fn deliver(&self, parent: TraceContext, what: &Traced<'_>, deliver: &mut dyn FnMut()) {
        let line = format!("{} of {} in {}", what.operation, what.peer.unwrap(), what.ns);
        self.1.lock().unwrap().push((parent, line));
        deliver();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emit_is_one_trace_on_two_servers() {
    let (secret, seen) = (ClusterSecret::generate().unwrap(), Arc::<Mutex<Vec<_>>>::default());
    let trace = TraceContext::new([7; 16], [9; 8], 1).unwrap();
    let a = builder("a", &secret).tracer(Traces(Some(trace), Arc::default())).start().await.unwrap();
    let b = builder("b", &secret).tracer(Traces(None, Arc::clone(&seen))).seeds([a.local_addr()]);
    let nodes = [a, b.start().await.unwrap()];
    formed(&nodes).await;
    let (_client, got) = connect(&chat(&nodes[1]));
    chat(&nodes[0]).all().emit("traced").unwrap();
    until("the message", || !got.lock().unwrap().is_empty()).await;
    assert_eq!(*seen.lock().unwrap(), [(trace, "broadcast of a in /chat".to_owned())]);
}

/// The leaving state is spread by gossip.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_volatile_messages_does_not_stop_gossip() {
    let (nodes, _) = cluster(2).await;
    let (_client, _seen) = connect(&chat(&nodes[1]));
    let (ns, large) = (chat(&nodes[0]), bytes::Bytes::from(vec![b'x'; 300_000]));
    let burst = tokio::spawn(async move {
        loop {
            ns.all().volatile().emit(large.clone()).unwrap();
            tokio::task::yield_now().await;
        }
    });
    // Lets the load build up.
    sleep(Duration::from_millis(200)).await;
    nodes[1].leave();
    until("it is listed as leaving", || {
        nodes[0].members().iter().any(|member| member.state == MemberState::Leaving)
    })
    .await;
    assert!(!burst.is_finished());
    burst.abort();
}

/// Otherwise only silence reveals the crash, after seconds during which requests wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_is_detected_by_its_closed_port() {
    let [a, b] = Server::cluster(&[]).await;
    b.process.signal("KILL").await;
    a.process.logs(&["link down", "peer=b", "the process of the other server has ended"]).await;
    a.process.logs(&["another server is dead", "peer=b", "its process has ended"]).await;
}

/// Like a container that is paused briefly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_waits_for_a_stalled_server() {
    let [server] = Server::cluster(&[]).await;
    let _client = roomcast_testing::Client::connect(server.http).await;
    let secret = ClusterSecret::parse(&processes::secret()).unwrap();
    let node = builder("z", &secret).listen(std::net::SocketAddr::new(processes::own_ip(), 0).to_string());
    let node = node.seeds([server.listen.to_string()]).start().await.unwrap();
    node.ready().await;
    let everyone = node.namespace("/").unwrap();
    server.process.signal("STOP").await;
    let request = tokio::spawn(async move { everyone.all().timeout(DEADLINE).count().await });
    // The length of the stall, during which the request must stay pending.
    sleep(Duration::from_millis(2_500)).await;
    assert!(!request.is_finished());
    server.process.signal("CONT").await;
    let count = request.await.unwrap().unwrap();
    assert_eq!((count.value, count.missing), (1, vec![]));
}
