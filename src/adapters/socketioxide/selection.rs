//! Selects sockets by their ids. In Node.js, each socket is in a room named after its id. socketioxide has no such rooms, so the sockets that
//! a selection names are put into temporary ones.

use std::sync::atomic::{AtomicU64, Ordering};

use socketioxide_core::Sid;
use socketioxide_core::adapter::{BroadcastFlags, BroadcastOptions, Room, SocketEmitter};

use super::RoomcastAdapter;
use super::members::RoomMembers;
use crate::quic::wire::{BroadcastHeader, FrameError};

/// Selects all sockets of the namespace.
pub(super) fn everyone() -> BroadcastOptions {
    let mut everyone = BroadcastOptions::default();
    everyone.add_flag(BroadcastFlags::Broadcast);
    everyone
}

/// The prefix of a temporary room.
const TEMPORARY: &str = "\0aside ";

/// Whether a room belongs into the lists that applications get.
pub(super) fn is_listed(room: &Room) -> bool {
    !room.starts_with(TEMPORARY)
}

/// The sender's broadcast options, without flags that this version does not know.
pub(super) fn options(header: &BroadcastHeader<'_>) -> Result<BroadcastOptions, FrameError> {
    let id = |sid: &str| sid.parse::<Sid>().map_err(|_| FrameError::Payload("invalid socket id"));
    let mut opts = BroadcastOptions::default();
    opts.rooms = header.rooms.iter().map(|room| owned(room)).collect();
    opts.except = header.except.iter().map(|room| owned(room)).collect();
    opts.sid = header.socket.map(id).transpose()?;
    for flag in [BroadcastFlags::Broadcast, BroadcastFlags::Volatile] {
        if header.flags & flag as u8 != 0 {
            opts.add_flag(flag);
        }
    }
    Ok(opts)
}

pub(super) fn owned(room: &str) -> Room {
    room.to_owned().into()
}

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Calls `action` with a selection in which the id of a local socket stands for that socket, among the rooms and the excepted ones.
    pub(super) fn with_ids<T>(
        &self,
        mut opts: BroadcastOptions,
        action: impl FnOnce(BroadcastOptions) -> T,
    ) -> T {
        let named = |rooms: &[Room]| -> Vec<Sid> {
            rooms.iter().filter_map(|room| room.parse().ok()).filter(|sid| self.is_local(*sid)).collect()
        };
        let selected = named(&opts.rooms);
        let excepted = named(&opts.except);
        if let Some(only) = self.single(&opts, &selected) {
            return action(only);
        }
        let mut temporary = Vec::new();
        for (sids, rooms) in [(selected, &mut opts.rooms), (excepted, &mut opts.except)] {
            if !sids.is_empty() {
                let room = self.join_temporary_room(&sids);
                rooms.push(room.clone());
                temporary.push((sids, room));
            }
        }
        let done = action(opts);
        for (sids, room) in temporary {
            let members = self.members.lock();
            sids.into_iter().for_each(|sid| self.leave_temporary_room(sid, &room, &members));
        }
        done
    }

    /// Calls `action` with a selection that excepts these sockets.
    pub(super) fn with_except<T>(
        &self,
        mut opts: BroadcastOptions,
        sids: &[Sid],
        action: impl FnOnce(BroadcastOptions) -> T,
    ) -> T {
        if opts.rooms.is_empty() && !opts.has_flag(BroadcastFlags::Broadcast) {
            // With a single selected socket, excepted rooms are ignored.
            opts.sid = opts.sid.filter(|sid| !sids.contains(sid));
            return action(opts);
        }
        if sids.is_empty() {
            return action(opts);
        }
        let room = self.join_temporary_room(sids);
        opts.except.push(room.clone());
        let done = action(opts);
        sids.iter().for_each(|sid| self.leave_temporary_room(*sid, &room, &self.members.lock()));
        done
    }

    /// The usual case, which needs no temporary room: one id, whose room has no members.
    fn single(&self, opts: &BroadcastOptions, selected: &[Sid]) -> Option<BroadcastOptions> {
        let ([_], [], &[sid]) = (&opts.rooms[..], &opts.except[..], selected) else { return None };
        if opts.sid == Some(sid) || !self.local.sockets(opts.clone()).is_empty() {
            return None;
        }
        let mut only = BroadcastOptions::new(sid);
        if opts.has_flag(BroadcastFlags::Volatile) {
            only.add_flag(BroadcastFlags::Volatile);
        }
        Some(only)
    }

    /// Puts sockets into a temporary room and returns its name.
    pub(super) fn join_temporary_room(&self, sids: &[Sid]) -> Room {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let room: Room = format!("{TEMPORARY}{}", LAST.fetch_add(1, Ordering::Relaxed)).into();
        sids.iter().for_each(|sid| self.local.add_all(*sid, room.clone()));
        room
    }

    /// Removes a socket from a temporary room. `_members` proves that the lock is held, so the socket cannot join another room meanwhile.
    pub(super) fn leave_temporary_room(&self, sid: Sid, room: &Room, _members: &RoomMembers) {
        self.local.del(sid, room.clone());
        // socketioxide would keep the entry of a disconnected socket forever. A connected one may be entering another temporary room.
        if !self.is_local(sid) && self.local.socket_rooms(sid).is_empty() {
            self.local.del_all(sid);
        }
    }
}
