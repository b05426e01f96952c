//! Carries the packets between real servers, so that a test can lose and delay them without any rights: the others know each
//! server by the address of a socket here.

use std::collections::HashMap;
use std::net::SocketAddr;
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
    places: Vec<Place>,
    rules: HashMap<(usize, usize), Rule>,
    random: StdRng,
}

/// A server.
struct Place {
    /// Where the others reach it.
    outside: Arc<UdpSocket>,
    /// Where it listens; none while it does not run.
    inside: Option<SocketAddr>,
}

impl Relay {
    /// Sockets for so many servers. What is lost by chance comes from `seed`.
    pub fn new(servers: usize, seed: u64) -> Self {
        let inner = Inner { places: Vec::new(), rules: HashMap::new(), random: StdRng::seed_from_u64(seed) };
        let relay = Self { shared: Arc::new(Shared(Mutex::new(inner))), runtime: Background::new() };
        for server in 0..servers {
            let place = Place { outside: relay.open(server), inside: None };
            relay.shared.0.lock().places.push(place);
        }
        relay
    }

    /// Where the others reach a server.
    pub fn address(&self, server: usize) -> SocketAddr {
        self.shared.0.lock().places[server].outside.local_addr().expect("it is bound")
    }

    /// An address for a new run of a server to listen on.
    pub(crate) fn listen(&self, server: usize) -> SocketAddr {
        let addr = std::net::UdpSocket::bind("127.0.0.1:0").and_then(|socket| socket.local_addr());
        let addr = addr.expect("loopback has a free port");
        self.attach(server, addr);
        addr
    }

    /// Carries the packets of a server that listens at this address.
    pub fn attach(&self, server: usize, inside: SocketAddr) {
        self.shared.0.lock().places[server].inside = Some(inside);
    }

    /// The run of a server has ended: its last words are not heard.
    pub(crate) fn silence(&self, server: usize) {
        self.shared.0.lock().places[server].inside = None;
    }

    /// From now on the others reach a server at another address.
    pub(crate) fn readdress(&self, server: usize) {
        let outside = self.open(server);
        self.shared.0.lock().places[server].outside = outside;
    }

    /// Sets what happens to the packets from one server to another.
    pub fn rule(&self, from: usize, to: usize, rule: Rule) {
        self.shared.0.lock().rules.insert((from, to), rule);
    }

    /// A socket for the packets to a server.
    fn open(&self, server: usize) -> Arc<UdpSocket> {
        let _on = self.runtime.enter();
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").and_then(|socket| {
            socket.set_nonblocking(true)?;
            UdpSocket::from_std(socket)
        });
        let (socket, shared) =
            (Arc::new(socket.expect("loopback has a free port")), Arc::clone(&self.shared));
        let incoming = Arc::clone(&socket);
        tokio::spawn(async move {
            let mut packet = vec![0; MAX_PACKET];
            loop {
                // That nobody listened at the last address is an error of the next call, and means nothing.
                if let Ok((len, from)) = incoming.recv_from(&mut packet).await {
                    shared.carry(from, server, &packet[..len]);
                }
            }
        });
        socket
    }
}

impl Shared {
    /// Carries a packet from the server that listens at `from` to the server `to`, which sees it come from the outside address.
    fn carry(&self, from: SocketAddr, to: usize, packet: &[u8]) {
        let mut inner = self.0.lock();
        let Inner { places, rules, random } = &mut *inner;
        let source = places.iter().position(|place| place.inside == Some(from));
        let (Some(source), Some(inside)) = (source, places[to].inside) else { return };
        for copy in rules.entry((source, to)).or_default().copies(random) {
            let outside = Arc::clone(&places[source].outside);
            if copy.delay.is_zero() {
                // What the socket does not take is lost, as in any network.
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
