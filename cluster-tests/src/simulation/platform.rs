//! The operating system of a simulated server: port probes, CPU load, MTU and the wall clock.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use roomcast::platform::{CpuTimes, Platform, ProbeSocket, Refusal};

use super::packets::RefusedAt;
use super::socket::Socket;

pub(super) struct SimulatedOs {
    pub(super) socket: Arc<Socket>,
    /// The wall clock of this machine at the start of the simulation.
    pub(super) wall_start_us: u64,
    /// Whether the CPUs are saturated.
    pub(super) is_saturated: Arc<AtomicBool>,
    /// The last reading, and its time.
    pub(super) cpu: Mutex<(CpuTimes, Duration)>,
}

impl Platform for SimulatedOs {
    fn probe_socket(&self, addr: SocketAddr) -> Option<Box<dyn ProbeSocket>> {
        Some(Box::new(Probe { socket: Arc::clone(&self.socket), to: addr, refused_at: Arc::default() }))
    }

    fn cpu_times(&self) -> Option<CpuTimes> {
        let (cpu, read_at) = &mut *self.cpu.lock();
        let now = self.socket.clock.now();
        let passed = now.saturating_sub(std::mem::replace(read_at, now));
        if self.is_saturated.load(Ordering::Relaxed) {
            cpu.running += passed;
        }
        Some(*cpu)
    }

    fn mtu(&self) -> Option<u16> {
        Some(1500)
    }

    fn wall_clock(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_micros(self.wall_start_us) + self.socket.clock.now()
    }
}

struct Probe {
    socket: Arc<Socket>,
    to: SocketAddr,
    refused_at: RefusedAt,
}

impl ProbeSocket for Probe {
    fn probe(&mut self) -> Option<Refusal> {
        let Socket { packets, clock, addr, number } = &*self.socket;
        let now = clock.now();
        if self.refused_at.lock().is_some_and(|at| at <= now) {
            return Some(Refusal::Host);
        }
        packets.probe(*number, *addr, self.to, now, Arc::clone(&self.refused_at));
        None
    }
}
