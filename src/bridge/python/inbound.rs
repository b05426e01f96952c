//! Selects the local recipients of broadcasts, and executes requests and commands. Nothing here waits for the binding.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use serde_json::Value;
use socketioxide_core::adapter::BroadcastFlags;

use super::answers::short_id;
use super::replay::send_held;
use super::rooms::{Room, is_meant, typed_rooms};
use super::writer::Write;
use super::{Client, Clients};
use crate::base::hash::HashSet;
use crate::base::ids::NodeId;
use crate::bridge::messages::{Ack, Message};
use crate::engine::clients::Filter;
use crate::engine::replay::Overflow;
use crate::engine::room_names::RoomNames;
use crate::engine::stats::counters::Warning;
use crate::engine::{Adapter, CLOSE, Gate, Incomplete, Reply, Request};
use crate::peers::peer::count;
use crate::quic::wire::events::{check_encoded, is_envelope};
use crate::quic::wire::flags::{SOCKET_ID, VOLATILE};
use crate::quic::wire::{BroadcastHeader, EndStatus, Op, PayloadKind, SocketRecord, parts};
use crate::rooms::late_join::JOIN_GRACE_US;

/// The name with which Node.js asks for sockets in its own format, and the prefix of their data in the response.
const WITH_HANDSHAKE: &str = "\0";
/// The excepted room with which Node.js asks for the types of their rooms.
const WITH_TYPES: &str = "\x02";

impl Adapter for Clients {
    fn kind(&self) -> Option<PayloadKind> {
        Some(self.kind)
    }

    fn clients(&self) -> usize {
        self.table.locals.read().everyone.len()
    }

    fn deliver(
        &self,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        gate: Option<&mut Gate<'_>>,
    ) {
        self.deliver_to(self.select(header, None), header, payload, late_us, gate);
    }

    fn deliver_from(
        &self,
        from: &NodeId,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        gate: Option<&mut Gate<'_>>,
    ) {
        let clients = self.select_and_keep(from, (header, payload), late_us, gate.as_deref());
        self.deliver_to(clients, header, payload, late_us, gate);
    }

    fn request(&self, request: &Request<'_, '_>, reply: &Reply) {
        let header = request.header;
        let select = || self.select(&header.to, request.late_us);
        let commanded = || {
            let mut clients = select();
            clients.retain(|client| {
                header.to.flags & SOCKET_ID == 0 || header.to.rooms.contains(&&*client.sink.id)
            });
            clients
        };
        let listed = || {
            let mut clients = select();
            clients.retain(|client| !client.sink.is_disconnecting.load(Ordering::SeqCst));
            clients
        };
        let is_done = match header.op {
            Op::Deliver => self.deliver_with_ack(&select(), request, reply),
            Op::Join | Op::Leave => self.change_rooms(commanded(), request),
            Op::Disconnect => self.send_away(&commanded(), request),
            Op::Sockets => {
                return reply.respond_with_list(parts(
                    listed().iter().map(|client| record(client, request)).collect(),
                ));
            }
            Op::Rooms | Op::Count | Op::RoomSizes => return self.table.answer(header.op, &listed(), reply),
            Op::ServerEvent | Op::WatchRooms | Op::WatchClients => return,
        };
        if !is_done {
            reply.end_as(EndStatus::Busy);
        }
    }
}

