//! Emitters in the simulated cluster. Each message goes to the pages, and to one client without replay on every server.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use roomcast::{Emitter, Event, NodeBuilder};
use roomcast_testing::Rule;
use roomcast_testing::backend::Backend;
use tokio::sync::mpsc;

use super::guests;
use super::oracle::Said;
use super::server::{PLAIN, Source};
use super::world::{FOREVER, SERVERS, World};

/// An emitter that runs undisturbed for this long has delivered its messages, also after a pause.
pub(super) const DELIVERED: Duration = Duration::from_secs(2);
/// After a partition, the links are back within this time: a dial times out, and the next one follows its backoff.
const RELINKED: Duration = Duration::from_secs(7);

/// A running emitter.
pub(super) struct Job {
    process: usize,
    /// Takes the id and the rooms of a message. Dropping it closes the emitter.
    messages: Option<mpsc::UnboundedSender<(usize, Vec<String>)>>,
    report: Arc<Mutex<Report>>,
    /// How many more messages it emits before it closes.
    remaining: usize,
    /// The messages that are not due yet.
    pending: Vec<usize>,
    started: Duration,
    /// Since when nothing has kept it from delivering.
    free_since: Duration,
    is_paused: bool,
    /// Whether all servers have shared a host or a domain at some time since its start.
    has_seen_one_host: bool,
    /// Set while it is partitioned: the index in the history.
    cut: Option<usize>,
}

/// What the emitter has told its program.
#[derive(Default)]
struct Report {
    is_connected: bool,
    /// The last message before a successful `flush` or `close`.
    flushed: Option<usize>,
    open_flushes: usize,
    error: Option<String>,
    /// The servers for which it has reported a gap.
    missed: Vec<String>,
    has_ended: bool,
}

impl Job {
    fn can_emit(&self) -> bool {
        self.messages.is_some() && !self.is_paused && self.report.lock().is_connected
    }
}

