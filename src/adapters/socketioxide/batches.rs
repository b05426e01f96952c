//! Queues consecutive broadcasts to the same clients as one **batch**: one Engine.IO message, whose packets are joined by the record
//! separator. The writer of a tracked WebSocket splits it into frames again. The broadcasts come from a link, or from a
//! [group](super::group) of local emits.
//!
//! A batch is complete when it is queued, and takes the place of its first message. So no packet to its client can overtake a part of it, not
//! even one that bypasses the adapter. Clients without such a writer, or with a long queue, get the same messages right afterwards, one by one.
//! So do the clients with replay or those without, whichever are fewer.

use bytes::Bytes;
use socketioxide_core::adapter::errors::SocketError;
use socketioxide_core::adapter::{BroadcastFlags, BroadcastOptions, Room, SocketEmitter};
use socketioxide_core::packet::Packet;
use socketioxide_core::{Sid, Value};

use super::RoomcastAdapter;
use super::backlog::Plan;
use super::members::RoomMembers;
use super::selection::options;
use super::shared::{EXCEPT_COST, MIN_CLIENTS};
use super::workarounds::overflow::payload_bytes;
use crate::base::hash::HashSet;
use crate::engine::backlog::fill::SEPARATOR;
use crate::engine::replay::Gates;
use crate::engine::{Adapter, Gate};
use crate::peers::link::Broadcast;
use crate::peers::peer::count;
use crate::quic::wire::events::{check_encoded, is_envelope};
use crate::quic::wire::{BroadcastHeader, PayloadKind};
use crate::rooms::late_join::JOIN_GRACE_US;

/// The most bytes of the packets in a batch. The writer splits only frames below 64 KiB.
pub(super) const MAX_BYTES: usize = 60 << 10;

/// Consecutive broadcasts to the same rooms.
pub(super) struct Run<'r, 'a, 'g> {
    pub(super) messages: &'r [Broadcast<'a>],
    /// See [`Adapter::deliver`].
    pub(super) late_us: Option<u64>,
    pub(super) gates: Option<&'r mut Gates<'g>>,
}

/// A batch that has been queued.
#[derive(Default)]
struct Queued {
    clients: Vec<Sid>,
    /// A temporary room with `clients`, unless the messages' own rooms select exactly these.
    room: Option<Room>,
    /// Whether the messages are for further clients.
    has_others: bool,
    /// Whether the clients have replay.
    has_offsets: bool,
    deliveries: usize,
    plans: Vec<Plan>,
    errors: Vec<SocketError>,
}

