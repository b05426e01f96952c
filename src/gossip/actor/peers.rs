//! Creates and retires the peers for other servers and emitters. Peers own queues, links and actors, so they are kept outside the pure
//! member table.
//!
//! Invariant: each server id has at most one current peer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use actix::{Actor, Addr, AsyncContext, Context};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Handle;

use super::{Deps, Entry, Membership};
use crate::base::hash::HashMap;
use crate::base::ids::{Incarnation, NodeId, PeerSlot};
use crate::engine::{Engine, MissingReason};
use crate::gossip::table::Instance;
use crate::peers::LinkError;
use crate::peers::actor::{PeerActor, Retire};
use crate::peers::close::CloseCode;
use crate::peers::peer::{LinkState, Peer, RetiredState};

/// The maximum number of evicted peers remembered. Each crashed pod adds one, and most never return. The oldest is forgotten first.
const MAX_EVICTED: usize = 1024;

pub(super) struct Peers {
    engine: Arc<Engine>,
    runtime: Handle,
    rng: StdRng,
    pub(super) servers: HashMap<NodeId, Entry>,
    pub(super) emitters: HashMap<(NodeId, Incarnation), Entry>,
    /// The retained state of evicted peers. If such a server reconnects, both sides report how many messages it missed.
    evicted: VecDeque<Evicted>,
}

/// The retained state of an evicted instance.
struct Evicted {
    id: NodeId,
    incarnation: Incarnation,
    /// The count of non-volatile messages at the time of eviction.
    messages: u64,
    /// Whether the server had open requests, which were ended without notifying it.
    waited: bool,
    memory: RetiredState,
}

/// Closes the session forwarding connection to a server. Otherwise the forwarded clients would only notice that it is gone when this
/// connection times out.
pub(super) fn end_forwarding(peer: Arc<Peer>, code: CloseCode) {
    actix::spawn(async move {
        if let Some(for_forwarding) = peer.for_forwarding.lock().await.take() {
            code.close(&for_forwarding, "the server has gone");
        }
    });
}

impl Peers {
    pub(super) fn new(deps: &Deps) -> Self {
        let (engine, runtime) = (Arc::clone(&deps.engine), deps.runtime.clone());
        let (servers, emitters, evicted) = Default::default();
        Self { engine, runtime, rng: StdRng::seed_from_u64(!deps.random_seed), servers, emitters, evicted }
    }

    pub(super) fn is_alone(&self) -> bool {
        !self.servers.values().any(Entry::is_linked)
    }

    /// Ensures that a server has a peer. From then on, messages are queued for it, with or without a link.
    pub(super) fn expect(&mut self, instance: &Instance, ctx: &mut Context<Membership>) {
        // An actor that has panicked is replaced.
        let is_current =
            |entry: &Entry| entry.peer.incarnation >= instance.incarnation && entry.actor.connected();
        if self.servers.get(&instance.id).is_some_and(is_current) {
            return;
        }
        if let Some(old) = self.servers.remove(&instance.id) {
            let peer = Arc::clone(&old.peer);
            self.evict(old);
            if peer.incarnation < instance.incarnation {
                self.engine.peer_ended(&peer);
            }
        }
        let entry = self.start(instance, ctx);
        self.servers.insert(instance.id.clone(), entry);
    }

    /// Sets the state of a peer, unless it has a link.
    pub(super) fn mark(&self, id: &NodeId, incarnation: Incarnation, state: LinkState) {
        let peer = self.servers.get(id).map(|entry| &entry.peer);
        let Some(peer) = peer.filter(|peer| peer.incarnation == incarnation) else { return };
        if peer.without_link(state) && state != LinkState::Down {
            // Requests no longer wait for this server. Messages stay queued in case it reconnects.
            let is_dead = state == LinkState::Dead;
            let reason = if is_dead { MissingReason::Left } else { MissingReason::Unreachable };
            self.engine.rpc.fail_responses(peer, reason);
            #[cfg(feature = "events")]
            if is_dead {
                self.engine.replay.check_stranded(peer);
            }
        }
    }

