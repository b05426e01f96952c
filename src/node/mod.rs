//! [`Node`], the handle to a running server: startup, readiness, liveness, drain and shutdown.
//!
//! Invariant: the lifecycle stage only advances, from running through leaving and draining to stopped.

mod actors;
mod advertise;
pub(crate) mod application;
pub(crate) mod builder;
pub mod config;
pub(crate) mod drain;
pub(crate) mod error;
pub(crate) mod files;
mod flush;
pub(crate) mod hosts;
mod rebalance;
#[cfg(feature = "status")]
pub(crate) mod request_limits;
mod stale;
mod start;
#[cfg(feature = "status")]
pub(crate) mod survey;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::actors::Actors;
pub use self::builder::NodeBuilder;
pub use self::drain::batches::ClientSlices;
use crate::base::event::{Events, RoomEvents};
use crate::base::ids::{Incarnation, NodeId};
use crate::base::tasks;
use crate::engine::Engine;
use crate::engine::forwarding::Forwarder;
use crate::engine::presence::room_watch::{self, RoomWatch};
use crate::gossip::actor::Stage;
use crate::gossip::chitchat::Gossip;
use crate::gossip::discovery::Discovery;
use crate::gossip::member::Member;
use crate::gossip::readiness::Readiness;
use crate::node::config::Config;
use crate::node::error::StartError;
use crate::peers::close::{CloseCode, ExitKind};
use crate::peers::link::LinkHost;
use crate::quic::endpoint::Endpoint;
use crate::quic::tls::ClusterName;

/// How long after startup a server holds back clients while it has found no other server.
const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a server that has found others holds back clients while bootstrap is incomplete.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of [`Node::stop`]. The port is usually released within a few milliseconds after the other servers learn of the shutdown.
const STOP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long [`Node::stop`] waits for the data of forwarded clients.
const TRUNK_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// A server in the cluster. Cheap to clone. It stops when the last clone is dropped.
///
/// Dropped without [`drain`](Self::drain) or [`stop`](Self::stop), it sends only one congestion window to each server, and retransmits
/// nothing.
#[derive(Clone)]
pub struct Node {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    engine: Arc<Engine>,
    config: Config,
    cluster: ClusterName,
    endpoint: Arc<Endpoint>,
    forwarder: Arc<Forwarder>,
    /// `None` for an emitter.
    pub(crate) gossip: Option<Arc<Gossip>>,
    pub(crate) actors: Actors,
    members: watch::Receiver<Arc<Vec<Member>>>,
    readiness: watch::Receiver<Readiness>,
    pub(crate) discovery: Arc<Discovery>,
    /// The token for `POST /emit` on the status endpoint. `None` disables that route.
    pub(crate) emit_token: Option<String>,
    /// The turn to convert a large command from an emit port.
    #[cfg(feature = "status")]
    pub(crate) large_commands: Arc<tokio::sync::Semaphore>,
    #[cfg(feature = "status")]
    pub(crate) request_limits: Arc<request_limits::RequestLimits>,
    pub(crate) application: Arc<application::Application>,
    #[cfg(feature = "status")]
    pub(crate) surveys: survey::Surveys,
    #[cfg(feature = "status")]
    platform: Arc<dyn crate::platform::Platform>,
    /// Whether this server has [drained](Node::drain). Locked during the drain.
    has_drained: Mutex<bool>,
    local: SocketAddr,
    stage: watch::Sender<Stage>,
    /// Each task of [`Node::run_until_stopped`] has a receiver.
    running_tasks: watch::Sender<()>,
    /// Whether one of these has panicked, such as the listener for Redis emitters.
    has_panicked_task: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Node {
    /// A builder with the defaults: the cluster `roomcast`, a random id, a free UDP port, and no seeds.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::new()
    }

    /// The name of this server.
    pub fn id(&self) -> &NodeId {
        &self.inner.engine.router.id
    }

    /// This server's incarnation, which identifies this lifetime of the process. It is raised if the cluster remembers a higher one from
    /// before the clock went back.
    pub fn incarnation(&self) -> Incarnation {
        self.inner.members.borrow()[0].incarnation
    }

    /// The name of the cluster.
    pub fn cluster(&self) -> &str {
        self.inner.cluster.as_str()
    }

