//! Coalesces consecutive writes of a busy connection into one system call. quinn passes at most 10 packets at a time, while the kernel
//! accepts 64 KiB.
//!
//! Invariant: packets keep their order, and none is held past the end of the connection task's turn, unless the socket is full.

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{EcnCodepoint, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

/// The maximum total packet bytes in one system call. The kernel drops the whole batch if it is larger.
pub(super) const CALL_BYTES: usize = 65_487;
/// The maximum number of polls in one turn while the batch keeps growing. quinn ends a poll after 20 packets.
const MAX_POLLS: usize = 4;

thread_local! {
    /// The batch of the connection whose task is running on this thread. It is empty between turns, so all connections share its memory.
    static BATCH: RefCell<Batch> = RefCell::default();
}

/// Equal-sized packets for one system call. Only the last one may be shorter.
#[derive(Default)]
struct Batch {
    /// `None` if there are no packets.
    route: Option<Route>,
    bytes: Vec<u8>,
}

struct Route {
    socket: Arc<dyn AsyncUdpSocket>,
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    src_ip: Option<IpAddr>,
    packet_bytes: usize,
}

/// Sends quinn's packets, or adds them to the batch. On error, it has done neither.
pub(super) fn send(socket: &Arc<dyn AsyncUdpSocket>, transmit: &Transmit<'_>) -> io::Result<()> {
    BATCH.with_borrow_mut(|batch| {
        if !batch.accepts(socket, transmit) {
            batch.flush()?;
            let Some(route) = Route::of_batch(socket, transmit) else { return socket.try_send(transmit) };
            batch.route = Some(route);
        }
        batch.bytes.extend_from_slice(transmit.contents);
        if !batch.has_capacity(transmit.contents.len()) {
            // If the socket is full, the packets stay in the batch until the end of the turn.
            let _ = batch.flush();
        }
        Ok(())
    })
}

impl Route {
    /// `None` unless the write consists of several full packets and a second such write would fit. A single message is therefore never
    /// copied, and nothing is coalesced without segmentation offload.
    fn of_batch(socket: &Arc<dyn AsyncUdpSocket>, transmit: &Transmit<'_>) -> Option<Self> {
        let Transmit { destination, ecn, contents, segment_size, src_ip } = *transmit;
        let packet_bytes = segment_size.filter(|size| contents.len().is_multiple_of(*size))?;
        (2 * contents.len() <= max_bytes(&**socket, packet_bytes)).then(|| Self {
            socket: Arc::clone(socket),
            destination,
            ecn,
            src_ip,
            packet_bytes,
        })
    }
}

fn max_bytes(socket: &dyn AsyncUdpSocket, packet_bytes: usize) -> usize {
    CALL_BYTES.min(socket.max_transmit_segments().saturating_mul(packet_bytes))
}

impl Batch {
    fn has_capacity(&self, bytes: usize) -> bool {
        self.route.as_ref().is_some_and(|Route { socket, packet_bytes, .. }| {
            self.bytes.len().is_multiple_of(*packet_bytes)
                && self.bytes.len() + bytes <= max_bytes(&**socket, *packet_bytes)
        })
    }

    fn accepts(&self, socket: &Arc<dyn AsyncUdpSocket>, transmit: &Transmit<'_>) -> bool {
        let Transmit { destination, ecn, contents, segment_size, src_ip } = *transmit;
        let is_same = |route: &Route| {
            Arc::ptr_eq(&route.socket, socket)
                && (route.destination, route.ecn, route.src_ip) == (destination, ecn, src_ip)
                && segment_size
                    .map_or(contents.len() <= route.packet_bytes, |size| size == route.packet_bytes)
        };
        self.route.as_ref().is_some_and(is_same) && self.has_capacity(contents.len())
    }

    /// Sends the batch. The packets are retained only if the socket is full.
    fn flush(&mut self) -> io::Result<()> {
        let Some(Route { ref socket, destination, ecn, src_ip, packet_bytes }) = self.route else {
            return Ok(());
        };
        let contents = &self.bytes;
        let sent = socket.try_send(&Transmit {
            destination,
            ecn,
            contents,
            segment_size: Some(packet_bytes),
            src_ip,
        });
        if !sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.route = None;
            self.bytes.clear();
        }
        sent
    }
}

/// Runs the turns of one connection's task. A turn is one poll by tokio, which polls quinn up to [`MAX_POLLS`] times.
#[derive(Default)]
pub(super) struct Coalescer {
    /// A batch that did not fit into the socket, and the poller that wakes the task when the socket is writable.
    blocked: Option<(Batch, Pin<Box<dyn UdpPoller>>)>,
}

