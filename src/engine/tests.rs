//! Tests with several engines and no network: the test moves frames between them. The adapter tests use these helpers, too.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use smallvec::SmallVec;

use super::presence::SnapshotSink;
use super::rpc::CREDIT;
use super::rpc::reply::MAX_PARTS;
use super::*;
use crate::base::event::DropReason;
use crate::base::ids::{Incarnation, NamespaceId, RoomKey};
use crate::engine::Gate;
use crate::engine::presence::PresenceSource;
use crate::engine::router::{Pushes, RouterConfig};
use crate::peers::link::LinkHost;
use crate::peers::peer::LinkState;
use crate::quic::wire::flags::VOLATILE;
use crate::quic::wire::{
    BroadcastHeader, FrameError, FrameLimits, Header, Heartbeat, LENGTH_BYTES, Op, PayloadKind, RoomsPart,
    decode_body, decode_header, decode_keys, encode_body, frame_len,
};
use crate::rooms::local::Update;

/// A server without links, with limits for requests and namespaces.
pub(crate) fn server(name: &str, max_requests: usize, max_namespaces: usize) -> Arc<Engine> {
    server_for(1 << 20, name, max_requests, max_namespaces)
}

/// As [`server`], with a different message size limit.
pub(crate) fn server_for(
    max_frame_bytes: usize,
    name: &str,
    max_requests: usize,
    max_namespaces: usize,
) -> Arc<Engine> {
    let limits = FrameLimits { max_frame_bytes, max_room_bytes: 512 };
    let router = RouterConfig {
        host: [127, 0, 0, 1].into(),
        domain: None,
        limits,
        memory_bytes: 64 << 20,
        max_rooms_per_peer: 1 << 20,
        event_buffer: 1 << 16,
        is_emitter: false,
    };
    let router = Router::new(NodeId::new(name).unwrap(), Incarnation(1), router);
    let config = RequestsConfig { max_requests, ..Default::default() };
    Engine::new(router, config, LinkConfig::default(), max_namespaces)
}

/// Polls a future once.
pub(crate) fn now<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(std::task::Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("the future is pending"),
    }
}

/// A link between two servers without a network.
pub(crate) struct Wire {
    ends: [Arc<Engine>; 2],
    /// Each server's peer for the other one.
    pub(crate) peers: [Arc<Peer>; 2],
    /// The number of room updates that each server has sent.
    sent: [Mutex<Option<u64>>; 2],
}

impl Wire {
    pub(crate) fn new(a: &Arc<Engine>, b: &Arc<Engine>) -> Self {
        let peer = |of: &Arc<Engine>, other: &Arc<Engine>| {
            let addr = "127.0.0.1:1".parse().unwrap();
            let id = other.router.id.clone();
            let peer = of.router.add_peer(|slot| Peer::new(id, Incarnation(1), slot, addr, 1));
            peer.pretend_link();
            peer
        };
        Self {
            peers: [peer(a, b), peer(b, a)],
            ends: [Arc::clone(a), Arc::clone(b)],
            sent: Default::default(),
        }
    }

    /// Passes the frames of one server to the other. Returns their number.
    pub(crate) fn carry(&self, from: usize) -> usize {
        let (mut frames, to) = (Vec::new(), &self.ends[1 - from]);
        let taken = self.peers[from].take(crate::peers::peer::WriteLimits::NONE, || 0, &mut frames);
        assert!(taken.start.is_none(), "nothing is evicted");
        let (mut small, mut out) = (Vec::new(), Vec::new());
        frames.iter().for_each(|frame| frame.write_to(&mut small, &mut out));
        out.push(small.into());
        let (mut bytes, mut count) = (Bytes::from(out.concat()), 0);
        while let Some(length) = frame_len(&bytes, &to.router.config.limits).unwrap() {
            let frame = bytes.split_to(LENGTH_BYTES + length).slice(LENGTH_BYTES..);
            let (header, used) = decode_header(&frame).unwrap();
            to.deliver(&self.peers[1 - from], &header, frame.slice(used..), None);
            count += 1;
        }
        count
    }

