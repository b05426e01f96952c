//! Simulates late joins with several servers, skewed clocks and a bad network. A client must receive every broadcast that any server emits
//! to a room after the client has joined it, exactly once and in order. Even so, most broadcasts go only to servers with members.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::base::clock::offset::ClockOffset;
use crate::base::ids::{PeerSlot, RoomKey, Seq};
use crate::quic::wire::{
    Budget, Frame, FrameLimits, Header, Heartbeat, LENGTH_BYTES, RoomsPart, decode_header,
};
use crate::rooms::Scope;
use crate::rooms::late_join::Complete;
use crate::rooms::local::{LocalRooms, Update};
use crate::rooms::peer_set::PeerSet;
use crate::rooms::routes::{Queues, Routes, RoutesConfig};
use crate::tests::cases;

const SERVERS: usize = 5;
const ROOMS: u64 = 12;
const NAMESPACE: RoomKey = RoomKey(u64::MAX);
const SNAPSHOT: RoomsPart = RoomsPart::Snapshot { first: true, last: true };
const END_US: u64 = 15_000_000;
/// A member that leaves within this time after a broadcast may miss it.
const LONGEST_US: u64 = 5_000_000;

/// A message from one server to another.
#[derive(Debug, Clone)]
enum Message {
    Heartbeat(Heartbeat),
    Rooms(RoomsPart, Update),
    Broadcast(usize),
    /// A command that makes clients leave the room. `after` is the number of earlier broadcasts.
    Command {
        room: RoomKey,
        after: usize,
    },
    /// A command that makes a client join the room, with its send time on the sender's clock and its sequence number.
    JoinCommand {
        room: RoomKey,
        at_us: u64,
        seq: Seq,
    },
}

#[derive(Debug, Clone)]
enum Event {
    JoinOrLeave(usize),
    Flush(usize),
    Heartbeat(usize),
    Sweep(usize),
    Emit(usize),
    JoinCommand(usize),
    Arrive { from: usize, to: usize, message: Message },
    LinkBreaks(usize, usize),
}

struct Server {
    clock_offset_us: u64,
    /// Parts per million.
    drift: u64,
    local: LocalRooms,
    routes: Routes,
    differences: [ClockOffset; SERVERS],
    /// When the rooms were joined, in true time.
    joined: HashMap<RoomKey, u64>,
    applied: [Seq; SERVERS],
    join_commands: [u64; SERVERS],
}

#[derive(Default)]
struct Queued(RefCell<Vec<(usize, usize)>>);

impl Queues for Queued {
    fn push(&self, peers: &PeerSet, frame: Frame, _: u64, _: Option<u64>) {
        let bytes = frame.to_bytes();
        let (Header::Response { id }, _) = decode_header(&bytes[LENGTH_BYTES..]).unwrap() else {
            panic!("{frame:?}")
        };
        self.0.borrow_mut().extend(peers.iter().map(|slot| (usize::from(slot.0), id as usize)));
    }
}

/// A frame that stands for a broadcast.
pub(super) fn frame(broadcast: usize, payload: usize, budget: &Budget) -> Frame {
    let limits = FrameLimits { max_frame_bytes: usize::MAX, max_room_bytes: usize::MAX };
    Frame::new(&Header::Response { id: broadcast as u64 }, &vec![0; payload].into(), &limits, budget).unwrap()
}

struct Emitted {
    at_us: u64,
    by: usize,
    rooms: Vec<RoomKey>,
}

