//! The messages that `Membership` handles, and their translation into member table inputs.

use std::net::SocketAddr;
use std::sync::Arc;

use actix::{Addr, AsyncContext, Context, Handler, Message, MessageResult};

use super::entry::Entry;
use super::{GOSSIP_READ_DELAY, Membership, Stage};
use crate::base::event::Event;
use crate::base::ids::{NodeId, PeerSlot};
use crate::gossip::departures::Departure;
use crate::gossip::table::{GossipEntry, Input, Instance, Unlinked};
use crate::peers::LinkError;
use crate::peers::actor::{Change, LinkChange, PeerActor};
use crate::peers::close::{CloseCode, ExitKind};
use crate::peers::handshake::ServerIdentity;
use crate::peers::link::Ended;
use crate::peers::peer::{Peer, count};
use crate::quic::wire::ListedMember;
use crate::rooms::actor::Ping;

/// A server has sent its handshake on a new connection. The response is the peer actor that adopts the connection as its link, or the
/// reason to refuse it.
pub(crate) struct Offer {
    pub(crate) identity: ServerIdentity,
    /// The address from which its packets come.
    pub(crate) remote: SocketAddr,
}

impl Message for Offer {
    type Result = Result<Addr<PeerActor>, LinkError>;
}

impl Handler<Offer> for Membership {
    type Result = Result<Addr<PeerActor>, LinkError>;

    fn handle(&mut self, Offer { identity, remote }: Offer, ctx: &mut Self::Context) -> Self::Result {
        if self.stage() >= Stage::Draining {
            return Err(LinkError::Stopping);
        }
        let ServerIdentity { id, incarnation, advertise: addr, is_emitter, .. } = identity;
        let instance = Instance { id: id.clone(), incarnation, addr };
        if is_emitter {
            return self.peers.admit_emitter(instance, self.deps.link.max_emitters, ctx);
        }
        let peer = self.peers.servers.get(&id).map(|entry| entry.peer.incarnation);
        if let Some(known) = self.servers.newest(&id).max(peer).filter(|known| incarnation < *known) {
            #[cfg(feature = "events")]
            self.deps.engine.replay.on_displaced(crate::base::ids::InstanceId::new(&id, incarnation));
            return Err(LinkError::Stale { id, got: incarnation, known });
        }
        if id == self.router().id {
            self.apply(Input::IdConflict(incarnation, Some(addr)), ctx);
            return Err(LinkError::Taken(id));
        }
        self.meet(remote);
        self.peers.expect(&instance, ctx);
        if let Some(entry) = self.peers.servers.get_mut(&id) {
            entry.has_connected = true;
            entry.peer.set_advertise(addr);
        }
        // Even before the server is a member: the next server that connects must find it in the member list.
        self.set_directory();
        self.peers.servers.get(&id).map(|entry| entry.actor.clone()).ok_or(LinkError::Stopping)
    }
}

impl Handler<LinkChange> for Membership {
    type Result = ();

