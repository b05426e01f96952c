//! A Socket.IO client: it connects, joins its room, answers pings, and enters its messages in the ledger.

use socket2::{Domain, Socket, Type};
use tokio::time::Instant;

use super::frames::{self, TEXT};
use super::ledger::{Ledger, Recipient};
use super::websocket::{Event, WebSocket};
use super::{Variant, packets};
use crate::Outcome;
use crate::balancer::Target;

/// A client's place in the benchmark, which outlasts its connections.
#[derive(Clone, Copy)]
pub(super) struct Seat {
    pub(super) room: usize,
    /// Counts the clients with this room and role.
    pub(super) index: usize,
    pub(super) role: Role,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Role {
    Member,
    /// Joins and leaves all the time.
    Visitor,
    /// Stops reading once it has joined.
    Stalled,
}

pub(super) struct Client {
    pub(super) socket: WebSocket,
    session: Session,
}

struct Session {
    seat: Seat,
    variant: Variant,
    is_upgrade: bool,
    membership: Membership,
    recipient: Recipient,
    awaits_attachment: bool,
}

#[derive(PartialEq)]
enum Membership {
    Connecting,
    Joined,
    Left,
}

impl Client {
    /// Starts to connect. [`Self::read`] does the rest.
    pub(super) fn connect(target: Target, seat: Seat, variant: Variant) -> Outcome<Self> {
        let Target { server, path, is_upgrade, .. } = target;
        let tcp = Socket::new(Domain::for_address(server), Type::STREAM, None)?;
        if seat.role == Role::Stalled {
            // With the large segments of loopback, the kernel would buffer megabytes before the server notices the stall.
            tcp.set_tcp_mss(1400)?;
            tcp.set_recv_buffer_size(4096)?;
        }
        tcp.connect(&server.into())?;
        let recipient = match seat.role {
            Role::Member => {
                Recipient::member(seat.room, (variant == Variant::ToOthers).then_some(seat.index))
            }
            Role::Visitor | Role::Stalled => Recipient::guest(seat.room),
        };
        Ok(Self {
            socket: WebSocket::open(tcp.into(), &path, variant == Variant::Deflate)?,
            session: Session {
                seat,
                variant,
                is_upgrade,
                membership: Membership::Connecting,
                recipient,
                awaits_attachment: false,
            },
        })
    }

    pub(super) fn is_connecting(&self) -> bool {
        self.session.membership == Membership::Connecting
    }

    /// Handles all that has arrived. `is_ending` says that the server has closed the connection, and `begun` is the start of the step.
    pub(super) fn read(
        &mut self,
        buffer: &mut [u8],
        is_ending: bool,
        ledger: &mut Ledger,
        begun: Instant,
    ) -> Outcome<()> {
        while self.session.seat.role != Role::Stalled || self.is_connecting() {
            let now_us = begun.elapsed().as_micros() as u64;
            let filled = self
                .socket
                .read(buffer, |event, outbox| self.session.handle(event, outbox, ledger, now_us))?;
            // A short read has emptied the socket, which saves a system call.
            if filled == 0 || (filled < buffer.len() && !is_ending) {
                break;
            }
        }
        if self.is_connecting() && self.socket.is_closed() {
            return Err("a server disconnected a client before it had joined".into());
        }
        Ok(())
    }

    /// Leaves the room, or joins it again.
    pub(super) fn toggle_membership(&mut self) {
        let (event, membership) = match self.session.membership {
            Membership::Joined => ("leave", Membership::Left),
            Membership::Connecting | Membership::Left => ("join", Membership::Joined),
        };
        self.session.membership = membership;
        self.session.request(event, &mut self.socket.outbox);
    }
}

impl Session {
    #[inline]
    fn handle(
        &mut self,
        event: Event<'_>,
        outbox: &mut Vec<u8>,
        ledger: &mut Ledger,
        now_us: u64,
    ) -> Outcome<()> {
        let body = match event {
            Event::Opened => {
                if self.is_upgrade {
                    frames::write(TEXT, b"2probe", outbox);
                }
                return Ok(());
            }
            Event::Binary(body) if self.awaits_attachment => {
                self.awaits_attachment = false;
                body
            }
            Event::Binary(_) => return Err("an attachment arrived without its event".into()),
            Event::Text([b'4', ..]) if self.awaits_attachment => {
                return Err("a packet arrived between an event and its attachment".into());
            }
            Event::Text(packet) => {
                let Some((has_offset, event)) = packets::event(packet) else {
                    return self.handle_other(packet, outbox);
                };
                let Some(body) = packets::said(event) else {
                    if event.starts_with(br#""ready""#) {
                        self.request("join", outbox);
                    }
                    return Ok(());
                };
                if self.variant == Variant::Replay && !has_offset {
                    return Err("a client with replay received a message without an offset".into());
                }
                body
            }
        };
        ledger.deliver(&mut self.recipient, packets::stamp(body)?, now_us)
    }

    /// Handles all packets other than text events.
    fn handle_other(&mut self, packet: &[u8], outbox: &mut Vec<u8>) -> Outcome<()> {
        let mut send = |packet: &str| frames::write(TEXT, packet.as_bytes(), outbox);
        match packet {
            _ if packet.starts_with(br#"451-["said","#) => self.awaits_attachment = true,
            [b'0', ..] => send(self.variant.connect_packet()),
            b"2" => send("3"),
            b"3probe" => {
                send("5");
                self.request("join", outbox);
            }
            [b'4', b'3', ..] if self.membership == Membership::Connecting => {
                self.membership = Membership::Joined
            }
            [b'4', b'4', ..] => {
                return Err(format!("a client was not connected: {}", String::from_utf8_lossy(packet)).into());
            }
            _ => {}
        }
        Ok(())
    }

    fn request(&self, event: &str, outbox: &mut Vec<u8>) {
        frames::write(TEXT, format!(r#"420["{event}","room-{}"]"#, self.seat.room).as_bytes(), outbox);
    }
}