struct Simulation {
    rng: StdRng,
    now_us: u64,
    count: u64,
    events: BinaryHeap<Reverse<(u64, u64)>>,
    due: HashMap<u64, Event>,
    /// When the last message between two servers arrives. The next one arrives later, so that messages keep their order.
    busy: [[u64; SERVERS]; SERVERS],
    servers: Vec<Server>,
    budget: Arc<Budget>,
    emitted: Vec<Emitted>,
    /// Each period in which a server had members in a room, with its start and end.
    memberships: Vec<(usize, RoomKey, u64, u64)>,
    /// How often each broadcast arrived at a server while it had members.
    received: HashMap<(usize, usize), u32>,
    /// The last broadcast that a server received from another for a room.
    last: HashMap<(usize, usize, RoomKey), usize>,
    /// The target and room of the last join command.
    last_join_command: Option<(usize, RoomKey)>,
    frames: usize,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let config = RoutesConfig { max_rooms_per_peer: 1000, recent_bytes: 1 << 30, silent_us: 1_000_000 };
        let server = |rng: &mut StdRng| Server {
            clock_offset_us: rng.random_range(0..1_000_000_000),
            drift: rng.random_range(0..500),
            local: LocalRooms::default(),
            routes: Routes::new(config.clone()),
            differences: Default::default(),
            joined: HashMap::new(),
            applied: [Seq(0); SERVERS],
            join_commands: [0; SERVERS],
        };
        let servers = (0..SERVERS).map(|_| server(&mut rng)).collect();
        let mut simulation = Self {
            rng,
            now_us: 0,
            count: 0,
            events: BinaryHeap::new(),
            due: HashMap::new(),
            busy: [[0; SERVERS]; SERVERS],
            servers,
            budget: Budget::new(usize::MAX),
            emitted: Vec::new(),
            memberships: Vec::new(),
            received: HashMap::new(),
            last: HashMap::new(),
            last_join_command: None,
            frames: 0,
        };
        for a in 0..SERVERS {
            for b in others(a) {
                simulation.servers[a].routes.add(PeerSlot(b as u16));
                simulation.snapshot(a, b);
            }
            for event in [
                Event::Heartbeat(a),
                Event::Sweep(a),
                Event::JoinOrLeave(a),
                Event::Flush(a),
                Event::Emit(a),
                Event::JoinCommand(a),
            ] {
                simulation.after(1000, event);
            }
        }
        simulation.after(3_000_000, Event::LinkBreaks(0, 1));
        simulation
    }

    fn clock(&self, server: usize) -> u64 {
        let Server { clock_offset_us, drift, .. } = &self.servers[server];
        clock_offset_us + self.now_us + self.now_us * drift / 1_000_000
    }

    fn after(&mut self, pause_us: u64, event: Event) {
        self.count += 1;
        self.events.push(Reverse((self.now_us + pause_us, self.count)));
        self.due.insert(self.count, event);
    }

    fn between(&mut self, low: u64, high: u64) -> u64 {
        self.rng.random_range(low..high)
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let trip = match self.rng.random_range(0..1000) {
            0..970 => self.between(200, 5_000),
            970..999 => self.between(10_000, 800_000),
            // Longer than a peer may be silent.
            _ => self.between(1_000_000, 3_500_000),
        };
        let arrival = (self.now_us + trip).max(self.busy[from][to] + 1);
        self.busy[from][to] = arrival;
        self.after(arrival - self.now_us, Event::Arrive { from, to, message });
    }

    fn send_queued(&mut self, from: usize, queued: Queued) {
        for (to, broadcast) in queued.0.into_inner() {
            self.frames += 1;
            self.send(from, to, Message::Broadcast(broadcast));
        }
    }

    fn snapshot(&mut self, from: usize, to: usize) {
        self.flush(from);
        let opened = self.servers[from].local.rooms().collect();
        self.send(from, to, Message::Rooms(SNAPSHOT, Update { opened, ..Update::default() }));
        self.heartbeat(from, to);
    }

    fn heartbeat(&mut self, from: usize, to: usize) {
        let clock_us = self.clock(from);
        let server = &self.servers[from];
        let heartbeat = Heartbeat {
            applied: server.applied[to].0,
            clock_us,
            complete_until_us: server.local.complete_until_us(clock_us),
            difference_us: server.differences[to].reported_us(),
        };
        self.send(from, to, Message::Heartbeat(heartbeat));
    }

    fn flush(&mut self, server: usize) {
        let Some(update) = self.servers[server].local.update() else { return };
        for to in others(server) {
            self.send(server, to, Message::Rooms(RoomsPart::Update, update.clone()));
        }
    }

    fn join_or_leave(&mut self, server: usize, room: RoomKey, since_us: u64) {
        let now_us = self.now_us;
        let Server { local, joined, .. } = &mut self.servers[server];
        match joined.remove(&room) {
            Some(since) => {
                local.adjust(room, -1, since_us);
                self.memberships.push((server, room, since, now_us));
            }
            None => {
                local.adjust(room, 1, since_us);
                joined.insert(room, now_us);
            }
        }
    }

    fn emit(&mut self, by: usize, rooms: Vec<RoomKey>) {
        let (queued, clock_us, broadcast) = (Queued::default(), self.clock(by), self.emitted.len());
        let scope = Scope { namespace: NAMESPACE, rooms: &rooms };
        let frame = frame(broadcast, 0, &self.budget);
        self.servers[by].routes.send(scope, frame, || clock_us, &queued);
        self.emitted.push(Emitted { at_us: self.now_us, by, rooms });
        self.send_queued(by, queued);
    }

    fn command(&mut self, from: usize, to: usize, room: RoomKey) {
        let queued = Queued::default();
        let scope = Scope { namespace: NAMESPACE, rooms: &[room][..self.rng.random_range(0..2)] };
        self.servers[from].routes.catch_up([PeerSlot(to as u16)].into_iter(), scope, 0, &queued);
        self.send_queued(from, queued);
        self.send(from, to, Message::Command { room, after: self.emitted.len() });
    }

    fn arrive(&mut self, from: usize, to: usize, message: Message) {
        let (slot, clock_us, queued) = (PeerSlot(from as u16), self.clock(to), Queued::default());
        let server = &mut self.servers[to];
        match message {
            Message::Heartbeat(mut heartbeat) => {
                let difference = &mut server.differences[from];
                difference.note(clock_us, heartbeat.clock_us, heartbeat.difference_us);
                heartbeat.difference_us = difference.theirs_us();
                server.routes.on_heartbeat(slot, &heartbeat, clock_us);
            }
            Message::Rooms(part, rooms) => {
                assert_eq!(server.routes.interest(slot, part, rooms, &queued), (Complete(true), false));
            }
            Message::Command { room, after } => {
                let Some(joined) = server.joined.get(&room) else { return };
                // Only the last 300, because older broadcasts have arrived long ago.
                let last = self.emitted.iter().enumerate().take(after).skip(after.saturating_sub(300));
                for (broadcast, Emitted { at_us, by, rooms }) in last {
                    if *by == from && rooms.contains(&room) && at_us >= joined {
                        assert!(
                            self.received.contains_key(&(broadcast, to)),
                            "a command overtakes {broadcast}"
                        );
                    }
                }
            }
            Message::JoinCommand { room, at_us, seq } => {
                let since_us = server.routes.to_own_clock(slot, at_us).unwrap_or(0);
                if server.joined.contains_key(&room) {
                    server.local.adjust(room, 0, since_us);
                } else {
                    self.join_or_leave(to, room, since_us);
                }
                self.servers[to].applied[from] = seq;
            }
            Message::Broadcast(broadcast) => {
                let rooms = &self.emitted[broadcast].rooms;
                let joined_rooms: Vec<RoomKey> =
                    rooms.iter().copied().filter(|room| server.joined.contains_key(room)).collect();
                if !joined_rooms.is_empty() {
                    *self.received.entry((broadcast, to)).or_default() += 1;
                }
                // Only for broadcasts to one room. If a room was joined a moment ago, a broadcast with a second room may arrive before
                // older ones.
                for room in joined_rooms.into_iter().filter(|_| rooms.len() == 1) {
                    let before = self.last.insert((from, to, room), broadcast);
                    assert!(before.is_none_or(|before| before < broadcast), "{room:?} out of order");
                }
            }
        }
        self.send_queued(to, queued);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::JoinOrLeave(server) => {
                let (room, clock_us) = (self.room(), self.clock(server));
                self.join_or_leave(server, room, clock_us);
                let pause = self.between(1, 2_000_000);
                self.after(pause, Event::JoinOrLeave(server));
            }
            Event::Flush(server) => {
                self.flush(server);
                let pause = if self.rng.random_ratio(1, 4) { 300_000 } else { 5_000 };
                self.after(pause, Event::Flush(server));
            }
            Event::Heartbeat(server) => {
                others(server).for_each(|to| self.heartbeat(server, to));
                self.after(250_000, Event::Heartbeat(server));
            }
            Event::Sweep(server) => {
                let (queued, clock_us) = (Queued::default(), self.clock(server));
                let silent = self.servers[server].routes.sweep(clock_us, &queued);
                assert!(silent.iter().all(|(_, complete)| complete.0));
                self.send_queued(server, queued);
                self.after(100_000, Event::Sweep(server));
            }
            Event::Emit(server) => {
                let mut rooms = vec![self.room()];
                if self.rng.random_ratio(1, 5) {
                    rooms.push(self.room());
                    rooms.sort_unstable();
                    rooms.dedup();
                }
                self.emit(server, rooms.clone());
                if self.rng.random_ratio(1, 10) {
                    let to = others(server).nth(self.rng.random_range(0..SERVERS - 1)).unwrap();
                    self.command(server, to, rooms[0]);
                }
                let pause = self.between(1, 20_000);
                self.after(pause, Event::Emit(server));
            }
            // Sends a join command to another server, immediately followed by a broadcast, which must reach the new member.
            Event::JoinCommand(server) => {
                let to = others(server).nth(self.rng.random_range(0..SERVERS - 1)).unwrap();
                let new = (to, RoomKey(self.rng.random()));
                // Two servers may send the same join command. Each server's broadcasts must reach the member from its own command on.
                let same =
                    self.last_join_command.filter(|(to, _)| *to != server && self.rng.random_ratio(1, 2));
                let ((to, room), at_us) = (same.unwrap_or(new), self.clock(server));
                self.last_join_command = Some((to, room));
                self.servers[server].join_commands[to] += 1;
                let seq = Seq(self.servers[server].join_commands[to]);
                self.send(server, to, Message::JoinCommand { room, at_us, seq });
                self.servers[server].routes.on_join_command(PeerSlot(to as u16), &[room], seq, at_us);
                self.memberships.push((to, room, self.now_us, END_US));
                self.emit(server, vec![room]);
                let pause = self.between(300_000, 900_000);
                self.after(pause, Event::JoinCommand(server));
            }
            Event::Arrive { from, to, message } => self.arrive(from, to, message),
            Event::LinkBreaks(a, b) => {
                for (server, peer) in [(a, b), (b, a)] {
                    self.servers[server].differences[peer] = ClockOffset::default();
                }
                self.snapshot(a, b);
                self.snapshot(b, a);
                self.after(2_500_000, Event::LinkBreaks((a + 1) % SERVERS, (b + 1) % SERVERS));
            }
        }
    }

    fn room(&mut self) -> RoomKey {
        RoomKey(self.rng.random_range(0..ROOMS) << 40)
    }

    /// Returns the number of expected deliveries, of frames sent, and of broadcasts.
    fn run(mut self) -> (usize, usize, usize) {
        while let Some(Reverse((at_us, event))) =
            self.events.pop().filter(|Reverse((at_us, _))| *at_us < END_US)
        {
            self.now_us = at_us;
            let event = self.due.remove(&event).unwrap();
            self.handle(event);
        }
        for (server, Server { joined, .. }) in self.servers.iter().enumerate() {
            self.memberships.extend(joined.iter().map(|(room, since)| (server, *room, *since, END_US)));
        }
        let mut due = 0;
        for (broadcast, Emitted { at_us, by, rooms }) in self.emitted.iter().enumerate() {
            for (server, room, joined, left) in &self.memberships {
                let was_there = joined <= at_us && at_us + LONGEST_US < *left && at_us + LONGEST_US < END_US;
                if server != by && rooms.contains(room) && was_there {
                    due += 1;
                    let received = self.received.get(&(broadcast, *server)).copied().unwrap_or(0);
                    assert!(
                        received == 1,
                        "broadcast {broadcast} to {room:?} reached {server} {received} times"
                    );
                }
            }
        }
        assert!(self.received.values().all(|times| *times == 1), "delivered twice");
        (due, self.frames, self.emitted.len())
    }
}