    fn handle(&mut self, LinkChange { peer, change }: LinkChange, ctx: &mut Self::Context) {
        let instance =
            Instance { id: peer.id.clone(), incarnation: peer.incarnation, addr: self.addr(&peer) };
        match change {
            Change::Down(Ended { error: LinkError::Left, .. }) if peer.slot == PeerSlot::EMITTER => {
                self.peers.retire(&instance.id, instance.incarnation, CloseCode::Left);
            }
            _ if peer.slot == PeerSlot::EMITTER => {}
            Change::Up => self.link_up(instance, ctx),
            Change::Down(Ended { mut error, was_useful, end }) => {
                let entry = self.peers.servers.get(&instance.id);
                let is_port_closed = entry.is_some_and(|it| {
                    it.peer.incarnation == peer.incarnation && it.peer.liveness().is_port_closed()
                });
                self.note_departure(
                    &peer,
                    &instance,
                    if is_port_closed { end.max(ExitKind::Vanished) } else { end },
                );
                if is_port_closed {
                    error = LinkError::Lost("the process of the other server has ended".into());
                    if peer.link().is_none() {
                        peer.forwarding.end();
                    }
                }
                tracing::info!(node = %self.router().id, peer = %instance.id, reason = %error, "link down");
                match error {
                    LinkError::Violation(_) => count(&self.router().counters.violations, 1),
                    LinkError::Replaced { newer } => self.apply(Input::IdConflict(newer, None), ctx),
                    _ => {}
                }
                self.router().event(Event::LinkDown { peer: instance.id.clone(), reason: error.to_string() });
                self.apply(Input::LinkDown { instance, error, was_useful, is_port_closed }, ctx);
                self.follow_lists(ctx);
                self.dial(ctx);
            }
            Change::Retired => {
                self.router().remove_peer(&peer);
                let current = self.peers.servers.get(&instance.id).filter(|entry| entry.is_linked());
                if current.is_none_or(|entry| entry.peer.incarnation != instance.incarnation) {
                    self.note_departure(&peer, &instance, ExitKind::Unknown);
                }
                self.apply(Input::Retired(instance), ctx);
            }
        }
    }
}

impl Membership {
    pub(super) fn unlinked(&self) -> Vec<Unlinked> {
        let is_linked = |id: &NodeId| self.peers.servers.get(id).is_some_and(Entry::is_linked);
        #[cfg(feature = "events")]
        let ended = std::cell::LazyCell::new(|| self.deps.engine.replay.ended_servers());
        #[cfg(not(feature = "events"))]
        let ended = std::collections::BTreeSet::<NodeId>::new();
        self.servers.unlinked(
            &self.deps.discovery.seeds(),
            self.deps.discovery.hosting,
            self.deps.identity.advertise,
            self.misses_hosts,
            &is_linked,
            &|id| ended.contains(id),
            self.now_ms(),
        )
    }

    fn note_departure(&mut self, peer: &Peer, instance: &Instance, end: ExitKind) {
        let silence_ms =
            if end > ExitKind::Vanished { 0 } else { self.now_ms().saturating_sub(peer.heard_ms()) };
        // A peer that never had a link was never heard.
        if peer.extensions().is_some() {
            self.departures.link_down(
                instance,
                end,
                self.deps.engine.router.clock.uptime_ms().saturating_sub(silence_ms),
            );
        }
        if let Some(domain) = peer.domain() {
            self.departures.set_domain(instance, domain.as_str());
        }
        let is_current =
            self.servers.get(&instance.id).is_some_and(|it| it.incarnation == instance.incarnation);
        if is_current && self.servers.owes_goodbye(&instance.id) {
            self.departures.set_leaving(instance);
        }
    }

    fn link_up(&mut self, instance: Instance, ctx: &mut Context<Self>) {
        let (node, &Instance { ref id, incarnation, addr }) = (&self.deps.identity.id, &instance);
        if let Some(entry) = self.peers.servers.get_mut(id) {
            entry.trusts_crash_report = false;
            if let (Some(port), peer) = (entry.note_link(), Arc::clone(&entry.peer)) {
                self.peers.servers.values_mut().for_each(|other| other.note_occupant(port, &peer));
            }
        }
        if self.servers.get(id).is_some_and(|member| member.linked && member.incarnation == incarnation) {
            tracing::debug!(%node, peer = %id, "a new connection replaced the link");
        } else {
            tracing::info!(%node, peer = %id, %addr, "link up");
            if addr == self.deps.identity.advertise
                && !(addr.ip().is_loopback() && self.deps.own_ip.is_some())
            {
                tracing::warn!(%node, peer = %id, %addr,
                    "another server advertises the address of this one, so some servers cannot reach each other: \
                     give each its own address as ROOMCAST_ADVERTISE or with `advertise`");
            }
        }
        if self.exchanges.is_none() {
            self.exchanges = Some(0);
            ctx.run_later(GOSSIP_READ_DELAY, Self::poll_gossip);
        }
        self.departures.link_up(&instance, self.deps.engine.router.clock.uptime_ms());
        self.apply(Input::LinkUp(instance.clone()), ctx);
        self.router().event(Event::LinkUp { peer: instance.id, incarnation });
    }
}

