//! The state that `Membership` keeps for each peer instance, and fast crash detection: its port is closed, or has a successor.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use actix::Addr;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::Deps;
use crate::base::clock::Clock;
use crate::base::tasks;
use crate::gossip::table::Instance;
use crate::peers::actor::PeerActor;
use crate::peers::close::CloseCode;
use crate::peers::connection::Link;
use crate::peers::liveness::Evidence;
use crate::peers::peer::{IDLE_HEARTBEAT_MS, Peer};
use crate::platform::Platform;
use crate::platform::port_probe::{is_refused, refuses_once};
use crate::quic::send_hooks::SendHooks;

/// After this many ticks without a response, this server probes the peer's port.
const UNANSWERED_TICKS: u32 = 2;
/// The pause after a repeated probe. A host refuses only one packet a second, for all its ports together.
const REPROBE_PAUSE: Duration = Duration::from_secs(3);
/// The pause between two searches for a rejecting firewall. It doubles from the first value, because a host's refusals may be used up at the
/// start of a link. The searches go on, because a firewall that is turned on later passes the link.
const FIREWALL_PAUSES_MS: [u64; 2] = [1_000, 32_000];
/// How much later than its arrival a packet may be read.
const READ_DELAY_US: i64 = 1_000_000;

/// The actor of one incarnation of another server.
pub(super) struct Entry {
    pub(super) actor: Addr<PeerActor>,
    pub(super) peer: Arc<Peer>,
    /// When the server last had a link or was a member.
    pub(super) needed_ms: u64,
    /// Set while the server is known only from the member lists of others: until when this server lists it, too.
    pub(super) listed_until_ms: Option<u64>,
    /// In an emitter, set while the server seems dead to all others: when the first of them stops listing it.
    pub(super) listing_expires_ms: Option<u64>,
    /// In an emitter: when another server last removed it from its list.
    pub(super) removed_ms: u64,
    /// See [`weigh_crash_report`](Self::weigh_crash_report). Another server may have found a crash, while this one's probes got no answer.
    pub(super) trusts_crash_report: bool,
    /// Whether the server has sent a handshake. Until then, it has no clients, has already left, or is out of reach.
    pub(super) has_connected: bool,
    /// The [`probed_address`] of its last link.
    port: Option<SocketAddr>,
    /// The server that has linked from that address since.
    successor: Weak<Peer>,
    /// When to search for a firewall next, and the pause after that.
    firewall_check_ms: (u64, u64),
    unanswered: Unanswered,
    /// The last [`probe_port`].
    probe: Option<JoinHandle<()>>,
}

/// Counts the ticks in which a packet was expected on a link, but none arrived.
#[derive(Default)]
struct Unanswered {
    /// The link's sent and received packet counts at the last check.
    packets: (u64, u64),
    ticks: u32,
}

impl Unanswered {
    /// Returns whether a port probe is due. A packet is expected if one was sent, or if a heartbeat is overdue. Sent packets alone are not
    /// enough: after slow responses, QUIC retransmits a heartbeat so rarely that the link would time out first.
    fn tick(&mut self, (sent, received): (u64, u64), lacks_heartbeat: bool) -> bool {
        let (sent_before, received_before) = std::mem::replace(&mut self.packets, (sent, received));
        if received != received_before {
            self.ticks = 0;
        } else if sent != sent_before || lacks_heartbeat {
            self.ticks += 1;
            return self.ticks == UNANSWERED_TICKS;
        }
        false
    }
}

impl Entry {
    pub(super) fn new(actor: Addr<PeerActor>, peer: Arc<Peer>, now_ms: u64) -> Self {
        Self {
            actor,
            peer,
            needed_ms: now_ms,
            listed_until_ms: None,
            listing_expires_ms: None,
            removed_ms: 0,
            trusts_crash_report: false,
            has_connected: false,
            port: None,
            successor: Weak::new(),
            firewall_check_ms: (0, FIREWALL_PAUSES_MS[0]),
            unanswered: Unanswered::default(),
            probe: None,
        }
    }

    pub(super) fn instance(&self) -> Instance {
        Instance { id: self.peer.id.clone(), incarnation: self.peer.incarnation, addr: self.peer.advertise() }
    }

    /// Until when the member list names the server while it seems dead.
    pub(super) fn listing_end_ms(&self, window_ms: u64) -> u64 {
        self.listed_until_ms.unwrap_or(self.needed_ms.saturating_add(window_ms))
    }

    pub(super) fn is_linked(&self) -> bool {
        self.peer.link().is_some()
    }

    /// Whether a server that seems dead stays in the member list.
    pub(super) fn may_return(&self) -> bool {
        !self.peer.has_ended() && !self.trusts_crash_report
    }

