//! Asks the servers for the cluster report throughout a play, and judges each report against the faults that were really injected.
//!
//! A report has no problem without a cause, and no lasting cause without a problem.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roomcast::status::{ClusterReport, Problem};

use super::Simulation;
use super::faults::{Cause, Faults};
use crate::agent::id;
use crate::history::named_servers;

const SECOND: Duration = Duration::from_secs(1);
/// The pause between two checks, which go to the servers in turn. In addition, each server is asked as it starts and as it leaves.
const PAUSE: Duration = Duration::from_millis(370);
/// A fault shows within this time, and its problem ends within this time after it.
const NOTICED: Duration = Duration::from_secs(10);
/// Messages for a dead server are given up within 25 s, and that is a problem for 10 s.
const LOSSES_END: Duration = Duration::from_secs(40);
/// How long a crash is a problem.
const CRASH_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Checks {
    next: Duration,
    turn: usize,
    pending: Vec<Pending>,
    reports: usize,
    first_wrong: Option<String>,
}

struct Pending {
    server: usize,
    asked: Duration,
    report: Arc<Mutex<Option<Arc<ClusterReport>>>>,
}

struct Check<'a> {
    faults: &'a Faults,
    server: usize,
    /// From the request to the response.
    time: Range<Duration>,
    report: &'a ClusterReport,
}

impl Simulation {
    /// Checks the health reports from now on. All hosts must be servers.
    pub(crate) fn watch_health(&mut self) {
        self.checks = Some(Checks::default());
    }

    pub(crate) fn first_wrong_report(&mut self) -> Option<String> {
        let checks = self.checks.take()?;
        checks.first_wrong.or((checks.reports == 0).then(|| "no server has reported its health".to_owned()))
    }

    pub(super) fn ask_for_health(&mut self, server: usize) {
        let host = &self.hosts[server];
        let is_free = |checks: &Checks| !checks.pending.iter().any(|it| it.server == server && it.is_open());
        if host.is_running && !host.is_frozen && self.checks.as_ref().is_some_and(is_free) {
            let report = self.begin(server, async |node| ClusterReport::collect(&node).await);
            self.checks.get_or_insert_default().pending.push(Pending { server, asked: self.now, report });
        }
    }

    /// Called after each step.
    pub(super) fn check_health(&mut self) {
        let Some(checks) = &mut self.checks else { return };
        for Pending { server, asked, report } in checks.pending.extract_if(.., |it| !it.is_open()) {
            let Some(report) = report.lock().take() else { continue };
            checks.reports += 1;
            let check = Check { faults: &self.faults, server, time: asked..self.now, report: &report };
            if checks.first_wrong.is_none() {
                checks.first_wrong = check.why_wrong().map(|why| {
                    format!("the health report of s{server} at {:?} {why}\n{report:?}", check.time)
                });
            }
        }
        if self.now >= checks.next {
            checks.next = self.now + PAUSE;
            checks.turn = (checks.turn + 1) % self.hosts.len();
            let server = checks.turn;
            self.ask_for_health(server);
        }
    }
}

impl Pending {
    /// False once the server has responded or ended.
    fn is_open(&self) -> bool {
        Arc::strong_count(&self.report) > 1
    }
}

impl Check<'_> {
    fn why_wrong(&self) -> Option<String> {
        if let Some(problem) = self.report.problems.iter().find(|problem| !self.has_cause(problem)) {
            return Some(format!("has a problem without a cause: {} ({})", problem.kind, problem.message));
        }
        let since_start = Duration::ZERO..self.time.end;
        for incident in &self.report.incidents {
            let explains = |server, cause| match &*incident.kind {
                "crashed" => cause == Cause::Crash(server),
                "restarted" => cause == Cause::Crash(server) || cause == Cause::Leave(server),
                "refused" => cause == Cause::ClockBack(server),
                _ => false,
            };
            let has_cause =
                |server| self.faults.any(&since_start, Duration::ZERO, |cause| explains(server, cause));
            if !named_servers(&incident.message).any(has_cause) {
                return Some(format!("has an incident without a cause: {}", incident.message));
            }
        }
        let missed =
            self.faults.during(&self.time, CRASH_TIME).find(|(cause, period)| self.misses(*cause, period));
        missed.map(|(cause, period)| format!("misses {cause:?} since {:?}", period.start))
    }

    fn has_cause(&self, problem: &Problem) -> bool {
        let named: Vec<usize> = problem.servers.iter().flat_map(|id| named_servers(id)).collect();
        let recent = |test: &dyn Fn(Cause) -> bool| self.faults.any(&self.time, NOTICED, test);
        let is_failure = |cause: Cause| cause.silences() || matches!(cause, Cause::Crash(_));
        let slows = |cause: Cause| is_failure(cause) || matches!(cause, Cause::Narrow { .. });
        let is_hidden = |server: &usize| {
            recent(&|it| is_failure(it) && it.touches(*server) || it.silences() && it.touches(self.server))
        };
        let has_crashed = |server: &usize| {
            let mut faults = self.faults.during(&self.time, CRASH_TIME + NOTICED);
            faults.any(|(cause, period)| {
                cause == Cause::Crash(*server) && self.time.start < period.start + CRASH_TIME + NOTICED
            })
        };
        match &*problem.kind {
            "crashed" => named.iter().all(has_crashed),
            "missing" => named.iter().all(|server| {
                self.faults
                    .any(&(Duration::ZERO..self.time.end), Duration::ZERO, |it| it == Cause::Crash(*server))
            }),
            "unreachable" | "no_answer" => named.iter().all(is_hidden),
            "link_down" => named[1..]
                .iter()
                .all(|other| recent(&|it| is_failure(it) && (it.touches(named[0]) || it.touches(*other)))),
            "seed" | "not_ready" | "fenced" => recent(&is_failure),
            "losses" => self.faults.any(&self.time, LOSSES_END, |it| {
                is_failure(it) && named.iter().any(|server| it.touches(*server))
            }),
            "backlog" => recent(&|it| slows(it) && named.iter().any(|server| it.touches(*server))),
            "memory" => recent(&slows),
            _ => false,
        }
    }

    /// Whether a fault has to show in the report, and does not.
    fn misses(&self, cause: Cause, period: &Range<Duration>) -> bool {
        let since = period.start..self.time.end;
        let onset = period.start..period.start;
        let ran = |server, time| {
            !self.faults.any(time, 2 * SECOND, |it| it == Cause::Crash(server) || it == Cause::Leave(server))
        };
        let names = |server| self.report.problems.iter().any(|problem| problem.servers.contains(&id(server)));
        let goes_on = period.end > self.time.end;
        // A server knows nothing of the time before its start, and little of the time of its stall.
        if self.time.start < period.start + NOTICED
            || !ran(self.server, &since)
            || self.faults.any(&self.time, NOTICED, |it| it == Cause::Stall(self.server))
        {
            return false;
        }
        let was_in_touch = |server| {
            !self.faults.any(&onset, NOTICED, |it| {
                it != cause && it.silences() && (it.touches(server) || it.touches(self.server))
            })
        };
        match cause {
            Cause::Cut { from, to } => goes_on && ran(from, &since) && ran(to, &since) && self.report.healthy,
            Cause::Stall(server) => {
                goes_on
                    && (self.report.healthy || ran(server, &onset) && was_in_touch(server) && !names(server))
            }
            Cause::Crash(server) => {
                self.time.end + NOTICED < period.start + CRASH_TIME && was_in_touch(server) && !names(server)
            }
            _ => false,
        }
    }
}
