//! What `Membership` concludes from the hosts that the DNS lists: whether it may be on an island, has wrong seeds, or has links to all.
//!
//! An *island* is a group of new servers that reach only each other while listed hosts are silent.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::{Deps, Membership, Stage};
use crate::engine::directory::LinkedLookup;
use crate::engine::servers;
use crate::gossip::discovery::{Answer, Seed};
use crate::gossip::readiness::{ISLAND_MS, Readiness, UNLISTED_MS};
use crate::gossip::table::{Absence, Listing, Unlinked};

/// The internal room of the servers that report a silent, listed host.
pub(super) const MISSES_HOSTS: &str = "misses-hosts";
/// The internal room of the servers that know all possible holders of keys.
pub(super) const MET_CLUSTER: &str = "met-cluster";

impl Membership {
    /// The seed addresses to dial.
    pub(super) fn seed_addresses(&self) -> Vec<SocketAddr> {
        self.deps.discovery.current_addresses(self.deps.identity.advertise.ip())
    }

    pub(super) fn listing(&self) -> Listing {
        let Deps { identity, discovery, .. } = &self.deps;
        let is_listed = !identity.is_emitter && discovery.lists(identity.advertise.ip());
        Listing {
            hosts: discovery.listed_hosts(identity.advertise.ip()),
            is_exhaustive: is_listed && discovery.hosting.is_exhaustive(),
            expects_dials: is_listed && self.stage() == Stage::Running,
        }
    }

    /// Call it when a new server has linked to all servers that it has found. Returns why it still waits, if it is on an island.
    ///
    /// The wait counts from the start of the island's oldest server. So a server that reaches an established one does not wait for the
    /// pods of a failed node, which the DNS keeps listing.
    pub(super) fn check_island(&mut self, now_ms: u64) -> Option<String> {
        let head_start_ms = self.servers.head_start_ms();
        let mut silent = self.silent_hosts();
        // Bootstrap has waited for known servers, and messages are queued for them.
        silent.retain(|host| !self.servers.knows_host(*host));
        let first = silent.first().filter(|_| head_start_ms < ISLAND_MS)?;
        let more = if silent.len() > 1 { format!(" and {} more", silent.len() - 1) } else { String::new() };
        let reason = format!(
            "it reaches only other new servers, and gets no answer from {first}{more}, which the DNS lists: check that no firewall or \
             network policy drops UDP between the servers, and that the DNS has no stale record"
        );
        if now_ms + head_start_ms < ISLAND_MS {
            return Some(format!("{reason}; it waits for up to {} s", ISLAND_MS / 1000));
        }
        self.misses_hosts = true;
        tracing::error!(node = %self.router().id, reason, "starts without some listed servers: the cluster may be split");
        None
    }

    /// Lets a ready server claim keys, unless an unknown server on a silent host may hold them. So keys wait as on an island, but for the host of
    /// any seed, and also if this server is alone. The wait outlasts an outage within the resume window, and the next dial.
    ///
    /// A rolling restart leaves no old server, so each new one inherits the end of that wait.
    pub(super) fn check_holders(&self) {
        let Deps { engine, identity, .. } = &self.deps;
        if engine.keys.has_met_cluster() {
            return;
        }
        let silent = self.servers.silent_hosts(&self.seed_addresses(), identity.advertise.ip());
        let is_established = self.now_ms() + self.servers.head_start_ms() >= ISLAND_MS
            || self.router().rooms.routes.is_open(servers().room(MET_CLUSTER));
        match silent.into_iter().find(|host| !is_established && !self.servers.knows_host(*host)) {
            Some(host) => engine.keys.await_host(host),
            None => engine.keys.meet_cluster(),
        }
    }

    /// Call it on every tick of a server.
    pub(super) fn follow_listing(&mut self) {
        let silent = self.silent_hosts();
        let is_missed = |it: &Unlinked| it.absence == Absence::Down && silent.contains(&it.address.ip());
        // A rollout replaces the servers that know of a split sooner than their successors could rule out a cached answer.
        let is_inherited = || self.router().rooms.routes.is_open(servers().room(MISSES_HOSTS));
        self.misses_hosts = !silent.is_empty()
            && (self.misses_hosts || is_inherited() || self.unlinked().iter().any(is_missed));
        let is_due = match *self.deps.readiness.borrow() {
            Readiness::Ready => true,
            // It may not be ready for minutes, but not every load balancer asks.
            Readiness::Unanswered(_) => self.now_ms() >= ISLAND_MS,
            _ => false,
        };
        if is_due {
            self.check_holders();
        }
        let hosting = self.deps.discovery.hosting;
        let is_exhaustive = hosting.is_exhaustive();
        let began_ms = self.all_listed_linked_ms().filter(|began_ms| *began_ms > 0 && hosting.proves_ends());
        self.deps
            .engine
            .directory
            .publish_lookup(began_ms.map(|began_ms| LinkedLookup { began_ms, is_exhaustive }));
    }