    /// Trusts a reported crash only in the first half of the resume window. A later report may rest on the end of that window alone, and
    /// such a server can still have clients.
    pub(super) fn weigh_crash_report(&mut self, now_ms: u64, window_ms: u64) {
        let is_timely = self.listing_end_ms(window_ms).saturating_sub(now_ms) > window_ms / 2;
        self.trusts_crash_report =
            (self.trusts_crash_report || is_timely) && self.peer.liveness().is_crash_reported();
    }

    /// Records the address of a new link, and returns it if it is the server's own port.
    pub(super) fn note_link(&mut self) -> Option<SocketAddr> {
        self.port = probed_address(self.peer.advertise(), self.peer.link()?.remote());
        self.successor = Weak::new();
        self.port
    }

    /// Another server has linked from this address.
    pub(super) fn note_occupant(&mut self, addr: SocketAddr, occupant: &Arc<Peer>) {
        if self.port == Some(addr) && !Arc::ptr_eq(occupant, &self.peer) {
            self.successor = Arc::downgrade(occupant);
        }
    }

    /// Takes a successor for a closed port, if it has started after this server was last heard. A supervisor restarts a process sooner than a
    /// probe arrives. Call on every tick.
    pub(super) fn check_successor(&mut self, clock: &Clock) {
        let Some(started_us) = self.successor.upgrade().and_then(|it| it.started_us()) else { return };
        self.successor = Weak::new();
        if clock.to_us(self.peer.heard_ms()).cast_signed() < started_us.saturating_add(READ_DELAY_US) {
            self.peer.note(Evidence::PortClosed);
            self.peer.link().inspect(|link| link.close(CloseCode::Silent, "another process has the port"));
        }
    }

    /// Whether it has a link from this address on which no packet is overdue.
    pub(super) fn answers_at(&self, addr: SocketAddr) -> bool {
        let is_there = |link: Arc<Link>| [link.remote(), self.peer.advertise()].contains(&addr);
        self.unanswered.ticks < UNANSWERED_TICKS && self.peer.link().is_some_and(is_there)
    }

    /// Starts [`find_firewall`] if that is due. Call on every tick.
    pub(super) fn check_firewall(&mut self, now_ms: u64, deps: &Deps) {
        let (due_ms, pause_ms) = self.firewall_check_ms;
        let is_remote =
            |addr: &SocketAddr| !addr.ip().is_loopback() && addr.ip() != deps.identity.advertise.ip();
        // The host's refusals are kept for the probes of an unresponsive link.
        if now_ms >= due_ms
            && self.unanswered.ticks == 0
            && !self.peer.liveness().is_firewalled()
            && let (Some(addr), Some(link)) = (self.port.filter(is_remote), self.peer.link())
        {
            self.firewall_check_ms = (now_ms + pause_ms, FIREWALL_PAUSES_MS[1].min(2 * pause_ms));
            let (platform, peer) = (Arc::clone(&deps.platform), Arc::clone(&self.peer));
            tasks::spawn_on(
                &deps.runtime,
                async move { find_firewall(&*platform, addr, &link, &peer).await },
            );
        }
    }

    /// Keeps probing a closed port that has no witness. A successor may open it, and be unable to link to this server.
    pub(super) fn reprobe(&mut self, runtime: &Handle, platform: &Arc<dyn Platform>) {
        let is_unconfirmed = self.peer.liveness().inquiry().is_some() && !self.peer.has_ended();
        if !is_unconfirmed || self.probe.as_ref().is_some_and(|probe| !probe.is_finished()) {
            return;
        }
        let (peer, platform) = (Arc::clone(&self.peer), Arc::clone(platform));
        self.probe = Some(tasks::spawn_on(runtime, async move {
            let is_closed = is_refused(&*platform, peer.advertise(), None, || peer.link().is_some()).await;
            peer.note(Evidence::Reprobed { is_closed });
            if is_closed {
                tokio::time::sleep(REPROBE_PAUSE).await;
            }
        }));
    }

