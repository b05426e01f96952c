//! Surveys: one server queries all others for their status, and assembles the responses into a [`ClusterReport`].
//!
//! Survey messages bypass the peer queues, so a server with a backlog can respond, and a survey never counts as a lost message. A server
//! without a direct link is queried through a relay that has a link to it.

mod assemble;
mod assessment;
mod causes;
mod domains;
mod evidence;
mod exchange;
mod incidents;
mod missing;
mod problems;
#[cfg(test)]
mod recorded;
mod report;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use tokio::sync::Mutex;
use tokio::time::Instant;

use self::assemble::{Responses, assemble};
pub(crate) use self::domains::{Domains, Placement, group_by_domain};
use self::evidence::Response;
use self::exchange::Exchange;
pub use self::report::{
    Assessment, BrokenLink, ClusterReport, DomainReport, Incident, IncompleteCause, Outcomes, Problem,
    ServerMetrics, ServerReport,
};
use self::summary::{Phase, Summary};
use super::Node;
use crate::base::tasks;
use crate::gossip::actor::Stage;
use crate::gossip::readiness::Readiness;

/// How long a report is cached.
const CACHE_TIME: Duration = Duration::from_secs(1);
/// How many callers wait for a running survey. Further ones get an older report, so that they do not tie up status port connections.
const MAX_WAITERS: usize = 16;
/// The greatest age of such a report, and of one from a server that has closed its links.
const STALE_TIME: Duration = Duration::from_secs(5);
/// How long to wait for a direct response before also querying through a relay.
const DIRECT_TIME: Duration = Duration::from_millis(1_250);
/// How long a survey waits for responses.
const SURVEY_TIME: Duration = Duration::from_millis(2_500);
/// How long a new server waits for its bootstrap before a survey, because it knows nothing of the cluster until then.
const BOOTSTRAP_TIME: Duration = Duration::from_millis(1_500);
/// How often a survey checks whether the servers that it waits for have left.
const RECHECK_PAUSE: Duration = Duration::from_millis(250);
/// A problem that appears in two reports less than this far apart counts as ongoing.
const CONTINUED_MS: u64 = 30_000;

/// One server's survey state.
#[derive(Default)]
pub(crate) struct Surveys {
    exchange: Exchange,
    /// Held while a survey runs.
    running: Arc<Mutex<()>>,
    /// Each waiting caller holds a clone.
    waiters: Arc<()>,
    is_wanted: AtomicBool,
    status_address: OnceLock<SocketAddr>,
    last: parking_lot::Mutex<Option<(Instant, Arc<ClusterReport>)>>,
}

impl Surveys {
    /// Notes that somebody may ask this server for reports.
    pub(crate) fn expect_callers(&self) {
        self.is_wanted.store(true, Ordering::Relaxed);
    }

    /// Lets the other servers' reports name this server's first status endpoint.
    pub(crate) fn set_status_address(&self, address: SocketAddr) {
        let _ = self.status_address.set(address);
    }

    fn cached(&self, max_age: Duration) -> Option<Arc<ClusterReport>> {
        let last = self.last.lock();
        last.as_ref().filter(|(at, _)| at.elapsed() < max_age).map(|(_, report)| Arc::clone(report))
    }
}

impl ClusterReport {
    /// Queries all servers for their status. Takes one round trip, or up to 2.5 s while a server is unresponsive. The result is cached for
    /// 1 s, so any number of callers cause at most one survey per second. Cancel safe.
    pub async fn collect(node: &Node) -> Arc<Self> {
        let surveys = &node.inner.surveys;
        surveys.expect_callers();
        let waiter = Arc::clone(&surveys.waiters);
        loop {
            let running = Arc::clone(&surveys.running).try_lock_owned();
            let can_wait = running.is_ok() || Arc::strong_count(&waiter) <= MAX_WAITERS + 1;
            let can_renew = can_wait && *node.inner.stage.borrow() < Stage::Draining;
            if let Some(report) = surveys.cached(if can_renew { CACHE_TIME } else { STALE_TIME }) {
                return report;
            }
            if let Ok(running) = running {
                // In a task, because cancelled callers would otherwise start one survey after another.
                let node = node.clone();
                tasks::spawn(async move {
                    node.renew_report().await;
                    drop(running);
                });
            }
            drop(surveys.running.lock().await);
        }
    }
}

impl Node {
    /// If anybody may ask this server for reports, makes one that serves them while it closes its links.
    pub(super) async fn last_survey(&self) {
        let surveys = &self.inner.surveys;
        drop(surveys.running.lock().await);
        if surveys.is_wanted.load(Ordering::Relaxed) {
            ClusterReport::collect(self).await;
        }
    }