impl Clients {
    fn deliver_to(
        &self,
        mut clients: Vec<Client>,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        mut gate: Option<&mut Gate<'_>>,
    ) {
        if clients.is_empty() || !self.is_readable(header, payload) {
            return;
        }
        let names = RoomNames::new(&header.rooms);
        let has_joined = |client: &Client| {
            late_us.is_none_or(|late_us| client.was_present(&names, late_us, JOIN_GRACE_US))
        };
        if let Some(gate) = &mut gate {
            self.pass_gate(gate, &mut clients, has_joined);
        }
        clients.retain(has_joined);
        let is_volatile = header.flags & VOLATILE != 0;
        if is_volatile {
            clients
                .retain(|client| client.sink.recipient.backlog.as_ref().is_none_or(|it| it.takes_volatile()));
        }
        if !self.write(&clients, Write { payload, attachments: &header.attachments, ack: None })
            && !is_volatile
        {
            self.table.engine().losses.report();
            let is_to_one = header.rooms.is_empty() && header.flags & BroadcastFlags::Broadcast as u8 == 0;
            let rooms: HashSet<&str> = header.rooms.iter().copied().collect();
            let named = clients.iter().filter(|client| is_to_one || rooms.contains(&*client.sink.id));
            let direct: Vec<_> = named.filter_map(|client| Some(client.sink.replay.get()?.id)).collect();
            let overflow = Overflow { number: self.writer.queue.overflow(), reason: Incomplete::Unkept };
            self.table.engine().replay.on_overflow(self.table.ns(), header, &direct, gate, overflow);
        }
    }

    /// The clients that a message selects, without those that came after `late_us`.
    pub(super) fn select(&self, to: &BroadcastHeader<'_>, late_us: Option<u64>) -> Vec<Client> {
        let mut clients = Vec::new();
        if to.server.is_some_and(|server| *server != *self.server) {
            return clients;
        }
        let is_to_all = to.flags & BroadcastFlags::Broadcast as u8 != 0
            || (to.kind == PayloadKind::Native && to.socket.is_none());
        let names = RoomNames::new(&to.rooms);
        self.table.each(
            &Filter { rooms: &to.rooms, except: &to.except, late_us, ..Filter::default() },
            |client| {
                let is_selected = if !to.rooms.is_empty() {
                    is_meant(client, &names, to.flags)
                } else if is_to_all {
                    client.sink.is_accepted.load(Ordering::Relaxed)
                } else {
                    to.socket.is_some_and(|id| *id == *client.sink.id || id == short_id(client))
                };
                clients.extend(is_selected.then(|| Arc::clone(client)));
            },
        );
        clients
    }

    /// Tells the binding to write an event. Returns false if it is lost, because the queue is full.
    pub(super) fn write(&self, clients: &[Client], write: Write<'_>) -> bool {
        let is_queued = self.writer.offer(clients.iter().map(|client| &client.sink.recipient), write);
        if !is_queued {
            count(&self.table.router().counters.client_drops, 1);
        }
        is_queued
    }

    fn deliver_with_ack(&self, clients: &[Client], request: &Request<'_, '_>, reply: &Reply) -> bool {
        let to = &request.header.to;
        if clients.is_empty() || !self.is_readable(to, request.payload) {
            return true;
        }
        let number = reply.is_wanted().then(|| self.await_acks(clients, request.header, reply));
        let ack = number.map(Ack::Request);
        let is_queued =
            self.write(clients, Write { payload: request.payload, attachments: &to.attachments, ack });
        if !is_queued && request.header.to.flags & VOLATILE == 0 {
            self.table.engine().losses.report();
        }
        if let Some(number) = number.filter(|_| !is_queued) {
            clients.iter().for_each(|client| self.answer(number, client.id.0, None));
        }
        is_queued
    }

    /// Has the binding disconnect clients, after their earlier messages.
    fn send_away(&self, clients: &[Client], request: &Request<'_, '_>) -> bool {
        let close = request.header.names.contains(&CLOSE);
        let message = Message::Disconnect { receiver: self.writer.receiver, to: numbers(clients), close };
        // That happens once for a client, so the queue stays bounded.
        if clients.iter().filter(|client| send_held(client)).count() > 0 {
            self.writer.queue.put(&message, &[]);
        } else if !clients.is_empty() && !self.writer.queue.offer(&message, &[]) {
            return false;
        }
        for client in clients {
            client.sink.disconnected_by.get_or_init(|| request.from.clone());
            client.sink.is_disconnecting.store(true, Ordering::SeqCst);
        }
        true
    }

