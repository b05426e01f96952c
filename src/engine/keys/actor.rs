//! `KeyActor`: the actor that owns the [claim table](super::claims). It turns peers, their messages and the application's wishes into inputs,
//! and executes the outputs. It runs beside the room registry, so a server answers claims while its application is blocked.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use actix::{Actor, ActorContext, Addr, AsyncContext, Context, Handler, Message};
use bytes::Bytes;
use parking_lot::RwLock;

use super::claims::{ClaimTable, Input, Now, Output};
use super::electorate::{Own, Sighting};
use super::spread::Mover;
use super::{Keys, ReleaseReason};
use crate::base::ids::{Incarnation, InstanceId, PeerSlot};
use crate::engine::rpc::{OutgoingRequest, Rpc, Targets, everyone, servers};
use crate::peers::peer::{Peer, count};
use crate::quic::wire::extensions::Extension;
use crate::quic::wire::keys::{KEYS_EVENT, KeyMessage, Role, Testimony};
use crate::quic::wire::{Op, PayloadKind, decode_body, encode_body};
use crate::rooms::actor::{Ping, Stop};

/// The interval at which the actor looks at the peers and the idle keys, once a server of the cluster has keys.
const TICK: Duration = Duration::from_millis(100);
/// The frames that can wait for the actor. After an overflow, their senders repeat their snapshots.
const MAILBOX: usize = 16_384;
/// The most messages in a frame. Those about keys have under 30 bytes.
const FRAME_MESSAGES: usize = 2048;

/// This server's place in the cluster.
pub(crate) struct Standing {
    pub(crate) incarnation: Incarnation,
    /// Whether a newer process has its id. The other servers then take this one for ended.
    pub(crate) is_displaced: bool,
}

pub(crate) struct KeyActor {
    keys: Weak<Keys>,
    rpc: Arc<Rpc>,
    table: Arc<RwLock<ClaimTable>>,
    standing: Box<dyn Fn() -> Standing>,
    /// The latest peer of each member, which keeps its evidence after the router has dropped it.
    peers: BTreeMap<InstanceId, Arc<Peer>>,
    is_ticking: bool,
    mover: Mover,
}

/// The application's wishes, or this server's role, have changed.
pub(super) struct Wake;

/// The payload of a frame from a peer, or `None` for a gap in its frames.
struct Received(Arc<Peer>, Option<Bytes>);

impl Message for Wake {
    type Result = ();
}

impl Message for Received {
    type Result = ();
}

fn instance_of(peer: &Peer) -> InstanceId {
    InstanceId::new(&peer.id, peer.incarnation)
}

impl Keys {
    pub(in crate::engine) fn register(self: &Arc<Self>, rpc: &Rpc) {
        rpc.handlers.on_internal(KEYS_EVENT, self, |keys, from, _, payload, _| {
            // The payload is a part of the link's read buffer.
            keys.pass_on(from, Some(Bytes::copy_from_slice(payload)));
        });
    }

    /// Frames from this peer were lost.
    pub(in crate::engine) fn on_gap(&self, from: &Arc<Peer>) {
        self.pass_on(from, None);
    }

    fn pass_on(&self, from: &Arc<Peer>, payload: Option<Bytes>) {
        if let Some((actor, _)) = self.actor.get().filter(|_| from.slot != PeerSlot::EMITTER)
            && actor.try_send(Received(Arc::clone(from), payload)).is_err()
        {
            count(&self.router.counters.requests_rejected, 1);
            self.overflows.lock().insert(instance_of(from));
        }
    }
}

impl KeyActor {
    /// A silent server keeps its keys for `window`.
    pub(crate) fn launch(
        keys: &Arc<Keys>,
        rpc: &Arc<Rpc>,
        window: Duration,
        standing: impl Fn() -> Standing + 'static,
    ) -> Addr<Self> {
        let name = keys.router.id.clone();
        let instance = InstanceId::new(&name, standing().incarnation);
        let own = Own { instance, name, role: Role::Passive, is_ready: false };
        let table = Arc::new(RwLock::new(ClaimTable::new(own, window.as_millis() as u64)));
        let address = Self::create(|ctx| {
            ctx.set_mailbox_capacity(MAILBOX);
            Self {
                keys: Arc::downgrade(keys),
                rpc: Arc::clone(rpc),
                table: Arc::clone(&table),
                standing: Box::new(standing),
                peers: BTreeMap::new(),
                is_ticking: false,
                mover: Mover::default(),
            }
        });
        let _ = keys.actor.set((address.clone(), table));
        address
    }

