//! Drives the [sweep](crate::gossip::table::sweep) of a new server, and of an emitter that has no server.

use std::time::Duration;

use actix::{AsyncContext, Context};

use super::{Membership, Stage};
use crate::gossip::readiness::Readiness;
use crate::gossip::table::Input;
use crate::gossip::table::dialer::WAVE_MS;
use crate::gossip::table::sweep::BRIEF_TRY_MS;
use crate::quic::dial_pacing::SendBuffer;

#[derive(Default)]
pub(super) struct Sweep {
    is_scheduled: bool,
    /// The total length of this process's stalls at the last check.
    stalled_for: Duration,
}

impl Membership {
    pub(super) fn is_sweeping(&self) -> bool {
        let is_needed = if self.deps.identity.is_emitter {
            self.needs_seeds()
        } else {
            *self.deps.readiness.borrow() != Readiness::Ready
        };
        is_needed && self.stage() == Stage::Running
    }

    /// Schedules the next wave of dials, unless the sweep has nothing left to do before the next tick.
    pub(super) fn schedule_sweep(&mut self, ctx: &mut Context<Self>) {
        if self.sweep.is_scheduled || !self.is_sweeping() {
            return;
        }
        let discovery = &self.deps.discovery;
        if !discovery.is_swept()
            || discovery.awaits_first_lookup()
            || self.servers.has_undialled(&self.seed_addresses(), self.deps.identity.advertise)
        {
            self.sweep.is_scheduled = true;
            ctx.run_later(Duration::from_millis(WAVE_MS), Self::next_wave);
        }
    }

    /// Whether a server with a link may become ready as far as its seeds are concerned.
    pub(super) fn has_tried_seeds(&self, now_ms: u64) -> bool {
        let discovery = &self.deps.discovery;
        let own = self.deps.identity.advertise;
        let awaits_lookups = now_ms < BRIEF_TRY_MS || !self.servers.has_met_established();
        !(awaits_lookups && discovery.awaits_first_lookup())
            && self.servers.has_tried(&self.seed_addresses(), own, self.servers.try_ms(), now_ms)
    }

    /// Lets the start of the application go on once each seed address has had a brief try. Call it after publishing the readiness, because
    /// the start then waits for that.
    pub(super) fn publish_sweep(&self, now_ms: u64) {
        let discovery = &self.deps.discovery;
        let own = self.deps.identity.advertise;
        let has_tried = || {
            // Further lookups may show the servers that a capped answer has omitted.
            let may_find_more = self.peers.is_alone() && discovery.doubts_answers();
            !discovery.is_resolving()
                && !may_find_more
                && self.servers.has_tried(&self.seed_addresses(), own, BRIEF_TRY_MS, now_ms)
        };
        if !discovery.is_swept() && (!self.is_sweeping() || has_tried()) {
            discovery.set_swept();
        }
    }

    /// Tells the table if this process has stalled. Call it before anything judges a dial.
    pub(super) fn notice_stall(&mut self, ctx: &mut Context<Self>) {
        if !self.is_sweeping() {
            return;
        }
        let stalled_for = self.router().clock.active.stalled_for();
        if std::mem::replace(&mut self.sweep.stalled_for, stalled_for) < stalled_for {
            self.apply(Input::Stalled, ctx);
        }
    }

    fn next_wave(&mut self, ctx: &mut Context<Self>) {
        self.dial(ctx);
        let seeds = self.seed_addresses();
        if self.is_sweeping() && self.servers.has_undialled(&seeds, self.deps.identity.advertise) {
            let free_packets = self.deps.send_buffer.as_ref().map_or(usize::MAX, SendBuffer::free_packets);
            self.apply(Input::Sweep { seeds, free_packets }, ctx);
        }
        self.check_ready(ctx);
        self.sweep.is_scheduled = false;
        self.schedule_sweep(ctx);
    }
}
