//! Clients that come back and get what they missed.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use serde::Deserialize;
use socketioxide_core::adapter::errors::SocketError;
use socketioxide_core::adapter::{BroadcastFlags, BroadcastOptions, Room, SocketEmitter};
use socketioxide_core::packet::Packet;
use socketioxide_core::parser::Parse;
use socketioxide_core::{Sid, Value};

use super::adapter::RoomcastAdapter;
use crate::engine::missed::LogGuard;
use crate::engine::missed::returns::{Place, ReturnHost, Returning, Said};
use crate::hash::HashSet;
use crate::ids::{RoomKey, RunId};
use crate::rooms::history::History;
use crate::wire::events::decode_value;
use crate::wire::{PayloadKind, marks};

/// The local room of clients that come back. Until they have what they missed, they do not get messages to everybody.
const RETURNING: &str = "\0returning";
/// How the names of the rooms of [`late_room`] begin.
const LATE: &str = "\0late ";

#[derive(Deserialize)]
struct Auth {
    roomcast: Said,
}

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Locks the kept messages, if a message of this server is to be one of them.
    pub(super) fn log_for(&self, opts: &BroadcastOptions) -> Option<LogGuard<'_>> {
        let kept = self.kept.get()?;
        let is_one = opts.rooms.is_empty() && !opts.has_flag(BroadcastFlags::Broadcast);
        let is_kept = !is_one
            && opts.server_id.is_none()
            && !opts.has_flag(BroadcastFlags::Volatile)
            && !opts.has_flag(BroadcastFlags::Local);
        is_kept.then(|| kept.lock())
    }

    /// Excepts clients that have not got yet what they missed. They get a message with a mark from the history.
    pub(super) fn but_returning(
        &self,
        mark: Option<(RunId, u64)>,
        mut opts: BroadcastOptions,
    ) -> BroadcastOptions {
        let Some((run, _)) = mark else { return opts };
        if opts.rooms.is_empty() && self.returning.load(Ordering::Acquire) > 0 {
            opts.except.push(RETURNING.into());
        }
        if self.late.load(Ordering::Acquire) > 0 {
            let keys = opts.rooms.iter().map(|room| self.ns.room(room));
            let everyone = opts.rooms.is_empty().then(|| self.ns.everyone());
            let late: Vec<Room> = keys.chain(everyone).map(|room| late_room(run, room)).collect();
            opts.except.extend(late);
        }
        opts
    }

    /// Reads what a page says when it connects. `None` if it does not use `keepUp`.
    pub(super) fn read_auth(&self, auth: Option<&Value>) -> Option<Arc<Returning>> {
        let kept = self.kept.get()?;
        let Auth { roomcast } = self.local.parser().decode_default(auth).ok()?;
        Some(Arc::new(Returning::new(kept, roomcast)))
    }

    /// Says that `rejoin` only joins where nothing is kept.
    pub(super) fn warn_without_history(&self) {
        if self.kept.get().is_none() && self.ctr.warnings.rejoin.is_due() {
            let (node, ns) = (&self.ctr.engine.router.id, &self.ns);
            tracing::warn!(%node, %ns, "`rejoin` only joins: clients get what they missed with `RoomcastAdapterCtr::new(&node).keep_missed()`");
        }
    }

    /// Whether a client comes back to a room and has not joined it yet.
    pub(super) fn is_coming(&self, sid: Sid, room: &Room) -> bool {
        let members = self.members.lock();
        members.returning.contains_key(&sid)
            && members.sockets.get(&sid).is_some_and(|rooms| rooms.contains_key(&**room))
            && !self.local.socket_rooms(sid).contains(room)
    }

    /// No longer holds back messages to rooms that a client has left.
    pub(super) fn leave_late(&self, sid: Sid, rooms: &[Room]) {
        if self.late.load(Ordering::Acquire) > 0 {
            let ends: Vec<String> = rooms.iter().map(|room| late_end(self.ns.room(room))).collect();
            let mut late = self.local.socket_rooms(sid);
            late.retain(|room| room.starts_with(LATE) && ends.iter().any(|end| room.ends_with(end)));
            self.local.del(sid, late.into_iter().collect::<Vec<_>>());
        }
    }

    /// The rooms that a client comes back to and has not joined yet.
    pub(super) fn coming(&self, sid: Sid) -> Vec<Room> {
        let rooms = self.members.lock().sockets.get(&sid).cloned().unwrap_or_default();
        rooms
            .keys()
            .map(|room| Room::from(room.to_string()))
            .filter(|room| self.is_coming(sid, room))
            .collect()
    }

    fn gone(&self, sid: Sid) {
        if !self.is_here(sid) {
            self.leave_all(sid);
        }
    }
}

