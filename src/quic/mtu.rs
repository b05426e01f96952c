//! The sizes of the packets between servers. Larger packets cost less CPU time, so QUIC looks for the largest size that the network takes.

use std::cell::Cell;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, MtuDiscoveryConfig, TransportConfig, UdpPoller};

use super::coalesce::{self, CALL_BYTES};

/// The largest size to try. Some clouds take 9,001 bytes, [`HEADERS`] included, instead of the 1,500 bytes of most networks.
const NETWORK_BYTES: u16 = 8953;
/// The largest size to try on loopback. Linux takes nearly 64 KiB there. A message of 64 KiB fills two of these packets, so that the other
/// server can decrypt the first one while this one encrypts the second.
const LOOPBACK_BYTES: u16 = if cfg!(target_os = "linux") { 33_000 } else { NETWORK_BYTES };
/// Room for all packets that the system puts into one buffer.
const BUFFER_BYTES: usize = 1 << 16;
/// The size that most networks take: the 1,500 bytes of Ethernet without [`HEADERS`].
const USUAL_BYTES: u16 = 1452;
/// The bytes of the headers of IPv6 and UDP. Those of IPv4 are smaller.
const HEADERS: u16 = 48;

/// The directory in which Linux describes the networks of this machine.
const NETWORKS: &str = "/sys/class/net";

thread_local! {
    /// The size of the largest packet of the connection whose task runs on this thread.
    static LARGEST: Cell<usize> = const { Cell::new(0) };
}

/// The smallest MTU of the networks of this machine. `None` if the system does not report it.
pub(crate) fn smallest_mtu() -> Option<u16> {
    smallest_unit(Path::new(NETWORKS))
}

/// Runs the task of a connection for a moment. `largest` is the size of the largest packet that it has sent.
pub(super) fn with_largest<T>(largest: &mut usize, run: impl FnOnce() -> T) -> T {
    LARGEST.set(*largest);
    let done = run();
    *largest = LARGEST.get();
    done
}

/// The search for the largest size. quinn tries the middle between the largest size that has arrived and the upper limit. If this is less
/// than `step` away, quinn tries the limit itself if that is at least a `step` away, and ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MtuDiscovery {
    /// The size of packets until larger ones have arrived.
    first: u16,
    largest: u16,
    step: u16,
    /// The largest size that this server accepts. Other servers may have larger networks.
    pub(super) accepted: u16,
}

impl MtuDiscovery {
    /// The search for a server that listens on `own`. If this is a loopback address, no packet leaves the machine. Servers on one machine
    /// that listen on all addresses use the sizes of the network.
    pub(super) fn new(own: IpAddr, mtu: Option<u16>) -> Self {
        if own.is_loopback() {
            // The first answer may have three times the size of the first packet, which has 1,200 bytes. From there, one step leads to
            // the 6,500 bytes that servers of older versions accept, and to `NETWORK_BYTES`.
            return Self { first: 3_600, largest: LOOPBACK_BYTES, step: 2_800, accepted: LOOPBACK_BYTES };
        }
        Self::up_to(mtu)
    }

    /// The search where the networks of this machine take packets of up to `unit` bytes, headers included. `None` if that is unknown.
    fn up_to(unit: Option<u16>) -> Self {
        let largest =
            unit.map_or(USUAL_BYTES, |unit| unit.saturating_sub(HEADERS)).clamp(1200, NETWORK_BYTES);
        // Each size that is too large costs three packets and several timeouts. Up to the usual size, the largest one is tried first,
        // because it nearly always arrives. Beyond that the steps are small, because the way to another server may take less.
        let step = if largest > USUAL_BYTES { 20 } else { (largest - 1200) / 2 + 1 };
        Self { first: 1200, largest, step, accepted: NETWORK_BYTES }
    }

    /// How many bytes `packets` of the largest size have.
    pub(super) fn bytes_of(self, packets: u16) -> u64 {
        u64::from(self.largest) * u64::from(packets)
    }

    /// Limits how many packets quinn passes to the system at once, and how much memory it has for those that arrive.
    pub(super) fn limit(self, socket: Arc<dyn AsyncUdpSocket>) -> Arc<dyn AsyncUdpSocket> {
        Arc::new(Limited { socket, received: BUFFER_BYTES.div_ceil(self.accepted.into()) })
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
    /// How many packets of the largest size a buffer has room for. More of them fit if they are smaller.
    received: usize,
}

impl AsyncUdpSocket for Limited {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let size = transmit.segment_size.unwrap_or(transmit.contents.len());
        LARGEST.set(LARGEST.get().max(size));
        coalesce::send(&self.socket, transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.socket.poll_recv(cx, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// quinn sends a larger packet alone before it sends several of that size.
    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments().min(CALL_BYTES / LARGEST.get().max(1)).max(1)
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments().min(self.received)
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

/// The largest packet that every active network of this machine takes, headers included. `None` if there is none in `networks`.
fn smallest_unit(networks: &Path) -> Option<u16> {
    let networks = std::fs::read_dir(networks).ok()?.filter_map(Result::ok);
    let units = networks.filter(|network| network.file_name() != "lo").filter_map(|network| {
        let read = |name| std::fs::read_to_string(network.path().join(name)).ok();
        let is_down = read("operstate").is_some_and(|state| state.trim() == "down");
        let unit: u32 = read("mtu").filter(|_| !is_down)?.trim().parse().ok()?;
        Some(unit.min(u16::MAX.into()) as u16)
    });
    units.min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::endpoint::{QuicConfig, async_socket, bind};
    use crate::quic::tls::tests::TempDir;

    #[test]
    fn no_size_is_tried_that_no_network_takes() {
        let units = [None, Some(1500), Some(1400), Some(1300), Some(9001), Some(576)];
        let searches = units.map(MtuDiscovery::up_to).map(|search| (search.largest, search.step));
        assert_eq!(searches, [(1452, 127), (1452, 127), (1352, 77), (1252, 27), (8953, 20), (1200, 1)]);
    }

    #[test]
    fn older_servers_get_the_largest_packets_that_they_accept() {
        let search = MtuDiscovery::new([127, 0, 0, 1].into(), None);
        assert!(6500 - search.first >= search.step, "quinn tries no limit that is less than a step away");
    }

    #[tokio::test]
    async fn one_call_never_has_too_many_bytes() {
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
            // The system may not be ready, which does not matter here.
            let _ = with_largest(&mut largest, || socket.try_send(&alone));
            assert_eq!(largest, size);
            let together = with_largest(&mut largest, || socket.max_transmit_segments());
            assert!(together >= 1 && together * size < 1 << 16, "{together} packets of {size} bytes");
        }
    }

    #[test]
    fn the_system_says_what_its_networks_take() {
        let networks = TempDir::new("networks");
        let found = || smallest_unit(&networks.path(""));
        assert_eq!(found(), None);
        let all = [
            ("lo", "512", "unknown"),
            ("eth0", "1500", "up"),
            ("vpn", "1400", "unknown"),
            ("old", "900", "down"),
        ];
        for (name, unit, state) in all {
            std::fs::create_dir(networks.path(name)).unwrap();
            std::fs::write(networks.path(name).join("mtu"), format!("{unit}\n")).unwrap();
            std::fs::write(networks.path(name).join("operstate"), format!("{state}\n")).unwrap();
        }
        std::fs::write(networks.path("bonding_masters"), "").unwrap();
        assert_eq!(found(), Some(1400));
    }
}