    /// The UDP address that this server listens on.
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.local
    }

    /// The UDP address that other servers dial.
    pub fn advertise_addr(&self) -> SocketAddr {
        self.inner.members.borrow()[0].addr
    }

    /// Adds discovery addresses, replacing those from the previous call with the same `source`. Only for the npm package.
    #[doc(hidden)]
    pub fn look_at(&self, source: &str, addresses: Vec<SocketAddr>) {
        self.inner.discovery.add(source, addresses);
    }

    /// The settings.
    pub fn config(&self) -> &Config {
        &self.inner.config
    }

    /// The members of the cluster as this server sees them, this server first.
    pub fn members(&self) -> Vec<Member> {
        self.inner.members.borrow().as_ref().clone()
    }

    /// Subscribes to cluster events from now on: membership changes, links and lost messages.
    pub fn events(&self) -> Events {
        Events { receiver: self.engine().router.events.subscribe() }
    }

    /// Subscribes to this server's room events from now on, in all namespaces. For one namespace, use [`RoomEvents::only`].
    pub fn room_events(&self) -> RoomEvents {
        self.inner.engine.router.room_events.listen()
    }

    /// Watches all rooms in the cluster: reports when a room gets its first client anywhere, and when it loses its last one. The first
    /// events are a snapshot of the open rooms. This has a cost on every server, because each sends its room names to this one. Rooms
    /// beyond the first 4,000,000 are omitted. Must be called within a tokio runtime.
    pub fn watch_rooms(&self) -> RoomWatch {
        let (watch, watcher) = room_watch::watch(&self.inner.engine.rpc);
        self.run_until_stopped(watcher);
        watch
    }

    /// Readiness: whether clients may be routed to this server. It is not ready while it is leaving, while a newer process uses its id, or
    /// until it is linked to every server that the others know. If it finds no other server, it becomes ready after 10 s, or after 40 s in
    /// a pod that DNS does not list yet. If other servers may be running but do not respond, it becomes ready after 2 minutes, or 15
    /// minutes in a pod. New servers that reach only each other wait up to 30 s for silent hosts that DNS lists. It does not become ready
    /// if all other servers refuse it or cannot dial it.
    ///
    /// `/readyz` also waits until the application listens.
    pub fn is_ready(&self) -> bool {
        self.why_not_ready().is_none()
    }

    /// Why this server is not ready. `None` when it is.
    pub fn why_not_ready(&self) -> Option<String> {
        if *self.inner.stage.borrow() != Stage::Running {
            return Some("it leaves, or has stopped".to_owned());
        }
        if let Some(part) = self.ended() {
            return Some(format!(
                "its {part} has ended after an error, which is in the log: restart the process"
            ));
        }
        if let Some(conflict) = self.members().first().and_then(|own| own.conflict.clone()) {
            return Some(conflict.reason(self.id(), self.incarnation()));
        }
        match self.readiness() {
            Readiness::Ready => None,
            Readiness::Unanswered(reason) => Some(reason),
            Readiness::Looking => Some("it has not found the other servers yet".to_owned()),
            Readiness::Unlisted => Some(Readiness::why_unlisted(self.inner.discovery.hosting).to_owned()),
            Readiness::Bootstrap => Some("it is not linked to all the other servers yet".to_owned()),
            Readiness::Refused(reason) => Some(StartError::Refused(reason).to_string()),
        }
    }

    /// The name of a component that has terminated. While the server runs, that only happens after an error.
    fn ended(&self) -> Option<&'static str> {
        let has_lost_task = self.inner.tasks.iter().any(JoinHandle::is_finished)
            || self.inner.has_panicked_task.load(Ordering::Relaxed);
        self.inner.actors.ended().or_else(|| has_lost_task.then_some("background task"))
    }

    /// Why other servers may not receive this server's emits now. `None` if they do, which includes while it is leaving.
    pub(crate) fn why_cannot_emit(&self) -> Option<String> {
        self.why_not_ready().filter(|_| *self.inner.stage.borrow() != Stage::Leaving)
    }

    pub(crate) fn readiness(&self) -> Readiness {
        self.inner.readiness.borrow().clone()
    }

    /// Waits until [`is_ready`](Self::is_ready). Never returns if the server leaves first, or if its id stays taken. Cancel safe.
    pub async fn ready(&self) {
        self.until(|| self.is_ready()).await;
    }

    /// Waits for a condition that depends on the members, their links and readiness.
    pub(crate) async fn until(&self, holds: impl Fn() -> bool) {
        let mut events = self.inner.engine.router.events.subscribe();
        let (mut members, mut readiness) = (self.inner.members.clone(), self.inner.readiness.clone());
        while !holds() {
            tokio::select! {
                _ = events.recv() => {}
                Ok(()) = members.changed() => {}
                Ok(()) = readiness.changed() => {}
            }
        }
    }

    /// Waits for bootstrap to complete, because this server's clients would miss messages from unlinked servers. Times out after
    /// [`DISCOVERY_TIMEOUT`] if no other server is found, and after [`BOOTSTRAP_TIMEOUT`] if some servers are missing.
    ///
    /// # Errors
    /// [`StartError::Refused`].
    pub(crate) async fn bootstrap(&self) -> Result<(), StartError> {
        let age = Duration::from_millis(self.engine().router.clock.now_ms());
        await_bootstrap(self.inner.readiness.clone(), age).await;
        self.refused()
    }

    pub(crate) fn refused(&self) -> Result<(), StartError> {
        match self.readiness() {
            Readiness::Refused(reason) => Err(StartError::Refused(reason)),
            _ => Ok(()),
        }
    }

    /// Liveness check: pings this server's actors, and waits at most 5 s. The result does not depend on other servers.
    ///
    /// # Errors
    /// Names the component that has terminated or stalled.
    pub async fn check_live(&self) -> Result<(), String> {
        if *self.inner.stage.borrow() == Stage::Stopped {
            return Err("the server has stopped".to_owned());
        }
        self.check_event_loop().await?;
        if let Some(part) = self.ended() {
            return Err(format!("the {part} has ended"));
        }
        match self.inner.actors.stuck().await {
            Some(actor) => Err(format!("the {actor} actor does not answer")),
            None => Ok(()),
        }
    }

    /// Announces that this server is leaving. It stops being ready, other servers list it as leaving, and discovery stops. Its links stay
    /// up and everything works until [`drain`](Self::drain), so that you can close your clients first: see
    /// [`client_slices`](Self::client_slices).
    pub fn leave(&self) {
        if self.inner.enter(Stage::Leaving) {
            tracing::info!(node = %self.id(), "leaving the cluster");
            self.engine().keys.begin_closing();
            #[cfg(feature = "events")]
            self.engine().replay.on_leaving();
        }
    }

    /// Returns a schedule for draining your clients, according to [`Config::drain`]. They are closed in batches (slices), so that they do
    /// not all reconnect to the other servers at once. For axum servers, `roomcast::connections::Connections` does this.
    ///
    /// ```no_run
    /// # async fn doc(node: roomcast::Node, mut clients: Vec<tokio::net::TcpStream>) {
    /// let mut slices = node.client_slices(clients.len());
    /// while let Some(count) = slices.next().await {
    ///     clients.drain(..count);
    /// }
    /// # }
    /// ```
    pub fn client_slices(&self, clients: usize) -> ClientSlices {
        ClientSlices::new(&self.inner.config.drain, clients)
    }

    /// Stops the server immediately: closes the links and the socket. Queued messages are lost, so call [`drain`](Self::drain) first.
    /// Afterwards, another server can bind the port.
    ///
    /// Data that was already written to forwarded clients gets up to half a second, as the system would still send it to direct ones.
    pub async fn stop(&self) {
        let _ = timeout(TRUNK_FLUSH_TIMEOUT, self.forwarder().flushed()).await;
        self.inner.shut_down(ExitKind::Stopped);
        let released = async {
            self.inner.endpoint.closed().await;
            // They hold ports and files, and the process may exit next.
            self.inner.running_tasks.closed().await;
        };
        let _ = timeout(STOP_TIMEOUT, released).await;
    }

    /// Whether this server is leaving or has left.
    pub fn is_draining(&self) -> bool {
        *self.inner.stage.borrow() != Stage::Running
    }

    /// The sequence number of the last frame to each peer, as in [`Event::Gap`](crate::Event::Gap). Tests use it to identify the messages
    /// in a gap.
    #[doc(hidden)]
    pub fn last_frames(&self) -> Vec<(NodeId, Incarnation, u64)> {
        let peers = self.inner.engine.router.peers();
        peers.iter().map(|peer| (peer.id.clone(), peer.incarnation, peer.last().0)).collect()
    }

    pub(crate) fn forwarder(&self) -> &Arc<Forwarder> {
        &self.inner.forwarder
    }

    #[cfg(feature = "status")]
    pub(crate) fn watch_stage(&self) -> watch::Receiver<Stage> {
        self.inner.stage.subscribe()
    }

    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.inner.engine
    }

    /// Returns a weak handle: a function that yields a clone as long as another clone exists. It does not keep the server running.
    pub(crate) fn downgrade(&self) -> impl Fn() -> Option<Self> + Send + Sync + 'static + use<> {
        let inner = Arc::downgrade(&self.inner);
        move || inner.upgrade().map(|inner| Self { inner })
    }

    /// Runs a task until the server stops. The task must not keep the server running.
    pub(crate) fn run_until_stopped(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut stage = self.inner.stage.subscribe();
        let running = self.inner.running_tasks.subscribe();
        let has_panicked = Arc::clone(&self.inner.has_panicked_task);
        tasks::spawn(async move {
            let _running = (running, tasks::PanicFlag(has_panicked));
            tokio::select! {
                () = task => {}
                _ = stage.wait_for(|stage| *stage == Stage::Stopped) => {}
            }
        });
    }

    pub(crate) fn certificate_expires_unix_ms(&self) -> u64 {
        let since = self.inner.endpoint.not_after().duration_since(UNIX_EPOCH).unwrap_or_default();
        since.as_secs() * 1000
    }
}

