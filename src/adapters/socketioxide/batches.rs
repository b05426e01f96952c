//! Queues consecutive broadcasts of another server to the same clients as one **batch**: one Engine.IO message, whose packets are joined
//! by the record separator. The writer of a tracked WebSocket splits it into frames again.
//!
//! A batch is complete when it is queued, and takes the place of its first message. So no packet to its client can overtake a part of it, not
//! even one that bypasses the adapter. Clients without such a writer, or with a long queue, get the same messages right afterwards, one by one.

use socketioxide_core::adapter::errors::SocketError;
use socketioxide_core::adapter::{BroadcastFlags, BroadcastOptions, Room, SocketEmitter};
use socketioxide_core::packet::Packet;
use socketioxide_core::{Sid, Value};

use super::RoomcastAdapter;
use super::backlog::Plan;
use super::members::RoomMembers;
use super::serve::options;
use super::shared::{EXCEPT_COST, MIN_CLIENTS};
use super::workarounds::overflow::payload_bytes;
use crate::engine::Adapter;
use crate::engine::backlog::fill::SEPARATOR;
use crate::peers::link::Broadcast;
use crate::peers::peer::count;
use crate::quic::wire::events::{check_encoded, is_envelope};
use crate::quic::wire::{BroadcastHeader, PayloadKind};
use crate::rooms::late_join::JOIN_GRACE_US;

/// The most bytes of the packets in a batch. The writer splits only frames below 64 KiB.
const MAX_BYTES: usize = 32 << 10;