    /// Sends the room interest of server `from` to the other server.
    pub(crate) fn sync_rooms(&self, from: usize) {
        let (clock, receiver) = (&self.ends[from].router.clock, &self.ends[1 - from]);
        let peer = &self.peers[1 - from];
        let (interests, complete_until_us) = interests(&self.ends[from], &mut self.sent[from].lock());
        interests.into_iter().for_each(|(part, rooms)| receiver.interest(peer, part, rooms));
        let now_us = receiver.router.clock.now_us();
        let difference_us = Some(clock.now_us().cast_signed() - now_us.cast_signed());
        let heartbeat = Heartbeat { applied: u64::MAX, clock_us: 0, complete_until_us, difference_us };
        assert!(receiver.router.rooms.routes.on_heartbeat(peer.slot, &heartbeat, now_us));
    }

    /// Runs a future, and passes frames in both directions until it ends.
    pub(crate) async fn run<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        for _ in 0..100_000 {
            if let Poll::Ready(output) = poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await {
                return output;
            }
            self.carry(0);
            self.carry(1);
            tokio::task::yield_now().await;
        }
        panic!("the future does not complete");
    }
}

fn interests(of: &Engine, sent: &mut Option<u64>) -> (Vec<(RoomsPart, Update)>, u64) {
    of.router.rooms.flush();
    let (update, mut interests) = (of.router.rooms.pending_updates(sent), Vec::new());
    for frame in &update.frames {
        let frame = &frame[LENGTH_BYTES..];
        let (Header::Rooms(header), used) = decode_header(frame).unwrap() else { panic!("not rooms") };
        let ((opened, closed), since_us) =
            (decode_keys(header.opened, &frame[used..]).unwrap(), header.since_us);
        interests.push((header.part, Update { since_us, opened, closed }));
    }
    (interests, update.complete_until_us)
}

/// The rooms of a server, and the namespaces of which it wants every broadcast.
pub(crate) fn wanted(of: &Engine) -> (Vec<RoomKey>, Vec<RoomKey>) {
    let (mut rooms, mut namespaces) = (Vec::new(), Vec::new());
    for (part, Update { opened, .. }) in interests(of, &mut None).0 {
        match part {
            RoomsPart::Snapshot { .. } => rooms.extend(opened),
            RoomsPart::Namespaces => namespaces.extend(opened),
            RoomsPart::Update => panic!("not in a snapshot"),
        }
    }
    (rooms, namespaces)
}

/// An adapter that responds to requests immediately, or keeps them open.
struct Clients {
    handle: AdapterHandle,
    /// The requests that it has kept.
    kept: Option<Mutex<Vec<Reply>>>,
}

impl Clients {
    fn open(engine: &Arc<Engine>, keeps_requests_open: bool) -> Arc<Self> {
        let handle = AdapterHandle::new(engine, &NamespaceId::new("/chat").unwrap()).unwrap();
        let clients = Arc::new(Self { handle, kept: keeps_requests_open.then(Mutex::default) });
        clients.handle.begin(Arc::downgrade(&clients) as Weak<dyn Adapter>);
        clients.handle.has_clients(true);
        clients
    }

    fn request_count(&self, timeout: Option<Duration>) -> ResponseStream {
        let to = everyone("/chat", PayloadKind::Native);
        let outgoing =
            OutgoingRequest { op: Op::Count, names: SmallVec::new(), to, targets: Targets::All, here: false };
        self.handle.engine.rpc.request(outgoing, timeout, &Bytes::new()).unwrap()
    }

