//! The rule of the grid: a client has every flushed message of its rooms, once and in order, or is told.
//!
//! It has one excuse, a partition that outlasts the resume window in a cluster without named domains. The contract's other two need a cluster of
//! two hosts, or a server that starts behind a partition, and no cell has these.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{AddAssign, Range};
use std::time::Duration;

use roomcast_testing::socketio::replay::Room;
use serde::{Deserialize, Serialize};

/// A message. Its id is its index.
#[derive(Debug)]
pub(super) struct Said {
    /// A server, or a higher number for another process.
    pub(super) server: usize,
    pub(super) rooms: Vec<Room>,
    pub(super) at: Duration,
    pub(super) flushed: Option<Duration>,
    pub(super) has_flush_ended: bool,
}

#[derive(Default)]
pub(super) struct History {
    pub(super) said: Vec<Said>,
    /// The periods in which the sides of a partition had given each other up, until they had met again.
    pub(super) apart: Vec<Range<Duration>>,
    /// When servers have ended.
    pub(super) ends: BTreeMap<usize, Duration>,
}

/// What a client has received.
#[derive(Default)]
pub(super) struct Inbox {
    /// The messages in the order of their arrival, each with its time.
    got: Vec<(usize, Duration)>,
    /// The first verdict for each room.
    pub(super) joined: BTreeMap<Room, Duration>,
    /// The rooms that it has joined with a call of their own.
    pub(super) separate: BTreeSet<Room>,
    /// The last "incomplete" for each room. The client then reloads the room's state.
    told: BTreeMap<Room, Duration>,
    /// Each "complete": its room, the period that it vouches for, and its time.
    promises: Vec<(Room, Range<Duration>, Duration)>,
}

#[derive(Default)]
pub(super) struct Findings {
    /// An example of each kind of violation.
    pub(super) wrong: BTreeMap<&'static str, String>,
    /// The clients that got an "incomplete", once for each room.
    pub(super) told: Vec<(usize, Room)>,
    pub(super) counts: Counts,
}

#[derive(Default, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Counts {
    /// The flushed messages to the rooms of each client.
    pub(super) owed: usize,
    clients: usize,
    /// The clients that got an "incomplete", and those among them that lack no flushed message.
    told: usize,
    pub(super) needless: usize,
    /// The same for each room of a client, and for all messages. A server that returns with unflushed ones has to report them too.
    told_rooms: usize,
    pub(super) needless_rooms: usize,
}

impl History {
    /// The flushed messages to a room from a time on. Nobody learns of those whose server ended before the sides of a partition met.
    fn owed<'a>(&'a self, room: &Room, from: Duration) -> impl Iterator<Item = (usize, &'a Said)> {
        let is_excused = |said: &Said, flushed| {
            let end = self.ends.get(&said.server);
            self.apart.iter().any(|it| it.contains(&flushed) && end.is_some_and(|end| it.contains(end)))
        };
        self.said.iter().enumerate().filter(move |(_, said)| {
            said.at >= from
                && said.rooms.contains(room)
                && said.flushed.is_some_and(|at| !is_excused(said, at))
        })
    }
}

impl Inbox {
    pub(super) fn receive(&mut self, id: usize, now: Duration) {
        self.got.push((id, now));
    }

    /// `asked` is when the client connected.
    pub(super) fn receive_verdict(&mut self, room: Room, is_complete: bool, asked: Duration, now: Duration) {
        self.joined.entry(room.clone()).or_insert(now);
        if is_complete {
            self.promises.push((room.clone(), self.owed_from(&room)..asked, now));
        } else {
            self.told.insert(room, now);
        }
    }

    fn owed_from(&self, room: &Room) -> Duration {
        self.told.get(room).copied().unwrap_or(self.joined[room])
    }

    /// Call it when the cluster has been at rest for long enough to give up on a server.
    pub(super) fn judge(&self, client: usize, history: &History, findings: &mut Findings) {
        let mut note =
            |kind, text| _ = findings.wrong.entry(kind).or_insert(format!("client {client}: {text}"));
        let got = BTreeMap::from_iter(self.got.iter().copied());
        if got.len() < self.got.len() {
            note("twice", String::new());
        }
        for (room, period, at) in
            self.promises.iter().filter(|it| !history.apart.iter().any(|apart| apart.contains(&it.2)))
        {
            let mut owed = history.owed(room, period.start).filter(|(_, it)| it.flushed < Some(period.end));
            if let Some(first) = owed.find(|(id, _)| got.get(id).is_none_or(|got| got > at)) {
                note("wrongly complete", format!("{room:?} at {at:?} lacks {first:?}"));
            }
        }
        let mut lacks_nothing = true;
        for (room, joined) in &self.joined {
            let owed = BTreeSet::from_iter(history.owed(room, self.owed_from(room)).map(|(id, _)| id));
            findings.counts.owed += history.owed(room, *joined).count();
            if let Some(id) = owed.iter().find(|id| !got.contains_key(id)) {
                note(
                    "missing",
                    format!("{room:?} lacks {id} {:?}, told {:?}", history.said[*id], self.told.get(room)),
                );
            }
            // The contract orders the rooms of one call together, and a message to rooms of several calls with none of them.
            let has_order =
                |rooms: &[Room]| rooms.len() == 1 || !rooms.iter().any(|it| self.separate.contains(it));
            let mut newest = BTreeMap::new();
            let mut ids = self
                .got
                .iter()
                .map(|(id, _)| *id)
                .filter(|id| owed.contains(id) && has_order(&history.said[*id].rooms));
            if let Some(id) = ids.find(|id| newest.insert(history.said[*id].server, *id) > Some(*id)) {
                note("order", format!("{room:?} gets {id} at {:?}: {:?}", got[&id], history.said[id]));
            }
            if self.told.contains_key(room) {
                let mut all = history
                    .said
                    .iter()
                    .enumerate()
                    .filter(|(_, it)| it.at >= *joined && it.rooms.contains(room));
                findings.counts.told_rooms += 1;
                findings.counts.needless_rooms += usize::from(all.all(|(id, _)| got.contains_key(&id)));
                findings.told.push((client, room.clone()));
            }
            lacks_nothing &= history.owed(room, *joined).all(|(id, _)| got.contains_key(&id));
        }
        findings.counts.clients += 1;
        findings.counts.told += usize::from(!self.told.is_empty());
        findings.counts.needless += usize::from(!self.told.is_empty() && lacks_nothing);
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.owed += other.owed;
        self.clients += other.clients;
        self.told += other.told;
        self.needless += other.needless;
        self.told_rooms += other.told_rooms;
        self.needless_rooms += other.needless_rooms;
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { owed, clients, told, needless, told_rooms, needless_rooms } = self;
        write!(
            f,
            "{owed} deliveries to {clients} clients; {told} were told \"incomplete\", {needless} of them needlessly; by rooms {told_rooms} and {needless_rooms}"
        )
    }
}
