//! Runs tests with complete servers in virtual time, on an in-memory network. Their results do not depend on the machine's load.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::base::ids::Incarnation;
use crate::node::{Node, NodeBuilder};
use crate::platform::{CpuTimes, Platform, ProbeSocket};
use crate::quic::fake_network::{Network, addr};
use crate::quic::tls::ClusterSecret;

/// Runs a test with `N` linked servers, on the hosts 1 to `N`. The test can start further ones with [`server`].
pub(crate) fn simulate<const N: usize>(test: impl AsyncFnOnce(Network, [Node; N])) {
    let runtime =
        || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    actix::System::with_tokio_rt(runtime).block_on(async {
        let network = Network::default();
        let mut nodes = Vec::new();
        for host in 1..=N as u8 {
            nodes.push(server(&network, host).seeds((host > 1).then(|| addr(1))).start().await.unwrap());
        }
        // The failure detector needs some rounds of gossip.
        sleep(Duration::from_secs(10)).await;
        let test = test(network, nodes.try_into().unwrap());
        timeout(Duration::from_secs(120), test).await.expect("the test ends in two minutes of virtual time");
    });
}

/// The settings of the server `host-N` at [`addr`], with the cluster's secret and without seeds.
pub(crate) fn server(network: &Network, host: u8) -> NodeBuilder {
    server_since(network, host, Incarnation(1))
}

/// Like [`server`], for a process that starts at another time of its machine's clock.
pub(crate) fn server_since(network: &Network, host: u8, incarnation: Incarnation) -> NodeBuilder {
    Node::builder()
        .id(format!("host-{host}"))
        .secret(ClusterSecret::from_bytes([7; 32]).unwrap())
        .platform(Arc::new(NoMachine))
        .simulated(network.socket(host), host.into(), incarnation)
}

/// The address of a [`Listener`]. Virtual time would run on while a test waits for a real TCP connection.
#[derive(Clone)]
pub(crate) struct Port(mpsc::UnboundedSender<DuplexStream>);

impl Port {
    pub(crate) fn connect(&self) -> DuplexStream {
        let (client, server) = duplex(64 << 10);
        self.0.send(server).unwrap();
        client
    }
}

/// Accepts in-memory connections, each from another client port.
pub(crate) struct Listener {
    connections: mpsc::UnboundedReceiver<DuplexStream>,
    accepted: u16,
}

pub(crate) fn listen() -> (Listener, Port) {
    let (port, connections) = mpsc::unbounded_channel();
    (Listener { connections, accepted: 0 }, Port(port))
}

impl axum::serve::Listener for Listener {
    type Io = DuplexStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (DuplexStream, SocketAddr) {
        let Some(connection) = self.connections.recv().await else { return std::future::pending().await };
        self.accepted += 1;
        (connection, ([192, 0, 2, 1], self.accepted).into())
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(([192, 0, 2, 2], 80).into())
    }
}

/// Keeps port probes off the real network.
struct NoMachine;

impl Platform for NoMachine {
    fn probe_socket(&self, _: SocketAddr) -> Option<Box<dyn ProbeSocket>> {
        None
    }

    fn cpu_times(&self) -> Option<CpuTimes> {
        None
    }

    fn mtu(&self) -> Option<u16> {
        None
    }

    fn wall_clock(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
    }
}
