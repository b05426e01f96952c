//! The task that runs [rebalancing](crate::engine::rebalance): it reports this server's load, shows the pool to the rule, and executes and
//! logs the rule's decisions.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::Node;
use crate::base::event::MemberState;
use crate::base::ids::{InstanceId, NodeId};
use crate::engine::rebalance::rule::{Decision, Outcome, Pool, Rule, SETTLE_MS, TICK_MS, Wait};
use crate::engine::rebalance::{PoolName, Rebalancing, Status};
use crate::gossip::actor::ListUnlinked;
use crate::gossip::table::{Absence, Unlinked};
use crate::quic::wire::load::{Condition, LoadReport};

const TICK: Duration = Duration::from_millis(TICK_MS);
/// A report is stale after this time, in which an idle link has two heartbeats. So a fault can go unnoticed for this long, in which a
/// run can close 5 % of the clients. Their verdict can be incomplete.
const STALE_MS: u64 = 5_000;
/// An overloaded server logs why it closes no client after this time.
const EXPLAIN_WAIT_MS: u64 = 60_000;
const FUTILE: &str = "its clients do not reach the emptier servers: turn off the load balancer's sticky cookie or other affinity, and \
                      check that it lists every server of the pool, and distributes requests instead of TCP connections";
const VANISHED: &str = "the pool has shrunk as if the closed clients did not come back: check that clients reconnect, and that they then \
                        pass authentication, which a token from their first connect may not. The end of a surge of visitors looks the same";
const PAUSED: &str = "pauses after its last run";

struct Driver {
    state: Arc<Rebalancing>,
    rule: Rule,
    /// The counter of closed clients at the start of the current run.
    closed_before_run: Option<u64>,
    waiting: Option<Waiting>,
    has_warned_of_futility: bool,
    has_warned_of_setup: bool,
}

/// An uninterrupted series of [`Decision::Wait`].
struct Waiting {
    since_ms: u64,
    /// A brief obstacle that recurs keeps the pool unsettled, although most ticks do not see it.
    last_obstacle: Option<String>,
    is_explained: bool,
}

impl Node {
    pub(super) fn start_rebalancing(&self) {
        let Some(state) = self.engine().rebalancing.get().cloned() else { return };
        if state.pool.looks_like_switch() {
            tracing::warn!(
                node = %self.id(), pool = %state.pool,
                "the option `rebalance` (ROOMCAST_REBALANCE) is the name of a pool, not a switch: rebalancing is on, but servers behind \
                 different load balancers must not share this name, so use one such as \"web\"",
            );
        }
        let mut driver = Driver {
            state,
            rule: Rule::default(),
            closed_before_run: None,
            waiting: None,
            has_warned_of_futility: false,
            has_warned_of_setup: false,
        };
        let weak = self.downgrade();
        let membership = self.inner.actors.membership.clone();
        self.run_until_stopped(async move {
            loop {
                sleep(TICK).await;
                let absences = timeout(TICK, membership.send(ListUnlinked)).await.ok().and_then(Result::ok);
                let Some(node) = weak() else { return };
                driver.tick(&node, absences.as_ref().map(|it| &it.unlinked[..]));
            }
        });
    }

    /// Whether this server sees no reason against moving clients to others.
    pub(crate) fn can_move_clients(&self) -> bool {
        self.condition() == Condition::Ready && leaving_server(self).is_none()
    }

    fn condition(&self) -> Condition {
        if self.is_draining() || self.inner.application.closed_for().is_some() {
            return Condition::Leaving;
        }
        if self.why_not_serving().is_some() {
            return Condition::NotReady;
        }
        #[cfg(feature = "events")]
        if !self.engine().replay.can_complete() {
            return Condition::IncompleteReplay;
        }
        Condition::Ready
    }
}

