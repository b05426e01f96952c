//! The CPU time, memory, files and traffic of the measured processes. Every benchmark with clients takes them from here, in all languages.

use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use serde::Deserialize;
use tokio::time::Instant;

use crate::measure::quantile;
use crate::{DEADLINE, Outcome, print};

/// The processes count as idle after this long below [`IDLE_SHARE`] of a core.
const IDLE_TIME: Duration = Duration::from_millis(200);
const IDLE_SHARE: f64 = 0.1;
/// A Python server may take this long to run a signal handler.
const SIGNAL_TIME: Duration = Duration::from_millis(400);

/// Process ids.
#[derive(Deserialize)]
pub(crate) struct Processes {
    servers: Vec<u32>,
    /// The broker and the relays, if there are any.
    others: Vec<u32>,
    /// Whether all run in the namespace of `benches/servers/namespace.rs`.
    has_link_counter: bool,
}

impl Processes {
    /// The user and system time of all their threads so far. Nothing is deducted for their idle work.
    pub(crate) fn cpu_us(&self) -> Outcome<f64> {
        self.all().map(cpu_us).sum()
    }

    /// Waits until they have finished their deferred work, and returns their CPU time.
    pub(crate) fn idle(&self) -> Outcome<f64> {
        let begun = Instant::now();
        let mut before = self.cpu_us()?;
        // Thirty idle servers together exceed the share of one.
        let share = IDLE_SHARE.max(self.servers.len() as f64 / 50.0);
        while begun.elapsed() < DEADLINE {
            sleep(IDLE_TIME);
            let now = self.cpu_us()?;
            if now - before < IDLE_TIME.as_secs_f64() * 1e6 * share {
                return Ok(now);
            }
            before = now;
        }
        Err("the servers do not become idle".into())
    }

    /// The resident memory of all of them.
    pub(crate) fn resident_kib(&self) -> Outcome<f64> {
        self.all().map(resident_kib).sum()
    }

    /// The mean resident memory of a server.
    pub(crate) fn server_kib(&self) -> Outcome<f64> {
        Ok(self.servers.iter().copied().map(resident_kib).sum::<Outcome<f64>>()? / self.servers.len() as f64)
    }

    /// Their resident memory after a full garbage collection. The servers in Node.js and Python collect on SIGURG, which all other
    /// programs ignore.
    pub(crate) fn retained_kib(&self) -> Outcome<f64> {
        for process in self.all() {
            kill_process(Pid::from_raw(process.try_into()?).ok_or("a process has the id 0")?, Signal::URG)?;
        }
        sleep(SIGNAL_TIME);
        self.idle()?;
        self.resident_kib()
    }

    /// The median resident memory of a server.
    pub(crate) fn server_resident_kib(&self) -> Outcome<f64> {
        let mut sizes = self.servers.iter().copied().map(resident_kib).collect::<Outcome<Vec<_>>>()?;
        sizes.sort_by(f64::total_cmp);
        Ok(quantile(&sizes, 0.5))
    }

    /// The open files of all of them.
    pub(crate) fn open_files(&self) -> Outcome<f64> {
        self.all().map(|process| Ok(std::fs::read_dir(format!("/proc/{process}/fd"))?.count() as f64)).sum()
    }

    /// The bytes that they have sent to each other so far, with IP headers. This starts a program, so call it between measurements.
    pub(crate) fn link_bytes(&self) -> Outcome<Option<f64>> {
        if !self.has_link_counter {
            return Ok(None);
        }
        let counter =
            String::from_utf8(Command::new("nft").arg("list counter ip bench links").output()?.stdout)?;
        first_number(counter.split_once("bytes").ok_or("nft does not show the counter of the links")?.1)
            .map(Some)
    }

    /// Prints their traffic since an earlier result of [`Self::link_bytes`].
    pub(crate) fn print_traffic(&self, prefix: &str, before: Option<f64>, messages: usize) -> Outcome<()> {
        if let Some((before, now)) = before.zip(self.link_bytes()?) {
            print(&format!("{prefix}bytes between servers per message"), (now - before) / messages as f64);
        }
        Ok(())
    }

    /// Starts a measurement.
    pub(crate) fn start(&self) -> Outcome<Stopwatch<'_>> {
        let own_us = cpu_us(std::process::id())?;
        Ok(Stopwatch { processes: self, cpu_us: self.cpu_us()?, own_us, begun: Instant::now() })
    }

    fn all(&self) -> impl Iterator<Item = u32> {
        self.servers.iter().chain(&self.others).copied()
    }
}

/// The clocks at the start of a measurement.
pub(crate) struct Stopwatch<'a> {
    processes: &'a Processes,
    cpu_us: f64,
    own_us: f64,
    begun: Instant,
}

/// The result of a measurement.
pub(crate) struct Usage {
    pub(crate) seconds: f64,
    /// Of the servers and the broker.
    pub(crate) cpu_us: f64,
    /// The CPU use of the load generator, in percent of a core. It has one thread, so near 100 it limits the throughput.
    pub(crate) own_percent: f64,
}

impl Stopwatch<'_> {
    pub(crate) fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(crate) fn stop(self) -> Outcome<Usage> {
        let seconds = self.elapsed().as_secs_f64();
        let own_percent = (cpu_us(std::process::id())? - self.own_us) / 1e4 / seconds;
        Ok(Usage { seconds, cpu_us: self.processes.cpu_us()? - self.cpu_us, own_percent })
    }
}

/// Blocks the load generator, whose clients read nothing meanwhile.
#[expect(clippy::disallowed_methods, reason = "the CPU time of other processes is sampled over real time")]
pub(crate) fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}

/// Raises this process's open file limit to its maximum.
pub(crate) fn allow_many_files() -> Outcome<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}

/// The ticks of `/proc/<pid>/stat` are too coarse for short measurements.
fn cpu_us(process: u32) -> Outcome<f64> {
    let mut total_ns = 0.0;
    for thread in std::fs::read_dir(format!("/proc/{process}/task"))? {
        // The thread may have ended meanwhile.
        if let Ok(schedstat) = std::fs::read_to_string(thread?.path().join("schedstat")) {
            total_ns += first_number(&schedstat)?;
        }
    }
    Ok(total_ns / 1e3)
}

fn resident_kib(process: u32) -> Outcome<f64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    first_number(status.split_once("VmRSS:").ok_or("a server has ended")?.1)
}

fn first_number(text: &str) -> Outcome<f64> {
    Ok(text.split_whitespace().next().unwrap_or_default().parse()?)
}
