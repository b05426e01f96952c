//! The `Membership` actor turns messages and ticks into inputs for the member table, and executes the table's outputs in order.

mod address;
pub(crate) mod connect;
mod emitter;
mod entry;
mod listing;
mod messages;
mod only_seed;
mod peers;
mod ready;
mod sweep;
mod tick;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, ActorFutureExt, AsyncContext, Context, WrapFuture};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};

use self::emitter::EmitterView;
use self::entry::Entry;
#[cfg(feature = "status")]
pub(crate) use self::messages::Absences;
pub(crate) use self::messages::ListUnlinked;
use self::messages::PortClosed;
pub(crate) use self::messages::{MemberList, Offer, Tried};
use self::peers::Peers;
use self::ready::ALONE_MS;
use self::sweep::Sweep;
use crate::base::event::{Event, MemberState};
use crate::base::ids::{Incarnation, NodeId};
use crate::engine::Engine;
use crate::engine::router::Router;
use crate::gossip::actor::connect::{MAX_PROBES, dial, dial_and_probe};
use crate::gossip::chitchat::Gossip;
use crate::gossip::departures::Departures;
use crate::gossip::discovery::Discovery;
use crate::gossip::member::Facts;
use crate::gossip::member::{Member, MemberTimeouts};
use crate::gossip::neighbours::Neighbours;
use crate::gossip::readiness::Readiness;
use crate::gossip::table::{Input, LocalNode, MemberTable, Now, Output};
use crate::peers::LinkError;
use crate::peers::config::LinkConfig;
use crate::peers::handshake::ServerIdentity;
use crate::peers::peer::{LinkState, Peer, count};
use crate::platform::Platform;
use crate::quic::dial_pacing::SendBuffer;
use crate::quic::endpoint::Endpoint;
use crate::quic::own_address::OwnIp;
use crate::quic::wire::MemberRecord;

/// How often the actor does its periodic work.
const TICK: Duration = Duration::from_millis(200);
/// How long after startup, and after the first of several new links, the actor reads gossip. The first messages have usually arrived by
/// then.
const GOSSIP_READ_DELAY: Duration = Duration::from_millis(20);
/// How many gossip exchanges this server starts for new links within [`GOSSIP_READ_DELAY`]. When many servers start at once, these few suffice to spread
/// the full membership.
const EXCHANGES: usize = 3;

/// The actor's dependencies, provided by the node.
pub(crate) struct Deps {
    pub(crate) engine: Arc<Engine>,
    /// `None` for an emitter.
    pub(crate) gossip: Option<Arc<Gossip>>,
    pub(crate) endpoint: Arc<Endpoint>,
    /// `None` in a simulation.
    pub(crate) send_buffer: Option<SendBuffer>,
    pub(crate) identity: ServerIdentity,
    /// `None` if the advertised address is configured.
    pub(crate) own_ip: Option<OwnIp>,
    pub(crate) discovery: Arc<Discovery>,
    pub(crate) neighbours: Neighbours,
    pub(crate) runtime: Handle,
    pub(crate) config: MemberTimeouts,
    pub(crate) gossip_interval: Duration,
    pub(crate) link: LinkConfig,
    pub(crate) stage: watch::Receiver<Stage>,
    pub(crate) published: watch::Sender<Arc<Vec<Member>>>,
    pub(crate) readiness: watch::Sender<Readiness>,
    pub(crate) random_seed: u64,
    /// The time from the choice of the incarnation to the start of the engine's clock.
    pub(crate) setup_time: Duration,
    pub(crate) platform: Arc<dyn Platform>,
}

pub(crate) struct Membership {
    deps: Deps,
    servers: MemberTable,
    peers: Peers,
    /// Whether the actor of a server or an emitter has panicked, and has not been replaced.
    pub(crate) has_dead_actor: Arc<std::sync::atomic::AtomicBool>,
    departures: Departures,
    /// Unused on a server.
    emitter: EmitterView,
    sweep: Sweep,
    /// Whether silent hosts that the DNS lists are reported at once, because this server or a peer has waited for one. It lasts while any
    /// is silent.
    misses_hosts: bool,
    /// One permit for each port probe that dials may run at once.
    probes: Arc<Semaphore>,
    /// When to warn that this server is alone.
    warn_ms: u64,
    ticks: u64,
    /// When [`dial_only_seed`](Self::dial_only_seed) may dial again.
    seed_dial_ms: u64,
    /// Which of the internal server rooms this server is in: see [`update_rooms`](Self::update_rooms).
    in_rooms: [bool; 4],
    /// How many gossip exchanges this server has started since the first of several new links came up. `None` once it has read gossip,
    /// which happens within [`GOSSIP_READ_DELAY`].
    exchanges: Option<usize>,
}

