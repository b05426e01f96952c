//! The status of a server as data.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use crate::base::event::{DropReason, MemberState};
use crate::engine::Engine;
use crate::engine::router::Router;
use crate::engine::router::counters::{Counters, REPLAY_VERDICTS};
use crate::gossip::actor::own_facts;
use crate::gossip::discovery::Seed;
use crate::gossip::member::Member;
use crate::node::Node;
use crate::peers::peer::{LinkState, Peer, counters};
use crate::quic::wire::Kind;

/// The status of a server, and the cluster as that server sees it. This is the answer to `GET /status`.
///
/// Each time is in the unit that its name ends with. Fields may be added at any time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The name of the cluster.
    pub cluster: String,
    /// The name of this server.
    pub node: String,
    /// The version of roomcast.
    pub version: String,
    /// When this server started, in milliseconds since the Unix epoch.
    pub started_unix_ms: u64,
    /// When the certificate of this server expires. It is renewed long before.
    pub certificate_expires_unix_ms: u64,
    /// Why no clients should be sent to this server. `None` when it is ready.
    pub why_not_ready: Option<String>,
    /// Whether this server is leaving the cluster, or has left it.
    pub draining: bool,
    /// Whether a newer process uses the name of this server, so that the cluster accepts only that one.
    pub conflict: bool,
    /// The servers of the cluster, this one included, ordered by name.
    pub members: Vec<MemberReport>,
    /// What this server keeps for each other server, ordered by name.
    pub links: Vec<LinkReport>,
    /// The emitters that are linked to this server.
    pub emitters: u64,
    /// The state of each seed.
    pub seeds: Vec<SeedReport>,
    /// The memory of messages for other servers.
    pub memory: MemoryReport,
    /// Requests of this server that wait for answers.
    pub requests_asked: u64,
    /// Requests of other servers that this one is answering.
    pub requests_answering: u64,
    /// How many incarnations of servers each gossip message lists. Gossip fails at about 600.
    pub gossip_nodes: u64,
    /// Counts since the start: `links_up`, `links_down`, `lost_sent` and `lost_received` (frames), and `NAME` for each metric
    /// `roomcast_NAME_total` without labels.
    pub counters: BTreeMap<String, u64>,
    /// Changes of members since the start: `joined`, `restarted`, `left`, and the states that members changed to.
    pub member_changes: BTreeMap<String, u64>,
}

/// A server of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberReport {
    /// The name of the server.
    pub id: String,
    /// Which run of the server this is. A restart under the same name has a higher number.
    pub incarnation: u64,
    /// The UDP address at which other servers dial it.
    pub address: String,
    /// `live`, `suspect`, `unreachable`, `leaving` or `dead`; see [`MemberState`](crate::MemberState).
    pub state: String,
    /// How long the server has been in this state.
    pub since_ms_ago: u64,
    /// The clients of the server. Other servers update this number and the next one every few seconds.
    pub clients: u64,
    /// The rooms that have clients on the server.
    pub rooms: u64,
}

