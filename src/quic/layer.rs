//! Wraps a UDP socket to change a part of its behaviour.

use std::fmt::Debug;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

/// Each method does what the [inner socket](Self::socket) does, unless the layer overrides it.
pub(super) trait SocketLayer: Debug + Send + Sync + Sized + 'static {
    fn socket(&self) -> &Arc<dyn AsyncUdpSocket>;

    fn create_io_poller(&self) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(self.socket()).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket().try_send(transmit)
    }

    fn on_received(&self, _packets: &[RecvMeta]) {}

    fn max_transmit_segments(&self) -> usize {
        self.socket().max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket().max_receive_segments()
    }

    fn into_socket(self) -> Arc<dyn AsyncUdpSocket> {
        Arc::new(Layered(self))
    }
}

#[derive(Debug)]
struct Layered<L>(L);

impl<L: SocketLayer> AsyncUdpSocket for Layered<L> {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.0.create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.0.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.0.socket().poll_recv(cx, buffers, meta))?;
        self.0.on_received(&meta[..count]);
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.socket().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.0.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.0.socket().may_fragment()
    }
}
