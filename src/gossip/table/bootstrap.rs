//! Bootstrap: the initial exchange of member lists, which must complete before a new server is ready for clients (pure).
//!
//! A server's clients miss messages emitted on servers to which it has no link. So a new server waits until every server in the received
//! lists is linked and has sent its own list. Invariant: a server adds a newcomer to its list before sending the list, so of two servers
//! that start simultaneously, at least one learns of the other. Lists also include partitioned servers, so that the newcomer queues
//! messages for them.

use std::net::SocketAddr;

use super::entry::{Bootstrap, BootstrapState};
use super::{Instance, LinkSignal, MAX_LISTED, MemberEntry, MemberTable, Now};
use crate::base::ids::NodeId;

/// Bootstrap stops waiting for a listed server after this multiple of the slowest response time so far, and at least [`MIN_TIMEOUT_MS`].
const TIMEOUT_FACTOR: u64 = 4;
const MIN_TIMEOUT_MS: u64 = 1_000;
/// How long to wait for a server that is active in gossip, but to which no link comes up.
const MAX_TIMEOUT_MS: u64 = 30_000;
/// How long to wait for any server while the machines are busy.
const BUSY_TIMEOUT_MS: u64 = 300_000;
/// A server is active in gossip if its heartbeat has advanced within this time. chitchat's failure detector would take seconds to notice
/// that a server has died.
const HEARD_MS: u64 = 1_000;
/// Two servers count as started at the same time if their start times (incarnations) differ by less than this, in microseconds.
pub(super) const STARTS_US: u64 = 10_000_000;

impl MemberTable {
    /// Adds an instance from another server's member list to the bootstrap set.
    pub(super) fn add_to_bootstrap(&mut self, instance: &Instance, is_linked: bool, now: &Now<'_>) {
        // A different id at this server's address belongs to an earlier server, which has terminated.
        if instance.id == self.own.id || instance.addr == now.addr || self.own.is_emitter {
            return;
        }
        // Of two servers that start at the same time, the one with the smaller id dials.
        let dials =
            instance.id < self.own.id && instance.incarnation.0.abs_diff(self.own.incarnation.0) < STARTS_US;
        let is_dialled = is_linked || self.dialer.is_dialled(&instance.addr);
        let contact = if is_dialled { BootstrapState::Dialled } else { BootstrapState::Named };
        self.name(instance, Bootstrap { contact, since_ms: now.ms, dials });
    }

    /// Records that bootstrap must wait for a server, which was listed by another or found by a dial. It may have been recorded before.
    pub(super) fn name(
        &mut self,
        instance @ &Instance { ref id, addr, .. }: &Instance,
        bootstrap: Bootstrap,
    ) {
        let before = self.servers.get(id).and_then(|server| Some((server.addr, server.bootstrap?)));
        let Some(server) = self.server(instance, bootstrap.since_ms) else {
            // The list is out of date: bootstrap must wait for the newer incarnation.
            if let Some(server) = self.servers.get_mut(id) {
                server.bootstrap.get_or_insert(bootstrap);
            }
            return;
        };
        // A server that has sent its list stays complete, because its link may use an address other than the advertised one.
        if before.is_none_or(|(known, before)| known != addr && before.contact != BootstrapState::Listed) {
            server.bootstrap = Some(bootstrap);
            if server.link != LinkSignal::Up {
                server.addr = addr;
            }
        }
    }

    /// Records a dial to an address, which starts the response timeout.
    pub(super) fn dialled(&mut self, addr: SocketAddr, now_ms: u64) {
        self.bootstraps_at(addr).for_each(|(_, bootstrap)| bootstrap.dialled(now_ms));
    }

    /// Records which server a dial found at an address, if any. Other servers listed with this address are absent.
    pub(super) fn found(&mut self, addr: SocketAddr, occupant: Option<&NodeId>) {
        for (id, bootstrap) in self.bootstraps_at(addr) {
            if Some(id) != occupant && bootstrap.is_waiting() {
                bootstrap.contact = BootstrapState::Absent;
            }
        }
    }

    fn bootstraps_at(&mut self, addr: SocketAddr) -> impl Iterator<Item = (&NodeId, &mut Bootstrap)> {
        let at_addr = self.servers.iter_mut().filter(move |(_, server)| server.addr == addr);
        at_addr.filter_map(|(id, server)| Some((id, server.bootstrap.as_mut()?)))
    }

    /// Records that a server has sent its member list. Only the first list measures its response time: it sends another whenever a new
    /// connection replaces its link.
    pub(super) fn listed(&mut self, id: &NodeId, now_ms: u64) {
        let bootstrap = self.servers.get_mut(id).and_then(|server| server.bootstrap.as_mut());
        if let Some(bootstrap) = bootstrap.filter(|bootstrap| bootstrap.contact != BootstrapState::Listed) {
            bootstrap.contact = BootstrapState::Listed;
            self.slowest_ms = self.slowest_ms.max(now_ms.saturating_sub(bootstrap.since_ms));
        }
    }

