//! Spreads cluster membership by gossip, using the chitchat crate and its phi accrual failure detector. Gossip messages travel over the
//! peer links, never over a separate socket.

pub(crate) mod transport;

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, Heartbeat, spawn_chitchat,
};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use self::transport::{LinkTransport, MAX_COUNT};
use crate::base::ids::{Incarnation, InstanceId, NodeId};
use crate::gossip::discovery::can_be_dialled;
use crate::gossip::member::Facts;
use crate::gossip::table::GossipEntry;
use crate::peers::handshake::ServerIdentity;

/// The chitchat key that holds a server's [`Facts`] and whether it is leaving. Short, because it is sent to every server.
const KEY: &str = "f";
/// The chitchat key that holds a server's new address. chitchat itself keeps a server's initial address.
const MOVED: &str = "a";
/// The chitchat key that lists the incarnations whose goodbye a server has recently received.
const GOODBYES: &str = "g";
/// The maximum length of that list; older goodbyes are omitted. With full lists, the state of 900 servers still fits into one message.
const MAX_GOODBYES: usize = 12;
/// The delay before restarting chitchat after it has terminated unexpectedly.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// How often servers gossip, and how long they remember dead ones.
#[derive(Clone, Debug)]
pub struct GossipConfig {
    /// How often a server gossips, each time with up to three others. The minimum is 10 ms. The failure detector considers a server dead
    /// after about five intervals of silence. Cost per interval: three messages out and three in, each with 40 bytes plus the name for
    /// every server. Default is 1 s.
    pub interval: Duration,
    /// How long a dead incarnation is remembered. It is part of every gossip message for half of this time, so servers that restart
    /// often make the messages larger. Default is 120 s.
    pub dead_node_grace: Duration,
}

impl Default for GossipConfig {
    fn default() -> Self {
        Self { interval: Duration::from_secs(1), dead_node_grace: Duration::from_secs(120) }
    }
}

/// Sends gossip messages over the links.
pub(crate) trait GossipSender: Send + Sync + 'static {
    /// Sends a message to the server at `to`, without blocking. A message that the link rejects is dropped and counted: gossip resends its
    /// state anyway.
    fn send(&self, to: SocketAddr, message: Bytes);

    /// Counts an incoming message that was ignored.
    fn ignored(&self);
}

/// Gossip messages from the links, each with the address of its sender.
pub(crate) type Incoming = mpsc::Receiver<(SocketAddr, Bytes)>;

/// One server's gossip instance.
pub(crate) struct Gossip {
    sender: Box<dyn GossipSender>,
    incoming: tokio::sync::Mutex<Incoming>,
    /// Empty while chitchat is not running.
    chitchat: Mutex<Weak<ChitchatHandle>>,
    /// How many incarnations each message lists, this one included.
    incarnations: AtomicUsize,
    /// See [`set_stable`](Self::set_stable).
    is_stable: AtomicBool,
    /// Servers whose address has changed: the address that chitchat knows, and the current one. Several may share an initial address, for
    /// example if they started before the network was up.
    moved: Mutex<Vec<(SocketAddr, SocketAddr)>>,
}

impl Gossip {
    pub(crate) fn new(sender: Box<dyn GossipSender>, incoming: Incoming) -> Arc<Self> {
        Arc::new(Self {
            sender,
            incoming: tokio::sync::Mutex::new(incoming),
            chitchat: Mutex::default(),
            incarnations: AtomicUsize::new(0),
            is_stable: AtomicBool::new(false),
            moved: Mutex::default(),
        })
    }

