//! The restart of a cluster's only seed. It can dial nobody, so it waits to be dialled, and the others keep dialling it.

use std::net::SocketAddr;

use actix::Context;

use super::{Deps, Membership, Stage};
use crate::gossip::discovery::Seed;
use crate::gossip::readiness::Readiness;
use crate::gossip::table::Input;

/// How long the seed waits. After an instant restart, the others first have to miss a heartbeat, which takes up to 2.6 s.
const WAIT_MS: u64 = 3_000;
const DIAL_PAUSE_MS: u64 = 1_000;

impl Membership {
    /// Whether this server is new, and its seeds lead only to itself or to other new servers of its machine. Loopback is no such machine,
    /// because a whole cluster runs there.
    pub(super) fn awaits_dials(&self, now_ms: u64) -> bool {
        let Deps { identity, discovery, .. } = &self.deps;
        let own = identity.advertise;
        let is_itself = |addr: &SocketAddr| *addr == own || self.servers.dialer().is_passed_over(addr);
        let is_near = |addr: &SocketAddr| {
            if own.ip().is_loopback() {
                self.peers.is_alone() && is_itself(addr)
            } else {
                addr.ip() == own.ip() || is_itself(addr)
            }
        };
        now_ms < WAIT_MS
            && now_ms + self.servers.head_start_ms() < WAIT_MS
            && !identity.is_emitter
            && discovery.seeds().iter().any(Seed::is_configured)
            && discovery.only_own(is_near)
    }

    /// Dials the first seed address every second, while all seeds are on one host and none answers. Call it on every tick of a server.
    pub(super) fn dial_only_seed(&mut self, ctx: &mut Context<Self>) {
        let now_ms = self.now_ms();
        let is_ready = *self.deps.readiness.borrow() == Readiness::Ready;
        if now_ms < self.seed_dial_ms || !is_ready || self.stage() != Stage::Running {
            return;
        }
        let (seeds, own) = (self.seed_addresses(), self.deps.identity.advertise);
        let Some(&first) = seeds.iter().min() else { return };
        let is_missing =
            |addr: &SocketAddr| !self.peers.servers.values().any(|entry| entry.answers_at(*addr));
        if seeds.iter().all(|addr| addr.ip() == first.ip() && *addr != own) && seeds.iter().all(is_missing) {
            self.seed_dial_ms = now_ms + DIAL_PAUSE_MS;
            self.apply(Input::MissesSeed(first), ctx);
        }
    }
}