    /// Whether bootstrap is complete: every listed server has sent its list, is absent or has timed out. False if no server was found. On a
    /// busy machine, even live servers respond slowly.
    pub(crate) fn is_bootstrapped(&self, now_ms: u64, is_busy: bool) -> bool {
        let mut named =
            self.servers.values().filter_map(|server| Some((server, server.bootstrap?))).peekable();
        let is_over = |(server, bootstrap): (&MemberEntry, Bootstrap)| {
            let is_heard = server.link == LinkSignal::Up || now_ms < server.heartbeat.1 + HEARD_MS;
            let limit_ms = if is_busy {
                // Dials and heartbeats are late then, also those of live servers.
                BUSY_TIMEOUT_MS
            } else if is_heard || bootstrap.contact == BootstrapState::Named {
                MAX_TIMEOUT_MS
            } else {
                self.response_timeout_ms()
            };
            !bootstrap.is_waiting() || now_ms.saturating_sub(bootstrap.since_ms) >= limit_ms
        };
        named.peek().is_some() && named.all(is_over)
    }

    /// How long to wait for a server that shows no sign of life.
    pub(super) fn response_timeout_ms(&self) -> u64 {
        (self.slowest_ms * TIMEOUT_FACTOR).clamp(MIN_TIMEOUT_MS, MAX_TIMEOUT_MS)
    }

    /// The servers in the bootstrap set, except those that have terminated, and until when each may be passed on.
    pub(crate) fn named(&self) -> impl Iterator<Item = (Instance, u64)> {
        let named = self.servers.iter().filter(|(_, it)| it.bootstrap.is_some() && it.end.is_none());
        let instance = |(id, it): (&NodeId, &MemberEntry)| {
            (Instance { id: id.clone(), incarnation: it.incarnation, addr: it.addr }, it.listed_until_ms)
        };
        named.take(MAX_LISTED).map(instance)
    }