    async fn renew_report(&self) {
        let is_new = || matches!(self.readiness(), Readiness::Looking | Readiness::Bootstrap);
        let _ = tokio::time::timeout(BOOTSTRAP_TIME, self.until(|| !is_new())).await;
        let responses = self.survey().await;
        let now = self.inner.platform.wall_clock();
        let now_ms = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        let mut report = assemble(self.cluster(), &responses, now_ms);
        let mut last = self.inner.surveys.last.lock();
        // Without its links, a server cannot see the cluster. Its last report is still valid for a moment.
        if responses.by_server[&responses.requester].summary.phase == Phase::Draining
            && last.as_ref().is_some_and(|(at, _)| at.elapsed() < STALE_TIME)
        {
            return;
        }
        if let Some((_, before)) = last.as_ref().filter(|(_, it)| now_ms < it.time_unix_ms + CONTINUED_MS) {
            problems::keep_start_times(&mut report.problems, &before.problems);
        }
        *last = Some((Instant::now(), Arc::new(report)));
    }

    async fn survey(&self) -> Responses {
        let router = &self.engine().router;
        let sleep = |time| Arc::clone(&router.clock.active).sleep(time);
        let (mut direct_time, mut survey_time) = (pin!(sleep(DIRECT_TIME)), pin!(sleep(SURVEY_TIME)));
        let began = Instant::now();
        let linked = self.linked();
        let mut query = self.inner.surveys.exchange.begin(self.engine(), summary::digest(&linked));
        let mut direct: BTreeSet<String> =
            linked.iter().skip(1).filter(|it| it.can_answer).map(|it| it.id.clone()).collect();
        direct.iter().for_each(|id| query.send(id, id));
        let own = Summary { linked: Some(linked), ..self.summary().await };
        let own = Response { summary: own, relayed_by: None };
        let gossiped = self.members().iter().map(|member| (member.id.to_string(), member.facts)).collect();
        let mut responses = Responses {
            requester: self.id().to_string(),
            by_server: BTreeMap::new(),
            gossiped,
            domains: self.named_domains(),
        };
        responses.by_server.insert(responses.requester.clone(), own);
        let mut relayed = BTreeSet::new();
        let mut is_relaying = false;
        let mut recheck = pin!(sleep(RECHECK_PAUSE));
        let mut rechecks = 0_usize;
        loop {
            let elapsed_ms = began.elapsed().as_millis() as u64;
            let is_done =
                |id: &String| responses.by_server.contains_key(id) || responses.has_left(id, elapsed_ms);
            is_relaying |= direct.iter().all(is_done);
            if is_relaying {
                let mut relays = BTreeSet::new();
                for (target, relay) in responses.relays(&relayed, rechecks / 2) {
                    query.send(&target, &relay);
                    relayed.insert(target);
                    relays.insert(relay);
                }
                // The target may have left without ever linking to this server. Then only its relay has heard the goodbye.
                for id in relays.iter().filter(|_| rechecks > 0) {
                    query.send(id, id);
                }
            }
            let own = &responses.by_server[&responses.requester].summary;
            if own.phase == Phase::Draining || direct.iter().chain(&relayed).all(is_done) {
                break;
            }
            tokio::select! {
                biased;
                Some((id, response)) = query.next() => {
                    if direct.remove(&id) || relayed.contains(&id) || responses.by_server.contains_key(&id) {
                        responses.add(id, response);
                    }
                }
                () = &mut direct_time, if !is_relaying => is_relaying = true,
                () = &mut survey_time => break,
                () = &mut recheck => {
                    recheck.set(sleep(RECHECK_PAUSE));
                    rechecks += 1;
                    // A query or its response is lost when its link is replaced, or is not up at both ends yet.
                    if rechecks == 1 || rechecks.is_multiple_of(2) {
                        // A new server may have linked to this one meanwhile.
                        relayed.retain(|id| !responses.by_server.contains_key(id));
                        direct.extend(self.linked().into_iter().map(|it| it.id).filter(|id| relayed.contains(id)));
                        direct.iter().for_each(|id| query.send(id, id));
                        // The next iteration repeats the relayed queries that have no response.
                        relayed.clear();
                    }
                    self.refresh(&mut responses).await;
                }
            }
        }
        self.refresh(&mut responses).await;
        responses
    }

    /// Adds what this server has learned during its survey.
    async fn refresh(&self, responses: &mut Responses) {
        let Summary { phase, departures, .. } = self.summary().await;
        if let Some(Response { summary, .. }) = responses.by_server.get_mut(&responses.requester) {
            summary.departures = departures;
            if phase == Phase::Draining {
                summary.phase = phase;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_fenced_server_is_ready_and_its_problem_has_the_remedy() {
        let node = Node::builder().id("a").listen("127.0.0.1:0").start().await.unwrap();
        let mut responses = node.survey().await;
        responses.by_server.get_mut("a").unwrap().summary.is_fenced = true;
        let report = assemble(node.cluster(), &responses, 0);
        let [problem] = &report.problems[..] else { panic!("{report:?}") };
        assert_eq!((problem.kind.as_str(), report.servers[0].state.as_str()), ("fenced", "ready"));
        assert!(problem.message.contains("start a server in another domain"), "{problem:?}");
    }
}