/// A server's lifecycle stages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Running,
    /// The server has announced that it is leaving. It dials only to restore links.
    Leaving,
    /// The server accepts no new links, and flushes its queues.
    Draining,
    Stopped,
}

impl Membership {
    pub(crate) fn new(deps: Deps) -> Self {
        let own = LocalNode::new(
            deps.identity.id.clone(),
            deps.identity.incarnation,
            deps.identity.is_emitter,
            deps.setup_time,
        );
        let interval_ms = u64::try_from(deps.gossip_interval.as_millis()).unwrap_or(u64::MAX);
        let servers = MemberTable::new(own, deps.config.clone(), interval_ms, deps.random_seed);
        let peers = Peers::new(&deps);
        let new = Self {
            deps,
            servers,
            peers,
            departures: Departures::default(),
            emitter: EmitterView::default(),
            sweep: Sweep::default(),
            misses_hosts: false,
            probes: Arc::new(Semaphore::new(MAX_PROBES)),
            warn_ms: ALONE_MS,
            has_dead_actor: Arc::default(),
            ticks: 0,
            in_rooms: [false; 4],
            seed_dial_ms: 0,
            exchanges: None,
        };
        new.set_directory();
        new
    }

    fn router(&self) -> &Arc<Router> {
        &self.deps.engine.router
    }

    fn now_ms(&self) -> u64 {
        self.router().clock.now_ms()
    }

    fn resume_window_ms(&self) -> u64 {
        u64::try_from(self.deps.link.resume_window.as_millis()).unwrap_or(u64::MAX)
    }

    fn stage(&self) -> Stage {
        *self.deps.stage.borrow()
    }