impl Coalescer {
    /// Polls the task and sends its batch. If the task finishes, packets that do not fit into the socket are lost.
    pub(super) fn turn(
        &mut self,
        cx: &mut Context<'_>,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<()>,
    ) -> Poll<()> {
        if let Some((batch, _)) = self.blocked.take() {
            BATCH.set(batch);
        }
        let (mut result, mut bytes) = (Poll::Pending, 0);
        for _ in 0..MAX_POLLS {
            result = poll(cx);
            let before = std::mem::replace(&mut bytes, BATCH.with_borrow(|batch| batch.bytes.len()));
            if bytes == 0 {
                return result;
            }
            if result.is_ready() || bytes == before {
                break;
            }
        }
        BATCH.with_borrow_mut(|batch| {
            // Any other error drops the packets, and QUIC retransmits them.
            let _ = batch.flush();
            let Some(route) = &batch.route else { return };
            let mut poller = Arc::clone(&route.socket).create_io_poller();
            if poller.as_mut().poll_writable(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
            self.blocked = Some((std::mem::take(batch), poller));
        });
        result
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSliceMut;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Wake, Waker};

    use parking_lot::Mutex;
    use quinn::udp::RecvMeta;

    use super::*;

    /// The destination port and the contents.
    type Packet = (u16, Vec<u8>);

    /// Records the packets of each call.
    #[derive(Debug, Default)]
    struct Socket {
        calls: Mutex<Vec<Vec<Packet>>>,
        is_full: AtomicBool,
        waker: Mutex<Option<Waker>>,
    }

    #[derive(Debug)]
    struct Poller(Arc<Socket>);

    impl UdpPoller for Poller {
        fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            *self.0.waker.lock() = Some(cx.waker().clone());
            Poll::Pending
        }
    }

    impl AsyncUdpSocket for Socket {
        fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
            Box::pin(Poller(self))
        }

        fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
            if self.is_full.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            assert!(transmit.contents.len() <= CALL_BYTES && packets(transmit).len() <= 64);
            self.calls.lock().push(packets(transmit));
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
            Ok(([127, 0, 0, 1], 1).into())
        }

        fn max_transmit_segments(&self) -> usize {
            64
        }
    }

    fn packets(transmit: &Transmit<'_>) -> Vec<Packet> {
        let packets = transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX));
        packets.map(|packet| (transmit.destination.port(), packet.to_vec())).collect()
    }

    fn transmit(port: u16, contents: &[u8], size: usize) -> Transmit<'_> {
        let segment_size = (contents.len() > size).then_some(size);
        Transmit {
            destination: ([127, 0, 0, 1], port).into(),
            ecn: None,
            contents,
            segment_size,
            src_ip: None,
        }
    }

    /// The number of packets in each call, for a turn in which each poll sends up to two writes of these lengths.
    fn calls(lengths: &[usize]) -> Vec<usize> {
        let socket = Arc::new(Socket::default());
        let (shared, mut lengths) = (Arc::clone(&socket) as _, lengths.iter());
        let _ = Coalescer::default().turn(&mut Context::from_waker(Waker::noop()), |_| {
            lengths
                .by_ref()
                .take(2)
                .for_each(|len| send(&shared, &transmit(1, &vec![0; *len], 1452)).unwrap());
            Poll::Pending
        });
        socket.calls.lock().iter().map(Vec::len).collect()
    }

    #[test]
    fn full_writes_are_coalesced_and_flushed_in_the_same_turn() {
        assert_eq!(calls(&[14_520; 4]), [40]);
        assert_eq!(calls(&[14_520; 3]), [30]);
        assert_eq!(calls(&[14_520, 14_520, 100]), [21]);
        assert_eq!(calls(&[14_000, 14_520]), [10, 10]);
        // As without segmentation offload.
        assert_eq!(calls(&[1452, 1452]), [1, 1]);
    }

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn packets_arrive_once_and_in_order_whenever_the_socket_is_full() {
        crate::tests::cases(200, |random| {
            let (socket, woken) = (Arc::new(Socket::default()), Arc::new(Woken::default()));
            let (shared, waker) = (Arc::clone(&socket) as _, Waker::from(Arc::clone(&woken)));
            let (mut coalescer, mut accepted) = (Coalescer::default(), Vec::new());
            for turn in 0..20_u8 {
                let _ = coalescer.turn(&mut Context::from_waker(&waker), |_| {
                    for _ in 0..random.int_in_range(0..=3).unwrap() {
                        socket.is_full.store(random.ratio(1, 3).unwrap(), Ordering::Relaxed);
                        let (port, size) =
                            *random.choose(&[(1, 1452), (1, 1452), (1, 1452), (1, 500), (2, 1452)]).unwrap();
                        let len = random.choose(&[10, 10, 10, 2, 1]).unwrap() * size
                            - random.choose(&[0, 0, 0, 7]).unwrap();
                        let contents = vec![turn ^ accepted.len() as u8; len];
                        if send(&shared, &transmit(port, &contents, size)).is_ok() {
                            accepted.extend(packets(&transmit(port, &contents, size)));
                        }
                    }
                    Poll::Pending
                });
                assert!(BATCH.with_borrow(|batch| batch.route.is_none()), "another task would send them");
                if socket.calls.lock().concat() != accepted {
                    socket.waker.lock().take().unwrap().wake();
                    assert!(woken.0.swap(false, Ordering::Relaxed));
                }
            }
            socket.is_full.store(false, Ordering::Relaxed);
            let _ = coalescer.turn(&mut Context::from_waker(&waker), |_| Poll::Pending);
            assert!(socket.calls.lock().concat() == accepted);
            Ok(())
        });
    }
}
