//! Publishes a new server's readiness to the node, and warns when it finds no other server.

use std::net::SocketAddr;

use actix::Context;

use super::{Deps, Membership, Stage};
use crate::gossip::hosting::Hosting;
use crate::gossip::readiness::{Alone, REACHING_MS, Readiness, SILENCE_MS, UNLISTED_MS};
use crate::gossip::table::Input;
use crate::peers::LinkError;
use crate::peers::liveness::Evidence;
use crate::peers::peer::LinkState;
use crate::quic::own_address::ip_towards;

/// How long a server is alone before it logs a warning, and how long before it logs the next one.
pub(super) const ALONE_MS: u64 = 10_000;
const STILL_ALONE_MS: u64 = 600_000;
/// The time that the first seed of a server has to respond before that warning, if it appears late.
const LATE_SEED_MS: u64 = 3_000;

impl Membership {
    /// Whether this server has no link, or is new and has reached only the other workers of its pod or container while others may be running.
    pub(super) fn lacks_cluster(&self) -> bool {
        let Deps { identity, discovery, readiness, .. } = &self.deps;
        if self.peers.is_alone() {
            return true;
        }
        if !discovery.hosting.is_listed() || *readiness.borrow() == Readiness::Ready {
            return false;
        }
        let ip = identity.advertise.ip();
        let mut linked = self.peers.servers.values().filter(|entry| entry.is_linked());
        linked.all(|entry| entry.instance().addr.ip() == ip)
            && (discovery.is_behind(ip) || !discovery.only_own(|addr| addr.ip() == ip))
    }

    /// Decides whether this server is ready for clients.
    pub(super) fn check_ready(&mut self, ctx: &mut Context<Self>) {
        self.notice_stall(ctx);
        let now_ms = self.now_ms();
        let is_alone = self.lacks_cluster();
        let has_untried = !is_alone && self.is_sweeping() && !self.has_tried_seeds(now_ms);
        let awaits_dials = self.awaits_dials(now_ms);
        let (servers, dialer, deps) = (&self.servers, self.servers.dialer(), &self.deps);
        let own = deps.identity.advertise;
        let alone = || {
            let mut seeds = deps.discovery.seeds();
            if !self.peers.is_alone() {
                // The workers of its own pod have responded.
                for seed in &mut seeds {
                    seed.addresses.retain(|addr| addr.ip() != own.ip());
                }
            }
            let is_unlisted = deps.discovery.is_behind(own.ip());
            let strangers = dialer.strangers(&seeds, own).map(LinkError::to_string);
            match strangers.or_else(|| deps.loopback_error()) {
                // The addresses in a stale DNS response may be silent by now, or belong to pods of another cluster.
                _ if is_unlisted && deps.discovery.has_answers() && now_ms < UNLISTED_MS => Alone::Unlisted,
                Some(reason) => Alone::Refused(reason),
                None if awaits_dials => Alone::Unsure,
                None if deps.discovery.only_own(|addr| *addr == own || dialer.is_passed_over(addr)) => {
                    Alone::First
                }
                None if dialer.is_silence(&seeds, own) => {
                    Alone::Unanswered(dialer.tried(&seeds, own).unwrap_or_default())
                }
                None if is_unlisted => Alone::Unlisted,
                None if deps.discovery.doubts_answers() => Alone::Unsure,
                None => Alone::Looking,
            }
        };
        let is_reaching =
            dialer.dials > 0 && now_ms < REACHING_MS || has_untried && !servers.is_sweep_overdue(now_ms);
        let is_bootstrapped = !is_alone
            && !is_reaching
            && !awaits_dials
            && servers.is_bootstrapped(now_ms, dialer.is_busy(now_ms));
        let (before, identity) = (deps.readiness.borrow().clone(), &deps.identity);
        let hosting = deps.discovery.hosting;
        let readiness = before.clone().next(
            now_ms,
            is_bootstrapped,
            identity.is_emitter,
            hosting,
            is_alone.then_some(alone),
        );
        let has_joined = is_bootstrapped && readiness == Readiness::Ready && before != Readiness::Ready;
        let island = if has_joined { self.check_island(now_ms) } else { None };
        let is_bootstrapped = is_bootstrapped && island.is_none();
        let readiness = island.map_or(readiness, Readiness::Unanswered);
        #[cfg(feature = "events")]
        if readiness == Readiness::Ready && !is_alone {
            self.deps.engine.replay.on_joined();
        }
        let node = &self.deps.identity.id;
        if readiness != before {
            match (&before, &readiness) {
                (_, Readiness::Refused(reason)) => tracing::error!(%node, reason, "cannot join the cluster"),
                // Before that time, the seeds have dropped the silent hosts, or their ports are closed.
                (Readiness::Unanswered(reason), Readiness::Ready) if is_alone && now_ms >= SILENCE_MS => {
                    tracing::error!(%node, reason, "starts alone: its clients and those of other servers may miss each other's messages");
                }
                (Readiness::Unlisted, Readiness::Ready)
                    if hosting == Hosting::Container
                        && is_alone
                        && self.deps.discovery.is_behind(own.ip()) =>
                {
                    tracing::warn!(%node, addr = %own,
                        "starts alone, because its seeds have not listed it: check ROOMCAST_SEEDS, and that the host's health check does \
                         not use /readyz. This server keeps looking for others");
                }
                (_, Readiness::Ready) if has_untried => {
                    tracing::error!(%node, "starts without having tried all seeds, so it may miss other servers: list fewer addresses");
                }
                (_, Readiness::Unlisted) => {
                    tracing::info!(%node, "not ready: {}", Readiness::why_unlisted(hosting))
                }
                (_, Readiness::Unanswered(reason)) if has_joined => {
                    tracing::info!(%node, "not ready: {reason}")
                }
                _ => {}
            }
            if readiness == Readiness::Ready {
                self.await_absent(ctx);
                self.check_holders();
            }
            self.deps.readiness.send_replace(readiness);
        }
        self.check_search();
        self.publish_sweep(now_ms);
        if is_bootstrapped {
            self.apply(Input::Bootstrapped, ctx);
        }
        self.warn_if_alone(now_ms);
    }

