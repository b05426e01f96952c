//! A server's UDP socket and QUIC endpoint. One port serves both dialled and accepted connections.

use std::io::{self, IoSliceMut};
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use quinn::congestion::CubicConfig;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{
    AckFrequencyConfig, AsyncUdpSocket, ConnectError, Connecting, EndpointConfig, IdleTimeout,
    NoneTokenStore, Runtime, TokioRuntime, TransportConfig, UdpPoller, ValidationTokenConfig, VarInt,
};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::time::{sleep, timeout};

use super::congestion::ObservedCubicConfig;
use super::dial_pacing::DialPacer;
use super::driver::Drivers;
use super::layer::SocketLayer;
use super::mtu::MtuDiscovery;
use super::release::Release;
use super::send_hooks::SendHooks;
use super::tls::{Identity, Tls};
use crate::base::forks;

/// How many packets the peer may leave unacknowledged. It waits up to 25 ms for data to piggyback the ACK on, because a standalone ACK
/// costs both servers as much as a small message.
const UNACKED_PACKETS: u16 = 4;
/// The initial congestion window, in packets of the largest size. If it did not exceed [`UNACKED_PACKETS`], a large message would wait 25
/// ms for an ACK. This is twice the required size, because QUIC shrinks the window after a loss.
const INITIAL_WINDOW_PACKETS: u16 = 2 * (UNACKED_PACKETS + 1);
/// The minimum initial congestion window in bytes, so that most messages need only one round trip.
const INITIAL_WINDOW_BYTES: u64 = 64 << 10;
/// The packet reordering threshold for loss detection. QUIC's default is three, but some routes reorder more, and each packet declared lost
/// slows the link down. Losses are still detected by the time threshold of 9/8 of a round trip.
const REORDERING_THRESHOLD: u32 = 1_000;
/// The size in bytes of each connection's send buffer and receive buffer for datagrams, which are a trunk's probes.
const DATAGRAM_BYTES: usize = 16 << 10;
/// The part of a link's flow control window that the frame stream leaves to gossip and surveys, in bytes.
pub(crate) const SIDE_BYTES: u32 = 1 << 20;
/// The maximum number of concurrent forwarded streams to one peer. A WebSocket occupies one for its whole lifetime.
pub(crate) const MAX_FORWARDED: u32 = 16_384;
/// The maximum number of incoming connections waiting to be accepted.
const MAX_INCOMING: usize = 256;
/// The buffer limit in bytes for the initial packets of one such connection.
const INCOMING_BYTES: u64 = 16 << 10;
/// The buffer limit in bytes for the initial packets of all such connections together.
const INCOMING_TOTAL_BYTES: u64 = 2 << 20;

/// How long [`Endpoint::closed`] waits for peers to be notified of the close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for an emitter. It skips the rest of QUIC's closing period, about 80 ms: a server that misses the close only keeps its state longer.
const EMITTER_CLOSE_TIMEOUT: Duration = Duration::from_millis(3);
/// The interval at which it then checks whether the socket has been released.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// QUIC limits and timeouts. Both sides of a link use the same values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuicConfig {
    /// How long a link may receive nothing before it counts as lost. Also the handshake timeout. Default is 5 s. An idle link sends a
    /// keep-alive packet twice in this period. A shorter timeout breaks links when a busy machine stalls; a longer one delays the detection
    /// of a dead server. Connections for forwarded clients last through the resume window, or this long if that is longer.
    pub idle_timeout: Duration,
    /// The size in bytes of the UDP socket's receive buffer and of its send buffer. Default is 4 MiB. Linux caps them at
    /// `net.core.rmem_max` and `net.core.wmem_max`. Cost: this much kernel memory for each when full. With smaller buffers, bursts from
    /// many servers are dropped and retransmitted.
    pub udp_buffer_bytes: usize,
    /// The flow control window: the maximum bytes in flight on a link, in each direction. A link carries at most this much per round trip.
    /// Default is 4 MiB, which fills 10 Gbit/s at a round-trip time of 3 ms. Cost: up to five times this much memory per peer, if neither
    /// that peer nor this server is reading.
    pub window_bytes: u32,
    /// Whether the kernel splits large writes into packets (generic segmentation offload, GSO). Default is true. Without it, each packet
    /// costs a system call. A connection whose path drops such writes falls back to single packets by itself, and logs a warning.
    pub segmentation_offload: bool,
}

