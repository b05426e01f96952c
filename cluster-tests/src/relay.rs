//! A UDP relay between real servers, which lets a test drop and delay packets without privileges. Each server advertises the address of a
//! relay socket, so all traffic between servers passes through the relay.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::net::UdpSocket;

use crate::network::Rule;
use crate::runtime::Background;

/// The largest UDP payload, in bytes.
const MAX_PACKET: usize = 65_507;

/// The network between some servers.
pub struct Relay {
    shared: Arc<Shared>,
    runtime: Background,
}

struct Shared(Mutex<Inner>);

struct Inner {
    hosts: Vec<Host>,
    rules: HashMap<(usize, usize), Rule>,
    random: StdRng,
}

/// A server's addresses.
struct Host {
    /// The relay socket that the server advertises.
    outside: Arc<UdpSocket>,
    /// The server's real address; `None` while it is not running.
    inside: Option<SocketAddr>,
}

impl Relay {
    /// Opens one relay socket per server. `seed` determines the random faults.
    pub fn new(servers: usize, seed: u64) -> Self {
        let inner = Inner { hosts: Vec::new(), rules: HashMap::new(), random: StdRng::seed_from_u64(seed) };
        let relay = Self { shared: Arc::new(Shared(Mutex::new(inner))), runtime: Background::new() };
        for server in 0..servers {
            let host = Host { outside: relay.open(server, Ipv4Addr::LOCALHOST.into()), inside: None };
            relay.shared.0.lock().hosts.push(host);
        }
        relay
    }

    /// The address that a server must advertise.
    pub fn address(&self, server: usize) -> SocketAddr {
        self.shared.0.lock().hosts[server].outside.local_addr().expect("it is bound")
    }

    /// Picks a free listen address for a new instance of a server, and attaches it.
    pub(crate) fn listen(&self, server: usize) -> SocketAddr {
        let addr = std::net::UdpSocket::bind("127.0.0.1:0").and_then(|socket| socket.local_addr());
        let addr = addr.expect("loopback has a free port");
        self.attach(server, addr);
        addr
    }

    /// Starts relaying the packets of a server that listens on `inside`.
    pub fn attach(&self, server: usize, inside: SocketAddr) {
        self.attach_later(server)(inside);
    }

    /// Like [`attach`](Self::attach), for the task in which a server learns its port.
    pub(crate) fn attach_later(&self, server: usize) -> impl FnOnce(SocketAddr) + use<> {
        let shared = Arc::clone(&self.shared);
        move |inside| shared.0.lock().hosts[server].inside = Some(inside)
    }

    /// Stops relaying for an instance that has ended, so that packets sent during its teardown are dropped.
    pub(crate) fn silence(&self, server: usize) {
        self.shared.0.lock().hosts[server].inside = None;
    }

    /// Gives a server a new advertised address.
    pub(crate) fn readdress(&self, server: usize) {
        self.move_to(server, self.address(server).ip());
    }

    /// The same on another loopback address.
    pub(crate) fn move_to(&self, server: usize, ip: IpAddr) {
        let outside = self.open(server, ip);
        self.shared.0.lock().hosts[server].outside = outside;
    }

    /// Sets the rule for packets from one server to another.
    pub fn rule(&self, from: usize, to: usize, rule: Rule) {
        self.shared.0.lock().rules.insert((from, to), rule);
    }

    /// Opens a socket that receives the packets addressed to a server.
    fn open(&self, server: usize, ip: IpAddr) -> Arc<UdpSocket> {
        let _on = self.runtime.enter();
        let socket = std::net::UdpSocket::bind((ip, 0)).and_then(|socket| {
            socket.set_nonblocking(true)?;
            UdpSocket::from_std(socket)
        });
        let socket = socket.unwrap_or_else(|error| {
            panic!("cannot listen on {ip}: {error}; on macOS, run `sudo ifconfig lo0 alias {ip}`")
        });
        let (socket, shared) = (Arc::new(socket), Arc::clone(&self.shared));
        let incoming = Arc::clone(&socket);
        tokio::spawn(async move {
            let mut packet = vec![0; MAX_PACKET];
            loop {
                // A closed destination port surfaces as an error of the next call, and is harmless.
                if let Ok((len, from)) = incoming.recv_from(&mut packet).await {
                    shared.forward(from, server, &packet[..len]);
                }
            }
        });
        socket
    }
}

impl Shared {
    /// Forwards a packet from the server that listens on `from` to the server `to`, with the sender's advertised address as its source.
    fn forward(&self, from: SocketAddr, to: usize, packet: &[u8]) {
        let mut inner = self.0.lock();
        let Inner { hosts, rules, random } = &mut *inner;
        let source = hosts.iter().position(|host| host.inside == Some(from));
        let (Some(source), Some(inside)) = (source, hosts[to].inside) else { return };
        for copy in rules.entry((source, to)).or_default().copies(random) {
            let outside = Arc::clone(&hosts[source].outside);
            if copy.delay.is_zero() {
                // A packet that does not fit into the socket buffer is lost, as in any network.
                let _ = outside.try_send_to(packet, inside);
                continue;
            }
            let packet = packet.to_vec();
            tokio::spawn(async move {
                tokio::time::sleep(copy.delay).await;
                let _ = outside.send_to(&packet, inside).await;
            });
        }
    }
}
