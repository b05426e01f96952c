//! Encodes a kept message once for all replay clients that are up to date.
//!
//! Only socketioxide's broadcast can share a packet. It evaluates the selection again, so joins wait meanwhile, and it does not report whose
//! buffer was full, so only clients with short queues take part.
//!
//! In `just bench busy_rooms`, this raises the rate of a room with 900 replay clients by 60 %.

use socketioxide_core::Sid;
use socketioxide_core::adapter::errors::SocketError;
use socketioxide_core::adapter::{BroadcastOptions, SocketEmitter};
use socketioxide_core::packet::Packet;

use super::RoomcastAdapter;
use super::workarounds::overflow::payload_bytes;
use crate::engine::replay::{Gate, SessionId};

/// For fewer clients, the checks cost more than the encoding.
pub(super) const MIN_CLIENTS: usize = 4;
/// Excepting a socket from a broadcast costs about as much as this many individual deliveries.
pub(super) const EXCEPT_COST: usize = 3;

/// A selected socket, and its replay session.
pub(super) type Selected = (Sid, Option<SessionId>);

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Sends a live message to most of the selected sockets, and returns the others. Returns `None` if it has sent nothing.
    pub(super) fn deliver_shared(
        &self,
        gate: &mut Gate<'_>,
        opts: &BroadcastOptions,
        selected: &[Selected],
    ) -> Option<Vec<Selected>> {
        let pays =
            |others: usize| selected.len() >= MIN_CLIENTS && others * (1 + EXCEPT_COST) <= selected.len();
        if !pays(selected.iter().filter(|(_, session)| session.is_none()).count()) {
            return None;
        }
        let packet = Packet::event(self.local.path().clone(), gate.shared_form()?);
        let bytes = payload_bytes(&packet)?;
        let (mut ready, mut others) = (Vec::with_capacity(selected.len()), Vec::new());
        self.backlogs.with_recipients(|recipients| {
            for &(sid, session) in selected {
                match session.zip(recipients.get(&sid)) {
                    Some((id, it)) if it.may_share(bytes) && gate.may_share(id) => ready.push(sid),
                    _ => others.push((sid, session)),
                }
            }
        });
        if !pays(others.len()) {
            return None;
        }
        let sids = || ready.iter().copied();
        let excepted: Vec<_> = others.iter().map(|(sid, _)| *sid).collect();
        let (plan, queued) = self.with_except(opts.clone(), &excepted, |opts| {
            let members = self.members.lock();
            // A socket enters its namespace without this lock, but not without passing its middleware.
            if opts.rooms.is_empty() && !(members.sessions.has_middleware && members.connecting.is_empty()) {
                if !members.connecting.is_empty() {
                    self.reconcile_soon();
                }
                return None;
            }
            let is_unchanged = self.local.sockets(opts.clone()).into_iter().eq(sids());
            is_unchanged.then(|| (self.charge(sids(), bytes), self.local.broadcast(packet, opts)))
        })?;
        self.settle(plan, queued.is_err());
        self.count_single(ready.len());
        self.hold_if_full(gate, sids(), &queued.err().unwrap_or_default());
        Some(others)
    }

    /// After a shared message has found a full buffer, all its clients get it from the log, and drop a duplicate.
    pub(super) fn hold_if_full(
        &self,
        gate: &mut Gate<'_>,
        clients: impl Iterator<Item = Sid>,
        errors: &[SocketError],
    ) {
        if !errors.iter().any(|error| matches!(error, SocketError::InternalChannelFull)) {
            return;
        }
        for sid in clients {
            let session = self.members.lock().sessions.by_socket.get(&sid).map(|(id, _)| *id);
            session.into_iter().for_each(|id| gate.hold(id));
            self.backlogs.get(sid).inspect(|recipient| recipient.check_estimate());
        }
    }
}