impl Default for QuicConfig {
    fn default() -> Self {
        Self {
            idle_timeout: Duration::from_secs(5),
            udp_buffer_bytes: 4 << 20,
            window_bytes: 4 << 20,
            segmentation_offload: true,
        }
    }
}

impl QuicConfig {
    fn keep_alive_interval(&self) -> Duration {
        self.idle_timeout / 2
    }

    /// The transport settings for the links that this server dials.
    fn transport(&self, discovery: MtuDiscovery) -> TransportConfig {
        let mut transport = TransportConfig::default();
        discovery.set(&mut transport);
        let mut acks = AckFrequencyConfig::default();
        // An out-of-order packet is acknowledged immediately, as it is without the ACK frequency extension.
        acks.ack_eliciting_threshold(UNACKED_PACKETS.into()).reordering_threshold(1u8.into());
        let mut congestion = CubicConfig::default();
        congestion.initial_window(INITIAL_WINDOW_BYTES.max(discovery.bytes_of(INITIAL_WINDOW_PACKETS)));
        let total_window = u64::from(self.window_bytes) + u64::from(SIDE_BYTES);
        transport
            .keep_alive_interval(Some(self.keep_alive_interval()))
            .max_idle_timeout(IdleTimeout::try_from(self.idle_timeout).ok())
            // The peer's stream window limits frames. quinn counts acknowledged data until it frees the buffer, so frames may occupy two
            // windows here. The rest stays free for gossip.
            .send_window(u64::from(self.window_bytes) + total_window)
            .stream_receive_window(self.window_bytes.into())
            // Enough for a full stream window plus gossip. quinn grants flow control credit in steps of an eighth.
            .receive_window(VarInt::from_u64(total_window * 8 / 7).unwrap_or(VarInt::MAX))
            .datagram_receive_buffer_size(Some(DATAGRAM_BYTES))
            .datagram_send_buffer_size(DATAGRAM_BYTES)
            // One stream carries the frames. Each gossip message has its own stream.
            .max_concurrent_bidi_streams(1u8.into())
            .max_concurrent_uni_streams(64u8.into())
            .ack_frequency_config(Some(acks))
            .congestion_controller_factory(Arc::new(ObservedCubicConfig(Arc::new(congestion))))
            .enable_segmentation_offload(self.segmentation_offload)
            .packet_threshold(REORDERING_THRESHOLD)
            // A lost first packet is retransmitted after 30 ms. With QUIC's default, it would delay the connection by a second.
            .initial_rtt(Duration::from_millis(10));
        transport
    }

    /// The transport settings for trunks, and for all accepted connections. The lower idle timeout of the two ends applies, so a link keeps
    /// that of its dialler.
    fn trunk_transport(&self, discovery: MtuDiscovery, trunk_timeout: Duration) -> TransportConfig {
        let mut transport = self.transport(discovery);
        transport
            .max_idle_timeout(IdleTimeout::try_from(trunk_timeout).ok())
            // The silence before an outage counts towards the timeout.
            .keep_alive_interval(Some(self.keep_alive_interval().min(trunk_timeout / 5)));
        transport
    }
}

/// Binds a server's UDP port. An IPv6 wildcard address accepts IPv4 as well.
pub(crate) fn bind(listen: SocketAddr, config: &QuicConfig) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(listen), Type::DGRAM, Some(Protocol::UDP))?;
    if listen.ip() == Ipv6Addr::UNSPECIFIED {
        // The default differs between systems.
        socket.set_only_v6(false)?;
    }
    // Linux clamps a size above its limit, and other systems reject it. The server runs with whatever size it gets.
    let _ = socket.set_recv_buffer_size(config.udp_buffer_bytes);
    let _ = socket.set_send_buffer_size(config.udp_buffer_bytes);
    forks::open_withheld(|| socket.bind(&listen.into()).map(|()| socket.into()))
}

/// Wraps a bound socket for [`Endpoint`]. Simulations supply their own socket.
pub(crate) fn async_socket(socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    let send_buffer_bytes = SockRef::from(&socket).send_buffer_size().unwrap_or(usize::MAX);
    Ok(DialPacer::new(TokioRuntime.wrap_udp_socket(socket)?, send_buffer_bytes).into_socket())
}

