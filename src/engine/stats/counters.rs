//! Server-wide counters since startup, and the rate limits for log lines about losses and other warnings.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::causes::RecentCauses;
use super::peer_losses::PeerLosses;
use super::rejections::Rejections;
use super::samples::{Sample, Samples};
use super::slow_paths::SlowPaths;
use crate::base::event::{Event, MemberState};
use crate::base::ids::NodeId;
use crate::peers::peer::count;

/// The first lost message is logged after this time, together with the messages that were lost in the meantime.
const LOST_LOG_MS: u64 = 1_000;
/// The interval between two log lines while further messages are lost.
const LOST_LOG_PAUSE_MS: u64 = 10_000;
/// The minimum interval between two warnings of a kind, because clients and servers can cause any number of them.
const WARNING_PAUSE: Duration = Duration::from_secs(60);
/// The verdicts of a replay: complete, and then the reasons of `Incomplete` in their order.
pub(crate) const REPLAY_VERDICTS: [&str; 7] =
    ["complete", "expired", "evicted", "lost", "unkept", "invalid", "pending"];

#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Non-volatile broadcasts from this server.
    pub(crate) ordinary: AtomicU64,
    /// Volatile broadcasts from this server.
    pub(crate) volatile: AtomicU64,
    /// The other messages from this server: broadcasts with acknowledgements, commands for clients, and server events.
    pub(crate) request_messages: AtomicU64,
    /// Messages that were too large for a peer.
    pub(crate) drops: AtomicU64,
    /// Messages from other servers that were delivered to adapters.
    pub(crate) delivered: AtomicU64,
    /// Messages from other servers for a namespace that this server does not have.
    pub(crate) no_namespace: AtomicU64,
    /// Messages that local clients did not receive, because their buffers were full or Node.js could not decode the message.
    pub(crate) client_drops: AtomicU64,
    /// Broadcasts that have gone to a client as part of a batch, and by themselves.
    pub(crate) client_deliveries: [AtomicU64; 2],
    /// Connections that were closed because their clients did not read.
    pub(crate) stuck_clients: AtomicU64,
    /// Clients that were evicted because the total client backlog exceeded its limit.
    pub(crate) slow_clients: AtomicU64,
    /// Clients that rebalancing has closed.
    pub(crate) rebalanced: AtomicU64,
    /// Client requests that were forwarded to the server that owns their session.
    pub(crate) forwarded: AtomicU64,
    /// Client requests that could not be forwarded.
    pub(crate) forwarding_failures: AtomicU64,
    /// WebSockets whose descriptor was passed to another worker.
    pub(crate) passed: AtomicU64,
    /// The open WebSockets that this server forwards.
    pub(crate) forwarded_clients: AtomicU64,
    /// The keys that this server holds.
    pub(crate) keys: AtomicU64,
    /// Keys that this server has given up, because another one held them too.
    pub(crate) key_conflicts: AtomicU64,
    /// The uptime at the last of these.
    pub(crate) last_key_conflict_ms: Mutex<Option<u64>>,
    /// Requests and claims for a key that have ended with an error.
    pub(crate) key_refusals: AtomicU64,
    pub(crate) key_release_failures: AtomicU64,
    /// Commands from Redis emitters that were executed, and commands that were refused.
    pub(crate) commands: AtomicU64,
    pub(crate) commands_refused: AtomicU64,
    /// Connections to the Redis port that arrived while it was full.
    pub(crate) redis_overflows: AtomicU64,
    /// Requests from other servers that were rejected because of a limit.
    pub(crate) requests_rejected: AtomicU64,
    /// Requests from this server that timed out before every server had responded.
    pub(crate) requests_timed_out: AtomicU64,
    /// Flushes of this server that have failed.
    pub(crate) flushes_failed: AtomicU64,
    /// Room watches that were refused, because this server's users watch too many rooms.
    pub(crate) watches_refused: AtomicU64,
    /// How often a client was omitted from a watched room's list, because the list was full.
    pub(crate) clients_left_out: AtomicU64,
    /// Replays of a room, by [`REPLAY_VERDICTS`].
    pub(crate) replays: Arc<[AtomicU64; REPLAY_VERDICTS.len()]>,
    /// Handshakes with a malformed `roomcast` field.
    pub(crate) replay_malformed: AtomicU64,
    /// Links that ended because the other server violated the protocol.
    pub(crate) violations: AtomicU64,
    /// Incoming connections that were rejected.
    pub(crate) rejected: AtomicU64,
    pub(crate) dials_failed: AtomicU64,
    pub(crate) links_up: AtomicU64,
    pub(crate) links_down: AtomicU64,
    /// Lost frames of all peers, including peers that have gone: first sent frames, then received ones.
    pub(crate) lost: [AtomicU64; 2],
    /// Member state changes, by [`MemberState`]. The last three are for members that joined, restarted and left.
    pub(crate) members: [AtomicU64; MemberState::ALL.len() + 3],
    pub(crate) gossip_drops: AtomicU64,
    /// Survey messages that were dropped at a limit, or could not be read or sent.
    pub(crate) survey_drops: AtomicU64,
    pub(crate) samples: Mutex<Samples>,
    /// The number of emitters with a link. It is updated a moment after a link has ended.
    pub(crate) emitters: AtomicU64,
    /// The number of rooms with clients on this server.
    pub(crate) rooms: AtomicI64,
    pub(crate) lost_log: LostLog,
    /// The volatile messages that were dropped under backpressure.
    pub(crate) volatile_log: LostLog,
    #[cfg_attr(not(feature = "status"), expect(dead_code, reason = "only the status reads it"))]
    pub(crate) slow_paths: Mutex<SlowPaths>,
    pub(crate) peer_losses: Mutex<PeerLosses>,
    pub(crate) rejections: Mutex<Rejections>,
    pub(crate) causes: Mutex<RecentCauses>,
}

