//! `RoomRegistry`: the actor that runs the periodic work for rooms. It flushes interest updates to the peers and detects silent peers.

use std::sync::Arc;
use std::time::Duration;

use actix::fut::wrap_future;
use actix::{Actor, ActorContext, AsyncContext, Context, Handler, Message};
use tokio::time::{Instant, sleep};

use super::budget::UpdateBudget;
use super::state::Rooms;
use crate::base::clock::Clock;
use crate::base::clock::active::LONG_STALL;
use crate::base::ids::NodeId;

/// The interval between two sweeps for silent peers.
const SWEEP_INTERVAL: Duration = Duration::from_millis(200);

/// The actor's interface to the router, which owns the peers.
pub(crate) trait RegistryHost: Send + Sync {
    fn node_id(&self) -> &NodeId;

    fn clock(&self) -> &Clock;

    fn rooms(&self) -> &Rooms;

    fn peer_count(&self) -> usize;

    /// Sends the late-join buffer to peers that have gone silent, and reports their lost messages.
    fn sweep_silent_peers(&self);

    /// Wakes all links, because they have interest updates to send.
    fn wake_links(&self);
}

pub(crate) struct RoomRegistry {
    host: Arc<dyn RegistryHost>,
    /// The total stall time of this process at the last sweep.
    stalled_for: Duration,
}

impl RoomRegistry {
    pub(crate) fn new(host: Arc<dyn RegistryHost>) -> Self {
        Self { host, stalled_for: Duration::ZERO }
    }

    fn sweep(&mut self, ctx: &mut Context<Self>) {
        let (host, clock) = (&self.host, self.host.clock());
        let stalled_for = clock.active.stalled_for();
        let stall = stalled_for - std::mem::replace(&mut self.stalled_for, stalled_for);
        // After a stall, the heartbeats that arrived meanwhile are still unread, so the peers only appear silent.
        if stall.is_zero() {
            host.sweep_silent_peers();
        } else if stall >= LONG_STALL {
            tracing::warn!(node = %host.node_id(), ms = stall.as_millis(),
                "this process stood still: its machine or container was paused or overloaded");
        }
        if host.rooms().routes.is_buffer_filling() {
            host.wake_links();
        }
        ctx.run_later(clock.until_tick(SWEEP_INTERVAL), Self::sweep);
    }
}

impl Actor for RoomRegistry {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.host.clock().active.watch(true);
        self.sweep(ctx);
        let host = Arc::clone(&self.host);
        // Ends with the actor.
        ctx.spawn(wrap_future(async move {
            let mut budget = UpdateBudget::default();
            loop {
                host.rooms().changed.notified().await;
                if host.rooms().flush() {
                    host.wake_links();
                    sleep(budget.spend(host.peer_count(), Instant::now())).await;
                }
            }
        }));
    }
}

impl Drop for RoomRegistry {
    fn drop(&mut self) {
        self.host.clock().active.watch(false);
    }
}

/// A liveness check for an actor.
pub(crate) struct Ping;

impl Message for Ping {
    type Result = ();
}

impl Handler<Ping> for RoomRegistry {
    type Result = ();

    fn handle(&mut self, _: Ping, _: &mut Self::Context) {}
}

/// Stops the actor.
pub(crate) struct Stop;

impl Message for Stop {
    type Result = ();
}

impl Handler<Stop> for RoomRegistry {
    type Result = ();

    fn handle(&mut self, _: Stop, ctx: &mut Self::Context) {
        ctx.stop();
    }
}
