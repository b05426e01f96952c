//! The periodic work of `Membership`: link checks, gossip polling, seed lookups, dials and queue expiry.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use actix::{ActorContext, AsyncContext, Context};

use super::listing::{MET_CLUSTER, MISSES_HOSTS};
use super::{Membership, Stage, TICK, own_facts};
use crate::base::event::MemberState;
use crate::base::ids::NodeId;
use crate::engine::servers;
use crate::gossip::chitchat::Gossip;
use crate::gossip::readiness::Readiness;
use crate::gossip::table::{GossipEntry, Input};
use crate::peers::close::CloseCode;
use crate::peers::liveness::{EndSignal, Evidence};
use crate::rooms::peer_set::PeerSet;

/// Ticks between seed name lookups. Lookups are more frequent while this server is alone.
const LOOKUP_TICKS: u64 = 25;
const LOOKUP_TICKS_ALONE: u64 = 5;
/// Ticks between checks of the seeds and remembered addresses. They are checked on every tick while this server is new or alone.
const SEED_TICKS: u64 = 10;
/// Ticks between updates of the client and room counts in gossip.
const FACTS_TICKS: u64 = 25;
/// Ticks between gossip polls while the cluster is stable. As soon as a link falls silent, the cluster is no longer stable.
const STABLE_TICKS: u64 = 10;
/// A server is suspect when its link has been silent for this long: see [`Peer::is_quiet`](crate::peers::peer::Peer::is_quiet).
const SILENT_MS: u64 = 1_800;
/// How long a client takes to reconnect elsewhere after its server has terminated. The official client waits up to 1.5 s.
const RECONNECT_MS: u64 = 1_500;
/// Internal rooms whose members are servers: those with clients, those without connection state recovery, [`MISSES_HOSTS`] and [`MET_CLUSTER`]. All other
/// rooms in the server namespace are named after a Socket.IO server, whose id is longer.
const ROOMS: [&str; 4] = ["clients", "no-recovery", MISSES_HOSTS, MET_CLUSTER];
/// After this process has stalled, gossip sees the other servers again within this many gossip intervals.
const WAKING_INTERVALS: u32 = 5;

impl Membership {
    pub(super) fn tick(&mut self, ctx: &mut Context<Self>) {
        if self.stage() == Stage::Stopped {
            return ctx.stop();
        }
        self.follow_addr();
        let now_ms = self.now_ms();
        let [with_clients, without_recovery, ..] = self.update_rooms();
        #[cfg(feature = "events")]
        self.deps.engine.recovery_offsets.set_needed(self.may_any_server_recover());
        self.peers
            .servers
            .values_mut()
            .for_each(|entry| entry.check_successor(&self.deps.engine.router.clock));
        let mut silent = Vec::new();
        // A silent server stays suspect when its link closes. Otherwise it would briefly be live before it is dead.
        for entry in self.peers.servers.values_mut().filter(|entry| entry.is_linked()) {
            let is_silent = entry.peer.is_quiet(now_ms, SILENT_MS);
            entry.peer.note(Evidence::Silence(is_silent));
            silent.push(Input::Silent(entry.instance(), is_silent));
            let has = |servers: &PeerSet| servers.contains(entry.peer.slot);
            entry.peer.set_clients(has(&with_clients), !has(&without_recovery));
            entry.check(now_ms, &self.deps.runtime, &self.deps.platform, &self.deps.endpoint.send_hooks);
            if !self.deps.identity.is_emitter {
                entry.check_firewall(now_ms, &self.deps);
            }
        }
        silent.into_iter().for_each(|input| self.apply(input, ctx));
        // A bootstrapping server must learn of the others quickly, even if the members that it knows are stable.
        let is_bootstrapped = *self.deps.readiness.borrow() == Readiness::Ready;
        let is_stable = is_bootstrapped && self.stage() == Stage::Running && self.servers.is_stable(now_ms);
        if let Some(gossip) = &self.deps.gossip {
            if self.stage() != Stage::Running || self.ticks.is_multiple_of(FACTS_TICKS) {
                self.publish_facts(gossip);
            }
            gossip.set_stable(is_stable);
            if self.ticks.is_multiple_of(SEED_TICKS) {
                // The first gossip message to these servers, or its response, was lost.
                self.servers.unheard().for_each(|addr| gossip.contact(addr));
            }
        }
        if self.deps.identity.is_emitter {
            self.follow_lists(ctx);
            self.search_servers(now_ms, ctx);
        } else {
            self.follow_listing();
            self.dial_only_seed(ctx);
        }
        let dead =
            self.peers.servers.values().chain(self.peers.emitters.values()).find(|it| !it.actor.connected());
        if let (Some(entry), false) = (dead, self.has_dead_actor.swap(dead.is_some(), Ordering::Relaxed)) {
            tracing::error!(node = %self.router().id, peer = %entry.peer.id, "the actor of a peer has ended, so its link cannot be replaced: restart this server");
        }
        self.note_seeded();
        self.expire(now_ms);
        self.router().log_lost(now_ms, |id| self.why_no_link(id));
        let lookup_ticks = if self.needs_seeds() { LOOKUP_TICKS_ALONE } else { LOOKUP_TICKS };
        let may_miss_servers = self.peers.is_alone() && self.deps.discovery.doubts_answers();
        if may_miss_servers || self.ticks.is_multiple_of(lookup_ticks) {
            let unlisted = self.needs_seeds().then(|| self.deps.identity.advertise.ip());
            self.deps.discovery.look_up(&self.deps.runtime, unlisted);
        }
        self.router()
            .counters
            .samples
            .lock()
            .add(self.router().counters.sample(self.router().clock.uptime_ms()));
        self.router().counters.emitters.store(self.peers.emitters.len() as u64, Ordering::Relaxed);
        if !is_stable || self.ticks.is_multiple_of(STABLE_TICKS) {
            self.poll_gossip(ctx);
        }
        self.ticks += 1;
        ctx.run_later(self.router().clock.until_tick(TICK), Self::tick);
    }