/// A batch that has been queued.
struct Queued {
    messages: usize,
    clients: Vec<Sid>,
    /// A temporary room with `clients`, unless the messages' own rooms select exactly these.
    room: Option<Room>,
    /// Whether the messages are for further clients.
    has_others: bool,
    plan: Plan,
    errors: Vec<SocketError>,
}

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// See [`Adapter::deliver_run`].
    pub(super) fn deliver_in_batches(&self, mut run: &[Broadcast<'_>], late_us: Option<u64>) {
        let may_batch = matches!(run, [(first, _), _, ..] if self.may_batch(first));
        while let Some((header, payload)) = run.first() {
            let joinable = if may_batch { self.joinable(run) } else { &[] };
            let delivered = self.deliver_batch(joinable, late_us).unwrap_or_else(|| {
                self.deliver(header, payload, late_us, None);
                1
            });
            run = &run[delivered..];
        }
    }

    fn may_batch(&self, header: &BroadcastHeader<'_>) -> bool {
        self.kind == PayloadKind::SocketIoText
            && !header.ns.as_bytes().contains(&SEPARATOR)
            // socketioxide's own `SocketRef` changes rooms without the lock that `queue_batch` relies on.
            && self.ctr.warnings.bypassed.get().is_none()
            && self.recipients(header) >= MIN_CLIENTS
    }

    /// The first messages of a run that fit into one batch: valid text events, for rooms or for the namespace.
    fn joinable<'r, 'a>(&self, run: &'r [Broadcast<'a>]) -> &'r [Broadcast<'a>] {
        let mut bytes = 0;
        let fits = |(header, payload): &&Broadcast<'_>| {
            bytes += "42,".len() + header.ns.len() + payload.len();
            bytes <= MAX_BYTES
                && header.kind == self.kind
                && header.attachments.is_empty()
                && header.server.is_none()
                && (is_broadcast(header) || !header.rooms.is_empty())
                && header.socket.is_none_or(|sid| sid.parse::<Sid>().is_ok())
                && memchr::memchr(SEPARATOR, payload).is_none()
                && check_encoded(self.kind, payload).is_ok()
                && !is_envelope(self.kind, payload)
        };
        &run[..run.iter().take_while(fits).count()]
    }

    /// Delivers the first messages of `run` to all their clients, and returns their number. `None` if a batch does not pay.
    fn deliver_batch(&self, run: &[Broadcast<'_>], late_us: Option<u64>) -> Option<usize> {
        let [(first, _), _, ..] = run else { return None };
        let Queued { messages, clients, room, has_others, plan, errors } = self
            .with_ids(options(first).ok()?, |opts| {
                self.with_present_before(late_us, JOIN_GRACE_US, opts, |opts| self.queue_batch(run, opts))
            })?;
        self.settle(plan, !errors.is_empty());
        let queued = (clients.len() - errors.len().min(clients.len())) * messages;
        count(&self.ctr.engine.router.counters.client_deliveries[0], queued as u64);
        for (header, payload) in &run[..messages] {
            if !errors.is_empty() {
                self.with_ids(options(header).unwrap_or_default(), |opts| self.dropped(opts, &errors));
            }
            if has_others {
                self.deliver_except(header, payload, late_us, None, room.as_ref());
            }
        }
        if let Some(room) = room {
            let members = self.members.lock();
            clients.into_iter().for_each(|sid| self.leave_temporary_room(sid, &room, &members));
        }
        Some(messages)
    }

    /// Queues one batch for those of the selected sockets that take it.
    fn queue_batch(&self, run: &[Broadcast<'_>], mut opts: BroadcastOptions) -> Option<Queued> {
        // Joins and leaves wait, so the batch reaches exactly the sockets that were examined, and none after its leave.
        let members = self.members.lock();
        let (mut clients, first) = (self.local.sockets(opts.clone()), &run.first()?.0);
        let selected = clients.len();
        let messages =
            run.iter().take_while(|(next, _)| self.excepts_the_same(first, next, &members)).count();
        self.backlogs.retain_batch_takers(&mut clients);
        let has_others = clients.len() < selected;
        // A socket enters its namespace without the lock.
        let needs_room = has_others || opts.rooms.is_empty();
        if messages <= if needs_room { EXCEPT_COST } else { 1 } || clients.len() < selected.div_ceil(2).max(1)
        {
            return None;
        }
        let packet = self.joined(&run[..messages])?;
        let plan = self.charge(clients.iter().copied(), payload_bytes(&packet)?);
        let room = needs_room.then(|| self.join_temporary_room(&clients));
        if let Some(room) = &room {
            opts = BroadcastOptions::default();
            opts.rooms.push(room.clone());
        }
        let errors = self.local.broadcast(packet, opts).err().unwrap_or_default();
        Some(Queued { messages, clients, room, has_others, plan, errors })
    }

    /// Whether two messages except the same local sockets. The sender of `socket.to(room)` is on another server, and a recovery offset is
    /// an excepted room without members, so neither makes a difference.
    fn excepts_the_same<'a>(
        &self,
        a: &BroadcastHeader<'a>,
        b: &BroadcastHeader<'a>,
        members: &RoomMembers,
    ) -> bool {
        let is_here = |name: &&str| {
            members.rooms.contains_key(*name) || name.parse().is_ok_and(|sid| self.is_local(sid))
        };
        let [sender_a, sender_b] = [a, b].map(|header| header.socket.filter(|_| is_broadcast(header)));
        sender_a.filter(is_here) == sender_b.filter(is_here)
            && a.except.iter().copied().filter(is_here).eq(b.except.iter().copied().filter(is_here))
    }

    /// The event whose encoding is that of these messages, with separators. `None` if one of them is not UTF-8.
    fn joined(&self, batch: &[Broadcast<'_>]) -> Option<Packet> {
        let path = self.local.path();
        // socketioxide writes the prefix of the first packet.
        let mut between = vec![SEPARATOR, b'4', b'2'];
        if **path != *"/" {
            between.extend(
                if path.starts_with('/') { "" } else { "/" }.bytes().chain(path.bytes()).chain(*b","),
            );
        }
        let payloads: Vec<&[u8]> = batch.iter().map(|(_, payload)| &payload[..]).collect();
        let text = String::from_utf8(payloads.join(&between[..])).ok()?;
        Some(Packet::event(path.clone(), Value::Str(text.into(), None)))
    }
}

fn is_broadcast(header: &BroadcastHeader<'_>) -> bool {
    header.flags & BroadcastFlags::Broadcast as u8 != 0
}