impl Driver {
    /// `unlinked` is `None` if membership has not responded.
    fn tick(&mut self, node: &Node, unlinked: Option<&[Unlinked]>) {
        let (router, sessions) = (&node.engine().router, &node.engine().sessions);
        let (own, condition) = (sessions.count(), node.condition());
        if condition == Condition::Ready && !self.state.sees_clients(node.forwarder().has_listener()) {
            return self.stay_outside(node);
        }
        let hash = self.state.pool.hash();
        let report = LoadReport { pool: hash, sessions: u32::try_from(own).unwrap_or(u32::MAX), condition };
        self.state.announce(Some(report));

        let now_ms = router.clock.now_ms();
        let mut obstacle = describe(node.id(), condition)
            .or_else(|| absent_server(unlinked))
            .or_else(|| leaving_server(node));
        let mut pool = Pool { own: own as u64, ..Pool::default() };
        let own_ip = node.inner.members.borrow().first().map(|own| own.addr.ip());
        for peer in router.peers().iter().filter(|peer| peer.link().is_some()) {
            let Some((report, at_ms)) = peer.load.last().filter(|(it, _)| it.pool == hash) else { continue };
            let id = InstanceId::new(&peer.id, peer.incarnation);
            pool.others.insert(id, report.sessions.into());
            if own_ip == Some(peer.advertise().ip()) {
                pool.siblings_ms.insert(id, router.clock.to_ms(peer.added_us));
            }
            let stale = || (now_ms > at_ms + STALE_MS).then(|| format!("the count of {} is stale", peer.id));
            obstacle = obstacle.or_else(|| describe(&peer.id, report.condition)).or_else(stale);
        }
        pool.is_healthy = obstacle.is_none();
        let decision = self.rule.tick(&pool, || sessions.movable_ms(), now_ms);
        self.execute(node, decision, &pool);
        self.explain_wait(node, decision, obstacle.as_deref(), now_ms);
        let closed = self.closed_before_run.map(|before| closed_so_far(node) - before);
        let text = status_text(&self.state.pool, decision, obstacle.as_deref());
        self.state.set_status(text.map(|text| Status { text, closed }));
    }

    /// A server that cannot count its clients would look empty, and attract the clients of all others.
    fn stay_outside(&mut self, node: &Node) {
        self.state.announce(None);
        if node.engine().clients() > 0 && !std::mem::replace(&mut self.has_warned_of_setup, true) {
            tracing::warn!(
                node = %node.id(), pool = %self.state.pool,
                "this server takes no part in rebalancing, because it cannot count and close its clients: use `roomcast::serve`",
            );
        }
    }

    /// Logs one line for each long wait.
    fn explain_wait(&mut self, node: &Node, decision: Decision, obstacle: Option<&str>, now_ms: u64) {
        let Decision::Wait(wait) = decision else {
            self.waiting = None;
            return;
        };
        let waiting = self.waiting.get_or_insert(Waiting {
            since_ms: now_ms,
            last_obstacle: None,
            is_explained: false,
        });
        if let Some(obstacle) = obstacle {
            waiting.last_obstacle = Some(obstacle.to_owned());
        }
        if now_ms < waiting.since_ms + EXPLAIN_WAIT_MS || std::mem::replace(&mut waiting.is_explained, true) {
            return;
        }
        let obstacle = waiting.last_obstacle.as_deref().filter(|_| wait == Wait::Unsettled);
        let activity = match wait {
            // The end of the run has logged the advice.
            Wait::Paused(_) => PAUSED.to_owned(),
            Wait::Unsettled | Wait::Immovable => describe_wait(wait, obstacle),
        };
        tracing::info!(node = %node.id(), pool = %self.state.pool, "this server is overloaded, but rebalancing {activity}");
    }

