//! The summary: one server's own status, sent in response to a survey.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::ServerMetrics;
use crate::base::event::MemberState;
use crate::engine::rebalance;
use crate::engine::stats::causes::RecentCause;
use crate::engine::stats::counters::REPLAY_VERDICTS;
use crate::engine::stats::rejections::Rejection;
use crate::gossip::actor::{Absences, ListUnlinked, Stage, own_facts};
use crate::gossip::departures::{Departure, REMEMBERED_MS};
use crate::gossip::member::Member;
use crate::gossip::readiness::Readiness;
use crate::gossip::table::Unlinked;
use crate::node::Node;
use crate::quic::wire::extensions::Extension;

/// A component that does not respond within this time counts as blocked.
pub(super) const BLOCKED_TIME: Duration = Duration::from_secs(1);
const MAX_LOSS_PEERS: usize = 16;

/// Sent as JSON, so later versions can add fields.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) address: SocketAddr,
    pub(super) version: String,
    pub(super) phase: Phase,
    /// Why it is not ready, and for how many milliseconds.
    pub(super) not_ready: Option<(String, u64)>,
    pub(super) clients: u64,
    pub(super) rooms: u64,
    pub(super) metrics: ServerMetrics,
    /// The number of recently lost frames, and how many milliseconds ago the losses began.
    pub(super) losses: Option<(u64, u64)>,
    /// The same for dropped messages.
    pub(super) drops: Option<(u64, u64)>,
    /// The linked server with the oldest unacknowledged frame, and its age in milliseconds.
    pub(super) slowest: Option<(String, u64)>,
    pub(super) unlinked: Vec<Unlinked>,
    /// The server itself, and the servers with a working link to it. Omitted if equal to the requester's list, so that a healthy cluster's
    /// survey has linear size.
    pub(super) linked: Option<Vec<Linked>>,
    // The following fields are omitted if they have their defaults.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) incarnation: Option<u64>,
    /// In the phase `Starting`: whether bootstrap is complete, and only the application is not ready yet.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) awaits_application: bool,
    /// For how long its event loop has been blocked.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) blocked_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) departures: Vec<Departure>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) refusals: Vec<Rejection>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) delivery: Delivery,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) failure_domain: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) is_fenced: bool,
    /// Why its seeds cannot lead to the cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) seed_error: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) incomplete_causes: Vec<RecentCause>,
    /// Why its busy rooms are not batched.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) slow_paths: Vec<String>,
    #[serde(default)]
    pub(super) impact: Impact,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) rebalancing: Option<rebalance::Status>,
    /// The language of its Socket.IO server, if that can route by key, and whether it does.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) key_routing: Option<(String, bool)>,
    /// The time since it has last given up a key in a conflict.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) key_conflict_age_ms: Option<u64>,
    /// The address that its status endpoint listens on.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) status_address: Option<SocketAddr>,
}

impl Summary {
    /// Whether it is known to have a replay log.
    pub(super) fn has_replay(&self) -> bool {
        self.impact.replay_clients.is_some()
    }
}

/// The figures that show whether a failure has reached the server's clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Impact {
    /// The clients that use replay. `None` if replay is off.
    pub(super) replay_clients: Option<u64>,
    /// The clients whose replay waits for an unresponsive server.
    pub(super) waiting_clients: u64,
    /// The lost messages for incarnations that have no link now.
    pub(super) lost_to_unlinked: u64,
    /// The time since the last loss of any other message.
    pub(super) live_loss_age_ms: Option<u64>,
}

/// Details of the losses in [`ServerMetrics`], and what clients were told.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Delivery {
    /// Up to [`MAX_LOSS_PEERS`] servers at the other end of the recent losses.
    pub(super) loss_peers: Vec<String>,
    /// The lost messages that their senders report too, because these still have a link.
    pub(super) lost_at_both_ends: u64,
    pub(super) replays: BTreeMap<String, u64>,
    /// The time since the last lost message, dropped message and incomplete replay.
    pub(super) ages_ms: [Option<u64>; 3],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    /// Bootstrap is not complete, or the application does not accept clients yet.
    Starting,
    Leaving,
    /// It is closing its links.
    Draining,
    #[serde(other)]
    Running,
}

/// A server with a working link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Linked {
    pub(super) id: String,
    pub(super) address: SocketAddr,
    pub(super) version: String,
    pub(super) can_answer: bool,
    pub(super) is_leaving: bool,
    /// How long the link has been up, and how long nothing has arrived over it.
    pub(super) age_ms: u64,
    pub(super) silence_ms: u64,
    pub(super) clients: u64,
    pub(super) rooms: u64,
}

