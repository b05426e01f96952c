//! All clients, and their event loop.

use std::io::ErrorKind;
use std::time::Duration;

use mio::{Events, Interest, Poll, Token};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, timeout};

use super::client::{Client, Role, Seat};
use super::ledger::{AUTHORS, Ledger, QUIET_ROOM};
use super::packets::{self, Stamp};
use super::websocket::READ_BUFFER_BYTES;
use super::{Plan, Variant};
use crate::{DEADLINE, Outcome};

pub(super) const FIRST_BUSY_ROOM: usize = QUIET_ROOM + 1;
/// As many as there are servers.
const QUIET_MEMBERS: usize = 3;
const VISITORS: usize = 30;
/// Fewer than a listener's backlog.
const CONNECTING_AT_A_TIME: usize = 100;
/// Due messages are sent after at most this many reads.
const READS_AT_A_TIME: usize = 64;
const POLL_TIMEOUT: Duration = Duration::from_millis(1);

pub(super) struct Crowd<'a> {
    pub(super) plan: &'a Plan,
    pub(super) ledger: Ledger,
    /// The members, room by room, and then the other clients.
    seats: Vec<Seat>,
    clients: Vec<Client>,
    /// The clients that have queued packets since the last turn.
    writers: Vec<usize>,
    /// The start of the step.
    begun: Instant,
    /// For the long-polling requests before an upgrade.
    runtime: Runtime,
    poll: Poll,
    events: Events,
    buffer: Vec<u8>,
}

impl<'a> Crowd<'a> {
    /// Returns once all clients are in their rooms.
    pub(super) fn new(plan: &'a Plan) -> Outcome<Self> {
        let group = |room, count, role| (0..count).map(move |index| Seat { room, index, role });
        let mut seats = Vec::from_iter(group(QUIET_ROOM, QUIET_MEMBERS, Role::Member));
        for room in 0..plan.rooms {
            seats.extend(group(FIRST_BUSY_ROOM + room, plan.members, Role::Member));
        }
        match plan.variant {
            Variant::Churn => seats.extend(group(FIRST_BUSY_ROOM, VISITORS, Role::Visitor)),
            Variant::Stalled => seats.extend(group(FIRST_BUSY_ROOM, 1, Role::Stalled)),
            _ => {}
        }
        let mut crowd = Self {
            plan,
            ledger: Ledger::default(),
            seats,
            clients: Vec::new(),
            writers: Vec::new(),
            begun: Instant::now(),
            runtime: Builder::new_current_thread().enable_all().build()?,
            poll: Poll::new()?,
            events: Events::with_capacity(READS_AT_A_TIME),
            buffer: vec![0; READ_BUFFER_BYTES],
        };
        for seat in 0..crowd.seats.len() {
            let client = crowd.connect(seat)?;
            crowd.clients.push(client);
            // Upgrades would time out during the handshakes of later clients.
            crowd.turn()?;
        }
        crowd.until_connecting(0)?;
        Ok(crowd)
    }

    /// Replaces the clients that an overload has disconnected. It also replaces the stalled one, so that no step inherits its backlog, or
    /// runs after a server has evicted it.
    pub(super) fn begin_step(&mut self) -> Outcome<()> {
        self.ledger.begin_step();
        for seat in 0..self.seats.len() {
            if self.clients[seat].socket.is_closed() || self.seats[seat].role == Role::Stalled {
                self.clients[seat] = self.connect(seat)?;
            }
        }
        self.until_connecting(0)?;
        self.begun = Instant::now();
        Ok(())
    }

    /// The time since the start of the step.
    pub(super) fn now_us(&self) -> u64 {
        self.begun.elapsed().as_micros() as u64
    }

    /// The number of members that get a message to this room.
    pub(super) fn recipients(&self, room: usize) -> usize {
        self.members(room).len() - usize::from(self.plan.variant == Variant::ToOthers)
    }

    /// Queues a message of the author whose turn it is. Its latency is measured from `due_us`.
    pub(super) fn emit(&mut self, room: usize, turn: usize, due_us: u64) {
        let members = self.members(room);
        let author = turn % members.len().min(AUTHORS);
        let stamp = Stamp { author, number: self.ledger.expect(room, self.recipients(room), due_us) };
        let seat = members.start + author;
        packets::write(stamp, room, self.plan.variant, &mut self.clients[seat].socket.outbox);
        self.writers.push(seat);
    }

    /// Makes the visitor whose turn it is join or leave.
    pub(super) fn move_visitor(&mut self, turn: usize) {
        let seat = self.seats.len() - VISITORS + turn % VISITORS;
        self.clients[seat].toggle_membership();
        self.writers.push(seat);
    }

    /// Writes the queued packets, and then reads, or waits briefly.
    pub(super) fn turn(&mut self) -> Outcome<()> {
        for seat in self.writers.drain(..) {
            self.clients[seat].socket.flush();
        }
        match self.poll.poll(&mut self.events, Some(POLL_TIMEOUT)) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            polled => polled?,
        }
        for event in &self.events {
            let client = &mut self.clients[event.token().0];
            client.read(&mut self.buffer, event.is_read_closed(), &mut self.ledger, self.begun)?;
            client.socket.flush();
        }
        Ok(())
    }

    /// The seats of a room's members.
    fn members(&self, room: usize) -> std::ops::Range<usize> {
        if room == QUIET_ROOM {
            return 0..QUIET_MEMBERS;
        }
        let first = QUIET_MEMBERS + (room - FIRST_BUSY_ROOM) * self.plan.members;
        first..first + self.plan.members
    }

    fn connect(&mut self, seat: usize) -> Outcome<Client> {
        self.until_connecting(CONNECTING_AT_A_TIME)?;
        let handshake = self.plan.balancer.handshake(seat, self.plan.variant.connect_packet());
        let target = self.runtime.block_on(async { timeout(DEADLINE, handshake).await })??;
        let mut client = Client::connect(target, self.seats[seat], self.plan.variant)?;
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.poll.registry().register(&mut client.socket.stream, Token(seat), interest)?;
        Ok(client)
    }

    /// Waits until at most this many clients are connecting.
    fn until_connecting(&mut self, at_most: usize) -> Outcome<()> {
        let begun = Instant::now();
        while self.clients.iter().filter(|client| client.is_connecting()).count() > at_most {
            if begun.elapsed() > DEADLINE {
                return Err("the servers do not let all clients join".into());
            }
            self.turn()?;
        }
        Ok(())
    }
}