    fn emit_with_ack(&self, room: &str, timeout_ms: u64) -> ResponseStream {
        let to = BroadcastHeader { rooms: [room].into(), ..everyone("/chat", PayloadKind::Native) };
        let outgoing = OutgoingRequest {
            op: Op::Deliver,
            names: SmallVec::new(),
            to,
            targets: Targets::All,
            here: false,
        };
        self.handle
            .engine
            .rpc
            .request(outgoing, Some(Duration::from_millis(timeout_ms)), &Bytes::new())
            .unwrap()
    }
}

impl Adapter for Clients {
    fn deliver(&self, _: &BroadcastHeader<'_>, _: &Bytes, _: Option<u64>, _: Option<&mut Gate<'_>>) {}

    fn clients(&self) -> usize {
        1
    }

    fn request(&self, request: &Request<'_, '_>, reply: &Reply) {
        assert_ne!(*request.from, self.handle.engine.router.id);
        match &self.kept {
            Some(kept) => kept.lock().push(reply.clone()),
            None => reply.respond_with(&7u64),
        }
    }
}

impl PresenceSource for Clients {
    fn list(&self, _: &str, _: &SnapshotSink) {}

    fn size(&self, _: &str) -> u64 {
        0
    }

    fn rooms(&self) -> Vec<Arc<str>> {
        Vec::new()
    }
}

async fn collect_responses(stream: ResponseStream) -> (usize, Vec<Missing>) {
    let mut responses = 0;
    let missing = stream.all(number, |_, answer| {
        assert_eq!(answer, 7);
        responses += 1;
    });
    let missing = missing.await;
    (responses, missing)
}

fn number(body: &Bytes) -> Result<u64, FrameError> {
    decode_body(body)
}

fn two(keeps_requests_open: bool) -> (Wire, Arc<Clients>, Arc<Clients>) {
    let (a, b) = (server("a", 4, 8), server("b", 4, 8));
    let clients = (Clients::open(&a, false), Clients::open(&b, keeps_requests_open));
    (Wire::new(&a, &b), clients.0, clients.1)
}

fn missing(node: &str, reason: MissingReason) -> Missing {
    Missing { node: NodeId::new(node).unwrap(), reason }
}

