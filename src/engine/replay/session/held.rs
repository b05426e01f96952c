//! Sends the live messages that a gate holds back, ahead of a leave or a disconnect of their client (pure).
//!
//! The command does not wait for the gate: it has to take effect at once, and neither a slow client nor a stalled server may delay it. So the
//! messages go out at once too, from this server's log, each behind the missed messages of its origin that the log has.
//!
//! Invariant: these messages prove nothing, so they move no cursor. Their rooms are frozen on the client, which drops them when a later replay
//! repeats them. If one may have overtaken an older message, the tickets of their rooms are marked first, so that no such replay is complete.

use std::cell::RefCell;
use std::sync::Arc;

use socketioxide_core::Value;

use super::catch_up::{awaits_local, encode_for_client, in_order};
use super::proof::Route;
use super::protocol::RoomName;
use super::{Room, SessionState};
use crate::base::ids::InstanceId;
use crate::engine::replay::Context;
use crate::engine::replay::log::{Entry, Message};
use crate::engine::replay::range::Cursor;
use crate::engine::replay::room_id::RoomId;
use crate::engine::replay::verdict::Incomplete;

/// A message counts as at least this.
const MESSAGE_BYTES: usize = 256;
/// The most messages for one client: half of those that it can deduplicate.
const MAX_MESSAGES: usize = 8192;

/// What an adapter that delivers by itself has yet to read from its queue.
pub(crate) struct Unread {
    /// The broadcasts after this [`Entry::number`]. They are newer than the command that the adapter executes.
    pub(crate) after: u64,
    /// The messages that the client was sent from the log. A disconnect would discard them.
    pub(crate) replayed: Vec<Arc<Entry>>,
}

/// The messages that precede a command.
struct Held {
    entries: Vec<Arc<Entry>>,
    /// The rooms that have any.
    rooms: Vec<RoomId>,
    /// Whether the oldest ones are left out, because of the [`Budget`](super::budget::Budget) or [`MAX_MESSAGES`].
    is_cut: bool,
    /// Whether the client may lack an older message of the same origin.
    has_hole: bool,
}

impl SessionState {
    /// The client is about to leave rooms. Returns whether it was sent anything.
    pub(super) fn before_leave(&mut self, names: &[RoomName], cx: &Context<'_>) -> bool {
        let is_gated = |key: &RoomId| self.rooms.get(key).is_some_and(|room| room.catch_up.is_some());
        let keys: Vec<_> = names.iter().map(|name| self.key(name)).filter(is_gated).collect();
        if keys.is_empty() {
            return false;
        }
        self.check_removals(cx);
        self.end_unknown_tickets(&keys, cx);
        let unread = Unread { replayed: Vec::new(), ..self.target.unread() };
        let Some(held) = self.held(keys, &unread, cx) else { return false };
        if held.has_hole {
            // The message may be from a third server's log, and would then move the cursor of the live rooms too far.
            self.freeze(cx);
        }
        self.send_held(&held, None, cx);
        true
    }

    /// The client is about to be disconnected. Returns `None` if there is nothing to send. An adapter with a local origin gets the events, and
    /// writes them itself.
    pub(super) fn before_disconnect(&mut self, cx: &Context<'_>) -> Option<Vec<Value>> {
        // Clients that an application rejects at once must not fill the table.
        if self.is_partial || !self.claims.is_empty() || self.rooms.values().any(|room| room.has_ticket) {
            self.record_removal(Default::default(), cx);
        }
        self.check_removals(cx);
        if !self.is_admitted {
            // The application rejects the client, which gets no broadcast from before it connected.
            self.end_ticket(self.everyone);
            self.is_rejected = true;
        }
        let keys: Vec<_> = self.rooms.keys().copied().collect();
        self.end_unknown_tickets(&keys, cx);
        let held = self.held(keys, &self.target.unread(), cx)?;
        self.has_sent_last = true;
        // Also without a hole, because the adapter may discard the unread broadcasts to live rooms.
        self.freeze(cx);
        let events = self.target.local_origin().map(|_| RefCell::default());
        self.send_held(&held, events.as_ref(), cx);
        Some(events.unwrap_or_default().into_inner())
    }

    /// Like [`flush`](Self::flush), but also if the client's buffer is full.
    pub(super) fn flush_anyway(&mut self) {
        let Self { control, target, .. } = self;
        if self.connected_ms.is_some() {
            control.flush(target.kind(), |event| target.send_anyway(None, event));
        }
    }

    /// Makes all rooms frozen on the client until the next backfill. Their messages do not wait.
    fn freeze(&mut self, cx: &Context<'_>) {
        self.hold_origins(&Arc::default(), cx);
    }

    /// Sends a control and the messages, or else adds them to `events`.
    fn send_held(&mut self, held: &Held, events: Option<&RefCell<Vec<Value>>>, cx: &Context<'_>) {
        for key in held.rooms.iter().filter(|_| held.has_hole) {
            let Some(room) = self.rooms.get_mut(key).filter(|room| room.has_ticket) else { continue };
            room.is_marked = true;
            self.control.renewed.insert(room.name.clone(), cx.ticket(&self.ns, room, &self.past));
            if held.is_cut {
                cx.give_verdict(&mut self.control, &room.name, Some(Incomplete::Evicted));
            }
        }
        let Self { control, target, .. } = self;
        let send = |entry, event| {
            let Some(events) = events else { return target.send_anyway(entry, event) };
            events.borrow_mut().push(event);
            true
        };
        if !control.flush(target.kind(), |event| send(None, event)) {
            return;
        }
        for entry in &held.entries {
            if encode_for_client(&entry.message).is_some_and(|event| !send(Some(entry), event)) {
                return;
            }
        }
    }

