//! An index of the rooms of all servers by name, for room watches (pure).
//!
//! Each server sends a snapshot of its rooms, then deltas. A room is open while at least one server has it.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::base::event::RoomEvent;
use crate::base::hash::HashMap;
use crate::engine::rpc::fan_in::ServerKey;

/// The rooms of all servers.
///
/// The messages of a server are applied in order: [`begin`](Self::begin), [`add`](Self::add) and [`end`](Self::end) for a snapshot,
/// [`add`](Self::add) and [`remove`](Self::remove) for deltas. [`gone`](Self::gone) removes a server. These functions append events to
/// `out`: [`RoomEvent::RoomOpened`] and [`RoomEvent::RoomClosed`], which alternate for each room.
#[derive(Debug, Default)]
pub(crate) struct RoomIndex {
    namespaces: HashMap<Arc<str>, HashMap<Arc<str>, Servers>>,
    /// The number of the last snapshot of each server, counted from 1.
    snapshots: HashMap<ServerKey, u32>,
    /// The number of rooms in all namespaces.
    rooms: usize,
    max_rooms: usize,
    /// How often a room was omitted because of `max_rooms`.
    pub(crate) refused: u64,
}

/// The servers that have a room, each with the number of the snapshot that was current when it last reported the room. 0 before its first
/// snapshot.
type Servers = SmallVec<(ServerKey, u32), 2>;

impl RoomIndex {
    /// An empty table for at most `max_rooms` rooms in all namespaces together.
    pub(crate) fn new(max_rooms: usize) -> Self {
        Self { max_rooms, ..Self::default() }
    }

    /// Begins a server's snapshot. [`end`](Self::end) removes the rooms that were not added in between. A second call restarts the
    /// snapshot.
    pub(crate) fn begin(&mut self, server: ServerKey) {
        let snapshot = self.snapshots.entry(server).or_default();
        *snapshot = snapshot.wrapping_add(1);
    }

    /// Adds a server's room. If the index is full, a new room is omitted and counted.
    pub(crate) fn add(&mut self, server: ServerKey, ns: &str, room: &str, out: &mut Vec<RoomEvent>) {
        let snapshot = self.snapshots.get(&server).copied().unwrap_or(0);
        if let Some(servers) = self.namespaces.get_mut(ns).and_then(|rooms| rooms.get_mut(room)) {
            match servers.iter_mut().find(|(other, _)| *other == server) {
                Some((_, last_snapshot)) => *last_snapshot = snapshot,
                None => servers.push((server, snapshot)),
            }
            return;
        }
        if self.rooms >= self.max_rooms {
            self.refused += 1;
            return;
        }
        let ns = self.namespaces.get_key_value(ns).map_or_else(|| ns.into(), |(ns, _)| Arc::clone(ns));
        let room: Arc<str> = room.into();
        let rooms = self.namespaces.entry(Arc::clone(&ns)).or_default();
        rooms.insert(Arc::clone(&room), Servers::from([(server, snapshot)]));
        self.rooms += 1;
        out.push(RoomEvent::RoomOpened { ns, room });
    }

    /// Removes a room of a server. Does nothing if the server did not have it.
    pub(crate) fn remove(&mut self, server: ServerKey, ns: &str, room: &str, out: &mut Vec<RoomEvent>) {
        let Some((ns, rooms)) = self.namespaces.get_key_value_mut(ns) else { return };
        let Some(servers) = rooms.get_mut(room) else { return };
        servers.retain(|(other, _)| *other != server);
        if !servers.is_empty() {
            return;
        }
        let ns = Arc::clone(ns);
        if let Some((room, _)) = rooms.remove_entry(room) {
            self.rooms -= 1;
            if rooms.is_empty() {
                self.namespaces.remove(&ns);
            }
            out.push(RoomEvent::RoomClosed { ns, room });
        }
    }

