//! Tests of links over a QUIC connection in virtual time, between servers without membership.

use std::sync::atomic::Ordering;

use actix::Actor;
use quinn::{RecvStream, SendStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::batching::BatchTimer;
use super::*;
use crate::base::event::DropReason;
use crate::base::ids::{Incarnation, NodeId, PeerSlot, RoomKey};
use crate::engine::tests::{Wire, server};
use crate::engine::{Engine, everyone};
use crate::peers::actor::{Change, LinkChange, NewLink, PeerActor, REPLACEMENT_GRACE};
use crate::peers::connection::Link;
use crate::peers::frame_reader::FrameReader;
use crate::peers::handshake::ServerIdentity;
use crate::peers::tiebreak::Dialled;
use crate::quic::endpoint::{Endpoint, QuicConfig};
use crate::quic::stream::OutStream;
use crate::quic::tls::ClusterName;
use crate::quic::tls::tests::linked;
use crate::quic::wire::extensions::{self, Extensions};
use crate::quic::wire::{Budget, Frame, Heartbeat, Kind, LENGTH_BYTES, PayloadKind, Resume, encode_header};
use crate::tests::simulation::simulate;

const LONG: Duration = Duration::from_secs(20);
/// Links do not end within this time, even if the other side is silent.
const SHORT: Duration = Duration::from_secs(1);

/// Two servers, and the link between them.
struct Pair {
    hosts: [Arc<Engine>; 2],
    peers: [Arc<Peer>; 2],
    conns: [Connection; 2],
    ends: [JoinHandle<Ended>; 2],
    _endpoints: [Endpoint; 2],
}

impl Pair {
    async fn new() -> Self {
        let (endpoints, conns) = linked(&QuicConfig::default()).await;
        let hosts = [server("a", 8, 8), server("b", 8, 8)];
        let peers = Wire::new(&hosts[0], &hosts[1]).peers;
        let dialled = start(&conns[0], conns[0].open_bi().await.unwrap(), &hosts[0], &peers[0]);
        let accepted = start(&conns[1], conns[1].accept_bi().await.unwrap(), &hosts[1], &peers[1]);
        Self { ends: [dialled, accepted], hosts, peers, conns, _endpoints: endpoints }
    }

    /// Waits until `b` has received this many volatile messages.
    async fn got(&self, volatile: u64) {
        let all_arrived = async {
            while self.peers[1].counters.volatile_received.load(Ordering::Relaxed) < volatile {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(LONG, all_arrived).await.expect("they arrive");
    }

    fn is_up(&self) -> bool {
        self.ends.iter().all(|end| !end.is_finished())
    }
}

/// How many messages a server has delivered. Without an adapter, each one counts as `no_namespace`.
fn delivered(host: &Engine) -> u64 {
    host.router.counters.no_namespace.load(Ordering::Relaxed)
}

/// Waits until a server has delivered a message.
async fn delivers(host: &Engine) {
    let delivery = async {
        while delivered(host) == 0 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(LONG, delivery).await.expect("it is delivered");
}

/// Runs one side of a link.
fn start(
    conn: &Connection,
    (send, recv): (SendStream, RecvStream),
    host: &Arc<Engine>,
    peer: &Arc<Peer>,
) -> JoinHandle<Ended> {
    start_with(Extensions::default(), conn, (send, recv), host, peer)
}

fn start_with(
    extensions: Extensions,
    conn: &Connection,
    streams: (SendStream, RecvStream),
    host: &Arc<Engine>,
    peer: &Arc<Peer>,
) -> JoinHandle<Ended> {
    let link =
        Link::new(conn.clone(), host.clock().now_ms(), Arc::<Peer>::downgrade(peer), Handle::current());
    peer.link_up(Arc::new(link), &extensions);
    tokio::spawn(run(
        established(extensions, conn, streams, host, peer),
        Arc::clone(peer),
        Arc::clone(host) as _,
    ))
}

/// A connection to a peer after its handshake.
fn established(
    extensions: Extensions,
    conn: &Connection,
    (send, recv): (SendStream, RecvStream),
    host: &Arc<Engine>,
    peer: &Arc<Peer>,
) -> Established {
    let theirs = ServerIdentity {
        cluster: ClusterName::new("chat").unwrap(),
        id: peer.id.clone(),
        incarnation: peer.incarnation,
        advertise: peer.advertise(),
        nonce: 1,
        is_emitter: false,
        domain: None,
    };
    let (send, reader) = (OutStream::from(send), FrameReader::new(recv, host.limits()));
    Established {
        conn: conn.clone(),
        send,
        reader,
        theirs,
        extensions,
        dialled: Dialled { by_us: true, nonce: 1 },
    }
}

/// A volatile message in its wire format.
fn message(bytes: usize) -> Bytes {
    let mut frame = Vec::new();
    encode_header(&Header::Broadcast(everyone("/chat", PayloadKind::Native)), bytes, &mut frame).unwrap();
    frame.resize(frame.len() + bytes, 7);
    assert!(frame.len() > LENGTH_BYTES + bytes);
    frame.into()
}

/// The frames with which a link begins.
fn beginning() -> Vec<u8> {
    let mut frames = Vec::new();
    encode_header(&Header::Resume(Resume { epoch: 1, received: None }), 0, &mut frames).unwrap();
    encode_header(&Header::Start { first: 1 }, 0, &mut frames).unwrap();
    frames
}

/// Gossip and volatile messages go over the wire as in the released version, in both directions.
#[tokio::test(start_paused = true)]
async fn streams_and_datagrams_match_the_released_version() {
    let recorded = |kind: &str| {
        let mut lines = include_str!("../../tests/recorded.txt").lines();
        let byte = lines.find_map(|line| line.strip_prefix(&format!("stream of {kind}: "))).unwrap();
        [u8::from_str_radix(byte, 16).unwrap()]
    };
    let (_endpoints, conns) = linked(&QuicConfig::default()).await;
    let hosts = [server("a", 8, 8), server("b", 8, 8)];
    let peers = Wire::new(&hosts[0], &hosts[1]).peers;
    let _end = start(&conns[0], conns[0].open_bi().await.unwrap(), &hosts[0], &peers[0]);
    let (link, older) = (peers[0].link().unwrap(), &conns[1]);
    let (small, large, gossip) = (message(10), message(100_000), Bytes::from_static(b"gossip"));
    link.send_volatile(small.clone(), None).unwrap();
    assert_eq!(timeout(LONG, older.read_datagram()).await.unwrap().unwrap(), small);
    older.send_datagram(small).unwrap();
    for (kind, message) in [("a volatile message", large), ("gossip", gossip)] {
        let bytes = [&recorded(kind)[..], &message].concat();
        let sent =
            if kind == "gossip" { link.send_gossip(message) } else { link.send_volatile(message, None) };
        sent.unwrap();
        let mut stream = timeout(LONG, older.accept_uni()).await.unwrap().unwrap();
        assert_eq!(timeout(LONG, stream.read_to_end(1 << 20)).await.unwrap().unwrap(), bytes);
        let mut stream = older.open_uni().await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        stream.finish().unwrap();
    }
    link.send_survey(Bytes::from_static(b"{}")).await.unwrap();
    let mut stream = timeout(LONG, older.accept_uni()).await.unwrap().unwrap();
    let survey = timeout(LONG, stream.read_to_end(1 << 20)).await.unwrap().unwrap();
    assert_eq!(survey, [&recorded("a survey")[..], b"{}"].concat());
    // There is no gossip receiver here, so the message counts as dropped.
    let counts = [&peers[0].counters.volatile_received, &hosts[0].router.counters.gossip_drops];
    let all_arrived = async {
        while counts.map(|count| count.load(Ordering::Relaxed)) != [2, 1] {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(LONG, all_arrived).await.expect("they arrive");
}

/// Servers of older versions finish the stream of a volatile message that they abandon. This does not end the link.
#[tokio::test(start_paused = true)]
async fn a_truncated_volatile_message_is_ignored() {
    let pair = Pair::new().await;
    let message = message(100_000);
    for part in [1, 3, 5, 50_000, message.len()] {
        let mut stream = pair.conns[0].open_uni().await.unwrap();
        stream.write_all(&[&[2], &message[..part]].concat()).await.unwrap();
        stream.finish().unwrap();
        timeout(LONG, stream.stopped()).await.unwrap().unwrap();
    }
    pair.got(1).await;
    // More than one frame is still a violation.
    assert!(pair.is_up());
    let mut stream = pair.conns[0].open_uni().await.unwrap();
    stream.write_all(&[&[2], &message[..], &[0]].concat()).await.unwrap();
    stream.finish().unwrap();
    let [dialled, accepted] = pair.ends;
    let ended =
        [timeout(LONG, dialled).await, timeout(LONG, accepted).await].map(|end| end.unwrap().unwrap().error);
    assert!(matches!(ended, [LinkError::Rejected(_), LinkError::Violation(_)]), "{ended:?}");
}

/// A datagram can overtake the stream.
#[tokio::test(start_paused = true)]
async fn a_volatile_message_waits_for_earlier_frames() {
    let (_endpoints, conns) = linked(&QuicConfig::default()).await;
    let hosts = [server("a", 8, 8), server("b", 8, 8)];
    let peers = Wire::new(&hosts[0], &hosts[1]).peers;
    let (mut send, _recv) = conns[0].open_bi().await.unwrap();
    send.write_all(&beginning()).await.unwrap();
    let extensions = extensions::decode(&extensions::encode(false, None)).unwrap();
    let stream = conns[1].accept_bi().await.unwrap();
    let _end = start_with(extensions, &conns[1], stream, &hosts[1], &peers[1]);
    let volatile = |after: u64| [&message(10)[..], &after.to_le_bytes()].concat().into();
    let got = || peers[1].counters.volatile_received.load(Ordering::Relaxed);
    let until = async |expected: u64| {
        while got() < expected {
            sleep(Duration::from_millis(5)).await;
        }
    };
    conns[0].send_datagram(volatile(0)).unwrap();
    timeout(LONG, until(1)).await.expect("nothing was before it");
    conns[0].send_datagram(volatile(2)).unwrap();
    sleep(Duration::from_millis(100)).await;
    assert_eq!(got(), 1);
    send.write_all(&[message(10), message(10)].concat()).await.unwrap();
    timeout(LONG, until(2)).await.expect("both messages before it are here");
}

/// Volatile messages and gossip have their own limits. Messages over a limit are dropped immediately.
#[tokio::test(start_paused = true)]
async fn volatile_messages_have_a_limit_in_bytes() {
    let pair = Pair::new().await;
    let (link, large) = (pair.peers[0].link().unwrap(), message(1_000_000));
    let sent = (0..100).filter(|_| link.send_volatile(large.clone(), None).is_ok()).count();
    assert!((1..100).contains(&sent), "{sent}");
    pair.got(sent as u64).await;
    assert!(link.send_volatile(large, None).is_ok() && pair.is_up());
    pair.got(sent as u64 + 1).await;
}

/// A peer that abandons the link may end the stream before it sends the reason. The log must show this reason.
#[tokio::test(start_paused = true)]
async fn the_close_reason_of_a_peer_that_stops_reading_is_reported() {
    let (_endpoints, conns) = linked(&QuicConfig::default()).await;
    let hosts = [server("a", 8, 8), server("b", 8, 8)];
    let peers = Wire::new(&hosts[0], &hosts[1]).peers;
    let end = start(&conns[0], conns[0].open_bi().await.unwrap(), &hosts[0], &peers[0]);
    let (_send, recv) = conns[1].accept_bi().await.unwrap();
    drop(recv);
    sleep(Duration::from_secs(1)).await;
    CloseCode::Refused.close(&conns[1], "the clock has jumped");
    let end = timeout(LONG, end).await.unwrap().unwrap();
    assert_eq!(end.error, LinkError::closed("the clock has jumped"));
}

/// A link is paused while this server probes whether the other process has ended. Its messages would disturb the probe.
#[tokio::test(start_paused = true)]
async fn a_paused_link_sends_only_heartbeats() {
    let Pair { hosts, peers, ends: [mut leaves, _stays], .. } = Pair::new().await;
    let link = peers[0].link().unwrap();
    link.pause(true);
    // The writer may be in the middle of a write.
    sleep(Duration::from_millis(100)).await;
    let refused = [link.send_volatile(message(10), None), link.send_gossip(Bytes::from_static(b"gossip"))];
    assert_eq!(refused, [Err(DropReason::NotWritable); 2]);
    let header = Header::Broadcast(everyone("/chat", PayloadKind::Native));
    let frame = Frame::new(&header, &Bytes::new(), &hosts[0].limits(), &Budget::new(usize::MAX));
    peers[0].push(frame.unwrap(), 0, None, || 0).unwrap();
    hosts[0].leave();
    let heartbeats = || peers[1].counters.received[Kind::Heartbeat as usize].frames.load(Ordering::Relaxed);
    let before = heartbeats();
    let more = async {
        while heartbeats() < before + 2 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(LONG, more).await.expect("heartbeats keep arriving");
    assert_eq!((delivered(&hosts[1]), leaves.is_finished()), (0, false));

    link.pause(false);
    peers[0].wake.notify_one();
    assert_eq!(timeout(LONG, &mut leaves).await.unwrap().unwrap().error, LinkError::Stopping);
    delivers(&hosts[1]).await;
}

/// Requests are not batched on a busy server, and flush the broadcasts queued before them.
#[tokio::test(start_paused = true)]
async fn only_broadcasts_wait_for_a_tick() {
    let hosts = [server("a", 8, 8), server("b", 8, 8)];
    let [peer, _] = Wire::new(&hosts[0], &hosts[1]).peers;
    let push = |header: &Header<'_>| {
        let frame = Frame::new(header, &Bytes::new(), &hosts[0].limits(), &Budget::new(usize::MAX));
        peer.push(frame.unwrap(), 0, None, || 0).unwrap()
    };
    let mut timer = BatchTimer::new();
    let mut waits = async || timeout(LONG, timer.wait(Some(&CpuLoad::full()), &peer)).await.is_err();
    let broadcast = Header::Broadcast(everyone("/chat", PayloadKind::Native));
    push(&broadcast);
    push(&broadcast);
    assert!(waits().await);
    push(&broadcast);
    push(&Header::Response { id: 1 });
    assert!(!waits().await);
    assert!(!waits().await, "nothing is new");
}

/// An emitter of 0.1.0 sends a heartbeat every 500 ms. It ends its requests to a server that is silent for 1.8 s.
#[tokio::test(start_paused = true)]
async fn the_server_responds_to_the_heartbeats_of_an_emitter() {
    let (_endpoints, conns) = linked(&QuicConfig::default()).await;
    let (host, id) = (server("a", 8, 8), NodeId::new("emitter").unwrap());
    let emitter = Peer::new(id, Incarnation(1), PeerSlot::EMITTER, conns[0].remote_address(), 1);
    let emitter = Arc::new(emitter);
    let (mut send, _recv) = conns[1].open_bi().await.unwrap();
    send.write_all(&beginning()).await.unwrap();
    let _end = start(&conns[0], conns[0].accept_bi().await.unwrap(), &host, &emitter);
    // In its first second, a link has more heartbeats.
    sleep(Duration::from_millis(1_500)).await;
    let sent = || emitter.counters.sent[Kind::Heartbeat as usize].frames.load(Ordering::Relaxed);
    let before = sent();
    for _ in 0..4 {
        let heartbeat = Heartbeat { applied: 0, clock_us: 0, complete_until_us: 0, difference_us: None };
        let mut frame = Vec::new();
        encode_header(&Header::Heartbeat(heartbeat), 0, &mut frame).unwrap();
        send.write_all(&frame).await.unwrap();
        sleep(Duration::from_millis(500)).await;
    }
    assert!(sent() >= before + 3, "{} heartbeats", sent() - before);
}

/// Such a frame would be neither sent nor counted as lost.
#[tokio::test(start_paused = true)]
async fn a_server_that_has_left_queues_no_more_frames() {
    let Pair { hosts, peers, ends: [leaves, _stays], .. } = &mut Pair::new().await;
    hosts[0].leave();
    assert_eq!(timeout(LONG, leaves).await.unwrap().unwrap().error, LinkError::Stopping);
    let frame =
        Frame::new(&Header::Response { id: 1 }, &Bytes::new(), &hosts[0].limits(), &Budget::new(usize::MAX));
    assert_eq!(peers[0].push(frame.unwrap(), 0, None, || 0), Err(DropReason::PeerGone));
}

/// On a busy server, the end of the connection can arrive before the link has read the last messages.
#[tokio::test(start_paused = true)]
async fn frames_received_before_a_close_are_delivered() {
    let (_endpoints, conns) = linked(&QuicConfig::default()).await;
    let hosts = [server("a", 8, 8), server("b", 8, 8)];
    let peers = Wire::new(&hosts[0], &hosts[1]).peers;
    let (mut send, _recv) = conns[0].open_bi().await.unwrap();
    send.write_all(&[&beginning(), &message(10)[..]].concat()).await.unwrap();
    send.finish().unwrap();
    let streams = conns[1].accept_bi().await.unwrap();
    timeout(LONG, send.stopped()).await.unwrap().unwrap();
    CloseCode::Left.close(&conns[0], "");
    timeout(LONG, conns[1].closed()).await.unwrap();
    let end = start(&conns[1], streams, &hosts[1], &peers[1]);
    assert_eq!(timeout(LONG, end).await.unwrap().unwrap().error, LinkError::Left);
    delivers(&hosts[1]).await;
}

/// A client has just joined a room, and the other server never acknowledges the barrier.
#[tokio::test(start_paused = true)]
async fn held_messages_are_delivered_without_a_barrier_ack() {
    for link_ends in [false, true] {
        let (_endpoints, conns) = linked(&QuicConfig::default()).await;
        let hosts = [server("a", 8, 8), server("b", 8, 8)];
        let peers = Wire::new(&hosts[0], &hosts[1]).peers;
        // The time 0 means that no room was opened.
        sleep(Duration::from_millis(1)).await;
        hosts[1].rooms().adjust(RoomKey(1), 1, None);
        let (mut send, _recv) = conns[0].open_bi().await.unwrap();
        send.write_all(&[&beginning(), &message(10)[..]].concat()).await.unwrap();
        let extensions = extensions::decode(&extensions::encode(false, None)).unwrap();
        let stream = conns[1].accept_bi().await.unwrap();
        let end = start_with(extensions, &conns[1], stream, &hosts[1], &peers[1]);
        if link_ends {
            sleep(Duration::from_millis(100)).await;
            CloseCode::Left.close(&conns[0], "");
            timeout(LONG, end).await.unwrap().unwrap();
        }
        delivers(&hosts[1]).await;
        assert!(link_ends || peers[1].counters.unordered.load(Ordering::Relaxed) == 1);
    }
}

/// Whether the link came up, for each change that a `PeerActor` reports.
struct Listener(mpsc::UnboundedSender<bool>);

impl actix::Actor for Listener {
    type Context = actix::Context<Self>;
}

impl actix::Handler<LinkChange> for Listener {
    type Result = ();

    fn handle(&mut self, LinkChange { change, .. }: LinkChange, _: &mut Self::Context) {
        self.0.send(matches!(change, Change::Up)).unwrap();
    }
}

#[test]
fn a_link_that_is_replaced_at_the_last_moment_is_not_reported_as_down() {
    simulate(async |_, []| {
        let (_endpoints, conns) = linked(&QuicConfig::default()).await;
        let (host, other) = (server("a", 8, 8), server("b", 8, 8));
        let [peer, _] = Wire::new(&host, &other).peers;
        let (changes, mut changed) = mpsc::unbounded_channel();
        let listener = Listener(changes).start().recipient();
        let own = host.router.id.clone();
        let actor =
            PeerActor::new(own, Arc::clone(&peer), Arc::clone(&host) as _, Handle::current(), listener);
        let actor = actor.start();

        let streams = conns[0].open_bi().await.unwrap();
        let new = established(Extensions::default(), &conns[0], streams, &host, &peer);
        actor
            .send(Ended { error: LinkError::Duplicate, was_useful: false, end: ExitKind::Unknown })
            .await
            .unwrap();
        // Both timers fire together, and this task runs first. So the actor finds the new link and the report in the same turn.
        sleep(REPLACEMENT_GRACE).await;
        actor.try_send(NewLink(new)).unwrap();
        assert_eq!(changed.recv().await, Some(true));
        assert!(timeout(SHORT, changed.recv()).await.is_err(), "the link is up");
    });
}
