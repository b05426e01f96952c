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
use crate::quic::wire::extensions;
use crate::quic::wire::{Budget, Frame, Heartbeat, Kind, LENGTH_BYTES, PayloadKind, Resume, encode_header};
use crate::tests::simulation::simulate;

const LONG: Duration = Duration::from_secs(20);
/// Links do not end within this time, even if the other side is silent.
const SHORT: Duration = Duration::from_secs(1);

/// Two servers, and the link between them.
struct Pair {
    hosts: [Arc<Engine>; 2],
    peers: [Arc<Peer>; 2],
    _conns: [Connection; 2],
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
        Self { ends: [dialled, accepted], hosts, peers, _conns: conns, _endpoints: endpoints }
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
    streams: (SendStream, RecvStream),
    host: &Arc<Engine>,
    peer: &Arc<Peer>,
) -> JoinHandle<Ended> {
    let established = established(conn, streams, host, peer);
    let link = Link::new(conn.clone(), host.clock().now_ms(), Handle::current());
    peer.link_up(Arc::new(link), &established.extensions);
    tokio::spawn(run(established, Arc::clone(peer), Arc::clone(host) as _))
}

/// A connection to a peer after its handshake.
fn established(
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
    let (send, reader) = (OutStream::from(send), FrameReader::new(recv, host.router.config.limits));
    Established {
        conn: conn.clone(),
        send,
        reader,
        theirs,
        extensions: extensions::decode(&extensions::encode(false, None)).unwrap(),
        dialled: Dialled { by_us: true, nonce: 1 },
    }
}

/// A broadcast in its wire format.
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

/// Gossip and surveys go over the wire as in the released version, in both directions.
#[tokio::test(start_paused = true)]
async fn side_streams_match_the_released_version() {
    let recorded = |kind: &str| {
        let mut lines = include_str!("../../tests/recorded.txt").lines();
        let byte = lines.find_map(|line| line.strip_prefix(&format!("stream of {kind}: "))).unwrap();
        [u8::from_str_radix(byte, 16).unwrap()]
    };
    let (_endpoints, conns) = linked(&QuicConfig::default()).await;
    let hosts = [server("a", 8, 8), server("b", 8, 8)];
    let peers = Wire::new(&hosts[0], &hosts[1]).peers;
    let _end = start(&conns[0], conns[0].open_bi().await.unwrap(), &hosts[0], &peers[0]);
    let (link, other) = (peers[0].link().unwrap(), &conns[1]);
    let bytes = [&recorded("gossip")[..], b"gossip"].concat();
    link.send_gossip(Bytes::from_static(b"gossip")).unwrap();
    let mut stream = timeout(LONG, other.accept_uni()).await.unwrap().unwrap();
    assert_eq!(timeout(LONG, stream.read_to_end(1 << 20)).await.unwrap().unwrap(), bytes);
    let mut stream = other.open_uni().await.unwrap();
    stream.write_all(&bytes).await.unwrap();
    stream.finish().unwrap();
    link.send_survey(Bytes::from_static(b"{}")).await.unwrap();
    let mut stream = timeout(LONG, other.accept_uni()).await.unwrap().unwrap();
    let survey = timeout(LONG, stream.read_to_end(1 << 20)).await.unwrap().unwrap();
    assert_eq!(survey, [&recorded("a survey")[..], b"{}"].concat());
    // There is no gossip receiver here, so the message counts as dropped.
    let all_arrived = async {
        while hosts[0].router.counters.gossip_drops.load(Ordering::Relaxed) != 1 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(LONG, all_arrived).await.expect("they arrive");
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
    let header = Header::Broadcast(everyone("/chat", PayloadKind::Native));
    let frame =
        Frame::new(&header, &Bytes::new(), &hosts[0].router.config.limits, &Budget::new(usize::MAX)).unwrap();
    let refused = [peers[0].push_volatile(&frame, 0), link.send_gossip(Bytes::from_static(b"gossip"))];
    assert_eq!(refused, [Err(DropReason::NotWritable); 2]);
    peers[0].push(frame, 0, None, || 0).unwrap();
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
        let frame =
            Frame::new(header, &Bytes::new(), &hosts[0].router.config.limits, &Budget::new(usize::MAX));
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
    let frame = Frame::new(
        &Header::Response { id: 1 },
        &Bytes::new(),
        &hosts[0].router.config.limits,
        &Budget::new(usize::MAX),
    );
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
        let stream = conns[1].accept_bi().await.unwrap();
        let end = start(&conns[1], stream, &hosts[1], &peers[1]);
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
        let new = established(&conns[0], streams, &host, &peer);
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