/// The member list that another server sends when its link comes up. An emitter receives it again after each change.
pub(crate) struct MemberList {
    pub(crate) by: NodeId,
    pub(crate) members: Vec<ListedMember>,
}

impl Message for MemberList {
    type Result = ();
}

impl Handler<MemberList> for Membership {
    type Result = ();

    fn handle(&mut self, MemberList { by, members }: MemberList, ctx: &mut Self::Context) {
        let members = members
            .into_iter()
            .filter_map(|(record, ttl_ms)| Some((GossipEntry::from_record(record)?, ttl_ms)));
        if self.deps.identity.is_emitter {
            self.follow_lists(ctx);
        } else if self.peers.servers.contains_key(&by) {
            let (now_ms, window_ms) = (self.now_ms(), self.resume_window_ms());
            let until_ms =
                |ttl_ms: Option<u64>| now_ms.saturating_add(ttl_ms.unwrap_or(window_ms).min(window_ms));
            let members = members.map(|(gossiped, ttl_ms)| (gossiped.instance(), until_ms(ttl_ms))).collect();
            self.apply(Input::Members { by, members }, ctx);
            self.check_ready(ctx);
            self.dial(ctx);
        }
    }
}

/// A probe has found the port of a dial in progress closed.
pub(super) struct PortClosed(pub(super) SocketAddr);

impl Message for PortClosed {
    type Result = ();
}

impl Handler<PortClosed> for Membership {
    type Result = ();

    fn handle(&mut self, PortClosed(addr): PortClosed, ctx: &mut Self::Context) {
        self.apply(Input::PortClosed(addr), ctx);
        self.check_search();
    }
}

/// Requests the seeds that could not be reached, with the reasons.
pub(crate) struct Tried;

impl Message for Tried {
    type Result = Option<String>;
}

impl Handler<Tried> for Membership {
    type Result = Option<String>;

    fn handle(&mut self, _: Tried, _: &mut Self::Context) -> Self::Result {
        self.servers.dialer().tried(&self.deps.discovery.seeds(), self.deps.identity.advertise)
    }
}

/// Requests the servers without a working link, and those whose link has ended recently.
pub(crate) struct ListUnlinked;

#[derive(Default)]
#[cfg_attr(not(feature = "status"), expect(dead_code, reason = "only surveys read it"))]
pub(crate) struct Absences {
    pub(crate) unlinked: Vec<Unlinked>,
    pub(crate) departures: Vec<Departure>,
    /// Why the seeds cannot lead to the cluster.
    pub(crate) seed_error: Option<String>,
}

impl Message for ListUnlinked {
    type Result = Absences;
}

impl Handler<ListUnlinked> for Membership {
    type Result = MessageResult<ListUnlinked>;

    fn handle(&mut self, _: ListUnlinked, _: &mut Self::Context) -> Self::Result {
        let mut unlinked = self.unlinked();
        for server in &mut unlinked {
            server.failure_domain = server.id.as_deref().and_then(|id| self.departures.domain(id));
        }
        let newest = |id: &NodeId| self.servers.get(id).map(|it| it.incarnation);
        let departures = self.departures.list(&unlinked, newest, self.router().clock.uptime_ms());
        MessageResult(Absences { unlinked, departures, seed_error: self.seed_error() })
    }
}

impl Handler<Ping> for Membership {
    type Result = ();

    fn handle(&mut self, _: Ping, _: &mut Self::Context) {}
}

#[cfg(test)]
impl Handler<crate::peers::actor::Panic> for Membership {
    type Result = ();

    fn handle(&mut self, panic: crate::peers::actor::Panic, _: &mut Self::Context) {
        self.peers.servers.values().next().unwrap().actor.try_send(panic).unwrap();
    }
}