/// An order-independent hash of the server ids.
pub(super) fn digest(linked: &[Linked]) -> u64 {
    linked.iter().map(|it| xxhash_rust::xxh3::xxh3_64(it.id.as_bytes())).fold(0, u64::wrapping_add)
}

impl Node {
    /// This server, followed by the servers with a working link to it.
    pub(super) fn linked(&self) -> Vec<Linked> {
        let router = &self.engine().router;
        let (peers, now_ms) = (router.peers(), router.clock.now_ms());
        let linked = |member: Member| {
            let mut linked = Linked {
                id: member.id.to_string(),
                address: member.addr,
                version: env!("CARGO_PKG_VERSION").to_owned(),
                can_answer: true,
                is_leaving: member.state == MemberState::Leaving,
                age_ms: now_ms,
                silence_ms: 0,
                clients: member.facts.clients,
                rooms: member.facts.rooms,
            };
            if member.id != router.id {
                let peer =
                    peers.iter().find(|it| it.id == member.id && it.incarnation == member.incarnation)?;
                linked.version.clone_from(&peer.extensions()?.version);
                linked.can_answer = peer.knows(Extension::Survey);
                linked.age_ms = peer.link().map_or(0, |link| now_ms.saturating_sub(link.since_ms));
                linked.silence_ms = now_ms.saturating_sub(peer.heard_ms());
            }
            Some(linked)
        };
        let works = |member: &Member| member.linked && member.state != MemberState::Suspect;
        self.members().into_iter().filter(works).filter_map(linked).collect()
    }

