//! A server's status as serializable data, the source of both `/status` and `/metrics`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use crate::base::event::{DropReason, MemberState};
use crate::engine::router::Router;
use crate::engine::stats::counters::{Counters, REPLAY_VERDICTS};
use crate::gossip::actor::own_facts;
use crate::gossip::discovery::Seed;
use crate::gossip::member::Member;
use crate::node::Node;
use crate::node::survey::{DomainReport, Domains, Placement, group_by_domain};
use crate::peers::peer::{LinkState, Peer, counters};
use crate::quic::wire::Kind;

/// A server's status and its view of the cluster: the response to `GET /status`.
///
/// Time fields end with their unit. Fields may be added at any time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The cluster name.
    pub cluster: String,
    /// The id of this server.
    pub node: String,
    /// The roomcast version.
    pub version: String,
    /// When this server started, in milliseconds since the Unix epoch.
    pub started_unix_ms: u64,
    /// When this server's certificate expires. It is renewed well in advance.
    pub certificate_expires_unix_ms: u64,
    /// Why this server is not ready for clients. `None` when it is ready.
    pub why_not_ready: Option<String>,
    /// Whether this server is leaving the cluster, or has left it.
    pub draining: bool,
    /// Whether a newer process uses this server's id, so that the cluster accepts only that process.
    pub conflict: bool,
    /// Whether this server's failure domain is cut off from all others, so that its flushes fail and its replays are incomplete.
    pub fenced: bool,
    /// The number of failure domains among this server and its linked peers.
    pub failure_domains: u64,
    /// The number of named failure domains with a reachable member, of which replay needs three. 0 without replay.
    pub replay_domains: u64,
    /// The members that are not dead, by failure domain.
    pub domains: Vec<DomainReport>,
    /// Sentences about risks, such as all of these members sharing one failure domain.
    pub notes: Vec<String>,
    /// The cluster members, including this server, sorted by id.
    pub members: Vec<MemberReport>,
    /// The link and queue state for each peer, sorted by id.
    pub links: Vec<LinkReport>,
    /// The number of emitters linked to this server.
    pub emitters: u64,
    /// The clients whose WebSocket this server forwards to the owner of their session.
    pub forwarded_clients: u64,
    /// The keys that this server holds.
    pub keys: u64,
    /// The state of each seed.
    pub seeds: Vec<SeedReport>,
    /// The memory used by queued and retained messages.
    pub memory: MemoryReport,
    /// Requests from this server that are awaiting responses.
    pub requests_asked: u64,
    /// Requests from other servers that this server is serving.
    pub requests_answering: u64,
    /// The number of server incarnations in each gossip digest. It has room for 600 to 900, and ignores further ones.
    pub gossip_nodes: u64,
    /// Counters since startup: `links_up`, `links_down`, `lost_sent` and `lost_received` (frames), and `NAME` for each unlabelled metric
    /// `roomcast_NAME_total`.
    pub counters: BTreeMap<String, u64>,
    /// Membership changes since startup: `joined`, `restarted`, `left`, and the states that members changed to.
    pub member_changes: BTreeMap<String, u64>,
}

/// A server of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberReport {
    /// The server's id.
    pub id: String,
    /// The server's incarnation. A restart under the same id has a higher number.
    pub incarnation: u64,
    /// The UDP address at which other servers dial it.
    pub address: String,
    /// The failure domain that it names, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_domain: Option<String>,
    /// `live`, `suspect`, `unreachable`, `leaving` or `dead`; see [`MemberState`](crate::MemberState).
    pub state: String,
    /// How long the server has been in this state.
    pub since_ms_ago: u64,
    /// The server's client count. Other servers refresh this and `rooms` every few seconds.
    pub clients: u64,
    /// The number of rooms that have clients on the server.
    pub rooms: u64,
}