impl World<'_> {
    /// Starts an emitter that closes after this many messages. Returns its host.
    pub(super) fn start_emitter(&mut self, remaining: usize) -> usize {
        let process = self.next_process();
        self.start_job(process, remaining, |_| ())
    }

    /// Starts a long-lived emitter that sends only kept messages.
    pub(super) fn start_kept_emitter(&mut self) -> usize {
        let process = self.next_process();
        self.history.only_kept.insert(process);
        self.start_job(process, usize::MAX, |_| ())
    }

    /// A process emits after its server has drained, as in Node.js and Python while HTTP requests finish.
    pub(super) fn start_late_emitter(
        &mut self,
        process: usize,
        follow: impl FnOnce(&Emitter) + Send + 'static,
    ) -> usize {
        self.history.only_kept.insert(process);
        self.start_job(process, 9, follow)
    }

    fn start_job(
        &mut self,
        process: usize,
        remaining: usize,
        prepare: impl FnOnce(&Emitter) + Send + 'static,
    ) -> usize {
        let has_plain = !self.history.only_kept.contains(&process);
        let host = (guests::HOSTS.end..usize::MAX).find(|host| !self.jobs.contains_key(host)).unwrap();
        let (messages, next) = mpsc::unbounded_channel();
        let job = Job {
            process,
            messages: Some(messages),
            report: Arc::default(),
            remaining,
            pending: Vec::new(),
            started: self.now(),
            free_since: self.now(),
            is_paused: false,
            has_seen_one_host: false,
            cut: None,
        };
        self.cluster.note(format!("emitter {host} starts as process {}", job.process));
        let report = Arc::clone(&job.report);
        self.cluster.simulation().start_emitter(host, SERVERS, async move |builder| {
            let result = run(builder, prepare, has_plain, next, &report).await;
            let mut report = report.lock();
            report.error = result.err().map(|error| error.to_string());
            report.has_ended = true;
        });
        self.jobs.insert(host, job);
        host
    }

    /// Starts a long-lived emitter, and waits until it is connected.
    pub(super) async fn connect_emitter(&mut self) -> usize {
        let host = self.start_emitter(usize::MAX);
        while !self.jobs[&host].can_emit() {
            self.run_ms(20..21).await;
        }
        host
    }

    pub(super) fn close_emitter(&mut self, host: usize) {
        self.job(host).messages = None;
    }

    /// Ends an emitter without a goodbye. Its pending messages are not owed to anybody.
    pub(super) fn kill_emitter(&mut self, host: usize) {
        self.cluster.note(format!("emitter {host} ends"));
        self.heal_emitter(host);
        self.cluster.simulation().kill_emitter(host);
        self.jobs.remove(&host);
    }

    pub(super) fn pause_emitter(&mut self, host: usize) {
        self.cluster.note(format!("emitter {host} is paused"));
        self.cluster.simulation().freeze(host);
        self.job(host).is_paused = true;
    }

    /// Partitions an emitter from some servers.
    pub(super) fn cut_emitter(&mut self, host: usize, servers: &[usize]) {
        self.cluster.note(format!("emitter {host} is cut off from {servers:?}"));
        servers.iter().for_each(|server| self.set_rule(host, *server, &Rule::cut()));
        if self.jobs[&host].cut.is_none() {
            self.job(host).cut = Some(self.history.emitter_cuts.len());
            self.history.emitter_cuts.push(self.now()..FOREVER);
        }
    }

    /// Ends a pause and a partition.
    pub(super) fn resume_emitter(&mut self, host: usize) {
        self.cluster.note(format!("emitter {host} is undisturbed"));
        self.heal_emitter(host);
        if std::mem::take(&mut self.job(host).is_paused) {
            self.cluster.simulation().thaw(host);
        }
    }

    /// Emits a message, and returns its id.
    pub(super) fn publish(&mut self, host: usize, room: Option<&str>, also: Option<&str>) -> usize {
        let id = self.history.said.len();
        self.history.said.push(Said {
            room: room.map(str::to_owned),
            also: also.map(str::to_owned),
            except: None,
            process: self.jobs[&host].process,
            source: Source::Emitter,
            at: self.now(),
            due: FOREVER,
            flushed: None,
        });
        let job = self.job(host);
        let rooms = room.into_iter().chain(also).map(str::to_owned).collect();
        job.messages.as_ref().unwrap().send((id, rooms)).unwrap();
        job.pending.push(id);
        job.remaining -= 1;
        job.messages.take_if(|_| job.remaining == 0);
        id
    }

    /// Starts short-lived emitters, and lets the running ones emit.
    pub(super) fn emit_from_emitters(&mut self) {
        if self.job_rate > 0 && self.cluster.pick(0..100) < self.job_rate {
            let messages = self.pick(&[1, 1, 3]);
            self.start_emitter(messages);
        }
        for host in self.emitters() {
            let job = &self.jobs[&host];
            if job.can_emit() && (job.remaining < 10 || self.cluster.pick(0..200) < self.rate) {
                let (room, also) = self.pick_rooms();
                self.publish(host, room.as_deref(), also.as_deref());
            }
        }
    }

    /// Marks messages as due, and removes the emitters that have ended.
    pub(super) fn watch_emitters(&mut self) {
        let now = self.now();
        let is_disturbed = self.history.silences.last().is_some_and(|it| now < it.end);
        let has_one_host = self.has_one_host();
        for host in self.emitters() {
            let job = self.jobs.get_mut(&host).unwrap();
            job.has_seen_one_host |= has_one_host;
            if job.cut.is_some() || is_disturbed {
                job.free_since = now + RELINKED;
            } else if job.is_paused {
                job.free_since = job.free_since.max(now);
            }
            let mut report = job.report.lock();
            job.pending.retain(|id| {
                let said = &mut self.history.said[*id];
                let is_due = report.flushed >= Some(*id) || now >= said.at.max(job.free_since) + DELIVERED;
                if is_due {
                    said.due = now;
                }
                !is_due
            });
            if let Some(error) = report.error.take() {
                let during = job.started..now;
                let is_unconfirmed = |server: &String| self.history.is_unconfirmed_crash(server, &during);
                let lacks_second_copy = job.has_seen_one_host
                    && !report.missed.is_empty()
                    && report.missed.iter().all(is_unconfirmed);
                assert!(
                    self.history.is_cut(&during)
                        || self.history.has_forgotten_crash(&during)
                        || lacks_second_copy,
                    "emitter {host} reports without a cause: {error}, for {:?}",
                    report.missed
                );
                self.emitter_errors.push(error);
            }
            if report.has_ended {
                assert_eq!(report.open_flushes, 0, "a flush of emitter {host} outlasts its close");
                drop(report);
                self.kill_emitter(host);
            }
        }
    }

    /// Closes all emitters, once their messages are due.
    pub(super) async fn finish_emitters(&mut self) {
        (self.rate, self.job_rate) = (0, 0);
        self.emitters().into_iter().for_each(|host| self.resume_emitter(host));
        let end = self.now() + Duration::from_secs(60);
        while self.jobs.values().any(|job| !job.pending.is_empty() || job.report.lock().open_flushes > 0) {
            assert!(self.now() < end, "a flush of the emitters {:?} does not end", self.emitters());
            self.run_ms(20..21).await;
        }
        self.emitters().into_iter().for_each(|host| self.close_emitter(host));
        let end = self.now() + Duration::from_secs(20);
        while !self.jobs.is_empty() {
            assert!(self.now() < end, "the emitters {:?} do not close", self.emitters());
            self.run_ms(20..21).await;
        }
    }

    pub(super) fn emitters(&self) -> Vec<usize> {
        self.jobs.keys().copied().collect()
    }

    fn has_one_host(&mut self) -> bool {
        let serving = self.serving();
        let domains = BTreeSet::from_iter(serving.iter().filter_map(|it| self.hosts.get(*it)));
        let addresses =
            BTreeSet::from_iter(serving.iter().map(|it| self.cluster.simulation().address(*it).ip()));
        domains.len() == 1 || addresses.len() == 1
    }

    fn heal_emitter(&mut self, host: usize) {
        if let Some(cut) = self.job(host).cut.take() {
            self.history.emitter_cuts[cut].end = self.now();
            (0..SERVERS).for_each(|server| self.set_rule(host, server, &Rule::default()));
        }
    }

    fn set_rule(&mut self, host: usize, server: usize, rule: &Rule) {
        self.cluster.simulation().rule(host, server, rule);
        self.cluster.simulation().rule(server, host, rule);
    }

    fn job(&mut self, host: usize) -> &mut Job {
        self.jobs.get_mut(&host).unwrap()
    }
}