impl Run<'_, '_, '_> {
    fn gate(&mut self, index: usize) -> Option<Gate<'_>> {
        self.gates.as_mut()?.open(index)
    }
}

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Delivers a run. `failed` gets the index of each message that some clients have missed. Returns whether it has sent a batch.
    pub(super) fn deliver_in_batches(
        &self,
        mut run: Run<'_, '_, '_>,
        mut failed: impl FnMut(usize, &[SocketError]),
    ) -> bool {
        run.gates = run.gates.filter(|_| self.ctr.has_replay);
        let (messages, late_us, mut at) = (run.messages, run.late_us, 0);
        let mut may_batch = matches!(messages, [(first, _), _, ..] if self.may_batch(first, MIN_CLIENTS));
        let mut has_batch = false;
        while at < messages.len() {
            let batch = at..at + if may_batch { self.joinable(&messages[at..]) } else { 0 };
            let mut queued = None;
            if batch.len() > 1 {
                queued = self.queue_batch(&mut run, at, batch.len());
                may_batch = queued.is_some() || batch.len() <= EXCEPT_COST;
                has_batch |= queued.is_some();
            }
            let batch = at..batch.end.max(at + 1);
            let Queued { clients, room, has_others, errors, .. } =
                queued.unwrap_or_else(|| Queued { has_others: true, ..Queued::default() });
            at = batch.end;
            for (index, (header, payload)) in batch.clone().zip(&messages[batch]) {
                if !errors.is_empty() {
                    self.with_ids(options(header).unwrap_or_default(), |opts| self.dropped(opts, &errors));
                    failed(index, &errors);
                }
                if has_others
                    && let Err(errors) =
                        self.deliver_except(header, payload, late_us, run.gate(index).as_mut(), room.as_ref())
                {
                    failed(index, &errors);
                }
            }
            if let Some(room) = room {
                let members = self.members.lock();
                clients.into_iter().for_each(|sid| self.leave_temporary_room(sid, &room, &members));
            }
        }
        has_batch
    }

    /// Whether this namespace has batches, and the message has this many local recipients.
    pub(super) fn may_batch(&self, header: &BroadcastHeader<'_>, recipients: usize) -> bool {
        self.kind == PayloadKind::SocketIoText
            && !header.ns.as_bytes().contains(&SEPARATOR)
            // socketioxide's own `SocketRef` changes rooms without the lock that `queue_batch` relies on.
            && self.ctr.warnings.bypassed.get().is_none()
            && self.recipients(header) >= recipients
    }

    /// Whether a message is a valid text event, for rooms or for the namespace.
    pub(super) fn is_joinable(&self, header: &BroadcastHeader<'_>, payload: &[u8]) -> bool {
        header.kind == self.kind
            && header.attachments.is_empty()
            && header.server.is_none()
            && (is_broadcast(header) || !header.rooms.is_empty())
            && header.socket.is_none_or(|sid| sid.parse::<Sid>().is_ok())
            && memchr::memchr(SEPARATOR, payload).is_none()
            && check_encoded(self.kind, payload).is_ok()
            && !is_envelope(self.kind, payload)
    }

    /// How many of the first messages fit into one batch.
    fn joinable(&self, messages: &[Broadcast<'_>]) -> usize {
        let (members, mut bytes) = (self.members.lock(), 0);
        let overhead = "42,".len() + self.ns.path().len() + self.ctr.engine.replay.offset_bytes();
        let fits = |(header, payload): &&Broadcast<'_>| {
            bytes += overhead + payload.len();
            bytes <= MAX_BYTES
                && self.is_joinable(header, payload)
                && self.excepts_the_same(&messages[0].0, header, &members)
        };
        messages.iter().take_while(fits).count()
    }

    /// Queues `len` messages from `at` on, for those of the selected sockets that take a batch. `None` if that does not pay.
    fn queue_batch(&self, run: &mut Run<'_, '_, '_>, at: usize, len: usize) -> Option<Queued> {
        let mut opts = options(&run.messages[at].0).ok()?;
        // Each message can have another sender.
        opts.sid = None;
        let mut queued = self.with_ids(opts, |opts| self.queue_for(opts, run, at, len))?;
        let has_failed = !queued.errors.is_empty();
        queued.plans.drain(..).for_each(|plan| self.settle(plan, has_failed));
        let deliveries = queued.deliveries.saturating_sub(queued.errors.len() * len);
        count(&self.ctr.engine.router.counters.client_deliveries[0], deliveries as u64);
        if queued.has_offsets
            && let Some(mut gate) = run.gate(at)
        {
            self.hold_if_full(&mut gate, queued.clients.iter().copied(), &std::mem::take(&mut queued.errors));
        }
        Some(queued)
    }

    fn queue_for(
        &self,
        mut opts: BroadcastOptions,
        run: &mut Run<'_, '_, '_>,
        at: usize,
        len: usize,
    ) -> Option<Queued> {
        let batch = &run.messages[at..at + len];
        let newer = run.late_us.map(|late_us| self.newer(&opts.rooms, late_us, late_us + JOIN_GRACE_US));
        let newer: HashSet<Sid> = newer.into_iter().flatten().collect();
        // Joins and leaves wait, so the batch reaches exactly the sockets that were examined, and none after its leave.
        let members = self.members.lock();
        if !batch.iter().all(|(header, _)| self.excepts_the_same(&batch[0].0, header, &members)) {
            return None;
        }
        let mut clients = self.local.sockets(opts.clone());
        let selected = clients.len();
        clients.retain(|sid| !newer.contains(sid));
        self.backlogs.retain_batch_takers(&mut clients);
        let has_offsets = match run.gate(at) {
            Some(mut gate) => self.retain_one_form(&mut clients, &mut gate, &members),
            None => false,
        };
        let has_others = clients.len() < selected;
        // A socket enters its namespace without the lock.
        let needs_room = has_others || opts.rooms.is_empty();
        if (needs_room && len <= EXCEPT_COST) || clients.len() < selected.div_ceil(2).max(1) {
            return None;
        }
        let event = |(index, (header, payload)): (usize, &Broadcast<'_>)| {
            let payload = if has_offsets { run.gate(index)?.shared_payload()? } else { payload.clone() };
            let sender = header.socket.filter(|_| is_broadcast(header));
            Some((sender.and_then(|sid| sid.parse().ok()), payload))
        };
        let events: Vec<(Option<Sid>, Bytes)> = (at..).zip(batch).map(event).collect::<Option<_>>()?;
        let packet = self.joined(events.iter())?;

        let mut queued = Queued { has_others, has_offsets, ..Queued::default() };
        let mut queue = |packet: Packet, sids: &[Sid], messages: usize, opts| {
            queued.plans.push(self.charge(sids.iter().copied(), payload_bytes(&packet).unwrap_or_default()));
            queued.errors.extend(self.local.broadcast(packet, opts).err().into_iter().flatten());
            queued.deliveries += sids.len() * messages;
        };
        let room = needs_room.then(|| self.join_temporary_room(&clients));
        if let Some(room) = &room {
            opts = BroadcastOptions::default();
            opts.rooms.push(room.clone());
        }
        // The sender of `socket.to(room)` gets a batch without its own messages.
        let all_senders: HashSet<Sid> = events.iter().filter_map(|(sender, _)| *sender).collect();
        let (senders, listeners): (Vec<Sid>, Vec<Sid>) =
            clients.iter().partition(|sid| all_senders.contains(*sid));
        let aside = self.join_temporary_room(&senders);
        opts.except.push(aside.clone());
        queue(packet, &listeners, len, opts);
        for sid in senders {
            self.leave_temporary_room(sid, &aside, &members);
            let foreign = events.iter().filter(|(sender, _)| *sender != Some(sid));
            if let Some(packet) = self.joined(foreign.clone()) {
                queue(packet, &[sid], foreign.count(), BroadcastOptions::new(sid));
            }
        }
        Some(Queued { clients, room, ..queued })
    }

    /// Keeps the clients with replay that are up to date, and returns true. If most have no replay, keeps those.
    fn retain_one_form(&self, clients: &mut Vec<Sid>, gate: &mut Gate<'_>, members: &RoomMembers) -> bool {
        let session = |sid: &Sid| members.sessions.by_socket.get(sid).map(|(id, _)| *id);
        let has_offsets = 2 * clients.iter().filter_map(session).count() > clients.len();
        self.backlogs.with_recipients(|recipients| {
            clients.retain(|sid| match session(sid) {
                Some(id) => {
                    has_offsets
                        && recipients.get(sid).is_some_and(|it| it.may_share(MAX_BYTES))
                        && gate.may_share_from_here(id)
                }
                // The session of a socket that is not known yet may be about to open.
                None => !has_offsets && members.known.contains_key(sid),
            });
        });
        has_offsets
    }

    /// Whether two messages except the same local sockets, apart from their senders. A recovery offset is an excepted room without members.
    fn excepts_the_same(
        &self,
        a: &BroadcastHeader<'_>,
        b: &BroadcastHeader<'_>,
        members: &RoomMembers,
    ) -> bool {
        let is_here = |name: &&str| {
            members.rooms.contains_key(*name) || name.parse().is_ok_and(|sid| self.is_local(sid))
        };
        a.except.iter().copied().filter(is_here).eq(b.except.iter().copied().filter(is_here))
    }

    /// The event whose encoding is that of these events, with separators. `None` if there are none, or if one is not UTF-8.
    fn joined<'e>(&self, events: impl Iterator<Item = &'e (Option<Sid>, Bytes)>) -> Option<Packet> {
        let path = self.local.path();
        // socketioxide writes the prefix of the first packet.
        let mut between = vec![SEPARATOR, b'4', b'2'];
        if **path != *"/" {
            between.extend(
                if path.starts_with('/') { "" } else { "/" }.bytes().chain(path.bytes()).chain(*b","),
            );
        }
        let payloads: Vec<&[u8]> = events.map(|(_, payload)| &payload[..]).collect();
        let text = String::from_utf8(payloads.join(&between[..])).ok().filter(|text| !text.is_empty())?;
        Some(Packet::event(path.clone(), Value::Str(text.into(), None)))
    }
}

fn is_broadcast(header: &BroadcastHeader<'_>) -> bool {
    header.flags & BroadcastFlags::Broadcast as u8 != 0
}
