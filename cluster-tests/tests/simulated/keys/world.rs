//! Simulated servers whose applications claim keys, and the record of who holds each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use roomcast::{KeyError, Keys, Node, ReleaseReason};
use roomcast_testing::Rule;
use roomcast_testing::backend::Backend;
use roomcast_testing::simulation::Simulation;
use tokio::time::sleep;

pub(super) const SECOND: Duration = Duration::from_secs(1);
const SLICE: Duration = Duration::from_millis(50);
/// Each server can become a seed.
pub(super) const MAX_SERVERS: usize = 7;

/// A process: its server, and the number of its start.
pub(super) type Run = (usize, u64);

#[derive(Default)]
pub(super) struct Record {
    pub(super) now: Duration,
    /// The processes that have been told that they hold a key, and whose release of it has not ended.
    pub(super) holders: BTreeMap<String, BTreeSet<Run>>,
    /// The times at which a key got a second holder.
    pub(super) doubles: Vec<(Duration, String, BTreeSet<Run>)>,
    pub(super) releases: Vec<(String, Run, ReleaseReason)>,
    /// The database: for each saved key, the number of the latest win whose holder has begun a save.
    pub(super) store: BTreeMap<String, u64>,
    /// The number of each holder's win.
    won: BTreeMap<(String, Run), u64>,
    /// The saves that have begun after that of a later holder.
    pub(super) overwrites: Vec<(String, Run)>,
    /// The claims that have not ended, with their start.
    pub(super) open: BTreeMap<u64, (Run, Duration)>,
    pub(super) claims: u64,
    pub(super) wins: u64,
    /// When each claim that failed had begun.
    pub(super) failures: Vec<(Duration, Run, String, KeyError)>,
    pub(super) keys: BTreeMap<usize, (Run, Keys)>,
    drained: Vec<usize>,
}