    /// Runs gossip for the server that `identity` identifies, until the future is dropped. Sends nothing until [`contact`](Self::contact) is
    /// called or a message arrives.
    ///
    /// A server that holds the cluster secret can make chitchat panic. chitchat is then restarted, and takes about a second to see that the
    /// other servers are alive. Members with a working link stay live meanwhile.
    pub(crate) async fn run(self: Arc<Self>, config: GossipConfig, identity: ServerIdentity) {
        let mut before = None;
        loop {
            let ended = self.run_once(&config, &identity, &mut before).await;
            let error = ended.err().map_or_else(|| "it stopped".to_owned(), |error| error.to_string());
            tracing::error!(node = %identity.id, error, "gossip terminated unexpectedly: restarting it");
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }

    /// Runs chitchat until it terminates. `before` holds the heartbeat and version that the previous chitchat instance reached.
    async fn run_once(
        self: &Arc<Self>,
        config: &GossipConfig,
        identity: &ServerIdentity,
        before: &mut Option<(Heartbeat, u64)>,
    ) -> anyhow::Result<()> {
        let interval = config.interval.max(Duration::from_millis(10));
        let config = ChitchatConfig {
            chitchat_id: ChitchatId::new(identity.id.as_str(), identity.incarnation.0, identity.advertise),
            cluster_id: identity.cluster.to_string(),
            gossip_interval: interval,
            listen_addr: identity.advertise,
            // `Discovery` finds the seeds: chitchat would look names up once a minute, and does not know which dials failed.
            seed_nodes: Vec::new(),
            failure_detector_config: FailureDetectorConfig {
                phi_threshold: 4.5,
                initial_interval: interval.mul_f64(0.6),
                dead_node_grace_period: config.dead_node_grace,
                // Costs 8 bytes for each sample and incarnation.
                sampling_window_size: 200,
                ..FailureDetectorConfig::default()
            },
            marked_for_deletion_grace_period: config.dead_node_grace,
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let handle = spawn_chitchat(config, Vec::new(), &LinkTransport(Arc::clone(self))).await?;
        if let Some((heartbeat, version)) = *before {
            // Both continue from their last values, because other servers ignore smaller ones.
            let mut chitchat = handle.chitchat().lock_owned().await;
            chitchat.self_node_state().try_set_heartbeat(heartbeat);
            chitchat.self_node_state().set_max_version(version);
        }
        // chitchat stops when this handle is dropped.
        let handle = Arc::new(handle);
        *self.chitchat.lock() = Arc::downgrade(&handle);
        let ended = handle.termination_watcher().await;
        let mut chitchat = handle.chitchat().lock_owned().await;
        let state = chitchat.self_node_state();
        *before = Some((state.heartbeat(), state.max_version().min(MAX_COUNT)));
        ended
    }

    /// Every incarnation that gossip knows, alive or not, except this one. Omits incarnations with an invalid name or address, and those
    /// dead for more than half of [`GossipConfig::dead_node_grace`]. `None` while chitchat is busy or restarting.
    pub(crate) fn view(&self) -> Option<Vec<GossipEntry>> {
        let chitchat = self.handle()?.chitchat().try_lock_owned().ok()?;
        let live: HashSet<&ChitchatId> = chitchat.live_nodes().collect();
        let doomed: HashSet<&ChitchatId> = chitchat.scheduled_for_deletion_nodes().collect();
        let listed = chitchat.node_states().iter().filter(|(incarnation, _)| !doomed.contains(incarnation));
        self.incarnations.store(listed.clone().count(), Ordering::Relaxed);
        let others = listed.filter(|(incarnation, _)| *incarnation != chitchat.self_chitchat_id());
        let lists = others.clone().filter_map(|(_, state)| state.get(GOODBYES));
        let tags = lists.flat_map(|list| list.split(' ').take(MAX_GOODBYES));
        let goodbyes: HashSet<u32> = tags.filter_map(|tag| u32::from_str_radix(tag, 16).ok()).collect();
        let mut all_moved = self.moved.lock();
        all_moved.clear();
        let line = |(incarnation, state): (&ChitchatId, &chitchat::NodeState)| {
            let mut fields = state.get(KEY).unwrap_or_default().split(' ');
            let mut number = || fields.next().and_then(|number| number.parse().ok()).unwrap_or(0);
            let moved = state.get(MOVED).and_then(|addr| addr.parse().ok());
            all_moved.extend(moved.map(|addr| (incarnation.gossip_advertise_addr, addr)));
            let id = NodeId::new(&incarnation.node_id).ok()?;
            Some(GossipEntry {
                has_left: goodbyes.contains(&goodbye_tag(&id, Incarnation(incarnation.generation_id))),
                id,
                incarnation: Incarnation(incarnation.generation_id),
                addr: moved.or(Some(incarnation.gossip_advertise_addr)).filter(can_be_dialled)?,
                has_moved: moved.is_some(),
                alive: live.contains(incarnation),
                heartbeat: state.heartbeat().into(),
                facts: Facts { clients: number(), rooms: number() },
                leaving: fields.next().is_some(),
            })
        };
        Some(others.filter_map(line).collect())
    }

    /// Sends gossip to an address now.
    pub(crate) fn contact(&self, addr: SocketAddr) {
        self.set_stable(false);
        if let Some(chitchat) = self.handle() {
            // Fails only while chitchat restarts.
            let _ = chitchat.gossip(addr);
        }
    }

    /// Publishes this server's statistics and address, and whether it is leaving. Does nothing while chitchat is busy or restarting.
    pub(crate) fn publish_state(&self, facts: Facts, is_leaving: bool, addr: SocketAddr) {
        let Some(chitchat) = self.handle() else { return };
        let Ok(mut chitchat) = chitchat.chitchat().try_lock_owned() else { return };
        let text = format!("{} {}{}", facts.clients, facts.rooms, if is_leaving { " leaving" } else { "" });
        let has_moved = chitchat.self_chitchat_id().gossip_advertise_addr != addr;
        let state = chitchat.self_node_state();
        for (key, text, is_needed) in [(KEY, text, true), (MOVED, addr.to_string(), has_moved)] {
            // A faulty server may have raised the version of this server's state, and `set` would overflow.
            if state.max_version() <= MAX_COUNT
                && state.get(key).map_or(is_needed, |published| published != text)
            {
                state.set(key, text);
            }
        }
    }

    /// Publishes the incarnations that have just left, given newest first. Does nothing while chitchat is busy or restarting.
    pub(crate) fn publish_goodbyes(&self, goodbyes: &[(&NodeId, Incarnation)]) {
        let Some(chitchat) = self.handle() else { return };
        let Ok(mut chitchat) = chitchat.chitchat().try_lock_owned() else { return };
        let tags = goodbyes.iter().map(|(id, incarnation)| format!("{:08x}", goodbye_tag(id, *incarnation)));
        let text = tags.take(MAX_GOODBYES).collect::<Vec<_>>().join(" ");
        let state = chitchat.self_node_state();
        if state.max_version() <= MAX_COUNT && state.get(GOODBYES).unwrap_or_default() != text {
            state.set(GOODBYES, text);
        }
    }

    /// Sets whether the cluster is stable: all members have links, and none has changed for a while. Gossip then carries no updates, so
    /// this server gossips less often.
    pub(crate) fn set_stable(&self, is_stable: bool) {
        self.is_stable.store(is_stable, Ordering::Relaxed);
    }

    /// How many incarnations each gossip message lists, this one included.
    pub(crate) fn incarnations(&self) -> usize {
        self.incarnations.load(Ordering::Relaxed)
    }

    fn handle(&self) -> Option<Arc<ChitchatHandle>> {
        self.chitchat.lock().upgrade()
    }
}

/// Identifies an incarnation in [`GOODBYES`].
fn goodbye_tag(id: &NodeId, incarnation: Incarnation) -> u32 {
    let InstanceId([tag @ .., _, _]) = InstanceId::new(id, incarnation);
    u32::from_be_bytes(tag)
}

#[cfg(test)]
mod tests;