    pub(super) async fn summary(&self) -> Summary {
        let absent = timeout(BLOCKED_TIME, self.inner.actors.membership.send(ListUnlinked)).await;
        let absent = absent.ok().and_then(Result::ok);
        let router = &self.engine().router;
        let now_ms = router.clock.now_ms();
        let uptime_ms = router.clock.uptime_ms();
        let awaits_application = self.is_ready() && self.why_application_starts().is_some();
        // Read before the phase, so that a listener that closes in between is not reported as a problem.
        let why_not_serving = self.why_not_serving();
        let application = &self.inner.application;
        let phase = match (*self.inner.stage.borrow(), self.readiness()) {
            (Stage::Running, Readiness::Ready) if application.is_closing() => Phase::Leaving,
            (Stage::Running, Readiness::Ready) if !awaits_application => Phase::Running,
            (Stage::Running, _) => Phase::Starting,
            (Stage::Leaving, _) => Phase::Leaving,
            (Stage::Draining | Stage::Stopped, _) => Phase::Draining,
        };
        let blocked_ms = self.event_loop_blocked().max(self.last_block()).as_millis() as u64;
        let stuck = || ("its membership actor is blocked".to_owned(), BLOCKED_TIME.as_millis() as u64);
        let closed_ms = application.closed_for().unwrap_or_default().as_millis() as u64;
        let not_ready = why_not_serving
            .map(|why| (why, if phase == Phase::Starting { uptime_ms } else { blocked_ms.max(closed_ms) }))
            .or_else(|| absent.is_none().then(stuck));

        let now = router.counters.sample(uptime_ms);
        let ([emits_per_second, delivered_per_second], losses) = {
            let mut samples = router.counters.samples.lock();
            samples.add(now);
            (samples.rates(now), samples.losses())
        };
        let language = self.engine().adapters.all().iter().find_map(|(_, adapter)| adapter.language());
        let has_keys = self.engine().keys.is_enabled();
        let mut metrics = ServerMetrics {
            uptime_ms,
            emits_per_second,
            delivered_per_second,
            lost: now.lost,
            dropped: now.dropped,
            memory_bytes: router.budget.used() as u64,
            memory_limit_bytes: router.budget.limit as u64,
            resident_bytes: resident_bytes(),
            forwarded_clients: Some(router.counters.forwarded_clients.load(Ordering::Relaxed)),
            keys: has_keys.then(|| router.counters.keys.load(Ordering::Relaxed)),
            key_conflicts: has_keys.then(|| router.counters.key_conflicts.load(Ordering::Relaxed)),
            ..ServerMetrics::default()
        };
        let mut slowest: Option<(String, u64)> = None;
        for peer in router.peers() {
            let (frames, bytes, oldest_ms) = peer.depth();
            let age_ms = oldest_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms));
            metrics.backlog_frames += frames as u64;
            metrics.backlog_bytes += bytes as u64;
            metrics.backlog_age_ms = metrics.backlog_age_ms.max(age_ms);
            if peer.state().is_linked() && age_ms > slowest.as_ref().map_or(0, |(_, age_ms)| *age_ms) {
                slowest = Some((peer.id.to_string(), age_ms));
            }
        }
        let ages_ms = losses.map(|series| series.map(|it| uptime_ms.saturating_sub(it.last_ms)));
        let current = losses.map(|series| series.filter(|it| it.goes_on(uptime_ms)));
        let [losses, drops, _] =
            current.map(|series| series.map(|it| (it.frames, uptime_ms.saturating_sub(it.first_ms))));
        let Absences { unlinked, departures, seed_error } = absent.unwrap_or_default();
        let refusals = router.counters.rejections.lock().newest(uptime_ms, REMEMBERED_MS);
        let incomplete_causes = router.counters.causes.lock().newest(uptime_ms, REMEMBERED_MS);
        let facts = own_facts(self.engine());
        let last_key_conflict_ms = *router.counters.last_key_conflict_ms.lock();
        Summary {
            address: self.advertise_addr(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            phase,
            not_ready,
            clients: facts.clients,
            rooms: facts.rooms,
            metrics,
            losses,
            drops,
            slowest,
            unlinked,
            linked: Some(self.linked()),
            incarnation: Some(self.incarnation().0),
            awaits_application,
            blocked_ms,
            departures,
            refusals,
            delivery: self.delivery(ages_ms),
            failure_domain: router.config.domain.as_ref().map(|domain| domain.as_str().to_owned()),
            is_fenced: router.is_fenced(),
            seed_error,
            incomplete_causes,
            slow_paths: router.counters.slow_paths.lock().current(now_ms),
            impact: self.impact(),
            rebalancing: self.engine().rebalancing.get().and_then(|it| it.status()),
            key_routing: language.map(|it| (it.to_owned(), self.engine().keys.takes_requests())),
            key_conflict_age_ms: last_key_conflict_ms.map(|at_ms| uptime_ms.saturating_sub(at_ms)),
            status_address: self.inner.surveys.status_address.get().copied(),
        }
    }

    fn impact(&self) -> Impact {
        let router = &self.engine().router;
        let mut peers = router.peers();
        peers.retain(|peer| peer.link().is_some() && !peer.is_dead());
        let linked = peers.iter().map(|peer| (peer.id.clone(), peer.incarnation)).collect();
        #[cfg(feature = "events")]
        let clients = self.engine().replay.client_counts();
        #[cfg(not(feature = "events"))]
        let clients: Option<(usize, usize)> = None;
        let uptime_ms = router.clock.uptime_ms();
        let losses = router.counters.peer_losses.lock();
        Impact {
            replay_clients: clients.map(|(all, _)| all as u64),
            waiting_clients: clients.map_or(0, |(_, waiting)| waiting as u64),
            lost_to_unlinked: losses.sent_to_unlinked(&linked),
            live_loss_age_ms: losses.last_live_ms(&linked).map(|at_ms| uptime_ms.saturating_sub(at_ms)),
        }
    }

    /// The failure domains that this server and its peers name, by server id.
    pub(crate) fn named_domains(&self) -> BTreeMap<String, String> {
        let router = &self.engine().router;
        let mut peers = router.peers();
        // After a restart, the peer of the previous incarnation lingers briefly.
        peers.sort_by_key(|peer| peer.incarnation);
        let all = peers
            .iter()
            .map(|peer| (&peer.id, peer.domain()))
            .chain([(&router.id, router.config.domain.as_ref())]);
        all.filter_map(|(id, domain)| Some((id.to_string(), domain?.as_str().to_owned()))).collect()
    }

    fn delivery(&self, ages_ms: [Option<u64>; 3]) -> Delivery {
        let router = &self.engine().router;
        let mut peers = router.peers();
        peers.retain(|peer| peer.link().is_some() && peer.knows(Extension::Survey));
        let losses = router.counters.peer_losses.lock();
        let counts = router.counters.replays.iter().map(|count| count.load(Ordering::Relaxed));
        Delivery {
            loss_peers: losses
                .recent(router.clock.uptime_ms())
                .take(MAX_LOSS_PEERS)
                .map(ToString::to_string)
                .collect(),
            lost_at_both_ends: peers
                .iter()
                .map(|peer| losses.received_from(&peer.id, peer.incarnation))
                .sum(),
            replays: REPLAY_VERDICTS
                .map(str::to_owned)
                .into_iter()
                .zip(counts)
                .filter(|(_, count)| *count > 0)
                .collect(),
            ages_ms,
        }
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1024)
}
