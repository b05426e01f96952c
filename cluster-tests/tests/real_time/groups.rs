//! Batches in a large room, in which local emits share them too, with and without replay. The clients are the official ones.

use std::future::{poll_fn, ready};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex};

use axum::Router;
use futures_util::FutureExt;
use futures_util::future::join_all;
use roomcast::socketioxide::{AckSender, RoomcastAdapterCtr, SocketIo, SocketRef, ordered, prepare};
use roomcast::{ClusterSecret, Node, serve};
use serde_json::{Value, json};
use socketioxide::extract::Data;
use socketioxide::socket::Sid;
use tokio::net::TcpListener;

use crate::batches::deliveries;
use crate::processes::until;
use crate::socketio_clients::Clients;

/// More than a small room has.
const MEMBERS: usize = 66;
/// The first members emit.
const AUTHORS: usize = 8;
/// This member also gets messages past the adapter.
const WATCHER: usize = 10;
/// These take no batches with the others: one polls, and one differs in whether it has replay.
const POLLING: usize = 11;
const OTHER_FORM: usize = 12;
const REMOTE_MEMBERS: usize = 5;
const EVENTS: usize = 20;
/// The most emits in a group.
const GROUP: usize = 256;

#[derive(Default)]
struct Seen {
    sids: Vec<(usize, Sid)>,
    /// The handlers of each author that have ended.
    ended: [usize; AUTHORS],
    /// The events that were read before the author's previous handler had ended.
    overtakers: Vec<(usize, usize)>,
}

struct Server {
    node: Node,
    io: SocketIo,
    address: SocketAddr,
    seen: Arc<Mutex<Seen>>,
}

impl Seen {
    fn sid(&self, member: usize) -> Sid {
        self.sids.iter().find(|(number, _)| *number == member).unwrap().1
    }
}

async fn start(id: &str, has_replay: bool, secret: &ClusterSecret, seed: Option<&Server>) -> Server {
    let builder = Node::builder().id(id).listen("127.0.0.1:0").secret(secret.clone());
    let node = builder.seeds(seed.map(|seed| seed.node.local_addr())).start().await.unwrap();
    let adapter = RoomcastAdapterCtr::new(&node);
    let (layer, io) = if has_replay { adapter.keep_missed() } else { adapter }.into_builder().build_layer();
    let seen = Arc::<Mutex<Seen>>::default();
    let shared = Arc::clone(&seen);
    let connect = async move |socket: SocketRef, Data(auth): Data<Value>| {
        let (seen, checked) = (Arc::clone(&shared), Arc::clone(&shared));
        seen.lock().unwrap().sids.push((auth["number"].as_u64().unwrap() as usize, socket.id));
        let say =
            async move |socket: SocketRef, io: SocketIo, Data(event): Data<Vec<usize>>, ack: AckSender| {
                let room = if event[1] % 2 == 0 { socket.to("room") } else { socket.within("room") };
                room.emit("first", &event).await.unwrap();
                let watcher = seen.lock().unwrap().sid(WATCHER);
                io.get_socket(watcher).unwrap().emit("direct", &event).unwrap();
                ack.send(&event).unwrap();
                if event[1] % 10 == 9 {
                    socket.within("room").emit("second", &event).await.unwrap();
                }
                seen.lock().unwrap().ended[event[0]] += 1;
            };
        socket.on("say", ordered(say.clone()));
        socket.on("say in a task", say);
        socket.on("check", move |Data(event): Data<Vec<usize>>| {
            let (author, number) = (event[0], event[1]);
            let seen = &mut *checked.lock().unwrap();
            seen.overtakers.extend((seen.ended[author] <= number).then_some((author, number)));
            ready(())
        });
        socket.rejoin("room").await;
    };
    io.ns("/", prepare(connect)).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = serve(&node, listener, Router::new().layer(layer));
    tokio::spawn(serving.with_graceful_shutdown(std::future::pending()).into_future());
    Server { node, io, address, seen }
}