    /// Ends the search of a new server when it has reached the cluster, or when no seed can still lead there.
    pub(super) fn check_search(&self) {
        let Deps { readiness, discovery, identity, .. } = &self.deps;
        let may_find_more = || match *readiness.borrow() {
            Readiness::Ready | Readiness::Refused(_) => false,
            Readiness::Bootstrap => true,
            Readiness::Looking | Readiness::Unlisted | Readiness::Unanswered(_) => {
                self.peers.is_alone() && !self.peers.servers.is_empty()
                    || self.awaits_dials(self.now_ms())
                    || !self.servers.dialer().have_all_refused(&discovery.seeds(), identity.advertise)
            }
        };
        if self.router().search.is_on() && !may_find_more() {
            self.router().set_searching(false);
        }
    }

    /// Queues messages for servers that others have listed but that have not responded. They may be partitioned only briefly, and their
    /// clients must not miss what this new server's clients emit meanwhile.
    fn await_absent(&mut self, ctx: &mut Context<Self>) {
        for (instance, until_ms) in self.servers.named() {
            // A draining server has no clients any more. A closed port proves less, because a firewall may reject the packets.
            let is_draining = self.servers.dialer().failed(&instance.addr) == Some(&LinkError::Left);
            if !is_draining && !self.peers.servers.contains_key(&instance.id) {
                self.peers.expect(&instance, ctx);
                if let Some(entry) = self.peers.servers.get_mut(&instance.id) {
                    entry.listed_until_ms = Some(until_ms);
                    entry.peer.note(Evidence::Listed);
                    // Only acknowledged emits wait for it.
                    entry.peer.without_link(LinkState::Dead);
                }
            }
        }
    }

    /// Logs a warning, repeated periodically, while this server has seeds but is still alone.
    fn warn_if_alone(&mut self, now_ms: u64) {
        let readiness = self.deps.readiness.borrow().clone();
        let own = self.deps.identity.advertise;
        let waits_for_dns = readiness == Readiness::Unlisted
            || readiness == Readiness::Looking && self.deps.discovery.is_behind(own.ip());
        if !self.peers.is_alone() && self.deps.discovery.hosting.is_listed() {
            // After the others have left, the DNS lists them for a while.
            self.warn_ms = now_ms + UNLISTED_MS;
        } else if !self.peers.is_alone() || waits_for_dns {
            self.warn_ms = now_ms + ALONE_MS;
        }
        if now_ms + LATE_SEED_MS < self.warn_ms
            || self.stage() != Stage::Running
            || self.servers.conflict().is_some()
        {
            return;
        }
        let Some(tried) = self.servers.dialer().tried(&self.deps.discovery.seeds(), own) else {
            self.warn_ms = now_ms + LATE_SEED_MS;
            return;
        };
        if now_ms < self.warn_ms {
            return;
        }
        self.warn_ms = now_ms + STILL_ALONE_MS;
        let node = &self.router().id;
        if let Readiness::Unanswered(reason) = readiness {
            tracing::warn!(%node, addr = %own, "not ready: {reason}");
        } else if self.deps.identity.is_emitter {
            tracing::warn!(%node, tried,
                "still alone: this emitter has found no server, so its messages reach no client. Check that a server is running. With \
                 seeds, also check their names, addresses and ports, and that UDP traffic is allowed. The emitter keeps trying");
        } else {
            tracing::warn!(%node, addr = %own, tried,
                "still alone: if other servers are running, their clients and those of this one miss each other's messages. Check the names, \
                 addresses and ports of the seeds, and that UDP traffic is allowed. This server keeps trying");
        }
    }
}

impl Deps {
    /// If a seed is on another machine and this server advertises a loopback address, explains that others cannot dial it.
    fn loopback_error(&self) -> Option<String> {
        let own =
            Some(self.identity.advertise).filter(|own| own.ip().is_loopback() && self.own_ip.is_none())?;
        let seeds = self.discovery.addresses().into_iter();
        // If the seed is on this machine, both ends have the same address.
        let is_elsewhere =
            |seed: SocketAddr| Some((seed, ip_towards(seed.ip()).filter(|ip| *ip != seed.ip())?));
        let (seed, ip) = seeds.filter_map(is_elsewhere).next()?;
        Some(format!(
            "the seed {seed} is on another machine, which cannot dial {own}: listen on 0.0.0.0 (ROOMCAST_LISTEN) and \
             advertise {ip} (ROOMCAST_ADVERTISE)"
        ))
    }
}