fn others(server: usize) -> impl Iterator<Item = usize> {
    (0..SERVERS).filter(move |other| *other != server)
}

#[test]
fn a_join_counts_everywhere() {
    cases(10, |random| {
        let (due, frames, broadcasts) = Simulation::new(random.arbitrary()?).run();
        assert!(due > 100, "{due}");
        assert!(frames < broadcasts * (SERVERS - 1) * 9 / 10, "{frames} frames for {broadcasts} broadcasts");
        Ok(())
    });
}

#[test]
fn a_room_is_routed_as_soon_as_its_join_command_is_sent() {
    let (peer, room) = (PeerSlot(0), RoomKey(1 << 40));
    let routes =
        Routes::new(RoutesConfig { max_rooms_per_peer: 9, recent_bytes: 1 << 20, silent_us: 1_000_000 });
    routes.add(peer);
    let result = routes.interest(peer, SNAPSHOT, Update::default(), &Queued::default());
    assert_eq!(result, (Complete(true), false));
    let send_heartbeat = |at_us, applied| {
        let heartbeat =
            Heartbeat { applied, clock_us: at_us, complete_until_us: at_us, difference_us: Some(0) };
        assert!(routes.on_heartbeat(peer, &heartbeat, at_us));
    };
    let is_routed = || {
        let queued = Queued::default();
        let frame = frame(1, 0, &Budget::new(usize::MAX));
        routes.send(Scope { namespace: NAMESPACE, rooms: &[room] }, frame, || 50, &queued);
        !queued.0.into_inner().is_empty()
    };
    send_heartbeat(10, 0);
    assert!(!is_routed());
    routes.on_join_command(peer, &[room], Seq(1), 20);
    assert!(is_routed() && routes.rooms(peer) == 1);
    // The peer has applied the command, and reports no member by the next heartbeat.
    [30, 40].into_iter().for_each(|at_us| send_heartbeat(at_us, 1));
    assert!(!is_routed() && routes.rooms(peer) == 0);
    routes.on_join_command(peer, &[room], Seq(2), 50);
    let update = Update { since_us: 55, opened: vec![room], closed: Vec::new() };
    let result = routes.interest(peer, RoomsPart::Update, update, &Queued::default());
    assert_eq!(result, (Complete(true), false));
    [60, 70].into_iter().for_each(|at_us| send_heartbeat(at_us, 2));
    assert!(is_routed() && routes.rooms(peer) == 1);
}

