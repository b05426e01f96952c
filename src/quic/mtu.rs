//! Path MTU discovery settings. Larger packets cost less CPU time, so QUIC probes for the largest size that the network supports.

use std::cell::Cell;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use quinn::udp::Transmit;
use quinn::{AsyncUdpSocket, MtuDiscoveryConfig, TransportConfig};

use super::coalesce::{self, CALL_BYTES};
use super::layer::SocketLayer;
use super::offload;
use crate::base::variables;

/// The largest size to probe. Some clouds support 9,001 bytes, including [`HEADERS`], instead of the usual 1,500.
const NETWORK_BYTES: u16 = 8953;
/// The largest size to probe on loopback, where Linux supports nearly 64 KiB. A 64 KiB message fills two of these packets, so the peer can
/// decrypt the first while this server encrypts the second.
const LOOPBACK_BYTES: u16 = if cfg!(target_os = "linux") { 33_000 } else { NETWORK_BYTES };
/// Enough for all packets that the kernel coalesces into one receive buffer.
const BUFFER_BYTES: usize = 1 << 16;
/// The size that most networks support: Ethernet's 1,500 bytes minus [`HEADERS`].
const USUAL_BYTES: u16 = 1452;
/// The size of the IPv6 and UDP headers. With IPv4 they are smaller.
const HEADERS: u16 = 48;

/// The directory in which Linux lists the network interfaces.
const NETWORKS: &str = "/sys/class/net";

thread_local! {
    /// The largest packet size of the connection whose task is running on this thread.
    static LARGEST: Cell<usize> = const { Cell::new(0) };
}

/// The smallest MTU among the network interfaces. `None` if the system does not report it.
pub(crate) fn smallest_mtu() -> Option<u16> {
    smallest_mtu_in(Path::new(NETWORKS))
}

/// Runs one turn of a connection's task. `largest` tracks the largest packet size that the connection has sent.
pub(super) fn with_largest<T>(largest: &mut usize, run: impl FnOnce() -> T) -> T {
    LARGEST.set(*largest);
    let done = run();
    *largest = LARGEST.get();
    done
}

/// Parameters for quinn's binary search. quinn probes the midpoint between the largest confirmed size and the upper bound. Once the
/// midpoint is less than `step` away, quinn probes the bound itself if that is at least `step` away, and stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MtuDiscovery {
    /// The initial packet size, used until a larger one is confirmed.
    first: u16,
    largest: u16,
    step: u16,
    /// The largest size that this server accepts. Peers may have a larger MTU.
    pub(super) accepted: u16,
}

impl MtuDiscovery {
    /// The parameters for a server that listens on `own`. If that is a loopback address, no packet leaves the machine. Servers on one
    /// machine that listen on all addresses use the network's sizes.
    pub(crate) fn new(own: IpAddr, mtu: Option<u16>) -> Self {
        if own.is_loopback() {
            // The first response may be three times the size of the 1,200-byte initial packet. From there, one step reaches
            // `NETWORK_BYTES`.
            return Self { first: 3_600, largest: LOOPBACK_BYTES, step: 2_800, accepted: LOOPBACK_BYTES };
        }
        Self::up_to(mtu)
    }

    /// The parameters that roomcast's own tests ask for: with `TEST_ROOMCAST_MTU=1500`, servers on loopback use Ethernet's packet sizes. A
    /// peer cannot send larger ones either, so this also holds for a released version.
    pub(crate) fn of_tests() -> Option<Self> {
        let discovery = Self::up_to(Some(variables::of_tests("MTU")?));
        Some(Self { accepted: discovery.largest, ..discovery })
    }

    /// The parameters for an interface MTU of `mtu` bytes, including headers. `mtu` is `None` if it is unknown.
    fn up_to(mtu: Option<u16>) -> Self {
        let largest = mtu.map_or(USUAL_BYTES, |mtu| mtu.saturating_sub(HEADERS)).clamp(1200, NETWORK_BYTES);
        // Each oversized probe costs three packets and several timeouts. Up to the usual size, the largest size is probed first, because it
        // nearly always succeeds. Beyond that the steps are small, because the path MTU to a peer may be lower.
        let step = if largest > USUAL_BYTES { 20 } else { (largest - 1200) / 2 + 1 };
        Self { first: 1200, largest, step, accepted: NETWORK_BYTES }
    }

    /// The total size of `packets` packets of the largest size.
    pub(super) fn bytes_of(self, packets: u16) -> u64 {
        u64::from(self.largest) * u64::from(packets)
    }