    pub(super) fn needs_seeds(&self) -> bool {
        self.lacks_cluster()
            || self.emitter.is_searching
            || matches!(*self.deps.readiness.borrow(), Readiness::Unanswered(_))
    }

    /// Joins or leaves the [`ROOMS`], which other servers learn within milliseconds. Returns the other servers in each room. A server whose
    /// rooms are not known yet counts as being in all.
    fn update_rooms(&mut self) -> [PeerSet; 4] {
        let engine = &self.deps.engine;
        // Counting the clients takes time, so only every 25th tick checks whether the last one has gone.
        let has_clients = self.in_rooms[0] && !self.ticks.is_multiple_of(FACTS_TICKS) || engine.clients() > 0;
        let is_in = [has_clients, !engine.recovers(), self.misses_hosts, engine.keys.has_met_cluster()];
        let was_in = std::mem::replace(&mut self.in_rooms, is_in);
        std::array::from_fn(|which| {
            let room = servers().room(ROOMS[which]);
            if is_in[which] != was_in[which] {
                engine.router.rooms.adjust(room, if is_in[which] { 1 } else { -1 }, None);
            }
            engine.router.rooms.routes.lookup(servers().everyone(), &[room])
        })
    }

    /// Whether a server may have connection state recovery. Emitters do not learn that, and a lone server may meet one before its next tick.
    #[cfg(feature = "events")]
    fn may_any_server_recover(&self) -> bool {
        let [_, no_recovery, ..] = ROOMS;
        let [_, lacks_recovery, ..] = self.in_rooms;
        let without_recovery = self.router().rooms.routes.peers_with(servers().room(no_recovery)).len();
        self.deps.gossip.is_none() || !lacks_recovery || without_recovery < self.router().peers().len().max(1)
    }

    pub(super) fn publish_facts(&self, gossip: &Gossip) {
        let is_leaving = self.stage() != Stage::Running;
        gossip.publish_state(own_facts(&self.deps.engine), is_leaving, self.deps.identity.advertise);
    }

    /// Reads the gossip state, dials the servers that are due, and updates readiness.
    pub(super) fn poll_gossip(&mut self, ctx: &mut Context<Self>) {
        self.exchanges = None;
        let view = self.deps.gossip.as_ref().and_then(|gossip| gossip.view());
        self.take(view, ctx);
        self.check_ready(ctx);
    }

    /// Updates the members from `view`, if there is one, and dials the servers that are due.
    pub(super) fn take(&mut self, view: Option<Vec<GossipEntry>>, ctx: &mut Context<Self>) {
        let input = view.map_or(Input::Tick, |view| {
            let since_stall = self.router().clock.active.since_stall();
            let waking = self.deps.gossip_interval.saturating_mul(WAKING_INTERVALS);
            let is_waking =
                self.deps.gossip.is_some() && since_stall.is_some_and(|since_stall| since_stall < waking);
            let links = self.peers.servers.values().filter_map(|entry| entry.peer.link());
            let own = view.iter().filter(|gossiped| gossiped.id == self.deps.identity.id);
            let newest = own.map(|gossiped| gossiped.incarnation).max();
            self.apply(
                Input::LocalIncarnation { newest, links_ms: links.map(|link| link.since_ms).collect() },
                ctx,
            );
            Input::Gossip { view, is_waking }
        });
        self.apply(input, ctx);
        self.dial(ctx);
    }

    /// Dials the servers that are due.
    pub(super) fn dial(&mut self, ctx: &mut Context<Self>) {
        if self.stage() >= Stage::Draining {
            return;
        }
        let checks_seeds = self.needs_seeds() || self.is_sweeping() || self.ticks.is_multiple_of(SEED_TICKS);
        let seeds = checks_seeds.then(|| self.seed_addresses());
        if checks_seeds {
            self.apply(Input::Listing(self.listing()), ctx);
        }
        let seeds = seeds.filter(|_| self.stage() == Stage::Running).map(|seeds| {
            let links = self.peers.servers.values().filter_map(|entry| entry.peer.link());
            (seeds, links.map(|link| link.remote()).collect())
        });
        self.apply(Input::MayDial(seeds), ctx);
        self.schedule_sweep(ctx);
    }