/// The wait of [`Node::bootstrap`], for a server of this age.
async fn await_bootstrap(mut readiness: watch::Receiver<Readiness>, age: Duration) {
    let found = readiness
        .wait_for(|now| !matches!(now, Readiness::Looking | Readiness::Unlisted | Readiness::Refused(_)));
    if timeout(DISCOVERY_TIMEOUT.saturating_sub(age), found).await.is_ok() {
        let _ = timeout(BOOTSTRAP_TIMEOUT, readiness.wait_for(|now| *now != Readiness::Bootstrap)).await;
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("id", self.id()).field("incarnation", &self.incarnation()).finish()
    }
}

impl Inner {
    /// Advances to `stage`. Returns whether the server was in an earlier stage.
    fn enter(&self, stage: Stage) -> bool {
        self.stage.send_if_modified(|now| {
            let before = *now;
            *now = before.max(stage);
            before < stage
        })
    }

    /// Call it before the links close.
    fn note_departure(&self) {
        let has_others = || !self.engine.router.peers().is_empty() || !self.discovery.seeds().is_empty();
        self.engine.has_left_others.get_or_init(has_others);
        if let Some(retention) = &self.engine.router.retention {
            retention.begin_stop();
        }
    }

    /// `end` is what the other servers are told, unless this one has drained.
    pub(crate) fn shut_down(&self, end: ExitKind) {
        if !self.enter(Stage::Stopped) {
            return;
        }
        self.note_departure();
        for task in &self.tasks {
            task.abort();
        }
        self.engine.keys.stop();
        self.forwarder.stop();
        let has_drained = self.has_drained.try_lock().is_ok_and(|drained| *drained);
        let end = if has_drained { ExitKind::Drained } else { end };
        let goodbye = end.goodbye(self.engine.is_idle());
        self.endpoint.quinn().close(quinn::VarInt::from_u32(CloseCode::Left as u32), goodbye.as_bytes());
        self.actors.stop();
        self.engine.flushes.on_stopped();
        self.engine.router.room_events.stop();
        self.engine.end_calls();
        self.engine.rpc.server_events.stop();
        for peer in self.engine.router.peers() {
            // After `drain`, only shutdown messages are queued. They do not count as lost.
            self.engine.close_peer(&peer, has_drained);
        }
        if let Some(retention) = &self.engine.router.retention {
            retention.close(&self.engine.router);
        }
        self.engine.router.log_lost(u64::MAX, |_| None);
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shut_down(if std::thread::panicking() { ExitKind::Failed } else { ExitKind::Stopped });
        // When `main` returns or panics, the runtime ends next, before its tasks have sent the goodbye.
        self.endpoint.transmit_now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::discovery::Resolver;
    use crate::quic::fake_network::addr;
    use crate::quic::tls::ClusterSecret;
    use crate::tests::reserve_ports;
    use crate::tests::simulation::{server, server_since, simulate};

    #[test]
    fn a_server_is_not_live_after_the_end_of_a_listener_or_of_a_peer_actor() {
        simulate(async |network, []| {
            let a = server(&network, 1).start().await.unwrap();
            let b = server(&network, 2).seeds([a.local_addr()]).start().await.unwrap();
            b.ready().await;
            a.run_until_stopped(async {});
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!((a.check_live().await, b.check_live().await), (Ok(()), Ok(())));
            a.run_until_stopped(async { panic!("a fault in a listener") });
            b.inner.actors.membership.send(crate::peers::actor::Panic).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(a.check_live().await.unwrap_err(), "the background task has ended");
            assert_eq!(b.check_live().await.unwrap_err(), "the actor of a peer has ended");
        });
    }

    #[tokio::test]
    async fn a_stop_waits_until_its_tasks_have_released_what_they_hold() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        // Nothing drives this runtime, like a thread that gets no CPU.
        let starved = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let context = starved.enter();
        node.run_until_stopped(std::future::pending());
        drop(context);
        let has_stopped = tokio::select! {
            biased;
            () = tokio::time::sleep(STOP_TIMEOUT / 5) => false,
            () = node.stop() => true,
        };
        starved.shutdown_background();
        assert!(!has_stopped);
        timeout(Duration::from_secs(60), node.inner.running_tasks.closed()).await.unwrap();
    }

