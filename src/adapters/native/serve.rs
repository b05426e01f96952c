//! Serves requests and commands for clients of the native API, from this server and from others. A panic in a sink never reaches the
//! calling task.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;

use super::acks::{AckSender, report_late};
use super::{ClientId, Entry, Filter, Inner};
use crate::base::ids::NodeId;
use crate::engine::room_names::RoomNames;
use crate::engine::rpc::awaited_acks::AwaitedAcks;
use crate::engine::{Reply, Request};
use crate::peers::peer::count;
use crate::quic::wire::flags::BROADCAST;
use crate::quic::wire::{Op, PayloadKind};

impl<'a> Filter<'a> {
    /// `None` if the request is not for clients of the native API on this server.
    fn of(request: &Request<'a, '_>, own: &NodeId) -> Option<Self> {
        let (from, to) = (request.from, &request.header.to);
        if to.kind != PayloadKind::Native || to.server.is_some() {
            return None;
        }
        let (mut sender, mut only) = (None, None);
        match to.socket {
            None => {}
            // The socket is the sender, which is excluded. On other servers its id belongs to a different client.
            Some(name) if to.flags & BROADCAST != 0 => {
                sender = if from == own { name.parse().ok().map(ClientId) } else { None };
            }
            Some(name) => only = Some(ClientId(name.parse().ok()?)),
        }
        let (rooms, except, late_us) = (&to.rooms[..], &to.except[..], request.late_us);
        Some(Self { rooms, except, sender, only, late_us, grace_us: 0 })
    }
}

impl Inner {
    /// Serves a request or command. Runs on the link's reader task, or on the task that called this API.
    pub(super) fn serve(&self, request: &Request<'_, '_>, reply: &Reply) {
        let header = request.header;
        let Some(filter) = Filter::of(request, &self.router().id) else { return };
        match header.op {
            Op::Deliver => self.deliver_with_ack(&filter, request, reply),
            Op::Join => self.each(&filter, |client| {
                let valid = header.names.iter().filter(|room| self.router().check_room(room).is_ok());
                valid.for_each(|room| self.join(client, room, request.since_us));
            }),
            Op::Leave => self.each(&filter, |client| {
                let was_in = |room: &&&str| {
                    request
                        .late_us
                        .is_none_or(|late_us| client.was_present(&RoomNames::new(&[**room]), late_us, 0))
                };
                header.names.iter().filter(was_in).for_each(|room| self.leave(client, room));
            }),
            Op::Disconnect => self.each(&filter, |client| {
                if self.disconnect(client) {
                    self.user_code(client, || client.sink.disconnected());
                }
            }),
            Op::Rooms | Op::Sockets | Op::Count | Op::RoomSizes => {
                let mut selected = Vec::new();
                self.each(&filter, |client| selected.push(Arc::clone(client)));
                self.answer(header.op, &selected, reply);
            }
            // These are not about clients.
            Op::ServerEvent | Op::WatchRooms | Op::WatchClients => {}
        }
    }

    fn deliver_with_ack(&self, filter: &Filter<'_>, request: &Request<'_, '_>, reply: &Reply) {
        if !reply.is_wanted() {
            return self.each(filter, |client| self.deliver_to(client, request.payload));
        }
        let mut clients = Vec::new();
        self.each(filter, |client| clients.push(Arc::clone(client)));
        if clients.is_empty() {
            return;
        }
        let router = self.router();
        let limits = clients.iter().map(|client| (client.id.0, router.max_message_bytes)).collect();
        // Start the timeout before calling the sinks, so that a slow sink does not extend it.
        let to = AwaitedAcks::new(reply, limits, request.header.timeout(), &router.clock.active, report_late);
        for client in &clients {
            let (message, ack) = (request.payload.clone(), AckSender::new(client.id, &to));
            self.user_code(client, || client.sink.deliver_with_ack(message, ack));
        }
    }

    pub(super) fn deliver_to(&self, client: &Entry, message: &Bytes) {
        self.user_code(client, || client.sink.deliver(message.clone()));
    }

    /// Calls a sink and catches its panic, because the current task may be a link's reader.
    fn user_code(&self, client: &Entry, call: impl FnOnce()) {
        if catch_unwind(AssertUnwindSafe(call)).is_err() {
            count(&self.router().counters.client_drops, 1);
            let (node, ns) = (&self.router().id, self.ns());
            tracing::error!(%node, %ns, client = ?client.id, "a sink panicked: its client may have lost a message");
        }
    }
}
