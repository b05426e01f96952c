//! Keeps the advertised addresses current: that of this server, and those of its peers.

use std::net::SocketAddr;

use super::Membership;

/// Ticks between checks of the addresses. They are checked on every tick while this server is alone.
const ADDR_TICKS: u64 = 5;

impl Membership {
    /// Detects that a seed has got an address, that this machine's address has changed, or that a peer has moved. Call it on every tick.
    pub(super) fn follow_addr(&mut self) {
        self.follow_seeds();
        if !self.peers.is_alone() && !self.ticks.is_multiple_of(ADDR_TICKS) {
            return;
        }
        if let Some(own_ip) = &mut self.deps.own_ip {
            own_ip.follow(self.deps.discovery.addresses());
            self.advertise_own_ip();
        }
        for entry in self.peers.servers.values().filter(|entry| entry.is_linked()) {
            entry.peer.set_advertise(self.addr(&entry.peer));
        }
    }

    /// Call it before a handshake names this server's address to the server at `other`.
    pub(super) fn meet(&mut self, other: SocketAddr) {
        self.follow_seeds();
        if let Some(own_ip) = &mut self.deps.own_ip {
            own_ip.meet(other.ip().to_canonical());
            self.advertise_own_ip();
        }
    }

    fn follow_seeds(&mut self) {
        if let Some(own_ip) = self.deps.own_ip.as_mut().filter(|own_ip| own_ip.awaits_seeds()) {
            own_ip.resolve(self.deps.discovery.configured_addresses().unwrap_or_default());
            self.advertise_own_ip();
        }
    }

    fn advertise_own_ip(&mut self) {
        let old = self.deps.identity.advertise;
        let Some(own_ip) = self.deps.own_ip.filter(|own_ip| own_ip.ip != old.ip()) else { return };
        let identity = &mut self.deps.identity;
        identity.advertise.set_ip(own_ip.ip);
        tracing::info!(node = %identity.id, %old, new = %identity.advertise, "the address of this server has changed");
        self.router().set_host(own_ip.ip);
        if let Some(gossip) = &self.deps.gossip {
            self.publish_facts(gossip);
        }
        self.publish();
    }
}