    /// Selects the messages to some rooms, and charges them to the budget.
    fn held(&self, mut keys: Vec<RoomId>, unread: &Unread, cx: &Context<'_>) -> Option<Held> {
        let takes_messages =
            !self.has_sent_last && (self.connected_ms.is_some() || self.target.sends_early());
        if !takes_messages {
            return None;
        }
        let is_gated = |room: &Room| room.catch_up.is_some();
        keys.sort_unstable();
        let gated: Vec<_> =
            keys.iter().copied().filter(|key| self.rooms.get(key).is_some_and(is_gated)).collect();
        let bytes = cx.budget.available(cx.now_ms);
        let (found, is_cut) = self.find_held(&gated, unread, MAX_MESSAGES.min(bytes / MESSAGE_BYTES), cx);

        let mut held = Held { entries: Vec::new(), rooms: Vec::new(), is_cut, has_hole: false };
        let (mut left, mut is_full) = (bytes, false);
        for entry in in_order(found, usize::MAX).into_iter().rev() {
            let message = &entry.message;
            for (key, room) in self.replaying(&keys, message) {
                held.rooms.push(key);
                held.has_hole |= !self.has_all_before(room, message.offset.origin, cx);
            }
            let is_from_gap = self.gap_end.is_none_or(|end| message.stamp < end);
            if !self.is_sendable(message) || (is_from_gap && self.awaits_excepted_rooms(message, cx)) {
                held.has_hole = true;
                continue;
            }
            let cost = message.payload.len().max(MESSAGE_BYTES);
            is_full |= cost > left || held.entries.len() == MAX_MESSAGES;
            if !is_full {
                left -= cost;
                held.entries.push(entry);
            }
        }
        held.is_cut |= is_full;
        held.has_hole |= held.is_cut;
        if held.entries.is_empty() && !held.is_cut {
            return None;
        }
        cx.budget.charge(bytes - left);
        held.entries.reverse();
        held.rooms.sort_unstable();
        held.rooms.dedup();
        Some(held)
    }

    /// Of each origin, the last live message that the client lacks and the ones before it, in no order. Also returns whether a room had more
    /// than `limit` of one origin.
    fn find_held<'a>(
        &self,
        keys: &[RoomId],
        unread: &'a Unread,
        limit: usize,
        cx: &Context<'a>,
    ) -> (Vec<&'a Arc<Entry>>, bool) {
        let local = self.target.local_origin();
        let holds =
            |room: &Room, origin| room.proof.holds(origin) || (Some(origin) == local && awaits_local(room));
        let newest_first = || {
            let rooms = keys.iter().filter_map(|key| Some((*key, self.rooms.get(key)?)));
            rooms.flat_map(move |(key, room)| {
                let lists = cx.log.lists(key.key).iter().filter(move |list| holds(room, list.origin));
                lists.map(|list| list.after(room.range.cursor(list.origin), room.range.floor()).rev())
            })
        };
        // A gated room that the client stays in sends the message itself, in its order.
        let is_wanted = |message: &Message| {
            let mut others =
                message.named().among(&self.rooms).filter(|(key, _)| keys.binary_search(key).is_err());
            self.wants(keys, message, cx) && !others.any(|(_, room)| holds(room, message.offset.origin))
        };
        let is_live = |entry: &&Arc<Entry>| entry.at_ms >= self.began_ms.cast_signed();
        let precedes =
            |entry: &&Arc<Entry>| entry.number <= unread.after || Some(entry.message.offset.origin) == local;

        let newest = newest_first().filter_map(|list| {
            list.take_while(is_live).filter(precedes).take(limit).find(|entry| is_wanted(&entry.message))
        });
        let mut last = Cursor::default();
        for entry in newest.chain(unread.replayed.iter().filter(is_live).filter(precedes)) {
            let number = last.entry(entry.message.offset.origin).or_default();
            *number = entry.message.offset.number.max(*number);
        }
        let is_due = |entry: &&Arc<Entry>| {
            last.get(&entry.message.offset.origin).is_some_and(|last| entry.message.offset.number <= *last)
        };
        let (mut found, mut is_cut) = (Vec::from_iter(unread.replayed.iter().filter(is_due)), false);
        for list in newest_first() {
            let mut list = list.peekable();
            if list.peek().is_some_and(|entry| last.contains_key(&entry.message.offset.origin)) {
                let mut due = list.filter(is_due);
                found.extend(due.by_ref().take(limit).filter(|entry| is_wanted(&entry.message)));
                is_cut |= due.next().is_some();
            }
        }
        (found, is_cut)
    }

    /// Whether no backfill can bring an older message of an origin to a room than those in this server's log.
    fn has_all_before(&self, room: &Room, origin: InstanceId, cx: &Context<'_>) -> bool {
        cx.own.origins().contains(&origin)
            || self.target.local_origin() == Some(origin)
            || room.proof.route(origin) != Route::Wait
    }
}
