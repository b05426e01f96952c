//! The leave commands that wait in the queue (pure). The engine learns only from JavaScript whom they remove, so until then a replay must
//! not queue later messages of their rooms.

use std::collections::BTreeSet;

use crate::base::hash::HashMap;

/// The limit of the queue bounds its size.
#[derive(Default)]
pub(super) struct PendingLeaves {
    /// The arrival in milliseconds and the room keys of each command, by its number.
    commands: HashMap<u32, (i64, Vec<u64>)>,
    /// The same as room, arrival and number.
    by_room: BTreeSet<(u64, i64, u32)>,
}

impl PendingLeaves {
    pub(super) fn add(&mut self, number: u32, at_ms: i64, rooms: Vec<u64>) {
        self.by_room.extend(rooms.iter().map(|room| (*room, at_ms, number)));
        self.commands.insert(number, (at_ms, rooms));
    }

    pub(super) fn remove(&mut self, number: u32) {
        let Some((at_ms, rooms)) = self.commands.remove(&number) else { return };
        for room in rooms {
            self.by_room.remove(&(room, at_ms, number));
        }
    }

    /// Whether a command for this room had arrived by a time.
    pub(super) fn has(&self, room: u64, by_ms: i64) -> bool {
        self.by_room.range((room, i64::MIN, 0)..=(room, by_ms, u32::MAX)).next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_holds_only_the_later_messages_of_its_rooms() {
        let mut leaves = PendingLeaves::default();
        leaves.add(1, 10, vec![7, 9]);
        assert_eq!([leaves.has(7, 9), leaves.has(7, 10), leaves.has(8, 11)], [false, true, false]);
        leaves.remove(1);
        assert!(leaves.by_room.is_empty() && leaves.commands.is_empty());
    }
}
