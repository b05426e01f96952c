//! The operating system services that a server needs besides its QUIC socket. Simulations replace them, so all code above this layer is the
//! same as in production.

mod cpu;
pub(crate) mod port_probe;

use std::net::SocketAddr;
use std::time::SystemTime;

pub use self::cpu::CpuTimes;
pub use self::port_probe::{ProbeSocket, Refusal};

/// The machine on which a server runs.
pub trait Platform: Send + Sync {
    /// Opens a socket that probes a UDP port of another machine. `None` if there is no route or no free socket.
    fn probe_socket(&self, addr: SocketAddr) -> Option<Box<dyn ProbeSocket>>;
    /// The CPU times of the calling thread. `None` if the system does not report them.
    fn cpu_times(&self) -> Option<CpuTimes>;
    /// The smallest MTU among the network interfaces. `None` if the system does not report it.
    fn mtu(&self) -> Option<u16>;
    /// The wall clock, which aligns write batches across servers, and dates the cluster report.
    fn wall_clock(&self) -> SystemTime;
    /// A text that the processes of this container share, and that never changes. `None` if the system does not report one.
    fn container_id(&self) -> Option<String> {
        None
    }
    /// The memory limit of this container, or else the machine's memory, in bytes. `None` if the system does not report it.
    fn memory_limit(&self) -> Option<u64> {
        None
    }
}

/// The real operating system.
pub(crate) struct Os;

impl Platform for Os {
    fn probe_socket(&self, addr: SocketAddr) -> Option<Box<dyn ProbeSocket>> {
        Some(Box::new(port_probe::UdpProbe::open(addr).ok()?))
    }

    fn cpu_times(&self) -> Option<CpuTimes> {
        cpu::read()
    }

    fn mtu(&self) -> Option<u16> {
        crate::quic::mtu::smallest_mtu()
    }

    #[expect(clippy::disallowed_methods, reason = "all servers have to write within the same millisecond")]
    fn wall_clock(&self) -> SystemTime {
        SystemTime::now()
    }

    #[cfg(target_os = "linux")]
    fn memory_limit(&self) -> Option<u64> {
        let mut system = sysinfo::System::new().ok()?;
        system.refresh_memory();
        Some(system.cgroup_limits().map_or(system.total_memory(), |limits| limits.total_memory))
    }

    /// Containers on one machine differ in their network namespace. Virtual machines from one snapshot differ in their host name.
    fn container_id(&self) -> Option<String> {
        let network = std::fs::read_link("/proc/self/ns/net").ok()?;
        let read = |name| std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok();
        Some(format!("{} {} {}", read("random/boot_id")?, network.display(), read("hostname")?))
    }
}