    /// Executes a join or leave command, and has the binding update its copy of the rooms.
    fn change_rooms(&self, mut clients: Vec<Client>, request: &Request<'_, '_>) -> bool {
        // A disconnect handler sees the rooms as they were at the disconnect. Only a command that may be the handler's own still applies.
        let own = &self.table.router().id;
        clients.retain(|client| {
            client.sink.disconnected_by.get().is_none_or(|by| request.from == own && by != own)
        });
        let (header, clients) = (request.header, &clients[..]);
        let rooms: Vec<Room> = if header.op == Op::Join {
            // The payload has the same rooms, with their types.
            let typed: Value = serde_json::from_slice(request.payload).unwrap_or_default();
            let room = |(index, name): (usize, &&str)| {
                typed[index].as_i64().map_or_else(|| Room::text((*name).to_owned()), Room::number)
            };
            header.names.iter().enumerate().map(room).collect()
        } else {
            header.names.iter().flat_map(|name| Room::meant(name, header.to.flags)).collect()
        };
        for (client, room) in clients.iter().flat_map(|client| rooms.iter().map(move |room| (client, room))) {
            let is_newer = |late_us| {
                client
                    .rooms
                    .lock()
                    .iter()
                    .filter_map(|rooms| rooms.get(&*room.name))
                    .any(|at_us| *at_us > late_us)
            };
            if header.op == Op::Join {
                self.add_member(client, room, request.since_us);
            } else if !request.late_us.is_some_and(is_newer) {
                self.remove_member(client, room);
            }
        }
        let rooms = rooms.iter().map(Room::to_json).collect();
        clients.is_empty()
            || self
                .writer
                .queue
                .offer(&Message::Rooms { receiver: self.writer.receiver, to: numbers(clients), rooms }, &[])
    }

    /// Whether the clients can read a message. Counts and logs an event that they cannot.
    pub(super) fn is_readable(&self, header: &BroadcastHeader<'_>, payload: &[u8]) -> bool {
        let checked = match header.kind {
            PayloadKind::Native => return false,
            kind if kind != self.kind || is_envelope(kind, payload) => {
                Err("all servers and emitters must use the same serializer".into())
            }
            kind => check_encoded(kind, payload),
        };
        self.passes(checked)
    }

    /// Counts and logs an event that has failed its check.
    pub(super) fn passes(&self, checked: std::result::Result<(), String>) -> bool {
        static UNREADABLE: std::sync::LazyLock<Warning> = std::sync::LazyLock::new(Warning::default);
        let Err(error) = checked else { return true };
        count(&self.table.router().counters.client_drops, 1);
        if UNREADABLE.is_due() {
            tracing::warn!(ns = %self.table.ns(), error, "dropped an event");
        }
        false
    }
}

fn numbers(clients: &[Client]) -> Vec<u64> {
    clients.iter().map(|client| client.id.0).collect()
}

/// A client in the form that the requester expects.
fn record(client: &Client, request: &Request<'_, '_>) -> SocketRecord {
    if request.header.to.kind != PayloadKind::Native {
        return SocketRecord { id: short_id(client).to_owned(), data: Vec::new(), ..client.plain_record() };
    }
    let mut record = client.record();
    if request.header.names.contains(&WITH_HANDSHAKE) {
        let wants_types = request.header.to.except.contains(&WITH_TYPES);
        let rooms = if wants_types { typed_rooms(client, &record.rooms) } else { None };
        let rooms = rooms.map(|rooms| format!(r#""rooms":{rooms},"#));
        let start = format!(r#"{WITH_HANDSHAKE}{{{}"handshake":{{}},"data":"#, rooms.unwrap_or_default());
        record.data = [start.as_bytes(), &record.data, b"}"].concat();
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn the_request_for_room_types_matches_the_released_bytes() {
        Recording::of("room types").check_bytes("request", WITH_TYPES);
    }
}