    /// Limits how many packets quinn passes to the kernel at once, and how much memory it allocates for receiving.
    pub(super) fn limit(self, socket: Arc<dyn AsyncUdpSocket>) -> Arc<dyn AsyncUdpSocket> {
        Limited { socket, received: BUFFER_BYTES.div_ceil(self.accepted.into()) }.into_socket()
    }

    pub(super) fn set(self, transport: &mut TransportConfig) {
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(self.largest).minimum_change(self.step);
        transport.initial_mtu(self.first).mtu_discovery_config(Some(discovery));
    }
}

/// See [`MtuDiscovery::limit`].
#[derive(Debug)]
struct Limited {
    socket: Arc<dyn AsyncUdpSocket>,
    /// How many packets of the largest size fit into a receive buffer. More fit if they are smaller.
    received: usize,
}

impl SocketLayer for Limited {
    fn socket(&self) -> &Arc<dyn AsyncUdpSocket> {
        &self.socket
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let size = transmit.segment_size.unwrap_or(transmit.contents.len());
        LARGEST.set(LARGEST.get().max(size));
        offload::log_fallback(transmit.destination);
        coalesce::send(&self.socket, transmit)
    }

    /// quinn sends one packet of a larger size on its own before it sends a batch of that size.
    fn max_transmit_segments(&self) -> usize {
        if !offload::is_allowed() {
            return 1;
        }
        self.socket.max_transmit_segments().min(CALL_BYTES / LARGEST.get().max(1)).max(1)
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments().min(self.received)
    }
}

/// The smallest MTU among the active network interfaces, including headers. `None` if `networks` lists none.
fn smallest_mtu_in(networks: &Path) -> Option<u16> {
    let networks = std::fs::read_dir(networks).ok()?.filter_map(Result::ok);
    let mtus = networks.filter(|network| network.file_name() != "lo").filter_map(|network| {
        let read = |name| std::fs::read_to_string(network.path().join(name)).ok();
        let is_down = read("operstate").is_some_and(|state| state.trim() == "down");
        let mtu: u32 = read("mtu").filter(|_| !is_down)?.trim().parse().ok()?;
        Some(mtu.min(u16::MAX.into()) as u16)
    });
    mtus.min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::endpoint::{QuicConfig, async_socket, bind};
    use crate::quic::tls::tests::TempDir;

    #[test]
    fn probes_do_not_exceed_the_interface_mtu() {
        let mtus = [None, Some(1500), Some(1400), Some(1300), Some(9001), Some(576)];
        let limits = mtus.map(MtuDiscovery::up_to).map(|discovery| (discovery.largest, discovery.step));
        assert_eq!(limits, [(1452, 127), (1452, 127), (1352, 77), (1252, 27), (8953, 20), (1200, 1)]);
    }

    #[tokio::test]
    async fn a_batch_never_exceeds_the_system_call_limit() {
        let config = QuicConfig::default();
        let socket = async_socket(bind(([127, 0, 0, 1], 0).into(), &config).unwrap()).unwrap();
        let socket = MtuDiscovery::new([127, 0, 0, 1].into(), None).limit(socket);
        let address = socket.local_addr().unwrap();
        for size in [1200, 6500, 8953, 33_000] {
            let contents = vec![0; size];
            let alone = Transmit {
                destination: address,
                ecn: None,
                contents: &contents,
                segment_size: None,
                src_ip: None,
            };
            let mut largest = 0;
            // The socket may not be writable yet, which does not matter here.
            let _ = with_largest(&mut largest, || socket.try_send(&alone));
            assert_eq!(largest, size);
            let together = with_largest(&mut largest, || socket.max_transmit_segments());
            assert!(together >= 1 && together * size < 1 << 16, "{together} packets of {size} bytes");
        }
    }

    #[test]
    fn the_smallest_active_interface_mtu_is_read_from_sysfs() {
        let networks = TempDir::new("networks");
        let found = || smallest_mtu_in(&networks.path(""));
        assert_eq!(found(), None);
        let all = [
            ("lo", "512", "unknown"),
            ("eth0", "1500", "up"),
            ("vpn", "1400", "unknown"),
            ("old", "900", "down"),
        ];
        for (name, mtu, state) in all {
            std::fs::create_dir(networks.path(name)).unwrap();
            std::fs::write(networks.path(name).join("mtu"), format!("{mtu}\n")).unwrap();
            std::fs::write(networks.path(name).join("operstate"), format!("{state}\n")).unwrap();
        }
        std::fs::write(networks.path("bonding_masters"), "").unwrap();
        assert_eq!(found(), Some(1400));
    }
}
