//! The engine's [`LinkHost`] implementation: dispatches received frames and link events. It runs on link tasks, so it never blocks.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::sync::mpsc;

use super::{Engine, Gate};
use crate::base::clock::Clock;
use crate::base::domain::ReplicationMode;
use crate::base::event::Event;
use crate::base::ids::{PeerSlot, Seq};
use crate::engine::router::Pushes;
use crate::peers::config::LinkConfig;
use crate::peers::link::{Broadcast, CpuLoad, Delivered, LinkHost};
use crate::peers::outbox::Gap;
use crate::peers::peer::{Peer, count};
use crate::quic::wire::flags::VOLATILE;
use crate::quic::wire::load::LoadReport;
use crate::quic::wire::{BroadcastHeader, Header, RoomsPart};
use crate::rooms::local::Update;
use crate::rooms::state::Rooms;

/// The state that all links share.
#[derive(Default)]
pub(crate) struct Links {
    config: LinkConfig,
    /// Receives gossip messages, with the sender's address. Set before the first link.
    pub(crate) gossip: OnceLock<mpsc::Sender<(SocketAddr, Bytes)>>,
    /// Receives survey messages, with the peer whose link they arrived on.
    pub(crate) surveys: OnceLock<mpsc::Sender<(Arc<Peer>, Bytes)>>,
    /// The CPU load of this server. Set before the first link.
    pub(crate) load: OnceLock<CpuLoad>,
    /// Set by a binding: see [`LinkHost::congestion`].
    pub(crate) congestion: OnceLock<Box<dyn Fn() -> Option<u64> + Send + Sync>>,
    pub(super) is_leaving: AtomicBool,
}

impl Links {
    pub(super) fn new(config: LinkConfig) -> Self {
        Self { config, ..Self::default() }
    }
}

impl LinkHost for Engine {
    fn clock(&self) -> &Clock {
        &self.router.clock
    }

    fn rooms(&self) -> &Rooms {
        &self.router.rooms
    }

    fn config(&self) -> &LinkConfig {
        &self.links.config
    }

    fn is_leaving(&self) -> bool {
        self.links.is_leaving.load(Ordering::Acquire)
    }

    #[cfg(feature = "events")]
    fn is_idle(&self) -> bool {
        self.replay.is_idle()
    }

    fn replication_mode(&self) -> ReplicationMode {
        self.router.replication_mode()
    }

    fn load_report(&self) -> Option<LoadReport> {
        self.rebalancing.get()?.report()
    }

    fn load(&self) -> Option<&CpuLoad> {
        self.links.load.get()
    }

