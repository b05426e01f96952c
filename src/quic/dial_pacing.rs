//! Keeps unanswered dials from filling the UDP send buffer, which all links share.
//!
//! Linux queues packets for a switched-off machine in the same subnet until address resolution (ARP or NDP) fails, and charges them to the
//! socket meanwhile. So when many dials are unanswered, their retransmissions are thinned out. A dial's first packet is always sent,
//! so whoever begins many dials at once asks [`SendBuffer`] first.
//!
//! With dozens of silent seeds, a dial whose first packet is lost therefore takes about 4 s. A `net.core.wmem_max` of 4 MiB avoids that.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::AsyncUdpSocket;
use quinn::udp::{RecvMeta, Transmit};
use socket2::SockRef;
use tokio::time::Instant;

use super::layer::SocketLayer;

/// How long Linux tries to resolve an address.
const HOLD_TIME: Duration = Duration::from_secs(3);
/// The send buffer space of one 1,200-byte Initial packet, including the kernel's overhead.
const PACKET_COST_BYTES: usize = 2304;
/// The packets that an unpaced dial sends within [`HOLD_TIME`].
const UNPACED_PACKETS: usize = 13;
/// The maximum number of tracked handshakes, twice the limit on concurrent dials at startup. Further ones are not paced.
const MAX_TRACKED: usize = 512;

/// The send buffer of a UDP socket.
#[derive(Debug)]
pub(crate) struct SendBuffer {
    port: u16,
    capacity_bytes: usize,
}

impl SendBuffer {
    pub(crate) fn of(socket: &UdpSocket) -> io::Result<Self> {
        let capacity_bytes = SockRef::from(socket).send_buffer_size().unwrap_or(usize::MAX);
        Ok(Self { port: socket.local_addr()?.port(), capacity_bytes })
    }

    /// How many more first packets the kernel can hold until half of the buffer is in use. Packets to a closed port or to a firewall leave
    /// the buffer at once, so only the kernel knows how many it holds. Only Linux reports that.
    pub(crate) fn free_packets(&self) -> usize {
        let tables = ["/proc/net/udp", "/proc/net/udp6"].map(std::fs::read_to_string);
        self.free_packets_in(&tables.into_iter().flatten().collect::<String>())
    }

    /// See proc_net(5). Other sockets with the same port count too, which errs on the safe side.
    fn free_packets_in(&self, table: &str) -> usize {
        let queued_bytes = |line: &str| {
            let mut columns = line.split_ascii_whitespace();
            let (_, port) = columns.nth(1)?.split_once(':')?;
            let (queued, _) = columns.nth(2)?.split_once(':')?;
            usize::from_str_radix(queued, 16).ok().filter(|_| u16::from_str_radix(port, 16) == Ok(self.port))
        };
        let held_bytes = table.lines().filter_map(queued_bytes).sum();
        (self.capacity_bytes / 2).saturating_sub(held_bytes) / PACKET_COST_BYTES
    }
}

/// A socket that paces the Initial packets to addresses that do not respond.
#[derive(Debug)]
pub(super) struct DialPacer {
    socket: Arc<dyn AsyncUdpSocket>,
    /// The packets that fit into a quarter of the send buffer. First packets come on top, and the total has to stay below half of the
    /// buffer: only then does Linux wake a blocked writer.
    budget_packets: usize,
    unanswered: Mutex<Vec<Handshake>>,
}

#[derive(Debug)]
struct Handshake {
    addr: SocketAddr,
    id: [u8; 8],
    last_sent: Instant,
    /// When quinn last passed a packet, whether or not it was sent.
    last_offered: Instant,
}

impl DialPacer {
    pub(super) fn new(socket: Arc<dyn AsyncUdpSocket>, send_buffer_bytes: usize) -> Self {
        let budget_packets = (send_buffer_bytes / 4 / PACKET_COST_BYTES).max(1);
        Self { socket, budget_packets, unanswered: Mutex::default() }
    }

    fn send_initial(&self, id: [u8; 8], transmit: &Transmit<'_>) -> io::Result<()> {
        let now = Instant::now();
        let addr = transmit.destination;
        let mut unanswered = self.unanswered.lock();
        unanswered.retain(|handshake| now - handshake.last_offered < HOLD_TIME);
        let count = unanswered.len();
        let Some(handshake) = unanswered.iter_mut().find(|it| it.id == id && it.addr == addr) else {
            self.socket.try_send(transmit)?;
            if count < MAX_TRACKED {
                unanswered.push(Handshake { addr, id, last_sent: now, last_offered: now });
            }
            return Ok(());
        };
        handshake.last_offered = now;
        let interval = HOLD_TIME.mul_f64(count as f64 / self.budget_packets as f64).min(HOLD_TIME);
        if count * UNPACED_PACKETS <= self.budget_packets {
            self.socket.try_send(transmit)?;
        } else if now - handshake.last_sent >= interval {
            // QUIC retransmits in pairs, and the first packet has the data.
            let first = transmit.segment_size.and_then(|size| transmit.contents.get(..size));
            let contents = first.unwrap_or(transmit.contents);
            self.socket.try_send(&Transmit { contents, segment_size: None, ..*transmit })?;
        } else {
            return Ok(());
        }
        handshake.last_sent = now;
        Ok(())
    }
}