    /// Drops messages that have been queued too long for a peer without a link, and retires peers that are no longer members.
    fn expire(&mut self, now_ms: u64) {
        let window_ms = self.resume_window_ms();
        let (mut gone, mut has_new_end) = (Vec::new(), false);
        for entry in self.peers.servers.values_mut().chain(self.peers.emitters.values_mut()) {
            if self.deps.identity.domain.is_some() {
                entry.reprobe(&self.deps.runtime, &self.deps.platform);
            }
            let peer = &Arc::clone(&entry.peer);
            if !entry.is_linked() {
                let before = (peer.has_ended(), entry.may_return());
                let is_port_closed = peer.liveness().is_port_closed();
                let back_ms = peer.heard_ms() + RECONNECT_MS;
                if is_port_closed && now_ms >= back_ms {
                    peer.ended(back_ms);
                }
                // The member table outlives a peer, and also has the goodbyes that gossip has passed on.
                match self
                    .servers
                    .end_of(&entry.instance())
                    .or(is_port_closed.then_some(EndSignal::ClosedPort))
                {
                    Some(EndSignal::ClosedPort) => self.deps.engine.port_closed(peer),
                    Some(signal) => self.deps.engine.peer_ended(peer, signal),
                    None => {}
                }
                #[cfg(feature = "events")]
                self.deps.engine.replay.report_mode(peer);
                self.deps.engine.rpc.check_outage(peer);
                entry.weigh_crash_report(now_ms, window_ms);
                has_new_end |= (peer.has_ended(), entry.may_return()) != before;
                // The cluster accepts nothing more from a displaced process, which may be killed soon, so its losses are reported
                // immediately.
                let is_displaced = *self.deps.engine.is_displaced.borrow();
                let gap = peer.expire(now_ms, if is_displaced { 0 } else { window_ms });
                self.deps.engine.router.lost(peer, &gap, None);
            }
            let is_member = || {
                self.servers.get(&peer.id).is_some_and(|member| {
                    member.incarnation == peer.incarnation && member.state != MemberState::Dead
                })
            };
            if entry.is_linked() || is_member() {
                (entry.needed_ms, entry.listed_until_ms) = (now_ms, None);
            } else if now_ms.saturating_sub(entry.needed_ms) >= window_ms {
                gone.push((peer.id.clone(), peer.incarnation));
            }
        }
        if has_new_end {
            self.set_directory();
        }
        for (id, incarnation) in gone {
            self.peers.retire(&id, incarnation, CloseCode::Stale);
            self.set_directory();
        }
        if let Some(retention) = &self.router().retention {
            retention.expire(self.router(), now_ms.saturating_sub(window_ms));
        }
    }

    /// Notes which servers the seeds list. For these, a later answer without them shows that they have gone.
    fn note_seeded(&self) {
        let mut new = self.peers.servers.values().filter(|it| !it.peer.replay.was_in_seeds()).peekable();
        if self.router().config.domain.is_some() && new.peek().is_some() {
            let listed = self.deps.discovery.addresses();
            // The seeds may have fewer ports than a pod has workers.
            for entry in new.filter(|entry| listed.iter().any(|it| it.ip() == entry.peer.advertise().ip())) {
                entry.peer.replay.note_in_seeds();
            }
        }
    }

    /// Why a server has no link: it is gone, or the last dial failed.
    fn why_no_link(&self, id: &NodeId) -> Option<String> {
        let Some(entry) = self.peers.servers.get(id) else { return Some(self.why_dead(id).into()) };
        let peer = (!entry.is_linked()).then_some(&entry.peer)?;
        let addr = self.addr(peer);
        let never = self.deps.discovery.why_not_dialled(&addr).map(str::to_owned);
        let error = never.or_else(|| self.servers.dialer().failed(&addr).map(ToString::to_string));
        error.map(|error| format!("{addr}: {error}"))
    }

    /// The reason to log for a dead server. `MemberEntry::state` in the member table makes the decision.
    pub(super) fn why_dead(&self, id: &NodeId) -> &'static str {
        if self.servers.conflict().is_some() {
            "it refuses this server, because another process uses the same id"
        } else if self.servers.has_ended(id) {
            "its process has ended without leaving the cluster"
        } else {
            // A process that is restarted at once binds the port again before a probe finds it closed.
            "it does not answer: its process is stalled or was restarted, or its machine or network has failed"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn the_announced_rooms_match_the_released_bytes() {
        let mut recording = Recording::of("server room");
        for (name, room) in ["clients", "no recovery", "misses hosts"].into_iter().zip(ROOMS) {
            recording.check_bytes(name, room);
        }
    }
}