    /// Ends the snapshot of a server, and removes the rooms that were not in it.
    pub(crate) fn end(&mut self, server: ServerKey, out: &mut Vec<RoomEvent>) {
        let snapshot = self.snapshots.get(&server).copied().unwrap_or(0);
        self.forget(|(other, last_snapshot)| other == server && last_snapshot != snapshot, out);
    }

    /// Removes a server with all its rooms.
    pub(crate) fn gone(&mut self, server: ServerKey, out: &mut Vec<RoomEvent>) {
        self.snapshots.remove(&server);
        self.forget(|(other, _)| other == server, out);
    }

    /// Removes all server entries for which `stale` is true.
    fn forget(&mut self, stale: impl Fn((ServerKey, u32)) -> bool, out: &mut Vec<RoomEvent>) {
        let before = out.len();
        self.namespaces.retain(|ns, rooms| {
            rooms.retain(|room, servers| {
                servers.retain(|server| !stale(*server));
                if servers.is_empty() {
                    out.push(RoomEvent::RoomClosed { ns: Arc::clone(ns), room: Arc::clone(room) });
                }
                !servers.is_empty()
            });
            if rooms.len() < rooms.capacity() / 4 {
                rooms.shrink_to_fit();
            }
            !rooms.is_empty()
        });
        self.rooms -= out.len() - before;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use arbtest::arbitrary::{Result, Unstructured};

    use super::*;
    use crate::tests::cases;

    fn opened(ns: &str, room: &str) -> RoomEvent {
        RoomEvent::RoomOpened { ns: ns.into(), room: room.into() }
    }

    fn closed(ns: &str, room: &str) -> RoomEvent {
        RoomEvent::RoomClosed { ns: ns.into(), room: room.into() }
    }

    #[test]
    fn a_room_opens_with_the_first_node_and_closes_with_the_last() {
        let (mut index, mut out) = (RoomIndex::new(10), Vec::new());
        index.add(1, "/", "r", &mut out);
        index.add(2, "/", "r", &mut out);
        index.add(1, "/chat", "r", &mut out);
        index.remove(1, "/", "r", &mut out);
        index.remove(1, "/", "r", &mut out);
        assert_eq!(std::mem::take(&mut out), [opened("/", "r"), opened("/chat", "r")]);
        index.gone(2, &mut out);
        assert_eq!(std::mem::take(&mut out), [closed("/", "r")]);
        index.remove(1, "/chat", "r", &mut out);
        assert_eq!((std::mem::take(&mut out), index.rooms), (vec![closed("/chat", "r")], 0));
        assert!(index.namespaces.is_empty());
    }

    #[test]
    fn rooms_that_a_snapshot_repeats_cause_no_events() {
        let (mut index, mut out) = (RoomIndex::new(10), Vec::new());
        index.add(1, "/", "stays", &mut out);
        index.add(1, "/", "goes", &mut out);
        out.clear();
        index.begin(1);
        index.add(1, "/", "goes", &mut out);
        // The link broke and was reestablished.
        index.begin(1);
        index.add(1, "/", "stays", &mut out);
        index.add(1, "/", "new", &mut out);
        assert_eq!(out, [opened("/", "new")]);
        index.end(1, &mut out);
        index.end(1, &mut out);
        assert_eq!(out, [opened("/", "new"), closed("/", "goes")]);
    }

    #[test]
    fn rooms_over_the_limit_are_counted_and_cause_no_events() {
        let (mut index, mut out) = (RoomIndex::new(1), Vec::new());
        index.add(1, "/", "a", &mut out);
        index.add(1, "/", "b", &mut out);
        index.add(2, "/", "a", &mut out);
        index.remove(1, "/", "b", &mut out);
        assert_eq!((index.refused, out.len()), (1, 1));
        index.gone(1, &mut out);
        index.gone(2, &mut out);
        index.add(2, "/", "b", &mut out);
        assert_eq!(out, [opened("/", "a"), closed("/", "a"), opened("/", "b")]);
    }

    #[derive(Debug, Clone)]
    enum Step {
        Begin(ServerKey),
        Add(ServerKey, u8, u8),
        Remove(ServerKey, u8, u8),
        End(ServerKey),
        Gone(ServerKey),
    }

    fn random_step(random: &mut Unstructured<'_>) -> Result<Step> {
        let node = random.int_in_range(0..=2)?;
        let (ns, room) = (random.int_in_range(0..=1)?, random.int_in_range(0..=3)?);
        Ok(match random.int_in_range(0..=11)? {
            0 => Step::Begin(node),
            1..7 => Step::Add(node, ns, room),
            7..10 => Step::Remove(node, ns, room),
            10 => Step::End(node),
            _ => Step::Gone(node),
        })
    }

    type Rooms = BTreeMap<(String, String), BTreeSet<ServerKey>>;

    /// A simple implementation of the same rules, with sets.
    #[derive(Default)]
    struct Model {
        rooms: Rooms,
        snapshot: BTreeMap<ServerKey, BTreeSet<(String, String)>>,
    }

    impl Model {
        fn apply(&mut self, step: &Step, max_rooms: usize) {
            let name = |ns: u8, room: u8| (format!("/{ns}"), format!("r{room}"));
            match *step {
                Step::Begin(node) => _ = self.snapshot.insert(node, BTreeSet::new()),
                Step::Add(node, ns, room) => {
                    let name = name(ns, room);
                    if self.rooms.len() < max_rooms || self.rooms.contains_key(&name) {
                        self.rooms.entry(name.clone()).or_default().insert(node);
                        self.snapshot.entry(node).and_modify(|snapshot| _ = snapshot.insert(name));
                    }
                }
                Step::Remove(node, ns, room) => {
                    self.rooms.entry(name(ns, room)).and_modify(|nodes| _ = nodes.remove(&node));
                }
                Step::End(node) => {
                    let Some(snapshot) = self.snapshot.remove(&node) else { return };
                    for (name, nodes) in &mut self.rooms {
                        if !snapshot.contains(name) {
                            nodes.remove(&node);
                        }
                    }
                }
                Step::Gone(node) => {
                    self.snapshot.remove(&node);
                    self.rooms.values_mut().for_each(|nodes| _ = nodes.remove(&node));
                }
            }
            self.rooms.retain(|_, nodes| !nodes.is_empty());
        }
    }

    #[test]
    fn agrees_with_a_plain_model() {
        cases(256, |random| {
            let max_rooms = *random.choose(&[3, 100])?;
            let (mut index, mut model) = (RoomIndex::new(max_rooms), Model::default());
            for _ in 0..random.int_in_range(0..=199)? {
                let step = random_step(random)?;
                let before: BTreeSet<_> = model.rooms.keys().cloned().collect();
                model.apply(&step, max_rooms);
                let after: BTreeSet<_> = model.rooms.keys().cloned().collect();
                let mut expected: Vec<RoomEvent> =
                    after.difference(&before).map(|(ns, room)| opened(ns, room)).collect();
                expected.extend(before.difference(&after).map(|(ns, room)| closed(ns, room)));
                let mut out = Vec::new();
                match step {
                    Step::Begin(node) => index.begin(node),
                    Step::Add(node, ns, room) => {
                        index.add(node, &format!("/{ns}"), &format!("r{room}"), &mut out);
                    }
                    Step::Remove(node, ns, room) => {
                        index.remove(node, &format!("/{ns}"), &format!("r{room}"), &mut out);
                    }
                    Step::End(node) => index.end(node, &mut out),
                    Step::Gone(node) => index.gone(node, &mut out),
                }
                out.sort_by_key(|event| format!("{event:?}"));
                expected.sort_by_key(|event| format!("{event:?}"));
                assert_eq!(out, expected);
                assert_eq!(index.rooms, after.len());
            }
            Ok(())
        });
    }
}