#[tokio::test(start_paused = true)]
async fn a_completed_request_leaves_no_state() {
    let (wire, a, b) = two(false);
    assert_eq!(wire.run(collect_responses(a.request_count(None))).await, (1, vec![]));
    // A server without the namespace sends no response.
    drop(b);
    assert_eq!(wire.run(collect_responses(a.request_count(None))).await, (0, vec![]));
    assert_eq!(a.handle.engine.rpc.counts(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_server_that_goes_is_reported_as_missing() {
    let (wire, a, b) = two(true);
    let stream = a.request_count(None);
    wire.carry(0);
    assert_eq!(b.kept.as_ref().unwrap().lock().len(), 1);
    a.handle.engine.close_peer(&wire.peers[0], false);
    assert_eq!(collect_responses(stream).await, (0, vec![missing("b", MissingReason::Left)]));
    // Its own request is cancelled.
    b.handle.engine.close_peer(&wire.peers[1], false);
    assert!(!b.kept.as_ref().unwrap().lock()[0].is_wanted());
}

#[tokio::test(start_paused = true)]
async fn unreachable_and_dead_servers_are_reported_as_missing() {
    let (wire, a, _b) = two(true);
    assert!(!wire.peers[0].without_link(LinkState::Dead), "a link is there");
    wire.peers[0].link_down(0);
    for (state, reason) in
        [(LinkState::Unreachable, MissingReason::Unreachable), (LinkState::Dead, MissingReason::Left)]
    {
        assert!(wire.peers[0].without_link(state));
        assert_eq!(collect_responses(a.request_count(None)).await, (0, vec![missing("b", reason)]));
    }
}

#[tokio::test(start_paused = true)]
async fn messages_with_acknowledgements_reach_a_server_that_returns() {
    for (state, reason) in
        [(LinkState::Unreachable, MissingReason::Unreachable), (LinkState::Dead, MissingReason::Left)]
    {
        let (wire, a, b) = two(true);
        wire.peers[0].pretend_handshake();
        wire.sync_rooms(1);
        wire.peers[0].link_down(0);
        assert!(wire.peers[0].without_link(state));
        let request = |op, name, flags| {
            let to = BroadcastHeader { flags, ..everyone("/chat", PayloadKind::Native) };
            let outgoing =
                OutgoingRequest { op, names: [name].into(), to, targets: Targets::All, here: false };
            a.handle.engine.rpc.request(outgoing, None, &Bytes::new()).unwrap()
        };
        let _calls = [request(Op::Deliver, "", 0), request(Op::ServerEvent, "own", 0)];
        let query = request(Op::ServerEvent, "\0internal", 0);
        assert_eq!(now(collect_responses(query)), (0, vec![missing("b", reason)]));
        let volatile = now(collect_responses(request(Op::Deliver, "", VOLATILE)));
        assert_eq!(volatile, (0, vec![missing("b", MissingReason::Unreachable)]));
        wire.peers[0].pretend_link();
        wire.carry(0);
        let served = b.kept.as_ref().unwrap().lock();
        assert_eq!(served.iter().map(Reply::is_wanted).collect::<Vec<_>>(), [true, true]);
    }
}

/// Server `b` has a client in the room `full`, and none in `empty`.
fn two_with_rooms() -> (Wire, Arc<Clients>, Arc<Clients>) {
    let (wire, a, b) = two(true);
    b.handle.joined(&"full".into(), true, None, None);
    wire.peers[0].pretend_handshake();
    wire.sync_rooms(1);
    (wire, a, b)
}

#[tokio::test(start_paused = true)]
async fn an_acknowledged_emit_waits_only_for_a_silent_server_with_selected_clients() {
    let (_wire, a, _b) = two_with_rooms();
    for (room, timeout_ms, took_ms, owing) in [
        ("empty", 100, 50, vec![]),
        ("empty", 5_000, 1_000, vec![]),
        ("full", 5_000, 5_500, vec![missing("b", MissingReason::TimedOut)]),
        ("empty", 5_000, 0, vec![]),
    ] {
        let begun = tokio::time::Instant::now();
        assert_eq!(collect_responses(a.emit_with_ack(room, timeout_ms)).await, (0, owing));
        assert_eq!(begun.elapsed(), Duration::from_millis(took_ms));
    }
}

#[tokio::test(start_paused = true)]
async fn clients_that_a_command_has_joined_are_selected_before_their_server_reports_them() {
    let (_wire, a, _b) = two_with_rooms();
    for (selected, joined, owing) in [("empty", "first", 0), ("full", "second", 1)] {
        let to = BroadcastHeader { rooms: [selected].into(), ..everyone("/chat", PayloadKind::Native) };
        let join =
            OutgoingRequest { op: Op::Join, names: [joined].into(), to, targets: Targets::All, here: false };
        a.handle.engine.rpc.command(join, &Bytes::new());
        assert_eq!(collect_responses(a.emit_with_ack(joined, 5_000)).await.1.len(), owing);
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_ends_owes_only_the_acknowledgements_of_its_clients_at_the_call() {
    let (wire, a, _b) = two_with_rooms();
    let (full, empty) = (a.emit_with_ack("full", 5_000), a.emit_with_ack("empty", 5_000));
    wire.peers[0].link_down(0);
    a.handle.engine.peer_ended(&wire.peers[0], EndSignal::ClosedPort);
    assert_eq!(now(collect_responses(full)), (0, vec![missing("b", MissingReason::Left)]));
    assert_eq!(now(collect_responses(empty)), (0, vec![]));
    assert_eq!(now(collect_responses(a.emit_with_ack("full", 5_000))), (0, vec![]));
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_request_does_not_wait_for_the_thread_that_has_passed_it_on() {
    let (wire, a, b) = two(true);
    let stream = a.request_count(None);
    wire.carry(0);
    let reply = b.kept.as_ref().unwrap().lock().pop().unwrap();
    reply.lend(|| reply.clone().finish());
    assert_eq!(wire.carry(1), 1);
    assert_eq!(now(collect_responses(stream)), (0, vec![]));
}

#[tokio::test(start_paused = true)]
async fn a_server_that_leaves_fails_the_calls_that_it_has_begun() {
    let (wire, a, b) = two_with_rooms();
    let call = a.emit_with_ack("full", 5_000);
    wire.carry(0);
    b.handle.engine.end_calls();
    wire.carry(1);
    assert_eq!(now(collect_responses(call)), (0, vec![missing("b", MissingReason::Failed)]));
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_a_link_that_is_briefly_down() {
    let (wire, a, _b) = two(false);
    wire.peers[0].link_down(0);
    let stream = a.request_count(Some(Duration::from_secs(1)));
    wire.peers[0].pretend_link();
    assert_eq!(wire.run(collect_responses(stream)).await, (1, vec![]));
    // The link does not come back in time.
    wire.peers[0].link_down(0);
    let stream = a.request_count(Some(Duration::from_secs(1)));
    assert_eq!(collect_responses(stream).await, (0, vec![missing("b", MissingReason::Unreachable)]));
}

#[tokio::test(start_paused = true)]
async fn a_request_to_a_silent_server_times_out_and_is_cancelled() {
    let (wire, a, b) = two(true);
    let stream = a.request_count(Some(Duration::from_secs(1)));
    wire.carry(0);
    assert_eq!(collect_responses(stream).await, (0, vec![missing("b", MissingReason::TimedOut)]));
    // The other server gets the cancellation.
    wire.carry(0);
    assert!(!b.kept.as_ref().unwrap().lock()[0].is_wanted());
}

/// tokio's cooperative budget limits the messages per poll of a task.
#[tokio::test(start_paused = true)]
async fn responses_that_arrived_in_time_count_however_many_there_are() {
    let (a, b) = (server("a", 200, 8), server("b", 200, 8));
    let (clients, _others, wire) = (Clients::open(&a, false), Clients::open(&b, false), Wire::new(&a, &b));
    let streams: Vec<ResponseStream> =
        (0..200).map(|_| clients.request_count(Some(Duration::from_secs(1)))).collect();
    assert_eq!((wire.carry(0), wire.carry(1)), (200, 400));
    tokio::time::advance(Duration::from_secs(2)).await;
    let responses = futures_util::future::join_all(streams.into_iter().map(collect_responses)).await;
    assert_eq!(responses, vec![(1, vec![]); 200]);
}

#[tokio::test(start_paused = true)]
async fn dropped_requests_leave_no_state() {
    let (wire, a, b) = two(true);
    for _ in 0..1_000 {
        drop(a.request_count(None));
        wire.carry(0);
        b.kept.as_ref().unwrap().lock().clear();
        wire.carry(1);
    }
    let (a, b) = (&a.handle.engine, &b.handle.engine);
    assert_eq!((a.rpc.counts(), b.rpc.counts()), ((0, 0), (0, 0)));
}

#[tokio::test(start_paused = true)]
async fn a_server_at_its_request_limit_responds_busy() {
    let (wire, a, b) = two(true);
    let (x, y, z) = (a.request_count(None), a.request_count(None), a.request_count(None));
    wire.carry(0);
    // The limit is 4 requests at a time, and a third server sends two more.
    let c = server("c", 4, 8);
    let (other, clients) = (Wire::new(&c, &b.handle.engine), Clients::open(&c, false));
    let (first, second) = (clients.request_count(None), clients.request_count(None));
    other.carry(0);
    other.carry(1);
    drop(first);
    assert_eq!(collect_responses(second).await, (0, vec![missing("b", MissingReason::Busy)]));
    drop((x, y, z));
}

#[tokio::test(start_paused = true)]
async fn responses_beyond_the_credit_get_backpressure() {
    let (wire, a, b) = two(true);
    let mut stream = a.request_count(Some(Duration::from_millis(50)));
    wire.carry(0);
    let reply = b.kept.as_ref().unwrap().lock().pop().unwrap();
    let body = encode_body(&7u64).unwrap();
    let responding = tokio::spawn(async move {
        for _ in 0..100 {
            reply.respond(body.clone()).await;
        }
    });
    let mut carried = 0;
    for _ in 0..100 {
        tokio::task::yield_now().await;
        carried += wire.carry(1);
    }
    assert_eq!(carried, CREDIT as usize);
    // The reader is slower than the timeout.
    tokio::time::sleep(Duration::from_millis(100)).await;
    for _ in 0..100 {
        assert!(wire.run(stream.next(number)).await.is_some());
    }
    assert!(wire.run(stream.next(number)).await.is_none());
    responding.await.unwrap();
}

/// Under the backpressure of [`Router::has_capacity`], a fast sender keeps an eighth of the memory in use all the time.
#[tokio::test(start_paused = true)]
async fn responses_do_not_wait_for_a_fast_sender() {
    let (wire, a, b) = two(true);
    let _stream = a.request_count(None);
    wire.carry(0);
    let (reply, router) = (b.kept.as_ref().unwrap().lock().pop().unwrap(), &b.handle.engine.router);
    let message = Bytes::from(vec![0; 1_000_000]);
    for _ in 0..9 {
        now(router.has_capacity());
        router.emit(&b.handle.ns, &[], everyone("/chat", PayloadKind::Native), &message);
    }
    assert!(wire.peers[1].depth().1 > router.config.memory_bytes / 8);
    now(reply.respond(encode_body(&7u64).unwrap()));
    // Other responses do delay it.
    now(reply.respond(message.clone()));
    now(reply.respond(message.clone()));
    assert!(futures_util::FutureExt::now_or_never(reply.respond(message)).is_none());
}

#[tokio::test(start_paused = true)]
async fn unconsumed_list_parts_are_limited() {
    let (wire, a, b) = two(true);
    let (first, second, third) = (a.request_count(None), a.request_count(None), a.request_count(None));
    wire.carry(0);
    let replies = std::mem::take(&mut *b.kept.as_ref().unwrap().lock());
    // A single list may be longer than the limit.
    for (reply, parts) in replies.iter().zip([1_500, 600, 500]) {
        reply.respond_with_list(vec![vec![7u64]; parts]);
    }
    drop(replies);
    assert_eq!(b.handle.engine.rpc.list_parts.available_permits(), 48);
    let mut second = second;
    assert!(wire.run(second.next(number)).await.is_none());
    assert_eq!(second.missing, [missing("b", MissingReason::Busy)]);
    drop((first, third));
    let is_free = async || {
        while b.handle.engine.rpc.list_parts.available_permits() < MAX_PARTS as usize {
            tokio::task::yield_now().await
        }
    };
    wire.run(is_free()).await;
}

/// 15,000 messages of 1 KiB for 30 servers without a link. They share one memory budget. The oldest messages are lost, which is reported.
#[test]
fn thirty_unlinked_servers_share_one_budget() {
    const LIMIT: usize = 8 << 20;
    let (router, peers) = router_with_unlinked_peers(30, LIMIT);
    let mut events = router.events.subscribe();
    let (ns, payload) = (NamespaceId::new("/chat").unwrap(), Bytes::from(vec![7; 1024]));
    for _ in 0..5 * 3_000 {
        let receipt = router.emit(&ns, &[], everyone("/chat", PayloadKind::Native), &payload);
        assert_eq!((receipt.targeted, receipt.queued), (30, 30));
        assert!(router.budget.used() <= LIMIT + (1 << 20), "{}", router.budget.used());
    }
    for peer in &peers {
        let (frames, _, _) = peer.depth();
        let lost = peer.counters.lost_sent.load(Ordering::Relaxed);
        assert!(frames > 4_000 && lost > 0 && frames as u64 + lost == 15_000, "{frames} held, {lost} lost");
    }
    assert!(matches!(events.try_recv(), Ok(crate::base::event::Event::Gap { outgoing: true, .. })));
}

#[test]
fn a_command_that_a_server_does_not_get_is_counted() {
    let (a, b) = (server("a", 8, 8), server("b", 8, 8));
    let wire = Wire::new(&a, &b);
    wire.peers[0].end_queue();
    let (targets, names) = (Targets::All, SmallVec::new());
    let outgoing = OutgoingRequest {
        op: Op::Disconnect,
        names,
        to: everyone("/chat", PayloadKind::Native),
        targets,
        here: false,
    };
    let receipt = a.rpc.command(outgoing, &Bytes::new());
    assert_eq!(receipt.dropped, [(b.router.id.clone(), DropReason::PeerGone)]);
    let dropped = &wire.peers[0].counters.dropped[DropReason::PeerGone as usize];
    assert_eq!(dropped.load(Ordering::Relaxed), 1);
}

/// Before a command, and when a server leaves, others get earlier broadcasts for clients that are just joining.
#[test]
fn a_command_and_a_goodbye_follow_the_earlier_broadcasts() {
    let (wire, clients, _others) = two(false);
    wire.sync_rooms(1);
    let (engine, ns) = (&clients.handle.engine, NamespaceId::new("/chat").unwrap());
    let to = || BroadcastHeader { rooms: ["room"].into(), ..everyone("/chat", PayloadKind::Native) };
    let emit = || engine.router.emit(&ns, &[ns.room("room")], to(), &Bytes::new());
    assert_eq!(emit().targeted, 0);
    for op in [Op::Leave, Op::Join] {
        let outgoing =
            OutgoingRequest { op, names: ["other"].into(), to: to(), targets: Targets::All, here: false };
        engine.rpc.command(outgoing, &Bytes::new());
        assert_eq!(wire.carry(0), if op == Op::Leave { 2 } else { 1 });
    }
    assert_eq!(emit().targeted, 0);
    engine.router.rooms.routes.leave(&Pushes::new(&engine.router));
    assert_eq!(wire.carry(0), 1);
}

/// Messages of 200 KiB for servers without a link. When the memory is full, each new message replaces one old message, not more.
#[test]
fn a_small_memory_overrun_evicts_few_frames() {
    const LIMIT: usize = 8 << 20;
    const MESSAGE: usize = 200 << 10;
    for servers in [1, 3] {
        let (router, peers) = router_with_unlinked_peers(servers, LIMIT);
        let (ns, payload) = (NamespaceId::new("/chat").unwrap(), Bytes::from(vec![7; MESSAGE]));
        for number in 1..200 {
            router.emit(&ns, &[], everyone("/chat", PayloadKind::Native), &payload);
            assert!(router.budget.used() <= LIMIT);
            let fit = (LIMIT / MESSAGE - 2).min(number);
            peers.iter().for_each(|peer| assert!(peer.depth().0 >= fit, "{} of {fit} held", peer.depth().0));
        }
    }
}

fn router_with_unlinked_peers(servers: usize, memory_bytes: usize) -> (Arc<Router>, Vec<Arc<Peer>>) {
    let config = RouterConfig { memory_bytes, ..server("a", 4, 8).router.config.clone() };
    let router = Router::new(NodeId::new("a").unwrap(), Incarnation(1), config);
    let peer = |number| {
        let (id, addr) = (NodeId::new(format!("s{number}")).unwrap(), "127.0.0.1:1".parse().unwrap());
        router.add_peer(|slot| Peer::new(id, Incarnation(1), slot, addr, 1))
    };
    let peers = (0..servers).map(peer).collect();
    (router, peers)
}
