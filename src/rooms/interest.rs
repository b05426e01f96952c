//! Interest updates: the snapshots and deltas that advertise this server's rooms to its peers (pure).
//!
//! Each delta is encoded once and shared by all links. A link that is new or too far behind sends a snapshot instead.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::base::ids::RoomKey;
use crate::quic::wire::{FrameError, MIN_FRAME_LIMIT_BYTES, RoomsPart, encode_rooms};
use crate::rooms::local::LocalRooms;

/// The maximum memory of retained updates, in bytes. A link that needs older ones sends a snapshot instead.
const UPDATES_BYTES: usize = 1 << 20;
/// The memory of an update beside its frame: its slot in the queue, and two allocations. For a single room, that is nine tenths of it.
const OVERHEAD_BYTES: usize = 128;
/// The maximum number of rooms in an update. If more rooms change at once, all links send a snapshot.
const UPDATE_ROOMS: usize = 32 * 1024;
const _: () = assert!(UPDATE_ROOMS * size_of::<RoomKey>() <= MIN_FRAME_LIMIT_BYTES / 2);
/// The maximum number of rooms in one snapshot frame. Links interleave messages with these frames.
const SNAPSHOT_ROOMS: usize = 8 * 1024;

/// This server's rooms, and the updates that links have yet to send.
///
/// Inputs: `rooms` for joins and leaves, and [`want_namespace`](Self::want_namespace). [`flush`](Self::flush) creates the next update.
/// [`next`](Self::next) returns the frames for a link.
#[derive(Debug, Default)]
pub(crate) struct InterestLog {
    pub(crate) rooms: LocalRooms,
    /// The namespaces in which this server subscribes to every broadcast, each with the time of subscription.
    namespaces: Vec<(RoomKey, u64)>,
    /// The number of updates so far.
    pub(crate) version: u64,
    /// The most recent updates.
    updates: VecDeque<Bytes>,
    /// The memory of `updates`.
    bytes: usize,
}

/// The interest frames that a link has to send next.
#[derive(Debug)]
pub(crate) struct InterestUpdates {
    pub(crate) frames: Vec<Bytes>,
    /// Whether the frames replace all rooms previously advertised to the peer.
    pub(crate) is_snapshot: bool,
    /// After these frames the peer knows of every join before this time.
    pub(crate) complete_until_us: u64,
}

impl InterestLog {
    /// Subscribes to every broadcast in a namespace. Returns whether the subscription is new.
    pub(crate) fn want_namespace(&mut self, key: RoomKey, now_us: u64) -> bool {
        if self.namespaces.iter().any(|(wanted, _)| *wanted == key) {
            return false;
        }
        self.namespaces.push((key, now_us));
        self.add(encode_rooms(RoomsPart::Namespaces, now_us, &[key], &[]));
        true
    }

    /// Creates an update from the changes since the last one. Returns whether there were any.
    pub(crate) fn flush(&mut self) -> bool {
        let Some(update) = self.rooms.update() else { return false };
        if update.opened.len() + update.closed.len() > UPDATE_ROOMS {
            // Clearing the log forces every link to send a snapshot.
            self.updates.clear();
            self.bytes = 0;
            self.version += 1;
        } else {
            self.add(encode_rooms(RoomsPart::Update, update.since_us, &update.opened, &update.closed));
        }
        true
    }

    fn add(&mut self, update: Result<Bytes, FrameError>) {
        // Cannot fail: an update is far below the frame limits.
        let Ok(update) = update else { return };
        self.version += 1;
        self.bytes += update.len() + OVERHEAD_BYTES;
        self.updates.push_back(update);
        while self.bytes > UPDATES_BYTES
            && let Some(oldest) = self.updates.pop_front()
        {
            self.bytes -= oldest.len() + OVERHEAD_BYTES;
        }
    }

    /// The frames that a link has to send next. `sent` is the link's cursor: the number of updates that it has sent, or `None` for a new
    /// link. It is advanced to the current version.
    pub(crate) fn next(&self, sent: &mut Option<u64>, now_us: u64) -> InterestUpdates {
        let complete_until_us = self.rooms.complete_until_us(now_us);
        let behind = sent.map(|sent| self.version - sent).and_then(|behind| usize::try_from(behind).ok());
        *sent = Some(self.version);
        let (frames, is_snapshot) = match behind.and_then(|behind| self.updates.len().checked_sub(behind)) {
            Some(from) => (self.updates.range(from..).cloned().collect(), false),
            None => (self.snapshot(), true),
        };
        InterestUpdates { frames, is_snapshot, complete_until_us }
    }