async fn run(
    builder: NodeBuilder,
    prepare: impl FnOnce(&Emitter),
    has_plain: bool,
    mut next: mpsc::UnboundedReceiver<(usize, Vec<String>)>,
    report: &Arc<Mutex<Report>>,
) -> Result<(), Box<dyn std::error::Error>> {
    let emitter = builder.connect().await?.keep_missed();
    prepare(&emitter);
    report.lock().is_connected = true;
    let mut events = emitter.events();
    let pages = emitter.of("/")?;
    let plain = emitter.of(PLAIN)?;
    let mut last = None;
    while let Some((id, rooms)) = next.recv().await {
        let selection = if rooms.is_empty() { pages.all() } else { pages.to(&rooms) };
        selection.emit_event("said", &(id, ""))?;
        if has_plain {
            plain.all().emit(id.to_string())?;
        }
        report.lock().open_flushes += 1;
        last = Some(id);
        let emitter = emitter.clone();
        let report = Arc::clone(report);
        tokio::spawn(async move {
            if emitter.flush().await.is_ok() {
                let mut report = report.lock();
                report.flushed = report.flushed.max(last);
            }
            report.lock().open_flushes -= 1;
        });
    }
    let closed = emitter.close().await;
    tokio::time::sleep(Duration::from_millis(1)).await;
    while let Some(event) = tokio::task::unconstrained(events.recv()).now_or_never().flatten() {
        if let Event::Gap { peer, .. } = event {
            report.lock().missed.push(peer.to_string());
        }
    }
    closed?;
    report.lock().flushed = last;
    Ok(())
}