/// Two servers, and the members of their room.
async fn room(has_replay: bool) -> Option<(Clients, [Server; 2])> {
    let (mut clients, secret) = (Clients::start()?, ClusterSecret::generate().unwrap());
    let local = start("local", has_replay, &secret, None).await;
    let remote = start("remote", has_replay, &secret, Some(&local)).await;
    for number in 0..MEMBERS + REMOTE_MEMBERS {
        let options = json!({
            "transport": if number == POLLING { "polling" } else { "websocket" },
            "replay": has_replay != (number == OTHER_FORM),
            "auth": { "number": number },
        });
        let server = if number < MEMBERS { &local } else { &remote };
        clients.begin_to_connect(&number.to_string(), server.address, &options).await;
    }
    until_count(&clients, "connect", MEMBERS + REMOTE_MEMBERS).await;
    if has_replay {
        // Until its verdicts for the namespace and the room, a client gets messages from the log, which other packets can overtake.
        until_count(&clients, "rejoined", 2 * (MEMBERS + REMOTE_MEMBERS - 1)).await;
    }
    Some((clients, [local, remote]))
}

async fn until_count(clients: &Clients, event: &str, count: usize) {
    let name = format!(r#"","{event}","#);
    let arrived = || clients.0.lines_from(0).iter().filter(|line| line.contains(&name)).count();
    until(format_args!("{count} times {event}"), || arrived() >= count).await;
}

/// The names and first arguments of each member's events, after all that was sent has arrived.
async fn received(clients: &Clients, io: &SocketIo) -> Vec<Vec<(String, Value)>> {
    io.to("room").emit("end", &0).await.unwrap();
    until_count(clients, "end", MEMBERS + REMOTE_MEMBERS).await;
    let mut members = vec![Vec::new(); MEMBERS + REMOTE_MEMBERS];
    for line in clients.0.lines_from(0) {
        let line: Value = serde_json::from_str(&line).unwrap();
        let (member, event) = (line[0].as_str().unwrap(), line[1].as_str().unwrap());
        if !["connect", "rejoined", "end"].contains(&event) {
            members[member.parse::<usize>().unwrap()]
                .push((event.to_owned(), line[if event == "answer" { 3 } else { 2 }].clone()));
        }
    }
    members
}

async fn handlers_keep_their_order(has_replay: bool, is_ordered: bool) {
    let Some((mut clients, [local, remote])) = room(has_replay).await else { return };
    let (say, batching) = if is_ordered { ("say", &remote) } else { ("say in a task", &local) };
    let mut events = 0;
    while deliveries(&batching.node)[0] == 0 {
        assert!(events < 20 * EVENTS, "no batches");
        let mut lines = Vec::new();
        for number in events..events + EVENTS {
            for (author, event) in (0..AUTHORS).flat_map(|author| [(author, say), (author, "check")]) {
                lines.push(json!([author.to_string(), event, [author, number]]).to_string());
            }
        }
        clients.0.write(&lines.join("\n")).await;
        events += EVENTS;
        until("the handlers end", || local.seen.lock().unwrap().ended == [events; AUTHORS]).await;
        // Otherwise all rounds could end before the other server has delivered any.
        let due = (REMOTE_MEMBERS * AUTHORS * events) as u64;
        until("the other server has delivered them", || deliveries(&remote.node).iter().sum::<u64>() >= due)
            .await;
    }
    let members = received(&clients, &local.io).await;
    if is_ordered {
        assert_eq!(local.seen.lock().unwrap().overtakers, []);
        assert_eq!(deliveries(&local.node)[0], 0, "no emit has waited");
    }

    for (member, got) in members.iter().enumerate() {
        for author in 0..AUTHORS {
            let names = |number: usize| {
                let second = number % 10 == 9;
                [
                    ("first", member != author || number % 2 == 1),
                    ("direct", member == WATCHER),
                    ("answer", member == author),
                    ("second", second),
                ]
            };
            let expected = (0..events).flat_map(|number| {
                names(number)
                    .into_iter()
                    .filter(|it| it.1)
                    .map(move |(name, _)| (name.to_owned(), json!([author, number])))
            });
            let own = got.iter().filter(|(_, data)| data[0] == author);
            let (mut own, mut expected) = (Vec::from_iter(own.cloned()), Vec::from_iter(expected));
            if !is_ordered {
                // Only the packets of one handler have an order.
                own.sort_by_key(|(_, data)| data[1].as_u64());
                expected.sort_by_key(|(_, data)| data[1].as_u64());
            }
            assert_eq!(own, expected, "{member} from {author}");
        }
    }
    // All servers' listeners have one order.
    assert!(members[POLLING..].iter().all(|got| *got == members[POLLING]));
}

#[tokio::test]
async fn ordered_handlers_keep_their_order_and_their_emits_do_not_wait() {
    handlers_keep_their_order(true, true).await;
}

#[tokio::test]
async fn what_a_plain_handler_sends_after_an_emit_follows_it() {
    handlers_keep_their_order(false, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn that_also_holds_with_replay_on_two_threads() {
    handlers_keep_their_order(true, false).await;
}

/// Emits these numbers in a task of its own. Returns how often that has yielded.
fn emit(io: &SocketIo, numbers: std::ops::Range<usize>) -> tokio::task::JoinHandle<usize> {
    let io = io.clone();
    tokio::spawn(async move {
        let mut polls = 0;
        let mut emits = pin!(async {
            for number in numbers {
                io.to("room").emit("number", &number).await.unwrap();
            }
        });
        poll_fn(|cx| (polls += 1, emits.as_mut().poll(cx)).1).await;
        polls - 1
    })
}

#[tokio::test]
async fn emits_wait_for_each_other_once_and_take_effect_in_the_order_of_their_calls() {
    for has_replay in [false, true] {
        let Some((clients, [local, _remote])) = room(has_replay).await else { return };
        let (io, mut next) = (&local.io, 0);
        let mut take = |count: usize| (next..next + count, next += count).0;

        let tasks = Vec::from_iter(take(GROUP + 10).map(|number| emit(io, number..number + 1)));
        let yields = Vec::from_iter(join_all(tasks).await.into_iter().map(Result::unwrap));
        assert_eq!(yields, Vec::from_iter((1..=GROUP + 10).map(|place| usize::from(place != GROUP))));
        assert!(deliveries(&local.node)[0] > 0);

        assert_eq!(emit(io, take(50)).await.unwrap(), 1, "a loop waits only for its first emit");

        let (dropped, number) = (io.clone(), take(1).start);
        let watcher = io.get_socket(local.seen.lock().unwrap().sid(WATCHER)).unwrap();
        let direct = watcher.clone();
        let abandon = async move {
            assert!(dropped.to("room").emit("number", &number).now_or_never().is_none());
            direct.emit("direct", &number).unwrap();
        };
        tokio::spawn(abandon).await.unwrap();

        // The watcher is out of the room only between two emits, while the first one waits.
        let (before, socket) = (emit(io, take(1)), SocketRef::from(watcher));
        let away = tokio::spawn(async move {
            socket.leave("room");
            socket.emit("left", &0).unwrap();
            socket.join("room");
        });
        _ = tokio::join!(before, away, emit(io, take(1)));

        let members = received(&clients, io).await;
        let mut expected = Vec::from_iter((0..next).map(|number| ("number".to_owned(), json!(number))));
        for (member, got) in members.iter().enumerate().filter(|(member, _)| *member != WATCHER) {
            assert_eq!(*got, expected, "{member}");
        }
        expected.insert(next - 1, ("left".to_owned(), json!(0)));
        expected.insert(next - 2, ("direct".to_owned(), json!(number)));
        assert_eq!(members[WATCHER], expected);
    }
}