    #[tokio::test]
    async fn a_server_without_one_of_its_actors_is_not_ready_and_can_leave() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        node.ready().await;
        node.inner.actors.end_registry().await;
        while node.is_ready() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(node.why_not_ready().unwrap().contains("room registry has ended"));
        assert!(node.check_live().await.is_err());
        // Both return, although the actor does not respond.
        node.drain().await;
        node.stop().await;
    }

    #[test]
    fn a_server_that_accepts_no_links_any_more_is_not_alive() {
        simulate(async |_, [node]| {
            node.check_live().await.unwrap();
            // Simulates a UDP socket error.
            node.inner.endpoint.quinn().close(0_u32.into(), b"");
            while node.is_ready() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            assert_eq!(node.check_live().await, Err("the background task has ended".to_owned()));
        });
    }

    /// Resolves as `localhost` may: to this server's address, and to one that it does not listen on.
    struct Both;

    #[async_trait::async_trait]
    impl Resolver for Both {
        async fn resolve(&self, _: &str, port: u16) -> std::io::Result<Vec<SocketAddr>> {
            Ok(vec![
                (std::net::Ipv6Addr::LOCALHOST, port).into(),
                (std::net::Ipv4Addr::LOCALHOST, port).into(),
            ])
        }
    }

    #[tokio::test]
    #[ignore = "real time"]
    async fn a_server_that_finds_only_itself_does_not_wait_for_others() {
        let free = SocketAddr::from(([0, 0, 0, 0], reserve_ports()));
        let builder = Node::builder().listen(free).secret(ClusterSecret::generate().unwrap());
        let seed = format!("localhost:{}", free.port());
        let node = builder.seeds([seed]).resolver(Arc::new(Both)).start().await.unwrap();
        node.ready().await;
        assert!(node.engine().router.clock.now_ms() < 10_000, "that is how long it would wait for others");
        let dials = node.engine().router.counters.dials_failed.load(Ordering::Relaxed);
        assert!(dials <= 1, "{dials} dials: IPv6 is not dialled");
    }

    /// One environment file was copied to both machines.
    #[test]
    fn servers_with_the_same_advertised_address_find_each_other() {
        simulate(async |network, []| {
            let builder = |host| server(&network, host);
            for [first, second] in [[1, 2], [4, 3]] {
                let first = builder(first).start().await.unwrap();
                let addr = first.advertise_addr();
                let second = builder(second).advertise(addr.to_string()).seeds([addr]).start().await.unwrap();
                for node in [&first, &second] {
                    while node.members().iter().filter(|member| member.linked).count() < 2 {
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                }
            }
        });
    }

    /// Like worker processes on one machine, each of which binds a free port.
    #[tokio::test]
    #[ignore = "real time"]
    async fn servers_with_the_same_settings_share_a_range_of_ports() {
        let free = reserve_ports();
        let (ports, secret) = (format!("127.0.0.1:{free}-{}", free + 20), ClusterSecret::generate().unwrap());
        let start = || Node::builder().listen(&ports).seeds([&ports]).secret(secret.clone()).start();
        let nodes = [start().await.unwrap(), start().await.unwrap(), start().await.unwrap()];
        for node in &nodes {
            while node.members().iter().filter(|member| member.linked).count() < nodes.len() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        // Servers and emitters outside the range find a server in it that starts later.
        let later = free + 30;
        let ports = format!("127.0.0.1:{later}-{}", later + 20);
        let elsewhere = Node::builder()
            .listen("127.0.0.1:0")
            .seeds([&ports])
            .secret(secret.clone())
            .start()
            .await
            .unwrap();
        let emitter = Node::builder().seeds([&ports]).secret(secret.clone()).connect();
        let server = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            Node::builder().listen(&ports).seeds([&ports]).secret(secret.clone()).start().await.unwrap()
        };
        let (emitter, _server) = tokio::join!(emitter, server);
        emitter.unwrap();
        while !elsewhere.members().iter().any(|member| member.linked && member.id != *elsewhere.id()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        for wrong in ["127.0.0.1:10-9", "127.0.0.1:1000-1100", "127.0.0.1:1-x"] {
            let error = Node::builder().listen(wrong).start().await.unwrap_err().to_string();
            assert!(error.contains("up to 64 ports, like 0.0.0.0:7946-7953"), "{error}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "real time"]
    async fn the_port_of_a_server_that_has_stopped_is_free() {
        let secret = ClusterSecret::generate().unwrap();
        let other = Node::builder().listen("127.0.0.1:0").secret(secret.clone()).start().await.unwrap();
        let _streams = other.forwarder().listen();
        let listen = SocketAddr::from(([127, 0, 0, 1], reserve_ports()));
        for _ in 0..20 {
            let builder = Node::builder().listen(listen).secret(secret.clone());
            let node = builder.seeds([other.local_addr()]).start().await.unwrap();
            node.ready().await;
            node.forwarder().open(other.forwarder().owner(), Default::default()).await.unwrap();
            let start = tokio::time::Instant::now();
            node.stop().await;
            let bound = std::net::UdpSocket::bind(listen);
            assert!(bound.is_ok(), "{bound:?} after a stop of {:?}", start.elapsed());
        }
    }

    /// Otherwise a machine whose clock went back would be locked out for minutes, and two processes would displace each other in turns.
    #[test]
    fn of_two_processes_with_one_id_the_last_one_wins_whatever_its_clock_says() {
        simulate(async |network, []| {
            let start = async |clock_us, host, seeds: &[SocketAddr]| {
                server_since(&network, host, Incarnation(clock_us))
                    .id("same")
                    .seeds(seeds)
                    .start()
                    .await
                    .unwrap()
            };
            let hub = server(&network, 1).seeds([addr(3)]).start().await.unwrap();
            let seeds = [hub.local_addr()];
            let mut last = start(4_000_000_000, 2, &seeds).await;
            last.until(|| last.members().len() == 2 && last.is_ready()).await;
            // The second one has no seeds, and is dialled.
            for (clock_us, host, seeds) in [(2_000_000_000, 3, &[][..]), (1_000_000_000, 4, &seeds)] {
                let next = start(clock_us, host, seeds).await;
                last.until(|| last.members()[0].conflict.is_some()).await;
                next.until(|| next.members().len() == 2 && next.is_ready()).await;
                assert!(next.incarnation() > last.incarnation());
                let before = std::mem::replace(&mut last, next);
                // It keeps trying.
                let (refused, dials) = (&before.engine().router.counters.dials_failed, 3);
                let end = refused.load(Ordering::Relaxed) + dials;
                while refused.load(Ordering::Relaxed) < end {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                assert!(last.is_ready() && !before.is_ready());
                before.stop().await;
            }
        });
    }

    #[test]
    fn a_refused_server_reports_the_reason() {
        simulate(async |network, []| {
            let start = async |host, secret: &str, seeds: Vec<String>| {
                let secret = ClusterSecret::parse(&secret.repeat(32)).unwrap();
                server(&network, host).seeds(seeds).secret(secret).start().await.unwrap()
            };
            let first = start(1, "5f", vec![]).await;
            let seed = first.advertise_addr().to_string();
            let stranger = start(2, "a7", vec![seed.clone()]).await;
            while stranger.refused().is_ok() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let error = stranger.bootstrap().await.unwrap_err().to_string();
            assert!(error.contains("another cluster secret"), "{error}");
            assert_eq!(stranger.why_not_ready(), Some(error));

            // One of its seeds is enough.
            let member = start(3, "5f", vec![stranger.advertise_addr().to_string(), seed]).await;
            member.ready().await;
            member.bootstrap().await.unwrap();
            assert!(member.is_ready());
        });
    }
}