#[test]
fn a_peer_is_counted_once_it_has_reported_its_rooms() {
    let (peer, limit) = (PeerSlot(0), 9);
    let routes =
        Routes::new(RoutesConfig { max_rooms_per_peer: limit, recent_bytes: 1 << 20, silent_us: 1_000_000 });
    routes.add(peer);
    let count = || (routes.lookup(NAMESPACE, &[]).len(), routes.peers_with(NAMESPACE).len());
    assert_eq!(count(), (1, 0), "it gets everything, and perhaps it has nothing");
    let send_snapshot = |opened| {
        let update = Update { opened, ..Update::default() };
        let _ = routes.interest(peer, SNAPSHOT, update, &Queued::default());
    };
    send_snapshot(vec![NAMESPACE]);
    assert_eq!(count(), (1, 1));
    send_snapshot(vec![RoomKey(1 << 40)]);
    assert_eq!(count(), (1, 0));
    send_snapshot((0..=limit as u64).map(RoomKey).collect());
    assert_eq!(count(), (1, 1), "it exceeds the room limit");
}

/// A client joins a quiet room while a busy one has used up the memory for late joins.
#[test]
fn a_busy_room_leaves_memory_for_the_others() {
    let (peer, busy, quiet) = (PeerSlot(0), RoomKey(1 << 40), RoomKey(2 << 40));
    let routes =
        Routes::new(RoutesConfig { max_rooms_per_peer: 9, recent_bytes: 1 << 20, silent_us: 1_000_000 });
    routes.add(peer);
    let result = routes.interest(peer, SNAPSHOT, Update::default(), &Queued::default());
    assert_eq!(result, (Complete(true), false));
    let heartbeat = Heartbeat { applied: 0, clock_us: 10, complete_until_us: 10, difference_us: Some(0) };
    assert!(routes.on_heartbeat(peer, &heartbeat, 10));
    let budget = Budget::new(usize::MAX);
    let send = |room, broadcast| {
        let (queued, frame) = (Queued::default(), frame(broadcast, 1000, &budget));
        routes.send(Scope { namespace: NAMESPACE, rooms: &[room] }, frame, || 20, &queued);
        assert!(queued.0.into_inner().is_empty());
    };
    (0..2_000).for_each(|_| send(busy, 1));
    send(quiet, 2);
    assert!(routes.recent_bytes() <= (1 << 20) * 9 / 8);
    let (update, queued) =
        (Update { since_us: 15, opened: vec![quiet], closed: Vec::new() }, Queued::default());
    assert_eq!(routes.interest(peer, RoomsPart::Update, update, &queued), (Complete(true), false));
    assert_eq!(queued.0.into_inner().len(), 1);
}