    fn tick(&mut self, ctx: &mut Context<Self>) {
        let Some(keys) = self.keys.upgrade() else { return ctx.stop() };
        self.is_ticking = true;
        self.survey(&keys);
        keys.release_idle();
        self.rebalance(&keys);
        ctx.run_later(keys.router.clock.until_tick(TICK), Self::tick);
    }

    fn rebalance(&mut self, keys: &Arc<Keys>) {
        let Some(settings) = keys.settings.get().filter(|it| it.rebalances) else { return };
        let (counts, is_complete) = {
            let table = self.table.read();
            (table.counts(), table.electorate().is_complete())
        };
        let is_healthy = is_complete && keys.role() == Role::Serving && settings.host.can_move_clients();
        let is_moving = || keys.state.lock().holdings.is_rebalancing();
        let count = self.mover.tick(&counts, is_healthy, is_moving, keys.router.clock.now_ms());
        if count > 0 {
            let state = &mut *keys.state.lock();
            for key in state.holdings.movable(count) {
                keys.begin_release(state, key, ReleaseReason::Rebalance);
            }
        }
    }

    /// Gives the table this server's state, and all peers.
    fn survey(&mut self, keys: &Arc<Keys>) {
        // Before the peers: a server that is ready has linked to all.
        let is_ready = keys.has_met_cluster();
        let Standing { incarnation, is_displaced } = (self.standing)();
        if is_displaced {
            keys.release_all(ReleaseReason::Conflict);
        }
        let mut gaps = Vec::new();
        for peer in keys.router.peers().iter().filter(|peer| peer.has_linked()) {
            gaps.extend(self.track(peer));
        }
        let name = keys.router.id.clone();
        let instance = InstanceId::new(&name, incarnation);
        let own = Own { instance, name, role: keys.role(), is_ready: is_ready && !is_displaced };
        let sightings = self.peers.values().map(|peer| self.sighting(peer)).collect();
        self.apply(keys, [Input::Tick(own, sightings)].into_iter().chain(gaps));
        let table = self.table.read();
        self.peers.retain(|instance, _| table.electorate().knows(*instance));
    }

    /// Records a member's peer. If that replaces an evicted one, frames were lost.
    fn track(&mut self, peer: &Arc<Peer>) -> Option<Input> {
        let instance = instance_of(peer);
        if self.peers.get(&instance).is_some_and(|known| known.added_us >= peer.added_us) {
            return None;
        }
        self.peers.insert(instance, Arc::clone(peer)).map(|_| Input::Gap(instance))
    }

    fn sighting(&self, peer: &Peer) -> Sighting {
        let is_responsive = peer.is_responsive();
        let replaces = |other: &Arc<Peer>| other.id == peer.id && other.incarnation > peer.incarnation;
        let has_ended = peer.has_ended() || (!is_responsive && self.peers.values().any(replaces));
        let (instance, name) = (instance_of(peer), peer.id.clone());
        Sighting { instance, name, heard_ms: peer.heard_ms(), is_responsive, has_ended }
    }