    /// Why the seeds cannot lead to the cluster, once cached answers no longer explain that.
    pub(super) fn seed_error(&self) -> Option<String> {
        let Deps { identity, discovery, .. } = &self.deps;
        if self.now_ms() < UNLISTED_MS || self.stage() != Stage::Running || !discovery.has_answers() {
            return None;
        }
        let own = identity.advertise.ip();
        let mut seeds = discovery.seeds();
        seeds.retain(Seed::is_configured);
        let name = seeds.iter().find_map(Seed::name)?;
        let mut linked = self.peers.servers.values().filter(|entry| entry.is_linked());
        let is_alone = linked.all(|entry| entry.peer.advertise().ip() == own);
        let is_unknown = seeds.iter().all(|seed| seed.answer == Answer::Unknown && seed.addresses.is_empty());
        if is_unknown && (is_alone || discovery.hosting.is_listed()) {
            return Some(format!("the DNS does not know {name}"));
        }
        // A Service with a cluster IP lists no pod, but leads to one.
        let dialer = self.servers.dialer();
        let leads_to_server =
            |addr: &SocketAddr| addr.ip() == own || dialer.is_own(addr) || dialer.reached(*addr).is_some();
        let is_useful = seeds.iter().flat_map(|seed| &seed.addresses).any(leads_to_server);
        (discovery.hosting.is_listed() && is_alone && !is_useful)
            .then(|| format!("{name} leads to no server of this cluster"))
    }

    fn silent_hosts(&self) -> BTreeSet<IpAddr> {
        let own = self.deps.identity.advertise.ip();
        self.servers.silent_hosts(&self.deps.discovery.service_addresses(own), own)
    }

    /// When the oldest of the latest lookups began, if they list only this server's host and those of linked servers.
    fn all_listed_linked_ms(&self) -> Option<u64> {
        let (began, seeds) = self.deps.discovery.complete_answer()?;
        let peers = self.peers.servers.iter();
        let links: Vec<_> = peers.filter_map(|(id, entry)| Some((id, entry.peer.link()?.remote()))).collect();
        let clock = &self.router().clock;
        let began_us = clock.now_us().checked_sub(u64::try_from(began.elapsed().as_micros()).ok()?)?;
        let own = self.deps.identity.advertise.ip();
        self.servers.has_linked_all(&seeds, own, &links).then(|| clock.to_ms(began_us))
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;
    use std::time::Duration;

    use parking_lot::Mutex;
    use tokio::time::sleep;

    use super::*;
    use crate::Resolver;
    use crate::tests::simulation::{server, simulate};

    /// Fails while it has no address.
    #[derive(Default)]
    struct Dns(Mutex<Option<SocketAddr>>);

    #[async_trait::async_trait]
    impl Resolver for Dns {
        async fn resolve(&self, _: &str, _: u16) -> io::Result<Vec<SocketAddr>> {
            self.0.lock().map(|addr| vec![addr]).ok_or_else(|| io::Error::other("no answer"))
        }
    }

    #[test]
    fn the_directory_learns_of_a_fully_linked_answer_until_a_lookup_fails() {
        simulate(async |network, []| {
            let dns = Arc::new(Dns::default());
            let builder = server(&network, 1)
                .pod(true)
                .seeds(["peers:1"])
                .resolver(Arc::clone(&dns) as Arc<dyn Resolver>);
            let node = builder.start().await.unwrap();
            let router = &node.engine().router;
            let began_ms = || node.engine().directory.linked_lookup().map_or(0, |it| it.began_ms);
            for answer in [Some(node.local_addr()), None] {
                *dns.0.lock() = answer;
                while (began_ms() > 0) != answer.is_some() {
                    sleep(Duration::from_millis(20)).await;
                }
                assert!(began_ms() <= router.clock.now_ms());
            }
        });
    }
}