    /// Clears the bootstrap state.
    pub(super) fn end_bootstrap(&mut self) {
        self.servers.values_mut().for_each(|server| server.bootstrap = None);
        self.slowest_ms = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::table::GossipEntry;
    use crate::gossip::table::tests::{apply_gossip, at, down, gossiped, id, instance, servers, up};

    fn named(since_ms: u64, dials: bool) -> Bootstrap {
        Bootstrap { contact: BootstrapState::Named, since_ms, dials }
    }

    fn name(servers: &mut MemberTable, name: &str, port: u16, now_ms: u64) {
        servers.name(&instance(name, 1, port), named(now_ms, false));
    }

    /// A table that has received the member list of `a`, which includes `b`.
    fn named_b(met_ms: u64) -> MemberTable {
        let mut servers = servers();
        name(&mut servers, "a", 1, 0);
        name(&mut servers, "b", 2, met_ms);
        servers.dialled(at(2), met_ms);
        servers.listed(&id("a"), met_ms);
        servers
    }

    #[test]
    fn bootstrap_waits_for_a_member_list_from_every_listed_server() {
        assert!(!servers().is_bootstrapped(0, false), "it has found nobody");
        let mut servers = named_b(10);
        assert!(!servers.is_bootstrapped(10, false));
        assert_eq!(servers.to_dial(10, 10), [(&id("b"), at(2))]);
        name(&mut servers, "c", 3, 15);
        servers.listed(&id("b"), 20);
        assert!(!servers.is_bootstrapped(20, false));
        servers.listed(&id("c"), 25);
        assert!(servers.is_bootstrapped(25, false));
    }

    #[test]
    fn the_bootstrap_timeout_scales_with_the_slowest_response() {
        for (met_ms, timeout_ms) in [(10, 1_000), (2_000, 8_000), (20_000, 30_000)] {
            let servers = named_b(met_ms);
            assert!(!servers.is_bootstrapped(met_ms + timeout_ms - 1, false), "{met_ms}");
            assert!(servers.is_bootstrapped(met_ms + timeout_ms, false), "{met_ms}");
        }
    }

    #[test]
    fn a_server_that_starts_at_the_same_time_is_dialled_later_and_waited_for() {
        let mut servers = named_b(10);
        servers.name(&instance("c", 1, 3), named(10, true));
        servers.listed(&id("b"), 10);
        assert!(servers.to_dial(109, 100).is_empty());
        assert_eq!(servers.to_dial(110, 100), [(&id("c"), at(3))]);
        assert!(!servers.is_bootstrapped(9_000, false), "nobody has dialled it");
        servers.dialled(at(3), 9_000);
        servers.dialled(at(3), 9_500);
        assert!(!servers.is_bootstrapped(9_999, false) && servers.is_bootstrapped(10_000, false));
    }

    #[test]
    fn a_busy_machine_waits_longer() {
        let mut servers = named_b(10);
        name(&mut servers, "c", 3, 10);
        assert!(
            !servers.is_bootstrapped(9 + BUSY_TIMEOUT_MS, true)
                && servers.is_bootstrapped(10 + BUSY_TIMEOUT_MS, true)
        );
        assert!(!servers.is_bootstrapped(9 + MAX_TIMEOUT_MS, false));
        up(&mut servers, "c", 1, 3, 10 + MAX_TIMEOUT_MS);
        assert!(!servers.is_bootstrapped(10 + MAX_TIMEOUT_MS, false), "it will send its list");
        servers.listed(&id("c"), 10 + MAX_TIMEOUT_MS);
        assert!(servers.is_bootstrapped(10 + MAX_TIMEOUT_MS, false));
    }

    #[test]
    fn a_server_with_a_link_is_not_taken_for_dead() {
        let mut servers = named_b(10);
        up(&mut servers, "b", 1, 2, 10);
        assert!(
            !servers.is_bootstrapped(9 + MAX_TIMEOUT_MS, false)
                && servers.is_bootstrapped(10 + MAX_TIMEOUT_MS, false)
        );
        down(&mut servers, "b", 1, 5_000);
        assert!(
            !servers.is_bootstrapped(4_999 + MIN_TIMEOUT_MS, false)
                && servers.is_bootstrapped(5_000 + MIN_TIMEOUT_MS, false)
        );
    }

    #[test]
    fn a_second_list_does_not_prolong_the_wait_for_a_dead_server() {
        let mut servers = named_b(10);
        servers.listed(&id("a"), 900);
        assert!(servers.is_bootstrapped(10 + MIN_TIMEOUT_MS, false));
    }

    #[test]
    fn bootstrap_waits_for_a_server_whose_heartbeat_advances() {
        let gossip_heartbeat = |servers: &mut MemberTable, heartbeat, now_ms| {
            apply_gossip(servers, &[GossipEntry { heartbeat, ..gossiped("b", 1, 2, true) }], now_ms);
        };
        let mut servers = named_b(10);
        for at_ms in (10..10 + MAX_TIMEOUT_MS).step_by(500) {
            gossip_heartbeat(&mut servers, at_ms, at_ms);
            assert!(!servers.is_bootstrapped(at_ms, false));
        }
        assert!(servers.is_bootstrapped(10 + MAX_TIMEOUT_MS, false));
        // Its heartbeat stops advancing.
        let mut servers = named_b(10);
        for (heartbeat, at_ms) in [(1, 100), (2, 600), (2, 1_100)] {
            gossip_heartbeat(&mut servers, heartbeat, at_ms);
        }
        assert!(
            !servers.is_bootstrapped(599 + HEARD_MS, false) && servers.is_bootstrapped(600 + HEARD_MS, false)
        );
    }

    /// If a port is forwarded, a server can be reached at another address than the one that it advertises.
    #[test]
    fn a_received_member_list_counts_at_any_address() {
        let mut servers = servers();
        name(&mut servers, "a", 1, 10);
        servers.listed(&id("a"), 10);
        name(&mut servers, "a", 7, 0);
        servers.found(at(7), None);
        assert!(servers.is_bootstrapped(10, false));
    }

    #[test]
    fn bootstrap_waits_for_the_newest_incarnation() {
        for (first, second) in [(1, 2), (2, 1)] {
            let mut servers = servers();
            name(&mut servers, "a", 1, 0);
            servers.listed(&id("a"), 10);
            for incarnation in [first, second] {
                servers.name(&instance("b", incarnation, 2), named(10, false));
            }
            assert!(!servers.is_bootstrapped(10, false));
            servers.listed(&id("b"), 20);
            assert!(servers.is_bootstrapped(20, false));
        }
        // The newer incarnation may already be known from gossip or a link.
        let mut servers = servers();
        name(&mut servers, "a", 1, 0);
        servers.listed(&id("a"), 10);
        up(&mut servers, "b", 2, 2, 10);
        servers.name(&instance("b", 1, 2), named(10, false));
        assert!(!servers.is_bootstrapped(10, false));
    }

    #[test]
    fn bootstrap_skips_a_server_whose_address_has_another_occupant() {
        let mut servers = named_b(10);
        servers.found(at(2), Some(&id("b")));
        assert!(!servers.is_bootstrapped(10, false));
        // It has restarted elsewhere.
        servers.name(&instance("b", 2, 3), named(15, false));
        servers.found(at(2), None);
        assert!(!servers.is_bootstrapped(20, false));
        servers.found(at(3), Some(&id("c")));
        assert!(servers.is_bootstrapped(20, false));
    }
}
