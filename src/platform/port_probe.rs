//! Probes whether a process listens on a remote UDP port. A killed server does not close its connections, but its kernel responds to
//! packets for the port with ICMP "port unreachable".

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Platform;
use crate::base::forks::withhold;
use crate::quic::own_address::connect;
use crate::quic::send_hooks::{SendHook, SendHooks};

/// The probe interval and count. One probe is enough on the same machine. To a remote machine, Linux rate-limits the ICMP error to about
/// one per second. More probes would fill the receive buffer of a server that is only stalled.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const PROBES: usize = 30;
/// The most additional probes that go ahead of QUIC packets. Packets within [`BURST_TIME`] share one.
const LEADING_PROBES: usize = 30;
const BURST_TIME: Duration = Duration::from_millis(1);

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
///
/// With `hooks`, a probe also goes ahead of each QUIC packet to the port. Otherwise the retransmissions of a link and its trunks can use
/// up all ICMP errors.
pub(crate) async fn is_refused(
    platform: &dyn Platform,
    addr: SocketAddr,
    hooks: Option<&SendHooks>,
    is_cancelled: impl Fn() -> bool,
) -> bool {
    let Some(socket) = platform.probe_socket(addr) else { return false };
    let prober = Prober::new(socket);
    if let Some(hooks) = hooks {
        hooks.add(addr, &prober);
    }
    for _ in 0..PROBES {
        if is_cancelled() {
            return false;
        }
        if let Some(refusal) = prober.lock().probe() {
            return refusal == Refusal::Host;
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
    false
}

/// Whether the machine refuses a single probe within `time`. A second probe fetches the answer.
pub(crate) async fn refuses_once(platform: &dyn Platform, addr: SocketAddr, time: Duration) -> bool {
    let Some(mut socket) = platform.probe_socket(addr) else { return false };
    socket.probe();
    tokio::time::sleep(time).await;
    socket.probe() == Some(Refusal::Host)
}

struct Prober {
    socket: Box<dyn ProbeSocket>,
    /// The socket reports a refusal only once.
    refusal: Option<Refusal>,
    last_sent: Instant,
    leading_probes: usize,
}

impl Prober {
    fn new(socket: Box<dyn ProbeSocket>) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self { socket, refusal: None, last_sent: Instant::now(), leading_probes: 0 }))
    }

    fn probe(&mut self) -> Option<Refusal> {
        if self.refusal.is_none() {
            self.refusal = self.socket.probe();
            self.last_sent = Instant::now();
        }
        self.refusal
    }
}

impl SendHook for Mutex<Prober> {
    fn before_send(&self) {
        let mut prober = self.lock();
        if prober.leading_probes < LEADING_PROBES && prober.last_sent.elapsed() >= BURST_TIME {
            prober.leading_probes += 1;
            prober.probe();
        }
    }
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
        let is_refusal = |result: io::Result<usize>| {
            result.is_err_and(|it| {
                matches!(it.kind(), ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset)
            })
        };
        // Windows reports a refusal only to `recv`. No QUIC packet is as short as the probe, so a running server ignores it.
        if !is_refusal(self.socket.recv(&mut [0])) && !is_refusal(self.socket.send(&[0])) {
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

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn a_refusal_is_read_without_a_further_probe() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let addr = server.local_addr().unwrap();
        let mut probe = UdpProbe::open(addr).unwrap();
        assert_eq!([probe.probe(), probe.probe()], [None; 2]);
        // A socket that is connected elsewhere refuses packets, and keeps other tests from its port.
        server.connect(addr).unwrap();
        assert_eq!(probe.probe(), None);
        // From now on, `send` fails for another reason.
        socket2::SockRef::from(&probe.socket).shutdown(std::net::Shutdown::Write).unwrap();
        assert!(std::iter::repeat_with(|| probe.probe()).take(1_000_000).any(|it| it == Some(Refusal::Host)));
    }

    /// Counts its probes, and reports one refusal after the leading ones.
    struct Counting(Arc<AtomicUsize>);

    impl ProbeSocket for Counting {
        fn probe(&mut self) -> Option<Refusal> {
            (self.0.fetch_add(1, Ordering::Relaxed) == LEADING_PROBES).then_some(Refusal::Host)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_probe_leads_each_burst_to_its_port_up_to_the_limit() {
        let sent = Arc::<AtomicUsize>::default();
        let prober = Prober::new(Box::new(Counting(Arc::clone(&sent))));
        let hooks = SendHooks::default();
        hooks.add("10.0.0.1:1".parse().unwrap(), &prober);
        for burst in 1..=2 * LEADING_PROBES {
            for addr in ["10.0.0.1:2", "[::ffff:10.0.0.1]:1"] {
                tokio::time::sleep(BURST_TIME).await;
                (0..2).for_each(|_| hooks.run(addr.parse().unwrap()));
            }
            assert_eq!(sent.load(Ordering::Relaxed), burst.min(LEADING_PROBES));
        }
        assert_eq!([(); 2].map(|()| prober.lock().probe()), [Some(Refusal::Host); 2]);
    }
}