    fn deliver(&self, from: &Arc<Peer>, header: &Header<'_>, payload: Bytes, late_us: Option<u64>) -> bool {
        match header {
            Header::Broadcast(header) => {
                let deliver = |payload: &Bytes, gate: Option<&mut Gate<'_>>| {
                    if from.slot == PeerSlot::EMITTER {
                        self.router.taps.copy(Some(&from.id), header, payload);
                    }
                    self.broadcast(&from.id, header, payload, late_us, gate)
                };
                #[cfg(feature = "events")]
                return self.replay.receive(from, header, &payload, late_us, deliver);
                #[cfg(not(feature = "events"))]
                return deliver(&payload, None);
            }
            Header::Request(header) => self.rpc.receive(Some(from), header, &payload, late_us),
            Header::Barrier { until_us } => {
                self.rpc.send_header(Some(from), &Header::BarrierAck { until_us: *until_us })
            }
            Header::Members => self.directory.receive(from, &payload, self.router.retention.as_ref()),
            _ => self.rpc.on_message(Some(from), header, &payload),
        }
        false
    }

    fn takes_run_with(&self, header: &BroadcastHeader<'_>) -> bool {
        // A traced message has its own span.
        self.backlogs.has_websockets() && header.flags & VOLATILE == 0 && header.trace.is_none()
    }

    fn deliver_run(&self, from: &Arc<Peer>, run: &mut [Broadcast<'_>], late_us: Option<u64>) -> Delivered {
        let mut gates = None;
        #[cfg(feature = "events")]
        if self.replay.is_enabled() {
            gates = (from.slot != PeerSlot::EMITTER).then(|| self.replay.receive_run(run, late_us)).flatten();
            if gates.is_none() {
                let deliver = |(header, payload): &&Broadcast<'_>| {
                    self.deliver(from, &Header::Broadcast(header.clone()), payload.clone(), late_us)
                };
                return Delivered { is_limited: run.iter().filter(deliver).count() > 0, is_batch: false };
            }
        } else {
            run.iter_mut().for_each(|(header, payload)| super::replay::remove_trailer(header, payload));
        }
        if from.slot == PeerSlot::EMITTER {
            run.iter().for_each(|(header, payload)| self.router.taps.copy(Some(&from.id), header, payload));
        }
        let Some((first, _)) = run.first() else { return Delivered::default() };
        let (adapters, counters) = (self.adapters.of(first.ns), &self.router.counters);
        let batched =
            adapters.iter().filter(|adapter| adapter.deliver_run(run, late_us, gates.as_mut())).count();
        count(
            if adapters.is_empty() { &counters.no_namespace } else { &counters.delivered },
            run.len() as u64,
        );
        let is_limited = adapters.iter().any(|adapter| adapter.has_small_buffers());
        Delivered { is_limited, is_batch: batched > 0 }
    }

    fn is_application_event(&self, id: u64) -> bool {
        self.rpc.is_application_event(id)
    }

    fn congestion(&self) -> Option<u64> {
        self.links.congestion.get().and_then(|queue| queue()).or_else(|| self.rpc.server_events.congestion())
    }

    fn gossip(&self, from: &Peer, message: Bytes) {
        // Responses go to the link's remote address: several servers may advertise the same one, for example before they have a network.
        let addr = from.link().map_or(from.advertise(), |link| link.remote());
        let taken = self.links.gossip.get().is_some_and(|gossip| gossip.try_send((addr, message)).is_ok());
        if !taken {
            count(&self.router.counters.gossip_drops, 1);
        }
    }

    fn survey(&self, from: &Arc<Peer>, message: Bytes) {
        if self
            .links
            .surveys
            .get()
            .is_none_or(|surveys| surveys.try_send((Arc::clone(from), message)).is_err())
        {
            count(&self.router.counters.survey_drops, 1);
        }
    }

    fn interest(&self, from: &Peer, part: RoomsPart, rooms: Update) {
        let (router, limit) = (&self.router, self.router.config.max_rooms_per_peer);
        let (complete, has_too_many) =
            router.rooms.routes.interest(from.slot, part, rooms, &Pushes::new(router));
        router.caught_up(from.slot, complete);
        if has_too_many {
            tracing::warn!(node = %router.id, peer = %from.id, limit,
                "a server has more rooms than max_rooms_per_peer: it gets every broadcast, unless you raise ROOMCAST_MAX_ROOMS_PER_PEER");
        }
    }

    fn acknowledged(&self, by: &Arc<Peer>, seq: Seq) {
        if let Some(retention) = &self.router.retention {
            retention.acknowledged(&self.router, by, seq);
        }
        self.router.flush.wake();
    }

    fn synced(&self, peer: &Peer) {
        self.router.event(Event::LinkSynced { peer: peer.id.clone() });
    }

    fn lost(&self, peer: &Arc<Peer>, gap: &Gap, outgoing: bool) {
        if !outgoing && gap.frames > 0 {
            self.losses.report();
        }
        self.router.lost(peer, gap, (!outgoing).then(|| self.clients()));
        // Lost frames to the peer may have included requests. Lost frames from it may have included responses to any request sent so far.
        let until = if outgoing { Seq(gap.numbers.end.saturating_sub(1)) } else { peer.reached() };
        self.rpc.lose_responses(peer, until);
        #[cfg(feature = "events")]
        if outgoing {
            self.replay.on_copies_lost(peer);
        } else if gap.frames > 0 {
            self.replay.on_gap(peer);
            if peer.slot == PeerSlot::EMITTER {
                self.replay.relay_gap(peer);
            }
        }
        if !outgoing {
            let _ = self.rpc.serving.cancel_all(peer);
            self.keys.on_gap(peer);
        }
    }

    #[cfg_attr(
        not(feature = "events"),
        expect(unused_variables, reason = "only replay can restore the order")
    )]
    fn unordered(&self, peer: &Peer) {
        #[cfg(feature = "events")]
        self.replay.on_unordered(peer);
    }

    #[cfg_attr(not(feature = "events"), expect(unused_variables, reason = "only replay compares stamps"))]
    fn jumped(&self, peer: &Peer) {
        #[cfg(feature = "events")]
        self.replay.on_clock_jump(peer);
    }

    fn members(&self, to: &Peer, seen: &mut u64) -> Option<Bytes> {
        self.directory.frame(to, seen, self.router.clock.now_ms())
    }
}