    /// Starts [`probe_port`] if the server does not respond, or another one has found its port closed. Call on every tick.
    pub(super) fn check(
        &mut self,
        now_ms: u64,
        runtime: &Handle,
        platform: &Arc<dyn Platform>,
        hooks: &Arc<SendHooks>,
    ) {
        let is_requested =
            self.peer.take_probe_request() && self.probe.as_ref().is_none_or(JoinHandle::is_finished);
        let Some(link) = self.peer.link() else { return };
        // An idle link is only checked when a heartbeat is overdue: with many servers, reading QUIC statistics takes noticeable time.
        let is_due = if self.peer.is_quiet(now_ms, 0) {
            let lacks_heartbeat = now_ms.saturating_sub(self.peer.heard_ms()) >= IDLE_HEARTBEAT_MS;
            self.unanswered.tick(link.packets(), lacks_heartbeat)
        } else {
            self.unanswered.ticks = 0;
            false
        };
        if !(is_due || is_requested) || self.peer.liveness().is_firewalled() {
            return;
        }
        let Some(addr) = probed_address(self.peer.advertise(), link.remote()) else { return };
        let peer = Arc::clone(&self.peer);
        let platform = Arc::clone(platform);
        let hooks = Arc::clone(hooks);
        self.probe = Some(tasks::spawn_on(runtime, async move {
            if !is_due {
                // The link may be healthy, so its messages must not wait.
                return probe_port(&*platform, &hooks, addr, &link, &peer).await;
            }
            // The remote system rejects only one packet per second, and that must be the probe rather than a message or gossip.
            let trunks = peer.forwarding.trunks();
            let pause = |is_paused| {
                link.pause(is_paused);
                trunks.iter().for_each(|trunk| trunk.pause(is_paused));
            };
            pause(true);
            probe_port(&*platform, &hooks, addr, &link, &peer).await;
            pause(false);
            peer.wake.notify_one();
        }));
    }
}

/// The address at which a closed port shows a server's end. Behind a router, a different address may be closed to everything but the link.
/// A server with two address families advertises one, and its link can use the other.
fn probed_address(advertised: SocketAddr, mut remote: SocketAddr) -> Option<SocketAddr> {
    remote.set_ip(remote.ip().to_canonical());
    let is_direct = remote.ip() == advertised.ip() || remote.is_ipv4() != advertised.is_ipv4();
    (is_direct && remote.port() == advertised.port()).then_some(remote)
}

/// Probes the port of a working link. A stateful firewall that ends in `reject` passes the link that its own server has dialled, and refuses
/// all probes. A stall of that server would look like a crash.
async fn find_firewall(platform: &dyn Platform, addr: SocketAddr, link: &Link, peer: &Peer) {
    let time = 2 * link.round_trip() + Duration::from_millis(50);
    if !refuses_once(platform, addr, time).await {
        return;
    }
    // The process may have just ended, and its last packets may still be on their way.
    tokio::time::sleep(time).await;
    let (_, received) = link.packets();
    while !link.is_closed() {
        tokio::time::sleep(time).await;
        if link.packets().1 != received {
            tracing::info!(peer = %peer.id, %addr,
                "a firewall rejects packets to another server, whose crash is therefore noticed late: allow its UDP port");
            return peer.note(Evidence::Firewalled);
        }
    }
}

/// Probes the port of an unresponsive link, and closes the link if the peer's process has terminated. Otherwise only the silence timeout
/// would detect the crash, which takes seconds.
async fn probe_port(platform: &dyn Platform, hooks: &SendHooks, addr: SocketAddr, link: &Link, peer: &Peer) {
    let (_, received) = link.packets();
    if is_refused(platform, addr, Some(hooks), || link.packets().1 != received || link.is_closed()).await {
        peer.note(Evidence::PortClosed);
        link.close(CloseCode::Silent, "nobody listens at the port");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_probed_in_either_address_family_but_not_through_a_router() {
        let probed = |remote: &str| probed_address(([10, 0, 0, 1], 7946).into(), remote.parse().unwrap());
        assert_eq!(probed("[::ffff:10.0.0.1]:7946"), "10.0.0.1:7946".parse().ok());
        assert_eq!(probed("[fd00::1]:7946"), "[fd00::1]:7946".parse().ok());
        assert_eq!(["10.0.0.2:7946", "10.0.0.1:40000", "[fd00::1]:40000"].map(probed), [None; 3]);
    }

    #[test]
    fn the_port_is_probed_once_when_packets_are_unanswered_or_a_heartbeat_is_missing() {
        let probes = |ticks: [(u64, u64); 4], lacks_heartbeat| {
            let mut unanswered = Unanswered::default();
            ticks.map(|packets| unanswered.tick(packets, lacks_heartbeat))
        };
        let once = [false, false, true, false];
        assert_eq!(probes([(1, 1), (2, 1), (3, 1), (4, 1)], false), once);
        assert_eq!(probes([(1, 1); 4], true), once, "QUIC repeats nothing in time");
        assert_eq!(probes([(1, 1); 4], false), [false; 4], "QUIC has acknowledged all");
        assert_eq!(probes([(1, 1), (2, 1), (3, 2), (4, 2)], true), [false; 4], "the server answers");
    }
}