    /// Returns the peer actor for an emitter that has sent its handshake.
    pub(super) fn admit_emitter(
        &mut self,
        instance: Instance,
        limit: usize,
        ctx: &mut Context<Membership>,
    ) -> Result<Addr<PeerActor>, LinkError> {
        let key = (instance.id.clone(), instance.incarnation);
        if let Some(entry) = self.emitters.get(&key) {
            return Ok(entry.actor.clone());
        }
        if self.emitters.len() >= limit {
            return Err(LinkError::TooManyEmitters { limit });
        }
        let epoch = self.rng.random::<u64>() | 1;
        let peer = Peer::new(instance.id, instance.incarnation, PeerSlot::EMITTER, instance.addr, epoch);
        let entry = self.entry(Arc::new(peer), ctx);
        self.engine.directory.add_emitter(&entry.peer);
        Ok(self.emitters.entry(key).or_insert(entry).actor.clone())
    }

    /// Retires the peer of a server or an emitter. Its unacknowledged messages are lost.
    pub(super) fn retire(&mut self, id: &NodeId, incarnation: Incarnation, code: CloseCode) {
        let is_peer = self.servers.get(id).is_some_and(|entry| entry.peer.incarnation == incarnation);
        let entry =
            if is_peer { self.servers.remove(id) } else { self.emitters.remove(&(id.clone(), incarnation)) };
        match entry {
            Some(entry) if is_peer && code == CloseCode::Stale => self.evict(entry),
            Some(entry) => _ = self.close(entry, code),
            None => {}
        }
    }

    pub(super) fn evict_all(&mut self) {
        std::mem::take(&mut self.servers).into_values().for_each(|entry| self.evict(entry));
    }

    /// Evicts the peer of a server that may reconnect.
    fn evict(&mut self, entry: Entry) {
        let peer = Arc::clone(&entry.peer);
        let waited = self.close(entry, CloseCode::Stale);
        if let Some(memory) = peer.take_retired_state() {
            let (id, incarnation, messages) = (peer.id.clone(), peer.incarnation, self.messages());
            self.evicted.retain(|before| before.id != id);
            if self.evicted.len() >= MAX_EVICTED {
                self.evicted.pop_front();
            }
            self.evicted.push_back(Evicted { id, incarnation, messages, waited, memory });
        }
    }

    /// Closes a peer. Returns whether the server was still waiting for responses.
    fn close(&self, entry: Entry, code: CloseCode) -> bool {
        let Entry { actor, peer, .. } = entry;
        let engine = Arc::clone(&self.engine);
        let waited = engine.close_peer(&peer, code == CloseCode::Left);
        actix::spawn(async move {
            // The actor reports `Change::Retired` when its last link has ended, which frees the slot. An actor that has panicked cannot do so.
            if actor.send(Retire(code)).await.is_err() {
                engine.router.remove_peer(&peer);
            }
            end_forwarding(peer, code);
        });
        waited
    }

    /// Starts the peer for a new or previously evicted instance.
    fn start(
        &mut self,
        &Instance { ref id, incarnation, addr }: &Instance,
        ctx: &mut Context<Membership>,
    ) -> Entry {
        let now = self.messages();
        let index = self.evicted.iter().position(|before| before.id == *id);
        let mut evicted = index.and_then(|index| self.evicted.remove(index));
        evicted.take_if(|before| before.incarnation != incarnation);
        // An upper bound, because it is unknown how many of the messages were for that server.
        let missed = evicted.as_mut().map(|before| before.memory.miss(now - before.messages, before.waited));
        let epoch = self.rng.random::<u64>() | 1;
        let peer = self.engine.router.add_peer(|slot| {
            let peer = Peer::new(id.clone(), incarnation, slot, addr, epoch);
            if let Some(before) = evicted { peer.with_retired_state(before.memory) } else { peer }
        });
        if let Some(missed) = missed {
            // Messages that were emitted before the peer was in the route table are lost, too.
            let late = peer.miss(self.messages() - now, self.engine.router.clock.now_ms());
            [missed, late].iter().for_each(|gap| self.engine.router.lost(&peer, gap, None));
        }
        self.entry(peer, ctx)
    }

    fn entry(&self, peer: Arc<Peer>, ctx: &mut Context<Membership>) -> Entry {
        let (router, host) = (&self.engine.router, Arc::clone(&self.engine) as Arc<_>);
        let (own, runtime) = (router.id.clone(), self.runtime.clone());
        let actor = PeerActor::new(own, Arc::clone(&peer), host, runtime, ctx.address().recipient()).start();
        Entry::new(actor, peer, router.clock.now_ms())
    }

    /// How many non-volatile messages this server has emitted.
    fn messages(&self) -> u64 {
        let counters = &self.engine.router.counters;
        counters.ordinary.load(Ordering::Relaxed) + counters.request_messages.load(Ordering::Relaxed)
    }
}
