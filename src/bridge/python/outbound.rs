//! The binding's own emits and commands. After an error, no client has received anything.

use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use socketioxide_core::adapter::BroadcastFlags;

use super::writer::Write;
use super::{Clients, Room};
use crate::adapters::native::EmitError;
use crate::bridge::Result;
use crate::bridge::messages::Ack;
use crate::bridge::responses::{Answers, QueueSink};
use crate::engine::fan_out::FanOut;
use crate::engine::replay::{Publication, Source};
use crate::engine::{Adapter, OutgoingRequest, Targets, everyone};
use crate::quic::wire::events::check_emitted;
use crate::quic::wire::flags::SOCKET_ID;
use crate::quic::wire::{BroadcastHeader, FrameError, Op};

/// An encoded event with its recipients.
pub struct Event {
    /// Empty for the whole namespace.
    pub rooms: Vec<Room>,
    pub except: Vec<String>,
    pub payload: Bytes,
    pub attachments: Vec<u32>,
    /// Whether only the clients of this server get it.
    pub is_local: bool,
}

/// A command for the client with some id, or with [`Close`](Self::Close) for a room.
pub enum Command {
    Join(Room),
    Leave(Room),
    Disconnect,
    Close,
}

impl Clients {
    pub fn emit(&self, event: &Event) -> Result<()> {
        let header = self.event_header(event);
        let payload = &event.payload;
        if !self.passes(check_emitted(self.kind, payload)) {
            return Ok(());
        }
        if self.stays_here(event) {
            self.deliver(&header, payload, None, None);
            return Ok(());
        }
        let engine = self.table.engine();
        if let Err(error) = engine.router.check_broadcast(self.table.ns(), &header, payload.len()) {
            if matches!(error, FrameError::TooLarge { .. }) {
                self.deliver(&header, payload, None, None);
            }
            return Err(EmitError::from(error).into());
        }
        let route = engine.router.event_rooms(self.table.ns(), &header.rooms);
        let payload_len = payload.len() + engine.replay.offset_bytes();
        engine.recovery_offsets.attach(&engine.router, &header, payload_len, |marked| {
            let publication = Publication {
                source: Source::Adapter,
                ns: self.table.ns(),
                route: &route,
                header: marked,
                payload,
                // Local delivery only queues one message for the binding, which writes to its clients after this call.
                fan_out: FanOut::LocalFirst,
            };
            engine.replay.publish(publication, |gate| self.deliver(&header, payload, None, gate));
        });
        Ok(())
    }

    /// Emits an event that clients acknowledge. The acknowledgements from other servers are the responses to the request `id`.
    pub fn emit_with_ack(&self, event: &Event, id: u64, timeout: Duration) -> Result<()> {
        let to = self.event_header(event);
        if !self.passes(check_emitted(self.kind, &event.payload)) {
            self.writer.queue.finish(id, Ok(Vec::new()));
            return Ok(());
        }
        let write = || {
            self.write(
                &self.select(&to, None),
                Write { payload: &event.payload, attachments: &event.attachments, ack: Some(Ack::Own(id)) },
            )
        };
        if self.stays_here(event) {
            write();
            self.writer.queue.finish(id, Ok(Vec::new()));
            return Ok(());
        }
        let engine = self.table.engine();
        let request = OutgoingRequest {
            op: Op::Deliver,
            names: SmallVec::new(),
            to: to.clone(),
            targets: Targets::All,
            here: false,
        };
        engine.rpc.check(&request, event.payload.len()).map_err(EmitError::from)?;
        let answers = Answers { op: Op::Deliver, is_application_event: false };
        let sink = || QueueSink::new(engine, &self.writer.queue, id, answers);
        engine.rpc.request_into(sink, || _ = write(), request, timeout.into(), &event.payload)?;
        Ok(())
    }

    /// Sends a command to all servers.
    pub fn command(&self, selected: &Room, command: &Command) -> Result<()> {
        let mut to = self.header(std::slice::from_ref(selected));
        let mut payload = Bytes::new();
        let (op, room) = match command {
            Command::Join(room) => {
                payload = format!("[{}]", room.to_json()).into();
                (Op::Join, Some(room))
            }
            Command::Leave(room) => {
                to.flags = Room::flags([selected, room]);
                (Op::Leave, Some(room))
            }
            Command::Disconnect => (Op::Disconnect, None),
            Command::Close => (Op::Leave, Some(selected)),
        };
        if !matches!(command, Command::Close) {
            to.flags |= SOCKET_ID;
        }
        let names = room.iter().map(|room| room.name.as_str()).collect();
        let request = OutgoingRequest { op, names, to, targets: Targets::All, here: true };
        let rpc = &self.table.engine().rpc;
        rpc.check(&request, payload.len()).map_err(EmitError::from)?;
        rpc.command(request, &payload);
        Ok(())
    }

    /// Whether an event is local, or only for one socket of this server.
    fn stays_here(&self, event: &Event) -> bool {
        let [room] = &event.rooms[..] else { return event.is_local };
        let is_socket = (self.table.locals.read().rooms.get(&*room.name))
            .is_some_and(|members| members.values().all(|client| *client.sink.id == room.name));
        event.is_local
            || (is_socket
                && self.table.router().rooms.routes.peers_with(self.table.ns().room(&room.name)).is_empty())
    }

    fn event_header<'a>(&'a self, event: &'a Event) -> BroadcastHeader<'a> {
        let except = event.except.iter().map(String::as_str).collect();
        BroadcastHeader {
            except,
            attachments: SmallVec::from(&event.attachments[..]),
            ..self.header(&event.rooms)
        }
    }

    fn header<'a>(&'a self, rooms: &'a [Room]) -> BroadcastHeader<'a> {
        BroadcastHeader {
            flags: if rooms.is_empty() { BroadcastFlags::Broadcast as u8 } else { Room::flags(rooms) },
            rooms: rooms.iter().map(|room| room.name.as_str()).collect(),
            ..everyone(self.table.ns().path(), self.kind)
        }
    }
}
