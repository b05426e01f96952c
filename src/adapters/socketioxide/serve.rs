//! Serves broadcasts, requests and commands from other servers. A late message skips the sockets that connected or joined after it was
//! sent.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use smallvec::SmallVec;
use socketioxide_core::Sid;
use socketioxide_core::adapter::errors::SocketError;
use socketioxide_core::adapter::{BroadcastFlags, BroadcastOptions, Room, SocketEmitter};
use socketioxide_core::packet::Packet;

use super::RoomcastAdapter;
use super::acks::{StallTolerantAcks, respond_with_acks};
use super::batches::Run;
use super::selection::{everyone, is_listed, options, owned};
use crate::engine::presence::PresenceSource;
use crate::engine::presence::{PushedRoom, SnapshotSink};
use crate::engine::replay::Gates;
use crate::engine::room_names::RoomNames;
use crate::engine::{
    Adapter, CLOSE, Gate, OutgoingRequest, Reply, Request, Targets, everyone as everyone_in,
};
use crate::peers::link::Broadcast;
use crate::peers::peer::count;
use crate::quic::wire::events::{check_encoded, decode_value, is_envelope};
use crate::quic::wire::flags::SOCKET_ID;
use crate::quic::wire::{
    BroadcastHeader, EndStatus, FrameError, Op, PayloadKind, RoomRecord, SocketRecord, parts,
};

impl<E: SocketEmitter> Adapter for RoomcastAdapter<E> {
    fn deliver(
        &self,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        gate: Option<&mut Gate<'_>>,
    ) {
        _ = self.deliver_except(header, payload, late_us, gate, None);
    }

    fn deliver_run(
        &self,
        run: &[Broadcast<'_>],
        late_us: Option<u64>,
        gates: Option<&mut Gates<'_>>,
    ) -> bool {
        self.deliver_in_batches(Run { messages: run, late_us, gates }, |_, _| {})
    }

    fn recipients(&self, header: &BroadcastHeader<'_>) -> usize {
        let members = self.members.lock();
        if header.rooms.is_empty() {
            return members.known.len();
        }
        header.rooms.iter().filter_map(|room| members.rooms.get(*room)).sum()
    }

    #[cfg(feature = "status")]
    fn language(&self) -> Option<&'static str> {
        Some("Rust")
    }

    fn has_small_buffers(&self) -> bool {
        !self.backlogs.has_large_buffers()
    }

    fn clients(&self) -> usize {
        self.local.sockets(everyone()).len()
    }

    fn replay_by_session(&self) -> Vec<(u64, bool)> {
        let of = |sid: Sid| {
            let number = self.backlogs.get(sid)?.backlog.as_ref()?.registration.get()?.number;
            Some((number, self.session(sid).is_some()))
        };
        self.local.sockets(everyone()).into_iter().filter_map(of).collect()
    }

    #[cfg(feature = "status")]
    fn disconnecting(&self, most_age: std::time::Duration) -> usize {
        // A socket stays for a while if its handler has panicked.
        let age = |sid: Sid| Some(self.backlogs.get(sid)?.left_at.get()?.elapsed());
        let is_running =
            |sid: &Sid| self.is_disconnecting(*sid) && age(*sid).is_none_or(|age| age < most_age);
        self.local.sockets(everyone()).into_iter().filter(is_running).count()
    }

    fn request(&self, request: &Request<'_, '_>, reply: &Reply) {
        if !self.is_for_this_server(&request.header.to) {
            return;
        }
        if let Err(error) = self.serve(request, reply) {
            self.warn_of_unreadable(&error);
            reply.end_as(EndStatus::Failed);
        }
    }

    fn kind(&self) -> Option<PayloadKind> {
        Some(self.kind)
    }
}

impl<E: SocketEmitter> PresenceSource for RoomcastAdapter<E> {
    fn rooms(&self) -> Vec<Arc<str>> {
        self.members.lock().rooms.keys().cloned().collect()
    }