    /// The application's wishes go first, because a claim can follow from a key that it has just adopted.
    fn apply(&mut self, keys: &Arc<Keys>, inputs: impl IntoIterator<Item = Input>) {
        let clock = &keys.router.clock;
        let now = Now { ms: clock.now_ms(), unix_us: keys.router.incarnation.0 + clock.now_us() };
        let gaps = std::mem::take(&mut *keys.overflows.lock()).into_iter().map(Input::Gap);
        let pause = keys.take_pause().map(Input::Pause);
        let wishes = keys.take_wishes().into_iter().map(|(key, wish)| Input::Want(key, wish));
        let outputs = self.table.write().handle(gaps.chain(wishes).chain(pause).chain(inputs), now);
        let mut frames: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for output in outputs {
            match output {
                Output::Send(to, message) => frames.entry(to).or_default().push(message),
                Output::Won(key) => keys.on_won(key),
                Output::Conflict(key) => {
                    keys.begin_release(&mut keys.state.lock(), key, ReleaseReason::Conflict)
                }
                Output::Certain => keys.end_doubt(),
                Output::Changed(key) => keys.state.lock().waiters.wake(key),
                Output::Violation => count(&keys.router.counters.violations, 1),
            }
        }
        keys.table_changed.notify_waiters();
        for (to, mut messages) in frames {
            if self.peers.get(&to).is_some_and(|peer| !peer.knows(Extension::KeyDoubts)) {
                messages.retain(|message| !message.is_about_doubt());
            }
            messages.chunks(FRAME_MESSAGES).for_each(|messages| self.send(to, messages));
        }
    }

    /// A frame that is not queued, or not delivered, ends in a gap or a new peer.
    fn send(&self, to: InstanceId, messages: &[KeyMessage]) {
        let (Some(peer), Ok(payload)) = (self.peers.get(&to), encode_body(&messages)) else { return };
        let ns = servers();
        let (to, targets) = (everyone(ns.path(), PayloadKind::Native), Targets::Instance(peer));
        let command =
            OutgoingRequest { op: Op::ServerEvent, names: [KEYS_EVENT].into(), to, targets, here: false };
        self.rpc.command(command, &payload);
    }
}

impl Actor for KeyActor {
    type Context = Context<Self>;
}

impl Handler<Wake> for KeyActor {
    type Result = ();

    fn handle(&mut self, _: Wake, ctx: &mut Self::Context) {
        let Some(keys) = self.keys.upgrade() else { return };
        let own = self.table.read().electorate().own.clone();
        if !self.is_ticking {
            if keys.is_enabled() {
                self.tick(ctx);
            }
        } else if !own.is_ready || own.role != keys.role() {
            self.survey(&keys);
        } else {
            self.apply(&keys, []);
        }
    }
}

impl Handler<Received> for KeyActor {
    type Result = ();

    fn handle(&mut self, Received(peer, payload): Received, ctx: &mut Self::Context) {
        let Some(keys) = self.keys.upgrade().filter(|_| self.is_ticking || payload.is_some()) else { return };
        if !self.is_ticking {
            self.tick(ctx);
        }
        let (from, replaced) = (instance_of(&peer), self.track(&peer));
        let mut inputs = Vec::new();
        if !self.table.read().electorate().is_responsive(from) {
            inputs.push(Input::Sighting(self.sighting(&self.peers[&from])));
        }
        inputs.extend(replaced);
        match payload.map(|payload| decode_body::<Vec<KeyMessage>>(&payload)) {
            Some(Ok(mut messages)) => {
                // A server of 0.11.0 shows only the keys that it still holds, and its snapshot has to do for a testimony.
                let doubt = self.table.read().doubt().filter(|_| !peer.knows(Extension::KeyDoubts));
                if let Some(doubt) = doubt.filter(|_| messages.contains(&KeyMessage::Synced)) {
                    messages.push(KeyMessage::Testimony(Testimony {
                        doubt,
                        watched_ms: 0,
                        was_paused: true,
                        claiming_ms: 0,
                    }));
                }
                inputs.extend(messages.into_iter().map(|it| Input::Message(from, it)));
            }
            // A snapshot would be just as unreadable.
            Some(Err(_)) => count(&keys.router.counters.violations, 1),
            None => inputs.push(Input::Gap(from)),
        }
        self.apply(&keys, inputs);
    }
}

impl Handler<Ping> for KeyActor {
    type Result = ();

    fn handle(&mut self, _: Ping, _: &mut Self::Context) {}
}

impl Handler<Stop> for KeyActor {
    type Result = ();

    fn handle(&mut self, _: Stop, ctx: &mut Self::Context) {
        ctx.stop();
    }
}
