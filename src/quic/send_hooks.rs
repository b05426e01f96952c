//! Calls a function just before each packet to an address, so that a port probe can go ahead of QUIC's retransmissions.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

/// Runs under the lock of a QUIC connection, so it must neither wait nor use QUIC.
pub(crate) trait SendHook: Send + Sync {
    fn before_send(&self);
}

/// Has an entry for each running probe of a link.
#[derive(Debug, Default)]
pub(crate) struct SendHooks(Mutex<Vec<(SocketAddr, Weak<dyn SendHook>)>>);

impl SendHooks {
    /// The hook applies until it is dropped.
    pub(crate) fn add(&self, to: SocketAddr, hook: &Arc<impl SendHook + 'static>) {
        self.0.lock().push((canonical(to), Arc::downgrade(hook) as _));
    }

    pub(super) fn wrap(self: &Arc<Self>, socket: Arc<dyn AsyncUdpSocket>) -> Arc<dyn AsyncUdpSocket> {
        Arc::new(HookedSocket { socket, hooks: Arc::clone(self) })
    }

    pub(crate) fn run(&self, destination: SocketAddr) {
        self.0.lock().retain(|(to, hook)| {
            let Some(hook) = hook.upgrade() else { return false };
            if *to == canonical(destination) {
                hook.before_send();
            }
            true
        });
    }
}

/// A dual-stack socket sends to IPv4 addresses in their mapped form.
fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

#[derive(Debug)]
struct HookedSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    hooks: Arc<SendHooks>,
}

impl AsyncUdpSocket for HookedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.hooks.run(transmit.destination);
        self.socket.try_send(transmit)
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

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}
