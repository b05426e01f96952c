//! An in-memory network for tests of real endpoints in virtual time.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Connecting, Connection, UdpPoller};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::endpoint::{NoSocket, QuicConfig};
use super::tls::tests::{identity, name, now, start};

pub(crate) const LATENCY: Duration = Duration::from_millis(2);

/// The sender and the contents.
type Packet = (SocketAddr, Vec<u8>);
/// Returns the delay of a write, or `None` to drop it.
type Rule = Box<dyn FnMut(&Transmit<'_>) -> Option<Duration> + Send>;

#[derive(Clone, Default)]
pub(crate) struct Network {
    hosts: Arc<Mutex<BTreeMap<SocketAddr, UnboundedSender<Packet>>>>,
    rule: Arc<Mutex<Option<Rule>>>,
}

impl Network {
    pub(crate) fn set_rule(&self, rule: impl FnMut(&Transmit<'_>) -> Option<Duration> + Send + 'static) {
        *self.rule.lock() = Some(Box::new(rule));
    }

    pub(crate) fn socket(&self, host: u8) -> Arc<dyn AsyncUdpSocket> {
        let (sender, inbox) = unbounded_channel();
        self.hosts.lock().insert(addr(host), sender);
        Arc::new(Socket { network: self.clone(), addr: addr(host), inbox: Mutex::new(inbox) })
    }
}

pub(crate) fn addr(host: u8) -> SocketAddr {
    ([10, 0, 0, host], 7946).into()
}

pub(super) fn endpoint(socket: Arc<dyn AsyncUdpSocket>, config: QuicConfig) -> quinn::Endpoint {
    start(socket, identity("secret", "chat"), config, now()).unwrap().quinn()
}

pub(super) fn dial(from: &quinn::Endpoint, to: SocketAddr) -> Connecting {
    from.connect(to, &name("chat").server_name()).unwrap()
}

pub(super) async fn connect(from: &quinn::Endpoint, to: &quinn::Endpoint) -> (Connection, Connection) {
    let accept = async { to.accept().await.unwrap().await };
    tokio::try_join!(dial(from, to.local_addr().unwrap()), accept).unwrap()
}

struct Socket {
    network: Network,
    addr: SocketAddr,
    inbox: Mutex<UnboundedReceiver<Packet>>,
}

impl std::fmt::Debug for Socket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.addr)
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(NoSocket)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let delay = self.network.rule.lock().as_mut().map_or(Some(LATENCY), |rule| rule(transmit));
        let host = self.network.hosts.lock().get(&transmit.destination).cloned();
        let Some((delay, host)) = delay.zip(host) else { return Ok(()) };
        let packets = transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX));
        let packets: Vec<_> = packets.map(|packet| (self.addr, packet.to_vec())).collect();
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            for packet in packets {
                let _ = host.send(packet);
            }
        });
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let (addr, packet) = ready!(self.inbox.lock().poll_recv(cx)).unwrap();
        let len = packet.len();
        buffers[0][..len].copy_from_slice(&packet);
        meta[0] = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: None };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn max_transmit_segments(&self) -> usize {
        64
    }

    fn may_fragment(&self) -> bool {
        false
    }
}