/// A server's QUIC endpoint. Its certificate is renewed while it runs.
///
/// Dialling does not require address validation first: certificates authenticate the dialler, and until its address is validated QUIC sends
/// at most three times as much as it received (RFC 9000, section 8.1). Under load, `accept_all` requires validation (Retry).
pub(crate) struct Endpoint {
    pub(crate) config: QuicConfig,
    /// The idle timeout of trunks.
    pub(crate) trunk_timeout: Duration,
    pub(crate) identity: Identity,
    pub(crate) send_hooks: Arc<SendHooks>,
    /// Whether it accepts connections. An emitter does not.
    accepts: bool,
    discovery: MtuDiscovery,
    release: Release,
    drivers: Arc<Drivers>,
    /// The endpoint, and when its current certificate expires.
    current: Mutex<(quinn::Endpoint, SystemTime)>,
    /// The client configuration for forwarding connections, with the current certificate.
    for_forwarding: Mutex<Option<quinn::ClientConfig>>,
}

impl Endpoint {
    /// Starts QUIC on a socket. Must be called in a tokio runtime.
    pub(crate) fn new(
        socket: Arc<dyn AsyncUdpSocket>,
        discovery: MtuDiscovery,
        config: QuicConfig,
        trunk_timeout: Duration,
        identity: Identity,
        accepts: bool,
        now: SystemTime,
    ) -> anyhow::Result<Self> {
        let mut endpoint_config = EndpointConfig::default();
        endpoint_config.max_udp_payload_size(discovery.accepted)?;
        let (release, socket) = Release::track(socket);
        let send_hooks = Arc::<SendHooks>::default();
        let socket = discovery.limit(send_hooks.wrap(socket));
        let drivers = Arc::new(Drivers::default());
        let quinn =
            quinn::Endpoint::new_with_abstract_socket(endpoint_config, None, socket, drivers.clone())?;
        let endpoint = Self {
            config,
            trunk_timeout,
            identity,
            send_hooks,
            accepts,
            discovery,
            release,
            drivers,
            current: Mutex::new((quinn, UNIX_EPOCH)),
            for_forwarding: Mutex::default(),
        };
        endpoint.renew(now)?;
        Ok(endpoint)
    }

    /// Sends the pending packets on this thread, without waiting.
    pub(crate) fn transmit_now(&self) {
        self.drivers.run_once();
    }

    /// Installs a new certificate if one is due, and returns whether it did. New handshakes use it; open connections are not affected. On
    /// error, the old certificate stays in use.
    ///
    /// If the identity [reads files](Identity::reads_files), this blocks and must not run on an async worker thread. Calling it every 10 s
    /// is enough.
    pub(crate) fn renew(&self, now: SystemTime) -> anyhow::Result<bool> {
        let Some(Tls { mut server, mut client, not_after }) = self.identity.renew(self.not_after(), now)?
        else {
            return Ok(false);
        };
        let mut no_tokens = ValidationTokenConfig::default();
        no_tokens.sent(0);
        server
            .transport_config(Arc::new(self.config.trunk_transport(self.discovery, self.trunk_timeout)))
            .validation_token_config(no_tokens)
            .max_incoming(MAX_INCOMING)
            .incoming_buffer_size(INCOMING_BYTES)
            .incoming_buffer_size_total(INCOMING_TOTAL_BYTES);
        client
            .transport_config(Arc::new(self.config.transport(self.discovery)))
            .token_store(Arc::new(NoneTokenStore));
        *self.for_forwarding.lock() = Some(client.clone());
        let mut current = self.current.lock();
        current.0.set_server_config(self.accepts.then_some(server));
        current.0.set_default_client_config(client);
        current.1 = not_after;
        Ok(true)
    }

    /// The endpoint, which dials with the current certificate.
    pub(crate) fn quinn(&self) -> quinn::Endpoint {
        self.current.lock().0.clone()
    }

    /// Dials a connection for session forwarding.
    pub(crate) fn dial_for_forwarding(
        &self,
        addr: SocketAddr,
        server_name: &str,
    ) -> Result<Connecting, ConnectError> {
        let mut config = self.for_forwarding.lock().clone().ok_or(ConnectError::NoDefaultClientConfig)?;
        config.transport_config(Arc::new(self.config.trunk_transport(self.discovery, self.trunk_timeout)));
        self.quinn().connect_with(config, addr, server_name)
    }