    fn snapshot(&self) -> Vec<Bytes> {
        let rooms: Vec<RoomKey> = self.rooms.rooms().collect();
        let mut parts: Vec<&[RoomKey]> = rooms.chunks(SNAPSHOT_ROOMS).collect();
        if parts.is_empty() {
            parts.push(&[]);
        }
        let last = parts.len() - 1;
        let part = |(at, rooms): (usize, &[RoomKey])| {
            encode_rooms(RoomsPart::Snapshot { first: at == 0, last: at == last }, 0, rooms, &[])
        };
        let mut frames: Vec<Bytes> = parts.into_iter().enumerate().flat_map(part).collect();
        let namespace = |(key, since_us): &(RoomKey, u64)| {
            encode_rooms(RoomsPart::Namespaces, *since_us, &[*key], &[]).ok()
        };
        frames.extend(self.namespaces.iter().filter_map(namespace));
        frames
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::{Header, LENGTH_BYTES, decode_header, decode_keys};

    fn read(frames: &[Bytes]) -> Vec<(RoomsPart, Vec<RoomKey>, Vec<RoomKey>)> {
        let read = |frame: &Bytes| match decode_header(&frame[LENGTH_BYTES..]).unwrap() {
            (Header::Rooms(header), used) => {
                let (opened, closed) = decode_keys(header.opened, &frame[LENGTH_BYTES + used..]).unwrap();
                (header.part, opened, closed)
            }
            (header, _) => panic!("{header:?}"),
        };
        frames.iter().map(read).collect()
    }

    #[test]
    fn a_link_sends_a_snapshot_and_then_deltas() {
        let (mut log, mut sent) = (InterestLog::default(), None);
        let snapshot = RoomsPart::Snapshot { first: true, last: true };
        assert_eq!(read(&log.next(&mut sent, 5).frames), [(snapshot, vec![], vec![])]);
        log.rooms.adjust(RoomKey(1), 1, 10);
        assert_eq!(log.next(&mut sent, 20).complete_until_us, 10, "the join is not flushed yet");
        assert!(log.flush() && !log.flush());
        let updates = log.next(&mut sent, 20);
        assert_eq!(updates.complete_until_us, 20);
        assert_eq!(read(&updates.frames), [(RoomsPart::Update, vec![RoomKey(1)], vec![])]);
        assert!(log.next(&mut sent, 20).frames.is_empty());
        assert!(log.want_namespace(RoomKey(9), 30) && !log.want_namespace(RoomKey(9), 40));
        let namespace = (RoomsPart::Namespaces, vec![RoomKey(9)], vec![]);
        assert_eq!(read(&log.next(&mut sent, 50).frames), std::slice::from_ref(&namespace));
        assert_eq!(read(&log.next(&mut None, 50).frames), [(snapshot, vec![RoomKey(1)], vec![]), namespace]);
    }

    #[test]
    fn a_link_that_is_far_behind_sends_a_snapshot() {
        let (mut log, mut sent) = (InterestLog::default(), None);
        log.next(&mut sent, 0);
        let mut behind = sent;
        // Keys are hashes, so they are spread over all 64 bits.
        let key = |room: u64| RoomKey(room.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        for room in 0..UPDATE_ROOMS as u64 + 1 {
            log.rooms.adjust(key(room), 1, 1);
        }
        log.flush();
        let frames = read(&log.next(&mut sent, 2).frames);
        assert_eq!(frames.len(), 5);
        assert_eq!(frames.iter().map(|(_, opened, _)| opened.len()).sum::<usize>(), UPDATE_ROOMS + 1);
        assert_eq!(frames[0].0, RoomsPart::Snapshot { first: true, last: false });
        assert_eq!(frames[4].0, RoomsPart::Snapshot { first: false, last: true });

        for room in 0..60_000 {
            log.rooms.adjust(key(1 << 40 | room), 1, 1);
            log.flush();
        }
        assert!(log.bytes <= UPDATES_BYTES && log.updates.len() < UPDATES_BYTES / OVERHEAD_BYTES);
        assert!(matches!(read(&log.next(&mut behind, 2).frames)[0].0, RoomsPart::Snapshot { .. }));
    }
}
