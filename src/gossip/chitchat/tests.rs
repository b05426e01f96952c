//! Gossip between several servers, with channels instead of links, on paused time.

use std::collections::HashMap;

use chitchat::Serializable;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::quic::tls::ClusterName;
use crate::quic::wire::recorded::Recording;

fn addr(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], port))
}

fn name(port: u16) -> NodeId {
    NodeId::new(format!("node-{port}")).unwrap()
}

/// The incoming queue of each server, by its advertised address. A server without a queue is cut off.
#[derive(Default)]
struct Net {
    queues: Mutex<HashMap<SocketAddr, mpsc::Sender<(SocketAddr, Bytes)>>>,
    ignored: AtomicUsize,
}

struct Port(Arc<Net>, SocketAddr);

impl GossipSender for Port {
    fn send(&self, to: SocketAddr, message: Bytes) {
        let queues = self.0.queues.lock();
        if queues.contains_key(&self.1)
            && let Some(queue) = queues.get(&to)
        {
            let _ = queue.try_send((self.1, message));
        }
    }

    fn ignored(&self) {
        self.0.ignored.fetch_add(1, Ordering::Relaxed);
    }
}

/// A server that only gossips. It stops when it is dropped.
struct Server(Arc<Gossip>, JoinHandle<()>);

impl std::ops::Deref for Server {
    type Target = Gossip;

    fn deref(&self) -> &Gossip {
        &self.0
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.1.abort();
    }
}

impl Server {
    fn find(&self, port: u16) -> Option<GossipEntry> {
        self.view().unwrap().into_iter().find(|member| member.id == name(port))
    }

    fn alive(&self) -> usize {
        self.view().unwrap_or_default().iter().filter(|member| member.alive).count()
    }
}

impl Net {
    async fn start(self: &Arc<Self>, port: u16, incarnation: u64) -> Server {
        self.start_moved(port, incarnation, addr(port)).await
    }

    /// Starts a server whose address was `first` when its gossip began.
    async fn start_moved(self: &Arc<Self>, port: u16, incarnation: u64, first: SocketAddr) -> Server {
        let (sender, incoming) = mpsc::channel(256);
        self.queues.lock().insert(addr(port), sender);
        let gossip = Gossip::new(Box::new(Port(self.clone(), addr(port))), incoming);
        let (cluster, incarnation) = (ClusterName::new("test").unwrap(), Incarnation(incarnation));
        let identity = ServerIdentity {
            cluster,
            id: name(port),
            incarnation,
            advertise: first,
            nonce: 0,
            is_emitter: false,
            domain: None,
        };
        let task = tokio::spawn(Arc::clone(&gossip).run(GossipConfig::default(), identity));
        until(|| gossip.handle().is_some()).await;
        Server(gossip, task)
    }

    /// Starts servers at the ports 1 to `count`, which all contact the first one. Returns when each sees all others alive.
    async fn cluster(self: &Arc<Self>, count: u16) -> Vec<Server> {
        let mut nodes = Vec::new();
        for port in 1..=count {
            let node = self.start(port, 1).await;
            node.contact(addr(1));
            nodes.push(node);
        }
        until(|| nodes.iter().all(|node| node.alive() + 1 == nodes.len())).await;
        nodes
    }

    fn ignored(&self) -> usize {
        self.ignored.load(Ordering::Relaxed)
    }

    fn cut(&self, port: u16) {
        self.queues.lock().remove(&addr(port));
    }

    fn inject(&self, to: u16, message: Vec<u8>) {
        let queues = self.queues.lock();
        queues[&addr(to)].try_send((addr(99), zstd::bulk::compress(&message, 1).unwrap().into())).unwrap();
    }
}