    /// When the current certificate expires.
    pub(crate) fn not_after(&self) -> SystemTime {
        self.current.lock().1
    }

    /// Waits until the connections of a closed endpoint have notified their peers. Then closes the socket and waits until the port is free.
    pub(crate) async fn closed(&self) {
        let quinn = self.quinn();
        let _ = timeout(if self.accepts { CLOSE_TIMEOUT } else { EMITTER_CLOSE_TIMEOUT }, quinn.wait_idle())
            .await;
        // Rebind twice, because quinn also retains the previous socket.
        for _ in 0..2 {
            let _ = quinn.rebind_abstract(Arc::new(NoSocket));
        }
        // A closed connection holds the socket until its last handle is dropped.
        while self.accepts && !self.release.is_complete() {
            sleep(CLOSE_POLL_INTERVAL).await;
        }
    }
}

/// A placeholder for a closed socket.
#[derive(Debug)]
pub(super) struct NoSocket;

impl AsyncUdpSocket for NoSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Self)
    }

    fn try_send(&self, _: &Transmit<'_>) -> io::Result<()> {
        Ok(())
    }

    fn poll_recv(
        &self,
        _: &mut Context<'_>,
        _: &mut [IoSliceMut<'_>],
        _: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv6Addr::UNSPECIFIED, 0).into())
    }
}

impl UdpPoller for NoSocket {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::quic::tls::tests::{linked, linked_on_loopback};

    #[tokio::test]
    #[ignore = "real time"]
    async fn two_endpoints_pass_a_stream_and_a_datagram() {
        for segmentation_offload in [true, false] {
            let config = QuicConfig { segmentation_offload, ..Default::default() };
            let (_nodes, [dialed, accepted]) = linked_on_loopback(Ipv4Addr::LOCALHOST, &config).await;
            // More than one window, so that the receiver has to grant flow control credit.
            let sent: Vec<u8> = (0..config.window_bytes + 2_000_000).map(|i| i as u8).collect();
            let mut stream = dialed.open_uni().await.unwrap();
            let data = sent.clone();
            let writer = tokio::spawn(async move {
                stream.write_all(&data).await.unwrap();
                stream.finish().unwrap();
                stream.stopped().await.unwrap();
            });
            let received = accepted.accept_uni().await.unwrap().read_to_end(sent.len()).await.unwrap();
            assert!(received == sent);
            writer.await.unwrap();
            let packets = dialed.stats().path.current_mtu;
            assert!(packets > 1472, "this machine takes larger packets than {packets} bytes from itself");

            accepted.send_datagram(bytes::Bytes::from_static(b"probe")).unwrap();
            assert_eq!(&dialed.read_datagram().await.unwrap()[..], b"probe");
        }
    }

    #[tokio::test]
    #[ignore = "real time"]
    async fn packets_are_as_large_as_the_other_server_accepts() {
        let on_loopback = if cfg!(target_os = "linux") { 33_000 } else { 8953 };
        for (listen, largest) in [(Ipv4Addr::LOCALHOST, on_loopback), (Ipv4Addr::UNSPECIFIED, 8953)] {
            let (_nodes, [dialed, accepted]) = linked_on_loopback(listen, &QuicConfig::default()).await;
            let growth = async {
                while dialed.stats().path.current_mtu != largest {
                    let mut stream = dialed.open_uni().await.unwrap();
                    stream.write_all(&[0; 100_000]).await.unwrap();
                    stream.finish().unwrap();
                    accepted.accept_uni().await.unwrap().read_to_end(100_000).await.unwrap();
                }
            };
            let grown = tokio::time::timeout(Duration::from_secs(30), growth).await;
            grown.unwrap_or_else(|_| panic!("{listen}: {}", dialed.stats().path.current_mtu));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn streams_over_the_limit_wait() {
        let (_nodes, [dialed, _accepted]) = linked(&QuicConfig::default()).await;
        let _one = dialed.open_bi().await.unwrap();
        let second = tokio::time::timeout(Duration::from_millis(100), dialed.open_bi()).await;
        assert!(second.is_err());
    }
}