/// The link to a peer, and the queue for that peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LinkReport {
    /// The peer's id.
    pub peer: String,
    /// The peer's incarnation. All counters reset to 0 with a new incarnation.
    pub incarnation: u64,
    /// The peer's roomcast version. `None` before the first link.
    pub version: Option<String>,
    /// `down`, `syncing` (its rooms are not known yet, so it gets every broadcast) or `up`.
    pub state: String,
    /// The smoothed round-trip time. `None` without a link.
    pub round_trip_us: Option<u64>,
    /// How long the link has been up. `None` without a link.
    pub uptime_ms: Option<u64>,
    /// The number of links established to this incarnation.
    pub links: u64,
    /// The number of known rooms of the peer, plus one for each of its namespaces and Socket.IO servers.
    pub rooms: u64,
    /// Queued frames that are unsent or unacknowledged.
    pub queue_frames: u64,
    /// The size of the queued frames, in bytes.
    pub queue_bytes: u64,
    /// The age of the oldest queued frame.
    pub queue_age_ms: u64,
    /// Frames for the peer by type, for example `broadcast`, counted when they are queued.
    pub sent: BTreeMap<String, Traffic>,
    /// Frames from the peer by type, without duplicates.
    pub received: BTreeMap<String, Traffic>,
    /// Volatile messages that were handed to the link.
    pub volatile_sent: u64,
    /// Volatile messages from the peer.
    pub volatile_received: u64,
    /// Retransmitted frames that were ignored as duplicates after a link failure.
    pub duplicates: u64,
    /// How often the reorder buffer stopped waiting for the peer's older messages to a room that a client had just joined. The client may
    /// have received them out of order.
    pub unordered: u64,
    /// Frames for the peer that were lost.
    pub lost_sent: u64,
    /// Frames from the peer that were lost.
    pub lost_received: u64,
    /// Messages that were not queued, by reason: `too_large`, `not_writable` (volatile messages) or `peer_gone`.
    pub drops: BTreeMap<String, u64>,
}

/// Frames of one type.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Traffic {
    /// The number of frames.
    pub frames: u64,
    /// Their total size, in bytes.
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
    /// The addresses returned by the last successful lookup.
    pub addresses: Vec<String>,
}

/// The memory used by queued and retained messages, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemoryReport {
    /// The memory of messages for other servers, each counted once.
    pub used: u64,
    /// The upper limit of `used`: [`Config::memory_bytes`](crate::Config::memory_bytes).
    pub limit: u64,
    /// The part of `used` in the late-join buffer, which holds recent broadcasts for clients whose join is still propagating.
    pub recent: u64,
    /// The replay log: see [`Config::missed`](crate::Config::missed). Not included in `used`.
    #[doc(alias = "replay")]
    pub missed: u64,
    /// The backlog of messages queued for slow clients. Not included in `used`.
    pub clients: u64,
    /// The upper limit of `clients`: [`Config::client_memory_bytes`](crate::Config::client_memory_bytes).
    pub clients_limit: u64,
}

/// A counter: its name in the report, its help text in the metric `roomcast_NAME_total`, and its value.
type Counter = (&'static str, &'static str, fn(&Counters) -> u64);

#[rustfmt::skip]
pub(super) const COUNTERS: &[Counter] = &[
    ("emits", "Broadcasts emitted by this server", |c| get(&c.ordinary) + get(&c.volatile)),
    ("delivered", "Messages from other servers delivered to local clients", |c| get(&c.delivered)),
    ("client_drops", "Messages dropped for local clients because their buffers were full, or Node.js or Python was too slow or could not decode them", |c| get(&c.client_drops)),
    ("stuck_clients", "Connections closed because the client stopped reading", |c| get(&c.stuck_clients)),
    ("slow_clients", "Clients disconnected because the total client backlog exceeded its limit", |c| get(&c.slow_clients)),
    ("rebalanced_clients", "Clients that rebalancing has closed, so that they reconnect to emptier servers", |c| get(&c.rebalanced)),
    ("redis_orders", "Commands from Redis emitters that were sent to the cluster", |c| get(&c.commands)),
    ("redis_orders_refused", "Commands from Redis emitters that were refused because they were invalid or too large, or the server was not ready", |c| get(&c.commands_refused)),
    ("redis_overflows", "Connections that arrived while the Redis port was full: an unauthenticated one was evicted, or the new one was refused", |c| get(&c.redis_overflows)),
    ("detours", "Client requests forwarded to the server that owns their session; a WebSocket counts once", |c| get(&c.forwarded)),
    ("passed_websockets", "WebSockets passed to the worker that owns their session; not counted as forwarded", |c| get(&c.passed)),
    ("detours_failed", "Client requests that could not be forwarded because their server was gone or unresponsive, or the forwarding limit was reached", |c| get(&c.forwarding_failures)),
    ("key_conflicts", "Keys that this server has given up unsaved, because another process took them during a long outage", |c| get(&c.key_conflicts)),
    ("key_refusals", "Requests and claims that were refused because their key was invalid, its holder did not answer in time, or a limit was reached", |c| get(&c.key_refusals)),
    ("key_release_failures", "Calls of the application's release function that have failed", |c| get(&c.key_release_failures)),
    ("no_namespace", "Messages from other servers for a namespace that this server does not have", |c| get(&c.no_namespace)),
    ("drops", "Messages dropped because they were too large for the receiving server", |c| get(&c.drops)),
    ("requests_timed_out", "Requests to which at least one server did not respond in time", |c| get(&c.requests_timed_out)),
    ("requests_rejected", "Requests and server events from other servers rejected at a limit", |c| get(&c.requests_rejected)),
    ("flushes_failed", "Failed flushes; concurrent calls in Node.js count once", |c| get(&c.flushes_failed)),
    ("watches_refused", "Presence watches refused because too many rooms were watched", |c| get(&c.watches_refused)),
    ("clients_left_out", "Clients omitted from a room's presence list because the list was full", |c| get(&c.clients_left_out)),
    ("replay_malformed", "Clients whose handshake had a malformed `roomcast` field", |c| get(&c.replay_malformed)),
    ("dials_failed", "Outgoing connection attempts that did not establish a link", |c| get(&c.dials_failed)),
    ("connections_rejected", "Rejected connections from servers or emitters", |c| get(&c.rejected)),
    ("violations", "Links and forwarding connections closed because of a protocol violation by the peer", |c| get(&c.violations)),
    ("gossip_drops", "Gossip messages dropped because the queue was full", |c| get(&c.gossip_drops)),
    ("survey_drops", "Messages for `/cluster` that were dropped at a limit, or could not be decoded or sent", |c| get(&c.survey_drops)),
];