/// Waits for a condition; fails after a virtual minute.
async fn until(holds: impl Fn() -> bool) {
    let all = async {
        while !holds() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(60), all).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_newest_goodbyes_spread_and_apply_to_one_incarnation() {
    let nodes = Arc::new(Net::default()).cluster(4).await;
    let [third, fourth] = [3, 4].map(name);
    let mut goodbyes = vec![(&third, Incarnation(1))];
    goodbyes.resize(MAX_GOODBYES, (&fourth, Incarnation(0)));
    goodbyes.push((&fourth, Incarnation(1)));
    nodes[0].publish_goodbyes(&goodbyes);
    until(|| nodes[1].find(3).unwrap().has_left).await;
    assert!(!nodes[1].find(4).unwrap().has_left);
    nodes[0].publish_goodbyes(&[]);
    until(|| !nodes[1].find(3).unwrap().has_left).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_find_each_other_through_one_contact() {
    let net = Arc::<Net>::default();
    let begin = Instant::now();
    let nodes = net.cluster(5).await;
    println!("5 nodes alive to each other after {:?}", begin.elapsed());
    assert!(begin.elapsed() < Duration::from_secs(5));
    let view = nodes[4].view().unwrap();
    assert_eq!(view.iter().map(|member| member.addr.port()).collect::<Vec<_>>(), [1, 2, 3, 4]);
    assert_eq!(nodes[4].incarnations(), 5);
    let facts = Facts { clients: 7, rooms: 3 };
    nodes[2].publish_state(facts, false, addr(3));
    until(|| nodes[4].find(3).is_some_and(|member| member.facts == facts && !member.leaving)).await;
    assert!(!nodes[4].find(3).unwrap().has_moved);
    nodes[2].publish_state(facts, true, addr(3));
    until(|| nodes[4].find(3).is_some_and(|member| member.facts == facts && member.leaving)).await;
    // Back to the first one, too.
    for port in [9, 3] {
        nodes[2].publish_state(facts, true, addr(port));
        until(|| nodes[4].find(3).is_some_and(|member| member.addr == addr(port) && member.has_moved)).await;
    }
}

/// After a power failure, servers may start before their network, so all of them initially have the loopback address.
#[tokio::test(start_paused = true)]
async fn servers_that_had_the_same_address_at_first_do_not_depend_on_one_of_them() {
    let (net, mut nodes) = (Arc::<Net>::default(), Vec::new());
    for port in 1..=6 {
        let node = net.start_moved(port, 1, SocketAddr::from(([127, 0, 0, 1], 7946))).await;
        node.publish_state(Facts::default(), false, addr(port));
        node.contact(addr(1));
        nodes.push(node);
    }
    // `alive` also records the current addresses of servers that have moved.
    until(|| nodes.iter().filter(|node| node.alive() == 5).count() == 6).await;
    net.cut(6);
    nodes.pop();
    sleep(Duration::from_secs(10)).await;
    until(|| nodes.iter().filter(|node| node.alive() == 4).count() == 5).await;
    assert!(nodes[0].find(6).is_some(), "the others hear each other while gossip still lists the dead one");
}

#[tokio::test(start_paused = true)]
async fn silence_is_noticed_and_the_dead_are_forgotten() {
    for count in [2, 3, 10] {
        let net = Arc::<Net>::default();
        let nodes = net.cluster(count).await;
        sleep(Duration::from_secs(60)).await;
        net.cut(count);
        let cut = Instant::now();
        until(|| nodes[0].find(count).is_some_and(|member| !member.alive)).await;
        let silent = cut.elapsed();
        println!("{count} nodes: dead after {silent:?}");
        assert!(silent < Duration::from_secs(10), "{count} nodes: {silent:?}");
        // After half of the 120 s of `dead_node_grace`, the dead server is in no digest any more.
        assert!(nodes[0].find(count).is_some());
        sleep(Duration::from_secs(62)).await;
        assert_eq!(nodes[0].find(count), None);
        assert_eq!(nodes[0].incarnations(), usize::from(count) - 1);
    }
}

#[tokio::test(start_paused = true)]
async fn many_restarts_do_not_fill_the_digest() {
    let net = Arc::<Net>::default();
    let nodes = net.cluster(2).await;
    let mut most = 0;
    // A server crashes and restarts every two seconds. Its old incarnations stay in the digest for a minute.
    for incarnation in 2..102 {
        let node = net.start(3, incarnation).await;
        node.contact(addr(1));
        sleep(Duration::from_secs(2)).await;
        net.cut(3);
        drop(node);
        assert!(nodes[0].find(2).is_some());
        most = most.max(nodes[0].incarnations());
    }
    assert!((20..60).contains(&most), "{most}");
}

#[tokio::test(start_paused = true)]
async fn an_update_of_three_hundred_pods_fits_into_the_digest() {
    let net = Arc::<Net>::default();
    let nodes = net.cluster(1).await;
    let pods = |count: u64| -> Vec<ChitchatId> {
        let ip = |number: u64| [10, 244, (number >> 8) as u8, number as u8];
        let id = |number| format!("chat-7d9c4b8f6d-{number:05}");
        let pod = |number| ChitchatId::new(id(number), (1 << 50) + number, (ip(number), 7946).into());
        (0..count).map(pod).collect()
    };
    // All are replaced within a minute, and each has a successor before it ends.
    assert!(nodes[0].has_capacity_for(&pods(2 * 300)));
    assert!(nodes[0].has_capacity_for(&pods(900)) && !nodes[0].has_capacity_for(&pods(1_000)));
}

/// The first four bytes of a message: magic, version and kind.
fn header(kind: u8) -> Vec<u8> {
    vec![0x53, 0xb0, 0, kind]
}

/// A digest that names `count` incarnations.
fn digest(first: u64, count: u16) -> Vec<u8> {
    let mut bytes = Vec::new();
    count.serialize(&mut bytes);
    for generation in first..first + u64::from(count) {
        ChitchatId::new("a-pod-name-0", generation, addr(98)).serialize(&mut bytes);
        for number in [1u64, 0, 0] {
            number.serialize(&mut bytes);
        }
    }
    bytes
}

fn syn(digest: Vec<u8>) -> Vec<u8> {
    let mut bytes = [header(0), digest].concat();
    "test".serialize(&mut bytes);
    bytes
}

#[tokio::test(start_paused = true)]
async fn malformed_and_oversized_digests_are_counted_and_ignored() {
    let net = Arc::<Net>::default();
    let nodes = net.cluster(2).await;
    for junk in [
        Vec::new(),
        b"junk".to_vec(),
        header(0),
        [header(2), vec![9]].concat(),
        [header(2), vec![1, 4, 0]].concat(),
    ] {
        net.inject(1, junk);
    }
    sleep(Duration::from_secs(1)).await;
    assert_eq!(net.ignored(), 5);
    // 2,100 incarnations of 53 bytes exceed the size limit of a response.
    for part in 0..3 {
        net.inject(1, syn(digest(part * 700, 700)));
    }
    sleep(Duration::from_secs(20)).await;
    assert!(net.ignored() > 5);
    assert!(nodes[0].find(2).is_some_and(|member| member.alive) && nodes[0].incarnations() < 60_000 / 53);
    assert!(nodes[1].find(1).is_some_and(|member| member.alive));
}

/// A well-formed delta that makes chitchat panic, because its maximum version is below that of its own key.
fn poison(about: &ChitchatId) -> Vec<u8> {
    let mut ops = vec![0];
    about.serialize(&mut ops);
    0u64.serialize(&mut ops);
    0u64.serialize(&mut ops);
    ops.push(1);
    "k".serialize(&mut ops);
    "v".serialize(&mut ops);
    9u64.serialize(&mut ops);
    0u8.serialize(&mut ops);
    ops.push(2);
    1u64.serialize(&mut ops);
    let mut bytes = [header(2), vec![2]].concat();
    (ops.len() as u16).serialize(&mut bytes);
    [bytes, ops, vec![0]].concat()
}

#[tokio::test(start_paused = true)]
async fn gossip_starts_again_when_chitchat_panics() {
    let net = Arc::<Net>::default();
    let nodes = net.cluster(3).await;
    sleep(Duration::from_secs(30)).await;
    net.inject(1, poison(&ChitchatId::new("node-2", 1, addr(2))));
    until(|| nodes[0].handle().is_none()).await;
    until(|| nodes[0].handle().is_some()).await;
    let back = Instant::now();
    until(|| nodes[0].alive() == 2).await;
    nodes[0].publish_state(Facts::default(), true, addr(1));
    for node in &nodes[1..] {
        until(|| node.find(1).is_some_and(|member| member.alive && member.leaving)).await;
    }
    println!("alive to the others again after {:?}", back.elapsed());
    sleep(Duration::from_secs(30)).await;
    assert!(nodes[1].find(1).is_some_and(|member| member.alive));
    assert_eq!(nodes[0].view().unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_message_over_the_decompression_limit_is_ignored() {
    let net = Arc::<Net>::default();
    let _node = net.start(1, 1).await;
    net.inject(1, vec![0; 100 << 20]);
    until(|| net.ignored() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn entries_with_an_invalid_id_or_address_are_omitted() {
    let net = Arc::<Net>::default();
    let node = net.start(1, 1).await;
    let mut bytes = Vec::new();
    2u16.serialize(&mut bytes);
    for (name, port) in [("a b", 3), ("no-port", 0)] {
        ChitchatId::new(name, 1, addr(port)).serialize(&mut bytes);
        for number in [1u64, 0, 0] {
            number.serialize(&mut bytes);
        }
    }
    net.inject(1, syn(bytes));
    sleep(Duration::from_secs(1)).await;
    assert_eq!((node.view(), node.incarnations(), net.ignored()), (Some(vec![]), 3, 0));
}

#[tokio::test(start_paused = true)]
async fn dropping_the_task_stops_gossip() {
    let net = Arc::<Net>::default();
    let nodes = net.cluster(2).await;
    let gossip = Arc::downgrade(&nodes[0].0);
    drop(nodes);
    sleep(Duration::from_secs(1)).await;
    assert!(gossip.upgrade().is_none());
}

#[test]
fn goodbyes_match_the_released_bytes() {
    let mut recording = Recording::of("goodbye");
    recording.check_bytes("key", GOODBYES);
    recording.check_bytes("tag", goodbye_tag(&name(1), Incarnation(1_797_000_000_000_000)).to_be_bytes());
}
