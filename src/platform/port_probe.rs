//! Probes whether a process listens on a remote UDP port. A killed server does not close its connections, but its kernel responds to
//! packets for the port with ICMP "port unreachable".

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use super::Platform;
use crate::base::forks::withhold;
use crate::quic::own_address::connect;

/// The probe interval and count. One probe is enough on the same machine. To a remote machine, Linux rate-limits the ICMP error to about
/// one per second, which a QUIC retransmission can use up. More probes would fill the receive buffer of a server that is only stalled.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const PROBES: usize = 30;

/// A socket that is connected to the probed port. Only a connected socket receives ICMP errors, and the QUIC socket is not connected.
pub trait ProbeSocket: Send {
    /// Sends a probe. Returns the sender of the refusal if an earlier probe was refused.
    fn probe(&mut self) -> Option<Refusal>;
}

/// The sender of an ICMP "port unreachable".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The probed machine: no process listens on the port.
    Host,
    /// A firewall on the path. A server may still be running behind it.
    Firewall,
}

/// Whether the machine refuses packets to the port because no process listens on it. Returns false after 3 s, or once `is_cancelled`
/// returns true. Neither a machine that is down nor a firewall that drops packets produces a refusal.
pub(crate) async fn is_refused(
    platform: &dyn Platform,
    addr: SocketAddr,
    is_cancelled: impl Fn() -> bool,
) -> bool {
    let Some(mut socket) = platform.probe_socket(addr) else { return false };
    for _ in 0..PROBES {
        if is_cancelled() {
            return false;
        }
        if let Some(refusal) = socket.probe() {
            return refusal == Refusal::Host;
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
    false
}

pub(super) struct UdpProbe {
    socket: UdpSocket,
    addr: SocketAddr,
}

impl UdpProbe {
    pub(super) fn open(addr: SocketAddr) -> io::Result<Self> {
        let socket = connect(addr).inspect(withhold)?;
        socket.set_nonblocking(true)?;
        firewall::enable_error_queue(&socket);
        Ok(Self { socket, addr })
    }
}

impl ProbeSocket for UdpProbe {
    fn probe(&mut self) -> Option<Refusal> {
        // No QUIC packet is that short, so a running server ignores it.
        let error = self.socket.send(&[0]).err()?;
        if !matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset) {
            return None;
        }
        Some(if firewall::has_refused(&self.socket, self.addr) { Refusal::Firewall } else { Refusal::Host })
    }
}

/// Distinguishes a refusal by the machine from one by a firewall on the path, such as a k3s network policy. A server may still be running
/// behind the firewall.
#[cfg(target_os = "linux")]
mod firewall {
    use std::net::{SocketAddr, UdpSocket};
    use std::os::fd::AsRawFd;

    use nix::sys::socket::sockopt::{Ipv4RecvErr, Ipv6RecvErr};
    use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrIn6, recvmsg, setsockopt};

    /// Makes the kernel record the sender of each ICMP error in the socket's error queue.
    pub(super) fn enable_error_queue(socket: &UdpSocket) {
        let _ = (setsockopt(socket, Ipv4RecvErr, &true), setsockopt(socket, Ipv6RecvErr, &true));
    }

    pub(super) fn has_refused(socket: &UdpSocket, addr: SocketAddr) -> bool {
        let (mut space, mut packet) = (nix::cmsg_space!([u64; 8]), []);
        let (socket, flags) = (socket.as_raw_fd(), MsgFlags::MSG_ERRQUEUE);
        let error = recvmsg::<()>(socket, &mut packet, Some(&mut space), flags).ok();
        let sender = |message| match message {
            ControlMessageOwned::Ipv4RecvErr(_, from) => Some(SocketAddr::from(SockaddrIn::from(from?))),
            ControlMessageOwned::Ipv6RecvErr(_, from) => Some(SocketAddr::from(SockaddrIn6::from(from?))),
            _ => None,
        };
        let sender = error.and_then(|error| error.cmsgs().ok()?.find_map(sender));
        sender.is_some_and(|sender| sender.ip() != addr.ip())
    }
}

/// Other systems do not report the sender.
#[cfg(not(target_os = "linux"))]
mod firewall {
    use std::net::{SocketAddr, UdpSocket};

    pub(super) fn enable_error_queue(_: &UdpSocket) {}

    pub(super) fn has_refused(_: &UdpSocket, _: SocketAddr) -> bool {
        false
    }
}