/// The link to another server, and what is queued for that server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LinkReport {
    /// The name of the other server.
    pub peer: String,
    /// Which run of the other server this is. All counts start again from 0 with a new run.
    pub incarnation: u64,
    /// The version of roomcast on the other server. `None` before the first link.
    #[serde(default)]
    pub version: Option<String>,
    /// `down`, `syncing` (its rooms are not known yet, so it gets every broadcast) or `up`.
    pub state: String,
    /// The smoothed round trip time. `None` without a link.
    pub round_trip_us: Option<u64>,
    /// How long the link has been up. `None` without a link.
    pub uptime_ms: Option<u64>,
    /// How many links to this run there have been.
    pub links: u64,
    /// The rooms of the other server that are known here, plus one for each of its namespaces and Socket.IO servers.
    pub rooms: u64,
    /// Frames that are not sent or not acknowledged yet.
    pub queue_frames: u64,
    /// The bytes of these frames.
    pub queue_bytes: u64,
    /// The age of the oldest of these frames.
    pub queue_age_ms: u64,
    /// Frames for the other server by type, for example `broadcast`, counted when they are queued.
    pub sent: BTreeMap<String, Traffic>,
    /// New frames from the other server by type.
    pub received: BTreeMap<String, Traffic>,
    /// Volatile messages that were handed to the link.
    pub volatile_sent: u64,
    /// Volatile messages from the other server.
    pub volatile_received: u64,
    /// Frames that came a second time after a broken link, and were ignored.
    pub duplicates: u64,
    /// How often messages of the other server stopped waiting for older ones to a room that a client had just joined. The client may have
    /// got them out of order.
    #[serde(default)]
    pub unordered: u64,
    /// Frames for the other server that were lost.
    pub lost_sent: u64,
    /// Frames from the other server that were lost.
    pub lost_received: u64,
    /// Messages that were not queued, by reason: `too_large`, `not_writable` (volatile messages) or `peer_gone`.
    pub drops: BTreeMap<String, u64>,
}

/// Frames of one type.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Traffic {
    /// How many frames.
    pub frames: u64,
    /// The bytes of these frames.
    pub bytes: u64,
}

/// The state of a seed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SeedReport {
    /// The seed as it was configured.
    pub source: String,
    /// Why the last lookup failed. `None` if it succeeded.
    pub last_error: Option<String>,
    /// The addresses that the last successful lookup gave.
    pub addresses: Vec<String>,
}

/// The memory of messages for other servers, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemoryReport {
    /// The memory of all these messages, each counted once.
    pub used: u64,
    /// The upper limit of `used`: [`Config::memory_bytes`](crate::Config::memory_bytes).
    pub limit: u64,
    /// The part that is kept for clients whose join is still on its way.
    pub recent: u64,
    /// The memory of messages for clients that come back: [`Config::missed`](crate::Config). It does not count for `used`.
    #[serde(default)]
    pub missed: u64,
    /// The memory of messages that wait for slow clients. It does not count for `used`.
    #[serde(default)]
    pub clients: u64,
    /// The upper limit of `clients`: [`Config::client_memory_bytes`](crate::Config::client_memory_bytes).
    #[serde(default)]
    pub clients_limit: u64,
}

/// A counter: its name in the report, its help text in the metric `roomcast_NAME_total`, and its value.
type Counter = (&'static str, &'static str, fn(&Counters) -> u64);

#[rustfmt::skip]
pub(super) const COUNTERS: &[Counter] = &[
    ("emits", "Broadcasts of this server", |c| get(&c.ordinary) + get(&c.volatile)),
    ("delivered", "Messages of other servers that were delivered to clients here", |c| get(&c.delivered)),
    ("client_drops", "Messages that clients here did not get, because their buffers were full or Node.js was too slow", |c| get(&c.client_drops)),
    ("stuck_clients", "Connections that were closed because the client did not read what was sent to it", |c| get(&c.stuck_clients)),
    ("slow_clients", "Clients that were disconnected because the backlog of all clients exceeded its limit", |c| get(&c.slow_clients)),
    ("redis_orders", "Messages of emitters for Redis that were passed to the cluster", |c| get(&c.orders)),
    ("redis_orders_refused", "Messages of emitters for Redis that no client got, because they could not be read, were too large, or a server was not ready", |c| get(&c.orders_refused)),
    ("redis_overflows", "Connections that found the port for Redis emitters full: one without the token was closed, or the new one was refused", |c| get(&c.redis_overflows)),
    ("detours", "Requests of clients that were passed on to the server that has their session; a WebSocket counts once", |c| get(&c.detours)),
    ("detours_failed", "Requests of clients that could not be passed on, because their server is gone or the limit is reached", |c| get(&c.detours_failed)),
    ("no_namespace", "Messages of other servers for a namespace that this server does not have", |c| get(&c.no_namespace)),
    ("drops", "Messages that clients of other servers did not get, because they were too large for these servers", |c| get(&c.drops)),
    ("requests_timed_out", "Requests that some server did not answer in time", |c| get(&c.requests_timed_out)),
    ("requests_rejected", "Requests of other servers that were rejected because of the limit", |c| get(&c.requests_rejected)),
    ("watches_refused", "Rooms that could not be watched for their clients, because too many are watched", |c| get(&c.watches_refused)),
    ("clients_left_out", "Clients that were left out of the list of a watched room, because it was full", |c| get(&c.clients_left_out)),
    ("replay_malformed", "Clients whose handshake had a malformed `roomcast` field", |c| get(&c.replay_malformed)),
    ("dials_failed", "Dials that did not end in a link", |c| get(&c.dials_failed)),
    ("connections_rejected", "Incoming connections that were rejected", |c| get(&c.rejected)),
    ("violations", "Links that ended because the other side broke the protocol", |c| get(&c.violations)),
    ("gossip_drops", "Gossip messages that were dropped because too many were waiting", |c| get(&c.gossip_drops)),
    ("survey_drops", "Messages for `/cluster` that were dropped at a limit, or could not be read or sent", |c| get(&c.survey_drops)),
];

