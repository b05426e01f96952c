//! Sends broadcasts, requests and commands to other servers. All limits are checked before anything changes on this server.

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use socketioxide_core::adapter::errors::{AdapterError, BroadcastError};
use socketioxide_core::adapter::{BroadcastFlags, BroadcastOptions, Room, SocketEmitter};
use socketioxide_core::packet::{Packet, PacketData};
use socketioxide_core::{Sid, Value};

use super::RoomcastAdapter;
use super::acks::AckStream;
use crate::adapters::native::{AskError, EmitError};
use crate::engine::fan_out::FanOut;
use crate::engine::replay::{Publication, Source};
use crate::engine::{Adapter, Gate, OutgoingRequest, Targets, everyone, servers};
use crate::quic::wire::events::{check_emitted, encode_value};
use crate::quic::wire::{BroadcastHeader, Op, decode_body};

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Calls `action` with the selection for local sockets, unless it cannot select any.
    pub(super) fn locally<T>(
        &self,
        opts: &BroadcastOptions,
        action: impl FnOnce(BroadcastOptions) -> T,
    ) -> Option<T> {
        self.targets(opts).0.then(|| self.with_ids(opts.clone(), action))
    }

    /// Whether local sockets can be selected, and which other servers, if any, can have selected sockets.
    pub(super) fn targets<'a>(&'a self, opts: &'a BroadcastOptions) -> (bool, Option<Targets<'a>>) {
        let is_one = opts.rooms.is_empty() && !opts.has_flag(BroadcastFlags::Broadcast);
        match &opts.server_id {
            _ if opts.has_flag(BroadcastFlags::Local) => (true, None),
            Some(server) if *server == self.server => (true, None),
            Some(server) => (false, Some(Targets::SocketIoServer(server.as_str()))),
            // A socket without a server id is local.
            None if is_one => (true, None),
            None => (true, Some(Targets::All)),
        }
    }

    /// Delivers a packet to the selected local sockets, and queues it for other servers.
    pub(super) fn emit(&self, packet: Packet, opts: &BroadcastOptions) -> Result<(), BroadcastError> {
        self.check_name(&packet).map_err(AdapterError::from)?;
        let (engine, mut refusal) = (&self.ctr.engine, None);
        let mut message = self.encode_message(&packet, opts).map_err(AdapterError::from)?;
        if let Some((request, payload)) = &message {
            let bytes = payload.len() + engine.replay.offset_bytes();
            let checked = match request.targets {
                Targets::All => engine.router.check_broadcast(&self.ns, &request.to, bytes),
                _ => engine.rpc.check(request, bytes),
            };
            match checked.map_err(EmitError::from) {
                Err(error @ EmitError::TooLarge { .. }) => (message, refusal) = (None, Some(error)),
                checked => checked.map_err(|error| AdapterError::from(AskError::from(error)))?,
            }
        }
        let deliver = |gate: Option<&mut Gate<'_>>| {
            self.locally(opts, |local_opts| self.deliver_locally(packet, local_opts, None, gate))
                .unwrap_or(Ok(()))
        };
        let is_for_others = message.is_some();
        let delivered = match message {
            None => deliver(None),
            Some((OutgoingRequest { to, targets: Targets::SocketIoServer(server), .. }, payload)) => {
                let (delivered, servers) = (deliver(None), servers());
                engine.router.emit(&servers, &[servers.room(server)], to, &payload);
                delivered
            }
            Some((OutgoingRequest { to, .. }, payload)) => {
                let source = if self.ctr.has_replay { Source::Adapter } else { Source::Unkept };
                let rooms = engine.router.event_rooms(&self.ns, &opts.rooms);
                let payload_len = payload.len() + engine.replay.offset_bytes();
                let fan_out = FanOut::for_recipients(self.recipients(&to));
                engine.recovery_offsets.attach(&engine.router, &to, payload_len, |header| {
                    let publication = Publication {
                        source,
                        ns: &self.ns,
                        route: &rooms,
                        header,
                        payload: &payload,
                        fan_out,
                    };
                    engine.replay.publish(publication, deliver).0
                })
            }
        };
        if let Err(errors) = &delivered {
            self.locally(opts, |opts| self.dropped(opts, errors));
        }
        if let Some(error) = refusal {
            return Err(AdapterError::from(AskError::from(error)).into());
        }
        // Only now, because the node may leave while the message is being queued.
        if is_for_others {
            self.ctr.check_in_cluster(&self.ns).map_err(AdapterError::from)?;
        }
        match delivered {
            Err(errors) if !errors.is_empty() => Err(BroadcastError::Socket(errors)),
            _ => Ok(()),
        }
    }

    /// Rejects an event with a reserved name.
    pub(super) fn check_name(&self, packet: &Packet) -> Result<(), AskError> {
        let (PacketData::Event(value, _) | PacketData::BinaryEvent(value, _)) = &packet.inner else {
            return Ok(());
        };
        let encoded = match value {
            Value::Str(text, _) => text.as_bytes(),
            Value::Bytes(bytes) => bytes,
        };
        Ok(check_emitted(self.kind, encoded).map_err(EmitError::Data)?)
    }

    /// The message to other servers, checked against all limits. `None` if no other server can have selected sockets.
    pub(super) fn message<'a>(
        &'a self,
        packet: &Packet,
        opts: &'a BroadcastOptions,
    ) -> Result<Option<(OutgoingRequest<'a>, Bytes)>, AskError> {
        let Some((request, payload)) = self.encode_message(packet, opts)? else { return Ok(None) };
        self.ctr
            .engine
            .rpc
            .check(&request, payload.len() + self.ctr.engine.replay.offset_bytes())
            .map_err(EmitError::from)?;
        Ok(Some((request, payload)))
    }

    fn encode_message<'a>(
        &'a self,
        packet: &Packet,
        opts: &'a BroadcastOptions,
    ) -> Result<Option<(OutgoingRequest<'a>, Bytes)>, AskError> {
        let Some(mut request) = self.build_request(Op::Deliver, opts, &[]) else { return Ok(None) };
        let (payload, attachments) = encode_value(event(packet)?);
        request.to.attachments = attachments;
        Ok(Some((request, payload)))
    }

    /// Sends a packet to the selected local and remote sockets. Returns the stream of all acknowledgements.
    pub(super) fn emit_with_ack(
        &self,
        packet: Packet,
        opts: &BroadcastOptions,
        timeout: Option<Duration>,
    ) -> Result<AckStream<E>, AskError> {
        self.send_group();
        self.check_name(&packet)?;
        let message = self.message(&packet, opts)?;
        if message.is_some() {
            self.ctr.check_in_cluster(&self.ns)?;
        }
        let mut acks = None;
        let emit_locally = || {
            acks = self.locally(opts, |local_opts| self.enqueue_with_ack(packet, local_opts, timeout));
        };
        let responses = if let Some((request, payload)) = message {
            let timeout = timeout.unwrap_or_else(|| self.local.ack_timeout());
            let rpc = &self.ctr.engine.rpc;
            Some(match FanOut::for_recipients(self.recipients(&request.to)) {
                FanOut::LocalFirst => rpc.request_after(emit_locally, request, Some(timeout), &payload)?,
                FanOut::PeersFirst => {
                    let responses = rpc.request(request, Some(timeout), &payload)?;
                    emit_locally();
                    responses
                }
            })
        } else {
            emit_locally();
            None
        };
        if let (Some(responses), [room]) = (&responses, &opts.rooms[..])
            && room.parse().is_ok_and(|sid| self.is_local(sid))
        {
            responses.note_local_socket();
        }
        Ok(AckStream::new(acks, responses, self.kind, &self.ctr, &self.ns))
    }

    /// Prepares a request or command for other servers, and checks it against all limits. `None` if no other server can have
    /// selected sockets. Called before anything changes on this server.
    pub(super) fn prepare<'a>(
        &'a self,
        op: Op,
        opts: &'a BroadcastOptions,
        names: &'a [Room],
    ) -> Result<Option<OutgoingRequest<'a>>, AskError> {
        let request = self.build_request(op, opts, names);
        request
            .iter()
            .try_for_each(|request| self.ctr.engine.rpc.check(request, 0))
            .map_err(EmitError::from)?;
        Ok(request)
    }

    /// Executes a prepared command for the selected local sockets, then sends it to other servers. Clients may connect to those servers
    /// meanwhile, so the command is timestamped before it is executed.
    pub(super) fn command(
        &self,
        command: Option<OutgoingRequest<'_>>,
        opts: &BroadcastOptions,
        execute: impl FnOnce(BroadcastOptions),
    ) -> Result<(), AskError> {
        self.send_group();
        let (engine, at_us) = (&self.ctr.engine, self.ctr.engine.router.clock.now_us());
        self.locally(opts, execute);
        let Some(command) = command else { return Ok(()) };
        let _ = engine.rpc.command_at(at_us, command, &Bytes::new());
        self.ctr.check_in_cluster(&self.ns)
    }

    /// Requests lists about the selected sockets from other servers.
    pub(super) async fn request_lists<T: DeserializeOwned>(
        &self,
        op: Op,
        opts: &BroadcastOptions,
        mut each: impl FnMut(T),
    ) -> Result<(), AskError> {
        let Some(request) = self.prepare(op, opts, &[])? else { return Ok(()) };
        let engine = &self.ctr.engine;
        let responses = engine.rpc.list(request, None)?;
        let missing =
            responses.all(|body| decode_body(body), |_, list: Vec<T>| list.into_iter().for_each(&mut each));
        let missing = missing.await;
        // To a node that has left, the other servers look as if they had.
        self.ctr.check_in_cluster(&self.ns)?;
        self.ctr.warn_of_missing(&self.ns, op, &missing);
        Ok(())
    }

    /// Builds a request or command without checking it. `None` if no other server can have selected sockets.
    pub(super) fn build_request<'a>(
        &'a self,
        op: Op,
        opts: &'a BroadcastOptions,
        names: &'a [Room],
    ) -> Option<OutgoingRequest<'a>> {
        let targets = self.targets(opts).1?;
        let to = BroadcastHeader {
            flags: opts.flags(),
            rooms: opts.rooms.iter().map(AsRef::as_ref).collect(),
            except: opts.except.iter().map(AsRef::as_ref).collect(),
            server: opts.server_id.as_ref().map(|server| server.as_str()),
            socket: opts.sid.as_ref().map(Sid::as_str),
            ..everyone(self.ns.path(), self.kind)
        };
        Some(OutgoingRequest {
            op,
            names: names.iter().map(AsRef::as_ref).collect(),
            to,
            targets,
            here: false,
        })
    }
}

fn event(packet: &Packet) -> Result<Value, EmitError> {
    match &packet.inner {
        PacketData::Event(value, None) | PacketData::BinaryEvent(value, None) => Ok(value.clone()),
        _ => Err(EmitError::Data("only events can be broadcast to other servers".to_owned())),
    }
}
