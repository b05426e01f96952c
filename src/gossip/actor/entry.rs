//! The state that `Membership` keeps for each peer instance, and fast crash detection by port probe.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix::Addr;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::base::tasks;
use crate::gossip::table::Instance;
use crate::peers::actor::PeerActor;
use crate::peers::close::CloseCode;
use crate::peers::connection::Link;
use crate::peers::liveness::Evidence;
use crate::peers::peer::{IDLE_HEARTBEAT_MS, Peer};
use crate::platform::Platform;
use crate::platform::port_probe::is_refused;
use crate::quic::send_hooks::SendHooks;

/// After this many ticks without a response, this server probes the peer's port.
const UNANSWERED_TICKS: u32 = 2;
/// The pause after a repeated probe. A host refuses only one packet a second, for all its ports together.
const REPROBE_PAUSE: Duration = Duration::from_secs(3);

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
