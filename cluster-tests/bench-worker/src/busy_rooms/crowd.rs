//! The clients of all rooms, and their parts in the benchmark.

use super::ledger::{AUTHORS, Ledger, QUIET_ROOM, Recipient};
use super::packets::{self, Stamp};
use super::{Plan, Variant};
use crate::Outcome;
use crate::client::{Delivery, Pool, Settings};

pub(super) const FIRST_BUSY_ROOM: usize = QUIET_ROOM + 1;
/// As many as there are servers.
const QUIET_MEMBERS: usize = 3;
const VISITORS: usize = 30;

pub(super) struct Crowd<'a> {
    pub(super) plan: &'a Plan,
    pub(super) ledger: Ledger,
    /// By the number of the client: the members, room by room, and then the other clients.
    seats: Vec<Seat>,
    pool: Pool,
}

/// A client's place in the benchmark, which outlasts its connections.
struct Seat {
    room: usize,
    /// Counts the clients with this room and role.
    index: usize,
    role: Role,
    /// Whether a visitor is outside its room.
    has_left: bool,
    recipient: Recipient,
}

#[derive(Clone, Copy, PartialEq)]
enum Role {
    Member,
    /// Joins and leaves all the time.
    Visitor,
    /// Stops reading once it has joined.
    Stalled,
}

impl<'a> Crowd<'a> {
    /// Returns once all clients are in their rooms.
    pub(super) fn new(plan: &'a Plan) -> Outcome<Self> {
        let group = |room, count, role| (0..count).map(move |index| Seat::new(room, index, role, plan));
        let mut seats = Vec::from_iter(group(QUIET_ROOM, QUIET_MEMBERS, Role::Member));
        for room in 0..plan.rooms {
            seats.extend(group(FIRST_BUSY_ROOM + room, plan.members, Role::Member));
        }
        match plan.variant {
            Variant::Churn => seats.extend(group(FIRST_BUSY_ROOM, VISITORS, Role::Visitor)),
            Variant::Stalled => seats.extend(group(FIRST_BUSY_ROOM, 1, Role::Stalled)),
            _ => {}
        }
        let pool = Pool::new(plan.balancer.servers.len())?;
        let mut crowd = Self { plan, ledger: Ledger::default(), seats, pool };
        for seat in 0..crowd.seats.len() {
            crowd.connect(seat)?;
        }
        crowd.until_connected()?;
        Ok(crowd)
    }

    /// Replaces the clients that an overload has disconnected. It also replaces the stalled one, so that no step inherits its backlog, or
    /// runs after a server has evicted it.
    pub(super) fn begin_step(&mut self) -> Outcome<()> {
        self.ledger.begin_step();
        for seat in 0..self.seats.len() {
            if self.pool.is_closed(seat) || self.seats[seat].role == Role::Stalled {
                self.connect(seat)?;
            }
        }
        self.until_connected()?;
        self.pool.restart_clock();
        Ok(())
    }

    /// The time since the start of the step.
    pub(super) fn now_us(&self) -> u64 {
        self.pool.now_us()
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
        packets::send(stamp, room, self.plan, &mut self.pool, members.start + author);
    }

    /// Makes the visitor whose turn it is join or leave.
    pub(super) fn move_visitor(&mut self, turn: usize) {
        let client = self.seats.len() - VISITORS + turn % VISITORS;
        let seat = &mut self.seats[client];
        seat.has_left = !seat.has_left;
        let event = if seat.has_left { "leave" } else { "join" };
        self.pool.send(client, format!(r#"420["{event}","room-{}"]"#, seat.room).as_bytes());
    }

    /// Writes the queued packets, and then reads, or waits briefly.
    pub(super) fn turn(&mut self) -> Outcome<()> {
        self.pool.turn(&mut recorder(&mut self.ledger, &mut self.seats, self.plan.variant))
    }

    /// The seats of a room's members.
    fn members(&self, room: usize) -> std::ops::Range<usize> {
        if room == QUIET_ROOM {
            return 0..QUIET_MEMBERS;
        }
        let first = QUIET_MEMBERS + (room - FIRST_BUSY_ROOM) * self.plan.members;
        first..first + self.plan.members
    }

    fn connect(&mut self, client: usize) -> Outcome<()> {
        let variant = self.plan.variant;
        let Seat { room, index, role, .. } = self.seats[client];
        let settings = Settings {
            wants_replay: variant == Variant::Replay,
            has_deflate: variant == Variant::Deflate,
            stalls: role == Role::Stalled,
            ..self.plan.balancer.settings(client, format!("room-{room}"))
        };
        self.pool.connect(client, settings, &mut recorder(&mut self.ledger, &mut self.seats, variant))?;
        self.seats[client] = Seat::new(room, index, role, self.plan);
        Ok(())
    }

    fn until_connected(&mut self) -> Outcome<()> {
        self.pool.until_connected(&mut recorder(&mut self.ledger, &mut self.seats, self.plan.variant))
    }
}

impl Seat {
    fn new(room: usize, index: usize, role: Role, plan: &Plan) -> Self {
        let recipient = match role {
            Role::Member => {
                Recipient::member(room, (plan.variant == Variant::ToOthers).then_some(index), plan.is_ordered)
            }
            Role::Visitor | Role::Stalled => Recipient::guest(room),
        };
        Self { room, index, role, has_left: false, recipient }
    }
}

/// Enters each delivery in the ledger.
fn recorder(
    ledger: &mut Ledger,
    seats: &mut [Seat],
    variant: Variant,
) -> impl FnMut(usize, Delivery<'_>) -> Outcome<()> {
    #[inline]
    move |client, delivery| {
        if variant == Variant::Replay && !delivery.has_offset {
            return Err("a client with replay received a message without an offset".into());
        }
        ledger.deliver(&mut seats[client].recipient, packets::stamp(delivery.body)?, delivery.now_us)
    }
}
