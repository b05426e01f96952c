//! Calls a function just before each packet to an address, so that a port probe can go ahead of QUIC's retransmissions.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quinn::AsyncUdpSocket;
use quinn::udp::Transmit;

use super::layer::SocketLayer;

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
        HookedSocket { socket, hooks: Arc::clone(self) }.into_socket()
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

impl SocketLayer for HookedSocket {
    fn socket(&self) -> &Arc<dyn AsyncUdpSocket> {
        &self.socket
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.hooks.run(transmit.destination);
        self.socket.try_send(transmit)
    }
}