impl Report {
    /// The current status of `node`. Its parts are read one after the other, so the numbers may not fit together exactly.
    pub fn collect(node: &Node) -> Self {
        let router = &*node.engine().router;
        let (members, counters) = (node.members(), &router.counters);
        let (asked, answering) = node.engine().rpc.counts();
        let named = COUNTERS.iter().map(|(name, _, value)| (*name, value(counters)));
        let by_label = [
            ("links_up", get(&counters.links_up)),
            ("links_down", get(&counters.links_down)),
            ("lost_sent", get(&counters.lost[0])),
            ("lost_received", get(&counters.lost[1])),
        ];
        let replays = REPLAY_VERDICTS
            .map(|verdict| format!("replays_{verdict}"))
            .into_iter()
            .zip(counters.replays.iter().map(get));
        let changes =
            MemberState::ALL.map(MemberState::name).into_iter().chain(["joined", "restarted", "left"]);
        Self {
            cluster: node.cluster().to_owned(),
            node: router.id.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            // An incarnation is the time of the start in microseconds.
            started_unix_ms: router.incarnation.0 / 1000,
            certificate_expires_unix_ms: node.certificate_expires_unix_ms(),
            why_not_ready: node.why_not_ready(),
            draining: node.is_draining(),
            conflict: members.iter().any(|member| member.conflict.is_some()),
            members: member_reports(&members, node.engine()),
            links: link_reports(router),
            emitters: get(&counters.emitters),
            seeds: node.inner.discovery.seeds().into_iter().map(SeedReport::new).collect(),
            memory: MemoryReport {
                used: router.budget.used() as u64,
                limit: router.budget.limit as u64,
                recent: router.rooms.routes.recent_bytes() as u64,
                #[cfg(feature = "events")]
                missed: node.engine().replay.bytes() as u64,
                #[cfg(not(feature = "events"))]
                missed: 0,
                clients: node.engine().backlogs.bytes.load(Ordering::Relaxed) as u64,
                clients_limit: node.config().client_memory_bytes as u64,
            },
            requests_asked: asked as u64,
            requests_answering: answering as u64,
            gossip_nodes: node.inner.gossip.as_ref().map_or(0, |gossip| gossip.incarnations()) as u64,
            counters: named
                .chain(by_label)
                .map(|(name, count)| (name.to_owned(), count))
                .chain(replays)
                .collect(),
            member_changes: changes.map(str::to_owned).zip(counters.members.iter().map(get)).collect(),
        }
    }

