//! The UDP socket of a simulated server.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::time::Instant;

use super::packets::Packets;

/// Converts between a server's clock and simulation time.
#[derive(Debug)]
pub(super) struct Clock {
    /// The server's clock reading at the simulation time `began`.
    start: Mutex<Instant>,
    began: Duration,
}

impl Clock {
    /// The clock of a runtime that starts at the simulation time `began`. Must be called on that runtime.
    pub(super) fn new(began: Duration) -> Self {
        Self { start: Mutex::new(Instant::now()), began }
    }

    /// The server's clock reading at a simulation time. Earlier times are clamped to its start.
    pub(super) fn at(&self, time: Duration) -> Instant {
        self.start() + time.saturating_sub(self.began)
    }

    /// The current simulation time. Must be called on the server's runtime.
    pub(super) fn now(&self) -> Duration {
        self.began + Instant::now().saturating_duration_since(self.start())
    }

    /// Records that only this server's clock was advanced, and is further ahead by `by` from now on.
    pub(super) fn ahead(&self, by: Duration) {
        *self.start.lock() += by;
    }

    fn start(&self) -> Instant {
        *self.start.lock()
    }
}

/// The socket of one server instance.
pub(super) struct Socket {
    pub(super) packets: Arc<Packets>,
    pub(super) clock: Clock,
    pub(super) addr: SocketAddr,
    /// Its number among all sockets.
    pub(super) number: u64,
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Socket")
            .field("addr", &self.addr)
            .field("number", &self.number)
            .finish_non_exhaustive()
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let size = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        let now = self.clock.now();
        for packet in transmit.contents.chunks(size) {
            self.packets.send(self.number, self.addr, transmit.destination, packet, now);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let now = self.clock.now();
        let mut count = 0;
        for (buf, meta) in bufs.iter_mut().zip(meta) {
            let Some(packet) = self.packets.receive(self.addr, self.number, now, cx.waker()) else { break };
            let len = packet.data.len().min(buf.len());
            buf[..len].copy_from_slice(&packet.data[..len]);
            *meta = RecvMeta { addr: packet.from, len, stride: len, ecn: None, dst_ip: Some(self.addr.ip()) };
            count += 1;
        }
        if count == 0 { Poll::Pending } else { Poll::Ready(Ok(count)) }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn max_transmit_segments(&self) -> usize {
        10
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// The simulated network never applies backpressure.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