impl Counters {
    /// How many non-volatile messages this server has emitted.
    pub(crate) fn messages(&self) -> u64 {
        self.ordinary.load(Ordering::Relaxed) + self.request_messages.load(Ordering::Relaxed)
    }

    pub(crate) fn sample(&self, at_ms: u64) -> Sample {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Sample {
            at_ms,
            emits: get(&self.ordinary) + get(&self.volatile),
            delivered: get(&self.delivered),
            lost: self.lost.iter().map(get).sum(),
            dropped: get(&self.drops) + get(&self.client_drops),
            // Without `complete`, and `pending`, which another verdict follows.
            incomplete: self.replays[1..REPLAY_VERDICTS.len() - 1].iter().map(get).sum(),
        }
    }

    pub(crate) fn count_event(&self, event: &Event) {
        let members = MemberState::ALL.len();
        match event {
            Event::MemberState { state, .. } => count(&self.members[*state as usize], 1),
            Event::MemberJoined { .. } => count(&self.members[members], 1),
            Event::MemberRestarted { .. } => count(&self.members[members + 1], 1),
            Event::MemberLeft { .. } => count(&self.members[members + 2], 1),
            Event::LinkUp { .. } => count(&self.links_up, 1),
            Event::LinkDown { .. } => count(&self.links_down, 1),
            Event::Gap { .. } | Event::LinkSynced { .. } | Event::Missed(_) => {}
        }
    }
}

/// When a warning was last logged.
#[derive(Debug, Default)]
pub(crate) struct Warning(pub(crate) Mutex<Option<Instant>>);

impl Warning {
    /// Whether to log the warning now. True at most once in [`WARNING_PAUSE`].
    pub(crate) fn is_due(&self) -> bool {
        let (mut last, now) = (self.0.lock(), Instant::now());
        let is_due = last.is_none_or(|last| now - last >= WARNING_PAUSE);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

/// Lost messages that are not logged yet, per server and direction (`incoming`). They are aggregated, so that a slow server does not flood
/// the log.
#[derive(Debug, Default)]
pub(crate) struct LostLog(Mutex<BTreeMap<(NodeId, bool), Unlogged>>);

#[derive(Debug)]
struct Unlogged {
    frames: u64,
    due_ms: u64,
}

impl LostLog {
    /// Adds lost messages.
    pub(crate) fn add(&self, peer: &NodeId, incoming: bool, frames: u64, now_ms: u64) {
        let mut unlogged = self.0.lock();
        let new = || Unlogged { frames: 0, due_ms: now_ms.saturating_add(LOST_LOG_MS) };
        unlogged.entry((peer.clone(), incoming)).or_insert_with(new).frames += frames;
    }

    /// Takes the counts that are due for logging. Called periodically, and with `u64::MAX` to get all of them when the server stops.
    pub(crate) fn take(&self, now_ms: u64) -> Vec<(NodeId, bool, u64)> {
        let mut due = Vec::new();
        self.0.lock().retain(|(peer, incoming), unlogged| {
            if now_ms < unlogged.due_ms {
                return true;
            }
            unlogged.due_ms = now_ms.saturating_add(LOST_LOG_PAUSE_MS);
            let frames = std::mem::take(&mut unlogged.frames);
            if frames > 0 {
                due.push((peer.clone(), *incoming, frames));
            }
            // Nothing was lost since the last line.
            frames > 0
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_loss_is_logged_per_server_and_direction() {
        let [a, b] = ["a", "b"].map(|id| NodeId::new(id).unwrap());
        let (log, sent, received) = (LostLog::default(), false, true);
        log.add(&a, sent, 5, 100);
        log.add(&b, sent, 7, 200);
        log.add(&b, received, 1, 300);
        log.add(&a, sent, 1, 900);
        assert_eq!(log.take(1_099), []);
        assert_eq!(log.take(1_400), [(a.clone(), sent, 6), (b.clone(), sent, 7), (b.clone(), received, 1)]);

        // Further losses are logged after the pause.
        log.add(&a, sent, 77, 1_500);
        assert_eq!(log.take(11_399), []);
        assert_eq!(log.take(11_400), [(a.clone(), sent, 77)]);
        assert_eq!(log.take(30_000), []);
        assert!(log.0.lock().is_empty());

        log.add(&b, sent, 2, 30_000);
        assert_eq!(log.take(u64::MAX), [(b, sent, 2)], "the server stops");
    }
}