impl Record {
    fn save(&mut self, key: &str, run: Run) {
        let Some(&win) = self.won.get(&(key.to_owned(), run)) else { return };
        let saved = self.store.entry(key.to_owned()).or_default();
        if std::mem::replace(saved, win) > win {
            self.overwrites.push((key.to_owned(), run));
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Stopped,
    Running,
    Frozen,
    Leaving,
}

pub(super) struct World {
    pub(super) simulation: Simulation,
    pub(super) record: Arc<Mutex<Record>>,
    pub(super) states: [State; MAX_SERVERS],
    pub(super) dice: StdRng,
    pub(super) idle_time: Duration,
    /// The number of servers among the seeds.
    pub(super) seeds: usize,
    pub(super) has_one_seed: bool,
    starts: u64,
    /// When each crash happened.
    crashes: Vec<Duration>,
}

impl World {
    pub(super) fn new(seed: u64, servers: usize, idle_time: Duration) -> Self {
        let mut world = Self::empty(seed, servers, idle_time);
        (0..servers).for_each(|server| world.start(server));
        world
    }

    /// No server runs yet.
    pub(super) fn empty(seed: u64, servers: usize, idle_time: Duration) -> Self {
        Self {
            simulation: Simulation::new(seed, |_| {}),
            record: Arc::default(),
            states: [State::Stopped; MAX_SERVERS],
            dice: StdRng::seed_from_u64(seed),
            idle_time,
            seeds: servers,
            has_one_seed: false,
            starts: 0,
            crashes: Vec::new(),
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.record.lock().now
    }

    pub(super) fn servers(&self, state: State) -> Vec<usize> {
        (0..MAX_SERVERS).filter(|server| self.states[*server] == state).collect()
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = Backend::now(&self.simulation) + time;
        while Backend::now(&self.simulation) < end {
            self.simulation.run(SLICE.min(end - Backend::now(&self.simulation)));
            self.record.lock().now = Backend::now(&self.simulation);
            let drained = std::mem::take(&mut self.record.lock().drained);
            drained.into_iter().for_each(|server| self.end(server));
        }
    }

    pub(super) fn start(&mut self, server: usize) {
        self.start_as(server, false);
    }

    /// Restarts a server within a millisecond, under a new id, as a supervisor does with the default settings.
    pub(super) fn restart_at_once(&mut self, server: usize) {
        self.kill(server);
        self.start_as(server, true);
    }

    fn start_as(&mut self, server: usize, has_new_id: bool) {
        self.seeds = if self.has_one_seed { 1 } else { self.seeds.max(server + 1) };
        self.starts += 1;
        let id = format!("s{server}-{}", self.starts);
        self.simulation.start_with(server, self.seeds, move |it| if has_new_id { it.id(id) } else { it });
        self.states[server] = State::Running;
        let (run, record, idle_time) = ((server, self.starts), Arc::clone(&self.record), self.idle_time);
        let save_time = Duration::from_millis(self.dice.random_range(0..400));
        self.spawn(server, async move |node| {
            let released = Arc::clone(&record);
            let on_release = async move |key: String, reason| {
                if reason != ReleaseReason::Conflict {
                    released.lock().save(&key, run);
                }
                sleep(save_time).await;
                let mut record = released.lock();
                record.holders.entry(key.clone()).or_default().remove(&run);
                record.won.remove(&(key.clone(), run));
                record.releases.push((key, run, reason));
                Ok(())
            };
            let keys = Keys::builder(on_release).idle_time(idle_time).start(&node).unwrap();
            record.lock().keys.insert(server, (run, keys));
        });
    }

    pub(super) fn kill(&mut self, server: usize) {
        self.crashes.push(self.now());
        self.end(server);
    }

    /// Whether more servers have crashed within the minute before `time` than run now. Without a witness, a crash looks like a firewall, so the
    /// remaining servers may take themselves for a minority.
    pub(super) fn may_be_minority(&self, time: Duration) -> bool {
        let crashes = self.crashes.iter().filter(|crash| time < **crash + 60 * SECOND);
        crashes.count() > self.servers(State::Running).len()
    }

    fn end(&mut self, server: usize) {
        self.simulation.kill(server);
        self.states[server] = State::Stopped;
        let mut record = self.record.lock();
        record.holders.values_mut().for_each(|holders| holders.retain(|(other, _)| *other != server));
        record.open.retain(|_, ((other, _), _)| *other != server);
        record.keys.remove(&server);
    }

    pub(super) fn leave(&mut self, server: usize) {
        self.states[server] = State::Leaving;
        let record = Arc::clone(&self.record);
        self.spawn(server, async move |node| {
            node.drain().await;
            node.stop().await;
            let mut record = record.lock();
            let kept = record.holders.iter().find(|(_, holders)| holders.iter().any(|(it, _)| *it == server));
            assert_eq!(kept, None, "server {server} has drained without a release");
            record.drained.push(server);
        });
    }

    pub(super) fn freeze(&mut self, server: usize) {
        self.simulation.freeze(server);
        self.states[server] = State::Frozen;
    }

    pub(super) fn cut(&mut self, first: usize, second: usize) {
        self.simulation.rule(first, second, &Rule::cut());
        self.simulation.rule(second, first, &Rule::cut());
    }

    pub(super) fn isolate(&mut self, side: &[usize]) {
        for other in (0..MAX_SERVERS).filter(|other| !side.contains(other)) {
            side.iter().for_each(|server| self.cut(*server, other));
        }
    }

    /// Ends all stalls and cuts.
    pub(super) fn heal(&mut self) {
        for server in self.servers(State::Frozen) {
            self.simulation.thaw(server);
            self.states[server] = State::Running;
        }
        for from in 0..MAX_SERVERS {
            (0..MAX_SERVERS).for_each(|to| self.simulation.rule(from, to, &Rule::default()));
        }
    }

    /// Makes these servers claim a key at the same moment.
    pub(super) fn claim(&mut self, servers: &[usize], key: &str) {
        for server in servers {
            let (record, key) = (Arc::clone(&self.record), key.to_owned());
            let (run, keys) = record.lock().keys[server].clone();
            self.simulation.spawn(*server, async move |_| claim(&record, run, &keys, key).await);
        }
    }

    /// What the server itself says.
    pub(super) fn holds(&mut self, server: usize, key: &'static str) -> bool {
        let keys = self.record.lock().keys[&server].1.clone();
        self.simulation.on(server, SECOND, async move |_| keys.holds(key)).unwrap()
    }

    /// The servers that hold a key.
    pub(super) fn holders(&self, key: &str) -> Vec<usize> {
        self.record.lock().holders.get(key).into_iter().flatten().map(|(server, _)| *server).collect()
    }

    /// Lets a server claim a key until it has it, and returns how long that took.
    pub(super) fn time_to_take(&mut self, server: usize, key: &str) -> Duration {
        let began = self.now();
        while !self.holders(key).contains(&server) {
            assert!(self.now() - began < 90 * SECOND, "server {server} does not get the key {key}");
            self.claim(&[server], key);
            self.run(2 * SLICE);
        }
        self.now() - began
    }

    /// Runs the first steps of a future before it returns.
    fn spawn<F: Future<Output = ()> + 'static>(
        &mut self,
        server: usize,
        work: impl FnOnce(Node) -> F + Send + 'static,
    ) {
        self.simulation.on(server, Duration::from_micros(1), work);
    }
}

async fn claim(record: &Mutex<Record>, run: Run, keys: &Keys, key: String) {
    let (number, began) = {
        let record = &mut *record.lock();
        record.claims += 1;
        record.open.insert(record.claims, (run, record.now));
        (record.claims, record.now)
    };
    let result = keys.claim(&key).await;
    let record = &mut *record.lock();
    record.open.remove(&number);
    match result {
        Ok(true) => {
            // A key that has only been claimed would not become idle within the run.
            keys.adopt(&key).expect("this server has just claimed it");
            let holders = record.holders.entry(key.clone()).or_default();
            if holders.insert(run) {
                record.wins += 1;
                record.won.insert((key.clone(), run), record.wins);
                if holders.len() > 1 {
                    record.doubles.push((record.now, key, holders.clone()));
                }
            }
        }
        Ok(false) => {}
        Err(error) => record.failures.push((began, run, key, error)),
    }
}