impl Report {
    /// The current status of `node`. This is not an atomic snapshot, so the numbers may be slightly inconsistent.
    pub fn collect(node: &Node) -> Self {
        let router = &*node.engine().router;
        let (members, counters) = (node.members(), &router.counters);
        let (outgoing, incoming) = node.engine().rpc.counts();
        let named = COUNTERS.iter().map(|(name, _, value)| (*name, value(counters)));
        let by_label = [
            ("status_refusals", node.inner.request_limits.refusals()),
            ("links_up", get(&counters.links_up)),
            ("links_down", get(&counters.links_down)),
            ("client_deliveries_batched", get(&counters.client_deliveries[0])),
            ("client_deliveries_single", get(&counters.client_deliveries[1])),
            ("lost_sent", get(&counters.lost[0])),
            ("lost_received", get(&counters.lost[1])),
        ];
        let replays = REPLAY_VERDICTS
            .map(|verdict| format!("replays_{verdict}"))
            .into_iter()
            .zip(counters.replays.iter().map(get));
        let changes =
            MemberState::ALL.map(MemberState::name).into_iter().chain(["joined", "restarted", "left"]);
        let reports = member_reports(&members, node);
        let running = reports.iter().filter(|member| member.state != MemberState::Dead.name());
        let placements = running.map(|it| Placement {
            id: &it.id,
            address: &it.address,
            domain: it.failure_domain.as_deref(),
            is_reachable: it.state != MemberState::Unreachable.name(),
        });
        #[cfg(feature = "events")]
        let has_replay = node.engine().replay.is_enabled();
        #[cfg(not(feature = "events"))]
        let has_replay = false;
        let Domains { groups, for_replay, notes } =
            group_by_domain(&placements.collect::<Vec<_>>(), has_replay);
        Self {
            cluster: node.cluster().to_owned(),
            node: router.id.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            // An incarnation is the start time in microseconds.
            started_unix_ms: router.incarnation.0 / 1000,
            certificate_expires_unix_ms: node.certificate_expires_unix_ms(),
            why_not_ready: node.why_not_serving(),
            draining: node.is_draining(),
            conflict: members.iter().any(|member| member.conflict.is_some()),
            fenced: router.is_fenced(),
            failure_domains: router.failure_domains() as u64,
            replay_domains: for_replay as u64,
            domains: groups,
            notes: notes
                .into_iter()
                .chain(counters.slow_paths.lock().current(router.clock.now_ms()))
                .collect(),
            members: reports,
            links: link_reports(router),
            emitters: get(&counters.emitters),
            forwarded_clients: get(&counters.forwarded_clients),
            keys: get(&counters.keys),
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
            requests_asked: outgoing as u64,
            requests_answering: incoming as u64,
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

    /// This server's entry in `members`.
    pub(super) fn own(&self) -> Option<&MemberReport> {
        self.members.iter().find(|member| member.id == self.node)
    }
}

fn member_reports(members: &[Member], node: &Node) -> Vec<MemberReport> {
    let engine = node.engine();
    let domains = node.named_domains();
    let router = &engine.router;
    let now_ms = router.clock.now_ms();
    let report = |member: &Member| {
        // This server's own statistics in the member list are slightly stale.
        let facts = if member.id == router.id { own_facts(engine) } else { member.facts };
        MemberReport {
            id: member.id.to_string(),
            incarnation: member.incarnation.0,
            address: member.addr.to_string(),
            failure_domain: domains.get(member.id.as_str()).cloned(),
            state: member.state.name().to_owned(),
            since_ms_ago: if member.id == router.id {
                router.clock.uptime_ms()
            } else {
                now_ms.saturating_sub(member.since_ms)
            },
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
    // After a restart, the peer of the previous incarnation lingers briefly.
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
            version: peer.extensions().map(|extensions| extensions.version.clone()),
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