    pub(super) fn counter(&self, name: &str) -> f64 {
        self.counters.get(name).map_or(0.0, |count| *count as f64)
    }

    /// This server among the members.
    pub(super) fn own(&self) -> Option<&MemberReport> {
        self.members.iter().find(|member| member.id == self.node)
    }
}

fn member_reports(members: &[Member], engine: &Engine) -> Vec<MemberReport> {
    let router = &engine.router;
    let now_ms = router.clock.now_ms();
    let report = |member: &Member| {
        // The facts of this server in the list are a moment old.
        let facts = if member.id == router.id { own_facts(engine) } else { member.facts };
        MemberReport {
            id: member.id.to_string(),
            incarnation: member.incarnation.0,
            address: member.addr.to_string(),
            state: member.state.name().to_owned(),
            since_ms_ago: now_ms.saturating_sub(member.since_ms),
            clients: facts.clients,
            rooms: facts.rooms,
        }
    };
    let mut reports: Vec<_> = members.iter().map(report).collect();
    reports.sort_by(|a, b| a.id.cmp(&b.id));
    reports
}

fn link_reports(router: &Router) -> Vec<LinkReport> {
    let mut peers = router.peers();
    // After a restart, the peer of the previous run is kept for a moment.
    peers.sort_by(|a, b| (&a.id, Reverse(a.incarnation)).cmp(&(&b.id, Reverse(b.incarnation))));
    peers.dedup_by(|a, b| a.id == b.id);
    peers.iter().map(|peer| LinkReport::new(peer, router)).collect()
}

impl LinkReport {
    fn new(peer: &Peer, router: &Router) -> Self {
        let (now_ms, counters, link) = (router.clock.now_ms(), &peer.counters, peer.link());
        let (frames, bytes, oldest_ms) = peer.depth();
        let state = match peer.state() {
            LinkState::Up => "up",
            LinkState::Syncing => "syncing",
            LinkState::New | LinkState::Down | LinkState::Unreachable | LinkState::Dead | LinkState::Gone => {
                "down"
            }
        };
        let drop = |reason: DropReason| (reason.name().to_owned(), get(&counters.dropped[reason as usize]));
        Self {
            peer: peer.id.to_string(),
            incarnation: peer.incarnation.0,
            // 0.1.0 does not say it.
            version: peer.extensions().map(|told| told.version.clone().unwrap_or_else(|| "0.1.0".to_owned())),
            state: state.to_owned(),
            round_trip_us: link.as_ref().map(|link| link.round_trip().as_micros() as u64),
            uptime_ms: link.as_ref().map(|link| now_ms.saturating_sub(link.since_ms)),
            links: get(&counters.links),
            rooms: router.rooms.routes.rooms(peer.slot) as u64,
            queue_frames: frames as u64,
            queue_bytes: bytes as u64,
            queue_age_ms: oldest_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms)),
            sent: by_type(&counters.sent),
            received: by_type(&counters.received),
            volatile_sent: get(&counters.volatile_sent),
            volatile_received: get(&counters.volatile_received),
            duplicates: get(&counters.duplicates),
            unordered: get(&counters.unordered),
            lost_sent: get(&counters.lost_sent),
            lost_received: get(&counters.lost_received),
            drops: DropReason::ALL.into_iter().map(drop).collect(),
        }
    }
}

fn by_type(counts: &[counters::Traffic]) -> BTreeMap<String, Traffic> {
    let traffic = |(name, count): (&str, &counters::Traffic)| {
        (name.to_owned(), Traffic { frames: get(&count.frames), bytes: get(&count.bytes) })
    };
    Kind::NAMES.into_iter().zip(counts).map(traffic).collect()
}

impl SeedReport {
    fn new(seed: Seed) -> Self {
        let addresses = seed.addresses.iter().map(ToString::to_string).collect();
        Self { source: seed.source, last_error: seed.last_error, addresses }
    }
}

fn get(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}
