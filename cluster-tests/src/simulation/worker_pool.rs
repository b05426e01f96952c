//! The worker threads on which simulated servers run. Within a step, servers are independent, so large clusters run in parallel.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use super::entropy;
use super::machine::Machine;

/// The running servers of a thread, by number. They never leave their thread.
pub(super) type Machines = BTreeMap<usize, Machine>;
type Job = Box<dyn FnOnce(&mut Machines) + Send>;

/// The simulation's own thread and its workers. A server's index selects its thread.
pub(super) struct WorkerPool {
    own: Machines,
    others: Vec<Worker>,
}

/// A thread that runs jobs until it is dropped.
struct Worker {
    jobs: Option<Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl WorkerPool {
    /// A pool of `threads` threads, including the calling one.
    pub(super) fn new(threads: usize) -> Self {
        Self { own: Machines::new(), others: (1..threads).map(|_| Worker::start()).collect() }
    }

    /// Runs a job on the thread of a server, and returns its result.
    pub(super) fn on<T: Send + 'static>(
        &mut self,
        server: usize,
        job: impl FnOnce(&mut Machines) -> T + Send + 'static,
    ) -> T {
        match (server % (self.others.len() + 1)).checked_sub(1) {
            None => job(&mut self.own),
            Some(other) => result(&self.others[other].begin(job)),
        }
    }

    /// Runs a job on all threads at the same time, and waits for all.
    pub(super) fn all(&mut self, job: impl Fn(&mut Machines) + Clone + Send + 'static) {
        let others: Vec<_> = self.others.iter().map(|other| other.begin(job.clone())).collect();
        job(&mut self.own);
        others.iter().for_each(result);
    }
}

impl Worker {
    fn start() -> Self {
        let (jobs, next) = channel::<Job>();
        let seed = entropy::child_seed();
        let thread = thread::spawn(move || {
            if let Some(seed) = seed {
                entropy::seed_thread(seed);
            }
            let mut machines = Machines::new();
            next.into_iter().for_each(|job| job(&mut machines));
        });
        Self { jobs: Some(jobs), thread: Some(thread) }
    }

    /// Submits a job. The receiver gets its result.
    fn begin<T: Send + 'static>(&self, job: impl FnOnce(&mut Machines) -> T + Send + 'static) -> Receiver<T> {
        let (done, result) = channel();
        let job = move |machines: &mut Machines| _ = done.send(job(machines));
        // Fails if the thread has ended with a panic. Then `result` panics, too.
        let _ = self.jobs.as_ref().map(|jobs| jobs.send(Box::new(job)));
        result
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.jobs = None;
        // The thread has printed its panic, if it had one.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn result<T>(job: &Receiver<T>) -> T {
    job.recv().expect("the thread of the server has not failed")
}