    fn execute(&mut self, node: &Node, decision: Decision, loads: &Pool) {
        let (pool, clients, mean) = (&self.state.pool, loads.own, loads.mean().round() as u64);
        match decision {
            Decision::Idle | Decision::Wait(_) => {}
            Decision::Start => {
                self.closed_before_run = Some(closed_so_far(node));
                tracing::info!(node = %node.id(), %pool, clients, mean, "rebalancing has started: this server closes its oldest clients");
            }
            Decision::Close { count, opened_before_ms } => {
                node.engine().sessions.close_oldest(count, opened_before_ms)
            }
            Decision::End(outcome) => {
                let closed = self.closed_before_run.take().map_or(0, |before| closed_so_far(node) - before);
                let is_first_futile =
                    outcome == Outcome::Futile && !std::mem::replace(&mut self.has_warned_of_futility, true);
                let reason = if is_first_futile { FUTILE } else { reason_of(outcome) };
                if is_first_futile || outcome == Outcome::Vanished {
                    tracing::warn!(node = %node.id(), %pool, closed, clients, mean, "rebalancing has ended, because {reason}");
                } else {
                    tracing::info!(node = %node.id(), %pool, closed, clients, mean, "rebalancing has ended, because {reason}");
                }
            }
        }
    }
}

fn closed_so_far(node: &Node) -> u64 {
    node.engine().router.counters.rebalanced.load(Ordering::Relaxed)
}

fn describe(server: &NodeId, condition: Condition) -> Option<String> {
    match condition {
        Condition::Ready => None,
        Condition::NotReady => Some(format!("{server} is not ready")),
        Condition::Leaving => Some(format!("{server} is leaving")),
        Condition::IncompleteReplay => Some("a replay could be incomplete".to_owned()),
    }
}

/// Servers of all pools count, because a replay waits for each of them.
fn absent_server(unlinked: Option<&[Unlinked]>) -> Option<String> {
    let Some(unlinked) = unlinked else { return Some("the membership actor is blocked".to_owned()) };
    let may_run = |server: &&Unlinked| !matches!(server.absence, Absence::Ended | Absence::Leaving);
    unlinked
        .iter()
        .filter(may_run)
        .find_map(|server| Some(format!("{} does not respond", server.id.as_ref()?)))
}

/// The servers that a rollout replaces may have no pool yet.
fn leaving_server(node: &Node) -> Option<String> {
    let leaving = node.members().into_iter().find(|member| member.state == MemberState::Leaving)?;
    describe(&leaving.id, Condition::Leaving)
}

fn reason_of(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Level => "this server is level with its pool",
        Outcome::Exhausted => "all remaining clients are exempt, or have connected too recently",
        Outcome::Stalled => "the emptier servers have gained too few clients; it will try again",
        Outcome::Futile => "it has had no effect again",
        Outcome::Vanished => VANISHED,
        Outcome::Interrupted => {
            "many visitors have left, or the pool has been changing or unhealthy for too long"
        }
    }
}

fn status_text(pool: &PoolName, decision: Decision, obstacle: Option<&str>) -> Option<String> {
    let activity = match decision {
        Decision::Idle | Decision::End(_) => return None,
        Decision::Start | Decision::Close { .. } => "is moving clients to the emptier servers".to_owned(),
        Decision::Wait(wait) => describe_wait(wait, obstacle),
    };
    Some(format!("rebalancing in the pool {pool} {activity}"))
}

fn describe_wait(wait: Wait, obstacle: Option<&str>) -> String {
    match (wait, obstacle) {
        (Wait::Paused(Outcome::Futile), _) => format!("has stopped, because {FUTILE}"),
        (Wait::Paused(Outcome::Vanished), _) => format!("has stopped, because {VANISHED}"),
        (_, Some(obstacle)) => format!("rests, because {obstacle}"),
        (Wait::Unsettled, None) => {
            format!("waits until the pool has been unchanged and healthy for {} s", SETTLE_MS / 1000)
        }
        (Wait::Paused(_), None) => PAUSED.to_owned(),
        (Wait::Immovable, None) => {
            "has no client to move, because all are exempt, new, or younger than the emptier workers of their host".to_owned()
        }
    }
}