    /// Feeds an input to the member table, and executes its outputs.
    fn apply(&mut self, input: Input, ctx: &mut Context<Self>) {
        let now = Now {
            ms: self.now_ms(),
            addr: self.deps.identity.advertise,
            is_linked: &|id| self.peers.servers.get(id).is_some_and(Entry::is_linked),
            peers: &|| self.peers.servers.values().map(Entry::instance).collect(),
            can_dial: &|addr| self.deps.discovery.why_not_dialled(addr).is_none(),
        };
        let outputs = self.servers.handle(input, &now);
        // Marking a server as dead ends the requests to it. Publish first, so that their callers see it as dead in the member list.
        let has_death = outputs.iter().any(|output| matches!(output, Output::Mark(_, _, LinkState::Dead)));
        let is_published = has_death && self.publish();
        for output in outputs {
            match output {
                Output::Dial(addr) => self.spawn_dial(addr, ctx),
                Output::DialFailed { addr, error, is_new } => self.dial_failed(addr, &error, is_new),
                Output::GossipTo(addr) => self.exchange(addr),
                Output::Expect(instance) => self.peers.expect(&instance, ctx),
                Output::Mark(id, incarnation, state) => self.peers.mark(&id, incarnation, state),
                Output::Retire(id, incarnation, code) => self.peers.retire(&id, incarnation, code),
                Output::BumpIncarnation { known, new } => self.bump_incarnation(known, new),
                Output::Event(event) => self.announce(event),
                Output::Publish => _ = self.publish(),
            }
        }
        if is_published {
            // The directory depends on the states of the peers, which have changed since.
            self.set_directory();
        }
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "each dial sends at most one message, and dials are limited"
    )]
    fn spawn_dial(&mut self, addr: SocketAddr, ctx: &mut Context<Self>) {
        tracing::debug!(node = %self.router().id, %addr, "dialling");
        self.meet(addr);
        self.deps.identity.nonce += 1;
        let (engine, endpoint, identity) =
            (Arc::clone(&self.deps.engine), self.deps.endpoint.quinn(), self.deps.identity.clone());
        let (limit, membership) = (self.deps.link.handshake_timeout, ctx.address());
        let (platform, begun_ms) = (Arc::clone(&self.deps.platform), self.now_ms());
        let probes = Arc::clone(&self.probes);
        let neighbours = self.deps.neighbours;
        let discovery = Arc::clone(&self.deps.discovery);
        let dialling = self.deps.runtime.spawn(async move {
            let dial = dial(&endpoint, addr, &identity, &engine, limit, &membership);
            let on_closed = || membership.do_send(PortClosed(addr));
            match dial_and_probe(dial, &*platform, &probes, addr, on_closed).await {
                Err(error) if neighbours.may_explain(&error) => {
                    Err(neighbours.judge(error, addr, &discovery.addresses()))
                }
                result => result,
            }
        });
        ctx.spawn(dialling.into_actor(self).map(move |result, own, ctx| {
            let result = result.unwrap_or_else(|error| Err(LinkError::Lost(error.to_string())));
            let before = own.deps.identity.incarnation;
            own.notice_stall(ctx);
            own.apply(Input::Dialled { addr, begun_ms, result }, ctx);
            // With a new incarnation, this server is alone only until it has dialled again.
            if own.deps.identity.incarnation == before {
                own.check_ready(ctx);
            }
            own.dial(ctx);
        }));
    }

    fn dial_failed(&self, addr: SocketAddr, error: &LinkError, is_new: bool) {
        count(&self.router().counters.dials_failed, 1);
        let node = &self.router().id;
        if error.is_expected() || self.deps.identity.is_emitter && self.deps.neighbours.may_explain(error) {
            tracing::debug!(%node, %addr, %error, "failed to link");
        } else if is_new {
            tracing::warn!(%node, %addr, %error, "failed to link");
        }
    }

    /// Starts a gossip exchange, unless [`EXCHANGES`] have already been started.
    fn exchange(&mut self, addr: SocketAddr) {
        let exchanges = self.exchanges.get_or_insert_default();
        if let Some(gossip) = self.deps.gossip.as_ref().filter(|_| *exchanges < EXCHANGES) {
            *exchanges += 1;
            gossip.contact(addr);
        }
    }

    fn bump_incarnation(&mut self, known: Incarnation, new: Incarnation) {
        let old = std::mem::replace(&mut self.deps.identity.incarnation, new);
        tracing::warn!(node = %self.deps.identity.id, %old, %known, %new,
            "the clock went back since this server last started, or another process uses its id: adopting a higher incarnation");
        self.publish();
        self.peers.evict_all();
    }

    /// Logs a membership event, and sends it to the subscribers.
    fn announce(&self, event: Event) {
        let node = &self.router().id;
        if let Event::MemberState { id, state: MemberState::Dead, .. } = &event
            && self.has_missed_goodbye(id)
        {
            tracing::warn!(%node, peer = %id,
                "another server has gone silent during its shutdown: its host has probably killed it at the end of the grace period. \
                 Set that period to 30 s or more");
        }
        match &event {
            Event::MemberJoined { id, incarnation, addr } => {
                tracing::info!(%node, peer = %id, %addr, %incarnation, "member joined");
            }
            Event::MemberRestarted { id, incarnation, addr } => {
                tracing::info!(%node, peer = %id, %addr, %incarnation, "member restarted");
            }
            Event::MemberState { id, state: MemberState::Dead, .. } if self.servers.get(id).is_none() => {
                // It left gracefully. Applications may clean up when a server is dead, so they get this event too.
                let _ = self.router().events.send(event);
                return;
            }
            // A draining server closes its links, and therefore suspects all others.
            Event::MemberState { .. } if self.stage() >= Stage::Draining => {}
            // An emitter misses the goodbye of a server while it is paused.
            Event::MemberState { id, .. }
                if self.peers.servers.get(id).is_some_and(|it| !it.peer.is_listed()) => {}
            Event::MemberState { id, state: MemberState::Dead, .. } => {
                tracing::warn!(%node, peer = %id, reason = self.why_dead(id), "another server is dead");
            }
            Event::MemberState { id, state, .. } => {
                tracing::info!(%node, peer = %id, state = state.name(), "member state changed");
            }
            Event::MemberLeft { id, .. } => tracing::info!(%node, peer = %id, "member left"),
            _ => {}
        }
        self.router().event(event);
    }

    /// Whether a server that has had a link announced its shutdown, and has said no goodbye. A draining server hears none, and neither
    /// does a paused emitter.
    fn has_missed_goodbye(&self, id: &NodeId) -> bool {
        let was_linked = self.peers.servers.get(id).is_some_and(|entry| entry.has_connected);
        let is_listening = self.stage() < Stage::Draining && !self.deps.identity.is_emitter;
        was_linked && is_listening && self.servers.owes_goodbye(id)
    }

    /// Publishes the recent goodbyes and the members, this server first. A conflict that began, changed or ended is logged once.
    /// Returns whether the members have changed.
    fn publish(&self) -> bool {
        if let Some(gossip) = &self.deps.gossip {
            gossip.publish_goodbyes(&self.servers.goodbyes(self.now_ms()));
        }
        let router = self.router();
        let mut own = own_member(&self.deps.engine, &self.deps.identity, self.stage());
        own.conflict = self.servers.conflict().cloned();
        let members: Vec<Member> = std::iter::once(own).chain(self.servers.iter().cloned()).collect();
        let before = self.deps.published.borrow().clone();
        if *before == members {
            return false;
        }
        match &members[0].conflict {
            now if *now == before[0].conflict => {}
            Some(conflict) => {
                tracing::error!(node = %router.id, "{}", conflict.reason(&router.id, members[0].incarnation))
            }
            None => {
                tracing::info!(node = %router.id, "no newer process uses the id of this server any more")
            }
        }
        let is_displaced = members[0].conflict.is_some();
        self.deps
            .engine
            .is_displaced
            .send_if_modified(|was| std::mem::replace(was, is_displaced) != is_displaced);
        self.set_directory();
        self.deps.published.send_replace(Arc::new(members));
        true
    }

    /// Updates the member list that is sent to emitters, and to each server when its link comes up.
    fn set_directory(&self) {
        let identity = &self.deps.identity;
        let record = |id: &NodeId, Incarnation(incarnation), addr| MemberRecord {
            id: id.as_str().into(),
            incarnation,
            addr,
        };
        let known = |entry: &Entry| record(&entry.peer.id, entry.peer.incarnation, self.addr(&entry.peer));
        let is_dead = |entry: &&Entry| entry.peer.state() == LinkState::Dead;
        let (dead, live): (Vec<_>, Vec<_>) = self.peers.servers.values().partition(is_dead);
        let mut members: Vec<_> = live.into_iter().map(|entry| (known(entry), entry.has_connected)).collect();
        members.push((record(&identity.id, identity.incarnation, identity.advertise), true));
        // A server that is merely partitioned or stalled looks dead too.
        let away = dead.into_iter().filter(|entry| entry.may_return());
        let until_ms = |entry: &Entry| entry.listing_end_ms(self.resume_window_ms());
        self.deps.engine.directory.set(members, away.map(|entry| (known(entry), until_ms(entry))).collect());
        // Emitters get the new list at once, so that their messages reach a new server without delay.
        self.peers.emitters.values().for_each(|emitter| emitter.peer.wake.notify_one());
    }

    /// A server's current address, which may have changed since its peer was created.
    fn addr(&self, peer: &Peer) -> SocketAddr {
        self.servers.addr(&peer.id, peer.incarnation).unwrap_or(peer.advertise())
    }
}

/// This server's entry in its own member list.
pub(crate) fn own_member(engine: &Engine, identity: &ServerIdentity, stage: Stage) -> Member {
    let router = &engine.router;
    Member {
        id: router.id.clone(),
        incarnation: identity.incarnation,
        addr: identity.advertise,
        state: if stage == Stage::Running { MemberState::Live } else { MemberState::Leaving },
        linked: true,
        since_ms: 0,
        facts: own_facts(engine),
        conflict: None,
    }
}

pub(crate) fn own_facts(engine: &Engine) -> Facts {
    Facts { clients: engine.clients() as u64, rooms: engine.router.room_count() }
}

impl Actor for Membership {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.tick(ctx);
        ctx.run_later(GOSSIP_READ_DELAY, Self::poll_gossip);
    }
}