/// Whether a room only says what a client still has to get.
pub(super) fn is_for_returns(room: &str) -> bool {
    room == RETURNING || room.starts_with(LATE)
}

/// The local room of clients that do not get the messages of a run to a room, because they still wait for earlier ones.
fn late_room(run: RunId, room: RoomKey) -> Room {
    format!("{LATE}{}{}", marks::run_name(run), late_end(room)).into()
}

/// The end of the name of every [`late_room`] of a room.
fn late_end(room: RoomKey) -> String {
    format!(" {:x}", room.0)
}

fn late_rooms(runs: &HashSet<RunId>, places: &[Place]) -> Vec<Room> {
    runs.iter().flat_map(|run| places.iter().map(|place| late_room(*run, place.key))).collect()
}

impl<E: SocketEmitter> ReturnHost for RoomcastAdapter<E> {
    type Client = Sid;

    fn kind(&self) -> PayloadKind {
        self.kind
    }

    fn is_here(&self, sid: &Sid) -> bool {
        self.is_here(*sid)
    }

    fn join(&self, sid: &Sid, rooms: Vec<Room>) {
        self.join(*sid, rooms, None);
    }

    fn open(&self, sid: &Sid, rooms: &[Option<Room>]) {
        let is_for_all = rooms.contains(&None);
        {
            // Waits for the message that is just being delivered: it is not for this client.
            let _log = self.kept.get().map(|kept| kept.lock());
            if is_for_all {
                self.local.add_all(*sid, RETURNING);
            }
            self.returning.fetch_add(1, Ordering::AcqRel);
        }
        let mut members = self.members.lock();
        *members.returning.entry(*sid).or_default() += 1;
        if is_for_all {
            // The client was connected before, so it gets late messages, too.
            let place = members.newest.iter().rposition(|(_, newest)| newest == sid);
            place.map(|place| members.newest.remove(place));
        }
        members.join(*sid, &rooms.iter().flatten().cloned().collect::<Vec<_>>(), None);
    }

    fn send(&self, sid: &Sid, kind: PayloadKind, attachments: &[u32], payload: &Bytes) -> bool {
        let Ok(event) = decode_value(kind, attachments, payload) else { return true };
        let only = BroadcastOptions::new(*sid);
        let sent = self.local.broadcast(Packet::event(self.local.path().clone(), event), only);
        !sent.is_err_and(|errors| errors.iter().any(|e| matches!(e, SocketError::InternalChannelFull)))
    }

    fn enter(&self, sid: &Sid, places: &[Place], silent: &HashSet<RunId>, _: &History) {
        if !silent.is_empty() {
            self.late.fetch_add(1, Ordering::AcqRel);
            self.local.add_all(*sid, late_rooms(silent, places));
        }
        let mut members = self.members.lock();
        let mut of_socket = members.sockets.get_mut(sid);
        for Place { room, since_us, .. } in places {
            let Some(room) = room else {
                self.local.del(*sid, RETURNING);
                continue;
            };
            // It may have left the room meanwhile.
            if let Some(joined_us) = of_socket.as_mut().and_then(|rooms| rooms.get_mut(&**room)) {
                // Late messages are for it, too, if it was there when they were emitted.
                *joined_us = since_us.max(&0).cast_unsigned().min(*joined_us);
                self.local.add_all(*sid, room.clone());
            }
        }
    }

    fn entered(&self, sid: &Sid) {
        self.returning.fetch_sub(1, Ordering::AcqRel);
        let mut members = self.members.lock();
        if let Some(returns) = members.returning.get_mut(sid) {
            *returns -= 1;
            if *returns == 0 {
                members.returning.remove(sid);
            }
        }
        drop(members);
        self.gone(*sid);
    }

    fn answered(&self, sid: &Sid, places: &[Place], runs: &HashSet<RunId>) {
        self.local.del(*sid, late_rooms(runs, places));
    }

    fn is_over(&self, sid: &Sid) {
        self.late.fetch_sub(1, Ordering::AcqRel);
        self.gone(*sid);
    }
}