    fn list(&self, room: &str, snapshot: &SnapshotSink) {
        if !snapshot.only_size() {
            let members = self.members.lock();
            let mut opts = BroadcastOptions::default();
            opts.rooms.push(Cow::Owned(room.to_owned()));
            // `local` can also have sockets that joined with socketioxide's own `SocketRef`, whose leaves are not reported.
            let is_in = |sid: &Sid| members.sockets.get(sid).is_some_and(|rooms| rooms.contains_key(room));
            self.local
                .sockets(opts)
                .iter()
                .filter(|sid| is_in(sid))
                .for_each(|sid| snapshot.add(members.record(*sid)));
        }
    }

    fn size(&self, room: &str) -> u64 {
        self.members.lock().rooms.get(room).map_or(0, |members| *members as u64)
    }

    fn enable_resync(&self, event: &Arc<str>) {
        let sockets: Vec<_> = self.members.lock().known.values().filter_map(Weak::upgrade).collect();
        sockets.iter().for_each(|socket| socket.enable_resync(event));
    }

    fn push_presence(
        &self,
        room: &Arc<PushedRoom>,
        newcomers: Option<&[String]>,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
    ) {
        let packet = match self.packet(header, payload) {
            Ok(packet) => packet,
            Err(error) => return self.warn_of_unreadable(&error),
        };
        // Held until everything is sent, so that no socket receives a delta before its snapshot or after leaving.
        let mut members = self.members.lock();
        let sockets = members.push_recipients(room, newcomers, |sid| self.is_local(sid));
        if sockets.is_empty() {
            return;
        }
        let mut everyone = BroadcastOptions::default();
        everyone.rooms.push(owned(&room.room));
        // One broadcast encodes the event once. A temporary room holds the recipients or the other sockets, whichever are fewer.
        let mut others = self.local.sockets(everyone.clone());
        let sockets: HashSet<Sid> = sockets.into_iter().collect();
        others.retain(|sid| !sockets.contains(sid));
        let mut opts = everyone.clone();
        let (aside, selects) = if others.len() <= sockets.len() {
            (others, &mut opts.except)
        } else {
            opts.rooms.clear();
            (sockets.into_iter().collect(), &mut opts.rooms)
        };
        let temporary_room = self.join_temporary_room(&aside);
        selects.push(temporary_room.clone());
        let errors = self.local.broadcast(packet, opts).err().unwrap_or_default();
        aside.into_iter().for_each(|sid| self.leave_temporary_room(sid, &temporary_room, &members));
        drop(members);
        self.dropped(everyone, &errors);
    }
}

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// See [`Adapter::deliver`]. The sockets in the room `served` have the message already.
    pub(super) fn deliver_except(
        &self,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        gate: Option<&mut Gate<'_>>,
        served: Option<&Room>,
    ) -> Result<(), Vec<SocketError>> {
        if !self.is_for_this_server(header) || header.kind == PayloadKind::Native {
            return Ok(());
        }
        let selection = || -> Result<BroadcastOptions, FrameError> {
            let mut opts = options(header)?;
            opts.except.extend(served.cloned());
            Ok(opts)
        };
        match self.packet(header, payload).and_then(|packet| Ok((packet, selection()?))) {
            Ok((packet, opts)) => {
                let delivered = self.with_ids(opts, |opts| self.deliver_locally(packet, opts, late_us, gate));
                if let Err(errors) = &delivered
                    && let Ok(opts) = selection()
                {
                    self.with_ids(opts, |opts| self.dropped(opts, errors));
                }
                delivered
            }
            Err(error) => {
                self.warn_of_unreadable(&error);
                Ok(())
            }
        }
    }

    /// Whether a message is for this Socket.IO server. Another one with the same namespace may share the node.
    fn is_for_this_server(&self, header: &BroadcastHeader<'_>) -> bool {
        header.server.is_none_or(|server| server == self.server.as_str())
    }

    fn serve(&self, request: &Request<'_, '_>, reply: &Reply) -> Result<(), FrameError> {
        let header = request.header;
        let is_by_id =
            header.to.flags & SOCKET_ID != 0 && matches!(header.op, Op::Join | Op::Leave | Op::Disconnect);
        let opts = if is_by_id { only_socket(&header.to) } else { selected(&header.to)? };
        let Some(opts) = opts else { return Ok(()) };
        self.with_ids(opts, |opts| {
            self.with_present_before(request.late_us, 0, opts, |opts| {
                self.serve_selected(opts, request, reply)
            })
        })
    }

    /// Calls `action` for the selected sockets that were present before `late_us`, if it is set: see [`Request::late_us`]. Joins up to `grace_us` later still count.
    pub(super) fn with_present_before<T>(
        &self,
        late_us: Option<u64>,
        grace_us: u64,
        opts: BroadcastOptions,
        action: impl FnOnce(BroadcastOptions) -> T,
    ) -> T {
        let newer =
            late_us.map(|late_us| self.newer(&opts.rooms, late_us, late_us + grace_us)).unwrap_or_default();
        self.with_except(opts, &newer, action)
    }

    /// The sockets that connected after `connected_us`, or joined the first of these rooms after `joined_us`.
    pub(super) fn newer(&self, rooms: &[Room], connected_us: u64, joined_us: u64) -> Vec<Sid> {
        let members = self.members.lock();
        let mut newer = members.connected_since(connected_us);
        if !rooms.is_empty() && members.joined_us > joined_us {
            let mut opts = BroadcastOptions::default();
            opts.rooms = rooms.iter().cloned().collect();
            let names = RoomNames::new(rooms);
            let has_joined = |sid: &Sid| {
                members.has_joined_after(*sid, &names, joined_us) && !names.contains(sid.as_str())
            };
            newer.extend(self.local.sockets(opts).into_iter().filter(has_joined));
        }
        newer
    }

    fn serve_selected(
        &self,
        opts: BroadcastOptions,
        request: &Request<'_, '_>,
        reply: &Reply,
    ) -> Result<(), FrameError> {
        let (header, to) = (request.header, &request.header.to);
        let names = || -> Vec<Room> { header.names.iter().map(|name| owned(name)).collect() };
        match header.op {
            // Only for clients of the native API.
            Op::Deliver if to.kind == PayloadKind::Native => {}
            Op::Deliver => {
                let packet = self.packet(to, request.payload)?;
                let acks = self.enqueue_with_ack(packet, opts, header.timeout());
                respond_with_acks(StallTolerantAcks::new(acks, self.ctr.active()), reply.clone());
            }
            Op::Join => self.join_selected(opts, &names(), request.since_us),
            Op::Leave => self.leave_selected(opts, &names(), request.late_us),
            Op::Disconnect => {
                let close = request.header.names.contains(&CLOSE);
                let sids = if close { self.local.sockets(opts.clone()) } else { Vec::new() };
                self.disconnect_selected(opts);
                self.disconnect_elsewhere(&sids);
            }
            Op::Rooms => {
                let rooms =
                    self.local.rooms(opts).into_iter().filter(is_listed).map(Cow::into_owned).collect();
                reply.respond_with_list(parts::<String>(rooms));
            }
            Op::Sockets => reply.respond_with_list(parts(self.records(opts, to.kind))),
            Op::Count => reply.respond_with(&(self.connected(opts).len() as u64)),
            Op::RoomSizes => reply.respond_with_list(parts(self.room_sizes())),
            Op::ServerEvent | Op::WatchRooms | Op::WatchClients => {}
        }
        Ok(())
    }

    fn packet(&self, header: &BroadcastHeader<'_>, payload: &Bytes) -> Result<Packet, FrameError> {
        if header.kind != self.kind || is_envelope(header.kind, payload) {
            return Err(FrameError::Payload(
                "encoded by another Socket.IO parser: all servers must use the same one",
            ));
        }
        if check_encoded(header.kind, payload).is_err() {
            return Err(FrameError::Payload("the event has a reserved name"));
        }
        Ok(Packet::event(self.local.path().clone(), decode_value(header.kind, &header.attachments, payload)?))
    }

    fn warn_of_unreadable(&self, error: &FrameError) {
        let is_missed = !self.local.sockets(everyone()).is_empty();
        count(&self.ctr.engine.router.counters.client_drops, is_missed.into());
        if self.ctr.warnings.unreadable.is_due() {
            let (node, ns) = (&self.ctr.engine.router.id, &self.ns);
            tracing::warn!(%node, %ns, %error, "dropped a message of another server");
        }
    }

    /// Disconnects clients from this server's other namespaces, where their sockets have the same ids. The official client then closes
    /// its connection, which socketioxide itself cannot do.
    fn disconnect_elsewhere(&self, sids: &[Sid]) {
        let engine = &self.ctr.engine;
        let elsewhere = engine.adapters.all().into_iter().filter(|(ns, _)| **ns != *self.ns.path());
        for ((ns, _), sid) in elsewhere.flat_map(|other| sids.iter().map(move |sid| (other.clone(), sid))) {
            let to = BroadcastHeader { rooms: [sid.as_str()].into(), ..everyone_in(&ns, self.kind) };
            let targets = Targets::Servers(&[]);
            engine.rpc.command(
                OutgoingRequest { op: Op::Disconnect, names: SmallVec::new(), to, targets, here: true },
                &Bytes::new(),
            );
        }
    }

    fn records(&self, opts: BroadcastOptions, requester_kind: PayloadKind) -> Vec<SocketRecord> {
        let record = |sid: Sid| {
            let (id, server) = (sid.to_string(), Some(self.server.to_string()));
            if requester_kind != PayloadKind::Native {
                // Other Socket.IO servers use only the ids.
                return SocketRecord { id, server, rooms: Vec::new(), data: Vec::new() };
            }
            let rooms =
                self.local.socket_rooms(sid).into_iter().filter(is_listed).map(Cow::into_owned).collect();
            SocketRecord { rooms, ..self.members.lock().record(sid) }
        };
        self.connected(opts).into_iter().map(|socket| record(socket.id)).collect()
    }

    fn room_sizes(&self) -> Vec<RoomRecord> {
        let mut sizes: HashMap<Room, u64> = HashMap::new();
        for sid in self.connected(everyone()).into_iter().map(|socket| socket.id) {
            for room in self.local.socket_rooms(sid).into_iter().filter(is_listed) {
                *sizes.entry(room).or_default() += 1;
            }
        }
        sizes.into_iter().map(|(room, members)| RoomRecord { room: room.into_owned(), members }).collect()
    }
}

/// The selected sockets. `None` if the message is only for clients of the native API.
pub(super) fn selected(to: &BroadcastHeader<'_>) -> Result<Option<BroadcastOptions>, FrameError> {
    if to.kind != PayloadKind::Native {
        return options(to).map(Some);
    }
    let mut to = to.clone();
    // The native API selects or excludes a client by its numeric id, which is not a socket id.
    if to.socket.is_some_and(|socket| socket.parse::<Sid>().is_err()) {
        if to.rooms.is_empty() && to.flags & BroadcastFlags::Broadcast as u8 == 0 {
            return Ok(None);
        }
        to.socket = None;
    }
    let mut opts = options(&to)?;
    if opts.rooms.is_empty() && opts.sid.is_none() {
        // In the native API, no rooms means all clients, whatever the flags.
        opts.add_flag(BroadcastFlags::Broadcast);
    }
    Ok(Some(opts))
}

/// The socket that a command with the flag [`SOCKET_ID`] names. `None` if that is no id of this adapter.
fn only_socket(to: &BroadcastHeader<'_>) -> Option<BroadcastOptions> {
    Some(BroadcastOptions::new(to.rooms.first()?.parse().ok()?))
}