impl SocketLayer for DialPacer {
    fn socket(&self) -> &Arc<dyn AsyncUdpSocket> {
        &self.socket
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        match initial_id(transmit.contents) {
            Some(id) if !transmit.destination.ip().to_canonical().is_loopback() => {
                self.send_initial(id, transmit)
            }
            _ => self.socket.try_send(transmit),
        }
    }

    fn on_received(&self, packets: &[RecvMeta]) {
        self.unanswered.lock().retain(|handshake| packets.iter().all(|it| it.addr != handshake.addr));
    }
}

/// The start of the destination connection id, if this is an Initial packet: a long header of type 0 (RFC 9000, section 17.2.2).
fn initial_id(packet: &[u8]) -> Option<[u8; 8]> {
    if packet.first()? & 0b1011_0000 != 0b1000_0000 {
        return None;
    }
    packet.get(6..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::quic::endpoint::QuicConfig;
    use crate::quic::fake_network::{LATENCY, Network, addr, connect, dial, endpoint};

    /// The buffer that Linux grants with the default `net.core.wmem_max`.
    const BUFFER_BYTES: usize = 2 * 212_992;

    /// Starts a server that keeps dialling this many dead addresses, at the rate of the dialer.
    fn start(network: &Network, dead: u8) -> quinn::Endpoint {
        let own =
            endpoint(DialPacer::new(network.socket(1), BUFFER_BYTES).into_socket(), QuicConfig::default());
        for number in 0..dead {
            let own = own.clone();
            tokio::spawn(async move {
                sleep(Duration::from_millis(500) * u32::from(number / 8)).await;
                loop {
                    let _ = timeout(Duration::from_secs(5), dial(&own, addr(100 + number))).await;
                    sleep(Duration::from_millis(100)).await;
                }
            });
        }
        own
    }

    /// The most packets that the kernel holds at once. It drops the queue of an address when the resolution fails.
    async fn peak_packets(dead: u8) -> usize {
        let network = Network::default();
        let peak = Arc::new(Mutex::new(0_usize));
        let shared = Arc::clone(&peak);
        let mut held: Vec<(SocketAddr, Instant)> = Vec::new();
        network.set_rule(move |write| {
            held.retain(|(_, since)| since.elapsed() < HOLD_TIME);
            let queue = held.iter().find(|(addr, _)| *addr == write.destination).copied();
            let queue = queue.unwrap_or((write.destination, Instant::now()));
            held.extend(write.contents.chunks(1200).map(|_| queue));
            let mut peak = shared.lock();
            *peak = held.len().max(*peak);
            None
        });
        start(&network, dead);
        sleep(Duration::from_secs(12)).await;
        *peak.lock()
    }

    #[tokio::test(start_paused = true)]
    async fn dead_addresses_take_less_than_half_of_the_send_buffer() {
        for dead in [3, 8, 24, 64, 72] {
            let packets = peak_packets(dead).await;
            assert!(
                packets * PACKET_COST_BYTES < BUFFER_BYTES / 2,
                "{dead} addresses hold {packets} packets"
            );
        }
    }

    #[test]
    fn the_room_for_first_packets_ends_at_half_of_the_send_buffer() {
        let buffer = SendBuffer { port: 7946, capacity_bytes: BUFFER_BYTES };
        let free_packets = |held: usize| {
            buffer.free_packets_in(&format!(
                "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt\n\
                 11: 00000000:1F0A 00000000:0000 07 {:08X}:00000900 00:00000000 00000000\n\
                 12: 00000000:1F0B 00000000:0000 07 00FFFFFF:00000000 00:00000000 00000000\n",
                held * PACKET_COST_BYTES
            ))
        };
        assert_eq!([0, 90, 92, 200].map(free_packets), [92, 2, 0, 0]);
        assert_eq!(buffer.free_packets_in(""), 92, "the system reports nothing");
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_dial_is_not_paced() {
        assert!(peak_packets(1).await >= UNPACED_PACKETS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_live_address_among_dead_ones_connects_at_once_and_after_a_loss() {
        let network = Network::default();
        let own = start(&network, 60);
        let live = [2, 3].map(|host| endpoint(network.socket(host), QuicConfig::default()));
        sleep(Duration::from_secs(4)).await;
        timeout(10 * LATENCY, connect(&own, &live[0])).await.unwrap();
        let mut is_first = true;
        network.set_rule(move |write| {
            let is_lost = write.destination == addr(3) && std::mem::take(&mut is_first);
            (!is_lost).then_some(LATENCY)
        });
        timeout(Duration::from_secs(5), connect(&own, &live[1])).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn handshakes_beyond_the_limit_are_sent_but_not_tracked() {
        let network = Network::default();
        let pacer = DialPacer::new(network.socket(1), BUFFER_BYTES);
        let sent = Arc::new(Mutex::new(0_usize));
        let shared = Arc::clone(&sent);
        network.set_rule(move |_| {
            *shared.lock() += 1;
            None
        });
        for port in 0..600 {
            let destination = SocketAddr::new(addr(2).ip(), port);
            let initial = Transmit {
                destination,
                ecn: None,
                contents: &[0xc0; 1200],
                segment_size: None,
                src_ip: None,
            };
            pacer.try_send(&initial).unwrap();
        }
        assert_eq!(*sent.lock(), 600);
        assert_eq!(pacer.unanswered.lock().len(), MAX_TRACKED);
    }
}
